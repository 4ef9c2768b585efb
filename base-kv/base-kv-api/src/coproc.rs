//! The state machine interface that each replicated store implements.

use crate::{KvError, KvRead, KvSpace, RangeId, Visit};
use base_types::WallMs;
use bytes::Bytes;

/// Context of a command that is being applied. Except for `counts`, it is identical on every replica.
#[derive(Clone, Copy, Debug)]
pub struct ApplyCx {
    /// Index of the log entry that contains the command.
    pub index: u64,
    /// Position of the command within its log entry, because one entry carries many commands.
    pub position: u32,
    /// Wall clock time of the leader when it proposed the entry. It is part of the entry and never goes back within a
    /// range.
    pub stamped: WallMs,
    /// Whether this replica counts the events of the command, such as dropped messages, so that a sum over all nodes
    /// has each event once. It is set on the replica that appended the entry as the leader, whatever its role is now,
    /// unless that replica has restarted since. It must affect neither the keys nor the reply.
    pub counts: bool,
}

/// A replicated state machine over the keys of one range.
///
/// `mutate` must be deterministic: it uses no clock, no randomness, no hash-map order and no environment. An
/// implementation may keep in-memory indexes that are derived from the keys; `reset` rebuilds them.
pub trait Coproc: Send + 'static {
    /// Applies one committed command and returns its reply.
    ///
    /// An invalid command (unknown version, malformed bytes) gets an error reply in the store's own wire format. That
    /// reply is the same on every replica.
    ///
    /// # Errors
    /// Fails only if the storage engine failed. The replica then stops.
    fn mutate(&mut self, cx: &ApplyCx, command: &Bytes, space: &mut dyn KvSpace) -> Result<Bytes, KvError>;

    /// Runs once after each batch of `mutate` calls, when readers can see the writes and before the replies are sent.
    /// Implementations make changes of their in-memory indexes visible to other threads here. They also notify
    /// listeners on this node, for example of new messages for a persistent session.
    fn applied(&mut self) {}

    /// Rebuilds all in-memory indexes from the keys. It runs when the replica is opened, and after a snapshot has
    /// replaced all keys.
    ///
    /// # Errors
    /// Fails only if the storage engine failed.
    fn reset(&mut self, keys: &dyn KvRead) -> Result<(), KvError>;

    /// Runs when this replica becomes the leader of its range, or stops being it. A new leader finds the unfinished
    /// work of its predecessor, such as due wills and expired sessions, in the keys.
    fn on_leader(&mut self, leads: bool) {
        let _ = leads;
    }

    /// Runs when this replica was removed from its range, and has applied its last command. The in-memory indexes are
    /// no longer needed: if the node gets another replica, [`Coproc::reset`] rebuilds them.
    fn on_removed(&mut self) {}

    /// Runs when this replica is stopped for archiving, possibly more than once. Its state may not hold for the data
    /// that replaces it. [`Coproc::reset`] runs when the node starts a replica of the range again.
    fn on_archived(&mut self) {}

    /// Runs when this node changes to another Raft group of the range, such as a recovered one, and has no replica
    /// before or after the change. The new group may lack data that this node has read, and no [`Coproc::reset`] shows
    /// which.
    fn on_other_group(&mut self) {}

    /// Returns a command for the Raft group `after`, which a recovery or promotion creates. `whole` is the previous
    /// group, if `after` provably has all its acknowledged writes. The group applies the command after the surviving
    /// writes, and before any new one. The command must not need a newer format than `log_format`.
    fn after_recovery(&self, whole: Option<RangeId>, after: RangeId, log_format: u32) -> Option<Bytes> {
        let _ = (whole, after, log_format);
        None
    }

    /// Returns whether the store is of a kind whose data can't be created again after a loss. The answer does not
    /// depend on whether the store has data now. It matters when the nodes of two clusters that were created separately
    /// find each other: a cluster without such data sets its replicas aside on disk and joins the other cluster.
    fn keeps_data(&self) -> bool {
        true
    }

    /// Returns whether `keys` contain metadata that operators have created, such as users. When two clusters meet, a
    /// cluster with metadata outranks an empty one, and gives way to one with [data](Self::keeps_data).
    ///
    /// # Errors
    /// Fails if the keys can't be read.
    fn holds_metadata(&self, keys: &dyn KvRead) -> Result<bool, KvError> {
        let _ = keys;
        Ok(false)
    }

    /// Returns whether a command may add [metadata](Self::holds_metadata). A replica with such a command in the
    /// unapplied part of its Raft log does not count as empty.
    fn may_add_metadata(&self, command: &[u8]) -> bool {
        let _ = command;
        false
    }

    /// Creates the commands that copy old data into the range that this node uses now. The old data belongs to an
    /// *archived* replica: the node set that replica aside on disk when it joined another cluster. `keys` are the keys
    /// of the archived replica, and `from` is its range.
    ///
    /// `each` is called with every command, and with a position in the archived data. The commands have to be proposed
    /// one after the other, in this order. None of them is large. To continue after a pause, pass the last position as
    /// `after`; `b""` starts at the beginning. Proposing a command again has no further effect.
    ///
    /// A store leaves out the data that it can't import. This default implementation imports nothing.
    ///
    /// # Errors
    /// Fails if the keys can't be read.
    fn import(
        &self,
        from: RangeId,
        keys: &dyn KvRead,
        after: &[u8],
        each: &mut dyn FnMut(&[u8], Bytes) -> Visit,
    ) -> Result<(), KvError> {
        let _ = (from, keys, after, each);
        Ok(())
    }
}
