//! Simulated clients with persistent sessions.

use super::{Device, attach, inbox};
use crate::chance::Chance;
use crate::history::{Attached, Committed, Delivery, MessageId};
use crate::mutant::Mutant;
use crate::node::Node;
use crate::world::{Phase, World};
use base_types::{ClientKey, QoS, RetainHandling, SubscriptionFilter, SubscriptionOptions};
use dist_worker::api::Route;
use inbox_api::{Commit, Detach, Entry, InboxError, SessionVersion, WillFate, packet_id_of};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// Client with a persistent session that subscribes, unsubscribes and acknowledges its messages. It often moves to
/// another node.
pub(crate) struct Subscriber {
    world: Rc<World>,
    name: String,
    inbox: ClientKey,
    qos: QoS,
    /// Topics that the client stays subscribed to. `now_and_then` is a topic that it subscribes to and unsubscribes
    /// from at random.
    topics: Vec<String>,
    now_and_then: Option<String>,
    chance: RefCell<Chance>,
    connection: Cell<u64>,
    /// Packet ids of the QoS 2 messages that the client has received and that PUBREL has not released yet.
    held: RefCell<BTreeSet<u16>>,
    subscribed: RefCell<BTreeSet<String>>,
    /// Number of the session in which the client subscribed. It tells successive sessions of the client apart. A new
    /// session has no subscriptions.
    life: Cell<u64>,
    /// Whether the client keeps its connection as long as it can, and its node reads the queue only after a notice of
    /// new messages. A lost notice then shows as a lost message.
    is_steady: bool,
}

/// Maximum number of messages that the client fetches at once from the queue of its session.
const WINDOW: usize = 8;

impl Subscriber {
    /// Time that is longer than any simulation.
    pub(crate) const FOR_EVER: Duration = Duration::from_secs(3600);

    pub(crate) fn new(
        world: &Rc<World>,
        name: &str,
        qos: QoS,
        topics: Vec<String>,
        now_and_then: Option<String>,
    ) -> Option<Rc<Self>> {
        Some(Rc::new(Self {
            world: Rc::clone(world),
            name: name.to_owned(),
            inbox: inbox(name)?,
            qos,
            topics,
            now_and_then,
            chance: RefCell::new(Chance::new(world.seed, &format!("{name} itself"))),
            connection: Cell::new(0),
            held: RefCell::default(),
            subscribed: RefCell::default(),
            life: Cell::new(0),
            is_steady: false,
        }))
    }

    /// Returns a client that keeps its connection as long as it can.
    pub(crate) fn steady(world: &Rc<World>, name: &str, qos: QoS, topics: Vec<String>) -> Option<Rc<Self>> {
        let restless = Rc::into_inner(Self::new(world, name, qos, topics, None)?)?;
        Some(Rc::new(Self { is_steady: true, ..restless }))
    }

    fn route(&self, topic: &str, version: SessionVersion) -> Option<Route> {
        let filter = SubscriptionFilter::parse(&topic.into()).ok()?;
        Some(Route::to_inbox(self.inbox.clone(), version.into(), filter, self.options()))
    }

    fn options(&self) -> SubscriptionOptions {
        SubscriptionOptions {
            qos: self.qos,
            no_local: false,
            retain_as_published: false,
            retain_handling: RetainHandling::default(),
            identifier: None,
        }
    }

    /// Returns whether the client has no newer connection. Otherwise it sends nothing on this one, and nothing that the
    /// broker sends on it arrives.
    fn is_current(&self, connection: u64) -> bool {
        self.connection.get() == connection
    }

    /// Does the work of the broker between SUBSCRIBE and SUBACK: stores the subscription in the session and adds a
    /// route from the topic to the session. Returns `None` if the client gets no SUBACK.
    async fn subscribe(&self, node: &Node, connection: u64, version: SessionVersion, topic: &str) -> Option<()> {
        if !self.is_current(connection) {
            return None;
        }
        let route = self.route(topic, version)?;
        let filters = vec![(route.filter.clone(), self.options())];
        let tried = (self.name.clone(), topic.to_owned());
        self.world.history.borrow_mut().tried.insert(tried, self.world.now());
        node.inbox.subscribe(&self.inbox, version, filters).await.ok()?;
        node.dist.add(vec![route]).await.ok()?;
        if !self.is_current(connection) {
            return None;
        }
        self.subscribed.borrow_mut().insert(topic.to_owned());
        self.world.trace(format_args!("client {} subscribed to {topic}", self.name));
        self.world.history.borrow_mut().subscribed(&self.name, topic, self.world.now());
        Some(())
    }

    /// Does the work of the broker between UNSUBSCRIBE and UNSUBACK: removes the subscription from the session, and the
    /// route from the topic to the session. Returns `None` if the client gets no UNSUBACK.
    async fn unsubscribe(&self, node: &Node, connection: u64, version: SessionVersion, topic: &str) -> Option<()> {
        if !self.is_current(connection) {
            return None;
        }
        let route = self.route(topic, version)?;
        self.world.history.borrow_mut().unsubscribes(&self.name, topic, self.world.now());
        self.subscribed.borrow_mut().remove(topic);
        node.inbox.unsubscribe(&self.inbox, version, vec![route.filter.clone()]).await.ok()?;
        node.dist.remove(vec![route]).await.ok()?;
        if !self.is_current(connection) {
            return None;
        }
        self.world.trace(format_args!("client {} unsubscribed from {topic}", self.name));
        self.world.history.borrow_mut().unsubscribed(&self.name, topic, self.world.now());
        Some(())
    }

    /// Records that the client received a PUBLISH. Returns false if the client has a newer connection.
    fn receive(&self, connection: u64, version: SessionVersion, entry: &Entry, dup: bool) -> bool {
        if !self.is_current(connection) {
            return false;
        }
        let text = std::str::from_utf8(&entry.message.payload).unwrap_or_default();
        let numbers = text.split_once(':').and_then(|(p, n)| Some((p.parse().ok()?, n.parse().ok()?)));
        let message: MessageId = numbers.unwrap_or((usize::MAX, 0));
        let packet_id = packet_id_of(entry.seq).get();
        let surfaced = entry.qos != QoS::ExactlyOnce || self.held.borrow_mut().insert(packet_id);
        self.world.trace(format_args!(
            "client {} received message {text} as inbox entry {}, DUP: {dup}",
            self.name, entry.seq
        ));
        self.world.history.borrow_mut().deliveries.push(Delivery {
            subscriber: self.name.clone(),
            connection,
            entry: (version.incarnation, entry.seq),
            message,
            topic: entry.message.topic.as_str().to_owned(),
            qos: entry.qos,
            dup,
            surfaced,
            at: self.world.now(),
        });
        true
    }

    async fn commit(&self, node: &Node, version: SessionVersion, commit: Commit) -> Result<(), InboxError> {
        let started = self.world.now();
        node.inbox.commit(&self.inbox, version, commit).await?;
        let client = self.name.clone();
        self.world.history.borrow_mut().commits.push(Committed { client, version, started });
        Ok(())
    }

    /// Serves a connection from CONNACK to its end: subscribes, then fetches and acknowledges messages.
    async fn serve(&self, node: &Node, connection: u64, attached: inbox_api::Attached) -> Option<()> {
        let version = attached.version?;
        let signal = node.ears.listen(&self.inbox);
        if !node.inbox.owns(&self.inbox, version) || !self.is_current(connection) {
            return None;
        }
        if self.life.replace(version.incarnation) != version.incarnation {
            self.subscribed.borrow_mut().clear();
        }
        // QoS 2 messages whose PUBREC arrived on an earlier connection get their PUBREL again. That completes them.
        if !attached.released.is_empty() {
            attached.released.iter().for_each(|seq| _ = self.held.borrow_mut().remove(&packet_id_of(*seq).get()));
            let done = Commit { done: attached.released.clone(), ..Commit::default() };
            self.commit(node, version, done).await.ok()?;
        }
        for topic in &self.topics {
            if !self.subscribed.borrow().contains(topic) {
                self.subscribe(node, connection, version, topic).await?;
            }
        }
        let life = match self.world.phase() {
            phase if phase == Phase::Drain || self.is_steady => Self::FOR_EVER,
            _ => Duration::from_millis(self.chance.borrow_mut().within(300..4_000)),
        };
        let quits = Instant::now() + life;
        let (mut next, mut marked) = (attached.first_seq, attached.sent_upto);
        while Instant::now() < quits && self.world.phase() != Phase::Over && !signal.is_fenced(version) {
            let turns = self.world.phase() < Phase::Calm && self.chance.borrow_mut().one_in(6);
            if let Some(topic) = self.now_and_then.as_ref().filter(|_| turns) {
                if self.subscribed.borrow().contains(topic) {
                    self.unsubscribe(node, connection, version, topic).await?;
                } else {
                    self.subscribe(node, connection, version, topic).await?;
                }
            }
            let entries = node.inbox.fetch(&self.inbox, version, next, WINDOW, 1 << 16).await.ok()?;
            let Some(last) = entries.last() else {
                tokio::select! {
                    () = signal.queued.notified() => {}
                    () = sleep(Duration::from_millis(200)), if !self.is_steady => {}
                    () = sleep_until(quits) => {}
                }
                continue;
            };
            if last.seq >= marked {
                marked = last.seq + 1 + self.chance.borrow_mut().within(0..16);
                self.commit(node, version, Commit { sent_upto: Some(marked), ..Commit::default() }).await.ok()?;
            }
            let mut acks = Commit::default();
            for entry in &entries {
                let dup = entry.seq < attached.sent_upto && self.world.mutant != Some(Mutant::DropDup);
                if !self.receive(connection, version, entry, dup) {
                    // The client has a newer connection and acknowledges nothing on this one. This connection hangs
                    // until its time is over.
                    sleep_until(quits).await;
                    return None;
                }
                next = entry.seq + 1;
                let acked = if entry.qos == QoS::ExactlyOnce { &mut acks.received } else { &mut acks.done };
                acked.push(entry.seq);
            }
            // Now and then the network or the client is slow.
            if self.chance.borrow_mut().one_in(8) {
                let pause = self.chance.borrow_mut().within(1..150);
                sleep(Duration::from_millis(pause)).await;
            }
            let received = acks.received.clone();
            self.commit(node, version, acks).await.ok()?;
            if !received.is_empty() && self.is_current(connection) {
                received.iter().for_each(|seq| _ = self.held.borrow_mut().remove(&packet_id_of(*seq).get()));
                self.commit(node, version, Commit { done: received, ..Commit::default() }).await.ok()?;
            }
        }
        // Half of the connections end with DISCONNECT, the other half without.
        if self.is_current(connection) && self.chance.borrow_mut().one_in(2) {
            let inbox = self.inbox.clone();
            let detach = Detach { inbox, version, expiry_secs: None, will: WillFate::Discard };
            node.inbox.detach(detach).await.ok()?;
        }
        Some(())
    }
}

impl Device for Subscriber {
    fn name(&self) -> String {
        self.name.clone()
    }

    fn is_busy(&self, _: Phase) -> bool {
        true
    }

    fn connect(&self) -> u64 {
        self.connection.set(self.connection.get() + 1);
        self.connection.get()
    }

    async fn session(self: Rc<Self>, node: Rc<Node>, connection: u64) {
        let started = self.world.now();
        let attached = match node.inbox.attach(attach(&self.inbox, &node, None)).await {
            Ok(attached) => attached,
            Err(error) => {
                self.world.trace(format_args!(
                    "client {} can't connect to its session at node n{}: {error}",
                    self.name,
                    node.index + 1
                ));
                return;
            }
        };
        let ended = self.world.now();
        if let Some(version) = attached.version
            && self.is_current(connection)
        {
            let (client, present) = (self.name.clone(), attached.session_present);
            self.world.trace(format_args!(
                "client {client} took over its session at node n{} as {version:?}",
                node.index + 1
            ));
            let attached = Attached { client, version, started, ended, present };
            self.world.history.borrow_mut().attaches.push(attached);
        }
        let _ = self.serve(&node, connection, attached).await;
    }
}
