//! Settings of the connections between nodes: address, authentication, limits and timeouts.

use crate::mesh::Lane;
use crate::net::TcpListener;
use crate::tls::Tls;
use base_types::NodeRun;
use ring::hkdf;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

/// Version of the protocol between nodes. Nodes with different versions refuse each other. So raise the version only if
/// a node with the old one would misunderstand the messages of a node with the new one.
pub const PROTOCOL_VERSION: u16 = 1;

/// Settings of the connections between nodes, for [`crate::Rpc::start`].
#[derive(Debug)]
pub struct RpcConfig {
    /// Id of this node, and how many times the node has been started.
    pub me: NodeRun,
    /// Name of the cluster (setting `env`), at most 255 bytes. Nodes refuse each other if their cluster names differ.
    pub env: String,
    /// TCP socket to which other nodes connect.
    pub listen: Listen,
    /// Method by which nodes authenticate each other.
    pub security: Security,
    /// Limits on messages and connections.
    pub bounds: Bounds,
    /// Timeouts of connections, and the interval of pings.
    pub timing: Timing,
    /// Seed for the random part of the pauses between attempts to connect.
    pub seed: u64,
}

impl RpcConfig {
    /// Returns settings for connections between nodes, with the default limits and timeouts.
    #[must_use]
    pub fn new(me: NodeRun, env: impl Into<String>, listen: Listen, security: Security) -> Self {
        let (env, seed) = (env.into(), me.node.0 ^ me.incarnation.0.rotate_left(32));
        Self { me, env, listen, security, bounds: Bounds::default(), timing: Timing::default(), seed }
    }
}

/// TCP socket to which other nodes connect.
#[derive(Debug)]
pub enum Listen {
    /// Address that is still to be bound; port 0 takes a free port.
    Bind(SocketAddr),
    /// Socket that is bound already.
    Bound(TcpListener),
}

/// Method by which nodes authenticate each other and encrypt their connections.
#[derive(Clone, Debug)]
pub enum Security {
    /// No authentication and no encryption: for loopback, and for networks that only nodes can reach.
    Plain,
    /// Shared secret: Noise `NNpsk0_25519_AESGCM_BLAKE2s`, with forward secrecy.
    Secret(Secret),
    /// Mutual TLS: each node has a certificate that the cluster's certificate authority has signed.
    Tls(Tls),
}

/// Cluster secret, stored as a key of 32 bytes that is derived from it. Debug output does not contain it.
#[derive(Clone)]
pub struct Secret {
    pub(crate) key: [u8; 32],
    pub(crate) also: Option<[u8; 32]>,
}

impl Secret {
    /// Derives the key from the secret that the operator configured. The secret should have at least 16 random bytes,
    /// because an attacker who has recorded a handshake can try out secrets offline.
    #[must_use]
    pub fn new(secret: impl AsRef<[u8]>) -> Self {
        Self { key: derive(secret.as_ref()), also: None }
    }

    /// Also accepts peers that use the secret `other`. Needed while an operator changes the secret, one node at a time.
    #[must_use]
    pub fn also(mut self, other: impl AsRef<[u8]>) -> Self {
        self.also = Some(derive(other.as_ref()));
        self
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(***)")
    }
}

fn derive(secret: &[u8]) -> [u8; 32] {
    let mut key = [0; 32];
    let prk = hkdf::Salt::new(hkdf::HKDF_SHA256, b"hermod cluster rpc 1").extract(secret);
    // HKDF-SHA256 fails only for more than 8,160 bytes, and this asks for 32.
    if let Ok(okm) = prk.expand(&[b"noise psk"], hkdf::HKDF_SHA256) {
        let _ = okm.fill(&mut key);
    }
    key
}

/// Limits on messages and connections. If too many messages or calls already wait for another node, a further call to
/// that node fails at once with [`crate::CallError::Busy`].
#[derive(Clone, Debug)]
pub struct Bounds {
    /// Maximum number of messages that wait to be written on one connection.
    pub queue_messages: usize,
    /// Maximum total size of the messages that wait to be written on one connection, in bytes. Each kind of traffic has
    /// its own limit, in the order of [`Lane::ALL`]. A message that is larger than the limit is accepted only when no
    /// other message waits.
    pub queue_bytes: [usize; 3],
    /// Maximum number of calls that wait for a reply on one connection.
    pub pending: usize,
    /// Maximum size of one message between nodes, in bytes.
    pub body: usize,
    /// Maximum number of incoming connections that have not authenticated yet. Beyond it, a new one replaces the
    /// oldest.
    pub handshakes: usize,
    /// Maximum number of authenticated connections from other nodes.
    pub connections: usize,
}

impl Default for Bounds {
    fn default() -> Self {
        Self {
            queue_messages: 4096,
            queue_bytes: [16 << 20, 32 << 20, 32 << 20],
            pending: 16_384,
            body: 16 << 20,
            handshakes: 128,
            connections: 1024,
        }
    }
}

impl Bounds {
    pub(crate) fn queue_bytes(&self, lane: Lane) -> usize {
        self.queue_bytes[lane.index()]
    }
}

/// Timeouts and intervals of the connections between nodes.
#[derive(Clone, Debug)]
pub struct Timing {
    /// Timeout for opening and authenticating a connection, on the connecting side.
    pub connect: Duration,
    /// Timeout for the authentication of a peer that has connected, on the accepting side.
    pub accept: Duration,
    /// Interval of pings between nodes. The connection for Raft messages is pinged once per interval. Other connections
    /// are pinged only if nothing was received on them during the interval.
    pub ping: Duration,
    /// Number of ping intervals after which a peer counts as dead if its connection for Raft messages stays silent.
    /// Other connections may be silent four times as long. If all connections are silent while the peer answers through
    /// a relay, they end after three intervals.
    pub silent_pings: u32,
    /// Longest suspension of this process (for example, while its machine sleeps) after which waiting commands and MQTT
    /// messages are still sent. After a longer suspension they are discarded, because clients may have continued on
    /// another node. Must be longer than `ping`.
    pub stale: Duration,
    /// Pause after the first failed attempt to connect. It doubles with each further failure, up to `backoff_max`; half
    /// of it is random.
    pub backoff: Duration,
    /// Longest pause between two attempts to connect.
    pub backoff_max: Duration,
}

impl Timing {
    /// Returns the timing for nodes with a slower network between them: timeouts and the ping interval are multiplied
    /// by `factor`, while the pauses between attempts to connect stay the same.
    #[must_use]
    pub fn stretched(self, factor: u32) -> Self {
        Self {
            connect: self.connect * factor,
            accept: self.accept * factor,
            ping: self.ping * factor,
            silent_pings: self.silent_pings,
            stale: self.stale * factor,
            backoff: self.backoff,
            backoff_max: self.backoff_max,
        }
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            connect: Duration::from_secs(1),
            accept: Duration::from_secs(3),
            ping: Duration::from_millis(500),
            silent_pings: 5,
            stale: Duration::from_secs(1),
            backoff: Duration::from_millis(50),
            backoff_max: Duration::from_secs(1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_does_not_show_and_its_key_depends_on_it() {
        assert_eq!(format!("{:?}", Secret::new("hunter2")), "Secret(***)");
        assert_ne!(Secret::new("a").key, Secret::new("b").key);
        assert_ne!(Secret::new("").key, [0; 32]);
    }
}
