//! Chooses the active region: by a switch while both regions work, or by a promotion after the active one is lost.

mod promotion;
mod released;

use super::Nodes;
use crate::cluster::{Active, STORES, Status, is_available};
use crate::services::errors::not_agreed;
use crate::services::standby::{self, Site};
use base_kv_api::balance::{REGION, RegionState};
use base_region::Change;
use hermod_data_path::tenants::groups::{self, Groups};
use management::AskError;
use management::model::{Region, Regions};
use management::words::{list, shell};
use std::ops::RangeInclusive;

/// Format of the Raft log from which on nodes know regions.
const REGIONS_FORMAT: u32 = 4;
/// Maximum lag of a region that can become active by a switch. Clients would wait for as long.
const SWITCH_LAG_MILLIS: u64 = 5_000;
/// Possible limits for the lag, in seconds. With a lower one, an election or a restart would stop the cluster.
const MAX_LAGS: RangeInclusive<u64> = 10..=3600;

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
fn check_replicas(name: &str, missing_ranges: &[String], to_do: &str) -> Result<(), AskError> {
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
        all.extend(diagnosis.ranges.is_empty().then(|| format!("{} 0", control.store())));
    }
    all
}

/// Returns whether the cluster has nodes of release 0.3.0, or has not committed the setting of that release yet.
fn uses_setting(status: &Status) -> bool {
    let region = &status.active_region;
    !region.has_record() && (!status.has_terms() || region.released.get().is_some())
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

    fn site<'a>(&'a self, status: &'a Status) -> Site<'a> {
        Site { node: &self.node, status, tables: &self.metadata.store }
    }

    async fn change_plan(&self, status: &Status, change: Change) -> Result<(), AskError> {
        let changed = status.active_region.agent.change(&self.site(status), change).await;
        standby::apply(&self.node, status);
        changed.map_err(|error| AskError::Failed(error.to_string()))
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
        let lost = unavailable(status);
        if !lost.is_empty() {
            return Err(AskError::conflict(format!(
                "a switch needs a majority in all ranges, and these have none: {}. If the active region is gone, use \
                 `hermod region promote`",
                list(&lost)
            )));
        }
        // Without a quorum, this node may have missed a switch.
        if regions.active == name {
            return Ok(regions);
        }
        if status.has_fork() {
            let why = "a range was recovered in a standby region, and the old region could undo that; use `hermod region \
                       promote`";
            return Err(AskError::conflict(why));
        }
        if let Some(name) = &name {
            check_target(status, &self.node.tenants.groups.load(), find(&regions, name)?)?;
        }
        if uses_setting(status) {
            let active = |name| Active { name, max_lag_seconds: regions.max_lag_seconds, ..Active::default() };
            self.activate(status, name.map(active)).await.map_err(not_agreed)?;
        } else {
            let change = match name {
                None => Change::Off,
                Some(name) if regions.active.is_some() => Change::Switch(name),
                Some(active) => Change::Begin { active, limit: None, roster: status.roster() },
            };
            self.change_plan(status, change).await?;
        }
        Ok(status.regions())
    }

    /// Sets or removes the lag of a standby region at which the active one stops serving.
    pub(super) async fn limit_lag(&self, max_lag_seconds: Option<u64>) -> Result<Regions, AskError> {
        let status = self.with_regions()?;
        let why = "the cluster has no active region; `hermod region switch` chooses one";
        let active = status.active_region.get().ok_or_else(|| AskError::conflict(why))?;
        if let Some(seconds) = max_lag_seconds {
            if active.is_promoting {
                return Err(AskError::conflict(format!("the promotion of {} is not complete", active.name)));
            }
            check_limit(&status.regions(), seconds)?;
            if status.lacks_own_quorum(&active.name) {
                let why = "the limit would stop the cluster, because most nodes of the active region are down; start or evict them";
                return Err(AskError::conflict(why));
            }
        }
        let active = Active { max_lag_seconds, ..active };
        match (max_lag_seconds, uses_setting(status)) {
            (Some(seconds), false) => self.change_plan(status, Change::Limit(seconds)).await?,
            (None, false) => {
                let lifted = status.active_region.agent.lift_limit(&self.site(status)).await;
                standby::apply(&self.node, status);
                if !lifted.map_err(|error| AskError::Failed(error.to_string()))? {
                    let why = "the change is not committed: no other node has confirmed it. Repeat it if this node is \
                               lost before it reaches one";
                    return Ok(Regions { committed: Some(false), warning: Some(why.to_owned()), ..status.regions() });
                }
            }
            (Some(_), true) => self.activate(status, Some(active)).await.map_err(not_agreed)?,
            (None, true) => self.activate_despite_lost_nodes(status, active).await?,
        }
        Ok(status.regions())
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

/// Refuses a switch that would leave nodes without a region, or that would let the clients wait or refuse them.
fn check_target(status: &Status, groups: &Groups, target: &Region) -> Result<(), AskError> {
    let lacking = status.without_region();
    if !lacking.is_empty() {
        let why = format!("these nodes lack the label {REGION}: {}; set it in clusterConfig.labels", list(&lacking));
        return Err(AskError::conflict(why));
    }
    if status.is_drained(&target.name) {
        return Err(AskError::conflict(format!(
            "all running nodes of the region {} are drained or stopping; run `hermod drain NODE --undo` first",
            target.name
        )));
    }
    if status.is_out_of_space(&target.name) {
        return Err(AskError::conflict(format!(
            "at least half of the nodes of the region {} have a full disk and store no new messages; free disk space first",
            target.name
        )));
    }
    if let Some(active) = status.unfit_as_standby() {
        return Err(AskError::conflict(format!(
            "the lag limit would stop the cluster, because too many nodes of {active} are down; start or \
             evict them, or run `hermod region max-lag off`"
        )));
    }
    let why = "only some stores have spreadVotersOver=region, so the switch could never end; set it for all or none";
    let all_serve = status.spreads_over_regions().ok_or_else(|| AskError::conflict(why))?;
    if !all_serve && let Some(tenants) = groups.unserved_by(&status.labels_in(&target.name, groups::LABEL)) {
        let why =
            format!("no node of the region {} would accept the clients of {tenants}; start one first", target.name);
        return Err(AskError::conflict(why));
    }
    if target.state == RegionState::Standby.name() { check_follows(target) } else { Ok(()) }
}

/// Refuses a standby region that lacks replicas or lags.
fn check_follows(target: &Region) -> Result<(), AskError> {
    check_replicas(&target.name, &target.missing_ranges, "start its nodes, and wait until they have caught up")?;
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
