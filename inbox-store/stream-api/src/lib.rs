//! Interface of streams. A *stream* stores the messages of some topics once, for days, in *partitions*. A *group* of
//! *workers* shares the partitions, and has a stored position in each.
//!
//! The partitions are in the ranges of the persistent sessions, and get a message by the same command as their queues.
//! Each range has at least one partition of each stream, so each knows all streams and groups.
//!
//! Many of these types are stored with [`encode`], which writes neither names nor lengths of fields. Never change the
//! fields of a type, and add variants only at the end. Later fields skip serde, and [`encode_with`] appends them.

mod dates;
mod definition;
mod read;
mod subscription;
mod view;

pub use dates::{Dates, Today};
pub use definition::{
    Key, Settings, Stage, Stream, StreamId, StreamRoute, Wanted, check_name, partition_id, stored_size,
};
pub use read::{Cursor, Failure, Gap, Hold, Page, Part, Progress, Read, Record, Report, Worker, WorkerId};
pub use subscription::{Group, Start, Subscription};
pub use view::{Blocker, Details, GroupView, Piece, Position, StreamView};

use base_types::wire::WireError;
use serde::{Deserialize, Serialize};

/// Maximum number of groups of a stream. All replicas must have the same limit.
pub const GROUPS_MAX: usize = 64;
/// Maximum number of workers in a group. All replicas must have the same limit.
pub const WORKERS_MAX: usize = 256;

/// Mistake in the name or the settings of a stream, or in a subscription to one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what} {given:?} is not valid: {why}")]
pub struct Invalid {
    what: &'static str,
    given: String,
    why: String,
}

impl Invalid {
    fn new(what: &'static str, given: impl ToString, allowed: &'static str) -> Self {
        Self::because(what, given, format_args!("it must be {allowed}"))
    }

    fn because(what: &'static str, given: impl ToString, why: impl ToString) -> Self {
        Self { what, given: given.to_string(), why: why.to_string() }
    }
}

/// Reason why a range refuses a change of a stream or group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The stream does not exist.
    #[error("there is no such stream")]
    NoStream,
    /// The stream has [`GROUPS_MAX`] groups.
    #[error("the stream has {GROUPS_MAX} groups already; `hermod stream delete NAME --group GROUP` deletes one")]
    TooManyGroups,
    /// The group has [`WORKERS_MAX`] workers.
    #[error("the group has {WORKERS_MAX} workers already")]
    TooManyWorkers,
    /// A group with workers can't be deleted.
    #[error("the group has workers; stop them first")]
    HasWorkers,
    /// The range has another definition of the stream, with the same or a later revision.
    #[error("somebody else has changed the stream at the same time")]
    Outdated,
    /// Only the next message of a group in a partition can be skipped.
    #[error("this is not the group's next message in its partition; `hermod stream show` names the one that blocks it")]
    NotNext,
    /// The change needs a command that older releases can't apply.
    #[error("this needs release 0.4.0 on all nodes; finish the upgrade first")]
    NeedsUpgrade,
}

/// Appends a value in the binary format of postcard, which is stable from its version 1.0 on.
#[must_use]
pub fn encode(value: &impl Serialize, mut out: Vec<u8>) -> Vec<u8> {
    // This fails only for lists of unknown length, which no type here has.
    postcard::to_extend(value, &mut out).map(|()| out).unwrap_or_default()
}

/// Appends a value and its extension. With the default extension, the result is that of [`encode`], which older
/// releases can read.
#[must_use]
pub fn encode_with<E: Serialize + Default + PartialEq>(value: &impl Serialize, extension: &E, out: Vec<u8>) -> Vec<u8> {
    let out = encode(value, out);
    if *extension == E::default() { out } else { encode(extension, out) }
}

/// Decodes a value that [`encode`] wrote.
///
/// # Errors
/// Fails if the bytes are not exactly one such value.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, WireError> {
    match take(bytes)? {
        (value, []) => Ok(value),
        (_, rest) => Err(WireError::Trailing(rest.len())),
    }
}

/// Decodes a value and its extension that [`encode_with`] wrote.
///
/// # Errors
/// Fails if the bytes are not exactly one such value.
pub fn decode_with<'a, T: Deserialize<'a>, E: Deserialize<'a> + Default>(bytes: &'a [u8]) -> Result<(T, E), WireError> {
    let (value, rest) = take(bytes)?;
    Ok((value, if rest.is_empty() { E::default() } else { decode(rest)? }))
}

fn take<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<(T, &'a [u8]), WireError> {
    postcard::take_from_bytes(bytes).map_err(|error| match error {
        postcard::DeserializerError::Decode(postcard::DecodeError::Pop(postcard::UnexpectedEnd)) => {
            WireError::Truncated
        }
        _ => WireError::Text("data of a stream"),
    })
}
