//! Defers the delivery of a message to connected clients until the store of persistent sessions has decided whether the
//! message is a repetition.
//!
//! A client may repeat a QoS 2 message that it first sent to another node, and only the store of its session knows the
//! packet id. Later messages of the connection are deferred too, so that they keep their order.

use super::Shard;
use super::connection::Conn;
use super::outcome::Known;
use super::publish::{Batch, ShardCourier};
use crate::delivery::commits::{self, Commits};
use crate::delivery::confirmation::{BOUND, FRESH_WAIT};
use crate::delivery::gate::Permit;
use crate::delivery::latest_connections::PublisherConnection;
use crate::delivery::publish::{Dispatched, Publication, Reach};
use crate::delivery::routing::{DeliveryPath, Postponed};
use crate::records::counters;
use base_types::{ClientId, ClientKey, Message, PacketId, QoS, TenantId, TopicName};
use inbox_api::{Commit, InboxError, Origin, SessionVersion};
use retain_store::api::RetainFuture;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Message whose delivery to connected clients is deferred.
pub(super) struct Deferred {
    /// Stored session of the publisher, and the identifier by which its store recognizes the connection that sent the
    /// message.
    owner: (ClientKey, SessionVersion),
    /// Packet id that was stored with the session; `None` if the message does not have QoS 2.
    inbound: Option<PacketId>,
    /// Time at which the message was routed.
    since: Instant,
    tenant: TenantId,
    message: Arc<Message>,
    source: PublisherConnection,
    postponed: Postponed,
    /// Number of connected clients and nodes that wait for the message. With an ordered path, they are not listed.
    receivers: u64,
    /// Persistent sessions to which the message was routed before the delay. Empty unless the path is ordered.
    known: Arc<BTreeSet<ClientId>>,
    path: DeliveryPath,
    permit: Permit,
}

/// Stored session, the identifier by which its store recognizes the connection, and a packet id that is stored there.
pub(super) type StoredId = (ClientKey, SessionVersion, PacketId);

impl Deferred {
    /// Returns how many connected clients and nodes never get the message, because it could not be stored.
    pub(super) fn missed_by(&self, known: Known) -> u64 {
        let may_come_again = match self.message.qos {
            QoS::AtMostOnce => false,
            QoS::AtLeastOnce => true,
            // If the store has the message in spite of the error, it takes the next attempt for a repetition.
            QoS::ExactlyOnce => known != Known::Unknown,
        };
        if may_come_again { 0 } else { self.receivers }
    }

    /// Returns where the packet id of a message is stored that will be retained.
    pub(super) fn retained_id(&self) -> Option<StoredId> {
        let id = self.inbound.filter(|_| self.message.retain)?;
        Some((self.owner.0.clone(), self.owner.1, id))
    }
}

/// Returns the persistent sessions that have got, or are getting, a newer message from this connection on a topic.
/// Newer messages of a deferred one are deferred too, but persistent sessions get them without the delay.
fn receivers_of_newer(conn: &RefCell<Conn>, topic: &TopicName) -> Vec<Arc<BTreeSet<ClientId>>> {
    let conn = conn.borrow();
    let newer = conn.publishing().into_iter().flat_map(|publishing| &publishing.committing);
    let newer = newer.filter_map(|next| next.deferred.as_deref()).filter(|next| next.message.topic == *topic);
    newer.map(|next| Arc::clone(&next.known)).collect()
}

impl Shard {
    /// Returns whether connected clients get a message only after the store of the persistent sessions has decided
    /// whether the message is a repetition. This is so for a QoS 2 message of a client with a stored session, and for
    /// later messages of the same connection until that message is delivered.
    pub(super) fn must_defer(batch: &Batch<'_>, inbound: Option<PacketId>) -> bool {
        let follows_deferred = |conn: &Conn| conn.publishing().is_some_and(|publishing| publishing.deferred > 0);
        batch.owner.is_some() && (inbound.is_some() || follows_deferred(&batch.conn.borrow()))
    }

    /// Moves the connected clients and the other nodes from the receivers of a message to the returned value. They get
    /// the message later, by [`Self::deliver_deferred`].
    pub(super) fn defer(
        batch: &mut Batch<'_>,
        inbound: Option<PacketId>,
        message: &Arc<Message>,
        path: DeliveryPath,
        permit: Permit,
        dispatched: &Dispatched,
    ) -> Option<Box<Deferred>> {
        let owner = batch.owner.clone()?;
        batch.conn.borrow_mut().rare().publishing.deferred += 1;
        let postponed = std::mem::take(&mut batch.receivers.postponed);
        let unqueued = dispatched.receivers.saturating_sub(dispatched.stored);
        let receivers = if path.ordered { unqueued } else { postponed.count() };
        Some(Box::new(Deferred {
            owner,
            inbound,
            since: batch.at.now,
            tenant: batch.share.tenant.id.clone(),
            message: Arc::clone(message),
            source: batch.source,
            postponed,
            receivers: receivers as u64,
            known: Arc::new(std::mem::take(&mut batch.receivers.known)),
            path,
            permit,
        }))
    }

    /// Publishes a deferred message to the receivers that have not got it yet: connected clients. If the message is
    /// retained, they include future subscribers and persistent sessions that have subscribed since it was routed.
    /// `checked` is the time at which a leader last confirmed where the publisher is connected.
    pub(super) async fn deliver_deferred(
        self: &Rc<Self>,
        conn: &RefCell<Conn>,
        deferred: Deferred,
        checked: &mut Option<Instant>,
    ) -> Commits {
        if self.has_moved(&deferred.owner, deferred.since, checked).await {
            self.count_dropped(counters::UNAVAILABLE, deferred.receivers);
            let Deferred { tenant, message, source, path, permit, .. } = deferred;
            let is_retained = message.retain && path.ordered;
            let propose = || self.node.retain.retain(&tenant, message, source.connection);
            let retained =
                if is_retained { Some(self.node.retain_in(&tenant, permit.generation(), propose).await) } else { None };
            return retained.map(commits::Commit::Retained).into_iter().collect();
        }
        let Deferred { owner: (client, _), message, source, mut postponed, known, path, permit, .. } = deferred;
        let at = self.moment();
        // The client may have connected again and published a newer message. Other nodes check this for their own
        // sessions.
        let late = postponed.remove_clients_if(|| self.node.other_nodes.hears_here(at.now, &client, source));
        self.count_dropped(counters::NODE_AWAY, late as u64);
        let mut receivers = postponed.into_receivers();
        let mut lists = vec![known];
        if message.retain {
            lists.extend(receivers_of_newer(conn, &message.topic));
        }
        let tenant = Arc::clone(&conn.borrow().identity.tenant);
        let publication = Publication {
            tenant: &tenant,
            message: &message,
            source,
            waited: Duration::ZERO,
            publisher: None,
            path,
            reach: Reach::Rest(&lists),
            origin: Origin::None,
            is_traced: false,
        };
        let mut courier = ShardCourier { shard: self, conn, at, source, share: None };
        self.node.publish(&permit, publication, &mut receivers, &mut courier).map(|it| it.commits).unwrap_or_default()
    }

    /// Deletes the stored packet id of a message that the publisher gets an error for. The error ends the exchange, so
    /// the client may use the packet id for another message.
    pub(super) async fn free(&self, (inbox, version, id): StoredId) -> Result<(), InboxError> {
        self.node.inbox.commit(&inbox, version, Commit { released_inbound: vec![id], ..Commit::default() }).await
    }

    /// Handles a repeated message, whose first node may have crashed after it stored the packet id. Connected clients
    /// may have the message, so it is only counted for them. Stores it as the retained one of its topic, but does not
    /// replace what was retained since the message came first.
    pub(super) async fn settle_repeated(&self, deferred: Deferred) -> Option<RetainFuture> {
        let Deferred { owner: (client, _), inbound, tenant, message, source, path, receivers, permit, .. } = deferred;
        let is_retained = message.retain && path.ordered;
        let id = inbound.filter(|_| is_retained || receivers > 0)?;
        let first = self.node.inbox.received_at(&client, id).await.ok().flatten();
        self.node.other_nodes.withhold_retry(first.unwrap_or_default(), receivers);
        let propose = || match first {
            Some(first) => self.node.retain.retain_repeated(&tenant, &message, first),
            // A node of release 0.1.0 has received the message first, and has not stored the time.
            None => self.node.retain.retain(&tenant, message, source.connection),
        };
        if is_retained { Some(self.node.retain_in(&tenant, permit.generation(), propose).await) } else { None }
    }

    /// Returns whether the publisher has connected to another node while its message waited here. Newer messages from
    /// that node may already have been delivered. Returns false without a check if the message waited too briefly for
    /// the client to give up. Returns true if no leader confirms in time where the publisher is connected.
    async fn has_moved(
        &self,
        (inbox, version): &(ClientKey, SessionVersion),
        since: Instant,
        checked: &mut Option<Instant>,
    ) -> bool {
        let now = self.node.clock.now();
        if now.saturating_duration_since(since) <= self.node.confirmation.timeout() {
            return false;
        }
        // This process may have been suspended, so its knowledge of the session may be old. One answer serves all
        // messages that are ready by then. With a round trip for each of them, the later ones would never catch up.
        if checked.is_none_or(|checked| now.saturating_duration_since(checked) > BOUND) {
            let known = async {
                tokio::join!(self.node.confirmation.wait(&*self.node.clock, now), self.node.learn_owner(inbox))
            };
            if tokio::time::timeout(FRESH_WAIT, known).await.is_err() {
                return true;
            }
            *checked = Some(self.node.clock.now());
        }
        !self.node.inbox.owns(inbox, *version) && self.node.inbox.holder(inbox).is_some_and(|run| run != self.node.run)
    }
}

#[cfg(test)]
mod tests {
    use crate::records::counters;
    use crate::testing::{Cluster, Fate, clean, persistent, publish, until};
    use base_types::QoS;
    use mqtt_codec::{Packet, Publish, Version};
    use std::sync::atomic::Ordering;
    use std::time::Duration;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_qos_2_message_whose_node_fails_before_the_delivery_is_counted() {
        for retain in [false, true] {
            let cluster = Cluster::start(2).await;
            let (survivor, doomed) = (&cluster.members[0].node, &cluster.members[1]);
            let mut subscriber = cluster.connect(0, clean(Version::V5, "subscriber")).await;
            subscriber.subscribe("t", QoS::ExactlyOnce).await;
            let message = Publish { retain, ..publish("t", "missed", QoS::ExactlyOnce, 1) };
            let mut first = cluster.connect(1, persistent(Version::V5, "publisher")).await;
            doomed.to_inboxes.doom("missed", Fate::Unheard);
            first.send(Packet::Publish(message.clone())).await;
            until("the packet id is stored", || doomed.to_inboxes.has_come()).await;

            let mut second = cluster.connect(0, persistent(Version::V5, "publisher")).await;
            assert!(matches!(second.publish(Publish { dup: true, ..message }).await, Some(Packet::PubRec(_))));
            let dropped = || survivor.metrics.node().dropped.get(counters::NODE_AWAY);
            assert_eq!(dropped(), 0, "a node that is alive delivers or counts the message itself");
            survivor.other_nodes.set_alive(std::iter::empty());
            assert_eq!(dropped(), 1);
            second.publish(publish("t", "next", QoS::AtLeastOnce, 2)).await;
            assert_eq!(subscriber.payload().await, "next");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_commit_that_takes_seconds_between_distant_nodes_needs_no_second_confirmation() {
        let cluster = Cluster::start_distant(2, 20).await;
        let member = &cluster.members[1];
        let mut subscriber = cluster.connect(0, clean(Version::V5, "subscriber")).await;
        subscriber.subscribe("t", QoS::ExactlyOnce).await;
        let mut publisher = cluster.connect(1, persistent(Version::V5, "publisher")).await;
        member.to_inboxes.doom("slow", Fate::Unheard);
        publisher.send(Packet::Publish(publish("t", "slow", QoS::ExactlyOnce, 1))).await;
        until("the packet id is stored", || member.to_inboxes.has_come()).await;
        member.to_inboxes.is_electing.store(true, Ordering::Relaxed);
        cluster.skip(Duration::from_secs(2));
        member.to_inboxes.release().await;

        assert!(matches!(publisher.answer().await, Some(Packet::PubRec(_))));
        assert_eq!(member.node.metrics.node().dropped.get(counters::UNAVAILABLE), 0);
        assert_eq!(subscriber.payload().await, "slow");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_queued_message_does_not_overtake_a_deferred_one() {
        for (subscribed, first) in [(QoS::AtLeastOnce, QoS::AtMostOnce), (QoS::AtMostOnce, QoS::AtLeastOnce)] {
            let cluster = Cluster::start(2).await;
            let mut subscriber = cluster.connect(0, persistent(Version::V5, "subscriber")).await;
            subscriber.subscribe("t", subscribed).await;
            subscriber.subscribe("end", QoS::AtLeastOnce).await;
            let mut publisher = cluster.connect(0, persistent(Version::V5, "publisher")).await;
            let inboxes = &cluster.members[0].to_inboxes;
            inboxes.doom("stalled", Fate::Unheard);
            let messages = [
                publish("other", "stalled", QoS::ExactlyOnce, 1),
                publish("t", "first", first, if first == QoS::AtMostOnce { 0 } else { 2 }),
                Publish { retain: true, ..publish("t", "second", QoS::AtLeastOnce, 3) },
                publish("end", "end", QoS::AtLeastOnce, 4),
            ];
            publisher.send_together(messages.map(Packet::Publish)).await;
            let mut payloads = Vec::new();
            for _ in 0..3 {
                let payload = subscriber.payload().await;
                if payload == "end" {
                    inboxes.release().await;
                } else {
                    payloads.push(payload);
                }
            }
            assert_eq!(payloads, ["first", "second"]);
        }
    }
}
