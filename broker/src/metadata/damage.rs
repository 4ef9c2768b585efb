//! Refuses clients while a file with [gossiped](super::gossiped) rows is damaged, and no other node has replaced its
//! content. Otherwise a banned client could connect (P8).
//!
//! Only a node that was a member of the route store when the damage was found can replace a file. An empty node, a node
//! from another cluster and an evicted node lack its rows, or have outdated ones.
//!
//! Nodes report their damaged files by gossip. A report delays the import, and a node that has no files of this cluster
//! yet shares the damage.

use super::STORE;
use super::gossiped::{Parts, names};
use crate::cluster::{archive_file, shared_settings, shared_users};
use base_kv_api::balance::ReplicaView;
use base_types::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use tracing::{info, warn};

/// Gossip key of a node's [`Report`], and the name of the file that keeps it across restarts.
const KEY: &str = "damaged-settings";
/// Extension of a damaged file. It marks the damage until that is repaired, or an operator deletes the file.
pub(super) const DAMAGED: &str = "damaged";

/// Damaged files, each with the ids of the nodes that can replace it.
type Report = BTreeMap<SettingsFile, BTreeSet<u64>>;

/// A file with gossiped rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum SettingsFile {
    /// Index in [`names`].
    Settings(usize),
    /// Number of a part of the users.
    Users(usize),
}

impl SettingsFile {
    fn all(data_dir: &Path) -> impl Iterator<Item = (Self, PathBuf)> {
        let settings =
            names().enumerate().map(|(at, name)| (Self::Settings(at), shared_settings::file(name, data_dir)));
        settings.chain(shared_users::files(data_dir).enumerate().map(|(part, path)| (Self::Users(part), path)))
    }

    fn is_intact(self, bytes: &[u8]) -> bool {
        match self {
            Self::Settings(_) => shared_settings::is_readable(bytes),
            Self::Users(_) => shared_users::is_readable(bytes),
        }
    }
}

pub(super) struct Damage {
    /// Lineage of the cluster whose files this node has, if any.
    lineage: Option<u64>,
    files: Mutex<Report>,
}

impl Damage {
    /// Checks the files, and marks the damaged ones. They belong to the cluster of `replica`.
    pub(super) fn find(parts: &Parts, replica: Option<&ReplicaView>) -> Self {
        let members = replica.iter().flat_map(|it| it.voters.values().chain(it.learners.values()));
        let members: BTreeSet<_> = members.map(|node| node.0).collect();
        let earlier = std::fs::read(parts.data_dir.join(KEY)).ok().and_then(|bytes| decode(&bytes)).unwrap_or_default();
        let marked = SettingsFile::all(&parts.data_dir).filter(|(file, path)| mark(*file, path));
        let files = marked.map(|(file, _)| (file, earlier.get(&file).unwrap_or(&members).clone())).collect();
        record(parts, &files);
        Self { lineage: replica.map(|replica| replica.range.lineage), files: Mutex::new(files) }
    }

    /// Returns whether this node lacks the rows of a damaged file. `has_rows` returns whether it has all rows that a
    /// live node shares of a file. Blocks briefly if a file has become damaged or was repaired.
    pub(super) fn lacks_rows(&self, parts: &Parts, has_rows: impl Fn(SettingsFile, NodeId) -> bool) -> bool {
        let mut files = self.files.lock();
        let mut lacking = files.clone();
        let lineage = parts.host.replicas(STORE).first().map(|replica| replica.range.lineage);
        if lineage.is_none() || lineage != self.lineage {
            for (file, sources) in reports(parts).into_values().flatten() {
                lacking.entry(file).or_insert(sources);
            }
        }
        lacking.retain(|file, sources| {
            // A starting node reports its damage before its rows, so the report is read last.
            let is_intact = |node| reports(parts).get(&node).is_none_or(|report| !report.contains_key(file));
            !sources.iter().copied().map(NodeId).any(|node| has_rows(*file, node) && is_intact(node))
        });
        if lacking != *files {
            for (file, path) in SettingsFile::all(&parts.data_dir) {
                let marked = match (files.contains_key(&file), lacking.contains_key(&file)) {
                    (false, true) => share(&path),
                    (true, false) => unmark(&path),
                    _ => Ok(()),
                };
                if let Err(error) = marked {
                    warn!(%error, "can't record whether the file {} is damaged; check the disk", path.display());
                }
            }
            *files = lacking;
            record(parts, &files);
        }
        !files.is_empty()
    }

    /// Returns the other live nodes that have a damaged file.
    pub(super) fn nodes(parts: &Parts) -> Vec<NodeId> {
        reports(parts).into_keys().collect()
    }

    /// Stops reporting damaged files.
    pub(super) fn retract(parts: &Parts) {
        record(parts, &Report::new());
    }
}

fn reports(parts: &Parts) -> BTreeMap<NodeId, Report> {
    let Some(cluster) = parts.cluster() else { return BTreeMap::new() };
    let (members, facts) = (cluster.members().borrow().clone(), cluster.facts().borrow().clone());
    let report = |node| Some((node, decode(facts.get(node, KEY)?)?));
    members.live_peers().filter_map(|member| report(member.run.node)).collect()
}

fn decode(bytes: &[u8]) -> Option<Report> {
    serde_json::from_slice::<Vec<_>>(bytes).ok().map(Report::from_iter)
}

/// Stores the report of this node, and shares it by gossip.
fn record(parts: &Parts, files: &Report) {
    let Some(cluster) = parts.cluster() else { return };
    let (path, bytes) = (parts.data_dir.join(KEY), serde_json::to_vec(&Vec::from_iter(files)).unwrap_or_default());
    if files.is_empty() {
        // The file means nothing without a marked one.
        drop(std::fs::remove_file(path));
        return cluster.retract(KEY);
    }
    if let Err(error) = base_files::replace(&path, &bytes) {
        warn!(%error, "can't write the file {}; check the disk", path.display());
    }
    if let Err(error) = cluster.publish(KEY, bytes) {
        warn!(%error, "this node can't report its damaged files by gossip; restart this node");
    }
}

/// Fails if one of the files that [`Damage::find`] checks may exist, but can't be opened. Such a file is probably
/// intact, so it must be neither marked nor overwritten.
pub(crate) fn check_files(data_dir: &Path) -> io::Result<()> {
    SettingsFile::all(data_dir).try_for_each(|(_, path)| match File::open(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(io::Error::new(error.kind(), format!("can't open {}: {error}", path.display())))
        }
        _ => Ok(()),
    })
}

/// Renames a damaged file, so that gossip does not overwrite it. Returns whether the file is or was damaged.
fn mark(file: SettingsFile, path: &Path) -> bool {
    let marked = path.with_extension(DAMAGED);
    if std::fs::read(path).map_or_else(|error| error.kind() == io::ErrorKind::NotFound, |bytes| file.is_intact(&bytes))
    {
        return marked.exists();
    }
    warn!(path = %path.display(), "the file {} is damaged; this node needs its content from another node", path.display());
    if let Err(error) = std::fs::rename(path, &marked) {
        warn!(%error, "can't rename the damaged file {}; check the disk", path.display());
    }
    true
}

/// Marks a file that is damaged on another node, so that this node still misses its rows after a restart.
fn share(path: &Path) -> io::Result<()> {
    warn!(path = %path.display(), "this new node lacks the file {}, because it is damaged on another node", path.display());
    path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    File::create(path.with_extension(DAMAGED)).map(drop)
}

fn unmark(path: &Path) -> io::Result<()> {
    info!(path = %path.display(), "replaced the damaged file {} with the rows of another node", path.display());
    // If the rows could not be written, the next start needs them again.
    if path.exists() { archive_file(&path.with_extension(DAMAGED)).map(drop) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_cannot_be_opened_is_an_error_and_an_absent_one_is_not() {
        let directory = tempfile::tempdir().unwrap();
        let check = || check_files(directory.path());
        check().unwrap();
        for name in [shared_users::FOLDER, "bans.json"] {
            // Unlike a lack of permission, a loop stops root too.
            let path = directory.path().join(name);
            std::os::unix::fs::symlink(&path, &path).unwrap();
            assert!(check().unwrap_err().to_string().contains(&*path.to_string_lossy()));
        }
    }
}
