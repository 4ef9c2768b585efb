//! The server side of one MQTT session as a state machine: it decides how to react to each packet.
//! [`Session`] takes [`Event`]s and returns [`Action`]s. It has no socket, clock, randomness, lock or task: the rest of
//! the broker passes the time as an argument, and the session returns its next deadline.
//!
//! The broker passes one event, performs all resulting actions, and then passes the next event. After a batch of events
//! it calls `flush`. Code that follows this rule needs no knowledge of MQTT. [`Settings`] contains the limits for
//! clients.
//!
//! The broker stores a session that outlives its connection, or that continues a stored session. The stored part of a
//! session, which the code calls its *inbox*, contains the queue of messages with QoS 1 and 2 and their state. Any
//! other session is kept only in memory, even if the broker stores its will.

mod action;
mod connect;
mod event;
mod inbound;
mod keep_alive;
mod outbound;
mod pending;
mod reason;
mod session;
mod settings;
mod subscribe;
mod will;

pub use action::{
    Action, Alias, AttachRequest, AuthRequest, CloseReason, DropReason, OpId, SubscribeEntry, Unfinished,
};
pub use event::{AuthOutcome, Delivery, Event, PublishOutcome, SubscribeOutcome, UnsubscribeOutcome};
pub use outbound::queued_memory;
pub use reason::{DISK_IS_FULL, NOBODY_GETS_IT, Restriction, Retry};
pub use session::Session;
pub use settings::Settings;
