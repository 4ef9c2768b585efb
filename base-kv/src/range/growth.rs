//! Measures how many writes a range gets per second. After a recovery from a lost majority, this shows how many writes
//! the surviving replica may have missed.

use base_types::WallMs;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

const SECOND: Duration = Duration::from_secs(1);
const SECONDS: usize = 60;
/// Minimum for the write rate, in writes per second, from which the estimate of lost writes is computed. The estimate
/// assumes twice this rate. Even for an idle range it is not 0, because clients may have begun to write just before the
/// failure.
const LEAST: u64 = 50;

/// Number of writes to a range in each of the last 60 seconds in which it had a working majority.
#[derive(Default)]
pub(crate) struct Growth {
    entries: AtomicU64,
    writes: AtomicU64,
    seconds: Mutex<Seconds>,
}

/// Number of log entries, and number of writes in them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Amount {
    entries: u64,
    writes: u64,
}

struct Seconds {
    all: [Amount; SECONDS],
    next: usize,
    /// Number of log entries and writes at the last measurement, and its time.
    seen: Option<(Amount, Instant)>,
}

impl Default for Seconds {
    fn default() -> Self {
        Self { all: [Amount::default(); SECONDS], next: 0, seen: None }
    }
}

impl Growth {
    /// Counts a log entry that contains this number of writes.
    pub(crate) fn add(&self, writes: u64) {
        self.entries.fetch_add(1, Ordering::Relaxed);
        self.writes.fetch_add(writes, Ordering::Relaxed);
    }

    /// Records how many writes the range got in the last second. Must be called at least once per second while a
    /// majority of the range's voters works. More frequent calls do no harm.
    pub(crate) fn look(&self) {
        let now = Instant::now();
        let mut seconds = self.seconds.lock();
        let elapsed = seconds.seen.map(|(_, at)| now.saturating_duration_since(at));
        if elapsed.is_some_and(|elapsed| elapsed < SECOND) {
            return;
        }
        let total =
            Amount { entries: self.entries.load(Ordering::Relaxed), writes: self.writes.load(Ordering::Relaxed) };
        let before = seconds.seen.replace((total, now));
        // After a pause between two measurements, it is unknown in which seconds the writes came, so they do not count.
        if let Some((before, _)) = before.filter(|_| elapsed.is_some_and(|elapsed| elapsed < 2 * SECOND)) {
            let next = seconds.next;
            seconds.all[next] =
                Amount { entries: total.entries - before.entries, writes: total.writes - before.writes };
            seconds.next = (next + 1) % SECONDS;
        }
    }

    /// Derives the measurements from the Raft log, unless there are some already. `entries` yields the timestamp and
    /// the number of writes of each log entry, the newest first.
    pub(crate) fn recall(&self, entries: impl Iterator<Item = (WallMs, u64)>) {
        let mut all = [Amount::default(); SECONDS];
        if self.seconds.lock().all != all {
            return;
        }
        let mut newest = None;
        for (stamped, writes) in entries {
            let age = usize::try_from(newest.get_or_insert(stamped).since(stamped) / 1000).unwrap_or(SECONDS);
            let Some(second) = all.iter_mut().nth_back(age) else { break };
            *second = Amount { entries: second.entries + 1, writes: second.writes + writes };
        }
        self.seconds.lock().all = all;
    }

    /// Returns an upper estimate of the writes that the range can have received in `time`: twice the rate of its
    /// busiest second. The result is never 0, because even an idle range can have received some.
    pub(crate) fn within(&self, time: Duration) -> u64 {
        let busiest = self.seconds.lock().all.iter().map(|second| second.writes).max().unwrap_or(0);
        busiest.max(LEAST).saturating_mul(2).saturating_mul(time.as_secs() + 1)
    }

    /// Returns how many writes this number of log entries can have, by the fullest second that was measured.
    pub(crate) fn capacity(&self, entries: u64) -> u64 {
        entries.saturating_mul(self.fullest())
    }

    /// Returns the highest average number of writes in a log entry that was measured in a second.
    fn fullest(&self) -> u64 {
        let seconds = self.seconds.lock();
        let fullest = seconds.all.iter().map(|second| second.writes.div_ceil(second.entries.max(1))).max();
        fullest.unwrap_or(0).max(1)
    }

    /// Returns an upper estimate of the writes in this number of log entries: twice the highest average number of
    /// writes per entry that was measured in a second.
    pub(crate) fn in_entries(&self, entries: u64) -> u64 {
        entries.saturating_mul(2).saturating_mul(self.fullest())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_minute_of_the_log_replaces_missing_measurements() {
        let growth = Growth::default();
        let log = [(90_000, 10), (80_000, 300), (79_500, 100), (30_000, 9_000)];
        growth.recall(log.into_iter().map(|(at, writes)| (WallMs(at), writes)));
        growth.recall(std::iter::empty());
        assert_eq!((growth.within(Duration::ZERO), growth.capacity(1)), (800, 200));
    }

    #[tokio::test(start_paused = true)]
    async fn the_busiest_second_of_the_last_minute_counts_twice() {
        let growth = Growth::default();
        let grow = async |entries: u64, seconds: usize| {
            for _ in 0..seconds {
                (0..entries).for_each(|_| growth.add(100));
                growth.look();
                tokio::time::advance(SECOND).await;
            }
        };
        grow(0, 2).await;
        assert_eq!((growth.within(SECOND), growth.in_entries(3)), (2 * 2 * LEAST, 6), "an idle range");
        grow(10, 3).await;
        grow(5, SECONDS - 3).await;
        assert_eq!((growth.within(Duration::from_millis(2_500)), growth.in_entries(3)), (6_000, 600));
        grow(5, 3).await;
        assert_eq!(growth.within(Duration::from_millis(2_500)), 3_000);
        tokio::time::advance(SECOND * 3).await;
        grow(1_000, 1).await;
        assert_eq!(growth.within(Duration::ZERO), 1_000, "writes during a break do not count");
    }
}
