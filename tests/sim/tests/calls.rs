//! Tests calls between nodes on a simulated network that is cut and repaired.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a failure here is the finding")]

use base_rpc::{Lane, Listen, Mesh, PeerStatus, Reach, Reply, Rpc, RpcConfig, Secret, Security, Service};
use base_types::{Incarnation, NodeId, NodeRun};
use bytes::Bytes;
use parking_lot::Mutex;
use simulated_net::{Outcome, Sim, TcpListener, TcpStream, cut, hold, lookup, mend};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

const PORT: u16 = 7000;
const B: NodeId = NodeId(2);

async fn node(node: u64) -> Arc<Rpc> {
    let me = NodeRun { node: NodeId(node), incarnation: Incarnation(1) };
    let listen = Listen::Bind((Ipv4Addr::UNSPECIFIED, PORT).into());
    Rpc::start(RpcConfig::new(me, "sim", listen, Security::Secret(Secret::new("s")))).await.unwrap()
}

/// Has one node call another while the network between them is cut and repaired. Returns the result of each call with
/// its time.
fn story(seed: u64) -> Vec<(Duration, String)> {
    let told: Arc<Mutex<Vec<(Duration, String)>>> = Arc::default();
    let mut sim = Sim::new(seed);
    sim.start("b", || async {
        let b = node(2).await;
        b.serve(Service::ADMIN, Arc::new(|_: NodeRun, body: Bytes, reply: Reply| reply.send(body)));
        std::future::pending().await
    });
    let tell = Arc::clone(&told);
    sim.start("a", move || calls(Arc::clone(&tell)));
    sim.run_until_finished("a").unwrap();
    std::mem::take(&mut *told.lock())
}

async fn calls(tell: Arc<Mutex<Vec<(Duration, String)>>>) -> Outcome {
    let a = node(1).await;
    a.set_peer(NodeRun { node: B, incarnation: Incarnation(1) }, (lookup("b").unwrap(), PORT).into());
    let began = tokio::time::Instant::now();
    let both = [("a", "b"), ("b", "a")];
    for i in 0u32..200 {
        match i {
            40 => both.iter().for_each(|(from, to)| cut(from, to)),
            120 => both.iter().for_each(|(from, to)| mend(from, to)),
            _ => {}
        }
        let body = Bytes::copy_from_slice(&i.to_be_bytes());
        let called = a.call(B, Lane::Data, Service::ADMIN, body.clone(), Duration::from_millis(200)).await;
        assert!(called.as_ref().map_or(true, |reply| *reply == body));
        let reach = matches!(a.peer(B).unwrap().reach, Reach::Reachable);
        tell.lock().push((began.elapsed(), format!("{i} {reach} {called:?}")));
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

#[test]
fn a_partition_is_noticed_and_mended_and_the_same_seed_tells_the_same_story() {
    let first = story(7);
    let answered = |from: usize, to: usize| first[from..to].iter().filter(|(_, told)| told.contains("Ok(")).count();
    assert_eq!(answered(0, 40), 40);
    assert_eq!(answered(41, 120), 0);
    assert!(first[119].1.contains("false"), "{:?}", first[119]);
    assert!(answered(120, 200) > 40 && answered(190, 200) == 10, "{first:#?}");
    assert_eq!(first, story(7));
}

/// Three connected nodes `a`, `b` and `c`, with the default timing.
struct Triangle {
    sim: Sim,
    /// State of `b`, as `a` knows it.
    status: Arc<Mutex<Option<PeerStatus>>>,
}

impl Triangle {
    /// Starts the nodes. `a` connects to `b` at the host `way_to_b`, which is `b` itself or `proxy`.
    fn start(way_to_b: &'static str) -> Self {
        let (mut sim, status) = (Sim::new(7), Arc::<Mutex<Option<PeerStatus>>>::default());
        for (id, name) in [(1, "a"), (2, "b"), (3, "c")] {
            let status = Arc::clone(&status);
            sim.start(name, move || member(id, if id == 1 { way_to_b } else { "b" }, Arc::clone(&status)));
        }
        sim.start("proxy", proxy);
        let mut this = Self { sim, status };
        this.run(2_000);
        assert_eq!(this.b().reach, Reach::Reachable);
        this
    }

    fn run(&mut self, millis: u32) {
        (0..millis).for_each(|_| self.sim.step().unwrap());
    }

    fn b(&self) -> PeerStatus {
        self.status.lock().clone().unwrap()
    }
}

async fn member(id: u64, way_to_b: &'static str, status: Arc<Mutex<Option<PeerStatus>>>) -> Outcome {
    let rpc = node(id).await;
    for (peer, host) in [(1, "a"), (2, way_to_b), (3, "c")] {
        rpc.set_peer(NodeRun { node: NodeId(peer), incarnation: Incarnation(1) }, (lookup(host).unwrap(), PORT).into());
    }
    loop {
        if id == 1 {
            *status.lock() = rpc.peer(B);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Forwards one connection at a time to `b`.
async fn proxy() -> Outcome {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT).into()).await?;
    loop {
        let (mut from, _) = listener.accept().await?;
        let mut to = TcpStream::connect((lookup("b").unwrap(), PORT).into()).await?;
        let _ = tokio::io::copy_bidirectional(&mut from, &mut to).await;
    }
}

#[test]
fn a_third_node_relays_soon_after_a_link_breaks() {
    // The link breaks at different points of the ping interval.
    for delay in [0, 125, 250, 375] {
        let mut nodes = Triangle::start("b");
        nodes.run(delay);
        cut("a", "b");
        cut("b", "a");
        nodes.run(1_600);
        assert_eq!(nodes.b().relay, Some(NodeId(3)), "after a delay of {delay} ms");
    }
}

#[test]
fn a_pause_of_either_node_is_no_broken_link() {
    for paused in ["a", "b"] {
        let mut nodes = Triangle::start("b");
        let connected = nodes.b().since;
        nodes.sim.suspend(paused);
        nodes.run(2_200);
        nodes.sim.resume(paused);
        nodes.run(2_000);
        assert_eq!(nodes.b().since, connected, "after a pause of {paused}");
    }
}

#[test]
fn one_stalled_connection_is_no_broken_link() {
    let mut nodes = Triangle::start("proxy");
    let connected = nodes.b().since;
    hold("a", "proxy");
    nodes.run(2_200);
    mend("a", "proxy");
    nodes.run(2_000);
    assert_eq!(nodes.b().since, connected);
}
