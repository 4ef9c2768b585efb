//! Operator of a run, who is impatient but obedient: he goes on as soon as `/ready`, `can-stop`, `drain` or
//! `hermod status` allow it, and in trouble he does only what the printed advice says.

use super::site::{Site, TIMEOUT};
use crate::Client;
use crate::lab::findings::Breach;
use crate::wire::{Connect, Level};
use std::io;
use std::time::Duration;

/// Time after the last fault within which all publishers have to get acknowledgements.
const SERVED: Duration = Duration::from_secs(40);

/// Returns whether the output of `hermod status` says that a node may fail.
pub(super) fn tolerates_a_loss(status: &str) -> bool {
    status.lines().next().is_some_and(|verdict| verdict.contains("tolerates the loss"))
}

impl Site<'_> {
    /// Draws up to `count` different members.
    pub(super) fn draw_members(&mut self, count: usize) -> Vec<usize> {
        let mut left = self.members.clone();
        (0..count.min(left.len())).map(|_| left.remove(self.random.below(left.len() as u64) as usize)).collect()
    }

    /// Returns the running members without a fault.
    pub(super) fn working(&self) -> Vec<usize> {
        self.members.iter().copied().filter(|node| self.cluster.runs(*node) && self.victim() != Some(*node)).collect()
    }

    pub(super) fn draw_working(&mut self) -> io::Result<usize> {
        self.until(TIMEOUT, |site| Ok(site.working().is_empty().then(|| "no node runs".to_owned())))?;
        let working = self.working();
        Ok(*self.random.pick(&working))
    }

    /// Runs `work` in a healthy cluster. A fault that is due waits until afterwards.
    pub(super) fn without_fault<T>(&mut self, work: impl FnOnce(&mut Self) -> io::Result<T>) -> io::Result<T> {
        let held = std::mem::replace(&mut self.holds_fault, true);
        self.outlast_fault()?;
        self.until_healthy()?;
        let result = work(self);
        self.holds_fault = held;
        result
    }

    /// Connects one client id at two nodes. The older connection must end (P4).
    pub(super) fn check_takeover(&mut self) -> io::Result<()> {
        let connect = |mqtt, _| Client::connect(mqtt, &Connect::persistent(Level::V5, "twin"));
        let (mut older, _newer) = (self.retry(connect)?, self.retry(connect)?);
        let closed = std::thread::spawn(move || older.closed());
        self.require(Breach::TwoOwners, Duration::from_secs(10), |_| {
            Ok((!closed.is_finished()).then(|| "a connection stays open after its takeover".to_owned()))
        })
    }

    /// Waits until `hermod status` shows `count` dead nodes, and a moment longer, as a person would.
    pub(super) fn until_dead(&mut self, count: usize) -> io::Result<()> {
        self.until(TIMEOUT, |site| {
            let (_, output) = site.run(&["status"])?;
            let dead = output.lines().filter(|line| line.contains(" dead ") && line.starts_with("  ")).count();
            Ok((dead < count).then(|| format!("`hermod status` does not show the lost nodes as dead: {output}")))
        })?;
        self.pass(Duration::from_secs(3))
    }

    /// Returns why a member is not ready, or `None` if all are.
    pub(super) fn unready(&mut self) -> io::Result<Option<String>> {
        self.check_nodes()?;
        let stopped = self.members.iter().find(|node| !self.cluster.runs(**node));
        let stopped = stopped.map(|node| format!("host {} does not run", node + 1));
        Ok(stopped.or_else(|| self.members.iter().find_map(|node| self.cluster.unready(*node))))
    }

    /// Waits until `/ready` of all members answers with 200, as Kubernetes does.
    pub(super) fn until_ready(&mut self) -> io::Result<()> {
        self.until(TIMEOUT, Self::unready)?;
        self.note("  all nodes are ready");
        Ok(())
    }

    /// Waits until `hermod status` names no problem, and checks that all publishers are served then. Meanwhile, evicts
    /// the nodes that are gone for good, with the command that the status prints.
    pub(super) fn until_healthy(&mut self) -> io::Result<()> {
        self.until_healthy_but(&[])
    }

    /// Like [`Self::until_healthy`], but accepts the problems whose lines contain one of the `expected` texts.
    pub(super) fn until_healthy_but(&mut self, expected: &[&str]) -> io::Result<()> {
        self.until(TIMEOUT, |site| {
            site.check_nodes()?;
            let (is_healthy, output) = site.run(&["status"])?;
            if output.contains("! bridge") {
                super::bridge::resume(site)?;
            }
            if output.contains("`hermod recover --acknowledge`") {
                site.run(&["recover", "--acknowledge"])?;
            }
            // The alarm for a queue that the run has overfilled stays for five minutes.
            let expected = [expected, if site.has_full_queue { &["! lost messages"] } else { &[] }].concat();
            let mut problems = output.lines().filter(|line| line.starts_with("! "));
            let is_expected = !expected.is_empty() && problems.all(|line| expected.iter().any(|it| line.contains(it)));
            let is_healthy = (is_healthy || is_expected) && tolerates_a_loss(&output);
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
        new.iter().try_for_each(|node| self.start_empty(*node, None))
    }

    /// Starts a member with an empty disk, under the given name or a new one.
    pub(super) fn start_empty(&mut self, node: usize, name: Option<String>) -> io::Result<()> {
        self.names[node] = name.unwrap_or_else(|| format!("node{}-{}", node + 1, self.load.now() / 1_000_000));
        self.regions[node] = self.region;
        self.note(format!("  starting {} with an empty disk on host {}", self.names[node], node + 1));
        self.cluster.wipe(node)?;
        self.launch(node)
    }

    /// Kills nodes and gives them up.
    pub(super) fn kill(&mut self, nodes: &[usize]) -> io::Result<()> {
        self.note(format!("  hosts {:?} are lost", nodes.iter().map(|node| node + 1).collect::<Vec<_>>()));
        self.load.fault();
        self.give_up(nodes);
        nodes.iter().try_for_each(|node| self.cluster.kill(*node))
    }

    /// Counts nodes that were given up as members again, and starts those that don't run.
    pub(super) fn take_back(&mut self, nodes: &[usize]) -> io::Result<()> {
        self.note("  the lost nodes return");
        self.load.fault();
        self.members.extend(nodes);
        nodes.iter().try_for_each(|node| if self.cluster.runs(*node) { Ok(()) } else { self.launch(*node) })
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
