//! Tests that an empty node takes over the votes of a lost one by itself, and is not ready before.

use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use hermod_tests::wait_until;
use serde_json::Value;
use std::io;
use std::time::Duration;
use tempfile::TempDir;

/// Shorter than the default of `replaceDeadAfterSec`.
const LIMIT: Duration = Duration::from_secs(240);

fn launch(cluster: &mut Cluster<'_>, node: usize, name: &str) -> io::Result<()> {
    cluster.change_arguments(vec![format!("-DclusterConfig.name={name}")]);
    cluster.launch(node)
}

/// Starts three named nodes in a network that has an address for a fourth.
fn three<'a>(net: &'a Net, setup: ClusterSetup, scratch: &TempDir) -> io::Result<Cluster<'a>> {
    let mut cluster = Cluster::prepare(net, setup, scratch.path())?;
    (0..3).try_for_each(|node| launch(&mut cluster, node, &format!("hall-{node}")))?;
    cluster.wait_whole(LIMIT)?;
    Ok(cluster)
}

/// Waits until a node is ready, and checks that it votes in each range by then.
fn votes_when_ready(cluster: &Cluster<'_>, node: usize) -> io::Result<()> {
    wait_until("the new node is ready", LIMIT, || Ok(cluster.unready(node).is_none())).map_err(|error| {
        let status = cluster.run(0, &["status"]).map(|(_, text)| text);
        io::Error::other(format!("{error}; {:?}; {status:?}", cluster.unready(node)))
    })?;
    let status = cluster.json(node, "/cluster")?;
    let all = |list: &Value| list.as_array().cloned().unwrap_or_default();
    let ranges: Vec<Value> = all(&status["stores"]).iter().flat_map(|store| all(&store["ranges"])).collect();
    let votes = |range: &Value| all(&range["voters"]).iter().any(|voter| voter["node"] == status["me"]);
    assert!(!ranges.is_empty() && ranges.iter().all(votes), "{status}");
    Ok(())
}

#[test]
fn a_node_with_a_new_name_and_address_is_ready_only_when_it_votes_even_after_a_restart() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(4), TempDir::new()?);
    let mut cluster = three(&net, ClusterSetup::of(3)?, &scratch)?;
    cluster.kill(2)?;
    launch(&mut cluster, 3, "hall-3")?;
    wait_until("the new node has a replica", LIMIT, || Ok(cluster.stores_sessions(3)))?;
    cluster.kill(3)?;
    launch(&mut cluster, 3, "hall-3")?;
    votes_when_ready(&cluster, 3)?;
    wait_until("nothing is wrong", LIMIT, || Ok(cluster.run(0, &["status"])?.0 == Some(0)))
}

#[test]
fn a_node_that_restarts_alone_evicts_a_lost_one_by_its_name() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = three(&net, ClusterSetup::of(3)?, &scratch)?;
    let is_remembered = || std::fs::read_to_string(cluster.data(0).join("nodes")).is_ok_and(|it| it.contains("hall-2"));
    wait_until("the name is on disk", LIMIT, || Ok(is_remembered()))?;
    (0..3).try_for_each(|node| cluster.kill(node))?;
    launch(&mut cluster, 0, "hall-0")?;
    wait_until("the node doubts its view", LIMIT, || {
        let (code, why) = cluster.run(0, &["can-stop", "hall-2"])?;
        assert_ne!(code, Some(0), "{why}");
        Ok(why.contains("may be cut off"))
    })?;
    wait_until("the node is evicted", LIMIT, || Ok(cluster.run(0, &["evict", "hall-2", "--force"])?.0 == Some(0)))
}

/// No running node has met the lost one, so only the data directories know its name.
#[test]
fn a_pod_without_its_volume_gets_its_votes_back_when_all_pods_restart() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(4), TempDir::new()?);
    let mut cluster = three(&net, ClusterSetup { replace_after: Some(86_400), ..ClusterSetup::of(3)? }, &scratch)?;
    wait_until("the nodes have stored the name", LIMIT, || {
        let stored = |node| std::fs::read_to_string(scratch.path().join(node).join("nodes"));
        Ok(["node1", "node2"].into_iter().any(|node| stored(node).is_ok_and(|nodes| nodes.contains("hall-2"))))
    })?;
    (0..3).try_for_each(|node| cluster.kill(node))?;
    launch(&mut cluster, 3, "hall-2")?;
    wait_until("the empty node runs", LIMIT, || Ok(cluster.get(3, "/health").is_ok()))?;
    (0..2).try_for_each(|node| launch(&mut cluster, node, &format!("hall-{node}")))?;
    votes_when_ready(&cluster, 3)
}
