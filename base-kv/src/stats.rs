//! Statistics of a node's key-value store and of its replicas.

pub use base_kv_api::balance::Role;
use base_kv_api::{RangeId, ReplicaId};
use std::time::Duration;

/// Receiver of measurements for histograms: how long writes and commands took, and how large they were. Its methods are
/// called on hot paths, so they must return at once.
pub trait KvObserver: Send + Sync + 'static {
    /// Reports that the Raft log writer has written a batch to disk, and how long that took.
    fn synced(&self, took: Duration, entries: u64, bytes: u64) {
        let _ = (took, entries, bytes);
    }

    /// Reports that a log entry was committed and applied, and that its commands were answered. `took` is the time
    /// since the first command of the entry was queued.
    fn committed(&self, store: &'static str, took: Duration, commands: u64) {
        let _ = (store, took, commands);
    }
}

/// Observer that ignores all reports.
impl KvObserver for () {}

/// Statistics of a node's key-value store.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HostStats {
    /// Number of batches that the Raft log writer has written since the process started. With
    /// [`crate::Durability::Fsync`] this is the number of fsyncs.
    pub syncs: u64,
    /// Number of log entries written since the process started.
    pub entries: u64,
    /// Number of bytes written to the Raft logs since the process started.
    pub bytes: u64,
    /// Free disk space in bytes.
    pub free_bytes: u64,
    /// Whether the disk has less than [`crate::KvConfig::min_free_bytes`] free, so that commands are refused, or a
    /// write of the Raft log waits for space.
    pub disk_full: bool,
    /// Whether the disk has taken more than two seconds to write within the last ten seconds.
    pub slow_disk: bool,
    /// Whether this node uses no range until it has undone a mistaken recovery.
    pub in_quarantine: bool,
    /// Approximate memory that the storage engines use, in bytes.
    pub memory_bytes: u64,
    /// Approximate size of the data that is not in table files yet, in bytes.
    pub unflushed_bytes: u64,
    /// Error that has stopped the Raft log writer, if there is one.
    pub failure: Option<String>,
    /// Statistics of the replicas on this node.
    pub ranges: Vec<RangeStats>,
}

/// Statistics of a replica.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RangeStats {
    /// Name of the store that the range belongs to.
    pub store: &'static str,
    /// Range that the replica belongs to.
    pub range: RangeId,
    /// Id of the replica.
    pub replica: ReplicaId,
    /// Current Raft role of the replica.
    pub role: Role,
    /// Whether the replica is the leader, and a quorum answers it.
    pub leads: bool,
    /// Whether the replica has lost its quorum as the leader several times in the last seconds.
    pub is_unstable: bool,
    /// Current Raft term of the replica.
    pub term: u64,
    /// Leader that the replica knows, if any.
    pub leader: Option<ReplicaId>,
    /// Number of voters in the replica's Raft group.
    pub voters: usize,
    /// Index of the last entry in the replica's Raft log, or 0 if there is none.
    pub last_index: u64,
    /// Index of the last entry that the replica knows to be committed, or 0 if there is none.
    pub committed_index: u64,
    /// Index of the last entry that the replica has applied, or 0 if there is none.
    pub applied_index: u64,
    /// Index of the last entry that was purged from the replica's Raft log, or 0 if there is none.
    pub purged_index: u64,
    /// Total time that the replica has spent applying log entries since it was started.
    pub busy: Duration,
    /// Number of commands on this node that wait to be proposed to the range.
    pub waiting_commands: usize,
    /// Total size of the commands that wait to be proposed, in bytes.
    pub waiting_bytes: usize,
    /// Cause for which the replica has stopped: `older_copy` if its leader lacks committed entries, because a node runs
    /// on an older copy of its data, or else `error`. `None` while the replica works.
    pub stopped: Option<&'static str>,
    /// Reason why new data can't be stored through the replica now, if there is one.
    pub unready: Option<String>,
}
