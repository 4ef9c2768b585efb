//! Writes the subscription routes that lead to this node: one for each topic filter to which a client without a
//! persistent session has subscribed on this node.
//!
//! Changes of these routes wait in a queue until they are committed. Changes that arrive during a commit are committed
//! together afterwards. The table of the subscriptions (`live/table.rs`) remains locked until the change of the route
//! is queued, so the routes change in the same order as the table. The queue is bounded, because a client can have only
//! a limited number of unanswered SUBSCRIBEs and UNSUBSCRIBEs, and the end of a session adds one change.
//!
//! A node without a cluster needs these routes only for shared subscriptions, whose groups may also have persistent
//! sessions. It finds its other subscribers in the table.

use crate::delivery::mailbox::ShardCommand;
use crate::delivery::node::Node;
use base_types::{NodeRun, SubscriptionFilter, TenantId};
use dist_worker::DistWorker;
use dist_worker::api::{DistError, DistListener, Receiver, Route};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;
use tracing::info;

/// Queue for changes of the subscription routes that lead to this node.
#[derive(Clone, Debug)]
pub struct RouteKeeper {
    queue: Arc<Queue>,
    is_in_cluster: bool,
}

#[derive(Debug, Default)]
struct Queue {
    changes: Mutex<Vec<Change>>,
    /// Notified when a change of routes is queued.
    arrived: Notify,
}

#[derive(Debug)]
struct Change {
    tenant: TenantId,
    filters: Vec<SubscriptionFilter>,
    /// Whether the routes of these filters are added or removed.
    is_added: bool,
    /// Reports the outcome to the caller who requested this change of routes.
    done: oneshot::Sender<Result<(), DistError>>,
}

/// Receiver for the outcome of a change of routes.
pub(crate) type Changed = oneshot::Receiver<Result<(), DistError>>;

impl RouteKeeper {
    pub(crate) fn new(is_in_cluster: bool) -> Self {
        Self { queue: Arc::default(), is_in_cluster }
    }

    /// Queues new subscription routes that lead to this node. In a cluster, the outcome arrives after all changes that
    /// were queued earlier are committed, also if `add` is empty.
    pub(crate) fn add(&self, tenant: &TenantId, add: Vec<SubscriptionFilter>) -> Changed {
        self.push(tenant, add, true)
    }

    /// Queues the removal of subscription routes that lead to this node.
    pub(crate) fn remove(&self, tenant: &TenantId, remove: Vec<SubscriptionFilter>) -> Changed {
        self.push(tenant, remove, false)
    }

    fn push(&self, tenant: &TenantId, mut filters: Vec<SubscriptionFilter>, is_added: bool) -> Changed {
        let (done, changed) = oneshot::channel();
        filters.retain(|filter| self.is_in_cluster || matches!(filter, SubscriptionFilter::Shared(_)));
        if self.is_in_cluster || !filters.is_empty() {
            self.queue.changes.lock().push(Change { tenant: tenant.clone(), filters, is_added, done });
            self.queue.arrived.notify_one();
        } else {
            drop(done.send(Ok(())));
        }
        changed
    }

    /// Commits the queued changes of routes until `stop`.
    pub(crate) async fn run(self, dist: Arc<DistWorker>, run: NodeRun, stop: CancellationToken) {
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.queue.arrived.notified() => {}
            }
            let changes = std::mem::take(&mut *self.queue.changes.lock());
            // Only the last change of each filter counts.
            let mut last: HashMap<_, _, foldhash::fast::RandomState> = HashMap::default();
            let mut waiting = Vec::new();
            for Change { tenant, filters, is_added, done } in changes {
                last.extend(filters.into_iter().map(|filter| ((tenant.clone(), filter), is_added)));
                waiting.push(done);
            }
            let (mut add, mut remove) = (Vec::new(), Vec::new());
            for ((tenant, filter), added) in last {
                let route = Route { tenant, filter, receiver: Receiver::Node(run) };
                if added { add.push(route) } else { remove.push(route) }
            }
            let mut result = Ok(());
            if !add.is_empty() {
                result = dist.add(add).await;
            }
            if !remove.is_empty() {
                result = result.and(dist.remove(remove).await);
            }
            for done in waiting {
                // The connection that waited may have ended. The change remains.
                drop(done.send(result.clone()));
            }
        }
    }
}

/// Listener that is notified when the subscription routes that lead to this node may be lost: other nodes considered
/// this node dead, or a Raft snapshot has replaced its routes.
pub struct OwnRoutes(Arc<Notify>);

impl DistListener for OwnRoutes {
    fn own_routes_lost(&self) {
        self.0.notify_one();
    }
}

impl OwnRoutes {
    /// Creates the listener, and the notification by which it wakes [`run_own_routes`].
    pub fn new() -> (Arc<Self>, Arc<Notify>) {
        let lost = Arc::new(Notify::new());
        (Arc::new(Self(Arc::clone(&lost))), lost)
    }
}

/// Waiting time after a failed attempt to add the lost routes, before the next attempt.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Whenever the subscription routes that lead to this node may be lost, adds them again, and then disconnects the
/// subscribers that may have missed messages. Ends when `stop` is cancelled.
pub async fn run_own_routes(node: Arc<Node>, lost: Arc<Notify>, stop: CancellationToken) {
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = lost.notified() => {}
        }
        if node.live_read().filters().is_empty() {
            continue;
        }
        // Revoked subscribers must leave before their routes return. After an undone recovery, a batch can't show that
        // this node is behind, because the access changes of two histories aren't comparable (P8).
        if !(node.dist.catch_up().await && node.refresh_access()) {
            lost.notify_one();
            node.shards.iter().for_each(|shard| shard.send(ShardCommand::Missed));
            tokio::time::sleep(RETRY_AFTER).await;
            continue;
        }
        let filters = node.live_read().filters();
        info!(
            routes = filters.len(),
            "the subscription routes that lead to this node may be lost, because other nodes considered this node dead, or because it lagged behind and loaded a Raft snapshot. This node adds the routes again, and disconnects subscribers that may have missed messages, so that they connect again"
        );
        let mut by_tenant: HashMap<TenantId, Vec<SubscriptionFilter>> = HashMap::new();
        for (tenant, filter) in filters {
            by_tenant.entry(tenant).or_default().push(filter);
        }
        for (tenant, filters) in by_tenant {
            if !matches!(node.routes.add(&tenant, filters).await, Ok(Ok(()))) {
                // Repeat the whole round later.
                lost.notify_one();
                tokio::time::sleep(RETRY_AFTER).await;
            }
        }
        node.shards.iter().for_each(|shard| shard.send(ShardCommand::Missed));
    }
}
