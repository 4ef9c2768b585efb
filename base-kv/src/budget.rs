//! Limits that the ranges of a store share on a node, so that a store with many ranges needs about as much memory and
//! disk space as one with a single range.

use crate::config::KvConfig;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Limit for all ranges of a store together, and what they use of it.
#[derive(Debug)]
struct Budget {
    limit: u64,
    used: AtomicU64,
    shares: AtomicU64,
}

/// Part of a limit that one range uses. Each range may use an equal part of the limit, whatever the others use. It may
/// use more as long as all of them together stay below the limit. So a range without a majority, whose commands wait,
/// leaves room for the others.
#[derive(Debug)]
pub(crate) struct Share {
    budget: Arc<Budget>,
    used: AtomicU64,
}

impl Share {
    /// Returns the share of a range that has the limit for itself.
    #[cfg(test)]
    pub(crate) fn alone(limit: u64) -> Self {
        Self::of(&Arc::new(Budget { limit, used: AtomicU64::new(0), shares: AtomicU64::new(0) }))
    }

    fn of(budget: &Arc<Budget>) -> Self {
        budget.shares.fetch_add(1, Ordering::Relaxed);
        Self { budget: Arc::clone(budget), used: AtomicU64::new(0) }
    }

    pub(crate) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    pub(crate) fn set(&self, used: u64) {
        let before = self.used.swap(used, Ordering::Relaxed);
        // The sum wraps around if it has to become smaller.
        self.budget.used.fetch_add(used.wrapping_sub(before), Ordering::Relaxed);
    }

    pub(crate) fn add(&self, more: u64) {
        self.used.fetch_add(more, Ordering::Relaxed);
        self.budget.used.fetch_add(more, Ordering::Relaxed);
    }

    /// Returns whether the range has no room for `more`.
    pub(crate) fn lacks(&self, more: u64) -> bool {
        let Budget { limit, used, shares } = &*self.budget;
        let part = limit / shares.load(Ordering::Relaxed).max(1);
        self.used.load(Ordering::Relaxed).saturating_add(more) > part
            && used.load(Ordering::Relaxed).saturating_add(more) > *limit
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
        self.budget.shares.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Limits of all stores of a node.
#[derive(Debug, Default)]
pub(crate) struct Budgets(Mutex<BTreeMap<(&'static str, Limit), Arc<Budget>>>);

/// A limit that the ranges of a store share, see the field of [`KvConfig`] with the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Limit {
    QueueBytes,
    UnwrittenBytes,
    LogEntries,
    LogBytes,
    DeletedBytes,
}

impl Budgets {
    /// Returns the share of another range of this store.
    pub(crate) fn share(&self, store: &'static str, limit: Limit, config: &KvConfig) -> Share {
        let bytes = match limit {
            Limit::QueueBytes => config.queue_bytes as u64,
            Limit::UnwrittenBytes => config.unwritten_bytes as u64,
            Limit::LogEntries => config.log_entries,
            Limit::LogBytes => config.log_bytes,
            Limit::DeletedBytes => config.deleted_bytes,
        };
        let mut budgets = self.0.lock();
        let budget = || Arc::new(Budget { limit: bytes, used: AtomicU64::new(0), shares: AtomicU64::new(0) });
        Share::of(budgets.entry((store, limit)).or_insert_with(budget))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_range_has_the_whole_limit() {
        let share = Share::alone(100);
        share.set(90);
        assert!(!share.lacks(10) && share.lacks(11));
        share.set(0);
        assert!(!share.lacks(100));
    }

    #[test]
    fn several_ranges_share_a_limit_and_each_keeps_its_part() {
        let (budgets, config) = (Budgets::default(), KvConfig { log_bytes: 100, ..KvConfig::default() });
        let [full, other] = [0, 1].map(|_| budgets.share("inbox", Limit::LogBytes, &config));
        full.add(100);
        assert!(full.lacks(1), "the limit is used up");
        assert!(!other.lacks(50) && other.lacks(51), "half of the limit is left for the other range in any case");
        assert!(!budgets.share("dist", Limit::LogBytes, &config).lacks(100), "another store has its own limit");
        drop(full);
        assert!(!other.lacks(100));
    }
}
