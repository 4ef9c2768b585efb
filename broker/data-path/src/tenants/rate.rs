//! Limits a rate for all threads of a node together (a token bucket that holds the amount of one second).

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

const BURST: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Rate {
    /// 0 for no limit.
    per_second: AtomicU64,
    /// Limit of the whole cluster. If it changes, the bucket is full.
    limit: AtomicU64,
    /// Time at which the bucket is full again.
    full_at: Mutex<Option<Instant>>,
}

impl Rate {
    /// Sets the part of the cluster's `limit` that this node may use: what the other nodes leave, but at least as much
    /// as each of the `nodes` others that use `used` together.
    pub(super) fn share(&self, limit: u64, used: u64, nodes: u64) {
        self.per_second.store(limit.saturating_sub(used).max(limit.div_ceil(nodes + 1)), Ordering::Relaxed);
        if self.limit.swap(limit, Ordering::Relaxed) != limit {
            *self.full_at.lock() = None;
        }
    }

    fn time_for(&self, amount: u64) -> Option<Duration> {
        let per_second = self.per_second.load(Ordering::Relaxed);
        amount.saturating_mul(1_000_000_000).checked_div(per_second).map(Duration::from_nanos)
    }

    /// Takes one if the bucket has it.
    pub(super) fn try_take(&self, now: Instant) -> bool {
        let Some(time) = self.time_for(1) else { return true };
        let mut full_at = self.full_at.lock();
        let next = full_at.map_or(now, |at| at.max(now)) + time;
        let has_one = next <= now + BURST;
        if has_one {
            *full_at = Some(next);
        }
        has_one
    }

    /// Takes an amount that is used already. Returns how long the caller has to wait, if the bucket lacked it.
    #[inline]
    pub(super) fn take(&self, now: Instant, amount: u64) -> Option<Duration> {
        if self.per_second.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let (time, mut full_at) = (self.time_for(amount)?, self.full_at.lock());
        let next = full_at.map_or(now, |at| at.max(now)) + time;
        *full_at = Some(next);
        next.checked_duration_since(now + BURST).filter(|wait| !wait.is_zero())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn taken_at_once(rate: &Rate, now: Instant) -> usize {
        (0..1000).take_while(|_| rate.try_take(now)).count()
    }

    #[test]
    fn a_node_takes_what_the_others_leave_and_at_least_its_share() {
        let (rate, start) = (Rate::default(), Instant::now());
        for (second, (used, nodes, expected)) in (0..).zip([(0, 0, 100), (20, 2, 80), (100, 1, 50), (300, 3, 25)]) {
            rate.share(100, used, nodes);
            assert_eq!(taken_at_once(&rate, start + Duration::from_secs(second)), expected);
        }
        rate.share(0, 300, 3);
        assert_eq!(taken_at_once(&rate, start), 1000);
    }

    #[test]
    fn an_amount_above_that_of_one_second_is_paid_for_by_waiting() {
        let (rate, now) = (Rate::default(), Instant::now());
        rate.share(1000, 0, 0);
        assert_eq!([1000, 500, 500].map(|bytes| rate.take(now, bytes)), [None, Some(BURST / 2), Some(BURST)]);
    }
}
