//! Tracks the messages with QoS 1 and 2 that are in flight to the client.

use base_types::PacketId;
use inbox_api::packet_id_of;
use std::collections::VecDeque;

/// Limit for messages in flight: the sequence numbers of the oldest and the newest one must differ by less than this.
/// Packet identifiers repeat after 65,535 messages, so two messages that are further apart could have the same packet
/// identifier.
const SPAN_MAX: usize = 65_534;

/// State of the delivery of one message with QoS 1 or 2.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeliveryState {
    /// The message is not in flight: an earlier connection completed it, or it has not been sent yet.
    Absent,
    /// PUBLISH was sent with QoS 1; PUBACK is due.
    AwaitsPubAck,
    /// PUBLISH was sent with QoS 2; PUBREC is due.
    AwaitsPubRec,
    /// PUBREC arrived, or the message was dropped. PUBREL is sent once that is saved in the client's stored session.
    Releasing,
    /// PUBREL was sent; PUBCOMP from the client is due.
    AwaitsPubComp,
    /// The delivery is complete.
    Done,
}

/// Messages in flight to the client, in the order of their sequence numbers. The packet identifier of a message is
/// computed from its sequence number.
///
/// A new message is sent only while fewer than `limit` messages are in flight [MQTT-3.3.4-9]. No two messages in flight
/// have the same packet identifier [MQTT-2.2.1-4].
#[derive(Debug)]
pub(crate) struct Window {
    /// Sequence number of the first message in `flights`.
    first: u64,
    /// Sequence number of the next message to send.
    next: u64,
    /// States of the messages from `first` on, without gaps in the sequence numbers.
    flights: VecDeque<DeliveryState>,
    in_flight: u16,
    /// Number of messages in flight at which no further message is sent. It is at most the client's Receive Maximum.
    limit: u16,
}

impl Window {
    pub(crate) fn new(first: u64, limit: u16) -> Self {
        Self { first, next: first, flights: VecDeque::new(), in_flight: 0, limit }
    }

    pub(crate) fn limit(&self) -> u16 {
        self.limit
    }

    pub(crate) fn in_flight(&self) -> u16 {
        self.in_flight
    }

    /// Returns the sequence number of the next message to send. Messages below it were sent or completed on this
    /// connection.
    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    /// Returns whether the message with this sequence number can be sent now.
    pub(crate) fn admits(&self, seq: u64) -> bool {
        self.in_flight < self.limit && self.fits(seq)
    }

    fn fits(&self, seq: u64) -> bool {
        self.flights.is_empty()
            || usize::try_from(seq.saturating_sub(self.first)).is_ok_and(|distance| distance < SPAN_MAX)
    }

    /// Records that a message was sent, and returns its packet identifier. Messages must be passed in the order of
    /// their sequence numbers; skipped ones count as done.
    pub(crate) fn sent(&mut self, seq: u64, flight: DeliveryState) -> PacketId {
        self.pass(seq);
        if self.flights.is_empty() {
            self.first = seq;
        }
        self.put(seq, flight);
        self.next = seq + 1;
        packet_id_of(seq)
    }

    /// Records that unsent messages below the sequence number `next` need no delivery.
    pub(crate) fn pass(&mut self, next: u64) {
        self.next = self.next.max(next);
        self.shrink();
    }

    /// Restores a message for which PUBREC arrived on an earlier connection, so that PUBREL is due again. Returns
    /// `false` if its sequence number is lower than `first`, or higher than `first` by [`SPAN_MAX`] or more.
    pub(crate) fn restore_released(&mut self, seq: u64) -> bool {
        let fits = seq >= self.first && seq - self.first < SPAN_MAX as u64;
        if fits {
            self.put(seq, DeliveryState::AwaitsPubComp);
        }
        fits
    }

    fn put(&mut self, seq: u64, flight: DeliveryState) {
        let Ok(index) = usize::try_from(seq.saturating_sub(self.first)) else { return };
        if self.flights.len() <= index {
            self.flights.resize(index + 1, DeliveryState::Absent);
        }
        self.flights[index] = flight;
        self.in_flight = self.in_flight.saturating_add(1);
    }

    /// Returns the sequence number and the state of the message in flight with this packet identifier.
    pub(crate) fn find(&self, id: PacketId) -> Option<(u64, DeliveryState)> {
        let first = u32::from(packet_id_of(self.first).get());
        let distance = (u32::from(id.get()) + 65_535 - first) % 65_535;
        let flight = *self.flights.get(usize::try_from(distance).ok()?)?;
        match flight {
            DeliveryState::Absent | DeliveryState::Done => None,
            _ => Some((self.first + u64::from(distance), flight)),
        }
    }

    /// Sets the next state of a message.
    pub(crate) fn advance(&mut self, seq: u64, flight: DeliveryState) {
        let index = usize::try_from(seq.wrapping_sub(self.first)).unwrap_or(usize::MAX);
        if let Some(slot) = self.flights.get_mut(index) {
            *slot = flight;
            if flight == DeliveryState::Done {
                self.in_flight = self.in_flight.saturating_sub(1);
                self.shrink();
            }
        }
    }

    fn shrink(&mut self) {
        while let Some(flight) = self.flights.front() {
            match flight {
                DeliveryState::Done => {}
                DeliveryState::Absent if self.first < self.next => {}
                _ => break,
            }
            self.flights.pop_front();
            self.first += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::num::NonZeroU16;

    fn id(n: u16) -> PacketId {
        NonZeroU16::new(n).unwrap()
    }

    #[test]
    fn packet_ids_follow_the_numbers_around_the_end() {
        let mut window = Window::new(65_534, 10);
        assert_eq!(window.sent(65_534, DeliveryState::AwaitsPubAck), id(65_534));
        assert_eq!(window.sent(65_535, DeliveryState::AwaitsPubAck), id(65_535));
        assert_eq!(window.sent(65_536, DeliveryState::AwaitsPubRec), id(1));
        assert_eq!(window.find(id(65_535)), Some((65_535, DeliveryState::AwaitsPubAck)));
        assert_eq!(window.find(id(1)), Some((65_536, DeliveryState::AwaitsPubRec)));
        assert_eq!(window.find(id(2)), None);
        window.advance(65_535, DeliveryState::Done);
        assert_eq!(window.find(id(65_535)), None);
        assert_eq!(window.find(id(65_534)), Some((65_534, DeliveryState::AwaitsPubAck)));
        window.advance(65_534, DeliveryState::Done);
        assert_eq!(window.first, 65_536);
        assert_eq!(window.in_flight, 1);
    }

    #[test]
    fn an_entry_that_is_never_acknowledged_stops_the_window_before_its_id_repeats() {
        let mut window = Window::new(1, 10);
        window.sent(1, DeliveryState::AwaitsPubAck);
        let mut seq = 2;
        while window.admits(seq) {
            window.sent(seq, DeliveryState::AwaitsPubAck);
            window.advance(seq, DeliveryState::Done);
            seq += 1;
        }
        assert_eq!(seq, 65_535);
        window.advance(1, DeliveryState::Done);
        assert!(window.admits(seq));
    }

    #[test]
    fn released_entries_stay_while_those_between_them_are_sent_again() {
        let mut window = Window::new(10, 10);
        assert!(window.restore_released(12));
        assert!(window.restore_released(11));
        assert!(!window.restore_released(9));
        assert_eq!(window.in_flight, 2);
        window.sent(10, DeliveryState::AwaitsPubAck);
        assert_eq!(window.find(packet_id_of(10)), Some((10, DeliveryState::AwaitsPubAck)));
        assert_eq!(window.find(packet_id_of(11)), Some((11, DeliveryState::AwaitsPubComp)));
        window.sent(13, DeliveryState::AwaitsPubRec);
        window.advance(11, DeliveryState::Done);
        window.advance(10, DeliveryState::Done);
        assert_eq!(window.first, 12);
        assert_eq!(window.find(packet_id_of(12)), Some((12, DeliveryState::AwaitsPubComp)));
    }
}
