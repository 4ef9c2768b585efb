//! Tests changes of a range's members: commands of several balancers, replicas that are removed, and changes that are
//! interrupted.

use super::harness::{
    Cluster, SOON, command, soon, until, with_learner, with_one_leader, without_learners, without_vote,
};
use crate::{ExecuteError, Role};
use base_kv_api::RangeClient;
use base_kv_api::balance::{Command, ReplicaView};
use base_types::NodeId;
use std::collections::BTreeSet;
use std::task::Poll;
use std::time::Duration;
use tokio::time::Instant;

/// A change that removes a running and a stopped voter takes two steps. Another voter is suspended between them. The
/// runtime has a single thread, so that the change makes no progress except when the test polls it.
#[tokio::test(start_paused = true)]
async fn a_change_of_voters_in_two_steps_undoes_no_change_in_between() {
    with_one_leader(5, change_voters_in_two_steps).await;
}

async fn change_voters_in_two_steps(cluster: &mut Cluster) -> Result<(), ExecuteError> {
    cluster.grow().await;
    let leader = cluster.leader().await;
    let [late, dead, leaves] = [1, 2, 3].map(|n| (leader + n) % 5);
    let [late_id, dead_id, leaving_id] = [late, dead, leaves].map(|node| cluster.range(node).replica_id().unwrap());
    cluster.kill(dead).await;
    let without =
        |ids: &[_]| -> BTreeSet<_> { cluster.view(leader).voters.into_keys().filter(|id| !ids.contains(id)).collect() };
    let change = |voters| {
        let view = cluster.view(leader);
        cluster.execute(leader, Command::ChangeVoters { range: view.range, config: view.config, voters })
    };

    let mut first = Box::pin(change(without(&[dead_id, leaving_id])));
    let after_step_one = without(&[dead_id]);
    soon(async {
        while !cluster.view(leader).voters.keys().eq(&after_step_one) {
            if let Poll::Ready(done) = futures_util::poll!(&mut first) {
                return Err(done.unwrap_err());
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    })
    .await?;
    until("the first step is committed", || !cluster.view(leader).changing).await;
    change(without(&[late_id])).await?;

    let cause = match first.await.unwrap_err() {
        ExecuteError::HalfDone(cause) => *cause,
        error => return Err(error),
    };
    let ExecuteError::Changed { found, .. } = cause else { return Err(cause) };
    assert_eq!(found, cluster.view(leader).config);
    assert!(cluster.view(leader).learners.contains_key(&late_id), "the suspended voter got its vote back");
    Ok(())
}

/// On a busy machine, the balancers delay the heartbeats, so their commands tend to come at just such a moment.
#[tokio::test(start_paused = true)]
async fn a_change_of_members_outlasts_a_lapse_of_the_leaders_lease() {
    let cluster = Cluster::of(4).await;
    cluster.grow_among(&[0, 1, 2]).await;
    let leader = cluster.lead(&[0, 1, 2], with_learner(3)).await;
    cluster.assert_alike().await;
    let config = cluster.config(leader);
    cluster.set_round_trip(leader, config.lease());
    tokio::time::sleep(config.lease() + config.heartbeat).await;
    cluster.set_round_trip(leader, Duration::ZERO);
    cluster.execute(leader, without_learners(&cluster.view(leader)).unwrap()).await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_late_joiner_gets_a_snapshot_and_a_wiped_node_another_name() {
    let mut cluster = Cluster::of(3).await;
    cluster.bootstrap().await;
    // Write far more entries than the Raft log keeps.
    for round in 0..60 {
        let replies: Vec<_> = (0..4).map(|n| cluster.range(0).mutate(command(round * 4 + n))).collect();
        for reply in replies {
            soon(reply).await.unwrap();
        }
    }
    until("the log is purged", || cluster.stats(0).is_some_and(|stats| stats.purged_index > 20)).await;
    cluster.grow().await;
    soon(cluster.range(1).ready()).await;
    assert_eq!(cluster.journal(1), (0..240).collect::<Vec<_>>());
    let before = cluster.range(2).replica_id().unwrap();
    cluster.kill(2).await;
    cluster.wipe(2);
    cluster.start(2).await;
    assert!(cluster.range(2).replica_id().is_none());
    // Remove the lost replica from the voters, so that its node can get a new one.
    cluster.lead(&cluster.all_up(), without_vote(before)).await;
    cluster.grow().await;
    soon(cluster.range(2).ready()).await;
    let after = cluster.range(2).replica_id().unwrap();
    assert_ne!(before.store, after.store);
    assert_eq!(cluster.journal(2), (0..240).collect::<Vec<_>>());
    cluster.assert_alike().await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn commands_for_another_membership_are_refused_and_removed_replicas_go() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    let leader = cluster.leader().await;
    let view = cluster.view(leader);
    let other = (leader + 1) % 3;
    let gone = *view.voters.iter().find(|(_, node)| node.0 == other as u64 + 1).unwrap().0;
    let voters: BTreeSet<_> = view.voters.keys().copied().filter(|id| *id != gone).collect();
    let all = cluster.all_up();
    let change = |view: &ReplicaView, config| {
        let voters = voters.clone();
        Command::ChangeVoters { range: view.range, config, voters }
    };
    let refused = cluster.order(&all, |view| change(view, view.config - 1)).await;
    assert!(matches!(refused, Err(ExecuteError::Changed { .. })), "{refused:?}");
    let refused = cluster.execute(other, change(&view, view.config)).await;
    // A busy machine may have elected this node in the meantime.
    let is_refused = matches!(refused, Err(ExecuteError::NotLeader { .. }));
    assert!(is_refused || cluster.view(other).role == Role::Leader, "{refused:?}");
    let leader = cluster.lead(&all, without_vote(gone)).await;
    // The replica keeps its data when it loses its vote.
    let view = cluster.view(leader);
    assert!(view.learners.contains_key(&gone) && view.voters.keys().eq(&voters), "{view:?}");
    assert_eq!(cluster.range(other).replica_id(), Some(gone));
    cluster.lead(&all, without_learners).await;
    until("the removed replica is gone", || cluster.range(other).replica_id().is_none()).await;
    assert!(cluster.node(other).replicas("inbox").is_empty());
    assert_eq!(soon(cluster.range(leader).mutate(command(1))).await, Ok(command(1)));
    // The node gets a new replica with another ID.
    cluster.grow().await;
    soon(cluster.range(other).ready()).await;
    assert_ne!(cluster.range(other).replica_id(), Some(gone));
    assert_eq!(soon(cluster.range(other).mutate(command(2))).await, Ok(command(2)));

    // A replica whose node is down during its removal learns of the removal later.
    let leader = cluster.leader().await;
    let away = (leader + 1) % 3;
    let name = cluster.range(away).replica_id().unwrap();
    cluster.kill(away).await;
    cluster.lead(&cluster.all_up(), without_vote(name)).await;
    cluster.start(away).await;
    let deadline = Instant::now() + SOON;
    while cluster.range(away).replica_id().is_some() {
        assert!(Instant::now() < deadline, "{:?}", cluster.node(away).replicas("inbox"));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_learns_of_its_removal_from_a_leader_that_joined_later() {
    let mut cluster = Cluster::of(4).await;
    cluster.grow_among(&[0, 1, 2]).await;
    soon(cluster.range(0).ready()).await;
    let away = cluster.view(0).replica;
    cluster.kill(0).await;
    cluster.grow_among(&[1, 2, 3]).await;
    let remover = cluster.lead(&[1, 2, 3], without_vote(away)).await;
    // This leader repeats for a while that it has removed the replica. Only a busy machine has elected the new node.
    if remover != 3 {
        cluster.cut(remover, 0);
    }
    // As the only voter, the new replica stays the leader.
    let new = cluster.view(3).replica;
    let hand_over = |view: &ReplicaView| match view.replica == new {
        true => view.voters.keys().find(|voter| **voter != new).and_then(|old| without_vote(*old)(view)),
        false => Some(Command::TransferLeader { range: view.range, to: new }),
    };
    cluster.lead(&[1, 2, 3], hand_over).await;
    cluster.start(0).await;
    until("the removed replica is gone", || cluster.range(0).replica_id().is_none()).await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_damaged_replica_is_left_alone_and_replaced_by_another_one() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    for n in 0..5 {
        soon(cluster.range(0).mutate(command(n))).await.unwrap();
    }
    let leader = cluster.leader().await;
    let hurt = (leader + 1) % 3;
    soon(cluster.range(hurt).linearize()).await.unwrap();
    let name = cluster.range(hurt).replica_id().unwrap();
    cluster.kill(hurt).await;
    cluster.damage(hurt, cluster.view(leader).last.1 - 2);
    cluster.start(hurt).await;
    let view = cluster.view(hurt);
    assert_eq!((view.replica, view.role), (name, Role::Stopped));
    assert!(view.fault.is_some_and(|fault| fault.contains("damaged")));
    assert!(cluster.range(hurt).read(&mut |_| Ok(())).is_err());
    cluster.lead(&cluster.all_up(), without_vote(name)).await;
    cluster.grow().await;
    soon(cluster.range(hurt).ready()).await;
    assert_ne!(cluster.range(hurt).replica_id(), Some(name));
    assert!(cluster.node(hurt).replicas("inbox").iter().all(|view| view.fault.is_none()));
    cluster.assert_alike().await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn two_lineages_of_a_range_do_not_mix_and_a_replica_that_waits_in_vain_stands_in_nobodys_way() {
    let cluster = Cluster::of(3).await;
    cluster.bootstrap().await;
    cluster.bootstrap().await;
    cluster.execute(1, Command::Bootstrap { id: 0 }).await.unwrap();
    soon(cluster.range(1).ready()).await;
    let (one, other) = (cluster.view(0), cluster.view(1));
    assert_ne!(one.range.lineage, other.range.lineage);
    let add =
        |view: &ReplicaView, node| Command::AddLearner { range: view.range, config: view.config, node: NodeId(node) };
    let refused = cluster.execute(0, add(&one, 2)).await;
    assert!(matches!(refused, Err(ExecuteError::Node { node: NodeId(2), .. })), "{refused:?}");
    // The third node creates a replica for the first one, which never receives the answer.
    cluster.cut(2, 0);
    let lost = cluster.execute(0, add(&one, 3)).await;
    assert!(matches!(lost, Err(ExecuteError::Node { node: NodeId(3), .. })), "{lost:?}");
    let waits = cluster.view(2);
    assert_eq!((waits.range, waits.role, waits.config), (one.range, Role::Learner, 0));
    cluster.hub.heal();
    cluster.lead(&[1], with_learner(2)).await;
    soon(cluster.range(1).mutate(command(1))).await.unwrap();
    soon(cluster.range(2).ready()).await;
    assert_eq!(cluster.view(2).range, other.range);
    assert_ne!(cluster.view(2).replica, waits.replica);
    assert_eq!((cluster.journal(2), cluster.journal(0)), (vec![1], vec![]));
    // A learner can propose and read like any other replica.
    assert_eq!(soon(cluster.range(2).mutate(command(2))).await, Ok(command(2)));
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_learner_that_alone_heard_of_its_addition_is_given_another_replica_by_the_next_leader() {
    with_one_leader(4, add_a_learner_unheard).await;
}

async fn add_a_learner_unheard(cluster: &mut Cluster) -> Result<(), ExecuteError> {
    cluster.grow_among(&[0, 1, 2]).await;
    let old = cluster.leader_among(&[0, 1, 2]).await;
    let others: Vec<usize> = (0..3).filter(|node| *node != old).collect();
    let view = cluster.view(old);
    let add = Command::AddLearner { range: view.range, config: view.config, node: NodeId(4) };
    others.iter().for_each(|other| cluster.cut(old, *other));
    let is_added = || cluster.node(3).replicas("inbox").first().is_some_and(|there| there.config > view.config);
    tokio::select! {
        done = cluster.execute(old, add) => {
            done?;
            panic!("the learner was added without a majority");
        },
        () = until("it is added", is_added) => {}
    }
    let waits = cluster.view(3).replica;
    cluster.kill(old).await;
    cluster.hub.heal();
    cluster.lead(&others, with_learner(3)).await;
    soon(cluster.range(3).ready()).await;
    assert_ne!(cluster.view(3).replica, waits);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_only_voter_needs_none_of_its_learners() {
    let mut cluster = Cluster::of(2).await;
    cluster.bootstrap().await;
    let view = cluster.view(0);
    let learner = Command::AddLearner { range: view.range, config: view.config, node: NodeId(2) };
    cluster.execute(0, learner).await.unwrap();
    soon(cluster.range(1).ready()).await;
    cluster.kill(1).await;
    // Send commands for longer than a leader without a majority is considered to be working.
    let alone = Instant::now();
    for n in 0.. {
        assert_eq!(soon(cluster.range(0).mutate(command(n))).await, Ok(command(n)), "after {:?}", alone.elapsed());
        if alone.elapsed() > Duration::from_secs(2) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(cluster.stats(0).unwrap().unready, None);
    cluster.shutdown().await;
}

/// The caller of a change of voters gives up between the two steps of the change, and the leader stays the same.
#[tokio::test(start_paused = true)]
async fn a_change_of_voters_that_was_left_halfway_is_finished() {
    with_one_leader(3, leave_a_change_halfway).await;
}

async fn leave_a_change_halfway(cluster: &mut Cluster) -> Result<(), ExecuteError> {
    cluster.grow().await;
    let leader = cluster.leader().await;
    let (away, out) = ((leader + 1) % 3, (leader + 2) % 3);
    let (view, name) = (cluster.view(leader), cluster.range(out).replica_id().unwrap());
    let voters: BTreeSet<_> = view.voters.keys().copied().filter(|id| *id != name).collect();
    cluster.kill(away).await;
    let change = Command::ChangeVoters { range: view.range, config: view.config, voters: voters.clone() };
    tokio::select! {
        done = cluster.execute(leader, change) => {
            done?;
            panic!("the change was committed without a majority of the new voters");
        },
        () = until("the change of voters has begun", || cluster.view(leader).changing) => {}
    }
    cluster.start(away).await;
    until("the change of voters is finished", || {
        let views = [leader, away].map(|node| cluster.view(node));
        views.iter().all(|view| !view.changing && view.voters.keys().eq(&voters))
    })
    .await;
    assert_eq!(soon(cluster.range(away).mutate(command(1))).await, Ok(command(1)));
    Ok(())
}

/// The leader writes to its own log that it is no longer a voter, and is killed before any other node receives the
/// entry. The other voter has a shorter log and needs the first one's vote, so the first one has to lead once more.
#[tokio::test(start_paused = true)]
async fn one_that_dies_while_it_takes_itself_out_comes_back_to_finish_it() {
    with_one_leader(2, die_while_leaving).await;
}

async fn die_while_leaving(cluster: &mut Cluster) -> Result<(), ExecuteError> {
    cluster.grow().await;
    let (view, stays) = (cluster.view(0), cluster.range(1).replica_id().unwrap());
    cluster.keep_own_end(0, true);
    let change = Command::ChangeVoters { range: view.range, config: view.config, voters: [stays].into() };
    tokio::select! {
        done = cluster.execute(0, change) => {
            done?;
            panic!("the change was committed although no other node received it");
        },
        () = until("the leader has the change in its own log", || {
            let view = cluster.view(0);
            view.voters.keys().eq([&stays]) && cluster.has_entry(0, view.config)
        }) => {}
    }
    cluster.kill(0).await;
    cluster.keep_own_end(0, false);
    cluster.start(0).await;
    until("the other node leads as the only voter", || {
        let view = cluster.view(1);
        view.role == Role::Leader && !view.changing && view.voters.keys().eq([&stays])
    })
    .await;
    assert_eq!(soon(cluster.range(1).mutate(command(1))).await, Ok(command(1)));
    Ok(())
}
