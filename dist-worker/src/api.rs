//! Interface of the subscription routes, which say where the messages of a topic go.
//!
//! A route leads from a topic filter to a *receiver*: a node with non-persistent sessions that have subscribed to the
//! filter, a persistent session (its *inbox*), or a stream. The broker looks up routes in an in-memory index of its
//! node ([`DistWorker::matches`](crate::DistWorker::matches), no I/O). It adds and removes routes through a Raft group.

mod listener;
mod route;

pub use listener::{DistError, DistListener, InboxLives};
pub use route::{GroupMatch, InboxMatch, Matches, Receiver, Route, StreamMatch};
