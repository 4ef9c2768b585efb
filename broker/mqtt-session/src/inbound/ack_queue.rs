//! Queue that keeps the acknowledgements for a client's PUBLISHes in order.

use crate::reason::AckState;
use base_types::PacketId;
use std::collections::VecDeque;

/// Acknowledgement that is due for a PUBLISH.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingAck {
    pub(crate) id: PacketId,
    /// `true` for PUBREC, `false` for PUBACK.
    pub(crate) exactly_once: bool,
    pub(crate) earlier: EarlierUse,
    pub(crate) settled: AckState,
}

/// Earlier use of the packet identifier of a QoS 2 PUBLISH that the client has not released since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EarlierUse {
    None,
    /// On an earlier connection. The stored session knows whether this PUBLISH repeats that message.
    Stored,
    /// On an earlier connection, and this PUBLISH is refused. The refusal waits until the stored session has forgotten
    /// the packet identifier.
    Refused(AckState),
    /// On this connection, so this PUBLISH is a repetition. PUBREC was sent before, and confirms the message again.
    Answered,
}

/// PUBLISHes with QoS 1 and 2 that have not been acknowledged. They are acknowledged in the order in which they
/// arrived, even if the broker finishes publishing their messages in another order [MQTT-4.6.0-2, MQTT-4.6.0-3].
#[derive(Debug, Default)]
pub(crate) struct AckQueue {
    /// Operation number of the first PUBLISH in the queue `open`. Each PUBLISH after it has the next higher number.
    first: u64,
    open: VecDeque<PendingAck>,
}

impl AckQueue {
    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    /// Adds a PUBLISH and returns its operation number.
    pub(crate) fn push(&mut self, answer: PendingAck) -> u64 {
        let op = self.first + self.open.len() as u64;
        self.open.push_back(answer);
        op
    }

    pub(crate) fn get_mut(&mut self, op: u64) -> Option<&mut PendingAck> {
        let index = usize::try_from(op.checked_sub(self.first)?).ok()?;
        self.open.get_mut(index)
    }

    /// Removes and returns the first PUBLISH. Returns `None` if the queue is empty, or if the broker is still
    /// publishing the message of the first PUBLISH.
    pub(crate) fn pop(&mut self) -> Option<PendingAck> {
        if self.open.front()?.settled == AckState::Waiting {
            return None;
        }
        self.first += 1;
        self.open.pop_front()
    }

    /// Settles the PUBLISH with this packet identifier if it is [`EarlierUse::Refused`], and returns whether it is.
    pub(crate) fn settle_refused(&mut self, id: PacketId) -> bool {
        for answer in self.open.iter_mut().filter(|answer| answer.id == id) {
            if let EarlierUse::Refused(refusal) = answer.earlier {
                (answer.earlier, answer.settled) = (EarlierUse::None, refusal);
                return true;
            }
        }
        false
    }

    /// Returns the acknowledgement that is due for the QoS 2 PUBLISH with this packet identifier.
    pub(crate) fn of_exactly_once(&self, id: PacketId) -> Option<&PendingAck> {
        self.open.iter().find(|answer| answer.exactly_once && answer.id == id)
    }
}
