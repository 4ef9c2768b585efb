//! Splits the read buffer of a connection into packets.

use crate::reader::Frame;
use crate::varint::{self, Varint};
use crate::{DecodeError, Flaw, Packet, PacketType, Version, decode};
use bytes::{Buf, Bytes, BytesMut};

/// Side of the connection that decodes the packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// Decodes packets that clients send.
    Server,
    /// Decodes packets that servers send.
    Client,
}

/// Decoder that takes the packets of one connection out of its read buffer.
///
/// A PUBLISH shares the memory of the buffer. Every other packet is copied. Otherwise a short field that a session
/// keeps would hold the whole read buffer in memory.
///
/// The decoder does not trust length fields, and reserves no memory for bytes that have not arrived. The caller grows
/// the buffer as bytes arrive. A packet that claims more than the maximum size is refused as soon as its fixed header
/// is complete.
#[derive(Clone, Debug)]
pub struct Decoder {
    role: Role,
    max_packet_size: u32,
    version: Option<Version>,
}

impl Decoder {
    /// Creates a decoder that refuses packets of more than `max_packet_size` bytes. This size includes the fixed header
    /// (5.0 §3.1.2.11.4).
    #[must_use]
    pub fn new(role: Role, max_packet_size: u32) -> Self {
        Self { role, max_packet_size, version: None }
    }

    /// Returns the protocol version of the connection, or `None` while it is unknown. A server learns it from CONNECT,
    /// even if a field after the protocol level is invalid, so that it can refuse the client in the right version.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        self.version
    }

    /// Sets the protocol version. A client must call this before it decodes the first packet. A server that calls it
    /// accepts no CONNECT afterwards.
    pub fn set_version(&mut self, version: Version) {
        self.version = Some(version);
    }

    /// Sets the maximum packet size in bytes, for packets whose fixed header has not been decoded yet.
    pub fn set_max_packet_size(&mut self, bytes: u32) {
        self.max_packet_size = bytes;
    }

    /// Takes the next packet from the front of `buf`. Returns `None` while the packet is incomplete. After an error the
    /// connection must be closed, because the rest of `buf` may begin within a packet.
    ///
    /// # Errors
    /// Fails when the bytes are not a valid packet, or when the peer may not send this packet now.
    pub fn decode(&mut self, buf: &mut BytesMut) -> Result<Option<Packet>, DecodeError> {
        let Some(&first) = buf.first() else { return Ok(None) };
        if let (0x30..0x40, Some(version)) = (first, self.version) {
            // PUBLISH needs no check of its first byte here: both ends may send it at any time, and its decoder checks
            // the flags.
            return match self.frame(PacketType::Publish, buf)? {
                Some((header, size)) => decode::publish(first, header, size, buf, version, self.role),
                None => Ok(None),
            };
        }
        let packet = PacketType::of(first).ok_or(DecodeError::ForbiddenPacketType)?;
        // MQTT 3.1 leaves the flags of CONNECT unused (3.1 §3.1), and some clients set them. A bad length is
        // reported whether or not the protocol name has arrived.
        let ignores_flags =
            packet == PacketType::Connect && (may_be_connect_of_3_1(buf) || self.frame(packet, buf).is_err());
        let flags = if ignores_flags { 0 } else { first & 0x0f };
        self.check_first_byte(packet, flags).map_err(|error| other_protocol(buf).unwrap_or(error))?;
        let Some((header, size)) = self.frame(packet, buf)? else { return Ok(None) };
        use PacketType::{PubAck, PubComp, PubRec, PubRel};
        // Each branch returns its packet directly, because moving the large `Packet` would take time.
        match (packet, self.version) {
            (PubAck | PubRec | PubRel | PubComp, Some(version)) if version < Version::V5 || size - header < 4 => {
                decode::short_ack(packet, header, size, buf, version, self.role)
            }
            (_, version) => {
                let frame = Frame(Bytes::copy_from_slice(&buf[header..size]));
                buf.advance(size);
                match version {
                    Some(version) => decode::framed(packet, &frame, version, self.role),
                    None => decode::connect(&frame, &mut self.version),
                }
            }
        }
    }

    /// Like [`Self::decode`], but a PUBLISH may have properties of any number and size, any response topic and any
    /// payload format. Brokers forward these unchecked, and redeliver the message to a client that disconnects.
    ///
    /// # Errors
    /// Fails for the other reasons of [`Self::decode`].
    pub fn decode_leniently(&mut self, buf: &mut BytesMut) -> Result<Option<Packet>, DecodeError> {
        let (Some(first @ 0x30..0x40), Some(Version::V5)) = (buf.first().copied(), self.version) else {
            return self.decode(buf);
        };
        let Some((header, size)) = self.frame(PacketType::Publish, buf)? else { return Ok(None) };
        decode::with_properties(first, header, size, buf, self.role, true)
    }

    /// Returns the length of the fixed header and of the whole packet at the front of `buf`, in bytes. Returns `None`
    /// while the packet is incomplete.
    #[inline(always)] // A call would return the result in memory, not in registers.
    fn frame(&self, packet: PacketType, buf: &[u8]) -> Result<Option<(usize, usize)>, DecodeError> {
        let (remaining, header) = match varint::read(&buf[1..]) {
            Varint::Value(value, length) => (value, 1 + length),
            Varint::Incomplete => return Ok(None),
            Varint::Invalid => {
                return Err(DecodeError::Invalid {
                    packet,
                    field: "remaining length",
                    flaw: Flaw::VariableByteInteger,
                });
            }
        };
        let size = remaining + header as u32;
        if size > self.max_packet_size {
            return Err(DecodeError::PacketTooLarge { packet, size, max: self.max_packet_size });
        }
        let size = size as usize;
        Ok((buf.len() >= size).then_some((header, size)))
    }

    /// Checks the first byte of a packet: whether this peer may send the packet type now, and whether the flags are
    /// valid [MQTT-2.1.3-1].
    #[inline]
    fn check_first_byte(&self, packet: PacketType, flags: u8) -> Result<(), DecodeError> {
        use PacketType::*;
        let expected = match (self.role, self.version) {
            (Role::Server, None) => packet == Connect,
            (Role::Client, None) => false,
            (role, Some(version)) => match packet {
                Publish | PubAck | PubRec | PubRel | PubComp => true,
                Auth => version == Version::V5,
                Disconnect => role == Role::Server || version == Version::V5,
                Subscribe | Unsubscribe | PingReq => role == Role::Server,
                ConnAck | SubAck | UnsubAck | PingResp => role == Role::Client,
                Connect => false,
            },
        };
        if !expected {
            return Err(DecodeError::Invalid { packet, field: "the packet", flaw: Flaw::Unexpected });
        }
        let good = match packet {
            Publish => true,
            // MQTT 3.1 uses the flags of PUBLISH here: QoS 1, and DUP for a repeated packet (3.1 §3.6, §3.8, §3.10).
            PubRel | Subscribe | Unsubscribe if self.version == Some(Version::V3) => flags & !0b1000 == 0b0010,
            PubRel | Subscribe | Unsubscribe => flags == 0b0010,
            _ => flags == 0,
        };
        if good {
            Ok(())
        } else {
            Err(DecodeError::Invalid { packet, field: "the fixed header", flaw: Flaw::ReservedBits(flags) })
        }
    }
}

/// Returns whether a CONNECT has the protocol name of MQTT 3.1, as far as it has arrived.
fn may_be_connect_of_3_1(begin: &[u8]) -> bool {
    const NAME: &[u8] = b"\0\x06MQIsdp";
    match varint::read(&begin[1..]) {
        Varint::Value(remaining, length) => {
            remaining as usize > NAME.len() && begin[1 + length..].iter().zip(NAME).all(|(a, b)| a == b)
        }
        Varint::Incomplete => true,
        Varint::Invalid => false,
    }
}

/// Returns the error for a peer that speaks another protocol, because the client has connected to the wrong port.
#[cold]
fn other_protocol(begin: &[u8]) -> Option<DecodeError> {
    const HTTP: [&[u8]; 6] = [b"GET ", b"HEAD ", b"POST ", b"PUT ", b"OPTIONS ", b"HTTP/"];
    match begin {
        // An alert or a handshake of TLS (RFC 8446 §5.1).
        [0x15 | 0x16, 3, ..] => Some(DecodeError::Tls),
        _ if HTTP.iter().any(|start| begin.starts_with(start)) => Some(DecodeError::Http),
        _ => None,
    }
}
