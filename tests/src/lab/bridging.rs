//! Measures a bridge from a cluster of three nodes to Mosquitto: how fast it queues messages while Mosquitto hangs, how
//! fast it passes them on, and how long it pauses when its node is killed.

use super::cluster::{Cluster, ClusterSetup};
use super::net::Net;
use crate::wire::{self, Connect, Level};
use crate::{Client, Peer, wait_until};
use rustix::process::Signal;
use serde_json::Value;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

const TIMEOUT: Duration = Duration::from_secs(120);
const TOPIC: &str = "hall/sensor";
/// Number of messages with QoS 0 after which the sensor waits for the acknowledgement of one with QoS 1.
const BATCH: usize = 1_000;

/// Figures of a bridge.
#[derive(Clone, Copy, Debug)]
pub struct Bridging {
    /// Time in which the cluster has queued all messages.
    pub queued: Duration,
    /// Time in which Mosquitto's subscriber has got them.
    pub passed_on: Duration,
    /// Longest time without a new message after the node of the bridge was killed.
    pub pause: Duration,
    /// Number of messages that came again.
    pub repeated: usize,
}

/// Queues messages with QoS 0 for a bridge that speaks this version of MQTT, and lets it pass them on. Kills its node
/// after a third of them.
///
/// # Errors
/// A broker does not start, or a message is missing or out of order.
pub fn bridging(program: &Path, directory: &Path, messages: usize, version: &str) -> io::Result<Bridging> {
    let (net, mut mosquitto) = (Net::loopback(3), Peer::mosquitto(Path::new("/usr/sbin/mosquitto"), "")?);
    let mut cluster = Cluster::start(&net, ClusterSetup::plain(program.to_owned(), 3), directory, TIMEOUT)?;
    let mut witness = Client::connect(mosquitto.mqtt(), &Connect { keep_alive: 0, ..Connect::clean(Level::V4, "w") })?;
    witness.subscribe(TOPIC, 0)?;
    let (file, url) = (directory.join("bridge.yml"), format!("mqtt://{}", mosquitto.mqtt()));
    fs::write(&file, format!("remote: {{url: '{url}', protocolVersion: {version}}}\ntopics: [{{topic: {TOPIC}}}]"))?;
    cluster.run(0, &["bridges", "set", "hall", &file.to_string_lossy()])?;
    let is_connected = |bridge: &Value| bridge["node"].is_string() && bridge["fault"].is_null();
    wait_until("the bridge is connected", TIMEOUT, || Ok(is_connected(&cluster.json(0, "/api/v1/bridges")?[0])))?;

    mosquitto.signal(Signal::STOP)?;
    let queued = queue(&cluster, messages)?;
    mosquitto.signal(Signal::CONT)?;

    let (began, runner) = (Instant::now(), cluster.wait_leader("inbox", TIMEOUT)?);
    let (mut next, mut repeated, mut last, mut pause) = (0, 0, began, Duration::ZERO);
    while next < messages {
        let number: usize = witness.message()?.payload.parse().map_err(io::Error::other)?;
        if number > next {
            return Err(io::Error::other(format!("the bridge has left out the messages {next} to {}", number - 1)));
        } else if number < next {
            repeated += 1;
            continue;
        }
        if cluster.runs(runner) && number >= messages / 3 {
            cluster.kill(runner)?;
        } else if !cluster.runs(runner) {
            pause = pause.max(last.elapsed());
        }
        (next, last) = (next + 1, Instant::now());
    }
    Ok(Bridging { queued, passed_on: began.elapsed(), pause, repeated })
}

/// Publishes numbered messages of 100 bytes, and returns the time until all are stored.
fn queue(cluster: &Cluster<'_>, messages: usize) -> io::Result<Duration> {
    let (began, mut sensor) = (Instant::now(), Client::connect(cluster.mqtt(0), &Connect::clean(Level::V4, "sensor"))?);
    let mut batch = Vec::new();
    for number in 0..messages {
        let text = format!("{number:0100}");
        if number % BATCH == 0 || number + 1 == messages {
            sensor.send(&std::mem::take(&mut batch))?;
            sensor.publish(TOPIC, &text, 1, false)?;
        } else {
            let (topic, payload) = (TOPIC.as_bytes(), text.as_bytes());
            let publish = wire::Publish { dup: false, qos: 0, retain: false, packet_id: 0, topic, payload };
            wire::publish(&mut batch, Level::V4, &publish);
        }
    }
    Ok(began.elapsed())
}
