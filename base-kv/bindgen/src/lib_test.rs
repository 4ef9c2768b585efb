//! Tests the messages about a failed build, and how the build uses the machine.

use std::env::consts::ARCH;
use std::io::ErrorKind;
use std::process::Command;

use tempfile::TempDir;

use crate::archive::{self, Optimize};
use crate::{Error, sources};

#[test]
fn a_build_for_another_system_stops_before_it_compiles_anything() {
    let error = crate::prepare("c.h".as_ref(), "macos").unwrap_err().to_string();
    assert!(error.contains("needs Linux") && error.contains("compose.yml"), "{error}");
}

#[test]
fn a_missing_compiler_is_named_with_its_package() {
    for (compiler, package) in [("c++", "g++"), ("/usr/bin/x86_64-linux-gnu-g++", "g++-x86-64-linux-gnu")] {
        let error = Error::Compiler(compiler.into(), ErrorKind::NotFound.into()).to_string();
        assert!(error.ends_with(&format!("(Debian: apt install {package})")), "{error}");
    }
}

#[test]
fn a_small_machine_with_enough_memory_joins_more_files() {
    let largest = archive::to_try(2, 6)[0];
    assert!(archive::to_try(2, 5)[0] < largest, "two compilers need 6 GB");
    assert!(archive::to_try(8, 64)[0] < largest, "8 processors need more files at a time");
}

#[test]
fn sources_are_divided_into_units_of_similar_size() {
    let files = [("a", 60), ("b", 10), ("c", 10), ("d", 10), ("e", 30)];
    assert_eq!(sources::units(&files, 120), [["a", "b", "c", "d", "e"]]);
    assert_eq!(sources::units(&files, 100), [&["a"][..], &["b", "c", "d", "e"]]);
    assert_eq!(sources::units(&files, 1), [["a"], ["b"], ["c"], ["d"], ["e"]]);
    assert!(sources::units(&[], 100).is_empty());
}

#[test]
fn the_library_is_compiled_again_for_another_compiler_or_other_options() {
    let folder = TempDir::new().unwrap();
    let compiler = folder.path().join("c++");
    let key = |version: &str, flag: &str, opt_level: &str| {
        // The shell creates the script: a file that this process has opened for writing can't always be started.
        let script = format!("printf '#!/bin/sh\\necho {version}' > \"$0\" && chmod +x \"$0\"");
        assert!(Command::new("sh").arg("-c").arg(script).arg(&compiler).status().unwrap().success());
        let target = format!("{ARCH}-unknown-linux-gnu");
        let mut build = cc::Build::new();
        build.target(&target).host(&target).opt_level(2).debug(false).cargo_metadata(false).cargo_warnings(false);
        archive::key(build.compiler(&compiler).flag(flag), Optimize::at_level(opt_level)).unwrap()
    };
    let first = key("12.2", "-w", "0");
    assert_eq!(key("12.2", "-w", "1"), first, "the profiles dev and quick share a library");
    assert_ne!(key("12.2", "-w", "3"), first, "a release gets a fully optimized one");
    assert_ne!(key("14.1", "-w", "0"), first);
    assert_ne!(key("12.2", "-fstack-protector-strong", "0"), first);
}
