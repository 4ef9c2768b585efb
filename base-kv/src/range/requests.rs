//! Queues for the requests of other nodes to a replica. Passes log entries from leaders to Raft in the order in which
//! they arrived; `merge.rs` does this for proposals.

use super::merge::{Proposed, Sender, take_proposals};
use super::replica::{Phase, Replica};
use crate::raft::wire::{self, Refusal};
use crate::raft::{Entry, Proposal, Types};
use base_kv_api::KvError;
use base_rpc::Reply;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest, VoteResponse};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::{mpsc, oneshot};

/// Maximum number of append requests that wait for Raft.
const APPENDS_WAITING: usize = 256;
/// Maximum number of proposals that wait for Raft.
const PROPOSALS_WAITING: usize = 256;

type Append = (AppendEntriesRequest<Types>, AppendReply);

/// Queues for the requests of other nodes to a replica.
pub(super) struct RequestQueues {
    appends: mpsc::Sender<Append>,
    proposals: mpsc::Sender<Proposed>,
}

/// Requests in the queues of a replica that has not started yet.
pub(super) struct WaitingRequests {
    appends: mpsc::Receiver<Append>,
    proposals: mpsc::Receiver<Proposed>,
}

impl RequestQueues {
    pub(super) fn new() -> (Self, WaitingRequests) {
        let (appends, waiting_appends) = mpsc::channel(APPENDS_WAITING);
        let (proposals, waiting_proposals) = mpsc::channel(PROPOSALS_WAITING);
        (Self { appends, proposals }, WaitingRequests { appends: waiting_appends, proposals: waiting_proposals })
    }
}

impl WaitingRequests {
    /// Starts the tasks that pass all requests to the Raft instance of `replica`, until it stops.
    pub(super) fn pass_to(self, replica: &Arc<Replica>) {
        replica.start_task("Raft appends", take_appends(Arc::clone(replica), self.appends));
        replica.start_task("Raft proposals", take_proposals(Arc::clone(replica), self.proposals));
    }
}

/// Destination of the reply to an append request: the node that sent the request, or a task that gathers the replies to
/// several requests.
pub(crate) enum AppendReply {
    Alone(Reply),
    Gathered(oneshot::Sender<Bytes>),
}

impl AppendReply {
    pub(crate) fn send(self, bytes: Bytes) {
        match self {
            Self::Alone(reply) => reply.send(bytes),
            // The gathering task may already have ended.
            Self::Gathered(sender) => _ = sender.send(bytes),
        }
    }
}

impl Replica {
    /// Passes an append request from a leader to Raft, in the order of the calls.
    pub(crate) fn append(&self, request: AppendEntriesRequest<Types>, back: AppendReply) {
        // If too many requests wait, this one is dropped, and its sender gets a refusal.
        let _ = self.requests.appends.try_send((request, back));
    }

    /// Returns the reason why this replica can't follow the leader that sent `request`; see [`LogStore::contradicts`].
    /// Requests of a replaced leader do not count, because Raft refuses them.
    fn contradicts(&self, request: &AppendEntriesRequest<Types>) -> Option<KvError> {
        let ids = request.prev_log_id.iter().chain(request.entries.iter().map(|entry| &entry.log_id));
        self.log.contradicts(ids).filter(|_| request.vote >= self.vote())
    }

    /// Returns the answer to a candidate that lacks committed entries of this replica; see [`LogStore::contradicts`].
    ///
    /// Raft compares only the last entries. That is enough unless a node runs on an older copy of its data: it can vote
    /// a second time in the same term, and then this term has two logs.
    pub(crate) fn refuse_vote(&self, request: &VoteRequest<Types>) -> Option<VoteResponse<Types>> {
        self.log.contradicts(request.last_log_id.iter())?;
        Some(VoteResponse::new(self.vote(), self.log.last(), false))
    }

    /// Passes a proposal of another node to Raft, in the order of the calls.
    pub(crate) fn propose(&self, proposal: Proposal, reply: Reply) {
        self.propose_for(proposal, Sender::Other(reply));
    }

    /// Passes a proposal to Raft, in the order of the calls.
    pub(super) fn propose_for(&self, proposal: Proposal, sender: Sender) {
        // If too many proposals wait, this one is dropped, and its sender repeats it.
        let _ = self.requests.proposals.try_send((proposal, sender));
    }

    /// Passes an append request to Raft. A refusal is sent at once. If Raft accepts the request, returns its result
    /// when the entries are on disk.
    async fn take_append(self: Arc<Self>, (request, back): Append) -> Option<(AppendResult<Types>, AppendReply)> {
        // Hold the pass until Raft has taken the entries. If the replica is asked to leave the Raft group for a
        // recovery, it does so only after that.
        let Some(_pass) = self.fence.pass() else {
            back.send(wire::reply(Err(Refusal::Unknown)));
            return None;
        };
        if let Some(error) = self.contradicts(&request) {
            back.send(wire::reply(Err(Refusal::Failed(error.cause.clone()))));
            self.refuse(&error);
            return None;
        }
        self.count(&request.entries);
        self.leader_commit.fetch_max(request.leader_commit.map_or(0, |id| id.index), Ordering::Relaxed);
        match self.raft.append_entries(request).await {
            Ok(accepted @ Ok(_)) => return Some((accepted, back)),
            Ok(refused) => self.answer_append(&refused, back),
            Err(error) => back.send(wire::reply(Err(Refusal::Failed(error.to_string())))),
        }
        None
    }

    fn answer_append(&self, result: &AppendResult<Types>, back: AppendReply) {
        if !matches!(result, Err(AppendError::HigherVote(_))) {
            self.record_contact();
            self.works();
        }
        back.send(wire::reply(Ok(wire::append_reply(result))));
    }

    /// Counts entries that are added to the Raft log, and records their timestamps.
    fn count(&self, entries: &[Entry]) {
        for entry in entries {
            let EntryPayload::Normal(proposal) = &entry.payload else { continue };
            self.growth.add(proposal.count());
            if let Ok(stamped) = proposal.stamped() {
                self.majority_clock.has_all_before(stamped);
            }
        }
    }
}

/// Passes append requests from leaders to Raft, in the order in which they arrived, with many in progress at the same
/// time.
///
/// Accepted requests are also answered in order. openraft would answer a heartbeat before earlier entries are on disk,
/// so that a replica with a stalled disk would count toward a working majority, and could become a voter or the leader.
async fn take_appends(replica: Arc<Replica>, mut appends: mpsc::Receiver<Append>) {
    let mut pending = FuturesOrdered::new();
    let mut phase = replica.phase.subscribe();
    loop {
        tokio::select! {
            biased;
            append = appends.recv(), if pending.len() < APPENDS_WAITING => {
                let Some(append) = append else { return };
                pending.push_back(Arc::clone(&replica).take_append(append));
            }
            Some(accepted) = pending.next(), if !pending.is_empty() => {
                if let Some((result, back)) = accepted {
                    replica.answer_append(&result, back);
                }
            }
            _ = phase.wait_for(|phase| matches!(phase, Phase::Stopped(_))) => return,
        }
    }
}
