//! Measures the CPU time and rate of QoS 1 messages to persistent sessions.

use super::figures::Span;
use super::flow::PAYLOAD;
use super::{Figures, TIMEOUT, Target, connect, subscribe};
use crate::wire::{self, AckKind, Incoming};
use crate::{Event, Histogram, Swarm, Tracker, Usage};
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

/// Measures QoS 1 messages to persistent sessions whose clients are offline. Each of the `publishers` sends `each`
/// messages to a session of its own, with up to `window` of them unacknowledged. Then the clients of the sessions
/// connect, and all messages are checked.
pub(super) fn run(target: &Target, publishers: usize, window: u64, each: u64) -> io::Result<Figures> {
    let fsyncs = target.disk.as_deref().map(fsync_rate).transpose()?;
    let before = Usage::of(target.pid)?;
    let mut swarm = Swarm::new(true)?;
    create_sessions(&mut swarm, target, publishers, false)?;
    let (clients, receive_maximum) = connect(&mut swarm, target, "load-publisher", publishers, true)?;
    let mut figures = Figures { unit: "acknowledged", rss_before: before.rss, ..Figures::default() };
    let span = Span::start(target)?;
    let latency = publish(&mut swarm, clients.start, publishers, window.min(receive_maximum.into()), each)?;
    span.end(&mut figures, each * publishers as u64)?;
    figures.set_latency(&latency);
    figures.more.push(("acknowledged per second", figures.rate()));
    if let Some(fsyncs) = fsyncs {
        figures.more.push(("one fsync per message, per second", fsyncs));
        figures.more.push(("messages acknowledged per single fsync", figures.rate() / fsyncs));
    }
    let draining = drain(&mut swarm, target, publishers, each)?;
    figures.more.push(("drained per second", draining.rate()));
    figures.more.push(("CPU per million drained", draining.cpu_per_million));
    (figures.rss_peak, figures.found) = (draining.rss_peak, draining.found);
    Ok(figures)
}

/// Creates the persistent sessions `load-session-0`, `load-session-1` and so on. Each subscribes to the topic of one
/// publisher, and then its client disconnects. If `shared` is true, all sessions subscribe to that of the first one.
pub(super) fn create_sessions(swarm: &mut Swarm, target: &Target, count: usize, shared: bool) -> io::Result<()> {
    let (sessions, _) = connect(swarm, target, "load-session", count, false)?;
    let sessions: Vec<usize> = sessions.collect();
    subscribe(swarm, &sessions, 1, 1, |session, _| format!("durable/{}", if shared { 0 } else { session }))?;
    for &session in &sessions {
        wire::disconnect(swarm.out(session));
    }
    let mut open = sessions.len();
    let start = Instant::now();
    while open > 0 && start.elapsed() < TIMEOUT {
        swarm.turn(Duration::from_millis(20), |_, event, _| open -= usize::from(matches!(event, Event::Closed)))?;
    }
    Ok(())
}

/// Publishes `each` messages of each publisher to a session of its own, and returns the times from PUBLISH to PUBACK.
pub(super) fn publish(
    swarm: &mut Swarm,
    first: usize,
    publishers: usize,
    window: u64,
    each: u64,
) -> io::Result<Histogram> {
    let mut latency = Histogram::default();
    let (mut sent, mut acked) = (vec![0u64; publishers], vec![0u64; publishers]);
    let mut at = vec![std::collections::VecDeque::new(); publishers];
    let mut progress = Instant::now();
    let mut dirty: Vec<usize> = (0..publishers).collect();
    while acked.iter().any(|acked| *acked < each) {
        for publisher in dirty.drain(..) {
            while sent[publisher] < each && sent[publisher] - acked[publisher] < window {
                let client = first + publisher;
                let mut payload = [b'd'; PAYLOAD];
                payload[..8].copy_from_slice(&sent[publisher].to_be_bytes());
                let topic = format!("durable/{publisher}");
                let (topic, packet_id) = (topic.as_bytes(), swarm.packet_id(client));
                let publish = wire::Publish { dup: false, qos: 1, retain: false, packet_id, topic, payload: &payload };
                let level = swarm.level(client);
                wire::publish(swarm.out(client), level, &publish);
                at[publisher].push_back(Instant::now());
                sent[publisher] += 1;
            }
        }
        let mut refused = None;
        swarm.turn(Duration::from_millis(50), |client, event, _| match event {
            Event::Packet(Incoming::Ack(AckKind::PubAck, _, code)) if code < 0x80 => {
                let publisher = client - first;
                acked[publisher] += 1;
                if let Some(at) = at[publisher].pop_front() {
                    latency.record(at.elapsed().as_nanos() as u64);
                }
                dirty.push(publisher);
                progress = Instant::now();
            }
            Event::Packet(Incoming::Ack(_, _, code)) => {
                refused = Some(format!("the broker refused a message, code {code:#04x}"))
            }
            Event::Closed => refused = Some("the broker closed a connection".to_owned()),
            Event::Packet(_) => {}
        })?;
        if progress.elapsed() > TIMEOUT {
            refused = Some(format!("no acknowledgement for {TIMEOUT:?}"));
        }
        if let Some(refused) = refused {
            return Err(io::Error::other(refused));
        }
    }
    Ok(latency)
}

/// Connects the clients of all sessions, and reads the `each` messages that wait for each of them.
pub(super) fn drain(swarm: &mut Swarm, target: &Target, sessions: usize, each: u64) -> io::Result<Figures> {
    let (before, span) = (Usage::of(target.pid)?, Span::start(target)?);
    let first = swarm.len();
    for session in 0..sessions {
        let client_id = format!("load-session-{session}");
        let connect = wire::Connect::persistent(target.level, &client_id);
        swarm.connect(target.address, &connect)?;
    }
    let mut tracker = Tracker::new(sessions, 1);
    let (mut delivered, mut last, mut silence) = (0, Instant::now(), Duration::ZERO);
    while delivered < each * sessions as u64 && last.elapsed() < Duration::from_secs(10) {
        swarm.turn(Duration::from_millis(50), |client, event, _| {
            if let Event::Packet(Incoming::Publish(publish)) = event
                && let Some(number) = publish.payload.first_chunk()
            {
                delivered += u64::from(tracker.delivered(client - first, 0, u64::from_be_bytes(*number)));
                let now = Instant::now();
                silence = silence.max(now - std::mem::replace(&mut last, now));
            }
        })?;
    }
    let mut figures = Figures { unit: "drained", ..Figures::default() };
    span.end(&mut figures, delivered)?;
    figures.more.push(("longest time without a message, ms", silence.as_secs_f64() * 1e3));
    figures.more.push((
        "highest memory above that before the return, MB",
        figures.rss_peak.saturating_sub(before.rss) as f64 / 1e6,
    ));
    figures.found = tracker.finish(&[each], |_, _| true);
    Ok(figures)
}

/// Measures how many records of the size of a message can be written per second to a file in a directory, with an fsync
/// after each.
fn fsync_rate(directory: &Path) -> io::Result<f64> {
    let mut file = tempfile::tempfile_in(directory)?;
    let sync = |file: &mut File| file.write_all(&[0; PAYLOAD + 44]).and_then(|()| file.sync_data());
    sync(&mut file)?;
    let start = Instant::now();
    let mut count = 0;
    while start.elapsed() < Duration::from_secs(2) {
        sync(&mut file)?;
        count += 1;
    }
    Ok(f64::from(count) / start.elapsed().as_secs_f64())
}
