//! Finds the messages that a stream must no longer keep. The leader searches outside the state machine, and then
//! proposes the offsets, so that no replica waits for the disk.

use super::log::Log;
use super::state::StreamState;
use crate::schema::stream::Partition;
use base_kv_api::{KvError, KvRead};
use base_types::WallMs;
use stream_api::{Stage, Start};

/// Each removal leaves a range tombstone in RocksDB. So a stream that is too large loses this part of its size more.
const SPARE_PART: u64 = 32;
/// For the same reason, messages are removed only when the oldest is this part of its time too old, or a minute.
const LATE_PART: u64 = 100;
const LATE_MILLIS_MAX: u64 = 60_000;

/// Partitions of a stream in one range that have too many or too old messages.
pub(super) struct Excess {
    logs: Vec<(u8, Log)>,
    oldest_kept: WallMs,
    bytes_kept: u64,
}

impl Excess {
    /// See [`StreamState::max_bytes`] for `whole`.
    pub(super) fn of(state: &StreamState, whole: Option<u64>, now: WallMs) -> Option<Self> {
        let (keep, max_bytes) = (state.stream.settings.keep_secs.saturating_mul(1000), state.max_bytes(whole));
        let oldest = state.logs.values().filter_map(|log| log.bounds.oldest()).min()?;
        let is_old = now.since(oldest) > keep.saturating_add((keep / LATE_PART).min(LATE_MILLIS_MAX));
        let is_large = state.sum(Partition::bytes) > max_bytes;
        (state.stream.stage == Stage::Open && (is_old || is_large)).then(|| Self {
            logs: state.logs.iter().map(|(partition, log)| (*partition, *log)).collect(),
            oldest_kept: WallMs(now.0.saturating_sub(keep)),
            bytes_kept: if is_large { max_bytes - max_bytes / SPARE_PART } else { max_bytes },
        })
    }

    /// Returns for each partition the offset of the first message that stays. The oldest messages go first, in
    /// whichever partition they are.
    pub(super) fn cuts(mut self, keys: &dyn KvRead) -> Result<Vec<(u8, u64)>, KvError> {
        self.cut_before(self.oldest_kept, keys)?;
        loop {
            let bytes: u64 = self.logs.iter().map(|(_, log)| log.bounds.bytes()).sum();
            let Some(excess @ 1..) = bytes.checked_sub(self.bytes_kept) else { break };
            // Find the earliest time up to which one partition has its part of the excess. The others have less up to
            // that time, so not much more than the excess goes.
            let step = excess.max(self.bytes_kept / SPARE_PART).div_ceil(self.logs.len() as u64);
            let mut ends = Vec::new();
            for (index, (_, log)) in self.logs.iter().enumerate().filter(|(_, (_, log))| log.bounds.bytes() >= step) {
                let end = log.find(keys, |mark| mark.total >= log.bounds.begin.total + step)?;
                ends.push((log.mark(end - 1, keys)?.time, index, end));
            }
            let Some((time, index, end)) = ends.into_iter().min() else { break };
            cut(&mut self.logs[index].1, end, keys)?;
            self.cut_before(time, keys)?;
        }
        Ok(self.logs.iter().map(|(partition, log)| (*partition, log.bounds.first)).collect())
    }

    fn cut_before(&mut self, time: WallMs, keys: &dyn KvRead) -> Result<(), KvError> {
        self.logs.iter_mut().try_for_each(|(_, log)| cut(log, log.offset_of(Start::At(time), keys)?, keys))
    }
}

/// Changes the bounds of a copy as a removal would.
fn cut(log: &mut Log, upto: u64, keys: &dyn KvRead) -> Result<(), KvError> {
    (log.bounds.begin, log.bounds.first) = (log.mark(upto, keys)?, upto);
    Ok(())
}
