//! Permission of the standby regions that this node may serve, if their lag has a limit (`services/standby/leases.rs`).

use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// Time until which this node may serve; `None` if it needs no permission.
#[derive(Default)]
pub(crate) struct Lease(Mutex<Option<Instant>>);

impl Lease {
    /// Makes the lease necessary. From `now` on, it lasts for at least `least` and at most `most`.
    pub(crate) fn require(&self, now: Instant, least: Duration, most: Duration) {
        let mut end = self.0.lock();
        let granted = end.unwrap_or(now).min(now + most);
        *end = Some(if least.is_zero() { granted } else { granted.max(now + least) });
    }

    pub(crate) fn waive(&self) {
        *self.0.lock() = None;
    }

    pub(crate) fn extend(&self, until: Instant) {
        self.0.lock().iter_mut().for_each(|end| *end = until.max(*end));
    }

    pub(crate) fn has_ended(&self, now: Instant) -> bool {
        self.0.lock().is_some_and(|end| end <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_lasts_until_its_latest_extension_but_never_beyond_a_lowered_limit() {
        let (lease, start, secs) = (Lease::default(), Instant::now(), Duration::from_secs);
        lease.extend(start);
        assert!(!lease.has_ended(start + secs(100)), "none is needed");
        lease.require(start, Duration::ZERO, secs(30));
        assert!(lease.has_ended(start), "a node that has just started has none");
        lease.extend(start + secs(30));
        lease.extend(start + secs(20));
        assert!(!lease.has_ended(start + secs(29)) && lease.has_ended(start + secs(30)));
        lease.require(start, secs(5), secs(5));
        assert!(!lease.has_ended(start + secs(4)) && lease.has_ended(start + secs(5)));
    }
}
