//! Data types for nodes: statistics and configuration.

use super::Missing;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Current statistics of a node, and their history of the last hour.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeFigures {
    /// Id of the node; empty for a node of release 0.1.0.
    pub id: String,
    /// Name of the node in its configuration, or its address if it has none.
    pub name: String,
    /// Address of the node.
    pub address: String,
    /// Hermod version of the node.
    pub version: String,
    /// Seconds since the node started.
    pub uptime_seconds: u64,
    /// Number of clients that are connected to the node.
    pub clients: u64,
    /// Number of clients that the node is moving to nodes with fewer clients; `null` while it moves none.
    pub to_move: Option<u64>,
    /// CPU use of the process over 10 s, in percent of one core; `null` during the node's first 10 s, and for a node of
    /// release 0.3.0.
    pub cpu_percent: Option<f64>,
    /// Resident memory of the process in bytes.
    pub memory_bytes: u64,
    /// Used space of the disk with the data directory, in percent.
    pub disk_used_percent: u8,
    /// Number of persistent sessions whose client is disconnected; 0 unless the node leads the session store.
    pub sleeping_sessions: u64,
    /// Number of messages in the queues of the sessions whose ranges the node leads.
    #[serde(default)]
    pub waiting_messages: u64,
    /// Whether the node has stopped to move clients within the last hour, because they came back to it.
    #[serde(default)]
    pub clients_return: bool,
    /// Number of retained messages; 0 unless the node leads the store of retained messages.
    pub retained_messages: u64,
    /// Total payload size of the retained messages in bytes; 0 unless the node leads the store of retained messages.
    pub retained_bytes: u64,
    /// Stores whose Raft group the node leads.
    pub leads: Vec<String>,
    /// Statistics for each 10 s of the last hour, the oldest first.
    pub history: Vec<Moment>,
}

/// Answer to the start or stop of the move of clients to nodes with fewer clients.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClientsToMove {
    /// Number of clients that the nodes still have to give away.
    pub to_move: u64,
    /// Nodes that move no clients, each with the reason.
    pub missing: Vec<Missing>,
}

/// Statistics of a node for a period of 10 s.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Moment {
    /// End of the period in milliseconds since 1970.
    pub at_millis: u64,
    /// Messages received from clients per second.
    pub received: f64,
    /// Messages sent to clients per second.
    pub sent: f64,
    /// Number of lost messages by cause.
    pub dropped: BTreeMap<String, u64>,
    /// Number of connected clients at the end of the period.
    pub clients: u64,
    /// Number of messages in the queues of persistent sessions at the end of the period.
    #[serde(default)]
    pub waiting: u64,
    /// Median time to store a message, in milliseconds; `null` if none was stored.
    pub stored_half_millis: Option<f64>,
    /// Time within which 99 of 100 messages were stored, in milliseconds; `null` if none was stored.
    pub stored_most_millis: Option<f64>,
}

/// Statistics of all nodes that answered.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct NodeList {
    /// Nodes that answered.
    pub nodes: Vec<NodeFigures>,
    /// Nodes that didn't answer.
    pub missing: Vec<Missing>,
}

/// A configuration setting with its current value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ConfigValue {
    /// Dotted name of the setting, such as `clusterConfig.port`.
    pub key: String,
    /// Value as YAML; secrets are hidden.
    pub value: String,
    /// Source of the value: a file and line, an environment variable, the command line, or `default`.
    pub origin: String,
}

/// Listeners and configuration of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeSetup {
    /// Number of CPU cores that the node may use; `null` if it is not known.
    pub cores: Option<usize>,
    /// Enabled listeners for MQTT clients.
    pub listeners: Vec<Listener>,
    /// All settings, without secrets.
    pub configuration: Vec<ConfigValue>,
}

/// A listener for MQTT clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Listener {
    /// Name of the listener, such as `tcpListener`.
    pub name: String,
    /// Protocol and bound addresses, as URLs.
    pub urls: Vec<String>,
    /// Whether connections use TLS.
    pub is_tls: bool,
    /// Whether clients need a certificate (mTLS).
    pub requires_certificate: bool,
    /// Whether connections may begin with a PROXY protocol header.
    pub accepts_proxy_protocol: bool,
    /// Whether the listener has its own authentication or ACL settings.
    pub has_own_access: bool,
    /// Connection limit; `null` if only the limit of the node applies.
    pub max_connections: Option<u32>,
}
