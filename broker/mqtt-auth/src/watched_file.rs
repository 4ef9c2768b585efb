//! Files that are read again when they have changed.

use crate::provider::ProviderError;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// Number of reloads that skip a file which keeps changing. Its edits must take effect nevertheless.
const POSTPONED_MAX: u8 = 3;
/// Time without a write after which such a file counts as complete.
const QUIET: Duration = Duration::from_millis(250);

/// Content of a file, and a digest by which nodes compare their files.
pub(crate) type Parsed<T> = (T, String);

/// File whose content is in memory. If a changed file has a mistake, its previous content stays in force.
pub(crate) struct WatchedFile<T> {
    path: PathBuf,
    parse: fn(&Path) -> Result<Parsed<T>, ProviderError>,
    content: ArcSwap<T>,
    /// The file as it was when it was last read. The lock also keeps two reloads from running at once.
    seen: Mutex<Seen>,
}

struct Seen {
    stamp: Option<Stamp>,
    /// The file at the last call that has put off reading it, and the number of such calls in a row.
    postponed: (Option<Stamp>, u8),
    /// Whether the last attempt could not read the file. A change of its owner or mode does not show in the stamp.
    was_unreadable: bool,
    digest: String,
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

impl<T> WatchedFile<T> {
    /// Reads a file.
    ///
    /// # Errors
    /// Fails if the file can't be read or has a mistake.
    pub(crate) fn open(
        path: &Path,
        parse: fn(&Path) -> Result<Parsed<T>, ProviderError>,
    ) -> Result<Self, ProviderError> {
        let stamp = Stamp::of(path);
        let (content, digest) = parse(path)?;
        let seen = Mutex::new(Seen { stamp, postponed: (None, 0), was_unreadable: false, digest });
        Ok(Self { path: path.to_owned(), parse, content: ArcSwap::from_pointee(content), seen })
    }

    pub(crate) fn content(&self) -> Arc<T> {
        self.content.load_full()
    }

    pub(crate) fn digest(&self) -> String {
        self.seen.lock().digest.clone()
    }

    /// Reads the file again if it has changed, or in any case with `force`. Returns the old content if it was replaced.
    /// A file that is empty or was edited in place may be incomplete, so it is read only if it is still the same at the
    /// next call. Blocks on file I/O.
    ///
    /// # Errors
    /// Fails if the file can't be used. Its old content then stays in force, and further calls do not read the file
    /// until it changes again, or becomes readable.
    pub(crate) fn reload(&self, force: bool) -> Result<Option<Arc<T>>, ProviderError> {
        let now = Stamp::of(&self.path);
        let mut seen = self.seen.lock();
        let is_unreadable = || File::open(&self.path).is_err();
        if !force && seen.stamp == now && (!seen.was_unreadable || is_unreadable()) {
            return Ok(None);
        }
        let may_be_unfinished = |now: Stamp| now.size == 0 || seen.stamp.is_some_and(|old| old.inode == now.inode);
        let (last, count) = seen.postponed;
        let is_overdue = count >= POSTPONED_MAX && now.is_some_and(Stamp::is_quiet);
        if !force && now.is_some_and(may_be_unfinished) && last != now && !is_overdue {
            seen.postponed = (now, count.saturating_add(1));
            return Ok(None);
        }
        let (parsed, was_unreadable) = ((self.parse)(&self.path), is_unreadable());
        if !force && Stamp::of(&self.path) != now {
            return Ok(None);
        }
        // The stamp was taken before the file was read, so that the next call notices a change in between.
        (seen.stamp, seen.postponed, seen.was_unreadable) = (now, (None, 0), was_unreadable);
        let (content, digest) = parsed?;
        seen.digest = digest;
        Ok(Some(self.content.swap(Arc::new(content))))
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

/// Returns the first 64 bits of the SHA-256 hash of a text, as hexadecimal digits.
pub(crate) fn digest(text: &str) -> String {
    let hash = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    hash.as_ref().iter().take(8).map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::thread::{Uid, set_thread_uid};
    use std::io::Write;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_file_that_keeps_its_size_and_modification_time_is_read_again() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let write = |text| {
            std::fs::write(&file, text).unwrap();
            file.as_file().set_modified(SystemTime::UNIX_EPOCH).unwrap();
            file.as_file().metadata().map(|it| (it.ctime(), it.ctime_nsec())).unwrap()
        };
        let first = write("old");
        let watched = WatchedFile::open(file.path(), |path| Ok((std::fs::read(path)?, String::new()))).unwrap();
        // The clock of the file system advances in ticks.
        while write("new") == first {}
        for _ in 0..2 {
            watched.reload(false).unwrap();
        }
        assert_eq!(*watched.content(), b"new");
    }

    #[test]
    fn a_file_is_not_read_while_it_is_written_unless_that_never_ends() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let watched = WatchedFile::open(file.path(), |path| Ok((std::fs::read(path)?, String::new()))).unwrap();
        let mut append_and_reload = |text: &str, modified| {
            file.write_all(text.as_bytes()).unwrap();
            if !text.is_empty() {
                file.as_file().set_modified(modified).unwrap();
            }
            watched.reload(false).unwrap();
            String::from_utf8(watched.content().to_vec()).unwrap()
        };
        let (quiet, busy) = (SystemTime::UNIX_EPOCH, SystemTime::now() + Duration::from_secs(3600));
        assert_eq!(["a", "b", ""].map(|text| append_and_reload(text, busy)), ["", "", "ab"]);
        assert_eq!(["c", "d", "e", "f"].map(|text| append_and_reload(text, quiet)), ["ab", "ab", "ab", "abcdef"]);
        assert_eq!(["g"; 5].map(|text| append_and_reload(text, busy)), ["abcdef"; 5]);
    }

    #[test]
    fn a_file_that_changes_while_it_is_read_does_not_count() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read_during_write = |path: &Path| {
            let content = std::fs::read(path)?;
            if content == b"half" {
                std::fs::write(path, "half and the rest")?;
            }
            Ok((content, String::new()))
        };
        let watched = WatchedFile::open(file.path(), read_during_write).unwrap();
        std::fs::write(&file, "half").unwrap();
        let contents = [(); 4].map(|()| watched.reload(false).map(|_| watched.content().len()).unwrap());
        assert_eq!(contents, [0, 0, 0, 17]);
    }

    #[test]
    fn a_file_that_could_not_be_opened_is_read_once_it_can() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let watched = WatchedFile::open(file.path(), |path| Ok((std::fs::read(path)?, String::new()))).unwrap();
        std::fs::write(&file, "new").unwrap();
        let set_mode = |mode| std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
        set_mode(0o000);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                // Root may read any file. For other users, this fails and is not needed.
                let _ = set_thread_uid(Uid::from_raw(65534));
                assert!(watched.reload(false).and_then(|_| watched.reload(false)).is_err());
                assert!(matches!(watched.reload(false), Ok(None)), "the error is reported once");
            });
        });
        set_mode(0o600);
        for _ in 0..2 {
            watched.reload(false).unwrap();
        }
        assert_eq!(*watched.content(), b"new");
    }
}
