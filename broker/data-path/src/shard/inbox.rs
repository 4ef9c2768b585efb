//! Reads the stored message queue of a persistent session, and records which messages were sent and acknowledged.

use super::Shard;
use super::connection::{Conn, Rare};
use super::pass_on::PassingOn;
use super::takeover::taken_over;
use crate::delivery::live::SessionRef;
use crate::delivery::routing::Filters;
use crate::records::counters;
use base_types::ClientKey;
use inbox_api::{Commit, Entry, InboxError, InboxFuture, SessionVersion, WillFate};
use mqtt_codec::ReasonCode;
use mqtt_session::{Event, OpId};
use std::ops::ControlFlow;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tracing::{debug, warn};

/// Approximate maximum size of the messages in one read from a stored queue, in bytes.
const FETCH_BYTES: usize = 256 * 1024;
/// Pause after a failed attempt to confirm the users and rules.
pub(super) const CONFIRM_AGAIN: Duration = Duration::from_millis(100);

impl Shard {
    /// Reads messages from the stored queue of a persistent session. Returns them as an event if they are in memory.
    /// Otherwise other threads read them from disk, and the session gets the event later.
    pub(super) fn fetch(self: &Rc<Self>, conn: &mut Conn, mut from_seq: u64, max: usize) -> Option<Event> {
        let (id, version) = conn.inbox()?;
        loop {
            let mut entries = self.node.inbox.fetch(&id, version, from_seq, max, FETCH_BYTES);
            match entries.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(read) if !self.needs_current_access(conn, read.as_deref().unwrap_or_default()) => {
                    match self.check_entries(conn, &id, version, read) {
                        ControlFlow::Break(event) => return Some(event),
                        ControlFlow::Continue(next) => from_seq = next,
                    }
                }
                polled => {
                    if let Poll::Ready(read) = polled {
                        entries = Box::pin(std::future::ready(read));
                    }
                    let (me, shard) = (conn.me, Rc::clone(self));
                    self.spawn_for(me, async move { shard.fetch_later(me, id, version, max, entries).await });
                    return None;
                }
            }
        }
    }

    /// Returns whether stale users or rules could leak, drop or reorder these messages.
    fn needs_current_access(&self, conn: &mut Conn, entries: &[Entry]) -> bool {
        if entries.is_empty() || !self.node.other_nodes.is_in_cluster() {
            return false;
        }
        let passing_on = conn.rare.as_ref().and_then(|rare| rare.passing_on.as_deref());
        if passing_on.is_some_and(PassingOn::has_unconfirmed) || self.has_stale_access(conn) {
            return true;
        }
        let permissions = conn.identity.permissions(&self.node.access);
        entries.iter().any(|entry| !permissions.may_receive(&entry.message.topic))
    }

    /// Returns whether other nodes may know of a change that restricts a client. Anonymous clients without rules are
    /// exempt, so that they never wait.
    pub(super) fn has_revocable_access(&self, conn: &mut Conn) -> bool {
        self.node.other_nodes.is_in_cluster()
            && (!conn.identity.user.is_empty() || conn.identity.permissions(&self.node.access).has_rules())
    }

    /// Returns whether a client must pass [`Self::confirm_access`] before it gets stored messages. After a partition, a
    /// node's session store can catch up long before its route store does.
    pub(super) fn has_stale_access(&self, conn: &mut Conn) -> bool {
        let node = &self.node;
        if !self.has_revocable_access(conn) {
            return false;
        }
        // The changes that arrive after a pause may not have reached this connection yet.
        !node.confirmation.covers_delivery(node.clock.now())
            || conn.rare().access_confirmed != Some(node.confirmation.resumed())
            || self.withheld.has(conn.me)
    }

    /// Waits until this node has the current users, rules and bans, and applies them to a client. Returns whether the
    /// client is still connected.
    pub(super) async fn confirm_access(self: &Rc<Self>, me: SessionRef) -> bool {
        loop {
            let is_confirmed = self.node.confirm_routes().await.is_ok();
            let resumed = self.node.confirmation.resumed();
            let is_current = is_confirmed && self.node.refresh_access();
            let Some(conn) = self.find(me).filter(|conn| conn.borrow().is_open()) else { return false };
            if is_current {
                // A client that only logs in needs no such state.
                if let Some(rare) = &mut conn.borrow_mut().rare {
                    rare.access_confirmed = Some(resumed);
                }
                let Some(reason) = self.reason_to_leave(&mut conn.borrow_mut()) else {
                    // Stored messages must not overtake these.
                    self.deliver_withheld(me);
                    return true;
                };
                self.dispatch_to(&conn, Event::Disconnect { reason, will: WillFate::Discard });
                return false;
            }
            tokio::time::sleep(CONFIRM_AGAIN).await;
        }
    }

    /// Waits for messages from the stored queue of a session, and passes them to the session.
    async fn fetch_later(
        self: Rc<Self>,
        me: SessionRef,
        id: ClientKey,
        version: SessionVersion,
        max: usize,
        entries: InboxFuture<Vec<Entry>>,
    ) {
        let entries = entries.await;
        let Some(conn) = self.find(me) else { return };
        let must_wait = self.needs_current_access(&mut conn.borrow_mut(), entries.as_deref().unwrap_or_default());
        drop(conn);
        if must_wait && !self.confirm_and_pass_on(me).await {
            return;
        }
        let Some(conn) = self.find(me) else { return };
        let event = {
            let mut conn = conn.borrow_mut();
            match self.check_entries(&mut conn, &id, version, entries) {
                ControlFlow::Break(event) => Some(event),
                ControlFlow::Continue(next) => self.fetch(&mut conn, next, max),
            }
        };
        if let Some(event) = event {
            self.dispatch_to(&conn, event);
        }
    }

    /// Removes the messages that the client is not allowed to receive, and retained messages on topics with a newer
    /// message. Another member of the group gets a message of a shared subscription that this client is not allowed to
    /// receive. Returns the event for the session, or the number from which to read on if no message is left.
    fn check_entries(
        self: &Rc<Self>,
        conn: &mut Conn,
        id: &ClientKey,
        version: SessionVersion,
        entries: Result<Vec<Entry>, InboxError>,
    ) -> ControlFlow<Event, u64> {
        let mut entries = match entries {
            Ok(entries) => entries,
            Err(InboxError::Fenced) => return ControlFlow::Break(taken_over()),
            Err(error) => {
                warn!(
                    client = %id.client, %error,
                    "disconnected a client: the messages of its persistent session could not be read"
                );
                let (reason, will) = (ReasonCode::ServerUnavailable, WillFate::Publish);
                return ControlFlow::Break(Event::Disconnect { reason, will });
            }
        };
        let Some(last) = entries.last().map(|entry| entry.seq) else {
            return ControlFlow::Break(Event::Fetched(entries));
        };
        let Some(permissions) = conn.identity.permissions_if_admitted(&self.node.access) else {
            return ControlFlow::Break(conn.access_is_withdrawn());
        };
        let Rare { latest, passing_on, .. } = &mut **conn.rare.get_or_insert_default();
        let unread = latest.record_read(last);
        let (mut unwanted, mut denied) = (Vec::new(), Vec::new());
        entries.retain_mut(|entry| {
            // Only an unwanted message is read again, until its removal is committed. Another member may have it by
            // now, so it stays unwanted even if the rules have changed.
            if entry.seq < unread {
                if !passing_on.as_ref().is_some_and(|passing_on| passing_on.keeps(entry.seq)) {
                    unwanted.push(entry.seq);
                }
                return false;
            }
            if PassingOn::is_inherited(passing_on.as_deref(), entry) {
                denied.push(entry.clone());
                return false;
            }
            if !permissions.may_receive(&entry.message.topic) {
                let (wall, topic) = (self.node.clock.wall(), &entry.message.topic);
                self.trace_denied(wall, &id.tenant, Some(&id.client), Some(topic), "delivery");
                let is_withheld = conn.session.withhold(entry);
                if !is_withheld {
                    denied.push(entry.clone());
                }
                return is_withheld;
            }
            let is_resent = entry.seq < conn.attachment.resent_below;
            let is_wanted = is_resent || self.record_entry(latest, entry);
            if !is_wanted {
                unwanted.push(entry.seq);
            }
            is_wanted
        });
        self.follow_latest(conn.me, latest);
        self.count_dropped(counters::NOT_AUTHORIZED, self.pass_on_entries(conn, &denied));
        self.remove_entries(id, version, unwanted);
        if entries.is_empty() { ControlFlow::Continue(last + 1) } else { ControlFlow::Break(Event::Fetched(entries)) }
    }

    /// Removes messages from the stored queue of a session without sending them: the access rules deny them, or the
    /// client already has the same or newer messages.
    pub(super) fn remove_entries(&self, id: &ClientKey, version: SessionVersion, entries: Vec<u64>) {
        if entries.is_empty() {
            return;
        }
        let committed = self.node.inbox.commit(id, version, Commit { done: entries, ..Commit::default() });
        let client = id.client.clone();
        super::SHARD.spawn_local(async move {
            if let Err(error) = committed.await {
                debug!(%client, %error, "could not remove unwanted messages from the queue of a client: the access rules deny them, or the client already has the same or newer ones; the next read of the queue tries again");
            }
        });
    }

    /// Stores exactly which messages a member of a shared subscription has been sent, when its connection ends. A QoS 2
    /// message that counts as sent can never go to another member.
    pub(super) fn commit_sent_exactly(self: &Rc<Self>, conn: &Conn) {
        if let Some(exact) = conn.session.uncommitted_sent_upto()
            && Filters::parse(&conn.subscriptions.filters).has_shared()
        {
            self.commit(conn, None, Commit { sent_upto: Some(exact), ..Commit::default() });
        }
    }

    /// Stores which queued messages the client has acknowledged. If the MQTT session waits for the result (`op`),
    /// passes the result to it.
    pub(super) fn commit(self: &Rc<Self>, conn: &Conn, op: Option<OpId>, commit: Commit) {
        let Some((id, version)) = conn.inbox() else { return };
        let committed = self.node.inbox.commit(&id, version, commit);
        let (me, shard) = (conn.me, Rc::clone(self));
        self.spawn_for(me, async move {
            let result = match shard.node.late.watch(committed).await {
                Ok(()) => Ok(()),
                Err(InboxError::Fenced) => {
                    shard.dispatch(me, taken_over());
                    return;
                }
                Err(error) => {
                    debug!(client = %id.client, %error, "the acknowledgements of a client with a persistent session could not be stored");
                    Err(ReasonCode::ServerUnavailable)
                }
            };
            match (op, result) {
                (Some(op), result) => shard.dispatch(me, Event::Committed(op, result)),
                // The session does not wait for the result. If the session continued, its state would differ from the
                // stored one.
                (None, Err(reason)) => shard.dispatch(me, Event::Disconnect { reason, will: WillFate::Publish }),
                (None, Ok(())) => {}
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{Cluster, clean, persistent, publish};
    use base_types::{ClientId, ClientKey, Incarnation, NodeId, NodeRun, PacketId, QoS, TenantId};
    use inbox_store::{ImportedSession, ImportedState};
    use mqtt_codec::{Packet, ReasonCode, Version};
    use mqtt_session::Settings;

    /// A CONNECT from before a promotion can take its session in the promoted range, before that is prepared.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_connection_ends_when_a_promotion_marks_its_session_as_disconnected() {
        let cluster = Cluster::start(1).await;
        let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
        let nobody = NodeRun { node: NodeId(u64::MAX), incarnation: Incarnation(0) };
        assert_eq!(cluster.members[0].node.inbox.resume(nobody).await, Ok(1));
        let end = device.answer().await;
        assert!(matches!(&end, Some(Packet::Disconnect(it)) if it.reason_code == ReasonCode::ServerBusy), "{end:?}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_restored_session_frees_a_packet_id_before_its_use_on_a_later_connection() {
        let cluster = Cluster::start(1).await;
        let state = ImportedState {
            is_restored: true,
            has_empty_queue: true,
            pause: None,
            will_handling: inbox_store::WillHandling::Schedule,
            owner: "".into(),
            expiry_secs: 3600,
            limits: Settings::default().queue_limits(),
            detached_at: None,
            next_seq: 7,
            sent_upto: 7,
            released: Vec::new(),
            inbound: Vec::new(),
            will: None,
        };
        let inbox = ClientKey { tenant: TenantId::default(), client: ClientId::new("device").unwrap() };
        let (state, subscriptions, messages) = (Some(state), Vec::new(), Vec::new());
        let session =
            ImportedSession { inbox, source: 9, number: 1, state, subscriptions, retained_due: Vec::new(), messages };
        cluster.members[0].node.inbox.import(session).await.unwrap();
        cluster.connect(0, persistent(Version::V5, "device")).await.subscribe("t", QoS::ExactlyOnce).await;

        let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
        cluster
            .connect(0, clean(Version::V5, "publisher"))
            .await
            .publish(publish("t", "new", QoS::ExactlyOnce, 1))
            .await;
        let first = device.read().await;
        let Some(Packet::PubRel(release)) = first else { panic!("expected PUBREL, got {first:?}") };
        assert_eq!(release.packet_id.get(), 7);
        device.send(Packet::PubComp(release)).await;
        assert_eq!(device.next_message().await.unwrap().packet_id, PacketId::new(7));
    }
}
