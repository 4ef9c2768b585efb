//! Tests a node that has recovered the ranges of several stores by mistake.

use super::harness::{Cluster, Journal, command, journal, soon, with_all_votes, with_learner};
use super::recovery::order;
use crate::{ExecuteError, Range, RangeSpec, Role};
use base_kv_api::balance::{Command, ReplicaView};
use base_kv_api::{RangeClient, RangeId};
use std::time::Duration;
use tokio::time::sleep;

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
