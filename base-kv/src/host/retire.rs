//! Notifies replicas that they were removed from their range, and deletes them.

use super::record::{Record, State};
use super::{Inner, Slots};
use crate::engine::Sync;
use crate::raft::wire::{self, Address, Refusal, kind};
use crate::raft::{Change, Failed, LogId, Machine, Membership, RECORD, Slot, data_slot_span, put_log_id, read_log_id};
use crate::raft::{put_membership, read_membership, slot_key};
use crate::range::{Phase, Replica};
use base_kv_api::{KvError, ReplicaId};
use base_rpc::{Lane, Service};
use base_task::critical;
use base_types::NodeId;
use base_types::wire::{Reader, WireError};
use bytes::BytesMut;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Time without a leader after which a replica asks whether it is still a member, and the pause between two such
/// questions.
const LEADERLESS: Duration = Duration::from_secs(5);
const ASK_DEADLINE: Duration = Duration::from_secs(2);
const TELL_AGAIN: Duration = Duration::from_secs(1);
const TELL_TIMES: usize = 5;

/// Encodes the members of a range as of the last applied log entry, as proof for removed replicas. A replica that is
/// missing in this list was removed for good or never became a member, because replica IDs are never reused. This does
/// not hold if the replica knows a later list.
pub(super) fn put_proof(out: &mut BytesMut, machine: &Machine) {
    let (at, membership) = machine.members();
    put_log_id(out, at.as_ref());
    put_membership(out, membership.membership());
}

pub(super) fn read_proof(r: &mut Reader) -> Result<(Option<LogId>, Membership), WireError> {
    Ok((read_log_id(r)?, read_membership(r)?))
}

/// Returns whether a membership proves that a replica was removed.
pub(super) fn removed(replica: &Replica, at: Option<LogId>, members: &Membership) -> bool {
    let known = *replica.membership().log_id();
    at.is_some() && at >= known && members.get_node(&replica.id).is_none()
}

impl Inner {
    /// Notifies replicas in the background that they were removed from their range.
    pub(super) fn tell_removed(&self, leader: &Arc<Replica>, gone: Vec<(ReplicaId, NodeId)>) {
        let mut proof = BytesMut::new();
        put_proof(&mut proof, &leader.machine);
        for (to, node) in gone {
            let (network, proof) = (Arc::clone(&self.shared.network), proof.clone());
            let address = Address { range: leader.range, from: leader.id, to };
            critical("replica removal").spawn(async move {
                let mut body = address.head(kind::RETIRE, proof.len());
                body.extend_from_slice(&proof);
                let body = body.freeze();
                for _ in 0..TELL_TIMES {
                    let asked = network.ask(node, Lane::Bulk, Service::REPLICA, body.clone(), ASK_DEADLINE).await;
                    match asked {
                        // A refusal means that the replica is already gone.
                        Ok(_) | Err(Failed::Refused(_)) => return,
                        // If no attempt succeeds, the replica itself will ask whether it was removed.
                        Err(_) => tokio::time::sleep(TELL_AGAIN).await,
                    }
                }
            });
        }
    }

    /// Asks the other members of the range whether the range has removed this replica, if the replica has had no leader
    /// for a while.
    pub(super) fn ask_if_removed(self: &Arc<Self>, replica: &Arc<Replica>) {
        if replica.fence.is_frozen() || !replica.leaderless(replica.stretch(LEADERLESS)) {
            return;
        }
        let membership = replica.membership();
        if membership.log_id().is_none() {
            return self.retire_blank(replica);
        }
        let mut others: BTreeMap<_, _> = membership.membership().nodes().map(|(id, host)| (*id, host.0)).collect();
        // All members that the replica knows may have been replaced while its node was down.
        let told = self.registered(replica.store, replica.range.id).and_then(|client| client.remote.members());
        others.extend(told.into_iter().filter(|told| told.range == replica.range).flat_map(|told| told.replicas));
        others.remove(&replica.id);
        let (inner, replica) = (Arc::clone(self), Arc::clone(replica));
        critical("replica removal").spawn(async move {
            let mut proofs: FuturesUnordered<_> =
                others.into_iter().map(|member| inner.proof_through(&replica, member)).collect();
            while let Some(proof) = proofs.next().await {
                let Some((at, members)) = proof else { continue };
                if removed(&replica, at, &members)
                    && let Err(error) = inner.retire(replica.id.counter).await
                {
                    tracing::error!(range = %replica.range, %error, "could not delete the data of a replica that was removed from its range");
                }
                return;
            }
        });
    }

    /// Asks a member for the leader's [proof](Inner::proof). If the member names another leader, asks that one, because
    /// it may have joined the range after the replica's last list of members.
    async fn proof_through(
        &self,
        replica: &Replica,
        member: (ReplicaId, NodeId),
    ) -> Option<(Option<LogId>, Membership)> {
        let ask = |(to, node)| {
            let body = Address { range: replica.range, from: replica.id, to }.head(kind::ASK, 0).freeze();
            self.shared.network.ask(node, Lane::Bulk, Service::REPLICA, body, ASK_DEADLINE)
        };
        let answer = match ask(member).await {
            Err(Failed::Refused(Refusal::NotLeader(Some(leader)))) => ask(leader).await,
            answer => answer,
        };
        read_proof(&mut answer.ok()?).ok()
    }

    /// Deletes a replica that has never got a log entry, if this node can use the replicas of other nodes instead. The
    /// leader that asked for the replica has probably failed before it made the replica a member. Nobody else would
    /// remove the replica, and it would keep this node from using the range after a restart.
    fn retire_blank(self: &Arc<Self>, replica: &Arc<Replica>) {
        if !self.registered(replica.store, replica.range.id).is_some_and(|client| client.remote.knows_members()) {
            return;
        }
        let (inner, replica) = (Arc::clone(self), Arc::clone(replica));
        critical("replica removal").spawn(async move {
            if let Err(error) = inner.retire(replica.id.counter).await {
                tracing::error!(range = %replica.range, %error, "could not delete a replica that never became a member of its range");
            }
        });
    }

    /// Returns the committed list of a range's members, with which other nodes can check whether their replicas were
    /// removed. Fails unless this replica is certain to lead and no change of membership is in progress.
    pub(super) async fn proof(&self, replica: &Replica) -> Result<BytesMut, Refusal> {
        let leads = *replica.phase.borrow() == Phase::Leading && replica.read_index().await.is_some();
        let committed = replica.machine.membership();
        if !leads || committed.log_id() != replica.membership().log_id() {
            return Err(Refusal::NotLeader(replica.leader()));
        }
        let mut out = wire::done(256);
        put_proof(&mut out, &replica.machine);
        Ok(out)
    }

    /// Stops a replica that is no longer a member, and deletes its data.
    pub(super) async fn retire(&self, counter: u64) -> Result<(), KvError> {
        let mut slots = self.slots.lock().await;
        self.end(&mut slots, counter, State::Retired).await?;
        self.forget(&mut slots, counter).await
    }

    /// Stops a replica for good. Before that, records on disk whether the replica's data is kept ([`State::Archived`])
    /// or will be deleted ([`State::Retired`]).
    pub(super) async fn end(&self, slots: &mut Slots, counter: u64, state: State) -> Result<(), KvError> {
        let Some(record) = slots.records.iter_mut().find(|record| record.counter == counter) else { return Ok(()) };
        let ended = Record { state, ..record.clone() };
        let mut changes = vec![Change::Put(slot_key(Slot(counter), RECORD), ended.encode())];
        // Only the Raft log has the latest changes on disk, until `complete` ends.
        if state == State::Archived {
            changes.push(super::archive::completing(counter));
        }
        self.shared.writer.write(changes).await?;
        *record = ended;
        let Some(replica) = self.replicas.write().remove(&counter) else { return Ok(()) };
        tracing::info!(store = replica.store, range = %replica.range, replica = %replica.id, ?state, "stopping a replica, because it was archived or removed from its range");
        if let Some(client) = self.registered(replica.store, replica.range.id) {
            if state == State::Archived { client.part() } else { client.put(None) }
        }
        replica.stop("the replica was removed from its range").await;
        if state == State::Retired {
            replica.machine.on_removed();
        }
        Ok(())
    }

    /// Deletes the data and the record of a replica.
    pub(super) async fn forget(&self, slots: &mut Slots, counter: u64) -> Result<(), KvError> {
        let data = Arc::clone(&self.shared.data);
        let removed = crate::off_thread::off_thread(move || {
            let span = data_slot_span(Slot(counter));
            let size = data.size(&span.start..&span.end);
            data.write(Sync::Never, &mut |batch| {
                batch.delete_range(&span.start..&span.end);
                batch.freed(size);
            })?;
            // Flush the deletion before the record is removed, so that no data can reappear.
            data.flush()
        });
        removed.await.map_err(|e| KvError { doing: "remove a replica", cause: e.to_string() })??;
        self.shared.writer.write(vec![Change::Forget(Slot(counter))]).await?;
        slots.records.retain(|record| record.counter != counter);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host_test::Disk;
    use base_kv_api::RangeClient;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_replica_whose_end_could_not_be_stored_does_not_count_as_archived() {
        let disk = Disk::new();
        let (host, range) = disk.open().await;
        range.ready().await;
        disk.log.break_after(0);
        let mut slots = host.inner.slots.lock().await;
        assert!(host.inner.end(&mut slots, 1, State::Archived).await.is_err());
        assert!(slots.records[0].is_live());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_data_of_a_removed_replica_is_deleted_once_the_disk_has_space() {
        let disk = Disk::new();
        let (host, range) = disk.open().await;
        range.ready().await;
        disk.data.fill_up(true);
        assert!(host.inner.retire(1).await.is_err());
        disk.data.fill_up(false);
        host.inner.trim_archives(Duration::MAX).await;
        assert_eq!(host.inner.slots.lock().await.records, []);
        host.shutdown().await.unwrap();
    }
}
