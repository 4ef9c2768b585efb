//! Bridge between two MQTT brokers: it is a client of both, and acknowledges a message to one broker after the other
//! one has acknowledged it. `hermod bridge` runs it between any two brokers, and a node runs it for its own cluster.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test sees the panics of its own tasks"))]

mod bridge;
mod broker;
mod catch_up;
mod file;
mod link;
mod local_queue;
mod loops;
mod outbox;
mod overlap;
mod overwritten;
mod pace;
mod subscriptions;
mod suspects;
mod topic_size;
mod way;
mod witness;

pub use bridge::{Boxed, Bridge, BridgeError, Incident, Pipe, Report};
pub use file::{BridgeFile, Definition, yaml_as_json};
pub use local_queue::LocalQueue;
pub use witness::WITNESS_PREFIX;
