//! Export of persistent sessions for a backup, and of their queued messages for operators.

use crate::corrupt;
use crate::range::{DueWill, ImportedSession, ImportedState};
use crate::schema::entry::EntryHead;
use crate::schema::inbox;
use crate::schema::will::WillRecord;
use crate::streams::transfer;
use crate::transfer::adoption::{self, Part, read_within};
use base_kv_api::{KvError, KvRead, Visit};
use base_types::wire::WireError;
use base_types::{ClientKey, Message};
use bytes::Bytes;
use inbox_api::Entry;
use std::sync::Arc;
use stream_api::{Piece, partition_id};

/// Function that receives queued messages of one session, and the position after them.
type TakeMessages<'a> = dyn FnMut(&[u8], &ClientKey, Vec<Message>) -> Visit + 'a;

/// Client, and some of the messages in the queue of its session.
type Queue = (ClientKey, Vec<Message>);

/// Passes the messages in the queues of a replica to `each`, session by session and in order, so that an operator can
/// read them. The partitions of streams follow, each as the queue of the client `$stream/NAME/NN`. The messages come in
/// pieces, each with a position. With this position as `after`, the export continues after the piece. `b""` begins at
/// the start.
///
/// # Errors
/// When the stored keys can't be read.
pub fn export_queues(keys: &dyn KvRead, after: &[u8], each: &mut TakeMessages<'_>) -> Result<(), KvError> {
    let mut last = Visit::More;
    if !transfer::is_place(after) {
        queues_of_sessions(keys, after, &mut |place, client, messages| {
            last = each(place, client, messages);
            last
        })?;
    }
    if last == Visit::Enough {
        return Ok(());
    }
    transfer::pieces(keys, after, &mut |place, Piece { stream, partition, records, .. }| {
        let client = ClientKey { client: partition_id(&stream.name, partition), tenant: stream.tenant };
        each(place, &client, records.into_iter().map(|record| record.message).collect())
    })
}

fn queues_of_sessions(keys: &dyn KvRead, after: &[u8], each: &mut TakeMessages<'_>) -> Result<(), KvError> {
    let mut failed = None;
    adoption::parts(keys, after, &mut |place, _, part| {
        let (Part::Entries(entries), Some((key, _))) = (part, read_within(place)) else { return Visit::More };
        let read = || -> Result<Queue, WireError> {
            let messages = entries.into_iter().map(|(_, head, bytes)| {
                let (qos, retain, expires_at) = (head.qos, head.retain, head.expires_at);
                Message::decode(bytes).map(|message| Message { qos, retain, expires_at, ..message })
            });
            Ok((inbox::decode_key(key)?, messages.collect::<Result<_, _>>()?))
        };
        match read() {
            Ok((id, messages)) => each(place, &id, messages),
            Err(error) => {
                failed = Some(error);
                Visit::Enough
            }
        }
    })?;
    failed.map_or(Ok(()), |error| Err(corrupt("read a queued message")(error)))
}

/// Part of the sessions that is exported for a backup. It can be imported again.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "most parts are sessions, and each is passed on at once")]
pub enum Exported {
    /// Session of a client, or a part of one. Its `source` is 0.
    Session(ImportedSession),
    /// Will of a client without a persistent session, or of an earlier connection.
    Will {
        /// Client whose will it is.
        inbox: ClientKey,
        /// Number of the client's session with its will.
        number: u64,
        /// Number of the connection that has set the will, among those to the same session.
        connection: u64,
        /// Will with its due time.
        will: DueWill,
    },
    /// Piece of a partition of a stream.
    Stream(Piece),
}

/// Passes all sessions of a replica to `each` in parts, which [`crate::InboxStore::import`] accepts in this order.
pub(crate) fn export_sessions(keys: &dyn KvRead, each: &mut dyn FnMut(Exported) -> Visit) -> Result<(), KvError> {
    let mut failed = None;
    adoption::parts(keys, b"", &mut |place, number, part| match exported(place, number, part) {
        Ok(part) => each(part),
        Err(error) => {
            failed = Some(error);
            Visit::Enough
        }
    })?;
    failed.map_or(Ok(()), |error| Err(corrupt("read a session")(error)))
}

fn exported(place: &[u8], number: u64, part: Part) -> Result<Exported, WireError> {
    let due = |WillRecord { due, will, .. }| DueWill { will, due };
    let of = |inbox| ImportedSession {
        inbox,
        source: 0,
        number,
        state: None,
        subscriptions: Vec::new(),
        retained_due: Vec::new(),
        messages: Vec::new(),
    };
    let client = || inbox::decode_key(read_within(place).ok_or(WireError::Truncated)?.0);
    Ok(Exported::Session(match part {
        Part::Will { attach, will, .. } => {
            return Ok(Exported::Will { inbox: will.id.clone(), number, connection: attach, will: due(*will) });
        }
        Part::Inbox(from) => {
            let state = ImportedState {
                owner: from.owner,
                expiry_secs: from.expiry_secs,
                limits: from.limits,
                detached_at: from.detached_at,
                next_seq: from.next,
                sent_upto: from.sent_upto,
                released: from.released,
                inbound: from.inbound,
                is_restored: false,
                has_empty_queue: false,
                pause: None,
                will_handling: crate::WillHandling::Schedule,
                will: from.will.map(due),
            };
            ImportedSession { state: Some(state), ..of(from.id) }
        }
        Part::Subscriptions(subscriptions, retained_due) => {
            ImportedSession { subscriptions, retained_due, ..of(client()?) }
        }
        Part::Entries(entries) | Part::SharedEntries(_, entries) | Part::ArchivedEntries(entries) => {
            let entry = |(seq, head, message): (u64, EntryHead, Bytes)| -> Result<Entry, WireError> {
                let message = Message { expires_at: head.expires_at, ..Message::decode(message)? };
                Ok(Entry {
                    seq,
                    message: Arc::new(message),
                    qos: head.qos,
                    retain: head.retain,
                    subscription_identifiers: head.subscription_identifiers,
                    groups: head.groups,
                })
            };
            ImportedSession { messages: entries.into_iter().map(entry).collect::<Result<_, _>>()?, ..of(client()?) }
        }
    }))
}
