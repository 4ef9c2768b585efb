//! Tests of what an operator is told when something is wrong with a cluster: the same problem and the same remedy in
//! commands, in the dashboard, on the page `/ready` and in the metrics for alerts.

use hermod_tests::lab::{Cluster, ClusterSetup, Net, STORES};
use hermod_tests::wire::{Connect, Level};
use hermod_tests::{Client, http, wait_until};
use serde_json::Value;
use std::io;
use std::time::Duration;
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(300);
/// API token in the configuration of the laboratory's nodes.
const TOKEN: (&str, &str) = ("Authorization", "Bearer the token of the laboratory");

/// Returns the status and the text of a page that needs a token.
fn page(cluster: &Cluster<'_>, node: usize, path: &str) -> io::Result<(u16, String)> {
    http(cluster.api(node), &format!("GET {path}"), &[TOKEN], "", LIMIT)
}

/// Returns the id of a node.
fn id(cluster: &Cluster<'_>, node: usize) -> io::Result<String> {
    Ok(cluster.json(node, "/cluster")?["me"].as_str().unwrap_or_default().to_owned())
}

/// Returns the ids of the nodes that a node lists.
fn listed(cluster: &Cluster<'_>, node: usize) -> io::Result<Vec<String>> {
    let status = cluster.json(node, "/cluster")?;
    let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
    Ok(nodes.iter().map(|node| node["id"].as_str().unwrap_or_default().to_owned()).collect())
}

/// Waits until `look` returns a text that contains `wanted`, and returns it.
fn reads(wanted: &str, mut look: impl FnMut() -> io::Result<String>) -> io::Result<String> {
    let mut seen = String::new();
    let found = wait_until(wanted, LIMIT, || {
        seen = look()?;
        Ok(seen.contains(wanted))
    });
    found.map_err(|error| io::Error::other(format!("{error}: {seen}")))?;
    Ok(seen)
}

#[test]
fn a_node_that_starts_without_a_quorum_closes_connections_until_it_has_one() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, scratch.path(), LIMIT)?;
    (0..3).try_for_each(|node| cluster.kill(node))?;
    cluster.launch(0)?;
    let (to, connect) = (cluster.mqtt(0), Connect::clean(Level::V5, "meter"));
    wait_until("the node has no quorum", LIMIT, || {
        Ok(page(&cluster, 0, "/ready").is_ok_and(|(_, why)| why.contains("starting_without_quorum")))
    })?;
    // MQTT.js would give up after a CONNACK, and a connection that hangs ends with a timeout.
    let closed = Client::refused(to, &connect).expect_err("a CONNACK");
    assert!(matches!(closed.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset), "{closed:?}");
    reads("found no quorum", || Ok(cluster.run(0, &["health", "--ready"])?.1))?;
    (1..3).try_for_each(|node| cluster.launch(node))?;
    wait_until("the node accepts the client", LIMIT, || Ok(Client::connect(to, &connect).is_ok()))
}

#[test]
fn with_the_majority_lost_every_page_and_command_names_the_recovery() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, scratch.path(), LIMIT)?;
    let mut online = Client::connect(cluster.mqtt(0), &Connect::persistent(Level::V5, "online"))?;
    online.subscribe("a", 1)?;
    let _elsewhere = Client::connect(cluster.mqtt(1), &Connect::persistent(Level::V5, "elsewhere"))?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    let recover = "hermod recover --dry-run";
    for path in ["/", "/ui/cluster"] {
        let shown = reads(recover, || Ok(page(&cluster, 0, path)?.1))?;
        assert!(!shown.contains("Start another node with an empty data directory"), "{path}: {shown}");
    }
    // The dashboard shows what it can't know as unknown, and names the outage on each page.
    reads("New connections are refused", || Ok(page(&cluster, 0, "/")?.1))?;
    for (path, unknown, wrong) in [
        ("client?id=elsewhere", "Connection unknown</span>, session unknown", "no session"),
        ("client?id=online", "The subscriptions are unknown", "No subscriptions"),
        ("clients", "disconnected ones is unknown", "0 are disconnected"),
        ("tenants", ">unknown<", "0 B"),
        ("topics", "retained messages is unknown", "0 topics"),
        ("streams", "unknown", "no streams"),
    ] {
        let shown = reads(unknown, || Ok(page(&cluster, 0, &format!("/ui/{path}"))?.1))?;
        assert!(shown.contains("Unavailable.") && !shown.contains(wrong), "{path}: {shown}");
    }
    reads(recover, || Ok(page(&cluster, 0, "/ready")?.1))?;
    reads(recover, || Ok(page(&cluster, 0, "/api/v1/alarms")?.1))?;
    let urgent = |line: &&str| line.starts_with("hermod_problem{") && line.contains(recover) && line.ends_with(" 2");
    wait_until("the metrics name the recovery for each store", LIMIT, || {
        Ok(page(&cluster, 0, "/metrics")?.1.lines().filter(urgent).count() == STORES.len())
    })?;
    let (code, text) = cluster.run(0, &["status"])?;
    assert!(code == Some(2) && text.contains(recover), "{code:?}: {text}");

    // The estimate of the loss stays the same while the operator reads it.
    let lost = |field: &str| -> io::Result<Vec<Option<u64>>> {
        let surveys: Value = serde_json::from_str(&page(&cluster, 0, "/recovery")?.1)?;
        let ranges = surveys["ranges"].as_array().cloned().unwrap_or_default();
        Ok(ranges.iter().map(|range| range[field].as_u64()).collect())
    };
    let (probably, at_most) = (lost("lostProbably")?, lost("lostAtMost")?);
    assert!(probably.len() == STORES.len() && probably.iter().all(Option::is_some), "{probably:?}");
    wait_until("the upper limit grows", LIMIT, || Ok(lost("lostAtMost")? > at_most))?;
    assert_eq!(lost("lostProbably")?, probably);
    Ok(())
}

#[test]
fn a_node_with_another_secret_names_the_difference_and_recovers_nothing() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, scratch.path(), LIMIT)?;
    cluster.kill(2)?;
    cluster.change_arguments(vec!["-DclusterConfig.secret=another secret of 16 bytes".to_owned()]);
    cluster.launch(2)?;
    let text = reads("Set the same clusterConfig.secret", || Ok(cluster.run(2, &["status"])?.1))?;
    assert!(!text.contains("hermod recover"), "{text}");
    for arguments in [&["recover", "--yes"][..], &["recover", "--force"]] {
        let (code, text) = cluster.run(2, arguments)?;
        assert!(code != Some(0) && text.contains("secret"), "{arguments:?}: {code:?}: {text}");
    }
    assert!(cluster.events(2, "rangeRecovered").is_empty());
    reads("Set the same clusterConfig.secret", || Ok(cluster.run(0, &["status"])?.1))?;
    Ok(())
}

#[test]
fn a_node_with_another_secret_recreates_no_range_of_which_it_has_no_replica() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(4), TempDir::new()?);
    let setup = ClusterSetup::of(4)?.in_eight_ranges();
    let arguments = [&setup.arguments[..], &["-DclusterConfig.secret=another secret of 16 bytes".to_owned()]].concat();
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    wait_until("each node lacks some ranges", LIMIT, || Ok(cluster.shares_sessions()))?;
    cluster.kill(3)?;
    cluster.change_arguments(arguments);
    cluster.launch(3)?;
    reads("may have a replica: it runs", || Ok(cluster.run(3, &["recover", "--dry-run"])?.1))?;
    assert_ne!(cluster.run(3, &["recover", "--force"])?.0, Some(0));
    assert!(cluster.events(3, "rangeRecovered").is_empty());
    Ok(())
}

/// The new node starts before gossip has noticed that the old one is dead.
#[test]
fn a_node_with_a_new_disk_is_ready_only_when_the_killed_one_has_no_votes() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, scratch.path(), LIMIT)?;
    let killed = id(&cluster, 2)?;
    cluster.kill(2)?;
    cluster.wipe(2)?;
    cluster.launch(2)?;
    wait_until("the new node is ready", LIMIT, || Ok(cluster.unready(2).is_none()))?;
    let status: Value = serde_json::from_str(&cluster.run(2, &["status", "--json"])?.1)?;
    let all = |list: &Value| list.as_array().cloned().unwrap_or_default();
    let ranges = all(&status["stores"]).into_iter().flat_map(|store| all(&store["ranges"]));
    let voters: Vec<_> = ranges.flat_map(|range| all(&range["voters"])).collect();
    assert!(!voters.is_empty() && voters.iter().all(|voter| voter["node"] != *killed), "{status}");
    Ok(())
}

#[test]
fn a_replaced_machine_and_an_evicted_node_disappear_for_good() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(4), TempDir::new()?);
    let setup = ClusterSetup { voters: 3, ..ClusterSetup::of(4)? };
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    let (replaced, evicted) = (id(&cluster, 3)?, id(&cluster, 2)?);
    cluster.kill(3)?;
    cluster.wipe(3)?;
    cluster.launch(3)?;
    cluster.wait_whole(LIMIT)?;
    cluster.kill(2)?;
    let address = cluster.api(2).ip().to_string();
    wait_until("the node is dead and can be evicted by its address", LIMIT, || {
        Ok(cluster.run(0, &["evict", &address])?.0 == Some(0))
    })?;
    let is_right = |cluster: &Cluster<'_>, node: usize| -> io::Result<bool> {
        let listed = listed(cluster, node)?;
        let (status, answer) = page(cluster, node, "/api/v1/clients/nobody")?;
        let clients: Value = serde_json::from_str(&page(cluster, node, "/api/v1/clients")?.1)?;
        let is_complete = clients["missing"].as_array().is_some_and(Vec::is_empty);
        let is_gone = !listed.contains(&replaced) && !listed.contains(&evicted);
        Ok(listed.len() == 3 && is_gone && status == 404 && is_complete && !answer.contains("0.0.0.0"))
    };
    for node in [0, 1, 3] {
        wait_until("the node lists only the living ones", LIMIT, || is_right(&cluster, node))?;
    }
    // A restart does not bring them back.
    cluster.kill(0)?;
    cluster.launch(0)?;
    cluster.wait_whole(LIMIT)?;
    for node in [0, 1, 3] {
        wait_until("the node still lists only the living ones", LIMIT, || is_right(&cluster, node))?;
    }
    wait_until("nothing is wrong", LIMIT, || Ok(cluster.run(0, &["status"])?.0 == Some(0)))
}

#[test]
fn a_seed_that_never_came_is_a_problem() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::prepare(&net, ClusterSetup::of(3)?, scratch.path())?;
    cluster.launch(0)?;
    cluster.launch(1)?;
    let text = reads("no node was ever found at the seed", || Ok(cluster.run(0, &["status"])?.1))?;
    assert_eq!(cluster.run(0, &["status"])?.0, Some(2), "{text}");
    let (code, text) = cluster.run(0, &["upgrade-check"])?;
    assert!(code == Some(2) && text.contains("no node was ever found at the seed"), "{code:?}: {text}");
    cluster.launch(2)?;
    wait_until("nothing is wrong", LIMIT, || Ok(cluster.run(0, &["status"])?.0 == Some(0)))?;
    wait_until("an upgrade may begin", LIMIT, || Ok(cluster.run(0, &["upgrade-check"])?.0 == Some(0)))
}

#[test]
fn nodes_are_shown_by_their_names() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::prepare(&net, ClusterSetup::of(3)?, scratch.path())?;
    for node in 0..3 {
        let setting = |key, value| format!("-DclusterConfig.{key}={value}");
        let name = setting("name", format!("hall-{node}"));
        cluster.change_arguments(vec![name, setting("labels", format!("rack=r{node}"))]);
        cluster.launch(node)?;
    }
    cluster.wait_whole(LIMIT)?;
    let text = reads("hall-2", || Ok(cluster.run(0, &["status"])?.1))?;
    assert!((0..3).all(|node| text.contains(&format!("hall-{node}"))), "{text}");
    wait_until("another node knows the name and the labels", LIMIT, || {
        let health: Value = serde_json::from_str(&page(&cluster, 1, "/api/v1/cluster")?.1)?;
        let nodes = health["nodes"].as_array().cloned().unwrap_or_default();
        Ok(nodes.iter().any(|node| node["name"] == "hall-2" && node["labels"]["rack"] == "r2"))
    })?;
    let (code, text) = cluster.run(0, &["drain", "hall-2"])?;
    assert!(code == Some(0) && text.contains("node hall-2 has no clients"), "{text}");
    assert_eq!(cluster.run(0, &["drain", "hall-2", "--undo"])?.0, Some(0));
    cluster.kill(1)?;
    reads("node hall-1: does not answer", || Ok(cluster.run(0, &["status"])?.1))?;
    reads("hall-1", || Ok(page(&cluster, 0, "/ui/cluster")?.1))?;
    Ok(())
}
