//! Tests of when the will of a client is published, and when it is not.

use base64ct::{Base64UrlUnpadded, Encoding};
use hermod_tests::wire::{Connect, Level, Will};
use hermod_tests::{Client, Node, NodeSetup, wait_until};
use ring::hmac;
use serde_json::{Value, json};
use std::fs;
use std::io;
use std::time::{Duration, Instant};
use tempfile::TempDir;

fn watcher(node: &Node) -> io::Result<Client> {
    let mut watcher = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "watcher"))?;
    watcher.subscribe("will/#", 1)?;
    Ok(watcher)
}

fn mortal(level: Level, delay: u32) -> Connect<'static> {
    let will = Some(Will { topic: "will/mortal", payload: "gone", delay });
    Connect { will, ..Connect::clean(level, "mortal") }
}

#[test]
fn a_broken_connection_publishes_the_will_once() -> io::Result<()> {
    let node = Node::start_default()?;
    let mut watcher = watcher(&node)?;
    for level in [Level::V4, Level::V5] {
        drop(Client::connect(node.mqtt(), &mortal(level, 0))?);
        assert_eq!(watcher.message()?.payload, "gone");
        assert_eq!(watcher.drain()?, []);
    }
    Ok(())
}

/// The device connects again without closing its old connection, which the node then ends.
#[test]
fn the_will_of_a_device_comes_before_what_its_next_connection_says() -> io::Result<()> {
    let node = Node::start_default()?;
    let mut watcher = watcher(&node)?;
    let mut device = Client::connect(node.mqtt(), &mortal(Level::V4, 0))?;
    for number in 0..20 {
        let next = Client::connect(node.mqtt(), &mortal(Level::V4, 0))?;
        device = next;
        let (qos, retain) = (number % 2, number % 4 < 2);
        device.publish("will/mortal", "back", qos, retain)?;
        assert_eq!(watcher.message()?.payload, "gone");
        assert_eq!(watcher.message()?.payload, "back");
    }
    drop(device);
    Ok(())
}

#[test]
fn a_disconnect_takes_the_will_along() -> io::Result<()> {
    let node = Node::start_default()?;
    let mut watcher = watcher(&node)?;
    Client::connect(node.mqtt(), &mortal(Level::V4, 0))?.disconnect()?;
    // An MQTT 5.0 client can disconnect and keep its will, with reason code 4 (Disconnect with Will Message).
    let mut client = Client::connect(node.mqtt(), &mortal(Level::V5, 0))?;
    client.send(&[0xe0, 1, 4])?;
    client.closed()?;
    assert_eq!(watcher.message()?.payload, "gone");
    assert_eq!(watcher.drain()?, []);
    Ok(())
}

#[test]
fn a_delayed_will_waits_and_a_return_cancels_it() -> io::Result<()> {
    let node = Node::start_default()?;
    let mut watcher = watcher(&node)?;
    for attempt in 0.. {
        let payloads = [format!("first {attempt}"), format!("second {attempt}")];
        let [first, second] = payloads.each_ref().map(|payload| {
            let will = Some(Will { topic: "will/mortal", payload, delay: 2 });
            Connect { will, clean: false, session_expiry: 3600, ..Connect::clean(Level::V5, "mortal") }
        });
        let client = Client::connect(node.mqtt(), &first)?;
        let left = Instant::now();
        drop(client);
        let client = Client::connect(node.mqtt(), &second)?;
        // On a busy machine, the client may return too late. Then its first will is published, and the test begins
        // again.
        let is_back_in_time = left.elapsed() < Duration::from_secs(2);
        let broken = Instant::now();
        drop(client);
        let mut published = watcher.message()?.payload;
        if !is_back_in_time && published == payloads[0] {
            published = watcher.message()?.payload;
        }
        assert_eq!(published, payloads[1], "the first will must not be published");
        assert!(broken.elapsed() >= Duration::from_secs(2), "the will was published after only {:?}", broken.elapsed());
        assert_eq!(watcher.drain()?, []);
        if is_back_in_time {
            break;
        }
    }
    Ok(())
}

#[test]
fn a_delayed_will_survives_the_node() -> io::Result<()> {
    let mut node = Node::start_default()?;
    // On a busy machine, the will may be published before this client is connected, so the session has to keep it.
    let watcher = Connect::persistent(Level::V5, "watcher");
    let mut client = Client::connect(node.mqtt(), &watcher)?;
    client.subscribe("will/#", 1)?;
    client.disconnect()?;
    drop(Client::connect(node.mqtt(), &Connect { clean: false, session_expiry: 3600, ..mortal(Level::V5, 3) })?);
    // Once the node has served a later client, it has noticed the end of this connection.
    Client::connect(node.mqtt(), &Connect::clean(Level::V5, "later"))?.disconnect()?;
    node.daemon().kill()?;
    node.restart()?;
    assert_eq!(Client::connect(node.mqtt(), &watcher)?.message()?.payload, "gone");
    Ok(())
}

/// Home Assistant, for example, tries to connect every 10 s.
#[test]
fn after_a_restart_of_a_node_its_clients_can_return_before_their_wills_are_published() -> io::Result<()> {
    let connect = |name, topic, level| {
        let will = Some(Will { topic, payload: "gone", delay: 0 });
        Connect { will, ..Connect::clean(level, name) }
    };
    let [faithful, lost] = [("faithful", "will/faithful"), ("lost", "will/lost")];
    let mut nodes = vec![];
    for (is_killed, level) in [(true, Level::V4), (true, Level::V5), (false, Level::V4), (false, Level::V5)] {
        let mut node = Node::start_default()?;
        let mut clients = vec![];
        for (name, topic) in [faithful, lost] {
            clients.push(Client::connect(node.mqtt(), &connect(name, topic, level))?);
        }
        clients[0].publish("will/faithful", "online", 1, true)?;
        if is_killed {
            node.daemon().kill()?;
        } else {
            assert!(node.daemon().terminate(Duration::from_secs(300))?.success());
        }
        let began = Instant::now();
        node.restart()?;
        let mut watcher = watcher(&node)?;
        assert_eq!(watcher.message()?.payload, "online");
        let mut back = Client::connect(node.mqtt(), &connect(faithful.0, faithful.1, level))?;
        back.publish("will/faithful", "back", 1, false)?;
        assert_eq!(watcher.message()?.payload, "back");
        nodes.push((node, watcher, back, began));
    }
    for (_node, mut watcher, _back, began) in nodes {
        assert_eq!(watcher.message()?.topic, "will/lost");
        assert!(began.elapsed() > Duration::from_secs(15), "the will was published after {:?}", began.elapsed());
        assert_eq!(watcher.drain()?, []);
    }
    Ok(())
}

#[test]
fn keep_alive_runs_out_after_one_and_a_half_times() -> io::Result<()> {
    let node = Node::start_default()?;
    let mut watcher = watcher(&node)?;
    let start = Instant::now();
    let _silent = Client::connect(node.mqtt(), &Connect { keep_alive: 2, ..mortal(Level::V4, 0) })?;
    assert_eq!(watcher.message()?.payload, "gone");
    assert!(start.elapsed() >= Duration::from_secs(3), "after {:?}", start.elapsed());
    Ok(())
}

#[test]
fn the_largest_will_that_is_allowed_fits_into_a_connect() -> io::Result<()> {
    let node = Node::start_default()?;
    let mut watcher = watcher(&node)?;
    let (payload, name) = ("x".repeat(usize::from(u16::MAX)), "n".repeat(20_000));
    for level in [Level::V4, Level::V5] {
        let will = Some(Will { topic: "will/large", payload: &payload, delay: 0 });
        drop(Client::connect(node.mqtt(), &Connect { will, ..Connect::clean(level, &name) })?);
        assert!(watcher.message()?.payload == payload);
    }
    Ok(())
}

pub(crate) const JWT_SECRET: &str = "the secret for the JWTs of the will tests";

/// Returns a JWT that allows only the topics of this filter, or one without rules.
fn jwt(filter: Option<&str>) -> String {
    jwt_with(filter.map(|filter| json!({"all": [filter]})))
}

/// Returns a JWT with these rules, which is signed with [`JWT_SECRET`].
pub(crate) fn jwt_with(acl: Option<Value>) -> String {
    let mut claims = json!({"aud": "mqtt", "sub": "ann", "exp": 4_000_000_000_u64});
    if let Some(acl) = acl {
        claims["acl"] = acl;
    }
    let parts = [json!({"alg": "HS256"}), claims];
    let signed = parts.map(|part| Base64UrlUnpadded::encode_string(part.to_string().as_bytes())).join(".");
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, JWT_SECRET.as_bytes()), signed.as_bytes());
    format!("{signed}.{}", Base64UrlUnpadded::encode_string(signature.as_ref()))
}

#[test]
fn after_a_crash_the_last_jwt_of_a_client_decides_about_its_will() -> io::Result<()> {
    let folder = TempDir::new()?;
    let [secret, acl] = ["secret", "acl.yml"].map(|name| folder.path().join(name));
    fs::write(&secret, JWT_SECRET)?;
    fs::write(&acl, "rules: [{allow: all, topics: 'will/#'}]")?;
    let auth = json!({"providers": [{"jwt": {"secret": secret, "audience": "mqtt"}}], "aclFile": acl});
    let mut node = Node::start(NodeSetup { top: format!("auth: {auth}\n"), ..NodeSetup::default() })?;
    let [allows, denies, by_acl] = [Some("will/#"), Some("other"), None].map(jwt);
    let watcher = Connect { jwt: Some(&allows), ..Connect::persistent(Level::V5, "watcher") };
    let mut client = Client::connect(node.mqtt(), &watcher)?;
    assert_eq!(client.subscribe("will/#", 1)?, 1);
    client.disconnect()?;

    // Each case has the first token, the later ones, and whether the will is published.
    let cases = [
        ("unchanged", &allows, vec![&allows], true),
        ("denied", &allows, vec![&denies], false),
        ("allowed-again", &allows, vec![&denies, &allows], true),
        ("denied-despite-acl", &by_acl, vec![&denies], false),
        ("left-to-acl", &allows, vec![&by_acl], false),
        ("taken-from-acl", &by_acl, vec![&allows], true),
    ];
    let (mut devices, mut expected) = (Vec::new(), Vec::new());
    for (case, first, later, is_published) in cases {
        for (kind, session_expiry, delay) in [("transient", 0, 0), ("persistent", 3600, 0), ("delayed", 3600, 2)] {
            let (name, topic) = (format!("{case}-{kind}"), format!("will/{case}"));
            let will = Some(Will { topic: &topic, payload: &name, delay });
            let connect = Connect { will, session_expiry, jwt: Some(first), ..Connect::clean(Level::V5, &name) };
            let mut device = Client::connect(node.mqtt(), &connect)?;
            for token in &later {
                assert_eq!(device.reauthenticate(token)?, 0, "{name}");
            }
            devices.push(device);
            expected.extend(is_published.then_some(name));
        }
    }
    node.daemon().kill()?;
    fs::write(&acl, "rules: [{allow: all, topics: 'will/denied-despite-acl'}]")?;
    node.restart()?;

    let (mut watcher, mut published) = (Client::connect(node.mqtt(), &watcher)?, Vec::new());
    wait_until("all wills are published or dropped", Duration::from_secs(300), || {
        published.extend(watcher.drain()?.into_iter().map(|will| will.payload));
        let dropped = node.metric("hermod_messages_dropped_total{cause=\"will_not_authorized\"}")?;
        Ok(published.len() + dropped as usize >= devices.len())
    })?;
    published.sort();
    expected.sort();
    assert_eq!(published, expected);
    Ok(())
}

#[test]
fn a_will_survives_a_renewal_while_the_acl_denies_it() -> io::Result<()> {
    let folder = TempDir::new()?;
    let secret = folder.path().join("secret");
    fs::write(&secret, JWT_SECRET)?;
    let auth = json!({"providers": [{"jwt": {"secret": secret, "audience": "mqtt"}}]});
    let node = Node::start(NodeSetup { top: format!("auth: {auth}\n"), ..NodeSetup::default() })?;
    let (own, by_acl) = (jwt(Some("will/#")), jwt_with(Some(json!([{"permission": "deny", "topic": "other"}]))));
    let mut watcher =
        Client::connect(node.mqtt(), &Connect { jwt: Some(&own), ..Connect::clean(Level::V5, "watcher") })?;
    assert_eq!(watcher.subscribe("will/device", 1)?, 1);
    let will = Some(Will { topic: "will/device", payload: "gone", delay: 0 });
    let connect = Connect { will, jwt: Some(&by_acl), ..Connect::clean(Level::V5, "device") };
    let mut device = Client::connect(node.mqtt(), &connect)?;
    let allow_only = |filter: &str| -> io::Result<()> {
        fs::write(node.scratch().join("rules.yml"), format!("rules: [{{allow: all, topics: '{filter}'}}]"))?;
        let (is_set, text) = node.run(&["acl", "set", "rules.yml", "--require-commit"])?;
        assert!(is_set, "{text}");
        Ok(())
    };

    allow_only("other")?;
    assert_eq!(device.publish("will/probe", "", 1, false)?, 0x87);
    assert_eq!(device.reauthenticate(&by_acl)?, 0);
    allow_only("will/#")?;
    assert!(device.publish("will/probe", "", 1, false)? < 0x80);
    drop(device);
    assert_eq!(watcher.message()?.payload, "gone");
    Ok(())
}
