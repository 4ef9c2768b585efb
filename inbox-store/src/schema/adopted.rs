//! Record of what was imported from another cluster that was joined to this one, so that a repeated import changes
//! nothing.
//!
//! Key: kind (1 byte), lineage of the other cluster's Raft group (8 bytes), number that the session had
//! there (8 bytes), and number of the connection whose will was imported (8 bytes; 0 in the record of a session).
//! Value: format version (1 byte), then the fields of [`Adopted`], with numbers as varints and the
//! flags in one byte. The end of the queue follows the flags, if it is known.
//!
//! Archives of the same range can have different messages under the same number, so further records have the
//! [`fingerprint`] of each message that came from an archive. Key: that of the session's record, and the number of the
//! message divided by [`BLOCK`] (8 bytes). Value: the fingerprints (8 bytes each).
//!
//! Messages behind the [end of a queue](Adopted::end) have fingerprints too, under the key of [`ANY_RESTORE`] with the
//! target in place of the connection.
//!
//! The records are never deleted; they take a few bytes for each session and archived message.

use super::KeyKind;
use base_types::wire::{Reader, WireError, put_varint};
use bytes::{BufMut, Bytes};

const FORMAT: u8 = 1;
const WHOLE: u8 = 1;
/// Needs log format 5.
const AWAITS_WILL: u8 = 2;
/// Needs log format 5.
const HAS_DIVERGED: u8 = 4;
/// Needs log format 5.
const HAS_END: u8 = 8;

/// Number of consecutive message numbers whose fingerprints share a record.
pub(crate) const BLOCK: u64 = 256;

/// lineage of the record that covers all restores of a session from backups.
pub(crate) const ANY_RESTORE: u64 = 0;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Adopted {
    /// Number of the session in this cluster to which the imported data was added; 0 if there is none.
    pub(crate) target: u64,
    /// Number of the next queued message to import. The fingerprints decide instead for archived messages.
    pub(crate) next_seq: u64,
    /// Whether the import created the session in this cluster, so that imported messages keep their numbers.
    pub(crate) whole: bool,
    /// Whether the import has postponed the will of the session, and has not come back to it yet.
    pub(crate) awaits_will: bool,
    /// Whether an archived message could not keep its number. Later ones don't either, or they would overtake it.
    pub(crate) has_diverged: bool,
    /// Number behind the queue in a backup. Messages from there on were added by the backup, so a later backup has
    /// other messages under their numbers.
    pub(crate) end: Option<u64>,
}

pub(crate) fn key(lineage: u64, incarnation: u64, attach: u64) -> [u8; 25] {
    let mut key = [KeyKind::Adopted as u8; 25];
    key[1..9].copy_from_slice(&lineage.to_be_bytes());
    key[9..17].copy_from_slice(&incarnation.to_be_bytes());
    key[17..].copy_from_slice(&attach.to_be_bytes());
    key
}

/// Returns the key of the fingerprints that include the one of message `seq`. `session` is the [`key`] of its session.
pub(crate) fn fingerprints_key(session: &[u8], seq: u64) -> Vec<u8> {
    [session, &(seq / BLOCK).to_be_bytes()[..]].concat()
}

/// Returns a hash (FNV-1a) of a queued message and its number. The hash is stored, so it must never change.
pub(crate) fn fingerprint(seq: u64, message: &[u8]) -> [u8; 8] {
    let add = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    seq.to_be_bytes().iter().chain(message).fold(0xcbf2_9ce4_8422_2325_u64, add).to_be_bytes()
}

pub(crate) fn encode(adopted: &Adopted) -> Vec<u8> {
    let mut out = Vec::with_capacity(16);
    out.put_u8(FORMAT);
    put_varint(&mut out, adopted.target);
    put_varint(&mut out, adopted.next_seq);
    out.put_u8(
        (u8::from(adopted.whole) * WHOLE)
            | (u8::from(adopted.awaits_will) * AWAITS_WILL)
            | (u8::from(adopted.has_diverged) * HAS_DIVERGED)
            | (u8::from(adopted.end.is_some()) * HAS_END),
    );
    if let Some(end) = adopted.end {
        put_varint(&mut out, end);
    }
    out
}

pub(crate) fn decode(value: Bytes) -> Result<Adopted, WireError> {
    let mut r = Reader::new(value);
    match r.u8()? {
        FORMAT => {}
        other => return Err(WireError::UnknownFormat(other)),
    }
    let (target, next_seq, flags) = (r.varint()?, r.varint()?, r.u8()?);
    let end = (flags & HAS_END != 0).then(|| r.varint()).transpose()?;
    r.finish()?;
    Ok(Adopted {
        target,
        next_seq,
        whole: flags & WHOLE != 0,
        awaits_will: flags & AWAITS_WILL != 0,
        has_diverged: flags & HAS_DIVERGED != 0,
        end,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn values_round_trip((target, next_seq, whole, awaits_will, has_diverged) in any::<(u64, u64, bool, bool, bool)>(), end: Option<u64>) {
            let adopted = Adopted { target, next_seq, whole, awaits_will, has_diverged, end };
            prop_assert_eq!(decode(encode(&adopted).into()), Ok(adopted));
        }
    }
}
