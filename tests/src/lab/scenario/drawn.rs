//! Drawn scenarios in which the cluster may lose its majority several times. The simulation (`tests/sim`) plays the
//! same scenarios.

#[path = "../../../sim/src/chance.rs"]
mod chance;
#[path = "../../../sim/src/scenario.rs"]
#[allow(unreachable_pub, reason = "the simulation exports this module")]
mod simulated;

use super::restart::shut_down;
use super::{Plan, ScenarioRun};
use crate::lab::load::ClientStates;
use simulated::Event;
pub(super) use simulated::{Mode, Scenario as Drawn};
use std::cmp::Reverse;
use std::io;
use std::time::{Duration, Instant};

/// Number of runs, unless the command line gives another.
pub(super) const RUNS: u64 = 20;
/// Number of seeds from which the worst ones are chosen.
const SEEDS: u64 = 500;

/// Time after the last event in which the cluster may still recover from a lost majority.
const REST: Duration = Duration::from_secs(20);

/// Load during a scenario: publishers and persistent sessions, half of them offline.
const CLIENTS: ClientStates = ClientStates {
    publishers: 10,
    rate: 10.0,
    sessions: 20,
    members: 0,
    live: 0,
    retained: 0,
    subscriptions: 0,
    wills: 0,
    ..ClientStates::DEFAULT
};

impl Drawn {
    /// Returns the scenario of a run: with the seed from the command line, or else with one of the worst seeds.
    pub(super) fn of_run(plan: &Plan, run: u64) -> Self {
        Self::new(seed_of(plan, run))
    }

    /// Returns the options of `RecoveryBalancer` in YAML.
    pub(super) fn recovery_options(&self) -> Option<String> {
        let mode = if self.recovery? == Mode::Safe { "safe" } else { "lossy" };
        let (usual, after_start) = (self.recovery_timeout_secs * 1_000, self.recovery_timeout_after_start_secs * 1_000);
        Some(format!("{{mode: {mode}, timeoutMillis: {usual}, timeoutAfterStartMillis: {after_start}}}"))
    }
}

/// Returns the seed of a run: from the command line, or else the one whose scenario takes the majority away most often.
/// The next run gets the next seed.
fn seed_of(plan: &Plan, run: u64) -> u64 {
    if let Some(first) = plan.drawn {
        return first + run;
    }
    let mut seeds: Vec<u64> = (1..=SEEDS).collect();
    seeds.sort_by_key(|seed| Reverse(Drawn::new(*seed).lost_majorities()));
    seeds[(run % SEEDS) as usize]
}

/// Event that ends another event.
#[derive(Clone, Copy, PartialEq)]
enum End {
    WakeUp(usize),
    Mend(usize, usize),
}

fn end(stage: &mut ScenarioRun<'_, '_>, end: End) -> io::Result<()> {
    stage.fault();
    match end {
        End::WakeUp(node) => stage.cluster.resume(node),
        End::Mend(a, b) => {
            stage.cluster.net().mend(a, b);
            Ok(())
        }
    }
}

/// Runs the clients until `until`, and carries out the ends that are due meanwhile.
fn play_until(stage: &mut ScenarioRun<'_, '_>, until: Instant, ends: &mut Vec<(Instant, End)>) -> io::Result<()> {
    while Instant::now() < until {
        stage.play(0.01)?;
        for (_, due) in ends.extract_if(.., |(at, _)| *at <= Instant::now()).collect::<Vec<_>>() {
            end(stage, due)?;
        }
    }
    Ok(())
}

/// Plays the scenario of the run's seed, and then starts all nodes again.
pub(super) fn play(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    let (seed, drawn) = (seed_of(stage.plan, stage.number), Drawn::of_run(stage.plan, stage.number));
    stage.note(format!("seed {seed}: {drawn}"));
    stage.load(CLIENTS)?;
    stage.quiet()?;
    let mut ends = Vec::new();
    for (pause, event) in &drawn.steps {
        play_until(stage, Instant::now() + *pause, &mut ends)?;
        stage.fault();
        match *event {
            Event::Crash(node) => {
                ends.retain(|(_, end)| *end != End::WakeUp(node));
                stage.cluster.kill(node)?;
            }
            Event::ShutDown(node) => {
                ends.retain(|(_, end)| *end != End::WakeUp(node));
                stage.cluster.resume(node)?;
                shut_down(stage, node)?;
            }
            Event::Start(node) => stage.cluster.launch(node)?,
            Event::Hang(node, time) => {
                stage.cluster.stop(node)?;
                ends.push((Instant::now() + time, End::WakeUp(node)));
            }
            Event::Recover(node) => {
                let (code, text) = stage.run_at(node, &["recover", "--yes"])?;
                stage.note(format!("hermod recover ended with {code:?}: {}", text.trim()));
            }
            Event::Cut(a, b, time) => {
                stage.cluster.net().cut(&[a], &[b]);
                ends.push((Instant::now() + time, End::Mend(a, b)));
            }
        }
    }
    play_until(stage, Instant::now() + REST, &mut ends)?;
    ends.into_iter().try_for_each(|(_, due)| end(stage, due))?;
    stage.fault();
    for node in (0..stage.cluster.len()).filter(|node| stage.cluster.pid(*node).is_none()).collect::<Vec<_>>() {
        stage.cluster.launch(node)?;
    }
    stage.until_whole()?;
    stage.finish()?;
    judge(stage, &drawn);
    Ok(())
}

/// Accepts lost and repeated messages if a recovery in mode `lossy` has reported at least as many.
fn judge(stage: &mut ScenarioRun<'_, '_>, drawn: &Drawn) {
    let events = (0..stage.cluster.len()).flat_map(|node| stage.cluster.events(node, "rangeRecovered"));
    let recovered: Vec<_> = events.collect();
    stage.note(format!("{} recoveries", recovered.len()));
    if drawn.recovery != Some(Mode::Lossy) {
        return;
    }
    let of_sessions = recovered.iter().filter(|event| event["store"] == "inbox");
    // Without a number, the recovery has reported an unknown loss.
    let reported =
        of_sessions.fold(0, |sum: u64, event| sum.saturating_add(event["lostAtMost"].as_u64().unwrap_or(u64::MAX)));
    let findings = &mut stage.run.findings;
    if findings.lost <= reported {
        (findings.lost, findings.silent, findings.qos2_duplicates) = (0, 0, 0);
    }
}
