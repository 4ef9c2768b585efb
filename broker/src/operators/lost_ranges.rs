//! Finds ranges that have lost their majority and have no replica on this node. If no other node has one either, such a
//! range can continue only without its data.

use base_kv_api::RangeId;
use base_kv_api::balance::{Landscape, Liveness};
use base_kv_api::recovery::{Answer, Member};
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
    /// This node has not reported its replicas yet.
    MaybeOn(NodeId),
    Nothing,
}

/// Returns the ranges of a store that have no majority, and no replica on this node.
pub(super) fn lost_ranges(landscape: &Landscape) -> Vec<LostRange> {
    // The wanted number of voters does not matter for these problems.
    let diagnosis = diagnose(landscape, 1);
    let part = diagnosis.ranges.iter().map(|health| health.range).find(|range| range.id != 0);
    let lost = diagnosis.problems.into_iter().filter_map(|problem| {
        let (range, missing) = match problem.kind {
            ProblemKind::NoMajority { missing, .. } => (problem.range?, missing),
            ProblemKind::NotFound { id } => (part?.sibling(id), Vec::new()),
            _ => return None,
        };
        let member = |(replica, node, _)| Member { replica, node, votes: true, answer: Answer::Unreachable };
        let missing = missing.into_iter().map(member).collect();
        Some(LostRange { range, missing, remains: remains(landscape, range) })
    });
    let own = landscape.nodes.get(&landscape.me).map(|me| &me.replicas[..]).unwrap_or_default();
    lost.filter(|lost| own.iter().all(|replica| replica.range.id != lost.range.id)).collect()
}

fn remains(landscape: &Landscape, range: RangeId) -> Remains {
    let running = || landscape.nodes.iter().filter(|(_, node)| node.liveness == Liveness::Alive);
    let replicas = running().flat_map(|(id, node)| node.replicas.iter().map(move |replica| (*id, replica)));
    let best = replicas.filter(|(_, it)| it.range.id == range.id).max_by_key(|(_, it)| (it.range.epoch, it.last));
    let silent = || running().find(|(_, node)| !node.known).map(|(id, _)| Remains::MaybeOn(*id));
    best.map(|(node, _)| Remains::On(node)).or_else(silent).unwrap_or(Remains::Nothing)
}
