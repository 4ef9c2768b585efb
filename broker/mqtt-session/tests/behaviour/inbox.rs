//! Tests of stored sessions. Some packets may be sent only after the broker has saved a change of the session.

use crate::rig::*;
use base_types::{Message, QoS, SubscriptionFilter, SubscriptionOptions, WallMs};
use inbox_api::{Attached, Commit, Entry, GroupId};
use mqtt_codec::{Packet, Publish, ReasonCode, Version};
use mqtt_session::{Action, CloseReason, DropReason, Event, OpId, PublishOutcome, Retry, SubscribeEntry};
use std::sync::Arc;

const ACCEPTED: PublishOutcome = PublishOutcome::Accepted { receivers: 1 };

/// Returns the only commit among the actions.
fn commit(out: &[Action]) -> (Option<OpId>, Commit) {
    let commits: Vec<_> = out
        .iter()
        .filter_map(|action| match action {
            Action::Commit { op, commit } => Some((*op, commit.clone())),
            _ => None,
        })
        .collect();
    assert_eq!(commits.len(), 1, "{out:?}");
    commits[0].clone()
}

fn text(seq: u64, dup: bool) -> (String, Option<u16>, bool) {
    (format!("m{seq}"), Some(inbox_api::packet_id_of(seq).get()), dup)
}

/// Creates a stored session that may send its queued messages from number 1 on.
fn ready() -> Rig {
    let mut rig = Rig::persistent(Version::V5, fresh_inbox());
    rig.event(Event::Fetched(Vec::new()));
    let out = rig.event(Event::Queued);
    let (op, commit) = commit(&out);
    assert!(commit.sent_upto.is_some_and(|upto| upto > 1000));
    rig.event(Event::Committed(op.unwrap(), Ok(())));
    rig
}

#[test]
fn an_idle_inbox_costs_no_commit() {
    let mut rig = Rig::persistent(Version::V5, fresh_inbox());
    assert!(rig.event(Event::Fetched(Vec::new())).is_empty());
    assert!(rig.packet(Packet::PingReq).len() == 1);
}

#[test]
fn an_entry_is_not_sent_before_it_is_marked_as_sent() {
    let mut rig = Rig::persistent(Version::V5, fresh_inbox());
    rig.event(Event::Fetched(Vec::new()));
    let out = rig.event(Event::Queued);
    let (op, reserve) = commit(&out);
    assert!(matches!(out[1], Action::Fetch { from_seq: 1, .. }), "the commit and the fetch are sent together: {out:?}");
    assert!(delivered(&rig.event(Event::Fetched(vec![entry(1, QoS::AtLeastOnce)]))).is_empty());
    let out = rig.event(Event::Committed(op.unwrap(), Ok(())));
    assert_eq!(delivered(&out), [text(1, false)]);
    assert!(reserve.sent_upto > Some(1));
}

fn job(seq: u64) -> Entry {
    Entry { groups: GroupId(1).into(), ..entry(seq, QoS::ExactlyOnce) }
}

/// If its node fails, a QoS 2 job below the limit can't go to another member.
#[test]
fn a_member_with_qos_2_marks_only_queued_messages_as_sent() {
    let with = |filter: &str, qos| {
        (SubscriptionFilter::parse(&filter.into()).unwrap(), SubscriptionOptions { qos, ..Default::default() })
    };
    // A job gets the highest QoS of all matching subscriptions.
    let overlapping = vec![with("$share/g/jobs", QoS::AtLeastOnce), with("#", QoS::ExactlyOnce)];
    for subscriptions in [vec![with("$share/g/jobs", QoS::ExactlyOnce)], overlapping] {
        let mut rig = Rig::persistent(Version::V5, Attached { subscriptions, ..fresh_inbox() });
        rig.event(Event::Fetched(Vec::new()));
        assert!(matches!(rig.event(Event::Queued)[..], [Action::Fetch { .. }]));
        let (op, reserve) = commit(&rig.event(Event::Fetched(vec![job(1), job(2)])));
        assert_eq!(reserve.sent_upto, Some(3));
        assert_eq!(delivered(&rig.event(Event::Committed(op.unwrap(), Ok(())))), [text(1, false), text(2, false)]);
    }
}

#[test]
fn a_client_that_becomes_a_member_with_qos_2_lowers_its_limit_for_sending() {
    let filter = SubscriptionFilter::parse(&"$share/g/jobs".into()).unwrap();
    let entry = SubscribeEntry { filter, options: SubscriptionOptions { qos: QoS::ExactlyOnce, ..Default::default() } };
    let by_client = Event::Packet(Packet::Subscribe(subscribe(1, &["$share/g/jobs"])));
    for event in [by_client, Event::Subscribing(Box::new(entry))] {
        let mut rig = ready();
        let (op, lowered) = commit(&rig.event(event));
        assert_eq!(lowered.sent_upto, Some(1));
        let out = rig.event(Event::Fetched(vec![job(1)]));
        assert!(delivered(&out).is_empty());
        let (raised, _) = commit(&out);
        assert!(delivered(&rig.event(Event::Committed(op.unwrap(), Ok(())))).is_empty());
        assert_eq!(delivered(&rig.event(Event::Committed(raised.unwrap(), Ok(())))), [text(1, false)]);
    }
}

#[test]
fn acknowledgements_of_a_batch_are_one_commit() {
    let mut rig = ready();
    let entries = (1..=3).map(|seq| entry(seq, QoS::AtLeastOnce)).collect();
    assert_eq!(delivered(&rig.event(Event::Fetched(entries))).len(), 3);
    for n in 1..=3 {
        assert!(rig.event_only(Event::Packet(Packet::PubAck(ack(n)))).is_empty());
    }
    let (op, commit) = commit(&rig.flush());
    assert_eq!((op, commit.done), (None, vec![1, 2, 3]), "no packet waits for this commit");
    assert!(rig.flush().is_empty());
}

/// PUBREL follows PUBREC [MQTT-4.3.3-5], but only after the broker has saved that PUBREC arrived.
#[test]
fn pubrel_leaves_once_the_receipt_is_durable() {
    let mut rig = ready();
    rig.event(Event::Fetched(vec![entry(1, QoS::ExactlyOnce)]));
    let out = rig.packet(Packet::PubRec(ack(1)));
    assert!(sent(&out).is_empty());
    let (op, received) = commit(&out);
    assert_eq!(received.received, [1]);
    assert!(rig.packet(Packet::PubRec(ack(1))).is_empty(), "PUBREL follows the commit");
    assert_eq!(sent(&rig.event(Event::Committed(op.unwrap(), Ok(())))), [Packet::PubRel(ack(1))]);
    assert_eq!(sent(&rig.packet(Packet::PubRec(ack(1)))), [Packet::PubRel(ack(1))]);
    let (op, done) = commit(&rig.packet(Packet::PubComp(ack(1))));
    assert_eq!((op, done.done), (None, vec![1]));
}

/// PUBRELs leave in the order in which the PUBRECs arrived [MQTT-4.6.0-4], even if the broker learns later that the
/// first of them is saved.
#[test]
fn pubrels_leave_in_the_order_of_the_pubrecs() {
    let mut rig = ready();
    rig.event(Event::Fetched((1..=3).map(|seq| entry(seq, QoS::ExactlyOnce)).collect()));
    let ops = [1, 2, 3].map(|n| commit(&rig.packet(Packet::PubRec(ack(n)))).0.unwrap());
    let mut saved = |n: usize| sent(&rig.event(Event::Committed(ops[n - 1], Ok(()))));
    assert_eq!(saved(2), []);
    assert_eq!(saved(1), [Packet::PubRel(ack(1)), Packet::PubRel(ack(2))]);
    assert_eq!(saved(3), [Packet::PubRel(ack(3))]);
}

#[test]
fn a_qos_2_publish_names_its_id_to_the_inbox_and_is_released_durably() {
    let mut rig = ready();
    let out = rig.packet(Packet::Publish(publish(QoS::ExactlyOnce, 5)));
    let [Action::Publish { op: Some(op), inbound: Some(inbound), .. }] = out[..] else { panic!("{out:?}") };
    assert_eq!(inbound, id(5));
    assert_eq!(sent(&rig.event(Event::PublishDone(op, ACCEPTED))), [Packet::PubRec(ack(5))]);
    let out = rig.packet(Packet::PubRel(ack(5)));
    assert!(sent(&out).is_empty());
    let (op, released) = commit(&out);
    assert_eq!(released.released_inbound, [id(5)]);
    assert!(rig.packet(Packet::PubRel(ack(5))).is_empty(), "PUBCOMP follows the commit");
    assert_eq!(sent(&rig.event(Event::Committed(op.unwrap(), Ok(())))), [Packet::PubComp(ack(5))]);
    // The packet identifiers of QoS 1 messages are not stored.
    let out = rig.packet(Packet::Publish(publish(QoS::AtLeastOnce, 6)));
    assert!(matches!(out[..], [Action::Publish { inbound: None, .. }]), "{out:?}");
}

/// After a failure, it is unknown whether the message was stored. The client sends it again on its next connection.
#[test]
fn a_failed_qos_2_publish_ends_the_connection() {
    let mut rig = ready();
    let out = rig.packet(Packet::Publish(publish(QoS::ExactlyOnce, 5)));
    let [Action::Publish { op: Some(op), .. }] = out[..] else { panic!("{out:?}") };
    let out = rig.event(Event::PublishDone(op, PublishOutcome::Failed(ReasonCode::ServerUnavailable)));
    assert_eq!(closed(&out).0, Some(ReasonCode::ServerBusy));
    assert!(!out.iter().any(|a| matches!(a, Action::Send(Packet::PubRec(_)))));
}

/// Unacknowledged packets are sent again after a reconnect [MQTT-4.4.0-1], and repeated PUBLISHes carry DUP
/// [MQTT-3.3.1-1].
#[test]
fn a_reconnected_client_gets_pubrels_then_what_was_sent_again_then_the_rest() {
    let attached =
        Attached { session_present: true, first_seq: 10, sent_upto: 13, released: vec![12, 10], ..fresh_inbox() };
    let mut rig = Rig::new(mqtt_session::Settings::default());
    let out = rig.connect_with(connect(Version::V4), attached);
    assert!(matches!(out[0], Action::Send(Packet::ConnAck(_))));
    assert_eq!(sent(&out)[1..], [Packet::PubRel(ack(12)), Packet::PubRel(ack(10))]);
    assert!(matches!(out[3], Action::Fetch { from_seq: 10, .. }), "{out:?}");
    let entries = vec![entry(11, QoS::AtLeastOnce), entry(13, QoS::AtLeastOnce)];
    let out = rig.event(Event::Fetched(entries));
    assert_eq!(delivered(&out), [text(11, true)]);
    let (op, reserve) = commit(&out);
    assert!(reserve.sent_upto > Some(13));
    assert_eq!(delivered(&rig.event(Event::Committed(op.unwrap(), Ok(())))), [text(13, false)]);
    let (_, done) = commit(&rig.packet(Packet::PubComp(ack(12))));
    assert_eq!(done.done, [12]);
    // Messages 11 and 10 may be acknowledged in any order.
    rig.packet(Packet::PubAck(ack(11)));
    rig.packet(Packet::PubComp(ack(10)));
    let (_, done) = commit(&rig.packet(Packet::PubAck(ack(13))));
    assert_eq!(done.done, [13]);
}

#[test]
fn messages_whose_delivery_a_recovery_may_have_forgotten_carry_dup() {
    let mut rig = Rig::persistent(Version::V5, Attached { forgotten_upto: 3, ..fresh_inbox() });
    let entries = vec![entry(1, QoS::AtMostOnce), entry(2, QoS::AtLeastOnce), entry(3, QoS::AtLeastOnce)];
    let (reserve, _) = commit(&rig.event(Event::Fetched(entries)));
    let out = rig.event(Event::Committed(reserve.unwrap(), Ok(())));
    assert_eq!(delivered(&out), [("m1".to_owned(), None, false), text(2, true), text(3, false)]);
}

#[test]
fn inbound_ids_of_an_earlier_connection_are_still_known() {
    let attached = Attached { session_present: true, inbound: vec![id(5)], ..fresh_inbox() };
    let mut rig = Rig::persistent(Version::V4, attached);
    // The stored session finds out that the message is a repetition.
    let out = rig.packet(Packet::Publish(publish(QoS::ExactlyOnce, 5)));
    let [Action::Publish { op: Some(op), .. }] = out[..] else { panic!("{out:?}") };
    assert_eq!(sent(&rig.event(Event::PublishDone(op, ACCEPTED))), [Packet::PubRec(ack(5))]);
    let (_, released) = commit(&rig.packet(Packet::PubRel(ack(5))));
    assert_eq!(released.released_inbound, [id(5)]);
}

/// A crash may have interrupted the first attempt, so a success code would acknowledge a message that is incomplete.
#[test]
fn a_retry_that_is_refused_gets_its_error_once_its_packet_identifier_is_free() {
    for (outcome, code) in [
        (PublishOutcome::Refused(ReasonCode::NotAuthorized), ReasonCode::NotAuthorized),
        (PublishOutcome::RefusedByStream(Retry::Never), ReasonCode::QuotaExceeded),
    ] {
        let attached = Attached { session_present: true, inbound: vec![id(5)], ..fresh_inbox() };
        let mut rig = Rig::persistent(Version::V5, attached);
        let again = Publish { dup: true, ..publish(QoS::ExactlyOnce, 5) };
        let out = rig.packet(Packet::Publish(again.clone()));
        let [Action::Publish { op: Some(op), inbound: Some(inbound), .. }] = out[..] else { panic!("{out:?}") };
        assert_eq!(inbound, id(5));
        assert!(rig.packet(Packet::Publish(again)).is_empty(), "PUBREC follows the first outcome");

        let out = rig.event(Event::PublishDone(op, outcome));
        let (op, release) = commit(&out);
        assert_eq!((sent(&out), release.released_inbound), (Vec::new(), vec![id(5)]));
        // This PUBREL belongs to an older message with the same packet identifier.
        assert_eq!(sent(&rig.packet(Packet::PubRel(ack(5)))), [Packet::PubComp(ack(5))]);
        let answers = sent(&rig.event(Event::Committed(op.unwrap(), Ok(()))));
        assert!(matches!(&answers[..], [Packet::PubRec(it)] if it.reason_code == code), "{answers:?}");
        let out = rig.packet(Packet::Publish(publish(QoS::ExactlyOnce, 5)));
        assert!(matches!(out[..], [Action::Publish { inbound: Some(_), .. }]), "a new message: {out:?}");
    }
}

/// Passes a QoS 2 message with a stored packet identifier to a new connection, and returns the actions for its outcome.
fn retry(version: Version, outcome: PublishOutcome) -> Vec<Action> {
    let attached = Attached { session_present: true, inbound: vec![id(5)], ..fresh_inbox() };
    let mut rig = Rig::persistent(version, attached);
    let out = rig.packet(Packet::Publish(Publish { dup: true, ..publish(QoS::ExactlyOnce, 5) }));
    let [Action::Publish { op: Some(op), .. }] = out[..] else { panic!("{out:?}") };
    rig.event(Event::PublishDone(op, outcome))
}

#[test]
fn a_retry_that_cannot_be_authorized_ends_the_connection_without_a_pubrec() {
    for (version, reason) in [(Version::V5, Some(ReasonCode::ServerBusy)), (Version::V4, None)] {
        let out = retry(version, PublishOutcome::Undecided);
        assert_eq!(closed(&out).0, reason);
        assert!(!out.iter().any(|action| matches!(action, Action::Send(Packet::PubRec(_)))), "{out:?}");
    }
}

/// Some clients use a packet identifier again as soon as they have sent PUBREL. The new message must not reach the
/// stored session before PUBREL does, and nothing may overtake the message.
#[test]
fn a_message_waits_until_its_packet_identifier_is_released() {
    let mut rig = ready();
    let publish_of = |qos, n| Event::Packet(Packet::Publish(publish(qos, n)));
    let out = rig.event(publish_of(QoS::ExactlyOnce, 5));
    let [Action::Publish { op: Some(op), .. }] = out[..] else { panic!("{out:?}") };
    rig.event(Event::PublishDone(op, ACCEPTED));
    assert!(rig.event_only(Event::Packet(Packet::PubRel(ack(5)))).is_empty());
    assert!(rig.event_only(publish_of(QoS::ExactlyOnce, 5)).is_empty());
    assert!(rig.event_only(publish_of(QoS::AtMostOnce, 0)).is_empty());
    assert!(rig.session.delays_publishes());
    let (op, released) = commit(&rig.flush());
    assert_eq!(released.released_inbound, [id(5)]);
    let out = rig.event(Event::Committed(op.unwrap(), Ok(())));
    let [Action::Send(Packet::PubComp(_)), Action::Publish { op: Some(op), .. }, Action::Publish { op: None, .. }] =
        out[..]
    else {
        panic!("{out:?}")
    };
    assert!(!rig.session.delays_publishes());
    assert_eq!(sent(&rig.event(Event::PublishDone(op, ACCEPTED))), [Packet::PubRec(ack(5))]);
}

#[test]
fn a_client_with_many_waiting_messages_is_not_read() {
    let mut rig = ready();
    let large = |qos, n| Packet::Publish(Publish { payload: vec![0; 100_000].into(), ..publish(qos, n) });
    let out = rig.packet(Packet::Publish(publish(QoS::ExactlyOnce, 5)));
    let [Action::Publish { op: Some(op), .. }] = out[..] else { panic!("{out:?}") };
    rig.event(Event::PublishDone(op, ACCEPTED));
    let (op, _) = commit(&rig.packet(Packet::PubRel(ack(5))));
    for n in 5..8 {
        assert!(!rig.session.inbound_paused());
        rig.packet(large(QoS::ExactlyOnce, n));
    }
    assert!(rig.session.inbound_paused());
    rig.event(Event::Committed(op.unwrap(), Ok(())));
    assert!(!rig.session.inbound_paused());
}

#[test]
fn the_end_of_a_connection_publishes_the_waiting_messages_that_the_client_does_not_repeat() {
    let mut rig = ready();
    let out = rig.packet(Packet::Publish(publish(QoS::ExactlyOnce, 5)));
    let [Action::Publish { op: Some(op), .. }] = out[..] else { panic!("{out:?}") };
    rig.event(Event::PublishDone(op, ACCEPTED));
    for packet in [Packet::PubRel(ack(5)), Packet::Publish(publish(QoS::ExactlyOnce, 5))] {
        rig.event_only(Event::Packet(packet));
    }
    rig.event_only(Event::Packet(Packet::Publish(publish(QoS::AtMostOnce, 0))));
    let out = rig.event(Event::TransportClosed);
    assert_eq!(out.iter().filter(|action| matches!(action, Action::Publish { op: None, .. })).count(), 1, "{out:?}");
    assert!(!out.iter().any(|action| matches!(action, Action::Publish { op: Some(_), .. })), "{out:?}");
}

/// Some clients repeat a PUBLISH if PUBREC takes long.
#[test]
fn a_pubrel_after_pubrec_releases_a_message_that_was_sent_twice() {
    let mut rig = ready();
    let out = rig.packet(Packet::Publish(publish(QoS::ExactlyOnce, 4)));
    let [Action::Publish { op: Some(first), .. }] = out[..] else { panic!("{out:?}") };
    rig.event(Event::PublishDone(first, ACCEPTED));
    // The acknowledgement for the repetition waits behind that for message 5.
    rig.packet(Packet::Publish(publish(QoS::ExactlyOnce, 5)));
    assert!(rig.packet(Packet::Publish(publish(QoS::ExactlyOnce, 4))).is_empty());
    assert_eq!(commit(&rig.packet(Packet::PubRel(ack(4)))).1.released_inbound, [id(4)]);
}

/// After its connection broke, rumqttc sends the new message with a packet identifier before the PUBREL of the old one.
#[test]
fn a_pubrel_before_pubrec_ends_only_the_earlier_message() {
    let mut rig = ready();
    let out = rig.packet(Packet::Publish(publish(QoS::ExactlyOnce, 5)));
    let [Action::Publish { op: Some(op), .. }] = out[..] else { panic!("{out:?}") };
    let out = rig.packet(Packet::PubRel(ack(5)));
    assert!(matches!(&out[..], [Action::Send(Packet::PubComp(_))]), "{out:?}");
    assert_eq!(sent(&rig.event(Event::PublishDone(op, ACCEPTED))), [Packet::PubRec(ack(5))]);
    assert_eq!(commit(&rig.packet(Packet::PubRel(ack(5)))).1.released_inbound, [id(5)]);
}

/// PUBRECs must follow the order of the PUBLISHes [MQTT-4.6.0-3].
#[test]
fn a_repetition_is_answered_behind_what_came_before_it() {
    let attached = Attached { session_present: true, inbound: vec![id(5)], ..fresh_inbox() };
    let mut rig = Rig::persistent(Version::V5, attached);
    let out = rig.packet(Packet::Publish(publish(QoS::ExactlyOnce, 4)));
    let [Action::Publish { op: Some(op), .. }] = out[..] else { panic!("{out:?}") };
    let out = rig.packet(Packet::Publish(publish(QoS::ExactlyOnce, 5)));
    let [Action::Publish { op: Some(again), .. }] = out[..] else { panic!("{out:?}") };
    assert!(rig.event(Event::PublishDone(again, ACCEPTED)).is_empty());
    assert_eq!(sent(&rig.event(Event::PublishDone(op, ACCEPTED))), [Packet::PubRec(ack(4)), Packet::PubRec(ack(5))]);
}

#[test]
fn only_a_few_messages_are_read_ahead_for_a_client_that_can_get_none() {
    let mut rig = Rig::new(mqtt_session::Settings::default());
    let mut connect = connect(Version::V5);
    connect.properties.receive_maximum = std::num::NonZeroU16::new(50);
    connect.properties.session_expiry_interval = Some(60);
    let out = rig.connect_with(connect, Attached { sent_upto: 1000, ..fresh_inbox() });
    assert!(matches!(out.last(), Some(Action::Fetch { from_seq: 1, max: 50 })), "{out:?}");
    let out = rig.event(Event::Fetched((1..=50).map(|seq| entry(seq, QoS::AtLeastOnce)).collect()));
    assert!(matches!(out.last(), Some(Action::Fetch { from_seq: 51, max: 16 })), "{out:?}");
}

#[test]
fn reading_goes_on_until_there_is_nothing_and_only_while_there_is_use_for_it() {
    let mut rig = Rig::new(mqtt_session::Settings::default());
    let mut connect = connect(Version::V5);
    connect.properties.receive_maximum = std::num::NonZeroU16::new(2);
    connect.properties.session_expiry_interval = Some(60);
    let out = rig.connect_with(connect, Attached { sent_upto: 100, ..fresh_inbox() });
    assert!(matches!(out.last(), Some(Action::Fetch { from_seq: 1, max: 16 })), "{out:?}");
    let out = rig.event(Event::Fetched((1..=4).map(|seq| entry(seq, QoS::AtLeastOnce)).collect()));
    assert_eq!(delivered(&out).len(), 2);
    let fetches = |out: &[Action]| out.iter().filter(|a| matches!(a, Action::Fetch { .. })).count();
    assert_eq!(fetches(&out), 0, "two fetched entries are still waiting");
    assert_eq!(fetches(&rig.packet(Packet::PubAck(ack(1)))), 0);
    let out = rig.packet(Packet::PubAck(ack(2)));
    assert_eq!(delivered(&out), [text(4, true)]);
    assert!(matches!(out.last(), Some(Action::Fetch { from_seq: 5, .. })), "{out:?}");
    assert_eq!(fetches(&rig.event(Event::Queued)), 0, "a fetch is in progress");
    assert_eq!(fetches(&rig.event(Event::Fetched(Vec::new()))), 1, "an entry was queued during the fetch");
    assert_eq!(fetches(&rig.event(Event::Fetched(Vec::new()))), 0);
}

#[test]
fn a_waiting_redelivery_that_is_denied_frees_its_packet_identifier_once_it_is_removed() {
    for version in [Version::V5, Version::V4] {
        let mut rig = Rig::persistent(version, Attached { sent_upto: 3, ..fresh_inbox() });
        rig.session.hold();
        let entries = vec![entry(1, QoS::ExactlyOnce), entry(2, QoS::AtLeastOnce), entry(3, QoS::ExactlyOnce)];
        let (reserve, _) = commit(&rig.event(Event::Fetched(entries)));
        rig.event(Event::Committed(reserve.unwrap(), Ok(())));
        let (removed, _) = rig.session.remove_denied(|_| false);
        assert_eq!(removed.iter().map(|entry| entry.seq).collect::<Vec<_>>(), [2, 3]);
        let mut out = Vec::new();
        rig.session.resume(rig.wall, &mut out);
        assert!(matches!(out[..], [Action::Dropped { cause: DropReason::NotAuthorized, count: 1 }]), "{out:?}");
        let (op, removal) = commit(&rig.flush());
        assert_eq!(removal.done, [1]);
        assert_eq!(sent(&rig.event(Event::Committed(op.unwrap(), Ok(())))), [Packet::PubRel(ack(1))]);
        assert!(rig.packet(Packet::PubComp(ack(1))).is_empty());
    }
}

#[test]
fn a_waiting_redelivery_is_sent_if_it_is_allowed_again() {
    let mut rig = Rig::persistent(Version::V5, Attached { sent_upto: 2, ..fresh_inbox() });
    rig.session.hold();
    let (reserve, _) = commit(&rig.event(Event::Fetched(vec![entry(1, QoS::ExactlyOnce)])));
    rig.event(Event::Committed(reserve.unwrap(), Ok(())));
    for is_allowed in [false, true] {
        assert!(rig.session.remove_denied(|_| is_allowed).0.is_empty());
    }
    let mut out = Vec::new();
    rig.session.resume(rig.wall, &mut out);
    assert_eq!(delivered(&out), [text(1, true)]);
}

fn expired(seq: u64, qos: QoS) -> Entry {
    let message = Message { expires_at: Some(WallMs(1)), ..(*message(&format!("m{seq}"))).clone() };
    Entry { message: Arc::new(message), ..entry(seq, qos) }
}

#[test]
fn expired_entries_are_done_without_being_sent() {
    let mut rig = ready();
    let entries = vec![expired(1, QoS::AtLeastOnce), entry(2, QoS::AtLeastOnce), expired(3, QoS::ExactlyOnce)];
    let out = rig.event(Event::Fetched(entries));
    assert_eq!(delivered(&out), [text(2, false)]);
    assert_eq!(commit(&out).1.done, [1, 3]);
    let expired = |a: &&Action| matches!(a, Action::Dropped { cause: DropReason::Expired, count: 1 });
    assert_eq!(out.iter().filter(expired).count(), 2);
}

/// The client may still hold the packet identifier of an expired QoS 2 message, so the exchange must be completed.
#[test]
fn an_expired_qos_2_message_that_may_have_been_sent_is_sent_again() {
    let mut rig = Rig::persistent(Version::V5, Attached { sent_upto: 3, ..fresh_inbox() });
    let out = rig.event(Event::Fetched(vec![expired(1, QoS::ExactlyOnce), expired(2, QoS::AtLeastOnce)]));
    assert_eq!(delivered(&out), [text(1, true)]);
    assert_eq!(commit(&out).1.done, [2]);
}

#[test]
fn the_end_of_a_connection_commits_what_happened_and_gives_back_what_was_not_sent() {
    let mut rig = ready();
    rig.event(Event::Fetched(vec![entry(1, QoS::AtLeastOnce), entry(2, QoS::AtLeastOnce)]));
    rig.event_only(Event::Packet(Packet::PubAck(ack(1))));
    rig.event_only(Event::Queued);
    let out = rig.packet(disconnect(ReasonCode::Success));
    let [Action::Commit { op: None, commit }, Action::Detach { .. }, Action::Close(_)] = &out[..] else {
        panic!("{out:?}")
    };
    assert_eq!(commit.done, [1]);
    // The sequence number `sent_upto` excludes messages that were not sent, so that they carry no DUP on the next
    // connection.
    assert_eq!(commit.sent_upto, Some(3));
}

#[test]
fn a_session_whose_state_can_not_be_stored_ends() {
    let mut rig = ready();
    rig.event(Event::Fetched(vec![entry(1, QoS::ExactlyOnce)]));
    let (op, _) = commit(&rig.packet(Packet::PubRec(ack(1))));
    let out = rig.event(Event::Committed(op.unwrap(), Err(ReasonCode::SessionTakenOver)));
    let taken_over = ReasonCode::SessionTakenOver;
    assert_eq!(closed(&out), (Some(taken_over), CloseReason::ByServer(taken_over)));
    assert!(!out.iter().any(|a| matches!(a, Action::Send(Packet::PubRel(_)))));
}

#[test]
fn a_queued_qos_0_message_that_may_have_been_sent_counts_as_dropped() {
    let mut rig = Rig::persistent(Version::V5, Attached { sent_upto: 2, ..fresh_inbox() });
    let out = rig.event(Event::Fetched(vec![entry(1, QoS::AtMostOnce)]));
    assert!(delivered(&out).is_empty());
    assert!(matches!(out[..], [Action::Dropped { cause: DropReason::MaybeSent, count: 1 }, ..]), "{out:?}");
}

#[test]
fn live_qos_0_passes_a_session_with_an_inbox() {
    let mut rig = ready();
    let out = rig.event(Event::Deliver(delivery(QoS::AtMostOnce, "live")));
    assert_eq!(delivered(&out), [("live".to_owned(), None, false)]);
}

#[test]
fn packet_ids_start_again_behind_the_last() {
    let attached = Attached { first_seq: 65_535, sent_upto: 65_540, ..fresh_inbox() };
    let mut rig = Rig::persistent(Version::V5, attached);
    let out = rig.event(Event::Fetched(vec![entry(65_535, QoS::AtLeastOnce), entry(65_536, QoS::AtLeastOnce)]));
    let ids: Vec<_> = delivered(&out).into_iter().filter_map(|(_, id, _)| id).collect();
    assert_eq!(ids, [65_535, 1]);
}

#[test]
fn a_stored_session_that_contradicts_itself_is_not_served() {
    let attached = Attached { first_seq: 10, released: vec![9], ..fresh_inbox() };
    let mut rig = Rig::new(mqtt_session::Settings::default());
    let out = rig.connect_with(connect(Version::V5), attached);
    assert_eq!(closed(&out).0, Some(ReasonCode::ImplementationSpecificError));
}

/// Creates a stored session whose messages 1 and 2 were sent on an earlier connection.
fn resumed() -> Rig {
    Rig::persistent(Version::V5, Attached { session_present: true, sent_upto: 3, ..fresh_inbox() })
}

#[test]
fn a_pubrec_behind_connect_gets_one_pubrel_and_the_message_is_not_sent_again() {
    let mut rig = resumed();
    assert_eq!(sent(&rig.packet(Packet::PubRec(ack(1)))), []);
    let out = rig.event(Event::Fetched(vec![entry(1, QoS::ExactlyOnce), entry(2, QoS::ExactlyOnce)]));
    assert_eq!(delivered(&out), [text(2, true)]);
    let (op, saved) = commit(&out);
    assert_eq!(saved.received, [1]);
    assert_eq!(sent(&rig.event(Event::Committed(op.unwrap(), Ok(())))), [Packet::PubRel(ack(1))]);
}

#[test]
fn a_pubrec_behind_connect_is_answered_if_its_message_has_left_the_queue() {
    let mut rig = resumed();
    rig.packet(Packet::PubRec(ack(1)));
    let out = sent(&rig.event(Event::Fetched(Vec::new())));
    assert!(
        matches!(&out[..], [Packet::PubRel(it)] if it.reason_code == ReasonCode::PacketIdentifierNotFound),
        "{out:?}"
    );
}

#[test]
fn other_acknowledgements_behind_connect_lose_no_message_and_end_no_connection() {
    for (early, qos) in [(Packet::PubAck(ack(1)), QoS::AtLeastOnce), (Packet::PubComp(ack(1)), QoS::ExactlyOnce)] {
        let mut rig = resumed();
        assert_eq!(sent(&rig.packet(early)), []);
        assert_eq!(delivered(&rig.event(Event::Fetched(vec![entry(1, qos)]))), [text(1, true)]);
    }
}
