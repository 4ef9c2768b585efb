//! Helpers for tests of stores: a key space in memory, ranges without Raft, and a harness that finds state machines
//! (coprocessors) that are not deterministic.

mod harness;
mod inert;
mod mem_group;
mod mem_range;
mod mem_space;

pub use harness::CoprocHarness;
pub use inert::Inert;
pub use mem_group::{MemGroup, MemReplica};
pub use mem_range::MemRange;
pub use mem_space::MemSpace;
