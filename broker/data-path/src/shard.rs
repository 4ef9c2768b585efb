//! A shard is a thread that serves a part of the client connections, each from its start to its end.
//!
//! Each file in the folder `shard` contains one step of this work. A PUBLISH passes these steps:
//!
//! 1. `serve` runs when the socket of the publisher is readable, and `read` decodes the received packets.
//! 2. `session` passes each packet to its [`mqtt_session::Session`], and performs the actions that the session
//!    requests.
//! 3. `unrouted` delays the message until this node has confirmed that it knows all subscription routes.
//! 4. `publish` chooses the path of the message, which `topic_order` keeps behind earlier messages to its topic. Then
//!    it calls [`Node::publish`], which finds the receivers.
//! 5. `deliver` passes the message to connected clients of this node, and `node_batches` to other nodes. `deferred`
//!    delays the delivery of a message that may be a repetition, and `withheld` while the receiver's access is stale.
//! 6. `acknowledge` answers the publisher with PUBACK or PUBREC once the stores have committed the message. `outcome`
//!    combines the commits. `unanswered` keeps the order if the disk was full.
//! 7. `inbox` reads the message from the stored queue of a persistent session. If the client may not receive it,
//!    `pass_on` gives it to another member of its shared subscription.
//! 8. `flush` runs after the other ready tasks of the thread, and `write` passes the `outbox` of each receiver to its
//!    transport.
//!
//! A SUBSCRIBE passes `serve`, `read` and `session` too, and then these steps:
//!
//! 1. `subscribe` checks the permission, and adds the subscription and its route. `unsubscribe` removes both.
//! 2. `subscribe_order` lets the SUBSCRIBEs and UNSUBSCRIBEs of a client take effect in their order.
//! 3. `retained` sends the matching retained messages.
//! 4. `latest` makes sure that the last message that a persistent session gets on a topic is the newest one.
//!
//! A subscription to a stream has no route. `streams` reads the stream for it.
//!
//! The other files serve the connection as a whole:
//!
//! - `accept` begins a connection with the handshake of its transport. `login` authenticates the client, and
//!   `login_start` finds out how long the client may have waited for that.
//! - `takeover` ends an older connection of the client. `attach` then takes over the session, and `detach` releases it
//!   in the end.
//! - `skim` looks through the packets that an ended connection has not handled.
//! - `connection` contains the state of all steps.
//! - `deadlines`, `timers` and `throttle` decide when a connection must wait or end.
//! - `turns` divides the time of the thread between tenants and connections. `hand_over` limits what a tenant passes to
//!   other threads, and `quotas` what it stores.
//! - `isolation` ends a connection whose code has panicked, and no other.
//! - `report` informs operators.
//! - `command` executes the commands of other threads, which arrive in the `Mailbox` of the shard.

mod accept;
#[cfg(test)]
mod access_test;
mod acknowledge;
mod ask;
mod attach;
mod command;
mod connection;
mod deadlines;
mod deferred;
mod deliver;
mod detach;
#[cfg(test)]
mod detach_test;
mod flush;
mod hand_over;
mod inbox;
mod isolation;
mod latest;
mod login;
mod login_start;
mod node_batches;
#[cfg(test)]
mod order_test;
mod outbox;
mod outcome;
mod pace;
#[cfg(test)]
mod partition_test;
mod pass_on;
mod pings;
mod publish;
mod quotas;
mod read;
#[cfg(test)]
mod removal_test;
mod report;
mod retained;
mod review;
#[cfg(test)]
mod second_choice_test;
mod serve;
mod session;
mod skim;
mod streams;
mod subscribe;
mod subscribe_order;
mod takeover;
#[cfg(test)]
mod takeover_test;
mod throttle;
mod timers;
mod topic_order;
mod turns;
mod unanswered;
mod unrouted;
mod unsubscribe;
mod withheld;
#[cfg(test)]
mod withheld_test;
mod write;

use crate::delivery::live::SessionRef;
use crate::delivery::mailbox::Mailbox;
use crate::delivery::node::Node;
use crate::delivery::routing::Receivers;
use crate::records::unheard::Sampler;
use base_task::{Task, critical};
use base_types::WallMs;
use bytes::BytesMut;
use connection::Conn;
use detach::Waiter;
use isolation::isolate;
use mqtt_session::{Action, Event};
use node_batches::Outgoing;
use skim::Skims;
use slab::Slab;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};
use telemetry::ShardMetrics;
use timers::Timers;
use tokio::task::LocalSet;
use tokio_util::task::TaskTracker;
use turns::Shares;
use withheld::Withheld;

/// Work that all connections of a shard depend on.
const SHARD: Task = critical("shard");

/// Starts the thread of a shard. The thread ends after `ShardCommand::Shutdown`, once its last connection is gone.
pub fn spawn(index: u16, node: Arc<Node>) -> std::io::Result<std::thread::JoinHandle<()>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build()?;
    node.shards[usize::from(index)].runs_on(runtime.handle());
    SHARD.spawn_thread(&format!("shard-{index}"), move || {
        LocalSet::new().block_on(&runtime, SHARD.run(pin!(Shard::new(index, node).run())));
    })
}

/// Current time, read once for all work that the shard does in one go, such as handling the packets of one read.
#[derive(Clone, Copy, Debug)]
struct Moment {
    /// Time of the monotonic clock, for deadlines.
    now: Instant,
    /// Time of the wall clock, for the expiry of messages and for operators.
    wall: WallMs,
}

/// State of a shard. Only the thread of the shard uses it, except for `mailbox`, to which other threads add commands.
pub(crate) struct Shard {
    node: Arc<Node>,
    index: u16,
    metrics: ShardMetrics,
    mailbox: Arc<Mailbox>,
    /// Connections of this shard by slot, each with the number that distinguishes it from earlier connections in its
    /// slot.
    conns: RefCell<Slab<(u32, Rc<RefCell<Conn>>)>>,
    /// Number of the connection that was accepted last. It distinguishes connections that use the same slot one after
    /// the other.
    generation: Cell<u32>,
    /// Connections that wait to read or to write, by tenant.
    shares: Shares,
    /// Waker of the task in `flush.rs` while that task has nothing to do.
    flusher: RefCell<Option<Waker>>,
    outgoing: Outgoing,
    timers: Timers,
    withheld: Withheld,
    skims: Skims,
    /// Buffer for the next read of any connection.
    read_buffer: RefCell<BytesMut>,
    /// Empty buffers for the output of connections.
    spare_buffers: RefCell<Vec<BytesMut>>,
    /// Lists for the receivers of a message, kept to reuse their memory.
    receivers: RefCell<Receivers>,
    /// Empty lists for the actions of a session, kept to reuse their memory.
    actions: RefCell<Vec<Vec<Action>>>,
    /// Counts messages that nobody received, for operators.
    unheard: Sampler,
    traffic: Sampler,
    shutting_down: Cell<bool>,
    /// Tasks that release the sessions of ended connections.
    detaching: TaskTracker,
    /// Connections that are releasing their sessions, each with the callers who wait for that.
    releasing: RefCell<BTreeMap<SessionRef, Vec<Waiter>>>,
}

impl Shard {
    fn new(index: u16, node: Arc<Node>) -> Rc<Self> {
        Rc::new(Self {
            metrics: node.metrics.shard(),
            index,
            mailbox: Arc::clone(node.shards[usize::from(index)].mailbox()),
            conns: RefCell::default(),
            generation: Cell::new(0),
            shares: Shares::new(&node.tenants.default),
            flusher: RefCell::default(),
            outgoing: Outgoing::new(node.shards.len()),
            timers: Timers::default(),
            withheld: Withheld::default(),
            skims: Skims::default(),
            read_buffer: RefCell::new(BytesMut::new()),
            spare_buffers: RefCell::default(),
            receivers: RefCell::default(),
            actions: RefCell::default(),
            unheard: Sampler::default(),
            traffic: Sampler::default(),
            shutting_down: Cell::new(false),
            detaching: TaskTracker::new(),
            releasing: RefCell::default(),
            node,
        })
    }

    async fn run(self: Rc<Self>) {
        let flusher = critical("output of a shard").spawn_local(Rc::clone(&self).flush_loop());
        let timers = critical("timers of a shard").spawn_local(Rc::clone(&self).timer_loop());
        let reviews = critical("subscription reviews of a shard").spawn_local(Rc::clone(&self).review_loop());
        let mut commands = Vec::new();
        while !(self.shutting_down.get() && self.conns.borrow().is_empty()) {
            self.mailbox.arrived().await;
            let is_much = self.mailbox.take(&mut commands);
            for command in commands.drain(..) {
                self.execute(command);
            }
            if is_much {
                // The next commands are probably there already, and the connections would not run meanwhile.
                tokio::task::yield_now().await;
            }
        }
        self.expire_withheld(Duration::ZERO);
        self.until_detached().await;
        self.send_batches();
        flusher.abort();
        timers.abort();
        reviews.abort();
        self.forget_output();
    }

    fn moment(&self) -> Moment {
        let now = self.node.clock.now();
        Moment { now, wall: self.node.clock.wall_at(now) }
    }

    /// Returns a connection of this shard, unless it is gone.
    fn find(&self, session: SessionRef) -> Option<Rc<RefCell<Conn>>> {
        let conns = self.conns.borrow();
        let (generation, conn) = conns.get(session.slot as usize)?;
        (session.shard == self.index && *generation == session.generation).then(|| Rc::clone(conn))
    }

    /// Passes an event to the MQTT session of a connection. Does nothing if the connection is gone.
    fn dispatch(self: &Rc<Self>, session: SessionRef, event: Event) {
        if let Some(conn) = self.find(session) {
            self.dispatch_to(&conn, event);
        }
    }

    fn dispatch_to(self: &Rc<Self>, conn: &Rc<RefCell<Conn>>, event: Event) {
        self.dispatch_all(conn, self.moment(), [event]);
    }

    /// Passes events to a session, and routes the messages that the session publishes as a result.
    fn dispatch_all(self: &Rc<Self>, conn: &Rc<RefCell<Conn>>, at: Moment, events: impl IntoIterator<Item = Event>) {
        isolate(conn, || {
            let mut published = Vec::new();
            let mut conn_ref = conn.borrow_mut();
            for event in events {
                self.handle(&mut conn_ref, at, event, &mut published);
            }
            self.mark_dirty(conn, &mut conn_ref);
            drop(conn_ref);
            if !published.is_empty() {
                self.route(conn, at, published);
            }
        });
    }
}
