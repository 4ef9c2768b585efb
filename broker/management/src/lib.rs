//! Interfaces for operators: the HTTP API, HTTP routes that are compatible with BifroMQ (another MQTT broker), and the
//! dashboard.
//!
//! An operator can send a request about the whole cluster to any node. This node passes it on to every node as a
//! [`Question`], and combines the answers. If a node doesn't answer, the result names it ([`Missing`](model::Missing)).
//! This crate doesn't depend on the broker; it reaches the nodes only through the trait [`Cluster`].

#![cfg_attr(not(feature = "http"), allow(dead_code, unused_imports, reason = "only the HTTP API needs them"))]

#[cfg(feature = "http")]
mod access;
#[cfg(feature = "http")]
mod api;
pub mod ask;
#[cfg(feature = "http")]
mod bifromq;
mod clients;
mod cluster;
mod conditions;
mod events;
mod findings;
mod incidents;
mod messages;
pub mod model;
#[cfg(feature = "http")]
mod pages;
mod problem;
mod question;
#[cfg(feature = "http")]
mod tenant_search;
mod trace;
pub mod words;

#[cfg(feature = "http")]
pub use api::{Management, guard_metrics, router};
pub use ask::Question;
pub use cluster::{AskError, Cluster, NodeName, is_node};
pub use conditions::{Activity, Condition, Row, Scope, Severity};
pub use findings::{Grade, Verdict, combine, verdict};
pub use incidents::{advice, advice_for_absent, advice_for_loss, advice_for_queue, find_loops, titles};
pub use problem::Problem;
pub use question::Ask;
