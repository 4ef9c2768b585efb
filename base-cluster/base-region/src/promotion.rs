//! The promotion of a region.
//!
//! 1. **Pre-vote.** A node checks for a complete copy and, with a lag limit, for a quorum. A refusal changes nothing.
//! 2. **Fence.** It announces a new term, with one source replica for each range. Every node that learns the term
//!    freezes its replicas, and grants no more leases.
//! 3. **Promote.** The node of each source continues that range. No other node may, so a range has one history per
//!    term.
//! 4. **Wait**, with a lag limit, until a quorum has had the term for longer than any lease lasts.
//! 5. **Prepare.** The sources open their sessions and defer all wills. Any node that sees this completes the
//!    promotion.

use crate::copy::{CompleteCopy, Division, Handover, Holding, Layout, Part, Source};
use crate::machine::{Report, Reports};
use crate::plan::{Member, Phase};
use crate::quorum::Needs;
use crate::record::{Record, Term};
use crate::rule::Rule;
use serde::{Deserialize, Serialize};

/// The promotion that began a term.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Promotion {
    /// The promoted region.
    pub region: String,
    /// Time of the fence, in milliseconds since 1970.
    pub at: u64,
    /// The data with which the cluster continues.
    pub copy: CompleteCopy,
    /// Whether the region may serve.
    pub is_complete: bool,
}

/// Reason why a promotion does not begin.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The region is active, and no switch to it is in progress.
    #[error("the region is active already")]
    IsActive,
    /// The cluster has no active region.
    #[error("the cluster has no active region")]
    NoRegions,
    /// The lag is limited, and the roster lacks the node that was asked to promote.
    #[error("this node is not in the roster yet")]
    NoMember,
    /// The lag is limited, and too few nodes of the region answer.
    #[error("too few nodes of the region answer")]
    NoQuorum(Needs),
    /// No node that answers has a replica of these ranges.
    #[error("the region lacks ranges")]
    Incomplete(Vec<(&'static str, u64)>),
}

/// Reason why a promotion is not complete yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle<'a> {
    /// The node of this source does not answer.
    Silent(&'a Source),
    /// This source no longer has the data. Only a new promotion can choose another one.
    Lost(&'a Source),
    /// The node of this source is copying it.
    Copying(&'a Source),
    /// Too few nodes of the region answer.
    NoQuorum(Needs),
    /// The old region may have a lease for this many milliseconds.
    Leased(u64),
    /// This node has not deferred the wills yet.
    Unprepared(Member),
}

impl Record {
    /// Checks whether a region can be promoted, and returns the copy with which it would continue.
    pub(crate) fn pre_vote(
        &self,
        layout: &Layout,
        (me, region): (Member, &str),
        reports: &Reports,
    ) -> Result<CompleteCopy, Refusal> {
        self.plan.active.as_ref().ok_or(Refusal::NoRegions)?;
        if self.plan.is_active(region) && self.plan.phase != Phase::Moving && self.promoting().is_none() {
            return Err(Refusal::IsActive);
        }
        let is_there = |report: &Report| report.record.lineage == self.lineage;
        if self.limit().is_some() {
            self.plan.members().find(|(member, _)| *member == me).ok_or(Refusal::NoMember)?;
            if !self.may_promote(region, |member| reports.get(&member).is_some_and(is_there)) {
                return Err(Refusal::NoQuorum(self.promotion_needs(region)));
            }
        }
        let choose = |avoids_trouble: bool| {
            let there = reports.iter().filter(|(_, it)| is_there(it) && it.region.as_deref() == Some(region));
            let able = there.filter(|(_, report)| report.trouble.is_none() || !avoids_trouble);
            CompleteCopy::choose(layout, able.flat_map(|(node, it)| it.holdings.iter().map(move |held| (*node, held))))
        };
        choose(true)
            .ok()
            .filter(|copy| !copy.is_fallback)
            .map_or_else(|| choose(false), Ok)
            .map_err(Refusal::Incomplete)
    }

    /// Returns the record of the next term, in which `promotion` is in progress.
    pub(crate) fn fenced(&self, by: Member, promotion: Promotion) -> Self {
        let mut plan = self.plan.clone();
        let old = plan.active.replace(promotion.region.clone());
        let was_settled = plan.phase != Phase::Moving && self.promoting().is_none();
        plan.keep_earlier().active.extend(old.filter(|_| was_settled));
        plan.phase = Phase::Finishing;
        let term = self.term.next(by, promotion.at);
        Self { lineage: self.lineage, term, plan, lifted: self.lifted, promotion: Some(promotion) }
    }

    /// Returns what the promotion in progress is waiting for, the earliest step first.
    #[must_use]
    pub fn obstacles(&self, reports: &Reports) -> Vec<Obstacle<'_>> {
        let Some(Promotion { region, copy, .. }) = self.promoting() else { return Vec::new() };
        let report = |node: Member| {
            reports.get(&node).filter(|it| (it.record.lineage, it.record.term) == (self.lineage, self.term))
        };
        let sources = copy.sources.iter();
        let mut obstacles: Vec<_> =
            sources.filter_map(|it| it.obstacle(self.term, copy.division, report(it.node))).collect();
        if self.limit().is_some() {
            let is_quiet = |report: &Report| report.leased_for == 0 || !Rule::WaitForLeases.holds();
            if !self.may_promote(region, |member| report(member).is_some()) {
                obstacles.push(Obstacle::NoQuorum(self.promotion_needs(region)));
            } else if !self.may_promote(region, |member| report(member).is_some_and(is_quiet)) {
                let left = self.plan.members().filter_map(|(member, _)| Some(report(member)?.leased_for));
                obstacles.push(Obstacle::Leased(left.max().unwrap_or(0)));
            }
        }
        if obstacles.is_empty() {
            let nodes = copy.sources.iter().map(|source| source.node);
            obstacles
                .extend(nodes.filter(|node| !report(*node).is_some_and(|it| it.is_prepared)).map(Obstacle::Unprepared));
            obstacles.dedup();
        }
        obstacles
    }
}

impl Source {
    /// Returns why the range is not promoted yet. `report` is the answer of the source's node.
    fn obstacle(&self, term: Term, division: Division, report: Option<&Report>) -> Option<Obstacle<'_>> {
        let Some(report) = report else { return Some(Obstacle::Silent(self)) };
        let Holding { store, range, replica, .. } = &self.holding;
        let found = report.holdings.iter().find(|it| (&it.store, it.range.id) == (store, range.id));
        // The replica may have changed between the pre-vote and the fence.
        let is_emptied = |it: &Holding| matches!(it.part, Part::Single { handover: Handover::Emptied, .. });
        match found.filter(|it| division != Division::Single || !is_emptied(it)) {
            Some(found) if found.term == term => None,
            Some(found) if found.replica == *replica => Some(Obstacle::Copying(self)),
            _ => Some(Obstacle::Lost(self)),
        }
    }
}
