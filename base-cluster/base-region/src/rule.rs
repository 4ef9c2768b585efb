//! Names the safety rules, so that the model check can switch each one off and prove that it finds the violation.

/// A rule without which an invariant of the model check fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// The higher term wins the whole record.
    HigherTermWins,
    /// A node archives its replicas of earlier terms before it serves.
    OneTermOfData,
    /// Quorums count the roster, and not only the nodes that answer.
    CommittedRoster,
    /// Quorums need the old and the new roster until every member has stored a change.
    JointRoster,
    /// Both sides of a switch grant leases by majority.
    LeaseFromBothSides,
    /// A promotion needs all nodes of a region in which one node may suffice for a lease.
    AllOfActiveRegion,
    /// A promotion waits until the leases of earlier terms have expired.
    WaitForLeases,
    /// The eight ranges count only if all of them are sealed.
    CompleteCopy,
}

#[cfg(test)]
thread_local! {
    pub(crate) static SWITCHED_OFF: std::cell::Cell<Option<Rule>> = const { std::cell::Cell::new(None) };
}

impl Rule {
    #[cfg(test)]
    pub(crate) fn holds(self) -> bool {
        SWITCHED_OFF.get() != Some(self)
    }

    #[cfg(not(test))]
    pub(crate) fn holds(self) -> bool {
        true
    }
}
