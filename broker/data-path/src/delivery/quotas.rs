//! Finds the messages for which a tenant has no room, and reports what its quotas refuse.

use super::node::Node;
use super::routing::{DeliveryPath, Receivers, has_queue};
use crate::records::events::EventClient;
use crate::tenants::Tenant;
use crate::tenants::quotas::Shortage;
use base_types::{ClientId, Message, QoS, SharedMode};
use dist_worker::api::{GroupMatch, InboxMatch};
use management::model::EventKind;
use management::words::count;
use std::fmt;
use tracing::warn;

impl Node {
    /// Returns the reason why the tenant has no room to store a message, if there is one. `of_queues` is the result of
    /// [`Tenant::queue_shortage`].
    #[inline]
    pub fn shortage(&self, tenant: &Tenant, of_queues: Option<Shortage>, message: &Message) -> Option<Shortage> {
        let for_retaining = message.retain.then(|| tenant.retain_shortage(&self.retain, message)).flatten();
        for_retaining.or_else(|| of_queues.filter(|_| self.would_queue(tenant, message)))
    }

    #[cold]
    fn would_queue(&self, tenant: &Tenant, message: &Message) -> bool {
        if message.qos == QoS::AtMostOnce {
            return false;
        }
        let (mut found, live) = (Receivers::default(), self.live_read());
        self.receivers(&tenant.id, message, None, DeliveryPath::default(), &live, &mut found);
        drop(live);
        // The turn passes to another member before the message is published, so each of them counts.
        let may_queue = |group: &GroupMatch| {
            let is_connected = |member: &InboxMatch| self.is_connected(&tenant.id, &member.client);
            let takes_turns = group.filter.mode == SharedMode::Any && has_queue(group);
            takes_turns && (group.nodes.iter().any(|run| *run != self.run) || group.inboxes.iter().any(is_connected))
        };
        (found.may_be_queued() || found.groups().iter().any(may_queue)) && !tenant.grant_deletion(&self.retain, message)
    }

    /// Counts a refusal. Writes a log line and an event about it, unless the tenant had one for this reason lately.
    /// `action` is what the node does, such as `refused a subscription of client "pump"`.
    #[cold]
    pub fn report_shortage(
        &self,
        tenant: &Tenant,
        shortage: Shortage,
        who: EventClient<'_>,
        action: fmt::Arguments<'_>,
    ) {
        let Some(times) = tenant.count_refusal(shortage, self.clock.now()) else { return };
        let (setting, why) = (shortage.setting(), shortage.text());
        let more = if times > 1 { format!(" ({} since the last report)", count(times, "time")) } else { String::new() };
        let text = format!("{action}{more}: {why}");
        let remedy = match shortage {
            Shortage::Quota(_) => "`hermod tenant set` changes the quota",
            Shortage::DiskShare => "free space on the disk, or delete data of this tenant",
        };
        let (tenant, client) = (tenant.id.as_str(), who.client.map(ClientId::as_str));
        warn!(tenant, client, setting, "in the tenant {tenant:?}, {text}; {remedy}");
        self.events.record_client(self.calendar.wall(), EventKind::Denied, who, setting, times, text);
    }
}
