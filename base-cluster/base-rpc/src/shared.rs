//! State that all tasks of an [`Rpc`](crate::Rpc) share: settings, peers, handlers and counters.

use crate::config::{Bounds, Timing};
use crate::handshake::Authenticator;
use crate::hello::Hello;
use crate::incoming::IncomingConnections;
use crate::listener::Handshakes;
use crate::log_limit::LogLimit;
use crate::mesh::{CallError, CallFuture, Lane, Service};
use crate::outgoing_lane::{CallGuard, CallResult, NewTask, OutgoingLane, caller};
use crate::peer::Peer;
use crate::queue::Limit;
use crate::refusal::Refusal;
use crate::services::Services;
use crate::stats::Stats;
use arc_swap::ArcSwap;
use base_task::{Task, critical};
use base_types::{NodeId, NodeRun};
use bytes::Bytes;
use hashbrown::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub(crate) struct Shared {
    pub(crate) authenticator: Authenticator,
    pub(crate) bounds: Bounds,
    pub(crate) timing: Timing,
    pub(crate) stats: Arc<Stats>,
    pub(crate) services: Services,
    pub(crate) incoming: IncomingConnections,
    pub(crate) handshakes: Handshakes,
    pub(crate) stop: CancellationToken,
    pub(crate) tasks: TaskTracker,
    peers: ArcSwap<HashMap<NodeId, Arc<Peer>, foldhash::fast::RandomState>>,
    /// Number of the newest connection from this process to another node. The next connection gets the next number.
    connections: AtomicU64,
    refusals_log: LogLimit<IpAddr>,
    /// State of the random number generator for the pauses between attempts to connect.
    random: AtomicU64,
    runtime: Handle,
}

impl Shared {
    /// Creates the shared state for tasks on the current tokio runtime.
    pub(crate) fn new(authenticator: Authenticator, bounds: Bounds, timing: Timing, seed: u64) -> Self {
        Self {
            authenticator,
            bounds,
            timing,
            stats: Arc::default(),
            services: Services::default(),
            incoming: IncomingConnections::default(),
            handshakes: Handshakes::default(),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
            peers: ArcSwap::default(),
            connections: AtomicU64::new(0),
            refusals_log: LogLimit::default(),
            random: AtomicU64::new(seed),
            runtime: Handle::current(),
        }
    }

    /// Spawns a task. If the task still runs when the [`Rpc`](crate::Rpc) is closed, it is cancelled.
    pub(crate) fn spawn(&self, task: Task, work: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        let stop = self.stop.clone();
        let work = async move {
            stop.run_until_cancelled(work).await;
        };
        task.spawn_on(&self.runtime, self.tasks.track_future(work)).abort_handle()
    }

    /// Returns the number for a new connection to another node.
    pub(crate) fn next_connection(&self) -> u64 {
        self.connections.fetch_add(1, Relaxed) + 1
    }

    /// Returns the pause after a number of failed attempts to connect. Half of it is fixed, up to half is random.
    pub(crate) fn backoff(&self, failures: u32) -> Duration {
        let doubled = self.timing.backoff.saturating_mul(1 << failures.saturating_sub(1).min(16));
        let pause = doubled.min(self.timing.backoff_max);
        // One step of the random number generator splitmix64.
        let mut z = self.random.fetch_add(0x9e37_79b9_7f4a_7c15, Relaxed);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        let chance = ((z ^ (z >> 31)) >> 40) as f64 / f64::from(1 << 24);
        pause.mul_f64(0.5 + 0.5 * chance)
    }

    /// Counts a refused connection, and logs it unless a refusal of that address was logged within the last minute.
    pub(crate) fn refused(&self, addr: SocketAddr, refusal: &Refusal, is_incoming: bool) {
        self.stats.refused(refusal);
        if refusal.because().is_none()
            || *refusal == Refusal::Superseded
            || !self.refusals_log.is_due(addr.ip(), Instant::now())
        {
            return;
        }
        if is_incoming {
            tracing::warn!(peer = %addr, "refused peer {addr}: {refusal}");
        } else {
            tracing::warn!(peer = %addr, "can't connect to peer {addr}: {refusal}");
        }
    }

    /// Checks whether a node that has just authenticated may connect.
    pub(crate) fn admit(&self, hello: &Hello) -> Result<(), Refusal> {
        if self.stats.connections_in.load(Relaxed) >= self.bounds.connections as u64 {
            return Err(Refusal::TooMany);
        }
        if self.knows_newer_run(hello.run) {
            return Err(Refusal::OlderRun);
        }
        self.incoming.admit(hello)
    }

    /// Returns whether a node has been restarted since it started the process `run`.
    pub(crate) fn knows_newer_run(&self, run: NodeRun) -> bool {
        self.peer(run.node).is_some_and(|peer| run.incarnation < peer.address().0)
    }

    /// Records that a peer has connected to this node. It is alive, and it may have been restarted.
    pub(crate) fn peer_connected(self: &Arc<Self>, run: NodeRun) {
        if let Some(peer) = self.peer(run.node) {
            peer.restarted(self, run.incarnation, None);
            peer.retry_now();
        }
    }

    pub(crate) fn peer(&self, node: NodeId) -> Option<Arc<Peer>> {
        self.peers.load().get(&node).cloned()
    }

    /// Returns all peers, in the order of their ids.
    pub(crate) fn peers(&self) -> Vec<Arc<Peer>> {
        let mut peers: Vec<_> = self.peers.load().values().cloned().collect();
        peers.sort_unstable_by_key(|peer| peer.node);
        peers
    }

    /// Adds a peer if it is unknown. Returns it, and whether it was known before.
    pub(crate) fn add_peer(&self, run: NodeRun, addr: SocketAddr) -> (Arc<Peer>, bool) {
        if let Some(peer) = self.peer(run.node) {
            return (peer, true);
        }
        let lanes = Lane::ALL.map(|lane| {
            let limit = Limit { messages: self.bounds.queue_messages, bytes: self.bounds.queue_bytes(lane) };
            OutgoingLane::new(run.node, lane, limit, self.bounds.pending, self.bounds.body)
        });
        let new = Arc::new(Peer::new(run, addr, lanes));
        self.peers.rcu(|peers| {
            let mut peers = HashMap::clone(peers);
            peers.entry(run.node).or_insert_with(|| Arc::clone(&new));
            peers
        });
        let peer = self.peer(run.node).unwrap_or_else(|| Arc::clone(&new));
        let is_known = !Arc::ptr_eq(&peer, &new);
        (peer, is_known)
    }

    pub(crate) fn remove_peer(&self, node: NodeId) -> Option<Arc<Peer>> {
        let peer = self.peer(node);
        self.peers.rcu(|peers| {
            let mut peers = HashMap::clone(peers);
            peers.remove(&node);
            peers
        });
        peer
    }

    /// Calls another node over a connection to it, see [`Mesh::call`](crate::Mesh::call).
    pub(crate) fn call(
        self: &Arc<Self>,
        to: NodeId,
        lane: Lane,
        service: Service,
        body: Bytes,
        deadline: Duration,
    ) -> CallFuture {
        let (sender, receiver) = oneshot::channel();
        let (peer, id) = match self.enqueue(to, lane, service, body, Some(sender)) {
            Ok(queued) => queued,
            Err(error) => return Box::pin(std::future::ready(Err(error))),
        };
        let mut guard = CallGuard::new(peer, lane, id);
        Box::pin(async move {
            let answered = tokio::time::timeout(deadline, receiver).await.map_err(|_| CallError::TimedOut { to })?;
            guard.answered();
            answered.unwrap_or(Err(CallError::Lost { to }))
        })
    }

    /// Sends a message without a reply over a connection to another node.
    pub(crate) fn send(
        self: &Arc<Self>,
        to: NodeId,
        lane: Lane,
        service: Service,
        body: Bytes,
    ) -> Result<(), CallError> {
        self.enqueue(to, lane, service, body, None).map(drop)
    }

    fn enqueue(
        self: &Arc<Self>,
        to: NodeId,
        lane: Lane,
        service: Service,
        body: Bytes,
        waiter: Option<oneshot::Sender<CallResult>>,
    ) -> Result<(Arc<Peer>, u32), CallError> {
        let Some(peer) = self.peer(to) else {
            return Err(CallError::Unreachable { to, cause: "its address is not known".into() });
        };
        let queued = peer.lane(lane).enqueue(service, body, waiter, peer.lane(Lane::Raft));
        let (id, new_task) = queued.inspect_err(|error| {
            if matches!(error, CallError::Busy { .. }) {
                self.stats.lane(lane).busy.fetch_add(1, Relaxed);
            }
        })?;
        self.connect(&peer, lane, new_task);
        Ok((peer, id))
    }

    /// Starts the task that opens a connection to a peer, if a new task is needed.
    pub(crate) fn connect(self: &Arc<Self>, peer: &Arc<Peer>, lane: Lane, new_task: NewTask) {
        if let Some(task) = new_task {
            self.spawn(
                critical("connection to a node").long_lived(),
                caller::run(Arc::clone(self), Arc::clone(peer), lane, task),
            );
        }
    }
}
