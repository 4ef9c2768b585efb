//! Starts the tasks and threads of a node, so that none of them dies unnoticed.
//!
//! Each task has a name, and one of these rules:
//!
//! | rule | for | if it ends | if it panics |
//! | --- | --- | --- | --- |
//! | [`service`] | work that lasts as long as the node | the node fails, unless it is stopping | the node fails |
//! | [`critical`] | work with an end of its own, on which other work depends | nothing happens | the node fails |
//! | [`isolated`] | work for one client or operator, and code of users | nothing happens | only this work ends |
//!
//! Tasks of libraries, such as those of openraft, count as critical. The [`Supervisor`] logs each panic, and reports
//! the first [`Failure`]. `clippy.toml` forbids the other ways to start a task.

#[cfg(debug_assertions)]
mod injected;
mod supervisor;
mod task;

pub use supervisor::{Failure, Supervisor};
pub use task::{Panicked, Task, critical, isolated, service};

/// Target of the log messages and spans of this crate.
const TARGET: &str = "hermod::task";
