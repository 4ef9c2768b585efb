//! Keys and values of streams.
//!
//! | kind | rest of the key | value |
//! | --- | --- | --- |
//! | `Stream` | number of partition 0 | the definition and the time of its last change, extended by its dates |
//! | `Group` | number of partition 0, group | the workers |
//! | `Partition` | number of the partition | [`Partition`] |
//! | `Position` | number of the partition, group | [`Position`], extended by the fields that skip serde |
//! | `Record` | number of the partition, offset | [`Mark`], then the message |
//!
//! Numbers have 8 bytes, big-endian. [`stream_api::encode`] writes the group and all values but that of a record.

use super::{KeyKind, below, incarnation_of, numbered};
use crate::streams::Tally;
use base_types::WallMs;
use base_types::wire::WireError;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::Arc;
use stream_api::{Group, StreamId, WorkerId, decode, decode_with, encode, encode_with};

/// Bytes that a message takes on disk besides its encoding: its key and its [`Mark`].
const OVERHEAD: u64 = 17 + Mark::BYTES as u64;

/// Time of a message, and the size of all messages that its partition had stored before. Both grow with the offset, so
/// a binary search finds a time or a size without an index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mark {
    pub(crate) time: WallMs,
    pub(crate) total: u64,
}

impl Mark {
    const BYTES: usize = 16;

    /// Returns the mark behind a message of this length, which has this mark.
    pub(crate) fn behind(self, length: usize) -> Self {
        Self { total: self.total + OVERHEAD + length as u64, ..self }
    }
}

/// Bounds of the messages in a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Partition {
    pub(crate) first: u64,
    pub(crate) next: u64,
    /// Mark of the first message; that of `end` if there is none.
    pub(crate) begin: Mark,
    /// Mark behind the last message.
    pub(crate) end: Mark,
}

impl Partition {
    pub(crate) fn messages(&self) -> u64 {
        self.next - self.first
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.end.total - self.begin.total
    }

    pub(crate) fn oldest(&self) -> Option<WallMs> {
        (self.first < self.next).then_some(self.begin.time)
    }
}

/// State of a group in a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// Offset of the first message that is not acknowledged. Retention may have removed it, while the holder still
    /// has it.
    pub(crate) offset: u64,
    pub(crate) holder: Option<WorkerId>,
    pub(crate) epoch: u64,
    /// Number of messages that were removed or skipped before they were acknowledged.
    pub(crate) lost: u64,
    #[serde(skip)]
    pub(crate) failures: Failures,
    /// Removed messages from `offset` on that were outside the group's filter.
    #[serde(skip)]
    pub(crate) removed: Option<Arc<Tally>>,
    /// Part of `lost` that seeks have skipped during the upgrade from release 0.3.0.
    #[serde(skip)]
    pub(crate) recounted: u64,
}

/// Failures of workers at the message to which a [`Position`] points.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Failures {
    pub(crate) count: u32,
    pub(crate) has_stalled: bool,
}

impl Failures {
    /// Returns whether the message blocks its group. Any worker that stops while it is busy fails once.
    pub(crate) fn block(self) -> bool {
        self.count > 1 || self.has_stalled
    }
}

impl Position {
    /// Returns whether this points to a message below `first`, which is removed, and no worker can have that message.
    pub(crate) fn is_abandoned(&self, first: u64) -> bool {
        self.offset < first && self.holder.is_none()
    }

    /// Returns how many of these removed messages are known to be outside the group's filter.
    pub(crate) fn foreign(&self, offsets: Range<u64>) -> u64 {
        self.removed.as_ref().map_or(0, |tally| tally.foreign(offsets))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        encode_with(self, &(self.failures, self.removed.as_deref(), self.recounted), Vec::new())
    }

    pub(crate) fn decode(value: &[u8]) -> Result<Self, WireError> {
        let (position, (failures, removed, recounted)): (Self, (_, Option<Tally>, _)) = decode_with(value)?;
        Ok(Self { failures, removed: removed.map(Arc::new), recounted, ..position })
    }
}

/// Returns the key of a group or of its position.
pub(crate) fn group_key(kind: KeyKind, number: u64, group: &Group) -> Vec<u8> {
    encode(group, below(kind, number).to_vec())
}

pub(crate) fn decode_group(key: &[u8]) -> Result<Group, WireError> {
    decode(key.get(9..).ok_or(WireError::Truncated)?)
}

/// Returns the stream and the partition to which a key belongs.
pub(crate) fn owner(key: &[u8]) -> Option<(StreamId, u8)> {
    StreamId::split(incarnation_of(key)?)
}

pub(crate) fn record_key(number: u64, offset: u64) -> [u8; 17] {
    numbered(KeyKind::Record, number, offset)
}

pub(crate) fn encode_record(mark: Mark, message: &[u8], out: &mut Vec<u8>) {
    out.clear();
    out.extend_from_slice([mark.time.0.to_be_bytes(), mark.total.to_be_bytes()].as_flattened());
    out.extend_from_slice(message);
}

pub(crate) fn decode_record(value: &[u8]) -> Result<(Mark, &[u8]), WireError> {
    let (time, rest) = value.split_first_chunk().ok_or(WireError::Truncated)?;
    let (total, message) = rest.split_first_chunk().ok_or(WireError::Truncated)?;
    Ok((Mark { time: WallMs(u64::from_be_bytes(*time)), total: u64::from_be_bytes(*total) }, message))
}
