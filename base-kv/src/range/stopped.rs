//! Completes the data of an archived replica with the rest of its Raft log.

use super::replica::{Replica, Shared, open_parts};
use crate::raft::{LogStore, Machine, Nobody, SharedCoproc, Slot};
use base_kv_api::KvError;
use std::sync::Arc;

/// Number of log entries that are applied at once to a stopped replica whose data is set aside on disk.
const COMPLETED_AT_ONCE: u64 = 256;

/// State machine and Raft log of a replica that does not run.
pub(crate) struct Stopped {
    machine: Arc<Machine>,
    log: LogStore,
}

impl Stopped {
    pub(crate) fn of(replica: &Replica) -> Self {
        Self { machine: Arc::clone(&replica.machine), log: replica.log.clone() }
    }

    /// Loads a replica from the disk into a coprocessor that no other replica uses.
    pub(crate) async fn open(
        shared: &Shared,
        store: &'static str,
        slot: Slot,
        coproc: SharedCoproc,
    ) -> Result<Self, KvError> {
        let (machine, log) = open_parts(shared, store, slot, coproc, Arc::new(Nobody), Arc::default()).await?;
        Ok(Self { machine, log })
    }

    /// Applies the rest of the Raft log, whether committed or not, and then tells the coprocessor that its data is
    /// archived. Blocks.
    pub(crate) fn complete(&self) -> Result<(), KvError> {
        let applied = self.apply_rest();
        self.machine.on_archived();
        applied
    }

    fn apply_rest(&self) -> Result<(), KvError> {
        self.machine.forget_unwritten()?;
        loop {
            let (applied, _) = self.machine.members();
            let from = applied.map_or(0, |id| id.index + 1);
            let entries = self.log.entries(from, from + COMPLETED_AT_ONCE)?;
            let next = entries.first().map(|entry| *entry.log_id.committed_leader_id());
            // These entries come from an earlier leader than the last applied one, so a snapshot has replaced them.
            if next.is_none() || next < applied.map(|id| *id.committed_leader_id()) {
                return Ok(());
            }
            self.machine.complete(entries)?;
        }
    }
}
