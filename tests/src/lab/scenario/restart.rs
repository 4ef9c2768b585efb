//! Scenarios in which nodes are stopped with SIGTERM or upgraded.

use super::ScenarioRun;
use super::links::isolate;
use super::run::WHOLE;
use crate::lab::load::ClientStates;
use std::io;
use std::time::{Duration, Instant};

/// Time limit for a node to end after SIGTERM, or after the second one if the node waits for the cluster.
const LEAVE: Duration = Duration::from_secs(20);

/// Stops each node with SIGTERM and starts it again, one after another.
pub(super) fn rolling(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(ClientStates::default())?;
    stage.quiet()?;
    for node in 0..stage.cluster.len() {
        restart(stage, node, |_| Ok(()))?;
    }
    stage.finish()
}

/// Stops a node with SIGTERM, calls `meanwhile`, starts the node again, and waits until the cluster is healthy.
pub(super) fn restart(
    stage: &mut ScenarioRun<'_, '_>,
    node: usize,
    meanwhile: impl FnOnce(&mut ScenarioRun<'_, '_>) -> io::Result<()>,
) -> io::Result<()> {
    stage.fault();
    if let Some(load) = &mut stage.load {
        load.begin_gaps();
    }
    stage.cluster.ask_to_leave(node)?;
    let ScenarioRun { load, cluster, .. } = stage;
    let Some(load) = load else { return Ok(()) };
    load.leaves(Some(node));
    if load.play_until(LEAVE, || Ok(cluster.left(node)?.is_some()))?.is_none() {
        load.stuck(format!("node {} has not stopped within {LEAVE:?}", node + 1));
        cluster.kill(node)?;
    }
    load.leaves(None);
    meanwhile(stage)?;
    stage.fault();
    stage.cluster.launch(node)?;
    stage.until_whole()?;
    stage.take_gap();
    Ok(())
}

/// Upgrades two nodes from an older release, returns both to that release, and then upgrades all nodes. `hermod
/// upgrade-check` has to permit each upgrade, and to refuse the next one while a node is down.
pub(super) fn upgrade(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    let newer = stage.plan.program.clone();
    let Some(older) = stage.plan.released.clone() else { return Err(io::Error::other("no older release")) };
    let nodes = stage.cluster.len();
    stage.load(ClientStates { hasty: false, ..ClientStates::default() })?;
    stage.quiet()?;
    // A node without a cluster can't return, because it switches to the newer format of the Raft log at once.
    for some in [0..nodes.min(3) - 1, 0..nodes] {
        stage.cluster.change_program(newer.clone());
        for node in some.clone() {
            answers(stage, node, 0, "\nnext: upgrade node ")?;
            restart(stage, node, |stage| match (node + 1) % nodes {
                other if other == node => Ok(()),
                other => answers(stage, other, 2, "\nno: "),
            })?;
        }
        if some.len() == nodes {
            answers(stage, 0, 0, "all nodes have the version of this program")?;
            break;
        }
        stage.cluster.change_program(older.clone());
        for node in some {
            restart(stage, node, |_| Ok(()))?;
        }
    }
    stage.finish()
}

/// Waits until `hermod upgrade-check` ends with this exit code, and its output contains `wanted`.
fn answers(stage: &mut ScenarioRun<'_, '_>, node: usize, code: i32, wanted: &str) -> io::Result<()> {
    let start = Instant::now();
    loop {
        let (found, text) = stage.run_at(node, &["upgrade-check"])?;
        if found == Some(code) && text.contains(wanted) {
            return Ok(());
        }
        if start.elapsed() >= WHOLE {
            let wanted = wanted.trim();
            return Err(io::Error::other(format!(
                "upgrade-check ended with {found:?}, not with {code} and {wanted:?}: {text}"
            )));
        }
    }
}

/// Stops a node normally, even if the cluster loses its majority without it.
pub(super) fn shut_down(stage: &mut ScenarioRun<'_, '_>, node: usize) -> io::Result<()> {
    stage.cluster.ask_to_leave(node)?;
    stage.play(1.0)?;
    // A node waits up to 30 s if its end would cost the cluster its majority. A second SIGTERM ends that wait.
    stage.cluster.ask_to_leave(node)?;
    let ScenarioRun { load, cluster, .. } = stage;
    let Some(load) = load else { return Ok(()) };
    if load.play_until(LEAVE, || Ok(cluster.left(node)?.is_some()))?.is_none() {
        load.stuck(format!("node {} has not stopped within {LEAVE:?}", node + 1));
        cluster.kill(node)?;
    }
    Ok(())
}

/// Stops all nodes one after another, and then starts any two of them.
pub(super) fn stop_one_by_one(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(ClientStates::default())?;
    stage.quiet()?;
    let nodes = stage.cluster.len();
    let first = stage.random.below(nodes as u64) as usize;
    let order: Vec<usize> = (0..nodes).map(|step| (first + step) % nodes).collect();
    for (stopped, node) in order.iter().copied().enumerate() {
        stage.fault();
        shut_down(stage, node)?;
        if stopped + 2 == nodes {
            isolate(stage, &order[stopped + 1..]);
        }
        let pause = stage.random.below(4) as f64;
        stage.play(pause)?;
    }
    stage.fault();
    isolate(stage, &[]);
    let away = order[stage.random.below(nodes as u64) as usize];
    for node in order.iter().filter(|node| **node != away) {
        stage.cluster.launch(*node)?;
    }
    stage.until_served()?;
    let served = stage.run.healed;
    stage.cluster.launch(away)?;
    stage.until_whole()?;
    stage.run.healed = served;
    stage.finish()
}
