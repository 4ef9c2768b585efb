//! Checks wills: finds those that were not published, published twice, or published without reason.

use crate::lab::findings::Findings;
use std::collections::BTreeMap;

/// Nanoseconds before a fault within which a DISCONNECT may be lost. The node closes the connection at once, but needs
/// some time to delete the will on its disk.
const UNSETTLED: u64 = 3_000_000_000;

/// State of each will, by its number.
#[derive(Debug, Default)]
pub(super) struct Wills(BTreeMap<usize, Will>);

#[derive(Clone, Copy, Debug, Default)]
struct Will {
    set: bool,
    /// Whether the connection of the will's client ended with DISCONNECT; the inner `None` means unknown. The outer
    /// `None` means that the connection is open.
    ended: Option<Option<bool>>,
    /// Time at which the connection ended.
    ended_at: u64,
    seen: u32,
}

impl Will {
    /// Returns whether the will must still be published: the connection of its client ended without DISCONNECT, and no
    /// subscriber has received the will.
    fn is_due(&self) -> bool {
        self.set && self.seen == 0 && self.ended == Some(Some(false))
    }
}

impl Wills {
    pub(super) fn set(&mut self, will: usize) {
        self.0.entry(will).or_default().set = true;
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

    /// Stops waiting for the wills that are due.
    pub(super) fn excuse(&mut self) {
        self.0.values_mut().filter(|will| will.is_due()).for_each(|will| will.ended = Some(None));
    }

    pub(super) fn seen(&mut self, will: usize, repeated: bool) {
        let will = self.0.entry(will).or_default();
        will.seen += u32::from(!repeated || will.seen == 0);
    }

    /// Returns the number of wills that must still be published.
    pub(super) fn due(&self) -> u64 {
        self.0.values().filter(|will| will.is_due()).count() as u64
    }

    pub(super) fn judge(&self, findings: &mut Findings) {
        for (number, will) in &self.0 {
            findings.looked_up += 1;
            if will.seen > 1 {
                findings.qos2_duplicates += 1;
                findings.example("QoS 2 duplicates", || format!("will {number} was published {} times", will.seen));
            }
            match will.ended {
                _ if will.is_due() => {
                    findings.lost += 1;
                    findings.example("lost", || format!("will {number} was never published"));
                }
                Some(Some(true)) | None if will.set && will.seen > 0 => {
                    findings.phantom += 1;
                    findings.example("phantom", || format!("will {number} was published without a cause"));
                }
                _ => {}
            }
        }
    }
}
