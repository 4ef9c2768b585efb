//! Finds ranges that have lost their majority and have no replica on this node. If no other node has one either, such a
//! range can continue only without its data.

use base_kv_api::RangeId;
use base_kv_api::balance::{Landscape, Liveness, RegionState, ReplicaView};
use base_kv_api::recovery::{Answer, BEING_RECOVERED, Member};
use base_kv_balance::{ProblemKind, diagnose};
use base_types::NodeId;

/// Range without a majority of which this node has no replica.
#[derive(Debug)]
pub(super) struct LostRange {
    pub(super) range: RangeId,
    /// Voters that don't work. Empty if this node has not heard of them since its start.
    pub(super) missing: Vec<Member>,
    pub(super) remains: Remains,
}

/// Data of a range that is left on the running nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Remains {
    /// This node has a replica.
    On(NodeId),
    /// This node has not reported its replicas yet, or is recovering the range.
    MaybeOn(NodeId),
    Nothing,
}

/// Returns whether a replica has received anything from its leader. One that has not counts as no replica.
pub(super) fn has_log(replica: &&ReplicaView) -> bool {
    !replica.voters.is_empty()
}

/// Returns the ranges of a store that have no majority, and no replica on this node, in the order of their numbers.
/// `promoted` are the ranges of the last promotion, which gossip doesn't show if their only node failed before it had
/// replicated them.
pub(super) fn lost_ranges(landscape: &Landscape, promoted: &[RangeId]) -> Vec<LostRange> {
    // The wanted number of voters does not matter for these problems.
    let diagnosis = diagnose(landscape, 1);
    let part = diagnosis.ranges.iter().map(|health| health.range).find(|range| range.id != 0);
    let is_blank = |range| diagnosis.ranges.iter().any(|health| health.range == range && health.voters.is_empty());
    let mut running = landscape.nodes.values().filter(|node| node.liveness == Liveness::Alive);
    let is_only_standby = running.all(|node| node.region == RegionState::Standby);
    let lost = diagnosis.problems.into_iter().filter_map(|problem| {
        let (range, missing) = match problem.kind {
            ProblemKind::NoMajority { missing, .. } => (problem.range?, missing),
            // After a restart, a standby may know a range only by a learner that has received nothing.
            ProblemKind::NoLeader if is_only_standby => (problem.range.filter(|range| is_blank(*range))?, Vec::new()),
            // The name of a range must not change when the operator recreates one of its siblings.
            ProblemKind::NotFound { id } => {
                let named = promoted.iter().copied().find(|range| range.id == id);
                (named.or_else(|| Some(part?.sibling(id)))?, Vec::new())
            }
            _ => return None,
        };
        let member = |(replica, node, _)| Member { replica, node, votes: true, answer: Answer::Unreachable };
        let missing = missing.into_iter().map(member).collect();
        Some(LostRange { range, missing, remains: remains(landscape, range) })
    });
    let is_unseen = landscape.nodes.values().all(|node| !node.replicas.iter().any(|replica| has_log(&replica)));
    let mut lost: Vec<_> = lost.collect();
    // The diagnosis misses the parts of a store of which it sees none.
    for &range in promoted.iter().filter(|range| is_unseen || part.is_none() && range.id != 0) {
        if lost.iter().all(|lost| lost.range.id != range.id) {
            lost.push(LostRange { range, missing: Vec::new(), remains: remains(landscape, range) });
        }
    }
    let own = landscape.nodes.get(&landscape.me).map(|me| &me.replicas[..]).unwrap_or_default();
    lost.retain(|lost| own.iter().filter(has_log).all(|replica| replica.range.id != lost.range.id));
    lost.sort_by_key(|lost| lost.range);
    lost
}

/// Returns the highest epoch of the ranges that were created together with a lost one. They were also promoted
/// together, which nothing else records if release 0.3.0 did it.
pub(super) fn epoch_of_siblings(landscape: &Landscape, lost: RangeId) -> u64 {
    let ranges = landscape.nodes.values().flat_map(|node| &node.replicas).map(|replica| replica.range);
    let siblings = ranges.filter(|range| range.id != 0 && lost.id != 0 && range.creation() == lost.creation());
    siblings.map(|range| range.epoch).max().unwrap_or(0)
}

fn remains(landscape: &Landscape, range: RangeId) -> Remains {
    let running = || landscape.nodes.iter().filter(|(_, node)| node.liveness == Liveness::Alive);
    let replicas =
        running().flat_map(|(id, node)| node.replicas.iter().filter(has_log).map(move |replica| (*id, replica)));
    let best = replicas.filter(|(_, it)| it.range.id == range.id).max_by_key(|(_, it)| (it.range.epoch, it.last));
    let recovers = |it: &ReplicaView| it.range.id == range.id && it.fault.as_deref() == Some(BEING_RECOVERED);
    let silent = || {
        running()
            .find(|(_, node)| !node.known || node.replicas.iter().any(recovers))
            .map(|(id, _)| Remains::MaybeOn(*id))
    };
    best.map(|(node, _)| Remains::On(node)).or_else(silent).unwrap_or(Remains::Nothing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_kv_api::ReplicaId;
    use base_kv_api::balance::{NodeView, Role};
    use base_types::{Incarnation, NodeRun, WallMs};
    use std::collections::BTreeMap;
    use std::time::Duration;

    const ME: NodeRun = NodeRun { node: NodeId(1), incarnation: Incarnation(1) };

    fn stopped(id: u64) -> ReplicaView {
        ReplicaView {
            range: RangeId { id, lineage: 1, epoch: 1 },
            replica: ReplicaId::default(),
            role: Role::Stopped,
            term: 0,
            leader: None,
            config: 0,
            changing: false,
            voters: BTreeMap::new(),
            learners: BTreeMap::new(),
            last: (0, 0),
            committed: 0,
            applied: 0,
            matched: BTreeMap::new(),
            working_since: None,
            fault: None,
        }
    }

    #[test]
    fn a_range_has_not_lost_its_data_while_a_node_recovers_it() {
        let with_fault = |fault: &str| {
            let replica = ReplicaView { fault: Some(fault.to_owned()), ..stopped(8) };
            remains(&Landscape::alone(ME, "inbox", vec![replica]), stopped(8).range)
        };
        assert_eq!(with_fault("the range is being recovered"), Remains::MaybeOn(ME.node));
        assert_eq!(with_fault("the log is damaged"), Remains::Nothing);
    }

    #[test]
    fn a_promoted_part_is_lost_although_only_the_single_range_is_visible() {
        let replica = ReplicaId::default();
        let single = ReplicaView { voters: BTreeMap::from([(replica, ME.node)]), ..stopped(0) };
        let lost = lost_ranges(&Landscape::alone(ME, "inbox", vec![single]), &[stopped(8).range]);
        assert_eq!(Vec::from_iter(lost.iter().map(|it| (it.range.id, it.remains))), [(8, Remains::Nothing)]);
    }

    #[test]
    fn a_promoted_part_keeps_its_name_when_a_sibling_becomes_visible() {
        let sibling = ReplicaView { voters: BTreeMap::from([(ReplicaId::default(), ME.node)]), ..stopped(8) };
        let promoted = RangeId { epoch: 7, ..stopped(9).range };
        let lost = lost_ranges(&Landscape::alone(ME, "inbox", vec![sibling]), &[promoted]);
        assert_eq!(lost.first().map(|it| it.range), Some(promoted));
    }

    #[test]
    fn a_range_with_only_a_blank_learner_is_lost_if_only_standby_nodes_run() {
        let lost = |region| {
            let mut landscape = Landscape::alone(ME, "dist", vec![ReplicaView { role: Role::Learner, ..stopped(0) }]);
            landscape.nodes.values_mut().for_each(|node| node.region = region);
            Vec::from_iter(lost_ranges(&landscape, &[]).iter().map(|it| (it.range, it.remains)))
        };
        assert_eq!(lost(RegionState::Standby), [(stopped(0).range, Remains::Nothing)]);
        assert_eq!(lost(RegionState::Active), []);
    }

    #[test]
    fn a_recreated_part_succeeds_the_lost_one_although_no_record_has_their_promotion() {
        let promoted =
            |id| ReplicaView { range: stopped(id).range.sibling(id).promoted(WallMs(9), 0, 0), ..stopped(id) };
        let sibling = ReplicaView { voters: BTreeMap::from([(ReplicaId::default(), ME.node)]), ..promoted(8) };
        let landscape = Landscape::alone(ME, "inbox", vec![sibling]);
        let lost = lost_ranges(&landscape, &[])[0].range;
        assert!(lost.recovered(WallMs(99), epoch_of_siblings(&landscape, lost), 0).succeeds(&promoted(9).range));
    }

    #[test]
    fn lost_ranges_are_listed_by_number() {
        let dead = NodeRun { node: NodeId(2), ..ME };
        let voter = |id, counter| {
            let replica = ReplicaId { store: 2, counter };
            ReplicaView { replica, voters: BTreeMap::from([(replica, dead.node)]), ..stopped(id) }
        };
        let (liveness, replicas) = (Liveness::Dead(Duration::from_secs(9)), vec![voter(9, 2), voter(12, 1)]);
        let mut landscape = Landscape::alone(ME, "inbox", Vec::new());
        landscape.nodes.insert(dead.node, NodeView { liveness, replicas, ..NodeView::unknown(dead) });
        let numbers: Vec<u64> = lost_ranges(&landscape, &[]).iter().map(|lost| lost.range.id).collect();
        assert_eq!(numbers, Vec::from_iter(8..16));
    }
}
