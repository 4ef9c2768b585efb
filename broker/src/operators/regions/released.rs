//! Changes of the active region in a cluster with nodes of release 0.3.0, by its setting and its calls. They have only
//! the guarantees of that release.

use super::promotion::{FIND_REPLICAS, is_active, no_standby, still_works, with_recovery_point};
use super::{check_replicas, find, unavailable};
use crate::cluster::{Active, AgreeError, Status};
use crate::operators::Nodes;
use crate::operators::recovery::Purpose;
use crate::services::errors::not_agreed;
use crate::services::standby;
use base_kv_api::balance::{Liveness, RegionState, Role};
use base_types::{NodeId, NodeRun};
use futures_util::future::join_all;
use hermod_data_path::sessions::SESSIONS;
use inbox_store::Division;
use management::model::{Named, Promotion, RangeSurvey, Region, ToRecover};
use management::{AskError, ask};
use region_agent::MOVE_SECS;
use std::time::Duration;

/// Time that a region needs to disconnect its clients when its lease has ended.
const STOPS_WITHIN: Duration = Duration::from_secs(1);

impl Nodes {
    pub(super) async fn activate(&self, status: &Status, active: Option<Active>) -> Result<(), AgreeError> {
        let agreed = status.active_region.released.set(active).await;
        standby::apply(&self.node, status);
        agreed
    }

    /// Begins or continues the promotion of a region. Each step can be repeated.
    pub(super) async fn promote_by_setting(
        &self,
        status: &Status,
        name: &str,
        is_dry_run: bool,
    ) -> Result<Promotion, AskError> {
        let regions = status.regions();
        let region = find(&regions, name)?;
        let is_switching = regions.regions.iter().any(Region::has_votes_to_give);
        let active = match status.active_region.get() {
            Some(active) if active.name == name && active.is_promoting => active,
            Some(active) if active.name == name && (!is_switching || unavailable(status).is_empty()) => {
                return Err(is_active(name));
            }
            // The old region may have failed during a switch, and may still have the voters of some ranges.
            Some(active) if active.name == name => {
                Active { is_promoting: true, complete_before_millis: None, ..active }
            }
            Some(Active { name: old, .. }) if unavailable(status).is_empty() => {
                return Err(still_works(&regions, &old, name));
            }
            Some(_) if region.state == RegionState::Standby.name() => Active {
                name: name.to_owned(),
                is_promoting: true,
                complete_before_millis: region.complete_before_millis,
                max_lag_seconds: regions.max_lag_seconds,
                ..Active::default()
            },
            _ => return Err(no_standby(name)),
        };
        let has_begun = regions.is_promoting && regions.active.as_deref() == Some(name);
        if !has_begun {
            check_replicas(&region.name, &region.missing_ranges, FIND_REPLICAS)?;
        }
        let promotion = Promotion {
            last_change_millis: self.metadata.last_change(),
            has_begun: !has_begun && !is_dry_run,
            ..Promotion::default()
        };
        let mut promotion = with_recovery_point(promotion, active.complete_before_millis);
        if is_dry_run {
            return Ok(promotion);
        }
        if !has_begun {
            self.activate_despite_lost_nodes(status, active.clone()).await?;
        }
        promotion.obstacles = match self.old_region_may_serve(status, &active).await {
            Some(why) => vec![why],
            None => self.take_over(status).await,
        };
        if promotion.obstacles.is_empty() {
            // The limit would stop the new region, whose standby is gone.
            let active = Active { is_promoting: false, was_promoted: true, max_lag_seconds: None, ..active };
            self.activate_despite_lost_nodes(status, active).await?;
        }
        Ok(promotion)
    }

    /// Returns why the old region may still have a lease, if the lag has a limit.
    async fn old_region_may_serve(
        &self,
        status: &Status,
        Active { name, max_lag_seconds, .. }: &Active,
    ) -> Option<String> {
        let lasts = Duration::from_secs((*max_lag_seconds)?) + STOPS_WITHIN;
        let (nodes, me) = (status.nodes_of_regions(RegionState::Active).concat(), self.node.run.node);
        let knows = async |node: NodeId| {
            node == me || self.ask_other(node, ask::Regions).await.is_ok_and(|it| it.active.as_ref() == Some(name))
        };
        if join_all(nodes.iter().copied().map(knows)).await.into_iter().filter(|knows| *knows).count() * 2
            <= nodes.len()
        {
            return Some(format!(
                "most nodes of {name} don't answer, so the old region may go on with their permission; start them, or \
                 stop that region and run `hermod region max-lag off`"
            ));
        }
        let left = lasts.checked_sub(status.active_region.released.known_for())?;
        Some(format!("the old region may serve for another {} s", left.as_secs() + 1))
    }

    pub(super) async fn activate_despite_lost_nodes(&self, status: &Status, active: Active) -> Result<(), AskError> {
        match self.activate(status, Some(active)).await {
            // Gossip may not have declared the nodes of the lost region dead yet.
            Ok(()) | Err(AgreeError::Unconfirmed(_)) => Ok(()),
            Err(error) => Err(not_agreed(error)),
        }
    }

    /// Recovers all ranges without a majority, and then defers the wills. Returns what is left to do.
    async fn take_over(&self, status: &Status) -> Vec<String> {
        let lost = self.dry_run(&Named::default()).await.ranges.into_iter().filter(|range| !range.works);
        let recover = async |RangeSurvey { store, range, config, .. }| {
            let what = format!("{store} range {range}");
            let recovered = self.recover(ToRecover { store, range, config, force: true }, Purpose::Promotion).await;
            recovered.err().map(|error| format!("{what}: {error}"))
        };
        let mut obstacles: Vec<String> = join_all(lost.map(recover)).await.into_iter().flatten().collect();
        obstacles.extend(unavailable(status).into_iter().map(|range| format!("range {range} has no leader yet")));
        if !obstacles.is_empty() {
            return obstacles;
        }
        let members = status.cluster.members().borrow().clone();
        let others = join_all(members.live_peers().map(|peer| self.ask_other(peer.run.node, ask::DeferWills)));
        let (own, others) = tokio::join!(self.defer_wills(), others);
        let done: Vec<u64> = others.into_iter().chain([own]).flatten().flatten().collect();
        let division = if self.node.inbox.is_spread() { Division::Spread } else { Division::Whole };
        let left = division.ranges().filter(|range| !done.contains(range));
        left.map(|range| format!("the wills in range {SESSIONS} {range} are not deferred yet")).collect()
    }

    /// Marks the sessions as disconnected that were connected to the lost region, and gives their clients time to
    /// connect again. Returns the ranges of the sessions for which this node has done that.
    pub(crate) async fn defer_wills(&self) -> Result<Vec<u64>, AskError> {
        let led = || {
            let led = self.host.replicas(SESSIONS).into_iter().filter(|replica| replica.role == Role::Leader);
            led.map(|replica| (replica.range, replica.term)).collect::<Vec<_>>()
        };
        let (before, inbox) = (led(), &self.node.inbox);
        if before.is_empty() {
            return Ok(Vec::new());
        }
        inbox.linearize().await.map_err(|error| AskError::Failed(error.to_string()))?;
        let nodes = self.landscape(SESSIONS).nodes;
        let serves = |run: NodeRun| {
            let node = nodes.get(&run.node).filter(|node| node.run == run);
            node.is_some_and(|node| node.liveness == Liveness::Alive && node.region == RegionState::Active)
        };
        for (run, _) in inbox.holders().into_iter().filter(|(run, _)| !serves(*run)) {
            inbox.detach_node_deferring(run, MOVE_SECS).await.map_err(|error| AskError::Failed(error.to_string()))?;
        }
        Ok(led().into_iter().filter(|range| before.contains(range)).map(|(range, _)| range.id).collect())
    }
}
