//! Writes the Raft logs of all replicas of a node, with one fsync for all waiting changes.

#[cfg(test)]
mod paused;

use super::Entry;
use super::codec::membership_bytes;
use super::keys::{Slot, entries_end, entry_key, entry_start, slot_span};
use crate::engine::{Batch, Engine, NO_SPACE_WAIT, Sync, is_no_space};
use crate::stats::KvObserver;
use base_kv_api::KvError;
use openraft::EntryPayload;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
#[cfg(not(feature = "sim"))]
use std::thread::JoinHandle;
use std::time::Instant;

/// Writer of the Raft logs of all replicas of a node. A single thread takes all waiting changes, writes them as one
/// batch with one fsync, and only then reports that they are done.
///
/// After its first error, the writer refuses all later changes with the same error. It never repeats a write that
/// failed to reach the disk, because a later fsync that succeeds would prove nothing. A full disk is the only
/// exception: nothing was written then, so the writer waits for space.
///
/// The queue of the writer needs no limit, because its callers have limits. Each node has a few entries in flight to a
/// range (`KvConfig::entries_in_flight`). A leader has a limited number of bytes in flight to each follower. A replica
/// waits for each vote and each truncation to be written.
pub(crate) struct LogWriter {
    shared: Arc<Shared>,
    #[cfg(not(feature = "sim"))]
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// Change to the database with the Raft logs. Changes that are submitted together are written either all or not at all.
pub(crate) enum Change {
    /// Appends entries to the Raft log of a replica.
    Append(Slot, Vec<Entry>),
    /// Sets a key of a replica.
    Put([u8; 9], Vec<u8>),
    /// Deletes a key of a replica.
    Delete([u8; 9]),
    /// Deletes the log entries of a replica from this index on.
    Truncate(Slot, u64),
    /// Deletes the log entries of a replica up to this index.
    Purge(Slot, u64),
    /// Deletes all keys of a replica: its Raft log, its vote and its records.
    Forget(Slot),
}

type Done = Box<dyn FnOnce(Result<(), KvError>) + Send>;

struct Job {
    changes: Vec<Change>,
    bytes: usize,
    /// Whether the changes must be on disk before `done` is called. Otherwise they need only survive a crash of the
    /// process.
    synced: bool,
    done: Done,
}

#[derive(Default)]
struct Shared {
    #[cfg(test)]
    task: std::sync::OnceLock<paused::Task>,
    queue: Mutex<Queue>,
    #[cfg(not(feature = "sim"))]
    work: parking_lot::Condvar,
    #[cfg(feature = "sim")]
    work: tokio::sync::Notify,
    totals: Totals,
    lacks_space: AtomicBool,
}

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    /// Whether the writer waits for changes that need an fsync. It will find all others without being woken.
    wants_synced: bool,
    closed: bool,
    failed: Option<KvError>,
}

/// Counters of the Raft log writer. All except `waiting` count since the process started.
#[derive(Default)]
pub(crate) struct Totals {
    pub(crate) syncs: AtomicU64,
    pub(crate) entries: AtomicU64,
    pub(crate) bytes: AtomicU64,
    /// Number of submissions that wait to be written or are being written.
    pub(crate) waiting: AtomicU64,
}

/// Size in bytes at which a batch takes no further changes.
const BATCH_BYTES: usize = 4 << 20;

/// Time after a write for which changes that need no fsync wait for one that does, so that a single write contains all
/// of them. After each log entry, a replica writes that the entry was committed, and usually the next entry follows
/// soon.
#[cfg(not(feature = "sim"))]
const UNSYNCED_WAIT: std::time::Duration = std::time::Duration::from_millis(5);

impl LogWriter {
    #[cfg(not(feature = "sim"))]
    pub(crate) fn start(engine: Arc<dyn Engine>, sync: Sync, observer: Arc<dyn KvObserver>) -> std::io::Result<Self> {
        let shared = Arc::<Shared>::default();
        #[cfg(test)]
        if engine.on_paused_clock().is_some() {
            paused::start(&shared, engine, sync, observer);
            return Ok(Self { shared, thread: Mutex::default() });
        }
        let mine = Arc::clone(&shared);
        let thread = base_task::critical("Raft log writer")
            .spawn_thread("kv-log", move || run(&mine, &*engine, sync, &*observer))?;
        Ok(Self { shared, thread: Mutex::new(Some(thread)) })
    }

    /// Starts the writer as a task for a simulation, in which time passes while the disk syncs.
    #[cfg(feature = "sim")]
    pub(crate) fn start(engine: Arc<dyn Engine>, sync: Sync, observer: Arc<dyn KvObserver>) -> std::io::Result<Self> {
        let shared = Arc::<Shared>::default();
        let mine = Arc::clone(&shared);
        base_task::critical("Raft log writer").long_lived().spawn(async move {
            let mut jobs = Vec::new();
            loop {
                let bytes = gather(&mut mine.queue.lock(), &mut jobs);
                if jobs.is_empty() {
                    if mine.queue.lock().closed {
                        return;
                    }
                    mine.work.notified().await;
                    continue;
                }
                if jobs.iter().any(|job| job.synced) {
                    tokio::time::sleep(crate::sim::sync_takes()).await;
                }
                write(&mine, &*engine, sync, &*observer, &mut jobs, bytes);
            }
        });
        Ok(Self { shared })
    }

    /// Queues changes to the Raft logs. `done` is called on the writer's thread, or on the caller's if the writer no
    /// longer works.
    pub(crate) fn submit(&self, changes: Vec<Change>, done: impl FnOnce(Result<(), KvError>) + Send + 'static) {
        self.queue(changes, true, done);
    }

    /// Queues a change that survives a crash of the process, but costs no fsync. A power cut can undo it.
    pub(crate) fn submit_unsynced(&self, change: Change, done: impl FnOnce(Result<(), KvError>) + Send + 'static) {
        self.queue(vec![change], false, done);
    }

    fn queue(&self, changes: Vec<Change>, synced: bool, done: impl FnOnce(Result<(), KvError>) + Send + 'static) {
        let bytes = changes.iter().map(Change::cost).sum();
        let refused = {
            let mut queue = self.shared.queue.lock();
            match &queue.failed {
                Some(error) => error.clone(),
                None if queue.closed => KvError { doing: "write the Raft log", cause: "the node is stopping".into() },
                None => {
                    queue.jobs.push_back(Job { changes, bytes, synced, done: Box::new(done) });
                    let must_wake = synced || !queue.wants_synced;
                    drop(queue);
                    self.shared.totals.waiting.fetch_add(1, Ordering::Relaxed);
                    #[cfg(test)]
                    paused::wake(&self.shared);
                    if must_wake {
                        self.shared.work.notify_one();
                    }
                    return;
                }
            }
        };
        done(Err(refused));
    }

    /// Writes changes to the Raft logs, and waits until they are on disk.
    pub(crate) async fn write(&self, changes: Vec<Change>) -> Result<(), KvError> {
        let (tx, rx) = tokio::sync::oneshot::channel();
        self.submit(changes, move |result| {
            // The caller may have stopped waiting, and then needs no result.
            let _ = tx.send(result);
        });
        rx.await.unwrap_or_else(|_| Err(KvError { doing: "write the Raft log", cause: "its thread has ended".into() }))
    }

    pub(crate) fn totals(&self) -> &Totals {
        &self.shared.totals
    }

    /// Returns whether the current write has failed on a full disk, and is being repeated.
    pub(crate) fn lacks_space(&self) -> bool {
        self.shared.lacks_space.load(Ordering::Relaxed)
    }

    /// Returns the error that has stopped the Raft log writer, if there is one.
    pub(crate) fn failure(&self) -> Option<String> {
        self.shared.queue.lock().failed.as_ref().map(ToString::to_string)
    }

    /// Writes all waiting changes, then ends the thread.
    pub(crate) fn close(&self) {
        self.shared.queue.lock().closed = true;
        #[cfg(test)]
        paused::finish(&self.shared);
        self.shared.work.notify_one();
        #[cfg(not(feature = "sim"))]
        if let Some(thread) = self.thread.lock().take()
            && thread.join().is_err()
        {
            tracing::error!(
                "the thread that writes the Raft logs of this node has panicked, so log entries that waited for it are not on disk"
            );
        }
    }
}

impl Drop for LogWriter {
    fn drop(&mut self) {
        self.close();
    }
}

#[cfg(not(feature = "sim"))]
fn run(shared: &Shared, engine: &dyn Engine, sync: Sync, observer: &dyn KvObserver) {
    let mut jobs = Vec::new();
    loop {
        let bytes = {
            let mut queue = shared.queue.lock();
            wait_for_synced(&shared.work, &mut queue);
            while queue.jobs.is_empty() {
                if queue.closed {
                    return;
                }
                shared.work.wait(&mut queue);
            }
            gather(&mut queue, &mut jobs)
        };
        write(shared, engine, sync, observer, &mut jobs, bytes);
    }
}

/// Waits for [`UNSYNCED_WAIT`], or until a change needs an fsync.
#[cfg(not(feature = "sim"))]
fn wait_for_synced(work: &parking_lot::Condvar, queue: &mut parking_lot::MutexGuard<'_, Queue>) {
    let until = Instant::now() + UNSYNCED_WAIT;
    queue.wants_synced = true;
    while !queue.closed && !queue.jobs.iter().any(|job| job.synced) && !work.wait_until(queue, until).timed_out() {}
    queue.wants_synced = false;
}

/// Takes the queued changes that fit into one batch, and returns their size in bytes.
fn gather(queue: &mut Queue, jobs: &mut Vec<Job>) -> usize {
    let mut bytes = 0;
    while let Some(job) = queue.jobs.pop_front() {
        bytes += job.bytes;
        jobs.push(job);
        if bytes >= BATCH_BYTES {
            break;
        }
    }
    bytes
}

/// Writes a batch of changes, and reports the result to everyone who submitted one.
fn write(
    shared: &Shared,
    engine: &dyn Engine,
    sync: Sync,
    observer: &dyn KvObserver,
    jobs: &mut Vec<Job>,
    bytes: usize,
) {
    let started = Instant::now();
    let synced = jobs.iter().any(|job| job.synced);
    let sync = if synced { sync } else { Sync::Os };
    let mut entries = 0;
    let result = loop {
        let result = engine.write(sync, &mut |batch| {
            batch.reserve(bytes);
            entries = jobs.iter().flat_map(|job| &job.changes).map(|change| change.fill(batch)).sum();
        });
        match result {
            Err(error) if is_no_space(&error) && !shared.queue.lock().closed => {
                // Log this once, because the log file may be on the full disk.
                if !shared.lacks_space.swap(true, Ordering::Relaxed) {
                    tracing::error!(
                        "can't write the Raft logs of this node, because the disk is full; waiting until space is freed"
                    );
                }
                std::thread::sleep(NO_SPACE_WAIT);
            }
            result => break result,
        }
    };
    shared.lacks_space.store(false, Ordering::Relaxed);
    match &result {
        Ok(()) if !synced => {}
        Ok(()) => {
            shared.totals.syncs.fetch_add(1, Ordering::Relaxed);
            shared.totals.entries.fetch_add(entries, Ordering::Relaxed);
            shared.totals.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
            observer.synced(started.elapsed(), entries, bytes as u64);
        }
        Err(error) => {
            tracing::error!(%error, "can't write the Raft logs of this node, so all its replicas stop; check the disk, then restart the node");
            let mut queue = shared.queue.lock();
            queue.failed = Some(error.clone());
            jobs.extend(queue.jobs.drain(..));
        }
    }
    shared.totals.waiting.fetch_sub(jobs.len() as u64, Ordering::Relaxed);
    for job in jobs.drain(..) {
        (job.done)(result.clone());
    }
}

pub(super) const BLANK: u8 = 0;
pub(super) const NORMAL: u8 = 1;
pub(super) const MEMBERSHIP: u8 = 2;

impl Change {
    fn cost(&self) -> usize {
        match self {
            Self::Append(_, entries) => entries.iter().map(entry_cost).sum(),
            _ => 32,
        }
    }

    /// Adds this change to a batch, and returns the number of log entries in the change.
    fn fill(&self, batch: &mut dyn Batch) -> u64 {
        match self {
            Self::Append(slot, entries) => {
                for entry in entries {
                    let key = |kind| entry_key(*slot, &entry.log_id, kind);
                    match &entry.payload {
                        EntryPayload::Blank => batch.put(&key(BLANK), b""),
                        EntryPayload::Normal(proposal) => batch.put(&key(NORMAL), &proposal.0),
                        EntryPayload::Membership(m) => batch.put(&key(MEMBERSHIP), &membership_bytes(m)),
                    }
                }
                return entries.len() as u64;
            }
            Self::Put(key, value) => batch.put(key, value),
            Self::Delete(key) => batch.delete(key),
            Self::Truncate(slot, from) => batch.delete_range(&entry_start(*slot, *from)..&entries_end(*slot)),
            Self::Forget(slot) => {
                let span = slot_span(*slot);
                batch.delete_range(&span.start..&span.end);
            }
            Self::Purge(slot, upto) => batch.delete_range(&entry_start(*slot, 0)..&entry_start(*slot, upto + 1)),
        }
        0
    }
}

/// Returns the approximate size of an entry in the Raft log, in bytes.
pub(crate) fn entry_cost(entry: &Entry) -> usize {
    64 + match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.0.len(),
        _ => 0,
    }
}
