//! Data types of persistent sessions: identity, ownership, queue, and the arguments and results of operations.

use crate::{Groups, PendingWill, WillFate};
use base_types::TopicName;
use base_types::{
    Chain, ClientId, ClientKey, ConnectionOrder, MatchKind, Message, NodeRun, PacketId, QoS, SubscriptionFilter,
    SubscriptionOptions, TenantId, WallMs,
};
use bytestring::ByteString;
use std::num::NonZeroU16;
use std::ops::{AddAssign, Range, SubAssign};
use std::sync::Arc;

/// Version of a session's ownership, which changes when another connection takes over the session. Each operation names
/// the version of its connection, and is refused if that is outdated. So a stale owner changes nothing (P4 in
/// `docs/promises.md`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SessionVersion {
    /// Number of the session. After a clean start or an expiry, the client gets a new session with a larger number. No
    /// number is used for a second session.
    pub incarnation: u64,
    /// Number of the connection among all connections to this session. The first one has 1, and each later one a larger
    /// number, which is at least its time in milliseconds. So the number of a connection that a recovery has lost is
    /// not used again. The lowest byte counts the connections, because packet ids for streams are derived from it.
    pub attach: u64,
}

impl SessionVersion {
    /// Returns when the session was created, by the clock of the leader. The number of a session that an older version
    /// of Hermod created does not contain the time. The result is then meaningless: a time at the beginning of 2024.
    #[must_use]
    pub fn began(self) -> WallMs {
        ConnectionOrder::from(self).session_began()
    }
}

impl From<SessionVersion> for ConnectionOrder {
    fn from(version: SessionVersion) -> Self {
        Self { incarnation: version.incarnation, number: version.attach }
    }
}

/// Limits of a session's message queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueLimits {
    /// Maximum number of queued messages.
    pub messages: u64,
    /// Maximum size of all queued messages in bytes, as [`Message::cost`] counts it.
    pub bytes: u64,
    /// Policy for a new message when a limit is reached.
    pub when_full: FullPolicy,
}

impl QueueLimits {
    /// Returns the limits of an existing queue after its tenant's limits have changed to `new`. No limit shrinks,
    /// because the queue would have to drop messages that it has already accepted.
    #[must_use]
    pub fn updated(self, new: Self) -> Self {
        Self { messages: self.messages.max(new.messages), bytes: self.bytes.max(new.bytes), when_full: new.when_full }
    }
}

/// Policy for a new message when the queue is full. Each dropped message is counted and reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FullPolicy {
    /// Drops the oldest queued message that is not in flight, and queues the new message.
    #[default]
    DropOldest,
    /// Drops the new message, and acknowledges it to its publisher.
    DropNewest,
    /// Drops the new message. If every receiver refuses the message and the broker does not retain it, its publisher
    /// gets the reason code Quota exceeded.
    Reject,
}

/// Sessions that a client may take over, besides those of its own user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Adopts {
    /// No sessions of other users.
    #[default]
    Nobodys,
    /// Sessions that were created without a user name.
    Anonymous,
    /// All sessions, because the broker has no users.
    Anybodys,
}

impl Adopts {
    /// Returns whether a client of the user `own` may take over a session that belongs to `owner`. An empty name stands
    /// for an anonymous user.
    #[must_use]
    pub fn allows(self, own: &str, owner: &str) -> bool {
        own == owner
            || match self {
                Self::Nobodys => false,
                Self::Anonymous => owner.is_empty(),
                Self::Anybodys => true,
            }
    }
}

/// Access rules that applied to the latest connection of a session. Different providers can accept the same username.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SessionRules {
    /// The session comes from a backup or an import, or its client last connected before log format 5.
    #[default]
    Unknown = 0,
    /// Any node can find the rules by the name of the session's owner.
    OfOwner = 1,
    /// The rules came with the login, for example in a JWT, so only the connection knows them.
    OfLogin = 2,
    /// Like [`Self::OfOwner`], for a client that has logged in as a user of the cluster or of a file.
    OfListedOwner = 3,
}

/// Latest connection of a session, as far as a node knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ownership {
    /// Version that the connection got.
    pub version: SessionVersion,
    /// User who owns the session; empty for anonymous.
    pub owner: ByteString,
    /// Access rules of the connection.
    pub rules: SessionRules,
}

/// Request to connect a client to its persistent session, or to create the session.
#[derive(Clone, Debug)]
pub struct Attach {
    /// Client that connects.
    pub inbox: ClientKey,
    /// Whether to discard an existing session first [MQTT-3.1.2-4].
    pub clean_start: bool,
    /// Seconds that the session outlives the connection; with `u32::MAX` it never expires (5.0 §3.1.2.11.2).
    pub expiry_secs: u32,
    /// User who owns the session; empty for anonymous. The connection can't take over the session of another user,
    /// unless `adopts` allows it.
    pub owner: ByteString,
    /// Sessions of other users that may be taken over. They belong to `owner` afterwards.
    pub adopts: Adopts,
    /// Access rules of the connection. Ignored with `expected`, because an operator then acts for the client.
    pub rules: SessionRules,
    /// Node process that holds the connection. When it dies, the session counts as disconnected.
    pub node: NodeRun,
    /// Number that orders the connections of a client, even if their commands are applied in another order. A
    /// connection never takes the session from a newer one that is still open, or that has ended and was unknown to its
    /// node when the call began. With 0, the connection whose command is applied last wins.
    pub since: u64,
    /// Will of the new connection.
    pub will: Option<PendingWill>,
    /// Limits of the session's message queue.
    pub limits: QueueLimits,
    /// Version that the session must still have. If another connection has owned the session since, or the session has
    /// ended, the call is refused with [`AttachError::Superseded`](crate::AttachError::Superseded). `None` allows any
    /// version, and creates a missing session.
    pub expected: Option<SessionVersion>,
}

/// Stored session state that a new connection continues with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attached {
    /// Version under which the connection owns its session. `None` if nothing is stored: the client had no persistent
    /// session, and the new session ends with the connection and has no will.
    pub version: Option<SessionVersion>,
    /// Whether the session of an earlier connection continues.
    pub session_present: bool,
    /// Subscriptions of the session, in a stable order.
    pub subscriptions: Vec<(SubscriptionFilter, SubscriptionOptions)>,
    /// Packet ids of QoS 2 messages that the client sent, and has not released by PUBREL yet.
    pub inbound: Vec<PacketId>,
    /// Numbers of the queued QoS 2 messages for which the client sent PUBREC. PUBREL is sent for them again, in this
    /// order.
    pub released: Vec<u64>,
    /// Number of the oldest queued message that is not acknowledged, or of the next message if the queue is empty.
    pub first_seq: u64,
    /// Number below which queued messages may have been sent on an earlier connection. They are sent again with the DUP
    /// flag.
    pub sent_upto: u64,
    /// Subscriptions whose retained messages are not all queued yet, because their connection ended too soon. Each has
    /// its index in `subscriptions`, and the last topic that is queued.
    pub retained_due: Vec<(usize, Option<TopicName>)>,
    /// Whether an earlier connection has begun to remove one of the subscriptions. Its route may be gone, or its
    /// removal may still be in flight, so this connection must set the routes again.
    pub may_lack_routes: bool,
    /// Message numbers whose packet ids the client may hold for QoS 2 messages that were lost or dropped.
    /// Unless the range is empty, a QoS 2 message from its start on must wait for [`Commit::freeing`].
    pub unfreed: Range<u64>,
    /// Number below which queued messages may have been sent, although a restore or a recovery has lost the record of
    /// it. They carry the DUP flag, but count as unsent in every other respect.
    pub forgotten_upto: u64,
    /// Number of subscriptions of the client's previous session, if this connection has ended it. Always 0 while a node
    /// runs release 0.3.0.
    pub ended_subscriptions: u64,
    /// Ascending numbers of the queued messages that an earlier connection has begun to give away ([`Origin::Left`]).
    /// Another session may have them, so this connection must finish that instead of sending them.
    pub leaving: Vec<u64>,
}

/// Request to end a connection's ownership of its persistent session.
#[derive(Clone, Debug)]
pub struct Detach {
    /// Client of the connection.
    pub inbox: ClientKey,
    /// Version under which the connection owns its session.
    pub version: SessionVersion,
    /// New session expiry interval in seconds, if DISCONNECT changed it.
    pub expiry_secs: Option<u32>,
    /// Whether the connection's will is published or discarded.
    pub will: WillFate,
}

/// Persistent session for which an [`Insert`] queues a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InboxReceiver {
    /// Client of the session.
    pub client: ClientId,
    /// Number of the session for which the message is meant ([`SessionVersion::incarnation`]). If this session has
    /// ended, it doesn't get the message, even if the client has a newer session.
    pub incarnation: u64,
    /// QoS of the delivery. A QoS 0 message is queued only to keep its place behind other messages, and is sent at most
    /// once.
    pub qos: QoS,
    /// RETAIN flag of the delivery.
    pub retain: bool,
    /// Identifiers of all subscriptions that matched the message.
    pub subscription_identifiers: Vec<u32>,
    /// Shared subscriptions that have chosen this session for the message; [`Groups::NONE`] if there are none.
    pub groups: Groups,
}

/// Source of a message that is queued. Some sources have stored state, such as the packet id of a QoS 2 PUBLISH. It
/// changes in the same log entry as the queues, or not at all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// Source without stored state, such as a QoS 1 PUBLISH. The insert changes only the queues.
    None,
    /// A QoS 2 PUBLISH of a client with a persistent session. Its packet id is stored until PUBREL. If the id is stored
    /// already, the PUBLISH is a repetition, and the insert does nothing. If the message has no other receivers and all
    /// receivers of the insert refuse it ([`DropCause::QueueFullRejected`]), the id is not stored, because the PUBREC
    /// with that error ends the exchange.
    Inbound {
        /// Client that sent the PUBLISH.
        inbox: ClientKey,
        /// Version under which the connection of the publisher owns its session.
        version: SessionVersion,
        /// Packet id of the PUBLISH.
        packet_id: PacketId,
        /// Whether the message has receivers besides those of the insert: clients with live sessions, or future
        /// subscribers if the broker retains it.
        has_other_receivers: bool,
        /// Members that shared subscriptions have chosen for the message. `None` if no shared subscription with
        /// persistent members matches it.
        members: Option<ChosenMembers>,
    },
    /// A will that is due. The insert deletes the stored will, so that it is published only once. If the will is gone
    /// already, the insert does nothing. After a failed insert, a repetition reaches only the missing receivers.
    Will {
        /// Client whose will it is.
        inbox: ClientKey,
        /// Version of the session, as [`crate::InboxListener::will_due`] reported it.
        version: SessionVersion,
        /// As for [`Self::Inbound`].
        members: Option<ChosenMembers>,
    },
    /// A queued message that another member of a shared subscription gets instead. The insert deletes it from the old
    /// queue, so that only one receiver gets it. If it is gone already, the insert does nothing. If an interrupted
    /// insert has chosen a receiver, that one gets the message, and the outcome is [`InsertOutcome::Repeated`].
    Left {
        /// Client of the old queue.
        inbox: ClientKey,
        /// Session of the old queue.
        giver: Giver,
        /// Number of the message in the old queue, or a [`crate::copy_number`]. Each copy is given away once too, but
        /// the message stays until a [`Commit`] or `InboxStore::settle_ended` removes it.
        seq: u64,
    },
}

/// Session that gives a queued message to another one, see [`Origin::Left`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Giver {
    /// Ended session with this number, see `InboxStore::left_behind`.
    Ended(u64),
    /// Session whose connection may not receive the message. While a node runs release 0.3.0, the insert leaves the old
    /// queue unchanged.
    Connected(SessionVersion),
}

impl Giver {
    /// Returns the number of the session.
    #[must_use]
    pub fn incarnation(self) -> u64 {
        match self {
            Self::Ended(incarnation) | Self::Connected(SessionVersion { incarnation, .. }) => incarnation,
        }
    }
}

/// Members of shared subscriptions that were chosen for a QoS 2 message or a will. If the message is repeated, a node
/// may choose other members. Then the first choice counts, so that each shared subscription gets the message once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChosenMembers {
    /// Numbers of the sessions ([`InboxReceiver::incarnation`]) that are among the receivers only because they were
    /// chosen.
    pub sessions: Vec<u64>,
    /// Whether a member was chosen that gets the message directly, not through a queue.
    pub has_direct: bool,
}

/// Messages that were still queued when their session ended, or that a member of a shared subscription has returned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeftBehind {
    /// Queued messages in order; empty if there are no more.
    pub entries: Vec<Entry>,
    /// Number below which queued messages may have been sent to the client.
    pub sent_upto: u64,
    /// If the messages were returned by a member that could not take them: the number of that member's session.
    pub returned_by: Option<u64>,
}

/// Request to queue one message for any number of persistent sessions of a tenant. The message is stored only once.
#[derive(Clone, Debug)]
pub struct Insert {
    /// Tenant of the receivers.
    pub tenant: TenantId,
    /// Message to be queued.
    pub message: Arc<Message>,
    /// Receivers of the message. The list may be empty, for example if nobody receives a QoS 2 PUBLISH, but its packet
    /// id has to be stored.
    pub receivers: Vec<InboxReceiver>,
    /// Source of the message. State that is stored for the source, such as the packet id of a QoS 2 PUBLISH, changes
    /// together with the queues.
    pub origin: Origin,
    /// Messages of the same connection that this one must not overtake. If one of them has failed, this one fails too.
    pub chain: Option<Chain>,
}

impl Insert {
    /// Returns whether a shared subscription has chosen one of the receivers.
    #[must_use]
    pub fn has_members(&self) -> bool {
        self.receivers.iter().any(|receiver| !receiver.groups.is_empty())
    }

    /// Marks [`InboxReceiver::groups`] of all receivers as not recorded.
    pub fn forget_groups(&mut self) {
        self.receivers.iter_mut().for_each(|receiver| receiver.groups = Groups::default());
    }
}

/// Outcome of queueing a message for one receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InsertOutcome {
    /// The message is on disk. If the receiver is a member of a shared subscription that has ended or has lost the
    /// subscription, the message is returned: the store keeps it for another member, see [`LeftBehind`].
    Stored,
    /// A message was dropped: either this one, or an older one that made room for it. The cause says which.
    Dropped(DropCause),
    /// The session does not exist any more, or its subscription was withdrawn. The route that led to it is outdated.
    NoInbox,
    /// The message is a repetition: it was queued before. Nothing was changed.
    Repeated,
}

/// Reason why a message was dropped from a session's queue. The same names are used in metrics, events and logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DropCause {
    /// The queue was full. Its oldest message was dropped, and the new message is stored.
    QueueFullOldest,
    /// The queue was full, and the new message was dropped.
    QueueFullNewest,
    /// The queue was full, the new message was refused, and its publisher has to get an error.
    QueueFullRejected,
    /// The message expired while it was queued.
    Expired,
}

impl DropCause {
    /// Returns the name of the cause in metrics, events and logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::QueueFullOldest => "queue_full_oldest",
            Self::QueueFullNewest => "queue_full_newest",
            Self::QueueFullRejected => "queue_full_rejected",
            Self::Expired => "expired",
        }
    }
}

/// Entry of a session's message queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Number of the message in its queue.
    pub seq: u64,
    /// Queued message.
    pub message: Arc<Message>,
    /// QoS of the delivery. A QoS 0 message is queued only to keep its place behind other messages, and is sent at most
    /// once.
    pub qos: QoS,
    /// RETAIN flag of the delivery.
    pub retain: bool,
    /// Identifiers of all subscriptions that matched the message.
    pub subscription_identifiers: Vec<u32>,
    /// See [`InboxReceiver::groups`]. Not recorded if the message comes from another broker, or was queued while a
    /// node ran release 0.3.0. A backup in format 1 keeps only [`Groups::NONE`].
    pub groups: Groups,
}

impl Entry {
    /// Returns whether a connection may have sent this message, if its session has this [`Commit::sent_upto`].
    #[must_use]
    pub fn may_be_sent(&self, sent_upto: u64) -> bool {
        self.seq < sent_upto && !self.groups.is_set_aside()
    }
}

/// Changes to a session's queue and packet ids since its connection committed last.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Commit {
    /// Numbers of the queued messages that are finished: acknowledged by PUBACK or PUBCOMP, refused by a PUBREC with an
    /// error, or expired before they were sent.
    pub done: Vec<u64>,
    /// Numbers of the queued QoS 2 messages for which PUBREC came. They are never published again. PUBREL may be sent
    /// once this change is committed.
    pub received: Vec<u64>,
    /// Limit for sending: the connection may send only queued messages whose number is below this limit. To send later
    /// messages, it must first commit a higher limit. `None` keeps the stored limit. A connection may set the limit
    /// higher than the number of the last queued message. It can then send new messages as soon as they are queued.
    /// With its last commit, a connection lowers the limit to the number after the last message that it has sent. When
    /// the client disconnects or connects again, the limit is lowered to the number that the next queued message will
    /// get.
    pub sent_upto: Option<u64>,
    /// Packet ids of the client's QoS 2 messages for which its PUBREL has come. PUBCOMP may be sent once this change is
    /// committed.
    pub released_inbound: Vec<PacketId>,
    /// Progress in freeing the packet ids in [`Attached::unfreed`].
    pub freeing: Option<Freeing>,
    /// Message numbers to add to [`Attached::unfreed`], see [`Self::abandon`].
    pub unfreed: Range<u64>,
    /// Numbers of queued QoS 2 messages that the client has never been sent, and that wait for another member of their
    /// shared subscription. They never count as sent, whatever `sent_upto` becomes; see [`Groups::is_set_aside`].
    pub set_aside: Vec<u64>,
}

/// Returns the smallest range that contains the numbers of both.
#[must_use]
pub fn spanning(a: &Range<u64>, b: &Range<u64>) -> Range<u64> {
    match (a.is_empty(), b.is_empty()) {
        (true, _) => b.clone(),
        (false, true) => a.clone(),
        (false, false) => a.start.min(b.start)..a.end.max(b.end),
    }
}

/// Step in making a client free packet ids that it may hold for lost messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freeing {
    /// The connection has sent PUBRELs. The store gives up on a client that keeps leaving them unanswered.
    Asked,
    /// The client has freed the packet ids of all message numbers below this one.
    Upto(u64),
}

impl Commit {
    /// Records that a QoS 2 message in `done` was dropped, although the client may hold its packet id. The client must
    /// then free that id before another QoS 2 message gets it.
    pub fn abandon(&mut self, seq: u64) {
        let reuse = seq + PACKET_IDS;
        self.unfreed = spanning(&self.unfreed, &(reuse..reuse + 1));
    }

    /// Returns whether there is nothing to commit.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.done.is_empty() && self.unfreed.is_empty() && self.set_aside.is_empty() && !self.is_awaited()
    }

    /// Returns whether the connection can send some packets only after this commit.
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        !self.received.is_empty()
            || self.sent_upto.is_some()
            || !self.released_inbound.is_empty()
            || self.freeing.is_some()
    }
}

/// Number of subscriptions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SubscriptionCount {
    /// Number of all subscriptions.
    pub all: u64,
    /// Number of shared subscriptions. They are also counted in `all`.
    pub shared: u64,
}

impl SubscriptionCount {
    /// Counts one more subscription.
    pub fn add(&mut self, filter: &SubscriptionFilter) {
        self.all += 1;
        self.shared += u64::from(filter.kind() == MatchKind::Shared);
    }

    /// Counts one subscription less.
    pub fn remove(&mut self, filter: &SubscriptionFilter) {
        self.all -= 1;
        self.shared -= u64::from(filter.kind() == MatchKind::Shared);
    }
}

impl AddAssign for SubscriptionCount {
    fn add_assign(&mut self, other: Self) {
        self.all += other.all;
        self.shared += other.shared;
    }
}

impl SubAssign for SubscriptionCount {
    fn sub_assign(&mut self, other: Self) {
        self.all -= other.all;
        self.shared -= other.shared;
    }
}

/// Counters of all persistent sessions, from the replica on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InboxStats {
    /// Whether this replica leads its Raft group. Every node has a replica of all sessions, so the other counters
    /// describe the whole cluster, and differ between nodes only by replication lag. A sum over all nodes uses the
    /// counters of the leader alone.
    pub leads: bool,
    /// Number of all stored sessions, connected or not.
    pub inboxes: u64,
    /// Number of stored sessions with a connection to any node.
    pub attached: u64,
    /// Number of stored sessions with a connection to this node. Unlike the other counters, this one can be summed over
    /// all nodes.
    pub attached_here: u64,
    /// Number of subscriptions of all stored sessions.
    pub subscriptions: SubscriptionCount,
    /// Number of messages in all queues.
    pub queued_messages: u64,
    /// Bytes of all queued messages. A message counts once for each receiver.
    pub queued_bytes: u64,
    /// Number of wills whose connection has ended, and that wait for their delay or for their publication.
    pub wills: u64,
    /// Number of ended sessions to which subscription routes may still exist.
    pub ended: u64,
    /// Bytes of queued messages that this node keeps in memory, besides those on disk.
    pub cached_bytes: u64,
    /// Number of messages in streams.
    pub stream_messages: u64,
    /// Size of the messages in streams, in bytes.
    pub stream_bytes: u64,
    // The counters below count events since the process started. Only the leader that appended a command to the Raft
    // log counts its events, even if it no longer leads, so that the sum over all nodes is right: messages queued at
    // the start + stored = queued + done + dropped_oldest + expired + discarded.
    /// Number of messages that were added to queues.
    pub stored: u64,
    /// Number of queued messages that were acknowledged.
    pub done: u64,
    /// Number of messages dropped for [`DropCause::QueueFullOldest`].
    pub dropped_oldest: u64,
    /// Number of messages dropped for [`DropCause::QueueFullNewest`].
    pub dropped_newest: u64,
    /// Number of messages dropped for [`DropCause::QueueFullRejected`].
    pub rejected: u64,
    /// Number of messages dropped for [`DropCause::Expired`].
    pub expired: u64,
    /// Number of messages that were still queued when their session ended, or that an import has left out because the
    /// client's current session does not subscribe to them.
    pub discarded: u64,
    /// Number of sessions that have ended because their client stayed away for too long.
    pub expired_sessions: u64,
    /// Number of messages that the retention of a stream has removed before a group had read them, for each group.
    pub removed_unread: u64,
    /// Number of unread messages that operators have moved groups past.
    pub skipped_unread: u64,
    /// Number of messages that could not be refused, although their range lacked a stream for them, or that
    /// were removed with a stream that another one has replaced.
    pub missed_streams: u64,
    /// Number of wills that an import or a restore has dropped, because their clients had returned.
    pub outdated_wills: u64,
}

impl InboxStats {
    /// Returns only the counters that grow from the start of the process, such as `stored`. The others are 0.
    #[must_use]
    pub fn counts(self) -> Self {
        let Self { stored, done, dropped_oldest, dropped_newest, rejected, expired, discarded, .. } = self;
        let Self { expired_sessions, removed_unread, skipped_unread, missed_streams, outdated_wills, .. } = self;
        let counts = Self {
            expired_sessions,
            removed_unread,
            skipped_unread,
            missed_streams,
            outdated_wills,
            ..Self::default()
        };
        Self { stored, done, dropped_oldest, dropped_newest, rejected, expired, discarded, ..counts }
    }
}

impl AddAssign for InboxStats {
    /// Adds the counters of sessions that belong to another Raft group.
    fn add_assign(&mut self, other: Self) {
        let Self { leads, inboxes, attached, attached_here, subscriptions, queued_messages, queued_bytes, .. } = other;
        let Self { wills, ended, cached_bytes, .. } = other;
        let Self { stored, done, dropped_oldest, dropped_newest, rejected, expired, discarded, .. } = other;
        self.leads |= leads;
        self.inboxes += inboxes;
        self.attached += attached;
        self.attached_here += attached_here;
        self.subscriptions += subscriptions;
        self.queued_messages += queued_messages;
        self.queued_bytes += queued_bytes;
        self.wills += wills;
        self.ended += ended;
        self.cached_bytes += cached_bytes;
        self.stored += stored;
        self.done += done;
        self.dropped_oldest += dropped_oldest;
        self.dropped_newest += dropped_newest;
        self.rejected += rejected;
        self.expired += expired;
        self.discarded += discarded;
        self.expired_sessions += other.expired_sessions;
        self.stream_messages += other.stream_messages;
        self.stream_bytes += other.stream_bytes;
        self.removed_unread += other.removed_unread;
        self.skipped_unread += other.skipped_unread;
        self.missed_streams += other.missed_streams;
        self.outdated_wills += other.outdated_wills;
    }
}

/// Summary of a persistent session for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InboxSummary {
    /// Client of the session.
    pub inbox: ClientKey,
    /// Number of the session, and number of the latest connection to this session.
    pub version: SessionVersion,
    /// User who owns the session; empty for anonymous.
    pub owner: ByteString,
    /// Node process that holds the connection; `None` if there is no connection.
    pub attached: Option<NodeRun>,
    /// Time at which the last connection ended; `None` while the client is connected.
    pub detached_at: Option<WallMs>,
    /// Time at which the session expires unless its client connects before. `None` while the client is connected, or if
    /// the session never expires.
    pub expires_at: Option<WallMs>,
    /// Number of subscriptions.
    pub subscriptions: u64,
    /// Number of messages in the queue.
    pub messages: u64,
    /// Bytes of the messages in the queue.
    pub bytes: u64,
}

/// Number of different packet ids.
pub const PACKET_IDS: u64 = 65_535;

/// Returns the packet id of the queued message with number `seq`.
#[must_use]
pub fn packet_id_of(seq: u64) -> PacketId {
    let id = u16::try_from(seq.wrapping_sub(1) % PACKET_IDS + 1).unwrap_or(1);
    NonZeroU16::new(id).unwrap_or(NonZeroU16::MIN)
}

/// Queue of a persistent session in which messages wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueFill {
    /// Session that has the queue.
    pub session: InboxSummary,
    /// Used part of the limit of messages or of bytes, whichever is larger, in millionths.
    pub millionths: u64,
    /// Whether the session has a shared subscription.
    pub is_member: bool,
}
