//! Scenario in which an operator works on a busy cluster. Each task is one command.

use super::ScenarioRun;
use crate::lab::load::ClientStates;
use crate::wire::{self, Connect, Level};
use crate::{Client, Swarm, wait_until};
use serde_json::Value;
use std::io;
use std::time::{Duration, Instant};

const CLIENTS: usize = 5_000;
const WAITING: usize = 300;
const RETAINED: usize = 10_000;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs all tasks: manages clients and messages, and takes a node out for maintenance.
pub(super) fn tasks(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    let crowd = crowd(stage)?;
    stage.load(ClientStates::default())?;
    stage.quiet()?;
    task(stage, "find a client by part of its name", &["clients", "NSOR-4711"], "sensor-4711")?;
    task(stage, "disconnect it", &["client", "sensor-4711", "--disconnect", "--yes"], "")?;
    task(stage, "see why it was disconnected", &["events", "--client", "sensor-4711"], "an operator")?;
    let waiting =
        task(stage, "see its 300 waiting messages", &["client", "sleeper", "--waiting", "300", "--json"], "")?;
    let view: Value = serde_json::from_str(&waiting)?;
    let seen = view["waiting"].as_array().map_or(0, Vec::len);
    if seen != WAITING {
        return Err(io::Error::other(format!("hermod client shows {seen} of {WAITING} waiting messages")));
    }
    // `hermod top` shows rates over the last ten seconds.
    stage.play(11.0)?;
    task(stage, "find who sends most", &["top", "--once"], "publisher")?;
    let filter = ["retained", "plan/#", "--delete", "--yes"];
    task(stage, "delete 10,000 retained messages under a filter", &filter, "10,000")?;
    drop(crowd);

    let node = stage.follower()?;
    let address = stage.cluster.api(node).ip().to_string();
    stage.fault();
    let asked = (node + 1) % stage.cluster.len();
    let start = Instant::now();
    let (code, text) = stage.run_at(asked, &["drain", &address])?;
    if code != Some(0) {
        return Err(io::Error::other(format!("hermod drain failed for node {}: {text}", node + 1)));
    }
    stage.note(format!("take a node out for maintenance: {} ms", start.elapsed().as_millis()));
    stage.cluster.ask_to_leave(node)?;
    stage.play(3.0)?;
    stage.take_gap();
    stage.fault();
    stage.cluster.launch(node)?;
    stage.until_whole()?;
    stage.take_gap();
    stage.finish()
}

/// Runs a `hermod` command, checks that its output contains `wanted`, and notes how long the command took.
fn task(stage: &mut ScenarioRun<'_, '_>, what: &str, arguments: &[&str], wanted: &str) -> io::Result<String> {
    let start = Instant::now();
    let (code, text) = stage.run_at(0, arguments)?;
    if code != Some(0) || !text.contains(wanted) {
        let command = arguments.join(" ");
        return Err(io::Error::other(format!("{what}: hermod {command} ended with {code:?} and wrote {text:?}")));
    }
    stage.note(format!("{what}: {} ms", start.elapsed().as_millis()));
    Ok(text)
}

/// Connects clients to all nodes, and creates a session with waiting messages and many retained messages.
fn crowd(stage: &ScenarioRun<'_, '_>) -> io::Result<Swarm> {
    let cluster = &*stage.cluster;
    let mut crowd = Swarm::new(true)?;
    for number in 0..CLIENTS {
        let client_id = format!("sensor-{number}");
        crowd.connect(cluster.mqtt(number % cluster.len()), &Connect::clean(Level::V5, &client_id))?;
        crowd.turn(Duration::ZERO, |_, _, _| {})?;
    }
    let mut sleeper = Client::connect(cluster.mqtt(0), &Connect::persistent(Level::V5, "sleeper"))?;
    sleeper.subscribe("for/sleeper", 1)?;
    sleeper.disconnect()?;
    // The publisher uses the node of the subscriber. Other nodes may not know the new subscription for 50 ms.
    let mut publisher = Client::connect(cluster.mqtt(0), &Connect::clean(Level::V5, "planner"))?;
    for number in 0..WAITING {
        publisher.publish("for/sleeper", &number.to_string(), 1, false)?;
    }
    for number in 0..RETAINED {
        let topic = format!("plan/{number}");
        let mut packet = Vec::new();
        let message =
            wire::Publish { dup: false, qos: 0, retain: true, packet_id: 0, topic: topic.as_bytes(), payload: b"plan" };
        wire::publish(&mut packet, Level::V5, &message);
        publisher.send(&packet)?;
    }
    wait_until("all retained messages are stored", TIMEOUT, || {
        let last = format!("plan/{}", RETAINED - 1);
        Ok(cluster.run(0, &["retained", &last])?.1.contains(&last))
    })?;
    Ok(crowd)
}
