//! Runs a simulation: a cluster forms, gets load and faults, recovers, and is then checked.

use crate::chance::Chance;
use crate::devices::{
    ClientWithWill, Keeper, Publisher, StreamOperator, StreamWorker, Subscriber, WILLS, has_stream, supervise,
};
use crate::faults::Faults;
use crate::growth::{Growth, Onset};
use crate::history::History;
use crate::invariants::{self, Finding};
use crate::mutant::Mutant;
use crate::node::{self, SESSIONS, STORES, name};
use crate::play::play;
use crate::regions;
use crate::world::{Phase, World};
use base_kv::{AckPolicy, RangeSpec};
use base_kv_api::balance::Role;
use base_types::QoS;
use hermod_data_path::sim::BOUND;
use inbox_store::Division;
use simulated_net::{Outcome, Sim};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::{Once, mpsc};
use std::time::Duration;
use tokio::time::sleep;

/// Parameters of a simulation.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// Seed from which all random choices follow.
    pub seed: u64,
    /// Fault that is put into the code on purpose.
    pub mutant: Option<Mutant>,
    /// Kind of events that happen to the cluster.
    pub kind: Kind,
    /// Whether every event is printed to standard output.
    pub aloud: bool,
}

/// Kind of events that happen to a simulated cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Faults at random for some seconds, of which each leaves the majority of the nodes intact or is short.
    Faults,
    /// The same, while two halves of the nodes, which have each begun a cluster, become one.
    Merge,
    /// The same, while the cluster gets more nodes and spreads its persistent sessions over eight ranges.
    Ranges,
    /// A [`Scenario`](crate::scenario::Scenario) of some minutes in which the cluster may lose its majority and recover
    /// from that, several times.
    Recovery,
    /// The active region is lost, the standby is promoted, and the old region returns at any step.
    Promotion,
}

/// Result of a simulation.
pub struct Report {
    /// Seed of the simulation.
    pub seed: u64,
    /// Violations of the invariants.
    pub findings: Vec<Finding>,
    /// Hash of all events. The same seed always gives the same hash.
    pub hash: u64,
    /// Latest events of the simulation, one per line.
    pub told: Vec<String>,
    /// Number of faults that the simulation injected.
    pub faults: u64,
    /// Number of acknowledged messages.
    pub acked: usize,
    /// Number of PUBLISH packets that clients received.
    pub delivered: usize,
    /// Number of recoveries from a lost majority.
    pub recoveries: usize,
    /// Number of Raft groups that had a leader. Each recovery begins a new group.
    pub groups: usize,
    /// Simulated time.
    pub simulated: Duration,
}

/// Time limit for the cluster to form.
const FORMS: Duration = Duration::from_secs(40);
const STORM: (u64, u64) = (8_000, 16_000);
/// Time limit for the cluster to recover after the last fault.
const HEALS: Duration = Duration::from_secs(10);
/// Time limit for the cluster to recover after a scenario, if its halves began separately and must be joined first, or
/// with `ackPolicy: insync`: a voter that was late several times gets its vote back only after 30 s.
const JOINS: Duration = Duration::from_secs(60);
const CALM: Duration = Duration::from_secs(2);
const DRAINS: Duration = Duration::from_secs(15);

/// Runs a simulation in a thread of its own, because libraries keep state per thread that must not affect the next
/// simulation.
#[must_use]
pub fn run(plan: Plan) -> Report {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if !tell_panic(panic) {
                before(panic);
            }
        }));
    });
    let (report, reported) = mpsc::channel();
    let failed = report.clone();
    let thread = std::thread::Builder::new().name(format!("seed {}", plan.seed)).stack_size(16 << 20);
    let ran = thread.spawn(move || {
        TELLS.set(Some((plan.seed, report.clone())));
        // The caller waits for this report, so the channel is open.
        let _ = report.send(run_here(plan));
    });
    if let Err(error) = ran {
        let _ = failed.send(Report::broken(plan.seed, format!("can't start a thread for the simulation: {error}")));
    }
    drop(failed);
    for minutes in 1.. {
        match reported.recv_timeout(Duration::from_secs(60)) {
            Ok(report) => return report,
            Err(mpsc::RecvTimeoutError::Disconnected) => break,
            // Simulated time goes on only while all tasks wait.
            Err(mpsc::RecvTimeoutError::Timeout) => eprintln!(
                "seed {} has run for {minutes} min: if its events stop (--aloud), a task of a node runs without a pause",
                plan.seed
            ),
        }
    }
    Report::broken(plan.seed, "the thread of the simulation ended without a report".into())
}

thread_local! {
    static TELLS: RefCell<Option<(u64, mpsc::Sender<Report>)>> = const { RefCell::new(None) };
}

/// Reports a panic as the result of the simulation. The thread then stays parked for ever, because unwinding it would
/// panic again and abort the process.
fn tell_panic(panic: &std::panic::PanicHookInfo<'_>) -> bool {
    let Some((seed, tells)) = TELLS.take() else { return false };
    let at = panic.location().map(ToString::to_string).unwrap_or_default();
    let _ = tells.send(Report::broken(seed, format!("{} at {at}", panic.payload_as_str().unwrap_or_default())));
    drop(tells);
    loop {
        std::thread::park();
    }
}

fn run_here(plan: Plan) -> Report {
    base_kv::sim::begin(plan.seed);
    plan.mutant.into_iter().for_each(Mutant::begin);
    let mut chance = Chance::new(plan.seed, "run");
    let world = match World::new(plan, &mut chance) {
        Ok(world) => world,
        Err(error) => return Report::broken(plan.seed, format!("can't create the directories of the nodes: {error}")),
    };
    let mut faults = 0;
    let broken = drive(&world, plan, &mut chance, &mut faults).err().map(|error| error.to_string());
    let history = world.history.borrow();
    let mut findings = match broken {
        Some(cause) => vec![Finding { invariant: "the simulation completes", what: cause }],
        None => invariants::check(&history),
    };
    findings.truncate(40);
    let (hash, told) = world.told();
    let acked = history.published.values().filter(|published| published.acked_at.is_some()).count();
    let (delivered, simulated) = (history.deliveries.len(), world.now());
    let recoveries = history.recoveries.len();
    let groups = history.led.iter().map(|(store, range, ..)| (store, range)).collect::<BTreeSet<_>>().len();
    Report { seed: plan.seed, findings, hash, told, faults, acked, delivered, recoveries, groups, simulated }
}

impl Report {
    fn broken(seed: u64, what: String) -> Self {
        let findings = vec![Finding { invariant: "the simulation completes", what }];
        let (told, simulated) = (Vec::new(), Duration::ZERO);
        let (faults, recoveries, groups) = (0, 0, 0);
        Self { seed, findings, hash: 0, told, faults, acked: 0, delivered: 0, recoveries, groups, simulated }
    }
}

fn drive(world: &Rc<World>, plan: Plan, chance: &mut Chance, count: &mut u64) -> Outcome {
    let mut sim = Sim::new(chance.next());
    world.founders().for_each(|index| start(world, &mut sim, index));
    let mine = Rc::clone(world);
    sim.start("devices", move || devices(Rc::clone(&mine)));

    until(world, &mut sim, FORMS, Goal::Well)?.map_err(|why| format!("the cluster does not form: {why}"))?;
    world.enter(Phase::Storm);
    if let Some(scenario) = &world.scenario {
        world.trace(format_args!("{scenario}"));
        play(world, &mut sim, scenario)?;
        *count = scenario.steps.len() as u64;
    } else if let Some(regions) = &world.regions {
        regions::play(world, &mut sim, regions)?;
        *count = 1;
    } else {
        storm(world, &mut sim, chance, count)?;
    }
    world.enter(Phase::Calm);
    let healing = world.now();
    let is_quick = plan.kind == Kind::Faults && world.ack_policy() == AckPolicy::Majority;
    let timeout = if is_quick { HEALS } else { JOINS };
    let healed = until(world, &mut sim, timeout, Goal::Well)?;
    let took = world.now() - healing;
    world.history.borrow_mut().healed = healed.clone().map(|()| took);
    if healed.is_ok() {
        world.set_well();
        pass(world, &mut sim, CALM)?;
    }
    world.enter(Phase::Drain);
    // A message that is still missing is no error here; the invariants report it.
    let drains = if world.history.borrow().may_lack_data() { CALM } else { DRAINS };
    let drained = until(world, &mut sim, drains, Goal::Drained)?;
    world.trace(format_args!("all messages and wills have arrived: {drained:?}"));
    world.enter(Phase::Over);
    look(world, &mut sim)
}

fn start(world: &Rc<World>, sim: &mut Sim, index: usize) {
    let world = Rc::clone(world);
    sim.start(name(index), move || node::run(Rc::clone(&world), index));
}

/// Starts the nodes that join the cluster, and lets it work until its faults must begin.
fn grow(world: &Rc<World>, sim: &mut Sim, growth: Growth) -> Outcome {
    world.trace(format_args!("== the cluster grows: {growth:?}"));
    (growth.founders..growth.nodes).for_each(|index| start(world, sim, index));
    let (copied, delay) = match growth.onset {
        Onset::Joining(delay) => (None, delay),
        Onset::Copying(delay) => (Some(0), delay),
        Onset::Frozen => (Some(99), Duration::ZERO),
        Onset::LeaderHangs { after, lasts } => return hang_leader(world, sim, after, lasts),
    };
    let deadline = world.now() + JOINS;
    while world.copied() < copied {
        if world.now() > deadline {
            return Err("the sessions don't move to eight ranges, although nothing fails".into());
        }
        step(world, sim)?;
    }
    pass(world, sim, delay)
}

/// Suspends the leader of the single range of the sessions after a while, and resumes it later.
fn hang_leader(world: &Rc<World>, sim: &mut Sim, after: Duration, lasts: Duration) -> Outcome {
    pass(world, sim, after)?;
    let leads = |node: Rc<node::Node>| async move {
        Ok(node.host.replicas(SESSIONS).iter().any(|replica| replica.range.id == 0 && replica.role == Role::Leader))
    };
    let leader = name(ask_all(world, sim, leads)??.iter().position(|leads| *leads).unwrap_or(0));
    world.trace(format_args!("!! node {leader} hangs for {lasts:?}"));
    sim.suspend(&leader);
    pass(world, sim, lasts)?;
    sim.resume(&leader);
    pass(world, sim, CALM)
}

pub(crate) fn pass(world: &Rc<World>, sim: &mut Sim, time: Duration) -> Outcome {
    let until = world.now() + time;
    while world.now() < until {
        step(world, sim)?;
    }
    Ok(())
}

/// Lets faults happen at random for some seconds.
fn storm(world: &Rc<World>, sim: &mut Sim, chance: &mut Chance, count: &mut u64) -> Outcome {
    let mut calm = Duration::from_millis(500);
    if let Some(growth) = world.growth {
        grow(world, sim, growth)?;
        calm = Duration::ZERO;
    }
    let ends = world.now() + Duration::from_millis(chance.within(STORM.0..STORM.1));
    let mut faults = Faults::new(world, world.now() + calm);
    if world.halves.is_some() {
        meet(world, sim, chance, &mut faults)?;
    }
    while world.now() < ends {
        step(world, sim)?;
        faults.step(sim)?;
    }
    faults.heal(sim);
    *count = faults.count;
    Ok(())
}

/// Lets both halves of the cluster work for a while. Then one node restarts with the addresses of all nodes, so that
/// the halves find each other.
fn meet(world: &Rc<World>, sim: &mut Sim, chance: &mut Chance, faults: &mut Faults) -> Outcome {
    pass(world, sim, Duration::from_millis(chance.within(500..4_000)))?;
    world.meet();
    let node = chance.within(0..world.size as u64) as usize;
    faults.crash(sim, node, world.now() + Duration::from_millis(200));
    Ok(())
}

pub(crate) fn step(world: &Rc<World>, sim: &mut Sim) -> Outcome {
    sim.step()?;
    world.set_now(sim.elapsed());
    Ok(())
}

#[derive(Clone, Copy)]
enum Goal {
    Well,
    Drained,
}

/// Advances the simulation until a goal is reached. Returns an inner error with the reason if that takes too long.
fn until(
    world: &Rc<World>,
    sim: &mut Sim,
    within: Duration,
    goal: Goal,
) -> Result<Result<(), String>, Box<dyn std::error::Error>> {
    let deadline = world.now() + within;
    loop {
        let why = match goal {
            Goal::Well => ask_all(world, sim, |node| async move { node.is_well(wanted_voters(&node)).await })?,
            Goal::Drained => {
                (0..50).try_for_each(|_| step(world, sim))?;
                drained(&world.history.borrow()).map(|()| Vec::new())
            }
        };
        match why {
            Ok(_) => return Ok(Ok(())),
            Err(why) if world.now() >= deadline => return Ok(Err(why)),
            Err(_) => {}
        }
    }
}

/// Returns the number of voters that each store must have when the cluster is healthy. With an even number of nodes
/// above two, one of them is a learner.
fn wanted_voters(node: &node::Node) -> usize {
    let voting = node.world.regions.as_ref().map_or(node.world.side(node.index), regions::Regions::voters);
    let nodes = voting.len().min(node.world.voters() as usize);
    if nodes > 2 && nodes.is_multiple_of(2) { nodes - 1 } else { nodes }
}

/// Checks that every subscriber has received all messages and wills that it must get. The error names one that is
/// missing.
fn drained(history: &History) -> Result<(), String> {
    for subscriber in history.subscriptions.keys() {
        let (expected, got) = (history.expected(subscriber, BOUND), history.got(subscriber));
        if let Some(missing) = expected.difference(&got).next() {
            return Err(format!("subscriber {subscriber} has not received message {missing:?}"));
        }
    }
    match invariants::missing_wills(history).pop().or_else(|| invariants::missing_in_stream(history).pop()) {
        Some(missing) => Err(missing),
        None => Ok(()),
    }
}

/// Asks all nodes, one after another, and advances the simulation until each has answered. Returns the first error of a
/// node.
fn ask_all<F, T>(
    world: &Rc<World>,
    sim: &mut Sim,
    ask: impl Fn(Rc<node::Node>) -> F + Clone + 'static,
) -> Result<Result<Vec<T>, String>, Box<dyn std::error::Error>>
where
    F: Future<Output = Result<T, String>> + 'static,
    T: 'static,
{
    let mut all = Vec::new();
    for index in world.started() {
        let answer = Rc::new(RefCell::new(None));
        let (mine, ask) = (Rc::clone(&answer), ask.clone());
        let asked = world.put_on(index, move |node| async move {
            let answered = ask(node).await;
            *mine.borrow_mut() = Some(answered);
        });
        let timeout = world.now() + Duration::from_secs(3);
        while asked && answer.borrow().is_none() && world.now() < timeout {
            step(world, sim)?;
        }
        let answered = answer.borrow_mut().take();
        match answered {
            Some(Ok(answer)) => all.push(answer),
            Some(Err(why)) => {
                (0..20).try_for_each(|_| step(world, sim))?;
                return Ok(Err(format!("node {}: {why}", name(index))));
            }
            None => {
                (0..20).try_for_each(|_| step(world, sim))?;
                return Ok(Err(format!("node {} does not answer", name(index))));
            }
        }
    }
    Ok(Ok(all))
}

/// Runs the simulated clients until the simulation is over.
async fn devices(world: Rc<World>) -> Outcome {
    let topics = |from: &[usize]| from.iter().map(|n| format!("t/{n}")).collect::<Vec<_>>();
    let timeout = Duration::from_secs(5);
    for (number, qos) in [(1, QoS::AtLeastOnce), (2, QoS::ExactlyOnce), (3, QoS::AtLeastOnce)] {
        let publisher = Publisher::new(&world, number, qos, topics(&[1, 2])).ok_or("invalid client name")?;
        tokio::task::spawn_local(supervise(Rc::clone(&world), publisher, timeout));
    }
    let subscribers = [
        ("s1", QoS::AtLeastOnce, topics(&[1, 2]), None),
        ("s2", QoS::ExactlyOnce, topics(&[1, 2]), None),
        ("s3", QoS::AtLeastOnce, topics(&[1]), Some("t/2".to_owned())),
        ("w", QoS::AtLeastOnce, vec![WILLS.to_owned()], None),
    ];
    for (name, qos, topics, other) in subscribers {
        let subscriber = Subscriber::new(&world, name, qos, topics, other).ok_or("invalid client name")?;
        tokio::task::spawn_local(supervise(Rc::clone(&world), subscriber, timeout * 2));
    }
    for (name, qos) in
        [("s4", QoS::AtLeastOnce), ("s5", QoS::ExactlyOnce)].into_iter().filter(|_| world.growth.is_some())
    {
        let subscriber = Subscriber::steady(&world, name, qos, topics(&[1, 2])).ok_or("invalid client name")?;
        tokio::task::spawn_local(supervise(Rc::clone(&world), subscriber, Subscriber::FOR_EVER));
    }
    for number in [1, 2] {
        // One client uses the first client id. Two clients compete for the second.
        for hand in 0..number {
            let mortal = ClientWithWill::new(&world, number, hand).ok_or("invalid client name")?;
            tokio::task::spawn_local(supervise(Rc::clone(&world), mortal, timeout));
        }
    }
    for topic in ["r/1", "r/2"] {
        for reads in [false, true] {
            tokio::task::spawn_local(supervise(Rc::clone(&world), Keeper::new(&world, topic, reads), timeout));
        }
    }
    // The other mutants show without a stream, and sooner.
    if has_stream(world.seed) && world.mutant.is_none_or(|mutant| mutant == Mutant::StaleAdvance) {
        tokio::task::spawn_local(supervise(Rc::clone(&world), Rc::new(StreamOperator(Rc::clone(&world))), timeout));
        for number in [1, 2] {
            tokio::task::spawn_local(supervise(Rc::clone(&world), StreamWorker::new(&world, number), timeout));
        }
    }
    while world.phase() != Phase::Over {
        sleep(Duration::from_millis(50)).await;
    }
    // The simulation ends with this task, and the final check of the replicas still needs simulated time.
    sleep(Duration::from_secs(300)).await;
    Ok(())
}

/// Records the final state of the replicas and routes for the invariants.
fn look(world: &Rc<World>, sim: &mut Sim) -> Outcome {
    let parts = Division::Spread.ranges().filter(|_| world.is_spread()).map(|id| RangeSpec { store: SESSIONS, id });
    let is_used = |spec: &RangeSpec| spec.store != SESSIONS || !world.is_spread();
    for spec in STORES.map(RangeSpec::whole).into_iter().filter(is_used).chain(parts) {
        look_at_replicas(world, sim, spec)?;
    }
    let wanted: Vec<_> = {
        let history = world.history.borrow();
        let topics = |(name, of): (&String, &Vec<crate::history::Subscription>)| {
            let topics: std::collections::BTreeSet<_> = of.iter().map(|s| s.topic.clone()).collect();
            topics.into_iter().map(|topic| (name.clone(), topic)).collect::<Vec<_>>()
        };
        history.subscriptions.iter().flat_map(topics).collect()
    };
    for (client, to) in wanted {
        let asked = Rc::new((client, to));
        let mine = Rc::clone(&asked);
        let leads = ask_all(world, sim, move |node| {
            let asked = Rc::clone(&mine);
            async move { Ok(crate::devices::topic(&asked.1).is_some_and(|topic| node.leads_to(&topic, &asked.0))) }
        })?;
        for (node, leads) in leads.unwrap_or_default().into_iter().enumerate() {
            world.history.borrow_mut().routes.push((asked.0.clone(), asked.1.clone(), node, leads));
        }
    }
    Ok(())
}

/// Records the checksums of the replicas of a range, and the Raft groups to which they belong.
fn look_at_replicas(world: &Rc<World>, sim: &mut Sim, spec: RangeSpec) -> Outcome {
    let RangeSpec { store, id } = spec;
    let mut sums = Vec::new();
    // The stores still clean up, so replicas may differ for a moment. Only a lasting difference counts.
    for _ in 0..20 {
        sums = match ask_all(world, sim, move |node| async move { Ok(node.checksum(spec).await) })? {
            Ok(sums) => sums.into_iter().flatten().collect(),
            Err(why) => vec![Err(why)],
        };
        if sums.iter().all(|sum| sum.is_ok() && *sum == sums[0]) {
            break;
        }
        (0..100).try_for_each(|_| step(world, sim))?;
    }
    world.trace(format_args!("store {store}, range {id}: checksum and number of keys of each replica: {sums:?}"));
    world.history.borrow_mut().replicas.insert((store, id), sums);
    let replicas = ask_all(world, sim, move |node| async move { Ok(node.host.replicas(store)) })?;
    let groups = replicas.unwrap_or_default().into_iter().flatten().map(|view| view.range);
    world.history.borrow_mut().lineages.insert((store, id), groups.filter(|group| group.id == id).collect());
    Ok(())
}
