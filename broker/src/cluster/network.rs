//! Connects the nodes of a cluster: TCP for remote procedure calls and UDP for gossip, on the same port number.

use super::certificates::NodeCertificates;
use base_cluster::{Advertise, Cluster, ClusterOptions, Secret};
use base_rpc::{Listen, Rpc, RpcConfig, Security, Tls};
use base_types::NodeRun;
use node_config::{ClusterTls, Protection};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::{TcpListener, UdpSocket};

/// DNS name that each certificate of a cluster must contain.
const CERTIFICATE_NAME: &str = "hermod-cluster";

/// Reason why a node can't join its cluster. Each error text begins with the configuration key to check.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JoinError {
    /// The certificates for TCP can't be used.
    #[error("clusterConfig.tls: {0}")]
    Tls(#[from] base_rpc::TlsError),
    /// The node can't accept calls over TCP.
    #[error("clusterConfig: {0}")]
    Rpc(#[from] base_rpc::StartError),
    /// The node can't gossip over UDP.
    #[error("clusterConfig: {0}")]
    Gossip(#[from] base_cluster::StartError),
    /// The region record in the data directory can't be read.
    #[error("{0}; start the release that wrote it, or start with an empty data directory")]
    Regions(base_kv_api::KvError),
    /// The options of a balancer are invalid.
    #[error("stateStoreConfig.{key}: {error}")]
    Balancer {
        /// Configuration key of the store that the balancer belongs to.
        key: &'static str,
        /// The invalid option, and the reason.
        error: base_kv_balance::BalancerError,
    },
}

/// Connections of a node that belongs to a cluster.
pub(crate) struct InCluster {
    /// Name of the cluster (`clusterConfig.env`). Nodes with different names never join each other.
    pub(crate) env: String,
    pub(crate) rpc: Arc<Rpc>,
    pub(crate) gossip: Cluster,
}

/// Sockets for other nodes.
pub(crate) struct Sockets {
    pub(crate) udp: UdpSocket,
    pub(crate) tcp: TcpListener,
}

impl Sockets {
    /// Binds the TCP socket and the UDP socket. Fails if one of them can't be bound.
    pub(crate) async fn bind(address: SocketAddr) -> std::io::Result<Self> {
        Ok(Self { tcp: TcpListener::bind(address).await?, udp: UdpSocket::bind(address).await? })
    }
}

/// Reads the certificates that this node needs for TLS connections to other nodes.
///
/// # Errors
/// Fails if a file can't be used. The error names the file.
pub(crate) fn check_certificates(tls: &ClusterTls) -> Result<Tls, base_rpc::TlsError> {
    Tls::from_pem_files(&tls.cert_file, &tls.key_file, &tls.trust_certs_file, CERTIFICATE_NAME)
}

/// Begins to accept remote procedure calls of other nodes. The handlers for the calls can be registered later. Also
/// returns the certificates for these calls, if the cluster uses TLS.
pub(crate) async fn listen(
    me: NodeRun,
    config: &node_config::Cluster,
    tcp: TcpListener,
) -> Result<(Arc<Rpc>, Option<NodeCertificates>), JoinError> {
    let tls = config.protection.tls.as_ref();
    let tls = tls.map(|files| Ok::<_, JoinError>((files.clone(), check_certificates(files)?))).transpose()?;
    let security = match (&tls, &config.protection) {
        (Some((_, tls)), _) => Security::Tls(tls.clone()),
        (None, Protection { secret: Some(secret), other_secret, .. }) => {
            let secret = base_rpc::Secret::new(secret.expose());
            Security::Secret(match other_secret {
                Some(other) => secret.also(other.expose()),
                None => secret,
            })
        }
        _ => Security::Plain,
    };
    let mut rpc = RpcConfig::new(me, config.env.clone(), Listen::Bound(tcp), security);
    rpc.timing = rpc.timing.stretched(config.timing_factor);
    let rpc = Rpc::start(rpc).await?;
    let certificates = tls.map(|(files, tls)| NodeCertificates::new(files, tls, Arc::clone(&rpc)));
    Ok((rpc, certificates))
}

/// Starts gossip. The configured seeds name the first other nodes to contact.
pub(crate) async fn start_gossip(
    me: NodeRun,
    config: &node_config::Cluster,
    rpc: &Arc<Rpc>,
    udp: UdpSocket,
) -> Result<Cluster, JoinError> {
    let mut seeds: BTreeSet<String> = config.seeds.iter().map(ToString::to_string).collect();
    seeds.extend(config.domain.as_ref().map(ToString::to_string));
    let secrets = config.protection.secret.iter().chain(&config.protection.other_secret);
    let options = ClusterOptions {
        me,
        env: config.env.clone(),
        advertise: Some(Advertise { host: config.advertise.host.clone(), port: config.advertise.port }),
        seeds: seeds.into_iter().collect(),
        secrets: secrets.map(|secret| Secret::new(secret.expose().as_bytes())).collect(),
        is_certified: config.protection.tls.is_some(),
        timing_factor: config.timing_factor,
        seed: None,
    };
    Ok(Cluster::start(options, Arc::clone(rpc), udp).await?)
}
