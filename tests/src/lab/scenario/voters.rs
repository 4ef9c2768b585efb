//! Scenarios in which the number of voters changes under load.

use super::ScenarioRun;
use crate::lab::load::ClientStates;
use std::io;
use std::time::Duration;

/// Time limit for a node to stop. A voter stops only after other nodes have taken over its votes.
const LEAVE: Duration = Duration::from_secs(50);
const READY: Duration = Duration::from_secs(60);

/// Stops a node with SIGTERM and waits until it has ended.
fn leave(stage: &mut ScenarioRun<'_, '_>, node: usize) -> io::Result<()> {
    stage.fault();
    stage.cluster.ask_to_leave(node)?;
    let ScenarioRun { load, cluster, .. } = stage;
    let Some(load) = load else { return Ok(()) };
    load.leaves(Some(node));
    if load.play_until(LEAVE, || Ok(cluster.left(node)?.is_some()))?.is_none() {
        load.stuck(format!("node {} has not stopped within {LEAVE:?}", node + 1));
        cluster.kill(node)?;
    }
    load.leaves(None);
    Ok(())
}

/// Restarts all nodes, one after another, with another number of voters in their configuration.
fn change(stage: &mut ScenarioRun<'_, '_>, voters: usize) -> io::Result<()> {
    stage.cluster.want_voters(voters);
    for node in 0..stage.cluster.len() {
        leave(stage, node)?;
        stage.cluster.launch(node)?;
        let ScenarioRun { load, cluster, .. } = stage;
        let Some(load) = load else { return Ok(()) };
        if load.play_until(READY, || Ok(matches!(cluster.get(node, "/ready"), Ok((200, _)))))?.is_none() {
            load.stuck(format!("node {} is not ready within {READY:?}", node + 1));
        }
    }
    whole(stage)
}

/// Waits until every Raft group has all its voters and `GET /cluster` reports no problem.
fn whole(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.until_whole()?;
    let ScenarioRun { load, cluster, .. } = stage;
    let Some(load) = load else { return Ok(()) };
    let mut problems = String::new();
    let settled = load.play_until(READY, || {
        problems = cluster.json(0, "/cluster")?["problems"].to_string();
        Ok(problems == "[]")
    })?;
    if settled.is_none() {
        load.stuck(format!("the cluster still has problems after {READY:?}: {problems}"));
    }
    Ok(())
}

fn kill_one(stage: &mut ScenarioRun<'_, '_>, nodes: usize) -> io::Result<()> {
    let victim = stage.random.below(nodes as u64) as usize;
    stage.fault();
    stage.cluster.kill(victim)?;
    stage.play(2.0)?;
    stage.fault();
    stage.cluster.launch(victim)?;
    whole(stage)
}

/// Raises the number of voters from one to three, kills and restarts a node, and lowers the number again.
pub(super) fn up_and_down(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(ClientStates::default())?;
    stage.quiet()?;
    change(stage, 3)?;
    kill_one(stage, stage.cluster.len())?;
    change(stage, 1)?;
    stage.finish()
}

/// Adds two nodes to a cluster of three, kills and restarts one of the five, and removes the two added nodes for good.
pub(super) fn come_and_go(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(ClientStates::default())?;
    stage.quiet()?;
    let nodes = stage.cluster.len();
    for fresh in nodes..nodes + 2 {
        stage.cluster.launch(fresh)?;
    }
    whole(stage)?;
    kill_one(stage, nodes + 2)?;
    for added in nodes..nodes + 2 {
        let id = stage.cluster.json(added, "/cluster")?["me"].as_str().unwrap_or_default().to_owned();
        leave(stage, added)?;
        stage.play(5.0)?;
        // Without `hermod evict`, the cluster would wait for the node, because a stopped node usually comes back.
        let (code, text) = stage.cluster.run(0, &["evict", &id])?;
        if code != Some(0) {
            return Err(io::Error::other(format!("hermod evict failed for the stopped node: {text}")));
        }
    }
    whole(stage)?;
    stage.finish()
}
