//! Records which keys change while the sessions are copied to other ranges.

use crate::schema::{KeyKind, all_below, incarnation_of};
use base_kv_api::{KvError, KvRead, KvSpace, Visit};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::ops::Range;

/// Maximum number of recorded changes. If there are more, because they can't be copied in time, the copy begins anew.
const CHANGES_MAX: usize = 1 << 20;

/// Keys that have changed since they were copied last.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ChangedKeys {
    pub(crate) keys: BTreeSet<Vec<u8>>,
    /// Ranges `[start, end)` of deleted keys. Those in `keys` may have been written again since.
    pub(crate) deleted: Vec<(Vec<u8>, Vec<u8>)>,
    /// Size of all keys and values that were written.
    pub(crate) bytes: usize,
}

impl ChangedKeys {
    fn len(&self) -> usize {
        self.keys.len() + self.deleted.len()
    }

    fn note(&mut self, key: &[u8], value: &[u8]) {
        self.bytes += key.len() + value.len();
        // A message that several queues share is copied together with their entries.
        let is = |kind: KeyKind| key.first() == Some(&(kind as u8));
        if !is(KeyKind::Body) && !is(KeyKind::BodyRefs) && !is(KeyKind::Spreading) && !is(KeyKind::Lossless) {
            self.keys.insert(key.to_vec());
        }
    }
}

/// Changes since the copy began.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// Changes that readers of the keys may not see yet.
    pending: ChangedKeys,
    visible: ChangedKeys,
}

impl Changes {
    pub(super) fn recording<'a>(&'a mut self, space: &'a mut dyn KvSpace) -> Recording<'a> {
        Recording { space, changed: &mut self.pending }
    }

    /// Records that readers see all changes so far.
    pub(super) fn settle(&mut self) {
        self.visible.keys.extend(std::mem::take(&mut self.pending.keys));
        self.visible.deleted.append(&mut self.pending.deleted);
        self.visible.bytes += std::mem::take(&mut self.pending.bytes);
    }

    pub(super) fn are_too_many(&self) -> bool {
        self.pending.len() + self.visible.len() > CHANGES_MAX
    }

    pub(super) fn take(&mut self) -> ChangedKeys {
        std::mem::take(&mut self.visible)
    }
}

/// Keys of a range while a command changes them, and the record of these changes.
pub(super) struct Recording<'a> {
    space: &'a mut dyn KvSpace,
    changed: &'a mut ChangedKeys,
}

impl KvRead for Recording<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.space.get(key)
    }

    fn scan(&self, keys: Range<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), KvError> {
        self.space.scan(keys, visit)
    }
}

impl KvSpace for Recording<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) {
        if key.first() == Some(&(KeyKind::Doomed as u8))
            && let Some(incarnation) = incarnation_of(key)
        {
            // The queue of an ended session is removed here step by step. Nobody needs the copies.
            let queue = all_below(KeyKind::Entry, incarnation);
            self.changed.deleted.push((queue.start.to_vec(), queue.end.to_vec()));
        }
        self.changed.note(key, value);
        self.space.put(key, value);
    }

    fn put_new(&mut self, key: &[u8], value: &[u8]) {
        self.changed.note(key, value);
        self.space.put_new(key, value);
    }

    fn delete(&mut self, key: &[u8]) {
        self.changed.note(key, &[]);
        self.space.delete(key);
    }

    fn delete_range(&mut self, keys: Range<&[u8]>) {
        self.changed.deleted.push((keys.start.to_vec(), keys.end.to_vec()));
        self.space.delete_range(keys);
    }

    fn freed(&mut self, bytes: u64) {
        self.space.freed(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_kv_api::testing::MemSpace;

    #[test]
    fn the_size_of_the_changes_counts_large_values_beside_many_small_keys() {
        let (mut changes, mut space) = (Changes::default(), MemSpace::default());
        let mut recording = changes.recording(&mut space);
        recording.put_new(&[KeyKind::Record as u8], &[0; 999]);
        (0..50).for_each(|number| recording.delete(&[KeyKind::Entry as u8, number]));
        changes.settle();
        assert_eq!([changes.take().bytes, changes.take().bytes], [1100, 0]);
    }
}
