//! Clocks of simulated nodes. The simulation can set the wall clock of a node wrong.

use base_types::{Clock, WallMs};
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

/// Clocks of a simulated node. The monotonic clock is that of the tokio runtime. The wall clock shows the simulated
/// time plus an error that the simulation can set.
pub(crate) struct SimClock {
    /// Error of the wall clock in milliseconds.
    pub(crate) wrong_by: Arc<AtomicI64>,
}

thread_local! {
    static ELAPSED_MS: Cell<u64> = const { Cell::new(0) };
}

/// Returns the simulated time at which a correct clock shows `millis`.
pub(crate) fn elapsed_at(millis: u64) -> Duration {
    Duration::from_millis(millis.saturating_sub(EPOCH_MS))
}

/// Sets the simulated time since the start of the simulation, for the wall clocks of all nodes on this thread.
pub(crate) fn set_elapsed(elapsed: Duration) {
    ELAPSED_MS.set(elapsed.as_millis() as u64);
}

const EPOCH_MS: u64 = 1_800_000_000_000;

impl Clock for SimClock {
    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }

    fn wall(&self) -> WallMs {
        WallMs((EPOCH_MS + ELAPSED_MS.get()).saturating_add_signed(self.wrong_by.load(Ordering::Relaxed)))
    }
}
