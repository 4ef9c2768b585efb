//! Upgrades the nodes from an older release, while operators change access and nodes are killed.

mod left_out;

use super::access;
use super::denied_wills;
use super::disasters::recover_cut_off;
use super::faults::FaultKind;
use super::pending::happens;
use super::setup;
use super::site::{Site, TIMEOUT};
use super::steps::StepList;
use super::streams::until_replicated;
use crate::lab::findings::Breach;
use crate::wire::{Connect, Level};
use crate::{Client, wait_until};
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use std::{fs, io, thread};

/// Number of the first step of an upgrade. Steps name their objects by their number, and no list is that long.
const FIRST_STEP: usize = 1_000;
/// Time for the nodes to notice that one of them has left or returned. If they take longer, the run only tests less.
const NOTICED: Duration = Duration::from_secs(12);
/// Time after which a new node no longer waits for one that is down.
const REPLACED: Duration = Duration::from_secs(45);

/// Upgrades one node and rolls it back, and then upgrades all nodes.
pub(super) fn play(site: &mut Site<'_>, old: &Path, new: &Path) -> io::Result<()> {
    let mut number = FIRST_STEP;
    site.until_ready()?;
    // Otherwise, a loss in the older release would look like one in the upgrade.
    access::check(site)?;
    let has_jwts = site.setup.is("jwt", "yes");
    if has_jwts {
        denied_wills::leave_before_upgrade(site)?;
    }
    let nodes = site.draw_members(usize::MAX);
    let rollback = [(nodes[0], new), (nodes[0], old)];
    // `RecoveryBalancer` could fork the history during such a long fault.
    let link = if site.setup.is("balancers", "default") { site.setup.get("link") } else { "" };
    for (node, program) in rollback.into_iter().chain(nodes.iter().map(|node| (*node, new))) {
        let is_last = nodes.last() == Some(&node);
        if node == nodes[1] {
            play_midway(site, nodes[0], nodes[nodes.len() - 1], [old, new])?;
        }
        if is_last && link == "stale-node" {
            revoke_beside_stale_node(site, &mut number, nodes[0], nodes[1])?;
        }
        if is_last && link == "racing-edits" {
            access::remove_during_edits(site, nodes[0], nodes[1])?;
        }
        if is_last && link == "evicted-node" {
            revoke_beside_evicted_node(site, &mut number, nodes[0], nodes[1])?;
        }
        // The end of that option has upgraded all nodes.
        let is_last_old = is_last && !(plays_midway(site) && site.setup.is("midway", "evicted-majority"));
        if is_last {
            if is_last_old {
                require_commit_at_old_node(site, node)?;
            }
            // An upgraded node commits revocations only while all nodes run.
            change_access(site, &mut number)?;
            access::check(site)?;
        }
        if is_last_old && link == "late-node" {
            replace_late_node(site, node)?;
        } else if is_last_old && link == "evicted-old-node" {
            left_out::ban_client_of_evicted_node(site, node, nodes[0])?;
        } else if is_last_old && link == "evicted-old-admin" {
            left_out::add_token_at_evicted_node(site, node, nodes[0])?;
        } else {
            site.stop(&[node])?;
        }
        change_access(site, &mut number)?;
        site.note(format!("  host {} starts {}", node + 1, program.display()));
        site.cluster.change_program(program.to_owned());
        if link == "gossip-cut" && is_last {
            revoke_before_import(site, node, nodes[0], nodes[1])?;
        } else {
            site.launch(node)?;
        }
        crash(site, node)?;
        access::check(site)?;
    }
    // Now the nodes seal the new log format, and the leader of the route store imports their users.
    for _ in 0..3 {
        change_access(site, &mut number)?;
        let leader = site.cluster.leader("dist").unwrap_or(nodes[0]);
        crash(site, leader)?;
    }
    if has_jwts {
        denied_wills::deny_after_upgrade(site)?;
    }
    if link == "old-node" { left_out::join_old_node(site, old, new) } else { Ok(()) }
}

fn plays_midway(site: &Site<'_>) -> bool {
    // A declared stream may give the spare node data, or raise an alarm.
    !site.setup.is("midway", "nothing") && site.setup.is("balancers", "default") && site.setup.is("stream", "created")
}

/// Plays the option `midway` while only one node is upgraded. A node that has switched to the new log format by itself
/// must not bring it into the cluster, because the older release skips such entries (P9).
fn play_midway(site: &mut Site<'_>, upgraded: usize, last: usize, programs: [&Path; 2]) -> io::Result<()> {
    if !plays_midway(site) {
        return Ok(());
    }
    let format = written_format(site, last)?;
    match site.setup.get("midway") {
        "used-node" => join_used_node(site, format)?,
        "no-config" => start_without_cluster(site, upgraded)?,
        "damaged-bans" => damage_bans(site, last, programs)?,
        "evicted-majority" => return evict_majority(site, upgraded, format),
        _ => undo_recovery(site, upgraded, format)?,
    }
    site.load.direct_to(&site.members);
    site.load.break_connections();
    site.pass(NOTICED)?;
    check_format(site, format)?;
    check_replicas(site)
}

/// Kills the last node, and lets a new node and then the balancers replace it. The upgrade must still wait for it.
fn replace_late_node(site: &mut Site<'_>, node: usize) -> io::Result<()> {
    let (format, host) = (written_format(site, node)?, site.unused_hosts()[0]);
    site.load.fault();
    site.cluster.kill(node)?;
    site.start_empty(host, None)?;
    site.pass(REPLACED)?;
    for seconds in ["1", ""] {
        let [dead, left] = ["Dead", "Left"].map(|state| format!("replace{state}AfterSec={seconds}"));
        site.insist(&["balancer", "set", "ReplicaCntBalancer", &dead, &left])?;
        site.pass(NOTICED)?;
    }
    site.members.push(host);
    check_format(site, format)
}

/// Checks that no node writes a newer log format than the older release.
fn check_format(site: &mut Site<'_>, format: u32) -> io::Result<()> {
    for node in site.members.clone() {
        let (host, writes) = (node + 1, written_format(site, node)?);
        if writes > format {
            site.load
                .report(Breach::Lost, format!("host {host} writes log format {writes} beside nodes with {format}"));
        }
    }
    Ok(())
}

fn check_replicas(site: &mut Site<'_>) -> io::Result<()> {
    for node in site.members.clone() {
        if fs::read_to_string(site.cluster.log(node))?.contains("skipped a Raft log entry") {
            site.load.report(Breach::Lost, format!("host {} has skipped a Raft log entry", node + 1));
        }
    }
    site.until_served("all nodes are ready")?;
    access::check(site)
}

/// Returns the log format that a node writes, from the second line of its `FORMAT` file.
fn written_format(site: &Site<'_>, node: usize) -> io::Result<u32> {
    let text = fs::read_to_string(site.cluster.data(node).join("FORMAT"))?;
    let format = text.lines().nth(1).and_then(|line| line.strip_prefix("writes ")?.parse().ok());
    format.ok_or_else(|| io::Error::other(format!("the FORMAT file of host {} says {text:?}", node + 1)))
}

/// Gives a node that is alone the time to switch to a newer log format than `format`.
fn let_switch(site: &mut Site<'_>, node: usize, format: u32) -> io::Result<()> {
    let has_switched = happens(site, NOTICED, |site| Ok(written_format(site, node)? > format))?;
    site.note(format!("  host {} writes a newer log format: {has_switched}", node + 1));
    Ok(())
}

/// Runs the new program without seeds on a spare host, as installing the package does, and then makes it a member.
fn join_used_node(site: &mut Site<'_>, format: u32) -> io::Result<()> {
    let host = site.unused_hosts()[0];
    site.note(format!("  host {} runs by itself", host + 1));
    site.cluster.change_arguments(setup::arguments(&site.arguments, &site.names[host], site.regions[host]));
    site.cluster.launch_with_seeds(host, &[])?;
    site.until(TIMEOUT, |site| Ok(site.cluster.unready(host)))?;
    let_switch(site, host, format)?;
    site.stop(&[host])?;
    site.launch(host)?;
    // Until the node has joined, it is a cluster of its own, which the clients must not use.
    site.pass(NOTICED)?;
    site.members.push(host);
    site.until_ready()?;
    site.until_healthy()
}

/// Starts a member once without its `clusterConfig`, as after a package has replaced the file.
fn start_without_cluster(site: &mut Site<'_>, node: usize) -> io::Result<()> {
    site.stop(&[node])?;
    site.note(format!("  host {} runs without its cluster", node + 1));
    site.load.direct_to(&site.members.iter().copied().filter(|other| *other != node).collect::<Vec<_>>());
    site.cluster.launch_alone(node)?;
    site.until(TIMEOUT, |site| Ok(site.cluster.get(node, "/ready").err().map(|error| error.to_string())))?;
    site.cluster.kill(node)?;
    site.launch(node)?;
    site.until_ready()
}

/// Stops all nodes, and starts all but one with the new release and a damaged file of bans. They must refuse to start
/// until they have a copy of the intact file.
fn damage_bans(site: &mut Site<'_>, intact: usize, [old, new]: [&Path; 2]) -> io::Result<()> {
    const BANNED: &str = "banned-in-damaged-file";
    site.insist(&["ban", "add", "client", BANNED])?;
    access::record_ban(site, BANNED, Some(true));
    access::check(site)?;
    site.stop(&site.members.clone())?;
    let damaged: Vec<_> = site.members.iter().copied().filter(|node| *node != intact).collect();
    site.cluster.change_program(new.to_owned());
    for &node in &damaged {
        let [file, copy] = [node, intact].map(|node| site.cluster.data(node).join("bans.json"));
        fs::write(&file, "{")?;
        site.launch(node)?;
        wait_until("a node with damaged bans refuses to start", TIMEOUT, || Ok(site.cluster.left(node)?.is_some()))?;
        fs::copy(copy, file)?;
        site.launch(node)?;
    }
    site.cluster.change_program(old.to_owned());
    site.launch(intact)?;
    site.cluster.change_program(new.to_owned());
    site.until_ready()?;
    access::check(site)
}

/// Recovers a cut-off node, and evicts the others there, so that it switches to the new log format. After the
/// partition, it must acknowledge nothing until the others are upgraded and the recovery is undone.
fn evict_majority(site: &mut Site<'_>, node: usize, format: u32) -> io::Result<()> {
    let others: Vec<usize> = site.members.iter().copied().filter(|other| *other != node).collect();
    until_replicated(site)?;
    site.cut_off(node, true, |site, node| {
        recover_cut_off(site, node, &["--force"])?;
        for other in &others {
            let name = site.names[*other].clone();
            site.until(TIMEOUT, |site| {
                let command = site.cluster.command_as("cut-off", node, &["evict", &name])?;
                let (is_success, output) = site.outcome(command)?;
                Ok((!is_success).then_some(output))
            })?;
        }
        let_switch(site, node, format)
    })?;
    site.load.fault();
    site.pass(NOTICED)?;
    site.load.direct_to(&site.members);
    site.load.break_connections();
    site.pass(NOTICED)?;
    for other in others {
        site.note(format!("  host {} is killed, and starts the new program", other + 1));
        site.load.fault();
        site.cluster.kill(other)?;
        site.launch(other)?;
        site.pass(NOTICED)?;
    }
    site.until_ready()?;
    site.until_healthy()?;
    check_replicas(site)
}

/// Recovers a cut-off node, which must keep enforcing a ban while the recovery is undone (P14).
fn undo_recovery(site: &mut Site<'_>, node: usize, format: u32) -> io::Result<()> {
    const BANNED: &str = "banned-midway";
    site.insist(&["ban", "add", "client", BANNED])?;
    access::record_ban(site, BANNED, Some(true));
    access::check(site)?;
    until_replicated(site)?;
    let (mqtt, (stop, stopped)) = (site.cluster.mqtt(node), mpsc::sync_channel::<()>(0));
    let probe = site.cut_off(node, true, |site, node| {
        recover_cut_off(site, node, &["--force"])?;
        let_switch(site, node, format)?;
        Ok(thread::spawn(move || {
            while stopped.recv_timeout(Duration::from_millis(10)) == Err(RecvTimeoutError::Timeout) {
                if matches!(Client::refused(mqtt, &Connect::clean(Level::V5, BANNED)), Ok(0)) {
                    return true;
                }
            }
            false
        }))
    })?;
    site.pass(NOTICED)?;
    site.until_ready()?;
    site.until_healthy()?;
    drop(stop);
    if site.beside_clients(TIMEOUT, move || probe.join())?.map_err(|_| io::Error::other("a probe has panicked"))? {
        site.load.report(Breach::Access, "a node admits a banned client while its recovery is undone".to_owned());
    }
    Ok(())
}

/// Starts the last node while another one hangs, which delays the import of the users. Meanwhile, a third node loses
/// only its gossip, and revokes access. The import must not undo what that node reports as committed (P14).
fn revoke_before_import(site: &mut Site<'_>, last: usize, hangs: usize, revokes: usize) -> io::Result<()> {
    site.strike(FaultKind::Hang, hangs, TIMEOUT)?;
    site.launch(last)?;
    site.pass(NOTICED)?;
    site.note(format!("  host {} loses its gossip", revokes + 1));
    site.cluster.net().drop_udp(revokes, true);
    site.pass(NOTICED)?;
    access::revoke_at(site, revokes)?;
    site.end_fault()?;
    // Only the leader imports. If this node kept the lead, the import would wait for its gossip and have its changes.
    site.strike(FaultKind::Isolation, revokes, TIMEOUT)?;
    site.pass(NOTICED)?;
    site.cluster.net().drop_udp(revokes, false);
    site.end_fault()?;
    site.until_ready()
}

/// Revokes access at an upgraded node while another one has no gossip, and again while that one is cut off. The old
/// release on the last node delays the import.
fn revoke_beside_stale_node(site: &mut Site<'_>, number: &mut usize, revokes: usize, stale: usize) -> io::Result<()> {
    for is_cut_off in [false, true] {
        change_access(site, number)?;
        access::check(site)?;
        site.note(format!("  host {} loses its gossip", stale + 1));
        site.load.fault();
        site.cluster.net().drop_udp(stale, true);
        if is_cut_off {
            site.strike(FaultKind::Isolation, stale, TIMEOUT)?;
        }
        site.pass(NOTICED)?;
        access::revoke_at(site, revokes)?;
        site.cluster.net().drop_udp(stale, false);
        site.end_fault()?;
        site.pass(NOTICED)?;
        site.until_ready()?;
        site.until_served("all nodes are ready")?;
        access::check(site)?;
    }
    Ok(())
}

/// Evicts an upgraded node that keeps running, and revokes access at another one. The evicted node gets no gossip, so
/// it must accept no API token until it has rejoined.
fn revoke_beside_evicted_node(
    site: &mut Site<'_>,
    number: &mut usize,
    revokes: usize,
    evicted: usize,
) -> io::Result<()> {
    change_access(site, number)?;
    access::check(site)?;
    let id = site.cluster.json(evicted, "/cluster")?["me"].as_str().unwrap_or_default().to_owned();
    site.load.fault();
    site.insist_at(revokes, &["evict", &id, "--force"])?;
    site.pass(NOTICED)?;
    access::revoke_at(site, revokes)?;
    crash(site, evicted)?;
    access::check(site)
}

/// Checks that the new program doesn't report a commit through a node of the older release, which can't confirm one.
fn require_commit_at_old_node(site: &mut Site<'_>, node: usize) -> io::Result<()> {
    let command = site.cluster.command_as("ban", node, &["ban", "add", "client", "nobody", "--require-commit"])?;
    if site.outcome(command)?.0 {
        site.load
            .report(Breach::Access, format!("`--require-commit` succeeds at host {}, which is not upgraded", node + 1));
    }
    Ok(())
}

/// Kills a node within two seconds, starts it again, and waits until all nodes are ready.
fn crash(site: &mut Site<'_>, node: usize) -> io::Result<()> {
    let delay = Duration::from_millis(site.random.below(2_000));
    site.pass(delay)?;
    site.note(format!("  host {} is killed", node + 1));
    site.load.fault();
    site.cluster.kill(node)?;
    site.launch(node)?;
    site.until_ready()?;
    site.until_served("all nodes are ready")
}

/// Removes the newest user, token, ban and quota, and adds new ones. `number` is that of the next step.
fn change_access(site: &mut Site<'_>, number: &mut usize) -> io::Result<()> {
    for what in ["user", "token", "ban", "quota"] {
        let (remove, add) = (*number, *number + 1);
        let list = format!("cluster\nremove-access what={what} seed={remove}\nadd-access what={what} seed={add}");
        for step in &list.parse::<StepList>()?.steps {
            site.begin_step(*number, step);
            step.kind.play(site)?;
            *number += 1;
        }
    }
    Ok(())
}
