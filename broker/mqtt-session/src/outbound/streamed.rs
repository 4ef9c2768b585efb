//! Sends messages from streams. They are in no queue of the session, but have QoS 1 even if the session is stored.
//!
//! The numbers of a stored queue determine its packet identifiers. So messages from streams take identifiers that are
//! about half of the identifier space away from the next one of the [`Window`], and each side waits for an identifier
//! that the other one uses. Both share the client's Receive Maximum.

use super::Window;
use crate::session::Session;
use crate::{Action, Delivery};
use base_types::{PacketId, QoS, WallMs};
use inbox_api::packet_id_of;
use std::collections::HashMap;

/// Distances from the next sequence number of the window at which identifiers are taken.
const NEAREST: u64 = 16_384;
const SPAN: u16 = 32_768;
/// Consecutive connections of a client take identifiers with different remainders of this number. So a PUBACK that the
/// client owes to an earlier connection acknowledges no message of this one.
const LANES: u16 = 8;
const IN_FLIGHT_MAX: usize = (SPAN / LANES / 2) as usize;

/// Messages from streams that are not acknowledged.
#[derive(Debug)]
pub(crate) struct Streamed {
    lane: u16,
    /// Distance of the last identifier from [`NEAREST`].
    last: u16,
    /// Ticket of the broker for each message.
    tickets: HashMap<PacketId, u64>,
}

impl Streamed {
    /// Returns whether the window may send the message with this sequence number.
    pub(super) fn admits(&self, window: &Window, seq: u64) -> bool {
        self.has_room(window) && !self.tickets.contains_key(&packet_id_of(seq))
    }

    fn has_room(&self, window: &Window) -> bool {
        self.tickets.len() + usize::from(window.in_flight()) < usize::from(window.limit())
    }

    /// Moves `last` to a free identifier, and returns it.
    fn free_id(&mut self, window: &Window) -> Option<PacketId> {
        if !self.has_room(window) || self.tickets.len() >= IN_FLIGHT_MAX {
            return None;
        }
        (0..SPAN).find_map(|_| {
            let id = packet_id_of(window.next() + NEAREST + u64::from(self.last));
            if id.get() % LANES == self.lane && !self.tickets.contains_key(&id) && window.find(id).is_none() {
                return Some(id);
            }
            self.last = (self.last + 1) % SPAN;
            None
        })
    }

    pub(super) fn acknowledge(&mut self, id: PacketId) -> Option<u64> {
        self.tickets.remove(&id)
    }
}

impl Session {
    /// Prepares the session for messages from streams. `connection` counts the connections to a stored session.
    pub fn begin_streams(&mut self, connection: u64) {
        let lane = (connection % u64::from(LANES)) as u16;
        self.streamed.get_or_insert_with(|| Box::new(Streamed { lane, last: 0, tickets: HashMap::new() }));
    }

    /// Returns whether [`Session::stream`] can send a message with this QoS now.
    pub fn has_room_for_stream(&mut self, qos: QoS) -> bool {
        let (is_open, window) = (self.is_connected() && !self.held, &self.window);
        is_open && (qos == QoS::AtMostOnce || self.streamed.as_mut().is_some_and(|it| it.free_id(window).is_some()))
    }

    /// Sends a message from a stream with QoS 0 or 1. Call it only if [`Session::has_room_for_stream`] allows it.
    /// Returns whether it was sent. With QoS 1, [`Action::Acknowledged`] or [`Action::Rejected`] then follows.
    pub fn stream(&mut self, wall: WallMs, delivery: Delivery, ticket: u64, out: &mut Vec<Action>) -> bool {
        if let Err(cause) = self.sender.judge(&delivery, wall) {
            out.push(Action::Dropped { cause, count: 1 });
            return false;
        }
        let streamed = self.streamed.as_mut().filter(|_| delivery.qos > QoS::AtMostOnce);
        let id = streamed.and_then(|streamed| {
            let id = streamed.free_id(&self.window)?;
            streamed.tickets.insert(id, ticket);
            streamed.last = (streamed.last + LANES) % SPAN;
            Some(id)
        });
        self.sender.send(delivery, id, false, out);
        true
    }
}
