//! Clients of a tenant that sends little, and measures how long its messages and logins take.

use super::{Addresses, TIMEOUT, login};
use crate::wire::{self, Connect, Incoming, Level, Publish};
use crate::{Event, Histogram, Swarm};
use std::cell::Cell;
use std::io;
use std::time::{Duration, Instant};

const TENANT: &str = "quiet";
/// Time between two messages or logins. The kinds take turns.
const EVERY: Duration = Duration::from_millis(3);
/// Time after which a message counts as lost.
const LOST_AFTER: Duration = Duration::from_secs(10);
/// Number of the kind `login`, and of the client that logs in. The other kinds have a publisher with their number.
const LOGIN: usize = 3;

/// Times from PUBLISH to delivery, and from the start of a connection to CONNACK.
#[derive(Default)]
pub(super) struct Waits {
    times: [Histogram; 4],
    pub(super) lost: u64,
}

impl Waits {
    /// Names of the kinds. Those of messages are also their topics.
    pub(super) const KINDS: [&str; 4] = ["live", "stored", "retained", "login"];

    pub(super) fn p99(&self, kind: usize) -> Duration {
        self.times[kind].quantile(0.99)
    }
}

pub(super) struct Quiet {
    swarm: Swarm,
    at: Addresses,
}

impl Quiet {
    pub(super) fn start(at: Addresses) -> io::Result<Self> {
        let mut swarm = Swarm::new(true)?;
        for kind in Waits::KINDS {
            swarm.connect(at.publishers, &login(TENANT, Connect::clean(Level::V4, kind)))?;
        }
        for kind in &Waits::KINDS[..LOGIN] {
            let id = format!("reader-{kind}");
            let connect = Connect { clean: *kind != "stored", ..Connect::clean(Level::V4, &id) };
            let subscriber = swarm.connect(at.subscribers, &login(TENANT, connect))?;
            wire::subscribe(swarm.out(subscriber), Level::V4, 1, &[(kind, 1)]);
        }
        let (all, ready) = (swarm.len() + LOGIN, Cell::new(0));
        let count = |_, event: Event<'_>, _: &mut Vec<u8>| {
            let is_ready = matches!(event, Event::Packet(Incoming::ConnAck { code: 0, .. } | Incoming::SubAck(..)));
            ready.set(ready.get() + usize::from(is_ready));
        };
        swarm.turn_until("the quiet clients are ready", TIMEOUT, count, || ready.get() == all)?;
        Ok(Self { swarm, at })
    }

    /// Sends for some time, waits for the last messages, and disconnects.
    pub(super) fn measure(mut self, during: Duration) -> io::Result<Waits> {
        let (start, mut waits, mut login_began) = (Instant::now(), Waits::default(), None);
        let nanos = || start.elapsed().as_nanos() as u64;
        let mut step = 0;
        while start.elapsed() < during || waits.lost > 0 && start.elapsed() < during + LOST_AFTER {
            while start.elapsed() < during && start.elapsed() >= EVERY * step {
                let kind = step as usize % Waits::KINDS.len();
                step += 1;
                if kind != LOGIN {
                    let (topic, payload) = (Waits::KINDS[kind].as_bytes(), &nanos().to_be_bytes());
                    let (retain, packet_id) = (topic == b"retained", self.swarm.packet_id(kind));
                    let message = Publish { dup: false, qos: 1, retain, packet_id, topic, payload };
                    wire::publish(self.swarm.out(kind), Level::V4, &message);
                    waits.lost += 1;
                } else if login_began.is_none() {
                    login_began = Some(nanos());
                    self.swarm.close(LOGIN);
                    self.swarm.dial(LOGIN, self.at.publishers, &login(TENANT, Connect::clean(Level::V4, "login")))?;
                }
            }
            self.swarm.turn(Duration::from_millis(1), |client, event, _| match event {
                // The retained message of an earlier measurement has the flag.
                Event::Packet(Incoming::Publish(Publish { retain: false, dup: false, payload, .. })) => {
                    let sent = payload.first_chunk().map_or(0, |sent| u64::from_be_bytes(*sent));
                    waits.times[client - LOGIN - 1].record(nanos().saturating_sub(sent));
                    waits.lost = waits.lost.saturating_sub(1);
                }
                Event::Packet(Incoming::ConnAck { code, .. }) => {
                    login_began.take().into_iter().for_each(|began| waits.times[LOGIN].record(nanos() - began));
                    waits.lost += u64::from(code != 0);
                }
                _ => {}
            })?;
        }
        self.swarm.flush();
        Ok(waits)
    }
}
