//! Checks the files with users, bans and other settings before the node starts. Without their content, a banned client
//! could connect (P8).

use super::gossiped::names;
use crate::cluster::{shared_settings, shared_users};
use metadata_store::Queue;
use std::io;
use std::path::{Path, PathBuf};

/// File with settings that keeps the node from starting.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FileError {
    /// The file is probably intact.
    #[error("can't read {}: {error}", path.display())]
    Unreadable { path: PathBuf, error: io::Error },
    #[error(
        "the file {} is damaged, and without it this node could admit banned or removed clients. Replace it with the \
         same file from a current member of this cluster, not from an evicted node. If no member has it, delete it, \
         and then review the users, tokens, bans, tenants and bridges",
        .0.display()
    )]
    DamagedRows(PathBuf),
    #[error(
        "the file {} is damaged, and may contain bans or removals that are not committed yet. Delete it, and repeat \
         the changes that were reported as pending",
        .0.display()
    )]
    DamagedQueue(PathBuf),
}

/// Fails if a file with [gossiped](super::gossiped) rows or pending changes is unreadable or damaged. Changes no file.
pub(crate) fn check_files(data_dir: &Path) -> Result<(), FileError> {
    for path in names().map(|name| shared_settings::file(name, data_dir)) {
        check(path, shared_settings::is_readable, FileError::DamagedRows)?;
    }
    for path in shared_users::files(data_dir) {
        check(path, shared_users::is_readable, FileError::DamagedRows)?;
    }
    check(data_dir.join(Queue::FILE), |bytes| Queue::decode(bytes).is_some(), FileError::DamagedQueue)
}

fn check(path: PathBuf, is_intact: fn(&[u8]) -> bool, damaged: fn(PathBuf) -> FileError) -> Result<(), FileError> {
    match std::fs::read(&path) {
        Ok(bytes) if !is_intact(&bytes) => Err(damaged(path)),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(FileError::Unreadable { path, error }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_cannot_be_opened_is_an_error_and_an_absent_one_is_not() {
        for name in [shared_users::FOLDER, "bans.json", Queue::FILE] {
            let directory = tempfile::tempdir().unwrap();
            check_files(directory.path()).unwrap();
            // Unlike a lack of permission, a loop stops root too.
            let link = directory.path().join(name);
            std::os::unix::fs::symlink(&link, &link).unwrap();
            let error = check_files(directory.path()).unwrap_err();
            assert!(matches!(&error, FileError::Unreadable { path, .. } if path.starts_with(&link)), "{error}");
        }
    }

    #[test]
    fn each_damaged_file_is_named() {
        for name in ["tokens.json", "bans.json", "tenants.json", "bridges.json", "users/63.json", Queue::FILE] {
            let directory = tempfile::tempdir().unwrap();
            std::fs::create_dir(directory.path().join(shared_users::FOLDER)).unwrap();
            std::fs::write(directory.path().join(name), "").unwrap();
            let text = check_files(directory.path()).unwrap_err().to_string();
            assert!(text.contains(&format!("{name} is damaged")), "{text}");
        }
    }
}
