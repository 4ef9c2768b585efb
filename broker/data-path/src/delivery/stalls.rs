//! Detects that this process was suspended. The operating system receives data meanwhile, so a CONNECT that is read
//! afterwards may be as old as the stall, and its client may have continued on another node.

use crate::delivery::confirmation::CLIENT_TIMEOUT;
use crate::delivery::node::Node;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

const BEAT_EVERY: Duration = Duration::from_millis(250);

/// Record of when this process last ran.
#[derive(Default)]
pub(crate) struct Stalls(Mutex<Beats>);

#[derive(Default)]
struct Beats {
    /// `None` on a node without a cluster.
    last: Option<Instant>,
    /// Beginning of the latest gap between two beats that was longer than [`CLIENT_TIMEOUT`].
    stall: Option<Instant>,
}

impl Beats {
    /// Returns the beginning of the latest stall, which may have lasted until `now`.
    fn latest_stall(&self, now: Instant) -> Option<Instant> {
        self.last.filter(|last| now.saturating_duration_since(*last) > CLIENT_TIMEOUT).or(self.stall)
    }
}

impl Stalls {
    fn beat(&self, now: Instant) {
        let mut beats = self.0.lock();
        beats.stall = beats.latest_stall(now);
        beats.last = Some(now);
    }

    /// Returns whether this process was suspended between `since` and `now`.
    pub(crate) fn has_stalled(&self, since: Instant, now: Instant) -> bool {
        self.earliest_arrival(since, now) < now
    }

    /// Returns the earliest time at which a packet may have arrived that is read `now`, from a socket that the node has
    /// watched since `watched`.
    pub(crate) fn earliest_arrival(&self, watched: Instant, now: Instant) -> Instant {
        // The process may have run for a moment after its last beat. Any later time lies after the stall.
        self.0.lock().latest_stall(now).filter(|start| watched <= *start + CLIENT_TIMEOUT).unwrap_or(now)
    }
}

/// Records that this process runs, until `stop`.
pub(super) async fn run_beats(node: Arc<Node>, stop: CancellationToken) {
    if !node.other_nodes.is_in_cluster() {
        return stop.cancelled().await;
    }
    loop {
        node.stalls.beat(node.clock.now());
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(BEAT_EVERY) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::{Clock, SystemClock};

    #[test]
    fn a_stall_counts_only_for_connections_that_were_accepted_before_it() {
        let (stalls, start) = (Stalls::default(), SystemClock.now());
        let at = |ms: u64| start + Duration::from_millis(ms);
        assert_eq!(stalls.earliest_arrival(at(0), at(5000)), at(5000), "nothing records beats");
        stalls.beat(at(0));
        assert_eq!(stalls.earliest_arrival(at(100), at(900)), at(900));
        // A shard may run before the first beat after the stall.
        for now in [5000, 5900, 6800, 7700].map(at) {
            assert_eq!(stalls.earliest_arrival(at(100), now), at(0));
            assert_eq!(stalls.earliest_arrival(at(5000), now), now);
            stalls.beat(now);
        }
    }
}
