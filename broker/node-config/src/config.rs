//! Declares all settings of a node, each with its documentation, type, default and range.

use crate::cluster::{ClusterConfig, SecretText};
use crate::listener::{Listener, ListenerKind, Listeners, SslConfig};
use crate::section::{keys, section};
use crate::store::StoreConfig;
use crate::{DeclaredBridges, DeclaredStreams, Hosts, Providers, Rename, TenantOverrides};
use base_kv_api::{AckPolicy, Durability};
use mqtt_auth::Anonymous;
use mqtt_session::Settings;
use std::path::PathBuf;
use telemetry::LogFormat;

section! {
    /// Settings of a node.
    NodeConfig {
        /// Directory for all persistent data. It is created if missing. Only one process can use it at a time.
        data_dir: PathBuf = PathBuf::from("./data"), "dataDir";
        /// MQTT listeners and connection limits.
        mqtt_service: MqttServiceConfig = MqttServiceConfig::default(), "mqttServiceConfig";
        /// HTTP server for the dashboard (/), the API (/api/v1), /health, /ready and /metrics. See docs/management.md
        /// for permissions.
        api_server: ApiServerConfig = ApiServerConfig::default(), "apiServerConfig";
        /// Whether clients may connect without a username.
        ///
        /// - `only-loopback`: only local clients may. This includes clients for which a trusted local proxy sends a
        ///   loopback address in the PROXY header, but not clients behind other proxies or web pages from other hosts.
        ///   See docs/access.md.
        /// - `true`: any client may.
        /// - `false`: no client may. Requires auth.usersFile or auth.providers.
        /// - Empty: `false` if either of those keys is set. Otherwise `only-loopback`, and the node refuses to start if
        ///   other machines can reach a listener.
        allow_anonymous: Option<Anonymous> = None, "allowAnonymous";
        /// Authentication and authorization.
        auth: AuthConfig = AuthConfig::default(), "auth";
        /// Client features and limits, named as in BifroMQ. You can also set them without the section name: `-D
        /// MaxTopicLevels=16`
        tenant: Settings = Settings::default(), "tenantSettings";
        /// Per-tenant overrides of tenantSettings, such as `acme: {TotalConnections: 5000}`. Configure the same values
        /// on all nodes, or use `hermod tenant set`, which takes precedence (docs/tenants.md).
        tenants: TenantOverrides = TenantOverrides::default(), "tenants";
        /// Streams to create at startup if they don't exist, such as `telemetry: {topics: 'dev/+/data/#', keep: 7d,
        /// maxSize: 5GB}`. You can also set `partitions` and `key`. A name such as `acme/telemetry` assigns the stream
        /// to a tenant. Existing streams can only be modified with `hermod stream change` (docs/streams.md).
        streams: DeclaredStreams = DeclaredStreams::default(), "streams";
        /// Bridges to other brokers, such as `center: {remote: {url: 'mqtt://host'}, topics: [{topic: 'sensors/#'}]}`.
        /// Configure the same bridges on all nodes, or use `hermod bridges set` (docs/bridges.md).
        bridges: DeclaredBridges = DeclaredBridges::default(), "bridges";
        /// The three replicated stores: subscription routes, persistent sessions and retained messages.
        state_store: StateStoreConfig = StateStoreConfig::default(), "stateStoreConfig";
        /// Cluster membership and networking (docs/cluster.md). With port 0 and no addresses, the node runs standalone
        /// and opens no cluster port.
        cluster: ClusterConfig = ClusterConfig::default(), "clusterConfig";
        /// Client and cluster events, such as connections, refused clients, lost messages and alarms. List them with
        /// `hermod events`, or subscribe to `$SYS/events/KIND`.
        events: EventsConfig = EventsConfig::default(), "events";
        /// Logging. The node logs to standard error.
        log: LogConfig = LogConfig::default(), "log";
    }
}

// `mqtt-session` declares the settings for clients, because it applies them.
mqtt_session::client_settings!(keys);

impl NodeConfig {
    /// Returns which clients may connect without a user name. If `allowAnonymous` is not set, this depends on the users
    /// file. Without a users file, only clients on this machine may connect without a user name. With a users file,
    /// every client needs a user name. This includes clients on this machine, because the node does not recognize every
    /// proxy there.
    #[must_use]
    pub fn anonymous(&self) -> Anonymous {
        self.allow_anonymous.unwrap_or(if self.auth.has_users() { Anonymous::Never } else { Anonymous::OnlyLocal })
    }

    /// Returns which clients may connect to a listener without a user name. A listener with users of its own accepts
    /// none, unless it has its own `allowAnonymous`.
    #[must_use]
    pub fn anonymous_at(&self, listener: &Listener) -> Anonymous {
        let inherited = || if listener.auth.has_users() { Anonymous::Never } else { self.anonymous() };
        listener.allow_anonymous.unwrap_or_else(inherited)
    }
}

section! {
    /// Section `mqttServiceConfig` of the configuration.
    MqttServiceConfig {
        /// As in BifroMQ, all keys are nested under `server`.
        server: MqttServerConfig = MqttServerConfig::default(), "server";
    }
}

section! {
    /// Listeners for MQTT clients, and limits that apply before a client has logged in.
    MqttServerConfig {
        /// MQTT over TCP.
        tcp: Listener = Listener::new(ListenerKind::Tcp, true, 1883), "tcpListener";
        /// MQTT over TLS 1.2 and 1.3. Keys without a comment have the same meaning as for tcpListener.
        tls: Listener = Listener::new(ListenerKind::Tls, false, 8883), "tlsListener";
        /// MQTT over WebSocket (subprotocol `mqtt`). Keys without a comment have the same meaning as for tcpListener.
        ws: Listener = Listener::new(ListenerKind::Ws, true, 8080), "wsListener";
        /// MQTT over WebSocket over TLS. The keys have the same meaning as for tlsListener and wsListener.
        wss: Listener = Listener::new(ListenerKind::Wss, false, 8443), "wssListener";
        /// Any number of additional named listeners, each on its own port. They take the same keys as the listeners
        /// above, plus `protocol`, which is `tcp` (default), `tls`, `ws` or `wss`:
        ///
        /// ```text
        /// listeners:
        ///   cameras: {port: 1884, host: 192.0.2.1, auth: {usersFile: cameras.txt}}
        ///   partners: {protocol: tls, port: 8884, host: "*", sslConfig: {certFile: a.pem, keyFile: a.key}}
        /// ```
        others: Listeners = Listeners::default(), "listeners";
        /// Time that a new connection has to send a complete CONNECT before it is closed. This includes the TLS
        /// handshake, PROXY header and HTTP upgrade, but not password verification.
        ///
        /// The default allows for a TLS handshake over a radio link with a 5 s round-trip time.
        conn_timeout_sec: u16 = 20, "connTimeoutSec" in 1..=300, "s";
        /// Time to wait for the next byte of a partially received packet before closing the connection (reason code
        /// 0x83 in MQTT 5.0). The whole packet may take longer: 100 kB takes minutes over a slow modem.
        ///
        /// The timer stops while the broker pauses reading because of InBoundBandWidth or too many in-flight messages.
        packet_timeout_sec: u16 = 20, "packetTimeoutSec" in 1..=3600, "s";
        /// Maximum new connections per second across all listeners. The rest wait in the kernel's backlog.
        max_conn_per_sec: u32 = 10_000, "maxConnPerSec" in 1..=1_000_000;
        /// Maximum concurrent TLS handshakes across all listeners. Additional connections are closed immediately.
        /// Connections that have not sent anything yet are not counted.
        max_tls_handshakes: u32 = 1000, "maxTlsHandshakes" in 1..=1_000_000;
        /// Maximum concurrent connections to the node. Additional connections are closed immediately. 0: as many as the
        /// open file limit allows.
        max_connections: u32 = 0, "maxConnections" in 0..=10_000_000;
        /// Maximum size of a CONNECT packet, capped at MaxUserPayloadBytes. This limits the memory that unauthenticated
        /// clients can use. The default fits the largest will (64 KiB) plus 32 KiB for everything else.
        max_connect_bytes: u32 = 98_304, "maxConnectByteSize" in 1024..=1_048_576, "B";
        /// Maximum amount of outgoing data that the node buffers for all clients together. 0: a quarter of the
        /// machine's or container's memory.
        ///
        /// A client's buffer may grow until it is as large as the space that is still free, so a single slow client can
        /// use half of the total. Its QoS 0 messages are then dropped, and counted with the cause slow_receiver in
        /// hermod_messages_dropped_total.
        ///
        /// The queues of clean sessions are in memory too, and share a second budget of this size in the same way. A
        /// queue that reaches its share is full (see SessionInboxFull).
        max_out_bound_buffer_bytes: u64 = 0, "maxOutBoundBufferBytes" in 0..=u64::MAX, "B";
        /// Number of threads that serve connections. 0: half the CPU cores, which leaves the other half for the
        /// replicated stores.
        worker_threads: u32 = 0, "workerThreads" in 0..=1024;
        /// Grace period for connections to close at shutdown. Any that remain are closed forcibly.
        shutdown_grace_sec: u32 = 5, "shutdownGraceSec" in 1..=300, "s";
    }
}

impl MqttServerConfig {
    /// Iterates over all listeners, including disabled ones.
    pub fn listeners(&self) -> impl Iterator<Item = &Listener> {
        [&self.tcp, &self.tls, &self.ws, &self.wss].into_iter().chain(&self.others.0)
    }
}

section! {
    /// Settings of the HTTP server.
    ApiServerConfig {
        /// Enables the HTTP server.
        enable: bool = true, "enable";
        /// Addresses to bind, as for tcpListener. Without an API token, other machines can read health, metrics and
        /// cluster state, but cannot read messages or change anything. See docs/management.md.
        hosts: Hosts = Hosts::parse(&["127.0.0.1"]).unwrap_or_else(|_| Hosts::loopback()), "host";
        /// TCP port for HTTP.
        http_port: u16 = 8091, "httpPort" in 1..=65_535;
        /// Requires TLS on this port.
        enable_ssl: bool = false, "enableSSL";
        /// Certificates, as for mqttServiceConfig.server.tlsListener.
        ssl: SslConfig = SslConfig::default(), "sslConfig";
        /// API token that grants full access, sent as `Authorization: Bearer …`. It must have at least 16 characters,
        /// and can be given as a literal, `file:PATH` or `env:NAME`. Use `hermod token` to create tokens with fewer
        /// permissions.
        ///
        /// If this key is empty, local processes that run as the node's user have full access without a token, unless
        /// they are proxies.
        token: Option<SecretText> = None, "token";
    }
}

impl ApiServerConfig {
    /// Returns whether the HTTP server uses TLS. Older configuration files may have `enableSSL` without a certificate;
    /// HTTP then stays unencrypted.
    #[must_use]
    pub fn is_tls(&self) -> bool {
        self.enable_ssl && (self.ssl.cert_file.is_some() || self.ssl.key_file.is_some())
    }
}

section! {
    /// Files with users and access rules.
    AuthConfig {
        /// File of usernames and password hashes (argon2id), managed with `hermod user add --file`. If this key is
        /// empty, clients are authenticated only if auth.providers is set.
        ///
        /// If one address tries ten different wrong passwords for a user within a minute, that user is locked out from
        /// that address for five minutes. The lockout is logged and does not affect other users. Clients behind a proxy
        /// all share its address unless proxyProtocol is enabled.
        ///
        /// Each password is verified once after startup, and connecting clients queue for this check. If every device
        /// has its own account, long random passwords (`hermod user add --generate`) are much faster to verify. See
        /// docs/access.md.
        users_file: Option<PathBuf> = None, "usersFile";
        /// Authentication providers, tried in order before usersFile. `[clusterUsers]` accepts the cluster-wide users
        /// created with `hermod user add`. Other providers check client certificates, JWTs or additional users files
        /// (docs/access.md): `[{certificate: {name: commonName}}, {jwt: {…}}]`
        providers: Providers = Providers::default(), "providers";
        /// Whether to use the username as the client id, which limits each user to one connection and one session.
        user_is_client_id: bool = false, "userIsClientId";
        /// File of ordered ACL rules for connecting, publishing, subscribing and retaining (see conf/acl.yml). Empty:
        /// only the client's own rules and those from `hermod acl set` apply. Without any rules, clients may do
        /// anything except publish to topics that start with `$`.
        acl_file: Option<PathBuf> = None, "aclFile";
        /// Renamed users, as a list of `old=new`. Each session belongs to a user, so a device needs an entry here to
        /// resume its session under a new username. Otherwise it is refused until the session expires. See
        /// docs/access.md.
        renamed_users: Vec<Rename> = Vec::new(), "renamedUsers";
        /// How often to check the users, ACL and certificate files for changes and reload them. If a file is invalid,
        /// the previous version stays in effect and `hermod status` reports the error. SIGHUP always triggers a reload.
        /// 0: reload only on SIGHUP.
        reload_interval_sec: u32 = 5, "reloadIntervalSec" in 0..=86_400, "s";
        /// Reason code for a denied subscription in MQTT 5.0: `not-authorized` (0x87) or `generic` (0x80). MQTT 3.1 and
        /// 3.1.1 clients always get 0x80.
        sub_ack_denied_code: DeniedSubAck = DeniedSubAck::NotAuthorized, "subAckDeniedCode";
    }
}

impl AuthConfig {
    /// Returns whether clients can have user names.
    #[must_use]
    pub fn has_users(&self) -> bool {
        self.users_file.is_some() || !self.providers.0.is_empty()
    }
}

/// Reason code for a denied topic filter in a SUBACK of MQTT 5.0. MQTT 3.1.1 has only 0x80.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeniedSubAck {
    /// Reason code 0x87, Not authorized.
    NotAuthorized,
    /// Reason code 0x80, Unspecified error.
    Generic,
}

section! {
    /// Settings of the replicated stores for subscription routes, persistent sessions and retained messages.
    StateStoreConfig {
        /// Durability of acknowledged messages.
        ///
        /// - `fsync`: an acknowledged message is on disk.
        /// - `os`: it is in the operating system's page cache, so it survives a process crash but not a power failure.
        durability: Durability = Durability::Fsync, "durability";
        /// Which voters must have a message before it is acknowledged. Use the same value on all nodes.
        /// docs/recovery.md compares what each policy can lose.
        ///
        /// - `majority`: more than half of them (a quorum).
        /// - `insync`: all of them. A voter that lags or is unresponsive for a second loses its vote until it catches
        ///   up.
        ack_policy: AckPolicy = AckPolicy::Majority, "ackPolicy";
        /// Maximum disk space for archived replicas on this node (see `hermod archive list`). Above it, the oldest
        /// archives are deleted, but each store's newest archive is kept.
        archive_max_bytes: u64 = 10 << 30, "archiveMaxBytes" in 0..=u64::MAX, "B";
        /// How long to keep an archived replica.
        archive_max_days: u32 = 30, "archiveMaxDays" in 1..=36_500, "days";
        /// Whether to refuse clients until a full backup has been restored into the cluster. This keeps clients from
        /// starting new sessions before their old ones are back (docs/backups.md). It has no effect after the restore.
        await_restore: bool = false, "awaitRestore";
        /// Whether to refuse clients and hold bridges until `hermod import` has loaded a Mosquitto database, so that
        /// its sessions miss no message (docs/access.md). It has no effect after that import, or after a full restore.
        await_import: bool = false, "awaitImport";
        /// Disk usage (as `df` reports it for dataDir) at which the node raises a warning in its log, /health, /ready
        /// and hermod_disk_alarm. 100: never.
        disk_alarm_percent: u16 = 90, "diskAlarmPercent" in 1..=100, "%";
        /// Disk usage at which the node rejects messages that it would have to store. MQTT 5.0 clients get 0x97, and
        /// older clients get no acknowledgment. QoS 0, existing connections and operations that free space keep
        /// working. Regardless of this value, Hermod keeps 64 MiB free. 100: never.
        disk_refuse_percent: u16 = 95, "diskRefusePercent" in 1..=100, "%";
        /// Maximum memory for the caches and write buffers of stored data. RocksDB gets three quarters, but at least
        /// 32 MiB, and the rest caches about 150 bytes per updated retained topic. The caches grow only while keys are
        /// updated. 0: an eighth of the machine's or container's memory.
        engine_memory_bytes: u64 = 0, "engineMemoryBytes" in 0..=u64::MAX, "B";
        /// The route store, which maps topic filters to subscribers, and holds users, tokens, bans and settings.
        dist_worker: StoreConfig = StoreConfig::default(), "distWorkerConfig";
        /// The session store, which holds persistent sessions and their queues.
        inbox_store: StoreConfig = StoreConfig::default(), "inboxStoreConfig";
        /// The retained message store.
        retain_store: StoreConfig = StoreConfig::default(), "retainStoreConfig";
    }
}

/// Names of the replicated stores: subscription routes, persistent sessions and retained messages.
pub const STORES: [&str; 3] = ["dist", "inbox", "retain"];

impl StateStoreConfig {
    /// Returns the key and the content of the section of each store, in the order of [`STORES`].
    #[must_use]
    pub fn stores(&self) -> [(&'static str, &StoreConfig); STORES.len()] {
        [
            ("distWorkerConfig", &self.dist_worker),
            ("inboxStoreConfig", &self.inbox_store),
            ("retainStoreConfig", &self.retain_store),
        ]
    }

    pub(crate) fn stores_mut(&mut self) -> [&mut StoreConfig; STORES.len()] {
        [&mut self.dist_worker, &mut self.inbox_store, &mut self.retain_store]
    }
}

section! {
    /// Settings for events about clients, Raft groups and the node, which are sent to other programs.
    EventsConfig {
        /// URL (`http://` or `https://`) that receives events as JSON, in batches of up to 500 and at most once a
        /// second. Empty: no webhook.
        webhook: Option<String> = None, "webhook";
        /// Token sent to the webhook as `Authorization: Bearer …`. It must have at least 16 characters, and can be
        /// given as a literal, `file:PATH` or `env:NAME`.
        webhook_token: Option<SecretText> = None, "webhookToken";
    }
}

section! {
    /// Settings of log messages, which are written to standard error.
    LogConfig {
        /// `error`, `warn`, `info`, `debug`, `trace` or `off`. You can also set levels per module: `info,hermod=debug`
        level: String = "info".into(), "level";
        /// `text` is human-readable, and `json` writes one JSON object per line.
        format: LogFormat = LogFormat::Text, "format";
    }
}
