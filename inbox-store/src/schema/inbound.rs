//! QoS 2 messages from the client whose packet ids it has not released by PUBREL yet.
//!
//! Key: kind (1 byte), session number (8 bytes) and packet id (2 bytes). Value: hash of the message (4 bytes), the byte
//! 3 and the time at which the message came first. If the message has receivers in several ranges, the byte 2 and the
//! number of the message follow, and then the sessions that shared subscriptions have chosen for it. Otherwise its
//! [`Progress`] follows, unless the message is queued for all receivers. The value is empty if the hash is unknown,
//! because a node of an older release received the message.

use super::assigned::{put_receivers, read_receivers};
use super::{KeyKind, incarnation_of};
use base_types::wire::{Reader, WireError, put_varint};
use base_types::{PacketId, WallMs};
use bytes::{BufMut, Bytes};
use inbox_api::InboxReceiver;

/// QoS 2 message from the client whose packet id is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Inbound {
    /// Hash of the message, see [`crate::command::content_tag`]. A message with the same packet id and another hash is
    /// a new one.
    pub(crate) content: Option<u32>,
    /// Time at which the message came first, by the clock of the leader. `None` if the hash is unknown.
    pub(crate) since: Option<WallMs>,
    /// Progress if some receivers are still missing. `None` if the message is queued for all of them.
    pub(crate) progress: Option<Progress>,
    /// Number by which the ranges of the receivers recognize a repetition, if there are several. Only these ranges know
    /// which receivers have the message.
    pub(crate) number: Option<u64>,
}

/// Progress of a message that is queued for very many sessions in several steps, in the order of the session numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Progress {
    /// The message is queued for all receivers up to this session number.
    pub(crate) upto: u64,
    /// Whether any receiver has accepted the message.
    pub(crate) is_accepted: bool,
}

/// Byte before the number of the message. With a [`Progress`], the byte in this place is 0 or 1.
const HAS_NUMBER: u8 = 2;
/// Byte after the hash, before the time at which the message came first.
const HAS_TIME: u8 = 3;

pub(crate) fn put_progress(out: &mut Vec<u8>, progress: &Progress) {
    out.put_u8(u8::from(progress.is_accepted));
    put_varint(out, progress.upto);
}

pub(crate) fn read_progress(r: &mut Reader) -> Result<Progress, WireError> {
    Ok(Progress { is_accepted: r.u8()? != 0, upto: r.varint()? })
}

pub(crate) fn key(incarnation: u64, id: PacketId) -> [u8; 11] {
    let mut key = [KeyKind::Inbound as u8; 11];
    key[1..9].copy_from_slice(&incarnation.to_be_bytes());
    key[9..].copy_from_slice(&id.get().to_be_bytes());
    key
}

pub(crate) fn decode_key(key: &[u8]) -> Option<(u64, PacketId)> {
    let id = u16::from_be_bytes(key.get(9..11)?.try_into().ok()?);
    Some((incarnation_of(key)?, PacketId::new(id)?))
}

pub(crate) fn encode(inbound: &Inbound) -> Vec<u8> {
    let Some(content) = inbound.content else { return Vec::new() };
    let mut out = Vec::with_capacity(24);
    out.put_u32(content);
    if let Some(since) = inbound.since {
        out.put_u8(HAS_TIME);
        put_varint(&mut out, since.0);
    }
    match (inbound.number, &inbound.progress) {
        (Some(number), _) => {
            out.put_u8(HAS_NUMBER);
            put_varint(&mut out, number);
        }
        (None, Some(progress)) => put_progress(&mut out, progress),
        (None, None) => {}
    }
    out
}

/// Encodes a message with a number, and the sessions that shared subscriptions have chosen for it.
pub(crate) fn encode_with_members(inbound: &Inbound, members: &[InboxReceiver]) -> Vec<u8> {
    let mut out = encode(inbound);
    put_receivers(&mut out, members);
    out
}

pub(crate) fn decode(value: &[u8]) -> Result<Inbound, WireError> {
    decode_with_members(value).map(|(inbound, _)| inbound)
}

pub(crate) fn decode_with_members(value: &[u8]) -> Result<(Inbound, Vec<InboxReceiver>), WireError> {
    let mut members = Vec::new();
    let mut inbound = Inbound { content: None, since: None, progress: None, number: None };
    let Some((content, rest)) = value.split_first_chunk() else { return Ok((inbound, members)) };
    inbound.content = Some(u32::from_be_bytes(*content));
    let mut rest = Bytes::copy_from_slice(rest);
    if rest.first() == Some(&HAS_TIME) {
        let mut r = Reader::new(rest.slice(1..));
        inbound.since = Some(WallMs(r.varint()?));
        rest = r.rest();
    }
    match rest.first() {
        None => {}
        Some(&HAS_NUMBER) => {
            let mut r = Reader::new(rest.slice(1..));
            inbound.number = Some(r.varint()?);
            members = read_receivers(&mut r)?;
        }
        Some(_) => inbound.progress = Some(read_progress(&mut Reader::new(rest))?),
    }
    Ok((inbound, members))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn keys_round_trip_in_order(a in (any::<u64>(), 1u16..), b in (any::<u64>(), 1u16..)) {
            let id = |n| PacketId::new(n).unwrap();
            let (x, y) = (key(a.0, id(a.1)), key(b.0, id(b.1)));
            prop_assert_eq!(decode_key(&x), Some((a.0, id(a.1))));
            prop_assert_eq!(x.cmp(&y), a.cmp(&b));
        }

        #[test]
        fn values_round_trip(
            content: u32,
            since: Option<u64>,
            progress in prop::option::of((any::<u64>(), any::<bool>())),
            number: Option<u64>,
        ) {
            let progress = progress.filter(|_| number.is_none());
            let progress = progress.map(|(upto, is_accepted)| Progress { upto, is_accepted });
            let inbound = Inbound { content: Some(content), since: since.map(WallMs), progress, number };
            prop_assert_eq!(decode(&encode(&inbound)), Ok(inbound));
        }
    }

    #[test]
    fn the_empty_value_of_the_first_releases_means_a_whole_message() {
        let unknown = Inbound { content: None, since: None, progress: None, number: None };
        assert_eq!((decode(&[]), encode(&unknown)), (Ok(unknown), Vec::new()));
    }
}
