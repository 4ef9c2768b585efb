//! Balancers: policies that decide which nodes create, hold and lead the ranges of a store.
//!
//! Each balancer implements [`Balancer`](base_kv_api::balance::Balancer). It has no clock and no I/O. It reads a
//! [`Landscape`](base_kv_api::balance::Landscape), which is the state of all nodes and replicas as one node knows it,
//! and returns one decision.
//!
//! Every node runs the same balancers, for the ranges that it leads, for those that no node has created yet, and for
//! its replicas of ranges that have lost their majority or were recovered by mistake. There is no coordinator. A node's
//! knowledge of the others can be outdated. So each command that changes the members of a range contains the version of
//! the member list on which it is based, and Raft refuses the command if the list has changed.
//!
//! [`Registry`] finds balancers by their names in the configuration. [`Controller`] asks them in order and keeps a list
//! of their latest commands. [`diagnose`] describes the problems in a landscape for operators.
//!
//! | name | does | runs |
//! | --- | --- | --- |
//! | `RedundantRangeRemovalBalancer` | undoes an unnecessary recovery ([`RedundantRangeRemoval`]) | always |
//! | `RangeSplitBalancer` | spreads a store over several ranges ([`RangeSplit`]) | by default |
//! | `RangeBootstrapBalancer` | creates the first replica of a range ([`RangeBootstrap`]) | always |
//! | `UnreachableReplicaRemovalBalancer` | removes learners from a Raft group if their node has lost the replica ([`UnreachableReplicaRemoval`]) | always |
//! | `ReplicaCntBalancer` | keeps the wanted numbers of voters and learners, and spreads them ([`ReplicaCnt`]) | by default |
//! | `RangeLeaderBalancer` | spreads the leaders of all stores evenly ([`RangeLeader`]) | by default |
//! | `RecoveryBalancer` | recovers a range whose majority is lost ([`Recovery`]) | only if configured |
//!
//! To add a balancer, create a file here with an `impl BalancerKind`, and add a line to [`Registry::standard`].

mod advice;
mod agreement;
mod backoff;
mod bootstrap;
mod condition_times;
mod controller;
mod diagnosis;
mod dialogue;
mod guard;
mod leader;
mod lineages;
mod placement_history;
mod plugin;
mod range_order;
mod recovery;
mod redundant;
mod registry;
mod remote;
mod replica_cnt;
mod split;
pub mod testing;
mod unreachable;
mod view;

// The simulations spend much of their time in `malloc`, which this replaces.
#[cfg(test)]
use mimalloc as _;

pub use agreement::{OtherSetting, other_settings};
pub use bootstrap::{RangeBootstrap, RangeBootstrapOptions};
pub use controller::{Controller, Outcome, Record};
pub use diagnosis::{Diagnosis, Problem, ProblemKind, RangeHealth, diagnose};
pub use dialogue::Dialogue;
pub use guard::objection;
pub use leader::{RangeLeader, RangeLeaderOptions};
pub use lineages::{is_of_other_cluster, other_lineage, sees_other_lineage};
pub use plugin::{SCHEMA, SCHEMA_VERSION, replica_json};
pub use recovery::{Recovery, RecoveryMode, RecoveryOptions, doubt, known, newer_elsewhere};
pub use redundant::{RedundantRangeRemoval, RedundantRangeRemovalOptions};
pub use registry::{BalancerError, BalancerKind, BalancerSpec, ProgramSpec, Registry, StoreSetup};
pub use remote::leader_elsewhere;
pub use replica_cnt::{ReplicaCnt, ReplicaCntOptions, unlabelled};
pub use split::{RangeSplit, RangeSplitOptions};
pub use unreachable::{UnreachableReplicaRemoval, UnreachableReplicaRemovalOptions};
