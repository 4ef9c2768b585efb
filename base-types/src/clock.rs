//! Monotonic and wall-clock time behind the trait [`Clock`], so that tests can control both.

use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Point in time in milliseconds since 1970 (Unix epoch), by the [`Clock`] of the node that read the time. This is not
/// always the wall clock of the machine: the nodes of a cluster agree on a common time.
///
/// Used only for times that must survive a restart (message expiry, session expiry, wills). Timers of a running process
/// use [`Instant`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct WallMs(pub u64);

impl WallMs {
    /// Returns the time `secs` seconds later; it saturates instead of overflowing.
    #[must_use]
    pub fn plus_secs(self, secs: u64) -> Self {
        Self(self.0.saturating_add(secs.saturating_mul(1000)))
    }

    /// Returns the milliseconds from `earlier` to `self`, or 0 when `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// Source of time. Only the code that does I/O holds a clock. State machines don't: they take the time as the argument
/// `now`.
pub trait Clock: Send + Sync + 'static {
    /// Returns monotonic time, for timers.
    fn now(&self) -> Instant;
    /// Returns wall-clock time, for times that are stored.
    fn wall(&self) -> WallMs;
    /// Returns the wall-clock time at `now`, a time that [`Clock::now`] has just returned. Clocks that derive both
    /// times from the same source need not read it again.
    fn wall_at(&self, now: Instant) -> WallMs {
        let _ = now;
        self.wall()
    }
}

/// Clock that reads the time of the operating system.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn wall(&self) -> WallMs {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        WallMs(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }
}

/// Clock for tests; it stands still until [`ManualClock::advance`] is called.
#[derive(Debug)]
pub struct ManualClock {
    start: Instant,
    elapsed_ms: AtomicU64,
    wall_start: WallMs,
}

impl ManualClock {
    /// Creates a clock that shows the wall-clock time `wall`.
    #[must_use]
    pub fn new(wall: WallMs) -> Self {
        Self { start: Instant::now(), elapsed_ms: AtomicU64::new(0), wall_start: wall }
    }

    /// Moves the monotonic and the wall-clock time forward by `by`.
    pub fn advance(&self, by: Duration) {
        let ms = u64::try_from(by.as_millis()).unwrap_or(u64::MAX);
        self.elapsed_ms.fetch_add(ms, Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Instant {
        self.start + Duration::from_millis(self.elapsed_ms.load(Ordering::SeqCst))
    }

    fn wall(&self) -> WallMs {
        WallMs(self.wall_start.0 + self.elapsed_ms.load(Ordering::SeqCst))
    }
}
