//! Data of released versions, and the names that users of these versions rely on. For each release, `tests/released`
//! holds the data directories of a stopped node, a killed node, a [`cluster`] and a [`promoted`] region, and a list of
//! its commands, flags, configuration keys, metrics and HTTP routes.

pub mod cluster;
pub mod promoted;

mod routes;
mod stored;
mod surface;

pub use stored::{KINDS, Kind};
pub use surface::surface;

use crate::{Node, NodeSetup, Tool};
use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;

/// Argument of a node whose sessions never expire, so that the data stays valid in later years.
const NO_EXPIRY: &str = "-DMaxSessionExpirySeconds=4294967295";

/// Returns the folder with the data directories of all releases, and with the lists of their commands and other names.
#[must_use]
pub fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("released")
}

/// Starts a node on the data directory of a release.
///
/// # Errors
/// The node does not start.
pub fn start(data_dir: &Path, program: Option<&Path>) -> io::Result<Node> {
    Node::start(NodeSetup {
        data_dir: Some(data_dir.to_owned()),
        arguments: vec![NO_EXPIRY.to_owned()],
        program: program.map(Path::to_owned),
        ..NodeSetup::default()
    })
}

/// Unpacks the data directory of an archive into a temporary folder.
///
/// # Errors
/// `tar` fails.
pub fn unpack(archive: &Path) -> io::Result<TempDir> {
    let folder = TempDir::with_prefix("hermod-released-")?;
    let (archive, to) = (archive.display().to_string(), folder.path().display().to_string());
    Tool::run("tar", &["xzf", &archive, "-C", &to])?;
    Ok(folder)
}

/// Waits until a node has moved its users, tokens and other settings into the route store, and archived their files.
///
/// # Errors
/// The files are still there after five minutes.
pub fn wait_migrated(data_dir: &Path) -> io::Result<()> {
    let what = format!("the files in {} are migrated", data_dir.display());
    crate::wait_until(&what, Duration::from_secs(300), || Ok(!data_dir.join("tokens.json").exists()))
}

/// Packs some files and folders in `from` into an archive.
fn pack(archive: &Path, from: &Path, names: &[&str]) -> io::Result<()> {
    let (archive, from) = (archive.display().to_string(), from.display().to_string());
    // RocksDB's own log contains the name of the machine, and no program reads it.
    let options = ["czf", &archive, "--exclude=LOG*", "--owner=0", "--group=0", "-C", &from];
    Tool::run("tar", &[&options, names].concat()).map(drop)
}

/// Lets a node store one item of each kind.
///
/// # Errors
/// The node does not store everything.
pub fn fill(to: SocketAddr) -> io::Result<()> {
    // The message queues are filled last, because a client that connects again would empty its queue.
    KINDS.iter().rev().try_for_each(|kind| (kind.fill)(to))
}

/// Adds a release to `folder`: the files `NAME-stopped.tar.gz`, `NAME-killed.tar.gz`, `NAME.backup` and `NAME.surface`.
///
/// # Errors
/// The program does not start or does not store everything, or a file can't be written.
pub fn add(name: &str, program: &Path, folder: &Path) -> io::Result<()> {
    for killed in [false, true] {
        let scratch = TempDir::with_prefix("hermod-released-")?;
        let mut node = start(&scratch.path().join("data"), Some(program))?;
        fill(node.mqtt())?;
        if killed {
            // The node records the path of a backup in its data, so the path must not name the checkout.
            let file = scratch.path().join("backup").display().to_string();
            let (is_done, text) = node.run(&["backup", "create", &file])?;
            if !is_done {
                return Err(io::Error::other(text));
            }
            std::fs::copy(file, folder.join(format!("{name}.backup")))?;
            node.daemon().kill()?;
        } else {
            node.daemon().terminate(Duration::from_secs(60))?;
        }
        let archive = folder.join(format!("{name}-{}.tar.gz", if killed { "killed" } else { "stopped" }));
        pack(&archive, scratch.path(), &["data"])?;
    }
    let mut list: BTreeSet<String> = surface(program)?;
    list.extend(KINDS.iter().map(|kind| format!("stored {}", kind.name)));
    let lines: String = list.into_iter().map(|line| line + "\n").collect();
    std::fs::write(folder.join(format!("{name}.surface")), lines)
}

/// Adds the data and the backups of two clusters that run `program` to `folder`, as the files `NAME-cluster.tar.gz` and
/// `NAME-promoted.tar.gz`.
///
/// # Errors
/// As [`add`].
pub fn add_clusters(name: &str, program: &Path, folder: &Path) -> io::Result<()> {
    promoted::add(program, &folder.join(format!("{name}-promoted.tar.gz")))?;
    cluster::add(program, &folder.join(format!("{name}-cluster.tar.gz")))
}

/// Unpacks the file `NAME-KIND.tar.gz` of each release that has one, and checks its content.
///
/// # Errors
/// No release has such a file, or `check` fails.
pub fn check_each(kind: &str, check: fn(&Path) -> io::Result<()>) -> io::Result<()> {
    let suffix = format!("-{kind}.tar.gz");
    let files = std::fs::read_dir(folder())?.filter_map(|file| Some(file.ok()?.path()));
    let archives: Vec<_> = files.filter(|path| path.to_string_lossy().ends_with(&suffix)).collect();
    if archives.is_empty() {
        return Err(io::Error::other(format!("no release has a file *{suffix}")));
    }
    archives.iter().try_for_each(|archive| {
        check(unpack(archive)?.path()).map_err(|error| io::Error::other(format!("{}: {error}", archive.display())))
    })
}
