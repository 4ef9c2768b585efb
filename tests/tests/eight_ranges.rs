//! Tests of clusters whose sessions are in eight ranges. With a debug build, such a cluster needs two processors. So
//! `.config/nextest.toml` runs few other tests beside them.

use hermod_tests::lab::{ClientStates, Cluster, ClusterSetup, Load, Net};
use hermod_tests::wire::{Connect, Level};
use hermod_tests::{Client, Node, NodeSetup, released, wait_until};
use inbox_store::Division;
use std::time::Duration;
use std::{fs, io};
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(300);

/// Each of four nodes has the sessions in some of eight ranges, and serves the clients of all.
#[test]
fn sessions_in_eight_ranges_lose_nothing_when_a_node_is_killed() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(4), TempDir::new()?);
    let setup = ClusterSetup::of(4)?.in_eight_ranges();
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    // The balancers still move leaders.
    wait_until("the status shows that all eight ranges serve", LIMIT, || {
        Ok(cluster.run(0, &["status"])?.1.contains("inbox: 8 of 8 ranges serve\n"))
    })?;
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

/// Three of five nodes are lost: all those with a replica of one range of the sessions.
#[test]
fn a_range_without_any_replica_goes_on_empty_after_a_confirmation() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(5), TempDir::new()?);
    let setup = ClusterSetup::of(5)?.in_eight_ranges();
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    wait_until("each node has its share of the sessions", LIMIT, || Ok(cluster.shares_sessions()))?;
    let placed = cluster.replicas(LIMIT)?;
    let has_range = |node: &usize| placed[*node].iter().any(|it| it.id.starts_with("8@"));
    let (lost, left): (Vec<usize>, Vec<usize>) = (0..5).partition(has_range);
    // The ids of these clients belong to all eight ranges.
    let names: Vec<String> = (0..8).map(|number| format!("meter-{number}")).collect();
    for name in &names {
        let subscribe =
            || Client::connect(cluster.mqtt(0), &Connect::persistent(Level::V5, name))?.subscribe("orders", 1);
        wait_until("the client has a session", LIMIT, || Ok(subscribe().is_ok_and(|code| code == 1)))?;
    }
    let mut control = Client::connect(cluster.mqtt(0), &Connect::clean(Level::V5, "control"))?;
    assert_eq!(control.publish("orders", "waiting", 1, false)?, 0);
    cluster.wait_replicated(LIMIT)?;
    lost.iter().try_for_each(|node| cluster.kill(*node))?;

    wait_until("the command asks before it gives up sessions", LIMIT, || {
        let (code, text) = cluster.run(left[0], &["recover", "--yes"])?;
        Ok(code == Some(1) && text.contains("in inbox range 8@") && text.contains("--force"))
    })?;
    wait_until("one node has recovered all ranges with a replica", LIMIT, || {
        cluster.run(left[0], &["recover", "--yes"])?;
        Ok(!cluster.run(left[1], &["recover", "--dry-run"])?.1.contains("can continue with the most advanced"))
    })?;
    wait_until(
        "nothing is left to recover",
        LIMIT,
        || Ok(cluster.run(left[0], &["recover", "--force"])?.0 == Some(0)),
    )?;
    for name in &names {
        let connect = || Client::connect(cluster.mqtt(left[1]), &Connect::persistent(Level::V5, name));
        wait_until("the client gets a session", LIMIT, || Ok(connect().is_ok()))?;
    }

    lost.iter().try_for_each(|node| cluster.launch(*node))?;
    cluster.wait_whole(LIMIT)?;
    wait_until("the archive of the old range is imported", LIMIT, || {
        let (_, archives) = cluster.run(lost[0], &["archive", "list"])?;
        let archive =
            archives.lines().find(|line| line.contains(" 8@")).and_then(|line| line.split_whitespace().next());
        archive.map_or(Ok(false), |archive| Ok(cluster.run(lost[0], &["archive", "import", archive])?.0 == Some(0)))
    })?;
    let name = names.iter().find(|name| Division::Spread.range_of(name) == 8).ok_or(io::ErrorKind::NotFound)?;
    let mut meter = Client::connect(cluster.mqtt(left[0]), &Connect::persistent(Level::V5, name))?;
    assert_eq!(meter.message()?.payload, "waiting");
    Ok(())
}

/// A node fails while the sessions are copied to it, and later has the only replica of some ranges.
#[test]
fn a_replica_that_missed_the_move_is_not_taken_for_complete() -> io::Result<()> {
    wait_until("a node is killed before it has all copies", LIMIT, recover_from_a_node_that_missed_the_move)
}

/// Returns `false` if the node was killed too late, so that the balancer could recover one of the eight ranges from it.
fn recover_from_a_node_that_missed_the_move() -> io::Result<bool> {
    let (net, scratch) = (Net::loopback(4), TempDir::new()?);
    let setup = ClusterSetup { moves_sessions: true, ..ClusterSetup::of(3)? };
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    let logs: Vec<_> = (0..4).map(|node| cluster.log(node)).collect();
    let has_logged = |text: &str, node: usize| fs::read_to_string(&logs[node]).is_ok_and(|log| log.contains(text));
    let mut control = Client::connect(cluster.mqtt(0), &Connect::clean(Level::V5, "control"))?;
    Client::connect(cluster.mqtt(0), &Connect::persistent(Level::V5, "meter"))?.subscribe("orders", 1)?;
    // With so much data, the node is nearly always killed before it has everything.
    for _ in 0..40 {
        assert_eq!(control.publish("orders", &"x".repeat(200_000), 1, false)?, 0);
    }
    cluster.launch(3)?;
    wait_until("the copy begins", LIMIT, || Ok((0..4).any(|node| has_logged("now copies", node))))?;
    cluster.kill(3)?;
    wait_until("the sessions have moved", LIMIT, || Ok((0..3).all(|node| has_logged("now spread over", node))))?;
    (0..2).try_for_each(|node| cluster.kill(node))?;
    cluster.recover_by_itself(Some("{mode: lossy, timeoutMillis: 0, timeoutAfterStartMillis: 0}"));
    cluster.launch(3)?;

    let says = |command: &[&str], words: &str| -> io::Result<bool> {
        let (_, text) = cluster.run(3, command)?;
        assert!(!has_logged("begins without sessions", 3), "{text}");
        Ok(text.contains(words))
    };
    let is_left_to_operator = || says(&["balancer", "list"], "never got its sessions");
    let is_recovered = |id| has_logged(&format!("RecoveryBalancer: range {id}@"), 3);
    wait_until("the balancer decides", LIMIT, || {
        Ok(is_left_to_operator()? || Division::Spread.ranges().any(is_recovered))
    })?;
    if !is_left_to_operator()? {
        return Ok(false);
    }
    wait_until("the command asks before it gives up sessions", LIMIT, || {
        says(&["recover", "--yes"], "will be lost, because no replica with this data is left")
    })?;
    Ok(true)
}

/// Returns how many messages full queues have dropped on all nodes together.
fn dropped(cluster: &Cluster<'_>) -> io::Result<u64> {
    let mut sum = 0;
    for node in (0..4).filter(|node| cluster.runs(*node)) {
        let (_, metrics) = cluster.get(node, "/metrics")?;
        let count = |line: &str| {
            line.strip_prefix("hermod_messages_dropped_total{cause=\"queue_full_oldest\"} ")?.parse::<u64>().ok()
        };
        sum += metrics.lines().find_map(count).unwrap_or(0);
    }
    Ok(sum)
}

#[test]
fn an_archive_of_the_single_range_is_not_imported_after_its_sessions_have_moved() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(4), TempDir::new()?);
    let setup = ClusterSetup { moves_sessions: true, ..ClusterSetup::of(3)? };
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    (1..3).try_for_each(|node| cluster.kill(node))?;
    wait_until("the cluster is recovered", LIMIT, || Ok(cluster.run(0, &["recover", "--yes"])?.0 == Some(0)))?;
    (1..4).try_for_each(|node| cluster.launch(node))?;
    wait_until("the sessions have moved", LIMIT, || {
        Ok(cluster.run(0, &["status"])?.1.contains("8 of 8 ranges serve"))
    })?;
    let archives = cluster.json(0, "/recovery/archives")?["archives"].take();
    let archive = archives.as_array().and_then(|all| all.iter().find(|it| it["store"] == "inbox")?["replica"].as_str());
    let import = ["archive", "import", archive.ok_or(io::ErrorKind::NotFound)?];
    // A range that changes its leader gives another reason.
    wait_until("the import is refused", LIMIT, || {
        let (code, text) = cluster.run(0, &import)?;
        assert_ne!(code, Some(0), "{text}");
        Ok(text.contains("would duplicate"))
    })
}

#[test]
fn the_move_to_eight_ranges_keeps_the_counters_and_the_last_node_runs_without_a_cluster() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(4), TempDir::new()?);
    let arguments = vec!["-DSessionInboxSize=1".to_owned()];
    let setup = ClusterSetup { moves_sessions: true, arguments, ..ClusterSetup::of(3)? };
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    let meter = Connect::persistent(Level::V5, "meter");
    let mut client = Client::connect(cluster.mqtt(0), &meter)?;
    client.subscribe("orders", 1)?;
    client.disconnect()?;
    let mut control = Client::connect(cluster.mqtt(0), &Connect::clean(Level::V5, "control"))?;
    wait_until("the queue is full", LIMIT, || {
        Ok(control.publish("orders", "x", 1, false)? == 0 && dropped(&cluster)? > 0)
    })?;
    let before = dropped(&cluster)?;

    cluster.launch(3)?;
    let has_moved = |node| cluster.run(node, &["status"]).map(|(_, text)| text.contains("8 of 8 ranges serve"));
    (0..4).try_for_each(|node| wait_until("the node uses eight ranges", LIMIT, || has_moved(node)))?;
    assert!(dropped(&cluster)? >= before, "a counter has decreased");

    let run = |cluster: &Cluster<'_>, command: &[&str]| {
        cluster.run(0, command).map(|(code, text)| assert_eq!(code, Some(0), "{command:?}: {text}"))
    };
    let until_yes = |cluster: &Cluster<'_>, command: &[&str]| {
        wait_until(&command.join(" "), LIMIT, || Ok(cluster.run(0, command)?.0 == Some(0)))
    };
    let others: Vec<String> = cluster.addresses()[1..].iter().map(|address| address.ip().to_string()).collect();
    // With a single voter, each drain finds ranges whose only voter is drained.
    run(&cluster, &["balancer", "set", "ReplicaCntBalancer", "votersPerRange=1"])?;
    others.iter().try_for_each(|name| run(&cluster, &["drain", name]))?;
    for (node, name) in (1..).zip(&others) {
        // A range that still changes its members needs all its voters.
        until_yes(&cluster, &["can-stop", name])?;
        cluster.kill(node)?;
        let is_stopped = || Ok(cluster.run(0, &["can-stop", name])?.1.contains("already stopped"));
        wait_until("the first node has noticed the death", LIMIT, is_stopped)?;
        run(&cluster, &["evict", name])?;
    }
    let has_no_learner = |range: &serde_json::Value| range["copies"].as_array().is_some_and(|all| all.len() == 1);
    wait_until("the last node has the only replicas", LIMIT, || {
        Ok(cluster.json(0, "/api/v1/cluster")?["ranges"].as_array().is_some_and(|all| all.iter().all(has_no_learner)))
    })?;
    wait_until("the node has looked for its seeds", LIMIT, || {
        Ok(fs::read_to_string(cluster.log(0))?.contains("no seed answers"))
    })?;
    // The message that was dropped on purpose is a problem of its client.
    until_yes(&cluster, &["status", "--cluster-only"])?;
    cluster.kill(0)?;

    let alone = Node::start(NodeSetup { data_dir: Some(cluster.copy(0)?), ..NodeSetup::default() })?;
    assert_eq!(Client::connect(alone.mqtt(), &meter)?.message()?.payload, "x");
    Ok(())
}

/// A node that is missing may run the older release, and keep serving clients that the others have banned.
#[test]
fn an_upgrade_waits_for_all_nodes_of_the_cluster() -> io::Result<()> {
    let folder = released::unpack(&released::folder().join("0.3.0-cluster.tar.gz"))?;
    let format = || fs::read_to_string(folder.path().join("node1/FORMAT"));
    let (net, before) = (Net::loopback(4), format()?);

    let mut alone = Cluster::prepare(&net, ClusterSetup::of(1)?, folder.path())?;
    alone.launch(0)?;
    wait_until("the node runs without a cluster", LIMIT, || Ok(alone.get(0, "/ready").is_ok()))?;
    alone.kill(0)?;
    assert_eq!(format()?, before);

    let setup = ClusterSetup { replace_after: Some(1), ..ClusterSetup::of(4)?.in_eight_ranges() };
    let mut cluster = Cluster::prepare(&net, setup, folder.path())?;
    (0..3).try_for_each(|node| cluster.launch(node))?;
    let is_whole = |range: &serde_json::Value| range["copies"].as_array().is_some_and(|all| all.len() == 3);
    wait_until("the replicas of the last node are replaced", LIMIT, || {
        let ranges = cluster.json(0, "/api/v1/cluster").unwrap_or_default()["ranges"].take();
        Ok(cluster.shares_sessions() && ranges.as_array().is_some_and(|all| all.iter().all(is_whole)))
    })?;
    wait_until("the status names the last node", LIMIT, || {
        assert_eq!(format()?, before);
        Ok(cluster.run(0, &["status"])?.1.contains("the upgrade waits for"))
    })?;
    cluster.launch(3)?;
    released::wait_migrated(&cluster.data(0))
}

#[test]
fn four_nodes_find_everything_that_a_released_cluster_stored() -> io::Result<()> {
    released::check_each("cluster", released::cluster::check_data)
}
