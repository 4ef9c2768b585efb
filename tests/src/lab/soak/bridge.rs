//! A bridge to Mosquitto in a run. Mosquitto hangs while messages are queued for it, and until later steps have
//! moved the queue and the bridge around.

use super::accounting::{Ledger, SETTLES};
use super::site::{Site, TIMEOUT};
use crate::lab::findings::Breach;
use crate::wire::{Connect, Level};
use crate::{Client, Peer, free_port};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

/// Name of the bridge of the default tenant.
const HALL: &str = "hall";
/// Topics of that bridge in two orders, which give the overlapping ones different subscription identifiers.
const TOPICS: [&str; 2] =
    ["[{topic: 'hall/#'}, {topic: +/hall}, {topic: spare}]", "[{topic: spare}, {topic: 'hall/#'}, {topic: +/hall}]"];
const MESSAGES: usize = 121;
/// Largest packet that Mosquitto accepts.
const PACKET: usize = 1_000;
/// Time after which `docs/bridges.md` promises an alarm for a bridge that does not work.
const ALARM: Duration = Duration::from_secs(30);

/// Mosquitto, and what it must get.
pub(super) struct Remote {
    mosquitto: Peer,
    /// URL under which the nodes reach Mosquitto.
    url: String,
    /// Topic of the messages that wait in the cluster.
    pub(super) awaited: Option<String>,
    /// Whether one of these messages is too large for Mosquitto.
    has_oversized: bool,
    /// Whether the last of these messages was published again after a change of the bridge's topics.
    has_repeated: bool,
}

fn start(site: &Site<'_>) -> io::Result<Remote> {
    let (host, port) = (site.cluster.net().address_of_clients(), free_port()?);
    let mosquitto = Peer::mosquitto(
        Path::new("/usr/sbin/mosquitto"),
        &format!("max_packet_size {PACKET}\nlistener {port} {host}"),
    )?;
    let mut witness = Client::connect(mosquitto.mqtt(), &Connect::persistent(Level::V5, "witness"))?;
    witness.subscribe("hall/#", 1)?;
    witness.disconnect()?;
    Ok(Remote {
        mosquitto,
        url: format!("mqtt://{host}:{port}"),
        awaited: None,
        has_oversized: false,
        has_repeated: false,
    })
}

/// Sets up the bridge, lets Mosquitto hang, and publishes messages of each QoS for it.
pub(super) fn queue_messages(site: &mut Site<'_>) -> io::Result<()> {
    check(site)?;
    let mut remote = site.remote.take().map_or_else(|| start(site), Ok)?;
    let (file, version) = (site.cluster.directory().join("bridge.yml"), site.step.get("mqtt"));
    let keys = format!("remote: {{url: '{}', protocolVersion: {version}}}\ntopics: ", remote.url);
    let set = ["bridges", "set", HALL, &file.to_string_lossy()];
    fs::write(&file, format!("{keys}{}", TOPICS[0]))?;
    site.carry_out(&set, &[])?;
    let (is_oversized, is_repeated) = (site.step.is("message", "oversized"), site.step.is("message", "repeated"));
    let topic = format!("hall/{}", site.fresh_name());
    site.without_fault(|site| {
        until_connected(site, HALL, TIMEOUT)?;
        remote.mosquitto.signal(Signal::STOP)?;
        let (topic, repeated) = (topic.clone(), topic.clone());
        site.retry(move |mqtt, _| {
            let mut sensor = Client::connect(mqtt, &Connect::clean(Level::V5, "sensor"))?;
            if is_oversized {
                sensor.publish(&topic, &"x".repeat(PACKET + 100), 1, false)?;
            }
            // The acknowledgement of the last message covers those with QoS 0. With MQTT 3.1.1, an oversized message
            // breaks the connection, which may lose these.
            for (number, qos) in (0..MESSAGES).zip([1, u8::from(is_oversized), 2].into_iter().cycle()) {
                if let code @ 1.. = sensor.publish(&topic, &format!("{number:<700}"), qos, false)? {
                    return Err(io::Error::other(format!("a message for the bridge got the code {code:#x}")));
                }
            }
            Ok(())
        })?;
        if is_repeated {
            fs::write(&file, format!("{keys}{}", TOPICS[1]))?;
            site.insist(&set)?;
            site.retry(move |mqtt, _| {
                let mut sensor = Client::connect(mqtt, &Connect::clean(Level::V5, "sensor"))?;
                match sensor.publish(&repeated, &format!("{:<700}", MESSAGES - 1), 1, false)? {
                    0 => Ok(()),
                    code => Err(io::Error::other(format!("a message for the bridge got the code {code:#x}"))),
                }
            })?;
        }
        // Mosquitto has acknowledged nothing, so at least the messages with QoS 1 and 2 must wait.
        site.require(Breach::Silent, SETTLES, |site| {
            let (bridge, owed) = (state(site, HALL)?, MESSAGES as u64 * 2 / 3);
            let is_explained = bridge["messages"].as_u64() >= Some(owed);
            Ok((!is_explained).then(|| format!("{owed} messages wait for a bridge, but it shows {bridge}")))
        })
    })?;
    site.remote =
        Some(Remote { awaited: Some(topic), has_oversized: is_oversized, has_repeated: is_repeated, ..remote });
    Ok(())
}

/// Starts a bridge for the tenant of a ledger, and queues its messages while Mosquitto hangs. After [`resume`], they
/// leave so slowly that they wait for another 8 s.
fn begin_backlog(site: &mut Site<'_>, version: &str) -> io::Result<(Ledger, SocketAddr)> {
    check(site)?;
    let remote = site.remote.take().map_or_else(|| start(site), Ok)?;
    let (url, address) = (remote.url.clone(), remote.mosquitto.mqtt());
    site.remote = Some(remote);
    let (mut ledger, file) = (Ledger::open(site)?, site.cluster.directory().join("bridge.yml"));
    let keys = json!({
        "tenant": ledger.tenant,
        "remote": {"url": url, "protocolVersion": version, "maxMessagesPerSec": 15},
        "topics": [
            {"topic": "data", "remotePrefix": format!("hall/{}/", ledger.tenant)},
            {"topic": "commands/#", "direction": "in"},
        ],
    });
    fs::write(&file, keys.to_string())?;
    site.insist(&["bridges", "set", &ledger.tenant, &file.to_string_lossy()])?;
    until_connected(site, &ledger.tenant, TIMEOUT)?;
    site.remote.iter_mut().try_for_each(|remote| remote.mosquitto.signal(Signal::STOP))?;
    ledger.publish(site, "data", MESSAGES as u64, 700)?;
    Ok((ledger, address))
}

/// Checks that the bridge of [`begin_backlog`] empties its queue, and that Mosquitto gets all messages in order.
fn drain_backlog(site: &mut Site<'_>, ledger: &Ledger, address: SocketAddr) -> io::Result<()> {
    until_connected(site, &ledger.tenant, ALARM)?;
    let topic = format!("hall/{}/data", ledger.tenant);
    site.beside_clients(TIMEOUT, move || read_all(address, &topic, false))?
}

/// Fills all disks so far that they refuse new subscriptions, and disconnects a bridge. It must return and drain its
/// queue, because that is how space is freed.
pub(super) fn reconnect_on_full_disks(site: &mut Site<'_>) -> io::Result<()> {
    site.without_fault(|site| {
        let (mut ledger, address) = begin_backlog(site, "5.0")?;
        site.load.fault();
        site.members.iter().try_for_each(|node| site.cluster.disk(*node)?.fill(96))?;
        until_refused(site, &mut ledger)?;
        resume(site)?;
        let client = format!("$bridge/{}", ledger.tenant);
        site.insist(&["client", &client, "--disconnect", "--tenant", &ledger.tenant])?;
        drain_backlog(site, &ledger, address)?;
        site.members.iter().try_for_each(|node| site.cluster.disk(*node)?.free())?;
        site.until_healthy()?;
        site.insist(&["bridges", "remove", &ledger.tenant])?;
        ledger.close(site)
    })
}

/// Lets the queue of a bridge exceed its tenant's quota, while Mosquitto sends a command and more messages than the
/// bridge holds. The queue must drain, and so make room for the command.
pub(super) fn drain_over_quota(site: &mut Site<'_>) -> io::Result<()> {
    const COMMAND: u64 = 1_000_000;
    site.without_fault(|site| {
        let (mut ledger, address) = begin_backlog(site, site.step.get("mqtt"))?;
        ledger.fetch(site, "commands/valve")?;
        site.insist(&["tenant", "set", &ledger.tenant, "TotalPersistentSessionSpaceBytes=5000"])?;
        until_refused(site, &mut ledger)?;
        resume(site)?;
        // The bridge drops the excess messages with QoS 0.
        site.has_full_queue = true;
        site.beside_clients(TIMEOUT, move || {
            let mut center = Client::connect(address, &Connect::clean(Level::V5, "center"))?;
            center.publish("commands/valve", &COMMAND.to_string(), 1, false)?;
            (0..11_000).try_for_each(|_| center.publish("commands/noise", "", 0, false).map(drop))?;
            center.disconnect()
        })??;
        drain_backlog(site, &ledger, address)?;
        *ledger.owed() = [COMMAND].into();
        ledger.collect(site, "commands/valve", "a bridge exceeded its quota")?;
        site.insist(&["bridges", "remove", &ledger.tenant])?;
        ledger.close(site)
    })
}

/// Publishes further messages for a bridge until one is refused.
fn until_refused(site: &mut Site<'_>, ledger: &mut Ledger) -> io::Result<()> {
    site.until(SETTLES, |site| {
        Ok((ledger.publish(site, "data", 1, 700)? > 0).then(|| "messages are accepted without room".to_owned()))
    })
}

fn state(site: &mut Site<'_>, name: &str) -> io::Result<Value> {
    let (_, output) = site.run(&["bridges", "--json"])?;
    let all = serde_json::from_str::<Vec<Value>>(&output).unwrap_or_default();
    Ok(all.into_iter().find(|bridge| bridge["name"] == name).unwrap_or_else(|| output.into()))
}

/// Waits until the bridge is connected, and its queue is empty.
fn until_connected(site: &mut Site<'_>, name: &str, limit: Duration) -> io::Result<()> {
    let start = Instant::now();
    site.until(limit, |site| {
        let bridge = state(site, name)?;
        let is_idle = bridge["node"].is_string() && bridge["fault"].is_null() && bridge["messages"] == 0;
        site.watch.trouble = (!is_idle && start.elapsed() > ALARM).then_some("a bridge is stuck");
        Ok((!is_idle).then(|| format!("the bridge does not pass its messages on: {bridge}")))
    })
}

/// Lets Mosquitto go on without checking it.
pub(super) fn resume(site: &mut Site<'_>) -> io::Result<()> {
    site.remote.as_mut().map_or(Ok(()), |remote| remote.mosquitto.signal(Signal::CONT))
}

/// Lets Mosquitto go on, and checks that it gets all queued messages in order. Some may come twice. Only an
/// oversized one is missing, and the bridge must report it.
pub(super) fn check(site: &mut Site<'_>) -> io::Result<()> {
    let Some(remote) = &mut site.remote else { return Ok(()) };
    remote.mosquitto.signal(Signal::CONT)?;
    let (Some(topic), address) = (remote.awaited.take(), remote.mosquitto.mqtt()) else { return Ok(()) };
    let (has_oversized, has_repeated) = (remote.has_oversized, remote.has_repeated);
    until_connected(site, HALL, TIMEOUT)?;
    // The metric restarts with its node, but the log continues.
    let report = format!("left out a message with the topic {topic:?}");
    let hosts = 0..site.cluster.net().hosts();
    let mut logs = hosts.filter_map(|node| fs::read_to_string(site.cluster.log(node)).ok());
    if logs.any(|log| log.contains(&report)) != has_oversized {
        let wrong = if has_oversized { "has not reported the oversized message" } else { "has dropped a message" };
        return Err(io::Error::other(format!("the bridge {wrong} on {topic}")));
    }
    site.beside_clients(TIMEOUT, move || read_all(address, &topic, has_repeated))??;
    site.note("  Mosquitto has all messages of the bridge");
    Ok(())
}

fn read_all(address: SocketAddr, topic: &str, has_repeated: bool) -> io::Result<()> {
    let (mut witness, mut next) = (Client::connect(address, &Connect::persistent(Level::V5, "witness"))?, 0);
    while next < MESSAGES + usize::from(has_repeated) {
        let message =
            witness.message().map_err(|error| io::Error::other(format!("no message {next} on {topic}: {error}")))?;
        match message.payload.trim().parse::<usize>().ok().filter(|_| message.topic == topic) {
            Some(number) if number > next => {
                return Err(io::Error::other(format!("the bridge has left out message {next} on {topic}")));
            }
            number => next += usize::from(number == Some(next.min(MESSAGES - 1))),
        }
    }
    witness.disconnect()
}
