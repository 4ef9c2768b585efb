//! Reads RocksDB's write-ahead log to distinguish a torn end, which a power cut leaves, from damage to records that
//! were already on disk.
//!
//! The format is that of LevelDB: blocks of 32 KiB contain fragments of records, each with a header of checksum, length
//! and type. A record begins with its sequence number and the number of its writes.
//!
//! A node may ignore only an incomplete last write, which was never acknowledged. Otherwise it could vote for a leader
//! that lacks acknowledged entries. It first opens the log in RocksDB's mode `AbsoluteConsistency`. If that finds
//! damage, it looks for an intact record behind it: each write is on disk before the next begins, so such a record
//! proves a loss, and the node refuses to start. Only without one it uses `PointInTimeRecovery`. With `durability: os`,
//! writes reach the disk in any order, so everything after the first damage is dropped.
//!
//! RocksDB's modes alone are not enough. `PointInTimeRecovery` drops intact entries after the damage, and needs a
//! database with a single column family. `TolerateCorruptedTailRecords` drops a record whose length is damaged, but
//! refuses a last one with half of its content. Old files are not reused, because their records would look like damage.
//!
//! The file `SYNCED` has the position up to which the log was synced, which reveals a missing end. It is written after
//! each fsync and before any acknowledgement, but not synced itself. A tool such as `tar` may copy it later than the
//! log. So it also has its own inode number and time of creation, and in a copy a missing end is accepted, but no
//! missing older file.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

pub(super) const BLOCK: usize = 32 << 10;
pub(super) const HEADER: usize = 7;
/// Size of the sequence number and the write count at the beginning of a record, in bytes.
const RECORD_HEAD: usize = 12;

pub(super) const FULL: u8 = 1;
pub(super) const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
pub(super) const LAST: u8 = 4;

/// Damaged place in the write-ahead log that is followed by a valid record.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Damage {
    pub(super) file: PathBuf,
    pub(super) offset: usize,
    /// Number of lost writes: those between the last valid record before the damage and the first valid record after
    /// it.
    pub(super) writes: u64,
}

/// Finds damage in the write-ahead log, except an incomplete last record.
///
/// Each record is on disk before the next one is written. So a power cut can tear only the last record, and a valid
/// record after a damaged one proves that the damaged one was on disk.
pub(super) fn damage(folder: &Path) -> io::Result<Option<Damage>> {
    let mut reader = Reader::default();
    for file in files(folder)? {
        let bytes = std::fs::read(&file)?;
        if let Some(damage) = reader.read(&file, &bytes) {
            return Ok(Some(damage));
        }
    }
    Ok(None)
}

/// Returns the sequence number of the first write in the write-ahead log; `None` if the log has no write, or begins
/// with damage.
pub(super) fn first_write(folder: &Path) -> io::Result<Option<u64>> {
    for file in files(folder)? {
        let mut block = Vec::with_capacity(BLOCK);
        File::open(&file)?.take(BLOCK as u64).read_to_end(&mut block)?;
        let mut at = 0;
        while let Some((kind, payload)) = fragment(&block[at..]) {
            at += HEADER + payload.len();
            if matches!(kind, FULL | FIRST)
                && let Some((sequence, 1..)) = record_head(payload)
            {
                return Ok(Some(sequence));
            }
        }
        if at < block.len() {
            return Ok(None);
        }
    }
    Ok(None)
}

/// Returns the sequence number and the number of writes with which a record begins.
fn record_head(record: &[u8]) -> Option<(u64, u32)> {
    let (sequence, rest) = record.split_first_chunk::<8>()?;
    Some((u64::from_le_bytes(*sequence), u32::from_le_bytes(*rest.first_chunk()?)))
}

/// Returns the files of the write-ahead log, the oldest first.
fn files(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        let number = path.file_stem().and_then(OsStr::to_str).and_then(|stem| stem.parse::<u64>().ok());
        if let Some(number) = number.filter(|_| path.extension() == Some(OsStr::new("log"))) {
            files.push((number, path));
        }
    }
    files.sort_unstable();
    Ok(files.into_iter().map(|(_, file)| file).collect())
}

/// Reader for all files of the write-ahead log, in order. If a valid record follows a damaged place, the sequence
/// numbers show how many writes are lost between the two.
#[derive(Default)]
struct Reader {
    /// Sequence number that the next record should begin with.
    next: u64,
    /// First damaged place since the last complete record.
    hole: Option<(PathBuf, usize)>,
    /// Beginning of a record whose end has not been read yet.
    open: Option<Vec<u8>>,
}

impl Reader {
    fn read(&mut self, file: &Path, bytes: &[u8]) -> Option<Damage> {
        self.open = None;
        for (number, block) in bytes.chunks(BLOCK).enumerate() {
            let mut at = 0;
            while at + HEADER <= block.len() {
                let Some((kind, payload)) = fragment(&block[at..]) else {
                    self.open = None;
                    self.hole.get_or_insert_with(|| (file.to_owned(), number * BLOCK + at));
                    // The length in the damaged header may be wrong, so the next fragment can begin at any byte.
                    at += 1;
                    continue;
                };
                at += HEADER + payload.len();
                if let Some(damage) = self.fragment(kind, payload) {
                    return Some(damage);
                }
            }
        }
        None
    }

    fn fragment(&mut self, kind: u8, payload: &[u8]) -> Option<Damage> {
        if matches!(kind, FULL | FIRST) {
            self.open = Some(Vec::with_capacity(RECORD_HEAD));
        }
        // A record without its beginning has no sequence number to check. Fragments of other types contain no writes.
        let head = self.open.as_mut().filter(|_| matches!(kind, FULL | FIRST | MIDDLE | LAST))?;
        let missing = RECORD_HEAD - head.len();
        head.extend_from_slice(&payload[..missing.min(payload.len())]);
        let (sequence, count) = record_head(head)?;
        // After RocksDB has dropped a torn end, it writes an empty record and then reuses the sequence number of the
        // torn one. That is not damage.
        if let Some((file, offset)) = self.hole.take_if(|_| sequence > self.next && count > 0) {
            return Some(Damage { file, offset, writes: sequence - self.next });
        }
        if matches!(kind, FULL | LAST) {
            self.next = sequence + u64::from(count);
            self.open = None;
            self.hole = None;
        }
        None
    }
}

/// Returns type and payload of the fragment at the beginning of `block`, if the fragment is complete and undamaged.
pub(super) fn fragment(block: &[u8]) -> Option<(u8, &[u8])> {
    let (header, rest) = block.split_first_chunk::<HEADER>()?;
    let [a, b, c, d, low, high, kind] = *header;
    let payload = rest.get(..usize::from(u16::from_le_bytes([low, high])))?;
    // These are the fragment types of a log whose files are not reused. Type 0 marks space that was never written.
    if !matches!(kind, FULL..=LAST | 9 | 10 | 130) {
        return None;
    }
    let stored = u32::from_le_bytes([a, b, c, d]).wrapping_sub(0xa282_ead8).rotate_left(15);
    (crc32c(kind, payload) == stored).then_some((kind, payload))
}

/// Computes the CRC-32C checksum of a fragment's type and payload.
fn crc32c(kind: u8, payload: &[u8]) -> u32 {
    const TABLE: [u32; 256] = {
        let mut table = [0; 256];
        let mut byte = 0;
        while byte < 256 {
            let mut value = byte as u32;
            let mut bit = 0;
            while bit < 8 {
                value = if value & 1 == 1 { value >> 1 ^ 0x82f6_3b78 } else { value >> 1 };
                bit += 1;
            }
            table[byte] = value;
            byte += 1;
        }
        table
    };
    let all = std::iter::once(&kind).chain(payload);
    !all.fold(u32::MAX, |sum, byte| sum >> 8 ^ TABLE[((sum ^ u32::from(*byte)) & 0xff) as usize])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_is_the_one_of_the_standard() {
        assert_eq!(crc32c(b'1', b"23456789"), 0xe306_9283);
    }
}
