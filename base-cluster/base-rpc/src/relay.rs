//! Relays the calls between two nodes that can't reach each other through a third node that reaches both.
//!
//! The calling node sends an [`Envelope`] to the relay ([`Service::RELAY`]), which passes it on to the called node
//! ([`Service::RELAYED`]). There, a route counts as a connection with a number, and only the newest one may pass
//! messages to the handlers. So messages stay in order when they change between a connection and a relay.

use crate::mesh::{CallError, CallFuture, Lane, Reply, ReplySink, Service};
use crate::peer::Peer;
use crate::shared::Shared;
use base_types::wire::{Reader, WireError, put_varint};
use base_types::{Incarnation, NodeId, NodeRun};
use bytes::{BufMut, Bytes, BytesMut};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// Way to a peer through another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) via: NodeId,
    /// Number of the route among the connections of this process, see [`Shared::next_connection`].
    pub(crate) number: u64,
}

/// Message between two nodes, with the addresses that a connection of their own would imply.
struct Envelope {
    from: NodeRun,
    to: NodeId,
    route: u64,
    lane: Lane,
    service: Service,
    /// Time limit for the reply; `None` if the sender expects no reply.
    deadline: Option<Duration>,
    body: Bytes,
}

/// Service of an envelope that only tests the way. The called node answers it without a handler.
const PROBE: Service = Service::RELAYED;

/// First byte of the reply to an envelope. After `DONE` follows the reply of the handler.
mod outcome {
    pub(super) const DONE: u8 = 0;
    pub(super) const NOT_SENT: u8 = 1;
    pub(super) const BUSY: u8 = 2;
    pub(super) const TIMED_OUT: u8 = 3;
    pub(super) const LOST: u8 = 4;
    pub(super) const REFUSED: u8 = 5;
}

impl Envelope {
    fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(48 + self.body.len());
        for number in [self.from.node.0, self.from.incarnation.0, self.to.0, self.route] {
            out.put_u64(number);
        }
        out.put_slice(&[self.lane.index() as u8, self.service.0]);
        put_varint(&mut out, self.deadline.map_or(0, |time| time.as_millis().clamp(1, u32::MAX.into()) as u64));
        out.put_slice(&self.body);
        out.freeze()
    }

    fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let mut r = Reader::new(bytes);
        let from = NodeRun { node: NodeId(r.u64()?), incarnation: Incarnation(r.u64()?) };
        let (to, route, lane, service) = (NodeId(r.u64()?), r.u64()?, r.u8()?, Service(r.u8()?));
        let lane =
            *Lane::ALL.get(usize::from(lane)).ok_or(WireError::Invalid { what: "a lane", value: lane.into() })?;
        let deadline = Some(Duration::from_millis(r.varint()?)).filter(|time| !time.is_zero());
        Ok(Self { from, to, route, lane, service, deadline, body: r.rest() })
    }
}

impl Route {
    /// Calls a peer through the relay. Gives up the route if the relay can't deliver the call.
    pub(crate) fn call(
        self,
        shared: &Arc<Shared>,
        peer: Arc<Peer>,
        lane: Lane,
        service: Service,
        body: Bytes,
        deadline: Duration,
    ) -> CallFuture {
        let (from, to) = (shared.authenticator.me, peer.node);
        let envelope = Envelope { from, to, route: self.number, lane, service, deadline: Some(deadline), body };
        let call = shared.call(self.via, lane, Service::RELAY, envelope.encode(), deadline);
        Box::pin(async move {
            let result = self.read_reply(to, call.await);
            if matches!(result, Err(CallError::Unreachable { .. })) {
                peer.drop_route(self);
            }
            result
        })
    }

    /// Sends a message without a reply through the relay.
    pub(crate) fn send(
        self,
        shared: &Arc<Shared>,
        to: NodeId,
        lane: Lane,
        service: Service,
        body: Bytes,
    ) -> Result<(), CallError> {
        let from = shared.authenticator.me;
        let envelope = Envelope { from, to, route: self.number, lane, service, deadline: None, body };
        shared
            .send(self.via, lane, Service::RELAY, envelope.encode())
            .map_err(|error| self.error(to, outcome_of(&error)))
    }

    /// Tests whether the relay reaches the peer.
    fn probe(self, shared: &Arc<Shared>, peer: &Arc<Peer>) -> CallFuture {
        self.call(shared, Arc::clone(peer), Lane::Raft, PROBE, Bytes::new(), shared.timing.connect)
    }

    fn read_reply(self, to: NodeId, called: Result<Bytes, CallError>) -> Result<Bytes, CallError> {
        let reply = called.map_err(|error| self.error(to, outcome_of(&error)))?;
        match reply.first() {
            Some(&outcome::DONE) => Ok(reply.slice(1..)),
            other => Err(self.error(to, other.copied().unwrap_or(outcome::LOST))),
        }
    }

    fn error(self, to: NodeId, outcome: u8) -> CallError {
        match outcome {
            outcome::NOT_SENT => CallError::Unreachable { to, cause: format!("node {} can't relay to it", self.via) },
            outcome::BUSY => CallError::Busy { to },
            outcome::TIMED_OUT => CallError::TimedOut { to },
            outcome::REFUSED => CallError::Refused { to },
            _ => CallError::Lost { to },
        }
    }
}

/// Returns what the failure of one of the two calls on a route means for the relayed call.
fn outcome_of(error: &CallError) -> u8 {
    match error {
        // A node of an older release refuses envelopes.
        CallError::Unreachable { .. } | CallError::Refused { .. } => outcome::NOT_SENT,
        CallError::Busy { .. } => outcome::BUSY,
        CallError::TimedOut { .. } => outcome::TIMED_OUT,
        CallError::Lost { .. } => outcome::LOST,
    }
}

/// Checks the route to a peer that can't be reached, and looks for another one if it does not work. A new route gets
/// the `number`, which must be higher than those of all earlier connections to the peer, and lower than those of all
/// later ones.
pub(crate) async fn find_route(shared: Arc<Shared>, peer: Arc<Peer>, number: u64) {
    if let Some(route) = peer.route() {
        if route.probe(&shared, &peer).await.is_ok() {
            return;
        }
        peer.drop_route(route);
    }
    let Some(via) = find_relay(&shared, &peer).await else { return };
    if peer.offer_route(Route { via, number }) {
        let (node, (_, addr)) = (peer.node, peer.address());
        tracing::info!(peer = %node, %addr, %via, "can't connect to node {node} at {addr}, so node {via} relays the messages to it. Check the network and the firewall between the two");
    }
}

/// Probes a peer through all other connected nodes, and returns the first one that reaches it.
async fn find_relay(shared: &Arc<Shared>, peer: &Arc<Peer>) -> Option<NodeId> {
    let relays = shared.peers().into_iter().filter(|relay| relay.node != peer.node && relay.is_connected());
    let mut probes = JoinSet::new();
    for via in relays.map(|relay| relay.node) {
        // A probe replaces no connection, so it needs no number.
        let probe = Route { via, number: 0 }.probe(shared, peer);
        base_task::critical("search for a relay").spawn_in(&mut probes, async move { probe.await.map(|_| via) });
    }
    while let Some(probed) = probes.join_next().await {
        if let Ok(Ok(via)) = probed {
            return Some(via);
        }
    }
    None
}

/// Waits until the link to a connected peer is broken: all connections to and from the peer have been silent for three
/// ping intervals, although the peer answers through a relay.
///
/// This takes less time than [`Timing::silent_pings`](crate::Timing::silent_pings), because it rules out the other
/// causes of silence. Packet loss stalls single connections, and a busy peer does not answer through a relay either.
pub(crate) async fn link_broken(shared: &Arc<Shared>, peer: &Arc<Peer>) {
    let ping = shared.timing.ping;
    loop {
        let heard_at = peer.heard_at();
        tokio::time::sleep_until(heard_at + 2 * ping).await;
        if peer.heard_at() != heard_at {
            continue;
        }
        let answers = find_relay(shared, peer).await.is_some();
        // After a pause of either process, the relayed response may arrive just before the direct ones.
        tokio::time::sleep(ping).await;
        if answers && peer.heard_at() == heard_at {
            return;
        }
    }
}

/// Registers the handlers with which this node relays envelopes, and receives those that others have relayed.
pub(crate) fn serve(shared: &Arc<Shared>) {
    type Handle = fn(&Arc<Shared>, Envelope, Reply);
    for (service, handle) in [(Service::RELAY, pass_on as Handle), (Service::RELAYED, deliver)] {
        let weak = Arc::downgrade(shared);
        let handler = move |_: NodeRun, body: Bytes, reply: Reply| {
            if let (Some(shared), Ok(envelope)) = (weak.upgrade(), Envelope::decode(body)) {
                handle(&shared, envelope, reply);
            }
        };
        shared.services.serve(service, &(Arc::new(handler) as _));
    }
}

/// Passes an envelope on to the called node. It uses only a connection, so that no message can travel in a circle.
fn pass_on(shared: &Arc<Shared>, envelope: Envelope, reply: Reply) {
    let Envelope { to, lane, deadline, .. } = envelope;
    let Some(deadline) = deadline else {
        // A message without a reply may get lost, see `Mesh::send`.
        let _ = shared.send(to, lane, Service::RELAYED, envelope.encode());
        return;
    };
    let call = shared.call(to, lane, Service::RELAYED, envelope.encode(), deadline);
    let reply = PassedOn::of(reply);
    shared.spawn(base_task::isolated("relayed call"), async move {
        reply.send(call.await.unwrap_or_else(|error| vec![outcome_of(&error)].into()))
    });
}

/// Reply to an envelope that the relay has passed on. If the relay stops before the answer arrives, the call counts as
/// lost. A refusal would let the caller repeat a call that may be done.
struct PassedOn(Reply);

impl PassedOn {
    fn of(reply: Reply) -> Reply {
        Reply(Some(Box::new(Self(reply))))
    }
}

impl ReplySink for PassedOn {
    fn send_reply(self: Box<Self>, body: Option<Bytes>) {
        self.0.send(body.unwrap_or(Bytes::from_static(&[outcome::LOST])));
    }
}

/// Passes a relayed message to its handler, unless its sender has changed to a newer connection or route.
fn deliver(shared: &Arc<Shared>, envelope: Envelope, reply: Reply) {
    let Envelope { from, to, route, lane, service, body, .. } = envelope;
    if to != shared.authenticator.me.node || shared.knows_newer_run(from) {
        return;
    }
    if service == PROBE {
        return RelayedReply::of(reply).send(Bytes::new());
    }
    let Ok(access) = shared.incoming.relayed(from, lane, route, &shared.stop) else { return };
    // The lock of the relay is held already, so waiting for a second one could deadlock. That one is taken only while
    // the sender changes its way.
    let Some(_handling) = access.try_lock_handlers() else { return };
    if access.is_open_for(from.incarnation, route) {
        shared.services.handle(service, from, body, RelayedReply::of(reply));
    }
}

/// Reply of a handler on its way back to the relay.
struct RelayedReply(Reply);

impl RelayedReply {
    fn of(reply: Reply) -> Reply {
        Reply(Some(Box::new(Self(reply))))
    }
}

impl ReplySink for RelayedReply {
    fn send_reply(self: Box<Self>, body: Option<Bytes>) {
        let reply = body.map_or_else(|| vec![outcome::REFUSED], |body| [&[outcome::DONE], &body[..]].concat());
        self.0.send(reply.into());
    }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use super::*;
    use crate::{Listen, Mesh, Rpc, RpcConfig, Security};
    use std::net::Ipv4Addr;

    #[tokio::test]
    async fn a_call_may_be_done_if_the_relay_stops_after_it_has_passed_it_on() {
        let (caller, answer) = tokio::sync::oneshot::channel::<Option<Bytes>>();
        drop(PassedOn::of(Reply(Some(Box::new(caller)))));
        let (via, to) = (NodeId(3), NodeId(2));
        let called = answer.await.unwrap().ok_or(CallError::Refused { to: via });
        assert_eq!(Route { via, number: 1 }.read_reply(to, called), Err(CallError::Lost { to }));
    }

    #[tokio::test]
    async fn a_late_message_on_an_older_route_does_not_overtake_those_on_a_newer_one() {
        let run = |node| NodeRun { node: NodeId(node), incarnation: Incarnation(1) };
        let config = RpcConfig::new(run(2), "test", Listen::Bind((Ipv4Addr::LOCALHOST, 0).into()), Security::Plain);
        let called = Rpc::start(config).await.unwrap();
        called.serve(Service::LIVE, Arc::new(|_: NodeRun, body: Bytes, reply: Reply| reply.send(body)));
        let (to, lane, service, deadline) = (NodeId(2), Lane::Data, Service::LIVE, Duration::from_secs(300));
        for (number, is_delivered) in [(5, true), (5, true), (7, true), (5, false), (7, true)] {
            let envelope =
                Envelope { from: run(1), to, route: number, lane, service, deadline: Some(deadline), body: "x".into() };
            let reply = called.call(to, lane, Service::RELAYED, envelope.encode(), deadline).await;
            let result = Route { via: NodeId(3), number }.read_reply(to, reply);
            assert_eq!(result.is_ok(), is_delivered, "route {number}");
            assert!(!result.is_err_and(|error| error.maybe_done()));
        }
    }
}
