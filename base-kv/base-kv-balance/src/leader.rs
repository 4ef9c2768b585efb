//! The balancer that spreads leaders evenly over the nodes.

use crate::backoff::Backoff;
use crate::registry::{BalancerKind, StoreSetup};
use crate::view::{LAG_MAX, SOON, leaders, led, near_learners, takes};
use base_kv_api::balance::{Balancer, Command, Decision, Landscape, RegionState, ReplicaView, Role};
use base_kv_api::{RangeId, ReplicaId};
use base_types::NodeId;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::time::Duration;

/// Spreads leaders evenly: a leader moves from node A to node B if A leads at least two ranges more than B.
///
/// The ranges of other stores count too ([`Landscape::other_leaders`]), but only those of the stores that come before
/// this one. So the first store ignores the others, and each further one goes where the earlier ones leave room.
///
/// If the voters are spread over several regions, the leaders go to the active one.
///
/// A node that is shutting down hands over all its leaders at once. Otherwise every node computes the same single move
/// for the whole store, and only the node that has to hand over carries it out. A range whose leader changed within the
/// last minute is not moved. So an outdated view can cost one unnecessary move, but leaders don't move back and forth.
/// The new leader must be on a live, known node that is not shutting down, and its replica must work and have caught
/// up. A node with a full disk gets a leader only from one that is shutting down and has no other choice.
#[derive(Default)]
pub struct RangeLeader {
    /// The last known leader of each range, and the time until which it stays.
    seen: BTreeMap<RangeId, (ReplicaId, Duration)>,
    /// Time until which no leader moves, because another one has just changed. Its node may be shutting down, and would
    /// look like a good target until gossip tells this.
    calm_at: Duration,
    refused: Backoff<(RangeId, ReplicaId)>,
    /// Number of transfers to each voter since this node began to shut down. A voter with a failing disk or bad
    /// connections hands leadership back, so the next transfer goes to another one.
    handed: BTreeMap<(RangeId, ReplicaId), u32>,
    why: String,
}

/// A voter that can take over a range. The smallest one is the best.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Target {
    handed: u32,
    is_full: bool,
    /// Number of ranges that its node leads.
    load: usize,
    node: NodeId,
    replica: ReplicaId,
}

/// Time for which a range keeps its new leader before it can be moved again.
const REST: Duration = Duration::from_secs(60);

/// Number of additional leaders that a node outside the active region counts with.
const FAR: usize = 1_000;

/// Options of [`RangeLeader`], which has none.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RangeLeaderOptions {}

impl BalancerKind for RangeLeader {
    const NAME: &'static str = "RangeLeaderBalancer";
    type Options = RangeLeaderOptions;

    fn build(_: Self::Options, _: &StoreSetup) -> Result<Box<dyn Balancer>, String> {
        Ok(Box::<Self>::default())
    }
}

impl RangeLeader {
    fn observe(&mut self, now: Duration, leaders: &[(NodeId, &ReplicaView)]) {
        for (_, leader) in leaders {
            match self.seen.get(&leader.range) {
                Some((replica, _)) if *replica == leader.replica => {}
                Some(_) => {
                    self.seen.insert(leader.range, (leader.replica, now + REST));
                    self.calm_at = now + SOON;
                }
                // The leader at the first look may have led for long, so only the start of this node counts as a
                // change. Several ranges of a store don't wait for that either, because one node creates all of them.
                None if leader.range.id == 0 => drop(self.seen.insert(leader.range, (leader.replica, REST))),
                None => drop(self.seen.insert(leader.range, (leader.replica, now))),
            }
        }
        // A range keeps its entry while it has no leader for a moment. Entries of ranges that no longer exist are
        // removed here.
        if self.seen.len() > 4 * leaders.len() + 16 {
            self.seen.retain(|range, _| leaders.iter().any(|(_, leader)| leader.range == *range));
        }
    }

    /// Returns the best voter to hand the range to.
    fn target(
        &self,
        now: Duration,
        landscape: &Landscape,
        leader: &ReplicaView,
        load: &BTreeMap<NodeId, usize>,
    ) -> Option<Target> {
        let sound = |(replica, home): (&ReplicaId, &NodeId)| {
            let node = landscape.nodes.get(home).filter(|node| takes(node))?;
            let there = node.replicas.iter().find(|there| there.range == leader.range && there.replica == *replica)?;
            let matched = leader.matched.get(replica)?;
            let ready = there.role == Role::Follower && there.fault.is_none() && matched + LAG_MAX >= leader.last.1;
            ready.then(|| Target {
                handed: self.handed.get(&(leader.range, *replica)).copied().unwrap_or(0),
                is_full: node.full,
                load: load.get(home).copied().unwrap_or(0),
                node: *home,
                replica: *replica,
            })
        };
        leader
            .voters
            .iter()
            .filter_map(sound)
            .filter(|it| it.replica != leader.replica && self.refused.wait(now, &(leader.range, it.replica)).is_none())
            .min()
    }
}

/// Returns whether a replica of the range moves to another node. `ReplicaCntBalancer` may have chosen the leader for
/// that time.
fn is_moving(landscape: &Landscape, leader: &ReplicaView) -> bool {
    let lags = |(replica, _)| leader.matched.get(&replica).is_none_or(|matched| matched + LAG_MAX < leader.last.1);
    leader.range.id != 0 && near_learners(landscape, leader).any(lags)
}

impl Balancer for RangeLeader {
    fn name(&self) -> &'static str {
        Self::NAME
    }

    fn balance(&mut self, now: Duration, landscape: &Landscape) -> Decision {
        let leaders = leaders(landscape);
        self.observe(now, &leaders);
        self.why.clear();
        let mut load: BTreeMap<NodeId, usize> = landscape.other_leaders.clone();
        for (node, _) in &leaders {
            *load.entry(*node).or_default() += 1;
        }
        for (node, _) in landscape.nodes.iter().filter(|(_, node)| node.region == RegionState::Voting) {
            *load.entry(*node).or_default() += FAR;
        }
        let draining = landscape.nodes.get(&landscape.me).is_some_and(|me| me.draining);
        if draining {
            let own = led(landscape);
            for leader in &own {
                if let Some(Target { node, replica: to, .. }) = self.target(now, landscape, leader, &load) {
                    self.why =
                        format!("range {}: this node is shutting down, and node {node} takes over", leader.range);
                    return Decision::Now(Command::TransferLeader { range: leader.range, to });
                }
            }
            return if own.is_empty() {
                Decision::Idle
            } else {
                self.why = "this node is shutting down, and no other node can take over its ranges yet".into();
                Decision::WakeAfter(SOON)
            };
        }
        self.handed.clear();
        let mut moves: Vec<_> = leaders
            .iter()
            .filter(|(_, leader)| !leader.changing && !is_moving(landscape, leader))
            .filter_map(|(from, leader)| {
                let target = self.target(now, landscape, leader, &load).filter(|target| !target.is_full)?;
                let Target { load: least, node, replica: to, .. } = target;
                let most = load.get(from).copied().unwrap_or(0);
                (most >= least + 2).then_some((std::cmp::Reverse(most), *from, least, node, leader.range, to))
            })
            .collect();
        moves.sort();
        let rested =
            |range: &RangeId| self.seen.get(range).map_or(Duration::ZERO, |(_, until)| until.saturating_sub(now));
        let waiting = moves.iter().map(|(_, _, _, _, range, _)| rested(range)).filter(|left| !left.is_zero()).min();
        let next = moves.iter().find(|(_, _, _, _, range, _)| rested(range).is_zero());
        match next {
            Some(_) if now < self.calm_at => {
                self.why = "waits a moment, because a leader has just changed".into();
                Decision::WakeAfter(SOON)
            }
            Some((std::cmp::Reverse(most), from, least, node, range, to)) if *from == landscape.me => {
                self.why = match (most / FAR > least / FAR, most % FAR, least % FAR) {
                    (true, ..) => format!("range {range}: node {node} is in the active region"),
                    (_, most, least) => {
                        format!("range {range}: this node leads {most} ranges, and node {node} leads {least}")
                    }
                };
                Decision::Now(Command::TransferLeader { range: *range, to: *to })
            }
            Some((_, from, ..)) => {
                self.why = format!("waits for node {from} to hand over a range");
                Decision::WakeAfter(SOON)
            }
            None => waiting.map_or(Decision::Idle, |left| {
                self.why = "the leaders are spread unevenly, but changed less than a minute ago".into();
                Decision::WakeAfter(left)
            }),
        }
    }

    fn settled(&mut self, now: Duration, command: &Command, outcome: Result<(), &str>) {
        if let Command::TransferLeader { range, to } = command {
            match outcome {
                Ok(()) => {
                    self.refused.accepted(&(*range, *to));
                    *self.handed.entry((*range, *to)).or_default() += 1;
                }
                Err(_) => self.refused.refused(now, (*range, *to)),
            }
        }
    }

    fn why(&self) -> &str {
        &self.why
    }
}
