//! Detects that this process was suspended. The operating system accepts connections meanwhile, so a CONNECT that is
//! read afterwards may be as old as the stall, and its client may have continued on another node.

use crate::delivery::confirmation::CLIENT_TIMEOUT;
use crate::delivery::node::Node;
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

const BEAT_EVERY: Duration = Duration::from_millis(250);
/// Time after a stall in which the node reads the packets that have arrived during it.
const BACKLOG: Duration = Duration::from_secs(2);

/// Record of when this process last ran.
#[derive(Default)]
pub(crate) struct Stalls(Mutex<Beats>);

#[derive(Default)]
struct Beats {
    /// `None` on a node without a cluster.
    last: Option<Instant>,
    /// Latest gap between two beats that was longer than [`CLIENT_TIMEOUT`].
    stall: Option<Range<Instant>>,
}

impl Beats {
    /// Returns the beginning of a stall that has lasted until `now`.
    fn stalled_since(&self, now: Instant) -> Option<Instant> {
        self.last.filter(|last| now.saturating_duration_since(*last) > CLIENT_TIMEOUT)
    }
}

impl Stalls {
    fn beat(&self, now: Instant) {
        let mut beats = self.0.lock();
        if let Some(start) = beats.stalled_since(now) {
            beats.stall = Some(start..now);
        }
        beats.last = Some(now);
    }

    /// Returns the earliest time at which a packet may have arrived that is read `now`.
    pub(crate) fn earliest_arrival(&self, now: Instant) -> Instant {
        let beats = self.0.lock();
        let recent = beats.stall.as_ref().filter(|stall| now < stall.end + BACKLOG).map(|stall| stall.start);
        recent.or(beats.stalled_since(now)).unwrap_or(now)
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
    fn a_packet_that_is_read_soon_after_a_stall_may_be_as_old_as_the_stall() {
        let (stalls, start) = (Stalls::default(), SystemClock.now());
        let at = |ms: u64| start + Duration::from_millis(ms);
        assert_eq!(stalls.earliest_arrival(at(5000)), at(5000), "nothing records beats");
        stalls.beat(at(0));
        assert_eq!(stalls.earliest_arrival(at(900)), at(900));
        assert_eq!(stalls.earliest_arrival(at(5000)), at(0), "a shard runs before the next beat");
        for ms in [5000, 5900, 6800] {
            stalls.beat(at(ms));
            assert_eq!(stalls.earliest_arrival(at(ms)), at(0));
        }
        assert_eq!(stalls.earliest_arrival(at(7000)), at(7000));
    }
}
