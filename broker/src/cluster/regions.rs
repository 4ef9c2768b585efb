//! The active region, which operators choose, and the state of all regions. The crate `region-agent` has the logic.

mod released;

use super::alarms::alarms_of;
use super::shared_settings::SharedSettings;
use super::status::Status;
use base_kv_api::balance::{Landscape, Liveness, NodeView, REGION, RegionState, Role};
use base_region::{Gate, Member, Needs, Phase, Record, Roster};
use base_rpc::Mesh;
use base_types::NodeId;
use management::Condition;
use management::model::{Alarm, LastPromotion, Region, Regions};
use management::words::{list, shell};
use region_agent::{Agent, LAG_MAX};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Format of the Raft log from which on nodes have a region record.
const TERMS_FORMAT: u32 = 5;

/// The active region.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Active {
    pub(crate) name: String,
    /// A promotion has begun, and no node accepts clients until it is complete.
    pub(crate) is_promoting: bool,
    /// A promotion made this region the active one. Only the setting has this, and release 0.3.0 never sets it.
    pub(crate) was_promoted: bool,
    /// After a promotion: time before which nothing that was acknowledged is missing.
    pub(crate) complete_before_millis: Option<u64>,
    /// Lag or silence of a standby region at which the active one stops serving.
    pub(crate) max_lag_seconds: Option<u64>,
}

/// The choice of the active region: the region record, or the setting of release 0.3.0 until there is one.
pub(crate) struct ActiveRegion {
    pub(crate) agent: Arc<Agent>,
    pub(crate) released: released::Setting,
}

impl ActiveRegion {
    pub(super) fn new(agent: Arc<Agent>, settings: Arc<SharedSettings>) -> Self {
        Self { agent, released: released::Setting::new(settings) }
    }

    pub(crate) fn has_record(&self) -> bool {
        self.agent.with_record(Record::is_in_use)
    }

    pub(crate) fn get(&self) -> Option<Active> {
        if !self.has_record() {
            return self.released.get();
        }
        self.agent.with_record(|record| {
            Some(Active {
                name: record.plan.active.clone()?,
                is_promoting: record.promoting().is_some(),
                complete_before_millis: record.promotion.as_ref().and_then(|it| it.copy.complete_before),
                max_lag_seconds: record.limit(),
                ..Active::default()
            })
        })
    }

    pub(crate) fn is_promoting(&self) -> bool {
        self.get().is_some_and(|active| active.is_promoting)
    }

    /// Returns whether a node is in the roster, or has a source of the promotion in progress.
    pub(super) fn knows(&self, node: NodeId) -> bool {
        self.agent.with_record(|record| {
            let mut sources = record.promoting().into_iter().flat_map(|promotion| &promotion.copy.sources);
            record.plan.roster.contains_key(&Member(node.0)) || sources.any(|source| source.node.0 == node.0)
        })
    }

    /// Returns whether a promotion has frozen the replicas of this node.
    pub(crate) fn is_frozen(&self) -> bool {
        self.agent.gate() == Gate::Closed
    }

    /// Returns whether a switch is moving the voters, so that either side may be promoted.
    pub(crate) fn is_switching(&self) -> bool {
        self.agent.with_record(|record| record.plan.phase == Phase::Moving)
    }

    /// Returns the limit for the lag of the standby regions. A region that is being promoted has none.
    pub(crate) fn max_lag(&self) -> Option<Duration> {
        self.get().filter(|active| !active.is_promoting)?.max_lag_seconds.map(Duration::from_secs)
    }
}

fn is_running(node: &NodeView) -> bool {
    node.liveness == Liveness::Alive
}

fn is_member(node: &NodeView) -> bool {
    !matches!(node.liveness, Liveness::Removed(_))
}

impl Status {
    /// Returns whether all nodes can store a region record.
    pub(crate) fn has_terms(&self) -> bool {
        self.host.log_format().writes() >= TERMS_FORMAT
    }

    /// Returns the region of each node that gossip knows, for the first plan.
    pub(crate) fn roster(&self) -> Roster {
        let nodes = self.controls.first().map(|control| control.landscape().nodes).unwrap_or_default();
        let members = nodes.values().filter(|node| is_member(node));
        members.filter_map(|node| Some((Member(node.run.node.0), node.region_name()?.to_owned()))).collect()
    }

    /// Returns whether a node is in another region, and may be cut off instead of down.
    pub(super) async fn may_be_cut_off(&self, node: NodeId) -> bool {
        let is_far = |all: Landscape| {
            let region = |node| all.nodes.get(&node).and_then(NodeView::region_name);
            region(node).is_some() && region(node) != region(all.me)
        };
        self.active_region.has_record()
            && self.with_regions().is_some_and(is_far)
            && !self.active_region.agent.reaches(node).await
    }

    /// Returns the state of the nodes if the cluster has an active region.
    fn with_regions(&self) -> Option<Landscape> {
        self.active_region.get().and(self.controls.first()).map(|control| control.landscape())
    }

    /// Returns whether a range was recovered in a standby region. Only a promotion can make that region the active one,
    /// because the old region's history would replace the recovered one after a switch.
    pub(crate) fn has_fork(&self) -> bool {
        self.controls.iter().map(|control| control.landscape()).any(|all| {
            let replicas = all.nodes.values().filter(|node| is_running(node)).flat_map(|node| &node.replicas);
            replicas.filter(|it| it.role == Role::Leader).any(|it| self.active_region.agent.is_forked(&all, it))
        })
    }

    pub(crate) fn is_standby(&self, node: NodeId) -> bool {
        self.with_regions().is_some_and(|all| all.nodes.get(&node).is_some_and(|it| it.region == RegionState::Standby))
    }

    /// Returns the nodes of each region that is in this state, without evicted ones.
    pub(crate) fn nodes_of_regions(&self, state: RegionState) -> Vec<Vec<NodeId>> {
        let mut regions: BTreeMap<String, Vec<NodeId>> = BTreeMap::new();
        for (id, node) in self.with_regions().map(|all| all.nodes).unwrap_or_default() {
            let counts = node.region == state && is_member(&node);
            if let Some(name) = node.region_name().filter(|_| counts) {
                regions.entry(name.to_owned()).or_default().push(id);
            }
        }
        regions.into_values().collect()
    }

    /// Returns the record by which leases are granted. The setting of release 0.3.0 needs the same quorums, among the
    /// nodes that gossip knows.
    fn lease_record(&self) -> Record {
        let mut record = self.active_region.agent.with_record(Record::clone);
        if !record.is_in_use() {
            (record.plan.active, record.plan.roster) = (self.active_region.get().map(|it| it.name), self.roster());
        }
        record
    }

    /// Returns whether a member runs and responds to calls, by which it grants leases.
    fn grants_leases(&self, all: &Landscape, Member(id): Member) -> bool {
        all.nodes.get(&NodeId(id)).is_some_and(is_running) && !self.rpc.is_unreachable(NodeId(id))
    }

    /// Returns how many nodes can fail before the limit for the lag stops the active region, if there is one.
    pub(crate) fn spare_lease_nodes(&self) -> Option<usize> {
        let (all, record) = (self.active_region.max_lag().and_then(|_| self.with_regions())?, self.lease_record());
        let runs = |member| self.grants_leases(&all, member);
        let regions = record.plan.roster.values().filter(|region| may_lack_lease(&record, region));
        regions.map(|region| record.spare_members(region, runs).unwrap_or(0)).min()
    }

    /// Returns why the limit for the lag would stop the active region without `node` and the drained nodes.
    pub(crate) fn lacks_lease_without(&self, node: NodeId) -> Option<String> {
        let (limit, all) = (self.active_region.max_lag()?.as_secs(), self.with_regions()?);
        let (name, record) =
            (all.nodes.get(&node).filter(|node| is_running(node))?.region_name()?, self.lease_record());
        let stays = |member: Member| {
            let is_draining = all.nodes.get(&NodeId(member.0)).is_some_and(|it| it.draining);
            member.0 != node.0 && !is_draining && self.grants_leases(&all, member)
        };
        if may_lack_lease(&record, name) && record.spare_members(name, stays).is_none() {
            // New nodes count only once all members have stored the new roster.
            let to_do = match record.plan.is_joint() {
                true => "start or evict the nodes that are down in any region",
                false => "start another node there",
            };
            let nodes = if record.lease_needs(name) == Needs::Majority { "most nodes" } else { "the earlier nodes" };
            return Some(format!(
                "the active region refuses all clients once {nodes} of {name} have been silent for {limit} s; {to_do}, \
                 or run `hermod region max-lag off`"
            ));
        }
        // The limit applies to every other region that has joined, even if it votes because of `spreadVotersOver`.
        if record.plan.active.as_deref() == Some(name) || record.plan.members_of(name).next().is_none() {
            return None;
        }
        let lack = self.lack_of_copy_without(node, name, limit)?;
        Some(format!(
            "the active region refuses all clients once {name} has {lack} for {limit} s; start its stopped nodes and undo \
             their drains, or run `hermod region max-lag off`"
        ))
    }

    /// Returns what the copy of a region lacks without `node` and the drained nodes, but has with `node`.
    fn lack_of_copy_without(&self, node: NodeId, region: &str, limit_secs: u64) -> Option<String> {
        let copy = |stops: bool| {
            let mut stores: Vec<_> = self.controls.iter().map(|control| control.landscape()).collect();
            for store in &mut stores {
                store.nodes.retain(|id, it| if *id == node { !stops } else { !it.draining });
            }
            self.active_region.agent.copy_in(region, &stores)
        };
        let follows = |lag_millis: Option<u64>| lag_millis.is_some_and(|lag| lag < limit_secs * 1000);
        match (copy(false), copy(true)) {
            (with, Err(missing)) => {
                let anyway = with.err().unwrap_or_default();
                let (store, range) = missing.into_iter().find(|range| !anyway.contains(range))?;
                Some(format!("had no replica of range {range} of store {store}"))
            }
            (Ok(with), Ok(without)) if follows(with.lag_millis) && !follows(without.lag_millis) => {
                Some("been behind, as its other nodes are,".to_owned())
            }
            (_, Ok(_)) => None,
        }
    }

    /// Returns why a promotion in progress may need `node`: for its replicas, or for the quorum that ends the leases.
    pub(crate) fn delays_promotion_without(&self, node: NodeId) -> Option<String> {
        let (name, all) = (self.active_region.get().filter(|it| it.is_promoting)?.name, self.with_regions()?);
        let is_needed = all.nodes.get(&node).is_some_and(|it| is_running(it) && it.region_name() == Some(&*name));
        is_needed.then(|| format!("the promotion of {name} may never complete; wait until it has"))
    }

    /// Returns the lag of the region of this node in milliseconds, if it is a standby that has caught up.
    pub(crate) fn own_lag(&self) -> Option<u64> {
        let name = self.own_region()?;
        self.regions().regions.into_iter().find(|region| region.name == name)?.lag_millis
    }

    /// Returns the region of this node, if the cluster has an active one.
    fn own_region(&self) -> Option<String> {
        let all = self.with_regions()?;
        Some(all.nodes.get(&all.me)?.region_name()?.to_owned())
    }

    /// Returns the running nodes that lack the label with their region, by their names.
    pub(crate) fn without_region(&self) -> Vec<String> {
        let nodes = self.controls.first().map(|control| control.landscape().nodes).unwrap_or_default();
        let lacking =
            nodes.into_iter().filter(|(_, node)| is_running(node) && node.known && node.region_name().is_none());
        lacking.map(|(node, _)| self.shown(node)).collect()
    }

    /// Returns whether `spreadVotersOver=region` lets all regions vote, or `None` if the stores differ.
    pub(crate) fn spreads_over_regions(&self) -> Option<bool> {
        let mut spreads = self.controls.iter().map(|control| control.landscape().spread_label() == Some(REGION));
        spreads.next().filter(|first| spreads.all(|other| other == *first))
    }

    /// Returns the value of a label for each node of a region that runs and is not drained.
    pub(crate) fn labels_in(&self, region: &str, label: &str) -> Vec<Option<String>> {
        self.running_in(region).filter(|node| !node.draining).map(|mut node| node.labels.remove(label)).collect()
    }

    /// Returns whether each running node of a region is drained or being stopped.
    pub(crate) fn is_drained(&self, region: &str) -> bool {
        self.running_in(region).all(|node| node.draining)
    }

    /// Returns whether too few nodes of a region have disk space to form a quorum. Drained nodes don't count.
    pub(crate) fn is_out_of_space(&self, region: &str) -> bool {
        let facts = self.cluster.facts().borrow().clone();
        let refuses = |alarm: &Alarm| matches!(alarm.condition(), Condition::DiskFull | Condition::DiskRefusing);
        let serving = self.running_in(region).filter(|node| !node.draining);
        let (full, free): (Vec<_>, Vec<_>) =
            serving.partition(|node| alarms_of(node.run.node, &facts).iter().any(refuses));
        full.len() >= free.len()
    }

    fn running_in(&self, region: &str) -> impl Iterator<Item = NodeView> {
        let nodes = self.controls.first().map(|control| control.landscape().nodes).unwrap_or_default();
        nodes.into_values().filter(move |node| is_running(node) && node.region_name() == Some(region))
    }

    pub(crate) fn regions(&self) -> Regions {
        let (agent, active) = (&self.active_region.agent, self.active_region.get());
        let stores: Vec<Landscape> = self.controls.iter().map(|control| control.landscape()).collect();
        // The new ranges of sessions that are being spread count too, because the move can end at any moment.
        let all = self.controls.iter().zip(&stores).flat_map(|(control, store)| control.diagnosis_of(store).ranges);
        let ranges: Vec<_> = all.collect();
        let known = stores.first().map(|landscape| &landscape.nodes);
        let view = |node: &Member| known.and_then(|nodes| nodes.get(&NodeId(node.0)));
        // The roster has the nodes that have been down ever since this one started.
        let mut members = agent.with_record(|record| record.plan.roster.clone());
        members.retain(|member, _| view(member).is_none_or(is_member));
        members.extend(self.roster());
        let region = |name: &String| {
            let own: Vec<Member> = members.iter().filter(|(_, of)| *of == name).map(|(member, _)| *member).collect();
            let unmet = if active.as_ref().is_none_or(|it| it.name == *name) {
                RegionState::Active
            } else {
                RegionState::Standby
            };
            let state = own.iter().find_map(view).map_or(unmet, |node| node.region);
            let votes = ranges.iter().filter(|range| range.voters.values().any(|home| own.contains(&Member(home.0))));
            let copy = agent.copy_in(name, &stores);
            let missing = copy.as_ref().err().into_iter().flatten();
            let copy = copy.as_ref().ok().filter(|_| state != RegionState::Active);
            Region {
                name: name.clone(),
                state: state.name().to_owned(),
                nodes: own.len() as u64,
                running: own.iter().filter_map(view).filter(|node| is_running(node)).count() as u64,
                votes_in_ranges: votes.count() as u64,
                missing_ranges: missing.map(|(store, id)| format!("{store} {id}")).collect(),
                lag_millis: copy.and_then(|copy| copy.lag_millis),
                complete_before_millis: copy.and_then(|copy| copy.complete_before_millis),
            }
        };
        let last_promotion = agent.with_record(|record| {
            let promotion = record.promotion.as_ref()?;
            let (region, complete_before_millis) = (promotion.region.clone(), promotion.copy.complete_before);
            Some(LastPromotion { region, term: record.term.number, complete_before_millis })
        });
        Regions {
            regions: members.values().collect::<BTreeSet<_>>().into_iter().map(region).collect(),
            is_promoting: active.as_ref().is_some_and(|it| it.is_promoting),
            max_lag_seconds: active.as_ref().and_then(|it| it.max_lag_seconds),
            active: active.map(|it| it.name),
            last_promotion,
            ..Regions::default()
        }
    }

    /// Returns the problem of a promotion in progress.
    pub(super) fn promotion(&self) -> Option<Alarm> {
        let Active { name, is_promoting, .. } = self.active_region.get()?;
        let to_do = match self.active_region.has_record() {
            true if self.running_in(&name).next().is_none() => format!(
                "No node of {name} answers. Start them. If they are gone for good, run `hermod region promote {}`",
                shell(&self.own_region().unwrap_or_else(|| "REGION".to_owned()))
            ),
            true => format!("It completes by itself. `hermod region promote {}` shows what it waits for", shell(&name)),
            false => format!("If `hermod region promote {}` has ended, repeat it", shell(&name)),
        };
        let alarm = Condition::Promoting.because("it accepts no clients until its promotion is complete".to_owned());
        (is_promoting || self.active_region.is_frozen())
            .then(|| alarm.of(format!("region {name}")).remedies(vec![to_do]))
    }

    /// Returns a problem if all running nodes are in standby regions.
    pub(super) fn only_standby_runs(&self) -> Option<Alarm> {
        let (active, all) = (self.active_region.get()?.name, self.with_regions()?);
        let command = if self.has_fork() { "promote" } else { "switch" };
        let command = format!("hermod region {command} {}", shell(all.nodes.get(&all.me)?.region_name()?));
        all.nodes.values().filter(|node| is_running(node)).all(|node| node.region == RegionState::Standby).then(|| {
            let cause = "no node accepts clients, because only standby nodes run".to_owned();
            Condition::NoNodeAccepts
                .because(cause)
                .remedies(vec![format!("Start the nodes of {active}, or run `{command}`")])
        })
    }

    /// Returns whether too few nodes of the active region run to grant leases. It needs a majority until all members
    /// have stored the end of a switch or promotion, and one of its earlier nodes until they have stored a new roster.
    pub(crate) fn lacks_own_quorum(&self, active: &str) -> bool {
        let nodes = self.with_regions().map(|all| all.nodes).unwrap_or_default();
        let runs = |member: Member| nodes.get(&NodeId(member.0)).filter(|node| is_running(node)).map(drop);
        self.active_region.agent.with_record(|record| {
            let granted = |member| runs(member).or(record.plan.members_of(active).all(|it| it != member).then_some(()));
            // A region without any running node has other alarms.
            let has_new_nodes = record.plan.members_of(active).any(|member| runs(member).is_some());
            record.lease(granted) == Err(Some(active))
                && (record.lease_needs(active) == Needs::Majority || has_new_nodes)
        })
    }

    /// Returns the active region if the limit for the lag would stop the cluster after a switch, because that region
    /// then grants leases only with most of its nodes.
    pub(crate) fn unfit_as_standby(&self) -> Option<String> {
        let (all, mut record) = (self.active_region.max_lag().and(self.with_regions())?, self.lease_record());
        record.plan.phase = Phase::Moving;
        let active = record.plan.active.clone()?;
        record.spare_members(&active, |member| self.grants_leases(&all, member)).is_none().then_some(active)
    }

    fn lacks_own_lease(&self, active: &str) -> Option<Alarm> {
        let limit = self.active_region.max_lag().filter(|_| self.lacks_own_quorum(active))?.as_secs();
        let cause = format!("it refuses all clients once most of its own nodes have been silent for {limit} s");
        let to_do = "Start them, or run `hermod evict` for those that are gone for good".to_owned();
        Some(Condition::NoLease.because(cause).of(format!("region {active}")).remedies(vec![to_do]))
    }

    fn lacks_lease_of_others(&self, regions: &[Region]) -> Option<Alarm> {
        let (limit, nodes) = (self.active_region.max_lag()?, self.with_regions()?.nodes);
        let mut running = self.roster();
        running.retain(|member, _| nodes.get(&NodeId(member.0)).is_some_and(is_running));
        lacks_lease(&self.lease_record(), &running, regions, limit)
    }

    /// Returns the regions if the cluster has an active one.
    pub(super) fn regions_in_use(&self) -> Vec<Region> {
        self.active_region.get().map(|_| self.regions().regions).unwrap_or_default()
    }

    pub(super) fn problems_of_regions(&self) -> Vec<Alarm> {
        let Some(Active { name, .. }) = self.active_region.get() else { return Vec::new() };
        let mut found: Vec<Alarm> = self.promotion().into_iter().chain(self.lacks_own_lease(&name)).collect();
        let lacking = self.without_region();
        if !lacking.is_empty() {
            let cause = format!("these nodes lack the label {REGION}, so they serve no clients: {}", list(&lacking));
            let to_do = format!("Set {REGION} in their clusterConfig.labels, and restart them");
            found.push(Condition::RegionMissing.because(cause).remedies(vec![to_do]));
        }
        let regions = self.regions_in_use();
        found.extend(self.lacks_lease_of_others(&regions));
        for region in regions.iter().filter(|region| region.state == RegionState::Standby.name()) {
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

/// Returns whether a region can fail to grant leases although some of its nodes run.
fn may_lack_lease(record: &Record, region: &str) -> bool {
    record.lease_needs(region) == Needs::Majority || record.plan.is_joint()
}

/// Returns the problem of an active region that the lag limit stops, now or soon, because of another region. The rule
/// that grants the leases decides, so a voting region counts like a standby. An eviction may leave no other region.
fn lacks_lease(record: &Record, running: &Roster, regions: &[Region], limit: Duration) -> Option<Alarm> {
    let active = record.plan.active.as_deref()?;
    let follows = |member: Member| {
        let region = regions.iter().find(|region| running.get(&member) == Some(&region.name));
        region.and_then(|region| region.lag_millis).is_some_and(|lag| Duration::from_millis(lag) < limit)
    };
    let grants =
        |member: Member| (follows(member) || record.plan.members_of(active).any(|it| it == member)).then_some(());
    let standby = record.lease(grants).err()?.unwrap_or("its standby region");
    let cause = format!("it refuses all clients once {standby} has been silent or behind for {} s", limit.as_secs());
    Some(Condition::NoLease.because(cause).of(format!("region {active}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn roster(nodes: &[u64]) -> Roster {
        nodes.iter().map(|node| (Member(*node), if *node == 1 { "east" } else { "west" }.to_owned())).collect()
    }

    /// Returns the cause of the alarm for a limit of 10 s. Node 1 is in the active region, and the others are in west.
    fn cause(members: &[u64], running: &[u64], state: RegionState, lag_millis: Option<u64>) -> Option<String> {
        let mut record = Record::default();
        (record.plan.active, record.plan.roster) = (Some("east".to_owned()), roster(members));
        let west = Region { name: "west".to_owned(), state: state.name().to_owned(), lag_millis, ..Region::default() };
        lacks_lease(&record, &roster(running), &[west], Duration::from_secs(10)).map(|alarm| alarm.cause)
    }

    #[test]
    fn the_lag_limit_raises_an_alarm_only_while_another_region_grants_no_lease() {
        let all = [1, 2, 3, 4];
        let stops = |name: &str| Some(format!("it refuses all clients once {name} has been silent or behind for 10 s"));
        for state in [RegionState::Standby, RegionState::Voting] {
            assert_eq!(cause(&all, &all, state, Some(300)), None, "{state:?}");
            assert_eq!(cause(&all, &[2, 3], state, Some(9_999)), None, "{state:?}");
            assert_eq!(cause(&all, &[1, 2], state, Some(300)), stops("west"), "{state:?}");
            assert_eq!(cause(&all, &all, state, Some(10_000)), stops("west"), "{state:?}");
            assert_eq!(cause(&all, &all, state, None), stops("west"), "{state:?}");
            assert_eq!(cause(&[1], &[1], state, None), stops("its standby region"), "{state:?}");
        }
    }
}
