//! Marks the persistent session of a client as disconnected.

use crate::delivery::node::Node;
use base_types::ClientKey;
use inbox_api::{Detach, InboxError, SessionVersion, WillFate};
use std::time::Duration;
use tracing::warn;

/// Interval between attempts to mark a persistent session as disconnected while its store is unavailable.
const DETACH_AGAIN: Duration = Duration::from_secs(1);

/// Marks a persistent session as disconnected, and tries again until its store accepts the change. Calls `after_first`
/// after the first attempt.
///
/// If the client connects again, its new connection takes over the session, and this function ends. If the node stops,
/// its next start marks the session as disconnected.
pub async fn detach(node: &Node, detach: Detach, after_first: impl FnOnce()) {
    // The will must not overtake the client's messages.
    if detach.will != WillFate::Discard {
        node.until_none_held(&detach.inbox).await;
    }
    let mut detached = node.inbox.detach(detach.clone()).await;
    if let Err(error) = &detached
        && *error != InboxError::Fenced
    {
        warn!(
            client = %detach.inbox.client, %error,
            "the session of a disconnected client still counts as connected, because its store did not accept the change; trying again"
        );
    }
    after_first();
    while !matches!(detached, Ok(()) | Err(InboxError::Fenced)) {
        tokio::time::sleep(DETACH_AGAIN).await;
        detached = node.inbox.detach(detach.clone()).await;
    }
}

/// Discards the will that [`detach`] has deferred, and tries again until its store accepts the change.
pub(crate) async fn discard_will(node: &Node, inbox: &ClientKey, version: SessionVersion) {
    while node.inbox.discard_will(inbox, version).await.is_err() {
        tokio::time::sleep(DETACH_AGAIN).await;
    }
}
