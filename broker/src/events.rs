//! Types for programs that react to events of their node, such as refused clients, lost messages and alarms. A program
//! passes its [`Receivers`] to [`run`](crate::run). `docs/management.md` lists the kinds of events.

pub use crate::services::receivers::Receivers;
pub use management::model::{Event, EventKind};
