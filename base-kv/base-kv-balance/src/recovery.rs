//! The balancer that recovers ranges after the majority of their voters was lost.

use crate::condition_times::ConditionTimes;
use crate::range_order::RangeOrder;
use crate::registry::{BalancerKind, StoreSetup};
use crate::view::{SOON, is_abandoned, quorum, sooner};
use base_kv_api::balance::{Balancer, Command, Decision, Landscape, Liveness, NodeView, RegionState, ReplicaView};
use base_kv_api::recovery::{Answer, Member, Recovery as Order, Standing, Survey};
use base_kv_api::{RangeId, ReplicaId};
use base_types::NodeId;
use serde::Deserialize;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::time::Duration;

/// Recovers a range whose majority is lost: the reachable replica with the longest Raft log becomes the only voter.
/// Then [`ReplicaCnt`](crate::ReplicaCnt) adds new replicas.
///
/// A voter counts as lost in two cases: gossip has declared its node dead *and* the node can't be reached over TCP, or
/// its node answers but no longer has the replica. A majority must be lost for the whole timeout. A node that was shut
/// down normally is not lost, because an operator will start it again.
///
/// After a power cut, nodes can start minutes apart. So the timeout is longer for nodes that this node has not met
/// since its start. It is as long after a standby region has seen the first node of the active one return.
///
/// In mode `lossy`, this replica may lack the last acknowledged entries. In mode `safe`, the balancer acts only if the
/// replica provably has all of them, and otherwise reports which node to start.
pub struct Recovery {
    mode: RecoveryMode,
    timeout: Duration,
    timeout_after_start: Duration,
    lost: ConditionTimes<(RangeId, ReplicaId)>,
    /// Latest time at which only nodes of standby regions were alive.
    region_down: Option<Duration>,
    order: RangeOrder,
    why: String,
}

/// The data loss that a recovery accepts.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub enum RecoveryMode {
    /// The last acknowledged entries may be lost: the replica with which the range continues may lack them.
    #[default]
    Lossy,
    /// No acknowledged entry may be lost.
    Safe,
}

/// Options of [`Recovery`].
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct RecoveryOptions {
    /// Accepted data loss: `lossy` or `safe`.
    pub mode: RecoveryMode,
    /// Milliseconds for which a majority must be lost before the recovery, 0 to 86400000. `None`: the timeout of the
    /// store applies.
    pub timeout_millis: Option<u64>,
    /// The same for a majority that this node has not met since its start, 0 to 86400000. The nodes may still be
    /// starting, for example after a power cut. If the other timeout is longer, it applies here too.
    pub timeout_after_start_millis: u64,
}

impl Default for RecoveryOptions {
    fn default() -> Self {
        let timeout_after_start_millis = TIMEOUT_AFTER_START.as_millis() as u64;
        Self { mode: RecoveryMode::default(), timeout_millis: None, timeout_after_start_millis }
    }
}

/// Default of [`RecoveryOptions::timeout_after_start_millis`]. A server needs some minutes to start.
const TIMEOUT_AFTER_START: Duration = Duration::from_secs(300);
/// Largest timeout that can be set.
const TIMEOUT_MAX: Duration = Duration::from_secs(86_400);

impl BalancerKind for Recovery {
    const NAME: &'static str = "RecoveryBalancer";
    type Options = RecoveryOptions;

    fn build(options: Self::Options, setup: &StoreSetup) -> Result<Box<dyn Balancer>, String> {
        let timeout = options.timeout_millis.map_or(setup.recovery_timeout, Duration::from_millis);
        if timeout > TIMEOUT_MAX {
            return Err("timeoutMillis must be from 0 to 86400000".into());
        }
        let timeout_after_start = Duration::from_millis(options.timeout_after_start_millis);
        if timeout_after_start > TIMEOUT_MAX {
            return Err("timeoutAfterStartMillis must be from 0 to 86400000".into());
        }
        Ok(Box::new(Self { timeout_after_start, ..Self::new(options.mode, timeout) }))
    }
}

impl Recovery {
    /// Returns a balancer that recovers ranges whose majority has been lost for `timeout`.
    #[must_use]
    pub fn new(mode: RecoveryMode, timeout: Duration) -> Self {
        let timeout_after_start = TIMEOUT_AFTER_START;
        Self {
            mode,
            timeout,
            timeout_after_start,
            lost: ConditionTimes::default(),
            region_down: None,
            order: RangeOrder::default(),
            why: String::new(),
        }
    }

    /// Returns for how long the balancer still waits for a voter; `None` if the voter is not lost.
    fn waiting_time(&self, now: Duration, landscape: &Landscape, range: RangeId, voter: &Member) -> Option<Duration> {
        let lasting = self.lost.lasting(now, &(range, voter.replica))?;
        let timeout =
            if is_unmet(landscape, voter) { self.timeout.max(self.timeout_after_start) } else { self.timeout };
        Some(timeout.saturating_sub(lasting).max(self.time_for_region(now, lasting)))
    }

    /// Returns the time that is left for a voter to start, if its whole region was down while it was lost.
    fn time_for_region(&self, now: Duration, lost_for: Duration) -> Duration {
        let back_for = self.region_down.map(|at| now.saturating_sub(at)).filter(|back_for| *back_for <= lost_for);
        back_for.map_or(Duration::ZERO, |back_for| self.timeout_after_start.saturating_sub(back_for))
    }

    /// Decides what to do about one range without a majority, and returns the reason with the decision.
    fn look(&self, now: Duration, landscape: &Landscape, survey: &Survey) -> (Decision, String) {
        let range = survey.range;
        let wait = |after, why: String| (Decision::WakeAfter(after), format!("range {range}: {why}"));
        let voters: Vec<&Member> = survey.members.iter().filter(|member| member.votes).collect();
        if voters.is_empty() {
            return wait(SOON, "the replica on this node is new, and has received no data yet".into());
        }
        let enough = voters.len() + 1 - quorum(voters.len());
        let mut waiting_time: Vec<Duration> =
            voters.iter().filter_map(|voter| self.waiting_time(now, landscape, range, voter)).collect();
        let hopes: Vec<String> = voters.iter().filter_map(|voter| hope(landscape, voter)).collect();
        if waiting_time.len() < enough && !hopes.is_empty() {
            return wait(SOON, format!("waits for its majority: {}", hopes.join(", ")));
        }
        if self.mode == RecoveryMode::Safe
            && survey.refusal.is_none()
            && let Some(doubt) = doubt(landscape, survey)
        {
            return wait(
                SOON,
                format!(
                    "its majority is lost, and the balancer waits in mode safe: {doubt}, or accept the loss with \
                     `hermod recover`"
                ),
            );
        }
        // The majority counts as lost as soon as `enough` voters do. During a change of voters fewer lost voters can be
        // enough, and the survey takes that into account.
        waiting_time.sort_unstable();
        let left = waiting_time.get(enough - 1).or(waiting_time.last()).copied().unwrap_or_default();
        // While the region is down, the refusal tells the operator what to do.
        let is_region_down = self.region_down == Some(now) && survey.refusal.is_some();
        if !left.is_zero() && !is_region_down {
            let unmet = left > self.timeout || voters.iter().any(|voter| is_unmet(landscape, voter));
            let why = if unmet { ", because its nodes may still be starting" } else { "" };
            return wait(
                left,
                format!("its majority is lost; the balancer waits another {} s for it{why}", left.as_secs() + 1),
            );
        }
        if let Some(refusal) = &survey.refusal {
            return wait(SOON, refusal.clone());
        }
        let best = survey.members.iter().find(|member| Some(member.replica) == survey.best);
        let Some(best) = best else { return wait(SOON, "none of its replicas can be reached".into()) };
        if best.node != landscape.me {
            return wait(SOON, format!("node {} has the longest Raft log and will recover it", best.node));
        }
        let order = Order {
            range,
            config: survey.config,
            survivor: best.replica,
            unreachable_are_lost: true,
            complete_only: self.mode == RecoveryMode::Safe,
            known: known(landscape, survey),
        };
        (Decision::Now(Command::Recover(order)), format!("range {range}: its majority is lost"))
    }
}

/// Returns whether a member counts as lost: its node no longer has the replica, or can't be reached and was declared
/// dead or removed. A member on a node that was shut down normally does not count as lost.
pub(crate) fn is_lost(landscape: &Landscape, member: &Member) -> bool {
    let liveness = landscape.nodes.get(&member.node).map(|node| node.liveness);
    match &member.answer {
        Answer::Gone => !matches!(liveness, Some(Liveness::Left(_))),
        Answer::Unreachable => matches!(liveness, Some(Liveness::Dead(_) | Liveness::Removed(_))),
        Answer::Here(_) | Answer::OtherEpoch(_) | Answer::Silent(_) => false,
    }
}

/// Returns whether this node has not met the node of a lost voter since its start.
fn is_unmet(landscape: &Landscape, voter: &Member) -> bool {
    let node = landscape.nodes.get(&voter.node);
    node.is_some_and(|node| (node.unmet || !node.known) && matches!(node.liveness, Liveness::Dead(_)))
}

/// Returns why a recovery could lose acknowledged entries, and which nodes to start instead, as in "node 2 may have …:
/// start it". Returns `None` if the recovery provably loses nothing.
#[must_use]
pub fn doubt(landscape: &Landscape, survey: &Survey) -> Option<String> {
    if survey.complete {
        return None;
    }
    let voters: Vec<&Member> = survey.members.iter().filter(|member| member.votes).collect();
    let (here, missing): (Vec<&Member>, Vec<&Member>) =
        voters.iter().partition(|voter| matches!(voter.answer, Answer::Here(_)));
    let name = |voter: &Member| {
        let address = landscape.nodes.get(&voter.node).and_then(|node| node.address);
        address.map_or_else(|| format!("node {}", voter.node), |address| format!("node {} ({address})", voter.node))
    };
    // With half of the voters, only the one with the smallest replica ID may continue without the others.
    let first = voters.iter().min_by_key(|voter| voter.replica)?;
    let why = match (here.len() * 2).cmp(&voters.len()) {
        Ordering::Less => {
            format!(
                "acknowledged entries may be missing, because only {} of {} voters answer",
                here.len(),
                voters.len()
            )
        }
        Ordering::Equal if !matches!(first.answer, Answer::Here(_)) => {
            return Some(format!("{} may have continued the range alone. Start that node", name(first)));
        }
        Ordering::Equal if survey.best != Some(first.replica) => {
            format!("{} has only a part of the latest entries", name(first))
        }
        Ordering::Equal | Ordering::Greater => {
            "the range may have been recovered elsewhere, while the nodes that answer were off or suspended".to_owned()
        }
    };
    let names: Vec<String> = missing.iter().map(|voter| name(voter)).collect();
    Some(match quorum(voters.len()).saturating_sub(here.len()) {
        _ if names.is_empty() => why,
        0 | 1 => format!("{why}. Start {}", names.join(" or ")),
        needed => format!("{why}. Start {needed} of these nodes: {}", names.join(", ").replace("node ", "")),
    })
}

/// Returns the reason why a voter may still return; `None` if it is lost or answers.
pub(crate) fn hope(landscape: &Landscape, voter: &Member) -> Option<String> {
    let node = voter.node;
    let liveness = landscape.nodes.get(&node).map(|node| node.liveness);
    match (&voter.answer, liveness) {
        _ if is_lost(landscape, voter) || node == landscape.me => None,
        (Answer::Unreachable | Answer::Gone, Some(Liveness::Left(_))) => {
            Some(format!("node {node} was shut down normally; start it again"))
        }
        (Answer::Unreachable, _) => Some(format!("node {node} is not declared dead yet")),
        (Answer::Here(_), _) => None,
        _ => Some(format!("node {node} answers, but gives no usable answer for its replica")),
    }
}

/// Returns a node that may return, and has reported newer data by gossip than any member in a survey has: a longer Raft
/// log, or a later recovery. A survey can't find such a replica if its node is stopped, or runs release 0.3.0.
#[must_use]
pub fn newer_elsewhere(landscape: &Landscape, survey: &Survey) -> Option<NodeId> {
    let longest = |member: &Member| if let Answer::Here(there) = &member.answer { Some(there.last) } else { None };
    let longest = survey.members.iter().filter_map(longest).max()?;
    let is_newer = |node: NodeId, replica: &ReplicaView| {
        let mut members = survey.members.iter();
        if replica.range.succeeds(&survey.range) {
            let has_told =
                members.any(|it| it.node == node && matches!(it.answer, Answer::Here(_) | Answer::OtherEpoch(_)));
            return !has_told && !replica.voters.is_empty() && !is_abandoned(landscape, replica.range);
        }
        let is_longer = !survey.complete && replica.range == survey.range && replica.last > longest;
        is_longer && members.all(|it| it.replica != replica.replica)
    };
    let may_return = |node: &NodeView| matches!(node.liveness, Liveness::Alive | Liveness::Left(_));
    let has_newer = |(id, node): &(&NodeId, &NodeView)| node.replicas.iter().any(|replica| is_newer(**id, replica));
    landscape.nodes.iter().filter(|(_, node)| may_return(node)).find(has_newer).map(|(id, _)| *id)
}

/// Returns the last known log index of the members that don't answer, as their nodes reported it by gossip.
#[must_use]
pub fn known(landscape: &Landscape, survey: &Survey) -> BTreeMap<ReplicaId, u64> {
    let told = |node: NodeId, replica: ReplicaId| {
        let there = landscape.nodes.get(&node)?.replicas.iter().find(|there| there.replica == replica)?;
        (there.range == survey.range).then_some(there.last.1)
    };
    let silent = survey.members.iter().filter(|member| !matches!(member.answer, Answer::Here(_)));
    silent.filter_map(|member| Some((member.replica, told(member.node, member.replica)?))).collect()
}

/// Returns the state of a voter that still answers although an operator evicted its node; `None` in all other cases.
pub(crate) fn still_votes(landscape: &Landscape, range: RangeId, replica: ReplicaId) -> Option<&Standing> {
    let survey = landscape.surveys.iter().find(|survey| survey.range == range)?;
    let member = survey.members.iter().find(|member| member.replica == replica && member.votes)?;
    let is_evicted = landscape.nodes.get(&member.node).is_some_and(|n| matches!(n.liveness, Liveness::Removed(_)));
    match &member.answer {
        Answer::Here(standing) if is_evicted && standing.promised.is_none() => Some(standing),
        _ => None,
    }
}

impl Balancer for Recovery {
    fn name(&self) -> &'static str {
        Self::NAME
    }

    fn settings(&self) -> Vec<(&'static str, String)> {
        let mode = match self.mode {
            RecoveryMode::Lossy => "lossy",
            RecoveryMode::Safe => "safe",
        };
        vec![("mode", mode.to_owned()), ("timeoutMillis", self.timeout.as_millis().to_string())]
    }

    fn balance(&mut self, now: Duration, landscape: &Landscape) -> Decision {
        let lost = landscape.surveys.iter().flat_map(|survey| {
            let members = survey.members.iter().filter(|member| is_lost(landscape, member));
            members.map(|member| (survey.range, member.replica))
        });
        self.lost.observe(now, lost.collect::<Vec<_>>());
        let is_serving = |node: &NodeView| node.liveness == Liveness::Alive && node.region != RegionState::Standby;
        if !landscape.nodes.values().any(is_serving) {
            self.region_down = Some(now);
        }
        self.why.clear();
        let mut decision = Decision::Idle;
        let mut surveys: Vec<&Survey> = landscape.surveys.iter().collect();
        surveys.sort_by_key(|survey| self.order.rank(survey.range));
        for survey in surveys {
            let (next, why) = self.look(now, landscape, survey);
            if !self.why.is_empty() {
                self.why.push_str("; ");
            }
            self.why.push_str(&why);
            if matches!(next, Decision::Now(_)) {
                self.why = why;
                return next;
            }
            decision = sooner(decision, next);
        }
        decision
    }

    fn settled(&mut self, _: Duration, command: &Command, outcome: Result<(), &str>) {
        self.order.settled(command, outcome);
    }

    fn postponed(&mut self, command: &Command) -> bool {
        self.order.put_last(command);
        true
    }

    fn why(&self) -> &str {
        &self.why
    }
}
