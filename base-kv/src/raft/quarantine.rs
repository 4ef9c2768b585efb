//! Keeps a node that has recovered a range by mistake from acting on the recovered data.
//!
//! The data of a recovered range decides what the node asks of its other ranges, for example who may open a session. So
//! the node sends another node no command and no read until that one has answered that the recoveries stand. The
//! majority was unreachable during a mistaken recovery, so one answer after the recovery is enough. If any node works
//! in an old Raft group, this node is in *quarantine*: it uses no range until the recovery is undone.
//!
//! `host/quarantine.rs` asks the nodes.

use base_kv_api::RangeId;
use base_types::NodeId;
use parking_lot::RwLock;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// Time without a majority that counts as a break. An election is shorter, and so is the restart of a node that the
/// majority needs. An old Raft group can still win for so long after the last answer that it works.
pub(crate) const BREAK: Duration = Duration::from_secs(20);

/// Decides whether this node may use its ranges, and on which other nodes.
#[derive(Default)]
pub(crate) struct Quarantine(RwLock<State>);

#[derive(Default)]
struct State {
    /// Raft groups that a recovery has created, and of which this node runs a replica.
    recovered: BTreeSet<RangeId>,
    /// Those of them whose old Raft group works, each with the time of the last answer that said so.
    outlasted: BTreeMap<RangeId, Instant>,
    /// Nodes that have answered that all of these recoveries stand.
    cleared: BTreeSet<NodeId>,
    /// Nodes to which a request was withheld since the last [`Inquiry`] began.
    wanted: BTreeSet<NodeId>,
    is_asking: bool,
    is_undoing: bool,
    /// Number of times that a quarantine or an undo has begun.
    begun: u64,
}

/// Question to some nodes whether they work in Raft groups that outlast the recovered ones.
pub(crate) struct Inquiry {
    pub(crate) recovered: BTreeSet<RangeId>,
    pub(crate) nodes: BTreeSet<NodeId>,
}

/// Guard that keeps this node from using any range while it undoes recoveries.
pub(crate) struct Undoing<'a>(&'a Quarantine);

impl Drop for Undoing<'_> {
    fn drop(&mut self) {
        self.0.0.write().is_undoing = false;
    }
}

impl State {
    fn holds(&self) -> bool {
        self.is_undoing || !self.outlasted.is_empty()
    }
}

impl Quarantine {
    /// Records that this node runs a replica of a Raft group.
    pub(crate) fn add(&self, range: RangeId) {
        let mut state = self.0.write();
        if range.recovered_at().is_some() && state.recovered.insert(range) {
            state.cleared.clear();
        }
    }

    /// Forgets the Raft groups of which this node no longer runs a replica, and answers that are too old.
    pub(crate) fn retain(&self, is_running: impl Fn(RangeId) -> bool) {
        if self.0.read().recovered.is_empty() {
            return;
        }
        let mut state = self.0.write();
        let was_in_quarantine = !state.outlasted.is_empty();
        state.recovered.retain(|range| is_running(*range));
        state.outlasted.retain(|range, at| is_running(*range) && at.elapsed() < BREAK);
        if was_in_quarantine && state.outlasted.is_empty() {
            tracing::info!(
                "the quarantine of this node ends: its recoveries are undone, or no reachable node works in an old Raft group"
            );
        }
    }

    /// Returns whether this node must not use any range.
    pub(crate) fn holds(&self) -> bool {
        self.0.read().holds()
    }

    /// Returns a number that changes whenever a quarantine or an undo begins, or `None` if [`Self::holds`] is true.
    pub(crate) fn pass(&self) -> Option<u64> {
        let state = self.0.read();
        (!state.holds()).then_some(state.begun)
    }

    /// Returns whether this node may send a command or a read to another node.
    pub(crate) fn admits(&self, node: NodeId) -> bool {
        {
            let state = self.0.read();
            if state.holds() {
                return false;
            }
            if state.recovered.is_empty() || state.cleared.contains(&node) {
                return true;
            }
        }
        self.0.write().wanted.insert(node);
        false
    }

    /// Returns what this node has to ask now, if anything. The caller must pass the answers to [`Self::answered`].
    pub(crate) fn inquiry(&self, others: impl FnOnce() -> Vec<NodeId>) -> Option<Inquiry> {
        if self.0.read().recovered.is_empty() {
            return None;
        }
        let others = others();
        let mut state = self.0.write();
        if state.is_asking {
            return None;
        }
        let mut nodes = std::mem::take(&mut state.wanted);
        nodes.extend(others);
        nodes.retain(|node| !state.cleared.contains(node));
        state.is_asking = !nodes.is_empty();
        state.is_asking.then(|| Inquiry { recovered: state.recovered.clone(), nodes })
    }

    /// Records the result of an inquiry. `answered` names only the nodes that have answered for all its Raft groups.
    /// Returns whether a quarantine begins.
    pub(crate) fn answered(&self, answered: Inquiry, outlasted: &BTreeSet<RangeId>) -> bool {
        let state = &mut *self.0.write();
        state.is_asking = false;
        let was_in_quarantine = !state.outlasted.is_empty();
        state.outlasted.extend(outlasted.intersection(&state.recovered).map(|range| (*range, Instant::now())));
        if state.outlasted.is_empty() {
            if state.recovered.is_subset(&answered.recovered) {
                state.cleared.extend(answered.nodes);
            }
            return false;
        }
        state.cleared.clear();
        state.begun += u64::from(!was_in_quarantine);
        !was_in_quarantine
    }

    /// Keeps this node from using any range until the guard is dropped. Only one undo runs at a time.
    pub(crate) fn undoing(&self) -> Undoing<'_> {
        let mut state = self.0.write();
        state.is_undoing = true;
        state.begun += 1;
        Undoing(self)
    }
}
