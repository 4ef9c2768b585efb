//! Applies the quotas of a tenant to its connections.

use super::Shard;
use super::connection::Conn;
use super::throttle::Throttle;
use crate::records::events::EventClient;
use crate::tenants::quotas::Shortage;

impl Shard {
    /// Ends a pause of reading if the quota that caused it was changed.
    pub(super) fn end_pause(&self, conn: &mut Conn) {
        let (now, has_own_limit) = (self.node.clock.now(), conn.session.settings().in_bound_band_width > 0);
        if conn.input.throttle.is_used() && !has_own_limit && !conn.identity.tenant.sends_too_fast(now) {
            conn.input.throttle = Throttle::default();
            conn.wake();
        }
    }

    /// Reports a refusal. `action` is what the node does, such as `refused a subscription of`.
    #[cold]
    pub(super) fn report_shortage(&self, conn: &Conn, shortage: Shortage, action: &str, topic: &str) {
        let client = conn.session.client_id().map_or("", |client| client.as_str());
        let who = EventClient { topic, ..conn.who() };
        self.node.report_shortage(&conn.identity.tenant, shortage, who, format_args!("{action} client {client:?}"));
    }
}
