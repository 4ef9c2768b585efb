//! Regions in a long run. The cluster moves to three new nodes of another region, which stays the active one.

use super::actions::end_rollback;
use super::site::{Site, TIMEOUT};
use serde_json::Value;
use std::io;
use std::time::Duration;

const NODES: usize = 3;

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
        let has_caught_up = output.contains(&format!("standby, {NODES} nodes, 0."));
        Ok((!has_caught_up).then(|| format!("the standby region does not catch up: {output}")))
    })?;
    Ok(Some(old))
}

/// Switches to another region, and gives up the old one.
pub(super) fn switch(site: &mut Site<'_>) -> io::Result<()> {
    let Some(old) = add_standby(site)? else { return Ok(()) };
    site.load.fault();
    site.insist(&["region", "switch", site.region])?;
    remove(site, &old)
}

/// Loses the active region, and promotes the standby. In every second case, the old nodes return as a standby.
pub(super) fn promote(site: &mut Site<'_>) -> io::Result<()> {
    let Some(old) = add_standby(site)? else { return Ok(()) };
    site.holds_fault = true;
    site.end_fault()?;
    site.until_healthy()?;
    site.pass(Duration::from_secs(3))?;
    site.note(format!("  the region of hosts {:?} is lost", old.iter().map(|node| node + 1).collect::<Vec<_>>()));
    site.load.fault();
    old.iter().try_for_each(|node| site.cluster.kill(*node))?;
    let mut stated = None;
    site.until(TIMEOUT, |site| {
        let (_, output) = site.run(&["region", "promote", site.region, "--dry-run", "--json"])?;
        stated = serde_json::from_str::<Value>(&output).ok().and_then(|it| it["completeBeforeMillis"].as_f64());
        Ok(stated.is_none().then(|| format!("`hermod region promote` states no moment: {output}")))
    })?;
    site.load.begin_rollback(((stated.unwrap_or(0.0) / 1e3 - site.load.began()) * 1e9) as u64);
    site.insist(&["region", "promote", site.region, "--yes"])?;
    let returns = site.random.below(2) == 0;
    if returns {
        old.iter().try_for_each(|node| site.launch(*node))?;
        site.insist(&["status"])?;
    }
    end_rollback(site, "the standby region is promoted")?;
    remove(site, &old)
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
    site.load.excuse_wills();
    let names: Vec<String> = nodes.iter().map(|node| site.names[*node].clone()).collect();
    names.iter().try_for_each(|name| site.insist(&["evict", name]))
}
