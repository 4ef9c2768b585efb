//! Writes and deletes files with snapshots, without stalling the Raft logs on the same disk.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// Number of written bytes after which a file is synced. A sync of a Raft log may have to wait for all of them.
const SYNC_EVERY: usize = 1 << 20;

/// File that gets to the disk in small steps while it is written.
pub(super) struct PacedFile {
    file: File,
    unsynced: usize,
}

impl PacedFile {
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        Ok(Self { file: File::create(path)?, unsynced: 0 })
    }

    /// Waits until the whole file is on disk.
    pub(super) fn finish(self) -> io::Result<()> {
        self.file.sync_all()
    }
}

impl Write for PacedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unsynced >= SYNC_EVERY {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        let written = self.file.write(bytes)?;
        self.unsynced += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// File that is deleted when nothing uses it any more.
pub(crate) struct TemporaryFile(pub(crate) PathBuf);

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        // A file that can't be deleted now is deleted when the node starts again.
        let _ = remove(&self.0);
    }
}

/// Deletes a file. Another thread frees its disk space, because that takes long for a large file.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    // The file system frees the space when the file is closed.
    let file = File::open(path)?;
    std::fs::remove_file(path)?;
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        base_task::critical("file removal").spawn_on(&runtime, crate::off_thread::off_thread(move || drop(file)));
    }
    Ok(())
}
