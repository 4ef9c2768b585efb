//! Asks the members of ranges without a majority for their state, and logs which nodes are missing.

use super::Control;
use crate::cluster::history_events::Archives;
use crate::cluster::names::names;
use base_cluster::MemberState;
use base_kv::ExecuteError;
use base_kv_api::RangeId;
use base_kv_api::balance::{Liveness, NodeView, RegionState};
use base_kv_api::recovery::{Answer, Survey};
use base_kv_balance::{Problem, ProblemKind, is_of_other_cluster, newer_elsewhere};
use base_rpc::Reach;
use base_types::{NodeId, shell};
use hermod_data_path::balancing::SURVEY_EVERY;
use management::model::EventKind;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// Interval between two log messages that a range has no majority.
const REMIND_EVERY: Duration = Duration::from_secs(60);

/// Time after which gossip has declared a dead node dead. A node that is still alive by then runs.
const DECLARED_DEAD: Duration = Duration::from_secs(10);

fn has_no_majority(problem: &Problem) -> bool {
    matches!(problem.kind, ProblemKind::NoMajority { .. })
}

impl Control {
    pub(super) async fn keep_surveying(&self, stop: &CancellationToken) {
        // Ranges without a majority, each with the time of its last warning.
        let mut warned: BTreeMap<RangeId, Instant> = BTreeMap::new();
        let mut archives = Archives::new(&self.host, self.store);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = sleep(SURVEY_EVERY) => {}
            }
            for archived in archives.report_new().await {
                self.report(EventKind::HistoryGaveWay, archived);
            }
            let surveyed =
                self.balancing.survey_lost_ranges(self.landscape(), self.settings.voters(), |range| self.survey(range));
            let Some(has_lost_ranges) = stop.run_until_cancelled(surveyed).await else { return };
            if has_lost_ranges || !warned.is_empty() {
                self.warn_of_lost_ranges(&mut warned);
            }
        }
    }

    /// Asks the members of a range for their state, and returns whether the range can be recovered. If the node of a
    /// member runs although it can't be called, the range can't be recovered without it.
    pub(crate) async fn survey(&self, range: RangeId) -> Result<Survey, ExecuteError> {
        let mut survey = self.host.survey(self.store, range).await?;
        for member in survey.members.iter_mut().filter(|member| member.answer == Answer::Unreachable) {
            if let Some(cause) = self.sign_of_life(member.node) {
                let refusal = ExecuteError::Node { node: member.node, cause: cause.clone() }.to_string();
                // A learner may have newer data too, even those of a recovery that the voters have missed.
                survey.refusal = survey.refusal.or((member.votes || !survey.complete).then_some(refusal));
                survey.complete &= !member.votes;
                member.answer = Answer::Silent(cause);
            }
        }
        let newer = || {
            newer_elsewhere(&self.landscape(), &survey).map(|node| {
                format!(
                    "node {node} has newer data, but this node's replica has never heard of it; start that node if it \
                     is stopped, and run `hermod recover` there, or evict it to give up its data"
                )
            })
        };
        survey.refusal = survey.refusal.clone().or_else(|| self.needs_promotion(&survey)).or_else(newer);
        Ok(survey)
    }

    /// Returns why a range can't be recovered without a region that may be cut off and still work: the active one, or
    /// the other side of a switch. That region would undo the recovery.
    fn needs_promotion(&self, survey: &Survey) -> Option<String> {
        let (active, landscape) = (self.active_region.get()?.name, self.landscape());
        let best = survey.members.iter().find(|member| Some(member.replica) == survey.best)?;
        // A region that always votes is no standby, so it can't be promoted.
        let survivor = landscape.nodes.get(&best.node).filter(|node| node.region != RegionState::Voting)?;
        // Gossip needs some seconds to declare the nodes of a lost region dead.
        let is_silent = |node: &NodeView| {
            let node = (node.liveness == Liveness::Alive).then_some(node.run.node);
            node.is_none_or(|node| {
                self.rpc.peer(node).is_some_and(|peer| matches!(peer.reach, Reach::Unreachable(_)))
                    || survey.members.iter().any(|member| member.node == node && member.answer == Answer::Unreachable)
            })
        };
        // A region that was wiped may have formed another cluster.
        let is_lost = |name: &str| {
            let mut nodes = landscape.nodes.values().filter(|it| it.region_name() == Some(name));
            nodes.all(|node| is_silent(node) || is_of_other_cluster(&landscape, node, survey.range))
        };
        let promote = format!("run `hermod region promote {}`", shell(survivor.region_name()?));
        if survivor.region == RegionState::Standby && is_lost(&active) {
            return Some(format!("only a standby region is left; if the active one is gone, {promote}"));
        }
        let voters = survey.members.iter().filter(|member| member.votes && self.active_region.is_switching());
        let lost = voters.filter_map(|voter| landscape.nodes.get(&voter.node)?.region_name()).find(|it| is_lost(it))?;
        Some(format!("region {lost} has stopped answering during a switch; if it is gone, {promote}"))
    }

    /// Returns why no range counts as lost without a trace: a node runs, but can't be asked for its replicas.
    pub(crate) fn hidden_node(&self) -> Option<String> {
        let hidden = |node: &NodeId| {
            Some(format!("node {} may have a replica: {}", self.name_of(*node), self.sign_of_life(*node)?))
        };
        self.known_nodes.all().keys().find_map(hidden)
    }

    /// Returns how this node knows that another one runs, although calls to it fail.
    fn sign_of_life(&self, node: NodeId) -> Option<String> {
        let members = self.cluster.members().borrow().clone();
        let peer = self.rpc.peer(node).filter(|_| !self.known_nodes.is_gone(node, &members))?;
        if let Some((_, cause)) = peer.refusal() {
            return Some(format!(
                "it runs, but can't be called: {cause}. Correct that instead of recovering, or evict the node if \
                 another one has its address"
            ));
        }
        let gossips = members.get(node).is_some_and(|member| member.state == MemberState::Alive);
        match &peer.reach {
            Reach::Unreachable(cause) if gossips && peer.since.elapsed() >= DECLARED_DEAD => Some(format!(
                "it runs and answers over UDP, and only its TCP port can't be reached: {cause}. Check the firewall"
            )),
            _ => None,
        }
    }

    /// Logs which ranges have no majority. A node that is about to stop logs nothing, because its own replicas end.
    fn warn_of_lost_ranges(&self, warned: &mut BTreeMap<RangeId, Instant>) {
        if self.draining.load(Ordering::Relaxed) {
            return;
        }
        let problems = self.diagnosis().problems;
        let lost = problems.iter().filter(|problem| has_no_majority(problem));
        let lost: Vec<_> = lost.filter_map(|problem| Some((problem.range?, problem))).collect();
        warned.retain(|range, _| {
            let is_still_lost = lost.iter().any(|(other, _)| other == range);
            if !is_still_lost {
                let store = self.store;
                info!(store, %range, "range {range} of store {store} has a majority again: missing voters have returned, or the range was recovered without them");
            }
            is_still_lost
        });
        for (range, problem) in lost {
            if warned.get(&range).is_none_or(|at| at.elapsed() >= REMIND_EVERY) {
                warned.insert(range, Instant::now());
                warn!(
                    store = self.store,
                    "store {}: {}",
                    self.store,
                    names(&self.landscape()).fill(&problem.to_string())
                );
            }
        }
    }
}
