//! Checks that the current `hermod` opens the data of all released versions, and still has all their commands, flags,
//! configuration keys, metrics and HTTP routes.

use hermod_tests::released::{self, KINDS, cluster, promoted};
use hermod_tests::{Node, hermod};
use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};
use tempfile::TempDir;

/// Returns the name of each release, and the lines of its list of commands, configuration keys and other names.
fn lists() -> io::Result<Vec<(String, BTreeSet<String>)>> {
    let mut lists = Vec::new();
    for file in fs::read_dir(released::folder())? {
        let path = file?.path();
        if path.extension().is_some_and(|extension| extension == "surface") {
            let name = path.file_stem().map(|name| name.to_string_lossy().into_owned());
            lists.push((name.unwrap_or_default(), fs::read_to_string(&path)?.lines().map(str::to_owned).collect()));
        }
    }
    assert!(!lists.is_empty(), "no release in {}", released::folder().display());
    Ok(lists)
}

/// Checks that a node has all stored items that `list` names. `file` is where the node got them from.
fn check_items(node: &Node, list: &BTreeSet<String>, file: &Path) -> io::Result<()> {
    let stored: Vec<_> = list.iter().filter_map(|line| line.strip_prefix("stored ")).collect();
    assert!(!stored.is_empty(), "the list for {} names no stored items", file.display());
    for name in &stored {
        assert!(KINDS.iter().any(|kind| kind.name == *name), "KINDS has no check for stored {name}");
    }
    for kind in KINDS.iter().filter(|kind| stored.contains(&kind.name)) {
        kind.check_at(node.mqtt()).map_err(|error| io::Error::other(format!("{}, {error}", file.display())))?;
    }
    Ok(())
}

/// Checks that a node that starts with the data of a release still has all stored items that the `list` of the release
/// names.
fn check(archive: &Path, list: &BTreeSet<String>) -> io::Result<()> {
    let data = released::unpack(archive)?;
    check_items(&released::start(&data.path().join("data"), None)?, list, archive)
}

#[test]
fn a_node_finds_everything_that_a_released_version_stored() -> io::Result<()> {
    for (name, list) in lists()? {
        for end in ["stopped", "killed"] {
            check(&released::folder().join(format!("{name}-{end}.tar.gz")), &list)?;
        }
    }
    Ok(())
}

/// Checks that a new node has all stored items that `list` names after it has restored a backup.
fn restore(path: &Path, list: &BTreeSet<String>) -> io::Result<()> {
    let node = Node::start_default()?;
    let (is_done, text) = node.run(&["restore", &path.display().to_string()])?;
    assert!(is_done, "{}: {text}", path.display());
    let mut list = list.clone();
    for kind in KINDS.iter().filter(|kind| !kind.is_restored()) {
        list.remove(&format!("stored {}", kind.name));
    }
    check_items(&node, &list, path)
}

/// Items in `format-1.backup`, the first backup in format 1.
const FORMAT_1: [&str; 6] = [
    "stored retained messages",
    "stored queued messages",
    "stored group member",
    "stored delayed will",
    "stored received QoS 2 message",
    "stored released QoS 2 message",
];

#[test]
fn a_node_restores_the_backups_of_released_versions() -> io::Result<()> {
    restore(&released::folder().join("format-1.backup"), &FORMAT_1.map(str::to_owned).into())?;
    for (name, list) in lists()? {
        let file = released::folder().join(format!("{name}.backup"));
        // The first releases had no backups.
        if file.exists() {
            restore(&file, &list)?;
        }
    }
    Ok(())
}

#[test]
fn a_node_restores_the_incremental_backups_of_released_clusters() -> io::Result<()> {
    released::check_each("cluster", cluster::check_backup)
}

#[test]
fn a_region_that_a_released_version_promoted_stays_active_and_keeps_its_data() -> io::Result<()> {
    released::check_each("promoted", promoted::check_data)
}

#[test]
fn a_node_restores_the_streams_quotas_and_users_of_released_versions() -> io::Result<()> {
    released::check_each("promoted", promoted::check_backup)
}

#[test]
fn no_flag_key_metric_or_route_of_a_release_is_gone() -> io::Result<()> {
    let now = released::surface(&hermod()?)?;
    for (name, list) in lists()? {
        let relied_on: Vec<_> = list.iter().filter(|line| !line.starts_with("stored ")).collect();
        assert!(relied_on.len() > 100, "the list of {name} is too short: {relied_on:?}");
        let gone: Vec<_> = relied_on.into_iter().filter(|line| !now.contains(*line)).collect();
        assert!(
            gone.is_empty(),
            "release {name} had commands, configuration keys or other names that are missing now: {gone:#?}"
        );
    }
    Ok(())
}

#[test]
fn the_next_release_can_be_added_and_is_found() -> io::Result<()> {
    let folder = TempDir::new()?;
    released::add("next", &hermod()?, folder.path())?;
    let list = fs::read_to_string(folder.path().join("next.surface"))?.lines().map(str::to_owned).collect();
    for end in ["stopped", "killed"] {
        check(&folder.path().join(format!("next-{end}.tar.gz")), &list)?;
    }
    restore(&folder.path().join("next.backup"), &list)
}
