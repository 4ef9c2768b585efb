//! Types for the recovery of a range that lost the majority of its voters: the report on the state of its members
//! ([`Survey`]), the command that starts the recovery ([`Recovery`]), and the report about its result
//! ([`RecoveryReport`]).
//!
//! A recovered range continues as a new Raft group, whose number is called *epoch*. One replica, the *survivor*, is
//! copied, and the copy becomes the only voter of the new group. The members of the old group can't take part any more.
//! Their data is *archived*: it is set aside on disk, and no longer used.
//!
//! `base_kv::Host` does the work: `survey(store, range)` returns a [`Survey`], `recover(store, Recovery)` a
//! [`RecoveryReport`], and `recoveries()` the reports of earlier recoveries. `archives()`, `read_archive(replica,
//! with)` and `delete_archive(replica)` give access to the archived data.

use crate::balance::Role;
use crate::{RangeId, ReplicaId};
use base_types::{NodeId, WallMs};
use std::collections::BTreeMap;

/// Fault that a survivor reports while its copy replaces it. Nodes of all releases send this text.
pub const BEING_RECOVERED: &str = "the range is being recovered";

/// The state of each member of a range. One node finds it by asking all members. A survey changes nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survey {
    /// The range that was surveyed.
    pub range: RangeId,
    /// Index of the log entry with the list of voters and learners that were asked. The command
    /// [`Command::Recover`](crate::balance::Command::Recover) needs it.
    pub config: u64,
    /// All voters and learners of the range, including the replica on the asking node.
    pub members: Vec<Member>,
    /// The reachable member with the longest Raft log. A recovery should continue the range with this member's data.
    pub best: Option<ReplicaId>,
    /// The reason why the range can't be recovered now; `None` if it can.
    pub refusal: Option<String>,
    /// The longest Raft log among the reachable members provably has every acknowledged entry of the range.
    pub complete: bool,
    /// Upper estimate of how many acknowledged writes a recovery would lose now. It is computed like
    /// [`RecoveryReport::lost_at_most`], but without the log positions that lost members had reported by gossip.
    pub lost_at_most: Option<u64>,
    /// Estimate of how many acknowledged writes a recovery would lose now, see [`RecoveryReport::lost_probably`].
    pub lost_probably: Option<u64>,
}

/// A member of a range (a voter or a learner), in a [`Survey`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// ID of the replica.
    pub replica: ReplicaId,
    /// The node that stores the replica.
    pub node: NodeId,
    /// The member is a voter, not a learner.
    pub votes: bool,
    /// The answer of the member to the survey.
    pub answer: Answer,
}

/// The answer of a range's member to a [`Survey`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The member exists, and this is its state.
    Here(Standing),
    /// The member's node can't be reached.
    Unreachable,
    /// The member's node answers but no longer has this replica: it was removed, or the disk was replaced.
    Gone,
    /// The member's node has a replica of the range in another Raft group, from before or after a recovery. Contains
    /// the range with the number (epoch) of that group.
    OtherEpoch(RangeId),
    /// The member's node was reached, but gave no usable answer. The text is the reason.
    Silent(String),
}

/// The state of a range's member in Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Standing {
    /// The member's role in Raft.
    pub role: Role,
    /// The member's Raft term.
    pub term: u64,
    /// Term and index of the member's last log entry.
    pub last: (u64, u64),
    /// Index of the last entry that the member knows to be committed.
    pub committed: u64,
    /// The member leads with a majority, or has received a Raft message from such a leader within the last second.
    pub working: bool,
    /// Time since which the member has seen a working majority. Interruptions below 20 s, such as elections, are
    /// ignored, even while they last: see `working`.
    pub working_since: Option<WallMs>,
    /// Number of the new Raft group (epoch) of a recovery, if the member has promised to leave its own group for it.
    /// From then on, the member neither votes nor takes log entries in its own group.
    pub promised: Option<u64>,
}

/// A command to continue a range with a single replica, because the majority of its voters was lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovery {
    /// The range, with the number (epoch) of the Raft group that lost its majority.
    pub range: RangeId,
    /// Index of the log entry with the list of voters and learners in the survey ([`Survey::config`]). If the list has
    /// changed since the survey, the recovery is refused.
    pub config: u64,
    /// The replica with whose data the range continues. Its node carries out the recovery.
    pub survivor: ReplicaId,
    /// Members on unreachable nodes count as lost for good. If this is false, an unreachable member prevents the
    /// recovery.
    pub unreachable_are_lost: bool,
    /// The recovery is refused unless the `survivor` provably has every acknowledged entry, see [`Survey::complete`].
    pub complete_only: bool,
    /// Last log index that each possibly lost member reported by gossip. If the Raft log of the `survivor` is shorter,
    /// the report counts the missing entries as possibly lost.
    pub known: BTreeMap<ReplicaId, u64>,
}

/// The report of a recovery from a lost majority. The node that carried out the recovery stores the report on disk, so
/// it can be read after a restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryReport {
    /// The store of the range: `dist`, `inbox` or `retain`.
    pub store: String,
    /// The range, with the number (epoch) of the Raft group that lost its majority.
    pub before: RangeId,
    /// The range, with the number (epoch) of the new Raft group that the recovery created.
    pub after: RangeId,
    /// Time of the recovery, which is also part of the ID `after` ([`RangeId::recovered_at`]).
    pub at: WallMs,
    /// The replica with whose data the range continues, with the ID that it had before the recovery.
    pub survivor: ReplicaId,
    /// Term and index of the last log entry of the `survivor`.
    pub last: (u64, u64),
    /// Index of the last entry that the `survivor` knew to be committed.
    pub committed: u64,
    /// All members of the old Raft group except the `survivor`, with their state at the time of the recovery.
    pub others: Vec<Member>,
    /// Last log index that each possibly lost member had reported, copied from [`Recovery::known`].
    pub known: BTreeMap<ReplicaId, u64>,
    /// Upper estimate of the acknowledged writes (messages, subscriptions and other changes) that can be missing. It is
    /// 0 if the `survivor` provably has all of them, and `None` if it had neither applied any write nor seen a
    /// working majority since it started. Otherwise it is the sum of two estimates:
    ///
    /// - the writes in the log entries that the `survivor` lacks, and that a lost member had according to `known`, or a
    ///   leader had reported as committed;
    /// - the seconds since the `survivor` last had contact with a working majority, multiplied by an assumed rate:
    ///   twice the writes of the busiest second in the last minute of contact, but at least 100 writes per second.
    pub lost_at_most: Option<u64>,
    /// Estimate of the acknowledged writes that are missing if the lost members stopped when the `survivor` last heard
    /// from them. It is computed like `lost_at_most`, but the time ends there, so it does not grow while an operator
    /// thinks. It never exceeds the number of writes in the Raft log. If the lost members went on without the
    /// `survivor`, because the network was split, more is missing. `None` without a survivor, and in reports of
    /// earlier releases.
    pub lost_probably: Option<u64>,
}

/// A replica whose data was set aside on disk, because its range continues with other data. The replica takes no part
/// in Raft any more. Its data is kept in case an operator needs it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Archive {
    /// The store of the replica: `dist`, `inbox` or `retain`.
    pub store: String,
    /// The range that the replica belonged to. The ID also identifies the cluster and the Raft group of that time.
    pub range: RangeId,
    /// ID of the replica.
    pub replica: ReplicaId,
    /// Time at which the replica's data was set aside. `None` if an older release did that, because it did not store
    /// the time.
    pub at: Option<WallMs>,
    /// The range whose data this node uses instead of the replica's data. It has the same number as the replica's
    /// range, but belongs to another cluster or to another Raft group. The other group was created by a recovery, or
    /// continues because a recovery was undone. If the replica was damaged, `successor` can be the same range, of which
    /// the node got a new replica.
    pub successor: Option<RangeId>,
    /// The part of this replica's Raft log that the `successor` has too.
    pub fork: Fork,
    /// Term and index of the replica's last log entry.
    pub last: (u64, u64),
    /// Approximate size of the replica's data and log, in bytes.
    pub bytes: u64,
}

/// The part of an archived replica's Raft log that its successor has too. `Id` names an entry, by default with its term
/// and index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fork<Id = (u64, u64)> {
    /// The successor has the entries up to this one, and no later one.
    At(Id),
    /// The successor has no entry: it began empty, or belongs to another cluster.
    Disjoint,
    /// The successor may have any of the entries, for example because several recoveries lie between the two.
    Unknown,
}

impl<Id> Fork<Id> {
    /// Returns the last common entry, if there is one and it is known.
    #[must_use]
    pub fn last_common(self) -> Option<Id> {
        match self {
            Self::At(id) => Some(id),
            Self::Disjoint | Self::Unknown => None,
        }
    }
}

/// The writes of an archived replica (its data was set aside on disk) that are missing in the data that the range uses
/// now. Other nodes may have archived the same writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnWrites {
    /// Number of messages, subscriptions and other changes that the data in use now lacks.
    pub writes: u64,
    /// `writes` is exact. If false, the oldest of these changes were already deleted from the replica's Raft log, so
    /// the true number can be higher.
    pub exact: bool,
}
