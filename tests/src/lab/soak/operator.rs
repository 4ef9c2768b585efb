//! Operator of a run, who is impatient but obedient: he goes on as soon as `/ready`, `can-stop`, `drain` or
//! `hermod status` allow it, and in trouble he does only what the printed advice says.

use super::site::{Site, TIMEOUT};
use std::io;
use std::time::Duration;

/// Time after the last fault within which all publishers have to get acknowledgements.
const SERVED: Duration = Duration::from_secs(40);

impl Site<'_> {
    /// Draws up to `count` different members.
    pub(super) fn draw_members(&mut self, count: usize) -> Vec<usize> {
        let mut left = self.members.clone();
        (0..count.min(left.len())).map(|_| left.remove(self.random.below(left.len() as u64) as usize)).collect()
    }

    /// Runs `hermod ARGUMENTS` at a running member without a fault. Returns whether it has succeeded, and its output.
    pub(super) fn run(&mut self, arguments: &[&str]) -> io::Result<(bool, String)> {
        let works = |node: &usize| self.cluster.runs(*node) && self.victim() != Some(*node);
        let working: Vec<usize> = self.members.iter().copied().filter(works).collect();
        if working.is_empty() {
            return Ok((false, "no node runs".to_owned()));
        }
        let node = *self.random.pick(&working);
        let (mut command, mut is_success) = (self.cluster.command(node, arguments)?, false);
        self.until(2 * TIMEOUT, |_| {
            let status = command.exited()?;
            is_success = status.is_some_and(|status| status.success());
            Ok(status.is_none().then(|| format!("`hermod {}` still runs: {}", arguments.join(" "), command.log())))
        })?;
        Ok((is_success, command.log()))
    }

    /// Repeats `hermod ARGUMENTS` until it succeeds.
    pub(super) fn insist(&mut self, arguments: &[&str]) -> io::Result<()> {
        self.until(TIMEOUT, |site| {
            let (is_success, output) = site.run(arguments)?;
            Ok((!is_success).then(|| format!("`hermod {}` fails: {output}", arguments.join(" "))))
        })?;
        self.note(format!("  `hermod {}` has succeeded", arguments.join(" ")));
        Ok(())
    }

    /// Waits until `/ready` of all members answers with 200, as Kubernetes does.
    pub(super) fn until_ready(&mut self) -> io::Result<()> {
        self.until(TIMEOUT, |site| {
            site.check_nodes()?;
            let stopped = site.members.iter().find(|node| !site.cluster.runs(**node));
            let stopped = stopped.map(|node| format!("host {} does not run", node + 1));
            Ok(stopped.or_else(|| site.members.iter().find_map(|node| site.cluster.unready(*node))))
        })?;
        self.note("  all nodes are ready");
        Ok(())
    }

    /// Waits until `hermod status` names no problem, and checks that all publishers are served then. Meanwhile, evicts
    /// the nodes that are gone for good, with the command that the status prints.
    pub(super) fn until_healthy(&mut self) -> io::Result<()> {
        self.until(TIMEOUT, |site| {
            site.check_nodes()?;
            let (is_healthy, output) = site.run(&["status"])?;
            let advised = output.split("`hermod evict ").skip(1).filter_map(|rest| rest.split('`').next());
            for name in advised {
                // The advice for a node with a fault begins with "Check that the machine runs".
                let is_gone = site.gone.iter().any(|gone| gone == name) && site.victim().is_none();
                let is_member = site.members.iter().any(|node| site.names[*node] == name);
                if is_gone && !is_member {
                    let (_, answer) = site.run(&["evict", name])?;
                    site.note(format!("  `hermod evict {name}`: {}", answer.trim()));
                }
            }
            Ok((!is_healthy).then(|| format!("`hermod status` names problems: {output}")))
        })?;
        self.note("  `hermod status` names no problem");
        self.until_served("`hermod status` names no problem")
    }

    /// Checks that all publishers get acknowledgements, at the latest when the fault is over. `promise` is the answer
    /// of the cluster that lets the operator expect it.
    pub(super) fn until_served(&mut self, promise: &str) -> io::Result<()> {
        self.until(SERVED, |site| {
            let is_served = site.load.play_until_served(Duration::from_secs(2))?.is_some();
            Ok((!is_served).then(|| format!("{promise}, but not all publishers get acknowledgements")))
        })?;
        if self.victim().is_none() {
            self.load.calm();
        }
        Ok(())
    }

    /// Stops nodes with SIGTERM, all at once, and waits for their end.
    pub(super) fn stop(&mut self, nodes: &[usize]) -> io::Result<()> {
        if self.victim().is_some_and(|victim| nodes.contains(&victim)) {
            self.end_fault()?;
        }
        self.note(format!("  stopping hosts {:?}", nodes.iter().map(|node| node + 1).collect::<Vec<_>>()));
        let members = self.members.clone();
        // No fault strikes these nodes meanwhile, because its end could start them again.
        self.members.retain(|member| !nodes.contains(member));
        self.load.fault();
        self.load.leaves(nodes.first().copied());
        nodes.iter().try_for_each(|node| self.cluster.ask_to_leave(*node))?;
        for &node in nodes {
            self.until(TIMEOUT, |site| {
                Ok(site.cluster.left(node)?.is_none().then(|| format!("host {} still runs after SIGTERM", node + 1)))
            })?;
        }
        self.load.leaves(None);
        self.members = members;
        Ok(())
    }

    /// Starts new nodes with empty disks on unused hosts, as far as there are such hosts.
    pub(super) fn add(&mut self, count: usize) -> io::Result<()> {
        let unused = self.unused_hosts();
        let new = &unused[..count.min(unused.len())];
        self.members.extend(new);
        for &node in new {
            self.names[node] = format!("node{}-{}", node + 1, self.random.below(1_000));
            self.regions[node] = self.region;
            self.note(format!("  starting {} on host {}", self.names[node], node + 1));
            self.cluster.wipe(node)?;
            self.launch(node)?;
        }
        Ok(())
    }

    pub(super) fn unused_hosts(&self) -> Vec<usize> {
        (0..self.names.len()).filter(|host| !self.members.contains(host)).collect()
    }

    /// Takes stopped nodes off the list of members for good.
    pub(super) fn give_up(&mut self, nodes: &[usize]) {
        self.members.retain(|member| !nodes.contains(member));
        self.gone.extend(nodes.iter().map(|node| self.names[*node].clone()));
    }
}
