//! Tests of PUBLISH from the client: order of acknowledgements, exactly-once delivery, limits and topic aliases.

use crate::rig::*;
use base_types::{QoS, WallMs};
use bytes::Bytes;
use mqtt_codec::{Ack, Connect, Packet, ReasonCode, ReasonProperties, Version};
use mqtt_session::{Action, CloseReason, DISK_IS_FULL, Event, NOBODY_GETS_IT, OpId, PublishOutcome, Retry, Settings};
use std::num::NonZeroU16;
use std::time::Duration;

fn op_of(out: &[Action]) -> OpId {
    match out {
        [Action::Publish { op: Some(op), .. }] => *op,
        other => panic!("no PUBLISH but {other:?}"),
    }
}

fn done(rig: &mut Rig, op: OpId, outcome: PublishOutcome) -> Vec<Packet> {
    sent(&rig.event(Event::PublishDone(op, outcome)))
}

const ACCEPTED: PublishOutcome = PublishOutcome::Accepted { receivers: 1 };

#[test]
fn a_message_is_passed_on_with_everything_that_belongs_to_it() {
    let mut rig = Rig::transient(Version::V5);
    let mut packet = publish(QoS::AtMostOnce, 0);
    packet.retain = true;
    packet.message_expiry_interval = Some(5);
    packet.forwarded = Bytes::from_static(&[1, 1]);
    let out = rig.packet(Packet::Publish(packet));
    let [Action::Publish { op: None, message, inbound: None }] = &out[..] else { panic!("{out:?}") };
    assert_eq!(message.topic, topic("a/b"));
    assert_eq!((message.qos, message.retain), (QoS::AtMostOnce, true));
    assert_eq!(message.expires_at, Some(WallMs(1_005_000)));
    assert_eq!(&message.properties[..], [1, 1]);
    assert_eq!(message.publisher.as_ref(), rig.session.client_id());
}

/// Acknowledgements must follow the order of the PUBLISHes [MQTT-4.6.0-2], [MQTT-4.6.0-3].
#[test]
fn acknowledgements_leave_in_the_order_of_the_publishes() {
    let mut rig = Rig::transient(Version::V4);
    let ops: Vec<_> = [(QoS::AtLeastOnce, 7), (QoS::ExactlyOnce, 8), (QoS::AtLeastOnce, 9)]
        .map(|(qos, n)| op_of(&rig.packet(Packet::Publish(publish(qos, n)))))
        .to_vec();
    assert_eq!(done(&mut rig, ops[2], ACCEPTED), []);
    assert_eq!(done(&mut rig, ops[1], ACCEPTED), []);
    assert_eq!(
        done(&mut rig, ops[0], ACCEPTED),
        [Packet::PubAck(ack(7)), Packet::PubRec(ack(8)), Packet::PubAck(ack(9))]
    );
    assert_eq!(done(&mut rig, ops[0], ACCEPTED), [], "a repeated answer has no effect");
}

#[test]
fn a_refused_or_failed_publish_is_told_as_the_version_lets_it() {
    let refused = PublishOutcome::Refused(ReasonCode::NotAuthorized);
    let no_space = PublishOutcome::Failed(ReasonCode::QuotaExceeded);
    let nobody = PublishOutcome::Accepted { receivers: 0 };
    let error = |code| Some(Packet::PubAck(Ack::new(id(1), code)));
    for (version, outcome, want) in [
        (Version::V5, refused, error(ReasonCode::NotAuthorized)),
        (Version::V5, nobody, error(ReasonCode::NoMatchingSubscribers)),
        // A 3.1.1 client gets a normal acknowledgement for a refused message (3.1.1 §3.3.5.2).
        (Version::V4, refused, error(ReasonCode::Success)),
        (Version::V4, nobody, error(ReasonCode::Success)),
        (Version::V4, no_space, None),
    ] {
        let mut rig = Rig::transient(version);
        let op = op_of(&rig.packet(Packet::Publish(publish(QoS::AtLeastOnce, 1))));
        assert_eq!(done(&mut rig, op, outcome), Vec::from_iter(want), "{version:?} {outcome:?}");
    }
}

/// A client sends unacknowledged messages again only when it connects again (§4.4), and takes an error in PUBACK as
/// final.
#[test]
fn a_failed_publish_ends_the_connection() {
    let versions = [Version::V3, Version::V4, Version::V5];
    for (version, qos) in versions.into_iter().flat_map(|it| [(it, QoS::AtLeastOnce), (it, QoS::ExactlyOnce)]) {
        let mut rig = Rig::transient(version);
        let first = op_of(&rig.packet(Packet::Publish(publish(qos, 1))));
        let second = op_of(&rig.packet(Packet::Publish(publish(qos, 2))));
        let out = rig.event(Event::PublishDone(first, PublishOutcome::Failed(ReasonCode::ServerBusy)));
        assert_eq!(closed(&out).1, CloseReason::ByServer(ReasonCode::ServerBusy), "{version:?} {qos:?}");
        assert_eq!(done(&mut rig, second, ACCEPTED), [], "this acknowledgement would precede the first one");
    }
}

/// The rules for receivers of QoS 2 messages are [MQTT-4.3.3-8] to [MQTT-4.3.3-12].
#[test]
fn a_qos_2_message_is_published_once_until_it_is_released() {
    let mut rig = Rig::transient(Version::V5);
    let op = op_of(&rig.packet(Packet::Publish(publish(QoS::ExactlyOnce, 5))));
    let mut again = publish(QoS::ExactlyOnce, 5);
    again.dup = true;
    assert!(rig.packet(Packet::Publish(again.clone())).is_empty(), "PUBREC follows the outcome");
    assert_eq!(done(&mut rig, op, ACCEPTED), [Packet::PubRec(ack(5))]);
    assert_eq!(sent(&rig.packet(Packet::Publish(again))), [Packet::PubRec(ack(5))]);
    assert_eq!(sent(&rig.packet(Packet::PubRel(ack(5)))), [Packet::PubComp(ack(5))]);
    assert_eq!(
        sent(&rig.packet(Packet::PubRel(ack(5)))),
        [Packet::PubComp(Ack::new(id(5), ReasonCode::PacketIdentifierNotFound))]
    );
    op_of(&rig.packet(Packet::Publish(publish(QoS::ExactlyOnce, 5))));
}

/// An error in PUBREC completes the exchange [MQTT-4.3.3-9].
#[test]
fn a_refused_qos_2_message_frees_its_id() {
    let mut rig = Rig::transient(Version::V5);
    let op = op_of(&rig.packet(Packet::Publish(publish(QoS::ExactlyOnce, 5))));
    let refused = PublishOutcome::Refused(ReasonCode::QuotaExceeded);
    let answer = done(&mut rig, op, refused);
    assert!(matches!(&answer[..], [Packet::PubRec(ack)] if ack.reason_code == ReasonCode::QuotaExceeded), "{answer:?}");
    op_of(&rig.packet(Packet::Publish(publish(QoS::ExactlyOnce, 5))));
}

/// Both have the same reason code, and both get room again.
#[test]
fn a_publisher_can_tell_full_queues_from_a_full_disk() {
    let answer = |outcome: fn(ReasonCode) -> PublishOutcome, wants_reasons: Option<bool>| {
        let change = |connect: &mut Connect| connect.properties.request_problem_information = wants_reasons;
        let mut rig = Rig::transient_with(Version::V5, Settings::default(), change);
        let op = op_of(&rig.packet(Packet::Publish(publish(QoS::AtLeastOnce, 1))));
        match done(&mut rig, op, outcome(ReasonCode::QuotaExceeded)).pop() {
            Some(Packet::PubAck(Ack { reason_code: ReasonCode::QuotaExceeded, properties, .. })) => {
                let ReasonProperties { reason_string, user_properties } = *properties?;
                Some((
                    reason_string?.to_string(),
                    Retry::of(&ReasonProperties { reason_string: None, user_properties }),
                ))
            }
            other => panic!("{other:?}"),
        }
    };
    for wants_reasons in [None, Some(true)] {
        assert_eq!(answer(PublishOutcome::Refused, wants_reasons), Some((NOBODY_GETS_IT.into(), Some(Retry::Later))));
        assert_eq!(answer(PublishOutcome::Failed, wants_reasons), Some((DISK_IS_FULL.into(), Some(Retry::Later))));
    }
    // The client wants no reason strings in PUBACK [MQTT-3.1.2-29].
    assert_eq!(answer(PublishOutcome::Refused, Some(false)), None);
}

#[test]
fn a_publisher_learns_whether_a_refusal_is_final() {
    for (outcome, code, retry) in [
        (PublishOutcome::Refused(ReasonCode::NotAuthorized), ReasonCode::NotAuthorized, None),
        (PublishOutcome::Undecided, ReasonCode::NotAuthorized, Some(Retry::Later)),
        (PublishOutcome::Refused(ReasonCode::PacketTooLarge), ReasonCode::QuotaExceeded, Some(Retry::Never)),
    ] {
        let mut rig = Rig::transient(Version::V5);
        let op = op_of(&rig.packet(Packet::Publish(publish(QoS::AtLeastOnce, 1))));
        let Some(Packet::PubAck(ack)) = done(&mut rig, op, outcome).pop() else { panic!("no PUBACK") };
        assert_eq!((ack.reason_code, ack.properties.and_then(|it| Retry::of(&it))), (code, retry));
    }
}

#[test]
fn an_older_client_gets_no_puback_while_the_authorization_service_is_unavailable() {
    let mut rig = Rig::transient(Version::V4);
    let op = op_of(&rig.packet(Packet::Publish(publish(QoS::AtLeastOnce, 1))));
    assert_eq!(done(&mut rig, op, PublishOutcome::Undecided), []);
}

#[test]
fn pubrel_before_pubrec_is_a_protocol_error() {
    let mut rig = Rig::transient(Version::V5);
    op_of(&rig.packet(Packet::Publish(publish(QoS::ExactlyOnce, 5))));
    assert_eq!(closed(&rig.packet(Packet::PubRel(ack(5)))).0, Some(ReasonCode::ProtocolError));
}

/// A client must not exceed Receive Maximum [MQTT-3.3.4-7]. Corresponds to Paho's `client_test5.test_flow_control2`.
#[test]
fn a_client_that_exceeds_receive_maximum_is_disconnected() {
    for qos in [QoS::AtLeastOnce, QoS::ExactlyOnce] {
        let mut rig = Rig::transient_with(Version::V5, with(|it| it.receiving_maximum = 100), |_| {});
        for n in 1..=100 {
            let op = op_of(&rig.packet(Packet::Publish(publish(qos, n))));
            if qos == QoS::ExactlyOnce {
                done(&mut rig, op, ACCEPTED);
            }
        }
        let out = rig.packet(Packet::Publish(publish(qos, 101)));
        assert_eq!(closed(&out).0, Some(ReasonCode::ReceiveMaximumExceeded), "{qos:?}");
    }
}

/// MQTT.js sends all messages from its application at once, without regard to Receive Maximum.
#[test]
fn a_client_that_publishes_without_a_pause_waits_and_stays() {
    for version in [Version::V4, Version::V5] {
        let mut rig = Rig::transient(version);
        for n in 1..=1000 {
            assert!(!rig.session.inbound_paused(), "{version:?} {n}");
            op_of(&rig.packet(Packet::Publish(publish(QoS::AtLeastOnce, n))));
        }
        assert!(rig.session.inbound_paused());
        done(&mut rig, OpId(0), ACCEPTED);
        assert!(!rig.session.inbound_paused());
        // With QoS 2, the client sends the PUBRELs only after all PUBLISHes.
        let mut rig = Rig::transient(version);
        for n in 1..=5000 {
            let op = op_of(&rig.packet(Packet::Publish(publish(QoS::ExactlyOnce, n))));
            assert_eq!(done(&mut rig, op, ACCEPTED).len(), 1, "{version:?} {n}");
        }
    }
}

#[test]
fn what_is_completed_counts_no_longer_towards_receive_maximum() {
    let mut rig = Rig::transient_with(Version::V5, with(|it| it.receiving_maximum = 2), |_| {});
    for round in 0..10 {
        let op = op_of(&rig.packet(Packet::Publish(publish(QoS::AtLeastOnce, 1))));
        assert_eq!(done(&mut rig, op, ACCEPTED).len(), 1, "{round}");
        let op = op_of(&rig.packet(Packet::Publish(publish(QoS::ExactlyOnce, 2))));
        done(&mut rig, op, PublishOutcome::Refused(ReasonCode::NotAuthorized));
        let op = op_of(&rig.packet(Packet::Publish(publish(QoS::ExactlyOnce, 3))));
        done(&mut rig, op, ACCEPTED);
        assert_eq!(rig.packet(Packet::PubRel(ack(3))).len(), 1);
    }
}

#[test]
fn clients_that_know_no_receive_maximum_wait() {
    let mut rig = Rig::transient_with(Version::V4, with(|it| it.receiving_maximum = 2), |_| {});
    let op = op_of(&rig.packet(Packet::Publish(publish(QoS::AtLeastOnce, 1))));
    assert!(!rig.session.inbound_paused());
    op_of(&rig.packet(Packet::Publish(publish(QoS::AtLeastOnce, 2))));
    assert!(rig.session.inbound_paused());
    op_of(&rig.packet(Packet::Publish(publish(QoS::AtLeastOnce, 3))));
    done(&mut rig, op, ACCEPTED);
    assert!(rig.session.inbound_paused());
    done(&mut rig, OpId(op.0 + 1), ACCEPTED);
    assert!(!rig.session.inbound_paused());
}

/// Topic aliases are specified in 5.0 §3.3.2.3.4 and §3.3.4 [MQTT-3.3.2-9].
#[test]
fn a_topic_alias_stands_for_its_topic_until_it_is_set_again() {
    let mut rig = Rig::transient(Version::V5);
    let mut aliased = |name: Option<&str>, alias: u16| {
        let mut packet = publish(QoS::AtMostOnce, 0);
        packet.topic = name.map(topic);
        packet.topic_alias = NonZeroU16::new(alias);
        rig.packet(Packet::Publish(packet))
    };
    let topic_of = |out: Vec<Action>| match &out[..] {
        [Action::Publish { message, .. }] => message.topic.as_str().to_owned(),
        other => panic!("{other:?}"),
    };
    assert_eq!(topic_of(aliased(Some("x"), 10)), "x");
    assert_eq!(topic_of(aliased(None, 10)), "x");
    assert_eq!(topic_of(aliased(Some("y"), 10)), "y");
    assert_eq!(topic_of(aliased(None, 10)), "y");
    assert_eq!(closed(&aliased(Some("x"), 11)).0, Some(ReasonCode::TopicAliasInvalid));
}

/// There are two reason codes (5.0 §3.3.4): 0x94 for an alias outside the allowed range, and 0x82 for an allowed alias
/// that was never set.
#[test]
fn an_alias_above_the_maximum_is_invalid_and_one_never_set_a_protocol_error_at_each_qos() {
    for (qos, id) in [(QoS::AtMostOnce, 0), (QoS::AtLeastOnce, 1), (QoS::ExactlyOnce, 1)] {
        for (alias, reason) in [(11, ReasonCode::TopicAliasInvalid), (10, ReasonCode::ProtocolError)] {
            let mut packet = publish(qos, id);
            packet.topic = None;
            packet.topic_alias = NonZeroU16::new(alias);
            let out = Rig::transient(Version::V5).packet(Packet::Publish(packet));
            assert_eq!(closed(&out).0, Some(reason), "{qos:?} {alias}");
        }
    }
}

#[test]
fn what_the_settings_forbid_ends_the_connection_with_its_reason() {
    let mut retained = publish(QoS::AtMostOnce, 0);
    retained.retain = true;
    let mut broken = publish(QoS::AtMostOnce, 0);
    broken.payload = Bytes::from_static(&[0xff]);
    broken.payload_is_utf8 = true;
    for (settings, packet, reason) in [
        (with(|it| it.maximum_qos = QoS::AtLeastOnce), publish(QoS::ExactlyOnce, 1), ReasonCode::QoSNotSupported),
        (with(|it| it.retain_enabled = false), retained, ReasonCode::RetainNotSupported),
        (with(|it| it.max_topic_levels = 1), publish(QoS::AtMostOnce, 0), ReasonCode::TopicNameInvalid),
        (Settings::default(), broken, ReasonCode::PayloadFormatInvalid),
    ] {
        for version in [Version::V4, Version::V5] {
            let mut rig = Rig::transient_with(version, settings.clone(), |_| {});
            let out = rig.packet(Packet::Publish(packet.clone()));
            let told = (version == Version::V5).then_some(reason);
            assert_eq!(closed(&out), (told, CloseReason::ByServer(reason)));
        }
    }
}

#[test]
fn what_an_acknowledgement_can_refuse_does_not_end_the_connection() {
    let mut rig = Rig::transient_with(Version::V5, with(|it| it.max_topic_levels = 1), |_| {});
    let mut broken = publish(QoS::ExactlyOnce, 2);
    broken.topic = Some(topic("a"));
    broken.payload = Bytes::from_static(&[0xff]);
    broken.payload_is_utf8 = true;
    let refused = |n, code| Ack::new(id(n), code);
    assert_eq!(
        sent(&rig.packet(Packet::Publish(publish(QoS::AtLeastOnce, 1)))),
        [Packet::PubAck(refused(1, ReasonCode::TopicNameInvalid))]
    );
    assert_eq!(
        sent(&rig.packet(Packet::Publish(broken))),
        [Packet::PubRec(refused(2, ReasonCode::PayloadFormatInvalid))]
    );
    // A 3.1.1 acknowledgement cannot report an error, so the connection ends.
    let mut rig = Rig::transient_with(Version::V4, with(|it| it.max_topic_levels = 1), |_| {});
    let out = rig.packet(Packet::Publish(publish(QoS::AtLeastOnce, 1)));
    assert_eq!(closed(&out), (None, CloseReason::ByServer(ReasonCode::TopicNameInvalid)));
}

/// MQTT 5.0 §1.5.4 lets a broker refuse control characters. mosquitto_sub and Paho for Java end the connection when
/// they receive them.
#[test]
fn a_text_that_ends_the_connections_of_subscribers_is_refused() {
    let with_topic = |text: &str| {
        let mut packet = publish(QoS::AtLeastOnce, 1);
        packet.topic = Some(topic(text));
        packet
    };
    let with_property = |name: &str| {
        let mut packet = publish(QoS::AtLeastOnce, 1);
        let name = name.as_bytes();
        packet.forwarded = [&[0x26, 0, name.len() as u8], name, &[0, 1, b'v']].concat().into();
        packet
    };
    for text in ["a\n", "a\u{1}/b", "\u{7f}", "a\u{85}", "\u{ffff}", "\u{fdd0}"] {
        for packet in [with_topic(text), with_property(text)] {
            let mut rig = Rig::transient(Version::V5);
            let refused = Packet::PubAck(Ack::new(id(1), ReasonCode::TopicNameInvalid));
            assert_eq!(sent(&rig.packet(Packet::Publish(packet.clone()))), [refused], "{text:?}");
            let mut rig = Rig::transient(Version::V4);
            let closed = closed(&rig.packet(Packet::Publish(packet)));
            assert_eq!(closed, (None, CloseReason::ByServer(ReasonCode::TopicNameInvalid)), "{text:?}");
        }
    }
    for text in ["Küche/🌡", "a b", "\u{feff}a", "\u{fffd}"] {
        for packet in [with_topic(text), with_property(text)] {
            let out = Rig::transient(Version::V5).packet(Packet::Publish(packet));
            assert!(matches!(out[..], [Action::Publish { .. }]), "{text:?}: {out:?}");
        }
    }
}

#[test]
fn a_client_that_publishes_too_fast_is_disconnected() {
    let mut rig = Rig::transient_with(Version::V5, with(|it| it.msg_pub_per_sec = 10), |_| {});
    for _ in 0..10 {
        assert_eq!(rig.packet(Packet::Publish(publish(QoS::AtMostOnce, 0))).len(), 1);
    }
    rig.pass(Duration::from_millis(100));
    assert!(matches!(rig.packet(Packet::Publish(publish(QoS::AtMostOnce, 0)))[..], [Action::Publish { .. }]));
    let out = rig.packet(Packet::Publish(publish(QoS::AtMostOnce, 0)));
    assert_eq!(closed(&out).0, Some(ReasonCode::MessageRateTooHigh));
}
