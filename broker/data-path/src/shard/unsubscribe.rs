//! Handles UNSUBSCRIBE: removes subscriptions and their routes.

use super::Shard;
use super::ask::Asked;
use super::connection::Conn;
use super::subscribe::OF_OPERATOR;
use super::subscribe_order::{Change, Turn};
use super::takeover::taken_over;
use crate::delivery::live::SessionRef;
use crate::delivery::routes::{NotRemoved, SessionRoutes};
use crate::records::counters;
use crate::records::refusals::Reason;
use base_types::{ClientKey, SubscriptionFilter};
use inbox_api::{InboxError, SessionVersion, WillFate};
use mqtt_codec::ReasonCode;
use mqtt_session::{Event, OpId, UnsubscribeOutcome};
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
        let turn = conn.begin_change(Change::Unsubscribe, filters.iter());
        let existed = filters.iter().map(|filter| conn.subscriptions.filters.remove(&*filter.to_text())).collect();
        if let Some(rare) = &mut conn.rare {
            filters.iter().for_each(|filter| rare.remembered.remove(filter));
        }
        conn.stop_unsubscribed(self.node.clock.now());
        if conn.session.has_inbox()
            && let Some(inbox) = conn.inbox()
        {
            self.unsubscribe_inbox((conn.me, turn), inbox, request, filters);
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
    ) {
        let shard = Rc::clone(self);
        self.spawn_for(me, async move {
            let filters: Vec<_> = filters.iter().map(SubscriptionFilter::detached).collect();
            turn.may_commit().await;
            let routes =
                SessionRoutes { node: &shard.node, id: &id, version, lineage: shard.node.inbox.lineage_of(&id) };
            let removed = routes.unsubscribe(&filters).await;
            // The connection no longer reads a stream in any case.
            let ended = filters.iter().filter(|filter| removed.is_ok() || filter.stream().is_some());
            let made = ended.map(|filter| (filter.to_text(), None)).collect();
            // An operator repeats the request, and a withdrawal disconnects the client itself.
            let may_lack_routes = request.op != OF_OPERATOR && removed.as_ref().is_err_and(|it| it.may_lack_routes);
            let outcomes = match removed {
                Ok(existed) => existed.into_iter().map(outcome).collect(),
                Err(NotRemoved { cause: InboxError::Fenced, .. }) => {
                    shard.dispatch(me, taken_over());
                    return;
                }
                Err(error) => {
                    debug!(client = %id.client, %error, "refused UNSUBSCRIBE: the change could not be committed");
                    vec![UnsubscribeOutcome::Refused(ReasonCode::UnspecifiedError); filters.len()]
                }
            };
            turn.wait().await;
            shard.finish_stored(me, &mut turn, &made);
            shard.unsubscribed(me, request, outcomes);
            if let Some(conn) = shard.find(me).filter(|_| may_lack_routes) {
                conn.borrow_mut().report.refusal = Some(Reason::UnsubscribeInterrupted);
                shard.dispatch_to(&conn, Event::Disconnect { reason: ReasonCode::ServerBusy, will: WillFate::Publish });
            }
        });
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
    use crate::testing::{Cluster, Device, Fate, clean, persistent, publish, until};
    use base_types::{ClientId, ClientKey, PacketId, QoS, TenantId};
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
        member.to_routes.doom("news", Fate::Unheard);
        device.ask_to_unsubscribe("news").await;
        until("the route is removed", || member.node.dist.route_count() == 0).await;
        assert_eq!(member.node.inbox.stats().subscriptions.all, 1);
    }

    #[tokio::test]
    async fn a_subscription_whose_removal_has_failed_delivers_until_it_is_revoked() {
        let cluster = Cluster::start(1).await;
        let (member, mut device) = (&cluster.members[0], cluster.connect(0, persistent(Version::V5, "device")).await);
        device.subscribe("news/#", QoS::AtLeastOnce).await;
        member.to_inboxes.doom("news", Fate::Refused);
        device.ask_to_unsubscribe("news/#").await;
        assert!(matches!(device.answer().await, Some(Packet::UnsubAck(ack)) if ack.reason_codes[0].is_error()));
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        publisher.publish(publish("news/1", "still here", QoS::AtLeastOnce, 1)).await;
        assert_eq!(device.payload().await, "still here");
        assert!(is_ended_by_revocation(&cluster, device).await);
    }

    #[tokio::test]
    async fn a_client_whose_route_may_be_gone_has_to_resume_its_session() {
        let cluster = Cluster::start(1).await;
        let (member, mut device) = (&cluster.members[0], cluster.connect(0, persistent(Version::V5, "device")).await);
        device.subscribe("news", QoS::AtLeastOnce).await;
        member.to_routes.doom("news", Fate::Unheard);
        device.ask_to_unsubscribe("news").await;
        until("the route is removed", || member.node.dist.route_count() == 0).await;
        member.to_inboxes.doom("news", Fate::Refused);
        member.to_routes.release().await;
        assert!(matches!(device.answer().await, Some(Packet::UnsubAck(ack)) if ack.reason_codes[0].is_error()));
        device.send(Packet::PingReq).await;
        let end = device.read().await;
        assert!(matches!(&end, Some(Packet::Disconnect(it)) if it.reason_code == ReasonCode::ServerBusy), "{end:?}");
        let _device = cluster.connect(0, persistent(Version::V5, "device")).await;
        assert_eq!(member.node.dist.route_count(), 1);
    }

    /// Revokes the subscription `news/#`, and returns whether that disconnects a client.
    async fn is_ended_by_revocation(cluster: &Cluster, mut device: Device) -> bool {
        let node = &cluster.members[0].node;
        let rules = "rules: [{deny: subscribe, topics: 'news/#', exact: true}, {allow: all, topics: '#'}]";
        node.access.set_cluster_rules(ClusterRules::parse(rules).unwrap());
        node.recheck_access();
        node.shards_have_delivered().await;
        device.send(Packet::PingReq).await;
        matches!(device.read().await, Some(Packet::Disconnect(it)) if it.reason_code == ReasonCode::NotAuthorized)
    }

    #[tokio::test]
    async fn a_revocation_reaches_what_is_stored_after_overlapping_changes_of_which_some_fail() {
        const SUBSCRIBE: bool = true;
        const UNSUBSCRIBE: bool = false;
        // The first packet always fails.
        for (existed, packets, second_fails, is_stored) in [
            (true, [UNSUBSCRIBE, SUBSCRIBE], true, true),
            (true, [UNSUBSCRIBE, UNSUBSCRIBE], false, false),
            (false, [SUBSCRIBE, SUBSCRIBE], false, true),
            (false, [SUBSCRIBE, UNSUBSCRIBE], false, false),
        ] {
            let cluster = Cluster::start(1).await;
            let member = &cluster.members[0];
            let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
            if existed {
                device.subscribe("news/#", QoS::AtLeastOnce).await;
            }
            let store = &member.to_inboxes;
            store.doom("news", Fate::RefusedLate);
            for subscribes in packets {
                match subscribes {
                    SUBSCRIBE => device.ask_for("news/#", QoS::AtLeastOnce).await,
                    UNSUBSCRIBE => device.ask_to_unsubscribe("news/#").await,
                }
            }
            device.send(Packet::PingReq).await;
            assert_eq!(device.read().await, Some(Packet::PingResp));
            until("the first packet is being committed", || store.has_come()).await;
            if second_fails {
                store.doom("news", Fate::Refused);
            }
            store.release().await;
            for fails in [true, second_fails] {
                let reason = match device.answer().await {
                    Some(Packet::SubAck(ack)) => ack.reason_codes[0],
                    Some(Packet::UnsubAck(ack)) => ack.reason_codes[0],
                    other => panic!("no acknowledgement: {other:?}"),
                };
                assert_eq!(reason.is_error(), fails, "{packets:?}");
            }
            assert_eq!(member.node.inbox.stats().subscriptions.all, u64::from(is_stored), "{packets:?}");
            assert_eq!(is_ended_by_revocation(&cluster, device).await, is_stored, "{packets:?}");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_removal_that_a_resume_has_overtaken_takes_no_route_away() {
        for (is_spread, fate) in [(false, Fate::Late), (false, Fate::Unheard), (true, Fate::Late)] {
            let cluster = if is_spread { Cluster::start_spread(2).await } else { Cluster::start(2).await };
            let mut old = cluster.connect(0, persistent(Version::V5, "device")).await;
            old.subscribe("news", QoS::AtLeastOnce).await;
            let routes = &cluster.members[0].to_routes;
            routes.doom("news", fate);
            old.ask_to_unsubscribe("news").await;
            until("the removal is in flight", || routes.has_come()).await;
            let mut device = cluster.connect(1, persistent(Version::V5, "device")).await;
            // The old node can't make up for the removal.
            routes.doom("news", Fate::Refused);
            routes.release().await;
            let mut publisher = cluster.connect(1, clean(Version::V5, "publisher")).await;
            let ack = publisher.publish(publish("news", "new", QoS::AtLeastOnce, 1)).await;
            assert!(matches!(&ack, Some(Packet::PubAck(it)) if it.reason_code == ReasonCode::Success), "{ack:?}");
            assert_eq!(device.payload().await, "new");
        }
    }

    #[tokio::test]
    async fn a_late_route_needs_no_help_from_its_node_to_stay_away() {
        for (is_spread, is_resumed) in [(false, true), (true, true), (false, false)] {
            let cluster = if is_spread { Cluster::start_spread(2).await } else { Cluster::start(2).await };
            let mut old = cluster.connect(0, persistent(Version::V5, "device")).await;
            let (routes, dist) = (&cluster.members[0].to_routes, &cluster.members[0].node.dist);
            old.subscribe("weather", QoS::AtLeastOnce).await;
            routes.doom("news", Fate::Late);
            old.ask_for("news", QoS::AtLeastOnce).await;
            until("the route is in flight", || routes.has_come()).await;
            if is_resumed {
                cluster.connect(1, persistent(Version::V5, "device")).await.unsubscribe("news").await;
            } else {
                cluster.connect(1, clean(Version::V5, "device")).await;
                until("the routes of the ended session are removed", || dist.route_count() == 0).await;
            }
            routes.doom("news", Fate::RefusedLate);
            routes.release().await;
            assert_eq!(dist.route_count(), usize::from(is_resumed));
        }
    }

    #[tokio::test]
    async fn a_route_stays_until_an_earlier_subscribe_has_added_its_replacement() {
        let cluster = Cluster::start(1).await;
        let (member, mut device) = (&cluster.members[0], cluster.connect(0, persistent(Version::V5, "device")).await);
        device.subscribe("site/+", QoS::AtLeastOnce).await;
        member.to_inboxes.doom("site/#", Fate::Late);
        device.ask_for("site/#", QoS::AtLeastOnce).await;
        device.ask_to_unsubscribe("site/+").await;
        device.send(Packet::PingReq).await;
        assert_eq!(device.read().await, Some(Packet::PingResp));
        until("the SUBSCRIBE is being committed", || member.to_inboxes.has_come()).await;
        // This takes as many commits as the UNSUBSCRIBE would.
        let mut publisher = cluster.connect(0, persistent(Version::V5, "publisher")).await;
        publisher.subscribe("other", QoS::AtLeastOnce).await;
        publisher.unsubscribe("other").await;
        let ack = publisher.publish(publish("site/1", "between", QoS::AtLeastOnce, 1)).await;
        assert!(matches!(&ack, Some(Packet::PubAck(it)) if it.reason_code == ReasonCode::Success), "{ack:?}");
        member.to_inboxes.release().await;
        assert!(matches!(device.answer().await, Some(Packet::SubAck(_))));
        assert!(matches!(device.answer().await, Some(Packet::UnsubAck(_))));
        assert_eq!(device.payload().await, "between");
    }

    #[tokio::test]
    async fn a_clean_session_gets_no_subscription_granted_that_an_earlier_failure_has_removed() {
        for unsubscribes in [false, true] {
            let cluster = Cluster::start(2).await;
            let (routes, mut device) =
                (&cluster.members[0].to_routes, cluster.connect(0, clean(Version::V5, "c")).await);
            routes.doom("news", Fate::RefusedLate);
            device.ask_for("news", QoS::AtLeastOnce).await;
            until("the route is being committed", || routes.has_come()).await;
            if unsubscribes {
                device.ask_to_unsubscribe("news").await;
            }
            device.ask_for("news", QoS::AtLeastOnce).await;
            device.send(Packet::PingReq).await;
            assert_eq!(device.read().await, Some(Packet::PingResp));
            routes.release().await;
            let mut granted = Vec::new();
            while granted.len() < 2 {
                if let Packet::SubAck(ack) = device.answer().await.unwrap() {
                    granted.push(!ack.reason_codes[0].is_error());
                }
            }
            let is_subscribed = !cluster.members[0].node.live_read().filters().is_empty();
            assert_eq!(granted, [false, is_subscribed]);
            device.subscribe("news", QoS::AtLeastOnce).await;
        }
    }

    #[tokio::test]
    async fn an_unsubscribe_takes_effect_although_its_connection_ends_at_once() {
        for subscribes_first in [false, true] {
            let cluster = Cluster::start(1).await;
            let (member, mut device) =
                (&cluster.members[0], cluster.connect(0, persistent(Version::V5, "device")).await);
            device.subscribe("news", QoS::AtLeastOnce).await;
            member.to_routes.doom("news", Fate::Unheard);
            if subscribes_first {
                device.ask_for("news/#", QoS::AtLeastOnce).await;
            }
            device.ask_to_unsubscribe("news").await;
            leave(&cluster, device).await;
            member.to_routes.release().await;
            let _device = cluster.connect(0, persistent(Version::V5, "device")).await;
            assert_eq!(member.node.inbox.stats().subscriptions.all, u64::from(subscribes_first));
            assert_eq!(member.node.dist.route_count(), usize::from(subscribes_first));
        }
    }

    #[tokio::test]
    async fn a_subscription_is_renewed_although_its_connection_ends_at_once() {
        let cluster = Cluster::start(1).await;
        let (member, mut device) = (&cluster.members[0], cluster.connect(0, persistent(Version::V5, "device")).await);
        device.subscribe("news", QoS::AtLeastOnce).await;
        member.to_routes.doom("news", Fate::Unheard);
        device.ask_to_unsubscribe("news").await;
        device.ask_for("news", QoS::AtLeastOnce).await;
        leave(&cluster, device).await;
        member.to_routes.release().await;
        let _device = cluster.connect(0, persistent(Version::V5, "device")).await;
        assert_eq!((member.node.inbox.stats().subscriptions.all, member.node.dist.route_count()), (1, 1));
    }

    /// Closes the connection of the client `device` once its packets are read, and waits until its session knows.
    async fn leave(cluster: &Cluster, mut device: Device) {
        device.send(Packet::PingReq).await;
        assert_eq!(device.read().await, Some(Packet::PingResp));
        drop(device);
        let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("device").unwrap() };
        until("the session is disconnected", || cluster.members[0].node.inbox.holder(&id).is_none()).await;
    }

    #[tokio::test]
    async fn a_revocation_reaches_a_subscription_that_may_have_been_stored() {
        let cluster = Cluster::start(1).await;
        let (member, mut device) = (&cluster.members[0], cluster.connect(0, persistent(Version::V5, "device")).await);
        member.to_inboxes.doom("news", Fate::DoneThenRefused);
        device.ask_for("news/#", QoS::AtLeastOnce).await;
        assert!(matches!(device.answer().await, Some(Packet::SubAck(ack)) if ack.reason_codes[0].is_error()));
        assert_eq!(member.node.inbox.stats().subscriptions.all, 1);
        assert!(is_ended_by_revocation(&cluster, device).await);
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
