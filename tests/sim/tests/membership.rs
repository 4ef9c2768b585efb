//! Tests the cluster membership of whole nodes, including their calls, on a simulated network.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a failure here is the finding")]

use base_cluster::{Advertise, Cluster, ClusterOptions, Joined, MemberEvent, Secret};
use base_rpc::net::UdpSocket;
use base_rpc::{Listen, Rpc, RpcConfig, Security};
use base_types::{Incarnation, NodeId, NodeRun};
use parking_lot::Mutex;
use simulated_net::{Outcome, Sim, cut, mend};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const PORT: u16 = 7000;
const NODES: [&str; 4] = ["n1", "n2", "n3", "n4"];

type Told = Arc<Mutex<Vec<(u64, Duration, MemberEvent)>>>;
type Nodes = Arc<Mutex<BTreeMap<u64, Cluster>>>;

/// Runs a node: it joins, publishes its name, and records its events about other nodes.
async fn node(id: u64, incarnation: u64, began: Instant, told: Told, nodes: Nodes) -> Outcome {
    let me = NodeRun { node: NodeId(id), incarnation: Incarnation(incarnation) };
    let any = (Ipv4Addr::UNSPECIFIED, PORT);
    let security = Security::Secret(base_rpc::Secret::new("s"));
    let links = Rpc::start(RpcConfig::new(me, "sim", Listen::Bind(any.into()), security)).await?;
    let options = ClusterOptions {
        me,
        env: "sim".into(),
        advertise: Some(Advertise { host: format!("n{id}"), port: 0 }),
        seeds: NODES.iter().map(|name| format!("{name}:{PORT}")).collect(),
        secrets: vec![Secret::new("s")],
        is_certified: false,
        timing_factor: 1,
        seed: Some(id),
    };
    let cluster = Cluster::start(options, links, UdpSocket::bind(any).await?).await?;
    cluster.publish("name", format!("n{id}.{incarnation}"))?;
    let mut events = cluster.events();
    nodes.lock().insert(id, cluster);
    while let Ok(event) = events.recv().await {
        told.lock().push((id, began.elapsed(), event));
    }
    Ok(())
}

/// Returns whether each node sees all four nodes and knows their names.
fn is_whole(nodes: &Nodes) -> bool {
    let nodes = nodes.lock();
    nodes.values().all(|cluster| {
        let (members, facts) = (cluster.members(), cluster.facts());
        let (members, facts) = (members.borrow(), facts.borrow());
        let whole = |member: &base_cluster::Member| {
            let name = format!("n{}.{}", member.run.node.0, member.run.incarnation.0);
            member.state.is_live() && facts.get(member.run.node, "name").is_some_and(|told| *told == name)
        };
        nodes.len() == 4 && members.nodes.values().filter(|member| whole(member)).count() == 4
    })
}

async fn until(seconds: u64, what: &str, is_so: impl Fn() -> bool) -> Duration {
    let start = Instant::now();
    while !is_so() {
        assert!(start.elapsed() < Duration::from_secs(seconds), "not within {seconds} s: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    start.elapsed()
}

/// Has four nodes join, cuts the network into halves and repairs it, and crashes and restarts one node. Returns all
/// events with node and time.
fn story(seed: u64) -> Vec<(u64, Duration, MemberEvent)> {
    let (told, nodes) = (Told::default(), Nodes::default());
    let mut sim = Sim::new(seed);
    let starts: Arc<Mutex<BTreeMap<u64, u64>>> = Arc::default();
    for (id, name) in (1..).zip(NODES) {
        let (told, nodes, starts) = (Arc::clone(&told), Arc::clone(&nodes), Arc::clone(&starts));
        sim.start(name, move || {
            let incarnation = *starts.lock().entry(id).and_modify(|starts| *starts += 1).or_insert(1);
            node(id, incarnation, Instant::now(), Arc::clone(&told), Arc::clone(&nodes))
        });
    }
    let seen = Arc::clone(&nodes);
    sim.start("test", move || part(Arc::clone(&seen)));
    sim.run_until_finished("test").unwrap();
    nodes.lock().remove(&2);
    sim.crash("n2");
    let until_dead = |sim: &mut Sim, is_so: &dyn Fn() -> bool| {
        let start = sim.elapsed();
        while !is_so() {
            assert!(sim.elapsed() - start < Duration::from_secs(10));
            sim.step().unwrap();
        }
        sim.elapsed() - start
    };
    let dead = || nodes.lock().values().all(|node| node.members().borrow().live_peers().count() == 2);
    let time = until_dead(&mut sim, &dead);
    println!("dead after {time:?}");
    assert!(time < Duration::from_secs(5));
    sim.restart("n2");
    let time = until_dead(&mut sim, &|| is_whole(&nodes));
    println!("back after {time:?}");
    nodes.lock().clear();
    drop(sim);
    std::mem::take(&mut *told.lock())
}

async fn part(nodes: Nodes) -> Outcome {
    let time = until(10, "joined", || is_whole(&nodes)).await;
    println!("joined after {time:?}");
    let joined = nodes.lock()[&1].joined();
    assert_eq!(*joined.borrow(), Joined::Majority);
    let halves = ["n1", "n2"].into_iter().flat_map(|a| [(a, "n3"), (a, "n4"), ("n3", a), ("n4", a)]);
    halves.clone().for_each(|(from, to)| cut(from, to));
    let parted = || nodes.lock().values().all(|node| node.members().borrow().live_peers().count() == 1);
    until(6, "parted", parted).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    halves.for_each(|(from, to)| mend(from, to));
    let time = until(15, "whole again", || is_whole(&nodes)).await;
    println!("whole again after {time:?}");
    Ok(())
}

#[test]
fn four_nodes_live_through_a_partition_and_a_crash_and_the_same_seed_tells_the_same_partition() {
    let first = story(7);
    let of_two: Vec<_> = first
        .iter()
        .filter(|(viewer, _, _)| *viewer == 1)
        .map(|(_, _, event)| *event)
        .filter(|event| matches!(event, MemberEvent::Up(run) | MemberEvent::Dead(run) if run.node == NodeId(2)))
        .collect();
    let run = |incarnation| NodeRun { node: NodeId(2), incarnation: Incarnation(incarnation) };
    assert_eq!(of_two, [MemberEvent::Up(run(1)), MemberEvent::Dead(run(1)), MemberEvent::Up(run(2))]);
    let second = story(7);
    let parting = first.iter().zip(&second).find(|(one, other)| one != other);
    assert!(first.len() > 20 && first.len() == second.len() && parting.is_none(), "{parting:?}");
}
