//! Finds the problems of the cluster, each with its remedy. The commands, the dashboard, `/ready`, the alarms and the
//! metrics show what this file finds, so that an operator gets the same advice everywhere.

use super::alarms::takes_no_clients;
use super::control::Control;
use super::facts::{decode_pairs, encode_pairs};
use super::status::Status;
use super::{log_format, names};
use base_cluster::{Member, MemberState, Problem};
use base_kv_balance::{Diagnosis, ProblemKind, RangeHealth};
use base_rpc::{Reach, RefusedBecause};
use base_types::NodeId;
use management::Condition;
use management::model::Alarm;
use management::words::{list, shell};

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use telemetry::NodeNames;
use tracing::warn;

/// Names the nodes that an alarm mentions only by their ids.
fn named(alarm: Alarm, names: &NodeNames) -> Alarm {
    alarm.rewritten(&|text| names.fill(text))
}

/// Gossip key of the nodes that a node can't call, although gossip reports that they are alive. Each one has the cause.
const UNREACHED: &str = "unreached";
/// Time for which calls to a live node must fail until this node reports it.
const UNREACHED_AFTER: Duration = Duration::from_secs(5);

/// Returns what to do if two nodes run, but one of them refuses the other.
fn remedy(because: RefusedBecause) -> &'static str {
    match because {
        RefusedBecause::Secret => {
            "Set the same clusterConfig.secret on all nodes, and restart those that had another one"
        }
        RefusedBecause::Env => "Set the same clusterConfig.env on all nodes, and restart those that had another one",
        RefusedBecause::Mode => "Set clusterConfig.secret or clusterConfig.tls on all nodes, and restart them",
        RefusedBecause::Certificate => {
            "Renew the certificate in clusterConfig.tls; the nodes load it without a restart"
        }
        RefusedBecause::Version => "Upgrade the node with the older release",
        _ => "See the log messages of both nodes",
    }
}

/// Returns the number of one of several ranges if it stores nothing now because of this problem.
fn silent_part(problem: &base_kv_balance::Problem) -> Option<u64> {
    let number = match problem.kind {
        ProblemKind::NoMajority { .. } | ProblemKind::NoLeader => problem.range?.id,
        ProblemKind::NotFound { id } => id,
        _ => return None,
    };
    (number != 0).then_some(number)
}

/// Returns whether a lost node has a vote in a range in which all `takers` have one already.
fn lacks_successor(range: &RangeHealth, lost: NodeId, takers: &[NodeId]) -> bool {
    let votes = |node: &NodeId| range.voters.values().any(|home| home == node);
    votes(&lost) && takers.iter().all(votes)
}

impl Status {
    /// Returns the problems of the cluster, the worst first.
    pub(crate) fn problems(&self) -> Vec<Alarm> {
        // Frozen ranges look lost, and the advice for lost ranges would be wrong.
        if self.active_region.is_frozen() {
            return self.promotion().into_iter().collect();
        }
        let diagnoses: Vec<(&Arc<Control>, Diagnosis)> =
            self.controls.iter().map(|control| (control, self.diagnosis(control))).collect();
        let names = self.names();
        let mut all = self.of_stores(&diagnoses, &names);
        let has_majority = !all.iter().any(|finding| finding.is_urgent);
        let (refusals, away) = (self.refusals(), if has_majority { self.away(&diagnoses) } else { Vec::new() });
        for problem in self.cluster.problems() {
            // The missing nodes are named with their stores, or with the reason for which they refuse this node.
            // The last node of a cluster that was made smaller needs no seed.
            let is_known = matches!(problem, Problem::NoSeed { .. })
                && (!has_majority || !refusals.is_empty() || !away.is_empty() || self.known_nodes.are_all_gone());
            if !is_known {
                all.push(Condition::Membership.because(problem.to_string()));
            }
        }
        all.extend(refusals);
        all.extend(log_format::missing_upgrades(self).into_iter().map(|why| Condition::UpgradeMissing.because(why)));
        all.extend(self.without_room());
        // A lost quorum has its own remedy, the promotion.
        all.extend(self.only_standby_runs().filter(|_| has_majority));
        all.extend(self.problems_of_regions());
        all.extend(away);
        all.extend(self.unreached_pairs());
        all.extend(self.missing_seeds());
        for control in &self.controls {
            for (node, name, why) in control.all_troubles() {
                let what = format!("balancer {name} of store {} on {}", control.store(), self.shown(node));
                all.push(Condition::BalancerFailed.because(why).of(what));
            }
        }
        all.into_iter().map(|finding| named(finding, &names)).collect()
    }

    /// Returns the names of all nodes, by their ids.
    pub(crate) fn names(&self) -> NodeNames {
        self.controls.first().map(|control| names::names(&control.landscape())).unwrap_or_default()
    }

    /// Returns the problems of the stores. Ranges with the same problem are one finding. Leaves out problems that are
    /// only the consequence of a node that is away ([`Self::away`]).
    fn of_stores(&self, diagnoses: &[(&Arc<Control>, Diagnosis)], names: &NodeNames) -> Vec<Alarm> {
        let away: BTreeSet<NodeId> = self.away_members().into_iter().map(|member| member.run.node).collect();
        let mut found: Vec<Alarm> = Vec::new();
        for (control, diagnosis) in diagnoses {
            let silent = self.silent_ranges(control, diagnosis);
            found.extend(silent.iter().map(|finding| named(finding.clone(), names)));
            for problem in &diagnosis.problems {
                if !silent.is_empty() && silent_part(problem).is_some() {
                    continue;
                }
                let is_consequence = match &problem.kind {
                    ProblemKind::UnderReplicated { missing, .. } => {
                        missing.iter().all(|(_, node, _)| away.contains(node))
                    }
                    _ => false,
                };
                if is_consequence || control.grows_later(diagnosis, problem).is_some() {
                    continue;
                }
                let finding = named(self.explain(control, problem), names);
                if !found.contains(&finding) {
                    found.push(finding);
                }
            }
        }
        found.sort_by_key(|finding| !finding.is_urgent);
        found
    }

    /// Describes the ranges that store nothing now, if the store is spread over several ranges and others still work.
    /// Ranges with the same cause are one finding.
    fn silent_ranges(&self, control: &Control, diagnosis: &Diagnosis) -> Vec<Alarm> {
        let silent = || diagnosis.problems.iter().filter_map(|problem| Some((silent_part(problem)?, problem)));
        let numbers: BTreeSet<u64> = silent().map(|(number, _)| number).collect();
        let parts = diagnosis.ranges.iter().map(|range| range.range.id).filter(|id| *id != 0);
        // After a recovery, two Raft groups may have the same number.
        let serving = parts.filter(|id| !numbers.contains(id)).collect::<BTreeSet<_>>().len();
        if serving == 0 || numbers.is_empty() {
            return Vec::new();
        }
        let all = serving + numbers.len();
        let mut causes: Vec<(Alarm, Vec<String>)> = Vec::new();
        for (number, problem) in silent() {
            let finding = self.explain(control, problem);
            let cause = finding.cause.trim_start_matches(&format!("range {number} is ")).to_owned();
            let finding = Condition::SomeRangesUnavailable.because(cause).remedies(finding.to_do);
            match causes.iter_mut().find(|(known, _)| *known == finding) {
                Some((_, ranges)) => ranges.push(number.to_string()),
                None => causes.push((finding, vec![number.to_string()])),
            }
        }
        let describe = |(finding, ranges): (Alarm, Vec<String>)| {
            let named = list(&ranges);
            let silent = if ranges.len() == 1 { format!("range {named} is") } else { format!("ranges {named} are") };
            let cause = format!("{serving} of {all} ranges serve: {silent} {}", finding.cause);
            Condition::SomeRangesUnavailable.because(cause).of_store(control.store()).remedies(finding.to_do)
        };
        causes.into_iter().map(describe).collect()
    }

    /// Describes a problem of a store. If nodes are missing only because one of them refuses the other, the text does
    /// not advise to recover from their loss.
    pub(crate) fn explain(&self, control: &Control, problem: &base_kv_balance::Problem) -> Alarm {
        let alarm = |condition: Condition| condition.because(problem.cause()).of_store(control.store());
        match &problem.kind {
            ProblemKind::NoMajority { missing, .. } => {
                let peers = missing.iter().filter_map(|(_, node, _)| self.rpc.peer(*node));
                let refusal = peers.filter_map(|peer| peer.refusal().map(|(because, why)| (because, why.to_owned())));
                let to_do = match refusal.into_iter().next() {
                    Some((because, why)) => {
                        vec![format!("The other nodes run, but can't be called: {why}"), remedy(because).to_owned()]
                    }
                    None => problem.to_do(),
                };
                alarm(Condition::NoQuorum).remedies(to_do)
            }
            ProblemKind::UnderReplicated { missing, .. } => {
                let members = self.cluster.members().borrow().clone();
                let lost = missing.iter().find(|(_, node, _)| self.known_nodes.is_gone(*node, &members));
                let to_do = lost.map(|(_, node, _)| match self.needs_new_node(*node, &control.diagnosis()) {
                    true => "Start another node with an empty data directory: it gets the vote by itself".to_owned(),
                    false => "Another node gets the vote by itself, within a minute".to_owned(),
                });
                alarm(Condition::ReplicaProblem).remedies(Vec::from_iter(to_do))
            }
            ProblemKind::NotMade { .. } if self.active_region.agent.holds_balancers(&control.landscape()) => {
                let to_do = [
                    "Start the nodes that are down, and check the network between the regions",
                    "If their data is lost, `hermod recover --force` creates the store again, empty",
                ];
                let alarm = Condition::RangeUnavailable.because("no running node has a replica".to_owned());
                alarm.of_store(control.store()).remedies(to_do.map(str::to_owned).into())
            }
            ProblemKind::NoLeader | ProblemKind::NotFound { .. } | ProblemKind::NotMade { .. } => {
                alarm(Condition::RangeUnavailable).remedies(problem.to_do())
            }
            _ => alarm(Condition::ReplicaProblem).remedies(problem.to_do()),
        }
    }

    /// Returns whether the running nodes can't take over all votes that a node has in a store.
    fn needs_new_node(&self, lost: NodeId, diagnosis: &Diagnosis) -> bool {
        let members = self.cluster.members().borrow().clone();
        let live = members.nodes.values().filter(|member| member.state.is_live()).map(|member| member.run.node);
        let takers: Vec<NodeId> = live.filter(|node| !self.is_standby(*node)).collect();
        diagnosis.ranges.iter().any(|range| lacks_successor(range, lost, &takers))
    }

    /// Returns whether a node runs, although this node refuses it or is refused by it.
    fn is_refused(&self, node: NodeId) -> bool {
        self.rpc.peer(node).is_some_and(|peer| peer.refusal().is_some())
    }

    /// Returns the nodes that failed or were stopped, and are expected to return.
    fn away_members(&self) -> Vec<Member> {
        let members = self.cluster.members().borrow().clone();
        let others = members.nodes.values().filter(|member| member.run.node != members.me && !member.state.is_live());
        others.filter(|member| !self.known_nodes.is_gone(member.run.node, &members)).cloned().collect()
    }

    /// Returns a finding for each node that does not answer, and for each stopped node whose copies of the data have a
    /// vote.
    fn away(&self, diagnoses: &[(&Arc<Control>, Diagnosis)]) -> Vec<Alarm> {
        let members = self.cluster.members().borrow().clone();
        let live = members.nodes.values().filter(|member| member.state.is_live());
        let mut others: Vec<String> = live.map(|member| self.shown(member.run.node)).collect();
        others.sort_unstable();
        let tolerates = diagnoses.iter().map(|(_, diagnosis)| diagnosis.tolerates).min().unwrap_or(0);
        let find = |member: Member| {
            let node = member.run.node;
            let is_short = |range: &&RangeHealth| range.voters.values().any(|home| *home == node);
            let short: BTreeMap<&str, &RangeHealth> = diagnoses
                .iter()
                .filter_map(|(control, diagnosis)| Some((control.store(), diagnosis.ranges.iter().find(is_short)?)))
                .collect();
            let is_stopped = matches!(member.state, MemberState::Left(_));
            if is_stopped && short.is_empty() {
                return None;
            }
            let stores: Vec<String> = short.keys().map(|store| (*store).to_owned()).collect();
            let copies = short.values().map(|range| (range.in_sync, range.voters.len())).min();
            let consequence = match copies {
                Some((in_sync, voters)) => format!(
                    "{in_sync} of {voters} copies with a vote are up to date, in the store{} {}",
                    if stores.len() == 1 { "" } else { "s" },
                    list(&stores)
                ),
                None => "no data is affected, because the node has no copy with a vote".to_owned(),
            };
            let state = if is_stopped { "was stopped" } else { "does not answer, and was declared dead" };
            let name = self.shown(node);
            let mut to_do = vec![if is_stopped {
                "Start the node again when its maintenance is done".to_owned()
            } else {
                "Check that the machine runs and can be reached, and start the node. It catches up by itself".to_owned()
            }];
            let needs_new_node = diagnoses.iter().any(|(_, diagnosis)| self.needs_new_node(node, diagnosis));
            let then = if needs_new_node { ", and start a new node with an empty data directory" } else { "" };
            to_do.push(format!("If it is gone for good, run `hermod evict {}`{then}", shell(&name)));
            if tolerates == 0 {
                to_do.push(format!("Until then, don't stop {}", list(&others)));
            }
            Some(
                Condition::NodeAway
                    .because(format!("{state}: {consequence}"))
                    .of(format!("node {name}"))
                    .remedies(to_do),
            )
        };
        self.away_members().into_iter().filter(|member| !self.is_refused(member.run.node)).filter_map(find).collect()
    }

    /// Returns a finding for each node that runs, but refuses this one or is refused, unless gossip still connects the
    /// two ([`Self::unreached_pairs`]).
    fn refusals(&self) -> Vec<Alarm> {
        let members = self.cluster.members().borrow().clone();
        let is_live = |node: NodeId| members.get(node).is_some_and(|member| member.state.is_live());
        let mut found = Vec::new();
        for peer in self.rpc.peers().into_iter().filter(|peer| !is_live(peer.run.node)) {
            if let Some((because, why)) = peer.refusal() {
                let cause = format!("the node runs, but can't be called: {why}");
                let what = format!("node {}", self.shown(peer.run.node));
                found.push(
                    Condition::NodeUnreachable.because(cause).of(what).remedies(vec![remedy(because).to_owned()]),
                );
            }
        }
        found
    }

    /// Returns a problem if no node accepts clients, because each one is drained or has reached its connection limit.
    fn without_room(&self) -> Option<Alarm> {
        let (members, facts) = (self.cluster.members().borrow().clone(), self.cluster.facts().borrow().clone());
        let live = members.nodes.values().filter(|member| member.state.is_live());
        let reasons: Option<Vec<String>> = live
            .filter(|it| takes_no_clients(it.run.node, &facts) != Some(Condition::Standby))
            .map(|it| Some(format!("{} is {}", self.shown(it.run.node), takes_no_clients(it.run.node, &facts)?.name())))
            .collect();
        let why = format!("no node accepts clients: {}", reasons.filter(|reasons| !reasons.is_empty())?.join(", "));
        Some(Condition::NoNodeAccepts.because(why))
    }

    /// Shares with the other nodes which live nodes this node can't call. `shared` is what it shared before.
    pub(super) fn share_unreached(&self, shared: &mut Vec<(String, String)>) {
        let members = self.cluster.members().borrow().clone();
        let unreached = members.live_peers().filter_map(|member| {
            let peer = self.rpc.peer(member.run.node)?;
            let Reach::Unreachable(cause) = &peer.reach else { return None };
            let cause = peer.refusal().map_or_else(
                || format!("{cause}. Check the network between them, and the firewall for TCP"),
                |(because, why)| format!("{why}. {}", remedy(because)),
            );
            let cause = match peer.relay {
                Some(relay) => format!("node {} relays their messages: {cause}", self.shown(relay)),
                None => format!("some of their clients lose messages: {cause}"),
            };
            (peer.since.elapsed() >= UNREACHED_AFTER).then(|| (member.run.node.to_string(), cause))
        });
        let unreached: Vec<_> = unreached.collect();
        if unreached == *shared {
            return;
        }
        if unreached.is_empty() {
            self.cluster.retract(UNREACHED);
        } else if let Err(error) = self.cluster.publish(UNREACHED, encode_pairs(unreached.clone())) {
            warn!(%error, "this node can't report to the other nodes which nodes it can't call: {error}");
        }
        *shared = unreached;
    }

    /// Returns a finding for each pair of live nodes that can't call each other, as one of them reports it.
    fn unreached_pairs(&self) -> Vec<Alarm> {
        let (members, facts) = (self.cluster.members().borrow().clone(), self.cluster.facts().borrow().clone());
        let is_live = |node: NodeId| members.get(node).is_some_and(|member| member.state.is_live());
        let mut pairs: BTreeMap<[NodeId; 2], String> = BTreeMap::new();
        for from in members.nodes.keys().copied().filter(|node| is_live(*node)) {
            let told = facts.get(from, UNREACHED).cloned().and_then(|bytes| decode_pairs(bytes).ok());
            for (to, cause) in told.unwrap_or_default() {
                let Some(to) = u64::from_str_radix(&to, 16).ok().map(NodeId).filter(|to| is_live(*to)) else {
                    continue;
                };
                pairs.entry([from.min(to), from.max(to)]).or_insert(cause);
            }
        }
        let finding = |([a, b], cause): ([NodeId; 2], String)| {
            let what = format!("nodes {} and {}", self.shown(a), self.shown(b));
            Condition::NodeUnreachable.because(format!("can't reach each other, so {cause}")).of(what)
        };
        pairs.into_iter().map(finding).collect()
    }

    /// Returns a finding for each configured seed at which no node was ever found.
    fn missing_seeds(&self) -> Vec<Alarm> {
        let known = self.known_nodes.all();
        let is_known = |address| known.values().any(|node| Some(node.addr) == address);
        let missing = self.cluster.missing_seeds().into_iter().filter(|seed| !is_known(seed.address));
        let finding = |seed: base_cluster::MissingSeed| {
            let cause = format!("no node was ever found at the seed {} ({})", seed.name, seed.cause);
            Condition::SeedMissing.because(cause)
        };
        missing.map(finding).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_kv_api::RangeId;

    #[test]
    fn a_new_node_is_needed_only_until_one_has_joined() {
        let range = RangeHealth {
            range: RangeId { id: 0, lineage: 7, epoch: 1 },
            leader: None,
            voters: (1..=3).map(|node| (node.into(), NodeId(node))).collect(),
            wanted_voters: 3,
            learners: BTreeMap::new(),
            in_sync: 2,
            lag: BTreeMap::new(),
            tolerates: 0,
        };
        assert!(lacks_successor(&range, NodeId(3), &[1, 2].map(NodeId)));
        assert!(!lacks_successor(&range, NodeId(3), &[1, 2, 4].map(NodeId)));
        assert!(!lacks_successor(&range, NodeId(4), &[1, 2, 3].map(NodeId)), "the lost node has no vote");
    }
}
