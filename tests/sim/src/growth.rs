//! Plan of a cluster that gets more nodes, and spreads its persistent sessions over eight ranges.

use crate::chance::Chance;
use std::time::Duration;

/// Nodes of a cluster that grows, and the moment at which its faults begin.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Growth {
    /// Number of nodes that form the cluster. Three nodes begin with a single range, and more nodes with eight.
    pub(crate) founders: usize,
    /// Number of nodes when the others have joined.
    pub(crate) nodes: usize,
    pub(crate) onset: Onset,
}

/// Moment of the first fault.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Onset {
    /// This long after the start of the new nodes, while these get their replicas.
    Joining(Duration),
    /// This long after the eight new ranges were created, while they get their voters and the sessions are copied.
    Copying(Duration),
    /// When the single range refuses all changes, just before it gives its sessions away.
    Frozen,
    /// The leader of the single range hangs for longer than the other nodes need to move the sessions without it. It
    /// may be about to create the new ranges, have just created them, or copy. The other faults follow.
    LeaderHangs {
        /// Time since the start of the new nodes.
        after: Duration,
        lasts: Duration,
    },
}

impl Growth {
    pub(crate) fn new(seed: u64) -> Self {
        let mut chance = Chance::new(seed, "growth");
        let delay = Duration::from_millis(chance.within(0..8_000));
        let (founders, onset) = match chance.within(0..4) {
            0 => (chance.within(4..6) as usize, Onset::Joining(delay)),
            1 => (3, Onset::Copying(delay)),
            2 => (3, Onset::Frozen),
            _ => {
                let (after, lasts) = (chance.within(3_000..20_000), chance.within(15..60));
                (3, Onset::LeaderHangs { after: Duration::from_millis(after), lasts: Duration::from_secs(lasts) })
            }
        };
        Self { founders, nodes: founders + chance.within(1..3) as usize, onset }
    }

    /// Returns whether the cluster has eight ranges from its start on.
    pub(crate) fn begins_spread(&self) -> bool {
        self.founders > 3
    }
}
