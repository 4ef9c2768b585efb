//! Finds the messages for which a tenant has no room, and reports what its quotas refuse.

use super::Shard;
use super::connection::Conn;
use super::publish::Batch;
use super::throttle::Throttle;
use crate::delivery::routing::{DeliveryPath, Receivers};
use crate::records::events::EventClient;
use crate::tenants::quotas::Shortage;
use base_types::{Message, QoS};
use management::model::EventKind;
use management::words::count;
use tracing::warn;

impl Shard {
    /// Returns the reason why the tenant has no room to store a message, if there is one. A message that deletes a
    /// retained one always has room.
    #[inline]
    pub(super) fn shortage(&self, batch: &Batch<'_>, message: &Message) -> Option<Shortage> {
        let tenant = &batch.share.tenant;
        let for_retaining = message.retain.then(|| tenant.retain_shortage(&self.node.retain, message)).flatten();
        for_retaining.or_else(|| batch.queue_shortage.filter(|_| self.would_queue(batch, message)))
    }

    #[cold]
    fn would_queue(&self, batch: &Batch<'_>, message: &Message) -> bool {
        if message.qos == QoS::AtMostOnce || message.retain && message.payload.is_empty() {
            return false;
        }
        let (mut found, live) = (Receivers::default(), self.node.live_read());
        self.node.receivers(&batch.share.tenant.id, message, None, DeliveryPath::default(), &live, &mut found);
        !found.inboxes.is_empty()
    }

    /// Ends a pause of reading if the quota that caused it was changed.
    pub(super) fn end_pause(&self, conn: &mut Conn) {
        let (now, has_own_limit) = (self.node.clock.now(), conn.session.settings().in_bound_band_width > 0);
        if conn.input.throttle.is_used() && !has_own_limit && !conn.identity.tenant.sends_too_fast(now) {
            conn.input.throttle = Throttle::default();
            conn.wake();
        }
    }

    /// Counts a refusal. Writes a log line and an event about it, unless the tenant had one for this reason lately.
    /// `action` is what the node does, such as `refused a subscription of`.
    #[cold]
    pub(super) fn report_shortage(&self, conn: &Conn, shortage: Shortage, action: &str, topic: &str) {
        let tenant = &conn.identity.tenant;
        let Some(times) = tenant.count_refusal(shortage, self.node.clock.now()) else { return };
        let client = conn.session.client_id().map_or("", |client| client.as_str());
        let (setting, why) = (shortage.setting(), shortage.text());
        let more = if times > 1 { format!(" ({} since the last report)", count(times, "time")) } else { String::new() };
        let (tenant, text) = (tenant.id.as_str(), format!("{action} client {client:?}{more}: {why}"));
        let remedy = match shortage {
            Shortage::Quota(_) => "`hermod tenant set` changes the quota",
            Shortage::DiskShare => "free space on the disk, or delete data of this tenant",
        };
        warn!(tenant, client, setting, "in the tenant {tenant:?}, {text}; {remedy}");
        let who = EventClient { topic, ..conn.who() };
        self.node.events.record_client(self.node.calendar.wall(), EventKind::Denied, who, setting, times, text);
    }
}
