//! A bridge to Mosquitto in a run. Mosquitto hangs while messages are queued for it, and until later steps have
//! moved the queue and the bridge around.

use super::accounting::SETTLES;
use super::site::{Site, TIMEOUT};
use crate::lab::findings::Breach;
use crate::wire::{Connect, Level};
use crate::{Client, Peer, free_port};
use rustix::process::Signal;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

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
    Ok(Remote { mosquitto, url: format!("mqtt://{host}:{port}"), awaited: None, has_oversized: false })
}

/// Sets up the bridge, lets Mosquitto hang, and publishes messages of each QoS for it.
pub(super) fn queue_messages(site: &mut Site<'_>) -> io::Result<()> {
    check(site)?;
    let mut remote = site.remote.take().map_or_else(|| start(site), Ok)?;
    let (file, version) = (site.cluster.directory().join("bridge.yml"), site.step.get("mqtt"));
    let keys = format!("remote: {{url: '{}', protocolVersion: {version}}}\ntopics: [{{topic: 'hall/#'}}]", remote.url);
    fs::write(&file, keys)?;
    site.carry_out(&["bridges", "set", "hall", &file.to_string_lossy()], &[])?;
    let is_oversized = site.step.is("message", "oversized");
    let topic = format!("hall/{}", site.fresh_name());
    site.without_fault(|site| {
        until_connected(site)?;
        remote.mosquitto.signal(Signal::STOP)?;
        let topic = topic.clone();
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
        // Mosquitto has acknowledged nothing, so at least the messages with QoS 1 and 2 must wait.
        site.require(Breach::Silent, SETTLES, |site| {
            let (bridge, owed) = (state(site)?, MESSAGES as u64 * 2 / 3);
            let is_explained = bridge["messages"].as_u64() >= Some(owed);
            Ok((!is_explained).then(|| format!("{owed} messages wait for a bridge, but it shows {bridge}")))
        })
    })?;
    site.remote = Some(Remote { awaited: Some(topic), has_oversized: is_oversized, ..remote });
    Ok(())
}

fn state(site: &mut Site<'_>) -> io::Result<serde_json::Value> {
    let (_, output) = site.run(&["bridges", "--json"])?;
    Ok(serde_json::from_str::<serde_json::Value>(&output).map_or_else(|_| output.into(), |all| all[0].clone()))
}

/// Waits until the bridge is connected, and its queue is empty.
fn until_connected(site: &mut Site<'_>) -> io::Result<()> {
    let start = Instant::now();
    site.until(TIMEOUT, |site| {
        let bridge = state(site)?;
        let is_idle = bridge["node"].is_string() && bridge["fault"].is_null() && bridge["messages"] == 0;
        site.watch.trouble = (!is_idle && start.elapsed() > ALARM).then_some("a bridge is stuck");
        Ok((!is_idle).then(|| format!("the bridge does not pass its messages on: {bridge}")))
    })
}

/// Lets Mosquitto go on without checking it, because the operator waits for a cluster without problems.
pub(super) fn resume(site: &mut Site<'_>) -> io::Result<()> {
    site.remote.as_mut().map_or(Ok(()), |remote| remote.mosquitto.signal(Signal::CONT))
}

/// Lets Mosquitto go on, and checks that it gets all queued messages in order. Some may come twice. Only an
/// oversized one is missing, and the bridge must report it.
pub(super) fn check(site: &mut Site<'_>) -> io::Result<()> {
    let Some(remote) = &mut site.remote else { return Ok(()) };
    remote.mosquitto.signal(Signal::CONT)?;
    let (Some(topic), address) = (remote.awaited.take(), remote.mosquitto.mqtt()) else { return Ok(()) };
    let has_oversized = remote.has_oversized;
    until_connected(site)?;
    // The metric restarts with its node, but the log continues.
    let report = format!("left out a message with the topic {topic:?}");
    let mut logs = (0..site.cluster.len()).filter_map(|node| fs::read_to_string(site.cluster.log(node)).ok());
    if logs.any(|log| log.contains(&report)) != has_oversized {
        let wrong = if has_oversized { "has not reported the oversized message" } else { "has dropped a message" };
        return Err(io::Error::other(format!("the bridge {wrong} on {topic}")));
    }
    site.beside_clients(TIMEOUT, move || read_all(address, &topic))??;
    site.note("  Mosquitto has all messages of the bridge");
    Ok(())
}

fn read_all(address: std::net::SocketAddr, topic: &str) -> io::Result<()> {
    let (mut witness, mut next) = (Client::connect(address, &Connect::persistent(Level::V5, "witness"))?, 0);
    while next < MESSAGES {
        let message =
            witness.message().map_err(|error| io::Error::other(format!("no message {next} on {topic}: {error}")))?;
        match message.payload.trim().parse::<usize>().ok().filter(|_| message.topic == topic) {
            Some(number) if number > next => {
                return Err(io::Error::other(format!("the bridge has left out message {next} on {topic}")));
            }
            number => next += usize::from(number == Some(next)),
        }
    }
    witness.disconnect()
}
