//! Tests which snapshots a leader creates for other replicas, and how they are installed when the disk is full.

use super::harness::{Cluster, command, soon, until};
use base_kv_api::RangeClient;
use base_kv_api::balance::Command;
use base_types::NodeId;
use std::time::Duration;

/// Sends commands until a stopped node has missed more entries than the Raft log keeps, so that it needs a snapshot.
async fn outgrow_the_log(cluster: &Cluster, node: usize) {
    let before = cluster.view(node).last.1;
    for n in 0.. {
        assert_eq!(soon(cluster.range(node).mutate(command(n))).await, Ok(command(n)));
        if cluster.stats(node).is_some_and(|stats| stats.purged_index > before) {
            return;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_makes_no_snapshot_for_a_node_that_is_away_and_keeps_one_that_did_not_arrive() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    let leader = cluster.leader().await;
    let away = (leader + 1) % 3;
    cluster.kill(away).await;
    outgrow_the_log(&cluster, leader).await;
    // Wait many times longer than openraft waits before its next attempt.
    for _ in 0..40 {
        assert_eq!(cluster.staged(leader), [""; 0]);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // The node is running, but has no disk space for a snapshot.
    cluster.isolate(away);
    cluster.start(away).await;
    cluster.leave_free(away, 99);
    cluster.hub.heal();
    for _ in 0..20 {
        assert_eq!(cluster.staged(leader), [""; 0]);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    cluster.leave_free(away, 1 << 30);
    soon(cluster.range(away).ready()).await;
    cluster.assert_alike().await;
    until("the leader has deleted its snapshot file", || cluster.staged(leader).is_empty()).await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_waits_for_space_and_the_replica_goes_on() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    let leader = cluster.leader().await;
    let full = (leader + 1) % 3;
    cluster.kill(full).await;
    outgrow_the_log(&cluster, leader).await;
    // The snapshot must not arrive before the disk is full.
    cluster.isolate(full);
    cluster.start(full).await;
    cluster.fill_up(full, true);
    cluster.hub.heal();
    until("the snapshot has arrived", || !cluster.staged(full).is_empty()).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_ne!(cluster.view(full).role, crate::Role::Stopped, "{:?}", cluster.view(full).fault);
    cluster.fill_up(full, false);
    soon(cluster.range(full).ready()).await;
    cluster.assert_alike().await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_cannot_install_its_snapshot_keeps_no_other_one_from_getting_one() {
    let cluster = Cluster::of(3).await;
    cluster.bootstrap().await;
    outgrow_the_log(&cluster, 0).await;
    let add = async |node: u64| {
        while !cluster.view(0).learners.values().any(|at| at.0 == node) {
            let view = cluster.view(0);
            let learner = Command::AddLearner { range: view.range, config: view.config, node: NodeId(node) };
            if let Err(error) = cluster.execute(0, learner).await {
                // The last change of the members may still be under way.
                println!("{error}");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    };
    let full = 1;
    cluster.fill_up(full, true);
    soon(Box::pin(add(2))).await;
    until("the snapshot has arrived", || !cluster.staged(full).is_empty()).await;
    soon(Box::pin(add(3))).await;
    soon(cluster.range(2).ready()).await;
    cluster.fill_up(full, false);
    soon(cluster.range(full).ready()).await;
    cluster.assert_alike().await;
    cluster.shutdown().await;
}
