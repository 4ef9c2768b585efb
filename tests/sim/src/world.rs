//! State that the nodes, clients and faults of a simulation share, such as its phase, its disks, and the record of its
//! packets.

use crate::chance::Chance;
use crate::disk::NodeDisk;
use crate::growth::Growth;
use crate::history::History;
use crate::mutant::Mutant;
use crate::node::{Node, name};
use crate::regions::Regions;
use crate::run::{Kind, Plan};
use crate::scenario::Scenario;
use base_kv::{AckPolicy, KvConfig};
use base_kv_api::balance::ReplicaView;
use base_kv_api::recovery::RecoveryReport;
use base_types::NodeRun;
use simulated_net::Sim;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Arguments;
use std::future::Future;
use std::hash::{DefaultHasher, Hasher};
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Task that a client or the simulation runs on a node.
pub(crate) type Job = Box<dyn FnOnce(Rc<Node>) -> Pin<Box<dyn Future<Output = ()>>>>;
/// Queue from which a node takes its tasks.
pub(crate) type Desk = mpsc::UnboundedSender<Job>;

/// Phase of a simulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// The cluster forms.
    Forming,
    /// Clients work while faults happen.
    Storm,
    /// Clients work, and no fault happens.
    Calm,
    /// Clients publish no new messages. Subscribers fetch the queued ones.
    Drain,
    /// The clients have stopped.
    Over,
}

/// State that the nodes, clients and faults of a simulation share.
pub(crate) struct World {
    pub(crate) seed: u64,
    pub(crate) size: usize,
    /// Set if two halves of the nodes each begin a cluster. `true` means that the clients first use the second half.
    pub(crate) halves: Option<bool>,
    /// Scenario that the simulation plays, if it does not inject faults at random.
    pub(crate) scenario: Option<Scenario>,
    /// Set if the cluster gets more nodes, and spreads its sessions over eight ranges.
    pub(crate) growth: Option<Growth>,
    /// Set if the cluster has a standby region, which is promoted.
    pub(crate) regions: Option<Regions>,
    /// Highest percentage of the sessions that any node has reported as copied to eight ranges.
    copied: Cell<Option<u64>>,
    met: Cell<bool>,
    pub(crate) mutant: Option<Mutant>,
    pub(crate) disks: Vec<NodeDisk>,
    pub(crate) wrong_clocks: Vec<Arc<AtomicI64>>,
    pub(crate) history: RefCell<History>,
    now: Cell<Duration>,
    phase: Cell<Phase>,
    well: Cell<bool>,
    seats: RefCell<Vec<Option<Desk>>>,
    views: RefCell<Vec<Vec<ReplicaView>>>,
    latest: RefCell<BTreeMap<(NodeRun, &'static str), u64>>,
    trace: RefCell<Trace>,
}

struct Trace {
    hash: DefaultHasher,
    lines: VecDeque<String>,
    aloud: bool,
}

/// Maximum number of events that a simulation keeps for its report.
const LINES: usize = 2_000_000;

impl World {
    /// Returns which voters must have a command on disk before it is acknowledged. Without a scenario, every third seed
    /// uses the stricter policy.
    pub(crate) fn ack_policy(&self) -> AckPolicy {
        let in_sync = self.scenario.as_ref().map_or(self.seed.is_multiple_of(3), |scenario| scenario.in_sync);
        if in_sync { AckPolicy::InSync } else { AckPolicy::Majority }
    }

    /// Returns how long voters that have crashed wait for a missing one. Without a scenario, a simulation is short, and
    /// a voter whose disk was replaced never returns.
    pub(crate) fn wait_for_voters(&self) -> Duration {
        if self.scenario.is_some() { KvConfig::default().wait_for_voters } else { Duration::from_secs(5) }
    }

    /// Returns the largest number of voters that a store wants.
    pub(crate) fn voters(&self) -> u32 {
        if self.scenario.is_some() { 5 } else { 3 }
    }

    /// Returns the pause of a client between two packets. During a scenario, which takes minutes, clients send less.
    pub(crate) fn pause(&self, millis: u64) -> Duration {
        Duration::from_millis(if self.scenario.is_some() { 6 * millis } else { millis })
    }

    pub(crate) fn new(Plan { seed, mutant, kind, aloud }: Plan, chance: &mut Chance) -> std::io::Result<Rc<Self>> {
        let scenario = (kind == Kind::Recovery).then(|| Scenario::new(seed));
        let growth = (kind == Kind::Ranges).then(|| Growth::new(seed));
        let regions = (kind == Kind::Promotion).then(|| Regions::new(seed));
        let planned = scenario.as_ref().map(|it| it.nodes).or(growth.map(|it| it.nodes));
        let drawn = if chance.one_in(5) { 5 } else { 3 + usize::from(kind == Kind::Merge) };
        let size = planned.or(regions.as_ref().map(|it| it.nodes)).unwrap_or(drawn);
        let halves = (kind == Kind::Merge).then(|| chance.one_in(2));
        let lies = mutant == Some(Mutant::SkipFsync);
        let recovery = scenario.as_ref().and_then(|scenario| scenario.recovery);
        Ok(Rc::new(Self {
            seed,
            size,
            halves,
            scenario,
            growth,
            regions,
            copied: Cell::new(None),
            met: Cell::new(false),
            mutant,
            disks: (0..size).map(|place| NodeDisk::new(place, lies)).collect::<Result<_, _>>()?,
            wrong_clocks: (0..size).map(|_| Arc::default()).collect(),
            history: RefCell::new(History { halves: halves.is_some(), recovery, ..History::default() }),
            now: Cell::new(Duration::ZERO),
            phase: Cell::new(Phase::Forming),
            well: Cell::new(false),
            seats: RefCell::new((0..size).map(|_| None).collect()),
            views: RefCell::default(),
            latest: RefCell::default(),
            // This hasher has fixed keys, so the same events give the same hash.
            trace: RefCell::new(Trace { hash: DefaultHasher::new(), lines: VecDeque::new(), aloud }),
        }))
    }

    /// Returns the nodes that a node knows when it starts: only its own half of the cluster until the halves may meet,
    /// then all.
    pub(crate) fn side(&self, of: usize) -> Range<usize> {
        let middle = self.size / 2;
        match self.halves {
            Some(_) if !self.met.get() && of < middle => 0..middle,
            Some(_) if !self.met.get() => middle..self.size,
            _ => self.founders(),
        }
    }

    /// Returns the nodes that form the cluster.
    pub(crate) fn founders(&self) -> Range<usize> {
        0..self.growth.map_or(self.size, |growth| growth.founders)
    }

    /// Returns the nodes that have been started.
    pub(crate) fn started(&self) -> Range<usize> {
        if self.phase() == Phase::Forming { self.founders() } else { 0..self.size }
    }

    /// Returns whether a healthy cluster has its sessions in eight ranges by now.
    pub(crate) fn is_spread(&self) -> bool {
        self.growth.is_some_and(|growth| growth.begins_spread() || self.phase() != Phase::Forming)
    }

    /// Records which percentage of the sessions a node reports as copied to eight ranges.
    pub(crate) fn saw_spreading(&self, percent: u64) {
        self.copied.set(self.copied.get().max(Some(percent)));
    }

    /// Returns which percentage of the sessions is copied to eight ranges; `None` until their move has begun.
    pub(crate) fn copied(&self) -> Option<u64> {
        self.copied.get()
    }

    /// Makes all nodes known to each node that starts from now on.
    pub(crate) fn meet(&self) {
        self.met.set(true);
        self.trace(format_args!("== the two halves of the cluster may meet"));
    }

    /// Returns the running nodes that clients may use. Until the cluster is healthy again these are the nodes of one
    /// half, because otherwise a client would begin a session in each half.
    pub(crate) fn known(&self) -> Vec<usize> {
        let middle = self.size / 2;
        let home = |index: &usize| self.is_well() || self.halves.is_none_or(|second| second == (*index >= middle));
        let is_active = |index: &usize| self.regions.as_ref().is_none_or(|regions| regions.accepts_clients(*index));
        self.up().into_iter().filter(home).filter(is_active).collect()
    }

    /// Returns the simulated time since the start, as of the latest step.
    pub(crate) fn now(&self) -> Duration {
        self.now.get()
    }

    pub(crate) fn set_now(&self, now: Duration) {
        self.now.set(now);
        crate::clock::set_elapsed(now);
    }

    pub(crate) fn phase(&self) -> Phase {
        self.phase.get()
    }

    /// Records that the faults are over and every node is healthy.
    pub(crate) fn set_well(&self) {
        self.well.set(true);
        self.trace(format_args!("== the cluster is healthy"));
    }

    pub(crate) fn is_well(&self) -> bool {
        self.well.get()
    }

    pub(crate) fn enter(&self, phase: Phase) {
        self.phase.set(phase);
        self.trace(format_args!("== phase {phase:?}"));
    }

    /// Records an event. The same seed must always give the same events.
    pub(crate) fn trace(&self, what: Arguments<'_>) {
        let line = format!("{:>9.3} {what}", self.now().as_secs_f64());
        let mut trace = self.trace.borrow_mut();
        for packet in crate::packets::take() {
            trace.hash.write(packet.as_bytes());
            if trace.lines.len() == LINES {
                trace.lines.pop_front();
            }
            trace.lines.push_back(packet);
        }
        trace.hash.write(line.as_bytes());
        if trace.aloud {
            println!("{line}");
        }
        if trace.lines.len() == LINES {
            trace.lines.pop_front();
        }
        trace.lines.push_back(line);
    }

    /// Returns the hash of all events of the simulation, and the latest events.
    pub(crate) fn told(&self) -> (u64, Vec<String>) {
        let trace = self.trace.borrow();
        (trace.hash.finish(), trace.lines.iter().cloned().collect())
    }

    /// Marks a node as running and keeps the queue of its tasks.
    pub(crate) fn sit(&self, index: usize, desk: Desk) {
        self.seats.borrow_mut()[index] = Some(desk);
    }

    /// Marks a node as down.
    pub(crate) fn stand_up(&self, index: usize) {
        self.seats.borrow_mut()[index] = None;
    }

    /// Cuts the power of a node. Its disk loses the writes that were not synced.
    pub(crate) fn crash(&self, sim: &mut Sim, index: usize) {
        self.trace(format_args!("!! the process of node {} ends", name(index)));
        sim.crash(&name(index));
        self.stand_up(index);
        self.disks[index].crash();
    }

    /// Starts a node again after a crash.
    pub(crate) fn restart(&self, sim: &mut Sim, index: usize) {
        self.trace(format_args!("!! node {} starts again", name(index)));
        sim.restart(&name(index));
    }

    /// Records a recovery from a lost majority.
    pub(crate) fn recovered(&self, store: &'static str, report: RecoveryReport, by_operator: bool) {
        let who = if by_operator { "an operator" } else { "the balancer" };
        self.trace(format_args!("store {store}: {who} recovered it from a lost majority: {report:?}"));
        self.history.borrow_mut().recovered(store, report, by_operator, self.now());
    }

    /// Returns the running nodes.
    pub(crate) fn up(&self) -> Vec<usize> {
        let seats = self.seats.borrow();
        (0..self.size).filter(|index| seats[*index].is_some()).collect()
    }

    /// Runs a task on a node and returns its result, or `None` if the node is down or crashes first.
    pub(crate) async fn on<F>(&self, index: usize, work: impl FnOnce(Rc<Node>) -> F + 'static) -> Option<F::Output>
    where
        F: Future + 'static,
        F::Output: 'static,
    {
        let desk = self.seats.borrow()[index].clone()?;
        let (done, waits) = oneshot::channel();
        let job: Job = Box::new(move |node| {
            Box::pin(async move {
                // The client may have moved to another node and no longer wait for the result.
                let _ = done.send(work(node).await);
            })
        });
        desk.send(job).ok()?;
        drop(desk);
        waits.await.ok()
    }

    /// Starts a task on a node without waiting for its end. Returns whether the node is running.
    pub(crate) fn put_on<F>(&self, index: usize, work: impl FnOnce(Rc<Node>) -> F + 'static) -> bool
    where
        F: Future<Output = ()> + 'static,
    {
        let Some(desk) = self.seats.borrow()[index].clone() else { return false };
        desk.send(Box::new(move |node| Box::pin(work(node)))).is_ok()
    }

    /// Stores the state of the replicas that a node reports. If the state has changed, returns the number under which
    /// it is stored.
    pub(crate) fn put_views(&self, node: NodeRun, store: &'static str, told: Vec<ReplicaView>) -> Option<u64> {
        let mut views = self.views.borrow_mut();
        let before = self.latest.borrow().get(&(node, store)).copied();
        if before.is_some_and(|ticket| views[ticket as usize] == told) {
            return None;
        }
        let ticket = views.len() as u64;
        views.push(told);
        self.latest.borrow_mut().insert((node, store), ticket);
        Some(ticket)
    }

    pub(crate) fn views(&self, ticket: u64) -> Option<Vec<ReplicaView>> {
        self.views.borrow().get(ticket as usize).cloned()
    }
}
