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

/// Parts of a [`RangeId::epoch`], from its highest bits to its lowest. So the Raft group of a promotion succeeds every
/// group of the region that it replaces, even one that was recovered there later.
#[derive(Clone, Copy)]
struct Epoch {
    /// Number of promotions of a standby region.
    promotions: u64,
    /// Time of the recovery in milliseconds since 1970; 0 without a recovery.
    at: u64,
}

impl Epoch {
    /// Until the first promotion, an epoch has 42 bits for the time, and 22 random ones.
    const RANDOM_BITS: u32 = 22;
    /// Afterwards it has these two bits, which the time reaches in the year 2074, 8 bits for further promotions, the
    /// time, and 12 random bits.
    const PROMOTED: u64 = 0b11 << 62;
    const PROMOTED_RANDOM_BITS: u32 = 12;
    const TIME_BITS: u32 = 42;
    const PROMOTIONS_MAX: u64 = 256;
    /// Before the first promotion, this value in the ten highest random bits says that no recovery has lost anything.
    /// Earlier releases drew these bits too, so one in 1,024 of their recoveries passes for lossless.
    const LOSSLESS: u64 = 0x2b5 << 12;
    const LOSSLESS_BITS: u64 = 0x3ff << 12;

    fn decode(epoch: u64) -> Self {
        match epoch.checked_sub(Self::PROMOTED).map(|rest| rest >> Self::PROMOTED_RANDOM_BITS) {
            Some(rest) => Self { promotions: (rest >> Self::TIME_BITS) + 1, at: rest % (1 << Self::TIME_BITS) },
            None => Self { promotions: 0, at: epoch >> Self::RANDOM_BITS },
        }
    }

    fn encode(self, random: u64) -> u64 {
        let (high, bits) = match self.promotions.min(Self::PROMOTIONS_MAX).checked_sub(1) {
            Some(further) => (further << Self::TIME_BITS | self.at, Self::PROMOTED_RANDOM_BITS),
            None => (self.at, Self::RANDOM_BITS),
        };
        let mark = if self.promotions > 0 { Self::PROMOTED } else { 0 };
        mark | high << bits | (random % (1 << bits))
    }
}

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

    /// Returns whether two ranges of a store were created by the same cluster. Their lineages have the same upper half.
    #[must_use]
    pub fn shares_cluster_with(self, other: Self) -> bool {
        self.lineage >> 32 == other.lineage >> 32
    }

    /// Like [`Self::shares_cluster_with`], but two ranges with the same number must have the same lineage.
    #[must_use]
    pub fn is_same_cluster(self, other: Self) -> bool {
        if self.id == other.id { self.lineage == other.lineage } else { self.shares_cluster_with(other) }
    }

    /// Returns the id that this range has after a recovery from a lost majority at time `at`. The recovery creates a
    /// new Raft group, so the id contains a new number (`epoch`). The new number is higher than the present one, and
    /// higher than `above`. If two surviving replicas each recover the range at the same moment, their new groups get
    /// different numbers, because their `random` differs.
    #[must_use]
    pub fn recovered(self, at: WallMs, above: u64, random: u64) -> Self {
        let is_marked = random & Epoch::LOSSLESS_BITS == Epoch::LOSSLESS;
        self.continued(0, at, above, if is_marked { !random } else { random })
    }

    /// Like [`Self::recovered`], for a recovery that provably keeps every acknowledged write.
    #[must_use]
    pub fn recovered_without_loss(self, at: WallMs, above: u64, random: u64) -> Self {
        match self.rolled_back_at() {
            // The id has room for one time only, and must not hide the earlier loss. A store that needs the time of
            // that loss keeps it (`Coproc::after_recovery`).
            Some(_) => self.recovered(at, above, random),
            None => self.continued(0, at, above, random & !Epoch::LOSSLESS_BITS | Epoch::LOSSLESS),
        }
    }

    /// Like [`Self::recovered`], for the promotion of a standby region. Such a recovery is never undone.
    #[must_use]
    pub fn promoted(self, at: WallMs, above: u64, random: u64) -> Self {
        self.continued(Epoch::decode(self.epoch).promotions + 1, at, above, random)
    }

    fn continued(self, promotions: u64, at: WallMs, above: u64, random: u64) -> Self {
        let before = Epoch::decode(self.epoch.max(above));
        let epoch = Epoch { promotions: promotions.max(before.promotions), at: at.0.max(before.at + 1) };
        Self { epoch: epoch.encode(random), ..self }
    }

    /// Returns whether this Raft group continues instead of the newer group `recovered`, if its majority has worked
    /// without a break since the time `since`. That is so if it worked already at the time of the recovery, which was a
    /// mistake then, unless a standby region was promoted in between.
    #[must_use]
    pub fn outlasts(self, since: Option<WallMs>, recovered: Self) -> bool {
        let is_promoted = Epoch::decode(recovered.epoch).promotions > Epoch::decode(self.epoch).promotions;
        !is_promoted && since.zip(recovered.recovered_at()).is_some_and(|(since, at)| since <= at)
    }

    /// Returns the time of the recovery that created the range's Raft group; `None` if the range was never recovered.
    #[must_use]
    pub fn recovered_at(&self) -> Option<WallMs> {
        Some(WallMs(Epoch::decode(self.epoch).at)).filter(|at| at.0 > 0)
    }

    /// Like [`Self::recovered_at`], but returns `None` if no recovery of the range can have lost an acknowledged write.
    #[must_use]
    pub fn rolled_back_at(&self) -> Option<WallMs> {
        let is_lossless = self.epoch < Epoch::PROMOTED && self.epoch & Epoch::LOSSLESS_BITS == Epoch::LOSSLESS;
        self.recovered_at().filter(|_| !is_lossless)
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
        let again = later.recovered(WallMs(5), later.epoch + (9 << Epoch::RANDOM_BITS), 0);
        assert!(again.succeeds(&later) && again.epoch > later.epoch + (9 << Epoch::RANDOM_BITS));
        assert!(later.to_string().len() < 24, "{later}");
    }

    #[test]
    fn only_a_range_whose_recoveries_were_all_lossless_has_no_rollback() {
        let (first, at) = (RangeId { id: 0, lineage: 7 << 32, epoch: 1 }, WallMs(1_800_000_000_000));
        for random in [0, Epoch::LOSSLESS, u64::MAX] {
            let whole = first.recovered_without_loss(at, 0, random);
            assert_eq!((whole.recovered_at(), whole.rolled_back_at()), (Some(at), None));
            assert_eq!(whole.recovered_without_loss(at, 0, random).rolled_back_at(), None);
            for lossy in [whole.recovered(at, 0, random), whole.promoted(at, 0, random)] {
                assert!(lossy.rolled_back_at() > Some(at));
                assert!(lossy.recovered_without_loss(at, 0, random).rolled_back_at() > lossy.rolled_back_at());
            }
        }
    }

    #[test]
    fn a_promotion_wins_against_all_that_the_old_region_does() {
        let (first, at) = (RangeId { id: 0, lineage: 7 << 32, epoch: 1 }, WallMs(1_800_000_000_000));
        let (since, later) = (Some(WallMs(1)), WallMs(at.0 + 60_000));
        let promoted = first.promoted(at, 0, u64::MAX);
        assert_eq!(promoted.recovered_at(), Some(at));
        assert!(first.outlasts(since, first.recovered(at, 0, 0)) && !first.outlasts(since, promoted));
        assert!(promoted.succeeds(&first.recovered(later, 0, u64::MAX)));
        // A recovery in the new region can be undone there, but not by the old one.
        let recovered = promoted.recovered(later, 0, 0);
        assert!(recovered.succeeds(&promoted) && promoted.outlasts(since, recovered));
        assert!(!first.outlasts(since, recovered));
        let back = promoted.promoted(at, 0, 0);
        assert!(back.succeeds(&recovered) && !recovered.outlasts(since, back));
    }
}
