//! Starts and stops a node, step by step. Creates the parts of the node, such as stores, network connections and
//! threads, and connects them to each other.
//!
//! Sockets, users and certificates come first, so that a mistake stops the node before it changes its data directory.
//! Clients are accepted last, when the replicas have applied everything that was committed.

mod access;
mod data_dir;
mod error;
mod http;
mod late_addresses;
mod limits;
mod network;
mod private;
mod reload;
mod running;
mod shared;
mod sockets;
mod stores;
mod tasks;

use crate::cluster::{self, Membership};
use crate::metadata::{self, Metadata};
use crate::operators::readiness::{Failure, FailureKind, Ready};
use crate::operators::{capacity, gauges};
use crate::services::streams::declared::Declared;
pub(crate) use access::{access_config, tls_files};
use base_cluster::Identity;
use base_task::Supervisor;
use data_dir::Unusable;
pub(crate) use error::StartError;
use futures_util::FutureExt;
use futures_util::future::select;
use hermod_data_path::delivery::arrival::ConnectionLimit;
use hermod_data_path::machine::output::OutputMemory;
use hermod_data_path::records::counters;
use http::HttpParts;
pub(crate) use limits::range_threads;
use limits::{connections_max, output_bytes_max};
use management::Condition;
use management::model::EventKind;
use mqtt_auth::{Access, AccessConfig, ClusterUsers};
use network::Network;
use node_config::{Inputs, Loaded};
use reload::Reloader;
pub(crate) use reload::log_filter;
pub(crate) use running::Running;
use sockets::NodeSockets;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use stores::Stores;
use telemetry::{BuildInfo, LogHandle, Metrics};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Time limit for closing the stores of a node that has lost one of its tasks.
const CLOSE_AFTER_FAILURE: Duration = Duration::from_secs(5);

/// Starts a node with the configuration `loaded`, which it reads again from `inputs` on SIGHUP. The node accepts
/// no clients until the caller calls [`Running::serve`].
pub(crate) async fn start(
    loaded: &Loaded,
    inputs: Inputs,
    logs: LogHandle,
    supervisor: &'static Supervisor,
) -> Result<Running, StartError> {
    let config = &loaded.config;
    let server = &config.mqtt_service.server;
    let (stop, stop_http) = (CancellationToken::new(), CancellationToken::new());
    // From here on, SIGHUP does not end the process.
    let hangup = signal(SignalKind::hangup()).map_err(StartError::Signal)?;

    // Find mistakes that an operator has to correct, before the data directory changes.
    late_addresses::wait(loaded).await;
    let sockets = NodeSockets::bind(loaded).await?;
    let users = ClusterUsers::default();
    let access = Arc::new(Access::open(AccessConfig { cluster_users: users.clone(), ..access_config(config) })?);
    for warning in access.warnings() {
        warn!("{warning}");
    }

    // Contact the other nodes before the stores open. So they wait for the replicas of this node, and don't create
    // empty stores instead.
    let in_cluster = loaded.cluster.is_some();
    let me = Identity::load_or_create(&config.data_dir)
        .map_err(|error| Unusable::identity(&config.data_dir, in_cluster, &error))?;
    if let Err(error) = private::make_private(&config.data_dir) {
        warn!(
            %error,
            "other users of this machine may be able to read the data directory {}, because its permissions can't be \
             changed: {error}; run `chmod -R go= {0}` as its owner",
            config.data_dir.display()
        );
    }
    metadata::check_files(&config.data_dir).map_err(|error| Unusable::file(&config.data_dir, in_cluster, &error))?;
    let network = Network::start(me, loaded, sockets.cluster).await?;

    // Open the stores. In a cluster, the balancers create the missing Raft groups.
    let metrics = Metrics::new(BuildInfo { version: env!("CARGO_PKG_VERSION"), commit: hermod_version::COMMIT });
    counters::expect(metrics.node());
    let stores = Stores::open(config, &network, &metrics).await?;
    let membership = match &network.cluster {
        Some(cluster) => Some(Membership::join(
            cluster,
            config,
            &stores.host,
            &stores.inbox,
            Arc::clone(&network.clock) as _,
            &stop,
        )?),
        None => {
            stores.create_ranges(config).await?;
            stores.follow_alone(network.mesh.me(), &stop);
            None
        }
    };

    // Start the tasks and the threads that serve clients.
    let node = shared::create(config, &access, sockets.mqtt_tls, metrics, &stores, &network);
    node.conditions.set(Condition::Starting, true);
    stores.events.connect(&node);
    let mut certificates = sockets.certificates;
    certificates.0.extend(network.certificates.clone().map(|nodes| ("clusterConfig.tls".to_owned(), nodes as _)));
    certificates.save_authorities();
    let certificates = Arc::new(certificates);
    let status = membership.as_ref().map(|membership| Arc::clone(&membership.status));
    let listeners: Arc<[_]> = sockets.listeners.into();
    tasks::start(&node, &network, membership.as_ref(), stores.queues, config.cluster.timing_factor, &stop);
    base_task::service("certificates", &stop, Arc::clone(&certificates).watch(stop.clone()));
    let metadata = metadata::Parts {
        node: &node,
        host: &stores.host,
        range: stores.ranges[0].1.clone(),
        feed: stores.metadata,
        mesh: &network.mesh,
        membership: membership.as_ref(),
        data_dir: &config.data_dir,
        users: users.clone(),
    };
    let metadata = Metadata::start(metadata, &stop);
    let threads = tasks::start_shards(&node).map_err(StartError::Thread)?;

    // Show the node to the other nodes and to operators.
    let output = OutputMemory::new(output_bytes_max(server.max_out_bound_buffer_bytes));
    let limit = ConnectionLimit::new(connections_max(server.max_connections), output);
    let ready = Arc::new(Ready {
        node: Arc::clone(&node),
        host: Arc::clone(&stores.host),
        status,
        metadata,
        limit: limit.clone(),
        listeners,
        certificates: Arc::clone(&certificates),
        cast_out: std::sync::OnceLock::new(),
        supervisor,
    });
    gauges::on_scrape(&ready);
    let api_at = sockets.api.first().map(|(address, _)| *address);
    let mqtt: Vec<String> = sockets.mqtt.iter().map(|socket| socket.url.clone()).collect();
    if let Some(membership) = &membership {
        membership.publish_addresses(mqtt.clone(), api_at);
        base_task::service(
            "capacity",
            &stop,
            capacity::run(membership.cluster.clone(), Arc::clone(&ready), stop.clone()),
        );
        let own = Arc::clone(&ready);
        let own_alarms = move || {
            let own = Arc::clone(&own);
            async move { own.examine(Ready::alarms).await }
        };
        base_task::service(
            "alarms",
            &stop,
            cluster::report_alarms(Arc::clone(&membership.status), own_alarms, stop.clone()),
        );
    }
    let (host, joined) = (&stores.host, membership.as_ref());
    let parts =
        HttpParts { loaded, node: &node, host, membership: joined, users, ready: &ready, logs: logs.clone(), mqtt };
    let operators = http::serve(sockets.api, sockets.api_tls, parts, &stop, &stop_http);
    let (bridges, streams) = (operators.bridges(), operators.stream_service());
    let (loaded, cluster) = (loaded.clone(), joined.map(|membership| membership.cluster.clone()));
    if let Some(membership) = joined {
        let comparison = cluster::compare_rules(Arc::clone(&membership.status), Arc::clone(&access), stop.clone());
        base_task::service("rules of other nodes", &stop, comparison);
    }
    access.start();
    let reloader = Reloader { inputs, loaded, access, cluster, certificates, node: Arc::clone(&node), operators, logs };
    base_task::service("changed files", &stop, reloader.run(hangup, stop.clone()));
    Ok(Running {
        declared: Some(Declared::new(streams, config.streams.0.clone())),
        bridges,
        resuming: (!in_cluster).then_some((stores.inbox, stores.events)),
        ready,
        node,
        host: stores.host,
        membership,
        ranges: stores.ranges,
        threads,
        sockets: sockets.mqtt,
        limit,
        connections_per_sec: server.max_conn_per_sec,
        stop_accepting: CancellationToken::new(),
        stop_services: stop,
        stop_http,
        api_at,
        plain_at: server.tcp.hosts.with_port(server.tcp.port).next().filter(|_| server.tcp.enable),
        grace: Duration::from_secs(u64::from(server.shutdown_grace_sec)),
    })
}

impl Running {
    /// Returns a future that completes when this node must stop because one of its tasks is gone. It also
    /// completes for other failures that only a restart removes, if `exits` selects their kind.
    pub(crate) fn failure<F: Fn(FailureKind) -> bool>(&self, exits: F) -> impl Future<Output = Failure> + use<F> {
        let ready = Arc::clone(&self.ready);
        async move {
            tokio::select! {
                failure = ready.failed(exits) => failure,
                failure = ready.supervisor.failed() => Failure { why: failure.to_string(), kind: FailureKind::Internal },
            }
        }
    }

    /// Waits until the stores of this node are up to date, then accepts clients. Returns the URLs for clients.
    pub(crate) async fn serve(&mut self) -> Vec<String> {
        let (urls, mut listeners) = self.listeners();
        let ready = Arc::clone(&self.ready);
        let started = async {
            self.wait_for_stores().await;
            ready.metadata.wait_until_current().await;
            self.create_streams().await;
            self.resume_sessions().await;
            self.bridges.start_before_serving().await;
        };
        select(pin!(started), pin!(listeners.refuse_while_starting(&ready))).await;
        self.node.conditions.set(Condition::StartingWithoutQuorum, false);
        self.node.conditions.set(Condition::Starting, false);
        self.start_cleanup();
        self.stop_serving_when_excluded();
        listeners.accept();
        urls
    }

    /// Stops the node. If a store would lose its Raft majority without the node, first waits until enough other nodes
    /// run. This wait ends after 30 s, or earlier if the future `at_once` completes, for example after a second signal.
    ///
    /// A node that has lost one of its tasks waits for no other node, and its HTTP server goes on to show the reason.
    pub(crate) async fn stop(mut self, at_once: impl Future<Output = ()>) {
        let supervisor = self.ready.supervisor;
        if let Some(failure) = supervisor.failure() {
            let text = format!("this node stops serving, because {failure}");
            self.node.events.record_node(self.node.calendar.wall(), EventKind::AlarmBegan, text);
        }
        let reason = self.hand_over(select(pin!(at_once), pin!(supervisor.failed())).map(drop)).await;
        self.node.conditions.set(Condition::Stopping, true);
        self.stop_accepting.cancel();
        self.disconnect_clients(reason).await;
        self.stop_services.cancel();
        if supervisor.failure().is_none() {
            self.stop_http.cancel();
        }
        // The stores may wait for the task that is gone. The next start restores their changes from the Raft log.
        let given_up = supervisor.failed().then(|_| tokio::time::sleep(CLOSE_AFTER_FAILURE));
        select(pin!(self.close_stores()), pin!(given_up)).await;
        self.leave_cluster().await;
    }
}
