//! Interrupts a busy node a few times, and checks that no acknowledged message is lost. `make durability` and
//! `make powercut` run the same scenarios of the fault laboratory more often.

use hermod_tests::lab::{Net, Plan, ScenarioRunner, scenario};
use hermod_tests::{hermod, raise_file_limit};
use std::io;
use std::path::Path;
use std::time::Duration;
use tempfile::TempDir;

fn play(name: &str) -> io::Result<()> {
    let _ = raise_file_limit();
    let (net, scratch) = (Net::loopback(1), TempDir::new()?);
    let plan = Plan {
        program: hermod()?,
        runs: Some(2),
        seconds: None,
        drawn: None,
        seed: 1,
        released: None,
        keep: Path::new(env!("CARGO_TARGET_TMPDIR")).join("lab"),
        timeout: Duration::from_secs(120),
        arguments: Vec::new(),
        fresh: false,
        nodes: None,
        spreads_sessions: false,
    };
    let runner = ScenarioRunner::new(&net, scratch.path(), plan);
    let scenario = scenario(name).ok_or_else(|| io::Error::other("no such scenario"))?;
    if let Some(why) = runner.lacks(scenario) {
        skipped::because(why);
        return Ok(());
    }
    for run in runner.play(scenario, |_, _| {})? {
        assert!(run.is_clean(), "{:?}\n{}logs: {:?}", run.broken, run.findings, run.kept);
        assert!(run.findings.acknowledged > 0);
    }
    Ok(())
}

#[test]
fn nothing_acknowledged_is_lost_when_the_process_is_killed() -> io::Result<()> {
    play("kill-one")
}

#[test]
fn nothing_acknowledged_is_lost_when_the_power_fails() -> io::Result<()> {
    play("power-cut-one")
}

#[test]
fn broken_connections_lose_and_double_nothing() -> io::Result<()> {
    play("broken-connections")
}
