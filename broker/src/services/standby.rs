//! Runs the region agent, and keeps clients away from this node while it must not serve them.

mod released;
mod site;

pub(crate) use site::Site;

use super::drain::{disconnect, disconnect_in_steps};
use crate::cluster::{Membership, Status};
use base_region::Gate;
use hermod_data_path::delivery::node::Node;
use management::Condition;
use management::model::Region;
use metadata_store::Store;
use region_agent::MOVE_SECS;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Time between two checks of the lease, while the node needs one.
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// Time between two deferrals of the wills while the node has no lease.
const DEFER_EVERY: Duration = Duration::from_secs(120);

/// Sets the conditions of this node that follow from the regions.
pub(crate) fn apply(node: &Node, status: &Status) {
    let (region, conditions) = (&status.active_region, &node.conditions);
    let is_standby = status.is_standby(node.run.node);
    match (conditions.set(Condition::Standby, is_standby), is_standby) {
        (true, true) => info!("this node is in a standby region, so it sends clients to the active one"),
        (true, false) => info!("the region of this node is no longer a standby"),
        _ => {}
    }
    if !region.has_record() {
        return released::apply(node, region, is_standby);
    }
    let gate = region.agent.gate();
    if gate == Gate::Closed {
        conditions.set(Condition::Promoting, true);
    }
    match gate {
        Gate::Leased { until, limit } => {
            conditions.lease.require(region.agent.left_until(until), Duration::from_secs(limit));
        }
        Gate::Open | Gate::Closed => conditions.lease.waive(),
    }
    conditions.set(Condition::Promoting, gate == Gate::Closed);
}

/// Follows the regions, until `stop`. After a switch, the connected clients stay until all voters have moved, so that
/// each client is near the leaders for as long as possible.
pub(super) async fn run(node: Arc<Node>, membership: Arc<Membership>, tables: Arc<Store>, stop: CancellationToken) {
    let status = &membership.status;
    let (site, agent) = (Site { node: &node, status, tables: &tables }, &status.active_region.agent);
    let follow = async {
        let (mut machine, mut setting) = (agent.machine(), status.active_region.released.changes());
        let mut term = status.host.term();
        loop {
            apply(&node, status);
            // The sessions of the old term are gone, or marked as disconnected. A client that was logging in when the
            // promotion began appears later.
            if std::mem::replace(&mut term, status.host.term()) != term || node.conditions.has(Condition::Promoting) {
                disconnect(&node, &node.directory.sessions(), MOVE_SECS);
            }
            // The settings of the balancers decide too.
            let changed = async {
                tokio::select! {
                    _ = machine.changed() => {}
                    _ = setting.changed() => {}
                }
            };
            drop(timeout(LOOK_EVERY, changed).await);
        }
    };
    let empty = async {
        let still_votes = || status.regions().regions.iter().any(Region::has_votes_to_give);
        loop {
            sleep(LOOK_EVERY).await;
            status.withdraw_evictions().await;
            if node.conditions.has(Condition::Standby) && !node.directory.sessions().is_empty() && !still_votes() {
                disconnect_in_steps(&node, Condition::Standby, "because its region is a standby").await;
            }
        }
    };
    let released = async { tokio::join!(released::renew(&node, status, &*membership.rpc), released::migrate(site)) };
    let all = async {
        tokio::join!(agent.run(&site), follow, empty, enforce_lease(&node, status), defer_wills(&node), released)
    };
    stop.run_until_cancelled(Box::pin(all)).await;
}

/// Disconnects all clients while the node has no lease, so that they get no acknowledgement of any kind.
async fn enforce_lease(node: &Node, status: &Status) {
    let mut had_ended = false;
    loop {
        sleep(if status.active_region.max_lag().is_some() { CHECK_EVERY } else { LOOK_EVERY }).await;
        let has_ended = node.conditions.has(Condition::NoLease);
        match (std::mem::replace(&mut had_ended, has_ended), has_ended) {
            _ if node.conditions.has(Condition::Standby) => {}
            (false, true) => warn!("{}", Condition::NoLease.alarm().why),
            (true, false) => info!("this node no longer waits for a standby region"),
            _ => {}
        }
        if has_ended {
            disconnect(node, &node.directory.sessions(), MOVE_SECS);
        }
    }
}

/// Keeps deferring the wills while the node has no lease, because their clients can't return before it has one.
async fn defer_wills(node: &Node) {
    loop {
        sleep(DEFER_EVERY).await;
        if node.conditions.has(Condition::NoLease)
            && let Err(error) = node.inbox.defer_wills(MOVE_SECS).await
        {
            warn!(%error, "can't defer the wills of the clients that wait for the standby region: {error}");
        }
    }
}
