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
use base_kv_api::balance::{Command, Decision};
use base_kv_api::recovery::Survey;
use base_kv_balance::Controller;
use base_rpc::Rpc;
use base_types::NodeId;
use hermod_data_path::sessions::{self, SESSIONS};
use inbox_store::InboxStore;
use management::model::EventKind;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

/// Time limit for a command of a balancer, such as a change of the members of a Raft group (range), which needs a
/// majority. Afterwards the balancers decide anew.
const COMMAND_DEADLINE: Duration = Duration::from_secs(30);
/// Time after which the balancers decide again even if no change was reported. Some changes are not reported, for
/// example that a learner has caught up.
const DECIDE_AGAIN: Duration = Duration::from_millis(500);
/// Pause of the balancers after one of them has panicked, so that its panics do not fill the log.
const AFTER_PANIC: Duration = Duration::from_secs(10);
/// Format of the Raft log with which nodes can use a store that is spread over several ranges.
const SPREAD_FORMAT: u32 = 3;
/// Pause after a command of a balancer, so that the next decision sees its effect.
const AFTER_COMMAND: Duration = Duration::from_millis(20);

/// After a decision without a command, the balancers rest for this multiple of the time that it has taken.
const REST_FACTOR: u32 = 100;

/// Runs the balancers of one store, and carries out their commands on this node.
pub(crate) struct Control {
    store: &'static str,
    host: Arc<Host>,
    cluster: Cluster,
    rpc: Arc<Rpc>,
    inbox: Arc<InboxStore>,
    settings: BalancerSettings,
    controller: Mutex<Controller>,
    /// Sequence number of the balancers' latest decision for which a log message was written.
    logged: AtomicU64,
    start: Instant,
    /// This node is about to stop, or was taken out for maintenance.
    draining: Arc<AtomicBool>,
    known_nodes: KnownNodesList,
    names: Arc<Names>,
    reports: Arc<Reports>,
    active_region: Arc<ActiveRegion>,
    expected_nodes: usize,
    /// Latest answers of the members of Raft groups (ranges) that have no majority. The answers of one group are a
    /// survey, which is stored with its time.
    surveys: Mutex<Vec<(Survey, Instant)>>,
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
            store,
            host,
            cluster,
            rpc,
            inbox,
            settings,
            controller: Mutex::new(controller),
            logged: AtomicU64::new(0),
            start: Instant::now(),
            draining,
            known_nodes,
            names,
            reports,
            active_region,
            expected_nodes,
            surveys: Mutex::default(),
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
        tokio::join!(self.keep_publishing(&stop), self.keep_balancing(&stop), self.keep_surveying(&stop));
    }

    async fn keep_balancing(&self, stop: &CancellationToken) {
        let (mut members, mut facts) = (self.cluster.members(), self.cluster.facts());
        let (mut replicas, mut settings) = (self.host.changes(), self.settings.changes());
        let mut pause = Duration::ZERO;
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = replicas.changed() => {}
                _ = members.changed() => {}
                _ = facts.changed() => {}
                () = self.settings.program_answered() => {}
                Ok(()) = settings.changed() => self.apply_settings(),
                () = sleep(pause) => {}
            }
            pause = tokio::select! {
                () = stop.cancelled() => return,
                pause = self.decide() => pause,
            };
            self.log_decisions();
        }
    }

    /// Replaces the balancers after an operator has changed their settings.
    fn apply_settings(&self) {
        match self.settings.build() {
            Ok(controller) => self.controller.lock().replace(controller),
            Err(error) => warn!(
                store = self.store,
                %error,
                "the balancers of store {} keep their old settings, because the changed ones are invalid; correct them \
                 with `hermod balancer set`",
                self.store
            ),
        }
    }

    /// Asks the balancers for a command, and carries it out. Returns the time after which the balancers should decide
    /// again.
    async fn decide(&self) -> Duration {
        let (began, landscape) = (Instant::now(), self.landscape());
        // A balancer can be the code of a user. Clients are served without balancers too.
        let decided =
            base_task::isolated("balancer").catch(|| self.controller.lock().next(self.start.elapsed(), &landscape).0);
        let Ok(decision) = decided else {
            sleep(AFTER_PANIC).await;
            return Duration::ZERO;
        };
        let command = match decision {
            Decision::Idle => return rest(began, DECIDE_AGAIN).await,
            Decision::WakeAfter(after) => return rest(began, after.min(DECIDE_AGAIN)).await,
            Decision::Now(command) => command,
        };
        if let (Command::CreateRanges { .. }, Some(node)) = (&command, self.knows_one_range()) {
            let why =
                format!("node {node} knows only stores with a single range, because not all nodes run this release");
            self.controller.lock().settled(self.start.elapsed(), Err(why));
            return AFTER_COMMAND;
        }
        debug!(store = self.store, "this node carries out a command of a balancer of store {}: {command}", self.store);
        let executed = async {
            match command {
                Command::Recover(order) => {
                    let report = self.host.recover(self.store, order).await?;
                    self.report(EventKind::RangeRecovered, history_events::log_recovery(&report));
                    Ok(())
                }
                command if self.store == SESSIONS => sessions::execute(&self.host, &self.inbox, command).await,
                command => self.host.execute(self.store, command).await,
            }
        };
        let outcome = match timeout(COMMAND_DEADLINE, executed).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err(format!(
                "the command was not done within {} s; the range may still carry it out",
                COMMAND_DEADLINE.as_secs()
            )),
        };
        self.controller.lock().settled(self.start.elapsed(), outcome);
        AFTER_COMMAND
    }

    /// Returns a live node with a release that can't use a store with several ranges.
    fn knows_one_range(&self) -> Option<NodeId> {
        let (members, facts) = (self.cluster.members().borrow().clone(), self.cluster.facts().borrow().clone());
        let mut others = members.live_peers().map(|member| member.run.node);
        others.find(|node| log_format::published(&facts, *node).reads < SPREAD_FORMAT)
    }

    /// Logs the decisions of the balancers since the last call, each with its outcome.
    fn log_decisions(&self) {
        let controller = self.controller.lock();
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

/// Waits after a decision that has begun at `began`, and returns what is left of the `pause` until the next one. Each
/// change in gossip causes a decision. Without this wait, they would take the thread from Raft on a busy machine.
async fn rest(began: Instant, pause: Duration) -> Duration {
    let rest = (REST_FACTOR * began.elapsed()).min(pause);
    sleep(rest).await;
    pause - rest
}
