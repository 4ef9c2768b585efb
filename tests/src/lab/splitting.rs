//! Measures the move to eight session ranges while a stream is written at half of the cluster's highest rate.

use super::cluster::{Cluster, ClusterSetup};
use super::net::Net;
use crate::{Daemon, wait_until};
use rustix::process::Signal;
use serde_json::Value;
use std::io;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);
/// Time limit for the move.
const MOVED: Duration = Duration::from_secs(300);
const DEVICES: u32 = 30;
/// Time for which the highest rate is measured.
const FLOOD_SECONDS: u32 = 10;

/// Result of a move under load.
#[derive(Clone, Copy, Debug)]
pub struct Splitting {
    /// Acknowledged messages per second before the move, without a limit.
    pub highest_rate: f64,
    /// Acknowledged messages per second during the move.
    pub rate: f64,
    /// Time from the order to split until all eight ranges serve.
    pub took: Duration,
    /// Longest time for which no message of a device arrived.
    pub pause: Duration,
    /// Acknowledged messages that the subscribers lack.
    pub lost: u64,
    /// Acknowledged messages that the stream lacks.
    pub lost_in_stream: u64,
}

/// Finds the highest rate of a cluster of three nodes with a stream. Then splits the cluster's sessions by their size,
/// while `hermod bench` publishes at half of that rate. All nodes use loopback addresses.
///
/// # Errors
/// A node or a command fails, or the move does not end in time.
pub fn split_under_load(program: &Path, directory: &Path) -> io::Result<Splitting> {
    let net = Net::loopback(3);
    let setup = ClusterSetup { moves_sessions: true, ..ClusterSetup::plain(program.to_owned(), 3) };
    let cluster = Cluster::start(&net, setup, directory, TIMEOUT)?;
    let run = |command: &str| match cluster.run(0, &command.split(' ').collect::<Vec<_>>())? {
        (Some(0), output) => Ok(output),
        (_, output) => Err(io::Error::other(format!("hermod {command}: {output}"))),
    };
    let bench = |rate: f64, seconds: u64| {
        let mut command = Command::new(program);
        command.arg("bench").args(cluster.addresses().iter().map(ToString::to_string));
        let each = rate / f64::from(DEVICES);
        command
            .args(format!("--json --size 256 --devices {DEVICES} --rate {each:.0} --duration {seconds}s").split(' '));
        Daemon::spawn(&mut command, &directory.join(format!("bench-{seconds}.out")))
    };
    run("stream create all bench/# --max-size 10GB")?;
    let flood = report(bench(3e6, FLOOD_SECONDS.into())?)?;
    let highest_rate = number(&flood, "acknowledged")? / f64::from(FLOOD_SECONDS);

    let (mut load, began) = (bench(highest_rate / 2.0, 2 * MOVED.as_secs())?, Instant::now());
    run("balancer set RangeSplitBalancer fromBytes=1 --store inbox")?;
    wait_until("eight ranges serve the sessions", MOVED, || {
        // The command takes CPU time from the nodes.
        std::thread::sleep(Duration::from_secs(1));
        Ok(cluster.run(0, &["status"])?.1.contains("inbox: 8 of 8 ranges serve"))
    })?;
    let took = began.elapsed();
    load.signal(Signal::INT)?;
    let load = report(load)?;

    let acknowledged = number(&flood, "acknowledged")? + number(&load, "acknowledged")?;
    let stream = cluster.json(0, "/api/v1/streams/all")?;
    let missing = (acknowledged - number(&stream, "messages")?).max(0.0);
    Ok(Splitting {
        highest_rate,
        rate: number(&load, "acknowledged")? / took.as_secs_f64(),
        took,
        pause: Duration::from_secs_f64(number(&load, "longestPauseMs")? / 1e3),
        lost: (number(&flood, "lost")? + number(&load, "lost")?) as u64,
        lost_in_stream: missing as u64,
    })
}

/// Waits for the end of `hermod bench`, and returns the JSON that follows its progress lines.
fn report(mut bench: Daemon) -> io::Result<Value> {
    bench.wait(TIMEOUT)?;
    let output = bench.log();
    let json = output.find('{').and_then(|at| serde_json::Deserializer::from_str(&output[at..]).into_iter().next());
    Ok(json.ok_or_else(|| io::Error::other(format!("hermod bench: {output}")))??)
}

fn number(object: &Value, name: &str) -> io::Result<f64> {
    object[name].as_f64().ok_or_else(|| io::Error::other(format!("no number `{name}` in {object}")))
}
