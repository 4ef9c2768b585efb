//! Converts parts of the sessions between their store and the file of a backup.

use backup_file::{Record, SessionPart, SessionState, StoredWill};
use inbox_store::{DueWill, Exported, ImportedSession, ImportedState, WillHandling};

/// Converts a part of the sessions into a record of a backup.
pub(super) fn record(part: Exported) -> Record {
    match part {
        Exported::Session(session) => Record::Session(Box::new(session_part(session))),
        Exported::Stream(piece) => Record::Stream(Box::new(piece)),
        Exported::Will { inbox, number, connection, will } => {
            Record::Will { client: inbox, number, connection, will: Box::new(stored(will)) }
        }
    }
}

fn stored(DueWill { will, due }: DueWill) -> StoredWill {
    StoredWill { will, due }
}

fn session_part(session: ImportedSession) -> SessionPart {
    let ImportedSession { inbox, number, state, subscriptions, messages, source: _ } = session;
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
    SessionPart { client: inbox, number, state, subscriptions, messages }
}

/// Converts a record of a backup into a session, or a part of one. `source` is the number of the restore.
pub(super) fn session(part: SessionPart, source: u64) -> ImportedSession {
    let SessionPart { client, number, state, subscriptions, messages } = part;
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
        is_paused: false,
        will_handling: WillHandling::Schedule,
        will: state.will.map(|StoredWill { will, due }| DueWill { will, due }),
    });
    ImportedSession { inbox: client, source, number, state, subscriptions, messages }
}
