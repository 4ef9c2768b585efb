//! Runner of scenarios: starts their clusters, repeats the runs, and keeps the logs of failed ones.

use super::drawn::Drawn;
use super::{Plan, Run, Scenario, ScenarioRun};
use crate::Disk;
use crate::lab::cluster::{Cluster, ClusterSetup};
use crate::lab::net::Net;
use crate::random::Random;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// Runner of scenarios. It starts their clusters one after another.
#[derive(Debug)]
pub struct ScenarioRunner<'a> {
    net: &'a Net,
    scratch: PathBuf,
    plan: Plan,
}

impl<'a> ScenarioRunner<'a> {
    /// Creates a runner whose clusters use the directory `scratch`.
    #[must_use]
    pub fn new(net: &'a Net, scratch: &Path, plan: Plan) -> Self {
        Self { net, scratch: scratch.to_owned(), plan }
    }

    /// Returns the reason why a scenario can't run here, or `None` if it can.
    #[must_use]
    pub fn lacks(&self, scenario: &Scenario) -> Option<String> {
        if scenario.upgrades && self.plan.released.is_none() {
            return Some("it needs the program of an older release: --released PROGRAM, see docs/testing.md".into());
        }
        if scenario.links
            && let Some(why) = self.net.limits()
        {
            return Some(format!("it needs links that can be cut, but {why}"));
        }
        if scenario.disks
            && let Err(error) = Disk::new(16 << 20)
        {
            return Some(format!("each node needs a disk of its own, which needs root and loop devices: {error}"));
        }
        if scenario.room(self.plan.nodes) > self.net.hosts() {
            return Some(format!("the network has room for only {} nodes", self.net.hosts()));
        }
        scenario.refuses(self.plan.nodes)
    }

    /// Runs a scenario as often as planned and calls `heard` after each run.
    ///
    /// # Errors
    /// A tool of the laboratory fails. Failures of the cluster are in the results.
    pub fn play(&self, scenario: &Scenario, mut heard: impl FnMut(u64, &Run)) -> io::Result<Vec<Run>> {
        let (mut runs, mut cluster, mut clusters) = (Vec::new(), None, 0);
        for number in 0..self.plan.runs.unwrap_or(scenario.runs) {
            if cluster.is_none() {
                clusters += 1;
                let directory = self.scratch.join(format!("{}-{clusters}", scenario.name));
                match self.open(scenario, number, &directory) {
                    Ok(opened) => cluster = Some((opened, directory)),
                    Err(error) => {
                        let run = Run { broken: Some(format!("the cluster did not start: {error}")), ..Run::default() };
                        let run = self.keep(scenario, number, run, &directory)?;
                        heard(number, &run);
                        runs.push(run);
                        fs::remove_dir_all(&directory)?;
                        // A second cluster would not start either.
                        break;
                    }
                }
            }
            let Some((opened, directory)) = &mut cluster else { break };
            self.net.heal();
            let mut stage = ScenarioRun {
                cluster: opened,
                plan: &self.plan,
                number,
                random: Random::new(self.plan.seed.wrapping_add(number.wrapping_mul(7919))),
                load: None,
                run: Run::default(),
            };
            let result = (scenario.play)(&mut stage);
            let mut run = stage.run;
            if let Err(error) = result {
                run.broken = Some(error.to_string());
            }
            self.net.heal();
            let failed = !run.is_clean();
            if failed || scenario.bars.are_missed_by(&run) {
                run = self.keep(scenario, number, run, directory)?;
            }
            heard(number, &run);
            runs.push(run);
            let is_used_up = scenario.is_drawn || scenario.upgrades || scenario.nodes.1 > scenario.nodes.0;
            if failed || self.plan.fresh || is_used_up {
                let directory = directory.clone();
                drop(cluster.take());
                fs::remove_dir_all(directory)?;
            }
        }
        Ok(runs)
    }

    fn open(&self, scenario: &Scenario, number: u64, directory: &Path) -> io::Result<Cluster<'a>> {
        if scenario.is_drawn {
            return self.open_for(&Drawn::of_run(&self.plan, number), directory);
        }
        let nodes = self.plan.nodes.unwrap_or(scenario.nodes.0);
        let factor = scenario.timing_factor;
        let timing = (factor != 1).then(|| format!("-DclusterConfig.timingFactor={factor}"));
        let settings = scenario.settings.iter().map(|setting| format!("-D{setting}"));
        let older = self.plan.released.clone().filter(|_| scenario.upgrades);
        let spreads_sessions = scenario.spreads_sessions || self.plan.spreads_sessions;
        // A Raft group has an odd number of voters. If each node votes in all ranges, nothing is spread.
        let voters = if spreads_sessions { nodes.min(3) } else { nodes };
        let voters = voters - usize::from(voters.is_multiple_of(2));
        let setup = ClusterSetup {
            program: older.unwrap_or_else(|| self.plan.program.clone()),
            nodes,
            voters: scenario.voters.unwrap_or(voters),
            disks: scenario.disks,
            replace_after: scenario.replace_after,
            few_store_sessions: scenario.few_store_sessions,
            spreads_sessions,
            moves_sessions: scenario.moves_sessions,
            arguments: timing.into_iter().chain(settings).chain(self.plan.arguments.clone()).collect(),
        };
        let mut cluster = Cluster::prepare(self.net, setup, directory)?;
        cluster.recover_by_itself(scenario.recovery);
        cluster.launch_all(self.plan.timeout)?;
        if spreads_sessions && !scenario.moves_sessions && !scenario.upgrades {
            // The first run must meet the same settled cluster as the later ones.
            cluster.wait_settled(self.plan.timeout)?;
        }
        Ok(cluster)
    }

    /// Starts a cluster with the settings of a drawn.
    fn open_for(&self, drawn: &Drawn, directory: &Path) -> io::Result<Cluster<'a>> {
        let policy = drawn.in_sync.then(|| ["-D".to_owned(), "stateStoreConfig.ackPolicy=insync".to_owned()]);
        let setup = ClusterSetup {
            program: self.plan.program.clone(),
            nodes: drawn.nodes,
            voters: if drawn.nodes < 5 { 3 } else { 5 },
            disks: false,
            replace_after: Some(drawn.replace_dead_after_secs),
            few_store_sessions: false,
            spreads_sessions: self.plan.spreads_sessions,
            moves_sessions: false,
            arguments: policy.into_iter().flatten().chain(self.plan.arguments.clone()).collect(),
        };
        let mut cluster = Cluster::prepare(self.net, setup, directory)?;
        cluster.recover_by_itself(drawn.recovery_options().as_deref());
        cluster.launch_all(self.plan.timeout)?;
        Ok(cluster)
    }

    /// Copies the logs and findings of a run to the folder that the plan names.
    fn keep(&self, scenario: &Scenario, number: u64, mut run: Run, directory: &Path) -> io::Result<Run> {
        let to = self.plan.keep.join(format!("{}-{}-{number}", scenario.name, self.plan.seed));
        Cluster::keep_logs(directory, &to)?;
        let broken = run.broken.as_deref().unwrap_or("the run finished");
        fs::write(to.join("findings.txt"), format!("{broken}\n{}{}\n", run.findings, run.notes.join("\n")))?;
        run.kept = Some(to);
        Ok(run)
    }
}
