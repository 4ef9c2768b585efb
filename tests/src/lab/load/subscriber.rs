//! Clients of the fault laboratory that subscribe, and report each received message to the checker.

use super::{Actor, ClientStates, Identity, Io, LinkRequest, Phase, millis};
use crate::answer;
use crate::lab::checker::{Delivery, Event, Holder, Loss};
use crate::lab::payload::message_of;
use crate::wire::{self, AckKind, Incoming};

/// Client that is subscribed to one filter at QoS 2.
pub(super) struct Subscriber {
    run: u32,
    sink: usize,
    cast: ClientStates,
    habit: Habit,
    filter: String,
    subscribed: bool,
    online: bool,
    /// Time at which the client moves to another node or comes back.
    moves: u64,
    is_moving: bool,
    /// Packet id of a QoS 2 message whose PUBREC the client sends behind its next CONNECT.
    unanswered: Option<u16>,
    /// Time at which the client repeats a SUBSCRIBE that was refused.
    subscribes: u64,
    /// Time at which the client came back from a failed node, until its first message arrives.
    came: Option<u64>,
}

/// Behaviour of a subscriber while messages are published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Habit {
    Stay,
    /// Changes to another node every second or two, but only when a message arrives. A new connection would hide that
    /// the old one got no more messages.
    Move,
    /// Stays offline until the end of the run.
    Away,
    /// Stays offline for a second after the loss of its node, and then connects to another one.
    Return,
    /// Stays online, with a session that ends with its connection.
    Live,
}

impl Subscriber {
    pub(super) fn new(run: u32, sink: usize, cast: ClientStates, habit: Habit, filter: String) -> Self {
        Self {
            run,
            sink,
            cast,
            habit,
            filter,
            subscribed: false,
            online: false,
            moves: 0,
            is_moving: false,
            unanswered: None,
            subscribes: u64::MAX,
            came: None,
        }
    }
}

impl Actor for Subscriber {
    fn identity(&mut self) -> Identity {
        let client_id = format!("lab-{}-{:?}-{}", self.run, self.habit, self.sink).to_lowercase();
        Identity { client_id, persistent: self.habit != Habit::Live, ..Identity::default() }
    }

    fn dialed(&mut self, out: &mut Vec<u8>) {
        if let Some(packet_id) = self.unanswered.take() {
            wire::ack(out, AckKind::PubRec, packet_id);
        }
    }

    fn connected(&mut self, session_present: bool, _: u16, io: &mut Io<'_>) {
        self.online = true;
        io.see(Event::Connected { sink: self.sink, session_present });
        self.subscribed &= session_present;
        self.subscribes = if self.subscribed { u64::MAX } else { io.at };
        self.moves = io.at + millis(800 + io.random.below(1_500));
        self.came = (self.habit == Habit::Return && self.subscribed).then_some(io.at);
    }

    fn packet(&mut self, incoming: &Incoming<'_>, io: &mut Io<'_>) {
        // The client is about to close the connection, and its acknowledgements have to stay in order.
        if self.unanswered.is_some() {
            return;
        }
        deliver(self.run, self.sink, self.cast, incoming, io);
        match incoming {
            Incoming::Publish(publish) => {
                let waited = self.came.take().map(|came| io.at - came);
                io.first_messages.extend(waited);
                if self.habit == Habit::Move && io.phase == Phase::Play && io.at > self.moves {
                    (self.moves, self.is_moving) = (u64::MAX, true);
                    if io.is_hurried && publish.qos == 2 {
                        self.unanswered = Some(publish.packet_id);
                        return;
                    }
                }
            }
            Incoming::SubAck(_, [..0x80]) => self.subscribed = true,
            // The subscription routes may have no leader when the load begins, and no majority or room during a fault.
            Incoming::SubAck(..) if io.phase == Phase::SetUp || !io.calm => self.subscribes = io.at + millis(200),
            Incoming::SubAck(_, codes) => io.checker.stuck(format!("client {} can't subscribe: {codes:?}", self.sink)),
            _ => {}
        }
        answer(incoming, io.out);
    }

    fn learn_of(&mut self, loss: &Loss, io: &mut Io<'_>) {
        if loss.empties(&self.identity().client_id) {
            io.see(Event::Emptied(Holder::Sink(self.sink)));
            (self.subscribed, self.subscribes) = (false, io.at);
        }
    }

    fn disconnected(&mut self, io: &mut Io<'_>) {
        self.online = false;
        if self.habit == Habit::Return {
            self.moves = io.at + millis(1_000);
            io.wish = LinkRequest::Break;
        }
    }

    fn tick(&mut self, io: &mut Io<'_>) {
        if io.online && io.at >= self.subscribes {
            self.subscribes = u64::MAX;
            wire::subscribe(io.out, io.level, 1, &[(&self.filter, 2)]);
        }
        let away = self.habit == Habit::Away && self.subscribed && io.phase < Phase::Drain;
        if away && io.online {
            io.wish = LinkRequest::Leave;
        } else if !away && !io.online && self.habit == Habit::Away {
            io.wish = LinkRequest::Come(io.node);
        } else if self.habit == Habit::Return && !io.online && io.at > self.moves {
            self.moves = u64::MAX;
            io.wish = LinkRequest::Come(io.node);
        } else if io.online && std::mem::take(&mut self.is_moving) {
            io.wish = LinkRequest::Hop;
        }
    }

    fn is_done(&self, phase: Phase) -> bool {
        match phase {
            Phase::SetUp if self.habit == Habit::Away => self.subscribed && !self.online,
            Phase::SetUp => self.subscribed && self.online,
            Phase::Play | Phase::Settle => true,
            Phase::Drain => self.online,
        }
    }
}

/// Reports a PUBLISH or PUBREL from the broker to the checker.
pub(super) fn deliver(run: u32, sink: usize, cast: ClientStates, incoming: &Incoming<'_>, io: &mut Io<'_>) {
    match incoming {
        Incoming::Publish(publish) => {
            let message = message_of(run, cast.topics, |_| cast.payload, publish.topic, publish.payload);
            let &wire::Publish { qos, dup, packet_id, .. } = publish;
            io.see(match message {
                Some(message) => Event::Delivered(Delivery { sink, message, qos, dup, packet_id }),
                None => Event::Foreign { sink, what: String::from_utf8_lossy(publish.topic).into_owned() },
            });
        }
        Incoming::Ack(AckKind::PubRel, packet_id, _) => io.see(Event::Released { sink, packet_id: *packet_id }),
        _ => {}
    }
}
