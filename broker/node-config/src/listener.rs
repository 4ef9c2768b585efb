//! Settings of the listeners for MQTT clients: addresses, TLS, WebSocket, the PROXY protocol, users and access rules.

use crate::section::{Entry, Field, join, section};
use crate::{Hosts, Providers};
use ipnet::IpNet;
use mqtt_auth::Anonymous;
use mqtt_transport::{ClientAuth, Origin};
use std::path::PathBuf;

/// Path of the section with the listeners of all kinds.
pub(crate) const SERVER: &str = "mqttServiceConfig.server";

/// Transport of a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerKind {
    /// MQTT over TCP.
    Tcp,
    /// MQTT over TLS.
    Tls,
    /// MQTT over WebSocket.
    Ws,
    /// MQTT over WebSocket over TLS.
    Wss,
}

impl ListenerKind {
    /// Returns whether the listener uses TLS and needs a certificate.
    #[must_use]
    pub fn is_tls(self) -> bool {
        matches!(self, Self::Tls | Self::Wss)
    }

    /// Returns whether clients connect by WebSocket, which begins with an HTTP request.
    #[must_use]
    pub fn is_websocket(self) -> bool {
        matches!(self, Self::Ws | Self::Wss)
    }

    /// Returns the key of the section of the listener that every node has for this transport.
    #[must_use]
    pub fn key(self) -> &'static str {
        match self {
            Self::Tcp => "tcpListener",
            Self::Tls => "tlsListener",
            Self::Ws => "wsListener",
            Self::Wss => "wssListener",
        }
    }
}

section! {
    /// Settings of a listener, to which MQTT clients connect.
    Listener {
        /// Name of a listener in the section `listeners`; `None` for those that every node has.
        own_name: Option<String> = None;
        /// Enables the listener.
        enable: bool = true, "enable";
        /// Addresses to bind: an IP address, `localhost` (127.0.0.1 and ::1), `*` (all), or a list of these.
        ///
        /// If other machines can reach an address, clients must authenticate (see allowAnonymous).
        hosts: Hosts = Hosts::loopback(), "host";
        /// TCP port.
        port: u16 = 1883, "port" in 1..=65_535;
        /// URL path of the WebSocket endpoint. Clients can also connect without a path. Other paths return 404.
        ws_path: String = "/mqtt".into(), "wsPath" if kind.is_websocket;
        /// Origins allowed to connect, such as `[https://app.example.org, "http://localhost:3000"]`. Others get 403.
        ///
        /// Empty: any web page may connect, but pages from other hosts need a password (see allowAnonymous).
        ///
        /// Non-browser clients send no origin and are not affected.
        allowed_origins: Vec<Origin> = Vec::new(), "allowedOrigins" if kind.is_websocket;
        /// Interval between WebSocket pings. 0: no pings.
        ///
        /// Pings keep proxies from closing idle connections, which nginx does after 60 s.
        ping_interval_sec: u16 = 30, "pingIntervalSec" if kind.is_websocket in 0..=3600, "s";
        /// TLS certificates. Changed files are reloaded every auth.reloadIntervalSec. Connections stay open unless
        /// their client certificate is revoked or its CA removed. If a file is invalid, the previous certificates stay
        /// in use. Server and client keys can be RSA (at least 2048 bits), P-256, P-384 or Ed25519, but not P-521.
        ssl: SslConfig = SslConfig::default(), "sslConfig" if kind.is_tls;
        /// PROXY protocol (versions 1 and 2), which lets a proxy such as HAProxy pass on the client's address.
        proxy_protocol: ProxyProtocol = ProxyProtocol::default(), "proxyProtocol";
        /// Maximum concurrent connections to this listener. Additional connections are closed immediately. 0: only the
        /// node's limit applies.
        max_connections: u32 = 0, "maxConnections" in 0..=10_000_000;
        /// Overrides the top-level allowAnonymous for this listener. Empty: `false` if the listener has its own users,
        /// otherwise the top-level value.
        allow_anonymous: Option<Anonymous> = None, "allowAnonymous";
        /// Authentication and authorization for this listener. Empty keys are inherited from the top-level auth
        /// section. See docs/access.md.
        auth: ListenerAuth = ListenerAuth::default(), "auth";
        /// Transport: `tcp`, `tls`, `ws` (WebSocket) or `wss` (WebSocket over TLS).
        kind: ListenerKind = ListenerKind::Tcp, "protocol" if own_name.is_some;
    }
}

impl Listener {
    pub(crate) fn new(kind: ListenerKind, enable: bool, port: u16) -> Self {
        Self { kind, enable, port, ..Self::default() }
    }

    /// Returns the name of the listener in log messages and metrics: its own one, or the key of its section.
    #[must_use]
    pub fn name(&self) -> &str {
        self.own_name.as_deref().unwrap_or(self.kind.key())
    }

    /// Returns the dotted path of the listener's section in the configuration.
    #[must_use]
    pub fn path(&self) -> String {
        match &self.own_name {
            Some(name) => format!("{SERVER}.{LISTENERS}.{name}"),
            None => format!("{SERVER}.{}", self.kind.key()),
        }
    }

    /// Returns whether the listener has users or access rules of its own.
    #[must_use]
    pub fn has_own_access(&self) -> bool {
        self.allow_anonymous.is_some() || self.auth != ListenerAuth::default()
    }
}

section! {
    /// Users and access rules of one listener.
    ListenerAuth {
        /// Users file. Replaces the top-level auth.usersFile and auth.providers.
        users_file: Option<PathBuf> = None, "usersFile";
        /// Authentication providers. These replace the top-level auth.usersFile and auth.providers.
        providers: Providers = Providers::default(), "providers";
        /// Whether to use the username as the client id.
        user_is_client_id: Option<bool> = None, "userIsClientId";
        /// ACL file. Replaces the top-level auth.aclFile.
        acl_file: Option<PathBuf> = None, "aclFile";
    }
}

impl ListenerAuth {
    /// Returns whether the listener has users of its own.
    #[must_use]
    pub fn has_users(&self) -> bool {
        self.users_file.is_some() || !self.providers.0.is_empty()
    }
}

/// Key of the section with further listeners.
pub(crate) const LISTENERS: &str = "listeners";
/// Maximum length of a listener's name.
const NAME_MAX: usize = 64;

/// Further listeners, each with a name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listeners(pub(crate) Vec<Listener>);

impl Listeners {
    /// Adds a listener, unless there is one with this name. Upper and lower case make no difference, because
    /// environment variables are often in upper case. Returns the name of the listener.
    ///
    /// # Errors
    /// Returns a description of the allowed names that completes the sentence "… must be".
    pub(crate) fn add(&mut self, name: &str) -> Result<String, String> {
        if let Some(known) = self.0.iter().map(Listener::name).find(|known| known.eq_ignore_ascii_case(name)) {
            return Ok(known.to_owned());
        }
        let is_word = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        // `__` stands for a dot in environment variables.
        if name.is_empty() || name.len() > NAME_MAX || !name.chars().all(is_word) || name.contains("__") {
            return Err(format!("up to {NAME_MAX} letters, digits, `-` and single `_`"));
        }
        let kinds = [ListenerKind::Tcp, ListenerKind::Tls, ListenerKind::Ws, ListenerKind::Wss];
        if kinds.iter().any(|kind| kind.key().eq_ignore_ascii_case(name)) {
            return Err(format!("another one, because every node has a listener {name}"));
        }
        // Port 0 shows that the port has not been set yet.
        self.0.push(Listener { own_name: Some(name.to_owned()), port: 0, ..Listener::default() });
        Ok(name.to_owned())
    }
}

impl Field for Listeners {
    fn add_to<'a>(&'a mut self, entries: &mut Vec<Entry<'a>>, entry: Entry<'a>) {
        let section = entry.path.clone();
        entries.push(entry);
        for listener in &mut self.0 {
            let path = join(&section, listener.name());
            listener.add_to(entries, Entry { path, ..Entry::default() });
        }
    }
}

section! {
    /// Certificates of a listener.
    SslConfig {
        /// PEM file with the server's certificate chain, leaf certificate first. Required if the listener is enabled.
        cert_file: Option<PathBuf> = None, "certFile";
        /// PEM file with the certificate's unencrypted private key. Required if the listener is enabled.
        key_file: Option<PathBuf> = None, "keyFile";
        /// PEM file with the CA certificates used to verify clients. Required unless clientAuth is NONE. If certFile
        /// has only the server's certificate, the node also takes its intermediate CAs from this file.
        trust_certs_file: Option<PathBuf> = None, "trustCertsFile";
        /// PEM file with revocation lists (CRLs) for client certificates. Empty: revocation is not checked.
        ///
        /// The whole chain is checked, so the file needs a CRL from every CA up to the root. If one is missing, all
        /// clients with certificates from that CA are refused, but intermediate CAs in trustCertsFile stay trusted.
        crl_file: Option<PathBuf> = None, "crlFile";
        /// Client certificate authentication (mTLS). `NONE`: no certificate is needed. `OPTIONAL`: a certificate is
        /// verified if the client sends one. `REQUIRED`: the handshake fails without a valid certificate.
        client_auth: ClientAuth = ClientAuth::None, "clientAuth";
        /// Whether to accept X.509 version 1 client certificates, as Mosquitto does. They must be signed directly by a
        /// CA in trustCertsFile.
        legacy_certificates: bool = false, "legacyCertificates";
    }
}

section! {
    /// Settings for the PROXY protocol of HAProxy, with which a proxy sends the client's address.
    ProxyProtocol {
        /// Whether connections begin with a PROXY header.
        ///
        /// - `off`: no headers. A connection that begins with one is closed.
        /// - `optional`: connections from trustedAddresses may begin with a header.
        /// - `required`: accepts only connections from trustedAddresses, and only with a header. All others are closed.
        mode: ProxyProtocolMode = ProxyProtocolMode::Off, "mode";
        /// Addresses and networks of trusted proxies, such as `[10.0.0.0/8, 192.0.2.7]`. Connections from anywhere else
        /// are closed if they send a header.
        trusted_addresses: Vec<IpNet> = Vec::new(), "trustedAddresses";
    }
}

/// Whether connections to a listener begin with a PROXY header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyProtocolMode {
    /// Connections never begin with a PROXY header.
    Off,
    /// Connections from trusted addresses may begin with a PROXY header.
    Optional,
    /// Only connections from trusted addresses are accepted, and only with a PROXY header.
    Required,
}
