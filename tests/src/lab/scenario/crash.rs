//! Scenarios in which nodes are killed, hang, or lose their connections, their power or their data.

use super::ScenarioRun;
use super::links::isolate;
use crate::lab::load::ClientStates;
use std::io;
use std::time::Duration;

/// Load that keeps the disk of a node busy. The offline sessions get fewer messages than their queues can hold.
const BUSY: ClientStates =
    ClientStates { publishers: 40, rate: 100.0, sessions: 80, live: 1, churn: 200.0, ..ClientStates::DEFAULT };

pub(super) fn kill_one(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    begin_busy(stage)?;
    stage.fault();
    stage.cluster.kill(0)?;
    start_again(stage)
}

pub(super) fn power_cut_one(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    begin_busy(stage)?;
    stage.fault();
    // The process runs for a moment without its disk. It must not acknowledge anything in this time.
    let moment = Duration::from_millis(stage.random.below(50));
    let load = &mut stage.load;
    stage.cluster.power_cut(&[0], || load.as_mut().map_or(Ok(()), |load| load.play(moment)))?;
    start_again(stage)
}

/// Breaks all connections, and no node. Even a broker without durability has to pass this scenario.
pub(super) fn break_connections(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    begin_busy(stage)?;
    if let Some(load) = &mut stage.load {
        load.break_connections();
    }
    stage.until_served()?;
    stage.finish()
}

/// Connects the clients, and lets them publish for up to two seconds.
fn begin_busy(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(BUSY)?;
    let seconds = stage.random.below(2_000) as f64 / 1_000.0;
    stage.play(seconds)
}

fn start_again(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    // Acknowledgements that the node sent before its end count, so they are read first.
    stage.play(0.1)?;
    stage.cluster.launch(0)?;
    stage.until_served()?;
    stage.finish()
}

pub(super) fn kill_leader(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(ClientStates::default())?;
    let store = stage.store();
    let victim = stage.leader(store)?;
    stage.note(format!("node {} leads store {store} and is killed", victim + 1));
    kill(stage, victim)
}

/// The clients notice nothing but the pause, although their nodes read all sessions from the leader.
pub(super) fn kill_leader_of_remote_nodes(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    let stored: Vec<bool> = (0..stage.cluster.len()).map(|node| stage.cluster.stores_sessions(node)).collect();
    stage.load_on(ClientStates::default(), |node| !stored[node])?;
    let victim = stage.leader("inbox")?;
    kill(stage, victim)
}

/// All clients but those in the ranges of the killed leader notice nothing, and these notice only the pause.
pub(super) fn kill_leader_of_some(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(ClientStates::default())?;
    let leaders: Vec<usize> = (0..stage.cluster.len()).filter(|node| stage.cluster.leads(*node, "inbox")).collect();
    let victim = leaders.get(stage.number as usize % leaders.len().max(1)).copied();
    let victim = victim.ok_or_else(|| io::Error::other("no node leads a range of the sessions"))?;
    stage.note(format!("{} nodes lead ranges of the sessions; node {} is killed", leaders.len(), victim + 1));
    kill(stage, victim)
}

pub(super) fn kill_follower(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(ClientStates::default())?;
    let victim = stage.follower()?;
    kill(stage, victim)
}

fn kill(stage: &mut ScenarioRun<'_, '_>, victim: usize) -> io::Result<()> {
    stage.quiet()?;
    stage.cluster.kill(victim)?;
    let seconds = stage.seconds(4.0);
    stage.play(seconds)?;
    stage.take_gap();
    stage.fault();
    stage.cluster.launch(victim)?;
    stage.until_whole()?;
    stage.take_gap();
    stage.finish()
}

pub(super) fn stop(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(ClientStates::default())?;
    let store = stage.store();
    let victim = stage.leader(store)?;
    stage.note(format!("node {} leads store {store} and hangs", victim + 1));
    stage.quiet()?;
    stage.cluster.stop(victim)?;
    let seconds = stage.seconds(10.0);
    stage.play(seconds)?;
    stage.fault();
    stage.cluster.resume(victim)?;
    stage.until_whole()?;
    stage.play(1.0)?;
    stage.take_gap();
    stage.finish()
}

pub(super) fn power_cut_all(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(ClientStates::default())?;
    stage.quiet()?;
    let nodes: Vec<usize> = (0..stage.cluster.len()).collect();
    stage.cluster.power_cut(&nodes, || Ok(()))?;
    // Acknowledgements that the nodes sent before the power cut count, so they are read first.
    stage.play(0.2)?;
    for node in nodes {
        stage.cluster.launch(node)?;
    }
    stage.until_served()?;
    stage.until_whole()?;
    stage.finish()
}

pub(super) fn power_cut_one_of_three(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(ClientStates::default())?;
    let hung = stage.follower()?;
    let others: Vec<usize> = (0..stage.cluster.len()).filter(|node| *node != hung).collect();
    let victim = others[stage.random.below(2) as usize];
    stage.quiet()?;
    stage.cluster.stop(hung)?;
    stage.play(2.0)?;
    stage.fault();
    stage.cluster.power_cut(&[victim], || Ok(()))?;
    stage.play(1.0)?;
    stage.fault();
    stage.cluster.resume(hung)?;
    stage.until_served()?;
    stage.cluster.launch(victim)?;
    stage.until_whole()?;
    stage.finish()
}

pub(super) fn two_of_three(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(ClientStates::default())?;
    let survivor = stage.random.below(stage.cluster.len() as u64) as usize;
    let victims: Vec<usize> = (0..stage.cluster.len()).filter(|node| *node != survivor).collect();
    stage.quiet()?;
    for &victim in &victims {
        stage.cluster.kill(victim)?;
    }
    isolate(stage, &[survivor]);
    let seconds = stage.seconds(4.0);
    stage.play(seconds)?;
    stage.fault();
    isolate(stage, &[]);
    for victim in victims {
        stage.cluster.launch(victim)?;
    }
    stage.until_served()?;
    let served = stage.run.healed;
    stage.until_whole()?;
    stage.run.healed = served;
    stage.finish()
}

pub(super) fn wipe(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(ClientStates::default())?;
    let victim = stage.random.below(stage.cluster.len() as u64) as usize;
    stage.quiet()?;
    stage.cluster.kill(victim)?;
    stage.cluster.wipe(victim)?;
    stage.play(1.0)?;
    stage.fault();
    stage.cluster.launch(victim)?;
    stage.until_whole()?;
    stage.take_gap();
    // A later run may kill the other nodes, so this node must have all data first.
    stage.finish()
}

pub(super) fn replace(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(ClientStates::default())?;
    let victim = stage.random.below(stage.cluster.len() as u64) as usize;
    stage.quiet()?;
    stage.cluster.kill(victim)?;
    stage.play(1.0)?;
    stage.fault();
    let fresh = stage.cluster.len();
    stage.cluster.launch(fresh)?;
    stage.until_whole()?;
    stage.take_gap();
    stage.finish()
}
