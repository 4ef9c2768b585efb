//! Passes messages to the retained message store, which delivers them to the clean sessions of all nodes.
//!
//! Other messages are forwarded to those nodes over another connection. So a message is held back while a node has not
//! confirmed an earlier one to the same topic (P2, P11). Later messages with its topic or publisher wait behind it.

use super::confirmation::CLIENT_TIMEOUT;
use super::node::Node;
use base_types::{ClientId, ClientKey, ConnectionOrder, Message, TenantId};
use foldhash::HashMap;
use foldhash::fast::FixedState;
use futures_util::future::join_all;
use retain_store::api::{RetainError, RetainFuture};
use std::collections::hash_map::Entry;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Maximum wait for a node that stalls. It ends before the publisher may give up and continue on another node.
const HOLD_MAX: Duration =
    if cfg!(test) { Duration::MAX } else { Duration::from_millis(CLIENT_TIMEOUT.as_millis() as u64 / 2) };

/// Hash of a topic or a publisher. A collision only makes a message wait needlessly.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct OrderKey(u64);

impl OrderKey {
    pub(crate) fn of_topic(tenant: &TenantId, message: &Message) -> Self {
        Self(FixedState::with_seed(0).hash_one((tenant, &message.topic)))
    }

    fn of_publisher(tenant: &TenantId, client: &ClientId) -> Self {
        Self(FixedState::with_seed(1).hash_one((tenant, client)))
    }
}

/// Messages that are held back. They count as open publishes, which limits their number.
#[derive(Default)]
pub(crate) struct Held {
    /// Token of the last held message with each key, which is cancelled when the store has got that message.
    last: HashMap<OrderKey, CancellationToken>,
}

impl Held {
    /// Passes a message to the retained message store, now or when its turn comes. The future need not be polled for
    /// that.
    pub(super) fn publish(
        &mut self,
        node: &Arc<Node>,
        tenant: &TenantId,
        generation: u32,
        message: Arc<Message>,
        from: ConnectionOrder,
        waited: Duration,
    ) -> RetainFuture {
        if !node.other_nodes.is_in_cluster() {
            return node.retain.publish(tenant, message, from);
        }
        let topic = OrderKey::of_topic(tenant, &message);
        let keys = [topic, message.publisher.as_ref().map_or(topic, |client| OrderKey::of_publisher(tenant, client))];
        let behind = node.other_nodes.with_unconfirmed(topic);
        let earlier: Vec<_> = keys.iter().filter_map(|key| self.last.get(key).cloned()).collect();
        if behind.is_empty() && earlier.is_empty() && node.is_only_generation(tenant, generation) {
            return node.retain.publish_late(tenant, message, from, waited);
        }
        let (node, tenant, sent) = (Arc::clone(node), tenant.clone(), CancellationToken::new());
        self.last.extend(keys.map(|key| (key, sent.clone())));
        let since = node.clock.now();
        let held = base_task::critical("held message").spawn(async move {
            let sent = sent.drop_guard();
            let delivered = join_all(behind.into_iter().map(|to| node.other_nodes.has_delivered(to)));
            drop(tokio::time::timeout(HOLD_MAX, delivered).await);
            join_all(earlier.iter().map(CancellationToken::cancelled)).await;
            let propose = || {
                // After a suspension, the publisher has probably continued on another node.
                let now = node.clock.now();
                let stalled = if node.stalls.has_stalled(since, now) { now - since } else { Duration::ZERO };
                node.retain.publish_late(&tenant, message, from, waited + stalled)
            };
            let published = node.retain_in(&tenant, generation, propose).await;
            drop(sent);
            node.ordering.lock().forget_sent(keys);
            published.await
        });
        Box::pin(async move { held.await.unwrap_or(Err(RetainError::Unknown)) })
    }

    /// Returns the number of topics and publishers with a held message.
    #[cfg(test)]
    pub(super) fn keys(&self) -> usize {
        self.last.len()
    }

    fn forget_sent(&mut self, keys: [OrderKey; 2]) {
        for key in keys {
            if let Entry::Occupied(last) = self.last.entry(key)
                && last.get().is_cancelled()
            {
                last.remove();
            }
        }
    }
}

impl Node {
    /// Waits until no message that a client has published so far is held back.
    pub(crate) async fn until_none_held(&self, publisher: &ClientKey) {
        let key = OrderKey::of_publisher(&publisher.tenant, &publisher.client);
        let last = self.ordering.lock().last.get(&key).cloned();
        if let Some(last) = last {
            last.cancelled().await;
        }
    }
}
