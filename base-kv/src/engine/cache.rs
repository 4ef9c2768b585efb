//! RocksDB's block cache, which grows only under a load that profits from it.
//!
//! RocksDB fills any cache with every block that it reads, and never gives the memory back. Most blocks are read once:
//! at the start, for a snapshot, or to deliver a queue. Only commands that look up existing keys, such as updates of
//! retained messages, read the same blocks again and again. So only these lookups let the cache grow.

use rocksdb::Cache;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Capacity at the start, in bytes.
const FIRST: usize = 8 << 20;
/// Number of lookups after which a full cache grows by [`STEP`] bytes.
const LOOKUPS: usize = 1024;
const STEP: usize = 2 << 20;

pub(super) struct GrowingCache {
    pub(super) blocks: Cache,
    capacity: AtomicUsize,
    capacity_max: usize,
    lookups: AtomicUsize,
}

impl GrowingCache {
    pub(super) fn new(capacity_max: usize) -> Self {
        let capacity = capacity_max.min(FIRST);
        Self { blocks: Cache::new_lru_cache(capacity), capacity: capacity.into(), capacity_max, lookups: 0.into() }
    }

    /// Records that a command has looked up an existing key.
    pub(super) fn looked_up(&self) {
        if !self.lookups.fetch_add(1, Ordering::Relaxed).is_multiple_of(LOOKUPS) {
            return;
        }
        let capacity = self.capacity.load(Ordering::Relaxed);
        // The shards of the cache fill unevenly, so it evicts blocks before it is quite full.
        if capacity < self.capacity_max && self.blocks.get_usage() > capacity - capacity / 8 {
            let larger = self.capacity_max.min(capacity + STEP);
            self.capacity.store(larger, Ordering::Relaxed);
            self.blocks.clone().set_capacity(larger);
        }
    }
}
