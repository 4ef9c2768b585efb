//! Accepts a new client socket from the listener: does the handshake of the transport, and creates the connection.

use super::connection::Conn;
use super::isolation::CONNECTION;
use super::login_start::LoginStart;
use super::read::Input;
use super::{SHARD, Shard};
use crate::delivery::arrival::{Arrival, BridgeArrival, BridgeLogin, ConnectionPermit};
use crate::delivery::live::SessionRef;
use crate::records::counters;
use crate::records::refusals::EarlyRefusal;
use base_task::Panicked;
use futures_util::FutureExt;
use mqtt_session::Session;
use mqtt_transport::{AcceptError, Peer, Setup, Transport, TransportKind};
use std::cell::RefCell;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use tokio::net::TcpStream;
use tracing::warn;

impl Shard {
    /// Accepts a new client socket. Plain TCP has no handshake, so its connection begins at once.
    pub(super) fn accept(self: &Rc<Self>, arrival: Arrival) {
        let Arrival { stream, peer, setup, permit, queued_since } = arrival;
        let start = LoginStart::of_socket(&stream, &setup.kind, queued_since, self.node.clock.now());
        let stream = match TcpStream::from_std(stream) {
            Ok(stream) => stream,
            Err(error) => {
                warn!(%peer, %error, "dropped a new connection: its socket could not be registered with the event loop");
                return;
            }
        };
        let with = Arc::clone(&setup);
        let mut handshake =
            CONNECTION.catching(Box::pin(async move { mqtt_transport::accept(stream, peer, &with).await }));
        if let Some(accepted) = (&mut handshake).now_or_never() {
            return self.begin(accepted, peer, &setup, permit, start);
        }
        let shard = Rc::clone(self);
        SHARD.spawn_local(async move { shard.begin(handshake.await, peer, &setup, permit, start) });
    }

    /// Begins a connection after the handshake of its transport.
    fn begin(
        self: &Rc<Self>,
        accepted: Result<Result<(Transport, Peer), AcceptError>, Panicked>,
        peer: SocketAddr,
        setup: &Setup,
        permit: ConnectionPermit,
        start: LoginStart,
    ) {
        let (transport, peer) = match accepted {
            Ok(Ok(accepted)) => accepted,
            Err(Panicked) => return self.node.metrics.node().handshakes_failed.inc(counters::INTERNAL_ERROR),
            Ok(Err(error)) => {
                // A load balancer that connects only to check whether the port is open is not logged.
                if error.is_refusal() {
                    permit.refusals().report_early(peer, &setup.listener, &EarlyRefusal::Transport(&error));
                }
                self.node.metrics.node().handshakes_failed.inc(error.cause());
                return;
            }
        };
        self.open(transport, peer, permit, start, None);
    }

    /// Accepts the connection of a bridge. Its socket pair is read and written like a TCP socket.
    pub(super) fn accept_bridge(self: &Rc<Self>, BridgeArrival { stream, login, permit }: BridgeArrival) {
        let (addr, kind, listener) =
            (SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)), TransportKind::Tcp, "bridges".into());
        let peer = Peer { addr, local: addr, via_proxy: None, is_local: false, tls: None, kind, listener };
        let start = LoginStart::Awaited(self.node.clock.now());
        match TcpStream::from_std(OwnedFd::from(stream).into()) {
            Ok(stream) => self.open(Transport::Tcp(stream), peer, permit, start, Some(login)),
            Err(error) => warn!(%error, "dropped the connection of a bridge: the event loop can't watch its socket"),
        }
    }

    fn open(
        self: &Rc<Self>,
        transport: Transport,
        peer: Peer,
        permit: ConnectionPermit,
        start: LoginStart,
        bridge: Option<Box<BridgeLogin>>,
    ) {
        if self.shutting_down.get() {
            return;
        }
        let layer = counters::layer(peer.kind);
        self.metrics.connections[layer].inc();
        self.metrics.connections_total[layer].inc();
        let now = self.node.clock.now();
        let limits = self.node.limits;
        let (settings, guests) = (self.node.tenants.defaults(), Rc::clone(&self.shares.guests));
        let session = Session::new(Arc::clone(&settings), limits.connect_timeout, now, random_seed());
        let input = Input::new(limits.connect_bytes_max.min(settings.max_packet_size()));
        let conn = self.insert_conn(|me| Conn::new(me, session, (transport, peer), permit, input, guests, now));
        conn.borrow_mut().identity.bridge = bridge;
        conn.borrow_mut().identity.login_start = start;
        self.schedule(&mut conn.borrow_mut(), now);
        SHARD.spawn_local(Rc::clone(self).serve(conn));
    }

    /// Puts a connection into a free slot of the shard. The connection gets a new number, which distinguishes it from
    /// earlier connections in that slot.
    fn insert_conn(&self, create: impl FnOnce(SessionRef) -> Conn) -> Rc<RefCell<Conn>> {
        let generation = self.generation.get().wrapping_add(1);
        self.generation.set(generation);
        let mut conns = self.conns.borrow_mut();
        let entry = conns.vacant_entry();
        let slot = u32::try_from(entry.key()).unwrap_or(u32::MAX);
        let conn = Rc::new(RefCell::new(create(SessionRef { shard: self.index, slot, generation })));
        entry.insert((generation, Rc::clone(&conn)));
        conn
    }
}

/// Returns a random seed for the client ids that the broker assigns.
fn random_seed() -> u128 {
    use std::hash::{BuildHasher, RandomState};
    let half = || u128::from(RandomState::new().hash_one(0));
    half() << 64 | half()
}
