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
        /// Directory of all durable data. The node creates it if it is missing. Only one process at a time can use it.
        data_dir: PathBuf = PathBuf::from("./data"), "dataDir";
        /// MQTT server: listeners, and limits for connections.
        mqtt_service: MqttServiceConfig = MqttServiceConfig::default(), "mqttServiceConfig";
        /// HTTP port: dashboard at /, API below /api/v1, /health, /ready and /metrics. docs/management.md describes
        /// permissions.
        api_server: ApiServerConfig = ApiServerConfig::default(), "apiServerConfig";
        /// Whether clients may connect without a user name.
        ///
        /// - `only-loopback`: only programs on this machine, and clients for which a trusted proxy on this machine
        ///   sends a loopback address in the PROXY header. Clients of other proxies and web pages of other hosts don't
        ///   count. See docs/access.md.
        /// - `true`: all clients.
        /// - `false`: no clients. Requires auth.usersFile or auth.providers.
        /// - Empty: like `false` if one of these two is set. Otherwise like `only-loopback`, and the node refuses to
        ///   start with a listener that other machines can reach.
        allow_anonymous: Option<Anonymous> = None, "allowAnonymous";
        /// Users and access rules.
        auth: AuthConfig = AuthConfig::default(), "auth";
        /// Features and limits for clients, with the names of BifroMQ. You can also set each by its name alone:
        /// `-D MaxTopicLevels=16`
        tenant: Settings = Settings::default(), "tenantSettings";
        /// Settings of single tenants that differ from tenantSettings, such as `acme: {TotalConnections: 5000}`. Set
        /// the same ones on all nodes, or use `hermod tenant set`, whose values win (docs/tenants.md).
        tenants: TenantOverrides = TenantOverrides::default(), "tenants";
        /// Streams that the node creates at its start if they don't exist, such as `telemetry: {topics: 'dev/+/data/#',
        /// keep: 7d, maxSize: 5GB}`. Further keys are `partitions` and `key`. The name `acme/telemetry` gives the
        /// stream to a tenant. Only `hermod stream change` changes one (docs/streams.md).
        streams: DeclaredStreams = DeclaredStreams::default(), "streams";
        /// Bridges to other brokers, such as `centre: {remote: {url: 'mqtt://host'}, topics: [{topic: 'sensors/#'}]}`.
        /// Set the same ones on all nodes, or use `hermod bridges set` (docs/bridges.md).
        bridges: DeclaredBridges = DeclaredBridges::default(), "bridges";
        /// The three replicated stores: subscription routes, persistent sessions and retained messages.
        state_store: StateStoreConfig = StateStoreConfig::default(), "stateStoreConfig";
        /// Connection to other nodes, see docs/cluster.md. With port 0 and without addresses, the node runs alone and
        /// opens no port for others.
        cluster: ClusterConfig = ClusterConfig::default(), "clusterConfig";
        /// Events of clients and the cluster, such as connections, refused clients, lost messages and alarms.
        /// `hermod events` lists them, and MQTT clients get them from `$SYS/events/KIND`.
        events: EventsConfig = EventsConfig::default(), "events";
        /// Log messages, which the node writes to standard error.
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
        /// All keys are in this section, as in BifroMQ.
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
        /// Further listeners, as many as you need, each with a name. They have the keys of the listeners above, and
        /// `protocol`: `tcp` (default), `tls`, `ws` or `wss`. Each needs a port of its own:
        ///
        /// ```text
        /// listeners:
        ///   cameras: {port: 1884, host: 192.0.2.1, auth: {usersFile: cameras.txt}}
        ///   partners: {protocol: tls, port: 8884, host: "*", sslConfig: {certFile: a.pem, keyFile: a.key}}
        /// ```
        others: Listeners = Listeners::default(), "listeners";
        /// Time limit from the TCP connection to a complete CONNECT. Then the connection is closed. The time includes
        /// the TLS handshake, the PROXY header and the HTTP upgrade, but not the check of the password.
        ///
        /// 20 s allow a TLS handshake over a radio link with a round trip of 5 s.
        conn_timeout_sec: u16 = 20, "connTimeoutSec" in 1..=300, "s";
        /// Time limit for the next byte of a packet that has begun. Then the connection is closed, for MQTT 5.0 with
        /// reason code 0x83. The whole packet may take longer: 100 kB over a slow modem take minutes.
        ///
        /// Time in which the broker itself does not read, because of InBoundBandWidth or too many open messages, is not
        /// counted.
        packet_timeout_sec: u16 = 20, "packetTimeoutSec" in 1..=3600, "s";
        /// New connections per second on all listeners together. Further ones wait in the kernel's queue.
        max_conn_per_sec: u32 = 10_000, "maxConnPerSec" in 1..=1_000_000;
        /// Concurrent TLS handshakes on all listeners together. Further connections are closed at once. Connections
        /// that have not sent anything yet are not counted.
        max_tls_handshakes: u32 = 1000, "maxTlsHandshakes" in 1..=1_000_000;
        /// Concurrent connections. Further ones are closed at once. 0: as many as the limit of open files allows.
        max_connections: u32 = 0, "maxConnections" in 0..=10_000_000;
        /// Largest CONNECT packet, but at most MaxUserPayloadBytes. It limits the memory that clients can use before
        /// they have logged in. The default allows the largest will (64 KiB) and 32 KiB for everything else.
        max_connect_bytes: u32 = 98_304, "maxConnectByteSize" in 1024..=1_048_576, "B";
        /// Outgoing data that may wait for all clients together. 0: a quarter of the memory of the machine or the
        /// container. One client may use as much as is still free, so a single slow one gets half of the total. Beyond
        /// that, its QoS 0 messages are dropped and counted (hermod_messages_dropped_total, slow_receiver).
        max_out_bound_buffer_bytes: u64 = 0, "maxOutBoundBufferBytes" in 0..=u64::MAX, "B";
        /// Threads that serve connections. 0: half of the number of cores, because the replicated stores need the other
        /// half.
        worker_threads: u32 = 0, "workerThreads" in 0..=1024;
        /// Time that connections have to end when the node stops. Then the remaining ones are cut.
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
        /// Turns the HTTP port on.
        enable: bool = true, "enable";
        /// Addresses to bind, as for tcpListener. Without a token, other machines can read health, metrics and the
        /// state of the cluster, but no messages, and change nothing. See docs/management.md.
        hosts: Hosts = Hosts::parse(&["127.0.0.1"]).unwrap_or_else(|_| Hosts::loopback()), "host";
        /// TCP port for HTTP.
        http_port: u16 = 8091, "httpPort" in 1..=65_535;
        /// Accepts only TLS on this port.
        enable_ssl: bool = false, "enableSSL";
        /// Certificates, as for mqttServiceConfig.server.tlsListener.
        ssl: SslConfig = SslConfig::default(), "sslConfig";
        /// Token that permits everything to requests with `Authorization: Bearer …`. At least 16 characters, or
        /// `file:PATH`, or `env:NAME`. `hermod token` creates further tokens with fewer permissions. Empty: programs of
        /// the user who runs the node may do everything without a token, on the same machine and if they are no
        /// proxies.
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
        /// File with user names and password hashes (argon2id), maintained by `hermod user add --file`.
        /// Empty: there are no passwords.
        ///
        /// After ten different wrong passwords for one user from one address within a minute, this user is refused at
        /// this address for five minutes, and a log message says so. Other users at the address are not affected.
        /// Behind a proxy all clients have its address, unless proxyProtocol is on.
        ///
        /// Each password is checked once after a start, and logins wait for their turn. If each device has its own
        /// account, long random passwords (`hermod user add --generate`) make this much faster, see docs/access.md.
        users_file: Option<PathBuf> = None, "usersFile";
        /// Providers of authentication, which are asked in this order, before usersFile. `[clusterUsers]` accepts the
        /// users that `hermod user add` has added to all nodes. Other providers check certificates, tokens (JWT) and
        /// further files with users, see docs/access.md: `[{certificate: {name: commonName}}, {jwt: {…}}]`
        providers: Providers = Providers::default(), "providers";
        /// Whether the user name replaces the client id. Then each user has one connection and one session.
        user_is_client_id: bool = false, "userIsClientId";
        /// File with an ordered list of rules for connecting, publishing, subscribing and retaining, see conf/acl.yml.
        /// Empty: clients may do everything, except publish to topics that start with `$`.
        acl_file: Option<PathBuf> = None, "aclFile";
        /// Renamed users, as a list of `old=new`. Sessions belong to a user: with this entry, a device finds its
        /// session under the new name. Without it, the device is refused until the session has expired. See
        /// docs/access.md.
        renamed_users: Vec<Rename> = Vec::new(), "renamedUsers";
        /// Time between checks whether the files of users, rules and certificates have changed. If a changed file has
        /// an error, its old content stays in force, and `hermod status` says so. 0: only when the process gets SIGHUP,
        /// which always works.
        reload_interval_sec: u32 = 5, "reloadIntervalSec" in 0..=86_400, "s";
        /// Reason code that an MQTT 5.0 client gets for a filter that it may not subscribe to: `not-authorized` (0x87)
        /// or `generic` (0x80). Clients with 3.1 and 3.1.1 always get 0x80.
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
        /// Protection of acknowledged messages.
        ///
        /// - `fsync`: an acknowledged message is on disk.
        /// - `os`: it is in the cache of the operating system, so it survives a crash of the process, but not a power
        ///   failure.
        durability: Durability = Durability::Fsync, "durability";
        /// Voters that must have a message before it is acknowledged. Set the same on all nodes. docs/recovery.md
        /// compares the possible losses.
        ///
        /// - `majority`: more than half.
        /// - `insync`: all; a voter that is late or silent for a second loses its vote until it has caught up.
        ack_policy: AckPolicy = AckPolicy::Majority, "ackPolicy";
        /// Space that archived replicas on this node may take. Beyond that, the oldest are deleted, but never the
        /// newest of a store. `hermod archive list` shows them.
        archive_max_bytes: u64 = 10 << 30, "archiveMaxBytes" in 0..=u64::MAX, "B";
        /// Time until an archived replica is deleted.
        archive_max_days: u32 = 30, "archiveMaxDays" in 1..=36_500, "days";
        /// Whether the node refuses clients until a whole backup is restored into its cluster, so that no client gets a
        /// new session instead of its old one (docs/backups.md). It has no effect after that restore.
        await_restore: bool = false, "awaitRestore";
        /// Used space on the disk of dataDir, as `df` counts it, from which log messages, /health, /ready and
        /// hermod_disk_alarm warn. 100: never.
        disk_alarm_percent: u16 = 90, "diskAlarmPercent" in 1..=100, "%";
        /// Used space on the disk of dataDir from which messages that must be stored are refused: MQTT 5.0 clients get
        /// 0x97, others get no acknowledgement. 100: never. QoS 0, connected clients and all operations that free space
        /// continue. In addition, Hermod always keeps 64 MiB free.
        disk_refuse_percent: u16 = 95, "diskRefusePercent" in 1..=100, "%";
        /// Subscription routes.
        dist_worker: StoreConfig = StoreConfig::default(), "distWorkerConfig";
        /// Persistent sessions and their queues.
        inbox_store: StoreConfig = StoreConfig::default(), "inboxStoreConfig";
        /// Retained messages.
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
        /// URL (`http://` or `https://`) that receives events as JSON, up to 500 at a time and at most once a second.
        /// Empty: none.
        webhook: Option<String> = None, "webhook";
        /// Token for the webhook, which the node sends as `Authorization: Bearer …`: at least 16 characters, or
        /// `file:PATH`, or `env:NAME`.
        webhook_token: Option<SecretText> = None, "webhookToken";
    }
}

section! {
    /// Settings of log messages, which are written to standard error.
    LogConfig {
        /// `error`, `warn`, `info`, `debug`, `trace` or `off`. It can also be set for each module: `info,hermod=debug`
        level: String = "info".into(), "level";
        /// `text`: for people. `json`: one JSON object in each line.
        format: LogFormat = LogFormat::Text, "format";
    }
}
