//! Interface of streams. A *stream* stores the messages of some topics once, for days, in *partitions*. A *group* of
//! *workers* shares the partitions, and has a stored position in each.
//!
//! The partitions are in the ranges of the persistent sessions, and get a message by the same command as their queues.
//! Each range has at least one partition of each stream, so each knows all streams and groups.
//!
//! Many of these types are stored with [`encode`], which writes neither names nor lengths of fields. Never change the
//! fields of a type, and add variants only at the end.

mod definition;
mod read;
mod subscription;
mod view;

pub use definition::{Key, Settings, Stage, Stream, StreamId, StreamRoute, Wanted, check_name, partition_id};
pub use read::{Cursor, Hold, Page, Part, Progress, Read, Record, Worker, WorkerId};
pub use subscription::{Group, Start, Subscription};
pub use view::{GroupView, Piece, Position, StreamView};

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
}

/// Appends a value in the binary format of postcard, which is stable from its version 1.0 on.
#[must_use]
pub fn encode(value: &impl Serialize, out: Vec<u8>) -> Vec<u8> {
    // This fails only for lists of unknown length, which no type here has.
    postcard::to_extend(value, out).unwrap_or_default()
}

/// Decodes a value that [`encode`] wrote.
///
/// # Errors
/// Fails if the bytes are not exactly one such value.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, WireError> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        Ok((_, rest)) => Err(WireError::Trailing(rest.len())),
        Err(postcard::Error::DeserializeUnexpectedEnd) => Err(WireError::Truncated),
        Err(_) => Err(WireError::Text("data of a stream")),
    }
}
