//! The packet model: one type for each MQTT control packet, shaped like MQTT 5.0.

use crate::{PacketType, ReasonCode, UserProperty, Version};
use base_types::{PacketId, QoS, RetainHandling, TopicName};
use bytes::Bytes;
use bytestring::ByteString;
use std::num::{NonZeroU16, NonZeroU32};

/// MQTT control packet of any type (MQTT 5.0 §2.1.2).
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are those of the MQTT specification")]
pub enum Packet {
    Connect(Box<Connect>),
    ConnAck(Box<ConnAck>),
    Publish(Publish),
    PubAck(Ack),
    PubRec(Ack),
    PubRel(Ack),
    PubComp(Ack),
    Subscribe(Subscribe),
    SubAck(SubAck),
    Unsubscribe(Unsubscribe),
    UnsubAck(UnsubAck),
    PingReq,
    PingResp,
    Disconnect(Disconnect),
    Auth(Auth),
}

impl Packet {
    /// Returns the packet type, which the fixed header contains.
    #[must_use]
    pub fn packet_type(&self) -> PacketType {
        match self {
            Self::Connect(_) => PacketType::Connect,
            Self::ConnAck(_) => PacketType::ConnAck,
            Self::Publish(_) => PacketType::Publish,
            Self::PubAck(_) => PacketType::PubAck,
            Self::PubRec(_) => PacketType::PubRec,
            Self::PubRel(_) => PacketType::PubRel,
            Self::PubComp(_) => PacketType::PubComp,
            Self::Subscribe(_) => PacketType::Subscribe,
            Self::SubAck(_) => PacketType::SubAck,
            Self::Unsubscribe(_) => PacketType::Unsubscribe,
            Self::UnsubAck(_) => PacketType::UnsubAck,
            Self::PingReq => PacketType::PingReq,
            Self::PingResp => PacketType::PingResp,
            Self::Disconnect(_) => PacketType::Disconnect,
            Self::Auth(_) => PacketType::Auth,
        }
    }
}

/// CONNECT packet (5.0 §3.1).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connect {
    /// Protocol version, which determines the protocol name and level.
    pub version: Version,
    /// `true` if the client is a bridge, which is another broker that connects as a client. Mosquitto's bridges set the
    /// highest bit of the protocol level (0x83, 0x84). Before 5.0, a client cannot request No Local and Retain As
    /// Published. The server therefore sets these options for the subscriptions of a bridge, except No Local for shared
    /// subscriptions.
    pub is_bridge: bool,
    /// Clean Start flag, which 3.1 and 3.1.1 call Clean Session.
    pub clean_start: bool,
    /// Keep Alive in seconds; 0 turns it off.
    pub keep_alive: u16,
    /// Client identifier. If it is empty, the server assigns one where the protocol version allows that.
    pub client_id: ByteString,
    /// Will message, if the client has one.
    pub will: Option<Will>,
    /// User name, if the client sent one.
    pub username: Option<ByteString>,
    /// Password, if the client sent one. It is binary data.
    pub password: Option<Bytes>,
    /// Properties of the packet; all are absent before 5.0.
    pub properties: ConnectProperties,
}

/// Properties of CONNECT (5.0 §3.1.2.11). `None` means that the property is absent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are those of the MQTT specification")]
pub struct ConnectProperties {
    /// Session expiry interval in seconds. Absent means 0; 0xFFFF_FFFF means that the session never expires.
    pub session_expiry_interval: Option<u32>,
    pub receive_maximum: Option<NonZeroU16>,
    pub maximum_packet_size: Option<NonZeroU32>,
    pub topic_alias_maximum: Option<u16>,
    pub request_response_information: Option<bool>,
    pub request_problem_information: Option<bool>,
    pub user_properties: Vec<UserProperty>,
    pub authentication_method: Option<ByteString>,
    pub authentication_data: Option<Bytes>,
}

/// Will message in a CONNECT (5.0 §3.1.2.5, §3.1.3.2).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Will {
    /// Topic to which the will is published.
    pub topic: TopicName,
    /// Payload of the will.
    pub payload: Bytes,
    /// QoS of the will.
    pub qos: QoS,
    /// RETAIN flag of the will.
    pub retain: bool,
    /// Will Delay Interval in seconds: the time between the end of the connection and the publication of the will. 0 if
    /// the CONNECT does not have this property.
    pub delay_interval: u32,
    /// Seconds until the published will expires.
    pub message_expiry_interval: Option<u32>,
    /// Properties that the server forwards unaltered, in wire form without the length that precedes them, as in
    /// [`Publish::forwarded`].
    pub forwarded: Bytes,
    /// `true` if the payload format indicator is 1: the client declares the payload to be UTF-8.
    pub payload_is_utf8: bool,
}

/// CONNACK packet (5.0 §3.2).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnAck {
    /// Session Present flag: the server has a stored session for this client.
    pub session_present: bool,
    /// Reason code. For 3.1 and 3.1.1 it is encoded as the nearest return code from 0 to 5.
    pub reason_code: ReasonCode,
    /// Properties of the packet; not sent before 5.0.
    pub properties: ConnAckProperties,
}

/// Properties of CONNACK (5.0 §3.2.2.3). `None` means that the property is absent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are those of the MQTT specification")]
pub struct ConnAckProperties {
    pub session_expiry_interval: Option<u32>,
    pub receive_maximum: Option<NonZeroU16>,
    /// Maximum QoS that the server supports. Only 0 and 1 are sent; absent means 2.
    pub maximum_qos: Option<QoS>,
    pub retain_available: Option<bool>,
    pub maximum_packet_size: Option<NonZeroU32>,
    pub assigned_client_identifier: Option<ByteString>,
    pub topic_alias_maximum: Option<u16>,
    pub reason_string: Option<ByteString>,
    pub user_properties: Vec<UserProperty>,
    pub wildcard_subscription_available: Option<bool>,
    pub subscription_identifiers_available: Option<bool>,
    pub shared_subscription_available: Option<bool>,
    pub server_keep_alive: Option<u16>,
    pub response_information: Option<ByteString>,
    pub server_reference: Option<ByteString>,
    pub authentication_method: Option<ByteString>,
    pub authentication_data: Option<Bytes>,
}

/// PUBLISH packet (5.0 §3.3). Topic, payload and properties share the memory of the read buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Publish {
    /// DUP flag: the packet may repeat an earlier one.
    pub dup: bool,
    /// QoS of the message.
    pub qos: QoS,
    /// RETAIN flag of the message.
    pub retain: bool,
    /// Topic name. `None` is possible only in 5.0, where a topic alias can replace it.
    pub topic: Option<TopicName>,
    /// Packet identifier, which is present exactly when the QoS is 1 or 2.
    pub packet_id: Option<PacketId>,
    /// Payload of the message.
    pub payload: Bytes,
    /// Message expiry interval in seconds (5.0 §3.3.2.3.3).
    pub message_expiry_interval: Option<u32>,
    /// Topic alias (5.0 §3.3.2.3.4); 0 is forbidden.
    pub topic_alias: Option<NonZeroU16>,
    /// Subscription identifiers, in the order in which the packet contains them. Only a server sends them. An empty
    /// vector does not allocate.
    pub subscription_identifiers: Vec<u32>,
    /// `true` if the payload format indicator is 1: the publisher declares the payload to be UTF-8. The property is
    /// also in `forwarded`.
    pub payload_is_utf8: bool,
    /// Properties that a server forwards unaltered: payload format indicator, content type, response topic, correlation
    /// data and user properties. They are validated and in wire form, in their original order, without the length that
    /// precedes them.
    pub forwarded: Bytes,
}

impl Publish {
    /// Returns a message without flags or properties. With QoS 1 or 2, it still needs a packet identifier.
    #[must_use]
    pub fn new(topic: TopicName, qos: QoS, payload: Bytes) -> Self {
        Self {
            dup: false,
            qos,
            retain: false,
            topic: Some(topic),
            packet_id: None,
            payload,
            message_expiry_interval: None,
            topic_alias: None,
            subscription_identifiers: Vec::new(),
            payload_is_utf8: false,
            forwarded: Bytes::new(),
        }
    }
}

/// PUBACK, PUBREC, PUBREL or PUBCOMP packet (5.0 §3.4 to §3.7).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ack {
    /// Packet identifier of the PUBLISH.
    pub packet_id: PacketId,
    /// Reason code; not sent before 5.0.
    pub reason_code: ReasonCode,
    /// Properties of the packet. Usually there are none, and `None` needs no allocation.
    pub properties: Option<Box<ReasonProperties>>,
}

impl Ack {
    /// Creates an acknowledgement without properties.
    #[must_use]
    pub fn new(packet_id: PacketId, reason_code: ReasonCode) -> Self {
        Self { packet_id, reason_code, properties: None }
    }
}

/// Reason string and user properties, which an acknowledgement may have in addition to its reason code.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are those of the MQTT specification")]
pub struct ReasonProperties {
    pub reason_string: Option<ByteString>,
    pub user_properties: Vec<UserProperty>,
}

/// SUBSCRIBE packet (5.0 §3.8).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subscribe {
    /// Packet identifier, which the SUBACK repeats.
    pub packet_id: PacketId,
    /// Subscription identifier from 1 to 268,435,455; 5.0 only.
    pub subscription_identifier: Option<NonZeroU32>,
    /// User properties; 5.0 only.
    pub user_properties: Vec<UserProperty>,
    /// Topic filters with their options; at least one.
    pub filters: Vec<SubscribeFilter>,
}

/// Topic filter of a SUBSCRIBE with its options. The filter is valid UTF-8, but its syntax has not been checked: the
/// server refuses only the invalid filter in the SUBACK, and keeps the connection open (5.0 §3.9.3).
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are those of the MQTT specification")]
pub struct SubscribeFilter {
    pub filter: ByteString,
    pub qos: QoS,
    pub no_local: bool,
    pub retain_as_published: bool,
    pub retain_handling: RetainHandling,
}

/// SUBACK packet (5.0 §3.9).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubAck {
    /// Packet identifier of the SUBSCRIBE.
    pub packet_id: PacketId,
    /// One reason code for each topic filter. For 3.1 and 3.1.1 every error is encoded as 0x80.
    pub reason_codes: Vec<ReasonCode>,
    /// Properties of the packet; 5.0 only.
    pub properties: Option<Box<ReasonProperties>>,
}

/// UNSUBSCRIBE packet (5.0 §3.10).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsubscribe {
    /// Packet identifier, which the UNSUBACK repeats.
    pub packet_id: PacketId,
    /// User properties; 5.0 only.
    pub user_properties: Vec<UserProperty>,
    /// Topic filters, at least one. Their syntax has not been checked.
    pub filters: Vec<ByteString>,
}

/// UNSUBACK packet (5.0 §3.11).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnsubAck {
    /// Packet identifier of the UNSUBSCRIBE.
    pub packet_id: PacketId,
    /// One reason code for each topic filter; not sent before 5.0.
    pub reason_codes: Vec<ReasonCode>,
    /// Properties of the packet; 5.0 only.
    pub properties: Option<Box<ReasonProperties>>,
}

/// DISCONNECT packet (5.0 §3.14). Before 5.0 it has no fields, and only clients send it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are those of the MQTT specification")]
pub struct Disconnect {
    pub reason_code: ReasonCode,
    pub session_expiry_interval: Option<u32>,
    pub reason_string: Option<ByteString>,
    pub user_properties: Vec<UserProperty>,
    pub server_reference: Option<ByteString>,
}

/// AUTH packet (5.0 §3.15).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are those of the MQTT specification")]
pub struct Auth {
    pub reason_code: ReasonCode,
    pub authentication_method: Option<ByteString>,
    pub authentication_data: Option<Bytes>,
    pub reason_string: Option<ByteString>,
    pub user_properties: Vec<UserProperty>,
}
