//! Tests of configuration files, in one program.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic fails the test")]

mod cluster;
mod load;
mod mistakes;
mod named_listeners;
