//! A key space in memory, for tests.

use crate::{KvError, KvRead, KvSpace, Visit, Writes};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::{Bound, Range};

/// A key space in memory. Two of them are equal if they have the same keys and values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemSpace(BTreeMap<Bytes, Bytes>);

impl MemSpace {
    /// Applies the writes that an overlay collected.
    pub fn write(&mut self, writes: &Writes) {
        for (start, end) in writes.deleted_ranges() {
            self.delete_range(start..end);
        }
        for (key, value) in writes.keys() {
            match value {
                Some(value) => self.0.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)),
                None => self.0.remove(key),
            };
        }
    }

    /// Returns all keys with their values, in key order.
    pub fn pairs(&self) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.0.iter()
    }

    /// Returns the number of keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there are no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the keys in the range `keys` with their values. The range must not be empty: `BTreeMap::range` would
    /// panic.
    fn within(&self, keys: Range<&[u8]>) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.0.range::<[u8], _>((Bound::Included(keys.start), Bound::Excluded(keys.end)))
    }
}

impl KvRead for MemSpace {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        Ok(self.0.get(key).cloned())
    }

    fn scan(&self, keys: Range<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), KvError> {
        if keys.start < keys.end {
            let _ = self.within(keys).find(|(key, value)| visit(key, value) == Visit::Enough);
        }
        Ok(())
    }
}

impl KvSpace for MemSpace {
    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.0.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
    }

    fn delete(&mut self, key: &[u8]) {
        self.0.remove(key);
    }

    fn delete_range(&mut self, keys: Range<&[u8]>) {
        if keys.start < keys.end {
            let gone: Vec<Bytes> = self.within(keys).map(|(key, _)| key.clone()).collect();
            for key in gone {
                self.0.remove(&key);
            }
        }
    }
}
