//! Connections from other nodes. If a peer connects again for the same kind of traffic, only the newest connection may
//! pass messages to the handlers.

use crate::hello::Hello;
use crate::mesh::Lane;
use crate::refusal::Refusal;
use base_types::{Incarnation, NodeId, NodeRun};
use hashbrown::HashMap;
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Release};
use tokio_util::sync::CancellationToken;

/// Current incoming connections, by peer.
#[derive(Debug, Default)]
pub(crate) struct IncomingConnections(Mutex<HashMap<NodeId, IncomingPeer, foldhash::fast::RandomState>>);

#[derive(Debug, Default)]
struct IncomingPeer {
    incarnation: Incarnation,
    lanes: [Arc<IncomingLane>; 3],
}

/// Access of one peer to the handlers of this node, for one kind of traffic. Only the peer's newest connection may pass
/// messages to the handlers, one at a time.
#[derive(Debug, Default)]
pub(crate) struct IncomingLane {
    /// Lock that is held while handlers run for messages of this peer.
    handling: Mutex<()>,
    incarnation: AtomicU64,
    connection: AtomicU64,
    /// Token for ending the current connection: cancelling the token closes the connection.
    end: Mutex<CancellationToken>,
}

impl IncomingLane {
    /// Waits until no handler runs for messages of this peer. While the returned guard exists, no further handler
    /// starts for them. So the last handler of a replaced connection has ended before the first handler of the new
    /// connection runs.
    pub(crate) fn lock_handlers(&self) -> MutexGuard<'_, ()> {
        self.handling.lock()
    }

    /// Like [`IncomingLane::lock_handlers`], but returns `None` instead of waiting.
    pub(crate) fn try_lock_handlers(&self) -> Option<MutexGuard<'_, ()>> {
        self.handling.try_lock()
    }

    /// Returns whether this connection may still pass messages to the handlers.
    pub(crate) fn is_open_for(&self, incarnation: Incarnation, connection: u64) -> bool {
        self.incarnation.load(Acquire) == incarnation.0 && self.connection.load(Acquire) == connection
    }

    /// Gives only this connection access to the handlers, and ends the previous connection. Does not wait for running
    /// handlers, because a handler may call this function, and would wait for itself.
    fn open_for(&self, incarnation: Incarnation, connection: u64, end: CancellationToken) {
        let mut current = self.end.lock();
        self.connection.store(0, Release);
        self.incarnation.store(incarnation.0, Release);
        self.connection.store(connection, Release);
        std::mem::replace(&mut *current, end).cancel();
    }
}

/// Maximum number of known peers. Beyond it, peers without a connection are forgotten.
const PEERS_MAX: usize = 1024;

impl IncomingConnections {
    /// Checks whether a connection may be accepted. It is refused when a newer process of the same node is known.
    pub(crate) fn admit(&self, hello: &Hello) -> Result<(), Refusal> {
        match self.0.lock().get(&hello.run.node) {
            Some(peer) if hello.run.incarnation < peer.incarnation => Err(Refusal::OlderRun),
            _ => Ok(()),
        }
    }

    /// Registers a new connection, and ends the previous one of that peer for the same kind of traffic. The returned
    /// token is cancelled when this connection is replaced in turn.
    pub(crate) fn register(
        &self,
        NodeRun { node, incarnation }: NodeRun,
        lane: Lane,
        connection: u64,
        stop: &CancellationToken,
    ) -> Result<(Arc<IncomingLane>, CancellationToken), Refusal> {
        let mut peers = self.0.lock();
        if peers.len() >= PEERS_MAX && !peers.contains_key(&node) {
            peers.retain(|_, peer| peer.lanes.iter().any(|lane| Arc::strong_count(lane) > 1));
        }
        let peer = peers.entry(node).or_default();
        if incarnation < peer.incarnation {
            return Err(Refusal::OlderRun);
        }
        if incarnation > peer.incarnation {
            peer.restarted(incarnation);
        }
        let lane = Arc::clone(&peer.lanes[lane.index()]);
        if connection <= lane.connection.load(Acquire) {
            return Err(Refusal::Superseded);
        }
        let end = stop.child_token();
        lane.open_for(incarnation, connection, end.clone());
        Ok((lane, end))
    }

    /// Returns the access to the handlers for a message that another node has relayed. The first message on a route
    /// registers the route like a connection.
    pub(crate) fn relayed(
        &self,
        run: NodeRun,
        lane: Lane,
        route: u64,
        stop: &CancellationToken,
    ) -> Result<Arc<IncomingLane>, Refusal> {
        let known = self.0.lock().get(&run.node).map(|peer| Arc::clone(&peer.lanes[lane.index()]));
        match known {
            Some(access) if access.is_open_for(run.incarnation, route) => Ok(access),
            _ => self.register(run, lane, route, stop).map(|(access, _)| access),
        }
    }

    /// Records that the process `run` of a peer was started. If only older processes of the peer were known, ends their
    /// connections.
    pub(crate) fn restarted(&self, run: NodeRun) {
        if let Some(peer) = self.0.lock().get_mut(&run.node)
            && run.incarnation > peer.incarnation
        {
            peer.restarted(run.incarnation);
        }
    }
}

impl IncomingPeer {
    fn restarted(&mut self, incarnation: Incarnation) {
        self.incarnation = incarnation;
        for lane in &self.lanes {
            lane.open_for(incarnation, 0, CancellationToken::new());
        }
    }
}
