//! Tests that a node undoes each recovery for which a member of an older Raft group puts it in quarantine.

use crate::policies::{RANGE, node, nodes, seconds, with_range};
use base_kv_api::RangeId;
use base_kv_api::balance::{Balancer, Command, Decision, Landscape};
use base_kv_balance::RedundantRangeRemoval;
use base_types::{NodeId, WallMs};

fn recovered(at: u64) -> RangeId {
    RANGE.recovered(WallMs(at), 0, 0)
}

/// Returns a cluster with these Raft groups. Each voter has its node and the time since which it has seen a majority.
/// The first voter leads.
fn cluster(groups: &[(RangeId, &[(u64, u64)])]) -> Landscape {
    let mut landscape = nodes(5);
    for (range, voters) in groups {
        let homes: Vec<u64> = voters.iter().map(|(home, _)| *home).collect();
        landscape = with_range(landscape, *range, &homes, &[]);
        for (home, since) in *voters {
            node(&mut landscape, *home).replicas.last_mut().unwrap().working_since = Some(WallMs(*since));
        }
    }
    landscape
}

/// Returns the Raft group in favor of which a node gives its replica up.
fn returns_to(landscape: &Landscape, me: u64) -> Option<RangeId> {
    let landscape = Landscape { me: NodeId(me), ..landscape.clone() };
    let mut balancer = RedundantRangeRemoval::default();
    assert!(!matches!(balancer.balance(seconds(0), &landscape), Decision::Now(_)));
    match balancer.balance(seconds(9), &landscape) {
        Decision::Now(Command::GiveBack { earlier, .. }) => Some(earlier),
        _ => None,
    }
}

#[test]
fn the_first_of_two_recoveries_continues_if_any_member_saw_it_work_before_the_second() {
    let (first, second) = (recovered(100), recovered(200));
    for (since, winner) in [(110, Some(first)), (210, None)] {
        let landscape = cluster(&[(first, &[(5, 300), (4, 300), (1, since)]), (second, &[(2, 210)])]);
        assert_eq!([1, 2].map(|me| returns_to(&landscape, me)), [None, winner], "{since}");
    }
}

#[test]
fn all_groups_of_a_chain_of_mistaken_recoveries_return_to_the_first_one() {
    let landscape =
        cluster(&[(RANGE, &[(1, 1), (2, 1)]), (recovered(100), &[(3, 110)]), (recovered(200), &[(4, 210)])]);
    assert_eq!([1, 3, 4].map(|me| returns_to(&landscape, me)), [None, Some(RANGE), Some(RANGE)]);
}

#[test]
fn a_promotion_stands_and_does_not_keep_a_mistaken_recovery_from_being_undone() {
    let promoted = RANGE.promoted(WallMs(200), 0, 0);
    let landscape = cluster(&[(RANGE, &[(1, 1), (2, 1)]), (recovered(100), &[(3, 110)]), (promoted, &[(4, 210)])]);
    assert_eq!([1, 3, 4].map(|me| returns_to(&landscape, me)), [None, Some(RANGE), None]);
}

#[test]
fn a_recovery_that_causes_a_quarantine_is_undone_first() {
    let other = RangeId { id: 1, lineage: 8, ..RANGE };
    let landscape = cluster(&[
        (RANGE, &[(1, 150)]),
        (recovered(100), &[(3, 210)]),
        (recovered(200), &[(4, 210)]),
        (other, &[(2, 1)]),
        (other.recovered(WallMs(100), 0, 0), &[(3, 110)]),
    ]);
    assert_eq!(returns_to(&landscape, 3), Some(other));
}
