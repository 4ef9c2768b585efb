//! Tests of SUBSCRIBE and UNSUBSCRIBE.

use crate::rig::*;
use base_types::{QoS, RetainHandling};
use mqtt_codec::{MAX_FILTERS, Packet, ReasonCode, ReasonProperties, SubAck, UnsubAck, Unsubscribe, Version};
use mqtt_session::{Action, CloseReason, Event, OpId, Settings, SubscribeOutcome, UnsubscribeOutcome};
use std::num::NonZeroU32;

fn suback(packet_id: u16, reason_codes: &[ReasonCode]) -> Packet {
    Packet::SubAck(SubAck { packet_id: id(packet_id), reason_codes: reason_codes.to_vec(), properties: None })
}

fn explained(packet_id: u16, reason_codes: &[ReasonCode], why: &str) -> Packet {
    let properties =
        Some(Box::new(ReasonProperties { reason_string: Some(why.into()), ..ReasonProperties::default() }));
    Packet::SubAck(SubAck { packet_id: id(packet_id), reason_codes: reason_codes.to_vec(), properties })
}

fn unsuback(packet_id: u16, reason_codes: &[ReasonCode]) -> Packet {
    Packet::UnsubAck(UnsubAck { packet_id: id(packet_id), reason_codes: reason_codes.to_vec(), properties: None })
}

fn op_of(out: &[Action]) -> OpId {
    match out {
        [Action::Subscribe { op, .. } | Action::Unsubscribe { op, .. }] => *op,
        other => panic!("{other:?}"),
    }
}

/// SUBACK must have one code for each filter, in their order [MQTT-3.8.4-6], [MQTT-3.9.3-1].
#[test]
fn suback_has_a_code_for_each_filter_in_their_order_and_waits_for_the_answer() {
    let mut rig = Rig::transient(Version::V5);
    let out =
        rig.packet(Packet::Subscribe(subscribe(9, &["a", "b/#/c", "$share/g/x", "$share//x", "test/nosubscribe"])));
    let [Action::Subscribe { op, entries }] = &out[..] else { panic!("{out:?}") };
    assert_eq!(entries.len(), 3);
    let outcomes = vec![
        SubscribeOutcome::Granted(QoS::ExactlyOnce),
        SubscribeOutcome::Granted(QoS::AtLeastOnce),
        SubscribeOutcome::Refused(ReasonCode::UnspecifiedError),
    ];
    assert_eq!(
        sent(&rig.event(Event::SubscribeDone(*op, outcomes))),
        [explained(
            9,
            &[
                ReasonCode::GrantedQoS2,
                ReasonCode::TopicFilterInvalid,
                ReasonCode::GrantedQoS1,
                ReasonCode::TopicFilterInvalid,
                ReasonCode::UnspecifiedError,
            ],
            "a share name must have at least one character and none of '/', '+', '#'"
        )]
    );
}

#[test]
fn a_start_time_east_of_greenwich_is_refused_with_advice() {
    let mut rig = Rig::transient(Version::V5);
    let out = rig.packet(Packet::Subscribe(subscribe(1, &["$share/stream:t@2026-12-01T08:00+01:00/#"])));
    let why =
        "a share name must have at least one character and none of '/', '+', '#'; write a start time in UTC, with Z";
    assert_eq!(sent(&out), [explained(1, &[ReasonCode::TopicFilterInvalid], why)]);
}

#[test]
fn a_subscribe_whose_filters_are_all_bad_is_answered_at_once() {
    let mut rig = Rig::transient(Version::V4);
    let out = rig.packet(Packet::Subscribe(subscribe(1, &["a#"])));
    assert_eq!(sent(&out), [suback(1, &[ReasonCode::TopicFilterInvalid])]);
}

#[test]
fn an_answer_that_is_too_short_grants_nothing() {
    let mut rig = Rig::transient(Version::V5);
    let op = op_of(&rig.packet(Packet::Subscribe(subscribe(1, &["a", "b"]))));
    let out = rig.event(Event::SubscribeDone(op, vec![SubscribeOutcome::Granted(QoS::AtMostOnce)]));
    assert_eq!(sent(&out), [suback(1, &[ReasonCode::Success, ReasonCode::UnspecifiedError])]);
}

#[test]
fn options_are_passed_on_with_the_qos_within_the_limit() {
    let mut rig = Rig::transient_with(Version::V5, with(|it| it.maximum_qos = QoS::AtLeastOnce), |_| {});
    let mut packet = subscribe(1, &["a"]);
    packet.subscription_identifier = NonZeroU32::new(456_789);
    packet.filters[0].no_local = true;
    packet.filters[0].retain_as_published = true;
    packet.filters[0].retain_handling = RetainHandling::SendIfNew;
    let out = rig.packet(Packet::Subscribe(packet));
    let [Action::Subscribe { entries, .. }] = &out[..] else { panic!("{out:?}") };
    let options = entries[0].options;
    assert_eq!(options.qos, QoS::AtLeastOnce);
    assert!(options.no_local && options.retain_as_published);
    assert_eq!(options.retain_handling, RetainHandling::SendIfNew);
    assert_eq!(options.identifier, Some(456_789));
}

/// Mosquitto's bridges identify themselves in the protocol level, because 3.1.1 has no subscription options.
#[test]
fn a_bridge_gets_messages_as_published_and_not_its_own() {
    for (is_bridge, version) in [(true, Version::V3), (true, Version::V4), (false, Version::V4)] {
        let mut rig = Rig::transient_with(version, Settings::default(), |connect| connect.is_bridge = is_bridge);
        let out = rig.packet(Packet::Subscribe(subscribe(1, &["a", "$share/g/a"])));
        let [Action::Subscribe { entries, .. }] = &out[..] else { panic!("{out:?}") };
        let options: Vec<_> = entries.iter().map(|e| (e.options.no_local, e.options.retain_as_published)).collect();
        assert_eq!(options, [(is_bridge, is_bridge), (false, is_bridge)], "{version:?}");
    }
}

#[test]
fn what_is_switched_off_ends_a_connection_that_was_told_and_is_refused_to_the_others() {
    type Case = (fn(&mut Settings), &'static str, ReasonCode);
    let cases: [Case; 3] = [
        (|it| it.wildcard_subscription_enabled = false, "a/+", ReasonCode::WildcardSubscriptionsNotSupported),
        (|it| it.shared_subscription_enabled = false, "$share/g/a", ReasonCode::SharedSubscriptionsNotSupported),
        (|it| it.shared_subscription_enabled = false, "$oshare/g/a", ReasonCode::SharedSubscriptionsNotSupported),
    ];
    for (setting, filter, reason) in cases {
        let mut rig = Rig::transient_with(Version::V5, with(setting), |_| {});
        assert_eq!(closed(&rig.packet(Packet::Subscribe(subscribe(1, &[filter])))).0, Some(reason));
        let mut rig = Rig::transient_with(Version::V4, with(setting), |_| {});
        assert_eq!(sent(&rig.packet(Packet::Subscribe(subscribe(1, &[filter])))), [suback(1, &[reason])]);
    }
    let mut rig = Rig::transient_with(Version::V5, with(|it| it.subscription_identifier_enabled = false), |_| {});
    let mut packet = subscribe(1, &["a"]);
    packet.subscription_identifier = NonZeroU32::new(1);
    assert_eq!(closed(&rig.packet(Packet::Subscribe(packet))).0, Some(ReasonCode::SubscriptionIdentifiersNotSupported));
}

/// No Local is forbidden for shared subscriptions [MQTT-3.8.3-4].
#[test]
fn no_local_on_a_shared_subscription_is_a_protocol_error() {
    let mut rig = Rig::transient(Version::V5);
    let mut packet = subscribe(1, &["$share/g/a"]);
    packet.filters[0].no_local = true;
    assert_eq!(closed(&rig.packet(Packet::Subscribe(packet))).0, Some(ReasonCode::ProtocolError));
}

#[test]
fn limits_on_filters_refuse_them() {
    let mut rig = Rig::transient_with(Version::V5, with(|it| it.max_topic_filters_per_sub = 2), |_| {});
    let out = rig.packet(Packet::Subscribe(subscribe(1, &["a", "b", "c"])));
    let [Packet::SubAck(answer)] = &sent(&out)[..] else { panic!("{out:?}") };
    assert_eq!(answer.reason_codes, [ReasonCode::QuotaExceeded; 3]);
    let reason = answer.properties.as_ref().and_then(|properties| properties.reason_string.as_ref());
    assert!(reason.is_some_and(|reason| reason.contains("MaxTopicFiltersPerSub")), "{reason:?}");
    // A 3.1.1 client gets no reason string, nor does one that wants none [MQTT-3.1.2-29].
    for version in [Version::V4, Version::V5] {
        let mut rig = Rig::transient_with(version, with(|it| it.max_topic_filters_per_sub = 2), |connect| {
            connect.properties.request_problem_information = Some(false);
        });
        let out = rig.packet(Packet::Subscribe(subscribe(1, &["a", "b", "c"])));
        assert_eq!(sent(&out), [suback(1, &[ReasonCode::QuotaExceeded; 3])]);
    }
    let mut rig = Rig::transient_with(Version::V5, with(|it| it.max_topic_levels = 2), |_| {});
    let out = rig.packet(Packet::Subscribe(subscribe(1, &["$share/group/a/b/c"])));
    let why = "the topic filter exceeds MaxTopicLength, MaxTopicLevels or MaxTopicLevelLength";
    assert_eq!(sent(&out), [explained(1, &[ReasonCode::TopicFilterInvalid], why)]);
    let out = rig.packet(Packet::Subscribe(subscribe(2, &["$share/group/a/b"])));
    op_of(&out);
}

/// The codec has a bound of its own for the filters of a packet. It must not refuse a packet that the setting allows.
#[test]
fn the_setting_decides_how_many_filters_a_packet_may_have() {
    let texts: Vec<String> = (0..=MAX_FILTERS).map(|number| number.to_string()).collect();
    let texts: Vec<&str> = texts.iter().map(String::as_str).collect();
    let unsubscribe = |count: usize| {
        let filters = texts[..count].iter().map(|text| (*text).into()).collect();
        Packet::Unsubscribe(Unsubscribe { packet_id: id(2), user_properties: Vec::new(), filters })
    };
    assert_eq!(MAX_FILTERS, usize::from(u16::MAX), "the highest value of the setting");
    let highest = with(|it| it.max_topic_filters_per_sub = u16::MAX);
    for (settings, max) in [(Settings::default(), 10_000), (highest, MAX_FILTERS)] {
        let mut rig = Rig::transient_with(Version::V4, settings, |_| {});
        let out = rig.packet(Packet::Subscribe(subscribe(1, &texts[..max])));
        assert!(matches!(&out[..], [Action::Subscribe { entries, .. }] if entries.len() == max), "{max}");
        let out = rig.packet(unsubscribe(max));
        assert!(matches!(&out[..], [Action::Unsubscribe { filters, .. }] if filters.len() == max), "{max}");
        if max < MAX_FILTERS {
            let refused = vec![ReasonCode::QuotaExceeded; max + 1];
            let out = rig.packet(Packet::Subscribe(subscribe(1, &texts[..=max])));
            assert_eq!(sent(&out), [suback(1, &refused)]);
            let refused = vec![ReasonCode::UnspecifiedError; max + 1];
            assert_eq!(sent(&rig.packet(unsubscribe(max + 1))), [unsuback(2, &refused)]);
        }
    }
}

/// UNSUBACK must have one code for each filter [MQTT-3.10.4-4], [MQTT-3.11.3-1].
#[test]
fn unsuback_has_a_code_for_each_filter() {
    let mut rig = Rig::transient(Version::V5);
    let packet = Unsubscribe {
        packet_id: id(3),
        user_properties: Vec::new(),
        filters: vec!["a".into(), "a#".into(), "b".into()],
    };
    let op = op_of(&rig.packet(Packet::Unsubscribe(packet)));
    let out = rig.event(Event::UnsubscribeDone(op, vec![UnsubscribeOutcome::Removed, UnsubscribeOutcome::NotFound]));
    assert_eq!(
        sent(&out),
        [unsuback(3, &[ReasonCode::Success, ReasonCode::TopicFilterInvalid, ReasonCode::NoSubscriptionExisted])]
    );
}

/// UNSUBACK has no codes in 3.1.1, so the client would believe that UNSUBSCRIBE succeeded.
#[test]
fn before_5_0_an_unsubscribe_that_failed_ends_the_connection() {
    let refused = ReasonCode::UnspecifiedError;
    let unsubscribe = |version| {
        let mut rig = Rig::transient(version);
        let packet = Unsubscribe { packet_id: id(3), user_properties: Vec::new(), filters: vec!["a".into()] };
        let op = op_of(&rig.packet(Packet::Unsubscribe(packet)));
        rig.event(Event::UnsubscribeDone(op, vec![UnsubscribeOutcome::Refused(refused)]))
    };
    assert_eq!(sent(&unsubscribe(Version::V5)), [unsuback(3, &[refused])]);
    assert_eq!(closed(&unsubscribe(Version::V4)), (None, CloseReason::ByServer(refused)));
}

/// Before 5.0 many clients take every SUBACK for success, and would wait for messages in vain.
#[test]
fn before_5_0_a_subscribe_that_could_not_be_stored_ends_the_connection() {
    let failed = ReasonCode::UnspecifiedError;
    let subscribe = |version, outcome| {
        let mut rig = Rig::transient(version);
        let op = op_of(&rig.packet(Packet::Subscribe(subscribe(3, &["a"]))));
        rig.event(Event::SubscribeDone(op, vec![outcome]))
    };
    assert_eq!(sent(&subscribe(Version::V5, SubscribeOutcome::Failed(failed))), [suback(3, &[failed])]);
    assert_eq!(
        closed(&subscribe(Version::V4, SubscribeOutcome::Failed(failed))),
        (None, CloseReason::ByServer(failed))
    );
    assert_eq!(sent(&subscribe(Version::V4, SubscribeOutcome::Refused(failed))), [suback(3, &[failed])]);
}

#[test]
fn too_many_open_subscribes_pause_the_client() {
    let mut rig = Rig::transient(Version::V5);
    let mut ops = Vec::new();
    for n in 1..=32 {
        assert!(!rig.session.inbound_paused());
        ops.push(op_of(&rig.packet(Packet::Subscribe(subscribe(n, &["a"])))));
    }
    assert!(rig.session.inbound_paused());
    rig.event(Event::SubscribeDone(ops[5], vec![SubscribeOutcome::Granted(QoS::AtMostOnce)]));
    assert!(!rig.session.inbound_paused());
}

/// The server must not send packets above the client's Maximum Packet Size [MQTT-3.1.2-24].
#[test]
fn a_suback_that_the_client_can_not_take_ends_the_connection() {
    let mut rig = Rig::transient_with(Version::V5, Settings::default(), |connect| {
        connect.properties.maximum_packet_size = NonZeroU32::new(60);
    });
    let filters: Vec<String> = (0..100).map(|n| format!("{n}#")).collect();
    let filters: Vec<&str> = filters.iter().map(String::as_str).collect();
    let out = rig.packet(Packet::Subscribe(subscribe(1, &filters)));
    assert_eq!(closed(&out).0, Some(ReasonCode::PacketTooLarge));
}
