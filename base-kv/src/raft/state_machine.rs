//! Implements the state machine that openraft needs for each replica. Passes the committed log entries and the
//! snapshots to the data of the replica ([`Machine`]).

use super::codec::Applied;
use super::log_writer::{LogWriter, entry_cost};
use super::{Image, LogId, LogStore, Machine, Snapshot, SnapshotMeta, StoredMembership, Types, io_error};
use crate::engine::{NO_SPACE_WAIT, is_no_space};
use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{OptionalSend, RaftSnapshotBuilder};
use std::io;
use std::sync::Arc;

/// Total size, in bytes, at which the gathered entries are applied as one batch.
const BATCH_BYTES: usize = 128 << 10;
/// Maximum number of log entries that are applied at once. A small entry may cause much work, such as loading sessions.
const BATCH_ENTRIES: usize = 8;

/// Gives openraft access to the data of a replica ([`Machine`]).
pub(crate) struct StateMachine {
    machine: Arc<Machine>,
    log: LogStore,
    writer: Arc<LogWriter>,
    /// Whether a snapshot was built or installed since the replica was started.
    has_snapshot: bool,
}

impl StateMachine {
    pub(crate) fn new(machine: Arc<Machine>, log: LogStore, writer: Arc<LogWriter>) -> Self {
        Self { machine, log, writer, has_snapshot: false }
    }

    fn snapshot(&self, applied: Applied) -> Snapshot {
        let meta = SnapshotMeta { last_log_id: applied.log_id, last_membership: applied.membership };
        Snapshot { meta, snapshot: Image::Live(Arc::clone(&self.machine)) }
    }
}

/// Builder of snapshots for openraft. It only flushes the data, so that the Raft log can be purged up to the last
/// applied entry.
pub(crate) struct Builder(StateMachine);

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = Image;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        loop {
            let machine = Arc::clone(&self.0.machine);
            match crate::off_thread::off_thread(move || machine.flush()).await.map_err(io_error)? {
                Ok(applied) => return Ok(self.0.snapshot(applied)),
                Err(error) if is_no_space(&error) => tokio::time::sleep(NO_SPACE_WAIT).await,
                Err(error) => return Err(io_error(error)),
            }
        }
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = Image;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok(self.machine.members())
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let entry = self.log.with_payload(entry).map_err(io_error)?;
            bytes += entry_cost(&entry);
            batch.push((entry, responder));
            if bytes >= BATCH_BYTES || batch.len() >= BATCH_ENTRIES {
                bytes = 0;
                self.machine.apply(std::mem::take(&mut batch)).await?;
                // A replica that catches up shares its thread with the other Raft groups and their heartbeats.
                tokio::task::yield_now().await;
            }
        }
        if batch.is_empty() { Ok(()) } else { self.machine.apply(batch).await }
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<Builder> {
        self.has_snapshot = true;
        Some(Builder(Self::new(Arc::clone(&self.machine), self.log.clone(), Arc::clone(&self.writer))))
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.has_snapshot = true;
        Builder(Self::new(Arc::clone(&self.machine), self.log.clone(), Arc::clone(&self.writer)))
    }

    async fn install_snapshot(&mut self, _meta: &SnapshotMeta, image: Image) -> Result<(), io::Error> {
        self.machine.install_snapshot(image, &self.writer).await?;
        self.has_snapshot = true;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.has_snapshot.then(|| self.snapshot(self.machine.applied_state())))
    }
}
