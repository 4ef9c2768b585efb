//! Timers of a shard (thread): one heap for the deadlines of all its connections.

use crate::delivery::live::SessionRef;
use base_types::Clock;
use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Instant;
use tokio::sync::Notify;

/// Timers of a shard. A timer is only a hint to check the deadline of a connection. So a deadline can move with each
/// packet without a change of the timers.
#[derive(Debug, Default)]
pub(crate) struct Timers {
    heap: RefCell<BinaryHeap<Timer>>,
    /// Notified when a timer becomes the earliest one.
    earlier: Notify,
}

/// Time, and the session whose deadline must be checked then. A timer without a session only wakes the timer loop.
/// [`Reverse`] makes the earliest timer the first one in the heap.
type Timer = Reverse<(Instant, Option<SessionRef>)>;

impl Timers {
    pub(crate) fn set(&self, at: Instant, session: Option<SessionRef>) {
        let mut heap = self.heap.borrow_mut();
        let is_earliest = heap.peek().is_none_or(|Reverse((first, _))| at < *first);
        heap.push(Reverse((at, session)));
        drop(heap);
        if is_earliest {
            self.earlier.notify_one();
        }
    }

    /// Waits until a timer is due.
    pub(crate) async fn wait(&self, clock: &dyn Clock) {
        loop {
            let next = self.heap.borrow().peek().map(|Reverse((at, _))| *at);
            match next {
                Some(at) if at <= clock.now() => return,
                Some(at) => tokio::select! {
                    () = tokio::time::sleep_until(at.into()) => return,
                    () = self.earlier.notified() => {}
                },
                None => self.earlier.notified().await,
            }
        }
    }

    /// Removes due timers until one of them belongs to a session, and returns that session. Returns `None` if no such
    /// timer is due.
    pub(crate) fn due(&self, now: Instant) -> Option<SessionRef> {
        let mut heap = self.heap.borrow_mut();
        while let Some(Reverse((at, _))) = heap.peek() {
            if *at > now {
                return None;
            }
            if let Some(Reverse((_, Some(session)))) = heap.pop() {
                return Some(session);
            }
        }
        None
    }
}
