//! Scenarios of the fault laboratory. Each file below `scenario/` contains the scenarios with one kind of fault,
//! `list.rs` lists all scenarios, and `runner.rs` runs them.

mod clients;
mod crash;
mod drawn;
mod links;
mod list;
mod lost;
mod moves;
mod operator;
mod partition;
mod replicas;
mod restart;
mod run;
mod runner;
mod steady;
mod voters;

pub use list::SCENARIOS;
pub use runner::ScenarioRunner;

use super::findings::Findings;
use run::{ScenarioRun, WHOLE};
use std::io;
use std::path::PathBuf;
use std::time::Duration;

/// Scenario: a fault, and the limits within which the cluster must recover.
pub struct Scenario {
    /// Name on the command line.
    pub name: &'static str,
    /// Description of the fault, in one phrase.
    pub what: &'static str,
    /// Number of nodes at the start, and the largest number at any time.
    pub nodes: (usize, usize),
    /// Smallest number of nodes with which the fault is possible.
    pub least: usize,
    /// Largest number of nodes with which the fault is possible.
    pub most: usize,
    /// Number of voters of each Raft group, if not every node has a vote.
    pub voters: Option<usize>,
    /// Whether only voters have a replica of the persistent sessions.
    pub few_store_sessions: bool,
    /// Whether the persistent sessions are spread over eight ranges.
    pub spreads_sessions: bool,
    /// Whether the persistent sessions move to eight ranges during the scenario.
    pub moves_sessions: bool,
    /// Number of runs, unless the command line gives another.
    pub runs: u64,
    /// Limits for the measured times. In addition, there must be no violation.
    pub bars: Bars,
    /// Seconds until the replicas of a dead node are replaced, instead of the default.
    pub replace_after: Option<u64>,
    /// Options of `RecoveryBalancer` in YAML; `None` if the nodes don't use this balancer.
    pub recovery: Option<&'static str>,
    /// Whether the nodes start with an older program.
    pub upgrades: bool,
    /// Value of `clusterConfig.timingFactor` on all nodes.
    pub timing_factor: u32,
    /// Settings of all nodes in addition to the usual ones, as for `hermod start -D`.
    pub settings: &'static [&'static str],
    /// Whether the scenario needs network links that can be cut.
    pub links: bool,
    /// Whether each node needs a disk of its own.
    pub disks: bool,
    /// Whether the number of nodes and their settings follow from the seed of each run, as the drawn scenario does.
    pub is_drawn: bool,
    play: fn(&mut ScenarioRun<'_, '_>) -> io::Result<()>,
}

impl Scenario {
    /// Returns the largest number of nodes at any time, if the scenario begins with `nodes` instead of its own number.
    #[must_use]
    pub fn room(&self, nodes: Option<usize>) -> usize {
        let (own, most) = self.nodes;
        nodes.unwrap_or(own) + most - own
    }

    /// Returns the reason why the scenario can't begin with `nodes` instead of its own number, or `None` if it can.
    #[must_use]
    pub fn refuses(&self, nodes: Option<usize>) -> Option<String> {
        match nodes? {
            few if few < self.least => Some(format!("it needs at least {} nodes, but --nodes is {few}", self.least)),
            many if many > self.most => Some(format!("it needs at most {} nodes, but --nodes is {many}", self.most)),
            _ => None,
        }
    }
}

/// Limits for the measured times of a scenario.
#[derive(Clone, Copy, Debug, Default)]
pub struct Bars {
    /// Limit in milliseconds for the median of the gaps. The gap of a run is its longest time without an
    /// acknowledgement.
    pub gap_p50: Option<u64>,
    /// Limit in milliseconds for the 99th percentile of the gaps. The gap of a run is its longest time without an
    /// acknowledgement.
    pub gap_p99: Option<u64>,
    /// Limit in milliseconds for the slowest recovery from a fault.
    pub healed: Option<u64>,
}

impl Bars {
    /// Returns whether a single run exceeds `gap_p99` or the limit for the recovery time.
    fn are_missed_by(&self, run: &Run) -> bool {
        let above = |took: Option<Duration>, most: Option<u64>| {
            took.zip(most).is_some_and(|(took, most)| took > Duration::from_millis(most))
        };
        above(run.gap, self.gap_p99) || above(run.healed, self.healed)
    }
}

/// Settings of the laboratory for all scenarios.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Program under test.
    pub program: PathBuf,
    /// Number of runs, instead of the scenario's own.
    pub runs: Option<u64>,
    /// Seconds that a fault lasts, instead of the scenario's own.
    pub seconds: Option<f64>,
    /// Seed of the first drawn scenario, instead of the scenario's own; see `drawn.rs`.
    pub drawn: Option<u64>,
    /// Seed of the random choices. The same seed gives the same choices, but the kernel may still schedule the
    /// processes in another order.
    pub seed: u64,
    /// Program of an older release, from which nodes are upgraded.
    pub released: Option<PathBuf>,
    /// Folder for the logs of failed runs.
    pub keep: PathBuf,
    /// Time limit for a cluster to form, and for the clients to receive everything at the end.
    pub timeout: Duration,
    /// Additional arguments for each node.
    pub arguments: Vec<String>,
    /// Whether each run gets a new cluster. Otherwise the runs of a scenario share a cluster until one of them fails.
    pub fresh: bool,
    /// Number of nodes at the start, instead of the scenario's own.
    pub nodes: Option<usize>,
    /// Whether the persistent sessions are spread over eight ranges in all scenarios.
    pub spreads_sessions: bool,
}

/// Result of one run.
#[derive(Clone, Debug, Default)]
pub struct Run {
    /// Violations and counts of the checker.
    pub findings: Findings,
    /// Longest time during the fault in which a publisher got no acknowledgement.
    pub gap: Option<Duration>,
    /// Time after the fault until all publishers were served or the cluster was healthy again, whichever the scenario
    /// measures.
    pub healed: Option<Duration>,
    /// Remarks for the output.
    pub notes: Vec<String>,
    /// Reason why the run did not finish, or a failure that the checker does not count.
    pub broken: Option<String>,
    /// Folder with the logs, if they were kept.
    pub kept: Option<PathBuf>,
}

impl Run {
    /// Returns whether the run finished without violations. Its measured times don't count here.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.broken.is_none() && self.findings.violations() == 0
    }
}

/// Returns the scenario called `name`.
#[must_use]
pub fn scenario(name: &str) -> Option<&'static Scenario> {
    // Names in release 0.2.0.
    let name = match name {
        "courses" => "drawn",
        "kill-leader-of-guests" => "kill-leader-of-remote-nodes",
        name => name,
    };
    SCENARIOS.iter().find(|scenario| scenario.name == name)
}
