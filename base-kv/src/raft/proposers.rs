//! Decides which proposed entries a range applies, so that a repeated entry is applied only once.

use super::Origin;
use base_types::WallMs;
use base_types::wire::{Reader, WireError, put_varint};
use bytes::BufMut;
use std::collections::BTreeMap;

/// Last applied entry of each node that proposes entries. This is part of the replicated state, so that all replicas
/// make the same decision about an entry.
///
/// A node sends its entries again to the current leader until it knows their outcome. It numbers its entries, and
/// begins a new series of numbers when it gives up an entry without a known outcome. The range applies an entry only if
/// it directly follows the last applied one of its series.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Proposers(BTreeMap<u64, Last>);

/// Last applied entry of one proposer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Last {
    pub(crate) series: u64,
    pub(crate) seq: u64,
    stamped: WallMs,
}

/// Decision whether a range applies a proposed log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The entry is the next one of its series, and is applied.
    Apply,
    /// The entry was applied before.
    Duplicate,
    /// An earlier entry of the series is missing.
    Gap,
    /// The entry will never be applied: its proposer has given up the series, or another cluster has taken over the
    /// data of the range.
    Superseded,
}

/// Time without a new entry from a node after which the range forgets the last applied entry of that node. The node
/// itself begins a new series of entries after a much shorter time without an entry.
const FORGOTTEN_AFTER_MS: u64 = 24 * 3600 * 1000;
const MOST: usize = 1024;

impl Proposers {
    /// Decides whether a proposed log entry is applied, and records the entry if it is.
    pub(crate) fn admit(&mut self, origin: &Origin, stamped: WallMs) -> Verdict {
        let last = self.0.get(&origin.proposer);
        let follows = match last {
            Some(last) if origin.series < last.series => return Verdict::Superseded,
            Some(last) if origin.series == last.series => last.seq,
            _ => 0,
        };
        if origin.seq <= follows {
            return Verdict::Duplicate;
        }
        if origin.seq != follows + 1 {
            return Verdict::Gap;
        }
        if last.is_none() {
            self.forget(stamped);
        }
        self.0.insert(origin.proposer, Last { series: origin.series, seq: origin.seq, stamped });
        Verdict::Apply
    }

    /// Forgets nodes that have proposed nothing for a long time, to make room for a new one. This depends only on the
    /// timestamps of log entries, which are the same on every replica.
    fn forget(&mut self, now: WallMs) {
        self.0.retain(|_, last| now.since(last.stamped) < FORGOTTEN_AFTER_MS);
        if self.0.len() >= MOST
            && let Some((_, oldest)) = self.0.iter().map(|(id, last)| (last.stamped, *id)).min()
        {
            self.0.remove(&oldest);
        }
    }

    pub(crate) fn last(&self, proposer: u64) -> Option<Last> {
        self.0.get(&proposer).copied()
    }

    /// Checks whether the last applied entry of a proposer is a later one here than in `other`. If so, `other` can't be
    /// a later state of the same range, because the last applied entry of a proposer never goes back.
    pub(crate) fn exceed(&self, other: &Self) -> bool {
        let number = |last: &Last| (last.series, last.seq);
        self.0.iter().any(|(proposer, last)| other.0.get(proposer).is_some_and(|there| number(there) < number(last)))
    }

    pub(super) fn encode_to(&self, out: &mut impl BufMut) {
        put_varint(out, self.0.len() as u64);
        for (proposer, last) in &self.0 {
            for n in [*proposer, last.series, last.seq, last.stamped.0] {
                out.put_u64(n);
            }
        }
    }

    pub(super) fn decode(r: &mut Reader) -> Result<Self, WireError> {
        let mut all = BTreeMap::new();
        for _ in 0..r.varint()? {
            let proposer = r.u64()?;
            all.insert(proposer, Last { series: r.u64()?, seq: r.u64()?, stamped: WallMs(r.u64()?) });
        }
        Ok(Self(all))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn origin(proposer: u64, series: u64, seq: u64) -> Origin {
        Origin { proposer, series, seq }
    }

    proptest! {
        /// Entries of several series may be repeated, lost and mixed. Of each series, only its first entries are
        /// applied, in order and once, and none after an entry of a later series.
        #[test]
        fn of_each_life_a_prefix_is_applied_once_and_never_after_a_later_life(
            entries in prop::collection::vec((1u64..4, 1u64..5), 0..60),
        ) {
            let mut proposers = Proposers::default();
            let mut applied = Vec::new();
            for (series, seq) in entries {
                if proposers.admit(&origin(7, series, seq), WallMs(1)) == Verdict::Apply {
                    applied.push((series, seq));
                }
            }
            let mut before = (0, 0);
            for (series, seq) in applied {
                prop_assert_eq!((series > before.0, seq), if series > before.0 { (true, 1) } else { (false, before.1 + 1) });
                prop_assert!(series >= before.0);
                before = (series, seq);
            }
            let mut bytes = Vec::new();
            proposers.encode_to(&mut bytes);
            prop_assert_eq!(Proposers::decode(&mut Reader::new(bytes.into())).unwrap(), proposers);
        }
    }

    #[test]
    fn a_state_that_lacks_what_was_applied_is_told_from_a_later_one() {
        let mut proposers = Proposers::default();
        let mut after = |entries: &[Origin]| {
            entries.iter().for_each(|entry| _ = proposers.admit(entry, WallMs(1)));
            proposers.clone()
        };
        let before = after(&[origin(1, 1, 1), origin(2, 5, 1)]);
        let more = after(&[origin(1, 1, 2)]);
        let anew = after(&[origin(1, 2, 1), origin(3, 1, 1)]);
        assert!(more.exceed(&before) && anew.exceed(&more));
        assert!(!before.exceed(&more) && !more.exceed(&anew) && !before.exceed(&before));
    }

    #[test]
    fn who_was_silent_for_a_day_is_forgotten_and_cannot_go_on_in_the_middle() {
        let mut proposers = Proposers::default();
        assert_eq!(proposers.admit(&origin(1, 1, 1), WallMs(0)), Verdict::Apply);
        assert_eq!(proposers.admit(&origin(2, 1, 1), WallMs(FORGOTTEN_AFTER_MS)), Verdict::Apply);
        assert_eq!(proposers.last(1), None);
        assert_eq!(proposers.admit(&origin(1, 1, 2), WallMs(FORGOTTEN_AFTER_MS)), Verdict::Gap);
        assert_eq!(proposers.admit(&origin(1, 2, 1), WallMs(FORGOTTEN_AFTER_MS)), Verdict::Apply);
    }
}
