//! Tracks the packet ids that a client may hold for QoS 2 messages that a restore, an import or a recovery has lost
//! (`docs/decisions/packet-ids.md`).

use super::State;
use super::attach::RESTORED;
use crate::inbox::Inbox;
use crate::reply;
use crate::schema::inbox::Rollback;
use crate::schema::lossless::{self, Lossless};
use base_kv_api::KvSpace;
use base_types::WallMs;
use bytes::Bytes;
use inbox_api::{Freeing, PACKET_IDS};

/// Number of connections in a row that may leave the PUBRELs unanswered. Some libraries ignore an unexpected PUBREL or
/// disconnect, and would never get another QoS 2 message.
const UNANSWERED_MAX: u8 = 3;

impl State {
    /// Returns the time of the last recovery or promotion that may have lost writes.
    ///
    /// `named` is the last recovery that the node of a command knows of, and that node may be behind. It counts only if
    /// the Raft log has no record of it, because release 0.3.0 was still running.
    pub(crate) fn last_loss(&self, named: Option<WallMs>) -> Option<WallMs> {
        let recorded = self.lossless.filter(|period| named <= Some(period.upto));
        recorded.map(|period| period.after).or(named).max(self.inherited_recovery())
    }

    /// Stores a period without a loss, joined to the previous one if no loss lies between them.
    pub(super) fn note_lossless(&mut self, period: Lossless, space: &mut dyn KvSpace) -> Bytes {
        let joined = Lossless { after: self.last_loss(Some(period.after)).unwrap_or(period.after), ..period };
        let mut value: Vec<u8> = Vec::new();
        joined.encode_to(&mut value);
        space.put(&lossless::KEY, &value);
        self.lossless = Some(joined);
        reply::done()
    }
}

impl Inbox {
    /// Marks all packet ids as unfreed if the session was imported, or its latest connection began before the recovery
    /// at the time `recovered_at`. Does so once for each of these events, and returns whether the record has changed.
    pub(super) fn note_rollback(&mut self, recovered_at: u64) -> bool {
        let known = self.record.rollback.as_deref();
        // No call that connects a client has the number 0.
        let is_imported = self.record.token == 0 && known.is_none();
        let is_recovered = (RESTORED..=recovered_at).contains(&self.record.since)
            && known.is_none_or(|known| known.recovered_at < recovered_at);
        if !is_imported && !is_recovered {
            return false;
        }
        let unsent = self.queue.sent_upto.max(self.seqs.first()).min(self.seqs.next());
        let start = known.filter(|known| !known.unfreed.is_empty()).map_or(unsent, |it| it.unfreed.start.min(unsent));
        let unfreed = start..unsent + PACKET_IDS;
        // A lost commit may have raised `sent_upto` over any queued message. Only an import has an exact limit.
        let forgotten_upto = if is_recovered || self.record.since == RESTORED { self.seqs.next() } else { 0 };
        self.record.rollback = Some(Box::new(Rollback { recovered_at, unfreed, forgotten_upto, unanswered: 0 }));
        true
    }

    /// Records the progress of the connection in freeing packet ids, and returns whether the record has changed.
    pub(super) fn note_freeing(&mut self, freeing: Freeing) -> bool {
        let Some(rollback) = &mut self.record.rollback else { return false };
        match freeing {
            Freeing::Asked => rollback.unanswered = rollback.unanswered.saturating_add(1),
            Freeing::Upto(upto) => {
                (rollback.unfreed.start, rollback.unanswered) = (rollback.unfreed.start.max(upto), 0)
            }
        }
        true
    }

    /// Prepares the record for a connection that has just taken the session. Returns true if it gives up on a client
    /// that does not free its packet ids.
    pub(super) fn begin_freeing(&mut self, recovered_at: u64) -> bool {
        if (RESTORED..=recovered_at).contains(&self.record.since) {
            // The connection knows of the recovery, although its time says that it is older.
            let rollback = self.record.rollback.get_or_insert_default();
            rollback.recovered_at = rollback.recovered_at.max(recovered_at);
        }
        let Some(rollback) = self.record.rollback.as_mut().filter(|it| it.unanswered >= UNANSWERED_MAX) else {
            return false;
        };
        (rollback.unfreed, rollback.unanswered) = (0..0, 0);
        true
    }
}
