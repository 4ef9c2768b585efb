//! Tests of the state machine of the subscription routes: random commands compared with a plain list of routes, and
//! commands that arrive late.

use super::*;
use crate::Revision;
use crate::testing::{Model, OWN, command_as_before, inbox_route, owned, routes, run};
use base_kv_api::RangeId;
use base_kv_api::testing::CoprocHarness;
use base_types::WallMs;
use proptest::prelude::*;

fn harness() -> CoprocHarness<DistCoproc> {
    CoprocHarness::new(|| DistCoproc::new(OWN).0)
}

fn apply(replica: &mut CoprocHarness<DistCoproc>, op: Op, routes: &[Route]) {
    for command in Command::encode(op, None, routes) {
        assert_eq!(*replica.apply(WallMs(0), command), [Reply::Done as u8]);
    }
}

/// Returns the route that is stored under the key of `route`.
fn stored(replica: &CoprocHarness<DistCoproc>, route: &Route) -> Option<Route> {
    let mut key = Vec::new();
    schema::encode_key(route, &mut key);
    let value = replica.space().get(&key).unwrap()?;
    Some(schema::decode(key.into(), value).unwrap())
}

fn runs(model: &Model) -> Vec<(NodeRun, usize)> {
    let mut runs = BTreeMap::new();
    for route in model.routes() {
        if let Receiver::Node(run) = route.receiver {
            *runs.entry(run).or_default() += 1;
        }
    }
    runs.into_iter().collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// Compares the state machine with a list of routes. The harness also compares it with replicas that restart and
    /// replay the Raft log.
    #[test]
    fn it_behaves_like_a_list_of_routes(
        commands in prop::collection::vec(
            (prop::sample::select(&[Op::Add, Op::Remove, Op::Forget]), prop::bool::weighted(0.2), prop::collection::vec(routes(), 1..6)),
            0..30,
        ),
    ) {
        let mut replica = harness();
        let mut model = Model::default();
        for (op, old, routes) in &commands {
            if *old {
                prop_assert_eq!(&*replica.apply(WallMs(0), command_as_before(*op, routes)), [Reply::Done as u8]);
                routes.iter().for_each(|route| model.change_as_before(route, *op == Op::Add));
            } else {
                apply(&mut replica, *op, routes);
                routes.iter().for_each(|route| model.change_guarded(route, *op == Op::Add));
            }
        }
        replica.check();
        for route in model.routes() {
            prop_assert_eq!(stored(&replica, route), Some(route.clone()));
        }
        let index = &replica.coproc().index;
        model.check(index);
        prop_assert_eq!(index.route_count(), model.routes().count());
        prop_assert_eq!(index.runs(), runs(&model));
        prop_assert_eq!(replica.space().len(), model.routes().count());

        let (mut restarted, index) = DistCoproc::new(OWN);
        restarted.reset(replica.space()).unwrap();
        model.check(&index);
        prop_assert_eq!(index.route_count(), model.routes().count());
        prop_assert_eq!(index.runs(), runs(&model));
    }

    /// When two clusters that were created separately join, routes don't count as data and are not imported: nodes and
    /// sessions add their routes again.
    #[test]
    fn routes_are_no_data_that_would_have_to_be_imported(routes in prop::collection::vec(routes(), 1..20)) {
        let mut replica = harness();
        apply(&mut replica, Op::Add, &routes);
        let (mut parts, range) = (0, RangeId { id: 0, lineage: 7, epoch: 1 });
        replica.coproc().import(range, replica.space(), &[], &mut |_, _| {
            parts += 1;
            Visit::More
        }).unwrap();
        prop_assert!(parts == 0 && !replica.coproc().keeps_data());
    }

    #[test]
    fn commands_that_make_no_sense_change_nothing(bytes in prop::collection::vec(any::<u8>(), 0..40), cut in 1usize..20) {
        let mut replica = harness();
        replica.apply(WallMs(0), bytes);
        let command = Command::encode(Op::Add, None, &vec![inbox_route("t", "a/b", "c", 1); 2]).pop().unwrap();
        let reply = replica.apply(WallMs(0), command.slice(..command.len() - cut));
        prop_assert_eq!(&*reply, [Reply::NotUnderstood as u8]);
        prop_assert!(replica.space().is_empty());
    }
}

#[test]
fn a_newer_life_of_an_inbox_replaces_the_older_and_not_the_other_way_round() {
    let mut replica = harness();
    let lives = |replica: &CoprocHarness<DistCoproc>| {
        let mut found = crate::api::Matches::default();
        let index = &replica.coproc().index;
        index.matches(&base_types::TenantId::new("t").unwrap(), &crate::testing::topic("a"), &mut found);
        found.inboxes.iter().map(|inbox| inbox.incarnation).collect::<Vec<_>>()
    };
    let life = |incarnation| [inbox_route("t", "a", "c", incarnation)];
    apply(&mut replica, Op::Add, &life(2));
    apply(&mut replica, Op::Add, &life(1));
    assert_eq!(lives(&replica), [2]);
    apply(&mut replica, Op::Remove, &life(1));
    assert_eq!(lives(&replica), [2]);
    apply(&mut replica, Op::Add, &life(3));
    assert_eq!(lives(&replica), [3]);
    apply(&mut replica, Op::Remove, &life(3));
    assert!(lives(&replica).is_empty());
    replica.check();
}

#[test]
fn the_late_remove_of_a_former_owner_leaves_the_route_of_the_present_one() {
    let mut replica = harness();
    let route = |attach| owned(inbox_route("t", "a", "c", 1), attach);
    apply(&mut replica, Op::Add, &[route(1)]);
    // Another connection takes over the session and subscribes to the same filter, with the same options.
    apply(&mut replica, Op::Add, &[route(2)]);
    apply(&mut replica, Op::Remove, &[route(1)]);
    assert_eq!(stored(&replica, &route(2)), Some(route(2)));
    assert_eq!(replica.coproc().index.route_count(), 1);
    apply(&mut replica, Op::Remove, &[route(3)]);
    assert_eq!((stored(&replica, &route(2)), replica.coproc().index.route_count()), (None, 0));
    replica.check();
}

#[test]
fn the_late_add_of_a_former_owner_does_not_replace_what_the_present_one_subscribed_with() {
    let mut replica = harness();
    let options = SubscriptionOptions { no_local: true, ..SubscriptionOptions::default() };
    let mut present = owned(inbox_route("t", "a", "c", 1), 2);
    if let Receiver::Inbox { options: of_present, .. } = &mut present.receiver {
        *of_present = options;
    }
    apply(&mut replica, Op::Add, &[present.clone()]);
    apply(&mut replica, Op::Add, &[owned(inbox_route("t", "a", "c", 1), 1)]);
    assert_eq!(stored(&replica, &present), Some(present));
    let mut found = crate::api::Matches::default();
    replica.coproc().index.matches(&base_types::TenantId::new("t").unwrap(), &crate::testing::topic("a"), &mut found);
    assert_eq!(found.inboxes[0].options, options);
    replica.check();
}

/// Returns the command by which a connection changes the route from a filter, having begun at the revision `since`.
fn change(op: Op, since: u64, filter: &str, connection: u64) -> Bytes {
    Command::encode(op, Some(Revision(since)), &[owned(inbox_route("t", filter, "c", 1), connection)]).remove(0)
}

#[test]
fn a_removal_stops_the_changes_that_the_same_or_an_older_connection_has_begun_before_it() {
    use Op::{Add, Remove};
    // Each command has its operation, the revision at which it began, and its connection.
    for (commands, routes) in [
        (&[(Remove, 0, 2), (Add, 0, 1)][..], 0),
        (&[(Remove, 0, 2), (Add, 0, 2)], 0),
        (&[(Remove, 0, 2), (Add, 0, 3)], 1),
        (&[(Remove, 0, 2), (Add, 1, 2)], 1),
        // A restore or a recovery has brought the subscription back.
        (&[(Remove, 0, 2), (Add, 1, 0)], 1),
        // The first attempt of a removal arrives after its retry.
        (&[(Remove, 0, 2), (Add, 1, 2), (Remove, 0, 2)], 1),
        // A connection that has lost its session doesn't change the tombstone.
        (&[(Remove, 0, 3), (Remove, 1, 1), (Add, 0, 2)], 0),
        (&[(Remove, 0, 3), (Remove, 1, 1), (Add, 1, 3)], 1),
    ] {
        let mut replica = harness();
        for &(op, since, connection) in commands {
            assert_eq!(*replica.apply(WallMs(0), change(op, since, "a", connection)), [Reply::Done as u8]);
        }
        assert_eq!(replica.coproc().index.route_count(), routes, "{commands:?}");
        replica.check();
    }
}

#[test]
fn tombstones_expire_and_older_changes_are_then_refused() {
    let mut replica = harness();
    for second in 0..600 {
        replica.apply(WallMs(1000 * second), change(Op::Remove, second, &format!("a/{second}"), 2));
    }
    // Each removal of the last minute has two keys, and one more has the revisions.
    assert_eq!(replica.space().len(), 2 * 60 + 1);
    let now = WallMs(600_000);
    assert_eq!(*replica.apply(now, change(Op::Add, 539, "a/539", 1)), [Reply::TooOld as u8]);
    assert_eq!(*replica.apply(now, change(Op::Add, 540, "a/540", 1)), [Reply::Done as u8]);
    assert_eq!(replica.coproc().index.route_count(), 0);
    replica.check();
}

#[test]
fn a_repeated_removal_outlasts_the_tombstone_of_the_first() {
    let mut replica = harness();
    for (second, since, filter) in [(0, 0, "a"), (50, 1, "a"), (70, 2, "b")] {
        replica.apply(WallMs(1000 * second), change(Op::Remove, since, filter, 2));
    }
    assert_eq!(*replica.apply(WallMs(70_000), change(Op::Add, 1, "a", 2)), [Reply::Done as u8]);
    assert_eq!(replica.coproc().index.route_count(), 0);
}

#[test]
fn attaches_count_within_a_life_only() {
    let mut replica = harness();
    let route = |life, attach| owned(inbox_route("t", "a", "c", life), attach);
    apply(&mut replica, Op::Add, &[route(1, 9)]);
    apply(&mut replica, Op::Add, &[route(2, 1)]);
    apply(&mut replica, Op::Remove, &[route(1, Receiver::ANY_OWNER)]);
    assert_eq!(stored(&replica, &route(2, 1)), Some(route(2, 1)));
    apply(&mut replica, Op::Remove, &[route(2, Receiver::ANY_OWNER)]);
    assert_eq!(stored(&replica, &route(2, 1)), None);
    replica.check();
}

#[test]
fn commands_from_before_ownerships_count_as_they_did() {
    let mut replica = harness();
    let route = |attach| owned(inbox_route("t", "a", "c", 1), attach);
    let before = |replica: &mut CoprocHarness<DistCoproc>, op| {
        assert_eq!(*replica.apply(WallMs(0), command_as_before(op, &[route(0)])), [Reply::Done as u8]);
        stored(replica, &route(0))
    };
    assert_eq!(before(&mut replica, Op::Add), Some(route(0)));
    assert_eq!(before(&mut replica, Op::Remove), None);
    apply(&mut replica, Op::Add, &[route(5)]);
    assert_eq!(before(&mut replica, Op::Add), Some(route(0)));
    apply(&mut replica, Op::Add, &[route(5)]);
    assert_eq!(before(&mut replica, Op::Remove), None);
    assert_eq!(before(&mut replica, Op::Add), Some(route(0)));
    apply(&mut replica, Op::Remove, &[route(1)]);
    assert_eq!(stored(&replica, &route(0)), None);
    replica.check();
}

#[test]
fn a_late_sweep_of_a_lost_session_keeps_the_route_to_the_one_that_survived() {
    let mut replica = harness();
    let (survived, lost) = (inbox_route("t", "a", "c", 1), inbox_route("t", "a", "c", 2));
    let swept = [lost.clone().of_any_owner()];
    apply(&mut replica, Op::Add, &[lost]);
    apply(&mut replica, Op::Sweep, &swept);
    apply(&mut replica, Op::Add, std::slice::from_ref(&survived));
    apply(&mut replica, Op::Sweep, &swept);
    assert_eq!(stored(&replica, &survived), Some(survived));
    replica.check();
}

#[test]
fn a_stored_route_that_cannot_be_read_stops_the_replica() {
    let mut space = base_kv_api::testing::MemSpace::default();
    space.put(&[KeyKind::Route as u8, 200], b"x");
    assert!(DistCoproc::new(run(1, 1)).0.reset(&space).is_err());
}
