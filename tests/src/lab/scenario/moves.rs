//! Scenarios in which the sessions of an existing cluster move from a single range to eight ones.

use super::ScenarioRun;
use super::restart::restart;
use crate::lab::Range;
use crate::lab::load::ClientStates;
use std::io;
use std::time::{Duration, Instant};

/// Time limit for each step of the move.
const STEP: Duration = Duration::from_secs(300);

/// Lets a node join a cluster that stores all sessions in one range, and waits until they have moved.
pub(super) fn to_eight_ranges(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(ClientStates::default())?;
    let fresh = stage.cluster.len();
    stage.cluster.launch(fresh)?;
    stage.quiet()?;
    arrive(stage, fresh)
}

/// Upgrades all nodes from an older release, one after another, and waits until the sessions have moved.
pub(super) fn after_upgrade(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(ClientStates { hasty: false, ..ClientStates::default() })?;
    stage.quiet()?;
    stage.cluster.change_program(stage.plan.program.clone());
    // With this balancer, the older release would have moved the sessions itself.
    stage.cluster.allow_move_of_sessions();
    for node in 0..stage.cluster.len() {
        let has_parts = |node| stage.cluster.ranges(node).is_ok_and(|ranges| ranges.iter().any(Range::is_part));
        if (0..stage.cluster.len()).any(has_parts) {
            return Err(io::Error::other(format!(
                "the sessions move although node {} has the older release",
                node + 1
            )));
        }
        restart(stage, node, |_| Ok(()))?;
    }
    arrive(stage, 0)
}

/// Waits until a node reports that the sessions are in eight ranges, and ends the run.
fn arrive(stage: &mut ScenarioRun<'_, '_>, node: usize) -> io::Result<()> {
    let began = Instant::now();
    until_status(stage, node, "inbox: 8 of 8 ranges serve")?;
    stage.note(format!("the sessions arrived {:.1} s later", began.elapsed().as_secs_f64()));
    stage.until_served()?;
    stage.play(2.0)?;
    stage.take_gap();
    stage.finish()
}

/// Waits until `hermod status` at a node says `wanted`.
fn until_status(stage: &mut ScenarioRun<'_, '_>, node: usize, wanted: &str) -> io::Result<()> {
    let began = Instant::now();
    loop {
        let (_, status) = stage.run_at(node, &["status"])?;
        if status.contains(wanted) {
            return Ok(());
        }
        if began.elapsed() > STEP {
            return Err(io::Error::other(format!("`{wanted}` is missing in the status after {STEP:?}:\n{status}")));
        }
        stage.play(0.5)?;
    }
}
