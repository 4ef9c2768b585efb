//! Tests persistent sessions that are spread over eight ranges, with real Raft logs on disk. Each range has replicas on
//! three of four nodes, and each node dies while it sends messages to sessions in all ranges.

use crate::in_ranges::{Node, attach, client, message, queued, run, spec, start, subscriber};
use base_kv::{RangeMembers, Role};
use base_kv_api::balance::{Command, ReplicaView};
use base_rpc::MemHub;
use base_types::{PacketId, QoS, TenantId};
use inbox_api::{Commit, InboxReceiver, Insert, Origin, SessionVersion};
use inbox_store::RANGES;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const NODES: usize = 4;
const SUBSCRIBERS: usize = 16;
/// Number of messages that the publisher sends before each death of its node.
const AT_ONCE: u16 = 40;
/// Number of acknowledgements that the publisher gets from each node before the node dies.
const ACKNOWLEDGED: [usize; NODES] = [0, 1, 5, 20];

async fn leader(nodes: &[Node], id: usize) -> (usize, ReplicaView) {
    loop {
        for (at, node) in nodes.iter().enumerate() {
            let mut views = node.host.replicas("inbox").into_iter();
            if let Some(view) = views.find(|view| view.range.id == spec(id).id && view.role == Role::Leader) {
                return (at, view);
            }
        }
        sleep(Duration::from_millis(5)).await;
    }
}

/// Creates a range with voters on three nodes, and returns its members. The node before the first of them has none.
async fn create(nodes: &[Node], id: usize) -> RangeMembers {
    let members: Vec<usize> = (id..id + NODES - 1).map(|node| node % NODES).collect();
    nodes[members[0]].host.execute("inbox", Command::Bootstrap { id: spec(id).id }).await.unwrap();
    loop {
        let (at, view) = leader(nodes, id).await;
        let (range, config, count) = (view.range, view.config, view.voters.len() + view.learners.len());
        let command = if count < members.len() {
            Command::AddLearner { range, config, node: run(members[count], 1).node }
        } else if !view.learners.is_empty() {
            let voters = view.voters.keys().chain(view.learners.keys()).copied().collect();
            Command::ChangeVoters { range, config, voters }
        } else {
            let replicas = view.voters.iter().map(|(replica, node)| (*replica, *node)).collect();
            return RangeMembers { range, replicas };
        };
        if let Err(error) = nodes[at].host.execute("inbox", command).await {
            println!("{error}");
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Lets a node use the ranges of which it has no replica, and waits until it serves clients.
async fn join(nodes: &[Node], node: usize, members: &[RangeMembers]) {
    for id in (0..RANGES).filter(|id| (id + NODES - 1) % NODES == node) {
        nodes[node].host.use_remotely(spec(id), members[id].clone());
    }
    nodes[node].inbox.ready().await;
}

/// Returns the n-th message of the publisher. Every third one has QoS 1, and the others have QoS 2.
fn insert(n: u16, version: SessionVersion, receivers: &[InboxReceiver]) -> Insert {
    let (inbox, packet_id) = (client("publisher"), PacketId::new(n + 1).unwrap());
    let message = message(n, if n.is_multiple_of(3) { QoS::AtLeastOnce } else { QoS::ExactlyOnce });
    let origin = match message.qos {
        QoS::ExactlyOnce => Origin::Inbound { inbox, version, packet_id, has_other_receivers: false, members: None },
        _ => Origin::None,
    };
    Insert {
        tenant: TenantId::default(),
        message: Arc::new(message),
        receivers: receivers.to_vec(),
        origin,
        chain: None,
    }
}

/// Sends PUBREL for a message of the publisher.
async fn release(node: &Node, version: SessionVersion, n: u16) {
    let commit = Commit { released_inbound: vec![PacketId::new(n + 1).unwrap()], ..Commit::default() };
    node.inbox.commit(&client("publisher"), version, commit).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_session_gets_every_message_in_order_although_the_publishers_nodes_die() {
    let (hub, disks) = (MemHub::default(), tempfile::tempdir().unwrap());
    let mut nodes = Vec::new();
    for node in 0..NODES {
        nodes.push(start(&hub, disks.path(), run(node, 1), 1).await);
    }
    let mut members = Vec::new();
    for id in 0..RANGES {
        members.push(create(&nodes, id).await);
    }
    for node in 0..NODES {
        join(&nodes, node, &members).await;
    }
    let mut receivers = Vec::new();
    for n in 0..SUBSCRIBERS {
        let node = n % NODES;
        receivers.push(subscriber(&nodes[node], run(node, 1), n).await);
    }

    // Messages that are not acknowledged yet, and those whose PUBREL may be lost.
    let (mut waiting, mut unreleased) = (VecDeque::new(), Vec::new());
    for node in 0..NODES {
        let version = attach(&nodes[node], run(node, 1), "publisher").await;
        for n in std::mem::take(&mut unreleased) {
            release(&nodes[node], version, n).await;
        }
        let next = node as u16 * AT_ONCE;
        waiting.extend(next..next + AT_ONCE);
        let sent = waiting.iter().map(|n| nodes[node].inbox.insert(insert(*n, version, &receivers)));
        let sent: Vec<_> = sent.map(tokio::spawn).collect();
        // The node dies when a few messages are acknowledged, or none.
        for sent in sent.into_iter().take(ACKNOWLEDGED[node]) {
            sent.await.unwrap().unwrap();
            unreleased.extend(waiting.pop_front());
        }
        hub.leave(run(node, 1).node);
        nodes.remove(node).host.shutdown().await.unwrap();
        nodes.insert(node, start(&hub, disks.path(), run(node, 2), 1).await);
        join(&nodes, node, &members).await;
    }
    let version = attach(&nodes[0], run(0, 2), "publisher").await;
    let sent: Vec<_> = waiting.iter().map(|n| nodes[0].inbox.insert(insert(*n, version, &receivers))).collect();
    for sent in sent {
        sent.await.unwrap();
    }

    let all: Vec<u16> = (0..NODES as u16 * AT_ONCE).collect();
    for receiver in &receivers {
        let name = receiver.client.as_str();
        let got = queued(&nodes[1], run(1, 2), name).await;
        let twice: Vec<u16> =
            got.iter().enumerate().filter(|(at, n)| got[..*at].contains(n)).map(|(_, n)| *n).collect();
        assert!(twice.iter().all(|n| n % 3 == 0), "{name} got messages with QoS 2 twice: {twice:?}");
        let mut first = Vec::new();
        got.iter().for_each(|n| {
            if !first.contains(n) {
                first.push(*n)
            }
        });
        assert_eq!(first, all, "{name} misses messages, or got them in another order");
    }
}
