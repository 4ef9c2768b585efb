//! Handles UNSUBSCRIBE: removes subscriptions and their routes.

use super::Shard;
use super::ask::Asked;
use super::connection::Conn;
use super::subscribe::OF_OPERATOR;
use super::subscribe_order::Turn;
use super::takeover::taken_over;
use crate::delivery::live::SessionRef;
use crate::records::counters;
use base_types::{ClientKey, SubscriptionFilter, SubscriptionOptions};
use dist_worker::api::Route;
use inbox_api::{InboxError, SessionVersion};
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
        let is_stored = conn.session.has_inbox();
        let turn = conn.subscriptions.begin(filters.iter().filter(|_| is_stored));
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
            let route = |filter: &SubscriptionFilter| {
                Route::to_inbox(id.clone(), version.into(), filter.clone(), SubscriptionOptions::default())
            };
            let routes = filters.iter().map(route).collect();
            turn.may_commit().await;
            let lineage = shard.node.inbox.lineage_of(&id);
            // The stored session is changed first, because its store knows whether this connection still owns the
            // session. Also, a route that remains only costs superfluous messages, while a missing route would lose
            // wanted ones.
            let removed = match shard.node.inbox.unsubscribe(&id, version, filters.clone()).await {
                Err(InboxError::Fenced) => {
                    shard.dispatch(me, taken_over());
                    return;
                }
                Ok(existed) => match shard.node.confirm_lineage(&id, lineage).await {
                    Ok(()) => shard.node.dist.remove(routes).await.map(|()| existed).map_err(|e| e.to_string()),
                    Err(error) => Err(error.to_string()),
                },
                Err(error) => Err(error.to_string()),
            };
            let outcomes = match removed {
                Ok(existed) => existed.into_iter().map(outcome).collect(),
                Err(error) => {
                    debug!(client = %id.client, error, "refused UNSUBSCRIBE: the change could not be committed");
                    vec![UnsubscribeOutcome::Refused(ReasonCode::UnspecifiedError); filters.len()]
                }
            };
            turn.wait().await;
            shard.unsubscribed(me, request, outcomes);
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
    use crate::testing::{Cluster, clean, persistent, publish};
    use base_types::{PacketId, QoS};
    use mqtt_auth::{Access, AccessConfig, Anonymous, ProviderSpec};
    use mqtt_codec::{Packet, ReasonCode, Unsubscribe, Version};
    use retain_store::RetainConfig;

    const RULES: &str = r#"{
        "defaultACLAccess": {"publishClientSend": true, "publishClientReceive": true, "subscribe": true, "unsubscribe": true},
        "anonymousGroup": "guests",
        "groups": [{"groupname": "guests", "roles": [{"rolename": "guest"}]}],
        "roles": [{"rolename": "guest", "acls": [{"acltype": "unsubscribePattern", "topic": "alarm/+", "allow": false}]}]
    }"#;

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
