//! Reads the metrics of the stores at each scrape, and fills the histograms of the Raft log. `counters.rs` has the
//! label values of the counters.

use super::readiness::Ready;
use base_kv::{Host, KvObserver};
use hermod_data_path::delivery::node::Node;
use hermod_data_path::records::counters;
use management::model::Alarm;
use management::{Condition, Severity};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use telemetry::{Metrics, Samples, Store, table};

/// Makes each scrape read the metrics of a node's stores, disk, listeners and cluster from now on.
#[allow(clippy::cast_precision_loss, reason = "Prometheus knows only floats")]
pub(crate) fn on_scrape(ready: &Arc<Ready>) {
    // The metrics are part of the node. With strong references here, neither would ever be dropped.
    let (node, weak) = (&ready.node, Arc::downgrade(&ready.node));
    node.metrics.on_private_scrape(move |out| {
        if let Some(node) = weak.upgrade() {
            super::tenants::read(&node, out);
            super::streams::read(&node, out);
        }
    });
    let weak = Arc::downgrade(ready);
    node.metrics.on_scrape(move |out| {
        let Some(ready) = weak.upgrade() else { return };
        let node = &ready.node;
        read_stores(node, out);
        out.add(&table::GROUPS_AT_RISK, &[], super::streams::groups_at_risk(node) as f64);
        node.disk.read(out);
        ready.certificates.read(out);
        for listener in &*ready.listeners {
            out.add(&table::LISTENER_CONNECTIONS, &[&listener.name], listener.count() as f64);
        }
        read_conditions(&ready, out);
        read_ranges(&ready.host, out);
        if let Some(status) = &ready.status {
            status.read(out);
        }
    });
}

/// Adds the metrics that derive from alarms. They name no client, because `/metrics` needs no token.
fn read_conditions(ready: &Ready, out: &mut Samples) {
    let own = ready.alarms();
    let conditions: BTreeSet<Condition> = own.iter().map(Alarm::condition).collect();
    out.add(&table::READY, &[], f64::from(u8::from(Ready::is_ready(&own))));
    out.add(&table::DRAINED, &[], f64::from(u8::from(ready.node.conditions.has(Condition::Drained))));
    for condition in conditions {
        out.add(&table::CONDITION, &[condition.name(), condition.row().severity.name()], 1.0);
    }
    let problems = ready.problems(own).into_iter().map(Alarm::without_names);
    let labels: BTreeSet<_> = problems.map(|alarm| (alarm.condition(), alarm.to_do.join(". "), alarm.what)).collect();
    for (condition, remedy, what) in &labels {
        let value = if condition.row().severity == Severity::Critical { 2.0 } else { 1.0 };
        out.add(&table::PROBLEM, &[what, remedy, condition.name()], value);
    }
}

/// Adds the metrics of the Raft groups and their log.
#[allow(clippy::cast_precision_loss, reason = "Prometheus knows only floats")]
fn read_ranges(host: &Host, out: &mut Samples) {
    let stats = host.stats();
    out.add(&table::DISK_FREE, &[], stats.free_bytes as f64);
    out.add(&table::DISK_WRITABLE, &[], f64::from(u8::from(!stats.disk_full && stats.failure.is_none())));
    out.add(&table::LOG_SYNCS, &[], stats.syncs as f64);
    out.add(&table::LOG_ENTRIES, &[], stats.entries as f64);
    out.add(&table::LOG_BYTES, &[], stats.bytes as f64);
    out.add(&table::ENGINE_MEMORY, &[], stats.memory_bytes as f64);
    for range in stats.ranges {
        let id = range.range.to_string();
        let labels = [range.store, id.as_str()];
        out.add(&table::RANGE_LEADER, &labels, f64::from(u8::from(range.leads)));
        out.add(&table::RANGE_TERM, &labels, range.term as f64);
        out.add(&table::RANGE_LAST_INDEX, &labels, range.last_index as f64);
        out.add(&table::RANGE_COMMITTED_INDEX, &labels, range.committed_index as f64);
        out.add(&table::RANGE_APPLIED_INDEX, &labels, range.applied_index as f64);
        out.add(&table::RANGE_PURGED_INDEX, &labels, range.purged_index as f64);
        out.add(&table::RANGE_VOTERS, &labels, range.voters as f64);
        out.add(&table::RANGE_WAITING, &labels, range.waiting_commands as f64);
        out.add(&table::RANGE_WAITING_BYTES, &labels, range.waiting_bytes as f64);
        out.add(&table::RANGE_READY, &labels, f64::from(u8::from(range.unready.is_none())));
        if let Some(cause) = range.stopped {
            out.add(&table::RANGE_STOPPED, &[range.store, &id, cause], 1.0);
        }
    }
}

/// Adds the metrics of sessions, subscriptions, routes and retained messages.
#[allow(clippy::cast_precision_loss, reason = "Prometheus knows only floats")]
fn read_stores(node: &Node, out: &mut Samples) {
    let inboxes = node.inbox.stats();
    out.add(&table::SESSIONS, &[counters::CONNECTED], inboxes.attached_here as f64);
    // A store has replicas on several nodes. Only the leader of a range reports its values, so that a sum over all
    // nodes is right.
    let of_leader = |leads: bool, value: u64| if leads { value as f64 } else { 0.0 };
    let disconnected = inboxes.inboxes.saturating_sub(inboxes.attached);
    out.add(&table::SESSIONS, &[counters::DISCONNECTED], of_leader(inboxes.leads, disconnected));
    out.add(&table::EXPIRED_SESSIONS, &[], inboxes.expired_sessions as f64);
    out.add(&table::QUEUED_MESSAGES, &[], of_leader(inboxes.leads, inboxes.queued_messages));
    let queues = node.queues.report();
    out.add(&table::QUEUES_FILLING, &[], queues.filling as f64);
    if let Some(seconds) = queues.named.first().and_then(|first| first.full_in_seconds) {
        out.add(&table::QUEUE_FULL_IN, &[], seconds as f64);
    }
    out.add(&table::STORED_MESSAGES, &[], node.inbox.stored_messages() as f64);
    out.add(&table::QUEUED_BYTES, &[], of_leader(inboxes.leads, inboxes.queued_bytes));
    for (cause, count) in [
        (counters::QUEUE_FULL_OLDEST, inboxes.dropped_oldest),
        (counters::QUEUE_FULL_NEWEST, inboxes.dropped_newest),
        (counters::QUEUE_FULL_REJECTED, inboxes.rejected),
        (counters::EXPIRED, inboxes.expired),
        (counters::SESSION_ENDED, inboxes.discarded),
        (counters::STREAM_RETENTION, inboxes.removed_unread),
        (counters::STREAM_SKIPPED, inboxes.skipped_unread),
        (counters::STREAM_REFUSED, inboxes.missed_streams),
        (counters::WILL_OUTDATED, inboxes.outdated_wills),
        (counters::RETAINED_OUTDATED, node.retain.outdated()),
    ] {
        out.add(&table::DROPPED, &[cause], count as f64);
    }
    let mut subscriptions = node.live_subscription_count();
    if inboxes.leads {
        subscriptions += inboxes.subscriptions;
    }
    out.add(&table::SUBSCRIPTIONS, &[], subscriptions.all as f64);
    out.add(&table::SHARED_SUBSCRIPTIONS, &[], subscriptions.shared as f64);
    out.add(&table::ROUTES, &[], of_leader(node.dist.leads(), node.dist.route_count() as u64));
    out.add(&table::RETAINED_MESSAGES, &[], of_leader(node.retain.leads(), node.retain.topic_count() as u64));
    out.add(&table::RETAINED_BYTES, &[], of_leader(node.retain.leads(), node.retain.payload_bytes()));
}

/// Fills the histograms with the durations of fsyncs and commits of the Raft log.
pub(crate) struct CommitTimes(pub(crate) Arc<Metrics>);

impl KvObserver for CommitTimes {
    fn synced(&self, took: Duration, _: u64, _: u64) {
        self.0.node().log_fsync.observe(took);
    }

    fn committed(&self, store: &'static str, took: Duration, _: u64) {
        let store = match store {
            "dist" => Store::Dist,
            "inbox" => Store::Inbox,
            _ => Store::Retain,
        };
        self.0.node().commit[store].observe(took);
    }
}
