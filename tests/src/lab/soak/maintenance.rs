//! Routine work on the nodes. Each action follows the manual, and fails if the cluster does not keep its word.

use super::operator::tolerates_a_loss;
use super::site::{Site, TIMEOUT};
use crate::lab::findings::Breach;
use std::io;
use std::time::{Duration, Instant};

/// Smallest and largest number of nodes that the operator wants.
const NODES: (usize, usize) = (3, 6);
/// Time after which the operator evicts a node whose replacement is not ready.
const EVICTS_AFTER: Duration = Duration::from_secs(15);

pub(super) fn wait(site: &mut Site<'_>) -> io::Result<()> {
    site.pass(site.step.seconds("seconds"))
}

/// Blocks the TCP connections of one of three voters, whose gossip goes on. The quorum then needs both other voters, so
/// no node may approve their stop (P12).
pub(super) fn ask_without_tcp(site: &mut Site<'_>) -> io::Result<()> {
    site.without_fault(|site| {
        let [blocked, first, second] = site.draw_members(site.members.len())[..] else { return Ok(()) };
        site.load.fault();
        site.cluster.net().drop_tcp(blocked, true);
        // Until its connections have timed out, no node knows of the fault.
        site.pass(site.tolerable(Duration::from_secs(15)))?;
        for (asked, needed) in [(blocked, first), (blocked, second), (first, second), (second, first)] {
            site.require(Breach::Dishonest, Duration::from_secs(10), |site| {
                let command = site.cluster.command_as("can-stop", asked, &["can-stop", &site.names[needed]])?;
                let (is_approved, output) = site.outcome(command)?;
                Ok(is_approved.then(|| format!("host {} approves the stop of a needed voter: {output}", asked + 1)))
            })?;
        }
        site.cluster.net().drop_tcp(blocked, false);
        site.until_healthy()
    })
}

pub(super) fn add_nodes(site: &mut Site<'_>) -> io::Result<()> {
    let mut count = site.step.number("count").min(NODES.1.saturating_sub(site.members.len()));
    if count > 0 && !site.step.is("data", "none") {
        super::merge::add_cluster(site)?;
        count -= 1;
    }
    site.add(count)?;
    site.until_ready()?;
    // The cluster begins to move sessions by itself after ten seconds.
    site.pass(site.step.seconds("wait"))
}

/// Drains nodes and stops them together, as scaling down pods does. The smallest cluster first gets another node.
pub(super) fn remove_nodes(site: &mut Site<'_>) -> io::Result<()> {
    if site.members.len() == NODES.0 {
        site.add(1)?;
        site.until_ready()?;
    }
    let nodes = site.draw_members(site.step.number("count").min(site.members.len() - NODES.0));
    let names: Vec<String> = nodes.iter().map(|node| site.names[*node].clone()).collect();
    if site.step.is("command", "drain") {
        site.attempt(&["drain", &names[0]])?;
    }
    for command in ["drain", "can-stop"] {
        names.iter().try_for_each(|name| site.insist(&[command, name]))?;
    }
    site.stop(&nodes)?;
    site.give_up(&nodes);
    site.until_served("`drain` and `can-stop` said yes")?;
    // The operator may have evicted them already, on the advice of `hermod status`.
    let is_evicted = ["no node has the name"];
    site.carry_out_as("evict", &["evict", &names[0]], &is_evicted)?;
    names[1..].iter().try_for_each(|name| site.insist_unless(&["evict", name], &is_evicted))
}

/// Replaces nodes by empty ones, each as soon as all nodes are ready.
pub(super) fn replace_disks(site: &mut Site<'_>) -> io::Result<()> {
    site.until_healthy()?;
    for old in site.draw_members(site.step.number("count")) {
        let name = site.names[old].clone();
        let new = site.unused_hosts().first().copied().filter(|_| site.step.is("address", "new")).unwrap_or(old);
        if site.step.is("old", "killed") {
            site.end_fault()?;
            site.kill(&[old])?;
            site.until_dead(1)?;
        } else {
            site.stop(&[old])?;
            site.give_up(&[old]);
        }
        let is_renamed = site.step.is("name", "new");
        site.members.push(new);
        site.start_empty(new, (!is_renamed).then(|| name.clone()))?;
        let started = Instant::now();
        site.until(TIMEOUT, |site| {
            if is_renamed && started.elapsed() > EVICTS_AFTER {
                site.run(&["evict", &name])?;
            }
            site.unready()
        })?;
        if is_renamed {
            // P12. With the old name, the next replacement follows at once and tests the same.
            site.require(Breach::Dishonest, Duration::from_secs(10), |site| {
                let is_false = !tolerates_a_loss(&site.run(&["status"])?.1) && site.unready()?.is_none();
                Ok(is_false.then(|| "all nodes are ready after a replacement, but none may stop".to_owned()))
            })?;
            site.until_healthy()?;
        }
    }
    site.until_served("all nodes were ready before each disk was replaced")
}

pub(super) fn rolling_restart(site: &mut Site<'_>) -> io::Result<()> {
    let drains = site.step.is("drain", "yes");
    site.until_ready()?;
    for node in site.draw_members(usize::MAX) {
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

/// Restarts a node as its own only seed, and sends all clients there. It must not take itself for a new cluster.
pub(super) fn restart_only_seed(site: &mut Site<'_>) -> io::Result<()> {
    site.without_fault(|site| {
        let is_wiped = site.step.is("disk", "empty");
        // A node that stores no sessions could create an empty range for them.
        let adds_node = !is_wiped && site.members.len() == NODES.0 && !site.cluster.is_spread();
        if adds_node {
            confine_sessions(site, "disable", "0")?;
            site.add(1)?;
            site.until_healthy()?;
        }
        let [peer, .., node] = site.members[..] else { return Ok(()) };
        if is_wiped {
            // The peer may have started before the node was a seed.
            site.stop(&[peer])?;
            site.launch(peer)?;
            site.until_healthy()?;
        }
        site.load.fault();
        site.cluster.kill(node)?;
        site.pass(site.step.seconds("gap"))?;
        if is_wiped {
            site.cluster.wipe(node)?;
        }
        site.launch_with_seeds(node, &[node])?;
        site.load.direct_to(&[node]);
        site.load.break_connections();
        site.until_healthy()?;
        site.load.direct_to(&site.members);
        if adds_node { confine_sessions(site, "enable", "") } else { Ok(()) }
    })
}

fn confine_sessions(site: &mut Site<'_>, split: &str, learners: &str) -> io::Result<()> {
    site.insist(&["balancer", split, "RangeSplitBalancer", "--store", "inbox"])?;
    site.insist(&["balancer", "set", "ReplicaCntBalancer", &format!("learnersPerRange={learners}"), "--store", "inbox"])
}

/// Kills all nodes, and starts them in any order.
pub(super) fn restart_all(site: &mut Site<'_>) -> io::Result<()> {
    site.end_fault()?;
    site.load.fault();
    let nodes = site.draw_members(usize::MAX);
    nodes.iter().try_for_each(|node| site.cluster.kill(*node))?;
    for node in nodes {
        site.pass(site.step.seconds("gap"))?;
        site.launch(node)?;
    }
    site.until_ready()?;
    site.until_served("all nodes are ready")
}

pub(super) fn rebalance(site: &mut Site<'_>) -> io::Result<()> {
    // The clients choose their nodes themselves, so the command may give up.
    site.attempt(&["rebalance"]).map(drop)
}
