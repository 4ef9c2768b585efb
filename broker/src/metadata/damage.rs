//! Refuses clients while a file with [gossiped](super::gossiped) rows is damaged, and no other node has replaced its
//! content. Otherwise a banned client could connect (P8).
//!
//! A file counts as replaced once this node has one of its rows from before the damage. An empty node, a node from
//! another cluster and a node with the same damage can't supply such a row.
//!
//! Nodes report their damaged files by gossip. A report delays the import, and a node that has no files of this cluster
//! yet shares the damage.

use super::STORE;
use super::gossiped::{Parts, names};
use crate::cluster::{archive_file, shared_settings, shared_users};
use base_types::{NodeId, WallMs};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tracing::warn;

/// Gossip key of a node's [`Report`].
const KEY: &str = "damaged-settings";
/// Extension of a damaged file. It marks the damage until that is repaired, or an operator deletes the file.
pub(super) const DAMAGED: &str = "damaged";
/// Time by which the timestamp of a file can precede its last row, because file systems use a coarse clock.
const TICK_MILLIS: u64 = 50;

/// Damaged files, each with the time of its last write in milliseconds since 1970.
type Report = Vec<(SettingsFile, u64)>;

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
    files: Mutex<BTreeMap<SettingsFile, u64>>,
}

impl Damage {
    /// Checks the files, and marks the damaged ones. They belong to the cluster with this `lineage`.
    pub(super) fn find(parts: &Parts, lineage: Option<u64>) -> Self {
        let files = SettingsFile::all(&parts.data_dir).filter_map(|(file, path)| Some((file, mark(file, &path)?)));
        let files = files.collect();
        publish(parts, &files);
        Self { lineage, files: Mutex::new(files) }
    }

    /// Returns whether this node lacks the rows of a damaged file. `oldest` returns the time of the oldest row that
    /// this node has of a file. Blocks briefly if a file has become damaged or was repaired.
    pub(super) fn lacks_rows(&self, parts: &Parts, oldest: impl Fn(SettingsFile) -> Option<WallMs>) -> bool {
        let mut files = self.files.lock();
        let lineage = parts.host.replicas(STORE).first().map(|replica| replica.range.lineage);
        let is_new = lineage.is_none() || lineage != self.lineage;
        let shared = reports(parts).into_values().flatten().filter(|_| is_new);
        let mut lacking: BTreeMap<_, _> = shared.chain(files.clone()).collect();
        lacking.retain(|file, at| oldest(*file).is_none_or(|oldest| oldest.0 > at.saturating_add(TICK_MILLIS)));
        if lacking != *files {
            for (file, path) in SettingsFile::all(&parts.data_dir) {
                let recorded = match (files.get(&file), lacking.get(&file)) {
                    (None, Some(at)) => share(&path, *at),
                    // If the rows could not be written, the next start needs them again.
                    (Some(_), None) if path.exists() => archive_file(&path.with_extension(DAMAGED)).map(drop),
                    _ => Ok(()),
                };
                if let Err(error) = recorded {
                    warn!(%error, "can't record whether the file {} is damaged; check the disk", path.display());
                }
            }
            *files = lacking;
            publish(parts, &files);
        }
        !files.is_empty()
    }

    /// Returns the other live nodes that have a damaged file.
    pub(super) fn nodes(parts: &Parts) -> Vec<NodeId> {
        reports(parts).into_keys().collect()
    }

    /// Stops reporting damaged files.
    pub(super) fn retract(parts: &Parts) {
        publish(parts, &BTreeMap::new());
    }
}

fn reports(parts: &Parts) -> BTreeMap<NodeId, Report> {
    let Some(cluster) = parts.cluster() else { return BTreeMap::new() };
    let (members, facts) = (cluster.members().borrow().clone(), cluster.facts().borrow().clone());
    let report = |node| Some((node, serde_json::from_slice(facts.get(node, KEY)?).ok()?));
    members.live_peers().filter_map(|member| report(member.run.node)).collect()
}

fn publish(parts: &Parts, files: &BTreeMap<SettingsFile, u64>) {
    let Some(cluster) = parts.cluster() else { return };
    if files.is_empty() {
        cluster.retract(KEY);
    } else if let Err(error) = cluster.publish(KEY, serde_json::to_vec(&Vec::from_iter(files)).unwrap_or_default()) {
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

/// Renames a damaged file, so that gossip does not overwrite it. If the file is or was damaged, returns the time of its
/// last write.
fn mark(file: SettingsFile, path: &Path) -> Option<u64> {
    let written = |path: &Path| path.metadata().and_then(|it| it.modified()).ok().map(shared_settings::millis);
    let marked = path.with_extension(DAMAGED);
    if std::fs::read(path).map_or_else(|error| error.kind() == io::ErrorKind::NotFound, |bytes| file.is_intact(&bytes))
    {
        return written(&marked);
    }
    warn!(path = %path.display(), "the file {} is damaged; this node needs its content from another node", path.display());
    let at = written(path).unwrap_or_default();
    if let Err(error) = std::fs::rename(path, &marked) {
        warn!(%error, "can't rename the damaged file {}; check the disk", path.display());
    }
    Some(at)
}

/// Marks a file that another node has last written `at`, so that this node still misses its rows after a restart.
fn share(path: &Path, at: u64) -> io::Result<()> {
    warn!(path = %path.display(), "this new node lacks the file {}, because it is damaged on another node", path.display());
    path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    File::create(path.with_extension(DAMAGED))?.set_modified(SystemTime::UNIX_EPOCH + Duration::from_millis(at))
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
