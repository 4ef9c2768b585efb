//! Tests which recoveries from a lost majority provably lose nothing, and that lost voters can't undo a recovery when
//! they return. `docs/recovery.md` cites these tests.

use super::harness::{Cluster, command, soon, until, with_all_votes, with_learner, without_vote};
use super::recovery::{alone, order, recover, send, sorted};
use crate::{AckPolicy, ExecuteError};
use base_kv_api::RangeClient;
use base_kv_api::balance::Command;
use base_kv_api::recovery::Recovery;
use base_types::NodeId;
use std::time::Duration;

/// Returns the nodes that have a voter, in the order of the replica IDs.
fn by_replica(cluster: &Cluster) -> Vec<usize> {
    cluster.view(0).voters.values().map(|node| node.0 as usize - 1).collect()
}

/// Recovers the range on a node, but only if this provably loses nothing. Waits until no member follows a leader.
async fn recover_safely(cluster: &Cluster, node: usize) -> Result<(), ExecuteError> {
    alone(cluster, node).await;
    let order = Recovery { complete_only: true, ..order(&cluster.view(node)) };
    soon(cluster.node(node).recover("inbox", order)).await.map(|report| {
        assert_eq!(report.lost_at_most, Some(0));
        assert_eq!(report.after.rolled_back_at().is_some(), report.before.rolled_back_at().is_some());
    })
}

#[tokio::test(start_paused = true)]
async fn only_the_first_of_two_voters_provably_has_everything() {
    // The lost voters are numbered in the order of the replica IDs.
    for (voters, lost, complete) in [(2, &[1][..], true), (2, &[0], false), (3, &[1, 2], false), (5, &[2, 3, 4], false)]
    {
        for ack_policy in [AckPolicy::Majority, AckPolicy::InSync] {
            let case = format!("{voters} voters, lost {lost:?}, {ack_policy:?}");
            let mut cluster = Cluster::with_policy(voters, ack_policy).await;
            cluster.grow().await;
            send(&cluster, 0, 0..10).await;
            cluster.assert_alike().await;
            let nodes = by_replica(&cluster);
            let left = (0..voters).find(|rank| !lost.contains(rank)).map(|rank| nodes[rank]).unwrap();
            // The survivor needs a certain contact with the majority, and has to know that all changes are committed.
            until("the survivor knows the voters", || {
                let view = cluster.view(left);
                let is_committed = view.voters.len() == voters && !view.changing && view.applied >= view.config;
                is_committed && view.working_since.is_some()
            })
            .await;
            // All links break at the same moment, so that no voter loses its vote before the next one is lost.
            lost.iter().for_each(|lost| cluster.isolate(nodes[*lost]));
            for lost in lost {
                cluster.kill(nodes[*lost]).await;
            }
            alone(&cluster, left).await;
            let survey = cluster.node(left).survey("inbox", cluster.view(left).range).await.unwrap();
            assert_eq!((survey.complete, survey.lost_at_most == Some(0)), (complete, complete), "{case}");
            assert_eq!(recover_safely(&cluster, left).await.is_ok(), complete, "{case}");
            if !complete {
                let node = cluster.node(left);
                let best = node.survey("inbox", cluster.view(left).range).await.unwrap().best;
                let best = (0..voters).find(|node| cluster.is_up(*node) && Some(cluster.view(*node).replica) == best);
                assert_ne!(recover(&cluster, best.unwrap()).await.lost_at_most, Some(0), "{case}");
            }
            cluster.shutdown().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_recovery_that_would_accept_a_loss_but_has_none_is_no_rollback() {
    let mut cluster = Cluster::of(2).await;
    cluster.grow().await;
    send(&cluster, 0, 0..10).await;
    cluster.assert_alike().await;
    let nodes = by_replica(&cluster);
    until("the survivor knows the voters", || {
        let view = cluster.view(nodes[0]);
        view.voters.len() == 2 && !view.changing && view.applied >= view.config && view.working_since.is_some()
    })
    .await;
    cluster.kill(nodes[1]).await;
    let report = recover(&cluster, nodes[0]).await;
    assert_eq!((report.lost_at_most, report.after.rolled_back_at()), (Some(0), None));
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_learner_with_the_same_log_does_not_keep_the_first_voter_from_a_safe_recovery() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    let nodes = by_replica(&cluster);
    let smallest = cluster.view(nodes[0]).replica;
    cluster
        .order(&nodes, |view| match view.replica == smallest {
            true => Command::TransferLeader { range: view.range, to: cluster.view(nodes[1]).replica },
            false => Command::TransferLeader { range: view.range, to: view.replica },
        })
        .await
        .unwrap();
    cluster.lead(&nodes[1..], without_vote(smallest)).await;
    send(&cluster, nodes[1], 0..10).await;
    cluster.assert_alike().await;
    until("the survivor knows the voters", || {
        let view = cluster.view(nodes[1]);
        view.learners.len() == 1 && !view.changing && view.applied >= view.config && view.working_since.is_some()
    })
    .await;
    cluster.kill(nodes[2]).await;
    alone(&cluster, nodes[1]).await;
    let survey = cluster.node(nodes[1]).survey("inbox", cluster.view(nodes[1]).range).await.unwrap();
    assert_eq!((survey.best, survey.complete), (Some(cluster.view(nodes[1]).replica), true));
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_learner_with_an_uncommitted_entry_does_not_keep_the_first_voter_from_a_safe_recovery() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow_among(&[0, 1]).await;
    cluster.lead(&[0, 1], with_learner(2)).await;
    let [first, second] = by_replica(&cluster)[..] else { panic!("there are two voters") };
    let to = cluster.view(second).replica;
    cluster
        .lead(&[0, 1], |view| (view.replica != to).then_some(Command::TransferLeader { range: view.range, to }))
        .await;
    send(&cluster, second, 0..10).await;
    cluster.assert_alike().await;
    until("the survivor follows", || cluster.view(first).working_since.is_some()).await;
    cluster.cut(second, first);
    let unanswered = cluster.range(second).mutate(command(10));
    until("only the learner has the entry", || cluster.view(2).last > cluster.view(first).last).await;
    cluster.kill(second).await;
    drop(unanswered);
    alone(&cluster, 2).await;
    recover_safely(&cluster, first).await.unwrap();
    assert_eq!(cluster.journal(first), (0..10).collect::<Vec<_>>());
    cluster.shutdown().await;
}

/// Otherwise the other voter could recover the range, and claim that it has every acknowledged command.
#[tokio::test(start_paused = true)]
async fn one_of_two_voters_cannot_add_a_third_without_the_other() {
    let cluster = Cluster::of(3).await;
    cluster.grow_among(&[0, 1]).await;
    let leader = cluster.lead(&[0, 1], with_learner(2)).await;
    cluster.assert_alike().await;
    cluster.isolate(1 - leader);
    let outcome = cluster.execute(leader, with_all_votes(&cluster.view(leader)).unwrap()).await;
    assert!(matches!(outcome, Err(ExecuteError::Unknown(_))), "{outcome:?}");
    cluster.shutdown().await;
}

/// The only voter is lost, and a learner is left.
#[tokio::test(start_paused = true)]
async fn a_learner_that_is_left_alone_can_continue_the_range_but_proves_nothing() {
    let mut cluster = Cluster::of(2).await;
    cluster.bootstrap().await;
    let view = cluster.view(0);
    let add = Command::AddLearner { range: view.range, config: view.config, node: NodeId(2) };
    cluster.execute(0, add).await.unwrap();
    send(&cluster, 0, 0..10).await;
    soon(cluster.range(1).linearize()).await.unwrap();
    cluster.kill(0).await;
    assert!(recover_safely(&cluster, 1).await.is_err());
    assert_ne!(recover(&cluster, 1).await.lost_at_most, Some(0));
    soon(cluster.range(1).ready()).await;
    assert_eq!(sorted(cluster.range(1)), (0..10).collect::<Vec<_>>());
    cluster.shutdown().await;
}

/// Two voters are lost one after the other. The one with the older copy starts first.
#[tokio::test(start_paused = true)]
async fn a_voter_that_starts_alone_does_not_recover_because_the_other_one_may_have() {
    let mut cluster = Cluster::of(2).await;
    cluster.grow().await;
    send(&cluster, 0, 0..10).await;
    let [first, other] = by_replica(&cluster)[..] else { panic!() };
    cluster.kill(first).await;
    assert!(recover_safely(&cluster, other).await.is_err(), "the first voter may have gone on");
    recover(&cluster, other).await;
    soon(cluster.range(other).ready()).await;
    send(&cluster, other, 10..20).await;
    cluster.kill(other).await;
    cluster.start(first).await;
    assert!(recover_safely(&cluster, first).await.is_err(), "the other voter has gone on");
    cluster.start(other).await;
    cluster.grow().await;
    cluster.assert_alike().await;
    assert_eq!(sorted(cluster.range(first)), (0..20).collect::<Vec<_>>());
    cluster.shutdown().await;
}

/// The link between two voters breaks.
#[tokio::test(start_paused = true)]
async fn of_two_voters_that_are_cut_off_from_each_other_one_recovers() {
    let mut cluster = Cluster::of(2).await;
    cluster.grow().await;
    send(&cluster, 0, 0..10).await;
    let [first, other] = by_replica(&cluster)[..] else { panic!() };
    cluster.isolate(first);
    assert!(recover_safely(&cluster, other).await.is_err());
    recover_safely(&cluster, first).await.unwrap();
    soon(cluster.range(first).ready()).await;
    send(&cluster, first, 10..20).await;
    cluster.hub.heal();
    cluster.grow().await;
    cluster.assert_alike().await;
    assert_eq!(sorted(cluster.range(other)), (0..20).collect::<Vec<_>>());
    cluster.shutdown().await;
}

/// The leader is away for a moment, and the other voter recovers the range. The leader returns before its own time
/// without a majority counts as a break.
#[tokio::test(start_paused = true)]
async fn a_leader_that_returns_without_its_majority_does_not_undo_the_recovery() {
    let mut cluster = Cluster::of(2).await;
    cluster.grow().await;
    let leader = cluster.leader().await;
    let other = 1 - leader;
    send(&cluster, leader, 0..10).await;
    until("the leader reports its majority", || cluster.view(leader).working_since.is_some()).await;
    let before = cluster.view(leader);
    cluster.isolate(leader);
    let later = recover(&cluster, other).await.after;
    soon(cluster.range(other).ready()).await;
    send(&cluster, other, 10..20).await;
    until("the leader reports no majority", || cluster.view(leader).working_since.is_none()).await;
    cluster.hub.heal();
    let config = cluster.view(other).config;
    let there = (before.replica, NodeId(leader as u64 + 1));
    let give_back = Command::GiveBack { range: later, config, earlier: before.range, leader: there };
    assert!(matches!(cluster.execute(other, give_back).await, Err(ExecuteError::Node { .. })));
    cluster.grow().await;
    cluster.assert_alike().await;
    assert_eq!(sorted(cluster.range(leader)), (0..20).collect::<Vec<_>>());
    cluster.shutdown().await;
}

/// Two of three voters crash, an operator recovers the range with the third, and the third is off when they return.
#[tokio::test(start_paused = true)]
async fn voters_that_have_crashed_wait_for_the_one_that_may_have_gone_on() {
    let mut cluster = Cluster::of(3).await;
    cluster.wait_for_voters = Duration::from_secs(3600);
    cluster.grow().await;
    send(&cluster, 0, 0..10).await;
    cluster.assert_alike().await;
    cluster.kill(0).await;
    cluster.kill(1).await;
    recover(&cluster, 2).await;
    soon(cluster.range(2).ready()).await;
    send(&cluster, 2, 10..20).await;
    cluster.kill(2).await;
    cluster.start(0).await;
    cluster.start(1).await;
    for node in [0, 1] {
        let waits = || cluster.stats(node).unwrap().unready.is_some_and(|why| why.contains("0000000000000003"));
        until("the old majority waits for the third voter", waits).await;
    }
    cluster.start(2).await;
    cluster.grow().await;
    cluster.assert_alike().await;
    assert_eq!(sorted(cluster.range(0)), (0..20).collect::<Vec<_>>());

    // Voters that were shut down normally need not wait: nobody recovers the range without them by mistake.
    for node in [0, 1, 2] {
        cluster.stop(node).await;
    }
    cluster.start(0).await;
    cluster.start(1).await;
    cluster.leader_among(&[0, 1]).await;
    cluster.shutdown().await;
}
