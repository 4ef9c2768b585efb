//! Joins this cluster with another one that was created separately. Both clusters have the same ranges (Raft groups)
//! with different data, so one cluster has to archive its data and copy that of the other.
//!
//! If one of the clusters has no sessions and no retained messages, it joins the other one automatically. If both
//! clusters have such data, an operator chooses which cluster's data is archived.

use super::status::Status;
use base_kv_api::{Met, OtherLineage};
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

/// Checks regularly whether gossip has found another cluster. Joins that cluster if this cluster has no data, or if an
/// operator has chosen to archive the data of this cluster. Ends when `stop` is cancelled.
pub(crate) async fn run(status: Arc<Status>, stop: CancellationToken) {
    let mut seen: Option<(OtherLineage, Instant)> = None;
    let mut reminded: Option<Instant> = None;
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = sleep(LOOK_EVERY) => {}
        }
        let Some(other) = status.other_lineage() else {
            (seen, reminded) = (None, None);
            continue;
        };
        let same = |seen: &(OtherLineage, Instant)| (seen.0.mine, seen.0.range) == (other.mine, other.range);
        let since = seen.as_ref().filter(|seen| same(seen)).map_or_else(Instant::now, |(_, since)| *since);
        seen = Some((other.clone(), since));
        if since.elapsed() < STABLE {
            continue;
        }
        let leader = status.name_of(other.leader.1);
        match status.host.meet(&other).await {
            Ok(Met::GoesOn) => {}
            Ok(Met::GaveWay) => info!(
                other = leader,
                "this node joins the cluster of node {leader}, because its own cluster has no sessions and no retained messages"
            ),
            Ok(Met::Archived) => warn!(
                other = leader,
                "this node has archived the sessions and retained messages of its cluster, as an operator chose on \
                 another node, and joins the cluster of node {leader}; `hermod archive import` adds the archived data \
                 to that cluster"
            ),
            Ok(Met::Waits { here }) => {
                if reminded.is_none_or(|at| at.elapsed() >= REMIND_EVERY) {
                    reminded = Some(Instant::now());
                    let waits = if here { "this cluster" } else { "the other cluster" };
                    warn!(
                        other = leader,
                        "this cluster is connected to the cluster of node {leader}, and both have sessions or retained \
                         messages. So {waits} stores nothing new until you choose: run `hermod archive create` on a \
                         node of the cluster whose data is to be archived"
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
