//! Measures how far each region is behind.
//!
//! Each node of a standby region asks the leaders four times a second for their read index. Once its replica has
//! reached that index, it has everything that was acknowledged before the request. The node shares these moments by
//! gossip, with the current time of the same clock. So the lag needs no comparison of two clocks.

use crate::agent::{Agent, Site};
use crate::{LAG_MAX, LAYOUT, ROUTES, SESSIONS, STORES};
use base_kv::RangeSpec;
use base_kv_api::RangeClient;
use base_kv_api::balance::{Landscape, Liveness, NodeView, RegionState, ReplicaView};
use base_region::{CompleteCopy, Division, Fill, Handover, Holding, Member, Part, Phase, Range, Record, Term};
use base_types::NodeId;
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tracing::debug;

/// Gossip key of the [`Progress`] of a standby node.
const PROGRESS: &str = "region-progress";
const ASK_INTERVAL: Duration = Duration::from_millis(250);
const SHARE_INTERVAL: Duration = Duration::from_secs(1);
/// Age from which on the time since the last report of a node counts as lag.
const OVERDUE: Duration = Duration::from_secs(3);

/// Report of a standby node, by the IDs of its replicas. All times are those of its clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Progress {
    at: u64,
    /// Time before which each replica has everything that was acknowledged.
    complete_before: BTreeMap<String, u64>,
    /// Release 0.3.0 does not report these.
    parts: Option<BTreeMap<String, Part>>,
}

/// The latest [`Progress`] of a node, with times of this node's monotonic clock.
struct Report {
    progress: Progress,
    arrived: Instant,
    /// Time at which each replica's `complete_before` has last changed.
    advanced: BTreeMap<String, Instant>,
}

impl Report {
    fn new(progress: Progress, last: Option<Self>) -> Self {
        let now = Instant::now();
        let advanced = |(id, time): (&String, &u64)| {
            let unchanged = last.as_ref().filter(|last| last.progress.complete_before.get(id) == Some(time));
            (id.clone(), unchanged.and_then(|last| last.advanced.get(id).copied()).unwrap_or(now))
        };
        let arrived = last.as_ref().filter(|last| last.progress == progress).map_or(now, |last| last.arrived);
        Self { advanced: progress.complete_before.iter().map(advanced).collect(), progress, arrived }
    }

    /// Returns the lag of a replica in milliseconds. Its node's clock can be set back, so a replica that has not
    /// advanced for a while lags at least that much, and a time in that clock's future proves nothing.
    fn lag(&self, replica: &str) -> Option<u64> {
        let overdue = |since: &Instant| Some(since.elapsed()).filter(|it| *it > OVERDUE).map_or(0, millis);
        let (at, before) = (self.progress.at, *self.progress.complete_before.get(replica)?);
        let lag = (at.saturating_sub(before) + overdue(&self.arrived)).max(overdue(self.advanced.get(replica)?));
        (before.saturating_sub(at) <= millis(SHARE_INTERVAL)).then_some(lag)
    }
}

#[derive(Default)]
pub(crate) struct Lags {
    reports: Mutex<BTreeMap<NodeId, Report>>,
    /// The lag of this node's region in milliseconds, and the time at which it was computed.
    own: Mutex<Option<(u64, Instant)>>,
}

/// The complete copy of the data in one region.
#[derive(Clone, Copy, Debug)]
pub struct RegionCopy {
    /// The copy has everything that was acknowledged this many milliseconds ago.
    pub lag_millis: Option<u64>,
    /// The same moment as a time, by the clocks of the region.
    pub complete_before_millis: Option<u64>,
    division: Division,
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl Lags {
    pub(crate) fn of_own_region(&self) -> Option<u64> {
        self.own.lock().map(|(lag, at)| lag.saturating_add(millis(at.elapsed())))
    }

    /// Returns the replicas of the spread session ranges in a region that are at most [`LAG_MAX`] behind, each as its
    /// node and range. Those of nodes that have just gone down are included, because a promotion may still use them.
    pub(crate) fn recent_replicas(&self, sessions: &Landscape, region: &str) -> BTreeSet<(NodeId, u64)> {
        let may_return = |node: &&NodeView| !matches!(node.liveness, Liveness::Removed(_));
        let nodes = sessions.nodes.values().filter(may_return).filter(|node| node.region_name() == Some(region));
        nodes
            .flat_map(|node| node.replicas.iter().map(move |view| (node, view)))
            .filter(|(_, view)| LAYOUT.spread.contains(&view.range.id))
            .filter(|(node, view)| self.holding(sessions, node, view).1.is_some_and(|lag| lag <= millis(LAG_MAX)))
            .map(|(node, view)| (node.run.node, view.range.id))
            .collect()
    }

    /// Describes a replica. Also returns its lag.
    fn holding(&self, landscape: &Landscape, node: &NodeView, view: &ReplicaView) -> (Holding, Option<u64>) {
        let (reports, id) = (self.reports.lock(), view.replica.to_string());
        let report = reports.get(&node.run.node);
        let complete_before = report.and_then(|report| report.progress.complete_before.get(&id).copied());
        let lag = report.and_then(|report| report.lag(&id));
        let is_spread = || landscape.nodes.values().flat_map(|node| &node.replicas).any(|it| it.range.id != 0);
        let part = match report.map(|report| &report.progress.parts) {
            // A node of release 0.3.0 promotes all ranges.
            Some(None) if view.range.id != 0 => Part::New { creation: 0, fill: Fill::Serving },
            Some(None) if is_spread() => Part::Single { creation: 0, handover: Handover::Emptied },
            parts => parts.and_then(|parts| parts.as_ref()?.get(&id).copied()).unwrap_or_default(),
        };
        let holding = Holding {
            store: landscape.store.clone(),
            range: Range { id: view.range.id, lineage: view.range.lineage, epoch: view.range.epoch },
            replica: view.replica.counter,
            term: Term::default(),
            last: [view.last.0, 0, 0, view.last.1],
            complete_before,
            part,
        };
        (holding, lag)
    }
}

impl Agent {
    /// Returns the complete copy on the running nodes of a region, as gossip shows it. `stores` has the landscape of
    /// each store.
    ///
    /// # Errors
    /// Returns the missing ranges, each as its store and number.
    pub fn copy_in(&self, region: &str, stores: &[Landscape]) -> Result<RegionCopy, Vec<(&'static str, u64)>> {
        let (mut by_time, mut by_lag) = (Vec::new(), Vec::new());
        for landscape in stores {
            let is_there = |node: &&NodeView| node.liveness == Liveness::Alive && node.region_name() == Some(region);
            for node in landscape.nodes.values().filter(is_there) {
                for view in node.replicas.iter().filter(|view| !view.voters.is_empty()) {
                    let (holding, lag) = self.lags.holding(landscape, node, view);
                    // The complement turns the lowest lag into the latest time.
                    by_lag.push(Holding { complete_before: lag.map(|lag| !lag), ..holding.clone() });
                    by_time.push(holding);
                }
            }
        }
        let choose = |holdings: &[Holding]| CompleteCopy::choose(&LAYOUT, holdings.iter().map(|it| (Member(0), it)));
        let (by_time, by_lag) = (choose(&by_time)?, choose(&by_lag)?);
        let lag_millis = by_lag.complete_before.map(|time| !time);
        Ok(RegionCopy { lag_millis, complete_before_millis: by_time.complete_before, division: by_time.division })
    }

    /// Returns whether an operator has recovered or recreated a replica's range in a standby region. The range then
    /// has a history of its own, and no term fences the one in the active region.
    #[must_use]
    pub fn is_forked(&self, landscape: &Landscape, view: &ReplicaView) -> bool {
        let is_standby = |node| landscape.nodes.get(node).is_some_and(|it| it.region == RegionState::Standby);
        view.range.rolled_back_at().is_some()
            && !view.voters.is_empty()
            && view.voters.values().all(is_standby)
            && self.with_record(|record| record.is_in_use() && record.plan.phase != Phase::Moving)
    }

    /// Returns whether the region of this node could be promoted, so that its lag matters.
    fn measures(&self, site: &impl Site) -> bool {
        let (is_switching, is_limited_standby) = self.with_record(|record| {
            (record.plan.phase == Phase::Moving, record.limit().is_some() && record.plan.active != self.parts.region)
        });
        let is_standby = |all: Landscape| all.nodes.get(&all.me).is_some_and(|me| me.region == RegionState::Standby);
        self.parts.region.is_some()
            && (is_switching || is_limited_standby || site.landscape(ROUTES).is_some_and(is_standby))
    }

    pub(crate) async fn measure_lag(&self, site: &impl Site) {
        let (host, inbox) = (&self.parts.host, &self.parts.inbox);
        let measure = async |(store, view): (&'static str, ReplicaView)| {
            let (began, client) = (self.parts.calendar.wall(), host.client(RangeSpec { store, id: view.range.id }));
            // Without a replica, the client would only catch up with the leader's notices.
            if client.is_remote() || client.linearize().await.is_err() {
                return;
            }
            let part = if store == SESSIONS { inbox.part_in_move(view.range.id) } else { Part::None };
            let has_given = matches!(part, Part::Single { handover: Handover::Given | Handover::Emptied, .. });
            // After a promotion, the leader of another replica has answered.
            let same = host.replicas(store).into_iter().find(|it| it.replica == view.replica);
            // The leader of a fork knows nothing of what the active region has acknowledged.
            let follows = |it: ReplicaView| {
                it.range.rolled_back_at().is_none()
                    || site.landscape(store).is_some_and(|all| !self.is_forked(&all, &it))
            };
            if !has_given
                && same.is_some_and(follows)
                && let Err(error) = host.mark_complete(view.replica.counter, began.0).await
            {
                debug!(%error, "can't store the recovery point of range {store} {}", view.range.id);
            }
        };
        loop {
            let next = sleep(ASK_INTERVAL);
            if self.measures(site) {
                let replicas =
                    STORES.into_iter().flat_map(|store| host.replicas(store).into_iter().map(move |it| (store, it)));
                join_all(replicas.map(measure)).await;
            }
            next.await;
        }
    }

    /// Shares this node's progress, collects that of the others, and draws the conclusions.
    pub(crate) async fn share_lag(&self, site: &impl Site) {
        let cluster = &self.parts.cluster;
        loop {
            sleep(SHARE_INTERVAL).await;
            let measures = self.measures(site);
            if !measures {
                cluster.retract(PROGRESS);
            } else if let Err(error) =
                cluster.publish(PROGRESS, serde_json::to_vec(&self.progress()).unwrap_or_default())
            {
                debug!(%error, "the other nodes don't learn how far this standby node is behind");
            }
            self.collect_progress();
            if self.parts.region.is_none() && !self.with_record(Record::is_in_use) {
                continue;
            }
            let stores: Vec<Landscape> = STORES.into_iter().filter_map(|store| site.landscape(store)).collect();
            let measured = self.parts.region.as_ref().filter(|_| measures);
            let own = measured.and_then(|region| self.copy_in(region, &stores).ok()?.lag_millis);
            *self.lags.own.lock() = own.map(|lag| (lag, Instant::now()));

            let nodes = stores.iter().take(1).flat_map(|landscape| landscape.nodes.values());
            let standbys =
                nodes.filter(|it| it.region == RegionState::Standby && !matches!(it.liveness, Liveness::Removed(_)));
            // The target of a switch can be promoted too, and may lag until it has all votes.
            let target = self.with_record(|it| it.plan.active.clone().filter(|_| it.plan.phase == Phase::Moving));
            let standbys: BTreeSet<&str> =
                standbys.filter_map(NodeView::region_name).chain(target.as_deref()).collect();
            let copies: Vec<_> = standbys.into_iter().map(|it| (it, self.copy_in(it, &stores).ok())).collect();
            let has_seals = |copy: &Option<RegionCopy>| copy.is_some_and(|copy| copy.division != Division::Single);
            self.parts.inbox.keep_single_range(!copies.iter().all(|(_, copy)| has_seals(copy)));
            let lag = |copy: Option<RegionCopy>| copy?.lag_millis.map(Duration::from_millis);
            self.handovers.note_lags(copies.into_iter().map(|(region, copy)| (region, lag(copy))));
        }
    }

    fn progress(&self) -> Progress {
        let (mut complete_before, mut parts) = (BTreeMap::new(), BTreeMap::new());
        let holdings = self.holdings();
        for view in STORES.into_iter().flat_map(|store| self.parts.host.replicas(store)) {
            let Some(holding) = holdings.iter().find(|it| it.replica == view.replica.counter) else { continue };
            complete_before.extend(holding.complete_before.map(|time| (view.replica.to_string(), time)));
            parts.extend((holding.part != Part::None).then(|| (view.replica.to_string(), holding.part)));
        }
        Progress { at: self.parts.calendar.wall().0, complete_before, parts: Some(parts) }
    }

    fn collect_progress(&self) {
        let (facts, mut reports) = (self.parts.cluster.facts().borrow().clone(), self.lags.reports.lock());
        let mut before = std::mem::take(&mut *reports);
        for shared in facts.iter() {
            let Some(now) = shared.get(PROGRESS).and_then(|it| serde_json::from_slice(it).ok()) else { continue };
            reports.insert(shared.run().node, Report::new(now, before.remove(&shared.run().node)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_kv_api::balance::{REGION, Role};
    use base_kv_api::{RangeId, ReplicaId};
    use base_types::{Incarnation, NodeRun};

    #[tokio::test(start_paused = true)]
    async fn a_clock_that_is_set_back_does_not_hide_the_lag() {
        let mut report = None;
        let mut lag = |at, before| {
            let progress = Progress { at, complete_before: [("replica".to_owned(), before)].into(), parts: None };
            let next = Report::new(progress, report.take());
            report.insert(next).lag("replica")
        };
        assert_eq!(lag(90_100, 90_000), Some(100));
        sleep(Duration::from_secs(20)).await;
        assert_eq!([lag(90_200, 90_000), lag(50_000, 90_000)], [Some(20_000), None]);
        assert_eq!(lag(50_200, 50_000), Some(200), "the replica has caught up");
    }

    #[tokio::test(start_paused = true)]
    async fn a_replica_of_a_silent_node_is_recent_until_it_is_far_behind() {
        let (run, replica) =
            (NodeRun { node: NodeId(1), incarnation: Incarnation(1) }, ReplicaId { store: 1, counter: 1 });
        let view = ReplicaView {
            range: RangeId { id: 9, lineage: 1, epoch: 0 },
            replica,
            role: Role::Learner,
            term: 1,
            leader: None,
            config: 1,
            changing: false,
            voters: BTreeMap::new(),
            learners: BTreeMap::new(),
            last: (1, 1),
            committed: 1,
            applied: 1,
            matched: BTreeMap::new(),
            working_since: None,
            fault: None,
        };
        let mut sessions = Landscape::alone(run, SESSIONS, vec![view]);
        for node in sessions.nodes.values_mut() {
            node.labels.insert(REGION.to_owned(), "west".to_owned());
            node.liveness = Liveness::Dead(Duration::ZERO);
        }
        let lags = Lags::default();
        assert_eq!(lags.recent_replicas(&sessions, "west"), [].into(), "it has never caught up");
        let progress = Progress { at: 5_000, complete_before: [(replica.to_string(), 4_900)].into(), parts: None };
        lags.reports.lock().insert(run.node, Report::new(progress, None));
        sleep(LAG_MAX / 2).await;
        assert_eq!(lags.recent_replicas(&sessions, "west"), [(run.node, 9)].into());
        assert_eq!(lags.recent_replicas(&sessions, "east"), [].into());
        sleep(LAG_MAX / 2).await;
        assert_eq!(lags.recent_replicas(&sessions, "west"), [].into());
    }
}
