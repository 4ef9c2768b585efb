//! CPU time, memory and disk space of processes.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

/// CPU time and memory of a process, for all its threads together.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// User and system time in seconds.
    pub cpu: f64,
    /// Resident memory in bytes.
    pub rss: u64,
    /// Highest resident memory so far, in bytes.
    pub peak: u64,
}

impl Usage {
    /// Reads the CPU time and memory of a process from `/proc`.
    ///
    /// # Errors
    /// The process does not exist, or the system has no `/proc`.
    pub fn of(pid: u32) -> io::Result<Self> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        // The process name in parentheses may contain any character, so the fields are counted after the last
        // parenthesis.
        let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
        let ticks = |at: usize| fields.get(at).and_then(|field| field.parse::<u64>().ok()).unwrap_or_default();
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let kib = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok()).unwrap_or_default()
        };
        // The first time is rounded down to 10 ms, which is too coarse for short scenarios. The second one is exact,
        // but lacks the threads that have ended.
        let cpu = ((ticks(11) + ticks(12)) as f64 / 100.0).max(time_of_threads(pid)?.as_secs_f64());
        Ok(Self { cpu, rss: kib("VmRSS:") * 1024, peak: kib("VmHWM:") * 1024 })
    }
}

/// Returns the CPU time of the threads that a process has now.
fn time_of_threads(pid: u32) -> io::Result<Duration> {
    let time = |thread: io::Result<fs::DirEntry>| {
        let counters = fs::read_to_string(thread.ok()?.path().join("schedstat")).ok()?;
        counters.split_whitespace().next()?.parse().ok().map(Duration::from_nanos)
    };
    Ok(fs::read_dir(format!("/proc/{pid}/task"))?.filter_map(time).sum())
}

/// Returns the size of a file, or of all files in a directory, in bytes. Hard links share the size of their file.
pub(crate) fn bytes_in(path: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(path) else {
        return fs::metadata(path).map_or(0, |file| file.len() / file.nlink().max(1));
    };
    entries.flatten().map(|entry| bytes_in(&entry.path())).sum()
}
