//! Releases the session of a client when its connection ends.

use super::Shard;
use super::connection::Conn;
use crate::delivery::detach;
use crate::delivery::live::SessionRef;
use crate::records::counters;
use crate::records::refusals::Reason;
use base_types::{ClientKey, Message, QoS, SubscriptionFilter, TopicName, WallMs};
use bytes::Bytes;
use bytestring::ByteString;
use inbox_api::{Detach, SessionRules, WillFate};
use mqtt_auth::{Permissions, Principal};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tracing::{debug, info};

/// Maximum time for which a client that has to leave, or a node that stops, waits until sessions are released.
const HOLD_MAX: Duration = Duration::from_secs(2);

/// Caller that waits until a connection has released its session.
pub(super) struct Waiter {
    /// Dropped at the release. It is closed if the caller has stopped waiting.
    pub(super) done: oneshot::Sender<()>,
    /// Whether the caller is a newer connection of the client.
    pub(super) is_takeover: bool,
}

/// The parts of a will that its authorization depends on.
pub(super) struct WillTarget {
    topic: TopicName,
    qos: QoS,
    retain: bool,
    /// Stored form of the rules that apply to the will, as its session has it.
    pub(super) rules: Option<WallMs>,
}

impl WillTarget {
    pub(super) fn of(will: &Message) -> Self {
        Self { topic: will.topic.detached(), qos: will.qos, retain: will.retain, rules: will.expires_at }
    }

    /// Returns a message without content that is authorized like the will.
    pub(super) fn to_message(&self) -> Message {
        Message {
            topic: self.topic.clone(),
            payload: Bytes::new(),
            qos: self.qos,
            retain: self.retain,
            properties: Bytes::new(),
            expires_at: None,
            publisher: None,
        }
    }
}

impl Conn {
    /// Returns the cause for which a will is dropped because its client has lost its access or its tenant.
    fn cause_of_lost_will(&self, fate: WillFate) -> Option<&'static str> {
        if fate != WillFate::Discard {
            // A stored will records no generation, so it would reach the present tenant.
            return self.identity.is_of_other_generation().then_some(counters::TENANT_DISABLED);
        }
        match self.report.refusal? {
            Reason::TenantDisabled | Reason::LostDeletion => Some(counters::TENANT_DISABLED),
            Reason::Banned(_)
            | Reason::CertificateRevoked
            | Reason::RightsChanged
            | Reason::SubscriptionWithdrawn
            | Reason::WillDenied => Some(counters::WILL_NOT_AUTHORIZED),
            _ => None,
        }
    }
}

impl Shard {
    /// Releases the session of a connection that ends: removes subscriptions that end with it, marks a persistent
    /// session as disconnected, and then frees the client id. Undelivered messages of a shared subscription go to other
    /// clients with the same shared subscription.
    pub(super) fn detach(self: &Rc<Self>, conn: &mut Conn, expiry_secs: Option<u32>, will: WillFate) {
        let unfinished = conn.rare.as_mut().and_then(|rare| rare.unfinished.take());
        let differences = self.last_differences(conn);
        self.commit_sent_exactly(conn);
        self.remove_subscriptions(conn);
        if let Some(unfinished) = unfinished {
            let generation = conn.identity.generation();
            conn.rare().shares.leave(&self.node, generation, &unfinished);
        }
        if conn.identity.is_of_other_generation() {
            self.discard_withheld(conn.me);
        }
        let (me, node) = (conn.me, Arc::clone(&self.node));
        if conn.attachment.inbox.is_some() && matches!(will, WillFate::Defer { .. }) && node.other_nodes.is_in_cluster()
        {
            self.hold_until_detached(conn);
        }
        let (claimed, inbox) = (conn.identity.claimed(), conn.inbox());
        self.unclaim(conn);
        conn.attachment.inbox = None;
        if let Some(id) = &claimed {
            node.registry.close(id, me);
        }
        let Some((inbox, version)) = inbox else { return self.release_after(conn.when_routed(None), me, claimed) };
        let has_will = conn.rare.as_ref().is_some_and(|rare| rare.will_target.is_some());
        let will = self.authorize_will(conn, will);
        let (publisher, waiting_will) = (self.find(me), (has_will && will == WillFate::Publish).then_some(version));
        let has_disconnected = matches!(will, WillFate::Defer { .. }).then(|| {
            let (discard_will, has_disconnected) = oneshot::channel();
            conn.rare().discard_will = Some(discard_will);
            has_disconnected
        });
        let passing_on = conn.rare.as_mut().and_then(|rare| rare.passing_on.as_deref_mut());
        let passed_on = passing_on.and_then(|passing_on| passing_on.finish().map(Box::pin));
        let (shard, detaching) = (Rc::clone(self), self.detaching.token());
        // The client's next connection would undo an UNSUBSCRIBE that is halfway done.
        let subscriptions_changed = conn.subscriptions.order.take_end().filter(|_| conn.session.has_inbox());
        self.releasing.borrow_mut().entry(me).or_default();
        super::SHARD.spawn_local(async move {
            let mut routed = publisher.and_then(|conn| conn.borrow_mut().when_routed(waiting_will));
            if let Some(passed_on) = passed_on {
                passed_on.await;
            }
            if let Some(differences) = differences {
                Box::pin(shard.correct_later(differences)).await;
            }
            // The will must not overtake messages that wait for a confirmation or a service. In other cases the
            // store must learn of the end first, or a takeover would publish the will.
            if let Some(routed) = routed.take_if(|_| waiting_will.is_some()) {
                drop(routed.await);
            }
            // Another thread publishes the will.
            shard.send_commands();
            let detach = Detach { inbox: inbox.clone(), version, expiry_secs, will };
            detach::detach(&node, detach, || shard.release_after(routed.or(subscriptions_changed), me, claimed)).await;
            if let Some(has_disconnected) = has_disconnected
                && has_disconnected.await.is_ok()
            {
                detach::discard_will(&node, &inbox, version).await;
            }
            drop(detaching);
        });
    }

    /// Frees the client id of an ended connection once its waiting messages are `routed`, so that they precede those of
    /// the client's next connection.
    fn release_after(self: &Rc<Self>, routed: Option<oneshot::Receiver<()>>, me: SessionRef, id: Option<ClientKey>) {
        let Some(routed) = routed else {
            // The next connection may be on another shard, which does not wait for this one's next flush.
            self.send_commands();
            if let Some(id) = id {
                self.node.release(&id, me);
            }
            return self.released(me);
        };
        self.releasing.borrow_mut().entry(me).or_default();
        let shard = Rc::clone(self);
        super::SHARD.spawn_local(self.detaching.track_future(async move {
            drop(routed.await);
            shard.release_after(None, me, id);
        }));
    }

    /// Discards and counts a will that only the connection or its node knows to be denied, for example that of a client
    /// with a JWT. All other wills are authorized when they are due.
    fn authorize_will(&self, conn: &mut Conn, fate: WillFate) -> WillFate {
        let target = conn.rare.as_mut().and_then(|rare| rare.will_target.take());
        let Some(WillTarget { topic, qos, retain, .. }) = target else { return fate };
        if let Some(cause) = conn.cause_of_lost_will(fate) {
            // A client that got no CONNACK has no will to lose.
            if conn.report.accepted.is_some() {
                self.count_dropped(cause, 1);
                debug!(client = ?conn.session.client_id(), topic = ?topic.as_str(), cause, "dropped the will of this client, because it has lost its access or its tenant");
            }
            return WillFate::Discard;
        }
        let allows = |rights: &Permissions| rights.may_publish(&topic, qos, retain);
        if matches!(fate, WillFate::Discard) || allows(conn.identity.permissions(&self.node.access)) {
            return fate;
        }
        let Some(client) = &conn.identity.principal else { return fate };
        let stored = Principal { accepted: None, ..client.clone() };
        let has_own_rules = conn.identity.session_rules(&self.node.access) == SessionRules::OfLogin;
        if !has_own_rules && !self.node.access.rules_differ() && !self.node.access.of_stored(&stored).iter().any(allows)
        {
            return fate;
        }
        self.node.metrics.node().denied.inc(counters::denied_publish(retain));
        self.node.metrics.node().dropped.inc(counters::WILL_NOT_AUTHORIZED);
        info!(client = %client.client, topic = ?topic.as_str(), "dropped the will of this client, because the access rules no longer allow the client to publish it");
        WillFate::Discard
    }

    /// Waits until the sessions of all ended connections are released. If the node stopped before that, the cluster
    /// would publish even the wills of clients that have sent DISCONNECT.
    pub(super) async fn until_detached(&self) {
        self.detaching.close();
        drop(tokio::time::timeout(HOLD_MAX, self.detaching.wait()).await);
    }

    /// Tells a client to leave only when its will is deferred. Otherwise its connection to another node could come
    /// first, count as a takeover, and publish the will.
    fn hold_until_detached(self: &Rc<Self>, conn: &mut Conn) {
        let (me, shard, (done, detached)) = (conn.me, Rc::clone(self), oneshot::channel());
        self.releasing.borrow_mut().entry(me).or_default().push(Waiter { done, is_takeover: false });
        conn.output.is_held = true;
        self.spawn_for(me, async move {
            drop(tokio::time::timeout(HOLD_MAX, detached).await);
            if let Some(conn) = shard.find(me) {
                let mut conn_ref = conn.borrow_mut();
                conn_ref.output.is_held = false;
                shard.mark_dirty(&conn, &mut conn_ref);
            }
        });
    }

    /// Marks a stored session as disconnected, because its connection ended before CONNACK.
    pub(super) fn detach_unused(&self, detach: Detach) {
        let node = Arc::clone(&self.node);
        super::SHARD
            .spawn_local(self.detaching.track_future(async move { detach::detach(&node, detach, || ()).await }));
    }

    /// Removes the subscriptions and frees the client id of a connection that was refused or is gone, unless
    /// [`Shard::detach`] has already done so.
    pub(super) fn release(&self, conn: &mut Conn) {
        self.remove_subscriptions(conn);
        if let Some(id) = conn.identity.claimed() {
            self.unclaim(conn);
            self.node.release(&id, conn.me);
            self.released(conn.me);
        }
    }

    /// Drops `waiter` as soon as a connection holds no session, which may be after the connection is gone.
    pub(super) fn when_released(&self, session: SessionRef, waiter: Waiter) {
        let mut releasing = self.releasing.borrow_mut();
        if releasing.contains_key(&session) || self.find(session).is_some_and(|conn| conn.borrow().identity.is_claimed)
        {
            releasing.entry(session).or_default().push(waiter);
        }
    }

    fn released(&self, session: SessionRef) {
        self.releasing.borrow_mut().remove(&session);
    }

    /// Records that a connection no longer counts as a client of its tenant.
    fn unclaim(&self, conn: &mut Conn) {
        if std::mem::replace(&mut conn.identity.is_claimed, false) {
            self.node.tenants.leave(&conn.identity.tenant);
        }
    }

    fn remove_subscriptions(&self, conn: &mut Conn) {
        let filters = std::mem::take(&mut conn.subscriptions.filters);
        conn.stop_unsubscribed(self.node.clock.now());
        // The subscriptions of a persistent session remain.
        if filters.is_empty() || conn.session.has_inbox() {
            return;
        }
        let mut routes = Vec::new();
        let mut live = self.node.live_write();
        for text in filters {
            if let Ok(filter) = SubscriptionFilter::parse(&ByteString::from(text.into_string()))
                && live.remove(&conn.identity.tenant.id, &filter, conn.me).last
            {
                routes.push(filter);
            }
        }
        if !routes.is_empty() {
            drop(self.node.routes.remove(&conn.identity.tenant.id, routes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::delivery::mailbox::ShardCommand;
    use crate::testing::Cluster;

    #[tokio::test]
    async fn a_released_session_leaves_no_command_for_another_shard_behind() {
        let cluster = Cluster::start(1).await;
        let shard = Shard::new(0, Arc::clone(&cluster.members[0].node));
        shard.outgoing.commands.borrow_mut()[1].push(ShardCommand::Barrier(oneshot::channel().0));
        shard.release_after(None, SessionRef { shard: 0, slot: 0, generation: 0 }, None);
        assert!(!shard.outgoing.is_ready());
    }
}
