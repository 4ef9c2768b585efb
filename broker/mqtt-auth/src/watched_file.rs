//! Files that are read again when they have changed.

use crate::provider::ProviderError;
use arc_swap::ArcSwap;
use base_files::Watch;
use parking_lot::Mutex;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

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
    watch: Watch,
    /// Whether the last attempt could not read the file. A change of its owner or mode does not show in the stamp.
    was_unreadable: bool,
    digest: String,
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
        let watch = Watch::new([path]);
        let (content, digest) = parse(path)?;
        let seen = Mutex::new(Seen { watch, was_unreadable: false, digest });
        Ok(Self { path: path.to_owned(), parse, content: ArcSwap::from_pointee(content), seen })
    }

    pub(crate) fn content(&self) -> Arc<T> {
        self.content.load_full()
    }

    pub(crate) fn digest(&self) -> String {
        self.seen.lock().digest.clone()
    }

    /// Reads the file again if it has changed, or in any case with `force`. Returns the old content if it was replaced.
    /// Skips a file that may still be written, see [`Watch`]. Blocks on file I/O.
    ///
    /// # Errors
    /// Fails if the file can't be used. Its old content then stays in force, and further calls do not read the file
    /// until it changes again, or becomes readable.
    pub(crate) fn reload(&self, force: bool) -> Result<Option<Arc<T>>, ProviderError> {
        let Seen { watch, was_unreadable, digest } = &mut *self.seen.lock();
        let is_unreadable = || File::open(&self.path).is_err();
        let parsed = watch.read(force, |has_changed| {
            (has_changed || *was_unreadable && !is_unreadable()).then(|| {
                *was_unreadable = is_unreadable();
                (self.parse)(&self.path)
            })
        });
        let Some(parsed) = parsed?.flatten() else { return Ok(None) };
        let content;
        (content, *digest) = parsed?;
        Ok(Some(self.content.swap(Arc::new(content))))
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
    use std::os::unix::fs::PermissionsExt;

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
