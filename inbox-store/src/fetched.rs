//! Sizes of the queued messages that a connection has read from disk, and that its client has not acknowledged yet.
//!
//! The command that removes a message needs its size. With this record, it does not read the message a second time.
//! Replicas without the record read the same values from disk.

use crate::schema::body::BodyId;
use std::collections::VecDeque;
use std::ops::Range;

/// Maximum number of recorded messages of one session. A connection has far fewer in flight.
const ACCOUNTS_MAX: usize = 4096;

/// Data of a queue entry that its removal needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Account {
    pub(crate) seq: u64,
    /// Bytes of the message, counted as by [`base_types::Message::cost`].
    pub(crate) cost: u64,
    /// Message that the entry shares with other queues.
    pub(crate) body: Option<BodyId>,
}

/// Queue entries that a connection has read from disk, in the order of their numbers.
#[derive(Debug, Default)]
pub(crate) struct Fetched {
    accounts: VecDeque<Account>,
    /// Whether a read has begun since this record exists. An earlier read may have seen the keys of another replica.
    has_read: bool,
}

impl Fetched {
    /// Records that a read of the queue begins.
    pub(crate) fn begin(&mut self) {
        self.has_read = true;
    }

    /// Adds the entries that a read has returned, except for those that were read before.
    pub(crate) fn extend(&mut self, read: impl Iterator<Item = Account>) {
        let room = if self.has_read { ACCOUNTS_MAX - self.accounts.len() } else { 0 };
        let last = self.accounts.back().map_or(0, |last| last.seq);
        self.accounts.extend(read.filter(|account| account.seq > last).take(room));
    }

    /// Removes the entries with these numbers, and returns those that were recorded.
    pub(crate) fn take(&mut self, seqs: Range<u64>) -> Vec<Account> {
        let place = |seq: u64| self.accounts.partition_point(|account| account.seq < seq);
        let taken = self.accounts.drain(place(seqs.start)..place(seqs.end)).collect();
        if self.accounts.is_empty() {
            // An idle session keeps no memory for this record.
            self.accounts = VecDeque::new();
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accounts(seqs: Range<u64>) -> impl Iterator<Item = Account> {
        seqs.map(|seq| Account { seq, cost: 10 * seq, body: None })
    }

    #[test]
    fn each_entry_is_taken_once_although_it_was_read_twice() {
        let mut fetched = Fetched::default();
        fetched.begin();
        fetched.extend(accounts(1..5));
        fetched.extend(accounts(3..8));
        assert_eq!(fetched.take(4..6), accounts(4..6).collect::<Vec<_>>());
        assert_eq!(fetched.take(0..10), accounts(1..4).chain(accounts(6..8)).collect::<Vec<_>>());
        assert_eq!(fetched.accounts.capacity(), 0);
    }

    #[test]
    fn a_read_that_is_older_than_the_record_is_ignored() {
        let mut fetched = Fetched::default();
        fetched.extend(accounts(1..5));
        assert_eq!(fetched.take(0..10), []);
    }

    #[test]
    fn the_record_is_bounded() {
        let mut fetched = Fetched::default();
        fetched.begin();
        fetched.extend(accounts(1..10_000));
        assert_eq!(fetched.take(0..u64::MAX).len(), ACCOUNTS_MAX);
    }
}
