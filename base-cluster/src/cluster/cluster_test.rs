//! Tests of the cluster membership with whole nodes in one process: packets go over a network in memory, calls over a
//! [`MemHub`], and time is simulated.

use super::*;
use crate::member::{Member, MemberState};
use crate::options::Secret;
use base_rpc::{CallError, CallFuture, Handler, Lane, Listen, MemHub, MemMesh, Mesh, Rpc, RpcConfig, Security};
use base_types::Incarnation;
use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

type Packet = (Vec<u8>, SocketAddr);

/// Simulated network with all nodes.
#[derive(Clone, Default)]
struct World(Arc<WorldInner>);

#[derive(Default)]
struct WorldInner {
    sockets: Mutex<BTreeMap<SocketAddr, mpsc::Sender<Packet>>>,
    /// Cut links for packets, as pairs of sender and receiver.
    cut: Mutex<BTreeSet<(SocketAddr, SocketAddr)>>,
    /// Pairs of caller and called node whose calls fail. Calls in the opposite direction still succeed.
    refused: Mutex<BTreeSet<(NodeId, NodeId)>>,
    hub: MemHub,
    /// Number of calls about shared values, over the connections for bulk data.
    calls: AtomicUsize,
}

struct MemSocket {
    world: World,
    addr: SocketAddr,
    receiver: tokio::sync::Mutex<mpsc::Receiver<Packet>>,
}

struct MemLinks {
    world: World,
    mesh: MemMesh,
    peers: Mutex<BTreeMap<NodeId, (NodeRun, SocketAddr)>>,
}

/// Node under test.
struct Node<L = MemLinks> {
    cluster: Cluster,
    links: Arc<L>,
}

/// Returns the address of a node. Node 103 has that of node 3, and so on.
fn at(node: u64) -> SocketAddr {
    let node = node % 100;
    SocketAddr::from(([10, 0, 0, node as u8], 7000))
}

fn run(node: u64, incarnation: u64) -> NodeRun {
    NodeRun { node: NodeId(node), incarnation: Incarnation(incarnation) }
}

impl World {
    async fn boot(&self, node: u64, incarnation: u64, seeds: &[u64]) -> Node {
        self.boot_with(node, incarnation, seeds, &self.0.hub, vec![Secret::new("s3cret")], false).await
    }

    /// Starts a node without a secret. It can call the other nodes on `hub`. `is_certified` is false for a node of an
    /// earlier release, and for one without a certificate.
    async fn boot_without_secret(&self, node: u64, seeds: &[u64], hub: &MemHub, is_certified: bool) -> Node {
        self.boot_with(node, 1, seeds, hub, Vec::new(), is_certified).await
    }

    async fn boot_with(
        &self,
        node: u64,
        incarnation: u64,
        seeds: &[u64],
        hub: &MemHub,
        secrets: Vec<Secret>,
        is_certified: bool,
    ) -> Node {
        let (sender, receiver) = mpsc::channel(1024);
        self.0.sockets.lock().insert(at(node), sender);
        let socket = MemSocket { world: self.clone(), addr: at(node), receiver: receiver.into() };
        let me = run(node, incarnation);
        let links = Arc::new(MemLinks { world: self.clone(), mesh: hub.enter(me), peers: Mutex::default() });
        let options = ClusterOptions {
            me,
            env: "test".into(),
            advertise: None,
            seeds: seeds.iter().map(|seed| at(*seed).to_string()).collect(),
            secrets,
            is_certified,
            timing_factor: 1,
            seed: Some(7),
        };
        let cluster = Cluster::start(options, Arc::clone(&links), socket).await.unwrap();
        Node { cluster, links }
    }

    /// Starts the nodes `1..=n` and waits until they have found each other.
    async fn cluster(&self, n: u64) -> Vec<Node> {
        let seeds: Vec<_> = (1..=n).collect();
        let mut nodes = Vec::new();
        for node in 1..=n {
            nodes.push(self.boot(node, 1, &seeds).await);
        }
        for node in &nodes {
            node.until(10, "joined", |node| *node.cluster.joined().borrow() == Joined::Majority).await;
            node.until(10, "all live", |node| node.live().len() as u64 == n).await;
        }
        nodes
    }

    fn cut(&self, a: u64, b: u64) {
        self.0.cut.lock().extend([(at(a), at(b)), (at(b), at(a))]);
        self.0.hub.cut(NodeId(a), NodeId(b));
        self.0.hub.cut(NodeId(b), NodeId(a));
    }

    fn heal(&self) {
        self.0.cut.lock().clear();
        self.0.hub.heal();
    }

    /// Crashes a node: it disappears from the network without a farewell.
    fn kill(&self, node: Node) {
        self.0.hub.leave(node.cluster.me().node);
        self.0.sockets.lock().remove(&node.cluster.advertised());
    }
}

impl<L> Node<L> {
    async fn until(&self, seconds: u64, what: &str, is_so: impl Fn(&Self) -> bool) -> Duration {
        let start = Instant::now();
        while !is_so(self) {
            let waited = start.elapsed();
            assert!(waited < Duration::from_secs(seconds), "{what}: {:?}", self.cluster.members().borrow());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        start.elapsed()
    }

    fn live(&self) -> BTreeSet<u64> {
        let members = self.cluster.members();
        let members = members.borrow();
        members.nodes.values().filter(|member| member.state.is_live()).map(|member| member.run.node.0).collect()
    }

    fn member(&self, node: u64) -> Option<Member> {
        self.cluster.members().borrow().get(NodeId(node)).cloned()
    }

    fn state(&self, node: u64) -> Option<MemberState> {
        self.member(node).map(|member| member.state)
    }

    fn fact(&self, node: u64, key: &str) -> Option<Bytes> {
        self.cluster.facts().borrow().get(NodeId(node), key).cloned()
    }
}

impl Datagrams for MemSocket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let Some((packet, from)) = self.receiver.lock().await.recv().await else { return std::future::pending().await };
        buffer[..packet.len()].copy_from_slice(&packet);
        Ok((packet.len(), from))
    }

    fn try_recv_from(&self, _buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        Err(io::ErrorKind::WouldBlock.into())
    }

    fn try_send_to(&self, packet: &[u8], to: SocketAddr) -> io::Result<()> {
        let world = &self.world.0;
        if !world.cut.lock().contains(&(self.addr, to))
            && let Some(socket) = world.sockets.lock().get(&to)
        {
            let _ = socket.try_send((packet.to_vec(), self.addr));
        }
        Ok(())
    }
}

impl Mesh for MemLinks {
    fn me(&self) -> NodeRun {
        self.mesh.me()
    }

    fn call(&self, to: NodeId, lane: Lane, service: Service, body: Bytes, deadline: Duration) -> CallFuture {
        let is_known = self.peers.lock().contains_key(&to);
        if !is_known || self.world.0.refused.lock().contains(&(self.me().node, to)) {
            let error = CallError::Unreachable { to, cause: "test".into() };
            return Box::pin(std::future::ready(Err(error)));
        }
        if lane == Lane::Bulk {
            self.world.0.calls.fetch_add(1, Ordering::Relaxed);
        }
        self.mesh.call(to, lane, service, body, deadline)
    }

    fn send(&self, to: NodeId, lane: Lane, service: Service, body: Bytes) -> Result<(), CallError> {
        self.mesh.send(to, lane, service, body)
    }

    fn serve(&self, service: Service, handler: Arc<dyn Handler>) {
        self.mesh.serve(service, handler);
    }
}

impl Links for MemLinks {
    fn set_peer(&self, run: NodeRun, addr: SocketAddr) {
        self.peers.lock().insert(run.node, (run, addr));
    }

    fn forget_peer(&self, node: NodeId) {
        self.peers.lock().remove(&node);
    }
}

#[tokio::test(start_paused = true)]
async fn what_a_node_publishes_is_known_to_all_at_once_and_to_who_comes_later() {
    let world = World::default();
    let nodes = world.cluster(3).await;
    nodes[0].cluster.publish("roles", "a").unwrap();
    for node in &nodes {
        let time = node.until(1, "the fact", |node| node.fact(1, "roles").as_deref() == Some(b"a")).await;
        assert!(time < Duration::from_millis(200), "{time:?}");
    }
    nodes[0].cluster.publish("roles", "b").unwrap();
    nodes[0].cluster.publish("load", vec![7; 1 << 20]).unwrap();
    nodes[0].cluster.publish("more", vec![8; 1 << 20]).unwrap();
    let late = world.boot(4, 1, &[2]).await;
    late.until(5, "the late node has all facts", |late| {
        late.fact(1, "roles").as_deref() == Some(b"b") && late.fact(1, "more").is_some_and(|fact| fact.len() == 1 << 20)
    })
    .await;
    nodes[0].cluster.retract("load");
    late.until(1, "the fact is retracted", |late| late.fact(1, "load").is_none()).await;
    assert_eq!(nodes[0].cluster.publish("x", vec![0; (1 << 20) + 1]), Err(FactError::TooLarge((1 << 20) + 1)));
    assert_eq!(nodes[0].cluster.publish("", "x"), Err(FactError::Key(0)));
}

#[tokio::test(start_paused = true)]
async fn a_storm_of_changes_is_told_in_few_calls() {
    let world = World::default();
    let nodes = world.cluster(2).await;
    let before = world.0.calls.load(Ordering::Relaxed);
    for change in 0..1000u32 {
        nodes[0].cluster.publish("load", change.to_be_bytes().to_vec()).unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    nodes[1].until(1, "the last one", |node| node.fact(1, "load").as_deref() == Some(&999u32.to_be_bytes())).await;
    let calls = world.0.calls.load(Ordering::Relaxed) - before;
    assert!(calls <= 30, "{calls} calls in a second, including comparisons");
}

#[tokio::test(start_paused = true)]
async fn facts_get_to_the_other_side_when_a_partition_heals() {
    let world = World::default();
    let nodes = world.cluster(4).await;
    for (a, b) in [(1, 3), (1, 4), (2, 3), (2, 4)] {
        world.cut(a, b);
    }
    nodes[0].until(6, "the halves part", |node| node.live() == [1, 2].into()).await;
    nodes[2].until(6, "the halves part", |node| node.live() == [3, 4].into()).await;
    assert!(matches!(*nodes[0].cluster.joined().borrow(), Joined::Looking { .. }));
    nodes[0].cluster.publish("side", "left").unwrap();
    nodes[3].cluster.publish("side", "right").unwrap();
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(nodes[2].fact(1, "side"), None);
    world.heal();
    for node in &nodes {
        let both = |node: &Node| node.fact(1, "side").is_some() && node.fact(4, "side").is_some();
        node.until(15, "all nodes are live and have both facts", |node| node.live().len() == 4 && both(node)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_fact_gets_around_a_link_that_is_cut() {
    let world = World::default();
    let nodes = world.cluster(3).await;
    world.cut(1, 3);
    nodes[0].cluster.publish("k", "v").unwrap();
    nodes[2].until(5, "the fact arrives through node 2", |node| node.fact(1, "k").is_some()).await;
    let down = |node: &Node| node.member(1).is_some_and(|member| member.rpc == Some(false) && member.state.is_live());
    nodes[2].until(10, "node 1 is alive, but can't be called", down).await;
    world.heal();
    nodes[2]
        .until(10, "node 1 can be called again", |node| node.member(1).is_some_and(|member| member.rpc == Some(true)))
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_crash_a_new_run_and_a_good_bye() {
    let world = World::default();
    let mut nodes = world.cluster(3).await;
    nodes[0].until(5, "calls go", |node| node.member(3).is_some_and(|member| member.rpc == Some(true))).await;
    let mut events = nodes[0].cluster.events();
    let third = nodes.pop().unwrap();
    third.cluster.publish("k", "old").unwrap();
    nodes[0].until(1, "told", |node| node.fact(3, "k").is_some()).await;
    world.kill(third);
    let time = nodes[0].until(5, "dead", |node| matches!(node.state(3), Some(MemberState::Dead(_)))).await;
    println!("dead after {time:?}");
    assert!(nodes[0].fact(3, "k").is_some(), "the facts of the dead are kept for a while");
    assert!(
        nodes[0].links.peers.lock().contains_key(&NodeId(3)),
        "a dead node can still be called, because it may only be cut off"
    );
    let third = world.boot(3, 2, &[1, 2]).await;
    nodes[0].until(5, "back", |node| node.live().contains(&3) && node.fact(3, "k").is_none()).await;
    assert_eq!(nodes[0].links.peers.lock()[&NodeId(3)], (run(3, 2), at(3)));
    third.cluster.leave().await;
    for node in &nodes {
        let time = node.until(1, "left", |node| matches!(node.state(3), Some(MemberState::Left(_)))).await;
        assert_eq!(time, Duration::ZERO, "all nodes know it when leave() returns");
        assert!(!node.links.peers.lock().contains_key(&NodeId(3)));
    }
    assert!(matches!(third.state(3), Some(MemberState::Left(_))));
    let seen: Vec<_> = std::iter::from_fn(|| events.try_recv().ok()).collect();
    use MemberEvent::{Dead, Left, Up};
    assert_eq!(seen, [Dead(run(3, 1)), Up(run(3, 2)), Left(run(3, 2))]);
}

#[tokio::test(start_paused = true)]
async fn a_dead_node_is_no_longer_called_when_another_one_has_its_address() {
    let world = World::default();
    let mut nodes = world.cluster(3).await;
    world.kill(nodes.pop().unwrap());
    nodes[0].until(5, "dead", |node| matches!(node.state(3), Some(MemberState::Dead(_)))).await;
    nodes.push(world.boot(103, 1, &[1, 2]).await);
    for node in &nodes {
        node.until(15, "the new node has joined", |node| node.live() == [1, 2, 103].into()).await;
        node.until(15, "the old one is not called", |node| !node.links.peers.lock().contains_key(&NodeId(3))).await;
    }
}

#[tokio::test(start_paused = true)]
async fn facts_of_the_dead_are_dropped_after_ten_minutes_and_stay_away() {
    let world = World::default();
    let mut nodes = world.cluster(4).await;
    for (node, key) in nodes.iter().zip(["1", "2", "3", "4"]) {
        node.cluster.publish("k", key).unwrap();
    }
    nodes[0].until(1, "told", |node| node.fact(4, "k").is_some()).await;
    world.kill(nodes.pop().unwrap());
    nodes[0].until(5, "dead", |node| !node.live().contains(&4)).await;
    // This node has never seen node 4 alive, and learns of it only from shared values.
    let late = world.boot(5, 1, &[1]).await;
    late.until(5, "the late node has the facts of the dead node", |node| node.fact(4, "k").is_some()).await;
    late.until(15, "the late node sees node 4 as dead", |node| matches!(node.state(4), Some(MemberState::Dead(_))))
        .await;
    tokio::time::sleep(Duration::from_secs(570)).await;
    assert!(nodes[0].fact(4, "k").is_some());
    tokio::time::sleep(Duration::from_secs(70)).await;
    assert!(nodes.iter().chain([&late]).all(|node| node.fact(4, "k").is_none()));
    assert!(nodes[0].fact(3, "k").is_some());
    let back = world.boot(4, 2, &[1]).await;
    back.cluster.publish("k", "new").unwrap();
    late.until(5, "the facts of the restarted node arrive", |node| node.fact(4, "k").is_some()).await;
}

#[tokio::test(start_paused = true)]
async fn values_that_the_others_have_forgotten_are_not_sent_to_them_without_end() {
    let world = World::default();
    let mut nodes = world.cluster(3).await;
    nodes[2].cluster.publish("k", "v").unwrap();
    nodes[0].until(1, "told", |node| node.fact(3, "k").is_some()).await;
    world.kill(nodes.pop().unwrap());
    tokio::time::sleep(Duration::from_secs(300)).await;
    // This node learns later than the others that node 3 is dead, so it also forgets node 3 later.
    let late = world.boot(4, 1, &[1]).await;
    late.until(5, "the late node has the facts of the dead node", |node| node.fact(3, "k").is_some()).await;
    tokio::time::sleep(Duration::from_secs(310)).await;
    assert!(nodes.iter().all(|node| node.fact(3, "k").is_none()) && late.fact(3, "k").is_some());
    let before = world.0.calls.load(Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(10)).await;
    let calls = world.0.calls.load(Ordering::Relaxed) - before;
    assert!(calls <= 100, "{calls} calls in 10 s, in which each of three nodes makes ten comparisons");
}

#[tokio::test(start_paused = true)]
async fn an_eviction_holds_everywhere_also_for_who_comes_later() {
    let world = World::default();
    let nodes = world.cluster(4).await;
    assert_eq!(nodes[0].cluster.evict(NodeId(99)).await, Err(EvictError::Unknown(NodeId(99))));
    assert_eq!(nodes[0].cluster.evict(NodeId(1)).await, Err(EvictError::Myself));
    nodes[0].cluster.evict(NodeId(4)).await.unwrap();
    for node in &nodes {
        node.until(5, "dead", |node| matches!(node.state(4), Some(MemberState::Dead(_)))).await;
    }
    nodes[3].until(2, "the evicted node knows the reason", |node| node.cluster.problems() == [Problem::Evicted]).await;
    // The seeds of this node don't include node 1, which ordered the eviction.
    let late = world.boot(5, 1, &[2, 4]).await;
    late.until(5, "in", |node| node.live() == [1, 2, 3, 5].into()).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(late.live(), [1, 2, 3, 5].into());
    let mut nodes = nodes;
    world.kill(nodes.pop().unwrap());
    let again = world.boot(4, 2, &[1, 2]).await;
    for node in nodes.iter().chain([&late, &again]) {
        node.until(10, "back", |node| node.live().len() == 5).await;
    }
    assert_eq!(again.cluster.problems(), []);
}

#[tokio::test(start_paused = true)]
async fn an_evicted_node_without_gossip_packets_learns_of_it_once_it_can_be_called() {
    let world = World::default();
    let nodes = world.cluster(3).await;
    world.cut(1, 3);
    world.cut(2, 3);
    nodes[2].until(30, "node 3 is alone", |node| node.live() == [3].into()).await;
    nodes[0].until(30, "node 3 is dead", |node| node.live() == [1, 2].into()).await;
    nodes[0].cluster.evict(NodeId(3)).await.unwrap();
    nodes[2].cluster.publish("k", "v").unwrap();
    tokio::time::sleep(Duration::from_secs(30)).await;
    world.0.hub.heal();
    nodes[2].until(4, "node 3 knows", |node| node.cluster.problems() == [Problem::Evicted]).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(nodes[0].fact(3, "k"), None, "an evicted node changes nothing in the cluster");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_nobody_can_call_says_so() {
    let world = World::default();
    let nodes = world.cluster(3).await;
    world.0.refused.lock().extend([(NodeId(1), NodeId(3)), (NodeId(2), NodeId(3))]);
    let no_calls = |node: &Node| matches!(node.cluster.problems()[..], [Problem::NoCalls { .. }]);
    nodes[2].until(5, "node 3 reports the problem", no_calls).await;
    assert_eq!(nodes[0].cluster.problems(), []);
    world.0.refused.lock().remove(&(NodeId(1), NodeId(3)));
    nodes[2].until(5, "the problem ends when one node can call it", |node| node.cluster.problems().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn five_nodes_join_though_the_first_seed_is_dead() {
    let world = World::default();
    let mut nodes = Vec::new();
    let start = Instant::now();
    for node in [5, 3, 2, 4] {
        nodes.push(world.boot(node, 1, &[1, 2, 3]).await);
    }
    for node in &nodes {
        node.until(10, "joined", |node| *node.cluster.joined().borrow() == Joined::Majority).await;
        node.until(10, "all", |node| node.live() == [2, 3, 4, 5].into()).await;
    }
    println!("joined after {:?}", start.elapsed());
    // A node whose only seed does not exist reports the problem and goes on looking.
    let lonely = world.boot(9, 1, &[77]).await;
    lonely
        .until(6, "it reports the problem", |node| matches!(node.cluster.problems()[..], [Problem::NoSeed { .. }]))
        .await;
}

/// Binds a TCP and a UDP socket to the same port number. A number that is free for TCP may be taken for UDP, so this
/// can take several attempts.
async fn sockets() -> (base_rpc::net::TcpListener, base_rpc::net::UdpSocket) {
    loop {
        let listener = base_rpc::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        if let Ok(socket) = base_rpc::net::UdpSocket::bind(listener.local_addr().unwrap()).await {
            return (listener, socket);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_program_without_a_certificate_can_neither_join_nor_evict() {
    let world = World::default();
    let (hub, seeds) = (&world.0.hub, [1, 2, 3]);
    let mut nodes = Vec::new();
    for node in seeds {
        nodes.push(world.boot_without_secret(node, &seeds, hub, true).await);
    }
    for node in &nodes {
        node.until(10, "all live", |node| node.live().len() == 3).await;
    }
    // Without a certificate, the calls of this program reach nobody.
    let stranger = world.boot_without_secret(9, &seeds, &MemHub::default(), false).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(stranger.cluster.evict(NodeId(2)).await, Err(EvictError::Unknown(NodeId(2))));
    for node in &nodes {
        assert_eq!((node.live(), node.cluster.problems()), (seeds.into(), Vec::new()));
        assert_eq!(node.member(9), None);
    }
    // Nodes still notice that one of them has died, and take it back.
    world.kill(nodes.remove(2));
    nodes[0].until(10, "dead", |node| matches!(node.state(3), Some(MemberState::Dead(_)))).await;
    // This program without a certificate pretends to be a later process of node 3. If a node believed it, the node
    // would refuse the real node 3 as an older process.
    let pretender = world.boot_with(3, 99, &seeds, &MemHub::default(), Vec::new(), false).await;
    for _ in 0..50 {
        tokio::time::sleep(Duration::from_millis(100)).await;
        for node in &nodes {
            let known = node.links.peers.lock().get(&NodeId(3)).map(|(run, _)| run.incarnation);
            assert!(known < Some(Incarnation(99)));
        }
    }
    world.kill(pretender);
    let again = world.boot_with(3, 2, &seeds, hub, Vec::new(), true).await;
    for node in nodes.iter().chain([&again]) {
        node.until(10, "all live again", |node| node.live().len() == 3).await;
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_with_certificates_can_call_each_other_again_after_a_fault() {
    let world = World::default();
    let (hub, seeds) = (&world.0.hub, [1, 2, 3]);
    let mut nodes = Vec::new();
    for node in seeds {
        nodes.push(world.boot_without_secret(node, &seeds, hub, true).await);
    }
    let can_call = |node: &Node, peer| node.member(peer).is_some_and(|member| member.rpc == Some(true));
    for node in &nodes {
        node.until(10, "all live", |node| node.live().len() == 3).await;
    }
    // Node 1 gets the packets and calls of the others, but nothing from node 1 arrives.
    for other in [2, 3] {
        world.0.cut.lock().insert((at(1), at(other)));
        hub.cut(NodeId(1), NodeId(other));
    }
    let mut has_declared_dead = false;
    for _ in 0..300 {
        tokio::time::sleep(Duration::from_millis(100)).await;
        has_declared_dead |= nodes[0].live().len() < 3;
        let linked = nodes[0].links.peers.lock().len();
        assert_eq!(linked, 2, "node 1 must keep the addresses of nodes that are only cut off");
    }
    assert!(has_declared_dead);
    world.heal();
    nodes[0].until(20, "calls go again", |node| can_call(node, 2) && can_call(node, 3)).await;
    // Node 3 is restarted while node 1 can't call it.
    world.kill(nodes.remove(2));
    nodes[0].until(10, "dead", |node| !node.live().contains(&3)).await;
    world.0.refused.lock().insert((NodeId(1), NodeId(3)));
    let _again = world.boot_with(3, 2, &seeds, hub, Vec::new(), true).await;
    nodes[0].until(20, "node 3 is live again", |node| node.live().len() == 3).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    world.0.refused.lock().clear();
    nodes[0].until(10, "node 1 can call node 3 again", |node| can_call(node, 3)).await;
}

#[tokio::test(start_paused = true)]
async fn nodes_with_certificates_work_with_those_of_an_earlier_release() {
    let world = World::default();
    let (hub, seeds) = (&world.0.hub, [1, 2, 3]);
    let mut nodes = Vec::new();
    for node in seeds {
        nodes.push(world.boot_without_secret(node, &seeds, hub, node == 3).await);
    }
    for node in &nodes {
        node.until(10, "all live", |node| node.live().len() == 3).await;
    }
    // A rolling upgrade: the nodes restart one after the other.
    for node in [1, 2] {
        world.kill(nodes.remove(0));
        nodes.push(world.boot_with(node, 2, &seeds, hub, Vec::new(), true).await);
        for node in &nodes {
            node.until(20, "all live after the restart", |node| node.live().len() == 3).await;
        }
    }
    tokio::time::sleep(Duration::from_secs(10)).await;
    nodes.iter().for_each(|node| assert_eq!(node.live().len(), 3));
}

#[tokio::test]
async fn nodes_on_real_sockets_meet_and_miss_each_other() {
    /// Limit in seconds. The clock is real, and the machine may be busy.
    const SOON: u64 = 300;
    let mut nodes: Vec<Node<Rpc>> = Vec::new();
    let mut seeds = Vec::new();
    for node in 1..=3 {
        let (listener, socket) = sockets().await;
        seeds.push(format!("localhost:{}", socket.local_addr().unwrap().port()));
        let security = Security::Secret(base_rpc::Secret::new("s3cret"));
        let links = Rpc::start(RpcConfig::new(run(node, 1), "test", Listen::Bound(listener), security)).await.unwrap();
        let options = ClusterOptions {
            me: run(node, 1),
            env: "test".into(),
            advertise: None,
            seeds: seeds.clone(),
            secrets: vec![Secret::new("s3cret")],
            is_certified: false,
            timing_factor: 1,
            seed: None,
        };
        let cluster = Cluster::start(options, Arc::clone(&links), socket).await.unwrap();
        nodes.push(Node { cluster, links });
    }
    for node in &nodes {
        let time = node.until(SOON, "all", |node| node.live() == [1, 2, 3].into()).await;
        println!("joined after {time:?}");
    }
    nodes[1].until(SOON, "joined", |node| *node.cluster.joined().borrow() == Joined::Majority).await;
    let is_alone = |node: &Node<Rpc>| *node.cluster.joined().borrow() == Joined::Alone;
    nodes[0].until(SOON, "its only seed is a name for itself", is_alone).await;
    nodes[0].cluster.publish("k", vec![7; 1 << 20]).unwrap();
    let time = nodes[2].until(SOON, "the fact", |node| node.fact(1, "k").is_some()).await;
    println!("a fact of 1 MiB after {time:?}");
    let can =
        |node: &Node<Rpc>| [1, 3].iter().all(|peer| node.member(*peer).is_some_and(|peer| peer.rpc == Some(true)));
    nodes[1].until(SOON, "calls go", can).await;
    nodes.remove(0).links.shutdown().await;
    let time = nodes[0].until(SOON, "dead", |node| matches!(node.state(1), Some(MemberState::Dead(_)))).await;
    println!("dead after {time:?}");
    nodes[1].cluster.leave().await;
    nodes[0].until(SOON, "left", |node| matches!(node.state(3), Some(MemberState::Left(_)))).await;
    assert!(nodes[0].cluster.packets().taken > 0);
}

#[tokio::test]
async fn a_socket_on_all_addresses_advertises_the_one_that_leads_to_the_seeds() {
    let world = World::default();
    let links =
        Arc::new(MemLinks { world: world.clone(), mesh: world.0.hub.enter(run(1, 1)), peers: Mutex::default() });
    let options = |seeds: &[&str], host: Option<&str>| ClusterOptions {
        me: run(1, 1),
        env: "test".into(),
        advertise: host.map(|host| Advertise { host: host.into(), port: 0 }),
        seeds: seeds.iter().map(|seed| (*seed).to_owned()).collect(),
        secrets: vec![],
        is_certified: false,
        timing_factor: 1,
        seed: None,
    };
    let start = async |options| {
        let socket = base_rpc::net::UdpSocket::bind("0.0.0.0:0").await.unwrap();
        Cluster::start(options, Arc::clone(&links), socket).await
    };
    let error = start(options(&[], None)).await.unwrap_err();
    assert!(matches!(error, StartError::NoAddress { .. }) && error.to_string().contains("clusterConfig.host"));
    let cluster = start(options(&["127.0.0.1:9"], None)).await.unwrap();
    assert!(cluster.advertised().ip().is_loopback() && cluster.advertised().port() != 0);
    let cluster = start(options(&[], Some("127.0.0.2"))).await.unwrap();
    assert_eq!(cluster.advertised().ip().to_string(), "127.0.0.2");
    assert_eq!(*cluster.joined().borrow(), Joined::Alone);
}
