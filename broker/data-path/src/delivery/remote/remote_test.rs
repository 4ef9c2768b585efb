//! Tests the loss and the delay of messages on their way from one node to another.

use super::OtherNodes;
use super::receive::Receiver;
use crate::records::counters;
use crate::testing::{Cluster, clean, persistent, publish, until};
use base_rpc::{Handler, Reply, Service};
use base_types::{NodeId, NodeRun, QoS};
use bytes::Bytes;
use mqtt_codec::{Packet, Publish, Version};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Loses the next batch, as if its connection had broken, and handles all later ones.
fn lose_next(remote: &Arc<OtherNodes>) {
    let (lost, goes_on) = (AtomicBool::new(false), Receiver(Arc::downgrade(remote)));
    let handler = move |from: NodeRun, body: Bytes, reply: Reply| {
        if body.is_empty() || lost.swap(true, Ordering::Relaxed) {
            goes_on.handle(from, body, reply);
        }
    };
    remote.mesh.serve(Service::LIVE, Arc::new(handler));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_gets_lost_between_two_nodes_is_counted_once() {
    let cluster = Cluster::start(2).await;
    let mut subscriber = cluster.connect(1, clean(Version::V5, "subscriber")).await;
    subscriber.subscribe("a", QoS::AtLeastOnce).await;
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    let lost = || cluster.members[0].node.metrics.node().dropped.get(counters::NODE_AWAY);
    publisher.publish(publish("a", "1", QoS::AtLeastOnce, 1)).await;
    assert_eq!(subscriber.payload().await, "1");
    lose_next(&cluster.members[1].node.other_nodes);
    publisher.publish(publish("a", "2", QoS::AtLeastOnce, 1)).await;
    until("the lost message is counted", || lost() == 1).await;
    publisher.publish(publish("a", "3", QoS::AtLeastOnce, 1)).await;
    assert_eq!(subscriber.payload().await, "3");
    let unconfirmed = cluster.members[0].node.other_nodes.alive.load().values().next().unwrap().unconfirmed.clone();
    until("all messages are confirmed or lost", || !unconfirmed.is_asking()).await;
    assert_eq!(lost(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_of_a_node_that_an_upgrade_has_left_out_are_refused_and_counted() {
    let cluster = Cluster::start(3).await;
    let left_out = &cluster.members[1].node;
    let id = left_out.run.node;
    cluster.members[0].node.other_nodes.refuse_messages_of(move |node| node == id);
    let mut subscriber = cluster.connect(0, clean(Version::V5, "subscriber")).await;
    subscriber.subscribe("a", QoS::AtLeastOnce).await;
    let mut stale = cluster.connect(1, clean(Version::V5, "stale")).await;
    stale.publish(publish("a", "refused", QoS::AtLeastOnce, 1)).await;
    until("the message is counted", || left_out.metrics.node().dropped.get(counters::NODE_AWAY) == 1).await;
    let mut current = cluster.connect(2, clean(Version::V5, "current")).await;
    current.publish(publish("a", "accepted", QoS::AtLeastOnce, 1)).await;
    assert_eq!(subscriber.payload().await, "accepted");
}

type Held = Arc<Mutex<Vec<(NodeRun, Bytes, Reply)>>>;

/// Holds the batches of one node back. The test handles them later with the returned receiver.
fn hold(remote: &Arc<OtherNodes>, sender: NodeId) -> (Held, Receiver) {
    let (held, goes_on) = (Held::default(), Receiver(Arc::downgrade(remote)));
    let holds = Arc::clone(&held);
    let handler = move |from: NodeRun, body: Bytes, reply: Reply| {
        if from.node == sender && !body.is_empty() {
            holds.lock().push((from, body, reply));
        } else {
            goes_on.handle(from, body, reply);
        }
    };
    remote.mesh.serve(Service::LIVE, Arc::new(handler));
    (held, Receiver(Arc::downgrade(remote)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_message_does_not_follow_a_newer_one_that_its_publisher_sent_over_another_node() {
    let cluster = Cluster::start(3).await;
    let mut subscriber = cluster.connect(0, clean(Version::V5, "subscriber")).await;
    subscriber.subscribe("a", QoS::AtLeastOnce).await;
    let (held, receiving) = hold(&cluster.members[0].node.other_nodes, cluster.members[1].node.run.node);
    for (at, client) in ["goes on", "is silent", "comes here"].into_iter().enumerate() {
        let mut publisher = cluster.connect(1, clean(Version::V5, client)).await;
        publisher.publish(publish("a", client, QoS::AtLeastOnce, 1)).await;
        until("the message is on its way", || held.lock().len() > at).await;
    }
    let mut silent = cluster.connect(2, clean(Version::V5, "is silent")).await;
    for (node, client) in [(2, "goes on"), (0, "comes here")] {
        let mut publisher = cluster.connect(node, clean(Version::V5, client)).await;
        publisher.publish(publish("a", "later", QoS::AtLeastOnce, 1)).await;
        assert_eq!(subscriber.payload().await, "later");
    }
    for (from, body, reply) in held.lock().drain(..) {
        receiving.handle(from, body, reply);
    }
    assert_eq!(subscriber.payload().await, "is silent", "a client that only reconnected loses nothing");
    silent.publish(publish("a", "the end", QoS::AtLeastOnce, 1)).await;
    assert_eq!(subscriber.payload().await, "the end");
    assert_eq!(cluster.members[0].node.metrics.node().dropped.get(counters::NODE_AWAY), 2);
}

/// Holds back the messages that are forwarded to the second node.
fn stall_forwarding(cluster: &Cluster) -> Held {
    let held = Held::default();
    let stalled_link = Arc::clone(&held);
    let hold_all = move |from: NodeRun, body: Bytes, reply: Reply| stalled_link.lock().push((from, body, reply));
    cluster.members[1].node.other_nodes.mesh.serve(Service::LIVE, Arc::new(hold_all));
    held
}

fn resume_forwarding(cluster: &Cluster, held: &Held) {
    let remote = &cluster.members[1].node.other_nodes;
    let receiver = Arc::new(Receiver(Arc::downgrade(remote)));
    let release = || held.lock().drain(..).for_each(|(from, body, reply)| receiver.handle(from, body, reply));
    release();
    remote.mesh.serve(Service::LIVE, receiver.clone());
    release();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retained_message_that_is_held_on_a_suspended_node_does_not_replace_a_newer_one() {
    let cluster = Cluster::start(2).await;
    let mut other = cluster.connect(1, clean(Version::V5, "other")).await;
    other.subscribe("a", QoS::AtMostOnce).await;
    let held = stall_forwarding(&cluster);
    let retained = |topic, payload, id| Publish { retain: true, ..publish(topic, payload, QoS::AtLeastOnce, id) };
    let messages = [publish("a", "first", QoS::AtLeastOnce, 1), retained("a", "old", 2), retained("b", "last", 3)];
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    publisher.send_together(messages.map(Packet::Publish)).await;
    let node = &cluster.members[0].node;
    until("both retained messages are held", || node.ordering.lock().keys() == 3).await;
    // The nodes take skipped time for a suspension.
    cluster.skip(Duration::from_secs(3));
    other.publish(retained("a", "new", 1)).await;
    resume_forwarding(&cluster, &held);
    until("the last message is retained", || node.retain.topic_count() == 2).await;
    let mut late = cluster.connect(0, clean(Version::V5, "late")).await;
    late.subscribe("a", QoS::AtMostOnce).await;
    assert_eq!(late.payload().await, "new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retained_message_does_not_overtake_a_forwarded_one() {
    for (connect, qos) in
        [(clean(Version::V5, "publisher"), QoS::AtLeastOnce), (persistent(Version::V5, "publisher"), QoS::ExactlyOnce)]
    {
        let cluster = Cluster::start(2).await;
        let mut subscriber = cluster.connect(1, clean(Version::V5, "subscriber")).await;
        subscriber.subscribe("#", QoS::AtMostOnce).await;
        let held = stall_forwarding(&cluster);

        let retained = |topic, payload, id| Publish { retain: true, ..publish(topic, payload, qos, id) };
        let messages = [publish("a", "first", qos, 1), retained("a", "second", 2), retained("b", "third", 3)];
        let mut publisher = cluster.connect(0, connect).await;
        publisher.send_together(messages.map(Packet::Publish)).await;
        until("the first message is on its way", || !held.lock().is_empty()).await;
        cluster.connect(0, clean(Version::V5, "other")).await.publish(retained("c", "unrelated", 1)).await;
        assert_eq!(subscriber.payload().await, "unrelated");

        resume_forwarding(&cluster, &held);
        for expected in ["first", "second", "third"] {
            assert_eq!(subscriber.payload().await, expected);
        }
    }
}
