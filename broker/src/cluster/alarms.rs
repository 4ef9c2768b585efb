//! Reports the alarms of this node by gossip, so that `hermod status` and the dashboard show them on any node.

use super::facts::{decode_pairs, encode_pairs};
use super::status::Status;
use base_cluster::Facts;
use base_types::NodeId;
use management::Condition;
use std::sync::Arc;
use std::time::Duration;
use telemetry::{Readiness, Reason};
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Gossip key of the alarms of a node. A node without alarms shares nothing under this key.
const KEY: &str = "alarms";
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Gossip key of the condition for which a node accepts no clients. A node that accepts them shares nothing under it.
pub(crate) const TAKES_NO_CLIENTS: &str = "takes-no-clients";

/// Returns the condition for which a node accepts no clients, as the node has reported it by gossip.
pub(crate) fn takes_no_clients(node: NodeId, facts: &Facts) -> Option<Condition> {
    let name = facts.get(node, TAKES_NO_CLIENTS)?;
    Condition::ALL.iter().copied().find(|condition| condition.name().as_bytes() == &name[..])
}

/// Returns the alarms that a node has reported by gossip.
pub(super) fn alarms_of(node: NodeId, facts: &Facts) -> Vec<Reason> {
    let reported = facts.get(node, KEY).cloned().and_then(|bytes| decode_pairs(bytes).ok());
    reported.unwrap_or_default().into_iter().map(|(what, why)| Reason { what, why }).collect()
}

/// Returns the problems that concern only this node, and that it does not report in another way.
fn own_alarms(readiness: &dyn Readiness) -> Vec<(String, String)> {
    let mut alarms: Vec<Reason> = readiness.unhealthy();
    alarms.extend(readiness.not_ready().into_iter().filter(|reason| reason.what == "disk"));
    // The cluster itself finds the problems of its stores.
    for warning in readiness.warnings().into_iter().filter(|warning| !warning.what.starts_with("store ")) {
        if !alarms.iter().any(|alarm| alarm.what == warning.what) {
            alarms.push(warning);
        }
    }
    alarms.into_iter().map(|Reason { what, why }| (what, why)).collect()
}

/// Reports by gossip the alarms of this node, and the nodes that it can't call, until `stop` is cancelled.
pub(crate) async fn report(status: Arc<Status>, readiness: Arc<dyn Readiness>, stop: CancellationToken) {
    let (cluster, mut reported, mut unreached) = (&status.cluster, Vec::new(), Vec::new());
    while tokio::time::timeout(LOOK_EVERY, stop.cancelled()).await.is_err() {
        status.share_unreached(&mut unreached);
        status.give_up_predecessors();
        let alarms = own_alarms(&*readiness);
        if alarms == reported {
            continue;
        }
        if alarms.is_empty() {
            cluster.retract(KEY);
        } else if let Err(error) = cluster.publish(KEY, encode_pairs(alarms.clone())) {
            warn!(%error, "could not report the alarms of this node to the other nodes for `hermod status`: {error}");
        }
        reported = alarms;
    }
}
