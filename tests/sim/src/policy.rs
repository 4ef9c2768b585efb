//! Runs the balancers of a store (policies that place its replicas) and carries out their commands, as the broker does.

use crate::disk::NodeDisk;
use crate::node::SESSIONS;
use crate::regions::Regions;
use crate::scenario::Mode;
use crate::world::World;
use base_cluster::{Cluster, Joined, MemberState};
use base_kv::{ExecuteError, Host};
use base_kv_api::balance::{self, Command, Decision, Landscape, Liveness, NodeView, REGION};
use base_kv_api::recovery::{Recovery, Survey};
use base_kv_api::{Met, OtherLineage};
use base_kv_balance::{
    BalancerError, BalancerSpec, Controller, ProblemKind, Registry, StoreSetup, diagnose, other_lineage,
};
use base_types::NodeId;
use hermod_data_path::sim::execute_for_sessions;
use inbox_store::{Division, InboxStore};
use serde_json::json;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const STEP: Duration = Duration::from_secs(30);
const LOOK_AGAIN: Duration = Duration::from_millis(500);
/// Seconds after which the replicas of a dead node are replaced. The value is small because a simulation is short.
const REPLACE_DEAD_AFTER_SECS: u64 = 4;
/// Interval at which a node shares the state of its replicas if only their log indexes change, as in the broker.
const INDEXES_EVERY: Duration = Duration::from_secs(1);
const MEET_EVERY: Duration = Duration::from_millis(500);
/// Interval at which a node asks the members of Raft groups without a majority for their state.
const SURVEY_EVERY: Duration = Duration::from_secs(1);
/// Maximum age at which these answers still count.
const SURVEY_HOLDS: Duration = Duration::from_secs(5);
/// Time after its start within which a node finds all live nodes by gossip. Nodes that it knew before the restart and
/// has not found by then count as dead.
const MEETING: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(crate) struct Policy {
    pub(crate) store: &'static str,
    pub(crate) host: Arc<Host>,
    pub(crate) cluster: Cluster,
    pub(crate) inbox: Arc<InboxStore>,
    pub(crate) world: Rc<World>,
    /// Index of the node.
    pub(crate) index: usize,
    /// Latest answers of the members of Raft groups that have no majority.
    pub(crate) surveys: Rc<RefCell<Vec<(Survey, Instant)>>>,
}

fn controller(world: &World, store: &str) -> Result<Controller, BalancerError> {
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
    let start = Instant::now();
    let found = |store: &Policy| -> Option<OtherLineage> { other_lineage(&store.landscape(start)) };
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

impl Policy {
    /// Returns the gossip key under which a node shares the state of its replicas.
    fn key(&self) -> String {
        format!("replicas/{}", self.store)
    }

    /// Runs the balancers until the node stops.
    pub(crate) async fn run(self) -> Result<(), BalancerError> {
        let mut controller = controller(&self.world, self.store)?;
        let start = Instant::now();
        let (mut members, mut facts, mut changes) = (self.cluster.members(), self.cluster.facts(), self.host.changes());
        let mut pause = Duration::ZERO;
        loop {
            tokio::select! {
                _ = changes.changed() => {}
                _ = members.changed() => {}
                _ = facts.changed() => {}
                () = sleep(pause) => {}
            }
            pause = self.step(&mut controller, start).await;
        }
    }

    /// Shares the state of this node's replicas by gossip, until the node stops. The node shares only the number under
    /// which the simulation stores this state. A real node shares the state itself.
    pub(crate) async fn keep_publishing(self) {
        let (key, mut changes) = (self.key(), self.host.changes());
        loop {
            let views = self.host.replicas(self.store);
            if let Some(ticket) = self.world.put_views(self.cluster.me(), self.store, views)
                && let Err(error) = self.cluster.publish(&key, ticket.to_be_bytes().to_vec())
            {
                self.world.trace(format_args!("can't share the state of the replicas by gossip: {error}"));
            }
            tokio::select! {
                _ = changes.changed() => {}
                () = sleep(INDEXES_EVERY) => {}
            }
        }
    }

    async fn step(&self, controller: &mut Controller, start: Instant) -> Duration {
        let landscape = self.landscape(start);
        let (decision, _) = controller.next(start.elapsed(), &landscape);
        let command = match decision {
            Decision::Idle => return LOOK_AGAIN,
            Decision::WakeAfter(after) => return after.min(LOOK_AGAIN),
            Decision::Now(command) => command,
        };
        let told = format!("{command:?}");
        let executed = async {
            match command {
                Command::Recover(order) => self.recover(order).await,
                command if self.store == SESSIONS => execute_for_sessions(&self.host, &self.inbox, command).await,
                command => self.host.execute(self.store, command).await,
            }
        };
        let outcome = match timeout(STEP, executed).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("the command of the balancer took longer than 30 s".to_owned()),
        };
        self.world.trace(format_args!(
            "store {}, node {}: command of the balancer {told}: {outcome:?}",
            self.store,
            self.cluster.me().node
        ));
        controller.settled(start.elapsed(), outcome);
        Duration::from_millis(20)
    }

    async fn recover(&self, order: Recovery) -> Result<(), ExecuteError> {
        let report = self.host.recover(self.store, order).await?;
        self.world.recovered(self.store, report, false);
        Ok(())
    }

    /// Asks the members of Raft groups without a majority for their state, until the node stops.
    pub(crate) async fn keep_surveying(self) {
        let start = Instant::now();
        loop {
            sleep(SURVEY_EVERY).await;
            let problems = diagnose(&self.landscape(start), self.world.voters()).problems;
            let lost = problems.iter().filter(|problem| matches!(problem.kind, ProblemKind::NoMajority { .. }));
            let mut surveys = Vec::new();
            for range in lost.filter_map(|problem| problem.range) {
                let survey = self.host.survey(self.store, range).await;
                surveys.extend(survey.ok().map(|survey| (survey, Instant::now())));
            }
            *self.surveys.borrow_mut() = surveys;
        }
    }

    /// Returns the state of all nodes and replicas of the store, as this node knows it.
    pub(crate) fn landscape(&self, start: Instant) -> Landscape {
        let key = self.key();
        let (members, facts) = (self.cluster.members().borrow().clone(), self.cluster.facts().borrow().clone());
        let now = Instant::now();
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
                let ticket = facts.get(*id, &key).and_then(|bytes| <[u8; 8]>::try_from(&bytes[..]).ok());
                ticket.and_then(|ticket| self.world.views(u64::from_be_bytes(ticket)))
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
        let surveys = self.surveys.borrow();
        let recent = surveys.iter().filter(|(_, at)| at.elapsed() < SURVEY_HOLDS).map(|(survey, _)| survey.clone());
        let surveys = recent.collect();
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
        if let Some(regions) = &self.world.regions {
            for (id, node) in &mut landscape.nodes {
                node.labels.insert(REGION.to_owned(), Regions::name_of(NodeDisk::place_of(*id)).to_owned());
            }
            landscape.set_active_region(regions.active(self.index));
        }
        self.host.hide_discarded(&mut landscape);
        landscape
    }
}
