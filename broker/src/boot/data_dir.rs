//! Explains to an operator why a data directory can't be used.

use crate::metadata::FileError;
use base_cluster::IdentityError;
use base_kv::{ExecuteError, OpenError};
use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Data directory that can't be used. The text is one line with the directory, the cause and the remedy.
#[derive(Debug)]
pub(crate) struct Unusable {
    directory: PathBuf,
    cause: Cause,
    /// Error of the operating system or the storage engine. With [`Cause::Explained`], the complete text for the
    /// operator.
    detail: String,
}

#[derive(Debug, PartialEq, Eq)]
enum Cause {
    /// The text in `Unusable::detail` already names the cause and the remedy, so nothing is added to it.
    Explained,
    DiskFull,
    DiskFailing,
    ReadOnly,
    /// The user of this process has no permission to read or write the data directory or a file in it.
    Denied {
        user: u32,
        /// File or directory that belongs to another user, and the id of that user. `None` if [`of_another_user`] found
        /// none.
        found: Option<(PathBuf, u32)>,
    },
    Damaged {
        /// Whether other nodes have copies of the data.
        in_cluster: bool,
    },
    Unknown,
}

impl Unusable {
    pub(super) fn identity(directory: &Path, in_cluster: bool, error: &IdentityError) -> Self {
        if matches!(error, IdentityError::InUse { .. }) {
            let detail = format!(
                "another process uses the data directory {}; stop that process, or set another `dataDir`",
                directory.display()
            );
            return Self { directory: directory.to_owned(), cause: Cause::Explained, detail };
        }
        Self::new(directory, in_cluster, error.to_string())
    }

    pub(super) fn stores(directory: &Path, in_cluster: bool, error: &OpenError) -> Self {
        let detail = match error {
            OpenError::InUse { .. } => error.to_string(),
            OpenError::Format { .. } => {
                format!("{error}. Start the release that wrote the directory, or set another `dataDir`")
            }
            OpenError::Oversized { .. } => format!(
                "{error}. Start this node without clusterConfig, make a backup, and restore that into a new cluster"
            ),
            OpenError::OtherNode { .. } => {
                format!("{error}. If the file `identity` in this directory was lost, restore that file")
            }
            _ => return Self::new(directory, in_cluster, error.to_string()),
        };
        Self { directory: directory.to_owned(), cause: Cause::Explained, detail }
    }

    /// The directory has only a part of a cluster's data, and the node has no `clusterConfig`.
    pub(super) fn of_cluster(directory: &Path) -> Self {
        let detail = format!(
            "the data directory {} belongs to a cluster, and other nodes have a part of its data; restore \
             clusterConfig in the configuration file",
            directory.display()
        );
        Self { directory: directory.to_owned(), cause: Cause::Explained, detail }
    }

    pub(super) fn file(directory: &Path, in_cluster: bool, error: &FileError) -> Self {
        match error {
            FileError::Unreadable { .. } => Self::new(directory, in_cluster, error.to_string()),
            FileError::DamagedRows(_) | FileError::DamagedQueue(_) => {
                Self { directory: directory.to_owned(), cause: Cause::Explained, detail: error.to_string() }
            }
        }
    }

    /// Explains why a node without a cluster can't create the Raft group (range) of a store.
    pub(super) fn range(directory: &Path, error: &ExecuteError) -> Self {
        Self::new(directory, false, error.to_string())
    }

    fn new(directory: &Path, in_cluster: bool, detail: String) -> Self {
        // RocksDB separates parts of its error messages by two spaces.
        let detail = detail.split_whitespace().collect::<Vec<_>>().join(" ").trim_end_matches('.').to_owned();
        Self { directory: directory.to_owned(), cause: cause(directory, in_cluster, &detail), detail }
    }
}

/// Finds the cause in the text of an error, because RocksDB reports errors only as text.
fn cause(directory: &Path, in_cluster: bool, detail: &str) -> Cause {
    let has = |texts: &[&str]| texts.iter().any(|text| detail.contains(text));
    if has(&["No space left on device", "Disk quota exceeded"]) {
        Cause::DiskFull
    } else if has(&["Permission denied", "Operation not permitted"]) {
        let user = rustix::process::geteuid().as_raw();
        Cause::Denied { user, found: of_another_user(directory, user) }
    } else if has(&["Read-only file system"]) {
        Cause::ReadOnly
    } else if has(&["Input/output error"]) {
        Cause::DiskFailing
    } else if has(&["empty data directory"]) {
        // The error text of a damaged Raft log already names the remedy.
        Cause::Explained
    } else if has(&["Corruption", "damaged", "log entry not found", "records of the replicas"]) {
        Cause::Damaged { in_cluster }
    } else {
        Cause::Unknown
    }
}

/// Finds a file or directory that does not belong to `user`, and returns it with its owner. Checks the data directory
/// and two levels below it, which include the files of RocksDB. If the data directory is missing, checks its nearest
/// existing parent.
fn of_another_user(directory: &Path, user: u32) -> Option<(PathBuf, u32)> {
    let owner = |path: &Path| Some(path.symlink_metadata().ok()?.uid());
    let top = directory.ancestors().find(|path| owner(path).is_some())?;
    let entries = |path: &Path| -> Vec<PathBuf> {
        std::fs::read_dir(path).into_iter().flatten().filter_map(|entry| Some(entry.ok()?.path())).collect()
    };
    let mut paths = vec![top.to_owned()];
    if top == directory {
        let children = entries(directory);
        paths.extend(children.iter().flat_map(|child| entries(child)).chain(children.iter().cloned()));
    }
    paths.into_iter().find_map(|path| owner(&path).filter(|owner| *owner != user).map(|owner| (path, owner)))
}

impl std::error::Error for Unusable {}

impl fmt::Display for Unusable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (directory, detail) = (self.directory.display(), &self.detail);
        if self.cause == Cause::Explained {
            return f.write_str(detail);
        }
        write!(f, "the data directory {directory} can't be used")?;
        match &self.cause {
            Cause::Explained => Ok(()),
            Cause::DiskFull => write!(
                f,
                ", because its disk is full ({detail}). Free space on this disk, but delete no file in the data \
                 directory; then start the node again"
            ),
            Cause::DiskFailing => write!(
                f,
                ", because its disk reports errors ({detail}). Check the disk, for example with `dmesg`, and replace it \
                 if it is broken"
            ),
            Cause::ReadOnly => write!(
                f,
                ", because its file system is read-only ({detail}). Check the disk for errors, mount the file system \
                 writable, and start the node again"
            ),
            Cause::Denied { user, found: Some((path, owner)) }
                if self.directory.starts_with(path) && *path != self.directory =>
            {
                write!(
                    f,
                    ", because user {user} can't find or create it in {}, which belongs to user {owner} \
                     ({detail}). Run `install -d -o {user} {directory}` as root, and start the node again",
                    path.display()
                )
            }
            Cause::Denied { user, found: Some((path, owner)) } => write!(
                f,
                ", because the node runs as user {user}, but {} belongs to user {owner} ({detail}). Run \
                 `chown -R {user} {directory}` as root, or start the node as the user who owns all files in it",
                path.display()
            ),
            Cause::Denied { user, found: None } => write!(
                f,
                ", because user {user} may not read or write it ({detail}). Permit this user to read and write all files \
                 in it, and start the node again"
            ),
            Cause::Damaged { in_cluster: true } => write!(
                f,
                ", because its files are damaged, for example by a power cut or a broken disk ({detail}). Move the \
                 directory away, and start the node with an empty one: it gets its data from the other nodes"
            ),
            Cause::Damaged { in_cluster: false } => write!(
                f,
                ", because its files are damaged, for example by a power cut or a broken disk ({detail}). No other node \
                 has this data: restore the directory from a backup, or move it away to start without data"
            ),
            Cause::Unknown => write!(f, ": {detail}. Correct this, or set another `dataDir`"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_files_are_explained_with_directory_cause_and_remedy() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().display().to_string();
        for (in_cluster, remedy) in [(true, "start the node with an empty one"), (false, "from a backup")] {
            let detail = "Corruption: block checksum mismatch  in ranges/000010.sst".to_owned();
            let text = Unusable::new(directory.path(), in_cluster, detail).to_string();
            for part in [&path, "files are damaged", "in ranges/000010.sst", remedy] {
                assert!(text.contains(part), "{part} is missing in {text}");
            }
            assert!(!text.contains('\n'));
        }
    }

    #[test]
    fn the_cause_is_found_in_the_text_of_rocksdb() {
        let directory = tempfile::tempdir().unwrap();
        let cause = |detail| cause(directory.path(), true, detail);
        let full = "storage error, failed to open a database: IO error: No space left on device: While appending to file: \
                    /d/log/000010.dbtmp: No space left on device";
        assert_eq!(cause(full), Cause::DiskFull);
        let denied = "IO error: While open a file for appending: /d/ranges/LOG: Permission denied";
        let user = rustix::process::geteuid().as_raw();
        assert_eq!(cause(denied), Cause::Denied { user, found: None });
        assert_eq!(cause("Corruption: checksum mismatch"), Cause::Damaged { in_cluster: true });
        assert_eq!(cause("can't open /d/LOCK: Read-only file system (os error 30)"), Cause::ReadOnly);
    }

    #[test]
    fn the_owner_of_a_foreign_directory_is_named() {
        let directory = tempfile::tempdir().unwrap();
        let (path, owner) = of_another_user(directory.path(), u32::MAX).unwrap();
        assert_eq!((path.as_path(), owner), (directory.path(), rustix::process::geteuid().as_raw()));
        let missing = directory.path().join("a/b");
        assert_eq!(of_another_user(&missing, u32::MAX).unwrap().0, directory.path());
    }
}
