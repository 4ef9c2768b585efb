//! Encodes PUBLISH packets from borrowed fields.

use crate::property::id;
use crate::{EncodeError, PacketType, Publish, Version, varint};
use base_types::{PacketId, QoS};
use bytes::{BufMut, BytesMut};
use std::num::NonZeroU16;

/// Size of the largest possible packet in bytes: a fixed header of five bytes and a Remaining Length of 268,435,455
/// (5.0 §2.1.4).
pub const MAX_PACKET_SIZE: usize = 5 + varint::MAX as usize;

/// Borrowed fields of a PUBLISH to encode, so that sending a message does not need a [`Publish`].
///
/// Fields that 3.1 and 3.1.1 lack are left out for these versions: expiry, alias, subscription identifiers and
/// forwarded properties.
///
/// The caller must keep the limits of the protocol: a topic of at most 65,535 bytes, subscription identifiers up to
/// 268,435,455, and a packet of at most [`MAX_PACKET_SIZE`] bytes. Messages that the [`Decoder`](crate::Decoder)
/// accepted are always within these limits. Beyond the limits, the encoded bytes are not a valid packet.
#[derive(Clone, Copy, Debug, Default)]
pub struct PublishParts<'a> {
    /// Topic name; empty when a topic alias replaces it.
    pub topic: &'a str,
    /// Payload of the message.
    pub payload: &'a [u8],
    /// QoS of the message.
    pub qos: QoS,
    /// RETAIN flag of the message.
    pub retain: bool,
    /// DUP flag: the packet may repeat an earlier one. Ignored for QoS 0.
    pub dup: bool,
    /// Packet identifier, required for QoS 1 and 2. If it is missing, 0 is written. Ignored for QoS 0.
    pub packet_id: Option<PacketId>,
    /// Message expiry interval in seconds.
    pub message_expiry_interval: Option<u32>,
    /// Topic alias, if one is sent. With an empty `topic`, the alias replaces the topic. Otherwise the alias is
    /// assigned to `topic` for later packets.
    pub topic_alias: Option<NonZeroU16>,
    /// Subscription identifiers, each from 1 to 268,435,455.
    pub subscription_identifiers: &'a [u32],
    /// Properties that are forwarded unaltered, in the format of [`Publish::forwarded`].
    pub forwarded: &'a [u8],
}

impl<'a> From<&'a Publish> for PublishParts<'a> {
    fn from(publish: &'a Publish) -> Self {
        Self {
            topic: publish.topic.as_ref().map_or("", |topic| topic.as_str()),
            payload: &publish.payload,
            qos: publish.qos,
            retain: publish.retain,
            dup: publish.dup,
            packet_id: publish.packet_id,
            message_expiry_interval: publish.message_expiry_interval,
            topic_alias: publish.topic_alias,
            subscription_identifiers: &publish.subscription_identifiers,
            forwarded: &publish.forwarded,
        }
    }
}

impl PublishParts<'_> {
    /// Returns the number of bytes that [`PublishParts::encode`] appends. Compare it with the receiver's Maximum Packet
    /// Size.
    #[must_use]
    pub fn encoded_len(&self, version: Version) -> usize {
        let lengths = self.lengths(version);
        lengths.fixed_header() + lengths.remaining
    }

    /// Appends the packet to `out`.
    #[inline(always)] // Without inlining, encoding takes a quarter longer.
    pub fn encode(&self, version: Version, out: &mut BytesMut) {
        // Each branch passes a constant version, so that the compiler removes the later checks of the version.
        if version < Version::V5 { self.put(Version::V4, out) } else { self.put(Version::V5, out) }
    }

    #[inline(always)] // Inlined for speed, like `encode`.
    fn put(&self, version: Version, out: &mut BytesMut) {
        let lengths = self.lengths(version);
        out.reserve(lengths.fixed_header() + lengths.remaining);
        self.put_head(lengths, out);
        out.put_slice(self.payload);
    }

    /// Appends everything except the payload to `out`. The caller sends the payload separately, without copying it to
    /// `out`.
    #[inline]
    pub fn encode_head(&self, version: Version, out: &mut BytesMut) {
        let lengths = self.lengths(version);
        out.reserve(lengths.fixed_header() + lengths.remaining - self.payload.len());
        self.put_head(lengths, out);
    }

    /// Checks that the packet is within the limits of the protocol.
    pub(crate) fn check(&self, version: Version) -> Result<(), EncodeError> {
        let packet = PacketType::Publish;
        if self.topic.len() > usize::from(u16::MAX) {
            return Err(EncodeError::FieldTooLong { packet, length: self.topic.len() });
        }
        let largest = self.subscription_identifiers.iter().copied().max().unwrap_or(0) as usize;
        match self.lengths(version).remaining.max(largest) {
            value if value > varint::MAX as usize => Err(EncodeError::TooLarge { packet, value }),
            _ => Ok(()),
        }
    }

    #[inline(always)] // Inlined for speed, like `encode`.
    fn lengths(&self, version: Version) -> Lengths {
        let packet_id = if self.qos > QoS::AtMostOnce { 2 } else { 0 };
        let remaining = 2 + self.topic.len() + packet_id + self.payload.len();
        if version < Version::V5 {
            return Lengths { remaining, properties: None };
        }
        let bare = self.message_expiry_interval.is_none() && self.topic_alias.is_none();
        let properties = if bare && self.subscription_identifiers.is_empty() { 0 } else { self.own_properties_len() }
            + self.forwarded.len();
        Lengths { remaining: remaining + varint::len(properties) + properties, properties: Some(properties) }
    }

    /// Returns the length in bytes of the properties that are not forwarded: expiry, alias and subscription
    /// identifiers.
    #[inline(never)]
    fn own_properties_len(&self) -> usize {
        let expiry = if self.message_expiry_interval.is_some() { 5 } else { 0 };
        let alias = if self.topic_alias.is_some() { 3 } else { 0 };
        let identifiers: usize = self.subscription_identifiers.iter().map(|id| 1 + varint::len(*id as usize)).sum();
        expiry + alias + identifiers
    }

    #[inline(always)] // Inlined for speed, like `encode`.
    #[allow(clippy::cast_possible_truncation, reason = "a topic has at most 65,535 bytes")]
    fn put_head(&self, lengths: Lengths, out: &mut BytesMut) {
        let with_id = self.qos > QoS::AtMostOnce;
        let first = 0x30 | u8::from(self.dup && with_id) << 3 | (self.qos as u8) << 1 | u8::from(self.retain);
        let [high, low] = (self.topic.len() as u16).to_be_bytes();
        // A copy of a fixed length needs no function call. Packets with a Remaining Length of one or two bytes, which
        // are the usual ones, therefore have branches of their own.
        match lengths.remaining {
            remaining @ ..0x80 => out.extend_from_slice(&[first, remaining as u8, high, low]),
            remaining @ ..0x4000 => {
                out.extend_from_slice(&[first, remaining as u8 | 0x80, (remaining >> 7) as u8, high, low]);
            }
            remaining => {
                let (length, n) = varint::bytes(remaining);
                out.put_u8(first);
                out.put_slice(&length[..n]);
                out.put_slice(&[high, low]);
            }
        }
        out.extend_from_slice(self.topic.as_bytes());
        let id = self.packet_id.map_or(0, PacketId::get).to_be_bytes();
        match lengths.properties {
            Some(0) if with_id => out.extend_from_slice(&[id[0], id[1], 0]),
            Some(0) => out.put_u8(0),
            properties => {
                if with_id {
                    out.extend_from_slice(&id);
                }
                if let Some(length) = properties {
                    self.put_properties(length, out);
                }
            }
        }
    }

    #[inline(never)]
    fn put_properties(&self, length: usize, out: &mut BytesMut) {
        let put_varint = |out: &mut BytesMut, value| match value {
            0..0x80 => out.put_u8(value as u8),
            _ => {
                let (bytes, n) = varint::bytes(value);
                out.put_slice(&bytes[..n]);
            }
        };
        put_varint(out, length);
        if let Some(secs) = self.message_expiry_interval {
            out.put_u8(id::MESSAGE_EXPIRY_INTERVAL);
            out.put_u32(secs);
        }
        if let Some(alias) = self.topic_alias {
            out.put_u8(id::TOPIC_ALIAS);
            out.put_u16(alias.get());
        }
        for &identifier in self.subscription_identifiers {
            out.put_u8(id::SUBSCRIPTION_IDENTIFIER);
            put_varint(out, identifier as usize);
        }
        out.put_slice(self.forwarded);
    }
}

#[derive(Clone, Copy)]
struct Lengths {
    remaining: usize,
    /// Length of the properties in bytes; `None` before 5.0.
    properties: Option<usize>,
}

impl Lengths {
    fn fixed_header(self) -> usize {
        1 + varint::len(self.remaining)
    }
}
