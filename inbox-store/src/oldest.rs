//! Reads the oldest entries of a full message queue from disk, before they make room for new ones.
//!
//! A queue that stays full drops an entry for each new one, and needs its size and its expiry time for that. One scan
//! for many entries costs far less than a lookup for each. Entries never change, so the result is the same either way.

use crate::corrupt;
use crate::fetched::Account;
use crate::schema::entry;
use base_kv_api::{KvError, KvSpace, Visit};
use base_types::WallMs;
use bytes::Bytes;
use std::collections::VecDeque;

/// Maximum number of entries in one scan, and size after which a scan ends.
const ENTRIES_MAX: u64 = 64;
const BYTES_MAX: usize = 64 * 1024;
/// A scan reads at most this part of a queue, so that its result takes little memory beside the queue's size on disk.
const PART: u64 = if cfg!(test) { 1 } else { 32 };

#[derive(Clone, Copy, Debug)]
pub(crate) struct OldEntry {
    pub(crate) account: Account,
    pub(crate) expires_at: Option<WallMs>,
}

/// Entries of one queue that were read from disk, in the order of their numbers.
#[derive(Debug, Default)]
pub(crate) struct Oldest(VecDeque<OldEntry>);

impl Oldest {
    /// Reads the entries of a session's queue from the number `from` on. The queue has `length` entries.
    pub(crate) fn read(incarnation: u64, from: u64, length: u64, space: &dyn KvSpace) -> Result<Self, KvError> {
        let (start, count) = (entry::key(incarnation, from), (length / PART).min(ENTRIES_MAX));
        if count <= 1 {
            return space.get(&start)?.map(|value| decode(from, value)).into_iter().collect::<Result<_, _>>().map(Self);
        }
        let (mut entries, mut bytes) = (Vec::with_capacity(count as usize), 0);
        space.scan(&start..&entry::key(incarnation, from + count), &mut |key, value| {
            entries.extend(entry::decode_key(key).map(|(_, seq)| decode(seq, Bytes::copy_from_slice(value))));
            bytes += value.len();
            if bytes < BYTES_MAX { Visit::More } else { Visit::Enough }
        })?;
        entries.into_iter().collect::<Result<_, _>>().map(Self)
    }

    /// Returns the entry with this number, if it was read. Forgets the earlier ones.
    pub(crate) fn advance_to(&mut self, seq: u64) -> Option<OldEntry> {
        while self.0.front()?.account.seq < seq {
            self.0.pop_front();
        }
        self.0.front().copied().filter(|entry| entry.account.seq == seq)
    }
}

fn decode(seq: u64, value: Bytes) -> Result<OldEntry, KvError> {
    let (head, body) = entry::decode(value).map_err(corrupt("read a queued message"))?;
    Ok(OldEntry { account: Account { seq, cost: head.cost, body: body.shared() }, expires_at: head.expires_at })
}
