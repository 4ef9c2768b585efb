//! Collects writes in memory on top of a read-only key space.

mod compact;

use crate::{KvError, KvRead, KvSpace, Visit};
use bytes::Bytes;
use compact::Compact;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::{Bound, Range};

/// A writable [`KvSpace`] on top of a read-only [`KvRead`]. Writes stay in memory, and reads see them, until the caller
/// takes them as [`Writes`].
pub struct Overlay<'a> {
    below: &'a dyn KvRead,
    writes: Writes,
}

/// A read-only view of the keys in `below` as they will be after `writes` have been applied.
pub struct Layer<'a> {
    below: &'a dyn KvRead,
    writes: &'a Writes,
}

/// The collected writes of several commands. Apply the deleted key ranges first and then the keys.
///
/// A key in `keys` can lie in a deleted range, if it was written after the deletion. So the opposite order would lose
/// it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Writes {
    deleted: BTreeMap<Compact, Compact>,
    keys: BTreeMap<Compact, Written>,
    weight: usize,
    /// Size in bytes of the deleted values that are on disk, as far as it was reported by [`KvSpace::freed`].
    freed: u64,
    /// Number of writes that have deleted a key, or replaced an earlier one of these writes.
    undoing: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Written {
    /// New value of the key; `None` if it was deleted.
    value: Option<Compact>,
    /// The key does not exist in the space below the overlay. If it is deleted again, this entry is simply removed.
    new: bool,
}

/// Approximate memory in bytes that each written key or deleted range takes in addition to its own bytes.
const OVERHEAD: usize = 96;

fn range_weight(start: &[u8], end: &[u8]) -> usize {
    OVERHEAD + start.len() + end.len()
}

impl Written {
    fn weight(&self, key: &[u8]) -> usize {
        OVERHEAD + key.len() + self.bytes().map_or(0, <[u8]>::len)
    }

    fn len(&self) -> u64 {
        self.bytes().map_or(0, <[u8]>::len) as u64
    }

    fn bytes(&self) -> Option<&[u8]> {
        self.value.as_deref()
    }
}

impl Writes {
    /// Returns whether nothing was written.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.deleted.is_empty() && self.keys.is_empty()
    }

    /// Returns the approximate memory in bytes that the collected writes take.
    #[must_use]
    pub fn weight(&self) -> usize {
        self.weight
    }

    /// Returns the deleted key ranges `[start, end)` in order. They don't overlap.
    pub fn deleted_ranges(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.deleted.iter().map(|(start, end)| (&start[..], &end[..]))
    }

    /// Returns the keys that were written, with their values, or deleted (`None`), in key order.
    pub fn keys(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        self.keys.iter().map(|(key, written)| (&key[..], written.bytes()))
    }

    /// Returns the size in bytes of the deleted values that are on disk, as far as it was reported.
    #[must_use]
    pub fn freed(&self) -> u64 {
        self.freed
    }

    /// Returns whether nearly all writes have set different keys, and hardly any has deleted something.
    #[must_use]
    pub fn only_add(&self) -> bool {
        self.deleted.is_empty() && self.undoing * 16 < self.keys.len()
    }

    /// Adds later writes, which replace earlier ones of the same keys.
    pub fn absorb(&mut self, later: Self) {
        if self.is_empty() {
            *self = Self { freed: self.freed + later.freed, undoing: self.undoing + later.undoing, ..later };
            return;
        }
        self.freed += later.freed;
        for (start, end) in &later.deleted {
            self.delete_range(&start[..]..&end[..]);
        }
        for (key, written) in later.keys {
            self.set(key, written);
        }
    }

    fn set(&mut self, key: Compact, mut written: Written) {
        let added = written.weight(&key);
        match self.keys.entry(key) {
            Entry::Vacant(entry) => {
                self.undoing += usize::from(written.value.is_none());
                entry.insert(written);
            }
            Entry::Occupied(mut entry) => {
                self.undoing += 1;
                self.weight -= entry.get().weight(entry.key());
                written.new = entry.get().new;
                if written.new && written.value.is_none() {
                    self.freed = self.freed.saturating_sub(entry.remove().len());
                    return;
                }
                entry.insert(written);
            }
        }
        self.weight += added;
    }

    fn covers(&self, key: &[u8]) -> bool {
        !self.deleted.is_empty()
            && self
                .deleted
                .range::<[u8], _>((Bound::Unbounded, Bound::Included(key)))
                .next_back()
                .is_some_and(|(_, end)| key < &end[..])
    }

    /// Returns whether a deleted range contains any of these keys.
    fn covers_any(&self, keys: &Range<&[u8]>) -> bool {
        let mut before_end = self.deleted.range::<[u8], _>((Bound::Unbounded, Bound::Excluded(keys.end)));
        before_end.next_back().is_some_and(|(_, end)| keys.start < &end[..])
    }

    fn delete_range(&mut self, keys: Range<&[u8]>) {
        if keys.start >= keys.end {
            return;
        }
        let gone: Vec<Compact> = self.within(keys.clone()).map(|(key, _)| Compact::from(key)).collect();
        for key in gone {
            if let Some(written) = self.keys.remove(&key) {
                self.weight -= written.weight(&key);
                self.freed = self.freed.saturating_sub(if written.new { written.len() } else { 0 });
            }
        }
        let (mut start, mut end) = (Compact::from(keys.start), Compact::from(keys.end));
        while let Some((s, e)) = self.deleted.range(..=end.clone()).next_back().map(|(s, e)| (s.clone(), e.clone())) {
            if e < start {
                break;
            }
            self.deleted.remove(&s);
            self.weight -= range_weight(&s, &e);
            start = start.min(s);
            end = end.max(e);
        }
        self.weight += range_weight(&start, &end);
        self.deleted.insert(start, end);
    }

    fn within(&self, keys: Range<&[u8]>) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        self.keys
            .range::<[u8], _>((Bound::Included(keys.start), Bound::Excluded(keys.end)))
            .map(|(key, written)| (&key[..], written.bytes()))
    }
}

impl<'a> Overlay<'a> {
    /// Creates an overlay without writes.
    #[must_use]
    pub fn new(below: &'a dyn KvRead) -> Self {
        Self { below, writes: Writes::default() }
    }

    /// Returns the collected writes.
    #[must_use]
    pub fn into_writes(self) -> Writes {
        self.writes
    }

    fn layer(&self) -> Layer<'_> {
        Layer { below: self.below, writes: &self.writes }
    }
}

impl<'a> Layer<'a> {
    /// Creates a view of `below` with `writes` on top.
    #[must_use]
    pub fn new(below: &'a dyn KvRead, writes: &'a Writes) -> Self {
        Self { below, writes }
    }
}

impl KvRead for Layer<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        match self.writes.keys.get(key) {
            Some(written) => Ok(written.bytes().map(Bytes::copy_from_slice)),
            None if self.writes.covers(key) => Ok(None),
            None => self.below.get(key),
        }
    }

    fn scan(&self, keys: Range<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), KvError> {
        if keys.start >= keys.end {
            return Ok(());
        }
        let mut above = self.writes.within(keys.clone()).peekable();
        let (mut enough, may_be_deleted) = (false, self.writes.covers_any(&keys));
        self.below.scan(keys, &mut |key, value| {
            // Visit the written keys that come before the key from below. If both have the same key, the written value
            // wins.
            while let Some((ours, written)) = above.next_if(|(ours, _)| *ours <= key) {
                if let Some(written) = written
                    && visit(ours, written) == Visit::Enough
                {
                    enough = true;
                    return Visit::Enough;
                }
                if ours == key {
                    return Visit::More;
                }
            }
            if may_be_deleted && self.writes.covers(key) {
                return Visit::More;
            }
            let wanted = visit(key, value);
            enough = wanted == Visit::Enough;
            wanted
        })?;
        for (key, value) in above {
            if enough {
                break;
            }
            if let Some(value) = value {
                enough = visit(key, value) == Visit::Enough;
            }
        }
        Ok(())
    }
}

impl KvRead for Overlay<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.layer().get(key)
    }

    fn scan(&self, keys: Range<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), KvError> {
        self.layer().scan(keys, visit)
    }
}

impl KvSpace for Overlay<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) {
        let written = Written { value: Some(Compact::from(value)), new: false };
        self.writes.set(Compact::from(key), written);
    }

    fn put_new(&mut self, key: &[u8], value: &[u8]) {
        debug_assert!(matches!(self.get(key), Ok(None) | Err(_)), "put_new was called for a key that exists: {key:?}");
        let written = Written { value: Some(Compact::from(value)), new: true };
        self.writes.set(Compact::from(key), written);
    }

    fn delete(&mut self, key: &[u8]) {
        self.writes.set(Compact::from(key), Written { value: None, new: false });
    }

    fn delete_range(&mut self, keys: Range<&[u8]>) {
        self.writes.delete_range(keys);
    }

    fn freed(&mut self, bytes: u64) {
        self.writes.freed += bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::MemSpace;
    use proptest::prelude::*;

    #[derive(Clone, Debug)]
    enum Op {
        Put(Vec<u8>, u8),
        PutNew(Vec<u8>, u8),
        Delete(Vec<u8>),
        DeleteRange(Vec<u8>, Vec<u8>),
        /// Adds the current batch to the writes of the earlier batches.
        Batch,
        /// Writes all batches to the space below.
        Commit,
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(0u8..4, 1..3)
    }

    fn op() -> impl Strategy<Value = Op> {
        prop_oneof![
            4 => (key(), any::<u8>()).prop_map(|(k, v)| Op::Put(k, v)),
            4 => (key(), any::<u8>()).prop_map(|(k, v)| Op::PutNew(k, v)),
            4 => key().prop_map(Op::Delete),
            2 => (key(), key()).prop_map(|(a, b)| Op::DeleteRange(a, b)),
            4 => Just(Op::Batch),
            1 => Just(Op::Commit),
        ]
    }

    fn all(of: &dyn KvRead) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut pairs = Vec::new();
        of.scan(b""..&[0xff; 4], &mut |k, v| {
            pairs.push((k.to_vec(), v.to_vec()));
            Visit::More
        })
        .unwrap();
        pairs
    }

    proptest! {
        #[test]
        fn an_overlay_reads_like_a_map_that_was_written_directly(
            ops in prop::collection::vec(op(), 0..40), probe in key(), few in 0usize..6,
        ) {
            let (mut below, mut ahead, mut batch) = (MemSpace::default(), Writes::default(), Writes::default());
            let mut oracle: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
            for op in ops {
                let layer = Layer::new(&below, &ahead);
                let mut overlay = Overlay { below: &layer, writes: batch };
                match &op {
                    Op::PutNew(k, v) if !oracle.contains_key(k) => {
                        overlay.put_new(k, &[*v]);
                        oracle.insert(k.clone(), vec![*v]);
                    }
                    Op::Put(k, v) | Op::PutNew(k, v) => {
                        overlay.put(k, &[*v]);
                        oracle.insert(k.clone(), vec![*v]);
                    }
                    Op::Delete(k) => {
                        overlay.delete(k);
                        oracle.remove(k);
                    }
                    Op::DeleteRange(a, b) => {
                        overlay.delete_range(&a[..]..&b[..]);
                        oracle.retain(|k, _| !(a <= k && k < b));
                    }
                    Op::Batch | Op::Commit => {}
                }
                batch = overlay.into_writes();
                if matches!(op, Op::Batch | Op::Commit) {
                    ahead.absorb(std::mem::take(&mut batch));
                    let keys: usize = ahead.keys.iter().map(|(key, written)| written.weight(key)).sum();
                    let ranges: usize = ahead.deleted.iter().map(|(start, end)| range_weight(start, end)).sum();
                    prop_assert_eq!(ahead.weight(), keys + ranges);
                }
                if matches!(op, Op::Commit) {
                    below.write(&std::mem::take(&mut ahead));
                }
            }
            let layer = Layer::new(&below, &ahead);
            let overlay = Overlay { below: &layer, writes: batch };
            let expected: Vec<_> = oracle.clone().into_iter().collect();
            prop_assert_eq!(all(&overlay), expected.clone());
            prop_assert_eq!(overlay.get(&probe).unwrap().map(|v| v.to_vec()), oracle.get(&probe).cloned());
            let mut first = Vec::new();
            overlay.scan(b""..&[0xff; 4], &mut |k, v| {
                first.push((k.to_vec(), v.to_vec()));
                if first.len() >= few { Visit::Enough } else { Visit::More }
            }).unwrap();
            prop_assert_eq!(first, expected.into_iter().take(few.max(1)).collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_new_key_that_is_deleted_leaves_nothing() {
        let below = MemSpace::default();
        let mut space = Overlay::new(&below);
        space.put_new(b"a", b"1");
        space.put_new(b"b", b"1");
        space.put(b"b", b"2");
        space.delete(b"a");
        let mut ahead = space.into_writes();
        assert_eq!(ahead.keys().count(), 1);
        let layer = Layer::new(&below, &ahead);
        let mut space = Overlay::new(&layer);
        space.delete(b"b");
        let batch = space.into_writes();
        ahead.absorb(batch);
        assert!(ahead.is_empty());
        assert_eq!(ahead.weight(), 0);
    }

    #[test]
    fn only_deleted_values_that_are_on_disk_count_as_freed() {
        let below = MemSpace::default();
        let mut space = Overlay::new(&below);
        (0..4).for_each(|n| space.put_new(&[n], &[7; 100]));
        let mut ahead = space.into_writes();
        let layer = Layer::new(&below, &ahead);
        let mut space = Overlay::new(&layer);
        space.delete(&[0]);
        space.delete_range(&[1]..&[3]);
        space.freed(300);
        // This value was on disk before.
        space.delete(&[9]);
        space.freed(1000);
        let batch = space.into_writes();
        ahead.absorb(batch);
        assert_eq!(ahead.freed(), 1000);
    }
}
