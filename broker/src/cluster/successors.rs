//! Follows nodes that replace others: a machine or pod that starts with an empty data directory under an old name.

use super::status::Status;
use base_cluster::MemberState;
use base_types::{NodeId, NodeRun};
use std::collections::BTreeSet;
use std::time::Duration;
use telemetry::Reason;
use tracing::info;

/// Time within which gossip suspects a node that was killed. Its successor may start sooner.
const NOTICED_WITHIN: Duration = Duration::from_secs(15);

impl Status {
    /// Declares each node as gone that is down and whose name a live node has, so that its replicas are replaced at
    /// once.
    pub(super) fn give_up_predecessors(&self) {
        let members = self.cluster.members().borrow().clone();
        let (live, down): (Vec<_>, Vec<_>) = members.nodes.values().partition(|member| member.state.is_live());
        for run @ NodeRun { node, .. } in down.into_iter().map(|member| member.run) {
            let Some(name) = self.configured_name(node) else { continue };
            let is_replaced = live.iter().any(|other| self.configured_name(other.run.node).as_ref() == Some(&name));
            if is_replaced && !self.evicted().iter().any(|evicted| evicted.node == node) {
                info!(%node, "a new node has the name {name}, so the replicas of the old one are replaced now");
                self.declare_gone(run);
            }
        }
    }

    /// Returns why this node is not ready if it may replace a node that still has votes. Otherwise an operator or
    /// Kubernetes would go on to the next machine, and take a second copy of the same data away.
    pub(crate) fn waits_for_votes(&self) -> Option<Reason> {
        let members = self.cluster.members().borrow().clone();
        let (name, address) = (self.configured_name(members.me), self.address_of(members.me));
        let is_predecessor = |node: &NodeId| {
            let has_name = name.is_some() && self.configured_name(*node) == name;
            // Gossip does not tell a new node the names of dead ones.
            has_name || self.is_new && (self.address_of(*node) == address || !self.names.knows(*node))
        };
        let ranges = self.controls.iter().flat_map(|control| control.diagnosis().ranges);
        let voters: BTreeSet<NodeId> = ranges.flat_map(|range| range.voters.into_values()).collect();
        let may_be_down = |node: &NodeId| match members.get(*node).map(|member| member.state) {
            Some(MemberState::Alive) => *node != members.me && self.is_new && self.started.elapsed() < NOTICED_WITHIN,
            _ => *node != members.me,
        };
        let node = voters.into_iter().filter(may_be_down).find(is_predecessor)?;
        let why = format!(
            "this node is new, and node {node} is down and still has votes, so some data has too few copies. If that \
             node is gone for good, `hermod evict {node}` lets other nodes take its votes at once"
        );
        Some(Reason { what: "replicas".to_owned(), why })
    }
}
