//! `hermod archive`: lists, creates, imports, exports and deletes archives. An archive is the old data of a replica,
//! which its node keeps after other data has replaced it.

use super::ask::confirmed;
use super::node::{Node, NodeArgs, escape, read, show};
use super::{CliError, output};
use clap::{Args, Subcommand};
use management::model::{Archive, ArchivePage, Archives, CreatedArchives, ImportedMetadata, ImportedPart};
use management::words::grouped;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// List, create, import, export or delete archives of replaced data
///
/// A node archives its replica of a store when data from other nodes replaces it, for example after recovery from
/// quorum loss (`hermod recover`) or when two clusters merge.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod archive list
  hermod archive import
  hermod archive export 93ac7ef97f89caa7.1 > messages.jsonl
  hermod archive delete 93ac7ef97f89caa7.1")]
pub struct ArchiveArgs {
    #[command(subcommand)]
    action: Action,
    #[command(flatten, next_help_heading = "Node")]
    node: NodeArgs,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the node's archives
    List {
        /// Print the list as JSON
        #[arg(long)]
        json: bool,
    },
    /// Archive this cluster's data so that its nodes can join another cluster
    ///
    /// Use this to merge two clusters that were created separately. Nodes from both must be connected to each other.
    Create {
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
    /// Merge archived sessions, queued messages, streams and retained messages into the current data
    ///
    /// Existing sessions keep their state and gain the archived subscriptions and messages. Existing retained messages
    /// are not replaced. Importing the same archive again has no effect. An import can bring back deleted data, but
    /// skips deleted tenants.
    Import {
        /// Archive names from `hermod archive list`. Default: all archives created when this cluster joined another one
        archives: Vec<String>,
        /// Also add the archived users, tokens, bans, settings and bridges that are absent, even removed ones
        #[arg(long)]
        metadata: bool,
        /// Also import the data of this enabled tenant, although a tenant with its name was once deleted
        #[arg(long, value_name = "TENANT")]
        reused_tenant: Option<String>,
    },
    /// Print an archive's messages, one JSON object per line
    Export {
        /// Archive name from `hermod archive list`
        archive: String,
    },
    /// Delete an archive permanently
    Delete {
        /// Archive name from `hermod archive list`
        archive: String,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
}

/// Runs `hermod archive`.
///
/// # Errors
/// Fails if the node can't be reached or refuses the request, if there is no such archive, or if a confirmation is
/// missing.
pub fn run_archive(args: &ArchiveArgs) -> Result<(), CliError> {
    let node = args.node.node()?;
    match &args.action {
        Action::List { json } => show(node.get("/recovery/archives")?, *json, |archives| render(&archives)),
        Action::Create { yes } => {
            // Older releases have no such rules.
            if node.get("/api/v1/acl").is_ok_and(|acl| acl["rules"].is_string()) {
                output::warn(
                    "this cluster's ACL rules stop applying when it joins the other one, whose clients may do everything \
                     unless it has rules too; run `hermod acl set` there first, with rules for the clients of both",
                );
            }
            let question = "Archive the sessions, retained messages, users, tokens and settings of this cluster, and \
                            let its nodes join the second cluster that they have found?";
            if !yes && !confirmed(question, "--yes")? {
                return output::line("nothing was changed");
            }
            let created: CreatedArchives = read(node.post("/recovery/archive/create", &Value::Null)?)?;
            for archive in created.archives {
                output::line(format_args!("archive {archive} was created"))?;
            }
            for what in created.discarded {
                output::warn(format_args!(
                    "the pending change to {what} is discarded; repeat it after `hermod archive import --metadata`, which \
                     brings back the earlier state"
                ));
            }
            output::line(format_args!(
                "this cluster joins the cluster of node {}; afterwards, run `hermod archive import` on each of its nodes, \
                 because none may have all the data",
                created.joins
            ))
        }
        Action::Import { archives, metadata, reused_tenant } => {
            let (mut named, known) = (archives.clone(), read::<Archives>(node.get("/recovery/archives")?)?.archives);
            if named.is_empty() {
                let replaced = known.iter().filter(|archive| archive.replaced);
                named = replaced.map(|archive| archive.replica.clone()).collect();
            }
            if named.is_empty() {
                return output::line(
                    "nothing to import: this node has no archive that was created when its cluster joined another one",
                );
            }
            if known.iter().any(|archive| archive.store != "dist" && named.contains(&archive.replica)) {
                output::warn(
                    "an import can bring back deleted sessions, streams and retained messages; delete them again \
                     afterwards",
                );
            }
            let mut tenants = DeletedTenants { reused: reused_tenant.as_deref(), named: BTreeSet::new() };
            let (mut unfinished, mut with_metadata) = (Vec::new(), Vec::new());
            for archive in named {
                let listed = known.iter().find(|listed| listed.replica == archive);
                if *metadata && listed.is_some_and(|listed| listed.store == "dist") {
                    with_metadata.push(archive);
                } else if listed.is_some_and(|listed| listed.metadata_rows > Some(0)) {
                    output::line(format_args!(
                        "archive {archive} has users or settings, which only --metadata imports"
                    ))?;
                } else if let Some(wills) = import(&node, &archive, String::new(), &mut tenants)? {
                    unfinished.push((archive, wills));
                } else {
                    output::line(format_args!("archive {archive} was imported"))?;
                }
            }
            // A bridge starts at once, so its queue and the subscribers of its incoming topics must be there already.
            for archive in with_metadata {
                import_metadata(&node, &archive, &mut tenants)?;
                output::line(format_args!("archive {archive} was imported"))?;
            }
            // Each session range has its own archive, and the subscribers of a will can be in any of them.
            for (archive, wills) in unfinished {
                import(&node, &archive, wills, &mut tenants)?;
                output::line(format_args!("archive {archive} was imported"))?;
            }
            Ok(())
        }
        Action::Export { archive } => {
            let (mut after, mut empty) = (String::new(), true);
            loop {
                let path = format!("/recovery/archive?replica={}&after={}", escape(archive), escape(&after));
                let page: ArchivePage = read(node.get(&path)?)?;
                for message in page.messages {
                    empty = false;
                    output::line(json!(message))?;
                }
                match page.next {
                    _ if output::is_closed() => return Ok(()),
                    Some(next) => after = next,
                    None if empty => {
                        output::warn(format_args!("archive {archive} has no messages"));
                        return Ok(());
                    }
                    None => return Ok(()),
                }
            }
        }
        Action::Delete { archive, yes } => {
            if !yes && !confirmed(&format!("Delete archive {archive} permanently?"), "--yes")? {
                return output::line("nothing was changed");
            }
            node.post(&format!("/recovery/archive/delete?replica={}", escape(archive)), &Value::Null)?;
            output::line(format_args!("archive {archive} was deleted"))
        }
    }
}

/// Time between two lines about the progress of an import.
const REPORT_EVERY: Duration = Duration::from_secs(2);

/// Imports an archive from the position `after` on. Stops when it reaches the wills, and returns their position.
fn import(
    node: &Node,
    archive: &str,
    mut after: String,
    tenants: &mut DeletedTenants<'_>,
) -> Result<Option<String>, CliError> {
    let (mut parts, mut reported) = (0, Instant::now());
    let (mut streams, mut bridges) = (BTreeSet::new(), BTreeSet::new());
    loop {
        let path = format!("/recovery/archive/import?{}", tenants.query(archive, &after));
        let part: ImportedPart = read(node.post(&path, &Value::Null)?)?;
        parts += part.parts;
        tenants.warn_of(part.skipped_tenants);
        for bridge in part.skipped_bridges.into_iter().filter(|bridge| bridges.insert(bridge.clone())) {
            output::warn(format_args!(
                "skipped the queue of the bridge {bridge:?}: the cluster's bridge with this name has another remote \
                 broker or other topics; `hermod archive export {archive}` prints the messages"
            ));
        }
        for client in part.skipped_sessions {
            output::warn(format_args!(
                "skipped the session {client:?}: its client ID belongs to another user; end that user's session and repeat \
                 the import, or print the messages with `hermod archive export {archive}`"
            ));
        }
        for stream in part.streams.into_iter().filter(|stream| streams.insert(stream.clone())) {
            output::note(format_args!(
                "archived stream messages go to the stream {stream}, which captures no new ones; if the original stream is \
                 lost, recreate it with `hermod stream create`"
            ));
        }
        match part.next {
            Some(next) if !part.wills_follow => after = next,
            wills => return Ok(wills),
        }
        if reported.elapsed() >= REPORT_EVERY {
            reported = Instant::now();
            output::note(match parts {
                0 => format!("importing the wills and streams of archive {archive}"),
                _ => format!(
                    "importing archive {archive}: {parts} sessions, parts of queues and retained messages so far"
                ),
            });
        }
    }
}

/// Deleted tenants in the archives that one command imports.
struct DeletedTenants<'a> {
    /// Tenant that is imported nevertheless.
    reused: Option<&'a str>,
    /// Tenants that a warning has named.
    named: BTreeSet<String>,
}

impl DeletedTenants<'_> {
    /// Returns the query that imports a part of an archive.
    fn query(&self, archive: &str, after: &str) -> String {
        let reused = self.reused.map(|tenant| format!("&reusedTenant={}", escape(tenant))).unwrap_or_default();
        format!("replica={}&after={}{reused}", escape(archive), escape(after))
    }

    fn warn_of(&mut self, skipped: Vec<String>) {
        for tenant in skipped.into_iter().filter(|tenant| self.named.insert(tenant.clone())) {
            output::warn(format_args!(
                "skipped the data of the deleted tenant {tenant:?}; to import it, enable the tenant and name it with \
                 --reused-tenant"
            ));
        }
    }
}

fn import_metadata(node: &Node, archive: &str, tenants: &mut DeletedTenants<'_>) -> Result<(), CliError> {
    let mut next = Some(String::new());
    while let Some(after) = next {
        let path = format!("/recovery/archive/import-metadata?{}", tenants.query(archive, &after));
        let part: ImportedMetadata = read(node.post(&path, &Value::Null)?)?;
        part.added.iter().try_for_each(|added| output::line(format_args!("added {added}")))?;
        for conflict in &part.conflicts {
            output::warn(format_args!("skipped {conflict}: the cluster has a different one"));
        }
        tenants.warn_of(part.skipped_tenants);
        next = part.next;
    }
    Ok(())
}

fn render(Archives { archives }: &Archives) -> String {
    if archives.is_empty() {
        return "this node has no archives\n".to_owned();
    }
    let line = |archive: &Archive| {
        let own = archive.own_writes.zip(archive.own_writes_exact);
        let behind = own.map_or(String::new(), |own| match own {
            (0, true) => "; the current data contains all of its writes".to_owned(),
            _ if archive.fork_unknown => "; the current data may lack any of its writes".to_owned(),
            (0, false) => "; the current data may lack some of its writes".to_owned(),
            (1, true) => "; the current data lacks 1 of its writes".to_owned(),
            (writes, true) => format!("; the current data lacks {writes} of its writes"),
            (writes, false) => format!("; the current data lacks at least {writes} of its writes"),
        });
        let size = match archive.bytes >> 20 {
            0 => "less than 1 MiB".to_owned(),
            mebibytes => format!("{mebibytes} MiB"),
        };
        let rows = archive.metadata_rows.filter(|rows| *rows > 0);
        let rows = rows.map_or(String::new(), |rows| format!(", users and settings: {}", grouped(rows)));
        format!("{}  {} range {}, {size}{rows}{behind}\n", archive.replica, archive.store, archive.range)
    };
    archives.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_shows_an_inexact_number_of_writes_as_a_lower_bound() {
        let listed = |writes| {
            let archive = Archive { own_writes: Some(writes), own_writes_exact: Some(false), ..Archive::default() };
            render(&Archives { archives: vec![archive] })
        };
        assert!(listed(0).contains("may lack some of its writes"), "{}", listed(0));
        assert!(listed(2).contains("lacks at least 2 of its writes"), "{}", listed(2));
    }

    #[test]
    fn the_list_shows_which_archives_have_users_or_settings() {
        let listed =
            |metadata_rows| render(&Archives { archives: vec![Archive { metadata_rows, ..Archive::default() }] });
        assert!(listed(Some(3)).contains("users and settings: 3"));
        assert!(!listed(Some(0)).contains("users") && !listed(None).contains("users"));
    }
}
