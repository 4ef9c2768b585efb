//! Tests of replicas with RocksDB on a real disk, in one program.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic fails the test")]
#![allow(clippy::disallowed_methods, reason = "a test sees the panics of its own tasks")]

mod damaged_database;
mod full_disk;
mod host;
mod in_ranges;
mod kill;
mod ranges;
mod sessions;
mod shares;
