//! The users file, with one user name and password hash on each line: reads, edits and writes it.

use crate::accounts::Accounts;
use crate::mosquitto::MosquittoHash;
use crate::password::{PasswordError, check_hash};
use base_files::{Draft, FileError};
use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io::{self, Write};
use std::ops::Bound;
use std::path::Path;

/// Reason why a users file can't be read or written, or a user can't be changed in it.
#[derive(Debug, thiserror::Error)]
pub enum UsersError {
    /// The file cannot be written.
    #[error("cannot write the users file: {0}")]
    Write(#[from] io::Error),
    /// The file cannot be read.
    #[error(transparent)]
    Read(#[from] FileError),
    /// A line doesn't have the form `name:hash`.
    #[error("line {line} of the users file must be `name:hash`, without spaces around the name")]
    NoUser {
        /// Line number, counted from 1.
        line: usize,
    },
    /// The password hash on a line can't be used.
    #[error("line {line} of the users file: {source}")]
    Hash {
        /// Line number, counted from 1.
        line: usize,
        /// Reason why the hash can't be used.
        source: PasswordError,
    },
    /// A user name appears on two lines.
    #[error("line {line} of the users file: user {name:?} has a line already")]
    Twice {
        /// Number of the line on which the user name appears again, counted from 1.
        line: usize,
        /// User name that appears twice.
        name: String,
    },
    /// A user name contains characters that the users file can't hold, or it is empty or too long.
    #[error(
        "a user name must have 1 to 65535 bytes, no control characters, no `#` at its start and no spaces around it"
    )]
    Name,
    /// A user with this name already exists.
    #[error("user {0:?} exists already; change the password with `hermod user passwd`")]
    Exists(String),
    /// No user has this name.
    #[error("the users file has no user {0:?}")]
    Missing(String),
}

/// A users file. Each line has the form `name:hash`, with the password hash in PHC format (`$argon2id$…`). A
/// `password_file` of Mosquitto is a users file too, with other hashes. Empty lines, and lines that start with `#`, are
/// kept as they are.
#[derive(Clone, Debug, Default)]
pub struct Users {
    lines: Vec<String>,
    /// Password hash and index of the line in the file, for each user name.
    users: BTreeMap<String, (usize, String)>,
}

impl Users {
    /// Parses the text of a users file.
    ///
    /// # Errors
    /// Returns an error for the first line that contains a mistake.
    pub fn parse(text: &str) -> Result<Self, UsersError> {
        let mut users = Self { lines: text.lines().map(str::to_owned).collect(), ..Self::default() };
        for entry in Self::entries(text) {
            let (line, name, hash) = entry?;
            if users.users.insert(name.to_owned(), (line - 1, hash.to_owned())).is_some() {
                return Err(UsersError::Twice { line, name: name.to_owned() });
            }
        }
        Ok(users)
    }

    /// Returns the line number, name and password hash of each user in the text of a users file, without copying them.
    /// Unlike [`Self::parse`], it does not notice a name that appears twice.
    pub fn entries(text: &str) -> impl Iterator<Item = Result<(usize, &str, &str), UsersError>> {
        // Mosquitto skips lines without a colon, and spaces around the colon.
        let is_mosquitto = text.lines().any(|line| line.split(':').any(|hash| MosquittoHash::is_one(hash.trim())));
        // Spaces at the end of a line are invisible, and no hash ends with one.
        let lines = (1_usize..).zip(text.lines().map(str::trim_end));
        let lines = lines.filter(move |(_, line)| {
            !(line.is_empty() || line.trim_start().starts_with('#') || is_mosquitto && !line.contains(':'))
        });
        lines.map(move |(number, line)| {
            // A user name may contain colons, but a hash contains none.
            let (name, hash) = line.rsplit_once(':').ok_or(UsersError::NoUser { line: number })?;
            let (name, hash) = if is_mosquitto { (name.trim(), hash.trim()) } else { (name, hash) };
            if !is_name(name) {
                return Err(UsersError::NoUser { line: number });
            }
            check_hash(hash).map_err(|source| UsersError::Hash { line: number, source })?;
            Ok((number, name, hash))
        })
    }

    /// Reads a users file.
    ///
    /// # Errors
    /// Returns an error when the file can't be read or contains a mistake.
    pub fn read(path: &Path) -> Result<Self, UsersError> {
        Self::parse(&base_files::read(path)?)
    }

    /// Writes the users file, whole or not at all. An existing file keeps its owner and mode. A new one is readable
    /// only for its owner.
    ///
    /// # Errors
    /// Returns an error when the file can't be written; the existing one then stays unchanged.
    pub fn write(&self, path: &Path) -> Result<(), UsersError> {
        Ok(self.write_draft(begin_draft(path)?, path)?)
    }

    /// Reads a users file, changes it, and writes it like [`Self::write`]. Returns the new users. A missing file counts
    /// as empty. Concurrent edits wait for each other, so that none is lost.
    ///
    /// # Errors
    /// Returns an error when the file can't be read or written, or when `change` fails; the file then stays unchanged.
    pub fn edit(path: &Path, change: impl FnOnce(&mut Self) -> Result<(), UsersError>) -> Result<Self, UsersError> {
        let draft = begin_draft(path)?;
        let mut users = if path.try_exists()? { Self::read(path)? } else { Self::default() };
        change(&mut users)?;
        users.write_draft(draft, path)?;
        Ok(users)
    }

    fn write_draft(&self, draft: Draft, path: &Path) -> io::Result<()> {
        if let Ok(before) = path.metadata() {
            keep_owner(draft.file(), &before)?;
            draft.file().set_permissions(before.permissions())?;
        }
        let mut text = self.lines.join("\n");
        if !text.is_empty() {
            text.push('\n');
        }
        draft.file().write_all(text.as_bytes())?;
        draft.complete()
    }

    /// Returns the hash of a user's password.
    #[must_use]
    pub fn hash(&self, name: &str) -> Option<&str> {
        self.users.get(name).map(|(_, hash)| hash.as_str())
    }

    /// Returns all user names in alphabetical order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.users.keys().map(String::as_str)
    }

    /// Returns whether the file has no users.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.users.is_empty()
    }

    /// Adds a user.
    ///
    /// # Errors
    /// Returns an error when a user with this name exists, or when the file can't hold the name.
    pub fn add(&mut self, name: &str, hash: &str) -> Result<(), UsersError> {
        if !is_name(name) {
            return Err(UsersError::Name);
        }
        if self.users.contains_key(name) {
            return Err(UsersError::Exists(name.to_owned()));
        }
        self.users.insert(name.to_owned(), (self.lines.len(), hash.to_owned()));
        self.lines.push(format!("{name}:{hash}"));
        Ok(())
    }

    /// Replaces the password hash of a user.
    ///
    /// # Errors
    /// Returns an error when no user has this name.
    pub fn change(&mut self, name: &str, hash: &str) -> Result<(), UsersError> {
        let (line, old) = self.users.get_mut(name).ok_or_else(|| UsersError::Missing(name.to_owned()))?;
        if let Some(text) = self.lines.get_mut(*line) {
            *text = format!("{name}:{hash}");
        }
        hash.clone_into(old);
        Ok(())
    }

    /// Removes a user.
    ///
    /// # Errors
    /// Returns an error when no user has this name.
    pub fn remove(&mut self, name: &str) -> Result<(), UsersError> {
        let (gone, _) = self.users.remove(name).ok_or_else(|| UsersError::Missing(name.to_owned()))?;
        self.lines.remove(gone);
        for (line, _) in self.users.values_mut().filter(|(line, _)| *line > gone) {
            *line -= 1;
        }
        Ok(())
    }
}

impl Accounts for Users {
    fn hash(&self, name: &str) -> Option<&str> {
        self.hash(name)
    }

    /// Returns the password hash of the user whose name follows next in alphabetical order. Users with similar names
    /// usually have hashes of the same cost.
    fn hash_near(&self, name: &str) -> Option<&str> {
        let mut after = self.users.range::<str, _>((Bound::Included(name), Bound::Unbounded));
        after.next().or_else(|| self.users.last_key_value()).map(|(_, (_, hash))| hash.as_str())
    }

    fn has(&self, name: &str) -> bool {
        self.users.contains_key(name)
    }
}

/// Begins to replace a users file. If the path is a symbolic link, the link stays and its target is replaced.
fn begin_draft(path: &Path) -> io::Result<Draft> {
    Draft::begin(&path.canonicalize().unwrap_or_else(|_| path.to_owned()))
}

/// Sets the owner and group of a new file to those of the file that it replaces, so that the broker can still read it
/// after an administrator has changed it.
#[cfg(unix)]
fn keep_owner(file: &File, like: &Metadata) -> io::Result<()> {
    use std::os::unix::fs::{MetadataExt, fchown};
    let mine = file.metadata()?;
    if (mine.uid(), mine.gid()) == (like.uid(), like.gid()) {
        return Ok(());
    }
    fchown(file, Some(like.uid()), Some(like.gid())).map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("cannot keep the owner of the users file; run the command as that owner or as root ({error})"),
        )
    })
}

#[cfg(not(unix))]
fn keep_owner(_: &File, _: &Metadata) -> io::Result<()> {
    Ok(())
}

fn is_name(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= 65_535
        && name.trim() == name
        && !name.starts_with('#')
        && !name.chars().any(char::is_control)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{HashCost, hash_password};

    fn hash() -> String {
        hash_password(b"x", HashCost::minimal()).unwrap()
    }

    #[test]
    fn editing_keeps_what_it_does_not_touch() {
        let (one, two) = (hash(), hash());
        let mut users = Users::parse(&format!("# staff\nann:{one}\n\nbob:b:{one}\n")).unwrap();
        users.add("eve", &two).unwrap();
        users.change("ann", &two).unwrap();
        users.remove("bob:b").unwrap();
        assert!(matches!(users.add("ann", &one), Err(UsersError::Exists(_))));
        assert!(matches!(users.remove("bob"), Err(UsersError::Missing(_))));
        users.change("eve", &one).unwrap();

        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("users");
        users.write(&path).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), format!("# staff\nann:{two}\n\neve:{one}\n"));
        assert_eq!(Users::read(&path).unwrap().names().collect::<Vec<_>>(), ["ann", "eve"]);
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[cfg(unix)]
    #[test]
    fn a_changed_file_keeps_its_mode_and_the_links_to_it() {
        use std::os::unix::fs::PermissionsExt;
        let directory = tempfile::tempdir().unwrap();
        let (path, link) = (directory.path().join("users"), directory.path().join("link"));
        let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
        let mut users = Users::default();
        users.add("ann", &hash()).unwrap();
        users.write(&path).unwrap();
        assert_eq!(mode(&path), 0o600);
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
        std::os::unix::fs::symlink("users", &link).unwrap();
        users.add("bob", &hash()).unwrap();
        users.write(&link).unwrap();
        assert!(std::fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(Users::read(&path).unwrap().names().count(), 2);
        assert_eq!(mode(&path), 0o640);
    }

    #[test]
    fn a_file_is_read_however_an_editor_saved_it() {
        let (one, two) = (hash(), hash());
        let text = format!("ann:{one}  \n  # staff\n\nbob:{two}\n");
        let utf16: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.clone().into_bytes(), format!("\u{feff}{text}").replace('\n', "\r\n").into_bytes(), utf16] {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(file.path(), bytes).unwrap();
            let users = Users::read(file.path()).unwrap();
            assert_eq!((users.hash("ann"), users.hash("bob")), (Some(&*one), Some(&*two)));
        }
    }

    #[test]
    fn a_password_file_is_read_as_mosquitto_reads_it() {
        let hash = format!("$6$c2FsdA==${}==", "A".repeat(86));
        let users = Users::parse(&format!("the house\n ann : {hash}\n")).unwrap();
        assert_eq!((users.names().count(), users.hash("ann")), (1, Some(&*hash)));
    }

    #[test]
    fn lines_that_are_no_users_are_refused() {
        let hash = hash();
        for (text, part) in [
            ("ann", "line 1 of the users file must be"),
            ("\nann:secret", "line 2 of the users file: "),
            (&*format!(":{hash}"), "line 1 of the users file must be"),
            (&*format!("ann:{hash}\nann:{hash}"), "line 2 of the users file: user \"ann\" has a line already"),
        ] {
            let error = Users::parse(text).unwrap_err().to_string();
            assert!(error.contains(part), "{error}");
        }
        for name in ["", "#a", "a\nb", " a", "a\u{7f}"] {
            assert!(matches!(Users::default().add(name, &hash), Err(UsersError::Name)), "{name:?}");
        }
    }
}
