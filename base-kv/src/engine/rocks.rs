//! The storage engine on RocksDB, and the checks that find lost or damaged records of RocksDB's write-ahead log when a
//! database is opened.
//!
//! Queues have keys all over the database, so each new table file overlaps all older ones, and each merge writes the
//! first level again. So that level is small: eight new files are merged into at most 16 MiB, and each further level is
//! four times as large. RocksDB's defaults suit memtables of 64 MiB, but these have 8 MiB. On large machines, these
//! sizes grow with the memtables. Universal compaction could not free deleted data in proportion, and blob files would
//! need one read for each message.

use super::cache::GrowingCache;
use super::deleted::{Compactor, Deleted};
use super::tables::write_tables;
use super::{Batch, Engine, EngineError, Feed, Frozen, Sync, manifest, wal};
use crate::data_dir::DataDir;
use base_kv_api::{KvError, KvRead, Visit};
use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::{
    BlockBasedOptions, Cache, DB, DBCompressionType, DBRawIteratorWithThreadMode, DBRecoveryMode, ErrorKind,
    IngestExternalFileOptions, LogLevel, Options, ReadOptions, Snapshot, WriteBatch, WriteOptions,
};
use std::fs::{File, OpenOptions};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Storage engine on RocksDB.
pub(crate) struct RocksEngine {
    /// Dropped before `db`, which its thread uses.
    compactor: Compactor,
    db: Arc<DB>,
    /// Settings of the database, with which [`Engine::replace`] writes its tables too.
    settings: Options,
    cache: GrowingCache,
    /// Held while tables are added to the database.
    ingesting: Mutex<()>,
    /// Default options for reading a key, which RocksDB would otherwise allocate for each one.
    reading: ReadOptions,
    /// Mark that shows how far the write-ahead log (WAL) is on disk. `None` for the database with the data of the
    /// replicas, which has no WAL: unflushed data is replayed from the Raft log.
    mark: Option<Mark>,
    /// Data directory, which stays locked until `db` is closed. The next process that can lock it therefore finds the
    /// database closed.
    _data_dir: Option<Arc<DataDir>>,
}

/// Sequence number up to which RocksDB's write-ahead log (WAL) was synced to disk. It is kept in the file `SYNCED`
/// beside the log.
///
/// When RocksDB opens a WAL whose last record is incomplete, it drops that record. After a crash, this is correct. But
/// RocksDB does not notice if the end of the WAL is missing although it had been synced, so acknowledged entries and
/// votes could vanish silently. This number shows whether synced records are missing. The file is not synced: it
/// survives a crash of the process, and after a power cut its number may be too low, but never too high.
///
/// In a copy of the data directory of a running node, the number may be newer than the copied log. So the file also
/// contains its own inode number and time of creation, which differ in a copy.
struct Mark(Mutex<(File, u64)>);

const MARK: &str = "SYNCED";

/// Length of the number in the file `SYNCED`, in bytes. The identity of the file follows.
const NUMBER: usize = 16;

/// Returns the inode number of a file and the time of its creation, which a copy of the file does not share.
fn identity(file: &File) -> std::io::Result<[u8; 16]> {
    let metadata = file.metadata()?;
    let created = metadata.created().ok().and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok());
    let created = created.map_or(0, |at| at.as_nanos() as u64);
    Ok((u128::from(metadata.ino()) << 64 | u128::from(created)).to_be_bytes())
}

/// Returns whether a file `SYNCED` is a copy. The first releases stored no identity, so their files don't count as
/// copies.
fn is_copied(path: &Path) -> bool {
    let Ok(file) = File::open(path) else { return false };
    let mut stored = [0; 16];
    let has_identity = file.read_exact_at(&mut stored, NUMBER as u64).is_ok() && stored != [0; 16];
    has_identity && identity(&file).is_ok_and(|own| own != stored)
}

impl Mark {
    fn open(path: &Path) -> std::io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        let mut both = [0; NUMBER];
        // A new or half-written `SYNCED` file counts as 0.
        let upto = match file.read_exact_at(&mut both, 0) {
            Ok(()) => Some(u128::from_be_bytes(both)).filter(|both| (both >> 64) as u64 == !(*both as u64)),
            Err(_) => None,
        };
        Ok(Self(Mutex::new((file, upto.map_or(0, |both| both as u64)))))
    }

    fn upto(&self) -> u64 {
        self.0.lock().1
    }

    /// Makes the file belong to this database, in which `last` is the last write. A copied file may have a higher
    /// number.
    fn claim(&self, last: u64) {
        let (file, upto) = &mut *self.0.lock();
        *upto = last.min(*upto);
        // If this fails, the next start repeats it.
        let _ = identity(file).and_then(|own| {
            file.write_all_at(&[&encode(*upto)[..], &own].concat(), 0)?;
            file.sync_data()
        });
    }

    fn set(&self, upto: u64) {
        let (file, before) = &mut *self.0.lock();
        // If the `SYNCED` file can't be written, its number stays too low, which is harmless.
        if upto > *before && file.write_all_at(&encode(upto), 0).is_ok() {
            *before = upto;
        }
    }
}

/// Encodes the number in a file `SYNCED` so that a half-written one is recognized.
fn encode(upto: u64) -> [u8; NUMBER] {
    (u128::from(!upto) << 64 | u128::from(upto)).to_be_bytes()
}

/// RocksDB settings that differ between the two databases of a node: the Raft logs of its replicas, and their data.
pub(crate) struct RocksOptions {
    /// Size of a memtable in bytes.
    pub(crate) memtable: usize,
    /// Maximum size of the block cache in bytes.
    pub(crate) cache: usize,
    /// Maximum number of flushes and compactions that run at the same time.
    pub(crate) jobs: u8,
    pub(crate) tuning: LogTuning,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogTuning {
    /// Settings for the database with the Raft logs, whose keys are written once, read at start, and deleted in ranges.
    /// No record of its WAL may be lost.
    Log {
        /// Whether each write is on disk before the next one begins.
        synced: bool,
    },
    /// Settings for the database with the data of the replicas, which has no WAL.
    Data,
}

/// Number of table files with Raft logs at which RocksDB begins to merge them.
const LOG_FILES: i32 = 16;

/// Size of a block in the table files with Raft logs, in bytes. It is large because the logs are read in order.
const LOG_BLOCK: usize = 128 << 10;

/// Size of a block in the table files with data, in bytes. Larger blocks make merges and long reads cheaper, but
/// RocksDB decompresses a whole block to read one key.
const DATA_BLOCK: usize = 8 << 10;
/// Number of new table files with data at which RocksDB merges them with older ones.
const DATA_FILES: i32 = 8;
/// Largest size of the level with which new table files are merged, in memtables. Each new file has keys of all queues,
/// so each merge writes this whole level again. RocksDB's default is 256 MiB.
const FIRST_LEVEL: u64 = 2;
/// Factor by which each level of table files is larger than the one before. A smaller factor lets RocksDB write each
/// key less often, but outdated data stays on disk for longer.
const LEVEL_FACTOR: f64 = 4.0;
/// Size of the table files in the first two levels, in bytes. It doubles with each further level. RocksDB merges whole
/// files, so large ones make it write keys again between which nothing has changed.
const FIRST_FILES: u64 = 8 << 20;
/// Size of the filter that tells which keys are in a memtable, as a part of the memtable's size. Keys with small values
/// get 10 bits each.
const MEMTABLE_FILTER: f64 = 0.02;

fn failed(doing: &'static str) -> impl Fn(rocksdb::Error) -> KvError {
    move |error| KvError { doing, cause: error.into_string() }
}

/// Opens the database with the Raft logs when the last record of its write-ahead log (WAL) is incomplete after a power
/// cut. No client got an acknowledgement for that record.
///
/// In its `PointInTimeRecovery` mode, RocksDB drops a damaged record and everything after it, wherever the damage is.
/// Therefore this function first refuses a WAL in which records that were already on disk are damaged. If the file
/// `SYNCED` is missing, an operator has removed it to accept the loss.
fn open_torn(mut db: Options, path: &Path, synced: bool, error: rocksdb::Error) -> Result<DB, EngineError> {
    let mark = path.join(MARK);
    if synced && mark.exists() {
        let found =
            wal::damage(path).map_err(|error| KvError { doing: "open a database", cause: error.to_string() })?;
        if let Some(wal::Damage { file, offset, writes }) = found {
            let cause = format!(
                "{} is damaged at byte {offset}: {writes} writes that were already on disk are lost, which a power cut can't cause. {}",
                file.display(),
                advice(&mark)
            );
            return Err(KvError { doing: "open a database", cause }.into());
        }
    }
    db.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    // Damage outside of the WAL is still an error.
    let opened = DB::open(&db, path).map_err(|error| unopened(path, error))?;
    tracing::warn!(log = %path.display(), %error, "dropped an incomplete record at the end of RocksDB's write-ahead log: a crash or power cut had interrupted RocksDB while it wrote the record");
    Ok(opened)
}

/// Explains to operators how a node can continue after its write-ahead log has lost records that were on disk.
fn advice(mark: &Path) -> String {
    let first = if is_copied(mark) {
        COPIED
    } else {
        "If other nodes have the data of this node, start it with an empty data directory"
    };
    format!("{first}. If this is the only copy, remove the file {} to continue with the remaining data", mark.display())
}

/// Advice for a copy of a data directory with missing or damaged files.
const COPIED: &str = "This data directory is a copy. If it was made while the node ran, the node had changed its files meanwhile: use another copy, or copy the directory of a stopped node or from a snapshot of its file system (docs/backups.md)";

/// Returns whether files of a database are missing or don't fit together. Other errors, such as a lack of memory or of
/// permissions, don't mean that data is lost.
fn is_damage(error: &rocksdb::Error) -> bool {
    error.kind() == ErrorKind::Corruption || error.as_ref().contains("No such file")
}

/// Explains why RocksDB can't open a database. An incomplete end of the write-ahead log or of the MANIFEST is not the
/// reason, because it was dropped before.
fn unopened(path: &Path, error: rocksdb::Error) -> EngineError {
    if is_damage(&error) {
        let why = format!("is a database with missing or damaged files: {error}");
        return EngineError::Damaged { file: path.to_owned(), why };
    }
    failed("open a database")(error).into()
}

/// Returns the settings of RocksDB for the database with the Raft logs, or for the one with the data.
fn settings(options: &RocksOptions, cache: &Cache) -> Options {
    // Blocks of merged table files would otherwise stay cached, and make the cache grow to its limit. The option has no
    // setter; `options.h` suggests this value.
    let mut db = Options::default().get_options_from_string("uncache_aggressiveness=300").unwrap_or_default();
    db.create_if_missing(true);
    db.set_write_buffer_size(options.memtable);
    db.set_max_write_buffer_number(3);
    db.set_max_background_jobs(options.jobs.into());
    db.set_level_compaction_dynamic_level_bytes(true);
    db.set_keep_log_file_num(3);
    db.set_max_log_file_size(4 << 20);
    db.set_log_level(LogLevel::Warn);
    db.set_stats_dump_period_sec(0);
    db.set_stats_persist_period_sec(0);
    db.set_skip_stats_update_on_db_open(true);
    db.set_max_open_files(512);
    db.set_bytes_per_sync(1 << 20);
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    match options.tuning {
        LogTuning::Log { .. } => {
            db.set_compression_type(DBCompressionType::None);
            // When RocksDB begins to merge this many files, most of their log entries were purged already.
            db.set_level_zero_file_num_compaction_trigger(LOG_FILES);
            db.set_level_zero_slowdown_writes_trigger(2 * LOG_FILES);
            db.set_level_zero_stop_writes_trigger(4 * LOG_FILES);
            db.set_max_total_wal_size(4 * options.memtable as u64);
            // RocksDB keeps an index of each file in memory, with one item per block. With small blocks, that would
            // be one item per log entry.
            table.set_block_size(LOG_BLOCK);
            // RocksDB refuses a WAL with an incomplete record. Then `open_torn` decides what happens.
            db.set_wal_recovery_mode(DBRecoveryMode::AbsoluteConsistency);
            db.set_track_and_verify_wals_in_manifest(true);
        }
        LogTuning::Data => {
            db.set_compression_type(DBCompressionType::Lz4);
            db.set_level_zero_file_num_compaction_trigger(DATA_FILES);
            // A write that waits for a merge also delays the heartbeats of its thread.
            db.set_level_zero_slowdown_writes_trigger(5 * DATA_FILES);
            db.set_level_zero_stop_writes_trigger(8 * DATA_FILES);
            db.set_max_bytes_for_level_base(FIRST_LEVEL * FIRST_FILES.max(options.memtable as u64));
            db.set_max_bytes_for_level_multiplier(LEVEL_FACTOR);
            db.set_target_file_size_base(FIRST_FILES);
            db.set_target_file_size_multiplier(2);
            table.set_block_size(DATA_BLOCK);
            table.set_bloom_filter(10.0, false);
            // Most keys that a state machine looks up before it writes them are new.
            db.set_memtable_whole_key_filtering(true);
            db.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER);
        }
    }
    db.set_block_based_table_factory(&table);
    db
}

impl RocksEngine {
    /// Opens or creates a database. Drops an incomplete last write, which nobody relies on yet. Any other damage is an
    /// error.
    pub(crate) fn open(path: &Path, options: &RocksOptions) -> Result<Self, EngineError> {
        let is_copied = is_copied(&path.join(MARK));
        Self::open_original(path, options).map_err(|error| match error {
            EngineError::Damaged { file, why } if is_copied => {
                EngineError::Damaged { file, why: format!("{why}. {COPIED}") }
            }
            error => error,
        })
    }

    fn open_original(path: &Path, options: &RocksOptions) -> Result<Self, EngineError> {
        manifest::refuse_without_current(path)?;
        if options.tuning == (LogTuning::Log { synced: true }) && path.join(MARK).exists() {
            manifest::refuse_gap(path)?;
        }
        // All that is missing at the end of this log was written after its copy had begun.
        let may_end_early = is_copied(&path.join(MARK)) && manifest::has_log(path)?;
        let cache = GrowingCache::new(options.cache);
        let settings = settings(options, &cache.blocks);
        let mut opened = DB::open(&settings, path);
        if opened.as_ref().is_err_and(is_damage) && manifest::mend(path)? {
            opened = DB::open(&settings, path);
        }
        let LogTuning::Log { synced } = options.tuning else {
            return Ok(Self::new(opened.map_err(|error| unopened(path, error))?, settings, cache, None));
        };
        let db = match opened {
            Err(error) if error.kind() == ErrorKind::Corruption => open_torn(settings.clone(), path, synced, error)?,
            opened => opened.map_err(|error| unopened(path, error))?,
        };
        let at = path.join(MARK);
        let mark = Mark::open(&at).map_err(|error| KvError { doing: "open a database", cause: error.to_string() })?;
        let last = db.latest_sequence_number();
        if let Some(missing) = mark.upto().checked_sub(last).filter(|missing| *missing > 0) {
            if !may_end_early {
                let cause = format!(
                    "damaged: the last {missing} writes of the write-ahead log are missing, although they were on disk; they may contain acknowledged messages. {}",
                    advice(&at)
                );
                return Err(KvError { doing: "open a database", cause }.into());
            }
            tracing::warn!(log = %path.display(), missing, "this data directory is a copy that was made while the node ran: it has everything that was stored before the copy began, but not the last writes that came meanwhile");
        }
        mark.claim(last);
        Ok(Self::new(db, settings, cache, Some(mark)))
    }

    fn new(db: DB, settings: Options, cache: GrowingCache, mark: Option<Mark>) -> Self {
        let db = Arc::new(db);
        let (compactor, reading) = (Compactor::new(Arc::clone(&db)), ReadOptions::default());
        Self { compactor, db, settings, cache, ingesting: Mutex::default(), reading, mark, _data_dir: None }
    }

    /// Keeps the data directory locked as long as this engine exists.
    pub(crate) fn within(self, data_dir: &Arc<DataDir>) -> Self {
        Self { _data_dir: Some(Arc::clone(data_dir)), ..self }
    }

    /// Waits until the disk space of deleted data is free.
    #[cfg(test)]
    pub(super) fn wait_until_freed(&self) {
        self.compactor.wait();
    }

    /// Adds table files to the database, either all or none.
    fn ingest(&self, tables: Vec<PathBuf>) -> Result<(), KvError> {
        let _alone = self.ingesting.lock();
        // The tables may all go to level 0. Together with those of another replica, they would stall all writes.
        let is_crowded = || self.int("rocksdb.num-files-at-level0") + tables.len() as u64 > 4 * DATA_FILES as u64;
        while is_crowded() && self.int("rocksdb.num-running-compactions") > 0 {
            std::thread::sleep(Duration::from_millis(100));
        }
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        self.db.ingest_external_file_opts(&options, tables).map_err(failed("add table files to the database"))
    }

    /// Returns figures of all table files together, such as `raw key size`.
    pub(super) fn of_all_tables<const N: usize>(&self, figures: [&str; N]) -> [u64; N] {
        let all = self.db.property_value("rocksdb.aggregated-table-properties").ok().flatten().unwrap_or_default();
        let find = |name| all.split("; ").find_map(|it| it.strip_prefix(name)?.strip_prefix('=')?.parse().ok());
        figures.map(|name| find(name).unwrap_or(0))
    }

    /// Merges the table files that have these keys. Returns the size of the files that this has written.
    #[cfg(test)]
    pub(super) fn compact(&self, keys: Range<&[u8]>) -> usize {
        let before: Vec<_> = self.db.live_files().unwrap().into_iter().map(|file| file.name).collect();
        self.db.compact_range(Some(keys.start), Some(keys.end));
        self.db.live_files().unwrap().iter().filter(|file| !before.contains(&file.name)).map(|file| file.size).sum()
    }

    fn int(&self, property: &str) -> u64 {
        self.db.property_int_value(property).ok().flatten().unwrap_or(0)
    }
}

/// Batch for RocksDB, with the keys that it deletes. If that frees disk space, it also has the keys that it sets.
#[derive(Default)]
struct Filling {
    batch: WriteBatch,
    deleted: Deleted,
    written: Deleted,
}

impl Batch for Filling {
    fn reserve(&mut self, bytes: usize) {
        self.batch = WriteBatch::with_capacity_bytes(bytes);
    }

    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.batch.put(key, value);
        if self.deleted.bytes > 0 {
            self.written.add(key, key);
        }
    }

    fn delete(&mut self, key: &[u8]) {
        self.batch.delete(key);
        self.deleted.add(key, key);
    }

    fn delete_range(&mut self, keys: Range<&[u8]>) {
        // RocksDB gives an empty range a sequence number and forgets it at the next start. The file `SYNCED` would then
        // report a lost write.
        if keys.start < keys.end {
            self.batch.delete_range(keys.start, keys.end);
            self.deleted.add(keys.start, keys.end);
        }
    }

    fn freed(&mut self, bytes: u64) {
        self.deleted.bytes += bytes;
    }
}

/// Visits key-value pairs without copying them: the iterator lends its keys and values.
fn scan(
    mut iter: DBRawIteratorWithThreadMode<'_, DB>,
    start: &[u8],
    visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit,
) -> Result<(), KvError> {
    iter.seek(start);
    while let Some((key, value)) = iter.item() {
        if visit(key, value) == Visit::Enough {
            return Ok(());
        }
        iter.next();
    }
    // An iterator stops not only after the last pair, but also at an error.
    iter.status().map_err(failed("scan keys"))
}

/// Returns read options that keep an iterator within `keys`, so that it does not scan tombstones outside of them.
fn bounded(keys: &Range<&[u8]>) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(keys.start);
    options.set_iterate_upper_bound(keys.end);
    options
}

self_cell::self_cell!(
    struct View {
        owner: Arc<DB>,
        #[covariant]
        dependent: Snapshot,
    }
);

impl KvRead for View {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        Ok(self.borrow_dependent().get(key).map_err(failed("read a key"))?.map(Bytes::from))
    }

    fn scan(&self, keys: Range<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), KvError> {
        if keys.start >= keys.end {
            return Ok(());
        }
        scan(self.borrow_dependent().raw_iterator_opt(bounded(&keys)), keys.start, visit)
    }
}

impl Engine for RocksEngine {
    fn write(&self, sync: Sync, fill: &mut dyn FnMut(&mut dyn Batch)) -> Result<(), KvError> {
        let mut filling = Filling::default();
        fill(&mut filling);
        let Filling { batch, mut deleted, written } = filling;
        if self.mark.is_some() {
            // Raft logs are deleted in long ranges, whose size is not known.
            deleted.bytes = deleted.size(&self.db);
        } else if deleted.bytes > 0 {
            deleted.add_other_kinds(written);
        }
        let mut options = WriteOptions::default();
        match sync {
            Sync::Now => options.set_sync(true),
            Sync::Os => {}
            Sync::Never => options.disable_wal(true),
        }
        // Sequence number at the end of this write, or of another thread's write that came in between. Everything up to
        // it is on disk as soon as this write is.
        let upto = self.db.latest_sequence_number() + batch.len() as u64;
        #[cfg(test)]
        super::crash::point();
        self.db.write_opt(batch, &options).map_err(failed("write a batch"))?;
        #[cfg(test)]
        super::crash::point();
        self.compactor.record(&deleted);
        if let Some(mark) = &self.mark {
            if sync == Sync::Now {
                mark.set(upto);
            }
            if deleted.bytes > 0 {
                self.compactor.free();
            }
        }
        Ok(())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        let value = self.db.get_opt(key, &self.reading).map_err(failed("read a key"))?;
        Ok(value.inspect(|_| self.cache.looked_up()).map(Bytes::from))
    }

    fn scan(&self, keys: Range<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), KvError> {
        if keys.start >= keys.end {
            return Ok(());
        }
        scan(self.db.raw_iterator_opt(bounded(&keys)), keys.start, visit)
    }

    fn freeze(&self) -> Frozen {
        Arc::new(View::new(Arc::clone(&self.db), |db| db.snapshot()))
    }

    fn flush(&self) -> Result<(), KvError> {
        if self.mark.is_none() {
            #[cfg(test)]
            super::crash::point();
            self.db.flush().map_err(failed("flush a database"))?;
            self.compactor.free();
            Ok(())
        } else {
            self.db.flush_wal(true).map_err(failed("flush a database"))
        }
    }

    fn replace(&self, keys: Range<&[u8]>, staging: &Path, bytes: u64, feed: Feed<'_>) -> Result<(), KvError> {
        let tables = write_tables(&self.settings, &keys, staging, bytes, feed)?;
        let mut deleted = Deleted::default();
        deleted.bytes = self.size(keys.clone());
        deleted.add(keys.start, keys.end);
        #[cfg(test)]
        super::crash::point();
        self.ingest(tables)?;
        #[cfg(test)]
        super::crash::point();
        self.compactor.record(&deleted);
        Ok(())
    }

    fn size(&self, keys: Range<&[u8]>) -> u64 {
        self.db.get_approximate_sizes(&[rocksdb::Range::new(keys.start, keys.end)]).iter().sum()
    }

    fn compression_ratio(&self) -> f64 {
        let [keys, values, stored] = self.of_all_tables(["raw key size", "raw value size", "data block size"]);
        ((keys + values) as f64 / stored.max(1) as f64).max(1.0)
    }

    fn unflushed(&self) -> u64 {
        self.int("rocksdb.cur-size-all-mem-tables")
    }

    fn memory(&self) -> u64 {
        ["rocksdb.cur-size-all-mem-tables", "rocksdb.block-cache-usage", "rocksdb.estimate-table-readers-mem"]
            .iter()
            .map(|property| self.int(property))
            .sum()
    }
}
