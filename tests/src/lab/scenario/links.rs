//! Scenarios in which the links between nodes are cut, lose packets or are slow.

use super::ScenarioRun;
use crate::lab::load::ClientStates;
use crate::wait_until;
use std::io;
use std::time::Duration;

/// Time limit for the status of a node to name a problem.
const LIMIT: Duration = Duration::from_secs(30);

pub(super) fn cut_off(stage: &ScenarioRun<'_, '_>, victim: usize) {
    let others: Vec<usize> = (0..stage.cluster.len()).filter(|node| *node != victim).collect();
    stage.cluster.net().cut(&[victim], &others);
}

pub(super) fn cut(stage: &mut ScenarioRun<'_, '_>, leader: bool) -> io::Result<()> {
    stage.load(ClientStates::default())?;
    let victim = if leader { stage.leader("inbox")? } else { stage.follower()? };
    stage.quiet()?;
    cut_off(stage, victim);
    isolate(stage, &[victim]);
    let seconds = stage.seconds(8.0);
    stage.play(seconds)?;
    heal(stage)
}

pub(super) fn one_way(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(ClientStates::default())?;
    let victim = stage.leader("inbox")?;
    stage.quiet()?;
    for other in (0..stage.cluster.len()).filter(|node| *node != victim) {
        stage.cluster.net().cut_one_way(victim, other);
    }
    let seconds = stage.seconds(8.0);
    stage.play(seconds)?;
    heal(stage)
}

pub(super) fn bridge(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(ClientStates::default())?;
    let leader = stage.leader("inbox")?;
    let other = stage.follower()?;
    stage.quiet()?;
    stage.cluster.net().cut(&[leader], &[other]);
    let seconds = stage.seconds(8.0);
    stage.play(seconds)?;
    // The third node reaches both, so only the others can tell it.
    let third = (0..stage.cluster.len()).find(|node| ![leader, other].contains(node)).unwrap_or(other);
    let (mut code, mut text) = (None, String::new());
    let told = wait_until("hermod status names the two nodes", LIMIT, || {
        (code, text) = stage.run_at(third, &["status"])?;
        Ok(code == Some(2) && text.contains("can't reach each other"))
    });
    heal(stage)?;
    if told.is_err() {
        stage.run.broken = Some(format!("hermod status on the third node ended with {code:?}: {text}"));
    }
    Ok(())
}

pub(super) fn ring(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(ClientStates::default())?;
    stage.quiet()?;
    let nodes = stage.cluster.len();
    for node in 0..nodes {
        stage.cluster.net().cut(&[node], &[(node + 2) % nodes]);
    }
    let seconds = stage.seconds(10.0);
    stage.play(seconds)?;
    heal(stage)
}

pub(super) fn loss(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(ClientStates::default())?;
    let victim = stage.random.below(stage.cluster.len() as u64) as usize;
    stage.quiet()?;
    stage.cluster.net().lose(victim, 20);
    let seconds = stage.seconds(8.0);
    stage.play(seconds)?;
    heal(stage)
}

pub(super) fn delay(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    // The clients wait longer for answers, because the delay is known.
    stage.load(ClientStates { timeout: 6_000, ..ClientStates::default() })?;
    stage.quiet()?;
    stage.cluster.net().delay(Duration::from_millis(100), Duration::from_millis(50));
    let seconds = stage.seconds(8.0);
    stage.play(seconds)?;
    heal(stage)
}

pub(super) fn far(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(ClientStates { timeout: 10_000, ..ClientStates::default() })?;
    stage.quiet()?;
    stage.cluster.net().delay(Duration::from_millis(250), Duration::ZERO);
    let seconds = stage.seconds(15.0);
    stage.play(seconds)?;
    heal(stage)
}

pub(super) fn isolate(stage: &mut ScenarioRun<'_, '_>, nodes: &[usize]) {
    if let Some(load) = &mut stage.load {
        load.isolate(nodes);
    }
}

/// Repairs the links, waits until the cluster is healthy, and ends the load.
pub(super) fn heal(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.take_gap();
    stage.fault();
    isolate(stage, &[]);
    stage.cluster.net().heal();
    stage.until_whole()?;
    stage.play(1.0)?;
    stage.take_gap();
    stage.finish()
}
