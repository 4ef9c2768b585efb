//! Measures how fast a node lists many sessions whose clients are offline, page by page.

use super::TIMEOUT;
use crate::wire::{Connect, Incoming, Level};
use crate::{Event, Node, Swarm, Usage, http_get};
use serde_json::Value;
use std::io;
use std::time::{Duration, Instant};

/// Time and memory that a node needs to list its sessions.
#[derive(Clone, Copy, Debug)]
pub struct ListFigures {
    /// Time until all sessions were created.
    pub made: Duration,
    /// Time until the last page of the list was read.
    pub listed: Duration,
    /// Time that the slowest page of the list took.
    pub slowest: Duration,
    /// Resident memory of the node before the list, in bytes.
    pub rss_before: u64,
    /// Highest resident memory of the node during the list, in bytes.
    pub rss_peak: u64,
}

/// Number of clients that are connected at the same time while sessions are created.
const AT_ONCE: usize = 500;

/// Starts a node, creates a number of persistent sessions there, and lists them over HTTP.
///
/// # Errors
/// The node does not start, refuses a client, or omits a session from the list.
pub fn list_sleepers(sessions: usize) -> io::Result<ListFigures> {
    let node = Node::start_default()?;
    let start = Instant::now();
    make(&node, sessions)?;
    let made = start.elapsed();
    let rss_before = Usage::of(node.pid())?.rss;
    let (mut found, mut slowest, mut rss_peak) = (0, Duration::ZERO, rss_before);
    let start = Instant::now();
    let mut after = String::new();
    loop {
        let asked = Instant::now();
        let (status, body) = http_get(node.http(), &format!("/api/v1/clients?limit=1000{after}"), TIMEOUT)?;
        slowest = slowest.max(asked.elapsed());
        rss_peak = rss_peak.max(Usage::of(node.pid())?.rss);
        let page: Value = serde_json::from_str(&body)?;
        found += page["clients"].as_array().map_or(0, Vec::len);
        match page["next"].as_str() {
            Some(next) if status == 200 => after = format!("&after={next}"),
            _ => break,
        }
    }
    if found != sessions {
        return Err(io::Error::other(format!("the node lists {found} of {sessions} sessions")));
    }
    Ok(ListFigures { made, listed: start.elapsed(), slowest, rss_before, rss_peak })
}

fn make(node: &Node, sessions: usize) -> io::Result<()> {
    let mut swarm = Swarm::new(true)?;
    (0..AT_ONCE.min(sessions)).for_each(|_| _ = swarm.add(Level::V5));
    for first in (0..sessions).step_by(AT_ONCE) {
        let count = AT_ONCE.min(sessions - first);
        for client in 0..count {
            let client_id = format!("sleeper-{}", first + client);
            swarm.dial(client, node.mqtt(), &Connect::persistent(Level::V5, &client_id))?;
        }
        let (mut connected, mut refused) = (0, None);
        let limit = Instant::now() + TIMEOUT;
        while connected < count && refused.is_none() && Instant::now() < limit {
            swarm.turn(Duration::from_millis(50), |_, event, _| match event {
                Event::Packet(Incoming::ConnAck { code: 0, .. }) => connected += 1,
                Event::Packet(Incoming::ConnAck { code, .. }) => refused = Some(code),
                _ => {}
            })?;
        }
        if connected < count {
            return Err(io::Error::other(format!("the node did not accept a client: {refused:?}")));
        }
        (0..count).for_each(|client| swarm.close(client));
    }
    Ok(())
}
