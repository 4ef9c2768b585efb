//! Tests a node that uses a range without a replica of it.

use super::harness::{
    Cluster, Loss, SOON, command, soon, until, with_all_votes, with_learner, without_learners, without_vote,
};
use super::recovery::{alone, recover};
use crate::RangeMembers;
use base_kv_api::balance::{Command, ReplicaView};
use base_kv_api::{AnswerFuture, Answerer, MutateError, RangeClient};
use base_types::NodeId;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;

/// The node without a replica.
const REMOTE_NODE: usize = 3;

/// Starts four nodes, of which the first three have a replica.
async fn cluster() -> Cluster {
    cluster_with(0).await
}

/// As [`cluster`], for the range with this number.
async fn cluster_with(id: u64) -> Cluster {
    let cluster = Cluster::with_range(4, SOON, id).await;
    cluster.grow_among(&[0, 1, 2]).await;
    let view = cluster.view(cluster.leader_among(&[0, 1, 2]).await);
    let replicas = view.voters.iter().map(|(replica, node)| (*replica, *node)).collect();
    cluster.node(REMOTE_NODE).use_remotely(cluster.spec, RangeMembers { range: view.range, replicas });
    soon(cluster.range(REMOTE_NODE).ready()).await;
    assert!(cluster.range(REMOTE_NODE).is_remote());
    cluster
}

/// Sends four log entries from the node without a replica, with `each` commands, and returns the replies to these.
async fn send_entries(cluster: &Cluster, first: u64, each: u64) -> Vec<(u64, base_kv_api::MutateFuture)> {
    let mut replies = Vec::new();
    for entry in 0..4 {
        let numbers = first + entry * each..first + (entry + 1) * each;
        replies.extend(numbers.map(|n| (n, cluster.range(REMOTE_NODE).mutate(command(n)))));
        until("the entry is on its way", || cluster.range(REMOTE_NODE).under_way() as u64 == entry + 1).await;
    }
    replies
}

#[tokio::test(start_paused = true)]
async fn a_leader_dies_with_four_entries_of_a_node_without_a_replica_and_each_is_applied_once_and_answered() {
    // The leaders of range 8 merge the entries, so that a few commands would wait for the answer to the entry before.
    for (id, each) in [(0, 1), (8, 64)] {
        leaders_die(cluster_with(id).await, each).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_single_command_does_not_wait_long_for_the_answer_to_the_entry_before() {
    let cluster = cluster_with(8).await;
    cluster.lose(REMOTE_NODE, Loss::Unanswered, u64::MAX);
    let replies = send_entries(&cluster, 0, 1).await;
    cluster.lose(REMOTE_NODE, Loss::Unanswered, 0);
    for (n, reply) in replies {
        assert_eq!(soon(reply).await, Ok(command(n)));
    }
    cluster.shutdown().await;
}

/// `each` is the number of commands in an entry.
async fn leaders_die(mut cluster: Cluster, each: u64) {
    let voters = [0, 1, 2];
    for round in 0..4 {
        let leader = cluster.leader_among(&voters).await;
        let others: Vec<usize> = voters.into_iter().filter(|node| *node != leader).collect();
        let first = round * 4 * each;
        let replies = if round % 2 == 0 {
            // The leader can't commit the entries.
            others.iter().for_each(|node| cluster.freeze(*node, true));
            send_entries(&cluster, first, each).await
        } else {
            // All replicas apply the entries, but the answers of the leader are lost.
            cluster.lose(REMOTE_NODE, Loss::Unanswered, u64::MAX);
            let replies = send_entries(&cluster, first, each).await;
            until("the other replicas have applied the entries", || {
                // The last few commands may still wait.
                others.iter().all(|node| cluster.journal(*node).len() as u64 > first + 3 * each)
            })
            .await;
            replies
        };
        cluster.kill(leader).await;
        others.iter().for_each(|node| cluster.freeze(*node, false));
        cluster.lose(REMOTE_NODE, Loss::Unanswered, 0);
        for (n, reply) in replies {
            assert_eq!(soon(reply).await, Ok(command(n)));
        }
        cluster.start(leader).await;
        soon(cluster.range(leader).ready()).await;
    }
    for node in voters {
        soon(cluster.range(node).linearize()).await.unwrap();
        assert_eq!(cluster.journal(node), (0..16 * each).collect::<Vec<_>>());
    }
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_gets_a_replica_while_it_sends_commands_and_all_are_answered() {
    let cluster = cluster().await;
    let remote_node = cluster.range(REMOTE_NODE);
    let mut sent = 0;
    let mut send = async |count: u64| {
        for _ in 0..count {
            let replies: Vec<_> = (sent..sent + 5).map(|n| (n, remote_node.mutate(command(n)))).collect();
            sent += 5;
            for (n, reply) in replies {
                assert_eq!(soon(reply).await, Ok(command(n)));
            }
        }
    };
    // The Raft log keeps about 20 entries, so the new replica begins with a snapshot.
    send(50).await;
    cluster.lead(&[0, 1, 2], with_learner(REMOTE_NODE)).await;
    while remote_node.is_remote() {
        send(1).await;
    }
    send(5).await;
    soon(remote_node.linearize()).await.unwrap();
    assert_eq!(cluster.journal(REMOTE_NODE), (0..sent).collect::<Vec<_>>());
    let leader = cluster.lead(&[0, 1, 2], without_learners).await;
    soon(remote_node.until_remote(true)).await;
    assert_eq!(soon(remote_node.mutate(command(sent))).await, Ok(command(sent)));
    soon(cluster.range(leader).linearize()).await.unwrap();
    assert_eq!(cluster.journal(leader), (0..=sent).collect::<Vec<_>>());
    cluster.shutdown().await;
}

/// The stalled write blocks a thread, so this test needs a second one and the real clock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_loses_its_replica_before_it_has_applied_its_own_commands_and_all_are_answered() {
    let cluster = cluster().await;
    let remote_node = cluster.range(REMOTE_NODE);
    let leader = cluster.lead(&[0, 1, 2], with_learner(REMOTE_NODE)).await;
    soon(remote_node.until_remote(false)).await;
    // The replica on the node applies nothing more, because its first write of data never ends.
    cluster.freeze_data(REMOTE_NODE, true);
    for n in 0..20 {
        soon(cluster.range(leader).mutate(command(n))).await.unwrap();
    }
    until("the replica is stuck", || cluster.holds_up_data(REMOTE_NODE)).await;
    let replies: Vec<_> = (20..24).map(|n| (n, remote_node.mutate(command(n)))).collect();
    until("the leader has applied the commands", || cluster.journal(leader).len() == 24).await;
    cluster.lead(&[0, 1, 2], without_learners).await;
    for (n, reply) in replies {
        assert_eq!(soon(reply).await, Ok(command(n)));
    }
    cluster.freeze_data(REMOTE_NODE, false);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_voter_loses_its_replica_before_it_hears_that_its_command_was_applied_and_gets_the_reply() {
    let cluster = cluster().await;
    let remote_node = cluster.range(REMOTE_NODE);
    cluster.lead(&[0, 1, 2], with_learner(REMOTE_NODE)).await;
    soon(remote_node.until_remote(false)).await;
    let voter = cluster.view(REMOTE_NODE).replica;
    let lets_another_lead = |view: &ReplicaView| {
        let to = *view.voters.keys().find(|other| **other != voter)?;
        (view.replica == voter).then_some(Command::TransferLeader { range: view.range, to })
    };
    let leader = cluster.lead(&cluster.all_up(), |view| with_all_votes(view).or_else(|| lets_another_lead(view))).await;
    soon(remote_node.linearize()).await.unwrap();
    let term = cluster.view(leader).term;
    (0..3).for_each(|other| cluster.cut(other, REMOTE_NODE));
    let reply = remote_node.mutate(command(1));
    // If a busy machine elects another leader, the command may not arrive.
    until("the command is applied", || cluster.journal(leader).len() == 1 || cluster.view(leader).term != term).await;
    cluster.lead(&[0, 1, 2], without_vote(voter)).await;
    cluster.hub.heal();
    assert_eq!(soon(reply).await, Ok(command(1)));
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_never_became_a_member_is_deleted_so_that_its_node_can_use_the_range() {
    let mut cluster = cluster_with(8).await;
    // The leader does not learn that the node has created the replica.
    (0..3).for_each(|voter| cluster.cut(REMOTE_NODE, voter));
    let view = loop {
        let leader = cluster.leader_among(&[0, 1, 2]).await;
        let view = cluster.view(leader);
        cluster.execute(leader, with_learner(REMOTE_NODE)(&view).unwrap()).await.unwrap_err();
        if cluster.range(REMOTE_NODE).replica_id().is_some() {
            break view;
        }
    };
    cluster.stop(REMOTE_NODE).await;
    cluster.hub.heal();
    cluster.start(REMOTE_NODE).await;
    let replicas = view.voters.iter().map(|(replica, node)| (*replica, *node)).collect();
    cluster.node(REMOTE_NODE).use_remotely(cluster.spec, RangeMembers { range: view.range, replicas });
    soon(cluster.range(REMOTE_NODE).ready()).await;
    assert_eq!(soon(cluster.range(REMOTE_NODE).mutate(command(1))).await, Ok(command(1)));
    assert_eq!(cluster.range(REMOTE_NODE).replica_id(), None);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_replica_follows_a_recovery_only_if_the_majority_was_really_lost() {
    let mut cluster = cluster_with(8).await;
    let remote_node = cluster.range(REMOTE_NODE).clone();
    cluster.isolate(0);
    soon(remote_node.mutate(command(1))).await.unwrap();
    alone(&cluster, 0).await;
    let range = recover(&cluster, 0).await.after;
    cluster.hub.heal();
    soon(cluster.range(0).ready()).await;
    let view = cluster.view(0);
    let recovered = RangeMembers { range, replicas: vec![(view.replica, NodeId(1))] };
    cluster.node(REMOTE_NODE).use_remotely(cluster.spec, recovered.clone());
    let refused = cluster.execute(0, with_learner(REMOTE_NODE)(&view).unwrap()).await;
    assert!(refused.is_err() && remote_node.replica_id().is_none(), "{refused:?}");
    soon(remote_node.mutate(command(2))).await.unwrap();
    assert_eq!(cluster.journal(cluster.leader_among(&[1, 2]).await), [1, 2]);

    cluster.kill(1).await;
    cluster.kill(2).await;
    // No command may overtake an earlier one that the lost voters took with them.
    let waiting: Vec<_> = (3..100).map(|n| remote_node.mutate(command(n))).collect();
    cluster.node(REMOTE_NODE).use_remotely(cluster.spec, recovered);
    for reply in waiting {
        soon(reply).await.unwrap_err();
    }
    soon(remote_node.mutate(command(100))).await.unwrap();
    assert_eq!(cluster.journal(0), [100]);
    cluster.shutdown().await;
}

/// Answers with the number of its node and the number of commands that this node has stored.
struct Count(usize, crate::Range);

impl Answerer for Count {
    fn answer(self: Arc<Self>, question: Bytes) -> AnswerFuture {
        assert_eq!(&question[..], b"how many?");
        let count = super::harness::journal(&self.1).unwrap().len();
        Box::pin(std::future::ready(Ok(vec![self.0 as u8, count as u8].into())))
    }
}

#[tokio::test(start_paused = true)]
async fn the_leader_answers_questions_with_everything_that_was_committed_before() {
    let mut cluster = cluster().await;
    let mut answerers = Vec::new();
    for node in [0, 1, 2] {
        answerers.push(Arc::new(Count(node, cluster.range(node).clone())));
        let answerer = Arc::downgrade(&answerers[node]);
        cluster.range(node).answer_with(answerer);
    }
    for count in 1..=20 {
        soon(cluster.range(REMOTE_NODE).mutate(command(count))).await.unwrap();
        let answer = soon(cluster.range(REMOTE_NODE).ask(Bytes::from_static(b"how many?"), true)).await.unwrap();
        assert_eq!(u64::from(answer[1]), count);
    }
    let old = cluster.leader_among(&[0, 1, 2]).await;
    answerers.clear();
    for node in (0..3).filter(|node| *node != old) {
        let answerer = Arc::new(Count(node, cluster.range(node).clone()));
        cluster.range(node).answer_with(Arc::downgrade(&answerer) as _);
        answerers.push(answerer);
    }
    cluster.kill(old).await;
    let answer = soon(cluster.range(REMOTE_NODE).ask(Bytes::from_static(b"how many?"), true)).await.unwrap();
    assert!(usize::from(answer[0]) != old && answer[1] == 20);
    drop(answerers);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_replica_learns_that_the_disks_of_the_others_are_full() {
    let cluster = cluster().await;
    let remote_node = cluster.range(REMOTE_NODE);
    [0, 1, 2].into_iter().for_each(|node| cluster.leave_free(node, 60));
    let refused = loop {
        if let Err(error) = soon(remote_node.mutate(command(1))).await {
            break error;
        }
    };
    assert_eq!(refused, MutateError::NoSpace { free: 60, needed: 100 });
    assert_eq!(soon(remote_node.mutate_from_reserve(command(2))).await, Ok(command(2)));
    // The disk of the node itself does not matter.
    cluster.leave_free(REMOTE_NODE, 0);
    [0, 1, 2].into_iter().for_each(|node| cluster.leave_free(node, 1 << 30));
    while soon(remote_node.mutate(command(3))).await.is_err() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    cluster.shutdown().await;
}
