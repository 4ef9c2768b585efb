//! Compiles RocksDB once per machine into a static library. All clones of the Git repository and all build profiles on
//! the machine link this library.
//!
//! A C++ compiler spends most of its time on headers. Joining several source files into one reads the headers only
//! once: compiling 16 joined files takes a third of the time of 315 single ones.
//!
//! With two processors and 6 GB of free memory, it makes 8 joined files, and otherwise 15, which need less memory. If
//! the compiler fails, it tries smaller ones. Parts that Hermod does not use, such as transactions, checkpoints and
//! backups, are left out; the linker removes the functions of the C interface that need them.

use std::cmp::Reverse;
use std::collections::hash_map::DefaultHasher;
use std::fs::File;
use std::hash::{Hash, Hasher};
use std::path::{Path, PathBuf};
use std::{env, fs, process};

use crate::{Error, progress, runtime};

/// Optimisation level of RocksDB's own Makefile. One level more takes a tenth longer to compile.
const OPTIMISATION: u32 = 2;

/// Numbers of source files that are joined into one, in the order in which they are tried. If the compiler refuses the
/// joined files or runs out of memory, the next number is used. Joining more files saves processor time, but leaves
/// less work to do in parallel.
const JOINED: [usize; 3] = [40, 20, 1];

/// Memory in GB that the compiler needs for each of the largest joined files.
const MEMORY: u64 = 3;

/// With `-fno-semantic-interposition`, the compiler may inline any function: no shared library replaces one.
const FLAGS: &[&str] = &["-std=c++20", "-include", "cstdint", "-fno-semantic-interposition"];

/// Instructions that every x86-64 processor since 2010 has. Without them, RocksDB computes the checksum of all written
/// data in software. `hermod start` refuses older processors.
const FLAGS_X86_64: &[&str] = &["-msse4.2", "-mpclmul"];

/// Instructions for the same checksums on 64-bit Arm. Not every processor has them, so RocksDB asks the kernel before
/// it uses them.
const FLAGS_AARCH64: &[&str] = &["-march=armv8-a+crc+crypto"];

const MACROS: &[&str] = &[
    "LZ4",
    "NDEBUG",
    // RocksDB's counters of each thread, which Hermod never reads
    "NPERF_CONTEXT",
    "NIOSTATS_CONTEXT",
    "HAVE_ALIGNED_NEW",
    "HAVE_UINT128_EXTENSION",
    "OS_LINUX",
    "ROCKSDB_PLATFORM_POSIX",
    "ROCKSDB_LIB_IO_POSIX",
    "ROCKSDB_SCHED_GETCPU_PRESENT",
    "ROCKSDB_AUXV_GETAUXVAL_PRESENT",
    "ROCKSDB_FALLOCATE_PRESENT",
    "ROCKSDB_RANGESYNC_PRESENT",
];

/// Path prefixes of the sources that Hermod never uses, such as test tools, transactions and other kinds of databases.
/// RocksDB's C interface names functions in some of them, but the linker drops these parts of the interface. If a new
/// release of RocksDB needs one of the files, the linker names the missing symbols.
const UNUSED: &[&str] = &[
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

const ARCHIVE: &str = "librocksdb.a";

/// Returns the folder with the compiled RocksDB library. If this machine has no such library yet, compiles it first.
///
/// Returns `None` on 32-bit systems: there, `librocksdb-sys` compiles RocksDB its own way.
pub(crate) fn prepare() -> Result<Option<PathBuf>, Error> {
    let variable = |name: &str| env::var(name).unwrap_or_default();
    if variable("CARGO_CFG_TARGET_POINTER_WIDTH") != "64" {
        return Ok(None);
    }
    let mut build = cc::Build::new();
    build.cpp(true).opt_level(OPTIMISATION).debug(false).warnings(false).flags(FLAGS).flag("-w");
    match &*variable("CARGO_CFG_TARGET_ARCH") {
        "x86_64" => build.flags(FLAGS_X86_64),
        "aarch64" => build.flags(FLAGS_AARCH64),
        _ => &mut build,
    };
    for name in MACROS {
        build.define(name, "1");
    }
    // The build script runs as librocksdb-sys, so this is the version of RocksDB and its bindings.
    let name = format!("rocksdb-{}-{}-{:08x}", variable("CARGO_PKG_VERSION"), variable("TARGET"), key(&build)?);

    let out = PathBuf::from(variable("OUT_DIR"));
    let folder = match cache() {
        Some(cache) if fs::create_dir_all(cache.join(&name)).is_ok() => cache.join(&name),
        _ => out.join(&name),
    };
    create(&folder)?;
    // A second build that starts in the meantime waits here and then finds the library. On file systems without locks,
    // both builds compile.
    let lock = File::create(folder.join("lock"));
    let _ = lock.as_ref().map(File::lock);
    if !folder.join(ARCHIVE).exists() {
        let scratch = out.join("joined");
        compile(build, &scratch)?;
        let unfinished = folder.join(format!("{ARCHIVE}.{}", process::id()));
        fs::copy(scratch.join(ARCHIVE), &unfinished)
            .and_then(|_| fs::rename(&unfinished, folder.join(ARCHIVE)))
            .map_err(|error| Error::Write(folder.join(ARCHIVE), error))?;
        let _ = fs::remove_dir_all(&scratch);
    }
    runtime::add(&folder, &cc::Build::new());
    Ok(Some(folder))
}

/// Returns a hash of everything that decides what the library contains: the compiler with its version, its flags, which
/// include those of `CXXFLAGS`, and the choice of sources. Also tells cargo which variables choose the compiler and its
/// flags.
pub(crate) fn key(build: &cc::Build) -> Result<u32, Error> {
    let compiler = build.try_get_compiler().map_err(|error| Error::Compile(error.to_string()))?;
    let version = process::Command::new(compiler.path()).arg("--version").output();
    let version = version.map_err(|error| Error::Compiler(compiler.path().to_owned(), error))?;
    let mut hasher = DefaultHasher::new();
    (compiler.path(), version.stdout, compiler.args(), JOINED, UNUSED).hash(&mut hasher);
    Ok(hasher.finish() as u32)
}

/// Returns the folder for libraries that are compiled once per machine and shared by all clones of the Git repository.
fn cache() -> Option<PathBuf> {
    let folder = |name: &str| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    folder("HERMOD_CACHE")
        .or_else(|| Some(folder("XDG_CACHE_HOME")?.join("hermod")))
        .or_else(|| Some(folder("HOME")?.join(".cache/hermod")))
}

fn create(folder: &Path) -> Result<(), Error> {
    fs::create_dir_all(folder).map_err(|error| Error::Write(folder.to_owned(), error))
}

/// Compiles the sources in the current folder, which is that of `librocksdb-sys`, into a static library in `scratch`.
fn compile(mut build: cc::Build, scratch: &Path) -> Result<(), Error> {
    let list = PathBuf::from("rocksdb_lib_sources.txt");
    let sources = fs::read_to_string(&list).map_err(|error| Error::Read(list, error))?;
    let is_used = |file: &&str| !UNUSED.iter().any(|unused| file.starts_with(unused));
    let sources: Vec<&str> = sources.split_whitespace().filter(is_used).collect();

    build.includes([".", "rocksdb", "rocksdb/include"]).includes(env::var_os("DEP_LZ4_INCLUDE"));
    build.cargo_metadata(false).out_dir(scratch).file("build_version.cc");

    let processors = env::var("NUM_JOBS").ok().and_then(|number| number.parse().ok()).unwrap_or(1);
    let mut result = Ok(());
    for &joined in to_try(processors, free_memory().unwrap_or(0)) {
        // The objects of an earlier attempt would count as progress.
        let _ = fs::remove_dir_all(scratch);
        create(scratch)?;
        let mut build = build.clone();
        let mut units: Vec<&[&str]> = sources.chunks(joined).collect();
        // Start with the largest files, so that at the end no processor waits for a long compilation.
        units.sort_by_key(|files| Reverse(size(files)));
        for (index, files) in units.into_iter().enumerate() {
            let file = scratch.join(format!("joined-{joined}-{index}.cc"));
            let text: String = files.iter().map(|file| format!("#include \"rocksdb/{file}\"\n")).collect();
            fs::write(&file, text).map_err(|error| Error::Write(file.clone(), error))?;
            build.file(file);
        }
        result = progress::during(scratch, build.get_files().count(), || build.try_compile("rocksdb"))
            .map_err(|error| Error::Compile(error.to_string()));
        if result.is_ok() {
            break;
        }
    }
    result
}

/// Returns the part of `JOINED` that suits a machine with this number of processors, and this much free memory in GB.
pub(crate) fn to_try(processors: u64, memory: u64) -> &'static [usize] {
    let has_room = processors <= 2 && memory >= processors * MEMORY;
    if has_room { &JOINED } else { &JOINED[1..] }
}

/// Returns the memory in GB that new programs can use.
fn free_memory() -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let free = text.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
    let free = free.trim().strip_suffix(" kB")?.parse::<u64>().ok()? >> 20;
    // The limit of a container, if there is one
    let limit = fs::read_to_string("/sys/fs/cgroup/memory.max").ok().and_then(|text| text.trim().parse::<u64>().ok());
    Some(limit.map_or(free, |bytes| free.min(bytes >> 30)))
}

/// Returns the total size of some sources, as an estimate of their compile time.
fn size(files: &[&str]) -> u64 {
    files.iter().filter_map(|file| fs::metadata(Path::new("rocksdb").join(file)).ok()).map(|file| file.len()).sum()
}
