//! The interface through which `operators` and `services` act on connections and subscriptions. They don't use the
//! shards, locks and tables of the data path directly, which `tests/tests/layers.rs` enforces.

use super::arrival::BridgeArrival;
use super::commits::Commit;
use super::gate::Permit;
use super::live::SessionRef;
use super::mailbox::{ShardCommand, ShardHandle};
use super::node::Node;
use super::publish::{AtOnce, Publication, Refused};
use super::routing::{DeliveryPath, Receivers, Search};
use base_types::{
    ClientKey, ConnectionOrder, Message, NodeRun, SubscriptionFilter, SubscriptionOptions, TenantId, TopicName, WallMs,
};
use bytes::Bytes;
use bytestring::ByteString;
use dist_worker::api::Matches;
use inbox_api::{InboxError, SubscriptionCount, WillFate};
use mqtt_codec::ReasonCode;
use retain_store::api::RetainError;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// Reason why a message of an operator was not stored.
#[derive(Debug)]
pub enum NotStored {
    DiskFull,
    Queues(InboxError),
    Retained(RetainError),
}

/// Connections.
impl Node {
    /// Returns the connection of a client to this node, including one that has no CONNACK yet.
    pub fn connection_of(&self, client: &ClientKey) -> Option<SessionRef> {
        self.registry.find(client)
    }

    fn tell(&self, session: SessionRef, command: ShardCommand) {
        if let Some(shard) = self.shards.get(usize::from(session.shard)) {
            shard.send(command);
        }
    }

    pub fn disconnect(&self, session: SessionRef, reason: ReasonCode, will: WillFate) {
        self.tell(session, ShardCommand::Kick { session, reason, will, done: None });
    }

    /// Disconnects a client now. The result completes once another connection can take over its session.
    pub fn disconnect_and_notify(
        &self,
        session: SessionRef,
        reason: ReasonCode,
        will: WillFate,
    ) -> oneshot::Receiver<()> {
        let (done, released) = oneshot::channel();
        self.tell(session, ShardCommand::Kick { session, reason, will, done: Some(done) });
        released
    }

    /// Applies changed users, ACL rules, bans or tenant settings to the connected clients.
    pub fn recheck_access(&self) {
        self.shards.iter().for_each(|shard| shard.send(ShardCommand::AccessChanged));
    }

    /// Returns a connection number above those of all client connections that this node knows.
    pub fn next_connection_number(&self) -> u64 {
        self.client_connections.stamp(self.clock.wall()).0
    }

    /// Returns whether another node is alive, and its connection to this node is not known to be broken.
    pub fn reaches(&self, node: NodeRun) -> bool {
        self.other_nodes.is_reachable(node)
    }

    /// Returns the event loop for bridges, which is that of the shard that serves their connections.
    pub fn bridge_runtime(&self) -> Handle {
        self.shards.last().and_then(ShardHandle::runtime).unwrap_or_else(Handle::current)
    }

    pub fn connect_bridge(&self, arrival: BridgeArrival) {
        if let Some(shard) = self.shards.last() {
            shard.send(ShardCommand::BridgeArrival(arrival));
        }
    }
}

/// Subscriptions. The *live* ones belong to clients of this node without a persistent session.
impl Node {
    /// Subscribes on behalf of a connected client, or unsubscribes if there are no options. Returns `None` if the
    /// client is just connecting or disconnecting.
    pub async fn change_subscription(
        &self,
        session: SessionRef,
        filter: SubscriptionFilter,
        options: Option<SubscriptionOptions>,
    ) -> Option<Result<(), ReasonCode>> {
        let (answer, changed) = oneshot::channel();
        self.tell(session, ShardCommand::ChangeSubscription { session, filter, options, answer });
        changed.await.ok()
    }

    /// Returns the live subscriptions of a connection, ordered by filter.
    pub async fn live_subscriptions(
        &self,
        tenant: &TenantId,
        session: SessionRef,
    ) -> Vec<(SubscriptionFilter, SubscriptionOptions)> {
        let (answer, filters) = oneshot::channel();
        self.tell(session, ShardCommand::Filters { session, answer });
        let mut filters = filters.await.unwrap_or_default();
        filters.sort();
        let live = self.live_read();
        let found = filters.into_iter().filter_map(|text| {
            let filter = SubscriptionFilter::parse(&ByteString::from(text.into_string())).ok()?;
            live.options(tenant, &filter, session).map(|options| (filter, options))
        });
        found.collect()
    }

    pub fn live_subscribers(&self, tenant: &TenantId, topic: &TopicName) -> BTreeSet<SessionRef> {
        self.live_read().subscribers(tenant, topic)
    }

    pub fn live_subscription_count(&self) -> SubscriptionCount {
        self.live_read().subscription_count()
    }

    pub fn live_subscriptions_by_tenant(&self) -> Vec<(TenantId, u64)> {
        self.live_read().subscriptions_by_tenant()
    }
}

/// Messages.
impl Node {
    /// Returns the connection number for a message that an operator publishes or deletes. It is larger than the numbers
    /// of all client connections that this node knows, so the message counts as newer than those of clients.
    pub fn newest_order(&self) -> ConnectionOrder {
        let after = WallMs(self.retain.newest_stamp().saturating_add(1));
        ConnectionOrder { incarnation: 0, number: self.client_connections.stamp(self.clock.wall().max(after)).0 }
    }

    /// Disconnects the subscribers without a persistent session, so that they log in and subscribe again.
    pub fn end_live_subscribers(&self) {
        self.shards.iter().for_each(|shard| shard.send(ShardCommand::Missed));
    }

    /// Returns whether the stores have kept a client waiting for too long, or have failed it, since the last call.
    pub fn commits_are_stalled(&self) -> bool {
        self.late.take()
    }

    /// Calls `read` while no publisher has passed its message to only one of the session and retained message stores.
    pub fn between_messages<T>(&self, read: impl FnOnce() -> T) -> T {
        let _order = self.ordering.lock();
        read()
    }

    /// Publishes a message, and waits until it is stored. Returns whether any client subscribes to its topic.
    pub async fn publish_and_store(
        self: &Arc<Self>,
        permit: Permit,
        tenant: &TenantId,
        message: Arc<Message>,
    ) -> Result<bool, NotStored> {
        let mut routed = Matches::default();
        self.dist.matches(tenant, &message.topic, &mut routed);
        let has_subscribers = !routed.is_empty() || !self.live_subscribers(tenant, &message.topic).is_empty();
        let account = self.tenants.find(tenant);
        let publication = Publication::in_order(&account, &message, self.newest_order());
        let published = self.publish(&permit, publication, &mut Receivers::default(), &mut AtOnce(self));
        let published = published.map_err(|refused| match refused {
            Refused::DiskFull => NotStored::DiskFull,
            Refused::TenantDeleted => NotStored::Queues(InboxError::Unavailable { cause: refused.to_string() }),
        });
        for commit in published?.commits {
            match commit {
                Commit::Queued(queued) => _ = queued.await.map_err(NotStored::Queues)?,
                Commit::Retained(retained) => retained.await.map_err(NotStored::Retained)?,
            }
        }
        Ok(has_subscribers)
    }

    /// Sends a `$SYS` message with QoS 0 to its connected subscribers on this node. It is never stored.
    pub fn announce_here(self: &Arc<Self>, tenant: &TenantId, message: &Arc<Message>) {
        let mut found = Receivers::default();
        self.receivers(tenant, message, None, DeliveryPath::default(), &self.live_read(), &mut found);
        self.deliver_from_outside(message, &mut found.live);
    }

    /// Sends a `$SYS` message with QoS 0 to its connected subscribers on all nodes. Returns false if there are none,
    /// without calling `payload`.
    pub fn announce(self: &Arc<Self>, tenant: &TenantId, message: Message, payload: &dyn Fn() -> Bytes) -> bool {
        let mut found = Receivers::default();
        self.receivers(tenant, &message, None, DeliveryPath::default(), &self.live_read(), &mut found);
        let is_heard = found.count() > 0;
        if is_heard {
            let message = Arc::new(Message { payload: payload(), ..message });
            self.deliver_everywhere(tenant, &message, &mut found.live, &found.nodes, Search::default());
        }
        is_heard
    }
}
