//! Tests of deliveries at a node that receives messages before it learns of access changes.

use crate::delivery::batch::BatchTarget;
use crate::delivery::live::Target;
use crate::delivery::mailbox::{Authorize, ShardCommand};
use crate::delivery::node::Node;
use crate::delivery::routes::{OwnRoutes, run_own_routes};
use crate::records::counters;
use crate::testing::{Cluster, Device, Member, clean, publish, until};
use base_types::{Message, QoS, SubscriptionOptions, TenantId, TopicName, WallMs};
use bytes::Bytes;
use inbox_api::WillFate;
use management::model::BanKind;
use mqtt_auth::ClusterRules;
use mqtt_codec::{Packet, Publish, ReasonCode, Version};
use mqtt_session::Settings;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Timing factor with which messages wait for a minute, so that only the test ends their wait.
const PATIENT: u32 = 20;

/// Changes that lock out the client `device`.
const REVOCATIONS: [fn(&Node); 3] = [
    |node| set_rules(node, "rules: [{deny: connect, clients: device}, {allow: all, topics: t}]"),
    |node| {
        node.bans.set(&TenantId::default(), BanKind::Client, "device", Some(WallMs(u64::MAX)));
    },
    |node| {
        let settings = Settings { enabled: false, ..Settings::default() };
        node.tenants.configure(&[(TenantId::default(), Arc::new(settings))].into());
    },
];

fn set_rules(node: &Node, rules: &str) {
    node.access.set_cluster_rules(ClusterRules::parse(rules).unwrap());
}

/// Starts two nodes, and connects a subscriber to the second one.
async fn start(timing_factor: u32) -> (Cluster, Device) {
    let cluster = Cluster::start_distant(2, timing_factor).await;
    set_rules(&cluster.members[1].node, "rules: [{allow: all, topics: t}]");
    let mut device = cluster.connect(1, clean(Version::V5, "device")).await;
    device.subscribe("t", QoS::AtLeastOnce).await;
    (cluster, device)
}

/// Keeps confirmations from the second node until [`heal`]. Only then does a refresh find the change.
fn fall_behind(cluster: &Cluster, change: fn(&Node)) {
    let Member { node, to_inboxes, to_routes, .. } = &cluster.members[1];
    to_inboxes.is_electing.store(true, Ordering::Relaxed);
    to_routes.is_electing.store(true, Ordering::Relaxed);
    cluster.skip(Duration::from_secs(30));
    let (weak, range) = (Arc::downgrade(node), Arc::clone(to_inboxes));
    node.refresh_access_with(move || {
        if let Some(node) = weak.upgrade().filter(|_| !range.is_electing.load(Ordering::Relaxed)) {
            change(&node);
            node.recheck_access();
        }
        true
    });
}

async fn heal(cluster: &Cluster) {
    cluster.members[1].node.shards_have_delivered().await;
    cluster.members[1].to_inboxes.is_electing.store(false, Ordering::Relaxed);
    cluster.members[1].to_routes.is_electing.store(false, Ordering::Relaxed);
}

async fn retain(cluster: &Cluster, payload: &'static str) {
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    let answer = publisher.publish(Publish { retain: true, ..publish("t", payload, QoS::AtLeastOnce, 1) }).await;
    assert!(matches!(answer, Some(Packet::PubAck(_))), "{answer:?}");
    cluster.members[1].node.retain.fresh().await.unwrap();
}

pub(super) fn message(payload: Bytes) -> Message {
    Message {
        topic: TopicName::new("t").unwrap(),
        payload,
        qos: QoS::AtMostOnce,
        retain: false,
        properties: Bytes::new(),
        expires_at: None,
        publisher: None,
    }
}

/// Passes `count` marked messages of 1 MB to the shard of the node's only client, and waits until it has taken them.
async fn flood(node: &Node, count: usize) {
    let (session, payload) = (node.directory.sessions()[0], Bytes::from(vec![b'x'; 1_000_000]));
    let target = Target::new(session, SubscriptionOptions::default(), QoS::AtMostOnce, false);
    for _ in 0..count {
        let (message, targets) = (Arc::new(message(payload.clone())), std::iter::once(target.clone()).collect());
        let authorize = Authorize::AfterCatchUp;
        node.shards[usize::from(session.shard)].send(ShardCommand::Deliver { message, targets, authorize });
    }
    node.shards_have_delivered().await;
}

/// Sends a QoS 0 message from the first node to the second one, and waits until it has reached the shards there.
async fn forward(cluster: &Cluster, payload: &'static str) {
    let (from, to) = (&cluster.members[0].node, &cluster.members[1].node);
    let message = message(Bytes::from_static(payload.as_bytes()));
    from.send_to_node(to.run.node, &TenantId::default(), &BatchTarget::Subscribers, &message, Default::default());
    from.other_nodes.has_delivered(to.run.node).await;
    to.shards_have_delivered().await;
}

#[tokio::test]
async fn a_revoked_client_gets_no_retained_publish_that_reaches_its_node_before_the_revocation() {
    for revoke in REVOCATIONS {
        let (cluster, mut device) = start(PATIENT).await;
        fall_behind(&cluster, revoke);
        retain(&cluster, "secret").await;
        heal(&cluster).await;
        assert_eq!(device.next_message().await, None);
    }
}

#[tokio::test]
async fn a_revoked_client_gets_no_message_from_a_node_that_knows_the_revocation() {
    for revoke in REVOCATIONS {
        let (cluster, mut device) = start(PATIENT).await;
        fall_behind(&cluster, revoke);
        cluster.members[0].node.set_access_changes(1);
        forward(&cluster, "secret").await;
        heal(&cluster).await;
        assert_eq!(device.next_message().await, None);
    }
}

#[tokio::test]
async fn a_new_subscription_gets_retained_messages_only_with_confirmed_access() {
    let nothing: fn(&Node) = |_| {};
    for (change, is_allowed) in [(REVOCATIONS[2], false), (nothing, true)] {
        let cluster = Cluster::start(2).await;
        set_rules(&cluster.members[1].node, "rules: [{allow: all, topics: t}]");
        let mut device = cluster.connect(1, clean(Version::V5, "device")).await;
        fall_behind(&cluster, change);
        retain(&cluster, "secret").await;
        device.subscribe("t", QoS::AtLeastOnce).await;
        heal(&cluster).await;
        assert_eq!(device.next_message().await.is_some(), is_allowed);
    }
}

#[tokio::test]
async fn a_revoked_client_leaves_before_its_lost_routes_return() {
    let (cluster, mut device) = start(PATIENT).await;
    fall_behind(&cluster, REVOCATIONS[2]);
    heal(&cluster).await;
    let (_, lost) = OwnRoutes::new();
    lost.notify_one();
    let answer = tokio::select! {
        () = run_own_routes(Arc::clone(&cluster.members[1].node), lost, CancellationToken::new()) => None,
        answer = device.answer() => answer,
    };
    assert!(
        matches!(&answer, Some(Packet::Disconnect(it)) if it.reason_code == ReasonCode::NotAuthorized),
        "{answer:?}"
    );
}

#[tokio::test]
async fn withheld_messages_keep_their_order() {
    let (cluster, mut device) = start(PATIENT).await;
    fall_behind(&cluster, |_| {});
    retain(&cluster, "first").await;
    forward(&cluster, "second").await;
    heal(&cluster).await;
    assert_eq!([device.payload().await, device.payload().await], ["first", "second"]);
}

#[tokio::test]
async fn nodes_with_the_same_access_changes_exchange_messages_without_a_confirmation() {
    let (cluster, mut device) = start(PATIENT).await;
    fall_behind(&cluster, |_| {});
    for member in &cluster.members {
        member.node.set_access_changes(7);
    }
    forward(&cluster, "live").await;
    assert_eq!(device.payload().await, "live");
}

#[tokio::test]
async fn without_a_confirmation_qos_0_continues_and_a_client_that_missed_a_message_leaves_afterwards() {
    let (cluster, mut device) = start(PATIENT).await;
    fall_behind(&cluster, |_| {});
    retain(&cluster, "missed").await;
    forward(&cluster, "behind").await;
    cluster.skip(Duration::from_secs(61));
    assert_eq!(device.payload().await, "behind");
    forward(&cluster, "later").await;
    assert_eq!(device.payload().await, "later");
    assert_eq!(cluster.members[1].node.metrics.node().dropped.get(counters::UNAVAILABLE), 1);
    heal(&cluster).await;
    let end = device.read().await;
    assert!(matches!(&end, Some(Packet::Disconnect(it)) if it.reason_code == ReasonCode::ServerBusy), "{end:?}");
}

#[tokio::test]
async fn a_member_that_misses_a_job_leaves_its_group_without_a_confirmation() {
    let (cluster, mut device) = start(PATIENT).await;
    device.unsubscribe("t").await;
    device.subscribe("$share/g/t", QoS::AtLeastOnce).await;
    fall_behind(&cluster, |_| {});
    cluster.members[0].node.set_access_changes(1);
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    publisher.publish(publish("t", "job", QoS::AtLeastOnce, 1)).await;
    forward(&cluster, "unrelated").await;
    cluster.skip(Duration::from_secs(61));
    let end = device.read().await;
    assert!(matches!(&end, Some(Packet::Disconnect(it)) if it.reason_code == ReasonCode::ServerBusy), "{end:?}");
}

#[tokio::test]
async fn a_message_that_arrives_at_the_end_of_a_long_wait_is_delivered() {
    let (cluster, mut device) = start(PATIENT).await;
    fall_behind(&cluster, |_| {});
    retain(&cluster, "missed").await;
    forward(&cluster, "behind").await;
    cluster.skip(Duration::from_secs(61));
    assert_eq!(device.payload().await, "behind");
    retain(&cluster, "in time").await;
    heal(&cluster).await;
    assert_eq!(device.payload().await, "in time");
}

#[tokio::test]
async fn a_burst_makes_publishers_wait_and_is_not_dropped_before_a_leader_can_answer() {
    let (cluster, mut device) = start(4 * PATIENT).await;
    fall_behind(&cluster, |_| {});
    let node = &cluster.members[1].node;
    flood(node, 33).await;
    assert!(!node.is_congested());
    flood(node, 2).await;
    assert!(node.is_congested());
    heal(&cluster).await;
    assert_eq!(device.payload().await.len(), 1_000_000);
    until("publishers continue", || !node.is_congested()).await;
    assert_eq!(node.metrics.node().dropped.get(counters::UNAVAILABLE), 0);
}

#[tokio::test]
async fn a_full_shard_drops_new_messages_and_lets_publishers_continue_without_a_confirmation() {
    let (cluster, _device) = start(4 * PATIENT).await;
    fall_behind(&cluster, |_| {});
    let node = &cluster.members[1].node;
    flood(node, 137).await;
    assert_eq!(node.metrics.node().dropped.get(counters::UNAVAILABLE), 2);
    cluster.skip(Duration::from_secs(21));
    until("publishers continue", || !node.is_congested()).await;
    until("all are counted", || node.metrics.node().dropped.get(counters::UNAVAILABLE) == 137).await;
}

#[tokio::test]
async fn a_message_that_is_still_withheld_at_shutdown_is_counted() {
    let (cluster, mut device) = start(PATIENT).await;
    fall_behind(&cluster, |_| {});
    retain(&cluster, "missed").await;
    let node = &cluster.members[1].node;
    for shard in node.shards.iter() {
        shard.send(ShardCommand::Shutdown { wills: WillFate::Discard, reason: ReasonCode::ServerShuttingDown });
    }
    device.closed().await;
    drop(device);
    until("the message is counted", || node.metrics.node().dropped.get(counters::UNAVAILABLE) == 1).await;
}

#[tokio::test]
async fn retained_messages_do_not_wait_for_the_session_store() {
    let (cluster, mut device) = start(PATIENT).await;
    cluster.members[1].to_inboxes.is_electing.store(true, Ordering::Relaxed);
    cluster.skip(Duration::from_secs(30));
    retain(&cluster, "kept").await;
    assert_eq!(device.payload().await, "kept");
    device.subscribe("t", QoS::AtLeastOnce).await;
    assert_eq!(device.payload().await, "kept");
}
