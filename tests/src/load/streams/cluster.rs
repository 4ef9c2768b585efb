//! Measures how fast workers take over from each other, how a node catches up, and how a stream spreads.

use super::{GROUP, STORED, TIMEOUT, Workers, target, write};
use crate::lab::{Cluster, ClusterSetup, Net};
use crate::wire::{Connect, Level};
use crate::{Client, bytes_in, wait_until};
use std::io;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Size of the messages that a stopped node misses.
const MISSED: usize = 500_000_000;

fn create(cluster: &Cluster<'_>, command: &str) -> io::Result<()> {
    let command = format!("stream create {command}");
    wait_until(&command, TIMEOUT, || Ok(cluster.run(0, &command.split(' ').collect::<Vec<_>>())?.0 == Some(0)))
}

fn fill(cluster: &Cluster<'_>, messages: usize) -> io::Result<u64> {
    Ok(write(&target(cluster.mqtt(0), cluster.pid(0).unwrap_or(0)), messages)?.messages)
}

/// Returns a metric of the range of the sessions.
fn of_sessions(cluster: &Cluster<'_>, node: usize, metric: &str) -> io::Result<u64> {
    let (metrics, start) = (cluster.get(node, "/metrics")?.1, format!("{metric}{{store=\"inbox\""));
    let value =
        metrics.lines().find(|line| line.starts_with(&start)).and_then(|line| line.rsplit(' ').next()?.parse().ok());
    value.ok_or_else(|| io::Error::other(format!("node {node} has no metric {metric}")))
}

/// Measures streams in clusters of three and six nodes. Passes each result to `say`.
///
/// # Errors
/// A node fails, or a message is lost or out of order.
pub fn streams_in_cluster(messages: usize, say: &mut dyn FnMut(String)) -> io::Result<()> {
    for kills in [false, true] {
        let cause = if kills { "its node is killed" } else { "its connection closes" };
        say(format!("another worker has the messages of one {:.2?} after {cause}", take_over(kills)?));
    }
    say(catch_up(messages)?);

    let (net, scratch) = (Net::loopback(6), TempDir::new()?);
    let cluster = Cluster::start(&net, ClusterSetup::of(6)?.in_eight_ranges(), scratch.path(), TIMEOUT)?;
    cluster.wait_settled(TIMEOUT)?;
    create(&cluster, "t durable/#")?;
    let all = fill(&cluster, 200_000)? as usize * STORED;
    let parts: Vec<_> = (1..=6).map(|node| bytes_in(&scratch.path().join(format!("node{node}")))).collect();
    let sum: u64 = parts.iter().sum();
    let percent: Vec<_> = parts.iter().map(|part| 300 * part / sum.max(1)).collect();
    say(format!("six nodes have these percentages of a stream of {} MB: {percent:?}", all / 1_000_000));
    Ok(())
}

/// Returns the time from the end of a worker that has acknowledged nothing until the other one has all messages.
fn take_over(kills: bool) -> io::Result<Duration> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, scratch.path(), TIMEOUT)?;
    create(&cluster, "t durable/#")?;
    let leader = cluster.wait_leader("inbox", TIMEOUT)?;
    let mut failing = Client::connect(cluster.mqtt(leader), &Connect::clean(Level::V5, "failing"))?;
    failing.be_silent();
    failing.subscribe(GROUP, 1)?;
    let mut workers = Workers::new(Duration::ZERO)?;
    workers.add(cluster.mqtt((leader + 1) % 3), GROUP)?;
    wait_until("both workers have partitions", TIMEOUT, || {
        workers.turn()?;
        Ok(cluster.json(0, "/api/v1/streams/t")?["groups"][0]["workers"][1]["partitions"] == 8)
    })?;
    let messages = fill(&cluster, 2_000)?;
    workers.read(messages / 4)?;
    let began = Instant::now();
    if kills {
        cluster.kill(leader)?
    } else {
        drop(failing)
    }
    workers.read(messages)?;
    workers.finish(messages).map(|_| began.elapsed())
}

/// Lets a node miss a part of a large stream, and says how it catches up.
fn catch_up(messages: usize) -> io::Result<String> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, scratch.path(), TIMEOUT)?;
    create(&cluster, &format!("t durable/# --max-size {}B", messages * STORED + MISSED))?;
    let before = fill(&cluster, messages)? as usize * STORED;
    let has = of_sessions(&cluster, 2, "hermod_range_applied_index")?;
    cluster.kill(2)?;
    cluster.wait_leader("inbox", TIMEOUT)?;
    fill(&cluster, MISSED / STORED)?;
    let leader = cluster.wait_leader("inbox", TIMEOUT)?;
    let purged = of_sessions(&cluster, leader, "hermod_range_purged_index")?;
    let (end, began) = (of_sessions(&cluster, leader, "hermod_range_applied_index")?, Instant::now());
    cluster.launch(2)?;
    wait_until("the node has caught up", 10 * TIMEOUT, || {
        std::thread::sleep(Duration::from_millis(100));
        Ok(of_sessions(&cluster, 2, "hermod_range_applied_index").is_ok_and(|applied| applied >= end))
    })?;
    let (way, took) = (if purged <= has { "the Raft log" } else { "a snapshot" }, began.elapsed());
    Ok(format!("a node with {} MB that has missed 500 MB catches up from {way} in {took:.1?}", before / 1_000_000))
}
