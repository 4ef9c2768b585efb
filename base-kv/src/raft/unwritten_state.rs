//! Applied writes that a replica keeps in memory before it passes them to the storage engine.

use super::codec::Applied;
use super::keys::{Slot, applied_key, data_key};
use crate::engine::{Engine, Sync};
use base_kv_api::{KvError, Writes};
use std::sync::Arc;

/// Writes that a replica has applied but not yet passed to the storage engine. A crash loses none of them, because the
/// Raft log has them. If a key is deleted before it was passed on, such as a message that its subscriber takes at once,
/// the key is never written to the storage engine.
#[derive(Default)]
pub(crate) struct UnwrittenState {
    /// State that belongs to the last log entry in `writes`: its id, the membership and more. Valid only while
    /// `has_writes` is set.
    applied: Applied,
    writes: Arc<Writes>,
    has_writes: bool,
}

impl UnwrittenState {
    /// Returns the writes that the engine does not have yet. For readers, they take precedence over the content of the
    /// engine.
    pub(crate) fn writes(&self) -> Arc<Writes> {
        Arc::clone(&self.writes)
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
        self.forget();
        Ok(())
    }

    /// Discards the waiting writes, because the storage engine has them, or because the replica stops and applies them
    /// again from its Raft log later.
    pub(crate) fn forget(&mut self) {
        (self.writes, self.has_writes) = (Arc::default(), false);
    }
}
