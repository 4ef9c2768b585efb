//! Replicated storage of persistent sessions and their queues. [`InboxCoproc`] is the replicated state machine, and
//! [`InboxStore`] is the service through which a node uses it.
//!
//! An inbox is the stored part of a session: a record (owner, connection, expiry), subscriptions, and a queue of
//! numbered entries. If several queues hold the same message, it is stored once. The entries refer to it, and it is
//! deleted together with the last of them. The state machine has all data in memory that its commands need, so queueing
//! and acknowledging messages reads nothing from disk. This memory does not grow with the queues.
//!
//! Usually every node has a replica of all inboxes. A change may be requested on any node. The call returns when that
//! node has applied the change. Reads use the node's own replica, which may lag. A node without a replica keeps an
//! `index` of all sessions, and asks the leader for everything else (`remote`). A decision
//! that is based on such a read is checked again by the command that follows. Each event is reported only on the node
//! that it concerns: messages and takeovers on the node with the connection, wills and ended sessions on the node that
//! leads. Each new leader reports wills and ended sessions again until the broker has handled them.
//!
//! The sessions are in a single range (`range`), or are spread over eight ranges with a Raft group each. `store` hides
//! this, and makes sure that a message for sessions in several ranges is queued once in each (`store/insert.rs`).
//!
//! The same ranges have the partitions of streams (`streams`), which get a message by the same command as the queues.
//!
//! The replicated part, `state`, is a plain value that applies commands. It reads no clock, draws no random numbers,
//! and never depends on the order of a hash map, so that all replicas reach the same state. Read `schema` first, then
//! `state`.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test sees the panics of its own tasks"))]

mod command;
mod config;
mod coproc;
mod fetched;
mod inbox;
mod index;
mod leaving;
mod ledger;
mod limits;
mod oldest;
mod range;
mod remote;
mod reply;
mod schema;
mod seqs;
#[cfg(feature = "sim")]
pub mod sim;
mod split;
mod state;
mod store;
mod streams;
mod tail;
mod timer;
mod transfer;
mod will_only;

#[cfg(test)]
mod testing;

pub use crate::schema::inbox::Pause;
pub use crate::transfer::adoption::WillHandling;
pub use crate::transfer::archive::{ArchivePass, ArchivedMove, ArchivedPart, archived_parts};
pub use crate::transfer::calls::RangeChoice;
pub use crate::transfer::export::{Exported, export_queues};
pub use crate::transfer::import::Added;
pub use config::InboxConfig;
pub use coproc::{InboxCoproc, InboxHandle};
pub use ledger::TenantUsage;
pub use limits::TenantLimits;
pub use range::{DueWill, ImportedSession, ImportedState};
pub use store::{Division, InboxStore, MovePhase, RANGES, RangeParts, SessionSnapshot};
pub use streams::transfer::pieces as stream_pieces;
pub use streams::{Catalog, StreamError, StreamQuota, Streams, name_of_copy as name_of_replaced};

use base_kv_api::KvError;
use base_types::wire::WireError;

/// Converts a decoding error of stored data into one that stops the replica, because the storage must be damaged.
fn corrupt(doing: &'static str) -> impl FnOnce(WireError) -> KvError {
    move |error| KvError { doing, cause: error.to_string() }
}
