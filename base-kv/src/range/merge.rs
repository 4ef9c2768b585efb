//! Passes proposals to Raft while this replica leads. If the data of the store is spread over several ranges, the
//! leader merges all proposals that wait into one log entry, whichever nodes they come from.
//!
//! Each log entry costs processor time on each replica, however small it is. With a single range, the commands of a
//! node fill its log entries. With eight ranges, each node has an eighth of them for each range, so that nearly every
//! command would have a log entry of its own.
//!
//! So a few commands wait while earlier ones are in progress, and many commands don't ([`are_many`]). This holds for
//! the proposals of a node as well as for the log entries of the leader. On slow links, each such wait would take a
//! whole round trip, so it ends after [`FEW_WAIT`].

use super::proposer::RefusalGuard;
use super::queue::are_many;
use super::replica::{Phase, Replica, Shared};
use crate::raft::wire::{self, Refusal};
use crate::raft::{Callback, Origin, Proposal, Types, outcome_reply};
use base_rpc::Reply;
use bytes::BytesMut;
use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, sleep_until};

/// First format of the Raft log with merged entries.
const MERGED_FORMAT: u32 = 3;
/// Room for the merged entries that are in progress. A small entry needs all of it, so it is written only if no other
/// is in progress. After [`FEW_WAIT`], it needs only one unit.
const ROOM: u32 = 8;
/// Room that a large entry needs.
const LARGE: u32 = ROOM / 2;
/// Time after which a few commands no longer wait for the outcome of earlier ones.
pub(super) const FEW_WAIT: Duration = Duration::from_millis(50);

/// Proposal that waits for Raft, with the node that has sent it.
pub(super) type Proposed = (Proposal, Sender);

/// Node that has sent a proposal, and gets the result.
pub(super) enum Sender {
    Other(Reply),
    /// The node of this replica. It only has to know whether the proposal was refused.
    Own(RefusalGuard),
}

/// Takes proposals from the queue, and passes them to Raft in the order in which they arrived.
pub(super) async fn take_proposals(replica: Arc<Replica>, mut proposals: mpsc::Receiver<Proposed>) {
    let mut phase = replica.phase.subscribe();
    let mut room = Arc::new(Semaphore::new(ROOM as usize));
    loop {
        replica.has_next.store(false, Ordering::Release);
        let first = tokio::select! {
            proposal = proposals.recv() => match proposal {
                Some(proposal) => proposal,
                None => return,
            },
            _ = phase.wait_for(|phase| matches!(phase, Phase::Stopped(_))) => return,
        };
        let (mut batch, mut permit, until) = (vec![first], None, Instant::now() + FEW_WAIT);
        while permit.is_none() && replica.merges() && *replica.phase.borrow() == Phase::Leading {
            let is_large = replica.gather(&mut proposals, &mut batch);
            let is_small = !is_large && Instant::now() < until;
            replica.has_next.store(true, Ordering::Release);
            let needed = if is_large {
                LARGE
            } else if is_small {
                ROOM
            } else {
                1
            };
            let room = Arc::clone(&room).acquire_many_owned(needed);
            permit = tokio::select! {
                permit = room => permit.ok(),
                Some(next) = proposals.recv(), if is_small => {
                    batch.push(next);
                    None
                }
                () = sleep_until(until), if is_small => None,
                _ = phase.wait_for(|phase| *phase != Phase::Leading) => None,
            };
        }
        if permit.is_some() {
            replica.gather(&mut proposals, &mut batch);
        }
        if *replica.phase.borrow() == Phase::Leading {
            replica.write(batch, permit).await;
            continue;
        }
        // The outcome of entries from this leadership may stay unknown. They must not take the room of later ones.
        room = Arc::new(Semaphore::new(ROOM as usize));
        for (_, sender) in batch {
            if let Sender::Other(reply) = sender {
                reply.send(wire::reply(Err(Refusal::NotLeader(replica.leader()))));
            }
        }
    }
}

/// Returns whether the leader of a range merges proposals. The leader of a store's single range does not.
pub(super) fn merges(id: u64, shared: &Shared) -> bool {
    id != 0 && shared.log_format.may_write(MERGED_FORMAT)
}

impl Replica {
    /// Returns whether this leader merges proposals. The leader of a store's single range does not.
    pub(super) fn merges(&self) -> bool {
        merges(self.range.id, &self.shared)
    }

    /// Adds the proposals that wait in the queue, until the log entry is full. Returns whether there are
    /// [many commands](are_many).
    fn gather(&self, proposals: &mut mpsc::Receiver<Proposed>, batch: &mut Vec<Proposed>) -> bool {
        let mut size: usize = batch.iter().map(|(proposal, _)| proposal.0.len()).sum();
        while size < self.shared.config.entry_bytes
            && let Ok(next) = proposals.try_recv()
        {
            size += next.0.0.len();
            batch.push(next);
        }
        are_many(batch.iter().map(|(proposal, _)| proposal.count()).sum(), size)
    }

    /// Writes these proposals to the Raft log as one entry, and answers them when it is committed and applied. `permit`
    /// is returned then.
    async fn write(&self, batch: Vec<Proposed>, permit: Option<OwnedSemaphorePermit>) {
        let (mut proposals, senders): (Vec<Proposal>, Vec<Sender>) = batch.into_iter().unzip();
        // A node without a replica gets the outcome from here.
        let remote = |proposal: &Proposal| proposal.origin().ok().flatten().filter(|_| proposal.is_remote());
        let remotes: Vec<Option<Origin>> = proposals.iter().map(remote).collect();
        let (machine, shared) = (Arc::clone(&self.machine), self.shared.clone());
        let callback = Callback(Box::new(move |result: ClientWriteResult<Types>| {
            drop(permit);
            for (remote, sender) in remotes.into_iter().zip(senders) {
                let outcome = |origin: Origin| outcome_reply(machine.outcome_of(&origin), shared.full_disk());
                match sender {
                    Sender::Own(unless) if result.is_ok() => unless.not(),
                    Sender::Own(_) => {}
                    Sender::Other(reply) => {
                        let done = || remote.map_or_else(|| wire::done(0), outcome);
                        reply.send(wire::reply(answer(&result, done)));
                    }
                }
            }
        }));
        let stamped = self.shared.clock.wall();
        let entry = match proposals.pop() {
            Some(only) if proposals.is_empty() => only.restamped(stamped),
            last => {
                proposals.extend(last);
                Proposal::merged(&proposals, stamped)
            }
        };
        self.growth.add(entry.count());
        // If Raft has ended, the replies are dropped, and the senders look for another leader.
        let _ = self.raft.client_write_ff(entry, Some(callback)).await;
    }
}

/// Returns the answer to a node whose proposal was in a log entry with this result.
fn answer(result: &ClientWriteResult<Types>, done: impl FnOnce() -> BytesMut) -> Result<BytesMut, Refusal> {
    match result {
        Ok(_) => Ok(done()),
        Err(ClientWriteError::ForwardToLeader(to)) => {
            Err(Refusal::NotLeader(to.leader_id.zip(to.leader_node.map(|host| host.0))))
        }
        Err(error) => Err(Refusal::Failed(error.to_string())),
    }
}
