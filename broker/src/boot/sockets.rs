//! Binds all sockets of a node. If one can't be bound, the node does not start and changes nothing on its disk.

use super::StartError;
use crate::boot::access::tls_files;
use crate::cluster::Sockets;
use hermod_data_path::delivery::arrival::ListenerConnections;
use hermod_data_path::machine::certificates::Certificates;
use mqtt_transport::{HandshakeLimit, Kind, ListenOptions, ProxyPolicy, Setup, Tls, WsOptions, listen};
use node_config::{Listener, ListenerKind, Loaded, ProxyProtocolMode, SslConfig};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;

/// Sockets of a node, with the certificates of those that use TLS.
pub(super) struct NodeSockets {
    pub(super) mqtt: Vec<MqttSocket>,
    pub(super) api: Vec<(SocketAddr, TcpListener)>,
    /// Sockets for other nodes; `None` without a cluster.
    pub(super) cluster: Option<Sockets>,
    pub(super) api_tls: Option<Arc<Tls>>,
    /// Certificates of all listeners.
    pub(super) certificates: Certificates,
    /// TLS configurations of the listeners for MQTT clients.
    pub(super) mqtt_tls: Vec<Arc<Tls>>,
    /// Connections of each listener for MQTT clients.
    pub(super) listeners: Vec<Arc<ListenerConnections>>,
}

/// Socket for MQTT clients.
pub(super) struct MqttSocket {
    pub(super) socket: TcpListener,
    pub(super) setup: Arc<Setup>,
    /// Connections of the listener. It can have several sockets.
    pub(super) connections: Arc<ListenerConnections>,
    /// URL for clients, such as `mqtt://127.0.0.1:1883`.
    pub(super) url: String,
    /// Name of the listener, if it has one of its own.
    pub(super) name: Option<String>,
}

impl NodeSockets {
    /// Binds the sockets of all enabled listeners.
    ///
    /// # Errors
    /// Fails if a socket can't be bound. The error lists all such sockets. Also fails at the first certificate that
    /// can't be used.
    pub(super) async fn bind(loaded: &Loaded) -> Result<Self, StartError> {
        let config = &loaded.config;
        let server = &config.mqtt_service.server;
        let handshakes = HandshakeLimit::new(server.max_tls_handshakes as usize);
        let mut bound = Self {
            mqtt: Vec::new(),
            api: Vec::new(),
            api_tls: None,
            mqtt_tls: Vec::new(),
            cluster: None,
            certificates: Certificates::default(),
            listeners: Vec::new(),
        };
        let mut refused = Vec::new();
        for listener in server.listeners().filter(|listener| listener.enable) {
            let timeout = server.conn_timeout_sec;
            let setup = Arc::new(setup(listener, timeout, &handshakes, &config.data_dir, &mut bound.certificates)?);
            if let Kind::Tls(tls) | Kind::Wss(tls, _) = &setup.kind {
                bound.mqtt_tls.push(Arc::clone(tls));
            }
            let max = listener.max_connections as usize;
            let connections = Arc::new(ListenerConnections::new(Arc::clone(&setup.listener), max));
            bound.listeners.push(Arc::clone(&connections));
            let path = if listener.kind.is_websocket() { listener.ws_path.as_str() } else { "" };
            for address in listener.hosts.with_port(listener.port) {
                let url = format!("{}{address}{path}", scheme(listener.kind));
                match bind(address) {
                    Ok(socket) => {
                        let (setup, connections) = (Arc::clone(&setup), Arc::clone(&connections));
                        let name = listener.own_name.clone();
                        bound.mqtt.push(MqttSocket { socket, setup, connections, url, name });
                    }
                    // A machine without IPv6 still has the other loopback address.
                    Err(error) if is_missing_ipv6(&error, address) => {}
                    Err(error) => refused.push(cannot_bind(&listener.path(), address, &error)),
                }
            }
        }
        if config.api_server.enable && config.api_server.is_tls() {
            let tls = Tls::load(tls_files(&config.api_server.ssl));
            let tls = tls
                .map_err(|error| StartError::Tls { listener: "apiServerConfig".to_owned(), error: Box::new(error) })?;
            bound.certificates.0.push(("apiServerConfig".to_owned(), Arc::clone(&tls) as _));
            bound.api_tls = Some(tls);
        }
        if config.api_server.enable {
            for address in config.api_server.hosts.with_port(config.api_server.http_port) {
                match bind(address) {
                    Ok(socket) => bound.api.push((address, socket)),
                    Err(error) if is_missing_ipv6(&error, address) => {}
                    Err(error) => refused.push(cannot_bind("apiServerConfig", address, &error)),
                }
            }
        }
        if let Some(cluster) = &loaded.cluster {
            match Sockets::bind(cluster.bind).await {
                Ok(sockets) => bound.cluster = Some(sockets),
                Err(error) => refused.push(cannot_bind("clusterConfig", cluster.bind, &error)),
            }
        }
        if refused.is_empty() { Ok(bound) } else { Err(StartError::Bind(refused)) }
    }
}

fn setup(
    listener: &Listener,
    timeout_secs: u16,
    handshakes: &HandshakeLimit,
    data_dir: &Path,
    certificates: &mut Certificates,
) -> Result<Setup, StartError> {
    let mut tls = |ssl: &SslConfig| {
        let known_file = data_dir.join(format!("known-cas.{}.bin", listener.name()));
        let tls = Tls::load_remembering(tls_files(ssl), Some(known_file))
            .map_err(|error| StartError::Tls { listener: listener.name().to_owned(), error: Box::new(error) })?;
        certificates.0.push((listener.name().to_owned(), Arc::clone(&tls) as _));
        Ok::<_, StartError>(tls)
    };
    let ws = || WsOptions {
        allowed_origins: listener.allowed_origins.clone(),
        ping_interval: Duration::from_secs(listener.ping_interval_sec.into()),
        ..WsOptions::new(listener.ws_path.as_str())
    };
    let kind = match listener.kind {
        ListenerKind::Tcp => Kind::Tcp,
        ListenerKind::Tls => Kind::Tls(tls(&listener.ssl)?),
        ListenerKind::Ws => Kind::Ws(ws()),
        ListenerKind::Wss => Kind::Wss(tls(&listener.ssl)?, ws()),
    };
    let trusted = || listener.proxy_protocol.trusted_addresses.clone();
    let proxy = match listener.proxy_protocol.mode {
        ProxyProtocolMode::Off => ProxyPolicy::Off,
        ProxyProtocolMode::Optional => ProxyPolicy::Optional(trusted()),
        ProxyProtocolMode::Required => ProxyPolicy::Required(trusted()),
    };
    let handshake_timeout = Duration::from_secs(u64::from(timeout_secs));
    Ok(Setup { listener: listener.name().into(), kind, proxy, handshake_timeout, handshakes: handshakes.clone() })
}

fn bind(address: SocketAddr) -> std::io::Result<TcpListener> {
    TcpListener::from_std(listen(address, ListenOptions::default())?)
}

fn cannot_bind(key: &str, address: SocketAddr, error: &std::io::Error) -> String {
    let advice = match error.kind() {
        std::io::ErrorKind::AddrInUse => "another process uses this port: stop that process, or choose another port",
        std::io::ErrorKind::PermissionDenied => {
            "choose a port above 1023, or permit this process to bind lower ones (`CAP_NET_BIND_SERVICE`)"
        }
        std::io::ErrorKind::AddrNotAvailable => "choose an address of this machine, which `ip address` shows",
        _ => "check the address and the port",
    };
    format!("{key}: can't listen on {address}: {error}; {advice}")
}

fn is_missing_ipv6(error: &std::io::Error, address: SocketAddr) -> bool {
    let missing = matches!(
        error.raw_os_error(),
        // EAFNOSUPPORT, EADDRNOTAVAIL
        Some(97 | 99)
    );
    missing && address.is_ipv6() && address.ip().is_loopback()
}

fn scheme(kind: ListenerKind) -> &'static str {
    match kind {
        ListenerKind::Tcp => "mqtt://",
        ListenerKind::Tls => "mqtts://",
        ListenerKind::Ws => "ws://",
        ListenerKind::Wss => "wss://",
    }
}
