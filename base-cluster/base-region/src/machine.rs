//! The state machine of one node.

use crate::copy::{CompleteCopy, Holding, Layout, Source};
use crate::plan::{Member, Plan};
use crate::promotion::{Obstacle, Promotion, Refusal};
use crate::record::{Record, Term};
use crate::rule::Rule;
use crate::space::Space;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Time in milliseconds, on a monotonic clock of this node.
pub type Millis = i64;

/// Time that a node needs to stop serving after its lease has expired.
const STOPS_WITHIN: Millis = 1000;

/// The state that a node keeps on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Stored {
    /// The record, as far as this node knows it.
    pub record: Record,
    /// Term for which this node has archived all other replicas.
    pub(crate) entered: Term,
    /// Longest lease that this node may have granted before the promotion in progress, in seconds.
    pub(crate) granted_secs: u64,
}

/// The answer of a node after it has stored the caller's record. With `lag`, it grants the caller a lease.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Report {
    /// The node's record.
    pub record: Record,
    /// The node's region label.
    pub region: Option<String>,
    /// Lag of the node's region in milliseconds, if it is known.
    pub lag: Option<u64>,
    /// The node's replicas, frozen ones included.
    pub holdings: Vec<Holding>,
    /// The room for copies of the replicas.
    pub space: Space,
    /// Why the node's last effect has failed.
    pub trouble: Option<String>,
    /// Milliseconds for which a lease of an earlier term may still last.
    pub(crate) leased_for: u64,
    pub(crate) is_prepared: bool,
}

/// The answers of one round of calls, this node's own included.
pub type Reports = BTreeMap<Member, Report>;

/// Facts about the cluster that the leader of the plan's Raft group knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Census {
    /// Version of the plan that was in force when the census was taken.
    pub of_version: u64,
    /// Nodes that were evicted or replaced.
    pub gone: BTreeSet<Member>,
    /// Whether a standby region still has voters.
    pub has_far_voters: bool,
}

/// Input of the [`Machine`].
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// This node belongs to the cluster with this lineage.
    Joined(u64),
    /// A record has arrived from another node, or from the Raft group that commits the plan.
    Told(&'a Record),
    /// The nodes of [`Machine::peers`] have answered, or timed out.
    Round {
        /// Time before the first call.
        asked_at: Millis,
        /// The answers.
        reports: &'a Reports,
        /// Present on the leader only.
        census: Option<&'a Census>,
    },
    /// An operator promotes a region. If its promotion is in progress, this begins it again with other sources.
    Promote {
        /// Name of the region.
        region: &'a str,
        /// The current time in milliseconds since 1970.
        at: u64,
        /// The answers of the region's nodes.
        reports: &'a Reports,
    },
    /// An operator lifts the lag limit.
    LiftLimit,
    /// [`Effect::Prepare`] is done for this term.
    Prepared(Term),
    /// [`Effect::Enter`] is done for this term.
    Entered(Term),
}

/// Work for the caller, which refers to the record at the time of the step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Continue a range in the current term with a copy of this frozen replica, as its only voter.
    Promote(Source),
    /// Open the promoted sessions on this node, and defer their wills. Then send [`Event::Prepared`].
    Prepare,
    /// Archive all frozen replicas. Then send [`Event::Entered`].
    Enter,
    /// Commit this plan unless a newer one than the record's is committed. Then send the outcome as [`Event::Told`].
    Commit(Plan),
}

/// Whether a node may serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gate {
    /// The lag has no limit.
    Open,
    /// The node may serve until its lease expires.
    Leased {
        /// End of the lease; `None` if the node has never had one.
        until: Option<Millis>,
        /// The lag limit in seconds.
        limit: u64,
    },
    /// A promotion is in progress, or this node has not archived its old replicas yet.
    Closed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Lease {
    /// Each region has everything that was acknowledged before this time.
    pub(crate) since: Millis,
    /// The lowest limit that a granting node knew, in seconds.
    limit: u64,
}

/// The state of one node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Machine {
    me: Member,
    layout: &'static Layout,
    stored: Stored,
    /// Time from which on no lease of an earlier term depends on this node.
    pub(crate) quiet_at: Millis,
    pub(crate) lease: Option<Lease>,
    pub(crate) is_prepared: bool,
}

fn millis(secs: u64) -> Millis {
    Millis::try_from(secs).unwrap_or(Millis::MAX).saturating_mul(1000)
}

impl Machine {
    /// Returns the state of a node that starts at time `now`. A wait for leases begins again.
    #[must_use]
    pub fn start(me: Member, layout: &'static Layout, stored: Stored, now: Millis) -> Self {
        let wait = if stored.granted_secs > 0 { millis(stored.granted_secs).saturating_add(STOPS_WITHIN) } else { 0 };
        Self { me, layout, stored, quiet_at: now.saturating_add(wait), lease: None, is_prepared: false }
    }

    /// Returns the state to persist.
    #[must_use]
    pub fn stored(&self) -> &Stored {
        &self.stored
    }

    /// Returns the record.
    #[must_use]
    pub fn record(&self) -> &Record {
        &self.stored.record
    }

    /// Returns whether this node may serve.
    #[must_use]
    pub fn gate(&self) -> Gate {
        let Stored { record, entered, .. } = &self.stored;
        if record.promoting().is_some() || *entered != record.term && Rule::OneTermOfData.holds() {
            return Gate::Closed;
        }
        record.limit().map_or(Gate::Open, |limit| {
            let until = self.lease.map(|lease| lease.since.saturating_add(millis(lease.limit.min(limit))));
            Gate::Leased { until, limit }
        })
    }

    /// Returns the nodes to call in the next round. The leader calls all nodes instead.
    #[must_use]
    pub fn peers(&self) -> BTreeSet<Member> {
        let record = self.record();
        let mut peers: BTreeSet<Member> = match record.promoting() {
            Some(Promotion { region, copy, .. }) => {
                record.plan.members_of(region).chain(copy.sources.iter().map(|source| source.node)).collect()
            }
            None => record.plan.members().map(|(member, _)| member).collect(),
        };
        peers.remove(&self.me);
        peers
    }

    /// Returns this node's answer to a call.
    #[must_use]
    pub fn report(&self, now: Millis, region: Option<String>, lag: Option<u64>, holdings: Vec<Holding>) -> Report {
        let leased_for = u64::try_from(self.quiet_at.saturating_sub(now)).unwrap_or(0);
        let (record, is_prepared) = (self.record().clone(), self.is_prepared);
        Report { record, region, lag, holdings, space: Space::default(), trouble: None, leased_for, is_prepared }
    }

    /// Returns the copy with which [`Event::Promote`] would continue, and changes nothing.
    ///
    /// # Errors
    /// Fails if the promotion would be refused.
    pub fn pre_vote(&self, region: &str, reports: &Reports) -> Result<CompleteCopy, Refusal> {
        let mut record = self.record().clone();
        reports.values().for_each(|report| record.merge(&report.record));
        record.pre_vote(self.layout, (self.me, region), reports)
    }

    /// Returns the state after an event at time `now`, and the work that is due.
    ///
    /// # Errors
    /// Fails if [`Event::Promote`] is refused.
    pub fn step(&self, now: Millis, event: Event<'_>) -> Result<(Self, Vec<Effect>), Refusal> {
        let (mut next, mut effects) = (self.clone(), Vec::new());
        match event {
            Event::Joined(lineage) if lineage != self.record().lineage => {
                let stored = Stored { record: Record { lineage, ..Record::default() }, ..Stored::default() };
                next = Self::start(self.me, self.layout, stored, now);
            }
            Event::Told(record) => next.learn(now, record),
            Event::Round { asked_at, reports, census } => {
                reports.values().for_each(|report| next.learn(now, &report.record));
                next.renew_lease(asked_at, reports);
                effects = next.advance_promotion(reports);
                effects.extend(census.and_then(|census| next.record().upkeep(census, reports)).map(Effect::Commit));
            }
            Event::Promote { region, at, reports } => {
                let copy = self.pre_vote(region, reports)?;
                reports.values().for_each(|report| next.learn(now, &report.record));
                let promotion = Promotion { region: region.to_owned(), at, copy, is_complete: false };
                next.learn(now, &next.record().fenced(self.me, promotion));
            }
            Event::LiftLimit => next.stored.record.lifted = self.record().plan.version,
            Event::Prepared(term) if term == self.record().term => next.is_prepared = true,
            Event::Entered(term) if term == self.record().term => {
                (next.stored.entered, next.stored.granted_secs) = (term, 0);
            }
            Event::Joined(_) | Event::Prepared(_) | Event::Entered(_) => {}
        }
        if next.record().promoting().is_none() && next.stored.entered != next.record().term {
            effects.insert(0, Effect::Enter);
        }
        Ok((next, effects))
    }

    fn learn(&mut self, now: Millis, other: &Record) {
        let Stored { record, granted_secs, .. } = &mut self.stored;
        let (term, longest) = (record.term, record.longest_limit());
        record.merge(other);
        if record.term != term {
            // The node that began the promotion may not know that the limit was raised.
            *granted_secs = (*granted_secs).max(longest).max(record.longest_limit());
            *self = Self::start(self.me, self.layout, self.stored.clone(), now);
        }
    }

    /// Renews the lease, also without a limit, so that setting one interrupts nothing.
    fn renew_lease(&mut self, asked_at: Millis, reports: &Reports) {
        let record = self.record();
        let grants = |report: &&Report| {
            (report.record.lineage, report.record.term) == (record.lineage, record.term)
                && report.record.promoting().is_none()
        };
        let since = |member| {
            let lag = reports.get(&member).filter(grants)?.lag?;
            Some(asked_at.saturating_sub_unsigned(lag))
        };
        let limit = reports.values().filter(grants).filter_map(|report| report.record.limit()).min();
        let lease = record.lease(since).ok().map(|since| Lease { since, limit: limit.unwrap_or(u64::MAX) });
        self.lease = self.lease.max(lease);
    }

    fn advance_promotion(&mut self, reports: &Reports) -> Vec<Effect> {
        let record = &mut self.stored.record;
        let obstacles = record.obstacles(reports);
        let own = obstacles.iter().filter_map(|obstacle| match obstacle {
            Obstacle::Copying(source) if source.node == self.me => Some(Effect::Promote((*source).clone())),
            Obstacle::Unprepared(node) if *node == self.me => Some(Effect::Prepare),
            _ => None,
        });
        let (mut effects, is_done): (Vec<_>, _) = (own.collect(), obstacles.is_empty());
        effects.dedup();
        if let Some(promotion) = record.promotion.as_mut().filter(|it| is_done && !it.is_complete) {
            promotion.is_complete = true;
            // The limit would stop the new region, whose standby is gone.
            record.lifted = record.plan.version;
        }
        effects
    }
}
