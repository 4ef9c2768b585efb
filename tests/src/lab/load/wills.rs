//! Clients with wills, and the subscriber that receives them.

use super::{Actor, Identity, Io, LinkRequest, Phase, millis};
use crate::answer;
use crate::lab::checker::{Event, Holder, Loss};
use crate::wire::{self, Incoming};
use std::collections::HashMap;

/// Client with a will that connects for one to five seconds. It ends the connection with or without DISCONNECT, and
/// then connects with a new client id and a new will.
#[derive(Default)]
pub(super) struct ClientWithWill {
    run: u32,
    will: usize,
    step: usize,
    alive: bool,
    /// Time at which the connection ends, and whether the client then sends DISCONNECT.
    ends: (u64, bool),
    leaving: bool,
    reborn: u64,
    /// Number in the client id.
    name: usize,
    /// Number and client id of each will that the broker has accepted.
    accepted: Vec<(usize, String)>,
    /// Whether a node has sent the client away. It then keeps its id, so that its will must not be published.
    is_sent_away: bool,
}

impl ClientWithWill {
    /// Creates one of `step` clients with wills. Each client numbers its wills in steps of `step`, so that all numbers
    /// differ.
    pub(super) fn new(run: u32, id: usize, step: usize) -> Self {
        Self { run, will: id, step, ..Self::default() }
    }

    fn client_id(&self) -> String {
        format!("lab-{}-mortal-{}", self.run, self.name)
    }
}

impl Actor for ClientWithWill {
    fn identity(&mut self) -> Identity {
        // The broker may have stored the will of a CONNECT that it never answered, so each number is used only once.
        self.will += self.step;
        if !self.is_sent_away {
            self.name = self.will;
        }
        let will = Some((format!("will/{}", self.run), self.will.to_string()));
        Identity { client_id: self.client_id(), will, ..Identity::default() }
    }

    fn connected(&mut self, _: bool, _: u16, io: &mut Io<'_>) {
        (self.alive, self.leaving, self.is_sent_away) = (true, false, false);
        self.ends = (io.at + millis(1_000 + io.random.below(4_000)), io.random.below(2) == 0);
        self.accepted.push((self.will, self.client_id()));
        io.see(Event::WillSet { will: self.will });
    }

    fn learn_of(&mut self, loss: &Loss, io: &mut Io<'_>) {
        for (will, _) in self.accepted.iter().filter(|(_, client_id)| loss.empties(client_id)) {
            io.see(Event::Emptied(Holder::Will(*will)));
        }
    }

    fn packet(&mut self, incoming: &Incoming<'_>, io: &mut Io<'_>) {
        self.is_sent_away = io.is_hurried && io.phase == Phase::Play && matches!(incoming, Incoming::Disconnect(0x9c));
    }

    fn disconnected(&mut self, io: &mut Io<'_>) {
        self.alive = false;
        self.reborn = io.at + millis(100);
        let clean = match self.leaving || self.is_sent_away {
            // A node that shuts down normally does not publish the wills of its clients.
            false if io.leaving => None,
            // The watcher may not have subscribed yet.
            false if io.phase == Phase::SetUp => None,
            false => Some(false),
            true if io.calm => Some(true),
            true => None,
        };
        io.see(Event::WillEnds { will: self.will, clean });
    }

    fn tick(&mut self, io: &mut Io<'_>) {
        if io.online && (io.phase > Phase::Play || io.phase == Phase::Play && io.at > self.ends.0) {
            // At the end of the run, all clients send DISCONNECT.
            self.leaving = self.ends.1 || io.phase > Phase::Play;
            io.wish = if self.leaving { LinkRequest::Leave } else { LinkRequest::Break };
        } else if !io.online && !self.alive && io.phase <= Phase::Play && io.at > self.reborn {
            self.reborn = u64::MAX;
            io.wish = LinkRequest::Come(io.random.below(io.nodes as u64) as usize);
        } else if !io.online && !self.alive && io.phase > Phase::Play {
            io.wish = LinkRequest::Break;
        }
    }

    fn is_done(&self, phase: Phase) -> bool {
        match phase {
            Phase::SetUp => self.alive,
            _ => !self.alive,
        }
    }
}

/// Client with a persistent session that receives all wills.
pub(super) struct Watcher {
    run: u32,
    subscribed: bool,
    connection: u32,
    online: bool,
    seen: HashMap<usize, u32>,
}

impl Watcher {
    pub(super) fn new(run: u32) -> Self {
        Self { run, subscribed: false, connection: 0, online: false, seen: HashMap::new() }
    }

    fn subscribe(&self, io: &mut Io<'_>) {
        wire::subscribe(io.out, io.level, 1, &[(format!("will/{}", self.run), 1)]);
    }
}

impl Actor for Watcher {
    fn identity(&mut self) -> Identity {
        Identity { client_id: format!("lab-{}-watcher", self.run), persistent: true, ..Identity::default() }
    }

    fn connected(&mut self, session_present: bool, _: u16, io: &mut Io<'_>) {
        self.connection += 1;
        self.online = true;
        self.subscribed &= session_present;
        if !self.subscribed {
            self.subscribe(io);
        }
    }

    fn packet(&mut self, incoming: &Incoming<'_>, io: &mut Io<'_>) {
        answer(incoming, io.out);
        match incoming {
            Incoming::SubAck(_, [..0x80]) => self.subscribed = true,
            // The load may begin while the subscription routes have no leader.
            Incoming::SubAck(..) => self.subscribe(io),
            Incoming::Publish(publish) => {
                let will = std::str::from_utf8(publish.payload).ok().and_then(|text| text.parse().ok());
                if let Some(will) = will {
                    let before = self.seen.insert(will, self.connection);
                    let repeated = before.is_some_and(|connection| publish.dup || connection != self.connection);
                    io.see(Event::WillSeen { will, repeated });
                }
            }
            _ => {}
        }
    }

    fn learn_of(&mut self, loss: &Loss, io: &mut Io<'_>) {
        if loss.empties(&self.identity().client_id) {
            io.see(Event::Emptied(Holder::Watcher));
            self.subscribed = false;
            self.subscribe(io);
        }
    }

    fn disconnected(&mut self, _io: &mut Io<'_>) {
        self.online = false;
    }

    fn tick(&mut self, _io: &mut Io<'_>) {}

    fn is_done(&self, phase: Phase) -> bool {
        match phase {
            Phase::SetUp | Phase::Drain => self.subscribed && self.online,
            _ => true,
        }
    }
}
