//! Tests that a cluster loses and reverts nothing that it acknowledged when a node dies or hangs. `make lab` runs
//! longer tests, with many other faults.

use hermod_tests::lab::{ClientStates, Cluster, ClusterSetup, Load, Net};
use hermod_tests::wire::{self, Connect, Level, Publish};
use hermod_tests::{Client, wait_until};
use std::time::{Duration, Instant};
use std::{fs, io};
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(300);
/// Time after which a node gives up a commit.
const COMMIT_DEADLINE: Duration = Duration::from_secs(8);

fn three() -> io::Result<ClusterSetup> {
    ClusterSetup::of(3)
}

#[test]
fn nothing_acknowledged_is_lost_when_a_leader_is_killed() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::start(&net, three()?, scratch.path(), LIMIT)?;
    let mut load = Load::start(cluster.addresses(), ClientStates::LIGHT, 1, 1, LIMIT)?;
    load.play(Duration::from_secs(2))?;
    let victim = cluster.wait_leader("inbox", LIMIT)?;
    load.fault();
    cluster.kill(victim)?;
    assert!(load.play_until_served(LIMIT)?.is_some(), "publishers are not served while node {} is dead", victim + 1);
    load.fault();
    cluster.launch(victim)?;
    let whole = load.play_until(LIMIT, || Ok(cluster.ailment().is_none()))?;
    assert!(whole.is_some(), "{:?}", cluster.ailment());
    load.play_until_acknowledged(100, LIMIT)?;
    let findings = load.finish(LIMIT)?;
    assert_eq!(findings.violations(), 0, "{findings}");
    Ok(())
}

/// All clients are connected to the fourth node, which has no replica of their sessions.
#[test]
fn clients_of_a_node_that_stores_no_sessions_lose_nothing_when_a_leader_is_killed() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(4), TempDir::new()?);
    let setup = ClusterSetup { voters: 3, few_store_sessions: true, ..ClusterSetup::of(4)? };
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    let remote_node = cluster.replicas(LIMIT)?.iter().position(|ranges| ranges.iter().all(|it| it.store != "inbox"));
    let remote_node = remote_node.ok_or_else(|| io::Error::other("each node stores the sessions"))?;
    let mut load = Load::start(vec![cluster.mqtt(remote_node)], ClientStates::LIGHT, 1, 1, LIMIT)?;
    load.play(Duration::from_secs(2))?;
    for _ in 0..2 {
        let victim = cluster.wait_leader("inbox", LIMIT)?;
        load.fault();
        cluster.kill(victim)?;
        assert!(
            load.play_until_served(LIMIT)?.is_some(),
            "publishers are not served while node {} is dead",
            victim + 1
        );
        load.fault();
        cluster.launch(victim)?;
        let whole = load.play_until(LIMIT, || Ok(cluster.ailment().is_none()))?;
        assert!(whole.is_some(), "{:?}", cluster.ailment());
    }
    load.play_until_acknowledged(100, LIMIT)?;
    let findings = load.finish(LIMIT)?;
    assert_eq!(findings.violations(), 0, "{findings}");
    Ok(())
}

/// An empty range would acknowledge messages that the real sessions never get.
#[test]
fn a_node_that_stores_no_sessions_creates_no_range_when_it_starts_without_the_others() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(4), TempDir::new()?);
    let setup = ClusterSetup { voters: 3, few_store_sessions: true, ..ClusterSetup::of(4)? };
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    let node = cluster.replicas(LIMIT)?.iter().position(|ranges| ranges.iter().all(|it| it.store != "inbox"));
    let node = node.ok_or_else(|| io::Error::other("each node stores the sessions"))?;
    cluster.wait_replicated(LIMIT)?;
    (0..4).try_for_each(|node| cluster.kill(node))?;

    cluster.launch_alone(node)?;
    wait_until("the node refuses to start without its cluster", LIMIT, || Ok(cluster.left(node)?.is_some()))?;
    assert!(fs::read_to_string(cluster.log(node))?.contains("restore clusterConfig"));

    cluster.launch_with_seeds(node, &[node])?;
    wait_until("the only seed waits for the other nodes", LIMIT, || {
        assert!(!cluster.stores_sessions(node));
        Ok(cluster.run(node, &["balancer", "list"])?.1.contains("reports its replicas, or is evicted"))
    })
}

fn retained(packet_id: u16, topic: &str) -> Vec<u8> {
    let (mut out, topic) = (Vec::new(), topic.as_bytes());
    wire::publish(
        &mut out,
        Level::V5,
        &Publish { dup: false, qos: 1, retain: true, packet_id, topic, payload: b"old" },
    );
    out
}

/// A node holds retained messages that it could not commit, because the leader died, and another message still waits in
/// its socket. Then the node hangs, and its client continues at another node. When the node wakes up, it must not
/// publish the old messages.
#[test]
fn a_node_that_wakes_brings_no_old_retained_message_back() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::start(&net, three()?, scratch.path(), LIMIT)?;
    let leader = cluster.wait_leader("retain", LIMIT)?;
    let (hung, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let me = Connect::clean(Level::V5, "device");
    let mut given_up = Client::connect(cluster.mqtt(hung), &me)?;
    assert!(given_up.publish("state/door", "older", 1, true)? < 0x80);
    cluster.stop(leader)?;
    let began = Instant::now();
    given_up.send(&[retained(11, "state/door"), retained(12, "state/lamp"), retained(13, "state/horn")].concat())?;
    assert_eq!(given_up.drain()?, []);
    let sent = Instant::now();
    cluster.kill(leader)?;
    cluster.stop(hung)?;
    given_up.send(&retained(14, "state/fan"))?;
    cluster.launch(leader)?;

    let mut device = None;
    wait_until("another node accepts the client", LIMIT, || {
        device = Client::connect(cluster.mqtt(other), &me).ok();
        Ok(device.is_some())
    })?;
    for (topic, payload) in [("state/door", "new"), ("state/lamp", ""), ("state/fan", "")] {
        let device = device.as_mut().ok_or_else(|| io::Error::other("the client is not connected"))?;
        assert!(device.publish(topic, payload, 1, true)? < 0x80);
    }
    // If two clients set a retained message, the one that was sent more than a second later wins.
    wait_until("1.5 s have passed", LIMIT, || Ok(sent.elapsed() > Duration::from_millis(1_500)))?;
    let mut colleague = Client::connect(cluster.mqtt(other), &Connect::clean(Level::V5, "colleague"))?;
    assert!(colleague.publish("state/horn", "", 1, true)? < 0x80);
    cluster.resume(hung)?;
    // 0x8e is "Session taken over" (MQTT 5.0). If the commit's deadline passes before the node learns of the takeover,
    // it reports that instead, with 0x89 ("Server busy").
    let (reason, waited) = (given_up.closed()?, began.elapsed());
    assert!(reason == Some(0x8e) || reason == Some(0x89) && waited >= COMMIT_DEADLINE, "{reason:?} after {waited:?}");
    cluster.wait_whole(LIMIT)?;
    // The node acknowledges this message only after all messages that it still had to publish.
    let mut last = Client::connect(cluster.mqtt(hung), &Connect::clean(Level::V5, "last"))?;
    assert!(last.publish("state/last", "said", 1, true)? < 0x80);
    for node in 0..3 {
        let mut reader = Client::connect(cluster.mqtt(node), &Connect::clean(Level::V5, ""))?;
        reader.subscribe("state/#", 1)?;
        let mut found = reader.messages(2)?;
        found.extend(reader.drain()?.into_iter().map(|message| (message.topic, message.payload)));
        found.sort();
        assert_eq!(found, [("state/door".into(), "new".into()), ("state/last".into(), "said".into())]);
    }
    Ok(())
}
