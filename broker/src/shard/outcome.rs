//! Collects the outcomes of queueing a message for persistent sessions.

use super::connection::Conn;
use base_types::{ClientKey, PacketId};
use inbox_api::{DropCause, InboxError, InboxFuture, InsertOutcome, Origin, SessionVersion};
use mqtt_codec::ReasonCode;
use mqtt_session::PublishOutcome;
use std::cell::RefCell;
use tracing::debug;

/// Request that queues one message for persistent sessions, and is being committed. `None` if nothing has to be stored.
pub(super) type Inserts = Option<InboxFuture<Vec<InsertOutcome>>>;

/// Whether a message is a repetition: the store of the persistent sessions already had it, because the client had sent
/// it before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Known {
    New,
    Repeated,
    /// The commit has an unknown outcome, so the message may be stored.
    Unknown,
}

/// Result of queueing a message for persistent sessions.
pub(super) struct Queued {
    pub(super) outcome: PublishOutcome,
    pub(super) known: Known,
    /// Number of persistent sessions that have the message in their queue.
    pub(super) inboxes: u64,
}

/// Returns the session and packet id from which a QoS 2 message came. The command that queues the message also stores
/// the packet id, so that a repetition is recognized.
pub(super) fn origin(owner: Option<&(ClientKey, SessionVersion)>, inbound: Option<PacketId>) -> Origin {
    match (owner, inbound) {
        (Some((inbox, version)), Some(packet_id)) => {
            let (inbox, version) = (inbox.clone(), *version);
            Origin::Inbound { inbox, version, packet_id, has_other_receivers: false, members: None }
        }
        _ => Origin::None,
    }
}

/// Waits until a message is queued for persistent sessions, and returns the outcome for its publisher. `count` is the
/// number of all receivers.
pub(super) async fn inserted(conn: &RefCell<Conn>, count: u64, inserts: Inserts) -> Queued {
    let (mut refused, mut inboxes, mut known) = (0, 0, Known::New);
    let outcomes = match inserts {
        Some(insert) => insert.await,
        None => Ok(Vec::new()),
    };
    match outcomes {
        Ok(outcomes) => {
            for outcome in outcomes {
                match outcome {
                    InsertOutcome::Stored | InsertOutcome::Dropped(DropCause::QueueFullOldest) => inboxes += 1,
                    InsertOutcome::Dropped(DropCause::QueueFullRejected) => refused += 1,
                    InsertOutcome::Dropped(_) | InsertOutcome::NoInbox => {}
                    InsertOutcome::Repeated => known = Known::Repeated,
                }
            }
        }
        Err(error) => {
            let client = conn.borrow().session.client_id().cloned();
            debug!(?client, %error, "a message of this client could not be queued for persistent sessions");
            let reason = match error {
                InboxError::NoSpace { .. } => ReasonCode::QuotaExceeded,
                _ => ReasonCode::ServerBusy,
            };
            let known = if error == InboxError::Unknown { Known::Unknown } else { known };
            return Queued { outcome: PublishOutcome::Failed(reason), known, inboxes };
        }
    }
    // The publisher gets an error only if no receiver has the message.
    let outcome = if refused > 0 && refused == count {
        PublishOutcome::Refused(ReasonCode::QuotaExceeded)
    } else {
        PublishOutcome::Accepted { receivers: count }
    };
    Queued { outcome, known, inboxes }
}
