//! Messages that a connection has begun to give to other sessions, and that are still in its own queue.
//! This is an index of the session's [`assigned`] keys.

use crate::schema::assigned;
use base_kv_api::KvSpace;
use inbox_api::seq_of_copy;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Messages that are leaving a queue. Most sessions have none, so it takes only one pointer.
#[derive(Debug, Default)]
pub(crate) struct Leaving(Option<Box<Copies>>);

#[derive(Debug, Default)]
struct Copies {
    /// [`assigned::Assignment::number`] by message and [`inbox_api::copy_number`]. `None` once a copy is taken.
    numbers: BTreeMap<(u64, u64), Option<u64>>,
    /// The same numbers in ascending order.
    open: BTreeSet<u64>,
}

impl Leaving {
    /// Records that a copy has a key.
    pub(crate) fn insert(&mut self, copy: u64, number: Option<u64>) {
        self.remove(copy);
        let copies = self.0.get_or_insert_default();
        copies.numbers.insert((seq_of_copy(copy), copy), number);
        copies.open.extend(number);
    }

    /// Records that a copy has no key.
    pub(crate) fn remove(&mut self, copy: u64) {
        let Some(copies) = &mut self.0 else { return };
        if let Some(Some(number)) = copies.numbers.remove(&(seq_of_copy(copy), copy)) {
            copies.open.remove(&number);
        }
        self.0.take_if(|copies| copies.numbers.is_empty());
    }

    /// Deletes the keys of messages that have left the queue of a session.
    pub(crate) fn forget(&mut self, incarnation: u64, seqs: Range<u64>, space: &mut dyn KvSpace) {
        while let Some(copies) = &self.0
            && let Some((&(_, copy), _)) = copies.numbers.range((seqs.start, 0)..(seqs.end, 0)).next()
        {
            space.delete(&assigned::key(incarnation, copy));
            self.remove(copy);
        }
    }

    /// Returns the lowest number with which an insert may still be repeated.
    pub(crate) fn first_open(&self) -> Option<u64> {
        self.0.as_ref()?.open.first().copied()
    }

    /// Returns the numbers of the messages in ascending order.
    pub(crate) fn seqs(&self) -> Vec<u64> {
        let mut seqs: Vec<u64> = self.0.iter().flat_map(|copies| copies.numbers.keys()).map(|(seq, _)| *seq).collect();
        seqs.dedup();
        seqs
    }
}
