//! Replicated subscription routes: they say which nodes and persistent sessions get the messages of a topic.
//!
//! Their types are in [`api`], and two parts work with them:
//!
//! - [`DistCoproc`] is the state machine of the Raft group that stores the routes. It keeps the [`RouteIndex`] up to
//!   date.
//! - [`DistWorker`] is what the broker uses. It proposes changes to the Raft group, and finds the receivers of a topic
//!   in the index.
//!
//! Every node has a replica of all routes. This crate does not detect dead nodes: the broker reports them with
//! [`DistWorker::forget_run`]. The crate knows no sessions and delivers no messages. Read [`RouteIndex`] first.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test sees the panics of its own tasks"))]

pub mod api;
mod claims;
mod clients;
mod command;
mod coproc;
mod index;
mod schema;
#[cfg(test)]
mod testing;
mod tombstones;
mod worker;

pub use claims::{Claim, Claims};
pub use coproc::DistCoproc;
pub use index::{Resets, RouteIndex};
pub use tombstones::Revision;
pub use worker::DistWorker;
