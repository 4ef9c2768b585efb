//! Tests of bans and ACL rules that change while clients have sessions.

use crate::testing::{Cluster, clean, persistent, publish};
use base_types::{QoS, TenantId, WallMs};
use management::model::BanKind;
use mqtt_auth::ClusterRules;
use mqtt_codec::{Packet, Version};

/// Replaces the ACL rules without making the shards check their clients.
fn set_rules(cluster: &Cluster, rules: &str) {
    cluster.members[0].node.access.set_cluster_rules(ClusterRules::parse(rules).unwrap());
}

#[tokio::test]
async fn a_banned_session_keeps_queuing_under_mosquitto_rules() {
    let cluster = Cluster::start(1).await;
    set_rules(&cluster, "topic readwrite t");
    let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
    device.subscribe("t", QoS::AtLeastOnce).await;
    device.send(Packet::Disconnect(Default::default())).await;
    device.closed().await;
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    for (end, payload) in [(Some(WallMs(u64::MAX)), "during"), (None, "after")] {
        cluster.members[0].node.bans.set(&TenantId::default(), BanKind::Client, "device", end);
        publisher.publish(publish("t", payload, QoS::AtLeastOnce, 1)).await;
    }
    assert_eq!(cluster.connect(0, persistent(Version::V5, "device")).await.payload().await, "during");
}
