//! Simulates clusters with random faults, each from another seed. `make clusters` runs these tests, and `make sim`
//! simulates many more clusters.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a failure here is the finding")]

use hermod_sim::scenario::Scenario;
use hermod_sim::{Kind, Plan, Report, run};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

const PLAIN: Plan = Plan { seed: 0, mutant: None, kind: Kind::Faults, aloud: false };

/// Simulates a cluster for each seed, two at a time, until `look` returns something for one of them.
fn simulate<T: Send>(
    seeds: impl Iterator<Item = u64> + Send,
    plan: Plan,
    look: impl Fn(&Report) -> Option<T> + Sync,
) -> Vec<T> {
    let (seeds, found) = (Mutex::new(seeds), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while found.lock().unwrap().is_empty() {
                    let Some(seed) = seeds.lock().unwrap().next() else { return };
                    let found_one = look(&run(Plan { seed, ..plan }));
                    found.lock().unwrap().extend(found_one);
                }
            });
        }
    });
    found.into_inner().unwrap()
}

fn findings(report: &Report) -> Option<String> {
    let all: Vec<String> = report.findings.iter().map(ToString::to_string).collect();
    (!all.is_empty()).then(|| format!("seed {}: {}", report.seed, all.join("\n  ")))
}

#[test]
fn clusters_under_faults_lose_nothing() {
    let found = simulate(1..=15, PLAIN, |report| {
        // A simulation in which hardly anything happens proves nothing.
        let idle = report.findings.is_empty() && (report.acked < 50 || report.delivered < 100 || report.faults < 3);
        findings(report).or(idle.then(|| format!("seed {}: hardly anything happened", report.seed)))
    });
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn clusters_that_lose_their_majority_recover_without_loss_unless_that_is_accepted() {
    let recoveries = AtomicUsize::new(0);
    let found = simulate(short_recoveries().take(10), Plan { kind: Kind::Recovery, ..PLAIN }, |report| {
        recoveries.fetch_add(report.recoveries, Ordering::Relaxed);
        findings(report)
    });
    assert!(found.is_empty(), "{}", found.join("\n"));
    assert!(recoveries.into_inner() > 0, "no cluster has recovered from a lost majority");
}

/// Returns the seeds of scenarios that last for a minute at most, and in which the majority is away for long enough for
/// a recovery.
fn short_recoveries() -> impl Iterator<Item = u64> {
    (1..).filter(|seed| {
        let scenario = Scenario::new(*seed);
        let length: Duration = scenario.steps.iter().map(|(pause, _)| *pause).sum();
        length <= Duration::from_secs(60) && scenario.lost_majorities() > 0
    })
}

#[test]
fn clusters_that_become_one_under_faults_lose_nothing() {
    let found = simulate(1..=5, Plan { kind: Kind::Merge, ..PLAIN }, findings);
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn clusters_that_spread_their_sessions_under_faults_lose_nothing() {
    // The faults begin while nodes join, while the sessions are copied, while the single range is frozen, and
    // after its leader has hung.
    let onsets = [2, 1, 9, 18].into_iter();
    let found = simulate(onsets, Plan { kind: Kind::Ranges, ..PLAIN }, findings);
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn a_promotion_lasts_and_keeps_its_word_whenever_the_old_region_returns() {
    let promoted = AtomicUsize::new(0);
    let found = simulate(1..=11, Plan { kind: Kind::Promotion, ..PLAIN }, |report| {
        promoted.fetch_add(report.recoveries, Ordering::Relaxed);
        findings(report)
    });
    assert!(found.is_empty(), "{}", found.join("\n"));
    assert!(promoted.into_inner() >= 10, "too few ranges were promoted");
}

#[test]
fn the_same_seed_tells_the_same_story() {
    let differs = simulate(1..=3, PLAIN, |report| {
        let again = run(Plan { seed: report.seed, ..PLAIN });
        let at = report.told.iter().zip(&again.told).position(|(a, b)| a != b);
        let line = at.map(|at| format!("seed {}: {} | {}", report.seed, report.told[at], again.told[at]));
        (again.hash != report.hash).then(|| line.unwrap_or_default())
    });
    assert_eq!(differs, Vec::<String>::new());
}
