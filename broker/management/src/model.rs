//! Data types of the HTTP API. All times are in milliseconds since 1970.

mod access;
mod acl;
mod alarm;
mod backup;
mod bridge;
mod change;
mod client;
mod event;
mod health;
mod history;
mod import;
mod message;
mod node;
mod recovery;
mod region;
mod status;
mod stream;
mod tenant;
mod tenant_clients;
mod trace;

pub use access::{Ban, BanKind, Hidden, ListedBan, NewToken, Token, User, UserEdit};
pub use acl::{AclAction, AclDecision, AclQuery, AclSource, ClusterAcl};
pub use alarm::Alarm;
pub use backup::{
    Backup, BackupOptions, Recency, Restore, RestoreEnd, Restored, RestoredPart, SessionReplica, Survivor, ToRestore,
};
pub use bridge::{Bridge, BridgeEdit};
pub use change::*;
pub use client::{
    Client, ClientPage, ClientView, Connection, EndedSessions, NotChanged, Order, Part, Search, Session,
    SleepingSession, State, Subscription, Traffic, WaitingMessage, Will,
};
pub use event::{
    Combined, Event, EventKind, EventPage, EventSearch, Incidents, ReconnectLoop, TopicTraffic, UnheardTopic,
    WaitingQueue,
};
pub use health::{Balancer, Balancers, Copy, Decision, Health, Member, Range};
pub use history::{HistoryPage, HistorySearch, JournalEnd, JournalPart, OfGoneNodes, Span};
pub use import::{ForeignData, ForeignMessage, ForeignSession, ForeignState, ImportResult};
pub use message::{Publish, Receiver, Receivers, RetainedMessage, RetainedPage, RetainedSearch, TopicLevel};
pub use node::{ClientsToMove, ConfigValue, Listener, Moment, NodeFigures, NodeList, NodeSetup};
pub use recovery::{
    AcknowledgedLoss, Archive, ArchiveImport, ArchivePage, ArchivePart, ArchivedMessage, Archives, CreatedArchives,
    DeletedArchive, ImportedMetadata, ImportedPart, RangeMember, RangeSurvey, Recovered, Recoveries, Surveys,
    ToRecover, later_changes_lost,
};
pub use region::{LastPromotion, Promotion, Region, Regions};
pub(crate) use status::BalancerState;
pub use status::{
    BalancerList, ChangedBalancer, ClusterStatus, EvictedNode, Named, NodeReplicas, NodeStatus, RangeStatus,
    ReplicaStatus, StoreBalancers, StoreLandscape, StoreStatus, Stores, ToEvict, Totals,
};
pub use stream::{
    BlockingMessage, GroupChoice, Stream, StreamGroup, StreamMessage, StreamPage, StreamSearch, StreamSettings,
    StreamWorker, UnreadMessages, UnreadSearch,
};
pub use tenant::{DeletedTenant, QuotaUse, Tenant};
pub use tenant_clients::{Banned, TenantClient, TopClients};
pub use trace::{Step, Trace, TraceSearch};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Data that is missing in a response, because a node or store didn't answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Missing {
    /// Source of the missing data, for example `node 10.0.0.2:8899` or `sessions`.
    pub what: String,
    /// Reason why the data is missing.
    pub why: String,
}

/// Payload of a message, as text if it is valid UTF-8, otherwise as base64.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Payload {
    /// Length of the whole payload in bytes.
    pub bytes: u64,
    /// Payload as text, if it is valid UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// Payload in base64, if it is not valid UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base64: Option<String>,
    /// Whether only the beginning of the payload is included.
    pub is_cut: bool,
}

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.text {
            Some(text) => write!(f, "{text}{}", if self.is_cut { "…" } else { "" }),
            None => write!(f, "{} bytes of binary data", self.bytes),
        }
    }
}

impl Payload {
    /// Converts a payload to text or base64, and keeps at most its first `max` bytes.
    #[must_use]
    pub fn new(payload: &[u8], max: usize) -> Self {
        let mut shown = &payload[..payload.len().min(max)];
        let is_cut = shown.len() < payload.len();
        if is_cut
            && let Err(error) = std::str::from_utf8(shown)
            && error.error_len().is_none()
        {
            // The last character was cut in the middle, so its remaining bytes are removed.
            shown = &shown[..error.valid_up_to()];
        }
        let text = std::str::from_utf8(shown).ok().map(str::to_owned);
        let base64 = text.is_none().then(|| <base64ct::Base64 as base64ct::Encoding>::encode_string(shown));
        Self { bytes: payload.len() as u64, text, base64, is_cut }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_is_text_where_it_can_be() {
        let text = Payload::new("größer".as_bytes(), 3);
        assert_eq!((text.text.as_deref(), text.bytes, text.is_cut), (Some("gr"), 8, true));
        let bytes = Payload::new(&[0xff, 0], 9);
        assert_eq!((bytes.text, bytes.base64.as_deref(), bytes.is_cut), (None, Some("/wA="), false));
    }
}
