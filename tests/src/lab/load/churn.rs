//! Clients that add and remove subscriptions, and check them at the end of a run.

use super::{Actor, ClientStates, Identity, Io, LinkRequest, Phase, millis};
use crate::answer;
use crate::lab::checker::{Event, Holder, Loss};
use crate::wire::{self, AckKind, Incoming};
use std::collections::{HashMap, HashSet};

/// Client with a persistent session that adds and removes subscriptions.
pub(super) struct SubscriptionChanger {
    run: u32,
    cast: ClientStates,
    on: Vec<bool>,
    in_flight: HashMap<u16, usize>,
    last_packet_id: u16,
    due: u64,
    progress: u64,
    online: bool,
    reached: HashSet<usize>,
}

const WINDOW: usize = 8;

impl SubscriptionChanger {
    pub(super) fn new(run: u32, cast: ClientStates) -> Self {
        Self {
            run,
            cast,
            on: vec![false; cast.subscriptions],
            in_flight: HashMap::new(),
            last_packet_id: 0,
            due: 0,
            progress: 0,
            online: false,
            reached: HashSet::new(),
        }
    }
}

impl Actor for SubscriptionChanger {
    fn identity(&mut self) -> Identity {
        Identity { client_id: format!("lab-{}-churner", self.run), persistent: true, ..Identity::default() }
    }

    fn connected(&mut self, _: bool, _: u16, _io: &mut Io<'_>) {
        self.online = true;
    }

    fn packet(&mut self, incoming: &Incoming<'_>, io: &mut Io<'_>) {
        answer(incoming, io.out);
        match incoming {
            Incoming::SubAck(id, [..0x80]) | Incoming::UnsubAck(id, [] | [..0x80]) => {
                if let Some(slot) = self.in_flight.remove(id) {
                    self.progress = io.at;
                    io.see(Event::Switched { slot });
                }
            }
            Incoming::SubAck(id, _) | Incoming::UnsubAck(id, _) => {
                if let Some(slot) = self.in_flight.remove(id) {
                    io.see(Event::SwitchUnknown { slot });
                }
            }
            Incoming::Publish(publish) => {
                let slot: Option<usize> =
                    std::str::from_utf8(publish.topic).ok().and_then(|topic| topic.rsplit('/').next()?.parse().ok());
                self.reached.extend(slot);
            }
            _ => {}
        }
    }

    fn learn_of(&mut self, loss: &Loss, io: &mut Io<'_>) {
        if loss.empties(&self.identity().client_id) {
            io.see(Event::Emptied(Holder::Subscriptions));
        }
    }

    fn disconnected(&mut self, io: &mut Io<'_>) {
        self.online = false;
        for (_, slot) in self.in_flight.drain() {
            io.see(Event::SwitchUnknown { slot });
        }
    }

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
        let slot = io.random.below(self.cast.subscriptions as u64) as usize;
        if self.in_flight.values().any(|one| *one == slot) {
            return;
        }
        self.last_packet_id = if self.last_packet_id == u16::MAX { 1 } else { self.last_packet_id + 1 };
        let (id, filter) = (self.last_packet_id, format!("churn/{}/{slot}", self.run));
        let on = !self.on[slot];
        self.on[slot] = on;
        io.see(Event::Switching { slot, on });
        if on {
            wire::subscribe(io.out, io.level, id, &[(filter, 1)]);
        } else {
            wire::unsubscribe(io.out, io.level, id, &filter);
        }
        if self.in_flight.is_empty() {
            self.progress = io.at;
        }
        self.in_flight.insert(id, slot);
    }

    fn is_done(&self, phase: Phase) -> bool {
        phase == Phase::SetUp || (self.in_flight.is_empty() && (self.online || phase != Phase::Drain))
    }

    fn finish(&mut self, io: &mut Io<'_>) {
        for slot in 0..self.on.len() {
            io.see(Event::Probed { slot, reached: self.reached.contains(&slot) });
        }
    }
}

/// Client that publishes a message to the topic of every changing subscription at the end of a run.
pub(super) struct Prober {
    run: u32,
    cast: ClientStates,
    open: HashSet<u16>,
    begun: bool,
    /// Time at which the last phase of the run began.
    called: Option<u64>,
    progress: u64,
    ended: Option<u64>,
    now: u64,
}

/// Time to wait after the last change of a subscription. Other nodes know a change 50 ms after its acknowledgement
/// (`docs/promises.md`), and the test waits twice as long.
const BOUND: u64 = millis(100);

impl Prober {
    pub(super) fn new(run: u32, cast: ClientStates) -> Self {
        Self {
            run,
            cast,
            open: (1..=cast.subscriptions as u16).collect(),
            begun: false,
            called: None,
            progress: 0,
            ended: None,
            now: 0,
        }
    }

    fn send(&self, dup: bool, io: &mut Io<'_>) {
        for &packet_id in &self.open {
            let topic = format!("churn/{}/{}", self.run, packet_id - 1);
            let publish =
                wire::Publish { dup, qos: 1, retain: false, packet_id, topic: topic.as_bytes(), payload: b"probe" };
            wire::publish(io.out, io.level, &publish);
        }
    }
}

impl Actor for Prober {
    fn identity(&mut self) -> Identity {
        Identity { client_id: format!("lab-{}-prober", self.run), persistent: true, ..Identity::default() }
    }

    fn connected(&mut self, _: bool, _: u16, io: &mut Io<'_>) {
        self.progress = io.at;
        if self.begun {
            self.send(true, io);
        }
    }

    fn packet(&mut self, incoming: &Incoming<'_>, io: &mut Io<'_>) {
        if let Incoming::Ack(AckKind::PubAck, packet_id, ..0x80) = *incoming {
            self.progress = io.at;
            self.open.remove(&packet_id);
            if self.open.is_empty() {
                self.ended = Some(io.at);
            }
        }
    }

    fn disconnected(&mut self, _io: &mut Io<'_>) {}

    fn tick(&mut self, io: &mut Io<'_>) {
        self.now = io.at;
        if io.phase != Phase::Drain || !io.online {
            return;
        }
        let called = *self.called.get_or_insert(io.at);
        if !self.begun {
            if io.at < called + BOUND {
                return;
            }
            (self.begun, self.progress) = (true, io.at);
            self.send(false, io);
        } else if !self.open.is_empty() && io.at > self.progress + millis(self.cast.timeout) {
            io.wish = LinkRequest::Hop;
        }
    }

    fn is_done(&self, phase: Phase) -> bool {
        // Subscribers may receive the last messages a moment after their acknowledgement.
        phase != Phase::Drain || self.ended.is_some_and(|ended| self.now > ended + millis(1_500))
    }
}
