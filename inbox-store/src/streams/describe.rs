//! Computes the figures of the streams in one range.

use super::group::GroupState;
use super::log::Log;
use super::state::StreamState;
use crate::schema::stream::Partition;
use base_kv_api::{KvError, KvRead};
use base_types::WallMs;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::iter::Sum;
use stream_api::{Details, Group, GroupView, Start, StreamView};

/// Number of steps in which a [`Cut`] passes through the messages of one millisecond, which may be many.
const STEPS: u64 = 1024;

/// Place in the order of time, which divides all partitions of a stream alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Cut(u64);

impl Cut {
    pub(super) const FIRST: Self = Self(0);

    pub(super) fn before(time: WallMs) -> Self {
        Self(time.0.saturating_mul(STEPS))
    }

    /// Returns a cut between two others, if there is one. Prefers whole milliseconds, which are faster to find.
    pub(super) fn halfway_to(self, later: Self) -> Option<Self> {
        let middle = self.0.midpoint(later.0);
        [middle - middle % STEPS, middle].into_iter().find(|cut| *cut > self.0).map(Self)
    }

    fn offset_in(self, partition: u8, log: &Log, keys: &dyn KvRead) -> Result<u64, KvError> {
        let (time, step) = (self.0 / STEPS, self.0 % STEPS);
        let from = log.offset_of(Start::At(WallMs(time)), keys)?;
        let to = if step == 0 { from } else { log.offset_of(Start::At(WallMs(time + 1)), keys)? };
        // Each partition rounds differently, so that their single messages don't all go in the same step.
        Ok(from + (to.saturating_sub(from) * step + u64::from(partition) * 16 % STEPS) / STEPS)
    }
}

impl From<Start> for Cut {
    fn from(start: Start) -> Self {
        match start {
            Start::First => Self::FIRST,
            Start::Now => Self(u64::MAX),
            Start::At(time) => Self::before(time),
        }
    }
}

/// Figures of a stream on both sides of a [`Cut`], in one range or in several.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Division {
    /// Offset of the cut in each partition that has messages before it.
    pub(super) offsets: Vec<(u8, u64)>,
    pub(super) bytes_after: u64,
    /// Number of each group's waiting messages before the cut.
    pub(super) unread: BTreeMap<Group, u64>,
    /// Times of the oldest and the newest message of all.
    pub(super) times: Option<(WallMs, WallMs)>,
}

impl Sum for Division {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |mut all, part| {
            all.offsets.extend(part.offsets);
            all.bytes_after += part.bytes_after;
            part.unread.into_iter().for_each(|(group, unread)| *all.unread.entry(group).or_default() += unread);
            all.times = all.times.into_iter().chain(part.times).reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)));
            all
        })
    }
}

/// Copy of the state of a stream, so that the disk is read without the lock.
pub(super) struct Outline {
    view: StreamView,
    logs: BTreeMap<u8, Log>,
    groups: Vec<GroupState>,
}

impl Outline {
    /// `queued_bytes` is the size of the tenant's queues in this range.
    pub(super) fn of(state: &StreamState, queued_bytes: u64) -> Self {
        let blocked = state.groups.iter().filter_map(|(name, group)| group.blocker().map(|at| (name.clone(), at)));
        let view = StreamView {
            stream: state.stream.clone(),
            partitions: state.logs.len() as u8,
            messages: state.sum(Partition::messages),
            bytes: state.sum(Partition::bytes),
            oldest: state.oldest(),
            groups: BTreeMap::new(),
            details: Details {
                blockers: blocked.collect(),
                queued_bytes,
                quota_bytes: None,
                dates_ahead: [state.dates.ahead()].into(),
            },
        };
        let (logs, groups) = (state.logs.clone(), state.groups.values().cloned().collect());
        Self { view, logs, groups }
    }

    pub(super) fn view(mut self, now: WallMs, keys: &dyn KvRead) -> Result<StreamView, KvError> {
        for group in &self.groups {
            let view = self.group(group, now, keys)?;
            self.view.groups.insert(group.group.clone(), view);
        }
        Ok(self.view)
    }

    pub(super) fn divide(&self, cut: Cut, keys: &dyn KvRead) -> Result<Division, KvError> {
        let newest = self.logs.values().map(|log| log.bounds.end.time).max();
        let mut division = Division { times: self.view.oldest.zip(newest), ..Division::default() };
        for (&partition, log) in &self.logs {
            let offset = cut.offset_in(partition, log, keys)?;
            division.offsets.extend((offset > log.bounds.first).then_some((partition, offset)));
            division.bytes_after += log.bounds.end.total - log.mark(offset, keys)?.total;
            for group in &self.groups {
                let unread =
                    group.positions.get(&partition).map_or(0, |position| offset.saturating_sub(position.offset));
                *division.unread.entry(group.group.clone()).or_default() += unread;
            }
        }
        Ok(division)
    }

    fn group(&self, group: &GroupState, now: WallMs, keys: &dyn KvRead) -> Result<GroupView, KvError> {
        let workers = group.workers.iter().map(|(worker, client)| (*worker, (client.clone(), 0))).collect();
        let (mut view, mut bytes) = (GroupView { workers, ..GroupView::default() }, 0);
        for (partition, position) in &group.positions {
            view.lost += position.lost;
            if let Some((_, held)) = position.holder.and_then(|holder| view.workers.get_mut(&holder)) {
                *held += 1;
            }
            let Some(log) = self.logs.get(partition).filter(|log| position.offset < log.bounds.next) else { continue };
            let mark = log.mark(position.offset, keys)?;
            view.waiting += log.bounds.next - position.offset;
            view.oldest_waiting = view.oldest_waiting.into_iter().chain([mark.time]).min();
            bytes += log.bounds.end.total - mark.total;
        }
        if let (Some(waiting), Some(oldest)) = (view.oldest_waiting, self.view.oldest) {
            let percent = |part: u64, whole: u64| part.saturating_mul(100) / whole.max(1);
            // The oldest messages go first, so the newer ones in all partitions count, also those that were read.
            view.size_percent = percent(now.since(waiting), now.since(oldest)).max(percent(bytes, self.view.bytes));
            view.age_percent = percent(now.since(waiting), self.view.stream.settings.keep_secs.saturating_mul(1000));
        }
        Ok(view)
    }
}
