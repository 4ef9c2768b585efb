//! Handle with which other crates use the cluster membership: the list of nodes, notices of nodes that come up or die,
//! and the values that nodes share by gossip.

use crate::driver::{Command, Driver};
use crate::exchange::{self, Exchange};
use crate::facts::{FactError, Facts};
use crate::introductions;
use crate::links::Links;
use crate::member::{Joined, MemberEvent, Members};
use crate::net::{self, Datagrams};
use crate::options::{Advertise, ClusterOptions, StartError};
use crate::problem::Problem;
use crate::seal::Refusal;
use crate::seeds::MissingSeed;
use crate::swim::{Swim, SwimOptions};
use base_rpc::{Mesh, Reply, Service};
use base_types::{NodeId, NodeRun};
use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::SystemTime;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::Instant;

/// Membership of this node in the cluster. Clones share the same membership. When the last clone is dropped, the node
/// stops gossiping without a farewell, as if it had crashed.
#[derive(Clone)]
pub struct Cluster(Arc<Inner>);

struct Inner {
    me: NodeRun,
    started: SystemTime,
    advertised: SocketAddr,
    commands: mpsc::Sender<Command>,
    shared: Arc<Shared>,
    exchange: Arc<Exchange>,
}

/// State of the cluster that the membership task provides for all [`Cluster`] handles.
pub(crate) struct Shared {
    pub(crate) members: watch::Sender<Arc<Members>>,
    pub(crate) joined: watch::Sender<Joined>,
    pub(crate) events: broadcast::Sender<MemberEvent>,
    pub(crate) problems: Mutex<Vec<Problem>>,
    pub(crate) missing_seeds: Mutex<Vec<MissingSeed>>,
    pub(crate) packets: Mutex<Packets>,
}

/// Counts of the gossip packets that this node has sent and received since its process was started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Packets {
    /// Number of gossip packets that were sent.
    pub sent: u64,
    /// Number of gossip packets that were received and used.
    pub taken: u64,
    /// Number of gossip packets that were received and discarded, by reason.
    pub refused: BTreeMap<Refusal, u64>,
}

/// Reason why a node can't be evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EvictError {
    /// The node that should be evicted is unknown to this node.
    #[error("this node does not know node {0}")]
    Unknown(NodeId),
    /// The node can't evict itself. Use [`Cluster::leave`] instead.
    #[error("a node can't evict itself; stop it instead")]
    Myself,
    /// This node has left the cluster.
    #[error("this node can't evict other nodes, because it has left the cluster itself")]
    Left,
}

/// Maximum number of membership events that wait for a slow receiver. Beyond it the oldest are dropped. The receiver
/// gets an error that says so, and should then read [`Cluster::members`].
const EVENTS: usize = 1024;

impl Cluster {
    /// Joins the cluster: gossips over `socket`, looks for other nodes at the configured addresses (seeds), and
    /// exchanges the values that nodes share, by calls through `links`. Needs a tokio runtime. Returns without waiting
    /// for other nodes; [`Cluster::joined`] reports whether they were found.
    ///
    /// # Errors
    /// Fails when it is unclear under which address other nodes reach this one, or when the system provides no random
    /// numbers.
    pub async fn start(
        options: ClusterOptions,
        links: Arc<impl Links + ?Sized>,
        socket: impl Datagrams,
    ) -> Result<Self, StartError> {
        let (started, local) = (SystemTime::now(), socket.local_addr()?);
        let advertised = advertised(&options, local).await?;
        let random = || getrandom::u64().map_err(|error| StartError::Random(error.to_string()));
        let mut rng = match options.seed {
            Some(seed) => SmallRng::seed_from_u64(seed ^ options.me.node.0.rotate_left(17) ^ options.me.incarnation.0),
            None => SmallRng::seed_from_u64(random()?),
        };
        let salt = if options.seed.is_some() { rng.random() } else { random()? };
        let is_certified = options.is_certified && options.secrets.is_empty();
        let mut introductions = None;
        let mut secrets = options.secrets;
        if is_certified {
            let own = introductions::draw_secret().map_err(|error| StartError::Random(error.to_string()))?;
            introductions = Some((own.clone(), introductions::answer(&*links, &own)));
            secrets.push(own);
        }
        let now = Instant::now();
        let core = SwimOptions {
            me: options.me,
            advertised,
            env: &options.env,
            secrets: &secrets,
            is_certified,
            seeds: &options.seeds,
            timing_factor: options.timing_factor,
            chance: rng.random(),
            salt,
        };
        let mut swim = Swim::new(&core, now);
        let joined = swim.joined(|_| false, now);
        let shared = Arc::new(Shared {
            members: watch::Sender::new(Arc::new(swim.members().clone())),
            joined: watch::Sender::new(joined),
            events: broadcast::Sender::new(EVENTS),
            problems: Mutex::default(),
            missing_seeds: Mutex::default(),
            packets: Mutex::default(),
        });
        let exchange = Arc::new(Exchange::new(options.me));
        let served = Arc::clone(&exchange);
        let handler = move |from: NodeRun, body: Bytes, reply: Reply| served.handle(from, body, reply);
        links.serve(Service::FACTS, Arc::new(handler));
        let (commands, receiver) = mpsc::channel(64);
        let task = exchange::Task::new(Arc::clone(&exchange), Arc::clone(&links), shared.members.subscribe(), rng);
        base_task::critical("exchange of facts").long_lived().spawn(task.run());
        let driver = Driver::new(swim, socket, local, links, introductions, Arc::clone(&shared), Arc::clone(&exchange));
        base_task::critical("gossip").long_lived().spawn(driver.run(receiver, options.seeds, advertised));
        Ok(Self(Arc::new(Inner { me: options.me, started, advertised, commands, shared, exchange })))
    }

    /// Returns the id of this node, and how many times the node has been started.
    #[must_use]
    pub fn me(&self) -> NodeRun {
        self.0.me
    }

    /// Returns the time at which this process began to look for other nodes, by the wall clock of the machine.
    #[must_use]
    pub fn started(&self) -> SystemTime {
        self.0.started
    }

    /// Returns the address under which other nodes reach this one.
    #[must_use]
    pub fn advertised(&self) -> SocketAddr {
        self.0.advertised
    }

    /// Returns a receiver for the list of all known nodes, which follows later changes.
    #[must_use]
    pub fn members(&self) -> watch::Receiver<Arc<Members>> {
        self.0.shared.members.subscribe()
    }

    /// Returns a receiver for changes in the state of nodes from now on. To miss none, subscribe first and read
    /// [`Cluster::members`] after that.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<MemberEvent> {
        self.0.shared.events.subscribe()
    }

    /// Returns a receiver for the progress of the search for other nodes.
    #[must_use]
    pub fn joined(&self) -> watch::Receiver<Joined> {
        self.0.shared.joined.subscribe()
    }

    /// Shares a value about this node with all nodes by gossip, and replaces the previous value of that key. Live nodes
    /// receive the value within 0.2 s. Nodes that join later receive it when they join. After a restart, the node must
    /// share its values again.
    ///
    /// # Errors
    /// Fails when the key or the value is too large, or the node shares too many values.
    pub fn publish(&self, key: &str, value: impl Into<Bytes>) -> Result<(), FactError> {
        self.0.exchange.write(key, Some(value.into()))
    }

    /// Retracts a value that this node shares by gossip.
    pub fn retract(&self, key: &str) {
        // This fails only for a key that could not be shared either, and then there is nothing to retract.
        let _ = self.0.exchange.write(key, None);
    }

    /// Returns a receiver for the values that all nodes share by gossip, including this node.
    #[must_use]
    pub fn facts(&self) -> watch::Receiver<Arc<Facts>> {
        self.0.exchange.facts()
    }

    /// Brings [`Self::facts`] up to date with what `node` knows now. Returns whether that node has answered.
    pub async fn fetch_facts(&self, mesh: &dyn Mesh, node: NodeId) -> bool {
        self.0.exchange.fetch(mesh, node).await
    }

    /// Returns the problems that keep this node from taking part in the cluster. Empty when all is well.
    #[must_use]
    pub fn problems(&self) -> Vec<Problem> {
        self.0.shared.problems.lock().clone()
    }

    /// Returns the seeds at which no node has answered since this node joined the cluster.
    #[must_use]
    pub fn missing_seeds(&self) -> Vec<MissingSeed> {
        self.0.shared.missing_seeds.lock().clone()
    }

    /// Returns how many gossip packets this node has sent and received since its process was started.
    #[must_use]
    pub fn packets(&self) -> Packets {
        self.0.shared.packets.lock().clone()
    }

    /// Leaves the cluster, and stops gossiping. The other nodes learn at once that this node has left. Takes 0.3 s.
    pub async fn leave(&self) {
        let (done, left) = oneshot::channel();
        if self.0.commands.send(Command::Leave(done)).await.is_ok() {
            // This also returns when the driver task has ended already.
            let _ = left.await;
        }
    }

    /// Evicts a node: all nodes treat it as dead until it is restarted.
    ///
    /// # Errors
    /// Fails when the node is unknown or is this one, or when this node has left the cluster.
    pub async fn evict(&self, node: NodeId) -> Result<(), EvictError> {
        let (done, evicted) = oneshot::channel();
        self.0.commands.send(Command::Evict(node, done)).await.map_err(|_| EvictError::Left)?;
        evicted.await.map_err(|_| EvictError::Left)?
    }
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster")
            .field("me", &self.0.me)
            .field("advertised", &self.0.advertised)
            .finish_non_exhaustive()
    }
}

/// Returns the address under which other nodes reach a socket that is bound to `local`.
async fn advertised(options: &ClusterOptions, local: SocketAddr) -> Result<SocketAddr, StartError> {
    if let Some(Advertise { host, port }) = &options.advertise {
        let port = if *port == 0 { local.port() } else { *port };
        let failed = |cause: String| StartError::Advertise { host: host.clone(), cause };
        let name = if host.contains(':') && !host.starts_with('[') { format!("[{host}]") } else { host.clone() };
        let found = net::resolve(&format!("{name}:{port}")).await.map_err(|error| failed(error.to_string()))?;
        let fitting = found.iter().find(|address| address.is_ipv4() == local.is_ipv4()).or(found.first());
        let found = fitting.copied().ok_or_else(|| failed("the name has no address".into()))?;
        // Debian and Ubuntu resolve a machine's own name to 127.0.1.1, which no other machine can use.
        if found.ip().is_loopback() && local.ip().is_unspecified() && host.parse::<IpAddr>().is_err() {
            let is_usable = |own: IpAddr| !own.is_loopback() && own.is_ipv4() == local.is_ipv4();
            return Ok(route_to_seeds(options, is_usable).await.map_or(found, |own| SocketAddr::new(own, port)));
        }
        return Ok(found);
    }
    if !local.ip().is_unspecified() {
        return Ok(local);
    }
    let own = route_to_seeds(options, |_| true).await;
    own.map(|own| SocketAddr::new(own, local.port())).ok_or(StartError::NoAddress { bound: local })
}

/// Returns the first usable address of this machine from which packets would go to a seed.
async fn route_to_seeds(options: &ClusterOptions, is_usable: impl Fn(IpAddr) -> bool) -> Option<IpAddr> {
    for seed in &options.seeds {
        for address in net::resolve(seed).await.unwrap_or_default() {
            if let Ok(route) = net::route_to(address).await
                && !route.is_unspecified()
                && is_usable(route)
            {
                return Some(route);
            }
        }
    }
    None
}

#[cfg(test)]
mod cluster_test;
