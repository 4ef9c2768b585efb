//! The region record, which every node stores and sends to the others.

use crate::plan::Member;
use crate::plan::Plan;
use crate::promotion::Promotion;
use crate::rule::Rule;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::fmt;

/// Period between two promotions. A cluster that was never promoted has the default term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Term {
    /// Number of promotions.
    pub number: u64,
    /// Time at which the promotion began, followed by some bits of its node's ID. Of two promotions with the same
    /// number, the later one wins, because the operator may have given up on the earlier one.
    pub id: u64,
}

impl Term {
    /// Returns the term after this one, for a promotion that a node begins at a time in milliseconds since 1970.
    pub(crate) fn next(self, by: Member, at: u64) -> Self {
        const NODE_BITS: u32 = 20;
        Self { number: self.number + 1, id: at << NODE_BITS | by.0 & ((1 << NODE_BITS) - 1) }
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:04x}", self.number, self.id & 0xffff)
    }
}

/// Everything that the nodes of a cluster must agree on about regions. Records converge in any order of merges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Record {
    /// Identifies the cluster. Records of different clusters never merge.
    pub lineage: u64,
    /// The current term. Only a promotion raises it.
    pub term: Term,
    /// The latest committed plan that this node knows.
    pub plan: Plan,
    /// Lifts a lag limit that was set in this version of the plan or earlier. It needs no Raft quorum.
    pub(crate) lifted: u64,
    /// The promotion that began the term.
    pub promotion: Option<Promotion>,
}

/// A plan as Raft stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Committed {
    lineage: u64,
    term: Term,
    plan: Plan,
}

impl Committed {
    /// Returns whether this plan may replace the `last` committed one. A recovery may have lost the plans in between.
    #[must_use]
    pub fn follows(&self, last: &Self) -> bool {
        self.lineage != last.lineage || (self.term, self.plan.version) > (last.term, last.plan.version)
    }
}

impl Record {
    /// Returns whether the cluster has ever had an active region.
    #[must_use]
    pub fn is_in_use(&self) -> bool {
        self.plan.version > 0
    }

    /// Returns the promotion that is in progress.
    #[must_use]
    pub fn promoting(&self) -> Option<&Promotion> {
        self.promotion.as_ref().filter(|promotion| !promotion.is_complete)
    }

    /// Returns the lag limit in seconds.
    #[must_use]
    pub fn limit(&self) -> Option<u64> {
        self.plan.limit.filter(|limit| limit.since > self.lifted).map(|limit| limit.secs)
    }

    /// Returns the longest limit that a node may still apply to its lease, in seconds; 0 without a limit.
    pub(crate) fn longest_limit(&self) -> u64 {
        self.limit().map_or(0, |secs| secs.max(self.plan.earlier.as_ref().map_or(0, |earlier| earlier.limit_secs)))
    }

    /// Returns the position of the plan among all committed ones.
    pub(crate) fn version(&self) -> (Term, u64) {
        (self.term, self.plan.version)
    }

    /// Returns the value with which Raft commits the next plan.
    #[must_use]
    pub fn committing(&self, plan: Plan) -> Committed {
        Committed { lineage: self.lineage, term: self.term, plan }
    }

    /// Returns this record with a committed plan, if that is a newer one of the same term.
    #[must_use]
    pub fn with_plan(&self, Committed { lineage, term, plan }: Committed) -> Option<Self> {
        let is_newer = (lineage, term) == (self.lineage, self.term) && plan.version > self.plan.version;
        is_newer.then(|| Self { plan, ..self.clone() })
    }

    /// Takes over what is newer in `other`.
    pub(crate) fn merge(&mut self, other: &Self) {
        if other.lineage != self.lineage {
            return;
        }
        let order = match Rule::HigherTermWins.holds() {
            true => other.term.cmp(&self.term),
            false => (other.plan.version, other.term).cmp(&(self.plan.version, self.term)),
        };
        match order {
            Ordering::Less => {}
            Ordering::Greater => self.clone_from(other),
            Ordering::Equal => {
                if other.plan > self.plan {
                    self.plan.clone_from(&other.plan);
                }
                self.lifted = self.lifted.max(other.lifted);
                if other.promoting().is_none() {
                    self.promotion.iter_mut().for_each(|promotion| promotion.is_complete = true);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::{Census, Report, Reports};
    use crate::plan::Change;

    fn changed(record: &Record, change: Change) -> Record {
        Record { plan: record.changed(change).unwrap(), ..record.clone() }
    }

    fn evicted(record: &Record, node: u64) -> Record {
        let census = Census { of_version: record.plan.version, gone: [Member(node)].into(), ..Census::default() };
        Record { plan: record.upkeep(&census, &Reports::new()).unwrap(), ..record.clone() }
    }

    fn merged(mut one: Record, mut other: Record) -> Record {
        one.merge(&other);
        other.merge(&one);
        assert_eq!(one, other);
        one
    }

    #[test]
    fn a_further_standby_joins_under_a_limit_only_once_it_has_caught_up() {
        let joins = |limit, region: &str, lag| {
            let roster = [(Member(1), "east".to_owned()), (Member(2), "west".to_owned())].into();
            let record = changed(&Record::default(), Change::Begin { active: "east".to_owned(), limit, roster });
            let report = Report { record: record.clone(), region: Some(region.to_owned()), lag, ..Report::default() };
            let census = Census { of_version: record.plan.version, ..Census::default() };
            record.upkeep(&census, &[(Member(3), report)].into()).is_some_and(|plan| plan.roster.len() == 3)
        };
        assert_eq!([None, Some(9000), Some(100)].map(|lag| joins(Some(10), "north", lag)), [false, false, true]);
        assert!(joins(None, "north", None) && joins(Some(10), "west", None) && joins(Some(10), "east", None));
    }

    #[test]
    fn a_limit_that_is_set_again_outlasts_an_earlier_lift_at_a_cut_off_node() {
        let roster = [(Member(1), "east".to_owned())].into();
        let common = changed(&Record::default(), Change::Begin { active: "east".to_owned(), limit: Some(10), roster });
        let lifted = Record { lifted: common.plan.version, ..common.clone() };
        assert_eq!(merged(common.clone(), lifted.clone()).limit(), None);
        assert_eq!(merged(changed(&common, Change::Limit(10)), lifted).limit(), Some(10));
    }

    #[test]
    fn the_later_setting_of_release_0_3_0_wins_whatever_the_regions_are_called() {
        let migrate = |at, active: &str| Change::Migrate {
            at,
            active: active.to_owned(),
            limit: None,
            roster: [(Member(1), "a".to_owned())].into(),
        };
        for (old, promoted) in [("east", "west"), ("west", "east")] {
            let (earlier, later) = (migrate(1_800_000_000_000, old), migrate(1_800_000_060_000, promoted));
            let old = changed(&changed(&Record::default(), earlier.clone()), Change::Limit(10));
            let new = changed(&Record::default(), later.clone());
            assert_eq!(merged(old.clone(), new.clone()), new);
            assert_eq!(changed(&old, later.clone()), new, "the promoted region has not migrated by itself");
            assert_eq!([new.changed(earlier), changed(&new, Change::Off).changed(later)], [None, None]);
        }
    }

    #[test]
    fn of_two_promotions_that_follow_the_same_term_the_later_one_wins() {
        let (term, at) = (Term::default(), 1_800_000_000_000);
        assert!(term.next(Member(u64::MAX), at) < term.next(Member(1), at + 1));
        assert_ne!(term.next(Member(1), at), term.next(Member(2), at));
    }

    #[test]
    fn forked_plans_converge_and_evictions_undo_no_command() {
        let roster = (1..=4).map(|node| (Member(node), "east".to_owned())).collect();
        let common = changed(&Record::default(), Change::Begin { active: "east".to_owned(), limit: None, roster });
        for change in [Change::Limit(10), Change::Switch("west".to_owned()), Change::Off] {
            let commanded = changed(&common, change);
            assert_eq!(merged(commanded.clone(), evicted(&evicted(&common, 1), 2)), commanded);
        }
        merged(evicted(&common, 1), evicted(&common, 2));
    }
}
