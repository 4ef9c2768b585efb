//! Measures the free disk space, so that a node refuses new data before its disk is full.

use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Free space on a node's disk, measured now and then, and whether it is enough to store new data.
pub(crate) struct Space {
    probe: Probe,
    needed: u64,
    /// See [`crate::KvConfig::refuse_percent`].
    refuse_percent: u8,
    /// Used and free space together, in bytes.
    total: AtomicU64,
    /// Sum of all [`Reservation`]s.
    reserved: Mutex<u64>,
    free: AtomicU64,
    full: AtomicBool,
    looked: Mutex<Option<Instant>>,
}

pub(crate) enum Probe {
    /// The free space of the file system that contains this directory.
    Disk(PathBuf),
    /// Free space that a test or simulation sets.
    #[cfg(any(test, feature = "sim"))]
    Said(Arc<AtomicU64>),
}

/// Disk space that a copy will need later. Other copies leave it free until this value is dropped.
pub(crate) struct Reservation {
    space: Arc<Space>,
    bytes: u64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        *self.space.reserved.lock() -= self.bytes;
    }
}

const EVERY: Duration = Duration::from_millis(100);

impl Space {
    pub(crate) fn new(probe: Probe, needed: u64) -> Self {
        let space = Self {
            probe,
            needed,
            refuse_percent: 100,
            total: AtomicU64::new(0),
            reserved: Mutex::new(0),
            free: AtomicU64::new(u64::MAX),
            full: AtomicBool::new(false),
            looked: Mutex::new(None),
        };
        space.look();
        space
    }

    /// Sets the disk usage from which on the node refuses messages, see [`Space::lacks`].
    pub(crate) fn refusing_from(self, refuse_percent: u8) -> Self {
        Self { refuse_percent, ..self }
    }

    /// Measures how many bytes are missing to write `more` bytes of a copy, of which `written` are on disk already.
    ///
    /// A copy must not make the node refuse messages. If the node would refuse them without the copy too, only the
    /// reserve counts, because the node may need a snapshot to learn that its data was deleted.
    pub(crate) fn lacks(&self, more: u64, written: u64) -> u64 {
        self.look();
        // The usage is rounded up to whole percent, as in `df`.
        let percent = if self.refuse_percent < 100 { 101 - u64::from(self.refuse_percent) } else { 0 };
        let (free, refusing) = (self.free(), self.total.load(Ordering::Relaxed) / 100 * percent);
        let kept = if free.saturating_add(written) > refusing { refusing.max(self.needed) } else { self.needed };
        kept.saturating_add(*self.reserved.lock()).saturating_add(more).saturating_sub(free)
    }

    pub(crate) fn reserve(self: &Arc<Self>, bytes: u64) -> Reservation {
        let mut reserved = self.reserved.lock();
        let bytes = bytes.min(u64::MAX - *reserved);
        *reserved += bytes;
        Reservation { space: Arc::clone(self), bytes }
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
                Ok(stat) => {
                    let blocks = stat.f_blocks.saturating_sub(stat.f_bfree).saturating_add(stat.f_bavail);
                    self.total.store(blocks.saturating_mul(stat.f_frsize), Ordering::Relaxed);
                    stat.f_bavail.saturating_mul(stat.f_frsize)
                }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_stops_before_the_node_refuses_messages_unless_it_does_so_anyway() {
        let lacks = |free: u64, more, written| {
            let space = Space::new(Probe::Said(Arc::new(free.into())), 100).refusing_from(95);
            space.total.store(10_000, Ordering::Relaxed);
            space.lacks(more, written)
        };
        assert_eq!([lacks(1_000, 400, 0), lacks(1_000, 401, 0)], [0, 1]);
        assert_eq!(lacks(500, 1, 300), 101, "other data has grown meanwhile");
        assert_eq!([lacks(500, 400, 0), lacks(500, 401, 0)], [0, 1]);
    }
}
