//! Checks the files with which RocksDB opens a database: `CURRENT` names the MANIFEST, which lists all other files.
//!
//! A power cut can leave the last record of the MANIFEST incomplete. RocksDB deletes a file only after the MANIFEST
//! record that names its replacement is on disk. So no data is lost if an incomplete last record is dropped. Any other
//! damage means that files of the database may be missing.
//!
//! RocksDB alone would lose data silently: without `CURRENT` it creates a new database, and with lost records it may
//! open an older state. Its repair functions could bring back an earlier Raft vote, and are not used. With damaged Raft
//! logs, the node does not start, because they may have the only copy of acknowledged messages. Damaged data is moved
//! aside, and each replica applies its log again, or is replaced if the beginning of that log is gone.

use super::EngineError;
use super::wal::{self, BLOCK, FIRST, FULL, HEADER, LAST, fragment};
use base_kv_api::KvError;
use base_types::wire::Reader;
use bytes::Bytes;
use std::io;
use std::path::{Path, PathBuf};

fn failed(path: &Path) -> impl Fn(io::Error) -> EngineError {
    move |error| {
        KvError { doing: "read the list of a database's files", cause: format!("{}: {error}", path.display()) }.into()
    }
}

fn damaged(file: PathBuf, why: impl Into<String>) -> EngineError {
    EngineError::Damaged { file, why: why.into() }
}

/// Refuses a database that has lost its file `CURRENT`. RocksDB would create an empty database in its place, and delete
/// the files of the old one.
pub(super) fn refuse_without_current(folder: &Path) -> Result<(), EngineError> {
    let current = folder.join("CURRENT");
    if current.exists() {
        return Ok(());
    }
    let entries = match std::fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(failed(folder))?,
    };
    for entry in entries {
        let path = entry.map_err(failed(folder))?.path();
        // RocksDB creates these files only after `CURRENT`.
        if path.extension().is_some_and(|kind| kind == "sst" || kind == "log") {
            return Err(damaged(current, "is missing, but the database has other files"));
        }
    }
    Ok(())
}

/// Refuses a database with a gap between the last write in its table files and the first write in its write-ahead log.
/// The MANIFEST has then lost its last records, and with them the table files that they list. RocksDB would not notice
/// that.
pub(super) fn refuse_gap(folder: &Path) -> Result<(), EngineError> {
    if !folder.join("CURRENT").exists() {
        return Ok(());
    }
    let manifest = Manifest::read(folder)?;
    let first = wal::first_write(folder).map_err(failed(folder))?;
    match manifest.last_sequence.zip(first).filter(|_| !manifest.has_later) {
        Some((last, first)) if first > last + 1 => {
            let missing = first - last - 1;
            let why = format!("has lost its last records, and with them the files that contain {missing} writes");
            Err(damaged(manifest.path, why))
        }
        _ => Ok(()),
    }
}

/// Returns whether the write-ahead log begins where the table files end, if [`refuse_gap`] has found no gap. In a copy
/// of the database, the log is missing if RocksDB deleted its file before it was copied.
pub(super) fn has_log(folder: &Path) -> Result<bool, EngineError> {
    let first = wal::first_write(folder).map_err(failed(folder))?;
    let number = Manifest::read(folder)?.log_number;
    Ok(first.is_some() || number.is_some_and(|number| folder.join(format!("{number:06}.log")).exists()))
}

/// Removes an incomplete last record from the MANIFEST of a database that RocksDB can't open. Returns `false` if the
/// last record is complete, because the failure of RocksDB then has another cause.
pub(super) fn mend(folder: &Path) -> Result<bool, EngineError> {
    let Manifest { path, bytes, end, has_later, .. } = Manifest::read(folder)?;
    if end == 0 {
        return Err(damaged(path, "is empty or damaged from the beginning"));
    }
    if has_later {
        return Err(damaged(path, format!("is damaged at byte {end}, before records that are intact")));
    }
    if end == bytes.len() {
        return Ok(false);
    }
    base_files::replace(&path, &bytes[..end]).map_err(failed(&path))?;
    tracing::warn!(manifest = %path.display(), "removed an incomplete record from the end of a RocksDB MANIFEST: a crash or power cut had interrupted RocksDB while it wrote the record");
    Ok(true)
}

/// MANIFEST that `CURRENT` names.
struct Manifest {
    path: PathBuf,
    bytes: Vec<u8>,
    /// Length of the intact part in bytes: the last record before the first damage ends here.
    end: usize,
    /// Whether an intact record follows the damage. If so, the damaged record had been completely on disk, and no power
    /// cut caused the damage.
    has_later: bool,
    /// Highest sequence number of the writes that are in table files.
    last_sequence: Option<u64>,
    /// Number of the oldest file of the write-ahead log that the database needs.
    log_number: Option<u64>,
}

impl Manifest {
    fn read(folder: &Path) -> Result<Self, EngineError> {
        let path = named_by_current(folder)?;
        let bytes = match std::fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(damaged(path, "is missing, although CURRENT names it"));
            }
            bytes => bytes.map_err(failed(&path))?,
        };
        let mut manifest =
            Self { path, bytes: Vec::new(), end: 0, has_later: false, last_sequence: None, log_number: None };
        manifest.parse(&bytes);
        Ok(Self { bytes, ..manifest })
    }

    fn parse(&mut self, bytes: &[u8]) {
        let (mut record, mut damaged) = (Vec::new(), false);
        for (number, block) in bytes.chunks(BLOCK).enumerate() {
            let mut at = 0;
            while at + HEADER <= block.len() {
                let Some((kind, payload)) = fragment(&block[at..]) else {
                    damaged = true;
                    // The length in the damaged header may be wrong, so the next fragment can begin at any byte.
                    at += 1;
                    continue;
                };
                if damaged {
                    self.has_later = true;
                    return;
                }
                at += HEADER + payload.len();
                if matches!(kind, FULL | FIRST) {
                    record.clear();
                }
                record.extend_from_slice(payload);
                if matches!(kind, FULL | LAST) {
                    self.end = number * BLOCK + at;
                    let (log_number, last_sequence) = positions(Bytes::copy_from_slice(&record));
                    self.log_number = self.log_number.max(log_number);
                    self.last_sequence = self.last_sequence.max(last_sequence);
                }
            }
        }
    }
}

fn named_by_current(folder: &Path) -> Result<PathBuf, EngineError> {
    let current = folder.join("CURRENT");
    let name = std::fs::read(&current).map_err(failed(&current))?;
    let name = std::str::from_utf8(&name).ok().and_then(|name| name.strip_suffix('\n'));
    let name = name.filter(|name| {
        let number = name.strip_prefix("MANIFEST-");
        number.is_some_and(|number| !number.is_empty() && number.bytes().all(|digit| digit.is_ascii_digit()))
    });
    name.map(|name| folder.join(name)).ok_or_else(|| damaged(current, "does not name a MANIFEST"))
}

// Tags of the fields that precede the last sequence number in a record of the MANIFEST (`VersionEdit::EncodeTo`).
const COMPARATOR: u64 = 1;
const LOG_NUMBER: u64 = 2;
const NEXT_FILE_NUMBER: u64 = 3;
const LAST_SEQUENCE: u64 = 4;
const PREVIOUS_LOG_NUMBER: u64 = 9;
const MIN_LOG_NUMBER: u64 = 10;
const MAX_COLUMN_FAMILY: u64 = 203;
const DATABASE_ID: u64 = 8193;

/// Returns two numbers that a record of the MANIFEST may contain: that of the oldest file of the write-ahead log, and
/// the sequence number of the last write in the table files.
fn positions(record: Bytes) -> (Option<u64>, Option<u64>) {
    let (mut r, mut log_number) = (Reader::new(record), None);
    loop {
        let read = match r.varint() {
            Ok(COMPARATOR | DATABASE_ID) => r.prefixed().map(drop),
            Ok(LOG_NUMBER) => r.varint().map(|number| log_number = Some(number)),
            Ok(NEXT_FILE_NUMBER | PREVIOUS_LOG_NUMBER | MIN_LOG_NUMBER | MAX_COLUMN_FAMILY) => r.varint().map(drop),
            Ok(LAST_SEQUENCE) => return (log_number, r.varint().ok()),
            _ => return (log_number, None),
        };
        if read.is_err() {
            return (log_number, None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{Engine, LogTuning, RocksEngine, RocksOptions, Sync};
    use base_kv_api::Visit;

    const LOG: LogTuning = LogTuning::Log { synced: true };

    /// Function that damages a database. It gets the directory and the MANIFEST.
    type Change<'a> = dyn Fn(&Path, &Path) + 'a;

    /// Open database with several table files. Tests damage copies of it.
    struct Live {
        dir: tempfile::TempDir,
        engine: RocksEngine,
        tuning: LogTuning,
    }

    fn open(path: &Path, tuning: LogTuning) -> Result<RocksEngine, EngineError> {
        RocksEngine::open(path, &RocksOptions { memtable: 64 << 10, cache: 1 << 20, jobs: 2, tuning })
    }

    /// Copies the files of a database. Begins again if RocksDB has removed an obsolete file meanwhile.
    fn copy(from: &Path, to: &Path) {
        std::fs::create_dir_all(to).unwrap();
        let copied = |entry: std::fs::DirEntry| match std::fs::copy(entry.path(), to.join(entry.file_name())) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            copied => copied.map(|_| true).unwrap(),
        };
        while !std::fs::read_dir(from).unwrap().map(Result::unwrap).all(&copied) {}
    }

    impl Live {
        fn new(tuning: LogTuning) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let engine = open(&dir.path().join("live"), tuning).unwrap();
            let live = Self { dir, engine, tuning };
            (0..200).for_each(|n| live.write(n));
            live.flush();
            live
        }

        fn write(&self, n: u32) {
            let sync = if self.tuning == LOG { Sync::Now } else { Sync::Never };
            self.engine.write(sync, &mut |batch| batch.put(&n.to_be_bytes(), &[7; 2000])).unwrap();
        }

        /// Writes the data from memory to table files. RocksDB does this automatically whenever the memtable is full.
        fn flush(&self) {
            if self.tuning == LogTuning::Data {
                self.engine.flush().unwrap();
            }
        }

        fn path(&self) -> PathBuf {
            self.dir.path().join("live")
        }

        fn manifest(&self) -> Vec<u8> {
            std::fs::read(named_by_current(&self.path()).unwrap()).unwrap()
        }

        /// Opens a copy of the database that `change` has damaged, and returns the number of its keys. `change` gets
        /// the directory of the copy and its MANIFEST.
        fn opened(&self, change: impl Fn(&Path, &Path)) -> Result<u32, EngineError> {
            let dead = self.dir.path().join("dead");
            copy(&self.path(), &dead);
            change(&dead, &named_by_current(&dead).unwrap());
            let mut found = 0;
            let count = &mut |_: &[u8], _: &[u8]| {
                found += 1;
                Visit::More
            };
            let opened = open(&dead, self.tuning).map(|engine| engine.scan(&[0]..&[0xff], count).unwrap());
            std::fs::remove_dir_all(&dead).unwrap();
            opened.map(|()| found)
        }
    }

    /// The power fails while RocksDB adds the record of a new table file to the MANIFEST. The files that the record
    /// makes unnecessary still exist.
    #[test]
    fn a_torn_last_record_costs_nothing() {
        for tuning in [LOG, LogTuning::Data] {
            let live = Live::new(tuning);
            let (mut before, old_files) = (0, live.dir.path().join("old"));
            // RocksDB may still write table files. The old files must be those that the MANIFEST names so far.
            while before != live.manifest().len() {
                before = live.manifest().len();
                copy(&live.path(), &old_files);
            }
            let mut written = 200;
            while live.manifest().len() == before {
                live.write(written);
                live.flush();
                written += 1;
            }
            let after = live.manifest();
            let expected = if tuning == LOG { 200..=written } else { 200..=200 };
            for end in [before + 1, before + 8, before + 20] {
                for filler in [None, Some(0), Some(0x55)] {
                    let found = live.opened(|dead, manifest| {
                        copy(&old_files, dead);
                        let mut torn = after[..end].to_vec();
                        filler.into_iter().for_each(|byte| torn.resize(after.len(), byte));
                        std::fs::write(manifest, torn).unwrap();
                    });
                    assert!(found.as_ref().is_ok_and(|found| expected.contains(found)), "{end} {filler:?}: {found:?}");
                }
            }
        }
    }

    #[test]
    fn lost_files_are_reported_and_the_rest_is_kept() {
        for tuning in [LOG, LogTuning::Data] {
            let live = Live::new(tuning);
            assert_eq!(live.opened(|_, _| {}).unwrap(), 200);
            let remove = |dead: &Path, kind: &str| {
                let files = std::fs::read_dir(dead).unwrap().map(|entry| entry.unwrap().path());
                files.filter(|file| file.extension().is_some_and(|own| own == kind)).for_each(|file| {
                    std::fs::remove_file(file).unwrap();
                });
            };
            let flip = |file: &Path, at: usize| {
                let mut bytes = std::fs::read(file).unwrap();
                bytes[at] ^= 1;
                std::fs::write(file, bytes).unwrap();
            };
            let damages: [(&str, &Change<'_>); 8] = [
                ("CURRENT is missing", &|dead, _| std::fs::remove_file(dead.join("CURRENT")).unwrap()),
                ("CURRENT does not name", &|dead, _| std::fs::write(dead.join("CURRENT"), "").unwrap()),
                ("CURRENT does not name", &|dead, _| std::fs::write(dead.join("CURRENT"), [0; 16]).unwrap()),
                ("is missing, although CURRENT", &|_, manifest| std::fs::remove_file(manifest).unwrap()),
                ("is empty", &|_, manifest| std::fs::write(manifest, "").unwrap()),
                ("is empty", &|_, manifest| std::fs::write(manifest, [0; 5000]).unwrap()),
                ("is damaged at byte", &|_, manifest| flip(manifest, live.manifest().len() / 2)),
                ("missing or damaged files", &|dead, _| remove(dead, "sst")),
            ];
            for (expected, damage) in damages {
                let found = live.opened(damage);
                let Err(error @ EngineError::Damaged { .. }) = found else { panic!("{expected}: {found:?}") };
                assert!(error.to_string().contains(expected), "{expected}: {error}");
            }
        }
    }

    /// Records at the end of the MANIFEST are lost that were on disk, so RocksDB has deleted files because of them.
    #[test]
    fn the_log_opens_with_all_writes_or_not_at_all() {
        let live = Live::new(LOG);
        let whole = live.manifest();
        for end in (0..whole.len()).step_by(11) {
            let found = live.opened(|dead, manifest| {
                std::fs::write(manifest, &whole[..end]).unwrap();
                // After a power cut, the file `SYNCED` may be out of date.
                std::fs::write(dead.join("SYNCED"), "").unwrap();
            });
            assert!(matches!(found, Ok(200) | Err(EngineError::Damaged { .. })), "{end}: {found:?}");
        }
    }
}
