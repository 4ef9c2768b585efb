//! Faults that a simulation puts into the code on purpose, to check that it finds them. A simulation runs on one
//! thread, so the fault is in a thread-local variable.

use std::cell::Cell;

thread_local! {
    static INJECTED: Cell<Option<Fault>> = const { Cell::new(None) };
}

/// Fault that is put into the code on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A leader does not tell a node without a replica which of its sessions have queued messages.
    LoseNotices,
    /// A range does not remember which messages from sessions in other ranges it has queued.
    ForgetSources,
    /// A worker moves the position of its group although it has read under an earlier epoch.
    StaleAdvance,
}

/// Puts a fault into the code of all nodes of the simulation on this thread.
pub fn inject(fault: Fault) {
    INJECTED.set(Some(fault));
}

pub(crate) fn has(fault: Fault) -> bool {
    INJECTED.get() == Some(fault)
}
