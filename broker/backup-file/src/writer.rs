//! Writes a backup.

use crate::{BLOCK_HEAD, Checksum, END, HEAD, Head, LINE, RECORDS, Record, TOTALS, Totals, checksum};
use bytes::BufMut;
use serde::Serialize;
use std::io::{self, Write};

/// Length from which a block may end.
const BLOCK_FROM: usize = 32 << 10;
/// Average length of the records between [`BLOCK_FROM`] and the end of a block.
const BLOCK_MORE: u64 = 64 << 10;
/// Length at which a block ends after any record.
const BLOCK_TO: usize = 256 << 10;

/// Writes a backup to `W`, which gets each block in one call. Without [`Self::finish`], the backup is not valid.
#[derive(Debug)]
pub struct Writer<W> {
    blocks: Blocks<W>,
    /// Current block, which begins with room for its kind, length and checksum.
    block: Vec<u8>,
    totals: Totals,
    /// See [`Head::is_extended`].
    is_extended: bool,
}

impl<W: Write> Writer<W> {
    /// Begins a backup.
    ///
    /// # Errors
    /// When `out` can't be written.
    pub fn begin(out: W, head: &Head) -> io::Result<Self> {
        let mut blocks = Blocks::new(out);
        blocks.begin(head)?;
        Ok(Self { blocks, block: vec![0; BLOCK_HEAD], totals: Totals::default(), is_extended: head.is_extended })
    }

    /// Adds a record. Format 1 omits a part of a session, see [`Record::encode`].
    ///
    /// # Errors
    /// When the block can't be written.
    pub fn add(&mut self, record: &Record) -> io::Result<()> {
        self.totals.add(record);
        let begin = self.block.len();
        record.encode(&mut self.block, self.is_extended);
        let length = self.block.len();
        if length >= BLOCK_TO || length >= BLOCK_FROM && ends_block(&self.block[begin..]) {
            self.blocks.put(RECORDS, &mut self.block)?;
        }
        Ok(())
    }

    /// Ends the backup. Returns the number of its records.
    ///
    /// # Errors
    /// When the end can't be written.
    pub fn finish(mut self) -> io::Result<Totals> {
        if self.block.len() > BLOCK_HEAD {
            self.blocks.put(RECORDS, &mut self.block)?;
        }
        self.blocks.end(&self.totals)?;
        Ok(self.totals)
    }
}

/// Returns whether a block ends after this record. Only the record decides it. So two backups have the same blocks
/// again soon after a difference, and [`Difference`](crate::Difference) can leave them out.
fn ends_block(record: &[u8]) -> bool {
    // FNV-1a. The beginning of a record names its client or topic.
    let hash = record
        .iter()
        .take(256)
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3));
    ((hash >> 32) * BLOCK_MORE) >> 32 < record.len() as u64
}

/// Writes the blocks of a backup with their checksums.
#[derive(Debug)]
pub(crate) struct Blocks<W> {
    out: W,
    before: Checksum,
}

impl<W: Write> Blocks<W> {
    pub(crate) fn new(out: W) -> Self {
        Self { out, before: Checksum::default() }
    }

    /// Writes the first line and the first block.
    pub(crate) fn begin(&mut self, head: &Head) -> io::Result<()> {
        let line = [LINE, head.format().to_string().as_bytes(), b"\n"].concat();
        self.out.write_all(&line)?;
        self.before = checksum(&[], 0, &line);
        self.put_json(HEAD, head).map(drop)
    }

    /// Writes a block, which begins with room for its kind, length and checksum. Then only this room is left in it.
    /// Returns the length of its content.
    pub(crate) fn put(&mut self, kind: u8, block: &mut Vec<u8>) -> io::Result<u32> {
        let (mut head, content) = block.split_at_mut(BLOCK_HEAD);
        let length = u32::try_from(content.len()).map_err(io::Error::other)?;
        self.before = checksum(&self.before, kind, content);
        head.put_u8(kind);
        head.put_u32(length);
        head.put_slice(&self.before);
        self.out.write_all(block)?;
        block.truncate(BLOCK_HEAD);
        Ok(length)
    }

    fn put_json(&mut self, kind: u8, value: &impl Serialize) -> io::Result<u32> {
        let mut block = vec![0; BLOCK_HEAD];
        serde_json::to_writer(&mut block, value)?;
        block.push(b'\n');
        self.put(kind, &mut block)
    }

    /// Writes the last block and the end mark.
    pub(crate) fn end(&mut self, totals: &Totals) -> io::Result<()> {
        let length = self.put_json(TOTALS, totals)?;
        self.out.write_all(&[&length.to_be_bytes(), &END[..]].concat())?;
        self.out.flush()
    }
}
