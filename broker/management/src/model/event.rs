//! Data types for events about clients, the Raft groups of the stores, and the cluster.

use super::Missing;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Kind of an event, such as a lost message or a new leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum EventKind {
    /// A client connected.
    Connected,
    /// The connection of a client ended.
    Disconnected,
    /// A client was refused when it tried to connect.
    Refused,
    /// Access rules or a quota denied a request of a client to publish or subscribe.
    Denied,
    /// Messages for a client were lost.
    Dropped,
    /// The node became the leader of a Raft group, which replicates a part of a store.
    LeaderChanged,
    /// A Raft group that had lost the majority of its voters was recovered from a remaining replica. Its last writes
    /// may be missing.
    RangeRecovered,
    /// The data of this node's replica in a Raft group was replaced by the data of other nodes. The old replica has
    /// writes that the new data lacks, and stays on the disk of the node as an archive.
    HistoryGaveWay,
    /// A problem began that an operator must solve.
    AlarmBegan,
    /// A problem that was reported as `alarmBegan` no longer exists.
    AlarmEnded,
    /// An operator made a change, such as banning a client or starting the maintenance of a node.
    Changed,
}

impl EventKind {
    /// All kinds of events.
    pub const ALL: [Self; 11] = [
        Self::Connected,
        Self::Disconnected,
        Self::Refused,
        Self::Denied,
        Self::Dropped,
        Self::LeaderChanged,
        Self::RangeRecovered,
        Self::HistoryGaveWay,
        Self::AlarmBegan,
        Self::AlarmEnded,
        Self::Changed,
    ];

    /// Returns the event kind with this name in JSON.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    /// Returns the name of this event kind in JSON, which is also the last level of the topic `$SYS/events/…`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Connected => "connected",
            Self::Disconnected => "disconnected",
            Self::Refused => "refused",
            Self::Denied => "denied",
            Self::Dropped => "dropped",
            Self::LeaderChanged => "leaderChanged",
            Self::RangeRecovered => "rangeRecovered",
            Self::HistoryGaveWay => "historyGaveWay",
            Self::AlarmBegan => "alarmBegan",
            Self::AlarmEnded => "alarmEnded",
            Self::Changed => "changed",
        }
    }
}

/// An event about a client, a Raft group, the node or the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Event {
    /// Time of the event in milliseconds since 1970.
    pub at_millis: u64,
    /// Address of the node on which the event happened.
    pub node: String,
    /// Kind of the event.
    pub event: EventKind,
    /// Tenant of the client or of the change. Missing for the default tenant, and for events without a tenant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Client id, if the event concerns a client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_id: Option<String>,
    /// User name of the client; for a refused client, the name that it sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// IP address and port of the client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Cause of the event, with the same name as in the metrics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// Topic or topic filter of one of the denied requests, if access rules denied something.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topic: Option<String>,
    /// Number of messages, requests or logins that the event summarizes.
    pub count: u64,
    /// Time of the first of the combined events, if a search for one client has combined several of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_millis: Option<u64>,
    /// Whether a full queue has dropped messages while its client was not connected.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_offline: bool,
    /// Generation of the tenant's name, which tells a deleted tenant from a later one. Only the journal stores it.
    #[serde(default, skip_serializing)]
    #[schemars(skip)]
    pub generation: u32,
    /// Full description of the event.
    pub text: String,
}

/// Search for events that the nodes have recorded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct EventSearch {
    /// Only events of this tenant. If missing, events of all tenants, or those of `clientId` in the default tenant.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Only events of this [generation](Event::generation). The node that searches sets it.
    #[serde(skip)]
    pub generation: Option<u32>,
    /// Only events of this client.
    pub client_id: Option<String>,
    /// Part of the client id, user name or address. Upper and lower case make no difference.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub search: Option<String>,
    /// Only events of this kind.
    pub event: Option<EventKind>,
    /// Only events before this time, in milliseconds since 1970.
    pub before_millis: Option<u64>,
    /// Only events from this time on, in milliseconds since 1970.
    pub since_millis: Option<u64>,
    /// Maximum number of events; 100 by default, at most 10,000.
    #[schemars(range(min = 1, max = 10_000))]
    pub limit: Option<usize>,
}

/// Events of all nodes, the newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EventPage {
    /// Events that match the search.
    pub events: Vec<Event>,
    /// Value of `beforeMillis` for the next page; `null` on the last page.
    #[serde(default)]
    pub next: Option<u64>,
    /// Nodes that didn't answer. Their events are missing.
    pub missing: Vec<Missing>,
}

/// Problems of clients, combined by client and cause.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Incidents {
    /// Lost messages.
    pub lost: Combined,
    /// Refused logins. They are combined by user name, or by client id if the client sent no user name.
    pub refused: Combined,
    /// Requests to publish or subscribe that access rules denied.
    #[serde(default)]
    pub denied: Combined,
    /// Clients that connect again and again.
    #[serde(default)]
    pub loops: Vec<ReconnectLoop>,
    /// Topics whose messages nobody receives, those with the most messages first.
    #[serde(default)]
    pub unheard: Vec<UnheardTopic>,
    /// Queues that will soon be full, or that wait for an absent member of a shared subscription.
    #[serde(default)]
    pub queues: Vec<WaitingQueue>,
    /// Nodes that didn't answer. Their part of the data is missing.
    #[serde(default)]
    pub missing: Vec<Missing>,
}

/// Queue of a persistent session that needs attention.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct WaitingQueue {
    /// Tenant of the client; missing for the default tenant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Client for which the messages wait.
    pub client_id: String,
    /// Number of waiting messages.
    pub messages: u64,
    /// Used part of the limit of messages or of bytes, whichever is larger.
    pub percent: u64,
    /// Time until the queue is full if it grows as in the last minutes; `null` if that is not soon.
    pub full_in_seconds: Option<u64>,
    /// Whether the client is connected.
    pub is_connected: bool,
    /// Whether the client has a shared subscription, and has been offline for a minute.
    pub is_absent_member: bool,
}

/// Messages that clients have published to a topic in the last ten seconds, estimated from samples.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TopicTraffic {
    /// Topic of the messages.
    pub topic: String,
    /// Number of messages per second.
    pub per_second: f64,
    /// One of the publishers.
    pub client_id: String,
}

impl Event {
    /// Returns whether this event is about messages that a full queue has dropped, although their publishers got an
    /// acknowledgement.
    #[must_use]
    pub fn is_of_full_queue(&self) -> bool {
        let causes = ["queue_full_oldest", "queue_full_newest", "queue_full"];
        self.event == EventKind::Dropped && self.cause.as_deref().is_some_and(|cause| causes.contains(&cause))
    }
}

/// Events of one kind, combined by client and cause.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Combined {
    /// One event for each client and cause. Its `count` is the total number of messages, requests or logins. Its time
    /// is that of the first event about lost messages, or of the last refused login or denied request. For each cause,
    /// only the clients with the largest counts are listed.
    pub events: Vec<Event>,
    /// Number of affected clients that `events` doesn't list, by cause.
    pub others: BTreeMap<String, u64>,
}

impl Combined {
    /// Adds the events of another node.
    pub fn add(&mut self, other: Self) {
        self.events.extend(other.events);
        for (cause, count) in other.others {
            *self.others.entry(cause).or_default() += count;
        }
    }
}

/// A client that connects again and again, because its connections end without a DISCONNECT from the client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReconnectLoop {
    /// Tenant of the client; missing for the default tenant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Client id.
    pub client_id: String,
    /// Number of connections that have ended.
    pub count: u64,
    /// End of the first of these connections, in milliseconds since 1970.
    pub since_millis: u64,
    /// End of the last of these connections, in milliseconds since 1970.
    pub at_millis: u64,
    /// IP addresses from which the client connected, at most 8.
    pub addresses: Vec<String>,
    /// Most frequent cause, with the same name as in the metrics.
    pub cause: String,
    /// Description of this cause.
    pub text: String,
}

/// A topic whose messages nobody receives, because no client subscribes to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UnheardTopic {
    /// Tenant of the topic; missing for the default tenant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Topic of the messages.
    pub topic: String,
    /// Client that published one of the messages.
    pub client_id: String,
    /// Estimated number of messages since `sinceMillis`.
    pub count: u64,
    /// Time of the first of these messages, in milliseconds since 1970.
    pub since_millis: u64,
    /// Time of the last of these messages, in milliseconds since 1970.
    pub at_millis: u64,
}
