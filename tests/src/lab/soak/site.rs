//! Cluster of a run, with its clients and the fault that is due or under way. One thread runs all of them: each wait
//! of the operator also runs the clients, and begins and ends the fault.

use super::SoakPlan;
use super::bridge::Remote;
use super::faults::Fault;
use crate::lab::cluster::{Cluster, ClusterSetup};
use crate::lab::findings::Findings;
use crate::lab::load::{ClientStates, Load};
use crate::lab::net::Net;
use crate::random::Random;
use std::io;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Time after the last fault within which the cluster has to do what the operator waits for.
pub(super) const TIMEOUT: Duration = Duration::from_secs(90);

/// Clients of a run. They have enough sessions for each of eight ranges to get some.
pub(super) const CLIENTS: ClientStates =
    ClientStates { sessions: 24, rate: 4.0, churn: 4.0, wills: 4, reads_in_faults: false, ..ClientStates::LIGHT };

/// Number that is part of the names and topics of the clients.
pub(super) const RUN: u32 = 1;

const FIRST_REGION: &str = "east";

/// State of a run.
pub(super) struct Site<'n> {
    pub(super) cluster: Cluster<'n>,
    pub(super) load: Load,
    pub(super) random: Random,
    /// Hosts that the operator counts as nodes of the cluster.
    pub(super) members: Vec<usize>,
    /// Name of the node on each host.
    pub(super) names: Vec<String>,
    /// Names of the nodes whose disks are gone for good.
    pub(super) gone: Vec<String>,
    /// Latest backup, and the time of the clients at which it began.
    pub(super) backup: Option<(PathBuf, u64)>,
    /// Whether a fault that is due has to wait, because the manual demands that the nodes run.
    pub(super) holds_fault: bool,
    /// Connections of another tenant, which stay open during a step.
    pub(super) neighbours: Vec<TcpStream>,
    pub(super) has_stream: bool,
    /// Region of the nodes that are added from now on.
    pub(super) region: &'static str,
    /// Region of the node on each host.
    pub(super) regions: Vec<&'static str>,
    pub(super) remote: Option<Remote>,
    arguments: Vec<String>,
    fault: Option<Timed>,
    /// Last moment at which a fault lasted.
    disturbed: Option<Instant>,
    story: Vec<String>,
}

#[derive(Clone, Copy)]
enum Timed {
    Due { fault: Fault, at: Instant },
    Lasting { fault: Fault, node: usize, until: Instant },
}

impl<'n> Site<'n> {
    /// Starts a cluster with the default balancers, and its clients.
    pub(super) fn open(
        net: &'n Net,
        directory: &Path,
        plan: &SoakPlan,
        nodes: usize,
        released: Option<&Path>,
    ) -> io::Result<Self> {
        let program = released.unwrap_or(&plan.program).to_owned();
        let setup =
            ClusterSetup { voters: 3, disks: true, moves_sessions: true, ..ClusterSetup::plain(program, nodes) };
        let mut cluster = Cluster::prepare(net, setup, directory)?;
        let names: Vec<String> = (1..=net.hosts()).map(|host| format!("node{host}")).collect();
        for (node, name) in names.iter().enumerate().take(nodes) {
            cluster.change_arguments(named(&plan.arguments, name, FIRST_REGION));
            cluster.launch(node)?;
        }
        cluster.wait_whole(TIMEOUT)?;
        let mut load = Load::start(cluster.addresses(), CLIENTS, RUN, plan.seed, TIMEOUT)?;
        if released.is_none() {
            load.hurry();
        }
        let mut site = Self {
            cluster,
            load,
            random: Random::new(plan.seed),
            members: (0..nodes).collect(),
            names,
            gone: Vec::new(),
            backup: None,
            holds_fault: false,
            neighbours: Vec::new(),
            has_stream: false,
            region: FIRST_REGION,
            regions: vec![FIRST_REGION; net.hosts()],
            remote: None,
            arguments: plan.arguments.clone(),
            fault: None,
            disturbed: None,
            story: Vec::new(),
        };
        site.note(format!("{nodes} nodes run"));
        Ok(site)
    }

    /// Adds a line to the story, with the time of the findings and the time of the nodes' logs.
    pub(super) fn note(&mut self, text: impl AsRef<str>) {
        let clock = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let seconds = Duration::from_nanos(self.load.now()).as_secs_f64();
        self.story.push(format!("{seconds:6.1} s  :{:02}:{:02}  {}", clock / 60 % 60, clock % 60, text.as_ref()));
    }

    pub(super) fn begin_step(&mut self, seed: u64, title: String) {
        self.random = Random::new(seed);
        self.note(title);
    }

    /// Starts the node on a host, with the other members as seeds.
    pub(super) fn launch(&mut self, node: usize) -> io::Result<()> {
        self.cluster.change_arguments(named(&self.arguments, &self.names[node], self.regions[node]));
        self.cluster.launch_with_seeds(node, &self.members)
    }

    /// Lets a fault begin when its time has come.
    pub(super) fn expect(&mut self, fault: Fault) {
        self.fault = Some(Timed::Due { fault, at: Instant::now() + fault.after });
    }

    /// Returns the node that a fault strikes now.
    pub(super) fn victim(&self) -> Option<usize> {
        match self.fault {
            Some(Timed::Lasting { node, .. }) => Some(node),
            _ => None,
        }
    }

    /// Returns whether a fault has lasted at any time since `moment`, or shortly before.
    pub(super) fn was_disturbed_since(&self, moment: Instant) -> bool {
        self.disturbed.is_some_and(|at| at + Duration::from_secs(15) > moment)
    }

    /// Runs the clients for a moment, and begins or ends the fault.
    pub(super) fn turn(&mut self) -> io::Result<()> {
        match self.fault {
            Some(Timed::Due { fault, at }) if at <= Instant::now() && !self.holds_fault => self.begin_fault(fault)?,
            Some(Timed::Lasting { until, .. }) if until <= Instant::now() => self.end_fault()?,
            Some(Timed::Lasting { fault, node, .. }) => {
                self.disturbed = Some(Instant::now());
                fault.kind.go_on(self, node)?;
            }
            _ => {}
        }
        self.load.play(Duration::from_millis(50))
    }

    fn begin_fault(&mut self, fault: Fault) -> io::Result<()> {
        let running: Vec<usize> = self.members.iter().copied().filter(|node| self.cluster.runs(*node)).collect();
        if running.is_empty() {
            return Ok(());
        }
        let leader = running.iter().find(|node| fault.strikes_leader && self.cluster.leads(**node, "inbox"));
        let node = *leader.unwrap_or_else(|| self.random.pick(&running));
        self.note(format!("  {:?} of host {} begins", fault.kind, node + 1));
        self.fault = Some(Timed::Lasting { fault, node, until: Instant::now() + fault.lasts });
        self.disturbed = Some(Instant::now());
        self.load.fault();
        fault.kind.begin(self, node)
    }

    /// Ends the fault that is under way, if there is one.
    pub(super) fn end_fault(&mut self) -> io::Result<()> {
        let Some(Timed::Lasting { fault, node, .. }) = self.fault else { return Ok(()) };
        self.note(format!("  {:?} of host {} ends", fault.kind, node + 1));
        (self.fault, self.disturbed) = (None, Some(Instant::now()));
        self.load.fault();
        fault.kind.end(self, node)
    }

    /// Waits until the last fault that was drawn has ended.
    pub(super) fn outlast_fault(&mut self) -> io::Result<()> {
        while self.fault.is_some() {
            self.turn()?;
        }
        Ok(())
    }

    pub(super) fn pass(&mut self, time: Duration) -> io::Result<()> {
        let start = Instant::now();
        while start.elapsed() < time {
            self.turn()?;
        }
        Ok(())
    }

    /// Waits until `obstacle` returns `None`. Fails with the last obstacle if that takes longer than `limit` without a
    /// fault.
    pub(super) fn until(
        &mut self,
        limit: Duration,
        mut obstacle: impl FnMut(&mut Self) -> io::Result<Option<String>>,
    ) -> io::Result<()> {
        let start = Instant::now();
        while let Some(why) = obstacle(self)? {
            if self.disturbed.map_or(start, |at| at.max(start)).elapsed() > limit {
                return Err(io::Error::other(format!("after {limit:?} without a fault: {why}")));
            }
            self.pass(Duration::from_millis(200))?;
        }
        Ok(())
    }

    /// Fails if a node has ended by itself.
    pub(super) fn check_nodes(&mut self) -> io::Result<()> {
        self.cluster.ended()?.map_or(Ok(()), |ended| Err(io::Error::other(ended)))
    }

    /// Lets the clients fetch their messages, unless the run has failed already. Returns the story and the findings.
    pub(super) fn close(mut self, result: io::Result<()>) -> io::Result<(Vec<String>, Findings)> {
        if let Err(error) = result {
            self.note("the week ends early");
            self.load.give_up_rollback();
            self.load.stuck(error.to_string());
            return Ok((self.story, self.load.findings().clone()));
        }
        self.note("the clients fetch their messages");
        Ok((self.story, self.load.finish(TIMEOUT)?))
    }
}

fn named(arguments: &[String], name: &str, region: &str) -> Vec<String> {
    let own = [format!("-DclusterConfig.name={name}"), format!("-DclusterConfig.labels=region={region}")];
    [arguments, &own, &["-Dauth.providers=[clusterUsers]".to_owned()]].concat()
}
