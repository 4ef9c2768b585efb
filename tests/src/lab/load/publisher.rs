//! Clients of the fault laboratory that publish numbered messages.

use super::{Actor, ClientStates, Identity, Io, LinkRequest, Phase, millis};
use crate::lab::checker::{Event, Holder, Loss, Message};
use crate::lab::payload::{payload, topic_of};
use crate::wire::{self, AckKind, Incoming};
use std::collections::VecDeque;

/// Client that publishes at a fixed rate. After a reconnect it repeats the messages without an acknowledgement, in
/// order.
pub(super) struct Publisher {
    run: u32,
    id: usize,
    qos: u8,
    persistent: bool,
    /// Whether the client uses a packet id again together with its PUBREL, before it gets PUBCOMP. The standard forbids
    /// that, but rumqttc does it.
    is_hasty: bool,
    /// Packet ids for which a hasty client will send PUBREL with its next message.
    unreleased: Vec<u16>,
    cast: ClientStates,
    next: u64,
    /// Time at which the next message is due.
    due: u64,
    window: usize,
    in_flight: VecDeque<InFlight>,
    last_packet_id: u16,
    /// Time of the latest acknowledgement, or of the first message after a pause. The client connects to another node
    /// if no acknowledgement follows within its timeout.
    progress: u64,
}

#[derive(Clone, Copy)]
struct InFlight {
    packet_id: u16,
    number: u64,
    sent: u64,
    received: bool,
}

const WINDOW: usize = 20;

impl Publisher {
    pub(super) fn new(run: u32, id: usize, qos: u8, persistent: bool, cast: ClientStates, phase: u64) -> Self {
        let due = phase * 1_000_000;
        Self {
            run,
            id,
            qos,
            persistent,
            is_hasty: cast.hasty && qos == 2 && id % 8 == 5,
            unreleased: Vec::new(),
            cast,
            next: 0,
            due,
            window: WINDOW,
            in_flight: VecDeque::new(),
            last_packet_id: 0,
            progress: 0,
        }
    }

    fn message(&self, number: u64) -> Message {
        Message { publisher: self.id, number }
    }

    fn send(&self, packet_id: u16, number: u64, dup: bool, io: &mut Io<'_>) {
        let message = self.message(number);
        let (topic, payload) =
            (topic_of(self.run, self.cast.topics, message), payload(self.run, message, self.cast.payload));
        let publish =
            wire::Publish { dup, qos: self.qos, retain: false, packet_id, topic: topic.as_bytes(), payload: &payload };
        wire::publish(io.out, io.level, &publish);
    }

    fn packet_id(&mut self) -> u16 {
        if self.is_hasty {
            let in_use = |id| self.in_flight.iter().any(|one| one.packet_id == id && !one.received);
            return (1..u16::MAX).find(|id| !in_use(*id)).unwrap_or(u16::MAX);
        }
        self.last_packet_id = if self.last_packet_id == u16::MAX { 1 } else { self.last_packet_id + 1 };
        self.last_packet_id
    }
}

/// Publishes to a topic without subscribers. A subscriber that gets this message with its neighbor reports it.
fn send_decoy(io: &mut Io<'_>) {
    let decoy = wire::Publish { dup: false, qos: 0, retain: false, packet_id: 0, topic: b"decoy", payload: b"decoy" };
    wire::publish(io.out, io.level, &decoy);
}

impl Actor for Publisher {
    fn identity(&mut self) -> Identity {
        let client_id = format!("lab-{}-publisher-{}", self.run, self.id);
        Identity { client_id, persistent: self.persistent, ..Identity::default() }
    }

    fn learn_of(&mut self, loss: &Loss, io: &mut Io<'_>) {
        if loss.empties(&self.identity().client_id) {
            io.see(Event::Emptied(Holder::Publisher(self.id)));
        }
    }

    fn connected(&mut self, session_present: bool, receive_maximum: u16, io: &mut Io<'_>) {
        self.window = WINDOW.min(receive_maximum.into());
        self.progress = io.at;
        self.unreleased.clear();
        if self.is_hasty {
            // rumqttc repeats the PUBRELs last.
            self.in_flight.make_contiguous().sort_by_key(|one| one.received);
        }
        for index in 0..self.in_flight.len() {
            let InFlight { number, received, .. } = self.in_flight[index];
            if !session_present {
                // If the broker has lost the session, it takes a repeated message for a new one, so the message gets a
                // new packet id. A QoS 2 message is not repeated, because it would arrive twice.
                if received || (self.qos == 2 && self.persistent) {
                    continue;
                }
                self.in_flight[index].packet_id = self.packet_id();
            }
            let packet_id = self.in_flight[index].packet_id;
            if received {
                wire::ack(io.out, AckKind::PubRel, packet_id);
            } else {
                io.see(Event::Repeated(self.message(number)));
                self.send(packet_id, number, session_present, io);
            }
        }
        if !session_present && self.qos == 2 {
            if self.next > 0 {
                io.see(Event::SessionLost { publisher: self.id });
            }
            self.in_flight.clear();
        }
    }

    fn packet(&mut self, incoming: &Incoming<'_>, io: &mut Io<'_>) {
        let Incoming::Ack(kind, packet_id, code) = *incoming else { return };
        let is_answered = |one: &InFlight| {
            one.packet_id == packet_id && (!self.is_hasty || one.received == (kind == AckKind::PubComp))
        };
        let Some(index) = self.in_flight.iter().position(is_answered) else { return };
        let InFlight { number, sent, received, .. } = self.in_flight[index];
        self.progress = io.at;
        match kind {
            // PUBCOMP carries reason code 0x92 if the exchange was complete before (MQTT 5.0 §3.7.2.1).
            AckKind::PubComp => drop(self.in_flight.remove(index)),
            _ if code >= 0x80 => {
                if code == 0x80 {
                    io.checker.stuck(format!("publisher {} got the final refusal 0x80 for message {number}", self.id));
                }
                io.see(Event::Refused(self.message(number)));
                self.in_flight.remove(index);
            }
            AckKind::PubAck | AckKind::PubRec => {
                if !received {
                    io.latency.record(io.at - sent);
                    io.see(Event::Acked(self.message(number), io.node));
                }
                if kind == AckKind::PubAck {
                    self.in_flight.remove(index);
                } else {
                    self.in_flight[index].received = true;
                    if self.is_hasty {
                        self.unreleased.push(packet_id);
                    } else {
                        wire::ack(io.out, AckKind::PubRel, packet_id);
                    }
                }
            }
            AckKind::PubRel => {}
        }
    }

    fn disconnected(&mut self, _io: &mut Io<'_>) {}

    fn tick(&mut self, io: &mut Io<'_>) {
        if !io.online {
            return;
        }
        if !self.in_flight.is_empty() && io.at > self.progress + millis(self.cast.timeout) {
            io.wish = LinkRequest::Hop;
            return;
        }
        if io.phase != Phase::Play || io.at >= self.due {
            self.unreleased.drain(..).for_each(|packet_id| wire::ack(io.out, AckKind::PubRel, packet_id));
        }
        let pause = (1e9 / self.cast.rate) as u64;
        while io.phase == Phase::Play && io.at >= self.due && self.in_flight.len() < self.window {
            // Messages that were due more than a second ago are skipped.
            self.due = (self.due + pause).max(io.at.saturating_sub(1_000_000_000));
            let number = self.next;
            self.next += 1;
            io.see(Event::Sent(self.message(number)));
            let packet_id = if self.qos == 0 { 0 } else { self.packet_id() };
            let has_decoys = io.is_hurried && number.is_multiple_of(8);
            if has_decoys {
                send_decoy(io);
            }
            self.send(packet_id, number, false, io);
            if has_decoys {
                send_decoy(io);
            }
            if self.qos > 0 {
                if self.in_flight.is_empty() {
                    self.progress = io.at;
                }
                self.in_flight.push_back(InFlight { packet_id, number, sent: io.at, received: false });
            }
        }
    }

    fn is_done(&self, phase: Phase) -> bool {
        phase == Phase::SetUp || self.in_flight.is_empty()
    }
}
