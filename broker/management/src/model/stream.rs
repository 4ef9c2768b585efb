//! Data types for streams, their groups and their messages.

use super::{Missing, Payload};
use crate::words::{count, duration, size};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Reads a size, which may be a JSON number of bytes.
fn text_or_number<'de, D: serde::Deserializer<'de>>(size: D) -> Result<Option<String>, D::Error> {
    let size = Option::<serde_json::Value>::deserialize(size)?;
    Ok(size.map(|size| size.as_str().map_or_else(|| size.to_string(), str::to_owned)))
}

/// Settings for a new or changed stream. A missing one has its default, or stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct StreamSettings {
    /// Name of the stream.
    pub name: String,
    /// Topic filters of the messages that the stream stores.
    #[serde(default)]
    pub topics: Vec<String>,
    /// Age at which messages are removed, such as `36h`; `7d` by default.
    pub keep: Option<String>,
    /// Size above which the oldest messages are removed, such as `500MB`; `1GB` by default.
    #[serde(default, deserialize_with = "text_or_number")]
    pub max_size: Option<String>,
    /// Number of partitions: 8, 16 (the default), 32 or 64. It never changes.
    pub partitions: Option<u8>,
    /// Part of a message that chooses its partition: `client` (the default), or `topic:N` for the first N levels of the
    /// topic. It never changes.
    pub key: Option<String>,
}

/// A stream with its figures.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Stream {
    /// Name of the stream.
    pub name: String,
    /// Topic filters of the messages that the stream stores.
    pub topics: Vec<String>,
    /// Age at which messages are removed.
    pub keep_seconds: u64,
    /// Size above which the oldest messages are removed.
    pub max_bytes: u64,
    /// Smaller size that applies instead, because the tenant's storage quota leaves no more; otherwise `null`.
    pub quota_bytes: Option<u64>,
    /// Number of partitions.
    pub partitions: u8,
    /// Part of a message that chooses its partition.
    pub key: String,
    /// Whether a restore is filling the stream. Until it ends, the stream refuses messages and can't be read.
    pub is_restoring: bool,
    /// Whether the configuration of this node declares the stream, so that its next start would create it again.
    #[serde(default)]
    pub is_declared: bool,
    /// Number of stored messages.
    pub messages: u64,
    /// Size of the stored messages.
    pub bytes: u64,
    /// Age of the oldest message in milliseconds; `null` if there is none.
    pub oldest_age_millis: Option<u64>,
    /// Groups of workers.
    pub groups: Vec<StreamGroup>,
    /// Ranges that didn't answer. The figures lack their partitions.
    pub missing: Vec<Missing>,
}

/// A group of workers that read a stream. Its name and its filter together identify it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct StreamGroup {
    /// Name of the group.
    pub name: String,
    /// Topic filter of its workers.
    pub filter: String,
    /// Connected workers.
    pub workers: Vec<StreamWorker>,
    /// Number of messages that the group has yet to acknowledge.
    pub waiting: u64,
    /// Age of the oldest waiting message in milliseconds; `null` if none waits.
    pub lag_millis: Option<u64>,
    /// Number of messages that the group has missed. Retention removed them, an operator skipped them, they expired or
    /// were too large for a worker, or a worker answered with an error.
    pub lost: u64,
    /// Whether `waiting` and `lagMillis` may include messages that don't match the group's filter, because the node has
    /// not examined all of them yet.
    #[serde(default)]
    pub includes_other_topics: bool,
    /// Message that blocks the group; `null` if there is none.
    pub blocked_by: Option<BlockingMessage>,
    /// Part of the retention that the oldest waiting message has used up, by age or by size. At 100, it is removed.
    pub retention_percent: u64,
}

/// A message at which the workers of a group have failed repeatedly, or stalled.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BlockingMessage {
    /// Number of connections that have ended while it was their oldest unacknowledged message.
    pub failures: u32,
    /// The message, with the first 200 bytes of its payload.
    pub message: StreamMessage,
}

/// A change that may discard unread messages. Missing values stay as they are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct UnreadSearch {
    /// Name of the stream.
    pub name: String,
    /// Target of a seek: `now`, a time ago such as `-1h`, or a time such as `2026-12-01T08:00Z`. Deleting a stream or
    /// a group discards as many as `now`.
    pub before: Option<String>,
    /// New age at which messages are removed, such as `36h`.
    pub keep: Option<String>,
    /// New size above which the oldest messages are removed, such as `500MB`.
    pub max_size: Option<String>,
}

/// Messages that a group has not read, and that a change would discard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UnreadMessages {
    /// Name of the group.
    pub group: String,
    /// Topic filter of the group.
    pub filter: String,
    /// Number of the messages.
    pub messages: u64,
    /// Whether the number may include messages that don't match the group's filter.
    pub includes_other_topics: bool,
}

impl UnreadMessages {
    /// Describes the messages: `up to 12 messages that the group billing has not read`.
    #[must_use]
    pub fn text(&self) -> String {
        let bound = if self.includes_other_topics { "up to " } else { "" };
        format!("{bound}{} that the group {} has not read", count(self.messages, "message"), self.group)
    }
}

/// A worker of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct StreamWorker {
    /// Client id of the worker.
    pub client_id: String,
    /// Number of partitions that it reads; 0 if it stands by.
    pub partitions: u8,
}

impl Stream {
    /// Returns a filter with which a worker gets the stream's messages. `#` matches no topic that begins with `$`.
    #[must_use]
    pub fn example_filter(&self) -> &str {
        let only_system = self.topics.iter().all(|topic| topic.starts_with('$'));
        self.topics.first().filter(|_| only_system).map_or("#", String::as_str)
    }

    /// Describes the stored messages: `3.1 GB of 5.0 GB, back to 4 d 2 h ago`.
    #[must_use]
    pub fn fill(&self) -> String {
        let oldest = self.oldest_age_millis.map(|age| format!(", back to {} ago", duration(age / 1000)));
        let restoring = if self.is_restoring { ", being restored" } else { "" };
        let quota = self.quota_bytes.map(|bytes| format!(" (the quota leaves {})", size(bytes))).unwrap_or_default();
        format!("{} of {}{quota}{}{restoring}", size(self.bytes), size(self.max_bytes), oldest.unwrap_or_default())
    }
}

impl StreamGroup {
    /// Part of the retention from which operators are warned.
    pub const WARNING_PERCENT: u64 = 80;

    /// Returns whether retention will soon remove messages that the group has not read, or does so already.
    #[must_use]
    pub fn is_at_risk(&self) -> bool {
        self.retention_percent >= Self::WARNING_PERCENT
    }

    /// Formats the age of the oldest waiting message: `0.3 s`, `4 min`.
    #[must_use]
    pub fn lag(&self) -> String {
        match self.lag_millis {
            None => "-".to_owned(),
            Some(millis @ ..10_000) => format!("{}.{} s", millis / 1000, millis % 1000 / 100),
            Some(millis) => duration(millis / 1000),
        }
    }
}

/// Groups of a stream that a request is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct GroupChoice {
    /// Name of the stream.
    pub name: String,
    /// Name of the group.
    pub group: String,
    /// Topic filter of the group. It is needed only if several groups have the name.
    pub filter: Option<String>,
}

/// Search for the messages of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct StreamSearch {
    /// Name of the stream.
    pub name: String,
    /// Topic filter that selects the messages. Without it, all are selected, including topics that start with `$`.
    pub filter: Option<String>,
    /// Beginning: `first` (the default), a time ago such as `-1h`, or a time such as `2026-12-01T08:00Z`.
    pub from: Option<String>,
    /// End, in the same form; `now` by default.
    pub to: Option<String>,
    /// Continue here, which is the `next` of the previous page. It replaces `from` and `to`.
    pub after: Option<String>,
    /// Maximum number of messages; 100 by default, at most 1,000.
    #[schemars(range(min = 1, max = 1000))]
    pub limit: Option<usize>,
    /// Maximum number of bytes of each payload to include; 4,096 by default.
    pub payload_bytes: Option<usize>,
}

/// A message in a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct StreamMessage {
    /// Partition of the message.
    pub partition: u8,
    /// Number of the message within its partition.
    pub offset: u64,
    /// Time at which the message was stored, in milliseconds since 1970.
    pub time_millis: u64,
    /// Topic of the message.
    pub topic: String,
    /// Client id of the publisher; `null` if the server published the message.
    pub publisher: Option<String>,
    /// Payload, or the beginning of it.
    pub payload: Payload,
}

/// One page of the messages of a stream, in the order of their times.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamPage {
    /// Messages on this page. A page may be empty although more follow, because a request searches only for a second.
    pub messages: Vec<StreamMessage>,
    /// Value of `after` for the next page; `null` on the last page.
    pub next: Option<String>,
}
