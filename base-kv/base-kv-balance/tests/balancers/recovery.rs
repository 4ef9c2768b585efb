//! Tests when `RecoveryBalancer` recovers a range that has lost its majority, and what it says while it waits.

use base_kv_api::balance::{Balancer, Command, Decision, Joined, Landscape, Liveness, NodeView, REGION, Role};
use base_kv_api::recovery::{Answer, Member, Standing, Survey};
use base_kv_api::{RangeId, ReplicaId};
use base_kv_balance::{Recovery, RecoveryMode, objection};
use base_types::{Incarnation, NodeId, NodeRun};
use std::collections::BTreeMap;
use std::time::Duration;

const RANGE: RangeId = RangeId { id: 0, lineage: 7, epoch: 0 };
const TIMEOUT: Duration = Duration::from_secs(10);

fn on(node: u64) -> ReplicaId {
    ReplicaId { store: node, counter: 1 }
}

/// Returns what the first node of `here` knows of a range of which only the replicas on `here` answer. The first
/// `voters` nodes have voters, and the others have learners. `complete` is the result of the survey, and `known` says
/// whether this node has met the lost nodes since its start.
pub(crate) fn lost_majority(voters: u64, here: &[u64], complete: bool, known: bool) -> Landscape {
    let members = 1..=here.iter().copied().max().unwrap_or(0).max(voters);
    let view = |node| {
        let alive = here.contains(&node);
        let liveness = if alive { Liveness::Alive } else { Liveness::Dead(Duration::ZERO) };
        let run = NodeRun { node: NodeId(node), incarnation: Incarnation(1) };
        let address = format!("10.0.0.{node}:8899").parse().ok();
        (NodeId(node), NodeView { address, liveness, known: alive || known, ..NodeView::unknown(run) })
    };
    let standing = Standing {
        role: Role::Follower,
        term: 1,
        last: (1, 9),
        committed: 9,
        working: false,
        working_since: None,
        promised: None,
    };
    let member = |node| Member {
        replica: on(node),
        node: NodeId(node),
        votes: node <= voters,
        answer: if here.contains(&node) { Answer::Here(standing) } else { Answer::Unreachable },
    };
    let survey = Survey {
        range: RANGE,
        config: 5,
        members: members.clone().map(member).collect(),
        best: here.first().map(|node| on(*node)),
        refusal: None,
        complete,
        lost_at_most: None,
        lost_probably: None,
    };
    Landscape {
        me: NodeId(here[0]),
        store: "inbox".into(),
        nodes: members.map(view).collect(),
        joined: Joined::Majority,
        missing_seeds: 0,
        other_leaders: BTreeMap::new(),
        surveys: vec![survey],
    }
}

/// Returns the time after which a balancer recovers the range; `None` if it does not within an hour. Also returns what
/// it says at first.
fn recovers(mode: RecoveryMode, landscape: &Landscape) -> (Option<Duration>, String) {
    let mut balancer = Recovery::new(mode, TIMEOUT);
    balancer.balance(Duration::ZERO, landscape);
    let why = balancer.why().to_owned();
    let mut seconds = (0..=3600).map(Duration::from_secs);
    let at = seconds.find(|at| matches!(balancer.balance(*at, landscape), Decision::Now(Command::Recover(_))));
    (at, why)
}

#[test]
fn lossy_always_recovers_and_safe_only_with_a_proof() {
    for (voters, here, complete) in [
        (1, &[2][..], false),
        (2, &[1], true),
        (2, &[2], false),
        (3, &[1], false),
        (3, &[3], false),
        (4, &[1, 4], true),
        (4, &[2, 3], false),
        (5, &[1, 2], false),
    ] {
        let landscape = lost_majority(voters, here, complete, true);
        assert_eq!(recovers(RecoveryMode::Lossy, &landscape).0, Some(TIMEOUT), "{voters} voters, {here:?} left");
        let safe = recovers(RecoveryMode::Safe, &landscape).0;
        assert_eq!(safe, complete.then_some(TIMEOUT), "{voters} voters, {here:?} left");
    }
}

#[test]
fn while_it_waits_it_names_the_nodes_to_start() {
    let two = "Start node 0000000000000001 (10.0.0.1:8899)";
    for (voters, here, why) in [
        // Only node 1, which has the smallest replica ID, may have continued alone.
        (2, &[2][..], "node 0000000000000001 (10.0.0.1:8899) may have continued the range alone. Start that node"),
        // Node 1 was restarted, so node 2 may have been recovered by an operator.
        (2, &[1], "Start node 0000000000000002 (10.0.0.2:8899), or accept the loss with `hermod recover`"),
        (3, &[3], &format!("only 1 of 3 voters answer. {two} or node 0000000000000002 (10.0.0.2:8899), or")),
        (5, &[4], "Start 2 of these nodes: 0000000000000001 (10.0.0.1:8899), 0000000000000002"),
    ] {
        let said = recovers(RecoveryMode::Safe, &lost_majority(voters, here, false, true)).1;
        assert!(said.contains(why), "{said}");
    }
}

/// After a power cut, one of three nodes starts long before the others.
#[test]
fn a_node_that_has_just_started_waits_some_minutes_for_the_others() {
    let alone = lost_majority(3, &[1], false, false);
    let (at, why) = recovers(RecoveryMode::Lossy, &alone);
    assert_eq!(at, Some(Duration::from_secs(300)));
    assert!(why.contains("its nodes may still be starting"), "{why}");
    let mut by_hearsay = lost_majority(3, &[1], false, true);
    by_hearsay.nodes.values_mut().for_each(|node| node.unmet = node.liveness != Liveness::Alive);
    assert_eq!(recovers(RecoveryMode::Lossy, &by_hearsay).0, at, "a standby has passed on their reports");
    // Once the node has met the others, they are lost as soon as they are dead for the usual time.
    assert_eq!(recovers(RecoveryMode::Lossy, &lost_majority(3, &[1], false, true)).0, Some(TIMEOUT));
}

/// Nodes 1 to 3 are the voters, node 4 has no replica, and node 5 is the standby.
#[test]
fn a_standby_gives_a_region_that_returns_the_time_to_start_all_its_nodes() {
    let with_alive = |here: &[u64]| {
        let mut landscape = lost_majority(3, here, false, true);
        landscape.surveys[0].members.retain(|member| member.node != NodeId(4));
        for (id, node) in &mut landscape.nodes {
            node.labels.insert(REGION.to_owned(), if id.0 == 5 { "west" } else { "east" }.to_owned());
        }
        landscape.set_active_region("east");
        landscape
    };
    let (mut outage, returned) = (with_alive(&[5]), with_alive(&[5, 4]));
    outage.surveys[0].refusal = Some("only a standby region is left".to_owned());
    let mut balancer = Recovery::new(RecoveryMode::Lossy, TIMEOUT);
    let first_recovery = (0..=3600).find(|second| {
        let landscape = if *second <= 600 { &outage } else { &returned };
        matches!(balancer.balance(Duration::from_secs(*second), landscape), Decision::Now(_))
    });
    assert_eq!(first_recovery, Some(900));
    assert_eq!(recovers(RecoveryMode::Lossy, &returned).0, Some(TIMEOUT), "the region has run all the time");
}

/// The leader is lost before it has sent anything to a new replica, so this replica does not even know the voters.
#[test]
fn a_replica_without_data_never_recovers() {
    let empty = lost_majority(0, &[1], false, true);
    assert_eq!(recovers(RecoveryMode::Lossy, &empty).0, None);
    assert_eq!(recovers(RecoveryMode::Safe, &empty).0, None);
}

/// Node 1 was the only voter, and is lost while the voters change to nodes 1 to 3.
#[test]
fn a_range_is_recovered_if_only_its_old_voters_lack_a_majority() {
    let mut landscape = lost_majority(3, &[2, 3], false, true);
    let mut balancer = Recovery::new(RecoveryMode::Lossy, TIMEOUT);
    balancer.balance(Duration::ZERO, &landscape);
    let Decision::Now(command) = balancer.balance(TIMEOUT, &landscape) else { panic!("{}", balancer.why()) };
    assert_eq!(objection(&landscape, &command), None);

    landscape.nodes.get_mut(&NodeId(1)).unwrap().liveness = Liveness::Left(TIMEOUT);
    assert!(objection(&landscape, &command).unwrap().contains("was shut down normally"));
    assert!(objection(&lost_majority(3, &[2, 1, 3], false, true), &command).unwrap().contains("none of its voters"));
}
