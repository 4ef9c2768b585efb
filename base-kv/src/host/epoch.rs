//! Lets the members of a range find out whether a recovery from a lost majority has replaced their Raft group by a new
//! one, which has a later epoch number.
//!
//! A voter that starts, or has had no leader for a while, asks all members before it campaigns, because a recovery may
//! have continued the range without this voter. If enough old voters return at the same time, they could elect a leader
//! for the old group. But a voter that reaches a member of the new group takes no further part in the old one. A voter
//! that has just started also asks all other nodes, because a range that has lost all its members continues on one of
//! them.
//!
//! A voter waits 2 s for a silent member, or 60 s if all voters that answer have crashed. After a power cut, two nodes
//! can't tell a third that is lost from one that was recovered meanwhile and starts late: their disks are the same,
//! their clocks may be wrong, and evicting the third does not help, because its data would win. Nor does an empty node
//! with the third's name or address: the recovered group may have moved on to nodes that neither of them has met, or
//! the third's volume may only be unmounted. Voters that were shut down normally are given up only with `--force`, so
//! they need not wait.
//!
//! If the old majority has worked since before the time in the new epoch, the recovery was a mistake, and is archived
//! instead. Interruptions of less than 20 s don't count. The old leader first asks its majority again, because it may
//! have been suspended; a pause of 5 s makes a process forget since when the majority has worked. A node that returns
//! much later archives its recovered replica too if half of its voters no longer exist. A leader with a silent member
//! asks all members once a second, so a replaced leader soon stops; and one without a majority tells its followers.

use super::Inner;
use super::notes::Note;
use super::service::failed;
use crate::raft::wire::{self, Address, Refusal, kind, put_range};
use crate::raft::{self, Change, Failed, LogId, PROMISE, Promise, SharedNetwork, Slot, StoredMembership, slot_key};
use crate::raft::{put_standing, read_standing};
use crate::range::Replica;
use base_kv_api::balance::Role;
use base_kv_api::recovery::{Answer, Member, Standing};
use base_kv_api::{RangeId, ReplicaId};
use base_region::Term;
use base_rpc::{CallError, Lane, Service};
use base_types::wire::{Reader, WireError};
use base_types::{NodeId, WallMs};
use bytes::{BufMut, BytesMut};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time that a member of a range may take to answer a question of another member.
const ANSWER_DEADLINE: Duration = Duration::from_secs(1);
/// Time for which voters that form a majority wait for members that they can't reach, before they elect a leader. Such
/// a member may know that a recovery has replaced the Raft group. Perhaps it can't be reached only because this node
/// has not learned its address yet.
const GRACE: Duration = Duration::from_secs(2);

/// A member's answer to the question whether a recovery has replaced its Raft group, with the last entry of its Raft
/// log if it reported one.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct MemberAnswer {
    pub(super) member: Member,
    pub(super) last: Option<LogId>,
    /// Whether the member would know if the range had been recovered without it, see [`Inner::would_know`].
    pub(super) would_know: bool,
}

impl MemberAnswer {
    pub(super) fn standing(&self) -> Option<&Standing> {
        match &self.member.answer {
            Answer::Here(standing) => Some(standing),
            _ => None,
        }
    }
}

/// Request for the field `would_know` of a [`MemberAnswer`]. Older releases ignore it, and their answers lack the
/// field.
const ASK_WHETHER_IT_WOULD_KNOW: u8 = 1;
/// Request of a new replica, which knows no members yet, for the state of any replica of its Raft group.
const ASK_ANY_MEMBER: u8 = 2;
/// Like [`ASK_ANY_MEMBER`], and the answer begins with the ID of that replica. Older releases report no replica.
const ASK_WHICH_MEMBER: u8 = 3;

fn read_member_answer(mut r: Reader) -> Result<(Standing, Option<LogId>, bool), WireError> {
    let (standing, last) = (read_standing(&mut r)?, raft::read_log_id(&mut r)?);
    let would_know = if r.is_empty() { true } else { r.u8()? != 0 };
    r.finish().map(|()| (standing, last, would_know))
}

fn answer(asked: Result<Reader, Failed>) -> (Answer, Option<LogId>, bool) {
    let answer = match asked {
        Ok(r) => match read_member_answer(r) {
            Ok((standing, last, would_know)) => return (Answer::Here(standing), last, would_know),
            Err(error) => Answer::Silent(error.to_string()),
        },
        Err(Failed::Call(CallError::Unreachable { .. })) => Answer::Unreachable,
        Err(Failed::Refused(Refusal::Unknown)) => Answer::Gone,
        Err(Failed::Refused(Refusal::OtherRange(range))) => Answer::OtherEpoch(range),
        Err(error) => Answer::Silent(error.to_string()),
    };
    (answer, None, false)
}

/// Asks all other members of a replica's range for their state, also the learners. All members are asked at once. If
/// this node recovers the range with the new Raft group `promise_to`, it also asks each member to promise that the
/// member takes no further part in the old group.
pub(super) async fn ask_members(
    network: &SharedNetwork,
    replica: &Replica,
    promise_to: Option<RangeId>,
) -> Vec<MemberAnswer> {
    let membership = replica.membership();
    let membership = membership.membership();
    let others = membership.nodes().filter(|(id, _)| **id != replica.id);
    let asked = others.map(|(to, host)| ask_member(network, replica, (*to, host.0), promise_to));
    let answers = futures_util::future::join_all(asked).await;
    let heard = answers.iter().filter(|it| !matches!(it.member.answer, Answer::Unreachable | Answer::Silent(_)));
    replica.majority_clock.heard_from(heard.map(|answer| answer.member.replica));
    answers
}

async fn ask_member(
    network: &SharedNetwork,
    replica: &Replica,
    (to, node): (ReplicaId, NodeId),
    promise_to: Option<RangeId>,
) -> MemberAnswer {
    let address = Address { range: replica.range, from: replica.id, to };
    let mut body = address.head(if promise_to.is_some() { kind::PROMISE } else { kind::STANDING }, 24);
    match &promise_to {
        Some(to) => put_range(&mut body, to),
        None => body.put_u8(ASK_WHETHER_IT_WOULD_KNOW),
    }
    let votes = replica.membership().voter_ids().any(|id| id == to);
    let asked = network.ask(node, Lane::Raft, Service::REPLICA, body.freeze(), replica.stretch(ANSWER_DEADLINE));
    let (answer, last, would_know) = answer(asked.await);
    MemberAnswer { member: Member { replica: to, node, votes, answer }, last, would_know }
}

/// Asks all other nodes for replicas with newer data of which a replica has never heard: members that have joined its
/// Raft group after the end of its log, and members of a group that has recovered the range. They answer like learners.
pub(super) async fn ask_later_members(network: &SharedNetwork, replica: &Replica, term: Term) -> Vec<MemberAnswer> {
    let which = async |node, range| {
        let mut body = Address { range, from: replica.id, to: ReplicaId::default() }.head(kind::STANDING, 1);
        body.put_u8(ASK_WHICH_MEMBER);
        let (body, deadline) = (wire::in_term(term, body), replica.stretch(ANSWER_DEADLINE));
        let mut r = network.ask(node, Lane::Raft, Service::REPLICA, body, deadline).await?;
        let id = raft::read_replica(&mut r)?;
        let (answer, last, would_know) = answer(Ok(r));
        Ok::<_, Failed>(MemberAnswer { member: Member { replica: id, node, votes: false, answer }, last, would_know })
    };
    let is_unknown = |it: &MemberAnswer| replica.membership().membership().get_node(&it.member.replica).is_none();
    let has_member = |node| replica.membership().membership().nodes().any(|(_, host)| host.0 == node);
    let ask = async |node| match which(node, replica.range).await {
        Ok(found) => Some(found).filter(|it| it.last > replica.last() && is_unknown(it)),
        Err(Failed::Refused(Refusal::OtherRange(later))) if later.succeeds(&replica.range) && !has_member(node) => {
            // A replica that has received nothing can't continue the range.
            let Member { replica, .. } = which(node, later).await.ok().filter(|it| it.last.is_some())?.member;
            let member = Member { replica, node, votes: false, answer: Answer::OtherEpoch(later) };
            Some(MemberAnswer { member, last: None, would_know: false })
        }
        Err(_) => None,
    };
    futures_util::future::join_all(network.mesh.others().into_iter().map(ask)).await.into_iter().flatten().collect()
}

/// Returns whether another member says that the Raft group of a replica outlasts `later`. A replica that has restarted
/// can't know that itself until the group works again.
pub(super) async fn members_outlast(network: &SharedNetwork, replica: &Replica, later: RangeId) -> bool {
    let answers = ask_members(network, replica, None).await;
    let since = answers.iter().filter_map(|answer| answer.standing()?.working_since).min();
    !is_deserted(replica, &answers) && replica.range.outlasts(since, later)
}

/// Asks the nodes without a member of a replica's range whether they have the range in another Raft group, if the
/// replica has not met a working majority since its start. They answer like learners. A new replica also gets the
/// answers of the members in this way.
async fn ask_other_nodes(network: &SharedNetwork, replica: &Replica, term: Term) -> Vec<MemberAnswer> {
    let membership = replica.membership();
    let mut others = if replica.majority_clock.missed().is_none() { network.mesh.others() } else { Vec::new() };
    others.retain(|node| membership.membership().nodes().all(|(_, host)| host.0 != *node));
    let nobody = ReplicaId::default();
    let mut body = Address { range: replica.range, from: replica.id, to: nobody }.head(kind::STANDING, 1);
    if membership.log_id().is_none() {
        body.put_u8(ASK_ANY_MEMBER);
    }
    let body = wire::in_term(term, body);
    let ask = async |node| {
        let asked = network.ask(node, Lane::Raft, Service::REPLICA, body.clone(), replica.stretch(ANSWER_DEADLINE));
        let (answer, last, would_know) = answer(asked.await);
        MemberAnswer { member: Member { replica: nobody, node, votes: false, answer }, last, would_know }
    };
    futures_util::future::join_all(others.into_iter().map(ask)).await
}

/// The conclusion of a replica from the other members' answers: whether a recovery has replaced its Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EpochVerdict {
    /// The Raft group continues, and the replica may campaign. If the replica had left the group for a recovery, it
    /// takes part again.
    GoesOn,
    /// A recovery has continued the range as this new Raft group.
    LeftBehind(RangeId),
    /// Too few members have answered to decide.
    Unclear,
}

/// Decides from the members' answers whether the Raft group of a replica continues. `own` is the time at which the
/// majority of the group began to work without a break, as far as this replica has seen it. `deserted` means that the
/// group can't get a majority any more, see [`is_deserted`]. `waited` means that a majority of the voters has waited
/// long enough for the missing ones.
fn conclude(
    range: RangeId,
    promise: Option<Promise>,
    own: Option<WallMs>,
    answers: &[MemberAnswer],
    deserted: bool,
    waited: bool,
) -> EpochVerdict {
    let later = answers.iter().filter_map(|answer| match answer.member.answer {
        Answer::OtherEpoch(other) if other.succeeds(&range) => Some(other),
        _ => None,
    });
    let later = later.max().or(promise.filter(|promise| promise.survivor.is_none()).map(|promise| promise.to));
    if let Some(later) = later {
        // A Raft group whose majority never stopped working wins over a recovery: see `ReplicaView::outlasts`.
        let since = answers.iter().filter_map(|answer| answer.standing()?.working_since).chain(own).min();
        let outlasts = !deserted && range.outlasts(since, later);
        return if outlasts { EpochVerdict::GoesOn } else { EpochVerdict::LeftBehind(later) };
    }
    if answers.iter().any(|answer| answer.standing().is_some_and(|standing| standing.working)) {
        return EpochVerdict::GoesOn;
    }
    if let Some(Promise { to, survivor: Some((survivor, _)) }) = promise {
        let of_survivor =
            answers.iter().find(|answer| answer.member.replica == survivor).and_then(MemberAnswer::standing);
        // The survivor is still in this Raft group and no longer recovers the range, so its attempt has failed.
        let failed = of_survivor.is_some_and(|standing| standing.promised != Some(to.epoch));
        return if failed { EpochVerdict::GoesOn } else { EpochVerdict::Unclear };
    }
    if waited || !answers.iter().any(is_missing) { EpochVerdict::GoesOn } else { EpochVerdict::Unclear }
}

fn is_missing(answer: &MemberAnswer) -> bool {
    matches!(answer.member.answer, Answer::Unreachable | Answer::Silent(_))
}

/// Returns how long the members that answer have to wait for the missing ones before they may elect a leader. `crashed`
/// is the time for which they wait if none of them would know of a recovery of the range. `own` says whether the asking
/// replica would.
fn timeout(own: bool, answers: &[MemberAnswer], crashed: Duration) -> Duration {
    let misses_voter = answers.iter().any(|answer| answer.member.votes && is_missing(answer));
    let would_know = own || answers.iter().any(|answer| answer.standing().is_some() && answer.would_know);
    if misses_voter && !would_know { crashed.max(GRACE) } else { GRACE }
}

/// Returns whether so many voters have joined the Raft group of a recovery that the group of `replica` can't get a
/// majority any more.
fn is_deserted(replica: &Replica, answers: &[MemberAnswer]) -> bool {
    let has_left = |answer: &Answer| matches!(answer, Answer::OtherEpoch(other) if other.succeeds(&replica.range));
    misses_majority(&replica.membership(), answers, has_left)
}

/// Returns whether so many voters no longer exist that the Raft group of `replica` can never get a majority again.
/// Their nodes answer that they have no replica, or one of an older group.
///
/// This happens if two halves of a cluster have recovered a range separately. One of the two Raft groups is given up,
/// and a node that was away at that time still has a replica of it when it returns.
pub(super) fn is_abandoned(replica: &Replica, answers: &[MemberAnswer]) -> bool {
    let is_gone = |answer: &Answer| match answer {
        Answer::Gone => true,
        Answer::OtherEpoch(other) => replica.range.succeeds(other),
        _ => false,
    };
    misses_majority(&replica.membership(), answers, is_gone)
}

/// Returns whether there is no majority without the voters whose answers are `lost`.
fn misses_majority(members: &StoredMembership, answers: &[MemberAnswer], lost: impl Fn(&Answer) -> bool) -> bool {
    let is_lost = |id: &&ReplicaId| {
        let answer = answers.iter().find(|answer| answer.member.replica == **id);
        answer.is_some_and(|answer| lost(&answer.member.answer))
    };
    let mut lists = members.membership().get_joint_config().iter();
    lists.any(|voters| voters.iter().filter(is_lost).count() * 2 >= voters.len())
}

/// Counts the other voters that can be reached and may still vote, also if they give no usable answer.
fn there(answers: &[MemberAnswer]) -> usize {
    let free = |answer: &&MemberAnswer| match &answer.member.answer {
        Answer::Here(standing) => standing.promised.is_none(),
        Answer::Silent(_) => true,
        _ => false,
    };
    answers.iter().filter(|answer| answer.member.votes).filter(free).count()
}

/// Returns whether a replica has every log entry that its range had acknowledged when the other members answered. This
/// is so if the replica leads a working majority, or if its Raft log is as long as that of the leader with the
/// majority.
fn has_all(own: &Standing, answers: &[MemberAnswer]) -> bool {
    let mut working = answers.iter().filter_map(MemberAnswer::standing).filter(|there| there.working);
    working.any(|there| match own.role {
        Role::Leader => there.term == own.term,
        _ => there.role == Role::Leader && there.last <= own.last,
    })
}

impl Inner {
    /// Starts a task that asks the other members of a replica's range whether a recovery has replaced their Raft group.
    pub(super) fn inquire(self: &Arc<Self>, replica: &Arc<Replica>) {
        let (inner, replica) = (Arc::clone(self), Arc::clone(replica));
        base_task::critical("inquiry about recoveries").spawn(async move {
            // Read the promise before asking, because the answers refer to the promise that was given by then.
            let (promise, asked) = (replica.fence.promise(), Instant::now());
            let is_new = replica.membership().log_id().is_none();
            let (network, term) = (&inner.shared.network, inner.term_of(&replica));
            // The survivor of a recovery may have joined after the end of this replica's log.
            let is_unknown = |(id, _): &(ReplicaId, NodeId)| replica.membership().membership().get_node(id).is_none();
            let survivor = promise.and_then(|promise| promise.survivor).filter(is_unknown);
            let answers = tokio::join!(
                ask_members(network, &replica, None),
                ask_other_nodes(network, &replica, term),
                futures_util::future::join_all(survivor.map(|it| ask_member(network, &replica, it, None))),
            );
            let answers = [answers.0, answers.1, answers.2].concat();
            let answers_enough = (there(&answers) + 1) * 2 > replica.membership().voter_ids().count();
            let majority = replica.inquired(answers_enough);
            let working =
                answers.iter().filter_map(|answer| answer.standing().filter(|there| there.working)?.working_since);
            working.min().into_iter().for_each(|since| replica.majority_clock.learn_from_member(since));
            if has_all(&inner.standing(&replica).0, &answers) {
                replica.majority_clock.has_all(asked);
            }
            let timeout = timeout(inner.would_know(&replica), &answers, inner.shared.config.wait_for_voters);
            let own = replica.majority_clock.since().filter(|_| promise.is_none());
            replica.majority_clock.abandon(is_abandoned(&replica, &answers));
            let deserted = is_deserted(&replica, &answers);
            #[cfg(feature = "sim")]
            let deserted = deserted && !crate::sim::has(crate::sim::Fault::IgnoreSuspensions);
            // A new replica can't judge a recovery. If it left a working group, it would never learn the members.
            let verdict = if is_new && answers.iter().any(|it| it.standing().is_some_and(|there| there.working)) {
                EpochVerdict::GoesOn
            } else {
                conclude(replica.range, promise, own, &answers, deserted, majority > timeout)
            };
            let waits = verdict == EpochVerdict::Unclear && promise.is_none() && answers_enough && timeout > GRACE;
            let missing = answers.iter().filter(|answer| waits && answer.member.votes && is_missing(answer));
            replica.wait_for(missing.map(|answer| answer.member.node).collect());
            match verdict {
                EpochVerdict::GoesOn => {
                    if let Some(promise) = promise {
                        inner.release(&replica, promise).await;
                    }
                    replica.clear();
                }
                EpochVerdict::LeftBehind(later) => inner.leave_behind(&replica, later).await,
                EpochVerdict::Unclear => {}
            }
        });
    }

    /// Makes a replica leave its Raft group, because a recovery has continued the range as a new group.
    async fn leave_behind(&self, replica: &Replica, later: RangeId) {
        let promise = Promise { to: later, survivor: None };
        if replica.fence.promise() == Some(promise) || replica.fence.close(promise).await.is_err() {
            return;
        }
        tracing::warn!(
            store = replica.store, range = %replica.range, replica = %replica.id, %later,
            "the range was recovered from a lost majority without this replica, so the replica no longer takes part in the range"
        );
        self.shared.changed();
        let written = self.shared.writer.write(vec![promise.change(Slot(replica.id.counter))]).await;
        if let Err(error) = written {
            tracing::warn!(range = %replica.range, %error, "a recovery has replaced this node's replica of the range, but this could not be stored; after a restart, the replica has to ask other nodes again whether it was replaced");
        }
    }

    /// Lets a replica take part in its Raft group again. The replica had left the group for a recovery, which has
    /// failed or was not needed.
    pub(super) async fn release(&self, replica: &Replica, promise: Promise) {
        // Another recovery may have begun meanwhile. The promise on disk is then the one for that recovery.
        if replica.fence.promise() != Some(promise) {
            return;
        }
        // Delete the promise on disk first: after a restart the replica must not return to a promise that other members
        // no longer rely on.
        let key = slot_key(Slot(replica.id.counter), PROMISE);
        if self.shared.writer.write(vec![Change::Delete(key)]).await.is_ok() && replica.fence.open(promise.to) {
            tracing::info!(
                store = replica.store, range = %replica.range, replica = %replica.id, later = %promise.to,
                "this replica takes part in its Raft group again: it had stopped for the recovery of the range, but the recovery failed or was not needed"
            );
            self.shared.changed();
        }
    }

    /// Returns the replica to which another replica has sent a message, even if the receiver has left its Raft group
    /// for a recovery.
    fn member(&self, address: &Address) -> Result<Arc<Replica>, Refusal> {
        let mine = address.to.store == self.shared.store;
        let found = mine.then(|| self.replicas.read().get(&address.to.counter).cloned()).flatten();
        found.filter(|replica| replica.range == address.range).ok_or_else(|| match self.other_epoch(address.range) {
            Some(other) => Refusal::OtherRange(other),
            None if mine && self.broken.lock().contains_key(&address.to.counter) => failed("the replica can't start"),
            None => Refusal::Unknown,
        })
    }

    /// Looks for a replica on this node that belongs to the same range as `range`, but to another epoch (Raft group).
    /// Returns the range with the epoch of that replica. Leaves out a replica whose Raft group can never get a majority
    /// again. Otherwise the replicas of the group that continues would leave it for this one.
    pub(super) fn other_epoch(&self, range: RangeId) -> Option<RangeId> {
        let replicas = self.replicas.read();
        let others = replicas.values().filter(|it| !it.majority_clock.is_abandoned() && !it.fence.is_frozen());
        others.map(|other| other.range).find(|other| other.succeeds(&range) || range.succeeds(other))
    }

    pub(super) fn standing(&self, replica: &Replica) -> (Standing, Option<LogId>) {
        let (view, last) = (replica.view(), replica.last());
        let standing = Standing {
            role: view.role,
            term: view.term,
            last: last.map_or((0, 0), |id| (id.committed_leader_id().term, id.index)),
            committed: view.committed,
            working: replica.is_working(),
            working_since: replica.worked_since(),
            promised: replica.fence.promise().map(|promise| promise.to.epoch),
        };
        (standing, last)
    }

    /// Returns whether this replica would know if its range had been recovered without it.
    ///
    /// An operator recovers a range without a node only if that node does not run, and must confirm it if the node was
    /// shut down normally. So a replica can only have missed the recovery if its process has crashed, and has had no
    /// contact with a working majority since.
    pub(super) fn would_know(&self, replica: &Replica) -> bool {
        !self.shared.has_crashed || replica.majority_clock.missed().is_some()
    }

    fn tell_standing(&self, replica: &Replica, mut done: BytesMut) -> BytesMut {
        let (standing, last) = self.standing(replica);
        put_standing(&mut done, &standing);
        raft::put_log_id(&mut done, last.as_ref());
        done
    }

    /// Answers a member of a range that asks for the state of this node's replica.
    pub(super) fn answer_standing(&self, address: &Address, mut r: Reader) -> Result<BytesMut, Refusal> {
        let request = r.u8().ok();
        let any_member = || self.replicas.read().values().find(|it| it.range == address.range).cloned();
        let found = if matches!(request, Some(ASK_ANY_MEMBER | ASK_WHICH_MEMBER)) { any_member() } else { None };
        let replica = found.map_or_else(|| self.member(address), Ok)?;
        let mut done = wire::done(112);
        if request == Some(ASK_WHICH_MEMBER) {
            raft::put_replica(&mut done, replica.id);
        }
        let mut done = self.tell_standing(&replica, done);
        if request == Some(ASK_WHETHER_IT_WOULD_KNOW) {
            done.put_u8(u8::from(self.would_know(&replica)));
        }
        Ok(done)
    }

    /// Handles the request of a member that recovers the range: the replica on this node promises to leave its Raft
    /// group, and the answer contains the end of its Raft log. From then on, the log gets no more entries. The
    /// survivor is on `node`. It may have joined after the end of this replica's log.
    pub(super) async fn answer_promise(
        &self,
        address: &Address,
        node: NodeId,
        to: RangeId,
    ) -> Result<BytesMut, Refusal> {
        let replica = self.member(address)?;
        if replica.is_working() || !to.succeeds(&replica.range) {
            return Err(failed("a majority of the voters works"));
        }
        let promise = Promise { to, survivor: Some((address.from, node)) };
        replica.fence.close(promise).await.map_err(Refusal::OtherRange)?;
        tracing::warn!(
            store = replica.store, range = %replica.range, replica = %replica.id, later = %to, %node,
            "another node is recovering the range from a lost majority; this replica takes no part in the range until the recovery has succeeded or failed"
        );
        self.shared.changed();
        self.shared.writer.write(vec![promise.change(Slot(replica.id.counter))]).await.map_err(failed)?;
        Ok(self.tell_standing(&replica, wire::done(96)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host_test::Disk;

    const RANGE: RangeId = RangeId { id: 0, lineage: 7, epoch: 1 };

    fn member_answer(replica: u64, answer: Answer) -> MemberAnswer {
        MemberAnswer {
            member: Member { replica: replica.into(), node: NodeId(replica), votes: true, answer },
            last: None,
            would_know: true,
        }
    }

    fn here(working_since: Option<u64>, promised: Option<u64>) -> Answer {
        Answer::Here(Standing {
            role: Role::Follower,
            term: 1,
            last: (1, 1),
            committed: 1,
            working: working_since.is_some(),
            working_since: working_since.map(WallMs),
            promised,
        })
    }

    fn later() -> RangeId {
        RANGE.recovered(WallMs(1_000), 0, 5)
    }

    #[test]
    fn a_voter_campaigns_once_all_have_answered_or_a_majority_has_been_there_for_a_while() {
        let answers = [member_answer(2, here(None, None)), member_answer(3, Answer::Unreachable)];
        assert_eq!(there(&answers), 1);
        assert_eq!(conclude(RANGE, None, None, &answers, false, false), EpochVerdict::Unclear);
        assert_eq!(conclude(RANGE, None, None, &answers, false, true), EpochVerdict::GoesOn);
        let all = [member_answer(2, here(None, None)), member_answer(3, Answer::Gone)];
        assert_eq!(conclude(RANGE, None, None, &all, false, false), EpochVerdict::GoesOn);
        let old_version = [member_answer(2, Answer::Silent("node 2 refused the call".into()))];
        assert_eq!(there(&old_version), 1);
        assert_eq!(conclude(RANGE, None, None, &old_version, false, true), EpochVerdict::GoesOn);
    }

    #[test]
    fn voters_wait_long_for_a_missing_one_only_if_all_of_them_have_crashed() {
        let crashed = Duration::from_secs(60);
        let member = |replica, answer, would_know| MemberAnswer { would_know, ..member_answer(replica, answer) };
        let missing = member(3, Answer::Unreachable, false);
        for (own, other, patient) in [(false, false, true), (true, false, false), (false, true, false)] {
            let answers = [member(2, here(None, None), other), missing.clone()];
            assert_eq!(timeout(own, &answers, crashed) == crashed, patient, "{own} {other}");
        }
        let mut learner = missing;
        learner.member.votes = false;
        let answers = [member(2, here(None, None), false), learner];
        assert_eq!(timeout(false, &answers, crashed), GRACE, "a learner alone can't continue the range");
    }

    #[test]
    fn a_later_epoch_wins_unless_the_old_majority_has_worked_since_before_it() {
        let meets = |since| [member_answer(2, here(since, None)), member_answer(3, Answer::OtherEpoch(later()))];
        for (since, finding) in [
            (None, EpochVerdict::LeftBehind(later())),
            (Some(1_001), EpochVerdict::LeftBehind(later())),
            (Some(1_000), EpochVerdict::GoesOn),
        ] {
            assert_eq!(conclude(RANGE, None, None, &meets(since), false, true), finding, "{since:?}");
            // The result is the same when the later epoch can no longer be reached.
            let known = Some(Promise { to: later(), survivor: None });
            assert_eq!(conclude(RANGE, known, None, &meets(since)[..1], false, true), finding, "{since:?}");
        }
        // The majority has joined the later group, so it can't work in this one any more.
        let meets = meets(Some(1_000));
        assert_eq!(conclude(RANGE, None, None, &meets, true, true), EpochVerdict::LeftBehind(later()));
        // The replica leads, and knows for how long its majority has worked.
        let met = [member_answer(3, Answer::OtherEpoch(later()))];
        let by_itself = |since| conclude(RANGE, None, Some(WallMs(since)), &met, false, true);
        assert_eq!((by_itself(1_001), by_itself(1_000)), (EpochVerdict::LeftBehind(later()), EpochVerdict::GoesOn));
        assert_eq!(
            conclude(later(), None, None, &[member_answer(2, Answer::OtherEpoch(RANGE))], false, false),
            EpochVerdict::GoesOn
        );
    }

    #[test]
    fn a_replica_has_all_that_a_working_leader_has_or_that_its_followers_have_of_it() {
        let Answer::Here(there) = here(Some(1), None) else { panic!() };
        let leads = Standing { role: Role::Leader, ..there };
        let answers = |standing| [member_answer(2, Answer::Here(standing)), member_answer(3, Answer::Unreachable)];
        assert!(has_all(&there, &answers(leads)));
        assert!(!has_all(&Standing { last: (1, 0), ..there }, &answers(leads)));
        assert!(!has_all(&there, &answers(there)), "another follower may lack the same entries");
        assert!(!has_all(&there, &answers(Standing { working: false, ..leads })));
        assert!(has_all(&leads, &answers(there)));
        assert!(!has_all(&leads, &answers(Standing { term: 2, ..there })), "the other member follows a later leader");
    }

    /// A second recovery begins while the replica finds out that the first one has failed.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_end_of_one_recovery_leaves_the_promise_for_the_next_one_on_disk() {
        let disk = Disk::new();
        let (host, _range) = disk.open().await;
        let inner = &host.inner;
        let replica = Arc::clone(&inner.replicas.read()[&1]);
        let slot = Slot(replica.id.counter);
        let [first, second] = [5, 6]
            .map(|epoch| Promise { to: RangeId { epoch, ..replica.range }, survivor: Some((2.into(), NodeId(2))) });
        for promise in [first, second] {
            replica.fence.close(promise).await.unwrap();
            inner.shared.writer.write(vec![promise.change(slot)]).await.unwrap();
        }
        inner.release(&replica, first).await;
        assert_eq!(Promise::find(&*inner.shared.log, slot).unwrap(), Some(second));
        inner.release(&replica, second).await;
        assert_eq!(Promise::find(&*inner.shared.log, slot).unwrap(), None);
        assert!(!replica.fence.is_closed());
        host.shutdown().await.unwrap();
    }

    #[test]
    fn a_promise_binds_until_the_recovery_has_failed_or_a_majority_works() {
        let promise = Some(Promise { to: later(), survivor: Some((3.into(), NodeId(3))) });
        let free = member_answer(2, here(None, None));
        for (answers, finding) in [
            ([free.clone(), member_answer(3, Answer::Unreachable)], EpochVerdict::Unclear),
            ([free.clone(), member_answer(3, here(None, Some(later().epoch)))], EpochVerdict::Unclear),
            ([free, member_answer(3, here(None, None))], EpochVerdict::GoesOn),
            ([member_answer(2, here(Some(5_000), None)), member_answer(3, Answer::Unreachable)], EpochVerdict::GoesOn),
        ] {
            assert_eq!(conclude(RANGE, promise, None, &answers, false, true), finding, "{answers:?}");
        }
    }
}
