//! Tests that each metric in docs/metrics.md gets a value, and that the metrics of the stores are exact.

use hermod_tests::wire::{Connect, Level, Will};
use hermod_tests::{Client, Node, NodeSetup, wait_until};
use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

/// Time limit for a test that hangs.
const LIMIT: Duration = Duration::from_secs(300);

const NO_BRIDGE: &str = "the node has no bridge";
const NO_CLUSTER: &str = "the node has no cluster";
const MOMENTARY: &str = "commands wait only for moments while the disk keeps up";

/// Metrics that may stay 0 on a healthy node without a cluster, each with the reason. Every other metric must have a
/// value after [`serve_one_of_each`].
const ZERO: [(&str, &str); 32] = [
    ("hermod_bridge_lag_seconds", NO_BRIDGE),
    ("hermod_bridge_up", NO_BRIDGE),
    ("hermod_bridge_waiting_messages", NO_BRIDGE),
    ("hermod_certificate_alarm", "the node has no certificate"),
    ("hermod_cluster_nodes", NO_CLUSTER),
    ("hermod_cluster_packets_total", NO_CLUSTER),
    ("hermod_cluster_refused_total", NO_CLUSTER),
    ("hermod_condition", "the node serves"),
    ("hermod_disk_alarm", "the disk has enough free space"),
    ("hermod_drained", "no operator has drained the node"),
    ("hermod_log_lines_dropped_total", "standard error accepts all lines"),
    ("hermod_problem", "nothing is wrong"),
    ("hermod_queue_full_in_seconds", "no queue fills up"),
    ("hermod_queues_filling", "no queue fills up"),
    ("hermod_range_last_recovery_timestamp_seconds", NO_CLUSTER),
    ("hermod_range_purged_index", "a range purges its Raft log only after 100,000 entries"),
    ("hermod_range_recoveries", NO_CLUSTER),
    ("hermod_range_stopped", "no replica has stopped"),
    ("hermod_range_waiting_bytes", MOMENTARY),
    ("hermod_range_waiting_commands", MOMENTARY),
    ("hermod_region_lag_seconds", NO_CLUSTER),
    ("hermod_rpc_bytes_total", NO_CLUSTER),
    ("hermod_tenant_messages_dropped_total", "all connected clients keep up"),
    ("hermod_tenant_quota_used_ratio", "no quota is set"),
    ("hermod_tenant_refusals_total", "no quota is set"),
    ("hermod_tenant_shard_seconds_total", "there is only one tenant"),
    ("hermod_rpc_dropped_total", NO_CLUSTER),
    ("hermod_rpc_frames_total", NO_CLUSTER),
    ("hermod_store_ranges", NO_CLUSTER),
    ("hermod_stream_groups_at_risk", "the stream is nearly empty"),
    ("hermod_stream_group_lost_messages", "the stream is not full"),
    ("hermod_stream_group_retention_used_ratio", "the stream is nearly empty"),
];

/// Returns the names of all metrics in docs/metrics.md. A test of the crate `telemetry` compares that page with the
/// table of metrics in the code.
fn documented() -> io::Result<Vec<String>> {
    let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/metrics.md"))?;
    let name = |line: &str| Some(line.strip_prefix("| `")?.split_once('`')?.0.to_owned());
    Ok(page.lines().filter_map(name).collect())
}

/// Returns whether a metric has a sample with another value than 0. For a histogram, its number of observations counts.
fn has_value(metrics: &str, name: &str) -> bool {
    metrics.lines().filter_map(|line| line.strip_prefix(name)).any(|rest| {
        let value = rest.rsplit_once(' ').and_then(|(_, value)| value.parse::<f64>().ok());
        ["{", " ", "_count"].iter().any(|next| rest.starts_with(next)) && value.is_some_and(|value| value != 0.0)
    })
}

/// Sends a node at least one request of each kind that its metrics count. Returns the clients that stay connected.
fn serve_one_of_each(node: &Node) -> io::Result<Vec<Client>> {
    let mut offline = Client::connect(node.mqtt(), &Connect::persistent(Level::V5, "offline"))?;
    assert_eq!([offline.subscribe("news", 1)?, offline.subscribe("$share/group/jobs", 1)?], [1, 1]);
    offline.disconnect()?;
    Client::connect(node.mqtt(), &Connect { session_expiry: 1, ..Connect::persistent(Level::V5, "brief") })?
        .disconnect()?;
    let mut online = Client::connect(node.mqtt(), &Connect::persistent(Level::V4, "online"))?;
    assert_eq!(online.subscribe("news", 1)?, 1);
    // The node assigns successive connections to different threads, so one of these clients has another thread than the
    // publisher.
    let mut live = ["first", "second"]
        .map(|name| Client::connect(node.mqtt(), &Connect::clean(Level::V5, name)))
        .into_iter()
        .collect::<io::Result<Vec<_>>>()?;
    for client in &mut live {
        assert_eq!([client.subscribe("news", 0)?, client.subscribe("$share/group/jobs", 0)?], [0, 0]);
    }

    // Messages to the topic of a will are delivered in the order of the retained messages, and not directly from one
    // thread to another.
    let will = Some(Will { topic: "gone", payload: "publisher", delay: 0 });
    let mut publisher = Client::connect(node.mqtt(), &Connect { will, ..Connect::clean(Level::V5, "publisher") })?;
    for qos in 0..3 {
        publisher.publish("news", "for all", qos, false)?;
    }
    publisher.publish("state", "on", 1, true)?;
    publisher.publish("nobody/subscribed", "x", 0, false)?;
    assert_eq!(publisher.publish("$forbidden", "x", 1, false)?, 0x87);

    let nameless = Connect::persistent(Level::V4, "");
    assert_eq!(Client::refused(node.mqtt(), &nameless)?, 2, "a persistent session needs a client id");
    let mut no_websocket = TcpStream::connect(node.ws())?;
    no_websocket.set_read_timeout(Some(LIMIT))?;
    no_websocket.write_all(b"GET / HTTP/1.1\r\n\r\n")?;
    // The node may also reset the connection instead of closing it.
    let _ = no_websocket.read_to_end(&mut Vec::new());
    live.extend([online, publisher]);
    Ok(live)
}

fn node() -> io::Result<Node> {
    Node::start(NodeSetup { server: "workerThreads: 2".to_owned(), ..NodeSetup::default() })
}

#[test]
fn each_metric_has_a_value_once_a_node_has_served_one_of_each_thing() -> io::Result<()> {
    let documented = documented()?;
    assert!(documented.len() > ZERO.len(), "docs/metrics.md lists only {documented:?}");
    for (name, _) in ZERO {
        assert!(documented.iter().any(|documented| documented == name), "there is no metric {name} any more");
    }
    let node = node()?;
    assert!(node.run(&["stream", "create", "log", "news"])?.0);
    let mut worker = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "worker"))?;
    worker.be_silent();
    worker.subscribe("$share/stream:log:g/#", 1)?;
    let _clients = serve_one_of_each(&node)?;
    let mut empty = documented;
    empty.retain(|name| ZERO.iter().all(|(zero, _)| zero != name));
    let filled = wait_until("each metric has a value", LIMIT, || {
        let metrics = node.get("/metrics")?.1;
        empty.retain(|name| !has_value(&metrics, name));
        Ok(empty.is_empty())
    });
    assert!(filled.is_ok(), "{filled:?}; these metrics have no value: {empty:?}");
    Ok(())
}

#[test]
fn figures_of_the_stores_count_what_the_documentation_says() -> io::Result<()> {
    let node = node()?;
    let clients = serve_one_of_each(&node)?;
    let shows = |name: &str, value: u32| {
        let expected = format!("{name} is {value}");
        wait_until(&expected, LIMIT, || Ok(node.metric(name)? == f64::from(value)))
    };
    // The session of the publisher is stored because of its will.
    shows("hermod_sessions{state=\"connected\"}", 2)?;
    shows("hermod_sessions{state=\"disconnected\"}", 1)?;
    shows("hermod_subscriptions", 7)?;
    shows("hermod_shared_subscriptions", 3)?;
    // Three routes lead to persistent sessions. The members of a group that end with their connection share one.
    shows("hermod_routes", 4)?;
    shows("hermod_retained_messages", 1)?;
    shows("hermod_retained_bytes", 2)?;

    let mut publisher = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "another publisher"))?;
    publisher.publish("state", "", 1, true)?;
    shows("hermod_retained_messages", 0)?;
    shows("hermod_retained_bytes", 0)?;
    drop(clients);
    shows("hermod_sessions{state=\"connected\"}", 0)?;
    shows("hermod_sessions{state=\"disconnected\"}", 2)?;
    shows("hermod_subscriptions", 3)?;
    shows("hermod_shared_subscriptions", 1)?;
    shows("hermod_routes", 3)
}

#[test]
fn expired_sessions_are_counted_under_sys() -> io::Result<()> {
    let node = Node::start_default()?;
    Client::connect(node.mqtt(), &Connect { session_expiry: 1, ..Connect::persistent(Level::V5, "gone") })?
        .disconnect()?;
    let mut reader = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "reader"))?;
    reader.subscribe("$SYS/broker/clients/expired", 0)?;
    while reader.message()?.payload != "1" {}
    assert_eq!(node.metric("hermod_sessions_expired_total")?, 1.0);
    Ok(())
}
