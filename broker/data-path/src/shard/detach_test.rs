//! Tests that a client's DISCONNECT discards its will, whatever else ends the connection at that moment.

use super::partition_test::{bystanders, give_up};
use crate::delivery::live::SessionRef;
use crate::delivery::mailbox::ShardCommand;
use crate::delivery::node::Node;
use crate::records::counters;
use crate::testing::{Cluster, Device, Fate, clean, persistent, publish, until};
use base_types::{ClientId, ClientKey, QoS, TenantId, TopicName, WallMs};
use bytes::Bytes;
use inbox_api::{DEFERRED_SECS, WillFate};
use management::model::BanKind;
use mqtt_codec::{Connect, Disconnect, Packet, ReasonCode, Version, Will};
use mqtt_session::Settings;
use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Wake, Waker};
use tokio::sync::oneshot;

pub(super) fn with_will(connect: Connect) -> Connect {
    let will = Will {
        topic: TopicName::new("state").unwrap(),
        payload: Bytes::from_static(b"will"),
        qos: QoS::AtLeastOnce,
        retain: false,
        delay_interval: 0,
        message_expiry_interval: None,
        forwarded: Bytes::new(),
        payload_is_utf8: false,
    };
    Connect { will: Some(will), ..connect }
}

async fn watch(cluster: &Cluster) -> Device {
    let mut watcher = cluster.connect(0, persistent(Version::V5, "watcher")).await;
    watcher.subscribe("state", QoS::AtLeastOnce).await;
    watcher
}

/// Returns whether the watcher has got a will by the time that it is the only client, and no will is pending.
async fn gets_will(cluster: &Cluster, watcher: &mut Device) -> bool {
    let stats = || cluster.members[0].node.inbox.stats();
    until("the will is published or discarded", || stats().attached == 1 && stats().wills == 0).await;
    watcher.publish(publish("state", "end", QoS::AtLeastOnce, 1)).await;
    watcher.payload().await == "will"
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disconnect_that_crosses_a_drain_decides_the_fate_of_the_will() {
    for (connect, reason_code, secs) in [
        (clean(Version::V4, "meter"), ReasonCode::Success, DEFERRED_SECS),
        (persistent(Version::V5, "meter"), ReasonCode::Success, DEFERRED_SECS),
        (clean(Version::V5, "meter"), ReasonCode::DisconnectWithWill, 1),
    ] {
        let cluster = Cluster::start(2).await;
        let (mut watcher, drained) = (watch(&cluster).await, &cluster.members[1].node);
        let mut meter = cluster.connect(1, with_will(connect)).await;
        drained.disconnect(drained.directory.sessions()[0], ReasonCode::UseAnotherServer, WillFate::Defer { secs });
        drained.shards_have_delivered().await;
        meter
            .send_together([Packet::PingReq, Packet::Disconnect(Disconnect { reason_code, ..Disconnect::default() })])
            .await;
        drop(meter);
        assert_eq!(gets_will(&cluster, &mut watcher).await, reason_code != ReasonCode::Success);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_write_does_not_hide_the_last_packets_of_a_client() {
    let cluster = Cluster::start(1).await;
    let (mut watcher, member) = (watch(&cluster).await, &cluster.members[0]);
    let mut meter = cluster.connect(0, with_will(clean(Version::V4, "meter"))).await;
    meter.subscribe("commands", QoS::AtMostOnce).await;
    // SUBSCRIBE waits for the commit of the message, and so the node does not get to the DISCONNECT yet.
    member.to_retained.doom("reading", Fate::Late);
    let reading = mqtt_codec::Publish { retain: true, ..publish("readings", "reading", QoS::AtLeastOnce, 1) };
    meter.send(Packet::Publish(reading)).await;
    until("the message is being committed", || member.to_retained.has_come()).await;
    meter.send_subscribe(["news"], QoS::AtMostOnce).await;
    meter.send(Packet::Disconnect(Disconnect::default())).await;
    drop(meter);
    // The first write to the closed socket resets the connection, and the next one fails.
    for id in 1..=10 {
        watcher.publish(publish("commands", "read", QoS::AtLeastOnce, id)).await;
        member.node.shards_have_delivered().await;
    }
    member.to_retained.release().await;
    assert!(!gets_will(&cluster, &mut watcher).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reconnect_does_not_overtake_the_disconnect_before_it() {
    for node in [0, 1] {
        let cluster = Cluster::start(2).await;
        let (mut watcher, first) = (watch(&cluster).await, &cluster.members[1]);
        let mut meter = cluster.connect(1, with_will(persistent(Version::V5, "meter"))).await;
        first.to_inboxes.doom("", Fate::Late);
        meter.send(Packet::Disconnect(Disconnect::default())).await;
        until("the session is being released", || first.to_inboxes.has_come()).await;

        let mut again = Device::begin(cluster.members[node].at, persistent(Version::V5, "meter")).await;
        let (tenant, client) = (TenantId::default(), ClientId::new("meter").unwrap());
        let (id, second) = (ClientKey { tenant, client }, &cluster.members[node].node);
        until("the node has handled CONNECT", || second.registry.is_open(&id)).await;
        second.shards_have_delivered().await;
        first.to_inboxes.release().await;
        assert!(matches!(again.answer().await, Some(Packet::ConnAck(it)) if it.session_present));
        drop(again);
        assert!(!gets_will(&cluster, &mut watcher).await, "node {node}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disconnect_that_was_read_does_not_wait_for_the_bandwidth_limit() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.members[0].node;
    let settings = Settings { in_bound_band_width: 40, ..Settings::default() };
    node.tenants.configure(&[(TenantId::default(), Arc::new(settings))].into());
    let mut meter = cluster.connect(0, with_will(clean(Version::V5, "meter"))).await;
    let reading = mqtt_codec::Publish { payload: vec![0; 15_000].into(), ..publish("t", "", QoS::AtMostOnce, 0) };
    meter.send_together([Packet::Publish(reading), Packet::Disconnect(Disconnect::default())]).await;
    until("the connection has ended", || node.inbox.stats().attached == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_that_a_recovery_interrupts_keeps_its_will() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.members[0].node;
    let _meter = cluster.connect(0, with_will(persistent(Version::V5, "meter"))).await;
    let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("meter").unwrap() };
    let version = node.inbox.view(&id, 0, 0).unwrap().unwrap().summary.version;
    let session = node.registry.find(&id).unwrap();
    node.shards[usize::from(session.shard)].send(ShardCommand::Fenced(session, version, ReasonCode::ServerBusy));
    until("the will is pending", || node.inbox.stats().wills == 1).await;
}

/// Records how many messages a node has dropped, on the thread that wakes it.
struct Probe(Arc<Node>, OnceLock<u64>);

impl Wake for Probe {
    fn wake(self: Arc<Self>) {
        self.1.get_or_init(|| self.0.metrics.node().dropped.get(counters::UNAVAILABLE));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publishers_with_a_backlog_that_end_at_once_are_skimmed_in_turns() {
    const PUBLISHERS: u64 = 60;
    const BACKLOG: u64 = 50;
    let cluster = Cluster::start(1).await;
    let (mut watcher, node) = (watch(&cluster).await, &cluster.members[0].node);
    let of_watcher = node.directory.sessions()[0];
    let settings = Settings { in_bound_band_width: 100, ..Settings::default() };
    node.tenants.configure(&[(TenantId::default(), Arc::new(settings))].into());
    let mut meters = Vec::new();
    for number in 0..PUBLISHERS {
        meters.push(cluster.connect(0, with_will(clean(Version::V5, format!("meter{number}").leak()))).await);
    }
    let reading =
        |bytes: usize, qos, id| mqtt_codec::Publish { payload: vec![0; bytes].into(), ..publish("t", "", qos, id) };
    for meter in &mut meters {
        // The node reads nothing for 150 s after this message.
        meter.publish(reading(15_000, QoS::AtLeastOnce, 1)).await;
        let backlog = (0..BACKLOG).map(|_| Packet::Publish(reading(1000, QoS::AtMostOnce, 0)));
        meter.send_together(backlog.chain([Packet::Disconnect(Disconnect::default())])).await;
    }

    let (reason, will) = (ReasonCode::UseAnotherServer, WillFate::Defer { secs: DEFERRED_SECS });
    let kicks = |shard: u16| -> Vec<ShardCommand> {
        let is_kicked = |session: &SessionRef| session.shard == shard && *session != of_watcher;
        let sessions = node.directory.sessions().into_iter().filter(is_kicked);
        sessions.map(|session| ShardCommand::Kick { session, reason, will, done: None }).collect()
    };
    let mut commands = [kicks(0), kicks(1)];
    let busier = usize::from(commands[1].len() > commands[0].len());
    let (probe, (barrier, mut passed)) = (Arc::new(Probe(Arc::clone(node), OnceLock::new())), oneshot::channel());
    assert!(Pin::new(&mut passed).poll(&mut Context::from_waker(&Waker::from(Arc::clone(&probe)))).is_pending());
    commands[busier].push(ShardCommand::Barrier(barrier));
    node.shards[busier].send_all(&mut commands[busier]);
    until("the shard has ended its publishers", || probe.1.get().is_some()).await;
    assert!(probe.1.get().is_some_and(|skimmed| *skimmed < 15 * BACKLOG), "{:?}", probe.1);

    node.shards[1 - busier].send_all(&mut commands[1 - busier]);
    until("all are counted", || node.metrics.node().dropped.get(counters::UNAVAILABLE) == PUBLISHERS * BACKLOG).await;
    assert!(!gets_will(&cluster, &mut watcher).await);
}

#[tokio::test]
async fn a_connect_that_is_committed_after_its_client_has_given_up_publishes_no_will() {
    let cluster = Cluster::start(2).await;
    let (mut watcher, member) = (watch(&cluster).await, &cluster.members[1]);
    let mut others = bystanders(&cluster, |name| clean(Version::V5, name)).await;
    member.to_inboxes.doom("meter", Fate::Late);
    let abandoned = Device::begin(member.at, with_will(clean(Version::V5, "meter"))).await;
    until("the client waits for its session", || member.to_inboxes.has_come()).await;
    give_up(&cluster, abandoned, &mut others).await;
    member.to_inboxes.release().await;
    assert!(!gets_will(&cluster, &mut watcher).await);
}

#[tokio::test]
async fn the_will_of_a_client_that_loses_its_access_or_its_tenant_counts_as_dropped() {
    for (change, expected) in
        [("ban", (1, 0)), ("disabled", (0, 1)), ("deleted", (0, 1)), ("deleted, unnoticed", (0, 1))]
    {
        let cluster = Cluster::start(1).await;
        let (node, tenant) = (&cluster.members[0].node, TenantId::default());
        let meter = cluster.connect(0, with_will(clean(Version::V5, "meter"))).await;
        let _without_will = cluster.connect(0, clean(Version::V5, "other")).await;
        match change {
            "ban" => node.bans.set(&tenant, BanKind::Client, "meter", Some(WallMs(u64::MAX))),
            "disabled" => {
                let settings = Settings { enabled: false, ..Settings::default() };
                node.tenants.configure(&[(tenant, Arc::new(settings))].into());
            }
            _ => {
                node.tenants.set_generations(&Arc::new(HashMap::from([(tenant, 1)])));
            }
        }
        if !change.ends_with("unnoticed") {
            node.recheck_access();
            node.shards_have_delivered().await;
        }
        drop(meter);
        until("the session has ended", || node.inbox.stats().attached == 0).await;
        let dropped = |cause: &'static str| node.metrics.node().dropped.get(cause);
        assert_eq!((dropped(counters::WILL_NOT_AUTHORIZED), dropped(counters::TENANT_DISABLED)), expected, "{change}");
    }
}

#[tokio::test]
async fn a_will_that_its_client_discards_does_not_count_as_dropped_after_a_deletion() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.members[0].node;
    let mut meter = cluster.connect(0, with_will(clean(Version::V5, "meter"))).await;
    node.tenants.set_generations(&Arc::new(HashMap::from([(TenantId::default(), 1)])));
    meter.send(Packet::Disconnect(Disconnect::default())).await;
    meter.closed().await;
    assert_eq!(node.metrics.node().dropped.get(counters::TENANT_DISABLED), 0);
}
