//! Watches the queue of a bridge. Each node with a replica does, so that the queue keeps its age in a failover.

use base_types::{ClientKey, PacketId, TopicName, WallMs};
use hermod_data_path::delivery::node::Node;
use inbox_api::{Entry, PACKET_IDS, packet_id_of};
use mqtt_bridge::{Boxed, Definition, LocalQueue};
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Maximum number of remembered ends of the queue. Beyond it, every second one is forgotten.
const ENDS_MAX: usize = 4096;
/// Maximum number of new messages that one look searches for retained ones.
const SEARCHED_MAX: usize = 4096;
/// Maximum number of topics whose waiting retained messages are remembered.
const TOPICS_MAX: usize = 100_000;
/// Time after a batch of copied retained messages in which the next one is expected.
const NEXT_BATCH_WITHIN: Duration = Duration::from_millis(1500);
/// Pause between two attempts to confirm that this node holds the session.
const CONFIRM_EVERY: Duration = Duration::from_millis(100);

pub(super) struct Queue {
    node: Arc<Node>,
    session: ClientKey,
    /// Whether incoming messages can replace the retained ones in the queue.
    is_searched: AtomicBool,
    seen: Mutex<Seen>,
}

#[derive(Default)]
struct Seen {
    /// Number of the session. A new session numbers its messages anew.
    incarnation: u64,
    /// Number and size of the waiting messages.
    size: (u64, u64),
    /// Numbers behind the last queued message, each with the time at which this node first saw it.
    ends: VecDeque<(u64, Instant)>,
    /// Number of the first waiting message, even if it has expired: the bridge may have received it before.
    first: Option<u64>,
    /// Number of the first message that was not searched yet.
    searched_upto: u64,
    /// Number and expiry of the newest waiting retained message of each topic.
    retained: HashMap<TopicName, (u64, Option<WallMs>)>,
    /// Number of the last retained message copied for a new subscription, and the last time at which it waited.
    copied: Option<(u64, Instant)>,
}

impl Queue {
    pub(super) fn new(node: &Arc<Node>, bridge: &Definition) -> Arc<Self> {
        let (session, is_searched) = (bridge.session.clone(), bridge.shares_local_topics().into());
        Arc::new(Self { node: Arc::clone(node), session, is_searched, seen: Mutex::default() })
    }

    /// Follows a change of the bridge, which keeps its queue.
    pub(super) fn adapt_to(&self, bridge: &Definition) {
        self.is_searched.store(bridge.shares_local_topics(), Relaxed);
    }

    pub(super) fn is_for(&self, bridge: &Definition) -> bool {
        self.session == bridge.session
    }

    pub(super) fn look(&self) {
        let mut seen = self.seen.lock();
        let view = match self.node.inbox.view(&self.session, 0, 0) {
            Ok(Some(view)) => view,
            Ok(None) => return *seen = Seen::default(),
            Err(_) => return,
        };
        let (incarnation, first) = (view.summary.version.incarnation, view.first);
        if seen.incarnation != incarnation {
            *seen = Seen { incarnation, ..Seen::default() };
        }
        seen.update(first, (view.summary.messages, view.summary.bytes), Instant::now());
        if self.is_searched.load(Relaxed)
            && first.is_some()
            && let Ok(Some(view)) = self.node.inbox.view(&self.session, seen.searched_upto, SEARCHED_MAX)
        {
            seen.search(&view.entries, Instant::now());
            if view.entries.is_empty() {
                seen.searched_upto = seen.searched_upto.max(view.expired_upto);
            }
        }
    }

    /// Returns whether a quorum confirms that the session is connected to this node.
    async fn is_held(&self) -> bool {
        let Node { inbox, run, .. } = &*self.node;
        inbox.linearize_range(inbox.number_of(&self.session)).await.is_ok() && inbox.holder(&self.session) == Some(*run)
    }

    /// Returns the number and size of the waiting messages.
    pub(super) fn size(&self) -> (u64, u64) {
        self.seen.lock().size
    }

    /// Returns the time at which this node first saw the oldest waiting message.
    pub(super) fn oldest(&self) -> Option<Instant> {
        self.seen.lock().ends.front().map(|(_, at)| *at)
    }
}

impl LocalQueue for Queue {
    fn length(&self) -> Option<u64> {
        Some(self.node.inbox.view(&self.session, 0, 0).ok()??.summary.messages)
    }

    fn is_copying(&self) -> bool {
        self.look();
        self.seen.lock().is_copying(Instant::now())
    }

    fn has_retained(&self, topic: &TopicName, last_received: Option<PacketId>) -> bool {
        let seen = self.seen.lock();
        // A full queue drops messages behind those in flight.
        let is_queued = |(seq, _): &(u64, _)| self.node.inbox.is_queued(&self.session, *seq);
        seen.has_retained(topic, last_received, self.node.clock.wall())
            && seen.retained.get(topic).is_some_and(is_queued)
    }

    fn until_held(&self) -> Boxed<'_, ()> {
        Box::pin(async {
            while !self.is_held().await {
                tokio::time::sleep(CONFIRM_EVERY).await;
            }
        })
    }
}

impl Seen {
    fn search(&mut self, entries: &[Entry], now: Instant) {
        for Entry { seq, message, .. } in entries.iter().filter(|entry| entry.retain) {
            if self.retained.len() < TOPICS_MAX || self.retained.contains_key(&message.topic) {
                self.retained.insert(message.topic.detached(), (*seq, message.expires_at));
            }
            // In a copy for a new subscription, only the entry has the flag.
            if !message.retain {
                self.copied = Some((*seq, now));
            }
        }
        self.searched_upto = entries.last().map_or(self.searched_upto, |last| last.seq + 1);
    }

    fn is_copying(&self, now: Instant) -> bool {
        self.copied.is_some_and(|(_, at)| now < at + NEXT_BATCH_WITHIN)
    }

    fn has_retained(&self, topic: &TopicName, last_received: Option<PacketId>, now: WallMs) -> bool {
        let Some((first, (seq, expires_at))) = self.first.zip(self.retained.get(topic)) else { return false };
        // The bridge may have received messages that the last look still found in the queue.
        let number = |id: PacketId| u64::from(id.get());
        let received =
            last_received.map_or(0, |id| (number(id) + 1 + PACKET_IDS - number(packet_id_of(first))) % PACKET_IDS);
        *seq >= first + received && expires_at.is_none_or(|at| now < at)
    }

    /// Records the size of the queue, and the number of its first message.
    fn update(&mut self, first: Option<u64>, size: (u64, u64), now: Instant) {
        (self.first, self.size) = (first, size);
        let is_waiting = |seq: u64| first.is_some_and(|first| seq >= first);
        self.retained.retain(|_, (seq, _)| is_waiting(*seq));
        self.copied = self.copied.map(|(seq, at)| (seq, if is_waiting(seq) { now } else { at }));
        let Some(first) = first else { return self.ends.clear() };
        self.ends.retain(|(end, _)| *end > first);
        if self.ends.len() >= ENDS_MAX {
            self.ends = self.ends.iter().copied().step_by(2).collect();
        }
        let end = first + size.0;
        if self.ends.back().is_none_or(|(last, _)| *last < end) {
            self.ends.push_back((end, now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::{Message, QoS, RetainHandling};
    use hermod_data_path::testing::{Cluster, Device, clean, publish, until};
    use mqtt_codec::{Packet, Publish, Subscribe, SubscribeFilter, Version};

    fn retained(seq: u64, is_copy: bool) -> Entry {
        let (topic, qos, (payload, properties)) = (TopicName::new("t").unwrap(), QoS::AtLeastOnce, Default::default());
        let message = Message { topic, payload, qos, retain: !is_copy, properties, expires_at: None, publisher: None };
        Entry {
            seq,
            message: Arc::new(message),
            qos,
            retain: true,
            subscription_identifiers: Vec::new(),
            groups: Default::default(),
        }
    }

    #[test]
    fn a_retained_message_waits_until_the_bridge_has_received_it() {
        for first in [2, PACKET_IDS - 10, PACKET_IDS + 1] {
            let (mut seen, entry, now) = (Seen::default(), retained(first + 500, false), Instant::now());
            seen.update(Some(first), (501, 0), now);
            seen.search(std::slice::from_ref(&entry), now);
            let waits = |last: Option<u64>| seen.has_retained(&entry.message.topic, last.map(packet_id_of), WallMs(0));
            assert!([None, Some(first - 1), Some(first), Some(first + 499)].into_iter().all(waits));
            assert!(!waits(Some(first + 500)) && !waits(Some(first + 900)) && !seen.is_copying(now));
            seen.update(None, (0, 0), now);
            assert!(seen.retained.is_empty());
        }
    }

    #[test]
    fn a_retained_message_waits_until_it_expires() {
        let (mut seen, mut entry, now) = (Seen::default(), retained(7, false), Instant::now());
        Arc::make_mut(&mut entry.message).expires_at = Some(WallMs(100));
        seen.update(Some(7), (1, 0), now);
        seen.search(std::slice::from_ref(&entry), now);
        assert_eq!([99, 100].map(|at| seen.has_retained(&entry.message.topic, None, WallMs(at))), [true, false]);
    }

    #[test]
    fn copying_lasts_until_no_further_batch_has_come() {
        let (mut seen, now) = (Seen::default(), Instant::now());
        let later = now + 10 * NEXT_BATCH_WITHIN;
        seen.search(&[retained(7, true)], now);
        seen.update(Some(7), (1, 0), later);
        seen.update(None, (0, 0), later);
        assert!(seen.is_copying(later) && !seen.is_copying(later + NEXT_BATCH_WITHIN));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_that_does_not_run_the_bridge_knows_the_age_of_its_queue() {
        let cluster = Cluster::start(2).await;
        let keys = serde_json::json!({"remote": {"url": "mqtt://centre"}, "topics": [{"topic": "t"}]});
        let queue = Queue::new(&cluster.members[1].node, &Definition::read("centre", &keys).unwrap());
        let mut bridge = cluster.connect_bridge(0, "$bridge/centre").await;
        bridge.subscribe("t", QoS::AtLeastOnce).await;
        cluster.connect(0, clean(Version::V5, "sensor")).await.publish(publish("t", "x", QoS::AtLeastOnce, 1)).await;
        until("the message has an age", || {
            queue.look();
            queue.oldest().is_some()
        })
        .await;
    }

    /// Returns the queue of a bridge for the topic `t` in both directions, the bridge's connection, and a sensor.
    async fn two_way_queue(cluster: &Cluster) -> (Arc<Queue>, Device, Device) {
        let topics = serde_json::json!([{"topic": "t", "direction": "both"}]);
        let keys = serde_json::json!({"remote": {"url": "mqtt://centre"}, "topics": topics});
        let queue = Queue::new(&cluster.members[0].node, &Definition::read("centre", &keys).unwrap());
        let mut bridge = cluster.connect_bridge(0, "$bridge/centre").await;
        let filters = vec![SubscribeFilter {
            filter: "t".into(),
            qos: QoS::AtLeastOnce,
            no_local: true,
            retain_as_published: true,
            retain_handling: RetainHandling::DontSend,
        }];
        let (packet_id, (subscription_identifier, user_properties)) = (PacketId::MIN, Default::default());
        bridge
            .send(Packet::Subscribe(Subscribe { packet_id, subscription_identifier, user_properties, filters }))
            .await;
        assert!(matches!(bridge.answer().await, Some(Packet::SubAck(_))));
        (queue, bridge, cluster.connect(0, clean(Version::V5, "sensor")).await)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn expired_messages_hide_no_retained_one_behind_them() {
        let cluster = Cluster::start(1).await;
        let (queue, _bridge, mut sensor) = two_way_queue(&cluster).await;
        let message = publish("t", "x", QoS::AtLeastOnce, 1);
        for _ in 0..3 {
            sensor.publish(Publish { message_expiry_interval: Some(1), ..message.clone() }).await;
        }
        let first_alive = || queue.node.inbox.view(&queue.session, 0, 1).unwrap().unwrap().entries.pop();
        until("the messages have expired", || first_alive().is_none()).await;
        queue.look();
        let searched_upto = queue.seen.lock().searched_upto;
        sensor.publish(Publish { retain: true, ..message }).await;
        until("the retained message is queued", || first_alive().is_some()).await;
        queue.look();
        assert!(queue.has_retained(&TopicName::new("t").unwrap(), Some(packet_id_of(1))));
        assert_eq!(searched_upto, 4, "expired messages are read only once");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_retained_message_that_has_left_the_middle_of_the_queue_no_longer_waits() {
        let cluster = Cluster::start(1).await;
        let (queue, mut bridge, mut sensor) = two_way_queue(&cluster).await;
        for retain in [false, true] {
            sensor.publish(Publish { retain, ..publish("t", "x", QoS::AtLeastOnce, 1) }).await;
        }
        let waits = || {
            queue.look();
            queue.has_retained(&TopicName::new("t").unwrap(), None)
        };
        until("the retained message waits", waits).await;
        // Like a full queue, this removes a message behind one in flight.
        bridge.unacknowledged().await;
        bridge.next_message().await;
        until("the retained message is removed", || queue.length() == Some(1)).await;
        assert!(!waits());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn only_the_node_with_the_newest_connection_holds_the_session() {
        let cluster = Cluster::start(2).await;
        let keys = serde_json::json!({"remote": {"url": "mqtt://centre"}, "topics": [{"topic": "t"}]});
        let bridge = Definition::read("centre", &keys).unwrap();
        let [old, new] = [0, 1].map(|member| Queue::new(&cluster.members[member].node, &bridge));
        let _first = cluster.connect_bridge(0, "$bridge/centre").await;
        assert_eq!((old.is_held().await, new.is_held().await), (true, false));
        let _second = cluster.connect_bridge(1, "$bridge/centre").await;
        assert_eq!((old.is_held().await, new.is_held().await), (false, true));
    }
}
