//! Messages of one partition: appends, finds and removes them.

use crate::corrupt;
use crate::schema::stream::{Mark, Partition, decode_record, encode_record, record_key};
use crate::schema::{KeyKind, below};
use base_kv_api::{KvError, KvRead, KvSpace};
use base_types::WallMs;
use stream_api::{Cursor, Start, encode};

/// A partition with the number under which its keys are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Log {
    pub(super) number: u64,
    pub(super) bounds: Partition,
}

impl Log {
    pub(super) fn save(&self, scratch: &mut Vec<u8>, space: &mut dyn KvSpace) {
        scratch.clear();
        *scratch = encode(&self.bounds, std::mem::take(scratch));
        space.put(&below(KeyKind::Partition, self.number), scratch);
    }

    /// Appends an encoded message. Its time does not go back, even if the partition has moved to a range whose leader
    /// has a slower clock.
    pub(super) fn append(&mut self, time: WallMs, message: &[u8], scratch: &mut Vec<u8>, space: &mut dyn KvSpace) {
        let bounds = &mut self.bounds;
        let mark = Mark { time: time.max(bounds.end.time), total: bounds.end.total };
        encode_record(mark, message, scratch);
        space.put_new(&record_key(self.number, bounds.next), scratch);
        if bounds.messages() == 0 {
            bounds.begin = mark;
        }
        (bounds.next, bounds.end) = (bounds.next + 1, mark.behind(message.len()));
        self.save(scratch, space);
    }

    /// Returns the mark of a message. A reader's snapshot may be older or newer than the bounds, so a missing message
    /// is no error: it has the mark of the end.
    pub(super) fn mark(&self, offset: u64, keys: &dyn KvRead) -> Result<Mark, KvError> {
        match offset {
            _ if offset <= self.bounds.first => Ok(self.bounds.begin),
            _ if offset >= self.bounds.next => Ok(self.bounds.end),
            _ => match keys.get(&record_key(self.number, offset))? {
                Some(value) => Ok(decode_record(&value).map_err(corrupt("read a message of a stream"))?.0),
                None => Ok(self.bounds.end),
            },
        }
    }

    /// Returns the offset of the first message for whose mark `is_reached` holds, or the end of the partition.
    pub(super) fn find(&self, keys: &dyn KvRead, is_reached: impl Fn(Mark) -> bool) -> Result<u64, KvError> {
        let (mut low, mut high) = (self.bounds.first, self.bounds.next);
        if is_reached(self.bounds.begin) {
            return Ok(low);
        }
        while low < high {
            let middle = low + (high - low) / 2;
            if is_reached(self.mark(middle, keys)?) { high = middle } else { low = middle + 1 }
        }
        Ok(low)
    }

    pub(super) fn offset_of(&self, start: Start, keys: &dyn KvRead) -> Result<u64, KvError> {
        match start {
            Start::First => Ok(self.bounds.first),
            Start::Now => Ok(self.bounds.next),
            Start::At(time) => self.find(keys, |mark| mark.time >= time),
        }
    }

    /// Returns the offset of a cursor, or that of an earlier message which its reader can't have seen, because it is
    /// newer than the last one that was examined. After a recovery, such messages have the offsets of lost ones.
    pub(super) fn seen_upto(&self, cursor: Cursor, keys: &dyn KvRead) -> Result<u64, KvError> {
        let (offset, is_newer) = (cursor.offset.unwrap_or(0), |mark: Mark| mark.time > cursor.time);
        if offset > self.bounds.first && is_newer(self.bounds.end) && is_newer(self.mark(offset - 1, keys)?) {
            return self.find(keys, is_newer);
        }
        Ok(offset)
    }

    /// Removes the messages below an offset.
    pub(super) fn trim(&mut self, upto: u64, space: &mut dyn KvSpace) -> Result<(), KvError> {
        let Partition { first, next, begin, .. } = self.bounds;
        let upto = upto.min(next);
        if upto > first {
            let mark = self.mark(upto, space)?;
            space.delete_range(&record_key(self.number, first)..&record_key(self.number, upto));
            space.freed(mark.total - begin.total);
            (self.bounds.first, self.bounds.begin) = (upto, mark);
            self.save(&mut Vec::new(), space);
        }
        Ok(())
    }
}
