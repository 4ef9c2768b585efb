//! Tests the store of the persistent sessions on a node without a replica, with real Raft logs on disk.

use base_kv::{Host, KvConfig, RangeMembers, RangeSpec, Role};
use base_kv_api::NEWEST_LOG_FORMAT;
use base_kv_api::balance::{Command, ReplicaView};
use base_rpc::MemHub;
use base_types::{
    ClientId, ClientKey, Incarnation, Message, NodeId, NodeRun, QoS, SubscriptionFilter, SystemClock, TenantId,
    TopicName,
};
use bytes::Bytes;
use inbox_api::{
    Adopts, Attach, Commit, FullPolicy, InboxListener, InboxReceiver, Insert, Origin, PendingWill, QueueLimits,
    SessionVersion,
};
use inbox_store::{InboxConfig, InboxCoproc, InboxStore};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::sleep;

/// The node without a replica.
const REMOTE_NODE: usize = 3;
/// Number of messages before each death of a leader.
const AT_ONCE: u32 = 500;

#[derive(Default)]
struct Listener(Notify);

impl InboxListener for Listener {
    fn queued(&self, _: &ClientKey, _: SessionVersion) {
        self.0.notify_one();
    }

    fn will_due(&self, _: &ClientKey, _: SessionVersion, _: PendingWill) {}

    fn ended(&self, _: &ClientKey, _: u64, _: Vec<SubscriptionFilter>) {}

    fn fenced(&self, _: &ClientKey, _: SessionVersion) {}
}

struct Node {
    host: Host,
    inbox: Arc<InboxStore>,
    listener: Arc<Listener>,
}

fn range() -> RangeSpec {
    RangeSpec::whole("inbox")
}

fn run(node: usize, start: u64) -> NodeRun {
    NodeRun { node: NodeId(node as u64 + 1), incarnation: Incarnation(start) }
}

async fn start(hub: &MemHub, disks: &Path, run: NodeRun) -> Node {
    let config = KvConfig {
        data_dir: disks.join(run.node.0.to_string()),
        deadline: Duration::from_secs(300),
        ..KvConfig::default()
    };
    std::fs::create_dir_all(&config.data_dir).unwrap();
    let (mesh, clock) = (Arc::new(hub.enter(run)), Arc::new(SystemClock));
    let host = loop {
        match Host::open_with_mesh(config.clone(), mesh.clone(), clock.clone(), Arc::new(())) {
            Ok(host) => break host,
            // The node's last run still closes its files.
            Err(error) => println!("{error}"),
        }
        sleep(Duration::from_millis(50)).await;
    };
    let (coproc, handle) = InboxCoproc::new(InboxConfig::new(run.node));
    let listener = Arc::new(Listener::default());
    handle.listen(listener.clone());
    host.register(range(), Box::new(coproc)).unwrap();
    let inbox = InboxStore::start(Arc::new(host.client(range())), handle, clock);
    host.start().await.unwrap();
    host.log_format().allow(NEWEST_LOG_FORMAT).await.unwrap();
    Node { host, inbox, listener }
}

async fn leader(nodes: &[Node]) -> (usize, ReplicaView) {
    loop {
        for (at, node) in nodes.iter().enumerate() {
            if let Some(view) = node.host.replicas("inbox").pop().filter(|view| view.role == Role::Leader) {
                return (at, view);
            }
        }
        sleep(Duration::from_millis(5)).await;
    }
}

/// Makes all nodes voters.
async fn grow(nodes: &[Node]) -> ReplicaView {
    nodes[0].host.execute("inbox", Command::Bootstrap { id: 0 }).await.unwrap();
    loop {
        let (at, view) = leader(nodes).await;
        let (range, config, members) = (view.range, view.config, view.voters.len() + view.learners.len());
        let command = if members < nodes.len() {
            Command::AddLearner { range, config, node: NodeId(members as u64 + 1) }
        } else if !view.learners.is_empty() {
            let voters = view.voters.keys().chain(view.learners.keys()).copied().collect();
            Command::ChangeVoters { range, config, voters }
        } else {
            return view;
        };
        if let Err(error) = nodes[at].host.execute("inbox", command).await {
            println!("{error}");
        }
        sleep(Duration::from_millis(20)).await;
    }
}

fn client() -> ClientKey {
    ClientKey { tenant: TenantId::default(), client: ClientId::new("c").unwrap() }
}

fn insert(n: u32, version: SessionVersion) -> Insert {
    let message = Message {
        topic: TopicName::new("t").unwrap(),
        payload: Bytes::copy_from_slice(&n.to_be_bytes()),
        qos: QoS::AtLeastOnce,
        retain: false,
        properties: Bytes::new(),
        expires_at: None,
        publisher: None,
    };
    let receiver = InboxReceiver {
        client: client().client,
        incarnation: version.incarnation,
        qos: QoS::AtLeastOnce,
        retain: false,
        subscription_identifiers: Vec::new(),
        groups: Default::default(),
    };
    let (tenant, message) = (TenantId::default(), Arc::new(message));
    Insert { tenant, message, receivers: vec![receiver], origin: Origin::None, chain: None }
}

/// Reads and acknowledges messages until there were `count`, and returns their payloads.
async fn receive(inbox: Arc<InboxStore>, listener: Arc<Listener>, version: SessionVersion, count: usize) -> Vec<Bytes> {
    let (mut got, mut next) = (Vec::new(), 1);
    while got.len() < count {
        let entries = inbox.fetch(&client(), version, next, 100, 1 << 20).await.unwrap();
        let Some(last) = entries.last() else {
            listener.0.notified().await;
            continue;
        };
        next = last.seq + 1;
        let done = entries.iter().map(|entry| entry.seq).collect();
        got.extend(entries.iter().map(|entry| entry.message.payload.clone()));
        inbox.commit(&client(), version, Commit { done, ..Commit::default() }).await.unwrap();
    }
    got
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_of_a_node_without_a_replica_gets_each_message_once_and_in_order_while_leaders_die() {
    let (hub, disks) = (MemHub::default(), tempfile::tempdir().unwrap());
    let mut nodes = Vec::new();
    for node in 0..REMOTE_NODE {
        nodes.push(start(&hub, disks.path(), run(node, 1)).await);
    }
    let view = grow(&nodes).await;
    let remote_node = start(&hub, disks.path(), run(REMOTE_NODE, 1)).await;
    let replicas = view.voters.iter().map(|(replica, node)| (*replica, *node)).collect();
    remote_node.host.use_remotely(range(), RangeMembers { range: view.range, replicas });
    remote_node.inbox.ready().await;
    assert_eq!(remote_node.inbox.serves_without_replica(), Ok(true));
    let attach = Attach {
        inbox: client(),
        clean_start: false,
        expiry_secs: 3600,
        owner: "ann".into(),
        adopts: Adopts::default(),
        rules: inbox_api::SessionRules::Unknown,
        node: run(REMOTE_NODE, 1),
        since: 0,
        will: None,
        limits: QueueLimits { messages: 100_000, bytes: 1 << 30, when_full: FullPolicy::DropOldest },
        expected: None,
    };
    let version = remote_node.inbox.attach(attach).await.unwrap().version.unwrap();
    assert!(remote_node.inbox.owns(&client(), version));
    let (inbox, listener) = (remote_node.inbox.clone(), remote_node.listener.clone());
    let received = tokio::spawn(receive(inbox, listener, version, 3 * AT_ONCE as usize));
    for round in 0..3 {
        let numbers = round * AT_ONCE..(round + 1) * AT_ONCE;
        let inserts: Vec<_> = numbers.map(|n| remote_node.inbox.insert(insert(n, version))).collect();
        let (victim, _) = leader(&nodes).await;
        hub.leave(NodeId(victim as u64 + 1));
        nodes.remove(victim).host.shutdown().await.unwrap();
        for insert in inserts {
            insert.await.unwrap();
        }
        nodes.insert(victim, start(&hub, disks.path(), run(victim, 2 + u64::from(round))).await);
        nodes[victim].inbox.ready().await;
    }
    let expected: Vec<Bytes> = (0..3 * AT_ONCE).map(|n| Bytes::copy_from_slice(&n.to_be_bytes())).collect();
    assert!(received.await.unwrap() == expected, "messages are missing, repeated or swapped");
}
