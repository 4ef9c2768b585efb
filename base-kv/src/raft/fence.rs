//! Decides whether a replica may still take part in its Raft group, or has left the group for a recovery.
//!
//! A range that has lost its majority can continue with one surviving replica, in a new Raft group. Before that, the
//! survivor asks every reachable member for a promise: from then on, the member votes for no candidate and takes no log
//! entries in the old group. So the old group can't resume its work unnoticed.

use base_kv_api::{RangeId, ReplicaId};
use base_types::NodeId;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use tokio::sync::Notify;

/// Promise of a replica to take no further part in its Raft group, because a recovery continues the range with a new
/// group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Promise {
    /// The range, with the number (epoch) of the new Raft group.
    pub(crate) to: RangeId,
    /// Member that carries out the recovery, and its node. This member can be asked whether the recovery has failed.
    /// `None` if the new Raft group is known to exist, so that the recovery can't fail any more.
    pub(crate) survivor: Option<(ReplicaId, NodeId)>,
}

/// Barrier for messages from the leaders and candidates of a replica's Raft group. The barrier is open until the
/// replica promises to leave the group for a new one, which a recovery creates.
#[derive(Default)]
pub(crate) struct Fence {
    promise: Mutex<Option<Promise>>,
    closed: AtomicBool,
    /// Whether the replica's data is reserved for the new Raft group that the replica has promised to join. If so, the
    /// replica can't promise to join another group.
    sealed: AtomicBool,
    /// Whether a promotion has ended the term of the replica. The barrier then never opens again.
    frozen: AtomicBool,
    /// Number of messages from leaders and candidates that are being processed.
    passing: AtomicUsize,
    passed: Notify,
}

/// Permission to process a message from a leader or candidate. [`Fence::close`] waits until it is dropped.
pub(crate) struct Pass<'a>(&'a Fence);

impl Fence {
    /// Returns the barrier of a replica that starts. If the replica had promised to leave its Raft group before the
    /// restart, the barrier refuses messages from leaders and candidates again.
    pub(crate) fn new(promise: Option<Promise>) -> Self {
        Self { closed: AtomicBool::new(promise.is_some()), promise: Mutex::new(promise), ..Self::default() }
    }

    pub(crate) fn promise(&self) -> Option<Promise> {
        *self.promise.lock()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }

    /// Lets a message from a leader or candidate pass, unless the replica has promised to leave its Raft group.
    pub(crate) fn pass(&self) -> Option<Pass<'_>> {
        self.passing.fetch_add(1, Ordering::SeqCst);
        let pass = Pass(self);
        (!self.is_closed()).then_some(pass)
    }

    /// Refuses all further messages from leaders and candidates, and waits until the earlier messages are processed.
    ///
    /// Fails if the replica has already promised to join another new Raft group, and that group is newer than the one
    /// in `promise`, or the replica's data is reserved for it. The error is the range, with the number (epoch) of that
    /// other group.
    pub(crate) async fn close(&self, promise: Promise) -> Result<(), RangeId> {
        {
            let mut held = self.promise.lock();
            if let Some(held) = *held
                && (self.is_frozen()
                    || held.to != promise.to
                        && (self.sealed.load(Ordering::SeqCst) || held.to.epoch > promise.to.epoch))
            {
                return Err(held.to);
            }
            *held = Some(promise);
            self.closed.store(true, Ordering::SeqCst);
        }
        self.until_still().await;
        Ok(())
    }

    /// Refuses all further messages for good, because a promotion has ended the term of the Raft group `range`.
    pub(crate) fn freeze(&self, range: RangeId) {
        let mut held = self.promise.lock();
        *held = Some(Promise { to: range, survivor: None });
        self.frozen.store(true, Ordering::SeqCst);
        self.closed.store(true, Ordering::SeqCst);
    }

    pub(crate) fn is_frozen(&self) -> bool {
        self.frozen.load(Ordering::SeqCst)
    }

    /// Waits until the messages are processed that have passed before the barrier was closed.
    pub(crate) async fn until_still(&self) {
        loop {
            let passed = self.passed.notified();
            let mut passed = std::pin::pin!(passed);
            passed.as_mut().enable();
            if self.passing.load(Ordering::SeqCst) == 0 {
                return;
            }
            passed.await;
        }
    }

    /// Reserves the replica's data for the new Raft group `to`, so that the replica can't promise to join another group
    /// any more. Returns false if the promise to join `to` no longer holds.
    pub(crate) fn seal(&self, to: RangeId) -> bool {
        let held = self.promise.lock();
        let kept = held.is_some_and(|held| held.to == to);
        self.sealed.store(kept, Ordering::SeqCst);
        kept
    }

    /// Withdraws the promise to join `promised`, and accepts messages from leaders and candidates again. Returns false
    /// if the replica never made this promise, or has since promised to join another Raft group.
    pub(crate) fn open(&self, promised: RangeId) -> bool {
        let mut held = self.promise.lock();
        let was = held.is_some_and(|held| held.to == promised) && !self.is_frozen();
        if was {
            *held = None;
            self.closed.store(false, Ordering::SeqCst);
        }
        was
    }
}

impl Drop for Pass<'_> {
    fn drop(&mut self) {
        if self.0.passing.fetch_sub(1, Ordering::SeqCst) == 1 && self.0.is_closed() {
            self.0.passed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    fn to(epoch: u64) -> Promise {
        Promise { to: RangeId { id: 0, lineage: 1, epoch }, survivor: Some((1.into(), NodeId(1))) }
    }

    #[tokio::test]
    async fn a_promise_waits_for_what_is_under_way_and_then_nothing_passes() {
        let fence = Fence::default();
        let pass = fence.pass().unwrap();
        let mut closing = Box::pin(fence.close(to(5)));
        assert!((&mut closing).now_or_never().is_none());
        assert!(fence.pass().is_none());
        drop(pass);
        assert_eq!(closing.await, Ok(()));
        assert!(fence.pass().is_none());
        assert!(fence.open(to(5).to) && fence.pass().is_some());
    }

    #[tokio::test]
    async fn the_later_of_two_promises_holds_until_the_data_are_handed_on() {
        let fence = Fence::default();
        fence.close(to(5)).await.unwrap();
        assert_eq!(fence.close(to(4)).await, Err(to(5).to));
        fence.close(to(6)).await.unwrap();
        assert!(!fence.seal(to(5).to), "the promise to join Raft group 6 holds");
        assert!(!fence.open(to(5).to) && fence.is_closed());
        assert!(fence.seal(to(6).to));
        assert_eq!(fence.close(to(7)).await, Err(to(6).to));
        assert_eq!(Fence::new(Some(to(6))).close(to(5)).await, Err(to(6).to), "after a restart");
    }
}
