//! A storage engine in memory, for tests and simulations. They can make it fail, or lose unsynced writes.

use super::{Batch, Engine, Feed, Frozen, Sync};
use base_kv_api::testing::MemSpace;
use base_kv_api::{KvError, KvRead, KvSpace, Visit};
use bytes::Bytes;
use parking_lot::Mutex;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

/// Storage engine in memory. A test can make it fail, or lose unsynced writes.
#[derive(Default)]
pub(crate) struct MemEngine {
    state: Mutex<State>,
    frozen: std::sync::atomic::AtomicBool,
    /// Whether a write had to wait because the engine was frozen.
    held_up: std::sync::atomic::AtomicBool,
    #[cfg(test)]
    paused_clock: std::sync::atomic::AtomicBool,
}

#[derive(Default)]
struct State {
    now: Arc<MemSpace>,
    /// Old values with which a simulated crash undoes the batches that are not durable yet, oldest batch first.
    undo: Vec<Undo>,
    /// Number of writes that still succeed before the engine fails; `None` if no failure is planned.
    writes_left: Option<u64>,
    writes: u64,
    full: bool,
    lies: bool,
}

/// Old values of the keys that a batch has changed, in the order of its writes.
type Undo = Vec<(Bytes, Option<Bytes>)>;

impl MemEngine {
    /// Fills the simulated disk, or gives it space again.
    pub(crate) fn fill_up(&self, full: bool) {
        self.state.lock().full = full;
    }

    /// Simulates a power cut: unsynced writes are lost, and a failed engine works again.
    pub(crate) fn crash(&self) {
        self.crash_keeping(|_| 0);
    }

    /// Simulates a power cut like [`MemEngine::crash`], but keeps the oldest unsynced batches. `keep` gets the number
    /// of all unsynced batches and returns how many of them survive.
    pub(crate) fn crash_keeping(&self, keep: impl FnOnce(usize) -> usize) {
        let mut state = self.state.lock();
        let kept = keep(state.undo.len()).min(state.undo.len());
        let lost = state.undo.split_off(kept);
        state.undo.clear();
        state.writes_left = None;
        let now = Arc::make_mut(&mut state.now);
        for (key, value) in lost.into_iter().rev().flat_map(|batch| batch.into_iter().rev()) {
            match value {
                Some(value) => now.put(&key, &value),
                None => now.delete(&key),
            }
        }
    }

    /// Returns another engine with the same content.
    #[cfg(test)]
    pub(crate) fn copy(&self) -> Self {
        let now = Arc::clone(&self.state.lock().now);
        Self { state: Mutex::new(State { now, ..State::default() }), ..Self::default() }
    }

    /// Makes the disk lie from now on: even synced writes may be lost in a crash.
    #[cfg(feature = "sim")]
    pub(crate) fn lie(&self) {
        self.state.lock().lies = true;
    }

    /// Blocks all writes, or lets them continue.
    pub(crate) fn freeze(&self, frozen: bool) {
        self.frozen.store(frozen, std::sync::atomic::Ordering::Release);
    }

    pub(crate) fn is_frozen(&self) -> bool {
        self.frozen.load(std::sync::atomic::Ordering::Acquire)
    }

    /// Makes a task write the Raft logs in this engine, instead of a thread.
    #[cfg(test)]
    pub(crate) fn use_paused_clock(&self) {
        self.paused_clock.store(true, std::sync::atomic::Ordering::Release);
    }

    /// Checks whether a write had to wait because the engine was frozen.
    pub(crate) fn has_held_up(&self) -> bool {
        self.held_up.load(std::sync::atomic::Ordering::Acquire)
    }

    /// Makes a failed engine work again, without losing data.
    pub(crate) fn mend(&self) {
        self.state.lock().writes_left = None;
    }

    /// Lets the next `writes` batches and flushes succeed; after them, all fail without an effect.
    pub(crate) fn break_after(&self, writes: u64) {
        self.state.lock().writes_left = Some(writes);
    }

    /// Returns the number of successful batches and flushes.
    pub(crate) fn writes(&self) -> u64 {
        self.state.lock().writes
    }
}

impl State {
    fn count(&mut self, doing: &'static str) -> Result<(), KvError> {
        if self.full {
            return Err(KvError { doing, cause: "IO error: No space left on device".into() });
        }
        if let Some(left) = &mut self.writes_left {
            *left = left.checked_sub(1).ok_or_else(|| KvError { doing, cause: "input/output error".into() })?;
        }
        self.writes += 1;
        Ok(())
    }
}

struct Filling<'a> {
    space: &'a mut MemSpace,
    /// Old values of the keys that this batch has changed; `None` if no crash can undo the batch.
    undo: Option<Undo>,
}

impl Filling<'_> {
    fn remember(&mut self, key: &[u8]) {
        if let Some(undo) = &mut self.undo {
            let before = self.space.get(key).ok().flatten();
            undo.push((Bytes::copy_from_slice(key), before));
        }
    }
}

impl Batch for Filling<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.remember(key);
        self.space.put(key, value);
    }

    fn delete(&mut self, key: &[u8]) {
        self.remember(key);
        self.space.delete(key);
    }

    fn delete_range(&mut self, keys: Range<&[u8]>) {
        if let Some(undo) = &mut self.undo {
            // A scan in memory never fails.
            let _ = self.space.scan(keys.clone(), &mut |key, value| {
                undo.push((Bytes::copy_from_slice(key), Some(Bytes::copy_from_slice(value))));
                Visit::More
            });
        }
        self.space.delete_range(keys);
    }
}

impl Engine for MemEngine {
    fn write(&self, sync: Sync, fill: &mut dyn FnMut(&mut dyn Batch)) -> Result<(), KvError> {
        while self.is_frozen() {
            self.held_up.store(true, std::sync::atomic::Ordering::Release);
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        let mut state = self.state.lock();
        state.count("write")?;
        let durable = sync == Sync::Now && !state.lies;
        let undo = (!durable).then(Undo::new);
        let mut filling = Filling { space: Arc::make_mut(&mut state.now), undo };
        fill(&mut filling);
        match filling.undo {
            Some(undo) => state.undo.push(undo),
            None => state.undo.clear(),
        }
        Ok(())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.state.lock().now.get(key)
    }

    fn scan(&self, keys: Range<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), KvError> {
        let now = Arc::clone(&self.state.lock().now);
        now.scan(keys, visit)
    }

    fn freeze(&self) -> Frozen {
        Arc::<MemSpace>::clone(&self.state.lock().now)
    }

    fn flush(&self) -> Result<(), KvError> {
        let mut state = self.state.lock();
        state.count("flush")?;
        if !state.lies {
            state.undo.clear();
        }
        Ok(())
    }

    fn replace(&self, keys: Range<&[u8]>, _staging: &Path, _bytes: u64, feed: Feed<'_>) -> Result<(), KvError> {
        let mut pairs = Vec::new();
        feed(&mut |key, value| {
            pairs.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            Ok(())
        })?;
        self.write(Sync::Now, &mut |batch| {
            batch.delete_range(keys.clone());
            pairs.iter().for_each(|(key, value)| batch.put(key, value));
        })
    }

    fn size(&self, keys: Range<&[u8]>) -> u64 {
        let mut bytes = 0;
        // A scan in memory never fails.
        let _ = self.scan(keys, &mut |key, value| {
            bytes += (key.len() + value.len()) as u64;
            Visit::More
        });
        bytes
    }

    fn memory(&self) -> u64 {
        0
    }

    #[cfg(test)]
    fn on_paused_clock(&self) -> Option<&MemEngine> {
        self.paused_clock.load(std::sync::atomic::Ordering::Acquire).then_some(self)
    }
}
