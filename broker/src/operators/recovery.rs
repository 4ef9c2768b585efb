//! Finds out whether ranges (Raft groups) have a working majority, and recovers those that have lost it. A *survey* has
//! the answers of all members of a range about their state.

use super::Nodes;
use super::lost_ranges::{LostRange, Remains, epoch_of_siblings, has_log, lost_ranges};
use crate::cluster::{Home, STORES, describe_member, log_recovery, range_recovered};
use crate::metadata;
use crate::services::peers::{self, node_id};
use axum::http::StatusCode;
use base_kv::{ExecuteError, Host};
use base_kv_api::balance::{Landscape, Liveness};
use base_kv_api::recovery::{Answer, Archive, Member, Recovery, RecoveryReport, Standing, Survey};
use base_kv_api::{KvError, RangeId};
use base_kv_balance::{doubt, known};
use base_types::{NodeId, WallMs};
use futures_util::future::join_all;
use hermod_data_path::sessions::SESSIONS;
use inbox_api::InboxSummary;
use management::AskError;
use management::model::{EventKind, Named, RangeMember, RangeSurvey, Recovered, Recoveries, Surveys, ToRecover};
use management::{Ask, ask};
use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Maximum number of sessions that the report of a recovery names.
const SESSIONS_MAX: usize = 1000;
/// Number of sessions that are read from the store at once.
const SESSIONS_AT_ONCE: usize = 1000;
/// Time limit for a survey, which asks the members of a range for their state, and asks them again while their answers
/// contradict each other.
const AGREEMENT_DEADLINE: Duration = Duration::from_secs(5);
/// Time until the members of a range are asked for their state once more, if their answers contradict each other.
const ASK_AGAIN: Duration = Duration::from_millis(200);
/// Warning for a survivor that has not seen the import, and so can't name its last change.
const LOST_IMPORT: &str = "the missing nodes may have completed the upgrade; all changes to users, tokens, bans and \
                           settings since then are lost, so repeat them";

/// Reason why a range continues without its majority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Recovery,
    /// A standby region takes over, in a cluster with nodes of release 0.3.0.
    Promotion,
}

impl Nodes {
    /// Returns the state of each member of the ranges that have a replica on this node, and of other ranges that have
    /// lost their majority.
    pub(super) async fn surveys(&self, named: &Named) -> Surveys {
        let mut ranges = self.own_surveys(named).await.ranges;
        for store in STORES.into_iter().filter(|store| named.selects(store)) {
            let landscape = self.landscape(store);
            let mut answers = BTreeMap::new();
            for lost in self.lost_ranges(store) {
                let mut elsewhere = None;
                if let Remains::On(node) = lost.remains {
                    if let Entry::Vacant(unasked) = answers.entry(node) {
                        unasked.insert(self.surveys_of(node, store).await);
                    }
                    let name = lost.range.to_string();
                    elsewhere = answers.get(&node).and_then(|all| all.iter().find(|it| it.range == name)).cloned();
                }
                let here = elsewhere.map(|it| RangeSurvey { survivor_here: it.survivor_here.map(|_| false), ..it });
                ranges.push(here.unwrap_or_else(|| self.describe_lost(&landscape, &lost)));
            }
        }
        let frozen: Vec<_> = self.frozen_ranges().into_iter().filter(|it| named.selects(&it.store)).collect();
        ranges.retain(|range| !frozen.iter().any(|it| is_same_range(it, &range.store, &range.range)));
        ranges.extend(frozen);
        Surveys { ranges, backs_up_without_quorum: true }
    }

    /// Like [`Self::surveys`], with the loss that the node of each range's most advanced replica estimates. A replica
    /// that lags knows neither the size of the Raft log nor the latest write rate.
    pub(super) async fn dry_run(&self, named: &Named) -> Surveys {
        let mut surveys = self.surveys(named).await;
        let source = |range: &RangeSurvey| Some((other_estimator(range)?, range.store.clone()));
        let sources: BTreeSet<_> = surveys.ranges.iter().filter_map(source).collect();
        let answers = join_all(sources.iter().map(|(node, store)| self.surveys_of(*node, store))).await.concat();
        for range in surveys.ranges.iter_mut().filter(|range| other_estimator(range).is_some()) {
            take_estimate(range, &answers);
        }
        surveys
    }

    /// Returns the surveys of the ranges of a store that have a replica on another node; none if it does not answer.
    async fn surveys_of(&self, node: NodeId, store: &str) -> Vec<RangeSurvey> {
        let question = ask::OwnSurveys(Named { store_name: store.to_owned(), ..Named::default() });
        self.ask_other(node, question).await.unwrap_or_default().ranges
    }

    pub(super) async fn ask_other<Q: Ask>(&self, node: NodeId, question: Q) -> Result<Q::Answer, AskError> {
        let membership = self.membership.as_ref().ok_or_else(|| AskError::conflict("this node runs alone"))?;
        peers::ask(&*membership.rpc, node, question).await
    }

    /// Returns the state of each member of the ranges that have a replica on this node.
    pub(super) async fn own_surveys(&self, named: &Named) -> Surveys {
        let mut ranges = Vec::new();
        for store in STORES.into_iter().filter(|store| named.selects(store)) {
            for range in self.own_ranges(store) {
                ranges.push(match self.survey(store, range).await {
                    Ok(survey) => self.describe_survey(store, &survey),
                    Err(error) => RangeSurvey {
                        store: store.to_owned(),
                        range: range.to_string(),
                        refusal: Some(error.to_string()),
                        ..RangeSurvey::default()
                    },
                });
            }
        }
        Surveys { ranges, backs_up_without_quorum: true }
    }

    /// Recovers a range that has lost its majority, on the node with its most advanced replica.
    pub(super) async fn recover(&self, chosen: ToRecover, purpose: Purpose) -> Result<Recovered, AskError> {
        let store = self.store_of(&Named { store_name: chosen.store.clone(), ..Named::default() })?;
        let best = match self.own_ranges(store).into_iter().find(|range| range.to_string() == chosen.range) {
            Some(range) => {
                let survey = self.survey(store, range).await.map_err(AskError::conflict)?;
                survey.members.iter().find(|member| Some(member.replica) == survey.best).map(|best| best.node)
            }
            None => self.best_elsewhere(store, &chosen.range).await,
        };
        let Some(node) = best.filter(|node| *node != self.node.run.node) else {
            return self.recover_own(chosen, purpose).await;
        };
        let recovered = match purpose {
            Purpose::Recovery => self.ask_other(node, ask::RecoverOwn(chosen)).await,
            Purpose::Promotion => self.ask_other(node, ask::PromoteOwn(chosen)).await,
        };
        recovered.map_err(|error| match error {
            AskError::Away(why) => AskError::Failed(format!(
                "its most advanced replica is on node {}, but {why}; run `hermod recover` there",
                self.name_of(node)
            )),
            error => error,
        })
    }

    /// Returns the node with the most advanced replica of a range of which this node has none.
    async fn best_elsewhere(&self, store: &str, name: &str) -> Option<NodeId> {
        let lost = self.lost_ranges(store).into_iter().find(|lost| lost.range.to_string() == name)?;
        let Remains::On(node) = lost.remains else { return None };
        let survey = self.surveys_of(node, store).await.into_iter().find(|survey| survey.range == name)?;
        node_id(&survey.survivor_node?).ok()
    }

    /// Recovers a range that has lost its majority: the most advanced replica, which must be on this node, becomes its
    /// only voter. Refuses to give up voters whose nodes were stopped normally, unless `force` is true.
    pub(super) async fn recover_own(&self, chosen: ToRecover, purpose: Purpose) -> Result<Recovered, AskError> {
        let ToRecover { store, range: name, config, force } = chosen;
        let store = self.store_of(&Named { store_name: store, ..Named::default() })?;
        if let Some(frozen) = self.frozen_ranges().into_iter().find(|it| is_same_range(it, store, &name)) {
            return Err(AskError::conflict(frozen.refusal.unwrap_or_default()));
        }
        let range = self.own_ranges(store).into_iter().find(|range| range.to_string() == name);
        // A promotion never gives up the data of a range.
        let Some(range) = range else {
            return self.recreate(store, &name, config, force && purpose == Purpose::Recovery).await;
        };
        let survey = self.survey(store, range).await.map_err(AskError::conflict)?;
        if let Some(refusal) = survey.refusal {
            return Err(AskError::conflict(self.named(&refusal)));
        }
        if survey.config != config {
            let why =
                format!("the members of range {name} have changed since `hermod recover` showed them; run it again");
            return Err(AskError::conflict(why));
        }
        let Some(best) = survey.members.iter().find(|member| Some(member.replica) == survey.best) else {
            return Err(AskError::conflict(format!("no replica of range {name} answers; start one of its nodes")));
        };
        if best.node != self.node.run.node {
            let best = self.name_of(best.node);
            let why =
                format!("the most advanced replica of range {name} is on node {best}: run `hermod recover` there");
            return Err(AskError::conflict(why));
        }
        if purpose == Purpose::Recovery && !force && self.may_lack_sessions(store, range).await {
            let why = format!(
                "the surviving replica of range {name} never got its sessions from range 0; start another node of the \
                 range, or give up these sessions with force=true"
            );
            return Err(AskError::Status(StatusCode::PRECONDITION_FAILED, why));
        }
        let landscape = self.landscape(store);
        let stopped = survey.members.iter().filter(|member| is_stopped_voter(&landscape, member));
        let stopped: Vec<_> = stopped.map(|member| self.name_of(member.node)).collect();
        if !stopped.is_empty() && !force {
            let why = format!(
                "these nodes were shut down normally and still have their data; start them, or recover without them \
                 with force=true: {}",
                stopped.join(", ")
            );
            return Err(AskError::Status(StatusCode::PRECONDITION_FAILED, why));
        }
        let order = Recovery {
            range: survey.range,
            config,
            survivor: best.replica,
            unreachable_are_lost: true,
            complete_only: false,
            known: known(&landscape, &survey),
        };
        let report = match purpose {
            Purpose::Recovery => self.host.recover(store, order).await,
            Purpose::Promotion => self.host.promote(store, order).await,
        };
        let report = report.map_err(AskError::conflict)?;
        self.node.events.record_node(report.at, EventKind::RangeRecovered, log_recovery(&report));
        Ok(self.describe_recovery(&report).await)
    }

    /// Returns whether this node's replica of a range has missed the end of the move to eight ranges, so that the range
    /// would continue empty from it.
    fn lacks_sessions(&self, store: &str, range: RangeId) -> bool {
        store == SESSIONS && self.node.inbox.is_spread() && self.node.inbox.replica_lacks_copies(range.id)
    }

    /// Like [`Self::lacks_sessions`], but also if this node has not yet learned that the move has ended.
    async fn may_lack_sessions(&self, store: &str, range: RangeId) -> bool {
        let inbox = &self.node.inbox;
        store == SESSIONS
            && inbox.replica_lacks_copies(range.id)
            && (inbox.is_spread()
                || !matches!(timeout(AGREEMENT_DEADLINE, inbox.has_given_sessions()).await, Ok(Ok(false))))
    }

    /// Continues a range without its data, because no running node has a replica of it. Refuses unless `force` is true.
    async fn recreate(&self, store: &'static str, name: &str, config: u64, force: bool) -> Result<Recovered, AskError> {
        let lost = self.lost_ranges(store).into_iter().find(|lost| lost.range.to_string() == name);
        let lost = lost.ok_or_else(|| AskError::absent(format!("this node has no range {name:?} of store {store}")))?;
        if let Some(refusal) = self.refusal_for(&lost) {
            return Err(AskError::conflict(refusal));
        }
        // Only the survey of a replica has a configuration, and then `force` has only confirmed the stopped nodes.
        if config != 0 {
            let why = format!("the replica of range {name} that `hermod recover` showed is gone; run it again");
            return Err(AskError::conflict(why));
        }
        if !force {
            let why = format!(
                "no running node has a replica of range {name}; start one of its nodes, or give up all its data with \
                 force=true"
            );
            return Err(AskError::Status(StatusCode::PRECONDITION_FAILED, why));
        }
        let above = epoch_of_siblings(&self.landscape(store), lost.range);
        let report = self.host.recreate(store, lost.range, above, lost.missing).await.map_err(AskError::conflict)?;
        self.node.events.record_node(report.at, EventKind::RangeRecovered, log_recovery(&report));
        Ok(self.describe_recovery(&report).await)
    }

    /// Returns the reason why this node must not continue a range without its data.
    fn refusal_for(&self, lost: &LostRange) -> Option<String> {
        match lost.remains {
            Remains::On(node) => Some(format!(
                "its majority is lost, and this node has no replica of it: run `hermod recover` on node {}",
                self.name_of(node)
            )),
            Remains::MaybeOn(node) => Some(format!(
                "its majority is lost, and node {} has not reported yet whether it has a replica; try again",
                self.name_of(node)
            )),
            Remains::Nothing => self.status.as_ref()?.controls.first()?.hidden_node(),
        }
    }

    /// Describes a range without a majority of which this node has no replica.
    fn describe_lost(&self, landscape: &Landscape, lost: &LostRange) -> RangeSurvey {
        RangeSurvey {
            store: landscape.store.clone(),
            range: lost.range.to_string(),
            refusal: self.refusal_for(lost),
            has_no_replica: lost.remains == Remains::Nothing,
            members: lost.missing.iter().map(|member| self.describe_answer(landscape, member)).collect(),
            ..RangeSurvey::default()
        }
    }

    fn describe_answer(&self, landscape: &Landscape, member: &Member) -> RangeMember {
        let described = describe_member(member, self.home(member.node));
        match is_stopped_voter(landscape, member) {
            true => RangeMember { stopped: true, state: "the node was stopped normally".to_owned(), ..described },
            false => described,
        }
    }

    /// Returns the reports of all recoveries from a lost majority that this node has carried out.
    pub(super) async fn recoveries(&self) -> Result<Recoveries, AskError> {
        let failed = |error: KvError| AskError::Failed(error.to_string());
        let mut reports = self.host.earlier_recreations().await.map_err(failed)?;
        reports.extend(self.host.recoveries().map_err(failed)?);
        let mut recoveries = Vec::new();
        for report in &reports {
            recoveries.push(self.describe_recovery(report).await);
        }
        Ok(Recoveries { recoveries })
    }

    fn own_ranges(&self, store: &str) -> BTreeSet<RangeId> {
        self.host.replicas(store).iter().filter(has_log).map(|replica| replica.range).collect()
    }

    fn lost_ranges(&self, store: &str) -> Vec<LostRange> {
        let promoted = self.status.as_ref().and_then(|status| {
            let agent = &status.active_region.agent;
            let (promotion, term) = agent.with_record(|record| Some((record.promotion.clone()?, record.term)))?;
            // A promotion in progress has frozen replicas of the other ranges.
            let missing = agent.waiting().missing;
            let mut ranges = Host::promoted_ranges(store, &promotion, term);
            ranges.retain(|range| promotion.is_complete || missing.contains(&(store, range.id)));
            Some(ranges)
        });
        lost_ranges(&self.landscape(store), &promoted.unwrap_or_default())
    }

    /// Returns whether an operator has recreated the range `id` without data since the Raft group of `archive` began.
    /// Only the node that has created the range knows that, as long as it keeps that replica or its archive.
    pub(super) async fn began_empty(&self, id: u64, archive: &Archive) -> bool {
        let nodes = self.landscape(&archive.store).nodes;
        let running = || nodes.iter().filter(|(_, node)| node.liveness == Liveness::Alive);
        let groups = running().flat_map(|(_, node)| &node.replicas).map(|it| it.range).filter(|range| range.id == id);
        let current = groups.max_by_key(|range| range.epoch).filter(|range| range.recovered_at().is_some());
        let Some(current) = current else { return false };
        let reports = async |(node, _): (&NodeId, _)| match *node == self.node.run.node {
            true => self.recoveries().await,
            false => self.ask_other(*node, ask::Recoveries).await,
        };
        let mut reports = join_all(running().map(reports)).await.into_iter().flatten().flat_map(|it| it.recoveries);
        reports.any(|it| it.store == archive.store && is_recreation(&it, current, archive.range))
    }

    /// Returns the name of a node for messages to operators, with its address.
    fn name_of(&self, node: NodeId) -> String {
        self.status.as_ref().map_or_else(|| node.to_string(), |status| status.name_of(node))
    }

    /// Names the nodes that a text mentions only by their ids.
    fn named(&self, text: &str) -> String {
        self.status.as_ref().map_or_else(|| text.to_owned(), |status| status.names().fill(text))
    }

    fn home(&self, node: NodeId) -> Home {
        let name = self.status.as_ref().and_then(|status| status.configured_name(node));
        Home { address: self.address_of(node), name }
    }

    /// Asks the members of a range for their state.
    ///
    /// A member that has just lost its leader still reports that the range works. So this function asks the members
    /// again until none reports that the range works, until a majority of the voters answers and can elect a leader, or
    /// until the deadline has passed.
    async fn survey(&self, store: &str, range: RangeId) -> Result<Survey, ExecuteError> {
        let deadline = Instant::now() + AGREEMENT_DEADLINE;
        loop {
            let survey = match self.control(store) {
                Some(control) => control.survey(range).await?,
                None => self.host.survey(store, range).await?,
            };
            if !is_working(&survey) || elects(&survey) || Instant::now() >= deadline {
                return Ok(survey);
            }
            sleep(ASK_AGAIN).await;
        }
    }

    /// Describes the members of a range, whether the range works, and how many acknowledged writes a recovery could
    /// lose.
    fn describe_survey(&self, store: &str, survey: &Survey) -> RangeSurvey {
        let landscape = self.landscape(store);
        let best = survey.members.iter().find(|member| Some(member.replica) == survey.best);
        // Lost members may have reported by gossip that they have log entries which the most advanced reachable member
        // lacks.
        let reported = known(&landscape, survey).into_values().max().unwrap_or(0);
        let last = best.and_then(standing).map_or(0, |standing| standing.last.1);
        let unsent = if survey.complete { 0 } else { reported.saturating_sub(last) };
        let with_unsent = |lost: Option<u64>| lost.map(|lost| lost.saturating_add(unsent));
        let refusal = survey.refusal.as_ref().map(|why| match evicted_voter(&landscape, survey) {
            Some(node) => format!(
                "{why}. The evicted node {} still runs and votes: restart it to keep it, or stop it to continue without \
                 it",
                self.name_of(node)
            ),
            None => self.named(why),
        });
        let may_lose_changes = store == metadata::STORE && survey.refusal.is_none() && !survey.complete;
        let doubt = doubt(&landscape, survey).filter(|_| survey.refusal.is_none()).map(|risk| self.named(&risk));
        let is_sealed = self.host.log_format().sealed() >= metadata_store::LOG_FORMAT;
        let lost_import = may_lose_changes && is_sealed && self.metadata.view().head().is_none();
        let survivor_here = best.map(|best| best.node == self.node.run.node);
        let is_empty = survivor_here == Some(true) && refusal.is_none() && self.lacks_sessions(store, survey.range);
        RangeSurvey {
            store: store.to_owned(),
            range: survey.range.to_string(),
            config: survey.config,
            survivor: survey.best.map(|best| best.to_string()),
            survivor_node: best.map(|best| best.node.to_string()),
            survivor_here,
            refusal,
            works: is_working(survey) || elects(survey),
            lost_at_most: with_unsent(survey.lost_at_most),
            lost_probably: with_unsent(survey.lost_probably),
            last_change_millis: self.metadata.last_change().filter(|_| may_lose_changes),
            risk: doubt.or_else(|| lost_import.then(|| LOST_IMPORT.to_owned())),
            has_no_replica: is_empty,
            members: survey.members.iter().map(|member| self.describe_answer(&landscape, member)).collect(),
        }
    }

    /// Describes a recovery, with the sessions that may have lost messages.
    async fn describe_recovery(&self, report: &RecoveryReport) -> Recovered {
        let mut described = range_recovered(report, |node| self.home(node));
        if report.store == "inbox" && report.lost_at_most != Some(0) {
            let (names, more) = self.sessions_at_risk(report.after.id, report.at);
            (described.sessions, described.more_sessions) = (Some(names), Some(more));
        }
        if report.store == metadata::STORE && report.lost_at_most != Some(0) && report.last.1 != 0 {
            described.last_change_millis = self.metadata.surviving(report).await.last_change();
        }
        described
    }

    /// Returns the persistent sessions that may have lost messages in the recovery of a range: all its sessions that
    /// existed at the time `recovered` and have subscriptions. The list has at most [`SESSIONS_MAX`] sessions. Also
    /// returns whether it is incomplete.
    fn sessions_at_risk(&self, range: u64, recovered: WallMs) -> (Vec<String>, bool) {
        let is_at_risk = |session: &&InboxSummary| {
            let is_old = session.version.began() <= recovered;
            session.subscriptions > 0 && is_old && self.node.inbox.number_of(&session.inbox) == range
        };
        let mut names = Vec::new();
        for tenant in self.node.inbox.tenants() {
            let mut after = None;
            loop {
                let sessions = self.node.inbox.list(&tenant, after.as_ref(), SESSIONS_AT_ONCE);
                let Some(last) = sessions.last() else { break };
                after = Some(last.inbox.client.clone());
                for session in sessions.iter().filter(is_at_risk) {
                    if names.len() == SESSIONS_MAX {
                        return (names, true);
                    }
                    names.push(session.inbox.client.as_str().to_owned());
                }
            }
        }
        (names, false)
    }
}

/// Returns whether a recovery has recreated the range of the Raft group `current` since the group `archived` began.
fn is_recreation(report: &Recovered, current: RangeId, archived: RangeId) -> bool {
    let name = current.to_string();
    // The name of a range ends with that of its Raft group.
    let is_this_range = report.range.split('.').next() == name.split('.').next();
    let is_later = Some(WallMs(report.at_millis)) > archived.recovered_at();
    // A damaged replica or an undone recovery leaves an archive with the data of the current group.
    let has_current_data = archived == current || archived.succeeds(&current);
    report.last_index == 0 && (report.range == name && !has_current_data || is_this_range && is_later)
}

/// Returns whether a survey is about the range with this name, in any of its Raft groups.
fn is_same_range(survey: &RangeSurvey, store: &str, name: &str) -> bool {
    survey.store == store && survey.range.split('@').next() == name.split('@').next()
}

/// Returns whether a member is a voter that can't be reached because its node was stopped normally. It still has its
/// data.
fn is_stopped_voter(landscape: &Landscape, member: &Member) -> bool {
    let left = landscape.nodes.get(&member.node).is_some_and(|node| matches!(node.liveness, Liveness::Left(_)));
    member.votes && left && matches!(member.answer, Answer::Unreachable)
}

/// Returns the node that has to estimate the loss of a recovery, if a loss is possible and that is another node.
fn other_estimator(range: &RangeSurvey) -> Option<NodeId> {
    let may_lose = range.refusal.is_none() && range.lost_at_most != Some(0);
    let node = range.survivor_node.as_ref().filter(|_| may_lose && range.survivor_here == Some(false))?;
    node_id(node).ok()
}

/// Replaces the estimated loss of `range` by the one that its survivor's node gives in `answers`. Without that answer,
/// the loss is unknown. If the survivor knows later members, its whole survey applies.
fn take_estimate(range: &mut RangeSurvey, answers: &[RangeSurvey]) {
    let survivors = answers.iter().find(|it| {
        let is_by_survivor = it.survivor_here == Some(true) && it.survivor == range.survivor;
        is_by_survivor && it.store == range.store && it.range == range.range
    });
    if let Some(later) = survivors.filter(|it| it.config > range.config) {
        *range = RangeSurvey { survivor_here: Some(false), ..later.clone() };
    }
    range.lost_at_most = survivors.and_then(|it| it.lost_at_most);
    range.lost_probably = survivors.and_then(|it| it.lost_probably);
    range.last_change_millis = survivors.and_then(|it| it.last_change_millis).or(range.last_change_millis);
}

/// Returns an evicted node that still runs and has a voter of the range, if there is one. This voter still takes part
/// in elections.
fn evicted_voter(landscape: &Landscape, survey: &Survey) -> Option<NodeId> {
    let is_evicted = |member: &&Member| {
        let node = landscape.nodes.get(&member.node);
        let removed = node.is_some_and(|node| matches!(node.liveness, Liveness::Removed(_)));
        member.votes && removed && matches!(member.answer, Answer::Here(_))
    };
    survey.members.iter().find(is_evicted).map(|member| member.node)
}

fn standing(member: &Member) -> Option<Standing> {
    match &member.answer {
        Answer::Here(standing) => Some(*standing),
        _ => None,
    }
}

/// Returns whether a member leads the range, or has just received a message from its leader.
fn is_working(survey: &Survey) -> bool {
    survey.members.iter().filter_map(standing).any(|standing| standing.working)
}

/// Returns whether a majority of the voters has answered and can elect a leader.
fn elects(survey: &Survey) -> bool {
    let voters = survey.members.iter().filter(|member| member.votes);
    let free = voters.clone().filter_map(standing).filter(|standing| standing.promised.is_none()).count();
    free * 2 > voters.count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_kv_api::balance::Role;

    #[test]
    fn a_range_has_begun_empty_only_for_the_archives_from_before_its_recreation() {
        let first = RangeId { id: 8, lineage: 1, epoch: 1 };
        let recreated = first.recovered(WallMs(1_000), 0, 1);
        let recovered = recreated.recovered(WallMs(2_000), 0, 2);
        let report = Recovered { range: recreated.to_string(), at_millis: 1_000, ..Recovered::default() };
        assert!(is_recreation(&report, recreated, first) && is_recreation(&report, recovered, first));
        assert!(!is_recreation(&report, recreated, recreated), "a damaged replica");
        assert!(!is_recreation(&report, recreated, recovered), "an undone recovery");
    }

    #[test]
    fn the_loss_of_a_dry_run_is_the_estimate_of_the_most_advanced_replica() {
        let survey = |store: &str, is_here, lost: u64| RangeSurvey {
            store: store.to_owned(),
            range: "0@1.1".to_owned(),
            survivor: Some("4.1".to_owned()),
            survivor_node: Some(NodeId(4).to_string()),
            survivor_here: Some(is_here),
            lost_at_most: Some(lost * 10),
            lost_probably: Some(lost),
            last_change_millis: Some(lost),
            ..RangeSurvey::default()
        };
        let mut lagging = survey("dist", false, 8);
        assert_eq!(other_estimator(&lagging), Some(NodeId(4)));
        assert_eq!(other_estimator(&survey("dist", true, 8)), None);
        assert_eq!(other_estimator(&survey("dist", false, 0)), None, "nothing is lost");

        let other_range = RangeSurvey { range: "8@1.1".to_owned(), ..survey("dist", true, 1) };
        let answers = [other_range, survey("inbox", true, 2), survey("dist", false, 3), survey("dist", true, 59)];
        take_estimate(&mut lagging, &answers);
        assert_eq!(lagging, survey("dist", false, 59));
        take_estimate(&mut lagging, &answers[..3]);
        assert_eq!((lagging.lost_at_most, lagging.lost_probably), (None, None), "the survivor does not answer");
        take_estimate(&mut lagging, &[RangeSurvey { config: 7, ..survey("dist", true, 59) }]);
        assert_eq!(lagging, RangeSurvey { config: 7, ..survey("dist", false, 59) }, "the survivor knows later members");
    }

    #[test]
    fn voters_elect_a_leader_as_soon_as_a_majority_of_them_answers_and_is_free_to_vote() {
        let standing = |promised| Standing {
            role: Role::Follower,
            term: 1,
            last: (1, 1),
            committed: 1,
            working: false,
            working_since: None,
            promised,
        };
        let member = |(id, answer): (u64, &Answer)| Member {
            replica: id.into(),
            node: NodeId(id),
            votes: true,
            answer: answer.clone(),
        };
        let survey = |answers: &[Answer]| Survey {
            range: RangeId { id: 0, lineage: 1, epoch: 1 },
            config: 1,
            members: (1..).zip(answers).map(member).collect(),
            best: None,
            refusal: None,
            complete: false,
            lost_at_most: None,
            lost_probably: None,
        };
        let (here, leaves) = (Answer::Here(standing(None)), Answer::Here(standing(Some(2))));
        assert!(elects(&survey(std::slice::from_ref(&here))));
        assert!(elects(&survey(&[here.clone(), here.clone(), Answer::Unreachable])));
        assert!(!elects(&survey(&[here.clone(), Answer::Unreachable, Answer::Gone])));
        assert!(!elects(&survey(&[here, leaves, Answer::Unreachable])));
    }
}
