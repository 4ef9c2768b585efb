//! MQTT client for `hermod pub`, `hermod sub` and bridges. It has one connection and does not reconnect. Its caller
//! decides when a message is acknowledged.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test sees the panics of its own tasks"))]

mod client;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod tls;

pub use client::{Client, ClientError, Incoming, Options, explain};
pub use tls::Tls;
