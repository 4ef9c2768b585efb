//! Decides which replicas of a range can vote: a learner must have caught up. Under `ackPolicy: insync`, where each
//! acknowledgement waits for all voters, a voter that delays acknowledgements becomes a learner.

use super::Replica;
use crate::raft::{ChangeError, LogId};
use base_kv_api::ReplicaId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{ChangeMembers, Instant, ServerState};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;

/// Number of log entries that a learner may lack and still become a voter, because it will receive them within a
/// moment.
const CAUGHT_UP: u64 = 1_000;
/// Maximum time that acknowledgements wait for a voter. A voter that answers no heartbeats for this time is demoted,
/// too.
const TIMEOUT: Duration = Duration::from_secs(1);

impl Replica {
    /// Checks whether a learner can become a voter now: it answers, and has nearly all log entries. Under `ackPolicy:
    /// insync`, it must receive all entries that the leader has now, because commits are about to wait for it.
    /// Otherwise returns what is wrong with it.
    pub(crate) async fn may_vote(&self, learner: ReplicaId) -> Result<(), &'static str> {
        let time_limit = self.stretch(TIMEOUT);
        let mut metrics = self.raft.metrics();
        // A new learner may not have answered yet.
        let answers = metrics.wait_until(|now| {
            let answered = now.heartbeat.as_ref().and_then(|all| all.get(&learner).copied().flatten());
            answered.is_some_and(|at| at.elapsed() < time_limit)
        });
        let Ok(Ok(now)) = timeout(time_limit, answers).await else { return Err("does not answer") };
        let last = now.last_log_index.unwrap_or(0);
        let lacks = if self.in_sync.is_some() { 0 } else { CAUGHT_UP };
        let caught_up = metrics.wait_until(|now| {
            let matched = now.replication.as_ref().and_then(|all| all.get(&learner).copied().flatten());
            matched.is_some_and(|matched| matched.index + lacks >= last)
        });
        let waits = if self.in_sync.is_some() { time_limit } else { Duration::ZERO };
        match timeout(waits, caught_up).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err("has not caught up"),
        }
    }

    /// Demotes voters to learners if they delay acknowledgements and the remaining voters are a majority.
    /// `ReplicaCntBalancer` makes them voters again when they have caught up. Must be called each time the node's
    /// heartbeat timer fires.
    pub(crate) fn suspend_late(self: &Arc<Self>) {
        let Some(in_sync) = &self.in_sync else { return };
        let time_limit = self.stretch(TIMEOUT);
        let (late, remaining, at) = {
            let metrics = self.raft.metrics();
            let now = metrics.borrow_watched();
            let (at, committed) = (*now.membership_config.log_id(), *now.committed_membership_config.log_id());
            let config = now.membership_config.membership().get_joint_config();
            let Some(voters) = config.last() else { return };
            // A leader that knows the voters needs no update here: it has taken each new set of voters from its own
            // log, where the set counts at once.
            if now.state != ServerState::Leader || !in_sync.knows_voters() {
                in_sync.set_voters(voters);
                in_sync.excuse(BTreeSet::new());
                return;
            }
            let silent = now.heartbeat.iter().flatten().filter(|(id, at)| {
                **id != self.id && voters.contains(*id) && at.is_some_and(|at| at.elapsed() >= time_limit)
            });
            let late: BTreeSet<_> = silent.map(|(id, _)| *id).chain(in_sync.late(time_limit)).collect();
            let remaining: BTreeSet<_> = voters.difference(&late).copied().collect();
            let dispensable = remaining.len() * 2 > voters.len() && remaining.contains(&self.id);
            let late = if dispensable { late } else { BTreeSet::new() };
            // Only after the present change of membership can a voter be demoted. If the change waited for that voter,
            // it would never end.
            if at != committed || config.len() > 1 {
                in_sync.excuse(late);
                return;
            }
            in_sync.excuse(BTreeSet::new());
            if late.is_empty() {
                return;
            }
            (late, remaining, at)
        };
        if self.suspending.swap(true, Ordering::AcqRel) {
            return;
        }
        let replica = Arc::clone(self);
        base_task::critical("change of voters").spawn(async move {
            let changed = replica.demote_all_but(remaining, at).await;
            let (store, range) = (replica.store, replica.range);
            match changed {
                Ok(_) => tracing::warn!(store, %range, ?late, "demoted voters to learners: they delay all commits"),
                Err(error) => tracing::warn!(store, %range, ?late, %error, "can't demote voters that delay commits"),
            }
            replica.suspending.store(false, Ordering::Release);
        });
    }

    /// Demotes all other voters of the membership from log entry `at`. A new leader must commit an entry before it may
    /// change the membership, so that entry can't wait for the voters that are about to be demoted.
    async fn demote_all_but(&self, voters: BTreeSet<ReplicaId>, at: Option<LogId>) -> Result<LogId, ChangeError> {
        let demote = || self.change_members(at, ChangeMembers::ReplaceAllVoters(voters.clone()), true);
        let outcome = demote().await;
        if let Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error))) = &outcome
            && matches!(error, ChangeMembershipError::UncommittedLeaderLog(_))
            && let (Some(in_sync), Some(last)) = (&self.in_sync, self.last())
        {
            in_sync.commit_first_entry(last.index, voters.clone());
            if timeout(self.stretch(TIMEOUT), self.machine.reached(last.index)).await.is_ok() {
                return demote().await;
            }
        }
        outcome
    }
}
