//! Makes this node a member of its cluster, from start to stop: runs the balancers, shares the addresses of this node
//! by gossip, and follows which other nodes are alive.

use super::balancer_changes::BalancerChanges;
use super::balancer_settings::BalancerSettings;
use super::control::{Control, Surroundings};
use super::facts::{self, About};
use super::known_nodes::KnownNodesFile;
use super::log_format;
use super::names::{Described, Names};
use super::network::{InCluster, JoinError};
use super::regions::ActiveRegion;
use super::shared_settings::SharedSettings;
use super::status::Status;
use base_cluster::{Cluster, Joined, Problem};
use base_kv::Host;
use base_kv_api::balance::REGION;
use base_rpc::Rpc;
use base_task::{critical, service};
use base_types::{Clock, NodeRun, SystemClock};
use futures_util::FutureExt;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::sessions::{self, SESSIONS};
use inbox_store::InboxStore;
use node_config::NodeConfig;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Maximum time for which a stopping node waits until enough other nodes run, if stores would lose their Raft majority
/// without it.
const WAIT_FOR_OTHERS: Duration = Duration::from_secs(30);
const LOOK_AGAIN: Duration = Duration::from_millis(200);

/// Connects this node to its cluster: shares the state of this node, and follows which other nodes are alive.
pub(crate) struct Membership {
    pub(crate) rpc: Arc<Rpc>,
    pub(crate) cluster: Cluster,
    pub(crate) status: Arc<Status>,
    /// Balancer settings that operators have changed.
    pub(crate) balancer_changes: Arc<BalancerChanges>,
    about: parking_lot::Mutex<About>,
    draining: Arc<AtomicBool>,
}

impl Membership {
    /// Starts the balancers of all stores. They create, move and remove the replicas on this node (`host`), until
    /// `stop` is cancelled. `inbox` is the store of the persistent sessions, which learns from the replicas how the
    /// cluster divides them into ranges.
    pub(crate) fn join(
        InCluster { env, rpc, gossip }: &InCluster,
        config: &NodeConfig,
        host: &Arc<Host>,
        inbox: &Arc<InboxStore>,
        clock: Arc<dyn Clock>,
        stop: &CancellationToken,
    ) -> Result<Arc<Self>, JoinError> {
        log_format::connect(gossip, host);
        super::lineage::publish_at_start(gossip, host);
        let balancer_changes = Arc::new(BalancerChanges::open(&config.data_dir, gossip.clone()));
        let balancers = super::STORES.into_iter().zip(config.state_store.stores()).map(|(store, (key, config))| {
            let settings = BalancerSettings::new(store, config.clone(), balancer_changes.changes());
            let controller = settings.build().map_err(|error| JoinError::Balancer { key, error })?;
            Ok((store, settings, controller))
        });
        let balancers = balancers.into_iter().collect::<Result<Vec<_>, JoinError>>()?;
        service("balancer settings", stop, balancer_changes.settings().run(stop.clone()));

        let known_nodes_file = KnownNodesFile::open(&config.data_dir);
        let known_nodes = known_nodes_file.nodes().clone();
        let names = Arc::new(Names::remembered(&known_nodes.all()));
        for node in known_nodes.all().values().filter(|node| node.addr.port() != 0) {
            rpc.set_peer(node.run, node.addr);
        }
        critical("known nodes").long_lived().spawn(known_nodes_file.follow(
            gossip.members(),
            gossip.facts(),
            Arc::clone(&names),
            Arc::clone(rpc),
        ));

        Described::of(config).publish(gossip);
        let draining = Arc::new(AtomicBool::new(false));
        let region = SharedSettings::open("regions", 1, &config.data_dir, gossip.me().node, Some(gossip.clone()));
        service("shared settings", stop, Arc::clone(&region).run(stop.clone()));
        let agent = region_agent::Agent::open(region_agent::Parts {
            host: Arc::clone(host),
            inbox: Arc::clone(inbox),
            cluster: gossip.clone(),
            mesh: Arc::clone(rpc) as _,
            clock,
            calendar: Arc::new(SystemClock),
            region: config.cluster.labels.all().get(REGION).cloned(),
        });
        let settings = [balancer_changes.settings(), Arc::clone(&region)];
        let active_region = Arc::new(ActiveRegion::new(agent.map_err(JoinError::Regions)?, region));
        let surroundings = Surroundings {
            host: Arc::clone(host),
            cluster: gossip.clone(),
            rpc: Arc::clone(rpc),
            inbox: Arc::clone(inbox),
            draining: Arc::clone(&draining),
            known_nodes: known_nodes.clone(),
            names: Arc::clone(&names),
            reports: Arc::default(),
            active_region: Arc::clone(&active_region),
            expected_nodes: config.cluster.expected_nodes.into(),
        };
        let controls = balancers.into_iter().map(|(store, settings, controller)| {
            Arc::new(Control::new(store, settings, controller, surroundings.clone()))
        });
        let controls: Vec<_> = controls.collect();
        for control in &controls {
            service("store control", stop, Arc::clone(control).run(stop.clone()));
            if control.store() == SESSIONS {
                let (control, gossip) = (Arc::clone(control), gossip.clone());
                let (host, inbox) = (Arc::clone(host), Arc::clone(inbox));
                let following = async move { sessions::follow(|| control.landscape(), &gossip, &host, &inbox).await };
                service("session ranges", stop, stop.clone().run_until_cancelled_owned(following).map(drop));
            }
        }
        let status = Arc::new(Status {
            env: env.clone(),
            cluster: gossip.clone(),
            rpc: Arc::clone(rpc),
            controls,
            host: Arc::clone(host),
            known_nodes,
            names,
            active_region,
            started: tokio::time::Instant::now(),
        });
        service("log format", stop, log_format::run(Arc::clone(&status), settings, stop.clone()));
        if config.cluster.expected_nodes < 2 {
            service("only seed", stop, warn_if_only_seed(gossip.clone(), stop.clone()));
        }
        let about = parking_lot::Mutex::default();
        let (rpc, cluster) = (Arc::clone(rpc), gossip.clone());
        Ok(Arc::new(Self { rpc, cluster, status, balancer_changes, about, draining }))
    }

    /// Shares the version and the addresses of this node with the other nodes by gossip. `mqtt` are the URLs for MQTT
    /// clients, `api` is the address of the HTTP interface.
    pub(crate) fn publish_addresses(&self, mqtt: Vec<String>, api: Option<SocketAddr>) {
        let api = api.map_or(String::new(), |at| format!("http://{at}"));
        *self.about.lock() = About { version: crate::VERSION.to_owned(), mqtt, api, draining: false };
        self.publish_again();
    }

    fn publish_again(&self) {
        let published = self.cluster.publish(facts::ABOUT, self.about.lock().encode());
        if let Err(error) = published {
            warn!(
                %error,
                "this node can't share its addresses by gossip, or whether it is stopping, so `hermod status` on other \
                 nodes shows old values; restart this node"
            );
        }
    }

    /// Announces that this node stops. If a store would lose its Raft majority without this node, waits until enough
    /// other nodes run. This wait ends after 30 s, or earlier if the future `at_once` completes, for example after a
    /// second signal. Returns whether the clients can connect to another node.
    pub(crate) async fn prepare_to_stop(&self, at_once: impl Future<Output = ()>) -> bool {
        if self.exclusion().is_some() {
            return self.others_stay();
        }
        self.set_draining(true);
        let mut warned = false;
        let waited = async {
            // If all nodes are stopped together, they don't wait for each other.
            while self.others_stay() && !self.status.worth_waiting_for().is_empty() {
                if !std::mem::replace(&mut warned, true) {
                    let for_good = match self.cluster.members().borrow().live_peers().count() {
                        1 => {
                            "; if this node leaves for good, run `hermod balancer set ReplicaCntBalancer votersPerRange=1`"
                        }
                        _ => "",
                    };
                    warn!(
                        broken = self.status.worth_waiting_for().join("; "),
                        "this node waits up to {} s until enough other nodes run, because stores would lose their \
                         Raft majority without it; a second signal stops it at once{for_good}",
                        WAIT_FOR_OTHERS.as_secs()
                    );
                }
                sleep(LOOK_AGAIN).await;
            }
        };
        tokio::select! {
            _ = timeout(WAIT_FOR_OTHERS, waited) => {}
            () = at_once => {}
        }
        self.others_stay()
    }

    /// Reports by gossip whether this node is about to stop or was taken out for maintenance. If so, balancers move the
    /// leadership of its Raft groups to other nodes.
    pub(crate) fn set_draining(&self, draining: bool) {
        self.draining.store(draining, Ordering::Relaxed);
        self.about.lock().draining = draining;
        self.publish_again();
    }

    /// Returns whether another node is alive, in no standby region, and not about to stop.
    pub(crate) fn others_stay(&self) -> bool {
        let members = self.cluster.members().borrow().clone();
        members
            .live_peers()
            .map(|it| it.run.node)
            .any(|it| !self.status.about(it).draining && !self.status.is_standby(it))
    }

    /// Lists the ranges (Raft groups of the stores) that would lose their majority without this node, and that keep it
    /// if the node waits until other voters are in sync.
    pub(crate) fn would_break(&self) -> Vec<String> {
        self.status.would_break_until_repaired(self.cluster.me().node)
    }

    /// Returns the reason why this process must stay out of the cluster until it is restarted. Returns `None` if it may
    /// take part.
    fn exclusion(&self) -> Option<Problem> {
        let excludes = |p: &Problem| matches!(p, Problem::Evicted | Problem::Superseded { .. } | Problem::Twin { .. });
        self.cluster.problems().into_iter().find(excludes)
    }

    /// Waits until this process must stay out of the cluster, because an operator evicted the node or another process
    /// uses its node id. Returns the reason. From then on, this node must not serve clients.
    pub(crate) async fn excluded(&self) -> Problem {
        let mut members = self.cluster.members();
        loop {
            if let Some(problem) = self.exclusion() {
                return problem;
            }
            // Gossip may report the reason a little later than the change of members that belongs to it.
            drop(timeout(LOOK_AGAIN, members.changed()).await);
        }
    }

    /// Keeps the list of live nodes in `node` up to date, until `stop` is cancelled. This node sends messages and
    /// announcements of client connections only to the nodes in this list.
    pub(crate) async fn follow_members(self: Arc<Self>, node: Arc<Node>, stop: CancellationToken) {
        let (mut members, mut facts) = (self.cluster.members(), self.cluster.facts());
        let host = Arc::downgrade(&self.status.host);
        node.other_nodes
            .refuse_messages_of(move |other| host.upgrade().is_some_and(|it| it.log_format().has_left_out(other)));
        let mut met: BTreeSet<NodeRun> = BTreeSet::new();
        loop {
            let live: BTreeSet<NodeRun> = members.borrow_and_update().live_peers().map(|member| member.run).collect();
            node.other_nodes.set_alive(live.iter().copied());
            for new in live.difference(&met) {
                node.client_connections.meet(new.node);
            }
            let known = facts.borrow_and_update().clone();
            let region_of = |node| self.status.names.of(node, &known).labels.remove(REGION);
            let region = region_of(node.run.node);
            let distant = live.iter().map(|run| run.node).filter(|other| region_of(*other) != region);
            node.client_connections.set_distant(distant.collect());
            let reporting = live.iter().map(|run| run.node).filter(|it| known.get(*it, facts::LOG_FORMAT).is_some());
            let left_out = reporting.filter(|other| self.status.host.log_format().has_left_out(*other));
            node.client_connections.set_left_out(left_out.collect());
            met = live;
            tokio::select! {
                () = stop.cancelled() => return,
                changed = members.changed() => if changed.is_err() { return },
                changed = facts.changed() => if changed.is_err() { return },
            }
        }
    }
}

/// Warns once if this node has peers, but would found a new cluster after the loss of its disk. Runs until `stop`.
async fn warn_if_only_seed(cluster: Cluster, stop: CancellationToken) {
    let mut members = cluster.members();
    let has_peer = async { members.wait_for(|members| members.live_peers().next().is_some()).await.is_ok() };
    if stop.run_until_cancelled(has_peer).await == Some(true) && *cluster.joined().borrow() == Joined::Alone {
        warn!(
            "this node has no seed but itself, so it would found a new cluster if it started with an empty disk while \
             the other nodes are unreachable; add them to clusterConfig.seedEndpoints"
        );
    }
    stop.cancelled().await;
}
