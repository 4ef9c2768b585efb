//! Reads and checks the file of a backup, and reports the progress.

use crate::{CliError, output};
use backup_file::{Block, FileError, Head, Reader, Totals, records};
use management::words::{list, size};
use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, Instant};

/// Time between two lines about the progress.
const REPORT_EVERY: Duration = Duration::from_secs(2);

/// Reports the progress of a command that takes long.
pub(super) struct Progress {
    /// Beginning of each line, such as `checked`.
    what: &'static str,
    all: u64,
    reported: Instant,
}

impl Progress {
    /// Creates a progress of `all` bytes. It reports only a command that takes longer than two seconds.
    pub(super) fn new(what: &'static str, all: u64) -> Self {
        Self { what, all, reported: Instant::now() }
    }

    /// Reports that `done` bytes are done, if it is time for that.
    pub(super) fn report(&mut self, done: u64) {
        if self.reported.elapsed() < REPORT_EVERY {
            return;
        }
        self.reported = Instant::now();
        let what = self.what;
        match (done * 100).checked_div(self.all) {
            // The size of a backup that is being made is only known approximately.
            Some(percent @ 0..100) => output::note(format_args!("{what} {percent} %: {}", size(done))),
            _ => output::note(format_args!("{what} {}", size(done))),
        }
    }

    /// Changes the expected number of bytes.
    pub(super) fn expect(&mut self, all: u64) {
        self.all = all;
    }
}

/// Returns the error of a command that can't use a backup.
pub(super) fn unusable(path: &Path, error: &FileError) -> CliError {
    CliError::Backup(format!("{}: {error}", path.display()))
}

/// Returns whether a backup can be read only once, because it comes from standard input (`-`) or a pipe.
pub(super) fn is_stream(path: &Path) -> bool {
    path == Path::new("-") || path.metadata().is_ok_and(|it| !it.is_file())
}

/// Opens a backup. Returns its reader and its length, which is 0 for a pipe.
fn open(path: &Path) -> Result<(Reader<File>, u64), FileError> {
    if path != Path::new("-") {
        return Ok((Reader::open(path)?, path.metadata()?.len()));
    }
    if io::stdin().is_terminal() {
        let why = "standard input is a terminal. Redirect a file to it, and run `kubectl exec` with -i and without -t";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, why).into());
    }
    Ok((Reader::new(File::from(io::stdin().as_fd().try_clone_to_owned()?)), 0))
}

/// Reads a backup whole, and returns its origin and the number of its records.
///
/// # Errors
/// Fails if the file is no complete and undamaged backup that this release can read.
pub(super) fn check(path: &Path) -> Result<(Head, Totals), CliError> {
    read_all(path, "checked", |_| Ok(()))
}

/// Reads a backup like [`check`], and passes each undamaged block to `take`. The progress lines begin with `doing`.
pub(super) fn read_all(
    path: &Path,
    doing: &'static str,
    mut take: impl FnMut(Block) -> Result<(), CliError>,
) -> Result<(Head, Totals), CliError> {
    let (mut reader, length) = open(path).map_err(|error| unusable(path, &error))?;
    let (mut head, mut found, mut totals) = (Head::default(), Totals::default(), Totals::default());
    let mut progress = Progress::new(doing, length);
    let failed = |error| unusable(path, &error);
    while let Some(block) = reader.read().map_err(failed)? {
        match &block {
            Block::Head(Head { needs, .. }) if path == Path::new("-") && !needs.is_empty() => {
                let names: Vec<_> = needs.iter().map(|needed| format!("{:?}", needed.name)).collect();
                return Err(CliError::Backup(format!(
                    "an incremental backup can't be read from standard input; put it in one directory with {}, and \
                     name its file",
                    list(&names)
                )));
            }
            Block::Head(first) => head.clone_from(first),
            Block::Records(block) => {
                for record in records(block.clone()) {
                    found.add(&record.map_err(|error| failed(FileError::record(reader.position(), &error)))?);
                }
            }
            // The reader returns the records themselves.
            Block::Same(_) => {}
            Block::Totals(last) => totals = *last,
        }
        take(block)?;
        progress.report(reader.position());
    }
    if found != totals {
        return Err(CliError::Backup(format!("{}: the backup lacks some of its records", path.display())));
    }
    Ok((head, totals))
}
