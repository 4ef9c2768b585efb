//! Measures streams: their rates and costs on one node, and in `cluster` what happens when workers and nodes fail.

mod cluster;

use super::bystanders::Bystanders;
use super::durable::{create_sessions, publish};
use super::figures::Span;
use super::flow::PAYLOAD;
use super::{Figures, TIMEOUT, Target, connect};
use crate::wire::{self, AckKind, Connect, Incoming, Level};
use crate::{Event, Node, NodeSetup, Swarm, Tracker, bytes_in};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use std::{io, thread};

pub use cluster::streams_in_cluster;

const PUBLISHERS: usize = 200;
const WINDOW: u64 = 20;
const GROUP: &str = "$share/stream:t:g/#";
/// Argument of `hermod start` that creates the stream for [`write_and_read`].
pub(super) const DECLARATION: &str = "-Dstreams={t: {topics: 'durable/#', maxSize: 110MB}}";
/// Bytes that a message of the load takes in a stream, about.
const STORED: usize = PAYLOAD + 70;

fn target(address: SocketAddr, pid: u32) -> Target {
    Target::new(address, pid, Level::V5)
}

/// Publishes about this number of messages with QoS 1, and returns their cost.
fn write(target: &Target, messages: usize) -> io::Result<Figures> {
    let (mut swarm, each) = (Swarm::new(true)?, (messages / PUBLISHERS) as u64);
    let mut figures = Figures { unit: "stored", ..Figures::default() };
    let (clients, _) = connect(&mut swarm, target, "load-publisher", PUBLISHERS, true)?;
    let span = Span::start(target)?;
    publish(&mut swarm, clients.start, PUBLISHERS, WINDOW, each)?;
    span.end(&mut figures, each * PUBLISHERS as u64).map(|()| figures)
}

/// Lets four workers read the messages of [`write`], and returns their cost.
fn read(target: &Target, messages: u64) -> io::Result<Figures> {
    let (mut workers, span) = (Workers::new(Duration::ZERO)?, Span::start(target)?);
    let mut figures = Figures { unit: "read", ..Figures::default() };
    (0..4).try_for_each(|_| workers.add(target.address, GROUP))?;
    workers.read(messages)?;
    span.end(&mut figures, messages)?;
    workers.finish(messages).map(|_| figures)
}

/// Returns the cost of storing messages in the stream of [`DECLARATION`], and that of reading them.
pub(super) fn write_and_read(broker: &Target, messages: usize) -> io::Result<[Figures; 2]> {
    let to = target(broker.address, broker.pid);
    let written = write(&to, messages)?;
    read(&to, written.messages).map(|read| [written, read])
}

/// Workers of one group, which check the messages of [`write`].
struct Workers {
    swarm: Swarm,
    tracker: Tracker,
    received: u64,
    /// Time that a worker needs for a message before it acknowledges it.
    work: Duration,
    /// Packet ids that each worker has not acknowledged, with the time at which it will.
    open: Vec<VecDeque<(Instant, u16)>>,
}

impl Workers {
    fn new(work: Duration) -> io::Result<Self> {
        let (swarm, tracker) = (Swarm::new(work.is_zero())?, Tracker::new(1, PUBLISHERS));
        Ok(Self { swarm, tracker, received: 0, work, open: Vec::new() })
    }

    fn add(&mut self, to: SocketAddr, subscription: &str) -> io::Result<()> {
        let worker = self.swarm.connect(to, &Connect::clean(Level::V5, &format!("worker-{}", self.swarm.len())))?;
        wire::subscribe(self.swarm.out(worker), Level::V5, 1, &[(subscription, 1)]);
        self.open.push(VecDeque::new());
        Ok(())
    }

    /// Reads until this number of different messages has arrived. Returns how long that took.
    fn read(&mut self, messages: u64) -> io::Result<Duration> {
        let (began, mut progress) = (Instant::now(), (Instant::now(), self.received));
        while self.received < messages {
            self.turn()?;
            if self.received > progress.1 {
                progress = (Instant::now(), self.received);
            } else if progress.0.elapsed() > TIMEOUT {
                return Err(io::Error::other(format!("the workers got only {} of {messages} messages", self.received)));
            }
        }
        Ok(began.elapsed())
    }

    fn turn(&mut self) -> io::Result<()> {
        let Self { swarm, tracker, received, work, open } = self;
        swarm.turn(Duration::from_millis(1), |worker, event, _| {
            let Event::Packet(Incoming::Publish(message)) = event else { return };
            let publisher = std::str::from_utf8(message.topic).ok().and_then(|it| it.rsplit('/').next()?.parse().ok());
            if let (Some(publisher), Some(number)) = (publisher, message.payload.first_chunk()) {
                *received += u64::from(tracker.delivered(0, publisher, u64::from_be_bytes(*number)));
            }
            if !work.is_zero() {
                let free = open[worker].back().map_or_else(Instant::now, |(at, _)| *at);
                open[worker].push_back((free + *work, message.packet_id));
            }
        })?;
        for (worker, open) in open.iter_mut().enumerate() {
            while let Some((_, packet_id)) = open.front().copied().filter(|(at, _)| *at <= Instant::now()) {
                wire::ack(swarm.out(worker), AckKind::PubAck, packet_id);
                open.pop_front();
            }
        }
        Ok(())
    }

    /// Returns the number of repeated messages. Fails if a message of [`write`] is missing or was out of order.
    fn finish(self, messages: u64) -> io::Result<u64> {
        let found = self.tracker.finish(&[messages / PUBLISHERS as u64; PUBLISHERS], |_, _| true);
        let is_whole = found.lost + found.reordered == 0;
        if is_whole { Ok(found.duplicates) } else { Err(io::Error::other(format!("the workers found {found:?}"))) }
    }
}

fn run(node: &Node, command: &str) -> io::Result<Duration> {
    let (began, (is_done, text)) = (Instant::now(), node.run(&command.split(' ').collect::<Vec<_>>())?);
    if is_done { Ok(began.elapsed()) } else { Err(io::Error::other(format!("hermod {command}: {text}"))) }
}

fn line(what: &str, figures: &Figures) -> String {
    let (rate, cpu, megabytes) = (figures.rate(), figures.cpu_per_million, figures.rss_peak / 1_000_000);
    format!("{what:<28} {rate:>8.0} messages/s, {cpu:.1} us each; at most {megabytes} MB of memory")
}

/// Compares a stream with queues on one node, reads it, and lets retention work. Passes each result to `say`.
///
/// # Errors
/// A node fails, or a message is lost or out of order.
pub fn streams_on_one_node(messages: usize, say: &mut dyn FnMut(String)) -> io::Result<()> {
    let top = "tenantSettings: {SessionInboxSize: 65535}\n".to_owned();
    let node = Node::start(NodeSetup { top, ..NodeSetup::default() })?;
    let to = target(node.mqtt(), node.pid());
    create_sessions(&mut Swarm::new(true)?, &to, PUBLISHERS, false)?;
    say(line("stored in queues", &write(&to, messages.min(1_000_000))?));

    let node = Node::start_default()?;
    let (to, limit) = (target(node.mqtt(), node.pid()), (messages * STORED * 11 / 10).max(1_000_000));
    run(&node, &format!("stream create t durable/# --max-size {limit}B"))?;
    let (began, written) = (Instant::now(), write(&to, messages)?);
    let middle = began.elapsed() / 2;
    say(line("stored in a stream", &written));

    say(line("read by four workers", &read(&to, written.messages)?));
    let ago = (began.elapsed() - middle).as_secs();
    say(format!(
        "`hermod stream seek` to the middle takes {:.0?}",
        run(&node, &format!("stream seek t g --to -{ago}s"))?
    ));

    let (others, mut replay) = (Bystanders::start(node.mqtt(), None)?, Workers::new(Duration::ZERO)?);
    thread::sleep(Duration::from_secs(3));
    let before = others.turn_over().messages.quantile(0.99);
    replay.add(node.mqtt(), "$share/stream:t/#")?;
    replay.read(written.messages.min(2_000_000))?;
    say(format!(
        "p99 of other clients: {before:.2?}, and {:.2?} during a replay",
        others.turn_over().messages.quantile(0.99)
    ));
    drop((others, replay));

    let mut most = 0;
    for _ in 0..8 {
        write(&to, messages / 4)?;
        most = most.max(bytes_in(&node.data_dir()));
    }
    say(format!(
        "a full stream of {} MB takes at most {} MB on disk, with the Raft log",
        limit / 1_000_000,
        most / 1_000_000
    ));
    slow_workers(say)
}

/// Measures workers that need a millisecond for each message, and counts the repetitions when three of them join.
fn slow_workers(say: &mut dyn FnMut(String)) -> io::Result<()> {
    const MESSAGES: u64 = 40_000;
    let (node, mut workers) = (Node::start_default()?, Workers::new(Duration::from_millis(1))?);
    run(&node, "stream create t durable/#")?;
    write(&target(node.mqtt(), node.pid()), MESSAGES as usize)?;
    let mut rates = Vec::new();
    for joining in [1, 3] {
        (0..joining).try_for_each(|_| workers.add(node.mqtt(), GROUP))?;
        let measured = 3_000 * workers.swarm.len() as u64;
        workers.read(workers.received + measured / 3)?;
        rates.push(measured as f64 / workers.read(workers.received + measured)?.as_secs_f64());
    }
    workers.read(MESSAGES)?;
    let repeated = workers.finish(MESSAGES)?;
    say(format!("one and four slow workers: {:.0} and {:.0} messages/s; {repeated} repeated", rates[0], rates[1]));
    Ok(())
}
