//! Operations of a session that wait for an answer from the broker.
//!
//! A *commit* saves changes in the client's stored session. Commits and SUBSCRIBEs have separate series of operation
//! numbers. Equal numbers are not confused, because the broker answers commits and SUBSCRIBEs with different events.

use crate::OpId;
use base_types::PacketId;
use inbox_api::{Commit, Freeing};
use mqtt_codec::ReasonCode;

/// Number of unanswered SUBSCRIBEs and UNSUBSCRIBEs at which the broker stops reading from the client.
const SUBSCRIBES_MAX: usize = 32;

/// SUBSCRIBE or UNSUBSCRIBE that waits for its outcome.
#[derive(Debug)]
pub(crate) struct PendingSubscribe {
    pub(crate) op: OpId,
    pub(crate) packet_id: PacketId,
    /// One reason code for each filter; `None` while the outcome is unknown.
    pub(crate) codes: Vec<Option<ReasonCode>>,
    /// Reason why a filter is invalid; empty if all are valid.
    pub(crate) why: String,
}

/// SUBSCRIBEs and UNSUBSCRIBEs that wait for their outcomes. Usually there is none or one.
#[derive(Debug, Default)]
pub(crate) struct PendingSubscribes {
    next: u64,
    open: Vec<PendingSubscribe>,
}

impl PendingSubscribes {
    pub(crate) fn push(&mut self, packet_id: PacketId, codes: Vec<Option<ReasonCode>>, why: String) -> OpId {
        let op = OpId(self.next);
        self.next += 1;
        self.open.push(PendingSubscribe { op, packet_id, codes, why });
        op
    }

    pub(crate) fn take(&mut self, op: OpId) -> Option<PendingSubscribe> {
        let index = self.open.iter().position(|pending| pending.op == op)?;
        Some(self.open.remove(index))
    }

    pub(crate) fn is_full(&self) -> bool {
        self.open.len() >= SUBSCRIBES_MAX
    }
}

/// Changes that the broker is saving in the client's stored session, with the packets that can be sent only afterwards.
#[derive(Debug)]
pub(crate) struct PendingCommit {
    pub(crate) op: OpId,
    /// Sequence numbers of the messages whose PUBREL can be sent once the arrival of PUBREC is saved.
    pub(crate) received: Vec<u64>,
    /// See [`Commits::abandoned`].
    pub(crate) abandoned: Vec<u64>,
    /// Packet identifiers for which PUBCOMP can be sent once the arrival of PUBREL is saved.
    pub(crate) released_inbound: Vec<PacketId>,
    /// New limit for sending, if the commit changes it. Once the limit is saved, queued messages with lower sequence
    /// numbers can be sent to the client.
    pub(crate) sent_upto: Option<u64>,
    pub(crate) freeing: Option<Freeing>,
    /// Whether the changes are saved. The packets still wait for those of earlier commits.
    is_saved: bool,
}

/// Changes to a client's stored session that are gathered or being saved.
#[derive(Debug, Default)]
pub(crate) struct Commits {
    next: u64,
    /// Changes that have not been passed to the broker yet.
    pub(crate) gathered: Commit,
    /// Sequence numbers of the dropped messages in `gathered` whose packet identifiers the client may hold. Their
    /// PUBRELs wait until the removal is saved, or the client could accept a redelivery as a new message.
    pub(crate) abandoned: Vec<u64>,
    open: Vec<PendingCommit>,
}

impl Commits {
    /// Returns a commit with all gathered changes, or `None` if there are none. The commit has an operation number if
    /// packets can be sent only after it is complete.
    pub(crate) fn leave(&mut self) -> Option<(Option<OpId>, Commit)> {
        if self.gathered.is_empty() {
            return None;
        }
        let commit = std::mem::take(&mut self.gathered);
        let op = (commit.is_awaited() || !self.abandoned.is_empty()).then(|| {
            let op = OpId(self.next);
            self.next += 1;
            self.open.push(PendingCommit {
                op,
                received: commit.received.clone(),
                abandoned: std::mem::take(&mut self.abandoned),
                released_inbound: commit.released_inbound.clone(),
                sent_upto: commit.sent_upto,
                freeing: commit.freeing,
                is_saved: false,
            });
            op
        });
        Some((op, commit))
    }

    /// Marks a commit as saved. Returns the commits whose packets can be sent now, in the order in which the session
    /// made them: PUBREL must be sent in the order in which the PUBRECs arrived [MQTT-4.6.0-4].
    pub(crate) fn complete(&mut self, op: OpId) -> Vec<PendingCommit> {
        if let Some(pending) = self.open.iter_mut().find(|pending| pending.op == op) {
            pending.is_saved = true;
        }
        let saved = self.open.iter().take_while(|pending| pending.is_saved).count();
        self.open.drain(..saved).collect()
    }

    /// Returns whether a PUBREL with this packet identifier has arrived, but is not saved in the client's stored
    /// session yet.
    pub(crate) fn releases(&self, id: PacketId) -> bool {
        self.gathered.released_inbound.contains(&id) || self.open.iter().any(|open| open.released_inbound.contains(&id))
    }
}
