//! Weeks of operation in minutes: a seed draws a sequence of operators' actions and faults, and real nodes go through
//! it under load. A fault begins some seconds after its step, so that it falls into the actions that follow.
//!
//! `soak/actions.rs` lists the actions, and `soak/faults.rs` the faults. A new feature adds its action there.

mod actions;
mod bridge;
mod faults;
mod operator;
mod regions;
mod shrink;
mod site;
mod streams;
mod tenants;

pub use shrink::shrink;

use super::cluster::Cluster;
use super::findings::Findings;
use super::net::Net;
use crate::random::Random;
use actions::{ACTIONS, Action, SHORT_ACTIONS};
use faults::Fault;
use site::Site;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// Input of one run.
#[derive(Clone, Debug)]
pub struct SoakPlan {
    /// Seed from which the steps follow.
    pub seed: u64,
    /// Whether the run has only four steps, and no fault of more than 8 s.
    pub is_short: bool,
    /// Numbers of the steps to play, from 1; all steps if `None`.
    pub only: Option<Vec<usize>>,
    /// Program under test.
    pub program: PathBuf,
    /// Program of an older release. Every third run begins with it, and upgrades the nodes first.
    pub released: Option<PathBuf>,
    /// Additional arguments for `hermod start`.
    pub arguments: Vec<String>,
    /// Directory for the logs of soak runs that fail.
    pub keep: PathBuf,
}

/// Result of one run.
#[derive(Debug)]
pub struct Soak {
    /// Actions, faults and answers of the cluster, each with its time.
    pub story: Vec<String>,
    /// Violations that the clients and the operator have seen.
    pub findings: Findings,
    /// Directory with the logs, if there was a violation.
    pub kept: Option<PathBuf>,
}

/// Step of a run. Each has a seed of its own, so that it stays the same if other steps are left out.
#[derive(Clone, Copy)]
enum Step {
    Action(&'static Action, u64),
    Fault(Fault, u64),
}

impl SoakPlan {
    /// Number of hosts that the network of a run needs.
    pub const HOSTS: usize = 8;

    /// Returns the numbers of the steps that the run plays.
    #[must_use]
    pub fn numbers(&self) -> Vec<usize> {
        self.only.clone().unwrap_or_else(|| (1..=self.draw().1.len()).collect())
    }

    /// Returns the number of nodes at the start, and all steps.
    fn draw(&self) -> (usize, Vec<Step>) {
        let mut random = Random::new(self.seed);
        let nodes = *random.pick(&[3, 3, 3, 4, 5]);
        let (count, longest) = if self.is_short { (4, 8) } else { (10 + random.below(11), 60) };
        let mut steps: Vec<Step> = Vec::new();
        for number in 1..=count {
            let seed = random.below(u64::from(u32::MAX));
            // A fault needs an action after it, into which it can fall.
            let may_fail = number < count && !matches!(steps.last(), Some(Step::Fault(..)));
            steps.push(if may_fail && random.below(2) == 0 {
                Step::Fault(Fault::draw(&mut random, longest), seed)
            } else {
                Step::Action(random.pick(if self.is_short { SHORT_ACTIONS } else { ACTIONS }), seed)
            });
        }
        (nodes, steps)
    }

    /// Plays the run, with the logs of the nodes in `directory`.
    ///
    /// # Errors
    /// A tool of the laboratory fails, or the cluster does not start. Later failures of the cluster are in the result.
    pub fn play(&self, net: &Net, directory: &Path) -> io::Result<Soak> {
        let (nodes, steps) = self.draw();
        let released = self.released.clone().filter(|_| self.seed.is_multiple_of(3));
        let mut site = Site::open(net, directory, self, nodes, released.as_deref())?;
        let mut play = || {
            if released.is_some() {
                actions::upgrade(&mut site, &self.program)?;
            }
            tenants::add_neighbour(&mut site)?;
            if !self.is_short {
                streams::begin(&mut site)?;
            }
            for number in self.numbers() {
                site.neighbours = tenants::connect_neighbours(&site);
                let step = number.checked_sub(1).and_then(|index| steps.get(index));
                match *step.ok_or_else(|| io::Error::other(format!("the week has no step {number}")))? {
                    Step::Action(action, seed) => {
                        site.begin_step(seed, format!("step {number}: {}", action.name));
                        (action.play)(&mut site)?;
                    }
                    Step::Fault(fault, seed) => {
                        site.outlast_fault()?;
                        site.begin_step(seed, format!("step {number}: {fault}"));
                        site.expect(fault);
                    }
                }
                site.check_nodes()?;
            }
            site.outlast_fault()?;
            bridge::check(&mut site)?;
            site.until_healthy()?;
            if site.has_stream { streams::seek(&mut site) } else { Ok(()) }
        };
        let result = play();
        let (story, findings) = site.close(result)?;
        let kept = (findings.violations() > 0).then(|| self.keep.join(format!("soak-{}", self.seed)));
        if let Some(kept) = &kept {
            // An earlier run of the same seed may have left its logs.
            let _ = fs::remove_dir_all(kept);
            Cluster::keep_logs(directory, kept)?;
            fs::write(kept.join("findings.txt"), format!("{}\n{findings}", story.join("\n")))?;
        }
        Ok(Soak { story, findings, kept })
    }
}
