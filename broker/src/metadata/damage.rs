//! Refuses clients while a file with [gossiped](super::gossiped) rows is damaged, and no other node has replaced its
//! content. Otherwise a banned client could connect (P8).
//!
//! Each node reports its [`Files`] by gossip. Only a node with complete files can replace damaged ones. A new node
//! can't: it gets its rows from the others, and so shares their damage.

use super::STORE;
use super::gossiped::{Parts, names};
use crate::cluster::{
    archive_file, has_started_empty, peers_of_lineage, runs_older_release, shared_settings, shared_users,
};
use base_types::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};
use tracing::warn;

/// Gossip key of a node's [`Files`].
const KEY: &str = "settings-files";
/// Extension of a damaged file. It marks the damage until that is repaired, or an operator deletes the file.
pub(super) const DAMAGED: &str = "damaged";

/// State of a node's files with users and settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Files {
    /// The node has started with intact files, or has caught up with a node that has.
    Complete,
    /// The node has started without data.
    New,
    Damaged,
}

pub(super) struct Damage {
    files: Mutex<Files>,
    /// Files that are damaged, or were at an earlier start.
    marked: Vec<PathBuf>,
}

impl Damage {
    /// Checks the files, and marks the damaged ones.
    pub(super) fn find(parts: &Parts) -> Self {
        let marked = files(&parts.data_dir).filter(|(file, is_intact)| mark(file, *is_intact));
        let marked: Vec<_> = marked.map(|(file, _)| file).collect();
        let files = match marked.len() {
            0 if parts.cluster().is_some_and(has_started_empty) => Files::New,
            0 => Files::Complete,
            _ => Files::Damaged,
        };
        publish(parts, files);
        Self { files: Mutex::new(files), marked }
    }

    /// Returns whether this node lacks rows because its own files, or those of the node that it joins, are damaged.
    pub(super) fn lacks_rows(&self, parts: &Parts) -> bool {
        let mut own = self.files.lock();
        let is_damaged = |node: NodeId| report(parts, node) == Some(Files::Damaged);
        if *own == Files::New
            && let Some(cluster) = parts.cluster()
            && cluster.members().borrow().clone().live_peers().any(|member| is_damaged(member.run.node))
        {
            warn!("another node has a damaged file with users or bans, so this new node lacks them too");
            // After a restart, this node must not count as complete.
            let marker = shared_settings::file("bans", &parts.data_dir).with_extension(DAMAGED);
            if let Err(error) = std::fs::File::create(&marker) {
                warn!(%error, "can't create the file {}; check the disk", marker.display());
            }
            *own = Files::Damaged;
            publish(parts, *own);
        }
        *own == Files::Damaged
    }

    /// Returns whether a live node of this cluster has complete files, and already shares their rows. Older releases
    /// don't report damage.
    pub(super) fn has_source(parts: &Parts) -> bool {
        let Some(cluster) = parts.cluster() else { return false };
        let Some(own) = parts.host.replicas(STORE).first().map(|replica| replica.range.lineage) else { return false };
        let shares_rows = |node| names().all(|name| cluster.facts().borrow().get(node, name).is_some());
        let is_complete = |node| runs_older_release(cluster, node) || report(parts, node) == Some(Files::Complete);
        peers_of_lineage(cluster, Some(own)).into_iter().any(|node| shares_rows(node) && is_complete(node))
    }

    /// Records that this node has caught up with a node that has complete files, and archives the damaged files that it
    /// has written again.
    pub(super) async fn repair(&self, parts: &Parts) {
        *self.files.lock() = Files::Complete;
        publish(parts, Files::Complete);
        let marked = self.marked.clone();
        let archived = base_task::critical("archive of damaged settings").spawn_blocking(move || {
            let markers = marked.iter().filter(|file| file.exists()).map(|file| file.with_extension(DAMAGED));
            markers.filter(|marker| marker.exists()).try_for_each(|marker| archive_file(&marker).map(drop))
        });
        if let Ok(Err(error)) = archived.await {
            warn!(%error, "can't archive a damaged file with users or settings, which is no longer used; check the disk");
        }
    }

    /// Stops reporting the state of the files.
    pub(super) fn retract(parts: &Parts) {
        parts.cluster().iter().for_each(|cluster| cluster.retract(KEY));
    }
}

fn report(parts: &Parts, node: NodeId) -> Option<Files> {
    serde_json::from_slice(parts.cluster()?.facts().borrow().get(node, KEY)?).ok()
}

fn publish(parts: &Parts, files: Files) {
    let Some(cluster) = parts.cluster() else { return };
    if let Err(error) = cluster.publish(KEY, serde_json::to_vec(&files).unwrap_or_default()) {
        warn!(%error, "this node can't report the state of its users and settings by gossip; restart this node");
    }
}

/// Function that checks the content of a file.
type IsIntact = fn(&[u8]) -> bool;

fn files(data_dir: &Path) -> impl Iterator<Item = (PathBuf, IsIntact)> {
    let settings =
        names().map(|name| (shared_settings::file(name, data_dir), shared_settings::is_readable as IsIntact));
    settings.chain(shared_users::files(data_dir).map(|file| (file, shared_users::is_readable as IsIntact)))
}

/// Fails if one of the files that [`Damage::find`] checks may exist, but can't be opened. Such a file is probably
/// intact, so it must be neither marked nor overwritten.
pub(crate) fn check_files(data_dir: &Path) -> io::Result<()> {
    files(data_dir).try_for_each(|(file, _)| match std::fs::File::open(&file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(io::Error::new(error.kind(), format!("can't open {}: {error}", file.display())))
        }
        _ => Ok(()),
    })
}

/// Renames a damaged file, so that gossip does not overwrite it. Returns whether the file is or was damaged.
fn mark(file: &Path, is_intact: IsIntact) -> bool {
    let marked = file.with_extension(DAMAGED);
    if std::fs::read(file).map_or_else(|error| error.kind() == io::ErrorKind::NotFound, |bytes| is_intact(&bytes)) {
        return marked.exists();
    }
    warn!(path = %file.display(), "the file {} is damaged; this node needs its content from another node", file.display());
    if let Err(error) = std::fs::rename(file, &marked) {
        warn!(%error, "can't rename the damaged file {}; check the disk", file.display());
    }
    true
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
