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
/// Odd multiplier that puts close numbers far apart: [`SPAN`] divided by the golden ratio.
const SCATTER: u16 = 20_251;
const IN_FLIGHT_MAX: usize = (SPAN / LANES / 2) as usize;

/// Messages from streams that are not acknowledged.
#[derive(Debug)]
pub(crate) struct Streamed {
    lane: u16,
    /// Distance of the last identifier from [`NEAREST`].
    last: u16,
    /// Ticket of the broker for each message.
    tickets: HashMap<PacketId, u64>,
    /// Whether the next free place within the Receive Maximum belongs to a stream.
    has_reservation: bool,
}

impl Streamed {
    /// Returns whether the window may send the message with this sequence number.
    pub(super) fn admits(&self, window: &Window, seq: u64) -> bool {
        self.room(window) > usize::from(self.has_reservation) && !self.tickets.contains_key(&packet_id_of(seq))
    }

    fn room(&self, window: &Window) -> usize {
        usize::from(window.limit()).saturating_sub(self.tickets.len() + usize::from(window.in_flight()))
    }

    /// Moves `last` to a free identifier, and returns it.
    fn free_id(&mut self, window: &Window) -> Option<PacketId> {
        if self.room(window) == 0 || self.tickets.len() >= IN_FLIGHT_MAX {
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
    /// Prepares the session for messages from streams. The lowest three bits of `connection` count the connections of
    /// the client. The others choose the first identifier, which tells connections apart if that count fails.
    pub fn begin_streams(&mut self, connection: u64) {
        let lane = (connection % u64::from(LANES)) as u16;
        let last = ((connection / u64::from(LANES)) as u16).wrapping_mul(SCATTER) % SPAN;
        let new = || Box::new(Streamed { lane, last, tickets: HashMap::new(), has_reservation: false });
        self.streamed.get_or_insert_with(new);
    }

    /// Records whether messages from streams wait for room. If so, they get up to half of the Receive Maximum, so that
    /// busy subscriptions can't starve them. Call it again after each acknowledgement.
    pub fn reserve_for_streams(&mut self, are_waiting: bool, wall: WallMs, out: &mut Vec<Action>) {
        let Some(streamed) = &mut self.streamed else { return };
        let is_due = are_waiting && streamed.tickets.len() < usize::from(self.window.in_flight());
        if std::mem::replace(&mut streamed.has_reservation, is_due) && !is_due && self.is_connected() {
            self.pump(wall, out);
        }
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
