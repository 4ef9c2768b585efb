//! File systems that fill up, stall, or lose unsynced writes as in a power cut.

use rustix::fs::{FallocateFlags, fallocate, statvfs};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tempfile::TempDir;

/// Ext4 file system on a loop device. It can lose unsynced writes, to simulate a power cut.
#[derive(Debug)]
pub struct Disk {
    scratch: TempDir,
}

impl Disk {
    /// Creates a file system with a size in bytes, and mounts it.
    ///
    /// # Errors
    /// The process lacks root, loop devices or mkfs.ext4.
    pub fn new(bytes: u64) -> io::Result<Self> {
        let disk = Self { scratch: TempDir::with_prefix("hermod-disk-")? };
        File::create(disk.image())?.set_len(bytes)?;
        std::fs::create_dir(disk.path())?;
        run(Command::new("mkfs.ext4").args(["-q", "-F"]).arg(disk.image()))?;
        disk.mount()?;
        Ok(disk)
    }

    /// Returns the mount point.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.scratch.path().join("mnt")
    }

    fn image(&self) -> PathBuf {
        self.scratch.path().join("image")
    }

    /// Mounts the file system again.
    ///
    /// # Errors
    /// The operating system refuses to mount it.
    pub fn mount(&self) -> io::Result<()> {
        run(Command::new("mount").args(["-o", "loop"]).arg(self.image()).arg(self.path()))
    }

    /// Unmounts the file system. No process may use it any more.
    ///
    /// # Errors
    /// The file system is in use.
    pub fn unmount(&self) -> io::Result<()> {
        run(Command::new("umount").arg(self.path()))?;
        // A mount namespace that was created meanwhile has a copy of the mount. It would keep the file system alive, so
        // that the next mount would still be shut down. Removing the directory detaches all copies.
        std::fs::remove_dir(self.path())?;
        std::fs::create_dir(self.path())
    }

    /// Creates a file that takes so much space that `percent` of the file system are in use.
    ///
    /// # Errors
    /// The file can't be created.
    pub fn fill(&self, percent: u64) -> io::Result<()> {
        let state = statvfs(self.path())?;
        let used = state.f_blocks - state.f_bfree;
        // Root may also use the reserved blocks, so a full disk has none of these left.
        let blocks = if percent < 100 { (used + state.f_bavail) * percent / 100 } else { state.f_blocks };
        let bytes = blocks.saturating_sub(used).max(1) * state.f_frsize;
        match fallocate(File::create(self.ballast())?, FallocateFlags::empty(), 0, bytes) {
            Ok(()) | Err(rustix::io::Errno::NOSPC) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Deletes the file of [`Self::fill`].
    ///
    /// # Errors
    /// The file does not exist.
    pub fn free(&self) -> io::Result<()> {
        std::fs::remove_file(self.ballast())
    }

    fn ballast(&self) -> PathBuf {
        self.path().join("ballast")
    }

    /// Blocks all writes while `meanwhile` runs.
    ///
    /// # Errors
    /// `fsfreeze` is missing, or `meanwhile` fails.
    pub fn stall(&self, meanwhile: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        run(Command::new("fsfreeze").arg("--freeze").arg(self.path()))?;
        let result = meanwhile();
        run(Command::new("fsfreeze").arg("--unfreeze").arg(self.path())).and(result)
    }

    /// Makes every further write fail (`EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH`). Earlier writes are
    /// lost, unless fsync or the journal has brought them to the disk.
    ///
    /// # Errors
    /// python3 is missing, or the process lacks the permission.
    pub fn shut_down(&self) -> io::Result<()> {
        const SHUTDOWN: &str = "import fcntl, os, struct, sys\n\
             fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587d, struct.pack('I', 2))";
        run(Command::new("python3").args(["-c", SHUTDOWN]).arg(self.path()))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = self.unmount();
    }
}

/// Runs a tool to its end. The error contains the tool's error output.
pub(crate) fn run(command: &mut Command) -> io::Result<()> {
    let output = command.stdin(Stdio::null()).output()?;
    if output.status.success() {
        return Ok(());
    }
    let program = Path::new(command.get_program()).display().to_string();
    Err(io::Error::other(format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim())))
}
