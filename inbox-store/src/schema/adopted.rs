//! Record of what was imported from another cluster that was joined to this one, so that a repeated import changes
//! nothing.
//!
//! Key: kind (1 byte), lineage of the other cluster's Raft group (8 bytes), number that the session had
//! there (8 bytes), and number of the connection whose will was imported (8 bytes; 0 in the record of a session).
//! Value: format version (1 byte), then the fields of [`Adopted`], with numbers as varints and the
//! flags in one byte.
//!
//! The records are never deleted; they take a few bytes for each session.

use super::KeyKind;
use base_types::wire::{Reader, WireError, put_varint};
use bytes::{BufMut, Bytes};

const FORMAT: u8 = 1;
const WHOLE: u8 = 1;
/// Needs log format 5.
const AWAITS_WILL: u8 = 2;

/// lineage of the record that covers all restores of a session from backups.
pub(crate) const ANY_RESTORE: u64 = 0;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Adopted {
    /// Number of the session in this cluster to which the imported data was added; 0 if there is none.
    pub(crate) target: u64,
    /// Number of the next queued message to import. All messages below this number are imported.
    pub(crate) next_seq: u64,
    /// Whether the import created the session in this cluster, so that imported messages keep their numbers.
    pub(crate) whole: bool,
    /// Whether the import has postponed the will of the session, and has not come back to it yet.
    pub(crate) awaits_will: bool,
}

pub(crate) fn key(lineage: u64, incarnation: u64, attach: u64) -> [u8; 25] {
    let mut key = [KeyKind::Adopted as u8; 25];
    key[1..9].copy_from_slice(&lineage.to_be_bytes());
    key[9..17].copy_from_slice(&incarnation.to_be_bytes());
    key[17..].copy_from_slice(&attach.to_be_bytes());
    key
}

pub(crate) fn encode(adopted: &Adopted) -> Vec<u8> {
    let mut out = Vec::with_capacity(16);
    out.put_u8(FORMAT);
    put_varint(&mut out, adopted.target);
    put_varint(&mut out, adopted.next_seq);
    out.put_u8((u8::from(adopted.whole) * WHOLE) | (u8::from(adopted.awaits_will) * AWAITS_WILL));
    out
}

pub(crate) fn decode(value: Bytes) -> Result<Adopted, WireError> {
    let mut r = Reader::new(value);
    match r.u8()? {
        FORMAT => {}
        other => return Err(WireError::UnknownFormat(other)),
    }
    let (target, next_seq, flags) = (r.varint()?, r.varint()?, r.u8()?);
    r.finish()?;
    Ok(Adopted { target, next_seq, whole: flags & WHOLE != 0, awaits_will: flags & AWAITS_WILL != 0 })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn values_round_trip((target, next_seq, whole, awaits_will) in any::<(u64, u64, bool, bool)>()) {
            let adopted = Adopted { target, next_seq, whole, awaits_will };
            prop_assert_eq!(decode(encode(&adopted).into()), Ok(adopted));
        }
    }
}
