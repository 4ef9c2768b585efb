//! Tests two halves of a cluster that each created the same range before they found each other.

use super::harness::{Cluster, Journal, SOON, command, soon, until, with_learner};
use crate::{ExecuteError, RangeSpec};
use base_kv_api::balance::{Command, ReplicaView, Role};
use base_kv_api::{ApplyCx, Coproc, KvError, KvRead, KvSpace, Met, MutateError, OtherLineage, RangeClient, RangeId};
use base_types::NodeId;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::time::Duration;

/// Six nodes in two halves that each created the same range: nodes 0 to 2, and nodes 3 to 5. In a half with data, each
/// node has sent its own number as a command.
struct Halves {
    cluster: Cluster,
    /// Nodes of the half whose range has the larger random number (`lineage`), its leader first.
    larger: Vec<usize>,
    smaller: Vec<usize>,
}

/// A coprocessor for which every command adds metadata.
struct Tables;

impl Coproc for Tables {
    fn mutate(&mut self, _: &ApplyCx, command: &Bytes, space: &mut dyn KvSpace) -> Result<Bytes, KvError> {
        space.put(b"row", command);
        Ok(command.clone())
    }

    fn reset(&mut self, _: &dyn KvRead) -> Result<(), KvError> {
        Ok(())
    }

    fn keeps_data(&self) -> bool {
        false
    }

    fn holds_metadata(&self, keys: &dyn KvRead) -> Result<bool, KvError> {
        Ok(keys.get(b"row")?.is_some())
    }

    fn may_add_metadata(&self, _: &[u8]) -> bool {
        true
    }
}

impl Halves {
    async fn of_three(larger_is_full: bool, smaller_is_full: bool) -> Self {
        Self::divide(Cluster::of(6).await, larger_is_full, smaller_is_full).await
    }

    async fn with_metadata(in_larger: bool, in_smaller: bool) -> Self {
        Self::divide(Cluster::with_coproc(6, || Box::new(Tables)).await, in_larger, in_smaller).await
    }

    async fn divide(cluster: Cluster, larger_is_full: bool, smaller_is_full: bool) -> Self {
        let mut halves = [vec![0, 1, 2], vec![3, 4, 5]];
        for half in &mut halves {
            cluster.grow_among(half).await;
            let leader = cluster.leader_among(half).await;
            half.sort_by_key(|node| *node != leader);
        }
        halves.sort_by_key(|half| cluster.view(half[0]).range.lineage);
        for (half, full) in halves.iter().zip([smaller_is_full, larger_is_full]) {
            for &node in half {
                soon(cluster.range(node).ready()).await;
                if full {
                    soon(cluster.range(node).mutate(command(node as u64))).await.unwrap();
                }
            }
        }
        let [smaller, larger] = halves;
        Self { cluster, larger, smaller }
    }

    fn half_of(&self, node: usize) -> [&[usize]; 2] {
        if self.larger.contains(&node) { [&self.larger, &self.smaller] } else { [&self.smaller, &self.larger] }
    }

    fn replica(&self, node: usize) -> Option<ReplicaView> {
        if self.cluster.is_up(node) { self.cluster.node(node).replicas("inbox").pop() } else { None }
    }

    /// Waits until the other half has a leader, and returns the range of that half as a node sees it.
    async fn other(&self, node: usize) -> OtherLineage {
        let mine = self.replica(node).unwrap().range;
        let led = || {
            let views = self.half_of(node)[1].iter().filter_map(|other| Some((*other, self.replica(*other)?)));
            views.filter(|(_, view)| view.role == Role::Leader).max_by_key(|(_, view)| view.term)
        };
        until("the other half has a leader", || led().is_some()).await;
        let (home, view) = led().unwrap();
        OtherLineage { mine, range: view.range, leader: (view.replica, NodeId(home as u64 + 1)), followers: Vec::new() }
    }

    async fn meet(&self, node: usize) -> Result<Met, ExecuteError> {
        let other = self.other(node).await;
        soon(self.cluster.node(node).meet(&other)).await
    }

    /// As [`Self::meet`], but asks again if a node of a busy machine answers too late.
    async fn meets(&self, node: usize) -> Met {
        loop {
            match self.meet(node).await {
                Ok(met) => return met,
                Err(error) => println!("node {node}: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Archives the half of a node there.
    async fn archive(&self, node: usize) {
        while self.replica(node).is_some() {
            if let Err(error) = self.choose(node).await {
                println!("node {node}: {error}");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }

    /// Reports the other half to a node until the node has set its replica aside on disk (archived it).
    async fn leaves(&self, node: usize) {
        while self.replica(node).is_some() {
            if let Err(error) = self.meet(node).await {
                println!("node {node}: {error}");
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn choose(&self, node: usize) -> Result<(), ExecuteError> {
        let other = self.other(node).await;
        soon(self.cluster.node(node).leave_lineage(&other)).await.map(drop)
    }

    /// Imports all archives of all nodes, twice, because a second import must change nothing.
    async fn import(&self) {
        for node in self.cluster.all_up().repeat(2) {
            let host = self.cluster.node(node);
            for archive in host.archives().await.unwrap() {
                let mut after = Some(Vec::new());
                while let Some(place) = after {
                    (_, after) = soon(host.import_archive(archive.replica, place, |_| true)).await.unwrap();
                }
            }
        }
    }

    /// Checks that all six nodes have the range that `lineage` identifies, with each of these commands once, and that
    /// all of them accept commands.
    async fn assert_one(mut self, lineage: RangeId, expected: &[u64]) {
        let left: Vec<usize> = (0..6).filter(|node| self.replica(*node).is_none()).collect();
        assert_eq!(left.len(), 3);
        self.cluster.grow().await;
        self.import().await;
        self.cluster.assert_alike().await;
        let mut kept = self.cluster.journal(0);
        kept.sort_unstable();
        assert_eq!(kept, expected);
        for node in 0..6 {
            assert_eq!(self.cluster.view(node).range, lineage);
            assert_eq!(soon(self.cluster.range(node).mutate(command(9))).await, Ok(command(9)), "from node {node}");
        }
        self.cluster.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_empty_lineage_gives_way_also_on_a_node_that_was_away() {
    for (larger_is_full, smaller_is_full) in [(false, true), (true, false), (false, false)] {
        let mut halves = Halves::of_three(larger_is_full, smaller_is_full).await;
        let (empty, stays) =
            if larger_is_full { (&halves.smaller, &halves.larger) } else { (&halves.larger, &halves.smaller) };
        let (empty, stays) = (empty.clone(), stays.clone());
        let lineage = halves.cluster.view(stays[0]).range;
        halves.cluster.kill(empty[2]).await;
        for &node in &stays {
            assert_eq!(halves.meets(node).await, Met::GoesOn);
        }
        for &node in &empty[..2] {
            halves.leaves(node).await;
            assert!(!halves.cluster.node(node).archives().await.unwrap().is_empty());
        }
        // A node that has archived its replica must not get another one from its old half after a restart.
        halves.cluster.kill(empty[0]).await;
        halves.cluster.start(empty[0]).await;
        assert_eq!(halves.replica(empty[0]), None);
        halves.cluster.start(empty[2]).await;
        halves.leaves(empty[2]).await;
        let mut expected: Vec<u64> = stays.iter().map(|node| *node as u64).collect();
        expected.sort_unstable();
        expected.retain(|_| larger_is_full || smaller_is_full);
        halves.assert_one(lineage, &expected).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_empty_lineage_gives_way_to_one_with_metadata() {
    for in_larger in [true, false] {
        let halves = Halves::with_metadata(in_larger, !in_larger).await;
        let [stays, empty] = halves.half_of(if in_larger { halves.larger[0] } else { halves.smaller[0] });
        assert_eq!(halves.meets(stays[0]).await, Met::GoesOn);
        assert_eq!(halves.meets(empty[0]).await, Met::GaveWay);
        halves.cluster.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_operator_chooses_between_two_lineages_with_metadata_on_one_node() {
    let halves = Halves::with_metadata(true, true).await;
    assert_eq!(halves.meets(halves.larger[0]).await, Met::Waits { here: true });
    assert_eq!(halves.meets(halves.smaller[0]).await, Met::Waits { here: false });
    halves.archive(halves.smaller[1]).await;
    for node in [halves.smaller[0], halves.smaller[2]] {
        assert_eq!(halves.meets(node).await, Met::Archived);
    }
    halves.cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_keeps_a_replica_with_metadata_that_it_has_not_applied_yet() {
    let mut halves = Halves::with_metadata(false, true).await;
    let (leader, follower) = (halves.larger[0], halves.larger[1]);
    halves.cluster.kill(halves.larger[2]).await;
    halves.cluster.keep_commits(leader, true);
    soon(halves.cluster.range(leader).mutate(command(1))).await.unwrap();
    halves.cluster.kill(leader).await;
    let met = halves.meet(follower).await;
    assert!(matches!(met, Err(ExecuteError::Unfit { .. })), "{met:?}");
    assert!(halves.replica(follower).is_some());
    halves.cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn of_two_full_lineages_the_larger_one_takes_no_commands_until_the_other_one_is_gone() {
    let mut halves = Halves::of_three(true, true).await;
    let (larger, smaller) = (halves.larger.clone(), halves.smaller.clone());
    for &node in &larger {
        assert_eq!(halves.meets(node).await, Met::Waits { here: true });
        let why = halves.cluster.stats(node).and_then(|stats| stats.unready).unwrap_or_default();
        assert!(why.contains("hermod archive create"), "{why}");
        assert_eq!(halves.cluster.view(node).fault, Some(why));
        assert_eq!(soon(halves.cluster.range(node).mutate(command(9))).await, Err(MutateError::Joining));
        assert_eq!(soon(halves.cluster.range(node).linearize()).await, Err(MutateError::NoLeader));
        assert_eq!(halves.cluster.journal(node).len(), 3);
    }
    for &node in &smaller {
        assert_eq!(halves.meets(node).await, Met::Waits { here: false });
        assert_eq!(soon(halves.cluster.range(node).mutate(command(7))).await, Ok(command(7)));
    }
    for &node in &smaller {
        halves.cluster.kill(node).await;
    }
    let takes = |node: usize| halves.cluster.stats(node).is_some_and(|stats| stats.unready.is_none());
    until("the larger history accepts commands without the other one", || larger.iter().all(|node| takes(*node))).await;
    assert_eq!(soon(halves.cluster.range(larger[1]).mutate(command(8))).await, Ok(command(8)));
    halves.cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn the_lineage_that_waits_takes_commands_as_soon_as_the_other_one_is_archived() {
    let halves = Halves::of_three(true, true).await;
    let (waits, goes) = (halves.larger[0], &halves.smaller);
    assert_eq!(halves.meets(waits).await, Met::Waits { here: true });
    halves.archive(goes[1]).await;
    for (node, outcome) in [(waits, Ok(command(8))), (goes[0], Err(MutateError::Joining))] {
        halves.cluster.node(node).forget_other_cluster();
        assert_eq!(soon(halves.cluster.range(node).mutate(command(8))).await, outcome);
    }
    halves.cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn either_lineage_can_be_archived_and_imported_also_from_a_node_that_was_away() {
    for larger_goes in [true, false] {
        let mut halves = Halves::of_three(true, true).await;
        let (goes, stays) =
            if larger_goes { (&halves.larger, &halves.smaller) } else { (&halves.smaller, &halves.larger) };
        let (goes, lineage) = (goes.clone(), halves.cluster.view(stays[0]).range);
        halves.cluster.kill(goes[2]).await;
        halves.archive(goes[1]).await;
        // The other nodes of the archived half follow when they learn of the choice.
        halves.leaves(goes[0]).await;
        halves.cluster.start(goes[2]).await;
        halves.leaves(goes[2]).await;
        halves.assert_one(lineage, &[0, 1, 2, 3, 4, 5]).await;
    }
}

/// If the node on which the operator archives its half is killed at any moment, the operator can repeat the command on
/// the next node.
#[tokio::test(start_paused = true)]
async fn a_choice_that_is_cut_off_is_finished_by_the_others() {
    for wait in [100, 250, 450, 460] {
        let mut halves = Halves::of_three(true, true).await;
        let (goes, lineage) = (halves.larger.clone(), halves.cluster.view(halves.smaller[0]).range);
        drop(tokio::time::timeout(Duration::from_millis(wait), halves.choose(goes[0])).await);
        halves.cluster.kill(goes[0]).await;
        halves.archive(goes[1]).await;
        halves.cluster.start(goes[0]).await;
        halves.leaves(goes[2]).await;
        halves.leaves(goes[0]).await;
        halves.assert_one(lineage, &[0, 1, 2, 3, 4, 5]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_was_cut_off_while_its_lineage_was_archived_learns_of_it() {
    let halves = Halves::of_three(true, true).await;
    let (goes, lineage) = (halves.larger.clone(), halves.cluster.view(halves.smaller[0]).range);
    halves.cluster.isolate(goes[0]);
    halves.archive(goes[1]).await;
    halves.leaves(goes[2]).await;
    halves.cluster.hub.heal();
    // No node of the old half is left that could notify the isolated leader that it no longer leads.
    halves.leaves(goes[0]).await;
    halves.assert_one(lineage, &[0, 1, 2, 3, 4, 5]).await;
}

#[tokio::test(start_paused = true)]
async fn an_archive_that_shares_its_beginning_with_the_range_is_not_imported() {
    let mut cluster = Cluster::of(3).await;
    cluster.grow().await;
    for node in 0..3 {
        soon(cluster.range(node).mutate(command(node as u64))).await.unwrap();
    }
    let leader = cluster.leader().await;
    let others: BTreeSet<usize> = (0..3).filter(|node| *node != leader).collect();
    for &node in &others {
        cluster.kill(node).await;
    }
    super::recovery::recover(&cluster, leader).await;
    let archives = cluster.node(leader).archives().await.unwrap();
    let refused = soon(cluster.node(leader).import_archive(archives[0].replica, Vec::new(), |_| true)).await;
    assert!(matches!(&refused, Err(ExecuteError::Unfit { .. })), "{refused:?}");
    assert!(refused.unwrap_err().to_string().contains("hermod archive export"));
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_accepts_no_replica_of_another_cluster_although_it_lacks_that_range() {
    let cluster = Cluster::with_range(2, SOON, 8).await;
    cluster.execute(0, Command::CreateRanges { ids: [8].into() }).await.unwrap();
    soon(cluster.range(0).ready()).await;
    let single = RangeSpec { store: "inbox", id: 0 };
    cluster.node(1).register(single, Box::new(Journal)).unwrap();
    cluster.execute(1, Command::Bootstrap { id: 0 }).await.unwrap();
    soon(cluster.node(1).client(single).ready()).await;

    let added = cluster.execute(0, with_learner(1)(&cluster.view(0)).unwrap()).await;
    assert!(matches!(added, Err(ExecuteError::Node { .. })), "{added:?}");
    assert_eq!(cluster.node(1).replicas("inbox").len(), 1);

    cluster.node(0).register(single, Box::new(Journal)).unwrap();
    let added = cluster.execute(1, with_learner(0)(&cluster.node(1).replicas("inbox")[0]).unwrap()).await;
    assert!(matches!(added, Err(ExecuteError::Node { .. })), "{added:?}");
    assert_eq!(cluster.node(0).replicas("inbox").len(), 1);
    cluster.shutdown().await;
}

/// Starts two clusters. The first has the ranges 2 and 3 on node 0, and only range 2 on node 1. The second is node 2,
/// which has only metadata. Returns the first cluster's range 3 too.
async fn spread_and_single() -> (Cluster, crate::Range) {
    let cluster = Cluster::with_range(3, SOON, 2).await;
    let spec = RangeSpec { store: "inbox", id: 3 };
    cluster.node(0).register(spec, Box::new(Journal)).unwrap();
    cluster.execute(0, Command::CreateRanges { ids: [2, 3].into() }).await.unwrap();
    cluster.execute(2, Command::CreateRanges { ids: [2].into() }).await.unwrap();
    cluster.node(2).count_as_metadata("inbox", || true);
    let hidden = cluster.node(0).client(spec);
    for range in [cluster.range(0), cluster.range(2), &hidden] {
        soon(range.ready()).await;
    }
    cluster.execute(0, with_learner(1)(&range_2(&cluster, 0)).unwrap()).await.unwrap();
    until("node 1 knows the members", || cluster.node(1).replicas("inbox").iter().any(|it| !it.learners.is_empty()))
        .await;
    (cluster, hidden)
}

fn range_2(cluster: &Cluster, node: usize) -> ReplicaView {
    cluster.node(node).replicas("inbox").into_iter().find(|view| view.range.id == 2).unwrap()
}

/// Lets `node` meet the cluster of `others`, the first of which is reported as the leader of range 2.
async fn meet_range_2(cluster: &Cluster, node: usize, others: &[usize]) -> Result<Met, ExecuteError> {
    let member = |at: &usize| (range_2(cluster, *at).replica, NodeId(*at as u64 + 1));
    let other = OtherLineage {
        mine: range_2(cluster, node).range,
        range: range_2(cluster, others[0]).range,
        leader: member(&others[0]),
        followers: others[1..].iter().map(member).collect(),
    };
    soon(cluster.node(node).meet(&other)).await
}

#[tokio::test(start_paused = true)]
async fn data_counts_in_a_range_that_the_leader_of_the_other_cluster_lacks() {
    let (cluster, hidden) = spread_and_single().await;
    soon(hidden.mutate(command(1))).await.unwrap();
    assert_eq!(meet_range_2(&cluster, 1, &[2]).await.unwrap(), Met::GoesOn);
    assert_eq!(meet_range_2(&cluster, 2, &[1, 0]).await.unwrap(), Met::GaveWay);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_does_not_give_way_while_no_replica_of_a_range_of_its_cluster_answers() {
    let (mut cluster, hidden) = spread_and_single().await;
    soon(hidden.mutate(command(1))).await.unwrap();
    drop(hidden);
    cluster.kill(0).await;
    let met = meet_range_2(&cluster, 1, &[2]).await;
    assert!(matches!(met, Err(ExecuteError::Node { node: NodeId(1), .. })), "{met:?}");
    assert_eq!(cluster.node(1).replicas("inbox").len(), 1);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_gives_way_without_a_member_if_it_knows_that_all_ranges_are_empty() {
    let (mut cluster, _) = spread_and_single().await;
    cluster.kill(1).await;
    assert_eq!(meet_range_2(&cluster, 0, &[2]).await.unwrap(), Met::GaveWay);
    cluster.shutdown().await;
}
