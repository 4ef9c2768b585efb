//! Keys and values under which subscription routes are stored.

use crate::api::{Receiver, Route};
use base_types::wire::{Reader, WireError};
use base_types::{ClientId, Incarnation, NodeId, NodeRun, SubscriptionFilter, SubscriptionOptions, TenantId};
use bytes::{BufMut, Bytes};
use bytestring::ByteString;
use std::ops::Range;

/// First byte of every stored key, which tells the kind of the entry. The numbers are on disk: never change or reuse
/// one.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
pub(crate) enum KeyKind {
    Route = 1,
    Claim = 2,
    Tombstone = 3,
    Removal = 4,
    Revisions = 5,
}

impl KeyKind {
    /// Returns the range of all keys of this kind.
    pub(crate) fn keys(self) -> Range<[u8; 1]> {
        [self as u8]..[self as u8 + 1]
    }
}

const NODE: u8 = 0;
const INBOX: u8 = 1;
const STREAM: u8 = 2;
/// Value format of a route to a node: the value is only this byte, because the key has all fields. Older versions used
/// the format for routes to persistent sessions too, with the number of the session (8 bytes) and the subscription
/// options.
const PLAIN: u8 = 1;
/// Value format of a route to a persistent session. Its fields are the number of the session (8 bytes), the number of
/// the connection that set the route (8 bytes), and the subscription options.
const OWNED: u8 = 2;
/// Value format of a route to a stream: a [`StreamRoute`](stream_api::StreamRoute), extended by its `room`.
const TO_STREAM: u8 = 3;

/// Appends the key of a route, which identifies it.
///
/// Layout: kind (1 byte), tenant id after its length (1 byte), filter as [`SubscriptionFilter::encode_to`] writes it,
/// and receiver. The receiver is a process of a node (the byte 0, then node id and number of the process, 8 bytes each,
/// big-endian), a persistent session (the byte 1, then the client id) or a stream (the byte 2, then its name). All keys
/// of a tenant are adjacent, and among them all keys of a filter.
pub(crate) fn encode_key(route: &Route, out: &mut impl BufMut) {
    let tenant = route.tenant.as_str().as_bytes();
    out.put_u8(KeyKind::Route as u8);
    out.put_u8(tenant.len() as u8); // fits, because TenantId::LENGTH_MAX is 255
    out.put_slice(tenant);
    route.filter.encode_to(out);
    match &route.receiver {
        Receiver::Node(run) => {
            out.put_u8(NODE);
            out.put_u64(run.node.0);
            out.put_u64(run.incarnation.0);
        }
        Receiver::Inbox { client, .. } => {
            out.put_u8(INBOX);
            out.put_slice(client.as_str().as_bytes());
        }
        Receiver::Stream(stream) => {
            out.put_u8(STREAM);
            out.put_slice(stream.name.as_bytes());
        }
    }
}

/// Appends the value of a route: one byte of format version, then the fields of that format.
pub(crate) fn encode_value(route: &Route, out: &mut impl BufMut) {
    match &route.receiver {
        Receiver::Node(_) => out.put_u8(PLAIN),
        Receiver::Inbox { incarnation, attach, options, .. } => {
            out.put_u8(OWNED);
            out.put_u64(*incarnation);
            out.put_u64(*attach);
            options.encode_to(out);
        }
        Receiver::Stream(stream) => out.put_slice(&stream_api::encode_with(stream, &stream.room, vec![TO_STREAM])),
    }
}

/// Returns whether the value of a route names the connection that set it. Older formats don't.
pub(crate) fn is_owned(value: &[u8]) -> bool {
    value.first() == Some(&OWNED)
}

/// Decodes a route; its texts are slices of `key`. If the value doesn't name the connection that set the route,
/// `attach` is 0, which is less than that of any connection.
pub(crate) fn decode(key: Bytes, value: Bytes) -> Result<Route, WireError> {
    let (mut key, mut value) = (Reader::new(key), Reader::new(value));
    match key.u8()? {
        kind if kind == KeyKind::Route as u8 => {}
        kind => return Err(WireError::Invalid { what: "the kind of a route key", value: u64::from(kind) }),
    }
    let owned = match value.u8()? {
        PLAIN | TO_STREAM => false,
        OWNED => true,
        other => return Err(WireError::UnknownFormat(other)),
    };
    let tenant_len = usize::from(key.u8()?);
    let tenant = text(key.bytes(tenant_len)?, "tenant id", TenantId::new)?;
    let filter = SubscriptionFilter::decode(&mut key)?;
    let receiver = match key.u8()? {
        NODE => {
            let run = NodeRun { node: NodeId(key.u64()?), incarnation: Incarnation(key.u64()?) };
            key.finish()?;
            Receiver::Node(run)
        }
        INBOX => Receiver::Inbox {
            client: text(key.rest(), "client id", ClientId::new)?,
            incarnation: value.u64()?,
            attach: if owned { value.u64()? } else { 0 },
            options: SubscriptionOptions::decode(&mut value)?,
        },
        STREAM => {
            let (stream, room) = stream_api::decode_with(&value.rest())?;
            let receiver = Receiver::Stream(Box::new(stream_api::StreamRoute { room, ..stream }));
            return Ok(Route { tenant, filter, receiver });
        }
        other => return Err(WireError::Invalid { what: "the kind of a route's receiver", value: u64::from(other) }),
    };
    value.finish()?;
    Ok(Route { tenant, filter, receiver })
}

fn text<T, E>(bytes: Bytes, what: &'static str, new: impl FnOnce(ByteString) -> Result<T, E>) -> Result<T, WireError> {
    ByteString::try_from(bytes).ok().and_then(|text| new(text).ok()).ok_or(WireError::Text(what))
}

#[cfg(test)]
#[path = "schema_test.rs"]
mod schema_test;
