//! Tables that find the clients connected to this node, by client id and by subscription.
//!
//! Threads read these tables all the time, to find the receivers of messages. The tables change only when a client
//! connects, disconnects or changes its subscriptions. So their locks are made for many readers.

mod directory;
mod group;
mod member_rights;
mod registry;
mod subscribers;
mod table;
mod target;

pub use directory::{Connected, Directory, Flow};
pub(crate) use registry::{Obstacle, Registry};
pub(crate) use table::{LiveTable, Matching};
pub(crate) use target::{Target, merge_overlapping};

/// Address of a connected client on this node: the shard (thread) that serves it, and its slot there. Successive
/// connections in the same slot have different numbers (`generation`), so an outdated address matches no client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionRef {
    pub shard: u16,
    pub(crate) slot: u32,
    pub(crate) generation: u32,
}
