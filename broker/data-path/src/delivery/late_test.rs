//! Tests that a node notices each way in which its clients can wait for the stores.

use crate::testing::{Cluster, Device, Fate, clean, persistent, publish, until};
use base_types::QoS;
use mqtt_codec::{Packet, Version};
use std::sync::atomic::Ordering;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_waits_for_its_commit_is_late_although_others_are_stored() {
    let cluster = Cluster::start(1).await;
    let member = &cluster.members[0];
    cluster.connect(0, persistent(Version::V5, "reader")).await.subscribe("a", QoS::AtLeastOnce).await;
    member.to_inboxes.doom("slow", Fate::Late);
    let mut waiting = cluster.connect(0, clean(Version::V5, "waiting")).await;
    waiting.send(Packet::Publish(publish("a", "slow", QoS::AtLeastOnce, 1))).await;
    until("the message is late", || member.node.commits_are_stalled()).await;

    cluster.connect(0, clean(Version::V5, "other")).await.publish(publish("a", "quick", QoS::AtLeastOnce, 1)).await;
    assert!(member.node.commits_are_stalled());
    member.to_inboxes.release().await;
    until("nothing is late", || !member.node.commits_are_stalled()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_waits_for_a_confirmation_of_the_routes_is_late() {
    let cluster = Cluster::start(2).await;
    let (member, mut publisher) = (&cluster.members[0], cluster.connect(0, clean(Version::V5, "publisher")).await);
    member.to_confirm.is_electing.store(true, Ordering::Relaxed);
    until("the confirmation is outdated", || !member.node.confirmation.is_confirmed(member.node.clock.now())).await;
    member.node.commits_are_stalled();
    publisher.send(Packet::Publish(publish("a", "waits", QoS::AtLeastOnce, 1))).await;
    until("the message is late", || member.node.commits_are_stalled()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_waits_for_its_session_is_late() {
    let cluster = Cluster::start(1).await;
    let member = &cluster.members[0];
    member.to_inboxes.doom("device", Fate::Late);
    let _device = Device::begin(member.at, persistent(Version::V5, "device")).await;
    until("the CONNECT is late", || member.node.commits_are_stalled()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_its_store_refuses_at_once_counts_like_a_late_one() {
    let cluster = Cluster::start(1).await;
    let member = &cluster.members[0];
    cluster.connect(0, persistent(Version::V5, "reader")).await.subscribe("a", QoS::AtLeastOnce).await;
    member.to_inboxes.doom("refused", Fate::Refused);
    cluster.connect(0, clean(Version::V5, "c")).await.publish(publish("a", "refused", QoS::AtLeastOnce, 1)).await;
    assert!(member.node.commits_are_stalled());
}
