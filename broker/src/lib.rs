//! The program `hermod`: client connections, message routing, cluster and command line. The other crates contain parts
//! of the program, such as the stores. This crate creates these parts and connects them.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test sees the panics of its own tasks"))]
#![cfg_attr(
    not(feature = "node"),
    allow(dead_code, unused_imports, reason = "a simulated node has no client connections")
)]

#[cfg(feature = "node")]
mod boot;
#[cfg(feature = "node")]
mod cluster;
mod delivery;
mod machine;
#[cfg(feature = "node")]
mod operators;
mod records;
#[cfg(feature = "node")]
mod services;
#[cfg_attr(not(feature = "sim"), expect(unreachable_pub, reason = "only `sim` exports its functions"))]
mod sessions;
#[cfg(feature = "node")]
mod shard;
mod tenants;
#[cfg(test)]
mod testing;

#[cfg(feature = "node")]
pub mod balancer;
#[cfg(feature = "node")]
pub mod cli;
#[cfg(feature = "node")]
pub mod events;
#[cfg(feature = "node")]
pub mod login;
#[cfg(feature = "sim")]
pub mod sim;

#[cfg(feature = "node")]
pub use cli::{Extensions, run, start};
pub use hermod_version::VERSION;
pub use machine::malloc;
