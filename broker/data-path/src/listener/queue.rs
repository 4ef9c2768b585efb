//! Estimates how long connections have waited in the kernel's accept queue, from the times at which it was empty.

use mqtt_transport::ListenOptions;
use std::collections::VecDeque;
use std::time::Instant;

/// Knowledge about the accept queue of one listener. The queue is first in, first out.
pub(super) struct AcceptQueue {
    /// Time after which all waiting connections have arrived.
    since: Instant,
    /// Times of the accepts since the queue was empty, at most `capacity` of them.
    accepts: VecDeque<Instant>,
    capacity: usize,
}

impl AcceptQueue {
    pub(super) fn new(now: Instant) -> Self {
        // Linux queues one connection more than the backlog.
        let capacity = ListenOptions::default().backlog.unsigned_abs() as usize + 1;
        Self { since: now, accepts: VecDeque::new(), capacity }
    }

    /// Records that the queue was empty at some time from `at` on.
    pub(super) fn was_empty(&mut self, at: Instant) {
        self.since = at;
        self.accepts.clear();
    }

    /// Records an accept that began `at`. Returns the earliest time at which its connection may have arrived.
    pub(super) fn accepted(&mut self, at: Instant) -> Instant {
        // Even if the queue is never empty, it had no room for this connection before that earlier accept.
        if self.accepts.len() == self.capacity {
            self.since = self.accepts.pop_front().unwrap_or(self.since);
        }
        self.accepts.push_back(at);
        self.since
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_connection_may_have_waited_since_the_queue_was_last_empty() {
        let start = Instant::now();
        let (at, mut queue) = (|secs| start + Duration::from_secs(secs), AcceptQueue::new(start));
        queue.was_empty(at(1));
        assert_eq!([5, 6, 60].map(|secs| queue.accepted(at(secs))), [at(1); 3]);
        queue.was_empty(at(60));
        assert_eq!(queue.accepted(at(61)), at(60));
    }

    #[test]
    fn in_a_lasting_storm_no_connection_waits_longer_than_a_full_queue_takes() {
        let (start, step) = (Instant::now(), Duration::from_micros(100));
        let mut queue = AcceptQueue::new(start);
        let waits = (0..20_000_u32).map(|number| start + step * number).map(|now| now - queue.accepted(now));
        assert_eq!(waits.max(), Some(step * 4097));
    }
}
