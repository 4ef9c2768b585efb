//! Streams in the ranges of the sessions; `stream_api` explains their parts.
//!
//! - `state` is the replicated state of a range: `log` has its partitions, `group` its groups, and `command` changes
//!   it.
//! - `read` and `describe` answer from a replica, with the help of `tally`, whose work `shares` divides among the
//!   streams. `retention` removes old messages.
//! - `calls` is the interface of a node, which hides the ranges. `transfer` reads streams for backups and archives.

mod calls;
mod command;
mod describe;
mod group;
mod log;
mod read;
mod retention;
mod shares;
mod state;
#[cfg(test)]
pub(crate) mod streams_test;
mod tally;
pub(crate) mod transfer;

pub use calls::{Catalog, StreamError, Streams};
pub(crate) use command::StreamCommand;
pub(crate) use read::StreamQuery;
pub use retention::StreamQuota;
pub(crate) use state::StreamsState;
pub use state::name_of_copy;
pub(crate) use tally::Tally;
