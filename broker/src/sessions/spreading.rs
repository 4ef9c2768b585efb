//! Moves the persistent sessions of an existing cluster from their single range to several new ones, as soon as each
//! new range has enough replicas. `RangeSplitBalancer` creates these ranges. The node that leads the single range does
//! this for the whole cluster.

use super::SESSIONS;
use super::division::moves;
use base_kv::Host;
use base_kv_api::balance::{Landscape, Role};
use inbox_store::{Division, InboxStore};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

/// Interval at which this node checks whether it has to move the sessions. If another node fails while it moves them,
/// the clients wait until its successor has noticed this.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Number of voters that each new range needs before it gets sessions.
const VOTERS: usize = 3;
/// Time for which the new ranges must have their voters. Their leaders and replicas first spread over the nodes.
const STABLE: Duration = Duration::from_secs(5);
/// Pause after a failed attempt.
const TRY_AGAIN: Duration = Duration::from_secs(5);

/// Moves the sessions if the cluster has new ranges for them. Never returns.
pub(super) async fn keep_moving(landscape: impl Fn() -> Landscape, host: &Host, inbox: &InboxStore) {
    // `has_begun` means that this node has prepared the new ranges, and has not begun to copy yet.
    let (mut ready_since, mut has_begun) = (None, false);
    loop {
        sleep(LOOK_EVERY).await;
        // The landscape takes some work, so look first whether there is anything to do.
        let has_others = || host.replicas(SESSIONS).iter().any(|replica| replica.range.id != 0);
        if !inbox.leads_single() || inbox.spreading_percent().is_none() && !has_others() {
            ready_since = None;
            continue;
        }
        let landscape = landscape();
        if !moves(&landscape) {
            continue;
        }
        match inbox.prepare_spreading().await {
            Ok(is_new) => has_begun |= is_new,
            Err(error) => {
                warn!(%error, "the new ranges of the persistent sessions can't be prepared yet: {error}; tries again");
                sleep(TRY_AGAIN).await;
                continue;
            }
        }
        if !are_ready(&landscape) {
            ready_since = None;
            continue;
        }
        // The node that led the single range before may still copy its sessions.
        let is_stable = ready_since.get_or_insert_with(Instant::now).elapsed() >= STABLE;
        if !is_stable || !has_begun && inbox.is_copying() {
            continue;
        }
        has_begun = false;
        info!("this node now copies the persistent sessions of the cluster to eight new ranges");
        let began = Instant::now();
        match inbox.spread_sessions().await {
            Ok(()) => info!("all persistent sessions are copied to their new ranges, after {:.1?}", began.elapsed()),
            Err(error) => {
                warn!(%error, "the persistent sessions stay in their single range for now: {error}; tries again");
                sleep(TRY_AGAIN).await;
            }
        }
    }
}

/// Returns whether each new range has enough voters, and none of them is changing.
fn are_ready(landscape: &Landscape) -> bool {
    let replicas = || landscape.nodes.values().flat_map(|node| &node.replicas);
    Division::Spread.ranges().all(|id| {
        let mut leaders = replicas().filter(|replica| replica.range.id == id && replica.role == Role::Leader);
        leaders.any(|leader| leader.voters.len() >= VOTERS && !leader.changing)
    })
}
