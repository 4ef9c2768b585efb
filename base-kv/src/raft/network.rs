//! Sends the Raft messages of a replica, and its snapshots, to other nodes.

use super::catch_up::{CatchUp, CatchUpRate};
use super::heartbeats::Heartbeats;
use super::outgoing::{Outgoing, Unsent};
use super::pace::Pace;
use super::wire::{self, Address, Refusal, kind};
use super::{Fence, Host, Image, InSync, LeaderId, LogId, LogStore, Quarantine, Snapshot, Types, Vote};
use crate::log_format::LogFormat;
use base_kv_api::{RangeId, ReplicaId};
use base_rpc::{CallError, CallFuture, Lane, Mesh, Service};
use base_types::NodeId;
use base_types::wire::{Reader, WireError};
use bytes::{Bytes, BytesMut};
use futures_util::Stream;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, v2::RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::Instant;

/// Network of a replica, which reaches the other replicas of its range over the [`Mesh`] of the node.
#[derive(Clone)]
pub(crate) struct Peers {
    pub(crate) log: LogStore,
    pub(crate) range: RangeId,
    pub(crate) from: ReplicaId,
    pub(crate) network: Arc<SharedNetwork>,
    /// Barrier that closes when the replica leaves its Raft group for a recovery. Then the replica sends nothing more
    /// to the group.
    pub(crate) fence: Arc<Fence>,
    pub(crate) in_sync: Option<Arc<InSync>>,
    /// Whether commands wait at this leader until it has committed its last log entry. The next entry then follows at
    /// once.
    pub(crate) has_next: Arc<AtomicBool>,
    /// Returns whether a replica is a voter, according to the committed list of members.
    pub(crate) is_voter: Arc<dyn Fn(ReplicaId) -> bool + Send + Sync>,
}

/// Network state that all replicas of a node share.
pub(crate) struct SharedNetwork {
    pub(crate) mesh: Arc<dyn Mesh>,
    pub(crate) heartbeats: Heartbeats,
    pub(crate) outgoing: Outgoing,
    pub(crate) catch_up: CatchUpRate,
    pub(crate) quarantine: Quarantine,
    pub(crate) log_format: Arc<LogFormat>,
    /// Time limit for an append request on a fast link, including the fsync on the other node.
    pub(crate) append_deadline: Duration,
}

/// Connection from a replica to another one of its range.
pub(crate) struct Peer {
    pub(super) address: Address,
    pub(super) node: NodeId,
    pub(super) peers: Peers,
    heartbeat: bool,
    pace: Pace,
    /// Reason why the last attempt to send a snapshot failed, without its numbers; `None` if it succeeded.
    unsent: Option<String>,
    /// Last entry of a snapshot whose installation the replica has not confirmed.
    pub(super) offered: Option<LogId>,
}

/// Maximum number of append requests in flight to a replica. [`Pace`] limits their size.
const WINDOW: usize = 16;

/// Reason why a call to another replica failed.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Failed {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("the receiving node refused the request: {0}")]
    Refused(#[from] Refusal),
}

impl From<WireError> for Failed {
    fn from(error: WireError) -> Self {
        Self::Refused(wire::malformed(&error))
    }
}

impl Failed {
    /// Converts the error for openraft, which waits longer and longer after `Unreachable`, and simply tries again after
    /// `Network`.
    fn rpc(&self) -> RPCError<Types> {
        match self {
            Self::Call(CallError::TimedOut { .. } | CallError::Lost { .. } | CallError::Busy { .. }) => {
                NetworkError::from_string(self).into()
            }
            Self::Call(CallError::Unreachable { .. } | CallError::Refused { .. }) | Self::Refused(_) => {
                Unreachable::from_string(self).into()
            }
        }
    }
}

impl SharedNetwork {
    /// Finishes a message that only a node may accept which has sealed its data directory for the log format of this
    /// node. Any other node could skip log entries that it can't read, or pass them on to a node that does (P9).
    pub(crate) fn for_readers(&self, message: BytesMut) -> Bytes {
        wire::with_format(self.log_format.writes(), message)
    }

    /// Sends a request to a node. Returns the content of the reply, or an error if the node refused the request.
    pub(crate) async fn ask(
        &self,
        node: NodeId,
        lane: Lane,
        service: Service,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Reader, Failed> {
        Ok(wire::read_reply(self.mesh.call(node, lane, service, body, deadline).await?)?)
    }

    /// Sends a command or a read of this node to the leader of a Raft group. The leader's node counts as unreachable
    /// unless the [`Quarantine`] admits it.
    pub(crate) fn call_leader(&self, node: NodeId, body: Bytes, deadline: Duration) -> CallFuture {
        if node == self.mesh.me().node || self.quarantine.admits(node) {
            return self.mesh.call(node, Lane::Data, Service::RANGE, body, deadline);
        }
        let cause = "it has not confirmed that the recoveries on this node stand".to_owned();
        Box::pin(std::future::ready(Err(CallError::Unreachable { to: node, cause })))
    }

    /// Like [`Self::call_leader`], but returns the content of the reply, or an error if the node refused the request.
    pub(crate) async fn ask_leader(&self, node: NodeId, body: Bytes, deadline: Duration) -> Result<Reader, Failed> {
        Ok(wire::read_reply(self.call_leader(node, body, deadline).await?)?)
    }
}

impl RaftNetworkFactory<Types> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, to: ReplicaId, host: &Host) -> Peer {
        if let Some(in_sync) = &self.in_sync {
            in_sync.forget(to);
        }
        Peer::new(self, to, host)
    }

    async fn new_heartbeat_client(&mut self, to: ReplicaId, host: &Host) -> Peer {
        Peer { heartbeat: true, ..Peer::new(self, to, host) }
    }
}

impl Peer {
    fn new(peers: &Peers, to: ReplicaId, host: &Host) -> Self {
        let (address, pace) =
            (Address { range: peers.range, from: peers.from, to }, Pace::new(peers.network.append_deadline));
        Self { address, node: host.0, peers: peers.clone(), heartbeat: false, pace, unsent: None, offered: None }
    }

    /// Returns the network, or an error if the replica has left its Raft group for a recovery.
    fn network(&self) -> Result<&Arc<SharedNetwork>, Unreachable<Types>> {
        if self.peers.fence.is_closed() {
            let Address { range, from, to } = &self.address;
            return Err(Unreachable::from_string(format!("replica {from} is cut off from {to} of range {range}")));
        }
        Ok(&self.peers.network)
    }

    async fn ask(&self, body: BytesMut, option: &RPCOption) -> Result<Reader, RPCError<Types>> {
        let network = self.network()?;
        // openraft leaves it to the network to enforce the time limit.
        let asked = network.ask(self.node, Lane::Raft, Service::RAFT, network.for_readers(body), option.hard_ttl());
        asked.await.map_err(|failed| failed.rpc())
    }
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = Image;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let (prev, last) = (request.prev_log_id, last_of(&request));
        let r = self.ask(wire::append_request(&self.address, &request), &option).await?;
        wire::read_append_reply(r, prev, last).map_err(|error| Failed::from(error).rpc())
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        // If the replica has left its Raft group, its first request fails, and not this function.
        let network = Arc::clone(&self.peers.network);
        let (address, node, heartbeat) = (self.address, self.node, self.heartbeat);
        let fence = Arc::clone(&self.peers.fence);
        let in_sync = self.peers.in_sync.clone().filter(|_| !heartbeat);
        let has_next = Arc::clone(&self.peers.has_next);
        let catch_up = (!heartbeat && !(self.peers.is_voter)(address.to)).then(CatchUp::default);
        let pipeline = Pipeline {
            input: Some(input),
            pending: VecDeque::with_capacity(1),
            bytes: 0,
            pace: &mut self.pace,
            ended: false,
            network,
            address,
            node,
            heartbeat: heartbeat.then(|| option.hard_ttl()),
            fence,
            in_sync,
            has_next,
            catch_up,
            delayed: None,
            held: None,
            leader: None,
        };
        Box::pin(async move { Ok(Box::pin(pipeline) as BoxStream<'s, _>) })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let r = self.ask(wire::vote_request(&self.address, kind::VOTE, &request), &option).await?;
        wire::read_vote_reply(r).map_err(|error| Failed::from(error).rpc())
    }

    // openraft's default implementation would grant every pre-vote.
    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let r = self.ask(wire::vote_request(&self.address, kind::PRE_VOTE, &request), &option).await?;
        wire::read_vote_reply(r).map_err(|error| Failed::from(error).rpc())
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let network = Arc::clone(self.network()?);
        let sent = tokio::select! {
            sent = self.send_image(&network, &vote, snapshot) => sent,
            closed = cancel => return Err(closed.into()),
        };
        match sent {
            Ok(vote) => {
                (self.unsent, self.offered) = (None, None);
                Ok(SnapshotResponse::new(vote))
            }
            Err(error) => {
                let why = error.to_string();
                // openraft tries again several times a second, so the same error is logged only once. Its sizes vary.
                let cause = why.replace(|c: char| c.is_ascii_digit(), "");
                if self.unsent.as_ref() != Some(&cause) {
                    tracing::warn!(range = %self.address.range, node = %self.node, why, "can't send a snapshot to another replica; trying again");
                    self.unsent = Some(cause);
                }
                Err(match error {
                    Unsent::Peer(failed) => failed.rpc().into(),
                    Unsent::Here(error) => Unreachable::from_string(error).into(),
                })
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let r = self.ask(wire::transfer_request(&self.address, &request), &option).await?;
        wire::read_transfer_reply(r).map_err(|error| Failed::from(error).rpc())
    }
}

fn last_of(request: &AppendEntriesRequest<Types>) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}

/// Append requests in flight to one replica. Their results are returned in order, and end with the first failure.
struct Pipeline<'p, S> {
    input: Option<S>,
    pending: VecDeque<InFlight>,
    bytes: usize,
    pace: &'p mut Pace,
    ended: bool,
    network: Arc<SharedNetwork>,
    address: Address,
    node: NodeId,
    /// Time limit for the reply, if the request is a heartbeat. openraft sends no other heartbeat until then.
    heartbeat: Option<Duration>,
    fence: Arc<Fence>,
    in_sync: Option<Arc<InSync>>,
    /// See [`Peers::has_next`].
    has_next: Arc<AtomicBool>,
    /// Pauses between the requests, if the replica was a learner when they began.
    catch_up: Option<CatchUp>,
    /// Request without entries that only reports which entries are committed. It is not sent if the next request, which
    /// reports this too, follows at once.
    delayed: Option<AppendEntriesRequest<Types>>,
    /// Last successful result of an append request, if it is held back from openraft: the replica has all entries up to
    /// this one on disk, but another voter does not.
    held: Option<Option<LogId>>,
    /// Leader that sends the entries.
    leader: Option<LeaderId>,
}

struct InFlight {
    reply: CallFuture,
    prev: Option<LogId>,
    last: Option<LogId>,
    bytes: usize,
    sent_at: Instant,
}

impl<S> Pipeline<'_, S> {
    /// Returns whether a request can be left out, because it only reports which entries are committed, and the next
    /// request follows at once. If that one does not come, the next heartbeat reports the same.
    fn can_wait(&self, request: &AppendEntriesRequest<Types>) -> bool {
        request.entries.is_empty() && self.heartbeat.is_none() && self.has_next.load(Ordering::Acquire)
    }

    fn send(&mut self, request: &AppendEntriesRequest<Types>) {
        self.leader = Some(request.vote.leader_id);
        let network = &self.network;
        let body = network.for_readers(wire::append_request(&self.address, request));
        let bytes = body.len();
        let reply = if self.fence.is_closed() {
            Box::pin(std::future::ready(Err(CallError::Refused { to: self.node })))
        } else if let Some(wait) = self.heartbeat {
            network.heartbeats.call(&network.mesh, self.node, body, wait, network.append_deadline)
        } else {
            network.mesh.call(self.node, Lane::Raft, Service::RAFT, body, self.pace.deadline(self.bytes + bytes))
        };
        let last = last_of(request);
        if let Some(catch_up) = self.catch_up.as_mut().filter(|_| !request.entries.is_empty()) {
            let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
            catch_up.sent(&network.catch_up, bytes, index(request.leader_commit).saturating_sub(index(last)));
        }
        self.bytes += bytes;
        self.pending.push_back(InFlight { reply, prev: request.prev_log_id, last, bytes, sent_at: Instant::now() });
    }

    /// Returns the result of the oldest append request in flight, once it has arrived.
    fn reply(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<AppendResult<Types>, RPCError<Types>>>> {
        let Some(front) = self.pending.front_mut() else {
            return if self.input.is_none() { Poll::Ready(None) } else { Poll::Pending };
        };
        let Poll::Ready(replied) = front.reply.as_mut().poll(cx) else { return Poll::Pending };
        let InFlight { prev, last, bytes, sent_at, .. } = *front;
        self.bytes -= bytes;
        self.pending.pop_front();
        let result = replied.map_err(Failed::from).and_then(|bytes| {
            let r = wire::read_reply(bytes)?;
            Ok(wire::read_append_reply(r, prev, last)?)
        });
        match &result {
            // The time of a request without entries says nothing about the bandwidth.
            Ok(Ok(_)) if last != prev => self.pace.accepted(bytes, sent_at.elapsed()),
            Err(Failed::Call(CallError::TimedOut { .. })) => self.pace.timed_out(),
            _ => {}
        }
        let partly = matches!(&result, Ok(Ok(upto)) if *upto != last);
        self.ended = partly || !matches!(result, Ok(Ok(_)));
        Poll::Ready(Some(result.map_err(|failed| failed.rpc())))
    }
}

impl<S: Stream<Item = AppendEntriesRequest<Types>> + Unpin> Stream for Pipeline<'_, S> {
    type Item = Result<AppendResult<Types>, RPCError<Types>>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if this.ended && this.held.is_none() {
            return Poll::Ready(None);
        }
        while this.pending.len() < WINDOW && this.pace.has_room(this.bytes) {
            let Some(input) = &mut this.input else { break };
            if this.catch_up.as_mut().is_some_and(|catch_up| catch_up.poll_turn(cx).is_pending()) {
                break;
            }
            match Pin::new(input).poll_next(cx) {
                Poll::Ready(Some(request)) if this.can_wait(&request) => this.delayed = Some(request),
                Poll::Ready(Some(request)) => {
                    this.delayed = None;
                    this.send(&request);
                }
                Poll::Ready(None) => {
                    this.input = None;
                    if let Some(last) = this.delayed.take() {
                        this.send(&last);
                    }
                }
                Poll::Pending => break,
            }
        }
        let Some(in_sync) = this.in_sync.clone() else { return this.reply(cx) };
        // openraft polls the streams of a former leader until they end. They must not disturb those of a later term.
        let leader = this.leader;
        let is_obsolete = || leader.is_some_and(|leader| !in_sync.is_led_by(leader));
        if is_obsolete() {
            return Poll::Ready(None);
        }
        while !this.ended {
            match this.reply(cx) {
                Poll::Ready(Some(Ok(Ok(upto)))) => {
                    in_sync.has(this.address.to, upto.map_or(0, |id| id.index));
                    this.held = Some(upto);
                }
                Poll::Ready(None) if this.held.is_some() => break,
                Poll::Ready(other) => {
                    // A conflict means that the replica has lost the end of its Raft log.
                    if matches!(other, Some(Ok(Err(_)))) {
                        in_sync.forget(this.address.to);
                    }
                    return Poll::Ready(other);
                }
                Poll::Pending => break,
            }
        }
        let Some(upto) = this.held else { return Poll::Pending };
        // Entries of earlier leaders are committed only together with an entry of this leader, so they need not be held
        // back.
        let own = upto.filter(|id| Some(*id.committed_leader_id()) == this.leader);
        if own.is_some_and(|id| id.index > in_sync.allowed(this.address.to, cx)) {
            // The leader may have changed before the waker was registered.
            return if is_obsolete() { Poll::Ready(None) } else { Poll::Pending };
        }
        this.held = None;
        Poll::Ready(Some(Ok(Ok(upto))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{Engine, MemEngine, Sync};
    use crate::raft::{Entry, Promise, Proposal};
    use crate::raft::{LogWriter, Slot};
    use base_rpc::{MemHub, Reply};
    use base_types::{Incarnation, NodeRun};
    use futures_util::{FutureExt, StreamExt};
    use openraft::EntryPayload;
    use std::sync::atomic::AtomicU64;

    const RANGE: RangeId = RangeId { id: 0, lineage: 1, epoch: 0 };

    fn run(node: u64) -> NodeRun {
        NodeRun { node: NodeId(node), incarnation: Incarnation(1) }
    }

    /// Returns the network of a leader on node 1.
    fn peers(hub: &MemHub, fence: Fence) -> Peers {
        let network = SharedNetwork {
            mesh: Arc::new(hub.enter(run(1))),
            heartbeats: Heartbeats::default(),
            outgoing: Outgoing::default(),
            catch_up: CatchUpRate::default(),
            quarantine: Quarantine::default(),
            log_format: Arc::new(LogFormat::new(None)),
            append_deadline: Duration::from_millis(1600),
        };
        let disk: Arc<dyn Engine> = Arc::new(MemEngine::default());
        let writer = Arc::new(LogWriter::start(Arc::clone(&disk), Sync::Now, Arc::new(())).unwrap());
        Peers {
            log: LogStore::open(Slot(1), Arc::clone(&disk), disk, writer, Arc::default()).unwrap(),
            range: RANGE,
            from: ReplicaId { store: 1, counter: 1 },
            network: Arc::new(network),
            fence: Arc::new(fence),
            in_sync: None,
            has_next: Arc::default(),
            is_voter: Arc::new(|_| true),
        }
    }

    /// Returns an append request that reports a committed entry, with one more entry if `has_entry` is set.
    fn request(peers: &Peers, has_entry: bool) -> AppendEntriesRequest<Types> {
        let leader_id = LeaderId { term: 1, node_id: peers.from };
        let committed = Some(LogId::new(leader_id, 1));
        let entry = Entry { log_id: LogId::new(leader_id, 2), payload: EntryPayload::Normal(Proposal(Bytes::new())) };
        AppendEntriesRequest {
            vote: Vote { leader_id, committed: true },
            prev_log_id: committed,
            entries: has_entry.then_some(entry).into_iter().collect(),
            leader_commit: committed,
        }
    }

    #[tokio::test]
    async fn a_replica_that_has_left_its_group_fails_only_after_openraft_has_given_it_a_request() {
        let promise = Promise { to: RangeId { epoch: 1, ..RANGE }, survivor: None };
        let mut peers = peers(&MemHub::default(), Fence::new(Some(promise)));
        let mut peer = peers.new_client(ReplicaId { store: 2, counter: 1 }, &Host(NodeId(2))).await;
        let taken = Arc::new(AtomicU64::new(0));
        let count = Arc::clone(&taken);
        let input = futures_util::stream::iter([request(&peers, false)])
            .inspect(move |_| _ = count.fetch_add(1, Ordering::Relaxed));
        let replies = peer.stream_append(input, RPCOption::new(Duration::from_secs(1))).await.unwrap();
        assert!(matches!(&replies.collect::<Vec<_>>().await[..], [Err(RPCError::Unreachable(_))]));
        assert_eq!(taken.load(Ordering::Relaxed), 1, "openraft waits only if it had to give a request");
    }

    #[tokio::test(start_paused = true)]
    async fn an_unanswered_heartbeat_fails_at_its_own_time_limit() {
        let hub = MemHub::default();
        let mut peers = peers(&hub, Fence::new(None));
        let (follower, unanswered) = (hub.enter(run(2)), parking_lot::Mutex::new(Vec::new()));
        follower
            .serve(Service::RAFT, Arc::new(move |_: NodeRun, _: Bytes, reply: Reply| unanswered.lock().push(reply)));
        let mut peer = peers.new_heartbeat_client(ReplicaId { store: 2, counter: 1 }, &Host(NodeId(2))).await;
        let (input, limit) = (futures_util::stream::iter([request(&peers, false)]), Duration::from_secs(1));
        let mut replies = peer.stream_append(input, RPCOption::new(limit)).await.unwrap();
        assert!(matches!(tokio::time::timeout(2 * limit, replies.next()).await, Ok(Some(Err(_)))));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_that_waits_for_another_voter_ends_with_its_leadership() {
        let (hub, in_sync) = (MemHub::default(), Arc::new(InSync::default()));
        let mut peers = Peers { in_sync: Some(Arc::clone(&in_sync)), ..peers(&hub, Fence::new(None)) };
        let (follower, to) = (hub.enter(run(2)), ReplicaId { store: 2, counter: 1 });
        let accept = |_: NodeRun, _: Bytes, reply: Reply| reply.send(wire::append_reply(&Ok(None)).freeze());
        follower.serve(Service::RAFT, Arc::new(accept));
        let (request, limit) = (request(&peers, true), Duration::from_secs(1));
        in_sync.set_leader(Some(request.vote.leader_id));
        in_sync.set_voters(&[peers.from, to].into());
        let mut peer = peers.new_client(to, &Host(NodeId(2))).await;
        let input = futures_util::stream::iter([request]);
        let mut replies = peer.stream_append(input, RPCOption::new(limit)).await.unwrap();
        assert!(tokio::time::timeout(limit, replies.next()).await.is_err());
        in_sync.set_leader(Some(LeaderId { term: 2, node_id: to }));
        assert!(matches!(tokio::time::timeout(limit, replies.next()).await, Ok(None)));
    }

    /// Starts node 2, which accepts each request once it has crossed a link of 1 Mbit/s.
    fn slow_follower(hub: &MemHub) -> impl Mesh + use<> {
        let (follower, busy_until) = (hub.enter(run(2)), parking_lot::Mutex::new(Instant::now()));
        let accept = move |_: NodeRun, body: Bytes, reply: Reply| {
            let mut busy_until = busy_until.lock();
            *busy_until = (*busy_until).max(Instant::now()) + Duration::from_micros(8 * body.len() as u64);
            let arrival = tokio::time::sleep_until(*busy_until);
            tokio::spawn(arrival.map(|()| reply.send(wire::append_reply(&Ok(None)).freeze())));
        };
        follower.serve(Service::RAFT, Arc::new(accept));
        follower
    }

    /// Sends `count` entries of this size as openraft does: after a failure, it continues at the first unconfirmed one.
    async fn replicate(mut peers: Peers, count: usize, size: usize) {
        let mut peer = peers.new_client(ReplicaId { store: 2, counter: 1 }, &Host(NodeId(2))).await;
        let mut request = request(&peers, true);
        request.entries[0].payload = EntryPayload::Normal(Proposal(vec![0; size].into()));
        let mut left = count;
        while left > 0 {
            let input = futures_util::stream::iter(vec![request.clone(); left]);
            let replies = peer.stream_append(input, RPCOption::new(Duration::from_secs(1))).await.unwrap();
            left -= replies.filter(|reply| std::future::ready(reply.is_ok())).count().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn ranges_that_share_a_slow_link_catch_up() {
        for (ranges, count, size) in [(1, 400, 128 << 10), (10, 80, 128 << 10), (1, 50, 1 << 20), (1, 1, 3 << 20)] {
            let hub = MemHub::default();
            let (peers, _follower) = (peers(&hub, Fence::new(None)), slow_follower(&hub));
            let all = futures_util::future::join_all((0..ranges).map(|_| replicate(peers.clone(), count, size)));
            let least = Duration::from_micros(8 * (ranges * count * size) as u64);
            assert!(tokio::time::timeout(2 * least, all).await.is_ok(), "{ranges} ranges, entries of {size} bytes");
        }
    }

    #[tokio::test]
    async fn a_commit_is_reported_alone_only_if_no_entry_follows_at_once() {
        let hub = MemHub::default();
        let mut peers = peers(&hub, Fence::new(None));
        let (follower, received) = (hub.enter(run(2)), Arc::new(AtomicU64::new(0)));
        let count = Arc::clone(&received);
        follower.serve(
            Service::RAFT,
            Arc::new(move |_: NodeRun, _: Bytes, reply: Reply| {
                count.fetch_add(1, Ordering::Relaxed);
                reply.send(wire::reply(Ok(wire::append_reply(&Ok(None)))));
            }),
        );
        let mut peer = peers.new_client(ReplicaId { store: 2, counter: 1 }, &Host(NodeId(2))).await;
        for (has_next, entries, sent) in
            [(false, &[false, true][..], 2), (true, &[false, true], 1), (true, &[false, false, true, false], 2)]
        {
            peers.has_next.store(has_next, Ordering::Release);
            let input: Vec<_> = entries.iter().map(|has_entry| request(&peers, *has_entry)).collect();
            let input = futures_util::stream::iter(input);
            let replies = peer.stream_append(input, RPCOption::new(Duration::from_secs(1))).await.unwrap();
            assert!(replies.collect::<Vec<_>>().await.iter().all(Result::is_ok));
            assert_eq!(received.swap(0, Ordering::Relaxed), sent, "requests for {entries:?}, {has_next}");
        }
    }
}
