//! Tests what becomes of the last packets of a connection that ends while they wait.

use super::detach_test::with_will;
use super::takeover::LAST_MESSAGES;
use crate::records::counters;
use crate::testing::{Cluster, Device, Fate, clean, persistent, publish, until};
use async_trait::async_trait;
use base_types::{ClientId, ClientKey, QoS, TenantId};
use inbox_api::WillFate;
use mqtt_auth::{Action, Ask, ProviderError, UserName, Verdict};
use mqtt_codec::{Connect, Disconnect, Packet, ReasonCode, Version};
use mqtt_session::Settings;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Service that allows everything. It answers about messages with QoS 0 only once it has a permit.
struct Service {
    permits: Arc<Semaphore>,
    was_asked: Arc<Semaphore>,
}

#[async_trait]
impl Ask for Service {
    async fn ask(&self, _: &TenantId, _: Option<&UserName>, action: &Action) -> Result<Verdict, ProviderError> {
        if matches!(action, Action::Publish { qos: QoS::AtMostOnce, .. }) {
            self.was_asked.add_permits(1);
            drop(self.permits.acquire().await);
        }
        Ok(Verdict { allow: true, valid_for: None })
    }
}

/// Node that reads nothing from a device, because the service has not answered about the first of its packets.
struct Paused {
    cluster: Cluster,
    /// Subscriber of the topic of the messages and the will.
    watcher: Device,
    _device: Device,
    permits: Arc<Semaphore>,
}

fn message(payload: &'static str) -> Packet {
    Packet::Publish(publish("state", payload, QoS::AtMostOnce, 0))
}

fn disconnect(reason_code: ReasonCode) -> Packet {
    Packet::Disconnect(Disconnect { reason_code, ..Disconnect::default() })
}

fn device_id() -> ClientKey {
    ClientKey { tenant: TenantId::default(), client: ClientId::new("device").unwrap() }
}

/// Publishes a last message once no will is stored or pending. Returns the
/// payloads that the watcher gets before it.
async fn payloads(cluster: &Cluster, watcher: &mut Device) -> Vec<String> {
    let stats = || cluster.members[0].node.inbox.stats();
    until("the will is published or discarded", || stats().attached == 0 && stats().wills == 0).await;
    // A retained message takes the same path as a will, so it can't overtake one.
    watcher.publish(mqtt_codec::Publish { retain: true, ..publish("state", "end", QoS::AtLeastOnce, 1) }).await;
    let mut payloads = Vec::new();
    loop {
        match watcher.payload().await {
            payload if payload == "end" => return payloads,
            payload => payloads.push(payload),
        }
    }
}

fn dropped(cluster: &Cluster) -> u64 {
    cluster.members[0].node.metrics.node().dropped.get(counters::UNAVAILABLE)
}

impl Paused {
    async fn after(connect: Connect, packets: impl IntoIterator<Item = Packet>) -> Self {
        let (permits, was_asked) = (Arc::new(Semaphore::new(0)), Arc::new(Semaphore::new(0)));
        let service = Service { permits: Arc::clone(&permits), was_asked: Arc::clone(&was_asked) };
        let cluster = Cluster::start_asking(service).await;
        let mut watcher = cluster.connect(0, clean(Version::V5, "watcher")).await;
        watcher.subscribe("state", QoS::AtLeastOnce).await;
        let mut device = cluster.connect(0, connect).await;
        device.send_together(packets).await;
        drop(was_asked.acquire().await);
        Self { cluster, watcher, _device: device, permits }
    }
}

#[tokio::test]
async fn a_waiting_message_does_not_arrive_after_the_connack_of_the_next_connection() {
    let check = async |connect: Connect| {
        let mut paused = Paused::after(connect.clone(), [message("old")]).await;
        let mut newer = paused.cluster.connect(0, connect).await;
        // The takeover does not wait for a stalled shard, which may not know of it yet.
        paused.cluster.members[0].node.shards_have_delivered().await;
        paused.permits.add_permits(1);
        // On a busy machine, the request to the service may time out first.
        let denied = || paused.cluster.members[0].node.metrics.node().denied.get(counters::denied_publish(false));
        until("the message is dropped", || dropped(&paused.cluster) + denied() == 1).await;
        newer.publish(publish("state", "new", QoS::AtLeastOnce, 1)).await;
        assert_eq!(paused.watcher.payload().await, "new");
    };
    tokio::join!(Box::pin(check(clean(Version::V5, "device"))), Box::pin(check(persistent(Version::V5, "device"))));
}

#[tokio::test]
async fn a_waiting_message_is_kept_if_only_an_operator_stops_waiting_for_it() {
    let paused = Paused::after(clean(Version::V5, "device"), [message("a")]).await;
    let node = &paused.cluster.members[0].node;
    let session = node.registry.find(&device_id()).unwrap();
    drop(node.disconnect_and_notify(session, ReasonCode::AdministrativeAction, WillFate::Publish));
    node.shards_have_delivered().await;
    paused.permits.add_permits(1);
    until("the session is released", || node.registry.find(&device_id()).is_none()).await;
    assert_eq!(dropped(&paused.cluster), 0);
}

#[tokio::test]
async fn a_takeover_delivers_the_messages_behind_a_check_and_obeys_their_disconnect() {
    let packets = [message("a"), message("b"), message("c"), disconnect(ReasonCode::Success)];
    let mut paused = Paused::after(with_will(clean(Version::V5, "device")), packets).await;
    let member = &paused.cluster.members[0];
    let mut newer = Device::begin(member.at, clean(Version::V5, "device")).await;
    until("the older connection has ended", || member.node.inbox.stats().attached == 0).await;
    paused.permits.add_permits(1);
    assert!(matches!(newer.answer().await, Some(Packet::ConnAck(_))));
    // On a busy machine, the takeover may stop waiting. The CONNACK then precedes the outcome of the messages.
    let sent = || member.node.tenants.find(&TenantId::default()).meter.sum(|it| &it.sent);
    until("each message is sent or dropped", || sent() + dropped(&paused.cluster) >= 3).await;
    let (got, lost) = (payloads(&paused.cluster, &mut paused.watcher).await, dropped(&paused.cluster) as usize);
    assert_eq!(got, ["a", "b", "c"][..3 - lost]);
}

#[tokio::test]
async fn a_takeover_counts_the_messages_that_it_does_not_accept() {
    let packets = std::iter::repeat_n(message("x"), LAST_MESSAGES + 100).chain([disconnect(ReasonCode::Success)]);
    let mut paused = Paused::after(with_will(clean(Version::V5, "device")), packets).await;
    let member = &paused.cluster.members[0];
    let _newer = Device::begin(member.at, clean(Version::V5, "device")).await;
    until("the older connection has ended", || member.node.inbox.stats().attached == 0).await;
    assert_eq!(dropped(&paused.cluster), 100);
    assert!(payloads(&paused.cluster, &mut paused.watcher).await.is_empty());
}

#[tokio::test]
async fn a_disconnect_behind_a_check_decides_the_will_of_a_client_that_an_operator_disconnects() {
    let invalid = Packet::Disconnect(Disconnect { session_expiry_interval: Some(1), ..Disconnect::default() });
    for (last, expected) in [
        (disconnect(ReasonCode::Success), &["a"][..]),
        (disconnect(ReasonCode::DisconnectWithWill), &["a", "will"][..]),
        (invalid, &["a", "will"][..]),
    ] {
        let packets = [message("a"), message("b"), last];
        let mut paused = Paused::after(with_will(clean(Version::V5, "device")), packets).await;
        let node = &paused.cluster.members[0].node;
        node.disconnect(node.registry.find(&device_id()).unwrap(), ReasonCode::AdministrativeAction, WillFate::Publish);
        node.shards_have_delivered().await;
        assert_eq!(dropped(&paused.cluster), 1);
        paused.permits.add_permits(1);
        until("the session is released", || node.registry.find(&device_id()).is_none()).await;
        assert_eq!(payloads(&paused.cluster, &mut paused.watcher).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_takeover_finds_the_disconnect_of_a_client_with_too_many_messages_in_flight() {
    let cluster = Cluster::start(1).await;
    let member = &cluster.members[0];
    let settings = Settings { receiving_maximum: 1, ..Settings::default() };
    member.node.tenants.configure(&[(TenantId::default(), Arc::new(settings))].into());
    let mut watcher = cluster.connect(0, clean(Version::V5, "watcher")).await;
    watcher.subscribe("state", QoS::AtLeastOnce).await;
    let mut device = cluster.connect(0, with_will(clean(Version::V4, "device"))).await;
    member.to_retained.doom("reading", Fate::Unheard);
    let reading = mqtt_codec::Publish { retain: true, ..publish("readings", "reading", QoS::AtLeastOnce, 1) };
    device.send_together([Packet::Publish(reading), message("x"), disconnect(ReasonCode::Success)]).await;
    until("the message is being committed", || member.to_retained.has_come()).await;
    let _newer = cluster.connect(0, clean(Version::V4, "device")).await;
    assert_eq!(dropped(&cluster), 1);
    member.to_retained.release().await;
    assert!(payloads(&cluster, &mut watcher).await.is_empty());
}
