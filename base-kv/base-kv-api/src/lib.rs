//! The interface between replicated ranges and the stores that keep their data in them.
//!
//! A store crate implements [`Coproc`], a deterministic state machine over a [`KvSpace`], and sends its commands
//! through a [`RangeClient`]. Stores don't know Raft, RocksDB or the number of replicas, and `base-kv` doesn't know
//! MQTT. The module [`testing`] has in-memory ranges, so that stores can be tested without Raft and RocksDB.

pub mod balance;
mod client;
mod coproc;
mod id;
mod lineage;
mod log_format;
mod overlay;
mod promise;
pub mod recovery;
mod space;
pub mod testing;

pub use client::{AnswerFuture, Answerer, MutateError, MutateFuture, RangeClient};
pub use coproc::{ApplyCx, Coproc};
pub use id::{RangeId, ReplicaId};
pub use lineage::{Met, OtherLineage};
pub use log_format::{FIRST_LOG_FORMAT, NEWEST_LOG_FORMAT, OLDEST_LOG_FORMAT};
pub use overlay::{Layer, Overlay, Writes};
pub use promise::{AckPolicy, Durability};
pub use space::{KvError, KvRead, KvSpace, Visit};
