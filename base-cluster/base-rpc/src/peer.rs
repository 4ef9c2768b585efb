//! State of another node: its newest known process, its address, and the connections over which this node calls it.

use crate::mesh::Lane;
use crate::outgoing_lane::OutgoingLane;
use crate::refusal::RefusedBecause;
use crate::relay::Route;
use crate::shared::Shared;
use base_types::{Incarnation, NodeId, NodeRun};
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;

/// State of a peer, as this node knows it.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    /// Id of the peer, and how many times the peer has been started, as far as this node knows.
    pub run: NodeRun,
    /// Address at which the peer is called.
    pub addr: SocketAddr,
    /// Whether the peer is connected and answers pings.
    pub reach: Reach,
    /// Node that relays the calls to the peer, because the peer can't be reached directly.
    pub relay: Option<NodeId>,
    /// Time at which the connection for Raft messages was last established or lost. An [`Instant`] of tokio, so that it
    /// follows a simulated clock.
    pub since: Instant,
    /// Cause for which one of the two nodes refused the other at the last attempt to connect.
    pub refused: Option<RefusedBecause>,
    /// Last measured round trip of a ping on the connection for Raft messages. The peer's connection task answers pings
    /// itself, without calling a handler.
    pub round_trip: Option<Duration>,
}

impl PeerStatus {
    /// Returns the reason why this node and the peer can't connect, if one of them refuses the other although both run,
    /// for example because their cluster secrets differ.
    #[must_use]
    pub fn refusal(&self) -> Option<(RefusedBecause, &str)> {
        match (&self.reach, self.refused) {
            (Reach::Unreachable(cause), Some(because)) if because.shows_a_node() => Some((because, cause)),
            _ => None,
        }
    }
}

/// Whether a peer can be reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reach {
    /// The first attempt to connect has not ended yet.
    Unknown,
    /// The peer is connected and answers.
    Reachable,
    /// The peer can't be reached, for the given reason.
    Unreachable(Arc<str>),
}

/// Another node, with a queue and a connection ([`OutgoingLane`]) per kind of traffic.
#[derive(Debug)]
pub(crate) struct Peer {
    pub(crate) node: NodeId,
    address: Mutex<(Incarnation, SocketAddr)>,
    lanes: [OutgoingLane; 3],
    /// Last measured round-trip time to the peer in microseconds, plus 1; 0 before the first measurement.
    round_trip: AtomicU64,
    /// Way to the peer while it can't be reached directly.
    route: Mutex<Option<Route>>,
    /// Time at which bytes last arrived on any connection to or from the peer. Relayed messages don't count.
    heard_at: Mutex<Instant>,
}

impl Peer {
    pub(crate) fn new(run: NodeRun, addr: SocketAddr, lanes: [OutgoingLane; 3]) -> Self {
        let (address, round_trip) = (Mutex::new((run.incarnation, addr)), AtomicU64::new(0));
        Self {
            node: run.node,
            address,
            lanes,
            round_trip,
            route: Mutex::default(),
            heard_at: Mutex::new(Instant::now()),
        }
    }

    pub(crate) fn lane(&self, lane: Lane) -> &OutgoingLane {
        &self.lanes[lane.index()]
    }

    /// Returns how many times the peer has been started, as far as this node knows, and the address of the peer.
    pub(crate) fn address(&self) -> (Incarnation, SocketAddr) {
        *self.address.lock()
    }

    /// Sets the address of the peer. `incarnation` is the number of the process that has this address. If a newer
    /// process of the peer is known, nothing changes.
    pub(crate) fn set_address(self: &Arc<Self>, shared: &Arc<Shared>, incarnation: Incarnation, addr: SocketAddr) {
        {
            let mut address = self.address.lock();
            if incarnation < address.0 || *address == (incarnation, addr) {
                return;
            }
            *address = (incarnation, addr);
        }
        self.reset_lanes(shared, "its address has changed, or it was restarted", false, None);
    }

    /// Records that the process `incarnation` of the peer was started. If only older processes were known, ends all
    /// connections to them, except that of the lane `except`. The connection for Raft messages is opened again at once,
    /// and any other one when a call needs it. The address is assumed to be the same as before.
    pub(crate) fn restarted(self: &Arc<Self>, shared: &Arc<Shared>, incarnation: Incarnation, except: Option<Lane>) {
        {
            let mut address = self.address.lock();
            if incarnation <= address.0 {
                return;
            }
            address.0 = incarnation;
        }
        shared.incoming.restarted(NodeRun { node: self.node, incarnation });
        self.reset_lanes(shared, "it was restarted", false, except);
    }

    pub(crate) fn reset_lanes(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        cause: &str,
        is_removed: bool,
        except: Option<Lane>,
    ) {
        for outgoing in self.lanes.iter().filter(|outgoing| Some(outgoing.lane) != except) {
            let new_task = outgoing.reset(shared, cause, is_removed);
            shared.connect(self, outgoing.lane, new_task);
        }
    }

    /// Ends all other connections to the peer, and their calls, because the connection for Raft messages has failed.
    pub(crate) fn disconnect_other_lanes(&self, shared: &Shared, cause: &Arc<str>) {
        for outgoing in self.lanes.iter().filter(|outgoing| outgoing.lane != Lane::Raft) {
            outgoing.disconnect(shared, cause);
        }
    }

    /// Makes postponed attempts to connect now, because the peer gave a sign of life.
    pub(crate) fn retry_now(&self) {
        for outgoing in &self.lanes {
            outgoing.retry_now();
        }
    }

    /// Returns whether the connection for Raft messages is open.
    pub(crate) fn is_connected(&self) -> bool {
        self.lane(Lane::Raft).reach().0 == Reach::Reachable
    }

    /// Records that bytes have arrived on a connection to or from the peer.
    pub(crate) fn heard(&self) {
        *self.heard_at.lock() = Instant::now();
    }

    pub(crate) fn heard_at(&self) -> Instant {
        *self.heard_at.lock()
    }

    pub(crate) fn route(&self) -> Option<Route> {
        *self.route.lock()
    }

    /// Takes a route, unless the peer has one or has been connected in the meantime. Returns whether it was taken.
    pub(crate) fn offer_route(&self, route: Route) -> bool {
        let mut present = self.route.lock();
        let is_needed = present.is_none() && !self.is_connected();
        if is_needed {
            *present = Some(route);
        }
        is_needed
    }

    /// Stops using a route, unless another one has replaced it.
    pub(crate) fn drop_route(&self, route: Route) {
        self.route.lock().take_if(|present| *present == route);
    }

    /// Stops using any route.
    pub(crate) fn clear_route(&self) {
        *self.route.lock() = None;
    }

    pub(crate) fn set_round_trip(&self, lane: Lane, took: Duration) {
        if lane == Lane::Raft {
            let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX - 1);
            self.round_trip.store(micros + 1, Relaxed);
        }
    }

    pub(crate) fn status(&self) -> PeerStatus {
        let (incarnation, addr) = self.address();
        let (reach, since) = self.lane(Lane::Raft).reach();
        let round_trip = self.round_trip.load(Relaxed).checked_sub(1).map(Duration::from_micros);
        let refused = self.lane(Lane::Raft).refused();
        let relay = self.route().map(|route| route.via);
        PeerStatus { run: NodeRun { node: self.node, incarnation }, addr, reach, relay, since, refused, round_trip }
    }
}
