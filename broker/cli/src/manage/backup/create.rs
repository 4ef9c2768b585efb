//! `hermod backup create`: writes the backup that a node sends to a file.

use super::file::{Progress, unusable};
use super::{content, warn_of_gaps};
use crate::node::{Node, read};
use crate::{CliError, output};
use backup_file::{Block, Difference, Earlier, FileError, Head, Parser, Totals, Writer, records};
use base_files::Draft;
use base_types::TenantId;
use management::Condition;
use management::model::{Backup, ClusterStatus};
use management::words::{list, size};
use serde_json::json;
use std::fs::{self, File};
use std::io::IsTerminal;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::Path;

/// Number of bytes after which they are written to the disk. With more of them at once, a node on the same disk would
/// have to wait.
const SYNC_EVERY: usize = 4 << 20;

/// Place for a new backup.
struct Target {
    place: Place,
    /// Number of bytes that were written.
    bytes: u64,
}

enum Place {
    Output,
    File { draft: Draft, unsynced: usize },
}

impl Target {
    fn open(path: &Path) -> io::Result<Self> {
        if path == Path::new("-") {
            if io::stdout().is_terminal() {
                let why = "standard output is a terminal, which would change the bytes. Redirect it to a file or a pipe, \
                           and run `kubectl exec` or `docker exec` without -t";
                return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
            }
            return Ok(Self { place: Place::Output, bytes: 0 });
        }
        let draft = Draft::try_begin(path);
        // This check comes second, because another backup may be complete just before the draft begins.
        refuse_existing(path)?;
        Ok(Self { place: Place::File { draft: draft?, unsynced: 0 }, bytes: 0 })
    }

    /// Makes the backup survive a power cut, and gives the file its name.
    fn complete(self, path: &Path) -> io::Result<()> {
        let Place::File { draft, .. } = self.place else {
            io::stdout().lock().flush()?;
            let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
            return if output.metadata()?.is_file() { output.sync_all() } else { Ok(()) };
        };
        refuse_existing(path)?;
        draft.complete()
    }
}

fn refuse_existing(path: &Path) -> io::Result<()> {
    let why = "a file with this name exists already; choose another name, or remove the file";
    if path.exists() { Err(io::Error::new(io::ErrorKind::AlreadyExists, why)) } else { Ok(()) }
}

impl Write for Target {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.place {
            Place::Output => io::stdout().lock().write_all(bytes)?,
            Place::File { draft, unsynced } => {
                draft.file().write_all(bytes)?;
                *unsynced += bytes.len();
                if *unsynced >= SYNC_EVERY {
                    *unsynced = 0;
                    draft.file().sync_data()?;
                }
            }
        }
        self.bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns whether the node is known to be in a region that the lag limit has stopped.
fn lacks_lease(node: &Node) -> bool {
    let status = node.get("/cluster").and_then(read::<ClusterStatus>);
    status.is_ok_and(|status| status.problems.iter().any(|problem| problem.condition() == Condition::NoLease))
}

/// Makes a backup. With `since`, it contains only what differs from that earlier backup. With `tenant`, it contains
/// only the data of this tenant, and does not count as the last backup of the cluster; nor does a backup without
/// quorum. `query` has the options for the node.
///
/// # Errors
/// Fails if the node can't be reached or refuses the request, if the earlier backup is damaged, or if the file can't be
/// written. There is no file then.
pub(super) fn create(
    node: &Node,
    path: &Path,
    since: Option<&Path>,
    tenant: Option<&TenantId>,
    query: &str,
) -> Result<(), CliError> {
    let failed = || CliError::io(format!("cannot write the backup to {}", path.display()));
    let earlier = since.map(|since| read_earlier(since, path)).transpose()?;
    let mut target = Target::open(path).map_err(failed())?;
    let (head, totals, omits_acl) = receive(node, &mut target, earlier, tenant, query)?;
    let bytes = target.bytes;
    target.complete(path).map_err(failed())?;
    warn_of_gaps(&head);
    if lacks_lease(node) {
        output::warn(
            "the lag limit has stopped this region. If a standby region was promoted, this backup lacks everything \
             that it has stored since, so make another one there",
        );
    }
    if !head.unconfirmed.is_empty() {
        output::warn(format_args!(
            "{} did not answer. After a restore, clients of this node may get some messages again that they had \
             acknowledged just before the backup",
            list(&head.unconfirmed)
        ));
    }
    if let Some(tenant) = tenant.filter(|_| totals == Totals::default()) {
        let name = tenant.as_str();
        output::warn(format_args!("the tenant {name:?} has no data; compare its name with `hermod tenants`"));
    }
    if omits_acl {
        output::warn(
            "this backup omits the cluster ACL, which applies to all tenants; before you restore it into another \
             cluster, compare the output of `hermod acl show` in both",
        );
    }
    let name = if path == Path::new("-") { "standard output".to_owned() } else { full_name(path) };
    let Totals { sessions, messages, retained, .. } = totals;
    let backup = Backup { id: head.id, name, at_millis: head.at_millis, bytes, sessions, messages, retained };
    // The backup is complete, so this is no failure.
    if tenant.is_none()
        && !head.without_quorum
        && let Err(error) = node.post("/api/v1/backup/last", &json!(backup))
    {
        output::warn(format_args!("the cluster does not know of this backup: {error}"));
    }
    output::note(format_args!("backed up {} to {} ({})", content(&totals), path.display(), size(bytes)));
    Ok(())
}

/// Reads the earlier backup from which the one at `path` will differ.
fn read_earlier(since: &Path, path: &Path) -> Result<Earlier, CliError> {
    let folder = |path: &Path| path.parent().map(|folder| folder.join(".").canonicalize().ok());
    if path != Path::new("-") && folder(since) != folder(path) {
        let why = "the new backup must be in the same directory as the earlier one, because it needs that file";
        return Err(CliError::Backup(why.to_owned()));
    }
    let mut progress = Progress::new("read the earlier backup:", since.metadata().map_or(0, |file| file.len()));
    Earlier::read(since, |bytes| progress.report(bytes)).map_err(|error| unusable(since, &error))
}

/// Way in which a backup is written to its target.
enum Copy<'a> {
    Whole(&'a mut Target),
    Difference(Difference<&'a mut Target>),
    /// Only the records of a tenant. The writer begins with the head of the backup.
    OfTenant(&'a TenantId, Option<&'a mut Target>, Option<Writer<&'a mut Target>>),
}

impl Copy<'_> {
    /// Writes a block, unless the bytes are copied as they come. Returns the totals of the file after its last block.
    fn add(&mut self, block: &Block) -> io::Result<Option<Totals>> {
        match (self, block) {
            (Self::Whole(_), _) => {}
            (Self::Difference(difference), _) => difference.add(block)?,
            (Self::OfTenant(_, target, writer), Block::Head(head)) => {
                *writer = target.take().map(|target| Writer::begin(target, head)).transpose()?;
            }
            (Self::OfTenant(tenant, _, Some(writer)), Block::Records(block)) => {
                // The parser has decoded the records before.
                records(block.clone()).flatten().filter(|it| it.is_of(tenant)).try_for_each(|it| writer.add(&it))?;
            }
            (Self::OfTenant(_, _, writer), Block::Totals(_)) => return writer.take().map(Writer::finish).transpose(),
            (Self::OfTenant(..), Block::Records(_) | Block::Same(_)) => {}
        }
        Ok(if let Block::Totals(totals) = block { Some(*totals) } else { None })
    }
}

/// Writes the backup that a node sends to `target`, and checks it. Returns its origin, the number of its records, and
/// whether the cluster has an ACL that was not written.
fn receive(
    node: &Node,
    target: &mut Target,
    earlier: Option<Earlier>,
    tenant: Option<&TenantId>,
    query: &str,
) -> Result<(Head, Totals, bool), CliError> {
    let unwritten = || CliError::io("cannot write the backup");
    let (mut parser, mut progress) = (Parser::default(), Progress::new("backed up", 0));
    let (mut head, mut totals, mut bytes) = (Head::default(), Totals::default(), 0);
    let mut omits_acl = false;
    let broken = |error: FileError| CliError::Backup(format!("the node did not send a valid backup: {error}"));
    let mut copy = match (earlier, tenant) {
        (_, Some(tenant)) => Copy::OfTenant(tenant, Some(target), None),
        (None, None) => Copy::Whole(target),
        (Some(earlier), None) => Copy::Difference(Difference::begin(target, earlier)),
    };
    let mut take = |data: &[u8]| -> Result<(), CliError> {
        if let Copy::Whole(target) = &mut copy {
            target.write_all(data).map_err(unwritten())?;
        }
        bytes += data.len() as u64;
        parser.feed(data);
        while let Some(block) = parser.read().map_err(broken)? {
            totals = copy.add(&block).map_err(unwritten())?.unwrap_or(totals);
            omits_acl |= matches!(&block, Block::Totals(sent) if sent.acls > totals.acls);
            if let Block::Head(first) = block {
                progress.expect(first.expected_bytes);
                head = first;
            }
        }
        progress.report(bytes);
        Ok(())
    };
    // An error on this machine ends the download.
    let mut own = None;
    let sent = node.download(format!("/api/v1/backup?format=2&{query}").trim_end_matches('&'), |data| {
        take(data).map_err(|error| {
            own = Some(error);
            String::new()
        })
    });
    match (own, sent) {
        (Some(error), _) => return Err(error),
        (None, Err(CliError::Api { api, why })) if bytes > 0 => {
            let why = format!("the node at {api} has stopped sending the backup; its log names the reason ({why})");
            return Err(CliError::Backup(why));
        }
        (None, sent) => sent?,
    }
    parser.finish().map_err(broken)?;
    Ok((head, totals, omits_acl))
}

/// Returns the path of a file with the name of this machine: `vault:/var/backups/monday.backup`.
fn full_name(path: &Path) -> String {
    let machine = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    match machine.trim() {
        "" => path.display().to_string(),
        machine => format!("{machine}:{}", path.display()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_backup_has_its_name_only_when_it_is_complete_and_is_private() {
        let folder = tempfile::tempdir().unwrap();
        let (path, part) = (folder.path().join("a"), folder.path().join("a.part"));
        fs::write(&part, "interrupted").unwrap();
        let mut target = Target::open(&path).unwrap();
        target.write_all(b"x").unwrap();
        assert!(!path.exists() && fs::read(&part).unwrap() == b"x");
        target.complete(&path).unwrap();
        assert!(!part.exists() && fs::read(&path).unwrap() == b"x");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let again = Target::open(&path).map(drop).unwrap_err();
        assert_eq!(again.kind(), io::ErrorKind::AlreadyExists);
        let other = folder.path().join("b");
        drop(Target::open(&other).unwrap());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_backup_does_not_replace_a_file_that_has_appeared_meanwhile() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a");
        let target = Target::open(&path).unwrap();
        fs::write(&path, "other").unwrap();
        assert_eq!(target.complete(&path).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&path).unwrap(), b"other");
    }
}
