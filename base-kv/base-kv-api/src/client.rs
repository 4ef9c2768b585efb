//! The interface through which a store sends commands to its replicated ranges and reads from them.

use crate::{KvError, KvRead, NEWEST_LOG_FORMAT, RangeId};
use async_trait::async_trait;
use base_types::Chain;
use bytes::Bytes;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Weak};

/// The reason why a command to a range got no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MutateError {
    /// The command was not proposed, because this node's queue of commands for the range is full: the commands are too
    /// many or too large. The caller can try again later, or answer its client that the server is busy.
    #[error("the queue of commands for the Raft leader is full: {waiting} commands are waiting")]
    Busy {
        /// Number of commands that are waiting.
        waiting: usize,
    },
    /// The command was not proposed, because this node can't reach a leader of the range's Raft group.
    #[error("this node can't reach a leader of the store's Raft group")]
    NoLeader,
    /// The command was not proposed, because an earlier command of its [`Chain`] has failed.
    #[error("an earlier message of the same connection could not be stored, and this one must not overtake it")]
    ChainBroken,
    /// The command was not proposed, because some nodes of the cluster may run release 0.0.0, which can't read it. A
    /// node knows the releases of the others soon after its start.
    #[error("this node stores nothing yet: a node of the cluster runs Hermod 0.0.0, or may still run it")]
    OldNodes,
    /// The command was not proposed, because it is too large for one log entry.
    #[error("the command has {size} bytes, and the limit is {limit} bytes")]
    TooLarge {
        /// Size of the command in bytes.
        size: usize,
        /// Largest allowed size in bytes.
        limit: usize,
    },
    /// The command was not proposed, because the disk is full or nearly full. The range stores new data again as soon
    /// as there is space.
    #[error("the disk is full or nearly full: {free} bytes are free, but at least {needed} must be free")]
    NoSpace {
        /// Free space in bytes.
        free: u64,
        /// Free space in bytes below which commands are refused.
        needed: u64,
    },
    /// The command was not proposed, because other nodes have different data for the range, and their data replaces
    /// this node's data, or may replace it soon. There are two possible reasons: the nodes of two clusters that were
    /// created separately have found each other, or a recovery from a lost majority is replacing, or has replaced, the
    /// range's Raft group. The caller must read the data again before it computes a new command, because the old
    /// command may be wrong for the new data.
    #[error(
        "this node stores nothing new for now: other nodes have different data for the same store, and their data may replace that of this node"
    )]
    Joining,
    /// The command was not proposed, because this node has recovered a range by mistake, and has yet to undo that. The
    /// caller must not send the command again, because the recovered data may have authorized it.
    #[error("this node is in quarantine until it has undone a mistaken recovery")]
    Quarantined,
    /// The command was proposed, but it is unknown whether it was committed: no reply came within the time limit for
    /// commands, or the replica on this node was stopped, replaced or overwritten by a snapshot before it could reply.
    #[error(
        "it is unknown whether the command was committed: no reply came in time, or the replica on this node was stopped or its data was replaced"
    )]
    Unknown,
    /// The replica on this node stopped, for example because its storage failed or the node is shutting down.
    #[error("the replica of the store on this node has stopped: {cause}")]
    Stopped {
        /// The reason why the replica stopped.
        cause: String,
    },
}

impl MutateError {
    /// Cause of [`MutateError::Stopped`] when the node shuts down normally.
    pub const SHUTDOWN: &str = "the node is shutting down";

    /// Returns whether it makes sense to send the same command again: the command was not proposed, and the obstacle
    /// can disappear by itself.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Busy { .. } | Self::NoLeader | Self::OldNodes | Self::NoSpace { .. })
    }
}

/// The future of a command's reply. When `mutate` returns it, the command is already in the queue of its range, so the
/// order of the calls is the order of the commands.
pub type MutateFuture = Pin<Box<dyn Future<Output = Result<Bytes, MutateError>> + Send>>;

/// The future of an answer, see [`Answerer`].
pub type AnswerFuture = Pin<Box<dyn Future<Output = Result<Bytes, KvError>> + Send>>;

/// Answers the questions of nodes that have no replica of a range. Each store defines its own questions. Only the node
/// that leads the range answers.
pub trait Answerer: Send + Sync + 'static {
    /// Returns the answer to a question.
    fn answer(self: Arc<Self>, question: Bytes) -> AnswerFuture;
}

/// The interface through which a store proposes commands to its range and reads its keys.
///
/// Usually a node has a replica of each range. If it has none, it can still use the range ([`Self::is_remote`]): the
/// leader replies to the commands of the node, and answers its questions.
#[async_trait]
pub trait RangeClient: Send + Sync + 'static {
    /// Proposes a command to the range. The reply arrives when the command is committed, is on disk, and has been
    /// applied on this node. If this node has no replica, the command has been applied on the leader.
    ///
    /// Commands are applied in the order of the calls, even if the futures are polled in another order.
    /// The call never blocks: if the queue is full, the result is [`MutateError::Busy`].
    fn mutate(&self, command: Bytes) -> MutateFuture;

    /// Proposes a command as [`Self::mutate`] does, unless an earlier command of `chain` has failed. If this command
    /// fails, it breaks the chain. The default implementation, which is for tests, does so only when the future is
    /// polled.
    fn mutate_in_chain(&self, command: Bytes, chain: Chain) -> MutateFuture {
        if chain.is_broken() {
            return Box::pin(std::future::ready(Err(MutateError::ChainBroken)));
        }
        let reply = self.mutate(command);
        Box::pin(async move { reply.await.inspect_err(|_| chain.mark_broken()) })
    }

    /// Proposes a command as [`Self::mutate`] does. Use it for commands that acknowledge messages, end sessions or
    /// delete data, because these commands free disk space sooner or later. A part of the disk space is reserved: when
    /// the disk is full, these commands may use half of the reserve, and other commands are refused.
    fn mutate_from_reserve(&self, command: Bytes) -> MutateFuture {
        self.mutate(command)
    }

    /// Reads the range from the replica on this node. The view is consistent, but can be stale.
    ///
    /// # Errors
    /// Fails if the storage engine fails.
    fn read(&self, with: &mut dyn FnMut(&dyn KvRead) -> Result<(), KvError>) -> Result<(), KvError>;

    /// Waits until the replica on this node has applied everything that was committed before the call.
    ///
    /// # Errors
    /// Fails if this node does not learn in time from the leader which entries are committed, or can't apply them in
    /// time. Also fails if the replica has stopped, or if other data is replacing its data.
    async fn linearize(&self) -> Result<(), MutateError>;

    /// Waits until this node may propose commands ([`MutateError::OldNodes`]) and has a replica of the store's range,
    /// and this replica has applied everything that was committed before the call. For that, the node must reach the
    /// leader. If the node may use the range without a replica, waits only until it reaches the leader.
    async fn ready(&self);

    /// Returns whether this node uses the range without a replica of its own. Then [`Self::read`] and
    /// [`Self::linearize`] fail, and the leader answers questions ([`Self::ask`]). The call is cheap.
    fn is_remote(&self) -> bool {
        false
    }

    /// Waits until [`Self::is_remote`] returns `remote`. It changes when this node gets a replica, which first catches
    /// up, or loses its replica.
    async fn until_remote(&self, remote: bool) {
        if remote {
            std::future::pending().await
        }
    }

    /// Asks the node that leads the range a question, which that node passes to its [`Answerer`]. If `is_fresh` is set,
    /// the answer contains the effects of all commands that were committed before the call. Without a leader, the call
    /// fails after a few seconds.
    fn ask(&self, question: Bytes, is_fresh: bool) -> MutateFuture {
        let _ = (question, is_fresh);
        Box::pin(std::future::ready(Err(MutateError::NoLeader)))
    }

    /// Sets the answerer for the questions of other nodes.
    fn answer_with(&self, answerer: Weak<dyn Answerer>) {
        let _ = answerer;
    }

    /// Returns whether the caller may propose commands of this log format. This is so if every node that can receive
    /// them is able to read them. Once this function has returned `true`, it always does, even after a restart. The
    /// call is cheap: it reads one atomic variable.
    fn may_write(&self, log_format: u32) -> bool {
        log_format <= NEWEST_LOG_FORMAT
    }

    /// Returns the ID of the store's range, as the replica on this node has it. The ID includes the random number that
    /// the range got when it was created (`lineage`), and the number of its Raft group (`epoch`). `None` if this node
    /// has no replica, or if the implementation has no such IDs, as in tests.
    fn lineage(&self) -> Option<RangeId> {
        None
    }

    /// Asks the reachable nodes whether the recovery that created a Raft group, of any store, is about to be undone:
    /// see [`RangeId::outlasts`].
    async fn is_outlasted(&self, _recovered: RangeId) -> bool {
        false
    }
}
