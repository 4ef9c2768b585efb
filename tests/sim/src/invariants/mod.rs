//! Invariants of the cluster, one per file. Each checks the record of a simulation for violations.

mod acked_routes_lead;
mod duplicates_are_marked;
mod exactly_once;
mod exactly_one_lineage;
mod liveness;
mod losses_are_reported;
mod no_acked_loss;
mod no_resurrection;
mod one_leader_per_term;
mod one_owner;
mod order;
mod promotions_last;
mod replicas_equal;
mod safe_recovery;
mod sessions_stay;
mod streams_are_whole;
mod wills_once;

use crate::history::History;
use std::fmt;

/// Violation of an invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Name of the invariant.
    pub invariant: &'static str,
    /// Description of the violation.
    pub what: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.invariant, self.what)
    }
}

pub(crate) use streams_are_whole::missing as missing_in_stream;
pub(crate) use wills_once::missing as missing_wills;

type Check = fn(&History) -> Vec<String>;

/// Invariants that hold even if a recovery has lost acknowledged data.
const ALWAYS: [(&str, Check); 5] = [
    ("one leader per term", one_leader_per_term::check),
    ("replicas are equal", replicas_equal::check),
    ("one Raft group per range", exactly_one_lineage::check),
    ("recoveries report their losses", losses_are_reported::check),
    ("the cluster recovers", liveness::check),
];

/// Invariants that hold as long as no acknowledged data may be lost.
const WITHOUT_LOSS: [(&str, Check); 11] = [
    ("recoveries in mode safe lose nothing", safe_recovery::check),
    ("no acknowledged message is lost", no_acked_loss::check),
    ("QoS 2 messages arrive exactly once", exactly_once::check),
    ("messages arrive in order", order::check),
    ("repeated messages carry DUP", duplicates_are_marked::check),
    ("each session has one owner", one_owner::check),
    ("sessions survive", sessions_stay::check),
    ("acknowledged subscriptions have routes", acked_routes_lead::check),
    ("removed subscriptions and retained messages stay away", no_resurrection::check),
    ("the group of a stream gets all messages", streams_are_whole::check),
    ("wills are published once", wills_once::check),
];

/// Invariants that hold after the promotion of a standby region.
const AFTER_PROMOTION: [(&str, Check); 2] = [
    ("a promotion is never undone", promotions_last::check),
    ("no message from before the stated moment is lost", no_acked_loss::check),
];

/// Checks all invariants that apply, and returns the violations.
pub(crate) fn check(history: &History) -> Vec<Finding> {
    let of = |(invariant, check): (&'static str, Check)| {
        check(history).into_iter().map(move |what| Finding { invariant, what })
    };
    let after_promotion = AFTER_PROMOTION.into_iter().filter(|_| history.promoted_before.is_some());
    let without_loss = WITHOUT_LOSS.into_iter().filter(|_| !history.may_lack_data());
    without_loss.chain(after_promotion).chain(ALWAYS).flat_map(of).collect()
}
