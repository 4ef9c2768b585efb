//! Tests that the newest value of a topic arrives last (P11 in `docs/promises.md`). A device publishes values with and
//! without RETAIN, with each QoS, as its will and over several nodes, while clients subscribe.

use crate::testing::{Cluster, Device, Fate, clean, persistent, publish, until};
use base_types::{QoS, TopicName};
use bytes::Bytes;
use mqtt_codec::{Ack, Connect, Packet, Publish, ReasonCode, Version, Will};
use std::collections::HashSet;
use std::time::Duration;
use tokio::time::timeout;

/// Time after which an expected message counts as lost.
const LIMIT: Duration = Duration::from_secs(15);

/// Random numbers from a seed (xorshift64*).
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33) as usize % bound
    }

    fn qos(&mut self) -> QoS {
        [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce][self.below(3)]
    }

    fn yes(&mut self) -> bool {
        self.below(2) == 1
    }
}

/// Device that publishes the values of one topic, with a record of its steps.
struct Publisher {
    device: Device,
    name: &'static str,
    topic: TopicName,
    /// Payload and RETAIN flag of the will of its connection.
    will: (String, bool),
    /// Number of messages without an acknowledgement.
    open: u16,
    /// Whether the last message had QoS 0. Nobody knows then whether the node has read it.
    ends_unconfirmed: bool,
    /// Steps so far, for the message of a failed test.
    acts: Vec<String>,
    /// Newest value and its RETAIN flag.
    newest: (String, bool),
}

impl Publisher {
    async fn connect(
        cluster: &Cluster,
        random: &mut Random,
        name: &'static str,
        topic: &TopicName,
        n: usize,
    ) -> (Device, (String, bool)) {
        let (payload, retain, node) = (format!("gone {n}"), random.yes(), random.below(cluster.members.len()));
        let will = Will {
            topic: topic.clone(),
            payload: payload.clone().into(),
            qos: random.qos(),
            retain,
            delay_interval: 0,
            message_expiry_interval: None,
            forwarded: Bytes::new(),
            payload_is_utf8: false,
        };
        let connect = if random.yes() { clean(Version::V5, name) } else { persistent(Version::V5, name) };
        (cluster.connect(node, Connect { will: Some(will), ..connect }).await, (payload, retain))
    }

    /// Publishes a message without waiting for its acknowledgement.
    async fn send(&mut self, topic: TopicName, payload: String, qos: QoS, retain: bool) {
        self.ends_unconfirmed = qos == QoS::AtMostOnce;
        let id = if self.ends_unconfirmed {
            0
        } else {
            self.open += 1;
            self.open
        };
        let message = Publish { topic: Some(topic), payload: payload.into(), retain, ..publish("t", "", qos, id) };
        self.device.send(Packet::Publish(message)).await;
    }

    /// Waits until all messages are acknowledged.
    async fn settle(&mut self) {
        while self.open > 0 {
            match self.device.answer().await {
                Some(Packet::PubAck(_) | Packet::PubComp(_)) => self.open -= 1,
                Some(Packet::PubRec(ack)) => {
                    self.device.send(Packet::PubRel(Ack::new(ack.packet_id, ReasonCode::Success))).await;
                }
                other => panic!("not acknowledged but {other:?}; {:?}", self.acts),
            }
        }
    }

    /// Publishes a value, or connects again so that the will becomes the newest value.
    async fn act(&mut self, cluster: &Cluster, random: &mut Random, n: usize) {
        if random.below(4) == 0 {
            if self.ends_unconfirmed {
                // Otherwise the old node may accept the QoS 0 message after the new node has accepted newer ones.
                self.send(self.topic.clone(), format!("before {n}"), QoS::AtLeastOnce, false).await;
            }
            self.settle().await;
            let (device, will) = Self::connect(cluster, random, self.name, &self.topic, n).await;
            self.device = device;
            self.newest = std::mem::replace(&mut self.will, will);
            self.acts.push(format!("will {:?}", self.newest));
        } else {
            let (qos, retain) = (random.qos(), random.yes());
            self.newest = (n.to_string(), retain);
            self.acts.push(format!("{n} {qos:?} retain {retain}"));
            self.send(self.topic.clone(), n.to_string(), qos, retain).await;
        }
    }
}

struct Subscriber {
    device: Device,
    name: String,
    /// Whether the client subscribed while values were published.
    is_recent: bool,
    /// Whether the session of the client is persistent.
    kept: bool,
}

impl Subscriber {
    async fn begin(
        cluster: &Cluster,
        random: &mut Random,
        round: &str,
        (node, n): (usize, usize),
        kept: bool,
        is_recent: bool,
    ) -> Self {
        let name = format!(
            "{} {} at {node} {round} {n}",
            if is_recent { "young" } else { "old" },
            if kept { "kept" } else { "clean" }
        );
        let id: &'static str = name.clone().leak();
        let connect = if kept { persistent(Version::V5, id) } else { clean(Version::V5, id) };
        let mut device = cluster.connect(node, connect).await;
        device.ask_for(format!("{round}/#").leak(), random.qos()).await;
        Self { device, name, is_recent, kept }
    }

    async fn is_subscribed(&mut self) {
        let answer = self.device.answer().await;
        assert!(matches!(answer, Some(Packet::SubAck(_))), "{}: {answer:?}", self.name);
    }

    /// Returns the received values up to the messages that end a round, and up to `newest`, which a persistent session
    /// may get later. The end is published with and without RETAIN, since such messages take different paths.
    async fn values(&mut self, newest: Option<&String>) -> Vec<String> {
        let (mut values, mut ends) = (Vec::new(), HashSet::new());
        while ends.len() < 2 || newest.is_some_and(|newest| values.last() != Some(newest)) {
            let Ok(message) = timeout(LIMIT, self.device.next_message()).await else { break };
            let message = message.expect("the connection goes on");
            let (topic, payload) = (message.topic.unwrap(), String::from_utf8(message.payload.to_vec()).unwrap());
            if topic.as_str().ends_with("/value") {
                values.push(payload);
            } else {
                ends.insert(topic);
            }
        }
        values
    }
}

async fn round(cluster: &Cluster, seed: u64) {
    let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
    let round = format!("r{seed}");
    let topic = |last: &str| TopicName::new(format!("{round}/{last}")).unwrap();
    let mut subscribers = Vec::new();
    for (node, kept) in (0..cluster.members.len()).flat_map(|node| [(node, false), (node, true)]) {
        subscribers.push(Subscriber::begin(cluster, &mut random, &round, (node, 0), kept, false).await);
    }
    for subscriber in &mut subscribers {
        subscriber.is_subscribed().await;
    }
    let name = format!("device {round}").leak();
    let (device, will) = Publisher::connect(cluster, &mut random, name, &topic("value"), 0).await;
    let (open, ends_unconfirmed, acts, newest) = Default::default();
    let mut publisher = Publisher { device, name, topic: topic("value"), will, open, ends_unconfirmed, acts, newest };
    for n in 1..=2 + random.below(4) {
        if random.below(3) == 0 {
            let (node, kept) = (random.below(cluster.members.len()), random.yes());
            subscribers.push(Subscriber::begin(cluster, &mut random, &round, (node, n), kept, true).await);
            publisher.acts.push("another client subscribes".to_owned());
        }
        publisher.act(cluster, &mut random, n).await;
    }
    publisher.settle().await;
    for subscriber in subscribers.iter_mut().filter(|subscriber| subscriber.is_recent) {
        subscriber.is_subscribed().await;
    }
    publisher.send(topic("end"), "end".into(), QoS::AtLeastOnce, false).await;
    publisher.send(topic("retained end"), "end".into(), QoS::AtLeastOnce, true).await;
    publisher.settle().await;
    let Publisher { newest: (newest, retained), acts, .. } = publisher;
    for subscriber in &mut subscribers {
        let newest = (!subscriber.is_recent || retained).then_some(&newest);
        let (mut values, name) = (subscriber.values(newest).await, &subscriber.name);
        assert!(newest.is_none() || values.last() == newest, "{name} got {values:?} of {acts:?}, seed {seed}");
        // Several Raft groups order the queues and the retained messages of a cluster. So a new session may get a value
        // both as the retained message and from its queue, and the newest value may come once more (docs/promises.md).
        if subscriber.kept && cluster.members.len() > 1 {
            if subscriber.is_recent {
                values.dedup();
            }
            if values.split_last().is_some_and(|(last, before)| before.contains(last)) {
                values.pop();
            }
        }
        let twice = values.len() - values.iter().collect::<HashSet<_>>().len();
        assert_eq!(twice, 0, "{name} got {values:?} of {acts:?}, seed {seed}");
    }
}

async fn rounds(nodes: u64) {
    let first = std::env::var("SEED").ok().and_then(|seed| seed.parse().ok());
    let cluster = Cluster::start(nodes).await;
    for seed in first.map_or(1..=ROUNDS, |seed| seed..=seed) {
        round(&cluster, seed).await;
    }
}

/// Number of rounds. The environment variable `SEED` chooses a single one.
const ROUNDS: u64 = 60;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_newest_value_arrives_last_on_one_node() {
    rounds(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_newest_value_arrives_last_on_three_nodes() {
    rounds(3).await;
}

/// The persistent session of the watcher queues no messages for its QoS 0 subscription.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_will_reaches_everybody_before_its_client_is_let_in_again() {
    let cluster = Cluster::start(1).await;
    let mut watcher = cluster.connect(0, persistent(Version::V5, "watcher")).await;
    watcher.subscribe("state", QoS::AtMostOnce).await;
    let will = Will {
        topic: TopicName::new("state").unwrap(),
        payload: "gone".into(),
        qos: QoS::AtMostOnce,
        retain: false,
        delay_interval: 0,
        message_expiry_interval: None,
        forwarded: Bytes::new(),
        payload_is_utf8: false,
    };
    let device = cluster.connect(0, Connect { will: Some(will), ..clean(Version::V5, "device") }).await;
    // The node does not learn that the will was removed from its inbox.
    let inboxes = &cluster.members[0].to_inboxes;
    inboxes.doom("gone", Fate::Unheard);
    drop(device);
    until("the will is published", || inboxes.has_come()).await;
    let mut device = cluster.connect(0, clean(Version::V5, "device")).await;
    device.publish(publish("state", "back", QoS::AtLeastOnce, 1)).await;
    assert_eq!([watcher.payload().await, watcher.payload().await], ["gone", "back"]);
}

/// A message with QoS 2 is routed first, and stored as the retained message later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_that_subscribes_between_the_steps_of_a_retained_message_gets_it_once() {
    let cluster = Cluster::start(1).await;
    let mut publisher = cluster.connect(0, persistent(Version::V5, "publisher")).await;
    publisher.publish(Publish { retain: true, ..publish("state/a", "a", QoS::AtLeastOnce, 1) }).await;
    let mut old = cluster.connect(0, persistent(Version::V5, "old")).await;
    old.subscribe("state/b", QoS::AtLeastOnce).await;
    let inboxes = &cluster.members[0].to_inboxes;
    inboxes.doom("between", Fate::Unheard);
    let message = Publish { retain: true, ..publish("state/b", "between", QoS::ExactlyOnce, 2) };
    publisher.send(Packet::Publish(message)).await;
    until("the message is routed", || inboxes.has_come()).await;
    let mut is_recent = cluster.connect(0, persistent(Version::V5, "young")).await;
    is_recent.subscribe("state/#", QoS::AtLeastOnce).await;
    assert_eq!(is_recent.payload().await, "a");
    inboxes.release().await;
    publisher.publish(Publish { retain: true, ..publish("state/b", "end", QoS::ExactlyOnce, 3) }).await;
    assert_eq!([is_recent.payload().await, is_recent.payload().await], ["between", "end"]);
    assert_eq!([old.payload().await, old.payload().await], ["between", "end"]);
}

/// A client subscribes between the steps of a retained message, and gets a newer message of the publisher.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retained_message_does_not_follow_a_newer_one_to_a_session_that_subscribes_between_its_steps() {
    let cluster = Cluster::start(1).await;
    let mut publisher = cluster.connect(0, persistent(Version::V5, "publisher")).await;
    let inboxes = &cluster.members[0].to_inboxes;
    inboxes.doom("older", Fate::Unheard);
    let older = Publish { retain: true, ..publish("state", "older", QoS::ExactlyOnce, 1) };
    publisher.send(Packet::Publish(older)).await;
    until("the message is routed", || inboxes.has_come()).await;
    let mut is_recent = cluster.connect(0, persistent(Version::V5, "young")).await;
    is_recent.subscribe("state", QoS::AtLeastOnce).await;
    publisher.send(Packet::Publish(publish("state", "newer", QoS::AtLeastOnce, 2))).await;
    assert_eq!(is_recent.payload().await, "newer");
    inboxes.release().await;
    assert!(matches!(publisher.answer().await, Some(Packet::PubRec(_))));
    assert!(matches!(publisher.answer().await, Some(Packet::PubAck(_))));
    publisher.send(Packet::Publish(publish("state", "end", QoS::AtLeastOnce, 3))).await;
    assert_eq!(is_recent.payload().await, "end");
}

/// A device loses its connection before it gets the PUBREC, so it sends the message again when it returns.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_retained_message_does_not_replace_a_newer_one() {
    let cluster = Cluster::start(1).await;
    let retained = |payload, qos| Publish { retain: true, ..publish("state", payload, qos, 1) };
    let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
    assert!(matches!(device.publish(retained("old", QoS::ExactlyOnce)).await, Some(Packet::PubRec(_))));
    drop(device);
    cluster.skip(Duration::from_secs(2));
    let mut other = cluster.connect(0, clean(Version::V5, "other")).await;
    assert!(matches!(other.publish(retained("new", QoS::AtLeastOnce)).await, Some(Packet::PubAck(_))));
    let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
    let again = Publish { dup: true, ..retained("old", QoS::ExactlyOnce) };
    assert!(matches!(device.publish(again).await, Some(Packet::PubRec(ack)) if !ack.reason_code.is_error()));
    let mut subscriber = cluster.connect(0, clean(Version::V5, "subscriber")).await;
    subscriber.subscribe("state", QoS::AtLeastOnce).await;
    assert_eq!(subscriber.payload().await, "new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retained_message_that_waits_for_a_slow_client_does_not_follow_a_newer_one() {
    const LARGE: [&str; 16] = ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15"];
    let cluster = Cluster::start(1).await;
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    let retained = |topic, payload: Bytes| Publish { payload, retain: true, ..publish(topic, "", QoS::AtLeastOnce, 1) };
    for topic in LARGE {
        publisher.publish(retained(topic, vec![b'x'; 1_000_000].into())).await;
    }
    publisher.publish(retained("value", "old".into())).await;
    publisher.publish(retained("end", "end".into())).await;

    // The client reads nothing after the SUBACK, so the last retained messages wait on the node.
    let mut subscriber = cluster.connect(0, clean(Version::V5, "slow")).await;
    subscriber.subscribe_all(LARGE.into_iter().chain(["value", "end"]), QoS::AtMostOnce).await;
    publisher.publish(retained("value", "new".into())).await;

    let (mut values, mut ended) = (Vec::new(), false);
    while !ended || !values.iter().any(|value| value == "new") {
        let message = subscriber.next_message().await.expect("a message");
        let topic = message.topic.expect("a topic");
        ended |= topic.as_str() == "end";
        if topic.as_str() == "value" {
            values.push(String::from_utf8(message.payload.to_vec()).unwrap());
        }
    }
    assert_eq!(values.last().map(String::as_str), Some("new"), "{values:?}");
}
