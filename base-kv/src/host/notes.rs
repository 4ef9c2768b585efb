//! Additional records of a replica: its promise to take no further part in its Raft group, because a recovery continues
//! the range with a new group; the origin of a recovered group; and the reason why the replica's data was set aside on
//! disk.
//!
//! Each of these records has a key of its own, so that releases that don't know it can still read the replica's main
//! record.

use super::record::damaged;
use crate::engine::Engine;
use crate::raft::wire::{put_range, read_range};
use crate::raft::{
    ARCHIVED, COMPLETE_BEFORE, Change, ESTIMATE, GIVEN_UP, LeaderId, LogId, ORIGIN, PROMISE, Promise, REPORT, SEALED,
    Slot,
};
use crate::raft::{
    put_log_id, put_replica, put_standing, read_log_id, read_standing, replica as read_replica, slot_key,
};
use base_kv_api::recovery::{Answer, Fork, Member, RecoveryReport};
use base_kv_api::{KvError, RangeId, ReplicaId};
use base_types::wire::{Reader, WireError, put_prefixed, put_varint};
use base_types::{NodeId, WallMs};
use bytes::{BufMut, Bytes};

/// An additional record of a replica, stored under a key of its own.
pub(super) trait Note: Sized {
    const KEY: u8;

    fn put(&self, out: &mut Vec<u8>);

    fn read(r: &mut Reader) -> Result<Self, WireError>;

    /// Returns the change that stores the record on disk.
    fn change(&self, slot: Slot) -> Change {
        let mut out = vec![FORMAT];
        self.put(&mut out);
        Change::Put(slot_key(slot, Self::KEY), out)
    }

    fn find(log: &dyn Engine, slot: Slot) -> Result<Option<Self>, KvError> {
        let Some(bytes) = log.get(&slot_key(slot, Self::KEY))? else { return Ok(None) };
        Self::decode(bytes).map(Some).map_err(damaged)
    }

    fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let mut r = Reader::new(bytes);
        match r.u8()? {
            FORMAT => {}
            other => return Err(WireError::UnknownFormat(other)),
        }
        let note = Self::read(&mut r)?;
        r.finish().map(|()| note)
    }
}

const FORMAT: u8 = 1;

/// The origin of a Raft group that a recovery began. Every replica of that group stores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    /// The range, with the number (epoch) of the Raft group that it had before the recovery.
    pub(super) before: RangeId,
    /// The last log entry that the new group and the old one have in common.
    pub(super) fork: Option<LogId>,
    /// The original replica, whose data the recovery has copied. Only the node that did the recovery has it; `None` on
    /// all other nodes.
    pub(super) parent: Option<Slot>,
}

impl Origin {
    /// Returns what the new group has in common with the group `earlier`. That is known only for the group that it
    /// continues. The log IDs of any other one, such as that of a competing recovery, can't be compared with its own.
    pub(super) fn fork_from(&self, earlier: &RangeId) -> Fork<LogId> {
        self.fork.filter(|_| self.before == *earlier).map_or(Fork::Unknown, Fork::At)
    }
}

/// The time at which a replica's data was set aside on disk, and the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Archived {
    pub(super) at: WallMs,
    /// The range that the node uses instead of the replica's range: it holds the same part of the same store, but
    /// belongs to another cluster or, because of a recovery, to another Raft group. If the replica was damaged, it can
    /// be the same range.
    pub(super) successor: Option<RangeId>,
    /// The stored form of a [`Fork`], see [`Self::new`].
    fork: Option<LogId>,
}

impl Archived {
    /// Creates the note. [`Fork::Unknown`] is stored as the first log entry, which has no write, and
    /// [`Fork::Disjoint`] as none. Release 0.3.0 reads both correctly.
    pub(super) fn new(at: WallMs, successor: Option<RangeId>, fork: Fork<LogId>) -> Self {
        let fork = match fork {
            Fork::At(id) => Some(id),
            Fork::Disjoint => None,
            Fork::Unknown => Some(LogId::new(LeaderId { term: 0, node_id: ReplicaId::default() }, 0)),
        };
        Self { at, successor, fork }
    }

    /// Returns what the successor has in common with the archived replica, which belonged to `range`.
    pub(super) fn fork_from(&self, range: &RangeId) -> Fork {
        match self.fork {
            Some(id) if id.index > 0 => Fork::At((id.committed_leader_id().term, id.index)),
            // Release 0.3.0 stored no entry for a damaged replica either, whose successor is its own Raft group.
            None if self.successor.is_some_and(|it| it.lineage != range.lineage || it.succeeds(range)) => {
                Fork::Disjoint
            }
            _ => Fork::Unknown,
        }
    }
}

/// Marks an archived replica whose cluster an operator gave up for another one.
pub(super) struct GivenUp;

impl Note for GivenUp {
    const KEY: u8 = GIVEN_UP;

    fn put(&self, _: &mut Vec<u8>) {}

    fn read(_: &mut Reader) -> Result<Self, WireError> {
        Ok(Self)
    }
}

/// Time before which a replica has every acknowledged write, in milliseconds since 1970.
pub(super) struct CompleteBefore(pub(super) u64);

impl Note for CompleteBefore {
    const KEY: u8 = COMPLETE_BEFORE;

    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.0);
    }

    fn read(r: &mut Reader) -> Result<Self, WireError> {
        r.u64().map(Self)
    }
}

impl Note for Promise {
    const KEY: u8 = PROMISE;

    fn put(&self, out: &mut Vec<u8>) {
        put_range(out, &self.to);
        out.put_u8(u8::from(self.survivor.is_some()));
        if let Some((replica, node)) = self.survivor {
            put_replica(out, replica);
            out.put_u64(node.0);
        }
    }

    fn read(r: &mut Reader) -> Result<Self, WireError> {
        let to = read_range(r)?;
        let survivor = if r.u8()? == 0 { None } else { Some((read_replica(r)?, NodeId(r.u64()?))) };
        Ok(Self { to, survivor })
    }
}

impl Note for Origin {
    const KEY: u8 = ORIGIN;

    fn put(&self, out: &mut Vec<u8>) {
        put_range(out, &self.before);
        put_log_id(out, self.fork.as_ref());
        out.put_u64(self.parent.map_or(0, |slot| slot.0));
    }

    fn read(r: &mut Reader) -> Result<Self, WireError> {
        let (before, fork) = (read_range(r)?, read_log_id(r)?);
        Ok(Self { before, fork, parent: Some(Slot(r.u64()?)).filter(|slot| slot.0 != 0) })
    }
}

impl Note for Archived {
    const KEY: u8 = ARCHIVED;

    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.at.0);
        out.put_u8(u8::from(self.successor.is_some()));
        self.successor.iter().for_each(|successor| put_range(out, successor));
        put_log_id(out, self.fork.as_ref());
    }

    fn read(r: &mut Reader) -> Result<Self, WireError> {
        let at = WallMs(r.u64()?);
        let successor = if r.u8()? == 0 { None } else { Some(read_range(r)?) };
        Ok(Self { at, successor, fork: read_log_id(r)? })
    }
}

impl Note for RecoveryReport {
    const KEY: u8 = REPORT;

    fn put(&self, out: &mut Vec<u8>) {
        put_prefixed(out, self.store.as_bytes());
        put_range(out, &self.before);
        put_range(out, &self.after);
        out.put_u64(self.at.0);
        put_replica(out, self.survivor);
        for number in [self.last.0, self.last.1, self.committed, self.others.len() as u64] {
            put_varint(out, number);
        }
        for member in &self.others {
            put_replica(out, member.replica);
            out.put_u64(member.node.0);
            out.put_u8(u8::from(member.votes));
            put_answer(out, &member.answer);
        }
        put_varint(out, self.known.len() as u64);
        for (replica, index) in &self.known {
            put_replica(out, *replica);
            put_varint(out, *index);
        }
        put_varint(out, self.lost_at_most.map_or(0, |lost| lost.saturating_add(1)));
    }

    fn read(r: &mut Reader) -> Result<Self, WireError> {
        let store = r.text("name of a store")?.to_string();
        let (before, after, at) = (read_range(r)?, read_range(r)?, WallMs(r.u64()?));
        let (survivor, last, committed) = (read_replica(r)?, (r.varint()?, r.varint()?), r.varint()?);
        let member = |r: &mut Reader| {
            let (replica, node, votes) = (read_replica(r)?, NodeId(r.u64()?), r.u8()? != 0);
            Ok(Member { replica, node, votes, answer: read_answer(r)? })
        };
        let others = (0..r.varint()?).map(|_| member(r)).collect::<Result<_, WireError>>()?;
        let known = (0..r.varint()?).map(|_| Ok((read_replica(r)?, r.varint()?))).collect::<Result<_, WireError>>()?;
        let lost_at_most = r.varint()?.checked_sub(1);
        // Release 0.1.0 reads this record, so the estimate has a record of its own.
        let lost_probably = None;
        Ok(Self { store, before, after, at, survivor, last, committed, others, known, lost_at_most, lost_probably })
    }
}

/// Value of [`RecoveryReport::lost_probably`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Estimate(pub(super) u64);

impl Note for Estimate {
    const KEY: u8 = ESTIMATE;

    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.0);
    }

    fn read(r: &mut Reader) -> Result<Self, WireError> {
        Ok(Self(r.varint()?))
    }
}

/// Value of [`Host::sealed_at`](super::Host::sealed_at).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sealed(pub(super) u64);

impl Note for Sealed {
    const KEY: u8 = SEALED;

    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.0);
    }

    fn read(r: &mut Reader) -> Result<Self, WireError> {
        Ok(Self(r.varint()?))
    }
}

fn put_answer(out: &mut Vec<u8>, answer: &Answer) {
    match answer {
        Answer::Here(standing) => {
            out.put_u8(0);
            put_standing(out, standing);
        }
        Answer::Unreachable => out.put_u8(1),
        Answer::Gone => out.put_u8(2),
        Answer::OtherEpoch(range) => {
            out.put_u8(3);
            put_range(out, range);
        }
        Answer::Silent(cause) => {
            out.put_u8(4);
            put_prefixed(out, cause.as_bytes());
        }
    }
}

fn read_answer(r: &mut Reader) -> Result<Answer, WireError> {
    Ok(match r.u8()? {
        0 => Answer::Here(read_standing(r)?),
        1 => Answer::Unreachable,
        2 => Answer::Gone,
        3 => Answer::OtherEpoch(read_range(r)?),
        4 => Answer::Silent(r.text("reason")?.to_string()),
        other => return Err(WireError::Invalid { what: "the answer of a member", value: u64::from(other) }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_kv_api::balance::Role;
    use base_kv_api::recovery::Standing;
    use std::fmt::Debug;

    fn survives<N: Note + PartialEq + Debug>(note: &N) {
        let Change::Put(key, bytes) = note.change(Slot(3)) else { panic!() };
        assert_eq!(key, slot_key(Slot(3), N::KEY));
        let bytes = Bytes::from(bytes);
        for cut in 0..bytes.len() {
            assert!(N::decode(bytes.slice(..cut)).is_err(), "cut at {cut}");
        }
        assert_eq!(N::decode(bytes).as_ref(), Ok(note));
    }

    #[test]
    fn an_unknown_fork_is_not_read_as_a_range_that_began_empty() {
        let range = |epoch| RangeId { id: 1, lineage: 2, epoch };
        let read = |epoch, fork| Archived::new(WallMs(77), Some(range(epoch)), fork).fork_from(&range(1));
        assert_eq!(read(9, Fork::At(LogId::new(LeaderId { term: 3, node_id: 4.into() }, 5))), Fork::At((3, 5)));
        assert_eq!(read(9, Fork::Unknown), Fork::Unknown);
        assert_eq!(read(9, Fork::Disjoint), Fork::Disjoint);
        assert_eq!(read(1, Fork::Disjoint), Fork::Unknown, "the note of a damaged replica from release 0.3.0");
    }

    #[test]
    fn a_recovery_knows_its_fork_only_from_the_group_that_it_continues() {
        let last = LogId::new(LeaderId { term: 3, node_id: ReplicaId::default() }, 40);
        let range = |epoch| RangeId { id: 0, lineage: 1, epoch };
        let origin = Origin { before: range(2), fork: Some(last), parent: None };
        let forks = [1, 2, 3].map(|epoch| origin.fork_from(&range(epoch)));
        assert_eq!(forks, [Fork::Unknown, Fork::At(last), Fork::Unknown]);
    }

    #[test]
    fn each_note_is_read_as_it_was_written_and_cuts_are_refused() {
        let range = |epoch| RangeId { id: 1, lineage: 2, epoch };
        let fork = Some(LogId::new(LeaderId { term: 3, node_id: 4.into() }, 5));
        survives(&Promise { to: range(9), survivor: None });
        survives(&Promise { to: range(9), survivor: Some((7.into(), NodeId(8))) });
        survives(&Origin { before: range(1), fork, parent: Some(Slot(4)) });
        survives(&Origin { before: range(1), fork: None, parent: None });
        survives(&Archived { at: WallMs(77), successor: Some(range(9)), fork });
        let standing = Standing {
            role: Role::Stopped,
            term: 300,
            last: (299, 7000),
            committed: 6999,
            working: true,
            working_since: Some(WallMs(1)),
            promised: Some(9),
        };
        let answers = [
            Answer::Here(standing),
            Answer::Unreachable,
            Answer::Gone,
            Answer::OtherEpoch(range(2)),
            Answer::Silent("busy".into()),
        ];
        let others = answers.into_iter().zip(1..);
        let others = others.map(|(answer, n)| Member { replica: n.into(), node: NodeId(n), votes: n != 2, answer });
        let report = RecoveryReport {
            store: "inbox".into(),
            before: range(1),
            after: range(9),
            at: WallMs(5),
            survivor: 9.into(),
            last: (4, 1000),
            committed: 990,
            others: others.collect(),
            known: [(1.into(), 1010)].into(),
            lost_at_most: Some(10),
            lost_probably: None,
        };
        survives(&report);
        survives(&RecoveryReport { lost_at_most: None, ..report });
        survives(&Estimate(300));
        survives(&Sealed(5));
    }
}
