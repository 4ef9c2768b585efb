//! Use of a range by a node that has no replica of it: the node knows the leader, sends its commands to it
//! (`remote_proposer.rs`), and asks it questions.

use super::RangeSpec;
use super::client::Client;
use super::replica::{Phase, Replica, Shared};
use crate::raft::wire::{self, Address, Refusal, kind};
use crate::raft::{Failed, FullDisk};
use base_kv_api::{Answerer, MutateError, MutateFuture, RangeId, ReplicaId};
use base_types::NodeId;
use bytes::{BufMut, Bytes, BytesMut};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

/// First format of the Raft log with the commands of nodes without a replica.
const REMOTE_FORMAT: u32 = 3;
/// Maximum time that a question waits for a leader.
const ASK_WAIT: Duration = Duration::from_secs(5);
/// Time limit for the answer to one question. A store may let a question wait for a second until there is something
/// new.
const ANSWER_WAIT: Duration = Duration::from_secs(3);
/// Time limit for the answer of a replica that is asked whether it leads.
const FIND_WAIT: Duration = Duration::from_secs(1);
const ASK_AGAIN: Duration = Duration::from_millis(20);
/// Time for which the report of a leader counts that its disk is full.
const FULL_HOLDS: Duration = Duration::from_secs(1);

/// Replicas of a range on other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeMembers {
    /// The range.
    pub range: RangeId,
    /// The replicas that can lead the range, each with its node. The first one is the present leader, if that is known.
    pub replicas: Vec<(ReplicaId, NodeId)>,
}

/// Replica that leads a range, as far as this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Leader {
    pub(super) range: RangeId,
    pub(super) replica: ReplicaId,
    pub(super) node: NodeId,
}

/// Knowledge of a node about a range of which it has no replica.
#[derive(Default)]
pub(crate) struct Remote {
    members: Mutex<Option<RangeMembers>>,
    /// Members of a Raft group that a recovery has created, while this node checks whether that was a mistake.
    recovered: Mutex<Option<RangeMembers>>,
    told: Notify,
    doubted: Notify,
    leader: watch::Sender<Option<Leader>>,
    /// Whether this node uses the range without a replica. `changed` reports each change.
    is_active: AtomicBool,
    changed: watch::Sender<()>,
    /// Free and needed space on the disk of the leader, if the leader has reported a full disk, and the time of the
    /// report.
    full_disk: Mutex<Option<(Instant, FullDisk)>>,
    answerer: Mutex<Option<Weak<dyn Answerer>>>,
}

impl RangeMembers {
    fn leaders(&self) -> impl Iterator<Item = Leader> + '_ {
        self.replicas.iter().map(|&(replica, node)| Leader { range: self.range, replica, node })
    }
}

impl Remote {
    /// Records which nodes have the replicas of the range. From then on, this node uses the range even if it has no
    /// replica. Returns true if the members belong to a new Raft group, which counts only after the caller has checked
    /// it and called [`Remote::settle_recovery`].
    pub(crate) fn tell(&self, members: RangeMembers) -> bool {
        let mut recovered = self.recovered.lock();
        if self.members.lock().as_ref().is_some_and(|used| members.range.succeeds(&used.range)) {
            let range = members.range;
            return recovered.replace(members).is_none_or(|before| before.range != range);
        }
        *recovered = None;
        self.set_members(members);
        false
    }

    /// Uses the Raft group `range` from now on, unless its recovery was a mistake or other members were told since.
    pub(crate) fn settle_recovery(&self, range: RangeId, is_mistake: bool) {
        let mut recovered = self.recovered.lock();
        if let Some(members) = recovered.take_if(|members| members.range == range).filter(|_| !is_mistake) {
            self.set_members(members);
        }
    }

    fn set_members(&self, members: RangeMembers) {
        let leader = members.leaders().next();
        let before = self.members.lock().replace(members);
        // A leader that another replica named is newer than a repeated report.
        if before.is_none_or(|before| before.leaders().next() != leader) {
            self.leader.send_replace(leader);
        }
        self.told.notify_one();
    }

    /// Forgets the replicas on other nodes if their range is discarded.
    pub(crate) fn forget_if(&self, is_discarded: impl Fn(RangeId) -> bool) {
        if self.members.lock().take_if(|members| is_discarded(members.range)).is_some() {
            self.leader.send_replace(None);
        }
    }

    /// Returns whether [`Remote::tell`] has named the replicas on other nodes.
    pub(crate) fn knows_members(&self) -> bool {
        self.members.lock().is_some()
    }

    /// Returns the replicas on other nodes that this node uses.
    pub(crate) fn members(&self) -> Option<RangeMembers> {
        self.members.lock().clone()
    }

    /// Waits for the next call of [`Remote::tell`].
    pub(super) async fn told(&self) {
        self.told.notified().await;
    }

    pub(super) fn leaders(&self) -> watch::Receiver<Option<Leader>> {
        self.leader.subscribe()
    }

    pub(super) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    fn set_active(&self, is_active: bool) {
        self.is_active.store(is_active, Ordering::Relaxed);
        self.changed.send_replace(());
    }

    /// Waits until this node uses the range without a replica, or no longer does so.
    pub(super) async fn until(&self, is_active: bool) {
        // Waiting can't fail, because the sender exists as long as `self`.
        let _ = self.changed.subscribe().wait_for(|()| self.is_active() == is_active).await;
    }

    /// Returns the free and the needed space on the disk of the leader, if the disk is full.
    pub(super) fn full_disk(&self) -> Option<FullDisk> {
        self.full_disk.lock().filter(|(at, _)| at.elapsed() < FULL_HOLDS).map(|(_, full)| full)
    }

    pub(super) fn set_full_disk(&self, full: Option<FullDisk>) {
        *self.full_disk.lock() = full.map(|full| (Instant::now(), full));
    }

    /// Records that a replica did not answer or does not lead. `next` is the leader that it has named.
    pub(super) fn is_wrong(&self, leader: Leader, next: Option<(ReplicaId, NodeId)>) {
        let next = next.map(|(replica, node)| Leader { replica, node, ..leader }).filter(|next| *next != leader);
        self.leader.send_if_modified(|known| {
            let was_right = *known == Some(leader);
            if was_right {
                *known = next;
            }
            was_right
        });
    }

    /// Lets this node check whether the leader still leads, because it is slow to answer. Commands and questions still
    /// go there in the meantime: the leader may only be far away.
    pub(super) fn doubt(&self) {
        self.doubted.notify_one();
    }

    /// Whenever the leader is unknown or in doubt, asks the replicas which of them leads, until one names it. Never
    /// returns.
    pub(super) async fn keep_finding_leader(&self, shared: &Shared) {
        let mut leaders = self.leaders();
        loop {
            tokio::select! {
                _ = leaders.wait_for(Option::is_none) => {}
                () = self.doubted.notified() => {}
            }
            if let Some(found) = self.find_leader(shared).await {
                self.leader.send_if_modified(|known| known.replace(found) != Some(found));
            }
        }
    }

    /// Asks all replicas at the same time, because a dead one may take long to fail. Returns `None` if the range gets
    /// other members in the meantime.
    async fn find_leader(&self, shared: &Shared) -> Option<Leader> {
        let members = self.members();
        let mut asked: FuturesUnordered<_> = members
            .iter()
            .flat_map(|members| members.leaders().map(move |asked| found_by(shared, asked, members)))
            .collect();
        while *self.members.lock() == members {
            tokio::select! {
                Some(found) = asked.next() => return Some(found),
                () = self.told() => {}
            }
        }
        None
    }
}

/// Asks a replica again and again, until it leads or names a leader that is not among the `members`.
async fn found_by(shared: &Shared, asked: Leader, members: &RangeMembers) -> Leader {
    loop {
        match ask(shared, asked, &Bytes::new(), false, shared.config.stretch(FIND_WAIT)).await {
            Ok(_) => return asked,
            // The members are asked themselves. A replica may still name one of them that has just died.
            Err(Failed::Refused(Refusal::NotLeader(Some(next)))) if !members.replicas.contains(&next) => {
                let (replica, node) = next;
                return Leader { replica, node, ..asked };
            }
            Err(_) => sleep(ASK_AGAIN).await,
        }
    }
}

/// Returns the beginning of a message from a node without a replica.
pub(super) fn head(shared: &Shared, to: Leader, kind: u8, room: usize) -> BytesMut {
    // No replica has the number 0.
    let from = ReplicaId { store: shared.store, counter: 0 };
    Address { range: to.range, from, to: to.replica }.head(kind, room)
}

/// Asks a replica a question, which it answers only if it leads.
async fn ask(
    shared: &Shared,
    leader: Leader,
    question: &Bytes,
    is_fresh: bool,
    wait: Duration,
) -> Result<Bytes, Failed> {
    let mut body = head(shared, leader, kind::QUESTION, 1 + question.len());
    body.put_u8(u8::from(is_fresh));
    body.put_slice(question);
    let asked = shared.network.ask_leader(leader.node, body.freeze(), wait).await;
    asked.map(|r| r.rest())
}

impl Client {
    /// Begins to use the range without a replica, if this node knows other nodes that have replicas, and these can read
    /// its commands. Returns whether it does so.
    pub(super) fn begin_remote(&self) -> bool {
        let may_begin = self.remote.knows_members() && self.shared.log_format.may_write(REMOTE_FORMAT);
        if may_begin {
            let RangeSpec { store, id } = self.spec;
            tracing::info!(
                store,
                "this node has no replica of range {id} of store {store}, and uses those of other nodes"
            );
            self.session.set_remote(true);
            self.remote.set_active(true);
        }
        may_begin
    }

    /// Uses the replica on this node from now on.
    pub(super) fn end_remote(&self) {
        let RangeSpec { store, id } = self.spec;
        tracing::info!(store, "this node now uses its own replica of range {id} of store {store}, which is up to date");
        self.session.set_remote(false);
        self.remote.set_active(false);
    }

    /// Waits until this node has a replica that has applied everything that was committed before.
    pub(super) async fn caught_up(self: &Arc<Self>) {
        let mut places = self.places();
        loop {
            let has_replica = places.borrow_and_update().is_some();
            if !has_replica {
                // Waiting can't fail, because the sender exists as long as `self`.
                let _ = places.changed().await;
            } else if self.linearize().await.is_ok() {
                return;
            } else {
                sleep(ASK_AGAIN).await;
            }
        }
    }

    /// Asks the leader a question. If `is_fresh` is set, the answer contains the effects of all commands that were
    /// committed before the call.
    pub(super) fn ask(self: &Arc<Self>, question: Bytes, is_fresh: bool) -> MutateFuture {
        let client = Arc::clone(self);
        Box::pin(async move {
            let answered = async {
                loop {
                    match client.ask_once(&question, is_fresh).await {
                        Ok(answer) => return Ok(answer),
                        Err(Failed::Refused(Refusal::Failed(cause))) => return Err(MutateError::Stopped { cause }),
                        Err(_) => sleep(ASK_AGAIN).await,
                    }
                }
            };
            let in_time = || async move { timeout(ASK_WAIT, answered).await.unwrap_or(Err(MutateError::NoLeader)) };
            client.outside_quarantine(in_time).await
        })
    }

    async fn ask_once(&self, question: &Bytes, is_fresh: bool) -> Result<Bytes, Failed> {
        let mut leaders = self.remote.leaders();
        let replica = self.replica().filter(|_| !self.remote.is_active());
        let leader = match &replica {
            Some(replica) => replica.leader().map(|(id, node)| Leader { range: replica.range, replica: id, node }),
            None => *leaders.borrow_and_update(),
        };
        let leader = leader.ok_or(Refusal::NotLeader(None))?;
        let asked = ask(&self.shared, leader, question, is_fresh, self.shared.config.stretch(ANSWER_WAIT));
        let asked = tokio::select! {
            asked = asked => asked,
            // The old leader may never answer.
            _ = leaders.changed(), if replica.is_none() => return Err(Refusal::NotLeader(None).into()),
        };
        if let Err(failed) = &asked
            && !matches!(failed, Failed::Refused(Refusal::Failed(_)))
        {
            let next = match failed {
                Failed::Refused(Refusal::NotLeader(next)) => *next,
                _ => None,
            };
            self.remote.is_wrong(leader, next);
        }
        asked
    }

    pub(super) fn answer_with(&self, answerer: Weak<dyn Answerer>) {
        *self.remote.answerer.lock() = Some(answerer);
    }

    /// Answers the question of another node, if the replica on this node leads. An empty question only asks for that.
    pub(crate) async fn answer(
        self: &Arc<Self>,
        replica: &Replica,
        question: Bytes,
        is_fresh: bool,
    ) -> Result<BytesMut, Refusal> {
        let leads = || *replica.phase.borrow() == Phase::Leading;
        if !leads() || is_fresh && self.linearize().await.is_err() {
            return Err(Refusal::NotLeader(replica.leader().filter(|_| !leads())));
        }
        if question.is_empty() {
            return Ok(wire::done(0));
        }
        let answerer = self.remote.answerer.lock().as_ref().and_then(Weak::upgrade).ok_or(Refusal::Unknown)?;
        let answer = answerer.answer(question).await.map_err(|error| Refusal::Failed(error.to_string()))?;
        let mut out = wire::done(answer.len());
        out.put_slice(&answer);
        Ok(out)
    }
}
