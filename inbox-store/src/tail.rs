//! Newest queued messages of connected sessions, which are kept in memory, and the page of messages that one read of a
//! queue returns.

use crate::fetched::{Account, Fetched};
use crate::schema::body::BodyId;
use base_types::WallMs;
use inbox_api::Entry;
use std::collections::VecDeque;

/// Bytes of memory that a queue entry takes besides its message: the entry itself, its place in the queue, and the
/// allocation of the message.
const OVERHEAD: usize = 192;

/// Newest queued messages of a connected session, which are kept in memory. A connection that reads them soon needs no
/// reads from disk.
#[derive(Debug)]
pub(crate) struct Tail {
    /// Number from which on all messages of the queue are in `entries`.
    from: u64,
    entries: VecDeque<Recent>,
    weight: usize,
    /// Older messages of the queue that the connection has read from disk.
    pub(crate) fetched: Fetched,
}

#[derive(Debug)]
pub(crate) struct Recent {
    pub(crate) entry: Entry,
    /// Bytes of the message, counted as by [`base_types::Message::cost`].
    pub(crate) cost: u64,
    pub(crate) body: Option<BodyId>,
}

impl Recent {
    /// Returns about how many bytes of memory the queued message takes.
    pub(crate) fn weight(&self) -> usize {
        OVERHEAD + self.cost as usize + 4 * self.entry.subscription_identifiers.len()
    }
}

impl Tail {
    /// Creates an empty list of messages in memory, for a queue whose next message gets the number `next`.
    pub(crate) fn new(next: u64) -> Self {
        Self { from: next, entries: VecDeque::new(), weight: 0, fetched: Fetched::default() }
    }

    pub(crate) fn from(&self) -> u64 {
        self.from
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns about how many bytes of memory the queued messages take.
    pub(crate) fn weight(&self) -> usize {
        self.weight
    }

    pub(crate) fn push(&mut self, recent: Recent) {
        self.weight += recent.weight();
        self.entries.push_back(recent);
    }

    /// Removes all queued messages from memory. Messages are kept again from the number `next` on. Returns how many
    /// bytes were freed.
    pub(crate) fn clear(&mut self, next: u64) -> usize {
        self.from = next;
        self.entries.clear();
        std::mem::take(&mut self.weight)
    }

    pub(crate) fn pop_oldest(&mut self) -> Option<Recent> {
        let recent = self.entries.pop_front()?;
        self.from = recent.entry.seq + 1;
        self.weight -= recent.weight();
        Some(recent)
    }

    /// Removes the older half of the queued messages from memory, and at least one. Returns how many bytes were freed.
    pub(crate) fn evict_half(&mut self) -> usize {
        (0..self.entries.len().div_ceil(2)).filter_map(|_| self.pop_oldest()).map(|recent| recent.weight()).sum()
    }

    pub(crate) fn remove(&mut self, seq: u64) -> Option<Recent> {
        // Entries are mostly acknowledged in order, so try the first one before a search.
        let at = match self.entries.front() {
            Some(first) if first.entry.seq == seq => 0,
            _ => self.entries.binary_search_by_key(&seq, |recent| recent.entry.seq).ok()?,
        };
        let recent = self.entries.remove(at)?;
        self.weight -= recent.weight();
        Some(recent)
    }

    /// Copies queued messages from the number `from_seq` on into `page`. The numbers of expired messages that were
    /// certainly not sent yet go to `expired` instead.
    pub(crate) fn read(&self, from_seq: u64, sent_upto: u64, now: WallMs, page: &mut Page, expired: &mut Vec<u64>) {
        let start = self.entries.partition_point(|recent| recent.entry.seq < from_seq);
        for recent in self.entries.range(start..) {
            if recent.entry.seq >= sent_upto && recent.entry.message.is_expired(now) {
                expired.push(recent.entry.seq);
            } else if !page.push(recent.entry.clone(), recent.cost) {
                return;
            }
        }
    }
}

/// Queued messages that one read of a queue returns, limited in number and bytes.
#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) entries: Vec<Entry>,
    /// Sizes of those entries that were read from disk.
    pub(crate) accounts: Vec<Account>,
    max: usize,
    bytes_left: u64,
}

impl Page {
    pub(crate) fn new(max: usize, max_bytes: usize) -> Self {
        Self { entries: Vec::new(), accounts: Vec::new(), max, bytes_left: max_bytes as u64 }
    }

    /// Adds a queue entry to the page, and returns whether it fit. A first entry may exceed the limit of bytes.
    pub(crate) fn push(&mut self, entry: Entry, cost: u64) -> bool {
        if self.is_full() || (!self.entries.is_empty() && cost > self.bytes_left) {
            // Close the page, so that no smaller entry overtakes the one that did not fit.
            self.bytes_left = 0;
            self.max = self.entries.len();
            return false;
        }
        self.bytes_left = self.bytes_left.saturating_sub(cost);
        self.entries.push(entry);
        true
    }

    /// Adds as many queue entries of another page as fit.
    pub(crate) fn append(&mut self, other: Self) {
        for entry in other.entries {
            let cost = entry.message.cost() as u64;
            if !self.push(entry, cost) {
                break;
            }
        }
    }

    /// Returns how many more queue entries fit into the page.
    pub(crate) fn room(&self) -> usize {
        self.max.saturating_sub(self.entries.len())
    }

    pub(crate) fn bytes_left(&self) -> u64 {
        self.bytes_left
    }

    pub(crate) fn is_full(&self) -> bool {
        self.entries.len() >= self.max
    }
}
