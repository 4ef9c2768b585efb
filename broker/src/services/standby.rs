//! Keeps clients away from this node while its region is a standby, or must not go on without its standby.

mod leases;

use super::drain::disconnect_in_steps;
use crate::cluster::{Membership, Status};
use hermod_data_path::delivery::node::Node;
use management::Condition;
use management::model::Region;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::info;

/// Time in which a client can connect to another region without causing its will. DNS records have to change first.
pub(crate) const MOVE_SECS: u32 = 600;
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Applies the choice of the active region to this node.
pub(crate) fn apply(node: &Node, status: &Status) {
    node.conditions.set(Condition::Promoting, status.active_region.is_promoting());
    let is_standby = status.is_standby(node.run.node);
    match status.active_region.max_lag().filter(|_| !is_standby) {
        // The first leases need some time. No promotion ends so soon after the choice.
        Some(limit) => node.conditions.lease.require(limit.saturating_sub(status.active_region.age()), limit),
        None => node.conditions.lease.waive(),
    }
    match (node.conditions.set(Condition::Standby, is_standby), is_standby) {
        (true, true) => info!("this node is in a standby region, so it sends clients to the active one"),
        (true, false) => info!("this node accepts clients, because its region is no standby any more"),
        _ => {}
    }
}

/// Follows the choice of the active region, until `stop`. After a switch, the connected clients stay until all voters
/// have moved, so that each client is near the leaders for as long as possible.
pub(super) async fn run(node: Arc<Node>, membership: Arc<Membership>, stop: CancellationToken) {
    let status = &membership.status;
    let follow = async {
        let mut choices = status.active_region.settings.entries();
        loop {
            apply(&node, status);
            // The settings of the balancers decide too.
            drop(timeout(LOOK_EVERY, choices.changed()).await);
        }
    };
    let empty = async {
        let still_votes = || status.regions().regions.iter().any(Region::has_votes_to_give);
        loop {
            sleep(LOOK_EVERY).await;
            if node.conditions.has(Condition::Standby) && !node.directory.sessions().is_empty() && !still_votes() {
                disconnect_in_steps(&node, Condition::Standby, MOVE_SECS, "because its region is a standby").await;
            }
        }
    };
    let (renew, enforce) = (leases::renew(&node, status, &*membership.rpc), leases::enforce(&node, status));
    stop.run_until_cancelled(async { tokio::join!(follow, empty, renew, enforce) }).await;
}
