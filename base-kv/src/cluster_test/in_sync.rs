//! Tests `ackPolicy: insync`: each acknowledgement waits for all voters, and a voter that does not answer loses its
//! vote.

use super::harness::{Cluster, command, journal, soon, until, with_all_votes, without_vote};
use super::recovery::{alone, order};
use crate::{AckPolicy, ExecuteError};
use base_kv_api::RangeClient;
use base_kv_api::balance::{Command, ReplicaView};
use base_kv_api::recovery::Recovery;

async fn three() -> (Cluster, usize) {
    let mut cluster = Cluster::with_policy(3, AckPolicy::InSync).await;
    cluster.grow().await;
    let leader = cluster.leader().await;
    (cluster, leader)
}

#[tokio::test(start_paused = true)]
async fn every_voter_has_what_was_answered() {
    let (mut cluster, _) = three().await;
    for n in 0..100 {
        assert_eq!(soon(cluster.range(n as usize % 3).mutate(command(n))).await, Ok(command(n)));
        let ReplicaView { committed, voters, .. } = cluster.view(cluster.leader().await);
        for node in voters.values() {
            assert!(cluster.has_entry(node.0 as usize - 1, committed), "node {node} lacks entry {committed}");
        }
        if voters.len() < 3 {
            // On a busy machine, a voter may not answer in time, and loses its vote.
            cluster.grow().await;
        }
    }
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_voter_whose_disk_stands_still_is_suspended_before_anything_is_answered_without_it() {
    let (cluster, leader) = three().await;
    let slow = (leader + 1) % 3;
    let (replica, before) = (cluster.view(slow).replica, cluster.view(leader).config);
    cluster.freeze(slow, true);
    assert_eq!(soon(cluster.range(leader).mutate(command(1))).await, Ok(command(1)));
    assert!(cluster.view(leader).config > before, "the suspension is in the log");
    until("the slow replica is a learner", || cluster.view(leader).learners.contains_key(&replica)).await;
    cluster.freeze(slow, false);
    until("the slow replica has caught up", || journal(cluster.range(slow)) == Some(vec![1])).await;
    cluster.shutdown().await;
}

/// A balancer still counts a node as alive for some seconds after it was killed, and wants its replica to vote.
#[tokio::test(start_paused = true)]
async fn a_killed_follower_gets_its_vote_back_only_once_it_has_returned() {
    let (mut cluster, leader) = three().await;
    let killed = (leader + 1) % 3;
    let replica = cluster.view(killed).replica;
    cluster.kill(killed).await;
    let mut refused = 0;
    while refused < 3 {
        let leader = cluster.leader().await;
        let view = cluster.view(leader);
        if !view.changing && view.learners.contains_key(&replica) {
            let voters = view.voters.keys().copied().chain([replica]).collect();
            let vote = Command::ChangeVoters { range: view.range, config: view.config, voters };
            let refusal = cluster.execute(leader, vote).await.unwrap_err();
            if matches!(refusal, ExecuteError::NotLeader { .. }) {
                continue;
            }
            assert!(refusal.to_string().contains("does not answer"), "{refusal}");
            refused += 1;
        }
        assert_eq!(soon(cluster.range(leader).mutate(command(refused))).await, Ok(command(refused)));
    }
    cluster.start(killed).await;
    cluster.grow().await;
    cluster.assert_alike().await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_fails_while_it_gets_its_vote_loses_the_vote_again() {
    let (cluster, leader) = three().await;
    let slow = (leader + 1) % 3;
    let replica = cluster.view(slow).replica;
    cluster.lead(&[0, 1, 2], without_vote(replica)).await;
    // The replica still answers and lacks no entry, but it can't write the one that gives it a vote.
    cluster.freeze(slow, true);
    let vote = |view: &ReplicaView| with_all_votes(view).unwrap();
    cluster.order(&[leader, (leader + 2) % 3], vote).await.unwrap();
    assert_eq!(soon(cluster.range(leader).mutate(command(1))).await, Ok(command(1)));
    until("the slow replica is a learner", || cluster.view(leader).learners.contains_key(&replica)).await;
    cluster.freeze(slow, false);
    until("the slow replica has caught up", || journal(cluster.range(slow)) == Some(vec![1])).await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn of_three_nodes_that_are_lost_one_after_the_other_the_last_one_provably_has_everything() {
    let (mut cluster, leader) = three().await;
    cluster.kill(leader).await;
    let left = (leader + 1) % 3;
    assert_eq!(soon(cluster.range(left).mutate(command(1))).await, Ok(command(1)));
    until("two voters are left", || cluster.view(left).voters.len() == 2).await;
    // Only the voter with the smallest replica ID may continue without the other one.
    let voters: Vec<usize> = cluster.view(left).voters.values().map(|node| node.0 as usize - 1).collect();
    let (last, second) = (voters[0], voters[1]);
    // The survivor has to know that the change is committed. Until then, the lost leader's vote counts.
    let is_committed = |view: ReplicaView| view.voters.len() == 2 && !view.changing && view.applied >= view.config;
    until("the last one knows that", || is_committed(cluster.view(last))).await;
    cluster.kill(second).await;
    alone(&cluster, last).await;
    let order = Recovery { complete_only: true, ..order(&cluster.view(last)) };
    let recovered = soon(cluster.node(last).recover("inbox", order)).await;
    assert_eq!(recovered.unwrap().lost_at_most, Some(0));
    soon(cluster.range(last).ready()).await;
    assert_eq!(journal(cluster.range(last)), Some(vec![1]));
    cluster.shutdown().await;
}
