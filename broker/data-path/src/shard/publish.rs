//! Publishes the messages of a client: chooses the path of each message, and passes it to
//! [`Node::publish`](crate::delivery::node::Node::publish).

use super::acknowledge::Committing;
use super::connection::Conn;
use super::outcome::origin;
use super::topic_order::TopicOrder;
use super::turns::Share;
use super::unrouted::Unrouted;
use super::{Moment, Shard};
use crate::delivery::batch::BatchTarget;
use crate::delivery::gate::{NotAdmitted, Pass, Permit};
use crate::delivery::latest_connections::PublisherConnection;
use crate::delivery::live::{SessionRef, Target};
use crate::delivery::publish::{Courier, Publication, Reach, Refused};
use crate::delivery::receipt::Receipt;
use crate::delivery::remote::Unwilling;
use crate::delivery::routing::{DeliveryPath, Receivers};
use crate::delivery::streams::StreamRefusal;
use crate::records::counters;
use crate::tenants::backlog::weight;
use crate::tenants::quotas::{Quota, Shortage};
use base_types::{Chain, ClientKey, Message, NodeId, PacketId, TenantId};
use inbox_api::SessionVersion;
use mqtt_auth::Ruling;
use mqtt_codec::{ReasonCode, Version};
use mqtt_session::{OpId, PublishOutcome, Retry};
use std::cell::{RefCell, RefMut};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Message that a session accepted from its client.
#[derive(Debug)]
pub(super) struct Published {
    /// Id of the PUBLISH whose outcome the session waits for; `None` for QoS 0.
    pub(super) op: Option<OpId>,
    pub(super) message: Arc<Message>,
    /// Packet id of a QoS 2 message, which must be stored with the client's session to recognize a repetition.
    pub(super) inbound: Option<PacketId>,
    /// Whether the client is allowed to publish this message.
    pub(super) ruling: Ruling,
    /// See [`Publication::waited`]. Messages with QoS 1 and 2 count as published when they are acknowledged, unless
    /// this process was suspended while they waited: their client has probably given up on them.
    pub(super) waited: Duration,
    /// Members of shared subscriptions that were asked, and would not take the message.
    pub(super) unwilling: Unwilling,
}

impl Published {
    pub(super) fn is_allowed(&self) -> bool {
        self.ruling == Ruling::Allowed
    }
}

/// Messages of one client that are being committed, or that wait until this node has confirmed that it knows all
/// subscription routes.
#[derive(Default)]
pub(super) struct Publishing {
    pub(super) unrouted: Unrouted,
    /// Whether `unrouted` takes too long for a DISCONNECT to wait behind it.
    pub(super) is_slow: bool,
    /// Wait of the connection's will, or of the release of its session; see [`Conn::when_routed`].
    pub(super) routed: Option<(Option<SessionVersion>, oneshot::Sender<()>)>,
    /// Messages that are being committed, in the order in which the client sent them.
    pub(super) committing: VecDeque<Committing>,
    /// Whether a task waits for the commits of these messages.
    pub(super) is_committing: bool,
    /// Links the messages in `committing`, so that none is queued behind one that has failed.
    chain: Option<Chain>,
    /// Whether a message got no answer because the disk was full; see [`super::unanswered`].
    pub(super) has_unanswered: bool,
    /// Number of messages in `committing` that have not been delivered to connected clients yet.
    pub(super) deferred: usize,
    /// Topics on which later messages must go through the same stores as earlier ones, so that no message overtakes an
    /// earlier one.
    pub(super) topic_order: TopicOrder,
}

impl Publishing {
    /// Returns whether messages are being committed, or wait until this node has confirmed that it knows all
    /// subscription routes.
    pub(super) fn is_busy(&self) -> bool {
        self.is_committing || !self.unrouted.is_empty()
    }

    /// Records that all messages have their outcome. The client knows of each failure before it gets the outcome of a
    /// later message.
    pub(super) fn end_committing(&mut self) {
        // An empty queue keeps no memory.
        (self.committing, self.is_committing, self.chain) = (VecDeque::new(), false, None);
    }
}

impl Conn {
    /// Returns the waiting messages of this connection, or `None` if no message ever had to wait.
    pub(super) fn publishing(&self) -> Option<&Publishing> {
        self.rare.as_ref().map(|rare| &rare.publishing)
    }

    /// Returns whether there are topics on which later messages must go through the same stores as earlier ones.
    pub(super) fn keeps_topic_order(&self) -> bool {
        self.publishing().is_some_and(|publishing| !publishing.topic_order.is_empty())
    }
}

/// Messages that arrived in one read from the client's socket and are being routed, with the data that they share.
pub(super) struct Batch<'a> {
    pub(super) conn: &'a Rc<RefCell<Conn>>,
    pub(super) at: Moment,
    /// Share of the client's tenant.
    pub(super) share: Rc<Share>,
    pass: Pass,
    /// Stored session of the client, if it has one, and the identifier by which its store recognizes this connection.
    pub(super) owner: Option<(ClientKey, SessionVersion)>,
    pub(super) source: PublisherConnection,
    /// Receivers of the current message. The shard reuses their memory.
    pub(super) receivers: RefMut<'a, Receivers>,
    me: SessionRef,
    /// Whether there are topics on which later messages must go through the same stores as earlier ones.
    keeps_topic_order: bool,
    /// Outcomes of messages that need no commit.
    done: Vec<(OpId, PublishOutcome)>,
    committing: Vec<Committing>,
    /// Weight of all messages, and of those in `committing`.
    weight: u64,
    committing_weight: u64,
    /// Whether several tenants have clients, so that messages count for the backlog of theirs.
    competes: bool,
}

impl Shard {
    /// Routes the messages that arrived in one read from the client's socket, in order. A message that must not be lost
    /// waits until the gate is open.
    pub(super) fn route(self: &Rc<Self>, conn: &Rc<RefCell<Conn>>, at: Moment, mut published: Vec<Published>) {
        let pass = self.pass(&conn.borrow(), at.now, at.now);
        if pass.closed().is_some()
            || self.must_wait(&conn.borrow())
            || self.must_ask_members(&conn.borrow(), published.iter())
        {
            self.wait_for_routes(conn, at.now, &mut published);
        }
        if !published.is_empty() {
            self.route_as_owner(conn, at, pass, published);
        }
    }

    /// Publishes messages with the subscription routes that this node knows now.
    pub(super) fn route_now(
        self: &Rc<Self>,
        conn: &Rc<RefCell<Conn>>,
        at: Moment,
        pass: Pass,
        published: Vec<Published>,
    ) {
        let mut batch = self.begin_batch(conn, at, pass);
        let count = published.len();
        batch.receivers.begin_batch(count > 1);
        if count > 1 && published[0].op.is_some() {
            batch.done.reserve(count);
        }
        for published in published {
            if published.is_allowed() {
                self.publish(&mut batch, published);
            } else {
                self.refuse_publish(&mut batch, &published);
            }
        }
        let Batch { share, receivers, done, mut committing, weight, committing_weight, competes, .. } = batch;
        drop(receivers);
        conn.borrow_mut().turn.weigh(weight, count);
        if competes {
            if let Some(last) = committing.last_mut() {
                last.load = Some(Box::new(share.tenant.commits.enter(committing_weight)));
            }
            self.follow_handed_over(&share);
        }
        self.acknowledge_later(conn, committing);
        self.acknowledge_now(conn, at, done);
    }

    fn begin_batch<'a>(&'a self, conn: &'a Rc<RefCell<Conn>>, at: Moment, pass: Pass) -> Batch<'a> {
        let conn_ref = conn.borrow();
        Batch {
            conn,
            at,
            share: Rc::clone(&conn_ref.turn.share),
            pass,
            owner: conn_ref.inbox(),
            source: conn_ref.source(at.now),
            receivers: self.receivers.borrow_mut(),
            me: conn_ref.me,
            keeps_topic_order: conn_ref.keeps_topic_order(),
            done: Vec::new(),
            committing: Vec::new(),
            weight: 0,
            committing_weight: 0,
            competes: self.node.tenants.compete(),
        }
    }

    /// Refuses a message that the client is not allowed to publish.
    fn refuse_publish(&self, batch: &mut Batch<'_>, published: &Published) {
        let message = &published.message;
        self.trace_denied(
            batch.at.wall,
            &batch.share.tenant.id,
            message.publisher.as_ref(),
            Some(&message.topic),
            "PUBLISH",
        );
        let action = counters::denied_publish(message.retain);
        self.node.metrics.node().denied.inc(action);
        if let Some(client) = batch.conn.borrow().identity.claimed() {
            self.node.events.denied.add(&client, action, 1, message.topic.as_str());
        }
        if let Some(op) = published.op {
            let denied = PublishOutcome::Refused(ReasonCode::NotAuthorized);
            batch
                .done
                .push((op, if published.ruling == Ruling::Undecided { PublishOutcome::Undecided } else { denied }));
        }
    }

    /// Returns the path of a message: the one that it needs itself, and that of earlier messages to its topic.
    fn choose_path(&self, batch: &Batch<'_>, message: &Message) -> DeliveryPath {
        if !batch.keeps_topic_order && !message.retain {
            return DeliveryPath::default();
        }
        // If the disk is full, no new message is retained. The message then only goes to its subscribers.
        let fills_disk = message.retain && !message.payload.is_empty() && self.node.disk.refuses();
        let own = DeliveryPath { ordered: message.retain, queued: message.retain };
        let earlier = batch.conn.borrow().publishing().map(|publishing| publishing.topic_order.of(&message.topic));
        let path = own.and(earlier.unwrap_or_default());
        DeliveryPath { ordered: path.ordered && !fills_disk, ..path }
    }

    /// Publishes a message of the client.
    #[inline]
    fn publish(self: &Rc<Self>, batch: &mut Batch<'_>, published: Published) {
        let Published { op, mut message, inbound, waited, unwilling, .. } = published;
        batch.receivers.unwilling = unwilling;
        if let Some(op) = op
            && batch.conn.borrow().publishing().is_some_and(|publishing| publishing.has_unanswered)
        {
            return batch.done.push((op, PublishOutcome::DiskIsFull));
        }
        let permit = match batch.pass.admit(&self.node, &batch.share.tenant, &message) {
            Ok(permit) => permit,
            Err(why) => match self.not_admitted(batch, op, &mut message, why) {
                Some(permit) => permit,
                None => return,
            },
        };
        if message.retain && message.payload.is_empty() {
            batch.conn.borrow_mut().rare().latest.record_own_deletion(&message.topic);
        }
        let path = self.choose_path(batch, &message);
        let is_deferred = Self::must_defer(batch, inbound);
        let unstored = message.retain.then(|| self.node.other_nodes.begin_retaining(batch.at.now));
        let bytes = message.cost();
        let is_traced = batch.conn.borrow().is_traced(&self.node.trace);
        let publication = Publication {
            tenant: &batch.share.tenant,
            message: &message,
            source: batch.source,
            waited,
            publisher: Some(batch.me),
            path,
            reach: if is_deferred { Reach::First } else { Reach::All },
            origin: origin(batch.owner.as_ref(), inbound),
            is_traced,
        };
        let share = batch.competes.then_some(&*batch.share);
        let mut courier = ShardCourier { shard: self, conn: batch.conn, at: batch.at, source: batch.source, share };
        let dispatched = match self.node.publish(&permit, publication, &mut batch.receivers, &mut courier) {
            Ok(dispatched) => dispatched,
            Err(Refused::TenantDeleted) => {
                match op {
                    Some(op) => batch.done.push((op, PublishOutcome::Failed(ReasonCode::ServerBusy))),
                    None => self.count_dropped(counters::TENANT_DISABLED, 1),
                }
                return;
            }
            Err(Refused::DiskFull) => {
                self.lacks_space_for(batch.conn, None);
                batch.done.extend(op.map(|op| (op, PublishOutcome::DiskIsFull)));
                return;
            }
        };
        let weight = weight(dispatched.receivers, bytes);
        batch.weight += weight;
        self.traffic.note(&self.node.events.traffic.current, batch.at.wall, &batch.share.tenant.id, &message);
        if dispatched.receivers == 0 {
            self.metrics.unrouted.inc();
            if !message.retain {
                self.unheard.note(&self.node.events.unheard, batch.at.wall, &batch.share.tenant.id, &message);
            }
        }
        if path.ordered {
            batch.keep_path(&message, path);
        } else if dispatched.has_queues {
            batch.keep_path(&message, DeliveryPath { ordered: false, queued: true });
        }
        let is_done = dispatched.commits.is_empty();
        if is_done && (!is_deferred || dispatched.receivers == 0 && !path.ordered) {
            let receivers = dispatched.receivers as u64;
            batch.done.extend(op.map(|op| (op, PublishOutcome::Accepted { receivers })));
            return;
        }
        let deferred =
            if is_deferred { Self::defer(batch, inbound, &message, path, permit, &dispatched) } else { None };
        self.node.open.enter(bytes);
        batch.committing_weight += weight;
        let traced = is_traced.then_some(message);
        batch.committing.push(Committing { op, bytes, dispatched, deferred, traced, load: None, unstored });
    }

    /// Refuses a message that got no permit. A message with QoS 0 gets a permit instead, but is not retained.
    #[cold]
    fn not_admitted(
        self: &Rc<Self>,
        batch: &mut Batch<'_>,
        op: Option<OpId>,
        message: &mut Arc<Message>,
        why: NotAdmitted,
    ) -> Option<Permit> {
        let NotAdmitted::Shortage(shortage) = why else {
            let outcome = match why {
                NotAdmitted::Stream(StreamRefusal::TooLarge) => PublishOutcome::RefusedByStream(Retry::Never),
                NotAdmitted::Stream(StreamRefusal::Restoring) => {
                    self.lacks_space_for(batch.conn, Some(Arc::clone(message)));
                    PublishOutcome::RefusedByStream(Retry::Later)
                }
                _ => PublishOutcome::Failed(ReasonCode::ServerBusy),
            };
            batch.done.extend(op.map(|op| (op, outcome)));
            return None;
        };
        let action = if op.is_some() { "refused a message of" } else { "did not retain a message of" };
        self.report_shortage(&batch.conn.borrow(), shortage, action, message.topic.as_str());
        let Some(op) = op else {
            self.count_dropped(counters::TENANT_QUOTA, 1);
            Arc::make_mut(message).retain = false;
            return batch.pass.admit(&self.node, &batch.share.tenant, message).ok();
        };
        // Queues and disks get room again, so their outcome makes a bridge wait instead of dropping the message. Before
        // 5.0, only that outcome leaves the message unanswered.
        let is_lasting = matches!(shortage, Shortage::Quota(Quota::RetainTopics | Quota::RetainBytes));
        let is_told = is_lasting && batch.conn.borrow().session.version() == Some(Version::V5);
        self.lacks_space_for(batch.conn, Some(Arc::clone(message)));
        let bytes_max = Quota::RetainBytes.limit(&batch.share.tenant.settings());
        let never_fits = bytes_max.is_some_and(|max| message.cost() as u64 > max);
        let refused = if never_fits { ReasonCode::PacketTooLarge } else { ReasonCode::QuotaExceeded };
        batch.done.push((op, if is_told { PublishOutcome::Refused(refused) } else { PublishOutcome::TenantIsFull }));
        None
    }

    /// Records that clients of this node get messages from this connection. From then on, the node drops late messages
    /// from older connections of the publisher. Each connection is recorded once.
    fn record_connection(&self, conn: &RefCell<Conn>, now: Instant, source: PublisherConnection) {
        let mut conn = conn.borrow_mut();
        if !std::mem::replace(&mut conn.attachment.is_recorded, true)
            && let Some(client) = conn.identity.claimed()
        {
            self.node.other_nodes.hears_here(now, &client, source);
        }
    }
}

/// Carries the messages of one connection: to clients of the same shard at once, and to others with the next flush.
pub(super) struct ShardCourier<'a> {
    pub(super) shard: &'a Rc<Shard>,
    pub(super) conn: &'a RefCell<Conn>,
    pub(super) at: Moment,
    pub(super) source: PublisherConnection,
    /// Share that counts the messages for other shards and nodes.
    pub(super) share: Option<&'a Share>,
}

impl Courier for ShardCourier<'_> {
    fn flush(&mut self) {
        self.shard.send_outgoing_now();
    }

    #[inline]
    fn to_clients(&mut self, message: &Arc<Message>, targets: &mut Vec<Target>, at_once: bool) {
        if targets.is_empty() {
            return;
        }
        if self.source.is_recent {
            self.shard.record_connection(self.conn, self.at.now, self.source);
        }
        if let Some(share) = self.share {
            share.handed_over.borrow_mut().count_for_shards(self.shard.index, targets, message.payload.len());
        }
        if at_once {
            self.shard.node.deliver_from_outside(message, targets);
        } else {
            self.shard.deliver_all(self.at, message, targets);
        }
    }

    #[inline]
    fn to_nodes(
        &mut self,
        tenant: &TenantId,
        message: &Message,
        nodes: &mut Vec<(NodeId, BatchTarget)>,
        receipt: Option<&Receipt>,
    ) {
        if nodes.is_empty() {
            return;
        }
        if let Some(share) = self.share {
            share.handed_over.borrow_mut().count_for_nodes(nodes, message.payload.len());
        }
        let generation = self.conn.borrow().identity.generation();
        self.shard.pack(tenant, generation, message, self.source, nodes, receipt);
    }

    fn chain(&mut self) -> Option<Chain> {
        Some(self.conn.borrow_mut().rare().publishing.chain.get_or_insert_default().clone())
    }
}

impl Batch<'_> {
    /// Makes later messages to the same topic take the path of `message`, so that they can't overtake it.
    fn keep_path(&mut self, message: &Message, path: DeliveryPath) {
        self.conn.borrow_mut().rare().publishing.topic_order.require(&message.topic, path);
        self.keeps_topic_order = true;
    }
}
