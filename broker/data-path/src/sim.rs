//! Routing, wills and confirmations of the broker on a simulated node. The simulator in `tests/sim` uses them. It
//! simulates the client connections, and calls the stores for them.

use crate::delivery::confirmation;
use crate::delivery::gate::Permit;
use crate::delivery::node::{ClientLimits, Node, NodeParts};
use crate::delivery::publish::{AtOnce, Publication};
use crate::delivery::routes::OwnRoutes;
use crate::delivery::routing::{DeliveryPath, Receivers};
use crate::delivery::store_events::{EventQueues, StoreEvents};
use crate::delivery::tasks::{self, StoreQueues};
use crate::machine::disk::Disk;
use crate::tenants::owners::Owners;
use base_kv_api::RangeClient;
use base_rpc::Mesh;
use base_types::{Clock, ConnectionOrder, Message};
use dist_worker::DistWorker;
use inbox_api::{InboxError, InboxFuture, InboxListener, InsertOutcome, Origin};
use inbox_store::InboxStore;
use mqtt_auth::{Access, AccessConfig, AccessError};
use mqtt_codec::ReasonCode;
use mqtt_session::Settings;
use retain_store::RetainStore;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use telemetry::{BuildInfo, Metrics};
use tokio_util::sync::CancellationToken;

pub use crate::sessions::{follow as follow_sessions, open as open_sessions};

/// Highest age of a confirmation that a node knows all subscription routes. An acknowledged message has reached every
/// subscription that was acknowledged at least this long before it.
pub const BOUND: Duration = confirmation::BOUND;

/// Services of a simulated node.
pub struct Parts {
    /// Clock of the node.
    pub clock: Arc<dyn Clock>,
    /// Calls to other nodes.
    pub mesh: Arc<dyn Mesh>,
    /// Store of the subscription routes.
    pub dist: Arc<DistWorker>,
    /// Store of the persistent sessions.
    pub inbox: Arc<InboxStore>,
    /// Store of the retained messages.
    pub retain: Arc<RetainStore>,
    /// Raft group of the subscription routes.
    pub routes: Arc<dyn RangeClient>,
}

/// Due wills and ended sessions that wait for [`Broker::start`].
pub struct Events(Arc<StoreEvents>, EventQueues);

impl Events {
    /// Returns the events, and the listener that the store of the persistent sessions must call.
    #[must_use]
    pub fn new() -> (Self, Arc<dyn InboxListener>) {
        let (events, queues) = StoreEvents::new();
        (Self(Arc::clone(&events), queues), events)
    }
}

/// Broker on a simulated node.
pub struct Broker(Arc<Node>);

impl Broker {
    /// Starts the background tasks of the broker: they publish due wills, remove the routes of ended sessions, and
    /// confirm that this node knows all subscription routes.
    ///
    /// # Errors
    /// Fails if the access rules can't be created.
    pub fn start(parts: Parts, Events(events, queues): Events) -> Result<Self, AccessError> {
        let Parts { clock, mesh, dist, inbox, retain, routes } = parts;
        let access = Arc::new(Access::open(AccessConfig::default())?);
        let (own_routes, routes_lost) = OwnRoutes::new();
        dist.listen(own_routes);
        let node = Node::new(NodeParts {
            calendar: Arc::clone(&clock),
            clock,
            limits: ClientLimits {
                connect_bytes_max: 0,
                connect_timeout: Duration::ZERO,
                packet_timeout: Duration::ZERO,
            },
            settings: Settings::default(),
            access,
            owners: Owners::default(),
            tls: Vec::new(),
            subscribe_denied: ReasonCode::NotAuthorized,
            metrics: Metrics::new(BuildInfo { version: "", commit: "" }),
            dist,
            inbox,
            retain,
            disk: Arc::new(Disk::new(PathBuf::from("."), 0, 0)),
            shard_count: 0,
            mesh,
            is_in_cluster: true,
            timing_factor: 1,
        });
        events.connect(&node);
        let queues = StoreQueues { events: queues, routes_lost, read_by_publish: routes };
        tasks::start(&node, queues, &CancellationToken::new());
        Ok(Self(node))
    }

    /// Waits until this node has confirmed that it knows all subscription routes, as before each message with QoS 1
    /// or 2.
    pub async fn confirm_routes(&self) {
        self.0.confirmation.wait(&*self.0.clock, self.0.clock.now()).await;
    }

    /// Publishes a message of a client at once. The future waits until it is queued for the persistent sessions.
    pub fn publish(&self, message: Message, origin: Origin) -> InboxFuture<Vec<InsertOutcome>> {
        let message = Arc::new(message);
        let of_client = Publication::in_order(&self.0.tenants.default, &message, ConnectionOrder::default());
        let publication = Publication { path: DeliveryPath::default(), origin, ..of_client };
        let nothing = || Box::pin(std::future::ready(Ok(Vec::new()))) as InboxFuture<_>;
        match self.0.publish(&Permit::unchecked(), publication, &mut Receivers::default(), &mut AtOnce(&self.0)) {
            Ok(mut dispatched) => dispatched.commits.take_queued().unwrap_or_else(nothing),
            Err(refused) => Box::pin(std::future::ready(Err(InboxError::Unavailable { cause: refused.to_string() }))),
        }
    }
}
