//! Tests of the import of sessions and retained messages from Mosquitto.

use base64ct::{Base64, Encoding};
use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use hermod_tests::wire::{self, Connect, Level};
use hermod_tests::{Client, Node, NodeSetup, Peer, Tool, free_port, hermod, http, wait_until};
use rustix::process::Signal;
use serde_json::json;
use std::io;
use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, UNIX_EPOCH};
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(300);
const AWAIT: &str = "-DstateStoreConfig.awaitImport=true";

/// Imports a file of Mosquitto into a node. `broker/cli/src/import/database_test.rs` describes the files.
fn import(node: &Node, file: &Path) -> io::Result<Output> {
    let token = node.scratch().join("data/api-token");
    let mut command = Command::new(hermod()?);
    command.args(["import", "--api", &node.http().to_string(), "--token-file"]).arg(token).arg(file);
    command.current_dir(node.scratch()).output()
}

/// Returns the database that this version of Mosquitto wrote. The time at which its message `expires` ends is at the
/// byte `expiry`, and is moved to tomorrow.
fn unexpired(version: &str, expiry: usize) -> io::Result<Vec<u8>> {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../broker/cli/testdata/mosquitto-{version}.db"));
    let mut bytes = std::fs::read(file)?;
    let tomorrow = UNIX_EPOCH.elapsed().map_err(io::Error::other)?.as_secs() + 24 * 3600;
    bytes[expiry..expiry + 8].copy_from_slice(&tomorrow.to_le_bytes());
    Ok(bytes)
}

#[test]
fn clients_of_mosquitto_find_their_sessions() -> io::Result<()> {
    for (version, expiry) in [("2.0.11", 911), ("2.1.2", 324)] {
        let node = Node::start(NodeSetup::default())?;
        let file = node.scratch().join("mosquitto.db");
        std::fs::write(&file, unexpired(version, expiry)?)?;
        let imported = import(&node, &file)?;
        let errors = String::from_utf8_lossy(&imported.stderr).into_owned();
        assert!(imported.status.success(), "{errors}");
        assert!(String::from_utf8_lossy(&imported.stdout).starts_with("imported "), "{errors}");

        let mut watcher = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "watcher"))?;
        watcher.subscribe("site/kept", 1)?;
        let kept = watcher.message()?;
        assert!(kept.payload == "retained 1" && kept.retain);

        // A subscription gets the queued messages, and new ones.
        watcher.publish("site/new", "new", 1, false)?;
        let mut old = Client::connect(node.mqtt(), &Connect::persistent(Level::V4, "old"))?;
        let queue: Vec<String> = (0..10).map(|_| Ok(old.message()?.payload)).collect::<io::Result<_>>()?;
        // Mosquitto has acknowledged the message `late`, but not passed it on.
        assert_eq!(queue, ["retained 1", "x", "", "expires", "m0", "m1", "m2", "m3", "late", "new"]);
        assert_eq!(old.drain()?, []);

        // The exchange of QoS 2 messages goes on where it was interrupted.
        let mut half = Client::connect(node.mqtt(), &Connect::persistent(Level::V5, "half"))?;
        let messages = [half.message()?, half.message()?];
        let sent = messages.map(|message| (message.payload, message.dup, message.packet_id));
        assert_eq!(sent, [("h2".to_owned(), true, 2), ("h3".to_owned(), true, 3)]);
        assert_eq!(half.drain()?, []);

        // A second import changes nothing.
        assert!(import(&node, &file)?.status.success());
    }
    Ok(())
}

#[test]
fn a_damaged_file_changes_nothing() -> io::Result<()> {
    let node = Node::start(NodeSetup::default())?;
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../broker/cli/testdata/mosquitto-2.1.2.db");
    let torn = node.scratch().join("mosquitto.db");
    let bytes = std::fs::read(file)?;
    std::fs::write(&torn, &bytes[..bytes.len() - 1])?;
    let imported = import(&node, &torn)?;
    let errors = String::from_utf8_lossy(&imported.stderr).into_owned();
    assert!(!imported.status.success() && errors.contains("the file is damaged at byte"), "{errors}");
    assert_eq!(node.metric("hermod_retained_messages")?, 0.0);
    assert_eq!(node.metric("hermod_sessions{state=\"disconnected\"}")?, 0.0);
    Ok(())
}

#[test]
fn the_data_goes_to_the_wanted_tenant() -> io::Result<()> {
    let node = Node::start(NodeSetup::default())?;
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../broker/cli/testdata/mosquitto-2.1.2.db");
    let (is_imported, shown) = node.run(&["import", &file.display().to_string(), "--tenant", "acme"])?;
    assert!(is_imported, "{shown}");
    for (command, wanted) in [("retained", "site/kept"), ("sessions", "old")] {
        let (_, of_acme) = node.run(&[command, "--tenant", "acme"])?;
        let (_, of_others) = node.run(&[command])?;
        assert!(of_acme.contains(wanted) && !of_others.contains(wanted), "{of_acme}\n{of_others}");
    }

    // A trial import must not make later ones skip the sessions.
    assert!(node.run(&["tenant", "delete", "acme", "--yes"])?.0);
    let (is_imported, shown) = node.run(&["import", &file.display().to_string(), "--tenant", "acme"])?;
    assert!(is_imported, "{shown}");
    assert!(node.run(&["tenant", "unset", "acme", "Enabled"])?.0);
    for (command, wanted) in [("retained", "site/kept"), ("sessions", "old")] {
        assert!(node.run(&[command, "--tenant", "acme"])?.1.contains(wanted), "{command}");
    }
    for tenant in ["default", "acme"] {
        assert!(node.run(&["import", &file.display().to_string(), "--tenant", tenant])?.0);
        assert!(node.run(&["sessions", "--tenant", tenant])?.1.contains("old"), "{tenant}");
    }
    assert!(node.run(&["client", "old", "--end-session", "--yes"])?.0);
    let warnings = String::from_utf8_lossy(&import(&node, &file)?.stderr).into_owned();
    assert!(warnings.contains("left out the session of client \"old\""), "{warnings}");
    Ok(())
}

#[test]
fn a_session_with_the_client_id_of_a_bridge_is_left_out() -> io::Result<()> {
    let node = Node::start(NodeSetup::default())?;
    let session = json!({"number": 1, "clientId": "$bridge/up", "state": {"expirySeconds": 600}});
    let data = json!({"source": "0123456789abcdef", "sessions": [session]});
    let (status, result) = node.ask("POST /api/v1/import", &[], &data.to_string())?;
    assert!(status == 200 && result.contains("reserved for bridges"), "{status} {result}");
    assert!(!node.run(&["client", "$bridge/up"])?.0);
    Ok(())
}

#[test]
fn a_shorter_maximum_expiry_applies_from_the_import_on() -> io::Result<()> {
    const DAY: u64 = 86_400;
    let node = Node::start(NodeSetup::default())?;
    let now = UNIX_EPOCH.elapsed().map_err(io::Error::other)?.as_secs();
    for (number, days, is_kept) in [(1, 365, true), (2, 41, true), (3, 39, false)] {
        let id = format!("device-{number}");
        let state = json!({"expirySeconds": days * DAY, "asleepSinceMillis": (now - 40 * DAY) * 1000});
        let data =
            json!({"source": "0123456789abcdef", "sessions": [{"number": number, "clientId": id, "state": state}]});
        assert_eq!(node.ask("POST /api/v1/import", &[], &data.to_string())?.0, 200);
        let client = Client::connect(node.mqtt(), &Connect::persistent(Level::V5, &id))?;
        assert_eq!(client.session_present(), is_kept, "an interval of {days} days");
    }
    Ok(())
}

#[test]
fn clients_and_bridges_wait_for_an_awaited_import_only_once() -> io::Result<()> {
    let (net, scratch, remote) = (Net::loopback(2), TempDir::new()?, Node::start_default()?);
    let mut there = Client::connect(remote.mqtt(), &Connect::persistent(Level::V5, "up"))?;
    there.subscribe("commands/#", 1)?;
    there.disconnect()?;
    let mut there = Client::connect(remote.mqtt(), &Connect::clean(Level::V5, "centre"))?;
    there.subscribe("readings", 1)?;
    there.publish("commands/pump", "off", 1, false)?;
    let topics = "[{topic: 'commands/#', direction: in}, {topic: readings}]";
    let bridge = format!("-Dbridges={{up: {{remote: {{url: 'mqtt://{}'}}, topics: {topics}}}}}", remote.mqtt());
    let arguments = vec![AWAIT.to_owned(), bridge];
    let mut cluster = Cluster::prepare(&net, ClusterSetup { arguments, ..ClusterSetup::of(2)? }, scratch.path())?;
    (0..2).try_for_each(|node| cluster.launch(node))?;
    let (at, pump) = (cluster.mqtt(1), Connect::persistent(Level::V5, "pump"));
    let until_code = |code| {
        let probe = Connect::clean(Level::V5, "probe");
        wait_until("the node decides", LIMIT, || Ok(Client::refused(at, &probe).is_ok_and(|it| it == code)))
    };
    until_code(0x88)?;
    let (code, said) = cluster.run(1, &["backup", "create", &scratch.path().join("early").to_string_lossy()])?;
    assert!(code != Some(0) && said.contains("waits for an import"), "{said}");
    let (_, said) = cluster.run(1, &["bridges"])?;
    assert!(said.contains("restored or imported"), "{said}");

    let mut packet = Vec::new();
    wire::subscribe(&mut packet, Level::V5, 1, &[("commands/#", 1)]);
    let subscriptions = [Base64::encode_string(&packet)];
    let session =
        json!({"number": 1, "clientId": "pump", "state": {"expirySeconds": 600}, "subscriptions": subscriptions});
    for (sessions, is_last) in [(json!([]), false), (json!([session]), true)] {
        assert_eq!(Client::refused(at, &pump)?, 0x88);
        let part = json!({"source": "0123456789abcdef", "sessions": sessions, "isLast": is_last}).to_string();
        wait_until("the part is imported", LIMIT, || {
            Ok(cluster.ask(0, "POST /api/v1/import", &part)?.1.contains(r#""isUnfinished":false"#))
        })?;
    }
    until_code(0)?;
    let mut device = Client::connect(at, &pump)?;
    device.publish("readings", "7", 1, false)?;
    assert_eq!([device.message()?.payload, there.message()?.payload], ["off", "7"]);
    cluster.kill(1).and_then(|()| cluster.launch(1))?;
    until_code(0)
}

#[test]
fn an_import_at_a_node_that_does_not_wait_unblocks_the_others_and_so_does_a_restore() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, scratch.path(), LIMIT)?;
    let part = json!({"source": "0123456789abcdef", "isLast": true}).to_string();
    let import = |cluster: &Cluster<'_>| {
        wait_until("the import is complete", LIMIT, || {
            Ok(cluster.ask(0, "POST /api/v1/import", &part)?.1.contains(r#""isUnfinished":false"#))
        })
    };
    // A rehearsal doesn't count.
    import(&cluster)?;
    cluster.change_arguments(vec![AWAIT.to_owned()]);
    cluster.kill(1).and_then(|()| cluster.launch(1))?;
    wait_until("the status shows the wait", LIMIT, || {
        Ok(cluster.run(0, &["status"])?.1.contains("until a database is imported"))
    })?;
    let file = scratch.path().join("backup").display().to_string();
    let (_, said) = cluster.run(0, &["backup", "create", &file])?;
    assert!(said.contains("waits for an import"), "{said}");
    import(&cluster)?;
    wait_until("the other node is ready", LIMIT, || Ok(cluster.unready(1).is_none()))?;

    wait_until("a backup succeeds", LIMIT, || Ok(cluster.run(0, &["backup", "create", &file])?.0 == Some(0)))?;
    let directory = TempDir::new()?;
    let setup = ClusterSetup { arguments: vec![AWAIT.to_owned()], ..ClusterSetup::of(1)? };
    let net = Net::loopback(1);
    let mut new = Cluster::prepare(&net, setup, directory.path())?;
    new.launch(0)?;
    wait_until("the restore succeeds", LIMIT, || Ok(new.run(0, &["restore", &file])?.0 == Some(0)))?;
    assert_eq!(Client::refused(new.mqtt(0), &Connect::clean(Level::V5, "device"))?, 0);
    Ok(())
}

#[test]
fn a_message_is_imported_even_if_clients_may_not_send_such_a_large_one() -> io::Result<()> {
    let top = "tenantSettings: {MaxUserPayloadBytes: 200}\n".to_owned();
    let (node, payload, mut packet) =
        (Node::start(NodeSetup { top, ..NodeSetup::default() })?, vec![b'x'; 3 << 20], Vec::new());
    let publish = wire::Publish { topic: b"image", payload: &payload, qos: 1, packet_id: 1, retain: false, dup: false };
    wire::publish(&mut packet, Level::V5, &publish);
    let (state, message) = (json!({"expirySeconds": 600, "nextNumber": 2}), Base64::encode_string(&packet));
    let session =
        json!({"number": 1, "clientId": "viewer", "state": state, "messages": [{"number": 1, "packet": message}]});
    let data = json!({"source": "0123456789abcdef", "sessions": [session], "retained": [message], "isLast": true});
    let (status, result) = node.ask("POST /api/v1/import", &[], &data.to_string())?;
    assert!(status == 200 && result.contains(r#""leftOut":[]"#), "{result}");
    let mut viewer = Client::connect(node.mqtt(), &Connect::persistent(Level::V5, "viewer"))?;
    assert_eq!(viewer.message()?.payload.len(), payload.len());
    assert_eq!(node.metric("hermod_retained_messages")?, 1.0);
    Ok(())
}

#[test]
fn only_the_settings_limit_the_size_of_an_imported_message() -> io::Result<()> {
    let top = "tenantSettings: {MaxUserPayloadBytes: 70000000}\n".to_owned();
    let (node, payload, mut packet) =
        (Node::start(NodeSetup { top, ..NodeSetup::default() })?, vec![b'x'; 65 << 20], Vec::new());
    let publish = wire::Publish { topic: b"image", payload: &payload, qos: 1, packet_id: 1, retain: true, dup: false };
    wire::publish(&mut packet, Level::V5, &publish);
    let data = format!(r#"{{"source": "0123456789abcdef", "retained": ["{}"]}}"#, Base64::encode_string(&packet));
    let (status, result) = node.ask("POST /api/v1/import", &[], &data)?;
    assert!(status == 200 && result.contains(r#""leftOut":[]"#), "{result}");
    let mut viewer = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "viewer"))?;
    viewer.subscribe("image", 1)?;
    assert_eq!(viewer.message()?.payload.len(), payload.len());
    Ok(())
}

#[test]
fn a_doubtful_session_is_merged_if_its_user_has_already_returned() -> io::Result<()> {
    let top = "allowAnonymous: true\nauth: {providers: [clusterUsers]}\n".to_owned();
    let node = Node::start(NodeSetup { top, ..NodeSetup::default() })?;
    assert_eq!(node.ask("POST /api/v1/users", &[], r#"{"name": "ann", "password": "secret"}"#)?.0, 200);
    for (number, user, is_doubtful, is_merged) in
        [(1, "ann", true, true), (2, "bob", true, true), (3, "bob", false, false)]
    {
        let id = format!("device-{number}");
        let connect = Connect { login: Some(("ann", "secret")), ..Connect::persistent(Level::V5, &id) };
        Client::connect(node.mqtt(), &connect)?.disconnect()?;
        let state = json!({"user": user, "isUserDoubtful": is_doubtful, "expirySeconds": 600});
        let sessions = json!([{"number": number, "clientId": id, "state": state}]);
        let data = json!({"source": "0123456789abcdef", "sessions": sessions});
        let (status, result) = node.ask("POST /api/v1/import", &[], &data.to_string())?;
        assert_eq!((status, !result.contains("another user")), (200, is_merged), "{result}");
    }
    Ok(())
}

#[test]
fn a_doubtful_session_keeps_its_username_if_no_listener_would_let_the_user_take_it_over() -> io::Result<()> {
    let node =
        Node::start(NodeSetup { top: "auth: {providers: [clusterUsers]}\n".to_owned(), ..NodeSetup::default() })?;
    for (tenant, login) in [("", "bob"), ("?tenant=acme", "acme/bob")] {
        let bob = r#"{"name": "bob", "password": "secret"}"#;
        assert_eq!(node.ask(&format!("POST /api/v1/users{tenant}"), &[], bob)?.0, 200);
        let state = json!({"user": "ann", "isUserDoubtful": true, "port": 1, "expirySeconds": 600});
        let data = json!({"source": "0123456789abcdef", "sessions": [{"number": 1, "clientId": "c", "state": state}]});
        assert_eq!(node.ask(&format!("POST /api/v1/import{tenant}"), &[], &data.to_string())?.0, 200);
        let bob = Connect { login: Some((login, "secret")), ..Connect::persistent(Level::V5, "c") };
        assert_eq!(Client::refused(node.mqtt(), &bob)?, 0x85, "{login}");
    }
    Ok(())
}

#[test]
fn a_session_keeps_its_username_unless_only_an_anonymous_listener_fits() -> io::Result<()> {
    // 8883 is also the port of `tlsListener`, which is disabled.
    let (shared, open) = (free_port()?, free_port()?);
    let private = "auth: {providers: [clusterUsers]}";
    let server = format!(
        "listeners: {{a: {{host: 127.0.0.1, port: {shared}}}, b: {{host: 127.0.0.2, port: {shared}, {private}}}, \
         c: {{host: 127.0.0.1, port: {open}}}}}"
    );
    let node = Node::start(NodeSetup { server, ..NodeSetup::default() })?;
    assert_eq!(node.ask("POST /api/v1/users", &[], r#"{"name": "ann", "password": "secret"}"#)?.0, 200);
    let import = |number: u32, id: &str, state| {
        let sessions = json!([{"number": number, "clientId": id, "state": state}]);
        node.ask("POST /api/v1/import", &[], &json!({"source": "0123456789abcdef", "sessions": sessions}).to_string())
    };
    let (status, why) = import(3, "device-3", json!({"user": "ann", "port": open, "expirySeconds": 600}))?;
    assert!(status == 400 && why.contains("--anonymous-ports"), "{status}: {why}");
    let cases = [
        (Some(shared), "ann", false, true),
        (Some(shared), "unchecked", false, false),
        (Some(open), "ann", true, true),
        (Some(open), "unchecked", false, false),
        (Some(8883), "of-disabled-listener", false, true),
        (None, "ann", false, true),
        (None, "unchecked", false, false),
    ];
    for (number, (port, user, is_checked, is_kept)) in (1..).zip(cases) {
        let id = format!("device-{number}");
        let state = json!({"user": user, "port": port, "isUserChecked": is_checked, "expirySeconds": 600});
        assert_eq!(import(number, &id, state)?.0, 200);
        let anonymous = Connect::persistent(Level::V5, &id);
        if is_kept {
            assert_eq!(Client::refused(node.mqtt(), &anonymous)?, 0x85, "{user} at {port:?}");
        } else {
            assert!(Client::connect(node.mqtt(), &anonymous)?.session_present(), "{user} at {port:?}");
        }
    }
    Ok(())
}

#[test]
fn a_session_that_was_left_out_is_imported_once_its_client_id_is_free() -> io::Result<()> {
    let node =
        Node::start(NodeSetup { top: "auth: {providers: [clusterUsers]}\n".to_owned(), ..NodeSetup::default() })?;
    assert_eq!(node.ask("POST /api/v1/users", &[], r#"{"name": "bob", "password": "secret"}"#)?.0, 200);
    let bob = Connect { login: Some(("bob", "secret")), ..Connect::persistent(Level::V5, "device") };
    Client::connect(node.mqtt(), &bob)?.disconnect()?;
    let sessions = json!([{"number": 1, "clientId": "device", "state": {"user": "ann", "expirySeconds": 600}}]);
    let data = json!({"source": "0123456789abcdef", "sessions": sessions}).to_string();
    assert!(node.ask("POST /api/v1/import", &[], &data)?.1.contains("another user"));
    assert!(node.run(&["client", "device", "--end-session", "--yes"])?.0);
    node.ask("POST /api/v1/import", &[], &data)?;
    assert_eq!(Client::refused(node.mqtt(), &bob)?, 0x85, "the session belongs to ann");
    Ok(())
}

#[test]
fn an_external_bridge_forwards_the_queue_of_mosquittos_bridge_and_the_messages_since_the_import() -> io::Result<()> {
    let (node, remote) = (Node::start_default()?, Node::start_default()?);
    let (folder, unreachable) = (node.scratch().display(), free_port()?);
    let conf = format!(
        "user root\npersistence true\npersistence_location {folder}/\n\
         connection up\naddress 127.0.0.1:{unreachable}\nlocal_clientid local.up\ntopic up out 2"
    );
    let (mut former, sensor) =
        (Peer::mosquitto(Path::new("/usr/sbin/mosquitto"), &conf)?, Connect::clean(Level::V5, ""));
    Client::connect(former.mqtt(), &sensor)?.publish("up", "before", 2, false)?;
    // Its session has no expiry interval either, but it is no bridge.
    let mut other =
        Client::connect(former.mqtt(), &Connect { clean: false, ..Connect::clean(Level::V5, "local.hmi") })?;
    other.subscribe("down", 1)?;
    former.signal(Signal::TERM)?;
    let database = node.scratch().join("mosquitto.db");
    wait_until("Mosquitto has saved its database", LIMIT, || Ok(database.exists()))?;
    let imported = import(&node, &database)?;
    assert!(String::from_utf8_lossy(&imported.stdout).contains("1 session with 1 waiting message"), "{imported:?}");
    Client::connect(node.mqtt(), &sensor)?.publish("up", "after", 2, false)?;

    let mut center = Client::connect(remote.mqtt(), &sensor)?;
    center.subscribe("up", 1)?;
    let (file, url) = (node.scratch().join("bridge.yml"), |node: &Node| format!("mqtt://{}", node.mqtt()));
    let local = json!({"url": url(&node), "clientId": "local.up"});
    let keys = json!({"name": "up", "local": local, "remote": {"url": url(&remote)}, "topics": [{"topic": "up"}]});
    std::fs::write(&file, keys.to_string())?;
    let _bridge = Tool::start(hermod()?, &["bridge", &file.to_string_lossy()])?;
    assert_eq!([center.message()?.payload, center.message()?.payload], ["before", "after"]);
    Ok(())
}

#[test]
fn the_larger_bodies_of_imports_are_not_read_for_a_tenants_token() -> io::Result<()> {
    let node = Node::start_default()?;
    let new = json!({"name": "ann", "role": "administer", "tenant": "acme"}).to_string();
    let created: serde_json::Value = serde_json::from_str(&node.ask("POST /api/v1/tokens", &[], &new)?.1)?;
    let bearer = format!("Bearer {}", created["token"].as_str().unwrap_or_default());
    let status = |body: &str| http(node.http(), "POST /api/v1/import", &[("Authorization", &bearer)], body, LIMIT);
    assert_eq!(status(r#"{"source": "0123456789abcdef"}"#)?.0, 403);
    assert_eq!(status(&" ".repeat((64 << 20) + 1))?.0, 413);
    Ok(())
}
