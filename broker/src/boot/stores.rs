//! Opens the replicated stores of a node.

use super::data_dir::Unusable;
use super::limits;
use super::network::Network;
use crate::cluster::STORES;
use crate::operators::gauges::CommitTimes;
use crate::services::streams::declared;
use base_kv::{Host, KvConfig, OpenError, Range, RangeSpec};
use base_kv_api::balance::{Command, Landscape};
use base_kv_api::{NEWEST_LOG_FORMAT, OLDEST_LOG_FORMAT, RangeClient};
use base_task::service;
use base_types::{Clock, NodeRun};
use dist_worker::{DistCoproc, DistWorker};
use hermod_data_path::delivery::routes::OwnRoutes;
use hermod_data_path::delivery::store_events::StoreEvents;
use hermod_data_path::delivery::tasks::StoreQueues;
use hermod_data_path::sessions::{self, SESSIONS};
use inbox_store::{Division, InboxConfig, InboxStore};
use metadata_store::{Feed, MetadataCoproc};
use mqtt_codec::MAX_PACKET_SIZE;
use node_config::{NodeConfig, PACKET_BETWEEN_NODES, STORED_IN_CLUSTER};
use retain_store::{RetainConfig, RetainCoproc, RetainStore};
use std::sync::Arc;
use std::time::Duration;
use telemetry::Metrics;
use tokio_util::sync::CancellationToken;

/// Stores of a node, and the queues through which the stores notify the node, for example of a will that has to be
/// published.
pub(super) struct Stores {
    /// Runs the replicas of all stores.
    pub(super) host: Arc<Host>,
    pub(super) dist: Arc<DistWorker>,
    pub(super) inbox: Arc<InboxStore>,
    pub(super) retain: Arc<RetainStore>,
    /// Changes of the tables with users and other settings, which share the range of `dist`.
    pub(super) metadata: Feed,
    pub(super) events: Arc<StoreEvents>,
    pub(super) queues: StoreQueues,
    /// Handle of each store's Raft group (range), with the name of the store.
    pub(super) ranges: Vec<(&'static str, Range)>,
}

impl Stores {
    /// Opens the replicas in the data directory, and begins to answer Raft messages of other nodes.
    pub(super) async fn open(config: &NodeConfig, network: &Network, metrics: &Arc<Metrics>) -> Result<Self, Unusable> {
        let opened = Self::open_host(config, network, metrics).await;
        opened.map_err(|error| Unusable::stores(&config.data_dir, network.cluster.is_some(), &error))
    }

    async fn open_host(config: &NodeConfig, network: &Network, metrics: &Arc<Metrics>) -> Result<Self, OpenError> {
        let (me, clock) = (network.mesh.me(), Arc::clone(&network.clock) as Arc<dyn Clock>);
        let observer = Arc::new(CommitTimes(Arc::clone(metrics)));
        let kv = kv_config(config, network.cluster.is_some());
        let host = Host::open_with_mesh(kv, Arc::clone(&network.mesh), Arc::clone(&clock), observer)?;
        let host = Arc::new(host);
        let ranges: Vec<_> = STORES.iter().map(|store| (*store, host.client(RangeSpec::whole(store)))).collect();
        let client = |store: usize| Arc::new(ranges[store].1.clone()) as Arc<dyn RangeClient>;

        let (coproc, index) = DistCoproc::new(me);
        let (coproc, metadata) = MetadataCoproc::new(coproc);
        host.register(RangeSpec::whole(STORES[0]), Box::new(coproc))?;
        let dist = DistWorker::new(client(0), index);
        let (own_routes, routes_lost) = OwnRoutes::new();
        dist.listen(own_routes);

        let (events, event_queues) = StoreEvents::new();
        let inbox_config = InboxConfig { declared_streams: declared::definitions(config), ..InboxConfig::new(me.node) };
        let inbox = sessions::open(&host, &inbox_config, &clock)?;
        // A node without a cluster sets the listener in `Running::resume_sessions`.
        if network.cluster.is_some() {
            inbox.listen(events.clone());
        }

        let (coproc, figures) = RetainCoproc::new();
        figures.listen(events.clone());
        host.register(RangeSpec::whole(STORES[2]), Box::new(coproc.with_cache(retained_cache_bytes(config))))?;
        let retain = RetainStore::new(client(2), figures, clock, RetainConfig::default());
        let retain = if network.cluster.is_some() { retain.in_cluster() } else { retain };

        let queues = StoreQueues { events: event_queues, routes_lost, read_by_publish: client(0) };
        crate::cluster::count_gossiped_metadata(&host, config.data_dir.clone());
        host.start().await?;
        Ok(Self { host, dist: Arc::new(dist), inbox, retain: Arc::new(retain), metadata, events, queues, ranges })
    }

    /// Creates the missing Raft groups (ranges) of the stores on a node without a cluster. In a cluster, the balancers
    /// create them.
    pub(super) async fn create_ranges(&self, config: &NodeConfig) -> Result<(), Unusable> {
        // The node may have been in a cluster with eight ranges. If it has the single one too, that one tells later
        // where the sessions are.
        let first = self.host.replicas(SESSIONS).into_iter().map(|replica| replica.range.id).min();
        let division = first.and_then(Division::of).unwrap_or(Division::Whole);
        self.inbox.divide(division);
        let mut replicas = STORES.into_iter().flat_map(|store| self.host.replicas(store));
        let is_shared = replicas.any(|it| it.voters.keys().chain(it.learners.keys()).any(|id| *id != it.replica));
        if is_shared && STORES.into_iter().any(|store| self.host.replicas(store).is_empty()) {
            return Err(Unusable::of_cluster(&config.data_dir));
        }
        let is_missing = |store: &str| store != SESSIONS || division == Division::Whole;
        for (store, _) in self.ranges.iter().filter(|(store, _)| is_missing(store)) {
            let created = self.host.execute(store, Command::Bootstrap { id: 0 }).await;
            created.map_err(|error| Unusable::range(&config.data_dir, &error))?;
        }
        // The other members may run an older release.
        let format = if is_shared { OLDEST_LOG_FORMAT } else { NEWEST_LOG_FORMAT };
        let allowed = self.host.log_format().allow(format).await;
        allowed.map_err(|error| Unusable::stores(&config.data_dir, false, &error))
    }

    /// Lets a node without a cluster follow its sessions to their ranges, until `stop`.
    pub(super) fn follow_alone(&self, me: NodeRun, stop: &CancellationToken) {
        let (host, inbox, stop) = (Arc::clone(&self.host), Arc::clone(&self.inbox), stop.clone());
        service("session ranges", &stop.clone(), async move {
            let landscape = || Landscape::alone(me, SESSIONS, host.replicas(SESSIONS));
            stop.run_until_cancelled(sessions::follow_alone(landscape, &host, &inbox)).await;
        });
    }
}

/// Returns the part of `engineMemoryBytes` that caches updated retained topics. RocksDB gets the rest.
fn retained_cache_bytes(config: &NodeConfig) -> usize {
    usize::try_from(limits::engine_bytes_max(config.state_store.engine_memory_bytes) / 4).unwrap_or(usize::MAX)
}

fn kv_config(config: &NodeConfig, is_in_cluster: bool) -> KvConfig {
    // A command has a message and the list of its receivers.
    let command_with = |message_bytes: usize| message_bytes + (2 << 20);
    // A tenant, a backup or an import can have larger messages than `tenantSettings` allows.
    let (largest, value_bytes) =
        if is_in_cluster { (PACKET_BETWEEN_NODES as usize, STORED_IN_CLUSTER) } else { (MAX_PACKET_SIZE, usize::MAX) };
    let engine_bytes = limits::engine_bytes_max(config.state_store.engine_memory_bytes);
    KvConfig {
        command_bytes: command_with(largest),
        value_bytes,
        queue_bytes: (8 << 20).max(4 * command_with(config.tenant.max_packet_size() as usize)),
        data_dir: config.data_dir.clone(),
        refuse_percent: u8::try_from(config.state_store.disk_refuse_percent).unwrap_or(100),
        durability: config.state_store.durability,
        ack_policy: config.state_store.ack_policy,
        archive_bytes: config.state_store.archive_max_bytes,
        archive_age: Duration::from_secs(u64::from(config.state_store.archive_max_days) * 24 * 3600),
        ..KvConfig::default()
    }
    .sized(engine_bytes - retained_cache_bytes(config) as u64, limits::cores())
    .stretched(config.cluster.timing_factor)
}
