//! Measures how a tenant that floods a cluster delays a quiet one.
//!
//! The load generator and the nodes share the processors of this machine, so a flood delays each program on it. The
//! quiet tenant is therefore compared with a *control*: the same clients at the same time, on nodes without a flood.

mod flood;
mod quiet;

pub use flood::Flood;

use super::TIMEOUT;
use crate::lab::{Cluster, ClusterSetup, Net};
use crate::wire::{Connect, Level};
use crate::{Client, Node, NodeSetup, Usage, tenant_logins};
use flood::Flooder;
use quiet::{Quiet, Waits};
use std::io;
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Time in which a load reaches its rate, and the nodes learn which tenants have clients.
const WARM_UP: Duration = Duration::from_millis(2200);

/// Nodes on which tenants compete.
#[derive(Clone, Copy, Debug)]
pub struct Stage {
    /// Number of nodes.
    pub nodes: usize,
    /// Number of threads for connections on each node.
    pub shards: usize,
    /// Duration of each measurement.
    pub measure: Duration,
}

/// Result of one flood.
#[derive(Clone, Copy, Debug)]
pub struct FloodFigures {
    /// Messages or connections per second of the greedy tenant: alone, and beside the quiet one.
    pub rates: [f64; 2],
    /// Longest time for a PINGRESP or a login of the greedy tenant while it is alone.
    pub own_wait: Duration,
    /// The quiet tenant's p99 for the kind of message or login with the worst ratio, and the name of this kind.
    pub quiet: (Duration, &'static str),
    /// The same p99 of the control, or before the flood if that is higher.
    pub control: Duration,
    /// Messages of the quiet tenant that were lost or refused.
    pub lost: u64,
}

/// Connections of the publishers and of the subscribers. In a cluster, they go to different nodes.
#[derive(Clone, Copy, Debug)]
struct Addresses {
    publishers: SocketAddr,
    subscribers: SocketAddr,
}

fn login<'a>(tenant: &'a str, connect: Connect<'a>) -> Connect<'a> {
    Connect { login: Some((tenant, "secret")), ..connect }
}

impl Stage {
    /// Starts the nodes, and calls `play` with their addresses.
    fn with_nodes<T>(self, play: impl FnOnce(Addresses) -> io::Result<T>) -> io::Result<T> {
        let mut arguments = tenant_logins()?;
        arguments.extend(["-D".to_owned(), format!("mqttServiceConfig.server.workerThreads={}", self.shards)]);
        if self.nodes == 1 {
            let node = Node::start(NodeSetup { arguments, ..NodeSetup::default() })?;
            return play(Addresses { publishers: node.mqtt(), subscribers: node.mqtt() });
        }
        let (net, scratch) = (Net::loopback(self.nodes), TempDir::new()?);
        let setup = ClusterSetup { arguments, ..ClusterSetup::of(self.nodes)? };
        let cluster = Cluster::start(&net, setup, scratch.path(), TIMEOUT)?;
        play(Addresses { publishers: cluster.mqtt(0), subscribers: cluster.mqtt(1) })
    }

    /// Measures a flood alone, and then beside a quiet tenant.
    ///
    /// # Errors
    /// A node does not start, or refuses a client.
    pub fn flood(self, flood: Flood) -> io::Result<FloodFigures> {
        self.with_nodes(|at| self.with_nodes(|control| self.flood_at(flood, at, control)))
    }

    fn flood_at(self, flood: Flood, at: Addresses, control: Addresses) -> io::Result<FloodFigures> {
        let before = Quiet::start(at)?.measure(self.measure / 2)?;
        let greedy = Flooder::start(flood, "greedy", flood.publishers(), at)?;
        thread::sleep(WARM_UP);
        // The control takes processor time from the flood, so it runs during both measurements.
        let ((alone, own_wait), _) =
            with_control(control, self.measure, || greedy.rate_during(|| longest_wait(at.publishers, self.measure)))?;

        let quiet = Quiet::start(at)?;
        thread::sleep(WARM_UP / 2);
        let ((beside, waits), control) =
            with_control(control, self.measure, || greedy.rate_during(|| quiet.measure(self.measure)))?;
        // The queue of new connections is shared, because their tenant is not known yet.
        let kinds =
            (0..Waits::KINDS.len()).filter(|kind| flood != Flood::Connections || Waits::KINDS[*kind] != "login");
        let each = kinds.map(|kind| (waits.p99(kind), before.p99(kind).max(control.p99(kind)), Waits::KINDS[kind]));
        let ratio = |(quiet, control, _): &(Duration, Duration, &str)| quiet.div_duration_f64(*control);
        let (p99, control, kind) = each.max_by(|a, b| ratio(a).total_cmp(&ratio(b))).unwrap_or_default();
        Ok(FloodFigures { rates: [alone, beside], own_wait, quiet: (p99, kind), control, lost: waits.lost })
    }

    /// Lets two tenants flood, one with 1 connection and one with 1,000. Returns the rates of both.
    ///
    /// # Errors
    /// As [`Self::flood`].
    pub fn two_floods(self, flood: Flood) -> io::Result<[f64; 2]> {
        self.with_nodes(|at| {
            let (one, many) = (Flooder::start(flood, "one", 1, at)?, Flooder::start(flood, "many", 1000, at)?);
            thread::sleep(WARM_UP);
            let wait = || {
                thread::sleep(self.measure);
                Ok(())
            };
            let (of_one, (of_many, ())) = one.rate_during(|| many.rate_during(wait))?;
            Ok([of_one, of_many])
        })
    }
}

/// Calls `measure` while the control runs for the same time. Returns both results.
fn with_control<T>(at: Addresses, during: Duration, measure: impl FnOnce() -> io::Result<T>) -> io::Result<(T, Waits)> {
    let control = Quiet::start(at)?;
    let control = thread::spawn(move || control.measure(during));
    Ok((measure()?, control.join().map_err(|_| io::Error::other("the control has failed"))??))
}

/// Returns the longest time for a PINGRESP or a login of the greedy tenant.
fn longest_wait(to: SocketAddr, during: Duration) -> io::Result<Duration> {
    let (until, mut longest) = (Instant::now() + during, Duration::ZERO);
    while Instant::now() < until {
        let began = Instant::now();
        let mut client = Client::connect(to, &login("greedy", Connect::clean(Level::V4, "newcomer")))?;
        let connected = Instant::now();
        client.drain()?;
        longest = longest.max(connected - began).max(connected.elapsed());
        thread::sleep(Duration::from_millis(20));
    }
    Ok(longest)
}

/// Returns the part of a processor that a node uses without tenants, and with `count` tenants that each have a
/// persistent session, a subscription and a retained message, but no client.
///
/// # Errors
/// The node does not start, or refuses a client.
pub fn idle_tenants(count: usize, measure: Duration) -> io::Result<[f64; 2]> {
    let node = Node::start(NodeSetup { arguments: tenant_logins()?, ..NodeSetup::default() })?;
    let used = || -> io::Result<f64> {
        thread::sleep(WARM_UP);
        let before = Usage::of(node.pid())?.cpu;
        thread::sleep(measure);
        Ok((Usage::of(node.pid())?.cpu - before) / measure.as_secs_f64())
    };
    let without = used()?;
    for number in 0..count {
        let tenant = format!("customer-{number}");
        let mut client = Client::connect(node.mqtt(), &login(&tenant, Connect::persistent(Level::V4, "meter")))?;
        client.subscribe("orders", 1)?;
        client.publish("state", "on", 0, true)?;
        client.disconnect()?;
    }
    Ok([without, used()?])
}
