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
                /// Longest keep-alive of a 5.0 client. 0: no limit. A client that requests a longer one, or none, gets
                /// this value as Server Keep Alive in CONNACK. Clients of 3.1 and 3.1.1 always get the keep-alive that
                /// they request, because their CONNACK has no such field. A smaller value detects lost clients earlier,
                /// but disconnects clients that ignore Server Keep Alive.
                ///
                /// There is no limit by default, because many clients ignore Server Keep Alive (paho-mqtt, MQTT.js) and
                /// would be disconnected. Dead connections end anyway: the system probes them after 120 s of silence
                /// (TCP keepalive).
                max_keep_alive_seconds: u16 = 0, "MaxKeepAliveSeconds" in 0..=65_535, "s";
                /// Shortest keep-alive of a client. A shorter one is raised to this value, and a 5.0 client gets the
                /// value as Server Keep Alive in CONNACK. With a larger value, lost clients are detected later. Clients
                /// without a keep-alive are not affected.
                min_keep_alive_seconds: u16 = 0, "MinKeepAliveSeconds" in 0..=65_534, "s";
                /// Time without any packet after which a client of 3.1 or 3.1.1 is disconnected, even if its keep-alive
                /// is longer or off. These versions cannot inform a client of this limit, so a small value also
                /// disconnects healthy clients that are only idle. A value above 98302 affects only clients without a
                /// keep-alive. 0: only the keep-alive counts.
                max_silence_seconds: u32 = 0, "MaxSilenceSeconds" in 0..=4_294_967_295, "s";
                /// Longest time for which the broker keeps the session of a disconnected client. A longer session
                /// expiry interval is lowered to this value. Sessions of 3.1 and 3.1.1 without Clean Session always get
                /// this value. With a larger value, abandoned sessions and their messages take up space for longer.
                /// 4294967295: sessions may be kept forever.
                ///
                /// The default is 30 days: a device may be off during a holiday, and abandoned sessions are deleted at
                /// last.
                max_session_expiry_seconds: u32 = 2_592_000, "MaxSessionExpirySeconds" in 1..=4_294_967_295, "s";
                /// Shortest time for which the broker keeps the session of a disconnected client. A shorter session
                /// expiry interval is raised to this value. An interval of 0 is not changed: the session then ends with
                /// its connection.
                min_session_expiry_seconds: u32 = 0, "MinSessionExpirySeconds" in 0..=4_294_967_295, "s";
                /// Whether every session ends with its connection. If true, the broker keeps no subscriptions and no
                /// messages for disconnected clients, whatever they request.
                force_transient: bool = false, "ForceTransient";
                /// Maximum size of a packet from a client, including topic and properties. CONNACK announces it to 5.0
                /// clients as Maximum Packet Size. A client that sends a larger packet is disconnected. A larger value
                /// allows larger messages, but a single client can then use more memory. In a cluster, the limit is at
                /// most 12 MiB, because the nodes can't send each other larger messages.
                ///
                /// The default is 8 MiB, because the device list of a zigbee2mqtt with some hundred devices has several
                /// MiB.
                max_user_payload_bytes: u32 = 8_388_608, "MaxUserPayloadBytes" in 1..=268_435_455, "B";
                /// Maximum size of the payload of a will. A client whose will is larger is refused.
                max_last_will_bytes: u32 = 65_536, "MaxLastWillBytes" in 1..=262_144_000, "B";
                /// Whether the wills of connected clients are held back when the broker shuts down normally. If true, a
                /// will is published only if its client does not connect again within 20 s, or within its Will Delay
                /// Interval if that is longer. If false, wills are published as after a lost connection. On a node
                /// without a cluster, the 20 s begin with the next start, also after a crash.
                no_lwt_when_server_shutting_down: bool = true, "NoLWTWhenServerShuttingDown";
                /// Whether the broker checks payloads that a 5.0 client declares as UTF-8. If true, it refuses messages
                /// and wills whose payload is not valid UTF-8.
                payload_format_validation_enabled: bool = true, "PayloadFormatValidationEnabled";
                /// Whether clients may publish retained messages. If false, a client that publishes one is
                /// disconnected, and a client with a retained will is refused.
                retain_enabled: bool = true, "RetainEnabled";
                /// Maximum number of retained messages that a client receives for each topic filter when it subscribes.
                /// The client does not receive further ones. 0: no limit.
                retain_message_match_limit: u32 = 0, "RetainMessageMatchLimit" in 0..=4_294_967_295, "messages";
                /// Whether topic filters may contain the wildcards + and #. If false, a subscription with a wildcard
                /// disconnects a 5.0 client, and is refused to older clients.
                wildcard_subscription_enabled: bool = true, "WildcardSubscriptionEnabled";
                /// Whether 5.0 clients may give their subscriptions identifiers. If false, a client that sends a
                /// subscription identifier is disconnected.
                subscription_identifier_enabled: bool = true, "SubscriptionIdentifierEnabled";
                /// Whether clients may use shared subscriptions, which divide messages among the members of a group. If
                /// false, such a subscription disconnects a 5.0 client, and is refused to older clients.
                shared_subscription_enabled: bool = true, "SharedSubscriptionEnabled";
                /// Highest QoS that clients may use. A client that publishes with a higher QoS is disconnected, and a
                /// client whose will has a higher QoS is refused. Subscriptions with a higher QoS are lowered to this
                /// value.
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
                /// Maximum number of topic aliases in each direction of a connection with a 5.0 client. A larger value
                /// saves bandwidth when a client uses many topics, and needs more memory for each connection. 0: no
                /// topic aliases.
                max_topic_alias: u16 = 10, "MaxTopicAlias" in 0..=65_535, "aliases";
                /// Maximum number of topic filters in one SUBSCRIBE or UNSUBSCRIBE. A packet with more filters gets an
                /// error for each of them.
                ///
                /// The default is high, because gateways subscribe for all their devices at once. While the broker adds
                /// thousands of filters, other subscribers wait for some milliseconds.
                max_topic_filters_per_sub: u16 = 10_000, "MaxTopicFiltersPerSub" in 1..=65_535, "filters";
                /// Maximum number of subscriptions of one session. Further ones are refused with Quota exceeded.
                max_topic_filters_per_inbox: u32 = 65_536, "MaxTopicFiltersPerInbox" in 1..=4_294_967_295, "filters";
                /// Maximum number of connected members that a shared subscription may have on one node. Further ones
                /// are refused with Quota exceeded. Each node counts only its own members, so three nodes allow three
                /// times as many. Members whose session the broker stores do not count and are never refused.
                max_shared_group_members: u32 = 10_000, "MaxSharedGroupMembers" in 1..=4_294_967_295, "members";
                /// Maximum number of shared subscriptions that receive one message. The message is dropped for further
                /// ones.
                max_group_fanout: u32 = 10_000, "MaxGroupFanout" in 1..=4_294_967_295, "groups";
                /// Maximum number of stored sessions that receive one message. The message is dropped for further ones.
                max_persistent_fanout: u64 = 2_147_483_647, "MaxPersistentFanout" in 1..=u64::MAX, "sessions";
                /// Maximum product of the size of a message and the number of stored sessions that receive it. The
                /// message is dropped for further sessions. A larger value lets one large message take up more disk
                /// space.
                max_persistent_fanout_bytes: u64 = 9_223_372_036_854_775_807, "MaxPersistentFanoutBytes" in 1..=u64::MAX, "B";
                /// Maximum number of messages with QoS 1 and 2 that a client may send before the broker has
                /// acknowledged earlier ones. CONNACK announces it to 5.0 clients as Receive Maximum. A 5.0 client that
                /// exceeds it is disconnected. From an older client the broker stops reading until it has acknowledged
                /// earlier messages. Independently of this value, the broker stops reading while 1000 messages of a
                /// client wait to be stored.
                ///
                /// No client can exceed the default. A smaller value can disconnect clients that ignore Receive
                /// Maximum, such as MQTT.js when its application publishes in a loop.
                receiving_maximum: u16 = 65_535, "ReceivingMaximum" in 1..=65_535, "messages";
                /// Maximum number of messages with QoS 1 and 2 that the broker sends to a client before the client has
                /// acknowledged earlier ones. The Receive Maximum of the client applies if it is smaller. A larger
                /// value speeds up delivery over connections with a long round-trip time; a smaller one protects slow
                /// clients.
                sending_maximum: u16 = 1000, "SendingMaximum" in 1..=65_535, "messages";
                /// Maximum number of messages with QoS 1 and 2 that wait for one client while it is disconnected or
                /// slow. SessionInboxFull determines which message is dropped beyond it. With a larger value, a client
                /// can be absent for longer without losing messages, but its session needs more space.
                session_inbox_size: u32 = 10_000, "SessionInboxSize" in 1..=4_294_967_295, "messages";
                /// Maximum total size of the messages that wait for one client while it is disconnected or slow. A
                /// single larger message is still accepted if no other one waits. SessionInboxFull determines which
                /// message is dropped beyond it.
                session_inbox_bytes: u64 = 67_108_864, "SessionInboxBytes" in 1..=u64::MAX, "B";
                /// Message that is dropped when the queue of a session is full (SessionInboxSize, SessionInboxBytes).
                /// DropOldest drops the oldest waiting message, and DropNewest the new one. Reject also drops the new
                /// one, and reports Quota exceeded to its publisher if no other session receives the message and the
                /// broker does not retain it. Only 5.0 clients that publish with QoS 1 or 2 can get this error. A
                /// publisher does not wait for sessions that end with their connection, so Reject has the effect of
                /// DropNewest for them.
                session_inbox_full: FullPolicy = FullPolicy::DropOldest, "SessionInboxFull";
                /// Maximum number of messages per second that one client may publish. A client that was idle may send
                /// the messages of one second at once. A client that exceeds the limit is disconnected. 0: no limit.
                msg_pub_per_sec: u32 = 0, "MsgPubPerSec" in 0..=4_294_967_295, "messages/s";
                /// Maximum number of bytes per second that the broker reads from one connection. A client that sends
                /// more is slowed down, not disconnected. 0: no limit.
                in_bound_band_width: u64 = 0, "InBoundBandWidth" in 0..=u64::MAX, "B/s";
                /// Number of bytes that may wait in memory for a client that has read nothing for 5 s. Beyond it,
                /// messages with QoS 0 are dropped for this client, and other messages wait in the queue of its
                /// session. During these 5 s, 8 times as many bytes may wait. A client that continues to read, even
                /// slowly, gets every message while the node has memory for it (maxOutBoundBufferBytes). A larger value
                /// bridges longer pauses, but needs more memory for each such client.
                ///
                /// The default is 16 MiB, because a camera sends dozens of pictures before its subscriber has read the
                /// first.
                out_bound_buffer_bytes: u64 = 16_777_216, "OutBoundBufferBytes" in 65_536..=u64::MAX, "B";
                /// Maximum number of bytes per second that the broker writes to one connection. Further data waits. 0:
                /// no limit.
                out_bound_band_width: u64 = 0, "OutBoundBandWidth" in 0..=u64::MAX, "B/s";
                /// Whether the clients of the tenant may connect. If it becomes false, the connected ones are
                /// disconnected, and no will of the tenant is published.
                enabled: bool = true, "Enabled";
                /// Group of the nodes that accept the clients of the tenant: those with this value of the label `group`
                /// (clusterConfig.labels). These nodes refuse the clients of tenants with another group or none. Empty:
                /// the nodes that belong to no tenant's group.
                node_group: Option<String> = None, "NodeGroup";
                /// Quota: maximum number of connected clients of the tenant in the whole cluster. Further ones are
                /// refused with Quota exceeded (0x97; 3.1 and 3.1.1: return code 3). 0: no limit.
                total_connections: u64 = 0, "TotalConnections" in 0..=u64::MAX, "clients";
                /// Quota: maximum number of clients of the tenant that connect in one second. Further ones are refused
                /// with Quota exceeded. 0: no limit.
                total_connect_per_second: u64 = 0, "TotalConnectPerSecond" in 0..=u64::MAX, "clients/s";
                /// Quota: maximum number of sessions that the broker stores for the tenant. It stores a session that
                /// outlives its connection or has a will, whether the client is connected or not. A client that would
                /// need one more is refused with Quota exceeded. 0: no limit. Another name of this key is
                /// MaxSessionsPerTenant.
                total_persistent_sessions: u64 = 0, "TotalPersistentSessions" in 0..=u64::MAX, "sessions";
                /// Quota: maximum number of subscriptions in all persistent sessions of the tenant. Further ones are
                /// refused with Quota exceeded. 0: no limit.
                total_persistent_subscriptions: u64 = 0, "TotalPersistentSubscriptions" in 0..=u64::MAX, "filters";
                /// Quota: maximum number of subscriptions of the tenant that end with their connection. Further ones
                /// are refused with Quota exceeded. 0: no limit.
                total_transient_subscriptions: u64 = 0, "TotalTransientSubscriptions" in 0..=u64::MAX, "filters";
                /// Quota: size of the messages in all queues of the tenant's persistent sessions. From this size on,
                /// messages for these sessions are refused, as with a full disk. 0: no limit.
                total_session_bytes: u64 = 0, "TotalPersistentSessionSpaceBytes" in 0..=u64::MAX, "B";
                /// Quota: maximum number of the tenant's topics with a retained message. Retained messages on further
                /// topics are refused, as with a full disk. 0: no limit.
                total_retain_topics: u64 = 0, "TotalRetainTopics" in 0..=u64::MAX, "topics";
                /// Quota: maximum size of the payloads of the tenant's retained messages. Messages that would exceed it
                /// are refused, as with a full disk. 0: no limit.
                total_retain_bytes: u64 = 0, "TotalRetainMessageSpaceBytes" in 0..=u64::MAX, "B";
                /// Quota: maximum number of bytes per second that the cluster reads from all clients of the tenant.
                /// Clients that send more are slowed down, not disconnected. 0: no limit.
                total_inbound_bytes_per_second: u64 = 0, "TotalInboundBytesPerSecond" in 0..=u64::MAX, "B/s";
            }
        }
    };
}
