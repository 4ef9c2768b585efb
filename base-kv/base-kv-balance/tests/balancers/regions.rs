//! Tests the decisions of the balancers in a cluster with an active region.

use crate::policies::{RANGE, add, change, is_quiet, leader, node, on, range, replica_cnt, seconds};
use base_kv_api::balance::{Balancer, Command, Decision, Landscape, Liveness, REGION, RegionState};
use base_kv_balance::{RangeLeader, RangeSplit, diagnose};
use base_types::NodeId;

/// Puts the nodes 1 to 3 into the region `east`, and all others into `west`.
fn with_active(mut landscape: Landscape, active: &str) -> Landscape {
    for (id, node) in &mut landscape.nodes {
        node.labels.insert(REGION.to_owned(), if id.0 <= 3 { "east" } else { "west" }.to_owned());
    }
    landscape.set_active_region(active);
    landscape
}

fn decide(landscape: &Landscape, learners: i32) -> Decision {
    replica_cnt(3, learners).balance(seconds(0), landscape)
}

#[test]
fn a_standby_region_gets_two_learners_and_no_vote() {
    assert_eq!(decide(&with_active(range(4, &[1, 2, 3], &[]), "east"), 0), add(4));
    assert_eq!(decide(&with_active(range(5, &[1, 2, 3], &[5]), "east"), 0), add(4));
    assert!(is_quiet(&decide(&with_active(range(6, &[1, 2, 3], &[4, 5]), "east"), 0)));
    assert_eq!(decide(&with_active(range(6, &[1, 2, 3], &[4, 5]), "east"), -1), add(6));

    let mut one_is_lost = with_active(range(5, &[1, 2, 3], &[4, 5]), "east");
    node(&mut one_is_lost, 3).liveness = Liveness::Dead(seconds(3600));
    assert!(is_quiet(&decide(&one_is_lost, -1)));
}

#[test]
fn a_learner_of_a_standby_region_stays_while_it_is_away_until_it_is_replaced_or_evicted() {
    let away = |nodes, learners: &[u64], liveness| {
        let mut landscape = with_active(range(nodes, &[1, 2, 3], learners), "east");
        node(&mut landscape, 4).liveness = liveness;
        decide(&landscape, 0)
    };
    let (day, learners) = (seconds(86_400), [on(4)].into());
    let removal = Decision::Now(Command::RemoveLearners { range: RANGE, config: 5, learners });
    assert!(is_quiet(&away(5, &[4, 5], Liveness::Dead(day))));
    assert_eq!(away(6, &[4, 5], Liveness::Dead(day)), add(6));
    assert_eq!(away(6, &[4, 5, 6], Liveness::Dead(day)), removal);
    assert_eq!(away(5, &[4, 5], Liveness::Removed(day)), removal);
}

#[test]
fn a_switch_moves_the_replicas_then_the_votes_and_then_the_leader() {
    let step = |voters: &[u64], learners: &[u64]| {
        decide(&Landscape { me: NodeId(voters[0]), ..with_active(range(6, voters, learners), "west") }, 0)
    };
    assert_eq!(step(&[1, 2, 3], &[4, 5]), add(6));
    assert_eq!(step(&[1, 2, 3], &[4, 5, 6]), change(&[1, 4, 5, 6]));
    assert_eq!(step(&[1, 4, 5, 6], &[2, 3]), Decision::Now(Command::TransferLeader { range: RANGE, to: on(4) }));
    assert_eq!(step(&[4, 1, 5, 6], &[2, 3]), change(&[4, 5, 6]));
    assert!(is_quiet(&step(&[4, 5, 6], &[2, 3])));

    let mut empty = with_active(range(6, &[1, 2, 3], &[4, 5, 6]), "west");
    leader(&mut empty).matched.insert(on(6), 0);
    assert!(is_quiet(&decide(&empty, 0)));
    let mut one_is_full = with_active(range(6, &[1, 4, 5, 6], &[2, 3]), "west");
    node(&mut one_is_full, 4).full = true;
    assert_eq!(decide(&one_is_full, 0), Decision::Now(Command::TransferLeader { range: RANGE, to: on(5) }));
    // A single new voter can't do without the old ones if the leader fails.
    assert_eq!(decide(&with_active(range(4, &[1, 2, 3], &[4]), "west"), 0), change(&[1, 2, 3, 4]));
}

#[test]
fn a_switch_does_not_wait_for_a_minority_of_full_disks() {
    let with_full = |full: &[u64], matched| {
        let mut landscape = with_active(range(6, &[1, 2, 3], &[4, 5, 6]), "west");
        for id in full {
            node(&mut landscape, *id).full = true;
            leader(&mut landscape).matched.insert(on(*id), matched);
        }
        decide(&landscape, 0)
    };
    for matched in [0, 1] {
        assert_eq!(with_full(&[6], matched), change(&[1, 2, 3, 4, 5]));
        assert!(is_quiet(&with_full(&[5, 6], matched)));
    }
    assert_eq!(with_full(&[6], 1000), change(&[1, 4, 5, 6]));
}

#[test]
fn standby_nodes_neither_divide_the_sessions_nor_count_as_missing_voters() {
    let landscape = with_active(range(5, &[1, 2, 3], &[4, 5]), "east");
    let mut split = RangeSplit::new((8..16).collect(), 4);
    assert!([0, 60].iter().all(|at| is_quiet(&split.balance(seconds(*at), &landscape))));
    assert_eq!(diagnose(&with_active(range(5, &[4, 5], &[1, 2, 3]), "west"), 3).problems, []);
}

#[test]
fn a_minority_that_spreads_voters_does_not_end_the_standby() {
    let west = |spreading: u64, dead: u64| {
        let mut landscape = range(6, &[1, 2, 3], &[4, 5, 6]);
        for id in 1..=6 {
            let label = if id <= spreading { REGION } else { "" };
            node(&mut landscape, id)
                .settings
                .insert("ReplicaCntBalancer.spreadVotersOver".to_owned(), label.to_owned());
        }
        node(&mut landscape, dead).liveness = Liveness::Dead(seconds(1));
        with_active(landscape, "east").nodes[&NodeId(5)].region
    };
    for dead in [2, 6] {
        assert_eq!([west(1, dead), west(2, dead)], [RegionState::Standby; 2]);
        assert_eq!([west(3, dead), west(4, dead)], [RegionState::Voting; 2]);
    }
}

#[test]
fn voters_that_are_spread_over_the_regions_stay_and_the_leader_goes_to_the_active_one() {
    let mut landscape = range(4, &[1, 2, 4], &[3]);
    node(&mut landscape, 2).settings.insert("ReplicaCntBalancer.spreadVotersOver".to_owned(), REGION.to_owned());
    let (landscape, mut leaders) = (with_active(landscape, "west"), RangeLeader::default());
    assert!(is_quiet(&decide(&landscape, -1)));
    assert_eq!(
        leaders.balance(seconds(60), &landscape),
        Decision::Now(Command::TransferLeader { range: RANGE, to: on(4) })
    );
}

#[test]
fn the_advice_to_promote_a_region_quotes_its_name() {
    let mut landscape = range(4, &[2, 3, 4], &[1]);
    for (id, node) in &mut landscape.nodes {
        let (region, liveness) =
            if id.0 == 1 { ("us west", Liveness::Alive) } else { ("east", Liveness::Dead(seconds(9))) };
        node.labels.insert(REGION.to_owned(), region.to_owned());
        node.liveness = liveness;
    }
    landscape.me = NodeId(1);
    landscape.set_active_region("east");
    let advice = diagnose(&landscape, 3).problems[0].to_string();
    assert!(advice.contains("`hermod region promote 'us west'`"), "{advice}");
}
