//! Tests that remove a user between any two checks of its client's permissions. No message may be lost.

use crate::testing::{Cluster, Device, clean, persistent, publish};
use async_trait::async_trait;
use base_types::{QoS, TenantId, TopicFilter};
use mqtt_auth::{
    Access, AccessConfig, Anonymous, Answer, ClusterRules, ConnectInfo, Grant, Principal, Provider, Rights, Standing,
    UserName,
};
use mqtt_codec::{Ack, Connect, Packet, Publish, ReasonCode, Version};
use parking_lot::Mutex;
use retain_store::RetainConfig;
use std::num::NonZeroU16;
use std::sync::{Arc, OnceLock, Weak};
use stream_api::{Settings, Stage, Stream, StreamId};

/// More checks than any of these deliveries makes.
const CHECKS_MAX: u32 = 8;

/// Provider that accepts any username, and can remove its users after a number of checks.
#[derive(Default)]
struct Users {
    access: OnceLock<Weak<Access>>,
    /// Number of checks until the removal, if there is one.
    checks_left: Mutex<Option<u32>>,
}

impl Users {
    fn remove_after(&self, checks: Option<u32>) {
        *self.checks_left.lock() = checks;
        // All permissions are outdated now, so the next check asks this provider again.
        self.access.get().and_then(Weak::upgrade).unwrap().set_cluster_rules(ClusterRules::Absent);
    }

    /// Completes the removal, waits until the device is disconnected, and adds its user again.
    async fn add_again(&self, cluster: &Cluster, mut device: Device) {
        let node = &cluster.members[0].node;
        node.shards_have_delivered().await;
        self.remove_after(Some(0));
        node.recheck_access();
        device.closed().await;
        self.remove_after(None);
    }
}

#[async_trait]
impl Provider for Users {
    async fn login(&self, info: &ConnectInfo) -> Answer {
        let user = info.username.as_deref().and_then(UserName::new);
        user.map_or(Answer::NotMine(None), |user| Answer::Accept(Grant::to(user)))
    }

    fn standing(&self, client: &Principal) -> Standing {
        let checks_left = self.checks_left.lock().filter(|_| client.accepted.is_some());
        match checks_left {
            Some(0) => return Standing::Unknown,
            Some(checks) => self.remove_after(Some(checks - 1)),
            None => {}
        }
        Standing::Listed(Rights::Node)
    }
}

/// Starts a node, and connects an anonymous publisher.
async fn start() -> (Cluster, Arc<Users>, Device) {
    let (users, config) =
        (Arc::<Users>::default(), AccessConfig { anonymous: Anonymous::Always, ..Default::default() });
    let access = Access::open(config).unwrap().with_providers([Arc::clone(&users) as _]);
    let cluster = Cluster::start_with(1, RetainConfig::default(), access).await;
    users.access.set(Arc::downgrade(&cluster.members[0].node.access)).unwrap();
    let publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    (cluster, users, publisher)
}

/// Logs in as a user who takes one message at a time.
fn of_user(mut connect: Connect) -> Connect {
    connect.properties.receive_maximum = NonZeroU16::new(1);
    Connect { username: Some("ann".into()), ..connect }
}

fn sleeper() -> Connect {
    of_user(persistent(Version::V5, "device"))
}

#[tokio::test]
async fn a_removal_keeps_the_message_that_is_being_read_from_the_queue() {
    for checks in 0..CHECKS_MAX {
        let (cluster, users, mut publisher) = start().await;
        let mut device = cluster.connect(0, sleeper()).await;
        device.subscribe("t", QoS::AtLeastOnce).await;
        users.remove_after(Some(checks));
        publisher.publish(publish("t", "kept", QoS::AtLeastOnce, 1)).await;
        users.add_again(&cluster, device).await;
        publisher.publish(publish("t", "marker", QoS::AtLeastOnce, 1)).await;
        assert_eq!(cluster.connect(0, sleeper()).await.payload().await, "kept", "{checks}");
    }
}

#[tokio::test]
async fn a_removal_keeps_the_queued_messages_that_wait_in_memory() {
    for checks in 0..CHECKS_MAX {
        let (cluster, users, mut publisher) = start().await;
        let mut device = cluster.connect(0, sleeper()).await;
        device.subscribe("t", QoS::AtLeastOnce).await;
        device.send(Packet::Disconnect(Default::default())).await;
        device.closed().await;
        for payload in ["sent", "waiting"] {
            publisher.publish(publish("t", payload, QoS::AtLeastOnce, 1)).await;
        }
        let mut device = cluster.connect(0, sleeper()).await;
        device.unacknowledged().await;
        users.remove_after(Some(checks));
        cluster.members[0].node.recheck_access();
        users.add_again(&cluster, device).await;
        publisher.publish(publish("t", "marker", QoS::AtLeastOnce, 1)).await;
        let mut device = cluster.connect(0, sleeper()).await;
        assert_eq!([device.payload().await, device.payload().await], ["sent", "waiting"], "{checks}");
    }
}

#[tokio::test]
async fn a_removal_keeps_the_retained_messages_that_are_due() {
    // The first check allows the subscription.
    for checks in 1..CHECKS_MAX {
        let (cluster, users, mut publisher) = start().await;
        publisher.publish(Publish { retain: true, ..publish("t/1", "kept", QoS::AtLeastOnce, 1) }).await;
        let mut device = cluster.connect(0, sleeper()).await;
        users.remove_after(Some(checks));
        device.subscribe("t/+", QoS::AtLeastOnce).await;
        // The message, or the end of the connection.
        device.read().await;
        users.add_again(&cluster, device).await;
        assert_eq!(cluster.connect(0, sleeper()).await.payload().await, "kept", "{checks}");
    }
}

#[tokio::test]
async fn a_removal_leaves_the_messages_of_a_shared_subscription_to_the_other_members() {
    for checks in 0..CHECKS_MAX {
        let (cluster, users, mut publisher) = start().await;
        let mut removed = cluster.connect(0, of_user(clean(Version::V5, "removed"))).await;
        let mut other = cluster.connect(0, clean(Version::V5, "other")).await;
        for member in [&mut removed, &mut other] {
            member.subscribe("$share/group/t", QoS::AtLeastOnce).await;
        }
        users.remove_after(Some(checks));
        for _ in 0..2 {
            publisher.publish(publish("t", "job", QoS::AtLeastOnce, 1)).await;
        }
        users.add_again(&cluster, removed).await;
        publisher.publish(publish("t", "marker", QoS::AtLeastOnce, 1)).await;
        assert_eq!([other.payload().await, other.payload().await], ["job"; 2], "{checks}");
    }
}

#[tokio::test]
async fn a_removal_lets_no_worker_skip_a_message_of_its_stream() {
    const GROUP: &str = "$share/stream:s:group/t";
    for checks in 0..CHECKS_MAX {
        let (cluster, users, mut publisher) = start().await;
        let settings = Settings { filters: vec![TopicFilter::new("t").unwrap()], ..Settings::default() };
        let (node, tenant, name) = (&cluster.members[0].node, TenantId::default(), "s".to_owned());
        let stream = Stream { tenant, name, id: StreamId::new(1), revision: 1, stage: Stage::Open, settings };
        node.inbox.streams().define(&stream).await.unwrap();
        node.dist.add(node.dist.routes_of(&stream)).await.unwrap();
        for payload in ["first", "kept"] {
            publisher.publish(publish("t", payload, QoS::AtLeastOnce, 1)).await;
        }
        let mut removed = cluster.connect(0, of_user(clean(Version::V5, "removed"))).await;
        removed.subscribe(GROUP, QoS::AtLeastOnce).await;
        let ack = Ack::new(removed.unacknowledged().await.packet_id.unwrap(), ReasonCode::Success);
        users.remove_after(Some(checks));
        removed.send_together([Packet::PubAck(ack), Packet::PingReq]).await;
        removed.answer().await;
        users.add_again(&cluster, removed).await;
        publisher.publish(publish("t", "marker", QoS::AtLeastOnce, 1)).await;
        publisher.subscribe(GROUP, QoS::AtLeastOnce).await;
        assert_ne!(publisher.payload().await, "marker", "{checks}");
    }
}
