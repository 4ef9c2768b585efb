//! The conditions and leases of a cluster that still has the setting of release 0.3.0, and its migration to a plan.
//!
//! Each active node asks all standby nodes for their lag once a second. An answer is a lease: the node may serve until
//! the limit has passed since it asked, less the lag. It needs leases from most nodes of each standby region. A node
//! that knows of a promotion gives none, so the promotion only has to wait for the limit.

use super::Site;
use crate::cluster::{Active, ActiveRegion, Status};
use crate::services::peers;
use base_kv_api::balance::RegionState;
use base_region::Change;
use base_rpc::Mesh;
use base_types::NodeId;
use futures_util::future::join_all;
use hermod_data_path::delivery::node::Node;
use management::{Condition, ask};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};
use tracing::debug;

const ASK_EVERY: Duration = Duration::from_secs(1);
/// Time limit for an answer, so that a node that hangs does not delay the leases of the others for long.
const ANSWERS_WITHIN: Duration = Duration::from_secs(2);

/// End of the latest lease from each standby node.
#[derive(Default)]
struct Leases(BTreeMap<NodeId, Instant>);

impl Leases {
    /// Returns the time until which most nodes of each region have given a lease; `None` if they have not.
    fn end(&self, regions: &[Vec<NodeId>]) -> Option<Instant> {
        let of_region = |nodes: &Vec<NodeId>| {
            let mut ends: Vec<_> = nodes.iter().map(|node| self.0.get(node).copied()).collect();
            ends.sort_unstable();
            ends.get(nodes.len().saturating_sub(1) / 2).copied().flatten()
        };
        regions.iter().map(of_region).min().flatten()
    }
}

/// Renews the lease of this node, whenever it needs one.
pub(super) async fn renew(node: &Node, status: &Status, mesh: &dyn Mesh) {
    let region = &status.active_region;
    let needed = || region.max_lag().filter(|_| !region.has_record() && !status.is_standby(node.run.node));
    loop {
        let Some(limit) = needed() else {
            sleep(ASK_EVERY).await;
            continue;
        };
        let mut leases = Leases::default();
        while needed() == Some(limit) {
            let (regions, asked_at, next) =
                (status.nodes_of_regions(RegionState::Standby), node.clock.now(), sleep(ASK_EVERY));
            let ask = async |to: NodeId| {
                let lag = timeout(ANSWERS_WITHIN, peers::ask(mesh, to, ask::StandbyLag)).await.ok()?.ok()??;
                Some((to, asked_at + limit.saturating_sub(Duration::from_millis(lag))))
            };
            leases.0.extend(join_all(regions.concat().into_iter().map(ask)).await.into_iter().flatten());
            if let Some(end) = leases.end(&regions) {
                node.conditions.lease.extend(end);
            }
            next.await;
        }
    }
}

/// Sets the conditions of this node that follow from the setting.
pub(super) fn apply(node: &Node, region: &ActiveRegion, is_standby: bool) {
    node.conditions.set(Condition::Promoting, region.is_promoting());
    match region.max_lag().filter(|_| !is_standby) {
        // The first leases need some time. No promotion ends so soon after the choice.
        Some(limit) => node.conditions.lease.require(limit.saturating_sub(region.released.age()), limit),
        None => node.conditions.lease.waive(),
    }
}

/// Commits the setting as the first plan, once all nodes can read plans and no promotion is in progress. Commits it
/// again if cut-off nodes without a plan have promoted their region since. Never returns.
pub(super) async fn migrate(site: Site<'_>) {
    let (status, region) = (site.status, &site.status.active_region);
    loop {
        sleep(ASK_EVERY).await;
        let leads = status.has_terms() && site.node.dist.leads();
        let is_due = |it: &Active| !it.is_promoting && (!region.has_record() || it.was_promoted);
        if let Some((active, at)) = region.released.dated().filter(|(active, _)| leads && is_due(active)) {
            let Active { name: active, max_lag_seconds: limit, .. } = active;
            let change = Change::Migrate { at, active, limit, roster: status.roster() };
            if let Err(error) = region.agent.change(&site, change).await {
                debug!(%error, "can't commit the active region yet");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_needs_most_nodes_of_each_standby_region() {
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let leases = Leases([1, 2, 3, 4].map(|node| (NodeId(node), at(node))).into());
        let end = |regions: &[&[u64]]| {
            leases.end(&regions.iter().map(|nodes| nodes.iter().copied().map(NodeId).collect()).collect::<Vec<_>>())
        };
        assert_eq!(end(&[&[1, 2, 3]]), Some(at(2)));
        assert_eq!(end(&[&[3, 4]]), Some(at(3)));
        assert_eq!(end(&[&[3, 4, 9]]), Some(at(3)));
        assert_eq!(end(&[&[4], &[1]]), Some(at(1)));
        assert_eq!(end(&[&[4, 8, 9]]), None);
        assert_eq!(end(&[&[4], &[9]]), None);
        assert_eq!(end(&[]), None, "a node that has just started knows no standby yet");
    }
}
