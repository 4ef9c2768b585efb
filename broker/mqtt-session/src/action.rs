//! Actions that an MQTT session requests from the broker.

use base_types::{Message, PacketId, SubscriptionFilter, SubscriptionOptions, TopicName};
use bytes::Bytes;
use bytestring::ByteString;
use inbox_api::{Commit, PendingWill, WillFate};
use mqtt_codec::{Connect, Packet, ReasonCode};
use std::num::NonZeroU16;
use std::sync::Arc;

use crate::Delivery;

/// Number of an operation that a session requests. The broker repeats it in the event that reports the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub u64);

/// Action that the broker performs for an MQTT session.
#[derive(Debug)]
pub enum Action {
    /// Send a packet of any type except PUBLISH, for which there is [`Action::Deliver`].
    Send(Packet),
    /// Send a PUBLISH. The broker can encode it once for all receivers, unless it contains fields for this receiver
    /// alone.
    Deliver {
        /// Message to send, with its QoS and RETAIN flag.
        delivery: Delivery,
        /// Packet identifier; `None` for QoS 0.
        packet_id: Option<PacketId>,
        /// DUP flag: the packet may repeat an earlier one.
        dup: bool,
        /// Topic alias to send, if any, and whether it replaces the topic.
        alias: Option<Alias>,
    },
    /// Ask the authentication provider whether the client may connect.
    Authenticate(Box<AuthRequest>),
    /// Connect the client to its stored session, or begin a new session. Disconnect an older connection of the same
    /// client.
    Attach(Box<AttachRequest>),
    /// Check whether the client may publish to the topic, and deliver its message to the subscribers. If there is an
    /// `op` (QoS 1 and 2), the broker answers with `PublishDone`.
    Publish {
        /// Number of the operation; `None` for QoS 0.
        op: Option<OpId>,
        /// Message to publish, with this client as its publisher.
        message: Arc<Message>,
        /// Packet identifier of a QoS 2 PUBLISH. The broker saves it in the publisher's stored session, to recognize a
        /// repetition of the PUBLISH. `None` for other messages, and if the publisher's session is not stored.
        inbound: Option<PacketId>,
    },
    /// Check the permissions of the client, add its subscriptions, and then send the retained messages that it
    /// requested.
    Subscribe {
        /// Number of the operation, which the broker repeats in its answer.
        op: OpId,
        /// Topic filters with valid syntax that the settings allow. The session itself refuses all other filters.
        entries: Vec<SubscribeEntry>,
    },
    /// Remove subscriptions of the client.
    Unsubscribe {
        /// Number of the operation, which the broker repeats in its answer.
        op: OpId,
        /// Filters of the subscriptions to remove.
        filters: Vec<SubscriptionFilter>,
    },
    /// Read queued messages from the client's stored session.
    Fetch {
        /// Sequence number from which to read. The stored session numbers the messages in its queue.
        from_seq: u64,
        /// Maximum number of messages to read.
        max: usize,
    },
    /// Save the progress of message exchanges in the client's stored session, for example which messages were
    /// acknowledged. If there is an `op`, the broker answers with `Committed`.
    Commit {
        /// Number of the operation, if the session waits for the result.
        op: Option<OpId>,
        /// Changes to the client's stored session.
        commit: Commit,
    },
    /// Mark the stored session of the client, if there is one, as disconnected, and remove the subscriptions that end
    /// with the connection. This action comes once, before `Close`, and only after `Attached`.
    Detach {
        /// New session expiry interval in seconds, if DISCONNECT changed it.
        expiry_secs: Option<u32>,
        /// Fate of the will: it is published after its Will Delay Interval, or discarded. If the node stops or its
        /// maintenance begins, the will can also be delayed by at least [`DEFERRED_SECS`](inbox_api::DEFERRED_SECS)
        /// seconds, and is then published only if the client has not connected again.
        will: WillFate,
    },
    /// Give messages from shared subscriptions to other clients of the same share groups, because the session of this
    /// client ends before these messages were sent and acknowledged. This action comes before `Detach`.
    Leave(Unfinished),
    /// Record that the client has acknowledged the message from a stream that has this ticket, see
    /// [`Session::stream`](crate::Session::stream).
    Acknowledged(u64),
    /// Record that the client has answered the message with this ticket with an error. It is not sent again
    /// [MQTT-4.4.0-2].
    Rejected(u64),
    /// Count messages that the session has dropped instead of sending them to the client.
    Dropped {
        /// Reason why the messages were dropped.
        cause: DropReason,
        /// Number of dropped messages.
        count: u64,
    },
    /// Write all buffered data, then close the connection. This is the last action of a session.
    Close(CloseReason),
}

/// Unsent and unacknowledged messages at the end of a session that is not stored. The broker gives messages from shared
/// subscriptions to other clients of the same share group, and drops the rest.
#[derive(Debug)]
pub struct Unfinished {
    /// Messages that were not sent to the client. The broker counts a message as dropped if no other client receives
    /// it instead.
    pub waiting: Vec<Delivery>,
    /// Messages that were sent with QoS 1 and not acknowledged.
    pub unacknowledged: Vec<Arc<Message>>,
}

impl Unfinished {
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.unacknowledged.is_empty()
    }
}

/// Topic alias of one PUBLISH (5.0 §3.3.2.3.4).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Alias {
    /// Number of the alias.
    pub alias: NonZeroU16,
    /// `true` if the receiver already knows the alias, so that the topic is left out.
    pub known: bool,
}

/// Reason why a message for a client was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DropReason {
    /// The message exceeds the Maximum Packet Size of the receiver [MQTT-3.1.2-24].
    PacketTooLarge,
    /// The message expired before it could be sent.
    Expired,
    /// The message queue of a session that is not stored is full.
    QueueFull,
    /// The session ended before the message was sent, and the session is not stored.
    SessionEnded,
    /// The topic contains a control character, at which some clients end the connection. Earlier versions of the broker
    /// accepted and stored such messages.
    TopicInvalid,
    /// The access rules deny a QoS 2 message whose exchange an earlier connection may have begun.
    NotAuthorized,
    /// An earlier connection may have sent this queued QoS 0 message, and ended without recording whether it did.
    MaybeSent,
}

/// Request to the authentication provider.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "the value is always boxed")]
pub enum AuthRequest {
    /// The client sent this CONNECT.
    Connect(Connect),
    /// The client sent an AUTH that continues an authentication or starts a re-authentication.
    Continue {
        /// Authentication method of the connection.
        method: ByteString,
        /// Authentication data from the client.
        data: Option<Bytes>,
        /// `true` if the client requested a re-authentication on an established connection.
        reauthenticate: bool,
    },
}

/// Request to connect a client to its stored session, or to begin a new session.
#[derive(Debug)]
pub struct AttachRequest {
    /// Client identifier; assigned by the server if the client sent none.
    pub client_id: base_types::ClientId,
    /// Clean Start flag of the CONNECT.
    pub clean_start: bool,
    /// Session expiry interval in seconds, within the limits of the settings.
    pub expiry_secs: u32,
    /// Will message of the client.
    pub will: Option<PendingWill>,
    /// Topic of the will, for the permission check. It is the same as in `will`.
    pub will_topic: Option<TopicName>,
}

/// Topic filter of a SUBSCRIBE with its options.
#[derive(Clone, Debug)]
pub struct SubscribeEntry {
    /// Topic filter to which the client subscribes.
    pub filter: SubscriptionFilter,
    /// Subscription options. The QoS is already limited to the maximum in the settings.
    pub options: SubscriptionOptions,
}

/// Reason for the end of a client's connection, for metrics, events and log messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// The client sent DISCONNECT with this code.
    ByClient(ReasonCode),
    /// The transport closed without a DISCONNECT.
    TransportClosed,
    /// The broker ended the connection with this reason, which 5.0 clients receive in a DISCONNECT.
    ByServer(ReasonCode),
    /// The broker refused the client for this reason.
    Refused(ReasonCode),
    /// The client sent no CONNECT in time.
    ConnectTimeout,
}
