//! Faults that a simulation puts into the code on purpose, to check that it finds them. A simulation runs on one
//! thread, so the fault is in a thread-local variable.

use std::cell::Cell;

thread_local! {
    static PLANTED: Cell<Option<Fault>> = const { Cell::new(None) };
}

/// Fault that is put into the code on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A new leader does not tell a node without a replica which of its sessions have queued messages.
    LoseNotices,
    /// A range does not remember which messages from sessions in other ranges it has queued.
    ForgetSources,
}

/// Puts a fault into the code of all nodes of the simulation on this thread.
pub fn plant(fault: Fault) {
    PLANTED.set(Some(fault));
}

pub(crate) fn has(fault: Fault) -> bool {
    PLANTED.get() == Some(fault)
}
