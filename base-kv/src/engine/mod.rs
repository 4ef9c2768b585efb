//! Storage engines: one trait, with an implementation on RocksDB and one in memory, and a test suite for both.

mod cache;
#[cfg(test)]
pub(crate) mod crash;
mod deleted;
mod manifest;
#[cfg(any(test, feature = "sim"))]
#[cfg_attr(not(test), allow(dead_code, reason = "tests use more of it than simulations"))]
mod mem;
mod rocks;
#[cfg(test)]
mod suite;
mod tables;
mod wal;

#[cfg(any(test, feature = "sim"))]
pub(crate) use mem::MemEngine;
pub(crate) use rocks::{LogTuning, RocksEngine, RocksOptions};

use base_kv_api::{KvError, KvRead, Visit};
use bytes::Bytes;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Reason why a RocksDB database can't be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EngineError {
    /// Files of the database are missing or damaged, so acknowledged data may be missing.
    #[error("{} {why}", file.display())]
    Damaged { file: PathBuf, why: String },
    #[error(transparent)]
    Failed(#[from] KvError),
}

/// Failures that a write survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sync {
    /// The write survives a power cut as soon as `write` has returned.
    Now,
    /// The write survives a crash of the process, but not a power cut, as soon as `write` has returned.
    Os,
    /// The write survives no failure before the next `flush`.
    Never,
}

/// Key-value database with atomic batches. A node has two of them: one with the Raft logs of its replicas, and one with
/// their data.
///
/// They are two RocksDB instances, not two column families of one. The writes of an instance queue behind each other,
/// so applying entries, which only changes memory, would have to wait for the fsync of the next log entries.
pub(crate) trait Engine: Send + core::marker::Sync + 'static {
    /// Writes the changes that `fill` adds to a batch, in their order, either all or none.
    fn write(&self, sync: Sync, fill: &mut dyn FnMut(&mut dyn Batch)) -> Result<(), KvError>;

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError>;

    fn scan(&self, keys: Range<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), KvError>;

    /// Returns a snapshot, which shows no later writes. It must be dropped before the engine.
    fn freeze(&self) -> Frozen;

    /// Lets `with` read a snapshot: it sees no later writes, however long it takes.
    fn view(&self, with: &mut dyn FnMut(&dyn KvRead) -> Result<(), KvError>) -> Result<(), KvError> {
        with(&*self.freeze())
    }

    /// Makes all earlier writes durable. Also starts to free the disk space of deleted data if there is a lot of it.
    fn flush(&self) -> Result<(), KvError>;

    /// Replaces all keys of `[start, end)` by the pairs that `feed` supplies in key order. `staging` is an empty
    /// directory for temporary files. Readers see either all old pairs or all new ones, and so does the next start
    /// after a crash. The new pairs take about `bytes` on disk, and are durable when the call returns.
    fn replace(&self, keys: Range<&[u8]>, staging: &Path, bytes: u64, feed: Feed<'_>) -> Result<(), KvError>;

    /// Returns the approximate size of these keys on disk, in bytes. Data that is still in memory does not count.
    fn size(&self, keys: Range<&[u8]>) -> u64;

    /// Returns the factor by which all data on disk would be larger without compression. Blocks.
    fn compression_ratio(&self) -> f64 {
        1.0
    }

    /// Returns the approximate size of the data that [`Engine::size`] leaves out, in bytes.
    fn unflushed(&self) -> u64 {
        0
    }

    /// Returns the approximate memory use of the engine, in bytes.
    fn memory(&self) -> u64;

    /// Returns this engine if it belongs to a test that runs on tokio's paused clock.
    #[cfg(test)]
    fn on_paused_clock(&self) -> Option<&MemEngine> {
        None
    }
}

/// Content of an engine at one moment.
pub(crate) type Frozen = Arc<dyn KvRead + Send + core::marker::Sync>;

/// Checks whether a write failed because the disk was full. Such a write changed nothing and can be repeated. After a
/// failed fsync, in contrast, it is unknown what is on disk.
pub(crate) fn is_no_space(error: &KvError) -> bool {
    error.cause.contains("No space left on device")
}

/// Waiting time before a write that failed on a full disk is repeated.
pub(crate) const NO_SPACE_WAIT: std::time::Duration = std::time::Duration::from_millis(200);

/// Function that passes key-value pairs to a sink, in key order. An error on either side ends it.
pub(crate) type Feed<'a> =
    &'a mut dyn FnMut(&mut dyn FnMut(&[u8], &[u8]) -> Result<(), KvError>) -> Result<(), KvError>;

/// Batch of changes that is being filled.
pub(crate) trait Batch {
    /// Makes room for about this many bytes, so that the batch need not be copied while it grows. Must be called before
    /// the first change is added.
    fn reserve(&mut self, bytes: usize) {
        let _ = bytes;
    }
    fn put(&mut self, key: &[u8], value: &[u8]);
    fn delete(&mut self, key: &[u8]);
    fn delete_range(&mut self, keys: Range<&[u8]>);
    /// Reports the size in bytes of the values that the batch deletes or replaces. Call this before [`Batch::put`].
    fn freed(&mut self, bytes: u64) {
        let _ = bytes;
    }
}
