//! Asks the other nodes whether a recovery on this node was a mistake, see `raft/quarantine.rs`.

use super::Inner;
use crate::raft::Inquiry;
use crate::range::{Replica, Shared};
use base_kv_api::RangeId;
use futures_util::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

impl Inner {
    /// Asks the nodes that have not yet answered that the recoveries stand. `replicas` are the running replicas.
    pub(super) fn check_recoveries(self: &Arc<Self>, replicas: &BTreeMap<u64, Arc<Replica>>) {
        self.forget_recoveries(replicas);
        let network = &self.shared.network;
        let Some(inquiry) = network.quarantine.inquiry(|| network.mesh.others()) else { return };
        let inner = Arc::clone(self);
        base_task::critical("check of recoveries").spawn(async move {
            let (answered, outlasted) = ask(&inner.shared, inquiry).await;
            if inner.shared.network.quarantine.answered(answered, &outlasted) {
                let ranges: Vec<String> = outlasted.iter().map(ToString::to_string).collect();
                tracing::warn!(
                    ranges = ranges.join(", "),
                    "this node is in quarantine: it has recovered ranges whose old Raft groups still work, and serves no client until these recoveries are undone. If that takes more than seconds, check its connections to the other nodes, stop evicted nodes, and upgrade older ones"
                );
                inner.fail_held_commands();
            }
        });
    }

    /// Forgets the recovered Raft groups that are not among the running `replicas`, or are frozen.
    pub(super) fn forget_recoveries(&self, replicas: &BTreeMap<u64, Arc<Replica>>) {
        let is_running = |range: RangeId| replicas.values().any(|it| it.range == range && !it.fence.is_frozen());
        self.shared.network.quarantine.retain(is_running);
    }

    /// Fails the waiting commands of all ranges.
    pub(super) fn fail_held_commands(&self) {
        let clients: Vec<_> = self.clients.lock().values().cloned().collect();
        for client in clients {
            client.fail_waiting();
        }
    }
}

/// Returns the inquiry with only the nodes that have answered it, and the Raft groups that one of them outlasts.
async fn ask(shared: &Shared, mut inquiry: Inquiry) -> (Inquiry, BTreeSet<RangeId>) {
    let (mut questions, mut asked) = (Vec::new(), Vec::new());
    for &node in &inquiry.nodes {
        for &range in &inquiry.recovered {
            questions.push((node, range));
            asked.push(shared.ask_outlasts(node, range));
        }
    }
    let answers = join_all(asked).await;
    let mut outlasted = BTreeSet::new();
    for ((node, range), answer) in questions.into_iter().zip(answers) {
        match answer {
            Ok(Some(_)) => _ = outlasted.insert(range),
            Ok(None) => {}
            Err(_) => _ = inquiry.nodes.remove(&node),
        }
    }
    (inquiry, outlasted)
}
