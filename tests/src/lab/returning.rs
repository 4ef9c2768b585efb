//! Restart of a node without a cluster that has many clients with wills. A client that connects again within 20 s must
//! stop its will.

use super::wills::{CONNECTED_AT_ONCE, wait};
use crate::wire::{self, Connect, Incoming, Level, Publish, Will};
use crate::{Event, Node, NodeSetup, Swarm};
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

/// Result of [`returning`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Returning {
    /// Time from the restart to the first will.
    pub waited: Duration,
    /// Number of clients that connected again, and whose will was published all the same.
    pub unwanted: usize,
    /// Number of clients that stayed away, and whose will did not arrive exactly once.
    pub wrong: usize,
    /// Number of clients that connected again, and whose topic does not end with the message that they sent then.
    pub outdated: usize,
}

const TIMEOUT: Duration = Duration::from_secs(120);
/// Time at which the last clients connect again. Some programs try to connect every 10 s.
const SECOND_TRY: Duration = Duration::from_secs(10);

/// Messages that the watcher has received on the topic of one client.
#[derive(Clone, Default)]
struct Seen {
    wills: usize,
    /// Whether the last message came from the client after the restart.
    is_back: bool,
}

/// Connects clients with wills to a node, restarts it, and lets two thirds of the clients connect again: one at once,
/// and one after 10 s. The node is killed, or stopped with SIGTERM. Half of the sessions are persistent.
///
/// # Errors
/// The node does not start, or refuses a client.
pub fn returning(program: &Path, clients: usize, is_killed: bool) -> io::Result<Returning> {
    let arguments = vec!["-D".into(), "mqttServiceConfig.server.maxConnPerSec=100000".into()];
    let mut node = Node::start(NodeSetup { program: Some(program.to_owned()), arguments, ..NodeSetup::default() })?;
    let names: Vec<_> = (0..clients).map(|client| (format!("wills-{client}"), format!("wills/{client}"))).collect();
    let connect = |client: usize| {
        let (id, topic) = &names[client];
        let will = Some(Will { topic, payload: "gone", delay: 0 });
        Connect { will, retains_will: true, clean: client.is_multiple_of(2), ..Connect::clean(Level::V4, id) }
    };
    let mut swarm = Swarm::new(true)?;
    for first in (0..clients).step_by(CONNECTED_AT_ONCE) {
        let some = first..clients.min(first + CONNECTED_AT_ONCE);
        let count = some.len();
        for client in some {
            swarm.connect(node.mqtt(), &connect(client))?;
        }
        wait(&mut swarm, count, |event| matches!(event, Event::Packet(Incoming::ConnAck { code: 0, .. })))?;
    }
    if is_killed {
        node.daemon().kill()?;
    } else {
        node.daemon().terminate(TIMEOUT)?;
    }
    (0..clients).for_each(|client| swarm.close(client));
    node.restart()?;

    let began = Instant::now();
    let watcher = swarm.connect(node.mqtt(), &Connect::clean(Level::V4, "wills-watcher"))?;
    wire::subscribe(swarm.out(watcher), Level::V4, 1, &[("wills/#", 1)]);
    let mut seen = vec![Seen::default(); clients];
    let (mut first, mut last) = (None, began);
    let [mut at_once, mut later] = [0, 1].map(|first| (first..clients).step_by(3));
    // After the last expected message, the test waits for further ones.
    while last.elapsed() < Duration::from_secs(3) || !is_complete(&seen) {
        if began.elapsed() > TIMEOUT {
            break;
        }
        let back = if began.elapsed() < SECOND_TRY { &mut at_once } else { &mut later };
        for client in back.take(CONNECTED_AT_ONCE) {
            swarm.reconnect(client, node.mqtt(), &connect(client))?;
        }
        swarm.turn(Duration::from_millis(20), |client, event, out| match event {
            Event::Packet(Incoming::ConnAck { .. }) if client != watcher => {
                let (topic, payload) = (names[client].1.as_bytes(), &b"back"[..]);
                wire::publish(
                    out,
                    Level::V4,
                    &Publish { dup: false, qos: 1, retain: true, packet_id: 1, topic, payload },
                );
            }
            Event::Packet(Incoming::Publish(publish)) => {
                let number =
                    std::str::from_utf8(publish.topic).ok().and_then(|t| t.strip_prefix("wills/")?.parse().ok());
                let Some(seen) = number.and_then(|number: usize| seen.get_mut(number)) else { return };
                last = Instant::now();
                seen.is_back = publish.payload == b"back";
                if !seen.is_back {
                    first.get_or_insert(last);
                    seen.wills += 1;
                }
            }
            _ => {}
        })?;
    }
    let mut found = Returning { waited: first.map_or(TIMEOUT, |first| first - began), ..Returning::default() };
    for (client, Seen { wills, is_back }) in seen.into_iter().enumerate() {
        match client % 3 {
            2 => found.wrong += usize::from(wills != 1),
            _ => {
                found.unwanted += usize::from(wills > 0);
                found.outdated += usize::from(!is_back);
            }
        }
    }
    Ok(found)
}

/// Returns whether each client that returned has said so, and each other client's will has arrived.
fn is_complete(seen: &[Seen]) -> bool {
    seen.iter().enumerate().all(|(client, seen)| if client % 3 == 2 { seen.wills > 0 } else { seen.is_back })
}
