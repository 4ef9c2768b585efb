//! Interface for calls between nodes: [`Mesh`] for the caller, [`Handler`] for the node that answers.

use base_types::{NodeId, NodeRun};
use bytes::Bytes;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Kind of traffic between two nodes. Each kind has a connection of its own, so that large messages never delay urgent
/// ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Lane {
    /// Raft messages (appends, votes, heartbeats), which are small and urgent.
    Raft,
    /// Commands for Raft leaders, and MQTT messages for non-persistent sessions on the other node.
    Data,
    /// Raft snapshots, and small values that nodes share by gossip. They get the bandwidth that other traffic leaves.
    Bulk,
}

impl Lane {
    /// All kinds of traffic between two nodes.
    pub const ALL: [Self; 3] = [Self::Raft, Self::Data, Self::Bulk];

    /// Returns the position of the lane in [`Lane::ALL`].
    #[must_use]
    pub fn index(self) -> usize {
        self as usize
    }
}

/// Number of a service that a node offers to other nodes. The numbers are part of the protocol: never change one, and
/// never reuse one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Service(pub u8);

impl Service {
    /// `base-cluster`: small values that each node shares by gossip (facts).
    pub const FACTS: Self = Self(1);
    /// `base-kv`: Raft messages.
    pub const RAFT: Self = Self(2);
    /// `base-kv`: commands and read-index requests for the leader of a Raft group.
    pub const RANGE: Self = Self(3);
    /// `base-kv`: creation and removal of replicas, and Raft snapshots.
    pub const REPLICA: Self = Self(4);
    /// `broker`: MQTT messages for non-persistent sessions on another node.
    pub const LIVE: Self = Self(5);
    /// `broker`: claims, which say on which node a client id is connected.
    pub const CLAIMS: Self = Self(6);
    /// `broker`: requests of operators.
    pub const ADMIN: Self = Self(7);
    /// `broker`: wall-clock time of the called node.
    pub const CLOCK: Self = Self(8);
    /// `base-cluster`: secrets for gossip, which nodes with certificates give each other.
    pub const INTRODUCTION: Self = Self(9);
    /// `broker`: users that all nodes share.
    pub const USERS: Self = Self(10);
    /// `base-rpc`: messages that the called node passes on to a node that the caller can't reach.
    pub(crate) const RELAY: Self = Self(11);
    /// `base-rpc`: messages that the calling node passes on for another one.
    pub(crate) const RELAYED: Self = Self(12);
    /// `base-kv`: time that the called node waits for the answers to its heartbeats.
    pub const LINKS: Self = Self(13);
    /// `broker`: current number of a tenant's clients and their subscriptions on the called node.
    pub const RECOUNT: Self = Self(14);
    /// Exchanges the region record, and grants leases to serve.
    pub const REGIONS: Self = Self(15);
    /// `broker`: age of the oldest retained message that the called node has routed, but not stored yet.
    pub const RETAINING: Self = Self(16);
    /// `broker`: whether members of shared subscriptions on the called node would take messages.
    pub const MEMBERS: Self = Self(17);
    /// `broker`: whether the users and rules of a listener on the called node allow a will.
    pub const WILL_RULES: Self = Self(18);
    /// `region-agent`: session ranges in which the called node has all committed writes.
    pub const CATCH_UP: Self = Self(19);
}

/// Reason why a call to another node has no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The message was not sent, because there is no connection to the node, or its address is unknown.
    #[error("node {to} can't be reached: {cause}")]
    Unreachable {
        /// Node that was called.
        to: NodeId,
        /// Reason why the node can't be reached.
        cause: String,
    },
    /// The message was not sent, because too many messages or calls already wait for that node.
    #[error("too many messages wait for node {to}")]
    Busy {
        /// Node that was called.
        to: NodeId,
    },
    /// No reply came within the deadline. The node may have executed the call.
    #[error("node {to} did not answer in time")]
    TimedOut {
        /// Node that was called.
        to: NodeId,
    },
    /// The connection ended before the reply. The node may have executed the call.
    #[error("the connection to node {to} ended before its reply")]
    Lost {
        /// Node that was called.
        to: NodeId,
    },
    /// The node received the call and did not execute it, because it has no handler for the service or the handler
    /// dropped the reply.
    #[error("node {to} did not execute the call: the node has no handler for this call, or the handler gave no reply")]
    Refused {
        /// Node that was called.
        to: NodeId,
    },
}

impl CallError {
    /// Returns whether the peer may have executed the call in spite of the error.
    #[must_use]
    pub fn maybe_done(&self) -> bool {
        matches!(self, Self::TimedOut { .. } | Self::Lost { .. })
    }
}

/// Future that returns the reply to a call. The call is queued as soon as [`Mesh::call`] returns, in the order of the
/// calls. Dropping the future discards the reply, not the call.
pub type CallFuture = Pin<Box<dyn Future<Output = Result<Bytes, CallError>> + Send>>;

/// Handle with which a node answers a call once. If it is dropped unused, the caller gets [`CallError::Refused`] at
/// once.
#[derive(Debug)]
pub struct Reply(pub(crate) Option<Box<dyn ReplySink>>);

/// Path on which a [`Reply`] returns to its caller: over a connection, or within the process.
pub(crate) trait ReplySink: Send + Sync {
    fn send_reply(self: Box<Self>, body: Option<Bytes>);
}

impl std::fmt::Debug for dyn ReplySink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Reply")
    }
}

impl ReplySink for oneshot::Sender<Option<Bytes>> {
    fn send_reply(self: Box<Self>, body: Option<Bytes>) {
        // The caller may have given up already. Then the reply is discarded.
        let _ = self.send(body);
    }
}

impl Reply {
    /// Sends the reply to the caller.
    pub fn send(mut self, body: Bytes) {
        if let Some(reply) = self.0.take() {
            reply.send_reply(Some(body));
        }
    }

    /// Returns a handle for a message whose sender expects no reply.
    #[must_use]
    pub fn nobody() -> Self {
        Self(None)
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if let Some(reply) = self.0.take() {
            reply.send_reply(None);
        }
    }
}

/// Receiver of all messages to one service of this node.
pub trait Handler: Send + Sync + 'static {
    /// Handles a message of an authenticated peer. Messages of one peer and [`Lane`] arrive in order and one at a time.
    /// The function must return at once; for longer work it moves `reply` into a task. `body` may be a slice of a read
    /// buffer of up to 128 KiB and keeps that whole buffer in memory, so copy a small body before you store it.
    fn handle(&self, from: NodeRun, body: Bytes, reply: Reply);
}

impl<F: Fn(NodeRun, Bytes, Reply) + Send + Sync + 'static> Handler for F {
    fn handle(&self, from: NodeRun, body: Bytes, reply: Reply) {
        self(from, body, reply);
    }
}

/// Calls and messages from this node to the other nodes.
pub trait Mesh: Send + Sync + 'static {
    /// Returns the id of this node, and how many times the node has been started.
    fn me(&self) -> NodeRun;

    /// Calls a service of a node. The call is queued at once, in the order of the calls, or refused if the queue is
    /// full. A call to this node itself goes to its own handler.
    fn call(&self, to: NodeId, lane: Lane, service: Service, body: Bytes, deadline: Duration) -> CallFuture;

    /// Sends a message like [`Mesh::call`], but without a reply.
    ///
    /// # Errors
    /// Fails with [`CallError::Unreachable`] or [`CallError::Busy`]. The message may also get lost without an error.
    fn send(&self, to: NodeId, lane: Lane, service: Service, body: Bytes) -> Result<(), CallError>;

    /// Returns whether the connection to a node has ended or was refused, for example because its process has died,
    /// and no other node relays calls to it. False if that is not known.
    fn is_unreachable(&self, _node: NodeId) -> bool {
        false
    }

    /// Returns the other nodes whose addresses this node knows.
    fn others(&self) -> Vec<NodeId> {
        Vec::new()
    }

    /// Registers the handler of a service. Call this once per service, before the node joins the cluster.
    fn serve(&self, service: Service, handler: Arc<dyn Handler>);
}
