//! Shares the progress of long copies to this node's replicas by gossip, so that `hermod status` shows it on any node.

use super::facts::{decode_pairs, encode_pairs};
use super::status::Status;
use base_cluster::Cluster;
use base_kv::{CopyProgress, CopyStep, Host};
use management::Condition;
use management::model::Alarm;
use management::words::size;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Gossip key of the copies on a node: pairs of a store and a description.
const KEY: &str = "copies";
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Describes what a node does, without naming the node.
fn describe(CopyProgress { range, step, done, total, .. }: CopyProgress) -> String {
    let (range, percent) = (range.id, (done.saturating_mul(100) / total.max(1)).min(99));
    match step {
        CopyStep::WaitsForRoom => {
            format!("needs at least {} more disk space for a snapshot of range {range}", size(total))
        }
        CopyStep::Receives if done >= total => format!("receives a snapshot of range {range}: {}", size(done)),
        CopyStep::Receives => format!("receives a snapshot of range {range}: {} of about {}", size(done), size(total)),
        CopyStep::Checks => format!("checks a snapshot of range {range}: {percent} %"),
        CopyStep::Installs => format!("installs a snapshot of range {range}: {percent} %"),
        CopyStep::Recovers => format!("copies range {range} to recover it: {percent} %"),
    }
}

/// Shares the progress of the copies on this node, until `stop` is cancelled.
pub(crate) async fn share(cluster: Cluster, host: Arc<Host>, stop: CancellationToken) {
    let mut shared = Vec::new();
    while tokio::time::timeout(LOOK_EVERY, stop.cancelled()).await.is_err() {
        let copies: Vec<_> = host.copies().into_iter().map(|copy| (copy.store.to_owned(), describe(copy))).collect();
        if copies == shared {
            continue;
        }
        if copies.is_empty() {
            cluster.retract(KEY);
        } else if let Err(error) = cluster.publish(KEY, encode_pairs(copies.clone())) {
            warn!(%error, "this node can't report the progress of its snapshots to the other nodes: {error}");
        }
        shared = copies;
    }
}

impl Status {
    /// Returns a note for each long copy on a live node.
    pub(super) fn copies(&self) -> Vec<Alarm> {
        let (members, facts) = (self.cluster.members().borrow().clone(), self.cluster.facts().borrow().clone());
        let mut notes = Vec::new();
        for node in members.nodes.values().filter(|member| member.state.is_live()).map(|member| member.run.node) {
            let copies = facts.get(node, KEY).and_then(|bytes| decode_pairs(bytes.clone()).ok());
            for (store, text) in copies.unwrap_or_default() {
                notes.push(Condition::Placement.because(format!("node {} {text}", self.shown(node))).of_store(&store));
            }
        }
        notes
    }
}
