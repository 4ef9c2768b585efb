//! Model of users, API tokens, bans and quotas. Each confirmed change must hold at every node (P14).

use super::commands::is_pending;
use super::faults::FaultKind;
use super::pending::happens;
use super::site::{Site, TIMEOUT};
use super::tenants::{NEIGHBOUR, PASSWORD, add_user, ask, login, request};
use crate::lab::cluster::Cluster;
use crate::lab::findings::Breach;
use crate::wire::{Connect, Level};
use crate::{Client, http};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

/// Time within which a node that accepts clients must know all changes.
pub(super) const SPREADS: Duration = Duration::from_secs(10);
/// Quota that the run sets to 1. A single client can exceed it.
const QUOTA: &str = "TotalTransientSubscriptions";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Subject {
    User,
    Token,
    Ban,
    Quota,
}

#[derive(Clone, Debug)]
struct Entry {
    subject: Subject,
    /// Login, token name, client id or tenant.
    name: String,
    /// Password or API token. After concurrent additions, the tokens separated by spaces, of which one must work.
    secret: String,
    /// `None` after an unconfirmed change. Then the nodes only have to agree.
    exists: Option<bool>,
    changed_at: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Model(Vec<Entry>);

impl Model {
    /// Creates one entry of each kind in the cluster, and the user of the neighboring tenant.
    pub(super) fn create(cluster: &Cluster<'_>) -> io::Result<Self> {
        let ask = |line: &str, body: Value| {
            let start = Instant::now();
            loop {
                match request(cluster.api(0), line, &body) {
                    // An unconfirmed token may exist, but its secret is unknown.
                    Err(_) if start.elapsed() < TIMEOUT => {
                        _ = request(cluster.api(0), "DELETE /api/v1/tokens/initial", &Value::Null)
                    }
                    result => return result,
                }
                thread::sleep(Duration::from_millis(200));
            }
        };
        let user = |name| json!([{"name": name, "password": PASSWORD, "isRandom": true}]);
        ask(&format!("POST /api/v1/users/import?tenant={NEIGHBOUR}"), user("device"))?;
        ask("POST /api/v1/users/import", user("initial"))?;
        ask("POST /api/v1/users/import?tenant=initial", user("device"))?;
        ask("POST /api/v1/bans", json!({"kind": "client", "value": "initial"}))?;
        ask("PUT /api/v1/tenants", json!({"name": "initial", "settings": {QUOTA: 1}}))?;
        let token = ask("POST /api/v1/tokens", json!({"name": "initial", "role": "view"}))?;
        let token = token["token"].as_str().unwrap_or_default();
        let all = [(Subject::User, PASSWORD), (Subject::Token, token), (Subject::Ban, ""), (Subject::Quota, "")];
        Ok(Self(all.map(|(subject, secret)| Entry::new(subject, "initial", secret, Some(true), 0)).into()))
    }
}

impl Entry {
    fn new(subject: Subject, name: &str, secret: &str, exists: Option<bool>, changed_at: u64) -> Self {
        Self { subject, name: name.to_owned(), secret: secret.to_owned(), exists, changed_at }
    }

    /// Describes how the entry is wrong at one of the nodes, given by their MQTT and HTTP addresses.
    fn deviation(&self, nodes: &[(SocketAddr, SocketAddr)]) -> io::Result<Option<String>> {
        let mut expected = self.exists;
        for (mqtt, api) in nodes {
            let exists = self.probe(*mqtt, *api)?;
            if exists != *expected.get_or_insert(exists) {
                let wrong = match self.exists {
                    Some(true) => "was confirmed, but is missing",
                    Some(false) => "was removed, but is in effect",
                    None => "differs from other nodes",
                };
                return Ok(Some(format!("{:?} {} {wrong} at {}", self.subject, self.name, api.ip())));
            }
        }
        Ok(None)
    }

    /// Returns whether the entry is in effect at a node. Fails if the node gives no clear response.
    fn probe(&self, mqtt: SocketAddr, api: SocketAddr) -> io::Result<bool> {
        let unclear = |code: u16| io::Error::other(format!("{} answers a probe of {self:?} with {code}", api.ip()));
        let admits = |connect: Connect<'_>| match Client::refused(mqtt, &connect)? {
            0 => Ok(true),
            0x86 | 0x87 | 0x8a => Ok(false),
            code => Err(unclear(code.into())),
        };
        match self.subject {
            Subject::User => {
                let id = format!("probe-{}-{}", self.name, api.ip());
                admits(Connect { login: Some((&self.name, &self.secret)), ..Connect::clean(Level::V5, &id) })
            }
            Subject::Ban => admits(Connect::clean(Level::V5, &self.name)).map(|admits| !admits),
            Subject::Token => {
                let mut accepted = 0;
                for token in self.secret.split(' ') {
                    match http(api, "GET /api/v1/bans", &[("Authorization", &format!("Bearer {token}"))], "", SPREADS)?
                        .0
                    {
                        200 => accepted += 1,
                        401 | 403 => {}
                        status => return Err(unclear(status)),
                    }
                }
                if accepted > 1 { Err(unclear(200)) } else { Ok(accepted == 1) }
            }
            Subject::Quota => match (limits_subscriptions(mqtt, &self.name)?, shows_quota(api, &self.name)?) {
                (limits, shows) if limits == shows => Ok(limits),
                (limits, _) => {
                    let wrong = if limits { "enforces but does not show" } else { "shows but does not enforce" };
                    Err(io::Error::other(format!("{} {wrong} the quota of {}", api.ip(), self.name)))
                }
            },
        }
    }
}

/// Returns whether the quota of a tenant refuses one of two subscriptions. The subscriptions of the previous probe may
/// still count, so that both are refused.
fn limits_subscriptions(mqtt: SocketAddr, tenant: &str) -> io::Result<bool> {
    let mut client = login(mqtt, tenant, Connect::clean(Level::V5, &format!("probe-{}", mqtt.ip())))?;
    let codes = [client.subscribe("first", 0)?, client.subscribe("second", 0)?];
    client.disconnect()?;
    match codes {
        [0, 0] => Ok(false),
        [0 | 0x97, 0x97] => Ok(true),
        _ => Err(io::Error::other(format!("{} answers two subscriptions of {tenant} with {codes:x?}", mqtt.ip()))),
    }
}

/// Returns whether the API shows the quota of a tenant.
fn shows_quota(api: SocketAddr, tenant: &str) -> io::Result<bool> {
    let tenant = request(api, &format!("GET /api/v1/tenants/{tenant}"), &Value::Null)?;
    Ok(tenant["quotas"].as_array().into_iter().flatten().any(|it| it["name"] == QUOTA && it["limit"] == 1))
}

/// Forgets the changes in the announced period of a restore, a recovery or a promotion, which P14 lets it undo.
pub(super) fn roll_back(site: &mut Site<'_>, period: &Range<u64>) -> io::Result<()> {
    let mut tenants = Vec::new();
    for entry in site.access.0.iter_mut().filter(|entry| period.contains(&entry.changed_at)) {
        entry.exists = None;
        tenants.extend((entry.subject == Subject::Quota).then(|| entry.name.clone()));
    }
    // The user with whom a quota is probed may be lost too.
    tenants.iter().try_for_each(|tenant| add_user(site, tenant))
}

/// Probes every entry at every member.
pub(super) fn check(site: &mut Site<'_>) -> io::Result<()> {
    let nodes: Vec<_> = site.members.iter().map(|node| (site.cluster.mqtt(*node), site.cluster.api(*node))).collect();
    site.require(Breach::Access, SPREADS, |site| {
        // Each entry has its own time limit, because the list grows with the run.
        for entry in site.access.0.clone() {
            let nodes = nodes.clone();
            if let Some(deviation) = site.retry(move |_, _| entry.deviation(&nodes))? {
                return Ok(Some(deviation));
            }
        }
        Ok(None)
    })
}

/// Records whether the user of [`add_user`] exists in a tenant, and probes all entries as soon as the fault is over.
pub(super) fn check_user(site: &mut Site<'_>, tenant: &str, exists: bool) -> io::Result<()> {
    let entry = Entry::new(Subject::User, &format!("{tenant}/device"), PASSWORD, Some(exists), site.load.now());
    site.access.0.retain(|other| other.name != entry.name);
    site.access.0.push(entry);
    site.outlast_fault()?;
    check(site)
}

fn subject(site: &Site<'_>) -> Subject {
    match site.step.get("what") {
        "user" => Subject::User,
        "token" => Subject::Token,
        "ban" => Subject::Ban,
        _ => Subject::Quota,
    }
}

/// Runs a command, and returns the outputs that confirm it. P14 lets a command report its change as pending.
fn confirmations(site: &mut Site<'_>, command: &str) -> io::Result<Vec<String>> {
    let outputs = site.attempt(&command.split(' ').collect::<Vec<_>>())?;
    if outputs.is_empty() && site.step.is("how", "once") && !site.was_disturbed_lately() {
        return Err(io::Error::other(format!("`hermod {command}` fails without a fault")));
    }
    // During an upgrade, a change that a majority has must stay, although it is not committed while a node is down.
    let has_majority = |output: &str| output.contains("all nodes must confirm this change");
    Ok(outputs.into_iter().filter(|output| !is_pending(output) || has_majority(output)).collect())
}

pub(super) fn add(site: &mut Site<'_>) -> io::Result<()> {
    let (subject, name) = (subject(site), site.fresh_name());
    if subject == Subject::Quota {
        add_user(site, &name)?;
    }
    let command = match subject {
        Subject::User => format!("user add --generate {name}"),
        Subject::Token => format!("token add {name} --role view"),
        Subject::Ban => format!("ban add client {name}"),
        Subject::Quota => format!("tenant set {name} {QUOTA}=1"),
    };
    let outputs = confirmations(site, &command)?;
    if outputs.is_empty() && matches!(subject, Subject::Ban | Subject::Quota) {
        site.access.0.push(Entry::new(subject, &name, "", None, site.load.now()));
    }
    let secrets = outputs.iter().filter_map(|output| output.split_whitespace().max_by_key(|word| word.len()));
    let secrets: Vec<_> = secrets.collect();
    let entry = |secret: &str, exists| Entry::new(subject, &name, secret, exists, site.load.now());
    let is_doubled = site.step.is("how", "repeated") || site.step.is("how", "twice");
    // A new token replaces the one with the same name, even if its command fails to confirm that.
    let entries = match (subject, &secrets[..]) {
        (Subject::Token, [_, _]) if site.step.is("how", "twice") => vec![entry(&secrets.join(" "), Some(true))],
        (Subject::Token, [old, new]) => vec![entry(old, Some(false)), entry(new, Some(true))],
        (Subject::Token, [only]) if is_doubled && site.was_disturbed_lately() => vec![entry(only, None)],
        _ => secrets.iter().map(|secret| entry(secret, Some(true))).collect(),
    };
    site.access.0.extend(entries);
    Ok(())
}

/// Removes the newest entry of a kind, or adds one if none is left.
pub(super) fn remove(site: &mut Site<'_>) -> io::Result<()> {
    if site.step.is("added", "pending") && site.setup.is("balancers", "default") {
        return site.without_fault(super::pending::remove_pending_additions);
    }
    let subject = subject(site);
    let is_removable = |it: &&Entry| it.subject == subject && it.exists == Some(true) && !it.name.contains('/');
    let Some(Entry { name, .. }) = site.access.0.iter().rfind(is_removable).cloned() else { return add(site) };
    let command = match subject {
        Subject::User => format!("user remove {name}"),
        Subject::Token => format!("token remove {name}"),
        Subject::Ban => format!("ban remove client {name}"),
        Subject::Quota => format!("tenant unset {name} {QUOTA}"),
    };
    let exists = confirmations(site, &command)?.first().map(|_| false);
    for entry in site.access.0.iter_mut().filter(|entry| entry.subject == subject && entry.name == name) {
        (entry.exists, entry.changed_at) = (exists, site.load.now());
    }
    Ok(())
}

/// Removes the newest user and token, and bans a client, all at one node. The node may refuse to commit these changes.
/// Each committed change must hold at each running node, even while a fault lasts.
pub(super) fn revoke_at(site: &mut Site<'_>, node: usize) -> io::Result<()> {
    let (api, mut revoked) = (site.cluster.api(node), Vec::new());
    let commits = |site: &mut Site<'_>, line: String, body: Value| -> io::Result<bool> {
        let sent = format!("{line}?requireCommit=true");
        let response = site.beside_clients(TIMEOUT, move || request(api, &sent, &body))?;
        site.note(format!("  {line} at host {}: {response:?}", node + 1));
        Ok(response.is_ok())
    };
    for (subject, table) in [(Subject::User, "users"), (Subject::Token, "tokens")] {
        let Some(at) = site.access.0.iter().rposition(|it| it.subject == subject && it.exists == Some(true)) else {
            continue;
        };
        let line = format!("DELETE /api/v1/{table}/{}", site.access.0[at].name);
        site.access.0[at].exists = commits(site, line, Value::Null)?.then_some(false);
        site.access.0[at].changed_at = site.load.now();
        revoked.push(site.access.0[at].clone());
    }
    let name = format!("{}-banned", site.fresh_name());
    let is_banned = commits(site, "POST /api/v1/bans".to_owned(), json!({"kind": "client", "value": name}))?;
    record_ban(site, &name, is_banned.then_some(true));
    revoked.extend(site.access.0.last().cloned());
    revoked.iter().filter(|entry| entry.exists.is_some()).try_for_each(|entry| check_in_fault(site, entry))
}

/// Removes users at one node while another one keeps editing them. No edit may undo a committed removal.
pub(super) fn remove_during_edits(site: &mut Site<'_>, removes: usize, edits: usize) -> io::Result<()> {
    let (here, there, prefix) = (site.cluster.api(removes), site.cluster.api(edits), site.fresh_name());
    let mut has_removed = false;
    for number in 0..100 {
        let name = format!("{prefix}-edited-{number}");
        let user = json!({"name": name, "password": PASSWORD, "isRandom": true});
        let (is_removed, is_back) = site.beside_clients(TIMEOUT, move || {
            let (path, is_done) = (format!("/api/v1/users/{name}"), AtomicBool::new(false));
            let is_removed = request(here, "POST /api/v1/users", &user).is_ok()
                && thread::scope(|scope| {
                    scope.spawn(|| {
                        while request(there, "PUT /api/v1/users", &user).is_ok() && !is_done.load(Ordering::Relaxed) {}
                    });
                    // Each removal meets another phase of an edit.
                    thread::sleep(Duration::from_millis(number % 20));
                    let removal = request(here, &format!("DELETE {path}?requireCommit=true"), &Value::Null);
                    is_done.store(true, Ordering::Relaxed);
                    removal.is_ok()
                });
            (is_removed, request(there, &format!("GET {path}"), &Value::Null).is_ok())
        })?;
        has_removed |= is_removed;
        if is_removed && is_back {
            site.load.report(Breach::Access, format!("an edit at host {} undoes the removal of a user", edits + 1));
        }
    }
    if has_removed { site.turn() } else { Err(io::Error::other(format!("host {} commits no removal", removes + 1))) }
}

/// Checks that no running node keeps contradicting a confirmed entry. An unclear response admits nobody, so it passes.
fn check_in_fault(site: &mut Site<'_>, entry: &Entry) -> io::Result<()> {
    let running: Vec<_> = site.members.iter().copied().filter(|node| site.cluster.runs(*node)).collect();
    for node in running {
        let (mqtt, api) = (site.cluster.mqtt(node), site.cluster.api(node));
        let holds = happens(site, SPREADS, |site| {
            let probed = entry.clone();
            let found = site.beside_clients(TIMEOUT, move || probed.probe(mqtt, api).ok())?;
            Ok(found.is_none() || found == entry.exists)
        })?;
        if !holds {
            let wrong = format!("host {} ignores the committed change of {:?} {}", node + 1, entry.subject, entry.name);
            site.load.report(Breach::Access, wrong);
        }
    }
    site.turn()
}

/// Adds the ban of a client ID to the model.
pub(super) fn record_ban(site: &mut Site<'_>, id: &str, exists: Option<bool>) {
    site.access.0.push(Entry::new(Subject::Ban, id, "", exists, site.load.now()));
}

/// Changes the passwords of new users, whom a second administrator may remove at the same time.
pub(super) fn change_password(site: &mut Site<'_>) -> io::Result<()> {
    let delays: &[u64] = if site.step.is("meanwhile", "remove") { &[2, 5, 10, 20, 40] } else { &[0] };
    delays.iter().try_for_each(|millis| change_one_password(site, *millis))
}

fn change_one_password(site: &mut Site<'_>, removal_millis: u64) -> io::Result<()> {
    const NEW: &str = "a new password";
    let (tenant, removes) = (format!("{}-{removal_millis}", site.fresh_name()), site.step.is("meanwhile", "remove"));
    add_user(site, &tenant)?;
    let (login, node) = (format!("{tenant}/device"), site.draw_working()?);
    let api = site.cluster.api(node);
    let (is_changed, is_removed) = site.beside_clients(TIMEOUT, move || {
        let line = format!("PUT /api/v1/users?tenant={tenant}");
        let change = thread::spawn(move || request(api, &line, &json!({"name": "device", "password": NEW})).is_ok());
        // The removal is to arrive while the node hashes the password.
        thread::sleep(Duration::from_millis(removal_millis));
        let line = format!("DELETE /api/v1/users/device?tenant={tenant}");
        let is_removed = removes && request(api, &line, &Value::Null).is_ok();
        (change.join().unwrap_or(false), is_removed)
    })?;
    let new = if removes { is_removed.then_some(false) } else { is_changed.then_some(true) };
    for (secret, exists) in [(PASSWORD, (is_changed || is_removed).then_some(false)), (NEW, new)] {
        site.access.0.push(Entry::new(Subject::User, &login, secret, exists, site.load.now()));
    }
    Ok(())
}

/// Removes a connected user, and adds another with the same name at once. The old client must not stay connected.
pub(super) fn reuse_name(site: &mut Site<'_>) -> io::Result<()> {
    if site.step.is("of", "restored-tenant") {
        return site.without_fault(super::successors::create_over_restored);
    }
    if site.step.is("of", "client") {
        return site.without_fault(super::survivors::reuse_client_id);
    }
    if site.step.is("of", "abandoned-client") {
        return site.without_fault(super::survivors::abandon_connects);
    }
    if site.step.is("of", "connected-client") {
        return site.without_fault(super::strangers::play);
    }
    if site.step.is("of", "imported-client") {
        return site.without_fault(super::imports::repeat_skipped);
    }
    if site.step.is("of", "waiting-client") {
        return site.without_fault(super::service::move_during_check);
    }
    if site.step.is("of", "tenant") {
        return site.without_fault(super::successors::reuse_during_cut);
    }
    site.without_fault(|site| {
        let name = site.fresh_name();
        add_user(site, &name)?;
        let tenant = name.clone();
        let mut client = site.retry(move |mqtt, api| {
            let client = login(mqtt, &tenant, Connect::clean(Level::V5, "former"));
            let removed = request(api, &format!("DELETE /api/v1/users/device?tenant={tenant}"), &Value::Null);
            let users = json!([{"name": "device", "password": PASSWORD, "isRandom": true}]);
            request(api, &format!("POST /api/v1/users/import?tenant={tenant}"), &users)?;
            removed.and(client)
        })?;
        site.require(Breach::Access, SPREADS, |_| {
            Ok(client.drain().is_ok().then(|| "the client of a removed user is still connected".to_owned()))
        })?;
        site.insist(&["tenant", "delete", &name, "--yes"])
    })
}

/// Adds thousands of users to a tenant, so that an absent node's route store catches up after its session store.
pub(super) fn delay_route_store(site: &mut Site<'_>, tenant: &str, thousands: usize) -> io::Result<()> {
    const HASH: &str =
        "$argon2id$v=19$m=1024,t=1,p=1$m6ItP6G6UizfcoezZGcu6g$uMt5D1oSbJzSNgM8hF4dJMnVyO3EI6ZGUJGV14C7tjg";
    (0..thousands).try_for_each(|batch| {
        let users = (0..1000).map(|user| json!({"name": format!("{batch}-{user}"), "passwordHash": HASH}));
        ask(site, format!("POST /api/v1/users/import?tenant={tenant}"), users.collect()).map(drop)
    })
}

/// Grants a topic while a node hangs, and resumes a session there as it wakes up. The node must not drop the queued
/// message because of the old rules.
pub(super) fn grant_while_away(site: &mut Site<'_>) -> io::Result<()> {
    if site.step.is("by", "adoption") {
        return site.without_fault(adopt_while_away);
    }
    if site.step.is("by", "return") {
        return site.without_fault(super::ownerless::play);
    }
    if site.step.is("by", "settings") {
        return site.without_fault(super::survivors::resume_with_stale_settings);
    }
    site.without_fault(|site| {
        let (name, node) = (site.fresh_name(), site.draw_working()?);
        let import = format!("POST /api/v1/users/import?tenant={name}");
        let allow = |topic: &str| json!([{"name": "device", "acl": {"all": [topic]}}]);
        add_user(site, &name)?;
        ask(site, import.clone(), allow("other"))?;
        site.strike(FaultKind::Hang, node, site.tolerable(Duration::from_secs(20)))?;
        delay_route_store(site, &name, 10)?;
        ask(site, import, allow("granted"))?;
        let tenant = name.clone();
        let resume = move |mqtt: SocketAddr| login(mqtt, &tenant, Connect::persistent(Level::V5, "reader"));
        let (tenant, begin) = (name.clone(), resume.clone());
        site.retry(move |mqtt, _| {
            let mut reader = begin(mqtt)?;
            let granted = reader.subscribe("granted", 1)?;
            reader.disconnect()?;
            let code = login(mqtt, &tenant, Connect::clean(Level::V5, "writer"))?.publish("granted", "x", 1, false)?;
            if (granted, code) == (1, 0) { Ok(()) } else { Err(io::Error::other("the granted topic is refused")) }
        })?;
        let (mqtt, start) = (site.cluster.mqtt(node), Instant::now());
        let reader = thread::spawn(move || {
            while resume(mqtt).and_then(|mut reader| reader.message()).is_err() && start.elapsed() < 2 * TIMEOUT {
                thread::sleep(Duration::from_millis(100));
            }
        });
        site.end_fault()?;
        site.require(Breach::Access, TIMEOUT, |_| {
            Ok((!reader.is_finished()).then(|| "a message on a granted topic is not delivered".to_owned()))
        })?;
        site.insist(&["tenant", "delete", &name, "--yes"])
    })
}

/// Lets a user take over anonymous sessions while a node hangs, and publishes to them there as it wakes up. The node
/// must not drop the messages because of the rules for anonymous clients.
fn adopt_while_away(site: &mut Site<'_>) -> io::Result<()> {
    const RULES: &str = "pattern deny adopted/#\npattern readwrite #\npattern readwrite $stream/#\n";
    /// Enough sessions to have one in most ranges.
    const SESSIONS: usize = 8;
    let (user, node, file) = (site.fresh_name(), site.draw_working()?, site.cluster.directory().join("cluster.acl"));
    let users = json!([{"name": user, "password": PASSWORD, "isRandom": true, "acl": {"all": ["adopted/#"]}}]);
    ask(site, "POST /api/v1/users/import".to_owned(), users)?;
    fs::write(&file, RULES)?;
    site.insist(&["acl", "set", &file.to_string_lossy()])?;
    let (name, topic) = (user.clone(), format!("adopted/{user}"));
    let connect = move |mqtt: SocketAddr, number: usize, is_named: bool| {
        let (id, login) = (format!("{name}-{number}"), is_named.then_some((name.as_str(), PASSWORD)));
        Client::connect(mqtt, &Connect { login, session_expiry: 600, ..Connect::persistent(Level::V5, &id) })
    };
    let (anonymous, named, filter) = (connect.clone(), connect.clone(), topic.clone());
    site.retry(move |mqtt, _| {
        (0..SESSIONS).try_for_each(|number| match anonymous(mqtt, number, false)?.subscribe(&filter, 1)? {
            1 => Ok(()),
            code => Err(io::Error::other(format!("an anonymous subscription got the code {code:#x}"))),
        })
    })?;
    let mqtt = site.cluster.mqtt(node);
    let mut writer = site.retry(move |_, _| named(mqtt, SESSIONS, true))?;
    site.strike(FaultKind::Hang, node, site.tolerable(Duration::from_secs(20)))?;
    let named = connect.clone();
    site.retry(move |mqtt, _| (0..SESSIONS).try_for_each(|number| named(mqtt, number, true)?.disconnect()))?;
    let published = thread::spawn(move || writer.publish(&topic, "x", 1, false));
    site.end_fault()?;
    // The node may close the connection instead, if it was declared dead.
    if matches!(site.beside_clients(TIMEOUT, move || published.join())?, Ok(Ok(0 | 0x10))) {
        let reader = thread::spawn(move || {
            let start = Instant::now();
            for number in 0..SESSIONS {
                while connect(mqtt, number, true).and_then(|mut it| it.message()).is_err() {
                    if start.elapsed() > 2 * TIMEOUT {
                        return;
                    }
                    thread::sleep(Duration::from_millis(100));
                }
            }
        });
        site.require(Breach::Access, TIMEOUT, |_| {
            Ok((!reader.is_finished()).then(|| "a message for an adopted session is not delivered".to_owned()))
        })?;
    }
    site.insist(&["acl", "clear"])
}
