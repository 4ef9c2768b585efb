//! View of a persistent session for operators.

use crate::{Entry, InboxSummary, PendingWill, QueueLimits};
use base_types::{SubscriptionFilter, SubscriptionOptions};

/// Everything about one persistent session, for an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InboxView {
    /// Client and connection of the session, and the size of its message queue.
    pub summary: InboxSummary,
    /// Seconds that the session outlives its connection; with `u32::MAX` it never expires.
    pub expiry_secs: u32,
    /// Limits of the message queue.
    pub limits: QueueLimits,
    /// Subscriptions of the session, in a stable order.
    pub subscriptions: Vec<(SubscriptionFilter, SubscriptionOptions)>,
    /// Will of the present connection. If the client is disconnected: will of its last connection, until the will is
    /// published or cancelled.
    pub will: Option<PendingWill>,
    /// Queued messages that the operator requested, in order. Expired messages are left out.
    pub entries: Vec<Entry>,
    /// Number below which queued messages may have been sent to the client.
    pub sent_upto: u64,
    /// Number of the first queued message, which may have expired.
    pub first: Option<u64>,
    /// Number behind the last expired message that was left out of `entries`, or 0.
    pub expired_upto: u64,
}
