//! A replacement for the crate `bindgen`, which the build script of `librocksdb-sys` calls before anything else.
//!
//! The original crate needs libclang, a large download, to declare the functions of RocksDB's C header in Rust. This
//! crate translates that header itself (module `declarations`).
//!
//! Next, the build script compiles the 345 C++ files of RocksDB one by one, for every build profile and every clone of
//! the Git repository, unless `ROCKSDB_LIB_DIR` names a folder with a compiled library. This crate compiles such a
//! library in a third of the time, once per machine (module `archive`), and then restarts the build script with that
//! variable.

mod archive;
mod declarations;
#[cfg(test)]
mod declarations_test;
#[cfg(test)]
mod lib_test;
mod progress;
mod runtime;
#[cfg(test)]
mod runtime_test;
mod sources;

use std::path::{Path, PathBuf};
use std::{env, fmt, fs, io};

/// A reason why RocksDB can't be built.
#[derive(Debug)]
pub enum Error {
    /// The build is for this operating system, and not for Linux.
    Platform(String),
    /// A file of the package librocksdb-sys can't be read.
    Read(PathBuf, io::Error),
    /// A file can't be written.
    Write(PathBuf, io::Error),
    /// A line of the C header has a construct that this crate can't translate.
    Declaration(PathBuf, usize, String),
    /// The C++ compiler at this path can't be started.
    Compiler(PathBuf, io::Error),
    /// The C++ compiler reports errors.
    Compile(String),
    /// The build script of librocksdb-sys can't be restarted.
    Restart(io::Error),
}

// This is no derive macro, because the macro crate would have to compile first and delay the compilation of RocksDB.
impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Platform(system) => write!(
                f,
                "Hermod needs Linux, but this build is for {system}. On macOS and Windows, run it in containers with \
                 conf/docker/compose.yml (see docs/deployment.md)"
            ),
            Self::Read(file, error) => write!(f, "cannot read {}: {error}", file.display()),
            Self::Write(file, error) => write!(f, "cannot write {}: {error}", file.display()),
            Self::Declaration(header, line, text) => {
                write!(
                    f,
                    "{}:{line}: {text}; extend base-kv/bindgen/src/declarations.rs to translate it",
                    header.display()
                )
            }
            Self::Compiler(program, error) => {
                // For another processor, Debian has aarch64-linux-gnu-g++ in the package g++-aarch64-linux-gnu.
                let name = program.file_name().and_then(|name| name.to_str()).unwrap_or_default();
                let processor = name.strip_suffix("-g++").map(|name| format!("-{}", name.replace('_', "-")));
                let package = format!("g++{}", processor.unwrap_or_default());
                write!(f, "cannot start the C++ compiler {}: {error}. ", program.display())?;
                write!(f, "RocksDB needs one: install g++ (Debian: apt install {package})")
            }
            Self::Compile(error) => write!(f, "RocksDB does not compile: {error}"),
            Self::Restart(error) => write!(f, "cannot start the build script of librocksdb-sys again: {error}"),
        }
    }
}

impl std::error::Error for Error {}

impl From<cc::Error> for Error {
    fn from(error: cc::Error) -> Self {
        Self::Compile(error.to_string())
    }
}

/// A builder with the methods of the original that `librocksdb-sys` calls. Only `header` affects the result.
#[derive(Debug, Default)]
pub struct Builder {
    header: PathBuf,
}

#[allow(missing_docs, reason = "the original documents them")]
impl Builder {
    #[must_use]
    pub fn header(mut self, header: impl Into<PathBuf>) -> Self {
        self.header = header.into();
        self
    }

    #[must_use]
    pub fn derive_debug(self, _: bool) -> Self {
        self
    }

    #[must_use]
    pub fn blocklist_type(self, _: &str) -> Self {
        self
    }

    #[must_use]
    pub fn ctypes_prefix(self, _: &str) -> Self {
        self
    }

    #[must_use]
    pub fn size_t_is_usize(self, _: bool) -> Self {
        self
    }

    /// Compiles RocksDB if this machine has no compiled library yet, and returns the declarations of its functions.
    ///
    /// If that fails, prints a plain message and ends the build script, because the caller would print the error as a
    /// panic.
    pub fn generate(self) -> Result<Bindings, Error> {
        prepare(&self.header, &env::var("CARGO_CFG_TARGET_OS").unwrap_or_default()).inspect_err(|error| {
            eprintln!("{error}");
            std::process::exit(1)
        })
    }
}

fn prepare(header: &Path, system: &str) -> Result<Bindings, Error> {
    if system != "linux" {
        return Err(Error::Platform(system.to_owned()));
    }
    if env::var_os("ROCKSDB_LIB_DIR").is_none()
        && let Some(folder) = archive::prepare()?
    {
        return Err(Error::Restart(restart(&folder)));
    }
    let text = fs::read_to_string(header).map_err(|error| Error::Read(header.to_owned(), error))?;
    let text = declarations::translate(&text)
        .map_err(|unknown| Error::Declaration(header.to_owned(), unknown.line, unknown.text))?;
    Ok(Bindings { text })
}

/// Replaces this process by a new start of the build script, which links the library in `folder`. Returns only if that
/// fails.
#[cfg(unix)]
fn restart(folder: &Path) -> io::Error {
    use std::os::unix::process::CommandExt;
    match env::current_exe() {
        Ok(script) => {
            std::process::Command::new(script).env("ROCKSDB_LIB_DIR", folder).env("ROCKSDB_STATIC", "1").exec()
        }
        Err(error) => error,
    }
}

#[cfg(not(unix))]
fn restart(_: &Path) -> io::Error {
    io::ErrorKind::Unsupported.into()
}

/// The declarations of RocksDB's C interface in Rust.
#[derive(Debug)]
pub struct Bindings {
    text: String,
}

impl Bindings {
    /// Writes the declarations to `file`.
    pub fn write_to_file(&self, file: impl AsRef<Path>) -> io::Result<()> {
        fs::write(file, &self.text)
    }
}
