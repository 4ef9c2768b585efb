//! Tests that every storage engine has to pass, and tests of crashes and damage for RocksDB.

use super::{Engine, LogTuning, MemEngine, RocksEngine, RocksOptions, Sync};
use base_kv_api::{KvError, Visit};
use bytes::Bytes;
use std::path::Path;

const LOG: LogTuning = LogTuning::Log { synced: true };

fn rocks(path: &Path, tuning: LogTuning) -> RocksEngine {
    RocksEngine::open(path, &RocksOptions { memtable: 1 << 20, cache: 1 << 20, jobs: 2, tuning }).unwrap()
}

/// Runs a test three times: in memory, on RocksDB with the settings for Raft logs, and on RocksDB with those for data.
fn on_all(test: impl Fn(&dyn Engine, &Path)) {
    let dir = tempfile::tempdir().unwrap();
    for tuning in [LOG, LogTuning::Data] {
        let path = dir.path().join(if tuning == LOG { "log" } else { "data" });
        test(&rocks(&path, tuning), dir.path());
    }
    test(&MemEngine::default(), dir.path());
}

fn put(engine: &dyn Engine, sync: Sync, pairs: &[(&str, &str)]) {
    engine.write(sync, &mut |batch| pairs.iter().for_each(|(k, v)| batch.put(k.as_bytes(), v.as_bytes()))).unwrap();
}

fn all(engine: &dyn Engine) -> Vec<String> {
    let mut found = Vec::new();
    engine
        .scan(b"".as_slice()..&[0xff], &mut |k, v| {
            found.push(format!("{}={}", String::from_utf8_lossy(k), String::from_utf8_lossy(v)));
            Visit::More
        })
        .unwrap();
    found
}

#[test]
fn a_batch_is_applied_in_its_order() {
    on_all(|engine, _| {
        put(engine, Sync::Never, &[("a", "1"), ("b", "1"), ("c", "1")]);
        engine
            .write(Sync::Never, &mut |batch| {
                batch.delete_range(b"a"..b"c");
                batch.put(b"b", b"2");
                batch.delete(b"c");
                batch.put(b"d", b"2");
            })
            .unwrap();
        assert_eq!(all(engine), ["b=2", "d=2"]);
        assert_eq!(engine.get(b"b").unwrap(), Some(Bytes::from_static(b"2")));
        assert_eq!(engine.get(b"a").unwrap(), None);
    });
}

#[test]
fn a_scan_keeps_to_its_bounds_and_stops_when_told() {
    on_all(|engine, _| {
        put(engine, Sync::Never, &[("a", ""), ("b", ""), ("ba", ""), ("c", "")]);
        let mut seen = Vec::new();
        engine
            .scan(b"b".as_slice()..b"c", &mut |k, _| {
                seen.push(k.to_vec());
                Visit::More
            })
            .unwrap();
        assert_eq!(seen, [b"b".to_vec(), b"ba".to_vec()]);
        let mut count = 0;
        engine
            .scan(b"a".as_slice()..b"z", &mut |_, _| {
                count += 1;
                Visit::Enough
            })
            .unwrap();
        assert_eq!(count, 1);
        engine.scan(b"c".as_slice()..b"a", &mut |_, _| panic!("an empty span has no keys")).unwrap();
    });
}

#[test]
fn a_view_does_not_see_what_is_written_after_it() {
    on_all(|engine, _| {
        put(engine, Sync::Never, &[("a", "old")]);
        engine
            .view(&mut |view| {
                put(engine, Sync::Never, &[("a", "new"), ("b", "new")]);
                assert_eq!(view.get(b"a")?, Some(Bytes::from_static(b"old")));
                view.scan(b"b".as_slice()..b"z", &mut |_, _| panic!("the view shows a later write"))
            })
            .unwrap();
        assert_eq!(all(engine), ["a=new", "b=new"]);
    });
}

#[test]
fn replacing_leaves_the_new_pairs_and_the_neighbours() {
    on_all(|engine, dir| {
        let staging = dir.join("staging");
        for round in ["1", "2"] {
            std::fs::create_dir_all(&staging).unwrap();
            put(engine, Sync::Never, &[("a", "kept"), ("ba", "old"), ("bz", "old"), ("c", "kept")]);
            engine.replace(b"b".as_slice()..b"c", &staging, 0, &mut |sink| sink(b"bb", round.as_bytes())).unwrap();
            assert_eq!(all(engine), ["a=kept".to_owned(), format!("bb={round}"), "c=kept".to_owned()]);
            std::fs::remove_dir_all(&staging).unwrap();
        }
        std::fs::create_dir_all(&staging).unwrap();
        engine.replace(b"b".as_slice()..b"c", &staging, 0, &mut |_| Ok(())).unwrap();
        assert_eq!(all(engine), ["a=kept", "c=kept"]);
        put(engine, Sync::Never, &[("b", "later")]);
        assert_eq!(all(engine), ["a=kept", "b=later", "c=kept"]);
        std::fs::remove_dir_all(&staging).unwrap();
        let failed = || KvError { doing: "test", cause: "planted".into() };
        std::fs::create_dir_all(&staging).unwrap();
        assert!(engine.replace(b"b".as_slice()..b"c", &staging, 0, &mut |_| Err(failed())).is_err());
        assert_eq!(all(engine), ["a=kept", "b=later", "c=kept"]);
    });
}

/// Replaces the keys `k…` by `count` pairs with values of 1,000 bytes, which compress to about half of that.
fn replace_by_many(engine: &RocksEngine, staging: &Path, count: u32, bytes: u64) {
    std::fs::create_dir_all(staging).unwrap();
    let noise = |n: u32| (0..125).flat_map(move |at| crc32fast::hash(&(n * 125 + at).to_be_bytes()).to_be_bytes());
    let value = |n| noise(n).chain([0; 500]).collect::<Vec<u8>>();
    let replaced = engine.replace(b"k".as_slice()..b"l", staging, bytes, &mut |sink| {
        (0..count).try_for_each(|n| sink(format!("k{n:05}").as_bytes(), &value(n)))
    });
    replaced.unwrap();
}

#[test]
fn several_tables_replace_all_old_pairs_and_have_filters() {
    let dir = tempfile::tempdir().unwrap();
    let engine = rocks(&dir.path().join("data"), LogTuning::Data);
    (0..2_000).for_each(|n| put(&engine, Sync::Never, &[(&format!("k{n:05}+"), "old")]));
    replace_by_many(&engine, &dir.path().join("staging"), 2_000, 0);
    let found = all(&engine);
    assert!(found.len() == 2_000 && !found.iter().any(|pair| pair.ends_with("+=old")), "{} pairs", found.len());
    let [entries, filtered] = engine.of_all_tables(["# entries", "# entries for filter"]);
    assert!(filtered >= 2_000 && filtered + 100 > entries, "{filtered} of {entries} keys are in filters");
    assert!((1.7..2.1).contains(&engine.compression_ratio()), "{}", engine.compression_ratio());
}

#[test]
fn a_write_after_a_replacement_makes_rocksdb_write_only_a_part_of_the_data_again() {
    let written = |bytes| {
        let dir = tempfile::tempdir().unwrap();
        let engine = rocks(&dir.path().join("data"), LogTuning::Data);
        replace_by_many(&engine, &dir.path().join("staging"), 2_000, bytes);
        put(&engine, Sync::Never, &[("k01000", "new")]);
        engine.flush().unwrap();
        engine.compact(b"k01000".as_slice()..b"k01001")
    };
    assert!(written(u64::MAX) > 1_000_000, "a single table is written again as a whole");
    assert!(written(1_000_000) < 100_000);
}

#[test]
fn the_cache_grows_to_its_limit_for_lookups_but_not_for_scans() {
    let dir = tempfile::tempdir().unwrap();
    let options = RocksOptions { memtable: 1 << 20, cache: 16 << 20, jobs: 2, tuning: LogTuning::Data };
    let engine = RocksEngine::open(dir.path(), &options).unwrap();
    let value = "x".repeat(2_000);
    (0..12_000).for_each(|n| put(&engine, Sync::Never, &[(&format!("k{n:05}"), &value)]));
    engine.flush().unwrap();
    engine.scan(b"k".as_slice()..b"l", &mut |_, _| Visit::More).unwrap();
    assert!(engine.memory() < 10 << 20, "{}", engine.memory());
    (0..12_000).for_each(|n| assert!(engine.get(format!("k{n:05}").as_bytes()).unwrap().is_some()));
    assert!((15 << 20..18 << 20).contains(&engine.memory()), "{}", engine.memory());
}

#[test]
fn readers_see_all_old_pairs_or_all_new_ones() {
    on_all(|engine, dir| {
        let staging = dir.join("staging");
        let over = std::sync::atomic::AtomicBool::new(false);
        put(engine, Sync::Never, &[("a", "0"), ("b", "0")]);
        std::thread::scope(|scope| {
            let reader = scope.spawn(|| {
                let mut seen = std::collections::BTreeSet::new();
                while !over.load(std::sync::atomic::Ordering::Relaxed) {
                    seen.insert(all(engine));
                }
                seen
            });
            for round in 1..=50 {
                std::fs::create_dir_all(&staging).unwrap();
                let value = round.to_string();
                let replaced = engine.replace(b"a".as_slice()..b"c", &staging, 0, &mut |sink| {
                    sink(b"a", value.as_bytes())?;
                    sink(b"b", value.as_bytes())
                });
                replaced.unwrap();
                std::fs::remove_dir_all(&staging).unwrap();
            }
            over.store(true, std::sync::atomic::Ordering::Relaxed);
            for pairs in reader.join().unwrap() {
                let values: Vec<_> = pairs.iter().map(|pair| &pair[2..]).collect();
                assert!(values.len() == 2 && values[0] == values[1], "{pairs:?}");
            }
        });
    });
}

#[test]
fn memory_loses_what_was_not_synced_and_nothing_else() {
    let engine = MemEngine::default();
    put(&engine, Sync::Now, &[("a", "synced")]);
    put(&engine, Sync::Os, &[("b", "lost")]);
    engine.crash();
    assert_eq!(all(&engine), ["a=synced"]);
    put(&engine, Sync::Never, &[("b", "flushed")]);
    engine.flush().unwrap();
    put(&engine, Sync::Never, &[("c", "lost")]);
    engine.crash();
    assert_eq!(all(&engine), ["a=synced", "b=flushed"]);
    engine.break_after(1);
    put(&engine, Sync::Now, &[("d", "last")]);
    assert!(engine.write(Sync::Now, &mut |batch| batch.put(b"e", b"")).is_err());
    assert_eq!(all(&engine), ["a=synced", "b=flushed", "d=last"]);
}

/// Nobody writes after the deletion, so RocksDB itself would keep the data.
#[test]
fn deleted_data_leaves_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let engine = rocks(dir.path(), LogTuning::Data);
    let mut state = 1u64;
    let mut incompressible = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 56) as u8
    };
    let value: Vec<u8> = (0..1 << 20).map(|_| incompressible()).collect();
    let key = |n: u8| [0, 0, 0, 0, 0, 0, 0, 1, 1, b'k', n];
    let on_disk = || engine.size(&key(0)..&key(40)) >> 20;
    for way in ["each key", "a range", "short values"] {
        for n in 0..40 {
            engine.write(Sync::Never, &mut |batch| batch.put(&key(n), &value)).unwrap();
        }
        engine.flush().unwrap();
        assert_eq!(on_disk(), 40);
        let delete = &mut |batch: &mut dyn super::Batch| {
            batch.freed(39 << 20);
            match way {
                "each key" => (1..40).for_each(|n| batch.delete(&key(n))),
                "a range" => batch.delete_range(&key(1)..&key(40)),
                _ => (1..40).for_each(|n| batch.put(&key(n), b"cleared")),
            }
        };
        engine.write(Sync::Never, delete).unwrap();
        engine.flush().unwrap();
        engine.wait_until_freed();
        assert_eq!(on_disk(), 1, "{way}");
    }
}

/// RocksDB writes its memtables to disk when it is closed, so dropping an instance does not simulate a kill. This test
/// copies the files of an open database instead: a killed process leaves the same files.
#[test]
fn rocksdb_keeps_synced_log_writes_and_flushed_data_over_a_kill() {
    let dir = tempfile::tempdir().unwrap();
    for (tuning, expected) in [(LOG, vec!["a=1", "b=1", "c=1"]), (LogTuning::Data, vec!["a=1"])] {
        let (live, dead) = (dir.path().join("live"), dir.path().join("dead"));
        let engine = rocks(&live, tuning);
        let sync = |s| if tuning == LogTuning::Data { Sync::Never } else { s };
        put(&engine, sync(Sync::Os), &[("a", "1")]);
        engine.flush().unwrap();
        put(&engine, sync(Sync::Now), &[("b", "1")]);
        put(&engine, sync(Sync::Now), &[("c", "1")]);
        std::fs::create_dir_all(&dead).unwrap();
        for entry in std::fs::read_dir(&live).unwrap().map(Result::unwrap) {
            std::fs::copy(entry.path(), dead.join(entry.file_name())).unwrap();
        }
        assert_eq!(all(&rocks(&dead, tuning)), expected);
        drop(engine);
        std::fs::remove_dir_all(&live).unwrap();
        std::fs::remove_dir_all(&dead).unwrap();
    }
}

/// Length of the number in the file `SYNCED`. Without the identity behind it, a changed database counts as the
/// original.
const NUMBER: usize = 16;

#[test]
fn a_torn_end_of_the_log_is_cut_off_and_one_that_was_whole_is_missed() {
    let dir = tempfile::tempdir().unwrap();
    let live = dir.path().join("live");
    let engine = rocks(&live, LOG);
    let write = |n: u32| put(&engine, Sync::Now, &[(&format!("k{n:02}"), &"v".repeat(2000))]);
    (0..39).for_each(write);
    let before = std::fs::read(live.join("SYNCED")).unwrap();
    write(39);
    // Opens a copy of the database, after `change` has modified the WAL in it. Unless `answered`, the copy has the file
    // `SYNCED` from before the last write, as if that write had not been acknowledged.
    let opened = |answered: bool, change: &dyn Fn(&mut Vec<u8>)| {
        let path = dir.path().join("dead");
        std::fs::create_dir(&path).unwrap();
        for entry in std::fs::read_dir(&live).unwrap().map(Result::unwrap) {
            let mut bytes = std::fs::read(entry.path()).unwrap();
            if entry.path().extension().is_some_and(|e| e == "log") && !bytes.is_empty() {
                change(&mut bytes);
            } else if entry.file_name() == "SYNCED" {
                let number = if answered { &bytes } else { &before };
                bytes = number[..NUMBER].to_vec();
            }
            std::fs::write(path.join(entry.file_name()), bytes).unwrap();
        }
        let options = RocksOptions { memtable: 1 << 20, cache: 1 << 20, jobs: 2, tuning: LOG };
        let opened = RocksEngine::open(&path, &options).map(|engine| all(&engine).len()).map_err(|e| e.to_string());
        std::fs::remove_dir_all(&path).unwrap();
        opened
    };
    let torn = |bytes: &mut Vec<u8>| bytes.truncate(bytes.len() - 500);
    assert_eq!(opened(true, &|_| {}), Ok(40));
    assert_eq!(opened(false, &torn), Ok(39));
    let missed = opened(true, &torn).unwrap_err();
    assert!(missed.contains("the last 1 writes of the write-ahead log are missing"), "{missed}");
    assert!(opened(true, &|bytes| bytes.clear()).unwrap_err().contains("missing"));
    // Wherever a bit is flipped, a loss never goes unnoticed, not even where the flip makes a record longer than the
    // rest of the file.
    for from_end in (1..81_000).step_by(1499).chain(2000..2030) {
        let found = opened(true, &|bytes| {
            let at = bytes.len().saturating_sub(from_end);
            bytes[at] ^= 0x40;
        });
        assert!(found.is_err() || found == Ok(40), "{from_end}: {found:?}");
    }
}

/// Database with 40 records in its write-ahead log (WAL). Each test changes a copy of the database as a power cut
/// might, and opens that copy.
struct PowerCut {
    dir: tempfile::TempDir,
    _engine: RocksEngine,
    /// Contents of the file `SYNCED`, which has the number of the last write that is on disk. `marks[n]` is its content
    /// after `n` records were written.
    marks: Vec<Vec<u8>>,
}

impl PowerCut {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let live = dir.path().join("live");
        let engine = rocks(&live, LOG);
        let mut marks = vec![Vec::new()];
        for n in 0..40 {
            put(&engine, Sync::Now, &[(&format!("k{n:02}"), &"v".repeat(2000))]);
            marks.push(std::fs::read(live.join("SYNCED")).unwrap());
        }
        Self { dir, _engine: engine, marks }
    }

    /// Copies the database, lets `change` modify the write-ahead log of the copy, opens the copy, and returns how many
    /// records it has. The copy gets the file `SYNCED` as it was after record number `marked`. If `marked` is `None`,
    /// it gets no such file.
    fn opened(&self, marked: Option<usize>, change: &dyn Fn(&mut Vec<u8>)) -> Result<usize, String> {
        let dead = self.dir.path().join("dead");
        std::fs::create_dir(&dead).unwrap();
        for entry in std::fs::read_dir(self.dir.path().join("live")).unwrap().map(Result::unwrap) {
            let mut bytes = std::fs::read(entry.path()).unwrap();
            if entry.path().extension().is_some_and(|e| e == "log") && !bytes.is_empty() {
                change(&mut bytes);
            } else if entry.file_name() == "SYNCED" {
                let Some(marked) = marked else { continue };
                bytes.clone_from(&self.marks[marked]);
                bytes.truncate(NUMBER);
            }
            std::fs::write(dead.join(entry.file_name()), bytes).unwrap();
        }
        let options = RocksOptions { memtable: 1 << 20, cache: 1 << 20, jobs: 2, tuning: LOG };
        let opened = RocksEngine::open(&dead, &options).map(|engine| all(&engine).len()).map_err(|e| e.to_string());
        std::fs::remove_dir_all(&dead).unwrap();
        opened
    }
}

/// The power cut leaves a WAL file that has its new length, but lacks some of its last pages.
#[test]
fn a_power_cut_in_the_middle_of_a_write_costs_only_that_write() {
    let cut = PowerCut::new();
    for lost in [1..1000, 500..600, 1000..2020, 1..2020] {
        let torn = |bytes: &mut Vec<u8>| {
            let end = bytes.len();
            bytes[end - lost.end..end - lost.start].fill(0);
        };
        assert_eq!(cut.opened(Some(39), &torn), Ok(39), "{lost:?}");
        // If the write had been acknowledged, opening the log would report its loss.
        assert!(
            cut.opened(Some(40), &torn).unwrap_err().contains("the last 1 writes of the write-ahead log are missing")
        );
    }
}

#[test]
fn damage_to_what_was_on_disk_is_refused_though_the_mark_is_old() {
    let cut = PowerCut::new();
    // The flipped bits also hit the header of a complete record.
    for from_end in (3000..81_000).step_by(1499).chain(4000..4100) {
        let flip = |bytes: &mut Vec<u8>| {
            let at = bytes.len().saturating_sub(from_end);
            bytes[at] ^= 0x40;
        };
        let refused = cut.opened(Some(1), &flip).unwrap_err();
        assert!(refused.contains("is damaged at byte") && refused.contains("empty data directory"), "{refused}");
        // An operator who removes the file `SYNCED` wants to continue with the remaining records.
        assert!(cut.opened(None, &flip).unwrap() < 40);
    }
}

/// Copies the files of a database for which `wanted` returns true.
fn copy_files(from: &Path, to: &Path, wanted: impl Fn(&Path) -> bool) {
    std::fs::create_dir_all(to).unwrap();
    for path in std::fs::read_dir(from).unwrap().map(|entry| entry.unwrap().path()).filter(|path| wanted(path)) {
        std::fs::copy(&path, to.join(path.file_name().unwrap())).unwrap();
    }
}

fn is_log(path: &Path) -> bool {
    path.extension().is_some_and(|kind| kind == "log")
}

/// `tar` may copy the write-ahead log first and the file `SYNCED` last, while the node goes on writing.
#[test]
fn a_copy_of_a_database_in_use_has_everything_from_before() {
    let dir = tempfile::tempdir().unwrap();
    let (live, copy) = (dir.path().join("live"), dir.path().join("copy"));
    let engine = rocks(&live, LOG);
    let write = |engine: &RocksEngine, n: u32| put(engine, Sync::Now, &[(&format!("k{n:02}"), &"v".repeat(2000))]);
    (0..20).for_each(|n| write(&engine, n));
    copy_files(&live, &copy, |path| !path.ends_with("SYNCED"));
    (20..30).for_each(|n| write(&engine, n));
    copy_files(&live, &copy, |path| path.ends_with("SYNCED"));
    let copied = rocks(&copy, LOG);
    assert_eq!(all(&copied).len(), 20);

    // From now on the copy is a database of its own, and must not lose anything.
    (30..40).for_each(|n| write(&copied, n));
    drop(copied);
    for path in std::fs::read_dir(&copy).unwrap().map(|entry| entry.unwrap().path()).filter(|path| is_log(path)) {
        let file = std::fs::File::options().write(true).open(&path).unwrap();
        file.set_len(file.metadata().unwrap().len().saturating_sub(500)).unwrap();
    }
    let options = RocksOptions { memtable: 1 << 20, cache: 1 << 20, jobs: 2, tuning: LOG };
    let refused = RocksEngine::open(&copy, &options).map(drop).unwrap_err().to_string();
    assert!(refused.contains("the last 1 writes of the write-ahead log are missing"), "{refused}");
}

/// RocksDB may delete a file of the write-ahead log before it is copied, because a table file has its content. If the
/// copy has no such table file, older writes are missing.
#[test]
fn a_copy_that_lacks_older_writes_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (live, copy) = (dir.path().join("live"), dir.path().join("copy"));
    let engine = rocks(&live, LOG);
    (0..20).for_each(|n| put(&engine, Sync::Now, &[(&format!("k{n:02}"), "v")]));
    copy_files(&live, &copy, |path| !is_log(path));
    let options = RocksOptions { memtable: 1 << 20, cache: 1 << 20, jobs: 2, tuning: LOG };
    let refused = RocksEngine::open(&copy, &options).map(drop).unwrap_err().to_string();
    assert!(refused.contains("is a copy") && refused.contains("docs/backups.md"), "{refused}");
}

/// The database with the Raft logs must open without an error after RocksDB has flushed memtables and deleted WAL
/// files.
#[test]
fn a_log_that_was_purged_and_compacted_misses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    for round in 0..6u32 {
        let engine = rocks(dir.path(), LOG);
        for n in 0..600u32 {
            let key = |n: u32| (round * 1000 + n).to_be_bytes();
            let write = |batch: &mut dyn super::Batch| match n % 50 {
                49 => batch.delete_range(&key(0)..&key(n)),
                48 => batch.delete(&key(n - 1)),
                _ => batch.put(&key(n), &[7; 8000]),
            };
            engine.write(if n % 7 == 0 { Sync::Os } else { Sync::Now }, &mut |batch| write(batch)).unwrap();
        }
        if round % 2 == 0 {
            engine.write(Sync::Now, &mut |batch| batch.delete_range(&[0]..&[0xff])).unwrap();
        }
    }
    rocks(dir.path(), LOG);
}
