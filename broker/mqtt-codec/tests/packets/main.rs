//! Tests of the codec, in one program.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic fails the test")]

mod common;
mod conformance;
mod differential;
mod laws;
mod notation;
mod peers;
