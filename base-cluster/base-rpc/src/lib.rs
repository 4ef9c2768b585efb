//! Authenticated calls between the nodes of a cluster.
//!
//! All crates above this one use the trait [`Mesh`]: a call names a node, a deadline, and a [`Lane`], which is the
//! connection for one kind of traffic. [`Rpc`] implements it over TCP, between nodes that have authenticated each other
//! ([`Security`]). [`MemMesh`] implements it within one process, with connections that a test can cut.
//!
//! Messages of one lane from one node to another reach the [`Handler`] in the order in which they were sent, each at
//! most once. They can get lost. A [`CallError`] says whether the other node may have received the message.
//!
//! A call over TCP takes this way: `outgoing_lane` queues it, `outgoing_lane::caller` sends it over a `connection`, and
//! `responder` on the other node passes it to the handler and returns the reply. If two nodes can't reach each other,
//! `relay` leads their calls through a third one.

mod config;
mod connection;
mod frame;
#[cfg(fuzzing)]
pub mod fuzzing;
mod handshake;
mod hello;
mod incoming;
mod listener;
mod log_limit;
mod mem;
mod mesh;
pub mod net;
mod noise;
mod outgoing_lane;
mod peer;
mod queue;
mod refusal;
mod relay;
mod responder;
mod rpc;
mod services;
mod shared;
mod stats;
mod tls;

pub use config::{Bounds, Listen, PROTOCOL_VERSION, RpcConfig, Secret, Security, Timing};
pub use log_limit::LogLimit;
pub use mem::{MemHub, MemMesh};
pub use mesh::{CallError, CallFuture, Handler, Lane, Mesh, Reply, Service};
pub use peer::{PeerStatus, Reach};
pub use refusal::RefusedBecause;
pub use rpc::{Rpc, StartError};
pub use stats::{Counters, LaneCounters};
pub use tls::{Tls, TlsError};
