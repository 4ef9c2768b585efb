//! State that all threads and background tasks of a node share.

use crate::delivery::conditions::Conditions;
use crate::delivery::confirmation::Confirmation;
use crate::delivery::confirmation::unchecked::Unchecked;
use crate::delivery::connections::ClientConnections;
use crate::delivery::late::LateRequests;
use crate::delivery::live::{Directory, LiveTable, Registry, SessionRef};
use crate::delivery::mailbox::{ShardCommand, ShardHandle};
use crate::delivery::remote::OtherNodes;
use crate::delivery::rights::{AccessRefresh, StoredRights};
use crate::delivery::routes::RouteKeeper;
use crate::delivery::stalls::Stalls;
use crate::delivery::streams::KnownStreams;
use crate::machine::disk::Disk;
use crate::records::events::Events;
use crate::records::queues::Queues;
use crate::records::trace::Trace;
use crate::tenants::Tenants;
use crate::tenants::bans::Bans;
use crate::tenants::owners::Owners;
use base_rpc::Mesh;
use base_types::{ClientKey, Clock, Message, NodeRun};
use crossbeam_utils::sync::{ShardedLock, ShardedLockReadGuard, ShardedLockWriteGuard};
use dist_worker::DistWorker;
use futures_util::future::join_all;
use inbox_store::InboxStore;
use mqtt_auth::Access;
use mqtt_codec::ReasonCode;
use mqtt_session::Settings;
use mqtt_transport::Tls;
use retain_store::RetainStore;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use telemetry::Metrics;
use tokio::sync::oneshot;

pub struct Node {
    /// Id of this node, and its incarnation number, which grows with each start.
    pub run: NodeRun,
    /// Clock for times that this node stores, such as the expiry of a message.
    pub clock: Arc<dyn Clock>,
    /// Date and time for people and other programs: for events, and for the end of a token or of a ban. It is right
    /// even if somebody has corrected the date of the machine since the start, and `clock` is not.
    pub calendar: Arc<dyn Clock>,
    pub(crate) limits: ClientLimits,
    pub tenants: Tenants,
    /// Authenticates clients, and knows their permissions.
    pub access: Arc<Access>,
    pub owners: Owners,
    /// TLS configurations of the MQTT listeners.
    pub(crate) tls: Vec<Arc<Tls>>,
    /// Reason code in SUBACK for a filter that the access rules deny.
    pub subscribe_denied: ReasonCode,
    pub metrics: Arc<Metrics>,
    /// Connected clients, for operators.
    pub directory: Directory,
    /// States that keep this node from serving, or that operators should know of.
    pub conditions: Conditions,
    pub trace: Trace,
    pub events: Events,
    pub bans: Bans,
    pub dist: Arc<DistWorker>,
    pub inbox: Arc<InboxStore>,
    pub retain: Arc<RetainStore>,
    /// Latest `$SYS` messages about the whole cluster. Subscribers get them like retained messages.
    pub(crate) sys: parking_lot::RwLock<Vec<Arc<Message>>>,
    pub streams: KnownStreams,
    pub queues: Queues,
    pub disk: Arc<Disk>,

    // The data path. `operators` and `services` use it only through `controls.rs`.
    /// Subscriptions of clients without a persistent session.
    pub(crate) live: ShardedLock<LiveTable>,
    /// Lock that is held while a message is sent both to the store of the retained messages and to that of the
    /// persistent sessions, so that both get the messages of this node in the same order.
    pub(crate) ordering: parking_lot::Mutex<super::ordered::Held>,
    /// Connection of each client id on this node.
    pub(crate) registry: Registry,
    pub(crate) routes: RouteKeeper,
    pub shards: Arc<[ShardHandle]>,
    /// Sends messages to clients that are connected to other nodes.
    pub other_nodes: Arc<OtherNodes>,
    /// Announces new client connections to the other nodes, which then end older ones.
    pub client_connections: Arc<ClientConnections>,
    /// Checks with the Raft leaders that this node knows all committed subscription routes, before it routes messages
    /// that must not be lost.
    pub(crate) confirmation: Arc<Confirmation>,
    pub(crate) stalls: Stalls,
    pub(crate) late: LateRequests,
    pub(crate) unchecked: Unchecked,
    pub(crate) rights: StoredRights,
    pub(crate) access_refresh: AccessRefresh,
    /// See [`Self::check_access_with`].
    pub(crate) access_check: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    /// See [`Self::set_access_changes`].
    pub(crate) access_changes: AtomicU64,
    pub(crate) open: OpenPublishes,
    /// Messages that wait until this node has confirmed its routes. Above the limit, it stops reading from their
    /// clients.
    pub unrouted: OpenPublishes,
}

/// Arguments of [`Node::new`]: the services and settings of a node.
pub struct NodeParts {
    pub clock: Arc<dyn Clock>,
    pub calendar: Arc<dyn Clock>,
    pub limits: ClientLimits,
    pub settings: Settings,
    /// Authenticates clients, and knows their permissions.
    pub access: Arc<Access>,
    pub owners: Owners,
    /// TLS configurations of the MQTT listeners.
    pub tls: Vec<Arc<Tls>>,
    pub subscribe_denied: ReasonCode,
    pub metrics: Arc<Metrics>,
    pub dist: Arc<DistWorker>,
    pub inbox: Arc<InboxStore>,
    pub retain: Arc<RetainStore>,
    pub disk: Arc<Disk>,
    pub shard_count: usize,
    /// Connections to other nodes.
    pub mesh: Arc<dyn Mesh>,
    pub is_in_cluster: bool,
    /// Factor for the times that nodes wait for each other (`clusterConfig.timingFactor`).
    pub timing_factor: u32,
}

/// Limits that apply to clients even before they have logged in.
#[derive(Clone, Copy, Debug)]
pub struct ClientLimits {
    /// Maximum size of a CONNECT packet in bytes.
    pub connect_bytes_max: u32,
    /// Time limit for each step of connecting, see [`mqtt_session::Session::new`].
    pub connect_timeout: Duration,
    /// Time limit for the next byte of a packet that has begun.
    pub packet_timeout: Duration,
}

impl Node {
    /// Creates the node. It accepts messages from other nodes from now on.
    pub fn new(parts: NodeParts) -> Arc<Self> {
        let NodeParts { clock, calendar, limits, settings, access, owners, tls, subscribe_denied, .. } = parts;
        let NodeParts { metrics, dist, inbox, retain, disk, shard_count, mesh, is_in_cluster, timing_factor, .. } =
            parts;
        let confirmation = Confirmation::new(clock.now(), is_in_cluster, timing_factor, dist.resets());
        if is_in_cluster {
            let sessions = Arc::downgrade(&inbox);
            dist.follow_groups(move |client| sessions.upgrade()?.lineage_of(client));
        }
        let node = Arc::new(Self {
            run: mesh.me(),
            conditions: Conditions::new(Arc::clone(&clock)),
            clock,
            calendar,
            limits,
            tenants: Tenants::new(settings, shard_count),
            access,
            owners,
            tls,
            subscribe_denied,
            metrics,
            live: ShardedLock::default(),
            ordering: parking_lot::Mutex::default(),
            registry: Registry::default(),
            directory: Directory::default(),
            trace: Trace::default(),
            events: Events::default(),
            bans: Bans::default(),
            routes: RouteKeeper::new(is_in_cluster),
            dist,
            inbox,
            retain,
            shards: (0..shard_count).map(|_| ShardHandle::new()).collect(),
            other_nodes: OtherNodes::new(Arc::clone(&mesh), is_in_cluster),
            client_connections: ClientConnections::new(mesh),
            late: LateRequests::new(confirmation.timeout()),
            confirmation,
            sys: parking_lot::RwLock::default(),
            stalls: Stalls::default(),
            unchecked: Unchecked::default(),
            rights: StoredRights::default(),
            access_refresh: AccessRefresh::new(),
            access_check: OnceLock::new(),
            access_changes: AtomicU64::new(0),
            streams: KnownStreams::default(),
            queues: Queues::default(),
            open: OpenPublishes::default(),
            unrouted: OpenPublishes::default(),
            disk,
        });
        node.other_nodes.connect(&node);
        node.client_connections.connect(&node);
        node
    }

    /// Converts a time of `clock` into one of `calendar`, for people.
    pub fn date_of(&self, millis: u64) -> u64 {
        millis.saturating_add(self.calendar.wall().0).saturating_sub(self.clock.wall().0)
    }

    /// Locks the subscriptions of clients without a persistent session, for reading.
    pub fn live_read(&self) -> ShardedLockReadGuard<'_, LiveTable> {
        // The table is consistent even after a panic of a writer, because each change is a single step.
        self.live.read().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Locks the subscriptions of clients without a persistent session, for changes.
    pub(crate) fn live_write(&self) -> ShardedLockWriteGuard<'_, LiveTable> {
        self.live.write().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Frees the client id of a connection that ended.
    pub(crate) fn release(&self, id: &ClientKey, session: SessionRef) {
        self.directory.leave(id, session);
        self.registry.release(id, session);
    }

    /// Waits until each shard has delivered the messages, and executed the commands, that it has got so far.
    pub async fn shards_have_delivered(&self) {
        let barriers = self.shards.iter().map(|shard| {
            let (passed, barrier) = oneshot::channel();
            shard.send(ShardCommand::Barrier(passed));
            barrier
        });
        join_all(barriers).await;
    }

    /// Returns whether too many messages wait on this node: for their commit, for their transfer to another node, or
    /// for the thread that serves their receivers. The node then reads no PUBLISH of any tenant. While several
    /// tenants have clients, the limits of each ([`crate::tenants::backlog`]) usually come first.
    pub(crate) fn is_congested(&self) -> bool {
        self.open.is_high() || self.other_nodes.is_congested() || self.shards.iter().any(ShardHandle::is_congested)
    }
}

/// Number and size of the messages that wait for their commit. Above a limit, the node stops reading from publishers.
/// The limit is below the size of a Raft group's command queue, so that publishers wait instead of being refused.
#[derive(Debug, Default)]
pub struct OpenPublishes {
    messages: AtomicUsize,
    bytes: AtomicUsize,
}

impl OpenPublishes {
    const MESSAGES_HIGH: usize = 8 * 1024;

    /// Maximum size of the waiting messages in bytes: half the size of a Raft group's command queue.
    const BYTES_HIGH: usize = 4 << 20;

    pub(crate) fn enter(&self, bytes: usize) {
        self.messages.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn leave(&self, bytes: usize) {
        self.messages.fetch_sub(1, Ordering::Relaxed);
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn count(&self) -> usize {
        self.messages.load(Ordering::Relaxed)
    }

    pub(crate) fn is_high(&self) -> bool {
        self.exceeds(1)
    }

    pub(crate) fn is_half_full(&self) -> bool {
        self.exceeds(2)
    }

    fn exceeds(&self, part: usize) -> bool {
        self.messages.load(Ordering::Relaxed) > Self::MESSAGES_HIGH / part
            || self.bytes.load(Ordering::Relaxed) > Self::BYTES_HIGH / part
    }
}
