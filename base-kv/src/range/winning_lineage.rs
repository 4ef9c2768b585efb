//! Prepares a replica whose data will be set aside on disk, because its range continues with the data of another
//! cluster or of a recovered replica. The replica refuses new commands.

use super::replica::Replica;
use crate::raft::{LogId, Proposal};
use base_kv_api::{KvError, RangeId, ReplicaId};
use base_types::WallMs;
use openraft::EntryPayload;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Time for which a replica refuses new commands after a notice that the data of another cluster replaces its data. The
/// notice is repeated every second while the other cluster exists. The time is limited because that cluster may
/// disappear.
const YIELDS_FOR: Duration = Duration::from_secs(10);

/// Limits for the part of the Raft log from which a restarted replica derives the write rate.
const RECALLED_ENTRIES: usize = 20_000;
const RECALLED_BYTES: usize = 32 << 20;

/// Range of another cluster to which a replica yields. It expires after [`YIELDS_FOR`], unless it is recorded again.
#[derive(Default)]
pub(super) struct Notice(Mutex<Option<(RangeId, Instant)>>);

impl Notice {
    fn get(&self) -> Option<RangeId> {
        self.0.lock().filter(|(_, until)| *until > Instant::now()).map(|(range, _)| range)
    }
}

impl Replica {
    /// Records that the data of `winner`, the same range in another cluster, replaces the data of this replica. For a
    /// while, the range then refuses new commands from this node.
    pub(crate) fn yield_to(&self, winner: RangeId) {
        self.record(&self.winner, winner);
    }

    /// Refuses new commands like [`Self::yield_to`], because an operator has yet to choose between this range and
    /// `rival`.
    pub(crate) fn await_choice(&self, rival: RangeId) {
        self.record(&self.rival, rival);
    }

    /// Ends [`Self::await_choice`]. A replica whose data is being set aside still refuses new commands.
    pub(crate) fn forget_rival(&self) {
        if self.rival.0.lock().take().is_some() {
            self.shared.changed();
        }
    }

    fn announced(&self) -> Option<RangeId> {
        self.winner.get().or_else(|| self.rival.get())
    }

    fn record(&self, notice: &Notice, winner: RangeId) {
        let is_news = self.announced().is_none();
        *notice.0.lock() = Some((winner, Instant::now() + YIELDS_FOR));
        if is_news {
            tracing::warn!(
                store = self.store, range = %self.range, %winner,
                "another cluster has its own data for this range (`winner`). This node stores no new data in the range until the data of one of the two clusters is set aside. Unless one cluster gives way within seconds, an operator has to choose: see `hermod status`"
            );
            self.shared.changed();
        }
    }

    /// Returns the range that is replacing the data of this replica, if there is one: the same range in another
    /// cluster, or in the new Raft group of a recovery. The replacement can still be called off until this replica's
    /// data is set aside on disk.
    pub(crate) fn winning_lineage(&self) -> Option<RangeId> {
        let promised = || self.fence.promise().map(|promise| promise.to);
        self.machine.successor().or_else(|| self.announced()).or_else(promised)
    }

    /// Returns the reason why this replica stores nothing new, if its data is being replaced by that of another cluster
    /// or of a recovered replica.
    pub(super) fn why_it_yields(&self) -> Option<String> {
        if let Some(promise) = self.fence.promise() {
            let (range, to) = (self.range, promise.to);
            return Some(match promise.survivor {
                _ if self.fence.is_frozen() => {
                    format!("the promotion of a region has frozen this replica of range {range}")
                }
                None => format!(
                    "a recovery has continued range {range} as {to} without this replica, which no longer takes part"
                ),
                Some((_, node)) => format!(
                    "node {node} is recovering range {range} as {to}; this replica takes no part until that has succeeded or failed"
                ),
            });
        }
        if let Some(winner) = self.winner.get() {
            return Some(format!("this node is joining another cluster, whose range {winner} replaces {}", self.range));
        }
        let winner = self.winning_lineage()?;
        Some(format!(
            "another cluster has its own data for this range, {winner}, so {} stores nothing new until the data of one cluster is set aside: run \
             `hermod archive create` on a node of the cluster whose data is to be set aside",
            self.range
        ))
    }

    /// Returns the last log entry that this replica and the range that replaces it have in common. `fork` is the last
    /// entry that the new range took over from the old Raft group. If the replica's Raft log ends before `fork`,
    /// returns the last entry of the log. Returns `None` if the log no longer shows whether the replica has the entry
    /// `fork`.
    pub(crate) fn common(&self, fork: LogId) -> Option<LogId> {
        let last = self.log.last()?;
        if last <= fork {
            return Some(last);
        }
        let (_, purged) = self.log.marks();
        let here = self.log.entries(fork.index, fork.index + 1).ok()?.first().map(|entry| entry.log_id);
        (here == Some(fork) || purged.is_some_and(|purged| purged.index >= fork.index)).then_some(fork)
    }

    /// Checks whether the Raft log contains commands that are not yet applied and may add data.
    pub(crate) fn may_get_data(&self) -> Result<bool, KvError> {
        Ok(!self.unapplied()?.is_empty() && self.machine.keeps_data())
    }

    /// Checks whether the Raft log contains commands that are not yet applied and may add metadata.
    pub(crate) fn may_get_metadata(&self) -> Result<bool, KvError> {
        Ok(self.unapplied()?.iter().any(|proposal| self.machine.may_add_metadata(proposal)))
    }

    fn unapplied(&self) -> Result<Vec<Proposal>, KvError> {
        let (applied, _) = self.machine.members();
        let rest = self.log.entries(applied.map_or(0, |id| id.index + 1), u64::MAX)?;
        let proposals = rest.into_iter().filter_map(|entry| match entry.payload {
            EntryPayload::Normal(proposal) => Some(proposal),
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        });
        Ok(proposals.collect())
    }

    /// Estimates how many acknowledged writes this replica lacks at most, from the write rate before the replica lost
    /// contact with the majority. `entries` is the number of log entries that other members are known to have and this
    /// replica lacks. Returns `None` if the replica has never applied a write, and has seen no majority since its
    /// start.
    pub(crate) fn missed_writes(&self, entries: u64) -> Option<u64> {
        let recalled = || (self.machine.stamped().0 > 0).then(|| self.recall(self.shared.clock.wall()));
        let missed = self.majority_clock.missed().or_else(recalled)?;
        Some(self.growth.within(missed).saturating_add(self.growth.in_entries(self.lacking(entries))))
    }

    /// Returns how many log entries this replica is known to lack, and at least `entries`. A single heartbeat counts as
    /// contact with the majority, however far behind the replica is.
    fn lacking(&self, entries: u64) -> u64 {
        let last = self.log.last().map_or(0, |last| last.index);
        entries.max(self.leader_commit.load(Ordering::Relaxed).saturating_sub(last))
    }

    /// Estimates like [`Self::missed_writes`], but assumes that the members in `lost` stopped when this replica last
    /// heard from them. The result is at least 1, because only a proof shows that nothing is lost, and never exceeds
    /// the writes in the whole log.
    pub(crate) fn probably_missed_writes(&self, entries: u64, lost: &BTreeSet<ReplicaId>) -> u64 {
        let entries = self.lacking(entries);
        // The lost members may have worked while this replica was down.
        let missed = self.majority_clock.missed_before_silence(lost).unwrap_or_else(|| self.recall(self.started));
        let estimate = self.growth.within(missed).saturating_add(self.growth.in_entries(entries));
        let last = self.log.last().map_or(0, |last| last.index).saturating_add(entries);
        estimate.min(self.growth.capacity(last)).max(1)
    }

    /// Derives the write rate from the Raft log after a restart. Returns the time from the last applied write, which
    /// proves a contact with a majority, to `until`.
    fn recall(&self, until: WallMs) -> Duration {
        let indexes = (0..=self.log.last().map_or(0, |last| last.index)).rev().take(RECALLED_ENTRIES);
        let entries = indexes.map_while(|index| self.log.entries(index, index + 1).ok()?.pop());
        let proposals = entries.filter_map(|entry| match entry.payload {
            EntryPayload::Normal(proposal) => Some(proposal),
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        });
        let mut left = RECALLED_BYTES;
        self.growth.recall(proposals.map_while(|proposal| {
            left = left.checked_sub(proposal.0.len())?;
            Some((proposal.stamped().ok()?, proposal.count()))
        }));
        Duration::from_millis(until.since(self.machine.stamped()))
    }
}
