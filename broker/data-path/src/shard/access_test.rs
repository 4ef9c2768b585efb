//! Tests of bans and ACL rules that change while clients have sessions.

use super::detach_test::with_will;
use crate::delivery::batch::BatchTarget;
use crate::records::counters;
use crate::testing::{Cluster, Device, Fate, Member, clean, persistent, publish, until};
use async_trait::async_trait;
use base_types::{ClientId, ClientKey, Message, QoS, TenantId, TopicName, WallMs};
use inbox_api::{Adopts, Attach, Detach, SessionRules, WillFate};
use inbox_store::Division;
use management::model::BanKind;
use mqtt_auth::{
    Access, AccessConfig, Account, Anonymous, Answer, ClusterRules, ClusterUsers, ConnectInfo, Grant, HashCost,
    Principal, Provider, ProviderSpec, Rights, Rules, Standing, UserName, UserSource, UsersUnavailable, hash_password,
};
use mqtt_codec::{Ack, Connect, Packet, Publish, ReasonCode, Version};
use mqtt_session::Settings;
use retain_store::RetainConfig;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Replaces the ACL rules without making the shards check their clients.
fn set_rules(cluster: &Cluster, rules: &str) {
    cluster.members[0].node.access.set_cluster_rules(ClusterRules::parse(rules).unwrap());
}

#[tokio::test]
async fn a_banned_session_keeps_queuing_under_mosquitto_rules() {
    for filter in ["t", "$share/g/t", "$oshare/g/t"] {
        let cluster = Cluster::start(1).await;
        set_rules(&cluster, "topic readwrite t");
        let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
        device.subscribe(filter, QoS::AtLeastOnce).await;
        device.send(Packet::Disconnect(Default::default())).await;
        device.closed().await;
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        for (end, payload) in [(Some(WallMs(u64::MAX)), "during"), (None, "after")] {
            cluster.members[0].node.bans.set(&TenantId::default(), BanKind::Client, "device", end);
            publisher.publish(publish("t", payload, QoS::AtLeastOnce, 1)).await;
        }
        assert_eq!(cluster.connect(0, persistent(Version::V5, "device")).await.payload().await, "during");
    }
}

#[tokio::test]
async fn an_offline_member_whose_subscription_is_revoked_gets_no_more_jobs() {
    const GROUP: &str = "$oshare/g/jobs/#";
    let cluster = Cluster::start(1).await;
    for id in ["revoked", "worker"] {
        let mut member = cluster.connect(0, persistent(Version::V5, id)).await;
        member.subscribe(GROUP, QoS::AtLeastOnce).await;
        member.send(Packet::Disconnect(Default::default())).await;
        member.closed().await;
    }
    let node = &cluster.members[0].node;
    until("the members are offline", || node.inbox.holders().is_empty()).await;
    set_rules(
        &cluster,
        "rules: [{deny: subscribe, clients: revoked, topics: 'jobs/#', exact: true}, {allow: all, topics: '#'}]",
    );
    let publishers = ["a", "b", "c", "d", "e", "f", "g", "h"];
    for id in publishers {
        cluster.connect(0, clean(Version::V5, id)).await.publish(publish("jobs/1", id, QoS::AtLeastOnce, 1)).await;
    }
    let mut worker = cluster.connect(0, persistent(Version::V5, "worker")).await;
    for id in publishers {
        assert_eq!(worker.payload().await, id);
    }
}

#[tokio::test]
async fn a_node_with_stale_routes_reaches_a_session_only_through_its_current_subscriptions() {
    const MANY: [&str; 17] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l", "m", "n", "o", "p", "q"];
    for others in [&MANY[..1], &MANY] {
        let cluster = Cluster::start(2).await;
        let mut device = cluster.connect(1, persistent(Version::V5, "device")).await;
        device.subscribe_all(others.iter().copied().chain(["open/+", "$share/g/jobs/#"]), QoS::AtMostOnce).await;
        let (stale, tenant) = (&cluster.members[0].node, TenantId::default());
        let client = ClientId::new("device").unwrap();
        let target =
            BatchTarget::Client { client, retain: false, identifiers: Default::default(), groups: Default::default() };
        for topic in ["secret", "open/1", "jobs/1"] {
            let message = Message {
                topic: TopicName::new(topic).unwrap(),
                payload: topic.into(),
                qos: QoS::AtMostOnce,
                retain: false,
                properties: bytes::Bytes::new(),
                expires_at: None,
                publisher: None,
            };
            stale.send_to_node(cluster.members[1].node.run.node, &tenant, &target, &message, Default::default());
        }
        assert_eq!([device.payload().await, device.payload().await], ["open/1", "jobs/1"]);
    }
}

#[tokio::test]
async fn a_banned_member_with_a_queue_gets_the_jobs_before_one_that_is_revoked_or_has_none() {
    for (qos, denied) in [(QoS::AtLeastOnce, "jobs/#"), (QoS::AtMostOnce, "other")] {
        let cluster = Cluster::start(1).await;
        for (id, qos) in [("first", qos), ("banned", QoS::AtLeastOnce)] {
            let mut member = cluster.connect(0, persistent(Version::V5, id)).await;
            member.subscribe("$share/g/jobs/#", qos).await;
            member.send(Packet::Disconnect(Default::default())).await;
            member.closed().await;
        }
        let node = &cluster.members[0].node;
        until("the members are offline", || node.inbox.holders().is_empty()).await;
        let deny = format!("{{deny: subscribe, clients: first, topics: '{denied}', exact: true}}");
        set_rules(&cluster, &format!("rules: [{deny}, {{allow: all, topics: '#'}}]"));
        node.bans.set(&TenantId::default(), BanKind::Client, "banned", Some(WallMs(u64::MAX)));
        for id in ["a", "b", "c", "d", "e", "f", "g", "h"] {
            cluster.connect(0, clean(Version::V5, id)).await.publish(publish("jobs/1", id, QoS::AtLeastOnce, 1)).await;
        }
        let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("banned").unwrap() };
        assert_eq!(node.inbox.view(&id, 0, 0).unwrap().unwrap().summary.messages, 8);
    }
}

#[tokio::test]
async fn a_denied_qos_2_redelivery_frees_its_packet_id() {
    for version in [Version::V5, Version::V4] {
        let cluster = Cluster::start(1).await;
        let mut device = cluster.connect(0, persistent(version, "device")).await;
        device.subscribe("#", QoS::ExactlyOnce).await;
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        publisher.publish(publish("a", "denied", QoS::ExactlyOnce, 1)).await;
        let held = device.unacknowledged().await.packet_id;
        device.send(Packet::Disconnect(Default::default())).await;
        device.closed().await;
        set_rules(&cluster, "topic readwrite b");

        let mut device = cluster.connect(0, persistent(version, "device")).await;
        let first = device.read().await;
        let Some(Packet::PubRel(release)) = first else { panic!("expected PUBREL, got {first:?}") };
        assert_eq!(Some(release.packet_id), held);
        assert_eq!(cluster.members[0].node.metrics.node().dropped.get(counters::NOT_AUTHORIZED), 1);
        device.send(Packet::PubComp(release)).await;
        publisher.publish(publish("b", "allowed", QoS::ExactlyOnce, 2)).await;
        assert_eq!(device.payload().await, "allowed");
    }
}

#[tokio::test]
async fn denied_retained_messages_do_not_count_toward_the_match_limit() {
    let cluster = Cluster::start(1).await;
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    for topic in ["a", "b"] {
        publisher.publish(Publish { retain: true, ..publish(topic, topic, QoS::AtLeastOnce, 1) }).await;
    }
    set_rules(&cluster, "topic readwrite b");
    let settings = Settings { retain_message_match_limit: 1, ..Settings::default() };
    cluster.members[0].node.tenants.configure(&[(TenantId::default(), Arc::new(settings))].into());
    let mut device = cluster.connect(0, clean(Version::V5, "device")).await;
    device.subscribe("#", QoS::AtLeastOnce).await;
    publisher.publish(publish("b", "later", QoS::AtLeastOnce, 1)).await;
    assert_eq!(device.payload().await, "b");
}

#[tokio::test]
async fn a_denied_filter_of_a_stream_subscription_is_named_in_the_suback() {
    let cluster = Cluster::start(1).await;
    set_rules(&cluster, "rules: [{deny: subscribe, topics: secret}, {allow: all, topics: '#'}]");
    for connect in [clean(Version::V5, "clean"), persistent(Version::V5, "persistent")] {
        let mut worker = cluster.connect(0, connect).await;
        worker.ask_for("$share/stream:s:g/secret", QoS::AtLeastOnce).await;
        let Some(Packet::SubAck(ack)) = worker.answer().await else { panic!("no SUBACK") };
        let why = ack.properties.and_then(|it| it.reason_string);
        assert_eq!(why.as_deref(), Some("the access rules don't let the client subscribe to secret"));
    }
}

#[tokio::test]
async fn a_client_that_loses_its_access_while_it_waits_for_its_session_is_refused() {
    let cluster = Cluster::start(1).await;
    let member = &cluster.members[0];
    member.to_inboxes.doom("device", Fate::Late);
    let mut device = Device::begin(member.at, persistent(Version::V5, "device")).await;
    until("the client waits for its session", || member.to_inboxes.has_come()).await;
    set_rules(&cluster, "rules: [{deny: connect, clients: device}]");
    member.node.recheck_access();
    member.node.shards_have_delivered().await;
    member.to_inboxes.release().await;
    let Some(Packet::ConnAck(ack)) = device.answer().await else { panic!("no CONNACK") };
    assert_eq!(ack.reason_code, ReasonCode::NotAuthorized);
}

#[tokio::test]
async fn a_client_that_has_just_lost_its_access_keeps_its_queue() {
    let cluster = Cluster::start(1).await;
    let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
    device.subscribe("t", QoS::AtLeastOnce).await;
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    set_rules(&cluster, "rules: [{deny: connect, clients: device}, {allow: publish, topics: t}]");
    publisher.publish(publish("t", "kept", QoS::AtLeastOnce, 1)).await;
    assert_eq!(device.next_message().await, None);
    set_rules(&cluster, "rules: [{allow: all, topics: t}]");
    assert_eq!(cluster.connect(0, persistent(Version::V5, "device")).await.payload().await, "kept");
}

/// Provider without a list of users, like `jwt`.
struct Unlisted;

#[async_trait]
impl Provider for Unlisted {
    async fn login(&self, _: &ConnectInfo) -> Answer {
        Answer::Accept(Grant::to(UserName::new("user").unwrap()))
    }
}

#[tokio::test]
async fn a_denied_message_of_a_shared_subscription_reaches_an_authorized_member_or_is_dropped() {
    let access = Access::open(AccessConfig::default()).unwrap().with_providers([Arc::new(Unlisted) as _]);
    let cluster = Cluster::start_with(1, RetainConfig::default(), access).await;
    let rules = "rules: [{allow: subscribe, clients: b, topics: jobs/b}, \
                 {deny: subscribe, topics: [jobs/b, jobs/nobody]}, {allow: all, topics: 'jobs/#'}]";
    set_rules(&cluster, rules);
    let mut members = Vec::new();
    for id in ["a", "b", "c"] {
        let mut member = cluster.connect(0, persistent(Version::V5, id)).await;
        member.subscribe("$share/group/jobs/#", QoS::AtLeastOnce).await;
        members.push(member);
    }
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    for payload in ["1", "2", "3"] {
        publisher.publish(publish("jobs/b", payload, QoS::AtLeastOnce, 1)).await;
        assert_eq!(members[1].payload().await, payload);
    }
    publisher.publish(publish("jobs/nobody", "4", QoS::AtLeastOnce, 1)).await;
    let dropped = || cluster.members[0].node.metrics.node().dropped.get(counters::NOT_AUTHORIZED);
    until("the message is dropped", || dropped() == 1).await;
}

#[tokio::test]
async fn a_shared_subscription_prefers_authorized_members_while_the_nodes_have_different_rules() {
    let cluster = Cluster::start(1).await;
    set_rules(&cluster, "rules: [{deny: subscribe, clients: a, topics: jobs/b}, {allow: all, topics: 'jobs/#'}]");
    let mut members = Vec::new();
    for (id, qos) in [("a", QoS::AtMostOnce), ("b", QoS::AtLeastOnce)] {
        let mut member = cluster.connect(0, persistent(Version::V5, id)).await;
        member.subscribe("$share/group/jobs/#", qos).await;
        members.push(member);
    }
    cluster.members[0].node.access.compare_with(&[[("another setup".to_owned(), String::new())].into()], &[]);
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    for payload in ["1", "2", "3"] {
        publisher.publish(publish("jobs/b", payload, QoS::AtLeastOnce, 1)).await;
        assert_eq!(members[1].payload().await, payload);
    }
}

#[tokio::test]
async fn the_will_of_a_client_with_a_jwt_is_dropped_once_its_topic_is_denied() {
    let access = Access::open(AccessConfig::default()).unwrap().with_providers([Arc::new(Unlisted) as _]);
    let cluster = Cluster::start_with(1, RetainConfig::default(), access).await;
    let mut watcher = cluster.connect(0, clean(Version::V5, "watcher")).await;
    watcher.subscribe("state", QoS::AtLeastOnce).await;
    let denied = cluster.connect(0, with_will(clean(Version::V5, "denied"))).await;
    let allowed = cluster.connect(0, with_will(clean(Version::V5, "allowed"))).await;
    set_rules(&cluster, "rules: [{deny: publish, clients: denied, topics: state}, {allow: all, topics: state}]");
    drop(denied);
    let dropped = || cluster.members[0].node.metrics.node().dropped.get(counters::WILL_NOT_AUTHORIZED);
    until("the will is dropped", || dropped() == 1).await;
    // The CONNACK waits for earlier wills of the client.
    let _denied = cluster.connect(0, clean(Version::V5, "denied")).await;
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    publisher.publish(publish("state", "marker", QoS::AtLeastOnce, 1)).await;
    assert_eq!(watcher.payload().await, "marker");
    drop(allowed);
    assert_eq!(watcher.payload().await, "will");
}

#[tokio::test]
async fn a_takeover_on_another_node_does_not_publish_the_denied_will_of_a_client_with_a_jwt() {
    let access = Access::open(AccessConfig::default()).unwrap().with_providers([Arc::new(Unlisted) as _]);
    let cluster = Cluster::start_with(2, RetainConfig::default(), access).await;
    let _old = cluster.connect(0, with_will(persistent(Version::V5, "device"))).await;
    set_rules(&cluster, "rules: [{deny: publish, topics: state}]");
    let _new = cluster.connect(1, clean(Version::V5, "device")).await;
    let nodes = || cluster.members.iter().map(|member| &member.node);
    let is_dropped = || nodes().any(|node| node.metrics.node().dropped.get(counters::WILL_NOT_AUTHORIZED) > 0);
    until("the will is dropped", is_dropped).await;
}

/// Provider whose entry for the user differs from the rights of its connections, like a users file on another node.
struct Stored(Standing);

#[async_trait]
impl Provider for Stored {
    async fn login(&self, info: &ConnectInfo) -> Answer {
        Unlisted.login(info).await
    }

    fn standing(&self, client: &Principal) -> Standing {
        if client.accepted.is_some() { Standing::Listed(Rights::Node) } else { self.0.clone() }
    }
}

#[tokio::test]
async fn a_subscriber_gets_its_messages_although_the_list_of_users_lacks_or_restricts_its_name() {
    let narrow = Rights::Rules(Arc::new(Rules::parse("rules: [{allow: all, topics: other}]").unwrap()));
    let unknown: Vec<Arc<dyn Provider>> = vec![Arc::new(Stored(Standing::Unknown))];
    let namesake: Vec<Arc<dyn Provider>> = vec![Arc::new(Unlisted), Arc::new(Stored(Standing::Listed(narrow)))];
    for providers in [unknown, namesake] {
        for (rules, filter) in [("rules: [{allow: all, topics: t}]", "$share/group/t"), ("pattern readwrite t", "t")] {
            let access = Access::open(AccessConfig::default()).unwrap().with_providers(providers.clone());
            let cluster = Cluster::start_with(1, RetainConfig::default(), access).await;
            set_rules(&cluster, rules);
            let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
            device.subscribe(filter, QoS::AtLeastOnce).await;
            let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
            publisher.publish(publish("t", "kept", QoS::AtLeastOnce, 1)).await;
            assert_eq!(device.payload().await, "kept");
        }
    }
}

/// Provider that lists every user, and needs no password.
struct ByName;

#[async_trait]
impl Provider for ByName {
    async fn login(&self, info: &ConnectInfo) -> Answer {
        Answer::Accept(Grant::to(UserName::new(info.username.as_deref().unwrap()).unwrap()))
    }

    fn standing(&self, _: &Principal) -> Standing {
        Standing::Listed(Rights::Node)
    }
}

#[tokio::test]
async fn a_node_that_is_catching_up_does_not_filter_a_session_by_the_owner_of_an_earlier_one() {
    for filter in ["t", "$share/group/t"] {
        let access = Access::open(AccessConfig::default()).unwrap().with_providers([Arc::new(ByName) as _]);
        let cluster = Cluster::start_divided(2, RetainConfig::default(), access, Division::Spread).await;
        set_rules(&cluster, "user ann\ntopic t");
        let of = |user: &str, connect| Connect { username: Some(user.into()), ..connect };
        let mut publisher = cluster.connect(1, of("ann", clean(Version::V5, "publisher"))).await;
        publisher.subscribe("t", QoS::AtMostOnce).await;
        let _earlier = cluster.connect(0, of("bob", persistent(Version::V5, "device"))).await;

        cluster.ranges.iter().for_each(|range| range.hold(1));
        let mut last = cluster.connect(0, of("bob", clean(Version::V5, "device"))).await;
        last.send(Packet::Disconnect(Default::default())).await;
        last.closed().await;
        let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("device").unwrap() };
        until("bob has left", || cluster.members[0].node.registry.find(&id).is_none()).await;
        let mut device = cluster.connect(0, of("ann", persistent(Version::V5, "device"))).await;
        device.subscribe(filter, QoS::AtLeastOnce).await;
        publisher.send(Packet::Publish(publish("t", "kept", QoS::AtLeastOnce, 1))).await;
        while !matches!(publisher.read().await.unwrap(), Packet::Publish(_)) {}
        cluster.ranges.iter().for_each(|range| range.release(1));
        assert_eq!(device.payload().await, "kept");
    }
}

/// Provider without a list, which accepts clients that send a password. The password holds their rules, if any.
struct Tokens;

#[async_trait]
impl Provider for Tokens {
    async fn login(&self, info: &ConnectInfo) -> Answer {
        let (Some(user), Some(token)) = (&info.username, &info.password) else { return Answer::NotMine(None) };
        let rules = Rules::parse(str::from_utf8(token).unwrap()).ok().filter(|_| !token.is_empty());
        let rights = rules.map_or(Rights::Node, |rules| Rights::Rules(Arc::new(rules)));
        Answer::Accept(Grant { rights, ..Grant::to(UserName::new(user).unwrap()) })
    }
}

/// Like [`ByName`], but leaves clients without a username to `allowAnonymous`.
struct Named;

#[async_trait]
impl Provider for Named {
    async fn login(&self, info: &ConnectInfo) -> Answer {
        if info.username.is_some() { ByName.login(info).await } else { Answer::NotMine(None) }
    }

    fn standing(&self, client: &Principal) -> Standing {
        ByName.standing(client)
    }
}

/// Username and password of a client.
pub(super) type Login = (Option<&'static str>, Option<&'static str>);

const ANONYMOUS: Login = (None, None);
pub(super) const ANN: Login = (Some("ann"), None);
pub(super) const BOSS: Login = (Some("boss"), None);
const ANN_WITH_TOKEN: Login = (Some("ann"), Some("rules: [{allow: all, topics: '#'}]"));
pub(super) const DENIED_A_JOB: Login =
    (Some("ann"), Some("rules: [{deny: subscribe, topics: jobs/x}, {allow: all, topics: '#'}]"));

pub(super) fn login((user, password): Login, connect: Connect) -> Connect {
    Connect { username: user.map(Into::into), password: password.map(Into::into), ..connect }
}

pub(super) async fn start_with_tokens(size: u64, division: Division) -> Cluster {
    let config = AccessConfig { anonymous: Anonymous::Always, ..AccessConfig::default() };
    let access = Access::open(config).unwrap().with_providers([Arc::new(Tokens) as _, Arc::new(Named) as _]);
    let cluster = Cluster::start_divided(size, RetainConfig::default(), access, division).await;
    set_rules(&cluster, "topic read news\nuser ann\ntopic read news\ntopic read own\nuser boss\ntopic #");
    cluster
}

/// Provider whose users have their own rules for the topic `own`, unless they are removed.
#[derive(Default)]
struct Removable(AtomicBool);

#[async_trait]
impl Provider for Removable {
    async fn login(&self, info: &ConnectInfo) -> Answer {
        Named.login(info).await
    }

    fn standing(&self, _: &Principal) -> Standing {
        let rules = Rules::parse("rules: [{allow: all, topics: own}]").unwrap();
        if self.0.load(Ordering::Relaxed) { Standing::Unknown } else { Standing::Listed(Rights::Rules(rules.into())) }
    }
}

#[tokio::test]
async fn the_session_of_a_removed_user_keeps_queuing_although_a_token_could_have_its_name() {
    let (users, config) = (Arc::<Removable>::default(), AccessConfig::default());
    let access = Access::open(config).unwrap().with_providers([Arc::new(Tokens) as _, Arc::clone(&users) as _]);
    let cluster = Cluster::start_with(1, RetainConfig::default(), access).await;
    let set_removed = |is_removed| {
        users.0.store(is_removed, Ordering::Relaxed);
        set_rules(&cluster, "user boss\ntopic #");
    };
    set_removed(false);
    let mut device = cluster.connect(0, login(ANN, persistent(Version::V5, "device"))).await;
    device.subscribe("own", QoS::AtLeastOnce).await;
    device.send(Packet::Disconnect(Default::default())).await;
    device.closed().await;
    let mut publisher = cluster.connect(0, login(ANN_WITH_TOKEN, clean(Version::V5, "publisher"))).await;
    for (is_removed, payload) in [(true, "during"), (false, "after")] {
        set_removed(is_removed);
        publisher.publish(publish("own", payload, QoS::AtLeastOnce, 1)).await;
    }
    assert_eq!(cluster.connect(0, login(ANN, persistent(Version::V5, "device"))).await.payload().await, "during");
}

#[tokio::test]
async fn the_session_of_a_user_is_filtered_by_its_own_rules_unless_it_has_used_a_token() {
    for (password, queues) in [(None, false), (Some(""), true)] {
        let providers = [Arc::new(Tokens) as _, Arc::<Removable>::default() as _];
        let access = Access::open(AccessConfig::default()).unwrap().with_providers(providers);
        let cluster = Cluster::start_with(1, RetainConfig::default(), access).await;
        set_rules(&cluster, "user ann\ntopic #");
        let mut device = cluster.connect(0, login((Some("ann"), password), persistent(Version::V5, "device"))).await;
        device.subscribe("own", QoS::AtLeastOnce).await;
        let node = &cluster.members[0].node;
        let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("device").unwrap() };
        let incarnation = node.inbox.ownership(&id).unwrap().version.incarnation;
        let may_receive =
            |topic| node.may_receive(&id.tenant, &id.client, incarnation, &TopicName::new(topic).unwrap());
        assert_eq!(["own", "other"].map(may_receive), [true, queues]);
    }
}

#[tokio::test]
async fn an_anonymous_session_keeps_queuing_for_a_user_if_it_is_imported_or_passwords_are_required() {
    assert!(queues_for_anonymous(Anonymous::Never, SessionRules::OfOwner).await);
    assert!(queues_for_anonymous(Anonymous::Always, SessionRules::Unknown).await);
    assert!(!queues_for_anonymous(Anonymous::Always, SessionRules::OfOwner).await);
}

/// Returns whether a session without an owner queues a topic that only a user may read.
async fn queues_for_anonymous(anonymous: Anonymous, rules: SessionRules) -> bool {
    let config = AccessConfig { anonymous, ..AccessConfig::default() };
    let access = Access::open(config).unwrap().with_providers([Arc::new(Named) as _]);
    let cluster = Cluster::start_with(1, RetainConfig::default(), access).await;
    set_rules(&cluster, "user ann\ntopic read own");
    let node = &cluster.members[0].node;
    let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("device").unwrap() };
    let attach = Attach {
        inbox: id.clone(),
        clean_start: true,
        expiry_secs: 600,
        owner: "".into(),
        adopts: Adopts::Nobodys,
        rules,
        node: node.run,
        since: 0,
        will: None,
        limits: Settings::default().queue_limits(),
        expected: None,
    };
    let version = node.inbox.attach(attach).await.unwrap().version.unwrap();
    node.may_receive(&id.tenant, &id.client, version.incarnation, &TopicName::new("own").unwrap())
}

#[tokio::test]
async fn a_denied_job_that_another_node_returns_reaches_the_authorized_member() {
    const JOBS: usize = 24;
    let cluster = start_with_tokens(2, Division::Whole).await;
    let mut allowed = cluster.connect(0, login(ANN_WITH_TOKEN, persistent(Version::V5, "a"))).await;
    let mut stored = cluster.connect(0, login(DENIED_A_JOB, persistent(Version::V5, "b"))).await;
    let mut live = cluster.connect(1, login(DENIED_A_JOB, clean(Version::V5, "c"))).await;
    for member in [&mut allowed, &mut stored, &mut live] {
        member.subscribe("$share/group/jobs/#", QoS::AtLeastOnce).await;
    }
    let mut publisher = cluster.connect(0, login(BOSS, clean(Version::V5, "publisher"))).await;
    for _ in 0..JOBS {
        publisher.publish(publish("jobs/x", "job", QoS::AtLeastOnce, 1)).await;
        assert_eq!(allowed.payload().await, "job");
    }
}

#[tokio::test]
async fn a_denied_job_with_qos_0_reaches_the_authorized_member_of_each_group() {
    let (none, once) = (QoS::AtMostOnce, QoS::AtLeastOnce);
    // A retained job takes the member's queue.
    for (subscribed, qos, retain) in [(none, once, false), (once, none, false), (once, none, true)] {
        let cluster = start_with_tokens(2, Division::Whole).await;
        let mut denied = cluster.connect(1, login(DENIED_A_JOB, persistent(Version::V5, "denied"))).await;
        denied.subscribe_all(["$share/a/jobs/#", "$share/b/jobs/#", "jobs/#"], subscribed).await;
        let mut stored = cluster.connect(0, login(ANN_WITH_TOKEN, persistent(Version::V5, "stored"))).await;
        stored.subscribe("$share/a/jobs/#", once).await;
        let mut live = cluster.connect(0, login(BOSS, clean(Version::V5, "live"))).await;
        live.subscribe("$share/b/jobs/#", once).await;
        for node in 0..2 {
            let mut publisher = cluster.connect(node, login(BOSS, clean(Version::V5, "publisher"))).await;
            for (job, id) in ["1", "2", "3", "4"].into_iter().zip(1..) {
                let packet = Publish { retain, ..publish("jobs/x", job, qos, id) };
                publisher.send(Packet::Publish(packet)).await;
                assert_eq!([stored.payload().await, live.payload().await], [job, job], "{subscribed:?} {retain}");
            }
        }
    }
}

#[tokio::test]
async fn a_denied_job_waits_for_an_authorized_member_that_is_banned() {
    let cluster = start_with_tokens(1, Division::Whole).await;
    let allowed = || login(ANN_WITH_TOKEN, persistent(Version::V5, "a"));
    let mut banned = cluster.connect(0, allowed()).await;
    let mut denied = cluster.connect(0, login(DENIED_A_JOB, persistent(Version::V5, "b"))).await;
    for member in [&mut banned, &mut denied] {
        member.subscribe("$share/group/jobs/#", QoS::AtLeastOnce).await;
    }
    banned.send(Packet::Disconnect(Default::default())).await;
    banned.closed().await;
    let node = &cluster.members[0].node;
    until("the member is offline", || !node.is_connected(&TenantId::default(), &ClientId::new("a").unwrap())).await;
    node.bans.set(&TenantId::default(), BanKind::Client, "a", Some(WallMs(u64::MAX)));
    let mut publisher = cluster.connect(0, login(BOSS, clean(Version::V5, "publisher"))).await;
    for topic in ["jobs/x", "jobs/marker"] {
        publisher.publish(publish(topic, topic, QoS::AtLeastOnce, 1)).await;
    }
    assert_eq!(denied.payload().await, "jobs/marker");
    node.bans.set(&TenantId::default(), BanKind::Client, "a", None);
    assert_eq!(cluster.connect(0, allowed()).await.payload().await, "jobs/x");
}

#[tokio::test]
async fn a_denied_job_reaches_a_member_that_connects_while_the_job_waits_at_another_one() {
    let cluster = start_with_tokens(1, Division::Whole).await;
    let denied = |id| login(DENIED_A_JOB, persistent(Version::V5, id));
    let (mut first, mut second) = (cluster.connect(0, denied("b")).await, cluster.connect(0, denied("c")).await);
    for member in [&mut first, &mut second] {
        member.subscribe("$share/group/jobs/#", QoS::AtLeastOnce).await;
    }
    drop(second);
    let node = &cluster.members[0].node;
    until("the member is offline", || !node.is_connected(&TenantId::default(), &ClientId::new("c").unwrap())).await;
    let mut publisher = cluster.connect(0, login(BOSS, clean(Version::V5, "publisher"))).await;
    for topic in ["jobs/x", "jobs/marker"] {
        publisher.publish(publish(topic, topic, QoS::AtLeastOnce, 1)).await;
    }
    assert_eq!(first.payload().await, "jobs/marker");
    let mut allowed = cluster.connect(0, login(ANN_WITH_TOKEN, persistent(Version::V5, "a"))).await;
    allowed.subscribe("$share/group/jobs/#", QoS::AtLeastOnce).await;
    let _second = cluster.connect(0, denied("c")).await;
    assert_eq!(allowed.payload().await, "jobs/x");
}

/// Connects a persistent member of a shared subscription, and disconnects it again.
pub(super) async fn join_and_leave(cluster: &Cluster, who: Login, id: &'static str, filter: &'static str, qos: QoS) {
    cluster.connect(0, login(who, persistent(Version::V5, id))).await.subscribe(filter, qos).await;
    until_offline(cluster, id).await;
}

pub(super) async fn until_offline(cluster: &Cluster, id: &'static str) {
    let (node, client) = (&cluster.members[0].node, ClientId::new(id).unwrap());
    until("the member is offline", || !node.is_connected(&TenantId::default(), &client)).await;
}

/// Connects a member that is denied `jobs/x`, until it has read its queue. No other member may be connected.
async fn deny_and_leave(cluster: &Cluster, publisher: &mut Device, id: &'static str) {
    let mut member = cluster.connect(0, login(DENIED_A_JOB, persistent(Version::V5, id))).await;
    publisher.publish(publish("jobs/marker", "marker", QoS::AtLeastOnce, 1)).await;
    assert_eq!(member.payload().await, "marker");
    // The answer shows that the node has read the acknowledgement.
    member.subscribe("other", QoS::AtLeastOnce).await;
    member.send(Packet::Disconnect(Default::default())).await;
    member.closed().await;
    until_offline(cluster, id).await;
}

/// Leaves a job that the member `a` was denied in the queue of `b`. Both are offline. Returns the publisher.
async fn pass_job_from_a_to_b(cluster: &Cluster) -> Device {
    let mut publisher = cluster.connect(0, login(BOSS, clean(Version::V5, "publisher"))).await;
    join_and_leave(cluster, DENIED_A_JOB, "a", "$share/group/jobs/#", QoS::AtLeastOnce).await;
    publisher.publish(publish("jobs/x", "job", QoS::AtLeastOnce, 1)).await;
    join_and_leave(cluster, DENIED_A_JOB, "b", "$share/group/jobs/#", QoS::AtLeastOnce).await;
    deny_and_leave(cluster, &mut publisher, "a").await;
    publisher
}

/// Lets the member `a` pass a job on to the connected member `b`, with an insert that has this fate. Returns both.
async fn pass_job_with_fate(cluster: &Cluster, fate: Fate) -> (Device, Device) {
    let mut publisher = cluster.connect(0, login(BOSS, clean(Version::V5, "publisher"))).await;
    join_and_leave(cluster, DENIED_A_JOB, "a", "$share/group/jobs/#", QoS::AtLeastOnce).await;
    publisher.publish(publish("jobs/x", "urgent", QoS::AtLeastOnce, 1)).await;
    let mut allowed = cluster.connect(0, login(ANN_WITH_TOKEN, persistent(Version::V5, "b"))).await;
    allowed.subscribe_all(["$share/group/jobs/#", "end"], QoS::AtLeastOnce).await;
    let inboxes = &cluster.members[0].to_inboxes;
    inboxes.doom("urgent", fate);
    let denied = cluster.connect(0, login(DENIED_A_JOB, persistent(Version::V5, "a"))).await;
    until("the job is passed on", || inboxes.has_come()).await;
    (denied, allowed)
}

#[tokio::test]
async fn a_denied_job_stays_queued_until_the_next_member_has_it() {
    let cluster = start_with_tokens(1, Division::Whole).await;
    let (mut denied, mut allowed) = pass_job_with_fate(&cluster, Fate::Late).await;
    let Member { node, to_inboxes, .. } = &cluster.members[0];
    // The queue is read again for this message.
    denied.subscribe("own", QoS::AtLeastOnce).await;
    allowed.publish(publish("own", "own", QoS::AtLeastOnce, 1)).await;
    denied.unacknowledged().await;
    // A removal would be committed before this subscription.
    denied.subscribe("other", QoS::AtLeastOnce).await;
    assert_eq!(node.inbox.stats().queued_messages, 2);
    to_inboxes.release().await;
    assert_eq!(allowed.payload().await, "urgent");
    until("the job has left both queues", || node.inbox.stats().queued_messages == 1).await;
}

#[tokio::test]
async fn a_denied_job_is_passed_on_again_if_the_insert_fails() {
    let cluster = start_with_tokens(1, Division::Whole).await;
    let (_denied, mut allowed) = pass_job_with_fate(&cluster, Fate::Lost).await;
    let node = &cluster.members[0].node;
    assert_eq!(allowed.payload().await, "urgent");
    until("the job has left both queues", || node.inbox.stats().queued_messages == 0).await;
    assert_eq!(node.metrics.node().dropped.get(counters::UNAVAILABLE), 0);
}

#[tokio::test]
async fn a_denied_job_is_passed_on_once_if_the_reply_to_the_insert_is_lost() {
    let cluster = start_with_tokens(1, Division::Whole).await;
    let (_denied, mut allowed) = pass_job_with_fate(&cluster, Fate::Done).await;
    assert_eq!(allowed.payload().await, "urgent");
    until("the job has left both queues", || cluster.members[0].node.inbox.stats().queued_messages == 0).await;
    let mut publisher = cluster.connect(0, login(BOSS, clean(Version::V5, "publisher"))).await;
    publisher.publish(publish("end", "end", QoS::AtLeastOnce, 1)).await;
    assert_eq!(allowed.payload().await, "end");
}

#[tokio::test]
async fn a_member_that_reconnects_with_new_rules_does_not_get_a_job_that_is_on_its_way_to_another_range() {
    const GROUP: &str = "$share/group/jobs/#";
    let cluster = start_with_tokens(2, Division::Spread).await;
    let Member { node, to_inboxes, .. } = &cluster.members[0];
    let named = |prefix: &str, is_in_first_range: bool| -> &'static str {
        let key = |id: &str| ClientKey { tenant: TenantId::default(), client: ClientId::new(id).unwrap() };
        let is_first = |id: &str| Division::Spread.ranges().next() == Some(node.inbox.number_of(&key(id)));
        (0..).map(|number| format!("{prefix}{number}")).find(|id| is_first(id) == is_in_first_range).unwrap().leak()
    };
    let (a, b) = (named("a", false), named("b", true));
    let mut publisher = cluster.connect(0, login(BOSS, clean(Version::V5, "publisher"))).await;
    join_and_leave(&cluster, DENIED_A_JOB, a, GROUP, QoS::AtLeastOnce).await;
    for (topic, payload) in [("jobs/x", "urgent"), ("jobs/marker", "marker")] {
        publisher.publish(publish(topic, payload, QoS::AtLeastOnce, 1)).await;
    }
    let mut allowed = cluster.connect(0, login(ANN_WITH_TOKEN, persistent(Version::V5, b))).await;
    allowed.subscribe_all([GROUP, "end"], QoS::AtLeastOnce).await;
    to_inboxes.doom("urgent", Fate::Unheard);
    let _denied = cluster.connect(0, login(DENIED_A_JOB, persistent(Version::V5, a))).await;
    assert_eq!(allowed.payload().await, "urgent");

    let mut returned = cluster.connect(1, login(ANN_WITH_TOKEN, persistent(Version::V5, a))).await;
    assert_eq!(returned.payload().await, "marker");
    until("the job has left both queues", || node.inbox.stats().queued_messages == 0).await;
    publisher.publish(publish("end", "end", QoS::AtLeastOnce, 2)).await;
    assert_eq!(allowed.payload().await, "end");
}

#[tokio::test]
async fn a_denied_job_reaches_a_clean_member_once_whether_its_removal_or_the_reply_is_lost() {
    for fate in [Fate::Done, Fate::Lost] {
        let cluster = start_with_tokens(1, Division::Whole).await;
        let Member { node, to_inboxes, .. } = &cluster.members[0];
        join_and_leave(&cluster, DENIED_A_JOB, "a", "$share/group/jobs/#", QoS::AtLeastOnce).await;
        let mut allowed = cluster.connect(0, login(BOSS, clean(Version::V5, "b"))).await;
        allowed.publish(publish("jobs/x", "urgent", QoS::AtLeastOnce, 1)).await;
        allowed.subscribe_all(["$share/group/jobs/#", "end"], QoS::AtLeastOnce).await;
        to_inboxes.doom("urgent", fate);
        let _denied = cluster.connect(0, login(DENIED_A_JOB, persistent(Version::V5, "a"))).await;
        assert_eq!(allowed.payload().await, "urgent");
        until("the job has left its queue", || node.inbox.stats().queued_messages == 0).await;
        let mut publisher = cluster.connect(0, login(BOSS, clean(Version::V5, "publisher"))).await;
        publisher.publish(publish("end", "end", QoS::AtLeastOnce, 1)).await;
        assert_eq!(allowed.payload().await, "end");
    }
}

#[tokio::test]
async fn a_denied_qos_2_job_for_a_clean_member_counts_as_dropped_only_if_it_does_not_arrive() {
    for (fate, arrives) in [(Fate::Lost, true), (Fate::Done, false)] {
        let cluster = start_with_tokens(1, Division::Whole).await;
        let Member { node, to_inboxes, .. } = &cluster.members[0];
        join_and_leave(&cluster, DENIED_A_JOB, "a", "$share/group/jobs/#", QoS::ExactlyOnce).await;
        let mut publisher = cluster.connect(0, login(BOSS, clean(Version::V5, "publisher"))).await;
        publisher.publish(publish("jobs/x", "urgent", QoS::ExactlyOnce, 1)).await;
        let mut allowed = cluster.connect(0, login(BOSS, clean(Version::V5, "b"))).await;
        allowed.subscribe_all(["$share/group/jobs/#", "end"], QoS::ExactlyOnce).await;
        to_inboxes.doom("urgent", fate);
        let _denied = cluster.connect(0, login(DENIED_A_JOB, persistent(Version::V5, "a"))).await;
        let dropped = || node.metrics.node().dropped.get(counters::UNAVAILABLE);
        if arrives {
            assert_eq!(allowed.payload().await, "urgent");
        } else {
            until("the job counts as dropped", || dropped() > 0).await;
        }
        publisher.publish(publish("end", "end", QoS::ExactlyOnce, 2)).await;
        assert_eq!(allowed.payload().await, "end");
        assert_eq!(dropped(), u64::from(!arrives));
    }
}

#[tokio::test]
async fn a_denied_qos_2_job_that_waits_does_not_count_as_sent_when_its_member_gets_a_later_one() {
    const GROUP: &str = "$share/group/jobs/#";
    for division in [Division::Whole, Division::Spread] {
        for connect in [persistent(Version::V5, "a"), clean(Version::V5, "a")] {
            let cluster = start_with_tokens(1, division).await;
            let node = &cluster.members[0].node;
            node.tenants.restores.store(Arc::new([(None, WallMs(u64::MAX))].into()));
            let mut publisher = cluster.connect(0, login(BOSS, clean(Version::V5, "publisher"))).await;
            join_and_leave(&cluster, DENIED_A_JOB, "a", GROUP, QoS::ExactlyOnce).await;
            publisher.publish(publish("jobs/x", "urgent", QoS::ExactlyOnce, 2)).await;
            deny_and_leave(&cluster, &mut publisher, "a").await;

            let mut allowed = cluster.connect(0, login(ANN_WITH_TOKEN, persistent(Version::V5, "b"))).await;
            allowed.subscribe(GROUP, QoS::ExactlyOnce).await;
            let _returned = cluster.connect(0, login(DENIED_A_JOB, connect)).await;
            let job = allowed.unacknowledged().await;
            assert_eq!((&*job.payload, job.qos), (&b"urgent"[..], QoS::ExactlyOnce));
        }
    }
}

#[tokio::test]
async fn a_denied_job_is_passed_on_during_an_upgrade() {
    let cluster = start_with_tokens(1, Division::Whole).await;
    join_and_leave(&cluster, DENIED_A_JOB, "a", "$share/group/jobs/#", QoS::AtLeastOnce).await;
    let mut allowed = cluster.connect(0, login(BOSS, persistent(Version::V5, "b"))).await;
    allowed.publish(publish("jobs/x", "urgent", QoS::AtLeastOnce, 1)).await;
    allowed.subscribe("$share/group/jobs/#", QoS::AtLeastOnce).await;
    cluster.members[0].to_inboxes.is_mixed.store(true, Ordering::Relaxed);
    let _denied = cluster.connect(0, login(DENIED_A_JOB, persistent(Version::V5, "a"))).await;
    assert_eq!(allowed.payload().await, "urgent");
    until("the job has left both queues", || cluster.members[0].node.inbox.stats().queued_messages == 0).await;
}

#[tokio::test]
async fn a_denied_job_with_qos_0_is_passed_on_from_another_node_during_an_upgrade() {
    let cluster = start_with_tokens(2, Division::Whole).await;
    let mut denied = cluster.connect(1, login(DENIED_A_JOB, persistent(Version::V5, "a"))).await;
    denied.subscribe("$share/group/jobs/#", QoS::AtMostOnce).await;
    let mut allowed = cluster.connect(0, login(BOSS, persistent(Version::V5, "b"))).await;
    allowed.subscribe("$share/group/jobs/#", QoS::AtLeastOnce).await;
    let mut publisher = cluster.connect(0, login(BOSS, clean(Version::V5, "publisher"))).await;
    cluster.members.iter().for_each(|member| member.to_inboxes.is_mixed.store(true, Ordering::Relaxed));
    for job in ["1", "2", "3", "4"] {
        publisher.publish(publish("jobs/x", job, QoS::AtLeastOnce, 1)).await;
        assert_eq!(allowed.payload().await, job);
    }
}

#[tokio::test]
async fn a_denied_job_is_passed_on_once_if_its_member_leaves_during_the_insert() {
    let cluster = start_with_tokens(1, Division::Whole).await;
    let (mut denied, mut allowed) = pass_job_with_fate(&cluster, Fate::Late).await;
    denied.send(Packet::Disconnect(Default::default())).await;
    denied.closed().await;
    // A detach that does not wait would be committed before this subscription.
    allowed.subscribe("other", QoS::AtLeastOnce).await;
    cluster.members[0].to_inboxes.release().await;
    assert_eq!(allowed.payload().await, "urgent");
    let mut denied = cluster.connect(0, login(DENIED_A_JOB, persistent(Version::V5, "a"))).await;
    denied.subscribe("own", QoS::AtLeastOnce).await;
    let mut publisher = cluster.connect(0, login(BOSS, clean(Version::V5, "publisher"))).await;
    publisher.publish(publish("own", "own", QoS::AtLeastOnce, 1)).await;
    assert_eq!(denied.payload().await, "own");
    publisher.publish(publish("end", "end", QoS::AtLeastOnce, 2)).await;
    assert_eq!(allowed.payload().await, "end");
}

#[tokio::test]
async fn a_denied_job_does_not_return_to_a_member_that_was_denied_it() {
    let cluster = start_with_tokens(1, Division::Whole).await;
    let mut publisher = pass_job_from_a_to_b(&cluster).await;
    join_and_leave(&cluster, ANN_WITH_TOKEN, "c", "$share/group/jobs/#", QoS::AtLeastOnce).await;
    deny_and_leave(&cluster, &mut publisher, "b").await;
    let mut allowed = cluster.connect(0, login(ANN_WITH_TOKEN, persistent(Version::V5, "c"))).await;
    assert_eq!(allowed.payload().await, "job");
}

#[tokio::test]
async fn a_job_is_dropped_when_every_member_was_denied_it_although_they_are_never_connected_together() {
    let cluster = start_with_tokens(1, Division::Whole).await;
    let mut publisher = pass_job_from_a_to_b(&cluster).await;
    let dropped = || cluster.members[0].node.metrics.node().dropped.get(counters::NOT_AUTHORIZED);
    assert_eq!(dropped(), 0);
    deny_and_leave(&cluster, &mut publisher, "b").await;
    until("the job is dropped", || dropped() == 1).await;
}

#[tokio::test]
async fn a_member_with_new_rules_gets_a_job_that_it_was_denied_when_the_last_other_member_leaves() {
    let cluster = start_with_tokens(1, Division::Whole).await;
    pass_job_from_a_to_b(&cluster).await;
    let mut allowed = cluster.connect(0, login(ANN_WITH_TOKEN, persistent(Version::V5, "a"))).await;
    cluster.connect(0, login(DENIED_A_JOB, clean(Version::V5, "b"))).await;
    assert_eq!(allowed.payload().await, "job");
}

#[tokio::test]
async fn a_job_that_members_of_two_nodes_are_denied_counts_as_not_authorized() {
    let cluster = start_with_tokens(2, Division::Whole).await;
    join_and_leave(&cluster, DENIED_A_JOB, "a", "$share/group/jobs/#", QoS::AtLeastOnce).await;
    let mut live = cluster.connect(1, login(DENIED_A_JOB, clean(Version::V5, "b"))).await;
    let mut publisher = cluster.connect(0, login(BOSS, clean(Version::V5, "publisher"))).await;
    publisher.publish(publish("jobs/x", "job", QoS::AtLeastOnce, 1)).await;
    live.subscribe("$share/group/jobs/#", QoS::AtLeastOnce).await;
    let _stored = cluster.connect(0, login(DENIED_A_JOB, persistent(Version::V5, "a"))).await;
    let dropped = || cluster.members[0].node.metrics.node().dropped.get(counters::NOT_AUTHORIZED);
    until("the job is dropped", || dropped() == 1).await;
}

#[tokio::test]
async fn an_ordered_group_skips_an_offline_member_that_would_not_queue_the_job() {
    for (subscribed, qos) in [(QoS::AtMostOnce, QoS::AtLeastOnce), (QoS::AtLeastOnce, QoS::AtMostOnce)] {
        let cluster = start_with_tokens(1, Division::Whole).await;
        join_and_leave(&cluster, BOSS, "away", "$oshare/group/jobs/#", subscribed).await;
        let mut worker = cluster.connect(0, login(BOSS, persistent(Version::V5, "worker"))).await;
        worker.subscribe("$oshare/group/jobs/#", QoS::AtLeastOnce).await;
        for id in ["a", "b", "c", "d", "e", "f", "g", "h"] {
            let mut publisher = cluster.connect(0, login(BOSS, clean(Version::V5, id))).await;
            publisher.send(Packet::Publish(publish("jobs/x", id, qos, 1))).await;
            assert_eq!(worker.payload().await, id);
        }
    }
}

#[tokio::test]
async fn a_denied_job_of_an_ordered_group_goes_to_the_member_that_now_serves_its_publisher() {
    const FILTER: &str = "$oshare/group/jobs/#";
    const PUBLISHERS: [&str; 8] = ["p1", "p2", "p3", "p4", "p5", "p6", "p7", "p8"];
    let cluster = start_with_tokens(1, Division::Whole).await;
    let publish_all = async |topic: &'static str| {
        for id in PUBLISHERS {
            let mut publisher = cluster.connect(0, login(BOSS, clean(Version::V5, id))).await;
            publisher.publish(publish(topic, id, QoS::AtLeastOnce, 1)).await;
        }
    };
    join_and_leave(&cluster, DENIED_A_JOB, "denied", FILTER, QoS::AtLeastOnce).await;
    publish_all("jobs/x").await;
    join_and_leave(&cluster, ANN_WITH_TOKEN, "zero", FILTER, QoS::AtMostOnce).await;
    let mut members = Vec::new();
    for id in ["a", "b"] {
        let mut member = cluster.connect(0, login(ANN_WITH_TOKEN, persistent(Version::V5, id))).await;
        member.subscribe_all([FILTER, "end"], QoS::AtLeastOnce).await;
        members.push(member);
    }
    let mut denied = cluster.connect(0, login(DENIED_A_JOB, persistent(Version::V5, "denied"))).await;
    denied.subscribe("end", QoS::AtLeastOnce).await;
    let mut publisher = cluster.connect(0, login(BOSS, clean(Version::V5, "publisher"))).await;
    publisher.publish(publish("end", "end", QoS::AtLeastOnce, 1)).await;
    assert_eq!(denied.payload().await, "end");
    denied.unsubscribe(FILTER).await;
    cluster.connect(0, login(ANN_WITH_TOKEN, persistent(Version::V5, "zero"))).await.unsubscribe(FILTER).await;
    publish_all("jobs/y").await;
    publisher.publish(publish("end", "last", QoS::AtLeastOnce, 1)).await;
    for member in &mut members {
        let mut got = Vec::new();
        while got.last().is_none_or(|payload: &String| payload != "last") {
            got.push(member.payload().await);
        }
        for id in PUBLISHERS {
            assert_ne!(got.iter().filter(|payload| *payload == id).count(), 1, "{id} in {got:?}");
        }
    }
}

#[tokio::test]
async fn a_job_that_four_nodes_return_reaches_the_authorized_member() {
    let cluster = start_with_tokens(5, Division::Whole).await;
    join_and_leave(&cluster, ANN_WITH_TOKEN, "a", "$share/group/jobs/#", QoS::AtLeastOnce).await;
    let mut denied = Vec::new();
    for (node, id) in [(1, "b"), (2, "c"), (3, "d"), (4, "e")] {
        let mut member = cluster.connect(node, login(DENIED_A_JOB, clean(Version::V5, id))).await;
        member.subscribe("$share/group/jobs/#", QoS::AtLeastOnce).await;
        denied.push(member);
    }
    let mut publisher = cluster.connect(0, login(BOSS, clean(Version::V5, "publisher"))).await;
    publisher.publish(publish("jobs/x", "job", QoS::AtLeastOnce, 1)).await;
    until("the job is queued", || cluster.members[0].node.inbox.stats().queued_messages == 1).await;
    let mut allowed = cluster.connect(0, login(ANN_WITH_TOKEN, persistent(Version::V5, "a"))).await;
    assert_eq!(allowed.payload().await, "job");
}

#[tokio::test]
async fn a_member_that_is_allowed_again_does_not_get_a_job_that_it_has_passed_on() {
    const EVERYTHING: &str = "rules: [{allow: all, topics: '#'}]";
    let cluster = Cluster::start(1).await;
    let inboxes = &cluster.members[0].to_inboxes;
    set_rules(&cluster, EVERYTHING);
    let mut member = cluster.connect(0, persistent(Version::V5, "flipping")).await;
    member.subscribe_all(["$share/group/jobs/#", "own"], QoS::AtLeastOnce).await;
    let mut other = cluster.connect(0, clean(Version::V5, "other")).await;
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    // After its first message, the session needs no commit to send the next ones.
    publisher.publish(publish("own", "first", QoS::AtLeastOnce, 1)).await;
    member.unacknowledged().await;
    inboxes.doom("urgent", Fate::Late);
    publisher.send(Packet::Publish(publish("jobs/x", "urgent", QoS::AtLeastOnce, 2))).await;
    until("the member is chosen", || inboxes.has_come()).await;
    other.subscribe("$share/group/jobs/#", QoS::AtLeastOnce).await;
    set_rules(&cluster, "rules: [{deny: subscribe, clients: flipping, topics: jobs/x}, {allow: all, topics: '#'}]");
    inboxes.doom("", Fate::Refused);
    inboxes.release().await;
    publisher.answer().await;
    until("the first attempt to pass the job on has failed", || inboxes.has_come()).await;
    assert_eq!(other.payload().await, "urgent");
    set_rules(&cluster, EVERYTHING);
    publisher.publish(publish("own", "last", QoS::AtLeastOnce, 3)).await;
    assert_eq!(member.payload().await, "last");
}

#[tokio::test]
async fn a_session_is_filtered_by_the_rules_of_its_latest_login() {
    let cluster = start_with_tokens(1, Division::Whole).await;
    let mut publisher = cluster.connect(0, login(BOSS, clean(Version::V5, "publisher"))).await;
    let without_rules = (Some("ann"), Some(""));
    for (ann, is_queued) in [(ANN, false), (ANN_WITH_TOKEN, true), (without_rules, false)] {
        let connect = login(ann, persistent(Version::V5, "device"));
        let mut device = cluster.connect(0, connect.clone()).await;
        device.subscribe("#", QoS::AtLeastOnce).await;
        device.send(Packet::Disconnect(Default::default())).await;
        device.closed().await;
        let stats = || cluster.members[0].node.inbox.stats().queued_messages;
        let before = stats();
        publisher.publish(publish("other", "x", QoS::AtLeastOnce, 1)).await;
        assert_eq!(stats() > before, is_queued, "{ann:?}");
        cluster.connect(0, Connect { clean_start: true, ..connect }).await;
    }
}

/// Makes ann's offline session look like one from a backup or from release 0.3.0.
async fn forget_login(member: &Member) {
    let Member { node, .. } = member;
    let inbox = ClientKey { tenant: TenantId::default(), client: ClientId::new("device").unwrap() };
    let attach = Attach {
        inbox: inbox.clone(),
        clean_start: false,
        expiry_secs: 3600,
        owner: "ann".into(),
        adopts: Adopts::default(),
        rules: SessionRules::Unknown,
        node: node.run,
        since: node.client_connections.stamp(node.clock.wall()).0,
        will: None,
        limits: node.tenants.settings(&inbox.tenant).queue_limits(),
        expected: None,
    };
    let version = node.inbox.attach(attach).await.unwrap().version.unwrap();
    node.inbox.detach(Detach { inbox, version, expiry_secs: None, will: WillFate::Discard }).await.unwrap();
}

#[tokio::test]
async fn a_node_that_is_catching_up_does_not_filter_a_session_by_an_earlier_login() {
    let logins =
        [(ANONYMOUS, true, ANN, "own"), (ANN, true, ANN_WITH_TOKEN, "other"), (ANN, false, ANN_WITH_TOKEN, "other")];
    for (first, is_known, second, topic) in logins {
        for (filter, subscribes_again) in [("#", true), ("#", false), ("$share/group/#", false)] {
            let cluster = start_with_tokens(2, Division::Spread).await;
            let mut publisher = cluster.connect(1, login(BOSS, clean(Version::V5, "publisher"))).await;
            publisher.subscribe(topic, QoS::AtMostOnce).await;
            let mut earlier = cluster.connect(0, login(first, persistent(Version::V5, "device"))).await;
            earlier.subscribe(filter, QoS::AtLeastOnce).await;
            earlier.send(Packet::Disconnect(Default::default())).await;
            earlier.closed().await;
            if !is_known {
                forget_login(&cluster.members[0]).await;
            }
            publisher.publish(publish("denied", "x", QoS::AtLeastOnce, 1)).await;
            assert_eq!(cluster.members[0].node.inbox.stats().queued_messages, 0);

            cluster.ranges.iter().for_each(|range| range.hold(1));
            let mut device = cluster.connect(0, login(second, persistent(Version::V5, "device"))).await;
            if subscribes_again {
                device.subscribe(filter, QoS::AtLeastOnce).await;
            }
            publisher.send(Packet::Publish(publish(topic, "kept", QoS::AtLeastOnce, 1))).await;
            while !matches!(publisher.read().await.unwrap(), Packet::Publish(_)) {}
            cluster.ranges.iter().for_each(|range| range.release(1));
            publisher.send(Packet::Publish(publish("news", "marker", QoS::AtLeastOnce, 2))).await;
            assert_eq!(device.payload().await, "kept", "{second:?} {filter}");
        }
    }
}

#[tokio::test]
async fn a_login_sets_the_routes_that_a_failed_login_did_not_set() {
    let cluster = start_with_tokens(2, Division::Spread).await;
    let mut publisher = cluster.connect(1, login(BOSS, clean(Version::V5, "publisher"))).await;
    publisher.subscribe("other", QoS::AtMostOnce).await;
    let mut earlier = cluster.connect(0, login(ANN, persistent(Version::V5, "device"))).await;
    earlier.subscribe("#", QoS::AtLeastOnce).await;
    earlier.send(Packet::Disconnect(Default::default())).await;
    earlier.closed().await;
    publisher.publish(publish("denied", "x", QoS::AtLeastOnce, 1)).await;

    cluster.ranges.iter().for_each(|range| range.hold(1));
    let connect = login(ANN_WITH_TOKEN, persistent(Version::V5, "device"));
    cluster.members[0].to_routes.doom("device", Fate::Refused);
    let mut failed = Device::begin(cluster.members[0].at, connect.clone()).await;
    let Some(Packet::ConnAck(ack)) = failed.answer().await else { panic!("no CONNACK") };
    assert_eq!(ack.reason_code, ReasonCode::ServerUnavailable);

    let mut device = cluster.connect(0, connect).await;
    publisher.send(Packet::Publish(publish("other", "kept", QoS::AtLeastOnce, 1))).await;
    while !matches!(publisher.read().await.unwrap(), Packet::Publish(_)) {}
    cluster.ranges.iter().for_each(|range| range.release(1));
    publisher.send(Packet::Publish(publish("news", "marker", QoS::AtLeastOnce, 2))).await;
    assert_eq!(device.payload().await, "kept");
}

#[tokio::test]
async fn a_session_is_filtered_by_its_name_although_no_provider_lists_names() {
    let access = Access::open(AccessConfig::default()).unwrap().with_providers([Arc::new(Tokens) as _]);
    let cluster = Cluster::start_with(1, RetainConfig::default(), access).await;
    set_rules(&cluster, "user ann\ntopic read news\nuser boss\ntopic #");
    let mut device = cluster.connect(0, login((Some("ann"), Some("")), persistent(Version::V5, "device"))).await;
    device.subscribe("#", QoS::AtLeastOnce).await;
    device.send(Packet::Disconnect(Default::default())).await;
    device.closed().await;
    let mut publisher = cluster.connect(0, login((Some("boss"), Some("")), clean(Version::V5, "publisher"))).await;
    for topic in ["other", "news"] {
        publisher.publish(publish(topic, "x", QoS::AtLeastOnce, 1)).await;
    }
    assert_eq!(cluster.members[0].node.inbox.stats().queued_messages, 1);
}

#[tokio::test]
async fn a_node_that_is_catching_up_does_not_apply_its_old_rules_to_a_queue() {
    let allow = "rules: [{allow: all, topics: t}]";
    for (old, new, expected) in
        [("rules: [{deny: all, topics: t}]", allow, true), (allow, "rules: [{deny: connect, clients: device}]", false)]
    {
        let access = Access::open(AccessConfig::default()).unwrap().with_providers([Arc::new(Unlisted) as _]);
        let cluster = Cluster::start_with(2, RetainConfig::default(), access).await;
        let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
        device.subscribe("t", QoS::AtLeastOnce).await;
        device.send(Packet::Disconnect(Default::default())).await;
        device.closed().await;
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        publisher.publish(publish("t", "queued", QoS::AtLeastOnce, 1)).await;

        set_rules(&cluster, old);
        let range = &cluster.members[1].to_inboxes;
        range.doom("device", Fate::Late);
        let mut device = Device::begin(cluster.members[1].at, persistent(Version::V5, "device")).await;
        until("the client waits for its session", || range.has_come()).await;
        // The node gets no confirmation from now on.
        range.is_electing.store(true, Ordering::Relaxed);
        cluster.skip(Duration::from_secs(1));
        range.release().await;
        assert!(matches!(device.answer().await, Some(Packet::ConnAck(ack)) if ack.session_present));
        cluster.members[1].node.shards_have_delivered().await;
        set_rules(&cluster, new);
        range.is_electing.store(false, Ordering::Relaxed);
        assert_eq!(device.next_message().await.is_some(), expected);
    }
}

/// Checks that a subscriber on the second of two nodes gets nothing after a revocation that its node receives late.
pub(super) async fn check_late_revocation(cluster: &Cluster, connect: Connect, filter: &'static str) {
    set_rules(cluster, "rules: [{allow: all, topics: [t, '$stream/#']}]");
    let mut device = cluster.connect(1, connect).await;
    device.subscribe(filter, QoS::AtLeastOnce).await;
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    publisher.publish(publish("t", "before", QoS::AtLeastOnce, 1)).await;
    assert_eq!(device.payload().await, "before");

    let range = &cluster.members[1].to_inboxes;
    range.is_electing.store(true, Ordering::Relaxed);
    cluster.skip(Duration::from_secs(11));
    let reads = range.reads.load(Ordering::Relaxed);
    publisher.publish(publish("t", "after", QoS::AtLeastOnce, 1)).await;
    until("the node requests a confirmation", || range.reads.load(Ordering::Relaxed) > reads).await;
    set_rules(cluster, "rules: [{deny: connect, clients: device}]");
    range.is_electing.store(false, Ordering::Relaxed);
    assert_eq!(device.next_message().await, None);
}

#[tokio::test]
async fn a_node_that_was_cut_off_catches_up_before_it_continues_to_deliver_a_queue() {
    check_late_revocation(&Cluster::start(2).await, persistent(Version::V5, "device"), "t").await;
}

#[tokio::test]
async fn later_jobs_do_not_overtake_denied_ones_whose_confirmation_is_repeated() {
    const EVERYTHING: &str = "rules: [{allow: all, topics: '#'}]";
    // The first read of the queue returns only 16 messages.
    let jobs: Vec<&'static str> = (0..20).map(|number| &*format!("job {number}").leak()).collect();
    for is_denial_undone in [false, true] {
        let cluster = Cluster::start(2).await;
        set_rules(&cluster, EVERYTHING);
        join_and_leave(&cluster, (None, None), "device", "$share/group/jobs/#", QoS::AtLeastOnce).await;
        let mut other = cluster.connect(0, clean(Version::V5, "other")).await;
        other.publish(publish("jobs/sent", "sent", QoS::AtLeastOnce, 1)).await;
        for &job in &jobs {
            other.publish(publish("jobs/x", job, QoS::AtLeastOnce, 1)).await;
        }
        other.subscribe("$share/group/jobs/#", QoS::AtLeastOnce).await;
        let mut connect = persistent(Version::V5, "device");
        connect.properties.receive_maximum = std::num::NonZeroU16::new(1);
        let mut device = cluster.connect(1, connect).await;
        let sent = device.unacknowledged().await.packet_id.unwrap();

        let Member { node, to_inboxes, .. } = &cluster.members[1];
        to_inboxes.is_electing.store(true, Ordering::Relaxed);
        cluster.skip(Duration::from_secs(1));
        set_rules(&cluster, "rules: [{deny: subscribe, clients: device, topics: jobs/x}, {allow: all, topics: '#'}]");
        node.recheck_access();
        node.shards_have_delivered().await;
        // Only the first confirmation fails.
        let has_failed = AtomicBool::new(false);
        node.refresh_access_with(move || has_failed.swap(true, Ordering::Relaxed));
        if is_denial_undone {
            set_rules(&cluster, EVERYTHING);
            device.send(Packet::PubAck(Ack::new(sent, ReasonCode::Success))).await;
            to_inboxes.is_electing.store(false, Ordering::Relaxed);
            assert_eq!(device.next_message().await, None);
        } else {
            to_inboxes.is_electing.store(false, Ordering::Relaxed);
            for &job in &jobs {
                assert_eq!(other.payload().await, job);
            }
        }
    }
}

#[tokio::test]
async fn a_node_catches_up_before_it_drops_a_job_that_was_read_under_other_rules() {
    const EVERYTHING: &str = "rules: [{allow: all, topics: '#'}]";
    for is_denial_undone in [false, true] {
        let cluster = Cluster::start(2).await;
        set_rules(&cluster, EVERYTHING);
        join_and_leave(&cluster, (None, None), "device", "$share/group/jobs/#", QoS::AtLeastOnce).await;
        let mut other = cluster.connect(0, clean(Version::V5, "other")).await;
        for topic in ["jobs/sent", "jobs/x"] {
            other.publish(publish(topic, topic, QoS::AtLeastOnce, 1)).await;
        }
        let mut connect = persistent(Version::V5, "device");
        connect.properties.receive_maximum = std::num::NonZeroU16::new(1);
        let mut device = cluster.connect(1, connect).await;
        device.unacknowledged().await;

        let Member { node, to_inboxes, .. } = &cluster.members[1];
        to_inboxes.is_electing.store(true, Ordering::Relaxed);
        cluster.skip(Duration::from_secs(1));
        set_rules(&cluster, "rules: [{deny: subscribe, clients: device, topics: jobs/x}, {allow: all, topics: '#'}]");
        node.recheck_access();
        node.shards_have_delivered().await;
        assert_eq!(node.metrics.node().dropped.get(counters::NOT_AUTHORIZED), 0);
        if is_denial_undone {
            set_rules(&cluster, EVERYTHING);
            to_inboxes.is_electing.store(false, Ordering::Relaxed);
            assert_eq!(device.next_message().await, None);
            let mut device = cluster.connect(1, persistent(Version::V5, "device")).await;
            assert_eq!([device.payload().await, device.payload().await], ["jobs/sent", "jobs/x"]);
        } else {
            other.subscribe("$share/group/jobs/#", QoS::AtLeastOnce).await;
            to_inboxes.is_electing.store(false, Ordering::Relaxed);
            assert_eq!(other.payload().await, "jobs/x");
        }
    }
}

#[tokio::test]
async fn a_node_catches_up_before_it_drops_a_qos_2_redelivery_that_was_read_under_other_rules() {
    const EVERYTHING: &str = "rules: [{allow: all, topics: '#'}]";
    for is_denial_undone in [false, true] {
        let cluster = Cluster::start(2).await;
        set_rules(&cluster, EVERYTHING);
        let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
        device.subscribe("jobs/#", QoS::ExactlyOnce).await;
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        publisher.publish(publish("jobs/first", "first", QoS::AtLeastOnce, 1)).await;
        publisher.publish(publish("jobs/x", "held", QoS::ExactlyOnce, 2)).await;
        let [first, held] = [device.unacknowledged().await.packet_id, device.unacknowledged().await.packet_id];
        device.send(Packet::Disconnect(Default::default())).await;
        device.closed().await;
        let mut connect = persistent(Version::V5, "device");
        connect.properties.receive_maximum = std::num::NonZeroU16::new(1);
        let mut device = cluster.connect(1, connect).await;
        assert_eq!(device.unacknowledged().await.packet_id, first);

        let Member { node, to_inboxes, .. } = &cluster.members[1];
        to_inboxes.is_electing.store(true, Ordering::Relaxed);
        cluster.skip(Duration::from_secs(1));
        set_rules(&cluster, "rules: [{deny: subscribe, clients: device, topics: jobs/x}, {allow: all, topics: '#'}]");
        node.recheck_access();
        node.shards_have_delivered().await;
        device.send(Packet::PubAck(Ack::new(first.unwrap(), ReasonCode::Success))).await;
        until("the PUBACK is committed", || cluster.members[0].node.inbox.stats().queued_messages < 2).await;
        let dropped = || node.metrics.node().dropped.get(counters::NOT_AUTHORIZED);
        assert_eq!(dropped(), 0);
        if is_denial_undone {
            set_rules(&cluster, EVERYTHING);
        }
        to_inboxes.is_electing.store(false, Ordering::Relaxed);
        match device.read().await {
            Some(Packet::Publish(again)) if is_denial_undone => assert_eq!(again.packet_id, held),
            Some(Packet::PubRel(release)) if !is_denial_undone => assert_eq!(Some(release.packet_id), held),
            other => panic!("unexpected packet: {other:?}"),
        }
        assert_eq!(dropped(), u64::from(!is_denial_undone));
    }
}

#[tokio::test]
async fn a_node_that_is_catching_up_does_not_apply_its_old_rules_to_a_publish() {
    let (allow, deny) = ("rules: [{allow: all, topics: t}]", "rules: [{deny: all, topics: t}]");
    for (old, new) in [(deny, allow), (allow, deny)] {
        let cluster = Cluster::start(2).await;
        let mut device = cluster.connect(1, clean(Version::V5, "device")).await;
        let range = &cluster.members[1].to_inboxes;
        range.is_electing.store(true, Ordering::Relaxed);
        cluster.skip(Duration::from_secs(1));
        set_rules(&cluster, old);
        device.send_together([Packet::Publish(publish("t", "x", QoS::AtLeastOnce, 1)), Packet::PingReq]).await;
        assert_eq!(device.answer().await, Some(Packet::PingResp));
        set_rules(&cluster, new);
        range.is_electing.store(false, Ordering::Relaxed);
        let Some(Packet::PubAck(ack)) = device.answer().await else { panic!("no PUBACK") };
        assert_eq!(ack.reason_code == ReasonCode::NotAuthorized, new == deny);
    }
}

#[tokio::test]
async fn a_node_that_is_catching_up_retains_no_qos_0_message_of_a_revoked_client() {
    let revocations: [fn(&Cluster); 3] = [
        |cluster| set_rules(cluster, "rules: [{deny: all, topics: t}]"),
        |cluster| {
            cluster.members[1].node.bans.set(&TenantId::default(), BanKind::Client, "device", Some(WallMs(u64::MAX)));
        },
        |cluster| {
            let settings = Settings { enabled: false, ..Settings::default() };
            cluster.members[1].node.tenants.configure(&[(TenantId::default(), Arc::new(settings))].into());
        },
    ];
    let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("device").unwrap() };
    for (revoke, leaves) in revocations.into_iter().flat_map(|revoke| [(revoke, false), (revoke, true)]) {
        let cluster = Cluster::start(2).await;
        let Member { node, to_inboxes, .. } = &cluster.members[1];
        let mut device = cluster.connect(1, clean(Version::V5, "device")).await;
        to_inboxes.is_electing.store(true, Ordering::Relaxed);
        cluster.skip(Duration::from_secs(1));
        let retained = Publish { retain: true, ..publish("t", "x", QoS::AtMostOnce, 0) };
        device.send_together([Packet::Publish(retained), Packet::PingReq]).await;
        assert_eq!(device.answer().await, Some(Packet::PingResp));
        until("the message waits", || node.unrouted.count() == 1).await;
        if leaves {
            drop(device);
            until("the client has left", || !node.registry.is_open(&id)).await;
        }
        revoke(&cluster);
        to_inboxes.is_electing.store(false, Ordering::Relaxed);
        until("the message is denied", || node.metrics.node().denied.get(counters::denied_publish(true)) == 1).await;
        assert_eq!(node.retain.topic_count(), 0);
    }
}

#[tokio::test]
async fn a_clean_start_succeeds_if_it_has_nothing_to_wait_for() {
    let access = Access::open(AccessConfig::default()).unwrap().with_providers([Arc::new(Unlisted) as _]);
    let cluster = Cluster::start_with(2, RetainConfig::default(), access).await;
    let _old = cluster.connect(0, persistent(Version::V5, "device")).await;
    let node = &cluster.members[1].node;
    node.confirm_routes().await.unwrap();
    node.client_connections.confirm_in_advance();
    cluster.connect(1, clean(Version::V5, "device")).await.subscribe("t", QoS::AtLeastOnce).await;
}

#[tokio::test]
async fn a_node_that_is_catching_up_lets_no_removed_user_discard_a_session_that_it_has_missed() {
    check_removed_user(clean(Version::V5, "device")).await;
    check_removed_user(Connect { clean_start: false, ..clean(Version::V5, "device") }).await;
}

async fn check_removed_user(connect: Connect) {
    let access = Access::open(AccessConfig::default()).unwrap().with_providers([Arc::new(Unlisted) as _]);
    let cluster = Cluster::start_with(2, RetainConfig::default(), access).await;
    let range = &cluster.members[1].to_inboxes;
    range.is_electing.store(true, Ordering::Relaxed);
    cluster.inboxes.hold(1);
    let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
    device.subscribe("t", QoS::AtLeastOnce).await;
    device.send(Packet::Disconnect(Default::default())).await;
    device.closed().await;
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    publisher.publish(publish("t", "kept", QoS::AtLeastOnce, 1)).await;

    cluster.skip(Duration::from_secs(1));
    let before = cluster.members[1].node.clock.now();
    let mut removed = Device::begin(cluster.members[1].at, connect).await;
    until("the login waits for a confirmation", || cluster.members[1].node.confirmation.is_wanted_since(before)).await;
    set_rules(&cluster, "rules: [{deny: connect, clients: device}]");
    cluster.inboxes.release(1);
    range.is_electing.store(false, Ordering::Relaxed);
    let Some(Packet::ConnAck(ack)) = removed.answer().await else { panic!("no CONNACK") };
    assert_eq!(ack.reason_code, ReasonCode::NotAuthorized);
    set_rules(&cluster, "rules: [{allow: all, topics: t}]");
    assert_eq!(cluster.connect(0, persistent(Version::V5, "device")).await.payload().await, "kept");
}

#[tokio::test]
async fn a_node_that_is_catching_up_lets_no_removed_user_shorten_a_session() {
    let access = Access::open(AccessConfig::default()).unwrap().with_providers([Arc::new(Unlisted) as _]);
    let cluster = Cluster::start_with(2, RetainConfig::default(), access).await;
    let _device = cluster.connect(0, persistent(Version::V5, "device")).await;

    let Member { node, at, to_inboxes, .. } = &cluster.members[1];
    to_inboxes.is_electing.store(true, Ordering::Relaxed);
    cluster.skip(Duration::from_secs(1));
    let mut brief = persistent(Version::V5, "device");
    brief.properties.session_expiry_interval = Some(1);
    let before = node.clock.now();
    let mut removed = Device::begin(*at, brief).await;
    until("the login waits for a confirmation", || node.confirmation.is_wanted_since(before)).await;
    set_rules(&cluster, "rules: [{deny: connect, clients: device}]");
    to_inboxes.is_electing.store(false, Ordering::Relaxed);
    let Some(Packet::ConnAck(ack)) = removed.answer().await else { panic!("no CONNACK") };
    assert_eq!(ack.reason_code, ReasonCode::NotAuthorized);
    set_rules(&cluster, "rules: [{allow: all, topics: t}]");
    cluster.skip(Duration::from_secs(2));
    assert!(cluster.connect(0, persistent(Version::V5, "device")).await.session_present);
}

/// Gives a node's replica a ban of the address of all clients, which only a refresh puts into force.
fn ban_at_refresh(Member { node, at, .. }: &Member) {
    let (weak, address) = (Arc::downgrade(node), at.ip().to_string());
    node.refresh_access_with(move || {
        if let Some(node) = weak.upgrade() {
            node.bans.set(&TenantId::default(), BanKind::Address, &address, Some(WallMs(u64::MAX)));
        }
        true
    });
}

async fn assert_banned(mut device: Device) {
    let Some(Packet::ConnAck(ack)) = device.answer().await else { panic!("no CONNACK") };
    assert_eq!(ack.reason_code, ReasonCode::Banned);
}

/// Connects `device` to the second node, which learns of a ban of its address only after the CONNECT.
async fn connect_before_ban_arrives(cluster: &Cluster, connect: Connect) {
    let Member { node, at, to_inboxes, .. } = &cluster.members[1];
    let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("device").unwrap() };
    to_inboxes.is_electing.store(true, Ordering::Relaxed);
    cluster.skip(Duration::from_secs(30));
    let before = node.clock.now();
    let banned = Device::begin(*at, connect).await;
    let is_handled = || node.confirmation.is_wanted_since(before) || node.registry.find(&id).is_some();
    until("the login waits, or has claimed its client id", is_handled).await;
    ban_at_refresh(&cluster.members[1]);
    to_inboxes.is_electing.store(false, Ordering::Relaxed);
    assert_banned(banned).await;
}

#[tokio::test]
async fn a_node_that_has_missed_a_ban_lets_no_anonymous_client_discard_a_session() {
    for connect in [clean(Version::V5, "device"), Connect { clean_start: true, ..persistent(Version::V5, "device") }] {
        let cluster = Cluster::start(2).await;
        join_and_leave(&cluster, (None, None), "device", "t", QoS::AtLeastOnce).await;
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        publisher.publish(publish("t", "kept", QoS::AtLeastOnce, 1)).await;
        connect_before_ban_arrives(&cluster, connect).await;
        assert_eq!(cluster.connect(0, persistent(Version::V5, "device")).await.payload().await, "kept");
    }
}

#[tokio::test]
async fn a_node_that_has_missed_a_ban_lets_no_client_end_a_connection() {
    for connect in [clean(Version::V5, "device"), persistent(Version::V5, "device")] {
        // Between distant nodes, a stall of the test does not look like a route store without quorum.
        let cluster = Cluster::start_distant(2, 60).await;
        let mut device = cluster.connect(0, connect.clone()).await;
        connect_before_ban_arrives(&cluster, connect).await;
        device.send(Packet::PingReq).await;
        assert_eq!(device.answer().await, Some(Packet::PingResp));
    }
}

#[tokio::test]
async fn a_login_that_need_not_wait_is_checked_against_a_ban_that_has_just_arrived() {
    let cluster = Cluster::start_distant(2, 60).await;
    let mut device = cluster.connect(0, clean(Version::V5, "device")).await;
    let member = &cluster.members[1];
    member.node.confirm_routes().await.unwrap();
    member.node.check_access_with(|| false);
    ban_at_refresh(member);
    assert_banned(Device::begin(member.at, clean(Version::V5, "device")).await).await;
    device.send(Packet::PingReq).await;
    assert_eq!(device.answer().await, Some(Packet::PingResp));
}

#[tokio::test]
async fn a_client_without_a_stored_session_connects_while_the_route_store_has_no_leader() {
    let cluster = Cluster::start_distant(2, 3).await;
    cluster.members[1].to_confirm.is_electing.store(true, Ordering::Relaxed);
    cluster.skip(Duration::from_secs(1));
    tokio::join!(
        Box::pin(cluster.connect(1, clean(Version::V5, "clean"))),
        Box::pin(cluster.connect(1, persistent(Version::V5, "new")))
    );
}

#[tokio::test]
async fn a_client_whose_will_is_just_being_discarded_reconnects_while_the_route_store_has_no_leader() {
    let cluster = Cluster::start_distant(2, 3).await;
    let (member, connect) = (&cluster.members[1], || with_will(clean(Version::V5, "device")));
    let mut older = cluster.connect(1, connect()).await;
    member.to_confirm.is_electing.store(true, Ordering::Relaxed);
    cluster.skip(Duration::from_secs(1));
    member.to_inboxes.doom("", Fate::Late);
    older.send(Packet::Disconnect(mqtt_codec::Disconnect::default())).await;
    until("the node releases the session", || member.to_inboxes.has_come()).await;
    cluster.skip(Duration::from_millis(10));
    let before = member.node.clock.now();
    let release = async {
        until("the login waits for a confirmation", || member.node.confirmation.is_wanted_since(before)).await;
        member.to_inboxes.release().await;
    };
    tokio::join!(Box::pin(cluster.connect(1, connect())), release);
}

/// Users of a cluster who all have the same password hash.
struct SameHash(Arc<parking_lot::Mutex<String>>);

impl UserSource for SameHash {
    fn get(&self, _: &TenantId, _: &str) -> Result<Option<String>, UsersUnavailable> {
        Ok(Some(Account::new(&self.0.lock(), None).unwrap().to_json()))
    }

    fn incarnation(&self, _: &TenantId, _: &str) -> Result<Option<u64>, UsersUnavailable> {
        Ok(Some(1))
    }

    fn near(&self, _: &TenantId, _: &str) -> Result<Option<String>, UsersUnavailable> {
        Ok(None)
    }

    fn tenants(&self, _: usize) -> Result<Vec<TenantId>, UsersUnavailable> {
        Ok(vec![TenantId::default()])
    }
}

#[tokio::test]
async fn a_node_that_is_catching_up_refuses_a_password_that_was_changed() {
    let hash = |password: &str| hash_password(password.as_bytes(), HashCost::minimal()).unwrap();
    let with = |password: &'static str, connect| Connect {
        username: Some("ann".into()),
        password: Some(password.into()),
        ..connect
    };
    for connect in [clean(Version::V5, "device"), persistent(Version::V5, "device")] {
        let (users, stored) = (ClusterUsers::default(), Arc::new(parking_lot::Mutex::new(hash("old"))));
        users.read_from(SameHash(Arc::clone(&stored)));
        let providers = vec![ProviderSpec { name: "clusterUsers".into(), options: serde_json::json!({}) }];
        let access = Access::open(AccessConfig { providers, cluster_users: users.clone(), ..AccessConfig::default() });
        let cluster = Cluster::start_with(2, RetainConfig::default(), access.unwrap()).await;
        let mut device = cluster.connect(0, with("old", persistent(Version::V5, "device"))).await;

        let Member { node, at, to_inboxes, .. } = &cluster.members[1];
        to_inboxes.is_electing.store(true, Ordering::Relaxed);
        cluster.skip(Duration::from_secs(1));
        let before = node.clock.now();
        let mut thief = Device::begin(*at, with("old", connect)).await;
        until("the login waits for a confirmation", || node.confirmation.is_wanted_since(before)).await;
        device.send(Packet::PingReq).await;
        assert_eq!(device.answer().await, Some(Packet::PingResp), "the connected device stays");
        *stored.lock() = hash("new");
        users.changed(None);
        to_inboxes.is_electing.store(false, Ordering::Relaxed);
        let Some(Packet::ConnAck(ack)) = thief.answer().await else { panic!("no CONNACK") };
        assert_eq!(ack.reason_code, ReasonCode::ServerUnavailable);
        assert!(cluster.connect(0, with("new", persistent(Version::V5, "device"))).await.session_present);
    }
}

#[tokio::test]
async fn a_node_that_can_not_catch_up_refuses_a_user_of_the_cluster() {
    let (users, hash) = (ClusterUsers::default(), hash_password(b"secret", HashCost::minimal()).unwrap());
    users.read_from(SameHash(Arc::new(parking_lot::Mutex::new(hash))));
    let providers = vec![ProviderSpec { name: "clusterUsers".into(), options: serde_json::json!({}) }];
    let access = Access::open(AccessConfig { providers, cluster_users: users, ..AccessConfig::default() });
    let cluster = Cluster::start_with(2, RetainConfig::default(), access.unwrap()).await;
    cluster.members[1].to_inboxes.is_electing.store(true, Ordering::Relaxed);
    cluster.skip(Duration::from_secs(1));
    let connect = login((Some("ann"), Some("secret")), persistent(Version::V5, "device"));
    let mut device = Device::begin(cluster.members[1].at, connect).await;
    let Some(Packet::ConnAck(ack)) = device.answer().await else { panic!("no CONNACK") };
    assert_eq!(ack.reason_code, ReasonCode::ServerUnavailable);
}

const EXACT_DENIAL: &str = "rules: [{deny: subscribe, topics: 'a/#', exact: true}, {allow: all, topics: '#'}]";

#[tokio::test]
async fn a_client_loses_a_subscription_that_the_rules_no_longer_allow() {
    let cluster = Cluster::start(1).await;
    let mut live = cluster.connect(0, clean(Version::V5, "live")).await;
    let mut stored = cluster.connect(0, persistent(Version::V5, "stored")).await;
    for device in [&mut live, &mut stored] {
        device.subscribe_all(["a/#", "b"], QoS::AtLeastOnce).await;
    }
    set_rules(&cluster, EXACT_DENIAL);
    cluster.members[0].node.recheck_access();
    assert_eq!([live.next_message().await, stored.next_message().await], [None, None]);
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    publisher.publish(publish("a/x", "secret", QoS::AtLeastOnce, 1)).await;
    assert_eq!(cluster.connect(0, persistent(Version::V5, "stored")).await.next_message().await, None);
    publisher.publish(publish("b", "open", QoS::AtLeastOnce, 1)).await;
    assert_eq!(cluster.connect(0, persistent(Version::V5, "stored")).await.payload().await, "open");
}

#[tokio::test]
async fn a_node_that_is_catching_up_removes_no_subscription_by_its_old_rules() {
    let cluster = Cluster::start(2).await;
    let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
    device.subscribe("a/#", QoS::AtLeastOnce).await;
    device.send(Packet::Disconnect(Default::default())).await;
    device.closed().await;
    let Member { node, at, to_inboxes: range, .. } = &cluster.members[1];
    range.doom("device", Fate::Late);
    let mut device = Device::begin(*at, persistent(Version::V5, "device")).await;
    until("the client waits for its session", || range.has_come()).await;
    range.is_electing.store(true, Ordering::Relaxed);
    cluster.skip(Duration::from_secs(1));
    set_rules(&cluster, EXACT_DENIAL);
    let before = node.clock.now();
    range.release().await;
    until("the review waits for a confirmation", || node.confirmation.is_wanted_since(before)).await;
    set_rules(&cluster, "rules: [{allow: all, topics: '#'}]");
    range.is_electing.store(false, Ordering::Relaxed);
    assert!(matches!(device.answer().await, Some(Packet::ConnAck(_))));
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    publisher.publish(publish("a/x", "kept", QoS::AtLeastOnce, 1)).await;
    assert_eq!(device.payload().await, "kept");
}

#[tokio::test]
async fn a_ban_of_the_unspecified_address_affects_neither_bridges_nor_wills() {
    let cluster = Cluster::start(1).await;
    cluster.members[0].node.bans.set(&TenantId::default(), BanKind::Address, "0.0.0.0", Some(WallMs(u64::MAX)));
    let mut bridge = cluster.connect_bridge(0, "$bridge/up").await;
    bridge.subscribe("state", QoS::AtLeastOnce).await;
    drop(cluster.connect(0, with_will(clean(Version::V5, "device"))).await);
    assert_eq!(bridge.payload().await, "will");
}

#[tokio::test]
async fn a_ban_of_the_username_in_connect_cancels_the_will() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.members[0].node;
    let connect = Connect { username: Some("sent".into()), ..with_will(clean(Version::V5, "device")) };
    let device = cluster.connect(0, connect).await;
    node.bans.set(&TenantId::default(), BanKind::User, "sent", Some(WallMs(u64::MAX)));
    drop(device);
    until("the will is dropped", || node.metrics.node().dropped.get(counters::WILL_NOT_AUTHORIZED) == 1).await;
}

#[tokio::test]
async fn the_clusters_deny_rules_apply_to_the_will_that_an_older_release_has_stored_for_a_jwt() {
    let access = Access::open(AccessConfig::default()).unwrap().with_providers([Arc::new(Unlisted) as _]);
    let cluster = Cluster::start_with(1, RetainConfig::default(), access).await;
    set_rules(&cluster, "rules: [{deny: publish, topics: denied}]");
    let client = ClientKey { tenant: TenantId::default(), client: ClientId::new("c").unwrap() };
    let is_allowed = |topic| {
        let message = Arc::new(Message {
            topic: TopicName::new(topic).unwrap(),
            payload: "will".into(),
            qos: QoS::AtLeastOnce,
            retain: false,
            properties: bytes::Bytes::new(),
            expires_at: None,
            publisher: None,
        });
        cluster.members[0].node.rules_allow_will(&client, &"ann".into(), &message)
    };
    assert_eq!(["denied", "allowed-by-the-jwt"].map(is_allowed), [false, true]);
}

#[tokio::test]
async fn a_ban_of_an_address_cancels_the_wills_of_its_clients() {
    let cluster = Cluster::start(1).await;
    let Member { node, at, .. } = &cluster.members[0];
    let device = cluster.connect(0, with_will(clean(Version::V5, "device"))).await;
    // The shards are not told, as if the client's node had stalled.
    node.bans.set(&TenantId::default(), BanKind::Address, &at.ip().to_string(), Some(WallMs(u64::MAX)));
    drop(device);
    until("the will is dropped", || node.metrics.node().dropped.get(counters::WILL_NOT_AUTHORIZED) == 1).await;
}
