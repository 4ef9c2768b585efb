//! Scenario that may lead to recoveries from a lost majority: the nodes, their settings, and the order in which
//! nodes stop, start, hang and lose their connections. The simulation plays it with simulated nodes, and the fault
//! laboratory (`tests/src/lab`) plays it with real ones.

use super::chance::Chance;
use std::fmt;
use std::time::Duration;

/// Scenario that follows from a seed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scenario {
    /// Number of nodes. Each has a replica of each store. With four nodes, three of them vote.
    pub nodes: usize,
    /// Mode of `RecoveryBalancer`, or `None` if the nodes run without this balancer.
    pub recovery: Option<Mode>,
    /// Seconds for which the majority must be lost before `RecoveryBalancer` acts.
    pub recovery_timeout_secs: u64,
    /// Seconds that it waits for nodes that it has not met since its own node was started.
    pub recovery_timeout_after_start_secs: u64,
    /// Whether an acknowledgement waits for all voters (`ackPolicy: insync`).
    pub in_sync: bool,
    /// Seconds after which `ReplicaCntBalancer` replaces the replicas of a dead node.
    pub replace_dead_after_secs: u64,
    /// The events, each with the pause before it. After the last one, all nodes start and the network is repaired.
    pub steps: Vec<(Duration, Event)>,
}

/// Data loss that `RecoveryBalancer` accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "docs/recovery.md describes the modes")]
pub enum Mode {
    Lossy,
    Safe,
}

/// Event of a scenario. Nodes are counted from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A node loses its power.
    Crash(usize),
    /// A node is shut down normally.
    ShutDown(usize),
    /// A node that has crashed or was shut down starts again, with its disk.
    Start(usize),
    /// A node hangs for this time, as if its host was suspended.
    Hang(usize, Duration),
    /// Two nodes can't reach each other for this time.
    Cut(usize, usize, Duration),
    /// An operator runs `hermod recover` on a node with all acknowledged data, while the other node is off.
    Recover(usize),
}

/// Maximum length of a scenario.
const LONGEST: Duration = Duration::from_secs(150);

impl Scenario {
    /// Returns the scenario that follows from a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut chance = Chance::new(seed, "course");
        let nodes = chance.pick(&[1, 2, 2, 2, 3, 3, 3, 4, 5, 5]).unwrap_or(2);
        let recovery =
            chance.pick(&[None, Some(Mode::Lossy), Some(Mode::Safe), Some(Mode::Safe), Some(Mode::Safe)]).flatten();
        let recovery_timeout_secs = chance.pick(&[3, 10]).unwrap_or(10);
        let recovery_timeout_after_start_secs = chance.pick(&[0, 10, 300]).unwrap_or(300);
        let in_sync = chance.one_in(2);
        let replace_dead_after_secs = chance.pick(&[4, 300]).unwrap_or(4);
        // Nodes declare a lost node dead after some seconds, and then wait for the timeout.
        let recovered_after = recovery_timeout_secs * 1_000 + 4_000;
        let steps = if nodes == 2 && recovery == Some(Mode::Safe) && chance.one_in(2) {
            steps_with_operator(
                &mut chance,
                recovered_after.max(recovery_timeout_after_start_secs.min(10) * 1_000 + 8_000),
            )
        } else {
            with_normal_stops(&mut Chance::new(seed, "stops"), steps(&mut chance, nodes, recovered_after))
        };
        Self {
            nodes,
            recovery,
            recovery_timeout_secs,
            recovery_timeout_after_start_secs,
            in_sync,
            replace_dead_after_secs,
            steps,
        }
    }
}

impl Scenario {
    /// Returns how often the scenario takes the majority of the nodes away for long enough for a recovery. Without
    /// `RecoveryBalancer` or a second node there is none.
    #[must_use]
    pub fn lost_majorities(&self) -> usize {
        if self.recovery.is_none() || self.nodes == 1 {
            return 0;
        }
        let enough = Duration::from_secs(self.recovery_timeout_secs + 4);
        let (mut down, mut now, mut lost) = (vec![Duration::ZERO; self.nodes], Duration::ZERO, 0);
        for (at, (pause, event)) in self.steps.iter().enumerate() {
            now += *pause;
            // Until this time, the node is away.
            match *event {
                Event::Crash(node) => down[node] = Duration::MAX,
                // `RecoveryBalancer` waits for a node that was shut down normally.
                Event::Start(node) | Event::ShutDown(node) => down[node] = now,
                Event::Hang(node, time) => down[node] = down[node].max(now + time),
                Event::Cut(..) | Event::Recover(_) => {}
            }
            let next = self.steps.get(at + 1).map_or(enough, |(pause, _)| *pause);
            let away = down.iter().filter(|until| **until >= now + enough).count();
            lost += usize::from(next >= enough && away * 2 >= self.nodes);
        }
        lost
    }
}

/// Returns steps in any order. After the loss of a majority, the pause is often longer than `recovered_after`
/// milliseconds, which is long enough for a recovery.
fn steps(chance: &mut Chance, nodes: usize, recovered_after: u64) -> Vec<(Duration, Event)> {
    let (mut steps, mut length) = (Vec::new(), Duration::ZERO);
    let mut down: Vec<usize> = Vec::new();
    let mut undisturbed = 0;
    for _ in 0..chance.within(4..16) {
        // Nodes declare a lost node dead after some seconds. So the pause after the loss of a majority is often long
        // enough for a recovery, and some messages after it.
        let pause = match chance.within(0..6) {
            0 => chance.within(0..500),
            1 => chance.within(500..5_000),
            2 => chance.within(5_000..13_000),
            _ if down.len() * 2 >= nodes => recovered_after + chance.within(0..8_000),
            _ => chance.within(1_000..8_000),
        };
        // Most hangs and cuts end before the next event.
        let pause = Duration::from_millis(pause.max(std::mem::take(&mut undisturbed)));
        length += pause;
        if length > LONGEST {
            break;
        }
        let node = chance.within(0..nodes as u64) as usize;
        let other = (node + 1 + chance.within(0..nodes.max(2) as u64 - 1) as usize) % nodes;
        let event = match chance.within(0..9) {
            _ if down.contains(&node) => Event::Start(node),
            0..=3 => Event::Crash(node),
            4 | 5 if other != node => Event::Cut(node, other, chance.lasting()),
            _ => Event::Hang(node, chance.lasting()),
        };
        match event {
            Event::Crash(node) => down.push(node),
            Event::Start(node) => down.retain(|other| *other != node),
            Event::Hang(_, time) | Event::Cut(_, _, time) if !chance.one_in(3) => {
                undisturbed = time.as_millis() as u64 + chance.within(500..6_000);
            }
            _ => {}
        }
        steps.push((pause, event));
    }
    steps
}

/// Replaces some of the crashes by normal stops in half of the scenarios.
fn with_normal_stops(chance: &mut Chance, mut steps: Vec<(Duration, Event)>) -> Vec<(Duration, Event)> {
    let some = chance.one_in(2);
    for (_, event) in &mut steps {
        if let Event::Crash(node) = *event
            && some
            && chance.one_in(2)
        {
            *event = Event::ShutDown(node);
        }
    }
    steps
}

/// Returns steps for two nodes, of which at least one is off for most of the time. If the node that ran last is the
/// only one, an operator may recover its data. The other node has an older copy and may start first, but must wait.
fn steps_with_operator(chance: &mut Chance, recovered_after: u64) -> Vec<(Duration, Event)> {
    // Time after which a node that has returned has all data again.
    const IN_SYNC: u64 = 25_000;
    let first = chance.within(0..2) as usize;
    let mut steps = vec![(5_000, Event::Crash(first)), (recovered_after, Event::Recover(1 - first))];
    for _ in 0..chance.within(1..3) {
        // The node with the newest data stops, and the other one is alone for a while.
        let newest = 1 - first;
        steps.push((chance.within(2_000..10_000), Event::Crash(newest)));
        steps.push((chance.within(100..5_000), Event::Start(first)));
        let alone = recovered_after + chance.within(1_000..8_000);
        if chance.one_in(3) {
            steps.push((alone / 2, Event::Hang(first, Duration::from_millis(chance.within(1_000..5_000)))));
        }
        steps.push((alone, Event::Start(newest)));
        steps.push((IN_SYNC, Event::Crash(first)));
        if chance.one_in(2) {
            steps.push((recovered_after, Event::Recover(newest)));
        }
    }
    steps.into_iter().map(|(pause, event)| (Duration::from_millis(pause), event)).collect()
}

impl Chance {
    /// Returns a time from 1 to 60 s. Times up to 20 s are more frequent than longer ones.
    fn lasting(&mut self) -> Duration {
        let (least, most) =
            self.pick(&[(1_000, 6_000), (6_000, 20_000), (6_000, 20_000), (20_000, 60_000)]).unwrap_or((0, 1));
        Duration::from_millis(self.within(least..most))
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Crash(node) => write!(f, "node n{} loses its power", node + 1),
            Self::ShutDown(node) => write!(f, "node n{} is shut down", node + 1),
            Self::Start(node) => write!(f, "node n{} starts", node + 1),
            Self::Hang(node, time) => write!(f, "node n{} hangs for {:.1} s", node + 1, time.as_secs_f64()),
            Self::Recover(node) => write!(f, "an operator recovers the data of node n{}", node + 1),
            Self::Cut(a, b, time) => {
                write!(f, "nodes n{} and n{} can't reach each other for {:.1} s", a + 1, b + 1, time.as_secs_f64())
            }
        }
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { nodes, in_sync, recovery_timeout_secs, replace_dead_after_secs, .. } = self;
        let after_start = self.recovery_timeout_after_start_secs;
        let policy = if *in_sync { "insync" } else { "majority" };
        match self.recovery {
            Some(mode) => write!(
                f,
                "{nodes} nodes, recovery {mode:?} after {recovery_timeout_secs} s, or {after_start} s after a start"
            )?,
            None => write!(f, "{nodes} nodes, no recovery")?,
        }
        write!(f, ", ackPolicy {policy}, dead nodes replaced after {replace_dead_after_secs} s")?;
        self.steps.iter().try_for_each(|(pause, event)| write!(f, "\n  after {:.1} s, {event}", pause.as_secs_f64()))
    }
}
