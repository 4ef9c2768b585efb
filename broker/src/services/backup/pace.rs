//! Slows down a thread that reads data for a backup, so that clients hardly notice it.

use std::thread;
use std::time::{Duration, Instant};

/// Time for which the thread rests, as a multiple of the time that it has worked.
const REST: u32 = 3;
/// Maximum time of one rest.
const REST_MAX: Duration = Duration::from_millis(100);

/// Measures how long a thread works between its rests.
pub(super) struct Pace {
    /// Time at which the thread began to work.
    since: Instant,
}

impl Default for Pace {
    fn default() -> Self {
        Self { since: Instant::now() }
    }
}

impl Pace {
    /// Rests after some work. Blocks.
    pub(super) fn rest(&mut self) {
        thread::sleep((self.since.elapsed() * REST).min(REST_MAX));
        self.go_on();
    }

    /// Begins to work again. The time since the last rest does not count, because the thread has waited for others.
    pub(super) fn go_on(&mut self) {
        self.since = Instant::now();
    }
}
