//! Counts the QoS 2 messages that connected clients may have missed because the publisher's node failed.
//!
//! That node stores the packet id first, and delivers the message to connected clients afterwards. If it fails in
//! between, the publisher's retry is a duplicate for the next node, which must not deliver it. No node can tell on
//! which side of the delivery the failure came. So a retry counts as lost if a node failed soon after the first
//! attempt.

use base_types::WallMs;
use std::collections::{BTreeMap, VecDeque};

/// Time within which the cluster notices a failed node, in seconds.
const NOTICED_WITHIN: u64 = 30;
const FAILURES_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Retries {
    /// Time before which this node does not know the failures. It may have failed itself.
    known_since: WallMs,
    /// Times at which this node noticed that another one was gone.
    failures: VecDeque<WallMs>,
    /// Receivers of the retries that no failure explains yet, by the second of the first attempt.
    unexplained: BTreeMap<u64, u64>,
}

impl Retries {
    pub(super) fn since(start: WallMs) -> Self {
        Self { known_since: start, ..Self::default() }
    }

    /// Records the retry of a message that came `first` at this time. Returns how many deliveries count as lost now.
    pub(super) fn retry(&mut self, first: WallMs, receivers: u64, now: WallMs) -> u64 {
        let noticed = first..=first.plus_secs(NOTICED_WITHIN);
        if first < self.known_since || self.failures.iter().any(|at| noticed.contains(at)) {
            return receivers;
        }
        *self.unexplained.entry(first.0 / 1000).or_default() += receivers;
        self.forget_old(now);
        0
    }

    /// Records that a node is gone. Returns how many deliveries of earlier retries count as lost now.
    pub(super) fn failure(&mut self, now: WallMs) -> u64 {
        if self.failures.len() == FAILURES_MAX {
            self.known_since = self.failures.pop_front().unwrap_or(now);
        }
        self.failures.push_back(now);
        self.forget_old(now);
        std::mem::take(&mut self.unexplained).into_values().sum()
    }

    fn forget_old(&mut self, now: WallMs) {
        self.unexplained.retain(|second, _| second + NOTICED_WITHIN >= now.0 / 1000);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_counts_only_if_a_node_failed_soon_after_the_first_attempt() {
        let at = |secs: u64| WallMs(secs * 1000);
        let mut retries = Retries::since(at(100));
        assert_eq!(retries.retry(at(99), 1, at(101)), 1, "this node has restarted since");
        assert_eq!(retries.retry(at(110), 2, at(111)), 0, "the client has only reconnected");
        assert_eq!(retries.retry(at(200), 4, at(201)), 0);
        assert_eq!(retries.failure(at(205)), 4);
        assert_eq!(retries.retry(at(200), 8, at(900)), 8, "the client has stayed away for long");
        assert_eq!(retries.retry(at(206), 16, at(900)), 0);
        assert_eq!(retries.failure(at(901)), 0);
    }
}
