//! Measures how long other clients wait while thousands of devices return to their queued messages.

use super::bystanders::{Bystanders, in_background};
use super::durable::{create_sessions, publish};
use super::figures::Span;
use super::{Figures, TIMEOUT, Target, connect};
use crate::wire::{Connect, Incoming};
use crate::{Event, Swarm, Tracker, Usage};
use std::io;
use std::thread;
use std::time::{Duration, Instant};

/// Queues `each` messages for each of many persistent sessions whose clients are offline. Then all these clients
/// connect at the same moment and read their messages, while other clients exchange messages and pings.
pub(super) fn run(target: &Target, sessions: usize, each: u64) -> io::Result<Figures> {
    const WINDOW: u64 = 10;
    let before = Usage::of(target.pid)?;
    let mut swarm = Swarm::new(true)?;
    create_sessions(&mut swarm, target, sessions, false)?;
    let (publishers, receive_maximum) = connect(&mut swarm, target, "load-publisher", sessions, true)?;
    publish(&mut swarm, publishers.start, sessions, WINDOW.min(receive_maximum.into()), each)?;
    drop(swarm);

    let mut figures = Figures { unit: "drained", rss_before: before.rss, ..Figures::default() };
    let bystanders = Bystanders::start(target.address, None)?;
    let span = Span::start(target)?;
    let fleet = in_background(|| Fleet::connect(target, sessions)?.read(each))?;
    span.end(&mut figures, fleet.delivered)?;
    // A message that had to wait until the fleet had everything counts too.
    thread::sleep(Duration::from_secs(1));
    let waits = bystanders.turn_over();
    figures.set_latency(&waits.messages);
    let (message, ping) = (waits.messages.quantile(1.0), waits.pings.quantile(1.0));
    figures.longest_wait_ms = message.max(ping).as_secs_f64() * 1e3;
    for (name, wait) in [
        ("longest wait of other clients for a message, ms (at most 500)", message),
        ("longest wait of other clients for PINGRESP, ms (at most 500)", ping),
        ("longest wait of a device for CONNACK, ms", fleet.connack),
        ("longest wait of a device for its next message, ms", fleet.message),
    ] {
        figures.more.push((name, wait.as_secs_f64() * 1e3));
    }
    figures.more.push(("refused connections", fleet.refused as f64));
    figures.found = fleet.tracker.finish(&[each], |_, _| true);
    Ok(figures)
}

/// Devices that connect at the same moment and read their queued messages.
struct Fleet<'a> {
    target: &'a Target,
    swarm: Swarm,
    /// Time of the last CONNACK or message of each device, and of its CONNECT before.
    last: Vec<Instant>,
    /// Longest time from CONNECT to CONNACK.
    connack: Duration,
    /// Longest time from CONNACK or a message to the next message.
    message: Duration,
    delivered: u64,
    /// Number of refused connections. Their devices try again at once.
    refused: u64,
    tracker: Tracker,
}

impl<'a> Fleet<'a> {
    fn connect(target: &'a Target, devices: usize) -> io::Result<Self> {
        let (mut swarm, tracker) = (Swarm::new(true)?, Tracker::new(devices, 1));
        (0..devices).for_each(|_| _ = swarm.add(target.level));
        let (connack, message, last) = (Duration::ZERO, Duration::ZERO, vec![Instant::now(); devices]);
        let mut fleet = Self { target, swarm, last, connack, message, delivered: 0, refused: 0, tracker };
        (0..devices).try_for_each(|device| fleet.dial(device))?;
        Ok(fleet)
    }

    fn dial(&mut self, device: usize) -> io::Result<()> {
        let client_id = format!("load-session-{device}");
        self.last[device] = Instant::now();
        self.swarm.dial(device, self.target.address, &Connect::persistent(self.target.level, &client_id))
    }

    /// Reads until each device has `each` messages.
    fn read(mut self, each: u64) -> io::Result<Self> {
        let all = each * self.last.len() as u64;
        let mut progress = Instant::now();
        while self.delivered < all {
            let (mut refused, mut failed) = (Vec::new(), None);
            let Self { swarm, last, connack, message, delivered, tracker, .. } = &mut self;
            swarm.turn(Duration::from_millis(50), |device, event, _| {
                progress = Instant::now();
                let waited = progress - std::mem::replace(&mut last[device], progress);
                match event {
                    Event::Packet(Incoming::ConnAck { code: 0, .. }) => *connack = waited.max(*connack),
                    Event::Packet(Incoming::Publish(publish)) => {
                        *message = waited.max(*message);
                        if let Some(number) = publish.payload.first_chunk() {
                            *delivered += u64::from(tracker.delivered(device, 0, u64::from_be_bytes(*number)));
                        }
                    }
                    Event::Packet(Incoming::ConnAck { .. }) => refused.push(device),
                    Event::Closed if refused.contains(&device) => {}
                    other => failed = Some(format!("device {device} got {other:?} instead of a message")),
                }
            })?;
            if progress.elapsed() > TIMEOUT {
                failed = Some(format!("the devices got {delivered} of {all} messages, and then nothing more"));
            }
            if let Some(failed) = failed {
                return Err(io::Error::other(failed));
            }
            self.refused += refused.len() as u64;
            refused.into_iter().try_for_each(|device| self.dial(device))?;
        }
        Ok(self)
    }
}
