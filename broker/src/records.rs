//! Records for operators: events, traces of messages, reasons for refusals, and counters.

pub(crate) mod counters;
pub(crate) mod events;
pub(crate) mod journal;
pub(crate) mod queues;
pub(crate) mod refusals;
pub(crate) mod trace;
pub(crate) mod unheard;
