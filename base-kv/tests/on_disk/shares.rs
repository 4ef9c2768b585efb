//! Tests that the balancers give each node its share of the persistent sessions. Replicas move when nodes join and
//! leave, while messages are sent to sessions in all ranges.

use crate::in_ranges::{Node, message, queued, run, spec, start, subscriber};
use base_kv::{RangeMembers, Role};
use base_kv_api::balance::{Decision, Joined, Landscape, Liveness, NodeView};
use base_kv_api::recovery::Recovery;
use base_kv_balance::{
    Controller, RangeLeader, RangeSplit, ReplicaCnt, ReplicaCntOptions, StoreSetup, leader_elsewhere,
};
use base_rpc::MemHub;
use base_types::{NodeId, QoS, TenantId};
use inbox_api::{InboxReceiver, Insert, Origin};
use inbox_store::RANGES;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;
use tokio::time::sleep;

const SUBSCRIBERS: usize = 16;
/// No node fails in this test, so that no replica has to find out quickly that another one is gone.
const TIMING_FACTOR: u32 = 4;
/// Number of messages that are under way at the same time.
const WINDOW: usize = 20;

struct Member {
    node: Arc<Node>,
    draining: bool,
}

/// Nodes that always know the state of all others.
#[derive(Default)]
struct Cluster {
    members: Mutex<BTreeMap<usize, Member>>,
}

impl Cluster {
    fn landscape(&self, me: usize) -> Landscape {
        let members = self.members.lock();
        let view = |(node, member): (&usize, &Member)| {
            let view = NodeView {
                liveness: Liveness::Alive,
                known: true,
                draining: member.draining,
                replicas: member.node.host.replicas("inbox"),
                ..NodeView::unknown(run(*node, 1))
            };
            (run(*node, 1).node, view)
        };
        Landscape {
            me: run(me, 1).node,
            store: "inbox".into(),
            nodes: members.iter().map(view).collect(),
            joined: Joined::Majority,
            missing_seeds: 0,
            other_leaders: BTreeMap::new(),
            surveys: Vec::new(),
        }
    }

    /// Returns the number of replicas on each node if every range has three voters and no change is in progress.
    fn shares(&self) -> Option<BTreeMap<NodeId, usize>> {
        let landscape = self.landscape(0);
        let mut shares: BTreeMap<NodeId, usize> = landscape.nodes.keys().map(|node| (*node, 0)).collect();
        let replicas = || landscape.nodes.values().flat_map(|node| &node.replicas);
        let mut ranges = 0;
        for leader in replicas().filter(|replica| replica.role == Role::Leader) {
            if leader.voters.len() != 3 || !leader.learners.is_empty() || leader.changing {
                return None;
            }
            ranges += 1;
            leader.voters.values().for_each(|node| *shares.entry(*node).or_default() += 1);
        }
        (ranges == RANGES && replicas().count() == 3 * RANGES).then_some(shares)
    }

    /// Waits until each of these nodes has its share of the replicas, and the others have none.
    async fn balanced(&self, nodes: &[usize]) {
        loop {
            if let Some(shares) = self.shares() {
                let share = |node: &usize| shares.get(&run(*node, 1).node).copied().unwrap_or(0);
                let counts: Vec<usize> = nodes.iter().map(share).collect();
                let (least, most) = (*counts.iter().min().unwrap(), *counts.iter().max().unwrap());
                if most <= least + 1 && counts.iter().sum::<usize>() == 3 * RANGES {
                    return;
                }
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Runs the balancers of a node, and tells the node where the ranges are.
    async fn balance(self: Arc<Self>, me: usize, node: Arc<Node>, stop: Arc<AtomicBool>) {
        let options = ReplicaCntOptions { replace_left_after_sec: 0, ..ReplicaCntOptions::default() };
        let mut controller = Controller::new(vec![
            Box::new(RangeSplit::new((0..RANGES).map(|id| spec(id).id).collect(), 4)),
            Box::new(ReplicaCnt::new(&options, &StoreSetup::default()).unwrap()),
            Box::new(RangeLeader::default()),
        ]);
        let start = Instant::now();
        while !stop.load(Ordering::Relaxed) {
            let landscape = self.landscape(me);
            for id in 0..RANGES {
                if let Some(leader) = leader_elsewhere(&landscape, &[], spec(id).id, true) {
                    let mut replicas: Vec<_> = leader.voters.iter().map(|(id, node)| (*id, *node)).collect();
                    replicas.sort_by_key(|(replica, _)| *replica != leader.replica);
                    node.host.use_remotely(spec(id), RangeMembers { range: leader.range, replicas });
                }
            }
            if let (Decision::Now(command), _) = controller.next(start.elapsed(), &landscape) {
                let outcome = node.host.execute("inbox", command).await.map_err(|error| error.to_string());
                controller.settled(start.elapsed(), outcome);
            }
            sleep(Duration::from_millis(20)).await;
        }
    }
}

/// A node with its balancers.
struct Running {
    node: Arc<Node>,
    stop: Arc<AtomicBool>,
    balancing: JoinHandle<()>,
}

impl Running {
    async fn start(cluster: &Arc<Cluster>, hub: &MemHub, disks: &std::path::Path, at: usize) -> Self {
        let node = Arc::new(start(hub, disks, run(at, 1), TIMING_FACTOR).await);
        let (stop, member) = (Arc::new(AtomicBool::new(false)), Member { node: Arc::clone(&node), draining: false });
        cluster.members.lock().insert(at, member);
        let balancing = tokio::spawn(Arc::clone(cluster).balance(at, Arc::clone(&node), Arc::clone(&stop)));
        Self { node, stop, balancing }
    }

    async fn stop(self) {
        self.stop.store(true, Ordering::Relaxed);
        self.balancing.await.unwrap();
        self.node.host.shutdown().await.unwrap();
    }
}

/// Recovers all ranges that have lost the majority of their voters, with the replicas on these nodes. No other node
/// runs.
async fn recover(nodes: &[Running], running: &[NodeId]) {
    loop {
        let mut lost = 0;
        for host in nodes.iter().map(|node| &node.node.host) {
            for view in host.replicas("inbox") {
                let there = view.voters.values().filter(|home| running.contains(home)).count();
                if 2 * there > view.voters.len() {
                    continue;
                }
                lost += 1;
                let (range, config, survivor) = (view.range, view.config, view.replica);
                let (unreachable_are_lost, complete_only, known) = (true, false, BTreeMap::new());
                let order = Recovery { range, config, survivor, unreachable_are_lost, complete_only, known };
                // The lost voters count as working for a while.
                if let Err(error) = host.recover("inbox", order).await {
                    println!("{error}");
                }
            }
        }
        if lost == 0 {
            return;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Sends messages to all receivers until it is stopped, and returns how many there were. Fails if a message is refused.
async fn publish(node: Arc<Node>, receivers: Vec<InboxReceiver>, stop: Arc<AtomicBool>) -> u16 {
    let (mut waiting, mut next) = (VecDeque::new(), 0);
    while !stop.load(Ordering::Relaxed) || !waiting.is_empty() {
        if waiting.len() < WINDOW && !stop.load(Ordering::Relaxed) {
            let (tenant, message) = (TenantId::default(), Arc::new(message(next, QoS::AtLeastOnce)));
            waiting.push_back(node.inbox.insert(Insert {
                tenant,
                message,
                receivers: receivers.clone(),
                origin: Origin::None,
                chain: None,
            }));
            next += 1;
            sleep(Duration::from_millis(2)).await;
        } else if let Some(sent) = waiting.pop_front() {
            sent.await.unwrap();
        }
    }
    next
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_move_when_nodes_join_and_leave_and_no_message_is_lost() {
    let (hub, disks, cluster) = (MemHub::default(), tempfile::tempdir().unwrap(), Arc::<Cluster>::default());
    let mut nodes = Vec::new();
    for at in 0..4 {
        nodes.push(Running::start(&cluster, &hub, disks.path(), at).await);
    }
    cluster.balanced(&[0, 1, 2, 3]).await;
    let mut receivers = Vec::new();
    for n in 0..SUBSCRIBERS {
        nodes[n % 4].node.inbox.ready().await;
        receivers.push(subscriber(&nodes[n % 4].node, run(n % 4, 1), n).await);
    }
    let stop = Arc::new(AtomicBool::new(false));
    let publisher = tokio::spawn(publish(Arc::clone(&nodes[0].node), receivers, Arc::clone(&stop)));

    nodes.push(Running::start(&cluster, &hub, disks.path(), 4).await);
    cluster.balanced(&[0, 1, 2, 3, 4]).await;
    cluster.members.lock().get_mut(&1).unwrap().draining = true;
    cluster.balanced(&[0, 2, 3, 4]).await;
    cluster.members.lock().remove(&1);
    nodes.remove(1).stop().await;
    hub.leave(run(1, 1).node);

    sleep(Duration::from_millis(100)).await;
    stop.store(true, Ordering::Relaxed);
    let sent = publisher.await.unwrap();
    let new = &nodes.last().unwrap().node;
    for n in 0..SUBSCRIBERS {
        let got = queued(new, run(4, 1), &format!("subscriber-{n}")).await;
        assert!(
            got.iter().copied().eq(0..sent),
            "subscriber {n} misses some of {sent} messages, or got others: {got:?}"
        );
    }
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_return_after_a_recovery_serve_all_sessions() {
    let (hub, disks, cluster) = (MemHub::default(), tempfile::tempdir().unwrap(), Arc::<Cluster>::default());
    let mut nodes = Vec::new();
    for at in 0..4 {
        nodes.push(Running::start(&cluster, &hub, disks.path(), at).await);
    }
    cluster.balanced(&[0, 1, 2, 3]).await;
    for n in 0..SUBSCRIBERS {
        subscriber(&nodes[0].node, run(0, 1), n).await;
    }
    // Every range has voters on three of the four nodes, so half of the ranges lose their majority.
    for at in [3, 2] {
        hub.leave(run(at, 1).node);
        cluster.members.lock().remove(&at);
        nodes.remove(at).stop().await;
    }
    recover(&nodes, &[run(0, 1).node, run(1, 1).node]).await;

    for at in [2, 3] {
        nodes.push(Running::start(&cluster, &hub, disks.path(), at).await);
    }
    cluster.balanced(&[0, 1, 2, 3]).await;
    for at in [2, 3] {
        for n in 0..SUBSCRIBERS {
            let read = queued(&nodes[at].node, run(at, 1), &format!("subscriber-{n}")).await;
            assert!(read.is_empty(), "node {at} has messages for subscriber {n} again");
        }
    }
    for node in nodes {
        node.stop().await;
    }
}
