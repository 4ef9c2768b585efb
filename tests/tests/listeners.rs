//! Tests of several listeners, each with its own users, access rules and limit of connections.

use hermod_tests::wire::{Connect, Level};
use hermod_tests::{Client, Node, NodeSetup, free_port, loopback, wait_until};
use std::fs;
use std::io;
use std::time::Duration;
use tempfile::TempDir;

/// Time limit for a test that hangs.
const LIMIT: Duration = Duration::from_secs(300);

/// Password hash that `mosquitto_passwd` has made of [`PASSWORD`].
const HASH: &str =
    "$7$101$6MUK6zY2Pmgt9bcp$rISTh9ncFrvLzE0GHZoIHmixusCtk5KVmM7kBWzigRsf3kPVKR7eG+sap9ZKGfaFO2DUNksm6CmHd5n6/6p5BA==";
const PASSWORD: &str = "willow-58";

fn ann(connect: Connect<'_>) -> Connect<'_> {
    Connect { login: Some(("ann", PASSWORD)), ..connect }
}

#[test]
fn each_listener_has_its_own_users_rules_and_limit() -> io::Result<()> {
    let directory = TempDir::new()?;
    let file = |name: &str| directory.path().join(name).display().to_string();
    fs::write(file("users"), format!("ann:{HASH}\n"))?;
    for place in ["lan", "field"] {
        fs::write(file(place), format!("user ann\ntopic {place}/#\n"))?;
    }
    let (lan, field, guests) = (free_port()?, free_port()?, free_port()?);
    let server = format!(
        "listeners:\n\
         \x20 lan: {{ port: {lan}, auth: {{ usersFile: {users}, aclFile: {} }} }}\n\
         \x20 field: {{ port: {field}, auth: {{ usersFile: {users}, aclFile: {} }} }}\n\
         \x20 guests: {{ port: {guests}, maxConnections: 1 }}\n",
        file("lan"),
        file("field"),
        users = file("users")
    );
    let node = Node::start(NodeSetup { server, ..NodeSetup::default() })?;
    let (lan, field, guests) = (loopback(lan), loopback(field), loopback(guests));

    // Only the listeners with users of their own need them.
    let clean = || Connect::clean(Level::V5, "c");
    assert_eq!(Client::refused(lan, &clean())?, 0x87);
    wait_until("the log names the listener", LIMIT, || Ok(node.log().contains(" on lan: ")))?;
    let mut watcher = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "watcher"))?;
    assert_eq!(watcher.subscribe("#", 1)?, 1);

    // The same user has other rights at each listener, also with the same session.
    let persistent = || ann(Connect::persistent(Level::V5, "device"));
    for (at, may, may_not) in [(lan, "lan/1", "field/1"), (field, "field/2", "lan/2")] {
        let mut device = Client::connect(at, &persistent())?;
        assert!(device.publish(may, may, 1, false)? < 0x80);
        assert_eq!(device.publish(may_not, may_not, 1, false)?, 0x87);
        assert_eq!(watcher.message()?.payload, may);
        device.disconnect()?;
    }

    // Neither an anonymous client of one listener nor a user of another one takes over the session of the other.
    assert_eq!(Client::refused(node.mqtt(), &Connect::persistent(Level::V5, "device"))?, 0x85);
    Client::connect(guests, &Connect::persistent(Level::V5, "guest"))?.disconnect()?;
    assert_eq!(Client::refused(lan, &ann(Connect::persistent(Level::V5, "guest")))?, 0x85);

    // A full listener leaves the others open.
    wait_until("the listener is empty", LIMIT, || {
        Ok(node.metric("hermod_listener_connections{listener=\"guests\"}")? == 0.0)
    })?;
    let _first = Client::connect(guests, &clean())?;
    assert!(Client::connect(guests, &Connect::clean(Level::V5, "second")).is_err());
    wait_until("/health names the full listener", LIMIT, || Ok(node.get("/health")?.1.contains("listener guests")))?;
    Client::connect(field, &ann(Connect::clean(Level::V5, "third")))?;
    Ok(())
}

#[test]
fn a_suspended_user_queues_what_its_listener_allows_although_another_one_admits_it() -> io::Result<()> {
    let directory = TempDir::new()?;
    let file = |name: &str| directory.path().join(name).display().to_string();
    let allow = |first: &str| fs::write(file("lan"), format!("rules: [{first}{{allow: all, topics: '#'}}]"));
    allow("")?;
    fs::write(file("users"), format!("ann:{HASH}\n"))?;
    fs::write(file("field"), "rules: [{deny: all, topics: public/drafts}, {allow: all, topics: 'public/#'}]")?;
    let (lan, field) = (free_port()?, free_port()?);
    let listener = |name: &str, port| {
        format!("  {name}: {{ port: {port}, auth: {{ usersFile: {}, aclFile: {} }} }}\n", file("users"), file(name))
    };
    let server = format!("listeners:\n{}{}", listener("lan", lan), listener("field", field));
    let mut node = Node::start(NodeSetup { server, ..NodeSetup::default() })?;
    let (session, mqtt) = (ann(Connect::persistent(Level::V5, "phone")), node.mqtt());
    let mut load = |first: &str, is_admitted: bool| {
        allow(first)?;
        node.daemon().signal(rustix::process::Signal::HUP)?;
        let probe = ann(Connect::clean(Level::V5, "probe"));
        wait_until("the file is loaded", LIMIT, || Ok(Client::connect(loopback(lan), &probe).is_ok() == is_admitted))
    };
    let mut phone = Client::connect(loopback(lan), &session)?;
    assert_eq!(phone.subscribe("orders", 1)?, 1);
    load("{deny: connect, users: ann}, ", false)?;
    phone.closed()?;
    let mut office = Client::connect(mqtt, &Connect::clean(Level::V5, "office"))?;
    for _ in 0..20 {
        assert_eq!(office.publish("orders", "queued", 1, false)?, 0);
    }
    load("", true)?;
    assert_eq!(Client::connect(loopback(lan), &session)?.messages(20)?.len(), 20);
    Ok(())
}

#[test]
fn acl_check_never_answers_with_rules_that_no_listener_has() -> io::Result<()> {
    let directory = TempDir::new()?;
    let rules = directory.path().join("rules");
    fs::write(&rules, "rules: [{allow: all, topics: 'public/#'}]")?;
    let own = format!("tcpListener.auth.aclFile={}", rules.display());
    let arguments = [&*own, "wsListener.enable=false"].map(|setting| format!("-DmqttServiceConfig.server.{setting}"));
    let second =
        format!("listeners: {{ field: {{ port: {}, auth: {{ aclFile: {} }} }} }}\n", free_port()?, rules.display());
    for (server, wanted) in [(String::new(), "rule 1, line 1"), (second, "name one of them")] {
        let node = Node::start(NodeSetup { server, arguments: arguments.to_vec(), ..NodeSetup::default() })?;
        let (_, text) = node.run(&["acl", "check", "publish", "public/door"])?;
        assert!(text.contains(wanted), "{text}");
    }
    Ok(())
}
