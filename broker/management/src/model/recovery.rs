//! Data types for recoveries from a lost majority, and for the archives of replaced data.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Ranges with the state of their members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Surveys {
    /// Ranges that have a replica on this node, and other ranges that have lost their majority.
    pub ranges: Vec<RangeSurvey>,
    /// Whether this node can make a backup without quorum. Nodes of release 0.3.0 can't.
    #[serde(default)]
    pub backs_up_without_quorum: bool,
}

/// A range with the state of its members, which this node has just asked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct RangeSurvey {
    /// Store to which the range belongs.
    pub store: String,
    /// Name of the range.
    pub range: String,
    /// Version of the list of members, which a recovery has to name.
    pub config: u64,
    /// Id of the reachable replica with the longest Raft log. A recovery continues with its data.
    pub survivor: Option<String>,
    /// Id of the node that has this replica.
    pub survivor_node: Option<String>,
    /// Whether this node has this replica. If not, this node passes a recovery on to the other one.
    pub survivor_here: Option<bool>,
    /// Reason why the range can't be recovered; `null` if it can.
    pub refusal: Option<String>,
    /// Whether the range has a working majority, or can elect a leader.
    pub works: bool,
    /// Maximum number of acknowledged writes that a recovery would lose; `null` if it is not known. It grows with time,
    /// because the missing nodes may have gone on without this one.
    pub lost_at_most: Option<u64>,
    /// Estimate of the acknowledged writes that a recovery would lose if the missing nodes stopped when the survivor
    /// last heard from them; `null` if it is not known.
    pub lost_probably: Option<u64>,
    /// Time of the last surviving change to users, tokens, bans and settings, in milliseconds since 1970. Present only
    /// if later ones may be lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_change_millis: Option<u64>,
    /// Reason why a recovery could lose more than that.
    pub risk: Option<String>,
    /// Whether no running node has a replica with the range's data. A recovery then continues without any data, and
    /// needs `force`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_no_replica: bool,
    /// All voters and learners of the range.
    pub members: Vec<RangeMember>,
}

/// A member of a range with its answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct RangeMember {
    /// Id of the replica.
    pub replica: String,
    /// Id of the node that has the replica.
    pub node: String,
    /// Last known address of the node.
    pub address: Option<String>,
    /// Name of the node in its configuration, if it has one.
    pub name: Option<String>,
    /// Whether the member is a voter.
    pub votes: bool,
    /// Whether the member has answered.
    pub answered: bool,
    /// Role of the member in Raft.
    pub role: Option<String>,
    /// Raft term of the member's last log entry.
    pub last_term: Option<u64>,
    /// Index of the member's last log entry. For a member that has not answered, the last one that it had reported.
    pub last_index: Option<u64>,
    /// Index of the last log entry that the member knows to be committed.
    pub committed: Option<u64>,
    /// Whether the node was stopped normally, so that it still has its data.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// Answer of the member, or the reason why there is none.
    pub state: String,
}

/// Recoveries from a lost majority.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Recoveries {
    /// Recoveries that this node has carried out.
    pub recoveries: Vec<Recovered>,
}

/// Report of a recovery from a lost majority. The node also logs it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Recovered {
    /// Name of the log message: `rangeRecovered`.
    pub event: String,
    /// Store to which the range belongs.
    pub store: String,
    /// Name of the range since the recovery.
    pub range: String,
    /// Name of the range before the recovery.
    pub before: String,
    /// Time of the recovery, in milliseconds since 1970.
    pub at_millis: u64,
    /// Id of the replica with whose data the range continues.
    pub survivor: String,
    /// Raft term of the last log entry of the survivor.
    pub last_term: u64,
    /// Index of the last log entry of the survivor.
    pub last_index: u64,
    /// Index of the last log entry that the survivor knew to be committed.
    pub committed: u64,
    /// Maximum number of acknowledged writes that may be lost; `null` if it is not known.
    pub lost_at_most: Option<u64>,
    /// Estimate of the acknowledged writes that are lost if the missing nodes stopped when this node last heard from
    /// them; `null` if it is not known.
    pub lost_probably: Option<u64>,
    /// Time of the last surviving change to users, tokens, bans and settings, in milliseconds since 1970. Present only
    /// if later ones may be lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_change_millis: Option<u64>,
    /// The other members of the range at the time of the recovery.
    pub others: Vec<RangeMember>,
    /// Ids of clients whose persistent sessions may have lost messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sessions: Option<Vec<String>>,
    /// Whether further sessions may have lost messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub more_sessions: Option<bool>,
    /// Whether the sessions are missing here, because the caller has no token.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sessions_need_token: bool,
}

impl Recovered {
    /// Removes the client ids, for callers who may not read them.
    pub(crate) fn hide_sessions(&mut self) {
        (self.sessions_need_token, self.more_sessions) = (self.sessions.take().is_some(), None);
    }
}

/// Result of acknowledging that a recovery may have lost changes to users, tokens, bans and settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AcknowledgedLoss {
    /// Whether there was an alarm, which has now ended.
    pub acknowledged: bool,
}

/// Returns the warning that changes after the last surviving one, at this time, may be lost.
#[must_use]
pub fn later_changes_lost(millis: u64) -> String {
    format!(
        "the last surviving change to users, tokens, bans and settings is from {}; later ones may be undone, including \
         removals",
        crate::words::instant(millis)
    )
}

/// Range to recover.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ToRecover {
    /// Store to which the range belongs.
    pub store: String,
    /// Name of the range.
    pub range: String,
    /// Value of `config` in the answer to `GET /recovery`.
    pub config: u64,
    /// Recover the range even if a node with a voter was stopped normally and still has its data.
    #[serde(default)]
    pub force: bool,
}

/// Archives of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Archives {
    /// Archives of the node.
    pub archives: Vec<Archive>,
}

/// Old data of a replica, which its node keeps after other data has replaced it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Archive {
    /// Id of the replica, which is the name of the archive.
    pub replica: String,
    /// Store to which the replica belonged.
    pub store: String,
    /// Range to which the replica belonged.
    pub range: String,
    /// Range whose data the node uses instead.
    pub successor: Option<String>,
    /// Whether the data was replaced because two clusters have joined.
    pub replaced: bool,
    /// Time at which the data was archived, in milliseconds since 1970.
    pub at_millis: Option<u64>,
    /// Index of the last log entry that the current data contains too.
    pub fork_index: Option<u64>,
    /// Whether it is unknown which of the archive's writes the current data contains. `ownWrites` then counts them all.
    pub fork_unknown: bool,
    /// Index of the last log entry of the replica.
    pub last_index: u64,
    /// Number of writes that the current data lacks.
    pub own_writes: Option<u64>,
    /// Whether `ownWrites` is exact. Otherwise, it is the minimum.
    pub own_writes_exact: Option<bool>,
    /// Number of users, tokens, bans and settings in the archive. Missing for stores that have none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metadata_rows: Option<u64>,
    /// Approximate size of the archive in bytes.
    pub bytes: u64,
}

/// Part of an archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ArchivePart {
    /// Name of the archive.
    pub replica: String,
    /// Value of `next` in the previous answer. If it is missing, the request applies to the first part.
    pub after: String,
}

/// Part of an archive to import.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ArchiveImport {
    /// Name of the archive.
    pub replica: String,
    /// Value of `next` in the previous answer. If it is missing, the request applies to the first part.
    pub after: String,
    /// Tenant that was deleted and enabled again, and gets its archived data nevertheless.
    pub reused_tenant: Option<String>,
}

/// Page of the messages in an archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ArchivePage {
    /// Waiting messages of persistent sessions, or retained messages.
    pub messages: Vec<ArchivedMessage>,
    /// Value of the parameter `after` for the next page; `null` if this is the last page.
    pub next: Option<String>,
}

/// Message in an archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ArchivedMessage {
    /// Time at which the message expires, in milliseconds since 1970.
    #[serde(rename = "expiresAtMillis", skip_serializing_if = "Option::is_none")]
    pub expires_at_millis: Option<u64>,
    /// Payload, if it is text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload: Option<String>,
    /// Payload in hexadecimal digits, if it is no text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload_hex: Option<String>,
    /// QoS with which the message was published.
    pub qos: u8,
    /// Whether the message is a retained message.
    pub retain: bool,
    /// Client in whose session the message waits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session: Option<String>,
    /// Tenant of the message. Releases before 0.4.0 omit it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Topic of the message.
    pub topic: String,
}

/// Result of archiving the data of a cluster, so that it can join another one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CreatedArchives {
    /// Names of the new archives.
    pub archives: Vec<String>,
    /// Node of the other cluster.
    pub joins: String,
    /// Changes that were pending. The merge discards them, and the archives lack them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub discarded: Vec<String>,
}

/// Result of importing a part of an archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ImportedPart {
    /// Name of the archive.
    #[serde(default)]
    pub archive: String,
    /// Number of sessions, parts of queues and retained messages that were added.
    pub parts: usize,
    /// Names of the streams that got archived messages.
    #[serde(default)]
    pub streams: Vec<String>,
    /// Bridges whose queues were left out, because the cluster has a different bridge with the same name.
    #[serde(default, rename = "skippedBridges")]
    pub skipped_bridges: Vec<String>,
    /// Client IDs whose sessions were left out, because another user has a session with the same ID.
    #[serde(default, rename = "skippedSessions")]
    pub skipped_sessions: Vec<String>,
    /// Tenants whose data was left out, because they were deleted.
    #[serde(default, rename = "skippedTenants")]
    pub skipped_tenants: Vec<String>,
    /// Value of the parameter `after` for the next part; `null` if the import is complete.
    pub next: Option<String>,
    /// Whether the next part begins with the wills. Import the other archives up to this point first, so that their
    /// sessions get these wills too.
    #[serde(default, rename = "willsFollow")]
    pub wills_follow: bool,
}

/// Result of importing a part of the users, tokens, bans and settings in an archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ImportedMetadata {
    /// Name of the archive.
    pub archive: String,
    /// Kind and name of each item that was added.
    pub added: Vec<String>,
    /// Entries that were skipped because the cluster has different ones with the same names.
    #[serde(default)]
    pub conflicts: Vec<String>,
    /// Tenants whose data was left out, because they were deleted.
    #[serde(default, rename = "skippedTenants")]
    pub skipped_tenants: Vec<String>,
    /// Value of the parameter `after` for the next part; `null` if the import is complete.
    pub next: Option<String>,
}

/// Result of the deletion of an archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeletedArchive {
    /// Name of the archive.
    pub deleted: String,
}
