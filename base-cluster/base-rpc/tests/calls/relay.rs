//! Tests of two nodes that can't reach each other, while a third node reaches both.

use crate::common::{A, B, Collected, SOON, echo, eventually, run, secret, start};
use base_rpc::{CallError, Lane, Mesh, Reach, Reply, Rpc, Service};
use base_types::{NodeId, NodeRun};
use bytes::Bytes;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use tokio::net::TcpSocket;

const C: NodeId = NodeId(3);

/// Three nodes, of which A has an address for B at which nobody listens.
struct Bridge {
    a: Arc<Rpc>,
    b: Arc<Rpc>,
    c: Arc<Rpc>,
    /// Socket that keeps other programs away from that address.
    _closed: TcpSocket,
}

async fn bridge() -> Bridge {
    let start = async |node| start(run(node, 1), secret("s")).await;
    let (a, b, c) = (start(A).await, start(B).await, start(C).await);
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).unwrap();
    a.set_peer(b.me(), closed.local_addr().unwrap());
    a.set_peer(c.me(), c.local_addr());
    c.set_peer(b.me(), b.local_addr());
    eventually("C relays from A to B", || a.peer(B).unwrap().relay == Some(C)).await;
    Bridge { a, b, c, _closed: closed }
}

#[tokio::test]
async fn a_relayed_call_names_its_caller_and_gets_its_reply_or_refusal() {
    let Bridge { a, b, .. } = &bridge().await;
    let name = |from: NodeRun, _: Bytes, reply: Reply| reply.send(from.node.to_string().into());
    b.serve(Service::ADMIN, Arc::new(name));
    for lane in Lane::ALL {
        assert_eq!(a.call(B, lane, Service::ADMIN, "x".into(), SOON).await, Ok(A.to_string().into()));
    }
    assert_eq!(a.call(B, Lane::Data, Service::LIVE, "x".into(), SOON).await, Err(CallError::Refused { to: B }));
    assert!(!a.is_unreachable(B));
}

#[tokio::test]
async fn messages_stay_in_order_when_the_direct_connection_returns() {
    let Bridge { a, b, .. } = &bridge().await;
    let received = Collected::serve(&**b, Service::LIVE);
    let body = |number: u32| Bytes::copy_from_slice(&number.to_be_bytes());
    (0..500).for_each(|number| a.send(B, Lane::Data, Service::LIVE, body(number)).unwrap());
    a.call(B, Lane::Data, Service::LIVE, body(500), SOON).await.unwrap();
    assert_eq!(received.numbers(), (0..=500).collect::<Vec<_>>());

    a.set_peer(b.me(), b.local_addr());
    let mut next = 501;
    eventually("A connects to B", || {
        // Messages may get lost while the way changes.
        let _ = a.send(B, Lane::Data, Service::LIVE, body(next));
        next += 1;
        a.peer(B).is_some_and(|peer| peer.reach == Reach::Reachable && peer.relay.is_none())
    })
    .await;
    a.call(B, Lane::Data, Service::LIVE, body(next), SOON).await.unwrap();
    assert!(received.numbers().is_sorted_by(|earlier, later| earlier < later));
}

#[tokio::test]
async fn a_peer_is_unreachable_again_when_it_or_the_relay_stops() {
    for relay_stops in [false, true] {
        let Bridge { a, b, c, .. } = &bridge().await;
        echo(&**b);
        if relay_stops { c } else { b }.shutdown().await;
        eventually("A gives up the route", || a.is_unreachable(B)).await;
        let call = a.call(B, Lane::Data, Service::ADMIN, "x".into(), SOON).await;
        assert!(matches!(call, Err(CallError::Unreachable { to: B, .. })), "{call:?}");
    }
}

#[tokio::test]
async fn no_node_relays_between_two_nodes_that_refuse_each_other() {
    let Bridge { a, b, .. } = &bridge().await;
    // The connections of the relay stay open.
    b.set_security(secret("another"));
    a.set_peer(b.me(), b.local_addr());
    eventually("B refuses A", || a.peer(B).unwrap().refusal().is_some() && a.is_unreachable(B)).await;
}
