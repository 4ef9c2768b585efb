//! Delays the SUBSCRIBEs at the remote broker until the outgoing queue has been sent.
//!
//! A new subscription brings the remote broker's retained messages. On topics that are bridged in both directions, they
//! would replace newer local ones that still wait in the queue.

use crate::local_queue::LocalQueue;
use crate::pace::WINDOW_MAX;
use std::time::Duration;
use tokio::time::Instant;

/// Time in which the local broker delivers a waiting message, if it has one.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Longest delay if the length of the queue is unknown, because steady traffic then looks like a backlog.
const UNKNOWN_MAX: Duration = Duration::from_secs(30);

/// State of the outgoing direction.
#[derive(Clone, Copy)]
pub(crate) struct Progress {
    /// Number of messages that it has passed on.
    pub(crate) finished: u64,
    /// Whether it is subscribed, and holds no message.
    pub(crate) is_idle: bool,
}

pub(crate) struct CatchUp {
    began: Instant,
    look_at: Instant,
    /// Number of finished messages at the last look.
    finished: u64,
    /// Length of the queue that is being sent, and the number of finished messages at its end.
    round: Option<(u64, u64)>,
    is_done: bool,
}

impl CatchUp {
    pub(crate) fn begin(now: Instant, progress: Progress) -> Self {
        Self { began: now, look_at: now + LOOK_EVERY, finished: progress.finished, round: None, is_done: false }
    }

    pub(crate) fn look_at(&self) -> Instant {
        self.look_at
    }

    /// Returns whether the SUBSCRIBEs wait for a long queue.
    pub(crate) fn is_behind(&self) -> bool {
        !self.is_done && self.round.is_some()
    }

    /// Returns whether the SUBSCRIBEs may be sent.
    pub(crate) fn is_done(&mut self, now: Instant, progress: Progress, queue: Option<&dyn LocalQueue>) -> bool {
        if self.is_done || now < self.look_at {
            return self.is_done;
        }
        let was_idle = progress.is_idle && progress.finished == self.finished;
        (self.look_at, self.finished) = (now + LOOK_EVERY, progress.finished);
        self.is_done = match (queue.and_then(LocalQueue::length), self.round) {
            (None, _) => was_idle || now >= self.began + UNKNOWN_MAX,
            (Some(queued), _) if queue.is_some_and(LocalQueue::is_copying) => {
                self.round = Some((u64::MAX, progress.finished + queued));
                false
            }
            // The bridge holds all of these messages, so it can compare the retained ones with them.
            (Some(queued), _) if queued <= WINDOW_MAX as u64 => true,
            (Some(_), Some((_, end))) if progress.finished < end => false,
            // Messages arrive faster than they leave, so the queue never ends.
            (Some(queued), Some((before, _))) if queued >= before => true,
            (Some(queued), _) => {
                self.round = Some((queued, progress.finished + queued));
                false
            }
        };
        self.is_done
    }
}
