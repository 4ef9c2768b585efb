//! Versions of the format of replicated commands. They show which commands a release can read.
//!
//! All replicas must compute the same data from the same log. So a command that an older release can't read may be
//! proposed only when every node of the cluster can read it. Call
//! [`RangeClient::may_write`](crate::RangeClient::may_write) before each such command. While that function returns
//! `false`, propose a command of an older format instead.

/// Format of the replicated commands of release 0.0.0. Every release can read it, and no later release writes it.
pub const FIRST_LOG_FORMAT: u32 = 1;

/// Oldest format of replicated commands that this release writes. All nodes of a cluster must be able to read it before
/// one of them stores anything, so nodes of release 0.0.0 can't be among them.
pub const OLDEST_LOG_FORMAT: u32 = 2;

/// Newest format of replicated commands that this release can read. Raise this number by one when you add the first new
/// command after a release. Further new commands before the next release share the number.
pub const NEWEST_LOG_FORMAT: u32 = 5;
