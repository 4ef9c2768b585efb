//! Tests of messages from streams, which share the packet identifiers and the Receive Maximum with the other messages.

use crate::rig::*;
use base_types::QoS;
use mqtt_codec::{Ack, Packet, ReasonCode, Version};
use mqtt_session::{Action, Event, Settings};
use std::collections::BTreeSet;
use std::num::NonZeroU16;

/// Sends a message from a stream if there is room, and returns its packet identifier.
fn stream(rig: &mut Rig, ticket: u64) -> Option<u16> {
    let mut out = Vec::new();
    let has_room = rig.session.has_room_for_stream(QoS::AtLeastOnce);
    assert!(!has_room || rig.session.stream(rig.wall, delivery(QoS::AtLeastOnce, "s"), ticket, &mut out));
    delivered(&out).first()?.1
}

fn tickets(out: &[Action]) -> Vec<u64> {
    out.iter()
        .filter_map(|action| if let Action::Acknowledged(ticket) = action { Some(*ticket) } else { None })
        .collect()
}

#[test]
fn a_stored_session_gets_them_with_qos_1_and_each_puback_counts_once() {
    let mut rig = Rig::persistent(Version::V5, fresh_inbox());
    rig.event(Event::Fetched(Vec::new()));
    rig.session.begin_streams(1);
    let ids = [7, 8].map(|ticket| stream(&mut rig, ticket).unwrap());
    assert_eq!(
        [ids[1], ids[0], ids[0]].map(|id| tickets(&rig.packet(Packet::PubAck(ack(id))))),
        [vec![8], vec![7], vec![]]
    );
}

#[test]
fn the_next_connection_uses_other_packet_identifiers() {
    let ids = |connection| {
        let mut rig = Rig::persistent(Version::V5, fresh_inbox());
        rig.session.begin_streams(connection);
        (0..100).filter_map(|ticket| stream(&mut rig, ticket)).collect::<BTreeSet<_>>()
    };
    let (earlier, later) = (ids(1), ids(2));
    assert!(earlier.len() > 10 && earlier.is_disjoint(&later), "{earlier:?} {later:?}");
}

#[test]
fn they_share_the_receive_maximum_with_the_other_messages() {
    let two = |connect: &mut mqtt_codec::Connect| connect.properties.receive_maximum = NonZeroU16::new(2);
    let mut rig = Rig::transient_with(Version::V5, Settings::default(), two);
    rig.session.begin_streams(0);
    let live = |rig: &mut Rig| delivered(&rig.event(Event::Deliver(delivery(QoS::AtLeastOnce, "live")))).len();
    assert_eq!(live(&mut rig), 1);
    let id = stream(&mut rig, 1).unwrap();
    assert_eq!((stream(&mut rig, 2), live(&mut rig)), (None, 0));
    assert_eq!(delivered(&rig.packet(Packet::PubAck(ack(id)))).len(), 1, "the waiting message gets the free place");
}

#[test]
fn a_busy_subscription_leaves_them_half_of_the_receive_maximum() {
    let four = |connect: &mut mqtt_codec::Connect| connect.properties.receive_maximum = NonZeroU16::new(4);
    let mut rig = Rig::transient_with(Version::V5, Settings::default(), four);
    rig.session.begin_streams(0);
    let mut out: Vec<_> = (0..20).flat_map(|_| rig.event(Event::Deliver(delivery(QoS::AtLeastOnce, "live")))).collect();
    let mut streamed = 0;
    for oldest in 0..10 {
        rig.session.reserve_for_streams(true, rig.wall, &mut out);
        let id = delivered(&out)[oldest].1.unwrap();
        out.extend(rig.packet(Packet::PubAck(ack(id))));
        streamed += u64::from(stream(&mut rig, streamed).is_some());
    }
    assert_eq!((streamed, delivered(&out).len()), (2, 12));
}

#[test]
fn a_puback_with_an_error_is_told_apart() {
    let mut rig = Rig::persistent(Version::V5, fresh_inbox());
    rig.session.begin_streams(1);
    let id = stream(&mut rig, 7).unwrap();
    let out = rig.packet(Packet::PubAck(Ack { reason_code: ReasonCode::UnspecifiedError, ..ack(id) }));
    assert!(matches!(out[..], [Action::Rejected(7), ..]), "{out:?}");
}
