//! Takes a session over from an older connection of the same client.

use super::Shard;
use crate::delivery::live::SessionRef;
use crate::delivery::mailbox::ShardCommand;
use base_types::ClientKey;
use inbox_api::WillFate;
use mqtt_codec::ReasonCode;
use mqtt_session::Event;
use std::time::Duration;
use tokio::sync::oneshot;
use tracing::warn;

/// Maximum time that CONNECT waits until an older connection of the client has ended. Then it waits at most the same
/// time again until the wills of the client are published.
pub(super) const TAKEOVER_WAIT: Duration = Duration::from_secs(2);

impl Shard {
    /// Ends an older connection of a client, and waits until it has released the session. The wait can be short,
    /// because the store refuses changes from an older connection anyway.
    pub(super) async fn kick(&self, id: &ClientKey, session: SessionRef, reason: ReasonCode) {
        let Some(shard) = self.node.shards.get(usize::from(session.shard)) else { return };
        let (done, released) = oneshot::channel();
        shard.send(ShardCommand::Kick { session, reason, will: WillFate::Publish, done: Some(done) });
        if tokio::time::timeout(TAKEOVER_WAIT, released).await.is_err() {
            warn!(
                client = %id.client,
                "an older connection of this client still holds its session after {} s; the new connection no longer waits for it",
                TAKEOVER_WAIT.as_secs()
            );
        }
    }
}

/// Returns the event that ends the older connection of a client.
pub(super) fn taken_over() -> Event {
    Event::Disconnect { reason: ReasonCode::SessionTakenOver, will: WillFate::Discard }
}
