//! Limits the bandwidth of a connection in one direction.

use std::time::{Duration, Instant};

/// Bandwidth limit. After each transfer, the next one must wait until the average rate is within the limit again. A
/// transfer is never cut, so the largest burst is one read or write.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Throttle {
    until: Option<Instant>,
}

impl Throttle {
    /// Records a transfer, and returns the time by which it delays the next one. A limit of 0 means no limit.
    pub(super) fn record(&mut self, now: Instant, bytes: usize, bytes_per_sec: u64) -> Duration {
        if bytes_per_sec == 0 || bytes == 0 {
            return Duration::ZERO;
        }
        #[allow(clippy::cast_precision_loss, reason = "a rate")]
        let delay = Duration::from_secs_f64(bytes as f64 / bytes_per_sec as f64);
        self.until = Some(self.until.map_or(now, |until| until.max(now)) + delay);
        delay
    }

    /// Lets the next transfer wait at least until `until`, because of another limit.
    pub(super) fn pause(&mut self, until: Instant) {
        self.until = self.until.max(Some(until));
    }

    /// Returns whether a transfer was counted against a bandwidth limit.
    pub(super) fn is_used(&self) -> bool {
        self.until.is_some()
    }

    /// Returns when the next transfer may start, or `None` if it may start now.
    pub(super) fn next_start(&self, now: Instant) -> Option<Instant> {
        self.until.filter(|until| *until > now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_average_rate_stays_within_the_limit() {
        let start = Instant::now();
        let (mut throttle, mut now) = (Throttle::default(), start);
        for _ in 0..10 {
            throttle.record(now, 500, 1000);
            now = throttle.next_start(now).unwrap();
        }
        assert_eq!(now - start, Duration::from_secs(5));
        assert_eq!(throttle.next_start(now), None);
    }

    #[test]
    fn without_a_limit_no_transfer_waits() {
        let mut throttle = Throttle::default();
        throttle.record(Instant::now(), 1 << 30, 0);
        assert_eq!(throttle.next_start(Instant::now()), None);
    }
}
