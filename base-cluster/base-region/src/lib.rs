//! Decides which region of a cluster may serve, and promotes a standby region. It has no I/O and no clock.
//!
//! Each node runs a [`Machine`]. [`Machine::step`] takes an [`Event`] and returns the next state with [`Effect`]s. The
//! caller persists [`Machine::stored`] before it runs an effect or answers another node. Effects are idempotent and are
//! returned again until they are done, so a crash at any point only delays them.
//!
//! | Rule | File |
//! | --- | --- |
//! | One [`Term`] fences the whole cluster. | `record.rs` |
//! | The roster is committed; gossip only reports liveness. | `plan.rs` |
//! | With a lag limit, serving needs a lease from each region that could be promoted. | `quorum.rs`, `machine.rs` |
//! | A promotion continues one complete copy of the data. | `copy.rs`, `promotion.rs` |
//!
//! `model_test.rs` checks all interleavings for small clusters. `docs/decisions/regions.md` gives the reasons.

mod copy;
mod machine;
#[cfg(test)]
mod model_test;
mod plan;
mod promotion;
mod quorum;
mod record;
mod rule;
mod space;

pub use copy::{CompleteCopy, Division, Fill, Handover, Holding, Layout, Part, Range, Source};
pub use machine::{Census, Effect, Event, Gate, Machine, Millis, Report, Reports, Stored};
pub use plan::{Change, Member, Phase, Plan, Roster};
pub use promotion::{Obstacle, Promotion, Refusal};
pub use quorum::Needs;
pub use record::{Committed, Record, Term};
pub use space::{Space, has_space};
