//! Implements the replicated ranges of `base-kv-api`: openraft replicates them, and RocksDB stores them.
//!
//! A [`Host`] manages the replicas on a node. The Raft logs of all replicas are in one database. A single thread writes
//! these logs, with one fsync for all waiting entries. The data of the replicas is in another database.
//!
//! A store is one kind of data, such as the persistent sessions. Its code registers a state machine with
//! [`Host::register`], and uses the replicated data through a [`Range`], which implements `RangeClient`. Balancers
//! decide which nodes hold and lead the replicas: they get the state of the replicas from [`Host::replicas`], and
//! [`Host::execute`] carries out their commands.
//!
//! A reply to a command promises that a majority has the command in its log on disk, and that this node has applied it.
//! A crash may lose applied data, which is then replayed from the log. Therefore the log is purged only up to the last
//! entry that the data has on disk. After the first storage error a replica stops for good.
//!
//! Every node can propose log entries to a range. The node numbers its entries, sends them in order to the current
//! leader, and repeats them until it knows their outcome (`range/session.rs`, `range/proposer.rs`). The range applies
//! each entry only once (`raft/proposers.rs`). The node that proposed a command gets the reply from its own replica. If
//! it has no replica of the range, the leader replies (`range/remote_proposer.rs`). Every message between replicas
//! contains the IDs of its sender, its receiver and the range. The ID of the range also identifies its cluster
//! (`lineage`) and its Raft group (`epoch`). Replica IDs are never reused.
//!
//! No type of openraft or RocksDB is part of a public signature. Start reading at [`Host`], then continue with
//! `range/proposer.rs` and `raft/log_writer.rs`.
//!
//! A leader passes its leadership on if its disk is full or writes nothing for 2 s, or if most voters answer late again
//! and again; for the last reason at most once in 30 s, because the next leader may get late answers too.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test sees the panics of its own tasks"))]

mod budget;
#[cfg(test)]
mod cluster_test;
mod config;
mod copying;
mod data_dir;
mod engine;
#[cfg(fuzzing)]
pub mod fuzzing;
mod host;
#[cfg(test)]
mod host_test;
mod log_format;
mod off_thread;
mod raft;
mod random;
mod range;
#[cfg(feature = "sim")]
pub mod sim;
mod space;
mod stats;

pub use base_kv_api::{RangeId, ReplicaId};
pub use config::{AckPolicy, Durability, KvConfig};
pub use copying::{CopyProgress, CopyStep};
pub use data_dir::OpenError;
pub use host::{ExecuteError, Host, Precedence};
pub use log_format::{LogFormat, ReportedFormats};
pub use range::{Range, RangeMembers, RangeSpec};
pub use stats::{HostStats, KvObserver, RangeStats, Role};
