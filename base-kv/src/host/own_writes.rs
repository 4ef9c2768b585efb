//! Counts the writes of an archived replica (its data was set aside on disk) that are missing in the data that the
//! range uses now.

use super::Host;
use super::record::State;
use crate::off_thread::off_thread;
use crate::raft::{LogStore, Slot};
use crate::range::Shared;
use base_kv_api::recovery::{Archive, OwnWrites};
use base_kv_api::{KvError, ReplicaId};
use openraft::EntryPayload;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Number of log entries that are read at once.
const AT_ONCE: u64 = 256;

impl Host {
    /// Returns the IDs of those replicas of a store whose data this node has set aside on disk. Returns `None` while a
    /// replica is being created or stopped; the caller has to try again.
    #[must_use]
    pub fn archived(&self, store: &str) -> Option<BTreeSet<ReplicaId>> {
        let slots = self.inner.slots.try_lock().ok()?;
        let disk = self.inner.shared.store;
        let archived = slots.records.iter().filter(|record| record.state == State::Archived && record.store == store);
        Some(archived.map(|record| ReplicaId { store: disk, counter: record.counter }).collect())
    }

    /// Counts the writes of an archived replica (its data was set aside on disk) that are missing in the data that the
    /// range uses now.
    ///
    /// # Errors
    /// Fails if the Raft log of the replica can't be read.
    pub async fn own_writes(&self, archive: &Archive) -> Result<OwnWrites, KvError> {
        let (slot, shared) = (Slot(archive.replica.counter), self.inner.shared.clone());
        let from = archive.fork.last_common().map_or(0, |(_, index)| index + 1);
        let counted = off_thread(move || count(&shared, slot, from)).await;
        counted.map_err(|error| KvError { doing: "read the Raft log of an archive", cause: error.to_string() })?
    }
}

fn count(shared: &Shared, slot: Slot, from: u64) -> Result<OwnWrites, KvError> {
    let Shared { log, data, writer, .. } = shared.clone();
    let log = LogStore::open(slot, log, data, writer, Arc::default())?;
    let mut next = from.max(log.marks().1.map_or(0, |purged| purged.index + 1));
    let mut own = OwnWrites { writes: 0, exact: next == from };
    let mut follows_membership = false;
    loop {
        let entries = log.entries(next, next + AT_ONCE)?;
        let Some(last) = entries.last() else { return Ok(own) };
        next = last.log_id.index + 1;
        for entry in &entries {
            // A recovery writes its own note right after the new membership.
            if let EntryPayload::Normal(proposal) = &entry.payload
                && !(follows_membership && proposal.lacks_proposer())
            {
                own.writes += proposal.count();
            }
            follows_membership = matches!(entry.payload, EntryPayload::Membership(_));
        }
    }
}
