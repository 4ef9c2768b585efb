//! Access to a range of the sessions from a node that has no replica of it
//! (`docs/decisions/sessions-without-replica.md`). The node follows the changes of the leader, and asks it for the
//! rest.

pub(crate) mod answer;
pub(crate) mod follow;
mod lookup;
pub(crate) mod query;
