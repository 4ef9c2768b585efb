//! Measures what it costs each node of a cluster to queue a message for persistent sessions whose clients are offline:
//! first on three nodes with all sessions in a single range, and then on three, six and nine nodes with the sessions
//! spread over eight ranges. All nodes run in one process, and all of them send messages.
//!
//! Run it with `cargo bench -p base-kv --bench sessions [-- SECONDS]`. Each measurement takes SECONDS, by default 2.

#![allow(clippy::disallowed_methods, reason = "a benchmark sees the panics of its own tasks")]
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic reports the failure")]

mod cluster;

use base_kv::RangeSpec;
use base_kv_api::RangeClient;
use base_types::{
    ClientId, ClientKey, Clock, Incarnation, Message, NodeId, NodeRun, QoS, SystemClock, TenantId, TopicName,
};
use bytes::Bytes;
use cluster::STORE;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use inbox_api::{
    Adopts, Attach, Detach, FullPolicy, InboxReceiver, Insert, InsertOutcome, Origin, QueueLimits, WillFate,
};
use inbox_store::{InboxConfig, InboxCoproc, InboxHandle, InboxStore, RANGES};
use std::cell::RefCell;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

const SESSIONS: usize = 960;
/// Number of messages that are under way at the same time.
const WINDOW: usize = 300;

fn cpu() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

fn client(n: usize) -> ClientKey {
    ClientKey { tenant: TenantId::default(), client: ClientId::new(format!("client-{n:06}")).unwrap() }
}

/// Creates a session, and returns it as the receiver of messages.
async fn session(store: &InboxStore, n: usize) -> InboxReceiver {
    let attach = Attach {
        inbox: client(n),
        clean_start: false,
        expiry_secs: u32::MAX,
        owner: "".into(),
        adopts: Adopts::default(),
        rules: inbox_api::SessionRules::Unknown,
        node: NodeRun { node: NodeId(1), incarnation: Incarnation(1) },
        since: 0,
        will: None,
        limits: QueueLimits { messages: 2_000, bytes: u64::MAX, when_full: FullPolicy::DropOldest },
        expected: None,
    };
    let version = store.attach(attach).await.unwrap().version.unwrap();
    let detach = Detach { inbox: client(n), version, expiry_secs: None, will: WillFate::Discard };
    store.detach(detach).await.unwrap();
    let (incarnation, qos) = (version.incarnation, QoS::AtLeastOnce);
    InboxReceiver {
        client: client(n).client,
        incarnation,
        qos,
        retain: false,
        subscription_identifiers: Vec::new(),
        groups: Default::default(),
    }
}

/// Sends messages for `length`, each to `fan` sessions, with `window` of them under way. Returns how many there were.
async fn publish(
    store: Arc<InboxStore>,
    sessions: Arc<[InboxReceiver]>,
    fan: usize,
    window: usize,
    length: Duration,
) -> u32 {
    let message = Arc::new(Message {
        topic: TopicName::new("devices/000042/state").unwrap(),
        payload: Bytes::from_static(&[7; 256]),
        qos: QoS::AtLeastOnce,
        retain: false,
        properties: Bytes::new(),
        expires_at: None,
        publisher: None,
    });
    let (started, mut count) = (Instant::now(), 0);
    let insert = |n: u32| {
        let first = n as usize * 7919 % SESSIONS;
        let receivers = (first..first + fan).map(|n| sessions[n % SESSIONS].clone()).collect();
        store.insert(Insert {
            tenant: TenantId::default(),
            message: Arc::clone(&message),
            receivers,
            origin: Origin::None,
            chain: None,
        })
    };
    let mut waiting: FuturesUnordered<_> = (0..window as u32).map(insert).collect();
    while let Some(outcomes) = waiting.next().await {
        assert!(outcomes.unwrap().iter().all(|outcome| *outcome != InsertOutcome::NoInbox));
        count += 1;
        if started.elapsed() < length {
            waiting.push(insert(count + WINDOW as u32));
        }
    }
    count
}

/// Cost of a message for each node.
#[derive(Clone, Copy, Default)]
struct Cost {
    /// Processor time in µs.
    time: f64,
    /// Bytes in the Raft logs.
    bytes: f64,
}

/// Returns the cost of a message with one receiver, and of one with 20.
async fn measure(dir: &Path, nodes: usize, ranges: usize, length: Duration) -> [Cost; 2] {
    let handles: RefCell<Vec<InboxHandle>> = RefCell::default();
    let hosts = cluster::open(dir, nodes as u64, ranges as u64, || {
        let node = NodeId((handles.borrow().len() / ranges) as u64 + 1);
        let (coproc, handle) = InboxCoproc::new(InboxConfig::new(node));
        handles.borrow_mut().push(handle);
        Box::new(coproc)
    })
    .await;
    let (handles, clock): (_, Arc<dyn Clock>) = (handles.into_inner(), Arc::new(SystemClock));
    let mut stores = Vec::new();
    for (node, host) in hosts.iter().enumerate() {
        let range = |id: usize| {
            let client: Arc<dyn RangeClient> =
                Arc::new(host.client(RangeSpec { store: STORE, id: cluster::ids(ranges as u64).start + id as u64 }));
            (client, handles[node * ranges + id].clone())
        };
        stores.push(if ranges == 1 {
            let (client, handle) = range(0);
            InboxStore::start(client, handle, Arc::clone(&clock))
        } else {
            InboxStore::spread(std::array::from_fn(range), &clock)
        });
    }
    for store in &stores {
        store.ready().await;
    }
    let mut sessions = Vec::new();
    for n in 0..SESSIONS {
        sessions.push(session(&stores[0], n).await);
    }
    let sessions: Arc<[InboxReceiver]> = sessions.into();
    let logged = || hosts.iter().map(|host| host.stats().bytes).sum::<u64>();
    let mut costs = [Cost::default(); 2];
    for (cost, fan) in costs.iter_mut().zip([1, 20]) {
        let (busy, bytes) = (cpu(), logged());
        let publish =
            |store: &Arc<InboxStore>| publish(Arc::clone(store), Arc::clone(&sessions), fan, WINDOW / nodes, length);
        let publishers: Vec<_> = stores.iter().map(publish).map(tokio::spawn).collect();
        let mut count = 0;
        for publisher in publishers {
            count += publisher.await.unwrap();
        }
        let each = f64::from(count) * nodes as f64;
        *cost = Cost { time: (cpu() - busy).as_secs_f64() * 1e6 / each, bytes: (logged() - bytes) as f64 / each };
    }
    drop(stores);
    for host in hosts {
        host.shutdown().await.unwrap();
    }
    costs
}

fn main() {
    let seconds = std::env::args().skip(1).find_map(|arg| arg.parse().ok()).unwrap_or(2);
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("sessions-{}", std::process::id()));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let length = Duration::from_secs(seconds);
        println!("cost of a message for each node, and how many times as much as with three nodes and one range");
        let mut first: Option<[Cost; 2]> = None;
        for (nodes, ranges) in [(3, 1), (3, RANGES), (6, RANGES), (9, RANGES)] {
            let costs = measure(&dir.join(format!("{nodes}-{ranges}")), nodes, ranges, length).await;
            let base = *first.get_or_insert(costs);
            for ((receivers, cost), base) in [1, 20].into_iter().zip(costs).zip(base) {
                let (time, bytes) = (cost.time / base.time, cost.bytes / base.bytes);
                println!(
                    "{nodes} nodes, {ranges} ranges, {receivers:>2} receivers: {:>4.0} µs ({time:.2}), {:>5.0} bytes ({bytes:.2})",
                    cost.time, cost.bytes
                );
            }
        }
    });
    std::fs::remove_dir_all(&dir).unwrap();
}
