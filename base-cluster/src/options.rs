//! Settings of the cluster membership.

use base_types::NodeRun;
use std::fmt;
use std::net::SocketAddr;

/// Settings with which a node finds the other nodes and can be found by them.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// Id of this node, and how many times the node has been started, from [`crate::Identity`].
    pub me: NodeRun,
    /// Name of the cluster. Nodes with different names refuse each other.
    pub env: String,
    /// Address under which other nodes reach this one by UDP and TCP, if it differs from the address of the socket.
    /// Needed when the socket is bound to all addresses and no seed can be resolved, because this node then can't find
    /// out its own address.
    pub advertise: Option<Advertise>,
    /// Addresses of other nodes, as `host:port`. This node looks for the cluster there when it starts, and after a
    /// network partition. A name may have many addresses, and is resolved again every few seconds.
    pub seeds: Vec<String>,
    /// Cluster secrets. The first one encrypts packets, and each of them can decrypt, so that a secret can be rotated.
    /// If the list is empty, packets are not encrypted, unless `is_certified` is true.
    pub secrets: Vec<Secret>,
    /// Whether the calls between the nodes are protected by certificates. Without a cluster secret, the nodes then give
    /// each other random secrets for gossip in such calls.
    pub is_certified: bool,
    /// Factor by which all timeouts between nodes are longer than usual; 1 unless the nodes are far apart.
    pub timing_factor: u32,
    /// Seed of all random numbers, for simulations. `None` takes random numbers from the system.
    pub seed: Option<u64>,
}

/// Address under which other nodes reach a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advertise {
    /// Host name or IP address.
    pub host: String,
    /// Port; 0 stands for the port of the socket.
    pub port: u16,
}

/// Cluster secret. Debug output does not contain it.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Vec<u8>);

impl Secret {
    /// Creates the cluster secret from the text that the operator configured. The keys that encrypt gossip packets are
    /// derived from this text.
    #[must_use]
    pub fn new(bytes: impl Into<Vec<u8>>) -> Self {
        Self(bytes.into())
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// Reason why a node can't join the cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The socket is bound to all addresses, and it is unclear which of them other nodes should use.
    #[error(
        "the socket is bound to {bound}, and no seed can be resolved to find the address for other nodes: \
         set clusterConfig.host to the address or name of this machine"
    )]
    NoAddress {
        /// Address to which the socket is bound.
        bound: SocketAddr,
    },
    /// The advertised host has no address.
    #[error("can't resolve the advertised host {host}: {cause}")]
    Advertise {
        /// Host from the settings.
        host: String,
        /// Error of the name resolution.
        cause: String,
    },
    /// The socket does not report its address.
    #[error("the UDP socket for the cluster can't be used: {0}")]
    Socket(#[from] std::io::Error),
    /// The system provided no random bytes.
    #[error("the system provides no random bytes: {0}")]
    Random(String),
}
