//! Tells when a file has changed, and whether its writer has finished. Half a file of rules or certificates is often
//! valid, but wrong.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Number of checks that skip a file which keeps changing. Its edits must take effect nevertheless.
const POSTPONED_MAX: u8 = 3;
/// Time without a write after which such a file counts as complete.
const QUIET: Duration = Duration::from_millis(250);

/// State of a file that is checked regularly.
#[derive(Debug)]
pub struct Watch {
    path: PathBuf,
    /// The file after its last finished change; `None` if it was missing.
    finished: Option<Stamp>,
    /// The file at the last check that has found it unfinished, and the number of such checks in a row.
    postponed: (Option<Stamp>, u8),
}

/// Result of [`Watch::check`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileChange {
    /// The file is as it was.
    None,
    /// The file has changed since the previous check. Even a new file may still be written.
    Unfinished {
        /// True at the first check that would have accepted the file, if its writer had paused.
        is_overdue: bool,
    },
    /// The file has changed, and can be read.
    Finished,
}

/// Properties by which a changed file is recognized.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stamp {
    /// Seconds and nanoseconds of the last change of status. Unlike the modification time, `cp -p` can't preserve it.
    changed: (i64, i64),
    modified: Option<SystemTime>,
    size: u64,
    inode: u64,
}

impl Watch {
    /// Starts with the file as it is now. Call this before you read it, so that no change goes unnoticed.
    #[must_use]
    pub fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), finished: Stamp::of(path), postponed: (None, 0) }
    }

    /// Compares the file with its state after the last finished change. Blocks on file I/O.
    pub fn check(&mut self) -> FileChange {
        let now = Stamp::of(&self.path);
        if now == self.finished {
            self.postponed = (None, 0);
            return FileChange::None;
        }
        let (last, count) = self.postponed;
        let is_in_pause = count >= POSTPONED_MAX && now.is_some_and(Stamp::is_quiet);
        if (count == 0 || last != now) && !is_in_pause {
            self.postponed = (now, count.saturating_add(1));
            return FileChange::Unfinished { is_overdue: count == POSTPONED_MAX };
        }
        (self.finished, self.postponed) = (now, (None, 0));
        FileChange::Finished
    }

    /// Returns whether the file has changed again since its last finished change. Blocks on file I/O.
    #[must_use]
    pub fn has_changed(&self) -> bool {
        Stamp::of(&self.path) != self.finished
    }
}

impl Stamp {
    fn of(path: &Path) -> Option<Self> {
        let metadata = std::fs::metadata(path).ok()?;
        let (changed, modified) = ((metadata.ctime(), metadata.ctime_nsec()), metadata.modified().ok());
        Some(Self { changed, modified, size: metadata.len(), inode: metadata.ino() })
    }

    fn is_quiet(self) -> bool {
        self.modified.and_then(|at| at.elapsed().ok()).is_some_and(|age| age >= QUIET)
    }
}
