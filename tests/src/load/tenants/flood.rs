//! Clients of a tenant that send as much as the cluster takes.

use super::{Addresses, TIMEOUT, login};
use crate::wire::{self, Connect, Incoming, Level, Publish};
use crate::{Event, Swarm};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// Kind of flood.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Flood {
    /// Messages with QoS 0 to one subscriber.
    Live,
    /// Messages with QoS 1 to a persistent session.
    Stored,
    /// Messages with QoS 0 to 2,000 subscribers.
    FanOut,
    /// Retained messages with QoS 1.
    Retained,
    /// Clients that connect again as soon as they are connected.
    Connections,
}

impl Flood {
    /// All floods.
    pub const ALL: [Self; 5] = [Self::Live, Self::Stored, Self::FanOut, Self::Retained, Self::Connections];

    pub(super) fn publishers(self) -> usize {
        if self == Self::FanOut { 5 } else { 50 }
    }

    fn subscribers(self) -> u64 {
        match self {
            Self::Live | Self::Stored => 1,
            Self::FanOut => 2000,
            Self::Retained | Self::Connections => 0,
        }
    }

    /// Returns the number of messages that may be outstanding, for all publishers together.
    fn window(self) -> u64 {
        match self {
            Self::Live | Self::Stored => 50_000,
            Self::FanOut => 1000,
            Self::Retained => 10_000,
            Self::Connections => 0,
        }
    }

    fn qos(self) -> u8 {
        matches!(self, Self::Stored | Self::Retained).into()
    }
}

/// A flood, which runs on a thread of its own until this is dropped.
pub(super) struct Flooder {
    /// Number of messages that are delivered or acknowledged, or of connections.
    done: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<io::Result<()>>>,
}

impl Flooder {
    pub(super) fn start(flood: Flood, tenant: &'static str, publishers: usize, at: Addresses) -> io::Result<Self> {
        let mut swarm = Swarm::new(true)?;
        for number in 0..publishers {
            swarm.connect(at.publishers, &login(tenant, Connect::clean(Level::V4, &format!("p{number}"))))?;
        }
        for number in 0..flood.subscribers() {
            let id = format!("s{number}");
            let connect = Connect { clean: flood != Flood::Stored, ..Connect::clean(Level::V4, &id) };
            let subscriber = swarm.connect(at.subscribers, &login(tenant, connect))?;
            wire::subscribe(swarm.out(subscriber), Level::V4, 1, &[("#", flood.qos())]);
        }
        let (all, ready) = (swarm.len() + flood.subscribers() as usize, std::cell::Cell::new(0));
        let count = |_, event: Event<'_>, _: &mut Vec<u8>| {
            let is_ready = matches!(event, Event::Packet(Incoming::ConnAck { code: 0, .. } | Incoming::SubAck(..)));
            ready.set(ready.get() + usize::from(is_ready));
        };
        swarm.turn_until("the greedy clients are ready", TIMEOUT, count, || ready.get() == all)?;
        let (done, stop) = (Arc::<AtomicU64>::default(), Arc::<AtomicBool>::default());
        let (counted, ends) = (Arc::clone(&done), Arc::clone(&stop));
        let thread = thread::spawn(move || match flood {
            Flood::Connections => connect_again(&mut swarm, tenant, at, &counted, &ends),
            _ => publish(&mut swarm, flood, publishers, &counted, &ends),
        });
        Ok(Self { done, stop, thread: Some(thread) })
    }

    /// Returns the rate of the flood while `measure` runs, and its result.
    pub(super) fn rate_during<T>(&self, measure: impl FnOnce() -> io::Result<T>) -> io::Result<(f64, T)> {
        let (began, before) = (Instant::now(), self.done.load(Ordering::Relaxed));
        let result = measure()?;
        if self.thread.as_ref().is_some_and(JoinHandle::is_finished) {
            return Err(io::Error::other("the flood has ended, because a greedy client lost its connection"));
        }
        Ok(((self.done.load(Ordering::Relaxed) - before) as f64 / began.elapsed().as_secs_f64(), result))
    }
}

impl Drop for Flooder {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn publish(swarm: &mut Swarm, flood: Flood, publishers: usize, done: &AtomicU64, stop: &AtomicBool) -> io::Result<()> {
    let (mut sent, mut answers, mut is_closed) = (0, 0, false);
    let (qos, retain) = (flood.qos(), flood == Flood::Retained);
    let topics: Vec<String> = (0..1000).map(|number| format!("flood/{number}")).collect();
    // A publisher sends this many messages at once, so that the load generator needs less time than the broker.
    let burst = (flood.window() / publishers as u64 / 2).clamp(1, 500);
    while !stop.load(Ordering::Relaxed) && !is_closed {
        let completed = if qos == 0 { answers / flood.subscribers() } else { answers };
        done.store(completed, Ordering::Relaxed);
        while sent + burst <= completed + flood.window() {
            let publisher = (sent / burst) as usize % publishers;
            for number in sent..sent + burst {
                let (packet_id, topic) =
                    (swarm.packet_id(publisher), topics[number as usize % topics.len()].as_bytes());
                let message = Publish { dup: false, qos, retain, packet_id, topic, payload: &[b'x'; 64] };
                wire::publish(swarm.out(publisher), Level::V4, &message);
            }
            sent += burst;
        }
        swarm.turn(Duration::from_millis(10), |_, event, _| match event {
            Event::Packet(Incoming::Publish(_)) if qos == 0 => answers += 1,
            Event::Packet(Incoming::Ack(..)) => answers += 1,
            Event::Packet(_) => {}
            Event::Closed => is_closed = true,
        })?;
    }
    Ok(())
}

fn connect_again(
    swarm: &mut Swarm,
    tenant: &str,
    at: Addresses,
    done: &AtomicU64,
    stop: &AtomicBool,
) -> io::Result<()> {
    let mut connected: Vec<usize> = (0..swarm.len()).collect();
    while !stop.load(Ordering::Relaxed) {
        for client in connected.drain(..) {
            swarm.close(client);
            swarm.dial(client, at.publishers, &login(tenant, Connect::clean(Level::V4, &format!("p{client}"))))?;
            done.fetch_add(1, Ordering::Relaxed);
        }
        swarm.turn(Duration::from_millis(10), |client, event, _| {
            connected.extend(matches!(event, Event::Packet(Incoming::ConnAck { .. })).then_some(client));
        })?;
    }
    Ok(())
}
