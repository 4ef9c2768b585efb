//! MQTT client for commands and bridges. Its caller decides when to reconnect, and when a message is acknowledged.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test sees the panics of its own tasks"))]

mod client;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod tls;

pub use client::{Client, ClientError, Incoming, Options, Refusal, explain};
pub use tls::Tls;
