//! Makes the linker put GCC's C++ library into Hermod, so that the program also starts on systems whose C++ library or
//! glibc is older.
//!
//! A program built on Debian 12 would not find its C++ library on Red Hat 9. The static library of Debian 12 calls
//! `arc4random`, which glibc has only since 2.36, so the build adds its own.

use std::path::{Path, PathBuf};
use std::{fs, process};

/// Name of the static C++ library.
const LIBRARY: &str = "libstdc++.a";

/// Replaces the only function that the C++ library of GCC 12 needs from glibc 2.36.
const RANDOM: &str = "
#include <stdlib.h>
#include <unistd.h>

unsigned arc4random(void) {
  unsigned number;
  if (getentropy(&number, sizeof number) != 0) abort();
  return number;
}
";

/// Lets the linker find the static C++ library in `folder`, next to RocksDB and before the shared one of the system.
/// Without a static library, Hermod needs the shared one. `build` chooses the compiler.
pub(crate) fn add(folder: &Path, build: &cc::Build) {
    let compiler = build.clone().cpp(true).cargo_metadata(false).try_get_compiler();
    let asked = compiler.map(|compiler| compiler.to_command().arg(format!("-print-file-name={LIBRARY}")).output());
    let Ok(Ok(found)) = asked else { return };
    let library = PathBuf::from(String::from_utf8_lossy(&found.stdout).trim());
    // A compiler without this library repeats only the name.
    if !library.is_absolute() {
        return;
    }
    let random = folder.join("libarc4random.a");
    let source = folder.join("arc4random.c");
    if !random.exists() && fs::write(&source, RANDOM).is_ok() {
        let mut build = build.clone();
        build.opt_level(2).debug(false).cargo_metadata(false).out_dir(folder).file(source);
        let _ = build.try_compile("arc4random");
    }
    // A linker also accepts a text in place of a library: the list of the libraries to use.
    let libraries = [library, random].into_iter().filter(|library| library.exists());
    let list: String = libraries.map(|library| format!("INPUT(\"{}\")\n", library.display())).collect();
    if fs::read_to_string(folder.join(LIBRARY)).ok().as_ref() != Some(&list) {
        let unfinished = folder.join(format!("{LIBRARY}.{}", process::id()));
        let _ = fs::write(&unfinished, list).and_then(|()| fs::rename(&unfinished, folder.join(LIBRARY)));
    }
}
