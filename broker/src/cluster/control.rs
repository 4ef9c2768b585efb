//! Controls the replicas of one store on this node: runs the balancers of the store, and carries out their commands.

mod publish;
mod survey;
mod view;

use super::balancer_settings::BalancerSettings;
use super::known_nodes::KnownNodesList;
use super::names::{Names, names};
use super::regions::ActiveRegion;
use super::reports::Reports;
use super::{history_events, log_format};
use base_cluster::Cluster;
use base_kv::Host;
use base_kv_api::balance::{Command, Landscape};
use base_kv_api::recovery::RecoveryReport;
use base_kv_balance::Controller;
use base_rpc::Rpc;
use base_types::NodeId;
use hermod_data_path::balancing::{Balancing, Setting};
use inbox_store::InboxStore;
use management::model::EventKind;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// Format of the Raft log with which nodes can use a store that is spread over several ranges.
const SPREAD_FORMAT: u32 = 3;
/// Format of the first release that compresses its snapshots and reports all the room that a split needs.
const SPLIT_FORMAT: u32 = 5;

/// Runs the balancers of one store, and carries out their commands on this node.
pub(crate) struct Control {
    store: &'static str,
    host: Arc<Host>,
    cluster: Cluster,
    rpc: Arc<Rpc>,
    inbox: Arc<InboxStore>,
    settings: BalancerSettings,
    balancing: Balancing,
    /// Sequence number of the balancers' latest decision for which a log message was written.
    logged: AtomicU64,
    /// This node is about to stop, or was taken out for maintenance.
    draining: Arc<AtomicBool>,
    known_nodes: KnownNodesList,
    /// Nodes that have answered a call since this node started.
    met: Mutex<BTreeSet<NodeId>>,
    names: Arc<Names>,
    reports: Arc<Reports>,
    active_region: Arc<ActiveRegion>,
    expected_nodes: usize,
    listener: OnceLock<Listener>,
}

/// Receives events of Raft groups (ranges), such as a new leader, as text for operators.
pub(crate) type Listener = Box<dyn Fn(EventKind, String) + Send + Sync>;

/// Parts of this node that the controls of all stores use.
#[derive(Clone)]
pub(crate) struct Surroundings {
    pub(crate) host: Arc<Host>,
    pub(crate) cluster: Cluster,
    pub(crate) rpc: Arc<Rpc>,
    pub(crate) inbox: Arc<InboxStore>,
    /// This node is about to stop, or was taken out for maintenance.
    pub(crate) draining: Arc<AtomicBool>,
    pub(crate) known_nodes: KnownNodesList,
    pub(crate) names: Arc<Names>,
    pub(crate) reports: Arc<Reports>,
    pub(crate) active_region: Arc<ActiveRegion>,
    /// Value of `clusterConfig.expectedNodes`.
    pub(crate) expected_nodes: usize,
}

impl Control {
    pub(crate) fn new(
        store: &'static str,
        settings: BalancerSettings,
        controller: Controller,
        surroundings: Surroundings,
    ) -> Self {
        let Surroundings {
            host,
            cluster,
            rpc,
            inbox,
            draining,
            known_nodes,
            names,
            reports,
            active_region,
            expected_nodes,
        } = surroundings;
        Self {
            balancing: Balancing::new(store, Arc::clone(&host), Arc::clone(&inbox), controller),
            store,
            host,
            cluster,
            rpc,
            inbox,
            settings,
            logged: AtomicU64::new(0),
            met: Mutex::default(),
            draining,
            known_nodes,
            names,
            reports,
            active_region,
            expected_nodes,
            listener: OnceLock::new(),
        }
    }

    /// Sends events of the store's Raft groups (ranges), such as a new leader, to `listener` from now on. Only the
    /// first call has an effect.
    pub(crate) fn listen(&self, listener: Listener) {
        drop(self.listener.set(listener));
    }

    fn report(&self, kind: EventKind, text: String) {
        if let Some(listener) = self.listener.get() {
            listener(kind, text);
        }
    }

    /// Returns the name of the store.
    pub(crate) fn store(&self) -> &'static str {
        self.store
    }

    /// Returns the balancers of the store, with their settings.
    pub(crate) fn policies(&self) -> &BalancerSettings {
        &self.settings
    }

    /// Shares the state of the store by gossip and runs its balancers, until `stop` is cancelled. The state is shared
    /// even while a balancer's command runs, because other nodes need current data especially during a long command.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut changes = self.settings.changes();
        let follow_settings = async {
            while changes.changed().await.is_ok() {
                self.apply_settings();
            }
        };
        let balance = stop
            .run_until_cancelled(async { tokio::join!(self.balancing.run(&self.cluster, &*self), follow_settings) });
        tokio::join!(self.keep_publishing(&stop), balance, self.keep_surveying(&stop));
    }

    /// Replaces the balancers after an operator has changed their settings.
    fn apply_settings(&self) {
        match self.settings.build() {
            Ok(controller) => self.balancing.controller.lock().replace(controller),
            Err(error) => warn!(
                store = self.store,
                %error,
                "the balancers of store {} keep their old settings, because the changed ones are invalid; correct them \
                 with `hermod balancer set`",
                self.store
            ),
        }
    }

    /// Returns a live node whose release is too old to create several ranges, or to split the existing one safely.
    fn too_old_for_ranges(&self) -> Option<NodeId> {
        let needed = if self.host.replicas(self.store).is_empty() { SPREAD_FORMAT } else { SPLIT_FORMAT };
        let (members, facts) = (self.cluster.members().borrow().clone(), self.cluster.facts().borrow().clone());
        let mut others = members.live_peers().map(|member| member.run.node);
        others.find(|node| log_format::published(&facts, *node).reads < needed)
    }

    /// Logs the decisions of the balancers since the last call, each with its outcome.
    fn log_decisions(&self) {
        let controller = self.balancing.controller.lock();
        let last = controller.decisions().last().map_or(0, |record| record.number);
        let logged = self.logged.swap(last, Ordering::Relaxed);
        let new: Vec<String> =
            controller.decisions().filter(|record| record.number > logged).map(ToString::to_string).collect();
        drop(controller);
        if !new.is_empty() {
            let names = names(&self.landscape());
            new.iter().for_each(|record| info!(store = self.store, "{}", names.fill(record)));
        }
    }
}

impl Setting for Control {
    fn observe(&self) -> Option<Landscape> {
        Some(self.landscape()).filter(|landscape| !self.active_region.agent.holds_balancers(landscape))
    }

    async fn woken(&self) {
        self.settings.program_answered().await;
    }

    fn objection(&self, command: &Command) -> Option<String> {
        let node = matches!(command, Command::CreateRanges { .. }).then(|| self.too_old_for_ranges()).flatten()?;
        Some(format!("the store keeps a single range while node {node} runs an older release; upgrade that node"))
    }

    fn recovered(&self, report: RecoveryReport) {
        self.report(EventKind::RangeRecovered, history_events::log_recovery(&report));
    }

    fn decided(&self) {
        self.log_decisions();
    }
}
