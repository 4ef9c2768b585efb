//! Permission of the standby regions that this node may serve, if their lag has a limit (`services/standby/leases.rs`).

use base_types::Clock;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Value of [`Lease::end`] while this node needs no lease.
const WAIVED: u64 = u64::MAX;

pub struct Lease {
    clock: Arc<dyn Clock>,
    start: Instant,
    /// Time until which this node may serve, in microseconds since `start`.
    end: AtomicU64,
}

impl Lease {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { start: clock.now(), clock, end: AtomicU64::new(WAIVED) }
    }

    fn micros(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.start).as_micros()).unwrap_or(WAIVED - 1)
    }

    /// Makes the lease necessary. From now on, it lasts for at least `least` and at most `most`.
    pub fn require(&self, least: Duration, most: Duration) {
        let now = self.clock.now();
        let [least, most] = [least, most].map(|time| self.micros(now + time));
        let limited = |end: u64| Some(if end == WAIVED { least } else { end.min(most).max(least) });
        let _ = self.end.try_update(Ordering::AcqRel, Ordering::Acquire, limited);
    }

    pub fn waive(&self) {
        self.end.store(WAIVED, Ordering::Release);
    }

    pub fn extend(&self, until: Instant) {
        self.end.fetch_max(self.micros(until), Ordering::AcqRel);
    }

    #[inline]
    pub(super) fn has_ended(&self) -> bool {
        let end = self.end.load(Ordering::Acquire);
        end != WAIVED && end <= self.micros(self.clock.now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::WallMs;
    use parking_lot::Mutex;

    #[derive(Debug)]
    struct Manual(Mutex<Instant>);

    impl Clock for Manual {
        fn now(&self) -> Instant {
            *self.0.lock()
        }

        fn wall(&self) -> WallMs {
            WallMs(0)
        }
    }

    #[test]
    fn a_lease_lasts_until_its_latest_extension_but_never_beyond_a_lowered_limit() {
        let (start, secs) = (Instant::now(), Duration::from_secs);
        let clock = Arc::new(Manual(Mutex::new(start)));
        let lease = Lease::new(clock.clone());
        let has_ended_at = |seconds| {
            *clock.0.lock() = start + secs(seconds);
            let has_ended = lease.has_ended();
            *clock.0.lock() = start;
            has_ended
        };
        lease.extend(start);
        assert!(!has_ended_at(100), "none is needed");
        lease.require(Duration::ZERO, secs(30));
        assert!(has_ended_at(0), "a node that has just started has none");
        lease.extend(start + secs(30));
        lease.extend(start + secs(20));
        assert!(!has_ended_at(29) && has_ended_at(30));
        lease.require(secs(5), secs(5));
        assert!(!has_ended_at(4) && has_ended_at(5));
    }
}
