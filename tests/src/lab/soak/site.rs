//! Cluster of a run, with its clients and the fault that is due or under way. One thread runs all of them: each wait
//! of the operator also runs the clients, and begins and ends the fault.

use super::access::Model;
use super::bridge::Remote;
use super::faults::FaultKind;
use super::honesty::{self, Watch};
use super::service::Service;
use super::steps::{Step, StepList};
use super::{Soak, SoakPlan, accounting, setup};
use crate::lab::cluster::Cluster;
use crate::lab::findings::Breach;
use crate::lab::load::{ClientStates, Load};
use crate::lab::net::Net;
use crate::random::Random;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use std::{io, thread};

/// Time after the last fault within which the cluster has to do what the operator waits for.
pub(super) const TIMEOUT: Duration = Duration::from_secs(90);

/// Clients of a run. They have enough sessions for each of eight ranges to get some.
pub(super) const CLIENTS: ClientStates = ClientStates {
    publishers: 7,
    sessions: 21,
    rate: 4.0,
    churn: 4.0,
    wills: 4,
    lasting: 8,
    pause: Duration::from_millis(15),
    reads_in_faults: false,
    ..ClientStates::LIGHT
};

/// Number that is part of the names and topics of the clients.
pub(super) const RUN: u32 = 1;

pub(super) const FIRST_REGION: &str = "east";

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
    /// Hosts of a region to which the link is cut.
    pub(super) unreachable: Vec<usize>,
    /// Latest backup, and the time of the clients at which it began.
    pub(super) backup: Option<(String, u64)>,
    /// Whether a fault that is due has to wait, because the manual demands that the nodes run.
    pub(super) holds_fault: bool,
    /// Connections of another tenant, which stay open during a step.
    pub(super) neighbours: Vec<TcpStream>,
    /// Line `cluster` of the step list.
    pub(super) setup: Step,
    /// Step that is under way, and its number.
    pub(super) step: Step,
    number: usize,
    pub(super) clients: ClientStates,
    pub(super) access: Model,
    pub(super) service: Service,
    pub(super) watch: Watch,
    /// Whether a step has overfilled a queue on purpose.
    pub(super) has_full_queue: bool,
    pub(super) program: PathBuf,
    /// Region of the nodes that are added from now on.
    pub(super) region: &'static str,
    /// Region of the node on each host.
    pub(super) regions: Vec<&'static str>,
    pub(super) remote: Option<Remote>,
    pub(super) arguments: Vec<String>,
    list: StepList,
    due: Option<Due>,
    fault: Option<Lasting>,
    /// Last moment at which a fault lasted.
    disturbed: Option<Instant>,
    story: Vec<String>,
}

/// Fault that has not begun yet.
struct Due {
    kind: FaultKind,
    at: Instant,
    step: Step,
}

#[derive(Clone, Copy)]
struct Lasting {
    kind: FaultKind,
    node: usize,
    until: Instant,
}

impl<'n> Site<'n> {
    /// Starts the cluster and its clients.
    pub(super) fn open(net: &'n Net, directory: &Path, plan: &SoakPlan) -> io::Result<Self> {
        let service = Service::default();
        let ((cluster, access), line) = (setup::start(net, directory, plan, &service)?, &plan.list.cluster);
        let clients = ClientStates { http: line.is("http", "yes"), ..CLIENTS };
        let members: Vec<_> = (0..cluster.len()).collect();
        let mut load = Load::start(cluster.addresses(), clients, RUN, line.seed, TIMEOUT)?;
        load.direct_to(&members);
        if clients.http {
            load.publish_over_http((0..net.hosts()).map(|node| cluster.api(node)).collect(), clients, RUN);
        }
        let arguments = setup::common_arguments(plan, cluster.directory());
        Ok(Self {
            cluster,
            load,
            random: Random::new(line.seed),
            members,
            names: (1..=net.hosts()).map(|host| format!("node{host}")).collect(),
            gone: Vec::new(),
            unreachable: Vec::new(),
            backup: None,
            holds_fault: false,
            neighbours: Vec::new(),
            setup: line.clone(),
            step: line.clone(),
            number: 0,
            clients,
            access,
            service,
            watch: Watch::default(),
            has_full_queue: false,
            program: plan.program.clone(),
            region: FIRST_REGION,
            regions: vec![FIRST_REGION; net.hosts()],
            remote: None,
            arguments,
            list: plan.list.clone(),
            due: None,
            fault: None,
            disturbed: None,
            story: Vec::new(),
        })
    }

    /// Adds a line to the story, with the time of the findings and the time of the nodes' logs.
    pub(super) fn note(&mut self, text: impl AsRef<str>) {
        let clock = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let seconds = Duration::from_nanos(self.load.now()).as_secs_f64();
        self.story.push(format!("{seconds:6.1} s  :{:02}:{:02}  {}", clock / 60 % 60, clock % 60, text.as_ref()));
    }

    pub(super) fn begin_step(&mut self, number: usize, step: &Step) {
        (self.number, self.step, self.random) = (number, step.clone(), Random::new(step.seed));
        self.note(format!("step {number}: {step}"));
    }

    /// Returns a name that no other step uses.
    pub(super) fn fresh_name(&self) -> String {
        format!("step{}", self.number)
    }

    /// Returns the path for a backup that no other step uses.
    pub(super) fn fresh_file(&self) -> String {
        self.cluster.directory().join(self.fresh_name() + ".backup").display().to_string()
    }

    /// Returns the HTTP addresses of the working members.
    pub(super) fn apis(&self) -> Vec<SocketAddr> {
        self.working().into_iter().map(|node| self.cluster.api(node)).collect()
    }

    /// Starts the node on a host, with the other members as seeds.
    pub(super) fn launch(&mut self, node: usize) -> io::Result<()> {
        self.launch_with_seeds(node, &self.members.clone())
    }

    pub(super) fn launch_with_seeds(&mut self, node: usize, seeds: &[usize]) -> io::Result<()> {
        self.load.direct_to(&self.members);
        self.cluster.change_arguments(setup::arguments(&self.arguments, &self.names[node], self.regions[node]));
        self.cluster.launch_with_seeds(node, seeds)
    }

    /// Lets the fault of the current step begin when its time has come, after the previous fault.
    pub(super) fn schedule(&mut self, kind: FaultKind) -> io::Result<()> {
        self.outlast_fault()?;
        self.due = Some(Due { kind, at: Instant::now() + self.step.seconds("after"), step: self.step.clone() });
        self.turn()
    }

    /// Returns whether a fault is under way, or is due and not on hold.
    pub(super) fn expects_fault(&self) -> bool {
        self.fault.is_some() || (self.due.is_some() && !self.holds_fault)
    }

    /// Returns the node that a fault strikes now.
    pub(super) fn victim(&self) -> Option<usize> {
        self.fault.map(|fault| fault.node)
    }

    pub(super) fn was_disturbed_lately(&self) -> bool {
        self.disturbed.is_some_and(|at| at.elapsed() < Duration::from_secs(25))
    }

    /// Shortens a fault so that it does not trigger `RecoveryBalancer`, which P5 allows to fork the history.
    pub(super) fn tolerable(&self, time: Duration) -> Duration {
        if self.setup.is("balancers", "bifromq") { time.min(Duration::from_secs(5)) } else { time }
    }

    /// Runs the clients for a moment, and begins or ends the fault. Fails as soon as a violation decides the run.
    pub(super) fn turn(&mut self) -> io::Result<()> {
        match self.fault {
            Some(Lasting { until, .. }) if until <= Instant::now() => self.end_fault()?,
            Some(Lasting { kind, node, .. }) => {
                self.disturbed = Some(Instant::now());
                kind.go_on(self, node)?;
            }
            None => self.begin_fault()?,
        }
        honesty::watch(self)?;
        self.load.play(Duration::from_millis(50))?;
        if self.list.is_decided(self.load.findings()) { Err(io::Error::other("there is a violation")) } else { Ok(()) }
    }

    fn begin_fault(&mut self) -> io::Result<()> {
        let Some(due) = self.due.as_ref().filter(|due| !self.holds_fault && due.at <= Instant::now()) else {
            return Ok(());
        };
        let mut running = self.working();
        // A node rightly refuses to start if it can't create its data directory.
        running.retain(|node| due.kind != FaultKind::FullDisk || self.cluster.look(*node, "/health").is_ok());
        let Some(Due { kind, step, .. }) = self.due.take_if(|_| !running.is_empty()) else { return Ok(()) };
        let leader = running.iter().find(|node| step.is("victim", "leader") && self.cluster.leads(**node, "inbox"));
        let node = *leader.unwrap_or_else(|| Random::new(step.seed).pick(&running));
        self.strike(kind, node, self.tolerable(step.seconds("lasts")))
    }

    /// Begins a fault now. No other one may be under way.
    pub(super) fn strike(&mut self, kind: FaultKind, node: usize, lasts: Duration) -> io::Result<()> {
        self.note(format!("  {kind:?} of host {} begins", node + 1));
        self.fault = Some(Lasting { kind, node, until: Instant::now() + lasts });
        self.disturbed = Some(Instant::now());
        self.load.fault();
        kind.begin(self, node)
    }

    /// Ends the fault that is under way, if there is one.
    pub(super) fn end_fault(&mut self) -> io::Result<()> {
        let Some(Lasting { kind, node, .. }) = self.fault.take() else { return Ok(()) };
        self.note(format!("  {kind:?} of host {} ends", node + 1));
        self.disturbed = Some(Instant::now());
        self.load.fault();
        kind.end(self, node)
    }

    /// Waits until the expected fault has ended.
    pub(super) fn outlast_fault(&mut self) -> io::Result<()> {
        while self.expects_fault() {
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
        obstacle: impl FnMut(&mut Self) -> io::Result<Option<String>>,
    ) -> io::Result<()> {
        let why = self.last_obstacle(limit, obstacle)?;
        why.map_or(Ok(()), |why| Err(io::Error::other(format!("after {limit:?} without a fault: {why}"))))
    }

    /// Like [`Self::until`], but a lasting obstacle is a violation of the given kind.
    pub(super) fn require(
        &mut self,
        breach: Breach,
        limit: Duration,
        obstacle: impl FnMut(&mut Self) -> io::Result<Option<String>>,
    ) -> io::Result<()> {
        if let Some(why) = self.last_obstacle(limit, obstacle)? {
            self.load.report(breach, why);
        }
        self.turn()
    }

    fn last_obstacle(
        &mut self,
        limit: Duration,
        mut obstacle: impl FnMut(&mut Self) -> io::Result<Option<String>>,
    ) -> io::Result<Option<String>> {
        let start = Instant::now();
        loop {
            let is_last = self.disturbed.map_or(start, |at| at.max(start)).elapsed() > limit;
            match obstacle(self)? {
                Some(_) if !is_last => {
                    self.pass((start.elapsed() / 4).clamp(Duration::from_millis(1), Duration::from_millis(500)))?
                }
                why => return Ok(why),
            }
        }
    }

    /// Runs blocking `work` on another thread, so that the clients and the fault go on.
    pub(super) fn beside_clients<T: Send + 'static>(
        &mut self,
        limit: Duration,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let work = thread::spawn(work);
        self.until(limit, |_| Ok((!work.is_finished()).then(|| "a request gets no response".to_owned())))?;
        work.join().map_err(|_| io::Error::other("a probe has panicked"))
    }

    /// Calls `work` with the MQTT and HTTP address of any working member until it succeeds.
    pub(super) fn retry<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(SocketAddr, SocketAddr) -> io::Result<T> + Clone + Send + 'static,
    ) -> io::Result<T> {
        let mut result = Err(io::Error::other("no attempt"));
        self.until(TIMEOUT, |site| {
            let (node, work) = (site.draw_working()?, work.clone());
            let (mqtt, api) = (site.cluster.mqtt(node), site.cluster.api(node));
            result = site.beside_clients(TIMEOUT, move || work(mqtt, api))?;
            Ok(result.as_ref().err().map(ToString::to_string))
        })?;
        result
    }

    /// Fails if a node has ended by itself.
    pub(super) fn check_nodes(&mut self) -> io::Result<()> {
        self.cluster.ended()?.map_or(Ok(()), |ended| Err(io::Error::other(ended)))
    }

    /// Lets the clients fetch their messages, unless the run has failed already. Returns the story and the findings.
    pub(super) fn close(mut self, result: io::Result<()>) -> io::Result<Soak> {
        if let Err(error) = result {
            self.note("the run ends early");
            if self.load.findings().violations() == 0 {
                self.load.stuck(error.to_string());
            }
            return Ok(Soak { story: self.story, findings: self.load.findings().clone() });
        }
        self.note("the clients fetch their messages");
        let apis = self.apis();
        let mut findings = self.load.finish(TIMEOUT)?;
        findings.silent += findings.lost.saturating_sub(accounting::dropped(&apis));
        // The list shows whether missing messages are still queued, or were never stored.
        if findings.lost > 0
            && let Ok(clients) = self.cluster.json(self.members[0], "/api/v1/clients?limit=200")
        {
            std::fs::write(self.cluster.directory().join("clients.json"), format!("{clients:#}"))?;
        }
        Ok(Soak { story: self.story, findings })
    }
}
