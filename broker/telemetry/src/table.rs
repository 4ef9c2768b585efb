//! Table of all metrics, with name, type, unit, labels and meaning.

use crate::counter::{Causes, Counter, Family, Level, MetricSource};
use crate::histogram::{Histogram, Histograms};
use crate::label::{Layer, PacketKind, ProtocolVersion, Store};
use crate::samples::Samples;
use base_types::QoS;
use std::fmt::Write;

/// Description of one metric.
#[derive(Debug)]
pub struct Metric {
    /// Name of the metric. It contains the unit if this is bytes or seconds, and ends in `_total` for counters.
    pub name: &'static str,
    /// Type of the metric in Prometheus.
    pub kind: Kind,
    /// Unit of the value.
    pub unit: &'static str,
    /// Names of the labels.
    pub labels: &'static [&'static str],
    /// Meaning of the metric, for operators.
    pub help: &'static str,
}

/// Metric types of Prometheus.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Value that only grows, starting at 0 when the process starts.
    Counter,
    /// Value that goes up and down.
    Gauge,
    /// Number of observations in buckets of different size.
    Histogram,
}

impl Kind {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        }
    }
}

macro_rules! metrics {
    (
        $(#[$shard_meta:meta])* struct $shard:ident {
            $($s_field:ident: $s_type:ty = $s_id:ident, $s_kind:ident, $s_name:literal, $s_unit:literal, $s_help:literal;)*
        }
        $(#[$node_meta:meta])* struct $node:ident {
            $($n_field:ident: $n_type:ty = $n_id:ident, $n_kind:ident, $n_name:literal, $n_unit:literal, $n_help:literal;)*
        }
        scraped {
            $($g_id:ident [$($g_label:literal),*], $g_kind:ident, $g_name:literal, $g_unit:literal, $g_help:literal;)*
        }
    ) => {
        $(
            #[doc = $s_help]
            pub static $s_id: Metric = Metric {
                name: $s_name, kind: Kind::$s_kind, unit: $s_unit, labels: <$s_type as MetricSource>::LABELS, help: $s_help,
            };
        )*
        $(
            #[doc = $n_help]
            pub static $n_id: Metric = Metric {
                name: $n_name, kind: Kind::$n_kind, unit: $n_unit, labels: <$n_type as MetricSource>::LABELS, help: $n_help,
            };
        )*
        $(
            #[doc = $g_help]
            pub static $g_id: Metric = Metric {
                name: $g_name, kind: Kind::$g_kind, unit: $g_unit, labels: &[$($g_label),*], help: $g_help,
            };
        )*

        /// All metrics, in the order in which `/metrics` and `docs/metrics.md` list them.
        pub static TABLE: &[&Metric] = &[$(&$s_id,)* $(&$n_id,)* $(&$g_id,)*];

        $(#[$shard_meta])*
        #[derive(Debug, Default)]
        #[repr(align(128))]
        pub struct $shard { $(#[doc = $s_help] pub $s_field: $s_type,)* }

        impl $shard {
            pub(crate) fn read(&self, out: &mut Samples) {
                $(self.$s_field.read(&$s_id, out);)*
            }
        }

        $(#[$node_meta])*
        #[derive(Debug, Default)]
        pub struct $node { $(#[doc = $n_help] pub $n_field: $n_type,)* }

        impl $node {
            pub(crate) fn read(&self, out: &mut Samples) {
                $(self.$n_field.read(&$n_id, out);)*
            }
        }
    };
}

metrics! {
    /// Counters of one shard (a thread that serves connections), on cache lines that it shares with no other data; see
    /// [`ShardMetrics`](crate::ShardMetrics).
    struct ShardCounters {
        connections: Family<Layer, Level> = CONNECTIONS, Gauge, "hermod_connections", "connections",
            "Open client connections, including those that have not sent CONNECT yet.";
        connections_total: Family<Layer, Counter> = CONNECTIONS_TOTAL, Counter, "hermod_connections_total", "connections",
            "Client connections opened since the process started.";
        clients: Family<ProtocolVersion, Level> = CLIENTS, Gauge, "hermod_clients", "clients",
            "Connected clients that have received a successful CONNACK.";
        connects: Family<ProtocolVersion, Counter> = CONNECTS, Counter, "hermod_connects_total", "clients",
            "CONNECT packets accepted with a successful CONNACK.";
        packets_received: Family<PacketKind, Counter> = PACKETS_RECEIVED, Counter, "hermod_packets_received_total", "packets",
            "MQTT packets received from clients.";
        packets_sent: Family<PacketKind, Counter> = PACKETS_SENT, Counter, "hermod_packets_sent_total", "packets",
            "MQTT packets sent to clients.";
        bytes_received: Counter = BYTES_RECEIVED, Counter, "hermod_received_bytes_total", "bytes",
            "MQTT bytes received from clients, excluding TLS and WebSocket overhead.";
        bytes_sent: Counter = BYTES_SENT, Counter, "hermod_sent_bytes_total", "bytes",
            "MQTT bytes sent to clients, excluding TLS and WebSocket overhead.";
        messages_received: Family<QoS, Counter> = MESSAGES_RECEIVED, Counter, "hermod_messages_received_total", "messages",
            "PUBLISH packets received from clients, including duplicates.";
        messages_sent: Family<QoS, Counter> = MESSAGES_SENT, Counter, "hermod_messages_sent_total", "messages",
            "PUBLISH packets sent to clients, including redeliveries.";
        payload_received: Family<QoS, Counter> = PAYLOAD_RECEIVED, Counter, "hermod_messages_received_bytes_total", "bytes",
            "Payload bytes of the messages received from clients.";
        payload_sent: Family<QoS, Counter> = PAYLOAD_SENT, Counter, "hermod_messages_sent_bytes_total", "bytes",
            "Payload bytes of the messages sent to clients.";
        unrouted: Counter = UNROUTED, Counter, "hermod_messages_unrouted_total", "messages",
            "Messages received from clients that matched no subscription.";
        handed_over: Counter = HANDED_OVER, Counter, "hermod_shard_handovers_total", "deliveries",
            "Deliveries passed between shards (the threads that serve clients) on this node.";
        reads: Counter = READS, Counter, "hermod_socket_reads_total", "calls",
            "Read calls on client sockets that returned data.";
        writes: Counter = WRITES, Counter, "hermod_socket_writes_total", "calls",
            "Write calls on client sockets.";
    }

    /// Counters for the whole node. Any thread may count.
    struct NodeMetrics {
        handshakes_failed: Causes = HANDSHAKES_FAILED, Counter, "hermod_handshakes_failed_total", "connections",
            "Client connections that ended before the first MQTT byte, by cause: too_many_connections, proxy_header, \
            tls_handshake, too_many_handshakes, ws_upgrade, timeout, io.";
        refused: Causes = REFUSED, Counter, "hermod_connects_refused_total", "connections",
            "Client connections that ended before a successful CONNACK, by cause.";
        disconnects: Causes = DISCONNECTS, Counter, "hermod_disconnects_total", "clients",
            "Client connections that ended after a successful CONNACK, by cause.";
        denied: Causes = DENIED, Counter, "hermod_denied_total", "requests",
            "Requests denied by the ACL, by kind: publish, subscribe, retain. The kind `stream` counts stream \
            subscriptions rejected for any reason, and `stream_refused` messages that a stream can't store.";
        dropped: Causes = DROPPED, Counter, "hermod_messages_dropped_total", "messages",
            "Messages that were not delivered to a subscriber, by cause.";
        log_fsync: Histogram = LOG_FSYNC, Histogram, "hermod_log_fsync_seconds", "seconds",
            "Time to write one batch of entries to this node's Raft log, including the fsync.";
        commit: Histograms<Store> = COMMIT, Histogram, "hermod_commit_seconds", "seconds",
            "Time from queueing a command for a replicated store until it is committed and applied.";
    }

    scraped {
        SESSIONS ["state"], Gauge, "hermod_sessions", "sessions",
            "Sessions that are persistent or have a will. `connected` counts those on this node; `disconnected` is \
            cluster-wide and reported by the session store leader.";
        EXPIRED_SESSIONS [], Counter, "hermod_sessions_expired_total", "sessions",
            "Expired persistent sessions, counted by their range's leader.";
        SUBSCRIPTIONS [], Gauge, "hermod_subscriptions", "subscriptions",
            "Clean session subscriptions on this node. The session store leader adds those of all persistent sessions \
            in the cluster.";
        SHARED_SUBSCRIPTIONS [], Gauge, "hermod_shared_subscriptions", "subscriptions",
            "Shared subscriptions ($share) among those in hermod_subscriptions.";
        ROUTES [], Gauge, "hermod_routes", "routes",
            "Routes from topic filters to nodes and persistent sessions, reported cluster-wide by the route store \
            leader.";
        RETAINED_MESSAGES [], Gauge, "hermod_retained_messages", "messages",
            "Retained messages, reported cluster-wide by the retained message store leader. Expired messages count \
            for up to a minute, until they are removed.";
        RETAINED_BYTES [], Gauge, "hermod_retained_bytes", "bytes",
            "Payload size of the messages in hermod_retained_messages.";
        QUEUED_MESSAGES [], Gauge, "hermod_queued_messages", "messages",
            "Messages queued for persistent sessions, counted once per session and reported cluster-wide by the \
            session store leader.";
        STORED_MESSAGES [], Gauge, "hermod_stored_queued_messages", "messages",
            "Queued messages in this node's replicas. If the session store has several ranges, each node holds only \
            some of the messages.";
        QUEUED_BYTES [], Gauge, "hermod_queued_bytes", "bytes",
            "Size of the messages in hermod_queued_messages, counted once per session.";
        RANGE_LEADER ["store", "range"], Gauge, "hermod_range_leader", "1",
            "1 if this node leads the range with a quorum, otherwise 0.";
        RANGE_TERM ["store", "range"], Gauge, "hermod_range_term", "1",
            "The range's current Raft term.";
        RANGE_LAST_INDEX ["store", "range"], Gauge, "hermod_range_last_index", "entries",
            "Index of the last Raft log entry in this node's replica.";
        RANGE_COMMITTED_INDEX ["store", "range"], Gauge, "hermod_range_committed_index", "entries",
            "Index of the last Raft log entry that this node's replica knows to be committed.";
        RANGE_APPLIED_INDEX ["store", "range"], Gauge, "hermod_range_applied_index", "entries",
            "Index of the last Raft log entry that this node's replica has applied.";
        RANGE_PURGED_INDEX ["store", "range"], Gauge, "hermod_range_purged_index", "entries",
            "Index of the last Raft log entry that this node's replica has purged.";
        STORE_RANGES ["store", "state"], Gauge, "hermod_store_ranges", "ranges",
            "The store's ranges across the cluster, as seen by this node: `serving` if a leader has quorum and \
            accepts writes, otherwise `unavailable`. An unavailable range affects only its own clients.";
        RANGE_VOTERS ["store", "range"], Gauge, "hermod_range_voters", "replicas",
            "Voters in the range's Raft group.";
        RANGE_WAITING ["store", "range"], Gauge, "hermod_range_waiting_commands", "commands",
            "Commands on this node waiting to be proposed to the range's Raft group.";
        RANGE_WAITING_BYTES ["store", "range"], Gauge, "hermod_range_waiting_bytes", "bytes",
            "Size of the commands in hermod_range_waiting_commands.";
        RANGE_READY ["store", "range"], Gauge, "hermod_range_ready", "1",
            "1 if the range accepts writes through this node, otherwise 0.";
        RANGE_STOPPED ["store", "range", "cause"], Gauge, "hermod_range_stopped", "1",
            "1 if this node's replica has stopped (see `hermod status`). The cause is `older_copy` if another node is \
            running on an older copy of its data and lacks entries that this replica has, otherwise `error`.";
        RECOVERIES ["store"], Gauge, "hermod_range_recoveries", "ranges",
            "Ranges that lost quorum and were recovered from this node's replica (see `hermod recover --report`).";
        LAST_RECOVERY ["store"], Gauge, "hermod_range_last_recovery_timestamp_seconds", "seconds",
            "Unix time of the latest recovery among those in hermod_range_recoveries, or 0 if there is none.";
        REGION_LAG ["region"], Gauge, "hermod_region_lag_seconds", "seconds",
            "Replication lag of a standby region, which has every acknowledged write older than this. +Inf if the \
            region has not caught up yet or none of its nodes respond.";
        LOG_SYNCS [], Counter, "hermod_log_syncs_total", "batches",
            "Batches of entries that this node wrote durably to its Raft log, usually with one fsync each.";
        LOG_ENTRIES [], Counter, "hermod_log_entries_total", "entries",
            "Entries that this node wrote durably to its Raft log.";
        LOG_BYTES [], Counter, "hermod_log_written_bytes_total", "bytes",
            "Bytes that this node wrote durably to its Raft log.";
        ENGINE_MEMORY [], Gauge, "hermod_engine_memory_bytes", "bytes",
            "Approximate memory used by the storage engine (RocksDB).";
        DISK_FREE [], Gauge, "hermod_disk_free_bytes", "bytes",
            "Free space on the disk that holds the data directory.";
        DISK_TOTAL [], Gauge, "hermod_disk_total_bytes", "bytes",
            "Size of the disk that holds the data directory.";
        DISK_ALARM [], Gauge, "hermod_disk_alarm", "1",
            "Disk usage alarm: 0 below diskAlarmPercent, 1 at or above it, and 2 at or above diskRefusePercent, where \
            the node stops storing new messages.";
        DISK_WRITABLE [], Gauge, "hermod_disk_writable", "1",
            "1 if this node can write to its Raft log; 0 after a failed write or while the disk is full.";
        PROBLEM ["what", "remedy", "condition"], Gauge, "hermod_problem", "1",
            "Problems of the cluster and of this node, with their remedies: 2 if clients are affected now, otherwise 1.";
        CONDITION ["condition", "severity"], Gauge, "hermod_condition", "1",
            "1 for each current condition of this node. The severity `planned` marks a drained or standby node.";
        DRAINED [], Gauge, "hermod_drained", "1",
            "1 while this node is drained (`hermod drain`) and refuses clients, otherwise 0.";
        QUEUES_FILLING [], Gauge, "hermod_queues_filling", "sessions",
            "Growing session queues that are 80% full, or half full and due to fill up within 10 minutes. Covers the \
            ranges that this node leads.";
        QUEUE_FULL_IN [], Gauge, "hermod_queue_full_in_seconds", "seconds",
            "Time until the first queue in hermod_queues_filling is full. Absent if there is no such queue.";
        BRIDGE_UP ["tenant", "bridge"], Gauge, "hermod_bridge_up", "1",
            "1 while a bridge passes messages. The node that runs a bridge reports its metrics, which require \
            the `view` role.";
        BRIDGE_WAITING ["tenant", "bridge"], Gauge, "hermod_bridge_waiting_messages", "messages",
            "Messages in a bridge's queue.";
        BRIDGE_LAG ["tenant", "bridge"], Gauge, "hermod_bridge_lag_seconds", "seconds",
            "Age of the oldest message in a bridge's queue.";
        GROUPS_AT_RISK [], Gauge, "hermod_stream_groups_at_risk", "groups",
            "Consumer groups whose oldest unread message has reached 80% of the stream's retention limit.";
        STREAM_MESSAGES ["tenant", "stream"], Gauge, "hermod_stream_messages", "messages",
            "Messages in a stream. Per-stream metrics are reported by one node and require the `view` role.";
        STREAM_BYTES ["tenant", "stream"], Gauge, "hermod_stream_bytes", "bytes",
            "Size of a stream's messages, as counted toward its size limit.";
        GROUP_WORKERS ["tenant", "stream", "group", "filter"], Gauge, "hermod_stream_group_workers", "clients",
            "Workers in a consumer group.";
        GROUP_WAITING ["tenant", "stream", "group", "filter"], Gauge, "hermod_stream_group_waiting_messages", "messages",
            "Messages that a consumer group has not acknowledged yet.";
        GROUP_LAG ["tenant", "stream", "group", "filter"], Gauge, "hermod_stream_group_lag_seconds", "seconds",
            "Age of a consumer group's oldest unread message.";
        GROUP_RETENTION ["tenant", "stream", "group", "filter"], Gauge, "hermod_stream_group_retention_used_ratio", "1",
            "How close a consumer group's oldest unread message is to the stream's age or size limit. At 1, it is \
            deleted.";
        GROUP_LOST ["tenant", "stream", "group", "filter"], Gauge, "hermod_stream_group_lost_messages", "messages",
            "Messages that a consumer group has missed through retention or skipping, since it was created.";
        TENANT_CLIENTS ["tenant"], Gauge, "hermod_tenant_clients", "clients",
            "A tenant's clients on this node. Tenant metrics require the `view` role and cover up to 100 tenants, \
            starting with those that have their own settings.";
        TENANT_RECEIVED ["tenant"], Counter, "hermod_tenant_messages_received_total", "messages",
            "Messages received from a tenant's clients.";
        TENANT_SENT ["tenant"], Counter, "hermod_tenant_messages_sent_total", "messages",
            "Messages sent to a tenant's clients.";
        TENANT_RECEIVED_BYTES ["tenant"], Counter, "hermod_tenant_payload_received_bytes_total", "bytes",
            "Payload bytes received from a tenant's clients.";
        TENANT_SENT_BYTES ["tenant"], Counter, "hermod_tenant_payload_sent_bytes_total", "bytes",
            "Payload bytes sent to a tenant's clients.";
        TENANT_DROPPED ["tenant"], Counter, "hermod_tenant_messages_dropped_total", "messages",
            "Messages dropped for a tenant's connected clients.";
        TENANT_STORED_BYTES ["tenant"], Gauge, "hermod_tenant_stored_bytes", "bytes",
            "Size of a tenant's queues, streams and retained messages in the ranges that this node leads.";
        TENANT_SHARD_SECONDS ["tenant"], Counter, "hermod_tenant_shard_seconds_total", "seconds",
            "Time this node spent reading and writing for a tenant, measured only while several tenants have clients.";
        TENANT_QUOTA_USED ["tenant", "quota"], Gauge, "hermod_tenant_quota_used_ratio", "1",
            "Fraction of a configured quota that a tenant is using across the cluster.";
        TENANT_REFUSALS ["tenant", "quota"], Counter, "hermod_tenant_refusals_total", "refusals",
            "Clients, subscriptions and messages rejected by a quota, and reads throttled by one. The quota \
            `diskAlarmPercent` is the tenant's share of a nearly full disk.";
        LISTENER_CONNECTIONS ["listener"], Gauge, "hermod_listener_connections", "connections",
            "Open client connections per listener.";
        CERTIFICATE_ALARM ["port"], Gauge, "hermod_certificate_alarm", "1",
            "Certificate status per port: 0 if valid, 1 if it expires within 14 days (or a quarter of its lifetime), \
            2 if expired.";
        CLUSTER_NODES ["state"], Gauge, "hermod_cluster_nodes", "nodes",
            "Cluster nodes by state, as this node sees them, including itself.";
        CLUSTER_REFUSED ["transport", "cause"], Counter, "hermod_cluster_refused_total", "1",
            "Gossip packets (udp) and connections from other nodes (tcp) that this node refused on the cluster port, \
            by cause.";
        CLUSTER_PACKETS ["direction"], Counter, "hermod_cluster_packets_total", "packets",
            "Gossip packets that this node sent (out), or received and accepted (in).";
        RPC_BYTES ["lane", "direction"], Counter, "hermod_rpc_bytes_total", "bytes",
            "Bytes that this node sent to other nodes (out) or received from them (in) over TCP, \
            by kind of traffic (lane).";
        RPC_FRAMES ["lane", "direction"], Counter, "hermod_rpc_frames_total", "frames",
            "Frames that this node sent to other nodes (out) or received from them (in) over TCP, \
            including pings, by kind of traffic (lane).";
        RPC_DROPPED ["lane", "cause"], Counter, "hermod_rpc_dropped_total", "messages",
            "Undelivered messages to other nodes, by cause: busy (the queue was full), unsent (the connection closed \
            before sending), lost (it closed after sending, so some may have arrived).";
        SHARDS [], Gauge, "hermod_shards", "threads",
            "Threads that serve client connections.";
        READY [], Gauge, "hermod_ready", "1",
            "1 if the node can serve clients, otherwise 0. /ready explains why not.";
        LOG_LINES_DROPPED [], Counter, "hermod_log_lines_dropped_total", "lines",
            "Log lines that were dropped because standard error did not accept them in time.";
        BUILD_INFO ["version", "commit"], Gauge, "hermod_build_info", "1",
            "Always 1. The labels give the running binary's version and commit.";
        UPTIME [], Gauge, "hermod_uptime_seconds", "seconds",
            "Time in seconds since the process started.";
        PROCESS_START [], Gauge, "process_start_time_seconds", "seconds",
            "Start time of the process, in seconds since 1970-01-01 00:00 UTC.";
        PROCESS_CPU [], Counter, "process_cpu_seconds_total", "seconds",
            "User and system CPU time of the process, in seconds.";
        PROCESS_RSS [], Gauge, "process_resident_memory_bytes", "bytes",
            "Resident memory of the process, in bytes.";
        PROCESS_VIRTUAL [], Gauge, "process_virtual_memory_bytes", "bytes",
            "Virtual memory of the process, in bytes.";
        PROCESS_FDS [], Gauge, "process_open_fds", "files",
            "File descriptors that the process has open.";
        PROCESS_MAX_FDS [], Gauge, "process_max_fds", "files",
            "Maximum number of file descriptors that the process may open.";
        PROCESS_THREADS [], Gauge, "process_threads", "threads",
            "Threads of the process, including those that serve no clients.";
    }
}

/// Returns the text of `docs/metrics.md`.
pub fn markdown() -> String {
    let mut text = String::from(
        "# Metrics\n\n\
         `GET /metrics` on the HTTP port returns all metrics in Prometheus text format 0.0.4. Counters start at 0 when the process starts. This page is generated from\n\
         `broker/telemetry/src/table.rs` by `UPDATE_DOCS=1 cargo test -p telemetry`.\n\n\
         Metrics reported by a store's leader are 0 on the other nodes, so summing across nodes gives the cluster total.\n\n\
         | name | type | unit | labels | meaning |\n| --- | --- | --- | --- | --- |\n",
    );
    for Metric { name, kind, unit, labels, help } in TABLE {
        let labels = labels.join(", ");
        let _ = writeln!(text, "| `{name}` | {} | {unit} | {labels} | {help} |", kind.name());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_page_in_docs_is_the_table() {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/metrics.md");
        if std::env::var_os("UPDATE_DOCS").is_some() {
            std::fs::write(file, markdown()).unwrap();
        }
        let page = std::fs::read_to_string(file).unwrap_or_default();
        assert!(
            page == markdown(),
            "docs/metrics.md differs from the table of metrics; run the test with UPDATE_DOCS=1 to write it again"
        );
    }

    #[test]
    fn names_are_unique_and_formed_as_prometheus_advises() {
        let names: BTreeSet<_> = TABLE.iter().map(|metric| metric.name).collect();
        assert_eq!(names.len(), TABLE.len());
        for metric in TABLE {
            assert!(metric.name.starts_with("hermod_") || metric.name.starts_with("process_"), "{}", metric.name);
            assert!(metric.name.bytes().all(|byte| byte == b'_' || byte.is_ascii_lowercase()), "{}", metric.name);
            assert_eq!(metric.name.ends_with("_total"), metric.kind == Kind::Counter, "{}", metric.name);
            let stem = metric.name.trim_end_matches("_total");
            for unit in ["bytes", "seconds"] {
                assert_eq!(stem.ends_with(unit), metric.unit == unit, "{}", metric.name);
            }
            assert!(!metric.help.contains(['\n', '|']) && metric.help.ends_with('.'), "{}", metric.name);
        }
    }
    /// Splits a text into words that can be names of metrics.
    fn words(text: &str) -> impl Iterator<Item = &str> {
        text.split(|c: char| c != '_' && !c.is_ascii_lowercase())
    }

    #[test]
    fn alerts_and_the_grafana_dashboard_ask_for_metrics_that_exist() {
        let names: BTreeSet<_> = TABLE.iter().map(|metric| metric.name).collect();
        for file in ["alerts.yml", "grafana.json"] {
            let path = format!("{}/../../conf/monitoring/{file}", env!("CARGO_MANIFEST_DIR"));
            let text = std::fs::read_to_string(path).unwrap();
            let asked: BTreeSet<_> =
                words(&text).filter(|word| word.starts_with("hermod_") || word.starts_with("process_")).collect();
            assert!(asked.len() > 8, "{file}: {asked:?}");
            for name in asked {
                assert!(
                    names.contains(name.trim_end_matches("_bucket")),
                    "{file} uses the metric {name}, which does not exist"
                );
            }
        }
    }
}
