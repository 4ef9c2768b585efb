//! Metrics and logs of a node, and the HTTP server that shows them.
//!
//! This crate doesn't depend on the broker. Code that counts events holds a [`ShardMetrics`] or [`NodeMetrics`]. Code
//! that knows a current value registers a callback with [`Metrics::on_scrape`]. [`table`] defines the name and the
//! meaning of every metric once; `/metrics`, `docs/metrics.md` and the `$SYS` topics are made from it.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test sees the panics of its own tasks"))]

mod counter;
mod encode;
mod histogram;
mod http;
mod label;
mod logs;
mod metrics;
mod process;
mod samples;
mod sys_topics;
pub mod table;

pub use counter::{Causes, Counter, Family, Level};
pub use histogram::{Histogram, Histograms, Spread};
pub use http::{
    AUDIT, ApiState, Caller, Denied, Encrypt, Gate, Holder, LoginFuture, LongResponse, Role, Stream, Token, Tokens,
    cookie_with, login_of, other_page, router, serve,
};
pub use label::{Label, Layer, PacketKind, ProtocolVersion, Store};
pub use logs::{EVENTS, LogConfig, LogError, LogFormat, LogHandle, NodeNames, init_logs};
pub use metrics::{BuildInfo, Metrics, ShardMetrics};
pub use process::resident_memory;
pub use samples::Samples;
pub use sys_topics::{SysFigures, SysTopics};
pub use table::{NodeMetrics, ShardCounters};
