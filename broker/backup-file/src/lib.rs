//! File format of backups. A backup contains the sessions, the streams, the retained messages and the settings of a
//! cluster.
//!
//! The file begins with the line `hermod backup 1`, in which 1 is the [format](Head::format). *Blocks* follow: the
//! [`Head`] as JSON, then the [`Record`]s, and at the end the [`Totals`] as JSON. Each block has its kind (1 byte), the
//! length of its content (4 bytes), a checksum (32 bytes) and its content. The checksum is the SHA-256 of the checksum
//! before it, the kind and the content. So the last one is the checksum of the whole file, and a missing or repeated
//! block is noticed. The last 8 bytes are the length of the last block and the text `end` with a line end, so that the
//! totals can be read without the rest. A backup can leave out blocks that an earlier one has ([`Difference`]).
//!
//! The records don't depend on the keys and values in the stores. Later releases of Hermod must read the files of
//! earlier ones: never change a record, but add a new kind or version.

mod earlier;
mod error;
mod parser;
mod pattern;
mod reader;
mod record;
mod writer;

#[cfg(test)]
mod file_test;

pub use earlier::{Difference, Earlier, Needed, Place};
pub use error::FileError;
pub use parser::{Block, Parser};
pub use pattern::fits;
pub use reader::{Glance, Reader, glance};
pub use record::{Record, SessionPart, SessionState, SettingKind, StoredWill, records};
pub use writer::Writer;

use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

/// Beginning of the first line. The version of the format and a line end follow.
const LINE: &[u8] = b"hermod backup ";
/// Latest version of the format.
const FORMAT: u32 = 2;
/// Length of the kind, the length and the checksum before the content of a block.
const BLOCK_HEAD: usize = 37;
/// Maximum length of a block: the largest message of MQTT, and other records before it.
const BLOCK_MAX: usize = (256 << 20) + (2 << 20);
/// Text at the end of a complete file.
const END: &[u8; 4] = b"end\n";

const HEAD: u8 = 1;
const RECORDS: u8 = 2;
const TOTALS: u8 = 3;
const SAME: u8 = 4;

type Checksum = [u8; 32];

/// Returns the checksum of a block. `before` is that of the block before it.
fn checksum(before: &[u8], kind: u8, content: &[u8]) -> Checksum {
    let mut context = Context::new(&SHA256);
    context.update(before);
    context.update(&[kind]);
    context.update(content);
    let mut checksum = Checksum::default();
    checksum.copy_from_slice(context.finish().as_ref());
    checksum
}

/// Origin of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Head {
    /// Random number of the backup: 16 hexadecimal digits.
    pub id: String,
    /// Name of the cluster, or of the node if it runs alone.
    pub cluster: String,
    /// Version of Hermod that made the backup.
    pub release: String,
    /// Moment of the backup in milliseconds since 1970. The backup contains what was acknowledged before.
    pub at_millis: u64,
    /// Approximate length of the file in bytes, from which the progress follows.
    pub expected_bytes: u64,
    /// Nodes that did not confirm in time that they have stored all acknowledgements of their clients. After a restore,
    /// these clients may get some messages again that they had acknowledged just before the backup.
    pub unconfirmed: Vec<String>,
    /// Whether the backup was made without quorum. It may then lack acknowledged writes, even from long before
    /// `at_millis`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub without_quorum: bool,
    /// Numbers of the session ranges that a backup without quorum lacks, because none of their replicas was reachable.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing_ranges: Vec<u64>,
    /// Whether a backup without quorum lacks the users, because the node could not read its replica of them. Its other
    /// settings are then those that the node last knew.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_users: bool,
    /// Whether the backup may contain bridges, ACL rules, balancer settings, deleted tenants, the shared
    /// subscriptions that have chosen a queued message, or the retained messages that are due.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_extended: bool,
    /// Earlier backups that this one needs, because it contains only what differs from the first of them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub needs: Vec<Needed>,
}

impl Head {
    /// Returns the version of the format: 2 if the backup [is extended](Self::is_extended), and otherwise 1. Releases
    /// up to 0.3.0 read only format 1.
    #[must_use]
    pub fn format(&self) -> u32 {
        if self.is_extended { FORMAT } else { 1 }
    }
}

/// Number of records in a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Totals {
    /// Number of persistent sessions.
    pub sessions: u64,
    /// Number of messages in the queues of the sessions.
    pub messages: u64,
    /// Number of retained messages.
    pub retained: u64,
    /// Number of users.
    pub users: u64,
    /// Number of bans.
    pub bans: u64,
    /// Number of tokens for the HTTP port.
    pub tokens: u64,
    /// Number of streams.
    #[serde(skip_serializing_if = "is_zero")]
    pub streams: u64,
    /// Number of messages in the streams.
    #[serde(skip_serializing_if = "is_zero")]
    pub stream_messages: u64,
    /// Number of bridges.
    #[serde(skip_serializing_if = "is_zero")]
    pub bridges: u64,
    /// Number of cluster ACLs: 0 or 1.
    #[serde(skip_serializing_if = "is_zero")]
    pub acls: u64,
    /// Number of balancers with changed settings.
    #[serde(skip_serializing_if = "is_zero")]
    pub balancers: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Totals {
    /// Counts a record.
    pub fn add(&mut self, record: &Record) {
        match record {
            Record::Session(part) => {
                self.sessions += u64::from(part.state.is_some());
                self.messages += part.messages.len() as u64;
            }
            Record::Stream(piece) => {
                // Only the last piece of a partition has no messages.
                self.streams += u64::from(piece.partition == 0 && piece.records.is_empty());
                self.stream_messages += piece.records.len() as u64;
            }
            Record::Will { .. } => {}
            Record::Retained { .. } => self.retained += 1,
            Record::Setting { kind: SettingKind::User, .. } => self.users += 1,
            Record::Setting { kind: SettingKind::Ban, .. } => self.bans += 1,
            Record::Setting { kind: SettingKind::Token, .. } => self.tokens += 1,
            Record::Setting { kind: SettingKind::Bridge, .. } => self.bridges += 1,
            Record::Setting { kind: SettingKind::Acl, .. } => self.acls += 1,
            Record::Setting { kind: SettingKind::Balancer, .. } => self.balancers += 1,
            Record::Setting { kind: SettingKind::Tenant | SettingKind::Deletion, .. } => {}
        }
    }
}
