//! Publishes a message: brings it to everybody who subscribes to its topic. [`Node::publish`] does this for the
//! messages of clients, for wills, and for the messages of operators.
//!
//! | receiver | gets the message |
//! | --- | --- |
//! | client without a persistent session | directly, or with the retained messages, see [`DeliveryPath`] |
//! | persistent session | through its stored queue; directly if the QoS of the delivery is 0 |
//! | stream | in one partition, by the same command as the queues |
//! | members of a shared subscription | one of them, as above |

use crate::delivery::batch::BatchTarget;
use crate::delivery::commits::{Commit, Commits};
use crate::delivery::gate::Permit;
use crate::delivery::latest_connections::PublisherConnection;
use crate::delivery::live::{SessionRef, Target};
use crate::delivery::node::Node;
use crate::delivery::receipt::Receipt;
use crate::delivery::routing::{DeliveryPath, Postponed, Receivers, Search};
use crate::records::counters;
use crate::tenants::Tenant;
use base_types::{Chain, ClientId, ConnectionOrder, Message, NodeId, QoS, TenantId};
use inbox_api::{InboxError, Insert, Origin};
use retain_store::api::{RetainError, RetainFuture};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use stream_api::StreamId;

/// Message to publish, and all that its way to the receivers depends on.
pub(crate) struct Publication<'a> {
    pub(crate) tenant: &'a Tenant,
    pub(crate) message: &'a Arc<Message>,
    /// Connection over which the publisher sent the message.
    pub(crate) source: PublisherConnection,
    /// Time for which the message has waited for a confirmation.
    pub(crate) waited: Duration,
    /// Session of the publisher, if it is connected to this node. Its own subscriptions with No Local don't match.
    pub(crate) publisher: Option<SessionRef>,
    pub(crate) path: DeliveryPath,
    pub(crate) reach: Reach<'a>,
    /// State that is stored or deleted in the same step as the message is queued for persistent sessions.
    pub(crate) origin: Origin,
    /// Whether a trace that an operator watches must show the receivers.
    pub(crate) is_traced: bool,
}

impl<'a> Publication<'a> {
    /// Returns a message without a connected publisher. All receivers get it, in the order of the retained messages.
    /// `connection` decides which of two messages of one publisher is newer.
    pub(crate) fn in_order(tenant: &'a Tenant, message: &'a Arc<Message>, connection: ConnectionOrder) -> Self {
        Self {
            tenant,
            message,
            source: PublisherConnection { connection, is_recent: false },
            waited: Duration::ZERO,
            publisher: None,
            path: DeliveryPath { ordered: true, queued: true },
            reach: Reach::All,
            origin: Origin::None,
            is_traced: false,
        }
    }
}

/// Receivers that one call of [`Node::publish`] reaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach<'a> {
    All,
    /// Only the queues of persistent sessions. The other receivers remain in the list that the caller gets.
    Queues,
    /// Only streams, and persistent sessions that have subscribed with QoS 1 or 2. The caller gets the other receivers
    /// in [`Receivers::postponed`].
    First,
    /// All that an earlier call with [`Reach::First`] left out. They are in the list that the caller passes. A
    /// retained message also reaches the persistent sessions that have subscribed since the earlier call. Contains
    /// lists of the sessions that do not need it: those that the earlier call found, and those that have a later
    /// message of the same publisher on the topic.
    Rest(&'a [Arc<BTreeSet<ClientId>>]),
    /// All except those that get the message with the retained messages, because these have it already.
    Others,
}

/// Message on its way: it was passed to its connected receivers, and the stores are committing it.
pub(crate) struct Dispatched {
    /// Number of receivers. Each other node counts as one, and so do all subscribers on this node that get the message
    /// with the retained messages.
    pub(crate) receivers: usize,
    /// Number of those receivers that are queues of persistent sessions or partitions of streams.
    pub(crate) stored: usize,
    /// Whether the queue of a persistent session gets the message.
    pub(crate) has_queues: bool,
    /// Whether the message is for future subscribers too. The publisher then gets no error if all queues refuse it.
    pub(crate) is_for_retaining: bool,
    pub(crate) commits: Commits,
}

/// Reason why a message with a permit is not published.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refused {
    #[error("the disk is full")]
    DiskFull,
    #[error("the tenant was deleted meanwhile, or this node can't read whether it was")]
    TenantDeleted,
}

/// Carries messages to connected clients. A shard (a thread that serves connections) collects them for its next flush;
/// other tasks send them at once.
pub(crate) trait Courier {
    /// Sends the messages that were collected so far.
    fn flush(&mut self);

    /// Carries a message to clients of this node. If `at_once` is true, the message must not be collected.
    fn to_clients(&mut self, message: &Arc<Message>, targets: &mut Vec<Target>, at_once: bool);

    /// Carries a message to clients of other nodes. The receipt follows it to members of shared subscriptions.
    fn to_nodes(
        &mut self,
        tenant: &TenantId,
        message: &Message,
        nodes: &mut Vec<(NodeId, BatchTarget)>,
        receipt: Option<&Receipt>,
    );

    /// Returns the chain of the messages that the publisher repeats in their order if one of them can't be queued.
    fn chain(&mut self) -> Option<Chain> {
        None
    }
}

/// Courier of tasks outside the shards.
pub(crate) struct AtOnce<'a>(pub(crate) &'a Arc<Node>);

impl Courier for AtOnce<'_> {
    fn flush(&mut self) {}

    fn to_clients(&mut self, message: &Arc<Message>, targets: &mut Vec<Target>, _: bool) {
        self.0.deliver_from_outside(message, targets);
    }

    fn to_nodes(
        &mut self,
        tenant: &TenantId,
        message: &Message,
        nodes: &mut Vec<(NodeId, BatchTarget)>,
        receipt: Option<&Receipt>,
    ) {
        for (node, target) in nodes.drain(..) {
            self.0.send_to_node(node, tenant, &target, message, Search { receipt, ..Search::default() });
        }
    }
}

/// Returns a copy of a retained message without the RETAIN flag, for the stored queue of a session that has subscribed.
/// The queue entry has the flag instead. So the session can tell a retained message that answers its SUBSCRIBE from a
/// new message that a client published with the flag.
pub(crate) fn as_answer(message: &Message) -> Arc<Message> {
    Arc::new(Message { retain: false, ..message.clone() })
}

impl Node {
    /// Publishes a message that has passed the gate. `receivers` is memory for the list of its receivers, which callers
    /// reuse.
    ///
    /// # Errors
    /// Fails if the message needs space on a full disk. A message with QoS 0 is not refused: it reaches only the
    /// connected receivers then. Also fails if the receivers may belong to another tenant than the publisher.
    pub(crate) fn publish(
        self: &Arc<Self>,
        permit: &Permit,
        publication: Publication<'_>,
        receivers: &mut Receivers,
        courier: &mut impl Courier,
    ) -> Result<Dispatched, Refused> {
        let Publication { message, source, waited, path, reach, .. } = publication;
        let (tenant, generation) = (&publication.tenant.id, permit.generation());
        if publication.tenant.generation() != generation {
            receivers.postponed = Postponed::default();
            return Err(Refused::TenantDeleted);
        }

        // Keep the order: earlier messages of the publisher leave first. Under the lock, the stores of the retained
        // messages and of the persistent sessions get the messages of this node in the same order.
        let mut order = path.ordered.then(|| {
            courier.flush();
            self.ordering.lock()
        });

        // Retain the message, and deliver it in the order of the retained messages. This comes before the search for
        // persistent sessions: a session subscribes first and reads the retained messages later, so it misses nothing.
        let held = order.as_mut().filter(|_| matches!(reach, Reach::All | Reach::Rest(_)));
        let mut retained =
            held.map(|held| held.publish(self, tenant, generation, Arc::clone(message), source.connection, waited));

        // Find the other receivers.
        let count = self.find_receivers(&publication, receivers);
        // Clients and other nodes compare the generation themselves, but queues and streams don't. The rest of a
        // message can't be repeated, so it is refused only after a known deletion.
        let is_doubtful = !receivers.inboxes.is_empty()
            && !self.routes_belong_to(tenant, generation)
            && !matches!(reach, Reach::Rest(_) | Reach::Others);
        let is_retried = message.qos > QoS::AtMostOnce || publication.origin != Origin::None;
        if publication.tenant.generation() != generation || is_doubtful && is_retried {
            receivers.postponed = Postponed::default();
            return Err(Refused::TenantDeleted);
        }
        if is_doubtful {
            self.metrics.node().dropped.inc(counters::UNAVAILABLE);
            receivers.inboxes.clear();
        }
        if publication.is_traced {
            self.trace_receivers(tenant, message, receivers, count);
        }
        // A retained message has an ordered path, unless the disk was full when the path was chosen.
        let needs_disk = message.retain || !receivers.inboxes.is_empty() && self.disk.refuses();
        if needs_disk && !path.ordered && !matches!(reach, Reach::Rest(_)) {
            if message.qos > QoS::AtMostOnce {
                receivers.postponed = Postponed::default();
                return Err(Refused::DiskFull);
            }
            self.metrics.node().dropped.inc(counters::DISK_ALARM);
            receivers.inboxes.clear();
        }
        self.count_left_out(receivers);
        if message.qos > QoS::AtMostOnce && self.unchecked.has_ranges() && !matches!(reach, Reach::Rest(_)) {
            self.tally_unchecked(tenant, &message.topic);
        }
        if message.retain && !message.payload.is_empty() && self.other_nodes.is_in_cluster() {
            retained = retained.map(|retained| self.then_queue_for_late(retained, &publication, generation, receivers));
        }
        let stored = receivers.inboxes.len();
        let has_other_receivers = message.retain || count > stored;
        let has_queues = receivers.inboxes.first().is_some_and(|first| StreamId::split(first.incarnation).is_none());

        // Deliver the message to connected clients, and queue it for persistent sessions.
        let (receipt, second_choices) = receivers.awaited_groups().map(Receipt::new).unzip();
        if !matches!(reach, Reach::Queues) {
            courier.to_clients(message, &mut receivers.live, path.ordered);
            courier.to_nodes(tenant, message, &mut receivers.nodes, receipt.as_ref());
        }
        let mut origin = publication.origin;
        match &mut origin {
            Origin::Inbound { has_other_receivers: known, members, .. } => {
                (*known, *members) = (has_other_receivers, receivers.members.take());
            }
            Origin::Will { members, .. } => members.clone_from(&receivers.members),
            Origin::None | Origin::Left { .. } => {}
        }
        let mut commits = Commits::default();
        if !receivers.inboxes.is_empty() || origin != Origin::None {
            // Nobody repeats a message with QoS 0.
            let chain = if message.qos > QoS::AtMostOnce { courier.chain() } else { None };
            // A will is retried with the same receivers, so its caller keeps the list.
            let receivers = match origin {
                Origin::Will { .. } => receivers.inboxes.clone(),
                _ => std::mem::take(&mut receivers.inboxes),
            };
            let (tenant, message) = (tenant.clone(), Arc::clone(message));
            commits.push(Commit::Queued(self.queue(Insert { tenant, message, receivers, origin, chain })));
        }
        if let Some(second_choices) = second_choices {
            commits.push(Commit::Queued(second_choices));
        }
        if let Some(retained) = retained {
            commits.push(Commit::Retained(retained));
        }
        Ok(Dispatched { receivers: count, stored, has_queues, is_for_retaining: message.retain, commits })
    }

    /// Extends the commit of a retained message: afterwards, queues it for the persistent sessions that have subscribed
    /// too late for its routes, and may have read the retained messages too early for its commit.
    fn then_queue_for_late(
        self: &Arc<Self>,
        retained: RetainFuture,
        publication: &Publication<'_>,
        generation: u32,
        receivers: &mut Receivers,
    ) -> RetainFuture {
        let mut known = vec![Arc::new(std::mem::take(&mut receivers.known))];
        if let Reach::Rest(earlier) = publication.reach {
            known.extend_from_slice(earlier);
        }
        let (node, tenant, message) =
            (Arc::clone(self), publication.tenant.id.clone(), Arc::clone(publication.message));
        Box::pin(async move {
            retained.await?;
            let queued = async {
                node.confirm_routes().await?;
                let receivers = node.late_subscribers(&tenant, &message, &known);
                if receivers.is_empty() {
                    return Ok(());
                }
                if !node.routes_belong_to(&tenant, generation) {
                    return Err(InboxError::Unavailable { cause: Refused::TenantDeleted.to_string() });
                }
                let message = as_answer(&message);
                node.inbox
                    .insert(Insert { tenant, message, receivers, origin: Origin::None, chain: None })
                    .await
                    .map(drop)
            };
            queued.await.map_err(|error| match error {
                InboxError::NoSpace { cause } => RetainError::NoSpace { cause },
                error => RetainError::Unavailable { cause: error.to_string() },
            })
        })
    }

    /// Writes the receivers of a message into `receivers`, except for those that get it with the retained messages.
    /// Returns the number of all receivers.
    fn find_receivers(&self, publication: &Publication<'_>, receivers: &mut Receivers) -> usize {
        let Publication { message, publisher, path, reach, .. } = publication;
        let tenant = &publication.tenant.id;
        if matches!(reach, Reach::All) && *path == DeliveryPath::default() && receivers.repeats(message) {
            return receivers.live.len();
        }
        let live = self.live_read();
        match reach {
            // A session that subscribed since needs the message only as the retained one of its topic. Any other
            // message could follow newer ones, which the session may have got already.
            Reach::Rest(known) if path.ordered && message.retain => self.find_late(tenant, message, known, receivers),
            Reach::Rest(_) => {}
            _ => self.find(tenant, message, *publisher, *path, &live, receivers),
        }
        if path.ordered && (*reach == Reach::First || message.retain) {
            receivers.remember_found();
        }
        let postponed = if matches!(reach, Reach::First) { self.postpone(tenant, receivers) } else { 0 };
        self.address(tenant, message, *path, receivers);
        receivers.count() + postponed + usize::from(path.ordered && live.has_subscriber(tenant, message, *publisher))
    }

    /// Records the receivers of a message in the traces that operators watch.
    fn trace_receivers(&self, tenant: &TenantId, message: &Message, found: &Receivers, count: usize) {
        let (clients, nodes) = found.connected();
        let text = || match count {
            0 => "matched no subscription".to_owned(),
            _ if clients == 0 && found.inboxes.is_empty() && nodes == 0 => {
                "matched connected subscribers; all nodes deliver the message in the same order".to_owned()
            }
            _ => format!(
                "matched {} connected subscribers here, {} persistent sessions or streams, and {} other nodes",
                clients,
                found.inboxes.len(),
                nodes + found.ordered
            ),
        };
        self.trace.tell(self.clock.wall(), "matched", tenant, message.publisher.as_ref(), Some(&message.topic), text);
    }
}
