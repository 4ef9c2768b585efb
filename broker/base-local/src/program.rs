//! Decides whether the program that has opened a connection speaks for itself, or may be a proxy.

use crate::table;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Maximum number of open files that are looked at in each program. A program with more of them is a server, and its
/// further files are ignored.
const FILES_MAX: usize = 4096;

/// Returns whether the program with this socket accepts no connections that it could pass on.
pub(crate) fn speaks_for_itself(inode: u64) -> bool {
    let own = sockets(Path::new("/proc/self"));
    if own.contains(&inode) {
        return true;
    }
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut programs: Vec<u32> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    // The program is often a command that has just begun, so the newest ones come first.
    programs.sort_unstable_by(|a, b| b.cmp(a));
    let mut programs = programs.into_iter().map(directory_of).map(|program| (sockets(&program), program));
    let Some((sockets, program)) = programs.find(|(sockets, _)| sockets.contains(&inode)) else { return false };
    let master = sockets_of_master(&program).unwrap_or_default();
    // A proxy needs a second socket.
    sockets.len() + master.len() == 1
        || table::is_readable()
            && !serves_others(&sockets, &master, &own)
            && !table::accepted_unix_sockets().iter().any(|inode| sockets.contains(inode))
}

fn directory_of(process: u32) -> PathBuf {
    Path::new("/proc").join(process.to_string())
}

/// Returns the sockets of the parent process, if it runs the same binary. A worker of a forking proxy has closed the
/// socket at which its connection was accepted.
fn sockets_of_master(program: &Path) -> Option<BTreeSet<u64>> {
    let status = fs::read_to_string(program.join("status")).ok()?;
    let parent = directory_of(status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()?);
    (fs::read_link(parent.join("exe")).ok()? == fs::read_link(program.join("exe")).ok()?).then(|| sockets(&parent))
}

/// Returns the inodes of all sockets of a program, or none if this process may not see them.
fn sockets(program: &Path) -> BTreeSet<u64> {
    let files = fs::read_dir(program.join("fd")).into_iter().flatten().flatten().take(FILES_MAX);
    let inode = |file: fs::DirEntry| {
        let target = fs::read_link(file.path()).ok()?;
        target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    };
    files.filter_map(inode).collect()
}

/// Returns whether a program with these sockets or its `master` listens for other machines, or the program has a
/// connection of another one that either has accepted. Connections from this process, whose sockets are `own`, don't
/// count: the node calls webhooks.
fn serves_others(sockets: &BTreeSet<u64>, master: &BTreeSet<u64>, own: &BTreeSet<u64>) -> bool {
    let is_held = |socket: &table::Socket| [sockets, master].iter().any(|held| held.contains(&socket.owner.inode));
    let listening: Vec<_> = table::listening().filter(is_held).collect();
    // The client may be gone already, so its connection is not needed as evidence.
    if listening.iter().any(|socket| !socket.local.ip().is_loopback()) {
        return true;
    }
    if listening.is_empty() {
        return false;
    }
    let all: Vec<_> = table::sockets().filter(|socket| !socket.is_listening).collect();
    let is_accepted = |socket: &&table::Socket| {
        sockets.contains(&socket.owner.inode) && listening.iter().any(|it| it.local.port() == socket.local.port())
    };
    all.iter().filter(is_accepted).any(|accepted| {
        let other_end = all.iter().find(|it| (it.local, it.remote) == (accepted.remote, accepted.local));
        !other_end.is_some_and(|it| sockets.contains(&it.owner.inode) || own.contains(&it.owner.inode))
    })
}
