//! Tests a node whose data directory was replaced by an older copy.

use super::harness::{Cluster, SOON, command, soon, until};
use crate::Role;
use crate::raft::wire::{self, Address};
use crate::raft::{LeaderId, LogId, Vote};
use base_kv_api::{RangeClient, ReplicaId};
use base_rpc::{Lane, Mesh, Service};
use base_types::{Incarnation, NodeId, NodeRun};
use openraft::raft::VoteRequest;
use std::time::Duration;

async fn write(cluster: &Cluster, node: usize, numbers: std::ops::Range<u64>) {
    soon(cluster.range(node).ready()).await;
    for n in numbers {
        assert_eq!(soon(cluster.range(node).mutate(command(n))).await, Ok(command(n)));
    }
}

#[tokio::test(start_paused = true)]
async fn the_others_give_a_node_with_an_older_copy_what_it_lacks() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    write(&cluster, 0, 0..10).await;
    let old = (cluster.leader().await + 1) % 3;
    cluster.kill(old).await;
    let copy = cluster.copy(old);
    cluster.start(old).await;
    write(&cluster, old, 10..20).await;
    cluster.kill(old).await;
    cluster.put_back(old, copy);
    cluster.start(old).await;
    until("the node with the older copy has all commands", || cluster.journal(old).len() == 20).await;
    // The node numbers its commands from an older number on, so the outcome of the first ones is unknown.
    while soon(cluster.range(old).mutate(command(20))).await.is_err() {}
    cluster.assert_alike().await;
    cluster.shutdown().await;
}

/// Since the copy was made, the node was started once or several times, and has sent other commands. It sends new ones
/// before it has got the old ones back.
#[tokio::test(start_paused = true)]
async fn a_node_with_an_older_copy_gets_no_answer_that_belongs_to_another_command() {
    for starts in [1, 3] {
        let mut cluster = Cluster::of(3).await;
        cluster.grow().await;
        write(&cluster, 0, 0..10).await;
        let old = (cluster.leader().await + 1) % 3;
        cluster.kill(old).await;
        let copy = cluster.copy(old);
        for start in 1..=starts {
            cluster.start(old).await;
            write(&cluster, old, start * 10..start * 10 + 10).await;
            cluster.kill(old).await;
        }
        cluster.put_back(old, copy);
        cluster.start(old).await;
        let mut refused = 0;
        // The node numbers its commands from an older number on, so the outcome of the first ones is unknown.
        let answer = loop {
            match soon(cluster.range(old).mutate(command(900))).await {
                Ok(answer) => break answer,
                Err(error) => assert!(refused < 20, "the node can't send commands any more: {error}"),
            }
            refused += 1;
        };
        assert_eq!(answer, command(900), "after {starts} starts");
        cluster.assert_alike().await;
        assert!(cluster.journal(old).contains(&900));
        cluster.shutdown().await;
    }
}

/// Tests three nodes of which one was away, one returns with an older copy of its data, and the only one with all data
/// is down in the meantime. `written_with_it` is the number of commands that only that one has.
async fn the_node_that_has_everything_returns(written_with_it: u64, written_without_it: u64) {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    write(&cluster, 0, 0..10).await;
    cluster.assert_alike().await;
    let (good, old, away) = (0, 1, 2);
    cluster.kill(away).await;
    cluster.kill(old).await;
    let copy = cluster.copy(old);
    cluster.start(old).await;
    write(&cluster, good, 10..10 + written_with_it).await;
    let last = cluster.view(good).last.1;
    until("the node remembers its last committed entry", || cluster.remembers(good) == last).await;
    cluster.kill(good).await;
    cluster.kill(old).await;
    cluster.put_back(old, copy);
    cluster.start(old).await;
    cluster.start(away).await;
    write(&cluster, old, 100..100 + written_without_it).await;

    // The replica must refuse to take part after every start.
    for _ in 0..2 {
        cluster.start(good).await;
        until("the replica with all data refuses to take part", || cluster.view(good).role == Role::Stopped).await;
        let fault = cluster.view(good).fault.unwrap_or_default();
        assert!(fault.contains("older copy") && fault.contains("committed"), "{fault}");
        assert!(cluster.has_entry(good, last), "the replica must keep its data");
        cluster.kill(good).await;
    }
    write(&cluster, old, 900..901).await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_removes_no_committed_entry_for_a_leader_that_lacks_it() {
    the_node_that_has_everything_returns(20, 3).await;
}

/// No later entry has told the disk of the node that its last one was committed.
#[tokio::test(start_paused = true)]
async fn a_replica_keeps_the_last_entry_that_it_acknowledged() {
    the_node_that_has_everything_returns(1, 3).await;
}

/// The new leader's log starts after the last entry of the other node.
#[tokio::test(start_paused = true)]
async fn a_replica_takes_no_snapshot_that_lacks_what_was_committed() {
    the_node_that_has_everything_returns(20, 120).await;
}

/// A node with an older copy of its data may have elected two leaders in the same term.
#[tokio::test(start_paused = true)]
async fn a_candidate_that_lacks_a_committed_entry_gets_no_vote() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    write(&cluster, 0, 0..10).await;
    cluster.assert_alike().await;
    let leader = cluster.leader().await;
    let voter = (leader + 1) % 3;
    let (wrote, view) = (cluster.view(leader).replica, cluster.view(voter));
    cluster.kill(leader).await;
    cluster.kill((leader + 2) % 3).await;

    let stranger = NodeRun { node: NodeId(9), incarnation: Incarnation(1) };
    let mesh = cluster.hub.enter(stranger);
    let candidate = ReplicaId { store: u64::MAX, counter: 1 };
    let address = Address { range: view.range, from: candidate, to: view.replica };
    let is_elected = async |term: u64, writer: ReplicaId| {
        let vote = Vote { leader_id: LeaderId { term, node_id: candidate }, committed: false };
        let last = LogId::new(LeaderId { term: view.last.0, node_id: writer }, view.last.1);
        let request = wire::vote_request(&address, wire::kind::VOTE, &VoteRequest::new(vote, Some(last)));
        let reply =
            mesh.call(NodeId(voter as u64 + 1), Lane::Raft, Service::RAFT, request.freeze(), SOON).await.unwrap();
        wire::read_vote_reply(wire::read_reply(reply).unwrap()).unwrap().vote_granted
    };
    let mut term = view.term + 100;
    // The voter elects nobody while it may still have a leader.
    while !is_elected(term, wrote).await {
        term += 1;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(!is_elected(term + 1, candidate).await, "another leader of the same term has written the last entry");
    assert!(is_elected(term + 2, wrote).await);
    cluster.shutdown().await;
}
