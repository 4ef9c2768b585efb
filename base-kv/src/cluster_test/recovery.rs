//! Tests ranges that lost the majority of their voters for good and continue with one survivor.

use super::harness::{Cluster, SOON, command, journal, soon, until, with_learner, with_one_leader, without_vote};
use crate::{ExecuteError, Range, Role};
use base_kv_api::balance::{Command, ReplicaView};
use base_kv_api::recovery::{Answer, Archive, Fork, Recovery, RecoveryReport};
use base_kv_api::{MutateError, RangeClient, RangeId, Visit};
use base_types::NodeId;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

pub(super) fn order(view: &ReplicaView) -> Recovery {
    Recovery {
        range: view.range,
        config: view.config,
        survivor: view.replica,
        unreachable_are_lost: true,
        complete_only: false,
        known: BTreeMap::new(),
    }
}

async fn try_to_recover(cluster: &Cluster, node: usize) -> Result<RecoveryReport, ExecuteError> {
    soon(cluster.node(node).recover("inbox", order(&cluster.view(node)))).await
}

/// Recovers the range on a node as soon as its other members no longer count as working.
pub(super) async fn recover(cluster: &Cluster, node: usize) -> RecoveryReport {
    let deadline = Instant::now() + SOON;
    loop {
        match try_to_recover(cluster, node).await {
            Ok(report) => return report,
            Err(error @ ExecuteError::Working { .. }) => assert!(Instant::now() < deadline, "{error}"),
            Err(error) => panic!("{error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until no member of the range that this node reaches follows a leader.
pub(super) async fn alone(cluster: &Cluster, node: usize) {
    let range = cluster.view(node).range;
    let deadline = Instant::now() + SOON;
    while soon(cluster.node(node).survey("inbox", range))
        .await
        .unwrap()
        .members
        .iter()
        .any(|member| matches!(&member.answer, Answer::Here(standing) if standing.working))
    {
        assert!(Instant::now() < deadline);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub(super) fn sorted(range: &Range) -> Vec<u64> {
    let mut found = journal(range).unwrap();
    found.sort_unstable();
    found
}

pub(super) async fn send(cluster: &Cluster, node: usize, commands: std::ops::Range<u64>) {
    let replies: Vec<_> = commands.map(|n| cluster.range(node).mutate(command(n))).collect();
    for reply in replies {
        soon(reply).await.unwrap();
    }
}

/// Starts a number of nodes, and loses two of three voters that have acknowledged commands 0 to 300. The survivor has
/// all commands, but does not know that the last ones are committed. Returns the survivor and the lost nodes.
async fn lose_majority(nodes: usize) -> (Cluster, usize, [usize; 2]) {
    loop {
        let mut cluster = Cluster::of(nodes).await;
        cluster.grow_among(&[0, 1, 2]).await;
        let leader = cluster.leader_among(&[0, 1, 2]).await;
        let (other, left) = ((leader + 1) % 3, (leader + 2) % 3);
        soon(cluster.range(left).ready()).await;
        send(&cluster, left, 0..200).await;
        cluster.kill(other).await;
        cluster.keep_commits(leader, true);
        send(&cluster, leader, 200..300).await;
        cluster.kill(leader).await;
        cluster.keep_commits(leader, false);
        if cluster.view(left).committed < cluster.view(left).last.1 {
            return (cluster, left, [leader, other]);
        }
        // A busy machine has elected the survivor in the meantime.
        cluster.shutdown().await;
    }
}

/// Returns the command that adds a learner on a node, whether or not the node has a replica already.
fn adding(range: RangeId, node: usize) -> impl Fn(&ReplicaView) -> Command {
    move |view| Command::AddLearner { range, config: view.config, node: NodeId(node as u64 + 1) }
}

pub(super) async fn archive_of(cluster: &Cluster, node: usize, range: RangeId) -> Archive {
    let archives = cluster.node(node).archives().await.unwrap();
    archives.into_iter().find(|archive| archive.range == range).expect("an archive")
}

/// Returns the commands in an archive.
async fn contents(cluster: &Cluster, node: usize, archive: &Archive) -> Vec<u64> {
    let (sender, receiver) = std::sync::mpsc::channel();
    let read = cluster.node(node).read_archive(archive.replica, move |keys| {
        keys.scan(b""..&[0xff; 12], &mut |_, value| {
            sender.send(u64::from_be_bytes(value.try_into().unwrap())).unwrap();
            Visit::More
        })
    });
    read.await.unwrap();
    let mut found: Vec<u64> = receiver.iter().collect();
    found.sort_unstable();
    found
}

#[tokio::test(start_paused = true)]
async fn a_survivor_has_all_commands_and_the_lost_voters_return_as_fresh_members() {
    let (mut cluster, left, lost) = lose_majority(4).await;
    let before = cluster.view(left);
    let report = recover(&cluster, left).await;
    let later = report.after;
    assert!(later.succeeds(&before.range));
    assert_eq!((report.survivor, report.last), (before.replica, before.last));
    assert!(report.lost_at_most.is_some() && report.others.len() == 2, "{report:?}");
    let sealed = u64::from(cluster.node(left).log_format().sealed());
    assert_eq!(cluster.node(left).sealed_at(&report).unwrap(), Some(sealed));
    assert_eq!(cluster.node(left).recoveries().unwrap(), [report]);
    soon(cluster.range(left).ready()).await;
    assert_eq!(sorted(cluster.range(left)), (0..300).collect::<Vec<_>>());
    send(&cluster, left, 300..301).await;
    let view = cluster.view(left);
    assert_eq!((view.role, view.voters.len(), view.fault), (Role::Leader, 1, None));

    // Both lost nodes return. They are a majority of the old voters, and have to learn that the range has continued.
    for node in lost {
        cluster.start(node).await;
    }
    for node in lost {
        until("fault shown", || cluster.view(node).fault.is_some_and(|why| why.contains("without this replica"))).await;
        assert_eq!(soon(cluster.range(node).mutate(command(999))).await, Err(MutateError::Joining));
        assert_ne!(cluster.view(node).role, Role::Leader);
    }

    // A node that never had the range gets a replica, and the old nodes get new ones.
    cluster.grow_among(&[left, 3]).await;
    cluster.grow().await;
    cluster.assert_alike().await;
    for node in 0..4 {
        assert_eq!((cluster.view(node).range, cluster.journal(node).len()), (later, 301));
    }
    for node in lost {
        let archive = archive_of(&cluster, node, before.range).await;
        assert_eq!(archive.successor, Some(later));
        assert!(archive.last <= before.last, "{archive:?}");
    }
    // The old leader acknowledged all commands, and was killed before it applied the last ones.
    let archive = archive_of(&cluster, lost[0], before.range).await;
    assert_eq!(contents(&cluster, lost[0], &archive).await, (0..300).collect::<Vec<_>>());
    cluster.node(lost[0]).delete_archive(archive.replica).await.unwrap();
    assert_eq!(cluster.node(lost[0]).archives().await.unwrap(), []);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_fails_at_any_write_leaves_the_old_replica_or_the_new_one() {
    for of_the_data in [false, true] {
        let mut writes = 0;
        loop {
            let (mut cluster, left, _) = lose_majority(3).await;
            let before = cluster.view(left);
            alone(&cluster, left).await;
            match of_the_data {
                false => cluster.break_after(left, Some(writes), None),
                true => cluster.break_after(left, None, Some(writes)),
            }
            let outcome = try_to_recover(&cluster, left).await;
            cluster.crash(left).await;
            cluster.start(left).await;
            let live = if cluster.view(left).range == before.range { 1 } else { 2 };
            // The unfinished new replica is deleted, and the old one still exists, live or archived.
            assert!(cluster.slots(left).iter().all(|slots| slots.len() == live), "{:?}", cluster.slots(left));
            if live == 1 {
                assert!(outcome.is_err(), "{outcome:?}");
                recover(&cluster, left).await;
            }
            soon(cluster.range(left).ready()).await;
            assert_eq!(sorted(cluster.range(left)), (0..300).collect::<Vec<_>>(), "{writes} writes, {outcome:?}");
            send(&cluster, left, 300..301).await;
            cluster.shutdown().await;
            if outcome.is_ok() {
                break;
            }
            // In memory, the copy needs one write for each pair, so most of its writes are skipped here.
            writes += if of_the_data && writes > 3 { 97 } else { 1 };
        }
        assert!(writes > 2, "the recovery did not write");
    }
}

#[tokio::test(start_paused = true)]
async fn a_majority_that_worked_all_the_time_keeps_its_lineage_and_the_other_one_is_archived() {
    for damaged in [false, true] {
        let mut cluster = Cluster::of(4).await;
        cluster.grow_among(&[0, 1, 2]).await;
        let leader = cluster.leader_among(&[0, 1, 2]).await;
        let (other, cut) = ((leader + 1) % 3, (leader + 2) % 3);
        soon(cluster.range(cut).ready()).await;
        send(&cluster, cut, 0..50).await;
        for node in [leader, other] {
            for lost in [cut, 3] {
                cluster.cut(node, lost);
                cluster.cut(lost, node);
            }
        }
        let before = cluster.view(cut);
        let later = recover(&cluster, cut).await.after;
        cluster.grow_among(&[cut, 3]).await;
        send(&cluster, 3, 700..710).await;
        send(&cluster, leader, 50..100).await;
        cluster.hub.heal();
        // The recovered Raft group can't add members that still work in the earlier group, not even one that has just
        // restarted.
        let refused = cluster.order(&[cut, 3], adding(later, leader)).await;
        assert!(matches!(refused, Err(ExecuteError::Node { .. })), "{refused:?}");
        cluster.kill(other).await;
        cluster.start(other).await;
        soon(cluster.range(other).ready()).await;
        let refused = cluster.order(&[cut, 3], adding(later, other)).await;
        assert!(matches!(refused, Err(ExecuteError::Node { .. })), "{refused:?}");
        send(&cluster, other, 100..101).await;

        if damaged {
            cluster.damage(cut, before.last.1 - 1);
        }
        let leads = cluster.view(cluster.leader_among(&[leader, other]).await);
        assert!(leads.outlasts(later));
        let home = leads.voters[&leads.replica];
        for node in [cut, 3] {
            let config = cluster.view(node).config;
            let (earlier, leader) = (before.range, (leads.replica, home));
            cluster.execute(node, Command::GiveBack { range: later, config, earlier, leader }).await.unwrap();
            let archive = archive_of(&cluster, node, later).await;
            assert_eq!((archive.successor, archive.fork), (Some(before.range), Fork::At(before.last)));
            assert_eq!(contents(&cluster, node, &archive).await, (0..50).chain(700..710).collect::<Vec<_>>());
        }
        if damaged {
            // The old replica is damaged and can't return, so it loses its vote and the node gets a new one.
            assert!(cluster.node(cut).replicas("inbox").is_empty());
            cluster.lead(&[leader, other], without_vote(before.replica)).await;
        } else {
            cluster.grow_among(&[0, 1, 2]).await;
            assert_eq!(cluster.view(cut).replica, before.replica);
        }
        cluster.grow().await;
        cluster.assert_alike().await;
        assert_eq!(cluster.journal(cut), (0..=100).collect::<Vec<_>>());
        send(&cluster, cut, 101..102).await;
        cluster.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_majority_outlasts_a_recovery_although_its_nodes_restart_one_after_the_other() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    cluster.isolate(2);
    let later = recover(&cluster, 2).await.after;
    for node in [0, 1, 0, 1] {
        cluster.kill(node).await;
        until("the majority is interrupted", || cluster.view(1 - node).working_since.is_none()).await;
        cluster.start(node).await;
        until("the restarted replica outlasts the recovery", || cluster.view(node).outlasts(later)).await;
    }
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_restarted_voter_joins_no_mistaken_recovery_while_its_group_elects_a_leader() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    cluster.isolate(2);
    let later = recover(&cluster, 2).await.after;
    cluster.kill(0).await;
    // Without Raft messages, the election can't end.
    (0..2).for_each(|node| cluster.downgrade(node, &[1 - node]));
    until("the majority is interrupted", || cluster.view(1).working_since.is_none()).await;
    cluster.hub.heal();
    cluster.start(0).await;
    for _ in 0..20 {
        let refused = cluster.order(&[2], adding(later, 0)).await;
        assert!(matches!(refused, Err(ExecuteError::Node { .. })), "{refused:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    (0..2).for_each(|node| cluster.downgrade(node, &[]));
    until("the restarted replica outlasts the recovery", || cluster.view(0).outlasts(later)).await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_promoted_learner_wins_against_a_majority_that_worked_all_the_time() {
    let (mut cluster, standby) = (Cluster::of(4).await, 3);
    cluster.grow_among(&[0, 1, 2]).await;
    cluster.lead(&[0, 1, 2], with_learner(standby)).await;
    soon(cluster.range(standby).ready()).await;
    send(&cluster, standby, 0..50).await;
    cluster.isolate(standby);
    alone(&cluster, standby).await;
    let before = cluster.view(standby);
    let later = soon(cluster.node(standby).promote("inbox", order(&before))).await.unwrap().after;
    soon(cluster.range(standby).ready()).await;
    send(&cluster, standby, 700..710).await;
    send(&cluster, 0, 50..100).await;
    let leads = cluster.view(cluster.leader_among(&[0, 1, 2]).await);
    cluster.hub.heal();

    let (config, leader) = (cluster.view(standby).config, (leads.replica, leads.voters[&leads.replica]));
    let undone = cluster.execute(standby, Command::GiveBack { range: later, config, earlier: before.range, leader });
    assert!(undone.await.is_err());
    cluster.lead(&[standby], |view| (0..3).find_map(|node| with_learner(node)(view))).await;
    cluster.grow().await;
    cluster.assert_alike().await;
    assert_eq!(sorted(cluster.range(0)), (0..50).chain(700..710).collect::<Vec<_>>());
    let archive = archive_of(&cluster, 0, before.range).await;
    assert_eq!(contents(&cluster, 0, &archive).await, (0..100).collect::<Vec<_>>());
    cluster.shutdown().await;
}

/// Undoes the recovery of the range on a node. A busy machine may elect another leader of the old Raft group in the
/// meantime, so this can take several attempts.
pub(super) async fn give_back(cluster: &Cluster, node: usize, range: RangeId, earlier: RangeId) {
    let deadline = Instant::now() + SOON;
    while let Some(view) = cluster.node(node).replicas("inbox").pop().filter(|view| view.range == range) {
        assert!(Instant::now() < deadline, "node {node} still has its replica of {range}");
        let views = cluster.all_up().into_iter().flat_map(|home| {
            let views = cluster.node(home).replicas("inbox").into_iter();
            views.map(move |view| (view.replica, NodeId(home as u64 + 1), view))
        });
        let leaders = views.filter(|(_, _, view)| view.range == earlier && view.role == Role::Leader);
        if let Some((leader, home, _)) = leaders.max_by_key(|(_, _, view)| view.term) {
            let command = Command::GiveBack { range, config: view.config, earlier, leader: (leader, home) };
            if let Err(error) = cluster.execute(node, command).await {
                println!("{error}");
            }
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Two survivors recover the range separately. The first group then gets a leader that joined after both recoveries.
#[tokio::test(start_paused = true)]
async fn the_first_of_two_recoveries_continues_under_a_leader_that_joined_later() {
    let mut cluster = Cluster::of(5).await;
    cluster.grow_among(&[0, 1, 2]).await;
    soon(cluster.range(1).ready()).await;
    cluster.kill(2).await;
    cluster.isolate(0);
    cluster.isolate(1);
    let mut groups = Vec::new();
    for node in [0, 1] {
        groups.push(recover(&cluster, node).await.after);
        until("the recovered group works", || cluster.view(node).working_since.is_some()).await;
        // The next step has to happen at a later time.
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let (earlier, later) = (groups[0], groups[1]);
    cluster.hub.heal();
    cluster.isolate(1);
    cluster.grow_among(&[0, 3, 4]).await;
    let leader = cluster.leader_among(&[0, 3, 4]).await;
    if leader == 0 {
        let to = cluster.view(3).replica;
        cluster.execute(0, Command::TransferLeader { range: earlier, to }).await.unwrap();
    }
    cluster.leader_among(&[3, 4]).await;
    cluster.hub.heal();
    cluster.introduce(1);
    give_back(&cluster, 1, later, earlier).await;
    assert_eq!(archive_of(&cluster, 1, later).await.successor, Some(earlier));
    let knows = |node| cluster.view(node).outlasts(later);
    until("the new members know since when their group has worked", || knows(3) && knows(4)).await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_is_added_before_a_mistaken_recovery_is_undone_catches_up() {
    let cluster = Cluster::of(4).await;
    cluster.grow_among(&[0, 1, 2]).await;
    let leader = cluster.leader_among(&[0, 1, 2]).await;
    let (other, cut) = ((leader + 1) % 3, (leader + 2) % 3);
    soon(cluster.range(cut).ready()).await;
    send(&cluster, leader, 0..5).await;
    cluster.isolate(cut);
    let earlier = cluster.view(cut).range;
    let later = recover(&cluster, cut).await.after;
    cluster.hub.heal();
    (0..4).for_each(|node| cluster.introduce(node));
    cluster.starve(Some(3));
    cluster.lead(&[leader, other], with_learner(3)).await;
    // The new replica asks all nodes about recoveries before it knows the members.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(cluster.view(3).voters.is_empty());
    give_back(&cluster, cut, later, earlier).await;
    cluster.starve(None);
    until("the new replica has the data", || journal(cluster.range(3)) == Some(cluster.journal(leader))).await;
    cluster.shutdown().await;
}

/// Three nodes are cut off and recover the range, and one of them is down while the others undo the recovery. When it
/// returns, all other nodes have been restarted, so nobody remembers that the old majority never stopped working.
#[tokio::test(start_paused = true)]
async fn a_node_that_was_away_while_its_recovery_was_undone_archives_its_replica() {
    let mut cluster = Cluster::of(5).await;
    cluster.grow_among(&[0, 1, 2]).await;
    let leader = cluster.leader_among(&[0, 1, 2]).await;
    let (other, cut) = ((leader + 1) % 3, (leader + 2) % 3);
    soon(cluster.range(cut).ready()).await;
    send(&cluster, cut, 0..50).await;
    for node in [leader, other] {
        for lost in [cut, 3, 4] {
            cluster.cut(node, lost);
            cluster.cut(lost, node);
        }
    }
    let earlier = cluster.view(cut).range;
    let later = recover(&cluster, cut).await.after;
    cluster.grow_among(&[cut, 3, 4]).await;
    send(&cluster, 4, 700..710).await;
    // The disks of the two other voters are enough for the replies.
    until("the node has its commands on disk", || cluster.has_entry(4, cluster.view(4).last.1)).await;
    cluster.kill(4).await;
    cluster.hub.heal();
    for node in [cut, 3] {
        give_back(&cluster, node, later, earlier).await;
    }
    for node in 0..3 {
        cluster.stop(node).await;
    }
    for node in 0..3 {
        cluster.start(node).await;
    }
    cluster.start(4).await;
    let leader = cluster.leader_among(&[0, 1, 2]).await;
    assert!(!cluster.view(leader).outlasts(later));
    give_back(&cluster, 4, later, earlier).await;
    let archive = archive_of(&cluster, 4, later).await;
    assert_eq!(archive.successor, Some(earlier));
    assert_eq!(contents(&cluster, 4, &archive).await, (0..50).chain(700..710).collect::<Vec<_>>());
    cluster.grow().await;
    cluster.assert_alike().await;
    assert_eq!(cluster.journal(4), (0..50).collect::<Vec<_>>());
    cluster.shutdown().await;
}

/// The disk of a node fails while the node undoes a recovery, so it still uses the recovered
/// replica after a restart.
#[tokio::test(start_paused = true)]
async fn a_recovered_replica_that_is_not_given_up_after_all_has_applied_only_committed_entries() {
    with_one_leader(4, fail_to_undo_a_recovery).await;
}

async fn fail_to_undo_a_recovery(cluster: &mut Cluster) -> Result<(), ExecuteError> {
    cluster.grow_among(&[0, 1, 2]).await;
    let leader = cluster.leader_among(&[0, 1, 2]).await;
    let (other, cut) = ((leader + 1) % 3, (leader + 2) % 3);
    soon(cluster.range(cut).ready()).await;
    send(cluster, cut, 0..50).await;
    for node in [leader, other] {
        for lost in [cut, 3] {
            cluster.cut(node, lost);
            cluster.cut(lost, node);
        }
    }
    let earlier = cluster.view(cut).range;
    let later = recover(cluster, cut).await.after;
    cluster.grow_among(&[cut, 3]).await;
    if cluster.leader_among(&[cut, 3]).await != cut {
        let to = cluster.view(cut).replica;
        cluster.execute(3, Command::TransferLeader { range: later, to }).await?;
        assert_eq!(cluster.leader_among(&[cut]).await, cut);
    }
    cluster.hub.heal();
    let leads = cluster.view(cluster.leader_among(&[leader, other]).await);
    cluster.cut(cut, 3);
    cluster.cut(3, cut);
    let last = cluster.view(cut).last;
    let _unanswered = cluster.range(cut).mutate(command(999));
    while cluster.view(cut).last <= last {
        if cluster.view(cut).role != Role::Leader || cluster.stats(cut).unwrap().unready.is_some() {
            return Err(ExecuteError::NotLeader { leader: None });
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    cluster.break_after(cut, Some(0), None);
    let (config, leader) = (cluster.view(cut).config, (leads.replica, leads.voters[&leads.replica]));
    assert!(cluster.execute(cut, Command::GiveBack { range: later, config, earlier, leader }).await.is_err());
    cluster.crash(cut).await;
    cluster.start(cut).await;
    assert_eq!((cluster.view(cut).range, cluster.journal(cut)), (later, (0..50).collect()));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_lost_its_majority_is_no_obstacle_to_its_last_follower() {
    for by_the_leader in [false, true] {
        let mut cluster = Cluster::of(5).await;
        cluster.grow().await;
        let leader = cluster.leader().await;
        send(&cluster, leader, 0..20).await;
        let others: Vec<usize> = (0..5).filter(|node| *node != leader).collect();
        until("all have it", || (0..5).all(|node| cluster.view(node).last == cluster.view(leader).last)).await;
        for node in &others[1..] {
            cluster.kill(*node).await;
        }
        let survivor = if by_the_leader { leader } else { others[0] };
        let later = recover(&cluster, survivor).await.after;
        cluster.grow_among(&[leader, others[0]]).await;
        assert!(cluster.all_up().into_iter().all(|node| cluster.view(node).range == later));
        cluster.assert_alike().await;
        assert_eq!(cluster.journal(survivor), (0..20).collect::<Vec<_>>());
        cluster.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_old_majority_that_returned_unseen_gives_way_to_the_recovered_lineage() {
    let (mut cluster, left, lost) = lose_majority(3).await;
    let before = cluster.view(left).range;
    let report = recover(&cluster, left).await;
    soon(cluster.range(left).ready()).await;
    send(&cluster, left, 300..310).await;
    cluster.isolate(left);
    for node in lost {
        cluster.start(node).await;
    }
    let leader = cluster.leader_among(&lost).await;
    send(&cluster, leader, 700..720).await;
    assert!(!cluster.view(leader).outlasts(report.after));
    cluster.hub.heal();
    // The leader of the old majority finds out by itself that a recovery has replaced its Raft group, and acknowledges
    // nothing more.
    let leads = cluster.view(leader);
    until("fault shown", || cluster.view(leader).fault.is_some_and(|why| why.contains("without this replica"))).await;
    assert_eq!(soon(cluster.range(leader).mutate(command(999))).await, Err(MutateError::Joining));
    // The old Raft group lost its majority before the recovery, so its leader can't have the recovery undone.
    let view = cluster.view(left);
    let leader_there = (leads.replica, NodeId(leader as u64 + 1));
    let give_back =
        Command::GiveBack { range: report.after, config: view.config, earlier: before, leader: leader_there };
    assert!(matches!(cluster.execute(left, give_back).await, Err(ExecuteError::Node { .. })));
    cluster.lead(&[left], with_learner(leader)).await;
    cluster.grow_among(&[left, leader]).await;
    cluster.grow().await;
    cluster.assert_alike().await;
    assert_eq!(sorted(cluster.range(lost[0])), (0..310).collect::<Vec<_>>());
    // The archive has exactly the commands that the two old voters acknowledged after the last common entry.
    let archive = archive_of(&cluster, leader, before).await;
    assert_eq!(contents(&cluster, leader, &archive).await, (0..300).chain(700..720).collect::<Vec<_>>());
    assert_eq!(archive.fork, Fork::At(report.last));
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_healthy_range_an_outdated_order_and_a_full_disk_are_refused_and_change_nothing() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    let leader = cluster.leader().await;
    let (other, cut) = ((leader + 1) % 3, (leader + 2) % 3);
    send(&cluster, leader, 0..10).await;
    for node in 0..3 {
        let view = cluster.view(node);
        assert!(matches!(try_to_recover(&cluster, node).await, Err(ExecuteError::Working { .. })));
        // A follower learns the latest list of members, and that it has every entry, only from the leader's next
        // messages.
        let survey = loop {
            let survey = cluster.node(node).survey("inbox", view.range).await.unwrap();
            if survey.complete && survey.members.len() == 3 {
                break survey;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        assert!(survey.refusal.is_some(), "{survey:?}");
    }
    // One member can't reach the leader, but another one can.
    cluster.cut(cut, leader);
    cluster.cut(leader, cut);
    let range = cluster.view(cut).range;
    let own = async || cluster.node(cut).survey("inbox", range).await.unwrap().members[0].answer.clone();
    while matches!(own().await, Answer::Here(standing) if standing.working) {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let refused = loop {
        match try_to_recover(&cluster, cut).await {
            // A busy machine may hold an election at this moment.
            Err(ExecuteError::MajorityThere) => tokio::time::sleep(Duration::from_millis(20)).await,
            refused => break refused,
        }
    };
    assert!(matches!(refused, Err(ExecuteError::Working { node }) if node.0 == other as u64 + 1), "{refused:?}");
    cluster.hub.heal();
    send(&cluster, cut, 10..11).await;
    // A follower can apply a command before it has the entry on disk, and only then counts its contact with the leader.
    until("the member follows the leader again", || cluster.view(cut).working_since.is_some()).await;

    cluster.kill(leader).await;
    cluster.kill(other).await;
    alone(&cluster, cut).await;
    let view = cluster.view(cut);
    let slots = cluster.slots(cut);
    let right = order(&view);
    let wrong = [
        Recovery { config: right.config - 1, ..right.clone() },
        Recovery { range: RangeId { epoch: 2, ..right.range }, ..right.clone() },
        Recovery { survivor: 77.into(), ..right.clone() },
        Recovery { unreachable_are_lost: false, ..right.clone() },
        Recovery { complete_only: true, ..right.clone() },
    ];
    for wrong in wrong {
        let refused = cluster.node(cut).recover("inbox", wrong.clone()).await;
        assert!(refused.is_err(), "{wrong:?}");
    }
    cluster.leave_free(cut, 100);
    let refused = cluster.node(cut).recover("inbox", right.clone()).await;
    assert!(matches!(refused, Err(ExecuteError::NoSpace { .. })), "{refused:?}");
    cluster.leave_free(cut, 1_000_000);
    assert_eq!((cluster.view(cut).range, cluster.view(cut).fault, cluster.slots(cut)), (view.range, None, slots));
    let known = view.voters.keys().map(|replica| (*replica, view.last.1 + 7)).collect();
    let report = cluster.node(cut).recover("inbox", Recovery { known, ..right.clone() }).await.unwrap();
    assert!(report.lost_at_most >= Some(7), "{report:?}");
    let again = cluster.node(cut).recover("inbox", right).await;
    assert!(matches!(again, Err(ExecuteError::NoReplica(_))), "{again:?}");
    cluster.shutdown().await;
}

/// Tests five voters and a learner. Three voters are lost. The other two were cut off before and lack the last
/// commands, which the learner has.
#[tokio::test(start_paused = true)]
async fn the_longest_log_survives_even_a_learners_and_a_failed_attempt_is_undone() {
    for majority_returns in [false, true] {
        let mut cluster = Cluster::of(6).await;
        let voters = [0, 1, 2, 3, 4];
        cluster.grow_among(&voters).await;
        let leader = cluster.lead(&voters, with_learner(5)).await;
        let view = cluster.view(leader);
        soon(cluster.range(5).ready()).await;
        let others: Vec<usize> = voters.into_iter().filter(|node| *node != leader).collect();
        let [a, b, c, d] = others[..] else { panic!() };
        send(&cluster, leader, 0..50).await;
        cluster.isolate(c);
        cluster.isolate(d);
        send(&cluster, leader, 50..100).await;
        until("the learner has all commands", || cluster.view(5).last == cluster.view(leader).last).await;
        for node in [leader, a, b] {
            cluster.kill(node).await;
        }
        cluster.hub.heal();
        alone(&cluster, 5).await;
        let learner = cluster.view(5).replica;
        let refused = try_to_recover(&cluster, c).await;
        assert!(matches!(refused, Err(ExecuteError::LongerLog { replica, .. }) if replica == learner), "{refused:?}");
        assert_eq!(cluster.node(c).survey("inbox", view.range).await.unwrap().best, Some(learner));
        assert!(
            [c, d].iter().all(|node| cluster.view(*node).fault.is_none()),
            "a refused recovery must not change other members"
        );

        // The other members promise to take no further part in the old Raft group. Then the recovering node fails while
        // it copies its data. The paused clock would not advance while a thread is blocked.
        tokio::time::resume();
        cluster.freeze_data(5, true);
        tokio::select! {
            outcome = try_to_recover(&cluster, 5) => panic!("{outcome:?}"),
            () = until("the other members have promised to leave the Raft group", || [c, d].iter().all(|node| cluster.view(*node).fault.is_some())) => {}
        }
        cluster.isolate(5);
        cluster.break_after(5, None, Some(0));
        cluster.freeze_data(5, false);
        tokio::time::pause();
        cluster.crash(5).await;
        for node in [c, d] {
            cluster.crash(node).await;
            cluster.start(node).await;
            assert!(cluster.view(node).fault.is_some(), "a promise must survive a restart");
        }
        cluster.hub.heal();
        let goes_on = if majority_returns {
            for node in [a, b, leader] {
                cluster.start(node).await;
            }
            cluster.leader_among(&[a, b, leader]).await;
            until("the promises are withdrawn", || [c, d].iter().all(|node| cluster.view(*node).fault.is_none())).await;
            cluster.start(5).await;
            view.range
        } else {
            cluster.start(5).await;
            // The survivor tells the other members that its recovery has failed.
            until("the promises are gone", || [c, d].iter().all(|node| cluster.view(*node).fault.is_none())).await;
            let later = recover(&cluster, 5).await.after;
            soon(cluster.range(5).ready()).await;
            cluster.start(leader).await;
            later
        };
        cluster.grow().await;
        cluster.assert_alike().await;
        for node in cluster.all_up() {
            assert_eq!((cluster.view(node).range, cluster.journal(node)), (goes_on, (0..100).collect()));
        }
        cluster.shutdown().await;
    }
}

/// Loses two of three voters. The third was cut off before a learner was added, and lacks the commands 50 to 100.
/// Returns that voter; the learner is on node 3.
async fn outlive_by_unknown_learner() -> (Cluster, usize) {
    let mut cluster = Cluster::of(4).await;
    cluster.grow_among(&[0, 1, 2]).await;
    let leader = cluster.leader_among(&[0, 1, 2]).await;
    let (other, stale) = ((leader + 1) % 3, (leader + 2) % 3);
    send(&cluster, leader, 0..50).await;
    cluster.isolate(stale);
    let leader = cluster.lead(&[leader, other], with_learner(3)).await;
    send(&cluster, leader, 50..100).await;
    until("the learner has all commands", || cluster.view(3).last == cluster.view(leader).last).await;
    for node in (0..3).filter(|node| *node != stale) {
        cluster.kill(node).await;
    }
    cluster.hub.heal();
    alone(&cluster, 3).await;
    (cluster, stale)
}

#[tokio::test(start_paused = true)]
async fn a_stale_voter_is_not_recovered_beside_a_member_that_has_joined_without_it() {
    let (cluster, stale) = outlive_by_unknown_learner().await;
    let ReplicaView { range, replica: learner, .. } = cluster.view(3);
    cluster.introduce(stale);
    assert_eq!(cluster.node(stale).survey("inbox", range).await.unwrap().best, Some(learner));
    let refused = try_to_recover(&cluster, stale).await;
    assert!(matches!(refused, Err(ExecuteError::LongerLog { replica, .. }) if replica == learner), "{refused:?}");
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_has_missed_a_recovery_is_not_recovered_beside_a_member_of_the_recovered_group() {
    let mut cluster = Cluster::of(4).await;
    cluster.grow_among(&[0, 1, 2]).await;
    for node in [1, 2] {
        cluster.kill(node).await;
    }
    let later = recover(&cluster, 0).await.after;
    cluster.lead(&[0], with_learner(3)).await;
    send(&cluster, 0, 0..10).await;
    until("the learner has all commands", || cluster.view(3).last == cluster.view(0).last).await;
    cluster.kill(0).await;
    cluster.start(1).await;
    cluster.introduce(1);
    let refused = try_to_recover(&cluster, 1).await;
    assert!(matches!(refused, Err(ExecuteError::Recovered { other, .. }) if other == later), "{refused:?}");
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_stale_voter_promises_to_a_survivor_that_it_has_not_heard_of_until_that_one_gives_up() {
    let (mut cluster, stale) = outlive_by_unknown_learner().await;
    // The paused clock would not advance while a thread is blocked.
    tokio::time::resume();
    cluster.freeze_data(3, true);
    tokio::select! {
        outcome = try_to_recover(&cluster, 3) => panic!("{outcome:?}"),
        () = until("the voter has promised", || cluster.view(stale).fault.is_some()) => {}
    }
    cluster.break_after(3, None, Some(0));
    cluster.freeze_data(3, false);
    tokio::time::pause();
    cluster.crash(3).await;
    cluster.start(3).await;
    until("the promise is withdrawn", || cluster.view(stale).fault.is_none()).await;
    recover(&cluster, 3).await;
    soon(cluster.range(3).ready()).await;
    assert_eq!(sorted(cluster.range(3)), (0..100).collect::<Vec<_>>());
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn of_two_survivors_that_recover_at_the_same_moment_at_most_one_goes_on() {
    for _ in 0..12 {
        let mut cluster = Cluster::of(5).await;
        cluster.grow().await;
        let leader = cluster.leader().await;
        send(&cluster, leader, 1..2).await;
        until("all have it", || (0..5).all(|node| cluster.view(node).last == cluster.view(leader).last)).await;
        let others: Vec<usize> = (0..5).filter(|node| *node != leader).collect();
        let [a, b, one, two] = others[..] else { panic!() };
        for node in [leader, a, b] {
            cluster.kill(node).await;
        }
        alone(&cluster, one).await;
        let (first, second) = tokio::join!(try_to_recover(&cluster, one), try_to_recover(&cluster, two));
        assert!(first.is_err() || second.is_err(), "{first:?} {second:?}");
        // If both attempts failed, another one must succeed.
        if first.is_err() && second.is_err() {
            recover(&cluster, one).await;
        }
        cluster.grow_among(&[one, two]).await;
        assert_eq!(cluster.view(one).range, cluster.view(two).range);
        assert_eq!(cluster.journal(two), [1]);
        cluster.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_readable_replicas_never_omit_one_that_is_being_replaced() {
    let (cluster, left, _) = lose_majority(3).await;
    alone(&cluster, left).await;
    let is_listed = |replicas: Vec<ReplicaView>| replicas.iter().any(|replica| replica.applied > 0);
    let (host, range) = (cluster.node(left), cluster.range(left));
    let watch = async {
        // The switch to the copy waits for the disk, and so for the paused clock, which waits for this task.
        let mut changes = host.changes();
        changes.wait_for(|_| range.id().is_none()).await.unwrap();
        assert!(host.readable_replicas("inbox").is_none(), "neither the replica nor its copy runs");
        changes.wait_for(|_| range.id().is_some()).await.unwrap();
        assert!(host.readable_replicas("inbox").is_none_or(is_listed), "the copy has just started");
    };
    tokio::join!(recover(&cluster, left), soon(watch));
    soon(range.ready()).await;
    assert!(host.readable_replicas("inbox").is_some_and(is_listed));
    cluster.shutdown().await;
}
