//! A wall clock that is wrong.

use base_types::{Clock, WallMs};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Instant;

/// The right time at the start of a test, in milliseconds since 1970.
pub const TRUTH: i64 = 1_700_000_000_000;

/// Wall clock for tests that is wrong by a chosen time. Contains the start of the test, and the milliseconds by
/// which the clock is ahead.
pub struct Wrong(pub Instant, pub AtomicI64);

impl Wrong {
    pub fn by(start: Instant, ms: i64) -> Arc<Self> {
        Arc::new(Self(start, AtomicI64::new(ms)))
    }
}

impl Clock for Wrong {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn wall(&self) -> WallMs {
        let elapsed = i64::try_from(self.0.elapsed().as_millis()).unwrap();
        WallMs(u64::try_from(TRUTH + elapsed + self.1.load(Ordering::Relaxed)).unwrap())
    }
}
