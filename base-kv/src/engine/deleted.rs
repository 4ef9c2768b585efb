//! Frees the disk space of deleted data.
//!
//! RocksDB does not remove deleted keys from its table files at once. It writes a mark for each (a tombstone), and
//! drops the data when it next merges the files that contain both (a compaction). Without new writes to the same keys,
//! that never happens. So this module counts the deleted data, and compacts the keys around it when there is enough.
//!
//! Enough is 32 MiB, and a quarter of the data between the first and the last deleted key, so that the cost is in
//! proportion to the space that is freed. RocksDB's own triggers don't know that proportion:
//! `CompactOnDeletionCollector` counts keys and misses deleted ranges, periodic compaction rewrites everything, and
//! `DeleteFilesInRange` needs files without any other queue.

use parking_lot::Mutex;
use rocksdb::{CompactOptions, DB};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// Size of deleted data, in bytes, from which on it is worth a compaction.
const WORTHWHILE: u64 = 32 << 20;

/// Maximum ratio of the data that a compaction reads to the deleted data in it. The rest has to be written again.
const READ_MAX: u64 = 4;

/// Pause before the disk space is freed again after a failure, or while the disk has no room for a compaction.
const AGAIN: Duration = Duration::from_secs(10);

/// Length of the part that keys of the same kind have in common, in bytes: the number of the replica, a mark for the
/// keys of its state machine, and the first byte of the state machine's own key.
const KIND: usize = 10;

/// Deleted keys since the last compaction.
#[derive(Default)]
pub(super) struct Deleted {
    /// Size of the deleted values in bytes.
    pub(super) bytes: u64,
    /// First and last deleted key of each kind.
    spans: BTreeMap<Vec<u8>, (Vec<u8>, Vec<u8>)>,
}

impl Deleted {
    /// Adds the deleted keys from `first` to `last`.
    pub(super) fn add(&mut self, first: &[u8], last: &[u8]) {
        let kind = &first[..first.len().min(KIND)];
        let Some((start, end)) = self.spans.get_mut(kind) else {
            self.spans.insert(kind.to_owned(), (first.to_owned(), last.to_owned()));
            return;
        };
        if first < &start[..] {
            first.clone_into(start);
        }
        if last > &end[..] {
            last.clone_into(end);
        }
    }

    /// Adds the keys of other kinds that were written together with the deletions: a deleted value may be replaced by a
    /// short one, such as the tombstone of a retained message.
    pub(super) fn add_other_kinds(&mut self, written: Self) {
        for (kind, span) in written.spans {
            self.spans.entry(kind).or_insert(span);
        }
    }

    /// Returns the size on disk of all keys between the deleted ones, in bytes.
    pub(super) fn size(&self, db: &DB) -> u64 {
        let ranges: Vec<_> = self.spans.values().map(|(first, last)| rocksdb::Range::new(first, last)).collect();
        if ranges.is_empty() { 0 } else { db.get_approximate_sizes(&ranges).iter().sum() }
    }

    fn absorb(&mut self, later: &Self) {
        self.bytes += later.bytes;
        later.spans.values().for_each(|(first, last)| self.add(first, last));
    }
}

/// Counts the deleted data of a database, and compacts the keys around it on a thread of its own.
pub(super) struct Compactor {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

struct Shared {
    db: Arc<DB>,
    deleted: Mutex<Deleted>,
    stopping: AtomicBool,
}

/// Next step of the thread.
enum Step {
    Compact(Deleted),
    /// The disk has no room for the data that a compaction writes again.
    Wait,
    End,
}

impl Compactor {
    pub(super) fn new(db: Arc<DB>) -> Self {
        let shared = Shared { db, deleted: Mutex::default(), stopping: AtomicBool::new(false) };
        Self { shared: Arc::new(shared), thread: Mutex::default() }
    }

    /// Records keys that a batch has deleted.
    pub(super) fn record(&self, deleted: &Deleted) {
        if deleted.bytes > 0 {
            self.shared.deleted.lock().absorb(deleted);
        }
    }

    /// Starts to free the disk space of the deleted data, if there is enough of it. Call this when the deletions are in
    /// table files.
    pub(super) fn free(&self) {
        if self.shared.deleted.lock().bytes < WORTHWHILE {
            return;
        }
        let mut thread = self.thread.lock();
        if thread.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return;
        }
        let shared = Arc::clone(&self.shared);
        match base_task::critical("compaction").spawn_thread("kv-compact", move || shared.run()) {
            Ok(started) => *thread = Some(started),
            Err(error) => {
                tracing::warn!(%error, "the disk space of deleted data is not freed yet: the thread for it can't be started");
            }
        }
    }

    #[cfg(test)]
    pub(super) fn wait(&self) {
        if let Some(thread) = self.thread.lock().take() {
            thread.join().unwrap();
        }
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        if let Some(thread) = self.thread.get_mut().take_if(|thread| !thread.is_finished()) {
            self.shared.stopping.store(true, Ordering::Release);
            self.shared.db.cancel_all_background_work(false);
            thread.thread().unpark();
            // A panic of the thread was already reported.
            drop(thread.join());
        }
    }
}

impl Shared {
    fn run(&self) {
        while !self.stopping.load(Ordering::Acquire) {
            let step = self.next(&mut self.deleted.lock());
            let is_done = match step {
                Step::End => return,
                Step::Wait => false,
                Step::Compact(deleted) => {
                    let is_done = self.compact(&deleted);
                    if !is_done {
                        self.deleted.lock().absorb(&deleted);
                    }
                    is_done
                }
            };
            if !is_done {
                std::thread::park_timeout(AGAIN);
            }
        }
    }

    fn next(&self, deleted: &mut Deleted) -> Step {
        let size = deleted.size(&self.db);
        if deleted.bytes < WORTHWHILE || deleted.bytes.saturating_mul(READ_MAX) < size {
            return Step::End;
        }
        // A full disk would stop all writers.
        let free = rustix::fs::statvfs(self.db.path()).map_or(u64::MAX, |disk| disk.f_bavail * disk.f_frsize);
        if size.saturating_sub(deleted.bytes) > free / 2 {
            return Step::Wait;
        }
        Step::Compact(std::mem::take(deleted))
    }

    /// Compacts the keys around the deleted data. Returns false if that failed.
    fn compact(&self, deleted: &Deleted) -> bool {
        let errors = || self.db.property_int_value("rocksdb.background-errors").ok().flatten();
        let before = errors();
        let mut options = CompactOptions::default();
        // Otherwise RocksDB would pause its own compactions, and writers would have to wait for them.
        options.set_exclusive_manual_compaction(false);
        for (first, last) in deleted.spans.values() {
            self.db.compact_range_opt(Some(first), Some(last), &options);
        }
        errors() == before
    }
}
