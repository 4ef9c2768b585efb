//! List of all scenarios, with the limits for their measured times.

use super::{
    Bars, Scenario, ScenarioRun, clients, crash, drawn, links, lost, moves, operator, partition, replicas, restart,
    steady, voters,
};
use std::io;

const fn bars(gap_p50: u64, gap_p99: u64, healed: u64) -> Bars {
    const fn some(value: u64) -> Option<u64> {
        if value == 0 { None } else { Some(value) }
    }
    Bars { gap_p50: some(gap_p50), gap_p99: some(gap_p99), healed: some(healed) }
}

const fn scenario_of(
    name: &'static str,
    runs: u64,
    bars: Bars,
    what: &'static str,
    play: fn(&mut ScenarioRun<'_, '_>) -> io::Result<()>,
) -> Scenario {
    let (replace_after, timing_factor) = (None, 1);
    Scenario {
        name,
        what,
        nodes: (3, 3),
        least: 3,
        most: usize::MAX,
        voters: None,
        few_store_sessions: false,
        spreads_sessions: false,
        moves_sessions: false,
        runs,
        bars,
        replace_after,
        recovery: None,
        upgrades: false,
        timing_factor,
        settings: &[],
        links: false,
        disks: false,
        is_drawn: false,
        play,
    }
}

/// All scenarios, in the order in which `hermod-lab all` runs them.
pub const SCENARIOS: &[Scenario] = &[
    Scenario {
        least: 1,
        nodes: (1, 1),
        ..scenario_of(
            "kill-one",
            25,
            bars(0, 0, 15_000),
            "a busy node without a cluster is killed and starts again",
            crash::kill_one,
        )
    },
    Scenario {
        least: 1,
        nodes: (1, 1),
        disks: true,
        ..scenario_of(
            "power-cut-one",
            25,
            bars(0, 0, 15_000),
            "a busy node without a cluster loses power and starts again",
            crash::power_cut_one,
        )
    },
    Scenario {
        least: 1,
        nodes: (1, 1),
        ..scenario_of(
            "broken-connections",
            3,
            bars(0, 0, 15_000),
            "all clients of a busy node lose their connections at the same moment",
            crash::break_connections,
        )
    },
    Scenario {
        least: 1,
        ..scenario_of(
            "kill-leader",
            20,
            bars(800, 2_000, 15_000),
            "the leader of a Raft group is killed and starts again; each run takes another group",
            crash::kill_leader,
        )
    },
    Scenario {
        nodes: (5, 5),
        least: 4,
        voters: Some(3),
        few_store_sessions: true,
        ..scenario_of(
            "kill-leader-of-remote-nodes",
            10,
            bars(800, 2_000, 15_000),
            "the leader of the sessions is killed; all clients are on nodes that store no sessions",
            crash::kill_leader_of_remote_nodes,
        )
    },
    Scenario {
        nodes: (5, 5),
        least: 4,
        spreads_sessions: true,
        ..scenario_of(
            "kill-leader-of-eight-ranges",
            10,
            bars(800, 2_000, 30_000),
            "the sessions are spread over eight ranges, and a node that leads some of them is killed and starts again",
            crash::kill_leader_of_some,
        )
    },
    Scenario {
        nodes: (3, 4),
        voters: Some(3),
        moves_sessions: true,
        ..scenario_of(
            "move-to-eight-ranges",
            10,
            bars(500, 1_000, 0),
            "a fourth node joins, and all sessions move from one range to eight",
            moves::to_eight_ranges,
        )
    },
    Scenario {
        least: 2,
        ..scenario_of(
            "kill-follower",
            20,
            bars(800, 2_000, 15_000),
            "a node that does not lead the session store is killed and starts again",
            crash::kill_follower,
        )
    },
    scenario_of(
        "back-on-another-node",
        20,
        bars(0, 2_000, 0),
        "the node of 100 persistent sessions is killed; at another node, each session gets a message within 2 s",
        clients::back_on_another_node,
    ),
    Scenario {
        least: 1,
        ..scenario_of("stop-10s", 10, bars(0, 3_000, 15_000), "the leader of a Raft group hangs for 10 s", crash::stop)
    },
    Scenario {
        links: true,
        ..scenario_of(
            "cut-minority",
            10,
            bars(0, 3_000, 15_000),
            "the leader of the session store is cut off from the other nodes",
            |stage| links::cut(stage, true),
        )
    },
    Scenario {
        links: true,
        ..scenario_of(
            "cut-majority",
            10,
            bars(0, 3_000, 15_000),
            "a node that does not lead the session store is cut off from the other nodes",
            |stage| links::cut(stage, false),
        )
    },
    Scenario {
        links: true,
        ..scenario_of(
            "one-way",
            10,
            bars(0, 3_000, 15_000),
            "the leader of the session store can receive from the other nodes, but not send to them",
            links::one_way,
        )
    },
    Scenario {
        links: true,
        ..scenario_of(
            "bridge",
            10,
            bars(0, 3_000, 15_000),
            "two nodes can't reach each other, but the third node reaches both",
            links::bridge,
        )
    },
    Scenario {
        least: 5,
        links: true,
        nodes: (5, 5),
        ..scenario_of(
            "ring",
            3,
            bars(0, 10_000, 15_000),
            "five nodes form a ring, and each reaches only its two neighbours",
            links::ring,
        )
    },
    Scenario {
        links: true,
        ..scenario_of(
            "loss",
            10,
            bars(0, 3_000, 15_000),
            "one node loses 20 % of the packets from and to other nodes",
            links::loss,
        )
    },
    Scenario {
        links: true,
        ..scenario_of("delay", 10, bars(0, 3_000, 15_000), "packets between nodes take 100 ± 50 ms", links::delay)
    },
    Scenario {
        links: true,
        timing_factor: 3,
        ..scenario_of(
            "far",
            3,
            bars(0, 6_000, 30_000),
            "packets between nodes take 250 ms, with clusterConfig.timingFactor 3",
            links::far,
        )
    },
    Scenario {
        least: 1,
        disks: true,
        ..scenario_of(
            "power-cut-all",
            20,
            bars(0, 0, 15_000),
            "all nodes lose power at the same time and start again",
            crash::power_cut_all,
        )
    },
    Scenario {
        disks: true,
        ..scenario_of(
            "power-cut-one-while-other-hangs",
            20,
            bars(0, 0, 15_000),
            "one of three nodes loses power while another one hangs",
            crash::power_cut_one_of_three,
        )
    },
    scenario_of(
        "two-of-three",
        10,
        bars(0, 0, 10_000),
        "two of three nodes are killed and start again; until then, the third acknowledges nothing",
        crash::two_of_three,
    ),
    Scenario {
        replace_after: Some(3),
        ..scenario_of(
            "wipe",
            5,
            bars(0, 3_000, 60_000),
            "a node is killed, loses its data directory and starts again",
            crash::wipe,
        )
    },
    Scenario {
        nodes: (3, 4),
        replace_after: Some(3),
        ..scenario_of(
            "replace",
            5,
            bars(0, 3_000, 60_000),
            "a node is killed for good, and a new node joins",
            crash::replace,
        )
    },
    Scenario {
        least: 1,
        ..scenario_of(
            "rolling-restart",
            10,
            bars(0, 1_000, 30_000),
            "all nodes are stopped by SIGTERM and started again, one after another",
            restart::rolling,
        )
    },
    Scenario {
        least: 1,
        upgrades: true,
        ..scenario_of(
            "upgrade",
            3,
            bars(0, 1_000, 30_000),
            "two nodes are upgraded from an older release and return to it; then all nodes are upgraded, one after another",
            restart::upgrade,
        )
    },
    Scenario {
        nodes: (5, 5),
        least: 4,
        voters: Some(3),
        upgrades: true,
        ..scenario_of(
            "upgrade-and-spread",
            3,
            bars(0, 1_000, 30_000),
            "five nodes are upgraded from an older release, one after another; then the sessions move to eight ranges",
            moves::after_upgrade,
        )
    },
    scenario_of(
        "stop-one-by-one",
        5,
        bars(0, 0, 5_000),
        "all three nodes are stopped, one after another; then any two of them start again",
        restart::stop_one_by_one,
    ),
    Scenario {
        recovery: Some("{}"),
        ..scenario_of(
            "lost-majority",
            20,
            bars(0, 0, 20_000),
            "two of three nodes are killed; RecoveryBalancer continues without them, and later they come back",
            lost::majority,
        )
    },
    Scenario {
        recovery: Some("{timeoutMillis: 4000}"),
        ..scenario_of(
            "lost-majority-held-back",
            20,
            bars(0, 0, 20_000),
            "two of three nodes are killed while the third is 2 s behind; it loses no more than its recovery report says",
            lost::held_back,
        )
    },
    Scenario {
        nodes: (3, 5),
        replace_after: Some(20),
        recovery: Some("{timeoutMillis: 4000}"),
        ..scenario_of(
            "lost-majority-replaced",
            10,
            bars(0, 0, 60_000),
            "two of three nodes are killed for good, and two new nodes join",
            lost::replaced,
        )
    },
    scenario_of(
        "lost-majority-by-hand",
        5,
        bars(0, 0, 20_000),
        "two of three nodes are killed, and an operator runs hermod recover on the third",
        lost::by_hand,
    ),
    Scenario {
        least: 5,
        nodes: (5, 5),
        recovery: Some("{timeoutMillis: 4000}"),
        ..scenario_of(
            "lost-majority-of-five",
            10,
            bars(0, 0, 20_000),
            "three of five nodes are killed while one of the other two is behind; the more advanced one must continue",
            lost::of_five,
        )
    },
    Scenario {
        recovery: Some("{timeoutMillis: 1000, timeoutAfterStartMillis: 1000}"),
        ..scenario_of(
            "lost-majority-again",
            20,
            bars(0, 0, 60_000),
            "the last of three nodes is killed while it recovers, and starts again",
            lost::again,
        )
    },
    Scenario {
        links: true,
        recovery: Some("{mode: safe, timeoutMillis: 5000}"),
        ..scenario_of(
            "cut-minority-safe",
            20,
            bars(0, 0, 15_000),
            "one of three nodes is cut off; in safe mode it must not recover alone, because it may lack messages",
            partition::safe,
        )
    },
    Scenario {
        links: true,
        recovery: Some("{mode: lossy, timeoutMillis: 5000}"),
        ..scenario_of(
            "cut-minority-lossy",
            20,
            bars(0, 0, 30_000),
            "one of three nodes is cut off and recovers alone in lossy mode; later it rejoins, and its messages are archived",
            partition::lossy,
        )
    },
    Scenario {
        nodes: (5, 5),
        links: true,
        is_drawn: true,
        ..scenario_of(
            "drawn",
            drawn::RUNS,
            bars(0, 0, 60_000),
            "one to five nodes stop, start, hang and lose their connections in an order that follows from the seed",
            drawn::play,
        )
    },
    Scenario {
        voters: Some(1),
        ..scenario_of(
            "voters-up-and-down",
            10,
            bars(0, 0, 60_000),
            "the number of voters changes from one to three and back, by restarts of the nodes",
            voters::up_and_down,
        )
    },
    Scenario {
        nodes: (3, 5),
        voters: Some(5),
        replace_after: Some(3),
        ..scenario_of(
            "nodes-come-and-go",
            10,
            bars(0, 0, 60_000),
            "two nodes join a cluster of three, one node is killed, and later two nodes leave for good",
            voters::come_and_go,
        )
    },
    Scenario {
        settings: &["stateStoreConfig.ackPolicy=insync"],
        ..scenario_of(
            "kill-follower-insync",
            10,
            bars(0, 3_000, 15_000),
            "a follower is killed while each acknowledgement waits for all voters",
            replicas::follower_in_sync,
        )
    },
    Scenario {
        most: 3,
        ..scenario_of(
            "older-copy",
            5,
            bars(0, 0, 0),
            "one node gets an older copy of its data while the node with the newest messages is down",
            replicas::older_copy,
        )
    },
    scenario_of(
        "operator-tasks",
        3,
        bars(1_000, 1_000, 15_000),
        "an operator manages 5,000 clients and takes a node out for maintenance",
        operator::tasks,
    ),
    scenario_of(
        "takeover-races",
        3,
        bars(0, 3_000, 15_000),
        "two connections at different nodes compete for a client id, and a node is killed",
        clients::takeovers,
    ),
    Scenario {
        least: 1,
        ..scenario_of("steady", 1, bars(0, 1_000, 0), "there is no fault, and memory must not grow", steady::steady)
    },
];
