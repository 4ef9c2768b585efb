//! Tests of calls between nodes over TCP, in one program.

#![cfg(not(feature = "sim"))]
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic fails the test")]
#![allow(clippy::disallowed_methods, reason = "a test sees the panics of its own tasks")]

mod common;
mod faults;
mod mesh;
mod relay;
mod strangers;
