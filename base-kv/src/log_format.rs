//! Controls in which format a node writes its Raft log entries, so that a cluster can be upgraded node by node.

use crate::data_dir::{DataDir, Marks, OpenError};
use crate::off_thread::off_thread;
use base_kv_api::{KvError, NEWEST_LOG_FORMAT};
use base_types::NodeId;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

/// Formats of Raft log entries that another node has reported.
#[derive(Clone, Copy, Debug)]
pub struct ReportedFormats {
    /// Newest format that the node can read.
    pub reads: u32,
    /// Format that the node writes.
    pub writes: u32,
}

type Reports = Box<dyn Fn(NodeId) -> ReportedFormats + Send + Sync>;

/// Formats of a node's Raft log entries: the newest one that the node may write, and the one that a build must be able
/// to read to open the data directory.
///
/// A cluster changes to a newer format in two steps. First every node seals its data directory, so that no older build
/// can open it again and misread the Raft log. Once all nodes have done that, each may write the new format.
///
/// That decision holds only for the cluster that has made it. A node that joins another cluster falls back to the
/// format of its new peers.
pub struct LogFormat {
    /// Data directory of the node. `None` for a simulated disk, which no other build ever opens.
    data_dir: Option<Arc<DataDir>>,
    writes: AtomicU32,
    reports: OnceLock<Reports>,
}

impl LogFormat {
    pub(crate) fn new(data_dir: Option<Arc<DataDir>>) -> Self {
        let writes = data_dir.as_ref().map_or(NEWEST_LOG_FORMAT, |data_dir| data_dir.marks().writes);
        Self { data_dir, writes: AtomicU32::new(writes), reports: OnceLock::new() }
    }

    pub(crate) fn may_write(&self, format: u32) -> bool {
        format <= self.writes()
    }

    /// Returns the newest format of Raft log entries that this node may write.
    #[must_use]
    pub fn writes(&self) -> u32 {
        self.writes.load(Ordering::Relaxed)
    }

    /// Returns the format of Raft log entries that a build must be able to read to open the data directory.
    #[must_use]
    pub fn sealed(&self) -> u32 {
        self.data_dir.as_ref().map_or(NEWEST_LOG_FORMAT, |data_dir| data_dir.marks().sealed)
    }

    /// Seals the data directory, for good: builds that can't read `format` refuse to open it.
    ///
    /// # Errors
    /// When the `FORMAT` file of the directory can't be written.
    pub async fn seal(&self, format: u32) -> Result<(), OpenError> {
        self.raise(Marks { sealed: format, writes: 0 }).await
    }

    /// Allows the ranges of this node to write `format`. Call this only when every node that may receive the
    /// Raft log has sealed its data directory for that format.
    ///
    /// # Errors
    /// When the `FORMAT` file of the directory can't be written; the allowed format then stays as it was.
    pub async fn allow(&self, format: u32) -> Result<(), OpenError> {
        self.raise(Marks { sealed: format, writes: format }).await?;
        self.writes.fetch_max(format, Ordering::Relaxed);
        Ok(())
    }

    /// Sets the function that returns the formats of another node, or the first format if they are unknown. Without it,
    /// this node never falls back, and leaves out no node. Only the first call has an effect.
    pub fn compare_with(&self, reported_by: impl Fn(NodeId) -> ReportedFormats + Send + Sync + 'static) {
        drop(self.reports.set(Box::new(reported_by)));
    }

    /// Returns whether this node has switched to the newest format without `node`. Such a node can't catch up, so it
    /// doesn't know whose access was revoked since.
    #[must_use]
    pub fn has_left_out(&self, node: NodeId) -> bool {
        self.may_write(NEWEST_LOG_FORMAT)
            && self.reports.get().is_some_and(|reported_by| reported_by(node).reads < NEWEST_LOG_FORMAT)
    }

    /// Stops writing any newer format than `leader` does. Call it before this node gets its first replica from that
    /// leader.
    pub(crate) async fn fall_back_to(&self, leader: NodeId) -> Result<(), KvError> {
        let Some(format) = self.reports.get().map(|reported_by| reported_by(leader).writes) else { return Ok(()) };
        if self.writes.fetch_min(format, Ordering::Relaxed) > format {
            tracing::info!(format, %leader, "this node falls back to the Raft log format of node {leader}, whose cluster it joins");
        }
        let lowered = self.store(move |data_dir| data_dir.lower(format)).await;
        lowered.map_err(|error| KvError { doing: "fall back to an older Raft log format", cause: error.to_string() })
    }

    async fn raise(&self, to: Marks) -> Result<(), OpenError> {
        self.store(move |data_dir| data_dir.raise(to)).await
    }

    async fn store(
        &self,
        change: impl FnOnce(&DataDir) -> Result<(), OpenError> + Send + 'static,
    ) -> Result<(), OpenError> {
        let Some(data_dir) = self.data_dir.clone() else { return Ok(()) };
        let stored = off_thread(move || change(&data_dir)).await;
        stored
            .map_err(|e| KvError { doing: "write the Raft log format of the data directory", cause: e.to_string() })?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_node_falls_back_to_an_older_format_across_restarts_and_keeps_its_seal() {
        let directory = tempfile::tempdir().unwrap();
        let open = || LogFormat::new(Some(Arc::new(DataDir::open(directory.path(), NodeId(9)).unwrap())));
        let format = open();
        format.compare_with(|node| ReportedFormats { reads: NEWEST_LOG_FORMAT, writes: node.0.try_into().unwrap() });
        format.allow(4).await.unwrap();
        format.fall_back_to(NodeId(5)).await.unwrap();
        assert_eq!(format.writes(), 4);
        format.fall_back_to(NodeId(3)).await.unwrap();
        assert_eq!(format.writes(), 3);
        drop(format);
        let format = open();
        assert_eq!((format.sealed(), format.writes()), (NEWEST_LOG_FORMAT, 3));
    }
}
