//! Measures what the number of users costs a cluster: their import, their memory, single changes, and a new node.

use super::TIMEOUT;
use crate::lab::{Cluster, ClusterSetup, Net};
use crate::wire::{Connect, Incoming, Level};
use crate::{Client, Event, Random, Swarm, wait_until};
use mqtt_auth::{HashCost, hash_password};
use std::cell::Cell;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};
use tempfile::TempDir;

const NODES: usize = 3;
const PASSWORD: &str = "0f8b1c66b2e94d7aa3157e20c94dd18e";
/// Largest number of users in one import request.
const PER_REQUEST: usize = 1_000;
/// Number of changes of each kind that are measured.
const CHANGES: usize = 100;
const KINDS: [&str; 3] = ["add", "password", "remove"];
/// Numbers of users with which single changes and the import are compared.
const FEW: usize = 1_000;
const SOME: usize = 10_000;

/// Wall time, and CPU time of all nodes together, in seconds per operation.
#[derive(Clone, Copy)]
struct Cost {
    wall: f64,
    cpu: f64,
}

impl Cost {
    fn of(cluster: &Cluster<'_>, operations: usize, work: impl FnOnce() -> io::Result<()>) -> io::Result<Self> {
        let cpu = || (0..NODES).map(|node| cluster.usage(node).cpu).sum::<f64>();
        let (before, began) = (cpu(), Instant::now());
        work()?;
        Ok(Self { wall: began.elapsed().as_secs_f64() / operations as f64, cpu: (cpu() - before) / operations as f64 })
    }

    fn micros(self) -> String {
        format!("{:.0} µs, {:.0} µs of CPU", self.wall * 1e6, self.cpu * 1e6)
    }

    fn ratio(self, base: Self) -> String {
        format!("{:.2} times the time, {:.2} times the CPU", self.wall / base.wall, self.cpu / base.cpu)
    }
}

struct Costs {
    import: Cost,
    /// Costs of the changes in [`KINDS`].
    changes: Vec<Cost>,
    /// Number of messages that were refused during the import.
    refused: u64,
}

/// Measures new clusters with 1,000, 10,000 and `count` users, and passes each result to `say`. Returns whether a
/// message was refused during an import.
///
/// # Errors
/// A node fails, a change is not committed, or a client is disconnected during an import.
pub fn users(count: usize, connected: usize, say: &mut dyn FnMut(String)) -> io::Result<bool> {
    if count == 0 {
        return Err(io::Error::other("there must be at least one user"));
    }
    let few = measure(FEW, connected, say)?;
    let some = measure(SOME, connected, say)?;
    let all = measure(count, connected, say)?;
    say(format!("import per user, {count} users against {SOME}: {}", all.import.ratio(some.import)));
    for ((kind, cost), base) in KINDS.iter().zip(&all.changes).zip(&few.changes) {
        say(format!("{kind}, {count} users against {FEW}: {}", cost.ratio(*base)));
    }
    Ok(few.refused + some.refused + all.refused > 0)
}

fn measure(count: usize, connected: usize, say: &mut dyn FnMut(String)) -> io::Result<Costs> {
    say(format!("{count} users on {NODES} nodes"));
    let (net, scratch) = (Net::loopback(NODES + 1), TempDir::new()?);
    let setup = ClusterSetup { arguments: vec!["-Dauth.providers=clusterUsers".into()], ..ClusterSetup::of(NODES)? };
    let mut cluster = Cluster::start(&net, setup, scratch.path(), TIMEOUT)?;
    let memory = || (0..NODES).map(|node| cluster.usage(node).rss as i64 / 1_000_000).collect::<Vec<_>>();

    let (before, is_done) = (memory(), AtomicBool::new(false));
    let mut subscriber = Client::connect(cluster.mqtt(2), &Connect::clean(Level::V5, "subscriber"))?;
    subscriber.subscribe("during", 1)?;
    let to = cluster.mqtt(1);
    let (imported, published) = thread::scope(|scope| {
        let publisher = scope.spawn(|| publish(to, &mut subscriber, &is_done));
        let imported = Cost::of(&cluster, count, || import(&cluster, count, connected, say));
        is_done.store(true, Ordering::Relaxed);
        (imported, publisher.join().unwrap_or_else(|_| Err(io::Error::other("the publisher panicked"))))
    });
    let import = imported?;
    say(format!("  import: {:.1} s; per user {}", import.wall * count as f64, import.micros()));
    let (sent, refused) = published.map_err(|error| io::Error::other(format!("a client is cut off: {error}")))?;
    say(format!("  meanwhile, {refused} of {sent} messages were refused, and no client was disconnected"));
    let added: Vec<_> = memory().iter().zip(before).map(|(after, before)| after - before).collect();
    say(format!("  idle users add {added:?} MB to the RSS of the nodes"));

    let _clients = log_in(&cluster, count, connected)?;
    let changes = change(&cluster)?;
    for (kind, cost) in KINDS.iter().zip(&changes) {
        say(format!("  {kind}, with {connected} clients: {}", cost.micros()));
    }

    let (began, last) = (Instant::now(), format!("/api/v1/users/{}", name(count - 1)));
    cluster.launch(NODES)?;
    wait_until("the new node is ready, and has the last user", 5 * TIMEOUT, || {
        Ok(cluster.unready(NODES).is_none() && cluster.json(NODES, &last).is_ok())
    })?;
    say(format!("  a fourth node joins in {:.1?}", began.elapsed()));
    Ok(Costs { import, changes, refused })
}

fn name(number: usize) -> String {
    format!("device-{number}")
}

fn cheap_hash() -> io::Result<String> {
    hash_password(PASSWORD.as_bytes(), HashCost::minimal()).map_err(io::Error::other)
}

fn user(name: &str, hash: &str) -> String {
    format!(r#"{{"name":"{name}","passwordHash":"{hash}"}}"#)
}

fn commit(cluster: &Cluster<'_>, request: &str, body: &str) -> io::Result<()> {
    match cluster.ask(0, request, body)? {
        (200, response) if !response.contains("not committed") => Ok(()),
        (status, response) => Err(io::Error::other(format!("{request} has the status {status}: {response}"))),
    }
}

/// Imports users, of which the first `connected` have [`PASSWORD`]. The others get a random salt and hash, because
/// equal ones would compress better than real ones.
fn import(cluster: &Cluster<'_>, count: usize, connected: usize, say: &mut dyn FnMut(String)) -> io::Result<()> {
    let (valid, mut random, began) = (cheap_hash()?, Random::new(1), Instant::now());
    let parameters = valid.rsplitn(3, '$').last().unwrap_or_default();
    let mut entry = |number: usize| {
        if number < connected {
            return user(&name(number), &valid);
        }
        // Hexadecimal digits are valid Base64, and `A` ends 16 or 32 bytes without spare bits.
        let [a, b, c, d, e] = [28, 56, 56, 56, 56].map(|bits| random.below(1_u64 << bits));
        user(&name(number), &format!("{parameters}${a:07x}{b:014x}A${c:014x}{d:014x}{e:014x}A"))
    };
    for first in (0..count).step_by(PER_REQUEST) {
        let end = count.min(first + PER_REQUEST);
        let entries: Vec<_> = (first..end).map(&mut entry).collect();
        commit(cluster, "POST /api/v1/users/import", &format!("[{}]", entries.join(",")))?;
        if end.is_multiple_of(100 * PER_REQUEST) {
            say(format!("  {end} users after {:.1?}", began.elapsed()));
        }
    }
    Ok(())
}

/// Sends up to 100 messages per second to `subscriber`. Returns how many were sent, and how many were refused.
fn publish(to: SocketAddr, subscriber: &mut Client, is_done: &AtomicBool) -> io::Result<(u64, u64)> {
    let mut publisher = Client::connect(to, &Connect::clean(Level::V5, "publisher"))?;
    let (mut sent, mut refused) = (0, 0);
    while !is_done.load(Ordering::Relaxed) {
        sent += 1;
        if publisher.publish("during", "the import", 1, false)? == 0 {
            subscriber.message()?;
        } else {
            refused += 1;
        }
        thread::sleep(Duration::from_millis(10));
    }
    Ok((sent, refused))
}

/// Connects clients to all nodes, each as another user as far as there are enough users.
fn log_in(cluster: &Cluster<'_>, users: usize, connected: usize) -> io::Result<Swarm> {
    // The backlog of a listener is limited.
    const AT_ONCE: usize = 300;
    let (mut swarm, admitted, has_failed) = (Swarm::new(true)?, Cell::new(0), Cell::new(false));
    for first in (0..connected).step_by(AT_ONCE) {
        let end = connected.min(first + AT_ONCE);
        for number in first..end {
            let (client, client_id, user) = (swarm.add(Level::V4), name(number), name(number % users));
            let connect = Connect { login: Some((&user, PASSWORD)), ..Connect::clean(Level::V4, &client_id) };
            swarm.dial(client, cluster.mqtt(number % NODES), &connect)?;
        }
        swarm.turn_until(
            "the clients are connected",
            TIMEOUT,
            |_, event, _| match event {
                Event::Packet(Incoming::ConnAck { code: 0, .. }) => admitted.set(admitted.get() + 1),
                _ => has_failed.set(true),
            },
            || admitted.get() == end || has_failed.get(),
        )?;
        if has_failed.get() {
            return Err(io::Error::other(format!("a client was refused after {} logins", admitted.get())));
        }
    }
    Ok(swarm)
}

/// Returns the costs of the changes in [`KINDS`].
fn change(cluster: &Cluster<'_>) -> io::Result<Vec<Cost>> {
    let (first, second) = (cheap_hash()?, cheap_hash()?);
    let each = |send: &dyn Fn(&str) -> io::Result<()>| {
        Cost::of(cluster, CHANGES, || (0..CHANGES).try_for_each(|number| send(&format!("extra-{number}"))))
    };
    Ok(vec![
        each(&|name| commit(cluster, "POST /api/v1/users", &user(name, &first)))?,
        each(&|name| commit(cluster, "PUT /api/v1/users", &user(name, &second)))?,
        each(&|name| commit(cluster, &format!("DELETE /api/v1/users/{name}"), ""))?,
    ])
}
