//! The interface through which the code of a store (such as the persistent sessions) uses its range: it sends commands,
//! gets replies, and reads the replica on this node.

mod answers;
mod client;
mod election_timer;
mod follow;
mod growth;
mod majority_clock;
mod merge;
mod outlasting;
mod proposer;
mod purge;
mod queue;
mod reads;
mod remote;
mod remote_proposer;
mod replica;
mod requests;
mod resend;
mod session;
mod stopped;
mod suspend;
mod winning_lineage;

pub(crate) use client::Client;
pub(crate) use outlasting::Outlasting;
pub use remote::RangeMembers;
pub(crate) use replica::{Phase, Replica, Shared, Start};
pub(crate) use requests::AppendReply;
pub(crate) use stopped::Stopped;

use crate::stats::RangeStats;
use async_trait::async_trait;
use base_kv_api::{Answerer, KvError, KvRead, MutateError, MutateFuture, RangeClient, RangeId, ReplicaId};
use base_types::Chain;
use bytes::Bytes;
use std::sync::{Arc, Weak};

/// Store and number that identify a range on every node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RangeSpec {
    /// Name of the store: `dist` (subscriptions), `inbox` (persistent sessions) or `retain` (retained messages).
    pub store: &'static str,
    /// Number of the range within the store. Range 0 is the whole store. If the data of a store is spread over several
    /// ranges, these have other numbers.
    pub id: u64,
}

impl RangeSpec {
    /// Returns the range that contains a whole store.
    #[must_use]
    pub fn whole(store: &'static str) -> Self {
        Self { store, id: 0 }
    }
}

/// Handle through which the code of a store uses its range: it reads the replica on this node and sends commands to the
/// leader. Cheap to clone.
///
/// The handle exists before this node has a replica. Until then, commands wait and reads fail.
#[derive(Clone)]
pub struct Range {
    pub(crate) client: Arc<Client>,
}

impl Range {
    /// Returns the id of the range, once this node has a replica of it.
    #[must_use]
    pub fn id(&self) -> Option<RangeId> {
        self.client.replica().map(|replica| replica.range)
    }

    /// Returns the id of the replica on this node, if there is one.
    #[must_use]
    pub fn replica_id(&self) -> Option<ReplicaId> {
        self.client.replica().map(|replica| replica.id)
    }

    /// Returns statistics of the replica on this node, if there is one.
    #[must_use]
    pub fn stats(&self) -> Option<RangeStats> {
        self.client.stats()
    }

    /// Returns the number of log entries that this node has proposed and that have no outcome yet.
    #[cfg(test)]
    pub(crate) fn under_way(&self) -> usize {
        self.client.session.under_way()
    }
}

#[async_trait]
impl RangeClient for Range {
    fn mutate(&self, command: Bytes) -> MutateFuture {
        self.client.mutate(&command, false, None)
    }

    fn mutate_in_chain(&self, command: Bytes, chain: Chain) -> MutateFuture {
        self.client.mutate(&command, false, Some(&chain))
    }

    fn mutate_from_reserve(&self, command: Bytes) -> MutateFuture {
        self.client.mutate(&command, true, None)
    }

    fn read(&self, with: &mut dyn FnMut(&dyn KvRead) -> Result<(), KvError>) -> Result<(), KvError> {
        match self.client.replica() {
            Some(replica) => replica.machine.read(with),
            None => Err(KvError { doing: "read", cause: "this node has no replica of the range yet".into() }),
        }
    }

    async fn linearize(&self) -> Result<(), MutateError> {
        if self.is_remote() {
            return Err(MutateError::NoLeader);
        }
        self.client.outside_quarantine(|| self.client.linearize()).await
    }

    async fn ready(&self) {
        self.client.ready().await;
    }

    fn is_remote(&self) -> bool {
        self.client.remote.is_active()
    }

    async fn until_remote(&self, remote: bool) {
        self.client.remote.until(remote).await;
    }

    fn ask(&self, question: Bytes, is_fresh: bool) -> MutateFuture {
        self.client.ask(question, is_fresh)
    }

    fn answer_with(&self, answerer: Weak<dyn Answerer>) {
        self.client.answer_with(answerer);
    }

    fn may_write(&self, log_format: u32) -> bool {
        self.client.shared.log_format.may_write(log_format)
    }

    fn lineage(&self) -> Option<RangeId> {
        self.id()
    }

    async fn is_outlasted(&self, recovered: RangeId) -> bool {
        !self.client.ask_outlasting(recovered).await.is_empty()
    }
}
