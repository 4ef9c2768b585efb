//! Message that comes from a session in another range, and is queued here. It is kept so that a repetition of the same
//! insert changes nothing.
//!
//! Key: kind (1 byte), number of the other session (8 bytes), [`SourceKind`] (1 byte), and number of the message (8
//! bytes). Value: number below which all messages of this source are settled, as a varint, and the [`Progress`] unless
//! the message is queued for all its receivers.

use super::KeyKind;
use super::inbound::{Progress, put_progress, read_progress};
use base_types::wire::{Reader, WireError, put_varint};
use bytes::Bytes;

/// Where a message was before it came to this range. The numbers are on disk and in the persisted log: never change or
/// reuse one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum SourceKind {
    /// The client of the session published the message with QoS 2.
    Published = 0,
    /// The message is a will of the session.
    Will = 1,
    /// The session ended, and the message has the number that it had in the queue. Only for choices from before
    /// [`crate::command::GIVING_FORMAT`].
    Left = 2,
    /// The session gave the message away, while connected or after its end. Needs [`crate::command::GIVING_FORMAT`].
    Given = 3,
}

impl SourceKind {
    pub(crate) fn decode(value: u8) -> Result<Self, WireError> {
        match value {
            0 => Ok(Self::Published),
            1 => Ok(Self::Will),
            2 => Ok(Self::Left),
            3 => Ok(Self::Given),
            other => Err(WireError::Invalid { what: "the source of a message", value: u64::from(other) }),
        }
    }
}

pub(crate) fn key((incarnation, kind): (u64, SourceKind), number: u64) -> [u8; 18] {
    let mut key = [KeyKind::Source as u8; 18];
    key[1..9].copy_from_slice(&incarnation.to_be_bytes());
    key[9] = kind as u8;
    key[10..].copy_from_slice(&number.to_be_bytes());
    key
}

pub(crate) fn decode_key(key: &[u8]) -> Result<((u64, SourceKind), u64), WireError> {
    let mut r = Reader::new(Bytes::copy_from_slice(key));
    r.u8()?;
    let source = (r.u64()?, SourceKind::decode(r.u8()?)?);
    let number = r.u64()?;
    r.finish().map(|()| (source, number))
}

pub(crate) fn encode(settled: u64, progress: Option<Progress>) -> Vec<u8> {
    let mut out = Vec::with_capacity(20);
    put_varint(&mut out, settled);
    progress.iter().for_each(|progress| put_progress(&mut out, progress));
    out
}

pub(crate) fn decode(value: &[u8]) -> Result<(u64, Option<Progress>), WireError> {
    let mut r = Reader::new(Bytes::copy_from_slice(value));
    let settled = r.varint()?;
    let progress = if r.is_empty() { None } else { Some(read_progress(&mut r)?) };
    r.finish().map(|()| (settled, progress))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn keys_and_values_round_trip(
            (incarnation, number, settled) in any::<(u64, u64, u64)>(),
            kind in 0..4u8,
            progress in prop::option::of(any::<(u64, bool)>()),
        ) {
            let source = (incarnation, SourceKind::decode(kind).unwrap());
            prop_assert_eq!(decode_key(&key(source, number)), Ok((source, number)));
            let progress = progress.map(|(upto, is_accepted)| Progress { upto, is_accepted });
            prop_assert_eq!(decode(&encode(settled, progress)), Ok((settled, progress)));
        }
    }
}
