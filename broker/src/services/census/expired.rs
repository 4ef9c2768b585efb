//! Removes expired messages from the queues of tenants that are running out of space, so that they hold no quota.

use super::COUNT_EVERY;
use hermod_data_path::delivery::node::Node;
use tracing::debug;

/// The pause after a search lasts this many times as long as the search, which limits its share of the disk and CPU.
const PAUSE_FACTOR: u32 = 20;

/// Searches the ranges that this node leads. Never returns.
pub(super) async fn run(node: &Node) {
    loop {
        let began = node.clock.now();
        for tenant in node.tenants.all().iter().filter(|tenant| tenant.has_nearly_full_queues()) {
            if let Err(error) = node.inbox.discard_expired(&tenant.id).await {
                debug!(tenant = tenant.id.as_str(), %error, "expired messages can't be removed yet; retrying");
            }
        }
        tokio::time::sleep(COUNT_EVERY.max(node.clock.now().duration_since(began) * PAUSE_FACTOR)).await;
    }
}
