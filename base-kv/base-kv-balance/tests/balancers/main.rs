//! Tests of the balancers on simulated clusters, in one program.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic fails the test")]

mod evicted;
mod policies;
mod recovery;
mod redundant;
mod refusals;
mod regions;
