//! Label values of the counters for Prometheus, such as the cause of a dropped message, the kind of a packet, and the
//! transport of a connection. `gauges.rs` has the metrics that are read at each scrape.

use mqtt_codec::{Packet, ReasonCode, Version};
use mqtt_session::{CloseReason, DropReason};
use mqtt_transport::TransportKind;
use telemetry::{Layer, NodeMetrics, PacketKind, ProtocolVersion};

// Causes of dropped messages (`hermod_messages_dropped_total`).

/// Dropped message: the access rules don't let the receiving client read the topic.
pub(crate) const NOT_AUTHORIZED: &str = "not_authorized";
/// Dropped message: a client has lost its access, or may no longer publish its will. Each will counts once, however
/// many subscribers it has.
pub(crate) const WILL_NOT_AUTHORIZED: &str = "will_not_authorized";
/// Dropped will: it is in an archive or a backup, and its client has connected again. Each will counts once, however
/// many subscribers it has.
pub const WILL_OUTDATED: &str = "will_outdated";
/// Dropped retained message: it was delayed, and its topic has a newer one. It counts once, however many subscribers it
/// has.
pub const RETAINED_OUTDATED: &str = "retained_outdated";
/// Dropped message: the receiving client reads messages with QoS 0 too slowly.
pub(crate) const SLOW_RECEIVER: &str = "slow_receiver";
/// Dropped message: it has QoS 0, and matched a persistent session that is not connected.
pub(crate) const OFFLINE: &str = "offline_qos0";
/// Dropped message: a store was unavailable, or the publisher's connection ended before the message was routed. The
/// publisher does not learn of the loss, for example because the message has QoS 0.
pub const UNAVAILABLE: &str = "unavailable";
/// Dropped message: it did not reach the node with the receiving clients in time.
pub(crate) const NODE_AWAY: &str = "node_away";
/// Dropped message: a recovery had lost the route to a persistent session, whose range was unavailable.
pub(crate) const ROUTE_LOST: &str = "route_lost";
/// Dropped message: it matched more groups of shared subscriptions than `MaxGroupFanout` allows.
pub(crate) const GROUP_FANOUT: &str = "group_fanout";
/// Dropped message: it matched more persistent sessions than `MaxPersistentFanout` or `MaxPersistentFanoutBytes`
/// allows.
pub(crate) const PERSISTENT_FANOUT: &str = "persistent_fanout";
/// Message that was delivered but not retained: it has QoS 0, and the disk is fuller than `diskRefusePercent`.
pub(crate) const DISK_ALARM: &str = "disk_alarm";
/// Dropped message: the retention of a stream has removed it before a group had read it. It counts for each group.
pub const STREAM_RETENTION: &str = "stream_retention";
/// Dropped message: an operator has moved a group past it, or the reader of a stream has answered it with an error.
pub const STREAM_SKIPPED: &str = "stream_skipped";
/// Message that a stream could not store. It counts as dropped if it has QoS 0 or is a will, and otherwise as denied.
pub const STREAM_REFUSED: &str = "stream_refused";
/// Message that was delivered, but not retained or stored in a stream: it has QoS 0, and its tenant has no room for it.
pub(crate) const TENANT_QUOTA: &str = "tenant_quota";
/// Dropped will or message: its tenant is disabled or deleted. Each will counts once, however many subscribers it has.
pub(crate) const TENANT_DISABLED: &str = "tenant_disabled";
/// Dropped message: a bridge of this node did not pass it on, for example because the other broker has refused it.
pub const BRIDGE_LEFT_OUT: &str = "bridge_left_out";
/// Dropped message: the message queue of a connected client was full.
const QUEUE_FULL: &str = "queue_full";
/// Dropped message: it was the oldest one in the full queue of a persistent session, and made room for a new one.
pub const QUEUE_FULL_OLDEST: &str = "queue_full_oldest";
/// Dropped message: it was new, and the queue of a persistent session was full.
pub const QUEUE_FULL_NEWEST: &str = "queue_full_newest";
/// Dropped message: the queue of a persistent session was full, and the publisher got an error.
pub const QUEUE_FULL_REJECTED: &str = "queue_full_rejected";
/// Dropped message: it expired before it was delivered.
pub const EXPIRED: &str = "expired";
/// Dropped message: the session of the receiver ended while the message was queued.
pub const SESSION_ENDED: &str = "session_ended";
/// Dropped message: it is larger than the receiving client accepts.
const PACKET_TOO_LARGE: &str = "packet_too_large";
/// Dropped message: its topic contains a control character. An earlier version of the broker stored it.
const TOPIC_INVALID: &str = "topic_invalid";

// Kinds of denied requests (`hermod_denied_total`).

/// Denied request: PUBLISH without the RETAIN flag.
const PUBLISH: &str = "publish";
/// Denied request: PUBLISH with the RETAIN flag.
const RETAIN: &str = "retain";
/// Denied request: one topic filter of a SUBSCRIBE.
pub(crate) const SUBSCRIBE: &str = "subscribe";
/// Refused request: a subscription to a stream, for example to an unknown one.
pub(crate) const STREAM: &str = "stream";

// Causes for which connections end (`hermod_disconnects_total`, `hermod_connects_refused_total`,
// `hermod_handshakes_failed_total`).

/// Ended connection: the client sent DISCONNECT.
pub(crate) const BY_CLIENT: &str = "by_client";
/// Ended connection: the transport was closed without a DISCONNECT.
pub(crate) const TRANSPORT_CLOSED: &str = "transport_closed";
/// Ended connection: the client sent no CONNECT in time.
pub(crate) const CONNECT_TIMEOUT: &str = "connect_timeout";
/// Ended connection: the rest of a packet did not arrive in time.
pub(crate) const PACKET_TIMEOUT: &str = "packet_timeout";
/// Ended connection: the client read nothing for a minute, although data waited for it.
pub(crate) const NOT_READING: &str = "not_reading";
/// Ended connection: the code that serves it has panicked.
pub(crate) const INTERNAL_ERROR: &str = "internal_error";
/// Refused connection: the node has its maximum number of connections.
pub(crate) const TOO_MANY_CONNECTIONS: &str = "too_many_connections";

// States of persistent sessions (`hermod_sessions`).

/// The persistent session has a client that is connected to this node.
pub const CONNECTED: &str = "connected";
/// The persistent session has no client that is connected to any node.
pub const DISCONNECTED: &str = "disconnected";

/// Creates the counters of dropped messages, denied requests, failed handshakes, and refused or ended connections, with
/// the value 0 for each cause that operators watch. Otherwise Prometheus would miss the first event with a cause,
/// because a counter that appears with the value 1 shows no increase.
pub fn expect(node: &NodeMetrics) {
    use ReasonCode as R;
    let drops = [
        DropReason::PacketTooLarge,
        DropReason::Expired,
        DropReason::QueueFull,
        DropReason::SessionEnded,
        DropReason::TopicInvalid,
    ];
    node.dropped.expect(drops.map(drop_cause));
    node.dropped.expect([NOT_AUTHORIZED, WILL_NOT_AUTHORIZED, SLOW_RECEIVER, OFFLINE, UNAVAILABLE, BRIDGE_LEFT_OUT]);
    node.dropped.expect([NODE_AWAY, GROUP_FANOUT, PERSISTENT_FANOUT, DISK_ALARM, TENANT_QUOTA, TENANT_DISABLED]);
    node.dropped.expect([ROUTE_LOST]);
    node.denied.expect([PUBLISH, SUBSCRIBE, RETAIN, STREAM, STREAM_REFUSED]);
    node.handshakes_failed.expect([
        "proxy_header",
        "tls_handshake",
        "too_many_handshakes",
        "ws_upgrade",
        "timeout",
        "io",
    ]);
    node.handshakes_failed.expect([TOO_MANY_CONNECTIONS]);
    let refused = [
        R::BadUserNameOrPassword,
        R::ClientIdentifierNotValid,
        R::ConnectionRateExceeded,
        R::MalformedPacket,
        R::NotAuthorized,
        R::PacketTooLarge,
        R::ProtocolError,
        R::QuotaExceeded,
        R::ServerBusy,
        R::ServerUnavailable,
        R::UnsupportedProtocolVersion,
    ];
    node.refused.expect(refused.map(ReasonCode::name));
    node.refused.expect([CONNECT_TIMEOUT, TRANSPORT_CLOSED]);
    let ended = [
        R::KeepAliveTimeout,
        R::MalformedPacket,
        R::MessageRateTooHigh,
        R::NotAuthorized,
        R::PacketTooLarge,
        R::ProtocolError,
        R::ReceiveMaximumExceeded,
        R::ServerBusy,
        R::ServerShuttingDown,
        R::SessionTakenOver,
        R::UseAnotherServer,
    ];
    node.disconnects.expect(ended.map(ReasonCode::name));
    node.disconnects.expect([BY_CLIENT, TRANSPORT_CLOSED, PACKET_TIMEOUT, NOT_READING, INTERNAL_ERROR]);
}

/// Returns the metric label for a PUBLISH or will that the access rules denied.
pub(crate) fn denied_publish(retain: bool) -> &'static str {
    if retain { RETAIN } else { PUBLISH }
}

pub(crate) fn drop_cause(reason: DropReason) -> &'static str {
    match reason {
        DropReason::PacketTooLarge => PACKET_TOO_LARGE,
        DropReason::Expired => EXPIRED,
        DropReason::QueueFull => QUEUE_FULL,
        DropReason::SessionEnded => SESSION_ENDED,
        DropReason::TopicInvalid => TOPIC_INVALID,
        DropReason::NotAuthorized => NOT_AUTHORIZED,
        DropReason::MaybeSent => NODE_AWAY,
    }
}

pub(crate) fn close_cause(reason: &CloseReason) -> &'static str {
    match reason {
        CloseReason::ByClient(_) => BY_CLIENT,
        CloseReason::TransportClosed => TRANSPORT_CLOSED,
        CloseReason::ConnectTimeout => CONNECT_TIMEOUT,
        CloseReason::ByServer(code) | CloseReason::Refused(code) => code.name(),
    }
}

/// Explains to operators why a connection ended.
pub(crate) fn in_words(cause: &'static str) -> &'static str {
    match cause {
        BY_CLIENT => "the client sent DISCONNECT",
        TRANSPORT_CLOSED => "the connection was lost",
        "session_taken_over" => {
            "a newer connection took over the session, or the session store considered this node dead"
        }
        "keep_alive_timeout" => "the client sent nothing for longer than its Keep Alive allows",
        "administrative_action" => "an operator disconnected the client",
        "not_authorized" => "the users or access rules have changed, and no longer allow the client to connect",
        "server_shutting_down" => "the node stopped",
        "use_another_server" => "the node sent the client to another node, for a drain, a rebalance or a stop",
        "server_unavailable" => "the node could not serve the client, for example because a store has no quorum",
        NOT_READING => "the client read nothing for a minute, although data waited for it",
        INTERNAL_ERROR => "the node had an internal error while it served the client; see the log of the node",
        PACKET_TIMEOUT => "the rest of a packet from the client did not arrive in time",
        cause => cause,
    }
}

pub fn layer(kind: TransportKind) -> Layer {
    match kind {
        TransportKind::Tcp => Layer::Tcp,
        TransportKind::Tls => Layer::Tls,
        TransportKind::Ws => Layer::Ws,
        TransportKind::Wss => Layer::Wss,
    }
}

pub fn protocol(version: Version) -> ProtocolVersion {
    match version {
        Version::V3 => ProtocolVersion::V31,
        Version::V4 => ProtocolVersion::V311,
        Version::V5 => ProtocolVersion::V5,
    }
}

pub(crate) fn kind(packet: &Packet) -> PacketKind {
    match packet {
        Packet::Connect(_) => PacketKind::Connect,
        Packet::ConnAck(_) => PacketKind::ConnAck,
        Packet::Publish(_) => PacketKind::Publish,
        Packet::PubAck(_) => PacketKind::PubAck,
        Packet::PubRec(_) => PacketKind::PubRec,
        Packet::PubRel(_) => PacketKind::PubRel,
        Packet::PubComp(_) => PacketKind::PubComp,
        Packet::Subscribe(_) => PacketKind::Subscribe,
        Packet::SubAck(_) => PacketKind::SubAck,
        Packet::Unsubscribe(_) => PacketKind::Unsubscribe,
        Packet::UnsubAck(_) => PacketKind::UnsubAck,
        Packet::PingReq => PacketKind::PingReq,
        Packet::PingResp => PacketKind::PingResp,
        Packet::Disconnect(_) => PacketKind::Disconnect,
        Packet::Auth(_) => PacketKind::Auth,
    }
}
