//! Translates the configuration keys and Java system properties of BifroMQ, another MQTT broker, into Hermod's keys, or
//! explains why they have no effect.

use std::borrow::Cow;

/// Keys of BifroMQ that have another path in Hermod: (path in BifroMQ, path in Hermod). They are translated in this
/// order. If one path is a prefix of another, the longer one must come first.
const RENAMED: &[(&str, &str)] = &[
    ("mqttServerConfig", "mqttServiceConfig.server"),
    ("distServiceConfig.worker", "stateStoreConfig.distWorkerConfig"),
    ("inboxServiceConfig.store", "stateStoreConfig.inboxStoreConfig"),
    ("retainServiceConfig.store", "stateStoreConfig.retainStoreConfig"),
    (
        "stateStoreConfig.distWorkerConfig.balanceConfig.votersPerRange",
        "stateStoreConfig.distWorkerConfig.votersPerRange",
    ),
    (
        "stateStoreConfig.inboxStoreConfig.balanceConfig.votersPerRange",
        "stateStoreConfig.inboxStoreConfig.votersPerRange",
    ),
    (
        "stateStoreConfig.retainStoreConfig.balanceConfig.votersPerRange",
        "stateStoreConfig.retainStoreConfig.votersPerRange",
    ),
    ("mqttServiceConfig.server.workerELGThreads", "mqttServiceConfig.server.workerThreads"),
    ("mqttServiceConfig.server.maxMsgByteSize", "tenantSettings.MaxUserPayloadBytes"),
    ("tenantSettings.MaxSessionsPerTenant", "tenantSettings.TotalPersistentSessions"),
];

const PLUGIN: &str = "BifroMQ's Java plug-ins can't be loaded; use `auth` and `tenantSettings` instead";
const THREADS: &str = "there are no separate thread pools; see mqttServiceConfig.server.workerThreads";
const CALLS: &str = "the services of a node call each other directly, not over the network";
const ONE_PORT: &str = "nodes communicate with each other only over clusterConfig.port";
const IDENTITY: &str = "a node generates its identity at its first start and keeps it in dataDir";
const PACE: &str = "balancers run when something changes, not on a schedule; see their options";
const SPLITTING: &str =
    "a store is not split when it grows; `RangeSplitBalancer` spreads the sessions from the fourth node on";
const STORAGE: &str = "all stores share one Raft log and one storage engine; see stateStoreConfig.durability";
const MATCHING: &str = "topics are matched with subscriptions in memory, without a cache";
const RESENDING: &str = "messages are sent again only when the client connects again [MQTT-4.4.0-1]";
const DELIVERY: &str = "messages are delivered in batches, without separate queues";

/// Keys of BifroMQ that have no effect in Hermod: (path, reason). A `*` in a path stands for one level, and each entry
/// also covers all keys below its path.
const IGNORED: &[(&str, &str)] = &[
    ("authProviderFQN", PLUGIN),
    ("resourceThrottlerFQN", PLUGIN),
    ("settingProviderFQN", PLUGIN),
    ("mqttServiceConfig.server.userPropsCustomizerFactoryConfig", PLUGIN),
    ("bgTaskThreads", THREADS),
    ("mqttServiceConfig.server.bossELGThreads", THREADS),
    ("mqttServiceConfig.client", CALLS),
    ("mqttClientConfig", CALLS),
    ("metricsTags", "add labels in the scrape configuration of Prometheus"),
    ("bootstrap", "the first ranges are created automatically"),
    ("rpcConfig", ONE_PORT),
    ("rpcClientConfig", ONE_PORT),
    ("rpcServerConfig", ONE_PORT),
    ("baseKVRpcServerConfig", ONE_PORT),
    ("mqttServiceConfig.server.enable", "a node always serves MQTT; disable its listeners instead"),
    ("mqttServiceConfig.server.maxDisconnPerSec", "see mqttServiceConfig.server.shutdownGraceSec"),
    ("mqttServiceConfig.server.maxConnBandwidth", "see tenantSettings.InBoundBandWidth and OutBoundBandWidth"),
    ("mqttServiceConfig.server.defaultKeepAliveSec", "see tenantSettings.MinKeepAliveSeconds"),
    ("mqttServiceConfig.server.maxResendTimes", "messages are resent only after a reconnect [MQTT-4.4.0-1]"),
    (
        "mqttServiceConfig.server.qos2ConfirmWindowSec",
        "the state of QoS 2 deliveries is stored durably, without a time limit",
    ),
    ("distServiceConfig", CALLS),
    ("inboxServiceConfig", CALLS),
    ("retainServiceConfig", CALLS),
    ("sessionDictServiceConfig", CALLS),
    ("distClientConfig", CALLS),
    ("distServerConfig", CALLS),
    ("inboxClientConfig", CALLS),
    ("inboxServerConfig", CALLS),
    ("retainClientConfig", CALLS),
    ("retainServerConfig", CALLS),
    ("sessionDictClientConfig", CALLS),
    ("sessionDictServerConfig", CALLS),
    ("stateStoreConfig.queryThreads", THREADS),
    ("stateStoreConfig.tickerThreads", THREADS),
    ("stateStoreConfig.bgWorkerThreads", THREADS),
    ("stateStoreConfig.overrideIdentity", IDENTITY),
    ("stateStoreConfig.*.balanceConfig.scheduleIntervalInMs", PACE),
    ("stateStoreConfig.*.balanceConfig.bootstrapDelayInMS", PACE),
    ("stateStoreConfig.*.balanceConfig.zombieProbeDelayInMS", PACE),
    ("stateStoreConfig.*.balanceConfig.retryDelayInMS", PACE),
    ("stateStoreConfig.*.splitHinterConfig", SPLITTING),
    ("stateStoreConfig.*.enable", "a node always has all three stores"),
    ("stateStoreConfig.*.attributes", IDENTITY),
    ("stateStoreConfig.*.workerThreads", THREADS),
    ("stateStoreConfig.*.tickerThreads", THREADS),
    ("stateStoreConfig.*.queryPipelinePerStore", CALLS),
    ("stateStoreConfig.*.maxWALFetchSize", STORAGE),
    ("stateStoreConfig.*.compactWALThreshold", STORAGE),
    ("stateStoreConfig.*.dataEngineConfig", STORAGE),
    ("stateStoreConfig.*.walEngineConfig", STORAGE),
    ("stateStoreConfig.*.gcIntervalSeconds", STORAGE),
    ("stateStoreConfig.*.minGCIntervalSeconds", STORAGE),
    ("stateStoreConfig.*.maxGCIntervalSeconds", STORAGE),
    ("stateStoreConfig.*.expireRateLimit", STORAGE),
    ("apiServerConfig.maxContentLength", "tenantSettings.MaxUserPayloadBytes limits the size of messages"),
    ("apiServerConfig.workerThreads", THREADS),
    ("tenantSettings.ByPassPermCheckError", "access is always denied if its permission check fails"),
    ("tenantSettings.DebugModeEnabled", "the log level can be changed while the broker runs"),
    ("tenantSettings.MinSendPerSec", "the client's Receive Maximum and SendingMaximum limit the messages in flight"),
    ("tenantSettings.MaxResendTimes", RESENDING),
    ("tenantSettings.ResendTimeoutSeconds", RESENDING),
    ("tenantSettings.QoS0DropOldest", "SessionInboxFull decides which messages of any QoS a full queue drops"),
];

/// Java system properties of BifroMQ that set a key of Hermod: (name, path).
const PROPERTIES: &[(&str, &str)] = &[
    ("dist_worker_range_voter_count", "stateStoreConfig.distWorkerConfig.votersPerRange"),
    ("inbox_store_range_voter_count", "stateStoreConfig.inboxStoreConfig.votersPerRange"),
    ("retain_store_range_voter_count", "stateStoreConfig.retainStoreConfig.votersPerRange"),
    ("dist_worker_recovery_timeout_millis", "stateStoreConfig.distWorkerConfig.recoveryTimeoutMillis"),
    ("inbox_store_recovery_timeout_millis", "stateStoreConfig.inboxStoreConfig.recoveryTimeoutMillis"),
    ("retain_store_recovery_timeout_millis", "stateStoreConfig.retainStoreConfig.recoveryTimeoutMillis"),
];

/// Java system properties of BifroMQ that have no effect in Hermod: (name, reason).
const IGNORED_PROPERTIES: &[(&str, &str)] = &[
    ("cluster_domain_resolve_timeout_seconds", "a node resolves clusterDomainName repeatedly, without a time limit"),
    ("client_redirect_check_interval_seconds", "clients are redirected to another node only when their node stops"),
    ("data_plane_burst_latency_ms", DELIVERY),
    ("control_plane_burst_latency_ms", DELIVERY),
    ("dist_server_dist_worker_call_queues", DELIVERY),
    ("dist_worker_match_parallelism", MATCHING),
    ("dist_worker_fanout_parallelism", DELIVERY),
    ("dist_worker_inline_fanout_threshold", DELIVERY),
    ("dist_worker_max_cached_subs_per_tenant", MATCHING),
    ("dist_worker_topic_match_expiry_seconds", MATCHING),
    ("dist_worker_cache_fanout_check_seconds", MATCHING),
    ("dist_worker_fanout_split_threshold", SPLITTING),
    ("inbox_deliverers", DELIVERY),
    ("inbox_fetch_queues_per_range", DELIVERY),
    ("inbox_check_queues_per_range", DELIVERY),
    ("inbox_meta_cache_expiry_second", DELIVERY),
    ("persistent_session_detach_timeout_second", DELIVERY),
    ("mqtt_deliverers_per_server", DELIVERY),
    ("session_register_num", DELIVERY),
    ("max_mqtt3_client_id_length", "client ids may have up to 65535 bytes"),
    ("max_mqtt5_client_id_length", "client ids may have up to 65535 bytes"),
    ("mqtt_utf8_sanity_check", "UTF-8 texts are always checked"),
    ("maxActiveDedupChannels", DELIVERY),
    ("maxActiveDedupTopicsPerChannel", DELIVERY),
    ("ingress_slowdown_direct_memory_usage", "there is no Java heap, and every queue has its own limit"),
    ("ingress_slowdown_heap_memory_usage", "there is no Java heap, and every queue has its own limit"),
    ("max_slowdown_timeout_seconds", "there is no Java heap, and every queue has its own limit"),
];

/// Java system properties of BifroMQ that control when a store is split into several ranges, each with a Raft group of
/// its own. Each property exists once per store, with the store's name in front.
const SPLIT_PROPERTIES: [&str; 5] = [
    "split_max_cpu_usage",
    "split_io_nanos_limit",
    "split_max_io_density",
    "load_estimation_window_seconds",
    "range_split_limit",
];

/// Meaning of a Java system property of BifroMQ in Hermod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Meaning {
    /// The property sets the key with this path.
    Key(String),
    /// The property has no effect; the text says why.
    Nothing(&'static str),
}

/// Returns the path in Hermod for a key of BifroMQ; other paths are returned unchanged.
pub(crate) fn canonical(path: &str) -> Cow<'_, str> {
    let mut path = Cow::Borrowed(path);
    for (theirs, ours) in RENAMED {
        if let Some(rest) = path.strip_prefix(theirs)
            && (rest.is_empty() || rest.starts_with('.'))
        {
            path = Cow::Owned(format!("{ours}{rest}"));
        }
    }
    path
}

/// Returns whether a key below this path of BifroMQ has a counterpart in Hermod.
pub(crate) fn has_ours_below(path: &str) -> bool {
    RENAMED.iter().any(|(theirs, _)| theirs.strip_prefix(path).is_some_and(|rest| rest.starts_with('.')))
}

/// Returns the reason why a key of BifroMQ has no effect in Hermod; `None` when BifroMQ has no such key.
pub(crate) fn ignored(path: &str) -> Option<&'static str> {
    IGNORED.iter().find(|(pattern, _)| is_prefix(pattern, path)).map(|(_, why)| *why)
}

fn is_prefix(pattern: &str, path: &str) -> bool {
    let mut levels = path.split('.');
    pattern.split('.').all(|want| levels.next().is_some_and(|level| want == "*" || want == level))
}

/// Returns the meaning of a Java system property; `None` when BifroMQ has no such property.
pub(crate) fn property(name: &str) -> Option<Meaning> {
    if let Some((_, path)) = PROPERTIES.iter().find(|(known, _)| *known == name) {
        return Some(Meaning::Key((*path).to_owned()));
    }
    if let Some((_, why)) = IGNORED_PROPERTIES.iter().find(|(known, _)| *known == name) {
        return Some(Meaning::Nothing(why));
    }
    let rest = ["dist_worker_", "inbox_store_", "retain_store_"].iter().find_map(|store| name.strip_prefix(store))?;
    let rest = rest.strip_prefix("range_").filter(|rest| *rest != "split_limit").unwrap_or(rest);
    SPLIT_PROPERTIES.contains(&rest).then_some(Meaning::Nothing(SPLITTING))
}

/// Returns the names of BifroMQ's Java system properties that set a key of Hermod.
pub(crate) fn property_names() -> impl Iterator<Item = &'static str> {
    PROPERTIES.iter().map(|(name, _)| *name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_older_spelling_is_the_same_key() {
        assert_eq!(canonical("mqttServerConfig.tcpListener.port"), "mqttServiceConfig.server.tcpListener.port");
        assert_eq!(canonical("mqttServerConfig.workerELGThreads"), "mqttServiceConfig.server.workerThreads");
        assert_eq!(canonical("mqttServerConfigs"), "mqttServerConfigs");
    }

    #[test]
    fn ignored_keys_cover_everything_below_them() {
        assert!(ignored("stateStoreConfig.inboxStoreConfig.splitHinterConfig.hinters").is_some());
        assert!(ignored("stateStoreConfig.inboxStoreConfig").is_none());
        assert!(ignored("rpcConfig.port").is_some());
        assert!(ignored("rpc").is_none());
    }

    #[test]
    fn split_properties_are_known_for_each_store() {
        for name in [
            "dist_worker_split_max_cpu_usage",
            "inbox_store_range_split_limit",
            "retain_store_range_split_io_nanos_limit",
        ] {
            assert!(matches!(property(name), Some(Meaning::Nothing(_))), "{name}");
        }
        assert_eq!(property("dist_worker_colour"), None);
    }

    #[test]
    fn properties_lead_to_keys_that_exist() {
        let mut config = crate::NodeConfig::default();
        let entries = config.entries();
        for (_, path) in PROPERTIES {
            assert!(entries.iter().any(|entry| entry.path == *path && entry.leaf.is_some()), "{path}");
        }
    }
}
