//! Detects that two clusters created the same range separately.

use crate::view::{current_epoch, is_alive, leaders, replicas};
use base_kv_api::balance::{Landscape, NodeView, ReplicaView};
use base_kv_api::{OtherLineage, RangeId, ReplicaId};
use base_types::NodeId;

/// Returns a range that exists twice, because this node's cluster and another one created it separately before their
/// nodes found each other. Returns `None` if there is no such range, or if it has no leader in the other cluster. Of
/// several such ranges, returns the one with the smallest random number (`lineage`) in the other cluster.
#[must_use]
pub fn other_lineage(landscape: &Landscape) -> Option<OtherLineage> {
    let own = landscape.nodes.get(&landscape.me)?.replicas.iter();
    let leaders = leaders(landscape);
    let met = own.flat_map(|mine| {
        let others = leaders.iter().filter(|(_, other)| other.range.id == mine.range.id);
        let others = others.filter(|(_, other)| other.range.lineage != mine.range.lineage);
        let others = others.filter(|(_, other)| other.range.epoch == current_epoch(landscape, other.range));
        others.map(|(node, other)| OtherLineage {
            mine: mine.range,
            range: other.range,
            leader: (other.replica, *node),
            followers: live_followers(landscape, other),
        })
    });
    met.min_by_key(|met| met.range.lineage)
}

fn live_followers(landscape: &Landscape, leader: &ReplicaView) -> Vec<(ReplicaId, NodeId)> {
    let members = leader.voters.iter().chain(&leader.learners).map(|(replica, home)| (*replica, *home));
    members
        .filter(|(replica, home)| *replica != leader.replica && landscape.nodes.get(home).is_some_and(is_alive))
        .collect()
}

/// Returns whether a live node has another cluster's replica of a range that this node has too. Unlike
/// [`other_lineage`], this also holds during that cluster's elections.
#[must_use]
pub fn sees_other_lineage(landscape: &Landscape) -> bool {
    let mut own = landscape.nodes.get(&landscape.me).into_iter().flat_map(|me| &me.replicas);
    own.any(|mine| {
        replicas(landscape).any(|(_, node, other)| {
            is_alive(node) && other.range.id == mine.range.id && other.range.lineage != mine.range.lineage
        })
    })
}

/// Returns whether a node belongs to another cluster than `range`. A node without replicas counts as such if a running
/// node of its region does, because it is about to join that one.
#[must_use]
pub fn is_of_other_cluster(landscape: &Landscape, node: &NodeView, range: RangeId) -> bool {
    let has_only_others = |node: &NodeView| {
        !node.replicas.is_empty() && !node.replicas.iter().any(|replica| replica.range.is_same_cluster(range))
    };
    let mut region = landscape.nodes.values().filter(|it| is_alive(it) && it.region_name() == node.region_name());
    has_only_others(node) || node.replicas.is_empty() && region.any(has_only_others)
}
