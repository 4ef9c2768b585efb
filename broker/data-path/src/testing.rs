//! Cluster for tests of the broker: nodes with real threads and sockets, whose stores are in memory. Tests can cut
//! connections between nodes, choose leaders, and let single commands fail.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::disallowed_methods, reason = "a panic fails the test")]

mod clock;
mod device;

pub use clock::{TRUTH, Wrong};
pub use device::{Device, clean, persistent, publish};

use crate::delivery::arrival::{BridgeArrival, BridgeLogin, ConnectionLimit, ListenerConnections};
use crate::delivery::mailbox::ShardCommand;
use crate::delivery::node::{ClientLimits, Node, NodeParts};
use crate::delivery::routes::OwnRoutes;
use crate::delivery::store_events::StoreEvents;
use crate::delivery::tasks::{self, StoreQueues};
use crate::listener::{self, Acceptor, ConnectionRate};
use crate::machine::disk::Disk;
use crate::machine::output::OutputMemory;
use crate::shard;
use crate::tenants::owners::Owners;
use async_trait::async_trait;
use base_kv_api::testing::MemGroup;
use base_kv_api::{Answerer, KvError, KvRead, MutateError, MutateFuture, RangeClient, RangeId};
use base_rpc::MemHub;
use base_types::{Chain, Clock, Incarnation, NodeId, NodeRun, SystemClock, TenantId, WallMs};
use bytes::Bytes;
use dist_worker::{DistCoproc, DistWorker};
use futures_util::FutureExt;
use inbox_api::WillFate;
use inbox_store::{Division, InboxConfig, InboxCoproc, InboxStore, RANGES, RangeParts};
use mqtt_auth::{Access, AccessConfig, Answer, Answers, Ask, ConnectInfo, Grant, Provider, Rights, UserName};
use mqtt_codec::{Connect, Packet, ReasonCode, Version};
use mqtt_session::Settings;
use mqtt_transport::{HandshakeLimit, Kind, ProxyPolicy, Setup};
use parking_lot::Mutex;
use retain_store::{RetainConfig, RetainCoproc, RetainStore};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use telemetry::{BuildInfo, Metrics};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Time after which a test fails if a node has not done what the test expects.
const LIMIT: Duration = Duration::from_secs(300);

/// Cluster that stops when it is dropped.
pub struct Cluster {
    pub links: MemHub,
    /// First range of the persistent sessions, or the only one.
    pub inboxes: MemGroup,
    /// All ranges of the persistent sessions, in the order of their numbers.
    pub ranges: Vec<MemGroup>,
    pub members: Vec<Member>,
    clock: Arc<Skipping>,
    calendar: Arc<Dated>,
    stop: CancellationToken,
}

/// Node of a [`Cluster`].
pub struct Member {
    pub node: Arc<Node>,
    /// Address for MQTT over TCP.
    pub at: SocketAddr,
    /// Rate limit of the listener at that address.
    pub rate: Arc<ConnectionRate>,
    /// Access of the node to the Raft group of the persistent sessions. A test can let single commands fail.
    pub to_inboxes: Arc<Doubtful>,
    /// Access of the node to the Raft group of the subscription routes. A test can let single commands fail.
    pub to_routes: Arc<Doubtful>,
    /// Route store as the task that requests confirmations sees it.
    pub to_confirm: Arc<Doubtful>,
    /// Access of the node to the Raft group of the retained messages. A test can let single commands fail.
    pub to_retained: Arc<Doubtful>,
}

/// System clock that a test can move forward, as if the process had been suspended. Contains the skipped milliseconds.
#[derive(Debug, Default)]
struct Skipping(AtomicU64);

impl Clock for Skipping {
    fn now(&self) -> Instant {
        SystemClock.now() + Duration::from_millis(self.0.load(Ordering::Relaxed))
    }

    fn wall(&self) -> WallMs {
        WallMs(SystemClock.wall().0 + self.0.load(Ordering::Relaxed))
    }
}

/// Date and time of a test. Contains the milliseconds by which it is ahead of the clock.
#[derive(Debug, Default)]
struct Dated(Arc<Skipping>, AtomicU64);

impl Clock for Dated {
    fn now(&self) -> Instant {
        self.0.now()
    }

    fn wall(&self) -> WallMs {
        WallMs(self.0.wall().0 + self.1.load(Ordering::Relaxed))
    }
}

/// Outcome that a test has chosen for a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The command is applied, but the caller gets an error.
    Done,
    /// Like [`Self::Done`], and the next attempt is [`Self::Refused`].
    DoneThenRefused,
    /// The command is not applied, and the caller gets an error.
    Lost,
    /// The command is not applied, and the caller gets an error after which it does not repeat the command.
    Refused,
    /// Like [`Self::Refused`], but the error waits for [`Doubtful::release`].
    RefusedLate,
    /// The command is not applied, and the caller learns that the disk is full.
    NoSpace,
    /// The command waits for [`Doubtful::release`].
    Late,
    /// The command is applied, but its reply waits for [`Doubtful::release`].
    Unheard,
}

/// Access to a Raft group, in which a test decides the outcome of a single command.
pub struct Doubtful {
    range: Arc<dyn RangeClient>,
    doubt: Mutex<Option<(&'static str, Fate)>>,
    released: Arc<Notify>,
    late_is_done: Arc<AtomicBool>,
    /// Number of calls of [`RangeClient::linearize`].
    pub reads: AtomicU64,
    /// Whether these calls wait, as during an election.
    pub is_electing: AtomicBool,
    /// Whether only the log formats of release 0.3.0 may be written, as during an upgrade.
    pub is_mixed: AtomicBool,
    /// Result of [`RangeClient::lineage`].
    pub id: Mutex<Option<RangeId>>,
    /// Raft group for which [`RangeClient::is_outlasted`] returns true.
    pub outlasted: Mutex<Option<RangeId>>,
}

impl Doubtful {
    fn new(range: impl RangeClient) -> Self {
        let (doubt, released, late_is_done, reads, is_electing, is_mixed, id, outlasted) = Default::default();
        Self { range: Arc::new(range), doubt, released, late_is_done, reads, is_electing, is_mixed, id, outlasted }
    }

    /// Decides the outcome of the next command whose bytes contain `text`, such as a client id or a payload.
    pub fn doom(&self, text: &'static str, fate: Fate) {
        *self.doubt.lock() = Some((text, fate));
    }

    /// Returns whether the node has sent the command whose outcome the last [`Self::doom`] decided.
    pub fn has_come(&self) -> bool {
        self.doubt.lock().is_none()
    }

    /// Lets the waiting command or reply continue, and waits until that is done.
    pub async fn release(&self) {
        self.released.notify_one();
        until("the waiting command is done", || self.late_is_done.load(Ordering::Relaxed)).await;
    }
}

#[async_trait]
impl RangeClient for Doubtful {
    fn mutate(&self, command: Bytes) -> MutateFuture {
        let has = |text: &str| text.is_empty() || command.windows(text.len()).any(|part| part == text.as_bytes());
        let doubt = self.doubt.lock().take_if(|(text, _)| has(text));
        let refused = || Err(MutateError::Stopped { cause: "the test refuses it".to_owned() });
        match doubt {
            None => self.range.mutate(command),
            Some((_, Fate::Unheard)) => {
                let (reply, released) = (self.range.mutate(command), Arc::clone(&self.released));
                let done = Arc::clone(&self.late_is_done);
                Box::pin(async move {
                    let reply = reply.await;
                    released.notified().await;
                    done.store(true, Ordering::Relaxed);
                    reply
                })
            }
            Some((_, Fate::Late)) => {
                let (range, released) = (Arc::clone(&self.range), Arc::clone(&self.released));
                let done = Arc::clone(&self.late_is_done);
                Box::pin(async move {
                    released.notified().await;
                    let reply = range.mutate(command).await;
                    done.store(true, Ordering::Relaxed);
                    reply
                })
            }
            Some((_, Fate::Refused)) => Box::pin(std::future::ready(refused())),
            Some((_, Fate::NoSpace)) => Box::pin(std::future::ready(Err(MutateError::NoSpace { free: 0, needed: 1 }))),
            Some((_, Fate::RefusedLate)) => {
                let (released, done) = (Arc::clone(&self.released), Arc::clone(&self.late_is_done));
                Box::pin(async move {
                    released.notified().await;
                    done.store(true, Ordering::Relaxed);
                    refused()
                })
            }
            Some((text, fate)) => {
                if fate == Fate::DoneThenRefused {
                    self.doom(text, Fate::Refused);
                }
                if fate != Fate::Lost {
                    drop(self.range.mutate(command));
                }
                Box::pin(std::future::ready(Err(MutateError::Unknown)))
            }
        }
    }

    /// Breaks the chain at once if the command fails at once, as a real range does.
    fn mutate_in_chain(&self, command: Bytes, chain: Chain) -> MutateFuture {
        if chain.is_broken() {
            return Box::pin(std::future::ready(Err(MutateError::ChainBroken)));
        }
        let reply = self.mutate(command);
        let mut reply: MutateFuture = Box::pin(async move { reply.await.inspect_err(|_| chain.mark_broken()) });
        match (&mut reply).now_or_never() {
            Some(outcome) => Box::pin(std::future::ready(outcome)),
            None => reply,
        }
    }

    fn read(&self, with: &mut dyn FnMut(&dyn KvRead) -> Result<(), KvError>) -> Result<(), KvError> {
        self.range.read(with)
    }

    async fn linearize(&self) -> Result<(), MutateError> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        until("the election ends", || !self.is_electing.load(Ordering::Relaxed)).await;
        self.range.linearize().await
    }

    async fn ready(&self) {
        self.range.ready().await;
    }

    fn lineage(&self) -> Option<RangeId> {
        *self.id.lock()
    }

    async fn is_outlasted(&self, recovered: RangeId) -> bool {
        *self.outlasted.lock() == Some(recovered)
    }

    fn may_write(&self, log_format: u32) -> bool {
        log_format <= 4 || !self.is_mixed.load(Ordering::Relaxed)
    }

    fn is_remote(&self) -> bool {
        self.range.is_remote()
    }

    async fn until_remote(&self, remote: bool) {
        self.range.until_remote(remote).await;
    }

    fn ask(&self, question: Bytes, is_fresh: bool) -> MutateFuture {
        self.range.ask(question, is_fresh)
    }

    fn answer_with(&self, answerer: Weak<dyn Answerer>) {
        self.range.answer_with(answerer);
    }
}

/// Provider that accepts all clients, and lets a service decide what they may do.
struct Everybody(Arc<Answers>);

#[async_trait]
impl Provider for Everybody {
    async fn login(&self, _: &ConnectInfo) -> Answer {
        let user = UserName::new("user").unwrap();
        Answer::Accept(Grant { rights: Rights::Ask(Arc::clone(&self.0)), ..Grant::to(user) })
    }
}

impl Cluster {
    /// Starts a cluster with `size` nodes. The first node leads all Raft groups.
    pub async fn start(size: u64) -> Self {
        Self::start_with(size, RetainConfig::default(), Access::open(AccessConfig::default()).unwrap()).await
    }

    /// Starts a cluster whose persistent sessions are spread over several ranges.
    pub async fn start_spread(size: u64) -> Self {
        let access = Access::open(AccessConfig::default()).unwrap();
        Self::start_divided(size, RetainConfig::default(), access, Division::Spread).await
    }

    /// Starts a single node that accepts all clients, and asks a service what they may do.
    pub async fn start_asking(service: impl Ask) -> Self {
        let provider = Arc::new(Everybody(Arc::new(Answers::new(service))));
        let access = Access::open(AccessConfig::default()).unwrap().with_providers([provider as _]);
        Self::start_with(1, RetainConfig::default(), access).await
    }

    pub async fn start_with(size: u64, retain_config: RetainConfig, access: Access) -> Self {
        Self::start_divided(size, retain_config, access, Division::Whole).await
    }

    pub async fn start_divided(size: u64, retain_config: RetainConfig, access: Access, division: Division) -> Self {
        Self::launch(size, retain_config, access, division, 1).await
    }

    /// Starts a cluster whose nodes are configured to be far apart.
    pub async fn start_distant(size: u64, timing_factor: u32) -> Self {
        let access = Access::open(AccessConfig::default()).unwrap();
        Self::launch(size, RetainConfig::default(), access, Division::Whole, timing_factor).await
    }

    async fn launch(
        size: u64,
        retain_config: RetainConfig,
        access: Access,
        division: Division,
        timing_factor: u32,
    ) -> Self {
        let links = MemHub::default();
        let stop = CancellationToken::new();
        let skipping = Arc::new(Skipping::default());
        let clock: Arc<dyn Clock> = Arc::<Skipping>::clone(&skipping);
        let calendar = Arc::new(Dated(Arc::clone(&skipping), AtomicU64::new(0)));
        let runs: Vec<_> = (1..=size).map(run).collect();
        let (routes, indexes): (Vec<_>, Vec<_>) = runs.iter().map(|run| DistCoproc::new(*run)).unzip();
        let (mut ranges, mut handles) = (Vec::new(), vec![Vec::new(); runs.len()]);
        for _ in division.ranges() {
            let replicas = runs.iter().map(|run| InboxCoproc::new(InboxConfig::new(run.node)));
            let (coprocs, of_nodes): (Vec<_>, Vec<_>) = replicas.unzip();
            ranges.push(MemGroup::new(coprocs, Arc::clone(&clock)).unwrap());
            handles.iter_mut().zip(of_nodes).for_each(|(handles, handle)| handles.push(handle));
        }
        let inboxes = ranges[0].clone();
        let (retained, figures): (Vec<_>, Vec<_>) = runs.iter().map(|_| RetainCoproc::new()).unzip();
        let routes = MemGroup::new(routes, Arc::clone(&clock)).unwrap();
        let retained = MemGroup::new(retained, Arc::clone(&clock)).unwrap();
        let access = Arc::new(access);
        let mut members = Vec::new();
        for (at, ((index, handles), figures)) in indexes.into_iter().zip(handles).zip(figures).enumerate() {
            let to_inboxes = Arc::new(Doubtful::new(inboxes.on(at)));
            let to_routes = Arc::new(Doubtful::new(routes.on(at)));
            let (own_routes, routes_lost) = OwnRoutes::new();
            let dist = DistWorker::new(to_routes.clone(), index);
            dist.listen(own_routes);
            let (events, event_queues) = StoreEvents::new();
            let others = ranges.iter().skip(1).map(|range| Arc::new(range.on(at)) as Arc<dyn RangeClient>);
            let clients = std::iter::once(to_inboxes.clone() as Arc<dyn RangeClient>).chain(others);
            let parts: Vec<RangeParts> = clients.zip(handles).collect();
            let inbox = match <[RangeParts; RANGES]>::try_from(parts) {
                Ok(parts) => InboxStore::spread(parts, &clock),
                Err(mut parts) => {
                    let (client, handle) = parts.remove(0);
                    InboxStore::start(client, handle, Arc::clone(&clock))
                }
            };
            inbox.listen(events.clone());
            figures.listen(events.clone());
            let to_retained = Arc::new(Doubtful::new(retained.on(at)));
            let retain = RetainStore::new(to_retained.clone(), figures, Arc::clone(&clock), retain_config);
            let node = Node::new(NodeParts {
                clock: Arc::clone(&clock),
                calendar: Arc::<Dated>::clone(&calendar),
                limits: ClientLimits { connect_bytes_max: 1 << 16, connect_timeout: LIMIT, packet_timeout: LIMIT },
                settings: Settings::default(),
                access: Arc::clone(&access),
                owners: Owners::new([], !access.has_users()),
                tls: Vec::new(),
                subscribe_denied: ReasonCode::NotAuthorized,
                metrics: Metrics::new(BuildInfo { version: "", commit: "" }),
                dist: Arc::new(dist),
                inbox,
                retain: Arc::new(if size > 1 { retain.in_cluster() } else { retain }),
                disk: Arc::new(Disk::new(PathBuf::from("."), 100, 100)),
                shard_count: 2,
                mesh: Arc::new(links.enter(runs[at])),
                is_in_cluster: size > 1,
                timing_factor,
            });
            events.connect(&node);
            let to_confirm = Arc::new(Doubtful::new(routes.on(at)));
            let read_by_publish = Arc::<Doubtful>::clone(&to_confirm);
            tasks::start(&node, StoreQueues { events: event_queues, routes_lost, read_by_publish }, &stop);
            for index in 0..node.shards.len() {
                shard::spawn(index as u16, Arc::clone(&node)).unwrap();
            }
            let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let at = socket.local_addr().unwrap();
            let setup = Setup {
                listener: "tcpListener".into(),
                kind: Kind::Tcp,
                proxy: ProxyPolicy::Off,
                handshake_timeout: LIMIT,
                handshakes: HandshakeLimit::new(1),
            };
            let rate = Arc::new(ConnectionRate::new(1000, Instant::now()));
            let limit = ConnectionLimit::new(100, OutputMemory::new(1 << 30));
            let connections = Arc::new(ListenerConnections::new(Arc::clone(&setup.listener), 0));
            let setup = Arc::new(setup);
            let acceptor = Acceptor { setup, connections, node: Arc::clone(&node), limit, rate: Arc::clone(&rate) };
            listener::start(socket, acceptor, stop.clone()).unwrap();
            members.push(Member { node, at, rate, to_inboxes, to_routes, to_confirm, to_retained });
        }
        let cluster = Self { links, inboxes, ranges, members, clock: skipping, calendar, stop };
        cluster.all_alive();
        cluster
    }

    /// Reports to each node that all other nodes are alive.
    pub fn all_alive(&self) {
        for Member { node, .. } in &self.members {
            let others = || self.members.iter().map(|other| other.node.run).filter(|run| *run != node.run);
            node.other_nodes.set_alive(others());
            others().for_each(|run| node.client_connections.meet(run.node));
        }
    }

    /// Moves the clocks of all nodes forward.
    pub fn skip(&self, time: Duration) {
        self.clock.0.fetch_add(time.as_millis() as u64, Ordering::Relaxed);
    }

    /// Corrects the date of all machines, which was too early by `time`. The clocks for stored times stay as they are.
    pub fn correct_date(&self, time: Duration) {
        self.calendar.1.fetch_add(time.as_millis() as u64, Ordering::Relaxed);
    }

    /// Cuts the connection between two nodes in both directions.
    pub fn cut(&self, a: usize, b: usize) {
        let [a, b] = [a, b].map(|at| self.members[at].node.run.node);
        self.links.cut(a, b);
        self.links.cut(b, a);
    }

    pub async fn connect(&self, node: usize, connect: Connect) -> Device {
        Device::connect(self.members[node].at, connect).await
    }

    /// Connects as a bridge that runs in a node does.
    pub async fn connect_bridge(&self, node: usize, id: &'static str) -> Device {
        let (own, stream) = UnixStream::pair().unwrap();
        [&own, &stream].into_iter().for_each(|end| end.set_nonblocking(true).unwrap());
        let login = Box::new(BridgeLogin { tenant: TenantId::default(), queue: Settings::default().queue_limits() });
        let connections = Arc::new(ListenerConnections::new("bridges".into(), 0));
        let permit = ConnectionLimit::new(1, OutputMemory::new(1 << 20)).admit(&connections).unwrap();
        self.members[node].node.shards[0].send(ShardCommand::BridgeArrival(BridgeArrival { stream, login, permit }));
        // A device only reads and writes, which works on any socket.
        let own = TcpStream::from_std(OwnedFd::from(own).into()).unwrap();
        let mut device = Device::begin_on(own, persistent(Version::V5, id)).await;
        assert!(matches!(device.answer().await, Some(Packet::ConnAck(ack)) if !ack.reason_code.is_error()));
        device
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.stop.cancel();
        for shard in self.members.iter().flat_map(|member| member.node.shards.iter()) {
            shard.send(ShardCommand::Shutdown { wills: WillFate::Discard, reason: ReasonCode::ServerShuttingDown });
        }
    }
}

fn run(node: u64) -> NodeRun {
    NodeRun { node: NodeId(node), incarnation: Incarnation(1) }
}

/// Waits until a condition is true.
pub async fn until(what: &str, mut is_true: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_true() {
        assert!(start.elapsed() < LIMIT, "timed out; expected: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
