//! Recovery of a range that lost the majority of its voters: a single surviving replica (the survivor) continues it as
//! a new Raft group, which has a later epoch number.
//!
//! 1. Survey: all reachable members report their state. None of them may follow a leader or have a longer Raft log than
//!    the survivor. Nothing has changed yet.
//! 2. Intent: a slot (key space) is reserved for the new replica and marked for removal. If the process ends before
//!    step 5, the node removes the slot when it starts again.
//! 3. Promises: all reachable members promise, on disk, to leave the old Raft group, and report the length of their
//!    logs again.
//! 4. Copy: the survivor's data is copied to the new slot. The survivor still answers reads during the copy, and then
//!    it stops.
//! 5. Switch, in one write: the new replica's Raft log gets the entries that the copied data lacks, and one more that
//!    makes the new replica the only member. The new replica is recorded as in use, and the survivor as archived. If
//!    nothing is lost, the store may add a command to the log.
//! 6. Start: the new replica elects itself and applies the log entries that the copied data lacks.
//!
//! If the process crashes before step 5, the node still has the old replica. If it crashes later, the node has the
//! complete new one. After a failed attempt, the members take back their promises as soon as they learn of the failure
//! from the survivor (`epoch.rs`).

use super::epoch::{MemberAnswer, ask_later_members, ask_members};
use super::execute::ExecuteError;
use super::notes::{Archived, Estimate, Note, Origin, Sealed};
use super::record::State;
use super::{Host, Inner, Slots};
use crate::off_thread::off_thread;
use crate::raft::{
    self, Change, LogId, LogStore, Membership, PROMISE, Promise, Proposal, RECORD, Slot, copy_data, copy_log, slot_key,
};
use crate::random::random;
use crate::range::{Client, Replica, Shared};
use base_kv_api::recovery::{Answer, BEING_RECOVERED, Fork, Member, Recovery, RecoveryReport, Survey};
use base_kv_api::{KvError, RangeId, ReplicaId};
use std::cmp::{Ordering, Reverse};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic;
use std::time::Duration;
use tokio::time::timeout;

/// Time that the survivor, the replica from which a range is recovered, may take to process the last entries of its
/// Raft log.
const STILL_DEADLINE: Duration = Duration::from_secs(5);

/// Reason why a range continues in a new Raft group.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Recovery,
    Promotion,
}

impl Host {
    /// Asks all members of a range for their state, and returns whether the range can be recovered, and with which
    /// replica's data it should continue. Changes nothing.
    ///
    /// # Errors
    /// Fails if this node has no replica in this Raft group of the range.
    pub async fn survey(&self, store: &str, range: RangeId) -> Result<Survey, ExecuteError> {
        let replica = self.inner.replica_of(store, range)?;
        let answers = self.inner.survey(&replica, None).await;
        let best = best(&replica, &answers, None).map(|best| best.member.replica);
        let refusal = refuse(&replica, best.unwrap_or(replica.id), true, &answers, None).err();
        let complete = best.is_some_and(|best| is_complete(&replica, best, &answers, None));
        Ok(Survey {
            range,
            config: replica.membership().log_id().map_or(0, |id| id.index),
            best,
            refusal: refusal.map(|error| error.to_string()),
            complete,
            lost_at_most: if complete { Some(0) } else { replica.missed_writes(0) },
            lost_probably: Some(if complete { 0 } else { replica.probably_missed_writes(0, &silent(&answers)) }),
            members: answers.into_iter().map(|answer| answer.member).collect(),
        })
    }

    /// Continues a range with this node's replica alone, because the majority of its voters is lost for good. Log
    /// entries that only the lost voters had are lost too, and the report estimates their number.
    ///
    /// # Errors
    /// Fails if a majority of the voters can be reached, another member has a longer Raft log, a reachable member gives
    /// no usable answer, `order` names another Raft group or an older list of members, the disk has no space for a copy
    /// of the replica, or the storage engine fails. The range is unchanged then.
    pub async fn recover(&self, store: &str, order: Recovery) -> Result<RecoveryReport, ExecuteError> {
        self.continue_for(Purpose::Recovery, store, order).await
    }

    /// Like [`Self::recover`], for the promotion of a standby region in a cluster with nodes of release 0.3.0: the
    /// recovery is not undone if the old majority turns out to have worked all the time. Later releases use
    /// [`Self::take_over`].
    ///
    /// # Errors
    /// As [`Self::recover`].
    pub async fn promote(&self, store: &str, order: Recovery) -> Result<RecoveryReport, ExecuteError> {
        self.continue_for(Purpose::Promotion, store, order).await
    }

    async fn continue_for(
        &self,
        purpose: Purpose,
        store: &str,
        order: Recovery,
    ) -> Result<RecoveryReport, ExecuteError> {
        // Use a separate task, so that a caller that is dropped does not leave the recovery unfinished.
        let (inner, store) = (Arc::clone(&self.inner), store.to_owned());
        let recovering = base_task::critical("recovery")
            .long_lived()
            .spawn(async move { inner.recover(purpose, &store, order).await });
        recovering.await.unwrap_or_else(|error| Err(ExecuteError::Unknown(error.to_string())))
    }

    /// Returns the reports of all recoveries from a lost majority that this node has carried out and whose replicas are
    /// still in use here.
    ///
    /// # Errors
    /// Fails if the storage engine fails.
    pub fn recoveries(&self) -> Result<Vec<RecoveryReport>, KvError> {
        let slots: Vec<u64> = self.inner.replicas.read().keys().copied().collect();
        let log = &*self.inner.shared.log;
        let find = |slot| {
            let Some(report) = RecoveryReport::find(log, slot)? else { return Ok(None) };
            let estimate = Estimate::find(log, slot)?.map(|estimate| estimate.0);
            Ok(Some(RecoveryReport { lost_probably: estimate, ..report }))
        };
        slots.into_iter().filter_map(|slot| find(Slot(slot)).transpose()).collect()
    }

    /// Returns the log format that this node had sealed at one of its [recoveries](Self::recoveries). No node had
    /// written a later format by then. Returns `None` for [`Self::recreate`], and for releases up to 0.3.0.
    ///
    /// # Errors
    /// Fails if the storage engine fails.
    pub fn sealed_at(&self, report: &RecoveryReport) -> Result<Option<u64>, KvError> {
        let is_recovered = |it: &&Arc<Replica>| it.store == report.store && it.range == report.after;
        let counter = self.inner.replicas.read().values().find(is_recovered).map(|replica| replica.id.counter);
        let Some(counter) = counter else { return Ok(None) };
        Ok(Sealed::find(&*self.inner.shared.log, Slot(counter))?.map(|sealed| sealed.0))
    }

    /// Returns the reports of [`Self::recreate`] for ranges that a later recovery or promotion has continued, as long
    /// as this node keeps the archive of the replica that it created.
    ///
    /// # Errors
    /// Fails if the storage engine fails.
    pub async fn earlier_recreations(&self) -> Result<Vec<RecoveryReport>, KvError> {
        let mut reports = Vec::new();
        for archive in self.archives().await? {
            if matches!(archive.fork, Fork::At(_)) && archive.successor.is_some_and(|it| it.succeeds(&archive.range)) {
                let report = RecoveryReport::find(&*self.inner.shared.log, Slot(archive.replica.counter))?;
                reports.extend(report.filter(|report| report.last.1 == 0));
            }
        }
        Ok(reports)
    }
}

/// Returns the answer of the member with the longest Raft log. Of several, the voter with the smallest replica ID is
/// returned, because it can be the only one that [`is_complete`]. If a voter is, a learner's further entries were never
/// acknowledged, and don't count.
fn best<'a>(replica: &Replica, answers: &'a [MemberAnswer], later: Option<RangeId>) -> Option<&'a MemberAnswer> {
    let rank = |answer: &&MemberAnswer| (answer.last, answer.member.votes, Reverse(answer.member.replica));
    let there = || answers.iter().filter(|answer| answer.standing().is_some());
    let voter = there().filter(|answer| answer.member.votes).max_by_key(rank);
    voter.filter(|it| is_complete(replica, it.member.replica, answers, later)).or_else(|| there().max_by_key(rank))
}

/// Returns whether a recovery with the data of `survivor` provably loses nothing: `survivor`, which has the longest
/// Raft log of all voters that answered, has every acknowledged entry, and nobody can have continued the range without
/// it. `docs/decisions/recovery.md` has the proof. `later` is the Raft group that this recovery creates, see [`free`].
fn is_complete(replica: &Replica, survivor: ReplicaId, answers: &[MemberAnswer], later: Option<RangeId>) -> bool {
    let there = free(answers, later);
    // The members may not know yet whether the last change of voters was committed, so both lists of voters count.
    let lists = [&*replica.membership(), &replica.machine.membership()];
    let has_run = replica.majority_clock.has_run_since_contact();
    #[cfg(feature = "sim")]
    let has_run = has_run || crate::sim::has(crate::sim::Fault::TrustOldCopies);
    has_run && lists.iter().all(|stored| may_decide(stored.membership(), &there, survivor))
}

/// Returns whether `survivor` may continue the range alone, although only the replicas in `there` are reachable. These
/// must be more than half of the voters, or half of them if `survivor` is the voter with the smallest replica ID. So of
/// two halves that are cut off from each other, at most one may continue.
///
/// During a change from old to new voters, this must hold for both lists, because either may soon be the only one.
fn may_decide(membership: &Membership, there: &BTreeSet<ReplicaId>, survivor: ReplicaId) -> bool {
    let may_decide = |voters: &BTreeSet<ReplicaId>| match (voters.intersection(there).count() * 2).cmp(&voters.len()) {
        Ordering::Greater => true,
        Ordering::Equal => voters.first() == Some(&survivor),
        Ordering::Less => false,
    };
    let lists = membership.get_joint_config();
    !lists.is_empty() && lists.iter().all(may_decide)
}

/// Returns the members that answered and have not promised to leave their Raft group for the recovery of another
/// survivor. `later` is the Raft group that this recovery creates, if it has already asked for promises.
fn free(answers: &[MemberAnswer], later: Option<RangeId>) -> BTreeSet<ReplicaId> {
    let is_free = |answer: &&MemberAnswer| {
        let promised = answer.standing().map(|standing| standing.promised);
        promised.is_some_and(|to| to.is_none_or(|epoch| later.is_some_and(|later| later.epoch == epoch)))
    };
    answers.iter().filter(is_free).map(|answer| answer.member.replica).collect()
}

impl Inner {
    /// Returns this node's replica of a range. Fails if the node has none, or only a frozen one or one in another Raft
    /// group of the range.
    pub(super) fn replica_of(&self, store: &str, range: RangeId) -> Result<Arc<Replica>, ExecuteError> {
        let replicas = self.replicas.read();
        let found = replicas.values().find(|replica| replica.store == store && replica.range == range);
        found.filter(|replica| !replica.fence.is_frozen()).cloned().ok_or(ExecuteError::NoReplica(range))
    }

    /// Asks all members for their state, even those that the replica has not heard of. The replica itself comes first
    /// in the result. If `later` is given, a recovery
    /// creates this new Raft group, and the members also promise to take no further part in the old one.
    async fn survey(&self, replica: &Replica, later: Option<RangeId>) -> Vec<MemberAnswer> {
        let (standing, last) = self.standing(replica);
        let votes = replica.membership().voter_ids().any(|id| id == replica.id);
        let own = Member { replica: replica.id, node: self.shared.node, votes, answer: Answer::Here(standing) };
        let mut answers = vec![MemberAnswer { member: own, last, would_know: self.would_know(replica) }];
        let (network, term) = (&self.shared.network, self.term_of(replica));
        let (known, unknown) =
            tokio::join!(ask_members(network, replica, later), ask_later_members(network, replica, term));
        answers.extend(known.into_iter().chain(unknown));
        answers
    }

    async fn recover(&self, purpose: Purpose, store: &str, order: Recovery) -> Result<RecoveryReport, ExecuteError> {
        let mut slots = self.slots.lock().await;
        let client = self.registered(store, order.range.id).ok_or(ExecuteError::NoReplica(order.range))?;
        let old = self.replica_of(store, order.range)?;
        let found = old.membership().log_id().map_or(0, |id| id.index);
        if found != order.config {
            return Err(ExecuteError::Changed { wanted: order.config, found });
        }
        if old.id != order.survivor || slots.closed {
            return Err(ExecuteError::Unfit { replica: order.survivor, why: "is not on this node" });
        }
        if old.machine.successor().is_some() {
            return Err(ExecuteError::Unfit { replica: old.id, why: "was replaced by the data of another cluster" });
        }
        let answers = self.survey(&old, None).await;
        refuse(&old, old.id, order.unreachable_are_lost, &answers, None)?;
        let seems_complete = is_complete(&old, old.id, &answers, None);
        if order.complete_only && !seems_complete {
            return Err(incomplete(&old));
        }
        // The new id says whether anything is lost, and the members get it before the final proof. So if that proof
        // fails, the recovery must fail too.
        let is_lossless = seems_complete && purpose == Purpose::Recovery;
        let order = &Recovery { complete_only: order.complete_only || is_lossless, ..order };
        self.check_space(&old)?;
        // A failed attempt may have left promises for another epoch, so this one needs a higher epoch.
        let promised = answers.iter().filter_map(|answer| answer.standing()?.promised).max().unwrap_or(0);
        let at = self.shared.clock.wall();
        let later = match purpose {
            Purpose::Recovery if is_lossless => order.range.recovered_without_loss(at, promised, random()?),
            Purpose::Recovery => order.range.recovered(at, promised, random()?),
            Purpose::Promotion => order.range.promoted(at, promised, random()?),
        };
        let new = self.write_down(&mut slots, store, later, State::Retired, self.term_of(&old)).await?;
        let to = ReplicaId { store: self.shared.store, counter: new.counter };
        let prepared = self.prepare(&old, order, later, Slot(to.counter)).await;
        let sealed = prepared.is_ok() && old.fence.seal(later);
        let (answers, complete, copied) = match prepared {
            Ok(prepared) if sealed => prepared,
            failed => {
                old.fence.open(later);
                self.shared.changed();
                // If this fails, the next start deletes the unfinished replica.
                let _ = self.forget(&mut slots, to.counter).await;
                let overtaken = || ExecuteError::Unfit {
                    replica: old.id,
                    why: "has promised to join the recovery of another surviving replica",
                };
                return Err(failed.err().unwrap_or_else(overtaken));
            }
        };
        let last = old.last();
        let silent = silent(&answers);
        let position = |id: Option<LogId>| id.map_or((0, 0), |id| (id.committed_leader_id().term, id.index));
        let unsent = last_index_of_lost(order, &answers).saturating_sub(position(last).1);
        let report = RecoveryReport {
            store: store.to_owned(),
            before: order.range,
            after: later,
            at: later.recovered_at().unwrap_or(at),
            survivor: old.id,
            last: position(last),
            committed: old.view().committed,
            lost_at_most: if complete { Some(0) } else { old.missed_writes(unsent) },
            lost_probably: Some(if complete { 0 } else { old.probably_missed_writes(unsent, &silent) }),
            others: answers.into_iter().skip(1).map(|answer| answer.member).collect(),
            known: order.known.clone(),
        };
        self.switch(&mut slots, &client, &old, to, (copied, is_lossless), &report).await?;
        tracing::warn!(
            store, range = %report.before, %later, survivor = %report.survivor, last = report.last.1,
            lost_at_most = report.lost_at_most,
            "recovered a range that lost the majority of its voters: the replica on this node is its only voter now"
        );
        Ok(report)
    }

    /// Makes all reachable members leave the old Raft group, checks that none of them has a longer Raft log than the
    /// survivor, and copies the survivor's data. Returns the answers of the members, whether the survivor provably has
    /// every acknowledged log entry, and the last entry in the copy.
    async fn prepare(
        &self,
        old: &Arc<Replica>,
        order: &Recovery,
        later: RangeId,
        to: Slot,
    ) -> Result<(Vec<MemberAnswer>, bool, Option<LogId>), ExecuteError> {
        let own = Promise { to: later, survivor: Some((old.id, self.shared.node)) };
        let still = timeout(STILL_DEADLINE, old.fence.close(own)).await;
        let still = still.map_err(|_| KvError {
            doing: "recover a range",
            cause: "the surviving replica did not finish its last log entries in time".into(),
        })?;
        still.map_err(|other| ExecuteError::Recovered { node: self.shared.node, other })?;
        self.shared.changed();
        let answers = self.survey(old, Some(later)).await;
        refuse(old, old.id, order.unreachable_are_lost, &answers, Some(later))?;
        let complete = is_complete(old, old.id, &answers, Some(later));
        if order.complete_only && !complete {
            return Err(incomplete(old));
        }
        Ok((answers, complete, self.copy(old, to).await?))
    }

    /// Copies the data of a replica that takes no more log entries. Returns the last entry in the copy.
    pub(super) async fn copy(&self, old: &Replica, to: Slot) -> Result<Option<LogId>, KvError> {
        let (machine, data, staging) =
            (Arc::clone(&old.machine), Arc::clone(&self.shared.data), self.shared.config.data_dir.join("staging"));
        let (space, closing) = (Arc::clone(&self.shared.space), Arc::clone(&self.closing));
        let copied = off_thread(move || {
            copy_data(&machine, &*data, to, &staging, &|| {
                if closing.load(atomic::Ordering::Relaxed) {
                    return Err(KvError { doing: "copy a replica", cause: "the node is shutting down".into() });
                }
                if space.look() {
                    return Err(KvError { doing: "copy a replica", cause: "the disk is nearly full".into() });
                }
                Ok(())
            })
        });
        copied.await.map_err(|error| KvError { doing: "copy a replica", cause: error.to_string() })?
    }

    /// Returns the approximate size of a replica's data, in bytes.
    pub(super) fn data_size(&self, slot: Slot) -> u64 {
        let span = raft::data_slot_span(slot);
        self.shared.data.size(&span.start..&span.end)
    }

    /// Checks whether the disk has space for a copy of the replica. After the copy, the disk must still have the free
    /// space without which the node refuses commands.
    pub(super) fn check_space(&self, old: &Replica) -> Result<(), ExecuteError> {
        let needed = self.data_size(Slot(old.id.counter)) + self.shared.space.needed();
        self.shared.space.look();
        let free = self.shared.space.free();
        if free < needed { Err(ExecuteError::NoSpace { needed, free }) } else { Ok(()) }
    }

    /// Stops the surviving replica, and starts its copy instead, which is the only voter of the new Raft group.
    /// That group applies the coprocessor's note of the recovery before any new command.
    pub(super) async fn switch(
        &self,
        slots: &mut Slots,
        client: &Arc<Client>,
        old: &Arc<Replica>,
        to: ReplicaId,
        (copied, is_lossless): (Option<LogId>, bool),
        report: &RecoveryReport,
    ) -> Result<(), ExecuteError> {
        let whole = is_lossless.then_some(report.before);
        let note = old.machine.after_recovery(whole, report.after, self.shared.log_format.writes());
        let first = note.map(|command| Proposal::without_proposer(&command, self.shared.clock.wall()));
        // Balancers have to see during the switch that this node has data of the range.
        let record = slots.records.iter().find(|record| record.counter == old.id.counter).cloned();
        let waits = record.clone().map(|record| (record.counter, (record, BEING_RECOVERED.to_owned())));
        self.broken.lock().extend(waits);
        self.replicas.write().remove(&old.id.counter);
        client.put(None);
        old.stop("a recovery has continued its range with a copy of it").await;
        let switched = self.write_switch(slots, old.id, to, (copied, first), report).await;
        let live = if switched.is_ok() { to } else { old.id };
        let record = slots.records.iter().find(|record| record.counter == live.counter).cloned();
        let opened = match &record {
            Some(record) => self.open(client, record).await.map(drop),
            None => Ok(()),
        };
        self.broken.lock().remove(&old.id.counter);
        if let (Err(error), Some(record)) = (&opened, record) {
            self.broken.lock().insert(record.counter, (record, error.to_string()));
        }
        if switched.is_err() {
            // If this fails too, the next start deletes the unfinished replica.
            let _ = self.forget(slots, to.counter).await;
        }
        switched.and(opened).map_err(ExecuteError::from)
    }

    async fn write_switch(
        &self,
        slots: &mut Slots,
        old: ReplicaId,
        to: ReplicaId,
        (copied, first): (Option<LogId>, Option<Proposal>),
        report: &RecoveryReport,
    ) -> Result<(), KvError> {
        let Shared { log, data, writer, node, .. } = self.shared.clone();
        // An empty write returns after everything that the old replica gave to the writer is on disk.
        writer.write(Vec::new()).await?;
        let flushed = Arc::clone(&data);
        let flushed = off_thread(move || flushed.flush()).await;
        flushed.map_err(|error| KvError { doing: "archive a replica", cause: error.to_string() })??;
        let log = LogStore::open(Slot(old.counter), log, data, writer, Arc::default())?;
        let (mut changes, last) = copy_log(&log, copied, to, raft::Host(node), first)?;
        let origin = Origin { before: report.before, fork: last, parent: Some(Slot(old.counter)) };
        let archived = Archived::new(report.at, Some(report.after), last.map_or(Fork::Unknown, Fork::At));
        changes.extend(report.lost_probably.map(|lost| Estimate(lost).change(Slot(to.counter))));
        changes.extend([
            origin.change(Slot(to.counter)),
            report.change(Slot(to.counter)),
            Sealed(self.shared.log_format.sealed().into()).change(Slot(to.counter)),
            archived.change(Slot(old.counter)),
        ]);
        self.swap(slots, &[old.counter], &[to.counter], changes).await
    }

    /// Puts the replicas `live` into use instead of the replicas `archived`, whose data stays on disk, in one write.
    pub(super) async fn swap(
        &self,
        slots: &mut Slots,
        archived: &[u64],
        live: &[u64],
        mut changes: Vec<Change>,
    ) -> Result<(), KvError> {
        let mut records = slots.records.clone();
        for record in &mut records {
            record.state = match record.counter {
                counter if archived.contains(&counter) => State::Archived,
                counter if live.contains(&counter) => State::Joined,
                _ => continue,
            };
            changes.push(Change::Put(slot_key(Slot(record.counter), RECORD), record.encode()));
            changes.push(Change::Delete(slot_key(Slot(record.counter), PROMISE)));
        }
        self.shared.writer.write(changes).await?;
        slots.records = records;
        Ok(())
    }
}

/// Checks that a range can be recovered with the data of the replica `survivor`. Refuses the recovery if enough voters
/// are available to elect a leader. Voters that have promised to leave for `later`, the Raft group that this recovery
/// creates, still count as available. Voters that have promised to leave for the group of another recovery don't.
fn refuse(
    replica: &Replica,
    survivor: ReplicaId,
    unreachable_are_lost: bool,
    answers: &[MemberAnswer],
    later: Option<RangeId>,
) -> Result<(), ExecuteError> {
    for MemberAnswer { member: Member { node, answer, .. }, .. } in answers {
        let node = *node;
        match answer {
            Answer::Here(standing) if standing.working => return Err(ExecuteError::Working { node }),
            Answer::Unreachable if !unreachable_are_lost => {
                return Err(ExecuteError::Node {
                    node,
                    cause: "it can't be reached, and the order does not treat unreachable nodes as lost".into(),
                });
            }
            Answer::Here(_) | Answer::Unreachable | Answer::Gone => {}
            Answer::OtherEpoch(other) if replica.range.succeeds(other) => {}
            Answer::OtherEpoch(other) => return Err(ExecuteError::Recovered { node, other: *other }),
            Answer::Silent(cause) => return Err(ExecuteError::Node { node, cause: cause.clone() }),
        }
    }
    let free = free(answers, later);
    let membership = replica.membership();
    let majority = |voters: &BTreeSet<ReplicaId>| voters.intersection(&free).count() * 2 > voters.len();
    if membership.membership().get_joint_config().iter().all(majority) {
        return Err(ExecuteError::MajorityThere);
    }
    let own = answers.iter().find(|answer| answer.member.replica == survivor).and_then(|answer| answer.last);
    match best(replica, answers, later) {
        Some(best) if best.last > own => {
            Err(ExecuteError::LongerLog { replica: best.member.replica, node: best.member.node })
        }
        _ => Ok(()),
    }
}

fn incomplete(survivor: &Replica) -> ExecuteError {
    ExecuteError::Unfit {
        replica: survivor.id,
        why: "may lack acknowledged log entries, and the command accepts no such loss",
    }
}

/// Returns the members that have given no answer.
fn silent(answers: &[MemberAnswer]) -> BTreeSet<ReplicaId> {
    answers.iter().filter(|answer| answer.standing().is_none()).map(|answer| answer.member.replica).collect()
}

/// Returns the highest known log index of the lost members.
fn last_index_of_lost(order: &Recovery, answers: &[MemberAnswer]) -> u64 {
    let lost = answers.iter().filter(|answer| answer.standing().is_none());
    lost.filter_map(|answer| order.known.get(&answer.member.replica)).copied().max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Host as Home;
    use std::collections::BTreeMap;

    fn set(ids: &[u64]) -> BTreeSet<ReplicaId> {
        ids.iter().map(|id| ReplicaId::from(*id)).collect()
    }

    #[test]
    fn of_two_halves_only_one_decides_and_a_minority_never_does() {
        let members = |configs: &[&[u64]]| {
            let nodes: BTreeMap<_, _> = (1..9).map(|id| (ReplicaId::from(id), Home::default())).collect();
            Membership::new(configs.iter().map(|ids| set(ids)).collect(), nodes).unwrap()
        };
        // The first one of the reachable replicas is the survivor.
        for (configs, there, decides) in [
            (&[&[1][..]][..], &[1][..], true),
            (&[&[1]], &[2], false),
            (&[&[1, 2]], &[1], true),
            (&[&[1, 2]], &[2], false),
            (&[&[1, 2, 3]], &[1], false),
            (&[&[1, 2, 3]], &[2, 3], true),
            (&[&[1, 2, 3, 4]], &[1], false),
            (&[&[1, 2, 3, 4]], &[1, 4], true),
            (&[&[1, 2, 3, 4]], &[4, 1], false),
            (&[&[1, 2, 3, 4]], &[3, 4], false),
            (&[&[1, 2, 3, 4, 5]], &[1, 2], false),
            // During a change of voters, both lists count.
            (&[&[1, 2, 3], &[3, 4]], &[3], false),
            (&[&[1, 2, 3], &[3, 4]], &[1, 2], false),
            (&[&[1, 2, 3], &[3, 4]], &[1, 2, 4], false),
            (&[&[1, 2, 3], &[3, 4]], &[3, 1], true),
        ] {
            let survivor = ReplicaId::from(there[0]);
            assert_eq!(may_decide(&members(configs), &set(there), survivor), decides, "{configs:?} {there:?}");
        }
    }
}
