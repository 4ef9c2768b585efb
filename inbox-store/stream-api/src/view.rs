//! State of a stream, for operators and backups.

use crate::{Group, Record, Stream, WorkerId};
use base_types::{ClientId, WallMs};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Figures of a stream in one range, or in several.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamView {
    /// Definition of the stream.
    pub stream: Stream,
    /// Number of the partitions that the figures cover.
    pub partitions: u8,
    /// Number of stored messages.
    pub messages: u64,
    /// Size of the stored messages.
    pub bytes: u64,
    /// Time of the oldest message.
    pub oldest: Option<WallMs>,
    /// Groups of the stream.
    pub groups: BTreeMap<Group, GroupView>,
    /// Figures that release 0.3.0 does not report.
    #[serde(skip)]
    pub details: Details,
}

/// Additional figures of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Details {
    /// Blocked groups, each with the message at which its workers have failed most often.
    pub blockers: BTreeMap<Group, Blocker>,
    /// Size of the messages in the queues of the tenant, which share its storage quota with its streams.
    pub queued_bytes: u64,
    /// Part of that quota which is left for this stream; `None` without a quota.
    pub quota_bytes: Option<u64>,
    /// Values of [`Dates::ahead`](crate::Dates::ahead) in the ranges.
    pub dates_ahead: BTreeSet<i64>,
    /// Groups whose waiting messages are not all examined yet, so that their figures may include other topics.
    pub uncounted: BTreeSet<Group>,
}

/// Message at which the workers of a group have failed repeatedly, or stalled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Blocker {
    /// Number of connections that have ended while it was their oldest unacknowledged message.
    pub failures: u32,
    /// Partition of the message.
    pub partition: u8,
    /// Offset of the message.
    pub offset: u64,
}

/// Figures of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupView {
    /// Workers with their clients, and the number of partitions that each holds.
    pub workers: BTreeMap<WorkerId, (ClientId, u8)>,
    /// Number of messages that the group has yet to acknowledge; see [`Details::uncounted`].
    pub waiting: u64,
    /// Time of the oldest of these messages.
    pub oldest_waiting: Option<WallMs>,
    /// Number of messages that the group has missed: retention removed them, or an operator or a worker skipped them.
    pub lost: u64,
    /// Age of the oldest waiting message, in percent of the time for which the stream keeps it.
    pub age_percent: u64,
    /// Part of the stored messages that is newer than this one, in the range where that part is largest.
    pub size_percent: u64,
}

impl StreamView {
    /// Returns the size above which the oldest messages are removed.
    #[must_use]
    pub fn max_bytes(&self) -> u64 {
        self.details.quota_bytes.unwrap_or(u64::MAX).min(self.stream.settings.max_bytes)
    }

    /// Returns the part of the retention that the oldest waiting message of a group has used up, by age or by size.
    #[must_use]
    pub fn retention_percent(&self, group: &GroupView) -> u64 {
        group.age_percent.max(group.size_percent.saturating_mul(self.bytes) / self.max_bytes().max(1))
    }

    /// Adds the figures of the same stream in another range. The definition with the later revision holds.
    pub fn add(&mut self, other: Self) {
        if other.stream.id != self.stream.id {
            if other.stream.revision > self.stream.revision {
                *self = other;
            }
            return;
        }
        if other.stream.revision > self.stream.revision {
            self.stream = other.stream;
        }
        self.partitions = self.partitions.saturating_add(other.partitions);
        self.messages += other.messages;
        self.bytes += other.bytes;
        self.oldest = self.oldest.into_iter().chain(other.oldest).min();
        for (group, view) in other.groups {
            self.groups.entry(group).or_default().add(view);
        }
        self.details.add(other.details);
    }
}

impl Details {
    fn add(&mut self, other: Self) {
        self.queued_bytes += other.queued_bytes;
        self.dates_ahead.extend(other.dates_ahead);
        self.uncounted.extend(other.uncounted);
        for (group, blocker) in other.blockers {
            self.blockers.entry(group).and_modify(|known| *known = blocker.max(*known)).or_insert(blocker);
        }
    }
}

impl GroupView {
    fn add(&mut self, other: Self) {
        for (worker, (client, partitions)) in other.workers {
            self.workers.entry(worker).or_insert((client, 0)).1 += partitions;
        }
        self.waiting += other.waiting;
        self.oldest_waiting = self.oldest_waiting.into_iter().chain(other.oldest_waiting).min();
        self.lost += other.lost;
        self.age_percent = self.age_percent.max(other.age_percent);
        self.size_percent = self.size_percent.max(other.size_percent);
    }
}

/// Position of a group in a partition, as a backup has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// Group that has the position.
    pub group: Group,
    /// Offset of the first message that the group has not acknowledged.
    pub offset: u64,
    /// See [`GroupView::lost`].
    pub lost: u64,
}

/// Consecutive messages of a partition in a backup. The pieces of a partition follow one another, and the last one has
/// the positions of the groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    /// Definition of the stream.
    pub stream: Stream,
    /// Number of the partition.
    pub partition: u8,
    /// Offset of the first message, or of the next one that is stored if there are none.
    pub from: u64,
    /// Messages in order.
    pub records: Vec<Record>,
    /// Positions of the groups.
    pub positions: Vec<Position>,
}
