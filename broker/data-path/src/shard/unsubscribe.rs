//! Handles UNSUBSCRIBE: removes subscriptions and their routes.

use super::Shard;
use super::ask::Asked;
use super::connection::Conn;
use super::subscribe::OF_OPERATOR;
use super::subscribe_order::Turn;
use super::takeover::taken_over;
use crate::delivery::live::SessionRef;
use crate::delivery::routes::SessionRoutes;
use crate::records::counters;
use base_types::{ClientKey, SubscriptionFilter};
use inbox_api::{InboxError, SessionVersion};
use mqtt_codec::ReasonCode;
use mqtt_session::{Event, OpId, SubscribeEntry, UnsubscribeOutcome};
use std::rc::Rc;
use tracing::debug;

/// An UNSUBSCRIBE that has not taken effect yet.
struct Request {
    op: OpId,
    /// Ascending indexes of the filters that the ACL rules don't let the client remove.
    denied: Vec<usize>,
}

impl Shard {
    pub(super) fn unsubscribe(self: &Rc<Self>, conn: &mut Conn, op: OpId, filters: Vec<SubscriptionFilter>) {
        if conn.is_asking() {
            self.ask_first(conn, Asked::Unsubscribe(op, filters));
        } else {
            self.unsubscribe_now(conn, op, filters);
        }
    }

    pub(super) fn unsubscribe_now(self: &Rc<Self>, conn: &mut Conn, op: OpId, mut filters: Vec<SubscriptionFilter>) {
        let denied = if op == OF_OPERATOR { Vec::new() } else { self.take_denied(conn, &mut filters) };
        let request = Request { op, denied };
        let is_stored = conn.session.has_inbox();
        let turn = conn.subscriptions.begin(filters.iter().filter(|_| is_stored));
        let routed = filters.iter().filter(|filter| is_stored && filter.stream().is_none());
        let had = routed.filter_map(|filter| conn.subscription(filter)).collect();
        let existed = filters.iter().map(|filter| conn.subscriptions.filters.remove(&*filter.to_text())).collect();
        if let Some(rare) = &mut conn.rare {
            filters.iter().for_each(|filter| rare.remembered.remove(filter));
        }
        conn.stop_unsubscribed(self.node.clock.now());
        if conn.session.has_inbox()
            && let Some(inbox) = conn.inbox()
        {
            self.unsubscribe_inbox((conn.me, turn), inbox, request, filters, had);
        } else {
            self.unsubscribe_live(conn, turn, request, &filters, existed);
        }
    }

    /// Takes out the filters that the client may not unsubscribe from, and returns their indexes.
    fn take_denied(&self, conn: &mut Conn, filters: &mut Vec<SubscriptionFilter>) -> Vec<usize> {
        let permissions = conn.identity.permissions(&self.node.access).clone();
        let denied: Vec<_> = (0..filters.len()).filter(|at| !permissions.may_unsubscribe(&filters[*at])).collect();
        if let Some(first) = denied.first() {
            self.node.metrics.node().denied.add(counters::SUBSCRIBE, denied.len() as u64);
            let (wall, client, filter) = (self.node.clock.wall(), conn.session.client_id(), &filters[*first]);
            self.trace_denied(wall, &conn.identity.tenant.id, client, None, format_args!("UNSUBSCRIBE from {filter}"));
            filters.retain(|filter| permissions.may_unsubscribe(filter));
        }
        denied
    }

    fn unsubscribe_live(
        self: &Rc<Self>,
        conn: &Conn,
        mut turn: Turn,
        request: Request,
        filters: &[SubscriptionFilter],
        existed: Vec<bool>,
    ) {
        let outcomes = existed.into_iter().map(outcome).collect();
        let committed = {
            let mut live = self.node.live_write();
            let mut routes = Vec::new();
            for filter in filters {
                if live.remove(&conn.identity.tenant.id, filter, conn.me).last {
                    routes.push(filter.detached());
                }
            }
            self.node.routes.remove(&conn.identity.tenant.id, routes)
        };
        let (me, shard) = (conn.me, Rc::clone(self));
        self.spawn_for(me, async move {
            // The subscription is removed even if its route remains: a route without a subscriber is harmless.
            drop(committed.await);
            turn.wait().await;
            shard.unsubscribed(me, request, outcomes);
        });
    }

    fn unsubscribe_inbox(
        self: &Rc<Self>,
        (me, mut turn): (SessionRef, Turn),
        (id, version): (ClientKey, SessionVersion),
        request: Request,
        filters: Vec<SubscriptionFilter>,
        had: Vec<SubscribeEntry>,
    ) {
        let shard = Rc::clone(self);
        self.spawn_for(me, async move {
            let filters: Vec<_> = filters.iter().map(SubscriptionFilter::detached).collect();
            turn.may_commit().await;
            let routes =
                SessionRoutes { node: &shard.node, id: &id, version, lineage: shard.node.inbox.lineage_of(&id) };
            let outcomes = match routes.unsubscribe(&filters).await {
                Ok(existed) => existed.into_iter().map(outcome).collect(),
                Err(InboxError::Fenced) => {
                    shard.dispatch(me, taken_over());
                    return;
                }
                Err(error) => {
                    debug!(client = %id.client, %error, "refused UNSUBSCRIBE: the change could not be committed");
                    shard.keep_subscriptions(me, had);
                    vec![UnsubscribeOutcome::Refused(ReasonCode::UnspecifiedError); filters.len()]
                }
            };
            turn.wait().await;
            shard.unsubscribed(me, request, outcomes);
        });
    }

    /// Lists subscriptions again whose removal has failed, because they may still deliver, and so must be reviewed.
    fn keep_subscriptions(self: &Rc<Self>, me: SessionRef, entries: Vec<SubscribeEntry>) {
        let Some(conn) = self.find(me) else { return };
        let withdrawn = {
            let mut conn = conn.borrow_mut();
            for SubscribeEntry { filter, options } in entries {
                if conn.subscriptions.filters.insert(filter.to_text().into()) {
                    conn.remember_options(&filter, options);
                }
            }
            // The rules may have changed meanwhile.
            self.has_revoked_subscription(&mut conn).then(|| conn.subscription_is_withdrawn())
        };
        if let Some(event) = withdrawn {
            self.dispatch_to(&conn, event);
        }
    }

    fn unsubscribed(
        self: &Rc<Self>,
        me: SessionRef,
        Request { op, denied }: Request,
        mut outcomes: Vec<UnsubscribeOutcome>,
    ) {
        for index in denied {
            outcomes.insert(index, UnsubscribeOutcome::Refused(ReasonCode::NotAuthorized));
        }
        if let Some(conn) = self.find(me) {
            conn.borrow_mut().subscriptions.end();
        }
        let refusal = outcomes.iter().find_map(|outcome| match outcome {
            UnsubscribeOutcome::Refused(reason) => Some(*reason),
            UnsubscribeOutcome::Removed | UnsubscribeOutcome::NotFound => None,
        });
        self.answer_operator(me, op, refusal);
        self.dispatch(me, Event::UnsubscribeDone(op, outcomes));
    }
}

fn outcome(existed: bool) -> UnsubscribeOutcome {
    if existed { UnsubscribeOutcome::Removed } else { UnsubscribeOutcome::NotFound }
}

#[cfg(test)]
mod tests {
    use crate::testing::{Cluster, Fate, clean, persistent, publish, until};
    use base_types::{PacketId, QoS};
    use mqtt_auth::{Access, AccessConfig, Anonymous, ClusterRules, ProviderSpec};
    use mqtt_codec::{Packet, ReasonCode, Unsubscribe, Version};
    use retain_store::RetainConfig;

    const RULES: &str = r#"{
        "defaultACLAccess": {"publishClientSend": true, "publishClientReceive": true, "subscribe": true, "unsubscribe": true},
        "anonymousGroup": "guests",
        "groups": [{"groupname": "guests", "roles": [{"rolename": "guest"}]}],
        "roles": [{"rolename": "guest", "acls": [{"acltype": "unsubscribePattern", "topic": "alarm/+", "allow": false}]}]
    }"#;

    #[tokio::test]
    async fn no_route_outlasts_its_subscription_if_the_removal_is_interrupted() {
        let cluster = Cluster::start(1).await;
        let (member, mut device) = (&cluster.members[0], cluster.connect(0, persistent(Version::V5, "device")).await);
        device.subscribe("news", QoS::AtLeastOnce).await;
        member.to_inboxes.doom("news", Fate::Unheard);
        device.ask_to_unsubscribe("news").await;
        until("the subscription is removed", || member.node.inbox.stats().subscriptions.all == 0).await;
        assert_eq!(member.node.dist.route_count(), 0);
    }

    #[tokio::test]
    async fn a_subscription_whose_removal_has_failed_delivers_until_it_is_revoked() {
        let cluster = Cluster::start(1).await;
        let (member, mut device) = (&cluster.members[0], cluster.connect(0, persistent(Version::V5, "device")).await);
        device.subscribe("news/#", QoS::AtLeastOnce).await;
        member.to_routes.doom("news", Fate::Refused);
        device.ask_to_unsubscribe("news/#").await;
        assert!(matches!(device.answer().await, Some(Packet::UnsubAck(ack)) if ack.reason_codes[0].is_error()));
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        publisher.publish(publish("news/1", "still here", QoS::AtLeastOnce, 1)).await;
        assert_eq!(device.payload().await, "still here");
        let rules = "rules: [{deny: subscribe, topics: 'news/#', exact: true}, {allow: all, topics: '#'}]";
        member.node.access.set_cluster_rules(ClusterRules::parse(rules).unwrap());
        member.node.recheck_access();
        member.node.shards_have_delivered().await;
        publisher.publish(publish("news/2", "revoked", QoS::AtLeastOnce, 2)).await;
        let end = device.read().await;
        assert!(matches!(&end, Some(Packet::Disconnect(it)) if it.reason_code == ReasonCode::NotAuthorized), "{end:?}");
    }

    #[tokio::test]
    async fn a_resumed_session_gets_back_a_missing_route() {
        let cluster = Cluster::start(1).await;
        let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
        device.subscribe("news", QoS::AtLeastOnce).await;
        assert_eq!(cluster.members[0].node.dist.sweep(&|_, _, _| false).await.unwrap(), 1);
        let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        publisher.publish(publish("news", "new", QoS::AtLeastOnce, 1)).await;
        assert_eq!(device.payload().await, "new");
    }

    #[tokio::test]
    async fn a_subscription_stays_if_a_rule_denies_its_removal() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, RULES).unwrap();
        let providers = vec![ProviderSpec { name: "dynamicSecurity".into(), options: serde_json::json!(file.path()) }];
        let config = AccessConfig { providers, anonymous: Anonymous::Always, ..AccessConfig::default() };
        let cluster = Cluster::start_with(1, RetainConfig::default(), Access::open(config).unwrap()).await;
        for connect in [clean(Version::V5, "clean"), persistent(Version::V5, "persistent")] {
            let mut device = cluster.connect(0, connect).await;
            device.subscribe_all(["alarm/fire", "news"], QoS::AtLeastOnce).await;
            for (filters, wanted) in [
                (&["alarm/fire"][..], &[ReasonCode::NotAuthorized][..]),
                (&["alarm/fire", "news"], &[ReasonCode::NotAuthorized, ReasonCode::Success]),
            ] {
                let (packet_id, filters) = (PacketId::MIN, filters.iter().map(|it| (*it).into()).collect());
                device.send(Packet::Unsubscribe(Unsubscribe { packet_id, user_properties: Vec::new(), filters })).await;
                let Some(Packet::UnsubAck(ack)) = device.answer().await else { panic!("no UNSUBACK") };
                assert_eq!(ack.reason_codes, wanted);
            }
            for topic in ["news", "alarm/fire"] {
                device.publish(publish(topic, topic, QoS::AtLeastOnce, 1)).await;
            }
            assert_eq!(device.payload().await, "alarm/fire");
        }
    }
}
