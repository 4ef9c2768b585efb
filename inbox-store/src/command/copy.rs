//! Encoding of the commands that move the sessions from a single range to several new ones.

use super::insert::{InsertCommand, read_insert};
use super::{COPY, INSERT_DURING, STEP, begin, read_list};
use crate::schema::body::BodyId;
use base_types::wire::{Reader, WireError, put_prefixed, put_varint};
use bytes::{BufMut, Bytes};

/// First format version of the Raft log in which the steps name the new ranges.
pub(crate) const SPREADING_FORMAT: u32 = 4;
/// First format version of the Raft log in which the new ranges store how recoveries have affected their sessions.
pub(crate) const HISTORY_FORMAT: u32 = 5;

/// Step of the move, after which a range is in another [`Stage`](crate::schema::spreading::Stage). The numbers are in
/// the persisted log: never change or reuse one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Step {
    /// Begins to copy to the chosen ranges. Without their number, as release 0.2.0 sends it, the step also ends an
    /// earlier attempt and its freeze.
    Begin = 1,
    /// Stores which percentage of the keys is copied.
    Progress = 2,
    /// Makes the single range refuse all changes.
    Freeze = 3,
    /// Gives the sessions to the new ranges. Only [`Step::Reopen`] takes them back.
    Give = 4,
    /// Deletes the old data of the single range.
    Empty = 5,
    /// Prepares a new range for copies, and deletes those of earlier attempts.
    Fill = 6,
    /// Makes a new range serve the sessions that it has got.
    Serve = 7,
    /// Makes a new range load each session into memory of which it gets a key from now on. It then gets a key of each
    /// session, a few at a time, because loading all at once would stop the other Raft groups of its nodes.
    Load = 8,
    /// Chooses the new ranges, before they are created.
    Choose = 9,
    /// Gives the new ranges up. If the attempt has frozen the single range, the range serves again.
    GiveUp = 10,
    /// Confirms that a new range has all its copies.
    Seal = 11,
    /// Tells the single range that new ranges serve its sessions. A recovery may have lost that, and release 0.2.0 did
    /// not store which ranges these are.
    Confirm = 12,
    /// Takes the sessions back from the new ranges, because a promoted region lacks some of them. Log format 5.
    Reopen = 13,
    /// Tells a new range when the single range was last recovered. Needs [`HISTORY_FORMAT`].
    Inherit = 14,
    /// Like [`Step::Serve`], and stores whether the range has lost its copies. Needs [`HISTORY_FORMAT`].
    ServeAndRecord = 15,
}

/// Change of a new range that repeats one of the single range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Put { key: Bytes, value: Bytes },
    Delete { key: Bytes },
    DeleteRange { start: Bytes, end: Bytes },
}

/// Copies for one new range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Copies {
    /// Messages that several queue entries share. Each entry in `changes` that refers to one has it here.
    pub(crate) bodies: Vec<(BodyId, Bytes)>,
    pub(crate) changes: Vec<Change>,
}

// These numbers are in the persisted log: never change or reuse one.
const PUT: u8 = 1;
const DELETE: u8 = 2;
const DELETE_RANGE: u8 = 3;

/// Encodes a step of the move. `value` is the percentage for [`Step::Progress`], the number of copies so far for
/// [`Step::Load`] and [`Step::Seal`], the time for [`Step::Inherit`], and otherwise the number of the new ranges, or 0
/// if the step does not need it.
pub(crate) fn step(attempt: u64, step: Step, value: u64) -> Bytes {
    let mut out = begin(STEP, 20);
    out.put_u8(step as u8);
    put_varint(&mut out, attempt);
    put_varint(&mut out, value);
    out.into()
}

pub(super) fn read_step(r: &mut Reader) -> Result<(u64, Step, u64), WireError> {
    let steps = [
        Step::Begin,
        Step::Progress,
        Step::Freeze,
        Step::Give,
        Step::Empty,
        Step::Fill,
        Step::Serve,
        Step::Load,
        Step::Choose,
        Step::GiveUp,
        Step::Seal,
        Step::Confirm,
        Step::Reopen,
        Step::Inherit,
        Step::ServeAndRecord,
    ];
    let code = r.u8()?;
    let invalid = WireError::Invalid { what: "a step of the spreading of the sessions", value: u64::from(code) };
    let step = steps.into_iter().find(|step| *step as u8 == code).ok_or(invalid)?;
    Ok((r.varint()?, step, r.varint()?))
}

/// Encodes copies for a new range. `number` counts the copies of this attempt for this range, from 0.
pub(crate) fn copy(attempt: u64, number: u64, copies: &Copies) -> Bytes {
    let mut out = begin(COPY, 4096);
    put_varint(&mut out, attempt);
    put_varint(&mut out, number);
    put_varint(&mut out, copies.bodies.len() as u64);
    for (id, message) in &copies.bodies {
        put_varint(&mut out, id.incarnation);
        put_varint(&mut out, id.seq);
        put_prefixed(&mut out, message);
    }
    put_varint(&mut out, copies.changes.len() as u64);
    for change in &copies.changes {
        let (kind, first, second) = match change {
            Change::Put { key, value } => (PUT, key, Some(value)),
            Change::Delete { key } => (DELETE, key, None),
            Change::DeleteRange { start, end } => (DELETE_RANGE, start, Some(end)),
        };
        out.put_u8(kind);
        put_prefixed(&mut out, first);
        second.into_iter().for_each(|second| put_prefixed(&mut out, second));
    }
    out.into()
}

pub(super) fn read_copy(r: &mut Reader) -> Result<(u64, u64, Copies), WireError> {
    let (attempt, number) = (r.varint()?, r.varint()?);
    let body = |r: &mut Reader| Ok((BodyId { incarnation: r.varint()?, seq: r.varint()? }, r.prefixed()?));
    let bodies = read_list(r, body)?;
    let changes = read_list(r, |r| {
        Ok(match r.u8()? {
            PUT => Change::Put { key: r.prefixed()?, value: r.prefixed()? },
            DELETE => Change::Delete { key: r.prefixed()? },
            DELETE_RANGE => Change::DeleteRange { start: r.prefixed()?, end: r.prefixed()? },
            other => return Err(WireError::Invalid { what: "the kind of a copied change", value: u64::from(other) }),
        })
    })?;
    Ok((attempt, number, Copies { bodies, changes }))
}

/// Encodes a command that queues a message only if the attempt with this number is the latest one. `insert` is the
/// encoded command without this condition.
pub(crate) fn insert_during(attempt: u64, insert: &Bytes) -> Bytes {
    let mut out = begin(INSERT_DURING, 10 + insert.len());
    put_varint(&mut out, attempt);
    // The insert has a format version and a kind too.
    out.put_slice(insert.get(2..).unwrap_or_default());
    out.into()
}

pub(super) fn read_insert_during(mut r: Reader) -> Result<(u64, InsertCommand), WireError> {
    Ok((r.varint()?, read_insert(r)?))
}

#[cfg(test)]
mod tests {
    use super::super::{Command, insert};
    use super::*;
    use crate::testing::{insert as request, to};
    use inbox_api::Origin;

    #[test]
    fn copies_are_read_as_they_were_and_every_cut_is_refused() {
        let (key, value) = (Bytes::from_static(b"key"), Bytes::from_static(b"value"));
        let copies = Copies {
            bodies: vec![(BodyId { incarnation: 1 << 40, seq: 7 }, Bytes::from_static(b"message"))],
            changes: vec![
                Change::Put { key: key.clone(), value: value.clone() },
                Change::Delete { key: key.clone() },
                Change::DeleteRange { start: key, end: value },
            ],
        };
        let command = copy(300, 5, &copies);
        assert!((0..command.len()).all(|cut| Command::decode(command.slice(..cut)).is_err()));
        let Ok(Command::Copy { attempt: 300, number: 5, copies: read }) = Command::decode(command) else {
            panic!("expected copies")
        };
        assert_eq!(read, copies);
    }

    #[test]
    fn an_insert_keeps_its_content_when_it_gets_the_number_of_an_attempt() {
        let request = request(b"1", vec![to("c", 300)]);
        let plain = insert(&request, &request.receivers, &Origin::None, None, Default::default());
        let Ok(Command::Insert(want)) = Command::decode(plain.clone()) else { panic!("expected an insert") };
        let Ok(Command::InsertDuring { attempt: 70_000, insert }) = Command::decode(insert_during(70_000, &plain))
        else {
            panic!("expected an insert with a number")
        };
        assert_eq!((insert.receivers, insert.body), (want.receivers, want.body));
    }
}
