//! Reports a test that can't run on this machine, because a program or a permission is missing. Rust's test runners
//! would count such a test as passed.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write};
use std::{env, thread};

/// Reports that the calling test ends without its checks. `scripts/test.sh` lists these tests, and counts them as
/// skipped. It names a file for them in the variable `HERMOD_SKIPPED`.
///
/// # Panics
/// In CI, where all tests must run, and if the report can't be written.
pub fn because(why: impl Display) {
    let line = format!("SKIPPED {}: {why}\n", thread::current().name().unwrap_or("a test"));
    assert!(env::var_os("CI").is_none_or(|ci| ci.is_empty()), "CI must run all tests, but: {line}");
    let written = match env::var_os("HERMOD_SKIPPED") {
        Some(file) => File::options().append(true).open(file).and_then(|mut file| file.write_all(line.as_bytes())),
        // Unlike `eprint!`, this passes by the runner, which hides the output of a test that passes.
        None => io::stderr().write_all(line.as_bytes()),
    };
    assert!(written.is_ok(), "can't report a skipped test: {written:?}: {line}");
}
