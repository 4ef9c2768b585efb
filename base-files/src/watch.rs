//! Tells when a file has changed, and whether its writer has finished. Half a file of rules or certificates is often
//! valid, but wrong.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Number of checks that skip a file which keeps changing. Its edits must take effect nevertheless.
const POSTPONED_MAX: u8 = 3;
/// Time without a write after which such a file counts as complete.
const QUIET: Duration = Duration::from_millis(250);

/// State of files that belong together, and are checked regularly.
#[derive(Debug)]
pub struct Watch {
    paths: Vec<PathBuf>,
    /// The files after their last finished change.
    finished: Stamps,
    /// The files at the last check that has found them unfinished, and the number of such checks in a row.
    postponed: (Stamps, u8),
}

/// Error for a file that would have been read by now, if its writer had paused.
#[derive(Debug, thiserror::Error)]
#[error("{} keeps changing; pause its writer, and send SIGHUP to load it now", .0.display())]
pub struct KeepsChanging(PathBuf);

/// Stamp of each file; `None` if it is missing.
type Stamps = Vec<Option<Stamp>>;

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
    /// Starts with the files as they are now. Call this before you read them, so that no change goes unnoticed.
    pub fn new<'a>(paths: impl IntoIterator<Item = &'a Path>) -> Self {
        let paths: Vec<_> = paths.into_iter().map(Path::to_owned).collect();
        Self { finished: stamps(&paths), paths, postponed: (Vec::new(), 0) }
    }

    /// Calls `read` and returns its result, unless a file may still be written. `read` learns whether a file has
    /// changed. With `force`, all files count as changed and complete. Blocks on file I/O.
    ///
    /// # Errors
    /// Fails once for a file that has changed at several checks in a row, without a pause.
    pub fn read<T>(&mut self, force: bool, read: impl FnOnce(bool) -> T) -> Result<Option<T>, KeepsChanging> {
        let now = stamps(&self.paths);
        let (last, count) = std::mem::take(&mut self.postponed);
        let has_changed = force || now != self.finished;
        if has_changed && !force {
            let last = if count == 0 { &self.finished } else { &last };
            let is_in_pause = |stamp: &Option<Stamp>| count >= POSTPONED_MAX && stamp.is_some_and(Stamp::is_quiet);
            if let Some(busy) = now.iter().zip(last).position(|(now, last)| now != last && !is_in_pause(now)) {
                self.postponed = (now, count.saturating_add(1));
                return if count == POSTPONED_MAX { Err(KeepsChanging(self.paths[busy].clone())) } else { Ok(None) };
            }
        }
        self.finished = now;
        let content = read(has_changed);
        Ok((force || stamps(&self.paths) == self.finished).then_some(content))
    }
}

fn stamps(paths: &[PathBuf]) -> Stamps {
    paths.iter().map(|path| Stamp::of(path)).collect()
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::io::Write;
    use tempfile::NamedTempFile;

    /// Returns the content of `file` if the watch reports a finished change.
    fn check(watch: &mut Watch, file: &NamedTempFile) -> String {
        match watch.read(false, |has_changed| has_changed.then(|| fs::read_to_string(file).unwrap())) {
            Ok(content) => content.flatten().unwrap_or_default(),
            Err(KeepsChanging(path)) => format!("alarm for {}", if path == file.path() { "it" } else { "another" }),
        }
    }

    #[test]
    fn a_file_that_keeps_its_size_and_modification_time_is_read_again() {
        let file = NamedTempFile::new().unwrap();
        let write = |text| {
            fs::write(&file, text).unwrap();
            file.as_file().set_modified(SystemTime::UNIX_EPOCH).unwrap();
            Stamp::of(file.path())
        };
        let first = write("old");
        let mut watch = Watch::new([file.path()]);
        // The clock of the file system advances in ticks.
        while write("new") == first {}
        assert_eq!([(); 3].map(|()| check(&mut watch, &file)), ["", "new", ""]);
    }

    #[test]
    fn a_file_is_not_read_while_it_is_written_unless_that_never_ends() {
        let (unchanged, mut file) = (NamedTempFile::new().unwrap(), NamedTempFile::new().unwrap());
        let mut watch = Watch::new([unchanged.path(), file.path()]);
        let mut append_and_check = |text: &str, modified| {
            file.write_all(text.as_bytes()).unwrap();
            if !text.is_empty() {
                file.as_file().set_modified(modified).unwrap();
            }
            check(&mut watch, &file)
        };
        let (quiet, busy) = (SystemTime::UNIX_EPOCH, SystemTime::now() + Duration::from_secs(3600));
        assert_eq!(["a", "b", ""].map(|text| append_and_check(text, busy)), ["", "", "ab"]);
        assert_eq!(["c", "d", "e", "f"].map(|text| append_and_check(text, quiet)), ["", "", "", "abcdef"]);
        assert_eq!(["g"; 5].map(|text| append_and_check(text, busy)), ["", "", "", "alarm for it", ""]);
    }

    #[test]
    fn a_file_that_is_removed_and_written_again_is_not_read_meanwhile() {
        let file = NamedTempFile::new().unwrap();
        let mut watch = Watch::new([file.path()]);
        fs::remove_file(&file).unwrap();
        assert_eq!(check(&mut watch, &file), "");
        fs::write(&file, "half").unwrap();
        assert_eq!(check(&mut watch, &file), "");
    }

    #[test]
    fn a_file_that_changes_while_it_is_read_does_not_count() {
        let file = NamedTempFile::new().unwrap();
        let mut watch = Watch::new([file.path()]);
        assert!(watch.read(false, |_| fs::write(&file, "new")).unwrap().is_none());
        assert_eq!([(); 2].map(|()| check(&mut watch, &file)), ["", "new"]);
    }
}
