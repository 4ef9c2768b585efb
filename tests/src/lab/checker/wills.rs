//! Checks wills: finds those that were not published, published twice, or published without reason.

use super::loss::{Holder, Loss};
use crate::lab::findings::Findings;
use std::collections::BTreeMap;

/// Nanoseconds before a fault within which a DISCONNECT may be lost. The node closes the connection at once, but needs
/// some time to delete the will on its disk, and P1 covers only acknowledged requests.
const UNSETTLED: u64 = 3_000_000_000;

/// State of each will, by its number.
#[derive(Debug, Default)]
pub(super) struct Wills(BTreeMap<usize, Will>);

#[derive(Clone, Copy, Debug, Default)]
struct Will {
    set: bool,
    set_at: u64,
    /// Whether the connection of the will's client ended with DISCONNECT; the inner `None` means unknown. The outer
    /// `None` means that the connection is open.
    ended: Option<Option<bool>>,
    /// Time at which the connection ended.
    ended_at: u64,
    seen: u32,
    seen_at: u64,
    /// Number of rollbacks that may have undone the publication.
    repeats: u32,
    may_be_lost: bool,
    /// Whether the will may wait for ten minutes ("Wills" in `docs/promises.md`).
    may_wait: bool,
    /// Whether the will may wait, and the cluster has scheduled it for a time after the run.
    is_scheduled: bool,
}

impl Will {
    /// Returns how often the will was published or will be.
    fn publications(&self) -> u32 {
        self.seen + u32::from(self.is_scheduled)
    }

    /// Returns whether the will must still be published: the connection of its client ended without DISCONNECT, and the
    /// will is neither received nor scheduled.
    fn is_due(&self) -> bool {
        self.set && !self.may_be_lost && self.publications() == 0 && self.ended == Some(Some(false))
    }
}

impl Wills {
    pub(super) fn set(&mut self, at: u64, will: usize) {
        let will = self.0.entry(will).or_default();
        (will.set, will.set_at) = (true, at);
    }

    pub(super) fn roll_back(&mut self, loss: &Loss, emptied: &[Holder]) {
        let period = &loss.sessions;
        for (number, will) in &mut self.0 {
            // P1: a will is lost with its range or that of its subscriber, or if it was set in the announced period.
            let is_emptied = emptied.contains(&Holder::Will(*number)) || emptied.contains(&Holder::Watcher);
            will.may_be_lost |= is_emptied || period.contains(&will.set_at);
            if will.set_at >= period.end {
                continue;
            }
            will.may_wait |= loss.defers_wills;
            // P1 lets the period lose a DISCONNECT, and P3 lets its messages come again.
            if will.ended == Some(Some(true)) && will.ended_at + UNSETTLED > period.start {
                will.ended = Some(None);
            }
            will.repeats += u32::from(will.seen > 0 && will.seen_at + UNSETTLED > period.start);
        }
    }

    pub(super) fn client_ended(&mut self, at: u64, will: usize, clean: Option<bool>) {
        let will = self.0.entry(will).or_default();
        (will.ended, will.ended_at) = (Some(clean), at);
    }

    /// Records a fault. A node that is killed now may have forgotten the DISCONNECT of a moment ago.
    pub(super) fn fault(&mut self, at: u64) {
        let left = self.0.values_mut().filter(|will| will.ended == Some(Some(true)));
        left.filter(|will| will.ended_at + UNSETTLED > at).for_each(|will| will.ended = Some(None));
    }

    /// Lets the wills so far wait for ten minutes.
    pub(super) fn defer(&mut self) {
        self.0.values_mut().for_each(|will| will.may_wait = true);
    }

    pub(super) fn scheduled(&mut self, will: usize) {
        let will = self.0.entry(will).or_default();
        will.is_scheduled = will.may_wait;
    }

    pub(super) fn seen(&mut self, at: u64, will: usize, repeated: bool) {
        let will = self.0.entry(will).or_default();
        (will.seen_at, will.is_scheduled) = (at, false);
        will.seen += u32::from(!repeated || will.seen == 0);
    }

    /// Returns the number of wills that must still be published.
    pub(super) fn due(&self) -> u64 {
        self.0.values().filter(|will| will.is_due()).count() as u64
    }

    pub(super) fn judge(&self, findings: &mut Findings) {
        for (number, will) in &self.0 {
            findings.looked_up += 1;
            let (times, is) = (will.publications(), if will.is_scheduled { "will be" } else { "was" });
            if times > 1 + will.repeats {
                findings.qos2_duplicates += 1;
                findings.example("QoS 2 duplicates", || format!("will {number} {is} published {times} times"));
            }
            let [from, to] = [will.set_at, will.ended_at].map(|at| at as f64 / 1e9);
            match will.ended {
                _ if will.is_due() => {
                    findings.lost += 1;
                    findings.example("lost", || format!("will {number} was never published ({from:.3} to {to:.3} s)"));
                }
                Some(Some(true)) | None if will.set && times > 0 => {
                    findings.phantom += 1;
                    findings.example("phantom", || {
                        format!("will {number} {is} published without a cause ({from:.3} to {to:.3} s)")
                    });
                }
                _ => {}
            }
        }
    }
}
