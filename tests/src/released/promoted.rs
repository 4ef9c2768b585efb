//! Data of a released cluster whose standby region was promoted. It has a stream with two groups, a tenant with a
//! quota, removed users, and a bridge with a backlog. The node of the old region has not seen the promotion.

use super::stored::{equal, guest};
use super::{NO_EXPIRY, pack, wait_migrated};
use crate::lab::{Cluster, ClusterSetup, Net};
use crate::wire::{Connect, Level};
use crate::{Client, Node, NodeSetup, free_port, loopback, wait_until};
use serde_json::Value;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};
use tempfile::TempDir;

const EAST: usize = 0;
const WEST: usize = 1;
const BACKUP: &str = "promoted.backup";
const PASSWORD: &str = "the password of all users";
/// Number of messages in the stream, and in the queue of the bridge.
const READINGS: usize = 30;
/// Groups of the stream, and the number of messages that each has acknowledged.
const GROUPS: [(&str, usize); 2] = [("audit", 10), ("billing", 20)];
/// Upper estimate of the age of the lag that a node reports.
const REPORT_AGE_SECS: f64 = 2.0;
const LIMIT: Duration = Duration::from_secs(300);

/// Stores all items with `program`, promotes west, and packs both data directories and a backup into `archive`.
pub(super) fn add(program: &Path, archive: &Path) -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::with_prefix("hermod-released-")?);
    let mut cluster = prepare(&net, program.to_owned(), scratch.path())?;
    launch(&mut cluster, EAST, &[EAST])?;
    until_says(&cluster, EAST, "region switch east", "region east: active")?;
    launch(&mut cluster, WEST, &[EAST, WEST])?;
    until_says(&cluster, EAST, "status", "region west: standby, 1 node, ")?;

    let password = scratch.path().join("password");
    fs::write(&password, PASSWORD)?;
    for user in ["kept", "removed-in-east", "removed-in-west", "wile --tenant acme"] {
        until_says(&cluster, EAST, &format!("user add {user} --password-file {}", password.display()), "")?;
    }
    until_says(&cluster, EAST, "user remove removed-in-east", "")?;
    until_says(&cluster, EAST, "tenant set acme TotalConnections=1", "")?;
    set_bridge(&cluster, EAST, loopback(free_port()?))?;
    fill_stream(&cluster)?;
    let filled = Instant::now();
    wait_until("west has caught up", LIMIT, || {
        let (age, metrics) = (filled.elapsed().as_secs_f64(), cluster.get(EAST, "/metrics")?.1);
        let lag = metrics.lines().find_map(|line| line.strip_prefix("hermod_region_lag_seconds{region=\"west\"} "));
        Ok(lag.and_then(|lag| lag.parse::<f64>().ok()).is_some_and(|lag| lag + REPORT_AGE_SECS < age))
    })?;

    cluster.kill(EAST)?;
    until_says(&cluster, WEST, "region promote west --yes", "")?;
    wait_until("west is ready", LIMIT, || Ok(cluster.unready(WEST).is_none()))?;
    until_says(&cluster, WEST, "user remove removed-in-west", "")?;
    publish(cluster.mqtt(WEST), GROUPS[1].1..READINGS)?;
    until_says(&cluster, WEST, &format!("backup create {}", scratch.path().join(BACKUP).display()), "")?;
    cluster.kill(WEST)?;
    pack(archive, scratch.path(), &["node1", "node2", BACKUP])
}

/// Checks that the current binary finds all items in an unpacked archive, and that the old region returns as a standby.
///
/// # Errors
/// The promotion is undone, or an item is missing.
pub fn check_data(folder: &Path) -> io::Result<()> {
    let net = Net::loopback(2);
    let mut cluster = prepare(&net, crate::hermod()?, folder)?;
    launch(&mut cluster, WEST, &[EAST, WEST])?;
    wait_until("west is ready", LIMIT, || Ok(cluster.unready(WEST).is_none()))?;
    launch(&mut cluster, EAST, &[EAST, WEST])?;
    until_says(&cluster, EAST, "region", "region west: active")?;
    until_says(&cluster, WEST, "region", "region east: standby, 1 node")?;
    check_items(cluster.mqtt(WEST))?;

    wait_migrated(&folder.join("node2"))?;
    cluster.kill(WEST)?;
    launch(&mut cluster, WEST, &[EAST, WEST])?;
    wait_until("west is ready again", LIMIT, || Ok(cluster.unready(WEST).is_none()))?;
    check_users(cluster.mqtt(WEST))?;

    equal("the backlog of the bridge", &cluster.json(WEST, "/api/v1/bridges")?[0]["messages"], &READINGS.into())?;
    let remote = Node::start_default()?;
    let mut reader = guest(remote.mqtt())?;
    reader.subscribe("readings", 1)?;
    set_bridge(&cluster, WEST, remote.mqtt())?;
    equal("the messages of the bridge", &reader.messages(READINGS)?, &readings(0..READINGS))
}

/// Checks that a new node has the stream, the quota and the users after it has restored the backup of an archive.
///
/// # Errors
/// The restore fails, or an item is missing.
pub fn check_backup(folder: &Path) -> io::Result<()> {
    let node = Node::start(NodeSetup { arguments: arguments(), ..NodeSetup::default() })?;
    match node.run(&["restore", &folder.join(BACKUP).display().to_string()])? {
        (true, _) => check_items(node.mqtt()),
        (false, text) => Err(io::Error::other(text)),
    }
}

fn check_items(to: SocketAddr) -> io::Result<()> {
    for (group, position) in GROUPS {
        equal(group, &worker(to, group)?.messages(READINGS - position)?, &readings(position..READINGS))?;
    }
    check_users(to)
}

/// Checks the users, and the quota of their tenant.
fn check_users(to: SocketAddr) -> io::Result<()> {
    let login = |user, client_id| Connect { login: Some((user, PASSWORD)), ..Connect::clean(Level::V5, client_id) };
    let _within_quota = Client::connect(to, &login("acme/wile", "first"))?;
    for (user, code) in [("acme/wile", 0x97), ("kept", 0), ("removed-in-east", 0x86), ("removed-in-west", 0x86)] {
        equal(&format!("the CONNACK for {user}"), &Client::refused(to, &login(user, "second"))?, &code)?;
    }
    Ok(())
}

fn arguments() -> Vec<String> {
    ["-Dauth.providers=[clusterUsers]", "-DallowAnonymous=true", NO_EXPIRY].map(str::to_owned).into()
}

fn prepare<'a>(net: &'a Net, program: PathBuf, folder: &Path) -> io::Result<Cluster<'a>> {
    Cluster::prepare(net, ClusterSetup { voters: 1, ..ClusterSetup::plain(program, 2) }, folder)
}

fn launch(cluster: &mut Cluster<'_>, node: usize, seeds: &[usize]) -> io::Result<()> {
    let region = ["east", "west"][node];
    let own = vec![format!("-DclusterConfig.labels=region={region}"), format!("-DclusterConfig.name={region}-1")];
    cluster.change_arguments([arguments(), own].concat());
    cluster.launch_with_seeds(node, seeds)
}

/// Retries a command until it succeeds and prints `wanted`. Returns its output.
fn until_says(cluster: &Cluster<'_>, node: usize, command: &str, wanted: &str) -> io::Result<String> {
    let mut text = String::new();
    let said = wait_until(&format!("`hermod {command}` says {wanted:?}"), LIMIT, || {
        let code;
        (code, text) = cluster.run(node, &command.split(' ').collect::<Vec<_>>())?;
        Ok(code == Some(0) && text.contains(wanted))
    });
    said.map_err(|error| io::Error::other(format!("{error}; it says: {text}")))?;
    Ok(text)
}

/// Sets the bridge, and waits until it has subscribed.
fn set_bridge(cluster: &Cluster<'_>, node: usize, remote: SocketAddr) -> io::Result<()> {
    let file = cluster.directory().join("bridge.yml");
    fs::write(&file, format!("{{remote: {{url: 'mqtt://{remote}'}}, topics: [{{topic: readings}}]}}"))?;
    until_says(cluster, node, &format!("bridges set uplink {}", file.display()), "")?;
    let receivers = || cluster.ask(node, "GET /api/v1/subscriptions?topic=readings", "");
    wait_until("the bridge has subscribed", LIMIT, || Ok(receivers()?.1.contains("$bridge/uplink")))
}

/// Creates the stream, and lets each group read up to its position.
fn fill_stream(cluster: &Cluster<'_>) -> io::Result<()> {
    until_says(cluster, EAST, "stream create log readings --keep 5200w --max-size 10MB", "")?;
    let (to, mut published) = (cluster.mqtt(EAST), 0);
    for (index, (group, position)) in GROUPS.into_iter().enumerate() {
        publish(to, published..position)?;
        published = position;
        let mut worker = worker(to, group)?;
        worker.messages(position)?;
        wait_until("the position is stored", LIMIT, || {
            let stream: Value = serde_json::from_str(&until_says(cluster, EAST, "stream show log --json", "")?)?;
            Ok(stream["groups"][index]["waiting"] == 0)
        })?;
        worker.disconnect()?;
    }
    Ok(())
}

fn worker(to: SocketAddr, group: &str) -> io::Result<Client> {
    let mut worker = Client::connect(to, &Connect::clean(Level::V5, group))?;
    worker.subscribe(&format!("$share/stream:log:{group}/#"), 1)?;
    Ok(worker)
}

fn readings(numbers: Range<usize>) -> Vec<(String, String)> {
    numbers.map(|number| ("readings".to_owned(), number.to_string())).collect()
}

fn publish(to: SocketAddr, numbers: Range<usize>) -> io::Result<()> {
    let mut meter = guest(to)?;
    readings(numbers).iter().try_for_each(|(topic, text)| equal("PUBACK", &meter.publish(topic, text, 1, false)?, &0))
}
