//! Writes a file that other processes may be writing at the same time.

use crate::replace::sync_directory_of;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// New content of a file, kept in `NAME.part` until it is complete. Only the owner may read it.
///
/// A path has one draft at a time, because each process locks its `NAME.part`. Dropping an incomplete draft removes it,
/// and the next draft replaces one that a killed process has left.
#[derive(Debug)]
pub struct Draft {
    path: PathBuf,
    part: PathBuf,
    file: File,
}

impl Draft {
    /// Begins a draft. Waits while another process writes one for the same path.
    ///
    /// # Errors
    /// Fails if the directory is missing or read-only.
    pub fn begin(path: &Path) -> io::Result<Self> {
        Self::open(path, |file| file.lock().map_err(TryLockError::Error))
    }

    /// Begins a draft without waiting.
    ///
    /// # Errors
    /// Fails like [`Self::begin`], and with [`ErrorKind::ResourceBusy`] if another process writes one for the same
    /// path.
    pub fn try_begin(path: &Path) -> io::Result<Self> {
        Self::open(path, File::try_lock)
    }

    fn open(path: &Path, lock: fn(&File) -> Result<(), TryLockError>) -> io::Result<Self> {
        let mut part = path.as_os_str().to_owned();
        part.push(".part");
        let part = PathBuf::from(part);
        let failed = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", part.display()));
        loop {
            let Some((file, is_new)) = create_or_open(&part).map_err(failed)? else { continue };
            // On a file system without locks, the later draft wins, and `complete` fails for the earlier one.
            if let Err(TryLockError::WouldBlock) = lock(&file) {
                return Err(io::Error::new(ErrorKind::ResourceBusy, "another process is writing this file"));
            }
            // The previous holder of the lock may have renamed or removed the file.
            if !is_named(&file, &part).map_err(failed)? {
                continue;
            }
            if is_new {
                return Ok(Self { path: path.to_owned(), part, file });
            }
            // An abandoned draft is not reused, because others may be able to read it.
            fs::remove_file(&part).map_err(failed)?;
        }
    }

    /// Returns the file to write to.
    #[must_use]
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Gives the draft its final name, replacing any file with that name. Blocks until it is on disk.
    ///
    /// # Errors
    /// Fails if the disk is full or faulty, or if another process has removed the draft.
    pub fn complete(self) -> io::Result<()> {
        self.file.sync_all()?;
        if !is_named(&self.file, &self.part)? {
            return Err(io::Error::other(format!("another process has removed {}", self.part.display())));
        }
        fs::rename(&self.part, &self.path)?;
        sync_directory_of(&self.path)
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if is_named(&self.file, &self.part).unwrap_or(false) {
            // If this fails, the next draft removes the file.
            let _ = fs::remove_file(&self.part);
        }
    }
}

/// Creates a file, or opens the existing one. Also returns whether it is new. Returns `None` if it has just vanished.
fn create_or_open(path: &Path) -> io::Result<Option<(File, bool)>> {
    match OpenOptions::new().write(true).create_new(true).mode(0o600).open(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        created => return created.map(|file| Some((file, true))),
    }
    let opened = path.symlink_metadata().and_then(|found| match found.is_file() {
        true => OpenOptions::new().write(true).open(path),
        false => Err(io::Error::other("this is not a regular file; remove it")),
    });
    match opened {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        opened => opened.map(|file| Some((file, false))),
    }
}

/// Returns whether `path` still names an open file.
fn is_named(file: &File, path: &Path) -> io::Result<bool> {
    let open = file.metadata()?;
    match path.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        named => named.map(|named| (named.dev(), named.ino()) == (open.dev(), open.ino())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_file_has_its_name_only_when_it_is_complete_and_is_private() {
        let directory = tempfile::tempdir().unwrap();
        let (path, part) = (directory.path().join("a"), directory.path().join("a.part"));
        fs::write(&part, "interrupted").unwrap();
        let draft = Draft::try_begin(&path).unwrap();
        draft.file().write_all(b"x").unwrap();
        assert_eq!(Draft::try_begin(&path).unwrap_err().kind(), ErrorKind::ResourceBusy);
        assert!(!path.exists() && fs::read(&part).unwrap() == b"x");
        draft.complete().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"x");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        drop(Draft::try_begin(&path).unwrap());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_draft_that_was_replaced_neither_completes_nor_removes_its_successor() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a");
        let first = Draft::begin(&path).unwrap();
        fs::remove_file(directory.path().join("a.part")).unwrap();
        let second = Draft::begin(&path).unwrap();
        assert!(first.complete().is_err() && !path.exists());
        second.complete().unwrap();
    }

    #[test]
    fn concurrent_writers_take_turns() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("count");
        fs::write(&path, "0").unwrap();
        let add_one = || {
            let draft = Draft::begin(&path).unwrap();
            let count: u32 = fs::read_to_string(&path).unwrap().parse().unwrap();
            write!(draft.file(), "{}", count + 1).unwrap();
            draft.complete().unwrap();
        };
        std::thread::scope(|scope| (0..4).for_each(|_| drop(scope.spawn(|| (0..10).for_each(|_| add_one())))));
        assert_eq!(fs::read_to_string(&path).unwrap(), "40");
    }
}
