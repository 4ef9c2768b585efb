//! Interface of the retained messages: the last message of each topic that was published with the RETAIN flag (MQTT 5.0
//! §3.3.1.3).
//!
//! [`RetainStore`](crate::RetainStore) changes and reads them.

use base_types::{Message, TenantId, TopicName};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

/// Reason why retained messages could not be changed or read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RetainError {
    /// The request failed, for example because the Raft group of the retained messages has no leader. Another attempt
    /// may succeed. Nothing was changed, unless the replica on this node stopped during the request.
    #[error("retained messages are unavailable for now: {cause}")]
    Unavailable {
        /// Text that describes why the request failed.
        cause: String,
    },
    /// Nothing was changed, because a disk is full.
    #[error("retained messages are unavailable for now: {cause}")]
    NoSpace {
        /// Text that says how much room is missing.
        cause: String,
    },
    /// It is unknown whether the change was committed.
    #[error("the retained message store did not answer in time, so it is unknown whether the request was committed")]
    Unknown,
    /// The tenant already has the maximum number of retained topics.
    #[error("the tenant already has {limit} topics with a retained message, which is its limit")]
    TooMany {
        /// Maximum number of topics with a retained message.
        limit: u64,
    },
    /// Nothing was changed, because the topic already has a newer message: the same client sent it over a later
    /// connection, or another client sent it more than a second later.
    #[error("the topic already has a newer retained message")]
    Outdated,
    /// Nothing was changed, because the will was delivered before
    /// ([`RetainStore::publish_will`](crate::RetainStore::publish_will)).
    #[error("the will was delivered before")]
    Repeated,
}

/// Position of a message among those that [`RetainStore::publish`](crate::RetainStore::publish) delivered on this node.
/// Later messages have larger positions. A position has no meaning on another node or after a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(pub u64);

impl Position {
    /// Position after all messages.
    pub const LAST: Self = Self(u64::MAX);
}

/// Receives the messages of [`RetainStore::publish`](crate::RetainStore::publish), for the subscribers on this node
/// whose sessions are not persistent. The listener is called in order, one call at a time, and must return at once.
pub trait RetainListener: Send + Sync + 'static {
    /// Delivers messages to subscribers on this node. The last message has the position `upto`. Reads of the retained
    /// messages on this node already contain all changes up to that position.
    fn published(&self, upto: Position, messages: &[(TenantId, Arc<Message>)]);

    /// Reports that the replica was replaced by a Raft snapshot of another node, so that subscribers on this node
    /// missed messages.
    fn missed(&self);
}

/// Size of a page of retained messages, in bytes. The message that reaches it is the last one of its page.
pub const PAGE_BYTES: usize = 256 * 1024;

/// One page of the retained messages that match a filter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// Messages, ordered by topic.
    pub messages: Vec<Arc<Message>>,
    /// Topic after which the next page begins, for the argument `after` of
    /// [`RetainStore::page`](crate::RetainStore::page). `None` on the last page.
    pub next: Option<TopicName>,
    /// Number of topics that were examined for this page, but are not in it.
    pub skipped: usize,
}

/// Future with the result of a change of retained messages. The change is queued as soon as the call returns, so
/// changes are applied in the order of the calls.
pub type RetainFuture = Pin<Box<dyn Future<Output = Result<(), RetainError>> + Send>>;
