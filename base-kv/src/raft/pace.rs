//! Adapts the append requests for a replica to the speed of its link.
//!
//! On a slow link, requests wait behind each other. With a fixed window and time limit, they would time out and be sent
//! again, behind their own earlier copies, and the replica would never catch up.

use std::time::Duration;

/// Limits of the bytes in flight. The maximum also limits how much waits to be written to the replica's Raft log.
const WINDOW_MIN: usize = 16 << 10;
const WINDOW_MAX: usize = 8 << 20;
/// Bytes per second for which the time limit allows from the start, so that a large entry is sent only once.
const SLOW_LINK: u32 = 50_000;
/// Factor by which timeouts can extend the normal time limit. A dead node does not need it: its connection ends much
/// sooner.
const STRETCH_MAX: u32 = 128;

/// Window and time limit for the append requests to one replica. They stay as they are while replies arrive in time.
#[derive(Debug)]
pub(super) struct Pace {
    normal: Duration,
    deadline: Duration,
    window: usize,
}

impl Pace {
    /// `normal` is the time limit on a fast link.
    pub(super) fn new(normal: Duration) -> Self {
        Self { normal, deadline: normal, window: WINDOW_MAX }
    }

    /// Returns the time limit for the next request. `in_flight` includes its own bytes.
    pub(super) fn deadline(&self, in_flight: usize) -> Duration {
        self.deadline + Duration::from_secs(in_flight as u64) / SLOW_LINK
    }

    /// Returns whether another request may follow these bytes in flight.
    pub(super) fn has_room(&self, in_flight: usize) -> bool {
        in_flight < self.window
    }

    /// Records that the replica has accepted a request with entries.
    pub(super) fn accepted(&mut self, bytes: usize, took: Duration) {
        if took > self.normal {
            self.window = (self.window / 2).max(WINDOW_MIN);
        } else if took < self.normal / 2 {
            self.window = (self.window + bytes).min(WINDOW_MAX);
        }
        self.deadline = (took * 4).clamp(self.normal, self.normal * STRETCH_MAX);
    }

    /// Records that a request has exceeded its time limit.
    pub(super) fn timed_out(&mut self) {
        self.window = WINDOW_MIN;
        self.deadline = (self.deadline * 2).min(self.normal * STRETCH_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_that_is_fast_again_gets_the_whole_window_and_the_normal_time_limit() {
        let normal = Duration::from_secs(1);
        let mut pace = Pace::new(normal);
        (0..20).for_each(|_| pace.timed_out());
        assert_eq!(
            (pace.deadline(0), pace.has_room(0), pace.has_room(WINDOW_MIN)),
            (normal * STRETCH_MAX, true, false)
        );
        (0..8).for_each(|_| pace.accepted(1 << 20, Duration::from_millis(10)));
        assert_eq!((pace.deadline(0), pace.has_room(WINDOW_MAX - 1), pace.has_room(WINDOW_MAX)), (normal, true, false));
    }
}
