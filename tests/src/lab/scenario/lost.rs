//! Scenarios in which a majority of the nodes is lost for good. If the sessions are spread over eight ranges, two of
//! the three nodes of the first range are lost instead, and with them the majority of some other ranges.

use super::{Run, ScenarioRun, WHOLE};
use crate::lab::load::ClientStates;
use crate::lab::{Range, STORES};
use crate::wait_until;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Seconds after which `RecoveryBalancer` would have acted with its default options.
const UNATTENDED: f64 = 18.0;
/// Maximum time from the first acknowledgments after a recovery until all stores are recovered.
const LAST_STORE: Duration = Duration::from_secs(5);
/// Time by which each run interrupts the recovery later than the previous run.
const STEP: Duration = Duration::from_millis(20);

/// Load for scenarios in which messages may be lost: publishers and persistent sessions only, half of them offline.
const RECEIVERS: ClientStates = ClientStates {
    publishers: 10,
    sessions: 20,
    members: 0,
    live: 0,
    retained: 0,
    subscriptions: 0,
    wills: 0,
    ..ClientStates::DEFAULT
};

/// Runs clients until all their messages are delivered, so that all nodes have everything that was acknowledged.
fn settle(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(ClientStates::default())?;
    stage.play(3.0)?;
    stage.finish()?;
    match stage.run.findings.violations() {
        0 => Ok(()),
        _ => Err(io::Error::other("the checker found violations before any node was killed")),
    }
}

/// Chooses a number of nodes that survive, and returns them and the other nodes.
fn choose(stage: &mut ScenarioRun<'_, '_>, survivors: usize) -> (Vec<usize>, Vec<usize>) {
    let nodes = stage.cluster.len();
    let first = stage.random.below(nodes as u64) as usize;
    let mut order: Vec<usize> = (0..nodes).map(|step| (first + step) % nodes).collect();
    let lost = if stage.cluster.is_spread() {
        let is_first = |range: &Range| range.id.starts_with("8@");
        order.sort_by_key(|node| !stage.cluster.ranges(*node).is_ok_and(|ranges| ranges.iter().any(is_first)));
        order.drain(1..3).collect()
    } else {
        order.split_off(survivors)
    };
    stage.note(format!("survivors {:?}", order.iter().map(|node| node + 1).collect::<Vec<_>>()));
    (order, lost)
}

fn kill(stage: &mut ScenarioRun<'_, '_>, nodes: &[usize]) -> io::Result<Instant> {
    nodes.iter().try_for_each(|node| stage.cluster.kill(*node))?;
    Ok(Instant::now())
}

/// Waits for the recoveries, and returns each range's latest event from the nodes' logs, without the `earlier` ones.
fn recoveries(stage: &ScenarioRun<'_, '_>, nodes: &[usize], earlier: &[Value]) -> io::Result<Vec<Value>> {
    let range = |event: &Value| {
        let number = event["before"].as_str().and_then(|range| range.split('@').next());
        (event["store"].to_string(), number.map(str::to_owned))
    };
    let needed: &[&str] = if stage.cluster.is_spread() { &["inbox"] } else { &STORES };
    let mut last = BTreeMap::new();
    // Each store recovers at a moment of its own, and publishers don't need all of them.
    wait_until(&format!("the logs contain a new recovery of each of the stores {needed:?}"), LAST_STORE, || {
        let new = told(stage, nodes).into_iter().filter(|event| !earlier.contains(event));
        last = new.map(|event| (range(&event), event)).collect();
        Ok(needed.iter().all(|store| last.values().any(|event: &Value| event["store"] == *store)))
    })?;
    Ok(last.into_values().collect())
}

/// Returns all recovery events from the logs of the given nodes.
fn told(stage: &ScenarioRun<'_, '_>, nodes: &[usize]) -> Vec<Value> {
    nodes.iter().flat_map(|node| stage.cluster.events(*node, "rangeRecovered")).collect()
}

/// Starts the lost nodes again. They get new replicas, and keep their old ones in archives on their disks. Returns for
/// each range the largest number of writes that only an archived replica has.
fn come_back(
    stage: &mut ScenarioRun<'_, '_>,
    lost: &[usize],
    at_once: bool,
    recovered: &[Value],
) -> io::Result<Vec<u64>> {
    stage.fault();
    for node in lost {
        stage.cluster.launch(*node)?;
        // Ranges that have lost only one voter keep it for some minutes, so they are whole only with all nodes.
        if !at_once && !stage.cluster.is_spread() {
            stage.until_whole()?;
            stage.fault();
        }
    }
    stage.until_whole()?;
    let mut own = Vec::new();
    for event in recovered {
        let mut most = 0;
        for node in lost {
            let archives = stage.cluster.json(*node, "/recovery/archives")?;
            let archives = archives["archives"].as_array().cloned().unwrap_or_default();
            let found = archives.iter().find(|archive| archive["range"] == event["before"]);
            let Some(found) = found else {
                let (node, store, before) = (node + 1, &event["store"], &event["before"]);
                return Err(io::Error::other(format!("node {node} has no archive of store {store}, range {before}")));
            };
            most = most.max(found["ownWrites"].as_u64().unwrap_or(u64::MAX));
        }
        own.push(most);
    }
    Ok(own)
}

/// Checks that the stores lost no more writes than their recovery reports state. If so, lost and repeated messages are
/// no violations, because the missing writes explain them.
fn judge(stage: &mut ScenarioRun<'_, '_>, recovered: &[Value], own: &[u64]) {
    let bound = |event: &Value| event["lostAtMost"].as_u64();
    for (event, own) in recovered.iter().zip(own) {
        let (store, bound) = (event["store"].as_str().unwrap_or_default(), bound(event));
        stage.run.notes.push(format!("store {store}: {own} writes lost, {bound:?} at most by its report"));
        if bound.is_none_or(|bound| *own > bound) {
            stage.run.broken = Some(format!("store {store} lost {own} writes, but its report says at most {bound:?}"));
        }
    }
    let inbox = recovered.iter().filter(|event| event["store"] == "inbox").filter_map(bound).sum();
    let Run { findings, notes, .. } = &mut stage.run;
    notes.push(format!("{} deliveries lost, {} repeated", findings.lost, findings.qos2_duplicates));
    if findings.lost <= inbox {
        (findings.lost, findings.silent, findings.qos2_duplicates) = (0, 0, 0);
    }
}

/// Kills two of three nodes. The third continues alone, and then the killed nodes come back. Nothing is in transit when
/// the nodes are killed, so the survivor has everything that was acknowledged.
pub(super) fn majority(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    settle(stage)?;
    let (survivors, lost) = choose(stage, 1);
    let before = told(stage, &survivors);
    let died = kill(stage, &lost)?;
    stage.load(ClientStates::default())?;
    stage.until_served()?;
    let served = died.elapsed();
    stage.play(2.0)?;
    let recovered = recoveries(stage, &survivors, &before)?;
    let own = come_back(stage, &lost, stage.number.is_multiple_of(2), &recovered)?;
    if own.iter().any(|writes| *writes > 0) {
        stage.run.broken = Some(format!("the nodes that came back had {own:?} writes that the survivor lacked"));
    }
    stage.run.healed = Some(served);
    stage.finish()
}

/// Suspends one of three nodes while the other two go on, and then kills these two. The survivor lacks their last
/// writes.
pub(super) fn held_back(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(RECEIVERS)?;
    let (survivors, lost) = choose(stage, 1);
    let before = told(stage, &survivors);
    stage.quiet()?;
    stage.cluster.stop(survivors[0])?;
    let seconds = stage.seconds(2.0);
    stage.play(seconds)?;
    let died = kill(stage, &lost)?;
    stage.cluster.resume(survivors[0])?;
    stage.fault();
    stage.until_served()?;
    let served = died.elapsed();
    let recovered = recoveries(stage, &survivors, &before)?;
    let (_, reports) = stage.run_at(survivors[0], &["recover", "--report", "--json"])?;
    let reports: Value = serde_json::from_str(&reports)?;
    let reports = reports["recoveries"].as_array().cloned().unwrap_or_default();
    let named =
        reports.iter().filter(|report| report["store"] == "inbox").filter_map(|report| report["sessions"].as_array());
    let away =
        |names: &Vec<Value>| names.iter().filter_map(Value::as_str).filter(|name| name.contains("-away-")).count();
    let named = named.map(away).max().unwrap_or(0);
    // Each of eight ranges has only a few of these sessions, or none.
    if named < RECEIVERS.sessions / 2 && !stage.cluster.is_spread() {
        stage.run.broken = Some(format!("the recovery report names only {named} of the sessions that were offline"));
    }
    let own = come_back(stage, &lost, true, &recovered)?;
    stage.run.healed = Some(served);
    stage.finish()?;
    judge(stage, &recovered, &own);
    Ok(())
}

/// Kills two of three nodes for good, and starts two empty ones instead.
pub(super) fn replaced(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    settle(stage)?;
    let (_, lost) = choose(stage, 1);
    let died = kill(stage, &lost)?;
    for fresh in stage.cluster.len()..stage.cluster.len() + lost.len() {
        stage.cluster.launch(fresh)?;
    }
    stage.load(ClientStates::default())?;
    stage.until_served()?;
    stage.until_whole()?;
    stage.run.healed = Some(died.elapsed());
    stage.finish()
}

/// Kills two of three nodes without `RecoveryBalancer`. The survivor must name `hermod recover` as the remedy, and that
/// command must restore the service.
pub(super) fn by_hand(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    settle(stage)?;
    let (survivors, lost) = choose(stage, 1);
    let survivor = survivors[0];
    let before = told(stage, &survivors);
    kill(stage, &lost)?;
    let mut wrong = Vec::new();
    let (code, text) = stage.run_at(survivor, &["recover", "--dry-run"])?;
    if code != Some(2) || !text.contains("its majority is lost") {
        wrong.push(format!("right after the kill, hermod recover --dry-run ended with {code:?}: {text}"));
    }
    sleep(Duration::from_secs_f64(stage.seconds(UNATTENDED)));
    if told(stage, &survivors) != before {
        wrong.push("the survivor recovered without an operator".to_owned());
    }
    let (ready, why) = stage.cluster.get(survivor, "/ready")?;
    // A node stays ready while only some of eight ranges are lost.
    let is_partial = stage.cluster.is_spread() && ready == 200 && why.contains(" of 8 ranges serve");
    if !is_partial && (ready != 503 || !why.contains("hermod recover")) {
        wrong.push(format!("/ready answered {ready}: {why}"));
    }
    let (code, text) = stage.run_at(survivor, &["status"])?;
    if code != Some(2) || !text.contains("hermod recover") {
        wrong.push(format!("hermod status ended with {code:?}: {text}"));
    }
    let start = Instant::now();
    // Each node recovers the ranges of which it has the longest log, and ends with 2 if others may be left.
    for node in &survivors {
        let (code, text) = stage.run_at(*node, &["recover", "--yes"])?;
        if code != Some(0) && (code != Some(2) || survivors.len() == 1) {
            wrong.push(format!("hermod recover ended with {code:?}: {text}"));
        }
    }
    stage.load(ClientStates::default())?;
    stage.until_served()?;
    let served = start.elapsed();
    let recovered = recoveries(stage, &survivors, &before)?;
    come_back(stage, &lost, true, &recovered)?;
    stage.run.healed = Some(served);
    stage.finish()?;
    if !wrong.is_empty() {
        stage.run.broken = Some(wrong.join("\n"));
    }
    Ok(())
}

/// Kills three of five nodes. One of the two survivors lacks the last writes, so the other one must recover the Raft
/// groups.
pub(super) fn of_five(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(RECEIVERS)?;
    let (survivors, lost) = choose(stage, 2);
    let before = told(stage, &survivors);
    stage.quiet()?;
    stage.cluster.stop(survivors[0])?;
    stage.play(1.0)?;
    let died = kill(stage, &lost)?;
    stage.cluster.resume(survivors[0])?;
    stage.fault();
    stage.until_served()?;
    let served = died.elapsed();
    let recovered = recoveries(stage, &survivors, &before)?;
    for event in &recovered {
        let position = |of: &Value| (of["lastTerm"].as_u64(), of["lastIndex"].as_u64());
        let others = event["others"].as_array().map(Vec::as_slice).unwrap_or_default();
        let ahead = others.iter().find(|other| other["answered"] == true && position(other) > position(event));
        if let Some(ahead) = ahead {
            stage.run.broken =
                Some(format!("the recovery used a replica that was behind another one: {event}, {ahead}"));
        }
    }
    // The survivor that was behind receives the missing writes.
    if !stage.cluster.is_spread() {
        stage.until_whole()?;
    }
    let own = come_back(stage, &lost, true, &recovered)?;
    stage.run.healed = Some(served);
    stage.finish()?;
    judge(stage, &recovered, &own);
    Ok(())
}

/// Kills the last of three nodes while it recovers without its majority. Each run kills it a little later.
pub(super) fn again(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    settle(stage)?;
    let (survivors, lost) = choose(stage, 1);
    let survivor = survivors[0];
    let begun = |stage: &ScenarioRun<'_, '_>| {
        let log = std::fs::read_to_string(stage.cluster.log(survivor)).unwrap_or_default();
        log.matches("recovers without its majority").count()
    };
    let before = begun(stage);
    kill(stage, &lost)?;
    wait_until("the last node recovers", WHOLE, || Ok(begun(stage) > before))?;
    sleep(STEP * stage.number as u32);
    stage.note(format!("killed {} ms after its recovery began", (STEP * stage.number as u32).as_millis()));
    let killed = kill(stage, &[survivor])?;
    stage.cluster.launch(survivor)?;
    stage.load(ClientStates::default())?;
    stage.until_served()?;
    let served = killed.elapsed();
    stage.fault();
    for node in lost {
        stage.cluster.launch(node)?;
    }
    stage.until_whole()?;
    stage.run.healed = Some(served);
    stage.finish()
}
