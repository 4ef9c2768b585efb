//! Lets a test kill its process between any two changes to RocksDB's files.

use std::sync::atomic::{AtomicU64, Ordering};

static POINTS_LEFT: AtomicU64 = AtomicU64::new(u64::MAX);

/// Lets the process pass this many crash points, and kills it at the next one.
pub(crate) fn after(points: u64) {
    POINTS_LEFT.store(points, Ordering::SeqCst);
}

pub(super) fn point() {
    if POINTS_LEFT.fetch_sub(1, Ordering::SeqCst) == 0 {
        std::process::abort();
    }
}
