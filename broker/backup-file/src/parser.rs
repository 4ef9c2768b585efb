//! Splits the bytes of a backup into blocks, and checks them.

use crate::{
    BLOCK_HEAD, BLOCK_MAX, Checksum, END, FORMAT, FileError, HEAD, Head, LINE, Place, RECORDS, SAME, TOTALS, Totals,
    checksum,
};
use bytes::{Buf, Bytes, BytesMut};
use serde::de::DeserializeOwned;

/// Maximum length of the first line.
const LINE_MAX: usize = 25;

/// Part of a backup, whose checksum is right.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Block {
    /// Origin of the backup. This is the first block.
    Head(Head),
    /// Some records, which [`records`](crate::records) decodes.
    Records(Bytes),
    /// Place of records that an earlier backup has too. [`Reader`](crate::Reader) reads them there.
    Same(Place),
    /// Number of records. This is the last block.
    Totals(Totals),
}

/// Part of the file that comes next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    Line,
    Block,
    /// Length of the last block, and [`END`].
    End {
        length: u32,
    },
    Nothing,
}

/// Checks a backup while its bytes come in. Its memory does not grow with the size of the file.
#[derive(Debug)]
pub struct Parser {
    unread: BytesMut,
    /// Position in the file at which `unread` begins.
    at: u64,
    before: Checksum,
    has_head: bool,
    next: Next,
}

impl Default for Parser {
    fn default() -> Self {
        let before = Checksum::default();
        Self { unread: BytesMut::new(), at: 0, before, has_head: false, next: Next::Line }
    }
}

impl Parser {
    /// Adds the next bytes of the file. Call [`Self::read`] until it returns `None` before the next call.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.unread.extend_from_slice(bytes);
    }

    /// Returns the position in the file up to which all blocks were read.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.at
    }

    /// Returns the next block, or `None` if more bytes are needed.
    ///
    /// # Errors
    /// When the bytes are not those of a backup.
    pub fn read(&mut self) -> Result<Option<Block>, FileError> {
        if self.next == Next::Line && !self.read_line()? {
            return Ok(None);
        }
        match self.next {
            Next::Line => Ok(None),
            Next::Block => self.read_block(),
            Next::End { length } => {
                let Some(end) = self.take(8) else { return Ok(None) };
                if end[..4] != length.to_be_bytes() || end[4..] != END[..] {
                    return Err(FileError::damaged(self.at - 8, "its end mark is wrong"));
                }
                self.next = Next::Nothing;
                self.read()
            }
            Next::Nothing if self.unread.is_empty() => Ok(None),
            Next::Nothing => Err(FileError::damaged(self.at, "more data follows after its end")),
        }
    }

    /// Checks that the file is complete. Call this at its end.
    ///
    /// # Errors
    /// When the end of the file is missing.
    pub fn finish(&self) -> Result<(), FileError> {
        match self.next {
            Next::Nothing => Ok(()),
            _ => Err(FileError::Torn { at: self.at + self.unread.len() as u64 }),
        }
    }

    fn take(&mut self, length: usize) -> Option<Bytes> {
        if self.unread.len() < length {
            return None;
        }
        self.at += length as u64;
        Some(self.unread.split_to(length).freeze())
    }

    /// Reads the first line, and returns whether it is complete.
    fn read_line(&mut self) -> Result<bool, FileError> {
        let known = self.unread.len().min(LINE.len());
        if self.unread[..known] != LINE[..known] {
            return Err(FileError::Foreign);
        }
        let begin = &self.unread[..self.unread.len().min(LINE_MAX)];
        let Some(length) = begin.iter().position(|byte| *byte == b'\n') else {
            return if begin.len() < LINE_MAX { Ok(false) } else { Err(FileError::Foreign) };
        };
        let digits = begin.get(LINE.len()..length).filter(|digits| digits.iter().all(u8::is_ascii_digit));
        let format = digits.and_then(|digits| std::str::from_utf8(digits).ok()?.parse::<u32>().ok());
        match format {
            None | Some(0) => return Err(FileError::Foreign),
            Some(1..=FORMAT) => {}
            Some(later) => return Err(FileError::Later(later)),
        }
        if let Some(line) = self.take(length + 1) {
            self.before = checksum(&[], 0, &line);
            self.next = Next::Block;
        }
        Ok(true)
    }

    fn read_block(&mut self) -> Result<Option<Block>, FileError> {
        let at = self.at;
        let Some(mut head) = self.unread.get(..BLOCK_HEAD) else { return Ok(None) };
        let (kind, length) = (head.get_u8(), head.get_u32());
        let content = BLOCK_HEAD + length as usize;
        if content > BLOCK_MAX {
            return Err(FileError::damaged(at, "the length of a block is impossible"));
        }
        let Some(found) = self.unread.get(BLOCK_HEAD..content) else { return Ok(None) };
        let sum = checksum(&self.before, kind, found);
        if head != sum {
            return Err(FileError::damaged(at, "a checksum is wrong"));
        }
        self.before = sum;
        let Some(mut block) = self.take(content) else { return Ok(None) };
        block.advance(BLOCK_HEAD);
        let is_first = !std::mem::replace(&mut self.has_head, true);
        Ok(Some(match kind {
            HEAD if is_first => Block::Head(json(at, &block)?),
            RECORDS if !is_first => Block::Records(block),
            SAME if !is_first => {
                Place::decode(&block).map(Block::Same).ok_or_else(|| FileError::damaged(at, "a place is incomplete"))?
            }
            TOTALS if !is_first => {
                self.next = Next::End { length };
                Block::Totals(json(at, &block)?)
            }
            _ => return Err(FileError::damaged(at, "a block is not expected here")),
        }))
    }
}

fn json<T: DeserializeOwned>(at: u64, content: &[u8]) -> Result<T, FileError> {
    serde_json::from_slice(content).map_err(|error| FileError::damaged(at, error))
}
