//! The data of a replica, and the coprocessor that applies log entries to it.

mod install;

use super::codec::Applied;
use super::kept_replies::KeptReplies;
use super::keys::{EngineView, INSTALLING, Keys, Slot, applied_key, slot_key};
use super::log_store::Progress;
use super::log_writer::entry_cost;
use super::proposers::{Last, Verdict};
use super::unwritten_state::UnwrittenState;
use super::{Lineages, LogId, Origin, Proposal, StoredMembership, Types, io_error};
use crate::budget::Share;
use crate::copying::Copying;
use crate::engine::{Engine, Frozen, NO_SPACE_WAIT, Sync, is_no_space};
use crate::off_thread::step_aside_if_long;
use base_kv_api::{ApplyCx, Coproc, KvError, KvRead, Layer, Overlay, RangeId, ReplicaId, Visit, Writes};
use base_types::WallMs;
use bytes::Bytes;
use openraft::EntryPayload;
use openraft::storage::ApplyResponder;
use parking_lot::Mutex;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// Coprocessor (state machine) of a range on this node. If another replica takes the place of the current one, it gets
/// the same coprocessor.
pub(crate) type SharedCoproc = Arc<Mutex<Box<dyn Coproc>>>;

/// Receiver of the outcomes of the log entries that this node has proposed. It gets each outcome when the replica on
/// this node applies the entry.
pub(crate) trait OutcomeReceiver: Send + core::marker::Sync + 'static {
    /// Returns the id under which this node proposes entries.
    fn proposer(&self) -> u64;

    /// Reports the outcome of entries that this node has proposed, in the order of the Raft log. Their effects are
    /// already visible.
    fn settled(&self, entries: Vec<(Origin, Outcome)>);

    /// Reports that the replica on this node has loaded data, from a snapshot or from disk, which contains the effects
    /// of this node's own log entries up to `last`. The replies to the commands in these entries are lost.
    fn skipped(&self, last: Last);
}

/// Receiver of outcomes for a replica that proposes nothing.
pub(crate) struct Nobody;

impl OutcomeReceiver for Nobody {
    fn proposer(&self) -> u64 {
        0
    }

    fn settled(&self, _: Vec<(Origin, Outcome)>) {}

    fn skipped(&self, _: Last) {}
}

/// Outcome of an entry that this node has proposed.
pub(crate) enum Outcome {
    /// The range has applied the entry. Contains the replies to its commands. If a leader answers for a node without a
    /// replica and has lost the replies, the list is empty.
    Applied(Vec<Bytes>),
    /// The range did not apply the entry. Contains the reason, for example that the entry had been applied before.
    Refused(Verdict),
}

/// Data of a replica, with the coprocessor that works on it.
pub(crate) struct Machine {
    slot: Slot,
    data: Arc<dyn Engine>,
    log: Arc<dyn Engine>,
    coproc: SharedCoproc,
    outcomes: Arc<dyn OutcomeReceiver>,
    /// Index of the last applied entry, plus 1.
    reached: watch::Sender<u64>,
    /// State that belongs to the last applied log entry: its id, the membership, the timestamp and more. The lock is
    /// never held during a disk access. Otherwise a leader whose disk hangs could not read the list of members, and so
    /// could not hand over leadership.
    applied: Mutex<Applied>,
    unwritten: Mutex<UnwrittenState>,
    /// Replies to the latest commands of nodes that have no replica of the range, or may lose it.
    kept_replies: Mutex<KeptReplies>,
    /// Range of another cluster that has taken over the data of this range. `applied` contains it too, but this copy
    /// can be read without a lock.
    successor: OnceLock<RangeId>,
    /// Id of this replica, and the term of its vote when it was started, see [`Machine::count_after`].
    started_in: OnceLock<(ReplicaId, u64)>,
    progress: Arc<Progress>,
    staging: PathBuf,
    pub(crate) copying: Arc<Copying>,
    /// Total time that applying log entries has taken.
    busy: Mutex<Duration>,
    limits: MachineLimits,
    purge_due: Notify,
    /// Lock that is held while the data and the coprocessor change.
    changing: tokio::sync::Mutex<()>,
    closed: AtomicBool,
}

/// Limits for log entries whose effects are still in memory, and not in the data on disk.
#[derive(Debug)]
pub(crate) struct MachineLimits {
    /// Number and total bytes of the entries applied since the last flush, and total bytes of the values that they have
    /// deleted. If one of them reaches its limit, `purge_due` is notified.
    pub(crate) unflushed: [Share; 3],
    /// Approximate size, in bytes, of the writes that wait in memory before the engine gets them.
    pub(crate) unwritten: Share,
}

pub(super) type Pending = (super::Entry, Option<ApplyResponder<Types>>);

/// Effects of a batch of entries that are not visible yet.
struct Prepared {
    writes: Writes,
    applied: Applied,
    responders: Vec<ApplyResponder<Types>>,
    settled: Vec<(Origin, Outcome)>,
    count: u64,
    bytes: u64,
}

fn damaged(error: impl std::fmt::Display) -> KvError {
    KvError { doing: "apply log entries", cause: error.to_string() }
}

impl Machine {
    /// Opens the data of a replica. If a crash has interrupted the installation of a snapshot, the snapshot is
    /// installed first.
    #[expect(clippy::too_many_arguments, reason = "a replica needs all of these parts")]
    pub(crate) fn open(
        slot: Slot,
        log: Arc<dyn Engine>,
        data: Arc<dyn Engine>,
        coproc: SharedCoproc,
        outcomes: Arc<dyn OutcomeReceiver>,
        progress: Arc<Progress>,
        staging: PathBuf,
        limits: MachineLimits,
    ) -> Result<Self, KvError> {
        let machine = Self {
            slot,
            data,
            log,
            coproc,
            outcomes,
            reached: watch::Sender::new(0),
            applied: Mutex::default(),
            unwritten: Mutex::default(),
            kept_replies: Mutex::default(),
            successor: OnceLock::new(),
            started_in: OnceLock::new(),
            progress,
            staging,
            copying: Arc::default(),
            busy: Mutex::default(),
            limits,
            purge_due: Notify::new(),
            changing: tokio::sync::Mutex::default(),
            closed: AtomicBool::new(false),
        };
        if machine.log.get(&slot_key(slot, INSTALLING))?.is_some() {
            tracing::warn!(
                slot = slot.0,
                "a crash interrupted the installation of a snapshot from a Raft leader; installing it again"
            );
            machine.install()?;
            machine.copying.end();
            machine.log.write(Sync::Now, &mut |batch| batch.delete(&slot_key(slot, INSTALLING)))?;
            if let Err(error) = std::fs::remove_file(machine.image_path()) {
                tracing::warn!(file = %machine.image_path().display(), %error, "can't delete a snapshot file that is no longer needed");
            }
        }
        machine.load()?;
        // All data that exists when a replica is opened is on disk, because nothing else has survived.
        machine.progress.flushed.store(machine.progress.applied.load(Ordering::Acquire), Ordering::Release);
        Ok(machine)
    }

    fn load(&self) -> Result<(), KvError> {
        let bytes = self.data.get(&applied_key(self.slot))?;
        let applied = bytes.map(Applied::decode).transpose().map_err(damaged)?.unwrap_or_default();
        self.coproc.lock().reset(&Keys::new(self.slot, &EngineView(&*self.data)))?;
        let reached = applied.log_id.map_or(0, |id| id.index + 1);
        self.progress.applied.store(reached, Ordering::Release);
        if let Some(last) = applied.proposers.last(self.outcomes.proposer()) {
            self.outcomes.skipped(last);
        }
        self.note_successor(&applied);
        *self.unwritten.lock() = UnwrittenState::default();
        self.limits.unwritten.set(0);
        *self.kept_replies.lock() = KeptReplies::default();
        *self.applied.lock() = applied;
        self.reached.send_replace(reached);
        Ok(())
    }

    /// Lets the coprocessor [count](ApplyCx::counts) the entries that this replica, `me`, appends as the leader of a
    /// term after `term`. Must be called before Raft starts, with the term of the stored vote: a replica stores its
    /// vote before it leads, and needs a new term to lead after a restart, so no earlier run has counted these entries.
    pub(crate) fn count_after(&self, me: ReplicaId, term: u64) {
        self.started_in.get_or_init(|| (me, term));
    }

    /// Returns whether this replica has appended an entry as the leader since it was started.
    fn has_appended(&self, id: &LogId) -> bool {
        let leader = id.committed_leader_id();
        self.started_in.get().is_some_and(|&(me, term)| leader.node_id == me && leader.term > term)
    }

    fn note_successor(&self, applied: &Applied) {
        if let Some(successor) = applied.lineages.successor {
            self.successor.get_or_init(|| successor);
        }
    }

    /// Returns the range of another cluster that has taken over the data of this range. If there is one, this replica
    /// applies no more commands. Only the first release moved data in this way.
    pub(crate) fn successor(&self) -> Option<RangeId> {
        self.successor.get().copied()
    }

    /// Returns the other clusters whose data the first release merged with that of this range.
    pub(crate) fn lineages(&self) -> Lineages {
        self.applied.lock().lineages.clone()
    }

    /// Checks whether this replica, which belongs to `range`, contains data that can't be created again, such as
    /// sessions or retained messages.
    pub(crate) fn holds_data(&self, range: RangeId) -> Result<bool, KvError> {
        let coproc = self.coproc.lock();
        let mut holds = false;
        self.read(&mut |keys| {
            coproc.import(range, keys, &[], &mut |_, _| {
                holds = coproc.keeps_data();
                Visit::Enough
            })
        })?;
        Ok(holds)
    }

    /// Checks whether this replica contains metadata, such as users.
    pub(crate) fn holds_metadata(&self) -> Result<bool, KvError> {
        let coproc = self.coproc.lock();
        let mut holds = false;
        self.read(&mut |keys| coproc.holds_metadata(keys).map(|found| holds = found))?;
        Ok(holds)
    }

    /// Checks whether a log entry has a command that may add metadata.
    pub(crate) fn may_add_metadata(&self, proposal: &Proposal) -> bool {
        let coproc = self.coproc.lock();
        let commands = proposal.parts().flatten().filter_map(|part| part.commands().ok());
        commands.flat_map(|commands| commands.map_while(Result::ok)).any(|command| coproc.may_add_metadata(&command))
    }

    /// Writes the effects of all applied log entries to disk. Must be called after [`Machine::close`].
    pub(crate) fn save(&self) -> Result<(), KvError> {
        if !self.is_written()? {
            let cause = "the latest writes of the replica could not be written to disk".to_owned();
            return Err(KvError { doing: "archive a replica", cause });
        }
        self.data.flush()
    }

    /// Returns whether the storage engine has the effects of all applied log entries.
    fn is_written(&self) -> Result<bool, KvError> {
        let written = self.data.get(&applied_key(self.slot))?.map(Applied::decode).transpose().map_err(damaged)?;
        Ok(written.unwrap_or_default().log_id == self.applied.lock().log_id)
    }

    /// Returns to the state that the storage engine has, if the replica could not write its latest changes when it
    /// stopped. [`Machine::complete`] can then apply these log entries again.
    pub(crate) fn forget_unwritten(&self) -> Result<(), KvError> {
        if self.is_written()? { Ok(()) } else { self.load() }
    }

    /// Returns the outcome of an entry that a node without a replica has proposed. The entry, or a repetition of it,
    /// was applied or refused before.
    pub(crate) fn outcome_of(&self, origin: &Origin) -> Outcome {
        let applied = self.applied.lock();
        match applied.proposers.last(origin.proposer) {
            _ if applied.lineages.successor.is_some() => Outcome::Refused(Verdict::Superseded),
            Some(last) if last.series > origin.series => Outcome::Refused(Verdict::Superseded),
            Some(last) if last.series == origin.series && last.seq >= origin.seq => {
                Outcome::Applied(self.kept_replies.lock().get(origin).unwrap_or_default())
            }
            _ => Outcome::Refused(Verdict::Gap),
        }
    }

    /// Returns whether the replica's store is of a kind whose data can't be created again. This is true of sessions and
    /// retained messages, but not of routes to subscribers.
    pub(crate) fn keeps_data(&self) -> bool {
        self.coproc.lock().keeps_data()
    }

    /// See [`Coproc::after_recovery`].
    pub(crate) fn after_recovery(&self, whole: Option<RangeId>, after: RangeId, log_format: u32) -> Option<Bytes> {
        self.coproc.lock().after_recovery(whole, after, log_format)
    }

    /// Waits until all log entries up to an index are applied.
    pub(crate) async fn reached(&self, index: u64) {
        // Waiting can't fail, because the sender exists as long as `self`.
        let _ = self.reached.subscribe().wait_for(|reached| *reached > index).await;
    }

    /// Returns whether all log entries up to an index are applied.
    pub(crate) fn has_reached(&self, index: u64) -> bool {
        *self.reached.borrow() > index
    }

    /// Returns the membership that is applied, and therefore committed.
    pub(crate) fn membership(&self) -> StoredMembership {
        self.applied.lock().membership.clone()
    }

    /// Returns the last applied log entry, and the members of the range as of that entry.
    pub(crate) fn members(&self) -> (Option<LogId>, StoredMembership) {
        let applied = self.applied.lock();
        (applied.log_id, applied.membership.clone())
    }

    /// Returns the timestamp of the last applied write, or 0 if there is none.
    pub(crate) fn stamped(&self) -> WallMs {
        self.applied.lock().stamped
    }

    pub(super) fn applied_state(&self) -> Applied {
        self.applied.lock().clone()
    }

    pub(super) fn slot(&self) -> Slot {
        self.slot
    }

    /// Returns the total time that applying log entries has taken since the replica was started.
    pub(crate) fn busy(&self) -> Duration {
        *self.busy.lock()
    }

    /// Calls `with` with a snapshot of the replica's data.
    pub(crate) fn read(&self, with: &mut dyn FnMut(&dyn KvRead) -> Result<(), KvError>) -> Result<(), KvError> {
        let mut unwritten = Some(self.unwritten.lock());
        self.data.view(&mut |all| {
            // The lock on the waiting writes is held until the engine has made its snapshot, so that the writes and the
            // snapshot are from the same moment.
            let writes = unwritten.take().map(|unwritten| unwritten.writes()).unwrap_or_default();
            with(&Layer::new(&Keys::new(self.slot, all), &writes))
        })
    }

    /// Calls `with` with a snapshot of the replica's data, as [`Machine::read`] does, and with the state that belongs
    /// to the last log entry in that snapshot: the entry's id, the membership and more.
    pub(crate) fn view(&self, with: &mut dyn FnMut(&Applied, &Keys<'_>) -> Result<(), KvError>) -> Result<(), KvError> {
        let (applied, all) = self.freeze()?;
        with(&applied, &Keys::new(self.slot, &*all))
    }

    /// Returns the state of the last applied log entry, and a snapshot of the whole engine that belongs to it.
    pub(super) fn freeze(&self) -> Result<(Applied, Frozen), KvError> {
        self.write_out()?;
        let all = self.data.freeze();
        let applied = all.get(&applied_key(self.slot))?;
        Ok((applied.map(Applied::decode).transpose().map_err(damaged)?.unwrap_or_default(), all))
    }

    /// Notifies the coprocessor whether this replica leads.
    pub(crate) fn on_leader(&self, leads: bool) {
        self.coproc.lock().on_leader(leads);
    }

    /// Notifies the coprocessor that this replica was removed from its range. Must be called after [`Machine::close`].
    pub(crate) fn on_removed(&self) {
        self.coproc.lock().on_removed();
    }

    /// Notifies the coprocessor that this replica is stopped for archiving.
    pub(crate) fn on_archived(&self) {
        self.coproc.lock().on_archived();
    }

    /// Waits until enough entries were applied that the data should be flushed and the Raft log purged.
    pub(crate) async fn purge_due(&self) {
        while !self.is_purge_due() {
            self.purge_due.notified().await;
        }
    }

    /// Returns the size of the entries that were applied since the last flush.
    pub(crate) fn unflushed_bytes(&self) -> u64 {
        self.limits.unflushed[1].used()
    }

    fn is_purge_due(&self) -> bool {
        self.limits.unflushed.iter().any(|since| since.lacks(1))
    }

    /// Waits for the current change of the data and the coprocessor, and refuses all later changes, so that another
    /// replica can take over the data and the coprocessor. Tasks of openraft may still run after this returns.
    pub(crate) async fn close(&self) {
        self.closed.store(true, Ordering::Release);
        let _changing = self.changing.lock().await;
        if let Err(error) = self.write_out() {
            tracing::warn!(slot = self.slot.0, %error, "a replica that is stopping could not write its latest changes to the data on disk; they are not lost, because the replica applies them again from its Raft log when it is started again");
            self.unwritten.lock().forget();
        }
    }

    /// Waits for the lock that allows changes of the data and the coprocessor. Fails after [`Machine::close`].
    async fn change(&self) -> Result<tokio::sync::MutexGuard<'_, ()>, io::Error> {
        let changing = self.changing.lock().await;
        if self.closed.load(Ordering::Acquire) {
            return Err(io_error("the replica was stopped"));
        }
        Ok(changing)
    }

    /// Applies entries, and makes their effects visible.
    pub(super) async fn apply(&self, entries: Vec<Pending>) -> Result<(), io::Error> {
        let _changing = self.change().await?;
        let began = Instant::now();
        let batch = self.prepare(entries, |id| self.has_appended(id)).map_err(io_error)?;
        self.publish(batch);
        *self.busy.lock() += began.elapsed();
        loop {
            self.limits.unwritten.set(self.unwritten.lock().writes().weight() as u64);
            if !self.limits.unwritten.lacks(0) && !self.unwritten.lock().is_due_early() {
                return Ok(());
            }
            let began = Instant::now();
            match self.write_out() {
                Ok(()) => *self.busy.lock() += began.elapsed(),
                Err(error) if is_no_space(&error) && !self.closed.load(Ordering::Acquire) => {
                    tokio::time::sleep(NO_SPACE_WAIT).await;
                }
                Err(error) => return Err(io_error(error)),
            }
        }
    }

    /// Applies entries after the replica has stopped, without reporting their outcome. The data of the stopped replica
    /// is kept on disk, and must also contain the entries that were acknowledged but not yet applied. The coprocessor
    /// has to be reset afterwards. Blocks.
    pub(crate) fn complete(&self, entries: Vec<super::Entry>) -> Result<(), KvError> {
        // These entries may be uncommitted, or applied for the second time.
        let batch = self.prepare(entries.into_iter().map(|entry| (entry, None)).collect(), |_| false)?;
        self.unwritten.lock().advance(batch.applied.clone(), batch.writes);
        *self.applied.lock() = batch.applied;
        self.write_out()
    }

    /// Lets the coprocessor execute the commands of a batch on the current data. The effects are not visible yet.
    /// `counts` selects the entries whose events the coprocessor counts.
    fn prepare(&self, entries: Vec<Pending>, counts: impl Fn(&LogId) -> bool) -> Result<Prepared, KvError> {
        let (began, mut applied) = (Instant::now(), self.applied.lock().clone());
        let unwritten = self.unwritten.lock().writes();
        let mut coproc = self.coproc.lock();
        let now = EngineView(&*self.data);
        let keys = Keys::new(self.slot, &now);
        let keys = Layer::new(&keys, &unwritten);
        let mut overlay = Overlay::new(&keys);
        let (mut responders, mut settled) = (Vec::with_capacity(entries.len()), Vec::new());
        let (count, mut bytes) = (entries.len() as u64, 0);
        for (entry, responder) in entries {
            bytes += entry_cost(&entry) as u64;
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Membership(members) => {
                    applied.membership = StoredMembership::new(Some(entry.log_id), members);
                }
                EntryPayload::Normal(proposal) => {
                    applied.stamped = applied.stamped.max(proposal.stamped().map_err(damaged)?);
                    match proposal.decree().map_err(damaged)? {
                        Some(decree) => applied.lineages.follow(decree),
                        None => {
                            let (index, counts) = (entry.log_id.index, counts(&entry.log_id));
                            let mut at = ApplyCx { index, position: 0, stamped: applied.stamped, counts };
                            for part in proposal.parts() {
                                let part = part.map_err(damaged)?;
                                settled.extend(self.mutate(
                                    &mut at,
                                    &part,
                                    &mut applied,
                                    &mut **coproc,
                                    &mut overlay,
                                    began,
                                )?);
                            }
                        }
                    }
                }
            }
            applied.log_id = Some(entry.log_id);
            responders.extend(responder);
        }
        let writes = overlay.into_writes();
        Ok(Prepared { writes, applied, responders, settled, count, bytes })
    }

    /// Applies the commands of a proposal, unless it was applied before, an earlier one of the same proposer is
    /// missing, or the range has applied one of a newer series. Returns the outcome if this node has proposed it. `at`
    /// is the place of the next command in the Raft log.
    fn mutate(
        &self,
        at: &mut ApplyCx,
        proposal: &Proposal,
        applied: &mut Applied,
        coproc: &mut dyn Coproc,
        space: &mut Overlay<'_>,
        began: Instant,
    ) -> Result<Option<(Origin, Outcome)>, KvError> {
        let origin = proposal.origin().map_err(damaged)?;
        let verdict = match &origin {
            _ if applied.lineages.successor.is_some() => Verdict::Superseded,
            Some(origin) => applied.proposers.admit(origin, applied.stamped),
            None => Verdict::Apply,
        };
        let mine = origin.filter(|origin| origin.proposer == self.outcomes.proposer());
        // Another node may have no replica, or may lose it before it has applied this entry.
        let kept_for = origin.filter(|_| mine.is_none() || proposal.is_remote());
        let mut replies = Vec::new();
        if verdict == Verdict::Apply {
            for command in proposal.commands().map_err(damaged)? {
                let command = command.map_err(damaged)?;
                // A small entry can cause much work, such as acknowledgments that remove long queues from disk.
                let reply = step_aside_if_long(began, || coproc.mutate(at, &command, space))?;
                at.position += 1;
                replies.push(reply);
            }
            if let Some(origin) = kept_for {
                let kept = if mine.is_some() { replies.clone() } else { std::mem::take(&mut replies) };
                self.kept_replies.lock().keep(&origin, kept, &applied.proposers);
            }
        }
        let outcome = match verdict {
            Verdict::Apply => Outcome::Applied(replies),
            verdict => Outcome::Refused(verdict),
        };
        Ok(mine.map(|origin| (origin, outcome)))
    }

    /// Passes the writes that wait in memory to the engine.
    fn write_out(&self) -> Result<(), KvError> {
        self.unwritten.lock().write_to(&*self.data, self.slot)?;
        self.limits.unwritten.set(0);
        Ok(())
    }

    /// Makes the effects of a batch of log entries visible: notifies the coprocessor first, then all waiting tasks.
    fn publish(&self, batch: Prepared) {
        let reached = batch.applied.log_id.map_or(0, |id| id.index + 1);
        self.progress.applied.store(reached, Ordering::Release);
        self.note_successor(&batch.applied);
        let freed = {
            let mut unwritten = self.unwritten.lock();
            let before = unwritten.writes().freed();
            unwritten.advance(batch.applied.clone(), batch.writes);
            unwritten.writes().freed().saturating_sub(before)
        };
        *self.applied.lock() = batch.applied;
        self.coproc.lock().applied();
        if !batch.settled.is_empty() {
            self.outcomes.settled(batch.settled);
        }
        self.reached.send_replace(reached);
        for responder in batch.responders {
            responder.send(());
        }
        for (since, more) in self.limits.unflushed.iter().zip([batch.count, batch.bytes, freed]) {
            since.add(more);
        }
        if self.is_purge_due() {
            self.purge_due.notify_one();
        }
    }

    /// Writes the effects of all applied log entries to disk. Returns the state that belongs to the last of these
    /// entries.
    pub(super) fn flush(&self) -> Result<Applied, KvError> {
        let applied = self.applied.lock().clone();
        self.write_out()?;
        self.limits.unflushed.iter().for_each(|since| since.set(0));
        self.data.flush()?;
        self.progress.flushed.fetch_max(applied.log_id.map_or(0, |id| id.index + 1), Ordering::AcqRel);
        Ok(applied)
    }
}
