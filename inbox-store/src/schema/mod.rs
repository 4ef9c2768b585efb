//! Keys and values of persistent sessions on disk, with one module for each kind of key.
//!
//! Except for its record, all keys of a session contain the session number (`incarnation` in the code). Each new
//! session of a client gets a new number, and no number is used twice. The number is shorter than the client id, and
//! keeps the data of a session apart from that of the client's earlier sessions.

pub(crate) mod adopted;
pub(crate) mod assigned;
pub(crate) mod body;
pub(crate) mod counter;
pub(crate) mod cursor;
pub(crate) mod doomed;
pub(crate) mod ended;
pub(crate) mod entry;
pub(crate) mod inbound;
pub(crate) mod inbox;
pub(crate) mod lossless;
pub(crate) mod released;
pub(crate) mod source;
pub(crate) mod spreading;
pub(crate) mod stream;
pub(crate) mod subscription;
pub(crate) mod will;

use std::ops::Range;

/// First byte of each stored key, which tells the kind of the entry. The numbers are on disk: never change or reuse
/// one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum KeyKind {
    Counter = 0,
    Inbox = 1,
    Subscription = 2,
    Entry = 3,
    Body = 4,
    BodyRefs = 5,
    Cursor = 6,
    Will = 7,
    Released = 8,
    Inbound = 9,
    Doomed = 10,
    Ended = 11,
    Adopted = 12,
    Source = 13,
    Assigned = 14,
    Spreading = 15,
    Stream = 16,
    Group = 17,
    Partition = 18,
    Position = 19,
    Record = 20,
    Lossless = 21,
    WillMembers = 22,
}

impl KeyKind {
    /// Returns the range of all keys of this kind.
    pub(crate) fn all(self) -> Range<[u8; 1]> {
        [self as u8]..[self as u8 + 1]
    }
}

/// Returns the beginning of all keys of a kind that belong to one session: the kind (1 byte) and the session number (8
/// bytes, big-endian).
pub(crate) fn below(kind: KeyKind, incarnation: u64) -> [u8; 9] {
    let mut key = [kind as u8; 9];
    key[1..].copy_from_slice(&incarnation.to_be_bytes());
    key
}

/// Returns the range of all keys of a kind that belong to one session.
pub(crate) fn all_below(kind: KeyKind, incarnation: u64) -> Range<[u8; 9]> {
    // Adding 1 is safe: session numbers are assigned in ascending order, and never reach the largest number.
    below(kind, incarnation)..below(kind, incarnation.saturating_add(1))
}

/// Returns the key of a numbered entry of a session: the kind (1 byte), the session number and the number of the entry
/// (8 bytes each, big-endian).
pub(crate) fn numbered(kind: KeyKind, incarnation: u64, number: u64) -> [u8; 17] {
    let mut key = [kind as u8; 17];
    key[1..9].copy_from_slice(&incarnation.to_be_bytes());
    key[9..].copy_from_slice(&number.to_be_bytes());
    key
}

/// Decodes the session number and the number of the entry from a key that [`numbered`] returned.
pub(crate) fn read_numbered(kind: KeyKind, key: &[u8]) -> Option<(u64, u64)> {
    let key: &[u8; 17] = key.try_into().ok()?;
    let (incarnation, number) = key[1..].split_at(8);
    (key[0] == kind as u8)
        .then_some((u64::from_be_bytes(incarnation.try_into().ok()?), u64::from_be_bytes(number.try_into().ok()?)))
}

/// Returns the session number from a key that begins with [`below`].
pub(crate) fn incarnation_of(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.get(1..9)?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn numbered_keys_round_trip_and_sort_by_inbox_then_number(a in any::<(u64, u64)>(), b in any::<(u64, u64)>()) {
            let (x, y) = (numbered(KeyKind::Entry, a.0, a.1), numbered(KeyKind::Entry, b.0, b.1));
            prop_assert_eq!(read_numbered(KeyKind::Entry, &x), Some(a));
            prop_assert_eq!(x.cmp(&y), a.cmp(&b));
        }

        #[test]
        fn what_is_below_an_inbox_is_between_its_bounds_alone(a in 0..u64::MAX, b in 0..u64::MAX, number in any::<u64>()) {
            let range = all_below(KeyKind::Entry, a);
            let key = numbered(KeyKind::Entry, b, number);
            prop_assert_eq!(range.start.as_slice() <= key.as_slice() && key.as_slice() < range.end.as_slice(), a == b);
        }
    }
}
