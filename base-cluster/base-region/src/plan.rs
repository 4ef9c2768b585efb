//! The plan: the active region, the lag limit and the roster. Raft commits each version, so they form one sequence.

use crate::machine::{Census, Reports};
use crate::record::Record;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Amount by which a [`Change`] raises the version. If a mistaken recovery forks the plan, the roster updates of one
/// side then can't outrank an operator's command on the other.
const COMMAND_STEP: u64 = 1 << 20;
/// Latest time that a version can express with room for further changes: the year 2248.
const LATEST_SETTING: u64 = u64::MAX / COMMAND_STEP / 2;

/// ID of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Member(pub u64);

/// The region of each node.
pub type Roster = BTreeMap<Member, String>;

/// Progress of a switch to the active region.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Phase {
    /// No switch is in progress.
    #[default]
    Steady,
    /// Other regions still have voters, so either side can be promoted.
    Moving,
    /// The voters have moved, and some members have not stored that yet.
    Finishing,
}

/// The committed part of a [`Record`]. Plans are ordered by version; the other fields break ties between forks.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Plan {
    /// Grows with each committed change.
    pub version: u64,
    /// `None` if the nodes of all regions vote and serve.
    pub active: Option<String>,
    /// Progress of a switch to the active region.
    pub phase: Phase,
    pub(crate) limit: Option<Limit>,
    /// Only joining, relabelling and eviction change the roster.
    pub roster: Roster,
    pub(crate) earlier: Option<Earlier>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Limit {
    pub(crate) secs: u64,
    /// Version of the plan that has set the limit.
    pub(crate) since: u64,
}

/// Earlier state on which a member may still rely, until every member has stored the plan.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Earlier {
    pub(crate) roster: Roster,
    /// The longest of the earlier limits.
    pub(crate) limit_secs: u64,
    /// Regions that were active. A single node of such a region may still grant leases for all of it.
    pub(crate) active: BTreeSet<String>,
}

/// A change of the plan that an operator asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Writes the first plan, unless the cluster has one.
    Begin {
        /// The active region.
        active: String,
        /// The lag limit in seconds.
        limit: Option<u64>,
        /// The known nodes.
        roster: Roster,
    },
    /// Adopts the setting of release 0.3.0, unless the plan already follows that setting, a later one or a promotion.
    ///
    /// If a partition interrupts the upgrade, a standby may be promoted by the setting while the old region commits the
    /// earlier one. The plan of the later setting wins, also over the commands that follow the earlier one.
    Migrate {
        /// Time of the setting's last change, in milliseconds since 1970.
        at: u64,
        /// The active region.
        active: String,
        /// The lag limit in seconds.
        limit: Option<u64>,
        /// The known nodes.
        roster: Roster,
    },
    /// Makes another region the active one.
    Switch(String),
    /// Sets the lag limit, in seconds.
    Limit(u64),
    /// Lets the nodes of all regions vote and serve.
    Off,
}

impl Plan {
    /// Returns whether a further standby region with this lag in milliseconds would stop the active one by joining.
    fn would_stop_for(&self, region: &str, lag: Option<u64>) -> bool {
        let regions = || self.roster.values();
        let is_further = regions().all(|it| it != region) && regions().any(|it| !self.is_active(it));
        let is_behind = self.limit.is_some_and(|limit| lag.is_none_or(|lag| lag >= limit.secs * 1000 / 2));
        is_further && is_behind && !self.is_active(region)
    }

    fn first(version: u64, active: String, limit: Option<u64>, roster: Roster) -> Self {
        let limit = limit.map(|secs| Limit { secs, since: version });
        Self { version, active: Some(active), phase: Phase::Moving, limit, roster, earlier: None }
    }

    /// Returns whether some member has not stored the last change, so that quorums of the plan before it count too.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        self.earlier.is_some()
    }

    /// Returns the rosters that quorums have to satisfy.
    pub(crate) fn rosters(&self) -> impl Iterator<Item = &Roster> {
        std::iter::once(&self.roster).chain(self.earlier.as_ref().map(|earlier| &earlier.roster))
    }

    /// Returns the members of all rosters, each with its region. A member may appear twice.
    pub(crate) fn members(&self) -> impl Iterator<Item = (Member, &str)> {
        self.rosters().flatten().map(|(member, region)| (*member, region.as_str()))
    }

    /// Returns the members of a region in all rosters.
    pub fn members_of(&self, region: &str) -> impl Iterator<Item = Member> {
        self.members().filter(move |(_, of)| *of == region).map(|(member, _)| member)
    }

    pub(crate) fn is_active(&self, region: &str) -> bool {
        self.active.as_deref() == Some(region)
    }

    /// Returns what members may rely on until they have stored the next change.
    pub(crate) fn keep_earlier(&mut self) -> &mut Earlier {
        self.earlier.get_or_insert_with(|| Earlier { roster: self.roster.clone(), ..Earlier::default() })
    }
}

impl Record {
    /// Returns the plan to commit for a change, or `None` if it changes nothing.
    #[must_use]
    pub fn changed(&self, change: Change) -> Option<Plan> {
        let mut plan = Plan { version: self.plan.version + COMMAND_STEP, ..self.plan.clone() };
        match (change, &self.plan.active) {
            _ if self.promoting().is_some() => return None,
            (Change::Begin { active, limit, roster }, None) => plan = Plan::first(plan.version, active, limit, roster),
            (Change::Migrate { at, active, limit, roster }, _) => {
                let version = at.min(LATEST_SETTING) * COMMAND_STEP;
                let is_due = self.promotion.is_none() && version > self.plan.version;
                return is_due.then(|| Plan::first(version, active, limit, roster));
            }
            (Change::Switch(to), Some(from)) if to != *from => {
                plan.keep_earlier().active.extend((self.plan.phase != Phase::Moving).then(|| from.clone()));
                (plan.active, plan.phase) = (Some(to), Phase::Moving);
            }
            // The same limit is committed again, so that it outlasts a lift that only a cut-off node knows of.
            (Change::Limit(secs), Some(_)) => {
                plan.keep_earlier().limit_secs = self.longest_limit();
                plan.limit = Some(Limit { secs, since: plan.version });
            }
            (Change::Off, Some(_)) => plan = Plan { version: plan.version, ..Plan::default() },
            _ => return None,
        }
        Some(plan)
    }

    /// Returns the next plan that the leader has to commit by itself: for evicted, new and relabelled nodes, for the
    /// progress of a switch, or because every member has stored the current plan.
    pub(crate) fn upkeep(&self, census: &Census, reports: &Reports) -> Option<Plan> {
        self.plan.active.as_ref().filter(|_| self.promoting().is_none() && census.of_version == self.plan.version)?;
        let mut plan = self.plan.clone();
        let current = reports.iter().filter(|(_, report)| report.record.lineage == self.lineage);
        for (member, report) in current.clone() {
            if let Some(region) = report.region.as_ref().filter(|it| self.plan.roster.get(member) != Some(it))
                && (self.plan.roster.contains_key(member) || !self.plan.would_stop_for(region, report.lag))
            {
                plan.keep_earlier();
                plan.roster.insert(*member, region.clone());
            }
        }
        // An evicted node neither grants leases nor promotes, so no quorum needs the roster from before.
        let stays = |member: &Member, _: &mut String| !census.gone.contains(member);
        plan.roster.retain(stays);
        plan.earlier.iter_mut().for_each(|earlier| earlier.roster.retain(stays));
        if plan.phase == Phase::Moving && !census.has_far_voters {
            plan.phase = Phase::Finishing;
        }
        let stored: BTreeSet<Member> =
            current.filter(|(_, report)| report.record.version() == self.version()).map(|(it, _)| *it).collect();
        if plan == self.plan && plan.members().all(|(member, _)| stored.contains(&member)) {
            plan.earlier = None;
            if plan.phase == Phase::Finishing {
                plan.phase = Phase::Steady;
            }
        }
        (plan != self.plan).then(|| Plan { version: plan.version + 1, ..plan })
    }
}
