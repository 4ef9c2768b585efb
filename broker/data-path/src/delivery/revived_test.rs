//! Tests of the sessions of a deleted tenant that a recovery has brought back.

use crate::delivery::revived::{DeletedBelow, remove_retained};
use crate::records::counters;
use crate::testing::{Cluster, Fate, clean, persistent, publish, until};
use base_kv_api::RangeId;
use base_types::{QoS, TenantId, TopicName};
use bytes::Bytes;
use mqtt_codec::{Connect, Packet, Publish, Version, Will};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// Reports a recovery that has lost the deletion of all sessions below these numbers.
fn recover(cluster: &Cluster, below: DeletedBelow) {
    let member = &cluster.members[0];
    cluster.skip(Duration::from_secs(1));
    let range = RangeId { id: 0, lineage: 1, epoch: 1 }.recovered(member.node.clock.wall(), 0, 1);
    *member.to_inboxes.id.lock() = Some(range);
    member.node.tenants.deleted.store(Arc::new(HashMap::from([(TenantId::default(), below)])));
}

/// Connects a client with a persistent session, and returns whether it had one.
async fn resumes(cluster: &Cluster, client: &'static str) -> bool {
    cluster.connect(0, persistent(Version::V5, client)).await.session_present
}

#[tokio::test]
async fn a_revived_session_is_not_resumed() {
    let cluster = Cluster::start(1).await;
    resumes(&cluster, "device").await;
    recover(&cluster, cluster.members[0].node.inbox.next_incarnations());
    assert!(!resumes(&cluster, "device").await);
    assert!(resumes(&cluster, "device").await);
}

#[tokio::test]
async fn revived_sessions_end_and_those_from_after_the_deletion_stay() {
    let cluster = Cluster::start(1).await;
    let inbox = &cluster.members[0].node.inbox;
    resumes(&cluster, "old").await;
    let below = inbox.next_incarnations();
    resumes(&cluster, "new").await;
    recover(&cluster, below);
    until("the revived session ends", || inbox.count_of(&TenantId::default()) == 1).await;
    assert!(resumes(&cluster, "new").await);
}

#[tokio::test]
async fn a_session_from_after_the_recovery_stays_although_a_lost_clock_was_ahead() {
    let cluster = Cluster::start(1).await;
    recover(&cluster, DeletedBelow::from([(0, u64::MAX)]));
    cluster.skip(Duration::from_secs(1));
    resumes(&cluster, "device").await;
    assert!(resumes(&cluster, "device").await);
}

#[tokio::test]
async fn the_will_and_the_jobs_of_a_revived_session_reach_nobody() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.members[0].node;
    let will = Will {
        topic: TopicName::new("jobs").unwrap(),
        payload: Bytes::from_static(b"will"),
        qos: QoS::AtLeastOnce,
        retain: false,
        delay_interval: 600,
        message_expiry_interval: None,
        forwarded: Bytes::new(),
        payload_is_utf8: false,
    };
    let mut old = cluster.connect(0, Connect { will: Some(will), ..persistent(Version::V5, "old") }).await;
    old.subscribe("$share/workers/jobs", QoS::AtLeastOnce).await;
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    publisher.publish(publish("jobs", "secret", QoS::AtLeastOnce, 1)).await;
    drop(old);
    until("the old session has no connection", || node.inbox.stats().attached == 0).await;
    let below = node.inbox.next_incarnations();
    let mut new = cluster.connect(0, clean(Version::V5, "new")).await;
    new.subscribe("$share/workers/jobs", QoS::AtLeastOnce).await;

    recover(&cluster, below);
    let dropped = |cause: &'static str| node.metrics.node().dropped.get(cause) > 0;
    until("the will is dropped", || dropped(counters::TENANT_DISABLED)).await;
    until("the job is dropped", || dropped(counters::SESSION_ENDED)).await;
    publisher.publish(publish("jobs", "own", QoS::AtLeastOnce, 2)).await;
    assert_eq!(new.payload().await, "own");
}

#[tokio::test]
async fn a_deletion_from_a_recovery_that_is_being_undone_removes_no_retained_message() {
    let cluster = Cluster::start(1).await;
    let (node, routes) = (&cluster.members[0].node, &cluster.members[0].to_routes);
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    publisher.publish(Publish { retain: true, ..publish("a", "live", QoS::AtLeastOnce, 1) }).await;
    let recovered = RangeId { id: 0, lineage: 1, epoch: 1 }.recovered(node.clock.wall(), 0, 1);
    *routes.id.lock() = Some(recovered);
    node.retain.set_generations(Arc::new(HashMap::from([(TenantId::default(), 1)])));
    for (outlasted, left) in [(Some(recovered), 1), (None, 0)] {
        *routes.outlasted.lock() = outlasted;
        Box::pin(remove_retained(node)).await;
        assert_eq!(node.retain.topic_count(), left);
    }
    *routes.id.lock() = None;
    assert!(!node.recoveries_stand(&[recovered]).await, "the recovery is undone already");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retained_message_whose_commit_is_heard_after_a_deletion_reaches_no_session_of_the_later_tenant() {
    let cluster = Cluster::start(2).await;
    let away = &cluster.members[1];
    let mut publisher = cluster.connect(1, clean(Version::V5, "publisher")).await;
    away.to_retained.doom("stale", Fate::Unheard);
    publisher.send(Packet::Publish(Publish { retain: true, ..publish("a", "stale", QoS::AtLeastOnce, 1) })).await;
    until("the message is proposed", || away.to_retained.has_come()).await;
    // The lock is held until the message is routed.
    drop(away.node.ordering.lock());
    for member in &cluster.members {
        member.node.retain.set_generations(Arc::new(HashMap::from([(TenantId::default(), 1)])));
    }
    let mut later = cluster.connect(0, persistent(Version::V5, "later")).await;
    later.subscribe("a", QoS::AtLeastOnce).await;
    away.to_retained.release().await;
    assert!(publisher.answer().await.is_some());
    publisher.publish(publish("a", "own", QoS::AtLeastOnce, 2)).await;
    assert_eq!(later.payload().await, "own");
}

#[tokio::test]
async fn a_message_from_a_node_that_missed_a_deletion_reaches_no_client_of_the_later_tenant() {
    for filter in ["a", "$share/workers/a"] {
        let cluster = Cluster::start(2).await;
        let (stale, informed) = (&cluster.members[0].node, &cluster.members[1].node);
        let generations = Arc::new(HashMap::from([(TenantId::default(), 1)]));
        let mut old = cluster.connect(0, clean(Version::V5, "old")).await;
        informed.tenants.generations.store(Arc::clone(&generations));
        let mut later = cluster.connect(1, clean(Version::V5, "later")).await;
        later.subscribe(filter, QoS::AtLeastOnce).await;
        old.publish(publish("a", "stale", QoS::AtLeastOnce, 1)).await;
        until("the message is dropped", || informed.metrics.node().dropped.get(counters::TENANT_DISABLED) == 1).await;
        stale.tenants.generations.store(generations);
        let mut new = cluster.connect(0, clean(Version::V5, "new")).await;
        new.publish(publish("a", "own", QoS::AtLeastOnce, 1)).await;
        assert_eq!(later.payload().await, "own");
    }
}
