//! Commands that change streams and their groups. They are in the Raft log: add variants only at the end.

use super::tally::Foreign;
use base_types::{ClientId, NodeRun};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use stream_api::{Group, Piece, Progress, Report, Start, Stream, StreamId, WorkerId};

/// First format version of the Raft log with streams.
pub(super) const STREAMS_FORMAT: u32 = 4;
/// First format version with the commands after [`StreamCommand::Import`], and with the queries that came with them.
pub(super) const DETAILS_FORMAT: u32 = 5;

/// Command for one range. Applying it twice in a row has no further effect, except that a seek begins again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StreamCommand {
    /// Creates, changes or deletes a stream, unless the range has a later definition. `partitions` are those of the
    /// range.
    Define {
        stream: Stream,
        partitions: Vec<u8>,
    },
    /// Removes the definition of a deleted stream.
    Forget {
        id: StreamId,
    },
    /// Removes the messages below an offset from each of these partitions.
    Trim {
        id: StreamId,
        cuts: Vec<(u8, u64)>,
    },
    /// Adds a worker to a group. A new group begins at `start`.
    Join {
        id: StreamId,
        group: Group,
        worker: WorkerId,
        client: ClientId,
        start: Start,
    },
    /// Moves positions of a group, and then removes the worker if it `leaves`.
    Advance {
        id: StreamId,
        group: Group,
        worker: WorkerId,
        progress: Vec<Progress>,
        leaves: bool,
    },
    /// Removes the workers of a node process that has ended.
    Evict {
        run: NodeRun,
    },
    /// Moves all positions of a group, without adding the skipped messages to its stored losses. A later
    /// [`Self::Recount`] adds them.
    Seek {
        id: StreamId,
        group: Group,
        to: Start,
    },
    DeleteGroup {
        id: StreamId,
        group: Group,
    },
    /// Adds a piece of a backup to a stream that is being restored.
    Import(Box<Piece>),
    /// Like [`Self::Advance`], for a worker that has not processed all messages. A position never passes a message that
    /// is newer than the time of its cursor.
    Report {
        id: StreamId,
        group: Group,
        worker: WorkerId,
        progress: Vec<Progress>,
        leaves: bool,
        report: Report,
    },
    /// Moves all positions of a group, and adds the skipped messages to its losses.
    CountingSeek {
        id: StreamId,
        group: Group,
        to: Start,
        foreign: Foreign,
    },
    /// Moves a group past its next message in a partition, if that has this offset.
    Skip {
        id: StreamId,
        group: Group,
        partition: u8,
        offset: u64,
    },
    /// Like [`Self::Define`]. If the range lacks the stream, it also gets these groups of the other ranges. They begin
    /// with its first message, whatever start their workers ask for. Another stream with this name stays as a copy if
    /// it has messages and the same generation.
    Complete {
        stream: Stream,
        partitions: Vec<u8>,
        groups: Vec<Group>,
    },
    /// Sets by how many milliseconds the dates of new messages are ahead of the cluster's clock.
    Date {
        id: StreamId,
        ahead: i64,
    },
    /// Like [`Self::Trim`], but moves only the positions without a holder, in all partitions. A holder may have read
    /// the removed messages already, so it reports those that it has missed. Its position records which
    /// of them were outside the group's filter.
    CountingTrim {
        id: StreamId,
        cuts: Vec<(u8, u64)>,
        foreign: Foreign,
    },
    /// Adds to a group's losses what [`Self::Seek`] has skipped in each of these partitions. Each replica that has
    /// applied such seeks proposes their sum, and the highest sum counts.
    Recount {
        id: StreamId,
        group: Group,
        skipped: BTreeMap<u8, u64>,
    },
    /// Like [`Self::Import`], but keeps the positions that groups have already. Workers may have read the copy of an
    /// archived stream before its import is repeated.
    Supplement(Box<Piece>),
}
