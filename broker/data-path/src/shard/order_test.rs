//! Tests that the packets of one client take effect in the order in which it sent them.

use crate::testing::{Cluster, Device, Fate, clean, persistent, publish, until};
use base_types::{ClientId, ClientKey, PacketId, QoS, TenantId};
use mqtt_auth::{Access, AccessConfig};
use mqtt_codec::{Ack, Packet, Publish, ReasonCode, Version};
use retain_store::RetainConfig;
use std::sync::atomic::Ordering;
use std::time::Duration;

const FIRST: PacketId = PacketId::MIN;

fn ack(id: PacketId) -> Ack {
    Ack::new(id, ReasonCode::Success)
}

/// Publishes a message with QoS 2 to the end of its exchange.
async fn publish_once(publisher: &mut Device, payload: &'static str) {
    let answer = publisher.publish(publish("t", payload, QoS::ExactlyOnce, FIRST.get())).await;
    assert_eq!(answer, Some(Packet::PubRec(ack(FIRST))));
    publisher.send(Packet::PubRel(ack(FIRST))).await;
    assert_eq!(publisher.answer().await, Some(Packet::PubComp(ack(FIRST))));
}

/// The node gets the second message before it has seen that the first one failed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_is_not_queued_ahead_of_an_earlier_one_that_the_client_has_to_repeat() {
    for version in [Version::V4, Version::V5] {
        let cluster = Cluster::start(1).await;
        let mut subscriber = cluster.connect(0, persistent(version, "subscriber")).await;
        subscriber.subscribe("t", QoS::AtLeastOnce).await;
        let both = || [("first", 1), ("second", 2)].map(|(text, id)| publish("t", text, QoS::AtLeastOnce, id));
        let mut publisher = cluster.connect(0, clean(version, "publisher")).await;
        cluster.members[0].to_inboxes.doom("first", Fate::Lost);
        publisher.send_together(both().map(Packet::Publish)).await;
        if version == Version::V5 {
            assert!(matches!(publisher.answer().await, Some(Packet::Disconnect(_))));
        }
        publisher.closed().await;
        publisher = cluster.connect(0, clean(version, "publisher")).await;
        publisher.send_together(both().map(Packet::Publish)).await;
        assert_eq!([subscriber.payload().await, subscriber.payload().await], ["first", "second"]);
    }
}

/// After a long wait, the node has to ask the leader whether the publisher is still connected to it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_that_have_waited_long_do_not_take_a_round_trip_each() {
    const MESSAGES: u16 = 20;
    let cluster = Cluster::start_spread(1).await;
    let member = &cluster.members[0];
    let key = |id: &str| ClientKey { tenant: TenantId::default(), client: ClientId::new(id).unwrap() };
    let is_in_first_range = |id: &&str| member.node.inbox.number_of(&key(id)) == 8;
    let id = ["a", "b", "c", "d", "e", "f", "g", "h"].into_iter().find(is_in_first_range).unwrap();
    let mut subscriber = cluster.connect(0, persistent(Version::V5, id)).await;
    subscriber.subscribe("queued", QoS::AtLeastOnce).await;
    let mut live = cluster.connect(0, clean(Version::V5, "live")).await;
    live.subscribe("live", QoS::AtMostOnce).await;
    // The subscriber publishes itself, so that a single command stores its first message.
    member.to_inboxes.doom("first", Fate::Unheard);
    let first = publish("queued", "first", QoS::ExactlyOnce, 1);
    let later = (0..MESSAGES).map(|_| publish("live", "later", QoS::AtMostOnce, 0));
    subscriber.send_together(std::iter::once(first).chain(later).map(Packet::Publish).chain([Packet::PingReq])).await;
    assert_eq!(subscriber.answer().await, Some(Packet::PingResp));
    until("the first message is routed", || member.to_inboxes.has_come()).await;
    cluster.skip(Duration::from_secs(2));
    let before = member.to_inboxes.reads.load(Ordering::Relaxed);
    member.to_inboxes.release().await;
    for _ in 0..MESSAGES {
        assert_eq!(live.payload().await, "later");
    }
    let asked = member.to_inboxes.reads.load(Ordering::Relaxed) - before;
    assert!((1..MESSAGES.into()).contains(&asked), "the leader was asked {asked} times");
}

/// rumqttc uses a packet id again after PUBREL, before it gets PUBCOMP.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_packet_id_that_is_used_again_after_pubrel_belongs_to_a_new_message() {
    let cluster = Cluster::start(1).await;
    let mut subscriber = cluster.connect(0, persistent(Version::V4, "subscriber")).await;
    subscriber.subscribe("t", QoS::AtLeastOnce).await;
    let mut publisher = cluster.connect(0, persistent(Version::V4, "publisher")).await;
    let message = |payload| publish("t", payload, QoS::ExactlyOnce, FIRST.get());
    assert_eq!(publisher.publish(message("0")).await, Some(Packet::PubRec(ack(FIRST))));
    for payload in ["1", "2", "2", "3"] {
        publisher.send(Packet::PubRel(ack(FIRST))).await;
        publisher.send(Packet::Publish(message(payload))).await;
        // A PUBREC before the PUBCOMP would make rumqttc end the connection.
        assert_eq!(publisher.answer().await, Some(Packet::PubComp(ack(FIRST))));
        assert_eq!(publisher.answer().await, Some(Packet::PubRec(ack(FIRST))));
    }
    for payload in ["0", "1", "2", "2", "3"] {
        assert_eq!(subscriber.payload().await, payload);
    }
}

/// The connection breaks before the store of the persistent sessions has got the PUBREL.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_reaches_its_subscribers_although_the_pubrel_before_it_was_lost() {
    let cluster = Cluster::start(1).await;
    let mut live = cluster.connect(0, clean(Version::V4, "live")).await;
    live.subscribe("t", QoS::AtLeastOnce).await;
    let mut subscriber = cluster.connect(0, persistent(Version::V4, "subscriber")).await;
    subscriber.subscribe("t", QoS::AtLeastOnce).await;
    let mut publisher = cluster.connect(0, persistent(Version::V4, "publisher")).await;
    publisher.publish(publish("t", "old", QoS::ExactlyOnce, FIRST.get())).await;
    drop(publisher);
    let mut publisher = cluster.connect(0, persistent(Version::V4, "publisher")).await;
    publish_once(&mut publisher, "new").await;
    for subscriber in [&mut subscriber, &mut live] {
        assert_eq!([subscriber.payload().await, subscriber.payload().await], ["old", "new"]);
    }
}

/// The commit of UNSUBSCRIBE fails and is repeated, while that of SUBSCRIBE succeeds at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscribe_after_an_unsubscribe_wins_though_commits_fail() {
    let cluster = Cluster::start(1).await;
    let member = &cluster.members[0];
    for store in [&member.to_inboxes, &member.to_routes] {
        for fate in [Fate::Lost, Fate::Done] {
            let mut client = cluster.connect(0, persistent(Version::V5, "client")).await;
            client.subscribe("fil/ter", QoS::AtLeastOnce).await;
            store.doom("fil/ter", fate);
            client.ask_to_unsubscribe("fil/ter").await;
            client.ask_for("fil/ter", QoS::AtLeastOnce).await;
            assert!(matches!(client.answer().await, Some(Packet::UnsubAck(_))));
            assert!(matches!(client.answer().await, Some(Packet::SubAck(_))));
            assert!(store.has_come());
            client.publish(publish("fil/ter", "x", QoS::AtLeastOnce, 9)).await;
            assert_eq!(client.payload().await, "x");
        }
    }
}

/// The PUBREC with an error ends the exchange, so the client may use the packet id for another message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_retained_message_frees_its_packet_id() {
    let access = Access::open(AccessConfig::default()).unwrap();
    let cluster = Cluster::start_with(1, RetainConfig { topics_max: Some(0) }, access).await;
    let mut publisher = cluster.connect(0, persistent(Version::V5, "publisher")).await;
    let retained = Publish { retain: true, ..publish("t", "x", QoS::ExactlyOnce, FIRST.get()) };
    let answer = publisher.publish(retained).await;
    assert!(matches!(&answer, Some(Packet::PubRec(ack)) if ack.reason_code == ReasonCode::QuotaExceeded), "{answer:?}");
    let mut subscriber = cluster.connect(0, persistent(Version::V5, "subscriber")).await;
    subscriber.subscribe("t", QoS::AtLeastOnce).await;
    publish_once(&mut publisher, "x").await;
    assert_eq!(subscriber.payload().await, "x");
}

/// The client has used a packet id again early, so its next messages wait for a commit. Meanwhile the node notices that
/// the connection is broken when it writes to the client.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_that_waited_when_the_connection_broke_are_published() {
    let cluster = Cluster::start(1).await;
    let member = &cluster.members[0];
    let mut subscriber = cluster.connect(0, clean(Version::V5, "subscriber")).await;
    subscriber.subscribe("last", QoS::AtMostOnce).await;
    let mut publisher = cluster.connect(0, persistent(Version::V5, "publisher")).await;
    publisher.subscribe("poke", QoS::AtMostOnce).await;
    let message = |payload| publish("t", payload, QoS::ExactlyOnce, FIRST.get());
    publisher.publish(message("1")).await;
    // The next command stores the PUBREL. Each command begins with this byte.
    member.to_inboxes.doom("\u{1}", Fate::Late);
    publisher.send(Packet::PubRel(ack(FIRST))).await;
    until("the PUBREL is being stored", || member.to_inboxes.has_come()).await;
    let next = [message("2"), publish("last", "3", QoS::AtMostOnce, 0)];
    // The node reads no further than to the SUBSCRIBE, which waits for the messages before it.
    publisher.send_together(next.map(Packet::Publish)).await;
    publisher.ask_for("more", QoS::AtMostOnce).await;
    drop(publisher);
    let ended = || member.node.metrics.node().disconnects.get("transport_closed") > 0;
    let mut poker = cluster.connect(0, clean(Version::V5, "poker")).await;
    while !ended() {
        poker.publish(publish("poke", "", QoS::AtLeastOnce, 1)).await;
    }
    assert_eq!(subscriber.payload().await, "3");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_does_not_reach_the_subscribers_of_the_one_before_it() {
    let cluster = Cluster::start(1).await;
    let mut subscriber = cluster.connect(0, persistent(Version::V5, "subscriber")).await;
    subscriber.subscribe("public", QoS::AtLeastOnce).await;
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    let messages = [("secret", "a", 1), ("public", "b", 2), ("secret", "c", 3), ("public", "d", 4)];
    let packets = messages.map(|(topic, text, id)| Packet::Publish(publish(topic, text, QoS::AtLeastOnce, id)));
    publisher.send_together(packets).await;
    assert_eq!([subscriber.payload().await, subscriber.payload().await], ["b", "d"]);
}
