//! Tries each condition at each entrance.

use crate::operators::messages;
use base_types::{Message, QoS, TenantId, TopicName};
use bytes::Bytes;
use hermod_data_path::delivery::gate::Entrance;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::testing::{Cluster, Device, clean, persistent, publish, until};
use management::{AskError, Condition, model};
use mqtt_codec::{Connect, Packet, Version, Will};
use mqtt_session::Settings;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::timeout;

/// Conditions that must keep this node from acknowledging a message. The others must not.
const BLOCK_MESSAGES: [Condition; 6] = [
    Condition::AccessUnknown,
    Condition::Starting,
    Condition::Restoring,
    Condition::AwaitingImport,
    Condition::Promoting,
    Condition::NoLease,
];
const BLOCK_WILLS: [Condition; 5] = [
    Condition::AccessUnknown,
    Condition::Restoring,
    Condition::AwaitingImport,
    Condition::Promoting,
    Condition::NoLease,
];

fn set(node: &Node, condition: Condition, holds: bool) {
    match (condition, holds) {
        (Condition::NoLease, true) => node.conditions.lease.require(Duration::ZERO, Duration::ZERO),
        (Condition::NoLease, false) => node.conditions.lease.waive(),
        _ => _ = node.conditions.set(condition, holds),
    }
}

/// Returns a cluster with one node, and a persistent session that subscribes to the topic `t`.
async fn begin() -> (Cluster, Arc<Node>, Device) {
    let cluster = Cluster::start(1).await;
    let mut subscriber = cluster.connect(0, persistent(Version::V5, "subscriber")).await;
    subscriber.subscribe("t", QoS::AtLeastOnce).await;
    let node = Arc::clone(&cluster.members[0].node);
    (cluster, node, subscriber)
}

async fn by_request(node: &Arc<Node>, entrance: Entrance, payload: &'static str) -> Result<bool, AskError> {
    let (topic, payload, qos) = (TopicName::new("t").unwrap(), payload.into(), QoS::AtLeastOnce);
    let message =
        Message { topic, payload, qos, retain: false, properties: Bytes::new(), expires_at: None, publisher: None };
    messages::publish_message(node, entrance, &TenantId::default(), Arc::new(message), || Ok(())).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_request_is_refused_and_reaches_nobody() {
    let (_cluster, node, mut subscriber) = begin().await;
    for &condition in Condition::ALL {
        set(&node, condition, true);
        let request = |entrance| by_request(&node, entrance, condition.name());
        let answers = <[_; 2]>::from(tokio::join!(request(Entrance::Http), request(Entrance::Import)));
        set(&node, condition, false);
        for (answer, is_import) in answers.into_iter().zip([false, true]) {
            if BLOCK_MESSAGES.contains(&condition) && !(is_import && condition == Condition::AwaitingImport) {
                assert!(matches!(&answer, Err(AskError::Failed(why)) if *why == condition.alarm().why), "{answer:?}");
            } else {
                assert!(answer.unwrap());
                assert_eq!(subscriber.next_message().await.unwrap().payload, condition.name());
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_message_of_a_client_or_bridge_waits_until_the_condition_ends() {
    let (cluster, node, mut subscriber) = begin().await;
    let client = cluster.connect(0, clean(Version::V5, "client")).await;
    for mut publisher in [client, cluster.connect_bridge(0, "$bridge/centre").await] {
        for &condition in Condition::ALL {
            set(&node, condition, true);
            publisher.send(Packet::Publish(publish("t", condition.name(), QoS::AtLeastOnce, 1))).await;
            if BLOCK_MESSAGES.contains(&condition) {
                // The shard has handled the PUBLISH before it responds to this.
                publisher.send(Packet::PingReq).await;
                assert_eq!(publisher.answer().await, Some(Packet::PingResp), "{condition:?}");
                assert_eq!(node.unrouted.count(), 1, "{condition:?}");
                set(&node, condition, false);
            }
            let answer = publisher.answer().await;
            assert!(matches!(&answer, Some(Packet::PubAck(ack)) if !ack.reason_code.is_error()), "{answer:?}");
            assert_eq!(subscriber.next_message().await.unwrap().payload, condition.name());
            set(&node, condition, false);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn even_a_message_with_qos_0_waits_while_the_users_are_stale() {
    let (cluster, node, mut subscriber) = begin().await;
    let mut publisher = cluster.connect(0, clean(Version::V5, "client")).await;
    set(&node, Condition::AccessUnknown, true);
    publisher.send(Packet::Publish(publish("t", "late", QoS::AtMostOnce, 1))).await;
    publisher.send(Packet::PingReq).await;
    assert_eq!(publisher.answer().await, Some(Packet::PingResp));
    assert_eq!(node.unrouted.count(), 1);
    set(&node, Condition::AccessUnknown, false);
    assert_eq!(subscriber.next_message().await.unwrap().payload, "late");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_will_is_published_when_the_condition_ends() {
    let (cluster, node, mut subscriber) = begin().await;
    for &condition in Condition::ALL {
        let will = Will {
            topic: TopicName::new("t").unwrap(),
            payload: condition.name().into(),
            qos: QoS::AtLeastOnce,
            retain: false,
            delay_interval: 0,
            message_expiry_interval: None,
            forwarded: Bytes::new(),
            payload_is_utf8: false,
        };
        let device = cluster.connect(0, Connect { will: Some(will), ..persistent(Version::V5, "device") }).await;
        set(&node, condition, true);
        drop(device);
        if BLOCK_WILLS.contains(&condition) {
            let early = timeout(Duration::from_millis(500), subscriber.next_message()).await;
            assert!(early.is_err(), "{condition:?}: {early:?}");
            set(&node, condition, false);
        }
        assert_eq!(subscriber.next_message().await.unwrap().payload, condition.name());
        set(&node, condition, false);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_condition_gives_its_answer_to_connect() {
    use mqtt_codec::ReasonCode::{ServerUnavailable, Success, UseAnotherServer};
    let (cluster, node, _subscriber) = begin().await;
    for &condition in Condition::ALL {
        set(&node, condition, true);
        let answer = Device::begin(cluster.members[0].at, clean(Version::V5, "device")).await.answer().await;
        let code = answer.map(|packet| match packet {
            Packet::ConnAck(ack) => ack.reason_code,
            other => panic!("{other:?}"),
        });
        let expected = match condition {
            Condition::Starting | Condition::StartingWithoutQuorum | Condition::AccessUnknown => None,
            Condition::Drained | Condition::Standby => Some(UseAnotherServer),
            Condition::Restoring | Condition::AwaitingImport | Condition::Promoting | Condition::NoLease => {
                Some(ServerUnavailable)
            }
            _ => Some(Success),
        };
        assert_eq!(code, expected, "{condition:?}");
        set(&node, condition, false);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connect_and_a_request_outlast_a_brief_condition() {
    let (cluster, node, mut subscriber) = begin().await;
    set(&node, Condition::AccessUnknown, true);
    let mut device = Device::begin(cluster.members[0].at, clean(Version::V5, "device")).await;
    let mut request = Box::pin(by_request(&node, Entrance::Http, "x"));
    tokio::select! {
        early = device.answer() => panic!("{early:?}"),
        early = &mut request => panic!("{early:?}"),
        () = tokio::time::sleep(Duration::from_millis(500)) => set(&node, Condition::AccessUnknown, false),
    }
    let answer = device.answer().await;
    assert!(matches!(&answer, Some(Packet::ConnAck(ack)) if !ack.reason_code.is_error()), "{answer:?}");
    assert!(request.await.unwrap());
    assert_eq!(subscriber.next_message().await.unwrap().payload, "x");
}

/// Leaves the first node without a valid confirmation. Returns how many it had requested before.
fn begin_election(cluster: &Cluster) -> u64 {
    let range = &cluster.members[0].to_inboxes;
    let reads = range.reads.load(Ordering::Relaxed);
    range.is_electing.store(true, Ordering::Relaxed);
    // A node that has just started requests confirmations although no message needs them.
    cluster.skip(Duration::from_secs(1));
    reads
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_waits_until_the_routes_are_confirmed() {
    let cluster = Cluster::start(2).await;
    let member = &cluster.members[0];
    let reads = begin_election(&cluster);
    let mut request = Box::pin(by_request(&member.node, Entrance::Http, "x"));
    tokio::select! {
        answer = &mut request => panic!("the routes may be outdated: {answer:?}"),
        () = until("the node asks again", || member.to_inboxes.reads.load(Ordering::Relaxed) > reads + 2) => {}
    }
    member.to_inboxes.is_electing.store(false, Ordering::Relaxed);
    request.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_retains_nothing_for_a_tenant_that_was_disabled_while_the_node_was_behind() {
    let cluster = Cluster::start(2).await;
    let (member, tenant) = (&cluster.members[0], TenantId::default());
    let reads = begin_election(&cluster);
    let (topic, payload, qos) = (TopicName::new("t").unwrap(), "x".into(), QoS::AtMostOnce);
    let message =
        Message { topic, payload, qos, retain: true, properties: Bytes::new(), expires_at: None, publisher: None };
    let mut request =
        Box::pin(messages::publish_message(&member.node, Entrance::Http, &tenant, Arc::new(message), || Ok(())));
    tokio::select! {
        answer = &mut request => panic!("the settings may be outdated: {answer:?}"),
        () = until("the node asks again", || member.to_inboxes.reads.load(Ordering::Relaxed) > reads + 2) => {}
    }
    let settings = Settings { enabled: false, ..Settings::default() };
    member.node.tenants.configure(&[(tenant.clone(), Arc::new(settings))].into());
    member.to_inboxes.is_electing.store(false, Ordering::Relaxed);
    assert!(request.await.is_err());
    assert_eq!(member.node.retain.topic_count(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_stores_nothing_if_its_token_was_removed_while_the_node_was_behind() {
    let cluster = Cluster::start(2).await;
    let (member, tenant, is_removed) = (&cluster.members[0], TenantId::default(), AtomicBool::new(false));
    let reads = begin_election(&cluster);
    let removed = AskError::Refused("the token is removed".to_owned());
    let check_token = || if is_removed.load(Ordering::Relaxed) { Err(removed.clone()) } else { Ok(()) };
    let message =
        model::Publish { topic: "t".into(), payload: Some("x".into()), retain: true, ..model::Publish::default() };
    let heal = async {
        until("the node asks again", || member.to_inboxes.reads.load(Ordering::Relaxed) > reads + 2).await;
        is_removed.store(true, Ordering::Relaxed);
        member.to_inboxes.is_electing.store(false, Ordering::Relaxed);
    };
    let (published, retained, ()) = tokio::join!(
        Box::pin(messages::publish(&member.node, &tenant, message.clone(), check_token)),
        Box::pin(messages::retain(&member.node, &tenant, message, true, check_token)),
        heal,
    );
    assert_eq!((published, retained), (Err(removed.clone()), Err(removed)));
    assert_eq!(member.node.retain.topic_count(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_own_token_retains_without_a_confirmation_only_in_the_default_tenant() {
    let cluster = Cluster::start(2).await;
    let (member, default, acme) = (&cluster.members[0], TenantId::default(), TenantId::new("acme").unwrap());
    let reads = begin_election(&cluster);
    let message = model::Publish { topic: "t".into(), payload: Some("x".into()), ..model::Publish::default() };
    let mut of_acme = Box::pin(messages::retain(&member.node, &acme, message.clone(), false, || Ok(())));
    tokio::select! {
        answer = &mut of_acme => panic!("the tenant may be deleted: {answer:?}"),
        () = until("the node asks again", || member.to_inboxes.reads.load(Ordering::Relaxed) > reads + 2) => {}
    }
    assert_eq!(Box::pin(messages::retain(&member.node, &default, message, false, || Ok(()))).await, Ok(()));
    let settings = Settings { enabled: false, ..Settings::default() };
    member.node.tenants.configure(&[(acme.clone(), Arc::new(settings))].into());
    member.to_inboxes.is_electing.store(false, Ordering::Relaxed);
    assert!(of_acme.await.is_err());
}
