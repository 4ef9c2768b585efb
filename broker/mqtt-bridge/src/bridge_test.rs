//! Tests of a whole bridge between two brokers that the tests play.

use super::*;
use base_types::{PacketId, TopicName};
use mqtt_client::testing::{Peer, listener, message};
use mqtt_codec::{Ack, Disconnect, Packet, Publish, SubAck};
use tokio::net::TcpListener;

/// Runs a bridge with these topics until `brokers` has ended, which gets the local and the remote listener.
async fn with_bridge(topics: &str, brokers: impl AsyncFnOnce(&TcpListener, &TcpListener)) {
    let ((hall, local), (centre, remote)) = (listener().await, listener().await);
    let text = format!(
        "{{name: a, local: {{url: 'mqtt://127.0.0.1:{local}'}}, remote: {{url: 'mqtt://127.0.0.1:{remote}'}}, \
         topics: [{topics}]}}"
    );
    tokio::select! {
        ended = Bridge::between(BridgeFile::parse(&text).unwrap(), drop).run(Box::pin(std::future::pending())) => panic!("the bridge has ended: {ended:?}"),
        () = brokers(&hall, &centre) => {}
    }
}

async fn greeted(listener: &TcpListener) -> Peer {
    let mut peer = Peer::accept(listener).await;
    peer.greet(ConnAck::default()).await;
    peer
}

/// Grants the next SUBSCRIBE, and returns the number of its filters.
async fn grant(peer: &mut Peer) -> usize {
    let Some(Packet::Subscribe(subscribe)) = peer.next().await else { panic!("no SUBSCRIBE") };
    let reason_codes = vec![ReasonCode::GrantedQoS1; subscribe.filters.len()];
    peer.say(Packet::SubAck(SubAck { packet_id: subscribe.packet_id, reason_codes, properties: Default::default() }))
        .await;
    subscribe.filters.len()
}

async fn passed(peer: &mut Peer) -> Publish {
    let Some(Packet::Publish(passed)) = peer.next().await else { panic!("no message has passed") };
    passed
}

fn disconnect(reason_code: ReasonCode) -> Packet {
    Packet::Disconnect(Disconnect { reason_code, ..Disconnect::default() })
}

#[tokio::test]
async fn a_broker_that_ends_the_connection_because_of_a_topic_does_so_only_once() {
    with_bridge("{topic: '#'}", async |hall, centre| {
        // The connections to the local broker stay open until the bridge ends them.
        let mut open = Vec::new();
        for wanted in [QoS::AtMostOnce, QoS::AtLeastOnce] {
            let (mut there, mut here) = (greeted(centre).await, greeted(hall).await);
            grant(&mut here).await;
            here.say(Packet::Publish(message(QoS::AtMostOnce, None))).await;
            // The broker would answer the message with QoS 1 by a PUBACK that refuses it.
            assert_eq!(passed(&mut there).await.qos, wanted);
            there.say(disconnect(ReasonCode::TopicNameInvalid)).await;
            open.push(here);
        }
    })
    .await;
}

#[tokio::test]
async fn a_broker_with_mqtt_3_1_1_gets_at_most_eight_filters_at_once() {
    let topics: String = (0..9).map(|number| format!("{{topic: t{number}, direction: in}},")).collect();
    with_bridge(&topics, async |hall, centre| {
        for wanted in [(Version::V5, false), (Version::V4, true)] {
            let mut there = Peer::accept(centre).await;
            let Some(Packet::Connect(connect)) = there.next().await else { panic!("no CONNECT") };
            assert_eq!((connect.version, connect.is_bridge), wanted);
            there.say_bytes(&[0x20, 2, 0, 1]).await;
        }
        let (mut there, mut here) = (greeted(centre).await, greeted(hall).await);
        assert_eq!([grant(&mut there).await, grant(&mut there).await], [8, 1]);
        let topic = Some(TopicName::new("t8").unwrap());
        there.say(Packet::Publish(Publish { topic: topic.clone(), ..message(QoS::AtMostOnce, None) })).await;
        assert_eq!(passed(&mut here).await.topic, topic);
    })
    .await;
}

#[tokio::test]
async fn a_message_that_ends_the_connection_again_is_left_out() {
    with_bridge("{topic: '#'}", async |hall, centre| {
        let id = |number| PacketId::new(number).unwrap();
        let mut open = Vec::new();
        loop {
            let (mut there, mut here) = (greeted(centre).await, greeted(hall).await);
            grant(&mut here).await;
            for (number, payload) in [(1, "denied"), (2, "too large"), (3, "fine")] {
                let message = Publish { payload: payload.into(), ..message(QoS::AtLeastOnce, Some(id(number))) };
                here.say(Packet::Publish(message)).await;
            }
            let first = passed(&mut there).await;
            if first.payload == "denied" {
                there.say(disconnect(ReasonCode::NotAuthorized)).await;
                open.extend([there, here]);
                continue;
            }
            // Mosquitto sends the code 0x95, which MQTT 5.0 does not allow in PUBACK.
            let [high, low] = first.packet_id.unwrap().get().to_be_bytes();
            there.say_bytes(&[0x40, 3, high, low, 0x95]).await;
            assert_eq!(passed(&mut there).await.payload, "fine");
            for number in [1, 2] {
                assert_eq!(here.next().await, Some(Packet::PubAck(Ack::new(id(number), ReasonCode::Success))));
            }
            return assert_eq!(open.len(), 4, "the bridge has lost two connections");
        }
    })
    .await;
}

/// Before MQTT 5.0, each SUBSCRIBE brings the retained messages, which may be older than those that wait.
#[tokio::test]
async fn a_bridge_that_resumes_an_old_session_passes_waiting_messages_on_before_it_subscribes() {
    with_bridge("{topic: a, direction: both}", async |hall, centre| {
        let mut refusing = Peer::accept(centre).await;
        refusing.next().await;
        refusing.say_bytes(&[0x20, 2, 0, 1]).await;
        let mut remote = Peer::accept(centre).await;
        remote.greet(ConnAck { session_present: true, ..ConnAck::default() }).await;
        let mut local = greeted(hall).await;
        local.say(Packet::Publish(message(QoS::AtLeastOnce, Some(PacketId::MIN)))).await;
        grant(&mut local).await;
        let Some(Packet::Publish(Publish { packet_id: Some(id), .. })) = remote.next().await else {
            panic!("the waiting message must come first")
        };
        remote.say(Packet::PubAck(Ack::new(id, ReasonCode::Success))).await;
        assert_eq!(grant(&mut remote).await, 1);
    })
    .await;
}
