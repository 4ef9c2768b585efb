//! Carries out the commands of balancers, the policies that decide which nodes hold and lead the replicas: creates
//! ranges, changes their members and moves their leaders.

use super::epoch::ask_members;
use super::notes::{Note, Origin};
use super::retire::put_proof;
use super::{Host, Inner};
use crate::raft::wire::{Address, Refusal, in_term, kind};
use crate::raft::{self, Failed, LogId, Slot, StoredMembership, put_lineages, replica as read_replica};
use crate::range::{Phase, RangeSpec, Replica};
use base_kv_api::balance::Command;
use base_kv_api::{KvError, RangeId, ReplicaId};
use base_rpc::{Lane, Service};
use base_types::NodeId;
use base_types::wire::put_prefixed;
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, PreconditionFailed, RaftError};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// The reason why a command was not carried out. Unless the variant says otherwise, nothing has changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExecuteError {
    /// This node has no replica of this range, or only one that belongs to another cluster or another Raft group.
    #[error("this node has no replica of range {0}")]
    NoReplica(RangeId),
    /// This node does not lead the range.
    #[error("this node does not lead the range; {}", leader.map_or_else(|| "it has no leader now".to_owned(), |node| format!("node {node} leads it")))]
    NotLeader {
        /// The node that leads the range, if it is known.
        leader: Option<NodeId>,
    },
    /// The membership has changed since the command was computed.
    #[error(
        "the command expects that log entry {wanted} has the latest list of replicas, but the list from log entry {found} is in force"
    )]
    Changed {
        /// Index of the log entry with the list of replicas that the command was computed for.
        wanted: u64,
        /// Index of the log entry with the present list of replicas.
        found: u64,
    },
    /// Another change of the range's members is in progress.
    #[error("refused the command: the members of the range are already being changed")]
    Changing,
    /// A change of voters was only half done. Its first step has removed the surplus voters that don't answer. The
    /// second step, which makes learners of the other surplus voters, failed for the reason that this variant contains.
    #[error(
        "removed the surplus voters that don't answer, but could not make learners of the other surplus voters: {0}"
    )]
    HalfDone(Box<ExecuteError>),
    /// A replica is in a state that does not allow the command.
    #[error("replica {replica} {why}")]
    Unfit {
        /// ID of the replica.
        replica: ReplicaId,
        /// The reason, as a sentence without its subject.
        why: &'static str,
    },
    /// The recovery was refused, because a member follows a leader and so a majority works.
    #[error("refused the recovery: the replica on node {node} reports that a majority of the voters works")]
    Working {
        /// The node of the member that follows a leader.
        node: NodeId,
    },
    /// The recovery was refused, because enough voters can be reached to elect a leader.
    #[error("refused the recovery: a majority of the voters can be reached and will elect a leader")]
    MajorityThere,
    /// The recovery was refused, because another reachable member has a longer Raft log.
    #[error(
        "refused the recovery: replica {replica} on node {node} has a longer Raft log, so recover the range from that replica"
    )]
    LongerLog {
        /// ID of the replica with the longer Raft log.
        replica: ReplicaId,
        /// The node of the replica with the longer Raft log.
        node: NodeId,
    },
    /// The recovery was refused, because another node has already recovered the range, or is recovering it now.
    #[error(
        "refused the recovery: node {node} has already recovered the range as {other}, or is recovering it now; if that \
         has no majority either, recover there"
    )]
    Recovered {
        /// The node that reported the other recovery.
        node: NodeId,
        /// The range, with the number (epoch) of the Raft group that the other recovery creates.
        other: RangeId,
    },
    /// The recovery was refused, because the disk has no space for a copy of the replica.
    #[error(
        "refused the recovery: it needs {needed} bytes of disk space to copy the replica, and only {free} are free"
    )]
    NoSpace {
        /// Needed disk space in bytes.
        needed: u64,
        /// Free disk space in bytes.
        free: u64,
    },
    /// The command needed a request to another node, and this request failed or was refused.
    #[error("the request to node {node} failed: {cause}")]
    Node {
        /// The node to which the request was addressed.
        node: NodeId,
        /// The reason why the request failed or was refused.
        cause: String,
    },
    /// This node began to carry out the command, but does not know whether the command succeeded. To find out whether a
    /// change of members succeeded, look at the present members of the range.
    #[error("this node began to carry out the command, but does not know whether the command succeeded: {0}")]
    Unknown(String),
    /// The command needs something that this node does not support. The text names it.
    #[error("this node does not support {0}")]
    Unsupported(&'static str),
    /// The storage engine failed.
    #[error(transparent)]
    Storage(#[from] KvError),
}

/// Time for which a node may take to create a replica.
const MAKE_DEADLINE: Duration = Duration::from_secs(5);
/// Time for which a change of membership may take until it is committed.
const CHANGE_DEADLINE: Duration = Duration::from_secs(10);
const TRANSFER_DEADLINE: Duration = Duration::from_secs(2);
/// Time that a voter may take to confirm that it is reachable while it takes over the leadership. `THERE_AGAIN` is the
/// pause between two of these checks.
const THERE_DEADLINE: Duration = Duration::from_secs(1);
const THERE_AGAIN: Duration = Duration::from_millis(50);

impl Host {
    /// Carries out a command that a balancer has given for a store.
    ///
    /// # Errors
    /// Fails for the reasons in [`ExecuteError`].
    pub async fn execute(&self, store: &str, command: Command) -> Result<(), ExecuteError> {
        let inner = &self.inner;
        match command {
            Command::Bootstrap { id } => inner.found(store, id).await,
            Command::CreateRanges { ids } => inner.create_ranges(store, &ids, None).await,
            Command::AddLearner { range, config, node } => inner.add_learner(store, range, config, node).await,
            Command::ChangeVoters { range, config, voters } => {
                inner.change_voters(&inner.led(store, range)?, config, voters).await
            }
            Command::RemoveLearners { range, config, learners } => {
                inner.remove_learners(&inner.led(store, range)?, config, learners).await
            }
            Command::TransferLeader { range, to } => {
                // Balancers see the role before a quorum has confirmed it, and would blame a refusal on the target.
                let leader = inner.led_if(store, range, Replica::is_leader)?;
                let node = leader.membership().membership().get_node(&to).map(|host| host.0);
                // A late node gives its leaderships away, so it seems to have room for more. It keeps those that it
                // gets in a switchover.
                let node = node.filter(|node| !inner.is_switchover(inner.shared.node, *node));
                if node.is_some_and(|node| inner.shared.network.heartbeats.late().contains(&node)) {
                    return Err(ExecuteError::Unfit { replica: to, why: "answers heartbeats late again and again" });
                }
                transfer(&leader, to).await
            }
            Command::Recover(order) => self.recover(store, order).await.map(drop),
            Command::GiveBack { range, config, earlier, leader } => {
                // Use a separate task, so that a caller that is dropped does not leave the replicas stopped.
                let (inner, store) = (Arc::clone(inner), store.to_owned());
                let undoing = base_task::critical("recovery")
                    .long_lived()
                    .spawn(async move { inner.give_back(&store, range, config, earlier, leader).await });
                undoing.await.unwrap_or_else(|error| Err(ExecuteError::Unknown(error.to_string())))
            }
        }
    }

    /// Hands leadership of each range that this node leads to the reachable voter with the longest Raft log. Waits up
    /// to two seconds until the new leaders have taken over. Returns the number of ranges that this node still leads.
    pub async fn hand_over(&self) -> usize {
        self.try_hand_over()
            .await
            .iter()
            .for_each(|error| tracing::warn!(%error, "could not hand over a range that this node leads"));
        self.inner.replicas.read().values().filter(|replica| replica.is_leader()).count()
    }

    /// Hands over leadership as [`Host::hand_over`] does. Returns the errors of the transfers that were begun and
    /// failed.
    pub(crate) async fn try_hand_over(&self) -> Vec<ExecuteError> {
        let led: Vec<_> = self.inner.replicas.read().values().filter(|r| r.is_leader()).cloned().collect();
        let transfers = led.iter().map(|replica| self.inner.hand_over(replica));
        futures_util::future::join_all(transfers).await.into_iter().flatten().collect()
    }
}

/// Returns the membership that is in force. Fails unless it is the one that a command was computed for.
fn unchanged(replica: &Replica, config: u64) -> Result<Arc<StoredMembership>, ExecuteError> {
    let membership = replica.membership();
    let found = index(membership.log_id().as_ref());
    if found == config { Ok(membership) } else { Err(ExecuteError::Changed { wanted: config, found }) }
}

/// Returns the index of the log entry with a list of members; 0 for a replica that has no such list yet.
fn index(at: Option<&LogId>) -> u64 {
    at.map_or(0, |id| id.index)
}

/// Changes the members of a range, unless the list of members from log entry `at` has been replaced since. Returns the
/// log entry with the new list.
async fn change(
    replica: &Replica,
    at: Option<LogId>,
    members: ChangeMembers<ReplicaId, raft::Host>,
    retain: bool,
) -> Result<LogId, ExecuteError> {
    match timeout(CHANGE_DEADLINE, replica.change_members(at, members, retain)).await {
        Ok(Ok(changed)) => Ok(changed),
        Ok(Err(error)) => Err(refused(error)),
        Err(_) => Err(ExecuteError::Unknown("the change of membership was not committed in time".into())),
    }
}

/// Explains why openraft refused a change of membership.
fn refused(error: raft::ChangeError) -> ExecuteError {
    let RaftError::APIError(error) = error else { return ExecuteError::Unknown(error.to_string()) };
    match error {
        ClientWriteError::ForwardToLeader(to) => ExecuteError::NotLeader { leader: to.leader_node.map(|host| host.0) },
        ClientWriteError::PreconditionFailed(PreconditionFailed::LastMembershipLogIdMismatch { expected, actual }) => {
            ExecuteError::Changed { wanted: index(expected.as_ref()), found: index(actual.as_ref()) }
        }
        ClientWriteError::ChangeMembershipError(_) => ExecuteError::Changing,
        other => ExecuteError::Unknown(other.to_string()),
    }
}

async fn transfer(replica: &Replica, to: ReplicaId) -> Result<(), ExecuteError> {
    if to == replica.id {
        return Ok(());
    }
    if !replica.membership().voter_ids().any(|id| id == to) {
        return Err(ExecuteError::Unfit { replica: to, why: "does not vote" });
    }
    let until = Instant::now() + replica.stretch(TRANSFER_DEADLINE);
    let mut metrics = replica.raft.server_metrics();
    if let Err(fatal) = replica.raft.trigger().transfer_leader(to).await {
        return Err(ExecuteError::Storage(KvError { doing: "hand over leadership", cause: fatal.to_string() }));
    }
    // Any other leader will do, because another task may have handed leadership to a different voter.
    let moved = metrics.wait_until(|now| now.current_leader.is_some_and(|leader| leader != replica.id));
    let moved = timeout_at(until, moved).await;
    match moved {
        Ok(Ok(_)) => Ok(()),
        _ => Err(ExecuteError::Unknown("no other voter has taken over in time".into())),
    }
}

impl Inner {
    /// Returns this node's replica of a range. Fails unless a quorum has confirmed that the replica leads the range.
    fn led(&self, store: &str, range: RangeId) -> Result<Arc<Replica>, ExecuteError> {
        self.led_if(store, range, |replica| *replica.phase.borrow() == Phase::Leading)
    }

    /// Returns this node's replica of a range. Fails unless `leads` holds for it.
    fn led_if(&self, store: &str, range: RangeId, leads: fn(&Replica) -> bool) -> Result<Arc<Replica>, ExecuteError> {
        let replicas = self.replicas.read();
        let replica = replicas.values().find(|replica| replica.store == store && replica.range == range);
        let replica = replica.ok_or(ExecuteError::NoReplica(range))?;
        if !leads(replica) {
            return Err(ExecuteError::NotLeader { leader: replica.leader().map(|(_, node)| node) });
        }
        Ok(Arc::clone(replica))
    }

    /// Hands leadership to the reachable voter that lacks the fewest log entries. Returns without a transfer if no
    /// other voter can be reached.
    async fn hand_over(&self, replica: &Replica) -> Option<ExecuteError> {
        for to in replica.possible_leaders() {
            tokio::select! {
                biased;
                () = self.gone(replica, to) => {}
                transferred = transfer(replica, to) => return transferred.err(),
            }
        }
        None
    }

    /// Waits until a voter turns out to be unavailable: its node can't be reached, or has stopped the replica.
    async fn gone(&self, replica: &Replica, to: ReplicaId) {
        let Some(node) = replica.membership().membership().get_node(&to).map(|host| host.0) else { return };
        let body = Address { range: replica.range, from: replica.id, to }.head(kind::READ, 0).freeze();
        loop {
            let deadline = replica.stretch(THERE_DEADLINE);
            match self.shared.network.ask(node, Lane::Raft, Service::RANGE, body.clone(), deadline).await {
                Ok(_) | Err(Failed::Refused(Refusal::NotLeader(_))) => tokio::time::sleep(THERE_AGAIN).await,
                Err(_) => return,
            }
        }
    }

    async fn found(&self, store: &str, id: u64) -> Result<(), ExecuteError> {
        let client = self.registered(store, id);
        let spec = client
            .map(|client| client.spec)
            .ok_or(ExecuteError::Unsupported("a range without a registered coprocessor"))?;
        self.bootstrap(RangeSpec { store: spec.store, id }).await.map_err(|error| {
            ExecuteError::Storage(match error {
                crate::OpenError::Engine(error) => error,
                other => KvError { doing: "create a range", cause: other.to_string() },
            })
        })
    }

    async fn add_learner(&self, store: &str, range: RangeId, config: u64, node: NodeId) -> Result<(), ExecuteError> {
        let leader = self.led(store, range)?;
        let membership = unchanged(&leader, config)?;
        // The new replica's node relies on this membership as proof, so it has to be committed.
        let committed = leader.machine.membership();
        if committed.log_id() != membership.log_id() {
            return Err(ExecuteError::Changing);
        }
        if let Some((id, _)) = membership.membership().nodes().find(|(_, host)| host.0 == node) {
            return Err(ExecuteError::Unfit { replica: *id, why: "is on that node already" });
        }
        // A leader goes on for a moment after it has committed its own removal. A new replica would end it at once.
        if node == self.shared.node {
            return Err(ExecuteError::Unfit { replica: leader.id, why: "was removed, but still leads the range" });
        }
        let failed = |cause: String| ExecuteError::Node { node, cause };
        let address = Address { range, from: leader.id, to: ReplicaId::default() };
        let mut body = address.head(kind::MAKE, 256);
        put_prefixed(&mut body, store.as_bytes());
        put_proof(&mut body, &leader.machine);
        put_lineages(&mut body, &leader.machine.lineages().contained);
        if let Some(origin) = Origin::find(&*self.shared.log, Slot(leader.id.counter))? {
            let mut note = Vec::new();
            Origin { parent: None, ..origin }.put(&mut note);
            body.extend_from_slice(&note);
        }
        let body = in_term(self.term_of(&leader), body);
        let asked = self.shared.network.ask(node, Lane::Bulk, Service::REPLICA, body, MAKE_DEADLINE).await;
        let mut r = asked.map_err(|error: Failed| failed(error.to_string()))?;
        let made = read_replica(&mut r).map_err(|error| failed(error.to_string()))?;
        let add = ChangeMembers::AddNodes(BTreeMap::from([(made, raft::Host(node))]));
        change(&leader, *membership.log_id(), add, true).await.map(drop)
    }

    async fn change_voters(
        &self,
        leader: &Arc<Replica>,
        config: u64,
        voters: BTreeSet<ReplicaId>,
    ) -> Result<(), ExecuteError> {
        let before = unchanged(leader, config)?;
        let members = before.membership();
        if voters.is_empty() {
            return Err(ExecuteError::Unsupported("a range without voters"));
        }
        let old: BTreeSet<_> = members.voter_ids().collect();
        for id in &voters {
            if members.get_node(id).is_none() {
                return Err(ExecuteError::Unfit { replica: *id, why: "is no member" });
            }
            if *id != leader.id && !old.contains(id) {
                leader.may_vote(*id).await.map_err(|why| ExecuteError::Unfit { replica: *id, why })?;
            }
        }
        let outvoted: BTreeSet<_> = old.difference(&voters).copied().collect();
        let demoted = self.still_there(leader, &outvoted).await;
        if demoted.len() == outvoted.len() && !demoted.is_empty() {
            return change(leader, *before.log_id(), ChangeMembers::ReplaceAllVoters(voters), true).await.map(drop);
        }
        let remaining = voters.union(&demoted).copied().collect();
        let changed = change(leader, *before.log_id(), ChangeMembers::ReplaceAllVoters(remaining), false).await?;
        let removed = |id: &ReplicaId| *id != leader.id && outvoted.contains(id) && !demoted.contains(id);
        let gone = members.nodes().filter(|(id, _)| removed(id)).map(|(id, host)| (*id, host.0));
        self.tell_removed(leader, gone.collect());
        if !demoted.is_empty() {
            let second = change(leader, Some(changed), ChangeMembers::ReplaceAllVoters(voters), true).await;
            second.map_err(|error| ExecuteError::HalfDone(Box::new(error)))?;
        }
        Ok(())
    }

    /// Returns which of the `voters` still answer. All these voters are about to lose their votes. Voters that answer
    /// become learners instead of being removed, so that their nodes still have local data to read. This can take a
    /// second change of membership. If the leader itself loses its vote, it can't make that second change, so the
    /// function returns none.
    async fn still_there(&self, leader: &Replica, voters: &BTreeSet<ReplicaId>) -> BTreeSet<ReplicaId> {
        if voters.is_empty() || voters.contains(&leader.id) {
            return BTreeSet::new();
        }
        let answers = ask_members(&self.shared.network, leader, None).await;
        let runs = answers.iter().filter(|answer| answer.standing().is_some()).map(|answer| answer.member.replica);
        runs.filter(|id| voters.contains(id)).collect()
    }

    async fn remove_learners(
        &self,
        leader: &Arc<Replica>,
        config: u64,
        learners: BTreeSet<ReplicaId>,
    ) -> Result<(), ExecuteError> {
        let before = unchanged(leader, config)?;
        let members = before.membership();
        if let Some(id) = members.voter_ids().find(|id| learners.contains(id)) {
            return Err(ExecuteError::Unfit { replica: id, why: "is a voter" });
        }
        let gone: Vec<_> = members.nodes().filter(|(id, _)| learners.contains(id)).map(|(id, h)| (*id, h.0)).collect();
        if gone.is_empty() {
            return Ok(());
        }
        let remove = ChangeMembers::RemoveNodes(gone.iter().map(|(id, _)| *id).collect());
        change(leader, *before.log_id(), remove, true).await?;
        self.tell_removed(leader, gone);
        Ok(())
    }
}
