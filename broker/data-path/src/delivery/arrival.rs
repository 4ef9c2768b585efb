//! New client connections on their way from the listener to their shard, and the limit of their number.

use crate::machine::output::{OutputMemory, OutputShare};
use crate::records::refusals::{Full, Refusals};
use base_types::TenantId;
use inbox_api::QueueLimits;
use mqtt_transport::Setup;
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

/// Socket of a client that was just accepted.
#[derive(Debug)]
pub struct Arrival {
    pub(crate) stream: std::net::TcpStream,
    pub(crate) peer: SocketAddr,
    pub(crate) setup: Arc<Setup>,
    pub(crate) permit: ConnectionPermit,
    /// Earliest time at which the connection may have entered the kernel's queue. `None` on a node without a cluster.
    pub(crate) queued_since: Option<Instant>,
}

/// Connection of a bridge that runs in this node.
#[derive(Debug)]
pub struct BridgeArrival {
    pub stream: UnixStream,
    pub login: Box<BridgeLogin>,
    pub permit: ConnectionPermit,
}

/// Data that replaces the login of a bridge that runs in this node.
#[derive(Debug)]
pub struct BridgeLogin {
    pub tenant: TenantId,
    pub queue: QueueLimits,
}

/// Maximum number of client connections of a node, including those that have not sent CONNECT yet.
#[derive(Clone, Debug)]
pub struct ConnectionLimit(Arc<Connections>);

/// State that all client connections of a node share.
#[derive(Debug)]
struct Connections {
    open: AtomicUsize,
    max: usize,
    output: Arc<OutputMemory>,
    refusals: Arc<Refusals>,
}

/// Client connections of one listener: their number, and its limit.
#[derive(Debug)]
pub struct ListenerConnections {
    /// Name of the listener.
    pub name: Arc<str>,
    open: AtomicUsize,
    max: usize,
}

/// Place of one connection within [`ConnectionLimit`] and [`ListenerConnections`]. Dropping it frees the place.
#[derive(Debug)]
pub struct ConnectionPermit(Arc<Connections>, Arc<ListenerConnections>);

impl ListenerConnections {
    /// Creates the counter of a listener. With `max` 0, only the limit of the node applies.
    pub fn new(name: Arc<str>, max: usize) -> Self {
        Self { name, open: AtomicUsize::new(0), max: if max == 0 { usize::MAX } else { max } }
    }

    /// Returns the number of open connections.
    pub fn count(&self) -> usize {
        self.open.load(Ordering::Relaxed)
    }

    /// Returns whether another connection would be refused.
    pub fn is_full(&self) -> bool {
        self.count() >= self.max
    }
}

impl ConnectionPermit {
    /// Returns the connection's share of the node's memory for unsent output.
    pub(crate) fn output(&self) -> OutputShare {
        OutputShare::new(Arc::clone(&self.0.output))
    }

    /// Returns the object that writes log messages about refused and disconnected clients.
    pub(crate) fn refusals(&self) -> &Arc<Refusals> {
        &self.0.refusals
    }
}

impl ConnectionLimit {
    pub fn new(max: usize, output: Arc<OutputMemory>) -> Self {
        Self(Arc::new(Connections { open: AtomicUsize::new(0), max, output, refusals: Arc::default() }))
    }

    /// Takes a place for a new connection to a listener.
    ///
    /// # Errors
    /// Fails if all places of the node or the listener are taken.
    pub fn admit(&self, listener: &Arc<ListenerConnections>) -> Result<ConnectionPermit, Full> {
        if !take(&self.0.open, self.0.max) {
            return Err(Full::Node(self.0.max));
        }
        if !take(&listener.open, listener.max) {
            self.0.open.fetch_sub(1, Ordering::Relaxed);
            return Err(Full::Listener(listener.max));
        }
        Ok(ConnectionPermit(Arc::clone(&self.0), Arc::clone(listener)))
    }

    /// Returns the object that writes log messages about refused clients.
    pub(crate) fn refusals(&self) -> &Arc<Refusals> {
        &self.0.refusals
    }

    /// Returns the maximum number of client connections.
    pub fn max(&self) -> usize {
        self.0.max
    }

    /// Returns whether another connection would be refused.
    pub fn is_full(&self) -> bool {
        self.0.open.load(Ordering::Relaxed) >= self.0.max
    }
}

/// Takes a place, unless `max` places are taken.
fn take(open: &AtomicUsize, max: usize) -> bool {
    let is_free = open.fetch_add(1, Ordering::Relaxed) < max;
    if !is_free {
        open.fetch_sub(1, Ordering::Relaxed);
    }
    is_free
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
        self.1.open.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::counters;
    use crate::testing::{Cluster, Device, clean, until};
    use mqtt_codec::Version;
    use tokio::net::TcpStream;

    #[test]
    fn a_full_listener_leaves_the_places_of_the_node_to_the_others() {
        let limit = ConnectionLimit::new(3, OutputMemory::new(1 << 20));
        let listener = |max| Arc::new(ListenerConnections::new("lan".into(), max));
        let (small, open) = (listener(1), listener(0));
        let first = limit.admit(&small).unwrap();
        assert_eq!(limit.admit(&small).err(), Some(Full::Listener(1)));
        let others = [limit.admit(&open).unwrap(), limit.admit(&open).unwrap()];
        assert_eq!(limit.admit(&open).err(), Some(Full::Node(3)));
        assert_eq!((small.count(), open.count(), limit.is_full()), (1, 2, true));
        drop((first, others));
        assert_eq!((small.count(), open.count()), (0, 0));
        assert!(limit.admit(&small).is_ok());
    }

    #[tokio::test]
    async fn a_full_node_accepts_clients_again_after_it_has_refused_some() {
        let cluster = Cluster::start(1).await;
        let (node, at) = (&cluster.members[0].node, cluster.members[0].at);
        let mut open = Vec::new();
        for _ in 0..100 {
            open.push(TcpStream::connect(at).await.unwrap());
        }
        for _ in 0..3 {
            assert_eq!(Device::begin(at, clean(Version::V5, "refused")).await.answer().await, None);
        }
        drop(open);
        let left = || node.metrics.node().refused.get(counters::TRANSPORT_CLOSED);
        until("the node has noticed that the others are gone", || left() == 100).await;
        cluster.connect(0, clean(Version::V5, "accepted")).await;
    }
}
