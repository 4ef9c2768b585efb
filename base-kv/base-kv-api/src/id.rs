//! Identifiers of ranges and of their replicas.

use base_types::WallMs;
use std::fmt;

/// A range: a part of a store's keys that one Raft group replicates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RangeId {
    /// Number of the range within its store.
    pub id: u64,
    /// Random number of the range (*lineage*), drawn by the node that created its first replica. It tells apart
    /// ranges that were created separately with the same `id`, for example by two halves of a cluster. Replicas refuse
    /// Raft messages with another lineage.
    pub lineage: u64,
    /// Number of the Raft group that replicates the range: 1 at the beginning, and higher after each recovery from a
    /// lost majority. Replicas refuse messages from another Raft group.
    pub epoch: u64,
}

/// Number of random bits in the [`RangeId::epoch`] of a recovered range. They are its lowest bits. The bits above them
/// are the time of the recovery, in milliseconds since 1970.
const EPOCH_RANDOM_BITS: u32 = 22;

impl RangeId {
    /// Returns the first id of the range with the number `id` that was created together with this one. The lineages
    /// of such ranges differ only in their lowest byte. So each of them tells those of the others, even if no replica
    /// of these is left.
    #[must_use]
    pub fn sibling(self, id: u64) -> Self {
        Self { id, lineage: self.creation() | id & 0xff, epoch: 1 }
    }

    /// Returns the random number that all ranges share which were created together with this one.
    #[must_use]
    pub fn creation(self) -> u64 {
        self.lineage & !0xff
    }

    /// Returns the id that this range has after a recovery from a lost majority at time `at`. The recovery creates a
    /// new Raft group, so the id contains a new number (`epoch`). The new number is higher than the present one, and
    /// higher than `above`. If two surviving replicas each recover the range at the same moment, their new groups get
    /// different numbers, because their `random` differs.
    #[must_use]
    pub fn recovered(self, at: WallMs, above: u64, random: u64) -> Self {
        let earliest = (self.epoch.max(above) >> EPOCH_RANDOM_BITS) + 1;
        let random = random & ((1 << EPOCH_RANDOM_BITS) - 1);
        Self { epoch: at.0.max(earliest) << EPOCH_RANDOM_BITS | random, ..self }
    }

    /// Returns the time of the recovery that created the range's Raft group; `None` if the range was never recovered.
    #[must_use]
    pub fn recovered_at(&self) -> Option<WallMs> {
        Some(WallMs(self.epoch >> EPOCH_RANDOM_BITS)).filter(|at| at.0 > 0)
    }

    /// Returns whether `self` is the same range as `other`, but in a newer Raft group, which a recovery created.
    #[must_use]
    pub fn succeeds(&self, other: &Self) -> bool {
        (self.id, self.lineage) == (other.id, other.lineage) && self.epoch > other.epoch
    }
}

/// Unique ID of a replica, under which it votes. IDs are never reused, so a node whose disk was wiped can't vote again
/// under its old ID.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaId {
    /// Random ID of the data directory that has the replica, drawn when the directory is created.
    pub store: u64,
    /// Number of the replica, counted over all replicas that were ever created in this data directory.
    pub counter: u64,
}

impl fmt::Display for RangeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{:08x}.", self.id, self.lineage >> 32)?;
        match self.recovered_at() {
            None => write!(f, "{}", self.epoch),
            // A part of `lineage` and of `epoch` is enough to tell two ranges apart.
            Some(_) => write!(f, "{:08x}", self.epoch as u32),
        }
    }
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}.{}", self.store, self.counter)
    }
}

/// Returns the ID of a replica in a data directory with ID 0. Only tests use this, where any ID will do.
impl From<u64> for ReplicaId {
    fn from(counter: u64) -> Self {
        Self { store: 0, counter }
    }
}

impl fmt::Debug for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recovered_epoch_is_higher_than_all_before_and_tells_its_time() {
        let first = RangeId { id: 0, lineage: 7 << 32, epoch: 1 };
        assert_eq!((first.recovered_at(), first.to_string()), (None, "0@00000007.1".into()));
        let at = WallMs(1_800_000_000_000);
        let later = first.recovered(at, 0, u64::MAX);
        assert!(later.succeeds(&first) && !first.succeeds(&later) && !later.succeeds(&later));
        assert_eq!(later.recovered_at(), Some(at));
        assert_ne!(later, first.recovered(at, 0, 1), "two survivors at the same moment");
        // The clock went back, and members had promised to join a Raft group with a higher number, which was never
        // created.
        let again = later.recovered(WallMs(5), later.epoch + (9 << EPOCH_RANDOM_BITS), 0);
        assert!(again.succeeds(&later) && again.epoch > later.epoch + (9 << EPOCH_RANDOM_BITS));
        assert!(later.to_string().len() < 24, "{later}");
    }
}
