//! Tests of the sessions of a deleted tenant that a recovery has brought back.

use crate::delivery::node::Node;
use crate::delivery::revived::{DeletedBelow, remove_retained};
use crate::records::counters;
use crate::testing::{Cluster, Fate, clean, persistent, publish, until};
use async_trait::async_trait;
use base_kv_api::RangeId;
use base_types::{QoS, TenantId, TopicName};
use bytes::Bytes;
use mqtt_auth::{Access, AccessConfig, Answer, ConnectInfo, Grant, Provider};
use mqtt_codec::{Connect, Packet, Publish, ReasonCode, Version, Will};
use retain_store::RetainConfig;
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

/// Puts a generation into force on a node, whose shards have not disconnected anybody yet.
fn learn(node: &Node, generation: u32) {
    let generations = Arc::new(HashMap::from([(TenantId::default(), generation)]));
    node.retain.set_generations(Arc::clone(&generations));
    node.tenants.set_generations(&generations);
}

/// Gives a node's replica a deletion that only a refresh puts into force.
fn learn_at_refresh(node: &Arc<Node>) {
    let weak = Arc::downgrade(node);
    node.check_access_with(|| false);
    node.refresh_access_with(move || weak.upgrade().inspect(|node| learn(node, 1)).is_some());
}

async fn until_dropped(node: &Node, cause: &'static str) {
    until("the message is dropped", || node.metrics.node().dropped.get(cause) == 1).await;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_job_for_a_member_of_a_deleted_tenant_reaches_no_member_of_the_next_one() {
    let cluster = Cluster::start(1).await;
    let (node, inboxes) = (&cluster.members[0].node, &cluster.members[0].to_inboxes);
    cluster.connect(0, persistent(Version::V5, "old")).await.subscribe("$share/g/jobs", QoS::AtLeastOnce).await;
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    inboxes.doom("secret", Fate::Late);
    publisher.send(Packet::Publish(publish("jobs", "secret", QoS::AtLeastOnce, 1))).await;
    until("the member is chosen", || inboxes.has_come()).await;
    cluster.connect(0, clean(Version::V5, "old")).await;
    node.tenants.deleted.store(Arc::new(HashMap::from([(TenantId::default(), node.inbox.next_incarnations())])));
    let mut new = cluster.connect(0, clean(Version::V5, "new")).await;
    new.subscribe("$share/g/jobs", QoS::AtLeastOnce).await;
    inboxes.release().await;
    until_dropped(node, counters::SESSION_ENDED).await;
    new.publish(publish("jobs", "own", QoS::AtLeastOnce, 1)).await;
    assert_eq!(new.payload().await, "own");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handover_that_outlasts_its_tenant_chooses_no_member_of_the_next_one() {
    let cluster = Cluster::start(1).await;
    // An earlier recovery makes no difference.
    recover(&cluster, DeletedBelow::new());
    cluster.skip(Duration::from_secs(1));
    let (node, inboxes) = (&cluster.members[0].node, &cluster.members[0].to_inboxes);
    cluster.connect(0, persistent(Version::V5, "first")).await.subscribe("$share/g/jobs", QoS::AtLeastOnce).await;
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    publisher.publish(publish("jobs", "secret", QoS::AtLeastOnce, 1)).await;
    cluster.connect(0, persistent(Version::V5, "second")).await.subscribe("$share/g/jobs", QoS::AtLeastOnce).await;
    inboxes.doom("secret", Fate::Late);
    cluster.connect(0, clean(Version::V5, "first")).await;
    until("the second member is chosen", || inboxes.has_come()).await;
    cluster.connect(0, clean(Version::V5, "second")).await;
    node.tenants.deleted.store(Arc::new(HashMap::from([(TenantId::default(), node.inbox.next_incarnations())])));
    let mut new = cluster.connect(0, clean(Version::V5, "new")).await;
    new.subscribe("$share/g/jobs", QoS::AtLeastOnce).await;
    inboxes.release().await;
    until_dropped(node, counters::SESSION_ENDED).await;
    new.publish(publish("jobs", "own", QoS::AtLeastOnce, 1)).await;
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

#[tokio::test]
async fn a_recovery_of_only_the_retained_messages_does_not_stand_while_or_after_it_is_undone() {
    let cluster = Cluster::start(1).await;
    let member = &cluster.members[0];
    let (node, original) = (&member.node, RangeId { id: 0, lineage: 1, epoch: 1 });
    let recovered = original.recovered(node.clock.wall(), 0, 1);
    *member.to_retained.id.lock() = Some(recovered);
    let before = node.recovered_groups();
    assert!(node.recoveries_stand(&before).await);
    *member.to_routes.outlasted.lock() = Some(recovered);
    assert!(!node.recoveries_stand(&before).await);
    *member.to_routes.outlasted.lock() = None;
    *member.to_retained.id.lock() = Some(original);
    assert!(!node.recoveries_stand(&before).await);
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
        learn(&member.node, 1);
    }
    let mut later = cluster.connect(0, persistent(Version::V5, "later")).await;
    later.subscribe("a", QoS::AtLeastOnce).await;
    away.to_retained.release().await;
    assert!(publisher.answer().await.is_some());
    cluster.connect(1, clean(Version::V5, "new")).await.publish(publish("a", "own", QoS::AtLeastOnce, 1)).await;
    assert_eq!(later.payload().await, "own");
}

#[tokio::test]
async fn a_message_from_a_node_that_missed_a_deletion_reaches_no_client_of_the_later_tenant() {
    for filter in ["a", "$share/workers/a"] {
        let cluster = Cluster::start(2).await;
        let (stale, informed) = (&cluster.members[0].node, &cluster.members[1].node);
        let mut old = cluster.connect(0, clean(Version::V5, "old")).await;
        learn(informed, 1);
        let mut later = cluster.connect(1, clean(Version::V5, "later")).await;
        later.subscribe(filter, QoS::AtLeastOnce).await;
        old.publish(publish("a", "stale", QoS::AtLeastOnce, 1)).await;
        until("the message is dropped", || informed.metrics.node().dropped.get(counters::TENANT_DISABLED) == 1).await;
        learn(stale, 1);
        let mut new = cluster.connect(0, clean(Version::V5, "new")).await;
        new.publish(publish("a", "own", QoS::AtLeastOnce, 1)).await;
        assert_eq!(later.payload().await, "own");
    }
}

#[tokio::test]
async fn a_message_of_the_later_tenant_reaches_no_client_of_the_deleted_one() {
    // The subscriber's node has missed the deletion, or has not disconnected the subscriber yet.
    for informed in [0..1, 0..2] {
        let cluster = Cluster::start(2).await;
        let mut old = cluster.connect(1, clean(Version::V5, "old")).await;
        old.subscribe("a", QoS::AtLeastOnce).await;
        for member in &cluster.members[informed] {
            learn(&member.node, 1);
        }
        let mut new = cluster.connect(0, clean(Version::V5, "new")).await;
        new.publish(publish("a", "secret", QoS::AtLeastOnce, 1)).await;
        until_dropped(&cluster.members[1].node, counters::TENANT_DISABLED).await;
    }
}

#[tokio::test]
async fn a_message_reaches_no_queue_whose_route_follows_a_deletion_that_is_not_in_force_yet() {
    let cluster = Cluster::start(2).await;
    let mut old = cluster.connect(0, clean(Version::V5, "old")).await;
    learn(&cluster.members[1].node, 1);
    let mut later = cluster.connect(1, persistent(Version::V5, "later")).await;
    later.subscribe("a", QoS::AtLeastOnce).await;
    // This message needs a confirmation, so the next one waits for none.
    old.publish(publish("b", "unheard", QoS::AtLeastOnce, 1)).await;
    learn_at_refresh(&cluster.members[0].node);
    old.send(Packet::Publish(publish("a", "stale", QoS::AtLeastOnce, 2))).await;
    until("the deletion is in force", || cluster.members[0].node.tenants.default.generation() == 1).await;
    cluster.connect(0, clean(Version::V5, "new")).await.publish(publish("a", "own", QoS::AtLeastOnce, 1)).await;
    assert_eq!(later.payload().await, "own");
}

#[tokio::test]
async fn the_route_store_decides_whether_a_generation_of_the_retained_message_store_has_ended_a_tenant() {
    for is_deleted in [false, true] {
        let cluster = Cluster::start(2).await;
        let (node, tenant) = (&cluster.members[0].node, TenantId::default());
        node.retain.set_generations(Arc::new(HashMap::from([(tenant.clone(), 1)])));
        if is_deleted {
            learn_at_refresh(node);
        }
        let proposed = node.retain_in(&tenant, 0, || Box::pin(std::future::ready(Ok(())))).await;
        assert_eq!(proposed.await.is_err(), is_deleted);
    }
}

#[tokio::test]
async fn the_unacknowledged_job_of_a_deleted_tenant_reaches_no_worker_of_the_later_one() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.members[0].node;
    let mut old = cluster.connect(0, clean(Version::V5, "old")).await;
    old.subscribe("$share/workers/jobs", QoS::AtLeastOnce).await;
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    publisher.publish(publish("jobs", "secret", QoS::AtLeastOnce, 1)).await;
    node.shards_have_delivered().await;
    learn(node, 1);
    let mut later = cluster.connect(0, clean(Version::V5, "later")).await;
    later.subscribe("$share/workers/jobs", QoS::AtLeastOnce).await;
    node.recheck_access();
    node.shards_have_delivered().await;
    until("the old clients are gone", || node.directory.sessions().len() == 1).await;
    cluster.connect(0, clean(Version::V5, "new")).await.publish(publish("jobs", "own", QoS::AtLeastOnce, 1)).await;
    assert_eq!(later.payload().await, "own");
}

#[tokio::test]
async fn a_client_from_before_a_lost_deletion_gets_and_publishes_nothing_and_is_told_to_retry() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.members[0].node;
    learn(node, 1);
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    let mut subscriber = cluster.connect(0, clean(Version::V5, "subscriber")).await;
    subscriber.subscribe("b", QoS::AtLeastOnce).await;
    learn(node, 0);
    let mut present = cluster.connect(0, clean(Version::V5, "present")).await;
    present.subscribe("a", QoS::AtLeastOnce).await;

    publisher.send(Packet::Publish(Publish { retain: true, ..publish("a", "stale", QoS::AtLeastOnce, 1) })).await;
    assert!(publisher.answer().await.is_some());
    let mut own = cluster.connect(0, clean(Version::V5, "own")).await;
    own.publish(publish("a", "own", QoS::AtLeastOnce, 1)).await;
    assert_eq!(present.payload().await, "own");
    assert_eq!(node.retain.topic_count(), 0);

    own.publish(publish("b", "secret", QoS::AtLeastOnce, 2)).await;
    until_dropped(node, counters::TENANT_DISABLED).await;
    node.recheck_access();
    let end = subscriber.answer().await;
    assert!(matches!(&end, Some(Packet::Disconnect(it)) if it.reason_code == ReasonCode::ServerBusy), "{end:?}");
}

#[tokio::test]
async fn a_message_that_waited_while_a_deletion_was_lost_is_not_retained() {
    // The retained message store keeps the later generation if its replica has entered it.
    for of_store in [0, 1] {
        let cluster = Cluster::start(1).await;
        let (node, tenant) = (&cluster.members[0].node, TenantId::default());
        node.retain.set_generations(Arc::new(HashMap::from([(tenant.clone(), of_store)])));
        let proposed = node.retain_in(&tenant, 1, || Box::pin(std::future::ready(Ok(())))).await;
        assert!(proposed.await.is_err(), "{of_store}");
    }
}

/// Provider that puts all clients into a tenant that can be deleted.
struct Acme;

#[async_trait]
impl Provider for Acme {
    async fn login(&self, _: &ConnectInfo) -> Answer {
        Answer::Accept(Grant { tenant: TenantId::new("acme").unwrap(), ..Grant::default() })
    }
}

#[tokio::test]
async fn connected_clients_get_messages_and_jobs_while_their_node_cannot_read_the_tenants() {
    let access = Access::open(AccessConfig::default()).unwrap().with_providers([Arc::new(Acme) as _]);
    let cluster = Cluster::start_with(1, RetainConfig::default(), access).await;
    let node = &cluster.members[0].node;
    let mut leaving = cluster.connect(0, clean(Version::V5, "leaving")).await;
    leaving.subscribe("$share/workers/jobs", QoS::AtLeastOnce).await;
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    publisher.publish(publish("jobs", "job", QoS::AtLeastOnce, 1)).await;
    node.shards_have_delivered().await;
    let mut staying = cluster.connect(0, clean(Version::V5, "staying")).await;
    staying.subscribe("$share/workers/jobs", QoS::AtLeastOnce).await;
    staying.subscribe("$share/readers/a", QoS::AtMostOnce).await;
    let mut stored = cluster.connect(0, persistent(Version::V5, "stored")).await;
    stored.subscribe("a", QoS::AtLeastOnce).await;

    node.check_access_with(|| false);
    node.refresh_access_with(|| false);
    // Only a retained message with QoS 0 goes through the queue of a connected session.
    publisher.send(Packet::Publish(Publish { retain: true, ..publish("a", "reading", QoS::AtMostOnce, 0) })).await;
    assert_eq!(staying.payload().await, "reading");
    until_dropped(node, counters::UNAVAILABLE).await;
    drop(leaving);
    assert_eq!(staying.payload().await, "job");
}

#[tokio::test]
async fn the_routes_of_an_earlier_tenant_are_foreign_once_its_deletion_is_undone() {
    let cluster = Cluster::start(1).await;
    let (node, tenant) = (&cluster.members[0].node, TenantId::default());
    learn(node, 1);
    assert!(node.routes_belong_to(&tenant, 1));
    learn(node, 0);
    assert!(!node.routes_belong_to(&tenant, 1));
}
