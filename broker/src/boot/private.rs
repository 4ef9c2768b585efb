//! Keeps the data directory private, and a token in it for the programs of this machine that may read it.

use mqtt_auth::random_password;
use node_config::{Secret, TOKEN_FILE};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Names that a node creates in its data directory, without the endings `.json` and `.new`.
const NAMES: [&str; 15] = [
    "LOCK",
    "FORMAT",
    "identity",
    "log",
    "ranges",
    "staging",
    "clock",
    "nodes",
    "bans",
    "tokens",
    "logins",
    "users",
    "balancers",
    "history",
    TOKEN_FILE,
];
/// Beginning of the names of directories with damaged data.
const DAMAGED: &str = "damaged-";
/// Directory that a file system of its own has.
const OF_FILE_SYSTEM: &str = "lost+found";

/// Takes the permissions of other users away from everything that nodes have created in the data directory. Files that
/// somebody else has put there keep their permissions, and then the directory itself does too.
///
/// # Errors
/// Fails if other users keep a permission, for example because a file belongs to another user than this process.
pub(super) fn make_private(data_dir: &Path) -> io::Result<()> {
    let mut has_others = false;
    for entry in fs::read_dir(data_dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        let stem = name.strip_suffix(".json").or_else(|| name.strip_suffix(".new")).unwrap_or(&name);
        if NAMES.contains(&stem) || name.starts_with(DAMAGED) {
            close(&entry.path())?;
        } else if name != OF_FILE_SYSTEM {
            has_others = true;
        }
    }
    if has_others { Ok(()) } else { take_permissions(data_dir) }
}

/// Takes the permissions of other users away from a file, or from a directory and its content.
fn close(path: &Path) -> io::Result<()> {
    let kind = path.symlink_metadata()?.file_type();
    if kind.is_symlink() {
        return Ok(());
    }
    if kind.is_dir() {
        for entry in fs::read_dir(path)? {
            close(&entry?.path())?;
        }
    }
    take_permissions(path)
}

fn take_permissions(path: &Path) -> io::Result<()> {
    let mode = path.metadata()?.permissions().mode();
    if mode & 0o077 == 0 {
        return Ok(());
    }
    match fs::set_permissions(path, Permissions::from_mode(mode & 0o700)) {
        // In Kubernetes, a volume belongs to root, and its group has the permissions (`fsGroup`).
        Err(_) if mode & 0o007 == 0 => Ok(()),
        changed => changed,
    }
}

/// Reads the token in the data directory, and creates it if it is missing.
///
/// # Errors
/// Fails with the reason if the file can't be read or written.
pub(super) fn token(data_dir: &Path) -> Result<Secret, String> {
    let path = data_dir.join(TOKEN_FILE);
    if !path.exists() {
        let token = random_password().map_err(|error| error.to_string())?;
        base_files::replace(&path, format!("{token}\n").as_bytes())
            .map_err(|error| format!("{}: {error}", path.display()))?;
    }
    Secret::read(&path).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        path.metadata().unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn the_data_of_an_earlier_release_becomes_private() {
        let folder = tempfile::tempdir().unwrap();
        let (data, log) = (folder.path(), folder.path().join("log"));
        fs::create_dir(&log).unwrap();
        for (path, mode) in [(data, 0o755), (&log, 0o755)] {
            fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
        }
        for file in ["identity", "log/000004.log"] {
            fs::write(data.join(file), "x").unwrap();
            fs::set_permissions(data.join(file), Permissions::from_mode(0o644)).unwrap();
        }
        make_private(data).unwrap();
        let modes = ["", "log", "identity", "log/000004.log"].map(|name| mode(&data.join(name)));
        assert_eq!(modes, [0o700, 0o700, 0o600, 0o600]);
    }

    #[test]
    fn the_files_of_others_stay_as_they_are() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path();
        fs::set_permissions(data, Permissions::from_mode(0o755)).unwrap();
        for file in ["index.html", "identity"] {
            fs::write(data.join(file), "x").unwrap();
            fs::set_permissions(data.join(file), Permissions::from_mode(0o644)).unwrap();
        }
        make_private(data).unwrap();
        assert_eq!(["", "index.html", "identity"].map(|name| mode(&data.join(name))), [0o755, 0o644, 0o600]);
    }

    #[test]
    fn the_token_is_private_and_stays_the_same() {
        let folder = tempfile::tempdir().unwrap();
        let first = token(folder.path()).unwrap();
        assert_eq!(token(folder.path()).unwrap().expose(), first.expose());
        assert_eq!(mode(&folder.path().join(TOKEN_FILE)), 0o600);
    }
}
