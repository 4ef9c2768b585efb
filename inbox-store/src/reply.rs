//! Replies of the state machine to commands that change persistent sessions. Layout: one byte of status, then the data
//! of the reply.

use crate::command::{read_list, read_packet_id};
use crate::schema::assigned::{Assignment, put_receiver, put_receivers, read_receiver, read_receivers};
use crate::schema::subscription;
use crate::transfer::import::Added;
use base_types::wire::{Reader, WireError, put_varint};
use base_types::{SubscriptionFilter, SubscriptionOptions};
use bytes::{BufMut, Bytes};
use inbox_api::{AttachError, Attached, DropCause, InboxError, InboxReceiver, InsertOutcome, SessionVersion};
use std::ops::Range;
use stream_api::Refusal;

const OK: u8 = 0;
const FENCED: u8 = 1;
const NOT_OWNER: u8 = 2;
const NOT_UNDERSTOOD: u8 = 3;
const SUPERSEDED: u8 = 4;
const MOVING: u8 = 5;
const NO_PARTITION: u8 = 6;

pub(crate) const fn done() -> Bytes {
    Bytes::from_static(&[OK])
}

pub(crate) const fn fenced() -> Bytes {
    Bytes::from_static(&[FENCED])
}

pub(crate) const fn not_owner() -> Bytes {
    Bytes::from_static(&[NOT_OWNER])
}

pub(crate) const fn superseded() -> Bytes {
    Bytes::from_static(&[SUPERSEDED])
}

/// Encodes the refusal of a change because the sessions are moving to other ranges, or have moved.
pub(crate) const fn moving() -> Bytes {
    Bytes::from_static(&[MOVING])
}

pub(crate) fn is_moving(reply: &Bytes) -> bool {
    reply[..] == [MOVING]
}

/// Encodes the refusal of a message, because the range lacks a stream that must store it.
pub(crate) const fn no_partition() -> Bytes {
    Bytes::from_static(&[NO_PARTITION])
}

pub(crate) const fn not_understood() -> Bytes {
    Bytes::from_static(&[NOT_UNDERSTOOD])
}

fn outcome_code(outcome: InsertOutcome) -> u8 {
    match outcome {
        InsertOutcome::Stored => 0,
        InsertOutcome::Dropped(DropCause::QueueFullOldest) => 1,
        InsertOutcome::Dropped(DropCause::QueueFullNewest) => 2,
        InsertOutcome::Dropped(DropCause::QueueFullRejected) => 3,
        InsertOutcome::Dropped(DropCause::Expired) => 4,
        InsertOutcome::NoInbox => 5,
        InsertOutcome::Repeated => 6,
    }
}

fn outcome(code: u8) -> Result<InsertOutcome, WireError> {
    Ok(match code {
        0 => InsertOutcome::Stored,
        1 => InsertOutcome::Dropped(DropCause::QueueFullOldest),
        2 => InsertOutcome::Dropped(DropCause::QueueFullNewest),
        3 => InsertOutcome::Dropped(DropCause::QueueFullRejected),
        4 => InsertOutcome::Dropped(DropCause::Expired),
        5 => InsertOutcome::NoInbox,
        6 => InsertOutcome::Repeated,
        other => return Err(WireError::Invalid { what: "the outcome of queueing a message", value: u64::from(other) }),
    })
}

/// Encodes the outcomes of queueing a message, one for each receiver. If all of them are equal, as is usual, only one
/// is written.
pub(crate) fn outcomes(outcomes: &[InsertOutcome]) -> Bytes {
    match outcomes.first() {
        None | Some(InsertOutcome::Stored) if outcomes.iter().all(|o| *o == InsertOutcome::Stored) => {
            Bytes::from_static(&[OK, 0])
        }
        Some(first) if outcomes.iter().all(|o| o == first) => Bytes::copy_from_slice(&[OK, outcome_code(*first)]),
        _ => std::iter::once(OK).chain(outcomes.iter().map(|o| outcome_code(*o))).collect(),
    }
}

pub(crate) fn all_repeated() -> Bytes {
    Bytes::from_static(&[OK, 6])
}

pub(crate) fn flags(flags: &[bool]) -> Bytes {
    std::iter::once(OK).chain(flags.iter().map(|&flag| u8::from(flag))).collect()
}

pub(crate) fn subscribed(existed: &[bool], next_seq: Option<u64>) -> Bytes {
    let mut out = flags(existed).to_vec();
    next_seq.into_iter().for_each(|seq| put_varint(&mut out, seq));
    out.into()
}

pub(crate) fn detached_runs(count: u64, next: Option<u64>) -> Bytes {
    let mut out = vec![OK];
    put_varint(&mut out, count);
    put_varint(&mut out, next.unwrap_or(0));
    out.into()
}

/// Byte before [`Numbered::first_members`].
const IS_REPETITION: u8 = 1;

/// Number of a QoS 2 message with receivers in several ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Numbered {
    pub(crate) number: u64,
    /// Number below which all messages of the same publisher are settled.
    pub(crate) settled: u64,
    /// If the message is a repetition: the sessions that shared subscriptions chose when it came first.
    pub(crate) first_members: Option<Vec<InboxReceiver>>,
}

/// Encodes the number of a QoS 2 message. `None` if the message is queued for all receivers already.
pub(crate) fn numbered(numbered: Option<&Numbered>) -> Bytes {
    let mut out = vec![OK];
    let Some(Numbered { number, settled, first_members }) = numbered else { return out.into() };
    put_varint(&mut out, *number);
    put_varint(&mut out, *settled);
    if let Some(members) = first_members {
        out.put_u8(IS_REPETITION);
        put_receivers(&mut out, members);
    }
    out.into()
}

/// Receiver of a message that a session gives away.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Assigned {
    /// The message is no longer there: somebody got it before.
    Gone,
    /// No persistent session was chosen.
    Nobody,
    To {
        chosen: Assignment,
        /// Lowest [`Assignment::number`] of the session with which an insert may still be repeated.
        settled: u64,
    },
}

pub(crate) fn assigned(assigned: &Assigned) -> Bytes {
    let mut out = vec![OK];
    match assigned {
        Assigned::Gone => out.put_u8(0),
        Assigned::Nobody => out.put_u8(1),
        Assigned::To { chosen, settled } => {
            out.put_u8(2);
            put_receiver(&mut out, &chosen.receiver);
            if let Some(number) = chosen.number {
                put_varint(&mut out, number);
                put_varint(&mut out, *settled);
            }
        }
    }
    out.into()
}

/// Returns the numbers of unsent messages that use each packet id once. Nodes of release 0.3.0 can read no other
/// [`Attached::unfreed`].
pub(crate) fn all_ids(first_seq: u64, sent_upto: u64) -> Range<u64> {
    let start = first_seq.max(sent_upto);
    start..start.saturating_add(inbox_api::PACKET_IDS)
}

pub(crate) fn attached(attached: &Attached) -> Bytes {
    let mut out = Vec::with_capacity(32 + 32 * attached.subscriptions.len());
    out.put_u8(OK);
    let version = attached.version.unwrap_or(SessionVersion { incarnation: 0, attach: 0 });
    put_varint(&mut out, version.incarnation);
    put_varint(&mut out, version.attach);
    out.put_u8(u8::from(attached.session_present));
    put_varint(&mut out, attached.first_seq);
    put_varint(&mut out, attached.sent_upto);
    put_varint(&mut out, attached.inbound.len() as u64);
    for id in &attached.inbound {
        put_varint(&mut out, u64::from(id.get()));
    }
    put_varint(&mut out, attached.released.len() as u64);
    for &seq in &attached.released {
        put_varint(&mut out, seq);
    }
    put_varint(&mut out, attached.subscriptions.len() as u64);
    for (filter, options) in &attached.subscriptions {
        filter.encode_to(&mut out);
        options.encode_to(&mut out);
    }
    // Nodes of earlier releases can't read the rest, and send no command that leads to it.
    let has_last_fields = attached.ended_subscriptions > 0
        || attached.forgotten_upto > 0
        || attached.may_lack_routes
        || !attached.leaving.is_empty();
    if !attached.unfreed.is_empty() || !attached.retained_due.is_empty() || has_last_fields {
        match &attached.unfreed {
            none if none.is_empty() => out.put_u8(0),
            all if *all == all_ids(attached.first_seq, attached.sent_upto) => out.put_u8(1),
            some => {
                out.put_u8(2);
                put_varint(&mut out, some.start);
                put_varint(&mut out, some.end);
            }
        }
        put_varint(&mut out, attached.retained_due.len() as u64);
        for (index, after) in &attached.retained_due {
            put_varint(&mut out, *index as u64);
            subscription::put_due(&mut out, &Some(after.clone()));
        }
    }
    if has_last_fields {
        put_varint(&mut out, attached.ended_subscriptions);
        put_varint(&mut out, attached.forgotten_upto);
        out.put_u8(u8::from(attached.may_lack_routes));
        attached.leaving.iter().for_each(|seq| put_varint(&mut out, *seq));
    }
    out.into()
}

/// Checks the status in the reply to a session command, and returns a reader for the rest.
fn body(reply: Bytes) -> Result<Reader, AttachError> {
    let mut r = Reader::new(reply);
    match r.u8() {
        Ok(OK) => Ok(r),
        Ok(FENCED) => Err(InboxError::Fenced.into()),
        Ok(NOT_OWNER) => Err(AttachError::NotOwner),
        Ok(SUPERSEDED) => Err(AttachError::Superseded),
        Ok(MOVING) => Err(InboxError::Moving.into()),
        Ok(NO_PARTITION) => {
            Err(InboxError::Unavailable { cause: "a stream for this topic is being created or repaired".into() }.into())
        }
        Ok(NOT_UNDERSTOOD) => {
            Err(InboxError::Unavailable { cause: "the replicas can't decode the command".into() }.into())
        }
        Ok(_) | Err(_) => Err(InboxError::Unknown.into()),
    }
}

fn open(reply: Bytes) -> Result<Reader, InboxError> {
    body(reply).map_err(|error| match error {
        AttachError::Inbox(error) => error,
        AttachError::NotOwner | AttachError::Superseded => InboxError::Fenced,
    })
}

/// Returns the error for a reply that can't be decoded: the command was applied, but its outcome is unknown.
fn unreadable(_: WireError) -> InboxError {
    InboxError::Unknown
}

/// Encodes the outcome of a command that changes a stream.
pub(crate) fn stream(outcome: Result<(), Refusal>) -> Bytes {
    stream_api::encode(&outcome, vec![OK]).into()
}

pub(crate) fn read_stream(reply: Bytes) -> Result<Result<(), Refusal>, InboxError> {
    stream_api::decode(&open(reply)?.rest()).map_err(unreadable)
}

/// Encodes what the import of a part of a session has added.
pub(crate) fn added(added: Added) -> Bytes {
    let mut out = vec![OK, added.is_changed.into()];
    put_varint(&mut out, added.messages);
    out.into()
}

/// Decodes [`added`]. Returns `None` for the reply of release 0.3.0, which has no numbers.
pub(crate) fn read_added(reply: Bytes) -> Result<Option<Added>, InboxError> {
    let mut r = open(reply)?;
    Ok(r.u8().and_then(|is_changed| Ok(Added { is_changed: is_changed != 0, messages: r.varint()? })).ok())
}

pub(crate) fn read_done(reply: Bytes) -> Result<(), InboxError> {
    open(reply).map(drop)
}

pub(crate) fn read_outcomes(reply: Bytes, receivers: usize) -> Result<Vec<InsertOutcome>, InboxError> {
    let codes = open(reply)?.rest();
    match *codes {
        [code] => {
            let outcome = outcome(code).map_err(unreadable)?;
            // An insert without receivers gets one outcome if it is a repetition.
            let count = receivers.max(usize::from(outcome == InsertOutcome::Repeated));
            Ok(vec![outcome; count])
        }
        _ if codes.len() == receivers => codes.iter().map(|&code| outcome(code).map_err(unreadable)).collect(),
        _ => Err(InboxError::Unknown),
    }
}

pub(crate) fn read_flags(reply: Bytes) -> Result<Vec<bool>, InboxError> {
    Ok(open(reply)?.rest().iter().map(|&flag| flag != 0).collect())
}

/// Decodes the reply that [`subscribed`] has encoded for `count` subscriptions. A missing number is 0.
pub(crate) fn read_subscribed(reply: Bytes, count: usize) -> Result<(Vec<bool>, u64), InboxError> {
    let mut r = open(reply)?;
    let existed = r.bytes(count).map_err(unreadable)?.iter().map(|&flag| flag != 0).collect();
    Ok((existed, if r.is_empty() { 0 } else { r.varint().map_err(unreadable)? }))
}

/// Decodes how many sessions were marked as disconnected, and the session number from which the next command has to
/// continue. This number is `None` if no session is left.
pub(crate) fn read_detached_runs(reply: Bytes) -> Result<(u64, Option<u64>), InboxError> {
    let mut r = open(reply)?;
    let count = r.varint().map_err(unreadable)?;
    let next = r.varint().map_err(unreadable)?;
    Ok((count, Some(next).filter(|&next| next > 0)))
}

/// Decodes the reply that [`numbered`] has encoded.
pub(crate) fn read_numbered(reply: Bytes) -> Result<Option<Numbered>, InboxError> {
    let mut r = open(reply)?;
    let mut read = || {
        if r.is_empty() {
            return Ok(None);
        }
        let (number, settled) = (r.varint()?, r.varint()?);
        let is_repetition = !r.is_empty() && r.u8()? == IS_REPETITION;
        let first_members = is_repetition.then(|| read_receivers(&mut r)).transpose()?;
        Ok(Some(Numbered { number, settled, first_members }))
    };
    read().map_err(unreadable)
}

pub(crate) fn read_assigned(reply: Bytes) -> Result<Assigned, InboxError> {
    let mut r = open(reply)?;
    let mut read = || match r.u8()? {
        0 => Ok(Assigned::Gone),
        1 => Ok(Assigned::Nobody),
        _ => {
            let receiver = read_receiver(&mut r)?;
            let (number, settled) = if r.is_empty() { (None, 0) } else { (Some(r.varint()?), r.varint()?) };
            Ok(Assigned::To { chosen: Assignment { receiver, number }, settled })
        }
    };
    read().map_err(unreadable)
}

pub(crate) fn read_attached(reply: Bytes) -> Result<Attached, AttachError> {
    fn read(mut r: Reader) -> Result<Attached, WireError> {
        let version = SessionVersion { incarnation: r.varint()?, attach: r.varint()? };
        let session_present = r.u8()? != 0;
        let (first_seq, sent_upto) = (r.varint()?, r.varint()?);
        let inbound = read_list(&mut r, read_packet_id)?;
        let released = read_list(&mut r, Reader::varint)?;
        let subscriptions =
            read_list(&mut r, |r| Ok((SubscriptionFilter::decode(r)?.detached(), SubscriptionOptions::decode(r)?)))?;
        let (mut unfreed, mut retained_due) = (0..0, Vec::new());
        if !r.is_empty() {
            unfreed = match r.u8()? {
                0 => 0..0,
                1 => all_ids(first_seq, sent_upto),
                _ => r.varint()?..r.varint()?,
            };
            let index = |r: &mut Reader| r.varint().map(|index| usize::try_from(index).unwrap_or(usize::MAX));
            retained_due = read_list(&mut r, |r| Ok((index(r)?, subscription::read_after(r)?)))?;
        }
        let (ended_subscriptions, forgotten_upto, may_lack_routes) =
            if r.is_empty() { (0, 0, false) } else { (r.varint()?, r.varint()?, r.u8()? != 0) };
        let leaving = std::iter::from_fn(|| (!r.is_empty()).then(|| r.varint())).collect::<Result<_, _>>()?;
        let version = Some(version).filter(|version| version.attach > 0);
        Ok(Attached {
            version,
            session_present,
            subscriptions,
            inbound,
            released,
            first_seq,
            sent_upto,
            retained_due,
            may_lack_routes,
            unfreed,
            forgotten_upto,
            ended_subscriptions,
            leaving,
        })
    }
    read(body(reply)?).map_err(|error| unreadable(error).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::PacketId;
    use bytestring::ByteString;

    #[test]
    fn outcomes_survive_the_wire() {
        let stored = InsertOutcome::Stored;
        let dropped = InsertOutcome::Dropped(DropCause::QueueFullRejected);
        for case in [vec![], vec![stored; 3], vec![dropped; 2], vec![stored, InsertOutcome::NoInbox, dropped]] {
            assert_eq!(read_outcomes(outcomes(&case), case.len()), Ok(case));
        }
        assert_eq!(outcomes(&[stored; 1000]).len(), 2);
        assert_eq!(read_outcomes(all_repeated(), 0), Ok(vec![InsertOutcome::Repeated]));
        assert_eq!(read_outcomes(fenced(), 1), Err(InboxError::Fenced));
    }

    #[test]
    fn what_is_attached_survives_the_wire() {
        let filter = SubscriptionFilter::parse(&ByteString::from_static("$share/g/a/#")).unwrap();
        let full = Attached {
            version: Some(SessionVersion { incarnation: 7, attach: 3 }),
            session_present: true,
            subscriptions: vec![(filter, SubscriptionOptions::default())],
            inbound: vec![PacketId::new(9).unwrap()],
            released: vec![5, 4],
            first_seq: 4,
            sent_upto: 6,
            retained_due: vec![(0, None), (0, Some(base_types::TopicName::new("a/b").unwrap()))],
            may_lack_routes: true,
            unfreed: all_ids(4, 6),
            forgotten_upto: 8,
            ended_subscriptions: 2,
            leaving: vec![4, 300],
        };
        assert_eq!(read_attached(attached(&full)), Ok(full.clone()));
        let none = Attached { version: None, session_present: false, unfreed: 9..12, ended_subscriptions: 0, ..full };
        assert_eq!(read_attached(attached(&none)), Ok(none));
        assert_eq!(read_attached(not_owner()), Err(AttachError::NotOwner));
    }
}
