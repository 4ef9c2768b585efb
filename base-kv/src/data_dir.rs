//! Locks a node's data directory and checks that it belongs to this node and that this build can read its Raft logs.

use crate::engine::EngineError;
use base_kv_api::{FIRST_LOG_FORMAT, KvError, NEWEST_LOG_FORMAT};
use base_types::NodeId;
use parking_lot::Mutex;
use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

/// Data directory that this process has locked.
pub(crate) struct DataDir {
    /// Lock file; the directory stays locked as long as this file is open.
    _lock: File,
    path: PathBuf,
    node: NodeId,
    marks: Mutex<Marks>,
}

/// The two versions of the Raft log format in the `FORMAT` file of a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Marks {
    /// Version of the Raft log format that a build must be able to read. Other builds refuse to open the directory.
    pub(crate) sealed: u32,
    /// Newest version of the Raft log format that this node may write.
    pub(crate) writes: u32,
}

/// Reason why a node's key-value store, or one of its ranges, can't be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// Another process uses the data directory. Nothing in it was changed.
    #[error("the data directory {} is in use by another process; stop that process or use another directory", path.display())]
    InUse {
        /// Path of the data directory.
        path: PathBuf,
    },
    /// The data directory was written by another program, or by a version of Hermod whose format this build can't read.
    /// Nothing in it was changed.
    #[error("the format of the data directory {} is not supported: {found}; this build reads and writes {wanted}", path.display())]
    Format {
        /// Path of the data directory.
        path: PathBuf,
        /// Format found in the directory.
        found: String,
        /// Formats that this build reads and writes.
        wanted: String,
    },
    /// The data directory belongs to another node. Nothing in it was changed.
    #[error("the data directory {} belongs to node {found}, but this is node {node}; start each node with its own directory", path.display())]
    OtherNode {
        /// Path of the data directory.
        path: PathBuf,
        /// Id of the node that owns the directory.
        found: String,
        /// Id of this node.
        node: NodeId,
    },
    /// The data directory has a log entry or a value that exceeds the present [`crate::KvConfig::value_bytes`].
    #[error("the data directory {} has an entry of {bytes} bytes, which is too large to be replicated", path.display())]
    Oversized {
        /// Path of the data directory.
        path: PathBuf,
        /// Size of the entry.
        bytes: usize,
    },
    /// The file system reported an error.
    #[error("can't {doing} {}: {source}", path.display())]
    Io {
        /// Operation that failed, such as `open` or `write`.
        doing: &'static str,
        /// File or directory on which the operation failed.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The storage engine failed or found damaged data.
    #[error(transparent)]
    Engine(#[from] KvError),
    /// The range is already open or has no registered coprocessor, or the node is shutting down.
    #[error("range {range} of store {store} can't be opened: {why}")]
    Range {
        /// Name of the store that the range belongs to.
        store: &'static str,
        /// Number of the range within its store.
        range: u64,
        /// Reason why the range can't be opened.
        why: &'static str,
    },
}

const FORMAT: &str = "FORMAT";
const MAGIC: &str = "hermod-kv";
const WRITES: &str = "writes ";

/// Names that only this crate creates in a data directory. A directory that has one of them but no `FORMAT` file is
/// refused and left unchanged.
const OURS: [&str; 3] = ["log", "ranges", "staging"];

impl From<EngineError> for OpenError {
    fn from(error: EngineError) -> Self {
        match error {
            EngineError::Failed(error) => Self::Engine(error),
            damaged => Self::Engine(KvError { doing: "open a damaged database", cause: damaged.to_string() }),
        }
    }
}

impl DataDir {
    /// Locks the data directory, and checks that its format is supported and that it belongs to this node. A new
    /// directory gets a `FORMAT` file.
    pub(crate) fn open(path: &Path, node: NodeId) -> Result<Self, OpenError> {
        let io = |doing, path: &Path| {
            let path = path.to_owned();
            move |source| OpenError::Io { doing, path, source }
        };
        std::fs::create_dir_all(path).map_err(io("create", path))?;
        let lock_path = path.join("LOCK");
        let lock = OpenOptions::new().create(true).truncate(false).write(true).open(&lock_path);
        let lock = lock.map_err(io("open", &lock_path))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(OpenError::InUse { path: path.to_owned() }),
            Err(TryLockError::Error(source)) => return Err(io("lock", &lock_path)(source)),
        }
        let format_path = path.join(FORMAT);
        let wanted = format!("{MAGIC} {FIRST_LOG_FORMAT} to {NEWEST_LOG_FORMAT}");
        let other = |found| OpenError::Format { path: path.to_owned(), found, wanted };
        let marks = match std::fs::read_to_string(&format_path) {
            Ok(text) => {
                let (first, rest) = text.split_once('\n').unwrap_or((&text, ""));
                let (magic, owner) = first.trim_end().split_once(" node ").unwrap_or((first.trim_end(), ""));
                let sealed = magic.strip_prefix(MAGIC).and_then(|number| number.trim_start().parse().ok());
                let sealed = sealed.filter(|format| (FIRST_LOG_FORMAT..=NEWEST_LOG_FORMAT).contains(format));
                let Some(sealed) = sealed else {
                    return Err(other(format!("{:?}", magic.chars().take(64).collect::<String>())));
                };
                if owner != node.to_string() {
                    return Err(OpenError::OtherNode { path: path.to_owned(), found: owner.to_owned(), node });
                }
                let writes = rest.trim_end().strip_prefix(WRITES).and_then(|number| number.parse().ok());
                Marks { sealed, writes: writes.unwrap_or(FIRST_LOG_FORMAT).min(sealed) }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if let Some(left) = OURS.iter().find(|name| path.join(name).exists()) {
                    return Err(other(format!("it has {left:?} but no {FORMAT} file")));
                }
                // The data directory is new, so no older build needs to be able to open it.
                let marks = Marks { sealed: NEWEST_LOG_FORMAT, writes: FIRST_LOG_FORMAT };
                base_files::replace(&format_path, marks.text(node).as_bytes()).map_err(io("write", &format_path))?;
                marks
            }
            Err(error) => return Err(io("read", &format_path)(error)),
        };
        Ok(Self { _lock: lock, path: path.to_owned(), node, marks: Mutex::new(marks) })
    }

    pub(crate) fn marks(&self) -> Marks {
        *self.marks.lock()
    }

    /// Raises the versions of the Raft log format in the `FORMAT` file, first on disk and then in memory. If a version
    /// changes, the call blocks for two fsyncs.
    pub(crate) fn raise(&self, to: Marks) -> Result<(), OpenError> {
        self.change(|marks| Marks { sealed: marks.sealed.max(to.sealed), writes: marks.writes.max(to.writes) })
    }

    /// Like [`Self::raise`], but lowers the version that this node may write. The seal stays.
    pub(crate) fn lower(&self, writes: u32) -> Result<(), OpenError> {
        self.change(|marks| Marks { writes: marks.writes.min(writes), ..marks })
    }

    fn change(&self, change: impl FnOnce(Marks) -> Marks) -> Result<(), OpenError> {
        let mut marks = self.marks.lock();
        let changed = change(*marks);
        if changed != *marks {
            let path = self.path.join(FORMAT);
            let written = base_files::replace(&path, changed.text(self.node).as_bytes());
            written.map_err(|source| OpenError::Io { doing: "write", path, source })?;
            *marks = changed;
        }
        Ok(())
    }
}

impl Marks {
    fn text(self, node: NodeId) -> String {
        format!("{MAGIC} {} node {node}\n{WRITES}{}\n", self.sealed, self.writes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_opened_once_and_again_after_it_was_let_go() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(dir.path(), NodeId(1)).unwrap();
        assert!(matches!(DataDir::open(dir.path(), NodeId(1)), Err(OpenError::InUse { .. })));
        drop(data_dir);
        DataDir::open(dir.path(), NodeId(1)).unwrap();
    }

    #[test]
    fn another_format_another_node_and_a_headless_directory_are_refused_untouched() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDir::open(dir.path(), NodeId(1)).unwrap());
        assert!(matches!(DataDir::open(dir.path(), NodeId(2)), Err(OpenError::OtherNode { .. })));
        std::fs::write(dir.path().join(FORMAT), "hermod-kv 99 node 1").unwrap();
        let error = DataDir::open(dir.path(), NodeId(1)).err().unwrap();
        assert!(error.to_string().contains("hermod-kv 99"), "{error}");
        std::fs::remove_file(dir.path().join(FORMAT)).unwrap();
        std::fs::create_dir(dir.path().join("ranges")).unwrap();
        assert!(matches!(DataDir::open(dir.path(), NodeId(1)), Err(OpenError::Format { .. })));
        assert!(!dir.path().join(FORMAT).exists());
    }

    #[test]
    fn a_directory_of_the_first_release_stays_readable_for_it_until_its_marks_are_raised() {
        let dir = tempfile::tempdir().unwrap();
        let released = format!("hermod-kv 1 node {}\n", NodeId(1));
        std::fs::write(dir.path().join(FORMAT), &released).unwrap();
        let data_dir = DataDir::open(dir.path(), NodeId(1)).unwrap();
        assert_eq!(data_dir.marks(), Marks { sealed: 1, writes: 1 });
        assert_eq!(std::fs::read_to_string(dir.path().join(FORMAT)).unwrap(), released);
        data_dir.raise(Marks { sealed: 2, writes: 0 }).unwrap();
        let text = std::fs::read_to_string(dir.path().join(FORMAT)).unwrap();
        assert!(text.starts_with("hermod-kv 2 node "), "the first release accepts {text:?}");
        data_dir.raise(Marks { sealed: 2, writes: 2 }).unwrap();
        drop(data_dir);
        assert_eq!(DataDir::open(dir.path(), NodeId(1)).unwrap().marks(), Marks { sealed: 2, writes: 2 });
    }
}
