//! Settings of the memory allocator, so that memory that RocksDB frees returns to the system, and small blocks are
//! reused quickly. `docs/decisions/malloc.md` has the reasons.

/// Makes glibc allocate large blocks with `mmap`, so that `free` returns them to the system, and lets it keep more free
/// small blocks.
///
/// glibc reads these settings from the environment when a process starts. This function therefore executes the program
/// again, with the same process id. It does nothing if the environment variable `MALLOC_MMAP_THRESHOLD_` is already
/// set, or if the execution fails.
#[cfg(target_env = "gnu")]
pub fn map_large_blocks() {
    use std::env::var_os;
    use std::ffi::OsString;
    use std::os::unix::process::CommandExt;

    const THRESHOLD: &str = "MALLOC_MMAP_THRESHOLD_";
    const TUNABLES: &str = "GLIBC_TUNABLES";
    // glibc 2.39 and later remove their own variables if the program file has capabilities (`setcap`). So they can't
    // tell whether this is the second execution.
    const IS_TUNED: &str = "MALLOC_TUNED_BY_HERMOD";
    if var_os(THRESHOLD).or_else(|| var_os(IS_TUNED)).is_some() {
        return;
    }
    let mut tunables = OsString::from(
        "glibc.malloc.tcache_count=256:glibc.malloc.top_pad=2097152:glibc.malloc.trim_threshold=16777216",
    );
    if let Some(own) = var_os(TUNABLES) {
        // Later values win.
        tunables.extend([OsString::from(":"), own]);
    }
    let Ok(program) = std::env::current_exe() else { return };
    let mut args = std::env::args_os();
    let mut command = std::process::Command::new(program);
    if let Some(name) = args.next() {
        command.arg0(name);
    }
    // `exec` returns only after a failure.
    let _ = command.args(args).env(THRESHOLD, "262144").env(TUNABLES, tunables).env(IS_TUNED, "1").exec();
}

/// Does nothing, because only the memory allocator of glibc needs a setting to return large blocks to the system.
#[cfg(not(target_env = "gnu"))]
pub fn map_large_blocks() {}
