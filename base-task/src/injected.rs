//! Lets tests make a task panic. Only programs with debug assertions contain this module.
//!
//! The variable `HERMOD_INJECTED_PANICS` names a folder. If this folder has a file with the name of a task, the next
//! such task that runs deletes the file and panics.

use std::path::PathBuf;
use std::sync::LazyLock;
use std::{env, fs};

static FOLDER: LazyLock<Option<PathBuf>> = LazyLock::new(|| env::var_os("HERMOD_INJECTED_PANICS").map(PathBuf::from));

pub(crate) fn panic_if_injected(name: &str) {
    if FOLDER.as_ref().is_some_and(|folder| fs::remove_file(folder.join(name)).is_ok()) {
        panic!("a test has injected this panic");
    }
}
