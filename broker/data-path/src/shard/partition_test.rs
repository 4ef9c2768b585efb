//! Tests of client ids that are used on several nodes, for example on both sides of a network partition.

use super::detach_test::with_will;
use crate::records::counters;
use crate::testing::{Cluster, Device, Fate, Member, clean, persistent, publish, until};
use async_trait::async_trait;
use base_types::{ClientId, ClientKey, QoS, TenantId, WallMs};
use inbox_api::WillFate;
use management::model::BanKind;
use mqtt_auth::{Access, AccessConfig, Anonymous, Answer, ConnectInfo, Grant, ListenerAccess, Provider, UserName};
use mqtt_codec::{Connect, Disconnect, Packet, Publish, ReasonCode, Version};
use mqtt_session::Settings;
use retain_store::RetainConfig;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Provider that accepts every username.
struct AnyUser;

#[async_trait]
impl Provider for AnyUser {
    async fn login(&self, info: &ConnectInfo) -> Answer {
        let user = info.username.as_deref().and_then(UserName::new);
        user.map_or(Answer::NotMine(None), |user| Answer::Accept(Grant::to(user)))
    }
}

async fn start(size: u64) -> Cluster {
    let access = Access::open(AccessConfig::default()).unwrap().with_providers([Arc::new(AnyUser) as _]);
    Cluster::start_with(size, RetainConfig::default(), access).await
}

fn of(user: &'static str, id: &'static str) -> Connect {
    Connect { username: Some(user.into()), ..clean(Version::V5, id) }
}

/// Connects to the second node, publishes a message that `subscriber` gets, and leaves.
async fn visit(cluster: &Cluster, connect: Connect, subscriber: &mut Device) {
    let id = ClientKey { tenant: TenantId::default(), client: ClientId::new(connect.client_id.clone()).unwrap() };
    let mut visitor = cluster.connect(1, connect).await;
    visitor.publish(publish("t", "visit", QoS::AtLeastOnce, 1)).await;
    assert_eq!(subscriber.payload().await, "visit");
    drop(visitor);
    until("the visitor has left", || cluster.members[1].node.registry.find(&id).is_none()).await;
}

async fn is_taken_over(device: &mut Device) -> bool {
    matches!(device.answer().await, Some(Packet::Disconnect(end)) if end.reason_code == ReasonCode::SessionTakenOver)
}

#[tokio::test]
async fn a_connection_ends_after_a_partition_in_which_its_client_came_and_went_elsewhere() {
    let cluster = Cluster::start(2).await;
    let mut subscriber = cluster.connect(1, clean(Version::V5, "subscriber")).await;
    subscriber.subscribe("t", QoS::AtLeastOnce).await;
    let mut survivor = cluster.connect(0, clean(Version::V5, "device")).await;
    cluster.cut(0, 1);
    visit(&cluster, clean(Version::V5, "device"), &mut subscriber).await;
    cluster.links.heal();
    assert!(is_taken_over(&mut survivor).await);

    let mut device = cluster.connect(0, clean(Version::V5, "device")).await;
    device.publish(publish("t", "back", QoS::AtLeastOnce, 1)).await;
    assert_eq!(subscriber.payload().await, "back");
}

#[tokio::test]
async fn a_connection_ends_after_a_partition_in_which_its_client_had_a_stored_session_elsewhere() {
    let cluster = Cluster::start(2).await;
    let mut subscriber = cluster.connect(1, clean(Version::V5, "subscriber")).await;
    subscriber.subscribe("t", QoS::AtLeastOnce).await;
    let mut meter = cluster.connect(0, clean(Version::V5, "meter")).await;
    let mut pump = cluster.connect(0, clean(Version::V5, "pump")).await;
    cluster.cut(0, 1);
    visit(&cluster, with_will(clean(Version::V5, "meter")), &mut subscriber).await;
    visit(&cluster, persistent(Version::V5, "pump"), &mut subscriber).await;
    cluster.links.heal();
    assert!(is_taken_over(&mut meter).await, "the newer connection had a will");
    assert!(is_taken_over(&mut pump).await, "the newer connection had a persistent session");
}

#[tokio::test]
async fn a_stranger_who_came_and_went_during_a_partition_costs_no_connection_and_no_message() {
    let cluster = start(2).await;
    let mut subscriber = cluster.connect(1, of("ann", "subscriber")).await;
    subscriber.subscribe("t", QoS::AtLeastOnce).await;
    let mut before = cluster.connect(0, of("ann", "before")).await;
    let mut last = cluster.connect(0, of("ann", "last")).await;
    cluster.cut(0, 1);
    for id in ["before", "after"] {
        visit(&cluster, of("bob", id), &mut subscriber).await;
    }
    visit(&cluster, of("ann", "last"), &mut subscriber).await;
    let node = &cluster.members[0].node;
    node.client_connections.stamp(node.clock.wall().plus_secs(60));
    let mut after = cluster.connect(0, of("ann", "after")).await;
    cluster.links.heal();
    assert!(is_taken_over(&mut last).await, "the first node has heard of all visits");
    node.shards_have_delivered().await;

    for (device, payload) in [(&mut before, "before"), (&mut after, "after")] {
        let answer = device.publish(publish("t", payload, QoS::AtLeastOnce, 1)).await;
        assert!(matches!(answer, Some(Packet::PubAck(_))), "{answer:?}");
        assert_eq!(subscriber.payload().await, payload);
    }
}

#[tokio::test]
async fn a_stranger_at_a_node_that_is_behind_does_not_end_the_connection_of_the_owner() {
    let cluster = start(2).await;
    let owner = || Connect { username: Some("ann".into()), ..persistent(Version::V5, "device") };
    let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("device").unwrap() };
    let Member { node, at, to_inboxes, .. } = &cluster.members[1];
    drop(cluster.connect(0, owner()).await);
    until("the owner has left", || cluster.members[0].node.registry.find(&id).is_none()).await;
    until("the second node knows the session", || node.inbox.is_persistent(&id)).await;

    to_inboxes.is_electing.store(true, Ordering::Relaxed);
    cluster.skip(Duration::from_secs(1));
    let before = node.clock.now();
    let mut stranger = Device::begin(*at, of("bob", "device")).await;
    until("the login waits for a confirmation", || node.confirmation.is_wanted_since(before)).await;
    cluster.skip(Duration::from_secs(1));
    let mut device = cluster.connect(0, owner()).await;
    to_inboxes.is_electing.store(false, Ordering::Relaxed);

    let Some(Packet::ConnAck(ack)) = stranger.answer().await else { panic!("the stranger got no CONNACK") };
    assert_eq!(ack.reason_code, ReasonCode::ClientIdentifierNotValid);
    device.send(Packet::PingReq).await;
    assert_eq!(device.answer().await, Some(Packet::PingResp));
}

#[tokio::test]
async fn another_user_gets_a_client_id_whose_owner_has_just_ended_its_session() {
    let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("device").unwrap() };
    for member in [1, 0] {
        let cluster = start(2).await;
        let (Member { node, at, .. }, store) = (&cluster.members[member], &cluster.members[0].to_inboxes);
        let connect = Connect { username: Some("ann".into()), ..persistent(Version::V5, "device") };
        let mut owner = cluster.connect(0, connect).await;
        until("the node knows the session", || node.inbox.is_persistent(&id)).await;
        store.doom("", Fate::Late);
        owner.send(Packet::Disconnect(Disconnect { session_expiry_interval: Some(0), ..Disconnect::default() })).await;
        until("the session is being ended", || store.has_come()).await;

        cluster.skip(Duration::from_secs(1));
        let before = node.clock.now();
        let mut successor = Device::begin(*at, of("bob", "device")).await;
        until("the login waits for a confirmation", || node.confirmation.is_wanted_since(before)).await;
        node.confirm_routes().await.unwrap();
        node.shards_have_delivered().await;
        store.release().await;

        let Some(Packet::ConnAck(ack)) = successor.answer().await else { panic!("the login got no CONNACK") };
        assert_eq!(ack.reason_code, ReasonCode::Success, "at node {member}");
    }
}

#[tokio::test]
async fn a_stranger_does_not_end_the_connection_of_an_owner_who_is_still_connected() {
    let cluster = start(2).await;
    let connect = Connect { username: Some("ann".into()), ..persistent(Version::V5, "device") };
    let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("device").unwrap() };
    let mut owner = cluster.connect(0, connect).await;
    for Member { node, at, .. } in &cluster.members {
        until("the node knows the session", || node.inbox.is_persistent(&id)).await;
        let mut stranger = Device::begin(*at, of("bob", "device")).await;
        let Some(Packet::ConnAck(ack)) = stranger.answer().await else { panic!("the stranger got no CONNACK") };
        assert_eq!(ack.reason_code, ReasonCode::ClientIdentifierNotValid);
        owner.send(Packet::PingReq).await;
        assert_eq!(owner.answer().await, Some(Packet::PingResp));
    }
}

/// Requires that the second node refuses a login, that this stores no session, and that `owner` stays connected.
async fn assert_kept_out(cluster: &Cluster, mut stranger: Device, owner: &mut Device) {
    let Some(Packet::ConnAck(ack)) = stranger.answer().await else { panic!("the stranger got no CONNACK") };
    assert_eq!(ack.reason_code, ReasonCode::ClientIdentifierNotValid);
    assert_eq!(cluster.members[0].node.inbox.stats().inboxes, 0);
    owner.send(Packet::PingReq).await;
    assert_eq!(owner.answer().await, Some(Packet::PingResp));
}

#[tokio::test]
async fn a_stranger_creates_no_session_for_the_id_of_a_client_with_a_clean_session() {
    let cluster = start(2).await;
    let mut owner = cluster.connect(0, of("ann", "device")).await;
    // This drops the first node's own announcement, which may come too late.
    cluster.members[1].node.client_connections.set_left_out([cluster.members[0].node.run.node].into());
    let connect = Connect { username: Some("bob".into()), ..persistent(Version::V5, "device") };
    assert_kept_out(&cluster, Device::begin(cluster.members[1].at, connect).await, &mut owner).await;
}

#[tokio::test]
async fn a_client_that_was_banned_during_a_partition_does_not_displace_the_next_user_of_its_id() {
    let cluster = start(2).await;
    let (majority, cut_off) = (&cluster.members[0], &cluster.members[1]);
    let mut banned = cluster.connect(1, of("bob", "device")).await;
    cluster.cut(0, 1);
    let mut successor = cluster.connect(0, of("ann", "device")).await;

    cut_off.to_confirm.is_electing.store(true, Ordering::Relaxed);
    cluster.skip(Duration::from_secs(1));
    let before = cut_off.node.clock.now();
    cluster.links.heal();
    until("the second node waits to catch up", || cut_off.node.confirmation.is_wanted_since(before)).await;
    cut_off.node.bans.set(&TenantId::default(), BanKind::User, "bob", Some(WallMs(u64::MAX)));
    cut_off.node.recheck_access();
    cut_off.to_confirm.is_electing.store(false, Ordering::Relaxed);
    assert!(matches!(banned.answer().await, Some(Packet::Disconnect(_))));
    cut_off.node.confirm_routes().await.unwrap();
    // The announcement of this client follows any that the second node has queued meanwhile.
    cluster.connect(1, of("ann", "marker")).await;
    majority.node.shards_have_delivered().await;
    successor.send(Packet::PingReq).await;
    assert_eq!(successor.answer().await, Some(Packet::PingResp));
}

#[tokio::test]
async fn a_login_that_is_refused_during_the_takeover_leaves_no_new_session() {
    let cluster = start(2).await;
    let Member { node, at, to_inboxes, .. } = &cluster.members[0];
    to_inboxes.doom("device", Fate::Late);
    let connect = Connect { username: Some("bob".into()), ..persistent(Version::V5, "device") };
    let mut stranger = Device::begin(*at, connect).await;
    until("the client waits for its session", || to_inboxes.has_come()).await;
    let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("device").unwrap() };
    node.disconnect(node.registry.find(&id).unwrap(), ReasonCode::ClientIdentifierNotValid, WillFate::Publish);
    assert!(matches!(stranger.answer().await, Some(Packet::ConnAck(ack)) if ack.reason_code.is_error()));
    to_inboxes.release().await;
    node.shards_have_delivered().await;
    until("the session has ended", || node.inbox.owner(&id).is_none()).await;
}

#[tokio::test]
async fn a_user_of_another_listener_does_not_replace_an_anonymous_client_at_another_node() {
    let open = ListenerAccess { name: "open".into(), anonymous: Anonymous::Always, ..ListenerAccess::default() };
    let access = Access::open(AccessConfig { listeners: vec![open], ..AccessConfig::default() }).unwrap();
    let cluster =
        Cluster::start_with(2, RetainConfig::default(), access.with_providers([Arc::new(AnyUser) as _])).await;
    let mut owner = cluster.connect(0, clean(Version::V5, "device")).await;
    assert_kept_out(&cluster, Device::begin(cluster.members[1].at, of("ann", "device")).await, &mut owner).await;
}

#[tokio::test]
async fn a_will_does_not_overtake_a_message_that_waits_for_a_confirmation() {
    let cluster = Cluster::start(2).await;
    let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("device").unwrap() };
    let Member { node, to_inboxes, .. } = &cluster.members[1];
    let mut watcher = cluster.connect(0, persistent(Version::V5, "watcher")).await;
    watcher.subscribe("state", QoS::AtLeastOnce).await;
    let mut other = cluster.connect(0, clean(Version::V5, "other")).await;
    let mut device = cluster.connect(1, with_will(clean(Version::V5, "device"))).await;
    to_inboxes.is_electing.store(true, Ordering::Relaxed);
    cluster.skip(Duration::from_secs(1));
    // The second message waits behind the first one, which is discarded with the connection.
    let messages = [publish("state", "starting", QoS::AtLeastOnce, 1), publish("state", "online", QoS::AtMostOnce, 0)];
    device.send_together(messages.into_iter().map(Packet::Publish).chain([Packet::PingReq])).await;
    assert_eq!(device.answer().await, Some(Packet::PingResp));
    drop(device);
    until("the connection has ended", || !node.registry.is_open(&id)).await;
    other.publish(publish("state", "marker", QoS::AtLeastOnce, 1)).await;
    assert_eq!(watcher.payload().await, "marker");
    to_inboxes.is_electing.store(false, Ordering::Relaxed);
    assert_eq!(watcher.payload().await, "online");
    assert_eq!(watcher.payload().await, "will");
}

#[tokio::test]
async fn a_retained_message_that_waits_for_a_confirmation_does_not_replace_a_newer_one() {
    wait_beside_newer_message(QoS::AtMostOnce, [0, 0]).await;
}

#[tokio::test]
async fn a_retained_message_with_qos_1_that_waits_on_a_suspended_node_does_not_replace_a_newer_one() {
    wait_beside_newer_message(QoS::AtLeastOnce, [1, 2]).await;
}

/// Skips time while two retained messages with these packet IDs wait, which the node takes for a suspension.
async fn wait_beside_newer_message(qos: QoS, ids: [u16; 2]) {
    let cluster = Cluster::start(2).await;
    let Member { node, to_inboxes, .. } = &cluster.members[1];
    let retained = |topic, payload, qos, id| Publish { retain: true, ..publish(topic, payload, qos, id) };
    let mut other = cluster.connect(0, clean(Version::V5, "other")).await;
    let mut device = cluster.connect(1, clean(Version::V5, "device")).await;
    to_inboxes.is_electing.store(true, Ordering::Relaxed);
    cluster.skip(Duration::from_millis(200));
    let topics = [("both", ids[0]), ("own", ids[1])];
    device.send_together(topics.map(|(topic, id)| Packet::Publish(retained(topic, "old", qos, id)))).await;
    until("the messages wait", || node.unrouted.count() == 2).await;
    cluster.skip(Duration::from_secs(3));
    other.publish(retained("both", "new", QoS::AtLeastOnce, 1)).await;
    to_inboxes.is_electing.store(false, Ordering::Relaxed);
    until("the message without a rival is retained", || node.retain.topic_count() == 2).await;
    other.subscribe("both", QoS::AtMostOnce).await;
    assert_eq!(other.payload().await, "new");
}

/// Connects a client to each shard of the second node. The shards get new clients in turn.
pub(super) async fn bystanders(cluster: &Cluster, connect: impl Fn(&'static str) -> Connect) -> [Device; 2] {
    [cluster.connect(1, connect("one")).await, cluster.connect(1, connect("two")).await]
}

/// Closes a connection after a long wait. A shard that has served a client has polled its other sockets too.
pub(super) async fn give_up(cluster: &Cluster, device: Device, bystanders: &mut [Device]) {
    cluster.skip(Duration::from_secs(2));
    drop(device);
    // The first packet may be read in a turn that began before the connection was closed.
    for _ in 0..2 {
        for bystander in &mut *bystanders {
            bystander.send(Packet::PingReq).await;
            assert_eq!(bystander.answer().await, Some(Packet::PingResp));
        }
    }
}

#[tokio::test]
async fn a_login_that_is_abandoned_while_its_node_catches_up_leaves_the_session_alone() {
    let cluster = start(2).await;
    let owner = || Connect { username: Some("ann".into()), ..persistent(Version::V5, "device") };
    let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("device").unwrap() };
    let Member { node, at, to_inboxes, .. } = &cluster.members[1];
    drop(cluster.connect(0, owner()).await);
    until("the session is released", || node.inbox.is_persistent(&id) && node.inbox.holder(&id).is_none()).await;
    let session = node.inbox.incarnation(&id);
    let mut others = bystanders(&cluster, |name| of("ann", name)).await;

    to_inboxes.is_electing.store(true, Ordering::Relaxed);
    cluster.skip(Duration::from_secs(1));
    let before = node.clock.now();
    let mut abandoned = Device::begin(*at, Connect { clean_start: true, ..owner() }).await;
    abandoned.send(Packet::Publish(publish("t", "reading", QoS::AtMostOnce, 0))).await;
    until("the login waits for a confirmation", || node.confirmation.is_wanted_since(before)).await;
    give_up(&cluster, abandoned, &mut others).await;
    to_inboxes.is_electing.store(false, Ordering::Relaxed);
    until("the login is dropped", || node.metrics.node().refused.get(counters::TRANSPORT_CLOSED) == 1).await;
    assert_eq!(node.inbox.incarnation(&id), session);
    until("its message is counted", || node.metrics.node().dropped.get(counters::UNAVAILABLE) == 1).await;
}

/// Resumes a session on a node that has the settings `stale`, and gets the default ones while the login waits for it to
/// catch up. Returns the reason code in CONNACK.
async fn resume_while_settings_change(stale: Settings) -> ReasonCode {
    let cluster = Cluster::start(2).await;
    let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("device").unwrap() };
    let Member { node, at, to_inboxes, .. } = &cluster.members[1];
    let configure = |settings: Settings| node.tenants.configure(&[(TenantId::default(), Arc::new(settings))].into());
    drop(cluster.connect(0, persistent(Version::V5, "device")).await);
    until("the session is released", || node.inbox.is_persistent(&id) && node.inbox.holder(&id).is_none()).await;

    configure(stale);
    to_inboxes.is_electing.store(true, Ordering::Relaxed);
    cluster.skip(Duration::from_secs(1));
    let before = node.clock.now();
    let mut device = Device::begin(*at, persistent(Version::V5, "device")).await;
    until("the login waits for a confirmation", || node.confirmation.is_wanted_since(before)).await;
    configure(Settings::default());
    to_inboxes.is_electing.store(false, Ordering::Relaxed);

    let Some(Packet::ConnAck(ack)) = device.answer().await else { panic!("the login got no CONNACK") };
    assert!(cluster.connect(0, persistent(Version::V5, "device")).await.session_present);
    ack.reason_code
}

#[tokio::test]
async fn a_login_that_waits_for_its_node_does_not_give_its_session_an_outdated_expiry() {
    let transient = Settings { force_transient: true, ..Settings::default() };
    let brief = Settings { max_session_expiry_seconds: 1, ..Settings::default() };
    for stale in [transient, brief] {
        assert_eq!(resume_while_settings_change(stale).await, ReasonCode::ServerBusy);
    }
}

#[tokio::test]
async fn a_login_that_waits_for_its_node_is_accepted_after_a_change_that_applies_to_connected_clients() {
    let stale = Settings { total_connections: 100, session_inbox_size: 1, ..Settings::default() };
    assert_eq!(resume_while_settings_change(stale).await, ReasonCode::Success);
}
