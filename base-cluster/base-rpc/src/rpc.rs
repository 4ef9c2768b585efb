//! Calls between nodes over TCP.

use crate::config::{Listen, RpcConfig, Security};
use crate::handshake::Authenticator;
use crate::listener;
use crate::mesh::{CallError, CallFuture, Handler, Lane, Mesh, Reply, Service};
use crate::net::TcpListener;
use crate::peer::{Peer, PeerStatus, Reach};
use crate::relay::{self, Route};
use crate::shared::Shared;
use crate::stats::Counters;
use base_task::{critical, isolated};
use base_types::{NodeId, NodeRun};
use bytes::Bytes;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Calls between nodes over TCP. For each kind of traffic ([`Lane`]), a node has one connection to each peer for its
/// own calls. The peer makes its calls over connections of its own.
///
/// The connection for Raft messages to each peer is always open and checked by pings. Any other connection is opened
/// when a call needs it. After a failed attempt to connect, the next one follows after a growing pause, and until then
/// calls fail at once, unless another node relays them. All tasks run on the runtime on which [`Rpc::start`] was
/// called. Calls may come from any tokio runtime with time enabled. Dropping the `Rpc` closes all connections. If a
/// handler holds a reference to it, call [`Rpc::shutdown`] instead.
pub struct Rpc {
    shared: Arc<Shared>,
    addr: SocketAddr,
    /// Queues of messages from this node to itself, one per [`Lane`].
    local: [mpsc::Sender<LocalMessage>; 3],
}

/// Reason why an [`Rpc`] can't start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The address can't be bound.
    #[error("can't listen for other nodes on {addr}: {source}")]
    Bind {
        /// Address that can't be bound.
        addr: SocketAddr,
        /// Error of the operating system.
        source: std::io::Error,
    },
    /// The socket that the caller provided can't be used.
    #[error("the TCP socket for other nodes can't be used: {0}")]
    Socket(std::io::Error),
    /// The name of the cluster is longer than 255 bytes.
    #[error("the name of the cluster (setting env) is longer than 255 bytes")]
    Env,
}

/// Message of this node to itself.
struct LocalMessage {
    service: Service,
    body: Bytes,
    reply: Reply,
}

impl Rpc {
    /// Listens for other nodes on the current tokio runtime. Afterwards [`Rpc::set_peer`] adds peers, and
    /// [`Mesh::serve`] adds services.
    ///
    /// # Errors
    /// Fails when the socket can't be bound or used, or the name of the cluster is too long.
    pub async fn start(config: RpcConfig) -> Result<Arc<Self>, StartError> {
        let RpcConfig { me, env, listen, security, mut bounds, mut timing, seed } = config;
        // The length of a frame has 32 bits, and tokio refuses an interval of zero.
        bounds.body = bounds.body.min(1 << 30);
        timing.ping = timing.ping.max(Duration::from_millis(1));
        if env.len() > 255 {
            return Err(StartError::Env);
        }
        let listener = match listen {
            Listen::Bound(listener) => listener,
            Listen::Bind(addr) => TcpListener::bind(addr).await.map_err(|source| StartError::Bind { addr, source })?,
        };
        let addr = listener.local_addr().map_err(StartError::Socket)?;
        let shared = Arc::new(Shared::new(Authenticator::new(me, env, security), bounds, timing, seed));
        relay::serve(&shared);
        shared.spawn(critical("listener for nodes").long_lived(), listener::run(Arc::clone(&shared), listener));
        let local = Lane::ALL.map(|_| {
            let (sender, receiver) = mpsc::channel(shared.bounds.queue_messages.max(1));
            shared.spawn(critical("local calls").long_lived(), handle_local(Arc::clone(&shared), receiver));
            sender
        });
        Ok(Arc::new(Self { shared, addr, local }))
    }

    /// Returns the address to which other nodes connect.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    /// Sets the address of the node process `run`. If a newer process of the node is known, nothing changes. If only
    /// older ones were known, or the address was different, the connections to the node end, and so do the calls on
    /// them.
    pub fn set_peer(&self, run: NodeRun, addr: SocketAddr) {
        if run.node == self.shared.authenticator.me.node || self.shared.stop.is_cancelled() {
            return;
        }
        let (peer, is_known) = self.shared.add_peer(run, addr);
        if is_known {
            peer.set_address(&self.shared, run.incarnation, addr);
        } else {
            peer.reset_lanes(&self.shared, "", false, None);
        }
        self.shared.incoming.restarted(run);
    }

    /// Removes a peer. The connections to it end, and so do the calls on them.
    pub fn forget_peer(&self, node: NodeId) {
        if let Some(peer) = self.shared.remove_peer(node) {
            peer.reset_lanes(&self.shared, "it was removed from the list of nodes", true, None);
        }
    }

    /// Changes the authentication of new connections; existing ones stay. Used for renewed certificates and secrets.
    /// Change a secret in two steps: first let all nodes accept the new one ([`crate::Secret::also`]), then let them
    /// use it.
    pub fn set_security(&self, security: Security) {
        self.shared.authenticator.set_security(security);
    }

    /// Returns the state of all peers.
    #[must_use]
    pub fn peers(&self) -> Vec<PeerStatus> {
        self.shared.peers().iter().map(|peer| peer.status()).collect()
    }

    /// Returns the state of one peer, or `None` if it is unknown.
    #[must_use]
    pub fn peer(&self, node: NodeId) -> Option<PeerStatus> {
        self.shared.peer(node).map(|peer| peer.status())
    }

    /// Returns the counters of all connections to other nodes since this node was started.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.shared.stats.counters()
    }

    /// Closes all connections and waits until that is done. Calls in progress end with [`CallError::Lost`], later ones
    /// with [`CallError::Unreachable`].
    pub async fn shutdown(&self) {
        self.close();
        self.shared.tasks.wait().await;
    }

    fn close(&self) {
        self.shared.stop.cancel();
        for peer in self.shared.peers() {
            peer.reset_lanes(&self.shared, "this node stops", true, None);
        }
        self.shared.services.clear();
        self.shared.tasks.close();
    }

    /// Returns a peer and the route to it, if another node relays the calls to it.
    fn route(&self, to: NodeId) -> Option<(Route, Arc<Peer>)> {
        let peer = self.shared.peer(to)?;
        Some((peer.route()?, peer))
    }

    fn send_local(&self, lane: Lane, service: Service, body: Bytes, reply: Reply) -> Result<(), CallError> {
        let to = self.shared.authenticator.me.node;
        self.local[lane.index()].try_send(LocalMessage { service, body, reply }).map_err(|error| match error {
            mpsc::error::TrySendError::Full(mut message) => {
                message.reply.0 = None;
                CallError::Busy { to }
            }
            mpsc::error::TrySendError::Closed(_) => CallError::Unreachable { to, cause: "this node stops".into() },
        })
    }
}

impl Drop for Rpc {
    fn drop(&mut self) {
        self.close();
    }
}

impl std::fmt::Debug for Rpc {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Rpc")
            .field("me", &self.shared.authenticator.me)
            .field("addr", &self.addr)
            .finish_non_exhaustive()
    }
}

impl Mesh for Rpc {
    fn me(&self) -> NodeRun {
        self.shared.authenticator.me
    }

    fn call(&self, to: NodeId, lane: Lane, service: Service, body: Bytes, deadline: Duration) -> CallFuture {
        if to == self.shared.authenticator.me.node {
            let (sender, receiver) = oneshot::channel();
            if let Err(error) = self.send_local(lane, service, body, Reply(Some(Box::new(sender)))) {
                return Box::pin(std::future::ready(Err(error)));
            }
            return Box::pin(async move {
                match tokio::time::timeout(deadline, receiver).await {
                    Ok(Ok(Some(body))) => Ok(body),
                    Ok(Ok(None)) => Err(CallError::Refused { to }),
                    Ok(Err(_)) => Err(CallError::Lost { to }),
                    Err(_) => Err(CallError::TimedOut { to }),
                }
            });
        }
        match self.route(to) {
            Some((route, peer)) => route.call(&self.shared, peer, lane, service, body, deadline),
            None => self.shared.call(to, lane, service, body, deadline),
        }
    }

    fn send(&self, to: NodeId, lane: Lane, service: Service, body: Bytes) -> Result<(), CallError> {
        if to == self.shared.authenticator.me.node {
            return self.send_local(lane, service, body, Reply::nobody());
        }
        match self.route(to) {
            Some((route, _)) => route.send(&self.shared, to, lane, service, body),
            None => self.shared.send(to, lane, service, body),
        }
    }

    fn is_unreachable(&self, node: NodeId) -> bool {
        self.peer(node).is_some_and(|peer| matches!(peer.reach, Reach::Unreachable(_)) && peer.relay.is_none())
    }

    fn others(&self) -> Vec<NodeId> {
        self.peers().into_iter().map(|peer| peer.run.node).collect()
    }

    fn serve(&self, service: Service, handler: Arc<dyn Handler>) {
        self.shared.services.serve(service, &handler);
    }
}

/// Handles the messages that this node sends to itself, by passing each one to the handler of its service. This is a
/// task of its own, so that a call never runs a handler within the caller.
async fn handle_local(shared: Arc<Shared>, mut messages: mpsc::Receiver<LocalMessage>) {
    let me = shared.authenticator.me;
    while let Some(LocalMessage { service, body, reply }) = messages.recv().await {
        // A panic must not end this task, because all later calls of this node to itself would fail. A handler that is
        // called over a connection ends only that connection when it panics.
        let _ = isolated("local call").catch(|| shared.services.handle(service, me, body, reply));
    }
}
