//! Tests which snapshots a leader creates for other replicas, and how they are installed when the disk is full.

use super::harness::{Cluster, command, soon, until};
use crate::CopyStep;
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
async fn a_snapshot_needs_room_only_on_the_receiver_which_reports_that_it_waits() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    let leader = cluster.leader().await;
    let away = (leader + 1) % 3;
    cluster.kill(away).await;
    outgrow_the_log(&cluster, leader).await;
    // The node is running, but has no disk space for a snapshot.
    cluster.isolate(away);
    cluster.start(away).await;
    cluster.leave_free(away, 99);
    cluster.hub.heal();
    let waits = || cluster.node(away).copies().iter().any(|copy| copy.step == CopyStep::WaitsForRoom);
    until("the node reports that it lacks room", waits).await;
    assert_eq!(cluster.staged(away), [""; 0]);
    cluster.leave_free(leader, 100);
    cluster.leave_free(away, 1 << 30);
    soon(cluster.range(away).ready()).await;
    cluster.assert_alike().await;
    until("no copy is under way", || cluster.node(away).copies().is_empty()).await;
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

#[tokio::test(start_paused = true)]
async fn a_replica_that_restarts_while_it_installs_a_snapshot_needs_no_room_for_a_second_one() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    let leader = cluster.leader().await;
    let away = (leader + 1) % 3;
    cluster.kill(away).await;
    outgrow_the_log(&cluster, leader).await;
    cluster.isolate(away);
    cluster.start(away).await;
    cluster.fill_up(away, true);
    cluster.hub.heal();
    until("the snapshot has arrived", || !cluster.staged(away).is_empty()).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    cluster.kill(away).await;
    soon(cluster.range(leader).mutate(command(1000))).await.unwrap();
    cluster.fill_up(away, false);
    cluster.leave_free(away, 99);
    cluster.start(away).await;
    soon(cluster.range(away).ready()).await;
    cluster.assert_alike().await;
    cluster.shutdown().await;
}
