//! Clients that change and read retained messages.

use super::{Actor, ClientStates, Identity, Io, LinkRequest, Phase, millis};
use crate::answer;
use crate::lab::checker::Event;
use crate::wire::{self, AckKind, Incoming};
use std::collections::VecDeque;

/// Client that sets and clears retained messages. It changes each message only after the previous change was
/// acknowledged.
pub(super) struct Setter {
    run: u32,
    cast: ClientStates,
    version: u64,
    due: u64,
    in_flight: VecDeque<Operation>,
    last_packet_id: u16,
    progress: u64,
}

#[derive(Clone, Copy)]
struct Operation {
    packet_id: u16,
    slot: usize,
    version: u64,
    clear: bool,
}

const WINDOW: usize = 8;

impl Setter {
    pub(super) fn new(run: u32, cast: ClientStates) -> Self {
        Self { run, cast, version: 0, due: 0, in_flight: VecDeque::new(), last_packet_id: 0, progress: 0 }
    }

    fn send(&self, operation: Operation, dup: bool, io: &mut Io<'_>) {
        let topic = format!("retained/{}/{}", self.run, operation.slot);
        let payload = if operation.clear { String::new() } else { operation.version.to_string() };
        let (topic, payload) = (topic.as_bytes(), payload.as_bytes());
        let publish = wire::Publish { dup, qos: 1, retain: true, packet_id: operation.packet_id, topic, payload };
        wire::publish(io.out, io.level, &publish);
    }
}

impl Actor for Setter {
    fn identity(&mut self) -> Identity {
        Identity { client_id: format!("lab-{}-setter", self.run), persistent: true, ..Identity::default() }
    }

    fn connected(&mut self, _: bool, _: u16, io: &mut Io<'_>) {
        self.progress = io.at;
        for operation in &self.in_flight {
            self.send(*operation, true, io);
        }
    }

    fn packet(&mut self, incoming: &Incoming<'_>, io: &mut Io<'_>) {
        let Incoming::Ack(AckKind::PubAck, packet_id, code) = *incoming else { return };
        let Some(index) = self.in_flight.iter().position(|one| one.packet_id == packet_id) else { return };
        let Some(Operation { slot, version, .. }) = self.in_flight.remove(index) else { return };
        self.progress = io.at;
        if code < 0x80 {
            io.see(Event::SetAcked { slot, version });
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
        if io.phase != Phase::Play || io.at < self.due || self.in_flight.len() >= WINDOW {
            return;
        }
        self.due = io.at + (1e9 / self.cast.churn) as u64;
        let is_lasting = self.version < self.cast.lasting as u64;
        let changing = self.cast.retained as u64;
        let slot = if is_lasting { changing + self.version } else { io.random.below(changing) } as usize;
        if self.in_flight.iter().any(|one| one.slot == slot) {
            return;
        }
        self.version += 1;
        self.last_packet_id = if self.last_packet_id == u16::MAX { 1 } else { self.last_packet_id + 1 };
        let clear = !is_lasting && io.random.below(4) == 0;
        let operation = Operation { packet_id: self.last_packet_id, slot, version: self.version, clear };
        io.see(Event::Set { slot, version: self.version, clear });
        if self.in_flight.is_empty() {
            self.progress = io.at;
        }
        self.send(operation, false, io);
        self.in_flight.push_back(operation);
    }

    fn is_done(&self, phase: Phase) -> bool {
        phase == Phase::SetUp || self.in_flight.is_empty()
    }
}

/// Client that reads all retained messages as a new subscriber, again and again. At the end of a run, the client reads
/// them once more.
#[derive(Default)]
pub(super) struct Reader {
    run: u32,
    id: usize,
    visit: u64,
    subscribed: bool,
    found: bool,
    /// Time at which the latest retained message arrived.
    quiet: u64,
    next: u64,
    /// `last` is true while the client reads the retained messages after all changes. `done` is true once it has read
    /// these.
    last: bool,
    done: bool,
    reads_in_faults: bool,
    /// Whether the client has a persistent session, and interrupts its connection right after SUBACK.
    is_brief: bool,
    /// Whether the client has interrupted its connection, and expects the retained messages on the next one.
    is_returning: bool,
    /// Whether there was a fault since the client subscribed.
    is_disturbed: bool,
}

/// Nanoseconds after the SUBACK until a brief reader closes its connection.
const BRIEF: u64 = millis(30);

/// Nanoseconds after the latest retained message until the client leaves, if it has received all that it is owed.
const QUIET: u64 = millis(1_500);
/// Nanoseconds of silence until the client stops waiting for retained messages. A node that was cut off
/// may need five seconds to find out what it missed.
const NOTHING: u64 = millis(7_000);

/// Nanoseconds without an acknowledgement for a publisher that show that the cluster does not work.
const STALLED: u64 = millis(1_000);

impl Reader {
    pub(super) fn new(run: u32, id: usize, cast: ClientStates) -> Self {
        Self { run, id, reads_in_faults: cast.reads_in_faults, ..Self::default() }
    }
}

impl Actor for Reader {
    fn identity(&mut self) -> Identity {
        self.visit += u64::from(!self.is_brief);
        let client_id = format!("lab-{}-reader-{}-{}", self.run, self.id, self.visit);
        Identity { client_id, persistent: self.is_brief, starts_clean: !self.is_returning, will: None }
    }

    fn connected(&mut self, _: bool, _: u16, io: &mut Io<'_>) {
        (self.subscribed, self.quiet) = (self.is_returning, io.at);
        if self.is_returning {
            return;
        }
        (self.found, self.is_disturbed) = (false, false);
        self.last = io.phase == Phase::Drain;
        if !io.isolated && (io.calm || self.reads_in_faults) {
            io.see(Event::LookupBegins { reader: self.id });
            wire::subscribe(io.out, io.level, 1, &[(format!("retained/{}/#", self.run), 1)]);
        }
    }

    fn packet(&mut self, incoming: &Incoming<'_>, io: &mut Io<'_>) {
        answer(incoming, io.out);
        match incoming {
            // A node refuses subscriptions while their routes can't be stored. Then no retained messages follow.
            Incoming::SubAck(_, [0x80..=0xff]) => {}
            Incoming::SubAck(..) => {
                // Messages that are queued while a brief reader is away replace retained ones too.
                if !self.is_brief {
                    io.see(Event::LookupSubscribed { reader: self.id });
                }
                (self.subscribed, self.quiet) = (true, io.at);
            }
            Incoming::Publish(publish) => {
                let text = |bytes| std::str::from_utf8(bytes).ok();
                let slot = text(publish.topic).and_then(|topic| topic.rsplit('/').next()?.parse().ok());
                let version = text(publish.payload).and_then(|version| version.parse().ok());
                match (slot, version) {
                    (Some(slot), Some(version)) if publish.retain => {
                        io.see(Event::LookupFound { reader: self.id, slot, version });
                        (self.found, self.quiet) = (true, io.at);
                    }
                    (Some(slot), Some(version)) => io.see(Event::LookupHeard { reader: self.id, slot, version }),
                    _ => {}
                }
            }
            _ => {}
        }
    }

    fn disconnected(&mut self, io: &mut Io<'_>) {
        self.subscribed = false;
        self.next = io.at + millis(200);
    }

    fn tick(&mut self, io: &mut Io<'_>) {
        // On a busy machine, a range can lose its leader without a fault. The messages are still owed afterwards.
        let is_stalled = io.phase == Phase::Play && io.checker.present_gap(io.at) > STALLED;
        let is_owed = self.subscribed && io.at > self.quiet + QUIET && io.checker.owes_retained(self.id);
        if is_stalled && is_owed {
            self.quiet = io.at - QUIET;
        }
        self.is_disturbed |= !io.calm && !self.reads_in_faults;
        if !io.online {
            let last = io.phase == Phase::Drain;
            if io.at > self.next && (io.phase == Phase::Play || (last && !self.done)) {
                self.next = u64::MAX;
                io.wish = LinkRequest::Come(if last { self.id } else { io.node });
            }
            return;
        }
        if self.is_brief && self.subscribed && !self.is_returning && io.at > self.quiet + BRIEF {
            (self.is_returning, io.wish) = (true, LinkRequest::Hop);
            return;
        }
        let over = io.at > self.quiet + if self.found && !is_owed { QUIET } else { NOTHING };
        if over && self.subscribed && !self.is_disturbed {
            io.see(Event::LookupEnds { reader: self.id });
            self.done |= self.last;
        }
        if over {
            (self.subscribed, self.is_returning) = (false, false);
            self.is_brief = io.is_hurried && self.id % 4 == 1;
            self.quiet = u64::MAX - NOTHING;
            io.wish = LinkRequest::Leave;
        }
    }

    fn is_done(&self, phase: Phase) -> bool {
        phase != Phase::Drain || self.done
    }
}
