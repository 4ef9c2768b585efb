//! Snapshots of a replica, and the file format in which they are sent.

use super::codec::Applied;
use super::large_file::PacedFile;
use super::machine::Machine;
use base_kv_api::{KvError, Visit};
use base_types::wire::{Reader, put_prefixed};
use bytes::Bytes;
use crc32fast::hash as crc32;
use std::fs::File;
use std::io::{BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Snapshot of a replica: a file, or the running replica itself, from which a file can be made.
///
/// If a snapshot is needed only to purge the Raft log, no file is made: the memtable is flushed, and the running
/// replica serves as the snapshot (`Live`). A file is made only when a snapshot has to be sent. It contains everything
/// that the replica has applied at that moment, which may be more than the snapshot's metadata says.
///
/// The file begins with a magic number. Blocks follow, each with its length (4 bytes), its CRC-32 checksum (4 bytes)
/// and its content. The first block is the applied state. The next blocks contain length-prefixed keys and values in
/// key order. The last block is empty. The file does not depend on the storage engine, or on the replica that it comes
/// from.
#[derive(Clone)]
pub(crate) enum Image {
    Live(Arc<Machine>),
    /// Snapshot file that was received from a leader, complete and synced to disk.
    File(PathBuf),
}

const MAGIC: &[u8; 8] = b"hermod-1";
const BLOCK: usize = 64 << 10;

fn failed(error: impl std::fmt::Display) -> KvError {
    KvError { doing: "write or read a snapshot", cause: error.to_string() }
}

impl Image {
    /// Writes the snapshot to a file, complete and synced to disk.
    pub(crate) fn write_to(&self, path: &Path) -> Result<(), KvError> {
        let machine = match self {
            Self::File(own) => return link(own, path).map_err(failed),
            Self::Live(machine) => machine,
        };
        let mut out = BufWriter::new(PacedFile::create(path).map_err(failed)?);
        out.write_all(MAGIC).map_err(failed)?;
        machine.view(&mut |applied, keys| {
            put_block(&mut out, &applied.encode())?;
            let mut block = Vec::with_capacity(BLOCK);
            let mut broken = Ok(());
            keys.each(&mut |key, value| {
                put_prefixed(&mut block, key);
                put_prefixed(&mut block, value);
                if block.len() >= BLOCK {
                    broken = put_block(&mut out, &block);
                    block.clear();
                }
                if broken.is_ok() { Visit::More } else { Visit::Enough }
            })?;
            broken?;
            if !block.is_empty() {
                put_block(&mut out, &block)?;
            }
            put_block(&mut out, b"")
        })?;
        out.into_inner().map_err(failed)?.finish().map_err(failed)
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

fn put_block(out: &mut impl Write, bytes: &[u8]) -> Result<(), KvError> {
    let length = u32::try_from(bytes.len()).map_err(failed)?;
    let head = [length.to_be_bytes(), crc32(bytes).to_be_bytes()].concat();
    out.write_all(&head).and_then(|()| out.write_all(bytes)).map_err(failed)
}

fn block(input: &mut impl Read) -> Result<Bytes, KvError> {
    let mut head = [0; 8];
    input.read_exact(&mut head).map_err(failed)?;
    let [a, b, c, d, e, f, g, h] = head;
    let mut bytes = Vec::new();
    let length = u64::from(u32::from_be_bytes([a, b, c, d]));
    let read = input.take(length).read_to_end(&mut bytes).map_err(failed)?;
    // A fuzzer can't guess checksums.
    let is_damaged = !cfg!(fuzzing) && crc32(&bytes) != u32::from_be_bytes([e, f, g, h]);
    if read as u64 != length || is_damaged {
        return Err(failed("a block of the snapshot file is damaged"));
    }
    Ok(bytes.into())
}

/// Reads the applied state at the beginning of a snapshot file. The key-value pairs after it are not checked.
pub(crate) fn applied_in(path: &Path) -> Result<Applied, KvError> {
    head(&mut BufReader::new(File::open(path).map_err(failed)?))
}

fn head(input: &mut impl Read) -> Result<Applied, KvError> {
    let mut magic = [0; 8];
    input.read_exact(&mut magic).map_err(failed)?;
    if &magic != MAGIC {
        return Err(failed("the file is not a snapshot in the format of this release"));
    }
    Applied::decode(block(input)?).map_err(failed)
}

type Each<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), KvError>;

/// Reads a snapshot file: passes its key-value pairs to `each`, and returns its applied state. Fails if any part is
/// damaged. As damage may be found late, callers read the whole file once before they use it.
pub(crate) fn read_image(path: &Path, each: Each<'_>) -> Result<Applied, KvError> {
    let mut input = BufReader::new(File::open(path).map_err(failed)?);
    let applied = head(&mut input)?;
    loop {
        let pairs = block(&mut input)?;
        if pairs.is_empty() {
            return Ok(applied);
        }
        let mut r = Reader::new(pairs);
        while !r.is_empty() {
            let (key, value) = (r.prefixed().map_err(failed)?, r.prefixed().map_err(failed)?);
            each(&key, &value)?;
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_checksum_is_that_of_ieee_802_3_as_in_all_releases() {
        assert_eq!(super::crc32(b"123456789"), 0xcbf4_3926);
    }
}
