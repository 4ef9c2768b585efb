//! Tests what becomes of the last packets of a connection that ends while they wait.

use crate::records::counters;
use crate::testing::{Cluster, Device, clean, persistent, publish, until};
use async_trait::async_trait;
use base_types::{QoS, TenantId};
use mqtt_auth::{Action, Ask, ProviderError, UserName, Verdict};
use mqtt_codec::{Connect, Packet, Version};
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
        paused.permits.add_permits(1);
        until("the message is dropped", || dropped(&paused.cluster) == 1).await;
        newer.publish(publish("state", "new", QoS::AtLeastOnce, 1)).await;
        assert_eq!(paused.watcher.payload().await, "new");
    };
    tokio::join!(check(clean(Version::V5, "device")), check(persistent(Version::V5, "device")));
}
