//! Clients that measure how long others wait while a broker has a lot of work.

use super::TIMEOUT;
use crate::wire::{self, Connect, Incoming, Level};
use crate::{Client, Event, Histogram, Swarm};
use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// Fifty clients that measure the latency of a broker, on a thread of their own. Together they send each other one
/// message with QoS 0 per millisecond, and one PINGREQ every 10 ms.
pub(super) struct Bystanders {
    waits: Arc<Mutex<Waits>>,
    stop: Arc<AtomicBool>,
    thread: Option<thread::JoinHandle<io::Result<()>>>,
}

/// Times that bystanders waited.
#[derive(Default)]
pub(super) struct Waits {
    /// Times from PUBLISH to delivery.
    pub(super) messages: Histogram,
    /// Times from PINGREQ to PINGRESP.
    pub(super) pings: Histogram,
}

impl Bystanders {
    const CLIENTS: usize = 50;

    /// Connects the clients. `login` is their user name and password.
    pub(super) fn start(to: SocketAddr, login: Option<(&str, &str)>) -> io::Result<Self> {
        let mut swarm = Swarm::new(true)?;
        for client in 0..Self::CLIENTS {
            let client_id = format!("bystander-{client}");
            swarm.connect(to, &Connect { login, ..Connect::clean(Level::V4, &client_id) })?;
            let topic = format!("bystanders/{client}");
            let id = swarm.packet_id(client);
            wire::subscribe(swarm.out(client), Level::V4, id, &[(topic, 0)]);
        }
        let mut subscribed = 0;
        let limit = Instant::now() + TIMEOUT;
        while subscribed < Self::CLIENTS {
            let subscribe = |_, event: Event<'_>, _: &mut Vec<u8>| {
                subscribed += usize::from(matches!(event, Event::Packet(Incoming::SubAck(..))));
            };
            swarm.turn(Duration::from_millis(50), subscribe)?;
            if Instant::now() > limit {
                return Err(io::Error::other("the clients that measure the latency could not log in"));
            }
        }
        let (waits, stop) = (Arc::default(), Arc::new(AtomicBool::new(false)));
        let (results, ends) = (Arc::clone(&waits), Arc::clone(&stop));
        let thread = Some(thread::spawn(move || exchange(&mut swarm, &results, &ends)));
        Ok(Self { waits, stop, thread })
    }

    /// Returns the times that were measured since the last call.
    pub(super) fn turn_over(&self) -> Waits {
        std::mem::take(&mut *self.waits.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Drop for Bystanders {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(thread::JoinHandle::join);
    }
}

fn exchange(swarm: &mut Swarm, results: &Mutex<Waits>, stop: &AtomicBool) -> io::Result<()> {
    let start = Instant::now();
    let mut sent = 0;
    let mut pings = vec![VecDeque::new(); Bystanders::CLIENTS];
    while !stop.load(Ordering::Relaxed) {
        while start.elapsed().as_millis() > sent {
            let from = sent as usize % Bystanders::CLIENTS;
            let topic = format!("bystanders/{}", (from + 1) % Bystanders::CLIENTS);
            let now = (start.elapsed().as_nanos() as u64).to_be_bytes();
            let publish = wire::Publish {
                dup: false,
                qos: 0,
                retain: false,
                packet_id: 0,
                topic: topic.as_bytes(),
                payload: &now,
            };
            wire::publish(swarm.out(from), Level::V4, &publish);
            if sent % 10 == 0 {
                let client = (sent / 10) as usize % Bystanders::CLIENTS;
                wire::ping(swarm.out(client));
                pings[client].push_back(Instant::now());
            }
            sent += 1;
        }
        swarm.turn(Duration::from_millis(1), |client, event, _| {
            let mut waits = results.lock().unwrap_or_else(PoisonError::into_inner);
            match event {
                Event::Packet(Incoming::Publish(publish)) => {
                    if let Some(at) = publish.payload.first_chunk() {
                        let now = start.elapsed().as_nanos() as u64;
                        waits.messages.record(now.saturating_sub(u64::from_be_bytes(*at)));
                    }
                }
                Event::Packet(Incoming::PingResp) => {
                    if let Some(at) = pings[client].pop_front() {
                        waits.pings.record(at.elapsed().as_nanos() as u64);
                    }
                }
                _ => {}
            }
        })?;
    }
    Ok(())
}

/// Sends QoS 1 messages to the session `stored`, which has no connection, one after the other, until `during` returns.
/// Returns the times until their PUBACKs. The messages stay in the queue.
pub(crate) fn store_meanwhile(to: SocketAddr, during: &mut dyn FnMut() -> io::Result<()>) -> io::Result<Histogram> {
    let mut sleeper = Client::connect(to, &Connect::persistent(Level::V5, "stored"))?;
    sleeper.be_silent();
    sleeper.subscribe("stored", 1)?;
    sleeper.disconnect()?;
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let publisher = scope.spawn(|| -> io::Result<Histogram> {
            let mut client = Client::connect(to, &Connect::clean(Level::V5, "storing"))?;
            let mut waits = Histogram::default();
            while !stop.load(Ordering::Relaxed) {
                let start = Instant::now();
                client.publish("stored", "x", 1, false)?;
                waits.record(start.elapsed().as_nanos() as u64);
                thread::sleep(Duration::from_millis(5));
            }
            Ok(waits)
        });
        let done = during();
        stop.store(true, Ordering::Relaxed);
        let waits = publisher.join().map_err(|_| io::Error::other("the publisher failed"))?;
        done.and(waits)
    })
}

/// Runs the devices of a test on a thread with a lower priority. Real devices have processors of their own, so this
/// thread must not take CPU time from the broker and from the clients that measure the latency.
pub(super) fn in_background<T: Send>(devices: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    thread::scope(|scope| {
        let work = || {
            // If this fails, the broker gets less CPU time and the measured values are worse.
            let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), 10);
            devices()
        };
        scope.spawn(work).join().unwrap_or_else(|_| Err(io::Error::other("the thread of the devices failed")))
    })
}
