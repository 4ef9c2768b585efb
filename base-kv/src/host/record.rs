//! The main record of each replica on a disk: its range and its state.

use crate::engine::Engine;
use crate::raft::wire::{put_range, put_term, read_range, read_term};
use crate::raft::{RECORD, Slot, slot_key};
use base_kv_api::balance::{ReplicaView, Role};
use base_kv_api::{KvError, RangeId, ReplicaId, Visit};
use base_region::Term;
use base_types::wire::{Reader, WireError, put_prefixed};
use bytes::{BufMut, Bytes};
use std::collections::BTreeMap;

/// The main record of a replica, written when the replica is created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) counter: u64,
    pub(super) store: String,
    pub(super) range: RangeId,
    pub(super) state: State,
    /// Term in which the replica was created. It is frozen in all other terms.
    pub(super) term: Term,
}

/// The state of a replica, from its creation to its removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The replica was created here as the first and only voter of its range.
    Founded,
    /// The replica was created for a leader on another node, which will send it the membership and the Raft log.
    Joined,
    /// The replica is no longer a member of its range, and its data will be deleted.
    Retired,
    /// Data of another cluster or of a recovery has replaced the replica, or the replica was damaged. Its data is kept,
    /// and it is never started.
    Archived,
}

/// Format of records that were written by a node without a cluster. They have no lineage.
const FORMAT_ALONE: u8 = 1;
const FORMAT: u8 = 2;

impl Record {
    pub(super) fn is_live(&self) -> bool {
        matches!(self.state, State::Founded | State::Joined)
    }

    /// Returns the description that balancers get of a replica that could not be started.
    pub(super) fn broken(&self, disk: u64, fault: &str) -> ReplicaView {
        ReplicaView {
            range: self.range,
            replica: ReplicaId { store: disk, counter: self.counter },
            role: Role::Stopped,
            term: 0,
            leader: None,
            config: 0,
            changing: false,
            voters: BTreeMap::new(),
            learners: BTreeMap::new(),
            last: (0, 0),
            committed: 0,
            applied: 0,
            matched: BTreeMap::new(),
            working_since: None,
            fault: Some(fault.to_owned()),
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = vec![FORMAT];
        out.put_u8(match self.state {
            State::Founded => 0,
            State::Joined => 1,
            State::Retired => 2,
            State::Archived => 3,
        });
        put_range(&mut out, &self.range);
        put_prefixed(&mut out, self.store.as_bytes());
        // Releases up to 0.3.0 must be able to read the records until the first promotion of a later one.
        if self.term != Term::default() {
            put_term(&mut out, self.term);
        }
        out
    }

    /// Decodes a record. A record of a node without a cluster has no lineage. The random ID of the disk then serves
    /// as lineage, because no other node has it.
    fn decode(counter: u64, bytes: Bytes, disk: u64) -> Result<Self, WireError> {
        let mut r = Reader::new(bytes);
        let (state, range) = match r.u8()? {
            FORMAT_ALONE => {
                let epoch = r.u64()?;
                (State::Founded, RangeId { id: r.u64()?, lineage: disk, epoch })
            }
            FORMAT => {
                let state = match r.u8()? {
                    0 => State::Founded,
                    1 => State::Joined,
                    2 => State::Retired,
                    3 => State::Archived,
                    other => {
                        return Err(WireError::Invalid { what: "the state of a replica", value: u64::from(other) });
                    }
                };
                (state, read_range(&mut r)?)
            }
            other => return Err(WireError::UnknownFormat(other)),
        };
        let store = r.text("name of a store")?.to_string();
        let term = if r.is_empty() { Term::default() } else { read_term(&mut r)? };
        r.finish().map(|()| Self { counter, store, range, state, term })
    }
}

pub(super) fn damaged(error: WireError) -> KvError {
    KvError { doing: "read the records of the replicas", cause: error.to_string() }
}

/// Reads the records of all replicas on a disk.
pub(super) fn read_records(log: &dyn Engine, disk: u64) -> Result<Vec<Record>, KvError> {
    let mut records = Vec::new();
    let mut broken = None;
    let mut slot = 1;
    // Seek to each record separately, because the replicas' logs are between the records.
    loop {
        let mut found = None;
        log.scan(&slot_key(Slot(slot), 0)..&[0xff; 9], &mut |key, _| {
            found = key.get(..8).and_then(|b| b.try_into().ok()).map(u64::from_be_bytes);
            Visit::Enough
        })?;
        let Some(counter) = found else { break };
        if let Some(bytes) = log.get(&slot_key(Slot(counter), RECORD))? {
            match Record::decode(counter, bytes, disk) {
                Ok(record) => records.push(record),
                Err(error) => broken = Some(error),
            }
        }
        slot = counter + 1;
    }
    match broken {
        Some(error) => Err(damaged(error)),
        None => Ok(records),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_survives_and_one_of_a_node_that_was_alone_gets_its_own_lineage() {
        for (number, state) in (0..).zip([State::Founded, State::Joined, State::Retired, State::Archived]) {
            let (range, term) = (RangeId { id: 1, lineage: 2, epoch: 3 }, Term { number, id: 5 * number });
            let record = Record { counter: 4, store: "inbox".into(), range, state, term };
            assert_eq!(Record::decode(4, record.encode().into(), 9), Ok(record));
        }
        let mut old = vec![FORMAT_ALONE];
        old.put_u64(1);
        old.put_u64(7);
        put_prefixed(&mut old, b"dist");
        let range = RangeId { id: 7, lineage: 9, epoch: 1 };
        let expected = Record { counter: 4, store: "dist".into(), range, state: State::Founded, term: Term::default() };
        assert_eq!(Record::decode(4, old.into(), 9), Ok(expected));
    }
}
