//! Measures what a large fleet of offline devices costs a node. Each device has a persistent session, a subscription
//! of its own, one for the whole fleet, and waiting messages.

use super::bystanders::store_meanwhile;
use super::figures::Span;
use super::flow::PAYLOAD;
use super::{Figures, TIMEOUT, Target, connect};
use crate::wire::{self, AckKind, Connect, Incoming, Level, Publish};
use crate::{Client, Event, Node, Swarm, Usage, bytes_in, http_get};
use serde_json::Value;
use std::cell::Cell;
use std::io;
use std::time::{Duration, Instant};

/// Number of clients that are connected at the same time while sessions are created, and of open messages.
const AT_ONCE: usize = 500;
/// Topic to which all devices subscribe.
const FLEET: &str = "fleet/commands";

/// Work for each of a number of sessions.
type Step = fn(&Target, usize) -> io::Result<()>;

/// Starts a node, creates a number of persistent sessions there, queues a message for each and one for all, lists them
/// over HTTP, and restarts the node. Passes each result to `say`.
///
/// # Errors
/// The node does not start, refuses a client or a message, or omits a session from the list.
pub fn sleepers(sessions: usize, say: &mut dyn FnMut(String)) -> io::Result<()> {
    let mut node = Node::start_default()?;
    let target = Target::new(node.mqtt(), node.pid(), Level::V5);
    let steps: [(_, Step); 2] = [("connect, subscribe and leave", create), ("queue a message for each", queue)];
    for (name, step) in steps {
        let (span, mut figures) = (Span::start(&target)?, Figures::default());
        step(&target, sessions)?;
        span.end(&mut figures, sessions as u64)?;
        say(format!("{name}: {:.1} s, {:.0} us each; {}", figures.seconds, figures.cpu_per_million, size(&node)?));
    }
    say(broadcast(&node)?);
    let began = Instant::now();
    let slowest = list(&node, sessions)?;
    say(format!("list: {:.1?}, up to {slowest:.0?} for a page of 1,000; {}", began.elapsed(), size(&node)?));
    let began = Instant::now();
    node.restart()?;
    say(format!("kill and restart: {:.1?}; {}", began.elapsed(), size(&node)?));
    list(&node, sessions).map(drop)
}

fn size(node: &Node) -> io::Result<String> {
    let Usage { rss, peak, .. } = Usage::of(node.pid())?;
    let [rss, peak, disk] = [rss, peak, bytes_in(&node.data_dir())].map(|bytes| bytes / 1_000_000);
    Ok(format!("{rss} MB of memory (at most {peak} MB), {disk} MB on disk"))
}

fn topic(session: usize) -> String {
    format!("devices/{session}/commands")
}

/// Handles events until `is_answer` was true for `count` packets.
fn wait_for(swarm: &mut Swarm, count: usize, what: &str, is_answer: fn(Incoming<'_>) -> bool) -> io::Result<()> {
    let answers = Cell::new(0);
    let handle = |_, event: Event<'_>, _: &mut Vec<u8>| {
        answers.set(answers.get() + usize::from(matches!(event, Event::Packet(packet) if is_answer(packet))));
    };
    swarm.turn_until(what, TIMEOUT, handle, || answers.get() == count)
}

fn create(target: &Target, sessions: usize) -> io::Result<()> {
    let mut swarm = target.swarm()?;
    (0..AT_ONCE).for_each(|_| _ = swarm.add(target.level));
    for first in (0..sessions).step_by(AT_ONCE) {
        let count = AT_ONCE.min(sessions - first);
        for client in 0..count {
            let client_id = format!("sleeper-{}", first + client);
            swarm.dial(client, target.address, &Connect::persistent(target.level, &client_id))?;
            wire::subscribe(swarm.out(client), target.level, 1, &[(topic(first + client), 1), (FLEET.to_owned(), 1)]);
        }
        wait_for(&mut swarm, count, "each client is subscribed", |packet| {
            matches!(packet, Incoming::SubAck(_, [1, 1]))
        })?;
        (0..count).for_each(|client| swarm.close(client));
    }
    Ok(())
}

fn queue(target: &Target, sessions: usize) -> io::Result<()> {
    let mut swarm = target.swarm()?;
    let publisher = connect(&mut swarm, target, "load-publisher", 1, true)?.0.start;
    for first in (0..sessions).step_by(AT_ONCE) {
        let count = AT_ONCE.min(sessions - first);
        for topic in (first..first + count).map(topic) {
            let (topic, packet_id) = (topic.as_bytes(), swarm.packet_id(publisher));
            let message = Publish { dup: false, qos: 1, retain: false, packet_id, topic, payload: &[b'c'; PAYLOAD] };
            wire::publish(swarm.out(publisher), target.level, &message);
        }
        // The code 0 also says that the message has found a subscriber.
        wait_for(&mut swarm, count, "each message is queued", |packet| {
            matches!(packet, Incoming::Ack(AckKind::PubAck, _, 0))
        })?;
    }
    Ok(())
}

/// Queues one message for all sessions, and says how long that delays the messages of another client.
fn broadcast(node: &Node) -> io::Result<String> {
    let mut took = Duration::ZERO;
    let waits = store_meanwhile(node.mqtt(), &mut || {
        let mut publisher = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "broadcaster"))?;
        let began = Instant::now();
        publisher.publish(FLEET, "update", 1, false)?;
        took = began.elapsed();
        Ok(())
    })?;
    Ok(format!("queue one message for all: {took:.1?}; another publisher waits up to {:.0?}", waits.quantile(1.0)))
}

/// Lists the sessions page by page. Returns the time for the slowest page.
fn list(node: &Node, sessions: usize) -> io::Result<Duration> {
    let (mut found, mut slowest, mut after) = (0, Duration::ZERO, String::new());
    loop {
        let asked = Instant::now();
        let (status, body) = http_get(node.http(), &format!("/api/v1/clients?limit=1000{after}"), TIMEOUT)?;
        slowest = slowest.max(asked.elapsed());
        let page: Value = serde_json::from_str(&body)?;
        let is_sleeper = |client: &&Value| client["clientId"].as_str().is_some_and(|id| id.starts_with("sleeper-"));
        found += page["clients"].as_array().into_iter().flatten().filter(is_sleeper).count();
        match page["next"].as_str() {
            Some(next) if status == 200 => after = format!("&after={next}"),
            _ if found == sessions => return Ok(slowest),
            _ => return Err(io::Error::other(format!("the node lists {found} of {sessions} sessions"))),
        }
    }
}
