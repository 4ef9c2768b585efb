//! Streams as receivers of messages: chooses the partitions, and knows the workers on this node.

use crate::delivery::node::Node;
use crate::records::counters;
use arc_swap::ArcSwap;
use base_types::{ClientKey, Message, QoS, TenantId};
use dist_worker::api::StreamMatch;
use inbox_api::InboxReceiver;
use inbox_store::Catalog;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use stream_api::WorkerId;

/// Maximum number of counters in [`KnownStreams::connections`].
const COUNTERS: u64 = 4096;

/// Knowledge of a node about streams.
#[derive(Debug, Default)]
pub struct KnownStreams {
    /// Streams of the cluster as they were about a second ago, for metrics and alarms.
    pub catalog: ArcSwap<Catalog>,
    /// Numbers of the workers on this node.
    workers: Mutex<BTreeSet<u64>>,
    next_worker: AtomicU64,
    /// Number of the connections that have read streams, by a hash of their client.
    connections: Mutex<BTreeMap<u64, u64>>,
}

impl KnownStreams {
    pub fn has_worker(&self, number: u64) -> bool {
        self.workers.lock().contains(&number)
    }

    /// Returns a number that grows with each connection of a client to this node. Other clients rarely change it.
    pub(crate) fn count_connection(&self, client: &ClientKey) -> u64 {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(client);
        *self.connections.lock().entry(hash % COUNTERS).and_modify(|count| *count += 1).or_default()
    }
}

/// Worker on this node. After it is dropped, `services/streams.rs` removes it from its group if it could not leave.
pub(crate) struct LocalWorker {
    pub(crate) id: WorkerId,
    node: Arc<Node>,
}

impl LocalWorker {
    pub(crate) fn new(node: &Arc<Node>) -> Self {
        let number = node.streams.next_worker.fetch_add(1, Ordering::Relaxed);
        node.streams.workers.lock().insert(number);
        Self { id: WorkerId { run: node.run, number }, node: Arc::clone(node) }
    }
}

impl Drop for LocalWorker {
    fn drop(&mut self) {
        self.node.streams.workers.lock().remove(&self.id.number);
    }
}

/// Returns the partition of each stream that gets a message. No limit of the fan-out and no access rule applies.
pub(super) fn partitions(streams: &[Arc<StreamMatch>], message: &Message) -> impl Iterator<Item = InboxReceiver> {
    streams.iter().filter_map(|stream| stream.partition_for(message)).map(|(client, incarnation)| InboxReceiver {
        client,
        incarnation,
        qos: QoS::AtLeastOnce,
        retain: false,
        subscription_identifiers: Vec::new(),
    })
}

impl Node {
    /// Returns the cause for which streams don't get a message with QoS 0 now, if there is one. Such a message can't be
    /// refused, and must reach connected subscribers even while no majority stores anything.
    pub(super) fn streams_lack_room(&self, tenant: &TenantId) -> Option<&'static str> {
        if self.tenants.find(tenant).queue_shortage().is_some() {
            return Some(counters::TENANT_QUOTA);
        }
        (self.open.is_half_full() && self.confirmation.is_overdue(self.clock.now())).then_some(counters::UNAVAILABLE)
    }
}
