//! `hermod user import`: copies the users in a file to the cluster.

use super::{emqx, in_file};
use crate::node::Node;
use crate::{CliError, output};
use base_files::FileError;
use management::words::{count, grouped};
use mqtt_auth::{Users, UsersError};
use serde_json::{Value, json};
use std::collections::HashSet;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::{Duration, Instant};

/// Number of users that one request imports.
const AT_ONCE: usize = 1000;
/// Time before the first line about the progress, and between two lines.
const REPORT_EVERY: Duration = Duration::from_secs(2);

/// Name and password hash of a user.
type Entry<'a> = (&'a str, &'a str);

/// Time of the last line about the progress.
struct Progress(Instant);

impl Progress {
    fn report(&mut self, line: impl FnOnce() -> String) {
        if self.0.elapsed() >= REPORT_EVERY {
            self.0 = Instant::now();
            output::note(line());
        }
    }
}

/// Checks the whole file, and then imports its users in their order.
pub(super) fn import(node: &Node, path: &Path, emqx_hash: Option<&emqx::Hashing>) -> Result<(), CliError> {
    let mut progress = Progress(Instant::now());
    let text = base_files::read(path).map_err(|error| match error {
        FileError::Text(_) if is_gzip(path) => CliError::Import(format!(
            "{} is a compressed archive. If it is from `emqx ctl data export`, print the users with `{}` instead",
            path.display(),
            emqx::EXPORT
        )),
        error => in_file(path)(error.into()),
    })?;
    let checked = |users: usize| progress.report(|| format!("checked {}", count(users as u64, "user")));
    let converted;
    let users: Vec<Entry<'_>> = if emqx::is_one(&text) {
        converted = emqx::read(&text, emqx_hash, checked)
            .map_err(|why| CliError::Import(format!("{}: {why}", path.display())))?;
        if let Some(listener) = emqx::listener_of(&text) {
            output::warn(format_args!(
                "EMQX accepts these users only at its listener {listener:?}, but Hermod accepts them wherever it uses \
                 `clusterUsers`; to keep them from other listeners, give those their own `auth` section"
            ));
        }
        for user in converted.iter().filter(|user| user.is_superuser) {
            output::warn(format_args!(
                "{:?} is a superuser in EMQX, but the access rules apply to it here; `hermod user rules` can allow more",
                user.name
            ));
        }
        converted.iter().map(|user| (user.name.as_str(), user.hash.as_str())).collect()
    } else {
        read(&text, checked).map_err(in_file(path))?
    };
    send(node, &users, &mut progress)?;
    output::line(format_args!("copied {} of {} to the cluster", count(users.len() as u64, "user"), path.display()))
}

fn is_gzip(path: &Path) -> bool {
    let mut start = [0; 2];
    File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok() && start == [0x1f, 0x8b]
}

/// Reads a users file. Passes the number of users so far to `progress`.
fn read(text: &str, mut progress: impl FnMut(usize)) -> Result<Vec<Entry<'_>>, UsersError> {
    let (mut users, mut names) = (Vec::new(), HashSet::new());
    for entry in Users::entries(text) {
        let (line, name, hash) = entry?;
        if !names.insert(name) {
            return Err(UsersError::Twice { line, name: name.to_owned() });
        }
        users.push((name, hash));
        progress(users.len());
    }
    Ok(users)
}

fn send(node: &Node, users: &[Entry<'_>], progress: &mut Progress) -> Result<(), CliError> {
    // If the first write failed for one of these reasons, its outcome would be unknown.
    if let Err(error @ (CliError::Token { .. } | CliError::Api { .. })) = node.get("/api/v1/users?limit=1") {
        return Err(error);
    }
    // After a signal, the current request is completed, so that its outcome is known.
    let (mut is_interrupted, mut done) = (node.catch_interrupts()?, 0);
    for some in users.chunks(AT_ONCE) {
        if is_interrupted() {
            return Err(CliError::Import(format!("the import was interrupted\n{}", changes(users, done, ""))));
        }
        let body: Value = some.iter().map(|(name, hash)| json!({ "name": name, "passwordHash": hash })).collect();
        if let Err(error) = node.post("/api/v1/users/import", &body) {
            return Err(CliError::Import(format!("{error}\n{}", changes(users, done, &in_doubt(some, &error)))));
        }
        done += some.len();
        progress.report(|| format!("imported {} of {}", grouped(done as u64), count(users.len() as u64, "user")));
    }
    Ok(())
}

/// Describes what a request that has failed may have changed. Returns an empty text if it has changed nothing.
fn in_doubt(request: &[Entry<'_>], error: &CliError) -> String {
    let (Some((first, _)), Some((last, _))) = (request.first(), request.last()) else { return String::new() };
    match error {
        CliError::Answered { status: 424, .. } => {
            format!(" The failed request began with {first:?}; the error says how many of its users were imported.")
        }
        CliError::Answered { status: ..500, .. } => String::new(),
        _ => format!(" The users from {first:?} to {last:?} may have been imported, wholly or in part."),
    }
}

/// Describes the effect of an import that has ended after `done` users. `doubt` is the result of [`in_doubt`].
fn changes(users: &[Entry<'_>], done: usize, doubt: &str) -> String {
    let imported = match users[..done].last() {
        None if doubt.is_empty() => return "No user was changed.".to_owned(),
        None => "The first request failed.".to_owned(),
        Some((last, _)) => format!(
            "The first {} of the {} users in the file were imported, up to {last:?}.",
            grouped(done as u64),
            grouped(users.len() as u64)
        ),
    };
    format!("{imported}{doubt} No other user was changed. It is safe to repeat the import.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_import_says_what_it_has_changed() {
        let users = [("c", ""), ("b", ""), ("a", "")];
        let after = |done: usize, status, why: &str| {
            let error = CliError::Answered { api: String::new(), status, why: why.to_owned() };
            changes(&users, done, &in_doubt(&users[done..], &error))
        };
        assert_eq!(after(0, 400, "full"), "No user was changed.");
        let refused = after(1, 400, "full");
        assert!(refused.starts_with("The first 1 of the 3 users in the file were imported, up to \"c\". No other"));
        assert!(after(1, 424, "full").contains("began with \"b\""));
        assert!(after(0, 503, "no quorum").contains("from \"c\" to \"a\" may have been imported"));
    }
}
