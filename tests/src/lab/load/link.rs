//! Connection of a client to a node. If the node closes it or stops answering, the client connects to the next node.

use super::Load;
use super::actor::{Actor, Io, LinkRequest, millis};
use crate::Event;
use crate::wire::{self, Connect, Incoming, Level, Will};
use std::io;
use std::time::Duration;

/// Connection of a client to a node, or its attempts to connect.
pub(super) struct Link {
    pub(super) level: Level,
    pub(super) node: usize,
    pub(super) wanted: bool,
    pub(super) state: State,
    pub(super) attempts: u32,
    /// Time of the last packet from the node, and of the last PINGREQ to it.
    pub(super) heard: u64,
    pub(super) pinged: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Down {
        retry: u64,
    },
    Connecting {
        since: u64,
    },
    Up,
    /// DISCONNECT was sent, and the node has not closed the connection yet.
    Leaving {
        since: u64,
    },
}

/// Nanoseconds without a packet after which a client gives up its node. The client sends a PINGREQ before.
const SILENCE: u64 = millis(2_500);
const PING: u64 = millis(1_000);
const KEEP_ALIVE: u16 = 10;
/// Seconds that a session outlives its connection.
const EXPIRY: u32 = 3_600;
/// Time after a fault during which clients don't expect normal service.
const CALM: Duration = Duration::from_secs(3);

impl Load {
    /// Runs all clients for one step: opens and closes connections, and handles the packets that have arrived.
    pub(super) fn turn(&mut self) -> io::Result<()> {
        std::thread::sleep(self.pause);
        for at in 0..self.links.len() {
            self.tend(at);
        }
        let mut came = std::mem::take(&mut self.links);
        let Self {
            swarm,
            actors,
            checker,
            latency,
            first_messages,
            random,
            phase,
            epoch,
            isolated,
            restless,
            leaving,
            last_fault,
            addresses,
            listed,
            is_hurried,
            ..
        } = self;
        let calm = !*restless && last_fault.is_none_or(|at| at.elapsed() > CALM);
        let result = swarm.turn(Duration::from_millis(2), |at, event, out| {
            let (link, now) = (&mut came[at], epoch.elapsed().as_nanos() as u64);
            let mut io = Io {
                at: now,
                phase: *phase,
                online: link.state == State::Up,
                level: link.level,
                node: link.node,
                nodes: addresses.len(),
                listed,
                isolated: isolated.contains(&link.node),
                calm,
                leaving: *leaving == Some(link.node),
                is_hurried: *is_hurried,
                out,
                wish: LinkRequest::Nothing,
                checker: &mut *checker,
                latency: &mut *latency,
                first_messages: &mut *first_messages,
                random: &mut *random,
            };
            let actor = &mut actors[at];
            link.heard = now;
            match event {
                Event::Packet(Incoming::ConnAck { session_present, code: 0, receive_maximum }) => {
                    (link.state, link.attempts, io.online) = (State::Up, 0, true);
                    actor.connected(session_present, receive_maximum, &mut io);
                }
                Event::Packet(Incoming::ConnAck { .. }) => {}
                Event::Packet(incoming) => actor.packet(&incoming, &mut io),
                Event::Closed => {
                    let connected = matches!(link.state, State::Up | State::Leaving { .. });
                    link.lost(now, addresses.len());
                    if connected {
                        io.online = false;
                        actor.disconnected(&mut io);
                    }
                }
            }
            let wish = io.wish;
            link.wish(wish);
        });
        self.links = came;
        result.map(|_| ())
    }

    /// Performs the steps that are due for a client: connects, closes, sends PINGREQ or DISCONNECT, and lets the client
    /// act.
    fn tend(&mut self, at: usize) {
        let now = self.now();
        let nodes = self.addresses.len();
        let link = &mut self.links[at];
        match link.state {
            State::Down { retry } if link.wanted && now >= retry => self.dial(at, now),
            State::Connecting { since } if now > since + 2 * self.timeout || !link.wanted => self.cut(at, now),
            State::Leaving { since } if now > since + 2 * self.timeout => self.cut(at, now),
            State::Up if !link.wanted => self.leave(at, now),
            State::Up if now > link.heard + SILENCE => self.cut(at, now),
            State::Up if now > link.heard.max(link.pinged) + PING => {
                link.pinged = now;
                wire::ping(self.swarm.out(at));
            }
            _ => {}
        }
        debug_assert!(self.links[at].node < nodes);
        let wish = self.act(at, |actor, io| actor.tick(io));
        match wish {
            LinkRequest::Hop => self.cut(at, now),
            LinkRequest::Break => {
                self.links[at].wanted = false;
                self.cut(at, now);
            }
            // The client believes that it has sent DISCONNECT, so the node must not close the connection before.
            LinkRequest::Leave if self.links[at].state == State::Up => self.leave(at, now),
            wish => self.links[at].wish(wish),
        }
    }

    fn leave(&mut self, at: usize, now: u64) {
        (self.links[at].state, self.links[at].wanted) = (State::Leaving { since: now }, false);
        wire::disconnect(self.swarm.out(at));
    }

    /// Calls a function of a client with the state of the run, and returns the client's request to connect or
    /// disconnect.
    pub(super) fn act(&mut self, at: usize, act: impl FnOnce(&mut dyn Actor, &mut Io<'_>)) -> LinkRequest {
        let (now, nodes) = (self.now(), self.addresses.len());
        let link = &self.links[at];
        let online = link.state == State::Up;
        let mut nowhere = Vec::new();
        let mut io = Io {
            at: now,
            phase: self.phase,
            online,
            level: link.level,
            node: link.node,
            nodes,
            listed: &self.listed,
            isolated: self.isolated.contains(&link.node),
            leaving: self.leaving == Some(link.node),
            calm: !self.restless && self.last_fault.is_none_or(|at| at.elapsed() > CALM),
            is_hurried: self.is_hurried,
            out: if online { self.swarm.out(at) } else { &mut nowhere },
            wish: LinkRequest::Nothing,
            checker: &mut self.checker,
            latency: &mut self.latency,
            first_messages: &mut self.first_messages,
            random: &mut self.random,
        };
        act(self.actors[at].as_mut(), &mut io);
        io.wish
    }

    fn dial(&mut self, at: usize, now: u64) {
        let identity = self.actors[at].identity();
        let link = &mut self.links[at];
        link.node = next_listed(&self.listed, link.node);
        let will = identity.will.as_ref().map(|(topic, payload)| Will { topic, payload, delay: 0 });
        let connect = Connect {
            clean: !identity.persistent || identity.starts_clean,
            keep_alive: KEEP_ALIVE,
            session_expiry: if identity.persistent { EXPIRY } else { 0 },
            will,
            ..Connect::clean(link.level, &identity.client_id)
        };
        match self.swarm.dial(at, self.addresses[link.node], &connect) {
            Ok(()) => {
                link.state = State::Connecting { since: now };
                self.actors[at].dialed(self.swarm.out(at));
            }
            Err(_) => link.lost(now, self.addresses.len()),
        }
        link.heard = now;
    }

    /// Closes the connection of a client without a DISCONNECT.
    pub(super) fn cut(&mut self, at: usize, now: u64) {
        let connected = matches!(self.links[at].state, State::Up | State::Leaving { .. });
        self.swarm.close(at);
        self.links[at].lost(now, self.addresses.len());
        if connected {
            let wish = self.act(at, |actor, io| actor.disconnected(io));
            self.links[at].wish(wish);
        }
    }
}

/// Returns the first of the `listed` nodes from `node` on, wrapping around.
pub(super) fn next_listed(listed: &[usize], node: usize) -> usize {
    listed.iter().find(|listed| **listed >= node).or(listed.first()).copied().unwrap_or(0)
}

impl Link {
    fn lost(&mut self, now: u64, nodes: usize) {
        self.attempts += 1;
        // The first attempt to reconnect is immediate. Later ones wait up to 200 ms.
        let wait = millis(20 * u64::from(self.attempts.saturating_sub(1).min(10)));
        self.state = State::Down { retry: now + wait };
        self.node = (self.node + 1) % nodes;
    }

    fn wish(&mut self, wish: LinkRequest) {
        match wish {
            LinkRequest::Nothing => {}
            // The connection can't be closed while packets are handled, so the link closes it on its next turn.
            LinkRequest::Hop => self.heard = 0,
            LinkRequest::Leave | LinkRequest::Break => self.wanted = false,
            LinkRequest::Come(node) => {
                self.wanted = true;
                if matches!(self.state, State::Down { .. }) {
                    (self.node, self.state, self.attempts) = (node, State::Down { retry: 0 }, 0);
                }
            }
        }
    }
}
