//! Measures the CPU time for queueing messages for offline clients, and for sending them when the clients return.

use super::durable::{create_sessions, drain, publish};
use super::figures::Span;
use super::{Figures, Target, connect};
use crate::{Swarm, Usage};
use std::io;

const WINDOW: u64 = 100;

/// Messages with QoS 1 that wait for clients with persistent sessions.
#[derive(Clone, Copy, Debug)]
pub(super) struct Queued {
    pub(super) sessions: usize,
    /// Number of messages for each session.
    pub(super) each: u64,
    /// Whether all sessions get the same messages. Otherwise each session has a publisher of its own.
    pub(super) shared: bool,
    /// Whether to measure the return of the clients instead of the queueing.
    pub(super) drained: bool,
}

impl Queued {
    pub(super) fn run(&self, target: &Target) -> io::Result<Figures> {
        let before = Usage::of(target.pid)?;
        let mut swarm = Swarm::new(true)?;
        create_sessions(&mut swarm, target, self.sessions, self.shared)?;
        let publishers = if self.shared { 1 } else { self.sessions };
        let (clients, receive_maximum) = connect(&mut swarm, target, "load-publisher", publishers, true)?;
        let span = Span::start(target)?;
        publish(&mut swarm, clients.start, publishers, WINDOW.min(receive_maximum.into()), self.each)?;
        let mut queueing = Figures { unit: "queued", rss_before: before.rss, ..Figures::default() };
        span.end(&mut queueing, self.each * self.sessions as u64)?;
        let draining = drain(&mut swarm, target, self.sessions, self.each)?;
        if self.drained {
            return Ok(Figures { rss_before: before.rss, ..draining });
        }
        Ok(Figures { found: draining.found, ..queueing })
    }
}

/// Measures messages for queues that are full, and drop their oldest message for each new one. For comparison, measures
/// the messages that fill them.
pub(super) fn full(target: &Target) -> io::Result<Figures> {
    const SESSIONS: usize = 16;
    /// The default of `SessionInboxSize`.
    const ROOM: u64 = 10_000;
    let (mut swarm, rss_before) = (target.swarm()?, Usage::of(target.pid)?.rss);
    create_sessions(&mut swarm, target, SESSIONS, false)?;
    let (publishers, _) = connect(&mut swarm, target, "load-publisher", SESSIONS, true)?;
    let mut queue = |each| -> io::Result<Figures> {
        let (mut figures, span) = (Figures { unit: "queued", rss_before, ..Figures::default() }, Span::start(target)?);
        publish(&mut swarm, publishers.start, SESSIONS, WINDOW, each)?;
        span.end(&mut figures, each * SESSIONS as u64).map(|()| figures)
    };
    let (filling, mut full) = (queue(ROOM)?, queue(3 * ROOM)?);
    full.more.push(("CPU time in % of that with room", 100.0 * full.cpu_per_million / filling.cpu_per_million));
    Ok(full)
}
