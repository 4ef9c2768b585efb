//! Writes the Raft logs from a task, for tests on tokio's paused clock. That clock would jump to the next timeout while
//! the tasks wait for the writer's thread.

#![cfg_attr(feature = "sim", allow(dead_code, reason = "a simulation has its own task"))]

use super::{Shared, gather, write};
use crate::engine::{Engine, MemEngine, Sync};
use crate::stats::KvObserver;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

pub(super) struct Task {
    engine: Arc<dyn Engine>,
    sync: Sync,
    observer: Arc<dyn KvObserver>,
    queued: Notify,
    /// Keeps the batches in order when another thread closes the writer.
    writing: Mutex<()>,
}

impl Task {
    fn write_all(&self, shared: &Shared) {
        let (_writing, mut jobs) = (self.writing.lock(), Vec::new());
        while !shared.queue.lock().jobs.is_empty() {
            let bytes = gather(&mut shared.queue.lock(), &mut jobs);
            write(shared, &*self.engine, self.sync, &*self.observer, &mut jobs, bytes);
        }
    }
}

/// Waits for 1 to 3 ms, so that the disks of a cluster finish their writes in varying order.
async fn disk_latency() {
    tokio::time::sleep(Duration::from_millis(1 + crate::random::random().unwrap() % 3)).await;
}

pub(super) fn start(shared: &Arc<Shared>, engine: Arc<dyn Engine>, sync: Sync, observer: Arc<dyn KvObserver>) {
    shared.task.get_or_init(|| Task { engine, sync, observer, queued: Notify::new(), writing: Mutex::default() });
    let shared = Arc::clone(shared);
    tokio::spawn(async move {
        let task = shared.task.get().unwrap();
        while !shared.queue.lock().closed {
            task.queued.notified().await;
            disk_latency().await;
            while task.engine.on_paused_clock().is_some_and(MemEngine::is_frozen) {
                disk_latency().await;
            }
            task.write_all(&shared);
        }
    });
}

pub(super) fn wake(shared: &Shared) {
    if let Some(task) = shared.task.get() {
        task.queued.notify_one();
    }
}

/// Writes the remaining changes of a closed writer, and ends its task. A test that fails while its disk is frozen must
/// not hang here.
pub(super) fn finish(shared: &Shared) {
    if let Some(task) = shared.task.get() {
        task.engine.on_paused_clock().unwrap().freeze(false);
        task.write_all(shared);
        task.queued.notify_one();
    }
}
