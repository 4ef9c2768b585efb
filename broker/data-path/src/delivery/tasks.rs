//! Starts the background tasks of a node that react to changes in its stores, such as due wills and ended sessions.

use crate::delivery::node::Node;
use crate::delivery::revived::run_revived;
use crate::delivery::routes::{run_adopted, run_ended, run_own_routes};
use crate::delivery::stalls::run_beats;
use crate::delivery::store_events::EventQueues;
use crate::delivery::wills::run_wills;
use base_kv_api::RangeClient;
use base_task::service;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Notifications and Raft groups of the stores, for the background tasks of a node.
pub struct StoreQueues {
    pub events: EventQueues,
    /// Notified when the subscription routes that lead to this node may be lost.
    pub routes_lost: Arc<Notify>,
    /// Raft group of the subscription routes. Before a message is routed, this node must know all its committed
    /// entries.
    pub read_by_publish: Arc<dyn RangeClient>,
}

/// Starts the tasks for wills, subscription routes, and the announcement of client connections. They run until `stop`.
pub fn start(node: &Arc<Node>, queues: StoreQueues, stop: &CancellationToken) {
    let StoreQueues { events, routes_lost, read_by_publish } = queues;
    let (own, stopped) = (|| Arc::clone(node), || stop.clone());
    service("routes", stop, node.routes.clone().run(Arc::clone(&node.dist), node.run, stopped()));
    service("wills", stop, run_wills(own(), events.wills, stopped()));
    service("ended sessions", stop, run_ended(own(), events.ended, stopped()));
    service("adopted sessions", stop, run_adopted(own(), events.adopted, stopped()));
    service("revived sessions", stop, run_revived(own(), stopped()));
    service("lost routes", stop, run_own_routes(own(), routes_lost, stopped()));
    service("route confirmation", stop, Arc::clone(&node.confirmation).run(read_by_publish, own(), stopped()));
    service("stall detection", stop, run_beats(own(), stopped()));
    service("connection announcements", stop, Arc::clone(&node.client_connections).run(own(), stopped()));
}
