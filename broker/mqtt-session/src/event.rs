//! Events that the broker passes to an MQTT session.

use crate::{OpId, Retry};
use base_types::{ClientId, Message, QoS};
use bytes::Bytes;
use bytestring::ByteString;
use inbox_api::{Attached, Entry, WillFate};
use mqtt_codec::{Packet, ReasonCode};
use std::sync::Arc;

/// Event that an MQTT session handles.
#[derive(Debug)]
pub enum Event {
    /// A packet arrived from the client.
    Packet(Packet),
    /// The received bytes are not a valid packet, or the packet is too large. The session reports this to the client
    /// where the protocol version allows it, and closes the connection.
    Malformed {
        /// Reason code for 5.0 clients.
        reason: ReasonCode,
        /// Description of the fault for the reason string and for log messages.
        detail: String,
    },
    /// The deadline from [`crate::Session::poll_timeout`] has passed.
    Timeout,
    /// Result of [`crate::Action::Authenticate`].
    Authenticated(AuthOutcome),
    /// Result of [`crate::Action::Attach`]: the state of the client's session, or the reason why the client cannot
    /// connect.
    Attached(Result<Attached, ReasonCode>),
    /// A message for the client arrived that is not queued in a stored session. Its QoS is 0, or the client's session
    /// is not stored.
    Deliver(Delivery),
    /// The node is short of memory. The session drops queued messages, as from a full queue, until
    /// [`crate::Session::queue_memory`] is at most this number of bytes, or only one message is left.
    TrimQueue(usize),
    /// New messages were queued in the client's stored session. The session can read them with
    /// [`crate::Action::Fetch`].
    Queued,
    /// The broker is adding a subscription for which the client has sent no SUBSCRIBE.
    Subscribing(Box<crate::SubscribeEntry>),
    /// The broker has confirmed its access rules, and has applied them with [`crate::Session::remove_denied`]. Ends the
    /// wait of [`crate::Session::await_confirmation`].
    RulesConfirmed,
    /// The broker has removed the QoS 2 messages with these sequence numbers from the client's stored session. An
    /// earlier connection may have sent them, so the session frees their packet identifiers with PUBREL.
    Abandoned(Vec<u64>),
    /// Result of [`crate::Action::Fetch`]: messages from the client's stored session. An empty list means that no
    /// further messages are queued at present.
    Fetched(Vec<Entry>),
    /// Result of [`crate::Action::Commit`]: whether the changes to the client's stored session were saved.
    Committed(OpId, Result<(), ReasonCode>),
    /// Result of [`crate::Action::Publish`], for QoS 1 and 2.
    PublishDone(OpId, PublishOutcome),
    /// Result of [`crate::Action::Subscribe`], with one outcome for each filter.
    SubscribeDone(OpId, Vec<SubscribeOutcome>),
    /// Like [`Event::SubscribeDone`], with the cause of a refusal for the reason string.
    SubscribeExplained(OpId, Vec<SubscribeOutcome>, String),
    /// Result of [`crate::Action::Unsubscribe`], with one outcome for each filter.
    UnsubscribeDone(OpId, Vec<UnsubscribeOutcome>),
    /// The transport has closed.
    TransportClosed,
    /// The broker ends the connection, for example because it shuts down or because a newer connection took the session
    /// over.
    Disconnect {
        /// Reason code for 5.0 clients.
        reason: ReasonCode,
        /// Fate of the will, if there is one: it is published after its Will Delay Interval, or discarded. If the node
        /// stops or its maintenance begins, the will can also be delayed by at least
        /// [`DEFERRED_SECS`](inbox_api::DEFERRED_SECS) seconds, and is then published only if the client has not
        /// connected again.
        will: WillFate,
    },
}

/// Answer of the authentication provider.
#[derive(Debug)]
pub enum AuthOutcome {
    /// The client may connect.
    Accept {
        /// Client id that replaces the one in CONNECT.
        client_id: Option<ClientId>,
        /// Authentication data for CONNACK or AUTH, if the client uses enhanced authentication.
        data: Option<Bytes>,
        /// Response Information, if the client requested it and the provider has it.
        response_information: Option<ByteString>,
    },
    /// Enhanced authentication needs another step: the session sends AUTH with this data.
    Continue {
        /// Authentication data for the client.
        data: Option<Bytes>,
    },
    /// The client may not connect.
    Refuse {
        /// Reason code for 5.0 clients. Older clients get the nearest return code.
        reason: ReasonCode,
    },
    /// The client must connect to another server (5.0 §4.11).
    Redirect {
        /// Address of that server, if it is known. Only 5.0 clients get it.
        server: Option<ByteString>,
    },
}

/// Message for one session, with the QoS and flags of this delivery.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// Message, shared by all receivers.
    pub message: Arc<Message>,
    /// QoS of this delivery.
    pub qos: QoS,
    /// RETAIN flag of this delivery.
    pub retain: bool,
    /// Identifiers of the matching subscriptions. An empty vector does not allocate.
    pub subscription_identifiers: Vec<u32>,
}

/// Outcome of a PUBLISH with QoS 1 or 2.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PublishOutcome {
    /// The message was accepted. It is durably queued in each stored session that receives it with QoS 1 or 2, unless a
    /// full queue drops it. A retained message is also durably stored as the retained message of its topic.
    Accepted {
        /// Number of receivers. If it is 0, a 5.0 client gets the code No matching subscribers.
        receivers: u64,
    },
    /// The message was refused permanently. Neither the message nor its packet identifier is stored. A 5.0 client gets
    /// the reason; an older client gets a normal acknowledgement (3.1.1 §3.3.5.2).
    Refused(ReasonCode),
    /// The message could not be stored in time. The reaction depends on the client:
    ///
    /// - 5.0, with QoS 1, or with QoS 2 in a session that is not stored: the client gets the reason in the
    ///   acknowledgement.
    /// - 5.0, with QoS 2 in a stored session: the connection is closed.
    /// - Before 5.0, if the disk is full ([`ReasonCode::QuotaExceeded`]): the connection stays open, but the message is
    ///   not acknowledged.
    /// - Before 5.0, for any other reason: the connection is closed.
    ///
    /// A client sends an unacknowledged message again on its next connection.
    Failed(ReasonCode),
    /// The disk has no room for the message now, so the broker has not tried to store it. Like [`Self::Failed`] with
    /// [`ReasonCode::QuotaExceeded`], but a new message with QoS 2 can be refused without ending the connection.
    DiskIsFull,
    /// The tenant has no room for the message now. Like [`Self::DiskIsFull`], with another reason string.
    TenantIsFull,
    /// A stream for the topic can't store the message, and nobody gets it. With [`Retry::Later`], the stream is being
    /// restored, which acts like [`Self::DiskIsFull`]. With [`Retry::Never`], the message is larger than the stream. A
    /// 5.0 client then gets an error, and an older one is disconnected.
    RefusedByStream(Retry),
    /// The authorization service has not decided whether the client may publish the message. Like [`Self::Refused`]
    /// with [`ReasonCode::NotAuthorized`], but a 5.0 client is advised to retry. An older bridge is disconnected, so
    /// that it keeps the message. So is any client whose stored session has the packet identifier of the message.
    Undecided,
}

/// Outcome for one topic filter of a SUBSCRIBE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubscribeOutcome {
    /// The subscription was granted with this QoS.
    Granted(QoS),
    /// The subscription was refused with this code, which is 0x80 or above.
    Refused(ReasonCode),
    /// The subscription could not be stored in time. A 5.0 client gets the reason.
    ///
    /// The connection of an older client ends, because many of these clients ignore the code in SUBACK and would wait
    /// for messages in vain. The client subscribes again on its next connection.
    Failed(ReasonCode),
}

/// Outcome for one topic filter of an UNSUBSCRIBE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnsubscribeOutcome {
    /// The subscription was removed.
    Removed,
    /// The subscription did not exist.
    NotFound,
    /// The subscription could not be removed. The code is 0x80 or above.
    Refused(ReasonCode),
}
