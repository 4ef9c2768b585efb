//! Takes a session over from an older connection of the same client.

use super::Shard;
use super::connection::Conn;
use super::detach::Waiter;
use super::isolation::isolate;
use super::read::Step;
use crate::delivery::live::SessionRef;
use crate::delivery::mailbox::ShardCommand;
use base_types::ClientKey;
use inbox_api::WillFate;
use mqtt_codec::ReasonCode;
use mqtt_session::Event;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;
use tracing::warn;

/// Maximum time that CONNECT waits until an older connection of the client has ended. Then it waits at most the same
/// time again until the wills of the client are published.
pub(super) const TAKEOVER_WAIT: Duration = Duration::from_secs(2);
/// Maximum number of unread messages that are still accepted from the older connection.
pub(super) const LAST_MESSAGES: usize = 16;

impl Shard {
    /// Ends an older connection of a client, and waits until it has released the session. The wait can be short,
    /// because the store refuses changes from an older connection anyway.
    pub(super) async fn kick(&self, id: &ClientKey, session: SessionRef, reason: ReasonCode) {
        let Some(shard) = self.node.shards.get(usize::from(session.shard)) else { return };
        let (done, released) = oneshot::channel();
        shard.send(ShardCommand::Kick { session, reason, will: WillFate::Publish, done: Some(done) });
        if tokio::time::timeout(TAKEOVER_WAIT, released).await.is_err() {
            warn!(
                client = %id.client,
                "an older connection of this client still holds its session after {} s; the new connection no longer waits for it",
                TAKEOVER_WAIT.as_secs()
            );
        }
    }

    /// Records that a newer connection of the client has its session already, and so does not wait for this one.
    pub(super) fn mark_overtaken(&self, session: SessionRef) {
        self.when_released(session, Waiter { done: oneshot::channel().0, is_takeover: true });
    }

    /// Returns whether the waiting messages of an ended connection could arrive after its will, or after messages of a
    /// newer connection. This is so once a takeover has stopped waiting for the release of its session.
    pub(super) fn is_overtaken(&self, conn: &Conn) -> bool {
        let Some((will, _)) = conn.publishing().and_then(|publishing| publishing.routed.as_ref()) else { return false };
        let is_settled = |version| conn.identity.key().is_some_and(|id| !self.node.inbox.owns(&id, version));
        let has_gone_ahead = |waiter: &Waiter| waiter.is_takeover && waiter.done.is_closed();
        let releasing = self.releasing.borrow();
        will.is_some_and(is_settled) || releasing.get(&conn.me).into_iter().flatten().any(has_gone_ahead)
    }

    /// Handles the packets that have arrived from a connection that is being taken over. The client may have sent
    /// messages just before it connected again. Packets that must still wait are [skimmed](Self::skim_last_packets).
    pub(super) fn read_last_packets(self: &Rc<Self>, conn: &Rc<RefCell<Conn>>) {
        // The first step routes the messages for which the DISCONNECT waits.
        for size in [LAST_MESSAGES, 0] {
            isolate(conn, || {
                let (at, mut conn_ref) = (self.moment(), conn.borrow_mut());
                conn_ref.allow_disconnect();
                conn_ref.subscriptions.is_taken_over = true;
                if !conn_ref.is_open() || !conn_ref.session.is_connected() {
                    return;
                }
                if size > 0 {
                    self.read_arrived(&mut conn_ref, at.now);
                    conn_ref.rare().asking.room = size;
                }
                let size = if self.node.is_congested() { 0 } else { size };
                let mut step = Step { at, size, published: Vec::new() };
                self.decode_waiting(&mut conn_ref, &mut step);
                drop(conn_ref);
                if !step.published.is_empty() {
                    self.route(conn, step.at, step.published);
                }
            });
        }
    }
}

/// Returns the event that ends the older connection of a client.
pub(super) fn taken_over() -> Event {
    Event::Disconnect { reason: ReasonCode::SessionTakenOver, will: WillFate::Discard }
}
