//! Records for operators: events, traces of messages, reasons for refusals, and counters.

pub mod counters;
pub mod events;
pub mod journal;
pub mod queues;
pub(crate) mod refusals;
pub(crate) mod trace;
pub(crate) mod unheard;
