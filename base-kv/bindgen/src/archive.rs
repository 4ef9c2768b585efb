//! Compiles RocksDB into a static library that all checkouts on the machine share.
//!
//! A C++ compiler spends much of its time on headers. Joining several source files into one unit reads the headers only
//! once, which takes less than a third of the time.

use std::collections::hash_map::DefaultHasher;
use std::fs::File;
use std::hash::{Hash, Hasher};
use std::path::{Path, PathBuf};
use std::{env, fs, process};

use crate::sources::{HOT, NEVER_OPTIMIZED, Source, UNUSED, is_in, units};
use crate::{Error, progress, runtime};

/// Optimisation level of RocksDB's own Makefile. One level more takes a tenth longer to compile.
const OPTIMISATION: u32 = 2;

/// Sizes of a unit in bytes of source code, in the order in which they are tried. If the compiler rejects a unit or
/// runs out of memory, the next size is used. Larger units save CPU time, but leave less work to do in parallel.
const UNIT_SIZES: [u64; 3] = [2_500_000, 500_000, 1];

/// Memory in GB that the compiler needs for each of the largest units.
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

const ARCHIVE: &str = "librocksdb.a";

/// The part of RocksDB that the compiler optimizes.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq)]
pub(crate) enum Optimize {
    /// All sources but those in [`NEVER_OPTIMIZED`].
    Everything,
    /// Only the sources in [`HOT`].
    HotPaths,
}

impl Optimize {
    /// Chooses by the `opt-level` that the Cargo profile sets for librocksdb-sys.
    pub(crate) fn at_level(level: &str) -> Self {
        if matches!(level, "0" | "1") { Self::HotPaths } else { Self::Everything }
    }

    /// Returns the sources that are treated differently from the rest.
    fn exceptions(self) -> &'static [&'static str] {
        match self {
            Self::Everything => NEVER_OPTIMIZED,
            Self::HotPaths => HOT,
        }
    }

    pub(crate) fn applies_to(self, path: &str) -> bool {
        is_in(self.exceptions(), path) == (self == Self::HotPaths)
    }
}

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
    let optimize = Optimize::at_level(&variable("OPT_LEVEL"));
    // The build script runs as librocksdb-sys, so this is the version of RocksDB and its bindings.
    let (version, target) = (variable("CARGO_PKG_VERSION"), variable("TARGET"));
    let name = format!("rocksdb-{version}-{target}-{:08x}", key(&build, optimize)?);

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
        compile(build, optimize, &scratch)?;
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
pub(crate) fn key(build: &cc::Build, optimize: Optimize) -> Result<u32, Error> {
    let compiler = build.try_get_compiler()?;
    let version = process::Command::new(compiler.path()).arg("--version").output();
    let version = version.map_err(|error| Error::Compiler(compiler.path().to_owned(), error))?;
    let mut hasher = DefaultHasher::new();
    (compiler.path(), version.stdout, compiler.args(), UNIT_SIZES, UNUSED, optimize.exceptions(), optimize)
        .hash(&mut hasher);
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
fn compile(mut build: cc::Build, optimize: Optimize, scratch: &Path) -> Result<(), Error> {
    let list = PathBuf::from("rocksdb_lib_sources.txt");
    let sources = fs::read_to_string(&list).map_err(|error| Error::Read(list, error))?;
    let (optimized, plain): (Vec<Source>, _) = sources
        .split_whitespace()
        .filter(|path| !is_in(UNUSED, path))
        .map(|path| (path, fs::metadata(Path::new("rocksdb").join(path)).map_or(0, |file| file.len())))
        .partition(|(path, _)| optimize.applies_to(path));

    build.includes([".", "rocksdb", "rocksdb/include"]).includes(env::var_os("DEP_LZ4_INCLUDE"));
    build.cargo_metadata(false).out_dir(scratch);

    let processors = env::var("NUM_JOBS").ok().and_then(|number| number.parse().ok()).unwrap_or(1);
    let mut result = Ok(());
    for &size in to_try(processors, free_memory().unwrap_or(0)) {
        // The objects of an earlier attempt would count as progress.
        let _ = fs::remove_dir_all(scratch);
        create(scratch)?;
        let (mut first, mut second) = (build.clone(), build.clone());
        first.files(write_units(&scratch.join("optimized"), &optimized, size)?);
        second.files(write_units(&scratch.join("plain"), &plain, size)?).file("build_version.cc").opt_level(0);
        let total = first.get_files().count() + second.get_files().count();
        let both = || Ok([first.try_compile_intermediates()?, second.try_compile_intermediates()?].concat());
        result = progress::during(scratch, total, both).and_then(|objects| archive(&build, &objects, scratch));
        if result.is_ok() {
            break;
        }
    }
    result
}

/// Writes a file for each unit that includes its sources. Returns the paths of these files, which start with `prefix`.
fn write_units(prefix: &Path, sources: &[Source], size: u64) -> Result<Vec<PathBuf>, Error> {
    let write = |(index, unit): (usize, Vec<&str>)| {
        let file = PathBuf::from(format!("{}-{index}.cc", prefix.display()));
        let text: String = unit.iter().map(|path| format!("#include \"rocksdb/{path}\"\n")).collect();
        fs::write(&file, text).map(|()| file.clone()).map_err(|error| Error::Write(file, error))
    };
    units(sources, size).into_iter().enumerate().map(write).collect()
}

/// Makes the static library from object files, of which the optimized ones come first.
///
/// Several objects contain the same inline functions and templates, and a linker keeps the first copy that it loads.
/// Merging the objects into one ensures that this is an optimized copy.
fn archive(build: &cc::Build, objects: &[PathBuf], scratch: &Path) -> Result<(), Error> {
    let (compiler, merged) = (build.try_get_compiler()?, scratch.join("rocksdb.o"));
    let run = compiler.to_command().args(["-r", "-nostdlib", "-o"]).arg(&merged).args(objects).output();
    let run = run.map_err(|error| Error::Compiler(compiler.path().to_owned(), error))?;
    if !run.status.success() {
        return Err(Error::Compile(String::from_utf8_lossy(&run.stderr).into_owned()));
    }
    Ok(build.clone().object(merged).try_compile("rocksdb")?)
}

/// Returns the part of `UNIT_SIZES` that suits a machine with this number of processors, and this much free memory in
/// GB.
pub(crate) fn to_try(processors: u64, memory: u64) -> &'static [u64] {
    let has_room = processors <= 2 && memory >= processors * MEMORY;
    if has_room { &UNIT_SIZES } else { &UNIT_SIZES[1..] }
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
