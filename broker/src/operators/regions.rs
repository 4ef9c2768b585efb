//! Chooses the active region: by a switch while both regions work, or by a promotion after the active one is lost.

use super::Nodes;
use super::recovery::Purpose;
use crate::cluster::{Active, AgreeError, STORES, Status, is_available};
use crate::services::errors::not_agreed;
use crate::services::standby::{self, MOVE_SECS};
use base_kv_api::balance::{Liveness, REGION, RegionState, Role};
use base_types::{NodeId, NodeRun};
use futures_util::future::join_all;
use hermod_data_path::sessions::SESSIONS;
use inbox_store::Division;
use management::model::{Named, Promotion, RangeSurvey, Region, Regions, ToRecover};
use management::words::{list, shell};
use management::{AskError, ask};
use std::ops::RangeInclusive;
use std::time::Duration;

/// Format of the Raft log from which on nodes know regions.
const REGIONS_FORMAT: u32 = 4;
/// Maximum lag of a region that can become active by a switch. Clients would wait for as long.
const SWITCH_LAG_MILLIS: u64 = 5_000;
/// Possible limits for the lag, in seconds. With a lower one, an election or a restart would stop the cluster.
const MAX_LAGS: RangeInclusive<u64> = 10..=3600;
/// Time that a region needs to disconnect its clients when its lease has ended.
const STOPS_WITHIN: Duration = Duration::from_secs(1);

/// Returns the region with this name, if one of its nodes runs.
fn find<'a>(Regions { regions, .. }: &'a Regions, name: &str) -> Result<&'a Region, AskError> {
    let known: Vec<String> = regions.iter().map(|region| region.name.clone()).collect();
    let others =
        if known.is_empty() { "set clusterConfig.labels".to_owned() } else { format!("there is {}", list(&known)) };
    match regions.iter().find(|region| region.name == name) {
        Some(region) if region.running > 0 => Ok(region),
        Some(_) => Err(AskError::conflict(format!("no node of the region {name} answers"))),
        None => Err(AskError::absent(format!("no node has the label {REGION}={name}; {others}"))),
    }
}

/// Refuses a standby region that lacks the replicas of some ranges, and says what `to_do`.
fn check_replicas(Region { name, missing_ranges, .. }: &Region, to_do: &str) -> Result<(), AskError> {
    let ranges = list(missing_ranges);
    let why = format!("no running node of the region {name} has a replica of these ranges: {ranges}; {to_do}");
    if missing_ranges.is_empty() { Ok(()) } else { Err(AskError::conflict(why)) }
}

/// Returns the ranges that have no working majority, such as `inbox 9`.
fn unavailable(status: &Status) -> Vec<String> {
    let mut all = Vec::new();
    for control in &status.controls {
        let diagnosis = status.diagnosis(control);
        let ranges = diagnosis.ranges.iter().filter(|range| !is_available(range, &diagnosis));
        all.extend(ranges.map(|range| format!("{} {}", control.store(), range.range.id)));
    }
    all
}

impl Nodes {
    pub(super) fn regions(&self) -> Regions {
        self.status.as_ref().map(|status| status.regions()).unwrap_or_default()
    }

    fn with_regions(&self) -> Result<&Status, AskError> {
        let status = self.status.as_deref().ok_or_else(|| AskError::conflict("this node runs alone"))?;
        if self.host.log_format().writes() >= REGIONS_FORMAT {
            return Ok(status);
        }
        Err(AskError::conflict(match STORES.iter().all(|store| self.host.replicas(store).is_empty()) {
            true => "this node has no replicas, because it has not joined its cluster yet; `hermod status` shows why",
            false => "a node of the cluster may run a release without regions; upgrade all nodes",
        }))
    }

    async fn activate(&self, status: &Status, active: Option<Active>) -> Result<(), AgreeError> {
        let agreed = status.active_region.set(active).await;
        standby::apply(&self.node, status);
        agreed
    }

    /// Makes a region the active one. The balancers then move the voters.
    pub(super) async fn switch_region(&self, name: Option<String>) -> Result<Regions, AskError> {
        let status = self.with_regions()?;
        let regions = status.regions();
        if let Some(active) = regions.active.as_ref().filter(|_| regions.is_promoting) {
            let why =
                format!("the promotion of {active} is not complete; repeat `hermod region promote {}`", shell(active));
            return Err(AskError::conflict(why));
        }
        if regions.active == name {
            return Ok(regions);
        }
        let lost = unavailable(status);
        if !lost.is_empty() {
            return Err(AskError::conflict(format!(
                "a switch needs a majority in all ranges, and these have none: {}. If the active region is gone, use \
                 `hermod region promote`",
                list(&lost)
            )));
        }
        if let Some(name) = &name {
            check_target(status, find(&regions, name)?)?;
        }
        let active = name.map(|name| Active { name, max_lag_seconds: regions.max_lag_seconds, ..Active::default() });
        self.activate(status, active).await.map_err(not_agreed)?;
        Ok(status.regions())
    }

    /// Sets or removes the lag of a standby region at which the active one stops serving.
    pub(super) async fn limit_lag(&self, max_lag_seconds: Option<u64>) -> Result<Regions, AskError> {
        let status = self.with_regions()?;
        let why = "the cluster has no active region; `hermod region switch` chooses one";
        let active = status.active_region.get().ok_or_else(|| AskError::conflict(why))?;
        let active = Active { max_lag_seconds, ..active };
        match max_lag_seconds {
            Some(seconds) => {
                check_limit(&status.regions(), seconds)?;
                self.activate(status, Some(active)).await.map_err(not_agreed)?;
            }
            None => self.activate_despite_lost_nodes(status, active).await?,
        }
        Ok(status.regions())
    }

    /// Begins or continues the promotion of a region. Each step can be repeated.
    pub(super) async fn promote_region(&self, name: &str, is_dry_run: bool) -> Result<Promotion, AskError> {
        let status = self.with_regions()?;
        let regions = status.regions();
        let region = find(&regions, name)?;
        let is_switching = regions.regions.iter().any(Region::has_votes_to_give);
        let active = match status.active_region.get() {
            Some(active) if active.name == name && active.is_promoting => active,
            Some(active) if active.name == name && (!is_switching || unavailable(status).is_empty()) => {
                let why = format!("{name} is the active region already; `hermod status` shows whether it works");
                return Err(AskError::conflict(why));
            }
            // The old region may have failed during a switch, and may still have the voters of some ranges.
            Some(active) if active.name == name => {
                Active { is_promoting: true, complete_before_millis: None, ..active }
            }
            Some(Active { name: old, .. }) if unavailable(status).is_empty() => {
                return Err(AskError::conflict(format!(
                    "{old} still works; `hermod region switch {}` loses nothing",
                    shell(name)
                )));
            }
            Some(_) if region.state == RegionState::Standby.name() => Active {
                name: name.to_owned(),
                is_promoting: true,
                complete_before_millis: region.complete_before_millis,
                max_lag_seconds: regions.max_lag_seconds,
            },
            _ => {
                return Err(AskError::conflict(format!(
                    "{name} is no standby region; `hermod recover` restores a majority"
                )));
            }
        };
        let has_begun = regions.is_promoting && regions.active.as_deref() == Some(name);
        if !has_begun {
            let to_do = "start a node that has them. If all are lost for good, `hermod recover --force` lets ranges of \
                         the sessions begin empty; then promote again";
            check_replicas(region, to_do)?;
        }
        let mut promotion = Promotion {
            complete_before_millis: active.complete_before_millis,
            last_change_millis: self.metadata.last_change(),
            obstacles: Vec::new(),
        };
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
            let active = Active { is_promoting: false, max_lag_seconds: None, ..active };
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
        let left = lasts.checked_sub(status.active_region.known_for())?;
        Some(format!("the old region may serve for another {} s", left.as_secs() + 1))
    }

    async fn activate_despite_lost_nodes(&self, status: &Status, active: Active) -> Result<(), AskError> {
        match self.activate(status, Some(active)).await {
            // Gossip may not have declared the nodes of the lost region dead yet.
            Ok(()) | Err(AgreeError::Unconfirmed(_)) => Ok(()),
            Err(error) => Err(not_agreed(error)),
        }
    }

    /// Recovers all ranges without a majority, and then defers the wills. Returns what is left to do.
    async fn take_over(&self, status: &Status) -> Vec<String> {
        let lost = self.surveys(&Named::default()).await.ranges.into_iter().filter(|range| !range.works);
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
    pub(super) async fn defer_wills(&self) -> Result<Vec<u64>, AskError> {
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

/// Refuses a limit for the lag that would stop the cluster at once.
fn check_limit(Regions { regions, .. }: &Regions, seconds: u64) -> Result<(), AskError> {
    if !MAX_LAGS.contains(&seconds) {
        return Err(AskError::Refused(format!("the limit must be {} to {} s", MAX_LAGS.start(), MAX_LAGS.end())));
    }
    let mut standbys = regions.iter().filter(|region| region.state == RegionState::Standby.name()).peekable();
    standbys.peek().ok_or_else(|| AskError::conflict("the cluster has no standby region"))?;
    let follows = |it: &Region| it.running * 2 > it.nodes && it.lag_millis.is_some_and(|lag| lag < seconds * 1000);
    standbys.find(|region| !follows(region)).map_or(Ok(()), |region| {
        Err(AskError::conflict(format!(
            "the limit would stop the cluster, because of the region {} ({region})",
            region.name
        )))
    })
}

/// Refuses a switch that would leave nodes without a region, or that would let the clients wait.
fn check_target(status: &Status, target: &Region) -> Result<(), AskError> {
    let lacking = status.without_region();
    if !lacking.is_empty() {
        let why = format!("these nodes lack the label {REGION}: {}; set it in clusterConfig.labels", list(&lacking));
        return Err(AskError::conflict(why));
    }
    if target.state == RegionState::Standby.name() { check_follows(target) } else { Ok(()) }
}

/// Refuses a standby region that lacks replicas or lags.
fn check_follows(target: &Region) -> Result<(), AskError> {
    check_replicas(target, "start its nodes, and wait until they have caught up")?;
    let why = format!(
        "the region {} lags ({target}); switch when it is at most {} s behind",
        target.name,
        SWITCH_LAG_MILLIS / 1000
    );
    if target.lag_millis.is_some_and(|lag| lag <= SWITCH_LAG_MILLIS) { Ok(()) } else { Err(AskError::conflict(why)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_switch_to_a_region_that_lags_is_refused_with_its_lag() {
        let (name, state) = ("west".to_owned(), "standby".to_owned());
        let west = Region { name, state, nodes: 1, running: 1, ..Region::default() };
        let check = |lag_millis| check_follows(&Region { lag_millis, ..west.clone() }).map_err(|it| it.to_string());
        assert_eq!(check(Some(5_000)), Ok(()));
        for (lag, cause) in [(Some(7_000), "7.0 s behind"), (None, "not caught up")] {
            let why = check(lag).unwrap_err();
            assert!(why.contains("the region west lags") && why.contains(cause), "{why}");
        }
    }
}
