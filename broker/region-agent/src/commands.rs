//! Commands of operators, and the progress of a promotion.

use crate::agent::{Agent, Site};
use crate::{LAYOUT, ROUTES};
use base_kv_api::KvError;
use base_kv_api::balance::Liveness;
use base_region::{Change, CompleteCopy, Event, Member, Obstacle, Record, Refusal, Report, Reports, has_space};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use tokio::time::Instant;

/// Number of times that a change is tried while other nodes commit plans too.
const ATTEMPTS: usize = 5;

/// Reason why a command has failed.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// The promotion was refused. Nothing has changed.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The promotion would go back to the single range of the sessions, although a node that does not answer may have
    /// the missing new ones. Nothing has changed.
    #[error("the nodes that answer lack some session ranges")]
    WouldFallBack {
        /// The recovery point of the single range.
        complete_before: Option<u64>,
    },
    /// The nodes that don't answer may have been promoted already, and a second promotion could archive their data.
    /// Nothing has changed.
    #[error("no majority of the region answers")]
    Minority,
    /// This source of the promotion in progress does not answer. It may have completed the promotion and served
    /// clients, so a new term could archive acknowledged writes. Nothing has changed.
    #[error("a source of the promotion in progress does not answer")]
    SilentSource(Member),
    /// No other node has confirmed the new term. The promotion may have begun nevertheless.
    #[error("no other node has confirmed the promotion")]
    Unconfirmed,
    /// The ranges can't all be copied, so the promotion would stop the old region and then wait. Nothing has
    /// changed.
    #[error("a promotion copies each range, and the region's disks have no room for that; free disk space first")]
    DisksFull,
    /// This node can't store the record.
    #[error(transparent)]
    Storage(#[from] KvError),
    /// The route store has not confirmed the change. It may still commit it.
    #[error("the route store has not committed the change: {0}")]
    Uncommitted(String),
}

/// The progress of a promotion, as this node sees it.
#[derive(Clone, Debug, Default)]
pub struct Waiting {
    /// The answers of the last round.
    pub reports: Reports,
    /// Time since which a source has been silent, lost or failing in every round.
    pub stuck_since: Option<Instant>,
    /// Ranges for whose lack this node has last refused a promotion.
    pub missing: Vec<(&'static str, u64)>,
    /// Time at which this process last entered a new term.
    pub entered_at: Option<Instant>,
}

impl Agent {
    /// Commits a change of the plan, and sends it to all members that answer. Does nothing during a promotion.
    ///
    /// # Errors
    /// Fails if the route store has no quorum.
    pub async fn change(&self, site: &impl Site, change: Change) -> Result<(), CommandError> {
        // Joining the cluster later would discard the plan.
        if !self.follow_lineage(site).await {
            return Err(CommandError::Uncommitted("this node has not joined its cluster yet; try again".to_owned()));
        }
        for _ in 0..ATTEMPTS {
            self.follow_committed(site).await;
            let next = self.with_record(|record| record.changed(change.clone()).map(|plan| record.committing(plan)));
            let Some(next) = next else { return Ok(()) };
            let told = self.machine.borrow().peers();
            if site.commit(&next).await.map_err(CommandError::Uncommitted)? {
                if let Some(record) = self.with_record(|record| record.with_plan(next)) {
                    self.apply(Event::Told(&record)).await?;
                }
                let members = self.machine.borrow().peers();
                self.call(&told | &members).await;
                return Ok(());
            }
        }
        Err(CommandError::Uncommitted("other nodes keep changing the regions".to_owned()))
    }

    /// Lifts the lag limit. This needs no quorum. Returns false if there are other nodes, and none has confirmed it.
    ///
    /// # Errors
    /// Fails if this node can't store the record.
    pub async fn lift_limit(&self, site: &impl Site) -> Result<bool, CommandError> {
        self.follow_committed(site).await;
        self.apply(Event::LiftLimit).await?;
        let peers = self.machine.borrow().peers();
        // The reports include that of this node.
        Ok(peers.is_empty() || self.call(peers).await.len() > 1)
    }

    /// Returns the copy with which a promotion of the region would continue, and begins none.
    ///
    /// # Errors
    /// Fails if the promotion would be refused.
    pub async fn pre_vote(&self, site: &impl Site, region: &str) -> Result<CompleteCopy, CommandError> {
        Ok(self.survey(site, region).await?.0)
    }

    /// Begins the promotion of a region in a new term. The nodes of the region then complete it by themselves.
    ///
    /// The other nodes store the term first. If only this node had it and then failed, its return would begin the
    /// promotion at any later time, from outdated replicas.
    ///
    /// # Errors
    /// Fails if the promotion is refused, if no other node confirms it, or if this node can't store the record.
    pub async fn promote(&self, site: &impl Site, region: &str) -> Result<(), CommandError> {
        let _promoting = self.promoting.acquire().await;
        let (_, reports) = self.survey(site, region).await?;
        let event = Event::Promote { region, at: self.parts.clock.wall().0, reports: &reports };
        let record = self.machine.borrow().step(self.now(), event)?.0.record().clone();
        let others = reports.iter().filter(|(node, it)| **node != self.me() && it.record.lineage == record.lineage);
        let others: BTreeSet<Member> = others.map(|(node, _)| *node).collect();
        let has_term = |report: &Report| report.record.lineage == record.lineage && report.record.term >= record.term;
        let is_alone = others.is_empty();
        let answers = self.offer(&record, others).await;
        // A node that knows a higher term must keep this one from completing its own.
        self.learn(&answers).await?;
        if !is_alone && !answers.values().any(has_term) {
            return Err(CommandError::Unconfirmed);
        }
        self.apply(Event::Told(&record)).await?;
        *self.waiting.lock() = Waiting::default();
        Ok(())
    }

    /// Stores what is newer in the records of other nodes, beginning with the highest term.
    async fn learn(&self, reports: &Reports) -> Result<(), CommandError> {
        let mut records: Vec<&Record> = reports.values().map(|report| &report.record).collect();
        records.sort_by_key(|record| Reverse(record.term));
        for record in records {
            self.apply(Event::Told(record)).await?;
        }
        Ok(())
    }

    /// Calls the nodes of a region, and returns the copy that they have, with their answers.
    async fn survey(&self, site: &impl Site, region: &str) -> Result<(CompleteCopy, Reports), CommandError> {
        let mut members: BTreeSet<Member> = self.with_record(|record| record.plan.members_of(region).collect());
        let sources = |record: &Record| -> BTreeSet<Member> {
            let promotion = record.promoting().filter(|it| it.region == region);
            promotion.iter().flat_map(|it| &it.copy.sources).map(|source| source.node).collect()
        };
        members.extend(self.with_record(sources));
        for (id, node) in site.landscape(ROUTES).into_iter().flat_map(|landscape| landscape.nodes) {
            match node.liveness {
                Liveness::Removed(_) => members.remove(&Member(id.0)),
                _ if node.region_name() == Some(region) => members.insert(Member(id.0)),
                _ => false,
            };
        }
        let reports = self.call(members.clone()).await;
        // Another node may have begun a promotion, or lifted the lag limit.
        self.learn(&reports).await?;
        if let Some(silent) = self.with_record(sources).intersection(&members).find(|it| !reports.contains_key(*it)) {
            return Err(CommandError::SilentSource(*silent));
        }
        let answers = members.iter().filter(|member| reports.contains_key(*member)).count();
        // A lag limit has a stricter quorum.
        let needs_majority = self.with_record(|record| record.limit().is_none());
        let copy = self.machine.borrow().pre_vote(region, &reports);
        if let Err(Refusal::Incomplete(missing)) = &copy {
            self.waiting.lock().missing.clone_from(missing);
        }
        match copy {
            // This refusal comes first, because it says what evicting the other nodes would lose.
            Ok(CompleteCopy { is_fallback: true, complete_before, .. }) if answers < members.len() => {
                Err(CommandError::WouldFallBack { complete_before })
            }
            _ if needs_majority && answers * 2 <= members.len() => Err(CommandError::Minority),
            Ok(_) if !has_space(&LAYOUT, region, &reports) => Err(CommandError::DisksFull),
            copy => Ok((copy?, reports)),
        }
    }

    /// Returns the progress of the promotion.
    #[must_use]
    pub fn waiting(&self) -> Waiting {
        self.waiting.lock().clone()
    }

    pub(crate) fn note_progress(&self, reports: &Reports) {
        let is_stuck = |obstacle: &Obstacle<'_>| match obstacle {
            Obstacle::Copying(source) => reports.get(&source.node).is_some_and(|report| report.trouble.is_some()),
            obstacle => matches!(obstacle, Obstacle::Silent(_) | Obstacle::Lost(_)),
        };
        let is_stuck = self.with_record(|record| record.obstacles(reports).iter().any(is_stuck));
        let mut waiting = self.waiting.lock();
        waiting.stuck_since = is_stuck.then(|| waiting.stuck_since.unwrap_or_else(Instant::now));
        waiting.reports.clone_from(reports);
        if !is_stuck {
            waiting.missing.clear();
        }
    }
}
