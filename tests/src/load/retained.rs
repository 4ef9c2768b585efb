//! Measures the CPU time for setting and reading retained messages.

use super::figures::Span;
use super::flow::PAYLOAD;
use super::{Figures, TIMEOUT, Target, connect};
use crate::wire::{self, AckKind, Incoming, Level};
use crate::{Event, Found, Node, Random, Swarm, Usage};
use std::io;
use std::time::{Duration, Instant};

const PUBLISHERS: usize = 10;
const WINDOW: usize = 100;

/// Sets retained messages on a number of topics, at QoS 1 from 10 publishers with a window of 100. Then `readers`
/// subscribers read all of them through `#` at QoS 0. Measures the setting if `set` is true, else the reading.
pub(super) fn run(target: &Target, topics: usize, readers: usize, set: bool) -> io::Result<Figures> {
    let before = Usage::of(target.pid)?;
    let mut swarm = Swarm::new(true)?;
    let mut figures = Figures { rss_before: before.rss, ..Figures::default() };
    let span = Span::start(target)?;
    publish(&mut swarm, target, topics, |sent| sent)?;
    if set {
        figures.unit = "retained";
        span.end(&mut figures, topics as u64)?;
        figures.more.push(("RSS per retained message, bytes", growth(target, before)? / topics as f64));
    }
    let span = Span::start(target)?;
    let mut found = Found::default();
    let readers = if set { 1 } else { readers };
    for _ in 0..readers {
        let again = read(&mut swarm, target, topics)?;
        found = Found { lost: found.lost + again.lost, reordered: 0, duplicates: found.duplicates + again.duplicates };
    }
    if !set {
        figures.unit = "read";
        span.end(&mut figures, (topics * readers) as u64)?;
    }
    figures.found = found;
    Ok(figures)
}

/// Starts a node with a number of retained topics, and measures updates of random ones after a warm-up.
///
/// # Errors
/// The node does not start, or refuses a message.
pub fn retained_updates(topics: usize, updates: usize) -> io::Result<Figures> {
    let node = Node::start_default()?;
    let (target, mut random) = (Target::new(node.mqtt(), node.pid(), Level::V5), Random::new(1));
    publish(&mut Swarm::new(true)?, &target, topics, |sent| sent)?;
    let mut update = || publish(&mut Swarm::new(true)?, &target, updates, |_| random.below(topics as u64) as usize);
    update()?;
    let (span, mut figures) = (Span::start(&target)?, Figures::default());
    update()?;
    span.end(&mut figures, updates as u64).map(|()| figures)
}

fn growth(target: &Target, before: Usage) -> io::Result<f64> {
    Ok(Usage::of(target.pid)?.rss as f64 - before.rss as f64)
}

/// Sets a number of retained messages. `topic` returns the number of the topic for the number of a message.
fn publish(
    swarm: &mut Swarm,
    target: &Target,
    messages: usize,
    mut topic: impl FnMut(usize) -> usize,
) -> io::Result<()> {
    let (publishers, receive_maximum) = connect(swarm, target, "load-retainer", PUBLISHERS, true)?;
    let window = WINDOW.min(receive_maximum.into());
    let (mut sent, mut acked) = (0, 0);
    let mut room = [window; PUBLISHERS];
    let mut progress = Instant::now();
    while acked < messages {
        for (publisher, room) in room.iter_mut().enumerate() {
            let client = publishers.start + publisher;
            while *room > 0 && sent < messages {
                let number = topic(sent);
                let topic = format!("retained/{}/{number}", number % 100);
                let mut payload = [b'r'; PAYLOAD];
                payload[..8].copy_from_slice(&(number as u64).to_be_bytes());
                let packet_id = swarm.packet_id(client);
                let publish = wire::Publish {
                    dup: false,
                    qos: 1,
                    retain: true,
                    packet_id,
                    topic: topic.as_bytes(),
                    payload: &payload,
                };
                wire::publish(swarm.out(client), target.level, &publish);
                *room -= 1;
                sent += 1;
            }
        }
        let mut closed = false;
        let before = acked;
        swarm.turn(Duration::from_millis(50), |client, event, _| match event {
            Event::Packet(Incoming::Ack(AckKind::PubAck, _, code)) if code < 0x80 => {
                acked += 1;
                room[client - publishers.start] += 1;
            }
            Event::Packet(Incoming::Ack(..)) | Event::Closed => closed = true,
            Event::Packet(_) => {}
        })?;
        if acked > before {
            progress = Instant::now();
        }
        if closed || progress.elapsed() > TIMEOUT {
            return Err(io::Error::other("the broker refused a retained message, or did not acknowledge it in time"));
        }
    }
    Ok(())
}

fn read(swarm: &mut Swarm, target: &Target, topics: usize) -> io::Result<Found> {
    let (reader, _) = connect(swarm, target, &format!("load-reader-{}", swarm.len()), 1, true)?;
    let reader = reader.start;
    let mut seen = vec![0u8; topics];
    // Messages may arrive before the SUBACK, so they are counted from the SUBSCRIBE on.
    let (level, id) = (swarm.level(reader), swarm.packet_id(reader));
    wire::subscribe(swarm.out(reader), level, id, &[("#", 0)]);
    let mut last = Instant::now();
    let mut count = 0;
    while count < topics && last.elapsed() < Duration::from_secs(5) {
        swarm.turn(Duration::from_millis(50), |client, event, _| {
            if let Event::Packet(Incoming::Publish(publish)) = event
                && client == reader
                && let Some(number) = publish.payload.first_chunk()
                && let Some(seen) = seen.get_mut(u64::from_be_bytes(*number) as usize)
            {
                count += usize::from(*seen == 0);
                *seen = seen.saturating_add(1);
                last = Instant::now();
            }
        })?;
    }
    swarm.close(reader);
    let duplicates = seen.iter().map(|seen| u64::from(seen.saturating_sub(1))).sum();
    Ok(Found { lost: (topics - count) as u64, reordered: 0, duplicates })
}
