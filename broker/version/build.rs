//! Sets the version of the program `hermod`, for example `0.1.0+1a2b3c4d5e`. The part after `+` is the commit of the
//! source code.
//!
//! The commit comes from the environment variable `HERMOD_COMMIT`, or in release builds from git. If neither gives a
//! commit, the version is only `0.1.0`. Debug builds do not ask git. Otherwise the crate would be compiled again
//! after each commit.

use std::env;
use std::process::Command;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-env-changed=HERMOD_COMMIT");
    let variable = |name: &str| env::var(name).unwrap_or_default();
    let commit = match variable("HERMOD_COMMIT") {
        commit if !commit.is_empty() => commit,
        _ if variable("PROFILE") == "release" => commit().unwrap_or_default(),
        _ => String::new(),
    };
    let separator = if commit.is_empty() { "" } else { "+" };
    println!("cargo:rustc-env=HERMOD_COMMIT={commit}");
    println!("cargo:rustc-env=HERMOD_VERSION={}{separator}{commit}", variable("CARGO_PKG_VERSION"));
}

/// Returns the commit of the git checkout that contains this crate.
fn commit() -> Option<String> {
    // A source archive may have been unpacked inside another repository, whose commit says nothing about this crate.
    if git(&["rev-parse", "--show-prefix"])? != "broker/version/" || git(&["ls-files", "Cargo.toml"])?.is_empty() {
        return None;
    }
    // Git adds a line to this file whenever the commit changes.
    println!("cargo:rerun-if-changed={}", git(&["rev-parse", "--git-path", "logs/HEAD"])?);
    git(&["rev-parse", "--short=10", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
