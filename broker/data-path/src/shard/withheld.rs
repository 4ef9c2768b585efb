//! Withholds messages from clients whose access may have been revoked without this node's knowledge (P8, P13).
//!
//! After a partition, messages can reach a node before its route store has the current users, bans and tenants. So
//! messages from the retained message store, and those of a node that knows more access changes than this one, need a
//! recent confirmation. They are marked with [`Authorize::AfterCatchUp`]. Other messages need no quorum, and wait only
//! behind a withheld message for the same client.
//!
//! If no confirmation comes in time for a marked message, the shard drops it and delivers the unmarked ones behind it.
//! Once it has caught up, it disconnects the clean sessions that missed a message, so that they read the retained
//! messages again (P11). A member of a shared subscription leaves at once, so that other members get its next jobs.
//!
//! Above [`BYTES_HIGH`], the shard counts as congested, so publishers wait. That stops neither the messages that are on
//! their way nor those from the retained message store, so above [`BYTES_MAX`] it drops new ones in the same way (P6).

use super::connection::Conn;
use super::deliver::Frames;
use super::inbox::CONFIRM_AGAIN;
use super::{Moment, Shard};
use crate::delivery::confirmation::{BOUND, FRESH_WAIT};
use crate::delivery::live::{SessionRef, Target};
use crate::delivery::mailbox::{Authorize, ShardCommand};
use crate::records::counters;
use base_types::Message;
use inbox_api::WillFate;
use management::Condition;
use mqtt_codec::ReasonCode;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::{self, Rc};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

/// Size of a shard's withheld messages, in bytes, above which publishers wait. The messages then wait only as long as
/// a working leader may need, so that publishers continue without a quorum.
const BYTES_HIGH: usize = 32 << 20;
/// Size above which a shard drops messages instead of withholding them. Each node may have 16 MiB on their way.
const BYTES_MAX: usize = 128 << 20;
/// Wait of a message between distant nodes, in multiples of `Confirmation::timeout`. It outlasts an election.
const WAIT_TIMEOUTS: u32 = 3;

/// Copy of a message that its waiting receivers share. The original would keep a whole batch or read buffer allocated.
struct Kept(Arc<Message>);

impl Kept {
    fn bytes(&self) -> usize {
        size_of::<Message>() + self.0.cost()
    }
}

struct Waiting {
    message: Rc<Kept>,
    target: Target,
    authorize: Authorize,
    since: Instant,
}

/// Messages that wait until a shard has the current users, rules, bans and tenants.
#[derive(Default)]
pub(super) struct Withheld {
    /// Whether a task waits for a confirmation.
    is_catching_up: Cell<bool>,
    /// Whether a client has missed a message during this wait.
    has_missed: Cell<bool>,
    messages: RefCell<BTreeMap<SessionRef, Vec<Waiting>>>,
    /// Size of `messages`. A message counts once, until its last receiver stops waiting.
    bytes: Cell<usize>,
    /// Message that was withheld last. Its next receivers get the same copy.
    last: RefCell<(Weak<Message>, rc::Weak<Kept>)>,
    /// Value of `Confirmation::resumed` with which the shard has last caught up, and the time until which that
    /// holds without a newer confirmation.
    caught_up: Cell<Option<(u64, Instant)>>,
    has_caught_up: Notify,
}

impl Withheld {
    /// Returns whether messages wait for a client.
    #[inline]
    pub(super) fn has(&self, session: SessionRef) -> bool {
        self.is_catching_up.get() && self.messages.borrow().contains_key(&session)
    }

    /// Returns the copy of a message for one more receiver, and counts its size.
    fn keep(&self, message: &Arc<Message>) -> Rc<Kept> {
        self.bytes.set(self.bytes.get() + size_of::<Waiting>());
        let mut last = self.last.borrow_mut();
        if last.0.as_ptr() == Arc::as_ptr(message)
            && let Some(kept) = last.1.upgrade()
        {
            return kept;
        }
        let kept = Rc::new(Kept(Arc::new(message.detached())));
        self.bytes.set(self.bytes.get() + kept.bytes());
        *last = (Arc::downgrade(message), Rc::downgrade(&kept));
        kept
    }

    /// Undoes one call of [`Self::keep`], and returns the message.
    fn release(&self, kept: Rc<Kept>) -> Arc<Message> {
        let message = Arc::clone(&kept.0);
        let freed = Rc::into_inner(kept).map_or(0, |kept| kept.bytes());
        self.bytes.set(self.bytes.get() - size_of::<Waiting>() - freed);
        message
    }

    fn is_high(&self) -> bool {
        self.bytes.get() > BYTES_HIGH
    }
}

impl Shard {
    /// Returns whether the shard must [catch up](Self::catch_up) before it can trust the access of a client.
    pub(super) fn must_catch_up(&self, conn: &mut Conn, now: Instant) -> bool {
        self.has_revocable_access(conn) && !self.has_current_access(now)
    }

    fn has_current_access(&self, now: Instant) -> bool {
        let confirmation = &self.node.confirmation;
        let holds = |(resumed, until): (u64, Instant)| {
            confirmation.covers_delivery(now) && resumed == confirmation.resumed() || now <= until
        };
        !self.withheld.is_catching_up.get() && self.withheld.caught_up.get().is_some_and(holds)
    }

    /// Delivers a message that is marked with [`Authorize::AfterCatchUp`], now or later.
    pub(super) fn deliver_after_catch_up(
        self: &Rc<Self>,
        at: Moment,
        message: &Arc<Message>,
        target: Target,
        frames: &mut Frames,
    ) {
        let must_wait = match self.find(target.session) {
            Some(conn) => self.must_catch_up(&mut conn.borrow_mut(), at.now),
            // Another member of the shared subscription would get the message.
            None => target.group.is_some() && self.node.other_nodes.is_in_cluster() && !self.has_current_access(at.now),
        };
        if must_wait {
            self.withhold(at.now, message, target, Authorize::AfterCatchUp);
        } else {
            self.deliver(at, message, target, frames);
        }
    }

    /// Keeps a message until the shard has caught up. An unmarked message must follow a withheld one.
    #[cold]
    pub(super) fn withhold(
        self: &Rc<Self>,
        since: Instant,
        message: &Arc<Message>,
        target: Target,
        authorize: Authorize,
    ) {
        self.begin_catch_up();
        let withheld = &self.withheld;
        if withheld.bytes.get() > BYTES_MAX {
            return self.drop_withheld(&target);
        }
        let waiting = Waiting { message: withheld.keep(message), target, authorize, since };
        withheld.messages.borrow_mut().entry(waiting.target.session).or_default().push(waiting);
        self.mailbox.set_withholds_much(withheld.is_high());
    }

    /// Delivers the withheld messages of a client whose access is confirmed.
    pub(super) fn deliver_withheld(self: &Rc<Self>, session: SessionRef) {
        let Some(messages) = self.withheld.messages.borrow_mut().remove(&session) else { return };
        let at = self.moment();
        for Waiting { message, target, .. } in messages {
            self.deliver(at, &self.withheld.release(message), target, &mut Frames::new(1));
        }
        self.mailbox.set_withholds_much(self.withheld.is_high());
    }

    /// Drops the withheld messages of a deleted tenant's client. Once it is gone, nothing tells whose they are.
    pub(super) fn discard_withheld(&self, session: SessionRef) {
        let Some(messages) = self.withheld.messages.borrow_mut().remove(&session) else { return };
        self.count_dropped(counters::TENANT_DISABLED, messages.len() as u64);
        for waiting in messages {
            self.withheld.release(waiting.message);
        }
        self.mailbox.set_withholds_much(self.withheld.is_high());
    }

    /// Waits until the current users, rules, bans and tenants apply to all clients of this shard.
    pub(super) async fn catch_up(self: &Rc<Self>) {
        let has_caught_up = self.withheld.has_caught_up.notified();
        self.begin_catch_up();
        has_caught_up.await;
    }

    fn begin_catch_up(self: &Rc<Self>) {
        if self.withheld.is_catching_up.replace(true) {
            return;
        }
        let shard = Rc::clone(self);
        super::SHARD.spawn_local(async move {
            let mut applied = pin!(shard.apply_current_access());
            while timeout(CONFIRM_AGAIN, &mut applied).await.is_err() {
                shard.expire_withheld(shard.withheld_wait_max());
            }
            shard.end_catch_up();
        });
    }

    /// Returns how long a message may wait. Its publisher waits as long for a confirmation, and then gets a PUBACK.
    fn withheld_wait_max(&self) -> Duration {
        let timeout = self.node.confirmation.timeout();
        if self.withheld.is_high() { timeout / 4 } else { FRESH_WAIT.max(timeout * WAIT_TIMEOUTS) }
    }

    /// Asks only the route store, because a confirmation also waits for the leader of the session store.
    async fn apply_current_access(&self) {
        let (node, wait_max) = (&self.node, self.node.confirmation.timeout());
        loop {
            let (began, resumed) = (node.clock.now(), node.confirmation.resumed());
            let is_confirmed = timeout(wait_max, node.dist.catch_up()).await == Ok(true);
            if is_confirmed && !node.conditions.has(Condition::NoLease) && node.refresh_access() {
                // The commands that disconnect the revoked clients are ahead of this one.
                let (barrier, passed) = oneshot::channel();
                self.mailbox.push(ShardCommand::Barrier(barrier));
                drop(passed.await);
                let now = node.clock.now();
                // The process may have been suspended meanwhile.
                if now.saturating_duration_since(began) <= wait_max {
                    // Between distant nodes, the response alone can take longer than `covers_delivery` allows.
                    let until = (began + wait_max / 4).max(now + BOUND);
                    return self.withheld.caught_up.set(Some((resumed, until)));
                }
            } else {
                sleep(CONFIRM_AGAIN).await;
            }
        }
    }

    fn end_catch_up(self: &Rc<Self>) {
        self.withheld.is_catching_up.set(false);
        let sessions: Vec<_> = self.withheld.messages.borrow().keys().copied().collect();
        for session in sessions {
            self.deliver_withheld(session);
        }
        if self.withheld.has_missed.take() {
            for conn in self.connections() {
                let has_missed = conn.borrow_mut().rare.as_mut().is_some_and(|it| std::mem::take(&mut it.has_missed));
                if has_missed && conn.borrow().subscribes_live() {
                    self.end_after_missed(&conn);
                }
            }
        }
        self.withheld.has_caught_up.notify_waiters();
    }

    /// Drops the marked messages that have waited for `wait_max`, so that those behind them continue without a quorum.
    pub(super) fn expire_withheld(self: &Rc<Self>, wait_max: Duration) {
        let at = self.moment();
        let stays = |it: &Waiting| {
            it.authorize == Authorize::AfterCatchUp && at.now.saturating_duration_since(it.since) < wait_max
        };
        for (session, mut messages) in self.withheld.messages.take() {
            let end = messages.iter().position(stays).unwrap_or(messages.len());
            for Waiting { message, target, authorize, .. } in messages.drain(..end) {
                let message = self.withheld.release(message);
                match authorize {
                    Authorize::AtOnce => self.deliver(at, &message, target, &mut Frames::new(1)),
                    Authorize::AfterCatchUp => self.drop_withheld(&target),
                }
            }
            if !messages.is_empty() {
                self.withheld.messages.borrow_mut().insert(session, messages);
            }
        }
        self.mailbox.set_withholds_much(self.withheld.is_high());
    }

    fn drop_withheld(&self, target: &Target) {
        let Some(conn) = self.find(target.session) else { return self.count_dropped(counters::UNAVAILABLE, 1) };
        let mut conn = conn.borrow_mut();
        conn.rare().has_missed = true;
        self.withheld.has_missed.set(true);
        self.report_dropped(&conn, counters::UNAVAILABLE, 1);
        if target.group.is_some() && conn.subscribes_live() {
            self.node.disconnect(target.session, ReasonCode::ServerBusy, WillFate::Publish);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::withheld_test::message;

    #[test]
    fn a_message_counts_once_until_its_last_receiver_stops_waiting() {
        let (withheld, original) = (Withheld::default(), Arc::new(message(vec![0; 100_000].into())));
        let (first, second) = (withheld.keep(&original), withheld.keep(&original));
        assert_eq!(withheld.bytes.get() / 100_000, 1);
        withheld.release(first);
        assert_eq!(withheld.bytes.get() / 100_000, 1);
        let released = withheld.release(second);
        assert_eq!(withheld.bytes.get(), 0);
        assert_ne!(released.payload.as_ptr(), original.payload.as_ptr(), "the original may be part of a large buffer");
    }
}
