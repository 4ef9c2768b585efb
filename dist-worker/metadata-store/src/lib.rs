//! Replicated tables for what operators set: users, API tokens, bans, tenant settings, bridges and ACL rules.
//!
//! The tables share a range with another store, of which every node has a replica: [`MetadataCoproc`] wraps that
//! store's state machine. Reads are local, through a [`View`]. Writes go through [`Store::change`], which commits a
//! transaction on the condition that the rows it has read are unchanged.
//!
//! Without a quorum, a change is [`Pending`]: its node queues and shares it, and any node that has a quorum commits
//! it later under the same conditions.
//!
//! The tables are empty until [`Store::import`] has filled them. Before that, the view shows *interim* rows, which the
//! caller supplies and replicates by other means ([`Interim`]).

mod command;
mod coproc;
mod draft;
mod pending;
mod row;
mod store;
mod tables;
mod touched;
mod txn;
mod undone;
mod view;

pub use coproc::MetadataCoproc;
pub use draft::{Author, Draft};
pub use pending::{Pending, Queue};
pub use row::{Key, Row, Scope, Table, Usage, Version};
pub use store::{ChangeError, Confirmers, Discarded, Interim, InterimError, InterimWrite, Outcome, Store};
pub use tables::{Head, Tables};
pub use touched::{Feed, Touched};
pub use txn::Limit;
pub use undone::Undone;
pub use view::{Change, Unavailable, View};

/// Log format that a cluster must write before the tables are imported.
pub const LOG_FORMAT: u32 = 5;
