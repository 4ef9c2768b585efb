//! Tests the messages about a failed build, and how the build uses the machine.

use std::env::consts::ARCH;
use std::io::ErrorKind;
use std::process::Command;

use tempfile::TempDir;

use crate::{Error, archive};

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
    assert_eq!(archive::to_try(2, 6).first(), Some(&40));
    assert_eq!(archive::to_try(2, 5).first(), Some(&20), "two compilers need 6 GB");
    assert_eq!(archive::to_try(8, 64).first(), Some(&20), "8 processors need more files at a time");
}

#[test]
fn the_library_is_compiled_again_for_another_compiler_or_other_flags() {
    let folder = TempDir::new().unwrap();
    let compiler = folder.path().join("c++");
    let key = |version: &str, flag: &str| {
        // The shell creates the script: a file that this process has opened for writing can't always be started.
        let script = format!("printf '#!/bin/sh\\necho {version}' > \"$0\" && chmod +x \"$0\"");
        assert!(Command::new("sh").arg("-c").arg(script).arg(&compiler).status().unwrap().success());
        let target = format!("{ARCH}-unknown-linux-gnu");
        let mut build = cc::Build::new();
        build.target(&target).host(&target).opt_level(2).debug(false).cargo_metadata(false).cargo_warnings(false);
        archive::key(build.compiler(&compiler).flag(flag)).unwrap()
    };
    let first = key("12.2", "-w");
    assert_eq!(key("12.2", "-w"), first);
    assert_ne!(key("14.1", "-w"), first);
    assert_ne!(key("12.2", "-fstack-protector-strong"), first);
}
