//! Computes the figures of the streams in one range.

use super::group::GroupState;
use super::log::Log;
use super::state::StreamState;
use super::tally::{Foreign, SENT_WORDS_MAX, Span, Tallies, Tally, words_for};
use crate::schema::stream::Partition;
use base_kv_api::{KvError, KvRead};
use base_types::{TenantId, WallMs};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::iter::Sum;
use std::sync::Arc;
use stream_api::{Details, Group, GroupView, Stage, Start, StreamView};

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
    /// Times of the oldest and the newest message of all.
    pub(super) times: Option<(WallMs, WallMs)>,
}

impl Sum for Division {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |mut all, part| {
            all.offsets.extend(part.offsets);
            all.bytes_after += part.bytes_after;
            all.times = all.times.into_iter().chain(part.times).reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)));
            all
        })
    }
}

/// Messages of the groups before a [`Cut`], in one range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Census {
    /// Number of each group's waiting messages that are still stored.
    pub(super) unread: BTreeMap<Group, u64>,
    pub(super) foreign: Foreign,
}

/// Copy of the state of a stream, so that the disk is read without the lock.
pub(super) struct Outline {
    view: StreamView,
    pub(super) logs: BTreeMap<u8, Log>,
    groups: Vec<GroupState>,
    pub(super) tallies: Arc<Mutex<Tallies>>,
}

impl Outline {
    /// `queued_bytes` is the size of the tenant's queues in this range.
    pub(super) fn of(state: &StreamState, queued_bytes: u64) -> Self {
        let blocked =
            state.groups.iter().filter_map(|(name, group)| group.blocker(&state.logs).map(|at| (name.clone(), at)));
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
                uncounted: BTreeSet::new(),
            },
        };
        let (logs, groups) = (state.logs.clone(), state.groups.values().cloned().collect());
        Self { view, logs, groups, tallies: Arc::clone(&state.tallies) }
    }

    pub(super) fn tenant(&self) -> &TenantId {
        &self.view.stream.tenant
    }

    /// Returns the groups that read only a part of the stream.
    pub(super) fn partial_groups(&self) -> impl Iterator<Item = &GroupState> {
        let stream = &self.view.stream;
        self.groups.iter().filter(|it| stream.stage == Stage::Open && stream.exceeds(&it.group.filter))
    }

    /// Returns the size of the tallies once they cover all waiting messages.
    pub(super) fn words_needed(&self) -> usize {
        let positions = self.partial_groups().flat_map(|group| &group.positions);
        positions.filter_map(|(at, position)| Some(words_for(position.offset..self.logs.get(at)?.bounds.next))).sum()
    }

    pub(super) fn view(mut self, now: WallMs, keys: &dyn KvRead) -> Result<StreamView, KvError> {
        let tallies = self.tallies.lock();
        for group in &self.groups {
            let (view, is_examined) = self.group(group, now, &tallies, keys)?;
            self.view.groups.insert(group.group.clone(), view);
            if !is_examined && self.view.stream.exceeds(&group.group.filter) {
                self.view.details.uncounted.insert(group.group.clone());
            }
        }
        Ok(self.view)
    }

    pub(super) fn census(&self, cut: Cut, keys: &dyn KvRead) -> Result<Census, KvError> {
        let (mut census, tallies) = (Census::default(), self.tallies.lock());
        let (blank, mut words_left) = (Tally::default(), SENT_WORDS_MAX);
        for (&partition, log) in &self.logs {
            let end = cut.offset_in(partition, log, keys)?;
            for GroupState { group, positions, .. } in &self.groups {
                let Some(position) = positions.get(&partition) else { continue };
                let (offsets, tally) = (position.offset..end, tallies.get(group, partition).unwrap_or(&blank));
                let (stored, foreign) = (position.offset.max(log.bounds.first), tally.foreign(offsets.clone()));
                let unread = end.saturating_sub(stored) - tally.foreign(stored..end);
                *census.unread.entry(group.clone()).or_default() += unread;
                if foreign > 0 {
                    let held = position.holder.map(|_| tally.to_store(position, end, &mut words_left));
                    let span = Span { offsets, foreign, held };
                    census.foreign.0.entry(group.clone()).or_default().insert(partition, span);
                }
            }
        }
        Ok(census)
    }

    pub(super) fn divide(&self, cut: Cut, keys: &dyn KvRead) -> Result<Division, KvError> {
        let newest = self.logs.values().map(|log| log.bounds.end.time).max();
        let mut division = Division { times: self.view.oldest.zip(newest), ..Division::default() };
        for (&partition, log) in &self.logs {
            let offset = cut.offset_in(partition, log, keys)?;
            division.offsets.extend((offset > log.bounds.first).then_some((partition, offset)));
            division.bytes_after += log.bounds.end.total - log.mark(offset, keys)?.total;
        }
        Ok(division)
    }

    /// Returns the figures of a group, and whether its tallies cover all waiting messages.
    fn group(
        &self,
        group: &GroupState,
        now: WallMs,
        tallies: &Tallies,
        keys: &dyn KvRead,
    ) -> Result<(GroupView, bool), KvError> {
        let (blank, mut is_examined) = (Tally::default(), true);
        let workers = group.workers.iter().map(|(worker, client)| (*worker, (client.clone(), 0))).collect();
        let (mut view, mut bytes) = (GroupView { workers, lost: group.unstored_losses(), ..GroupView::default() }, 0);
        for (partition, position) in &group.positions {
            view.lost += position.lost;
            if let Some((_, held)) = position.holder.and_then(|holder| view.workers.get_mut(&holder)) {
                *held += 1;
            }
            let tally = tallies.get(&group.group, *partition).unwrap_or(&blank);
            let oldest = tally.next_own(position.offset);
            let Some(log) = self.logs.get(partition).filter(|log| oldest < log.bounds.next) else { continue };
            let mark = log.mark(oldest, keys)?;
            view.waiting += log.bounds.next - oldest - tally.foreign(oldest..log.bounds.next);
            is_examined &= tally.covers(log);
            view.oldest_waiting = view.oldest_waiting.into_iter().chain([mark.time]).min();
            bytes += log.bounds.end.total - mark.total;
        }
        if let (Some(waiting), Some(oldest)) = (view.oldest_waiting, self.view.oldest) {
            let percent = |part: u64, whole: u64| part.saturating_mul(100) / whole.max(1);
            // The oldest messages go first, so the newer ones in all partitions count, also those that were read.
            view.size_percent = percent(now.since(waiting), now.since(oldest)).max(percent(bytes, self.view.bytes));
            view.age_percent = percent(now.since(waiting), self.view.stream.settings.keep_secs.saturating_mul(1000));
        }
        Ok((view, is_examined))
    }
}
