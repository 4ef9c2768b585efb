//! Listener for events of persistent sessions, and the errors of calls about them.

use crate::{PendingWill, SessionVersion};
use base_types::{ClientKey, SubscriptionFilter, SubscriptionOptions};
use bytes::Bytes;
use std::future::Future;
use std::pin::Pin;

/// Reason why an operation on a persistent session failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InboxError {
    /// Another connection has taken over the session, or the session is gone. The connection that gets this error must
    /// end.
    #[error("another connection has taken over the session, or the session has ended")]
    Fenced,
    /// The request failed and changed nothing, for example because the Raft group of the persistent sessions has no
    /// leader. Another attempt may succeed.
    #[error("persistent sessions are unavailable for now: {cause}")]
    Unavailable {
        /// Text that describes why the request failed.
        cause: String,
    },
    /// Nothing was changed: the disk has no room for new data.
    #[error("new session data can't be stored: {cause}")]
    NoSpace {
        /// Text with the free and the needed disk space.
        cause: String,
    },
    /// Nothing was changed: the sessions are just moving from a single range to several new ones. Another attempt finds
    /// them.
    #[error("the persistent sessions are just moving to other ranges")]
    Moving,
    /// It is unknown whether the change was committed.
    #[error("the Raft group gave no valid answer, so it is unknown whether the change of the session was committed")]
    Unknown,
}

/// Reason why a connection did not get its persistent session.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AttachError {
    /// The session belongs to another user, who used the same client id.
    #[error("the session of this client id belongs to another user")]
    NotOwner,
    /// A newer connection of the client has taken over the session, or the session no longer has the version that the
    /// caller expected ([`Attach::expected`](crate::Attach::expected)). That connection may have ended since.
    #[error("a newer connection of this client has taken over the session, or the session has ended")]
    Superseded,
    /// The call failed with an error that other operations of the session store can return too.
    #[error(transparent)]
    Inbox(#[from] InboxError),
}

/// One page of the subscriptions of all persistent sessions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SubscriptionPage {
    /// Subscriptions, each with its client, the number of the client's session ([`SessionVersion::incarnation`]), the
    /// filter and the options.
    pub subscriptions: Vec<(ClientKey, u64, SubscriptionFilter, SubscriptionOptions)>,
    /// Position at which the next page begins, for the argument `after` of `InboxStore::subscriptions`. `None` on
    /// the last page.
    pub next: Option<Bytes>,
}

/// Future with the result of a call about persistent sessions. A change is queued as soon as the call returns, so
/// changes are applied in the order of the calls.
pub type InboxFuture<T> = Pin<Box<dyn Future<Output = Result<T, InboxError>> + Send>>;

/// Listener for events of persistent sessions, such as new messages, due wills and takeovers. Every node has a replica
/// of all sessions, but only the node that an event concerns reports it. The methods are called while Raft log entries
/// are applied, so they must return at once.
pub trait InboxListener: Send + Sync + 'static {
    /// Reports that messages were queued for a session that is connected to this node.
    fn queued(&self, inbox: &ClientKey, version: SessionVersion);
    /// Reports that a will is due. Called on the leader of the Raft group. The broker publishes the will with
    /// [`crate::Origin::Will`]. The call is repeated, also by later leaders, until the will is published or cancelled.
    fn will_due(&self, inbox: &ClientKey, version: SessionVersion, will: PendingWill);
    /// Reports that a session is gone, because it expired or a clean start discarded it. The broker removes the
    /// subscription routes to the session, and then calls `InboxStore::settle_ended`. Called on the leader of the
    /// Raft group. If the session had subscriptions, the report is repeated, also by later leaders, until the broker
    /// makes that call.
    fn ended(&self, inbox: &ClientKey, incarnation: u64, subscriptions: Vec<SubscriptionFilter>);
    /// Like [`Self::ended`], for a session that had no subscriptions any more, but has left messages for other members
    /// of its former shared subscriptions. Returned messages are reported in the same way, under a new session number.
    /// The report is repeated until the broker calls `InboxStore::settle_ended`.
    fn ended_with_queue(&self, _inbox: &ClientKey, _incarnation: u64) {}
    /// Reports that sessions were imported from another cluster that was joined to this one, and that their routes may
    /// be missing. Called often during an import, on the leader of the Raft group. When the calls cease, the broker
    /// adds the missing routes for all subscriptions (`InboxStore::subscriptions`).
    fn adopted(&self) {}
    /// Reports that a connection on this node has lost its session. Either another connection took over the session, or
    /// another node declared this one dead by mistake (`InboxStore::detach_node`). The connection that has
    /// `version` must end with Session taken over. A connection may lose its session even before its own call of
    /// `InboxStore::attach` has returned, see `InboxStore::owns`.
    fn fenced(&self, inbox: &ClientKey, version: SessionVersion);
    /// Reports that a connection on this node has lost its session although no other connection took it: the node uses
    /// other data now, for example after a recovery. The connection that has `version` must end, and its client should
    /// connect again.
    fn interrupted(&self, inbox: &ClientKey, version: SessionVersion) {
        self.fenced(inbox, version);
    }
}
