//! Computes the figures of the streams in one range.

use super::group::GroupState;
use super::log::Log;
use super::state::StreamState;
use crate::schema::stream::Partition;
use base_kv_api::{KvError, KvRead};
use base_types::WallMs;
use std::collections::BTreeMap;
use stream_api::{Details, GroupView, StreamView};

/// Copy of the state of a stream, so that the disk is read without the lock.
pub(super) struct Outline {
    view: StreamView,
    logs: BTreeMap<u8, Log>,
    groups: Vec<GroupState>,
}

impl Outline {
    pub(super) fn of(state: &StreamState) -> Self {
        let blockers = state.groups.iter().filter_map(|(name, group)| Some((group.blocker()?, name)));
        let view = StreamView {
            stream: state.stream.clone(),
            partitions: state.logs.len() as u8,
            messages: state.sum(Partition::messages),
            bytes: state.sum(Partition::bytes),
            oldest: state.logs.values().filter_map(|log| log.bounds.oldest()).min(),
            groups: BTreeMap::new(),
            details: Details { blockers: blockers.map(|(blocker, name)| (name.clone(), blocker)).collect() },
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
