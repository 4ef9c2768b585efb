//! Decides how long the output of a busy tenant waits for more, while tenants compete.
//!
//! A write to a socket costs as much as many messages. If a tenant flushed after each of its short turns, it would
//! spend most of them on writes. Only the tenant's own output waits.

use std::time::{Duration, Instant};

/// Shortest time for which output waits while the tenant has more input.
const COLLECTING_MIN: Duration = Duration::from_millis(7);
/// Longest time for which output waits.
const COLLECTING_MAX: Duration = Duration::from_millis(50);
/// Number of connections from which a flush is followed by a pause. Fewer clients would soon all wait for their
/// answers, and the thread would be idle.
const WIDE_FLUSH: usize = 128;

/// Timing of the flushes of one tenant on one shard.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// Time of the first round that left the output for later.
    postponed_since: Option<Instant>,
    /// Beginning of the current flush, and the number of its connections.
    current: Option<(Instant, usize)>,
    /// Time that is worth waiting, given the duration of the last flush.
    collecting: Duration,
    /// Earliest time of the next flush.
    pause_until: Option<Instant>,
}

impl Pace {
    pub(super) fn is_paused(&self, now: Instant) -> bool {
        self.pause_until.is_some_and(|until| now < until)
    }

    /// Returns whether a flush of this number of connections begins now. `more_comes` is true if the tenant has input
    /// that waits for its turn.
    pub(super) fn try_begin(&mut self, connections: usize, more_comes: bool, now: Instant) -> bool {
        let since = *self.postponed_since.get_or_insert(now);
        if more_comes && now < since + self.collecting.max(COLLECTING_MIN) || self.is_paused(now) {
            return false;
        }
        (self.postponed_since, self.current) = (None, Some((now, connections)));
        true
    }

    /// Ends the current flush, if there is one. `is_behind` is true if new output has arrived meanwhile, which means
    /// that other shards or nodes send more.
    pub(super) fn end(&mut self, is_behind: bool, now: Instant) {
        let Some((since, connections)) = self.current.take() else { return };
        self.collecting = (2 * now.saturating_duration_since(since)).min(COLLECTING_MAX);
        self.pause_until = (is_behind && connections >= WIDE_FLUSH).then(|| now + self.collecting);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns the milliseconds for which output waits after a flush to `connections` that took `took` milliseconds.
    fn wait_after(connections: usize, took: u32, is_behind: bool, more_comes: bool) -> Option<u32> {
        let (mut pace, start) = (Pace::default(), Instant::now());
        assert!(pace.try_begin(connections, false, start));
        pace.end(is_behind, start + took * MS);
        (0..1000).find(|waited| pace.try_begin(connections, more_comes, start + (took + waited) * MS))
    }

    #[test]
    fn output_does_not_wait_if_no_more_comes() {
        assert_eq!(wait_after(2000, 15, false, false), Some(0));
    }

    #[test]
    fn a_flood_to_many_subscribers_spends_more_time_on_routing_than_on_writes() {
        assert_eq!([0, 15, 1000].map(|took| wait_after(2000, took, false, true)), [7, 30, 50].map(Some));
    }

    #[test]
    fn only_a_flush_to_many_connections_is_followed_by_a_pause() {
        assert_eq!([50, 2000].map(|connections| wait_after(connections, 15, true, false)), [0, 30].map(Some));
    }
}
