//! Takes every change of voters through a joint configuration.
//!
//! openraft skips that step if all old and new quorums overlap. One of two voters could then remove the other, or add
//! a third, without the other's knowledge. But a lossless recovery relies on half of the voters having seen every
//! committed change (`host/recover.rs`). Skipping the step is also unsafe if the next leader runs Hermod 0.3, which may
//! change the voters before it has committed an entry.

use super::{Host, LogId, Membership, Raft, Types};
use base_kv_api::ReplicaId;
use futures_util::future::BoxFuture;
use openraft::ChangeMembers;
use openraft::errors::{ClientWriteError, ForwardReason, MembershipError, RaftError};
use openraft::membership::RaftMembershipEdit;
use openraft::raft::Precondition;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Pause before a step is repeated that found the leader's lease expired.
const LEASE_POLL: Duration = Duration::from_millis(20);

type Edit = ChangeMembers<ReplicaId, Host>;
pub(crate) type ChangeError = RaftError<Types, ClientWriteError<Types>>;

/// The part of a membership change that fits into one log entry.
#[derive(Clone, Debug)]
pub(crate) struct Step(Edit);

/// Returns the edit that replaces a joint configuration by its new voters.
fn leave_joint() -> Edit {
    Edit::AddVoterIds(BTreeSet::new())
}

impl std::fmt::Display for Step {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl RaftMembershipEdit<Membership> for Step {
    type Error = <Edit as RaftMembershipEdit<Membership>>::Error;

    fn apply(self, current: &Membership, retain: bool) -> Result<Membership, MembershipError<ReplicaId, Self::Error>> {
        let goal = self.0.apply(current, retain)?;
        if goal.get_joint_config().iter().all(|voters| current.get_joint_config().contains(voters)) {
            return Ok(goal);
        }
        let both = [leave_joint().apply(current, retain)?, goal];
        let voters = both.iter().flat_map(Membership::get_joint_config).cloned().collect();
        let nodes: BTreeMap<_, _> = both.iter().flat_map(Membership::nodes).map(|(id, host)| (*id, *host)).collect();
        Ok(Membership::new(voters, nodes)?)
    }
}

fn lacks_lease(error: &ChangeError) -> bool {
    matches!(error, RaftError::APIError(ClientWriteError::ForwardToLeader(to)) if to.reason == ForwardReason::LeaseExpired)
}

/// Changes the members of a Raft group, unless the membership from log entry `at` has been replaced. With `retain`,
/// replicas that lose their vote stay as learners. Returns the log entry with the final membership.
///
/// openraft refuses writes while the leader's lease has expired (`RaftCore::ensure_writable_leader_handler`), which one
/// late heartbeat causes. Each step waits up to `patience` for the next one.
pub(crate) fn change_members(
    raft: &Raft,
    mut at: Option<LogId>,
    mut edit: Edit,
    retain: bool,
    patience: Duration,
) -> BoxFuture<'_, Result<LogId, ChangeError>> {
    Box::pin(async move {
        loop {
            let until = Instant::now() + patience;
            let written = loop {
                let unchanged = Precondition::LastMembershipLogId { last_membership_log_id: at };
                match raft.change_membership_if(Step(edit.clone()), retain, [unchanged]).await {
                    Err(error) if lacks_lease(&error) && Instant::now() < until => sleep(LEASE_POLL).await,
                    written => break written?,
                }
            };
            if written.membership.is_none_or(|members| members.get_joint_config().len() == 1) {
                return Ok(written.log_id);
            }
            (at, edit) = (Some(written.log_id), leave_joint());
        }
    })
}
