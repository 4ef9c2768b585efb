//! Tests clusters whose nodes run in one process. The files in `cluster_test` test changes of membership, leadership,
//! the recovery from a lost majority, and other subjects.
//!
//! Most tests run on tokio's paused clock, which advances only while all tasks wait, so a retry loop must sleep. Tests
//! with RocksDB and the one in `chaos.rs` use real threads and the real clock, to expose races between threads.

mod chaos;
mod counting;
mod damaged_database;
mod first_command;
mod give_back;
mod harness;
mod in_sync;
mod leadership;
mod lineages;
mod membership;
mod old_copy;
mod recovery;
mod recovery_on_disk;
mod recovery_proof;
mod remote;
mod snapshots;

use crate::raft::wire::{self, Address, Refusal};
use crate::raft::{LeaderId, LogId, Vote};
use base_kv_api::balance::Command;
use base_kv_api::{RangeClient, RangeId, ReplicaId};
use base_rpc::{Lane, Mesh, Service};
use base_types::{Incarnation, NodeId, NodeRun};
use harness::{Cluster, Loss, SOON, command, soon, until, with_learner, without_learners};
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn three_nodes_take_commands_anywhere_and_hold_the_same_in_the_end() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    for node in 0..3 {
        soon(cluster.range(node).ready()).await;
    }
    let replies: Vec<_> = (0..300).map(|n| (n, cluster.range(n as usize % 3).mutate(command(n)))).collect();
    for (n, reply) in replies {
        assert_eq!(soon(reply).await, Ok(command(n)));
    }
    for node in 0..3 {
        soon(cluster.range(node).linearize()).await.unwrap();
        let found = cluster.journal(node);
        assert_eq!(found.len(), 300);
        // The commands of each node must be in the order of its calls.
        for from in 0..3 {
            let of_one: Vec<u64> = found.iter().copied().filter(|n| n % 3 == from).collect();
            assert!(of_one.is_sorted(), "{of_one:?}");
        }
    }
    cluster.assert_alike().await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_dies_is_replaced_and_what_it_left_open_is_settled_once() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    let leader = cluster.leader().await;
    let (a, b) = ((leader + 1) % 3, (leader + 2) % 3);
    soon(cluster.range(a).ready()).await;
    let replies: Vec<_> = (0..200).map(|n| cluster.range(a).mutate(command(n))).collect();
    cluster.kill(leader).await;
    for (reply, n) in replies.into_iter().zip(0..) {
        assert_eq!(soon(reply).await, Ok(command(n)));
    }
    assert_eq!(soon(cluster.range(b).mutate(command(1000))).await, Ok(command(1000)));
    let found = cluster.journal(b);
    assert_eq!(found, (0..200).chain([1000]).collect::<Vec<_>>());
    cluster.start(leader).await;
    soon(cluster.range(leader).ready()).await;
    cluster.assert_alike().await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn all_nodes_lose_power_at_once_and_lose_nothing_that_was_answered() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    let mut answered = Vec::new();
    for round in 0..5 {
        for node in 0..3 {
            soon(cluster.range(node).ready()).await;
        }
        let replies: Vec<_> = (0..90)
            .map(|n| (round * 1000 + n, cluster.range(n as usize % 3).mutate(command(round * 1000 + n))))
            .collect();
        for (n, reply) in replies {
            assert_eq!(soon(reply).await, Ok(command(n)));
            answered.push(n);
        }
        // The power failure interrupts these commands.
        let cut_off: Vec<_> = (0..9).map(|n| cluster.range(n % 3).mutate(command(900_000 + n as u64))).collect();
        for node in 0..3 {
            cluster.crash(node).await;
        }
        drop(cut_off);
        for node in 0..3 {
            cluster.start(node).await;
        }
        soon(cluster.range(0).ready()).await;
        let found = cluster.journal(0);
        let lost: Vec<_> = answered.iter().filter(|n| !found.contains(n)).collect();
        assert!(
            lost.is_empty(),
            "answered commands are missing: {lost:?} of {} at {:?}",
            answered.len(),
            cluster.view(0)
        );
    }
    cluster.assert_alike().await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_of_an_older_release_gets_no_entry_of_the_new_log_format() {
    let mut cluster = Cluster::with_deadline(3, Duration::from_secs(5)).await;
    cluster.grow().await;
    let leader = cluster.leader().await;
    let (follower, older) = ((leader + 1) % 3, (leader + 2) % 3);
    [leader, follower].iter().for_each(|node| cluster.downgrade(*node, &[older]));
    // So many entries also need a snapshot.
    for number in 0..100 {
        soon(cluster.range(leader).mutate(command(number))).await.unwrap();
    }
    cluster.downgrade(follower, &[leader, older]);
    assert!(soon(cluster.range(follower).mutate(command(100))).await.is_err());
    assert_eq!((cluster.journal(leader).len(), cluster.journal(older).len()), (100, 0));
    [leader, follower].iter().for_each(|node| cluster.downgrade(*node, &[]));
    cluster.assert_alike().await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_message_for_another_lineage_epoch_or_replica_is_refused_and_changes_nothing() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    let leader = cluster.leader().await;
    let before = cluster.view(leader);
    let stranger = NodeRun { node: NodeId(9), incarnation: Incarnation(1) };
    let mesh = cluster.hub.enter(stranger);
    let from = ReplicaId { store: 77, counter: 1 };
    let right = Address { range: before.range, from, to: before.replica };
    let vote = Vote { leader_id: LeaderId { term: 1 << 40, node_id: from }, committed: true };
    let last_log_id = Some(LogId::new(LeaderId { term: 1 << 40, node_id: from }, 1 << 40));
    let append = AppendEntriesRequest { vote, prev_log_id: None, entries: vec![], leader_commit: None };
    let ask = async |address: Address| {
        let messages = [
            wire::append_request(&address, &append),
            wire::vote_request(&address, wire::kind::VOTE, &VoteRequest::new(vote, last_log_id)),
            wire::vote_request(&address, wire::kind::PRE_VOTE, &VoteRequest::new(vote, last_log_id)),
        ];
        let mut refusals = Vec::new();
        for message in messages {
            let to = NodeId(leader as u64 + 1);
            let reply = mesh.call(to, Lane::Raft, Service::RAFT, message.freeze(), SOON).await.unwrap();
            refusals.push(wire::read_reply(reply).err().unwrap());
        }
        refusals
    };
    let range = before.range;
    for range in [
        RangeId { lineage: range.lineage + 1, ..range },
        RangeId { epoch: range.epoch + 1, ..range },
        RangeId { id: range.id + 1, ..range },
    ] {
        assert_eq!(soon(ask(Address { range, ..right })).await, vec![Refusal::OtherRange(before.range); 3]);
    }
    for to in
        [ReplicaId { store: before.replica.store + 1, ..before.replica }, ReplicaId { counter: 99, ..before.replica }]
    {
        assert_eq!(soon(ask(Address { to, ..right })).await, vec![Refusal::Unknown; 3]);
    }
    assert_eq!(soon(cluster.range(leader).mutate(command(1))).await, Ok(command(1)));
    let after = cluster.view(leader);
    assert!(after.term < 1 << 40 && after.voters == before.voters, "{before:?} {after:?}");
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_command_that_is_lost_on_its_way_is_forwarded_again_before_its_deadline_and_done_once() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    let leader = cluster.leader().await;
    let (node, silent) = ((leader + 1) % 3, (leader + 2) % 3);
    soon(cluster.range(node).ready()).await;
    let mut expected = Vec::new();
    let misled = Loss::Misled(cluster.range(silent).replica_id().unwrap(), NodeId(silent as u64 + 1));
    // Each round has another fault: the forwarded commands are lost, their answers are lost, or the answers are wrong.
    for (round, loss) in [Loss::Unheard, Loss::SaidToBeDone, Loss::Unanswered, misled].into_iter().enumerate() {
        for lost in [1, 2, 3] {
            cluster.lose(node, loss, lost);
            let replies: Vec<_> = (0..30)
                .map(|n| {
                    let n = (round as u64 * 10 + lost) * 100 + n;
                    expected.push(n);
                    (n, cluster.range(node).mutate(command(n)))
                })
                .collect();
            for (n, reply) in replies {
                assert_eq!(soon(reply).await, Ok(command(n)));
            }
        }
    }
    assert_eq!(cluster.journal(node), expected);
    cluster.assert_alike().await;
    cluster.shutdown().await;
}

/// Two of three nodes, including the leader, are killed and started again at the same time, while all three nodes send
/// commands.
#[tokio::test(start_paused = true)]
async fn two_of_three_that_start_together_take_commands() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    let mut next = 0;
    for round in 0..8 {
        let leader = cluster.leader().await;
        let other = (leader + 1 + round % 2) % 3;
        let mut propose = |cluster: &Cluster| -> Vec<_> {
            let numbers = (0..3).map(|node| (node, next + node as u64 + 1));
            let proposed = numbers.map(|(node, n)| (n, cluster.range(node).mutate(command(n)))).collect();
            next += 3;
            proposed
        };
        let term = cluster.view(leader).term;
        let cut_off = propose(&cluster);
        cluster.kill(leader).await;
        cluster.kill(other).await;
        cluster.start(other).await;
        cluster.start(leader).await;
        for (n, reply) in propose(&cluster) {
            assert_eq!(soon(reply).await, Ok(command(n)));
        }
        drop(cut_off);
        let now = cluster.leader().await;
        assert!(cluster.view(now).term > term, "a restarted leader must be elected in a new term");
        cluster.assert_alike().await;
    }
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn who_comes_from_another_lineage_proposes_at_once() {
    let cluster = Cluster::of(3).await;
    cluster.bootstrap().await;
    cluster.execute(1, Command::Bootstrap { id: 0 }).await.unwrap();
    soon(cluster.range(1).ready()).await;
    cluster.lead(&[1], with_learner(2)).await;
    for n in 0..3 {
        assert_eq!(soon(cluster.range(2).mutate(command(n))).await, Ok(command(n)));
    }
    cluster.lead(&[1], without_learners).await;
    until("the removed replica is deleted", || cluster.range(2).replica_id().is_none()).await;
    cluster.lead(&[0], with_learner(2)).await;
    assert_eq!(soon(cluster.range(2).mutate(command(9))).await, Ok(command(9)));
    assert_eq!(cluster.journal(2), [9]);
    cluster.shutdown().await;
}
