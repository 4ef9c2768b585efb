//! Compares the options of the balancers between nodes, so that one node with an old configuration does no harm.
//!
//! Each leader runs the balancers with the options of its own node. If these alone counted, a node with a smaller
//! number of voters could take away the replicas of the whole cluster as soon as it leads a range.

use crate::view::is_alive;
use base_kv_api::balance::{Landscape, Liveness, NodeView, ReplicaView};
use base_types::NodeId;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Number that stands for "as many as possible". Options write it as −1.
pub(crate) const ALL: i64 = i64::MAX;

/// Returns the smallest number that more than half of the nodes accept, because they want this number or a smaller one.
/// `own` is the number that this node wants.
///
/// All nodes count that are alive or have a replica of a range that this node leads, except for those of another
/// cluster. A node that does not report its number counts as one that wants `unreported`.
pub(crate) fn agreed(landscape: &Landscape, led: &[&ReplicaView], option: &str, own: i64, unreported: i64) -> i64 {
    let homes: BTreeSet<NodeId> =
        led.iter().flat_map(|leader| leader.voters.values().chain(leader.learners.values())).copied().collect();
    // The lineages of a store's ranges have the same upper half.
    let is_foreign =
        |replica: &ReplicaView| led.iter().any(|leader| leader.range.lineage >> 32 != replica.range.lineage >> 32);
    let counts = |id: &NodeId, node: &NodeView| {
        *id == landscape.me
            || is_alive(node) && !node.replicas.iter().any(is_foreign)
            || homes.contains(id) && !matches!(node.liveness, Liveness::Removed(_))
    };
    let wants = |id: &NodeId, node: &NodeView| {
        let reported =
            || node.settings.get(option)?.parse().ok().map(|number: i64| if number < 0 { ALL } else { number });
        if *id == landscape.me { own } else { reported().unwrap_or(unreported) }
    };
    let nodes = landscape.nodes.iter().filter(|(id, node)| counts(id, node));
    let mut wanted: Vec<i64> = nodes.map(|(id, node)| wants(id, node)).collect();
    wanted.sort_unstable();
    wanted.get(wanted.len() / 2).copied().unwrap_or(own)
}

/// Returns the number of voters that a majority of the nodes accepts for the ranges in `led`, if this node wants `own`.
///
/// A node that does not report its number counts as one that agrees with this node, but wants no fewer voters than
/// there are. An even number of voters counts as the odd number below it, so two present voters are kept only by the
/// number 3.
pub(crate) fn agreed_voters(landscape: &Landscape, led: &[&ReplicaView], own: usize) -> usize {
    let present = led.iter().map(|leader| leader.voters.len() | 1).max().unwrap_or(0);
    let [own, unreported] = [own, own.max(present)].map(|voters| i64::try_from(voters).unwrap_or(ALL));
    let agreed = agreed(landscape, led, "ReplicaCntBalancer.votersPerRange", own, unreported);
    usize::try_from(agreed - i64::from(agreed % 2 == 0)).unwrap_or(1)
}

/// A live node that runs a balancer with another option than most nodes do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OtherSetting {
    /// The node with the unusual value.
    pub node: NodeId,
    /// Balancer and option, as in `ReplicaCntBalancer.votersPerRange`.
    pub option: String,
    /// Value on this node.
    pub value: String,
    /// Value on most nodes. If two values are equally frequent, the larger one.
    pub usual: String,
}

/// Finds the live nodes whose balancers have other options than those of most nodes. Nodes that don't report an option
/// are ignored.
#[must_use]
pub fn other_settings(landscape: &Landscape) -> Vec<OtherSetting> {
    let mut options: BTreeMap<&str, Vec<(NodeId, &str)>> = BTreeMap::new();
    for (id, node) in landscape.nodes.iter().filter(|(_, node)| is_alive(node)) {
        for (option, value) in &node.settings {
            options.entry(option).or_default().push((*id, value));
        }
    }
    let mut others = Vec::new();
    for (option, values) in options {
        let count = |value: &str| values.iter().filter(|(_, other)| *other == value).count();
        let size = |value: &str| value.parse::<i64>().ok();
        let usual =
            values.iter().map(|(_, value)| *value).max_by_key(|value| (count(value), size(value), Reverse(*value)));
        let Some(usual) = usual else { continue };
        others.extend(values.iter().filter(|(_, value)| *value != usual).map(|(node, value)| OtherSetting {
            node: *node,
            option: option.to_owned(),
            value: (*value).to_owned(),
            usual: usual.to_owned(),
        }));
    }
    others
}
