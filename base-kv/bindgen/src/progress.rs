//! Shows the progress of the compilation. Cargo hides the output of build scripts until they end, so the lines go
//! directly to cargo's own standard error.

use std::fs::{self, File};
use std::io::{self, IsTerminal, Write};
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(15);

/// Runs `compile`, and meanwhile reports how many of `total` object files are in `folder`.
pub(crate) fn during<T>(folder: &Path, total: usize, compile: impl FnOnce() -> T) -> T {
    thread::scope(|scope| {
        let (start, (_running, ended)) = (Instant::now(), mpsc::sync_channel::<()>(0));
        scope.spawn(move || {
            while ended.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let files = fs::read_dir(folder).into_iter().flatten().flatten();
                let done = files.filter(|file| file.path().extension().is_some_and(|it| it == "o")).count();
                let seconds = start.elapsed().as_secs();
                // The build does not depend on anybody seeing the line.
                let _ = show(&format!("   Compiling RocksDB: {done} of {total} parts done after {seconds} s"));
            }
        });
        compile()
    })
}

fn show(line: &str) -> io::Result<()> {
    let status = fs::read_to_string("/proc/self/status")?;
    let cargo = status.lines().find_map(|line| line.strip_prefix("PPid:")).unwrap_or_default().trim();
    let mut stderr = File::options().append(true).open(format!("/proc/{cargo}/fd/2"))?;
    // In a file, cargo has its own position and would overwrite the line.
    if stderr.metadata()?.is_file() {
        return Ok(());
    }
    let erase_progress_bar = if stderr.is_terminal() { "\r\x1b[K" } else { "" };
    stderr.write_all(format!("{erase_progress_bar}{line}\n").as_bytes())
}
