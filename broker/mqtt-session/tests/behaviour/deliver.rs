//! Tests of messages to a client whose session is not stored.

use crate::rig::*;
use base_types::{Message, QoS, TopicName, WallMs};
use inbox_api::FullPolicy;
use mqtt_codec::{Ack, Packet, ReasonCode, Version};
use mqtt_session::{Action, Delivery, DropReason, Event, Settings};
use std::num::{NonZeroU16, NonZeroU32};
use std::sync::Arc;
use std::time::Duration;

fn deliver(rig: &mut Rig, qos: QoS, text: &str) -> Vec<Action> {
    rig.event(Event::Deliver(delivery(qos, text)))
}

fn receive_maximum(max: u16) -> Rig {
    Rig::transient_with(Version::V5, Settings::default(), |connect| {
        connect.properties.receive_maximum = NonZeroU16::new(max);
    })
}

fn text(text: &str, packet_id: u16) -> (String, Option<u16>, bool) {
    (text.to_owned(), NonZeroU16::new(packet_id).map(NonZeroU16::get), false)
}

#[test]
fn qos_0_waits_behind_messages_of_its_topic_alone() {
    let mut rig = receive_maximum(1);
    deliver(&mut rig, QoS::AtLeastOnce, "1");
    assert!(deliver(&mut rig, QoS::AtLeastOnce, "2").is_empty());
    assert!(deliver(&mut rig, QoS::AtMostOnce, "newest").is_empty());
    let mut other = delivery(QoS::AtMostOnce, "other");
    Arc::make_mut(&mut other.message).topic = TopicName::new("other").unwrap();
    assert_eq!(delivered(&rig.event(Event::Deliver(other))), [text("other", 0)]);
    assert_eq!(delivered(&rig.packet(Packet::PubAck(ack(1)))), [text("2", 2), text("newest", 0)]);
    assert_eq!(delivered(&deliver(&mut rig, QoS::AtMostOnce, "later")), [text("later", 0)]);
}

/// Receive Maximum limits the messages in flight [MQTT-3.3.4-9]. Corresponds to Paho's
/// `client_test5.test_flow_control1`.
#[test]
fn no_more_is_in_flight_than_the_client_takes() {
    let mut rig = receive_maximum(2);
    assert_eq!(delivered(&deliver(&mut rig, QoS::AtLeastOnce, "1")), [text("1", 1)]);
    assert_eq!(delivered(&deliver(&mut rig, QoS::ExactlyOnce, "2")), [text("2", 2)]);
    assert!(deliver(&mut rig, QoS::AtLeastOnce, "3").is_empty());
    assert!(deliver(&mut rig, QoS::AtLeastOnce, "4").is_empty());
    assert_eq!(delivered(&rig.packet(Packet::PubAck(ack(1)))), [text("3", 3)]);
    let out = rig.packet(Packet::PubRec(ack(2)));
    assert_eq!(sent(&out), [Packet::PubRel(ack(2))]);
    assert!(delivered(&out).is_empty(), "an exchange ends with PUBCOMP");
    assert_eq!(delivered(&rig.packet(Packet::PubComp(ack(2)))), [text("4", 4)]);
}

/// Mosquitto acknowledges and discards QoS 2 messages from a bridge if more than 20 are in flight.
#[test]
fn a_bridge_of_mosquitto_gets_as_many_messages_at_once_as_it_can_process() {
    let mut rig = Rig::transient_with(Version::V4, Settings::default(), |connect| connect.is_bridge = true);
    let sent = (0..50).map(|_| delivered(&deliver(&mut rig, QoS::ExactlyOnce, "m")).len()).sum::<usize>();
    assert_eq!(sent, 20);
}

#[test]
fn a_message_with_a_control_character_in_its_topic_is_not_delivered() {
    let mut rig = Rig::transient(Version::V4);
    let mut stored = delivery(QoS::AtMostOnce, "m");
    Arc::make_mut(&mut stored.message).topic = TopicName::new("a\n").unwrap();
    let out = rig.event(Event::Deliver(stored));
    assert!(matches!(out[..], [Action::Dropped { cause: DropReason::TopicInvalid, count: 1 }]), "{out:?}");
}

#[test]
fn an_error_in_pubrec_ends_the_exchange() {
    let mut rig = receive_maximum(1);
    deliver(&mut rig, QoS::ExactlyOnce, "1");
    assert!(deliver(&mut rig, QoS::ExactlyOnce, "2").is_empty());
    let out = rig.packet(Packet::PubRec(Ack::new(id(1), ReasonCode::QuotaExceeded)));
    assert_eq!((sent(&out), delivered(&out)), (vec![], vec![text("2", 2)]));
}

#[test]
fn acknowledgements_of_what_is_not_in_flight_are_answered_as_the_specification_says() {
    let mut rig = Rig::transient(Version::V5);
    assert!(rig.packet(Packet::PubAck(ack(9))).is_empty());
    assert!(rig.packet(Packet::PubComp(ack(9))).is_empty());
    let not_found = Ack::new(id(9), ReasonCode::PacketIdentifierNotFound);
    assert_eq!(sent(&rig.packet(Packet::PubRec(ack(9)))), [Packet::PubRel(not_found)]);
}

#[test]
fn an_acknowledgement_of_the_wrong_kind_is_a_protocol_error() {
    type Wrong = (QoS, fn(Ack) -> Packet);
    let wrong: [Wrong; 4] = [
        (QoS::AtLeastOnce, Packet::PubRec),
        (QoS::AtLeastOnce, Packet::PubComp),
        (QoS::ExactlyOnce, Packet::PubAck),
        (QoS::ExactlyOnce, Packet::PubComp),
    ];
    for (qos, packet) in wrong {
        let mut rig = Rig::transient(Version::V5);
        deliver(&mut rig, qos, "1");
        assert_eq!(closed(&rig.packet(packet(ack(1)))).0, Some(ReasonCode::ProtocolError));
    }
}

#[test]
fn a_full_queue_drops_by_its_policy_and_says_so() {
    for (policy, kept) in
        [(FullPolicy::DropOldest, ["3", "4"]), (FullPolicy::DropNewest, ["2", "3"]), (FullPolicy::Reject, ["2", "3"])]
    {
        let settings =
            Settings { sending_maximum: 1, session_inbox_size: 2, session_inbox_full: policy, ..Settings::default() };
        let mut rig = Rig::transient_with(Version::V4, settings, |_| {});
        for n in ["1", "2", "3"] {
            deliver(&mut rig, QoS::AtLeastOnce, n);
        }
        let out = deliver(&mut rig, QoS::AtLeastOnce, "4");
        assert!(matches!(out[..], [Action::Dropped { cause: DropReason::QueueFull, count: 1 }]), "{policy:?} {out:?}");
        for (at, want) in (1..).zip(kept) {
            assert_eq!(delivered(&rig.packet(Packet::PubAck(ack(at)))), [text(want, at + 1)], "{policy:?}");
        }
    }
}

#[test]
fn a_queue_is_bounded_in_bytes_too() {
    let settings = Settings { sending_maximum: 1, session_inbox_bytes: 20, ..Settings::default() };
    let mut rig = Rig::transient_with(Version::V4, settings, |_| {});
    deliver(&mut rig, QoS::AtLeastOnce, "1");
    assert!(deliver(&mut rig, QoS::AtLeastOnce, &"x".repeat(1000)).is_empty(), "a single large message fits");
    let out = deliver(&mut rig, QoS::AtLeastOnce, "3");
    assert!(matches!(out[..], [Action::Dropped { count: 1, .. }]), "{out:?}");
    assert!(deliver(&mut rig, QoS::AtLeastOnce, "4").is_empty());
}

#[test]
fn what_waits_when_the_session_ends_is_counted() {
    let mut rig = receive_maximum(1);
    for n in ["1", "2", "3"] {
        deliver(&mut rig, QoS::AtLeastOnce, n);
    }
    let out = rig.event(Event::TransportClosed);
    assert!(matches!(out[0], Action::Dropped { cause: DropReason::SessionEnded, count: 2 }), "{out:?}");
}

fn expiring(qos: QoS, at: u64) -> Delivery {
    let message = Message { expires_at: Some(WallMs(at)), ..(*message("soon")).clone() };
    Delivery { message: Arc::new(message), qos, retain: false, subscription_identifiers: Vec::new() }
}

/// The server must not deliver an expired message [MQTT-3.3.2-5].
#[test]
fn an_expired_message_is_not_sent() {
    let mut rig = receive_maximum(1);
    let expired = |out: &[Action]| matches!(out, [Action::Dropped { cause: DropReason::Expired, count: 1 }]);
    assert!(expired(&rig.event(Event::Deliver(expiring(QoS::AtMostOnce, 1_000_000)))));
    deliver(&mut rig, QoS::AtLeastOnce, "1");
    assert!(rig.event(Event::Deliver(expiring(QoS::AtLeastOnce, 1_001_000))).is_empty());
    deliver(&mut rig, QoS::AtLeastOnce, "3");
    rig.pass(Duration::from_secs(1));
    let out = rig.packet(Packet::PubAck(ack(1)));
    assert!(expired(&out[..1]), "{out:?}");
    assert_eq!(delivered(&out), [text("3", 2)]);
}

/// A message above the client's Maximum Packet Size is dropped [MQTT-3.1.2-24], [MQTT-3.1.2-25]. Corresponds to Paho's
/// `client_test5.test_maximum_packet_size`.
#[test]
fn a_message_that_is_larger_than_the_client_takes_is_dropped_and_the_rest_goes_on() {
    let mut rig = Rig::transient_with(Version::V5, Settings::default(), |connect| {
        connect.properties.maximum_packet_size = NonZeroU32::new(64);
    });
    // The packet needs 1 + 1 bytes for the fixed header, 2 + 3 for the topic, 2 for the packet identifier and 1 for the
    // property length. This leaves 54 bytes for the payload.
    assert_eq!(delivered(&deliver(&mut rig, QoS::AtLeastOnce, &"x".repeat(54))).len(), 1);
    let out = deliver(&mut rig, QoS::AtLeastOnce, &"x".repeat(55));
    assert!(matches!(out[..], [Action::Dropped { cause: DropReason::PacketTooLarge, count: 1 }]), "{out:?}");
    assert_eq!(delivered(&deliver(&mut rig, QoS::AtMostOnce, &"x".repeat(56))).len(), 1);
}

fn on_topic(rig: &mut Rig, name: &str, payload: usize) -> Option<(u16, bool)> {
    let message = Message { topic: topic(name), ..(*message(&"x".repeat(payload))).clone() };
    let delivery = Delivery {
        message: Arc::new(message),
        qos: QoS::AtMostOnce,
        retain: false,
        subscription_identifiers: Vec::new(),
    };
    match &rig.event(Event::Deliver(delivery))[..] {
        [Action::Deliver { alias, .. }] => alias.map(|alias| (alias.alias.get(), alias.known)),
        other => panic!("{other:?}"),
    }
}

/// Topic aliases are specified in 5.0 §3.3.2.3.4. Corresponds to Paho's `client_test5.test_server_topic_alias`.
#[test]
fn the_first_topics_get_the_aliases_that_the_client_takes() {
    let mut rig = Rig::transient_with(Version::V5, Settings::default(), |connect| {
        connect.properties.topic_alias_maximum = Some(2);
    });
    assert_eq!(on_topic(&mut rig, "one", 1), Some((1, false)));
    assert_eq!(on_topic(&mut rig, "one", 1), Some((1, true)));
    assert_eq!(on_topic(&mut rig, "two", 1), Some((2, false)));
    assert_eq!(on_topic(&mut rig, "three", 1), None);
    assert_eq!(on_topic(&mut rig, "two", 1), Some((2, true)));

    let mut rig = Rig::transient(Version::V5);
    assert_eq!(on_topic(&mut rig, "one", 1), None);
}

#[test]
fn an_alias_never_makes_a_message_too_large() {
    let mut rig = Rig::transient_with(Version::V5, Settings::default(), |connect| {
        connect.properties.topic_alias_maximum = Some(2);
        connect.properties.maximum_packet_size = NonZeroU32::new(64);
    });
    // The packet needs 1 + 1 bytes for the fixed header, 2 + 3 for the topic and 1 for the property length. This leaves
    // 56 bytes for the payload, of which an alias takes three.
    assert_eq!(on_topic(&mut rig, "one", 56), None);
    assert_eq!(on_topic(&mut rig, "one", 53), Some((1, false)));
    assert_eq!(on_topic(&mut rig, "one", 56), Some((1, true)));
    // This topic is shorter than its alias.
    assert_eq!(on_topic(&mut rig, "t", 1), Some((2, false)));
    assert_eq!(on_topic(&mut rig, "t", 58), None);
}
