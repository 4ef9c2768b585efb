//! Data of a released cluster: four nodes with the sessions in eight ranges, and two backups of which the second is
//! incremental. Besides the items of [`KINDS`], the cluster has users, a token, bans, a second tenant and a history.

use super::stored::{equal, guest, kept_session, session};
use super::{KINDS, Kind, NO_EXPIRY, fill, pack, wait_migrated};
use crate::lab::{Cluster, ClusterSetup, Net};
use crate::wire::{Connect, Level};
use crate::{Client, Node, NodeSetup, http, login_service, wait_until};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};
use tempfile::TempDir;

const NODES: [&str; 4] = ["node1", "node2", "node3", "node4"];
const FULL_BACKUP: &str = "full.backup";
const INCREMENTAL_BACKUP: &str = "incremental.backup";
/// File with the token of the operator `viewer`. The nodes store only its hash.
const TOKEN: &str = "token";
/// File with the password of the user `ann` as its last word.
const PASSWORD: &str = "password";
/// Client whose connection is in the history.
const VISITOR: &str = "visitor";
/// Login of the only user of the tenant `acme`.
const OF_ACME: Option<(&str, &str)> = Some(("wile", "any password"));
const LIMIT: Duration = Duration::from_secs(300);

/// Lets four nodes that run `program` store all items, and packs their data directories and backups into `archive`. The
/// first node is stopped, and the other nodes are killed.
pub(super) fn add(program: &Path, archive: &Path) -> io::Result<()> {
    let (net, scratch) = (Net::loopback(NODES.len()), TempDir::with_prefix("hermod-released-")?);
    let path = |name: &str| scratch.path().join(name).display().to_string();
    let mut cluster = start(&net, program.to_owned(), scratch.path())?;
    cluster.wait_settled(LIMIT)?;
    let (to, run) = (cluster.mqtt(0), |arguments: &[&str]| run(&cluster, arguments));

    Client::connect(to, &Connect::clean(Level::V5, VISITOR))?.disconnect()?;
    fill(to)?;
    fill_ranges(to)?;
    guest(to)?.publish("keep/deleted", "only in the full backup", 1, true)?;
    run(&["backup", "create", &path(FULL_BACKUP)])?;

    guest(to)?.publish("keep/deleted", "", 1, true)?;
    fill_tenant(to)?;
    fs::write(path(PASSWORD), run(&["user", "add", "--generate", "ann", "--publish", "ann/#"])?)?;
    run(&["ban", "add", "client", "rogue"])?;
    run(&["ban", "add", "client", "rival", "--tenant", "acme"])?;
    fs::write(path(TOKEN), run(&["token", "add", "viewer", "--role", "view"])?)?;
    run(&["backup", "create", &path(INCREMENTAL_BACKUP), "--since", &path(FULL_BACKUP)])?;

    wait_until("all nodes have the history of the first one", LIMIT, || {
        let segments = NODES.map(|node| segments(&scratch.path().join(node)).unwrap_or_default());
        let has_visitor = |segment: &PathBuf| fs::read_to_string(segment).is_ok_and(|text| text.contains(VISITOR));
        Ok(segments.iter().all(|of_node| of_node.iter().any(has_visitor)))
    })?;
    cluster.ask_to_leave(0)?;
    wait_until("the first node has stopped", LIMIT, || Ok(cluster.left(0)?.is_some()))?;
    (1..NODES.len()).try_for_each(|node| cluster.kill(node))?;
    pack(archive, scratch.path(), &[&NODES[..], &[FULL_BACKUP, INCREMENTAL_BACKUP, TOKEN, PASSWORD]].concat())
}

/// Checks that four nodes of the current program find all items in the data directories of an unpacked archive.
///
/// # Errors
/// The nodes don't form a healthy cluster, or an item is missing.
pub fn check_data(folder: &Path) -> io::Result<()> {
    make_history_recent(folder)?;
    let net = Net::loopback(NODES.len());
    let mut cluster = start(&net, crate::hermod()?, folder)?;
    let events = run(&cluster, &["events", "--client", VISITOR])?;
    equal(&format!("the history has the connection of {VISITOR}: {events}"), &events.contains("connected"), &true)?;
    check_items(cluster.mqtt(3), cluster.api(3), folder, |_| true)?;

    NODES.iter().try_for_each(|node| wait_migrated(&folder.join(node)))?;
    check_access(cluster.mqtt(0), cluster.api(0), folder)?;
    (0..NODES.len()).try_for_each(|node| cluster.kill(node))?;
    cluster.launch_all(LIMIT)?;
    check_access(cluster.mqtt(3), cluster.api(3), folder)
}

/// Checks that a new node has all items after it has restored the incremental backup of an unpacked archive.
///
/// # Errors
/// The restore fails, or an item is missing.
pub fn check_backup(folder: &Path) -> io::Result<()> {
    let node = Node::start(NodeSetup { arguments: arguments()?, ..NodeSetup::default() })?;
    match node.run(&["restore", &folder.join(INCREMENTAL_BACKUP).display().to_string()])? {
        (true, _) => check_items(node.mqtt(), node.http(), folder, Kind::is_restored),
        (false, text) => Err(io::Error::other(text)),
    }
}

/// Returns the arguments of nodes that accept the users of the cluster, and [`OF_ACME`] for its tenant.
fn arguments() -> io::Result<Vec<String>> {
    let service = login_service(|_, login| match OF_ACME {
        Some((user, _)) if login["username"] == user => json!({"ok": {"tenantId": "acme", "userId": user}}).to_string(),
        _ => json!({"reject": {"code": "BadPass"}}).to_string(),
    })?;
    let providers = format!("-Dauth.providers=[clusterUsers, {{http: {{url: \"http://{service}\"}}}}]");
    Ok(vec![providers, "-DallowAnonymous=true".to_owned(), NO_EXPIRY.to_owned()])
}

fn start<'a>(net: &'a Net, program: PathBuf, folder: &Path) -> io::Result<Cluster<'a>> {
    let mut setup = ClusterSetup::plain(program, NODES.len()).in_eight_ranges();
    setup.arguments.extend(arguments()?);
    Cluster::start(net, setup, folder, LIMIT)
}

/// Runs `hermod ARGUMENTS` for the first node, and returns its output.
fn run(cluster: &Cluster<'_>, arguments: &[&str]) -> io::Result<String> {
    match cluster.run(0, arguments)? {
        (Some(0), text) => Ok(text),
        (_, text) => Err(io::Error::other(format!("hermod {}: {text}", arguments.join(" ")))),
    }
}

fn check_items(to: SocketAddr, api: SocketAddr, folder: &Path, is_expected: fn(&Kind) -> bool) -> io::Result<()> {
    check_tenant(to)?;
    check_ranges(to)?;
    check_access(to, api, folder)?;
    let mut reader = guest(to)?;
    reader.subscribe("keep/deleted", 1)?;
    guest_of(to, None, "writer")?.publish("keep/deleted", "new", 1, false)?;
    equal("the message after a deleted retained one", &reader.message()?.payload, &"new".to_owned())?;
    KINDS.iter().filter(|kind| is_expected(kind)).try_for_each(|kind| kind.check_at(to))
}

fn check_access(to: SocketAddr, api: SocketAddr, folder: &Path) -> io::Result<()> {
    check_user(to, fs::read_to_string(folder.join(PASSWORD))?.split_whitespace().last().unwrap_or_default())?;
    check_bans(to)?;
    check_token(api, fs::read_to_string(folder.join(TOKEN))?.trim())
}

/// Returns eight client ids whose sessions belong to eight different ranges.
fn meters() -> impl Iterator<Item = String> {
    (0..8).map(|number| format!("meter-{number}"))
}

fn fill_ranges(to: SocketAddr) -> io::Result<()> {
    for meter in meters() {
        let mut client = session(to, &meter)?;
        client.subscribe("keep/meters", 1)?;
        client.disconnect()?;
    }
    guest(to)?.publish("keep/meters", "for all ranges", 1, false).map(drop)
}

fn check_ranges(to: SocketAddr) -> io::Result<()> {
    let expected = "for all ranges".to_owned();
    meters().try_for_each(|meter| equal(&meter, &kept_session(to, &meter)?.message()?.payload, &expected))
}

fn guest_of(to: SocketAddr, login: Option<(&str, &str)>, client_id: &str) -> io::Result<Client> {
    Client::connect(to, &Connect { login, ..Connect::clean(Level::V5, client_id) })
}

/// Connects the client of the tenant `acme` that has the same id as one of the default tenant.
fn sleeper_of_acme(to: SocketAddr) -> io::Result<Client> {
    Client::connect(to, &Connect { login: OF_ACME, ..Connect::persistent(Level::V5, "sleeper") })
}

/// Stores a queued and a retained message of the tenant `acme`, with a topic that the default tenant uses too.
fn fill_tenant(to: SocketAddr) -> io::Result<()> {
    let mut sleeper = sleeper_of_acme(to)?;
    sleeper.subscribe("keep/retained/0", 1)?;
    sleeper.disconnect()?;
    guest_of(to, OF_ACME, "guest")?.publish("keep/retained/0", "of acme", 1, true).map(drop)
}

fn check_tenant(to: SocketAddr) -> io::Result<()> {
    let expected = vec![("keep/retained/0".to_owned(), "of acme".to_owned())];
    equal("the queue of a tenant", &sleeper_of_acme(to)?.messages(1)?, &expected)?;
    let mut reader = guest_of(to, OF_ACME, "guest")?;
    reader.subscribe("keep/#", 1)?;
    equal("the retained message of a tenant", &reader.messages(1)?, &expected)?;
    equal("retained messages of another tenant", &reader.drain()?, &vec![])
}

fn check_user(to: SocketAddr, password: &str) -> io::Result<()> {
    let mut ann = guest_of(to, Some(("ann", password)), "ann")?;
    equal("ann may publish to her topics", &(ann.publish("ann/news", "", 1, false)? < 0x80), &true)?;
    equal("the answer to another topic of ann", &ann.publish("news", "", 1, false)?, &0x87)
}

fn check_bans(to: SocketAddr) -> io::Result<()> {
    let code = |login, client_id| Client::refused(to, &Connect { login, ..Connect::clean(Level::V5, client_id) });
    let codes = [code(None, "rogue")?, code(OF_ACME, "rival")?, code(None, "rival")?];
    equal("the answers to two banned clients, and to one of another tenant", &codes, &[0x8a, 0x8a, 0])
}

fn check_token(api: SocketAddr, token: &str) -> io::Result<()> {
    let bearer = format!("Bearer {token}");
    let status = |request, body: Value| {
        http(api, request, &[("Authorization", &bearer)], &body.to_string(), LIMIT).map(|(status, _)| status)
    };
    let ban = json!({"kind": "client", "value": "anybody"});
    let answers = [status("GET /api/v1/bans", json!({}))?, status("POST /api/v1/bans", ban)?];
    equal("the answers to a token that may only read", &answers, &[200, 403])
}

/// Returns the files with the history of a node.
fn segments(data_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut segments = Vec::new();
    for journal in fs::read_dir(data_dir.join("history"))? {
        segments.extend(fs::read_dir(journal?.path())?.filter_map(|segment| Some(segment.ok()?.path())));
    }
    Ok(segments)
}

/// Adds the age of an archive to all times in its history, because the nodes delete entries that are older than a week.
fn make_history_recent(folder: &Path) -> io::Result<()> {
    let written = fs::metadata(folder.join(TOKEN))?.modified()?;
    let age = SystemTime::now().duration_since(written).unwrap_or_default().saturating_sub(LIMIT);
    for node in NODES {
        for segment in segments(&folder.join(node))? {
            let name = later(&segment.file_name().unwrap_or_default().to_string_lossy(), age);
            let text = later(&fs::read_to_string(&segment)?, age);
            fs::remove_file(&segment)?;
            fs::write(segment.with_file_name(name), text)?;
        }
    }
    Ok(())
}

/// Adds `age` to each word of `text` that has 13 digits, as the milliseconds since 1970 have.
fn later(text: &str, age: Duration) -> String {
    let is_separator = |c: char| !c.is_ascii_alphanumeric();
    let shifted = text.split_inclusive(is_separator).map(|part| {
        let word = part.trim_end_matches(is_separator);
        match word.parse::<u128>() {
            Ok(millis) if word.len() == 13 => format!("{}{}", millis + age.as_millis(), &part[word.len()..]),
            _ => part.to_owned(),
        }
    });
    shifted.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_times_become_later() {
        let text = r#"{"at":1700000000000,"id":"a1700000000000","bytes":17}"#;
        let expected = r#"{"at":1700000001000,"id":"a1700000000000","bytes":17}"#;
        assert_eq!(later(text, Duration::from_secs(1)), expected);
    }
}
