//! Collects messages for other shards (threads) and other nodes, and sends them together.

use super::Shard;
use crate::delivery::batch::{BatchTarget, NodeBatch};
use crate::delivery::latest_connections::PublisherConnection;
use crate::delivery::mailbox::ShardCommand;
use crate::delivery::receipt::Receipt;
use crate::delivery::remote::NODE_BATCH_BYTES;
use crate::delivery::routing::Search;
use crate::records::counters;
use base_types::{Message, NodeId, TenantId};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::Instant;

/// Minimum time between two sends of a shard to other nodes. Timers of the runtime can't measure less.
const BATCHES_EVERY: Duration = Duration::from_millis(1);

/// Messages for other shards and other nodes that wait for the next flush (`flush.rs`).
pub(super) struct Outgoing {
    /// Commands for other shards, by the index of the shard.
    pub(super) commands: RefCell<Vec<Vec<ShardCommand>>>,
    /// Batches for other nodes. A sent batch stays in the list, empty, so that its memory is reused.
    batches: RefCell<Vec<(NodeId, NodeBatch)>>,
    /// Time at which the oldest message was added to the batches.
    oldest: Cell<Option<Instant>>,
    /// Earliest time at which batches are sent to other nodes again.
    next_send: Cell<Option<Instant>>,
    /// Whether a task waits for `next_send`, to send the batches then.
    is_delayed: Cell<bool>,
}

impl Outgoing {
    pub(super) fn new(shards: usize) -> Self {
        Self {
            commands: RefCell::new((0..shards).map(|_| Vec::new()).collect()),
            batches: RefCell::default(),
            oldest: Cell::new(None),
            next_send: Cell::new(None),
            is_delayed: Cell::new(false),
        }
    }

    /// Returns whether messages for other shards or nodes can be sent now.
    pub(super) fn is_ready(&self) -> bool {
        self.commands.borrow().iter().any(|commands| !commands.is_empty())
            || (self.has_parcels() && !self.is_delayed.get())
            || self.is_awaited()
    }

    /// Returns whether the acknowledgement of a message waits for the answer to its batch.
    fn is_awaited(&self) -> bool {
        self.batches.borrow().iter().any(|(_, batch)| !batch.receipts.is_empty())
    }

    fn has_parcels(&self) -> bool {
        self.batches.borrow().iter().any(|(_, batch)| !batch.is_empty())
    }
}

impl Shard {
    /// Adds a message to the batches for other nodes, which the next flush (`flush.rs`) sends.
    pub(super) fn pack(
        &self,
        tenant: &TenantId,
        generation: u32,
        message: &Message,
        source: PublisherConnection,
        nodes: &mut Vec<(NodeId, BatchTarget)>,
        receipt: Option<&Receipt>,
    ) {
        for (node, target) in nodes.drain(..) {
            if self.outgoing.oldest.get().is_none() {
                self.outgoing.oldest.set(Some(Instant::now()));
            }
            let mut batches = self.outgoing.batches.borrow_mut();
            let index = batches.iter().position(|(to, _)| *to == node).unwrap_or_else(|| {
                batches.push((node, NodeBatch::default()));
                batches.len() - 1
            });
            let batch = &mut batches[index].1;
            let at = batch.push(tenant, generation, &target, message, Some(source));
            batch.attach(at, &target, receipt);
            if batch.len() >= NODE_BATCH_BYTES {
                drop(batches);
                self.send_batches();
            }
        }
        self.wake_flusher();
    }

    /// Sends messages to other shards at once, and to other nodes at most once in [`BATCHES_EVERY`]. Each batch wakes
    /// a thread here and two on the other node, which costs more than the messages in it. A batch that a
    /// publisher waits for leaves at once.
    pub(super) fn send_outgoing(self: &Rc<Self>) {
        self.send_commands();
        if self.outgoing.is_awaited() {
            return self.send_batches();
        }
        if !self.outgoing.has_parcels() || self.outgoing.is_delayed.get() {
            return;
        }
        let next_send = self.outgoing.next_send.get().filter(|next| Instant::now() < *next);
        let Some(next_send) = next_send else { return self.send_batches() };
        self.outgoing.is_delayed.set(true);
        let shard = Rc::clone(self);
        super::SHARD.spawn_local(async move {
            tokio::time::sleep_until(next_send).await;
            shard.outgoing.is_delayed.set(false);
            shard.send_batches();
        });
    }

    /// Sends all messages for other shards and nodes at once, without waiting for the next flush (`flush.rs`).
    pub(super) fn send_outgoing_now(&self) {
        self.send_commands();
        if self.outgoing.has_parcels() {
            self.send_batches();
        }
    }

    /// Sends all messages for other shards at once.
    pub(super) fn send_commands(&self) {
        for (shard, commands) in self.outgoing.commands.borrow_mut().iter_mut().enumerate() {
            if !commands.is_empty()
                && let Some(handle) = self.node.shards.get(shard)
            {
                handle.send_all(commands);
            }
        }
    }

    pub(super) fn send_batches(&self) {
        let now = Instant::now();
        self.outgoing.next_send.set(Some(now + BATCHES_EVERY));
        // If the process was suspended meanwhile, the publishers may have continued on another node by now.
        let (oldest, timeout) = (self.outgoing.oldest.take(), self.node.confirmation.timeout());
        let is_late = oldest.is_some_and(|oldest| now.saturating_duration_since(oldest) > timeout);
        let mut batches = self.outgoing.batches.borrow_mut();
        for (node, batch) in batches.iter_mut().filter(|(_, batch)| !batch.is_empty()) {
            if is_late {
                self.count_dropped(counters::NODE_AWAY, batch.take(0).1.into());
            } else {
                self.node.other_nodes.send(&self.node, *node, batch, Search::default());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Cluster;
    use base_types::{ConnectionOrder, QoS, TopicName};
    use bytes::Bytes;
    use std::sync::Arc;

    /// Packs a message with a payload of `bytes` for the second node of the cluster.
    fn pack(shard: &Shard, cluster: &Cluster, bytes: usize) {
        let source = PublisherConnection { connection: ConnectionOrder::default(), is_recent: false };
        let message = Message {
            topic: TopicName::new("t").unwrap(),
            payload: vec![0; bytes].into(),
            qos: QoS::AtLeastOnce,
            retain: false,
            properties: Bytes::new(),
            expires_at: None,
            publisher: None,
        };
        let mut to = vec![(cluster.members[1].node.run.node, BatchTarget::Subscribers)];
        shard.pack(&TenantId::default(), 0, &message, source, &mut to, None);
    }

    #[tokio::test]
    async fn a_message_after_a_full_batch_does_not_count_as_late() {
        let cluster = Cluster::start(2).await;
        let shard = Shard::new(0, Arc::clone(&cluster.members[0].node));
        // This message fills a batch, which is sent at once.
        pack(&shard, &cluster, NODE_BATCH_BYTES);
        assert!(!shard.outgoing.has_parcels());
        let then = Instant::now();
        pack(&shard, &cluster, 1);
        assert!(shard.outgoing.oldest.get() >= Some(then));
    }

    #[tokio::test]
    async fn a_late_batch_is_dropped_even_if_it_becomes_full() {
        let cluster = Cluster::start(2).await;
        let node = &cluster.members[0].node;
        let shard = Shard::new(0, Arc::clone(node));
        pack(&shard, &cluster, 1);
        shard.outgoing.oldest.set(Some(Instant::now() - 2 * node.confirmation.timeout()));
        pack(&shard, &cluster, NODE_BATCH_BYTES);
        assert_eq!(node.metrics.node().dropped.get(counters::NODE_AWAY), 2);
    }
}
