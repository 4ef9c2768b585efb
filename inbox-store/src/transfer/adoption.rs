//! Import of persistent sessions from another cluster, which was created separately and then joined to this one. The
//! nodes of the other cluster have set its data aside on their disks. This module reads the sessions from there, and
//! splits them into parts, which are proposed as Raft commands.
//!
//! A session is imported in several parts: first its own state, then its subscriptions, then its queued messages, a
//! limited number at a time. Each part contains the number that the session had in the other cluster. The import
//! replaces this number by that of a session in this cluster.

use crate::command::{read_list, read_packet_id};
use crate::corrupt;
use crate::schema::cursor::EVERY;
use crate::schema::entry::{EntryBody, EntryHead};
use crate::schema::inbox::{Holder, InboxRecord, decode_policy, encode_policy, read_u32};
use crate::schema::will::WillRecord;
use crate::schema::{KeyKind, all_below, assigned, body, cursor, entry, inbox, released, subscription, will};
use base_kv_api::{KvError, KvRead, Visit};
use base_types::wire::{Reader, WireError, put_prefixed, put_varint};
use base_types::{ClientKey, PacketId, SubscriptionFilter, SubscriptionOptions, TopicName, WallMs};
use bytes::{BufMut, Bytes};
use bytestring::ByteString;
use inbox_api::{PendingWill, QueueLimits, SessionVersion, WillSender, copy_number};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

type Subscriptions = Vec<(SubscriptionFilter, SubscriptionOptions)>;
/// See [`crate::ImportedSession::retained_due`].
pub(crate) type RetainedDue = Vec<(usize, Option<TopicName>)>;

/// Part of the sessions that are imported from another cluster, small enough for one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Inbox(Box<Inbox>),
    /// Subscriptions, and those of them that still get retained messages. The latter require [`RESUMABLE_FORMAT`].
    Subscriptions(Subscriptions, RetainedDue),
    /// Queued messages in order, each with its number.
    Entries(Vec<(u64, EntryHead, Bytes)>),
    /// Like [`Self::Entries`], for messages of shared subscriptions. They can be returned under the name of the client
    /// if its session has ended. Requires [`RESUMABLE_FORMAT`].
    SharedEntries(ClientKey, Vec<(u64, EntryHead, Bytes)>),
    /// Like [`Self::Entries`], but only a message with the same number and content counts as a repetition: an archive
    /// includes log entries that were never committed. Requires [`RESUMABLE_FORMAT`].
    ArchivedEntries(Vec<(u64, EntryHead, Bytes)>),
    /// Will whose session is gone, or belongs to a later connection by now. A will without a due time is due now.
    Will {
        attach: u64,
        will: Box<WillRecord>,
        handling: WillHandling,
    },
}

/// Treatment of a will in an import.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WillHandling {
    /// Publishes the will when it is due, unless its client has returned by then.
    Schedule,
    /// Drops and counts the will, because its client has returned. A repeated import does not publish it either.
    Discard,
    /// Leaves the will for a later part, because its subscribers may not be imported yet.
    Postpone,
}

/// State of an imported session, without its subscriptions and its queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Inbox {
    pub(crate) id: ClientKey,
    pub(crate) owner: ByteString,
    pub(crate) expiry_secs: u32,
    pub(crate) limits: QueueLimits,
    /// Time at which the last connection ended. `None` if the client was connected: its connection counts as ended at
    /// the import.
    pub(crate) detached_at: Option<WallMs>,
    /// Number that is higher than that of any queued message.
    pub(crate) next: u64,
    pub(crate) sent_upto: u64,
    /// Numbers of the queued QoS 2 messages for which the client has sent PUBREC but not PUBCOMP, in the order of their
    /// PUBRECs.
    pub(crate) released: Vec<u64>,
    pub(crate) inbound: Vec<PacketId>,
    /// Whether the session comes from a backup, so that its number may be that of a session in this cluster.
    pub(crate) is_restored: bool,
    /// For a session from a backup: number below which later restores skip messages, even if this one is interrupted.
    /// `None` before [`RESUMABLE_FORMAT`], where they skip the whole queue.
    pub(crate) covered: Option<u64>,
    /// Requires `covered`.
    pub(crate) pause: Option<inbox::Pause>,
    /// Will of the last connection.
    pub(crate) will: Option<WillRecord>,
    /// Anything but [`WillHandling::Schedule`] requires [`RESUMABLE_FORMAT`].
    pub(crate) will_handling: WillHandling,
}

// These numbers are in the persisted log: never change or reuse one.
const INBOX: u8 = 1;
const SUBSCRIPTIONS: u8 = 2;
const ENTRIES: u8 = 3;
const WILL: u8 = 4;
const RESTORED_INBOX: u8 = 5;
const RESUMABLE_INBOX: u8 = 6;
const PAUSED_INBOX: u8 = 7;
const OUTDATED_WILL: u8 = 8;
const ARCHIVED_ENTRIES: u8 = 9;
const SHARED_ENTRIES: u8 = 10;
const DUE_SUBSCRIPTIONS: u8 = 11;

// So are these, which precede the will of a session.
const NO_WILL: u8 = 0;
const SCHEDULED: u8 = 1;
const DISCARDED: u8 = 2;
const POSTPONED: u8 = 3;

/// First format version of the Raft log with [`RESTORED_INBOX`].
pub(crate) const RESTORED_FORMAT: u32 = 4;
/// First format version of the Raft log with [`RESUMABLE_INBOX`], [`PAUSED_INBOX`], [`OUTDATED_WILL`],
/// [`ARCHIVED_ENTRIES`], [`SHARED_ENTRIES`] and [`DUE_SUBSCRIPTIONS`].
pub(crate) const RESUMABLE_FORMAT: u32 = 5;

fn put_will(out: &mut impl BufMut, record: &WillRecord) {
    // The importing cluster may have nodes that can't read the sender.
    let will = PendingWill { sender: WillSender::default(), ..record.will.clone() };
    put_prefixed(out, &will::encode(&record.id, &will.owner, record.due, &will));
}

/// Reads the will that ends the state of a session.
fn read_will(inbox: Inbox, r: &mut Reader) -> Result<Box<Inbox>, WireError> {
    let will_handling = match r.u8()? {
        NO_WILL => return Ok(Box::new(inbox)),
        SCHEDULED => WillHandling::Schedule,
        DISCARDED => WillHandling::Discard,
        POSTPONED => WillHandling::Postpone,
        other => return Err(WireError::Invalid { what: "the handling of an imported will", value: other.into() }),
    };
    Ok(Box::new(Inbox { will: Some(will::decode(r.prefixed()?)?), will_handling, ..inbox }))
}

fn put_entries(out: &mut impl BufMut, entries: &[(u64, EntryHead, Bytes)]) {
    put_varint(out, entries.len() as u64);
    for (seq, head, message) in entries {
        put_varint(out, *seq);
        let mut value = Vec::with_capacity(32 + message.len());
        entry::encode(head, &EntryBody::Inline(message.clone()), &mut value);
        put_prefixed(out, &value);
    }
}

fn read_entry(r: &mut Reader) -> Result<(u64, EntryHead, Bytes), WireError> {
    match (r.varint()?, entry::decode(r.prefixed()?)?) {
        (seq, (head, EntryBody::Inline(message))) => Ok((seq, head, message)),
        (seq, _) => Err(WireError::Invalid { what: "an imported entry: its message is missing", value: seq }),
    }
}

impl Part {
    /// Returns what is left of this part for a log format before [`RESUMABLE_FORMAT`], which can only schedule wills.
    pub(crate) fn for_older_nodes(&self) -> Option<Cow<'_, Self>> {
        match self {
            Self::Inbox(inbox) if inbox.will_handling != WillHandling::Schedule => {
                // These nodes can't add a will to a session later.
                let will = inbox.will.clone().filter(|_| inbox.will_handling == WillHandling::Postpone);
                let inbox = Inbox { will, will_handling: WillHandling::Schedule, ..(**inbox).clone() };
                Some(Cow::Owned(Self::Inbox(Box::new(inbox))))
            }
            Self::Will { handling, .. } if *handling != WillHandling::Schedule => None,
            Self::Entries(entries) if entries.iter().any(|(_, head, _)| head.groups.is_recorded()) => {
                let mut entries = entries.clone();
                entries.iter_mut().for_each(|(_, head, _)| head.groups = inbox_api::Groups::default());
                Some(Cow::Owned(Self::Entries(entries)))
            }
            Self::Subscriptions(all, due) if !due.is_empty() => {
                Some(Cow::Owned(Self::Subscriptions(all.clone(), Vec::new())))
            }
            _ => Some(Cow::Borrowed(self)),
        }
    }

    pub(crate) fn encode_to(&self, out: &mut impl BufMut) {
        match self {
            Self::Inbox(inbox) => {
                if let Some(covered) = inbox.covered {
                    out.put_u8(if inbox.pause.is_some() { PAUSED_INBOX } else { RESUMABLE_INBOX });
                    put_varint(out, covered);
                    inbox.pause.into_iter().for_each(|pause| pause.encode_to(out));
                } else {
                    out.put_u8(if inbox.is_restored { RESTORED_INBOX } else { INBOX });
                }
                put_prefixed(out, &inbox::key(&inbox.id));
                put_prefixed(out, inbox.owner.as_bytes());
                put_varint(out, u64::from(inbox.expiry_secs));
                put_varint(out, inbox.limits.messages);
                put_varint(out, inbox.limits.bytes);
                out.put_u8(encode_policy(inbox.limits.when_full));
                put_varint(out, inbox.detached_at.map_or(0, |at| at.0.max(1)));
                put_varint(out, inbox.next);
                put_varint(out, inbox.sent_upto);
                put_varint(out, inbox.released.len() as u64);
                inbox.released.iter().for_each(|&seq| put_varint(out, seq));
                put_varint(out, inbox.inbound.len() as u64);
                inbox.inbound.iter().for_each(|id| put_varint(out, u64::from(id.get())));
                out.put_u8(match (&inbox.will, inbox.will_handling) {
                    (None, _) => NO_WILL,
                    (Some(_), WillHandling::Schedule) => SCHEDULED,
                    (Some(_), WillHandling::Discard) => DISCARDED,
                    (Some(_), WillHandling::Postpone) => POSTPONED,
                });
                inbox.will.iter().for_each(|will| put_will(out, will));
            }
            Self::Subscriptions(subscriptions, due) => {
                out.put_u8(if due.is_empty() { SUBSCRIPTIONS } else { DUE_SUBSCRIPTIONS });
                put_varint(out, subscriptions.len() as u64);
                for (filter, options) in subscriptions {
                    filter.encode_to(out);
                    options.encode_to(out);
                }
                if !due.is_empty() {
                    put_varint(out, due.len() as u64);
                }
                for (index, after) in due {
                    put_varint(out, *index as u64);
                    subscription::put_due(out, &Some(after.clone()));
                }
            }
            Self::Entries(entries) | Self::ArchivedEntries(entries) => {
                out.put_u8(if matches!(self, Self::Entries(_)) { ENTRIES } else { ARCHIVED_ENTRIES });
                put_entries(out, entries);
            }
            Self::SharedEntries(id, entries) => {
                out.put_u8(SHARED_ENTRIES);
                put_prefixed(out, &inbox::key(id));
                put_entries(out, entries);
            }
            Self::Will { attach, will, handling } => {
                out.put_u8(if *handling == WillHandling::Discard { OUTDATED_WILL } else { WILL });
                put_varint(out, *attach);
                put_will(out, will);
            }
        }
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<Self, WireError> {
        Ok(match r.u8()? {
            kind @ (INBOX | RESTORED_INBOX | RESUMABLE_INBOX | PAUSED_INBOX) => Self::Inbox(read_will(
                Inbox {
                    covered: if matches!(kind, RESUMABLE_INBOX | PAUSED_INBOX) { Some(r.varint()?) } else { None },
                    pause: (kind == PAUSED_INBOX).then(|| inbox::Pause::decode(r)).transpose()?,
                    id: inbox::decode_key(&r.prefixed()?)?,
                    owner: r.text("user name")?,
                    expiry_secs: read_u32(r, "a session expiry")?,
                    limits: QueueLimits {
                        messages: r.varint()?,
                        bytes: r.varint()?,
                        when_full: r.u8().and_then(decode_policy)?,
                    },
                    detached_at: Some(WallMs(r.varint()?)).filter(|at| at.0 > 0),
                    next: r.varint()?,
                    sent_upto: r.varint()?,
                    released: read_list(r, Reader::varint)?,
                    inbound: read_list(r, read_packet_id)?,
                    is_restored: kind != INBOX,
                    will: None,
                    will_handling: WillHandling::Schedule,
                },
                r,
            )?),
            kind @ (SUBSCRIPTIONS | DUE_SUBSCRIPTIONS) => {
                let all = read_list(r, |r| Ok((SubscriptionFilter::decode(r)?, SubscriptionOptions::decode(r)?)))?;
                let due = |r: &mut Reader| Ok((read_u32(r, "an index")? as usize, subscription::read_after(r)?));
                Self::Subscriptions(all, if kind == SUBSCRIPTIONS { Vec::new() } else { read_list(r, due)? })
            }
            ENTRIES => Self::Entries(read_list(r, read_entry)?),
            SHARED_ENTRIES => Self::SharedEntries(inbox::decode_key(&r.prefixed()?)?, read_list(r, read_entry)?),
            ARCHIVED_ENTRIES => Self::ArchivedEntries(read_list(r, read_entry)?),
            kind @ (WILL | OUTDATED_WILL) => Self::Will {
                attach: r.varint()?,
                will: Box::new(will::decode(r.prefixed()?)?),
                handling: if kind == OUTDATED_WILL { WillHandling::Discard } else { WillHandling::Schedule },
            },
            other => return Err(WireError::Invalid { what: "the kind of an imported part", value: u64::from(other) }),
        })
    }
}

/// Maximum number of subscriptions or queued messages in one part of an import.
pub(crate) const PART_MAX: usize = if cfg!(test) { 3 } else { 256 };
/// Number of message bytes at which one part of an import is complete.
pub(crate) const PART_BYTES: usize = 128 << 10;

/// Function that receives the parts of an import. Its arguments are the position from which an interrupted import
/// continues after this part, the number that the session has in the other cluster, and the part.
pub(crate) type Take<'a> = dyn FnMut(&[u8], u64, Part) -> Visit + 'a;

/// Encodes the position at which an interrupted import continues within a session: a zero byte, the length of `pos` (4
/// bytes), `pos`, and the key of the session. `pos` is the key of the subscription or queued message that was imported
/// last. `pos` is empty if only the state of the session was imported.
fn within(inbox: &[u8], pos: &[u8]) -> Vec<u8> {
    [&[0], &(pos.len() as u32).to_be_bytes()[..], pos, inbox].concat()
}

/// Decodes a position that [`within`] encoded. Returns the key of the session, and the key of the subscription or
/// queued message that was imported last. Returns `None` for any other position.
pub(crate) fn read_within(place: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = place.strip_prefix(&[0])?.split_first_chunk()?;
    let (pos, inbox) = rest.split_at_checked(u32::from_be_bytes(*len) as usize)?;
    Some((inbox, pos))
}

/// Passes all sessions to `take` in parts, and then the wills that are not part of an imported session. Begins after
/// the position `after`: a position that [`within`] encoded, or the key of the will that was imported last. An empty
/// `after` begins at the start.
pub(crate) fn parts(keys: &dyn KvRead, after: &[u8], take: &mut Take<'_>) -> Result<(), KvError> {
    let mut done = after.to_vec();
    if let Some((inbox, pos)) = read_within(after) {
        if let Some(value) = keys.get(inbox)?
            && inbox_parts(keys, inbox, value, Some(pos), take)? == Visit::Enough
        {
            return Ok(());
        }
        done = inbox.to_vec();
    }
    while let Some((key, value)) = next(keys, KeyKind::Inbox, &done)? {
        if inbox_parts(keys, &key, value, None, take)? == Visit::Enough {
            return Ok(());
        }
        done = key;
    }
    each_will(keys, &done, &mut |key, version, record, session| match session {
        Some(_) => Ok(Visit::More),
        None => Ok(take(key, version.incarnation, will_part(version, record))),
    })
}

/// Passes the parts that have a will to `take`, without reading the queues. Begins after the will with the key `after`.
pub(crate) fn parts_with_wills(keys: &dyn KvRead, after: &[u8], take: &mut Take<'_>) -> Result<(), KvError> {
    each_will(keys, after, &mut |key, version, record, session| {
        let part = match session {
            Some(session) => Part::Inbox(Box::new(describe(keys, record.id, &session)?)),
            None => will_part(version, record),
        };
        Ok(take(key, version.incarnation, part))
    })
}

fn will_part(version: SessionVersion, record: WillRecord) -> Part {
    Part::Will { attach: version.attach, will: Box::new(record), handling: WillHandling::Schedule }
}

/// Function that receives a will with its key, its connection, and the imported session that it is a part of, if any.
type TakeWill<'a> = dyn FnMut(&[u8], SessionVersion, WillRecord, Option<InboxRecord>) -> Result<Visit, KvError> + 'a;

/// Passes the wills after the key `after` to `take`.
fn each_will(keys: &dyn KvRead, after: &[u8], take: &mut TakeWill<'_>) -> Result<(), KvError> {
    let mut done = after.to_vec();
    while let Some((key, value)) = next(keys, KeyKind::Will, &done)? {
        let version = will::decode_key(&key).ok_or(WireError::Truncated).map_err(corrupt("read a will"))?;
        let record = will::decode(value).map_err(corrupt("read a will"))?;
        let session = keys.get(&inbox::key(&record.id))?.map(inbox::decode).transpose();
        let session = session.map_err(corrupt("read the record of a session"))?;
        if take(&key, version, record, session.filter(|it| it.version == version && outlives(it)))? == Visit::Enough {
            return Ok(());
        }
        done = key;
    }
    Ok(())
}

/// Returns whether a session continues to exist when its connection ends now.
fn outlives(record: &InboxRecord) -> bool {
    record.expiry_secs > 0
}

/// Returns the first key of a kind after the key `after`, and its value.
fn next(keys: &dyn KvRead, kind: KeyKind, after: &[u8]) -> Result<Option<(Vec<u8>, Bytes)>, KvError> {
    let all = kind.all();
    let behind = [after, &[0]].concat();
    let start = if after < &all.start[..] { &all.start[..] } else { &behind };
    let mut found = None;
    keys.scan(start..&all.end, &mut |key, value| {
        found = Some((key.to_vec(), Bytes::copy_from_slice(value)));
        Visit::Enough
    })?;
    Ok(found)
}

/// Passes the parts of one session to `take`. Begins after the key `pos`, or with the state of the session if `pos` is
/// `None`.
fn inbox_parts(
    keys: &dyn KvRead,
    key: &[u8],
    record: Bytes,
    pos: Option<&[u8]>,
    take: &mut Take<'_>,
) -> Result<Visit, KvError> {
    let record = inbox::decode(record).map_err(corrupt("read the record of a session"))?;
    let incarnation = record.version.incarnation;
    if !outlives(&record) {
        return Ok(Visit::More);
    }
    let pos = match pos {
        Some(pos) => pos,
        None => {
            let id = inbox::decode_key(key).map_err(corrupt("read the record of a session"))?;
            let part = Part::Inbox(Box::new(describe(keys, id, &record)?));
            if take(&within(key, &[]), incarnation, part) == Visit::Enough {
                return Ok(Visit::Enough);
            }
            &[]
        }
    };
    let below = all_below(KeyKind::Subscription, incarnation);
    if pos < &below.end[..] {
        let mut from = [pos.max(&below.start), &[0]].concat();
        loop {
            let (part, last) = read_subscriptions(keys, &from..&below.end)?;
            let Some(last) = last else { break };
            if take(&within(key, &last), incarnation, part) == Visit::Enough {
                return Ok(Visit::Enough);
            }
            from = [&last[..], &[0]].concat();
        }
    }
    let below = all_below(KeyKind::Entry, incarnation);
    let mut from = [pos.max(&below.start), &[0]].concat();
    loop {
        let part = read_entries(keys, &from..&below.end)?;
        let Some((last, ..)) = part.last() else { return Ok(Visit::More) };
        let last = entry::key(incarnation, *last);
        let part = without_taken_copies(keys, incarnation, part)?;
        if !part.is_empty() && take(&within(key, &last), incarnation, Part::Entries(part)) == Visit::Enough {
            return Ok(Visit::Enough);
        }
        from = [&last[..], &[0]].concat();
    }
}

/// Removes the shared subscriptions whose other members have got their copy of a message, and the message if no copy
/// is left.
fn without_taken_copies(
    keys: &dyn KvRead,
    incarnation: u64,
    entries: Vec<(u64, EntryHead, Bytes)>,
) -> Result<Vec<(u64, EntryHead, Bytes)>, KvError> {
    let mut left = Vec::with_capacity(entries.len());
    for (seq, mut head, message) in entries {
        // The only copy of a message leaves its queue when it is taken.
        let copies = Some(head.groups.ids()).filter(|ids| ids.len() > 1).unwrap_or_default();
        let mut taken = Vec::new();
        for (copy, &group) in (1..=u16::MAX).zip(copies) {
            if keys.get(&assigned::key(incarnation, copy_number(seq, copy)))?.as_deref() == Some(assigned::TAKEN) {
                taken.push(group);
            }
        }
        if taken.is_empty() || taken.len() < copies.len() {
            drop(head.groups.extract(|group| taken.contains(&group)));
            left.push((seq, head, message));
        }
    }
    Ok(left)
}

/// Reads the next subscriptions, and returns them with the key of the last one.
fn read_subscriptions(keys: &dyn KvRead, range: Range<&[u8]>) -> Result<(Part, Option<Vec<u8>>), KvError> {
    let (mut part, mut due, mut last, mut failed) = (Vec::new(), Vec::new(), None, None);
    keys.scan(range, &mut |key, value| {
        match subscription::decode_key(key).and_then(|filter| Ok((filter, subscription::decode_all(value)?))) {
            Ok((filter, stored)) => {
                due.extend(stored.due.map(|after| (part.len(), after)));
                part.push((filter, stored.options));
            }
            Err(error) => failed = Some(error),
        }
        last = Some(key.to_vec());
        if failed.is_some() || part.len() >= PART_MAX { Visit::Enough } else { Visit::More }
    })?;
    failed.map_or(Ok((Part::Subscriptions(part, due), last)), |error| Err(corrupt("read a subscription")(error)))
}

/// Reads the next messages of a queue, each with its number.
fn read_entries(keys: &dyn KvRead, range: Range<&[u8]>) -> Result<Vec<(u64, EntryHead, Bytes)>, KvError> {
    let (mut found, mut failed) = (Vec::new(), None);
    keys.scan(range, &mut |key, value| {
        let Some((_, seq)) = entry::decode_key(key) else { return Visit::More };
        match entry::decode(Bytes::copy_from_slice(value)) {
            Ok((head, body)) => found.push((seq, head, body)),
            Err(error) => failed = Some(error),
        }
        if failed.is_some() || found.len() >= PART_MAX { Visit::Enough } else { Visit::More }
    })?;
    if let Some(error) = failed {
        return Err(corrupt("read a queued message")(error));
    }
    let (mut part, mut bytes) = (Vec::new(), 0);
    for (seq, head, body) in found {
        let message = match body {
            EntryBody::Inline(message) => message,
            EntryBody::Shared(id) => keys
                .get(&body::key(id))?
                .ok_or_else(|| KvError { doing: "read a queued message", cause: "it is missing on disk".into() })?,
        };
        bytes += message.len();
        part.push((seq, head, message));
        if bytes >= PART_BYTES {
            break;
        }
    }
    Ok(part)
}

fn describe(keys: &dyn KvRead, id: ClientKey, record: &InboxRecord) -> Result<Inbox, KvError> {
    let incarnation = record.version.incarnation;
    let queue = match keys.get(&cursor::key(incarnation))? {
        Some(value) => Some(cursor::decode(value).map_err(corrupt("read the cursor of a message queue"))?),
        None => None,
    };
    let mut order = BTreeMap::new();
    let mut failed = None;
    let below = all_below(KeyKind::Released, incarnation);
    keys.scan(&below.start..&below.end, &mut |key, value| {
        match (released::decode_key(key), released::decode(value)) {
            (Some((_, seq)), Ok(at)) => drop(order.insert(at, seq)),
            (_, Err(error)) => failed = Some(error),
            (None, _) => {}
        }
        Visit::More
    })?;
    if let Some(error) = failed {
        return Err(corrupt("read a QoS 2 message in the PUBREL phase")(error));
    }
    let will = keys.get(&will::key(record.version))?.map(will::decode).transpose().map_err(corrupt("read a will"))?;
    Ok(Inbox {
        id,
        owner: record.owner.clone(),
        expiry_secs: record.expiry_secs,
        limits: record.limits,
        detached_at: match record.holder {
            Holder::Attached(_) => None,
            // A paused session has not aged since its import, however long ago that was.
            Holder::DetachedAt(at) => record.pause.is_none().then_some(at),
        },
        // Entries may have been queued after the cursor was written, but fewer than `EVERY`.
        next: queue.as_ref().map_or(1, |cursor| cursor.seqs.next()) + EVERY,
        sent_upto: queue.map_or(0, |cursor| cursor.queue.sent_upto),
        released: order.into_values().collect(),
        // The client has probably used these packet ids again since, and its new messages must not count as
        // repetitions.
        inbound: Vec::new(),
        is_restored: false,
        covered: None,
        pause: None,
        will,
        will_handling: WillHandling::Schedule,
    })
}
