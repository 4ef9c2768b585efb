//! Tests clients on a node that has no replica of the persistent sessions.

use crate::testing::{Cluster, clean, persistent, publish, until};
use base_types::{PacketId, QoS, TopicName};
use mqtt_codec::{Ack, Connect, Packet, Publish, ReasonCode, Version, Will};

/// The node without a replica.
const REMOTE_NODE: usize = 2;

async fn cluster() -> Cluster {
    let cluster = Cluster::start(3).await;
    cluster.inboxes.set_remote(REMOTE_NODE, true);
    let inbox = &cluster.members[REMOTE_NODE].node.inbox;
    until("the node knows all sessions", || inbox.serves_without_replica() == Ok(true)).await;
    cluster
}

fn ack(id: u16) -> Ack {
    Ack::new(PacketId::new(id).unwrap(), ReasonCode::Success)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_finds_its_queue_and_gets_new_messages() {
    let cluster = cluster().await;
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    let mut subscriber = cluster.connect(REMOTE_NODE, persistent(Version::V5, "subscriber")).await;
    subscriber.subscribe("t", QoS::AtLeastOnce).await;
    publisher.publish(publish("t", "live", QoS::AtLeastOnce, 1)).await;
    assert_eq!(subscriber.payload().await, "live");
    // The acknowledgement is stored before the connection ends. Otherwise the message may be delivered again.
    subscriber.subscribe("other", QoS::AtLeastOnce).await;
    drop(subscriber);
    for (payload, id) in ["1", "2", "3"].into_iter().zip(2..) {
        publisher.publish(publish("t", payload, QoS::AtLeastOnce, id)).await;
    }
    for (node, payloads) in [(REMOTE_NODE, ["1", "2"]), (1, ["3", "4"]), (REMOTE_NODE, ["5", "6"])] {
        let mut subscriber = cluster.connect(node, persistent(Version::V5, "subscriber")).await;
        assert!(subscriber.session_present);
        // The next publisher is on the node without a replica too.
        let mut other = cluster.connect(REMOTE_NODE, clean(Version::V5, "other")).await;
        for payload in payloads {
            if payload > "3" {
                other.publish(publish("t", payload, QoS::AtLeastOnce, 1)).await;
            }
            assert_eq!(subscriber.payload().await, payload);
        }
        // The acknowledgement of the last message is stored before the client connects again.
        subscriber.subscribe("other", QoS::AtLeastOnce).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_with_qos_2_arrives_once_although_its_publisher_changes_over() {
    let cluster = cluster().await;
    let mut subscriber = cluster.connect(REMOTE_NODE, persistent(Version::V5, "subscriber")).await;
    subscriber.subscribe("t", QoS::ExactlyOnce).await;
    for (from, to) in [(REMOTE_NODE, 0), (0, REMOTE_NODE)] {
        let message = || publish("t", "once", QoS::ExactlyOnce, 7);
        let mut publisher = cluster.connect(from, persistent(Version::V5, "publisher")).await;
        assert!(matches!(publisher.publish(message()).await, Some(Packet::PubRec(_))));
        drop(publisher);
        let mut publisher = cluster.connect(to, persistent(Version::V5, "publisher")).await;
        let again = publisher.publish(Publish { dup: true, ..message() }).await;
        assert!(matches!(again, Some(Packet::PubRec(_))));
        publisher.send(Packet::PubRel(ack(7))).await;
        assert!(matches!(publisher.answer().await, Some(Packet::PubComp(_))));
        assert!(matches!(publisher.publish(publish("t", "end", QoS::ExactlyOnce, 8)).await, Some(Packet::PubRec(_))));
        publisher.send(Packet::PubRel(ack(8))).await;
        assert!(matches!(publisher.answer().await, Some(Packet::PubComp(_))));
        assert_eq!([subscriber.payload().await, subscriber.payload().await], ["once", "end"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_has_one_connection_and_a_will_is_published_once() {
    let cluster = cluster().await;
    let mut watchers = Vec::new();
    for (node, id) in [(0, "watcher-0"), (REMOTE_NODE, "watcher-2")] {
        let mut watcher = cluster.connect(node, persistent(Version::V5, id)).await;
        watcher.subscribe("state", QoS::AtLeastOnce).await;
        watchers.push(watcher);
    }
    let will = Will {
        topic: TopicName::new("state").unwrap(),
        payload: "gone".into(),
        qos: QoS::AtLeastOnce,
        retain: false,
        delay_interval: 0,
        message_expiry_interval: None,
        forwarded: bytes::Bytes::new(),
        payload_is_utf8: false,
    };
    let device = || Connect { will: Some(will.clone()), ..persistent(Version::V5, "device") };
    let mut old = cluster.connect(REMOTE_NODE, device()).await;
    let mut new = cluster.connect(0, device()).await;
    old.closed().await;
    let newest = cluster.connect(REMOTE_NODE, device()).await;
    new.closed().await;
    // Each of the three connections ends without DISCONNECT.
    drop(newest);
    for watcher in &mut watchers {
        for _ in 0..3 {
            assert_eq!(watcher.payload().await, "gone");
        }
    }
    let mut device = cluster.connect(REMOTE_NODE, persistent(Version::V5, "device")).await;
    device.publish(publish("state", "back", QoS::AtLeastOnce, 1)).await;
    for watcher in &mut watchers {
        assert_eq!(watcher.payload().await, "back");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_with_qos_0_reaches_connected_sessions_on_all_nodes() {
    let cluster = cluster().await;
    let ids = ["on-0", "on-1", "on-2"];
    let mut subscribers = Vec::new();
    for (node, id) in ids.into_iter().enumerate() {
        let mut subscriber = cluster.connect(node, persistent(Version::V5, id)).await;
        subscriber.subscribe("t", QoS::AtLeastOnce).await;
        subscribers.push(subscriber);
    }
    for node in 0..3 {
        // Each node knows where the sessions are connected.
        let sessions = &cluster.members[node].node.inbox;
        sessions.linearize().await.unwrap();
        let mut publisher = cluster.connect(node, clean(Version::V5, "publisher")).await;
        publisher.send(Packet::Publish(publish("t", "fast", QoS::AtMostOnce, 0))).await;
        for subscriber in &mut subscribers {
            assert_eq!(subscriber.payload().await, "fast");
        }
    }
}
