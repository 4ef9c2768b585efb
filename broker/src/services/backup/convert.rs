//! Converts parts of the sessions between their store and the file of a backup.

use backup_file::{Record, SessionPart, SessionState, StoredWill};
use base_types::ClientKey;
use hermod_data_path::delivery::node::Node;
use inbox_api::PendingWill;
use inbox_store::{DueWill, Exported, ImportedSession, ImportedState, WillHandling};

/// Converts a part of the sessions into a record of a backup. A record has no certificates, so a will that a revocation
/// has cancelled is left out here.
pub(super) fn record(part: Exported, node: &Node) -> Option<Record> {
    let record = match part {
        Exported::Session(session) => Record::Session(Box::new(session_part(session))),
        Exported::Stream(piece) => Record::Stream(Box::new(piece)),
        Exported::Will { inbox, number, connection, will } => {
            Record::Will { client: inbox, number, connection, will: Box::new(stored(will)) }
        }
    };
    without_will_if(record, |_, will| node.is_certificate_revoked(will))
}

/// Removes the will from a record if it `is_cancelled`. Returns `None` if the record has nothing else.
pub(super) fn without_will_if(
    mut record: Record,
    is_cancelled: impl Fn(&ClientKey, &mut PendingWill) -> bool,
) -> Option<Record> {
    match &mut record {
        Record::Will { client, will, .. } => {
            if is_cancelled(client, &mut will.will) {
                return None;
            }
        }
        Record::Session(part) => {
            if let Some(state) = &mut part.state {
                state.will.take_if(|it| is_cancelled(&part.client, &mut it.will));
            }
        }
        Record::Stream(_) | Record::Retained { .. } | Record::Setting { .. } => {}
    }
    Some(record)
}

fn stored(DueWill { will, due }: DueWill) -> StoredWill {
    StoredWill { will, due }
}

fn session_part(session: ImportedSession) -> SessionPart {
    let ImportedSession { inbox, number, state, subscriptions, retained_due, messages, source: _ } = session;
    let state = state.map(|state| SessionState {
        owner: state.owner,
        expiry_secs: state.expiry_secs,
        limits: state.limits,
        detached_at: state.detached_at,
        next_seq: state.next_seq,
        sent_upto: state.sent_upto,
        released: state.released,
        inbound: state.inbound,
        will: state.will.map(stored),
    });
    SessionPart { client: inbox, number, state, subscriptions, retained_due, messages }
}

/// Converts a record of a backup into a session, or a part of one. `source` is the number of the restore.
pub(super) fn session(part: SessionPart, source: u64) -> ImportedSession {
    let SessionPart { client, number, state, subscriptions, retained_due, messages } = part;
    let state = state.map(|state| ImportedState {
        owner: state.owner,
        expiry_secs: state.expiry_secs,
        limits: state.limits,
        detached_at: state.detached_at,
        next_seq: state.next_seq,
        sent_upto: state.sent_upto,
        released: state.released,
        // Backups of release 0.2.0 have these. The client has probably used the packet ids again since.
        inbound: Vec::new(),
        is_restored: true,
        has_empty_queue: false,
        pause: None,
        will_handling: WillHandling::Schedule,
        will: state.will.map(|StoredWill { will, due }| DueWill { will, due }),
    });
    ImportedSession { inbox: client, source, number, state, subscriptions, retained_due, messages }
}
