//! Combines the commits of a message into the outcome for its publisher.

use super::unanswered::NO_SPACE;
use crate::delivery::commits::{Commit, Commits};
use base_types::{ClientId, ClientKey, PacketId};
use inbox_api::{DropCause, InboxError, InsertOutcome, Origin, SessionVersion};
use mqtt_codec::ReasonCode;
use mqtt_session::PublishOutcome;
use retain_store::api::RetainError;
use tracing::debug;

/// Outcome of a message that a store has refused for a passing reason.
pub(super) const BUSY: PublishOutcome = PublishOutcome::Failed(ReasonCode::ServerBusy);

/// Whether a message is a repetition: the store of the persistent sessions already had it, because the client had sent
/// it before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Known {
    New,
    Repeated,
    /// The commit has an unknown outcome, so the message may be stored.
    Unknown,
}

/// Result of the commits of a message that have ended so far.
pub(super) struct Outcome {
    pub(super) for_publisher: PublishOutcome,
    pub(super) known: Known,
    /// Number of persistent sessions that have the message in their queue.
    pub(super) inboxes: u64,
    /// Whether the full queues of all receivers have refused the message. The session store counts that.
    pub(super) is_counted: bool,
    /// Whether the store of the retained messages has committed the message.
    pub(super) is_retained: bool,
    receivers: u64,
    /// Number of receivers whose full queue has refused the message.
    refused: u64,
    is_for_retaining: bool,
}

impl Outcome {
    /// Returns the outcome before any commit. The arguments are those in [`crate::delivery::publish::Dispatched`].
    pub(super) fn new(receivers: usize, is_for_retaining: bool) -> Self {
        let receivers = receivers as u64;
        Self {
            for_publisher: PublishOutcome::Accepted { receivers },
            known: Known::New,
            inboxes: 0,
            is_counted: false,
            is_retained: false,
            receivers,
            refused: 0,
            is_for_retaining,
        }
    }

    pub(super) fn is_accepted(&self) -> bool {
        matches!(self.for_publisher, PublishOutcome::Accepted { .. })
    }

    /// Waits for the commits in their order, until one fails. `client` returns the publisher, for log messages.
    pub(super) async fn wait_for(&mut self, commits: Commits, client: impl Fn() -> Option<ClientId>) {
        for commit in commits {
            match commit {
                _ if !self.is_accepted() => return,
                Commit::Queued(queued) => self.queued(queued.await, &client),
                Commit::Retained(retained) => self.retained(retained.await, &client),
            }
        }
    }

    fn queued(&mut self, result: Result<Vec<InsertOutcome>, InboxError>, client: impl Fn() -> Option<ClientId>) {
        let outcomes = match result {
            Ok(outcomes) => outcomes,
            Err(error) => {
                debug!(client = ?client(), %error, "a message of this client could not be queued for persistent sessions");
                self.for_publisher = if matches!(error, InboxError::NoSpace { .. }) { NO_SPACE } else { BUSY };
                if error == InboxError::Unknown {
                    self.known = Known::Unknown;
                }
                return;
            }
        };
        for outcome in outcomes {
            match outcome {
                InsertOutcome::Stored | InsertOutcome::Dropped(DropCause::QueueFullOldest) => self.inboxes += 1,
                InsertOutcome::Dropped(DropCause::QueueFullRejected) => self.refused += 1,
                InsertOutcome::Dropped(_) | InsertOutcome::NoInbox => {}
                InsertOutcome::Repeated => self.known = Known::Repeated,
            }
        }
        // The publisher gets an error only if no receiver has the message.
        if self.refused >= self.receivers.max(1) && self.inboxes == 0 && !self.is_for_retaining {
            (self.for_publisher, self.is_counted) = (PublishOutcome::Refused(ReasonCode::QuotaExceeded), true);
        }
    }

    fn retained(&mut self, result: Result<(), RetainError>, client: impl Fn() -> Option<ClientId>) {
        match result {
            Ok(()) => self.is_retained = true,
            Err(RetainError::TooMany { .. }) => self.for_publisher = PublishOutcome::Refused(ReasonCode::QuotaExceeded),
            Err(RetainError::NoSpace { .. }) => self.for_publisher = NO_SPACE,
            Err(error) => {
                debug!(client = ?client(), %error, "a retained message of this client could not be stored");
                self.for_publisher = BUSY;
            }
        }
    }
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
