//! Simulated clients. Each client has a supervisor: a task that connects the client to a random node, and again to a
//! random node when the connection has ended. The supervisor runs outside the simulated nodes, so it survives their
//! crashes. The code that serves a connection runs on the simulated node, as in the broker, and ends when that node
//! crashes. The client's own state survives the crash.

mod keeper;
mod mortal;
mod publisher;
mod subscriber;
mod worker;

pub(crate) use keeper::Keeper;
pub(crate) use mortal::{ClientWithWill, FIRST as FIRST_WITH_WILL, WILLS};
pub(crate) use publisher::Publisher;
pub(crate) use subscriber::Subscriber;
pub(crate) use worker::{StreamOperator, StreamWorker, has_stream};

use crate::chance::Chance;
use crate::world::{Phase, World};
use base_types::{ClientId, ClientKey, Message, QoS, TenantId, TopicName};
use bytes::Bytes;
use inbox_api::{Attach, FullPolicy, PendingWill, QueueLimits};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Simulated client that a supervisor connects to nodes.
pub(crate) trait Device: 'static {
    /// Returns the name of the client. It also seeds the random numbers of the client's supervisor.
    fn name(&self) -> String;
    /// Returns whether the client still has something to do in this phase of the simulation.
    fn is_busy(&self, phase: Phase) -> bool;
    /// Begins a new connection and returns its number. The client ignores its older connections from then on.
    fn connect(&self) -> u64;
    /// Serves a connection to a node, and returns when the connection ends.
    fn session(self: Rc<Self>, node: Rc<crate::node::Node>, connection: u64) -> impl Future<Output = ()>;
}

/// Connects a client to random nodes, one at a time, until the simulation ends. A connection lasts `time_limit` at
/// most.
pub(crate) async fn supervise<D: Device>(world: Rc<World>, device: Rc<D>, time_limit: Duration) {
    let mut chance = Chance::new(world.seed, &device.name());
    while world.phase() != Phase::Over {
        sleep(Duration::from_millis(chance.within(5..200))).await;
        if world.phase() == Phase::Forming || !device.is_busy(world.phase()) {
            continue;
        }
        let Some(at) = chance.pick(&world.known()) else { continue };
        let connection = device.connect();
        let mine = Rc::clone(&device);
        let session = world.on(at, move |node| mine.session(node, connection));
        // After `time_limit` the client tries another node. The old node may not notice the end of the connection for a
        // long time.
        let ended = timeout(time_limit, session).await;
        if ended.is_err() {
            world.trace(format_args!("client {} gives up connection {connection} to node n{}", device.name(), at + 1));
        }
    }
}

pub(crate) fn inbox(client: &str) -> Option<ClientKey> {
    Some(ClientKey { tenant: TenantId::default(), client: ClientId::new(client).ok()? })
}

pub(crate) fn topic(name: &str) -> Option<TopicName> {
    TopicName::new(name).ok()
}

pub(crate) fn message(to: &str, payload: String, qos: QoS, retain: bool) -> Option<Message> {
    let payload = Bytes::from(payload);
    Some(Message {
        topic: topic(to)?,
        payload,
        qos,
        retain,
        properties: Bytes::new(),
        expires_at: None,
        publisher: None,
    })
}

/// Returns the request that connects a client to its persistent session. The session never expires, and its queue has
/// room for all messages.
pub(crate) fn attach(inbox: &ClientKey, node: &crate::node::Node, will: Option<PendingWill>) -> Attach {
    Attach {
        since: 0,
        inbox: inbox.clone(),
        clean_start: false,
        expiry_secs: u32::MAX,
        owner: "".into(),
        adopts: inbox_api::Adopts::default(),
        rules: inbox_api::SessionRules::Unknown,
        node: node.run,
        will,
        limits: QueueLimits { messages: 100_000, bytes: 1 << 30, when_full: FullPolicy::Reject },
        expected: None,
    }
}
