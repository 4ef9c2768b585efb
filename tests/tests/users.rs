//! Tests of the users that all nodes of a cluster share.

use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use hermod_tests::wire::{Connect, Level, Will};
use hermod_tests::{Client, Daemon, Node, NodeSetup, Tool, accepts_clients, hermod, http, wait_until, wills_in};
use serde_json::{Value, json};
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

/// Time limit for a test that hangs.
const LIMIT: Duration = Duration::from_secs(300);
/// API token in the configuration of the laboratory's nodes.
const TOKEN: (&str, &str) = ("Authorization", "Bearer the token of the laboratory");
const IN_USE: &str = "-Dauth.providers=clusterUsers";

/// Runs `hermod user` at a node, which must succeed, and returns the output.
fn user(cluster: &Cluster<'_>, node: usize, arguments: &[&str]) -> io::Result<String> {
    let (code, printed) = cluster.run(node, &[&["user"], arguments].concat())?;
    assert_eq!(code, Some(0), "{arguments:?}: {printed}");
    Ok(printed)
}

/// Adds a user with a random password, and returns the password.
fn add(cluster: &Cluster<'_>, node: usize, arguments: &[&str]) -> io::Result<String> {
    let printed = user(cluster, node, &[&["add", "--generate"], arguments].concat())?;
    let password = printed.lines().find(|line| line.starts_with("added")).and_then(|line| line.rsplit(' ').next());
    password.map(str::to_owned).ok_or_else(|| io::Error::other(printed))
}

fn named<'a>(name: &'a str, password: &'a str) -> Connect<'a> {
    Connect { login: Some((name, password)), ..Connect::clean(Level::V5, name) }
}

fn is_refused(to: SocketAddr, name: &str, password: &str) -> io::Result<()> {
    assert_eq!(Client::refused(to, &named(name, password))?, 0x86);
    Ok(())
}

fn serves(cluster: &Cluster<'_>, node: usize) -> io::Result<bool> {
    Ok(cluster.get(node, "/ready").is_ok_and(|(status, _)| status == 200))
}

#[test]
fn a_user_logs_in_on_every_node_until_he_is_removed_on_one() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let setup = ClusterSetup { arguments: vec![IN_USE.into()], ..ClusterSetup::of(3)? };
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    is_refused(cluster.mqtt(1), "ann", "early")?;
    let password = add(&cluster, 0, &["ann"])?;
    let mut clients = Vec::new();
    for node in 0..3 {
        let id = format!("ann-{node}");
        clients.push(Client::connect(cluster.mqtt(node), &Connect { client_id: &id, ..named("ann", &password) })?);
    }
    assert_eq!(user(&cluster, 2, &["list"])?, "ann\n");

    // A node that was down while the user was removed does not bring her back.
    clients.pop();
    cluster.kill(2)?;
    user(&cluster, 1, &["remove", "ann"])?;
    for mut client in clients {
        assert!(client.closed()?.is_some(), "the clients of a removed user are disconnected");
    }
    cluster.launch(2)?;
    wait_until("the node serves again", LIMIT, || {
        assert!(Client::connect(cluster.mqtt(2), &named("ann", &password)).is_err(), "not even in its first moments");
        serves(&cluster, 2)
    })?;
    for node in [2, 0, 1] {
        is_refused(cluster.mqtt(node), "ann", &password)?;
    }
    assert_eq!(user(&cluster, 2, &["list"])?, "");
    Ok(())
}

#[test]
fn a_denied_subscription_gets_no_message_after_the_response_to_the_change() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let setup = ClusterSetup { arguments: vec![IN_USE.into()], ..ClusterSetup::of(3)? };
    let cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    let mut publisher = Client::connect(cluster.mqtt(0), &named("boss", &add(&cluster, 0, &["boss"])?))?;
    let mut clients = Vec::new();
    for (number, name) in ["a", "b", "c", "d", "e", "f"].into_iter().enumerate() {
        let mut client = Client::connect(cluster.mqtt(number % 2), &named(name, &add(&cluster, 0, &[name])?))?;
        client.subscribe(&format!("{name}/#"), 1)?;
        clients.push((name, client));
    }
    // Each change follows the check of all clients for the previous one.
    for (name, client) in &mut clients {
        let rule = json!({"permission": "deny", "action": "subscribe", "topic": format!("eq {name}/#")});
        let (status, body) = cluster.ask(0, "PUT /api/v1/users", &json!({"name": name, "acl": [rule]}).to_string())?;
        assert_eq!(status, 200, "{body}");
        publisher.publish(&format!("{name}/x"), "secret", 1, false)?;
        assert!(client.message().is_err(), "{name}");
    }
    Ok(())
}

#[test]
fn a_ban_applies_on_a_node_without_an_http_port() -> io::Result<()> {
    let mut node = Node::start_default()?;
    assert!(node.run(&["ban", "add", "client", "thief"])?.0);
    node.daemon().terminate(LIMIT)?;
    let mut command = Command::new(hermod()?);
    command.args(["start", "--config", "node.yml", "-DapiServerConfig.enable=false"]).current_dir(node.scratch());
    let mut quiet = Daemon::spawn(&mut command, &node.scratch().join("quiet.log"))?;
    quiet.wait_ready(LIMIT, || accepts_clients(node.mqtt()))?;
    assert_eq!(Client::refused(node.mqtt(), &Connect::clean(Level::V5, "thief"))?, 0x8a);
    Ok(())
}

/// Starts three clusters of one node. One gets a user, one stays empty, and one is an older trial with a user and an
/// API token. The latter two join the first one, which has the smallest lineage or the largest.
fn an_empty_node_and_a_trial_node_join(has_smallest_lineage: bool) -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let setup = ClusterSetup { voters: 1, arguments: vec![IN_USE.into()], ..ClusterSetup::of(3)? };
    let mut cluster = Cluster::prepare(&net, setup, scratch.path())?;
    let file = |node: usize, name: &str| scratch.path().join(format!("node{}/{name}", node + 1));
    let stamp = |node| serde_json::from_slice::<Value>(&fs::read(file(node, "logins.json")).ok()?).ok();
    let lineage = |node| stamp(node)?["lineage"].as_u64();
    let mut nodes = [0, 1, 2];
    nodes.iter().try_for_each(|node| cluster.launch_with_seeds(*node, &[*node]))?;
    for node in nodes {
        wait_until("the node serves", LIMIT, || Ok(serves(&cluster, node)? && lineage(node).is_some()))?;
    }
    nodes.sort_by_key(|node| lineage(*node));
    if !has_smallest_lineage {
        nodes.reverse();
    }
    let [real, empty, trial] = nodes;
    let password = add(&cluster, real, &["ann"])?;
    add(&cluster, trial, &["tester"])?;
    let body = r#"{"name":"trial","role":"administer"}"#;
    let (_, created) = http(cluster.api(trial), "POST /api/v1/tokens", &[TOKEN], body, LIMIT)?;
    let bearer = format!("Bearer {}", serde_json::from_str::<Value>(&created)?["token"].as_str().unwrap_or_default());
    let accepts_token =
        |at| Ok::<_, io::Error>(http(at, "GET /api/v1/users", &[("Authorization", &bearer)], "", LIMIT)?.0 == 200);
    assert!(accepts_token(cluster.api(trial))?, "{created}");
    let has_joined = |cluster: &Cluster<'_>, node| {
        Ok(lineage(node) == lineage(real) && serves(cluster, node)? && user(cluster, node, &["list"])? == "ann\n")
    };

    for node in [empty, trial] {
        cluster.kill(node)?;
    }
    cluster.launch_with_seeds(empty, &[real, empty])?;
    wait_until("the empty node has joined", LIMIT, || has_joined(&cluster, empty))?;

    cluster.launch(trial)?;
    wait_until("the trial node waits for an operator", LIMIT, || {
        Ok(cluster.get(trial, "/ready").is_ok_and(|(_, why)| why.contains("hermod archive create")))
    })?;
    assert!(serves(&cluster, real)? && !accepts_token(cluster.api(real))?);
    add(&cluster, real, &["bob"])?;
    assert_eq!(user(&cluster, trial, &["list"])?, "tester\n");
    user(&cluster, real, &["remove", "bob"])?;
    wait_until("the trial is archived", LIMIT, || {
        Ok(cluster.run(trial, &["archive", "create", "--yes"])?.0 == Some(0))
    })?;
    wait_until("the trial node has joined", LIMIT, || has_joined(&cluster, trial))?;
    for node in nodes {
        Client::connect(cluster.mqtt(node), &named("ann", &password))?;
        assert!(!accepts_token(cluster.api(node))?);
    }
    let (_, archives) = cluster.run(trial, &["archive", "list"])?;
    assert!(archives.contains("users and settings: 2"), "the user and the token are kept: {archives}");
    Ok(())
}

#[test]
fn nodes_with_larger_lineages_join_without_their_users_and_tokens() -> io::Result<()> {
    an_empty_node_and_a_trial_node_join(true)
}

#[test]
fn nodes_with_smaller_lineages_join_without_their_users_and_tokens() -> io::Result<()> {
    an_empty_node_and_a_trial_node_join(false)
}

#[test]
fn a_user_from_an_archive_keeps_its_will() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let setup = ClusterSetup { voters: 1, arguments: vec![IN_USE.into()], ..ClusterSetup::of(2)? };
    let mut cluster = Cluster::prepare(&net, setup, scratch.path())?;
    let mut passwords = Vec::new();
    for (node, name) in ["ann", "bob"].into_iter().enumerate() {
        cluster.launch_with_seeds(node, &[node])?;
        wait_until("the node serves", LIMIT, || serves(&cluster, node))?;
        passwords.push(add(&cluster, node, &[name])?);
        let will = Some(Will { topic: "wills", payload: name, delay: 3600 });
        let connect = Connect { will, session_expiry: 3600, ..named(name, &passwords[node]) };
        drop(Client::connect(cluster.mqtt(node), &connect)?);
    }
    cluster.kill(1)?;
    cluster.launch(1)?;
    let until_done = |command: &[&str]| wait_until(command[1], LIMIT, || Ok(cluster.run(1, command)?.0 == Some(0)));
    until_done(&["archive", "create", "--yes"])?;
    wait_until("the node has joined", LIMIT, || Ok(cluster.run(1, &["user", "list"])?.1 == "ann\n"))?;
    until_done(&["archive", "import", "--metadata"])?;

    let mut ann = Client::connect(cluster.mqtt(0), &Connect { client_id: "watcher", ..named("ann", &passwords[0]) })?;
    ann.subscribe("wills", 1)?;
    until_done(&["client", "bob", "--end-session", "--yes"])?;
    assert_eq!(ann.message()?.payload, "bob");
    Ok(())
}

#[test]
fn an_import_skips_a_user_whose_login_another_tenant_has() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let setup = ClusterSetup { voters: 1, arguments: vec![IN_USE.into()], ..ClusterSetup::of(2)? };
    let mut cluster = Cluster::prepare(&net, setup, scratch.path())?;
    for (node, name) in ["acme/ann", "bob"].into_iter().enumerate() {
        cluster.launch_with_seeds(node, &[node])?;
        wait_until("the node serves", LIMIT, || serves(&cluster, node))?;
        let password = add(&cluster, node, &[name])?;
        let connect = Connect { client_id: "device", session_expiry: 3600, ..named(name, &password) };
        Client::connect(cluster.mqtt(node), &connect)?;
    }
    add(&cluster, 1, &["--tenant", "acme", "ann"])?;
    cluster.kill(1)?;
    cluster.launch(1)?;
    let until_done = |command: &[&str]| wait_until(command[1], LIMIT, || Ok(cluster.run(1, command)?.0 == Some(0)));
    until_done(&["archive", "create", "--yes"])?;
    wait_until("the node has joined", LIMIT, || Ok(cluster.run(1, &["user", "list"])?.1 == "acme/ann\n"))?;
    let import = ["archive", "import", "--metadata"];
    until_done(&import)?;
    let told = cluster.run(1, &import)?.1;
    assert!(told.contains("skipped user \"ann\" of tenant \"acme\" with its login"), "{told}");
    Ok(())
}

#[test]
fn an_import_drops_the_will_of_a_merged_user_that_is_back_under_another_name() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let arguments = vec![IN_USE.to_owned(), "-Dauth.renamedUsers=a=c,b=c".to_owned()];
    let mut cluster =
        Cluster::prepare(&net, ClusterSetup { voters: 1, arguments, ..ClusterSetup::of(2)? }, scratch.path())?;
    let mut passwords = Vec::new();
    for (node, name) in ["c", "a"].into_iter().enumerate() {
        cluster.launch_with_seeds(node, &[node])?;
        wait_until("the node serves", LIMIT, || serves(&cluster, node))?;
        passwords.push(add(&cluster, node, &[name])?);
        Client::connect(cluster.mqtt(node), &Connect { session_expiry: 3600, ..named(name, &passwords[node]) })?;
    }
    let old = |client_id| {
        let will = Some(Will { topic: "wills", payload: client_id, delay: 0 });
        Client::connect(cluster.mqtt(1), &Connect { client_id, will, ..named("a", &passwords[1]) })
    };
    // The import publishes wills in this order.
    let _devices = [old("back")?, old("gone")?];
    cluster.kill(0).and_then(|()| cluster.launch(0))?;
    let until_done = |command: &[&str]| wait_until(command[1], LIMIT, || Ok(cluster.run(1, command)?.0 == Some(0)));
    until_done(&["archive", "create", "--yes"])?;
    wait_until("the node has joined", LIMIT, || Ok(cluster.run(1, &["user", "list"])?.1 == "c\n"))?;
    wait_until("the cluster serves", LIMIT, || serves(&cluster, 0))?;

    let mut back = Client::connect(cluster.mqtt(0), &Connect { client_id: "back", ..named("c", &passwords[0]) })?;
    back.subscribe("wills", 1)?;
    until_done(&["archive", "import", "--metadata"])?;
    assert_eq!(back.message()?.payload, "gone");
    assert_eq!(back.drain()?, []);
    Ok(())
}

#[test]
fn users_have_their_own_rules_and_come_from_a_file() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(1), TempDir::new()?);
    let setup = ClusterSetup { arguments: vec![IN_USE.into()], ..ClusterSetup::of(1)? };
    let cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    let password = add(&cluster, 0, &["dev-1", "--publish", "up/%u", "--subscribe", "down/#"])?;
    let mut device = Client::connect(cluster.mqtt(0), &named("dev-1", &password))?;
    assert!(device.publish("up/dev-1", "x", 1, false)? < 0x80);
    assert_eq!(device.publish("up/dev-2", "x", 1, false)?, 0x87);
    assert_eq!((device.subscribe("down/a", 1)?, device.subscribe("up/#", 1)?), (1, 0x87));
    user(&cluster, 0, &["rules", "dev-1", "--publish", "up/#"])?;
    assert!(device.publish("up/dev-2", "x", 1, false)? < 0x80, "the new rules apply to connected clients");
    assert!(user(&cluster, 0, &["rules", "dev-1"])?.contains("may subscribe to: nothing"));

    let file = scratch.path().join("users.txt");
    let path = file.display().to_string();
    for (name, password) in [("dev-1", "one"), ("dev-2", "two")] {
        let secret = scratch.path().join(name);
        fs::write(&secret, password)?;
        Tool::run(
            hermod()?,
            &["user", "add", "--file", &path, "--password-file", &secret.display().to_string(), name],
        )?;
    }
    user(&cluster, 0, &["import", &path])?;
    drop(Client::connect(cluster.mqtt(0), &named("dev-2", "two"))?);
    drop(Client::connect(cluster.mqtt(0), &named("dev-1", "one"))?);
    is_refused(cluster.mqtt(0), "dev-1", &password)?;
    // Neither the answers nor the log contain the hash of a password.
    let shown = http(cluster.api(0), "GET /api/v1/users/dev-1", &[TOKEN], "", LIMIT)?.1;
    assert!(shown.contains("up/#") && !shown.contains("argon2"), "{shown}");
    assert!(!fs::read_to_string(cluster.log(0))?.contains("argon2"));
    Ok(())
}

#[test]
fn a_node_that_checks_no_user_names_refuses_to_add_a_user() -> io::Result<()> {
    let node = Node::start(NodeSetup::default())?;
    let body = r#"{"name": "ann", "password": "secret"}"#;
    let (status, answer) = node.ask("POST /api/v1/users", &[], body)?;
    assert!(status == 409 && answer.contains("clusterUsers"), "{status} {answer}");
    Ok(())
}

#[test]
fn a_removal_warns_of_the_password_in_the_file_of_a_provider() -> io::Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    let hash = mqtt_auth::hash_password(b"old", mqtt_auth::HashCost::minimal()).map_err(io::Error::other)?;
    fs::write(&file, format!("ann:{hash}\n"))?;
    let providers = format!("-Dauth.providers=[clusterUsers, {{users: {}}}]", file.path().display());
    let node = Node::start(NodeSetup { arguments: vec![providers], ..NodeSetup::default() })?;
    add_to(&node, "default", "ann")?;
    assert!(run(&node, &["user", "remove", "ann"], &[])?.contains("is valid again"));
    Ok(())
}

fn node_with_users() -> io::Result<Node> {
    Node::start(NodeSetup { arguments: vec![IN_USE.to_owned()], ..NodeSetup::default() })
}

/// Runs a command that must succeed, and returns its output. `last` follows all options.
fn run(node: &Node, arguments: &[&str], last: &[&str]) -> io::Result<String> {
    let done = node.command(arguments)?.args(last).output()?;
    let text = String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned();
    assert!(done.status.success(), "{arguments:?} {last:?}: {text}");
    Ok(text)
}

/// Adds a user of a tenant with the password `secret`.
fn add_to(node: &Node, tenant: &str, name: &str) -> io::Result<()> {
    let body = json!({ "name": name, "password": "secret" }).to_string();
    let (status, answer) = node.ask(&format!("POST /api/v1/users?tenant={tenant}"), &[], &body)?;
    assert_eq!(status, 200, "{answer}");
    Ok(())
}

fn device<'a>(login: &'a str, client_id: &'a str) -> Connect<'a> {
    Connect { login: Some((login, "secret")), ..Connect::persistent(Level::V5, client_id) }
}

#[test]
fn a_removed_user_is_disconnected_before_a_message_is_refused() -> io::Result<()> {
    let node =
        Node::start(NodeSetup { top: "auth: {providers: [clusterUsers]}\n".to_owned(), ..NodeSetup::default() })?;
    let user = json!({"name": "ann", "password": "a password that counts as random", "isRandom": true}).to_string();
    for _ in 0..20 {
        let (status, why) = node.ask("POST /api/v1/users", &[], &user)?;
        assert!(status < 300, "{why}");
        let login =
            Connect { login: Some(("ann", "a password that counts as random")), ..Connect::clean(Level::V5, "ann") };
        let mut client = Client::connect(node.mqtt(), &login)?;
        let codes = std::iter::from_fn(move || client.publish("a", "x", 1, false).ok());
        let refusals = std::thread::spawn(move || codes.filter(|code| *code >= 0x80).count());
        node.ask("DELETE /api/v1/users/ann", &[], "")?;
        assert_eq!(refusals.join().ok(), Some(0));
    }
    Ok(())
}

#[test]
fn a_plain_rename_applies_to_a_tenant_once_its_old_user_is_removed() -> io::Result<()> {
    let arguments = vec![IN_USE.to_owned(), "-Dauth.renamedUsers=old=new".to_owned()];
    let node = Node::start(NodeSetup { arguments, ..NodeSetup::default() })?;
    for (tenant, name) in [("acme", "old"), ("acme", "new"), ("acme", "boss"), ("beta", "old"), ("beta", "new")] {
        add_to(&node, tenant, name)?;
    }
    for (login, client_id) in [("acme/old", "pump"), ("acme/new", "own"), ("beta/old", "pump")] {
        let mut client = Client::connect(node.mqtt(), &device(login, client_id))?;
        client.subscribe("$share/group/jobs", 1)?;
        client.disconnect()?;
    }
    assert_eq!(Client::refused(node.mqtt(), &device("acme/new", "pump"))?, 0x85);

    run(&node, &["user", "remove", "--tenant", "acme"], &["old"])?;
    for login in ["beta/new", "acme/boss"] {
        assert_eq!(Client::refused(node.mqtt(), &device(login, "pump"))?, 0x85, "{login}");
    }
    let mut own = Client::connect(node.mqtt(), &device("acme/new", "own"))?;
    assert!(own.session_present());
    own.unsubscribe("$share/group/jobs")?;
    own.publish("jobs", "job", 1, false)?;
    let will = Some(Will { topic: "wills", payload: "gone", delay: 0 });
    let mut pump = Client::connect(node.mqtt(), &Connect { will, ..device("acme/new", "pump") })?;
    assert_eq!(pump.message()?.payload, "job");
    own.subscribe("wills", 1)?;
    drop(pump);
    assert_eq!(own.message()?.payload, "gone");
    Ok(())
}

#[test]
fn an_operator_can_subscribe_the_offline_session_of_a_renamed_user() -> io::Result<()> {
    let arguments = vec![IN_USE.to_owned(), "-Dauth.renamedUsers=old=new".to_owned()];
    let node = Node::start(NodeSetup { arguments, ..NodeSetup::default() })?;
    add_to(&node, "default", "new")?;
    Client::connect(node.mqtt(), &device("new", "pump"))?.disconnect()?;
    let is_offline = || Ok(node.ask("GET /api/v1/clients/pump", &[], "")?.1.contains(r#""state":"asleep""#));
    wait_until("the session is offline", LIMIT, is_offline)?;
    let headers = [("client_id", "pump"), ("topic_filter", "jobs"), ("sub_qos", "1")];
    assert_eq!(node.ask("PUT /sub", &headers, "")?, (200, "OK".to_owned()));
    Ok(())
}

#[test]
fn a_ban_of_a_login_name_points_to_the_tenant_of_its_user() -> io::Result<()> {
    let node = node_with_users()?;
    add_to(&node, "acme", "ann")?;
    let printed = run(&node, &["ban", "add"], &["user", "acme/ann"])?;
    assert!(printed.contains("--tenant acme"), "{printed}");
    run(&node, &["ban", "add", "--tenant", "acme"], &["user", "acme/ann"])?;
    assert_eq!(Client::refused(node.mqtt(), &device("acme/ann", "pump"))?, 0x8a);
    Ok(())
}

#[test]
fn a_renamed_user_takes_over_its_own_connection_after_discarding_the_old_session() -> io::Result<()> {
    let arguments = vec![IN_USE.to_owned(), "-Dauth.renamedUsers=old=new".to_owned()];
    let node = Node::start(NodeSetup { arguments, ..NodeSetup::default() })?;
    ["old", "new"].into_iter().try_for_each(|name| add_to(&node, "acme", name))?;
    Client::connect(node.mqtt(), &device("acme/old", "pump"))?.disconnect()?;
    run(&node, &["user", "remove", "--tenant", "acme"], &["old"])?;
    let clean = Connect { client_id: "pump", ..named("acme/new", "secret") };
    let _half_open = Client::connect(node.mqtt(), &clean)?;
    Client::connect(node.mqtt(), &clean)?.disconnect()
}

#[test]
fn a_merged_user_takes_over_its_connection_under_any_old_name_on_any_node() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let arguments = vec![IN_USE.to_owned(), "-Dauth.renamedUsers=a=c,b=c".to_owned()];
    let setup = ClusterSetup { voters: 1, arguments, ..ClusterSetup::of(2)? };
    let cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    let [a, c, stranger] = [add(&cluster, 0, &["a"])?, add(&cluster, 0, &["c"])?, add(&cluster, 0, &["stranger"])?];
    for (node, session_expiry) in [(0, 3600), (0, 0), (1, 3600), (1, 0)] {
        let client_id = &format!("pump-{node}-{session_expiry}");
        let pump = |name, password| Connect { client_id, session_expiry, ..named(name, password) };
        let mut half_open = Client::connect(cluster.mqtt(0), &pump("a", &a))?;
        assert_eq!(Client::refused(cluster.mqtt(0), &pump("stranger", &stranger))?, 0x85);
        let mut new = Client::connect(cluster.mqtt(node), &pump("c", &c))?;
        wait_until("one of the connections has ended", LIMIT, || Ok(new.drain().and(half_open.drain()).is_err()))?;
        assert!(new.drain().is_ok(), "{client_id}");
    }
    Ok(())
}

#[test]
fn a_merged_user_who_is_refused_a_session_does_not_disconnect_its_owner() -> io::Result<()> {
    let arguments = vec![IN_USE.to_owned(), "-Dauth.renamedUsers=a=c,b=c".to_owned()];
    let node = Node::start(NodeSetup { arguments, ..NodeSetup::default() })?;
    ["a", "b", "c"].into_iter().try_for_each(|name| add_to(&node, "default", name))?;
    Client::connect(node.mqtt(), &device("a", "pump"))?.disconnect()?;
    let mut owner = Client::connect(node.mqtt(), &device("c", "pump"))?;
    assert_eq!(Client::refused(node.mqtt(), &device("b", "pump"))?, 0x85);
    owner.drain().map(drop)
}

#[test]
fn a_restore_merges_the_sessions_that_a_returned_client_may_take_over() -> io::Result<()> {
    let start = |settings: &[&str]| {
        let arguments = [&[IN_USE], settings].concat().into_iter().map(str::to_owned).collect();
        let node = Node::start(NodeSetup { arguments, ..NodeSetup::default() })?;
        ["a", "b", "c"].into_iter().try_for_each(|name| add_to(&node, "default", name)).map(|()| node)
    };
    let (old, new) = (start(&["-DallowAnonymous=true"])?, start(&["-Dauth.renamedUsers=a=c,b=c"])?);
    // Each client ID with its user in the backup and in the cluster, and whether the two sessions merge.
    let cases = [
        ("anonymous", None, "c", true),
        ("merged", Some("a"), "c", true),
        ("other", Some("a"), "b", false),
        ("former", Some("c"), "a", false),
    ];
    for (id, before, after, _) in cases {
        let before = Connect { login: before.map(|name| (name, "secret")), ..Connect::persistent(Level::V5, id) };
        for (node, connect) in [(&old, before), (&new, device(after, id))] {
            let mut client = Client::connect(node.mqtt(), &connect)?;
            client.subscribe("orders", 1)?;
            client.disconnect()?;
        }
    }
    Client::connect(old.mqtt(), &named("a", "secret"))?.publish("orders", "old", 1, false)?;
    let file = old.scratch().join("backup").display().to_string();
    run(&old, &["backup", "create"], &[&file])?;
    let report = run(&new, &["restore", "--only", "sessions"], &[&file])?;
    Client::connect(new.mqtt(), &named("a", "secret"))?.publish("orders", "new", 1, false)?;

    for (id, _, after, merges) in cases {
        assert_eq!(report.contains(&format!("skipped the session {id:?}")), !merges, "{report}");
        let first = Client::connect(new.mqtt(), &device(after, id))?.message()?;
        assert_eq!(first.payload, if merges { "old" } else { "new" }, "{id}");
    }
    Ok(())
}

#[test]
fn a_waiting_will_outlasts_a_new_password_and_a_restore_but_not_its_user() -> io::Result<()> {
    let (node, restored) = (node_with_users()?, node_with_users()?);
    add_to(&node, "default", "boss")?;
    for name in ["removed", "removed-before-backup", "changed"] {
        add_to(&node, "default", name)?;
        let will = Some(Will { topic: "wills", payload: name, delay: 3600 });
        drop(Client::connect(node.mqtt(), &Connect { will, session_expiry: 3600, ..device(name, name) })?);
    }
    run(&node, &["user", "passwd", "--generate"], &["changed"])?;
    run(&node, &["user", "remove"], &["removed-before-backup"])?;
    add_to(&node, "default", "removed-before-backup")?;
    let file = node.scratch().join("backup").display().to_string();
    run(&node, &["backup", "create"], &[&file])?;
    assert_eq!(wills_in(&file)?, ["changed", "removed"]);
    run(&restored, &["restore"], &[&file])?;
    run(&node, &["user", "remove"], &["removed"])?;
    add_to(&node, "default", "removed")?;

    let dropped = "hermod_messages_dropped_total{cause=\"will_not_authorized\"}";
    for (node, name, is_published) in
        [(&restored, "changed", true), (&node, "changed", true), (&node, "removed", false)]
    {
        let mut boss = Client::connect(node.mqtt(), &Connect { client_id: "boss", ..named("boss", "secret") })?;
        boss.subscribe("wills", 1)?;
        run(node, &["client", name, "--end-session", "--yes"], &[])?;
        let mut has_arrived = false;
        wait_until("the will is published or dropped", LIMIT, || {
            has_arrived = boss.drain()?.iter().any(|will| will.payload == name);
            Ok(has_arrived || node.metric(dropped)? > 0.0)
        })?;
        assert_eq!(has_arrived, is_published, "{name}");
    }
    Ok(())
}

#[test]
fn a_restored_will_does_not_pass_a_ban_under_its_users_other_name() -> io::Result<()> {
    let start = || {
        let arguments = vec![IN_USE.to_owned(), "-Dauth.renamedUsers=old=new".to_owned()];
        Node::start(NodeSetup { arguments, ..NodeSetup::default() })
    };
    let (node, restored) = (start()?, start()?);
    ["old", "new"].into_iter().try_for_each(|name| add_to(&node, "default", name))?;
    let will = Some(Will { topic: "wills", payload: "gone", delay: 3600 });
    drop(Client::connect(node.mqtt(), &Connect { will, session_expiry: 3600, ..device("old", "pump") })?);
    let file = node.scratch().join("backup").display().to_string();
    run(&node, &["backup", "create"], &[&file])?;
    run(&restored, &["restore"], &[&file])?;
    run(&restored, &["ban", "add", "user"], &["old"])?;

    let mut watcher = Client::connect(restored.mqtt(), &named("new", "secret"))?;
    watcher.subscribe("wills", 1)?;
    run(&restored, &["client", "pump", "--end-session", "--yes"], &[])?;
    wait_until("the will is dropped", LIMIT, || {
        assert!(watcher.drain()?.is_empty(), "the will was published");
        Ok(restored.metric("hermod_messages_dropped_total{cause=\"will_not_authorized\"}")? > 0.0)
    })
}

#[test]
fn a_removed_users_will_does_not_pass_to_its_new_name_from_the_same_import() -> io::Result<()> {
    let arguments = vec![IN_USE.to_owned(), "-Dauth.renamedUsers=old=new".to_owned()];
    let node = Node::start(NodeSetup { arguments, ..NodeSetup::default() })?;
    let file = node.scratch().join("users").display().to_string();
    let hash = mqtt_auth::hash_password(b"secret", mqtt_auth::HashCost::minimal()).map_err(io::Error::other)?;
    fs::write(&file, format!("old:{hash}\nnew:{hash}\n"))?;
    run(&node, &["user", "import"], &[&file])?;
    let will = Some(Will { topic: "wills", payload: "gone", delay: 3600 });
    drop(Client::connect(node.mqtt(), &Connect { will, session_expiry: 3600, ..device("old", "pump") })?);
    run(&node, &["user", "remove"], &["old"])?;

    let mut watcher = Client::connect(node.mqtt(), &named("new", "secret"))?;
    watcher.subscribe("wills", 1)?;
    run(&node, &["client", "pump", "--end-session", "--yes"], &[])?;
    wait_until("the will is dropped", LIMIT, || {
        assert!(watcher.drain()?.is_empty(), "the will was published");
        Ok(node.metric("hermod_messages_dropped_total{cause=\"will_not_authorized\"}")? > 0.0)
    })
}

#[test]
fn a_former_name_gets_no_will_past_a_rule_or_a_ban() -> io::Result<()> {
    let directory = TempDir::new()?;
    let [secret, users, rules] = ["secret", "users", "acl.yml"].map(|name| directory.path().join(name));
    let hash = mqtt_auth::hash_password(b"secret", mqtt_auth::HashCost::minimal()).map_err(io::Error::other)?;
    fs::write(&secret, "with a provider of JWTs, any name may exist")?;
    fs::write(&users, format!("filed:{hash}\n"))?;
    fs::write(&rules, "rules: [{deny: publish, users: [denied, filed], topics: wills}, {allow: all, topics: wills}]")?;
    let providers = json!([{"jwt": {"secret": secret, "audience": "mqtt"}}, "clusterUsers"]);
    let renamed = ["a=denied", "b=filed", "c=banned", "d=allowed"];
    let top = format!("auth: {}\n", json!({"providers": providers, "usersFile": users, "renamedUsers": renamed}));
    let node = Node::start(NodeSetup { top, ..NodeSetup::default() })?;
    ["denied", "banned", "allowed"].into_iter().try_for_each(|name| add_to(&node, "default", name))?;
    let names = ["denied", "filed", "banned", "allowed"];
    for name in names {
        let will = Some(Will { topic: "wills", payload: name, delay: 3600 });
        drop(Client::connect(node.mqtt(), &Connect { will, session_expiry: 3600, ..device(name, name) })?);
    }
    run(&node, &["acl", "set"], &[&rules.display().to_string()])?;
    run(&node, &["ban", "add", "user", "banned"], &[])?;

    let mut watcher = Client::connect(node.mqtt(), &device("allowed", "watcher"))?;
    watcher.subscribe("wills", 1)?;
    names.into_iter().try_for_each(|name| run(&node, &["client", name, "--end-session", "--yes"], &[]).map(drop))?;
    assert_eq!(watcher.message()?.payload, "allowed");
    wait_until("the other wills are dropped", LIMIT, || {
        assert_eq!(watcher.drain()?, []);
        Ok(node.metric("hermod_messages_dropped_total{cause=\"will_not_authorized\"}")? >= 3.0)
    })
}

#[test]
fn any_name_that_can_be_added_can_be_shown_changed_and_removed() -> io::Result<()> {
    let node = node_with_users()?;
    let send = |request: &str, body: Value| {
        let (status, answer) = node.ask(request, &[], &body.to_string())?;
        assert_eq!(status, 200, "{request} {body}: {answer}");
        io::Result::Ok(())
    };
    for name in ["import", ".", "..", "-a/../b %2F?c=d&e#f+"] {
        let last = ["--", name];
        run(&node, &["user", "add", "--generate"], &last)?;
        assert!(run(&node, &["user", "rules", "--publish", "up"], &last)?.contains("may publish to: up"));
        run(&node, &["user", "remove"], &last)?;
        send("POST /api/v1/tokens", json!({ "name": name, "role": "view" }))?;
        run(&node, &["token", "remove"], &last)?;
        run(&node, &["tenant", "set"], &["--", name, "Enabled=false"])?;
        run(&node, &["tenant", "delete", "--yes"], &last)?;
    }
    assert_eq!(run(&node, &["user", "list"], &[])?, "");
    for name in [".", "..", "-a"] {
        let keys = json!({ "remote": { "url": format!("mqtt://{}", node.mqtt()) }, "topics": [{ "topic": "a" }] });
        send("PUT /api/v1/bridges", json!({ "name": name, "keys": keys }))?;
        assert_eq!(node.ask(&format!("DELETE /api/v1/bridges/{name}"), &[], "")?.0, 200, "{name}");
    }
    Ok(())
}

/// Writes a users file with the users `dev-0000`, `dev-0001` and so on, followed by `more`. Returns its path.
fn users_file(node: &Node, scratch: &TempDir, count: usize, more: &[&str]) -> io::Result<String> {
    let path = scratch.path().join("users").display().to_string();
    run(node, &["user", "add", "--generate", "--file", &path], &["x"])?;
    let hash = fs::read_to_string(&path)?.split_off(1);
    let names = (0..count).map(|number| format!("dev-{number:04}")).chain(more.iter().map(|name| (*name).to_owned()));
    fs::write(&path, names.map(|name| name + hash.as_str()).collect::<String>())?;
    Ok(path)
}

#[test]
fn users_are_listed_in_pages() -> io::Result<()> {
    let (node, scratch) = (node_with_users()?, TempDir::new()?);
    run(&node, &["user", "import"], &[&users_file(&node, &scratch, 202, &[])?])?;
    let get = |path: &str| node.ask(&format!("GET {path}"), &[], "");
    assert_eq!(get("/api/v1/users?limit=2")?.1, r#"["dev-0000","dev-0001"]"#);
    assert_eq!(get("/api/v1/users?limit=2&after=dev-0200")?.1, r#"["dev-0201"]"#);
    for (query, status) in [("limit=0", 400), ("limt=2", 400), ("limit=2&tenant=acme", 200)] {
        assert_eq!(get(&format!("/api/v1/users?{query}"))?.0, status, "{query}");
    }
    assert_eq!(get("/api/v1/users")?.1.matches("dev-").count(), 202);
    assert_eq!(run(&node, &["user", "list"], &[])?.lines().count(), 202);
    let first = get("/ui/users")?.1;
    assert!(first.contains("202 users") && first.contains("after=dev-0199") && !first.contains("dev-0200"), "{first}");
    let found = get("/ui/users?search=DEV-02&after=dev-0200")?.1;
    assert!(found.contains("name=dev-0201") && !found.contains("name=dev-0200"), "{found}");
    Ok(())
}

#[test]
fn a_rule_that_names_a_shared_subscription_gets_a_warning() -> io::Result<()> {
    let node = node_with_users()?;
    for command in [&["user", "add", "--generate"][..], &["user", "rules"]] {
        let text = run(&node, command, &["ann", "--subscribe", "$share/g/jobs/#", "--subscribe", "jobs/#"])?;
        assert_eq!(text.matches("allows no subscription").count(), 1, "{text}");
    }
    Ok(())
}

#[test]
fn a_restore_warns_of_a_ban_that_the_cluster_has_with_an_earlier_end() -> io::Result<()> {
    let (old, new, scratch) = (node_with_users()?, node_with_users()?, TempDir::new()?);
    let file = scratch.path().join("backup").display().to_string();
    for name in ["ann", "bob"] {
        run(&old, &["ban", "add"], &["user", name])?;
    }
    run(&old, &["backup", "create"], &[&file])?;
    run(&new, &["ban", "add", "--for", "1h"], &["user", "ann"])?;
    run(&new, &["ban", "add"], &["user", "bob"])?;
    let text = run(&new, &["restore"], &[&file])?;
    assert!(text.contains("keeps its ban of \"ann\", which ends before") && !text.contains("bob"), "{text}");
    Ok(())
}

#[test]
fn a_refused_import_says_what_it_has_changed() -> io::Result<()> {
    let (node, scratch) = (node_with_users()?, TempDir::new()?);
    let (is_done, text) = node.run(&["user", "import", &users_file(&node, &scratch, 1001, &[&"a".repeat(1025)])?])?;
    let changes = "The first 1,000 of the 1,002 users in the file were imported, up to \"dev-0999\". No other user";
    assert!(!is_done && text.contains(changes), "{text}");
    assert_eq!(run(&node, &["user", "list"], &[])?.lines().count(), 1000);
    Ok(())
}

#[test]
fn a_partial_restore_names_the_users_that_it_revives_and_skips_those_whose_login_is_taken() -> io::Result<()> {
    let (node, scratch) = (node_with_users()?, TempDir::new()?);
    let file = scratch.path().join("backup").display().to_string();
    for name in ["ann", "bob"] {
        run(&node, &["user", "add", "--generate", "--tenant", "acme"], &[name])?;
    }
    run(&node, &["user", "add", "--generate", "--tenant", "acme"], &["eve"])?;
    run(&node, &["backup", "create"], &[&file])?;
    run(&node, &["user", "remove", "--tenant", "acme"], &["eve"])?;
    let text = run(&node, &["user", "add", "--generate"], &["acme/eve"])?;
    assert!(text.contains("a slash does not select a tenant"), "{text}");
    run(&node, &["user", "remove", "--tenant", "acme"], &["bob"])?;
    let text = run(&node, &["restore", "--tenant", "acme"], &[&file])?;
    assert!(text.contains("The restore has added 1 user (\"bob\")."), "{text}");
    assert!(text.contains("another user logs in as \"acme/eve\""), "{text}");
    Ok(())
}

#[test]
fn a_tenant_can_not_add_a_user_whose_login_name_is_in_the_file_of_a_provider() -> io::Result<()> {
    let scratch = TempDir::new()?;
    let file = users_file(&node_with_users()?, &scratch, 0, &["acme/fred"])?;
    let arguments = vec![format!("-Dauth.providers=[clusterUsers, {{users: '{file}'}}]")];
    let node = Node::start(NodeSetup { arguments, ..NodeSetup::default() })?;
    let (is_added, text) = node.run(&["user", "add", "--generate", "--tenant", "acme", "fred"])?;
    assert!(!is_added && text.contains("another user logs in as \"acme/fred\""), "{text}");
    Ok(())
}

#[test]
fn a_partly_applied_import_request_says_so() -> io::Result<()> {
    let (node, scratch) = (node_with_users()?, TempDir::new()?);
    run(&node, &["user", "add", "--generate", "--tenant", "acme"], &["ann"])?;
    let (is_done, text) = node.run(&["user", "import", &users_file(&node, &scratch, 999, &["acme/ann"])?])?;
    assert!(!is_done && text.contains("The failed request began with \"dev-0000\""), "{text}");
    Ok(())
}
