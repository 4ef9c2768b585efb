//! Tests leaders that hand over leadership, lose their majority, or have a broken, full or stalled disk.

use super::harness::{Cluster, GIVES_UP, SOON, command, soon, until, with_one_leader};
use crate::{ExecuteError, Role};
use base_kv_api::balance::Command;
use base_kv_api::{MutateError, RangeClient};
use std::time::Duration;
use tokio::time::Instant;

#[tokio::test(start_paused = true)]
async fn a_leader_without_a_majority_refuses_and_its_side_reads_nothing_as_fresh() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    let old = cluster.leader().await;
    soon(cluster.range(old).mutate(command(1))).await.unwrap();
    cluster.isolate(old);
    let (a, b) = ((old + 1) % 3, (old + 2) % 3);
    let lost = cluster.range(old).mutate(command(2));
    assert_eq!(soon(cluster.range(a).mutate(command(3))).await, Ok(command(3)));
    until("the old leader reports that it does not lead", || {
        cluster.view(old).role != Role::Leader || cluster.stats(old).is_some_and(|stats| stats.unready.is_some())
    })
    .await;
    assert_eq!(soon(cluster.range(old).linearize()).await, Err(MutateError::NoLeader));
    assert_eq!(soon(cluster.range(b).mutate(command(4))).await, Ok(command(4)));
    cluster.hub.heal();
    // If the node did not give up the command, it is now answered and applied once. If the node gave it up, the command
    // may still have been applied.
    let lost = soon(lost).await;
    soon(cluster.range(old).linearize()).await.unwrap();
    let found = cluster.journal(old);
    assert_eq!(found[0], 1);
    let twice = found.iter().filter(|n| **n == 2).count();
    match lost {
        Ok(_) => assert_eq!(twice, 1),
        Err(error) => {
            assert!(error == MutateError::Unknown && twice <= 1 || error == MutateError::NoLeader && twice == 0)
        }
    }
    cluster.assert_alike().await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn leadership_is_handed_over_and_a_node_in_the_minority_gives_up() {
    let mut cluster = Cluster::with_deadline(3, GIVES_UP).await;
    cluster.grow().await;
    let new = loop {
        let old = cluster.leader().await;
        assert_eq!(soon(cluster.node(old).hand_over()).await, 0);
        until("the old leader follows the new one", || cluster.view(old).role == Role::Follower).await;
        // A busy machine may have elected the old leader once more.
        let new = cluster.leader().await;
        if new != old {
            break new;
        }
    };
    let lonely = (new + 1) % 3;
    soon(cluster.range(lonely).ready()).await;
    cluster.isolate(lonely);
    let error = soon(cluster.range(lonely).mutate(command(2))).await.unwrap_err();
    assert!(matches!(error, MutateError::Unknown | MutateError::NoLeader), "{error}");
    cluster.hub.heal();
    while soon(cluster.range(lonely).mutate(command(3))).await.is_err() {}
    let found = cluster.journal(lonely);
    // A command that was given up must not be applied after a newer one.
    let (three, two) = (found.iter().position(|n| *n == 3).unwrap(), found.iter().position(|n| *n == 2));
    assert!(two.is_none_or(|two| two < three), "{found:?}");
    cluster.assert_alike().await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_breaks_stops_and_another_one_leads() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    let broken = cluster.leader().await;
    let other = (broken + 1) % 3;
    soon(cluster.range(other).ready()).await;
    cluster.break_disk(broken);
    let open = cluster.range(broken).mutate(command(1));
    assert_eq!(soon(cluster.range(other).mutate(command(2))).await, Ok(command(2)));
    // The other nodes may have command 1 on disk before the broken node notices its failure.
    match soon(open).await {
        Ok(_) => assert!(cluster.journal(other).contains(&1)),
        // The broken node proposed nothing if a command of another node reached its disk first.
        outcome => assert!(matches!(outcome, Err(MutateError::Unknown | MutateError::Stopped { .. })), "{outcome:?}"),
    }
    until("the broken node stopped", || cluster.stats(broken).is_some_and(|stats| stats.role == Role::Stopped)).await;
    assert!(cluster.view(broken).fault.is_some_and(|fault| fault.contains("input/output error")));
    let refused = soon(cluster.range(broken).mutate(command(3))).await;
    assert!(matches!(refused, Err(MutateError::Stopped { .. })), "{refused:?}");
    for (host, _) in cluster.up.iter_mut().filter_map(Option::take) {
        soon(host.shutdown()).await.ok();
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_is_full_lets_another_one_lead() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    let full = cluster.leader().await;
    let other = (full + 1) % 3;
    cluster.leave_free(full, 99);
    until("another one leads", || {
        cluster.view(full).leader.is_some_and(|l| Some(l) != cluster.range(full).replica_id())
    })
    .await;
    assert_eq!(soon(cluster.range(other).mutate(command(1))).await, Ok(command(1)));
    let refused = soon(cluster.range(full).mutate(command(2))).await;
    assert_eq!(refused, Err(MutateError::NoSpace { free: 99, needed: 100 }));
    soon(cluster.range(full).linearize()).await.unwrap();
    assert_eq!(cluster.journal(full), [1]);
    cluster.leave_free(full, 1 << 30);
    let deadline = Instant::now() + SOON;
    while soon(cluster.range(full).mutate(command(3))).await.is_err() {
        assert!(Instant::now() < deadline);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    cluster.assert_alike().await;
    cluster.shutdown().await;
}

/// Two tasks hand over leadership at the same time, a balancer and the shutdown of the node, because they don't
/// coordinate.
#[tokio::test(start_paused = true)]
async fn a_leader_that_hands_over_to_two_at_once_is_done_when_one_of_them_leads() {
    Box::pin(with_one_leader(3, hand_over_to_two_at_once)).await;
}

async fn hand_over_to_two_at_once(cluster: &mut Cluster) -> Result<(), ExecuteError> {
    cluster.grow().await;
    let old = cluster.leader().await;
    let view = cluster.view(old);
    let others: Vec<_> = view.voters.keys().copied().filter(|voter| *voter != view.replica).collect();
    let [one, other] = [0, 1].map(|at| Command::TransferLeader { range: view.range, to: others[at] });
    let done = tokio::join!(cluster.execute(old, one), cluster.execute(old, other));
    // The second command may arrive when this node no longer leads. Neither command may wait for this node to lead
    // again.
    let ended = |done: &Result<(), ExecuteError>| matches!(done, Ok(()) | Err(ExecuteError::NotLeader { .. }));
    assert!(ended(&done.0) && ended(&done.1), "{done:?}");
    done.0.or(done.1)
}

/// A balancer sees the new role at once, and a refusal would make it choose a worse voter.
#[tokio::test(start_paused = true)]
async fn a_leader_can_hand_over_as_soon_as_it_reports_its_role() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    let old = cluster.leader().await;
    let (new, last) = ((old + 1) % 3, (old + 2) % 3);
    let to = |node| Command::TransferLeader { range: cluster.view(node).range, to: cluster.view(node).replica };
    cluster.set_round_trip(new, Duration::from_millis(100));
    let pass_on = async {
        until("the new leader reports its role", || cluster.view(new).role == Role::Leader).await;
        cluster.execute(new, to(last)).await
    };
    let (first, second) = tokio::join!(cluster.execute(old, to(new)), pass_on);
    assert!(first.is_ok() && second.is_ok(), "{first:?}, {second:?}");
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_reader_does_not_wait_for_a_silent_leader_that_was_replaced() {
    with_one_leader(3, replace_a_silent_leader).await;
}

async fn replace_a_silent_leader(cluster: &mut Cluster) -> Result<(), ExecuteError> {
    cluster.grow().await;
    let old = cluster.leader().await;
    let (reader, new) = ((old + 1) % 3, (old + 2) % 3);
    soon(cluster.range(reader).ready()).await;
    cluster.lose_reads(reader, old);
    let mut read = cluster.range(reader).linearize();
    let began = tokio::time::timeout(Duration::from_millis(100), &mut read).await;
    if cluster.view(reader).leader != cluster.range(old).replica_id() {
        return Err(ExecuteError::NotLeader { leader: None });
    }
    assert!(began.is_err(), "the read must wait for the leader");
    let (range, to) = (cluster.view(old).range, cluster.range(new).replica_id().unwrap());
    cluster.execute(old, Command::TransferLeader { range, to }).await?;
    assert_eq!(soon(read).await, Ok(()));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_distant_voters_confirms_a_read_within_two_round_trips() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    let leader = cluster.leader().await;
    soon(cluster.range(leader).linearize()).await.unwrap();
    let round_trip = Duration::from_millis(240);
    cluster.set_round_trip(leader, round_trip);
    // Each read begins at another point of the heartbeat that is in flight.
    for pause in [0, 30, 60, 90, 150].map(Duration::from_millis) {
        tokio::time::sleep(pause).await;
        let began = Instant::now();
        soon(cluster.range(leader).linearize()).await.unwrap();
        let took = began.elapsed();
        assert!(took < 2 * round_trip + Duration::from_millis(60), "took {took:?} after a pause of {pause:?}");
    }
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_stops_after_all_others_waits_for_nobody() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    let last = cluster.leader().await;
    for node in (0..3).filter(|node| *node != last) {
        cluster.kill(node).await;
    }
    // A transfer that waits for a dead node would end with an error.
    let failed = soon(cluster.node(last).try_hand_over()).await;
    assert!(failed.is_empty(), "{failed:?}");
    assert_eq!(cluster.view(last).role, Role::Leader);
    cluster.shutdown().await;
}

/// Each direction of a connection is cut for three seconds, many times longer than a follower waits for its leader.
#[tokio::test(start_paused = true)]
async fn a_link_that_is_cut_one_way_changes_no_term_as_long_as_a_majority_hears_the_leader() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    for hears in [true, false] {
        // On a busy machine, another node may be elected for other reasons, but not each time.
        let is_kept = async || {
            let leader = cluster.leader().await;
            let (deaf, third) = ((leader + 1) % 3, (leader + 2) % 3);
            soon(cluster.range(third).ready()).await;
            let term = cluster.view(leader).term;
            let (from, to) = if hears { (deaf, leader) } else { (leader, deaf) };
            cluster.cut(from, to);
            let until = Instant::now() + Duration::from_secs(3);
            let mut n = 0;
            while Instant::now() < until {
                n += 1;
                assert_eq!(soon(cluster.range(third).mutate(command(n))).await, Ok(command(n)));
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            let view = cluster.view(leader);
            cluster.hub.heal();
            while soon(cluster.range(deaf).linearize()).await.is_err() {}
            view.role == Role::Leader && view.term == term
        };
        let mut attempts = 1;
        while !is_kept().await {
            attempts += 1;
            assert!(attempts < 10, "the term changes each time, the cut-off node hears the leader: {hears}");
        }
    }
    cluster.assert_alike().await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_stands_still_lets_another_one_lead_and_holds_up_only_those_who_wait_there() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    let slow = cluster.leader().await;
    let other = (slow + 1) % 3;
    soon(cluster.range(other).ready()).await;
    cluster.freeze(slow, true);
    let here = cluster.range(slow).mutate(command(1));
    assert_eq!(soon(cluster.range(other).mutate(command(2))).await, Ok(command(2)));
    let name = cluster.range(slow).replica_id();
    until("another one leads", || cluster.view(other).leader.is_some_and(|leader| Some(leader) != name)).await;
    assert_eq!(soon(cluster.range(other).mutate(command(3))).await, Ok(command(3)));
    cluster.freeze(slow, false);
    let here = soon(here).await;
    assert!(matches!(here, Ok(_) | Err(MutateError::Unknown)), "{here:?}");
    cluster.assert_alike().await;
    assert!(cluster.journal(slow).iter().filter(|n| **n == 1).count() <= 1);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn followers_with_stalled_disks_are_no_working_majority() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    cluster.assert_alike().await;
    let leader = cluster.leader().await;
    let freeze = |frozen| (1..3).for_each(|n| cluster.freeze((leader + n) % 3, frozen));
    freeze(true);
    let stalled = Instant::now();
    let mut reply = cluster.range(leader).mutate(command(1));
    until("the leader reports that it can't commit", || cluster.stats(leader).unwrap().unready.is_some()).await;
    assert!(stalled.elapsed() < Duration::from_secs(2), "only after {:?}", stalled.elapsed());
    let early = futures_util::poll!(&mut reply);
    freeze(false);
    assert!(early.is_pending(), "answered before a majority had the command on disk: {early:?}");
    assert_eq!(soon(reply).await, Ok(command(1)));
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_bad_connections_hands_over() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    let leader = cluster.leader().await;
    cluster.add_jitter(leader);
    until("another node leads", || cluster.view(leader).role == Role::Follower).await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn bad_connections_neither_undo_nor_block_a_switchover() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    let leader = cluster.leader().await;
    let before = cluster.view(leader);
    let own = before.voters[&before.replica];
    cluster.node(leader).set_standby_nodes(before.voters.values().copied().filter(|node| *node != own).collect());
    cluster.add_jitter(leader);
    tokio::time::sleep(Duration::from_secs(15)).await;
    let after = cluster.view(leader);
    assert_eq!((after.role, after.term), (Role::Leader, before.term), "the active region must keep the leadership");

    let to = before.voters.keys().copied().find(|voter| *voter != before.replica).unwrap();
    let transfer = Command::TransferLeader { range: before.range, to };
    let refused = cluster.execute(leader, transfer.clone()).await;
    assert!(matches!(refused, Err(ExecuteError::Unfit { .. })), "the voter must count as late: {refused:?}");
    cluster.node(leader).set_standby_nodes([own].into());
    cluster.execute(leader, transfer).await.unwrap();
    cluster.shutdown().await;
}
