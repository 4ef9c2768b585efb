//! Keys under which a replica stores its Raft log and its data in the storage engines of the node.

use super::{LeaderId, LogId};
use crate::engine::Engine;
use base_kv_api::{KvError, KvRead, ReplicaId, Visit};
use bytes::Bytes;
use std::ops::Range;

/// Number of a replica's key space in the storage engines of its node. It equals the counter of the replica's
/// [`ReplicaId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Slot(pub(crate) u64);

// Layout of a key in the database with the Raft logs: slot (8 bytes), kind (1 byte), and for entries also index (8),
// term (8), leader (16) and payload kind (1). The log id is part of the key, so that the payload of an entry is stored
// unchanged. Slot 0 belongs to the node itself.
const ENTRY: u8 = 0xf0;
const ENTRY_KEY: usize = 9 + 8 + 8 + 16 + 1;

pub(crate) const VOTE: u8 = 1;
pub(crate) const PURGED: u8 = 2;
pub(crate) const COMMITTED: u8 = 3;
/// Kind byte of the key under which the node stores the description of a replica: its range, Raft group and store.
pub(crate) const RECORD: u8 = 4;
/// Kind byte of a key that exists while the installation of a snapshot has begun but not finished.
pub(crate) const INSTALLING: u8 = 5;
/// Kind byte of the key under which the node stores the new Raft group that a replica has promised to join instead of
/// its own.
pub(crate) const PROMISE: u8 = 6;
/// Kind byte of the key under which the node stores the origin of a recovered replica: the Raft group from which it was
/// copied, and the last log entry that both groups have.
pub(crate) const ORIGIN: u8 = 7;
/// Kind byte of the key under which a node stores the report of a recovery that it carried out.
pub(crate) const REPORT: u8 = 8;
/// Kind byte of the key under which the node stores when and why it set a replica's data aside on disk.
pub(crate) const ARCHIVED: u8 = 9;
/// Kind byte of the key under which a node stores the estimated loss of a recovery that it carried out.
pub(crate) const ESTIMATE: u8 = 10;
/// Kind byte of a key that exists if an operator chose to archive the replica's cluster.
pub(crate) const GIVEN_UP: u8 = 11;
/// Time before which a replica in a standby region has every acknowledged write.
pub(crate) const COMPLETE_BEFORE: u8 = 12;
/// Kind byte of the key under which a node stores the log format that it had sealed when it carried out a recovery.
pub(crate) const SEALED: u8 = 13;
/// Kind byte of a key that exists while an archived replica's data may lack entries of its Raft log.
pub(crate) const COMPLETING: u8 = 14;

pub(crate) fn slot_key(slot: Slot, kind: u8) -> [u8; 9] {
    let mut key = [kind; 9];
    key[..8].copy_from_slice(&slot.0.to_be_bytes());
    key
}

/// Returns a key that belongs to the node itself and to no replica.
pub(crate) fn global_key(kind: u8) -> [u8; 9] {
    slot_key(Slot(0), kind)
}

/// Returns the span of all keys of a replica in the database with the replicas' data.
pub(crate) fn data_slot_span(slot: Slot) -> Range<[u8; 8]> {
    slot_span(slot)
}

/// Returns the span of all keys of a replica in the database with the Raft logs.
pub(crate) fn slot_span(slot: Slot) -> Range<[u8; 8]> {
    slot.0.to_be_bytes()..(slot.0 + 1).to_be_bytes()
}

pub(crate) fn entry_key(slot: Slot, log_id: &LogId, kind: u8) -> [u8; ENTRY_KEY] {
    let mut key = [kind; ENTRY_KEY];
    let leader = log_id.committed_leader_id();
    key[..17].copy_from_slice(&entry_start(slot, log_id.index));
    key[17..25].copy_from_slice(&leader.term.to_be_bytes());
    key[25..33].copy_from_slice(&leader.node_id.store.to_be_bytes());
    key[33..41].copy_from_slice(&leader.node_id.counter.to_be_bytes());
    key
}

/// Returns the lowest key that the log entry with this index can have, whatever its term is.
pub(crate) fn entry_start(slot: Slot, index: u64) -> [u8; 17] {
    let mut key = [ENTRY; 17];
    key[..8].copy_from_slice(&slot.0.to_be_bytes());
    key[9..].copy_from_slice(&index.to_be_bytes());
    key
}

/// Returns the lowest key that is higher than the keys of all log entries of a replica.
pub(crate) fn entries_end(slot: Slot) -> [u8; 9] {
    slot_key(slot, ENTRY + 1)
}

pub(crate) fn parse_entry_key(key: &[u8]) -> Option<(LogId, u8)> {
    let u64_at = |at: usize| key.get(at..at + 8)?.try_into().ok().map(u64::from_be_bytes);
    if key.len() != ENTRY_KEY || key[8] != ENTRY {
        return None;
    }
    let node_id = ReplicaId { store: u64_at(25)?, counter: u64_at(33)? };
    Some((LogId::new(LeaderId { term: u64_at(17)?, node_id }, u64_at(9)?), key[41]))
}

// Layout of a key in the database with the replicas' data: slot (8 bytes), then either 0, for the replica's own state,
// or 1 and a key that the state machine of the range uses.

/// Returns the key under which a replica stores how far it has applied its Raft log: the id of the last applied entry,
/// the membership and the timestamp.
pub(crate) fn applied_key(slot: Slot) -> [u8; 9] {
    slot_key(slot, 0)
}

pub(crate) fn data_key(slot: Slot, key: &[u8], into: &mut Vec<u8>) {
    into.clear();
    into.extend_from_slice(&slot_key(slot, 1));
    into.extend_from_slice(key);
}

/// Returns the span of a replica's keys that its state machine uses. The replica's own state is outside of this span.
pub(crate) fn data_span(slot: Slot) -> Range<[u8; 9]> {
    slot_key(slot, 1)..slot_key(slot, 2)
}

/// Keys of one replica, as the state machine of its range uses them. In the database, each key begins with the number
/// of the replica, which is left out here.
pub(crate) struct Keys<'a> {
    slot: Slot,
    all: &'a dyn KvRead,
}

impl<'a> Keys<'a> {
    pub(crate) fn new(slot: Slot, all: &'a dyn KvRead) -> Self {
        Self { slot, all }
    }

    /// Visits all key-value pairs of the replica's state machine, in key order.
    pub(crate) fn each(&self, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), KvError> {
        self.each_from(&[], visit)
    }

    /// Visits the pairs as [`Keys::each`] does, beginning with the key `first`.
    pub(crate) fn each_from(&self, first: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), KvError> {
        let span = data_span(self.slot);
        self.all.scan(&[&span.start[..], first].concat()..&span.end, &mut |key, value| visit(&key[9..], value))
    }
}

impl KvRead for Keys<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        let mut full = Vec::with_capacity(9 + key.len());
        data_key(self.slot, key, &mut full);
        self.all.get(&full)
    }

    fn scan(&self, keys: Range<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), KvError> {
        let (mut start, mut end) = (Vec::with_capacity(64), Vec::with_capacity(64));
        data_key(self.slot, keys.start, &mut start);
        data_key(self.slot, keys.end, &mut end);
        self.all.scan(&start..&end, &mut |key, value| visit(&key[9..], value))
    }
}

/// Read access to the latest content of a storage engine. It is not a snapshot: the content can change between two
/// reads. Therefore only the task that writes to the engine may use it.
pub(super) struct EngineView<'a>(pub(super) &'a dyn Engine);

impl KvRead for EngineView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.0.get(key)
    }

    fn scan(&self, keys: Range<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), KvError> {
        self.0.scan(keys, visit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_id_survives_its_key_and_indexes_sort() {
        let id = |index| LogId::new(LeaderId { term: 7, node_id: ReplicaId { store: 8, counter: 9 } }, index);
        for index in [0, 1, 255, 256, u64::MAX - 1] {
            let key = entry_key(Slot(3), &id(index), 2);
            assert_eq!(parse_entry_key(&key), Some((id(index), 2)));
            assert!(key[..] >= entry_start(Slot(3), index)[..] && key[..] < entry_start(Slot(3), index + 1)[..]);
            assert!(key[..] < entries_end(Slot(3))[..]);
        }
    }
}
