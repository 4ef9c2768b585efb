//! Tests who gets a message, for each kind of publisher.

use crate::operators::messages;
use base_types::{PacketId, QoS, RetainHandling, TenantId, TopicName};
use bytes::Bytes;
use hermod_data_path::testing::{Cluster, Device, clean, persistent, publish};
use management::model;
use mqtt_auth::{Access, AccessConfig};
use mqtt_codec::{Connect, Packet, Publish, Subscribe, SubscribeFilter, Version, Will};
use retain_store::RetainConfig;
use std::collections::BTreeSet;

/// Access rules that hide the topic `t/1` from some clients.
const RULES: &str = "
rules:
  - {deny: subscribe, clients: denied*, topics: t/1}
  - {allow: all, topics: '#'}
";

/// Messages to the topic `t/1`, each named after its publisher.
const ALL: [&str; 6] = ["QoS 0", "QoS 1", "QoS 2", "retained", "will", "operator"];

async fn subscribe_without_own(device: &mut Device) {
    let filter = SubscribeFilter {
        filter: "t/#".into(),
        qos: QoS::AtLeastOnce,
        no_local: true,
        retain_as_published: false,
        retain_handling: RetainHandling::Send,
    };
    let (subscription_identifier, user_properties) = Default::default();
    let subscribe =
        Subscribe { packet_id: PacketId::MIN, subscription_identifier, user_properties, filters: vec![filter] };
    device.send(Packet::Subscribe(subscribe)).await;
    assert!(matches!(device.answer().await, Some(Packet::SubAck(_))));
}

fn operators(topic: &str, payload: &str) -> model::Publish {
    serde_json::from_value(serde_json::json!({ "topic": topic, "payload": payload, "qos": 1 })).unwrap()
}

/// Publishes [`ALL`]. `publisher` has a persistent session.
async fn publish_all(cluster: &Cluster, publisher: &mut Device) {
    for (id, (payload, qos)) in
        (0..).zip([("QoS 0", QoS::AtMostOnce), ("QoS 1", QoS::AtLeastOnce), ("QoS 2", QoS::ExactlyOnce)])
    {
        let message = publish("t/1", payload, qos, id);
        match qos {
            QoS::AtMostOnce => publisher.send(Packet::Publish(message)).await,
            _ => drop(publisher.publish(message).await.unwrap()),
        }
    }
    let retained = Publish { retain: true, ..publish("t/1", "retained", QoS::AtLeastOnce, 3) };
    assert!(matches!(publisher.publish(retained).await, Some(Packet::PubAck(_))));
    let will = Will {
        topic: TopicName::new("t/1").unwrap(),
        payload: "will".into(),
        qos: QoS::AtLeastOnce,
        retain: false,
        delay_interval: 0,
        message_expiry_interval: None,
        forwarded: Bytes::new(),
        payload_is_utf8: false,
    };
    drop(cluster.connect(0, Connect { will: Some(will), ..clean(Version::V5, "gone") }).await);
    assert!(
        messages::publish(&cluster.members[0].node, &TenantId::default(), operators("t/1", "operator"), || Ok(()))
            .await
            .unwrap()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_wills_and_operators_reach_the_same_receivers() {
    let rules = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(rules.path(), RULES).unwrap();
    let access = AccessConfig { acl_file: Some(rules.path().to_owned()), ..AccessConfig::default() };
    let access = Access::open(access).unwrap();
    let cluster = Cluster::start_with(2, RetainConfig::default(), access).await;
    let others_than_own = ["will", "operator"];
    let without_qos_0 = ["QoS 1", "QoS 2", "retained", "will", "operator"];
    // Each receiver with its node, its topic filter, and the messages that it gets.
    let table: [(Connect, usize, &'static str, &[&str]); 8] = [
        (clean(Version::V5, "live here"), 0, "t/#", &ALL),
        (clean(Version::V5, "live there"), 1, "t/#", &ALL),
        (persistent(Version::V5, "stored here"), 0, "t/#", &ALL),
        (persistent(Version::V5, "stored there"), 1, "t/#", &ALL),
        (persistent(Version::V5, "asleep"), 1, "t/#", &without_qos_0),
        (clean(Version::V5, "denied here"), 0, "t/#", &[]),
        (persistent(Version::V5, "denied there"), 1, "t/#", &[]),
        (clean(Version::V5, "elsewhere"), 0, "t/end", &[]),
    ];
    let mut publisher = cluster.connect(0, persistent(Version::V5, "publisher")).await;
    subscribe_without_own(&mut publisher).await;
    let mut members = Vec::new();
    for (connect, node) in [(clean(Version::V5, "member a"), 0), (persistent(Version::V5, "member b"), 1)] {
        let mut member = cluster.connect(node, connect).await;
        member.subscribe("$share/group/t/1", QoS::AtLeastOnce).await;
        members.push(member);
    }
    let mut receivers = Vec::new();
    for (connect, node, filter, expected) in table {
        let name = connect.client_id.to_string();
        let mut device = cluster.connect(node, connect.clone()).await;
        device.subscribe(filter, QoS::AtLeastOnce).await;
        let device = if name == "asleep" { None } else { Some(device) };
        receivers.push((name, connect, node, device, expected));
    }

    publish_all(&cluster, &mut publisher).await;
    let mut got = Vec::new();
    for (name, connect, node, device, expected) in receivers {
        let mut device = match device {
            Some(device) => device,
            None => cluster.connect(node, connect).await,
        };
        got.push((read(&mut device, expected.len()).await, expected, name, device));
    }
    let own = read(&mut publisher, others_than_own.len()).await;
    assert_eq!(own, BTreeSet::from(others_than_own.map(str::to_owned)), "a subscription with No Local");
    // A last message shows that nobody got more than expected.
    assert!(
        messages::publish(&cluster.members[0].node, &TenantId::default(), operators("t/end", "end"), || Ok(()))
            .await
            .unwrap()
    );
    for (got, expected, name, mut device) in got {
        assert_eq!(got, expected.iter().map(|text| (*text).to_owned()).collect(), "{name}");
        assert_eq!(device.payload().await, "end", "{name}");
    }
    assert_eq!(publisher.payload().await, "end");
    let of_group = read_from_both(members).await;
    assert_eq!(of_group, ALL.map(str::to_owned).into_iter().collect(), "one member gets each message");
}

/// Reads `count` messages, and returns their payloads.
async fn read(device: &mut Device, count: usize) -> BTreeSet<String> {
    let mut payloads = BTreeSet::new();
    for _ in 0..count {
        payloads.insert(device.payload().await);
    }
    payloads
}

/// Reads from two members of a shared subscription until they have got as many messages as were published.
async fn read_from_both(members: Vec<Device>) -> BTreeSet<String> {
    let (sender, mut payloads) = tokio::sync::mpsc::channel(ALL.len());
    for mut member in members {
        let sender = sender.clone();
        tokio::spawn(async move {
            while let Some(message) = member.next_message().await {
                let payload = String::from_utf8(message.payload.to_vec()).unwrap();
                if sender.send(payload).await.is_err() {
                    return;
                }
            }
        });
    }
    let mut all = BTreeSet::new();
    for _ in ALL {
        all.insert(payloads.recv().await.unwrap());
    }
    all
}

#[tokio::test]
async fn each_message_of_a_read_has_its_own_receivers() {
    let cluster = Cluster::start(1).await;
    let mut reader = cluster.connect(0, clean(Version::V5, "reader")).await;
    reader.subscribe("a", QoS::AtLeastOnce).await;
    let mut members = Vec::new();
    for name in ["first", "second"] {
        let mut member = cluster.connect(0, clean(Version::V5, name)).await;
        member.subscribe("$share/group/b", QoS::AtMostOnce).await;
        members.push(member);
    }
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    let message = |topic, payload, qos: QoS| Packet::Publish(publish(topic, payload, qos, qos as u16));
    let (qos_0, qos_1) = (QoS::AtMostOnce, QoS::AtLeastOnce);
    let sent = [("a", "1", qos_0), ("a", "2", qos_0), ("a", "3", qos_1), ("b", "4", qos_0), ("b", "5", qos_0)];
    publisher.send_together(sent.map(|(topic, payload, qos)| message(topic, payload, qos))).await;
    publisher.send(message("a", "6", qos_0)).await;
    for (payload, qos) in [("1", qos_0), ("2", qos_0), ("3", qos_1), ("6", qos_0)] {
        let next = reader.next_message().await.unwrap();
        assert_eq!((&*next.payload, next.qos), (payload.as_bytes(), qos));
    }
    let taken = [members[0].payload().await, members[1].payload().await];
    assert_eq!(BTreeSet::from(taken), BTreeSet::from(["4".to_owned(), "5".to_owned()]), "the members take turns");
}

#[tokio::test]
async fn an_operator_cannot_forge_events_or_statistics() {
    let (cluster, tenant) = (Cluster::start(1).await, TenantId::default());
    let node = &cluster.members[0].node;
    for (topic, is_allowed) in [("$SYS/events/changed", false), ("$SYS/broker/uptime", false), ("$SYS/site", true)] {
        let published = messages::publish(node, &tenant, operators(topic, "x"), || Ok(())).await;
        let retained = messages::retain(node, &tenant, operators(topic, "x"), false, || Ok(())).await;
        assert_eq!([published.is_ok(), retained.is_ok()], [is_allowed; 2], "{topic}");
    }
}
