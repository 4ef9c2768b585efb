//! Makes sure that the last message that a persistent session receives on a topic is the newest retained one.
//!
//! The client gets new messages through the stored queue of its session (its inbox), and retained messages after each
//! SUBSCRIBE. Two Raft groups replicate the queue and the retained messages, so an older message could arrive last. Two
//! rules prevent this:
//!
//! - After a SUBSCRIBE, a retained message is not sent if the client has received any message on the same topic since
//!   then. That message is the same one or a newer one. The same retained message is sent again only for a subscription
//!   with another identifier, because clients choose their handlers by identifier. A non-retained message that was
//!   already queued at the SUBSCRIBE may be older, so it does not count.
//! - If clients of several nodes publish to a topic at the same moment, the last message in the queue may be older than
//!   the retained one. So once the queue is empty and the topic has had no message for a second, the connection
//!   compares the two. If they differ, the retained message may be the older one instead, because a node is still
//!   storing the newer one, or the Raft group is behind or elects a leader. So the connection waits until the nodes
//!   have stored their messages and that group works, compares again a second later, and only then sends the retained
//!   message too.

mod parting;

use super::Shard;
use super::connection::Conn;
use crate::delivery::live::SessionRef;
use crate::delivery::publish::as_answer;
use crate::delivery::routing::queued_qos;
use base_types::{ClientKey, Message, QoS, TopicFilter, TopicName, WallMs};
use bytes::Bytes;
use foldhash::fast::RandomState;
use inbox_api::{Entry, InboxReceiver, Insert, Origin};
use retain_store::api::{Position, RetainError};
use std::collections::HashMap;
use std::hash::BuildHasher;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time without a message on a topic after which the last message that the client got is compared with the retained
/// one. By then, this node has the newest messages if its Raft groups work, because its replicas are less than a second
/// behind the leaders.
const SILENT: Duration = Duration::from_secs(1);

/// Maximum number of topics for which a connection remembers the last message. On further topics, the last message is
/// not compared with the retained one.
const TOPICS: usize = 4096;

/// Last message that the client got on each topic. A topic is forgotten after a second without a message, but not while
/// retained messages are still being sent for a SUBSCRIBE.
#[derive(Debug, Default)]
pub(super) struct Latest {
    hasher: RandomState,
    topics: HashMap<TopicName, Sent>,
    /// Whether a task is running that compares the last message on each topic with the retained one.
    has_task: bool,
    /// Serial number of the latest SUBSCRIBE on this connection.
    subscribe: u32,
    /// Number of SUBSCRIBEs whose retained messages are not being read yet.
    unanswered: usize,
    /// Whether retained messages may still have to be sent for a SUBSCRIBE. As long as this is true, the last message
    /// of each topic is remembered.
    is_answering: bool,
    /// Sequence number of the first message in the stored queue that was not read yet.
    read_upto: u64,
    /// Sequence number of the first message that was queued after the latest SUBSCRIBE.
    backlog_end: u64,
}

/// Last message that was sent to the client on a topic.
#[derive(Clone, Copy, Debug)]
struct Sent {
    at: Instant,
    qos: QoS,
    /// Hash of the payload; `None` if the message was not a retained one.
    value: Option<u64>,
    /// Serial number of the last SUBSCRIBE that arrived before the message was sent.
    subscribe: u32,
    /// Sequence number in the stored queue, if the message came from there and was not a retained one.
    seq: Option<u64>,
    /// Hash of the subscription identifiers, if the message was the response to a SUBSCRIBE.
    answered: Option<u64>,
    /// Reason why the topic has no retained message now, if it has none. True: a client has deleted the retained
    /// message. False: the message may also have expired, or the topic never had one.
    may_be_cleared: bool,
    expires_at: Option<WallMs>,
    check: Check,
}

/// Progress of the comparison of a sent message with the retained one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    First,
    /// The two messages differed. The next comparison waits until the store of the retained messages has caught up.
    Differed,
    /// That store has caught up with the sent message, so another difference is real.
    Last,
}

impl Latest {
    pub(super) fn begin_subscribe(&mut self) {
        self.subscribe = self.subscribe.wrapping_add(1);
        self.unanswered += 1;
        self.is_answering = true;
    }

    /// Records that the queued messages below the sequence number `end` are older than a SUBSCRIBE.
    pub(super) fn record_backlog(&mut self, end: u64) {
        self.backlog_end = self.backlog_end.max(end);
    }

    /// Records that the retained messages for a SUBSCRIBE are read from now on, or that there are none.
    pub(super) fn begin_answers(&mut self) {
        self.unanswered -= 1;
    }

    /// Records that the stored queue of the session was read up to the message with the sequence number `seq`.
    /// Returns the first number that was unread until now.
    pub(super) fn record_read(&mut self, seq: u64) -> u64 {
        let unread = self.read_upto;
        self.read_upto = unread.max(seq + 1);
        unread
    }

    /// Records a message that the client gets directly, not through the stored queue of its session.
    pub(super) fn record_live(&mut self, now: Instant, message: &Message, qos: QoS) {
        if self.is_answering || !self.topics.is_empty() {
            self.record(now, message, qos, message.retain, None, None);
        }
    }

    /// Records that the client itself deletes the retained message of a topic. It then needs no correction for that: it
    /// gets the deletion like any other message, unless it has subscribed with No Local.
    pub(super) fn record_own_deletion(&mut self, topic: &TopicName) {
        if let Some(sent) = self.topics.get_mut(topic) {
            sent.may_be_cleared = false;
        }
    }

    /// Records a retained message that answers a SUBSCRIBE. Returns false if it must not be sent, because the client
    /// has received a message on its topic since the SUBSCRIBE.
    pub(super) fn record_answer(&mut self, now: Instant, message: &Message, qos: QoS, identifiers: &[u32]) -> bool {
        let answered = self.hasher.hash_one(identifiers);
        let was_for_another = |sent: &Sent| {
            sent.answered.is_some_and(|other| other != answered)
                && sent.value.is_none_or(|value| value == self.hash(&message.payload))
        };
        let is_recent =
            |sent: &Sent| sent.subscribe == self.subscribe && sent.seq.is_none_or(|seq| seq >= self.backlog_end);
        if self.topics.get(&message.topic).is_some_and(|sent| is_recent(sent) && !was_for_another(sent)) {
            return false;
        }
        // The store of the retained messages does not contain `$SYS` topics.
        self.record(now, message, qos, !message.topic.as_str().starts_with('$'), Some(answered), None);
        true
    }

    fn record(
        &mut self,
        now: Instant,
        message: &Message,
        qos: QoS,
        is_retained: bool,
        answered: Option<u64>,
        seq: Option<u64>,
    ) {
        let value = is_retained.then(|| self.hash(&message.payload));
        let may_be_cleared = (answered.is_some() || message.payload.is_empty()) && message.expires_at.is_none();
        let sent = Sent {
            at: now,
            qos,
            value,
            subscribe: self.subscribe,
            seq: seq.filter(|_| !is_retained),
            answered,
            may_be_cleared,
            expires_at: message.expires_at,
            check: Check::First,
        };
        if let Some(last) = self.topics.get_mut(&message.topic) {
            *last = Sent { may_be_cleared: last.may_be_cleared || may_be_cleared, ..sent };
        } else if self.topics.len() < TOPICS && (is_retained || self.is_answering) {
            self.topics.insert(message.topic.detached(), sent);
        }
    }

    /// Records that this node has the retained messages that were routed before `until`. Topics with a difference and
    /// no later message are compared again a second later.
    fn check_again(&mut self, now: Instant, until: Instant) {
        for sent in self.topics.values_mut().filter(|sent| sent.check == Check::Differed && sent.at < until) {
            (sent.at, sent.check) = (now, Check::Last);
        }
    }

    fn hash(&self, payload: &Bytes) -> u64 {
        self.hasher.hash_one(&payload[..])
    }

    /// Compares the retained message of a topic with the last message that the client got. If they differ, returns the
    /// retained message, which the client must still get.
    fn correction(&self, topic: TopicName, sent: Sent, retained: Option<&Message>) -> Option<Arc<Message>> {
        let last = sent.value?;
        match retained {
            Some(retained) => (self.hash(&retained.payload) != last).then(|| as_answer(retained)),
            // A client clears a retained message by publishing an empty payload, so the subscriber gets an empty
            // payload too.
            None if sent.may_be_cleared && self.hash(&Bytes::new()) != last => Some(Arc::new(Message {
                topic,
                payload: Bytes::new(),
                qos: sent.qos,
                retain: true,
                properties: Bytes::new(),
                expires_at: None,
                publisher: None,
            })),
            None => None,
        }
    }
}

impl Shard {
    /// Records a queued message that is about to be sent. Returns false if the client already has a newer one on its
    /// topic.
    pub(super) fn record_entry(&self, latest: &mut Latest, entry: &Entry) -> bool {
        let (now, message) = (self.node.clock.now(), &entry.message);
        if entry.retain && !message.retain {
            return latest.record_answer(now, message, entry.qos, &entry.subscription_identifiers);
        }
        latest.record(now, message, entry.qos, message.retain, None, Some(entry.seq));
        true
    }

    /// Starts to compare the last message that the client got on each topic with the retained one, once all retained
    /// messages that answer SUBSCRIBEs are read.
    pub(super) fn follow_after_answers(self: &Rc<Self>, conn: &mut Conn) {
        if let Some(rare) = &mut conn.rare
            && rare.latest.is_answering
            && rare.latest.unanswered == 0
            && conn.retained.is_empty()
        {
            self.follow_latest(conn.me, &mut rare.latest);
        }
    }

    /// Starts the task that compares the last message on each topic with the retained one, once the topic has had no
    /// message for a second. Does nothing if the task is running already, or if there is no message to compare.
    pub(super) fn follow_latest(self: &Rc<Self>, me: SessionRef, latest: &mut Latest) {
        let is_needed = latest.is_answering || !latest.topics.is_empty();
        if !is_needed || std::mem::replace(&mut latest.has_task, true) {
            return;
        }
        let shard = Rc::clone(self);
        self.spawn_for(me, async move {
            while shard.correct_silent(me).await {
                tokio::time::sleep(SILENT / 2).await;
            }
        });
    }

    /// Compares the last message with the retained one on each topic that has had no message for a second. If they
    /// still differ, queues the retained message for the client. Returns whether topics remain to be compared.
    async fn correct_silent(self: &Rc<Self>, me: SessionRef) -> bool {
        let Some(conn) = self.find(me) else { return false };
        let Some((id, version)) = conn.borrow().inbox() else { return false };
        let has_differed = conn.borrow_mut().rare().latest.topics.values().any(|sent| sent.check == Check::Differed);
        if has_differed
            && let Some(until) = self.node.other_nodes.retained_until(self.node.clock.now()).await
            && self.node.retain.fresh().await.is_ok()
        {
            conn.borrow_mut().rare().latest.check_again(self.node.clock.now(), until);
        }
        let read_upto = conn.borrow_mut().rare().latest.read_upto;
        let rest = self.node.inbox.fetch(&id, version, read_upto, 1, 1).await;
        let mut conn = conn.borrow_mut();
        if !conn.is_open() {
            return false;
        }
        let has_cursors = !conn.retained.is_empty();
        let latest = &mut conn.rare().latest;
        let is_read = rest.is_ok_and(|rest| rest.is_empty()) && latest.read_upto == read_upto;
        if !is_read || latest.unanswered > 0 || has_cursors {
            return true;
        }
        latest.is_answering = false;
        let now = self.node.clock.now();
        let is_silent = |_: &TopicName, sent: &mut Sent| now.saturating_duration_since(sent.at) >= SILENT;
        let silent: Vec<_> = latest.topics.extract_if(is_silent).collect();
        for (topic, sent) in silent {
            let Some(correction) = self.compare(&conn, &topic, sent) else { continue };
            if sent.check == Check::Last {
                self.queue_correction(me, correction, sent);
            } else {
                conn.rare().latest.topics.insert(topic, Sent { check: Check::Differed, ..sent });
            }
        }
        let latest = &mut conn.rare().latest;
        latest.has_task = !latest.topics.is_empty();
        latest.has_task
    }

    /// Returns the correction for a topic whose retained message differs from the last one that the client got.
    fn compare(&self, conn: &Conn, topic: &TopicName, sent: Sent) -> Option<Insert> {
        let (id, version) = sent.value.and(conn.inbox())?;
        let retained = self.retained_message(&id, topic).ok()?;
        if retained.is_none() && sent.expires_at.is_some_and(|at| at <= self.node.clock.wall()) {
            return None;
        }
        let message = conn.rare.as_ref()?.latest.correction(topic.clone(), sent, retained.as_deref())?;
        let is_own = message.publisher.as_ref() == Some(&id.client);
        let qos = sent.qos.min(queued_qos(&id.client, &message));
        let receiver = InboxReceiver {
            client: id.client,
            incarnation: version.incarnation,
            qos,
            retain: retained.is_some(),
            subscription_identifiers: conn.identifiers_for(topic, is_own)?,
            groups: inbox_api::Groups::NONE,
        };
        Some(Insert { tenant: id.tenant, message, receivers: vec![receiver], origin: Origin::None, chain: None })
    }

    /// Queues the retained message that differs from the last one that the client got on its topic (`sent`).
    fn queue_correction(self: &Rc<Self>, me: SessionRef, insert: Insert, sent: Sent) {
        let topic = insert.message.topic.clone();
        let (queued, shard) = (self.node.inbox.insert(insert), Rc::clone(self));
        self.spawn_for(me, async move {
            if queued.await.is_err()
                && let Some(conn) = shard.find(me)
            {
                // Compare the two messages again later.
                let mut conn = conn.borrow_mut();
                let latest = &mut conn.rare().latest;
                latest.topics.entry(topic).or_insert(Sent { at: shard.node.clock.now(), ..sent });
                shard.follow_latest(me, latest);
            }
        });
    }

    fn retained_message(&self, id: &ClientKey, topic: &TopicName) -> Result<Option<Arc<Message>>, RetainError> {
        let Ok(filter) = TopicFilter::new(topic.as_str()) else { return Ok(None) };
        let page = self.node.retain.page(&id.tenant, &filter, None, 1, Position::LAST)?;
        Ok(page.messages.into_iter().next())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::counters;
    use crate::testing::{Cluster, Device, Fate, clean, persistent, publish, until};
    use base_types::{ClientId, ConnectionOrder, TenantId};
    use mqtt_codec::{Packet, Publish, Version};
    use std::sync::atomic::Ordering;

    fn message(topic: &str, payload: &'static str, retain: bool) -> Message {
        let (qos, properties, expires_at, publisher) = (QoS::AtLeastOnce, Bytes::new(), None, None);
        let topic = TopicName::new(topic).unwrap();
        Message { topic, payload: payload.into(), qos, retain, properties, expires_at, publisher }
    }

    #[test]
    fn a_retained_message_answers_a_subscribe_unless_its_topic_had_a_message_since() {
        let (mut latest, now, qos) = (Latest::default(), Instant::now(), QoS::AtLeastOnce);
        latest.record_live(now, &message("a", "before", false), qos);
        latest.begin_subscribe();
        assert!(latest.record_answer(now, &message("a", "1", true), qos, &[]));
        // These messages are newer than the retained ones, whether or not they are retained too.
        latest.record_live(now, &message("b", "2", false), qos);
        latest.record_live(now, &message("c", "2", true), qos);
        assert!(!latest.record_answer(now, &message("b", "1", true), qos, &[]));
        assert!(!latest.record_answer(now, &message("c", "1", true), qos, &[]));
        latest.begin_subscribe();
        assert!(latest.record_answer(now, &message("b", "1", true), qos, &[]), "each SUBSCRIBE must be answered");
    }

    async fn retain(cluster: &Cluster, payload: &'static str) {
        let (node, message) = (&cluster.members[0].node, Arc::new(message("t", payload, true)));
        node.retain.retain(&TenantId::default(), message, ConnectionOrder::default()).await.unwrap();
    }

    /// Connects a persistent session that gets `retained` as the retained message of its subscription.
    async fn subscriber(cluster: &Cluster, retained: &'static str) -> Device {
        retain(cluster, retained).await;
        let mut subscriber = cluster.connect(0, persistent(Version::V5, "subscriber")).await;
        subscriber.subscribe("t", QoS::AtLeastOnce).await;
        assert_eq!(subscriber.payload().await, retained);
        subscriber
    }

    /// Queues a message with the RETAIN flag for the subscriber, without retaining it.
    async fn queue(cluster: &Cluster, payload: &'static str) {
        let node = &cluster.members[0].node;
        let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("subscriber").unwrap() };
        let receiver = InboxReceiver {
            client: id.client.clone(),
            incarnation: node.inbox.incarnation(&id).unwrap(),
            qos: QoS::AtLeastOnce,
            retain: false,
            subscription_identifiers: Vec::new(),
            groups: Default::default(),
        };
        let message = Arc::new(message("t", payload, true));
        let insert =
            Insert { tenant: id.tenant, message, receivers: vec![receiver], origin: Origin::None, chain: None };
        node.inbox.insert(insert).await.unwrap();
    }

    /// An older message arrives last, as if another node had queued it late.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_retained_message_follows_an_older_one_although_a_command_fails() {
        let cluster = Cluster::start(1).await;
        let mut subscriber = subscriber(&cluster, "newest").await;
        cluster.members[0].to_inboxes.doom("newest", Fate::Lost);
        queue(&cluster, "older").await;
        assert_eq!([subscriber.payload().await, subscriber.payload().await], ["older", "newest"]);
        assert!(cluster.members[0].to_inboxes.has_come());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_retained_message_follows_an_older_one_although_the_client_leaves_at_once() {
        let cluster = Cluster::start(2).await;
        let mut subscriber = subscriber(&cluster, "newest").await;
        queue(&cluster, "older").await;
        assert_eq!(subscriber.payload().await, "older");
        subscriber.send(Packet::Disconnect(Default::default())).await;
        subscriber.closed().await;
        assert_eq!(cluster.connect(1, persistent(Version::V5, "subscriber")).await.payload().await, "newest");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_old_retained_message_does_not_follow_a_new_one_that_waits_for_an_election() {
        let cluster = Cluster::start(3).await;
        let mut subscriber = subscriber(&cluster, "old").await;
        let range = &cluster.members[0].to_retained;
        range.is_electing.store(true, Ordering::Relaxed);
        let reads = range.reads.load(Ordering::Relaxed);
        queue(&cluster, "new").await;
        assert_eq!(subscriber.payload().await, "new");
        tokio::select! {
            () = until("the node asks the leader", || range.reads.load(Ordering::Relaxed) > reads) => {}
            payload = subscriber.payload() => panic!("the subscriber got {payload:?} after the new message"),
        }
        // The node still corrects a difference that remains after the election.
        retain(&cluster, "newest").await;
        range.is_electing.store(false, Ordering::Relaxed);
        assert_eq!(subscriber.payload().await, "newest");
    }

    /// The publisher's node has queued a message, and does not hear of that commit for a while.
    async fn waits_for_the_node_of_the_publisher(leaves: bool) {
        let cluster = Cluster::start(2).await;
        let mut subscriber = subscriber(&cluster, "old").await;
        let mut publisher = cluster.connect(1, persistent(Version::V5, "publisher")).await;
        let (node, inboxes) = (&cluster.members[0].node, &cluster.members[1].to_inboxes);
        inboxes.doom("newest", Fate::Unheard);
        publisher.send(Packet::Publish(Publish { retain: true, ..publish("t", "newest", QoS::ExactlyOnce, 1) })).await;
        assert_eq!(subscriber.payload().await, "newest");
        let due = node.clock.now() + if leaves { 2 * SILENT } else { 4 * SILENT };
        let is_waiting = || node.other_nodes.asked_for_retaining().is_some_and(|at| at > due);
        if leaves {
            subscriber.send(Packet::Disconnect(Default::default())).await;
            subscriber.closed().await;
            subscriber = cluster.connect(0, persistent(Version::V5, "subscriber")).await;
        }
        tokio::select! {
            () = until("the node still waits when a correction would be due", is_waiting) => {}
            payload = subscriber.payload() => panic!("the subscriber got {payload:?} after the newest message"),
        }
        inboxes.release().await;
        assert!(matches!(publisher.answer().await, Some(Packet::PubRec(_))));
        queue(&cluster, "older").await;
        assert_eq!([subscriber.payload().await, subscriber.payload().await], ["older", "newest"]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_old_retained_message_does_not_follow_one_that_another_node_is_still_storing() {
        waits_for_the_node_of_the_publisher(false).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_old_retained_message_is_not_queued_for_a_client_that_leaves_while_a_new_one_is_stored() {
        waits_for_the_node_of_the_publisher(true).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_correction_for_a_client_that_has_left_counts_as_dropped_if_a_node_never_finishes_storing() {
        let cluster = Cluster::start(2).await;
        let mut subscriber = subscriber(&cluster, "newest").await;
        let node = &cluster.members[0].node;
        let _unstored = node.other_nodes.begin_retaining(node.clock.now());
        queue(&cluster, "older").await;
        assert_eq!(subscriber.payload().await, "older");
        subscriber.send(Packet::Disconnect(Default::default())).await;
        subscriber.closed().await;
        until("the correction is counted", || node.metrics.node().dropped.get(counters::UNAVAILABLE) == 1).await;
    }

    fn retained(topic: &'static str, payload: &'static str) -> Publish {
        Publish { retain: true, ..publish(topic, payload, QoS::AtLeastOnce, 1) }
    }

    /// Checks that no correction is due, by causing two on the topic `t`. They follow those that are due earlier.
    async fn gets_no_correction(cluster: &Cluster, subscriber: &mut Device) {
        for _ in 0..2 {
            queue(cluster, "older").await;
            assert_eq!([subscriber.payload().await, subscriber.payload().await], ["older", "newest"]);
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_subscriber_with_no_local_does_not_get_its_own_message_or_deletion_as_a_correction() {
        for own in ["mine", ""] {
            let cluster = Cluster::start(1).await;
            let mut subscriber = subscriber(&cluster, "newest").await;
            cluster.connect(0, clean(Version::V5, "other")).await.publish(retained("own", "foreign")).await;
            subscriber.subscribe_without_own("own").await;
            assert_eq!(subscriber.payload().await, "foreign");
            subscriber.publish(retained("own", own)).await;
            gets_no_correction(&cluster, &mut subscriber).await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_ended_subscription_gets_no_correction() {
        let cluster = Cluster::start(1).await;
        let mut subscriber = subscriber(&cluster, "newest").await;
        let mut other = cluster.connect(0, clean(Version::V5, "other")).await;
        other.publish(retained("ended", "before")).await;
        subscriber.subscribe("ended", QoS::AtLeastOnce).await;
        assert_eq!(subscriber.payload().await, "before");
        subscriber.ask_to_unsubscribe("ended").await;
        assert!(matches!(subscriber.answer().await, Some(Packet::UnsubAck(_))));
        other.publish(retained("ended", "after")).await;
        gets_no_correction(&cluster, &mut subscriber).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_member_of_a_shared_subscription_gets_no_correction() {
        let cluster = Cluster::start(1).await;
        let mut subscriber = subscriber(&cluster, "newest").await;
        let mut other = cluster.connect(0, clean(Version::V5, "other")).await;
        subscriber.subscribe("$share/g/jobs", QoS::AtLeastOnce).await;
        other.publish(retained("jobs", "first")).await;
        assert_eq!(subscriber.payload().await, "first");
        // The next job is retained, but goes to another member.
        let (node, next) = (&cluster.members[0].node, Arc::new(message("jobs", "second", true)));
        node.retain.retain(&TenantId::default(), next, ConnectionOrder::default()).await.unwrap();
        gets_no_correction(&cluster, &mut subscriber).await;
    }

    #[test]
    fn topics_are_recorded_only_after_a_subscribe_and_up_to_a_limit() {
        let (mut latest, now) = (Latest::default(), Instant::now());
        latest.record_live(now, &message("a", "1", true), QoS::AtLeastOnce);
        assert!(latest.topics.is_empty());
        latest.begin_subscribe();
        (0..2 * TOPICS).for_each(|n| latest.record_live(now, &message(&n.to_string(), "1", true), QoS::AtLeastOnce));
        assert_eq!(latest.topics.len(), TOPICS);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn each_subscription_identifier_gets_the_retained_message_and_its_correction() {
        let cluster = Cluster::start(1).await;
        let node = &cluster.members[0].node;
        let newest = Arc::new(Message { qos: QoS::AtMostOnce, ..message("t", "newest", true) });
        node.retain.retain(&TenantId::default(), newest, ConnectionOrder::default()).await.unwrap();
        let mut subscriber = cluster.connect(0, persistent(Version::V5, "subscriber")).await;
        subscriber.subscribe_with_identifiers(&[("t", 1), ("+", 2), ("other", 3)]).await;
        let mut identifiers = Vec::new();
        for _ in 0..2 {
            identifiers.extend(subscriber.next_message().await.unwrap().subscription_identifiers);
        }
        identifiers.sort_unstable();
        assert_eq!(identifiers, [1, 2]);

        queue(&cluster, "older").await;
        assert_eq!(subscriber.payload().await, "older");
        let mut correction = subscriber.next_message().await.unwrap();
        correction.subscription_identifiers.sort_unstable();
        assert_eq!((correction.qos, correction.subscription_identifiers), (QoS::AtMostOnce, identifiers));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_retained_message_that_expires_is_not_reported_as_deleted() {
        let cluster = Cluster::start(1).await;
        let mut subscriber = subscriber(&cluster, "newest").await;
        let mut other = cluster.connect(0, clean(Version::V5, "other")).await;
        subscriber.subscribe("brief", QoS::AtLeastOnce).await;
        other.publish(retained("brief", "")).await;
        other.publish(Publish { message_expiry_interval: Some(600), ..retained("brief", "value") }).await;
        assert_eq!([subscriber.payload().await, subscriber.payload().await], ["", "value"]);
        cluster.skip(Duration::from_secs(600));
        gets_no_correction(&cluster, &mut subscriber).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_message_that_was_queued_before_a_subscribe_does_not_hide_the_retained_one() {
        let cluster = Cluster::start(1).await;
        let mut connect = persistent(Version::V5, "subscriber");
        connect.properties.receive_maximum = std::num::NonZeroU16::new(1);
        let mut subscriber = cluster.connect(0, connect).await;
        subscriber.subscribe("+", QoS::AtLeastOnce).await;
        let mut other = cluster.connect(0, clean(Version::V5, "other")).await;
        let backlog = || std::iter::repeat_n("filler", 100).chain(["t"]);
        for topic in backlog() {
            other.publish(publish(topic, topic, QoS::AtLeastOnce, 1)).await;
        }
        retain(&cluster, "newest").await;
        subscriber.subscribe("t", QoS::AtLeastOnce).await;
        for payload in backlog().chain(["newest"]) {
            assert_eq!(subscriber.payload().await, payload);
        }
    }
}
