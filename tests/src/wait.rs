//! Waits for a condition in tests.

use std::time::{Duration, Instant};
use std::{io, thread};

const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(300);

/// Waits until `condition` returns true. The checks take about a tenth of the time, so that polling does not starve the
/// nodes it waits for.
///
/// # Errors
/// [`io::ErrorKind::TimedOut`] with `what` if that takes longer than `limit`, and the errors of `condition`.
pub fn wait_until(what: &str, limit: Duration, mut condition: impl FnMut() -> io::Result<bool>) -> io::Result<()> {
    let start = Instant::now();
    let mut check = start;
    while !condition()? {
        if start.elapsed() > limit {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("timed out after {limit:?}; expected: {what}"),
            ));
        }
        thread::sleep(pause_after(check));
        check = Instant::now();
    }
    Ok(())
}

/// Returns the pause after a check that began at `check` and has just ended.
pub(crate) fn pause_after(check: Instant) -> Duration {
    (check.elapsed() * 9).clamp(PAUSE_MIN, PAUSE_MAX)
}
