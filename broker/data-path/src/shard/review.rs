//! Asks the authorization service again about the subscriptions that it has allowed, and withdraws those that it now
//! denies.

use super::Shard;
use super::ask::subscribing;
use super::connection::Conn;
use crate::delivery::live::SessionRef;
use crate::records::counters;
use crate::records::refusals::Reason;
use base_types::{SubscriptionFilter, SubscriptionOptions};
use inbox_api::WillFate;
use mqtt_codec::ReasonCode;
use mqtt_session::{Event, SubscribeEntry};
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Pause between two reviews of a shard's connections. It equals the default lifetime of a cached response.
const REVIEW_EVERY: Duration = if cfg!(test) { Duration::from_millis(100) } else { Duration::from_secs(60) };

/// The subscriptions of a connection that a service decides about, by their text.
#[derive(Default)]
pub(super) struct Reviewed(HashMap<Box<str>, SubscribeEntry>);

impl Reviewed {
    pub(super) fn remove(&mut self, filter: &SubscriptionFilter) {
        if !self.0.is_empty() {
            self.0.remove(&*filter.to_text());
        }
    }
}

impl Conn {
    /// Records a subscription for later reviews, if a service decides about this client. Returns whether one does.
    pub(super) fn keep_for_review(&mut self, filter: &SubscriptionFilter, options: SubscriptionOptions) -> bool {
        let has_service = self.identity.principal.as_ref().is_some_and(|client| client.answers().is_some());
        if has_service {
            let entry = SubscribeEntry { filter: filter.detached(), options };
            self.rare().reviewed.0.insert(filter.to_text().into(), entry);
        }
        has_service
    }

    /// Forgets the subscriptions that were refused after the service had allowed them, such as by a quota.
    pub(super) fn forget_refused(&mut self) {
        let filters = &self.subscriptions.filters;
        if let Some(rare) = self.rare.as_mut().filter(|rare| rare.reviewed.0.len() > filters.len()) {
            rare.reviewed.0.retain(|text, _| filters.contains(text));
        }
    }
}

impl Shard {
    /// Reviews one connection at a time, so that each shard has at most one request in flight.
    pub(super) async fn review_loop(self: Rc<Self>) {
        loop {
            tokio::time::sleep(REVIEW_EVERY).await;
            let has_any = |conn: &Conn| conn.rare.as_ref().is_some_and(|rare| !rare.reviewed.0.is_empty());
            let conns = self.connections().into_iter().filter(|conn| has_any(&conn.borrow()));
            for me in conns.map(|conn| conn.borrow().me).collect::<Vec<_>>() {
                self.review(me).await;
            }
        }
    }

    /// Removes the subscriptions that the service denies. Then disconnects the client, because MQTT has no other way to
    /// tell it. A failure of the service withdraws nothing.
    pub(super) async fn review(self: &Rc<Self>, me: SessionRef) {
        let found = self.find(me).and_then(|conn| {
            let conn = conn.borrow();
            let entries: Vec<_> = conn.rare.as_ref()?.reviewed.0.values().cloned().collect();
            Some((conn.identity.principal.clone()?, entries))
        });
        let Some((client, entries)) = found else { return };
        let Some(answers) = client.answers() else { return };
        let mut has_withdrawn = false;
        for entry in entries {
            for action in subscribing(&entry) {
                if answers.denies(&client, &action).await {
                    has_withdrawn |= self.withdraw(me, entry.filter).await;
                    break;
                }
            }
            // Cached responses never make this task wait.
            tokio::task::coop::consume_budget().await;
        }
        if has_withdrawn && let Some(conn) = self.find(me) {
            conn.borrow_mut().report.refusal = Some(Reason::SubscriptionWithdrawn);
            self.dispatch_to(&conn, Event::Disconnect { reason: ReasonCode::NotAuthorized, will: WillFate::Discard });
        }
    }

    /// Removes a subscription, and returns whether the client still had it.
    async fn withdraw(self: &Rc<Self>, me: SessionRef, filter: SubscriptionFilter) -> bool {
        let (answer, removed) = oneshot::channel();
        {
            let Some(conn) = self.find(me) else { return false };
            let (mut conn, text) = (conn.borrow_mut(), filter.to_text());
            if !conn.session.is_connected() || !conn.subscriptions.filters.contains(&*text) {
                return false;
            }
            self.node.metrics.node().denied.inc(counters::SUBSCRIBE);
            if let Some(client) = conn.identity.claimed() {
                self.node.events.denied.add(&client, counters::SUBSCRIBE, 1, &text);
            }
            self.change_subscription(&mut conn, filter, None, answer);
        }
        // If the store has failed, the review at the client's next connection tries again.
        drop(removed.await);
        true
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{Cluster, clean, persistent, publish, until};
    use async_trait::async_trait;
    use base_types::{QoS, TenantId};
    use mqtt_auth::{
        Access, AccessConfig, Action, Answer, Answers, Ask, ConnectInfo, Grant, Provider, ProviderError, Rights,
        UserName, Verdict,
    };
    use mqtt_codec::{Packet, ReasonCode, Version};
    use retain_store::RetainConfig;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
    use std::time::Duration;

    /// Service that allows everything, until it is told to deny the subscription `secret`.
    #[derive(Default)]
    struct Policy {
        denies: AtomicBool,
        fails: AtomicBool,
        failures: AtomicUsize,
    }

    struct Service(Arc<Policy>);

    #[async_trait]
    impl Ask for Service {
        async fn ask(&self, _: &TenantId, _: Option<&UserName>, action: &Action) -> Result<Verdict, ProviderError> {
            if self.0.fails.load(Ordering::Relaxed) {
                self.0.failures.fetch_add(1, Ordering::Relaxed);
                return Err("no response".into());
            }
            let is_secret = matches!(action, Action::Subscribe { filter, .. } if filter == "secret");
            let allow = !(is_secret && self.0.denies.load(Ordering::Relaxed));
            Ok(Verdict { allow, valid_for: Some(Duration::ZERO) })
        }
    }

    struct Everybody(Arc<Answers>);

    #[async_trait]
    impl Provider for Everybody {
        async fn login(&self, _: &ConnectInfo) -> Answer {
            let user = UserName::new("user").unwrap();
            Answer::Accept(Grant { rights: Rights::Ask(Arc::clone(&self.0)), ..Grant::to(user) })
        }
    }

    async fn start() -> (Cluster, Arc<Policy>) {
        let policy = Arc::new(Policy::default());
        let provider = Everybody(Arc::new(Answers::new(Service(Arc::clone(&policy)))));
        let access = Access::open(AccessConfig::default()).unwrap().with_providers([Arc::new(provider) as _]);
        (Cluster::start_with(1, RetainConfig::default(), access).await, policy)
    }

    #[tokio::test]
    async fn a_subscription_that_the_service_now_denies_is_withdrawn() {
        for reconnects in [false, true] {
            let (cluster, policy) = start().await;
            let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
            device.subscribe_all(["secret", "open"], QoS::AtLeastOnce).await;
            if reconnects {
                device = cluster.connect(0, persistent(Version::V5, "device")).await;
            }
            policy.denies.store(true, Ordering::Relaxed);
            let Some(Packet::Disconnect(end)) = device.answer().await else { panic!("no DISCONNECT") };
            assert_eq!(end.reason_code, ReasonCode::NotAuthorized);

            let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
            for topic in ["secret", "open"] {
                publisher.publish(publish(topic, topic, QoS::AtLeastOnce, 1)).await;
            }
            assert_eq!(cluster.connect(0, persistent(Version::V5, "device")).await.payload().await, "open");
        }
    }

    #[tokio::test]
    async fn a_failure_of_the_service_withdraws_nothing() {
        let (cluster, policy) = start().await;
        let mut device = cluster.connect(0, clean(Version::V5, "device")).await;
        device.subscribe("secret", QoS::AtLeastOnce).await;
        policy.fails.store(true, Ordering::Relaxed);
        until("the subscription is reviewed", || policy.failures.load(Ordering::Relaxed) > 0).await;
        policy.fails.store(false, Ordering::Relaxed);
        device.publish(publish("secret", "still here", QoS::AtLeastOnce, 1)).await;
        assert_eq!(device.payload().await, "still here");
    }
}
