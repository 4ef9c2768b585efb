//! Types that several crates of the workspace share: tenants, clients, topics, messages, time.
//!
//! A type belongs here when two crates that don't depend on each other need it. This crate has no I/O, no async code
//! and no locks. The constructor of each type checks the value, so that later code need not check it again. Begin
//! reading with [`TopicFilter`] and [`Message`].

mod chain;
mod client;
mod clock;
mod id;
mod message;
mod qos;
mod serialize;
mod shell;
mod subscription;
mod topic;
pub mod units;
pub mod wire;

pub use chain::Chain;
pub use client::{ClientKey, ConnectionOrder, INCARNATION_EPOCH, INCARNATIONS_PER_MS};
pub use clock::{Clock, ManualClock, SystemClock, WallMs};
pub use id::{ClientId, IdError, Incarnation, NodeId, NodeIncarnation, NodeRun, TenantId};
pub use message::Message;
pub use qos::{InvalidQoS, PacketId, QoS};
pub use shell::shell;
pub use subscription::{RetainHandling, SubscriptionOptions};
pub use topic::{
    MatchKind, SharedFilter, SharedMode, SubscriptionFilter, TopicError, TopicFilter, TopicName, filter_covers,
    filter_covers_levels, filter_matches,
};
