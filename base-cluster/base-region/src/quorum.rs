//! Quorums of a region. Every quorum that grants a lease shares a node with every quorum that promotes the region.
//!
//! | Region | A lease needs | A promotion needs |
//! | --- | --- | --- |
//! | standby, or either side of a switch | a majority | a majority |
//! | active, or until recently | one node | all nodes |
//!
//! The second row lets the last node of the active region serve after a recovery. Each quorum applies to the old and
//! the new roster until every member has stored a change. A node that promotes stores no later plan of the old term, so
//! it knows at least one roster of every lease.

use crate::plan::{Member, Phase, Roster};
use crate::record::Record;
use crate::rule::Rule;
use std::collections::BTreeSet;

/// Size of a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Needs {
    /// Any one node.
    One,
    /// More than half of the nodes.
    Majority,
    /// All nodes.
    All,
}

impl Needs {
    fn of(self, nodes: usize) -> usize {
        match self {
            Self::One => 1,
            Self::Majority => nodes / 2 + 1,
            Self::All => nodes,
        }
    }
}

fn members_of<'a>(roster: &'a Roster, region: &'a str) -> impl Iterator<Item = Member> + 'a {
    roster.iter().filter(move |(_, of)| *of == region).map(|(member, _)| *member)
}

impl Record {
    fn counted_rosters(&self) -> impl Iterator<Item = &Roster> {
        self.plan.rosters().take(if Rule::JointRoster.holds() { usize::MAX } else { 1 })
    }

    /// Returns how many nodes of a region have to grant a lease.
    #[must_use]
    pub fn lease_needs(&self, region: &str) -> Needs {
        let is_steady = self.plan.phase == Phase::Steady || !Rule::LeaseFromBothSides.holds();
        if is_steady && self.plan.is_active(region) { Needs::One } else { Needs::Majority }
    }

    /// Returns how many nodes of a region have to take part in its promotion, if the lag is limited.
    pub(crate) fn promotion_needs(&self, region: &str) -> Needs {
        let was_active = self.plan.earlier.as_ref().is_some_and(|earlier| earlier.active.contains(region));
        if was_active && Rule::AllOfActiveRegion.holds() { Needs::All } else { Needs::Majority }
    }

    /// Returns the highest value that a quorum of each region has granted. `granted` returns the value of one member.
    ///
    /// # Errors
    /// Returns the first region without a quorum, or `None` if the cluster has no standby region.
    pub fn lease<T: Ord>(&self, granted: impl Fn(Member) -> Option<T>) -> Result<T, Option<&str>> {
        if self.plan.roster.values().all(|region| self.plan.is_active(region)) {
            return Err(None);
        }
        let mut lowest: Option<T> = None;
        for roster in self.counted_rosters() {
            for region in roster.values().map(String::as_str).collect::<BTreeSet<_>>() {
                let mut values: Vec<Option<T>> = members_of(roster, region).map(&granted).collect();
                values.sort_unstable();
                let index = values.len() - self.lease_needs(region).of(values.len());
                let value = values.swap_remove(index).ok_or(Some(region))?;
                lowest = lowest.into_iter().chain([value]).min();
            }
        }
        lowest.ok_or(None)
    }

    /// Returns how many more of a region's running members can stop before it grants no leases, or `None` if too few
    /// run already. Returns `usize::MAX` for a region that the leases don't depend on.
    pub fn spare_members(&self, region: &str, runs: impl Fn(Member) -> bool) -> Option<usize> {
        let mut least = usize::MAX;
        for roster in self.counted_rosters().filter(|roster| members_of(roster, region).next().is_some()) {
            let needed = self.lease_needs(region).of(members_of(roster, region).count());
            least = least.min(members_of(roster, region).filter(|member| runs(*member)).count().checked_sub(needed)?);
        }
        Some(least)
    }

    /// Returns whether the members for which `agrees` returns true may promote a region despite a lag limit.
    pub(crate) fn may_promote(&self, region: &str, agrees: impl Fn(Member) -> bool) -> bool {
        self.counted_rosters().all(|roster| {
            let count = members_of(roster, region).filter(|member| agrees(*member)).count();
            let all = if Rule::CommittedRoster.holds() { members_of(roster, region).count() } else { count };
            count > 0 && count >= self.promotion_needs(region).of(all)
        })
    }
}
