//! `hermod backup` and `hermod restore`: back up the cluster to a file, and bring the data back.

mod create;
mod file;
mod only;
mod restore;

pub use restore::RestoreArgs;

use super::table::{Table, shown};
use super::{Access, output, read};
use crate::CliError;
use crate::node::Node;
use backup_file::{FileError, Glance, Head, Totals, glance};
use base_types::TenantId;
use clap::{Args, Subcommand};
use management::model::Backup;
use management::words::{count, date, duration, grouped, list, now_millis, size};
use serde_json::json;
use std::fs;
use std::path::{Path, PathBuf};

/// Back up a running cluster to a file
///
/// A backup contains all sessions (with their subscriptions and queued messages), streams, retained messages, users,
/// API tokens and all other settings made at runtime, except those of `hermod region`. Use `hermod restore` to load it
/// into an empty cluster, or part of it into a cluster that has data.
///
/// Because the file contains messages, bridge passwords, and password and token hashes, only its owner can read it.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod backup create /var/backups/hermod/monday.backup
  hermod backup create /var/backups/hermod/tuesday.backup --since /var/backups/hermod/monday.backup
  hermod backup create - | ssh vault 'cat > monday.backup'
  hermod backup create survivor.backup --without-quorum
  hermod backup list /var/backups/hermod
  hermod backup check monday.backup")]
pub struct BackupArgs {
    #[command(subcommand)]
    command: BackupCommand,
    #[command(flatten)]
    access: Access,
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    /// Create a backup
    Create {
        /// Backup file to create; `-` writes to standard output
        file: PathBuf,
        /// Store only the changes since this earlier backup. `hermod restore` then needs both files in the same
        /// directory
        #[arg(long, value_name = "FILE")]
        since: Option<PathBuf>,
        /// Back up only this tenant, for example to move it to another cluster
        #[arg(long, value_name = "NAME", value_parser = tenant, conflicts_with = "since")]
        tenant: Option<TenantId>,
        /// Exclude streams and their consumer group positions
        #[arg(long)]
        no_streams: bool,
        /// Back up what the reachable nodes have, even if the cluster has lost quorum, for example before `hermod
        /// recover`. Such a backup may be stale or incomplete
        #[arg(long)]
        without_quorum: bool,
    },
    /// List the backups in a directory
    ///
    /// This reads only the start and end of each file. Use `check` to verify a whole file.
    List {
        /// Directory with backups
        #[arg(default_value = ".")]
        directory: PathBuf,
    },
    /// Check that a backup is complete and undamaged
    Check {
        /// Backup file; `-` reads from standard input
        file: PathBuf,
    },
}

impl BackupArgs {
    /// Runs `hermod backup`.
    ///
    /// # Errors
    /// Fails if the node can't be reached or refuses the request, if a file can't be written or read, or if a backup is
    /// not complete.
    pub fn run(&self) -> Result<(), CliError> {
        match &self.command {
            BackupCommand::Create { file, since, tenant, no_streams, without_quorum } => {
                let options = [(no_streams, "streams=false"), (without_quorum, "withoutQuorum=true")];
                let query: Vec<_> =
                    options.into_iter().filter_map(|(is_set, option)| is_set.then_some(option)).collect();
                create::create(&self.access.node()?, file, since.as_deref(), tenant.as_ref(), &query.join("&"))
            }
            BackupCommand::List { directory } => self.list(directory),
            BackupCommand::Check { file } => {
                let (head, totals) = file::check(file)?;
                warn_of_gaps(&head);
                output::line(format_args!(
                    "{} is {} backup{} from {}: {}",
                    file.display(),
                    if head.without_quorum { "an undamaged" } else { "a complete" },
                    if head.cluster.is_empty() { String::new() } else { format!(" of {}", shown(&head.cluster)) },
                    date(head.at_millis),
                    content(&totals)
                ))
            }
        }
    }

    fn list(&self, directory: &Path) -> Result<(), CliError> {
        let failed = || CliError::io(format!("cannot read the directory {}", directory.display()));
        let mut found: Vec<(String, Glance)> = Vec::new();
        for entry in fs::read_dir(directory).map_err(failed())? {
            let path = entry.map_err(failed())?.path();
            let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
            if !path.is_file() {
                continue;
            }
            match glance(&path) {
                Ok(backup) => found.push((name, backup)),
                // Other files are no mistake.
                Err(FileError::Foreign | FileError::Torn { .. }) => {}
                Err(error) => output::warn(format_args!("{}: {error}", path.display())),
            }
        }
        found.sort_by(|(a, first), (b, second)| (first.head.at_millis, a).cmp(&(second.head.at_millis, b)));
        if self.access.json {
            let mut each = found.iter().map(|(name, Glance { head, totals, bytes })| {
                json!({ "file": name, "head": head, "totals": totals, "bytes": bytes })
            });
            return each.try_for_each(output::line);
        }
        let titles = ["file", "made", "cluster", "release", "size", "sessions", "waiting", "retained", "needs"];
        let mut table = Table::new(titles);
        for (name, Glance { head, totals, bytes }) in found {
            let number = |of: fn(&Totals) -> u64| {
                totals.as_ref().map_or_else(|| "incomplete".to_owned(), |totals| grouped(of(totals)))
            };
            table.row([
                name,
                date(head.at_millis) + if head.without_quorum { " (without quorum)" } else { "" },
                head.cluster,
                head.release,
                size(bytes),
                number(|totals| totals.sessions),
                number(|totals| totals.messages),
                number(|totals| totals.retained),
                head.needs.into_iter().map(|needed| needed.name).collect::<Vec<_>>().join(", "),
            ]);
        }
        if table.is_empty() {
            return output::line(format_args!("there are no backups in {}", directory.display()));
        }
        output::print(table)
    }
}

fn tenant(name: &str) -> Result<TenantId, String> {
    TenantId::new(name.to_owned()).map_err(|error| error.to_string())
}

/// Describes the content of a backup: `2 sessions with 5 waiting messages, 3 retained messages and 1 user`.
fn content(totals: &Totals) -> String {
    let Totals { sessions, messages, streams, stream_messages, .. } = *totals;
    let others = [
        (totals.retained, "retained message"),
        (totals.users, "user"),
        (totals.bans, "ban"),
        (totals.tokens, "token"),
        (totals.bridges, "bridge"),
        (totals.acls, "cluster ACL"),
        (totals.balancers, "changed balancer"),
    ];
    let others = others.into_iter().filter(|(number, _)| *number > 0).map(|(number, one)| count(number, one));
    let mut parts: Vec<String> = others.collect();
    if streams > 0 {
        parts.insert(0, format!("{} with {}", count(streams, "stream"), count(stream_messages, "message")));
    }
    if sessions > 0 || messages > 0 || parts.is_empty() {
        parts.insert(0, format!("{} with {}", count(sessions, "session"), count(messages, "waiting message")));
    }
    list(&parts)
}

/// Warns of what a backup may lack, if it was made without quorum.
fn warn_of_gaps(head: &Head) {
    if head.without_quorum {
        output::warn(
            "this backup was made without quorum, so it may be stale or incomplete: it can lack acknowledged messages \
             and changes, and contain messages that were already delivered",
        );
    }
    if head.lacks_users {
        output::warn(
            "this backup lacks all users, and may lack tokens, bans, ACL rules and other settings, because the node \
             that made it could not read its replica of them; another node may have them",
        );
    }
    if !head.missing_ranges.is_empty() {
        let numbers: Vec<_> = head.missing_ranges.iter().map(u64::to_string).collect();
        output::warn(format_args!(
            "this backup lacks all sessions and stream partitions in {} ({}), of which no replica was reachable",
            count(numbers.len() as u64, "session range"),
            list(&numbers)
        ));
    }
}

/// Names the last backup of the cluster, or says that there is none, before data may be lost. A node of an earlier
/// release knows nothing about backups.
pub(crate) fn name_last_backup(node: &Node) {
    note_last_backup(node, "There is no backup of this cluster; `hermod backup create FILE` makes one.");
}

/// Like [`name_last_backup`], for a cluster that has lost quorum.
pub(crate) fn name_last_regular_backup(node: &Node) {
    note_last_backup(node, "There is no regular backup of this cluster.");
}

fn note_last_backup(node: &Node, if_none: &str) {
    let Ok(answer) = node.get("/api/v1/backup/last") else { return };
    match read::<Option<Backup>>(answer) {
        Ok(Some(backup)) => output::note(described(&backup, now_millis())),
        Ok(None) => output::note(if_none),
        Err(_) => {}
    }
}

fn described(backup: &Backup, now: u64) -> String {
    let ago = duration(now.saturating_sub(backup.at_millis) / 1000);
    format!("The last backup is {}, made {ago} ago ({}).", shown(&backup.name), date(backup.at_millis))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_person_sees_what_a_backup_has_and_how_old_it_is() {
        let totals = Totals { sessions: 1, messages: 5000, retained: 2, users: 1, ..Totals::default() };
        assert_eq!(content(&totals), "1 session with 5,000 waiting messages, 2 retained messages and 1 user");
        assert_eq!(content(&Totals::default()), "0 sessions with 0 waiting messages");
        assert_eq!(content(&Totals { retained: 1, ..Totals::default() }), "1 retained message");
        let backup = Backup { name: "vault:/b/monday".into(), at_millis: 1_800_000_000_000, ..Backup::default() };
        let text = described(&backup, 1_800_000_000_000 + 26 * 3_600_000);
        assert!(text.starts_with("The last backup is vault:/b/monday, made 1 d 2 h ago (15 Jan 2027"), "{text}");
    }
}
