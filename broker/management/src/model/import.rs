//! Data types for sessions and retained messages that come from another broker.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Sessions and retained messages of another broker, or a part of them. A part that is sent twice has the same effect
/// as one that is sent once.
///
/// Messages and subscriptions are packets of MQTT 5.0 in base64: PUBLISH and SUBSCRIBE.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct ForeignData {
    /// Number of the import, the same for all its parts: 16 hexadecimal digits.
    #[schemars(regex(pattern = "^[0-9a-f]{16}$"))]
    pub source: String,
    /// Retained messages, as PUBLISH packets. A topic that has a retained message already keeps it.
    pub retained: Vec<String>,
    /// Sessions of clients that are not connected.
    pub sessions: Vec<ForeignSession>,
    /// Messages that the other broker has acknowledged, but not passed on, as PUBLISH packets. They are published after
    /// the rest of the part.
    pub published: Vec<String>,
    /// Whether this is the last part. The imported sessions get new messages from then on.
    pub is_last: bool,
}

/// Result of an import.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ImportResult {
    /// Messages and sessions that were left out, each with the reason.
    pub left_out: Vec<String>,
    /// Whether the node needs more time to connect the sessions with their topics. Send the same part again then.
    pub is_unfinished: bool,
    /// Identifiers of the tenant's latest deletions. If the previous part's result lacks one of them, the tenant was
    /// deleted in between, so stop the import. Releases before 0.4.0 omit this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deletions: Option<Vec<String>>,
}

/// Session of another broker, or a part of its subscriptions and messages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct ForeignSession {
    /// Number of the session within the import.
    pub number: u64,
    /// Client of the session.
    pub client_id: String,
    /// State of the session. Only the first part of a session has it.
    pub state: Option<ForeignState>,
    /// Subscriptions, as SUBSCRIBE packets with one topic filter each.
    pub subscriptions: Vec<String>,
    /// Messages that wait for the client, in order.
    pub messages: Vec<ForeignMessage>,
}

/// Message that waits in the queue of a session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ForeignMessage {
    /// Number of the message in the queue, beginning with 1. The packet id follows from it: `(number - 1) % 65535 + 1`.
    pub number: u64,
    /// PUBLISH packet.
    pub packet: String,
}

/// State of a session, without its subscriptions and messages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct ForeignState {
    /// User to whom the session belongs; `null` for a client without a user name.
    pub user: Option<String>,
    /// Whether the client may have had no user name. Then the name counts only if the listener of the client requires
    /// one.
    pub is_user_doubtful: bool,
    /// Whether the other broker is known to have authenticated the user.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_user_checked: bool,
    /// TCP port to which the client was connected. Without `isUserChecked`, the session is anonymous if this node has
    /// no users at that port. If another listener could accept the name, the import is refused instead.
    pub port: Option<u16>,
    /// Seconds that the session outlives a connection; 4,294,967,295 means for ever.
    pub expiry_seconds: u32,
    /// Time at which the last connection ended, in milliseconds since 1970; `null` means now.
    pub asleep_since_millis: Option<u64>,
    /// Number that is higher than that of any message in the queue.
    pub next_number: u64,
    /// Number below which messages may have been sent to the client. They are sent again with the DUP flag.
    pub sent_below: u64,
    /// Numbers of QoS 2 messages to the client for which its PUBREC has come, but not its PUBCOMP.
    pub released: Vec<u64>,
    /// Packet ids of QoS 2 messages from the client for which its PUBREL has not come.
    pub received: Vec<u16>,
}
