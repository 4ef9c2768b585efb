//! Table of the settings for clients. `UPDATE_DOCS=1 cargo test -p node-config` copies its texts to `conf/node.yml`.
//!
//! A text ends with the reason for the default, after an empty line, if the reason is not obvious.

/// Passes the table of the settings for clients to the macro `$declare`. This crate declares the struct
/// [`Settings`](crate::Settings) with it, and `node-config` adds the functions that read and print each setting.
#[macro_export]
macro_rules! client_settings {
    ($declare:ident) => {
        $declare! {
            /// Limits for the clients of a tenant. Their keys are those of the broker BifroMQ.
            ///
            /// Where a default of BifroMQ surprises users, this broker has another one. For limits whose range starts
            /// at 0, the value 0 turns the limit off.
            Settings {
                /// Whether clients may connect with MQTT 3.1.
                mqtt3_enabled: bool = true, "MQTT3Enabled";
                /// Whether clients may connect with MQTT 3.1.1.
                mqtt4_enabled: bool = true, "MQTT4Enabled";
                /// Whether clients may connect with MQTT 5.0.
                mqtt5_enabled: bool = true, "MQTT5Enabled";
                /// Maximum keep-alive for MQTT 5.0 clients. 0: no limit. A client that requests a longer one, or none,
                /// gets this value as Server Keep Alive in CONNACK. MQTT 3.1 and 3.1.1 have no such field, so those
                /// clients are not affected.
                ///
                /// A lower value detects dead clients sooner, but disconnects clients that ignore Server Keep Alive,
                /// such as paho-mqtt. For that reason, there is no limit by default. Dead connections are still
                /// detected by TCP keepalive, which starts probing after 120 s of inactivity.
                max_keep_alive_seconds: u16 = 0, "MaxKeepAliveSeconds" in 0..=65_535, "s";
                /// Minimum keep-alive. A shorter one is raised to this value, which MQTT 5.0 clients get as Server Keep
                /// Alive in CONNACK. A higher value delays the detection of dead clients. Clients that disable
                /// keep-alive are not affected.
                min_keep_alive_seconds: u16 = 0, "MinKeepAliveSeconds" in 0..=65_534, "s";
                /// Idle timeout for MQTT 3.1 and 3.1.1 clients. A client that sends nothing for this long is
                /// disconnected, even if its keep-alive is longer or disabled. These clients cannot be told about the
                /// limit, so a low value also disconnects healthy, idle clients. Values above 98302 affect only clients
                /// that disable keep-alive. 0: only the keep-alive applies.
                max_silence_seconds: u32 = 0, "MaxSilenceSeconds" in 0..=4_294_967_295, "s";
                /// Maximum time to keep a disconnected client's session. Longer session expiry intervals are capped at
                /// this value, and persistent MQTT 3.1 and 3.1.1 sessions always use it. With a higher value, abandoned
                /// sessions and their messages take up space for longer. 4294967295: sessions may be kept forever.
                ///
                /// The default of 30 days lets a device stay off during a vacation, but still cleans up abandoned
                /// sessions.
                max_session_expiry_seconds: u32 = 2_592_000, "MaxSessionExpirySeconds" in 1..=4_294_967_295, "s";
                /// Minimum time to keep a disconnected client's session. Shorter session expiry intervals are raised to
                /// this value, except for 0, which still ends the session on disconnect.
                min_session_expiry_seconds: u32 = 0, "MinSessionExpirySeconds" in 0..=4_294_967_295, "s";
                /// Whether to treat every session as a clean session. If true, the broker keeps no subscriptions or
                /// messages for disconnected clients, regardless of what they request.
                force_transient: bool = false, "ForceTransient";
                /// Maximum size of an incoming packet, including the topic and properties. MQTT 5.0 clients get it as
                /// Maximum Packet Size in CONNACK. A client that sends a larger packet is disconnected. A higher value
                /// lets a single client use more memory.
                ///
                /// In a cluster, the limit is capped at 12 MiB, because nodes cannot exchange larger messages.
                ///
                /// The default of 8 MiB fits the device list that zigbee2mqtt publishes for several hundred devices.
                max_user_payload_bytes: u32 = 8_388_608, "MaxUserPayloadBytes" in 1..=268_435_455, "B";
                /// Maximum payload size of a will message. A client with a larger will is refused.
                max_last_will_bytes: u32 = 65_536, "MaxLastWillBytes" in 1..=262_144_000, "B";
                /// Whether to delay will messages when the broker shuts down gracefully. If true, a will is published
                /// only if its client does not reconnect within 20 s, or within its Will Delay Interval if that is
                /// longer. If false, a shutdown is treated like a lost connection.
                ///
                /// On a standalone node, clients have nowhere else to reconnect, so the 20 s start when the node is
                /// running again. This also applies after a crash.
                no_lwt_when_server_shutting_down: bool = true, "NoLWTWhenServerShuttingDown";
                /// Whether to validate payloads that an MQTT 5.0 client declares as UTF-8. If true, messages and wills
                /// with invalid UTF-8 are rejected.
                payload_format_validation_enabled: bool = true, "PayloadFormatValidationEnabled";
                /// Whether clients may publish retained messages. If false, a client that publishes one is
                /// disconnected, and a client with a retained will is refused.
                retain_enabled: bool = true, "RetainEnabled";
                /// Maximum number of retained messages delivered per topic filter when a client subscribes. The rest
                /// are skipped. 0: no limit.
                retain_message_match_limit: u32 = 0, "RetainMessageMatchLimit" in 0..=4_294_967_295, "messages";
                /// Whether topic filters may contain the wildcards + and #. If false, an MQTT 5.0 client that uses one
                /// is disconnected. For older clients, the subscription is rejected.
                wildcard_subscription_enabled: bool = true, "WildcardSubscriptionEnabled";
                /// Whether MQTT 5.0 clients may use subscription identifiers. If false, a client that sends one is
                /// disconnected.
                subscription_identifier_enabled: bool = true, "SubscriptionIdentifierEnabled";
                /// Whether clients may use shared subscriptions, which distribute messages among their members. If
                /// false, an MQTT 5.0 client that requests one is disconnected. For older clients, the subscription is
                /// rejected.
                shared_subscription_enabled: bool = true, "SharedSubscriptionEnabled";
                /// Highest QoS that clients may use. A client that publishes with a higher QoS is disconnected, and a
                /// client whose will has a higher QoS is refused. Subscriptions are downgraded to this QoS.
                maximum_qos: QoS = QoS::ExactlyOnce, "MaximumQoS" in 0..=2;
                /// Maximum number of levels in a topic name or topic filter; a/b/c has three. Messages and
                /// subscriptions with more levels are refused.
                max_topic_levels: u16 = 128, "MaxTopicLevels" in 1..=65_535, "levels";
                /// Maximum length of each level of a topic name or topic filter, in bytes. Messages and subscriptions
                /// with a longer level are refused.
                max_topic_level_length: u16 = 65_535, "MaxTopicLevelLength" in 1..=65_535, "B";
                /// Maximum length of a topic name or topic filter, in bytes. For a shared subscription, the prefix
                /// `$share/GROUP/` does not count. Messages and subscriptions with longer topics are refused.
                max_topic_length: u16 = 65_535, "MaxTopicLength" in 1..=65_535, "B";
                /// Maximum number of topic aliases in each direction of an MQTT 5.0 connection. A higher value saves
                /// bandwidth when a client uses many topics, but takes more memory per connection. 0: topic aliases are
                /// disabled.
                max_topic_alias: u16 = 10, "MaxTopicAlias" in 0..=65_535, "aliases";
                /// Maximum number of topic filters in one SUBSCRIBE or UNSUBSCRIBE. If a packet has more, all of its
                /// filters are rejected.
                ///
                /// The default is high because gateways subscribe for all their devices at once. Adding thousands of
                /// filters delays other subscribers by a few milliseconds.
                max_topic_filters_per_sub: u16 = 10_000, "MaxTopicFiltersPerSub" in 1..=65_535, "filters";
                /// Maximum number of subscriptions per session. Additional subscriptions are rejected with Quota
                /// exceeded.
                max_topic_filters_per_inbox: u32 = 65_536, "MaxTopicFiltersPerInbox" in 1..=4_294_967_295, "filters";
                /// Maximum number of connected members of a shared subscription. Additional members are rejected with
                /// Quota exceeded. The limit applies per node, so three nodes allow three times as many. Members whose
                /// session is stored, such as those with persistent sessions, are not counted and are never rejected.
                max_shared_group_members: u32 = 10_000, "MaxSharedGroupMembers" in 1..=4_294_967_295, "members";
                /// Maximum number of shared subscriptions that one message is delivered to. The rest do not receive it.
                max_group_fanout: u32 = 10_000, "MaxGroupFanout" in 1..=4_294_967_295, "groups";
                /// Maximum number of persistent sessions that one message is delivered to. The rest do not receive it.
                max_persistent_fanout: u64 = 2_147_483_647, "MaxPersistentFanout" in 1..=u64::MAX, "sessions";
                /// Maximum amount of queue space that one message may take, calculated as its size multiplied by the
                /// number of persistent sessions that receive it. Sessions beyond the limit do not receive the message.
                /// A higher value lets one large message take up more disk space.
                max_persistent_fanout_bytes: u64 = 9_223_372_036_854_775_807, "MaxPersistentFanoutBytes" in 1..=u64::MAX, "B";
                /// Maximum number of in-flight (unacknowledged) QoS 1 and 2 messages from a client. MQTT 5.0 clients
                /// get it as Receive Maximum in CONNACK and are disconnected if they exceed it. For older clients, the
                /// broker pauses reading until it has acknowledged earlier messages. Regardless of this value, it also
                /// pauses while a client has 1000 messages waiting to be stored.
                ///
                /// No client can exceed the default. A lower value can disconnect clients that ignore Receive Maximum,
                /// such as an MQTT.js application that publishes in a loop.
                receiving_maximum: u16 = 65_535, "ReceivingMaximum" in 1..=65_535, "messages";
                /// Maximum number of in-flight (unacknowledged) QoS 1 and 2 messages to a client. The client's Receive
                /// Maximum applies if it is lower. A higher value improves throughput on high-latency connections; a
                /// lower one protects slow clients.
                sending_maximum: u16 = 1000, "SendingMaximum" in 1..=65_535, "messages";
                /// Maximum number of QoS 1 and 2 messages queued for an offline or slow client. SessionInboxFull
                /// determines what happens at the limit. A higher value lets a client stay offline longer without
                /// losing messages, but takes more space.
                session_inbox_size: u32 = 10_000, "SessionInboxSize" in 1..=4_294_967_295, "messages";
                /// Maximum total size of the messages queued for an offline or slow client. An empty queue still
                /// accepts a single larger message. SessionInboxFull determines what happens at the limit.
                session_inbox_bytes: u64 = 67_108_864, "SessionInboxBytes" in 1..=u64::MAX, "B";
                /// Overflow policy for a full session queue (SessionInboxSize, SessionInboxBytes).
                ///
                /// - `DropOldest`: drop the oldest queued message.
                /// - `DropNewest`: drop the new message.
                /// - `Reject`: drop the new message. If it is not retained and no other session receives it, the
                ///   publisher gets Quota exceeded (MQTT 5.0 with QoS 1 or 2 only). For clean sessions, this behaves
                ///   like `DropNewest`, because publishers do not wait for them.
                session_inbox_full: FullPolicy = FullPolicy::DropOldest, "SessionInboxFull";
                /// Maximum publish rate per client. An idle client may send one second's worth of messages in a burst.
                /// A client that exceeds the limit is disconnected. 0: no limit.
                msg_pub_per_sec: u32 = 0, "MsgPubPerSec" in 0..=4_294_967_295, "messages/s";
                /// Maximum inbound bandwidth per connection. A client that sends faster is throttled, not disconnected.
                /// 0: no limit.
                in_bound_band_width: u64 = 0, "InBoundBandWidth" in 0..=u64::MAX, "B/s";
                /// Maximum amount of data buffered in memory for a stalled client, that is, one that has read nothing
                /// for 5 s. Above the limit, the client's QoS 0 messages are dropped and its other messages stay in its
                /// session queue. A higher value tolerates longer pauses, but takes more memory per stalled client.
                ///
                /// During the first 5 s of a pause, the buffer may grow to 8 times this size. A client that keeps
                /// reading, however slowly, gets every message as long as the node has memory for it (see
                /// maxOutBoundBufferBytes).
                ///
                /// The default is 16 MiB because a camera can send dozens of images before its subscriber reads the
                /// first.
                out_bound_buffer_bytes: u64 = 16_777_216, "OutBoundBufferBytes" in 65_536..=u64::MAX, "B";
                /// Maximum outbound bandwidth per connection. Excess data is delayed. 0: no limit.
                out_bound_band_width: u64 = 0, "OutBoundBandWidth" in 0..=u64::MAX, "B/s";
                /// Whether the tenant's clients may connect. Setting it to false disconnects them, and drops the wills
                /// that are due while it is false.
                enabled: bool = true, "Enabled";
                /// Pins the tenant's clients to the nodes whose `group` label (clusterConfig.labels) has this value.
                /// Those nodes refuse tenants that have a different group or none. Empty: use the nodes that are not in
                /// any tenant's group.
                node_group: Option<String> = None, "NodeGroup";
                /// Tenant quota for connected clients across the cluster. Additional clients are refused with Quota
                /// exceeded (0x97, or return code 3 in MQTT 3.1 and 3.1.1). 0: no limit.
                total_connections: u64 = 0, "TotalConnections" in 0..=u64::MAX, "clients";
                /// Tenant quota for new connections per second. Additional clients are refused with Quota exceeded. 0:
                /// no limit.
                total_connect_per_second: u64 = 0, "TotalConnectPerSecond" in 0..=u64::MAX, "clients/s";
                /// Tenant quota for persistent sessions, whether or not their clients are connected. A client that
                /// would exceed the quota is refused with Quota exceeded. MaxSessionsPerTenant is an alias for this
                /// key. 0: no limit.
                total_persistent_sessions: u64 = 0, "TotalPersistentSessions" in 0..=u64::MAX, "sessions";
                /// Tenant quota for subscriptions in persistent sessions. Additional subscriptions are rejected with
                /// Quota exceeded. 0: no limit.
                total_persistent_subscriptions: u64 = 0, "TotalPersistentSubscriptions" in 0..=u64::MAX, "filters";
                /// Tenant quota for subscriptions in clean sessions. Additional subscriptions are rejected with Quota
                /// exceeded. 0: no limit.
                total_transient_subscriptions: u64 = 0, "TotalTransientSubscriptions" in 0..=u64::MAX, "filters";
                /// Tenant quota for the total size of the messages in persistent session queues and streams. Once it is
                /// reached, new messages for them are rejected, as if the disk were full. 0: no limit.
                total_session_bytes: u64 = 0, "TotalPersistentSessionSpaceBytes" in 0..=u64::MAX, "B";
                /// Tenant quota for topics with a retained message. Retained messages on additional topics are
                /// rejected, as if the disk were full. 0: no limit.
                total_retain_topics: u64 = 0, "TotalRetainTopics" in 0..=u64::MAX, "topics";
                /// Tenant quota for retained messages, including topics and properties. Messages that would exceed it
                /// are rejected, as if the disk were full. 0: no limit.
                total_retain_bytes: u64 = 0, "TotalRetainMessageSpaceBytes" in 0..=u64::MAX, "B";
                /// Tenant quota for inbound bandwidth across the cluster. Clients that send faster are throttled, not
                /// disconnected. 0: no limit.
                total_inbound_bytes_per_second: u64 = 0, "TotalInboundBytesPerSecond" in 0..=u64::MAX, "B/s";
                /// Number of users up to which the tenant's own API tokens can add more. 0: no limit.
                max_users: u32 = 5000, "MaxUsers" in 0..=4_294_967_295, "users";
                /// The same limit for API tokens.
                max_api_tokens: u32 = 20, "MaxApiTokens" in 0..=4_294_967_295, "tokens";
                /// The same limit for bans.
                max_bans: u32 = 1000, "MaxBans" in 0..=4_294_967_295, "bans";
            }
        }
    };
}
