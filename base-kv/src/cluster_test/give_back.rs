//! Tests a node that has recovered the ranges of several stores by mistake.

use super::harness::{Cluster, Journal, command, journal, soon, until, with_all_votes, with_learner};
use super::recovery::order;
use crate::{ExecuteError, Range, RangeMembers, RangeSpec, Role};
use base_kv_api::balance::{Command, ReplicaView};
use base_kv_api::{MutateError, RangeClient, RangeId};
use bytes::Bytes;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The node that recovers the ranges.
const CUT: usize = 2;
const AGAIN: Duration = Duration::from_millis(20);

/// The Raft groups of a range before and after its recovery.
#[derive(Clone, Copy)]
struct Groups {
    store: &'static str,
    earlier: RangeId,
    later: RangeId,
}

fn range(cluster: &Cluster, node: usize, store: &'static str) -> Range {
    cluster.node(node).client(RangeSpec::whole(store))
}

fn view(cluster: &Cluster, node: usize, store: &str) -> ReplicaView {
    cluster.node(node).replicas(store).remove(0)
}

/// Makes these nodes the voters of a store. The first one must lead it.
async fn grow(cluster: &Cluster, store: &'static str, nodes: &[usize]) {
    soon(range(cluster, nodes[0], store).ready()).await;
    soon(async {
        loop {
            let view = view(cluster, nodes[0], store);
            match nodes.iter().find_map(|node| with_learner(*node)(&view)).or_else(|| with_all_votes(&view)) {
                Some(command) => drop(cluster.node(nodes[0]).execute(store, command).await),
                None if !view.changing => return,
                None => {}
            }
            sleep(AGAIN).await;
        }
    })
    .await;
    for node in nodes {
        soon(range(cluster, *node, store).ready()).await;
    }
}

/// Recovers a store, and lets the recovered Raft group store command 700.
async fn recover(cluster: &Cluster, store: &'static str) -> Groups {
    let earlier = view(cluster, CUT, store).range;
    let report = soon(async {
        loop {
            match cluster.node(CUT).recover(store, order(&view(cluster, CUT, store))).await {
                Ok(report) => return report,
                Err(ExecuteError::Working { .. }) => sleep(AGAIN).await,
                Err(error) => panic!("{error}"),
            }
        }
    });
    let later = report.await.after;
    soon(range(cluster, CUT, store).ready()).await;
    soon(range(cluster, CUT, store).mutate(command(700))).await.unwrap();
    Groups { store, earlier, later }
}

/// Cuts nodes 2 and 3 off, and recovers three stores on node 2. The old Raft groups of `inbox` and `retain` go on, with
/// leaders on nodes 0 and 1. That of `dist` is lost with node 4.
async fn split() -> (Cluster, [Groups; 3]) {
    let mut cluster = Cluster::of(5).await;
    for node in 0..5 {
        for store in ["retain", "dist"] {
            cluster.node(node).register(RangeSpec::whole(store), Box::new(Journal)).unwrap();
        }
    }
    for (store, nodes) in [("inbox", vec![0, 1, CUT]), ("retain", vec![1, 0, CUT]), ("dist", vec![CUT, 4])] {
        soon(cluster.node(nodes[0]).execute(store, Command::Bootstrap { id: 0 })).await.unwrap();
        grow(&cluster, store, &nodes).await;
        soon(range(&cluster, CUT, store).mutate(command(1))).await.unwrap();
    }
    cluster.kill(4).await;
    for (node, lost) in [(0, CUT), (0, 3), (1, CUT), (1, 3)] {
        cluster.cut(node, lost);
        cluster.cut(lost, node);
    }
    let groups = [recover(&cluster, "inbox").await, recover(&cluster, "retain").await, recover(&cluster, "dist").await];
    cluster.introduce(CUT);
    (cluster, groups)
}

/// Returns the command that undoes a recovery on a node.
fn undoing(cluster: &Cluster, node: usize, Groups { store, earlier, later }: Groups) -> Command {
    let views = [0, 1].map(|node| view(cluster, node, store));
    let leads = views.iter().find(|view| view.role == Role::Leader).unwrap();
    let leader = (leads.replica, leads.voters[&leads.replica]);
    Command::GiveBack { range: later, config: view(cluster, node, store).config, earlier, leader }
}

#[tokio::test(start_paused = true)]
async fn a_node_undoes_all_its_mistaken_recoveries_at_once_and_keeps_a_necessary_one() {
    let (cluster, [inbox, retain, dist]) = split().await;
    cluster.hub.heal();
    let late = undoing(&cluster, CUT, retain);
    cluster.execute(CUT, undoing(&cluster, CUT, inbox)).await.unwrap();
    for (store, group, commands) in
        [("inbox", inbox.earlier, vec![1]), ("retain", retain.earlier, vec![1]), ("dist", dist.later, vec![1, 700])]
    {
        let range = range(&cluster, CUT, store);
        assert_eq!(range.id(), Some(group), "{store}");
        soon(range.ready()).await;
        assert_eq!(journal(&range), Some(commands), "{store}");
    }
    // The balancer of each store gives its own command.
    soon(cluster.node(CUT).execute("retain", late)).await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_undoes_no_recovery_while_it_can_not_confirm_another_mistaken_one() {
    let (cluster, [inbox, retain, _]) = split().await;
    let groups = || ["inbox", "retain"].map(|store| range(&cluster, CUT, store).id());
    cluster.hub.heal();
    cluster.cut(CUT, 1);
    cluster.cut(1, CUT);
    assert!(cluster.execute(CUT, undoing(&cluster, CUT, inbox)).await.is_err());
    assert_eq!(groups(), [Some(inbox.later), Some(retain.later)]);
    cluster.hub.heal();
    cluster.execute(CUT, undoing(&cluster, CUT, inbox)).await.unwrap();
    assert_eq!(groups(), [Some(inbox.earlier), Some(retain.earlier)]);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_voter_without_old_replicas_archives_all_its_recovered_ones_at_once() {
    let (cluster, [inbox, retain, _]) = split().await;
    for store in ["inbox", "retain"] {
        grow(&cluster, store, &[CUT, 3]).await;
    }
    cluster.introduce(3);
    cluster.hub.heal();
    cluster.execute(3, undoing(&cluster, 3, inbox)).await.unwrap();
    let archives = cluster.node(3).archives().await.unwrap();
    for Groups { store, earlier, later } in [inbox, retain] {
        assert_eq!(journal(&range(&cluster, 3, store)), None, "{store}");
        assert!(archives.iter().any(|it| (it.range, it.successor) == (later, Some(earlier))), "{store}");
    }
    cluster.shutdown().await;
}

/// Starts three nodes. Node 0 leads `inbox` and `dist`, and the others vote too, except that node 2 uses `inbox`
/// without a replica if `is_remote` is set. Then cuts node 2 off, and recovers only `dist` there.
async fn recover_only_routes(is_remote: bool) -> (Cluster, Groups) {
    let cluster = Cluster::of(3).await;
    for node in 0..3 {
        cluster.node(node).register(RangeSpec::whole("dist"), Box::new(Journal)).unwrap();
        cluster.introduce(node);
    }
    for (store, nodes) in [("inbox", if is_remote { vec![0, 1] } else { vec![0, 1, CUT] }), ("dist", vec![0, 1, CUT])] {
        soon(cluster.node(0).execute(store, Command::Bootstrap { id: 0 })).await.unwrap();
        grow(&cluster, store, &nodes).await;
    }
    if is_remote {
        let view = cluster.view(0);
        let members = RangeMembers { range: view.range, replicas: view.voters.into_iter().collect() };
        cluster.node(CUT).use_remotely(cluster.spec, members);
    }
    soon(cluster.range(CUT).mutate(command(1))).await.unwrap();
    cluster.isolate(CUT);
    let dist = recover(&cluster, "dist").await;
    (cluster, dist)
}

/// Returns the commands in `inbox`, after node 2 has stored command 3.
async fn stored_after_return(cluster: &Cluster) -> Vec<u64> {
    soon(cluster.range(CUT).ready()).await;
    soon(cluster.range(CUT).mutate(command(3))).await.unwrap();
    soon(cluster.range(0).linearize()).await.unwrap();
    cluster.journal(0)
}

#[tokio::test(start_paused = true)]
async fn a_node_uses_no_range_until_it_has_undone_a_mistaken_recovery() {
    for is_remote in [false, true] {
        let (cluster, dist) = recover_only_routes(is_remote).await;
        let inbox = cluster.range(CUT);
        let waiting = inbox.mutate(command(2));
        cluster.hub.heal();
        let (written, read, asked) = tokio::join!(soon(waiting), inbox.linearize(), inbox.ask(Bytes::new(), true));
        assert!(written.is_err() && read.is_err(), "{written:?}, {read:?}");
        assert_eq!(asked, Err(MutateError::Quarantined));
        assert_eq!(inbox.mutate(command(2)).await, Err(MutateError::Quarantined));
        assert_eq!(range(&cluster, CUT, "dist").mutate(command(701)).await, Err(MutateError::Quarantined));
        soon(cluster.node(CUT).execute("dist", undoing(&cluster, CUT, dist))).await.unwrap();
        assert_eq!(stored_after_return(&cluster).await, [1, 3]);
        cluster.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_undo_right_after_the_partition_fails_the_waiting_commands_of_all_ranges() {
    let (cluster, dist) = recover_only_routes(false).await;
    let waiting = cluster.range(CUT).mutate(command(2));
    cluster.hub.heal();
    soon(cluster.node(CUT).execute("dist", undoing(&cluster, CUT, dist))).await.unwrap();
    assert!(soon(waiting).await.is_err());
    assert_eq!(stored_after_return(&cluster).await, [1, 3]);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_stays_in_quarantine_until_the_old_group_is_upgraded() {
    let (cluster, dist) = recover_only_routes(false).await;
    cluster.downgrade(CUT, &[0, 1]);
    for node in [0, 1] {
        let view = view(&cluster, node, "dist");
        cluster.node(CUT).set_older_replicas(view.voters[&view.replica], Some(vec![(view.range, view.replica)]));
    }
    cluster.hub.heal();
    until("the quarantine begins", || cluster.node(CUT).stats().in_quarantine).await;
    assert!(soon(cluster.node(CUT).execute("dist", undoing(&cluster, CUT, dist))).await.is_err());
    assert_eq!(cluster.range(CUT).mutate(command(2)).await, Err(MutateError::Quarantined));
    cluster.downgrade(CUT, &[]);
    soon(cluster.node(CUT).execute("dist", undoing(&cluster, CUT, dist))).await.unwrap();
    assert_eq!(stored_after_return(&cluster).await, [1, 3]);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_quarantine_ends_when_the_old_group_stops_working() {
    let (mut cluster, dist) = recover_only_routes(false).await;
    let is_held = |cluster: &Cluster| cluster.node(CUT).stats().in_quarantine;
    assert!(!is_held(&cluster));
    cluster.hub.heal();
    until("the quarantine begins", || is_held(&cluster)).await;
    assert!(cluster.stats(CUT).unwrap().unready.is_some());
    // `inbox` keeps its majority, and the old Raft group of `dist` does not.
    cluster.kill(1).await;
    let killed = Instant::now();
    until("the quarantine ends", || !is_held(&cluster)).await;
    assert!(killed.elapsed() > Duration::from_secs(15), "the old group would still have won after a restart");
    until("node 2 is ready", || cluster.stats(CUT).unwrap().unready.is_none()).await;
    assert_eq!(stored_after_return(&cluster).await, [1, 3]);
    assert_eq!(range(&cluster, CUT, "dist").id(), Some(dist.later));
    cluster.shutdown().await;
}
