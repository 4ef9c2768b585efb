//! Publication of many wills at once: how long a cluster takes, and whether each will arrives once.

use super::cluster::{Cluster, ClusterSetup};
use super::net::Net;
use crate::wire::{self, Connect, Incoming, Level, Will};
use crate::{Event, Swarm};
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

/// Fault that hits the leader of the persistent sessions as soon as the first will arrives. The leader publishes the
/// wills.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum LeaderFate {
    /// It hangs for five seconds.
    Hang,
    /// It is stopped with SIGTERM.
    Stop,
    /// It is killed.
    Kill,
}

const HANGS: Duration = Duration::from_secs(5);

/// Result of a test in which many clients with wills lose their connections.
#[derive(Clone, Copy, Debug, Default)]
pub struct Wills {
    /// Time from the end of the connections to the first will. If the node of the clients was killed, the other nodes
    /// need this time to notice the failure.
    pub noticed: Duration,
    /// Time from the first will to the last.
    pub took: Duration,
    /// Number of wills that arrived more than once.
    pub repeated: usize,
    /// Number of wills that never arrived.
    pub missing: usize,
}

const TIMEOUT: Duration = Duration::from_secs(60);
/// Number of clients that connect at the same time. The backlog of a listener is limited, and so is the rate at which a
/// node accepts connections.
pub(super) const CONNECTED_AT_ONCE: usize = 100;

/// Connects clients with wills to one of three nodes, ends their connections, and receives the wills at another node.
/// With a [`LeaderFate`], the clients close their connections without DISCONNECT, and the third node leads the
/// persistent sessions. Otherwise the node of the clients is killed. All nodes use loopback addresses.
///
/// # Errors
/// A node does not start, or refuses a client.
pub fn wills(
    program: &Path,
    directory: &Path,
    clients: usize,
    retained: bool,
    fate: Option<LeaderFate>,
) -> io::Result<Wills> {
    let net = Net::loopback(3);
    let setup = ClusterSetup {
        arguments: vec!["-D".into(), "mqttServiceConfig.server.maxConnPerSec=100000".into()],
        ..ClusterSetup::plain(program.to_owned(), 3)
    };
    let mut cluster = Cluster::start(&net, setup, directory, TIMEOUT)?;
    let leader = cluster.leader("inbox").ok_or_else(|| io::Error::other("the persistent sessions have no leader"))?;
    let [watched, connected] = if fate.is_some() { [(leader + 1) % 3, (leader + 2) % 3] } else { [0, 2] };
    let mut swarm = Swarm::new(true)?;
    let watcher = swarm.connect(cluster.mqtt(watched), &Connect::clean(Level::V4, "wills-watcher"))?;
    wire::subscribe(swarm.out(watcher), Level::V4, 1, &[("wills/#", 1)]);
    wait(&mut swarm, 1, |event| matches!(event, Event::Packet(Incoming::SubAck(_, [..0x80]))))?;
    for first in (0..clients).step_by(CONNECTED_AT_ONCE) {
        let count = CONNECTED_AT_ONCE.min(clients - first);
        for client in first..first + count {
            let (id, topic) = (format!("wills-{client}"), format!("wills/{client}"));
            let will = Some(Will { topic: &topic, payload: "gone", delay: 0 });
            let connect = Connect { will, retains_will: retained, ..Connect::clean(Level::V4, &id) };
            swarm.connect(cluster.mqtt(connected), &connect)?;
        }
        wait(&mut swarm, count, |event| matches!(event, Event::Packet(Incoming::ConnAck { code: 0, .. })))?;
    }
    let ended = Instant::now();
    if fate.is_none() {
        cluster.kill(connected)?;
    } else {
        (0..swarm.len()).filter(|client| *client != watcher).for_each(|client| swarm.close(client));
    }
    let (mut fate, mut hangs_since) = (fate, None);
    let (mut came, mut missing, mut repeated) = (vec![false; clients], clients, 0);
    let (mut first, mut last) = (None, ended);
    // After the last will, the test waits longer for wills that arrive twice.
    let for_repeated = if fate.is_some() { 3 * HANGS } else { Duration::from_secs(1) };
    while last.elapsed() < if missing > 0 { TIMEOUT } else { for_repeated } {
        match fate.take_if(|_| first.is_some()) {
            Some(LeaderFate::Hang) => {
                cluster.stop(leader)?;
                hangs_since = Some(Instant::now());
            }
            Some(LeaderFate::Stop) => cluster.ask_to_leave(leader)?,
            Some(LeaderFate::Kill) => cluster.kill(leader)?,
            None => {}
        }
        if hangs_since.take_if(|since| since.elapsed() > HANGS).is_some() {
            cluster.resume(leader)?;
        }
        swarm.turn(Duration::from_millis(20), |client, event, _| {
            if let Event::Packet(Incoming::Publish(publish)) = event
                && client == watcher
                && let Some(number) = std::str::from_utf8(publish.topic).ok().and_then(|t| t.strip_prefix("wills/"))
                && let Some(came) = number.parse().ok().and_then(|number: usize| came.get_mut(number))
            {
                last = Instant::now();
                first.get_or_insert(last);
                if std::mem::replace(came, true) { repeated += 1 } else { missing -= 1 }
            }
        })?;
    }
    let first = first.unwrap_or(ended);
    Ok(Wills { noticed: first - ended, took: last - first, repeated, missing })
}

/// Handles events until the swarm has seen `count` events for which `is_it` returns true.
pub(super) fn wait(swarm: &mut Swarm, count: usize, is_it: impl Fn(&Event<'_>) -> bool) -> io::Result<()> {
    let (start, mut seen) = (Instant::now(), 0);
    while seen < count {
        swarm.turn(Duration::from_millis(20), |_, event, _| seen += usize::from(is_it(&event)))?;
        if start.elapsed() > TIMEOUT {
            return Err(io::Error::other(format!("only {seen} of {count} clients got an answer")));
        }
    }
    Ok(())
}
