//! The one call that reads a stream: these partitions from these offsets, with this filter.

use crate::{Dates, Start, StreamId};
use base_types::{Message, NodeRun, TopicFilter, WallMs};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Identity of a worker: one subscription of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WorkerId {
    /// Node process that has the connection.
    pub run: NodeRun,
    /// Number of the worker within this process.
    pub number: u64,
}

/// Worker with the name of its group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Worker {
    /// Name of the group.
    pub group: String,
    /// Identity of the worker.
    pub id: WorkerId,
}

/// Right of a worker to read a partition for its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// Number that grows with each new holder and each seek. Only the current one can move the position of the group.
    pub epoch: u64,
    /// Whether another worker waits for the partition.
    pub is_ending: bool,
}

/// Place of a reader in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// Number of the partition.
    pub partition: u8,
    /// Offset of the next message to read. `None` until a read has found [`Read::start`], or the position of the group.
    pub offset: Option<u64>,
    /// Time of the last message that was examined.
    pub time: WallMs,
    /// Hold of a worker; `None` if another worker has the partition, and for a reader without a group.
    pub hold: Option<Hold>,
    /// Time of the last recovery of the range, or 0. After a recovery, new messages may get the offsets of lost ones.
    pub recovered_at: u64,
}

impl Cursor {
    /// Returns the cursor of a reader that has not read a partition yet.
    #[must_use]
    pub fn new(partition: u8) -> Self {
        Self { partition, offset: None, time: WallMs(0), hold: None, recovered_at: 0 }
    }

    /// Returns a cursor that reads from an offset as the partition is now, whichever recoveries it has had.
    #[must_use]
    pub fn at(partition: u8, offset: u64) -> Self {
        Self { offset: Some(offset), recovered_at: u64::MAX, ..Self::new(partition) }
    }

    /// Returns whether a worker reads on under the same hold as with the `earlier` cursor.
    #[must_use]
    pub fn continues(&self, earlier: &Self) -> bool {
        let epoch = |cursor: &Self| cursor.hold.map(|hold| (hold.epoch, cursor.recovered_at));
        epoch(self) == epoch(earlier)
    }
}

/// Request for messages from partitions that are in one range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Read {
    /// Stream to read.
    pub stream: StreamId,
    /// Topics of the wanted messages. With the name in `worker`, it identifies the group.
    pub filter: TopicFilter,
    /// Worker that reads; `None` without a group.
    pub worker: Option<Worker>,
    /// Place for cursors without an offset, unless a worker reads.
    pub start: Start,
    /// Partitions in the order in which they are read until the page is full.
    pub cursors: Vec<Cursor>,
    /// Maximum number of messages. With 0, only holds and starts are looked up.
    pub max_messages: usize,
    /// Size at which the page takes no further message.
    pub max_bytes: usize,
    /// Whether the read waits up to a second until a cursor changes.
    pub waits: bool,
    /// Whether all messages are wanted, which no filter can say: `#` does not match the topics that start with `$`.
    /// A leader that runs release 0.3.0 applies the filter anyway.
    #[serde(skip)]
    pub ignores_filter: bool,
}

/// Message in a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Number of the message within its partition.
    pub offset: u64,
    /// Time at which the message was stored, which never goes back within a partition. In a backup, this is a date.
    pub time: WallMs,
    /// Message as it was published.
    pub message: Message,
}

/// Messages of one partition in a [`Page`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// Matching messages in order.
    pub records: Vec<Record>,
    /// Cursor for the next read.
    pub cursor: Cursor,
    /// Whether the partition had no further messages.
    pub is_end: bool,
    /// Number of messages before these that retention has removed before the reader could read them.
    pub removed: u64,
    /// Dates for the times of the records.
    #[serde(skip)]
    pub dates: Dates,
}

impl Part {
    /// Returns a part at the end of a partition, without messages.
    #[must_use]
    pub fn empty(cursor: Cursor) -> Self {
        Self { records: Vec::new(), cursor, is_end: true, removed: 0, dates: Dates::default() }
    }
}

/// Answer to a [`Read`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Page {
    /// A part for each requested partition that the range has.
    Parts(Vec<Part>),
    /// The range does not have the stream, for example because it was deleted.
    NoStream,
    /// The worker is not in its group, for example because its node was taken for dead.
    NoWorker,
}

/// New position of a group in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Cursor of the holder, whose offset is that of the first message that is not acknowledged.
    pub cursor: Cursor,
    /// Whether the worker gives the partition up.
    pub releases: bool,
}

/// Messages that a worker has not processed, which it reports together with its [`Progress`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Partitions and offsets of messages that were dropped, or that the client has rejected. Each counts as lost when
    /// the position passes it.
    pub skipped: Vec<(u8, Range<u64>)>,
    /// Oldest unacknowledged message of a connection that has ended.
    pub failure: Option<Failure>,
    /// Messages that the worker has missed. They count as lost when the position passes them.
    pub gaps: Vec<Gap>,
}

/// Messages that retention has removed before a worker could read them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// Partition of the messages.
    pub partition: u8,
    /// Offset at which the worker has continued.
    pub before: u64,
    /// Number of the messages.
    pub messages: u64,
}

/// Message at which a worker has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// Partition of the message.
    pub partition: u8,
    /// Offset of the message.
    pub offset: u64,
    /// Whether the broker has disconnected the worker, because it did not acknowledge the message in time.
    pub has_stalled: bool,
}
