//! Tests that a range whose commands are refused or delayed does not hold up the other ranges of its node.

use crate::policies::{RANGE, node, nodes, on, replica_cnt, seconds, with_range};
use crate::recovery::lost_majority;
use base_kv_api::RangeId;
use base_kv_api::balance::{Balancer, Command, Decision, Landscape, NodeView, RegionState};
use base_kv_api::recovery::Survey;
use base_kv_balance::{Controller, Recovery, RecoveryMode, UnreachableReplicaRemoval};
use std::time::Duration;

/// Returns the view of node 1, which leads the ranges 8 to 10 with these members.
fn three_ranges(count: u64, voters: &[u64], learners: &[u64]) -> Landscape {
    (8..11).fold(nodes(count), |landscape, id| with_range(landscape, RangeId { id, ..RANGE }, voters, learners))
}

fn range_of(command: &Command) -> u64 {
    match command {
        Command::AddLearner { range, .. }
        | Command::ChangeVoters { range, .. }
        | Command::RemoveLearners { range, .. } => range.id,
        Command::Recover(order) => order.range.id,
        other => panic!("unexpected command: {other}"),
    }
}

/// Refuses the command that the controller gives in each of six seconds, and returns the ranges of these commands.
fn refused_ranges(balancer: impl Balancer, landscape: &Landscape) -> Vec<u64> {
    let mut controller = Controller::new(vec![Box::new(balancer)]);
    for now in (0..6).map(seconds) {
        controller.next(now, landscape);
        controller.settled(now, Err("no".into()));
    }
    controller.decisions().map(|record| range_of(&record.command)).collect()
}

#[test]
fn each_range_gets_its_turn_to_change_its_voters() {
    assert_eq!(refused_ranges(replica_cnt(3, -1), &three_ranges(3, &[1, 2], &[3])), [8, 9, 10, 8, 9, 10]);
}

#[test]
fn each_range_gets_its_turn_to_remove_a_missing_learner() {
    let mut landscape = three_ranges(4, &[1, 2, 3], &[4]);
    node(&mut landscape, 4).replicas.clear();
    assert_eq!(refused_ranges(UnreachableReplicaRemoval::new(Duration::ZERO), &landscape), [8, 9, 10, 8, 9, 10]);
}

#[test]
fn each_range_gets_its_turn_to_recover() {
    let mut landscape = lost_majority(3, &[1], false, true);
    let survey = landscape.surveys.remove(0);
    landscape.surveys = (8..11).map(|id| Survey { range: RangeId { id, ..RANGE }, ..survey.clone() }).collect();
    assert_eq!(refused_ranges(Recovery::new(RecoveryMode::Lossy, Duration::ZERO), &landscape), [8, 9, 10, 8, 9, 10]);
}

#[test]
fn a_range_that_overtakes_a_refused_one_is_the_only_one_that_moves_a_replica() {
    let mut balancer = replica_cnt(3, -1);
    let mut landscape = three_ranges(4, &[1, 2, 3], &[]);
    let Decision::Now(first) = balancer.balance(seconds(0), &landscape) else { panic!("node 4 must get a replica") };
    balancer.settled(seconds(0), &first, Err("no"));
    let Decision::Now(second) = balancer.balance(seconds(60), &landscape) else { panic!("the pause is over") };
    assert_eq!((range_of(&first), range_of(&second)), (8, 9));
    balancer.settled(seconds(60), &second, Ok(()));
    assert_eq!(balancer.balance(seconds(60), &landscape), Decision::Now(second), "the view is outdated");

    landscape = (8..11).fold(nodes(4), |landscape, id| {
        let learners: &[u64] = if id == 9 { &[4] } else { &[] };
        with_range(landscape, RangeId { id, ..RANGE }, &[1, 2, 3], learners)
    });
    node(&mut landscape, 1).replicas[1].changing = true;
    assert!(!matches!(balancer.balance(seconds(120), &landscape), Decision::Now(_)), "range 9 is still moving");
}

#[test]
fn no_second_replica_moves_while_the_view_does_not_show_the_first_move() {
    let mut controller = Controller::new(vec![Box::new(replica_cnt(3, -1))]);
    let landscape = three_ranges(4, &[1, 2, 3], &[]);
    assert_eq!(next_range(&mut controller, 0, &landscape), Some(8));
    controller.settled(seconds(0), Err("no".into()));
    assert_eq!(next_range(&mut controller, 60, &landscape), Some(9));
    controller.settled(seconds(60), Ok(()));
    assert_eq!(next_range(&mut controller, 60, &landscape), None);
}

/// Returns the range of the command that the controller gives in this second.
fn next_range(controller: &mut Controller, second: u64, landscape: &Landscape) -> Option<u64> {
    let Decision::Now(command) = controller.next(seconds(second), landscape).0 else { return None };
    Some(range_of(&command))
}

/// Returns the view of node 1, which leads the ranges 8 to 10. Node 3 has lost its vote in these ranges.
fn demoted(ranges: &[u64]) -> Landscape {
    (8..11).fold(nodes(3), |landscape, id| {
        let (voters, learners) = [1_u64, 2, 3].split_at(if ranges.contains(&id) { 2 } else { 3 });
        with_range(landscape, RangeId { id, ..RANGE }, voters, learners)
    })
}

/// Returns a controller that delays the return of node 3 as a voter of the ranges 8 and 9 until second 32.
fn after_lost_votes() -> Controller {
    let mut controller = Controller::new(vec![Box::new(replica_cnt(3, -1))]);
    for (second, landscape) in [(0, demoted(&[])), (1, demoted(&[8, 9])), (2, demoted(&[]))] {
        controller.next(seconds(second), &landscape);
        controller.settled(seconds(second), Ok(()));
    }
    controller
}

#[test]
fn a_range_regains_its_voter_while_the_commands_of_earlier_ranges_are_delayed() {
    let mut controller = after_lost_votes();
    assert_eq!(next_range(&mut controller, 3, &demoted(&[8, 9, 10])), Some(10));
    controller.settled(seconds(3), Ok(()));
    assert_eq!(next_range(&mut controller, 31, &demoted(&[8, 9])), None, "the delay is as long as before");
    assert_eq!(next_range(&mut controller, 32, &demoted(&[8, 9])), Some(8));
}

#[test]
fn a_placement_may_return_at_once_after_an_operator_has_changed_the_region_or_a_setting() {
    let changes: [fn(&mut NodeView); 2] = [
        |node| node.region = RegionState::Voting,
        |node| drop(node.settings.insert("RangeLeaderBalancer.option".to_owned(), "new".to_owned())),
    ];
    for change in changes {
        let mut landscape = demoted(&[8, 9]);
        change(node(&mut landscape, 2));
        assert_eq!(next_range(&mut after_lost_votes(), 3, &landscape), Some(8));
    }
}

/// Nodes gossip the report, and decide again when gossip changes.
#[test]
fn delayed_ranges_are_checked_every_second_and_their_report_stays_the_same() {
    let mut controller = after_lost_votes();
    let mut reports: Vec<String> = Vec::new();
    for now in (3..6).map(seconds) {
        assert_eq!(controller.next(now, &demoted(&[8, 9])).0, Decision::WakeAfter(seconds(1)));
        reports.extend(controller.undone().map(|(_, report)| report.to_owned()));
    }
    assert_eq!(reports, [reports[0].as_str(); 3]);
}

/// Wants node 2 to lead, from second 100 on.
struct PrefersSecond;

impl Balancer for PrefersSecond {
    fn name(&self) -> &str {
        "PrefersSecond"
    }

    fn balance(&mut self, now: Duration, landscape: &Landscape) -> Decision {
        let leads = landscape.nodes[&landscape.me].replicas[0].leader == Some(on(1));
        if leads && now >= seconds(100) {
            Decision::Now(Command::TransferLeader { range: RANGE, to: on(2) })
        } else {
            Decision::Idle
        }
    }
}

#[test]
fn a_transfer_is_delayed_after_undone_transfers_but_not_after_elections() {
    let mut controller = Controller::new(vec![Box::new(PrefersSecond)]);
    let [first, second] = [[1, 2, 3], [2, 1, 3]].map(|voters| with_range(nodes(3), RANGE, &voters, &[]));
    let mut transfers = Vec::new();
    for now in (0..140).step_by(10) {
        if let Decision::Now(_) = controller.next(seconds(now), &first).0 {
            controller.settled(seconds(now), Ok(()));
            transfers.push(now);
        }
        controller.next(seconds(now + 1), &second);
    }
    assert_eq!(transfers, [100, 110]);
}
