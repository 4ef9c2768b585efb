//! Sessions whose client may hold the packet identifiers of QoS 2 messages that a restore or a recovery has lost.

use crate::rig::{Rig, ack, closed, delivered, entry, fresh_inbox, sent};
use base_types::QoS;
use inbox_api::{Attached, Commit, Freeing};
use mqtt_codec::{Packet, ReasonCode, Version};
use mqtt_session::{Action, Event};
use std::ops::Range;
use std::time::Duration;

/// Returns a session whose messages below `sent_upto` carry the DUP flag.
fn resumed(sent_upto: u64, unfreed: Range<u64>) -> Rig {
    Rig::persistent(Version::V5, Attached { sent_upto, unfreed, ..fresh_inbox() })
}

/// Passes an event, and completes all commits that follow. Returns the resulting actions.
fn settle(rig: &mut Rig, event: Event) -> Vec<Action> {
    let (mut out, mut at) = (rig.event(event), 0);
    while let Some(action) = out.get(at) {
        if let Action::Commit { op: Some(op), .. } = *action {
            out.extend(rig.event(Event::Committed(op, Ok(()))));
        }
        at += 1;
    }
    out
}

fn released(out: &[Action]) -> Vec<u16> {
    let id = |packet| if let Packet::PubRel(ack) = packet { Some(ack.packet_id.get()) } else { None };
    sent(out).into_iter().filter_map(id).collect()
}

fn steps(out: &[Action]) -> Vec<Freeing> {
    out.iter().filter_map(|it| if let Action::Commit { commit, .. } = it { commit.freeing } else { None }).collect()
}

fn complete(rig: &mut Rig, ids: &[u16]) -> Vec<Action> {
    ids.iter().flat_map(|id| settle(rig, Event::Packet(Packet::PubComp(ack(*id))))).collect()
}

#[test]
fn a_message_waits_until_the_stored_session_knows_that_its_packet_id_is_free() {
    // An earlier connection had reserved the number for sending, but has not sent the message.
    let mut rig = resumed(9, 1..4);
    let out = settle(&mut rig, Event::Fetched(vec![entry(1, QoS::ExactlyOnce)]));
    assert_eq!((released(&out), steps(&out), delivered(&out)), (vec![1, 2, 3], vec![Freeing::Asked], vec![]));
    assert!(complete(&mut rig, &[1, 2]).is_empty());
    let out = rig.packet(Packet::PubComp(ack(3)));
    assert_eq!((steps(&out), delivered(&out)), (vec![Freeing::Upto(4)], vec![]));
    let Some(&Action::Commit { op: Some(op), .. }) = out.first() else { panic!("no commit in {out:?}") };
    assert_eq!(delivered(&rig.event(Event::Committed(op, Ok(())))), [("m1".into(), Some(1), true)]);
    let out = settle(&mut rig, Event::Fetched(vec![entry(9, QoS::ExactlyOnce)]));
    assert_eq!((released(&out), delivered(&out).len()), (vec![], 1));
}

#[test]
fn a_message_in_flight_keeps_its_packet_id_and_ids_that_qos_1_has_passed_are_freed() {
    let mut rig = resumed(2, 2..65_537);
    let entries = vec![entry(1, QoS::ExactlyOnce), entry(2, QoS::AtLeastOnce)];
    let out = settle(&mut rig, Event::Fetched(entries));
    assert_eq!((released(&out), delivered(&out).len()), (vec![], 2));
    let mut out = settle(&mut rig, Event::Fetched(vec![entry(65_500, QoS::ExactlyOnce)]));
    let mut freed = Vec::new();
    while delivered(&out).is_empty() {
        let ids = released(&out);
        assert!((1..=1024).contains(&ids.len()));
        out = complete(&mut rig, &ids);
        freed.extend(ids);
    }
    assert_eq!(freed, Vec::from_iter(2..=u16::MAX));
}

#[test]
fn a_pubrec_for_a_lost_message_does_not_acknowledge_a_new_one() {
    let mut rig = resumed(9, 1..2);
    assert_eq!(released(&rig.packet(Packet::PubRec(ack(1)))), [1]);
    complete(&mut rig, &[1]);
    let out = settle(&mut rig, Event::Fetched(vec![entry(1, QoS::ExactlyOnce)]));
    assert_eq!(delivered(&complete(&mut rig, &released(&out))).len(), 1);
}

#[test]
fn a_client_that_ignores_the_pubrels_is_disconnected_but_a_slow_one_is_not() {
    let mut rig = resumed(1, 1..4);
    settle(&mut rig, Event::Fetched(vec![entry(1, QoS::ExactlyOnce)]));
    assert_eq!(rig.deadline_secs(), Some(30.0));
    complete(&mut rig, &[1]);
    let mut wait = || {
        rig.pass(Duration::from_secs(30));
        rig.packet(Packet::PingReq);
        rig.event(Event::Timeout)
    };
    assert!(wait().is_empty());
    assert_eq!(closed(&wait()).0, Some(ReasonCode::ProtocolError));
}

#[test]
fn the_packet_id_of_a_dropped_redelivery_is_freed_again_before_its_next_use() {
    let (mut rig, denied) = (resumed(2, 0..0), entry(1, QoS::ExactlyOnce));
    assert!(rig.session.withhold(&denied));
    let out = settle(&mut rig, Event::Fetched(vec![denied]));
    let is_marked = |commit: &Commit| commit.done == [1] && commit.unfreed == (65_536..65_537);
    let is_removal = |it: &Action| matches!(it, Action::Commit { commit, .. } if is_marked(commit));
    assert!(out.iter().any(is_removal), "{out:?}");
    assert_eq!(released(&out), [1]);

    // The next connection must not take the new message for one that was never sent, so this one waits too.
    let out = settle(&mut rig, Event::Fetched(vec![entry(65_536, QoS::ExactlyOnce)]));
    assert_eq!((released(&out), delivered(&out).len()), (vec![1], 0));
    assert_eq!(delivered(&complete(&mut rig, &[1])).len(), 1);
}
