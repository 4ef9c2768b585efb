//! Handles requests of other nodes to the replicas on this node.

use super::epoch::members_outlast;
use super::notes::{Note, Origin};
use super::record::{Record, State};
use super::retire::{read_proof, removed};
use super::{Inner, Slots};
use crate::off_thread::off_thread;
use crate::raft::wire::{self, Address, Refusal, addressed, kind, opened};
use crate::raft::{
    CHUNKS_AT_ONCE, Incoming, LogId, Membership, Proposal, Slot, Vote, done_with_replica, gather, has_room, heartbeats,
    put_vote, read_announced, read_lineages, read_vote,
};
use crate::range::{AppendReply, Replica};
use base_kv_api::recovery::Fork;
use base_kv_api::{KvError, RangeId, ReplicaId};
use base_region::Term;
use base_rpc::{LogLimit, Reply, Service};
use base_types::wire::{Reader, WireError};
use base_types::{NodeId, NodeRun};
use bytes::{Bytes, BytesMut};
use futures_util::future::OptionFuture;
use openraft::raft::VoteResponse;
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use tokio::sync::{OwnedMutexGuard, oneshot};
use tokio::time::Instant;

/// Registers the handlers for requests of other nodes.
pub(super) fn serve(inner: &Arc<Inner>) {
    let mesh = &inner.shared.network.mesh;
    let invalid_log = Arc::new(LogLimit::default());
    let handler = |handle: fn(&Arc<Inner>, NodeId, Bytes, Reply) -> Result<(), WireError>| {
        let inner: Weak<Inner> = Arc::downgrade(inner);
        let invalid_log = Arc::clone(&invalid_log);
        Arc::new(move |from: NodeRun, body: Bytes, reply: Reply| {
            let Some(inner) = inner.upgrade() else { return };
            // The sender repeats the message, and this node seals its data directory when it learns of the switch.
            if wire::format_of(&body).is_some_and(|format| format > inner.shared.log_format.sealed()) {
                return;
            }
            if let Err(error) = handle(&inner, from.node, body, reply)
                && invalid_log.is_due(from.node, Instant::now())
            {
                tracing::warn!(%error, from = %from.node, "dropped a message from another node to a Raft replica of this node, because it can't be decoded");
            }
        })
    };
    mesh.serve(Service::RAFT, handler(raft));
    let (log_format, range) = (Arc::clone(&inner.shared.log_format), handler(range));
    let range = move |from: NodeRun, body: Bytes, reply: Reply| {
        if !wire::is_older_proposal(&body) || !log_format.has_left_out(from.node) {
            range(from, body, reply);
        }
    };
    mesh.serve(Service::RANGE, Arc::new(range));
    mesh.serve(Service::REPLICA, handler(replica));
    let heartbeats = inner.shared.network.heartbeats.clone();
    let links = move |from: NodeRun, _: Bytes, reply: Reply| reply.send(heartbeats.slowest_reply(from.node));
    mesh.serve(Service::LINKS, Arc::new(links));
}

impl Inner {
    /// Returns the replica to which another replica has sent a message. Refuses the message if the replica belongs to
    /// another range, another cluster or another Raft group, or has promised to leave its Raft group for a recovery.
    pub(super) fn find(&self, address: &Address) -> Result<Arc<Replica>, Refusal> {
        let mine = address.to.store == self.shared.store;
        let found = mine.then(|| self.replicas.read().get(&address.to.counter).cloned()).flatten();
        match found {
            None => Err(self.other_epoch(address.range).map_or(Refusal::Unknown, Refusal::OtherRange)),
            Some(found) if found.range != address.range => Err(Refusal::OtherRange(found.range)),
            Some(found) => match found.fence.promise() {
                Some(promise) => Err(Refusal::OtherRange(promise.to)),
                None => Ok(found),
            },
        }
    }
}

pub(super) fn failed(error: impl std::fmt::Display) -> Refusal {
    Refusal::Failed(error.to_string())
}

/// Answers a request of another node when its outcome is known.
fn answer(reply: Reply, outcome: impl Future<Output = Result<BytesMut, Refusal>> + Send + 'static) {
    base_task::critical("Raft request").spawn(async move { reply.send(wire::reply(outcome.await)) });
}

fn raft(inner: &Arc<Inner>, _: NodeId, body: Bytes, reply: Reply) -> Result<(), WireError> {
    let (what, r) = opened(body)?;
    if what == kind::HEARTBEATS {
        let mut replies = Vec::new();
        for heartbeat in heartbeats(r)? {
            let (sender, receiver) = oneshot::channel();
            replies.push(receiver);
            append(inner, opened(heartbeat)?.1, AppendReply::Gathered(sender))?;
        }
        // The leader waits for the reply to a heartbeat for 3/4 of its lease.
        let timeout = inner.shared.config.lease() * 2 / 3;
        base_task::critical("heartbeat replies").spawn(async move { reply.send(gather(replies, timeout).await) });
        return Ok(());
    }
    if what == kind::APPEND {
        return append(inner, r, AppendReply::Alone(reply));
    }
    let (address, r) = addressed(r)?;
    let replica = match inner.find(&address) {
        Ok(replica) => replica,
        Err(refusal) => {
            reply.send(wire::reply(Err(refusal)));
            return Ok(());
        }
    };
    match what {
        kind::VOTE => {
            let request = wire::read_vote_request(r, replica.vote())?;
            answer(reply, async move {
                let _pass = replica.fence.pass().ok_or(Refusal::Unknown)?;
                let response = match replica.refuse_vote(&request) {
                    Some(refusal) => refusal,
                    None => replica.raft.vote(request).await.map_err(failed)?,
                };
                if response.vote_granted {
                    replica.record_contact();
                }
                Ok(wire::vote_reply(&response))
            });
        }
        kind::PRE_VOTE => {
            let request = wire::read_vote_request(r, replica.vote())?;
            answer(reply, async move {
                let response: VoteResponse<_> = match replica.refuse_vote(&request) {
                    Some(refusal) => refusal,
                    None => replica.raft.pre_vote(request).await.map_err(failed)?,
                };
                Ok(wire::vote_reply(&response))
            });
        }
        kind::TRANSFER => {
            let request = wire::read_transfer_request(r)?;
            answer(reply, async move {
                let response = replica.raft.handle_transfer_leader(request).await.map_err(failed)?;
                Ok(wire::transfer_reply(&response))
            });
        }
        other => return Err(WireError::UnknownFormat(other)),
    }
    Ok(())
}

fn append(inner: &Inner, r: Reader, back: AppendReply) -> Result<(), WireError> {
    let (address, r) = addressed(r)?;
    match inner.find(&address) {
        Ok(replica) => replica.append(wire::read_append_request(r)?, back),
        Err(refusal) => back.send(wire::reply(Err(refusal))),
    }
    Ok(())
}

fn range(inner: &Arc<Inner>, _: NodeId, body: Bytes, reply: Reply) -> Result<(), WireError> {
    let (what, r) = opened(body)?;
    let (address, mut r) = addressed(r)?;
    let replica = match inner.find(&address) {
        Ok(replica) => replica,
        Err(refusal) => {
            reply.send(wire::reply(Err(refusal)));
            return Ok(());
        }
    };
    match what {
        kind::PROPOSE => {
            let proposal = Proposal(r.rest());
            // Check the commands before they are in the Raft log, because every replica has to be able to read them.
            for command in proposal.commands()? {
                command?;
            }
            proposal.origin()?;
            replica.propose(proposal, reply);
        }
        kind::QUESTION => {
            let (is_fresh, question) = (r.u8()? != 0, r.rest());
            let client = inner.registered(replica.store, replica.range.id);
            answer(reply, async move { client.ok_or(Refusal::Unknown)?.answer(&replica, question, is_fresh).await });
        }
        kind::READ => answer(reply, async move {
            let index = replica.read_index().await.ok_or_else(|| Refusal::NotLeader(replica.leader()))?;
            let mut out = wire::done(8);
            bytes::BufMut::put_u64(&mut out, index);
            Ok(out)
        }),
        other => return Err(WireError::UnknownFormat(other)),
    }
    Ok(())
}

fn replica(inner: &Arc<Inner>, sender: NodeId, body: Bytes, reply: Reply) -> Result<(), WireError> {
    let (term, what, r) = wire::opened_in_term(body)?;
    let (address, mut r) = addressed(r)?;
    let inner = Arc::clone(inner);
    match what {
        kind::SNAPSHOT => {
            let chunk = Chunk::read(r)?;
            // Each chunk gets a task, which waits for the end of the previous one.
            let (is_running, ended) = oneshot::channel();
            let previous = inner.find(&address).ok().and_then(|replica| replica.latest_chunk.lock().replace(ended));
            answer(reply, async move {
                let _is_running = is_running;
                OptionFuture::from(previous).await;
                inner.take_chunk(&address, chunk).await
            });
        }
        kind::MAKE => {
            let store = r.text("name of a store")?.to_string();
            let proof = read_proof(&mut r)?;
            let contained = read_lineages(&mut r)?;
            let origin = if r.is_empty() { None } else { Some(Origin::read(&mut r)?) };
            r.finish()?;
            answer(reply, async move { inner.make(&address, (&store, term), proof, &contained, origin).await });
        }
        kind::RETIRE => {
            let (at, members) = read_proof(&mut r)?;
            r.finish()?;
            answer(reply, async move { inner.retire_removed(&address, at, &members).await });
        }
        kind::OUTLIVED => {
            let other = wire::read_range(&mut r)?;
            r.finish()?;
            let told = inner.find(&address).map(|replica| {
                replica.yield_to(other);
                wire::done(0)
            });
            reply.send(wire::reply(told));
        }
        kind::LINEAGES => {
            // Releases up to 0.3.0 send nothing after the address.
            let knows_ranks = !r.is_empty();
            answer(reply, async move { inner.answer_sides(knows_ranks).await });
        }
        kind::ROOM => {
            let announced = read_announced(r)?;
            answer(reply, async move {
                let incoming = Arc::clone(&inner.find(&address)?.incoming).try_lock_owned();
                let mut incoming =
                    incoming.map_err(|_| failed("the replica is still busy with an earlier snapshot"))?;
                off_thread(move || incoming.expect(announced)).await.map_err(failed)?.map_err(|it| failed(it.cause))?;
                Ok(has_room())
            });
        }
        kind::ASK => answer(reply, async move {
            let replica = inner.find(&address)?;
            inner.proof(&replica).await
        }),
        kind::NO_MAJORITY => {
            r.finish()?;
            // A deposed leader may still report that it has no majority, so only the report of the present leader
            // counts.
            if let Ok(replica) = inner.find(&address)
                && replica.leader().is_some_and(|(leader, _)| leader == address.from)
            {
                replica.majority_clock.interrupt();
            }
        }
        kind::STANDING if address.to == ReplicaId::default() && term != inner.term() => {
            reply.send(wire::reply(Err(Refusal::Unknown)));
        }
        kind::STANDING => reply.send(wire::reply(inner.answer_standing(&address, r))),
        kind::OUTLASTS => reply.send(wire::reply(inner.answer_outlasts(address.range))),
        kind::PROMISE => {
            let later = wire::read_range(&mut r)?;
            r.finish()?;
            answer(reply, async move { inner.answer_promise(&address, sender, later).await });
        }
        other => return Err(WireError::UnknownFormat(other)),
    }
    Ok(())
}

/// A part of a snapshot.
struct Chunk {
    vote: Vote,
    transfer: u64,
    offset: u64,
    last: bool,
    bytes: Bytes,
}

impl Chunk {
    fn read(mut r: Reader) -> Result<Self, WireError> {
        Ok(Self { vote: read_vote(&mut r)?, transfer: r.u64()?, offset: r.u64()?, last: r.u8()? != 0, bytes: r.rest() })
    }
}

/// Checks and installs a snapshot whose last chunk has arrived. Returns the vote of the replica.
async fn install(replica: &Arc<Replica>, mut incoming: OwnedMutexGuard<Incoming>, vote: Vote) -> Result<Vote, Refusal> {
    let (whole, _incoming) = off_thread(move || (incoming.finish(), incoming)).await.map_err(failed)?;
    let (snapshot, applied, _file) = whole.map_err(failed)?;
    replica.record_contact();
    let _pass = replica.fence.pass().ok_or(Refusal::Unknown)?;
    if let Some(error) = replica.machine.contradicts(&applied) {
        replica.refuse(&error);
        return Err(failed(error));
    }
    Ok(replica.raft.install_full_snapshot(vote, snapshot).await.map_err(failed)?.vote)
}

impl Inner {
    /// Deletes a replica if the membership that its leader sent proves that it was removed.
    async fn retire_removed(
        &self,
        address: &Address,
        at: Option<LogId>,
        members: &Membership,
    ) -> Result<BytesMut, Refusal> {
        let replica = self.find(address)?;
        if !removed(&replica, at, members) {
            return Err(failed("the list of members that the leader sent does not prove that the replica was removed"));
        }
        self.retire(replica.id.counter).await.map_err(failed)?;
        Ok(wire::done(0))
    }

    /// Receives a part of a snapshot. The last part completes the snapshot, which is then checked and installed as a
    /// whole.
    async fn take_chunk(&self, address: &Address, chunk: Chunk) -> Result<BytesMut, Refusal> {
        let replica = self.find(address)?;
        let mut incoming = Arc::clone(&replica.incoming).lock_owned().await;
        let (slot, staging) = (replica.id.counter, self.shared.config.data_dir.join("staging"));
        let Chunk { vote, transfer, offset, last, bytes } = chunk;
        let written = off_thread(move || {
            let path = || staging.join(format!("{slot}-{transfer:016x}.incoming"));
            incoming.chunk(path, transfer, offset, &bytes).map(|()| incoming)
        });
        let incoming = written.await.map_err(failed)?.map_err(|error| failed(error.cause))?;
        replica.record_contact();
        let mut out = wire::done(32);
        if last {
            let installed = install(&replica, incoming, vote).await;
            replica.machine.copying.end();
            put_vote(&mut out, &installed?);
        } else {
            put_vote(&mut out, &vote);
            bytes::BufMut::put_u8(&mut out, CHUNKS_AT_ONCE);
        }
        Ok(out)
    }

    /// Creates a replica at the request of the range's leader, and returns its ID. An existing replica is used instead
    /// if it is a member of the range, or has no membership yet.
    async fn make(
        &self,
        address: &Address,
        (store, term): (&str, Term),
        (at, members): (Option<LogId>, Membership),
        contained: &BTreeSet<u64>,
        origin: Option<Origin>,
    ) -> Result<BytesMut, Refusal> {
        let client = self.registered(store, address.range.id);
        let client = client
            .ok_or_else(|| failed(format!("this node has no coprocessor for range {} of {store}", address.range.id)))?;
        if let Some(continuing) = self.outlasting(&client, address.range).await {
            return Err(Refusal::OtherRange(continuing));
        }
        if let Some(replica) = client.replica().filter(|replica| address.range.succeeds(&replica.range))
            && members_outlast(&self.shared.network, &replica, address.range).await
        {
            return Err(Refusal::OtherRange(replica.range));
        }
        let mut slots = self.slots.lock().await;
        if slots.closed {
            return Err(failed("the node is shutting down"));
        }
        if term != self.term() || slots.records.iter().any(|record| record.is_live() && record.term != term) {
            return Err(failed(format!("the range belongs to term {term}, which this node has not entered")));
        }
        if self.is_discarded(store, address.range) {
            return Err(failed("as far as this node knows, the store has not chosen this range"));
        }
        if self.left_lately(&slots, store, address.range).map_err(failed)? {
            return Err(failed("this node has just left this cluster and joins another one"));
        }
        if let Some(replica) = client.replica() {
            let blank = replica.membership().log_id().is_none();
            let same = replica.range == address.range;
            if same && (blank || members.get_node(&replica.id).is_some()) {
                return Ok(done_with_replica(replica.id));
            }
            if address.range.succeeds(&replica.range) && !replica.is_informed() {
                return Err(failed("a replica from before the recovery has just started on this node; try again"));
            }
            // A majority that has worked since before the recovery keeps its epoch, regardless of what other nodes
            // report.
            let left = address.range.succeeds(&replica.range)
                && !replica.range.outlasts(replica.worked_since(), address.range);
            if !same && (contained.contains(&replica.range.lineage) || left) {
                // This node was away when the data of its cluster was merged into the leader's cluster, or when a
                // recovery continued the range in a later epoch.
                let fork = fork_between(replica.range, address.range, origin.as_ref());
                self.archive(&mut slots, replica.id.counter, Some(address.range), fork).await.map_err(failed)?;
            } else if blank || same && removed(&replica, at, &members) {
                // A replica can be replaced if it never received a membership from the leader that asked for it, or if
                // it was removed from the range.
                self.replace(&mut slots, replica.id).await.map_err(failed)?;
            } else {
                return Err(Refusal::OtherRange(replica.range));
            }
        }
        if self.is_in_other_cluster(store, address.range) {
            return Err(failed("this node belongs to another cluster"));
        }
        if !slots.records.iter().any(Record::is_live)
            && let Some(leader) = members.get_node(&address.from)
        {
            // The format of this node may stem from another cluster.
            self.shared.log_format.fall_back_to(leader.0).await.map_err(failed)?;
        }
        let broken = self
            .broken
            .lock()
            .values()
            .map(|(record, _)| record.clone())
            .find(|record| record.store == store && record.range.id == address.range.id);
        if let Some(record) = broken {
            let id = ReplicaId { store: self.shared.store, counter: record.counter };
            if record.range == address.range && members.get_node(&id).is_some() {
                return Err(failed(format!(
                    "replica {id} is a member and can't be started: remove it from the range first"
                )));
            }
            let fork = fork_between(record.range, address.range, origin.as_ref());
            self.archive(&mut slots, record.counter, Some(address.range), fork).await.map_err(failed)?;
            self.broken.lock().remove(&record.counter);
        }
        let made = self.write_down(&mut slots, store, address.range, State::Joined, term).await.map_err(failed)?;
        if let Some(origin) = origin {
            self.shared.writer.write(vec![origin.change(Slot(made.counter))]).await.map_err(failed)?;
        }
        let replica = self.open(&client, &made).await.map_err(failed)?;
        Ok(done_with_replica(replica.id))
    }

    async fn replace(&self, slots: &mut Slots, old: ReplicaId) -> Result<(), KvError> {
        self.end(slots, old.counter, State::Retired).await?;
        self.forget(slots, old.counter).await
    }
}

/// Returns what the Raft group `successor`, which has this `origin`, has in common with the group `replaced`.
fn fork_between(replaced: RangeId, successor: RangeId, origin: Option<&Origin>) -> Fork<LogId> {
    match origin {
        _ if successor.lineage != replaced.lineage => Fork::Disjoint,
        Some(origin) => origin.fork_from(&replaced),
        // Of the later groups of a range, only one that was created without data has no origin.
        None if successor.succeeds(&replaced) => Fork::Disjoint,
        None => Fork::Unknown,
    }
}
