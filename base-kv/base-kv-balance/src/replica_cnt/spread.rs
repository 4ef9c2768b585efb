//! Spreads the voters of a range over the values of a label, such as the racks in `rack: a`, so that a power cut in one
//! rack takes away only one voter.
//!
//! A node without the label is neutral: it keeps the votes that it has, and no vote moves there for the sake of the
//! label. So a cluster in which only some nodes have the label, for example during an upgrade, stays as it is.

use super::ReplicaCnt;
use super::group::{Group, Standing};
use crate::registry::BalancerKind;
use crate::view::{is_alive, takes};
use base_kv_api::ReplicaId;
use base_kv_api::balance::Landscape;
use base_types::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the label for which the voters are spread, and the live nodes that lack it. Returns `None` if the voters are
/// not spread or no node lacks the label.
#[must_use]
pub fn unlabelled(landscape: &Landscape) -> Option<(String, Vec<NodeId>)> {
    let option = format!("{}.{}", ReplicaCnt::NAME, ReplicaCnt::SPREAD_OVER);
    let label = landscape.nodes.get(&landscape.me)?.settings.get(&option).filter(|label| !label.is_empty())?;
    let lacks = landscape.nodes.iter().filter(|(_, node)| is_alive(node) && !node.labels.contains_key(label));
    let lacks: Vec<NodeId> = lacks.map(|(node, _)| *node).collect();
    (!lacks.is_empty()).then(|| (label.clone(), lacks))
}

/// Number of voters for each value of the label.
#[derive(Clone, Debug, Default)]
struct Counts<'a>(BTreeMap<&'a str, usize>);

impl<'a> Counts<'a> {
    fn of(&self, value: &str) -> usize {
        self.0.get(value).copied().unwrap_or(0)
    }

    fn add(&mut self, value: Option<&'a str>) {
        if let Some(value) = value {
            *self.0.entry(value).or_default() += 1;
        }
    }
}

impl Group<'_> {
    fn value(&self, label: &str, node: NodeId) -> Option<&str> {
        Some(self.landscape.nodes.get(&node)?.labels.get(label)?.as_str())
    }

    /// Orders `candidates`: those that work come first, and among them the one whose value of the label has the fewest
    /// voters. `chosen` are voters already. Without a label, the order stays.
    pub(super) fn in_turn(
        &self,
        label: Option<&str>,
        chosen: &[ReplicaId],
        mut candidates: Vec<ReplicaId>,
    ) -> Vec<ReplicaId> {
        let Some(label) = label else { return candidates };
        let member = |id: &ReplicaId| self.members.iter().find(|member| member.replica == *id);
        let value = |id: &ReplicaId| self.value(label, member(id)?.home);
        let mut counts = Counts::default();
        chosen.iter().for_each(|id| counts.add(value(id)));
        let mut ordered = Vec::with_capacity(candidates.len());
        while !candidates.is_empty() {
            let rank = |id: &ReplicaId| (member(id).map(|it| it.standing), value(id).map_or(0, |it| counts.of(it)));
            let next = candidates.iter().enumerate().min_by_key(|(at, id)| (rank(id), *at)).map_or(0, |(at, _)| at);
            let next = candidates.remove(next);
            counts.add(value(&next));
            ordered.push(next);
        }
        ordered
    }

    /// Returns the voter that should give its vote to a node with another value of the label, and the nodes that could
    /// take the vote. There are at least two voters more with the value of this voter. The leader keeps its vote.
    /// Returns `None` if no such exchange spreads the voters better, or while a voter is missing.
    pub(super) fn crowded(&self, label: &str) -> Option<(ReplicaId, BTreeSet<NodeId>)> {
        if self.voters().any(|voter| voter.standing != Standing::Here) {
            return None;
        }
        let mut counts = Counts::default();
        self.voters().for_each(|voter| counts.add(self.value(label, voter.home)));
        let others = self.voters().filter(|voter| voter.replica != self.leader.replica);
        let valued = others.filter_map(|voter| Some((counts.of(self.value(label, voter.home)?), voter.replica)));
        let (most, from) = valued.max()?;
        let votes = |node: &NodeId| self.voters().any(|voter| voter.home == *node);
        let free = self.landscape.nodes.iter().filter(|(id, node)| takes(node) && !votes(id)).map(|(id, _)| *id);
        let better = free.filter(|id| self.value(label, *id).is_some_and(|value| counts.of(value) + 2 <= most));
        let better: BTreeSet<NodeId> = better.collect();
        (!better.is_empty()).then_some((from, better))
    }

    /// Returns the voters after one exchange that spreads them better, if a learner there has caught up.
    pub(super) fn exchange(&self) -> Option<BTreeSet<ReplicaId>> {
        let (from, better) = self.crowded.as_ref()?;
        let homes = |id: &ReplicaId| self.members.iter().any(|it| it.replica == *id && better.contains(&it.home));
        let to = self.promotable().into_iter().find(homes)?;
        let mut voters = self.voters_now();
        voters.remove(from);
        voters.insert(to);
        Some(voters)
    }

    /// Returns whether a vote on this node would spread the voters better than they are now.
    pub(super) fn relieves(&self, node: NodeId) -> bool {
        self.crowded.as_ref().is_some_and(|(_, better)| better.contains(&node))
    }
}

#[cfg(test)]
mod tests {
    use super::super::ReplicaCntOptions;
    use super::*;
    use crate::StoreSetup;
    use crate::testing::{Fault, Trial};
    use base_kv_api::balance::Balancer;

    fn options(label: &str) -> ReplicaCntOptions {
        ReplicaCntOptions { spread_voters_over: Some(label.to_owned()), ..ReplicaCntOptions::default() }
    }

    #[test]
    fn an_empty_label_spreads_nothing_and_a_strange_one_is_refused() {
        let build = |label: &str| ReplicaCnt::new(&options(label), &StoreSetup::default());
        assert!(
            build("").is_ok_and(|balancer| balancer.settings().contains(&(ReplicaCnt::SPREAD_OVER, String::new())))
        );
        assert!(build("rack").is_ok());
        assert!(build("a rack").is_err());
    }

    /// The simulated nodes are in three data centres, which their label `zone` names.
    #[test]
    fn balancers_that_spread_voters_come_to_rest() {
        let list = serde_json::json!({ "spreadVotersOver": "zone", "learnersPerRange": 0 });
        let learners_everywhere = serde_json::json!({ "spreadVotersOver": "zone" });
        for (options, ranges) in [(learners_everywhere.clone(), 1), (list, 1), (learners_everywhere, 4)] {
            let list = vec![crate::BalancerSpec { name: ReplicaCnt::NAME.into(), options }];
            let report = Trial { seeds: 0..12, list: Some(list), ranges, ..Trial::default() }.run(|_| Vec::new());
            assert!(report.findings.iter().all(|finding| finding.fault != Fault::Oscillates), "{report}");
            assert!(report.is_good(), "{report}");
        }
    }
}
