//! Limits the speed at which learners catch up from the Raft log.
//!
//! Old log entries take the same way as new ones: the thread of the Raft groups, the connection between the nodes, and
//! the writer of the Raft logs. At full speed, they delay the commands and heartbeats of all other ranges. No commit
//! waits for a learner. The price is that a node with a learner needs longer after a restart until it serves clients.
//! Voters catch up at full speed.

use parking_lot::Mutex;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep_until};

/// Bytes of old log entries that a node sends in each second, to all learners together. Applying them takes
/// about a quarter of one thread.
const BYTES_PER_SECOND: f64 = 8e6;

/// Time until which the old log entries that a node has sent use up its share of [`BYTES_PER_SECOND`].
#[derive(Default)]
pub(crate) struct CatchUpRate(Mutex<Option<Instant>>);

/// Pauses between the append requests to one learner.
#[derive(Default)]
pub(super) struct CatchUp {
    /// Smallest number of committed entries that the learner has lacked after a request.
    least_lag: Option<u64>,
    pause: Option<Pin<Box<Sleep>>>,
}

impl CatchUp {
    /// Records a request of this size, after which the learner still lacks `lag` committed entries. A pause follows
    /// only if the lag is smaller than ever, so that the learner also catches up with a log that grows quickly.
    pub(super) fn sent(&mut self, rate: &CatchUpRate, bytes: usize, lag: u64) {
        if self.least_lag.is_some_and(|least| least <= lag) {
            return;
        }
        self.least_lag = Some(lag);
        if lag > 0 {
            let (mut used_until, now) = (rate.0.lock(), Instant::now());
            let until = used_until.unwrap_or(now).max(now) + Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND);
            *used_until = Some(until);
            self.pause = Some(Box::pin(sleep_until(until)));
        }
    }

    /// Is ready when the next request may be sent.
    pub(super) fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends requests with entries for one second each, and returns the whole seconds that this takes.
    async fn send(rate: &CatchUpRate, lags: &[u64]) -> u64 {
        let (mut learner, began) = (CatchUp::default(), Instant::now());
        for lag in lags {
            learner.sent(rate, BYTES_PER_SECOND as usize, *lag);
            std::future::poll_fn(|cx| learner.poll_turn(cx)).await;
        }
        began.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn the_learners_of_a_node_share_one_rate() {
        let rate = CatchUpRate::default();
        assert_eq!(send(&rate, &[3, 2, 1]).await, 3);
        assert_eq!(tokio::join!(send(&rate, &[3, 2, 1]), send(&rate, &[3, 2, 1])), (5, 6));
    }

    #[tokio::test(start_paused = true)]
    async fn a_learner_that_falls_behind_or_has_caught_up_does_not_wait() {
        let rate = CatchUpRate::default();
        assert_eq!(send(&rate, &[5, 7, 9, 5, 4]).await, 2);
        assert_eq!(send(&rate, &[0, 3, 2, 1]).await, 0);
    }
}
