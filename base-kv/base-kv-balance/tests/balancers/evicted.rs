//! Tests the diagnosis of a range whose leader gossip has given up, and of one whose voters are not known yet.

use base_kv_api::balance::{Joined, Landscape, Liveness, NodeView, ReplicaView, Role};
use base_kv_api::recovery::{Answer, Member, Standing, Survey};
use base_kv_api::{RangeId, ReplicaId};
use base_kv_balance::{ProblemKind, diagnose, newer_elsewhere};
use base_types::{Incarnation, NodeId, NodeRun, WallMs};
use std::collections::BTreeMap;
use std::time::Duration;

const RANGE: RangeId = RangeId { id: 0, lineage: 7, epoch: 1 };

fn replica(node: u64) -> ReplicaView {
    ReplicaView {
        range: RANGE,
        replica: node.into(),
        role: Role::Follower,
        term: 1,
        leader: Some(2.into()),
        config: 1,
        changing: false,
        voters: (1..=3).map(|node| (ReplicaId::from(node), NodeId(node))).collect(),
        learners: BTreeMap::new(),
        last: (1, 9),
        committed: 9,
        applied: 9,
        matched: BTreeMap::new(),
        working_since: Some(WallMs(1)),
        fault: None,
    }
}

/// Returns the view of node 1. Node 2 leads and was evicted, and node 3 is dead.
fn landscape(surveys: Vec<Survey>) -> Landscape {
    let long_ago = Duration::from_secs(60);
    let states = [Liveness::Alive, Liveness::Removed(long_ago), Liveness::Dead(long_ago)];
    let view = |(node, liveness)| {
        let run = NodeRun { node: NodeId(node), incarnation: Incarnation(1) };
        (NodeId(node), NodeView { liveness, known: true, replicas: vec![replica(node)], ..NodeView::unknown(run) })
    };
    let nodes = (1..).zip(states).map(view).collect();
    let (joined, other_leaders) = (Joined::Majority, BTreeMap::new());
    Landscape { me: NodeId(1), store: "inbox".into(), nodes, joined, missing_seeds: 0, other_leaders, surveys }
}

fn survey() -> Survey {
    let here = |role| {
        let (working_since, promised) = (Some(WallMs(1)), None);
        Answer::Here(Standing { role, term: 1, last: (1, 9), committed: 9, working: true, working_since, promised })
    };
    let answers = [here(Role::Follower), here(Role::Leader), Answer::Unreachable];
    let member =
        |(node, answer): (u64, Answer)| Member { replica: node.into(), node: NodeId(node), votes: true, answer };
    Survey {
        range: RANGE,
        config: 1,
        members: (1..).zip(answers).map(member).collect(),
        best: None,
        refusal: None,
        complete: false,
        lost_at_most: None,
        lost_probably: None,
    }
}

#[test]
fn a_range_that_works_by_the_vote_of_an_evicted_node_is_available_and_says_what_to_do() {
    let blind = diagnose(&landscape(Vec::new()), 3);
    assert!(matches!(blind.problems[0].kind, ProblemKind::NoMajority { .. }), "{blind:?}");
    let seen = diagnose(&landscape(vec![survey()]), 3);
    assert_eq!(seen.ranges[0].leader, Some((2.into(), NodeId(2))));
    assert_eq!(seen.tolerates, 0);
    let [problem] = seen.problems.as_slice() else { panic!("{seen:?}") };
    assert!(matches!(problem.kind, ProblemKind::UnderReplicated { in_sync: 1, .. }), "{problem}");
    assert!(problem.to_string().contains("start that node again, or stop it and run `hermod recover`"), "{problem}");
}

/// Only the UDP port of the leader's node is blocked.
#[test]
fn a_range_is_available_while_this_node_follows_a_leader_that_gossip_takes_for_dead() {
    let mut landscape = landscape(Vec::new());
    landscape.nodes.get_mut(&NodeId(2)).unwrap().liveness = Liveness::Dead(Duration::from_secs(60));
    landscape.nodes.get_mut(&NodeId(3)).unwrap().liveness = Liveness::Alive;
    let found = diagnose(&landscape, 3);
    assert_eq!((found.ranges[0].leader, found.tolerates), (Some((2.into(), NodeId(2))), 0));
    assert!(matches!(found.problems[0].kind, ProblemKind::UnderReplicated { in_sync: 2, .. }), "{found:?}");

    landscape.nodes.get_mut(&NodeId(1)).unwrap().replicas[0].working_since = None;
    assert!(matches!(diagnose(&landscape, 3).problems[0].kind, ProblemKind::NoLeader));
}

/// An operator must not recover a range that is just being created.
#[test]
fn a_replica_that_does_not_know_its_voters_yet_waits_for_a_leader() {
    let mut landscape = landscape(Vec::new());
    for replica in landscape.nodes.values_mut().flat_map(|node| &mut node.replicas) {
        replica.voters = BTreeMap::new();
    }
    let found = diagnose(&landscape, 3);
    assert!(found.problems.iter().any(|problem| matches!(problem.kind, ProblemKind::NoLeader)), "{found:?}");
    assert!(found.problems.iter().all(|problem| !problem.to_string().contains("hermod recover")), "{found:?}");
}

#[test]
fn a_newer_replica_that_the_survey_lacks_counts_until_its_node_is_dead_or_evicted() {
    let newer = |liveness, last| {
        let (mut landscape, run) = (landscape(Vec::new()), NodeRun { node: NodeId(4), incarnation: Incarnation(1) });
        let replicas = vec![ReplicaView { last, ..replica(4) }];
        landscape.nodes.insert(run.node, NodeView { liveness, known: true, replicas, ..NodeView::unknown(run) });
        newer_elsewhere(&landscape, &survey()).is_some()
    };
    let ago = Duration::from_secs(60);
    let states = [Liveness::Alive, Liveness::Left(ago), Liveness::Dead(ago), Liveness::Removed(ago)];
    assert_eq!(states.map(|state| newer(state, (1, 10))), [true, true, false, false]);
    assert!(!newer(Liveness::Alive, (1, 9)));
}

#[test]
fn a_later_recovery_on_a_stopped_node_counts_even_with_a_shorter_log() {
    let newer = |range| {
        let (mut landscape, run) = (landscape(Vec::new()), NodeRun { node: NodeId(4), incarnation: Incarnation(1) });
        let voters = [(replica(4).replica, run.node)].into();
        let (liveness, replicas) =
            (Liveness::Left(Duration::ZERO), vec![ReplicaView { range, voters, last: (1, 1), ..replica(4) }]);
        landscape.nodes.insert(run.node, NodeView { liveness, known: true, replicas, ..NodeView::unknown(run) });
        newer_elsewhere(&landscape, &survey()).is_some()
    };
    let (own, later) = (survey().range, RangeId { epoch: survey().range.epoch + 1, ..survey().range });
    assert_eq!([later, own, RangeId { lineage: own.lineage + 1, ..later }].map(newer), [true, false, false]);
}

#[test]
fn a_later_recovery_on_a_member_counts_unless_the_member_has_told_the_survey() {
    let (mut landscape, range) = (landscape(Vec::new()), RangeId { epoch: RANGE.epoch + 1, ..RANGE });
    let (run, voters) =
        (NodeRun { node: NodeId(3), incarnation: Incarnation(1) }, [(replica(3).replica, NodeId(3))].into());
    let replicas = vec![ReplicaView { range, voters, ..replica(3) }];
    landscape
        .nodes
        .insert(run.node, NodeView { liveness: Liveness::Alive, known: true, replicas, ..NodeView::unknown(run) });
    let newer = [Answer::Silent("no TCP".to_owned()), Answer::OtherEpoch(range)].map(|answer| {
        let mut survey = survey();
        survey.members[2].answer = answer;
        newer_elsewhere(&landscape, &survey).is_some()
    });
    assert_eq!(newer, [true, false]);
}
