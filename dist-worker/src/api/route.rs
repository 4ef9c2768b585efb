//! Subscription routes, their receivers, and the result of matching a topic with them.

use base_types::{
    ClientId, ClientKey, ConnectionOrder, Message, NodeRun, SharedFilter, SubscriptionFilter, SubscriptionOptions,
    TenantId, TopicFilter,
};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use stream_api::{Stage, Stream, StreamRoute, partition_id, stored_size};

/// Destination of a subscription route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Receiver {
    /// Node with at least one non-persistent session that has subscribed to the filter. The node itself looks up the
    /// sessions. The route is valid only for this process of the node, until it ends.
    Node(NodeRun),
    /// Persistent session. The route contains the subscription options, so that a match needs no other look-up.
    Inbox {
        /// Client of the persistent session.
        client: ClientId,
        /// Number of the session. Each new persistent session of the client gets a larger number. A route with the
        /// number of an earlier session delivers nothing.
        incarnation: u64,
        /// Number of the connection that set the route. It grows each time a connection takes over the session. A
        /// change of the route with a smaller number than the stored one is ignored, because a newer connection has
        /// taken over the session since.
        attach: u64,
        /// Options of the subscription.
        options: SubscriptionOptions,
    },
    /// Stream, one of whose partitions gets each message. Its name identifies it.
    Stream(Box<StreamRoute>),
}

impl Receiver {
    /// Value of `attach` for removing the route to a persistent session, whichever connection set the route. Never add
    /// a route with this value: no connection could remove that route again.
    pub const ANY_OWNER: u64 = u64::MAX;
}

/// Replicated subscription route, from a topic filter to a receiver of its messages. The key is the tenant, the filter
/// and the receiver (a process of a node, or the client of a persistent session). Adding a route again replaces its
/// other fields, unless a newer connection set the stored route ([`Route::outranks`]).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// Tenant of the subscriber.
    pub tenant: TenantId,
    /// Filter that was subscribed to.
    pub filter: SubscriptionFilter,
    /// Destination of the messages that match the filter.
    pub receiver: Receiver,
}

impl Route {
    /// Returns the route from a filter to the persistent session of a client. `set_by` is the connection that adds or
    /// removes the route.
    #[must_use]
    pub fn to_inbox(
        client: ClientKey,
        set_by: ConnectionOrder,
        filter: SubscriptionFilter,
        options: SubscriptionOptions,
    ) -> Self {
        let ClientKey { tenant, client } = client;
        let receiver = Receiver::Inbox { client, incarnation: set_by.incarnation, attach: set_by.number, options };
        Self { tenant, filter, receiver }
    }

    /// Returns the routes of a stream that release 0.3.0 can read, see
    /// [`DistWorker::routes_of`](crate::DistWorker::routes_of).
    pub fn of_stream(stream: &Stream) -> impl Iterator<Item = Self> {
        stream.routed_filters().iter().map(|filter| Self::to_stream(stream, filter, None))
    }

    /// Returns the routes of a stream, with the size of the messages that it can store.
    pub(crate) fn with_room(stream: &Stream) -> impl Iterator<Item = Self> {
        let room = if stream.stage == Stage::Open { stream.settings.max_bytes } else { 0 };
        let filters = stream.settings.filters.iter().filter(|_| stream.stage != Stage::Deleted);
        filters.map(move |filter| Self::to_stream(stream, filter, Some(room)))
    }

    fn to_stream(stream: &Stream, filter: &TopicFilter, room: Option<u64>) -> Self {
        let receiver = Receiver::Stream(Box::new(StreamRoute { room, ..stream.route() }));
        Self { tenant: stream.tenant.clone(), filter: SubscriptionFilter::Normal(filter.clone()), receiver }
    }

    /// Returns whether this stored route is newer than `change`, which adds or removes the same route. If so, the
    /// change is ignored. The route is newer if it was set by a later session of the client, or by a later connection
    /// to the same session, or for a later revision of the stream.
    #[must_use]
    pub fn outranks(&self, change: &Self) -> bool {
        self.rank() > change.rank()
    }

    pub(crate) fn rank(&self) -> (u64, u64) {
        match &self.receiver {
            Receiver::Node(_) => (0, 0),
            Receiver::Inbox { incarnation, attach, .. } => (*incarnation, *attach),
            Receiver::Stream(stream) => (stream.revision, 0),
        }
    }

    /// Returns the same route with [`Receiver::ANY_OWNER`], so that it can be removed whichever connection set it.
    #[must_use]
    pub fn of_any_owner(mut self) -> Self {
        if let Receiver::Inbox { attach, .. } = &mut self.receiver {
            *attach = Receiver::ANY_OWNER;
        }
        self
    }
}

/// Persistent session that gets a message because of one of its subscriptions. [`Matches`] lists the same session more
/// than once if several of its filters match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InboxMatch {
    /// Client of the persistent session.
    pub client: ClientId,
    /// Number of the session. Each new persistent session of the client gets a larger number.
    pub incarnation: u64,
    /// Options of the subscription that matched.
    pub options: SubscriptionOptions,
}

/// Group of shared subscriptions that matches a message. One member of the group gets the message.
#[derive(Clone, Debug)]
pub struct GroupMatch {
    /// Group name and topic filter of the shared subscription.
    pub filter: Arc<SharedFilter>,
    /// Runs of nodes with non-persistent sessions in the group, each once. Earlier runs of this node are left
    /// out. Some of the other nodes may be dead, as in [`Matches::nodes`].
    pub nodes: Arc<[NodeRun]>,
    /// Members of the group that are persistent sessions.
    pub inboxes: Arc<[InboxMatch]>,
    /// Counter by which the members take turns on this node.
    pub turn: Arc<AtomicUsize>,
}

/// Stream that matches a message.
#[derive(Debug)]
pub struct StreamMatch {
    route: StreamRoute,
    partitions: Vec<ClientId>,
}

impl StreamMatch {
    pub(crate) fn new(route: StreamRoute) -> Self {
        let partitions = (0..route.partitions).map(|partition| partition_id(&route.name, partition)).collect();
        Self { route, partitions }
    }

    /// Returns the name of the stream.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.route.name
    }

    /// Returns whether the stream can store a message.
    #[must_use]
    #[inline]
    pub fn takes(&self, message: &Message) -> bool {
        self.route.room.is_none_or(|room| stored_size(message) <= room)
    }

    /// Returns whether the stream stores no messages now, because a restore is filling it.
    #[must_use]
    pub fn is_restoring(&self) -> bool {
        self.route.room == Some(0)
    }

    /// Returns the client id and the number by which the partition for a message is named as its receiver.
    #[must_use]
    pub fn partition_for(&self, message: &Message) -> Option<(ClientId, u64)> {
        let partition = self.route.partition_of(message);
        Some((self.partitions.get(usize::from(partition))?.clone(), self.route.id.number(partition)))
    }
}

/// Receivers of a message, found by its topic. Non-persistent sessions of this node with normal (not shared)
/// subscriptions are missing, because the node has a separate table of them.
#[derive(Clone, Debug, Default)]
pub struct Matches {
    /// Processes of other nodes that have non-persistent sessions with a matching normal subscription, each once. A
    /// dead process is listed until its routes are removed ([`DistWorker::forget_run`](crate::DistWorker::forget_run)),
    /// so the sender checks which nodes are alive. The receiving node looks up its sessions, and the QoS of each,
    /// itself.
    pub nodes: Vec<NodeRun>,
    /// Persistent sessions with a matching normal (not shared) subscription.
    pub inboxes: Vec<InboxMatch>,
    /// Groups of shared subscriptions that match, each with all its members. Unlike `nodes`, this includes the
    /// non-persistent sessions of this node, even if a group has no other members.
    pub groups: Vec<GroupMatch>,
    /// Streams that match, each once.
    pub streams: Vec<Arc<StreamMatch>>,
}

impl Matches {
    /// Removes all matches and keeps the allocated memory.
    pub fn clear(&mut self) {
        self.nodes.clear();
        self.inboxes.clear();
        self.groups.clear();
        self.streams.clear();
    }

    /// Returns whether no route matched.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty() && self.inboxes.is_empty() && self.groups.is_empty() && self.streams.is_empty()
    }
}
