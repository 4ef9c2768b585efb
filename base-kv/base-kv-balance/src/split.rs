//! The balancer that decides whether a store is spread over several ranges.

use crate::bootstrap::RangeBootstrap;
use crate::registry::{BalancerKind, StoreSetup};
use crate::view::{SOON, leaders, led, replicas, takes};
use base_kv_api::balance::{Balancer, Command, Decision, Landscape, NodeView, ReplicaView, Room};
use serde::Deserialize;
use std::collections::BTreeSet;
use std::time::Duration;

/// Creates several ranges for a store instead of a single one, if the cluster has enough nodes. Each node then stores
/// only a part of the data, so that more nodes have more room.
///
/// **New store.** Nodes count that are alive, and configured seeds that no node has found yet. The ranges are created
/// under the same conditions as a single range ([`RangeBootstrap`]).
///
/// **Store with a single range.** Live nodes count. The leader of the range creates the others when the cluster has had
/// enough nodes for ten seconds, and three of them have room for a second copy of the data. Then the store moves its
/// data.
///
/// One node creates all ranges in one write. So they exist all or not at all, and no node ever adds a missing one: its
/// replicas may be on nodes that are down, and an empty range would hide their data.
///
/// A store whose data can't be divided ([`StoreSetup::parts`]) stays as it is.
pub struct RangeSplit {
    parts: BTreeSet<u64>,
    from_nodes: usize,
    conditions: RangeBootstrap,
    /// Time since which there are enough nodes to divide the data of an existing range.
    enough_since: Option<Duration>,
    why: String,
}

/// Time for which there must be enough nodes before the data of an existing range is divided.
const STABLE: Duration = Duration::from_secs(10);

/// Number of voters that a single range needs before its data is divided.
const VOTERS: usize = 3;
/// Number of nodes that no cluster reaches.
const NEVER: usize = usize::MAX;

/// Options of [`RangeSplit`]. Options of BifroMQ's balancer with the same name are ignored.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RangeSplitOptions {
    /// Number of nodes, 1 to 1000, from which on a store is spread. `None`: as soon as there are more nodes than voters
    /// of a range. Then a store with fewer than three voters is never spread, because its learners would lose their
    /// copies.
    pub from_nodes: Option<usize>,
}

impl BalancerKind for RangeSplit {
    const NAME: &'static str = "RangeSplitBalancer";
    type Options = RangeSplitOptions;

    fn build(options: Self::Options, setup: &StoreSetup) -> Result<Box<dyn Balancer>, String> {
        let from_nodes = match (options.from_nodes, setup.voters as usize) {
            (Some(from_nodes @ 1..=1000), _) => from_nodes,
            (Some(_), _) => return Err("fromNodes must be from 1 to 1000".into()),
            (None, ..VOTERS) => NEVER,
            (None, voters) => voters + 1,
        };
        Ok(Box::new(Self::new(setup.parts.clone(), from_nodes)))
    }
}

impl RangeSplit {
    /// Returns a balancer that creates the ranges `parts` for a store if there are at least `from_nodes` nodes.
    #[must_use]
    pub fn new(parts: BTreeSet<u64>, from_nodes: usize) -> Self {
        let conditions = RangeBootstrap::new(parts.clone(), None);
        Self { conditions, parts, from_nodes, enough_since: None, why: String::new() }
    }

    /// Decides whether the data of the single range `single`, which this node leads, is divided.
    fn divide(&mut self, now: Duration, landscape: &Landscape, single: &ReplicaView) -> Decision {
        let nodes = landscape.nodes.values().filter(|node| takes(node)).count();
        let has_voters = single.voters.len() >= VOTERS && !single.changing;
        if nodes < self.from_nodes || !has_voters {
            self.enough_since = None;
            let least = self.from_nodes;
            self.why = format!("the store has a single range: its data is divided when {least} nodes share it");
            return if has_voters { Decision::Idle } else { Decision::WakeAfter(SOON) };
        }
        if let Some(why) = lacks_room(landscape) {
            (self.enough_since, self.why) = (None, why);
            return Decision::WakeAfter(SOON);
        }
        let left = STABLE.saturating_sub(now.saturating_sub(*self.enough_since.get_or_insert(now)));
        if !left.is_zero() {
            self.why = format!("waits until {nodes} nodes have been alive for ten seconds");
            return Decision::WakeAfter(left);
        }
        self.why = format!("{nodes} nodes share the data, which has a single range so far");
        Decision::Now(Command::CreateRanges { ids: self.parts.clone() })
    }
}

/// Returns why the data of a store stays in its single range although the cluster has more nodes than voters: too few
/// nodes have room for a second copy. Returns `None` if that is no obstacle.
#[must_use]
pub fn lacks_room(landscape: &Landscape) -> Option<String> {
    let [(_, single)] = leaders(landscape)[..] else { return None };
    let nodes = || landscape.nodes.iter().filter(|(_, node)| takes(node));
    let has_room = |node: &NodeView| node.room == Room::Enough;
    let missing = VOTERS.saturating_sub(nodes().filter(|(_, node)| has_room(node)).count());
    let full: Vec<String> = nodes().filter(|(_, node)| !has_room(node)).map(|(id, _)| id.to_string()).collect();
    if single.range.id != 0 || missing == 0 || full.is_empty() || nodes().count() <= single.voters.len() {
        return None;
    }
    Some(format!(
        "the data stays in a single range, because these nodes lack free disk space for twice its size: {}. Free \
         space there, or add {missing} more node{} with that much space",
        full.join(", "),
        if missing == 1 { "" } else { "s" }
    ))
}

impl Balancer for RangeSplit {
    fn name(&self) -> &'static str {
        Self::NAME
    }

    fn balance(&mut self, now: Duration, landscape: &Landscape) -> Decision {
        if self.parts.is_empty() {
            self.why = "the data of this store can't be spread over several ranges".into();
            return Decision::Idle;
        }
        if replicas(landscape).any(|(_, _, replica)| self.parts.contains(&replica.range.id)) {
            self.why = format!("the store has {} ranges", self.parts.len());
            return Decision::Idle;
        }
        if self.from_nodes == NEVER {
            self.why = format!("a store with fewer than {VOTERS} voters keeps a single range, unless fromNodes is set");
            return Decision::Idle;
        }
        if replicas(landscape).next().is_some() {
            return match led(landscape).first() {
                Some(single) => self.divide(now, landscape, single),
                None => {
                    self.why =
                        "the store has a single range, and its leader decides whether the data is divided".into();
                    self.enough_since = None;
                    Decision::Idle
                }
            };
        }
        // The balancer looks at the conditions each time, because they must hold for a while.
        let decision = self.conditions.balance(now, landscape);
        let nodes = landscape.nodes.values().filter(|node| takes(node)).count() + landscape.missing_seeds;
        if nodes < self.from_nodes {
            self.why =
                format!("a new store with {nodes} nodes gets a single range, and with {} several", self.from_nodes);
            return Decision::Idle;
        }
        match decision {
            Decision::Now(_) => {
                self.why = format!("the store is new, and {nodes} nodes share its data");
                Decision::Now(Command::CreateRanges { ids: self.parts.clone() })
            }
            waits => {
                self.why = self.conditions.why().to_owned();
                waits
            }
        }
    }

    fn why(&self) -> &str {
        &self.why
    }
}
