//! Reports the alarms of this node by gossip, so that `hermod status` and the dashboard show them on any node.

use super::facts::{decode_pairs, encode_pairs};
use super::status::Status;
use base_cluster::{Cluster, FactError, Facts};
use base_types::NodeId;
use management::model::Alarm;
use management::{Condition, Scope};

use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Gossip key of the alarms of a node, as JSON. A node without alarms shares nothing under this key.
const KEY: &str = "conditions";
/// Gossip key of the same alarms for nodes before release 0.4.0: subjects and texts, which they show to any caller.
const OLD_KEY: &str = "alarms";
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Gossip key of the condition for which a node accepts no clients. A node that accepts them shares nothing under it.
pub(crate) const TAKES_NO_CLIENTS: &str = "takes-no-clients";

/// Returns the condition for which a node accepts no clients, as the node has reported it by gossip.
pub(crate) fn takes_no_clients(node: NodeId, facts: &Facts) -> Option<Condition> {
    let name = facts.get(node, TAKES_NO_CLIENTS)?;
    Condition::ALL.iter().copied().find(|condition| condition.name().as_bytes() == &name[..])
}

/// Returns the alarms that a node has reported by gossip.
pub(super) fn alarms_of(node: NodeId, facts: &Facts) -> Vec<Alarm> {
    let typed = facts.get(node, KEY).and_then(|bytes| serde_json::from_slice(bytes).ok());
    typed.unwrap_or_else(|| {
        let texts = facts.get(node, OLD_KEY).cloned().and_then(|bytes| decode_pairs(bytes).ok());
        texts.unwrap_or_default().into_iter().map(|(what, why)| Alarm::of_older_node(what, why)).collect()
    })
}

/// Returns whether another live node has reported a condition by gossip.
pub(crate) fn is_reported(condition: Condition, cluster: &Cluster) -> bool {
    let (members, facts) = (cluster.members().borrow().clone(), cluster.facts().borrow().clone());
    members.live_peers().flat_map(|peer| alarms_of(peer.run.node, &facts)).any(|it| it.condition() == condition)
}

/// Returns the alarms of this node that the other nodes can't detect: the first one for each subject.
pub(crate) fn shared(alarms: Vec<Alarm>) -> Vec<Alarm> {
    let mut shared: Vec<Alarm> = Vec::new();
    for alarm in alarms {
        let is_shared = matches!(alarm.condition().row().scope, Scope::Node | Scope::Clients);
        if is_shared && !shared.iter().any(|known| known.what == alarm.what) {
            shared.push(alarm);
        }
    }
    shared
}

fn publish(cluster: &Cluster, alarms: &[Alarm]) -> Result<(), FactError> {
    if alarms.is_empty() {
        cluster.retract(OLD_KEY);
        cluster.retract(KEY);
        return Ok(());
    }
    let texts = alarms.iter().cloned().map(Alarm::without_names).map(|alarm| (alarm.what, alarm.why));
    cluster.publish(OLD_KEY, encode_pairs(texts))?;
    // Without this key, the other nodes read the texts instead of outdated alarms.
    cluster.publish(KEY, serde_json::to_vec(alarms).unwrap_or_default()).inspect_err(|_| cluster.retract(KEY))
}

/// Reports by gossip the alarms of this node, and the nodes that it can't call, until `stop` is cancelled.
pub(crate) async fn report<F>(status: Arc<Status>, own_alarms: impl Fn() -> F, stop: CancellationToken)
where
    F: Future<Output = Vec<Alarm>>,
{
    let (mut reported, mut unreached) = (Vec::new(), Vec::new());
    while tokio::time::timeout(LOOK_EVERY, stop.cancelled()).await.is_err() {
        status.share_unreached(&mut unreached);
        let alarms = own_alarms().await;
        status.give_up_predecessors(alarms.iter().any(|alarm| alarm.condition() == Condition::WaitsForVotes));
        let alarms = shared(alarms);
        if alarms == reported {
            continue;
        }
        if let Err(error) = publish(&status.cluster, &alarms) {
            warn!(%error, "could not report the alarms of this node to the other nodes for `hermod status`: {error}");
        }
        reported = alarms;
    }
}
