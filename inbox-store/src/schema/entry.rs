//! Entry of the message queue of a persistent session.
//!
//! Key: kind (1 byte), session number and number of the message (8 bytes each). Value: one byte with format version and
//! flags, size of the message, expiry time, any subscription identifiers, [`Groups`] if they are recorded, and then
//! either the message itself or the [`BodyId`] of a shared one.
//!
//! A message for a single receiver is stored in the entry itself, which takes one key instead of three. If there are
//! several receivers, each entry refers to the shared message, and takes about 25 bytes with its key.

use super::body::BodyId;
use super::{KeyKind, numbered, read_numbered};
use base_types::wire::{Reader, WireError, put_varint};
use base_types::{QoS, WallMs};
use bytes::{BufMut, Bytes};
use inbox_api::Groups;

const FORMAT: u8 = 0b0100_0000;
const QOS_BITS: u8 = 0b0000_0011;
const RETAIN: u8 = 0b0000_0100;
const IDENTIFIERS: u8 = 0b0000_1000;
const EXPIRES: u8 = 0b0001_0000;
const INLINE: u8 = 0b0010_0000;
/// Release 0.3.0 reads this bit as part of the format version.
const GROUPS: u8 = 0b1000_0000;

/// Fields of a queue entry, without its message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EntryHead {
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
    pub(crate) subscription_identifiers: Vec<u32>,
    pub(crate) groups: Groups,
    /// Bytes of the message, counted as by [`base_types::Message::cost`].
    pub(crate) cost: u64,
    pub(crate) expires_at: Option<WallMs>,
}

/// Message of a queue entry, either in the entry itself or shared with other entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum EntryBody {
    Inline(Bytes),
    Shared(BodyId),
}

impl EntryBody {
    /// Returns the id of the message if other entries share it.
    pub(crate) fn shared(&self) -> Option<BodyId> {
        match self {
            Self::Inline(_) => None,
            Self::Shared(id) => Some(*id),
        }
    }
}

pub(crate) fn key(incarnation: u64, seq: u64) -> [u8; 17] {
    numbered(KeyKind::Entry, incarnation, seq)
}

pub(crate) fn decode_key(key: &[u8]) -> Option<(u64, u64)> {
    read_numbered(KeyKind::Entry, key)
}

pub(crate) fn encode(head: &EntryHead, body: &EntryBody, out: &mut Vec<u8>) {
    let mut flags = FORMAT | u8::from(head.qos);
    for (flag, set) in [
        (RETAIN, head.retain),
        (IDENTIFIERS, !head.subscription_identifiers.is_empty()),
        (GROUPS, head.groups.is_recorded()),
        (EXPIRES, head.expires_at.is_some()),
        (INLINE, matches!(body, EntryBody::Inline(_))),
    ] {
        flags |= if set { flag } else { 0 };
    }
    out.put_u8(flags);
    put_varint(out, head.cost);
    if let Some(at) = head.expires_at {
        put_varint(out, at.0);
    }
    if !head.subscription_identifiers.is_empty() {
        put_varint(out, head.subscription_identifiers.len() as u64);
        for &identifier in &head.subscription_identifiers {
            put_varint(out, u64::from(identifier));
        }
    }
    head.groups.encode_to(out);
    match body {
        EntryBody::Inline(message) => out.put_slice(message),
        EntryBody::Shared(id) => {
            put_varint(out, id.incarnation);
            put_varint(out, id.seq);
        }
    }
}

/// Decodes a queue entry. If the entry contains its message, the message is a slice of `value`.
pub(crate) fn decode(value: Bytes) -> Result<(EntryHead, EntryBody), WireError> {
    let mut r = Reader::new(value);
    let flags = r.u8()?;
    if flags & FORMAT == 0 {
        return Err(WireError::UnknownFormat(flags));
    }
    let cost = r.varint()?;
    let expires_at = if flags & EXPIRES == 0 { None } else { Some(WallMs(r.varint()?)) };
    let mut subscription_identifiers = Vec::new();
    if flags & IDENTIFIERS != 0 {
        for _ in 0..r.varint()? {
            subscription_identifiers.push(r.varint()? as u32);
        }
    }
    let groups = Groups::decode(&mut r, flags & GROUPS != 0)?;
    let qos = QoS::try_from(flags & QOS_BITS)?;
    let body = if flags & INLINE == 0 {
        let id = BodyId { incarnation: r.varint()?, seq: r.varint()? };
        r.finish()?;
        EntryBody::Shared(id)
    } else {
        EntryBody::Inline(r.rest())
    };
    Ok((EntryHead { qos, retain: flags & RETAIN != 0, subscription_identifiers, groups, cost, expires_at }, body))
}

/// Decodes only the size (`cost`) of a queue entry and the reference to its shared message, without copying a message
/// that the entry contains.
pub(crate) fn decode_account(value: &[u8]) -> Result<(u64, Option<BodyId>), WireError> {
    // The cost is within the first eleven bytes.
    let inline = value.first().is_some_and(|flags| flags & INLINE != 0);
    let mut r = Reader::new(Bytes::copy_from_slice(value.get(..11).filter(|_| inline).unwrap_or(value)));
    if inline {
        return match r.u8()? {
            flags if flags & FORMAT != 0 => Ok((r.varint()?, None)),
            other => Err(WireError::UnknownFormat(other)),
        };
    }
    match decode(r.rest())? {
        (head, EntryBody::Shared(id)) => Ok((head.cost, Some(id))),
        (head, EntryBody::Inline(_)) => Ok((head.cost, None)),
    }
}

/// Decodes only the expiry time of a queue entry.
pub(crate) fn decode_expiry(value: &[u8]) -> Result<Option<WallMs>, WireError> {
    if value.first().is_some_and(|flags| flags & EXPIRES == 0) {
        return Ok(None);
    }
    // The flags, the cost and the time take at most 21 bytes.
    let mut r = Reader::new(Bytes::copy_from_slice(value.get(..21).unwrap_or(value)));
    r.u8()?;
    r.varint()?;
    Ok(Some(WallMs(r.varint()?)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn head() -> impl Strategy<Value = EntryHead> {
        (0u8..3, any::<bool>(), prop::collection::vec(any::<u32>(), 0..4), any::<u64>(), prop::option::of(any::<u64>()))
            .prop_map(|(qos, retain, subscription_identifiers, cost, expires_at)| EntryHead {
                qos: QoS::try_from(qos).unwrap(),
                retain,
                subscription_identifiers,
                groups: if cost % 4 == 3 { Groups::NONE } else { crate::testing::groups((cost % 4) as usize) },
                cost,
                expires_at: expires_at.map(WallMs),
            })
    }

    fn body() -> impl Strategy<Value = EntryBody> {
        prop_oneof![
            prop::collection::vec(any::<u8>(), 0..100).prop_map(|b| EntryBody::Inline(b.into())),
            any::<(u64, u64)>().prop_map(|(incarnation, seq)| EntryBody::Shared(BodyId { incarnation, seq })),
        ]
    }

    proptest! {
        #[test]
        fn values_round_trip(head in head(), body in body()) {
            let mut out = Vec::new();
            encode(&head, &body, &mut out);
            let shared = match &body { EntryBody::Shared(id) => Some(*id), EntryBody::Inline(_) => None };
            prop_assert_eq!(decode_account(&out), Ok((head.cost, shared)));
            prop_assert_eq!(decode_expiry(&out), Ok(head.expires_at));
            prop_assert_eq!(decode(out.into()), Ok((head, body)));
        }

        #[test]
        fn any_bytes_are_read_or_refused(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = decode_account(&bytes);
            let _ = decode(bytes.into());
        }
    }

    #[test]
    fn a_reference_costs_less_than_64_bytes_with_its_key() {
        let head = EntryHead {
            qos: QoS::AtLeastOnce,
            retain: false,
            subscription_identifiers: vec![268_435_455],
            cost: 1 << 20,
            expires_at: Some(WallMs(1 << 42)),
            groups: Groups::NONE,
        };
        let mut out = Vec::new();
        encode(&head, &EntryBody::Shared(BodyId { incarnation: 1 << 40, seq: 1 << 40 }), &mut out);
        assert!(key(1, 1).len() + out.len() <= 64, "{}", out.len());
    }
}
