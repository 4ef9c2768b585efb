//! Measures how the queued messages of persistent sessions spread over the nodes of a cluster.

use super::cluster::{Cluster, ClusterSetup};
use super::net::Net;
use crate::random::Random;
use crate::wire::{self, AckKind, Connect, Incoming, Level};
use crate::{Event, Swarm, sample, wait_until};
use std::cell::Cell;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

/// Messages that a cluster has queued, and their cost.
#[derive(Clone, Debug, Default)]
pub struct Spread {
    /// Acknowledged messages per second.
    pub rate: f64,
    /// CPU time per message and node, in microseconds.
    pub cpu: f64,
    /// Number of queued messages of which each node has a copy.
    pub stored: Vec<u64>,
}

/// Messages for disconnected sessions.
#[derive(Clone, Copy, Debug)]
pub struct Queueing {
    /// Number of messages, each for one session.
    pub messages: usize,
    /// Size of each payload in bytes.
    pub payload: usize,
    /// Number of unacknowledged messages of each publisher.
    pub window: usize,
    /// Whether the payloads are JSON, which compresses well. Otherwise they are random.
    pub is_json: bool,
}

/// Number of disconnected sessions.
const SESSIONS: usize = 10_000;
/// Number of sessions that connect at the same time.
pub(super) const AT_ONCE: usize = 200;
const PUBLISHERS: usize = 90;
const TIMEOUT: Duration = Duration::from_secs(120);
/// Time without a message after which a queue counts as empty.
const SILENCE: Duration = Duration::from_secs(20);
/// Time limit for the replicas to move to their nodes. They move one after the other.
const BALANCED: Duration = Duration::from_secs(300);

/// Starts a cluster, and publishes QoS 1 messages to disconnected sessions, as fast as the publishers get
/// acknowledgements. All nodes use loopback addresses.
///
/// # Errors
/// A node does not start, or closes a connection.
pub fn spread(program: &Path, directory: &Path, nodes: usize, queueing: Queueing) -> io::Result<Spread> {
    let messages = queueing.messages;
    let net = Net::loopback(nodes);
    let setup =
        ClusterSetup { voters: 3, spreads_sessions: nodes > 3, ..ClusterSetup::plain(program.to_owned(), nodes) };
    let cluster = Cluster::start(&net, setup, directory, TIMEOUT)?;
    wait_until("each node has its share of the sessions", BALANCED, || Ok(cluster.shares_sessions()))?;
    sleep(&cluster)?;
    let (time, used) = publish(&cluster, queueing)?;
    Ok(Spread {
        rate: messages as f64 / time.as_secs_f64(),
        cpu: used / (messages * nodes) as f64 * 1e6,
        stored: stored(&cluster)?,
    })
}

/// Returns the number of queued messages of which each node has a copy.
pub(super) fn stored(cluster: &Cluster<'_>) -> io::Result<Vec<u64>> {
    let stored = |node| Ok(sample(&cluster.get(node, "/metrics")?.1, "hermod_stored_queued_messages") as u64);
    (0..cluster.net().hosts()).filter(|node| cluster.runs(*node)).map(stored).collect()
}

/// Publishes messages to the disconnected sessions as fast as the cluster acknowledges them. Returns the time for that,
/// and the processor time of all nodes in seconds.
pub(super) fn publish(cluster: &Cluster<'_>, queueing: Queueing) -> io::Result<(Duration, f64)> {
    let Queueing { messages, payload, window, is_json } = queueing;
    let mut publishers = Swarm::new(true)?;
    for index in 0..PUBLISHERS {
        let client_id = format!("publisher-{index}");
        publishers.connect(cluster.mqtt(index % cluster.len()), &Connect::clean(Level::V4, &client_id))?;
    }
    let connected = Cell::new(0);
    let count = |_: usize, event: Event<'_>, _: &mut Vec<u8>| {
        let is_connected = matches!(event, Event::Packet(Incoming::ConnAck { code: 0, .. }));
        connected.set(connected.get() + usize::from(is_connected));
    };
    publishers.turn_until("the publishers are connected", TIMEOUT, count, || connected.get() == PUBLISHERS)?;
    // The other nodes need a moment until they know the routes to the sessions.
    std::thread::sleep(Duration::from_secs(1));

    let (start, before, mut payload, mut random) = (Instant::now(), cpu(cluster), vec![0; payload], Random::new(1));
    let (mut sent, mut acked, mut open, mut last) = (0_usize, 0, vec![0; PUBLISHERS], start);
    while acked < messages {
        for (publisher, open) in open.iter_mut().enumerate() {
            while *open < window && sent < messages {
                let (packet_id, topic) = (publishers.packet_id(publisher), format!("to/{}", sent % SESSIONS));
                fill(&mut payload, is_json, &mut random);
                if let Some(number) = payload.first_chunk_mut() {
                    *number = sent.to_be_bytes();
                }
                let (topic, payload) = (topic.as_bytes(), &payload[..]);
                let publish = wire::Publish { dup: false, qos: 1, retain: false, packet_id, topic, payload };
                wire::publish(publishers.out(publisher), Level::V4, &publish);
                (*open, sent) = (*open + 1, sent + 1);
            }
        }
        let mut closed = false;
        publishers.turn(Duration::from_millis(1), |publisher, event, _| match event {
            Event::Packet(Incoming::Ack(AckKind::PubAck, ..)) => {
                open[publisher] -= 1;
                acked += 1;
                last = Instant::now();
            }
            Event::Closed => closed = true,
            Event::Packet(_) => {}
        })?;
        if closed || last.elapsed() > TIMEOUT {
            return Err(io::Error::other(format!("only {acked} of {messages} messages were acknowledged")));
        }
    }
    Ok((start.elapsed(), cpu(cluster) - before))
}

fn fill(payload: &mut [u8], is_json: bool, random: &mut Random) {
    const RECORD: &[u8; 80] = br#"{"type":"telemetry","status":"running","network":"lte-m","sensor":7,"value":000}"#;
    if is_json {
        for record in payload.as_chunks_mut().0 {
            *record = *RECORD;
            record[76..79].fill_with(|| b'1' + random.below(9) as u8);
        }
    } else {
        payload.as_chunks_mut().0.iter_mut().for_each(|word| *word = random.below(u64::MAX).to_le_bytes());
    }
}

/// Creates sessions that subscribe to a topic each, and disconnects them.
pub(super) fn sleep(cluster: &Cluster<'_>) -> io::Result<()> {
    (0..SESSIONS).step_by(AT_ONCE).try_for_each(|first| visit(cluster, first))
}

/// Connects [`AT_ONCE`] persistent sessions from the number `first` on, subscribes each to a topic, and disconnects
/// them.
pub(super) fn visit(cluster: &Cluster<'_>, first: usize) -> io::Result<()> {
    let mut swarm = Swarm::new(true)?;
    for session in first..first + AT_ONCE {
        let client_id = format!("session-{session}");
        let connect = Connect { clean: false, ..Connect::clean(Level::V4, &client_id) };
        let client = swarm.connect(cluster.mqtt(session % cluster.len()), &connect)?;
        wire::subscribe(swarm.out(client), Level::V4, 1, &[(format!("to/{session}"), 1)]);
    }
    let subscribed = Cell::new(0);
    let count = |_: usize, event: Event<'_>, _: &mut Vec<u8>| {
        let is_granted = matches!(event, Event::Packet(Incoming::SubAck(_, [..0x80])));
        subscribed.set(subscribed.get() + usize::from(is_granted));
    };
    swarm.turn_until("the sessions are subscribed", TIMEOUT, count, || subscribed.get() == AT_ONCE)
}

/// Connects the sessions, and returns how many of the messages that [`publish`] has sent don't reach their session.
pub(super) fn missing(cluster: &Cluster<'_>, messages: usize) -> io::Result<usize> {
    let mut is_missing = vec![true; messages];
    for first in (0..SESSIONS).step_by(AT_ONCE) {
        let sessions = first..first + AT_ONCE;
        let wanted = sessions.clone().map(|session| (session..messages).step_by(SESSIONS).len()).sum();
        let client_ids: Vec<_> = sessions.map(|session| format!("session-{session}")).collect();
        receive(cluster, &client_ids, wanted, |client, payload| {
            let number = payload.first_chunk().map(|number| usize::from_be_bytes(*number));
            let own = number.filter(|number| number % SESSIONS == first + client);
            own.and_then(|number| is_missing.get_mut(number)).is_some_and(std::mem::take)
        })?;
    }
    Ok(is_missing.iter().filter(|is_missing| **is_missing).count())
}

/// Connects persistent sessions to the first three nodes, and reads their messages until `counts` has accepted `wanted`
/// of them, or no more arrive. `counts` gets the place of the client in the list, and the payload. Returns the number
/// of accepted messages.
pub(super) fn receive(
    cluster: &Cluster<'_>,
    client_ids: &[String],
    wanted: usize,
    mut counts: impl FnMut(usize, &[u8]) -> bool,
) -> io::Result<usize> {
    let mut swarm = Swarm::new(true)?;
    for (client, client_id) in client_ids.iter().enumerate() {
        swarm.connect(cluster.mqtt(client % 3), &Connect { clean: false, ..Connect::clean(Level::V4, client_id) })?;
    }
    let (mut received, mut last) = (0, Instant::now());
    while received < wanted && last.elapsed() < SILENCE {
        swarm.turn(Duration::from_millis(50), |client, event, _| {
            if let Event::Packet(Incoming::Publish(publish)) = event {
                received += usize::from(counts(client, publish.payload));
                last = Instant::now();
            }
        })?;
    }
    Ok(received)
}

/// Returns the processor time of all nodes in seconds.
pub(super) fn cpu(cluster: &Cluster<'_>) -> f64 {
    (0..cluster.len()).map(|node| cluster.usage(node).cpu).sum()
}
