//! Decides which Raft group a node uses for a range of which it has no replica.
//!
//! A node that was cut off may have recovered the range alone, while the majority went on. When the network is
//! repaired, gossip shows its newer group for a moment, and may even report the nodes of the majority as dead. Commands
//! that went to that group would be acknowledged and then set aside. So a node first asks the members that it has used
//! so far.

use super::{Host, Inner};
use crate::raft::wire::Address;
use crate::range::{Client, RangeMembers, RangeSpec};
use base_kv_api::{RangeId, ReplicaId};
use futures_util::future::join_all;
use std::sync::Arc;

impl Host {
    /// Tells this node which other nodes have the replicas of a range. From then on, the node uses the range while it
    /// has no replica itself, as soon as all nodes can read such commands. Call this again whenever the replicas or the
    /// leader change. The node ignores a recovery if the Raft group from before it has never stopped working.
    pub fn use_remotely(&self, spec: RangeSpec, members: RangeMembers) {
        let (client, range) = (self.inner.client(spec), members.range);
        if !self.inner.is_discarded(spec.store, range) && client.remote.tell(members) {
            let inner = Arc::clone(&self.inner);
            base_task::critical("range without replica").long_lived().spawn(async move {
                let is_mistake = inner.outlasting(&client, range).await.is_some();
                client.remote.settle_recovery(range, is_mistake);
            });
        }
    }
}

impl Inner {
    /// Returns the Raft group that this node has used so far, if it continues although `recovered` was to replace it.
    pub(super) async fn outlasting(&self, client: &Client, recovered: RangeId) -> Option<RangeId> {
        let RangeMembers { range, replicas } =
            client.remote.members().filter(|used| recovered.succeeds(&used.range))?;
        // No replica has the number 0.
        let from = ReplicaId { store: self.shared.store, counter: 0 };
        let ask = |(to, node)| async move { self.outlasts(&Address { range, from, to }, node, recovered).await };
        let answers = join_all(replicas.into_iter().map(ask)).await;
        answers.iter().any(|outlasts| matches!(outlasts, Ok(true))).then_some(range)
    }
}
