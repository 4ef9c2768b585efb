//! A simulated cluster: its nodes and ranges carry out commands, and tests kill, disconnect, wipe and restart its
//! nodes.
//!
//! Raft is simplified: a group has one true membership and at most one true leader, which needs a reachable majority.
//! The view of each node is separate from that truth: gossip arrives late and does not cross a network partition, a
//! deposed leader still considers itself the leader, and a restart forgets everything.

mod commands;
mod gossip;
mod outcome;
mod raft;
mod recovery;

use crate::{BalancerSpec, Controller, Registry, StoreSetup, other_lineage};
use base_kv_api::balance::{Balancer, Command, NodeView, ReplicaView, Role};
use base_kv_api::{RangeId, ReplicaId};
use base_types::{NodeId, WallMs};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

pub(crate) const TICK: Duration = Duration::from_millis(500);
/// Time that a node waits after its start for gossip from nodes that it knew before. Then it considers the silent ones
/// dead.
const MEETING: Duration = Duration::from_secs(5);
const DEAD_AFTER_SWIM: Duration = Duration::from_secs(4);

/// The SplitMix64 random number generator.
pub(crate) struct Rng(pub u64);

impl Rng {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        x ^ (x >> 31)
    }

    pub(crate) fn below(&mut self, limit: usize) -> usize {
        (self.next() % limit.max(1) as u64) as usize
    }

    pub(crate) fn chance(&mut self, percent: usize) -> bool {
        self.below(100) < percent
    }
}

/// A replica on a disk, with its own view of the range.
#[derive(Clone)]
struct Replica {
    view: ReplicaView,
    /// Time when the replica was last part of a working majority.
    worked: Duration,
}

/// The true state of a range, independent of what nodes know.
#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) range: RangeId,
    pub(crate) voters: BTreeMap<ReplicaId, NodeId>,
    pub(crate) joint: Option<BTreeMap<ReplicaId, NodeId>>,
    pub(crate) learners: BTreeMap<ReplicaId, NodeId>,
    pub(crate) leader: Option<ReplicaId>,
    term: u64,
    config: u64,
    last: u64,
    committed: u64,
    at: BTreeMap<ReplicaId, u64>,
    /// First and last moment of the present period in which the range has had a leader with a majority.
    working: Option<(Duration, Duration)>,
}

impl Group {
    /// Returns a group without members.
    fn empty(range: RangeId) -> Self {
        Self {
            range,
            voters: BTreeMap::new(),
            joint: None,
            learners: BTreeMap::new(),
            leader: None,
            term: 0,
            config: 0,
            last: 0,
            committed: 0,
            at: BTreeMap::new(),
            working: None,
        }
    }
}

/// A majority that was interrupted for at most this long counts as having worked without interruption.
const BREAK: Duration = Duration::from_secs(8);

/// Returns the wall clock time, which is the same on all nodes.
fn wall(now: Duration) -> WallMs {
    WallMs(1_800_000_000_000 + now.as_millis() as u64)
}

/// The knowledge that a node has of another node.
#[derive(Clone)]
struct Heard {
    view: NodeView,
    last: Duration,
    dead_since: Option<Duration>,
    left: bool,
    late: bool,
}

pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) up: bool,
    pub(crate) draining: bool,
    left: bool,
    started: Duration,
    run: u64,
    store: u64,
    counter: u64,
    disk: Vec<Replica>,
    archived: Vec<Replica>,
    heard: BTreeMap<NodeId, Heard>,
    /// Nodes that this node has met, stored on its disk, and whether each was shut down normally.
    remembered: BTreeMap<NodeId, bool>,
    controller: Controller,
    flight: Option<(Duration, Command)>,
    /// Part of the network that the node is in. Nodes reach only nodes in the same part.
    pub(crate) part: usize,
}

/// Function that gets the number of a node, counted from 0, and returns the balancers to test on that node.
pub(crate) type Policies = Rc<dyn Fn(usize) -> Vec<Box<dyn Balancer>>>;

pub(crate) struct World {
    pub(crate) rng: Rng,
    pub(crate) now: Duration,
    /// Time that passes in one tick.
    pub(crate) step: Duration,
    pub(crate) nodes: Vec<Node>,
    pub(crate) groups: Vec<Group>,
    pub(crate) wanted: u32,
    pub(crate) learners: i32,
    /// Number of ranges of the store. The data of a store with several ranges is spread over them.
    pub(crate) ranges: u64,
    /// Gossip between connected nodes arrives within half a second.
    pub(crate) prompt: bool,
    /// Number of times that a node created a range. If two nodes create the same range, it counts twice.
    pub(crate) made: usize,
    /// Number of recoveries that were ever done.
    pub(crate) recovered: usize,
    /// Commands that were carried out, with time and node.
    pub(crate) done: Vec<(Duration, NodeId, Command)>,
    seeds: usize,
    lineage: u64,
    /// Nodes that have lost their data directory, each with the number of its machine. The machine now runs a new node,
    /// with a new ID, at the same address.
    replaced: BTreeMap<NodeId, usize>,
    /// Options of `RecoveryBalancer`; `None` if that balancer is not used.
    pub(crate) recovery: Option<Value>,
    /// Nodes may create ranges without a majority of the seeds.
    pub(crate) apart: bool,
    /// Number of ranges that were given up because another node had created the same range.
    pub(crate) archived: usize,
    /// The configured balancers of each node; `None` for the default ones, with short timeouts.
    pub(crate) list: Option<Vec<BalancerSpec>>,
    /// Balancers to test, which are asked after the configured ones.
    pub(crate) policies: Option<Policies>,
    /// Rules that were broken. Each one is a mistake of a balancer or of the simulation.
    pub(crate) broken: Vec<String>,
    /// Number of times that the balancers of a node were asked for a command.
    pub(crate) landscapes: u64,
}

/// Returns the address of a node. The nodes are spread over three data centres: `10.0`, `10.1` and `10.2`.
fn address(index: usize) -> SocketAddr {
    SocketAddr::from(([10, (index % 3) as u8, 0, index as u8 + 1], 8899))
}

pub(crate) fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

impl World {
    pub(crate) fn new(seed: u64, nodes: usize, wanted: u32, learners: i32, ranges: u64) -> Self {
        let mut world = Self {
            rng: Rng(seed),
            now: Duration::ZERO,
            step: TICK,
            nodes: Vec::new(),
            groups: Vec::new(),
            wanted,
            learners,
            ranges,
            prompt: true,
            made: 0,
            recovered: 0,
            done: Vec::new(),
            seeds: nodes,
            lineage: 0,
            replaced: BTreeMap::new(),
            recovery: None,
            apart: false,
            archived: 0,
            list: None,
            policies: None,
            broken: Vec::new(),
            landscapes: 0,
        };
        for _ in 0..nodes {
            world.add_node();
        }
        world
    }

    /// Adds a new machine with an empty disk.
    pub(crate) fn add_node(&mut self) -> usize {
        let (id, store) = (NodeId(self.rng.next()), self.rng.next());
        let node = Node {
            id,
            up: false,
            draining: false,
            left: false,
            started: Duration::ZERO,
            run: 0,
            store,
            counter: 0,
            disk: Vec::new(),
            archived: Vec::new(),
            heard: BTreeMap::new(),
            remembered: BTreeMap::new(),
            controller: self.controller(self.nodes.len()),
            flight: None,
            part: 0,
        };
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    fn controller(&self, index: usize) -> Controller {
        let options = json!({ "learnersPerRange": self.learners, "replaceDeadAfterSec": 10, "replaceLeftAfterSec": 8 });
        let mut list = vec![
            BalancerSpec { name: "ReplicaCntBalancer".into(), options },
            BalancerSpec::named("RangeLeaderBalancer"),
        ];
        if self.apart {
            let options = json!({ "bootstrapTimeoutSec": 5 });
            list.push(BalancerSpec { name: "RangeBootstrapBalancer".into(), options });
        }
        list.extend(self.recovery.clone().map(|options| BalancerSpec { name: "RecoveryBalancer".into(), options }));
        let mut list = self.list.clone().unwrap_or(list);
        let mut setup = StoreSetup { voters: self.wanted, ..StoreSetup::default() };
        if self.ranges > 1 {
            setup.parts = (self.ranges..2 * self.ranges).collect();
            list.push(BalancerSpec { name: "RangeSplitBalancer".into(), options: json!({ "fromNodes": 1 }) });
        }
        let mut controller = Registry::standard().build(&list, &setup).unwrap();
        let policies = self.policies.as_ref().map(|make| make(index)).unwrap_or_default();
        policies.into_iter().for_each(|policy| controller.add(policy));
        controller
    }

    pub(crate) fn start(&mut self, index: usize) {
        let controller = self.controller(index);
        let node = &mut self.nodes[index];
        node.up = true;
        (node.draining, node.left) = (false, false);
        node.run += 1;
        node.started = self.now;
        node.heard.clear();
        node.controller = controller;
        node.flight = None;
        for replica in &mut node.disk {
            replica.view.role = Role::Follower;
            replica.view.leader = None;
            replica.view.matched.clear();
        }
    }

    pub(crate) fn kill(&mut self, index: usize) {
        self.nodes[index].up = false;
        self.nodes[index].flight = None;
    }

    /// Shuts a node down normally.
    pub(crate) fn leave(&mut self, index: usize) {
        self.kill(index);
        self.nodes[index].left = true;
    }

    /// Destroys the data directory of a node. The machine returns as another node.
    pub(crate) fn wipe_whole(&mut self, index: usize) {
        self.kill(index);
        let (id, store) = (NodeId(self.rng.next()), self.rng.next());
        self.replaced.insert(self.nodes[index].id, index);
        let node = &mut self.nodes[index];
        (node.id, node.store, node.counter, node.run) = (id, store, 0, 0);
        node.disk.clear();
        node.archived.clear();
        node.remembered.clear();
    }

    /// Destroys the data of the store on a node, which keeps running.
    #[cfg(test)]
    pub(crate) fn wipe_store(&mut self, index: usize) {
        let store = self.rng.next();
        let node = &mut self.nodes[index];
        node.disk.clear();
        (node.store, node.counter) = (store, 0);
    }

    fn index_of(&self, id: NodeId) -> Option<usize> {
        self.nodes.iter().position(|node| node.id == id)
    }

    fn reaches(&self, a: usize, b: usize) -> bool {
        self.nodes[a].up && self.nodes[b].up && self.nodes[a].part == self.nodes[b].part
    }

    fn has(&self, index: usize, range: RangeId, replica: ReplicaId) -> bool {
        self.nodes[index].disk.iter().any(|there| there.view.range == range && there.view.replica == replica)
    }

    /// Returns the number of the member's node if the member works.
    fn works(&self, range: RangeId, replica: ReplicaId, home: NodeId) -> Option<usize> {
        self.index_of(home).filter(|index| self.nodes[*index].up && self.has(*index, range, replica))
    }

    /// Returns whether a majority of the voters works, even if they can't reach each other. In a joint change, both the
    /// old and the new voters need a majority.
    pub(crate) fn has_quorum(&self, group: &Group) -> bool {
        std::iter::once(&group.voters).chain(&group.joint).all(|voters| {
            let live = voters.iter().filter(|(id, home)| self.works(group.range, **id, **home).is_some()).count();
            live >= quorum(voters.len())
        })
    }

    /// Returns whether a node can fail while every range keeps a majority.
    pub(crate) fn may_lose(&mut self, index: usize) -> bool {
        if !self.nodes[index].up {
            return false;
        }
        self.nodes[index].up = false;
        let safe = self.groups.iter().all(|group| self.has_quorum(group));
        self.nodes[index].up = true;
        safe
    }

    /// Returns whether a node has the last copy of a range, so that its disk must not be lost.
    pub(crate) fn has_last_copy(&self, index: usize) -> bool {
        self.groups.iter().any(|group| {
            let members = || group.voters.iter().chain(&group.learners);
            let elsewhere = |(id, home): (&ReplicaId, &NodeId)| {
                *home != self.nodes[index].id
                    && self.index_of(*home).is_some_and(|there| self.has(there, group.range, *id))
            };
            !members().any(elsewhere)
        })
    }

    /// Advances the simulated time by [`World::step`], and lets all nodes act.
    pub(crate) fn tick(&mut self) {
        self.now += self.step;
        for group in 0..self.groups.len() {
            self.raft(group);
        }
        self.forget_epochs();
        let now = self.now;
        for replica in self.nodes.iter_mut().flat_map(|node| &mut node.disk) {
            replica.view.working_since = replica.view.working_since.filter(|_| now - replica.worked <= BREAK);
        }
        self.gossip();
        self.remember();
        for node in 0..self.nodes.len() {
            if self.nodes[node].up {
                self.drive(node);
                self.meet(node);
            }
        }
    }

    /// Removes the node's replicas of a range if another cluster has created the same range with a smaller random
    /// number (`lineage`), and the node knows of it. In this simulation no cluster has data, so no operator has to
    /// choose.
    fn meet(&mut self, index: usize) {
        let Some(other) = other_lineage(&self.landscape(index)) else { return };
        if other.mine.lineage < other.range.lineage || self.rng.chance(80) {
            return;
        }
        self.nodes[index].disk.retain(|there| there.view.range != other.mine);
        if !self.nodes.iter().any(|node| node.disk.iter().any(|there| there.view.range == other.mine)) {
            self.groups.retain(|group| group.range != other.mine);
            self.archived += 1;
        }
    }
}
