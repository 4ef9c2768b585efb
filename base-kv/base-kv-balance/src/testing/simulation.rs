//! Runs the balancers on many simulated clusters with faults and outdated views.

use super::world::{Group, TICK, World, quorum};
use crate::view::members_of_ranges;
use base_kv_api::balance::{Command, Liveness};
use std::time::Duration;

/// Returns the random seeds for a test. `HERMOD_SIM_SEEDS` sets their number, and `HERMOD_SIM_SEED` selects a single
/// one.
fn seeds(default: u64) -> std::ops::Range<u64> {
    if let Some(seed) = std::env::var("HERMOD_SIM_SEED").ok().and_then(|seed| seed.parse().ok()) {
        return seed..seed + 1;
    }
    0..std::env::var("HERMOD_SIM_SEEDS").ok().and_then(|count| count.parse().ok()).unwrap_or(default)
}

fn run(world: &mut World, time: Duration) {
    let end = world.now + time;
    while world.now < end {
        world.tick();
    }
    assert_eq!(world.broken, [] as [String; 0]);
}

/// Checks that the cluster reaches its wanted state, and that the balancers then do nothing for some minutes.
fn assert_settled(world: &mut World, seed: u64) {
    world.step = TICK;
    let took = world.settle(Duration::from_secs(400));
    assert_eq!(world.unfinished(), None, "seed {seed}\n{}", world.describe());
    let bound = 12 * world.nodes.len() * world.ranges as usize;
    assert!(took <= bound, "seed {seed}: {took} commands to settle");
    world.step = 4 * TICK;
    // A leader is moved at most once a minute, to spread leaders over the nodes. Each range may be moved once.
    let before = world.done.len();
    run(world, Duration::from_secs(60 * world.ranges + 40));
    let moves = &world.done[before..];
    let spread = moves.iter().all(|(_, _, command)| matches!(command, Command::TransferLeader { .. }));
    assert!(
        spread && moves.len() <= world.ranges as usize,
        "seed {seed}: balancers give commands although nothing has changed: {moves:?}"
    );
    let before = world.done.len();
    run(world, Duration::from_secs(100));
    assert_eq!(world.done[before..], [], "seed {seed}: balancers give commands although nothing has changed");
    assert_eq!(world.unfinished(), None, "seed {seed}");
}

#[test]
fn nodes_that_start_in_any_order_make_each_range_once() {
    for seed in seeds(80) {
        let mut world = World::new(seed, 1 + seed as usize % 5, 3, -1, 1 << (seed % 3));
        let mut starts: Vec<u64> = (0..world.nodes.len()).map(|_| world.rng.below(20) as u64).collect();
        starts[0] = 0;
        for second in 0..20 {
            for (node, start) in starts.iter().enumerate() {
                if *start == second {
                    world.start(node);
                }
            }
            run(&mut world, Duration::from_secs(1));
        }
        assert_settled(&mut world, seed);
        assert_eq!(world.made, world.ranges as usize, "seed {seed}");
    }
}

#[test]
fn a_majority_of_the_seeds_makes_each_range_once_and_the_rest_joins_it() {
    for seed in seeds(60) {
        let nodes = 3 + 2 * (seed as usize % 2);
        let mut world = World::new(seed, nodes, 3, -1, 1);
        for node in 0..nodes / 2 + 1 {
            world.start(node);
        }
        run(&mut world, Duration::from_secs(10));
        for node in nodes / 2 + 1..nodes {
            world.start(node);
            run(&mut world, Duration::from_secs(2));
        }
        assert_settled(&mut world, seed);
        assert_eq!(world.made, 1, "seed {seed}");
    }
}

#[test]
fn halves_that_each_made_the_range_become_one() {
    for seed in seeds(40) {
        let nodes = 2 + seed as usize % 4;
        let mut world = World::new(seed, nodes, 3, -1, 1);
        world.apart = true;
        for node in 0..nodes {
            world.nodes[node].part = world.rng.below(2);
            world.start(node);
        }
        run(&mut world, Duration::from_secs(30));
        for node in &mut world.nodes[..nodes] {
            node.part = 0;
        }
        assert_settled(&mut world, seed);
        assert_eq!(world.made - world.archived, 1, "seed {seed}");
    }
}

#[test]
fn kills_restarts_wipes_and_drains_never_cost_a_majority() {
    for seed in seeds(40) {
        let mut world = World::new(
            seed,
            3 + seed as usize % 4,
            [1, 3, 3, 5][seed as usize % 4],
            [-1, 0, 1][seed as usize % 3],
            1 << (seed % 3),
        );
        for node in 0..world.nodes.len() {
            world.start(node);
        }
        run(&mut world, Duration::from_secs(20));
        world.prompt = false;
        for _ in 0..60 {
            let node = world.rng.below(world.nodes.len());
            match world.rng.below(12) {
                0..3 if world.may_lose(node) => world.kill(node),
                3..7 if !world.nodes[node].up => world.start(node),
                7 if world.may_lose(node) => world.wipe_whole(node),
                8 if world.may_lose(node) => world.wipe_store(node),
                9 if world.nodes[node].up => world.nodes[node].draining = true,
                10 if world.nodes[node].draining && world.may_lose(node) => world.leave(node),
                11 if world.nodes.len() < 8 && world.rng.chance(30) => {
                    let fresh = world.add_node();
                    world.start(fresh);
                }
                _ => {}
            }
            for _ in 0..1 + world.rng.below(16) {
                world.tick();
                for group in &world.groups {
                    let what = || format!("{group:?}, {:#?}", world.done.iter().rev().take(3).collect::<Vec<_>>());
                    assert!(world.has_quorum(group), "seed {seed} at {:?}: lost its majority: {}", world.now, what());
                }
            }
        }
        for node in 0..world.nodes.len() {
            if !world.nodes[node].up || world.nodes[node].draining {
                world.kill(node);
                world.start(node);
            }
        }
        assert_settled(&mut world, seed);
        assert_eq!(world.made, world.ranges as usize, "seed {seed}");
    }
}

#[test]
fn cuts_and_kills_heal() {
    for seed in seeds(60) {
        let mut world = World::new(seed, 3 + seed as usize % 3, [3, 5][seed as usize % 2], -1, 1 << (seed % 3));
        for node in 0..world.nodes.len() {
            world.start(node);
        }
        run(&mut world, Duration::from_secs(20));
        world.prompt = false;
        for _ in 0..40 {
            let node = world.rng.below(world.nodes.len());
            match world.rng.below(6) {
                0 | 1 => world.nodes[node].part = world.rng.below(3),
                2 => (0..world.nodes.len()).for_each(|node| world.nodes[node].part = 0),
                3 => world.kill(node),
                4 if !world.nodes[node].up => world.start(node),
                _ => {}
            }
            let time = TICK * (1 + world.rng.below(24) as u32);
            run(&mut world, time);
        }
        for node in 0..world.nodes.len() {
            world.nodes[node].part = 0;
            if !world.nodes[node].up {
                world.start(node);
            }
        }
        assert_settled(&mut world, seed);
        assert_eq!(world.made, world.ranges as usize, "seed {seed}");
    }
}

/// Two of five nodes are cut off and recover the range. One of them is down while the recovery is undone, and returns
/// when all others have been restarted. Nobody remembers then that their majority never stopped working.
#[test]
fn a_replica_that_was_away_while_its_recovery_was_undone_gives_way() {
    for seed in seeds(20) {
        let mut world = World::new(seed, 5, [3, 5][seed as usize % 2], -1, 1 << (seed % 3));
        world.recovery = Some(serde_json::json!({ "timeoutMillis": 5_000 }));
        (0..5).for_each(|node| world.start(node));
        run(&mut world, Duration::from_secs(60));
        [3, 4].into_iter().for_each(|node| world.nodes[node].part = 1);
        run(&mut world, Duration::from_secs(60));
        world.kill(4);
        world.nodes[3].part = 0;
        run(&mut world, Duration::from_secs(60));
        world.recovery = None;
        (0..4).for_each(|node| world.kill(node));
        run(&mut world, Duration::from_secs(20));
        (0..4).for_each(|node| world.start(node));
        run(&mut world, Duration::from_secs(30));
        world.nodes[4].part = 0;
        world.start(4);
        assert_settled(&mut world, seed);
    }
}

#[test]
fn an_undone_recovery_that_a_dead_node_reports_does_not_count() {
    let mut world = World::new(1, 3, 3, -1, 1);
    (0..3).for_each(|node| world.start(node));
    assert_settled(&mut world, 1);
    let mut landscape = world.landscape(0);
    let current = members_of_ranges(&landscape)[0].range;
    let (_, dead) = landscape.nodes.iter_mut().find(|(id, _)| **id != landscape.me).unwrap();
    dead.liveness = Liveness::Dead(Duration::ZERO);
    dead.replicas[0].range.epoch += 1;
    assert_eq!(members_of_ranges(&landscape).iter().map(|it| it.range).collect::<Vec<_>>(), [current]);
}

#[test]
fn majorities_that_are_lost_recover_and_all_settles() {
    lose_majorities(seeds(40), 1);
}

#[test]
fn majorities_of_several_ranges_recover_and_all_settles() {
    lose_majorities(seeds(40), 4);
    // A voter returns between the decision to recover a range and the recovery.
    lose_majorities(51..52, 4);
    // The only voter is lost while two more are being added.
    lose_majorities(672..673, 4);
}

/// Tests ranges that lose the majority of their voters, because nodes crash, lose their disks, are cut off from the
/// network, or are shut down normally.
fn lose_majorities(seeds: std::ops::Range<u64>, ranges: u64) {
    let mut recovered = 0;
    for seed in seeds {
        let mut world = World::new(seed, 3 + seed as usize % 3, [3, 5][seed as usize % 2], -1, ranges);
        world.recovery = Some(serde_json::json!({ "mode": "lossy", "timeoutMillis": 10_000 }));
        for node in 0..world.nodes.len() {
            world.start(node);
        }
        run(&mut world, Duration::from_secs(20));
        world.prompt = seed % 3 == 0;
        for _ in 0..12 {
            let node = world.rng.below(world.nodes.len());
            match world.rng.below(8) {
                0 | 1 => world.kill(node),
                2 if !world.has_last_copy(node) => {
                    world.wipe_whole(node);
                    world.start(node);
                }
                3 => world.nodes[node].part = world.rng.below(2),
                4 => (0..world.nodes.len()).for_each(|node| world.nodes[node].part = 0),
                5 if world.nodes[node].up => world.leave(node),
                _ if !world.nodes[node].up => world.start(node),
                _ => {}
            }
            let time = TICK * (1 + world.rng.below(80) as u32);
            run(&mut world, time);
        }
        for node in 0..world.nodes.len() {
            world.nodes[node].part = 0;
            if !world.nodes[node].up {
                world.start(node);
            }
        }
        assert_settled(&mut world, seed);
        recovered += world.recovered;
    }
    assert!(recovered > 0, "no seed lost a majority");
}

/// A node joins, and another one is drained and leaves. Each range has three voters all the time, and each node its
/// share of the replicas afterwards.
#[test]
fn each_node_has_its_share_of_eight_ranges_when_nodes_come_and_go() {
    for seed in seeds(8) {
        let nodes = 4 + seed as usize % 4;
        let mut world = World::new(seed, nodes, 3, -1, 8);
        (0..nodes).for_each(|node| world.start(node));
        assert_settled(&mut world, seed);
        let fresh = world.add_node();
        world.start(fresh);
        let before = world.done.len();
        assert_settled(&mut world, seed);
        let added = world.done[before..].iter().filter(|(_, _, command)| matches!(command, Command::AddLearner { .. }));
        let share = (3 * 8_usize).div_ceil(nodes + 1);
        assert!(added.count() <= share + 3, "seed {seed}: more replicas moved than the new node needed");

        let leaving = world.rng.below(nodes);
        world.nodes[leaving].draining = true;
        let id = world.nodes[leaving].id;
        let end = world.now + Duration::from_secs(300);
        while world.groups.iter().any(|group| group.voters.values().any(|home| *home == id)) {
            assert!(world.now < end, "seed {seed}: the drained node still votes\n{}", world.describe());
            world.tick();
            let few = world.groups.iter().find(|group| group.voters.len() < 3);
            assert!(few.is_none(), "seed {seed}: {few:?}");
        }
        world.leave(leaving);
        assert_settled(&mut world, seed);
    }
}

/// All voters of a range are drained at once. The range keeps its quorum all the time.
#[test]
fn ranges_leave_drained_nodes_even_if_all_their_voters_are_drained() {
    for seed in seeds(24) {
        let (nodes, voters, learners, ranges) =
            [(2, 1, -1, 1), (4, 1, 0, 1), (5, 3, -1, 1), (6, 3, 0, 1), (6, 3, -1, 8), (8, 5, -1, 1)][seed as usize % 6];
        let mut world = World::new(seed, nodes, voters, learners, ranges);
        (0..nodes).for_each(|node| world.start(node));
        world.settle(Duration::from_secs(400));
        let drained: Vec<_> = world.groups[0].voters.values().copied().collect();
        world.nodes.iter_mut().for_each(|node| node.draining = drained.contains(&node.id));
        let needs_them = |group: &Group| {
            let staying = group.voters.values().filter(|home| !drained.contains(home)).count();
            let is_led_elsewhere = group.leader.is_some_and(|leader| !drained.contains(&group.voters[&leader]));
            !is_led_elsewhere || group.joint.is_some() || staying < quorum(group.voters.len())
        };
        let end = world.now + Duration::from_secs(120);
        while world.groups.iter().any(needs_them) {
            assert!(world.now < end, "seed {seed}: a range still needs the drained nodes\n{}", world.describe());
            run(&mut world, TICK);
            assert!(world.groups.iter().all(|group| world.has_quorum(group)), "seed {seed}");
        }
    }
}

#[test]
fn nodes_that_were_stopped_in_order_are_waited_for() {
    for seed in seeds(40) {
        let mut world = World::new(seed, 3, 3, -1, 1);
        world.recovery = Some(serde_json::json!({ "timeoutMillis": 1_000 }));
        for node in 0..3 {
            world.start(node);
        }
        run(&mut world, Duration::from_secs(30));
        for node in 0..2 {
            world.leave(node);
            let time = TICK * world.rng.below(100) as u32;
            run(&mut world, time);
        }
        run(&mut world, Duration::from_secs(120));
        assert_eq!(world.recovered, 0, "seed {seed}");
        world.leave(2);
        let two = [[0, 1], [1, 2], [0, 2]][seed as usize % 3];
        two.into_iter().for_each(|node| world.start(node));
        run(&mut world, Duration::from_secs(10));
        assert!(
            world.groups[0].leader.is_some(),
            "seed {seed}: the range has no leader after two of three stopped nodes were started"
        );
    }
}

#[test]
fn a_recovery_of_a_node_that_was_only_cut_off_is_taken_back() {
    for seed in seeds(40) {
        let mut world = World::new(seed, 3, 3, -1, 1);
        world.recovery = Some(serde_json::json!({ "timeoutMillis": 5_000 }));
        for node in 0..3 {
            world.start(node);
        }
        run(&mut world, Duration::from_secs(30));
        let before = world.groups[0].range;
        world.nodes[seed as usize % 3].part = 1;
        run(&mut world, Duration::from_secs(30));
        assert_eq!(world.recovered, 1, "seed {seed}");
        world.nodes[seed as usize % 3].part = 0;
        assert_settled(&mut world, seed);
        assert_eq!(world.groups[0].range, before, "seed {seed}");
    }
}
