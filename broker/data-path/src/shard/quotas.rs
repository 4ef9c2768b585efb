//! Applies the settings and quotas of a tenant to its connections.

use super::Shard;
use super::connection::Conn;
use super::login::for_bridge;
use super::throttle::Throttle;
use crate::records::events::EventClient;
use crate::tenants::quotas::Shortage;
use base_types::TenantId;
use mqtt_session::Settings;
use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;

/// Settings of connections that differ from those of their tenants. Connections with equal settings share them.
pub(super) type UpdatedSettings = HashMap<TenantId, Vec<Arc<Settings>>>;

impl Shard {
    /// Applies the current settings of its tenant to a connection, as far as [`Settings::updated`] allows.
    pub(super) fn update_settings(&self, shared: &Rc<RefCell<Conn>>, known: &mut UpdatedSettings) {
        let conn = &mut *shared.borrow_mut();
        let (old, current) = (conn.session.settings(), conn.identity.tenant.settings());
        if !conn.identity.is_logged_in() || std::ptr::eq(old, &**current) {
            return;
        }
        let new =
            if conn.identity.bridge.is_some() { old.updated(&for_bridge(&current)) } else { old.updated(&current) };
        let is_input_changed = old.in_bound_band_width != new.in_bound_band_width;
        let is_output_changed = old.out_bound_band_width != new.out_bound_band_width;
        let known = known.entry(conn.identity.tenant.id.clone()).or_default();
        let equal = [&*current].into_iter().chain(&*known).find(|settings| ***settings == new).cloned();
        conn.session.use_settings(equal.unwrap_or_else(|| {
            let new = Arc::new(new);
            known.push(Arc::clone(&new));
            new
        }));
        // A pause that the old limit has caused can last for hours.
        if is_input_changed {
            conn.input.throttle = Throttle::default();
            conn.wake();
        }
        if is_output_changed {
            conn.output.throttle = Throttle::default();
            conn.wake();
            self.mark_dirty(shared, conn);
        }
    }

    /// Ends a pause of reading if the quota that caused it was changed.
    pub(super) fn end_pause(&self, conn: &mut Conn) {
        let (now, has_own_limit) = (self.node.clock.now(), conn.session.settings().in_bound_band_width > 0);
        let Some(rare) = &mut conn.rare else { return };
        if rare.over_quota_until.take_if(|_| !conn.identity.tenant.sends_too_fast(now)).is_some() && !has_own_limit {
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

#[cfg(test)]
mod tests {
    use crate::tenants::quotas::Quota;
    use crate::testing::{Cluster, persistent, publish, until};
    use base_types::{QoS, TenantId};
    use mqtt_codec::{Connect, Packet, Publish, ReasonCode, Version};
    use mqtt_session::Settings;
    use std::sync::Arc;
    use std::time::Duration;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_clean_start_at_the_quota_may_replace_its_subscriptions_but_add_none() {
        let cluster = Cluster::start(2).await;
        cluster.connect(0, persistent(Version::V5, "meter")).await.subscribe_all(["a", "b"], QoS::AtLeastOnce).await;
        let (tenants, settings) =
            (&cluster.members[1].node.tenants, Settings { total_persistent_subscriptions: 2, ..Settings::default() });
        tenants.configure(&[(TenantId::default(), Arc::new(settings))].into());
        tenants.default.meter.tally().next_own[Quota::PersistentSubscriptions] = 2;
        tenants.default.complete_census(Duration::from_secs(1));

        let mut meter = cluster.connect(1, Connect { clean_start: true, ..persistent(Version::V5, "meter") }).await;
        meter.send_subscribe(["a", "b", "c"], QoS::AtLeastOnce).await;
        let Some(Packet::SubAck(ack)) = meter.answer().await else { panic!("no SUBACK") };
        let refused: Vec<_> = ack.reason_codes.iter().map(|code| *code == ReasonCode::QuotaExceeded).collect();
        assert_eq!(refused, [false, false, true]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_session_of_a_bridge_is_persistent_whatever_its_tenant_allows() {
        let cluster = Cluster::start(1).await;
        let settings = Settings {
            force_transient: true,
            max_session_expiry_seconds: 1,
            mqtt5_enabled: false,
            wildcard_subscription_enabled: false,
            max_topic_filters_per_sub: 1,
            max_topic_filters_per_inbox: 1,
            max_persistent_fanout: 1,
            retain_message_match_limit: 1,
            total_connections: 1,
            total_persistent_sessions: 1,
            total_persistent_subscriptions: 1,
            ..Settings::default()
        };
        let mut meter = cluster.connect(0, persistent(Version::V5, "meter")).await;
        meter.subscribe("b", QoS::AtLeastOnce).await;
        let node = &cluster.members[0].node;
        node.tenants.configure(&[(TenantId::default(), Arc::new(settings))].into());
        let mut bridge = cluster.connect_bridge(0, "$bridge/centre").await;
        bridge.subscribe_all(["a/#", "b"], QoS::AtLeastOnce).await;
        let sessions = || node.inbox.list(&TenantId::default(), None, 2);
        until("the session is stored", || sessions().len() == 2).await;
        assert!(node.inbox.view(&sessions()[0].inbox, 0, 0).unwrap().unwrap().expiry_secs > 1);
        meter.publish(publish("b", "x", QoS::AtLeastOnce, 1)).await;
        assert_eq!([meter.payload().await, bridge.payload().await], ["x", "x"]);

        for topic in ["c/1", "c/2"] {
            meter.publish(Publish { retain: true, ..publish(topic, topic, QoS::AtLeastOnce, 1) }).await;
        }
        bridge.subscribe("c/#", QoS::AtLeastOnce).await;
        assert_eq!([bridge.payload().await, bridge.payload().await], ["c/1", "c/2"]);
    }
}
