//! Exhaustive model check of the state machine, for small clusters.
//!
//! Each action is one round of calls that reaches any subset of the nodes, a record that arrives without an answer, a
//! restart, a second of time, a step of the data, or a command. So every cut, lost reply and crash is covered: a node
//! that is down or cut off is one that no action involves.

use crate::rule::{Rule, SWITCHED_OFF};
use crate::*;
// The check spends half of its time in `malloc`, which this replaces.
use mimalloc as _;
use stateright::{Checker, HasDiscoveries, Model, Property};
use std::collections::BTreeSet;
use std::sync::Arc;

const LAYOUT: Layout = Layout { whole: &[], sessions: "inbox", spread: 2..=3 };
/// The clock of every node. Time passes by moving the nodes' deadlines, which keeps the number of states finite.
const NOW: Millis = 0;
const SECOND: Millis = 1000;
/// Node that leads the ranges and commits the plan in the first term.
const LEADER: usize = 0;

/// A cluster, and what may happen to it. The region of the first node is active.
#[derive(Clone, Default)]
struct Scenario {
    regions: &'static [&'static str],
    /// Number of nodes at the end of `regions` that are not in the roster yet.
    joining: usize,
    limit: Option<u64>,
    /// Change that an operator makes at any time.
    change: Option<Change>,
    /// Nodes at which an operator may promote their region, each once.
    promoters: &'static [usize],
    /// Nodes whose lease is checked. Each run follows one of them, since leases don't affect each other.
    watched: &'static [usize],
    /// Whether the sessions move to two ranges.
    splits: bool,
    switched_off: Option<Rule>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Replica {
    range: u64,
    term: Term,
    part: Part,
    /// Number of log entries.
    log: u64,
    /// The replica has all writes up to this number.
    writes: u64,
    /// Number of writes that were acknowledged when the replica last caught up. It stands for the time.
    complete_before: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Node {
    machine: Machine,
    replicas: Vec<Replica>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    nodes: Vec<Arc<Node>>,
    watched: usize,
    has_changed: bool,
    promoted_at: BTreeSet<usize>,
    /// Number of the steps of [`World::split`] that the leader has taken.
    split: u8,
    has_archived_later_term: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    /// A node calls the nodes in a bit set, and runs its first effect.
    Round(usize, u8),
    Tell(usize, usize),
    Restart(usize),
    Tick,
    Promote(usize, u8),
    Change,
    Split,
    /// A node catches up with some ranges of the first term.
    CatchUp(usize, &'static [u64]),
    /// A node gets the replicas of a completed promotion.
    Replicate(usize),
}

fn member(node: usize) -> Member {
    Member(node as u64)
}

impl Replica {
    fn holding(&self) -> Holding {
        Holding {
            store: LAYOUT.sessions.to_owned(),
            range: Range { id: self.range, lineage: 0, epoch: 1 },
            replica: 100 * self.term.number + 10 * self.term.id + self.range,
            term: self.term,
            last: [0, 0, 0, self.log],
            complete_before: Some(self.complete_before),
            part: self.part,
        }
    }

    fn is_given(&self) -> bool {
        matches!(self.part, Part::Single { handover: Handover::Given | Handover::Emptied, .. })
    }
}

impl World {
    fn record(&self, node: usize) -> &Record {
        self.nodes[node].machine.record()
    }

    fn node(&mut self, node: usize) -> &mut Node {
        Arc::make_mut(&mut self.nodes[node])
    }

    fn step(&mut self, node: usize, event: Event<'_>) -> Option<Vec<Effect>> {
        let (machine, effects) = self.nodes[node].machine.step(NOW, event).ok()?;
        self.node(node).machine = machine;
        Some(effects)
    }

    fn tell(&mut self, from: usize, to: usize) {
        if self.record(from) != self.record(to) {
            let record = self.record(from).clone();
            self.step(to, Event::Told(&record));
        }
    }

    fn call(&mut self, scenario: &Scenario, from: usize, reached: u8) -> Reports {
        let nodes = (0..self.nodes.len()).filter(|node| *node == from || reached & 1 << node != 0);
        let report = |to: usize| {
            self.tell(from, to);
            let Node { machine, replicas } = &*self.nodes[to];
            let holdings = replicas.iter().map(Replica::holding).collect();
            (member(to), machine.report(NOW, Some(scenario.regions[to].to_owned()), Some(0), holdings))
        };
        nodes.map(report).collect()
    }

    fn round(&mut self, scenario: &Scenario, node: usize, reached: u8) {
        let reports = self.call(scenario, node, reached);
        let census = Census { of_version: self.record(node).plan.version, ..Census::default() };
        let census = (node == LEADER && self.record(node).term == Term::default()).then_some(&census);
        let effects = self.step(node, Event::Round { asked_at: NOW, reports: &reports, census });
        let term = self.record(node).term;
        match effects.into_iter().flatten().next() {
            Some(Effect::Promote(source)) => {
                let mut replicas = self.node(node).replicas.iter_mut();
                replicas.find(|it| it.holding().replica == source.holding.replica).unwrap().term = term;
            }
            Some(Effect::Prepare) => {
                let division = self.record(node).promotion.as_ref().unwrap().copy.division;
                for replica in self.node(node).replicas.iter_mut().filter(|it| it.term == term) {
                    replica.part = match (replica.part, division) {
                        (Part::Single { .. }, Division::Single) => {
                            Part::Single { creation: 9, handover: Handover::Pending }
                        }
                        (Part::Single { creation, handover: Handover::Pending }, _) => {
                            Part::Single { creation, handover: Handover::Given }
                        }
                        (Part::New { creation, .. }, _) => Part::New { creation, fill: Fill::Serving },
                        (part, _) => part,
                    };
                }
                self.step(node, Event::Prepared(term));
            }
            Some(Effect::Enter) => self.enter(node),
            Some(Effect::Commit(plan)) => self.commit(plan),
            None => {}
        }
    }

    fn enter(&mut self, node: usize) {
        let term = self.record(node).term;
        self.has_archived_later_term |= self.nodes[node].replicas.iter().any(|it| it.term > term);
        self.node(node).replicas.retain(|replica| replica.term == term);
        self.step(node, Event::Entered(term));
    }

    fn commit(&mut self, plan: Plan) {
        let record = Record { plan, ..self.record(LEADER).clone() };
        self.step(LEADER, Event::Told(&record));
    }

    fn promote(&mut self, scenario: &Scenario, node: usize, reached: u8) -> Option<()> {
        let reports = self.call(scenario, node, reached);
        let event = Event::Promote { region: scenario.regions[node], at: 0, reports: &reports };
        self.step(node, event).map(drop)
    }

    fn tick(&mut self) {
        for node in self.nodes.iter_mut().filter(|it| it.machine.quiet_at > NOW || it.machine.lease.is_some()) {
            let machine = &mut Arc::make_mut(node).machine;
            machine.quiet_at = NOW.max(machine.quiet_at - SECOND);
            machine.lease.iter_mut().for_each(|lease| lease.since -= SECOND);
        }
    }

    /// Takes the next step of the move on the leader. The first write is older than the move, and the second one newer.
    fn split(&mut self, scenario: &Scenario) -> Option<()> {
        let has_seals = |region: &&str| {
            let nodes = (0..self.nodes.len()).filter(|node| scenario.regions[*node] == *region);
            let holdings: Vec<Holding> = nodes.flat_map(|it| &self.nodes[it].replicas).map(Replica::holding).collect();
            let copy = CompleteCopy::choose(&LAYOUT, holdings.iter().map(|holding| (Member(0), holding)));
            copy.is_ok_and(|copy| copy.division != Division::Single)
        };
        let (step, may_empty) = (self.split, scenario.regions.iter().all(has_seals));
        let replicas = &mut self.node(LEADER).replicas;
        let mut change = |ranges: std::ops::Range<usize>, part, writes| {
            replicas[ranges].iter_mut().for_each(|it| (it.part, it.writes, it.log) = (part, writes, it.log + 1));
        };
        let (single, new) = (|handover| Part::Single { creation: 7, handover }, |fill| Part::New { creation: 7, fill });
        match step {
            0 => {
                change(0..1, single(Handover::Pending), 1);
                let empty = Replica { part: new(Fill::Partial), log: 0, writes: 0, ..replicas[0] };
                replicas.extend(LAYOUT.spread.clone().map(|range| Replica { range, ..empty }));
            }
            1 => change(1..3, new(Fill::Sealed), 1),
            2 => change(0..1, single(Handover::Given), 1),
            3 => change(1..3, new(Fill::Serving), 2),
            4 if may_empty => change(0..1, single(Handover::Emptied), 0),
            _ => return None,
        }
        self.split += 1;
        Some(())
    }

    fn catch_up(&mut self, node: usize, range: u64) -> Option<()> {
        let leader = *self.nodes[LEADER].replicas.iter().find(|it| it.range == range)?;
        let acknowledged = if self.split > 3 { 2 } else { 1 };
        let replicas = &mut self.node(node).replicas;
        let before = replicas.iter().find(|it| it.range == range).map_or(0, |it| it.complete_before);
        replicas.retain(|it| it.range != range);
        replicas.push(Replica { complete_before: if leader.is_given() { before } else { acknowledged }, ..leader });
        replicas.sort_by_key(|it| it.range);
        Some(())
    }

    fn replicas_of(&self, term: Term) -> impl Iterator<Item = &Replica> {
        self.nodes.iter().flat_map(|node| &node.replicas).filter(move |replica| replica.term == term)
    }

    /// Returns whether a node may acknowledge a message, in any region.
    fn serves(&self, node: usize) -> bool {
        match self.nodes[node].machine.gate() {
            Gate::Open => true,
            Gate::Leased { until, .. } => until.is_some_and(|until| until > NOW),
            Gate::Closed => false,
        }
    }

    fn has_to_enter(&self, node: usize) -> bool {
        self.record(node).promoting().is_none() && self.nodes[node].machine.gate() == Gate::Closed
    }

    fn serving(&self) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(|node| self.serves(*node))
    }

    /// Forgets what no later step depends on. Only the watched node may be slow to archive its replicas.
    fn normalize(&mut self, scenario: &Scenario) {
        for node in 0..self.nodes.len() {
            if node != self.watched && self.has_to_enter(node) {
                self.enter(node);
            }
            let machine = &self.nodes[node].machine;
            let has_lease = node == self.watched && matches!(machine.gate(), Gate::Leased { .. }) && self.serves(node);
            let waits = machine.record().promoting().is_some_and(|it| it.region == scenario.regions[node]);
            let lease = machine.lease.filter(|_| has_lease);
            let (quiet_at, is_prepared) = if waits { (machine.quiet_at, machine.is_prepared) } else { (NOW, false) };
            if (lease, quiet_at, is_prepared) != (machine.lease, machine.quiet_at, machine.is_prepared) {
                let machine = &mut self.node(node).machine;
                (machine.lease, machine.quiet_at, machine.is_prepared) = (lease, quiet_at, is_prepared);
            }
        }
    }

    /// Runs without faults, and returns whether all nodes end up serving in the highest term or a later one. If a
    /// source is lost, an operator promotes again.
    fn converges(&self, scenario: &Scenario) -> bool {
        let (mut world, all) = (self.clone(), 0..self.nodes.len());
        let highest = all.clone().map(|node| self.record(node).term).max().unwrap();
        for _ in 0..20 {
            (0..5).for_each(|_| world.tick());
            for node in all.clone() {
                let is_idle = world.nodes[node].machine.gate() == Gate::Open && world.record(node).term == highest;
                match world.record(node).promoting() {
                    Some(promotion) if promotion.region != scenario.regions[node] => {
                        all.clone().for_each(|to| world.tell(node, to))
                    }
                    _ if is_idle => all.clone().for_each(|to| world.tell(node, to)),
                    _ => world.round(scenario, node, u8::MAX),
                }
            }
            let term = world.record(0).term;
            if all.clone().all(|node| world.serves(node) && world.record(node).term == term) {
                return term >= highest;
            }
            let reports = world.call(scenario, 0, u8::MAX);
            if world.record(0).obstacles(&reports).iter().any(|obstacle| matches!(obstacle, Obstacle::Lost(_))) {
                all.clone().find_map(|node| world.promote(scenario, node, u8::MAX));
            }
        }
        false
    }
}

impl Model for Scenario {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let members = self.regions.iter().enumerate().take(self.regions.len() - self.joining);
        let roster = members.map(|(node, region)| (member(node), (*region).to_owned())).collect();
        let begin = Change::Begin { active: self.regions[0].to_owned(), limit: self.limit, roster };
        let plan = Plan { phase: Phase::Steady, ..Record::default().changed(begin).unwrap() };
        let stored = Stored { record: Record { plan, ..Record::default() }, ..Stored::default() };
        let first =
            Replica { range: 0, term: Term::default(), part: Part::None, log: 0, writes: 1, complete_before: 1 };
        let node =
            |node| Node { machine: Machine::start(member(node), &LAYOUT, stored.clone(), NOW), replicas: vec![first] };
        let world = |watched: &usize| World {
            nodes: (0..self.regions.len()).map(node).map(Arc::new).collect(),
            watched: *watched,
            has_changed: false,
            promoted_at: BTreeSet::new(),
            split: 0,
            has_archived_later_term: false,
        };
        self.watched.iter().map(world).collect()
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        let all = 0..world.nodes.len();
        let is_first_term = |node: usize| world.record(node).term == Term::default();
        let subsets = |of: u8| (0..=of).filter(move |subset| subset & !of == 0);
        actions.push(Action::Tick);
        for node in all.clone() {
            let (machine, record) = (&world.nodes[node].machine, world.record(node));
            let others = all.clone().filter(|other| *other != node);
            let bits =
                |keep: &dyn Fn(usize) -> bool| others.clone().filter(|it| keep(*it)).map(|it| 1 << it).sum::<u8>();
            if all.clone().take(node).all(|other| world.record(other) != record) {
                actions
                    .extend(others.clone().filter(|to| world.record(*to) != record).map(|to| Action::Tell(node, to)));
            }
            let is_promoted = record.promoting().is_some() && record.plan.is_active(self.regions[node]);
            let renews = node == world.watched && matches!(machine.gate(), Gate::Leased { .. });
            actions.extend((is_promoted || renews).then_some(Action::Restart(node)));
            // Other rounds equal one of these after some `Tell`s.
            let (peers, agree) = (machine.peers(), bits(&|other| world.record(other) == record));
            let peers = bits(&|other| peers.contains(&member(other)));
            if renews {
                actions.extend(subsets(peers).map(|reached| Action::Round(node, reached)));
            } else if is_promoted {
                actions.extend(subsets(peers & agree).map(|reached| Action::Round(node, reached)));
            } else if world.has_to_enter(node) {
                actions.push(Action::Round(node, 0));
            }
            if node == LEADER && is_first_term(node) {
                actions.extend(subsets(agree & !peers).map(|new| Action::Round(node, agree & peers | new)));
            }
            if self.promoters.contains(&node) && !world.promoted_at.contains(&node) {
                let region = bits(&|other| self.regions[other] == self.regions[node]);
                actions.extend(subsets(region).map(|reached| Action::Promote(node, reached)));
                if !is_first_term(node) && machine.gate() == Gate::Open && world.nodes[node].replicas.is_empty() {
                    actions.push(Action::Replicate(node));
                }
            }
            if self.splits
                && self.promoters.contains(&node)
                && node != LEADER
                && is_first_term(node)
                && is_first_term(LEADER)
            {
                // The second standby only has to differ from the first one.
                let ranges: &[&[u64]] = if node == 1 { &[&[0], &[2], &[3]] } else { &[&[0, 2, 3]] };
                actions.extend(ranges.iter().map(|ranges| Action::CatchUp(node, ranges)));
            }
        }
        if is_first_term(LEADER) {
            actions.extend(self.change.as_ref().filter(|_| !world.has_changed).map(|_| Action::Change));
            actions.extend(self.splits.then_some(Action::Split));
        }
    }

    fn next_state(&self, before: &World, action: Action) -> Option<World> {
        SWITCHED_OFF.set(self.switched_off);
        let mut world = before.clone();
        match action {
            Action::Round(node, reached) => world.round(self, node, reached),
            Action::Tell(from, to) => world.tell(from, to),
            Action::Restart(node) => {
                let machine = &mut world.node(node).machine;
                *machine = Machine::start(member(node), &LAYOUT, machine.stored().clone(), NOW);
            }
            Action::Tick => world.tick(),
            Action::Promote(node, reached) => {
                world.promote(self, node, reached)?;
                world.promoted_at.insert(node);
            }
            Action::Change => {
                world.commit(before.record(LEADER).changed(self.change.clone()?)?);
                world.has_changed = true;
            }
            Action::Split => world.split(self)?,
            Action::CatchUp(node, ranges) => ranges.iter().try_for_each(|range| world.catch_up(node, *range))?,
            Action::Replicate(node) => {
                world.node(node).replicas = before.replicas_of(before.record(node).term).copied().collect();
            }
        }
        world.normalize(self);
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(ONE_TERM, |scenario, world| {
                SWITCHED_OFF.set(scenario.switched_off);
                world
                    .serving()
                    .all(|node| world.nodes[node].replicas.iter().all(|it| it.term == world.record(node).term))
            }),
            Property::<Self>::always(LEASES, |_, world| {
                let has_lease = world.serves(world.watched) && world.record(world.watched).limit().is_some();
                !has_lease || world.serving().all(|node| world.record(node).term <= world.record(world.watched).term)
            }),
            Property::<Self>::always(RECOVERY_POINT, |_, world| {
                world.serving().map(|node| world.record(node)).all(|Record { term, promotion, .. }| {
                    let Some(Promotion { copy, .. }) = promotion else { return true };
                    let is_used = |replica: &&Replica| (replica.range == 0) == (copy.division == Division::Single);
                    let mut used = world.replicas_of(*term).filter(is_used);
                    used.all(|replica| Some(replica.writes) >= copy.complete_before.max(Some(1)))
                })
            }),
            Property::<Self>::always(PROMOTION_LASTS, |scenario, world| {
                // A lease or a shorter wait only helps, so it suffices to run from the states without them.
                let has_head_start = |node: &Arc<Node>| node.machine.lease.is_some() || node.machine.quiet_at == SECOND;
                !world.has_archived_later_term && (world.nodes.iter().any(has_head_start) || world.converges(scenario))
            }),
            Property::<Self>::sometimes("all promotions complete", |scenario, world| {
                let is_last = |node| world.record(node).term.number > 0;
                world.promoted_at.len() == scenario.promoters.len() && world.serving().any(is_last)
            }),
        ]
    }
}

const ONE_TERM: &str = "no node serves from mixed terms";
const LEASES: &str = "a lease excludes a newer serving term";
const RECOVERY_POINT: &str = "nothing before the recovery point is missing";
const PROMOTION_LASTS: &str = "only a later promotion undoes one, and all nodes serve again";

impl Scenario {
    fn holds(self) {
        let checker = self.checker().spawn_bfs().join();
        println!("{} states, {} steps", checker.unique_state_count(), checker.state_count());
        checker.assert_properties();
    }

    fn violates_without(self, rule: Rule, property: &'static str) {
        let checker = Self { switched_off: Some(rule), ..self }.checker();
        let checker = checker.finish_when(HasDiscoveries::AnyOf([property].into())).spawn_bfs().join();
        assert!(checker.discovery(property).is_some(), "{property:?} holds even without {rule:?}");
    }
}

const TWO_AND_THREE: &[&str] = &["east", "east", "west", "west", "west"];
const THREE_SITES: &[&str] = &["east", "west", "north"];

fn limited(regions: &'static [&'static str], promoters: &'static [usize], watched: &'static [usize]) -> Scenario {
    Scenario { regions, limit: Some(1), promoters, watched, ..Scenario::default() }
}

fn standby_of_three() -> Scenario {
    limited(TWO_AND_THREE, &[2], &[0])
}

fn growing_standby() -> Scenario {
    Scenario { joining: 2, ..limited(&["east", "west", "west", "west"], &[1], &[0]) }
}

fn switch(promoters: &'static [usize], watched: &'static [usize]) -> Scenario {
    let regions = if promoters == [1] { &["east", "east", "east", "west"] } else { &["east", "west", "west", "west"] };
    Scenario { change: Some(Change::Switch("west".to_owned())), ..limited(regions, promoters, watched) }
}

fn split() -> Scenario {
    Scenario { regions: &["east", "west"], promoters: &[1], watched: &[0], splits: true, ..Scenario::default() }
}

fn changed_limit(from: u64, to: u64) -> Scenario {
    Scenario {
        limit: Some(from),
        change: Some(Change::Limit(to)),
        ..limited(&["east", "west", "west", "west"], &[1], &[0])
    }
}

#[test]
fn two_promotions_of_two_and_three_nodes_are_safe() {
    Scenario { promoters: &[1, 2], ..standby_of_three() }.holds();
}

#[test]
fn two_promotions_of_three_sites_are_safe_with_and_without_a_limit() {
    limited(THREE_SITES, &[1, 2], &[0, 2]).holds();
    limited(THREE_SITES, &[0, 1], &[0, 2]).holds();
    Scenario { limit: None, ..limited(THREE_SITES, &[1, 2], &[0]) }.holds();
}

#[test]
fn a_promotion_is_safe_while_the_standby_grows() {
    growing_standby().holds();
    Scenario { promoters: &[2], ..growing_standby() }.holds();
}

#[test]
fn either_side_of_a_switch_can_be_promoted_safely() {
    switch(&[1], &[0, 2]).holds();
    switch(&[2], &[0, 1]).holds();
}

#[test]
fn a_promotion_is_safe_while_the_limit_changes() {
    changed_limit(1, 3).holds();
    changed_limit(3, 1).holds();
}

#[test]
fn two_promotions_are_safe_while_the_sessions_move() {
    Scenario { promoters: &[0, 1], ..split() }.holds();
    Scenario { regions: THREE_SITES, promoters: &[1, 2], ..split() }.holds();
}

#[test]
fn each_rule_is_needed() {
    changed_limit(1, 3).violates_without(Rule::HigherTermWins, PROMOTION_LASTS);
    standby_of_three().violates_without(Rule::OneTermOfData, ONE_TERM);
    standby_of_three().violates_without(Rule::CommittedRoster, LEASES);
    growing_standby().violates_without(Rule::JointRoster, LEASES);
    switch(&[2], &[1]).violates_without(Rule::LeaseFromBothSides, LEASES);
    switch(&[1], &[2]).violates_without(Rule::AllOfActiveRegion, LEASES);
    standby_of_three().violates_without(Rule::WaitForLeases, LEASES);
    split().violates_without(Rule::CompleteCopy, RECOVERY_POINT);
}
