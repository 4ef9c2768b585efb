//! Removes expired retained messages, and subscription routes to sessions that have ended.

use crate::delivery::node::Node;
use base_types::{ClientId, ClientKey, TenantId};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tracing::debug;

/// Interval between two removals of expired retained messages.
const CLEAN_EVERY: Duration = Duration::from_secs(60);

/// Number of intervals of [`CLEAN_EVERY`] between two searches for subscription routes to ended sessions.
const SWEEP_EVERY: u64 = 10;

/// Removes expired retained messages and subscription routes to ended sessions until `stop`. Usually such routes are
/// removed when the session ends, but a crash may prevent that.
pub async fn run_housekeeping(node: Arc<Node>, stop: CancellationToken) {
    let mut rounds = 0_u64;
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(CLEAN_EVERY) => {}
        }
        rounds += 1;
        // Only the node that leads the Raft group of a store cleans the store.
        // Sessions that ended after a mistaken recovery return when it is undone. A confirmation claims the recovered
        // ranges, so that the other Raft group repairs what is removed here.
        if rounds.is_multiple_of(SWEEP_EVERY)
            && node.dist.leads()
            && matches!(stop.run_until_cancelled(node.confirm_routes()).await, Some(Ok(())))
            && node.recoveries_stand(&node.recovered_groups()).await
        {
            let inboxes = Arc::clone(&node.inbox);
            let lives = move |tenant: &TenantId, client: &ClientId, incarnation: u64| {
                inboxes.may_live(&ClientKey { tenant: tenant.clone(), client: client.clone() }, incarnation)
            };
            match node.dist.sweep(&lives).await {
                Ok(0) => {}
                Ok(count) => debug!(count, "removed subscription routes to sessions that no longer exist"),
                Err(error) => {
                    debug!(%error, "subscription routes to sessions that no longer exist can't be removed yet; tries again in 10 minutes")
                }
            }
        }
        if node.retain.leads()
            && let Err(error) = node.retain.collect_expired().await
        {
            debug!(%error, "expired retained messages can't be removed yet; tries again in a minute");
        }
    }
}
