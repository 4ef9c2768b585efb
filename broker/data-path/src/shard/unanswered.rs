//! Keeps the messages of an MQTT 3.1 or 3.1.1 client in order across a full disk or a reached quota.
//!
//! These versions can't refuse a message. It stays unanswered, and the client repeats it on its next connection. So no
//! later message of the connection may be published, and the connection has to end when there is space again.

use super::Shard;
use super::connection::Conn;
use base_types::Message;
use inbox_api::{DEFERRED_SECS, WillFate};
use mqtt_codec::{ReasonCode, Version};
use mqtt_session::{Event, PublishOutcome};
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Outcome of a message that a store has tried to write to a full disk.
pub(super) const NO_SPACE: PublishOutcome = PublishOutcome::Failed(ReasonCode::QuotaExceeded);
/// Time between two checks whether the disk has space again.
const LOOK_EVERY: Duration = Duration::from_secs(2);

impl Shard {
    /// Records that there was no space for a message with QoS 1 or 2 of this connection. `of_tenant` is the message if
    /// only its tenant lacked space.
    #[cold]
    pub(super) fn lacks_space_for(self: &Rc<Self>, conn: &RefCell<Conn>, of_tenant: Option<Arc<Message>>) {
        let mut conn = conn.borrow_mut();
        if conn.session.version() == Some(Version::V5)
            || std::mem::replace(&mut conn.rare().publishing.has_unanswered, true)
        {
            return;
        }
        let (shard, me, tenant) = (Rc::clone(self), conn.me, Arc::clone(&conn.identity.tenant));
        let message = of_tenant.map(|message| message.detached());
        self.spawn_for(me, async move {
            let tenant_lacks_space = |message: &Message| {
                tenant.queue_shortage().is_some()
                    || shard.node.dist.refusing_stream(&tenant.id, message).is_some_and(|it| it.is_restoring())
                    || message.retain && tenant.retain_shortage(&shard.node.retain, message).is_some()
            };
            let lacks_space = || shard.node.disk.refuses() || message.as_ref().is_some_and(tenant_lacks_space);
            tokio::time::sleep(LOOK_EVERY).await;
            while lacks_space() && shard.find(me).is_some() {
                tokio::time::sleep(LOOK_EVERY).await;
            }
            let will = WillFate::Defer { secs: DEFERRED_SECS };
            shard.dispatch(me, Event::Disconnect { reason: ReasonCode::ServerBusy, will });
        });
    }
}
