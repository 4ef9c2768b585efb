//! Finds out whether a node stays without a replica of a range.

use crate::agreement::{ALL, agreed, agreed_voters};
use crate::view::{current_epoch, is_divided, is_spread, leaders, near_learners};
use base_kv_api::RangeId;
use base_kv_api::balance::{Landscape, ReplicaView};

/// Returns the leader of the range with number `id` if this node has no replica of the range and gets none, because
/// other nodes have all the replicas that `ReplicaCntBalancer` wants. If the node already uses the range without a
/// replica (`is_remote`), returns the leader in any case.
///
/// `own` are the ranges of any store of which this node has a replica. If two clusters meet, they show to which one the
/// node belongs.
#[must_use]
pub fn leader_elsewhere<'a>(
    landscape: &'a Landscape,
    own: &[RangeId],
    id: u64,
    is_remote: bool,
) -> Option<&'a ReplicaView> {
    let is_own = |replica: &ReplicaView| own.iter().any(|own| own.shares_cluster_with(replica.range));
    // A node without replicas belongs to no cluster yet.
    let has_cluster = landscape.nodes.values().flat_map(|node| &node.replicas).any(is_own);
    let leaders = leaders(landscape).into_iter().map(|(_, leader)| leader).filter(|leader| leader.range.id == id);
    let present = leaders.filter(|leader| leader.range.epoch == current_epoch(landscape, leader.range));
    let leader = present.filter(|leader| !has_cluster || is_own(leader)).min_by_key(|leader| leader.range.lineage)?;
    if is_remote {
        return Some(leader);
    }
    let wanted = |option: &str| -> Option<i64> {
        landscape.nodes.get(&landscape.me)?.settings.get(&format!("ReplicaCntBalancer.{option}"))?.parse().ok()
    };
    let learners = wanted("learnersPerRange").filter(|learners| *learners >= 0).unwrap_or(ALL);
    let learners = agreed(landscape, &[leader], "ReplicaCntBalancer.learnersPerRange", learners, ALL);
    let is_part = is_spread(landscape) && !is_divided(landscape, id);
    let learners = if learners == ALL && is_part { 0 } else { learners };
    let voters = wanted("votersPerRange").and_then(|voters| usize::try_from(voters).ok());
    let voters = agreed_voters(landscape, &[leader], voters.unwrap_or(leader.voters.len()));
    let is_complete = leader.voters.len() >= voters
        && i64::try_from(near_learners(landscape, leader).count()).unwrap_or(ALL) >= learners;
    let is_member = leader.voters.values().chain(leader.learners.values()).any(|node| *node == landscape.me);
    (is_complete && !is_member).then_some(leader)
}
