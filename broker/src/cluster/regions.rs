//! The active region, which operators choose, and the state of all regions.
//!
//! Each node of a standby region asks the leaders four times a second for their read index. Once its replica has
//! reached that index, it has everything that was acknowledged before the request. The node shares these moments by
//! gossip, with the present time of the same clock. So the lag needs no comparison of two clocks.

use super::shared_settings::{AgreeError, SharedSettings, now_millis};
use super::status::Status;
use base_kv::RangeSpec;
use base_kv_api::RangeClient;
use base_kv_api::balance::{Landscape, Liveness, NodeView, REGION, RegionState, ReplicaView};
use base_kv_balance::RangeHealth;
use base_types::NodeId;
use futures_util::future::join_all;
use management::Condition;
use management::model::{Alarm, Region, Regions};
use management::words::{list, shell};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::debug;

/// Key of [`Active`] in the shared settings.
const ACTIVE: &str = "active";
/// Gossip key of the [`Progress`] of a standby node.
const PROGRESS: &str = "region-progress";
const ASK_EVERY: Duration = Duration::from_millis(250);
const SHARE_EVERY: Duration = Duration::from_secs(1);
/// Age from which on the time since the last report of a node counts as lag.
const OVERDUE: Duration = Duration::from_secs(3);
/// Lag that is a problem.
const LAG_MAX: Duration = Duration::from_secs(30);

/// The active region.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Active {
    pub(crate) name: String,
    /// A promotion has begun, and no node accepts clients until it is complete.
    pub(crate) is_promoting: bool,
    /// After a promotion: time before which nothing that was acknowledged is missing.
    pub(crate) complete_before_millis: Option<u64>,
    /// Lag or silence of a standby region at which the active one stops serving.
    pub(crate) max_lag_seconds: Option<u64>,
}

/// Report of a standby node. All times are those of its clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Progress {
    at: u64,
    /// Time before which each replica has everything that was acknowledged, by the id of the replica.
    complete_before: BTreeMap<String, u64>,
}

/// Choice of the active region, and the latest reports of the standby nodes.
pub(crate) struct ActiveRegion {
    pub(crate) settings: Arc<SharedSettings>,
    /// Each report with the time at which it has arrived.
    reports: Mutex<BTreeMap<NodeId, (Progress, Instant)>>,
    /// Version of the choice that began a promotion, and the time since which most promoted nodes have known it.
    known_since: Mutex<Option<((u64, NodeId), Instant)>>,
}

impl ActiveRegion {
    pub(super) fn new(settings: Arc<SharedSettings>) -> Self {
        Self { settings, reports: Mutex::default(), known_since: Mutex::default() }
    }

    pub(crate) fn get(&self) -> Option<Active> {
        serde_json::from_value(self.settings.get(ACTIVE).value).unwrap_or_default()
    }

    pub(crate) fn is_promoting(&self) -> bool {
        self.get().is_some_and(|active| active.is_promoting)
    }

    /// Returns the limit for the lag of the standby regions. A region that is being promoted has none.
    pub(crate) fn max_lag(&self) -> Option<Duration> {
        self.get().filter(|active| !active.is_promoting)?.max_lag_seconds.map(Duration::from_secs)
    }

    /// Returns the time since the latest change of the choice.
    pub(crate) fn age(&self) -> Duration {
        Duration::from_millis(now_millis().saturating_sub(self.settings.get(ACTIVE).version.0))
    }

    /// Records that most nodes of the active region know the present choice. Returns the time since the first record.
    pub(crate) fn known_for(&self) -> Duration {
        let (version, mut known) = (self.settings.get(ACTIVE).version, self.known_since.lock());
        known.take_if(|(known, _)| *known != version);
        known.get_or_insert((version, Instant::now())).1.elapsed()
    }

    /// Changes the active region on all live nodes.
    pub(crate) async fn set(&self, active: Option<Active>) -> Result<(), AgreeError> {
        self.settings.set(ACTIVE, serde_json::to_value(active).unwrap_or_default()).await
    }

    /// Returns the lag of a replica on a standby node in milliseconds, and the time before which it has everything.
    fn lag(&self, node: NodeId, replica: &ReplicaView) -> Option<(u64, u64)> {
        let reports = self.reports.lock();
        let (progress, arrived) = reports.get(&node)?;
        let complete_before = *progress.complete_before.get(&replica.replica.to_string())?;
        let silence = u64::try_from(arrived.elapsed().as_millis()).ok().filter(|_| arrived.elapsed() > OVERDUE);
        Some((progress.at.saturating_sub(complete_before) + silence.unwrap_or(0), complete_before))
    }
}

/// Measures the lag while this node is in a standby region, and collects the reports of all nodes, until `stop`.
pub(super) async fn measure_lag(status: Arc<Status>, stop: CancellationToken) {
    let own = Mutex::new(BTreeMap::new());
    let ask = async {
        loop {
            let next = sleep(ASK_EVERY);
            let is_standby = status.is_standby(status.cluster.me().node);
            let replicas = super::STORES.into_iter().filter(|_| is_standby);
            let replicas =
                replicas.flat_map(|store| status.host.replicas(store).into_iter().map(move |it| (store, it)));
            let present = join_all(replicas.map(async |(store, ReplicaView { range, replica, .. })| {
                let (began, client) = (now_millis(), status.host.client(RangeSpec { store, id: range.id }));
                // Without a replica, the client would only catch up with the leader's notices.
                if !client.is_remote() && client.linearize().await.is_ok() {
                    own.lock().insert(replica.to_string(), began);
                }
                replica.to_string()
            }))
            .await;
            own.lock().retain(|replica, _| present.contains(replica));
            next.await;
        }
    };
    let share = async {
        loop {
            sleep(SHARE_EVERY).await;
            let progress = Progress { at: now_millis(), complete_before: own.lock().clone() };
            if progress.complete_before.is_empty() {
                status.cluster.retract(PROGRESS);
            } else if let Err(error) =
                status.cluster.publish(PROGRESS, serde_json::to_vec(&progress).unwrap_or_default())
            {
                debug!(%error, "the other nodes don't learn how far this standby node is behind");
            }
            let (facts, mut reports) = (status.cluster.facts().borrow().clone(), status.active_region.reports.lock());
            let mut before = std::mem::take(&mut *reports);
            for shared in facts.iter() {
                let Some(now) = shared.get(PROGRESS).and_then(|it| serde_json::from_slice(it).ok()) else { continue };
                let known = before.remove(&shared.run().node).filter(|(known, _)| *known == now);
                reports.insert(shared.run().node, known.unwrap_or((now, Instant::now())));
            }
        }
    };
    stop.run_until_cancelled(async { tokio::join!(ask, share) }).await;
}

fn is_running(node: &NodeView) -> bool {
    node.liveness == Liveness::Alive
}

impl Status {
    /// Returns the state of the nodes if the cluster has an active region.
    fn with_regions(&self) -> Option<Landscape> {
        self.active_region.get().and(self.controls.first()).map(|control| control.landscape())
    }

    pub(crate) fn is_standby(&self, node: NodeId) -> bool {
        self.with_regions().is_some_and(|all| all.nodes.get(&node).is_some_and(|it| it.region == RegionState::Standby))
    }

    /// Returns the nodes of each region that is in this state, without evicted ones.
    pub(crate) fn nodes_of_regions(&self, state: RegionState) -> Vec<Vec<NodeId>> {
        let mut regions: BTreeMap<String, Vec<NodeId>> = BTreeMap::new();
        for (id, node) in self.with_regions().map(|all| all.nodes).unwrap_or_default() {
            let counts = node.region == state && !matches!(node.liveness, Liveness::Removed(_));
            if let Some(name) = node.region_name().filter(|_| counts) {
                regions.entry(name.to_owned()).or_default().push(id);
            }
        }
        regions.into_values().collect()
    }

    /// Returns how many standby nodes can fail before the limit for the lag stops the active region, if there is one.
    pub(crate) fn spare_standby_nodes(&self) -> Option<usize> {
        self.active_region.max_lag()?;
        let standbys = self.regions().regions.into_iter().filter(|it| it.state == RegionState::Standby.name());
        standbys.map(|it| usize::try_from(it.running.saturating_sub(it.nodes / 2 + 1)).unwrap_or(usize::MAX)).min()
    }

    /// Returns why the limit for the lag would stop the active region without `node` and the drained nodes.
    pub(crate) fn lacks_lease_without(&self, node: NodeId) -> Option<String> {
        let (limit, all) = (self.active_region.max_lag()?.as_secs(), self.with_regions()?);
        let own = self.nodes_of_regions(RegionState::Standby).into_iter().find(|nodes| nodes.contains(&node))?;
        let stays = |id: &&NodeId| **id != node && all.nodes.get(id).is_some_and(|it| is_running(it) && !it.draining);
        let name = all.nodes.get(&node).filter(|node| is_running(node))?.region_name()?;
        (own.iter().filter(stays).count() * 2 <= own.len()).then(|| {
            format!(
                "the active region refuses all clients once most nodes of {name} have been silent for {limit} s; start \
                 another node there, or run `hermod region max-lag off`"
            )
        })
    }

    /// Returns the lag of the region of this node in milliseconds, if it is a standby that has caught up.
    pub(crate) fn own_lag(&self) -> Option<u64> {
        let all = self.with_regions()?;
        let name = all.nodes.get(&all.me)?.region_name()?;
        self.regions().regions.into_iter().find(|region| region.name == name)?.lag_millis
    }

    /// Returns the running nodes that lack the label with their region, by their names.
    pub(crate) fn without_region(&self) -> Vec<String> {
        let nodes = self.controls.first().map(|control| control.landscape().nodes).unwrap_or_default();
        let lacking =
            nodes.into_iter().filter(|(_, node)| is_running(node) && node.known && node.region_name().is_none());
        lacking.map(|(node, _)| self.shown(node)).collect()
    }

    pub(crate) fn regions(&self) -> Regions {
        let stores: Vec<_> = self.controls.iter().map(|it| (it.landscape(), it.diagnosis().ranges)).collect();
        let nodes = stores.iter().take(1).flat_map(|(landscape, _)| landscape.nodes.values());
        let nodes = nodes.filter(|node| !matches!(node.liveness, Liveness::Removed(_)));
        let region = |name: &str| {
            let own: Vec<&NodeView> = nodes.clone().filter(|node| node.region_name() == Some(name)).collect();
            let state = own.first().map_or(RegionState::Active, |node| node.region);
            let (running, mut lags) = (own.iter().filter(|node| is_running(node)).count() as u64, Vec::new());
            let (name, nodes) = (name.to_owned(), own.len() as u64);
            let mut region = Region { name, state: state.name().to_owned(), nodes, running, ..Region::default() };
            for (landscape, RangeHealth { range, voters, .. }) in
                stores.iter().flat_map(|(all, of)| of.iter().map(move |it| (all, it)))
            {
                let there = own.iter().filter_map(|node| landscape.nodes.get(&node.run.node));
                region.votes_in_ranges +=
                    u64::from(there.clone().any(|node| voters.values().any(|home| *home == node.run.node)));
                let replicas = there.filter(|node| is_running(node)).filter_map(|node| {
                    Some((node.run.node, node.replicas.iter().find(|it| it.range == *range && !it.voters.is_empty())?))
                });
                if replicas.clone().next().is_none() {
                    region.missing_ranges.push(format!("{} {}", landscape.store, range.id));
                }
                lags.push(replicas.filter_map(|(node, replica)| self.active_region.lag(node, replica)).min());
            }
            let lags: Vec<(u64, u64)> = lags.into_iter().collect::<Option<_>>().unwrap_or_default();
            region.lag_millis = lags.iter().map(|(lag, _)| *lag).max().filter(|_| state == RegionState::Standby);
            region.complete_before_millis = region.lag_millis.and(lags.iter().map(|(_, before)| *before).min());
            region
        };
        let names: BTreeSet<&str> = nodes.clone().filter_map(NodeView::region_name).collect();
        let active = self.active_region.get();
        Regions {
            is_promoting: active.as_ref().is_some_and(|it| it.is_promoting),
            max_lag_seconds: active.as_ref().and_then(|it| it.max_lag_seconds),
            active: active.map(|it| it.name),
            regions: names.into_iter().map(region).collect(),
        }
    }

    /// Returns the regions if the cluster has an active one.
    pub(super) fn regions_in_use(&self) -> Vec<Region> {
        self.active_region.get().map(|_| self.regions().regions).unwrap_or_default()
    }

    pub(super) fn problems_of_regions(&self) -> Vec<Alarm> {
        let Some(Active { name, is_promoting, .. }) = self.active_region.get() else { return Vec::new() };
        let mut found = Vec::new();
        if is_promoting {
            let alarm =
                Condition::Promoting.because("it accepts no clients until its promotion is complete".to_owned());
            let to_do = format!("If `hermod region promote {}` has ended, repeat it", shell(&name));
            found.push(alarm.of(format!("region {name}")).remedies(vec![to_do]));
        }
        let lacking = self.without_region();
        if !lacking.is_empty() {
            let cause = format!("these nodes lack the label {REGION}, so they serve no clients: {}", list(&lacking));
            let to_do = format!("Set {REGION} in their clusterConfig.labels, and restart them");
            found.push(Condition::RegionMissing.because(cause).remedies(vec![to_do]));
        }
        let mut standbys = self.regions_in_use();
        standbys.retain(|region| region.state == RegionState::Standby.name());
        found.extend(self.active_region.max_lag().and_then(|limit| lacks_lease(&name, &standbys, limit)));
        for region in standbys {
            let cause = match region.lag_millis.map(Duration::from_millis) {
                _ if region.running == 0 => "none of its nodes answers, so it gets no new data".to_owned(),
                None => "it has not caught up with all ranges, so it can't take over without a loss".to_owned(),
                Some(lag) if lag > LAG_MAX => format!("it is more than {} s behind", LAG_MAX.as_secs()),
                Some(_) => continue,
            };
            found.push(Condition::StandbyBehind.because(cause).of(format!("region {}", region.name)));
        }
        found
    }
}

/// Returns the problem of an active region that the limit for the lag stops, now or soon. The region may know no
/// standby at all, after an eviction or after its own restart.
fn lacks_lease(active: &str, standbys: &[Region], limit: Duration) -> Option<Alarm> {
    let follows = |region: &&Region| {
        region.running * 2 > region.nodes && region.lag_millis.is_some_and(|lag| Duration::from_millis(lag) < limit)
    };
    let standby = match standbys {
        [] => "its standby region",
        _ => &standbys.iter().find(|region| !follows(region))?.name,
    };
    let cause = format!("it refuses all clients once {standby} has been silent or behind for {} s", limit.as_secs());
    let to_do = format!("If {standby} is not being promoted, `hermod region max-lag off` lets the cluster go on");
    Some(Condition::NoLease.because(cause).of(format!("region {active}")).remedies(vec![to_do]))
}
