//! Begins the promotion of a region, and reports its progress. The nodes of the region carry it out.

use super::{check_replicas, find, unavailable, uses_setting};
use crate::cluster::Status;
use crate::operators::Nodes;
use crate::services::standby;
use base_kv_api::balance::RegionState;
use base_region::{CompleteCopy, Member, Needs, Obstacle, Refusal, Source};
use base_types::NodeId;
use management::AskError;
use management::model::{LastPromotion, Promotion, RangeSurvey, Regions};
use management::words::{instant, shell};
use region_agent::CommandError;
use std::time::Duration;

/// Time for which a source must have been silent, lost or failing before the command promotes again, with other
/// sources. A silent one must be evicted too.
const GIVE_UP_AFTER: Duration = Duration::from_secs(10);
/// Time after a promotion in which ranges may still lack their leader, as gossip shows them.
const SETTLES_WITHIN: Duration = Duration::from_secs(60);

pub(super) const FIND_REPLICAS: &str = "start a node that has them. If all are lost for good, `hermod recover --force` lets \
                                        ranges of the sessions begin empty; then promote again, and import any archives that \
                                        `hermod archive list` shows on the nodes of this region";

pub(super) fn is_active(name: &str) -> AskError {
    AskError::conflict(format!("{name} is the active region already; `hermod status` shows whether it works"))
}

pub(super) fn still_works(regions: &Regions, old: &str, name: &str) -> AskError {
    let state = match find(regions, old) {
        Ok(_) => format!("{old} still works"),
        Err(_) => format!("all ranges have a quorum without {old}"),
    };
    AskError::conflict(format!("{state}; `hermod region switch {}` loses nothing", shell(name)))
}

pub(super) fn no_standby(name: &str) -> AskError {
    AskError::conflict(format!("{name} is no standby region; `hermod recover` restores a majority"))
}

fn lacks_quorum(name: &str, needs: Needs) -> String {
    let nodes = match needs {
        Needs::All => format!("some nodes of {name} don't answer, and may still serve the old term"),
        Needs::One | Needs::Majority => {
            format!("most nodes of {name} don't answer, so the old region may go on with their permission")
        }
    };
    format!("{nodes}; start them, or stop the old region and run `hermod region max-lag off`")
}

fn refused(name: &str, refusal: Refusal) -> AskError {
    match refusal {
        Refusal::IsActive => is_active(name),
        Refusal::NoRegions => no_standby(name),
        Refusal::NoMember => AskError::conflict(format!("{refusal}; run the command on another node of {name}")),
        Refusal::NoQuorum(needs) => AskError::conflict(lacks_quorum(name, needs)),
        Refusal::Incomplete(ref missing) => {
            let missing: Vec<String> = missing.iter().map(|(store, id)| format!("{store} {id}")).collect();
            check_replicas(name, &missing, FIND_REPLICAS).err().unwrap_or_else(|| AskError::conflict(refusal))
        }
    }
}

fn not_begun(name: &str, error: CommandError) -> AskError {
    match error {
        CommandError::Refused(refusal) => refused(name, refusal),
        CommandError::WouldFallBack { complete_before } => AskError::conflict(format!(
            "the running nodes of {name} lack some session ranges; start the others. If they are gone for good, evict \
             them: the sessions then return to their state before {}",
            complete_before.map_or("an unknown time".to_owned(), instant)
        )),
        CommandError::Minority => AskError::conflict(format!(
            "a promotion needs a majority of the nodes of {name}, because those that don't answer may have been \
             promoted already; run the command there, start them, or evict them if they are gone for good"
        )),
        error @ CommandError::DisksFull => AskError::conflict(error.to_string()),
        error => AskError::Failed(error.to_string()),
    }
}

impl Nodes {
    /// Begins the promotion of a region unless it has begun, and returns what it still waits for. Yields to the
    /// promotion of another region after the term `seen`.
    pub(crate) async fn promote_region(
        &self,
        name: &str,
        is_dry_run: bool,
        seen: Option<u64>,
    ) -> Result<Promotion, AskError> {
        let status = self.with_regions()?;
        if uses_setting(status) {
            return self.promote_by_setting(status, name, is_dry_run).await;
        }
        let (agent, site) = (&status.active_region.agent, self.site(status));
        let mut promotion = Promotion { last_change_millis: self.metadata.last_change(), ..Promotion::default() };
        let term = || Some(agent.with_record(|record| record.term.number));
        if self.has_to_begin(status, name, seen)? {
            let outcome = match agent.pre_vote(&site, name).await {
                Ok(copy) if is_dry_run => {
                    return Ok(with_recovery_point(Promotion { term: term(), ..promotion }, copy.complete_before));
                }
                // The answers may show that another node has begun the promotion.
                Ok(copy) if !self.has_to_begin(status, name, seen)? || is_futile(status, name, &copy) => Ok(()),
                Ok(_) => {
                    let outcome = agent.promote(&site, name).await;
                    // Other nodes may have stored a term that they have not confirmed.
                    promotion.has_begun = matches!(outcome, Ok(()) | Err(CommandError::Unconfirmed));
                    outcome.inspect(|()| standby::apply(&self.node, status))
                }
                Err(error) => Err(error),
            };
            match outcome {
                Err(CommandError::SilentSource(node)) => promotion.obstacles.push(format!(
                    "node {} does not answer, and may have served clients already; start it, or evict it if it is gone \
                     for good, which loses what it has acknowledged",
                    status.name_of(NodeId(node.0))
                )),
                Err(error @ CommandError::Unconfirmed) => promotion.obstacles.push(error.to_string()),
                outcome => outcome.map_err(|error| not_begun(name, error))?,
            }
        }
        promotion.term = term();
        if !is_dry_run {
            promotion.obstacles.extend(obstacles(status, name));
        }
        Ok(with_recovery_point(promotion, status.active_region.get().and_then(|it| it.complete_before_millis)))
    }

    /// Returns whether a promotion of the region needs a new term, or has begun already.
    fn has_to_begin(&self, status: &Status, name: &str, seen: Option<u64>) -> Result<bool, AskError> {
        let (regions, active) = (status.regions(), &status.active_region);
        let (region, works) = (find(&regions, name)?, unavailable(status).is_empty() && !active.is_frozen());
        let Regions { active: Some(old), last_promotion, .. } = &regions else { return Err(no_standby(name)) };
        let is_later = |last: &&LastPromotion| last.region != name && seen.is_some_and(|seen| last.term > seen);
        if let Some(LastPromotion { region, .. }) = last_promotion.as_ref().filter(is_later) {
            return Err(AskError::conflict(format!("{region} has been promoted meanwhile; see `hermod region`")));
        }
        let waiting = active.agent.waiting();
        match () {
            () if old != name && works && !status.has_fork() => Err(still_works(&regions, old, name)),
            () if old != name && region.state == RegionState::Standby.name() => Ok(true),
            () if old != name => Err(no_standby(name)),
            () if regions.is_promoting => Ok(waiting.stuck_since.is_some_and(|since| since.elapsed() >= GIVE_UP_AFTER)),
            // The old region may have failed during a switch, and may still have the voters of some ranges.
            () if active.is_switching() && !works => Ok(true),
            () => {
                let is_recent =
                    active.is_frozen() || waiting.entered_at.is_some_and(|at| at.elapsed() < SETTLES_WITHIN);
                // A promotion lifts the lag limit, so one that is set belongs to a later state of the regions.
                let was_promoted =
                    last_promotion.as_ref().is_some_and(|last| last.region == name) && active.max_lag().is_none();
                if was_promoted && (works || is_recent) { Ok(false) } else { Err(is_active(name)) }
            }
        }
    }

    /// Returns the ranges of the promotion in progress, for `hermod recover`, which must leave them alone.
    pub(crate) fn frozen_ranges(&self) -> Vec<RangeSurvey> {
        let Some(status) = self.status.as_deref() else { return Vec::new() };
        let missing = status.active_region.agent.waiting().missing;
        let promotion = status.active_region.agent.with_record(|record| record.promoting().cloned());
        let Some(base_region::Promotion { region, copy, .. }) = promotion else { return Vec::new() };
        let refusal = format!("region {region} is being promoted; run `hermod region promote {}`", shell(&region));
        let holdings = copy.sources.into_iter().map(|source| source.holding);
        let frozen = holdings.filter(|it| !missing.iter().any(|(store, id)| (*store, *id) == (&it.store, it.range.id)));
        let survey = |it: base_region::Holding| RangeSurvey {
            range: base_kv_api::RangeId { id: it.range.id, lineage: it.range.lineage, epoch: it.range.epoch }
                .to_string(),
            store: it.store,
            refusal: Some(refusal.clone()),
            ..RangeSurvey::default()
        };
        frozen.map(survey).collect()
    }
}

/// Sets the recovery point, after which no change is sure to survive. This node's last change can be later: it may have
/// been pending and committed since, or the node may be in another region that lags less.
pub(super) fn with_recovery_point(promotion: Promotion, complete_before_millis: Option<u64>) -> Promotion {
    let last_kept = |last: u64| complete_before_millis.map_or(last, |before| before.min(last));
    Promotion { last_change_millis: promotion.last_change_millis.map(last_kept), complete_before_millis, ..promotion }
}

/// Returns whether a new term would only begin the wait again, because one of its sources fails already.
fn is_futile(status: &Status, name: &str, copy: &CompleteCopy) -> bool {
    let agent = &status.active_region.agent;
    let reports = agent.waiting().reports;
    let current =
        agent.with_record(|it| it.promoting().filter(|it| it.region == name).map(|it| it.copy.sources.clone()));
    // Other nodes no longer try, so they report the failure of an earlier term.
    let is_trying = |node| current.iter().flatten().any(|source| source.node == node);
    let fails = |node| is_trying(node) && reports.get(&node).is_some_and(|report| report.trouble.is_some());
    copy.sources.iter().any(|source| fails(source.node))
}

/// Returns what the promotion of a region waits for.
fn obstacles(status: &Status, name: &str) -> Vec<String> {
    let (agent, node) = (&status.active_region.agent, |member: Member| status.name_of(NodeId(member.0)));
    let (record, reports) = (agent.with_record(Clone::clone), agent.waiting().reports);
    let range = |source: &Source| format!("range {} {}", source.holding.store, source.holding.range.id);
    let trouble = |member| Some(format!("node {}: {}", node(member), reports.get(&member)?.trouble.as_ref()?));
    let describe = |obstacle| match obstacle {
        Obstacle::Silent(_) if reports.is_empty() => format!("the nodes of {name} are freezing their replicas"),
        Obstacle::Silent(source) => format!(
            "node {} has {} and does not answer; start it, or evict it if it is gone for good",
            node(source.node),
            range(source)
        ),
        Obstacle::Lost(source) => format!("node {} no longer has {}", node(source.node), range(source)),
        Obstacle::Copying(source) => {
            trouble(source.node).unwrap_or_else(|| format!("node {} is copying {}", node(source.node), range(source)))
        }
        Obstacle::NoQuorum(needs) => lacks_quorum(name, needs),
        Obstacle::Leased(millis) => format!("the old region may serve for another {} s", millis / 1000 + 1),
        Obstacle::Unprepared(member) => {
            trouble(member).unwrap_or_else(|| format!("node {} is deferring the wills", node(member)))
        }
    };
    let mut all: Vec<String> = record.obstacles(&reports).into_iter().map(describe).collect();
    all.dedup();
    if all.is_empty() && status.active_region.is_frozen() {
        all.push("this node is archiving its old replicas".to_owned());
    }
    if all.is_empty() {
        all.extend(unavailable(status).into_iter().map(|range| format!("range {range} has no leader yet")));
    }
    all
}
