//! Revokes access while wills wait for their delay. A denied will must be dropped, and an allowed one published (P8).

use super::names::sign;
use super::revocations::{connect, remove_user, subscribe};
use super::site::{Site, TIMEOUT};
use super::tenants::PASSWORD;
use crate::Client;
use crate::lab::findings::Breach;
use crate::wire::{Connect, Level, Will};
use mqtt_auth::{HashCost, hash_password};
use serde_json::json;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

const RULES: &str = "rules: [{deny: publish, topics: last/removed}, {allow: all, topics: ['#', '$stream/#']}]";
const ALLOW_ALL: &str = "rules: [{allow: all, topics: '#'}]";
/// Listeners with their own users and rules, and their ports.
pub(super) const LISTENERS: [(&str, u16); 2] = [("apps", 1884), ("mobile", 1885)];
/// Listener that only one node has, and its port.
const GATEWAY: (&str, u16) = ("cameras", 1887);
/// Users with a will each. The first one loses its access.
pub(super) const USERS: [&str; 2] = ["removed", "kept"];
/// Delay in seconds of a will that is published only because its session ends.
pub(super) const FOR_EVER: u32 = 86_400;

/// Revokes the access of a client whose will is waiting. The next will must be the first to arrive.
pub(super) fn play(site: &mut Site<'_>) -> io::Result<()> {
    match site.step.get("by") {
        "disconnect" => site.without_fault(super::service::disconnect_during_check),
        "listener" => site.without_fault(deny_at_listener),
        "gateway" => site.without_fault(deny_at_gateway),
        "certificate" => site.without_fault(super::certificates::revoke),
        "local-ca" => site.without_fault(super::certificates::revoke_at_one_node),
        "deletion" => site.without_fault(delete_tenant),
        _ => site.without_fault(deny_in_tenant),
    }
}

pub(super) fn with_will<'a>(user: &'a str, topic: &'a str, delay: u32) -> Connect<'a> {
    Connect { will: Some(Will { topic, payload: user, delay }), ..Connect::persistent(Level::V5, user) }
}

fn set_rules(site: &mut Site<'_>) -> io::Result<()> {
    let file = site.cluster.directory().join("acl.yml");
    fs::write(&file, RULES)?;
    site.insist(&["acl", "set", &file.to_string_lossy()])
}

/// Waits for the first will. If the revocation came `in_time`, it must be the allowed one.
fn check_first(site: &mut Site<'_>, mut watcher: Client, in_time: bool) -> io::Result<()> {
    let first = site.beside_clients(TIMEOUT, move || watcher.message())??;
    if in_time && first.payload != "kept" {
        site.load.report(Breach::Access, "a will was published after its access was revoked".to_owned());
    }
    Ok(())
}

/// Bans the username that a tenant's client has sent, or denies the topic of its will and removes its user.
fn deny_in_tenant(site: &mut Site<'_>) -> io::Result<()> {
    const DELAY: u32 = 3;
    let (tenant, node) = (site.fresh_name(), site.draw_working()?);
    let mqtt = site.cluster.mqtt(node);
    let mut watcher = connect(site, mqtt, &tenant, Connect::persistent(Level::V5, "watcher"))?;
    subscribe(&mut watcher, "last/#")?;
    let mut devices = Vec::new();
    for (user, delay) in USERS.into_iter().zip(DELAY..) {
        devices.push(connect(site, mqtt, &tenant, with_will(user, &format!("last/{user}"), delay))?);
    }
    let lost = Instant::now();
    let is_in_time = || lost.elapsed() < Duration::from_secs(DELAY.into());
    drop(devices);
    if site.step.is("by", "ban") {
        site.insist(&["ban", "add", "user", &format!("{tenant}/removed"), "--tenant", &tenant])?;
        check_first(site, watcher, is_in_time())?;
    } else {
        set_rules(site)?;
        let in_time = is_in_time();
        remove_user(site, &tenant, "removed")?;
        check_first(site, watcher, in_time)?;
        site.insist(&["acl", "clear"])?;
    }
    site.insist(&["tenant", "delete", &tenant, "--yes"])
}

/// Deletes a tenant while a drain has deferred a will without a session. The next tenant with that name must not get
/// it.
fn delete_tenant(site: &mut Site<'_>) -> io::Result<()> {
    /// A drain defers wills by 20 s.
    const DUE_WITHIN: Duration = Duration::from_secs(25);
    site.until_healthy()?;
    let (tenant, node) = (site.fresh_name(), site.draw_working()?);
    let (mqtt, name) = (site.cluster.mqtt(node), site.names[node].clone());
    let will = Some(Will { topic: "last/old", payload: "old", delay: 0 });
    // The deletion of a cluster user would cancel the will by itself.
    let jwt = sign(json!({"aud": "mqtt", "tenant": tenant, "sub": "old"}));
    site.insist(&["tenant", "set", &tenant, "Enabled=true"])?;
    let _device = Client::connect(mqtt, &Connect { will, jwt: Some(&jwt), ..Connect::clean(Level::V5, "old") })?;
    site.load.fault();
    site.insist(&["drain", &name])?;
    site.insist(&["drain", &name, "--undo"])?;
    site.insist(&["tenant", "delete", &tenant, "--yes"])?;
    site.insist(&["tenant", "set", &tenant, "Enabled=true"])?;
    site.until_ready()?;
    let mut watcher = connect(site, mqtt, &tenant, Connect { keep_alive: 0, ..Connect::clean(Level::V5, "watcher") })?;
    subscribe(&mut watcher, "last/#")?;
    site.pass(DUE_WITHIN)?;
    if !watcher.drain()?.is_empty() {
        site.load.report(Breach::Access, "a deleted tenant's will reached the next tenant with its name".to_owned());
    }
    site.insist(&["tenant", "delete", &tenant, "--yes"])
}

pub(super) fn write_files(directory: &Path, listener: &str, users: &[&str], rules: &str) -> io::Result<()> {
    let hash = hash_password(PASSWORD.as_bytes(), HashCost::minimal()).map_err(io::Error::other)?;
    let users: Vec<_> = users.iter().map(|user| format!("{user}:{hash}\n")).collect();
    [("txt", users.concat().as_str()), ("yml", rules)].into_iter().try_for_each(|(extension, text)| {
        // A node that starts meanwhile must not read half a file.
        let draft = directory.join("draft");
        fs::write(&draft, text)?;
        fs::rename(draft, directory.join(listener).with_extension(extension))
    })
}

/// Writes the files of the [`LISTENERS`], with all [`USERS`] and no restrictions.
pub(super) fn reset_listeners(directory: &Path) -> io::Result<()> {
    LISTENERS.iter().try_for_each(|(name, _)| write_files(directory, name, &USERS, ALLOW_ALL))
}

/// Returns the arguments that give a node the [`LISTENERS`].
pub(super) fn listener_arguments(directory: &Path) -> Vec<String> {
    arguments_for(&LISTENERS, directory)
}

fn arguments_for(listeners: &[(&str, u16)], directory: &Path) -> Vec<String> {
    let settings = listeners.iter().flat_map(|(name, port)| {
        let file = |extension| directory.join(name).with_extension(extension).display().to_string();
        let values = [
            ("host", "0.0.0.0".to_owned()),
            ("port", port.to_string()),
            ("auth.usersFile", file("txt")),
            ("auth.aclFile", file("yml")),
        ];
        values.map(|(key, value)| format!("-DmqttServiceConfig.server.listeners.{name}.{key}={value}"))
    });
    settings.chain(["-Dauth.reloadIntervalSec=1".to_owned()]).collect()
}

/// Removes a user from the files of one listener, and denies its will there. The other listener must not allow it.
fn deny_at_listener(site: &mut Site<'_>) -> io::Result<()> {
    let (node, members) = (site.draw_working()?, site.members.clone());
    leave_wills_and_revoke(site, LISTENERS[1], node, &members)?;
    end_listed_sessions(site)?;
    reset_listeners(site.cluster.directory())
}

/// Like [`deny_at_listener`], for a listener that only one node has. The other nodes must go by its files.
fn deny_at_gateway(site: &mut Site<'_>) -> io::Result<()> {
    let (node, directory, arguments) =
        (site.draw_working()?, site.cluster.directory().to_owned(), site.arguments.clone());
    write_files(&directory, GATEWAY.0, &USERS, ALLOW_ALL)?;
    restart_with(site, node, [arguments.clone(), arguments_for(&[GATEWAY], &directory)].concat())?;
    leave_wills_and_revoke(site, GATEWAY, node, &[node])?;
    let mut watcher = Client::connect(site.cluster.mqtt(node), &Connect::clean(Level::V5, "watcher-of-wills"))?;
    subscribe(&mut watcher, "last/#")?;
    USERS.into_iter().try_for_each(|user| site.insist(&["client", user, "--end-session", "--yes"]))?;
    check_first(site, watcher, true)?;
    restart_with(site, node, arguments)
}

/// Restarts a node with other arguments, which later starts of any node get too.
pub(super) fn restart_with(site: &mut Site<'_>, node: usize, arguments: Vec<String>) -> io::Result<()> {
    site.stop(&[node])?;
    site.arguments = arguments;
    site.launch(node)?;
    site.until_healthy()
}

/// Leaves a waiting will of each user at a listener of `node`. Then revokes the first user's access there, and waits
/// until all `nodes` with that listener know.
fn leave_wills_and_revoke(
    site: &mut Site<'_>,
    (listener, port): (&str, u16),
    node: usize,
    nodes: &[usize],
) -> io::Result<()> {
    until_removed_user_is(site, nodes, port, true)?;
    for user in USERS {
        let topic = format!("last/{user}");
        let connect = Connect { login: Some((user, PASSWORD)), ..with_will(user, &topic, FOR_EVER) };
        drop(Client::connect(SocketAddr::new(site.cluster.mqtt(node).ip(), port), &connect)?);
    }
    write_files(site.cluster.directory(), listener, &USERS[1..], RULES)?;
    until_removed_user_is(site, nodes, port, false)
}

/// Calls [`end_sessions`] at the listener that keeps all [`USERS`].
pub(super) fn end_listed_sessions(site: &mut Site<'_>) -> io::Result<()> {
    let node = site.draw_working()?;
    let mqtt = site.cluster.mqtt(node);
    end_sessions(site, SocketAddr::new(mqtt.ip(), LISTENERS[0].1), mqtt, |_| PASSWORD.to_owned())
}

/// Waits until all `nodes` admit the user `removed` at this port, or refuse it.
fn until_removed_user_is(site: &mut Site<'_>, nodes: &[usize], port: u16, admitted: bool) -> io::Result<()> {
    let probe = Connect { login: Some((USERS[0], PASSWORD)), ..Connect::clean(Level::V5, "probe-of-listener") };
    site.until(TIMEOUT, |site| {
        let mut addresses = nodes.iter().map(|node| SocketAddr::new(site.cluster.mqtt(*node).ip(), port));
        let expected = if admitted { 0 } else { 0x86 };
        let behind = addresses.find(|at| Client::refused(*at, &probe).ok() != Some(expected));
        Ok(behind.map(|at| format!("{at} has not reloaded its users")))
    })
}

/// Makes the wills of the [`USERS`] due by ending their sessions `at` a listener, and checks them.
fn end_sessions(
    site: &mut Site<'_>,
    at: SocketAddr,
    mqtt: SocketAddr,
    password: impl Fn(&str) -> String,
) -> io::Result<()> {
    let mut watcher = Client::connect(mqtt, &Connect::clean(Level::V5, "watcher-of-wills"))?;
    subscribe(&mut watcher, "last/#")?;
    for user in USERS {
        let password = password(user);
        let connect = Connect { login: Some((user, &password)), ..Connect::clean(Level::V5, user) };
        site.until(TIMEOUT, |_| {
            Ok(Client::connect(at, &connect).and_then(Client::disconnect).err().map(|it| it.to_string()))
        })?;
    }
    check_first(site, watcher, true)
}

fn jwt(user: &str) -> String {
    sign(json!({"aud": "mqtt", "tenant": "default", "sub": user}))
}

/// Leaves wills of clients with JWTs, while the nodes run the older release.
pub(super) fn leave_before_upgrade(site: &mut Site<'_>) -> io::Result<()> {
    USERS.into_iter().try_for_each(|user| {
        site.retry(move |mqtt, _| {
            let (topic, jwt) = (format!("last/{user}"), jwt(user));
            Client::connect(mqtt, &Connect { login: Some((user, &jwt)), ..with_will(user, &topic, FOR_EVER) }).map(drop)
        })
    })
}

/// Denies one of the wills of [`leave_before_upgrade`].
pub(super) fn deny_after_upgrade(site: &mut Site<'_>) -> io::Result<()> {
    set_rules(site)?;
    let node = site.draw_working()?;
    let mqtt = site.cluster.mqtt(node);
    end_sessions(site, mqtt, mqtt, jwt)?;
    site.insist(&["acl", "clear"])
}
