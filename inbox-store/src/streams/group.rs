//! A group in one range: its workers, and which of them holds each partition.
//!
//! Groups need no coordinator. Partition `p` belongs to worker `p mod n`, in the order of their ids. A holder keeps a
//! partition until it releases it or leaves, so two workers never read one partition with the right to move its
//! position.

use super::log::Log;
use crate::schema::KeyKind;
use crate::schema::stream::{Failures, Position, group_key};
use base_kv_api::KvSpace;
use base_types::ClientId;
use std::collections::BTreeMap;
use stream_api::{Blocker, Gap, Group, Hold, Progress, Report, StreamId, WorkerId, encode};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct GroupState {
    pub(super) stream: StreamId,
    pub(super) group: Group,
    pub(super) workers: BTreeMap<WorkerId, ClientId>,
    pub(super) positions: BTreeMap<u8, Position>,
    /// Messages in each partition that the seeks of release 0.3.0 have skipped since this replica has loaded its state.
    /// Replicas differ in this, so it is not stored, and no command depends on it.
    pub(super) skipped: BTreeMap<u8, u64>,
}

impl GroupState {
    pub(super) fn new(stream: StreamId, group: Group) -> Self {
        Self { stream, group, workers: BTreeMap::new(), positions: BTreeMap::new(), skipped: BTreeMap::new() }
    }

    /// Returns how many of the `skipped` messages the stored losses lack.
    pub(super) fn unstored_losses(&self) -> u64 {
        let unstored = |(at, skipped): (&u8, &u64)| Some(skipped.saturating_sub(self.positions.get(at)?.recounted));
        self.skipped.iter().filter_map(unstored).sum()
    }

    /// Stores the `skipped` messages of some replica as losses, except for those that are stored already.
    pub(super) fn recount(&mut self, skipped: &BTreeMap<u8, u64>, space: &mut dyn KvSpace) {
        for (partition, skipped) in skipped {
            let position = self.positions.get(partition);
            let Some(more) = position.and_then(|it| skipped.checked_sub(it.recounted)) else { continue };
            self.change(*partition, space, |it| (it.lost, it.recounted) = (it.lost + more, *skipped));
        }
    }

    /// Returns the worker that should have a partition.
    fn assignee(&self, partition: u8) -> Option<WorkerId> {
        self.workers.keys().nth(usize::from(partition).checked_rem(self.workers.len())?).copied()
    }

    /// Returns the hold of a worker on a partition, and the position of the group there.
    pub(super) fn hold(&self, partition: u8, worker: WorkerId) -> Option<(Hold, u64)> {
        let position = self.positions.get(&partition).filter(|position| position.holder == Some(worker))?;
        Some((Hold { epoch: position.epoch, is_ending: self.assignee(partition) != Some(worker) }, position.offset))
    }

    /// Changes the position in a partition. If that has no holder among the workers then, gives it to its assignee.
    pub(super) fn change(&mut self, partition: u8, space: &mut dyn KvSpace, change: impl FnOnce(&mut Position)) {
        let before = self.positions.get(&partition);
        let mut position = before.cloned().unwrap_or_default();
        change(&mut position);
        if before.is_some_and(|before| before.offset != position.offset) {
            position.failures = Failures::default();
            position.removed = position.removed.filter(|tally| !tally.is_passed(position.offset));
        }
        if position.holder.is_none_or(|holder| !self.workers.contains_key(&holder)) {
            position.holder = self.assignee(partition);
            position.epoch += u64::from(position.holder.is_some());
        }
        if before != Some(&position) {
            let key = group_key(KeyKind::Position, self.stream.number(partition), &self.group);
            space.put(&key, &position.encode());
            self.positions.insert(partition, position);
        }
    }

    /// Stores the workers after a change, and finds holders for the partitions without one.
    pub(super) fn save_workers(&mut self, space: &mut dyn KvSpace) {
        space.put(&group_key(KeyKind::Group, self.stream.number(0), &self.group), &encode(&self.workers, Vec::new()));
        for partition in self.positions.keys().copied().collect::<Vec<_>>() {
            self.change(partition, space, |_| {});
        }
    }

    /// Moves a position, up to `end`, if the worker still has the hold under which it has read. Returns how
    /// many of the passed messages the worker has missed because of retention.
    pub(super) fn advance(
        &mut self,
        worker: WorkerId,
        (Progress { cursor, releases }, report): (Progress, &Report),
        end: u64,
        space: &mut dyn KvSpace,
    ) -> u64 {
        let mut removed = 0;
        let epoch = self.hold(cursor.partition, worker).map(|(hold, _)| hold.epoch);
        #[cfg(feature = "sim")]
        let epoch =
            cursor.hold.filter(|_| crate::sim::has(crate::sim::Fault::StaleAdvance)).map(|it| it.epoch).or(epoch);
        if epoch.is_some() && epoch == cursor.hold.map(|hold| hold.epoch) {
            self.change(cursor.partition, space, |position| {
                let (from, to) = (position.offset, position.offset.max(cursor.offset.unwrap_or(0).min(end)));
                for (_, skipped) in report.skipped.iter().filter(|(partition, _)| *partition == cursor.partition) {
                    position.lost += skipped.end.min(to).saturating_sub(skipped.start.max(from));
                }
                let is_passed = |gap: &&Gap| gap.partition == cursor.partition && from < gap.before && gap.before <= to;
                removed = report.gaps.iter().filter(is_passed).map(|gap| gap.messages).sum();
                position.lost += removed;
                (position.offset, position.holder) = (to, position.holder.filter(|_| !releases));
            });
            if let Some(failure) = report.failure.filter(|failure| failure.partition == cursor.partition) {
                self.change(cursor.partition, space, |Position { offset, failures, .. }| {
                    if *offset == failure.offset {
                        failures.count = failures.count.saturating_add(1);
                        failures.has_stalled |= failure.has_stalled;
                    }
                });
            }
        }
        removed
    }

    /// Returns the message that blocks the group, if there is one. A removed message blocks nothing: the position
    /// passes it when its holder acknowledges it or leaves.
    pub(super) fn blocker(&self, logs: &BTreeMap<u8, Log>) -> Option<Blocker> {
        let is_stored = |partition: u8, offset: u64| logs.get(&partition).is_some_and(|log| log.bounds.first <= offset);
        let blocked =
            self.positions.iter().filter(|(partition, at)| at.failures.block() && is_stored(**partition, at.offset));
        blocked.map(|(&partition, at)| Blocker { failures: at.failures.count, partition, offset: at.offset }).max()
    }

    pub(super) fn delete(&self, space: &mut dyn KvSpace) {
        space.delete(&group_key(KeyKind::Group, self.stream.number(0), &self.group));
        for partition in self.positions.keys() {
            space.delete(&group_key(KeyKind::Position, self.stream.number(*partition), &self.group));
        }
    }
}
