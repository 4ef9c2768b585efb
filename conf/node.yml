# Every configuration key with its default value. Using this file is the same as using no configuration file.
#
#   hermod start --config conf/node.yml
#   hermod config check --config conf/node.yml        reports all errors in a file at once
#   hermod config print --config conf/node.yml        prints the effective values and the source of each
#
# You can also set a key on the command line (-D mqttServiceConfig.server.tcpListener.port=1884) or in the environment
# (HERMOD_mqttServiceConfig__server__tcpListener__port=1884, with `__` for each dot, in upper or lower case). The
# command line overrides the environment, which overrides the file. Relative paths are resolved from the working
# directory. Sizes and durations may have a unit, such as 1.5GB, 64MiB, 90s or 1d12h.
#
# On SIGHUP, a node applies changes to the keys marked [reload], and logs which other changed keys need a restart.
#
# A node refuses to start with an unknown key, an invalid value or an unreadable file. It accepts BifroMQ configuration
# files, including `mqttServerConfig` from versions 2 and 3, and warns about each key that has no effect in Hermod.

# Directory for all persistent data. It is created if missing. Only one process can use it at a time.
dataDir: ./data

# MQTT listeners and connection limits.
mqttServiceConfig:
  # As in BifroMQ, all keys are nested under `server`.
  server:
    # MQTT over TCP.
    tcpListener:
      # Enables the listener. (true or false)
      enable: true
      # Addresses to bind: an IP address, `localhost` (127.0.0.1 and ::1), `*` (all), or a list of these.
      # If other machines can reach an address, clients must authenticate (see allowAnonymous).
      host: [127.0.0.1, "::1"]
      # TCP port. (1 to 65535)
      port: 1883
      # PROXY protocol (versions 1 and 2), which lets a proxy such as HAProxy pass on the client's address.
      proxyProtocol:
        # Whether connections begin with a PROXY header.
        # - `off`: no headers. A connection that begins with one is closed.
        # - `optional`: connections from trustedAddresses may begin with a header.
        # - `required`: accepts only connections from trustedAddresses, and only with a header. All others are closed.
        mode: "off"
        # Addresses and networks of trusted proxies, such as `[10.0.0.0/8, 192.0.2.7]`. Connections from anywhere else
        # are closed if they send a header.
        trustedAddresses: []
      # Maximum concurrent connections to this listener. Additional connections are closed immediately. 0: only the
      # node's limit applies. (0 to 10000000)
      maxConnections: 0
      # Overrides the top-level allowAnonymous for this listener. Empty: `false` if the listener has its own users,
      # otherwise the top-level value.
      allowAnonymous:
      # Authentication and authorization for this listener. Empty keys are inherited from the top-level auth section.
      # See docs/access.md.
      auth:
        # Users file. Replaces the top-level auth.usersFile and auth.providers.
        usersFile:
        # Authentication providers. These replace the top-level auth.usersFile and auth.providers.
        providers: []
        # Whether to use the username as the client id.
        userIsClientId:
        # ACL file. Replaces the top-level auth.aclFile.
        aclFile:

    # MQTT over TLS 1.2 and 1.3. Keys without a comment have the same meaning as for tcpListener.
    tlsListener:
      enable: false
      host: [127.0.0.1, "::1"]
      port: 8883
      # TLS certificates. Changed files are reloaded every auth.reloadIntervalSec. Connections stay open unless their
      # client certificate is revoked or its CA removed. If a file is invalid, the previous certificates stay in use.
      # Server and client keys can be RSA (at least 2048 bits), P-256, P-384 or Ed25519, but not P-521.
      sslConfig:
        # PEM file with the server's certificate chain, leaf certificate first. Required if the listener is enabled.
        certFile:
        # PEM file with the certificate's unencrypted private key. Required if the listener is enabled.
        keyFile:
        # PEM file with the CA certificates used to verify clients. Required unless clientAuth is NONE. If certFile has
        # only the server's certificate, the node also takes its intermediate CAs from this file.
        trustCertsFile:
        # PEM file with revocation lists (CRLs) for client certificates. Empty: revocation is not checked.
        # The whole chain is checked, so the file needs a CRL from every CA up to the root. If one is missing, all
        # clients with certificates from that CA are refused, but intermediate CAs in trustCertsFile stay trusted.
        crlFile:
        # Client certificate authentication (mTLS). `NONE`: no certificate is needed. `OPTIONAL`: a certificate is
        # verified if the client sends one. `REQUIRED`: the handshake fails without a valid certificate.
        clientAuth: NONE
        # Whether to accept X.509 version 1 client certificates, as Mosquitto does. They must be signed directly by a CA
        # in trustCertsFile. (true or false)
        legacyCertificates: false
      proxyProtocol:
        mode: "off"
        trustedAddresses: []
      maxConnections: 0
      allowAnonymous:
      auth:
        usersFile:
        providers: []
        userIsClientId:
        aclFile:

    # MQTT over WebSocket (subprotocol `mqtt`). Keys without a comment have the same meaning as for tcpListener.
    wsListener:
      enable: true
      host: [127.0.0.1, "::1"]
      port: 8080
      # URL path of the WebSocket endpoint. Clients can also connect without a path. Other paths return 404.
      wsPath: /mqtt
      # Origins allowed to connect, such as `[https://app.example.org, "http://localhost:3000"]`. Others get 403.
      # Empty: any web page may connect, but pages from other hosts need a password (see allowAnonymous).
      # Non-browser clients send no origin and are not affected.
      allowedOrigins: []
      # Interval between WebSocket pings. 0: no pings. (0 to 3600 s)
      # Pings keep proxies from closing idle connections, which nginx does after 60 s.
      pingIntervalSec: 30
      proxyProtocol:
        mode: "off"
        trustedAddresses: []
      maxConnections: 0
      allowAnonymous:
      auth:
        usersFile:
        providers: []
        userIsClientId:
        aclFile:

    # MQTT over WebSocket over TLS. The keys have the same meaning as for tlsListener and wsListener.
    wssListener:
      enable: false
      host: [127.0.0.1, "::1"]
      port: 8443
      wsPath: /mqtt
      allowedOrigins: []
      pingIntervalSec: 30
      sslConfig:
        certFile:
        keyFile:
        trustCertsFile:
        crlFile:
        clientAuth: NONE
        legacyCertificates: false
      proxyProtocol:
        mode: "off"
        trustedAddresses: []
      maxConnections: 0
      allowAnonymous:
      auth:
        usersFile:
        providers: []
        userIsClientId:
        aclFile:

    # Any number of additional named listeners, each on its own port. They take the same keys as the listeners above,
    # plus `protocol`, which is `tcp` (default), `tls`, `ws` or `wss`:
    #   listeners:
    #     cameras: {port: 1884, host: 192.0.2.1, auth: {usersFile: cameras.txt}}
    #     partners: {protocol: tls, port: 8884, host: "*", sslConfig: {certFile: a.pem, keyFile: a.key}}
    listeners:
    # Time that a new connection has to send a complete CONNECT before it is closed. This includes the TLS handshake,
    # PROXY header and HTTP upgrade, but not password verification. (1 to 300 s)
    # The default allows for a TLS handshake over a radio link with a 5 s round-trip time.
    connTimeoutSec: 20
    # Time to wait for the next byte of a partially received packet before closing the connection (reason code 0x83 in
    # MQTT 5.0). The whole packet may take longer: 100 kB takes minutes over a slow modem. (1 to 3600 s)
    # The timer stops while the broker pauses reading because of InBoundBandWidth or too many in-flight messages.
    packetTimeoutSec: 20
    # Maximum new connections per second across all listeners. The rest wait in the kernel's backlog. (1 to 1000000)
    maxConnPerSec: 10000
    # Maximum concurrent TLS handshakes across all listeners. Additional connections are closed immediately. Connections
    # that have not sent anything yet are not counted. (1 to 1000000)
    maxTlsHandshakes: 1000
    # Maximum concurrent connections to the node. Additional connections are closed immediately. 0: as many as the open
    # file limit allows. (0 to 10000000)
    maxConnections: 0
    # Maximum size of a CONNECT packet, capped at MaxUserPayloadBytes. This limits the memory that unauthenticated
    # clients can use. The default fits the largest will (64 KiB) plus 32 KiB for everything else. (1024 to 1048576 B)
    maxConnectByteSize: 98304
    # Maximum amount of outgoing data that the node buffers for all clients together. 0: a quarter of the machine's or
    # container's memory. (0 to 2⁶⁴-1 B)
    # A client's buffer may grow until it is as large as the space that is still free, so a single slow client can use
    # half of the total. Its QoS 0 messages are then dropped, and counted with the cause slow_receiver in
    # hermod_messages_dropped_total.
    # The queues of clean sessions are in memory too, and share a second budget of this size in the same way. A queue
    # that reaches its share is full (see SessionInboxFull).
    maxOutBoundBufferBytes: 0
    # Number of threads that serve connections. 0: half the CPU cores, which leaves the other half for the replicated
    # stores. (0 to 1024)
    workerThreads: 0
    # Grace period for connections to close at shutdown. Any that remain are closed forcibly. (1 to 300 s)
    shutdownGraceSec: 5

# HTTP server for the dashboard (/), the API (/api/v1), /health, /ready and /metrics. See docs/management.md for
# permissions.
apiServerConfig:
  # Enables the HTTP server. (true or false)
  enable: true
  # Addresses to bind, as for tcpListener. Without an API token, other machines can read health, metrics and cluster
  # state, but cannot read messages or change anything. See docs/management.md.
  host: 127.0.0.1
  # TCP port for HTTP. (1 to 65535)
  httpPort: 8091
  # Requires TLS on this port. (true or false)
  enableSSL: false
  # Certificates, as for mqttServiceConfig.server.tlsListener.
  sslConfig:
    certFile:
    keyFile:
    trustCertsFile:
    crlFile:
    clientAuth: NONE
    legacyCertificates: false
  # API token that grants full access, sent as `Authorization: Bearer …`. It must have at least 16 characters, and can
  # be given as a literal, `file:PATH` or `env:NAME`. Use `hermod token` to create tokens with fewer permissions.
  # If this key is empty, local processes that run as the node's user have full access without a token, unless they are
  # proxies.
  token:

# Whether clients may connect without a username.
# - `only-loopback`: only local clients may. This includes clients for which a trusted local proxy sends a loopback
#   address in the PROXY header, but not clients behind other proxies or web pages from other hosts. See docs/access.md.
# - `true`: any client may.
# - `false`: no client may. Requires auth.usersFile or auth.providers.
# - Empty: `false` if either of those keys is set. Otherwise `only-loopback`, and the node refuses to start if other
#   machines can reach a listener.
allowAnonymous:

# Authentication and authorization.
auth:
  # File of usernames and password hashes (argon2id), managed with `hermod user add --file`. If this key is empty,
  # clients are authenticated only if auth.providers is set.
  # If one address tries ten different wrong passwords for a user within a minute, that user is locked out from that
  # address for five minutes. The lockout is logged and does not affect other users. Clients behind a proxy all share
  # its address unless proxyProtocol is enabled.
  # Each password is verified once after startup, and connecting clients queue for this check. If every device has its
  # own account, long random passwords (`hermod user add --generate`) are much faster to verify. See docs/access.md.
  usersFile:
  # Authentication providers, tried in order before usersFile. `[clusterUsers]` accepts the cluster-wide users created
  # with `hermod user add`. Other providers check client certificates, JWTs or additional users files (docs/access.md):
  # `[{certificate: {name: commonName}}, {jwt: {…}}]`
  providers: []
  # Whether to use the username as the client id, which limits each user to one connection and one session.
  # (true or false)
  userIsClientId: false
  # File of ordered ACL rules for connecting, publishing, subscribing and retaining (see conf/acl.yml). Empty: only the
  # client's own rules and those from `hermod acl set` apply. Without any rules, clients may do anything except publish
  # to topics that start with `$`.
  aclFile:
  # Renamed users, as a list of `old=new`. Each session belongs to a user, so a device needs an entry here to resume its
  # session under a new username. Otherwise it is refused until the session expires. See docs/access.md.
  renamedUsers: []
  # How often to check the users, ACL and certificate files for changes and reload them. If a file is invalid, the
  # previous version stays in effect and `hermod status` reports the error. SIGHUP always triggers a reload. 0: reload
  # only on SIGHUP. (0 to 86400 s) [reload]
  reloadIntervalSec: 5
  # Reason code for a denied subscription in MQTT 5.0: `not-authorized` (0x87) or `generic` (0x80). MQTT 3.1 and 3.1.1
  # clients always get 0x80.
  subAckDeniedCode: not-authorized

# Client features and limits, named as in BifroMQ. You can also set them without the section name:
# `-D MaxTopicLevels=16` [reload]
tenantSettings:
  # Whether clients may connect with MQTT 3.1. (true or false)
  MQTT3Enabled: true
  # Whether clients may connect with MQTT 3.1.1. (true or false)
  MQTT4Enabled: true
  # Whether clients may connect with MQTT 5.0. (true or false)
  MQTT5Enabled: true
  # Maximum keep-alive for MQTT 5.0 clients. 0: no limit. A client that requests a longer one, or none, gets this value
  # as Server Keep Alive in CONNACK. MQTT 3.1 and 3.1.1 have no such field, so those clients are not affected.
  # (0 to 65535 s)
  # A lower value detects dead clients sooner, but disconnects clients that ignore Server Keep Alive, such as paho-mqtt.
  # For that reason, there is no limit by default. Dead connections are still detected by TCP keepalive, which starts
  # probing after 120 s of inactivity.
  MaxKeepAliveSeconds: 0
  # Minimum keep-alive. A shorter one is raised to this value, which MQTT 5.0 clients get as Server Keep Alive in
  # CONNACK. A higher value delays the detection of dead clients. Clients that disable keep-alive are not affected.
  # (0 to 65534 s)
  MinKeepAliveSeconds: 0
  # Idle timeout for MQTT 3.1 and 3.1.1 clients. A client that sends nothing for this long is disconnected, even if its
  # keep-alive is longer or disabled. These clients cannot be told about the limit, so a low value also disconnects
  # healthy, idle clients. Values above 98302 affect only clients that disable keep-alive. 0: only the keep-alive
  # applies. (0 to 4294967295 s)
  MaxSilenceSeconds: 0
  # Maximum time to keep a disconnected client's session. Longer session expiry intervals are capped at this value, and
  # persistent MQTT 3.1 and 3.1.1 sessions always use it. With a higher value, abandoned sessions and their messages
  # take up space for longer. 4294967295: sessions may be kept forever. (1 to 4294967295 s)
  # The default of 30 days lets a device stay off during a vacation, but still cleans up abandoned sessions.
  MaxSessionExpirySeconds: 2592000
  # Minimum time to keep a disconnected client's session. Shorter session expiry intervals are raised to this value,
  # except for 0, which still ends the session on disconnect. (0 to 4294967295 s)
  MinSessionExpirySeconds: 0
  # Whether to treat every session as a clean session. If true, the broker keeps no subscriptions or messages for
  # disconnected clients, regardless of what they request. (true or false)
  ForceTransient: false
  # Maximum size of an incoming packet, including the topic and properties. MQTT 5.0 clients get it as Maximum Packet
  # Size in CONNACK. A client that sends a larger packet is disconnected. A higher value lets a single client use more
  # memory. (1 to 268435455 B) [restart]
  # In a cluster, the limit is capped at 12 MiB, because nodes cannot exchange larger messages.
  # The default of 8 MiB fits the device list that zigbee2mqtt publishes for several hundred devices.
  MaxUserPayloadBytes: 8388608
  # Maximum payload size of a will message. A client with a larger will is refused. (1 to 262144000 B)
  MaxLastWillBytes: 65536
  # Whether to delay will messages when the broker shuts down gracefully. If true, a will is published only if its
  # client does not reconnect within 20 s, or within its Will Delay Interval if that is longer. If false, a shutdown is
  # treated like a lost connection. (true or false)
  # On a standalone node, clients have nowhere else to reconnect, so the 20 s start when the node is running again. This
  # also applies after a crash.
  NoLWTWhenServerShuttingDown: true
  # Whether to validate payloads that an MQTT 5.0 client declares as UTF-8. If true, messages and wills with invalid
  # UTF-8 are rejected. (true or false)
  PayloadFormatValidationEnabled: true
  # Whether clients may publish retained messages. If false, a client that publishes one is disconnected, and a client
  # with a retained will is refused. (true or false)
  RetainEnabled: true
  # Maximum number of retained messages delivered per topic filter when a client subscribes. The rest are skipped. 0: no
  # limit. (0 to 4294967295 messages)
  RetainMessageMatchLimit: 0
  # Whether topic filters may contain the wildcards + and #. If false, an MQTT 5.0 client that uses one is disconnected.
  # For older clients, the subscription is rejected. (true or false)
  WildcardSubscriptionEnabled: true
  # Whether MQTT 5.0 clients may use subscription identifiers. If false, a client that sends one is disconnected.
  # (true or false)
  SubscriptionIdentifierEnabled: true
  # Whether clients may use shared subscriptions, which distribute messages among their members. If false, an MQTT 5.0
  # client that requests one is disconnected. For older clients, the subscription is rejected. (true or false)
  SharedSubscriptionEnabled: true
  # Highest QoS that clients may use. A client that publishes with a higher QoS is disconnected, and a client whose will
  # has a higher QoS is refused. Subscriptions are downgraded to this QoS. (0 to 2)
  MaximumQoS: 2
  # Maximum number of levels in a topic name or topic filter; a/b/c has three. Messages and subscriptions with more
  # levels are refused. (1 to 65535 levels)
  MaxTopicLevels: 128
  # Maximum length of each level of a topic name or topic filter, in bytes. Messages and subscriptions with a longer
  # level are refused. (1 to 65535 B)
  MaxTopicLevelLength: 65535
  # Maximum length of a topic name or topic filter, in bytes. For a shared subscription, the prefix `$share/GROUP/` does
  # not count. Messages and subscriptions with longer topics are refused. (1 to 65535 B)
  MaxTopicLength: 65535
  # Maximum number of topic aliases in each direction of an MQTT 5.0 connection. A higher value saves bandwidth when a
  # client uses many topics, but takes more memory per connection. 0: topic aliases are disabled. (0 to 65535 aliases)
  MaxTopicAlias: 10
  # Maximum number of topic filters in one SUBSCRIBE or UNSUBSCRIBE. If a packet has more, all of its filters are
  # rejected. (1 to 65535 filters)
  # The default is high because gateways subscribe for all their devices at once. Adding thousands of filters delays
  # other subscribers by a few milliseconds.
  MaxTopicFiltersPerSub: 10000
  # Maximum number of subscriptions per session. Additional subscriptions are rejected with Quota exceeded.
  # (1 to 4294967295 filters)
  MaxTopicFiltersPerInbox: 65536
  # Maximum number of connected members of a shared subscription. Additional members are rejected with Quota exceeded.
  # The limit applies per node, so three nodes allow three times as many. Members whose session is stored, such as those
  # with persistent sessions, are not counted and are never rejected. (1 to 4294967295 members)
  MaxSharedGroupMembers: 10000
  # Maximum number of shared subscriptions that one message is delivered to. The rest do not receive it.
  # (1 to 4294967295 groups)
  MaxGroupFanout: 10000
  # Maximum number of persistent sessions that one message is delivered to. The rest do not receive it.
  # (1 to 2⁶⁴-1 sessions)
  MaxPersistentFanout: 2147483647
  # Maximum amount of queue space that one message may take, calculated as its size multiplied by the number of
  # persistent sessions that receive it. Sessions beyond the limit do not receive the message. A higher value lets one
  # large message take up more disk space. (1 to 2⁶⁴-1 B)
  MaxPersistentFanoutBytes: 9223372036854775807
  # Maximum number of in-flight (unacknowledged) QoS 1 and 2 messages from a client. MQTT 5.0 clients get it as Receive
  # Maximum in CONNACK and are disconnected if they exceed it. For older clients, the broker pauses reading until it has
  # acknowledged earlier messages. Regardless of this value, it also pauses while a client has 1000 messages waiting to
  # be stored. (1 to 65535 messages)
  # No client can exceed the default. A lower value can disconnect clients that ignore Receive Maximum, such as an
  # MQTT.js application that publishes in a loop.
  ReceivingMaximum: 65535
  # Maximum number of in-flight (unacknowledged) QoS 1 and 2 messages to a client. The client's Receive Maximum applies
  # if it is lower. A higher value improves throughput on high-latency connections; a lower one protects slow clients.
  # (1 to 65535 messages)
  SendingMaximum: 1000
  # Maximum number of QoS 1 and 2 messages queued for an offline or slow client. SessionInboxFull determines what
  # happens at the limit. A higher value lets a client stay offline longer without losing messages, but takes more
  # space. (1 to 4294967295 messages)
  SessionInboxSize: 10000
  # Maximum total size of the messages queued for an offline or slow client. An empty queue still accepts a single
  # larger message. SessionInboxFull determines what happens at the limit. (1 to 2⁶⁴-1 B)
  SessionInboxBytes: 67108864
  # Overflow policy for a full session queue (SessionInboxSize, SessionInboxBytes).
  # - `DropOldest`: drop the oldest queued message.
  # - `DropNewest`: drop the new message.
  # - `Reject`: drop the new message. If it is not retained and no other session receives it, the publisher gets Quota
  #   exceeded (MQTT 5.0 with QoS 1 or 2 only). For clean sessions, this behaves like `DropNewest`, because publishers
  #   do not wait for them.
  SessionInboxFull: DropOldest
  # Maximum publish rate per client. An idle client may send one second's worth of messages in a burst. A client that
  # exceeds the limit is disconnected. 0: no limit. (0 to 4294967295 messages/s)
  MsgPubPerSec: 0
  # Maximum inbound bandwidth per connection. A client that sends faster is throttled, not disconnected. 0: no limit.
  # (0 to 2⁶⁴-1 B/s)
  InBoundBandWidth: 0
  # Maximum amount of data buffered in memory for a stalled client, that is, one that has read nothing for 5 s. Above
  # the limit, the client's QoS 0 messages are dropped and its other messages stay in its session queue. A higher value
  # tolerates longer pauses, but takes more memory per stalled client. (65536 to 2⁶⁴-1 B)
  # During the first 5 s of a pause, the buffer may grow to 8 times this size. A client that keeps reading, however
  # slowly, gets every message as long as the node has memory for it (see maxOutBoundBufferBytes).
  # The default is 16 MiB because a camera can send dozens of images before its subscriber reads the first.
  OutBoundBufferBytes: 16777216
  # Maximum outbound bandwidth per connection. Excess data is delayed. 0: no limit. (0 to 2⁶⁴-1 B/s)
  OutBoundBandWidth: 0
  # Whether the tenant's clients may connect. Setting it to false disconnects them, and drops the wills that are due
  # while it is false. (true or false)
  Enabled: true
  # Pins the tenant's clients to the nodes whose `group` label (clusterConfig.labels) has this value. Those nodes refuse
  # tenants that have a different group or none. Empty: use the nodes that are not in any tenant's group.
  NodeGroup:
  # Tenant quota for connected clients across the cluster. Additional clients are refused with Quota exceeded (0x97, or
  # return code 3 in MQTT 3.1 and 3.1.1). 0: no limit. (0 to 2⁶⁴-1 clients)
  TotalConnections: 0
  # Tenant quota for new connections per second. Additional clients are refused with Quota exceeded. 0: no limit.
  # (0 to 2⁶⁴-1 clients/s)
  TotalConnectPerSecond: 0
  # Tenant quota for persistent sessions, whether or not their clients are connected. A client that would exceed the
  # quota is refused with Quota exceeded. MaxSessionsPerTenant is an alias for this key. 0: no limit.
  # (0 to 2⁶⁴-1 sessions)
  TotalPersistentSessions: 0
  # Tenant quota for subscriptions in persistent sessions. Additional subscriptions are rejected with Quota exceeded. 0:
  # no limit. (0 to 2⁶⁴-1 filters)
  TotalPersistentSubscriptions: 0
  # Tenant quota for subscriptions in clean sessions. Additional subscriptions are rejected with Quota exceeded. 0: no
  # limit. (0 to 2⁶⁴-1 filters)
  TotalTransientSubscriptions: 0
  # Tenant quota for the total size of the messages in persistent session queues and streams. Once it is reached, new
  # messages for them are rejected, as if the disk were full. 0: no limit. (0 to 2⁶⁴-1 B)
  TotalPersistentSessionSpaceBytes: 0
  # Tenant quota for topics with a retained message. Retained messages on additional topics are rejected, as if the disk
  # were full. 0: no limit. (0 to 2⁶⁴-1 topics)
  TotalRetainTopics: 0
  # Tenant quota for retained messages, including topics and properties. Messages that would exceed it are rejected, as
  # if the disk were full. 0: no limit. (0 to 2⁶⁴-1 B)
  TotalRetainMessageSpaceBytes: 0
  # Tenant quota for inbound bandwidth across the cluster. Clients that send faster are throttled, not disconnected. 0:
  # no limit. (0 to 2⁶⁴-1 B/s)
  TotalInboundBytesPerSecond: 0
  # Number of users up to which the tenant's own API tokens can add more. 0: no limit. (0 to 4294967295 users)
  MaxUsers: 5000
  # The same limit for API tokens. (0 to 4294967295 tokens)
  MaxApiTokens: 20
  # The same limit for bans. (0 to 4294967295 bans)
  MaxBans: 1000

# Per-tenant overrides of tenantSettings, such as `acme: {TotalConnections: 5000}`. Configure the same values on all
# nodes, or use `hermod tenant set`, which takes precedence (docs/tenants.md). [reload]
tenants:

# Streams to create at startup if they don't exist, such as
# `telemetry: {topics: 'dev/+/data/#', keep: 7d, maxSize: 5GB}`. You can also set `partitions` and `key`. A name such as
# `acme/telemetry` assigns the stream to a tenant. Existing streams can only be modified with `hermod stream change`
# (docs/streams.md).
streams:

# Bridges to other brokers, such as `center: {remote: {url: 'mqtt://host'}, topics: [{topic: 'sensors/#'}]}`. Configure
# the same bridges on all nodes, or use `hermod bridges set` (docs/bridges.md).
bridges:

# The three replicated stores: subscription routes, persistent sessions and retained messages.
stateStoreConfig:
  # Durability of acknowledged messages.
  # - `fsync`: an acknowledged message is on disk.
  # - `os`: it is in the operating system's page cache, so it survives a process crash but not a power failure.
  durability: fsync
  # Which voters must have a message before it is acknowledged. Use the same value on all nodes. docs/recovery.md
  # compares what each policy can lose.
  # - `majority`: more than half of them (a quorum).
  # - `insync`: all of them. A voter that lags or is unresponsive for a second loses its vote until it catches up.
  ackPolicy: majority
  # Maximum disk space for archived replicas on this node (see `hermod archive list`). Above it, the oldest archives are
  # deleted, but each store's newest archive is kept. (0 to 2⁶⁴-1 B)
  archiveMaxBytes: 10737418240
  # How long to keep an archived replica. (1 to 36500 days)
  archiveMaxDays: 30
  # Whether to refuse clients until a full backup has been restored into the cluster. This keeps clients from starting
  # new sessions before their old ones are back (docs/backups.md). It has no effect after the restore. (true or false)
  awaitRestore: false
  # Whether to refuse clients and hold bridges until `hermod import` has loaded a Mosquitto database, so that its
  # sessions miss no message (docs/access.md). It has no effect after that import, or after a full restore.
  # (true or false)
  awaitImport: false
  # Disk usage (as `df` reports it for dataDir) at which the node raises a warning in its log, /health, /ready and
  # hermod_disk_alarm. 100: never. (1 to 100 %)
  diskAlarmPercent: 90
  # Disk usage at which the node rejects messages that it would have to store. MQTT 5.0 clients get 0x97, and older
  # clients get no acknowledgment. QoS 0, existing connections and operations that free space keep working. Regardless
  # of this value, Hermod keeps 64 MiB free. 100: never. (1 to 100 %)
  diskRefusePercent: 95
  # Maximum memory for the caches and write buffers of stored data. RocksDB gets three quarters, but at least 32 MiB,
  # and the rest caches about 150 bytes per updated retained topic. The caches grow only while keys are updated. 0: an
  # eighth of the machine's or container's memory. (0 to 2⁶⁴-1 B)
  engineMemoryBytes: 0

  # The route store, which maps topic filters to subscribers, and holds users, tokens, bans and settings.
  distWorkerConfig:
    # Number of Raft voters. A message is acknowledged once a majority of them (a quorum) have it. A smaller cluster
    # starts with fewer voters and adds more as nodes join. Use an odd number: an even one adds no fault tolerance and
    # is rounded down. (1 to 15)
    # You can also set dist_worker_range_voter_count in the environment or with -D. The other stores use
    # inbox_store_range_voter_count and retain_store_range_voter_count.
    votersPerRange: 3
    # How long RecoveryBalancer waits after quorum is lost before it acts. Applies only if RecoveryBalancer is listed
    # below. (0 to 86400000 ms)
    # You can also set dist_worker_recovery_timeout_millis in the environment or with -D. The other stores use
    # inbox_store_recovery_timeout_millis and retain_store_recovery_timeout_millis.
    recoveryTimeoutMillis: 10000
    # Balancers, which place and move replicas.
    balanceConfig:
      # A list of balancer names, or a mapping of names to options. Setting this key replaces the default balancers,
      # marked `*` below.
      #   ReplicaCntBalancer *   maintains the number of voters and learners, and replaces lost ones
      #     votersPerRange: 3             overrides the key of the same name above
      #     learnersPerRange: -1          inboxStoreConfig only: non-voting replicas, 0 to 1000; -1: one on each
      #                                   remaining node. With 0, those nodes serve clients without storing
      #                                   their sessions
      #     replaceDeadAfterSec: 300      seconds before a dead node's replicas are replaced, 1 to 2592000. If
      #                                   unset, an empty node that joins meanwhile takes over after 30 s
      #     replaceLeftAfterSec: 30       the same for a node that shut down gracefully, 0 to 2592000
      #     spreadVotersOver: rack        spreads voters across the values of this label (clusterConfig.labels)
      #   RangeLeaderBalancer *  distributes the Raft leaders of all stores across nodes
      #   RangeSplitBalancer *   inboxStoreConfig only: splits the sessions into eight ranges, so that each
      #                          node stores only some of them. The split cannot be undone
      #     fromNodes: 4                  cluster size that triggers the split, 1 to 1000; unset: one more
      #                                   than votersPerRange, but never below three voters
      #     fromBytes: 1000000000         size on disk that triggers the split; unset: only a note, from 1 GB
      #     fromBusy: 50                  the same for the range's busy time, in percent of the last minute
      #   RecoveryBalancer       recovers from quorum loss; may lose acknowledged messages (docs/recovery.md)
      #     mode: lossy                   or safe: acts only if no acknowledged message can be missing
      #     timeoutMillis: 10000          overrides recoveryTimeoutMillis above
      #     timeoutAfterStartMillis: 300000  the same for nodes not seen since this node started, because they
      #                                   may still be booting after a power outage; 0 to 86400000
      # These balancers are always enabled. Use a mapping to set their options:
      #   RangeBootstrapBalancer             creates the first replica in a new cluster
      #     bootstrapTimeoutSec: 5        seconds to wait for a majority of the seeds, 0 to 86400; unset: no limit
      #   RedundantRangeRemovalBalancer      undoes a recovery if quorum was not actually lost
      #   UnreachableReplicaRemovalBalancer  removes learners whose node has lost the replica
      #     suspicionSec: 10              seconds for which the node must report the loss, 1 to 86400
      # BifroMQ's class names are accepted. DistWorkerSplitBalancer has no effect.
      # A list can also contain your own balancer plugins (docs/balancers.md):
      #   - ReplicaCntBalancer
      #   - exec: [/etc/hermod/my-policy.py]
      #     timeoutMillis: 1000           response timeout, 10 to 60000
      #     maxMemoryMiB: 512             memory limit, 16 to 65536
      balancers:

  # The session store, which holds persistent sessions and their queues.
  inboxStoreConfig:
    votersPerRange: 3
    recoveryTimeoutMillis: 10000
    balanceConfig:
      balancers:

  # The retained message store.
  retainStoreConfig:
    votersPerRange: 3
    recoveryTimeoutMillis: 10000
    balanceConfig:
      balancers:

# Cluster membership and networking (docs/cluster.md). With port 0 and no addresses, the node runs standalone and opens
# no cluster port.
clusterConfig:
  # Cluster name. Nodes join each other only if their cluster names match.
  env:
  # Human-readable node name, such as `hall-2`: up to 63 letters, digits, `-`, `_` and `.`. It appears in the dashboard,
  # command output and logs, and commands accept it as an argument. Empty: the address is shown instead.
  name:
  # Node labels for use by balancers, such as `{rack: a}`. ReplicaCntBalancer can use them to spread voters across racks
  # (spreadVotersOver).
  labels:
  # Address at which clients reach this node or its node group, such as `blue.example.org:8883`. Other nodes send it as
  # the Server Reference when they redirect an MQTT 5.0 client here, either because they do not serve its tenant
  # (docs/tenants.md) or because they are in a standby region (docs/regions.md).
  clientAddress:
  # IP address to bind, for both UDP and TCP. `*` binds all IPv4 addresses and requires advertiseHost. Empty: 127.0.0.1.
  # An address that other machines can reach requires secret, tls or `insecure: true`.
  host:
  # Cluster port, for both UDP and TCP. 0: the node runs standalone. (0 to 65535)
  port: 0
  # IP address or DNS name at which other nodes reach this one, if it differs from host.
  advertiseHost:
  # Seed nodes to contact at startup, as a list or comma-separated string of `host:port`. The node retries until one
  # responds. Use the same list on all nodes; it may include the node itself.
  # If this key and clusterDomainName are both empty, a node without data bootstraps a cluster by itself, unless a
  # running cluster contacts it within 6 s.
  seedEndpoints:
  # DNS name that resolves to additional seeds. They must use the same port as this node.
  clusterDomainName:
  # Shared cluster secret of at least 16 bytes, given as a literal, `file:PATH` or `env:NAME`. Generate one with
  # `openssl rand -hex 32`.
  secret:
  # A second secret to accept while you rotate the secret with a rolling restart (docs/cluster.md).
  otherSecret:
  # Number of nodes in a new cluster. A node without data bootstraps a cluster only after a majority of these nodes have
  # found each other, even if clusterDomainName does not list any other node yet. This keeps a node that has lost its
  # disk from starting a second, empty cluster while the others are down. The Helm chart sets this key. (1 to 1000)
  expectedNodes: 1
  # Whether to rebalance clients automatically, for example after a rolling restart. If this node has far more clients
  # than the others for two minutes, it gradually disconnects the excess, as `hermod rebalance` does
  # (docs/maintenance.md). (true or false)
  rebalance: false
  # Mutual TLS (mTLS) between nodes. Set all three PEM files or none. Without a secret, nodes encrypt their UDP packets
  # with random keys that they exchange over TLS. Changed files are reloaded without a restart, as for tlsListener.
  tls:
    # This node's certificate chain, leaf certificate first.
    certFile:
    # The certificate's unencrypted private key.
    keyFile:
    # CA certificates used to verify other nodes.
    trustCertsFile:
  # Multiplier for all timeouts between nodes. Use the same value on all nodes. 1 allows a round-trip time of 250 ms;
  # add 1 for each additional 250 ms. Failure detection slows down by the same factor. (1 to 10)
  timingFactor: 1
  # Allows a cluster port with neither a secret nor certificates. Anyone who can reach it can join and read all data.
  # (true or false)
  insecure: false

# Client and cluster events, such as connections, refused clients, lost messages and alarms. List them with
# `hermod events`, or subscribe to `$SYS/events/KIND`.
events:
  # URL (`http://` or `https://`) that receives events as JSON, in batches of up to 500 and at most once a second.
  # Empty: no webhook.
  webhook:
  # Token sent to the webhook as `Authorization: Bearer …`. It must have at least 16 characters, and can be given as a
  # literal, `file:PATH` or `env:NAME`.
  webhookToken:

# Logging. The node logs to standard error.
log:
  # `error`, `warn`, `info`, `debug`, `trace` or `off`. You can also set levels per module: `info,hermod=debug` [reload]
  level: info
  # `text` is human-readable, and `json` writes one JSON object per line.
  format: text
