//! Reads of queued messages from disk.

use super::reader::QueueReader;
use crate::corrupt;
use crate::fetched::Account;
use crate::inbox::missing;
use crate::schema::body::{self, BodyId};
use crate::schema::entry::{self, EntryBody, EntryHead};
use crate::tail::Page;
use base_kv_api::{KvError, KvRead, Visit};
use base_types::{Message, WallMs};
use bytes::{Bytes, BytesMut};
use inbox_api::Entry;
use std::ops::Range;
use std::sync::Arc;

/// Maximum number of expired messages that one read of a queue skips on disk.
pub(crate) const EXPIRED_PER_READ: usize = 4096;

/// Minimum number of shared messages with consecutive keys that are read with one scan.
const SCAN_FROM: usize = 4;

/// Maximum size of a block of memory for several queue entries. It is freed when its last message is.
const BLOCK_BYTES: usize = 8 << 10;

impl QueueReader {
    /// Reads queued messages from disk into a page. Leaves out expired messages that were certainly not sent yet, and
    /// returns their numbers. After [`EXPIRED_PER_READ`] of them the read ends, although the page may have room for
    /// later messages.
    pub(crate) fn read_disk(
        &self,
        incarnation: u64,
        seqs: Range<u64>,
        sent_upto: u64,
        now: WallMs,
        page: &mut Page,
    ) -> Result<Vec<u64>, KvError> {
        let (start, end) = (entry::key(incarnation, seqs.start), entry::key(incarnation, seqs.end));
        let mut expired = Vec::new();
        self.range.read(&mut |keys| {
            let (mut found, mut failed, room) = (Vec::new(), None, page.room());
            let (mut bytes_left, mut block) = (page.bytes_left(), BytesMut::new());
            keys.scan(&start..&end, &mut |key, value| {
                let Some((_, seq)) = entry::decode_key(key) else { return Visit::More };
                match entry::decode(copy(value, seqs.end - seq, &mut block)) {
                    Ok((head, _)) if seq >= sent_upto && head.expires_at.is_some_and(|at| at <= now) => {
                        expired.push(seq);
                        if expired.len() >= EXPIRED_PER_READ { Visit::Enough } else { Visit::More }
                    }
                    Ok((head, body)) => {
                        bytes_left = bytes_left.saturating_sub(head.cost);
                        found.push((seq, head, body));
                        if found.len() >= room || bytes_left == 0 { Visit::Enough } else { Visit::More }
                    }
                    Err(error) => {
                        failed = Some(error);
                        Visit::Enough
                    }
                }
            })?;
            if let Some(error) = failed {
                return Err(corrupt("read a queued message")(error));
            }
            let bodies = read_bodies(keys, found.iter().filter_map(|(.., body)| body.shared()).collect())?;
            let mut bodies = bodies.into_iter();
            for (seq, head, body) in found {
                let account = Account { seq, cost: head.cost, body: body.shared() };
                let message = match body {
                    EntryBody::Inline(message) => message,
                    EntryBody::Shared(_) => bodies.next().ok_or_else(missing)?,
                };
                if !push_entry(head, account, message, page)? {
                    break;
                }
            }
            Ok(())
        })?;
        Ok(expired)
    }
}

/// Copies a stored value into a block of memory that it shares with its neighbours, which saves two allocations for
/// each message. At most `count` values follow, this one included.
fn copy(value: &[u8], count: u64, block: &mut BytesMut) -> Bytes {
    if block.capacity() < value.len() {
        let fitting = (BLOCK_BYTES / value.len()).clamp(1, usize::try_from(count).unwrap_or(usize::MAX).max(1));
        *block = BytesMut::with_capacity(fitting * value.len());
    }
    block.extend_from_slice(value);
    block.split().freeze()
}

/// Adds a queue entry with its message to a page. Returns whether it fit.
fn push_entry(head: EntryHead, account: Account, message: Bytes, page: &mut Page) -> Result<bool, KvError> {
    let message = Arc::new(Message::decode(message).map_err(corrupt("read a queued message"))?);
    let EntryHead { qos, retain, subscription_identifiers, groups, cost, .. } = head;
    let fits = page.push(Entry { seq: account.seq, message, qos, retain, subscription_identifiers, groups }, cost);
    page.accounts.extend(fits.then_some(account));
    Ok(fits)
}

/// Reads shared messages. Messages for the same receivers have consecutive keys, which one scan reads faster than a
/// lookup for each.
fn read_bodies(keys: &dyn KvRead, ids: Vec<BodyId>) -> Result<Vec<Bytes>, KvError> {
    let mut bodies = Vec::with_capacity(ids.len());
    for run in ids.chunk_by(|id, next| id.next() == *next) {
        let wanted = bodies.len() + run.len();
        match run {
            [first, .., last] if run.len() >= SCAN_FROM => {
                keys.scan(&body::key(*first)..&body::key(last.next()), &mut |_, message| {
                    bodies.push(Bytes::copy_from_slice(message));
                    Visit::More
                })?;
            }
            _ => {
                for id in run {
                    bodies.extend(keys.get(&body::key(*id))?);
                }
            }
        }
        if bodies.len() != wanted {
            return Err(missing());
        }
    }
    Ok(bodies)
}
