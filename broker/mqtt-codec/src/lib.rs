//! Decodes and encodes the packets of MQTT 3.1, 3.1.1 and 5.0, strictly and without copies of payloads.
//! One packet model, [`Packet`], serves all versions. It follows 5.0; fields that 3.1 and 3.1.1 lack are left out when
//! a packet is encoded for them. The crate has no I/O, no clock and no session state: `mqtt-session` decides how to
//! react to a packet.
//!
//! [`Decoder`] takes packets out of a read buffer, and [`encode`] writes any packet. [`PublishParts`] writes a
//! PUBLISH from borrowed fields.
//!
//! The decoder refuses every fault that it can find in one packet alone, with the reason code of 5.0. It leaves checks
//! that need the state of the session to `mqtt-session`: limits, topic aliases, the pairing of requests and
//! acknowledgements, and the syntax of topic filters.

mod decode;
mod decoder;
mod encode;
mod error;
mod forwarded;
mod packet;
mod packet_type;
mod property;
mod publish_parts;
mod reader;
mod reason_code;
mod varint;
mod version;

pub use decode::MAX_FILTERS;
pub use decoder::{Decoder, Role};
pub use encode::{encode, encoded_len};
pub use error::{DecodeError, EncodeError, Flaw};
pub use forwarded::{
    ForwardedBuilder, ForwardedProperties, ForwardedProperty, has_acceptable_properties, has_discouraged_text,
};
pub use packet::*;
pub use packet_type::PacketType;
pub use property::{MAX_PROPERTIES, MAX_PROPERTY_BYTES, UserProperty};
pub use publish_parts::{MAX_PACKET_SIZE, PublishParts};
pub use reader::has_discouraged_characters;
pub use reason_code::{InvalidReasonCode, ReasonCode};
pub use version::Version;
