//! Undoes a recovery that was a mistake, because the majority that seemed lost had never stopped working.
//!
//! Both the old Raft group and the recovered one have acknowledged commands since the recovery. The old group
//! continues, and the data of the recovered group is set aside on disk, where it is no longer used.
//!
//! A node that was away at that time does the same when it returns. By then, the old majority may have been
//! interrupted, and nobody knows any more that it worked all the time. So it is enough that the old group works, and
//! that the recovered one can never get a majority again.
//!
//! A node undoes all its mistaken recoveries in one step, so that it does not serve a recovered range beside one that
//! has returned. A recovery stands, for the time being, if no reachable node works in its old group.
//!
//! A switch of the log format can't be undone. A node that has switched since the recovery therefore stays in
//! quarantine until the leaders of the old groups are ready for its format.

use super::epoch::{ask_members, is_abandoned};
use super::execute::ExecuteError;
use super::notes::{Archived, Note, Origin};
use super::record::State;
use super::{Inner, Slots};
use crate::raft::wire::{Address, Refusal, kind};
use crate::raft::{ARCHIVED, Change, LogStore, Slot, read_standing, slot_key};
use crate::range::{Client, Outlasting, Replica, Shared};
use base_kv_api::recovery::Fork;
use base_kv_api::{KvError, RangeId, ReplicaId};
use base_rpc::{Lane, Service};
use base_types::NodeId;
use bytes::BytesMut;
use futures_util::future::try_join_all;
use std::sync::Arc;
use std::time::Duration;

const ASK_DEADLINE: Duration = Duration::from_secs(2);

/// A recovery that has to be undone on this node.
struct Mistake {
    recovered: Arc<Replica>,
    client: Arc<Client>,
    /// The old Raft group, which continues.
    earlier: RangeId,
}

fn unconfirmed(node: NodeId, earlier: RangeId, recovered: RangeId) -> ExecuteError {
    let cause = format!(
        "it runs an older release, or does not confirm that the majority of {earlier} works now and has worked without interruption since before the recovery, so {recovered} continues"
    );
    ExecuteError::Node { node, cause }
}

impl Inner {
    /// Undoes the recovery that began the Raft group `range`, because the old group `earlier` continues. Also undoes
    /// the other mistaken recoveries of this node, in all stores. Undoes none if one of them can't be confirmed yet.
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
        let recovered = match self.replica_of(store, range) {
            Ok(recovered) => recovered,
            // The command for another range has come first.
            Err(_) if self.has_given_back(&slots, range, earlier)? => return Ok(()),
            Err(error) => return Err(error),
        };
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
        let continues = self.outlasts(&address, node, range).await?
            || client.ask_outlasting(range).await.iter().any(|it| it.group == earlier)
            || self.is_given_up(&recovered).await;
        if !continues || !self.has_majority(&address, node).await {
            return Err(unconfirmed(node, earlier, range));
        }
        let mut others: Vec<Arc<Replica>> = self.replicas.read().values().cloned().collect();
        others.retain(|it| it.id != recovered.id && it.range.recovered_at().is_some() && !it.fence.is_frozen());
        let asked: Vec<_> = others.into_iter().map(|other| self.find_mistake(other)).collect();
        let others = try_join_all(asked).await?;
        let mut mistakes: Vec<Mistake> = others.into_iter().flatten().collect();
        mistakes.push(Mistake { recovered, client, earlier });
        let _undoing = self.shared.network.quarantine.undoing();
        let undone = self.undo(&mut slots, mistakes).await;
        // The commands for the other ranges were computed from the recovered data too.
        self.fail_held_commands();
        self.forget_recoveries(&self.replicas.read());
        Ok(undone?)
    }

    /// Returns whether this node has archived a replica of the Raft group `range` in favor of `earlier`.
    fn has_given_back(&self, slots: &Slots, range: RangeId, earlier: RangeId) -> Result<bool, KvError> {
        let archived = slots.records.iter().filter(|it| (it.state, it.range) == (State::Archived, range));
        let Some(last) = archived.map(|it| it.counter).max() else { return Ok(false) };
        Ok(Archived::find(&*self.shared.log, Slot(last))?.is_some_and(|note| note.successor == Some(earlier)))
    }

    /// Asks the other nodes whether the recovery of a replica's range was a mistake. Fails if one of them says so, but
    /// the leader of the old Raft group can't be asked or has no majority.
    async fn find_mistake(&self, recovered: Arc<Replica>) -> Result<Option<Mistake>, ExecuteError> {
        let range = recovered.range;
        let Some(client) = self.registered(recovered.store, range.id) else { return Ok(None) };
        let groups = client.ask_outlasting(range).await;
        let latest = groups.into_iter().max_by_key(|it| (it.group.epoch, it.leader.is_some()));
        let Some(Outlasting { group: earlier, leader }) = latest else { return Ok(None) };
        let why = "has to return to its old Raft group too, which has no leader now";
        let (leader, node) = leader.ok_or(ExecuteError::Unfit { replica: recovered.id, why })?;
        let address = Address { range: earlier, from: recovered.id, to: leader };
        if !self.has_majority(&address, node).await {
            return Err(unconfirmed(node, earlier, range));
        }
        Ok(Some(Mistake { recovered, client, earlier }))
    }

    /// Stops all recovered replicas, replaces them in a single write, and only then starts the old ones. After an error
    /// in that write, starts the recovered ones again.
    async fn undo(&self, slots: &mut Slots, mut mistakes: Vec<Mistake>) -> Result<(), KvError> {
        // A store keeps its state in memory until its next replica starts. The store without data of its own, which
        // decides who may use the others, therefore starts last.
        mistakes.sort_by_key(|it| !it.recovered.machine.keeps_data());
        let (mut changes, mut parents) = (Vec::new(), Vec::new());
        for mistake in &mistakes {
            parents.push(self.prepare_undo(slots, mistake, &mut changes)?);
        }
        for Mistake { recovered, client, .. } in &mistakes {
            self.replicas.write().remove(&recovered.id.counter);
            client.part();
            // Without a replica, this node may turn to the old Raft group at once.
            recovered.machine.on_archived();
        }
        for mistake in &mistakes {
            mistake.recovered.stop("the recovery of its range was undone, and the old Raft group continues").await;
        }
        let archived: Vec<u64> = mistakes.iter().map(|it| it.recovered.id.counter).collect();
        let returned: Vec<u64> = parents.iter().flatten().copied().collect();
        changes.extend(archived.iter().copied().map(super::archive::completing));
        let mut outcome = self.swap(slots, &archived, &returned, changes).await;
        let live: Vec<Option<u64>> = if outcome.is_ok() {
            for mistake in &mistakes {
                // This also applies entries that were never committed, so the replica must not be used again.
                self.complete(&mistake.recovered).await;
            }
            parents
        } else {
            archived.into_iter().map(Some).collect()
        };
        for (mistake, live) in mistakes.iter().zip(live) {
            let record = slots.records.iter().find(|record| Some(record.counter) == live).cloned();
            if let Some(record) = record
                && let Err(error) = self.open(&mistake.client, &record).await
            {
                self.broken.lock().insert(record.counter, (record, error.to_string()));
                outcome = Err(error);
            }
        }
        outcome
    }

    /// Adds the notes for undoing a recovery to `changes`. Returns the number of the old replica, if it can return.
    /// Otherwise the leader of the old Raft group will give this node a new one.
    fn prepare_undo(
        &self,
        slots: &Slots,
        mistake: &Mistake,
        changes: &mut Vec<Change>,
    ) -> Result<Option<u64>, KvError> {
        let (recovered, earlier) = (&mistake.recovered, mistake.earlier);
        let slot = Slot(recovered.id.counter);
        let origin = Origin::find(&*self.shared.log, slot)?;
        let fork = match origin.as_ref().map_or(Fork::Unknown, |origin| origin.fork_from(&earlier)) {
            Fork::At(id) => recovered.common(id).map_or(Fork::Unknown, Fork::At),
            fork => fork,
        };
        let parent = origin.and_then(|origin| origin.parent).filter(|slot| self.can_return(slots, *slot, earlier));
        tracing::warn!(
            store = recovered.store, range = %recovered.range, %earlier, replica = %recovered.id,
            fork = fork.last_common().map(|id| id.index), last = recovered.last().map(|id| id.index),
            "undoing the recovery of a range, because the old Raft group works and continues: the recovered replica on this node is archived"
        );
        changes.push(Archived::new(self.shared.clock.wall(), Some(earlier), fork).change(slot));
        changes.extend(parent.map(|parent| Change::Delete(slot_key(parent, ARCHIVED))));
        Ok(parent.map(|parent| parent.0))
    }

    /// Confirms that a replica on this node works in an older Raft group that continues instead of `recovered`. The
    /// reply names that group, and its leader if it is known.
    pub(super) fn answer_outlasts(&self, recovered: RangeId) -> Result<BytesMut, Refusal> {
        let outlasts =
            |it: &&Arc<Replica>| recovered.succeeds(&it.range) && it.range.outlasts(it.working_since(), recovered);
        let earlier = self.replicas.read().values().find(outlasts).cloned().ok_or(Refusal::Unknown)?;
        let leader = earlier.leader();
        #[cfg(feature = "sim")]
        let leader = match crate::sim::has(crate::sim::Fault::IgnoreSuspensions) {
            true => leader.or(Some((earlier.id, self.shared.node))),
            false => leader,
        };
        Ok(Outlasting { group: earlier.range, leader }.reply())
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

    /// Checks whether the leader of the old Raft group accepts the log format of this node, and a majority answers it
    /// now. The leader asks the majority before it answers.
    ///
    /// A leader that was suspended (for example, with its virtual machine) continues with the state from before, and at
    /// first believes that its majority still works. Without this check, it would undo a recovery that was necessary.
    async fn has_majority(&self, address: &Address, node: NodeId) -> bool {
        #[cfg(feature = "sim")]
        if crate::sim::has(crate::sim::Fault::IgnoreSuspensions) {
            return true;
        }
        let body = self.shared.network.for_readers(address.head(kind::ASK, 0));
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
