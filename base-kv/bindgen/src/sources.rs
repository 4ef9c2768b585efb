//! Chooses the source files of RocksDB, and groups them into units for the compiler.

use std::collections::BTreeMap;

/// Path prefixes of the sources that Hermod never uses, such as test tools, transactions and other kinds of databases.
/// RocksDB's C interface names functions in some of them, but the linker drops these parts of the interface. If a new
/// release of RocksDB needs one of the files, the linker names the missing symbols.
pub(crate) const UNUSED: &[&str] = &[
    "db/db_impl/db_impl_follower",
    "db/experimental",
    "env/fs_on_demand",
    "table/sst_file_dumper",
    "table/sst_file_reader",
    "test_util/transaction",
    "tools/",
    "utilities/agg_merge/",
    "utilities/backup/",
    "utilities/blob_db/",
    "utilities/cache_dump",
    "utilities/cassandra/",
    "utilities/checkpoint/",
    "utilities/copy_engine/",
    "utilities/env_mirror",
    "utilities/fault_injection",
    "utilities/leveldb_options/",
    "utilities/option_change",
    "utilities/persistent_cache/",
    "utilities/secondary_index/",
    "utilities/simulator_cache/",
    "utilities/sorted_run_builder/",
    "utilities/transactions/lock/",
    "utilities/transactions/optimistic_",
    "utilities/transactions/pessimistic_",
    "utilities/transactions/transaction_",
    "utilities/transactions/write_",
    // The package librocksdb-sys has its own build_version.cc.
    "util/build_version",
];

/// Path prefixes of the sources that don't link if they are optimized. GCC 16 guesses the target of a virtual call
/// there, and inlines code that calls into an [`UNUSED`] file.
pub(crate) const NEVER_OPTIMIZED: &[&str] = &["utilities/transactions/snapshot_checker."];

/// Path prefixes of the sources that run for each key, block or write. The others open databases, parse options and
/// schedule flushes and compactions, or implement features that Hermod leaves off.
pub(crate) const HOT: &[&str] = &[
    "cache/cache_key.",
    "cache/lru_cache.",
    "db/arena_wrapped_db_iter.",
    "db/builder.",
    "db/c.",
    "db/column_family.",
    "db/compaction/compaction.",
    "db/compaction/compaction_iterator.",
    "db/compaction/compaction_job.",
    "db/compaction/compaction_outputs.",
    "db/compaction/subcompaction_state.",
    "db/db_impl/db_impl.",
    "db/db_impl/db_impl_write.",
    "db/db_iter.",
    "db/dbformat.",
    "db/log_",
    "db/memtable",
    "db/merge_helper.",
    "db/output_validator.",
    "db/range_",
    "db/seqno_to_time_mapping.",
    "db/table_cache.",
    "db/table_properties_collector.",
    "db/version_edit.",
    "db/version_set.",
    "db/write_batch.",
    "db/write_thread.",
    "env/io_posix.",
    "file/file_prefetch_buffer.",
    "file/random_access_file_reader.",
    "file/writable_file_writer.",
    "memory/arena.",
    "memory/concurrent_arena.",
    "memtable/skiplistrep.",
    "monitoring/instrumented_mutex.",
    "port/port_posix.",
    "table/block_based/binary_search_index_reader.",
    "table/block_based/block.",
    "table/block_based/block_based_table_builder.",
    "table/block_based/block_based_table_iterator.",
    "table/block_based/block_based_table_reader.",
    "table/block_based/block_builder.",
    "table/block_based/block_prefetcher.",
    "table/block_based/filter_",
    "table/block_based/flush_block_policy.",
    "table/block_based/full_filter_block.",
    "table/block_based/index_",
    "table/block_fetcher.",
    "table/compaction_merging_iterator.",
    "table/format.",
    "table/get_context.",
    "table/iterator.",
    "table/merging_iterator.",
    "table/meta_blocks.",
    "table/sst_file_writer.",
    "util/cleanable.",
    "util/coding.",
    "util/comparator.",
    "util/compression.",
    "util/crc32c",
    "util/hash.",
    "util/random.",
    "util/slice.",
    "util/thread_local.",
    "util/xxhash.",
];

/// A source file with its size in bytes, which estimates the time and memory that it takes to compile.
pub(crate) type Source<'a> = (&'a str, u64);

/// Returns whether a path starts with one of the prefixes.
pub(crate) fn is_in(prefixes: &[&str], path: &str) -> bool {
    prefixes.iter().any(|prefix| path.starts_with(prefix))
}

/// Divides the sources into as few units of similar size as are needed for an average of at most `limit` bytes.
pub(crate) fn units<'a>(sources: &[Source<'a>], limit: u64) -> Vec<Vec<&'a str>> {
    let total = sources.iter().map(|(_, size)| size).sum::<u64>().max(1);
    let count = total.div_ceil(limit);
    let (mut units, mut before) = (BTreeMap::<u64, Vec<&str>>::new(), 0);
    for &(path, size) in sources {
        units.entry((before + size / 2) * count / total).or_default().push(path);
        before += size;
    }
    units.into_values().collect()
}
