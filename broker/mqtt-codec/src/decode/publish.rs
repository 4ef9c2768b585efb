//! Decodes PUBLISH without copying the topic and the payload.

use super::message::{Forwarded, MessageProperties};
use crate::property::{Properties, sets};
use crate::reader::{Reader, topic_name};
use crate::{DecodeError, Flaw, Packet, PacketType, Publish, Role, Version};
use base_types::{PacketId, QoS};
use bytes::{Buf, Bytes, BytesMut};

const PACKET: PacketType = PacketType::Publish;

/// Fields of a PUBLISH that precede its properties.
struct Head {
    dup: bool,
    qos: QoS,
    retain: bool,
    topic_length: usize,
    packet_id: Option<PacketId>,
}

impl Head {
    #[inline(always)] // Inlined, its fields stay in registers.
    fn read(first: u8, r: &mut Reader<'_>, version: Version) -> Result<Self, DecodeError> {
        let dup = first & 0b1000 != 0;
        let qos = match first >> 1 & 0b11 {
            // MQTT 3.1 does not forbid the flag, but it has no meaning there.
            0 if dup && version > Version::V3 => return Err(r.error("the fixed header", Flaw::DupWithQosZero)),
            0 => QoS::AtMostOnce,
            1 => QoS::AtLeastOnce,
            2 => QoS::ExactlyOnce,
            _ => return Err(r.error("the fixed header", Flaw::QosThree)),
        };
        let topic_length = r.binary("topic name")?.len();
        let packet_id = if qos == QoS::AtMostOnce { None } else { Some(r.packet_id()?) };
        Ok(Self { dup: dup && packet_id.is_some(), qos, retain: first & 1 != 0, topic_length, packet_id })
    }
}

/// Decodes a PUBLISH whose `size` bytes are all in `buf`.
///
/// All fields except the topic are checked before anything is removed from `buf`. Then the topic and the payload are
/// split off `buf`: they are not copied, but refer to its memory. Creating and dropping these two references takes more
/// than half of the decoding time. The topic is checked after it has been split off.
#[inline(never)] // Inlining it would add a copy of the result.
pub(crate) fn publish(
    first: u8,
    header: usize,
    size: usize,
    buf: &mut BytesMut,
    version: Version,
    role: Role,
) -> Result<Option<Packet>, DecodeError> {
    let mut r = Reader::new(PACKET, &buf[header..size]);
    let Head { dup, qos, retain, topic_length, packet_id } = Head::read(first, &mut r, version)?;
    if version == Version::V5 {
        match r.rest {
            [0, payload @ ..] => r.rest = payload,
            _ => return with_properties(first, header, size, buf, role, false),
        }
    }
    let payload_length = r.rest.len();
    if topic_length == 0 {
        // The topic name must not be empty [MQTT-4.7.3-1]. In 5.0 this is a Protocol Error (§3.3.2.1).
        return Err(r.error("topic name", Flaw::Empty));
    }
    // Topic and payload are each split off together with the bytes before them, because `Bytes` skips these bytes at a
    // lower cost than `BytesMut`.
    let topic_at = header + 2;
    let topic_end = topic_at + topic_length;
    let mut topic = buf.split_to(topic_end).freeze();
    topic.advance(topic_at);
    let topic = topic_name(PACKET, "topic name", topic)?;
    let between = size - topic_end - payload_length;
    let payload = if payload_length == 0 {
        buf.advance(between);
        Bytes::new()
    } else {
        let mut payload = buf.split_to(between + payload_length).freeze();
        payload.advance(between);
        payload
    };
    Ok(Some(Packet::Publish(Publish {
        dup,
        qos,
        retain,
        topic: Some(topic),
        packet_id,
        payload,
        message_expiry_interval: None,
        topic_alias: None,
        subscription_identifiers: Vec::new(),
        payload_is_utf8: false,
        forwarded: Bytes::new(),
    })))
}

/// Decodes a PUBLISH of 5.0 that may have properties.
#[inline(never)] // Most packets have no properties.
pub(crate) fn with_properties(
    first: u8,
    header: usize,
    size: usize,
    buf: &mut BytesMut,
    role: Role,
    is_lenient: bool,
) -> Result<Option<Packet>, DecodeError> {
    let mut r = Reader::new(PACKET, &buf[header..size]);
    let head = Head::read(first, &mut r, Version::V5)?;
    let block = if is_lenient { Properties::lenient(&mut r)? } else { r.properties(sets::PUBLISH)? };
    let properties = MessageProperties::read(block)?;
    if role == Role::Server && !properties.subscription_identifiers.is_empty() {
        // A client must not send subscription identifiers [MQTT-3.3.4-6].
        return Err(r.error("subscription identifier", Flaw::Unexpected));
    }
    if head.topic_length == 0 && properties.topic_alias.is_none() {
        return Err(r.error("topic name", Flaw::Empty));
    }
    let payload_length = r.rest.len();
    let payload_at = size - payload_length;

    let topic_at = header + 2;
    buf.advance(topic_at);
    let topic = match head.topic_length {
        0 => None,
        length => Some(topic_name(PACKET, "topic name", buf.split_to(length).freeze())?),
    };
    let mut at = topic_at + head.topic_length;
    let forwarded = match properties.forwarded {
        Forwarded::Slice { back, length } => {
            buf.advance(payload_at - back - at);
            at = payload_at - back + length;
            cut(length, buf)
        }
        Forwarded::Gathered(bytes) => bytes.into(),
    };
    buf.advance(payload_at - at);
    Ok(Some(Packet::Publish(Publish {
        dup: head.dup,
        qos: head.qos,
        retain: head.retain,
        topic,
        packet_id: head.packet_id,
        payload: cut(payload_length, buf),
        message_expiry_interval: properties.message_expiry_interval,
        topic_alias: properties.topic_alias,
        subscription_identifiers: properties.subscription_identifiers,
        payload_is_utf8: properties.payload_is_utf8,
        forwarded,
    })))
}

/// Splits the next `length` bytes off `buf`. If `length` is 0, returns empty `Bytes` that do not refer to the buffer.
#[inline(always)] // Inlined for speed, like `topic_name`.
fn cut(length: usize, buf: &mut BytesMut) -> Bytes {
    if length == 0 { Bytes::new() } else { buf.split_to(length).freeze() }
}
