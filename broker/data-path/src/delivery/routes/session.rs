//! Keeps the routes of one persistent session in step with its subscriptions, although two stores hold them.
//!
//! A route must not outlast its subscription, because nothing would authorize it any more (P8). So a removal begins
//! with the route. If it then fails, the route is restored at once, or else when the client resumes its session.

use crate::delivery::node::Node;
use base_kv_api::RangeId;
use base_types::{ClientKey, SubscriptionFilter, SubscriptionOptions};
use dist_worker::api::Route;
use inbox_api::{InboxError, SessionVersion};
use std::collections::BTreeSet;
use tokio::time::timeout;
use tracing::debug;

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

fn unavailable(cause: impl ToString) -> InboxError {
    InboxError::Unavailable { cause: cause.to_string() }
}

impl SessionRoutes<'_> {
    /// Removes subscriptions with their routes, and returns for each whether it existed.
    ///
    /// # Errors
    /// Fails if the connection has lost its session, or if a store is unavailable.
    pub async fn unsubscribe(&self, filters: &[SubscriptionFilter]) -> Result<Vec<bool>, InboxError> {
        self.unsubscribe_after(filters, async { Ok(()) }).await
    }

    /// Like [`Self::unsubscribe`], but runs `step` when the routes are gone, and the subscriptions are still stored.
    pub(crate) async fn unsubscribe_after(
        &self,
        filters: &[SubscriptionFilter],
        step: impl Future<Output = Result<(), InboxError>>,
    ) -> Result<Vec<bool>, InboxError> {
        let Self { node, id, version, .. } = *self;
        let unsubscribe = async {
            // Only the session store refuses an older connection.
            if node.inbox.owns(id, version) {
                self.remove(filters).await?;
            }
            step.await?;
            node.inbox.unsubscribe(id, version, filters.to_vec()).await
        };
        match unsubscribe.await {
            // A restore may have added the routes again meanwhile.
            Ok(existed) => self.remove(filters).await.map(|()| existed),
            Err(InboxError::Unknown) => Err(InboxError::Unknown),
            Err(error) => {
                match timeout(node.confirmation.timeout(), node.inbox.subscriptions_of(id, version.incarnation)).await {
                    Ok(Ok(mut stored)) => {
                        let filters: BTreeSet<_> = filters.iter().collect();
                        stored.retain(|(filter, _)| filters.contains(filter));
                        self.add_missing(&stored).await;
                    }
                    _ => debug!(client = %id.client, "the routes of this client are restored only when it reconnects"),
                }
                Err(error)
            }
        }
    }

    /// Adds the routes that this node's replica lacks for the session's subscriptions. Usually only reads.
    pub(crate) async fn add_missing(&self, subscriptions: &[(SubscriptionFilter, SubscriptionOptions)]) {
        if let Err(error) = self.try_add_missing(subscriptions).await {
            debug!(client = %self.id.client, %error, "missing routes of this client can't be added; its next connection tries again");
        }
    }

    async fn try_add_missing(&self, stored: &[(SubscriptionFilter, SubscriptionOptions)]) -> Result<(), InboxError> {
        let Self { node, id, version, lineage } = *self;
        let lowest = |(filter, options): &(SubscriptionFilter, _)| {
            super::inboxes::lowest_route((id.clone(), version.incarnation, filter.clone(), *options))
        };
        let missing = node.dist.missing(stored.iter().map(lowest).collect()).map_err(unavailable)?;
        if missing.is_empty() {
            return Ok(());
        }
        node.confirm_lineage(id, lineage).await?;
        node.dist.renew(missing.clone()).await.map_err(unavailable)?;
        // Another connection may have unsubscribed meanwhile.
        let current = timeout(node.confirmation.timeout(), node.inbox.linearize_range(node.inbox.number_of(id)));
        current.await.map_err(unavailable)?.map_err(unavailable)?;
        let mut ended = Vec::new();
        for route in missing {
            if !node.inbox.has_subscription(id, version.incarnation, &route.filter).await? {
                ended.push(route);
            }
        }
        node.dist.remove(ended).await.map_err(unavailable)
    }

    async fn remove(&self, filters: &[SubscriptionFilter]) -> Result<(), InboxError> {
        let Self { node, id, version, lineage } = *self;
        let route = |filter: &SubscriptionFilter| {
            Route::to_inbox(id.clone(), version.into(), filter.clone(), SubscriptionOptions::default())
        };
        node.confirm_lineage(id, lineage).await?;
        node.dist.remove(filters.iter().map(route).collect()).await.map_err(unavailable)
    }
}
