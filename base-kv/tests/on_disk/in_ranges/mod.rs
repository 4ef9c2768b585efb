//! Nodes in one process whose persistent sessions are spread over eight ranges, with real Raft logs on disk.

use base_kv::{Host, KvConfig, RangeSpec};
use base_kv_api::{NEWEST_LOG_FORMAT, RangeClient};
use base_rpc::MemHub;
use base_types::{
    ClientId, ClientKey, Clock, Incarnation, Message, NodeId, NodeRun, QoS, SystemClock, TenantId, TopicName,
};
use bytes::Bytes;
use inbox_api::{Adopts, Attach, Detach, FullPolicy, InboxReceiver, QueueLimits, SessionVersion, WillFate};
use inbox_store::{InboxConfig, InboxCoproc, InboxStore, RANGES};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

pub(crate) struct Node {
    pub(crate) host: Host,
    pub(crate) inbox: Arc<InboxStore>,
}

/// Returns one of the eight ranges. Their numbers begin with 8, because range 0 is a whole store.
pub(crate) fn spec(id: usize) -> RangeSpec {
    RangeSpec { store: "inbox", id: (RANGES + id) as u64 }
}

pub(crate) fn run(node: usize, start: u64) -> NodeRun {
    NodeRun { node: NodeId(node as u64 + 1), incarnation: Incarnation(start) }
}

/// Starts a node. All times for which replicas wait for each other are multiplied by `timing_factor`.
pub(crate) async fn start(hub: &MemHub, disks: &Path, run: NodeRun, timing_factor: u32) -> Node {
    // A command may take long on a busy machine.
    let deadline = Duration::from_secs(300);
    let config = KvConfig { data_dir: disks.join(run.node.0.to_string()), deadline, ..KvConfig::default() };
    let config = config.stretched(timing_factor);
    std::fs::create_dir_all(&config.data_dir).unwrap();
    let mesh = Arc::new(hub.enter(run));
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let host = loop {
        match Host::open_with_mesh(config.clone(), mesh.clone(), clock.clone(), Arc::new(())) {
            Ok(host) => break host,
            // The node's last run still closes its files.
            Err(error) => println!("{error}"),
        }
        sleep(Duration::from_millis(50)).await;
    };
    let ranges = std::array::from_fn(|id| {
        let (coproc, handle) = InboxCoproc::new(InboxConfig::new(run.node));
        host.register(spec(id), Box::new(coproc)).unwrap();
        let client: Arc<dyn RangeClient> = Arc::new(host.client(spec(id)));
        (client, handle)
    });
    let inbox = InboxStore::spread(ranges, &clock);
    host.start().await.unwrap();
    host.log_format().allow(NEWEST_LOG_FORMAT).await.unwrap();
    Node { host, inbox }
}

pub(crate) fn client(name: &str) -> ClientKey {
    ClientKey { tenant: TenantId::default(), client: ClientId::new(name).unwrap() }
}

pub(crate) async fn attach(node: &Node, run: NodeRun, name: &str) -> SessionVersion {
    let attach = Attach {
        inbox: client(name),
        clean_start: false,
        expiry_secs: 3600,
        owner: "ann".into(),
        adopts: Adopts::default(),
        rules: inbox_api::SessionRules::Unknown,
        node: run,
        since: 0,
        will: None,
        limits: QueueLimits { messages: 100_000, bytes: 1 << 30, when_full: FullPolicy::DropOldest },
        expected: None,
    };
    loop {
        match node.inbox.attach(attach.clone()).await {
            Ok(attached) => return attached.version.unwrap(),
            // Some ranges have no leader for a moment.
            Err(error) => println!("{error}"),
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Creates a disconnected session in some range, and returns it as the receiver of messages.
pub(crate) async fn subscriber(node: &Node, run: NodeRun, n: usize) -> InboxReceiver {
    let name = format!("subscriber-{n}");
    let version = attach(node, run, &name).await;
    let detach = Detach { inbox: client(&name), version, expiry_secs: None, will: WillFate::Discard };
    node.inbox.detach(detach).await.unwrap();
    let (incarnation, qos) = (version.incarnation, QoS::ExactlyOnce);
    InboxReceiver {
        client: client(&name).client,
        incarnation,
        qos,
        retain: false,
        subscription_identifiers: Vec::new(),
        groups: Default::default(),
    }
}

/// Returns a message of the publisher that contains this number.
pub(crate) fn message(n: u16, qos: QoS) -> Message {
    Message {
        topic: TopicName::new("t").unwrap(),
        payload: Bytes::copy_from_slice(&n.to_be_bytes()),
        qos,
        retain: false,
        properties: Bytes::new(),
        expires_at: None,
        publisher: Some(client("publisher").client),
    }
}

/// Connects a client, and returns the numbers of all messages in its queue.
pub(crate) async fn queued(node: &Node, run: NodeRun, name: &str) -> Vec<u16> {
    let version = attach(node, run, name).await;
    let (mut got, mut next) = (Vec::new(), 1);
    loop {
        let entries = node.inbox.fetch(&client(name), version, next, 1000, 1 << 20).await.unwrap();
        let Some(last) = entries.last() else { return got };
        next = last.seq + 1;
        got.extend(entries.iter().map(|entry| u16::from_be_bytes(entry.message.payload[..].try_into().unwrap())));
    }
}
