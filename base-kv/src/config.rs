//! Settings of a node's key-value store.

pub use base_kv_api::{AckPolicy, Durability};
use std::path::PathBuf;
use std::time::Duration;

/// Settings of a node's key-value store.
#[derive(Clone, Debug)]
pub struct KvConfig {
    /// Directory for all files of the store; it is created if it does not exist.
    pub data_dir: PathBuf,
    /// Failures that an acknowledged command survives.
    pub durability: Durability,
    /// Voters that must have a command on disk before it is acknowledged.
    pub ack_policy: AckPolicy,
    /// Free disk space, in bytes, below which the node refuses new commands. This reserve keeps RocksDB from ever
    /// hitting a full disk, so the node stores new data again automatically once there is space. Commands that delete
    /// data (`RangeClient::mutate_from_reserve`) may use half of the reserve. Default 64 MiB.
    pub min_free_bytes: u64,
    /// Disk usage in percent from which on the node refuses messages. A snapshot from a leader stops before it is
    /// reached. Default 100: only [`KvConfig::min_free_bytes`] counts.
    pub refuse_percent: u8,
    /// Maximum number of commands that wait to be proposed, per range. Default 65,536.
    pub queue_commands: usize,
    /// Maximum total size of the commands that wait to be proposed, in bytes. The ranges of a store share this limit:
    /// each may always use an equal part, and more while all of them together stay below the limit. Default 8 MiB.
    pub queue_bytes: usize,
    /// Maximum size of a command, in bytes. Default 4 MiB.
    pub command_bytes: usize,
    /// Size of the largest value that fits into each command that may move it, in bytes. If it is lower than in the
    /// last run, the host refuses to open a directory with larger values. Default 3 MiB.
    pub value_bytes: usize,
    /// Maximum number of commands in one log entry. Default 4,096.
    pub entry_commands: usize,
    /// Size at which a log entry takes no further commands, in bytes. Default 1 MiB.
    pub entry_bytes: usize,
    /// Maximum number of log entries that this node has proposed to a range and that have no outcome yet, while it
    /// leads the range itself. Default 2: the disk syncs one entry while commands are gathered for the next.
    pub entries_in_flight: usize,
    /// Maximum number of log entries that this node has sent to the leader of a range on another node and that have no
    /// outcome yet. Default 4.
    pub forwards_in_flight: usize,
    /// Time limit for a command. If it could not be sent by then, it fails with `NoLeader`; if it was sent but has no
    /// outcome, it fails with `Unknown`. Default 8 s.
    pub deadline: Duration,
    /// Interval at which a leader sends heartbeats to its followers. Default 125 ms.
    pub heartbeat: Duration,
    /// Shortest and longest election timeout. A follower starts an election if it receives nothing from a leader for a
    /// random time between the two. The shortest timeout, less one heartbeat interval, is also the lease of a leader:
    /// for this long after a Raft message from the leader, a voter votes for no other candidate. Default 500 to 800 ms.
    pub election: (Duration, Duration),
    /// Time for which voters that have crashed, and now form a majority again, wait for the other voters before they
    /// elect a leader. An operator may have continued the range without the crashed voters, with `hermod recover`, and
    /// only the missing voters know. The voters don't wait if one of them has run all the time, or was shut down
    /// normally. Default 60 s.
    pub wait_for_voters: Duration,
    /// Total size of log entries, in bytes, after which a range flushes its data and purges its Raft log. The ranges of
    /// a store share this limit. Together with [`KvConfig::log_entries`] it limits how much a restart replays. With
    /// more than one replica, the Raft log keeps up to twice this amount, so that followers that were away can catch up
    /// from it, and more while one is away from a large range (`range/purge.rs`). Default 64 MiB.
    pub log_bytes: u64,
    /// Number of log entries after which a range flushes its data and purges its Raft log. The ranges of a store share
    /// this limit. Default 100,000.
    pub log_entries: u64,
    /// Total size of deleted values, in bytes, after which a range flushes its data, so that RocksDB frees their disk
    /// space. The ranges of a store share this limit. Default 32 MiB.
    pub deleted_bytes: u64,
    /// Approximate size of the applied writes that a range keeps in memory before RocksDB gets them, in bytes. The
    /// ranges of a store share this limit. A crash loses none of them, because the Raft log has them. A key that is
    /// deleted before then, such as a message that its subscriber takes at once, is never written to the data files.
    /// Default 1 MiB.
    pub unwritten_bytes: usize,
    /// Maximum total size of the archived replicas on this node, in bytes. An archived replica was replaced by other
    /// data, for example after a recovery from a lost majority, and its own data is set aside on disk in case an
    /// operator needs it. The oldest archived replicas are deleted first, but the latest one of each range is kept
    /// until [`KvConfig::archive_age`]. Default 10 GiB.
    pub archive_bytes: u64,
    /// Maximum time for which the data of a replica is kept on disk after other data has replaced it. Default 30 days.
    pub archive_age: Duration,
    /// Size of a RocksDB memtable for the data, in bytes; up to three exist at a time. Default 8 MiB.
    pub memtable_bytes: usize,
    /// Size to which the RocksDB block cache for the data may grow, in bytes (`engine/cache.rs`). The operating system
    /// caches the files as well. Default 8 MiB.
    pub cache_bytes: usize,
    /// Maximum number of flushes and compactions of the data that run at the same time. Default 2.
    pub background_jobs: u8,
}

/// The default of [`KvConfig::heartbeat`].
const HEARTBEAT: Duration = Duration::from_millis(125);

impl KvConfig {
    /// Returns the settings for nodes that are farther apart: heartbeat interval, election timeouts and all other times
    /// that replicas wait for each other are multiplied by `factor`.
    #[must_use]
    pub fn stretched(self, factor: u32) -> Self {
        let (least, most) = self.election;
        Self { heartbeat: self.heartbeat * factor, election: (least * factor, most * factor), ..self }
    }

    /// Returns the settings for a machine with this many CPU cores, on which the memtables and the cache for the data
    /// may take `memory` bytes together. They get at least 32 MiB.
    #[must_use]
    pub fn sized(self, memory: u64, cores: usize) -> Self {
        let memory = usize::try_from(memory).unwrap_or(usize::MAX).max(32 << 20);
        // Any load fills the memtables, so they stay small. `log_bytes` would cause a flush before larger ones are
        // full.
        let memtable_bytes = (memory / 256).clamp(8 << 20, 32 << 20);
        // RocksDB runs more than one compaction only if it falls behind.
        let background_jobs = (cores / 2).clamp(2, 8) as u8;
        Self { memtable_bytes, cache_bytes: memory - 3 * memtable_bytes, background_jobs, ..self }
    }

    /// Returns the lease of a leader: for this time after its last message, a voter votes for no other candidate.
    pub(crate) fn lease(&self) -> Duration {
        self.election.0.saturating_sub(self.heartbeat)
    }

    /// Adapts a time that replicas wait for each other to the configured heartbeat interval. `time` is right for the
    /// default interval. If the configured interval is longer, the result is longer in proportion.
    pub(crate) fn stretch(&self, time: Duration) -> Duration {
        time.mul_f64((self.heartbeat.as_secs_f64() / HEARTBEAT.as_secs_f64()).max(1.0))
    }
}

impl Default for KvConfig {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::from("./data"),
            durability: Durability::Fsync,
            ack_policy: AckPolicy::Majority,
            min_free_bytes: 64 << 20,
            refuse_percent: 100,
            queue_commands: 65_536,
            queue_bytes: 8 << 20,
            command_bytes: 4 << 20,
            value_bytes: 3 << 20,
            entry_commands: 4_096,
            entry_bytes: 1 << 20,
            entries_in_flight: 2,
            forwards_in_flight: 4,
            deadline: Duration::from_secs(8),
            heartbeat: HEARTBEAT,
            election: (Duration::from_millis(500), Duration::from_millis(800)),
            wait_for_voters: Duration::from_secs(60),
            log_bytes: 64 << 20,
            log_entries: 100_000,
            deleted_bytes: 32 << 20,
            unwritten_bytes: 1 << 20,
            archive_bytes: 10 << 30,
            archive_age: Duration::from_secs(30 * 24 * 3600),
            memtable_bytes: 8 << 20,
            cache_bytes: 8 << 20,
            background_jobs: 2,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_engine_is_sized_from_its_memory_and_the_cores() {
        let sized = |mib: u64, cores| {
            let config = KvConfig::default().sized(mib << 20, cores);
            (config.memtable_bytes >> 20, config.cache_bytes >> 20, config.background_jobs)
        };
        assert_eq!(sized(0, 1), (8, 8, 2));
        assert_eq!(sized(1024, 8), (8, 1000, 4));
        assert_eq!(sized(16_384, 64), (32, 16_288, 8));
    }
}
