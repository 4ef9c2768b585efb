//! Functions with which all balancers read a landscape, the state of all nodes and replicas.

use base_kv_api::balance::{Decision, Landscape, Liveness, NodeView, RegionState, ReplicaView, Role};
use base_kv_api::{RangeId, ReplicaId};
use base_types::NodeId;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// Number of log entries that a replica may lack and still count as caught up. A leader has about as many in flight at
/// full load.
pub(crate) const LAG_MAX: u64 = 128;

/// Pause of a balancer while something that it waits for is in progress.
pub(crate) const SOON: Duration = Duration::from_secs(1);

pub(crate) fn is_alive(node: &NodeView) -> bool {
    node.liveness == Liveness::Alive
}

/// Returns whether a node can get a replica: it is alive and known, can read the Raft logs of the cluster, and is not
/// shutting down.
pub(crate) fn stores(node: &NodeView) -> bool {
    is_alive(node) && node.known && !node.outdated && !node.draining
}

/// Returns whether a node can get a voter or a leader: it can get a replica, and is in no standby region.
pub(crate) fn takes(node: &NodeView) -> bool {
    stores(node) && node.region != RegionState::Standby
}

pub(crate) fn is_standby(landscape: &Landscape, node: NodeId) -> bool {
    landscape.nodes.get(&node).is_some_and(|node| node.region == RegionState::Standby)
}

/// Returns the learners of a range that can become voters, because they are in no standby region.
pub(crate) fn near_learners<'a>(
    landscape: &'a Landscape,
    range: &'a ReplicaView,
) -> impl Iterator<Item = (ReplicaId, NodeId)> + 'a {
    range.learners.iter().map(|(replica, home)| (*replica, *home)).filter(|(_, home)| !is_standby(landscape, *home))
}

/// Returns all known replicas, each with its node. The replicas of dead nodes are included.
pub(crate) fn replicas(landscape: &Landscape) -> impl Iterator<Item = (NodeId, &NodeView, &ReplicaView)> {
    landscape.nodes.iter().flat_map(|(id, node)| node.replicas.iter().map(move |replica| (*id, node, replica)))
}

/// Returns a node whose replicas are unknown, and that runs or may return. It may have a range that seems to be
/// missing.
pub(crate) fn unreported(landscape: &Landscape) -> Option<NodeId> {
    let mut nodes = landscape.nodes.iter();
    nodes.find(|(_, node)| !node.known && !matches!(node.liveness, Liveness::Removed(_))).map(|(id, _)| *id)
}

/// Returns the leaders on live nodes, at most one for each range. If two replicas consider themselves the leader, the
/// one with the higher term counts.
pub(crate) fn leaders(landscape: &Landscape) -> Vec<(NodeId, &ReplicaView)> {
    let mut leaders: Vec<(NodeId, &ReplicaView)> = replicas(landscape)
        .filter(|(_, node, replica)| is_alive(node) && replica.role == Role::Leader)
        .map(|(id, _, replica)| (id, replica))
        .collect();
    leaders.sort_by_key(|(_, replica)| (replica.range, std::cmp::Reverse(replica.term)));
    leaders.dedup_by_key(|(_, replica)| replica.range);
    leaders
}

/// Returns whether the data of the store is spread over several ranges.
pub(crate) fn is_spread(landscape: &Landscape) -> bool {
    replicas(landscape).any(|(_, _, replica)| replica.range.id != 0)
}

/// Returns whether the data of this range moves to several other ones, or has moved there: it is the single range of a
/// store that was not spread from the beginning. Each node needs a replica of it, which tells where the data is.
pub(crate) fn is_divided(landscape: &Landscape, range: u64) -> bool {
    // If range 0 is one of several from the beginning, as in tests, there is a range 1 too.
    range == 0 && is_spread(landscape) && replicas(landscape).all(|(_, _, replica)| replica.range.id != 1)
}

/// Returns the numbers of all ranges of a store that is spread over several ones. `id` is the number of one of them.
/// The numbers begin with the count of the ranges, which is a power of two: eight ranges have the numbers 8 to 15.
pub(crate) fn siblings(id: u64) -> Range<u64> {
    let count = 1 << id.max(1).ilog2();
    count..2 * count
}

/// Returns a replica of each range that knows its latest members. Dead nodes count too. Leaves out a range whose data
/// moves to the others ([`is_divided`]), because each node has a replica of it.
pub(crate) fn members_of_ranges(landscape: &Landscape) -> Vec<&ReplicaView> {
    let mut latest: BTreeMap<(u64, u64), &ReplicaView> = BTreeMap::new();
    let left = is_divided(landscape, 0).then_some(0);
    for (_, _, replica) in replicas(landscape).filter(|(_, _, replica)| Some(replica.range.id) != left) {
        let known = latest.entry((replica.range.id, replica.range.lineage)).or_insert(replica);
        let is_later = if replica.range.epoch == known.range.epoch {
            replica.config > known.config
        } else {
            // A dead node may still report a newer Raft group, whose recovery was undone.
            let current = current_epoch(landscape, replica.range);
            let rank = |view: &ReplicaView| (view.range.epoch == current, view.range.epoch);
            rank(replica) > rank(known)
        };
        if is_later {
            *known = replica;
        }
    }
    latest.into_values().collect()
}

/// Returns the number (epoch) of the Raft group in which a range continues. That is the newest group on live nodes,
/// with two exceptions. If the majority of an older group never stopped working, the recovery that created the newest
/// group was a mistake, and the older group continues. An older group that works also continues if the newest one is
/// abandoned. The same exceptions then apply to that older group.
pub(crate) fn current_epoch(landscape: &Landscape, range: RangeId) -> u64 {
    let groups =
        || replicas(landscape).filter(|(_, _, it)| (it.range.id, it.range.lineage) == (range.id, range.lineage));
    if groups().all(|(_, _, replica)| replica.range == range) {
        return range.epoch;
    }
    let newest = groups().map(|(_, node, replica)| (is_alive(node), replica.range.epoch)).max();
    let mut current = RangeId { epoch: newest.map_or(range.epoch, |(_, epoch)| epoch), ..range };
    let leaders = leaders(landscape);
    loop {
        let older = leaders.iter().map(|(_, leader)| *leader).filter(|leader| current.succeeds(&leader.range));
        let lasting = older.filter(|leader| {
            outlasts(landscape, leader, current) || leader.working_since.is_some() && is_abandoned(landscape, current)
        });
        let Some(epoch) = lasting.map(|leader| leader.range.epoch).max() else { return current.epoch };
        current.epoch = epoch;
    }
}

/// Returns whether the Raft group of `leader` works, and has done so since before the recovery that created
/// `recovered`. Any member may report that time, because the leader may have joined later. The hosts go by the same
/// rule when they put a node in quarantine.
pub(crate) fn outlasts(landscape: &Landscape, leader: &ReplicaView, recovered: RangeId) -> bool {
    leader.working_since.is_some()
        && replicas(landscape).any(|(_, node, it)| is_alive(node) && it.range == leader.range && it.outlasts(recovered))
}

/// Returns whether a Raft group can never have a majority again: the nodes of so many voters are alive and no longer
/// have the replicas. Replica IDs are never used again.
///
/// This happens if two halves of a cluster have recovered a range separately. The nodes of one half give their replicas
/// up, but a node that was away at that time still has one when it returns.
pub(crate) fn is_abandoned(landscape: &Landscape, range: RangeId) -> bool {
    let members = || replicas(landscape).filter(|(_, _, replica)| replica.range == range);
    if members().any(|(_, node, replica)| is_alive(node) && replica.working_since.is_some()) {
        return false;
    }
    let is_gone = |(id, home): &(&ReplicaId, &NodeId)| {
        let node = landscape.nodes.get(*home).filter(|node| is_alive(node) && node.known);
        node.is_some_and(|node| node.replicas.iter().all(|there| there.replica != **id))
    };
    let latest = members().map(|(_, _, replica)| replica).max_by_key(|replica| replica.config);
    latest.is_some_and(|latest| latest.voters.iter().filter(is_gone).count() * 2 >= latest.voters.len())
}

/// Returns the ranges that this node leads. Ranges are left out if another replica has a higher term, or if they
/// continue in another Raft group (epoch).
pub(crate) fn led(landscape: &Landscape) -> Vec<&ReplicaView> {
    let own = landscape.nodes.get(&landscape.me).map(|node| node.replicas.as_slice()).unwrap_or_default();
    let is_deposed = |leader: &ReplicaView| {
        replicas(landscape)
            .any(|(_, node, other)| is_alive(node) && other.range == leader.range && other.term > leader.term)
    };
    own.iter()
        .filter(|replica| replica.role == Role::Leader && !is_deposed(replica))
        .filter(|leader| current_epoch(landscape, leader.range) == leader.range.epoch)
        .collect()
}

/// Returns the leader of the same range in another cluster, and its node, if the data of that cluster may replace the
/// data of this one. This is so if the other cluster's range has the smaller `lineage`, a random number that a range
/// gets when it is created.
pub(crate) fn winner_over(landscape: &Landscape, range: RangeId) -> Option<(NodeId, &ReplicaView)> {
    leaders(landscape)
        .into_iter()
        .filter(|(_, other)| other.range.id == range.id && other.range.lineage < range.lineage)
        .filter(|(_, other)| other.range.epoch == current_epoch(landscape, other.range))
        .min_by_key(|(_, other)| other.range.lineage)
}

/// Returns the size of a majority of `voters` voters.
pub(crate) fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

/// Returns a sort key for the nodes of a range, lower first. Each range has its own order, which never changes, so that
/// ranges spread over the nodes.
pub(crate) fn preference(range: RangeId, node: NodeId) -> u64 {
    let mut x = node.0 ^ range.id.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    x = (x ^ (x >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    x ^ (x >> 31)
}

/// Returns the one of two decisions that is due first.
pub(crate) fn sooner(a: Decision, b: Decision) -> Decision {
    match (a, b) {
        (Decision::Now(command), _) | (_, Decision::Now(command)) => Decision::Now(command),
        (Decision::WakeAfter(a), Decision::WakeAfter(b)) => Decision::WakeAfter(a.min(b)),
        (Decision::WakeAfter(after), Decision::Idle) | (Decision::Idle, Decision::WakeAfter(after)) => {
            Decision::WakeAfter(after)
        }
        (Decision::Idle, Decision::Idle) => Decision::Idle,
    }
}
