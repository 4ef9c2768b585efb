//! Gives the broker's balancing loop the state of a simulated cluster.

use crate::disk::NodeDisk;
use crate::node::SESSIONS;
use crate::regions::Regions;
use crate::scenario::Mode;
use crate::world::World;
use base_cluster::{Cluster, Joined, MemberState};
use base_kv::Host;
use base_kv_api::balance::{self, Command, Landscape, Liveness, NodeView, REGION};
use base_kv_api::recovery::RecoveryReport;
use base_kv_api::{Met, OtherLineage};
use base_kv_balance::{BalancerError, BalancerSpec, Controller, Registry, StoreSetup, other_lineage};
use base_region::Term;
use base_types::NodeId;
use base_types::wire::Reader;
use hermod_data_path::balancing::{Balancing, SURVEY_EVERY, Setting};
use inbox_store::Division;
use region_agent::Agent;
use serde_json::json;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Seconds after which the replicas of a dead node are replaced. The value is small because a simulation is short.
const REPLACE_DEAD_AFTER_SECS: u64 = 4;
/// Interval at which a node shares the state of its replicas if only their log indexes change, as in the broker.
const INDEXES_EVERY: Duration = Duration::from_secs(1);
const MEET_EVERY: Duration = Duration::from_millis(500);
/// Time after its start within which a node finds all live nodes by gossip. Nodes that it knew before the restart and
/// has not found by then count as dead.
const MEETING: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(crate) struct Policy {
    pub(crate) store: &'static str,
    pub(crate) host: Arc<Host>,
    pub(crate) cluster: Cluster,
    pub(crate) balancing: Rc<Balancing>,
    pub(crate) agent: Option<Arc<Agent>>,
    pub(crate) world: Rc<World>,
    /// Index of the node.
    pub(crate) index: usize,
    /// Number of the balancers' last decision that was traced.
    pub(crate) traced: Rc<Cell<u64>>,
}

pub(crate) fn controller(world: &World, store: &str) -> Result<Controller, BalancerError> {
    let scenario = world.scenario.as_ref();
    let after = scenario.map_or(REPLACE_DEAD_AFTER_SECS, |scenario| scenario.replace_dead_after_secs);
    let mut specs = vec![
        BalancerSpec { name: "ReplicaCntBalancer".into(), options: json!({ "replaceDeadAfterSec": after }) },
        BalancerSpec::named("RangeLeaderBalancer"),
    ];
    if let Some((scenario, mode)) = scenario.and_then(|scenario| Some((scenario, scenario.recovery?))) {
        let mode = if mode == Mode::Safe { "safe" } else { "lossy" };
        let options = json!({
            "mode": mode,
            "timeoutMillis": scenario.recovery_timeout_secs * 1_000,
            "timeoutAfterStartMillis": scenario.recovery_timeout_after_start_secs * 1_000,
        });
        specs.push(BalancerSpec { name: "RecoveryBalancer".into(), options });
    }
    let mut setup = StoreSetup { voters: world.voters(), ..StoreSetup::default() };
    if world.growth.is_some() && store == SESSIONS {
        setup.parts = Division::Spread.ranges().collect();
        specs.push(BalancerSpec::named("RangeSplitBalancer"));
    }
    Registry::standard().build(&specs, &setup)
}

/// Joins the two Raft groups that separate halves of the cluster created for the same store, as the broker does.
pub(crate) async fn meet(stores: Vec<Policy>) {
    let found = |store: &Policy| -> Option<OtherLineage> { other_lineage(&store.landscape()) };
    loop {
        sleep(MEET_EVERY).await;
        let Some((store, other)) = stores.iter().find_map(|store| Some((store, found(store)?))) else { continue };
        let met = store.host.meet(&other).await;
        if !matches!(met, Ok(Met::GoesOn)) {
            store.world.trace(format_args!(
                "node {} found a separately created Raft group {other:?}: {met:?}",
                store.cluster.me().node
            ));
        }
    }
}

impl Setting for Policy {
    fn observe(&self) -> Option<Landscape> {
        Some(self.landscape()).filter(|landscape| self.agent.as_ref().is_none_or(|it| !it.holds_balancers(landscape)))
    }

    async fn woken(&self) {
        std::future::pending().await
    }

    fn objection(&self, _: &Command) -> Option<String> {
        None
    }

    fn recovered(&self, report: RecoveryReport) {
        self.world.recovered(self.store, report, false);
    }

    fn decided(&self) {
        let controller = self.balancing.controller.lock();
        for record in controller.decisions().filter(|record| record.number > self.traced.get()) {
            self.world.trace(format_args!("store {}, node {}: {record}", self.store, self.cluster.me().node));
            self.traced.set(record.number);
        }
    }
}

impl Policy {
    /// Returns the gossip key under which a node shares the state of its replicas.
    fn key(&self) -> String {
        format!("replicas/{}", self.store)
    }

    /// Runs the balancers until the node stops.
    pub(crate) async fn run(self) {
        let survey = async {
            loop {
                sleep(SURVEY_EVERY).await;
                let survey = |range| self.host.survey(self.store, range);
                self.balancing.survey_lost_ranges(self.landscape(), self.world.voters(), survey).await;
            }
        };
        tokio::join!(self.balancing.run(&self.cluster, &self), survey);
    }

    /// Shares the state of this node's replicas by gossip, until the node stops. The node shares only the number under
    /// which the simulation stores this state. A real node shares the state itself.
    pub(crate) async fn keep_publishing(self) {
        let (key, mut changes) = (self.key(), self.host.changes());
        loop {
            let (term, views) = (self.host.term(), self.host.replicas(self.store));
            if let Some(ticket) = self.world.put_views(self.cluster.me(), self.store, views)
                && let Err(error) =
                    self.cluster.publish(&key, [ticket, term.number, term.id].map(u64::to_be_bytes).concat())
            {
                self.world.trace(format_args!("can't share the state of the replicas by gossip: {error}"));
            }
            tokio::select! {
                _ = changes.changed() => {}
                () = sleep(INDEXES_EVERY) => {}
            }
        }
    }

    /// Returns the state of all nodes and replicas of the store, as this node knows it.
    pub(crate) fn landscape(&self) -> Landscape {
        let (key, start) = (self.key(), self.balancing.start);
        let (members, facts) = (self.cluster.members().borrow().clone(), self.cluster.facts().borrow().clone());
        let now = Instant::now();
        let shared = |node: &NodeId| {
            let mut r = Reader::new(facts.get(*node, &key)?.clone());
            Some((r.u64().ok()?, Term { number: r.u64().unwrap_or(0), id: r.u64().unwrap_or(0) }))
        };
        let view = |(id, member): (&NodeId, &base_cluster::Member)| {
            let ago = |since: Instant| now.saturating_duration_since(since);
            let liveness = match member.state {
                MemberState::Alive | MemberState::Suspect => Liveness::Alive,
                MemberState::Dead(since) => Liveness::Dead(ago(since)),
                MemberState::Left(since) => Liveness::Left(ago(since)),
            };
            let told = if *id == members.me {
                Some(self.host.replicas(self.store))
            } else {
                shared(id).and_then(|(ticket, _)| self.world.views(ticket))
            };
            let (known, replicas) = (told.is_some(), told.unwrap_or_default());
            (*id, NodeView { liveness, known, replicas, ..NodeView::unknown(member.run) })
        };
        let mut nodes: BTreeMap<_, _> = members.nodes.iter().map(view).collect();
        let mut known = self.world.disks[self.index].known.borrow_mut();
        let others = members.nodes.iter().filter(|(id, _)| **id != members.me);
        known.extend(others.map(|(id, member)| (*id, (member.run, matches!(member.state, MemberState::Left(_))))));
        let since = now.saturating_duration_since(start);
        for (id, (run, stopped)) in known.iter().filter(|(_, (_, stopped))| *stopped || since > MEETING) {
            let liveness = if *stopped { Liveness::Left(since) } else { Liveness::Dead(since) };
            nodes.entry(*id).or_insert_with(|| NodeView { liveness, ..NodeView::unknown(*run) });
        }
        // As in the broker, a dead node counts as replaced while another one answers at its address.
        let live = members.nodes.iter().filter(|(_, member)| member.state.is_live());
        let taken: Vec<_> = live.map(|(id, _)| NodeDisk::place_of(*id)).collect();
        for (_, node) in nodes.iter_mut().filter(|(id, _)| taken.contains(&NodeDisk::place_of(**id))) {
            if let Liveness::Dead(since) | Liveness::Left(since) = node.liveness {
                node.liveness = Liveness::Removed(since);
            }
        }
        let surveys = self.balancing.recent_surveys();
        let joined = match *self.cluster.joined().borrow() {
            Joined::Alone => balance::Joined::Alone,
            Joined::Majority => balance::Joined::Majority,
            Joined::Looking { since } => balance::Joined::Looking { since: since.saturating_duration_since(start) },
        };
        let other_leaders = BTreeMap::new();
        let mut landscape = Landscape {
            me: members.me,
            store: self.store.to_owned(),
            nodes,
            joined,
            missing_seeds: 0,
            other_leaders,
            surveys,
        };
        if let Some(agent) = &self.agent {
            for (id, node) in &mut landscape.nodes {
                node.labels.insert(REGION.to_owned(), Regions::name_of(NodeDisk::place_of(*id)).to_owned());
            }
            // East is active from the start, so that no node of west gets a vote.
            landscape.set_active_region("east");
            agent.amend(&mut landscape, |node| shared(&node).map(|(_, term)| term).unwrap_or_default());
        }
        self.host.hide_discarded(&mut landscape);
        landscape
    }
}
