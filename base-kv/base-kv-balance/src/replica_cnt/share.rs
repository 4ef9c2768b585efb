//! Gives each node the same share of the replicas if the data of a store is spread over several ranges.
//!
//! A range moves a replica from node A to node B if A has more replicas of the other ranges than B. This comparison
//! leaves out the range itself, so its result is the same before, during and after the move, and no replica moves back.
//!
//! A node that is short of disk space counts as fuller than all others, and only a node with enough space takes a
//! replica.
//!
//! The leaders of the ranges decide for themselves, but compute the same order of all useful moves. The first range in
//! this order begins. The others wait until it has finished, or for some seconds each if it does not begin.

use super::ReplicaCnt;
use super::group::{Group, Standing};
use crate::view::{is_alive, is_spread, leaders, members_of_ranges, near_learners, takes};
use base_kv_api::ReplicaId;
use base_kv_api::balance::{Landscape, ReplicaView, Role, Room};
use base_types::NodeId;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Time for which a range waits for each range before it in the order of moves.
const TURN: Duration = Duration::from_secs(10);
/// Number of additional replicas that a node counts with if it is short of disk space.
const SHORT: usize = 1_000;

/// Number of replicas on each node.
pub(super) struct Shares<'a> {
    pub(super) landscape: &'a Landscape,
    /// Number of replicas on each node, over all ranges. If the store has a single range, only its voters count.
    counts: BTreeMap<NodeId, usize>,
    /// Latest known members of each range. Empty if the store has a single range.
    ranges: Vec<&'a ReplicaView>,
}

/// A voter that should give its vote to a replica on another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Move {
    pub(super) voter: ReplicaId,
    /// Nodes that can take the vote.
    pub(super) to: BTreeSet<NodeId>,
    /// The voter leads its range, so another voter has to take over first.
    pub(super) leads: bool,
    /// Number of replicas of other ranges on the node of the voter.
    beside: usize,
}

fn homes(range: &ReplicaView) -> BTreeSet<NodeId> {
    range.voters.values().chain(range.learners.values()).copied().collect()
}

impl<'a> Shares<'a> {
    pub(super) fn of(landscape: &'a Landscape) -> Self {
        let ranges = if is_spread(landscape) { members_of_ranges(landscape) } else { Vec::new() };
        let mut counts = BTreeMap::new();
        let mut count = |home| *counts.entry(home).or_default() += 1;
        if ranges.is_empty() {
            leaders(landscape).iter().flat_map(|(_, leader)| leader.voters.values()).for_each(|home| count(*home));
        } else {
            ranges.iter().flat_map(|range| homes(range)).for_each(count);
        }
        Self { landscape, counts, ranges }
    }

    /// Returns the number of replicas on a node. If the store has several ranges, leaves out the replica of `range`.
    pub(super) fn beside(&self, range: &ReplicaView, node: NodeId) -> usize {
        let count = self.counts.get(&node).copied().unwrap_or(0);
        let is_home = || range.voters.values().chain(range.learners.values()).any(|home| *home == node);
        let short = if self.room(node) == Room::Short { SHORT } else { 0 };
        short + count - usize::from(!self.ranges.is_empty() && count > 0 && is_home())
    }

    /// Returns the disk space of a node for one of several ranges.
    pub(super) fn room(&self, node: NodeId) -> Room {
        self.landscape.nodes.get(&node).filter(|_| !self.ranges.is_empty()).map_or(Room::Enough, |node| node.room)
    }

    /// Returns how much longer the replica of a range stays on a node that is being drained, because other ranges leave
    /// that node first. If all ranges left at once, they would choose the same node, and delay its clients.
    pub(super) fn wait_to_leave(&self, range: &ReplicaView, node: NodeId) -> Duration {
        let is_before = |other: &&&ReplicaView| other.range.id < range.range.id && homes(other).contains(&node);
        TURN.saturating_mul(u32::try_from(self.ranges.iter().filter(is_before).count()).unwrap_or(u32::MAX))
    }

    /// Returns a voter of the range whose node has more replicas than another node that could take the vote. Prefers
    /// the voter on the fullest node, and the leader least of all.
    fn useful_move(&self, range: &ReplicaView, label: Option<&str>) -> Option<Move> {
        if self.ranges.iter().all(|known| known.range.id != range.range.id) {
            return None;
        }
        let votes = |node: &NodeId| range.voters.values().any(|home| home == node);
        let free = self.landscape.nodes.iter().filter(|(_, node)| takes(node) && node.room == Room::Enough);
        let free = free.map(|(id, _)| *id).filter(|id| !votes(id));
        let free: Vec<(NodeId, usize)> = free.map(|node| (node, self.beside(range, node))).collect();
        let leads =
            |voter: ReplicaId| range.leader == Some(voter) || range.role == Role::Leader && range.replica == voter;
        let voters =
            range.voters.iter().map(|(voter, home)| (leads(*voter), Reverse(self.beside(range, *home)), *voter));
        let mut voters: Vec<_> = voters.collect();
        voters.sort_unstable();
        voters.into_iter().find_map(|(leads, Reverse(count), voter)| {
            let fits = |node: NodeId| label.is_none_or(|label| self.keeps_apart(range, label, voter, node));
            let to = free.iter().filter(|(node, there)| *there < count && fits(*node)).map(|(node, _)| *node);
            let to: BTreeSet<NodeId> = to.collect();
            (!to.is_empty()).then_some(Move { voter, to, leads, beside: count })
        })
    }

    /// Returns whether the voters are spread as well over the values of a label if a voter moves to this node.
    fn keeps_apart(&self, range: &ReplicaView, label: &str, voter: ReplicaId, node: NodeId) -> bool {
        let value = |node: &NodeId| self.landscape.nodes.get(node)?.labels.get(label);
        let votes = |of: Option<&String>| range.voters.values().filter(|home| value(home) == of).count();
        let (from, to) = (range.voters.get(&voter).and_then(value), value(&node));
        from == to || to.is_some() && votes(to) < from.map_or(1, |_| votes(from))
    }

    /// Returns whether another range is changing its members now. `learners` is the wanted number of learners.
    fn is_other_busy(&self, range: &ReplicaView, learners: usize) -> bool {
        let is_live = |(_, home): &(ReplicaId, NodeId)| self.landscape.nodes.get(home).is_some_and(is_alive);
        self.ranges
            .iter()
            .filter(|other| other.range != range.range)
            .any(|other| other.changing || near_learners(self.landscape, other).filter(is_live).count() > learners)
    }

    /// Returns how many other ranges come before this one in the order of useful moves. The fullest nodes give replicas
    /// away first, so that no node gives away one that it has to get back later.
    fn before(&self, range: &ReplicaView, wanted: &Move, label: Option<&str>) -> u32 {
        let others = self.ranges.iter().filter(|other| other.range != range.range);
        let place = |it: &Move, range: &ReplicaView| (it.leads, Reverse(it.beside), range.range);
        let before = others.filter(|other| {
            let is_first = |it: Move| place(&it, other) < place(wanted, range);
            self.useful_move(other, label).is_some_and(is_first)
        });
        u32::try_from(before.count()).unwrap_or(u32::MAX)
    }
}

impl ReplicaCnt {
    /// Records since when each range that this node leads could move a replica, while no other range does. Returns
    /// whether there is such a range.
    pub(super) fn observe_moves(&mut self, now: Duration, shares: &Shares<'_>, led: &[&ReplicaView]) -> bool {
        let (label, learners) = (self.policy.spread_over.as_deref(), self.policy.learners.unwrap_or(usize::MAX));
        let may = led
            .iter()
            .filter(|leader| shares.useful_move(leader, label).is_some() && !shares.is_other_busy(leader, learners));
        let may: Vec<_> = may.map(|leader| leader.range).collect();
        let any = !may.is_empty();
        self.movable.observe(now, may);
        any
    }

    /// Returns the voter of a range that should move now, so that each node has the same share of the replicas.
    pub(super) fn due_move(&self, now: Duration, group: &Group<'_>) -> Option<Move> {
        let (leader, label) = (group.leader, self.policy.spread_over.as_deref());
        let wanted = group.shares.useful_move(leader, label)?;
        let is_complete = leader.voters.len() >= group.possible_voters(self.policy.voters);
        if !is_complete || group.voters().any(|voter| voter.standing != Standing::Here) {
            return None;
        }
        let has_begun = leader.learners.values().any(|home| wanted.to.contains(home));
        let is_turn = || {
            let waited = self.movable.lasting(now, &leader.range);
            waited.is_some_and(|waited| waited >= TURN.saturating_mul(group.shares.before(leader, &wanted, label)))
        };
        (has_begun || is_turn()).then_some(wanted)
    }
}
