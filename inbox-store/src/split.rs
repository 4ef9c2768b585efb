//! Moves the sessions from a single range to eight, once in the life of a cluster
//! (`docs/decisions/move-to-eight-ranges.md`).
//!
//! | file | job |
//! | --- | --- |
//! | `dispatch` | all that the everyday calls know of the move |
//! | `mover` | drives the move, on the leader of the single range |
//! | `copy` | reads the single range, and writes the copies to the new ones |
//! | `redirect` | holds the calls of each node back while the single range is frozen, and sends them on |
//! | `promotion` | ends the move when a standby region is promoted |
//!
//! The replicated steps are in `state/spreading.rs` and `state/copy.rs`.

pub(crate) mod copy;
pub(crate) mod dispatch;
pub(crate) mod mover;
mod promotion;
mod redirect;
#[cfg(test)]
mod split_test;
