//! Tests of the bridges that run in the cluster.

use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use hermod_tests::wire::{Connect, Level};
use hermod_tests::{Client, Node, NodeSetup, Peer, Program, free_port, lacks, wait_until};
use serde_json::Value;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};
use tempfile::TempDir;

/// Time limit for a test that hangs.
const LIMIT: Duration = Duration::from_secs(300);

fn keys(centre: &Node) -> String {
    let topics = "[{topic: 'sensors/#', remotePrefix: hall/}, {topic: 'commands/#', direction: in}]";
    format!("{{remote: {{url: 'mqtt://{}'}}, topics: {topics}}}", centre.mqtt())
}

/// Waits until the only bridge of a cluster has a state, and returns it.
fn until_bridge(cluster: &Cluster<'_>, node: usize, what: &str, holds: impl Fn(&Value) -> bool) -> io::Result<Value> {
    let mut bridge = Value::Null;
    wait_until(what, LIMIT, || {
        bridge = cluster.json(node, "/api/v1/bridges")?[0].take();
        Ok(bridge["node"].is_string() && holds(&bridge))
    })?;
    Ok(bridge)
}

#[test]
fn messages_of_any_qos_wait_for_the_remote_broker_and_another_node_takes_over() -> io::Result<()> {
    let (net, scratch, mut centre) = (Net::loopback(3), TempDir::new()?, Node::start_default()?);
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, scratch.path(), LIMIT)?;
    let watch = Connect::persistent(Level::V5, "watch");
    let mut there = Client::connect(centre.mqtt(), &watch)?;
    there.subscribe("hall/#", 1)?;
    there.disconnect()?;
    centre.daemon().kill()?;

    let file = scratch.path().join("centre.yml");
    // During an election, no node knows the size of the queue.
    let set = |node: usize, keys: String| -> io::Result<(Option<i32>, String)> {
        fs::write(&file, keys)?;
        let mut told = (None, String::new());
        wait_until("the node can judge the change", LIMIT, || {
            told = cluster.run(node, &["bridges", "set", "centre", &file.to_string_lossy()])?;
            Ok(!["no node that answers", "an unknown amount"].iter().any(|it| told.1.contains(it)))
        })?;
        Ok(told)
    };
    let (code, text) = set(0, keys(&centre))?;
    assert_eq!(code, Some(0), "{text}");
    let receivers = || cluster.json(0, "/api/v1/subscriptions?topic=sensors/1");
    wait_until("the bridge has subscribed", LIMIT, || Ok(receivers()?.to_string().contains("$bridge/centre")))?;
    let mut sensor = Client::connect(cluster.mqtt(0), &Connect::clean(Level::V5, "sensor"))?;
    // A node confirms its routes for a message with QoS 1. The last message is acknowledged.
    for (number, qos) in (0..200).zip([1, 2, 0].into_iter().cycle()) {
        assert_eq!(sensor.publish("sensors/1", &number.to_string(), qos, false)?, 0);
    }
    let queued = until_bridge(&cluster, 0, "a node runs the bridge", |_| true)?;
    assert_eq!(queued["messages"], 200, "a change relies on this number");
    let waiting = until_bridge(&cluster, 0, "the bridge has tried to connect", |it| it["fault"] != "connecting")?;
    assert!(waiting["fault"].to_string().contains("cannot connect"), "{waiting}");

    let (code, text) = set(1, keys(&centre).replace("sensors/#", "meters/#"))?;
    assert!(code != Some(0) && text.contains("200 waiting messages, and those for sensors/# would be lost"), "{text}");

    let wider = keys(&centre).replace("sensors/#", "+/#").replace("{remote:", "{queueBytes: 1GB, remote:");
    let (code, text) = set(1, wider)?;
    assert_eq!(code, Some(0), "a wider filter passes all waiting messages on: {text}");

    // The name of a node is its cluster address.
    let running = until_bridge(&cluster, 0, "a node runs the bridge", |_| true)?;
    let name = running["node"].as_str().unwrap_or_default();
    let runner = (0..3)
        .find(|node| name.starts_with(&format!("{}:", cluster.mqtt(*node).ip())))
        .ok_or(io::ErrorKind::NotFound)?;
    cluster.kill(runner)?;
    centre.restart()?;
    let (other, mut there) = ((runner + 1) % 3, Client::connect(centre.mqtt(), &watch)?);
    let wanted: Vec<_> = (0..200).map(|number| ("hall/sensors/1".to_owned(), number.to_string())).collect();
    assert_eq!(there.messages(200)?, wanted);
    let moved = until_bridge(&cluster, other, "the queue is empty", |it| it["fault"].is_null() && it["messages"] == 0)?;
    assert_ne!(moved["node"], running["node"]);

    assert_eq!(cluster.run(other, &["bridges", "remove", "centre"])?.0, Some(0));
    let sessions = || cluster.json(other, "/api/v1/clients?search=bridge");
    wait_until("the session has ended", LIMIT, || Ok(!sessions()?.to_string().contains("$bridge/centre")))
}

#[test]
fn a_bridge_of_the_configuration_passes_messages_back_and_keeps_its_id_and_password_to_itself() -> io::Result<()> {
    let centre = Node::start_default()?;
    let with_login = keys(&centre).replace("{url:", "{password: hunter2, url:");
    let hall = Node::start(NodeSetup { top: format!("bridges: {{centre: {with_login}}}\n"), ..NodeSetup::default() })?;
    wait_until("the bridge is connected", LIMIT, || Ok(hall.run(&["bridges"])?.1.ends_with(" connected\n")))?;
    let mut here = Client::connect(hall.mqtt(), &Connect::clean(Level::V5, "here"))?;
    here.subscribe("commands/#", 1)?;
    Client::connect(centre.mqtt(), &Connect::clean(Level::V5, "there"))?.publish("commands/1", "on", 1, false)?;
    assert_eq!(here.messages(1)?, [("commands/1".into(), "on".into())]);

    assert_eq!(Client::refused(hall.mqtt(), &Connect::clean(Level::V5, "$bridge/centre"))?, 0x85);
    let headers = [("tenant_id", "default"), ("client_id", "$bridge/centre"), ("topic_filter", "sensors/#")];
    let (status, why) = hall.ask("DELETE /unsub", &headers, "")?;
    assert!(status == 400 && why.contains("change the bridge"), "{status}: {why}");
    for path in ["/api/v1/configuration", "/api/v1/bridges", "/ui/bridges"] {
        let shown = hall.get(path)?.1;
        assert!(shown.contains("centre") && !shown.contains("hunter2"), "{shown}");
    }
    let file = hall.scratch().join("other.yml");
    for (name, text, wanted) in [
        ("centre", keys(&centre), "is in the configuration"),
        ("other", keys(&centre).replace("{url:", "{passwordFile: secret, url:"), "can name files"),
        ("other", keys(&centre).replace("topics", "topcis"), "unknown field `topcis`"),
        (
            "other",
            keys(&centre).replace("{url:", "{clientId: centre, url:"),
            "the bridge \"centre\" has this client id",
        ),
        ("a/b", keys(&centre), "the name of a bridge"),
    ] {
        fs::write(&file, text)?;
        let (is_done, why) = hall.run(&["bridges", "set", name, &file.to_string_lossy()])?;
        assert!(!is_done && why.contains(wanted), "{why}");
    }
    Ok(())
}

#[test]
fn a_shared_subscription_is_refused_in_a_new_bridge_and_blocks_no_other_topic_of_a_configured_one() -> io::Result<()> {
    let centre = Node::start_default()?;
    let shared = keys(&centre).replace("topics: [", "topics: [{topic: $oshare/group/a}, ");
    let hall = Node::start(NodeSetup { top: format!("bridges: {{centre: {shared}}}\n"), ..NodeSetup::default() })?;
    let file = hall.scratch().join("other.yml");
    fs::write(&file, shared)?;
    let (is_done, why) = hall.run(&["bridges", "set", "other", &file.to_string_lossy()])?;
    assert!(!is_done && why.contains("can't use shared subscriptions"), "{why}");
    wait_until("the bridge is connected", LIMIT, || Ok(hall.run(&["bridges"])?.1.ends_with(" connected\n")))?;
    wait_until("the log names the topic", LIMIT, || Ok(hall.log().contains("so it ignores this topic")))
}

#[test]
fn a_new_bridge_subscribes_when_the_first_node_has_restarted() -> io::Result<()> {
    let (net, scratch, centre) = (Net::loopback(3), TempDir::new()?, Node::start_default()?);
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, scratch.path(), LIMIT)?;
    let follower = (cluster.wait_leader("inbox", LIMIT)? + 1) % 3;
    cluster.kill(follower)?;
    let dollar = keys(&centre).replace("sensors/#", "$aws/#");
    cluster.change_arguments(vec![format!("-Dbridges={{added: {}, dollar: {dollar}}}", keys(&centre))]);
    cluster.launch(follower)?;
    for (name, topic) in [("added", "sensors/1"), ("dollar", "$aws/1")] {
        wait_until(&format!("the bridge {name} has subscribed"), LIMIT, || {
            let receivers = cluster.ask((follower + 1) % 3, &format!("GET /api/v1/subscriptions?topic={topic}"), "")?.1;
            Ok(receivers.contains(&format!("$bridge/{name}")))
        })?;
    }
    Ok(())
}

#[test]
fn a_bridge_brings_in_the_dollar_topics_that_it_names_but_never_those_of_the_broker() -> io::Result<()> {
    let centre = Node::start_default()?;
    let topics = ["$aws/#", "$SYS/#", "#"].map(|it| format!("{{topic: '{it}', direction: in, remotePrefix: hall/}}"));
    let keys = format!("{{remote: {{url: 'mqtt://{}'}}, topics: [{}]}}", centre.mqtt(), topics.join(", "));
    let hall = Node::start(NodeSetup { top: format!("bridges: {{centre: {keys}}}\n"), ..NodeSetup::default() })?;
    wait_until("the bridge is connected", LIMIT, || Ok(hall.run(&["bridges"])?.1.ends_with(" connected\n")))?;
    let mut here = Client::connect(hall.mqtt(), &Connect::clean(Level::V5, "here"))?;
    let mut there = Client::connect(centre.mqtt(), &Connect::clean(Level::V5, "there"))?;
    for topic in ["$other/1", "$SYS/1", "$aws/1", "plain"] {
        here.subscribe(topic, 1)?;
        there.publish(&format!("hall/{topic}"), "x", 1, false)?;
    }
    for wanted in ["$aws/1", "plain"] {
        assert_eq!(here.message()?.topic, wanted);
    }
    wait_until("the log names the topic", LIMIT, || Ok(hall.log().contains("\"hall/$other/1\"")))?;
    assert!(hall.log().contains("needs its own entry in `topics`"), "{}", hall.log());
    Ok(())
}

#[test]
fn a_bridge_is_deleted_with_its_tenant() -> io::Result<()> {
    let (centre, hall) = (Node::start_default()?, Node::start_default()?);
    let file = hall.scratch().join("bridge.yml");
    for (name, tenant) in [("gone", "acme"), ("kept", "default")] {
        fs::write(&file, keys(&centre).replace("{remote:", &format!("{{tenant: {tenant}, remote:")))?;
        let (is_done, why) = hall.run(&["bridges", "set", name, &file.to_string_lossy()])?;
        assert!(is_done, "{why}");
    }
    assert!(hall.run(&["backup", "create", "backup"])?.0);
    wait_until("the tenant is deleted", LIMIT, || Ok(hall.run(&["tenant", "delete", "acme", "--yes"])?.0))?;
    let listed = hall.run(&["bridges"])?.1;
    assert!(listed.contains("kept") && !listed.contains("gone"), "{listed}");

    // A restore leaves the bridge behind, as an interrupted deletion does.
    assert!(hall.run(&["restore", "backup", "--tenant", "acme", "--only", "bridges"])?.0);
    let (is_done, why) = hall.run(&["tenant", "set", "acme", "Enabled=new"])?;
    assert!(!is_done && why.contains("already exists"), "{why}");
    Ok(())
}

#[test]
fn a_removed_topic_counts_its_messages_as_dropped_and_a_removed_bridge_shows_its_queue() -> io::Result<()> {
    let (mut centre, data) = (Node::start_default()?, TempDir::new()?);
    let [old, new] = ["sensors/#", "meters/#"].map(|topic| keys(&centre).replace("sensors/#", topic));
    let start = |keys: String| {
        let top = format!("bridges: {{centre: {keys}}}\n");
        Node::start(NodeSetup { top, data_dir: Some(data.path().join("data")), ..NodeSetup::default() })
    };
    let is_subscribed = |hall: &Node| -> io::Result<bool> {
        Ok(hall.get("/api/v1/subscriptions?topic=sensors/1")?.1.contains("$bridge/centre"))
    };
    centre.daemon().kill()?;
    let hall = start(old)?;
    assert!(is_subscribed(&hall)? || hall.log().contains("has not subscribed"), "the start waits for the bridge");
    wait_until("the bridge has subscribed", LIMIT, || is_subscribed(&hall))?;
    let mut sensor = Client::connect(hall.mqtt(), &Connect::clean(Level::V5, "sensor"))?;
    wait_until("a message waits for the bridge", LIMIT, || Ok(sensor.publish("sensors/1", "x", 1, false)? == 0))?;
    drop(hall);

    let hall = start(new)?;
    wait_until("the bridge has unsubscribed", LIMIT, || Ok(!is_subscribed(&hall)?))?;
    let dropped = || hall.metric("hermod_messages_dropped_total{cause=\"bridge_left_out\"}");
    wait_until("the message is counted", LIMIT, || Ok(dropped()? == 1.0))?;
    wait_until("the log names it", LIMIT, || Ok(hall.log().contains("\"sensors/1\", which is no longer in `topics`")))?;
    drop(hall);

    let hall = Node::start(NodeSetup { data_dir: Some(data.path().join("data")), ..NodeSetup::default() })?;
    wait_until("the queue is listed", LIMIT, || Ok(hall.run(&["bridges"])?.1.contains("no longer configured")))?;
    let mut meter = Client::connect(hall.mqtt(), &Connect::clean(Level::V5, "meter"))?;
    assert_eq!(meter.publish("meters/1", "x", 1, false)?, 0);
    let file = hall.scratch().join("centre.yml");
    fs::write(&file, keys(&centre))?;
    let (is_done, why) = hall.run(&["bridges", "set", "centre", &file.to_string_lossy()])?;
    assert!(!is_done && why.contains("1 waiting message, and those for meters/# would be lost"), "{why}");
    let (is_done, why) = hall.run(&["bridges", "remove", "centre"])?;
    assert!(is_done, "{why}");
    wait_until("the session has ended", LIMIT, || {
        Ok(!hall.get("/api/v1/clients?search=bridge")?.1.contains("$bridge/"))
    })
}

#[test]
fn a_lower_queue_limit_does_not_drop_the_backlog() -> io::Result<()> {
    let (mut centre, data) = (Node::start_default()?, TempDir::new()?);
    let (old, lower) = (keys(&centre), keys(&centre).replace("{remote:", "{queueBytes: 1MB, remote:"));
    centre.daemon().kill()?;
    let start = |top| Node::start(NodeSetup { top, data_dir: Some(data.path().join("data")), ..NodeSetup::default() });
    let (hall, file) = (start(String::new())?, data.path().join("centre.yml"));
    let set = |keys: &str| {
        fs::write(&file, keys)?;
        hall.run(&["bridges", "set", "centre", &file.to_string_lossy()])
    };
    assert!(set(&old)?.0);
    let mut sensor = Client::connect(hall.mqtt(), &Connect::clean(Level::V5, "sensor"))?;
    wait_until("the bridge has subscribed", LIMIT, || Ok(sensor.publish("sensors/1", "x", 1, false)? == 0))?;
    (0..300).try_for_each(|_| sensor.publish("sensors/1", &"x".repeat(5000), 1, false).map(drop))?;
    let (is_done, why) = set(&lower)?;
    assert!(!is_done && why.contains("`queueBytes`"), "{why}");
    drop(hall);

    let hall = start(format!("bridges: {{centre: {lower}}}\n"))?;
    wait_until("the bridge runs", LIMIT, || Ok(hall.run(&["bridges"])?.1.contains("cannot connect")))?;
    Client::connect(hall.mqtt(), &Connect::clean(Level::V5, "sensor"))?.publish("sensors/1", "x", 1, false)?;
    let bridges: Value = serde_json::from_str(&hall.get("/api/v1/bridges")?.1)?;
    assert!(bridges[0]["messages"].as_u64() >= Some(301), "{bridges}");
    Ok(())
}

#[test]
fn a_bridge_that_stays_disconnected_is_a_problem_in_the_metrics_but_not_of_the_cluster() -> io::Result<()> {
    let mut centre = Node::start_default()?;
    let top = format!("bridges: {{centre: {}}}\n", keys(&centre));
    centre.daemon().kill()?;
    let hall = Node::start(NodeSetup { top, ..NodeSetup::default() })?;
    let is_it = |line: &str| line.starts_with("hermod_problem{") && line.ends_with("condition=\"bridge_down\"} 1");
    wait_until("the metrics name the problem", LIMIT, || Ok(hall.get("/metrics")?.1.lines().any(is_it)))?;
    assert!(!hall.run(&["status"])?.0 && hall.run(&["status", "--cluster-only"])?.0);
    Ok(())
}

/// Waits until a node has a condition of its only bridge, and until `hermod bridges` explains it.
fn until_warning(node: &Node, condition: &str, text: &str) -> io::Result<()> {
    let is_it = |line: &str| line.starts_with("hermod_problem{") && line.contains(condition);
    wait_until(condition, LIMIT, || Ok(node.get("/metrics")?.1.lines().any(is_it)))?;
    wait_until(text, LIMIT, || Ok(node.run(&["bridges"])?.1.contains(text)))
}

#[test]
fn a_bridge_to_its_own_node_stops_the_loop_and_raises_an_alarm() -> io::Result<()> {
    let node = Node::start_default()?;
    let file = node.scratch().join("bridge.yml");
    fs::write(
        &file,
        format!("{{remote: {{url: 'mqtt://{}', maxMessagesPerSec: 500}}, topics: [{{topic: a}}]}}", node.mqtt()),
    )?;
    let (is_done, why) = node.run(&["bridges", "set", "self", &file.to_string_lossy()])?;
    assert!(is_done, "{why}");
    let metric = |name: &str| node.metric(&format!("hermod_bridge_{name}{{tenant=\"default\",bridge=\"self\"}}"));
    wait_until("the bridge is connected", LIMIT, || Ok(metric("up").is_ok_and(|up| up == 1.0)))?;
    Client::connect(node.mqtt(), &Connect::clean(Level::V5, "sensor"))?.publish("a", "x", 1, false)?;
    until_warning(&node, "bridge_loop", "connected, but forwarded messages come back in a loop")?;
    wait_until("the queue is empty", LIMIT, || Ok(metric("waiting_messages")? == 0.0))?;
    assert_eq!(node.metric("hermod_messages_dropped_total{cause=\"bridge_left_out\"}")?, 1.0);
    Ok(())
}

#[test]
fn overlapping_topics_double_no_message_and_a_restart_of_mosquitto_is_a_lost_session() -> io::Result<()> {
    if lacks(&[Program::Mosquitto]) {
        return Ok(());
    }
    let port = free_port()?;
    let start = || Peer::mosquitto(Path::new("/usr/sbin/mosquitto"), &format!("listener {port} 127.0.0.1"));
    let topics = "[{topic: a/+/c, direction: both}, {topic: 'a/b/#', direction: both}]";
    let top = format!("bridges: {{centre: {{remote: {{url: 'mqtt://127.0.0.1:{port}'}}, topics: {topics}}}}}\n");
    let (centre, hall) = (start()?, Node::start(NodeSetup { top, ..NodeSetup::default() })?);
    wait_until("the bridge is connected", LIMIT, || Ok(hall.run(&["bridges"])?.1.ends_with(" connected\n")))?;
    for (from, to) in [(centre.mqtt(), hall.mqtt()), (hall.mqtt(), centre.mqtt())] {
        let mut reader = Client::connect(to, &Connect::clean(Level::V5, "reader"))?;
        reader.subscribe("a/#", 1)?;
        let mut sensor = Client::connect(from, &Connect::clean(Level::V5, "sensor"))?;
        let sent = ["1", "1", "2"].map(|payload| ("a/b/c".to_owned(), payload.to_owned()));
        sent.iter().try_for_each(|(topic, payload)| sensor.publish(topic, payload, 1, false).map(drop))?;
        assert_eq!(reader.messages(3)?, sent);
    }
    drop(centre);
    let _centre = start()?;
    until_warning(&hall, "bridge_session_lost", "connected, but the remote broker lost its session")
}

#[test]
fn a_remote_session_that_is_lost_while_the_bridge_is_down_raises_an_alarm() -> io::Result<()> {
    if lacks(&[Program::Mosquitto]) {
        return Ok(());
    }
    let port = free_port()?;
    let start = || Peer::mosquitto(Path::new("/usr/sbin/mosquitto"), &format!("listener {port} 127.0.0.1"));
    let keys = format!("{{remote: {{url: 'mqtt://127.0.0.1:{port}'}}, topics: [{{topic: a, direction: in}}]}}");
    let setup = NodeSetup { top: format!("bridges: {{centre: {keys}}}\n"), ..NodeSetup::default() };
    let (centre, mut hall) = (start()?, Node::start(setup)?);
    let is_recorded = || Ok(hall.run(&["client", "$bridge/centre"])?.1.contains("$remote-session-"));
    wait_until("the bridge has recorded its remote session", LIMIT, is_recorded)?;
    hall.daemon().kill()?;
    hall.restart()?;
    wait_until("the session is resumed", LIMIT, || Ok(hall.run(&["bridges"])?.1.ends_with(" connected\n")))?;
    hall.daemon().kill()?;
    drop(centre);
    let _centre = start()?;
    hall.restart()?;
    until_warning(&hall, "bridge_session_lost", "connected, but the remote broker lost its session")
}

#[test]
fn config_check_reads_the_files_of_a_bridge() -> io::Result<()> {
    let scratch = TempDir::new()?;
    let file = scratch.path().join("node.yml");
    for key in ["passwordFile", "trustCertsFile"] {
        let remote = format!("{{url: 'mqtts://127.0.0.1', {key}: {}}}", scratch.path().join("missing").display());
        fs::write(
            &file,
            format!("allowAnonymous: true\nbridges: {{centre: {{remote: {remote}, topics: [{{topic: a}}]}}}}"),
        )?;
        let output = std::process::Command::new(hermod_tests::hermod()?)
            .args(["config", "check", "--config"])
            .arg(&file)
            .output()?;
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && text.contains("bridges.centre: ") && text.contains("missing"), "{text}");
    }
    Ok(())
}
