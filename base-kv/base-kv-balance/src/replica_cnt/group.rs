//! The members of a range as its leader sees them: which of them work, and which replicas could vote.

use super::ReplicaCnt;
use super::share::{Move, Shares};
use crate::view::{LAG_MAX, is_alive, is_standby, leaders, preference, quorum, replicas, takes};
use base_kv_api::balance::{Landscape, NodeView, ReplicaView, Room};
use base_kv_api::{RangeId, ReplicaId};
use base_types::NodeId;
use std::collections::BTreeSet;
use std::time::Duration;

/// The state of a member, the best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Standing {
    /// The member works.
    Here,
    /// The member does not answer or does not work, but may return soon.
    Away,
    /// The member works, and its node is shutting down.
    Leaving,
    /// The member's node was shut down normally, and has stayed down for longer than a restart takes.
    Stopped,
    /// The member is lost and won't return.
    Gone,
}

/// A voter or learner of a range.
#[derive(Clone, Debug)]
pub(super) struct Member {
    pub(super) replica: ReplicaId,
    pub(super) home: NodeId,
    pub(super) votes: bool,
    pub(super) standing: Standing,
    pub(super) caught_up: bool,
    /// The member's node is alive and does not have the replica.
    pub(super) lost: bool,
}

impl Member {
    /// Returns whether the member counts towards the wanted number of voters or learners.
    pub(super) fn counts(&self) -> bool {
        matches!(self.standing, Standing::Here | Standing::Away)
    }

    /// Returns whether the member works, so that it can be part of a majority.
    pub(super) fn is_live(&self) -> bool {
        matches!(self.standing, Standing::Here | Standing::Leaving)
    }
}

/// A range, as its leader sees it.
pub(super) struct Group<'a> {
    pub(super) landscape: &'a Landscape,
    pub(super) leader: &'a ReplicaView,
    /// All voters, and the learners that can become voters.
    pub(super) members: Vec<Member>,
    /// Learners in standby regions.
    pub(super) standby: Vec<Member>,
    pub(super) shares: &'a Shares<'a>,
    /// Voter whose vote should move to one of these nodes, so that the voters are spread better over a label, or the
    /// replicas over the nodes.
    pub(super) crowded: Option<(ReplicaId, BTreeSet<NodeId>)>,
    /// The replica of the leader should move, so the leader should hand over.
    pub(super) hands_over: bool,
    /// The range has fewer voters than it could have, not counting the lost ones.
    lacks_voters: bool,
}

impl<'a> Group<'a> {
    pub(super) fn of(
        balancer: &ReplicaCnt,
        now: Duration,
        landscape: &'a Landscape,
        shares: &'a Shares<'a>,
        leader: &'a ReplicaView,
    ) -> Self {
        // A new Raft group has a short log, so even a replica without any data is near its end.
        let has_caught_up = |matched: &u64| *matched > 0 && matched + LAG_MAX >= leader.last.1;
        let (members, standby) = members(leader)
            .map(|(replica, home)| Member {
                replica,
                home,
                votes: leader.voters.contains_key(&replica),
                standing: balancer.standing(now, shares, leader, replica, home),
                caught_up: leader.matched.get(&replica).is_some_and(has_caught_up),
                lost: landscape.nodes.get(&home).is_some_and(|node| is_alive(node) && node.known)
                    && replica_at(landscape, leader.range, replica, home).is_none(),
            })
            .partition(|member| member.votes || !is_standby(landscape, member.home));
        let mut group =
            Self { landscape, leader, members, standby, shares, crowded: None, hands_over: false, lacks_voters: false };
        let left = group.voters().filter(|voter| voter.standing != Standing::Gone).count();
        group.lacks_voters = left < group.possible_voters(balancer.policy.voters);
        group.crowded = balancer.policy.spread_over.as_ref().and_then(|label| group.crowded(label));
        if group.crowded.is_none() {
            match balancer.due_move(now, &group) {
                Some(Move { leads: true, .. }) => group.hands_over = true,
                due => group.crowded = due.map(|due| (due.voter, due.to)),
            }
        }
        group
    }

    pub(super) fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.votes)
    }

    pub(super) fn learners(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.votes)
    }

    pub(super) fn voters_now(&self) -> BTreeSet<ReplicaId> {
        self.leader.voters.keys().copied().collect()
    }

    /// Returns a sort key: nodes with few replicas come first ([`Shares::beside`]). Among nodes with equally many, the
    /// order is different for each range, so that the ranges spread over the nodes.
    pub(super) fn rank(&self, node: NodeId) -> (usize, u64) {
        (self.shares.beside(self.leader, node), preference(self.leader.range, node))
    }

    /// Returns the voter that should lead the range if the present leader hands over: one that works and has caught up,
    /// on the node that leads the fewest ranges.
    pub(super) fn next_leader(&self) -> Option<ReplicaId> {
        let ready = self.voters().filter(|it| it.replica != self.leader.replica);
        self.next_leader_of(&ready.filter(|it| it.standing == Standing::Here && it.caught_up).collect::<Vec<_>>())
    }

    /// Returns the one of these voters whose node leads the fewest ranges. A node with a full disk comes last, because
    /// it would hand leadership back.
    pub(super) fn next_leader_of(&self, voters: &[&Member]) -> Option<ReplicaId> {
        let leaders = leaders(self.landscape);
        let led = |node: NodeId| leaders.iter().filter(|(home, _)| *home == node).count();
        let is_full = |node: NodeId| self.landscape.nodes.get(&node).is_some_and(|node| node.full);
        voters.iter().min_by_key(|it| (is_full(it.home), led(it.home), it.home)).map(|it| it.replica)
    }

    /// Returns the voters to keep, at most one on each node: first the leader, then those that work, and last those
    /// that don't work now but may return.
    pub(super) fn kept(&self) -> Vec<ReplicaId> {
        let mut kept: Vec<&Member> = self.voters().filter(|member| member.counts()).collect();
        kept.sort_by_key(|member| (member.replica != self.leader.replica, member.standing, self.rank(member.home)));
        let mut homes = BTreeSet::new();
        kept.into_iter().filter(|member| homes.insert(member.home)).map(|member| member.replica).collect()
    }

    /// Returns whether a node must not get a vote, because its disk is full. It may still fill a vacancy: a weak voter
    /// is better than none.
    pub(super) fn is_too_full(&self, node: NodeId) -> bool {
        !self.lacks_voters && self.landscape.nodes.get(&node).is_some_and(|node| node.full)
    }

    /// Returns the learners that can become voters, first those on nodes with disk space and with the fewest voters.
    pub(super) fn promotable(&self) -> Vec<ReplicaId> {
        let mut homes: BTreeSet<NodeId> =
            self.voters().filter(|member| member.counts()).map(|member| member.home).collect();
        let mut ready: Vec<&Member> =
            self.learners().filter(|member| member.standing == Standing::Here && member.caught_up).collect();
        ready.retain(|member| !self.is_too_full(member.home));
        let is_short = |node| self.landscape.nodes.get(&node).is_some_and(|node| node.room == Room::Short);
        ready.sort_by_key(|member| (is_short(member.home), self.rank(member.home)));
        ready.into_iter().filter(|member| homes.insert(member.home)).map(|member| member.replica).collect()
    }

    /// Returns how many learners can become voters in one change. Voters on nodes that are shutting down still work, so
    /// only a minority of them can be replaced at once ([`Self::is_no_worse`]).
    pub(super) fn newcomers_max(&self, wanted: usize) -> usize {
        let leaving = self.voters().filter(|member| member.standing == Standing::Leaving).count();
        if leaving >= quorum(wanted) { (wanted - quorum(wanted)).max(1) } else { wanted }
    }

    /// Returns up to `places` voters on nodes that were shut down normally, or are shutting down. They stay voters
    /// until other replicas have replaced them. Leaves out nodes that already have a voter in `chosen`.
    pub(super) fn stopped(&self, chosen: &[ReplicaId], places: usize) -> Vec<ReplicaId> {
        let mut homes = self.homes(chosen);
        let in_order = |member: &&Member| matches!(member.standing, Standing::Leaving | Standing::Stopped);
        let mut stopped: Vec<&Member> = self.voters().filter(in_order).collect();
        stopped.sort_by_key(|member| (member.standing, preference(self.leader.range, member.home)));
        stopped.retain(|member| homes.insert(member.home));
        stopped.into_iter().take(places).map(|member| member.replica).collect()
    }

    /// Returns one more voter that can keep its vote in addition to those in `chosen`, although it does not work or
    /// soon won't. `chosen` has an even number of voters, so one more voter does not enlarge the majority. The voter is
    /// lost, or its node was shut down or is shutting down. This node has none of the voters in `chosen`.
    pub(super) fn spare(&self, chosen: &[ReplicaId]) -> Option<ReplicaId> {
        let homes = self.homes(chosen);
        self.voters()
            .filter(|member| !member.counts() && !homes.contains(&member.home))
            .min_by_key(|member| member.standing)
            .map(|member| member.replica)
    }

    fn homes(&self, chosen: &[ReplicaId]) -> BTreeSet<NodeId> {
        self.members.iter().filter(|member| chosen.contains(&member.replica)).map(|member| member.home).collect()
    }

    /// Returns the number of nodes that could get a voter in addition to those in `chosen`.
    pub(super) fn homes_free_of_voters(&self, chosen: &[ReplicaId]) -> usize {
        let homes = self.homes(chosen);
        self.landscape.nodes.iter().filter(|(id, node)| takes(node) && !homes.contains(id)).count()
    }

    /// Returns the nodes that can get a learner, first those with room and with the fewest voters.
    pub(super) fn homes_without_replica(&self) -> Vec<NodeId> {
        self.homes_without_replica_among(takes)
    }

    /// Like [`Self::homes_without_replica`], for the nodes that `fits` selects.
    pub(super) fn homes_without_replica_among(&self, fits: impl Fn(&NodeView) -> bool) -> Vec<NodeId> {
        let range = self.leader.range;
        let taken = |node: NodeId| {
            let member = |member: &Member| member.home == node && !(member.votes && member.standing == Standing::Gone);
            // The node has a replica of the range in a newer Raft group, or a replica from another cluster that created
            // the same range. This balancer must not replace such a replica. But if the range has no leader in the
            // other cluster, that cluster may have given up its data in favour of this one while the node was away. The
            // node finds that out when it is asked to create the replica.
            let foreign = |other: &ReplicaView| {
                let lineage = other.range.lineage != range.lineage
                    && leaders(self.landscape).iter().any(|(_, leader)| leader.range == other.range);
                other.range.id == range.id && (lineage || other.range.epoch > range.epoch)
            };
            self.members.iter().chain(&self.standby).any(member)
                || self.landscape.nodes.get(&node).is_some_and(|node| node.replicas.iter().any(foreign))
        };
        let mut nodes: Vec<NodeId> =
            self.landscape.nodes.iter().filter(|(id, node)| fits(node) && !taken(**id)).map(|(id, _)| *id).collect();
        nodes.sort_by_key(|node| (self.shares.room(*node), self.rank(*node)));
        nodes
    }

    /// Returns whether a node still has a replica from before a recovery of the range.
    pub(super) fn is_left_behind(&self, node: NodeId) -> bool {
        let is_old = |replica: &ReplicaView| self.leader.range.succeeds(&replica.range);
        self.landscape.nodes.get(&node).is_some_and(|node| node.replicas.iter().any(is_old))
    }

    /// Returns how many of the `wanted` voters the range can have on the nodes that take replicas. More than two voters
    /// are an odd number.
    pub(super) fn possible_voters(&self, wanted: usize) -> usize {
        let nodes = self.landscape.nodes.values().filter(|node| takes(node)).count();
        wanted.min(nodes - usize::from(nodes > 2 && nodes.is_multiple_of(2)))
    }

    pub(super) fn live(&self, voters: &BTreeSet<ReplicaId>) -> usize {
        self.members.iter().filter(|member| voters.contains(&member.replica) && member.is_live()).count()
    }

    /// Returns how many more failures these voters tolerate; negative if they have no majority. A voter whose node is
    /// shutting down counts as failed.
    fn tolerance(&self, voters: &BTreeSet<ReplicaId>) -> i64 {
        let stays = |member: &&Member| voters.contains(&member.replica) && member.standing == Standing::Here;
        let live = self.members.iter().filter(stays).count();
        i64::try_from(live).unwrap_or(i64::MAX) - i64::try_from(quorum(voters.len())).unwrap_or(i64::MAX)
    }

    /// Returns whether these voters may replace the present ones. They must include the leader, have a working
    /// majority, and tolerate as many failures as the present voters. They may tolerate fewer if there are more present
    /// voters than wanted.
    ///
    /// If a working voter loses its vote, the added voters don't count as working, because one of them may have failed
    /// a moment ago. So the voters that stay must then be a majority of the new set by themselves.
    pub(super) fn is_no_worse(&self, voters: &BTreeSet<ReplicaId>, wanted: usize) -> bool {
        let today = self.voters_now();
        let old: BTreeSet<ReplicaId> = voters.intersection(&today).copied().collect();
        let gives_up = self.live(&today) > self.live(&old);
        voters.contains(&self.leader.replica)
            && self.live(if gives_up { &old } else { voters }) >= quorum(voters.len())
            && (self.tolerance(voters) >= self.tolerance(&today) || today.len() > wanted)
    }

    /// Returns whether the range has one voter and could get a second one now. The balancer then waits for a third one
    /// for a while, to go from one voter to three at once.
    pub(super) fn is_two_to_be(&self) -> bool {
        self.kept().len() == 1 && !self.promotable().is_empty()
    }

    /// Returns whether the state of a member is likely to change soon without any command.
    pub(super) fn is_unsettled(&self) -> bool {
        self.members.iter().any(|member| {
            member.standing == Standing::Away
                || (!member.votes && member.standing == Standing::Here && !member.caught_up)
        })
    }

    pub(super) fn reason(&self, voters: &BTreeSet<ReplicaId>) -> String {
        let mut reasons: Vec<String> = Vec::new();
        for member in &self.members {
            let what = match (member.votes, voters.contains(&member.replica)) {
                (false, true) => "has caught up and becomes a voter",
                (true, false) => match member.standing {
                    Standing::Gone if member.lost => "has lost its replica",
                    Standing::Gone => "is lost",
                    Standing::Leaving => "is shutting down",
                    Standing::Stopped => "was stopped, and another node replaces it",
                    Standing::Here | Standing::Away => "is one voter too many",
                },
                _ => continue,
            };
            reasons.push(format!("node {} {what}", member.home));
        }
        format!("range {}: {}", self.leader.range, reasons.join(", "))
    }
}

pub(super) fn members(leader: &ReplicaView) -> impl Iterator<Item = (ReplicaId, NodeId)> + '_ {
    leader.voters.iter().chain(&leader.learners).map(|(replica, home)| (*replica, *home))
}

/// Returns a replica, as its own node describes it.
pub(super) fn replica_at(
    landscape: &Landscape,
    range: RangeId,
    replica: ReplicaId,
    home: NodeId,
) -> Option<&ReplicaView> {
    replicas(landscape)
        .find(|(id, _, there)| *id == home && there.range == range && there.replica == replica)
        .map(|(_, _, there)| there)
}
