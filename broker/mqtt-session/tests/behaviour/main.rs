//! Tests of the session state machine: they pass events to a session, and check the actions that it returns. The tests
//! control the time.

#![allow(unreachable_pub, clippy::unwrap_used, clippy::expect_used, reason = "this crate contains only tests")]

mod connect;
mod deliver;
mod exactly_once;
mod inbox;
mod laws;
mod pair;
mod publish;
mod rig;
mod rollback;
mod streams;
mod subscribe;
mod transcripts;
