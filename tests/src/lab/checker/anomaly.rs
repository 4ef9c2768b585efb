//! Duplicate and reordered deliveries, and the few of them that a restore, a recovery or a promotion excuses.

use crate::lab::findings::Findings;
use std::ops::Range;

/// Delivery that is a violation unless a rollback excuses it. Times are nanoseconds since the start of the run.
#[derive(Debug)]
pub(super) struct Anomaly {
    pub(super) kind: AnomalyKind,
    pub(super) description: String,
    pub(super) sink: usize,
    /// Time at which the publisher first sent the message.
    pub(super) sent: u64,
    /// Time of the publisher's latest retry.
    pub(super) retried: Option<u64>,
    /// Previous delivery with the same message or packet id, if it was on another connection.
    pub(super) earlier: Option<Exchange>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AnomalyKind {
    Reordered,
    /// A new QoS 2 message has a packet id that the subscriber still holds, so the subscriber discards it.
    HeldPacketId,
    MissingDup,
    Qos1Duplicate,
    Qos2Duplicate,
    Qos2LiveDuplicate,
}

/// Times of a delivery.
#[derive(Clone, Copy, Debug)]
pub(super) struct Exchange {
    pub(super) delivered: u64,
    /// Time of the packet that proves that the broker has stored the delivery: PUBREL at QoS 2, otherwise the PUBLISH.
    pub(super) stored: Option<u64>,
}

/// Restore, recovery or promotion that has ended.
#[derive(Debug)]
pub(super) struct PastRollback {
    /// Announced period. It is empty if the rollback has reported that nothing is lost.
    pub(super) period: Range<u64>,
    pub(super) ended: u64,
    /// See [`super::Loss::is_forked`].
    pub(super) is_forked: bool,
    /// Subscribers that have started a new session, to which a restore can add the old one.
    pub(super) restarted: Vec<usize>,
}

impl PastRollback {
    fn excuses(&self, anomaly: &Anomaly) -> bool {
        let is_older = anomaly.sent <= self.ended;
        // P2 lets the messages that a restore adds to a session arrive last, and P3 lets them arrive again.
        let is_added = is_older && self.restarted.contains(&anomaly.sink);
        // P3: the broker may have forgotten a publisher's packet id, and then takes the retry for a new message.
        let is_new = is_older && anomaly.retried.is_some_and(|at| at >= self.period.start);
        // P3: the broker may have forgotten a delivery that it had not stored before the announced period.
        let is_forgotten = anomaly.earlier.is_some_and(|earlier| {
            earlier.delivered <= self.ended && earlier.stored.is_none_or(|at| at >= self.period.start)
        });
        // P5: a subscriber that moves between two histories sees each in its own order.
        let is_mixed = is_older && self.is_forked;
        let is_excused = match anomaly.kind {
            AnomalyKind::Reordered => is_added || is_new || is_mixed,
            // P3: the broker frees the packet ids of a session that it has rolled back, but knows nothing of those from
            // another history or from a session that it has replaced.
            AnomalyKind::HeldPacketId => is_forgotten && (self.is_forked || self.restarted.contains(&anomaly.sink)),
            _ => is_added || is_new || is_forgotten,
        };
        is_excused && !self.period.is_empty()
    }
}

impl Anomaly {
    /// Counts the anomaly as a violation, unless one of the rollbacks excuses it.
    pub(super) fn judge(self, rollbacks: &[PastRollback], findings: &mut Findings) {
        if rollbacks.iter().any(|rollback| rollback.excuses(&self)) {
            return;
        }
        let (name, count) = match self.kind {
            AnomalyKind::Reordered => ("reordered", &mut findings.reordered),
            AnomalyKind::HeldPacketId => ("phantom", &mut findings.phantom),
            AnomalyKind::MissingDup => ("missing DUP", &mut findings.missing_dup),
            AnomalyKind::Qos1Duplicate => ("unexplained duplicates", &mut findings.unexplained_duplicates),
            AnomalyKind::Qos2Duplicate => ("QoS 2 duplicates", &mut findings.qos2_duplicates),
            AnomalyKind::Qos2LiveDuplicate => ("QoS 2 duplicates, live", &mut findings.qos2_live_duplicates),
        };
        *count += 1;
        findings.example(name, || self.description);
    }
}
