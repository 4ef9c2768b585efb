//! The data path of a node: client connections, and the delivery of messages to their receivers. The crate `hermod`
//! starts it, and adds the control plane.

#![allow(missing_docs, reason = "the crate is internal to `hermod`, and comments need not repeat a name")]
#![allow(rustdoc::private_intra_doc_links, reason = "its readers see the private items too")]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test sees the panics of its own tasks"))]
#![cfg_attr(feature = "sim", allow(dead_code, unused_imports, reason = "a simulated node has no client connections"))]

pub mod balancing;
pub mod delivery;
#[cfg(not(feature = "sim"))]
pub mod listener;
pub mod machine;
pub mod records;
pub mod sessions;
#[cfg(not(feature = "sim"))]
pub mod shard;
#[cfg(feature = "sim")]
pub mod sim;
pub mod tenants;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
