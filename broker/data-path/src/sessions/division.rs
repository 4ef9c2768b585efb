//! Learns how the cluster divides the persistent sessions into ranges. Also lets this node serve clients without a
//! replica of their sessions, if the balancers give it none.
//!
//! A node must know this before it accepts a client, even without a replica or while others are down. The number of any
//! range proves it: range 0 has all sessions, the ranges 8 to 15 an eighth each, and more ranges would begin at 64. One
//! node creates all eight in a single write, and nobody adds a missing one, whose sessions may be on nodes that are
//! down. A replicated setting would need an owner that each node reaches first, and a file could differ from the data.
//! If two clusters meet, a node follows its own replicas until it gives them up.

use super::SESSIONS;
use base_cluster::Cluster;
use base_kv::{Host, RangeMembers, RangeSpec};
use base_kv_api::balance::{Landscape, NodeView, ReplicaView, Role};
use base_kv_api::{RangeClient, RangeId};
use base_kv_balance::leader_elsewhere;
use inbox_store::{Division, InboxStore};
use std::time::Duration;
use tokio::time::sleep;
use tracing::info;

/// Name of the route store.
const ROUTES: &str = "dist";
/// Time after which this node looks again where the replicas are, even if gossip reports no change.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// Tells the store of the persistent sessions (`inbox`) how the sessions are divided into ranges. Tells the key-value
/// store (`host`) which other nodes have the replicas of a range, as long as this node has none and gets none.
/// Never returns.
pub(super) async fn follow(landscape: impl Fn() -> Landscape, cluster: &Cluster, host: &Host, inbox: &InboxStore) {
    let (mut members, mut facts) = (cluster.members(), cluster.facts());
    let mut replicas = host.changes();
    loop {
        let landscape = landscape();
        let moves = moves(&landscape);
        if moves {
            inbox.expect_spreading();
        }
        // The store changes its division by itself when the single range has given all sessions to the others.
        let present = inbox.division();
        let found = division(&landscape, present);
        let found = if moves && inbox.has_moved() { Some(Division::Spread) } else { found };
        // Whether all of eight ranges have a leader. The client of a range follows a new leader by itself, so the
        // frequent changes in gossip can then wait for the next look.
        let mut is_settled = false;
        // During a promotion, the landscape has only the ranges that are promoted already.
        if let Some(division) = found.filter(|_| !inbox.is_move_suspended()) {
            if present != Some(division) {
                info!("{}", describe(division));
                inbox.divide(division);
            }
            is_settled = division == Division::Spread;
            // While the sessions move, this node uses the single range, and soon the others.
            let others = Some(Division::Spread).filter(|other| moves && division != *other);
            let own = own_ranges(host);
            for (division, id) in [Some(division), others].into_iter().flatten().flat_map(ranges) {
                let spec = RangeSpec { store: SESSIONS, id };
                // A node has replicas of only some of several ranges, so it must know the members of the others early.
                let is_remote = division == Division::Spread || host.client(spec).is_remote();
                if let Some(leader) = leader_elsewhere(&landscape, &own, id, is_remote) {
                    let others = leader.voters.iter().filter(|(replica, _)| **replica != leader.replica);
                    let home = leader.voters.get_key_value(&leader.replica);
                    let replicas = home.into_iter().chain(others).map(|(replica, node)| (*replica, *node)).collect();
                    host.use_remotely(spec, RangeMembers { range: leader.range, replicas });
                } else {
                    is_settled = false;
                }
            }
        }
        tokio::select! {
            _ = members.changed() => {}
            _ = facts.changed(), if !is_settled => {}
            _ = replicas.changed() => {}
            () = sleep(LOOK_AGAIN) => {}
        }
    }
}

/// Returns the ranges that show to which cluster this node belongs. Every member has a replica of the route store.
fn own_ranges(host: &Host) -> Vec<RangeId> {
    let replicas = [SESSIONS, ROUTES].into_iter().flat_map(|store| host.replicas(store));
    replicas.filter(|replica| !replica.voters.is_empty()).map(|replica| replica.range).collect()
}

fn ranges(division: Division) -> impl Iterator<Item = (Division, u64)> {
    division.ranges().map(move |id| (division, id))
}

fn describe(division: Division) -> &'static str {
    match division {
        Division::Whole => "this cluster stores all persistent sessions in one range",
        Division::Spread => "this cluster spreads the persistent sessions over eight ranges",
    }
}

/// Returns all replicas of the sessions that this node knows. Leaves out those without voters, which have not got the
/// Raft log of their range yet.
fn known(landscape: &Landscape) -> impl Iterator<Item = &ReplicaView> {
    landscape.nodes.values().flat_map(|node| &node.replicas).filter(|replica| !replica.voters.is_empty())
}

/// Returns whether the cluster of this node has several new ranges besides its single one, because its sessions move
/// there, or have moved.
pub(super) fn moves(landscape: &Landscape) -> bool {
    let own = landscape.nodes.get(&landscape.me).and_then(|node| node.replicas.first()).map(|replica| replica.range);
    let is_own = |replica: &&ReplicaView| own.is_none_or(|own| own.shares_cluster_with(replica.range));
    let is_single = |replica: &ReplicaView| Division::of(replica.range.id) == Some(Division::Whole);
    let mut singles = known(landscape).filter(is_own).filter(|replica| is_single(replica));
    singles.any(|single| {
        let mut others = known(landscape).filter(|replica| !is_single(replica));
        others.any(|other| single.range.shares_cluster_with(other.range))
    })
}

/// Returns how the cluster of this node divides the sessions into ranges; `None` if no replica of them is known yet.
/// `present` is what this node has found before.
///
/// Each replica proves the division by the number of its range. If a cluster has the single range and others too, the
/// single one tells where the sessions are. Two different divisions are known otherwise only if two clusters meet. Then
/// the replicas of this node count, and if it has none, those of the cluster whose data will continue.
fn division(landscape: &Landscape, present: Option<Division>) -> Option<Division> {
    let singles: Vec<RangeId> = known(landscape)
        .map(|replica| replica.range)
        .filter(|range| Division::Whole.ranges().contains(&range.id))
        .collect();
    let of_range = |range: RangeId| match singles.iter().any(|single| single.shares_cluster_with(range)) {
        true => Some(Division::Whole),
        false => Division::of(range.id),
    };
    let of = |node: &NodeView| -> Vec<Division> {
        let replicas = node.replicas.iter().filter(|replica| !replica.voters.is_empty());
        replicas.filter_map(|replica| of_range(replica.range)).collect()
    };
    let choose = |found: Vec<Division>| present.filter(|it| found.contains(it)).or_else(|| found.first().copied());
    let own = landscape.nodes.get(&landscape.me).map(of).unwrap_or_default();
    if !own.is_empty() {
        return choose(own);
    }
    let replicas = || landscape.nodes.values().flat_map(|node| &node.replicas);
    let leaders = replicas().filter(|replica| replica.role == Role::Leader);
    let winner = leaders.min_by_key(|leader| leader.range.lineage);
    match winner {
        Some(winner) => of_range(winner.range),
        None => choose(landscape.nodes.values().flat_map(of).collect()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_kv_api::balance::{Joined, Liveness};
    use base_types::{Incarnation, NodeId, NodeRun};
    use std::collections::BTreeMap;
    use std::slice::from_ref;

    fn replica(id: u64, lineage: u64, role: Role) -> ReplicaView {
        ReplicaView {
            range: RangeId { id, lineage: lineage << 32, epoch: 1 },
            replica: 1.into(),
            role,
            term: 1,
            leader: None,
            config: 1,
            changing: false,
            voters: BTreeMap::from([(1.into(), NodeId(1))]),
            learners: BTreeMap::new(),
            last: (1, 1),
            committed: 1,
            applied: 1,
            matched: BTreeMap::new(),
            working_since: None,
            fault: None,
        }
    }

    /// Returns the division that the first of these nodes finds.
    fn found(present: Option<Division>, nodes: &[&[ReplicaView]]) -> Option<Division> {
        let node = |(id, replicas): (u64, &&[ReplicaView])| {
            let run = NodeRun { node: NodeId(id), incarnation: Incarnation(1) };
            let view = NodeView { liveness: Liveness::Alive, replicas: replicas.to_vec(), ..NodeView::unknown(run) };
            (run.node, view)
        };
        let landscape = Landscape {
            me: NodeId(1),
            store: SESSIONS.to_owned(),
            nodes: (1..).zip(nodes).map(node).collect(),
            joined: Joined::Majority,
            missing_seeds: 0,
            other_leaders: BTreeMap::new(),
            surveys: Vec::new(),
        };
        division(&landscape, present)
    }

    #[test]
    fn each_replica_proves_how_the_sessions_are_divided() {
        let (whole, part) = (replica(0, 5, Role::Follower), replica(11, 5, Role::Follower));
        assert_eq!(found(None, &[&[], &[]]), None, "nothing is created yet");
        assert_eq!(found(None, &[&[], from_ref(&whole)]), Some(Division::Whole));
        assert_eq!(found(None, &[&[], from_ref(&part)]), Some(Division::Spread));
        assert_eq!(found(None, &[&[part], &[]]), Some(Division::Spread), "the other nodes are down");
        let unborn = ReplicaView { voters: BTreeMap::new(), ..whole };
        assert_eq!(found(None, &[&[unborn], &[]]), None, "another cluster may have made this replica by mistake");
    }

    #[test]
    fn the_single_range_tells_where_the_sessions_are_that_move_to_others() {
        let (single, part) = (replica(0, 5, Role::Leader), replica(11, 5, Role::Leader));
        let both = [single.clone(), part.clone()];
        assert_eq!(found(None, &[&both]), Some(Division::Whole));
        assert_eq!(found(None, &[from_ref(&part), from_ref(&single)]), Some(Division::Whole), "this node is new");
        assert_eq!(found(None, &[&[], &both]), Some(Division::Whole));
    }

    #[test]
    fn a_node_follows_its_own_replicas_when_two_clusters_meet() {
        let (whole, part) = (replica(0, 5, Role::Leader), replica(8, 9, Role::Leader));
        let all = [from_ref(&part), from_ref(&whole)];
        assert_eq!(found(None, &all), Some(Division::Spread));
        // The node has left its cluster, and has no replica of the other one yet.
        assert_eq!(found(Some(Division::Spread), &[&[], &[whole], &[part]]), Some(Division::Whole));
    }
}
