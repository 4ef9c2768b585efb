//! Actions of the operator in a run. Each follows the manual, and fails if the cluster does not keep its word.

use super::site::{Site, TIMEOUT};
use super::{bridge, regions, streams, tenants};
use serde_json::Value;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

/// Action that a step of a run can draw.
pub(super) struct Action {
    pub(super) name: &'static str,
    pub(super) play: fn(&mut Site<'_>) -> io::Result<()>,
}

/// All actions. One that is listed twice is drawn twice as often.
pub(super) const ACTIONS: &[Action] = &[
    Action { name: "add nodes", play: add_nodes },
    Action { name: "add nodes", play: add_nodes },
    Action { name: "drain and remove nodes", play: remove_nodes },
    Action { name: "replace disks", play: replace_disks },
    Action { name: "rolling restart", play: restart },
    Action { name: "rebalance", play: rebalance },
    Action { name: "backup", play: back_up },
    Action { name: "restore sessions", play: restore_sessions },
    Action { name: "restore the cluster", play: restore_cluster },
    Action { name: "lose the majority and recover", play: recover },
    Action { name: "wait", play: wait },
    Action { name: "move the group of a stream", play: streams::seek },
    Action { name: "export, delete and restore a tenant", play: tenants::export_delete_restore },
    Action { name: "switch to another region", play: regions::switch },
    Action { name: "lose the region and promote the standby", play: regions::promote },
    Action { name: "queue messages for a bridge", play: bridge::queue_messages },
];

/// Actions of a short run. The last five take too long for it.
pub(super) const SHORT_ACTIONS: &[Action] = ACTIONS.split_at(ACTIONS.len() - 5).0;

/// Smallest and largest number of nodes that the operator wants.
const NODES: (usize, usize) = (3, 6);

fn wait(site: &mut Site<'_>) -> io::Result<()> {
    let seconds = 1 + site.random.below(15);
    site.pass(Duration::from_secs(seconds))
}

fn add_nodes(site: &mut Site<'_>) -> io::Result<()> {
    let count = 1 + site.random.below(2) as usize;
    site.add(count.min(NODES.1.saturating_sub(site.members.len())))?;
    site.until_ready()?;
    // The cluster begins to move sessions by itself after ten seconds.
    let seconds = site.random.below(2) * 12;
    site.pass(Duration::from_secs(seconds))
}

/// Drains one or two nodes, and stops them together, as a smaller number of pods does.
fn remove_nodes(site: &mut Site<'_>) -> io::Result<()> {
    let count = (1 + site.random.below(2) as usize).min(site.members.len().saturating_sub(NODES.0));
    let nodes = site.draw_members(count);
    if nodes.is_empty() {
        return Ok(());
    }
    let names: Vec<String> = nodes.iter().map(|node| site.names[*node].clone()).collect();
    for command in ["drain", "can-stop"] {
        names.iter().try_for_each(|name| site.insist(&[command, name]))?;
    }
    site.stop(&nodes)?;
    site.give_up(&nodes);
    site.until_served("`drain` and `can-stop` said yes")?;
    names.iter().try_for_each(|name| site.insist(&["evict", name]))
}

/// Replaces the disks of up to three nodes, each as soon as all nodes are ready. The new node has the name of the old
/// one, and either its address or, like a pod, another one.
fn replace_disks(site: &mut Site<'_>) -> io::Result<()> {
    site.until_healthy()?;
    let (count, keeps_address) = (1 + site.random.below(3) as usize, site.random.below(2) == 0);
    for old in site.draw_members(count) {
        site.stop(&[old])?;
        let new = site.unused_hosts().first().copied().filter(|_| !keeps_address).unwrap_or(old);
        site.give_up(&[old]);
        site.names[new] = site.names[old].clone();
        site.regions[new] = site.region;
        site.members.push(new);
        site.note(format!("  starting {} with an empty disk on host {}", site.names[new], new + 1));
        site.cluster.wipe(new)?;
        site.launch(new)?;
        site.until_ready()?;
    }
    site.until_served("all nodes were ready before each disk was replaced")
}

fn restart(site: &mut Site<'_>) -> io::Result<()> {
    let drains = site.random.below(2) == 0;
    site.until_ready()?;
    for node in site.members.clone() {
        if drains {
            let name = site.names[node].clone();
            site.insist(&["drain", &name])?;
        }
        site.stop(&[node])?;
        site.launch(node)?;
        site.until_ready()?;
    }
    site.until_served("all nodes are ready")
}

/// Upgrades the nodes to `program`, one after the other. The clients that reconnect at once begin only afterwards,
/// because the older release fails them.
pub(super) fn upgrade(site: &mut Site<'_>, program: &Path) -> io::Result<()> {
    site.note("upgrade from the released version");
    site.cluster.change_program(program.to_owned());
    restart(site)?;
    site.load.hurry();
    Ok(())
}

fn rebalance(site: &mut Site<'_>) -> io::Result<()> {
    // The clients choose their nodes themselves, so the command may give up.
    site.run(&["rebalance"]).map(drop)
}

/// Makes a backup. It may fail only during a fault, or while sessions move.
fn back_up(site: &mut Site<'_>) -> io::Result<()> {
    let (began, since) = (Instant::now(), site.load.now());
    let path = site.cluster.directory().join(format!("{since}.backup"));
    let file = path.to_string_lossy().into_owned();
    let (is_success, output) = site.run(&["backup", "create", &file])?;
    if !is_success {
        site.note(format!("  the backup has failed: {}", output.trim()));
        if !site.was_disturbed_since(began) && !output.contains("again") {
            return Err(io::Error::other(format!("a backup fails without a fault: {output}")));
        }
        site.insist(&["backup", "create", &file])?;
    }
    site.backup = Some((path, since));
    Ok(())
}

/// Returns the file of the latest backup and the time at which it began. Makes a backup if there is none.
fn latest_backup(site: &mut Site<'_>) -> io::Result<(String, u64)> {
    if site.backup.is_none() {
        back_up(site)?;
        site.pass(Duration::from_secs(2))?;
    }
    let (path, since) = site.backup.as_ref().ok_or_else(|| io::Error::other("there is no backup"))?;
    Ok((path.to_string_lossy().into_owned(), *since))
}

/// Restores sessions that still exist. Their clients must not notice it.
fn restore_sessions(site: &mut Site<'_>) -> io::Result<()> {
    let (file, _) = latest_backup(site)?;
    site.insist(&["restore", &file, "--only", "sessions:lab-*-away-*", "--only", "sessions:lab-*-stay-*"])
}

/// Loses all nodes, and restores the latest backup into new ones. The clients are back before the operator.
fn restore_cluster(site: &mut Site<'_>) -> io::Result<()> {
    let (file, since) = latest_backup(site)?;
    let all = site.members.clone();
    lose(site, &all, since)?;
    let count = NODES.0 + site.random.below(3) as usize;
    site.add(count)?;
    site.until_ready()?;
    site.holds_fault = false;
    site.insist(&["restore", &file])?;
    end_rollback(site, "the backup is restored")
}

/// Loses most nodes, and recovers with one command on any survivor. Then the lost nodes return, or new ones replace
/// them.
fn recover(site: &mut Site<'_>) -> io::Result<()> {
    site.end_fault()?;
    site.holds_fault = true;
    // A replica that is in sync lacks at most the writes of the last moment.
    let is_healthy = site.run(&["status"])?.0;
    let since = if is_healthy { site.load.now().saturating_sub(3_000_000_000) } else { 0 };
    let lost = site.draw_members(site.members.len() / 2 + 1);
    lose(site, &lost, since)?;
    site.until(TIMEOUT, |site| {
        let (_, output) = site.run(&["status"])?;
        let dead = output.lines().filter(|line| line.contains(" dead ") && line.starts_with("  ")).count();
        Ok((dead < lost.len()).then(|| format!("`hermod status` does not show the lost nodes as dead: {output}")))
    })?;
    site.pass(Duration::from_secs(3))?;
    let (_, output) = site.run(&["recover", "--yes"])?;
    site.until(Duration::from_secs(15), |site| {
        let survey: Value = serde_json::from_str(&site.run(&["recover", "--dry-run", "--json"])?.1).unwrap_or_default();
        let is_done = |range: &Value| range["works"] == true || range["hasNoReplica"] == true;
        let is_done = survey["ranges"].as_array().is_some_and(|ranges| ranges.iter().all(is_done));
        Ok((!is_done)
            .then(|| format!("one `hermod recover --yes` has left ranges with a replica unrecovered: {output}")))
    })?;
    site.insist(&["recover", "--force"])?;
    end_rollback(site, "`hermod recover` has succeeded")?;
    site.holds_fault = true;
    if site.random.below(2) == 0 {
        site.note("  the lost nodes return");
        site.members.extend(&lost);
        site.gone.truncate(site.gone.len() - lost.len());
        lost.iter().try_for_each(|node| site.launch(*node))?;
    } else {
        site.add(lost.len())?;
    }
    site.until_ready()?;
    site.holds_fault = false;
    site.until_healthy()
}

/// Kills nodes and gives them up. The cluster may forget what it has acknowledged from the time `since` on.
fn lose(site: &mut Site<'_>, nodes: &[usize], since: u64) -> io::Result<()> {
    site.end_fault()?;
    // Bridges are not in backups, and the survivors may lack the queue.
    bridge::check(site)?;
    site.holds_fault = true;
    site.note(format!("  hosts {:?} are lost", nodes.iter().map(|node| node + 1).collect::<Vec<_>>()));
    site.load.fault();
    site.load.begin_rollback(since);
    nodes.iter().try_for_each(|node| site.cluster.kill(*node))?;
    site.give_up(nodes);
    Ok(())
}

pub(super) fn end_rollback(site: &mut Site<'_>, promise: &str) -> io::Result<()> {
    site.holds_fault = true;
    site.end_fault()?;
    site.until_served(promise)?;
    if site.has_stream {
        streams::create(site)?;
    }
    site.pass(Duration::from_secs(2))?;
    site.load.end_rollback(TIMEOUT)?;
    site.note("  all clients have their sessions again");
    site.holds_fault = false;
    Ok(())
}
