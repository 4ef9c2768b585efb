//! Replicated storage of retained messages, with one key for each topic.
//!
//! Their types are in [`api`], and two parts work with them:
//!
//! - [`RetainCoproc`] is the state machine of the Raft group that stores the messages.
//! - [`RetainStore`] is what the broker uses. It proposes changes to the Raft group, and reads the replica of its node.
//!
//! Filters are matched on the stored keys, without another index. The keys are ordered by topic level. So a search goes
//! through the keys in order, and skips subtrees that can't match: `#` reads all keys, and `a/+/c` jumps from one
//! `a/x/c` to the next. Read [`RetainStore`] first, then `walk.rs`.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test sees the panics of its own tasks"))]

pub mod api;
mod backup;
mod command;
mod coproc;
mod export;
mod generations;
#[cfg(test)]
mod generations_test;
mod head;
mod order;
mod schema;
mod store;
mod stored;
#[cfg(test)]
mod testing;
mod walk;

pub use backup::RetainedSnapshot;
pub use coproc::{RetainCoproc, RetainFigures, RetainUsage};
pub use export::{export_retained, tenant_at};
pub use store::{RetainConfig, RetainStore};
