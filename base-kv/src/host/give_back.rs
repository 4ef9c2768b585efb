//! Undoes a recovery that was a mistake, because the majority that seemed lost had never stopped working.
//!
//! Both the old Raft group and the recovered one have acknowledged commands since the recovery. The old group
//! continues, and the data of the recovered group is set aside on disk, where it is no longer used.
//!
//! A node that was away at that time does the same when it returns. By then, the old majority may have been
//! interrupted, and nobody knows any more that it worked all the time. So it is enough that the old group works, and
//! that the recovered one can never get a majority again.

use super::epoch::{ask_members, is_abandoned};
use super::execute::ExecuteError;
use super::notes::{Archived, Note, Origin, read_standing};
use super::record::State;
use super::{Inner, Slots};
use crate::raft::wire::{Address, kind};
use crate::raft::{ARCHIVED, Change, LogStore, Slot, slot_key};
use crate::range::{Replica, Shared};
use base_kv_api::recovery::Fork;
use base_kv_api::{RangeId, ReplicaId};
use base_rpc::{Lane, Service};
use base_types::NodeId;
use std::sync::Arc;
use std::time::Duration;

const ASK_DEADLINE: Duration = Duration::from_secs(2);

impl Inner {
    /// Undoes the recovery that began the Raft group `range`, because the old group `earlier` continues.
    pub(super) async fn give_back(
        &self,
        store: &str,
        range: RangeId,
        config: u64,
        earlier: RangeId,
        (leader, node): (ReplicaId, NodeId),
    ) -> Result<(), ExecuteError> {
        let mut slots = self.slots.lock().await;
        let client = self.registered(store, range.id).ok_or(ExecuteError::NoReplica(range))?;
        let recovered = self.replica_of(store, range)?;
        let found = recovered.membership().log_id().map_or(0, |id| id.index);
        if found != config {
            return Err(ExecuteError::Changed { wanted: config, found });
        }
        if slots.closed || !range.succeeds(&earlier) {
            return Err(ExecuteError::Unfit {
                replica: recovered.id,
                why: "was not recovered from the Raft group that the command names",
            });
        }
        let address = Address { range: earlier, from: recovered.id, to: leader };
        let continues = self.outlasts(&address, node, range).await? || self.is_given_up(&recovered).await;
        if !continues || !self.has_majority(&address, node).await {
            let cause = format!(
                "it does not confirm that the majority of {earlier} works now, and has worked without interruption since before the recovery, so {range} continues"
            );
            return Err(ExecuteError::Node { node, cause });
        }
        let origin = Origin::find(&*self.shared.log, Slot(recovered.id.counter))?;
        let fork = origin.as_ref().map_or(Fork::Unknown, |origin| origin.fork_from(&earlier));
        let parent = origin.and_then(|origin| origin.parent).filter(|slot| self.can_return(&slots, *slot, earlier));
        tracing::warn!(
            store, %range, %earlier, replica = %recovered.id, fork = fork.last_common().map(|id| id.index),
            last = recovered.last().map(|id| id.index),
            "undoing the recovery of a range, because the old Raft group works and continues: the recovered replica on this node is archived"
        );
        let Some(parent) = parent else {
            // The leader of the old Raft group will give this node a new replica.
            return Ok(self.archive(&mut slots, recovered.id.counter, Some(earlier), fork).await?);
        };
        self.replicas.write().remove(&recovered.id.counter);
        client.part();
        recovered.stop("the recovery of its range was undone, and the old Raft group continues").await;
        let note = Archived::new(self.shared.clock.wall(), Some(earlier), fork);
        let changes = vec![note.change(Slot(recovered.id.counter)), Change::Delete(slot_key(parent, ARCHIVED))];
        let swapped = self.swap(&mut slots, recovered.id.counter, parent.0, changes).await;
        if swapped.is_ok() {
            // This also applies entries that were never committed, so the replica must not be used again afterwards.
            self.complete(&recovered).await;
        }
        let live = if swapped.is_ok() { parent.0 } else { recovered.id.counter };
        if let Some(record) = slots.records.iter().find(|record| record.counter == live).cloned()
            && let Err(error) = self.open(&client, &record).await
        {
            self.broken.lock().insert(record.counter, (record, error.to_string()));
            return Err(error.into());
        }
        Ok(swapped?)
    }

    /// Asks a member of the old Raft group since when its majority has worked without a break. Returns whether the
    /// majority already worked when the recovery began.
    pub(super) async fn outlasts(
        &self,
        address: &Address,
        node: NodeId,
        recovered: RangeId,
    ) -> Result<bool, ExecuteError> {
        let failed = |cause: String| ExecuteError::Node { node, cause };
        let body = address.head(kind::STANDING, 0).freeze();
        let asked = self.shared.network.ask(node, Lane::Raft, Service::REPLICA, body, ASK_DEADLINE).await;
        let standing = asked.map_err(|error| failed(error.to_string()))?;
        let standing = read_standing(&mut { standing }).map_err(|error| failed(error.to_string()))?;
        Ok(address.range.outlasts(standing.working_since, recovered))
    }

    /// Asks the members of a recovered Raft group whether the other nodes have given it up already, so that it can
    /// never get a majority again. A replica that has received no data yet has no members that it could ask.
    async fn is_given_up(&self, recovered: &Replica) -> bool {
        let answers = ask_members(&self.shared.network, recovered, None).await;
        let abandoned = is_abandoned(recovered, &answers);
        recovered.majority_clock.abandon(abandoned);
        (abandoned || recovered.membership().log_id().is_none()) && !recovered.is_working()
    }

    /// Checks whether a majority answers the leader of the old Raft group now. The leader asks the majority before it
    /// answers.
    ///
    /// A leader that was suspended (for example, with its virtual machine) continues with the state from before, and at
    /// first believes that its majority still works. Without this check, it would undo a recovery that was necessary.
    async fn has_majority(&self, address: &Address, node: NodeId) -> bool {
        #[cfg(feature = "sim")]
        if crate::sim::has(crate::sim::Fault::IgnoreSuspensions) {
            return true;
        }
        let body = address.head(kind::ASK, 0).freeze();
        self.shared.network.ask(node, Lane::Bulk, Service::REPLICA, body, ASK_DEADLINE).await.is_ok()
    }

    /// Returns whether this node can use its replica of the old Raft group again: the recovery set that replica aside
    /// on disk, and the replica is still there and undamaged.
    fn can_return(&self, slots: &Slots, slot: Slot, range: RangeId) -> bool {
        let mut records = slots.records.iter();
        let kept = records.any(|r| (r.counter, r.state, r.range) == (slot.0, State::Archived, range));
        let Shared { log, data, writer, .. } = self.shared.clone();
        kept && LogStore::open(slot, log, data, writer, Arc::default()).is_ok()
    }
}
