//! Measures the free disk space, so that a node refuses new data before its disk is full.

use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Free space on a node's disk, measured now and then, and whether it is enough to store new data.
pub(crate) struct Space {
    probe: Probe,
    needed: u64,
    free: AtomicU64,
    full: AtomicBool,
    looked: Mutex<Option<Instant>>,
}

pub(crate) enum Probe {
    /// The free space of the file system that contains this directory.
    Disk(PathBuf),
    /// Free space that a test or simulation sets.
    #[cfg(any(test, feature = "sim"))]
    Said(std::sync::Arc<AtomicU64>),
}

const EVERY: Duration = Duration::from_millis(100);

impl Space {
    pub(crate) fn new(probe: Probe, needed: u64) -> Self {
        let space = Self {
            probe,
            needed,
            free: AtomicU64::new(u64::MAX),
            full: AtomicBool::new(false),
            looked: Mutex::new(None),
        };
        space.look();
        space
    }

    /// Returns the free disk space in bytes, as last measured.
    pub(crate) fn free(&self) -> u64 {
        self.free.load(Ordering::Relaxed)
    }

    /// Returns the free disk space, in bytes, below which commands are refused.
    pub(crate) fn needed(&self) -> u64 {
        self.needed
    }

    /// Checks whether commands are refused because the disk is full. Measures the space again at most every
    /// 100 ms.
    pub(crate) fn full(&self, now: Instant) -> bool {
        let due = self.looked.try_lock().is_some_and(|looked| looked.is_none_or(|at| now.duration_since(at) >= EVERY));
        if due {
            *self.looked.lock() = Some(now);
            self.look();
        }
        self.full.load(Ordering::Relaxed)
    }

    /// Measures the free disk space now. Returns whether it is too little to store new data.
    pub(crate) fn look(&self) -> bool {
        let free = match &self.probe {
            Probe::Disk(path) => match rustix::fs::statvfs(path) {
                Ok(stat) => stat.f_bavail.saturating_mul(stat.f_frsize),
                // A file system that can't report its free space does not count as full.
                Err(_) => u64::MAX,
            },
            #[cfg(any(test, feature = "sim"))]
            Probe::Said(free) => free.load(Ordering::Relaxed),
        };
        self.free.store(free, Ordering::Relaxed);
        let full = free < self.needed;
        if self.full.swap(full, Ordering::Relaxed) != full {
            if full {
                tracing::error!(
                    free,
                    needed = self.needed,
                    "the disk is full or nearly full: this node stores no new data until space is freed"
                );
            } else {
                tracing::info!(free, "the disk has space again, so this node stores new data");
            }
        }
        full
    }
}
