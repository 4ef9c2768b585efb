//! Tests of balancers (policies that place the Raft replicas) that run as separate programs, and of changes to
//! balancers in a running cluster.

use hermod_tests::lab::{Cluster, ClusterSetup, Net, STORES};
use hermod_tests::wire::{Connect, Level};
use hermod_tests::{Client, hermod, wait_until};
use serde_json::Value;
use std::fs::{self, Permissions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(300);
const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/recover-when-told/policy.py");

/// Returns the settings for three nodes that run an external program as an additional balancer of each store.
fn three(words: &[&str]) -> io::Result<ClusterSetup> {
    let words = words.join(", ");
    // A busy machine starts an interpreter slowly, so the time limit is higher than the default.
    let list = format!("[ReplicaCntBalancer, RangeLeaderBalancer, {{ exec: [{words}], timeoutMillis: 5000 }}]");
    let define = |store| ["-D".to_owned(), format!("stateStoreConfig.{store}.balanceConfig.balancers={list}")];
    let arguments =
        ["distWorkerConfig", "inboxStoreConfig", "retainStoreConfig"].into_iter().flat_map(define).collect();
    Ok(ClusterSetup { arguments, ..ClusterSetup::of(3)? })
}

/// Writes a Python program that answers each question with the result of the function `decide`.
fn program(directory: &Path, decide: &str) -> io::Result<PathBuf> {
    let path = directory.join("policy.py");
    let text = format!(
        "#!/usr/bin/env python3\nimport json, sys, time\n{decide}\nfor line in sys.stdin:\n    \
         print(json.dumps(decide(json.loads(line))), flush=True)\n"
    );
    fs::write(&path, text)?;
    fs::set_permissions(&path, Permissions::from_mode(0o755))?;
    Ok(path)
}

fn json(cluster: &Cluster<'_>, node: usize, path: &str) -> io::Result<Value> {
    Ok(serde_json::from_str(&cluster.get(node, path)?.1)?)
}

/// Returns the problems or the notes that a node reports of the cluster, as text.
fn reported(cluster: &Cluster<'_>, node: usize, list: &str) -> String {
    let status = json(cluster, node, "/cluster").unwrap_or_default();
    let found = status[list].as_array().cloned().unwrap_or_default();
    found.iter().map(|one| format!("{} {}\n", one["what"], one["why"])).collect()
}

/// Checks that the stores work: a client subscribes, and receives a message that it publishes with RETAIN.
fn serves(cluster: &Cluster<'_>, node: usize, name: &str) -> io::Result<()> {
    let mut client = Client::connect(cluster.mqtt(node), &Connect::clean(Level::V5, name))?;
    client.subscribe(name, 1)?;
    assert!(client.publish(name, "hello", 1, true)? < 0x80);
    assert_eq!(client.messages(1)?.len(), 1);
    Ok(())
}

#[test]
fn the_example_recovers_after_an_operator_has_created_a_file() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let told = scratch.path().join("recover-now");
    let setup = three(&[EXAMPLE, &told.display().to_string()])?;
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    serves(&cluster, 0, "before")?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    wait_until("the program waits for the operator on all stores", LIMIT, || {
        let listed = json(&cluster, 0, "/store/balancers").unwrap_or_default().to_string();
        Ok(listed.matches("has no majority: start its nodes, or create").count() == STORES.len())
    })?;
    assert_eq!(json(&cluster, 0, "/recovery/reports")?["recoveries"].as_array().map(Vec::len), Some(0));
    fs::write(&told, "")?;
    wait_until("the last node serves", LIMIT, || Ok(cluster.get(0, "/ready").is_ok_and(|(status, _)| status == 200)))?;
    serves(&cluster, 0, "after")?;
    let log = json(&cluster, 0, "/store/balancer/log")?.to_string();
    assert!(log.contains("policy.py") && log.contains("an operator created"), "{log}");
    Ok(())
}

#[test]
fn a_program_that_hangs_is_shown_and_the_cluster_serves() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let path = program(scratch.path(), "def decide(question):\n    time.sleep(60)\n    return {}")?;
    let setup = three(&[&path.display().to_string()])?;
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    wait_until("each node reports the problem for each store", LIMIT, || {
        Ok(reported(&cluster, 0, "problems").matches("did not answer within").count() == 3 * STORES.len())
    })?;
    let leader = cluster.wait_leader("inbox", LIMIT)?;
    cluster.kill(leader)?;
    let other = (leader + 1) % 3;
    wait_until("the other nodes serve clients", LIMIT, || Ok(serves(&cluster, other, "anybody").is_ok()))?;
    cluster.launch(leader)?;
    cluster.wait_whole(LIMIT)?;
    let shown = Command::new(hermod()?).args(["status", "--api", &cluster.api(other).to_string()]).output()?;
    let shown = String::from_utf8_lossy(&shown.stdout).into_owned();
    assert!(shown.contains("! balancer policy.py of store inbox on 127."), "{shown}");
    Ok(())
}

/// Each node runs a balancer program that moves the leadership to another node, so the programs undo each other's
/// commands.
#[test]
fn versions_that_contradict_each_other_come_to_rest() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let elsewhere = "\
def decide(question):
    for node in question['nodes']:
        for replica in node['replicas']:
            if node['id'] == question['me'] and replica['role'] == 'leader' and len(replica['voters']) == 3:
                others = sorted(voter['replica'] for voter in replica['voters'] if voter['node'] != node['id'])
                return {'command': 'transferLeader', 'range': replica['range'], 'config': replica['config'],
                        'to': others[0], 'why': 'it belongs elsewhere'}
    return {}";
    let path = program(scratch.path(), elsewhere)?;
    let cluster = Cluster::start(&net, three(&[&path.display().to_string()])?, scratch.path(), LIMIT)?;
    wait_until("a node reports that other balancers undo its work", LIMIT, || {
        Ok((0..3).any(|node| reported(&cluster, node, "problems").contains("undone each time")))
    })?;
    serves(&cluster, 0, "anybody")
}

#[test]
fn changes_hold_on_all_nodes_and_after_restarts() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let setup = ClusterSetup { arguments: Vec::new(), ..three(&[])? };
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    let balancer = |node: usize, arguments: &[&str]| {
        let (code, told) = cluster.run(node, &[&["balancer"], arguments].concat())?;
        io::Result::Ok((code == Some(0), told))
    };
    let (done, told) = balancer(0, &["set", "ReplicaCntBalancer", "votersPerRange=1", "--store", "retain"])?;
    assert!(done, "{told}");
    let (done, told) = balancer(1, &["disable", "RangeLeaderBalancer"])?;
    assert!(done, "{told}");
    for (arguments, why) in [
        (&["set", "ReplicaCntBalancer", "votersPerRange=99"][..], "from 1 to 15"),
        (&["set", "ReplicaCntBalancer", "exec=[\"/bin/true\"]"], "`exec` is refused"),
        (&["enable", "NoSuchBalancer"], "known are"),
        (&["disable", "RangeBootstrapBalancer"], "always on"),
    ] {
        let (done, told) = balancer(2, arguments)?;
        assert!(!done && told.contains(why), "{arguments:?}: {told}");
    }
    let is_changed = |cluster: &Cluster<'_>, node: usize| {
        let listed = json(cluster, node, "/store/balancers").unwrap_or_default();
        let find = |store: usize, name: &str| {
            let balancers = listed["stores"][store]["balancers"].as_array().cloned().unwrap_or_default();
            balancers.into_iter().find(|balancer| balancer["name"] == name).unwrap_or_default()
        };
        find(2, "ReplicaCntBalancer")["options"]["votersPerRange"] == 1
            && find(1, "ReplicaCntBalancer")["options"]["votersPerRange"].is_null()
            && (0..3).all(|store| find(store, "RangeLeaderBalancer")["enabled"] == false)
    };
    wait_until("the changes are in force on all nodes", LIMIT, || Ok((0..3).all(|node| is_changed(&cluster, node))))?;
    let voters = |cluster: &Cluster<'_>| -> Option<usize> {
        let stores = json(cluster, 0, "/cluster").ok()?["stores"].clone();
        Some(stores[2]["ranges"][0]["voters"].as_array()?.len())
    };
    wait_until("the store has one voter", LIMIT, || Ok(voters(&cluster) == Some(1)))?;
    wait_until("only the node with this voter can't be stopped", LIMIT, || {
        let can_stop = |at: &SocketAddr| cluster.run(0, &["can-stop", &at.ip().to_string()]);
        let told = cluster.addresses().iter().map(can_stop).collect::<io::Result<Vec<_>>>()?;
        Ok(told.iter().filter(|(_, text)| text.starts_with("no: ") && text.contains("1 of 1 voters")).count() == 1
            && told.iter().filter(|(code, _)| *code == Some(0)).count() == 2)
    })?;
    wait_until("a node has logged the change", LIMIT, || {
        let logs: Vec<String> = (0..3).map(|node| Ok(balancer(node, &["log"])?.1)).collect::<io::Result<_>>()?;
        Ok(logs.concat().contains("one voter too many): done after"))
    })?;
    for node in 0..3 {
        cluster.kill(node)?;
    }
    for node in 0..3 {
        cluster.launch(node)?;
    }
    wait_until("all nodes have the changes", LIMIT, || Ok((0..3).all(|node| is_changed(&cluster, node))))?;
    Ok(())
}

#[test]
fn the_example_is_checked() -> io::Result<()> {
    let directory = Path::new(EXAMPLE).parent().ok_or(io::ErrorKind::NotFound)?;
    let checked = Command::new("python3").args(["-m", "unittest", "discover"]).current_dir(directory).output()?;
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));
    Ok(())
}

/// One node is restarted with an old configuration, which wants a single voter, and then leads all stores.
#[test]
fn a_node_with_an_old_number_of_voters_takes_no_votes_away() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, scratch.path(), LIMIT)?;
    cluster.kill(2)?;
    cluster.want_voters(1);
    cluster.launch(2)?;
    cluster.want_voters(3);
    cluster.wait_whole(LIMIT)?;
    wait_until("the status names the option of the node", LIMIT, || {
        let notes = reported(&cluster, 0, "notes");
        Ok(notes.matches("has votersPerRange=1 for ReplicaCntBalancer, but other nodes have votersPerRange=3").count()
            == STORES.len())
    })?;
    let nodes = json(&cluster, 2, "/cluster")?["nodes"].as_array().cloned().unwrap_or_default();
    let others = nodes.iter().filter(|node| node["me"] != true).filter_map(|node| node["id"].as_str());
    let others: Vec<&str> = others.collect();
    // The second drain succeeds too, but that node must not be stopped.
    for (id, expected) in others.iter().zip([0, 2]) {
        let (code, said) = cluster.run(2, &["drain", id])?;
        assert_eq!(code, Some(expected), "{said}");
    }
    wait_until("the node leads all stores", LIMIT, || Ok(STORES.iter().all(|store| cluster.leader(store) == Some(2))))?;
    for id in &others {
        cluster.run(2, &["drain", id, "--undo"])?;
    }
    cluster.kill(1)?;
    cluster.launch(1)?;
    cluster.wait_whole(LIMIT)?;
    let log = json(&cluster, 2, "/store/balancer/log")?.to_string();
    assert!(!log.contains("changes the voters"), "{log}");
    Ok(())
}

/// The second node may have joined by mistake. Without the command, the first one could store nothing after its end.
#[test]
fn one_of_two_nodes_can_leave_for_good() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let setup = ClusterSetup { voters: 3, ..ClusterSetup::of(2)? };
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    wait_until("the status names the command", LIMIT, || {
        let notes = reported(&cluster, 0, "notes");
        Ok(notes.contains("`hermod balancer set ReplicaCntBalancer votersPerRange=1`"))
    })?;
    let (_, said) = cluster.run(0, &["balancer", "set", "ReplicaCntBalancer", "votersPerRange=4"])?;
    assert!(said.contains("so ranges get 3"), "{said}");
    cluster.ask_to_leave(1)?;
    let (code, said) = cluster.run(0, &["balancer", "set", "ReplicaCntBalancer", "votersPerRange=1"])?;
    assert_eq!(code, Some(0), "{said}");
    wait_until("the node has stopped", LIMIT, || Ok(cluster.left(1)?.is_some()))?;
    serves(&cluster, 0, "anybody")
}
