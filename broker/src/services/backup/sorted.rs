//! Sorts the records of a restore request by the store that gets them.

use super::convert::session;
use crate::services::errors::refused;
use backup_file::{Record, SettingKind, StoredWill, records};
use base_types::{ClientKey, Message, TenantId};
use bytes::Bytes;
use inbox_store::ImportedSession;
use management::AskError;
use node_config::{PACKET_BETWEEN_NODES, STORED_IN_CLUSTER};
use serde_json::Value;
use stream_api::Piece;

/// Records of one request, by the store that gets them.
#[derive(Default)]
pub(super) struct Sorted {
    pub(super) sessions: Vec<ImportedSession>,
    pub(super) wills: Vec<(ClientKey, u64, u64, StoredWill)>,
    pub(super) retained: Vec<(TenantId, Message)>,
    pub(super) settings: Vec<(SettingKind, String, Value)>,
    pub(super) bridges: Vec<(SettingKind, String, Value)>,
    pub(super) streams: Vec<Piece>,
}

impl Sorted {
    pub(super) fn read(block: Bytes, source: u64) -> Result<Self, AskError> {
        let wrong = |why: String| AskError::Refused(format!("the records of the backup can't be read: {why}"));
        let mut sorted = Self::default();
        for record in records(block) {
            match record.map_err(|error| wrong(error.to_string()))? {
                Record::Session(part) => {
                    let next = session(*part, source);
                    // The store needs all parts of a session in one call, so that it can repeat them in order.
                    match sorted.sessions.last_mut().filter(|last| last.number == next.number && next.state.is_none()) {
                        Some(last) => {
                            let moved =
                                |(index, after): (usize, _)| (index.saturating_add(last.subscriptions.len()), after);
                            last.retained_due.extend(next.retained_due.into_iter().map(moved));
                            last.subscriptions.extend(next.subscriptions);
                            last.messages.extend(next.messages);
                        }
                        None => sorted.sessions.push(next),
                    }
                }
                Record::Will { client, number, connection, will } => {
                    sorted.wills.push((client, number, connection, *will));
                }
                Record::Stream(piece) => sorted.streams.push(*piece),
                Record::Retained { tenant, message } => sorted.retained.push((tenant, *message)),
                Record::Setting { kind, key, value } => {
                    let value = serde_json::from_str(&value).map_err(|error| wrong(error.to_string()))?;
                    let list = if kind == SettingKind::Bridge { &mut sorted.bridges } else { &mut sorted.settings };
                    list.push((kind, key, value));
                }
            }
        }
        // Only the last session can continue in the next request.
        for session in sorted.sessions.iter_mut().rev().skip(1) {
            if let Some(state) = &mut session.state {
                state.has_empty_queue = session.messages.is_empty();
            }
        }
        Ok(sorted)
    }

    /// Removes the messages that only a single node can store, and returns a warning for each.
    ///
    /// # Errors
    /// Fails if a stream has such a message, because its offsets can't have gaps.
    pub(super) fn fit_for_cluster(&mut self) -> Result<Vec<String>, AskError> {
        let fits = |message: &Message| message.payload.len() + message.properties.len() <= STORED_IN_CLUSTER;
        let why = format!("a cluster can't replicate messages of more than {} MiB", PACKET_BETWEEN_NODES >> 20);
        if let Some(piece) = self.streams.iter().find(|piece| !piece.records.iter().all(|it| fits(&it.message))) {
            return Err(refused(format!(
                "can't restore the stream {:?}: {why}. Restore the backup on a single node, or its other parts with \
                 `--only`",
                piece.stream.name
            )));
        }
        let mut warnings = Vec::new();
        let mut warn = |what: String, tenant: &TenantId, message: &Message| {
            let (topic, tenant) = (message.topic.as_str(), tenant.as_str());
            warnings.push(format!("skipped {what} with the topic {topic:?} of tenant {tenant:?}: {why}"));
        };
        for (tenant, message) in self.retained.extract_if(.., |(_, message)| !fits(message)) {
            warn("a retained message".to_owned(), &tenant, &message);
        }
        for ImportedSession { inbox, messages, .. } in &mut self.sessions {
            for entry in messages.extract_if(.., |entry| !fits(&entry.message)) {
                warn(format!("a message for client {:?}", inbox.client.as_str()), &inbox.tenant, &entry.message);
            }
        }
        Ok(warnings)
    }
}
