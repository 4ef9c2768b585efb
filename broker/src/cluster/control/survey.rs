//! Asks the members of ranges without a majority for their state, and logs which nodes are missing.

use super::Control;
use crate::cluster::history_events::Archives;
use crate::cluster::names::names;
use base_cluster::MemberState;
use base_kv::ExecuteError;
use base_kv_api::RangeId;
use base_kv_api::balance::{Landscape, Liveness, NodeView, RegionState};
use base_kv_api::recovery::{Answer, Survey};
use base_kv_balance::{Problem, ProblemKind, diagnose};
use base_rpc::Reach;
use base_types::{NodeId, shell};
use management::model::EventKind;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

const SURVEY_EVERY: Duration = Duration::from_secs(1);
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
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.survey_lost_ranges() => {}
            }
            self.warn_of_lost_ranges(&mut warned);
        }
    }

    /// Asks the members of each range for their state if the range has no majority according to gossip.
    ///
    /// Asks them again even if an earlier answer showed a majority, because that answer may be outdated.
    async fn survey_lost_ranges(&self) {
        let landscape = Landscape { surveys: Vec::new(), ..self.landscape() };
        let problems = diagnose(&landscape, self.settings.voters()).problems;
        let mut surveys = Vec::new();
        for range in problems.iter().filter(|problem| has_no_majority(problem)).filter_map(|problem| problem.range) {
            match self.survey(range).await {
                Ok(survey) => surveys.push((survey, Instant::now())),
                Err(error) => {
                    debug!(
                        store = self.store,
                        %range,
                        %error,
                        "the members of range {range} of store {} can't be asked for their state",
                        self.store
                    );
                }
            }
        }
        *self.surveys.lock() = surveys;
    }

    /// Asks the members of a range for their state, and returns whether the range can be recovered. If the node of a
    /// member runs although it can't be called, the range can't be recovered without it.
    pub(crate) async fn survey(&self, range: RangeId) -> Result<Survey, ExecuteError> {
        let mut survey = self.host.survey(self.store, range).await?;
        for member in survey.members.iter_mut().filter(|member| member.answer == Answer::Unreachable) {
            if let Some(cause) = self.sign_of_life(member.node) {
                let refusal = ExecuteError::Node { node: member.node, cause: cause.clone() }.to_string();
                survey.refusal = survey.refusal.or(Some(refusal).filter(|_| member.votes));
                survey.complete &= !member.votes;
                member.answer = Answer::Silent(cause);
            }
        }
        survey.refusal = survey.refusal.take().or_else(|| self.needs_promotion(&survey));
        Ok(survey)
    }

    /// Returns why a range can't be recovered if only its learners in a standby region answer. The active region may be
    /// cut off and still work, and would undo such a recovery.
    fn needs_promotion(&self, survey: &Survey) -> Option<String> {
        let landscape = self.active_region.get().map(|_| self.landscape())?;
        let best = survey.members.iter().find(|member| Some(member.replica) == survey.best)?;
        let region =
            landscape.nodes.get(&best.node).filter(|node| node.region == RegionState::Standby)?.region_name()?;
        // Gossip needs some seconds to declare the nodes of a lost region dead.
        let is_silent = |node: NodeId| {
            self.rpc.peer(node).is_some_and(|peer| matches!(peer.reach, Reach::Unreachable(_)))
                || survey.members.iter().any(|member| member.node == node && member.answer == Answer::Unreachable)
        };
        let active_runs = |node: &NodeView| {
            node.region == RegionState::Active && node.liveness == Liveness::Alive && !is_silent(node.run.node)
        };
        (!landscape.nodes.values().any(active_runs)).then(|| {
            let region = shell(region);
            format!("only a standby region is left; if the active one is gone, run `hermod region promote {region}`")
        })
    }

    /// Returns how this node knows that another one runs, although calls to it fail.
    fn sign_of_life(&self, node: NodeId) -> Option<String> {
        let members = self.cluster.members().borrow().clone();
        let peer = self.rpc.peer(node).filter(|_| !self.known_nodes.is_gone(node, &members))?;
        if let Some((_, cause)) = peer.refusal() {
            return Some(format!("it runs, but can't be called: {cause}. Correct that instead of recovering"));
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
