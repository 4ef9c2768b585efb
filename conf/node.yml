# All configuration keys of a node with their defaults. A node behaves the same with this file and without any file.
#
#   hermod start --config conf/node.yml
#   hermod config check --config conf/node.yml        reports all mistakes in a file at once
#   hermod config print --config conf/node.yml        prints the effective values and the source of each
#
# You can also set a key on the command line (-D mqttServiceConfig.server.tcpListener.port=1884) or in the environment
# (HERMOD_mqttServiceConfig__server__tcpListener__port=1884, with `__` for each dot, in upper or lower case). The
# command line wins over the environment, and the environment over the file. Relative paths start at the working
# directory.
#
# A node refuses to start with an unknown key, an invalid value or an unreadable file. It accepts configuration files of
# BifroMQ, including `mqttServerConfig` of versions 2 and 3, and warns about each key that has no effect in Hermod.

# Directory of all durable data. The node creates it if it is missing. Only one process at a time can use it.
dataDir: ./data

# MQTT server: listeners, and limits for connections.
mqttServiceConfig:
  # All keys are in this section, as in BifroMQ.
  server:
    # MQTT over TCP.
    tcpListener:
      # Turns the listener on. (true or false)
      enable: true
      # Addresses to bind: an IP address, `localhost` (127.0.0.1 and ::1), `*` (all), or a list of them.
      # If other machines can reach an address, clients need passwords, see allowAnonymous.
      host: [127.0.0.1, "::1"]
      # TCP port. (1 to 65535)
      port: 1883
      # PROXY protocol, versions 1 and 2: a proxy such as HAProxy sends the address of the client in a header.
      proxyProtocol:
        # Whether connections begin with a PROXY header.
        # - `off`: no headers. A connection that begins with one is closed.
        # - `optional`: connections from trustedAddresses may begin with a header.
        # - `required`: accepts only connections from trustedAddresses, and only with a header. All others are closed.
        mode: "off"
        # Proxies whose headers are accepted, as addresses and networks: `[10.0.0.0/8, 192.0.2.7]`. A connection from
        # elsewhere that begins with a header is closed.
        trustedAddresses: []
      # Concurrent connections to this listener. Further ones are closed at once. 0: only the limit of the node applies.
      # (0 to 10000000)
      maxConnections: 0
      # Whether clients of this listener may connect without a user name, with the values of the key allowAnonymous of
      # the node. Empty: `false` if this listener has users of its own, otherwise as for the node.
      allowAnonymous:
      # Users and access rules for the clients of this listener. Empty keys: as in the section auth of the node. See
      # docs/access.md.
      auth:
        # File with users, instead of auth.usersFile and auth.providers of the node.
        usersFile:
        # Providers of authentication, instead of auth.usersFile and auth.providers of the node.
        providers: []
        # Whether the user name replaces the client id.
        userIsClientId:
        # File with access rules, instead of auth.aclFile of the node.
        aclFile:

    # MQTT over TLS 1.2 and 1.3. Keys without a comment have the same meaning as for tcpListener.
    tlsListener:
      enable: false
      host: [127.0.0.1, "::1"]
      port: 8883
      # Certificates. The node reads these files again when they have changed, at the interval auth.reloadIntervalSec.
      # If a file has an error, the old certificates stay in use. Open connections are not affected. Keys can be RSA
      # with at least 2048 bits, P-256, P-384 or Ed25519, but not P-521. This also applies to the certificates of
      # clients.
      sslConfig:
        # PEM file with the certificate chain of the server, its own certificate first. Required if the listener is on.
        certFile:
        # PEM file with the private key of the certificate, not encrypted. Required if the listener is on.
        keyFile:
        # PEM file with the authorities that sign client certificates. Required unless clientAuth is NONE.
        trustCertsFile:
        # PEM file with revocation lists (CRL) for client certificates. Empty: revocation is not checked.
        # The file needs a list of every authority up to the root, because each certificate of the chain is checked. If
        # the list of an authority is missing, all clients with its certificates are refused.
        crlFile:
        # `NONE`: clients need no certificate. `OPTIONAL`: a client's certificate is checked if it sends one.
        # `REQUIRED`: the handshake fails without a valid certificate.
        clientAuth: NONE
        # Whether client certificates of X.509 version 1 are accepted, as Mosquitto accepts them. An authority in
        # trustCertsFile must have signed them directly. (true or false)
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
      # Path of the WebSocket. Clients can also connect without a path. Requests for other paths get 404.
      wsPath: /mqtt
      # Origins of the web pages that may connect: `[https://app.example.org, "http://localhost:3000"]`. Others get 403.
      # Empty: all pages may connect, but pages from other hosts need a password, see allowAnonymous.
      # Clients other than browsers send no origin and may always connect.
      allowedOrigins: []
      # Time between WebSocket pings to a client. 0: no pings. (0 to 3600 s)
      # Pings keep proxies from closing quiet connections; nginx does that after 60 s.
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

    # Further listeners, as many as you need, each with a name. They have the keys of the listeners above, and
    # `protocol`: `tcp` (default), `tls`, `ws` or `wss`. Each needs a port of its own:
    #   listeners:
    #     cameras: {port: 1884, host: 192.0.2.1, auth: {usersFile: cameras.txt}}
    #     partners: {protocol: tls, port: 8884, host: "*", sslConfig: {certFile: a.pem, keyFile: a.key}}
    listeners:
    # Time limit from the TCP connection to a complete CONNECT. Then the connection is closed. The time includes the TLS
    # handshake, the PROXY header and the HTTP upgrade, but not the check of the password. (1 to 300 s)
    # 20 s allow a TLS handshake over a radio link with a round trip of 5 s.
    connTimeoutSec: 20
    # Time limit for the next byte of a packet that has begun. Then the connection is closed, for MQTT 5.0 with reason
    # code 0x83. The whole packet may take longer: 100 kB over a slow modem take minutes. (1 to 3600 s)
    # Time in which the broker itself does not read, because of InBoundBandWidth or too many open messages, is not
    # counted.
    packetTimeoutSec: 20
    # New connections per second on all listeners together. Further ones wait in the kernel's queue. (1 to 1000000)
    maxConnPerSec: 10000
    # Concurrent TLS handshakes on all listeners together. Further connections are closed at once. Connections that have
    # not sent anything yet are not counted. (1 to 1000000)
    maxTlsHandshakes: 1000
    # Concurrent connections. Further ones are closed at once. 0: as many as the limit of open files allows.
    # (0 to 10000000)
    maxConnections: 0
    # Largest CONNECT packet, but at most MaxUserPayloadBytes. It limits the memory that clients can use before they
    # have logged in. The default allows the largest will (64 KiB) and 32 KiB for everything else. (1024 to 1048576 B)
    maxConnectByteSize: 98304
    # Outgoing data that may wait for all clients together. 0: a quarter of the memory of the machine or the container.
    # One client may use as much as is still free, so a single slow one gets half of the total. Beyond that, its QoS 0
    # messages are dropped and counted (hermod_messages_dropped_total, slow_receiver). (0 to 2⁶⁴-1 B)
    maxOutBoundBufferBytes: 0
    # Threads that serve connections. 0: half of the number of cores, because the replicated stores need the other half.
    # (0 to 1024)
    workerThreads: 0
    # Time that connections have to end when the node stops. Then the remaining ones are cut. (1 to 300 s)
    shutdownGraceSec: 5

# HTTP port: dashboard at /, API below /api/v1, /health, /ready and /metrics. docs/management.md describes permissions.
apiServerConfig:
  # Turns the HTTP port on. (true or false)
  enable: true
  # Addresses to bind, as for tcpListener. Without a token, other machines can read health, metrics and the state of the
  # cluster, but no messages, and change nothing. See docs/management.md.
  host: 127.0.0.1
  # TCP port for HTTP. (1 to 65535)
  httpPort: 8091
  # Accepts only TLS on this port. (true or false)
  enableSSL: false
  # Certificates, as for mqttServiceConfig.server.tlsListener.
  sslConfig:
    certFile:
    keyFile:
    trustCertsFile:
    crlFile:
    clientAuth: NONE
    legacyCertificates: false
  # Token that permits everything to requests with `Authorization: Bearer …`. At least 16 characters, or `file:PATH`, or
  # `env:NAME`. `hermod token` creates further tokens with fewer permissions. Empty: programs of the user who runs the
  # node may do everything without a token, on the same machine and if they are no proxies.
  token:

# Whether clients may connect without a user name.
# - `only-loopback`: only programs on this machine, and clients for which a trusted proxy on this machine sends a
#   loopback address in the PROXY header. Clients of other proxies and web pages of other hosts don't count. See
#   docs/access.md.
# - `true`: all clients.
# - `false`: no clients. Requires auth.usersFile or auth.providers.
# - Empty: like `false` if one of these two is set. Otherwise like `only-loopback`, and the node refuses to start with a
#   listener that other machines can reach.
allowAnonymous:

# Users and access rules.
auth:
  # File with user names and password hashes (argon2id), maintained by `hermod user add --file`. Empty: there are no
  # passwords.
  # After ten different wrong passwords for one user from one address within a minute, this user is refused at this
  # address for five minutes, and a log message says so. Other users at the address are not affected. Behind a proxy all
  # clients have its address, unless proxyProtocol is on.
  # Each password is checked once after a start, and logins wait for their turn. If each device has its own account,
  # long random passwords (`hermod user add --generate`) make this much faster, see docs/access.md.
  usersFile:
  # Providers of authentication, which are asked in this order, before usersFile. `[clusterUsers]` accepts the users
  # that `hermod user add` has added to all nodes. Other providers check certificates, tokens (JWT) and further files
  # with users, see docs/access.md: `[{certificate: {name: commonName}}, {jwt: {…}}]`
  providers: []
  # Whether the user name replaces the client id. Then each user has one connection and one session. (true or false)
  userIsClientId: false
  # File with an ordered list of rules for connecting, publishing, subscribing and retaining, see conf/acl.yml. Empty:
  # clients may do everything, except publish to topics that start with `$`.
  aclFile:
  # Renamed users, as a list of `old=new`. Sessions belong to a user: with this entry, a device finds its session under
  # the new name. Without it, the device is refused until the session has expired. See docs/access.md.
  renamedUsers: []
  # Time between checks whether the files of users, rules and certificates have changed. If a changed file has an error,
  # its old content stays in force, and `hermod status` says so. 0: only when the process gets SIGHUP, which always
  # works. (0 to 86400 s)
  reloadIntervalSec: 5
  # Reason code that an MQTT 5.0 client gets for a filter that it may not subscribe to: `not-authorized` (0x87) or
  # `generic` (0x80). Clients with 3.1 and 3.1.1 always get 0x80.
  subAckDeniedCode: not-authorized

# Features and limits for clients, with the names of BifroMQ. You can also set each by its name alone:
# `-D MaxTopicLevels=16`
tenantSettings:
  # Whether clients may connect with MQTT 3.1. (true or false)
  MQTT3Enabled: true
  # Whether clients may connect with MQTT 3.1.1. (true or false)
  MQTT4Enabled: true
  # Whether clients may connect with MQTT 5.0. (true or false)
  MQTT5Enabled: true
  # Longest keep-alive of a 5.0 client. 0: no limit. A client that requests a longer one, or none, gets this value as
  # Server Keep Alive in CONNACK. Clients of 3.1 and 3.1.1 always get the keep-alive that they request, because their
  # CONNACK has no such field. A smaller value detects lost clients earlier, but disconnects clients that ignore Server
  # Keep Alive. (0 to 65535 s)
  # There is no limit by default, because many clients ignore Server Keep Alive (paho-mqtt, MQTT.js) and would be
  # disconnected. Dead connections end anyway: the system probes them after 120 s of silence (TCP keepalive).
  MaxKeepAliveSeconds: 0
  # Shortest keep-alive of a client. A shorter one is raised to this value, and a 5.0 client gets the value as Server
  # Keep Alive in CONNACK. With a larger value, lost clients are detected later. Clients without a keep-alive are not
  # affected. (0 to 65534 s)
  MinKeepAliveSeconds: 0
  # Time without any packet after which a client of 3.1 or 3.1.1 is disconnected, even if its keep-alive is longer or
  # off. These versions cannot inform a client of this limit, so a small value also disconnects healthy clients that are
  # only idle. A value above 98302 affects only clients without a keep-alive. 0: only the keep-alive counts.
  # (0 to 4294967295 s)
  MaxSilenceSeconds: 0
  # Longest time for which the broker keeps the session of a disconnected client. A longer session expiry interval is
  # lowered to this value. Sessions of 3.1 and 3.1.1 without Clean Session always get this value. With a larger value,
  # abandoned sessions and their messages take up space for longer. 4294967295: sessions may be kept forever.
  # (1 to 4294967295 s)
  # The default is 30 days: a device may be off during a holiday, and abandoned sessions are deleted at last.
  MaxSessionExpirySeconds: 2592000
  # Shortest time for which the broker keeps the session of a disconnected client. A shorter session expiry interval is
  # raised to this value. An interval of 0 is not changed: the session then ends with its connection.
  # (0 to 4294967295 s)
  MinSessionExpirySeconds: 0
  # Whether every session ends with its connection. If true, the broker keeps no subscriptions and no messages for
  # disconnected clients, whatever they request. (true or false)
  ForceTransient: false
  # Maximum size of a packet from a client, including topic and properties. CONNACK announces it to 5.0 clients as
  # Maximum Packet Size. A client that sends a larger packet is disconnected. A larger value allows larger messages, but
  # a single client can then use more memory. In a cluster, the limit is at most 12 MiB, because the nodes can't send
  # each other larger messages. (1 to 268435455 B)
  # The default is 8 MiB, because the device list of a zigbee2mqtt with some hundred devices has several MiB.
  MaxUserPayloadBytes: 8388608
  # Maximum size of the payload of a will. A client whose will is larger is refused. (1 to 262144000 B)
  MaxLastWillBytes: 65536
  # Whether the wills of connected clients are held back when the broker shuts down normally. If true, a will is
  # published only if its client does not connect again within 20 s, or within its Will Delay Interval if that is
  # longer. If false, wills are published as after a lost connection. On a node without a cluster, the 20 s begin with
  # the next start, also after a crash. (true or false)
  NoLWTWhenServerShuttingDown: true
  # Whether the broker checks payloads that a 5.0 client declares as UTF-8. If true, it refuses messages and wills whose
  # payload is not valid UTF-8. (true or false)
  PayloadFormatValidationEnabled: true
  # Whether clients may publish retained messages. If false, a client that publishes one is disconnected, and a client
  # with a retained will is refused. (true or false)
  RetainEnabled: true
  # Maximum number of retained messages that a client receives for each topic filter when it subscribes. The client does
  # not receive further ones. 0: no limit. (0 to 4294967295 messages)
  RetainMessageMatchLimit: 0
  # Whether topic filters may contain the wildcards + and #. If false, a subscription with a wildcard disconnects a 5.0
  # client, and is refused to older clients. (true or false)
  WildcardSubscriptionEnabled: true
  # Whether 5.0 clients may give their subscriptions identifiers. If false, a client that sends a subscription
  # identifier is disconnected. (true or false)
  SubscriptionIdentifierEnabled: true
  # Whether clients may use shared subscriptions, which divide messages among the members of a group. If false, such a
  # subscription disconnects a 5.0 client, and is refused to older clients. (true or false)
  SharedSubscriptionEnabled: true
  # Highest QoS that clients may use. A client that publishes with a higher QoS is disconnected, and a client whose will
  # has a higher QoS is refused. Subscriptions with a higher QoS are lowered to this value. (0 to 2)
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
  # Maximum number of topic aliases in each direction of a connection with a 5.0 client. A larger value saves bandwidth
  # when a client uses many topics, and needs more memory for each connection. 0: no topic aliases. (0 to 65535 aliases)
  MaxTopicAlias: 10
  # Maximum number of topic filters in one SUBSCRIBE or UNSUBSCRIBE. A packet with more filters gets an error for each
  # of them. (1 to 65535 filters)
  # The default is high, because gateways subscribe for all their devices at once. While the broker adds thousands of
  # filters, other subscribers wait for some milliseconds.
  MaxTopicFiltersPerSub: 10000
  # Maximum number of subscriptions of one session. Further ones are refused with Quota exceeded.
  # (1 to 4294967295 filters)
  MaxTopicFiltersPerInbox: 65536
  # Maximum number of connected members that a shared subscription may have on one node. Further ones are refused with
  # Quota exceeded. Each node counts only its own members, so three nodes allow three times as many. Members whose
  # session the broker stores do not count and are never refused. (1 to 4294967295 members)
  MaxSharedGroupMembers: 10000
  # Maximum number of shared subscriptions that receive one message. The message is dropped for further ones.
  # (1 to 4294967295 groups)
  MaxGroupFanout: 10000
  # Maximum number of stored sessions that receive one message. The message is dropped for further ones.
  # (1 to 2⁶⁴-1 sessions)
  MaxPersistentFanout: 2147483647
  # Maximum product of the size of a message and the number of stored sessions that receive it. The message is dropped
  # for further sessions. A larger value lets one large message take up more disk space. (1 to 2⁶⁴-1 B)
  MaxPersistentFanoutBytes: 9223372036854775807
  # Maximum number of messages with QoS 1 and 2 that a client may send before the broker has acknowledged earlier ones.
  # CONNACK announces it to 5.0 clients as Receive Maximum. A 5.0 client that exceeds it is disconnected. From an older
  # client the broker stops reading until it has acknowledged earlier messages. Independently of this value, the broker
  # stops reading while 1000 messages of a client wait to be stored. (1 to 65535 messages)
  # No client can exceed the default. A smaller value can disconnect clients that ignore Receive Maximum, such as
  # MQTT.js when its application publishes in a loop.
  ReceivingMaximum: 65535
  # Maximum number of messages with QoS 1 and 2 that the broker sends to a client before the client has acknowledged
  # earlier ones. The Receive Maximum of the client applies if it is smaller. A larger value speeds up delivery over
  # connections with a long round-trip time; a smaller one protects slow clients. (1 to 65535 messages)
  SendingMaximum: 1000
  # Maximum number of messages with QoS 1 and 2 that wait for one client while it is disconnected or slow.
  # SessionInboxFull determines which message is dropped beyond it. With a larger value, a client can be absent for
  # longer without losing messages, but its session needs more space. (1 to 4294967295 messages)
  SessionInboxSize: 10000
  # Maximum total size of the messages that wait for one client while it is disconnected or slow. A single larger
  # message is still accepted if no other one waits. SessionInboxFull determines which message is dropped beyond it.
  # (1 to 2⁶⁴-1 B)
  SessionInboxBytes: 67108864
  # Message that is dropped when the queue of a session is full (SessionInboxSize, SessionInboxBytes). DropOldest drops
  # the oldest waiting message, and DropNewest the new one. Reject also drops the new one, and reports Quota exceeded to
  # its publisher if no other session receives the message and the broker does not retain it. Only 5.0 clients that
  # publish with QoS 1 or 2 can get this error. A publisher does not wait for sessions that end with their connection,
  # so Reject has the effect of DropNewest for them.
  SessionInboxFull: DropOldest
  # Maximum number of messages per second that one client may publish. A client that was idle may send the messages of
  # one second at once. A client that exceeds the limit is disconnected. 0: no limit. (0 to 4294967295 messages/s)
  MsgPubPerSec: 0
  # Maximum number of bytes per second that the broker reads from one connection. A client that sends more is slowed
  # down, not disconnected. 0: no limit. (0 to 2⁶⁴-1 B/s)
  InBoundBandWidth: 0
  # Number of bytes that may wait in memory for a client that has read nothing for 5 s. Beyond it, messages with QoS 0
  # are dropped for this client, and other messages wait in the queue of its session. During these 5 s, 8 times as many
  # bytes may wait. A client that continues to read, even slowly, gets every message while the node has memory for it
  # (maxOutBoundBufferBytes). A larger value bridges longer pauses, but needs more memory for each such client.
  # (65536 to 2⁶⁴-1 B)
  # The default is 16 MiB, because a camera sends dozens of pictures before its subscriber has read the first.
  OutBoundBufferBytes: 16777216
  # Maximum number of bytes per second that the broker writes to one connection. Further data waits. 0: no limit.
  # (0 to 2⁶⁴-1 B/s)
  OutBoundBandWidth: 0
  # Whether the clients of the tenant may connect. If it becomes false, the connected ones are disconnected, and no will
  # of the tenant is published. (true or false)
  Enabled: true
  # Group of the nodes that accept the clients of the tenant: those with this value of the label `group`
  # (clusterConfig.labels). These nodes refuse the clients of tenants with another group or none. Empty: the nodes that
  # belong to no tenant's group.
  NodeGroup:
  # Quota: maximum number of connected clients of the tenant in the whole cluster. Further ones are refused with Quota
  # exceeded (0x97; 3.1 and 3.1.1: return code 3). 0: no limit. (0 to 2⁶⁴-1 clients)
  TotalConnections: 0
  # Quota: maximum number of clients of the tenant that connect in one second. Further ones are refused with Quota
  # exceeded. 0: no limit. (0 to 2⁶⁴-1 clients/s)
  TotalConnectPerSecond: 0
  # Quota: maximum number of sessions that the broker stores for the tenant. It stores a session that outlives its
  # connection or has a will, whether the client is connected or not. A client that would need one more is refused with
  # Quota exceeded. 0: no limit. Another name of this key is MaxSessionsPerTenant. (0 to 2⁶⁴-1 sessions)
  TotalPersistentSessions: 0
  # Quota: maximum number of subscriptions in all persistent sessions of the tenant. Further ones are refused with Quota
  # exceeded. 0: no limit. (0 to 2⁶⁴-1 filters)
  TotalPersistentSubscriptions: 0
  # Quota: maximum number of subscriptions of the tenant that end with their connection. Further ones are refused with
  # Quota exceeded. 0: no limit. (0 to 2⁶⁴-1 filters)
  TotalTransientSubscriptions: 0
  # Quota: size of the messages in all queues of the tenant's persistent sessions. From this size on, messages for these
  # sessions are refused, as with a full disk. 0: no limit. (0 to 2⁶⁴-1 B)
  TotalPersistentSessionSpaceBytes: 0
  # Quota: maximum number of the tenant's topics with a retained message. Retained messages on further topics are
  # refused, as with a full disk. 0: no limit. (0 to 2⁶⁴-1 topics)
  TotalRetainTopics: 0
  # Quota: maximum size of the payloads of the tenant's retained messages. Messages that would exceed it are refused, as
  # with a full disk. 0: no limit. (0 to 2⁶⁴-1 B)
  TotalRetainMessageSpaceBytes: 0
  # Quota: maximum number of bytes per second that the cluster reads from all clients of the tenant. Clients that send
  # more are slowed down, not disconnected. 0: no limit. (0 to 2⁶⁴-1 B/s)
  TotalInboundBytesPerSecond: 0

# Settings of single tenants that differ from tenantSettings, such as `acme: {TotalConnections: 5000}`. Set the same
# ones on all nodes, or use `hermod tenant set`, whose values win (docs/tenants.md).
tenants:

# Streams that the node creates at its start if they don't exist, such as
# `telemetry: {topics: 'dev/+/data/#', keep: 7d, maxSize: 5GB}`. Further keys are `partitions` and `key`. The name
# `acme/telemetry` gives the stream to a tenant. Only `hermod stream change` changes one (docs/streams.md).
streams:

# Bridges to other brokers, such as `centre: {remote: {url: 'mqtt://host'}, topics: [{topic: 'sensors/#'}]}`. Set the
# same ones on all nodes, or use `hermod bridges set` (docs/bridges.md).
bridges:

# The three replicated stores: subscription routes, persistent sessions and retained messages.
stateStoreConfig:
  # Protection of acknowledged messages.
  # - `fsync`: an acknowledged message is on disk.
  # - `os`: it is in the cache of the operating system, so it survives a crash of the process, but not a power failure.
  durability: fsync
  # Voters that must have a message before it is acknowledged. Set the same on all nodes. docs/recovery.md compares the
  # possible losses.
  # - `majority`: more than half.
  # - `insync`: all; a voter that is late or silent for a second loses its vote until it has caught up.
  ackPolicy: majority
  # Space that archived replicas on this node may take. Beyond that, the oldest are deleted, but never the newest of a
  # store. `hermod archive list` shows them. (0 to 2⁶⁴-1 B)
  archiveMaxBytes: 10737418240
  # Time until an archived replica is deleted. (1 to 36500 days)
  archiveMaxDays: 30
  # Whether the node refuses clients until a whole backup is restored into its cluster, so that no client gets a new
  # session instead of its old one (docs/backups.md). It has no effect after that restore. (true or false)
  awaitRestore: false
  # Used space on the disk of dataDir, as `df` counts it, from which log messages, /health, /ready and hermod_disk_alarm
  # warn. 100: never. (1 to 100 %)
  diskAlarmPercent: 90
  # Used space on the disk of dataDir from which messages that must be stored are refused: MQTT 5.0 clients get 0x97,
  # others get no acknowledgement. 100: never. QoS 0, connected clients and all operations that free space continue. In
  # addition, Hermod always keeps 64 MiB free. (1 to 100 %)
  diskRefusePercent: 95

  # Subscription routes.
  distWorkerConfig:
    # Number of Raft voters. A message is acknowledged when a majority of them has it. A cluster with fewer nodes has
    # fewer voters, and adds voters as nodes join. Use an odd number: an even one tolerates no more failures and is
    # rounded down. (1 to 15)
    # It can also be set as dist_worker_range_voter_count in the environment or with -D. For the other stores, the names
    # are inbox_store_range_voter_count and retain_store_range_voter_count.
    votersPerRange: 3
    # Time for which the majority must be lost before RecoveryBalancer acts. It has an effect only if RecoveryBalancer
    # is listed below. (0 to 86400000 ms)
    # It can also be set as dist_worker_recovery_timeout_millis in the environment or with -D. For the other stores, the
    # names are inbox_store_recovery_timeout_millis and retain_store_recovery_timeout_millis.
    recoveryTimeoutMillis: 10000
    # Settings of the balancers, which place and move the replicas.
    balanceConfig:
      # A list of names, or a mapping of names to options. A list or mapping replaces the default balancers, which are
      # marked with `*`. Empty: the default ones.
      #   ReplicaCntBalancer *   keeps the number of voters and learners, and replaces lost ones
      #     votersPerRange: 3             overrides the key of the same name above
      #     learnersPerRange: -1          replicas without a vote, 0 to 1000; -1: one on every other node. With 0
      #                                   for inboxStoreConfig, the other nodes serve clients, but don't store
      #                                   their sessions. A node without a replica of another store serves no
      #                                   clients
      #     replaceDeadAfterSec: 300      seconds until the replicas of a dead node are replaced, 1 to 2592000
      #     replaceLeftAfterSec: 30       the same for a node that was shut down normally, 0 to 2592000
      #     spreadVotersOver: rack        spreads the voters over the values of this label (clusterConfig.labels)
      #   RangeLeaderBalancer *  distributes the Raft leaders of all stores over the nodes
      #   RangeSplitBalancer *   acts only on inboxStoreConfig: spreads the sessions over eight ranges, so that each
      #                          node stores only a part of them. They never return to a single range
      #     fromNodes: 4                  smallest number of nodes with which it does so, 1 to 1000; unset: one more
      #                                   than votersPerRange, but never with a single voter
      #   RecoveryBalancer       recovers from a lost majority; may lose acknowledged messages, see docs/recovery.md
      #     mode: lossy                   or safe: acts only if no acknowledged message can be missing
      #     timeoutMillis: 10000          overrides recoveryTimeoutMillis above
      #     timeoutAfterStartMillis: 300000  the same for nodes that this node has not met since its start, because they
      #                                   may still be starting after a power cut; 0 to 86400000
      # These balancers are always on; a mapping can set their options:
      #   RangeBootstrapBalancer             creates the first replica in a new cluster
      #     bootstrapTimeoutSec: 5        seconds to wait for a majority of the seeds, 0 to 86400; unset: no limit
      #   RedundantRangeRemovalBalancer      undoes a recovery if the majority was not lost
      #   UnreachableReplicaRemovalBalancer  removes replicas without a vote that their node has lost
      #     suspicionSec: 10              seconds for which the node must report the loss, 1 to 86400
      # BifroMQ's class names are accepted. DistWorkerSplitBalancer has no effect.
      # A list can also contain your own programs (docs/balancers.md):
      #   - ReplicaCntBalancer
      #   - exec: [/etc/hermod/my-policy.py]
      #     timeoutMillis: 1000           time limit for an answer of the program, 10 to 60000
      #     maxMemoryMiB: 512             memory limit of the program, 16 to 65536
      balancers:

  # Persistent sessions and their queues.
  inboxStoreConfig:
    votersPerRange: 3
    recoveryTimeoutMillis: 10000
    balanceConfig:
      balancers:

  # Retained messages.
  retainStoreConfig:
    votersPerRange: 3
    recoveryTimeoutMillis: 10000
    balanceConfig:
      balancers:

# Connection to other nodes, see docs/cluster.md. With port 0 and without addresses, the node runs alone and opens no
# port for others.
clusterConfig:
  # Name of the cluster. Nodes with different names never join each other.
  env:
  # Name of this node for people, such as `hall-2`: letters, digits, `-`, `_` and `.`, at most 63 characters. The
  # dashboard, the commands and the log messages show it, and commands accept it. Empty: they show the address.
  name:
  # Labels of this node for balancers, such as `{rack: a}`. With them, ReplicaCntBalancer can spread the copies of the
  # data over racks (spreadVotersOver).
  labels:
  # Address at which clients reach this node or its group, such as `blue.example.org:8883`. A node that does not serve
  # the tenant of a 5.0 client names it as Server Reference (docs/tenants.md).
  clientAddress:
  # IP address to bind, for UDP and TCP. `*`: all IPv4 addresses; then advertiseHost is required. Empty: 127.0.0.1.
  # If other machines can reach the address, the node needs a secret or tls, or `insecure: true`.
  host:
  # Port for UDP and TCP. 0: the node runs alone. (0 to 65535)
  port: 0
  # IP address or DNS name at which other nodes reach this one, if it differs from host.
  advertiseHost:
  # Nodes to contact at the start, as `host:port`, in a list or separated by commas. It may include this node. The node
  # tries them until one answers. Set the same list on all nodes.
  # Empty, and no clusterDomainName: the node waits for others to contact it, and creates the first replicas alone.
  seedEndpoints:
  # DNS name whose addresses are further seeds. They must use the same port as this node.
  clusterDomainName:
  # Secret that all nodes share, at least 16 bytes: the text itself, `file:PATH` or `env:NAME`. Create one with
  # `openssl rand -hex 32`.
  secret:
  # Second secret that is accepted too, while you change the secret on one node after the other (docs/cluster.md).
  otherSecret:
  # Number of nodes of a new cluster. A node without data founds the cluster only when most of them have met, even if
  # clusterDomainName has no other address yet. So a node that has lost its disk does not start a second, empty cluster
  # while the other nodes are down. The Helm chart sets it. (1 to 1000)
  expectedNodes: 1
  # Whether this node moves clients to other nodes by itself when it has had many more than they have for two minutes,
  # for example after a rolling restart. It disconnects them step by step, as `hermod rebalance` does
  # (docs/maintenance.md). (true or false)
  rebalance: false
  # Certificates for TCP between nodes, as PEM files: all three or none. Both sides check each other. Without a secret,
  # the nodes encrypt their UDP packets with random keys, which they give each other over TCP. Changed files are read
  # again without a restart, as for tlsListener.
  tls:
    # Certificate chain of this node, its own certificate first.
    certFile:
    # Private key of the certificate, not encrypted.
    keyFile:
    # Authorities that sign the certificates of the other nodes.
    trustCertsFile:
  # Factor for all times that nodes wait for each other. Set the same on all nodes. With 1, a round trip between nodes
  # may take 250 ms; add 1 for each further 250 ms. A dead node is noticed later by the same factor. (1 to 10)
  timingFactor: 1
  # Allows a port without a secret and certificates: everybody who reaches it can join and read everything.
  # (true or false)
  insecure: false

# Events of clients and the cluster, such as connections, refused clients, lost messages and alarms. `hermod events`
# lists them, and MQTT clients get them from `$SYS/events/KIND`.
events:
  # URL (`http://` or `https://`) that receives events as JSON, up to 500 at a time and at most once a second. Empty:
  # none.
  webhook:
  # Token for the webhook, which the node sends as `Authorization: Bearer …`: at least 16 characters, or `file:PATH`, or
  # `env:NAME`.
  webhookToken:

# Log messages, which the node writes to standard error.
log:
  # `error`, `warn`, `info`, `debug`, `trace` or `off`. It can also be set for each module: `info,hermod=debug`
  level: info
  # `text`: for people. `json`: one JSON object in each line.
  format: text
