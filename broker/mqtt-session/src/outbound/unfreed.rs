//! Makes a client free the packet identifiers of QoS 2 messages that were dropped, or lost in a restore or a recovery.
//! The client would discard a new message with such an identifier as a duplicate (`docs/decisions/packet-ids.md`).

use super::window::{DeliveryState, Window};
use crate::Action;
use base_types::PacketId;
use inbox_api::{Commit, Freeing, packet_id_of, spanning};
use mqtt_codec::{Ack, Packet, ReasonCode};
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

/// Number of identifiers that are freed in advance, so that few messages have to wait.
const AHEAD: u64 = 128;
/// Maximum number of PUBRELs that wait for their PUBCOMP.
const ROUND_MAX: u64 = 1024;
/// Time after which a client counts as one that ignores the PUBRELs.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);

/// Packet identifiers that the client may still hold.
///
/// A QoS 2 message is sent only after the stored session knows that its identifier is free. So no connection sends a
/// PUBREL for a message that an earlier one has sent, which would let the client accept that message twice.
#[derive(Debug)]
pub(crate) struct Unfreed {
    /// See [`inbox_api::Attached::unfreed`]. Never empty.
    seqs: Range<u64>,
    round: Option<Round>,
}

/// PUBRELs that were sent together.
#[derive(Debug)]
struct Round {
    upto: u64,
    unanswered: BTreeSet<PacketId>,
    /// Time by which the client has to answer another one.
    deadline: Option<Instant>,
    has_progress: bool,
}

impl Unfreed {
    pub(crate) fn new(seqs: Range<u64>) -> Option<Box<Self>> {
        (!seqs.is_empty()).then(|| Box::new(Self { seqs, round: None }))
    }

    /// Adds sequence numbers, as the stored session does with [`Commit::unfreed`].
    pub(crate) fn add(unfreed: &mut Option<Box<Self>>, seqs: &Range<u64>) {
        match unfreed {
            Some(known) => known.seqs = spanning(&known.seqs, seqs),
            None => *unfreed = Self::new(seqs.clone()),
        }
    }

    /// Returns the sequence number from which on QoS 2 messages must wait. No connection has sent any of them.
    pub(crate) fn start(&self) -> u64 {
        self.seqs.start
    }

    /// Sends the next PUBRELs that the message `seq` waits for, unless some are under way. They include the identifiers
    /// that messages with a lower QoS have passed, because these come up again.
    pub(crate) fn ask(&mut self, seq: u64, window: &Window, commit: &mut Commit, out: &mut Vec<Action>) {
        if self.round.is_some() {
            return;
        }
        let upto = self.seqs.end.min(self.seqs.start + ROUND_MAX).min(seq + AHEAD);
        // An exchange with QoS 2 that is in flight frees its identifier itself.
        let needs_release = |id: &PacketId| window.find(*id).is_none_or(|it| it.1 == DeliveryState::AwaitsPubAck);
        let ids = (self.seqs.start..upto).map(packet_id_of).filter(needs_release);
        out.extend(ids.clone().map(|id| Action::Send(Packet::PubRel(Ack::new(id, ReasonCode::Success)))));
        let round = self.round.insert(Round { upto, unanswered: ids.collect(), deadline: None, has_progress: false });
        commit.freeing = Some(if round.unanswered.is_empty() { Freeing::Upto(upto) } else { Freeing::Asked });
    }

    /// Handles a PUBCOMP, and returns whether it answers one of the PUBRELs.
    pub(crate) fn answer(&mut self, id: PacketId, commit: &mut Commit) -> bool {
        let Some(round) = &mut self.round else { return false };
        if !round.unanswered.remove(&id) {
            return false;
        }
        round.has_progress = true;
        if round.unanswered.is_empty() {
            commit.freeing = Some(Freeing::Upto(round.upto));
        }
        true
    }

    /// Handles a step that the stored session has saved. Returns `None` once all identifiers are free.
    pub(crate) fn saved(mut self: Box<Self>, step: Freeing, now: Instant) -> Option<Box<Self>> {
        match (step, &mut self.round) {
            (Freeing::Upto(upto), _) => return Self::new(upto..self.seqs.end),
            (Freeing::Asked, Some(round)) => round.deadline = now.checked_add(ANSWER_WITHIN),
            (Freeing::Asked, None) => {}
        }
        Some(self)
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.round.as_ref().filter(|round| !round.unanswered.is_empty())?.deadline
    }

    /// Returns whether the client ignores the PUBRELs. Gives it more time if it has answered some, or is still busy
    /// with earlier messages.
    pub(crate) fn is_ignored(&mut self, window: &Window, now: Instant) -> bool {
        let is_due = self.deadline().is_some_and(|deadline| deadline <= now);
        let Some(round) = self.round.as_mut().filter(|_| is_due) else { return false };
        round.deadline = now.checked_add(ANSWER_WITHIN);
        !std::mem::take(&mut round.has_progress) && window.in_flight() == 0
    }
}
