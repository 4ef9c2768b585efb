//! Regions in a run. The cluster moves to three new nodes of another region, which stays the active one.

use super::access;
use super::disasters::end_rollback;
use super::groups::{self, Group};
use super::site::{Site, TIMEOUT};
use super::tenants::ask;
use crate::lab::checker::Loss;
use crate::lab::findings::Breach;
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use std::{fs, io};

const NODES: usize = 3;
/// Default time after which `RecoveryBalancer` acts.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
const IS_ACTIVE: &str = "is the active region already";

/// Starts a standby region, and waits until it has caught up. Returns the old nodes, or `None` if hosts are lacking.
fn add_standby(site: &mut Site<'_>) -> io::Result<Option<Vec<usize>>> {
    if site.unused_hosts().len() < NODES {
        return Ok(None);
    }
    let (old, active) = (site.members.clone(), site.region);
    site.until_healthy()?;
    site.insist(&["region", "switch", active])?;
    site.region = if active == "east" { "west" } else { "east" };
    site.add(NODES)?;
    site.until(TIMEOUT, |site| {
        let (_, output) = site.run(&["region"])?;
        Ok((!has_caught_up(&output)).then(|| format!("the standby region does not catch up: {output}")))
    })?;
    if !site.step.is("max-lag", "off") {
        site.insist(&["region", "max-lag", site.step.get("max-lag")])?;
    }
    Ok(Some(old))
}

/// Switches to another region, and gives up the old one.
pub(super) fn switch(site: &mut Site<'_>) -> io::Result<()> {
    let Some(old) = add_standby(site)? else { return Ok(()) };
    if site.step.is("during", "split") {
        site.without_fault(|site| switch_during_split(site, &old))?;
    }
    if site.step.is("during", "outage") {
        for is_standby_ahead in [true, false] {
            site.without_fault(|site| outlast_outage(site, &old, is_standby_ahead))?;
        }
    }
    site.load.fault();
    site.carry_out_as("switch", &["region", "switch", site.region], &[])?;
    site.carry_out_as("max-lag", &["region", "max-lag", "off"], &[])?;
    remove(site, &old)?;
    // The old nodes have sent their clients away, at the latest when they stopped.
    site.load.defer_wills();
    Ok(())
}

/// Requires that a switch also waits for the ranges to which the sessions are moving.
fn switch_during_split(site: &mut Site<'_>, old: &[usize]) -> io::Result<()> {
    begin_split(site)?;
    site.load.fault();
    site.insist(&["region", "switch", site.region])?;
    match old.iter().find(|node| site.cluster.leads(**node, "inbox")) {
        Some(node) => Err(io::Error::other(format!("the switch is done, but host {} still leads sessions", node + 1))),
        None => Ok(()),
    }
}

/// Cuts the standby off and stops the active region, whose most outdated node then returns first. Nobody promotes the
/// standby, so nothing may be lost. `is_standby_ahead` decides which of the two has the longer log.
fn outlast_outage(site: &mut Site<'_>, old: &[usize], is_standby_ahead: bool) -> io::Result<()> {
    const PAUSE: Duration = Duration::from_secs(4);
    let standby: Vec<_> = site.members.iter().copied().filter(|node| !old.contains(node)).collect();
    let (first, others) = old.split_at(1);
    for is_cut in [!is_standby_ahead, is_standby_ahead] {
        if is_cut {
            site.note("  the link between the regions is cut");
            site.load.fault();
            site.cluster.net().cut(old, &standby);
        } else {
            site.kill(first)?;
        }
        site.pass(PAUSE)?;
    }
    site.kill(others)?;
    site.until_dead(old.len())?;
    site.pass(RECOVERY_TIMEOUT)?;
    old.iter().for_each(|one| standby.iter().for_each(|other| site.cluster.net().mend(*one, *other)));
    site.take_back(first)?;
    site.pass(RECOVERY_TIMEOUT + 2 * PAUSE)?;
    site.take_back(others)?;
    site.until_healthy()
}

/// Loses the active region or the link to it, and promotes the standby. The old nodes may return as a standby.
pub(super) fn promote(site: &mut Site<'_>) -> io::Result<()> {
    let Some(old) = add_standby(site)? else { return Ok(()) };
    site.without_fault(|site| {
        if site.step.is("during", "split") {
            begin_split(site)?;
        }
        site.pass(Duration::from_secs(3))?;
        let group = if site.step.is("during", "handover") { begin_handover(site, &old)? } else { None };
        lose(site, &old)?;
        let loss = take_over(site, &old)?;
        access::roll_back(site, &loss.sessions)?;
        end_rollback(site, loss, "the standby region is promoted")?;
        let marker = format!("promoted/{}", site.fresh_name());
        ask(
            site,
            "POST /api/v1/publish".to_owned(),
            json!({"topic": marker, "payload": "x", "qos": 1, "retain": true}),
        )?;
        site.load.isolate(&[]);
        if site.step.is("old", "gone") {
            site.kill(&old)?;
        }
        site.unreachable.clear();
        old.iter().for_each(|one| site.members.iter().for_each(|other| site.cluster.net().mend(*one, *other)));
        if site.step.is("old", "returns") {
            site.take_back(&old)?;
        }
        if let Some(group) = group {
            // The step keeps the worker offline, which raises an alarm after a slow promotion.
            site.until_healthy_but(&["from the other members"])?;
            groups::collect_left(site, group)?;
        }
        site.until_healthy()?;
        site.require(Breach::Lost, Duration::from_secs(2), |site| {
            let page = ask(site, format!("GET /api/v1/retained?filter={marker}"), Value::Null)?;
            Ok(page["messages"][0]
                .is_null()
                .then(|| "the promotion is undone: a later retained message is gone".to_owned()))
        })
    })?;
    remove(site, &old)
}

/// Has the sessions split by their size, and returns at a random moment of their move.
fn begin_split(site: &mut Site<'_>) -> io::Result<()> {
    site.insist(&["balancer", "set", "RangeSplitBalancer", "fromBytes=1", "--store", "inbox"])?;
    site.until(TIMEOUT, |site| Ok((!site.cluster.is_spread()).then(|| "the split does not begin".to_owned())))?;
    let delay = Duration::from_millis(site.random.below(8_000));
    site.pass(delay)
}

/// Has the sessions split, and lets jobs move between two ranges of which only one reaches the standby.
fn begin_handover(site: &mut Site<'_>, old: &[usize]) -> io::Result<Option<Group>> {
    begin_split(site)?;
    site.until(TIMEOUT, |site| {
        let (_, status) = site.run(&["status"])?;
        let is_spread = status.contains("8 of 8 ranges serve") && !status.contains("spreading");
        Ok((!is_spread || !has_caught_up(&status)).then(|| format!("the standby lacks the new ranges: {status}")))
    })?;
    site.until_healthy()?;
    groups::pass_on_unreplicated(site, old)
}

fn has_caught_up(output: &str) -> bool {
    output.contains(&format!("standby, {NODES} nodes, 0."))
}

fn lose(site: &mut Site<'_>, old: &[usize]) -> io::Result<()> {
    site.load.fault();
    site.load.begin_rollback();
    if site.step.is("loss", "killed") {
        return site.kill(old);
    }
    if site.step.is("loss", "cut-in-switch") {
        ask(site, format!("POST /api/v1/regions/{}/switch", site.region), Value::Null)?;
    }
    site.note("  the link between the regions is cut");
    site.give_up(old);
    site.cluster.net().cut(old, &site.members);
    site.unreachable = old.to_vec();
    Ok(())
}

/// Promotes the standby, and returns the loss that the command has announced.
fn take_over(site: &mut Site<'_>, old: &[usize]) -> io::Result<Loss> {
    site.until_dead(old.len())?;
    let (mut stated, mut has_switched) = (None, false);
    site.until(Duration::from_secs(30), |site| {
        let (_, output) = site.run(&["region", "promote", site.region, "--dry-run", "--json"])?;
        stated = serde_json::from_str::<Value>(&output).ok().and_then(|it| it["completeBeforeMillis"].as_u64());
        has_switched = site.step.is("loss", "cut-in-switch") && output.contains(IS_ACTIVE);
        Ok((stated.is_none() && !has_switched)
            .then(|| format!("`hermod region promote` states no recovery point: {output}")))
    })?;
    if has_switched {
        // The votes had moved before the cut, so nothing may be lost.
        site.insist(&["region", "max-lag", "off"])?;
        site.load.defer_wills();
        return Ok(Loss::default());
    }
    let (is_cut, is_limited) = (!site.step.is("loss", "killed"), !site.step.is("max-lag", "off"));
    if is_cut && !is_limited {
        // P5 lets both regions serve, so the operator moves the clients first.
        site.load.direct_to(&site.members);
        site.pass(Duration::from_secs(3))?;
        site.load.break_connections();
    }
    let before = site.load.now();
    let promote = ["region", "promote", site.region, "--yes"];
    if site.step.is("during", "partition") {
        promote_without_source(site)?;
        site.insist_unless(&promote, &[IS_ACTIVE])?;
    } else if site.attempt(&promote)?.is_empty() || site.step.is("how", "cut-off-and-lost") {
        // A node that was promoted alone takes the promotion with it when it loses its disk.
        site.insist_unless(&promote, &[IS_ACTIVE])?;
    }
    // The promotion also defers the wills of clients whose CONNECT it has completed.
    site.load.defer_wills();
    // With `max-lag`, the old region may serve while the command waits, but not afterwards.
    site.load.isolate(old);
    let until = if is_cut && is_limited { site.load.now() } else { before };
    Ok(Loss::of_period(site.load.time_of(stated.unwrap_or(0))..until))
}

/// Begins the promotion, and cuts off the first node that copies a range. It may complete the promotion alone and serve
/// clients, while the operator keeps repeating the request at another node.
fn promote_without_source(site: &mut Site<'_>) -> io::Result<()> {
    const CUT: Duration = Duration::from_secs(20);
    let copies = |site: &Site<'_>, node: usize| {
        fs::read_to_string(site.cluster.log(node)).map_or(0, |log| log.matches("rangeRecovered").count())
    };
    let before: Vec<_> = site.members.iter().map(|node| (*node, copies(site, *node))).collect();
    ask(site, format!("POST /api/v1/regions/{}/promotion", site.region), Value::Null)?;
    let start = Instant::now();
    let source = loop {
        match before.iter().find(|(node, count)| copies(site, *node) > *count) {
            Some((node, _)) => break *node,
            None if start.elapsed() > TIMEOUT => return Err(io::Error::other("no node copies a range")),
            None => site.load.play(Duration::from_millis(2))?,
        };
    };
    let others: Vec<_> = site.members.iter().copied().filter(|node| *node != source).collect();
    site.cluster.net().cut(&[source], &others);
    site.load.fault();
    site.note(format!("  host {} copies a range, and is cut off", source + 1));
    let command = site.cluster.command_as("promote", others[0], &["region", "promote", site.region, "--yes"])?;
    site.pass(CUT)?;
    others.iter().for_each(|other| site.cluster.net().mend(source, *other));
    site.load.fault();
    site.outcome(command).map(drop)
}

/// Stops and evicts the nodes of a standby region.
fn remove(site: &mut Site<'_>, nodes: &[usize]) -> io::Result<()> {
    site.stop(
        &nodes
            .iter()
            .copied()
            .filter(|node| site.cluster.runs(*node) || site.victim() == Some(*node))
            .collect::<Vec<_>>(),
    )?;
    site.give_up(nodes);
    site.until_served("only a standby region was stopped")?;
    let names: Vec<String> = nodes.iter().map(|node| site.names[*node].clone()).collect();
    site.load.direct_to(&site.members);
    names.iter().try_for_each(|name| site.insist_unless(&["evict", name], &["no node has the name"]))
}
