//! Tests the registry, the controller, the diagnosis, and single decisions of the balancers.

use base_kv_api::balance::{Balancer, Command, Decision, Joined, Landscape, Liveness, NodeView, ReplicaView, Role};
use base_kv_api::balance::{Load, Room};
use base_kv_api::recovery::{Answer, Member, Recovery, Survey};
use base_kv_api::{OtherLineage, RangeId, ReplicaId};
use base_kv_balance::{
    BalancerError, BalancerKind, BalancerSpec, Controller, OtherSetting, Outcome, ProblemKind, RangeBootstrap,
    RangeBootstrapOptions, RangeLeader, RangeSplit, RedundantRangeRemoval, Registry, ReplicaCnt, ReplicaCntOptions,
    StoreSetup, UnreachableReplicaRemoval, diagnose, leader_elsewhere, objection, other_lineage, other_settings,
    sees_other_lineage,
};
use base_types::{Incarnation, NodeId, NodeRun};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub(crate) const RANGE: RangeId = RangeId { id: 0, lineage: 7, epoch: 0 };
const MINUTE: Duration = Duration::from_secs(60);

pub(crate) fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Returns the ID of a node's first replica.
pub(crate) fn on(node: u64) -> ReplicaId {
    ReplicaId { store: node, counter: 1 }
}

/// Returns the view of node 1 in a cluster of `count` live nodes.
pub(crate) fn nodes(count: u64) -> Landscape {
    let view = |node| NodeView {
        run: NodeRun { node, incarnation: Incarnation(1) },
        address: None,
        name: None,
        labels: BTreeMap::new(),
        liveness: Liveness::Alive,
        draining: false,
        outdated: false,
        room: Room::Enough,
        full: false,
        load: Load::default(),
        region: base_kv_api::balance::RegionState::Active,
        known: true,
        unmet: false,
        replicas: Vec::new(),
        settings: BTreeMap::new(),
    };
    Landscape {
        me: NodeId(1),
        store: "inbox".into(),
        nodes: (1..=count).map(|node| (NodeId(node), view(NodeId(node)))).collect(),
        joined: Joined::Majority,
        missing_seeds: 0,
        other_leaders: BTreeMap::new(),
        surveys: Vec::new(),
    }
}

/// Adds a range with these voters and learners. The first voter leads, and all replicas have caught up.
pub(crate) fn with_range(mut landscape: Landscape, range: RangeId, voters: &[u64], learners: &[u64]) -> Landscape {
    let members =
        |of: &[u64]| -> BTreeMap<ReplicaId, NodeId> { of.iter().map(|node| (on(*node), NodeId(*node))).collect() };
    for node in voters.iter().chain(learners) {
        let leads = *node == voters[0];
        let role = if leads {
            Role::Leader
        } else if learners.contains(node) {
            Role::Learner
        } else {
            Role::Follower
        };
        let replica = ReplicaView {
            range,
            replica: on(*node),
            role,
            term: 1,
            leader: Some(on(voters[0])),
            config: 5,
            changing: false,
            voters: members(voters),
            learners: members(learners),
            last: (1, 1000),
            committed: 1000,
            applied: 1000,
            matched: if leads {
                voters.iter().chain(learners).map(|node| (on(*node), 1000)).collect()
            } else {
                BTreeMap::new()
            },
            working_since: None,
            fault: None,
        };
        landscape.nodes.get_mut(&NodeId(*node)).unwrap().replicas.push(replica);
    }
    landscape
}

pub(crate) fn range(count: u64, voters: &[u64], learners: &[u64]) -> Landscape {
    with_range(nodes(count), RANGE, voters, learners)
}

pub(crate) fn node(landscape: &mut Landscape, id: u64) -> &mut NodeView {
    landscape.nodes.get_mut(&NodeId(id)).unwrap()
}

pub(crate) fn leader(landscape: &mut Landscape) -> &mut ReplicaView {
    &mut node(landscape, 1).replicas[0]
}

pub(crate) fn replica_cnt(voters: u32, learners: i32) -> ReplicaCnt {
    let options = ReplicaCntOptions { learners_per_range: learners, ..ReplicaCntOptions::default() };
    ReplicaCnt::new(&options, &StoreSetup { voters, ..StoreSetup::default() }).unwrap()
}

/// Lets these nodes report a value for an option of `ReplicaCntBalancer`.
fn report(mut landscape: Landscape, option: &str, value: i32, by: impl IntoIterator<Item = u64>) -> Landscape {
    for id in by {
        node(&mut landscape, id).settings.insert(format!("{}.{option}", ReplicaCnt::NAME), value.to_string());
    }
    landscape
}

pub(crate) fn change(voters: &[u64]) -> Decision {
    let voters = voters.iter().map(|node| on(*node)).collect();
    Decision::Now(Command::ChangeVoters { range: RANGE, config: 5, voters })
}

pub(crate) fn add(node: u64) -> Decision {
    Decision::Now(Command::AddLearner { range: RANGE, config: 5, node: NodeId(node) })
}

pub(crate) fn is_quiet(decision: &Decision) -> bool {
    !matches!(decision, Decision::Now(_))
}

#[test]
fn a_node_without_other_seeds_creates_the_range_after_a_running_cluster_would_have_found_it() {
    let mut balancer = RangeBootstrap::new(BTreeSet::from([0]), Some(seconds(5)));
    let landscape = Landscape { joined: Joined::Alone, ..nodes(1) };
    assert_eq!(balancer.balance(Duration::ZERO, &landscape), Decision::WakeAfter(seconds(6)));
    assert_eq!(balancer.balance(seconds(6), &landscape), Decision::Now(Command::Bootstrap { id: 0 }));
    assert_eq!(balancer.balance(seconds(7), &range(1, &[1], &[])), Decision::Idle);
}

#[test]
fn of_a_majority_the_smallest_makes_the_range_when_nothing_changes() {
    let mut balancer = RangeBootstrap::new(BTreeSet::from([0]), Some(seconds(5)));
    assert_eq!(balancer.balance(seconds(0), &nodes(2)), Decision::WakeAfter(seconds(6)));
    assert_eq!(balancer.balance(seconds(1), &nodes(3)), Decision::WakeAfter(seconds(2)));
    let make = Decision::Now(Command::Bootstrap { id: 0 });
    assert_eq!(balancer.balance(seconds(3), &nodes(3)), make);
    let mut other = RangeBootstrap::new(BTreeSet::from([0]), Some(seconds(5)));
    for second in 0..9 {
        assert!(is_quiet(&other.balance(seconds(second), &Landscape { me: NodeId(2), ..nodes(3) })));
    }
    assert!(other.why().contains("0000000000000001"), "{}", other.why());
}

#[test]
fn without_a_majority_the_range_is_made_after_the_timeout() {
    let mut balancer = RangeBootstrap::new(BTreeSet::from([0]), Some(seconds(5)));
    let landscape = Landscape { joined: Joined::Looking { since: seconds(1) }, ..nodes(2) };
    assert_eq!(balancer.balance(seconds(2), &landscape), Decision::WakeAfter(seconds(4)));
    assert_eq!(balancer.balance(seconds(6), &landscape), Decision::Now(Command::Bootstrap { id: 0 }));
    let mut two = RangeBootstrap::new(BTreeSet::from([0, 1]), Some(seconds(5)));
    let landscape = Landscape { joined: Joined::Looking { since: seconds(1) }, ..range(1, &[1], &[]) };
    two.balance(seconds(2), &landscape);
    assert!(
        is_quiet(&two.balance(MINUTE, &landscape)),
        "range 1 was created together with range 0, and its replicas can't be reached"
    );
}

#[test]
fn by_default_a_new_cluster_waits_for_a_majority_of_its_seeds() {
    let setup = StoreSetup::default();
    let mut balancer = RangeBootstrap::build(RangeBootstrapOptions::default(), &setup).unwrap();
    let looking = Landscape { joined: Joined::Looking { since: seconds(1) }, ..nodes(2) };
    for minute in 0..100 {
        assert!(is_quiet(&balancer.balance(MINUTE * minute, &looking)));
    }
    assert!(balancer.why().contains("start more of them"), "{}", balancer.why());
    balancer.balance(MINUTE * 100, &nodes(3));
    let make = Decision::Now(Command::Bootstrap { id: 0 });
    assert_eq!(balancer.balance(MINUTE * 101, &nodes(3)), make);
}

#[test]
fn who_was_told_of_others_and_finds_none_never_makes_a_range() {
    let mut balancer = RangeBootstrap::new(BTreeSet::from([0]), Some(seconds(5)));
    let landscape = Landscape { joined: Joined::Looking { since: seconds(1) }, ..nodes(1) };
    for minute in 0..100 {
        assert!(is_quiet(&balancer.balance(MINUTE * minute, &landscape)));
    }
    assert!(balancer.why().contains("start one of the seeds"), "{}", balancer.why());
}

#[test]
fn nothing_is_made_while_somebody_may_have_it() {
    let never = |landscape: &Landscape| {
        let mut balancer = RangeBootstrap::new(BTreeSet::from([0]), Some(seconds(5)));
        (0..100).all(|second| is_quiet(&balancer.balance(seconds(second), landscape)))
    };
    let mut unknown = nodes(3);
    node(&mut unknown, 3).known = false;
    assert!(never(&unknown));
    for liveness in [Liveness::Dead(MINUTE), Liveness::Left(MINUTE)] {
        let mut gone = with_range(nodes(3), RANGE, &[3], &[]);
        node(&mut gone, 3).liveness = liveness;
        assert!(never(&gone));
    }
}

#[test]
fn a_new_store_is_spread_over_several_ranges_if_enough_nodes_share_it() {
    let parts: BTreeSet<u64> = (8..16).collect();
    let create = Decision::Now(Command::CreateRanges { ids: parts.clone() });
    let mut balancer = RangeSplit::new(parts.clone(), 4);
    assert!(is_quiet(&balancer.balance(seconds(0), &nodes(3))) && is_quiet(&balancer.balance(MINUTE, &nodes(3))));
    assert!(balancer.why().contains("single range"), "{}", balancer.why());
    assert!(is_quiet(&balancer.balance(seconds(61), &nodes(4))));
    assert_eq!(balancer.balance(seconds(63), &nodes(4)), create);
    assert_eq!(objection(&nodes(4), &Command::CreateRanges { ids: parts.clone() }), None);
    // The fourth node starts later.
    let early = Landscape { missing_seeds: 1, ..nodes(3) };
    let mut balancer = RangeSplit::new(parts.clone(), 4);
    assert!(is_quiet(&balancer.balance(seconds(0), &early)));
    assert_eq!(balancer.balance(seconds(2), &early), create);
}

#[test]
fn without_options_a_store_is_spread_when_it_has_more_nodes_than_voters() {
    let spreads = |voters: u32, count: u64| {
        let setup = StoreSetup { voters, parts: (8..16).collect(), ..StoreSetup::default() };
        let mut balancer = RangeSplit::build(Default::default(), &setup).unwrap();
        balancer.balance(seconds(0), &nodes(count));
        !is_quiet(&balancer.balance(MINUTE, &nodes(count)))
    };
    assert!(!spreads(3, 3) && spreads(3, 4));
    assert!(!spreads(5, 5) && spreads(5, 6));
    assert!(!spreads(1, 9), "each session would have a single copy");
}

#[test]
fn no_range_is_added_to_a_store_that_has_some_of_several() {
    let parts: BTreeSet<u64> = (8..16).collect();
    let mut spread = with_range(nodes(4), leads(9), &[3], &[]);
    node(&mut spread, 3).liveness = Liveness::Left(MINUTE);
    let mut split = RangeSplit::new(parts.clone(), 4);
    let mut bootstrap = RangeBootstrap::new(BTreeSet::from([0]), Some(seconds(5)));
    for second in 0..100 {
        assert!(is_quiet(&split.balance(seconds(second), &spread)));
        assert!(is_quiet(&bootstrap.balance(seconds(second), &spread)));
    }
    let refused = objection(&spread, &Command::CreateRanges { ids: parts });
    assert!(refused.is_some_and(|why| why.contains("not new")));
}

#[test]
fn the_leader_of_a_single_range_creates_others_when_enough_nodes_have_lasted() {
    let parts: BTreeSet<u64> = (8..16).collect();
    let create = Command::CreateRanges { ids: parts.clone() };
    let four = range(4, &[1, 2, 3], &[4]);
    let mut split = RangeSplit::new(parts.clone(), 4);
    assert!(is_quiet(&split.balance(seconds(0), &range(3, &[1, 2, 3], &[]))));
    assert!((1..=10).all(|second| is_quiet(&split.balance(seconds(second), &four))));
    assert_eq!(split.balance(seconds(11), &four), Decision::Now(create.clone()));
    assert_eq!(objection(&four, &create), None);
    // Another node does not lead the range, and a range without enough voters gets these first.
    let (elsewhere, young) = (Landscape { me: NodeId(2), ..four.clone() }, range(4, &[1], &[2, 3, 4]));
    for landscape in [&elsewhere, &young] {
        let mut split = RangeSplit::new(parts.clone(), 4);
        assert!((0..100).all(|second| is_quiet(&split.balance(seconds(second), landscape))));
    }
    assert!(objection(&elsewhere, &create).is_some());
    // Each node keeps its replica of the single range, which tells where the data is.
    let both = parts.iter().fold(four, |landscape, id| with_range(landscape, leads(*id), &[1, 2, 3], &[]));
    assert!(is_quiet(&RangeSplit::new(parts, 4).balance(MINUTE, &both)));
    let mut balancer = replica_cnt(3, -1);
    let first = (0..100).find_map(|second| match balancer.balance(seconds(second), &both) {
        Decision::Now(command) => Some(command),
        _ => None,
    });
    // The new ranges are spread over all nodes, although one range always has a learner.
    assert!(matches!(first, Some(Command::AddLearner { range, node: NodeId(4), .. }) if range.id != 0), "{first:?}");
}

#[test]
fn a_single_range_is_divided_only_if_four_nodes_run_and_three_have_room() {
    let divides = |landscape: &Landscape| {
        let mut split = RangeSplit::new((8..16).collect(), 4);
        (0..100).any(|second| !is_quiet(&split.balance(seconds(second), landscape)))
    };
    let mut grown = range(6, &[1, 2, 3], &[4, 5, 6]);
    (1..=3).for_each(|full| node(&mut grown, full).room = Room::Short);
    assert!(divides(&grown));
    node(&mut grown, 4).room = Room::Little;
    assert!(!divides(&grown));
    for me in [1, 2].map(NodeId) {
        let mut split = RangeSplit::new((8..16).collect(), 4);
        split.balance(MINUTE, &Landscape { me, ..grown.clone() });
        assert!(split.advice().is_some_and(|why| why.contains("add 1 more node ")), "{:?}", split.advice());
    }
    let mut one_is_dead = range(4, &[1, 2, 3], &[4]);
    node(&mut one_is_dead, 3).liveness = Liveness::Dead(seconds(1));
    assert!(!divides(&one_is_dead));
}

#[test]
fn size_and_load_split_three_nodes_if_their_limits_are_set_and_otherwise_lead_to_advice() {
    let setup = StoreSetup { parts: (8..16).collect(), ..StoreSetup::default() };
    let outcome = |options, at: u64, bytes, busy_percent| {
        let mut split = RangeSplit::build(serde_json::from_value(options).unwrap(), &setup).unwrap();
        let mut three = range(3, &[1, 2, 3], &[]);
        node(&mut three, at).load = Load { bytes, busy_percent };
        let first = (0..100).find(|second| !is_quiet(&split.balance(seconds(*second), &three)));
        (first, split.advice().is_some_and(|advice| advice.contains("fromNodes=3")))
    };
    let (splits, advises, nothing) = ((Some(10), false), (None, true), (None, false));
    assert_eq!(outcome(json!({}), 1, 999_999_999, 49), nothing);
    assert_eq!([outcome(json!({}), 1, 1_000_000_000, 0), outcome(json!({}), 1, 0, 50)], [advises; 2]);
    assert_eq!(outcome(json!({ "fromBytes": 500 }), 1, 500, 0), splits);
    assert_eq!(outcome(json!({ "fromBytes": 500 }), 1, 499, 100), advises);
    assert_eq!(outcome(json!({ "fromBusy": 80 }), 1, 0, 80), splits);
    assert_eq!(outcome(json!({ "fromBusy": 80 }), 1, 0, 79), nothing, "the operator has chosen a higher limit");
    assert_eq!(outcome(json!({ "fromBusy": 80 }), 2, 0, 100), nothing, "only the leader counts");
    for wrong in [json!({ "fromBusy": 0 }), json!({ "fromBusy": 101 }), json!({ "fromBytes": 0 })] {
        assert!(RangeSplit::build(serde_json::from_value(wrong).unwrap(), &setup).is_err());
    }
}

#[test]
fn no_balancer_can_split_a_range_without_voters_and_room_for_the_new_ones() {
    let refusal = |mut landscape: Landscape, change: fn(&mut NodeView)| {
        change(node(&mut landscape, 2));
        objection(&landscape, &Command::CreateRanges { ids: (8..16).collect() }).unwrap_or_default()
    };
    let (three, five) = (|| range(3, &[1, 2, 3], &[]), range(5, &[1, 2, 3, 4, 5], &[]));
    assert_eq!(refusal(three(), |_| {}), "");
    assert!(refusal(three(), |it| it.room = Room::Little).contains("lack free disk space"));
    assert!(refusal(five, |it| it.room = Room::Short).contains("lack free disk space"));
    assert!(refusal(three(), |it| it.liveness = Liveness::Dead(MINUTE)).contains("only 2 nodes"));
    assert!(refusal(three(), |it| it.draining = true).contains("only 2 nodes"));
    assert!(refusal(range(3, &[1], &[2, 3]), |_| {}).contains("needs 3 voters"));
}

#[test]
fn replicas_move_away_from_a_full_node_and_only_to_nodes_with_room() {
    let moves = |rooms: [Room; 4]| {
        let voters = [[1, 2, 3], [1, 2, 4], [1, 3, 4], [2, 3, 4]];
        let mut even = (8..16).fold(nodes(4), |it, id| with_range(it, leads(id), &voters[id as usize % 4], &[]));
        (1..).zip(rooms).for_each(|(id, room)| node(&mut even, id).room = room);
        let mut balancer = replica_cnt(3, -1);
        (0..100).any(|second| !is_quiet(&balancer.balance(seconds(second), &even)))
    };
    assert!(!moves([Room::Enough; 4]));
    assert!(moves([Room::Enough, Room::Short, Room::Enough, Room::Enough]));
    assert!(!moves([Room::Little, Room::Short, Room::Little, Room::Little]));
}

#[test]
fn two_drained_voters_of_three_are_replaced_at_once() {
    let mut five = (8..16).fold(nodes(5), |landscape, id| with_range(landscape, leads(id), &[1, 4, 5], &[]));
    (4..=5).for_each(|id| node(&mut five, id).draining = true);
    let mut balancer = replica_cnt(3, -1);
    assert!(matches!(balancer.balance(seconds(0), &five), Decision::Now(Command::AddLearner { .. })));
    let learning = (8..16).fold(nodes(5), |landscape, id| with_range(landscape, leads(id), &[1, 4, 5], &[2, 3]));
    five.nodes.iter_mut().for_each(|(id, node)| node.replicas.clone_from(&learning.nodes[id].replicas));
    assert!(matches!(balancer.balance(seconds(1), &five), Decision::Now(Command::ChangeVoters { .. })));
}

/// Returns the view of node 1 of eight ranges, which are on the first three of four nodes.
fn eight_ranges() -> Landscape {
    let voters = [[1, 2, 3], [2, 3, 1], [3, 1, 2]];
    (8..16).fold(nodes(4), |landscape, id| with_range(landscape, leads(id), &voters[id as usize % 3], &[]))
}

#[test]
fn a_new_node_gets_its_share_of_the_replicas_one_after_the_other() {
    let add = |id| Decision::Now(Command::AddLearner { range: leads(id), config: 5, node: NodeId(4) });
    let seen_by = |me| Landscape { me: NodeId(me), ..eight_ranges() };
    assert_eq!(replica_cnt(3, -1).balance(seconds(0), &seen_by(3)), add(8), "range 8 comes first");
    let mut second = replica_cnt(3, -1);
    assert!(is_quiet(&second.balance(seconds(0), &seen_by(1))), "range 9 waits for range 8");
    assert!(is_quiet(&second.balance(seconds(9), &seen_by(1))));
    assert_eq!(second.balance(seconds(10), &seen_by(1)), add(9), "range 8 does not begin");

    let begun = (9..16).fold(with_range(nodes(4), leads(8), &[3, 1, 2], &[4]), |landscape, id| {
        with_range(landscape, leads(id), &[1, 2, 3], &[])
    });
    let mut other = replica_cnt(3, -1);
    for second in 0..100 {
        assert!(is_quiet(&other.balance(seconds(second), &begun)), "only one replica moves at a time");
    }
    let Decision::Now(Command::ChangeVoters { range, voters, .. }) =
        replica_cnt(3, -1).balance(seconds(0), &Landscape { me: NodeId(3), ..begun })
    else {
        panic!("the new replica has caught up, and must get a vote")
    };
    assert!(range == leads(8) && voters.len() == 3 && voters.contains(&on(3)) && voters.contains(&on(4)), "{voters:?}");
}

#[test]
fn the_fullest_node_gives_a_replica_away_first() {
    // Node 4 has seven replicas, and nodes 2 and 3 have five and four. Node 1 leads all ranges.
    let voters = |id| match id {
        8 => [1, 2, 3],
        9..12 => [1, 3, 4],
        _ => [1, 2, 4],
    };
    let landscape = (8..16).fold(nodes(5), |all, id| with_range(all, leads(id), &voters(id), &[]));
    let Decision::Now(Command::AddLearner { range, .. }) = replica_cnt(3, -1).balance(seconds(0), &landscape) else {
        panic!("node 5 must get a replica")
    };
    assert_eq!(range, leads(9));
}

#[test]
fn a_drained_node_gives_its_replicas_away_one_after_the_other() {
    // Node 1 leads all ranges, and those before `first` have left node 3 already.
    let drained = |first| {
        let voters = |id| if id < first { [1, 2, 4] } else { [1, 2, 3] };
        let mut landscape = (8..16).fold(nodes(4), |all, id| with_range(all, leads(id), &voters(id), &[]));
        node(&mut landscape, 3).draining = true;
        landscape
    };
    let add = |id| Decision::Now(Command::AddLearner { range: leads(id), config: 5, node: NodeId(4) });
    let mut balancer = replica_cnt(3, -1);
    balancer.balance(seconds(0), &drained(8));
    assert_eq!(balancer.balance(seconds(30), &drained(8)), add(8));
    assert_eq!(balancer.balance(seconds(31), &drained(9)), add(9), "range 8 has left");

    let mut copying = drained(8);
    leader(&mut copying).learners.insert(on(4), NodeId(4));
    assert!(is_quiet(&balancer.balance(seconds(39), &copying)), "range 9 waits for range 8");
    assert_eq!(balancer.balance(seconds(40), &copying), add(9), "range 8 takes long");
}

#[test]
fn the_leaders_of_new_ranges_spread_at_once() {
    let landscape = (8..16).fold(nodes(3), |landscape, id| with_range(landscape, leads(id), &[1, 2, 3], &[]));
    let decision = RangeLeader::default().balance(seconds(1), &landscape);
    assert!(matches!(decision, Decision::Now(Command::TransferLeader { .. })), "{decision:?}");
}

#[test]
fn no_leader_moves_to_a_node_that_has_just_handed_its_own_ones_over() {
    let led_by = |first: [u64; 3]| {
        let others = (9..12).fold(nodes(3), |landscape, id| with_range(landscape, leads(id), &[1, 2, 3], &[]));
        with_range(others, leads(8), &first, &[])
    };
    let mut balancer = RangeLeader::default();
    balancer.balance(MINUTE, &led_by([3, 1, 2]));
    assert!(is_quiet(&balancer.balance(MINUTE, &led_by([1, 2, 3]))));
    assert!(!is_quiet(&balancer.balance(MINUTE + seconds(1), &led_by([1, 2, 3]))), "the node is not shutting down");
}

#[test]
fn the_leader_hands_over_if_only_its_own_replica_can_move() {
    // Node 1 has three replicas and leads all of them. The other nodes have two each.
    let landscape = [(8, [1, 2, 3]), (9, [1, 4, 5]), (10, [1, 2, 4])].into_iter();
    let landscape = landscape.fold(nodes(5), |landscape, (id, voters)| with_range(landscape, leads(id), &voters, &[]));
    let decision = replica_cnt(3, -1).balance(seconds(0), &landscape);
    assert!(matches!(decision, Decision::Now(Command::TransferLeader { .. })), "{decision:?}");
}

#[test]
fn a_learner_without_data_gets_no_vote_although_the_log_is_short() {
    let mut recovered = range(3, &[1], &[2, 3]);
    leader(&mut recovered).last = (1, 5);
    leader(&mut recovered).matched = [(on(1), 5), (on(2), 5), (on(3), 0)].into();
    let mut balancer = replica_cnt(3, -1);
    assert!(is_quiet(&balancer.balance(seconds(0), &recovered)));
    assert_eq!(balancer.balance(MINUTE, &recovered), change(&[1, 2]));
}

#[test]
fn every_node_gets_a_learner_and_two_that_caught_up_vote() {
    let mut balancer = replica_cnt(3, -1);
    let first = balancer.balance(seconds(0), &range(3, &[1], &[]));
    assert!(first == add(2) || first == add(3), "{first:?}");
    assert_eq!(
        balancer.balance(seconds(1), &range(3, &[1], &[2])),
        add(3),
        "a third voter is coming, so node 2 does not become the second one"
    );
    let mut behind = range(3, &[1], &[2, 3]);
    leader(&mut behind).matched.insert(on(3), 10);
    assert!(is_quiet(&balancer.balance(seconds(2), &behind)));
    assert_eq!(balancer.balance(seconds(3), &range(3, &[1], &[2, 3])), change(&[1, 2, 3]));
    assert!(balancer.why().contains("has caught up"), "{}", balancer.why());
    assert_eq!(balancer.balance(seconds(4), &range(3, &[1, 2, 3], &[])), Decision::Idle);
    assert_eq!(balancer.balance(seconds(5), &range(4, &[1, 2, 3], &[])), add(4));
}

#[test]
fn a_third_that_never_catches_up_is_not_waited_for() {
    let mut balancer = replica_cnt(3, -1);
    let mut behind = range(3, &[1], &[2, 3]);
    leader(&mut behind).matched.insert(on(3), 10);
    assert!(is_quiet(&balancer.balance(seconds(0), &behind)));
    assert!(is_quiet(&balancer.balance(seconds(9), &behind)));
    assert_eq!(balancer.balance(seconds(10), &behind), change(&[1, 2]));
}

#[test]
fn two_nodes_are_two_voters_and_four_are_three() {
    assert_eq!(replica_cnt(3, -1).balance(seconds(0), &range(2, &[1], &[2])), change(&[1, 2]));
    assert!(is_quiet(&replica_cnt(5, -1).balance(seconds(0), &range(4, &[1, 2, 3], &[4]))));
    assert_eq!(replica_cnt(5, -1).balance(seconds(0), &range(5, &[1, 2, 3], &[4, 5])), change(&[1, 2, 3, 4, 5]));
    let Decision::Now(Command::ChangeVoters { voters, .. }) =
        replica_cnt(3, -1).balance(seconds(0), &report(range(5, &[1, 2, 3, 4, 5], &[]), "votersPerRange", 3, 1..6))
    else {
        panic!("the range must lose two of its five voters")
    };
    assert!(voters.len() == 3 && voters.contains(&on(1)), "{voters:?}");
}

#[test]
fn a_dead_voter_is_replaced_after_its_time_and_not_before() {
    let dead = |since| {
        let mut landscape = range(4, &[1, 2, 3], &[4]);
        node(&mut landscape, 3).liveness = Liveness::Dead(since);
        landscape
    };
    assert!(is_quiet(&replica_cnt(3, -1).balance(seconds(0), &dead(seconds(299)))));
    assert_eq!(replica_cnt(3, -1).balance(seconds(0), &dead(seconds(300))), change(&[1, 2, 4]));
    let mut left = range(4, &[1, 2, 3], &[4]);
    node(&mut left, 3).liveness = Liveness::Left(seconds(31));
    assert_eq!(replica_cnt(3, -1).balance(seconds(0), &left), change(&[1, 2, 4]));
}

#[test]
fn a_gone_voter_without_a_replacement_goes_only_when_that_helps() {
    let mut three = range(3, &[1, 2, 3], &[]);
    node(&mut three, 3).liveness = Liveness::Dead(10 * MINUTE);
    assert!(is_quiet(&replica_cnt(3, -1).balance(seconds(0), &three)), "the lost voter may return");
    let mut five = range(5, &[1, 2, 3, 4, 5], &[]);
    node(&mut five, 4).liveness = Liveness::Dead(10 * MINUTE);
    node(&mut five, 5).liveness = Liveness::Dead(10 * MINUTE);
    assert_eq!(replica_cnt(5, -1).balance(seconds(0), &five), change(&[1, 2, 3]));
}

#[test]
fn without_a_live_majority_or_during_a_change_nothing_is_done() {
    let mut lost = range(5, &[1, 2, 3], &[4, 5]);
    for id in [2, 3] {
        node(&mut lost, id).liveness = Liveness::Dead(10 * MINUTE);
    }
    assert!(is_quiet(&replica_cnt(3, -1).balance(seconds(0), &lost)));
    let mut changing = range(3, &[1], &[2, 3]);
    leader(&mut changing).changing = true;
    assert!(is_quiet(&replica_cnt(3, -1).balance(seconds(0), &changing)));
    let mut deposed = range(3, &[1], &[2, 3]);
    node(&mut deposed, 2).replicas[0].term = 2;
    assert!(is_quiet(&replica_cnt(3, -1).balance(seconds(0), &deposed)));
}

#[test]
fn a_voter_whose_disk_was_lost_is_replaced_on_the_same_node() {
    let mut balancer = replica_cnt(3, -1);
    let mut wiped = range(3, &[1, 2, 3], &[]);
    node(&mut wiped, 3).replicas.clear();
    assert!(is_quiet(&balancer.balance(seconds(0), &wiped)));
    assert!(
        is_quiet(&balancer.balance(seconds(9), &wiped)),
        "the node may have sent its report before it got the replica"
    );
    assert_eq!(balancer.balance(seconds(10), &wiped), add(3));
    let fresh = ReplicaId { store: 33, counter: 1 };
    let replica = ReplicaView { replica: fresh, role: Role::Learner, ..wiped.nodes[&NodeId(1)].replicas[0].clone() };
    node(&mut wiped, 3).replicas.push(replica);
    leader(&mut wiped).learners.insert(fresh, NodeId(3));
    leader(&mut wiped).matched.insert(fresh, 990);
    let voters = BTreeSet::from([on(1), on(2), fresh]);
    assert_eq!(
        balancer.balance(seconds(11), &wiped),
        Decision::Now(Command::ChangeVoters { range: RANGE, config: 5, voters })
    );
}

#[test]
fn a_draining_node_gives_up_its_vote_when_another_takes_over() {
    let mut four = range(4, &[1, 2, 3], &[4]);
    node(&mut four, 3).draining = true;
    assert_eq!(replica_cnt(3, -1).balance(seconds(0), &four), change(&[1, 2, 4]));
    let mut three = range(3, &[1, 2, 3], &[]);
    node(&mut three, 3).draining = true;
    assert!(is_quiet(&replica_cnt(3, -1).balance(seconds(0), &three)));
    let mut two = range(2, &[1, 2], &[]);
    node(&mut two, 2).draining = true;
    assert!(
        is_quiet(&replica_cnt(3, -1).balance(seconds(0), &two)),
        "the stopped node returns with all acknowledged data"
    );
    // The majority would depend on a learner that may have died a moment ago.
    node(&mut four, 2).liveness = Liveness::Dead(seconds(5));
    assert!(is_quiet(&replica_cnt(3, -1).balance(seconds(0), &four)));
}

#[test]
fn the_vote_of_a_draining_node_goes_to_a_learner_with_disk_space() {
    for (full, roomy) in [(4, 5), (5, 4)] {
        let mut five = range(5, &[1, 2, 3], &[4, 5]);
        node(&mut five, 3).draining = true;
        node(&mut five, full).room = Room::Short;
        assert_eq!(replica_cnt(3, -1).balance(seconds(0), &five), change(&[1, 2, roomy]));
    }
}

#[test]
fn a_node_with_a_full_disk_takes_only_the_vote_of_a_lost_node() {
    let mut four = range(4, &[1, 2, 3], &[4]);
    node(&mut four, 4).full = true;
    node(&mut four, 3).draining = true;
    for liveness in [Liveness::Alive, Liveness::Left(10 * MINUTE)] {
        node(&mut four, 3).liveness = liveness;
        let mut balancer = replica_cnt(3, -1);
        assert!(is_quiet(&balancer.balance(seconds(0), &four)));
        assert!(balancer.advice().is_some_and(|why| why.contains("0000000000000004 has free disk space")));
    }
    node(&mut four, 3).liveness = Liveness::Dead(10 * MINUTE);
    assert_eq!(replica_cnt(3, -1).balance(seconds(0), &four), change(&[1, 2, 4]));

    let mut all_drained = range(4, &[1, 2, 3], &[4]);
    (1..=3).for_each(|id| node(&mut all_drained, id).draining = true);
    assert!(!is_quiet(&replica_cnt(3, -1).balance(seconds(0), &all_drained)));
    node(&mut all_drained, 4).full = true;
    assert!(is_quiet(&replica_cnt(3, -1).balance(seconds(0), &all_drained)));
}

#[test]
fn the_successor_of_a_draining_voter_is_copied_only_to_a_node_with_disk_space() {
    let next = |count, learners: &[u64]| {
        let mut landscape = range(count, &[1, 2, 3], learners);
        node(&mut landscape, 3).draining = true;
        node(&mut landscape, 4).full = true;
        replica_cnt(3, 0).balance(seconds(0), &landscape)
    };
    assert!(is_quiet(&next(4, &[])) && is_quiet(&next(4, &[4])));
    assert_eq!(next(5, &[4]), Decision::Now(Command::AddLearner { range: RANGE, config: 5, node: NodeId(5) }));
    assert_eq!(next(5, &[4, 5]), change(&[1, 2, 5]));
}

#[test]
fn nodes_that_are_stopped_one_after_the_other_stay_voters() {
    let mut three = range(3, &[1, 2, 3], &[]);
    for pause in [1, 31, 3600] {
        node(&mut three, 2).draining = true;
        node(&mut three, 3).liveness = Liveness::Left(seconds(pause));
        assert!(is_quiet(&replica_cnt(3, -1).balance(seconds(0), &three)), "{pause} s between the stops");
    }
    let mut five = range(5, &[1, 2, 3, 4, 5], &[]);
    for id in [4, 5] {
        node(&mut five, id).liveness = Liveness::Left(10 * MINUTE);
    }
    assert!(is_quiet(&replica_cnt(5, -1).balance(seconds(0), &five)));
    // An operator evicts one of the two stopped nodes, and the other one still keeps its vote.
    node(&mut five, 4).liveness = Liveness::Removed(10 * MINUTE);
    assert!(is_quiet(&replica_cnt(5, -1).balance(seconds(0), &five)));
    node(&mut five, 5).liveness = Liveness::Removed(10 * MINUTE);
    assert_eq!(replica_cnt(5, -1).balance(seconds(0), &five), change(&[1, 2, 3]));
}

#[test]
fn a_node_that_was_stopped_gives_up_its_vote_to_a_live_one_or_to_a_smaller_count() {
    let mut stopped = range(4, &[1, 2, 3], &[4]);
    node(&mut stopped, 3).liveness = Liveness::Left(seconds(29));
    assert!(is_quiet(&replica_cnt(3, -1).balance(seconds(0), &stopped)));
    node(&mut stopped, 3).liveness = Liveness::Left(seconds(30));
    assert_eq!(replica_cnt(3, -1).balance(seconds(0), &stopped), change(&[1, 2, 4]));
    let mut three = range(3, &[1, 2, 3], &[]);
    node(&mut three, 3).liveness = Liveness::Left(MINUTE);
    assert_eq!(replica_cnt(1, -1).balance(seconds(0), &report(three, "votersPerRange", 1, 1..4)), change(&[1]));
}

#[test]
fn a_number_is_lowered_only_when_most_nodes_want_it() {
    let old_setting = |reported: &[(u64, i32)]| {
        let three = range(3, &[1, 2, 3], &[]);
        reported.iter().fold(three, |landscape, (id, voters)| report(landscape, "votersPerRange", *voters, [*id]))
    };
    let leader_wants_one = |landscape: &Landscape| replica_cnt(1, -1).balance(seconds(0), landscape);
    assert!(is_quiet(&leader_wants_one(&old_setting(&[(2, 3), (3, 3)]))));
    assert!(is_quiet(&leader_wants_one(&old_setting(&[]))), "nodes of earlier releases don't agree to a lower number");
    assert_eq!(leader_wants_one(&old_setting(&[(2, 3), (3, 1)])), change(&[1]));
    assert_eq!(leader_wants_one(&old_setting(&[(3, 1)])), change(&[1]));
    let two = report(range(2, &[1, 2], &[]), "votersPerRange", 3, [2]);
    assert!(is_quiet(&leader_wants_one(&two)), "one of two nodes is no majority");

    let learners = |value, by| report(range(4, &[1, 2, 3], &[4]), "learnersPerRange", value, by);
    assert!(is_quiet(&replica_cnt(3, 0).balance(seconds(0), &learners(-1, 2..5))));
    assert!(!is_quiet(&replica_cnt(3, 0).balance(seconds(0), &learners(0, 2..5))));

    let mut dead = report(range(4, &[1, 2, 3], &[4]), "replaceDeadAfterSec", 300, 2..5);
    node(&mut dead, 3).liveness = Liveness::Dead(MINUTE);
    let hasty = ReplicaCntOptions { replace_dead_after_sec: 1, ..ReplicaCntOptions::default() };
    let mut hasty = ReplicaCnt::new(&hasty, &StoreSetup::default()).unwrap();
    assert!(is_quiet(&hasty.balance(seconds(0), &dead)));
}

#[test]
fn the_options_of_another_cluster_do_not_count() {
    let both = with_range(range(7, &[1, 2, 3], &[]), RangeId { lineage: 8 << 32, ..RANGE }, &[4], &[5, 6, 7]);
    let both = report(report(both, "votersPerRange", 3, 1..4), "votersPerRange", 1, 4..8);
    assert!(is_quiet(&replica_cnt(3, -1).balance(seconds(0), &both)));
}

#[test]
fn a_leader_with_an_old_smaller_number_adds_the_voters_that_most_nodes_want() {
    let landscape = report(range(3, &[1], &[2, 3]), "votersPerRange", 3, 2..4);
    assert_eq!(replica_cnt(1, -1).balance(seconds(0), &landscape), change(&[1, 2, 3]));
    assert_eq!(diagnose(&landscape, 1).problems.len(), 1);
    let single = report(range(3, &[1], &[2, 3]), "votersPerRange", 1, 2..4);
    assert_eq!(diagnose(&single, 3).problems, [], "only this node wants three voters");
}

#[test]
fn a_node_with_another_setting_is_named() {
    let landscape = report(report(nodes(3), "votersPerRange", 3, 1..3), "votersPerRange", 1, [3]);
    let (option, value, usual) = ("ReplicaCntBalancer.votersPerRange".into(), "1".into(), "3".into());
    assert_eq!(other_settings(&landscape), [OtherSetting { node: NodeId(3), option, value, usual }]);
    assert_eq!(other_settings(&report(landscape, "votersPerRange", 3, [3])), []);
}

#[test]
fn a_node_that_cannot_read_the_log_gets_no_replica() {
    let mut landscape = range(4, &[1, 2, 3], &[]);
    node(&mut landscape, 4).outdated = true;
    assert!(is_quiet(&replica_cnt(3, -1).balance(seconds(0), &landscape)));
    let told: Vec<String> = diagnose(&landscape, 3).problems.iter().map(ToString::to_string).collect();
    assert!(told.iter().any(|problem| problem.contains("upgrade it")), "{told:?}");
}

#[test]
fn learners_come_and_go_by_their_count() {
    assert!(is_quiet(&replica_cnt(3, 0).balance(seconds(0), &range(5, &[1, 2, 3], &[]))));
    let one = replica_cnt(3, 1).balance(seconds(0), &range(5, &[1, 2, 3], &[]));
    assert!(one == add(4) || one == add(5), "{one:?}");
    let remove = |decision| match decision {
        Decision::Now(Command::RemoveLearners { learners, .. }) => learners.len(),
        other => panic!("{other:?}"),
    };
    let none = report(range(5, &[1, 2, 3], &[4, 5]), "learnersPerRange", 0, 1..6);
    assert_eq!(remove(replica_cnt(3, 0).balance(seconds(0), &none)), 2);
    let mut dead = range(4, &[1, 2, 3], &[4]);
    node(&mut dead, 4).liveness = Liveness::Dead(seconds(300));
    assert_eq!(remove(replica_cnt(3, -1).balance(seconds(0), &dead)), 1);
    let mut lost = range(4, &[1, 2, 3], &[4]);
    node(&mut lost, 4).replicas.clear();
    let mut balancer = UnreachableReplicaRemoval::new(seconds(10));
    assert!(is_quiet(&balancer.balance(seconds(0), &lost)));
    assert_eq!(remove(balancer.balance(seconds(10), &lost)), 1);
}

#[test]
fn a_node_stays_without_a_replica_only_when_others_have_all_that_are_wanted() {
    let leaderless = |landscape: &Landscape| landscape.nodes.values().all(|node| node.replicas.is_empty());
    let seen_by_4 = |landscape: Landscape, learners| {
        let landscape = Landscape { me: NodeId(4), ..report(landscape, "learnersPerRange", learners, 1..=4) };
        let landscape = report(landscape, "votersPerRange", 3, 1..=4);
        assert_eq!(leader_elsewhere(&landscape, &[], 0, true).is_some(), !leaderless(&landscape));
        leader_elsewhere(&landscape, &[], 0, false).map(|leader| leader.replica)
    };
    assert_eq!(seen_by_4(range(4, &[1, 2, 3], &[]), 0), Some(on(1)));
    assert_eq!(seen_by_4(range(4, &[1, 2, 3], &[]), -1), None, "the node gets a replica without a vote");
    assert_eq!(seen_by_4(range(4, &[1, 2, 3], &[]), 1), None);
    assert_eq!(seen_by_4(range(4, &[1], &[2]), 0), None, "the range still needs a third voter");
    assert_eq!(seen_by_4(range(4, &[1, 2, 3], &[4]), 0), None, "the node has a replica");
    assert_eq!(seen_by_4(range(5, &[1, 2, 3], &[5]), 1), Some(on(1)));
    assert_eq!(seen_by_4(nodes(4), 0), None);
}

#[test]
fn a_node_uses_the_ranges_of_its_own_cluster_when_two_meet() {
    let [small, large] = [1 << 32, 2 << 32].map(|lineage| RangeId { id: 8, lineage, ..RANGE });
    let landscape = with_range(with_range(nodes(7), small, &[1, 2, 3], &[]), large, &[4, 5, 6], &[]);
    let used = |own: &[RangeId]| leader_elsewhere(&landscape, own, 8, true).map(|leader| leader.range);
    assert_eq!(used(&[RangeId { id: 0, ..large }]), Some(large));
    assert_eq!(used(&[]), Some(small));
}

/// The learner on node 2 had a vote until a moment ago. Node 5 has no replica, and node 1 and 3 have one of each range.
#[test]
fn a_learner_on_a_full_node_makes_way_for_one_on_an_empty_node() {
    let part = |id| RangeId { id, ..RANGE };
    let landscape = with_range(nodes(5), part(2), &[1, 3, 4], &[2]);
    let landscape = with_range(landscape, part(3), &[2, 1, 3], &[]);
    let landscape = report(landscape, "learnersPerRange", -1, 1..6);
    let mut balancer = replica_cnt(3, -1);
    balancer.balance(seconds(0), &landscape);
    let decision = balancer.balance(seconds(60), &landscape);
    let Decision::Now(Command::RemoveLearners { learners, .. }) = &decision else { panic!("{decision:?}") };
    assert_eq!(*learners, BTreeSet::from([on(2)]));
}

#[test]
fn a_replica_from_before_a_recovery_is_replaced_although_no_learner_is_wanted() {
    let recovered = RangeId { epoch: 1, ..RANGE };
    let mut returned = with_range(with_range(nodes(4), recovered, &[1, 2, 3], &[]), RANGE, &[4], &[]);
    node(&mut returned, 4).replicas[0].role = Role::Follower;
    let add = Decision::Now(Command::AddLearner { range: recovered, config: 5, node: NodeId(4) });
    assert_eq!(replica_cnt(3, 0).balance(seconds(0), &returned), add);
    let replaced = report(with_range(nodes(4), recovered, &[1, 2, 3], &[4]), "learnersPerRange", 0, 1..5);
    let decision = replica_cnt(3, 0).balance(seconds(0), &replaced);
    assert!(matches!(decision, Decision::Now(Command::RemoveLearners { .. })), "{decision:?}");
}

#[test]
fn a_node_that_refuses_is_left_alone_for_a_while() {
    let mut balancer = replica_cnt(3, -1);
    let landscape = range(4, &[1, 2], &[]);
    let Decision::Now(command) = balancer.balance(seconds(0), &landscape) else { panic!() };
    balancer.settled(seconds(0), &command, Err("no space left"));
    let Decision::Now(second) = balancer.balance(seconds(0), &landscape) else { panic!() };
    assert_ne!(command, second);
    balancer.settled(seconds(0), &second, Err("no space left"));
    assert_eq!(balancer.balance(seconds(0), &landscape), Decision::WakeAfter(Duration::from_millis(500)));
    assert_eq!(balancer.balance(seconds(1), &landscape), Decision::Now(command));
}

#[test]
fn another_lineage_is_reported_with_its_live_followers() {
    let mut landscape = with_range(range(5, &[1], &[]), RangeId { lineage: 3, ..RANGE }, &[2, 3, 4], &[5]);
    node(&mut landscape, 4).liveness = Liveness::Dead(Duration::ZERO);
    assert_eq!(other_lineage(&landscape).unwrap().followers, [(on(3), NodeId(3)), (on(5), NodeId(5))]);
}

#[test]
fn each_of_two_lineages_sees_the_other_one_and_no_balancer_touches_it() {
    let small = RangeId { lineage: 3, ..RANGE };
    let landscape = with_range(range(2, &[1], &[]), small, &[2], &[]);
    let winner = Landscape { me: NodeId(2), ..landscape.clone() };
    let other =
        |mine, range, node| Some(OtherLineage { mine, range, leader: (on(node), NodeId(node)), followers: Vec::new() });
    assert_eq!(other_lineage(&landscape), other(RANGE, small, 2));
    assert_eq!(other_lineage(&winner), other(small, RANGE, 1));
    assert_eq!(other_lineage(&range(2, &[1, 2], &[])), None);
    let mut without_leader = landscape.clone();
    node(&mut without_leader, 2).replicas[0].role = Role::Follower;
    assert_eq!(other_lineage(&without_leader), None);
    assert!(sees_other_lineage(&without_leader) && !sees_other_lineage(&range(2, &[1, 2], &[])));
    node(&mut without_leader, 2).liveness = Liveness::Dead(Duration::ZERO);
    assert!(!sees_other_lineage(&without_leader));
    for landscape in [&landscape, &winner] {
        assert_eq!(RedundantRangeRemoval::default().balance(seconds(9), landscape), Decision::Idle);
    }
    assert!(
        is_quiet(&replica_cnt(3, -1).balance(seconds(9), &landscape)),
        "a range whose data may be replaced by that of another cluster gets no new replicas"
    );
    assert!(
        is_quiet(&replica_cnt(3, -1).balance(seconds(9), &winner)),
        "a range does not replace replicas of another cluster, even if its data is preferred"
    );
}

fn leads(id: u64) -> RangeId {
    RangeId { id, ..RANGE }
}

#[test]
fn leaders_are_spread_one_at_a_time_and_rest() {
    let three = (0..3).fold(nodes(3), |landscape, id| with_range(landscape, leads(id), &[1, 2, 3], &[]));
    let mut balancer = RangeLeader::default();
    let first = Decision::Now(Command::TransferLeader { range: leads(0), to: on(2) });
    assert_eq!(balancer.balance(2 * MINUTE, &three), first);
    let mut other = RangeLeader::default();
    assert!(is_quiet(&other.balance(2 * MINUTE, &Landscape { me: NodeId(2), ..three })));
    let two = (0..2).fold(nodes(3), |landscape, id| with_range(landscape, leads(id), &[1, 2, 3], &[]));
    let moved = with_range(with_range(nodes(3), leads(0), &[2, 1, 3], &[]), leads(1), &[2, 1, 3], &[]);
    let mut balancer = RangeLeader::default();
    balancer.balance(2 * MINUTE, &Landscape { me: NodeId(2), ..two });
    let moved = Landscape { me: NodeId(2), ..moved };
    assert_eq!(balancer.balance(3 * MINUTE, &moved), Decision::WakeAfter(MINUTE), "the leaders have just moved");
    assert!(!is_quiet(&balancer.balance(4 * MINUTE, &moved)));
}

#[test]
fn the_leaders_of_several_stores_are_spread() {
    let decide = |others: &[(u64, usize)]| {
        let other_leaders = others.iter().map(|(node, count)| (NodeId(*node), *count)).collect();
        let landscape = Landscape { other_leaders, ..range(3, &[1, 2, 3], &[]) };
        RangeLeader::default().balance(2 * MINUTE, &landscape)
    };
    let to = |node| Decision::Now(Command::TransferLeader { range: RANGE, to: on(node) });
    assert_eq!(decide(&[(2, 1)]), Decision::Idle);
    assert_eq!(decide(&[(1, 1)]), to(2));
    assert_eq!(decide(&[(1, 1), (2, 1)]), to(3));
    assert_eq!(decide(&[(1, 1), (2, 1), (3, 1)]), Decision::Idle);
}

#[test]
fn a_draining_node_hands_over_at_once_to_one_that_stays() {
    let mut landscape = range(3, &[1, 2, 3], &[]);
    node(&mut landscape, 1).draining = true;
    node(&mut landscape, 2).draining = true;
    let mut balancer = RangeLeader::default();
    let to_three = Decision::Now(Command::TransferLeader { range: RANGE, to: on(3) });
    assert_eq!(balancer.balance(seconds(0), &landscape), to_three);
    leader(&mut landscape).matched.insert(on(3), 1);
    assert!(is_quiet(&balancer.balance(seconds(0), &landscape)), "the other voter lags behind");
}

#[test]
fn no_leader_moves_to_a_full_disk_unless_its_node_is_drained_and_no_other_is_left() {
    let decide = |draining: bool, full: &[u64]| {
        let other_leaders = [(NodeId(1), 3), (NodeId(3), 1)].into();
        let mut landscape = Landscape { other_leaders, ..range(3, &[1, 2, 3], &[]) };
        node(&mut landscape, 1).draining = draining;
        full.iter().for_each(|id| node(&mut landscape, *id).full = true);
        RangeLeader::default().balance(2 * MINUTE, &landscape)
    };
    let to = |node| Decision::Now(Command::TransferLeader { range: RANGE, to: on(node) });
    for draining in [false, true] {
        assert_eq!(decide(draining, &[]), to(2));
        assert_eq!(decide(draining, &[2]), to(3));
    }
    assert_eq!(decide(false, &[2, 3]), Decision::Idle);
    assert_eq!(decide(true, &[2, 3]), to(2));
}

#[test]
fn a_draining_node_that_gets_leadership_back_tries_another_voter() {
    let mut landscape = range(3, &[1, 2, 3], &[]);
    let mut balancer = RangeLeader::default();
    let mut hand_over = |landscape: &Landscape| match balancer.balance(seconds(0), landscape) {
        Decision::Now(command @ Command::TransferLeader { to, .. }) => {
            balancer.settled(seconds(0), &command, Ok(()));
            Some(to)
        }
        _ => None,
    };
    node(&mut landscape, 1).draining = true;
    assert_eq!([(); 3].map(|()| hand_over(&landscape)), [2, 3, 2].map(|node| Some(on(node))));
    node(&mut landscape, 1).draining = false;
    assert_eq!(hand_over(&landscape), None);
    node(&mut landscape, 1).draining = true;
    assert_eq!(hand_over(&landscape), Some(on(2)), "the next drain starts over");
}

/// A balancer that always wants to create the same range.
struct Stubborn(&'static str, u64);

impl Balancer for Stubborn {
    fn name(&self) -> &'static str {
        self.0
    }

    fn balance(&mut self, _: Duration, _: &Landscape) -> Decision {
        Decision::Now(Command::Bootstrap { id: self.1 })
    }

    fn why(&self) -> &str {
        "because"
    }
}

#[test]
fn a_balancer_names_the_refusal_of_its_command_until_that_is_carried_out() {
    let mut controller = Controller::new(vec![Box::new(Stubborn("a", 1))]);
    controller.next(seconds(0), &nodes(1));
    controller.settled(seconds(0), Err("node 2 runs an older release".into()));
    controller.next(seconds(0), &nodes(1));
    assert_eq!(controller.whys().collect::<Vec<_>>(), [("a", "because; refused: node 2 runs an older release")]);
    controller.next(seconds(1), &nodes(1));
    controller.settled(seconds(1), Ok(()));
    assert_eq!(controller.whys().collect::<Vec<_>>(), [("a", "because")]);
}

#[test]
fn the_first_that_wants_something_gets_it_and_a_refusal_lets_others_try() {
    let mut controller = Controller::new(vec![Box::new(Stubborn("a", 1)), Box::new(Stubborn("b", 2))]);
    let command = |id| Decision::Now(Command::Bootstrap { id });
    assert_eq!(controller.next(seconds(0), &nodes(1)), (command(1), Some("a")));
    assert_eq!(controller.next(seconds(0), &nodes(1)), (Decision::Idle, None), "only one command may be in progress");
    controller.settled(seconds(0), Err("no".into()));
    assert_eq!(controller.next(seconds(0), &nodes(1)), (command(2), Some("b")));
    controller.settled(seconds(0), Ok(()));
    let (waits, by) = controller.next(seconds(0), &nodes(1));
    assert_eq!((waits, by), (Decision::WakeAfter(Duration::from_millis(500)), Some("a")));
    assert_eq!(controller.next(seconds(1), &nodes(1)), (command(1), Some("a")));
    controller.settled(seconds(1), Err("no".into()));
    assert_eq!(controller.next(seconds(1), &nodes(1)), (command(2), Some("b")), "a command can be repeated later");

    let lineage: Vec<_> = controller.decisions().map(|record| (&*record.balancer, record.outcome.clone())).collect();
    assert_eq!(lineage[0], ("a", Outcome::Refused(seconds(0), "no".into())));
    assert_eq!(lineage[1], ("b", Outcome::Done(seconds(0))));
    assert_eq!(lineage[3], ("b", Outcome::UnderWay));
    assert!(controller.decisions().all(|record| record.why == "because"));
    for _ in 0..500 {
        controller.settled(seconds(1), Ok(()));
        controller.next(seconds(1000), &nodes(1));
    }
    assert_eq!(controller.decisions().count(), 64);
}

#[test]
fn a_command_gets_its_outcome_although_the_options_change_meanwhile() {
    let mut controller = Controller::new(vec![Box::new(Stubborn("a", 1)), Box::new(Stubborn("b", 2))]);
    controller.next(seconds(0), &nodes(1));
    controller.replace(Controller::new(vec![Box::new(Stubborn("b", 2))]));
    assert_eq!(controller.next(seconds(0), &nodes(1)), (Decision::Idle, None), "the command is still in progress");
    controller.settled(seconds(1), Ok(()));
    let outcomes: Vec<_> = controller.decisions().map(|record| record.outcome.clone()).collect();
    assert_eq!(outcomes, [Outcome::Done(seconds(1))]);
}

/// A balancer that always wants node 2 to lead.
struct Partisan;

impl Balancer for Partisan {
    fn name(&self) -> &'static str {
        "Partisan"
    }

    fn balance(&mut self, _: Duration, landscape: &Landscape) -> Decision {
        match landscape.nodes[&NodeId(1)].replicas[0].role {
            Role::Leader => Decision::Now(Command::TransferLeader { range: RANGE, to: on(2) }),
            _ => Decision::Idle,
        }
    }
}

/// Node 2 gives the leadership back each time. Between two leaders, nodes know of no leader for a moment.
#[test]
fn two_nodes_that_disagree_about_the_leader_move_it_less_and_less_often() {
    let mut controller = Controller::new(vec![Box::new(Partisan)]);
    let (here, there) = (range(3, &[1, 2, 3], &[]), range(3, &[2, 1, 3], &[]));
    let mut nowhere = there.clone();
    node(&mut nowhere, 2).replicas[0].role = Role::Candidate;
    let (mut now, mut moves) = (Duration::ZERO, Vec::new());
    while now < 10 * MINUTE {
        if let (Decision::Now(_), _) = controller.next(now, &here) {
            let refused = moves.len() % 3 == 2;
            controller.settled(now, if refused { Err("it has no leader now".into()) } else { Ok(()) });
            moves.push(now.as_secs());
            for landscape in [&nowhere, &there, &nowhere] {
                now += Duration::from_millis(100);
                controller.next(now, landscape);
            }
        }
        now += Duration::from_millis(200);
    }
    let waits: Vec<u64> = moves.windows(2).map(|two| two[1] - two[0]).collect();
    assert!(moves.len() < 9 && waits.is_sorted() && waits.last() >= Some(&120), "moved after {moves:?} s");
}

/// With `ackPolicy: insync`, a voter that delays acknowledgements becomes a learner, without any balancer.
#[test]
fn a_voter_that_is_late_once_an_hour_gets_its_vote_back_at_once() {
    let mut controller = Controller::new(vec![Box::new(replica_cnt(3, -1))]);
    let mut now = Duration::ZERO;
    for hour in 0..20 {
        for _ in 0..60 {
            now += MINUTE;
            assert!(is_quiet(&controller.next(now, &range(3, &[1, 2, 3], &[])).0));
        }
        let (decision, _) = controller.next(now, &range(3, &[1, 2], &[3]));
        assert_eq!(decision, change(&[1, 2, 3]), "after {hour} hours");
        controller.settled(now, Ok(()));
    }
}

#[test]
fn a_command_that_could_cost_data_is_refused_whoever_gives_it() {
    let config = 5;
    let voters = |of: &[u64]| -> BTreeSet<ReplicaId> { of.iter().map(|node| on(*node)).collect() };
    let change = |of: &[u64]| Command::ChangeVoters { range: RANGE, config, voters: voters(of) };
    let mut landscape = range(4, &[1, 2, 3], &[4]);
    for allowed in [change(&[1, 2, 4]), change(&[1]), Command::TransferLeader { range: RANGE, to: on(2) }] {
        assert_eq!(objection(&landscape, &allowed), None, "{allowed}");
    }
    node(&mut landscape, 3).liveness = Liveness::Dead(seconds(5));
    let survey = Survey {
        range: RANGE,
        config,
        members: vec![
            Member { replica: on(1), node: NodeId(1), votes: true, answer: Answer::Unreachable },
            Member { replica: on(2), node: NodeId(2), votes: true, answer: Answer::Unreachable },
            Member { replica: on(3), node: NodeId(3), votes: true, answer: Answer::Unreachable },
        ],
        best: Some(on(1)),
        refusal: None,
        complete: false,
        lost_at_most: None,
        lost_probably: None,
    };
    let recover = |survivor| {
        let (unreachable_are_lost, complete_only, known) = (true, false, BTreeMap::new());
        Command::Recover(Recovery { range: RANGE, config, survivor, unreachable_are_lost, complete_only, known })
    };
    for (refused, why) in [
        (
            Command::ChangeVoters { range: RANGE, config: 4, voters: voters(&[1, 2]) },
            "but the list from log entry 5 is in force",
        ),
        (change(&[2, 4]), "the leader must stay"),
        (change(&[1, 3]), "no majority"),
        (change(&[1, 9]), "no member"),
        (Command::AddLearner { range: RANGE, config, node: NodeId(3) }, "has a member already"),
        (Command::AddLearner { range: RANGE, config, node: NodeId(9) }, "is not alive"),
        (Command::RemoveLearners { range: RANGE, config, learners: voters(&[1]) }, "is no learner"),
        (Command::TransferLeader { range: RANGE, to: on(3) }, "does not work"),
        (Command::TransferLeader { range: RANGE, to: on(4) }, "is no voter"),
        (Command::TransferLeader { range: leads(7), to: on(2) }, "does not lead"),
        (Command::Bootstrap { id: 0 }, "exists"),
        (recover(on(1)), "has a majority"),
    ] {
        let objection = objection(&landscape, &refused).unwrap_or_default();
        assert!(objection.contains(why), "{refused}: {objection:?}");
    }
    landscape.surveys.push(survey);
    let objection = |landscape: &Landscape, survivor| objection(landscape, &recover(survivor)).unwrap_or_default();
    assert!(objection(&landscape, on(1)).contains("node 0000000000000002 is not declared dead yet"));
    node(&mut landscape, 2).liveness = Liveness::Left(seconds(5));
    assert!(objection(&landscape, on(1)).contains("was shut down normally"));
    node(&mut landscape, 2).liveness = Liveness::Dead(seconds(5));
    assert!(objection(&landscape, on(2)).contains("has a longer Raft log"));
    assert_eq!(objection(&landscape, on(1)), "");
}

#[test]
fn names_are_ours_or_bifromqs_and_options_are_typed() {
    let registry = Registry::standard();
    let build = |list: &[BalancerSpec]| {
        registry
            .build(list, &StoreSetup::default())
            .map(|built| built.whys().map(|(name, _)| name.to_owned()).collect::<Vec<_>>())
    };
    let always = ["RedundantRangeRemovalBalancer", "RangeBootstrapBalancer", "UnreachableReplicaRemovalBalancer"];
    assert_eq!(build(&[]).unwrap(), always);
    assert_eq!(
        build(&registry.defaults()).unwrap(),
        [&always[..1], &["RangeSplitBalancer"], &always[1..], &["ReplicaCntBalancer", "RangeLeaderBalancer"]].concat()
    );
    let class = BalancerSpec {
        name: "org.apache.bifromq.dist.worker.balance.ReplicaCntBalancerFactory".into(),
        options: json!({ "votersPerRange": 5, "learnersPerRange": -1 }),
    };
    assert_eq!(build(std::slice::from_ref(&class)).unwrap(), [&always[..], &["ReplicaCntBalancer"]].concat());
    assert_eq!(
        build(&[class.clone(), BalancerSpec::named(ReplicaCnt::NAME)]).unwrap_err(),
        BalancerError::Twice { name: ReplicaCnt::NAME }
    );
    let wrong = BalancerSpec { options: json!({ "voters": 5 }), ..class };
    assert!(build(&[wrong]).unwrap_err().to_string().contains("unknown field `voters`"));
    let unknown = build(&[BalancerSpec::named("NoSuchBalancer")]).unwrap_err().to_string();
    assert!(unknown.contains("RangeLeaderBalancer"), "{unknown}");
    let recovery = "com.baidu.bifromq.dist.worker.balance.RecoveryBalancerFactory";
    assert_eq!(build(&[BalancerSpec::named(recovery)]).unwrap(), [&always[..], &["RecoveryBalancer"]].concat());
    let split = BalancerSpec {
        name: "org.apache.bifromq.basekv.balance.impl.RangeSplitBalancerFactory".into(),
        options: json!({ "maxRangesPerStore": 30 }),
    };
    assert!(build(&[split]).is_ok(), "options of BifroMQ are ignored");
    let one = Registry::new().register::<ReplicaCnt>();
    assert_eq!(one.names().collect::<Vec<_>>(), ["ReplicaCntBalancer"]);
}

#[test]
fn a_healthy_range_has_no_problems_and_a_tolerance() {
    for (voters, tolerates) in [(&[1_u64][..], 0), (&[1, 2], 0), (&[1, 2, 3], 1), (&[1, 2, 3, 4, 5], 2)] {
        let count = voters.len() as u64;
        let diagnosis = diagnose(&range(count, voters, &[]), 5);
        assert_eq!((diagnosis.problems, diagnosis.tolerates), (vec![], tolerates), "{voters:?}");
    }
    assert_eq!(
        diagnose(&nodes(3), 3).problems[0].to_string(),
        "the store has no range yet: node 0000000000000001 will create it"
    );
}

#[test]
fn a_voter_with_a_full_disk_cannot_replace_a_failed_one() {
    for (voters, tolerates) in [(&[1_u64, 2, 3][..], 0), (&[1, 2, 3, 4, 5], 1)] {
        let mut landscape = range(voters.len() as u64, voters, &[]);
        node(&mut landscape, 3).full = true;
        assert_eq!(diagnose(&landscape, 5).tolerates, tolerates, "{voters:?}");
    }
}

#[test]
fn what_is_wrong_is_told_with_its_cause() {
    let mut one_dead = range(3, &[1, 2, 3], &[]);
    node(&mut one_dead, 3).liveness = Liveness::Dead(seconds(42));
    let diagnosis = diagnose(&one_dead, 3);
    assert_eq!(diagnosis.tolerates, 0);
    assert_eq!(diagnosis.problems.len(), 1);
    let text = diagnosis.problems[0].to_string();
    assert!(text.contains("2 of 3 voters are in sync") && text.contains("declared dead"), "{text}");

    let mut waits = one_dead.clone();
    node(&mut waits, 1).replicas[0].role = Role::Follower;
    node(&mut waits, 1).replicas[0].fault = Some("the range waits for node 3".into());
    let text = diagnose(&waits, 3).problems[0].to_string();
    assert!(text.contains("unavailable") && text.contains("Reason: the range waits for"), "{text}");

    node(&mut one_dead, 2).known = false;
    node(&mut one_dead, 1).replicas[0].role = Role::Candidate;
    let diagnosis = diagnose(&one_dead, 3);
    assert!(matches!(diagnosis.problems[0].kind, ProblemKind::NoMajority { live: 1, needed: 2, .. }), "{diagnosis:?}");
    assert!(diagnosis.problems[0].to_string().contains("has not reported its replicas"));
    assert_eq!(diagnosis.ranges[0].leader, None);
    let way_out = |landscape: &Landscape| {
        let problem = diagnose(landscape, 3).problems.remove(0);
        problem.to_do().join(". ")
    };
    let mut lost = one_dead.clone();
    assert_eq!(way_out(&lost), "The range works again as soon as they answer");
    node(&mut lost, 2).known = true;
    node(&mut lost, 2).address = Some("10.0.0.2:8899".parse().unwrap());
    node(&mut lost, 2).liveness = Liveness::Left(seconds(5));
    let start = "Start node 0000000000000002 (10.0.0.2:8899)";
    let recover = "run `hermod recover --dry-run`, which shows what may be lost, and then `hermod recover`";
    assert!(way_out(&lost).starts_with(&format!("{start}. If it won't return, {recover}")), "{}", way_out(&lost));
    node(&mut lost, 2).liveness = Liveness::Dead(seconds(5));
    let start =
        "Start one of these nodes: 0000000000000002 (10.0.0.2:8899), 0000000000000003. If their data is lost, nodes";
    assert!(way_out(&lost).starts_with(start) && way_out(&lost).contains(recover), "{}", way_out(&lost));
    for id in [2, 3] {
        node(&mut lost, id).liveness = Liveness::Removed(seconds(5));
    }
    assert!(way_out(&lost).starts_with(&format!("The majority of the voters is lost for good: {recover}")));

    let mut lagging = range(4, &[1, 2, 3], &[4]);
    leader(&mut lagging).matched.insert(on(4), 100);
    leader(&mut lagging).matched.insert(on(2), 500);
    node(&mut lagging, 3).replicas[0].role = Role::Stopped;
    node(&mut lagging, 3).replicas[0].fault = Some("the disk is full".into());
    let texts: Vec<String> = diagnose(&lagging, 3).problems.iter().map(ToString::to_string).collect();
    assert_eq!(texts.len(), 3, "{texts:#?}");
    assert!(texts[0].contains("has stopped: the disk is full"));
    assert!(texts[1].contains("1 of 3 voters are in sync") && texts[1].contains("500 log entries behind"));
    assert!(texts[2].contains("the learner on node 0000000000000004 is 900 log entries behind"));

    // A new leader does not know yet that the others have nearly everything.
    let mut new = range(3, &[1, 2, 3], &[]);
    leader(&mut new).matched = [(on(2), 0), (on(3), 0)].into();
    node(&mut new, 2).replicas[0].last.1 -= 1;
    node(&mut new, 3).replicas.clear();
    node(&mut new, 3).liveness = Liveness::Dead(seconds(700));
    assert_eq!(diagnose(&new, 3).ranges[0].lag, [(on(2), 1)].into());

    let few = diagnose(&range(3, &[1], &[2, 3]), 3);
    assert!(matches!(few.problems[0].kind, ProblemKind::TooFewVoters { voters: 1, wanted: 3 }));
    let two = diagnose(&with_range(range(2, &[1], &[]), RangeId { lineage: 3, ..RANGE }, &[2], &[]), 1);
    assert!(two.problems.iter().any(|problem| matches!(problem.kind, ProblemKind::TwoLineages { .. })), "{two:?}");
}

#[test]
fn no_range_is_missing_because_a_dead_cluster_has_only_some_of_its_eight() {
    let mut both = with_range(range(2, &[1], &[]), RangeId { id: 9, lineage: 3 << 32, ..RANGE }, &[2], &[]);
    node(&mut both, 2).liveness = Liveness::Dead(seconds(700));
    assert_eq!(diagnose(&both, 1).problems, []);
}

#[test]
fn another_cluster_is_no_problem_once_its_nodes_are_evicted() {
    let mut both = with_range(range(2, &[1], &[]), RangeId { lineage: 3, ..RANGE }, &[2], &[]);
    node(&mut both, 2).liveness = Liveness::Dead(seconds(700));
    let found = diagnose(&both, 1);
    let is_reported = matches!(found.problems[..], [ref only] if matches!(only.kind, ProblemKind::TwoLineages { .. }));
    assert!(is_reported, "it may have the data that operators miss: {found:?}");
    assert_eq!(found.ranges.iter().map(|it| it.range).collect::<Vec<_>>(), [RANGE], "this cluster is available");
    node(&mut both, 2).liveness = Liveness::Removed(seconds(700));
    assert_eq!(diagnose(&both, 1).problems, []);
}

#[test]
fn a_range_that_no_known_node_has_is_named() {
    let mut landscape = eight_ranges();
    landscape.nodes.values_mut().for_each(|node| node.replicas.retain(|replica| replica.range.id != 11));
    let problems = diagnose(&landscape, 3).problems;
    assert_eq!(problems.len(), 1, "{problems:?}");
    assert!(problems[0].to_string().starts_with("range 11 is unavailable"), "{}", problems[0]);
    assert_eq!(diagnose(&eight_ranges(), 3).problems, []);
}

/// Dead nodes still report their replicas from before the recovery.
#[test]
fn a_recovered_range_is_divided_although_a_lost_node_has_the_smallest_id() {
    let recovered = RangeId { epoch: 1, ..RANGE };
    let mut grown = with_range(range(5, &[1], &[]), recovered, &[2, 3, 4], &[5]);
    node(&mut grown, 1).liveness = Liveness::Dead(MINUTE);
    let create = Command::CreateRanges { ids: (8..16).collect() };
    assert_eq!(objection(&Landscape { me: NodeId(2), ..grown.clone() }, &create), None);
    assert!(objection(&Landscape { me: NodeId(3), ..grown }, &create).is_some());
    let two_clusters = with_range(range(4, &[1, 2, 3], &[]), RangeId { lineage: 3, ..RANGE }, &[4], &[]);
    assert!(objection(&two_clusters, &create).is_some(), "the other cluster may replace the data of this one");
}

#[test]
fn a_range_in_a_joint_change_is_reported_as_changing() {
    let mut joint = range(3, &[1, 2, 3], &[]);
    assert!(!diagnose(&joint, 3).is_changing(RANGE));
    leader(&mut joint).changing = true;
    assert!(diagnose(&joint, 3).is_changing(RANGE));
}
