//! Measures how long the sessions of a cluster need to move when nodes join and leave, and how long clients wait in the
//! meantime.

use super::Range;
use super::cluster::{Cluster, ClusterSetup};
use super::net::Net;
use super::spread::{Queueing, cpu, missing, publish, receive, sleep, stored};
use crate::load::store_meanwhile;
use crate::{Histogram, wait_until};
use std::io;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

/// Figures of one change of the cluster.
#[derive(Debug)]
pub struct Growth {
    /// Description of the change.
    pub change: &'static str,
    /// Time until all sessions were in their new places.
    pub took: Duration,
    /// Times from PUBLISH to PUBACK for messages to a stored session in the meantime.
    pub waits: Histogram,
    /// Number of queued messages of which each node has a copy afterwards.
    pub stored: Vec<u64>,
}

const TIMEOUT: Duration = Duration::from_secs(120);
/// Time for which the clients are measured while nothing changes.
const QUIET: Duration = Duration::from_secs(10);
/// Time over which the use of the processors is averaged.
const SAMPLE: Duration = Duration::from_secs(1);
/// Time limit for each change.
const MOVED: Duration = Duration::from_secs(1800);

/// Queues messages of 1 KiB in a cluster of three nodes. Then a fourth node joins, a fifth one joins, and the fifth one
/// is drained. Calls `report` after each change. At the end, the clients return. Returns the number of acknowledged
/// messages that they don't get. All nodes use loopback addresses.
///
/// # Errors
/// A node does not start, or the sessions don't move in time.
pub fn grow(program: &Path, directory: &Path, messages: usize, mut report: impl FnMut(Growth)) -> io::Result<usize> {
    let net = Net::loopback(5);
    // A single session gets all messages that are published during the changes.
    let arguments = vec!["-DtenantSettings.SessionInboxSize=1000000".to_owned()];
    let setup = ClusterSetup { moves_sessions: true, arguments, ..ClusterSetup::plain(program.to_owned(), 3) };
    let mut cluster = Cluster::start(&net, setup, directory, TIMEOUT)?;
    sleep(&cluster)?;
    publish(&cluster, Queueing { messages, payload: 1024, window: 10, is_json: false })?;
    let status = |cluster: &Cluster<'_>| Ok::<_, io::Error>(cluster.run(0, &["status"])?.1);

    let mut meanwhile = 0;
    let mut report = |growth: Growth| {
        meanwhile += growth.waits.count() as usize;
        report(growth);
    };

    until_idle(&cluster)?;
    let start = Instant::now();
    report(measure(&cluster, "nothing changes", || Ok(start.elapsed() >= QUIET))?);
    cluster.launch(3)?;
    let serve = || Ok(status(&cluster)?.contains("inbox: 8 of 8 ranges serve"));
    report(measure(&cluster, "a fourth node joins", serve)?);
    cluster.launch(4)?;
    report(measure(&cluster, "a fifth node joins", || Ok(cluster.shares_sessions()))?);
    let (code, said) = cluster.run(0, &["drain", &net.address(4).to_string()])?;
    if code != Some(0) {
        return Err(io::Error::other(format!("the fifth node can't be drained: {said}")));
    }
    let is_empty = || Ok(cluster.ranges(4).is_ok_and(|ranges| !ranges.iter().any(Range::is_part)));
    report(measure(&cluster, "the fifth node is drained", is_empty)?);
    let received = receive(&cluster, &["stored".to_owned()], meanwhile, |_, _| true)?;
    Ok(missing(&cluster, messages)? + meanwhile.saturating_sub(received))
}

/// Waits until RocksDB has merged the files with the new messages, so that the nodes need less than half a processor.
fn until_idle(cluster: &Cluster<'_>) -> io::Result<()> {
    let mut sample = (Instant::now(), cpu(cluster));
    wait_until("the nodes are idle", MOVED, || {
        let (since, before) = sample;
        if since.elapsed() < SAMPLE {
            return Ok(false);
        }
        sample = (Instant::now(), cpu(cluster));
        Ok((sample.1 - before) / (sample.0 - since).as_secs_f64() <= 0.5)
    })
}

/// Measures how long a client waits for its acknowledgements until a change of the cluster is done.
fn measure(cluster: &Cluster<'_>, change: &'static str, is_done: impl Fn() -> io::Result<bool>) -> io::Result<Growth> {
    let start = Instant::now();
    let waits = store_meanwhile(cluster.mqtt(0), &mut || {
        while !is_done()? {
            if start.elapsed() > MOVED {
                return Err(io::Error::other(format!("{change}: the sessions have not moved within {MOVED:?}")));
            }
            thread::sleep(Duration::from_secs(1));
        }
        Ok(())
    })?;
    Ok(Growth { change, took: start.elapsed(), waits, stored: stored(cluster)? })
}
