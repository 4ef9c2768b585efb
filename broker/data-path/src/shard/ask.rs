//! Delays what a client wants to publish and subscribe to until a service has decided about it
//! ([`Answers`](mqtt_auth::Answers)), or until the subscriptions of its tenant are recounted. Meanwhile nothing is read
//! from this client, and all others are served.

use super::connection::Conn;
use super::publish::Published;
use super::{Moment, Shard};
use crate::records::counters;
use crate::tenants::Tenant;
use base_types::{Message, SubscriptionFilter, WallMs};
use futures_util::future::join_all;
use mqtt_auth::{Action, Principal, Ruling};
use mqtt_session::{OpId, SubscribeEntry};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::slice;
use std::sync::Arc;
use stream_api::Subscription;

/// Requests of a client that wait for the decision of a service, in their order.
#[derive(Default)]
pub(super) struct Asking {
    requests: VecDeque<Asked>,
    /// Whether a task waits for the service and performs the requests.
    is_busy: bool,
    /// Number of waiting requests from which reading pauses. It is 0 until a takeover reads the last packets.
    pub(super) room: usize,
}

impl Asking {
    pub(super) fn messages(&self) -> impl Iterator<Item = &Published> {
        self.requests.iter().filter_map(|request| match request {
            Asked::Publish(published) => Some(published),
            Asked::Subscribe(..) | Asked::Unsubscribe(..) => None,
        })
    }
}

/// Request of a client that waits for the decision of a service.
pub(super) enum Asked {
    Publish(Published),
    Subscribe(OpId, Vec<SubscribeEntry>),
    /// Needs no decision, but must not overtake a SUBSCRIBE.
    Unsubscribe(OpId, Vec<SubscriptionFilter>),
}

/// Questions to the service about a request.
enum Questions {
    Actions(Vec<Action>),
    Subscriptions(Vec<SubscribeEntry>),
}

impl Asked {
    fn questions(&self) -> Questions {
        match self {
            Self::Publish(published) => Questions::Actions(vec![publishing(&published.message)]),
            Self::Unsubscribe(..) => Questions::Actions(Vec::new()),
            Self::Subscribe(_, entries) => Questions::Subscriptions(entries.clone()),
        }
    }
}

/// Returns the topic to which a client must also be allowed to subscribe, because it wants to read a stream.
fn stream_right(entry: &SubscribeEntry) -> Option<String> {
    Some(Subscription::parse(&entry.filter, WallMs(u64::MAX))?.ok()?.right())
}

/// Returns the actions that a subscription needs to be allowed.
pub(super) fn subscribing(entry: &SubscribeEntry) -> Vec<Action> {
    let filters = [entry.filter.to_text()].into_iter().chain(stream_right(entry));
    filters.map(|filter| Action::Subscribe { filter, qos: entry.options.qos }).collect()
}

/// Asks the service about subscriptions, and returns a ruling for each. A denial outweighs a failure of the service.
pub(super) async fn ask_subscriptions(client: &Principal, entries: &[SubscribeEntry]) -> Vec<Ruling> {
    let decide = async |entry: &SubscribeEntry| {
        let rulings = ask(client, &subscribing(entry)).await;
        [Ruling::Denied, Ruling::Undecided].into_iter().find(|it| rulings.contains(it)).unwrap_or(Ruling::Allowed)
    };
    join_all(entries.iter().map(&decide)).await
}

/// Returns the action of publishing a message.
pub(super) fn publishing(message: &Message) -> Action {
    Action::Publish { topic: message.topic.clone(), qos: message.qos, retain: message.retain }
}

impl Conn {
    /// Returns whether a request of the client waits for the decision of a service.
    pub(super) fn is_asking(&self) -> bool {
        self.rare.as_ref().is_some_and(|rare| rare.asking.is_busy)
    }

    /// Returns whether further packets of the client must wait for the decision of a service.
    pub(super) fn is_paused_by_service(&self) -> bool {
        self.rare.as_ref().is_some_and(|rare| rare.asking.is_busy && rare.asking.requests.len() >= rare.asking.room)
    }

    /// Returns whether the client may publish a message, or `None` if a service has to be asked. A message also has to
    /// wait for earlier ones.
    pub(super) fn may_publish(&self, message: &Message) -> Option<Ruling> {
        let Some(client) = &self.identity.principal else { return Some(Ruling::Denied) };
        if self.is_asking() {
            return None;
        }
        client.answers().map_or(Some(Ruling::Allowed), |answers| answers.cached(client, &publishing(message)))
    }
}

/// Asks the service that decides about a client, if there is one. Access rules have allowed the actions already.
pub(super) async fn ask(client: &Principal, actions: &[Action]) -> Vec<Ruling> {
    let Some(answers) = client.answers() else { return vec![Ruling::Allowed; actions.len()] };
    join_all(actions.iter().map(|action| answers.decide(client, action))).await
}

impl Shard {
    /// Performs a request of a client as soon as a service has decided about it.
    pub(super) fn ask_first(self: &Rc<Self>, conn: &mut Conn, request: Asked) {
        let (me, asking) = (conn.me, &mut conn.rare().asking);
        asking.requests.push_back(request);
        if std::mem::replace(&mut asking.is_busy, true) {
            return;
        }
        // The request can be a message with QoS 0 from a connection that ends now.
        let Some(conn) = self.find(me) else { return };
        let shard = Rc::clone(self);
        self.spawn_for(me, async move { shard.decide_in_order(&conn).await });
    }

    async fn decide_in_order(self: &Rc<Self>, conn: &Rc<RefCell<Conn>>) {
        loop {
            let next = {
                let conn = conn.borrow();
                let first = conn.rare.as_ref().and_then(|rare| rare.asking.requests.front());
                first.map(Asked::questions).zip(conn.identity.principal.clone())
            };
            let Some((questions, client)) = next else { break };
            let rulings = match questions {
                Questions::Actions(actions) => ask(&client, &actions).await,
                Questions::Subscriptions(entries) => ask_subscriptions(&client, &entries).await,
            };
            let tenant = self.tenant_to_recount(&conn.borrow());
            let recount = match tenant {
                Some(tenant) => Some(self.node.other_nodes.recount(&tenant, &client.client).await),
                None => None,
            };
            if self.is_overtaken(&conn.borrow()) {
                self.drop_requests(&mut conn.borrow_mut());
                break;
            }
            let at = self.moment();
            let request = conn.borrow_mut().rare().asking.requests.pop_front();
            match request {
                Some(Asked::Publish(published)) => {
                    self.publish_decided(conn, at, published, &rulings);
                    conn.borrow_mut().notify_if_routed();
                }
                Some(Asked::Subscribe(op, entries)) => {
                    let allowed: Vec<_> = rulings.iter().map(|ruling| *ruling == Ruling::Allowed).collect();
                    let mut conn = conn.borrow_mut();
                    // Nobody would remove the subscriptions of a connection that has ended meanwhile.
                    if conn.session.is_connected() {
                        self.subscribe_decided(&mut conn, op, entries, &allowed, recount);
                    }
                }
                Some(Asked::Unsubscribe(op, filters)) => {
                    let mut conn = conn.borrow_mut();
                    if conn.session.is_connected() {
                        self.unsubscribe_now(&mut conn, op, filters);
                    }
                }
                None => break,
            }
        }
        let mut conn = conn.borrow_mut();
        conn.rare().asking = Asking::default();
        let now = self.node.clock.now();
        conn.session.progress(now);
        self.schedule(&mut conn, now);
        conn.wake_if_needed();
    }

    /// Returns the tenant of a client whose next request is a SUBSCRIBE that needs a recount.
    fn tenant_to_recount(&self, conn: &Conn) -> Option<Arc<Tenant>> {
        let Asked::Subscribe(_, entries) = conn.rare.as_ref()?.asking.requests.front()? else { return None };
        self.needs_recount(conn, entries).then(|| Arc::clone(&conn.identity.tenant))
    }

    /// Drops the requests of an ended connection, and counts the messages that its client does not send again.
    fn drop_requests(&self, conn: &mut Conn) {
        let asking = &mut conn.rare().asking;
        self.count_dropped(counters::UNAVAILABLE, asking.messages().filter(|next| next.op.is_none()).count() as u64);
        asking.requests.clear();
        conn.notify_if_routed();
    }

    fn publish_decided(
        self: &Rc<Self>,
        conn: &Rc<RefCell<Conn>>,
        at: Moment,
        published: Published,
        rulings: &[Ruling],
    ) {
        let ruling = rulings.first().copied().filter(|_| published.is_allowed()).unwrap_or(Ruling::Denied);
        let mut published = Published { ruling, ..published };
        self.authorize_again(conn, slice::from_mut(&mut published));
        let is_connected = conn.borrow().is_open() && conn.borrow().session.is_connected();
        // Without its session, a message with QoS 1 or 2 can't be acknowledged, so the client sends it again.
        if is_connected || published.op.is_none() {
            self.route(conn, at, vec![published]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::detach_test::with_will;
    use crate::testing::{Cluster, Device, clean, persistent, publish, until};
    use async_trait::async_trait;
    use base_types::{ClientId, ClientKey, QoS, TenantId};
    use inbox_api::WillFate;
    use management::model::BanKind;
    use mqtt_auth::{
        Access, AccessConfig, Answer, Answers, Ask, ClusterRules, ConnectInfo, Grant, Provider, ProviderError, Rights,
        UserName, Verdict,
    };
    use mqtt_codec::{Connect, Packet, ReasonCode, Version};
    use mqtt_session::{Retry, Settings};
    use retain_store::RetainConfig;
    use std::time::Duration;
    use tokio::sync::Semaphore;

    /// Service that allows everything, but answers only once it has a permit.
    struct Slow {
        permits: Arc<Semaphore>,
        was_asked: Arc<Semaphore>,
    }

    #[async_trait]
    impl Ask for Slow {
        async fn ask(&self, _: &TenantId, _: Option<&UserName>, _: &Action) -> Result<Verdict, ProviderError> {
            self.was_asked.add_permits(1);
            drop(self.permits.acquire().await);
            Ok(Verdict { allow: true, valid_for: None })
        }
    }

    struct Down;

    #[async_trait]
    impl Ask for Down {
        async fn ask(&self, _: &TenantId, _: Option<&UserName>, _: &Action) -> Result<Verdict, ProviderError> {
            Err("status 503".into())
        }
    }

    #[tokio::test]
    async fn a_message_that_the_service_cannot_decide_is_refused_with_the_advice_to_retry() {
        let cluster = Cluster::start_asking(Down).await;
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        // The second refusal comes from the cache.
        for _ in 0..2 {
            let answer = publisher.publish(publish("t", "x", QoS::AtLeastOnce, 1)).await;
            let Some(Packet::PubAck(ack)) = answer else { panic!("{answer:?}") };
            let retry = ack.properties.and_then(|properties| Retry::of(&properties));
            assert_eq!((ack.reason_code, retry), (ReasonCode::NotAuthorized, Some(Retry::Later)));
        }
    }

    #[tokio::test]
    async fn a_will_that_the_service_cannot_decide_is_refused_as_unavailable() {
        let cluster = Cluster::start_asking(Down).await;
        let mut device = Device::begin(cluster.members[0].at, with_will(clean(Version::V5, "device"))).await;
        let Some(Packet::ConnAck(ack)) = device.answer().await else { panic!("no CONNACK") };
        assert_eq!(ack.reason_code, ReasonCode::ServerUnavailable);
    }

    /// Service that allows everything, and is slow only for messages with QoS 0.
    struct SlowForQos0(Slow);

    #[async_trait]
    impl Ask for SlowForQos0 {
        async fn ask(
            &self,
            tenant: &TenantId,
            user: Option<&UserName>,
            action: &Action,
        ) -> Result<Verdict, ProviderError> {
            if matches!(action, Action::Publish { qos: QoS::AtMostOnce, .. }) {
                return self.0.ask(tenant, user, action).await;
            }
            Ok(Verdict { allow: true, valid_for: None })
        }
    }

    /// Node on which a device with a will has published "online" with QoS 0, and the service has not responded yet.
    struct Waiting {
        cluster: Cluster,
        /// Subscriber of the topic of the message and the will.
        watcher: Device,
        _device: Device,
        permits: Arc<Semaphore>,
    }

    async fn waiting_message() -> Waiting {
        let (permits, was_asked) = (Arc::new(Semaphore::new(0)), Arc::new(Semaphore::new(0)));
        let service = Slow { permits: Arc::clone(&permits), was_asked: Arc::clone(&was_asked) };
        let cluster = Cluster::start_asking(SlowForQos0(service)).await;
        let mut watcher = cluster.connect(0, clean(Version::V5, "watcher")).await;
        watcher.subscribe("state", QoS::AtLeastOnce).await;
        let mut device = cluster.connect(0, with_will(clean(Version::V5, "device"))).await;
        device.send(Packet::Publish(publish("state", "online", QoS::AtMostOnce, 0))).await;
        drop(was_asked.acquire().await);
        Waiting { cluster, watcher, _device: device, permits }
    }

    #[tokio::test]
    async fn a_message_that_waits_for_the_service_does_not_outlast_the_access_of_its_publisher() {
        for change in ["ban", "rule", "tenant", "replaced tenant", "replaced tenant after the end"] {
            let waiting = waiting_message().await;
            let (node, tenant) = (&waiting.cluster.members[0].node, TenantId::default());
            let set_enabled = |enabled| {
                let settings = Settings { enabled, ..Settings::default() };
                node.tenants.configure(&[(TenantId::default(), Arc::new(settings))].into());
            };
            if change.ends_with("after the end") {
                let id = ClientKey { tenant: tenant.clone(), client: ClientId::new("device").unwrap() };
                node.disconnect(node.registry.find(&id).unwrap(), ReasonCode::AdministrativeAction, WillFate::Discard);
                node.shards_have_delivered().await;
            }
            match change {
                "ban" => node.bans.set(&tenant, BanKind::Client, "device", Some(WallMs(u64::MAX))),
                "rule" => {
                    let rules = ClusterRules::parse("rules: [{deny: publish, topics: state}]").unwrap();
                    node.access.set_cluster_rules(rules);
                }
                _ => set_enabled(false),
            }
            node.recheck_access();
            node.shards_have_delivered().await;
            if change.starts_with("replaced tenant") {
                set_enabled(true);
            }
            waiting.permits.add_permits(1);
            let denied = || node.metrics.node().denied.get(counters::denied_publish(false));
            until(&format!("the message is denied ({change})"), || denied() > 0).await;
        }
    }

    #[tokio::test]
    async fn a_will_does_not_overtake_a_message_that_waits_for_the_service() {
        let mut waiting = waiting_message().await;
        let node = &waiting.cluster.members[0].node;
        let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("device").unwrap() };
        node.disconnect(node.registry.find(&id).unwrap(), ReasonCode::AdministrativeAction, WillFate::Publish);
        node.shards_have_delivered().await;
        let early = tokio::time::timeout(Duration::from_millis(200), waiting.watcher.payload()).await;
        assert!(early.is_err(), "{early:?}");
        waiting.permits.add_permits(1);
        assert_eq!(waiting.watcher.payload().await, "online");
        assert_eq!(waiting.watcher.payload().await, "will");
    }

    #[tokio::test]
    async fn a_message_is_dropped_if_a_takeover_has_stopped_waiting_for_it_and_published_the_will() {
        let mut waiting = waiting_message().await;
        let _newer = waiting.cluster.connect(0, clean(Version::V5, "device")).await;
        assert_eq!(waiting.watcher.payload().await, "will");
        waiting.permits.add_permits(1);
        let node = &waiting.cluster.members[0].node;
        let dropped = || node.metrics.node().dropped.get(counters::UNAVAILABLE);
        // On a busy machine, the request to the service may time out first.
        let denied = || node.metrics.node().denied.get(counters::denied_publish(false));
        until("the message is dropped", || dropped() + denied() == 1).await;
    }

    /// Provider that accepts every username, and lets a service decide what the user may do.
    struct AnyUser(Arc<Answers>);

    #[async_trait]
    impl Provider for AnyUser {
        async fn login(&self, info: &ConnectInfo) -> Answer {
            let user = UserName::new(info.username.as_deref().unwrap()).unwrap();
            Answer::Accept(Grant { rights: Rights::Ask(Arc::clone(&self.0)), ..Grant::to(user) })
        }
    }

    #[tokio::test]
    async fn a_message_that_waits_for_the_service_counts_as_dropped_if_its_client_moves_to_another_node() {
        let (permits, was_asked) = (Arc::new(Semaphore::new(0)), Arc::new(Semaphore::new(0)));
        let service = Slow { permits: Arc::clone(&permits), was_asked: Arc::clone(&was_asked) };
        let provider = Arc::new(AnyUser(Arc::new(Answers::new(service))));
        let access = Access::open(AccessConfig::default()).unwrap().with_providers([provider as _]);
        let cluster = Cluster::start_with(2, RetainConfig::default(), access).await;
        let connect = || Connect { username: Some("ann".into()), ..clean(Version::V5, "device") };
        let mut older = cluster.connect(0, connect()).await;
        older.send(Packet::Publish(publish("state", "online", QoS::AtMostOnce, 0))).await;
        drop(was_asked.acquire().await);
        cluster.skip(Duration::from_secs(1));
        let _newer = cluster.connect(1, connect()).await;
        older.closed().await;
        permits.add_permits(1);
        let node = &cluster.members[0].node;
        let dropped = || node.metrics.node().dropped.get(counters::UNAVAILABLE);
        // On a busy machine, the request to the service may time out first.
        let denied = || node.metrics.node().denied.get(counters::denied_publish(false));
        until("the message is dropped", || dropped() + denied() == 1).await;
    }

    #[tokio::test]
    async fn a_login_whose_will_is_allowed_late_does_not_end_the_connection_of_another_user() {
        let (permits, was_asked) = (Arc::new(Semaphore::new(0)), Arc::new(Semaphore::new(0)));
        let service = Slow { permits: Arc::clone(&permits), was_asked: Arc::clone(&was_asked) };
        let provider = Arc::new(AnyUser(Arc::new(Answers::new(service))));
        let access = Access::open(AccessConfig::default()).unwrap().with_providers([provider as _]);
        let cluster = Cluster::start_with(2, RetainConfig::default(), access).await;
        let of = |user: &'static str, connect: Connect| Connect { username: Some(user.into()), ..connect };
        let mut stranger =
            Device::begin(cluster.members[0].at, of("bob", with_will(clean(Version::V5, "device")))).await;
        drop(was_asked.acquire().await);
        cluster.skip(Duration::from_secs(1));
        let mut device = cluster.connect(1, of("ann", persistent(Version::V5, "device"))).await;
        permits.add_permits(1);
        let first = stranger.answer().await;
        device.send(Packet::PingReq).await;
        assert_eq!(device.answer().await, Some(Packet::PingResp), "the stranger got {first:?}");
    }

    #[tokio::test]
    async fn a_subscription_that_is_allowed_after_the_end_of_the_connection_is_not_added() {
        let (permits, was_asked) = (Arc::new(Semaphore::new(0)), Arc::new(Semaphore::new(0)));
        let service = Slow { permits: Arc::clone(&permits), was_asked: Arc::clone(&was_asked) };
        let cluster = Cluster::start_asking(service).await;
        let mut gone = cluster.connect(0, clean(Version::V5, "gone")).await;
        gone.ask_for("$share/group/t", QoS::AtLeastOnce).await;
        drop(was_asked.acquire().await);
        // A newer connection of the client ends the one that waits for the service.
        let mut publisher = cluster.connect(0, clean(Version::V5, "gone")).await;
        drop(gone);
        let disconnects = || cluster.members[0].node.metrics.node().disconnects.get("session_taken_over");
        until("the connection has ended", || disconnects() == 1).await;
        permits.add_permits(1);
        let mut member = cluster.connect(0, clean(Version::V5, "member")).await;
        member.subscribe("$share/group/t", QoS::AtLeastOnce).await;
        for payload in ["0", "1", "2", "3", "4", "5", "6", "7"] {
            let answer = publisher.publish(publish("t", payload, QoS::AtLeastOnce, 1)).await;
            assert!(matches!(answer, Some(Packet::PubAck(_))), "{answer:?}");
            assert_eq!(member.payload().await, payload);
        }
    }
}
