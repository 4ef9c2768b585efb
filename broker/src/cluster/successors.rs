//! Follows nodes that replace others. A node's predecessors are the voters that have its name, and those that have been
//! down ever since it joined the cluster.

use super::control::Control;
use super::known_nodes::KnownNodes;
use super::names::Described;
use super::status::{Status, is_available};
use base_kv_api::NEWEST_LOG_FORMAT;
use base_kv_api::balance::{Landscape, Liveness, NodeView, RegionState};
use base_kv_balance::{BalancerKind, Diagnosis, RangeHealth, ReplicaCnt, other_settings};
use base_types::NodeId;
use management::Condition;
use management::model::Alarm;
use std::collections::BTreeSet;
use std::time::Duration;
use tracing::info;

/// Time for which a new node waits for a predecessor with another name, which may only be restarting.
const RETURNS_WITHIN: Duration = Duration::from_secs(30);

impl Status {
    /// Declares the nodes as gone that others have replaced, so that their votes move at once. `waits_for_votes`
    /// tells whether this node has the alarm of [`Self::waits_for_votes`].
    pub(super) fn give_up_predecessors(&self, waits_for_votes: bool) {
        let Some(landscape) = self.controls.first().map(|control| control.landscape()) else { return };
        let give_up = |node: NodeId, cause: &str| {
            let run = self.last_run(node);
            if !self.evicted().iter().any(|gone| gone.node == node && *gone >= run) {
                info!(%node, "the replicas of node {} are replaced now, because {cause}", self.name_of(node));
                self.declare_gone(run);
            }
        };
        let replaced = replaced_by_name(&landscape, &self.known_nodes.all()).into_iter();
        let (met, mut remembered): (BTreeSet<_>, BTreeSet<_>) =
            replaced.partition(|node| self.cluster.members().borrow().get(*node).is_some());
        if !remembered.is_empty() {
            let ranges = self.controls.iter().flat_map(|control| control.diagnosis().ranges);
            let voters: BTreeSet<NodeId> = ranges.flat_map(|range| range.voters.into_values()).collect();
            remembered = if self.has_quorum() { &remembered & &voters } else { BTreeSet::new() };
        }
        met.into_iter().chain(remembered).for_each(|node| give_up(node, "a new node has its name"));
        let predecessors = if waits_for_votes { self.predecessors(&self.diagnoses()) } else { BTreeSet::new() };
        for node in predecessors.into_iter().filter(|node| self.may_take_over(*node, &landscape)) {
            give_up(node, "it has been down ever since this node joined");
        }
    }

    /// Returns why this node is not ready while a predecessor still has votes. Otherwise an operator or Kubernetes
    /// would go on to the next machine, and take a second copy of the same data away.
    pub(crate) fn waits_for_votes(&self, diagnoses: &[Diagnosis]) -> Option<Alarm> {
        let node = self.predecessors(diagnoses).into_iter().next()?;
        let why = format!(
            "this node is new, and node {node} is down and still has votes, so some data has too few copies. If that \
             node is gone for good, `hermod evict {node}` lets other nodes take its votes at once"
        );
        let listener = ". That also ends the protection of the sessions of a listener that only that node has";
        Some(Condition::WaitsForVotes.because(why + if self.had_own_listener(node) { listener } else { "" }))
    }

    /// Returns the predecessors of this node that vote in a range in which it has no committed vote.
    fn predecessors(&self, diagnoses: &[Diagnosis]) -> BTreeSet<NodeId> {
        let (members, known) = (self.cluster.members().borrow().clone(), self.known_nodes.all());
        let facts = self.cluster.facts().borrow().clone();
        let me = self.names.of(members.me, &facts);
        let is_predecessor = |node: &NodeId| {
            let member = members.get(*node);
            // Gossip takes some seconds to notice a death, so only a response proves that a node has outlived this
            // start.
            let has_answered = member.is_some_and(|member| member.rpc == Some(true))
                || known.get(node).is_some_and(|known| known.has_answered);
            let is_down = member.is_none_or(|member| !member.state.is_live());
            !has_answered || is_down && self.names.of(*node, &facts).is_namesake_of(&me)
        };
        diagnoses.iter().flat_map(|diagnosis| voters_without(members.me, diagnosis)).filter(is_predecessor).collect()
    }

    /// Returns whether this node should stop waiting for a predecessor.
    fn may_take_over(&self, node: NodeId, landscape: &Landscape) -> bool {
        let delays: &[&str] = match landscape.nodes.get(&node).map(|node| node.liveness) {
            Some(Liveness::Alive) => return false,
            Some(Liveness::Left(_) | Liveness::Removed(_)) => &[ReplicaCnt::DEAD_AFTER, ReplicaCnt::LEFT_AFTER],
            Some(Liveness::Dead(_)) | None => &[ReplicaCnt::DEAD_AFTER],
        };
        let me = landscape.nodes.get(&landscape.me);
        // An upgrade doesn't wait for a node that is declared gone, and can't be undone.
        self.host.log_format().writes() == NEWEST_LOG_FORMAT
            && self.started.elapsed() >= RETURNS_WITHIN
            && me.is_some_and(|me| !me.draining && me.region != RegionState::Standby)
            && self.controls.iter().all(|control| uses_defaults(control, delays))
            && !self.had_own_listener(node)
            && self.has_quorum()
    }

    /// Returns whether all ranges have a quorum. Until then no vote can move, and `RecoveryBalancer` would recover a
    /// range without the data of a node that is declared gone.
    fn has_quorum(&self) -> bool {
        let mut diagnoses = self.controls.iter().map(|control| self.diagnosis(control));
        diagnoses.all(|diagnosis| diagnosis.ranges.iter().all(|range| is_available(range, &diagnosis)))
    }
}

/// Returns the nodes that are down, and whose name a new node has.
fn replaced_by_name(landscape: &Landscape, known: &KnownNodes) -> Vec<NodeId> {
    let (live, down): (Vec<_>, Vec<_>) = landscape.nodes.values().partition(|it| it.liveness == Liveness::Alive);
    let live: Vec<_> = live.into_iter().map(Described::of_view).collect();
    let has_namesake = |old: &NodeView| live.iter().any(|new| new.is_namesake_of(&Described::of_view(old)));
    let namesakes = down.into_iter().filter(|old| has_namesake(old)).map(|old| old.run.node);
    namesakes.filter(|node| known.get(node).is_none_or(|known| !known.shares_name)).collect()
}

/// Returns the other voters of the ranges in which the node `me` has no committed vote.
fn voters_without(me: NodeId, diagnosis: &Diagnosis) -> BTreeSet<NodeId> {
    let votes =
        |range: &RangeHealth| range.voters.values().any(|home| *home == me) && !diagnosis.is_changing(range.range);
    let ranges = diagnosis.ranges.iter().filter(|range| !votes(range));
    ranges.flat_map(|range| range.voters.values().copied()).filter(|node| *node != me).collect()
}

/// Returns whether `ReplicaCntBalancer` runs in a store, and no operator has set one of these options.
fn uses_defaults(control: &Control, options: &[&str]) -> bool {
    let Ok(balancer) = control.policies().find(ReplicaCnt::NAME) else { return false };
    let elsewhere = other_settings(&control.landscape());
    let is_set = |option: &&str| {
        balancer.options.contains_key(*option) || elsewhere.iter().any(|other| other.option.ends_with(option))
    };
    balancer.is_enabled && !options.iter().any(is_set)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::known_nodes::{KnownNode, LastSeen};
    use base_kv_api::balance::REGION;
    use base_kv_api::{RangeId, ReplicaId};
    use base_kv_balance::{Problem, ProblemKind};
    use base_types::{Incarnation, NodeRun};
    use std::collections::BTreeMap;

    #[test]
    fn a_name_replaces_a_node_only_in_its_region_and_unless_both_have_run_together() {
        let run = |id| NodeRun { node: NodeId(id), incarnation: Incarnation(1) };
        let replaced = |region: Option<&str>, shares_name| {
            let view = |id, liveness, region: Option<&str>| NodeView {
                name: Some("hermod-0".to_owned()),
                labels: region.map(|region| (REGION.to_owned(), region.to_owned())).into_iter().collect(),
                liveness,
                ..NodeView::unknown(run(id))
            };
            let nodes = [view(1, Liveness::Alive, Some("east")), view(2, Liveness::Dead(Duration::ZERO), region)];
            let landscape = Landscape {
                nodes: nodes.map(|node| (node.run.node, node)).into(),
                ..Landscape::alone(run(1), "inbox", Vec::new())
            };
            let known = KnownNode {
                run: run(2),
                addr: ([127, 0, 0, 1], 1).into(),
                last_seen: LastSeen::Met,
                name: None,
                region: None,
                shares_name,
                has_successor: false,
                has_answered: true,
                layout: mqtt_auth::Layout::default(),
            };
            replaced_by_name(&landscape, &[(NodeId(2), known)].into()) == [NodeId(2)]
        };
        assert!(replaced(Some("east"), false) && replaced(None, false));
        assert!(!replaced(Some("west"), false));
        assert!(!replaced(Some("east"), true));
    }

    /// After a recovery, the survivor is a voter of a range whose voters are changing.
    #[test]
    fn a_survivor_does_not_advise_evicting_itself() {
        let (range, me, other) = (RangeId { id: 0, lineage: 1, epoch: 1 }, NodeId(1), NodeId(2));
        let health = RangeHealth {
            range,
            leader: None,
            voters: [me, other].map(|node| (ReplicaId { store: node.0, counter: 1 }, node)).into(),
            wanted_voters: 3,
            learners: BTreeMap::new(),
            in_sync: 1,
            lag: BTreeMap::new(),
            tolerates: 0,
        };
        let mut diagnosis = Diagnosis { ranges: vec![health], problems: Vec::new(), tolerates: 0 };
        assert_eq!(voters_without(me, &diagnosis), [].into());
        diagnosis.problems.push(Problem { kind: ProblemKind::Changing, range: Some(range) });
        assert_eq!(voters_without(me, &diagnosis), [other].into());
    }
}
