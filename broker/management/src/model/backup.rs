//! Data types for backups of the cluster.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A complete backup of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Backup {
    /// Random number of the backup, which its file contains.
    pub id: String,
    /// Name of the file, with the machine on which it was written.
    pub name: String,
    /// Moment of the backup in milliseconds since 1970. The backup contains what was acknowledged before.
    pub at_millis: u64,
    /// Size of the file in bytes.
    pub bytes: u64,
    /// Number of persistent sessions.
    pub sessions: u64,
    /// Number of messages in the queues of the sessions.
    pub messages: u64,
    /// Number of retained messages.
    pub retained: u64,
}

/// Options of a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BackupOptions {
    /// Whether the backup has the streams, as it has by default.
    pub streams: Option<bool>,
    /// Whether to read the reachable replicas without quorum. Such a backup may be stale or incomplete.
    pub without_quorum: Option<bool>,
    /// Newest file format that the caller can read; 1 by default. Bridges, the cluster ACL, balancer settings, deleted
    /// tenants and the shared subscriptions of queued messages need format 2.
    pub format: Option<u32>,
}

/// Replicas of one node, for a backup without quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Survivor {
    /// Progress of the replicas that a backup reads on the node that makes it.
    pub recency: Recency,
    /// Replicas of the session ranges.
    pub sessions: Vec<SessionReplica>,
}

/// Progress of a node's settings and retained messages. A greater value is more recent, and the settings decide first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Recency {
    /// Epoch of the route store, and the number of changes to users, tokens and other settings, if they can be read.
    pub settings: Option<(u64, u64)>,
    /// Epoch of the retained message store, and the index of the last applied Raft log entry, if there is a replica.
    pub retained: Option<(u64, u64)>,
}

/// Progress of a node's replica of a session range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct SessionReplica {
    /// Number of the range.
    pub range: u64,
    /// Lineage of the range.
    pub lineage: u64,
    /// Epoch of the range, which every recovery increases.
    pub epoch: u64,
    /// Whether the replica has no fault.
    pub works: bool,
    /// Index of the last Raft log entry that the replica has applied.
    pub applied: u64,
    /// Definitions of the streams in the replica, as a binary list in base64.
    pub streams: String,
}

/// Request to restore a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct ToRestore {
    /// Number of the backup, as in its file.
    pub backup: String,
    /// Moment of the backup in milliseconds since 1970.
    pub at_millis: u64,
    /// Parts of the backup that are added to a cluster with data. If empty, the whole backup fills an empty cluster.
    pub only: Vec<String>,
}

/// A restore that has begun.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Restore {
    /// Number of the restore: 16 hexadecimal digits.
    pub run: String,
    /// Whether the same restore was interrupted, and continues.
    pub goes_on: bool,
    /// Warning that the tenant was deleted after the backup was made, and its name was enabled again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// Data that a restore has added to the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Restored {
    /// Number of sessions that were created, or have gained subscriptions or messages.
    pub sessions: u64,
    /// Number of messages that were queued for sessions.
    pub messages: u64,
    /// Number of retained messages.
    pub retained: u64,
    /// Number of users.
    pub users: u64,
    /// Number of bans.
    pub bans: u64,
    /// Number of API tokens.
    pub tokens: u64,
    /// Number of tenant settings.
    pub settings: u64,
    /// Number of streams.
    pub streams: u64,
    /// Number of messages in the streams.
    pub stream_messages: u64,
    /// Number of bridges.
    pub bridges: u64,
    /// Number of cluster ACLs: 0 or 1.
    pub acls: u64,
    /// Number of balancers whose settings were changed.
    pub balancers: u64,
    /// Number of sessions that were skipped because their client ids belong to other users.
    pub skipped_sessions: u64,
    /// Number of messages that were skipped because they are too large for a cluster.
    pub skipped_messages: u64,
    /// Names of the first 20 users.
    pub user_names: Vec<String>,
    /// Names of the first 20 API tokens.
    pub token_names: Vec<String>,
    /// Sessions and settings that were left out, or that the operator should check.
    pub warnings: Vec<String>,
}

impl Restored {
    /// Maximum number of names of each kind.
    pub const NAMES_MAX: usize = 20;

    /// Counts a user.
    pub fn add_user(&mut self, name: &str) {
        self.users += 1;
        self.user_names.extend((self.user_names.len() < Self::NAMES_MAX).then(|| name.to_owned()));
    }

    /// Counts an API token.
    pub fn add_token(&mut self, name: &str) {
        self.tokens += 1;
        self.token_names.extend((self.token_names.len() < Self::NAMES_MAX).then(|| name.to_owned()));
    }
}

impl std::ops::Add for Restored {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            sessions: self.sessions + other.sessions,
            messages: self.messages + other.messages,
            retained: self.retained + other.retained,
            users: self.users + other.users,
            bans: self.bans + other.bans,
            tokens: self.tokens + other.tokens,
            settings: self.settings + other.settings,
            streams: self.streams + other.streams,
            stream_messages: self.stream_messages + other.stream_messages,
            bridges: self.bridges + other.bridges,
            acls: self.acls + other.acls,
            balancers: self.balancers + other.balancers,
            skipped_sessions: self.skipped_sessions + other.skipped_sessions,
            skipped_messages: self.skipped_messages + other.skipped_messages,
            user_names: self.user_names.into_iter().chain(other.user_names).take(Self::NAMES_MAX).collect(),
            token_names: self.token_names.into_iter().chain(other.token_names).take(Self::NAMES_MAX).collect(),
            warnings: [self.warnings, other.warnings].concat(),
        }
    }
}

/// Result of the request to restore some records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct RestoredPart {
    /// Always 1.
    pub count: u64,
    /// Data that the cluster did not have before; null if this is not known.
    pub added: Option<Restored>,
}

/// Result of the request to end a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct RestoreEnd {
    /// Whether the node needs more time to connect the sessions with their topics. Send the same request again then.
    pub is_unfinished: bool,
    /// Names under which streams were restored because the cluster has streams with their own names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub renamed_streams: Vec<String>,
    /// Names of the restored streams with messages that are older than the stream keeps them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outdated_streams: Vec<String>,
}
