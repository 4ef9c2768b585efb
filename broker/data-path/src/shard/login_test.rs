//! Tests of logins with two providers: one that accepts badges, and the users file.

use crate::delivery::arrival::{Arrival, ConnectionLimit, ListenerConnections};
use crate::delivery::mailbox::ShardCommand;
use crate::delivery::node::Node;
use crate::listener::is_ready;
use crate::machine::output::OutputMemory;
use crate::records::counters;
use crate::shard::detach_test::with_will;
use crate::testing::{Cluster, Device, Fate, clean, persistent, publish, until};
use async_trait::async_trait;
use base_types::{ClientId, ClientKey, QoS, TenantId, TopicFilter, TopicName, WallMs};
use bytes::Bytes;
use management::model::BanKind;
use mqtt_auth::{
    Access, AccessConfig, Anonymous, Answer, ConnectInfo, Grant, HashCost, Provider, ProviderSpec, Refusal, Rights,
    Rules, UserName, Users, hash_password,
};
use mqtt_codec::{Auth, Connect, ConnectProperties, Disconnect, Packet, ReasonCode, Version, Will};
use mqtt_session::Settings;
use mqtt_transport::{HandshakeLimit, Kind, ProxyPolicy, Setup};
use retain_store::RetainConfig;
use rustix::event::PollFlags;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use stream_api::{Stage, Stream, StreamId};
use tokio::sync::Notify;

/// Provider that accepts a client with the password `badge:USER`, or with this text by the authentication method
/// `BADGE`. The badge ends after the number of milliseconds behind a second colon, or at the time behind `@`.
struct Badges;

#[async_trait]
impl Provider for Badges {
    async fn login(&self, info: &ConnectInfo) -> Answer {
        let sent = info.exchange.as_ref().map_or(info.password.as_deref(), |exchange| exchange.data.as_deref());
        let text = sent.and_then(|sent| std::str::from_utf8(sent).ok());
        let Some(badge) = text.and_then(|text| text.strip_prefix("badge:")) else { return Answer::NotMine(None) };
        let (name, millis) = badge.split_once(':').unwrap_or((badge, ""));
        let end = millis.strip_prefix('@').map(|end| WallMs(end.parse().unwrap()));
        if end.is_some_and(|end| end <= info.at) {
            return Answer::Refuse(Refusal::Invalid("the badge has ended"));
        }
        let topics = if millis == "narrow" { "other" } else { "badges/#" };
        let rules = Rules::parse(&format!("rules: [{{allow: all, topics: ['{topics}', '$stream/#']}}]")).unwrap();
        Answer::Accept(Grant {
            tenant: TenantId::default(),
            client: (name == "renamed").then(|| ClientId::new("other-id").unwrap()),
            rights: Rights::Rules(Arc::new(rules)),
            until: end.or_else(|| millis.parse().ok().map(|millis: u64| WallMs(info.at.0 + millis))),
            ..Grant::to(UserName::new(name).unwrap())
        })
    }
}

/// Starts a node that knows badges, and the user ann with the password `a` if `has_users`.
async fn start(has_users: bool) -> Cluster {
    let directory = tempfile::tempdir().unwrap();
    let (users, rules) = (directory.path().join("users"), directory.path().join("acl.yml"));
    std::fs::write(&users, format!("ann:{}\n", hash_password(b"a", HashCost::minimal()).unwrap())).unwrap();
    std::fs::write(&rules, "rules: [{allow: all, topics: ['node/#', '$hub/#']}]").unwrap();
    assert!(Users::read(&users).is_ok());
    let users = ProviderSpec { name: "users".into(), options: serde_json::json!(users) };
    let config = AccessConfig {
        providers: if has_users { vec![users] } else { Vec::new() },
        acl_file: Some(rules),
        anonymous: Anonymous::Always,
        ..AccessConfig::default()
    };
    let access = Access::open(config).unwrap().with_providers([Arc::new(Badges) as _]);
    Cluster::start_with(1, RetainConfig::default(), access).await
}

fn with_password(connect: Connect, user: &'static str, password: &'static str) -> Connect {
    Connect { username: Some(user.into()), password: Some(Bytes::from_static(password.as_bytes())), ..connect }
}

fn with_badge(connect: Connect, badge: &'static str) -> Connect {
    with_password(connect, "whoever", badge)
}

/// Returns the reason code of the CONNACK or DISCONNECT that a client gets next.
async fn reason(device: &mut Device) -> ReasonCode {
    match device.answer().await {
        Some(Packet::ConnAck(ack)) => ack.reason_code,
        Some(Packet::Disconnect(disconnect)) => disconnect.reason_code,
        Some(Packet::Auth(auth)) => auth.reason_code,
        other => panic!("expected a reason code, got {other:?}"),
    }
}

async fn refusal(cluster: &Cluster, connect: Connect) -> ReasonCode {
    reason(&mut Device::begin(cluster.members[0].at, connect).await).await
}

#[tokio::test]
async fn nobody_takes_over_the_session_of_another_user_without_a_users_file() {
    let cluster = start(false).await;
    let session = || persistent(Version::V5, "c");
    drop(cluster.connect(0, with_badge(session(), "badge:ann")).await);
    assert_eq!(refusal(&cluster, with_badge(session(), "badge:bob")).await, ReasonCode::ClientIdentifierNotValid);
    assert_eq!(refusal(&cluster, session()).await, ReasonCode::ClientIdentifierNotValid);
    assert!(cluster.connect(0, with_badge(session(), "badge:ann")).await.session_present);
}

#[tokio::test]
async fn a_refused_client_that_keeps_its_socket_open_does_not_keep_the_owner_out() {
    let cluster = start(false).await;
    let session = |badge| with_badge(persistent(Version::V5, "c"), badge);
    drop(cluster.connect(0, session("badge:ann")).await);
    let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("c").unwrap() };
    until("the owner has left", || cluster.members[0].node.registry.find(&id).is_none()).await;
    let mut stranger = Device::begin(cluster.members[0].at, session("badge:bob")).await;
    assert_eq!(reason(&mut stranger).await, ReasonCode::ClientIdentifierNotValid);
    assert!(cluster.connect(0, session("badge:ann")).await.session_present);
}

#[tokio::test]
async fn the_same_user_of_two_providers_has_one_session() {
    let cluster = start(true).await;
    let session = || persistent(Version::V5, "c");
    drop(cluster.connect(0, with_badge(session(), "badge:ann")).await);
    assert!(cluster.connect(0, with_password(session(), "ann", "a")).await.session_present);
}

#[tokio::test]
async fn a_ban_applies_to_the_verified_user_name() {
    let cluster = start(true).await;
    cluster.members[0].node.bans.set(&TenantId::default(), BanKind::User, "bob", Some(WallMs(u64::MAX)));
    let connect = |badge| with_badge(clean(Version::V5, "c"), badge);
    assert_eq!(refusal(&cluster, connect("badge:bob")).await, ReasonCode::Banned);
    assert_eq!(refusal(&cluster, connect("badge:ann")).await, ReasonCode::Success);
}

fn by_auth(reason_code: ReasonCode, badge: &'static str) -> Packet {
    Packet::Auth(Auth {
        reason_code,
        authentication_method: Some("BADGE".into()),
        authentication_data: Some(Bytes::from_static(badge.as_bytes())),
        ..Auth::default()
    })
}

fn with_method(badge: &'static str) -> Connect {
    let properties = ConnectProperties {
        authentication_method: Some("BADGE".into()),
        authentication_data: Some(Bytes::from_static(badge.as_bytes())),
        ..ConnectProperties::default()
    };
    Connect { properties, ..clean(Version::V5, "c") }
}

#[tokio::test]
async fn a_connected_client_can_renew_its_login_but_not_become_somebody_else() {
    let cluster = start(true).await;
    let mut device = cluster.connect(0, with_method("badge:ann:3600000")).await;
    device.send(by_auth(ReasonCode::ReAuthenticate, "badge:ann:7200000")).await;
    assert_eq!(reason(&mut device).await, ReasonCode::Success);
    cluster.skip(Duration::from_secs(5400));
    assert!(matches!(device.publish(publish("badges/x", "", QoS::AtLeastOnce, 1)).await, Some(Packet::PubAck(_))));
    device.send(by_auth(ReasonCode::ReAuthenticate, "badge:bob")).await;
    assert_eq!(reason(&mut device).await, ReasonCode::NotAuthorized);
    device.closed().await;
}

#[tokio::test]
async fn the_rights_of_a_renewed_login_pause_and_resume_a_stream() {
    let cluster = start(false).await;
    let (node, filters) = (&cluster.members[0].node, vec![TopicFilter::new("#").unwrap()]);
    let settings = stream_api::Settings { filters, ..stream_api::Settings::default() };
    let (tenant, name) = (TenantId::default(), "t".to_owned());
    let stream = Stream { tenant, name, id: StreamId::new(1), revision: 1, stage: Stage::Open, settings };
    node.inbox.streams().define(&stream).await.unwrap();
    node.dist.add(node.dist.routes_of(&stream)).await.unwrap();
    let mut worker = cluster.connect(0, with_method("badge:ann")).await;
    worker.subscribe("$share/stream:t:g/badges/#", QoS::AtLeastOnce).await;

    worker.send(by_auth(ReasonCode::ReAuthenticate, "badge:ann:narrow")).await;
    assert_eq!(reason(&mut worker).await, ReasonCode::Success);
    until("the subscription is paused", || node.metrics.node().denied.get(counters::STREAM) > 0).await;
    let mut device = cluster.connect(0, with_badge(clean(Version::V5, "device"), "badge:bob")).await;
    device.publish(publish("badges/x", "kept", QoS::AtLeastOnce, 1)).await;

    worker.send(by_auth(ReasonCode::ReAuthenticate, "badge:ann")).await;
    assert_eq!(reason(&mut worker).await, ReasonCode::Success);
    assert_eq!(worker.payload().await, "kept");
}

#[tokio::test]
async fn the_connection_ends_with_the_login() {
    let cluster = start(true).await;
    let mut device = cluster.connect(0, with_method("badge:ann:3600000")).await;
    device.send(by_auth(ReasonCode::ReAuthenticate, "badge:ann:1500")).await;
    assert_eq!(reason(&mut device).await, ReasonCode::Success);
    assert_eq!(reason(&mut device).await, ReasonCode::MaximumConnectTime);
    device.closed().await;
}

/// A board without a clock chip, or a virtual machine that was suspended, learns the date while the node runs.
#[tokio::test]
async fn tokens_and_bans_end_by_the_date_after_it_was_corrected() {
    const HOUR: Duration = Duration::from_secs(3600);
    let cluster = start(true).await;
    let node = &cluster.members[0].node;
    let end = |after: Duration| node.clock.wall().plus_secs(after.as_secs()).0;
    node.bans.set(&TenantId::default(), BanKind::Client, "c", Some(WallMs(end(HOUR))));
    let connect = |end: u64| {
        let password = Some(Bytes::from(format!("badge:ann:@{end}")));
        Connect { username: Some("whoever".into()), password, ..clean(Version::V5, "c") }
    };
    assert_eq!(refusal(&cluster, connect(end(3 * HOUR))).await, ReasonCode::Banned);
    cluster.correct_date(2 * HOUR);
    assert_eq!(refusal(&cluster, connect(end(HOUR))).await, ReasonCode::BadUserNameOrPassword);
    let mut device = cluster.connect(0, with_badge(clean(Version::V5, "c"), "badge:ann:50")).await;
    assert_eq!(reason(&mut device).await, ReasonCode::MaximumConnectTime);
}

#[tokio::test]
async fn a_connection_ends_if_a_corrected_date_shows_that_its_login_is_over() {
    let cluster = start(true).await;
    let mut device = cluster.connect(0, Connect { keep_alive: 0, ..with_method("badge:ann:3600000") }).await;
    cluster.correct_date(Duration::from_secs(7200));
    cluster.skip(Duration::from_secs(61));
    assert_eq!(reason(&mut device).await, ReasonCode::MaximumConnectTime);
}

#[tokio::test]
async fn a_will_counts_although_the_badge_of_its_client_is_gone() {
    let cluster = start(true).await;
    let mut reader = cluster.connect(0, with_badge(clean(Version::V5, "reader"), "badge:eve")).await;
    reader.subscribe("badges/#", QoS::AtLeastOnce).await;
    let will = Will {
        topic: TopicName::new("badges/gone").unwrap(),
        payload: "gone".into(),
        qos: QoS::AtLeastOnce,
        retain: false,
        delay_interval: 0,
        message_expiry_interval: None,
        payload_is_utf8: false,
        forwarded: Bytes::new(),
    };
    let connect = Connect { will: Some(will), ..clean(Version::V5, "c") };
    // With her password, ann could not publish on this topic.
    for (id, badge) in [("b", "badge:bob"), ("a", "badge:ann")] {
        drop(cluster.connect(0, with_badge(Connect { client_id: id.into(), ..connect.clone() }, badge)).await);
        assert_eq!(reader.payload().await, "gone");
    }
}

#[tokio::test]
async fn a_provider_can_replace_the_client_id() {
    let cluster = start(true).await;
    let mut old = cluster.connect(0, clean(Version::V5, "other-id")).await;
    let connect = with_badge(clean(Version::V5, "c"), "badge:renamed");
    let _new = cluster.connect(0, connect).await;
    assert_eq!(reason(&mut old).await, ReasonCode::SessionTakenOver);
}

#[tokio::test]
async fn clients_publish_to_topics_with_a_dollar_that_a_rule_names() {
    let cluster = start(true).await;
    let connect = |id| with_password(clean(Version::V5, id), "ann", "a");
    let mut reader = cluster.connect(0, connect("reader")).await;
    reader.subscribe("$hub/#", QoS::AtLeastOnce).await;
    let mut writer = cluster.connect(0, connect("writer")).await;
    let publish = |topic, id| publish(topic, "state", QoS::AtLeastOnce, id);
    let Some(Packet::PubAck(ack)) = writer.publish(publish("$hub/a", 1)).await else { panic!("no PUBACK") };
    assert_eq!(ack.reason_code, ReasonCode::Success);
    assert_eq!(reader.payload().await, "state");
    let Some(Packet::PubAck(ack)) = writer.publish(publish("$other/a", 2)).await else { panic!("no PUBACK") };
    assert_eq!(ack.reason_code, ReasonCode::NotAuthorized);
}

#[tokio::test]
async fn a_renewed_login_with_fewer_rights_applies_to_waiting_messages() {
    let cluster = start(true).await;
    let mut connect = with_method("badge:ann");
    connect.properties.receive_maximum = std::num::NonZeroU16::new(1);
    let mut device = cluster.connect(0, connect).await;
    device.subscribe("badges/x", QoS::AtLeastOnce).await;
    let mut publisher = cluster.connect(0, with_badge(clean(Version::V5, "publisher"), "badge:bob")).await;
    for payload in ["sent", "waiting"] {
        publisher.publish(publish("badges/x", payload, QoS::AtLeastOnce, 1)).await;
    }
    device.unacknowledged().await;
    let node = &cluster.members[0].node;
    node.shards_have_delivered().await;
    device.send(by_auth(ReasonCode::ReAuthenticate, "badge:ann:narrow")).await;
    until("the message is dropped", || node.metrics.node().dropped.get(counters::NOT_AUTHORIZED) == 1).await;
}

async fn connect_with_will(cluster: &Cluster) -> Device {
    let mut connect = with_will(with_method("badge:ann"));
    connect.will.as_mut().unwrap().topic = TopicName::new("badges/will").unwrap();
    cluster.connect(0, connect).await
}

#[tokio::test]
async fn a_will_that_the_renewed_login_denies_is_dropped_although_a_listed_user_has_the_name() {
    let cluster = start(true).await;
    let mut device = connect_with_will(&cluster).await;
    device.send(by_auth(ReasonCode::ReAuthenticate, "badge:ann:narrow")).await;
    assert_eq!(reason(&mut device).await, ReasonCode::Success);
    drop(device);
    cluster.connect(0, with_method("badge:ann")).await;
    let dropped = || cluster.members[0].node.metrics.node().dropped.get(counters::WILL_NOT_AUTHORIZED);
    until("the will is dropped", || dropped() > 0).await;
    assert_eq!(dropped(), 1);
}

#[tokio::test]
async fn a_renewed_login_is_acknowledged_only_after_the_change_of_its_will_is_committed() {
    let cluster = start(true).await;
    let (mut device, store) = (connect_with_will(&cluster).await, &cluster.members[0].to_inboxes);
    store.doom("", Fate::Late);
    device.send(by_auth(ReasonCode::ReAuthenticate, "badge:ann:narrow")).await;
    device.send(Packet::PingReq).await;
    assert_eq!(device.answer().await, Some(Packet::PingResp));
    store.release().await;
    assert_eq!(reason(&mut device).await, ReasonCode::Success);

    store.doom("", Fate::Lost);
    device.send(by_auth(ReasonCode::ReAuthenticate, "badge:ann")).await;
    assert_eq!(reason(&mut device).await, ReasonCode::ServerBusy);
}

#[tokio::test]
async fn during_an_upgrade_a_renewed_login_that_denies_the_will_ends_the_connection() {
    let cluster = start(true).await;
    let member = &cluster.members[0];
    member.to_inboxes.is_mixed.store(true, Ordering::Relaxed);
    let mut device = connect_with_will(&cluster).await;
    device.send(by_auth(ReasonCode::ReAuthenticate, "badge:ann")).await;
    assert_eq!(reason(&mut device).await, ReasonCode::Success);
    device.send(by_auth(ReasonCode::ReAuthenticate, "badge:ann:narrow")).await;
    assert_eq!(reason(&mut device).await, ReasonCode::NotAuthorized);
    until("the will is dropped", || member.node.metrics.node().dropped.get(counters::WILL_NOT_AUTHORIZED) == 1).await;
}

/// Provider that accepts every client, but keeps the first one waiting for `answer`.
#[derive(Default)]
struct SlowOnce {
    was_asked: AtomicBool,
    answer: Notify,
}

#[async_trait]
impl Provider for SlowOnce {
    async fn login(&self, _: &ConnectInfo) -> Answer {
        if !self.was_asked.swap(true, Ordering::Relaxed) {
            self.answer.notified().await;
        }
        Answer::Accept(Grant::to(UserName::new("ann").unwrap()))
    }
}

#[tokio::test]
async fn a_slow_login_whose_client_has_given_up_does_not_end_its_next_connection() {
    let connect = |id| with_password(clean(Version::V5, id), "ann", "a");
    for node in [0, 1] {
        let provider = Arc::new(SlowOnce::default());
        let access = Access::open(AccessConfig::default()).unwrap().with_providers([provider.clone() as _]);
        let cluster = Cluster::start_with(2, RetainConfig::default(), access).await;
        let first = &cluster.members[0];
        let abandoned = Device::begin(first.at, connect("c")).await;
        until("the provider has the login", || provider.was_asked.load(Ordering::Relaxed)).await;
        cluster.skip(Duration::from_secs(2));
        drop(abandoned);
        // The shards get new clients in turn. One that has served a client has polled its other sockets too.
        for _ in 0..first.node.shards.len() {
            cluster.connect(0, connect("other")).await;
        }
        let mut device = cluster.connect(node, connect("c")).await;

        provider.answer.notify_one();
        let is_dropped = || first.node.metrics.node().refused.get(counters::TRANSPORT_CLOSED) == 1;
        tokio::select! {
            () = until("the slow login is dropped", is_dropped) => {}
            end = device.answer() => panic!("the connection to node {node} ended with {end:?}"),
        }
        device.send(Packet::PingReq).await;
        assert_eq!(device.answer().await, Some(Packet::PingResp));
    }
}

#[tokio::test]
async fn a_login_that_waits_for_its_node_is_refused_if_a_setting_for_connect_changes_meanwhile() {
    let changes = [
        Settings { mqtt5_enabled: false, ..Settings::default() },
        Settings { max_last_will_bytes: 1, ..Settings::default() },
        Settings { node_group: Some("blue".to_owned()), ..Settings::default() },
        Settings { force_transient: true, ..Settings::default() },
    ];
    for settings in changes {
        let provider = Arc::new(SlowOnce::default());
        // The login waits only for its node.
        provider.answer.notify_one();
        let access = Access::open(AccessConfig::default()).unwrap().with_providers([provider.clone() as _]);
        let cluster = Cluster::start_with(2, RetainConfig::default(), access).await;
        let member = &cluster.members[1];
        member.to_inboxes.is_electing.store(true, Ordering::Relaxed);
        cluster.skip(Duration::from_secs(1));
        let connect = with_will(with_password(clean(Version::V5, "c"), "ann", "a"));
        let mut device = Device::begin(member.at, connect).await;
        until("the provider has the login", || provider.was_asked.load(Ordering::Relaxed)).await;
        member.node.shards_have_delivered().await;

        member.node.tenants.configure(&[(TenantId::default(), Arc::new(settings))].into());
        member.node.recheck_access();
        member.node.shards_have_delivered().await;
        member.to_inboxes.is_electing.store(false, Ordering::Relaxed);
        assert_eq!(reason(&mut device).await, ReasonCode::ServerBusy);
    }
}

/// Passes a node a connection that has waited 2 s in the accept queue. Its client has sent two messages with QoS 0 and
/// one with QoS 1, and has left. Waits until the node has dropped the connection.
async fn fire_and_forget(cluster: &Cluster, connect: Connect) {
    let (node, listener) = (&cluster.members[0].node, tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap());
    let mut device = Device::begin(listener.local_addr().unwrap(), connect).await;
    let messages = [(QoS::AtMostOnce, 0), (QoS::AtLeastOnce, 1), (QoS::AtMostOnce, 0)];
    let messages = messages.into_iter().map(|(qos, id)| Packet::Publish(publish("t", "reading", qos, id)));
    device.send_together(messages.chain([Packet::Disconnect(Disconnect::default())])).await;
    drop(device);
    let (stream, peer) = listener.accept().await.unwrap();
    let stream = stream.into_std().unwrap();
    until("the client has left", || is_ready(stream.as_fd(), PollFlags::RDHUP)).await;
    let setup = Arc::new(Setup {
        listener: "tcpListener".into(),
        kind: Kind::Tcp,
        proxy: ProxyPolicy::Off,
        handshake_timeout: Duration::from_secs(300),
        handshakes: HandshakeLimit::new(1),
    });
    let connections = Arc::new(ListenerConnections::new(Arc::clone(&setup.listener), 0));
    let permit = ConnectionLimit::new(1, OutputMemory::new(1 << 20)).admit(&connections).unwrap();
    let queued_since = Some(node.clock.now());
    cluster.skip(Duration::from_secs(2));
    node.shards[0].send(ShardCommand::Arrival(Arrival { stream, peer, setup, permit, queued_since }));
    until("the login is dropped", || node.metrics.node().refused.get(counters::TRANSPORT_CLOSED) == 1).await;
}

/// Returns the number of messages that a node has dropped as unavailable, and that its default tenant has published.
fn dropped_and_of_tenant(node: &Node) -> (u64, u64) {
    (node.metrics.node().dropped.get(counters::UNAVAILABLE), node.tenants.default.meter.sum(|it| &it.received))
}

#[tokio::test]
async fn qos_0_messages_behind_an_abandoned_connect_count_as_dropped() {
    // A socket that is already closed does not count as local.
    let config = AccessConfig { anonymous: Anonymous::Always, ..AccessConfig::default() };
    let cluster = Cluster::start_with(1, RetainConfig::default(), Access::open(config).unwrap()).await;
    fire_and_forget(&cluster, clean(Version::V4, "meter")).await;
    assert_eq!(dropped_and_of_tenant(&cluster.members[0].node), (2, 3));
}

#[tokio::test]
async fn messages_behind_an_unverified_login_count_for_no_tenant() {
    let access = Access::open(AccessConfig::default()).unwrap().with_providers([Arc::new(SlowOnce::default()) as _]);
    let cluster = Cluster::start_with(1, RetainConfig::default(), access).await;
    fire_and_forget(&cluster, with_password(clean(Version::V5, "meter"), "ann", "a")).await;
    assert_eq!(dropped_and_of_tenant(&cluster.members[0].node), (2, 0));
}
