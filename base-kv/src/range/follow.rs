//! Task that reacts when the role or the leader of a replica changes.

use super::election_timer::MAJORITY_LOST;
use super::replica::{Phase, Replica};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{ReadPolicy, ServerState};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const CHECK_AGAIN: Duration = Duration::from_millis(20);
/// Time after which the leader completes a change of voters that is only half done (Raft's joint configuration).
/// Normally the task that began the change completes it, but that task may have failed.
const LEFT_HALFWAY: Duration = Duration::from_secs(1);

/// Logs that the replica leads its range. The level is `debug` for a range with a single replica, such as those of a
/// node without a cluster, because no other replica could lead it.
fn report_leader(replica: &Replica, is_alone: bool) {
    let (store, range, id) = (replica.store, &replica.range, &replica.id);
    if is_alone {
        tracing::debug!(store, %range, replica = %id, "this replica now leads its range");
    } else {
        tracing::info!(store, %range, replica = %id, "this replica now leads its range");
    }
}

/// Updates the phase of the replica (following, leading or stopped) and notifies its coprocessor whenever its role
/// changes, until the replica stops.
pub(super) async fn follow(replica: Arc<Replica>) {
    let mut metrics = replica.raft.server_metrics();
    let mut votes = replica.raft.watch_vote_progress();
    let mut led_in = None;
    let mut members = None;
    loop {
        let (leads, leader, config, halfway, is_alone, vote) = {
            let now = metrics.borrow_and_update();
            let majority = replica.majority.load(Ordering::Acquire);
            let leads = (now.state == ServerState::Leader && majority).then_some(now.vote.leader_id);
            let leader = now.current_leader.filter(|leader| *leader != replica.id);
            let membership = now.membership_config.membership();
            let node = leader.and_then(|leader| membership.get_node(&leader).map(|host| host.0));
            let (at, committed) = (*now.membership_config.log_id(), *now.committed_membership_config.log_id());
            let halfway = membership.get_joint_config().len() > 1 && at == committed;
            let is_alone = membership.nodes().count() == 1;
            (leads, leader.zip(node), (now.state, at, committed), halfway, is_alone, now.vote)
        };
        if members != Some(config) {
            members = Some(config);
            replica.shared.changed();
        }
        if leads != led_in && led_in.take().is_some() {
            replica.machine.on_leader(false);
        }
        if led_in.is_none() {
            // The phase changes even before this replica is certain to lead, so that no node is sent to the previous
            // leader.
            let changed = replica.phase.send_if_modified(|phase| {
                let following = Phase::Following(leader);
                let changed = *phase != following && !matches!(phase, Phase::Stopped(_));
                if changed {
                    *phase = following;
                }
                changed
            });
            if changed {
                replica.shared.changed();
            }
        }
        if led_in.is_none() && leads.is_some() {
            let time_limit = replica.stretch(MAJORITY_LOST);
            let sure = timeout(time_limit, replica.raft.ensure_linearizable(ReadPolicy::ReadIndex)).await;
            if matches!(sure, Ok(Ok(_))) {
                led_in = leads;
                replica.machine.on_leader(true);
                replica.phase.send_replace(Phase::Leading);
                replica.shared.changed();
                report_leader(&replica, is_alone);
                continue;
            }
        }
        // A leader that is not yet certain to lead checks this again soon.
        let unsure = leads.is_some() && led_in.is_none();
        // The metrics of a follower change with every message from its leader, so it watches only its vote. If the
        // metrics show another vote, one of the two is about to catch up.
        let is_settled = leader.is_some() && votes.get() == Some(vote);
        tokio::select! {
            changed = metrics.changed(), if !is_settled => if changed.is_err() { break },
            changed = votes.changed(), if is_settled => if changed.is_err() { break },
            () = replica.group_changed.notified() => {}
            () = sleep(CHECK_AGAIN), if unsure => {}
            () = sleep(replica.stretch(LEFT_HALFWAY)), if halfway && led_in.is_some() => finish_change(&replica),
        }
    }
    let state = replica.raft.metrics().borrow_watched().running_state.clone();
    let cause = match (replica.stopping.get(), state) {
        (Some(why), _) => why.clone(),
        (None, Err(fatal)) => fatal.to_string(),
        (None, Ok(())) => "Raft has ended".to_owned(),
    };
    if replica.fault().is_none() && replica.stopping.get().is_none() {
        tracing::error!(store = replica.store, range = %replica.range, cause, "the replica stopped because of an error");
    }
    replica.machine.on_leader(false);
    replica.halt(&cause);
}

/// Completes a change of voters: replaces the joint configuration by the new set of voters. Does nothing if another
/// task has changed the membership in the meantime.
fn finish_change(replica: &Arc<Replica>) {
    let membership = replica.membership();
    let Some(target) = membership.membership().get_joint_config().get(1).cloned() else { return };
    let replica = Arc::clone(replica);
    base_task::critical("change of voters").spawn(async move {
        match replica.change_members(*membership.log_id(), target.into(), false).await {
            Ok(_) | Err(RaftError::APIError(ClientWriteError::PreconditionFailed(_))) => {}
            Err(error) => {
                tracing::warn!(range = %replica.range, %error, "can't complete a change of voters yet; the leader tries again");
            }
        }
    });
}
