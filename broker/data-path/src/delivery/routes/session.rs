//! Keeps the routes of one persistent session in step with its subscriptions, although two stores hold them.
//!
//! A route must not outlast its subscription, because nothing would authorize it any more (P8). So a removal marks
//! the subscription, removes the route, and only then the subscription. A later connection that finds the mark sets the
//! route again. Its route outranks the removal, however late that arrives (P1, P4). In turn, the route
//! store remembers a removal, and skips the late route of an older connection.

use crate::delivery::confirmation::FRESH_WAIT;
use crate::delivery::node::Node;
use base_kv_api::RangeId;
use base_types::{ClientKey, SubscriptionFilter, SubscriptionOptions};
use dist_worker::Revision;
use dist_worker::api::Route;
use inbox_api::{InboxError, SessionVersion};
use std::time::{Duration, Instant};
use tracing::{debug, warn};

/// Duration of a SUBSCRIBE above which its client may have unsubscribed on another node meanwhile. That node waits
/// twice as long for this one before it accepts the client.
const LATE_ROUTE_AFTER: Duration = Duration::from_millis(25);

/// Number of attempts to remove subscription routes that were committed only after the client had unsubscribed on
/// another node. Each takes up to [`FRESH_WAIT`].
const LATE_ROUTE_TRIES: u32 = 8;

/// Moment before the session store has confirmed the subscriptions that are to get routes.
#[derive(Clone, Copy)]
pub(crate) struct Began {
    /// See [`DistWorker::revision`](dist_worker::DistWorker::revision).
    pub(crate) revision: Option<Revision>,
    at: Instant,
}

impl Began {
    pub(crate) fn now(node: &Node) -> Self {
        Self { revision: node.dist.revision(), at: node.clock.now() }
    }

    /// Returns whether routes that are committed by now need [`SessionRoutes::remove_overtaken`].
    pub(crate) fn needs_check(self, node: &Node) -> bool {
        self.revision.is_none() && node.clock.now().saturating_duration_since(self.at) > LATE_ROUTE_AFTER
    }
}

/// Routes to a persistent session, as one of its connections changes them.
pub struct SessionRoutes<'a> {
    /// Node of the connection.
    pub node: &'a Node,
    /// Client of the session.
    pub id: &'a ClientKey,
    /// Version that the connection has got.
    pub version: SessionVersion,
    /// Raft group of the session before the change, see [`Node::confirm_lineage`].
    pub lineage: Option<RangeId>,
}

/// Failure to remove subscriptions.
#[derive(Debug, thiserror::Error)]
#[error("{cause}")]
pub struct NotRemoved {
    pub(crate) cause: InboxError,
    /// Whether the subscriptions may be left without their routes until the client resumes its session.
    pub(crate) may_lack_routes: bool,
}

impl SessionRoutes<'_> {
    /// Removes subscriptions with their routes, and returns for each whether it existed.
    ///
    /// # Errors
    /// Fails if the connection has lost its session, or if a store is unavailable.
    pub async fn unsubscribe(&self, filters: &[SubscriptionFilter]) -> Result<Vec<bool>, NotRemoved> {
        self.remove_around(filters, false, self.node.inbox.unsubscribe(self.id, self.version, filters.to_vec())).await
    }

    /// Like [`Self::unsubscribe`], for denied subscriptions. Runs `step` just before they are removed.
    pub(crate) async fn withdraw_after(
        &self,
        filters: &[SubscriptionFilter],
        step: impl Future<Output = Result<(), InboxError>>,
    ) -> Result<Vec<bool>, NotRemoved> {
        let withdraw = async {
            step.await?;
            self.node.inbox.withdraw(self.id, self.version, filters.to_vec()).await
        };
        self.remove_around(filters, true, withdraw).await
    }

    /// Removes the routes of subscriptions before and after `unsubscribe`, which removes the subscriptions themselves.
    async fn remove_around(
        &self,
        filters: &[SubscriptionFilter],
        is_withdrawal: bool,
        unsubscribe: impl Future<Output = Result<Vec<bool>, InboxError>>,
    ) -> Result<Vec<bool>, NotRemoved> {
        let Self { node, id, version, .. } = *self;
        let is_marked = node.inbox.begin_unsubscribe(id, version, filters, is_withdrawal).await;
        let is_marked = is_marked.map_err(|cause| NotRemoved { cause, may_lack_routes: false })?;
        let remove_all = async {
            // While a node runs release 0.3.0, nothing can be marked, so the routes have to go last.
            if is_marked {
                self.remove(filters).await?;
            }
            let existed = unsubscribe.await?;
            // A restore may have added the routes again meanwhile.
            self.remove(filters).await.map(|()| existed)
        };
        remove_all.await.map_err(|cause| NotRemoved { cause, may_lack_routes: is_marked })
    }

    /// Removes subscription routes that were committed only after the client had connected to another node and
    /// unsubscribed there. Routes that the client has added on its newer connection stay. Only needed while a node runs
    /// release 0.3.0, whose route store doesn't remember removals.
    pub async fn remove_overtaken(&self, mut routes: Vec<Route>) {
        let Self { node, id, version, .. } = *self;
        for _ in 0..LATE_ROUTE_TRIES {
            let known = async {
                node.confirmation.wait(&*node.clock, node.clock.now()).await;
                node.learn_owner(id).await;
            };
            if tokio::time::timeout(FRESH_WAIT, known).await.is_err() {
                continue;
            }
            // Even an ended connection may still subscribe again, and this check must not remove that route.
            if node.inbox.ownership(id).is_some_and(|latest| latest.version == version) {
                return;
            }
            let (mut gone, mut unchecked) = (Vec::new(), Vec::new());
            for route in routes {
                match node.inbox.has_subscription(id, version.incarnation, &route.filter).await {
                    Ok(true) => {}
                    Ok(false) => gone.push(route),
                    Err(_) => unchecked.push(route),
                }
            }
            routes = unchecked;
            if !gone.is_empty()
                && let Err(error) = node.dist.remove(gone.clone()).await
            {
                debug!(client = %id.client, %error, "outdated subscription routes to this client could not be removed; trying again");
                routes.append(&mut gone);
            }
            if routes.is_empty() {
                return;
            }
        }
        warn!(
            client = %id.client, routes = routes.len(),
            "subscription routes to this client may be outdated, and could not be checked or removed: the client may get \
             messages that it has unsubscribed from, until it sends UNSUBSCRIBE again"
        );
    }

    async fn remove(&self, filters: &[SubscriptionFilter]) -> Result<(), InboxError> {
        let Self { node, id, version, lineage } = *self;
        let route = |filter: &SubscriptionFilter| {
            Route::to_inbox(id.clone(), version.into(), filter.clone(), SubscriptionOptions::default())
        };
        node.confirm_lineage(id, lineage).await?;
        node.dist
            .retire(filters.iter().map(route).collect())
            .await
            .map_err(|error| InboxError::Unavailable { cause: error.to_string() })
    }
}
