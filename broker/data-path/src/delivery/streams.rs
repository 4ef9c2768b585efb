//! Streams as receivers of messages: chooses the partitions, and knows the workers on this node.

use crate::delivery::node::Node;
use crate::records::counters;
use crate::records::events::EventClient;
use arc_swap::ArcSwap;
use base_types::{ClientId, ClientKey, Message, QoS, TenantId};
use dist_worker::api::{Matches, StreamMatch};
use inbox_api::InboxReceiver;
use inbox_store::Catalog;
use management::model::EventKind;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use stream_api::{Today, WorkerId, stored_size};
use tokio::time::timeout;
use tracing::{debug, warn};

/// Maximum number of counters in [`KnownStreams::connections`].
const COUNTERS: u64 = 4096;
/// Time between two reports that streams refuse messages.
const REPORT_EVERY: Duration = Duration::from_secs(10);
/// Time for which messages wait after a recovery until the emptied ranges have the streams again.
const COMPLETES_WITHIN: Duration = Duration::from_secs(3);

/// Smallest change of the date, in milliseconds, that streams follow. The nodes' clocks differ by less.
const DATE_STEP: u64 = 1000;

/// Reason why a stream can't store a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StreamRefusal {
    #[error("a stream for this topic is being restored; `hermod status` shows what to do")]
    Restoring,
    #[error("the message is larger than a stream for its topic; raise its `--max-size` or the tenant's quota")]
    TooLarge,
}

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
    /// Time of the last report that a stream has refused a message.
    reported_at: Mutex<Option<Instant>>,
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

impl Node {
    /// Returns the present moment, with the dates that the streams use, unless the date was corrected since.
    pub fn today(&self) -> Today {
        let (time, catalog) = (self.clock.wall(), self.streams.catalog.load());
        let measured = self.calendar.wall().0.wrapping_sub(time.0).cast_signed();
        let mut used = catalog.streams.values().flat_map(|view| &view.details.dates_ahead).chain([&0]);
        Today { time, ahead: used.find(|ahead| ahead.abs_diff(measured) < DATE_STEP).copied().unwrap_or(measured) }
    }

    /// Adds the partition of each stream that gets a message. No limit of the fan-out and no access rule applies.
    pub(super) fn add_partitions(&self, streams: &[Arc<StreamMatch>], message: &Message, to: &mut Vec<InboxReceiver>) {
        for stream in streams {
            // The gate has refused such a message, if it could.
            let Some((client, incarnation)) = stream.partition_for(message).filter(|_| stream.takes(message)) else {
                self.metrics.node().dropped.inc(counters::STREAM_REFUSED);
                continue;
            };
            let (qos, subscription_identifiers) = (QoS::AtLeastOnce, Vec::new());
            to.push(InboxReceiver {
                client,
                incarnation,
                qos,
                retain: false,
                subscription_identifiers,
                groups: Default::default(),
            });
        }
    }

    /// Returns a matching stream if a message is larger than the part of the storage quota that streams may use.
    #[inline]
    pub(super) fn stream_over_quota(
        &self,
        tenant: &TenantId,
        quota: u64,
        message: &Message,
    ) -> Option<Arc<StreamMatch>> {
        if stored_size(message) <= quota - quota / 10 {
            return None;
        }
        let mut found = Matches::default();
        self.dist.matches(tenant, &message.topic, &mut found);
        found.streams.pop()
    }

    /// Counts and reports that a stream refuses a message, and returns the reason.
    #[cold]
    pub(super) fn refuse_for_stream(
        &self,
        tenant: &TenantId,
        message: &Message,
        stream: &StreamMatch,
    ) -> StreamRefusal {
        let refusal = if stream.is_restoring() { StreamRefusal::Restoring } else { StreamRefusal::TooLarge };
        self.metrics.node().denied.inc(counters::STREAM_REFUSED);
        let (now, mut reported_at) = (self.clock.now(), self.streams.reported_at.lock());
        if reported_at.is_none_or(|at| now >= at + REPORT_EVERY) {
            *reported_at = Some(now);
            let (client, topic, stream) = (message.publisher.as_ref(), message.topic.as_str(), stream.name());
            let text = format!("refused a message on {topic:?} for the stream {stream}: {refusal}");
            warn!(tenant = tenant.as_str(), client = client.map(ClientId::as_str), stream, "{text}");
            let generation = self.tenants.generation(tenant);
            let who = EventClient { tenant: Some(tenant), generation, client, topic, ..EventClient::default() };
            self.events.record_client(self.calendar.wall(), EventKind::Denied, who, counters::STREAM_REFUSED, 1, text);
        }
        refusal
    }

    /// Gives the streams back to the ranges that a recovery has emptied, which refuse messages for them until then.
    /// `range` is the number of the recovered range, if there is only one.
    pub(super) async fn complete_streams(&self, range: Option<u64>) {
        let (streams, recovered) = (self.inbox.streams(), self.recovered_groups());
        let complete = async {
            if range.is_some() && !streams.definitions(range).await?.is_empty() {
                return Ok(());
            }
            // Revisions begin anew once a deletion is forgotten, so a lagging replica's definition can seem the latest.
            let catalog = streams.catalog(None, true).await;
            let is_due = !catalog.unfinished.is_empty() && self.recoveries_stand(&recovered).await;
            if is_due { streams.complete(&catalog).await } else { Ok(()) }
        };
        if self.inbox.is_spread() && !self.dist.stream_routes().is_empty() {
            let completed = timeout(COMPLETES_WITHIN, complete).await;
            debug!(?completed, "checked that the recovered ranges have all streams");
        }
    }

    /// Returns the cause for which streams don't get a message with QoS 0 now, if there is one. Such a message can't be
    /// refused, and must reach connected subscribers even while no majority stores anything.
    pub(super) fn streams_lack_room(&self, tenant: &TenantId) -> Option<&'static str> {
        if self.tenants.find(tenant).queue_shortage().is_some() {
            return Some(counters::TENANT_QUOTA);
        }
        (self.open.is_half_full() && self.confirmation.is_overdue(self.clock.now())).then_some(counters::UNAVAILABLE)
    }
}
