//! Snapshots of a replica, and the format in which they are sent and stored.

use super::codec::Applied;
use super::keys::Keys;
use super::large_file::PacedFile;
use super::machine::Machine;
use crate::engine::Frozen;
use base_kv_api::{KvError, Visit};
use base_types::wire::{Reader, put_prefixed};
use bytes::{BufMut, Bytes, BytesMut};
use crc32fast::hash as crc32;
use lz4_flex::block::{compress_prepend_size, decompress, uncompressed_size};
use std::fs::File;
use std::io::{BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Snapshot of a replica: the running replica itself, or a file that was received from a leader.
///
/// A leader makes no file. To purge the Raft log, it only flushes the memtable. To send a snapshot, it encodes the data
/// while it sends it ([`Encoder`]), so the snapshot may contain more log entries than its metadata says.
#[derive(Clone)]
pub(crate) enum Image {
    Live(Arc<Machine>),
    File(CheckedFile),
}

/// Snapshot file that is complete and undamaged.
#[derive(Clone)]
pub(crate) struct CheckedFile(PathBuf);

/// Encoding of a snapshot. It does not depend on the storage engine, or on the replica that the snapshot comes from.
///
/// A snapshot begins with a magic number. Blocks follow, each with its length (4 bytes), its CRC-32 checksum (4 bytes)
/// and its content. The first block is the applied state. The next blocks contain length-prefixed keys and values in
/// key order. The last block is empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// The only format that releases up to 0.3.0 read.
    Plain,
    /// The content of each block but the last is compressed with LZ4. The checksum is that of the compressed bytes.
    Lz4,
}

impl Format {
    fn magic(self) -> &'static [u8; 8] {
        match self {
            Self::Plain => b"hermod-1",
            Self::Lz4 => b"hermod-2",
        }
    }
}

const BLOCK: usize = 64 << 10;
/// Maximum size of a chunk, in bytes.
const CHUNK: usize = 512 << 10;
/// Number of uncompressed bytes after which a chunk ends, however well they compress.
const CHUNK_READS: u64 = 4 << 20;
/// Highest compression ratio that LZ4 can reach.
const LZ4_RATIO_MAX: usize = 255;

fn failed(error: impl std::fmt::Display) -> KvError {
    KvError { doing: "write or read a snapshot", cause: error.to_string() }
}

impl Image {
    /// Reads a whole snapshot file, and returns it with its applied state. Fails if any part is damaged. `progress`
    /// gets the number of bytes that were read so far.
    pub(crate) fn checked(path: &Path, progress: &dyn Fn(u64)) -> Result<(Self, Applied), KvError> {
        let (decoder, applied) = Decoder::open(path)?;
        decoder.pairs(progress, &mut |_, _| Ok(()))?;
        Ok((Self::File(CheckedFile(path.to_owned())), applied))
    }

    /// Writes the snapshot to a file, complete and synced to disk.
    pub(crate) fn write_to(&self, path: &Path) -> Result<(), KvError> {
        let mut encoder = match self {
            Self::File(CheckedFile(own)) => return link(own, path).map_err(failed),
            Self::Live(machine) => Encoder::new(Arc::clone(machine), Format::Lz4)?,
        };
        let mut out = PacedFile::create(path).map_err(failed)?;
        while !encoder.is_done() {
            out.write_all(&encoder.next_chunk()?).map_err(failed)?;
        }
        out.finish().map_err(failed)
    }
}

/// Gives a file a second name, as a hard link that survives a power cut.
fn link(from: &Path, to: &Path) -> std::io::Result<()> {
    match std::fs::remove_file(to) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
        _ => std::fs::hard_link(from, to)?,
    }
    to.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}

/// Encodes the data of a replica as of one moment, chunk by chunk.
pub(super) struct Encoder {
    /// Dropped before `machine`, which keeps the engine open.
    data: Frozen,
    machine: Arc<Machine>,
    format: Format,
    /// First key that was not read yet; `None` after the last one.
    next: Option<Vec<u8>>,
    /// Encoded bytes that were not returned yet.
    out: BytesMut,
    read: u64,
}

impl Encoder {
    /// Begins a snapshot with everything that the replica has applied. Blocks.
    pub(super) fn new(machine: Arc<Machine>, format: Format) -> Result<Self, KvError> {
        let (applied, data) = machine.freeze()?;
        let mut out = BytesMut::from(&format.magic()[..]);
        put_block(&mut out, format, &applied.encode())?;
        Ok(Self { data, machine, format, next: Some(Vec::new()), out, read: 0 })
    }

    /// Returns whether the last chunk was returned.
    pub(super) fn is_done(&self) -> bool {
        self.next.is_none() && self.out.is_empty()
    }

    /// Returns the uncompressed size of the keys and values that were read so far.
    pub(super) fn bytes_read(&self) -> u64 {
        self.read
    }

    /// Returns the next bytes of the snapshot. Blocks.
    pub(super) fn next_chunk(&mut self) -> Result<Bytes, KvError> {
        if let Some(from) = self.next.take_if(|_| self.out.len() < CHUNK) {
            self.read_from(&from)?;
        }
        Ok(self.out.split_to(self.out.len().min(CHUNK)).freeze())
    }

    fn read_from(&mut self, from: &[u8]) -> Result<(), KvError> {
        let (mut block, mut written, enough) = (Vec::with_capacity(BLOCK), Ok(()), self.read + CHUNK_READS);
        Keys::new(self.machine.slot(), &*self.data).each_from(from, &mut |key, value| {
            put_prefixed(&mut block, key);
            put_prefixed(&mut block, value);
            self.read += (key.len() + value.len()) as u64;
            if block.len() < BLOCK {
                return Visit::More;
            }
            written = put_block(&mut self.out, self.format, &block);
            block.clear();
            if written.is_ok() && self.out.len() < CHUNK && self.read < enough {
                return Visit::More;
            }
            self.next = Some([key, &[0]].concat());
            Visit::Enough
        })?;
        written?;
        if !block.is_empty() {
            put_block(&mut self.out, self.format, &block)?;
        }
        if self.next.is_none() { put_block(&mut self.out, Format::Plain, b"") } else { Ok(()) }
    }
}

fn put_block(out: &mut BytesMut, format: Format, content: &[u8]) -> Result<(), KvError> {
    let compressed = (format == Format::Lz4).then(|| compress_prepend_size(content));
    let bytes = compressed.as_deref().unwrap_or(content);
    out.put_u32(u32::try_from(bytes.len()).map_err(failed)?);
    out.put_u32(crc32(bytes));
    out.put_slice(bytes);
    Ok(())
}

/// Reads a snapshot file.
pub(super) struct Decoder {
    input: BufReader<File>,
    format: Format,
    read: u64,
}

type Each<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), KvError>;

impl Decoder {
    /// Opens a snapshot file, and reads the applied state at its beginning.
    pub(super) fn open(path: &Path) -> Result<(Self, Applied), KvError> {
        let (mut input, mut magic) = (BufReader::new(File::open(path).map_err(failed)?), [0; 8]);
        input.read_exact(&mut magic).map_err(failed)?;
        let format = [Format::Plain, Format::Lz4].into_iter().find(|format| *format.magic() == magic);
        let format = format.ok_or_else(|| failed("the file is not a snapshot in a format of this release"))?;
        let mut decoder = Self { input, format, read: 0 };
        let applied = Applied::decode(decoder.block()?).map_err(failed)?;
        Ok((decoder, applied))
    }

    /// Passes all key-value pairs to `each`, and the number of bytes that were read so far to `progress`. Fails at the
    /// first damaged block.
    pub(super) fn pairs(mut self, progress: &dyn Fn(u64), each: Each<'_>) -> Result<(), KvError> {
        loop {
            let mut r = Reader::new(self.block()?);
            if r.is_empty() {
                return Ok(());
            }
            while !r.is_empty() {
                let (key, value) = (r.prefixed().map_err(failed)?, r.prefixed().map_err(failed)?);
                each(&key, &value)?;
            }
            progress(self.read);
        }
    }

    fn block(&mut self) -> Result<Bytes, KvError> {
        let damaged = || failed("a block of the snapshot file is damaged");
        let mut head = [0; 8];
        self.input.read_exact(&mut head).map_err(failed)?;
        let [a, b, c, d, e, f, g, h] = head;
        let mut bytes = Vec::new();
        let length = u64::from(u32::from_be_bytes([a, b, c, d]));
        let read = self.input.by_ref().take(length).read_to_end(&mut bytes).map_err(failed)?;
        // A fuzzer can't guess checksums.
        let is_damaged = !cfg!(fuzzing) && crc32(&bytes) != u32::from_be_bytes([e, f, g, h]);
        if read as u64 != length || is_damaged {
            return Err(damaged());
        }
        self.read += head.len() as u64 + length;
        if self.format == Format::Plain || bytes.is_empty() {
            return Ok(bytes.into());
        }
        let (size, compressed) = uncompressed_size(&bytes).map_err(failed)?;
        if size / LZ4_RATIO_MAX > bytes.len() {
            return Err(damaged());
        }
        Ok(decompress(compressed, size).map_err(failed)?.into())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_checksum_is_that_of_ieee_802_3_as_in_all_releases() {
        assert_eq!(super::crc32(b"123456789"), 0xcbf4_3926);
    }
}
