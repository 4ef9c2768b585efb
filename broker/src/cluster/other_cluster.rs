//! Joins this cluster with another one that was created separately. Both clusters have the same ranges (Raft groups)
//! with different data, so one cluster has to archive its data and copy that of the other.
//!
//! Sessions and retained messages outrank metadata (users, API tokens, bans, tenant settings and bridges), which
//! outranks nothing. The cluster with the lower rank joins the other one automatically. If both have data, or both only
//! metadata, an operator chooses which cluster is archived. So does one if ACL rules would be lost, because clients may
//! do everything without them.

use super::status::Status;
use super::{lineage, shared_settings, shared_users};
use base_kv::Host;
use base_kv_api::{Met, OtherLineage};
use hermod_data_path::delivery::node::Node;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Minimum time for which a Raft group (range) of another cluster must have had a leader. Only then does this node
/// decide whether to join that cluster.
const STABLE: Duration = Duration::from_secs(2);
/// Interval between two log messages that ask the operator to choose which cluster's data is archived.
const REMIND_EVERY: Duration = Duration::from_secs(60);

/// The shared settings that count as metadata.
const METADATA: [&str; 4] = ["tokens", "bans", "tenants", "bridges"];

/// Makes the metadata that this node shares by gossip count when two clusters meet. Its files are the source, because
/// another cluster may ask before the services have started.
pub(crate) fn count_gossiped_metadata(host: &Host, data_dir: PathBuf) {
    host.count_as_metadata(lineage::STORE, move || {
        METADATA.iter().any(|name| shared_settings::are_stored(name, &data_dir)) || shared_users::are_stored(&data_dir)
    });
}

/// Checks regularly whether gossip has found another cluster. Joins that cluster if it outranks this one, or if an
/// operator has chosen to archive the data of this cluster. Ends when `stop` is cancelled.
pub(crate) async fn run(status: Arc<Status>, node: Arc<Node>, stop: CancellationToken) {
    let mut seen: Option<(OtherLineage, Instant)> = None;
    let mut reminded: Option<Instant> = None;
    let mut waits = false;
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = sleep(LOOK_EVERY) => {}
        }
        let Some(other) = status.other_lineage() else {
            (seen, reminded) = (None, None);
            if waits && !status.sees_other_lineage() {
                waits = false;
                status.host.forget_other_cluster();
                info!("this node stores new data again, because the other cluster is archived or no longer connected");
            }
            continue;
        };
        let same = |seen: &(OtherLineage, Instant)| (seen.0.mine, seen.0.range) == (other.mine, other.range);
        let since = seen.as_ref().filter(|seen| same(seen)).map_or_else(Instant::now, |(_, since)| *since);
        seen = Some((other.clone(), since));
        if since.elapsed() < STABLE {
            continue;
        }
        let leader = status.name_of(other.leader.1);
        let precedence = status.active_region.agent.precedence_beside(other.leader.1);
        let keeps_settings = node.access.has_cluster_rules() || status.active_region.get().is_some();
        let met = status.host.meet_ranked(&other, precedence, keeps_settings).await;
        if matches!(met, Ok(Met::GaveWay | Met::Archived)) {
            // The routes of the other cluster can arrive before its bans.
            node.end_live_subscribers();
        }
        match met {
            Ok(Met::GoesOn) => {}
            Ok(Met::GaveWay) => info!(
                other = leader,
                "this node joins the cluster of node {leader}, because its own cluster has no sessions and no retained messages"
            ),
            Ok(Met::Archived) => warn!(
                other = leader,
                "this node has archived the data of its cluster, as an operator chose on another node, and joins the \
                 cluster of node {leader}; `hermod archive import` adds the archived sessions and retained messages \
                 to that cluster"
            ),
            Ok(Met::Waits { here }) => {
                waits |= here;
                if reminded.is_none_or(|at| at.elapsed() >= REMIND_EVERY) {
                    reminded = Some(Instant::now());
                    let waiting = if here { "this cluster" } else { "the other cluster" };
                    warn!(
                        other = leader,
                        "this cluster is connected to the cluster of node {leader}, and a merge would discard sessions, \
                         retained messages or settings. So {waiting} stores nothing new until you choose: run `hermod \
                         archive create` on a node of the cluster whose data is to be archived"
                    );
                }
            }
            Err(error) => debug!(
                other = leader,
                %error,
                "this node can't compare its data with that of node {leader}, which belongs to another cluster"
            ),
        }
    }
}
