//! Applied writes that a replica keeps in memory before it passes them to the storage engine.
//!
//! A message that is queued and acknowledged within these writes (1 MiB) never reaches the memtables, files and
//! compactions of the data. A crash loses nothing, because a restart applies the Raft log again. Waiting saves nothing
//! while keys are only added, so after such a batch the next ones are written at 32 KiB, while they are in the cache of
//! the processor.

use super::codec::Applied;
use super::keys::{Slot, applied_key, data_key};
use crate::engine::{Engine, Sync};
use base_kv_api::{KvError, Writes};
use std::sync::Arc;

/// Weight in bytes from which writes are passed on early. This much memory stays in the cache of the processor.
const EARLY_BYTES: usize = 32 << 10;
/// Number of times that writes are passed on early before they wait again. Only a long wait shows whether the same keys
/// are set again and again.
const EARLY_TIMES: u32 = 256;

/// Writes that a replica has applied but not yet passed to the storage engine. A crash loses none of them, because the
/// Raft log has them. If a key is deleted before it was passed on, such as a message that its subscriber takes at once,
/// the key is never written to the storage engine.
///
/// Waiting saves nothing if the writes only add keys, such as messages for offline clients. After such writes, the next
/// ones are passed on early, which costs less processor time.
#[derive(Default)]
pub(crate) struct UnwrittenState {
    /// State that belongs to the last log entry in `writes`: its id, the membership and more. Valid only while
    /// `has_writes` is set.
    applied: Applied,
    writes: Arc<Writes>,
    has_writes: bool,
    /// Number of times that writes are still passed on early.
    early: u32,
}

impl UnwrittenState {
    /// Returns the writes that the engine does not have yet. For readers, they take precedence over the content of the
    /// engine.
    pub(crate) fn writes(&self) -> Arc<Writes> {
        Arc::clone(&self.writes)
    }

    /// Returns whether the writes should be passed on, although there may be memory for more.
    pub(crate) fn is_due_early(&self) -> bool {
        self.early > 0 && self.writes.weight() >= EARLY_BYTES
    }

    /// Adds the writes of entries that were just applied.
    pub(crate) fn advance(&mut self, applied: Applied, writes: Writes) {
        // If a reader still uses the earlier writes, they are copied first. Only references are copied, not the data.
        Arc::make_mut(&mut self.writes).absorb(writes);
        (self.applied, self.has_writes) = (applied, true);
    }

    /// Passes all waiting writes to the engine, in a single atomic write.
    pub(crate) fn write_to(&mut self, engine: &dyn Engine, slot: Slot) -> Result<(), KvError> {
        if !self.has_writes {
            return Ok(());
        }
        let (mut key, mut end) = (Vec::with_capacity(128), Vec::with_capacity(128));
        let state = self.applied.encode();
        engine.write(Sync::Never, &mut |out| {
            out.reserve(self.writes.weight() + state.len());
            out.freed(self.writes.freed());
            for (from, to) in self.writes.deleted_ranges() {
                data_key(slot, from, &mut key);
                data_key(slot, to, &mut end);
                out.delete_range(&key..&end);
            }
            for (own, value) in self.writes.keys() {
                data_key(slot, own, &mut key);
                match value {
                    Some(value) => out.put(&key, value),
                    None => out.delete(&key),
                }
            }
            out.put(&applied_key(slot), &state);
        })?;
        let was_in_vain = self.writes.weight() >= EARLY_BYTES && self.writes.only_add();
        self.early = if was_in_vain { self.early.checked_sub(1).unwrap_or(EARLY_TIMES) } else { 0 };
        self.forget();
        Ok(())
    }

    /// Discards the waiting writes, because the storage engine has them, or because the replica stops and applies them
    /// again from its Raft log later.
    pub(crate) fn forget(&mut self) {
        (self.writes, self.has_writes) = (Arc::default(), false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::MemEngine;
    use base_kv_api::testing::MemSpace;
    use base_kv_api::{KvSpace, Overlay};

    const LIMIT: usize = 1 << 20;
    const VALUE: [u8; 1000] = [0; 1000];

    /// Applies commands as a replica does, each with its number. Returns how often the engine was written.
    fn apply(
        state: &mut UnwrittenState,
        numbers: std::ops::Range<u32>,
        command: impl Fn(u32, &mut Overlay<'_>),
    ) -> u64 {
        let (engine, below) = (MemEngine::default(), MemSpace::default());
        for number in numbers {
            let mut space = Overlay::new(&below);
            command(number, &mut space);
            state.advance(Applied::default(), space.into_writes());
            if state.is_due_early() || state.writes.weight() > LIMIT {
                state.write_to(&engine, Slot(1)).unwrap();
            }
        }
        engine.writes()
    }

    fn add(number: u32, space: &mut Overlay<'_>) {
        space.put_new(&number.to_be_bytes(), &VALUE);
    }

    #[test]
    fn messages_that_stay_are_written_early_until_subscribers_take_them_at_once() {
        let mut state = UnwrittenState::default();
        assert_eq!(apply(&mut state, 0..900, add), 0, "at first, writes wait");
        assert!(apply(&mut state, 900..2000, add) > 30);
        let pass = |number: u32, space: &mut Overlay<'_>| {
            add(number, space);
            space.delete(&(number - 100).to_be_bytes());
        };
        apply(&mut state, 2000..2100, pass);
        assert_eq!(apply(&mut state, 2100..10_000, pass), 0);
    }

    #[test]
    fn keys_that_are_set_again_and_again_wait_in_the_end() {
        let mut state = UnwrittenState::default();
        apply(&mut state, 0..2000, add);
        let update = |number: u32, space: &mut Overlay<'_>| space.put(&(number % 500).to_be_bytes(), &VALUE);
        assert!(apply(&mut state, 0..10_000, update) <= EARLY_TIMES.into());
        assert_eq!(apply(&mut state, 0..10_000, update), 0);
    }
}
