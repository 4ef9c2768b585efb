//! Writes the table files that replace a span of keys in RocksDB.

use super::Feed;
use base_kv_api::KvError;
use rocksdb::{Options, SstFileWriter};
use std::ops::Range;
use std::path::{Path, PathBuf};

/// Size at which a table ends, in bytes. RocksDB merges whole files, so with a single one, the next write to the span
/// would make it write all data again, in one compaction.
const TABLE: u64 = if cfg!(test) { 64 << 10 } else { 64 << 20 };
/// Number of tables beyond which they get larger instead. Tables that overlap with other data go to level 0, and too
/// many files there stop all writes.
const TABLES: u64 = 16;

fn failed(error: rocksdb::Error) -> KvError {
    KvError { doing: "write a table file", cause: error.into_string() }
}

/// Table file that is being written.
struct Table<'a> {
    writer: SstFileWriter<'a>,
    path: PathBuf,
    start: Vec<u8>,
}

impl<'a> Table<'a> {
    fn begin(options: &'a Options, path: PathBuf, start: &[u8]) -> Result<Self, KvError> {
        let writer = SstFileWriter::create(options);
        writer.open(&path).map_err(failed)?;
        Ok(Self { writer, path, start: start.to_owned() })
    }

    fn finish(mut self, end: &[u8]) -> Result<PathBuf, KvError> {
        // This deletes the old pairs that are in the engine, but none of the new pairs in this file.
        self.writer.delete_range(&self.start[..], end).map_err(failed)?;
        #[cfg(test)]
        super::crash::point();
        self.writer.finish().map_err(failed)?;
        Ok(self.path)
    }
}

/// Writes the pairs of `feed`, which take about `bytes` on disk, to tables in `staging`. The tables don't overlap, and
/// together they delete all older pairs of `keys`.
pub(super) fn write_tables(
    options: &Options,
    keys: &Range<&[u8]>,
    staging: &Path,
    bytes: u64,
    feed: Feed<'_>,
) -> Result<Vec<PathBuf>, KvError> {
    let path = |number: usize| staging.join(format!("{number}.sst"));
    let (mut table, mut finished) = (Table::begin(options, path(0), keys.start)?, Vec::new());
    let size = TABLE.max(bytes / TABLES);
    feed(&mut |key, value| {
        if table.writer.file_size() >= size {
            let next = Table::begin(options, path(finished.len() + 1), key)?;
            finished.push(std::mem::replace(&mut table, next).finish(key)?);
        }
        table.writer.put(key, value).map_err(failed)
    })?;
    finished.push(table.finish(keys.end)?);
    Ok(finished)
}
