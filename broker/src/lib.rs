//! The `hermod` binary and its control plane: startup, cluster membership, background services and operators' requests.
//! This crate also creates the stores and the data path, and connects them.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test sees the panics of its own tasks"))]

mod boot;
mod cluster;
mod metadata;
mod operators;
mod services;

pub mod balancer;
pub mod cli;
pub mod events;
pub mod login;
pub mod malloc;

pub use cli::{Extensions, run, start};
pub use hermod_version::VERSION;
