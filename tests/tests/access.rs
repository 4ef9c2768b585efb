//! Tests of users, passwords and access rules.

use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use hermod_tests::wire::{self, Connect, Level, Will};
use hermod_tests::{Client, Node, NodeSetup, hermod, wait_until};
use std::fs;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;

/// Time limit for a test that hangs.
const LIMIT: Duration = Duration::from_secs(300);

const RULES: &str = "rules:\n\
    - allow: subscribe\n  topics: open/#\n\
    - deny: subscribe\n  topics: devices/+/secret\n\
    - allow: all\n  users: ann\n  topics: [\"#\"]\n\
    - allow: all\n  users: dev-*\n  topics: devices/%u/#\n";

/// Replaces a file in one step, so that a node never reads a part of it.
fn replace(path: &Path, text: impl AsRef<[u8]>) -> io::Result<()> {
    let new = path.with_extension("new");
    fs::write(&new, text)?;
    fs::rename(new, path)
}

fn hermod_user(command: &str, users: &Path, name: &str, password: &str) -> io::Result<bool> {
    let mut child = Command::new(hermod()?)
        .args(["user", command, "--file"])
        .arg(users)
        .arg(name)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        // `hermod user remove` reads no password and may have closed its input.
        let _ = writeln!(stdin, "{password}");
    }
    Ok(child.wait()?.success())
}

/// Starts a node with the users ann and dev-1. Each password equals the user name.
fn node(directory: &TempDir) -> io::Result<Node> {
    node_with(directory, vec![])
}

/// Starts the same node with additional arguments for `hermod start`.
fn node_with(directory: &TempDir, arguments: Vec<String>) -> io::Result<Node> {
    let (users, rules) = (directory.path().join("users.txt"), directory.path().join("acl.yml"));
    for name in ["ann", "dev-1"] {
        assert!(hermod_user("add", &users, name, name)?);
    }
    fs::write(&rules, RULES)?;
    let top =
        format!("auth: {{ usersFile: {}, aclFile: {}, reloadIntervalSec: 1 }}\n", users.display(), rules.display());
    Node::start(NodeSetup { top, arguments, ..NodeSetup::default() })
}

fn named<'a>(level: Level, name: &'a str, password: &'a str) -> Connect<'a> {
    Connect { login: Some((name, password)), ..Connect::clean(level, name) }
}

#[test]
fn a_password_is_asked_for_and_a_wrong_one_refused() -> io::Result<()> {
    let directory = TempDir::new()?;
    let node = node(&directory)?;
    Client::connect(node.mqtt(), &named(Level::V4, "ann", "ann"))?.disconnect()?;
    Client::connect(node.mqtt(), &named(Level::V5, "ann", "ann"))?.disconnect()?;
    for (name, password) in [("ann", "wrong"), ("nobody", "ann")] {
        assert!(matches!(Client::refused(node.mqtt(), &named(Level::V4, name, password))?, 4 | 5));
        assert!(matches!(Client::refused(node.mqtt(), &named(Level::V5, name, password))?, 0x86 | 0x87));
    }
    Ok(())
}

#[test]
fn rules_decide_who_subscribes_publishes_and_is_delivered_to() -> io::Result<()> {
    let directory = TempDir::new()?;
    let node = node(&directory)?;
    let mut ann = Client::connect(node.mqtt(), &named(Level::V5, "ann", "ann"))?;
    let mut device = Client::connect(node.mqtt(), &named(Level::V5, "dev-1", "dev-1"))?;
    assert_eq!(device.subscribe("devices/dev-2/x", 1)?, 0x87);
    assert_eq!(device.subscribe("devices/dev-1/secret", 1)?, 0x87);
    assert_eq!(device.publish("devices/dev-2/x", "x", 1, false)?, 0x87);
    let mut old = Client::connect(node.mqtt(), &Connect { client_id: "old", ..named(Level::V4, "dev-1", "dev-1") })?;
    assert_eq!(old.subscribe("devices/dev-2/x", 1)?, 0x80);

    // The client gets no messages that its wildcard covers but the rules deny, neither live nor retained ones.
    assert!(ann.publish("devices/dev-1/secret", "retained", 1, true)? < 0x80);
    assert_eq!(device.subscribe("devices/dev-1/#", 1)?, 1);
    assert!(ann.publish("devices/dev-1/secret", "live", 1, false)? < 0x80);
    assert!(ann.publish("devices/dev-1/open", "seen", 1, false)? < 0x80);
    assert_eq!(device.message()?.payload, "seen");
    assert_eq!(device.drain()?, []);
    Ok(())
}

#[test]
fn a_new_rule_also_counts_for_earlier_subscriptions() -> io::Result<()> {
    let directory = TempDir::new()?;
    let node = node(&directory)?;
    let mut ann = Client::connect(node.mqtt(), &named(Level::V5, "ann", "ann"))?;
    let mut device = Client::connect(node.mqtt(), &named(Level::V5, "dev-1", "dev-1"))?;
    assert_eq!(device.subscribe("devices/dev-1/open", 1)?, 1);
    assert!(ann.publish("devices/dev-1/open", "before", 1, false)? < 0x80);
    assert_eq!(device.message()?.payload, "before");

    let rules =
        "rules:\n- deny: subscribe\n  users: dev-1\n  topics: devices/dev-1/open\n- allow: all\n  topics: [\"#\"]\n";
    replace(&directory.path().join("acl.yml"), rules)?;
    wait_until("the new rule is in force", LIMIT, || {
        let other = Connect { client_id: "other", ..named(Level::V5, "dev-1", "dev-1") };
        Ok(Client::connect(node.mqtt(), &other)?.subscribe("devices/dev-1/open", 1)? >= 0x80)
    })?;
    assert!(ann.publish("devices/dev-1/open", "after", 1, false)? < 0x80);
    assert_eq!(device.subscribe("devices/dev-1/more", 1)?, 1);
    assert!(ann.publish("devices/dev-1/open", "later", 1, false)? < 0x80);
    assert!(ann.publish("devices/dev-1/more", "seen", 1, false)? < 0x80);
    assert_eq!(device.message()?.payload, "seen");
    assert_eq!(device.drain()?, []);
    Ok(())
}

#[test]
fn a_changed_file_counts_without_a_restart_and_a_broken_one_does_not() -> io::Result<()> {
    let directory = TempDir::new()?;
    let node = node(&directory)?;
    let rules = directory.path().join("acl.yml");
    let granted = |topic: &str| -> io::Result<bool> {
        let mut client = Client::connect(node.mqtt(), &named(Level::V5, "dev-1", "dev-1"))?;
        Ok(client.subscribe(topic, 0)? < 0x80)
    };
    assert!(!granted("more/x")?);
    replace(&rules, format!("{RULES}- allow: subscribe\n  topics: more/#\n"))?;
    wait_until("the new rules are in force", LIMIT, || granted("more/x"))?;
    replace(&rules, "rules: [nonsense")?;
    assert!(hermod_user("add", &directory.path().join("users.txt"), "late", "late")?);
    wait_until("the log names the broken file", LIMIT, || Ok(node.log().contains("acl.yml")))?;
    assert!(granted("more/x")?, "the previous rules stay in force");
    Ok(())
}

#[test]
fn when_the_last_user_is_removed_nobody_can_log_in() -> io::Result<()> {
    let directory = TempDir::new()?;
    let node = node(&directory)?;
    let mut ann = Client::connect(node.mqtt(), &named(Level::V5, "ann", "ann"))?;
    for name in ["ann", "dev-1"] {
        assert!(hermod_user("remove", &directory.path().join("users.txt"), name, "")?);
    }
    assert!(ann.closed()?.is_some(), "the clients of removed users are disconnected");
    // The node may have read the file between the two commands.
    for name in ["ann", "dev-1"] {
        wait_until("the user can't log in", LIMIT, || {
            Ok(Client::refused(node.mqtt(), &named(Level::V5, name, name))? == 0x86)
        })?;
    }
    Ok(())
}

#[test]
fn a_will_is_dropped_and_counted_when_its_client_may_not_publish_it_any_more() -> io::Result<()> {
    let directory = TempDir::new()?;
    let mut node = node(&directory)?;
    let (users, rules) = (directory.path().join("users.txt"), directory.path().join("acl.yml"));
    let dropped = "hermod_messages_dropped_total{cause=\"will_not_authorized\"}";
    fn mortal<'a>(name: &'a str, topic: &'a str, delay: u32) -> Connect<'a> {
        let will = Some(Will { topic, payload: topic, delay });
        Connect { will, clean: false, session_expiry: 3600, ..named(Level::V5, name, name) }
    }
    let mut watcher =
        Client::connect(node.mqtt(), &Connect { client_id: "watcher", ..named(Level::V5, "ann", "ann") })?;
    watcher.subscribe("devices/#", 1)?;
    let forbidden = mortal("dev-1", "devices/dev-2/will", 0);
    assert_eq!(Client::refused(node.mqtt(), &forbidden)?, 0x87, "the node must check the topic of the will at CONNECT");

    // A rule takes away the permission after the connection ended and before the will is due, which is at the end of
    // the session.
    drop(Client::connect(node.mqtt(), &mortal("dev-1", "devices/dev-1/will", 3600))?);
    drop(Client::connect(node.mqtt(), &mortal("ann", "devices/ann/will", 3600))?);
    let without = RULES.replace("rules:\n", "rules:\n- deny: publish\n  users: dev-1\n  topics: devices/+/will\n");
    replace(&rules, without)?;
    wait_until("the new rules are in force", LIMIT, || Ok(node.log().contains("were read again")))?;
    for name in ["dev-1", "ann"] {
        let (is_ended, printed) = node.run(&["client", name, "--end-session", "--yes"])?;
        assert!(is_ended, "{printed}");
    }
    assert_eq!(watcher.message()?.payload, "devices/ann/will", "the will of a user with permission is published");
    wait_until("the other will is dropped and counted", LIMIT, || Ok(node.metric(dropped)? == 1.0))?;
    assert_eq!(watcher.drain()?, []);

    // The will is dropped as well if its user was removed, even while the node was down.
    replace(&rules, RULES)?;
    wait_until("the old rules are in force again", LIMIT, || Ok(node.log().matches("were read again").count() == 2))?;
    let _connected = Client::connect(node.mqtt(), &mortal("dev-1", "devices/dev-1/will", 0))?;
    node.daemon().kill()?;
    assert!(hermod_user("remove", &users, "dev-1", "")?);
    node.restart()?;
    let mut watcher =
        Client::connect(node.mqtt(), &Connect { client_id: "watcher", ..named(Level::V5, "ann", "ann") })?;
    watcher.subscribe("devices/#", 1)?;
    wait_until("the will is dropped and counted", LIMIT, || Ok(node.metric(dropped)? == 1.0))?;
    assert_eq!(watcher.drain()?, []);
    assert_eq!(node.metric(dropped)?, 1.0, "the will is dropped only once");
    Ok(())
}

/// The store knows the owner of a will by the oldest name, which has no permissions any more.
#[test]
fn the_will_of_a_renamed_user_is_published_also_after_passwords_were_turned_off() -> io::Result<()> {
    let directory = TempDir::new()?;
    let (users, rules) = (directory.path().join("users.txt"), directory.path().join("acl.yml"));
    for name in ["ann", "new"] {
        assert!(hermod_user("add", &users, name, name)?);
    }
    fs::write(
        &rules,
        "rules:\n- {allow: publish, users: new, topics: 'will/%u'}\n- {allow: subscribe, topics: 'will/#'}\n",
    )?;
    let data_dir = Some(directory.path().join("data"));
    let start = |auth: String| {
        let top = format!("auth: {{ aclFile: {}{auth} }}\n", rules.display());
        Node::start(NodeSetup { top, data_dir: data_dir.clone(), ..NodeSetup::default() })
    };
    let will = Some(Will { topic: "will/new", payload: "gone", delay: 0 });
    let mortal = Connect { will, ..named(Level::V4, "new", "new") };

    let mut node = start(format!(", usersFile: {}, renamedUsers: [old=new]", users.display()))?;
    let mut watcher = Client::connect(node.mqtt(), &named(Level::V4, "ann", "ann"))?;
    watcher.subscribe("will/#", 1)?;
    drop(Client::connect(node.mqtt(), &mortal)?);
    assert_eq!(watcher.message()?.payload, "gone");

    let _connected = Client::connect(node.mqtt(), &mortal)?;
    node.daemon().kill()?;
    let node = start(", renamedUsers: [old=new]".to_owned())?;
    let mut watcher = Client::connect(node.mqtt(), &Connect::clean(Level::V4, "watcher"))?;
    watcher.subscribe("will/#", 1)?;
    assert_eq!(watcher.message()?.payload, "gone");
    Ok(())
}

/// The rules allow the group's filter to eve, but deny her one of its topics.
#[test]
fn a_message_of_a_shared_subscription_goes_to_a_member_who_may_receive_it() -> io::Result<()> {
    let directory = TempDir::new()?;
    let users = directory.path().join("users.txt");
    for name in ["eve", "gone"] {
        assert!(hermod_user("add", &users, name, name)?);
    }
    let node = node(&directory)?;
    let rules = directory.path().join("acl.yml");
    let everything = "- allow: all\n  topics: [\"#\"]\n";
    replace(&rules, format!("rules:\n- deny: subscribe\n  users: eve\n  topics: jobs/x\n{everything}"))?;
    wait_until("the new rules are in force", LIMIT, || Ok(node.log().contains("were read again")))?;
    let mut publisher = Client::connect(node.mqtt(), &Connect { client_id: "p", ..named(Level::V5, "ann", "ann") })?;
    let clean = |name| named(Level::V5, name, name);
    let kept = |name| Connect { clean: false, session_expiry: 60, ..clean(name) };
    for filter in ["$share/g/jobs/#", "$oshare/g/jobs/#"] {
        for connect in [&clean as &dyn Fn(&'static str) -> Connect<'static>, &kept] {
            let mut members =
                [Client::connect(node.mqtt(), &connect("eve"))?, Client::connect(node.mqtt(), &connect("ann"))?];
            for member in &mut members {
                assert_eq!(member.subscribe(filter, 1)?, 1);
            }
            for number in 0..10 {
                publisher.publish("jobs/x", &number.to_string(), 1, false)?;
            }
            let [mut eve, mut ann] = members;
            assert_eq!(ann.messages(10)?.len(), 10);
            assert_eq!(eve.drain()?, []);
            for member in [&mut eve, &mut ann] {
                member.unsubscribe(filter)?;
            }
        }
    }

    // All members are away, and one of them has been removed.
    for name in ["gone", "ann"] {
        let mut member = Client::connect(node.mqtt(), &kept(name))?;
        assert_eq!(member.subscribe("$share/away/jobs/#", 1)?, 1);
        member.disconnect()?;
    }
    assert!(hermod_user("remove", &users, "gone", "")?);
    wait_until("the user is removed", LIMIT, || {
        let probe = Connect { client_id: "probe", ..clean("gone") };
        Ok(Client::refused(node.mqtt(), &probe).is_ok_and(|code| code > 0))
    })?;
    for number in 0..10 {
        publisher.publish("jobs/y", &number.to_string(), 1, false)?;
    }
    assert_eq!(Client::connect(node.mqtt(), &kept("ann"))?.messages(10)?.len(), 10);
    Ok(())
}

/// Messages wait in the memory of the node and in the stored queue of a session, because the clients acknowledge
/// nothing. Then a rule takes the permission away.
#[test]
fn waiting_messages_that_a_new_rule_denies_go_to_another_member_of_the_group_or_to_nobody() -> io::Result<()> {
    let directory = TempDir::new()?;
    let users = directory.path().join("users.txt");
    assert!(hermod_user("add", &users, "eve", "eve")?);
    let node = node_with(&directory, vec!["-DSendingMaximum=1".to_owned()])?;
    let rules = directory.path().join("acl.yml");
    let everything = "- allow: all\n  topics: [\"#\"]\n";
    let mut reads = 0;
    let mut put_in_force = |text: String| -> io::Result<()> {
        replace(&rules, text)?;
        reads += 1;
        wait_until("the new rules are in force", LIMIT, || Ok(node.log().matches("were read again").count() == reads))
    };
    for clean in [true, false] {
        put_in_force(format!("rules:\n{everything}# {clean}\n"))?;
        let connect =
            |name| Connect { clean, session_expiry: if clean { 0 } else { 60 }, ..named(Level::V5, name, name) };
        let mut slow = Client::connect(node.mqtt(), &connect("eve"))?;
        assert_eq!(slow.subscribe("$share/g/jobs/#", 1)?, 1);
        assert_eq!(slow.subscribe("own/#", 1)?, 1);
        slow.be_silent();
        let mut publisher =
            Client::connect(node.mqtt(), &Connect { client_id: "p", ..named(Level::V5, "ann", "ann") })?;
        for number in 0..10 {
            publisher.publish("jobs/x", &number.to_string(), 1, false)?;
            publisher.publish("own/x", &number.to_string(), 1, false)?;
        }
        let first = slow.message()?;
        assert_eq!((&*first.topic, &*first.payload), ("jobs/x", "0"));
        let mut other = Client::connect(node.mqtt(), &connect("ann"))?;
        assert_eq!(other.subscribe("$share/g/jobs/#", 1)?, 1);
        put_in_force(format!(
            "rules:\n- deny: subscribe\n  users: eve\n  topics: [jobs/#, own/#]\n{everything}# {clean}\n"
        ))?;
        let rest: Vec<String> = other.messages(9)?.into_iter().map(|(_, payload)| payload).collect();
        assert_eq!(rest, (1..10).map(|number| number.to_string()).collect::<Vec<_>>());
        let mut puback = vec![];
        wire::ack(&mut puback, wire::AckKind::PubAck, first.packet_id);
        slow.send(&puback)?;
        assert_eq!(slow.drain()?, []);
        other.disconnect()?;
    }
    Ok(())
}

/// Both nodes know the client id only from the other one, because neither session is stored.
#[test]
fn a_client_id_that_another_user_has_on_another_node_is_refused_with_this_reason() -> io::Result<()> {
    let (directory, net) = (TempDir::new()?, Net::loopback(3));
    let users = directory.path().join("users.txt");
    for name in ["ann", "eve"] {
        assert!(hermod_user("add", &users, name, name)?);
    }
    let arguments = vec!["-D".to_owned(), format!("auth.usersFile={}", users.display())];
    let setup = ClusterSetup { arguments, ..ClusterSetup::of(3)? };
    let cluster = Cluster::start(&net, setup, directory.path(), LIMIT)?;
    for (level, refusal) in [(Level::V4, 2), (Level::V5, 0x85)] {
        let connect = |user| Connect { client_id: "device", ..named(level, user, user) };
        let mut first = Client::connect(cluster.mqtt(0), &connect("ann"))?;
        match Client::connect(cluster.mqtt(1), &connect("eve")) {
            Err(refused) => assert!(refused.to_string().contains(&format!("{refusal:#04x}")), "{refused}"),
            // The node has accepted the client before it learned of the other one.
            Ok(mut late) => assert_eq!(late.closed()?, (level == Level::V5).then_some(0x87)),
        }
        assert_eq!(first.drain()?, [], "the first client stays connected");
        first.disconnect()?;
    }
    wait_until("the log names the reason", LIMIT, || {
        Ok(fs::read_to_string(cluster.log(1))?.contains("belongs to another user"))
    })
}

#[test]
fn another_user_creates_no_session_with_the_id_of_a_client_whose_node_stalls() -> io::Result<()> {
    const STALL: Duration = Duration::from_millis(300);
    let (directory, net) = (TempDir::new()?, Net::loopback(2));
    let users = directory.path().join("users.txt");
    for name in ["ann", "eve"] {
        assert!(hermod_user("add", &users, name, name)?);
    }
    let arguments = vec![format!("-Dauth.usersFile={}", users.display()), "-DclusterConfig.timingFactor=3".to_owned()];
    let setup = ClusterSetup { voters: 1, arguments, ..ClusterSetup::of(2)? };
    let mut cluster = Cluster::start(&net, setup, directory.path(), LIMIT)?;
    let device = |user, session_expiry| Connect { client_id: "device", session_expiry, ..named(Level::V5, user, user) };
    // The stall of a leader delays the stranger anyway, so each node has a turn.
    for (stalled, other) in [(0, cluster.mqtt(1)), (1, cluster.mqtt(0))] {
        // The first check of a password may outlast the stall.
        Client::connect(other, &named(Level::V5, "eve", "eve"))?.disconnect()?;
        let owner = Client::connect(cluster.mqtt(stalled), &device("ann", 0))?;
        cluster.stop(stalled)?;
        let stranger = std::thread::spawn(move || Client::refused(other, &device("eve", 3600)));
        std::thread::sleep(STALL);
        cluster.resume(stalled)?;
        assert_eq!(stranger.join().unwrap()?, 0x85);
        owner.disconnect()?;
    }
    Ok(())
}

/// Connects an anonymous client over WebSocket with these headers. Returns the CONNACK code, or `None` if the node
/// refuses the upgrade.
fn over_websocket(to: SocketAddr, headers: &str) -> io::Result<Option<u8>> {
    let mut stream = TcpStream::connect(to)?;
    stream.set_read_timeout(Some(LIMIT))?;
    write!(
        stream,
        "GET /mqtt HTTP/1.1\r\nHost: broker\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n{headers}\
         Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Protocol: mqtt\r\n\r\n"
    )?;
    let mut answer = Vec::new();
    while !answer.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        answer.push(byte[0]);
    }
    if !answer.starts_with(b"HTTP/1.1 101 ") {
        return Ok(None);
    }
    let mut connect = Vec::new();
    wire::connect(&mut connect, &Connect::clean(Level::V4, "page"));
    // The CONNECT is sent as one binary frame. Its mask is zero, so the bytes stay as they are.
    let length = 0x80 | u8::try_from(connect.len()).map_err(io::Error::other)?;
    stream.write_all(&[&[0x82, length, 0, 0, 0, 0][..], &connect].concat())?;
    // The frame has a header of two bytes, and CONNACK ends with its code.
    let mut frame = [0; 6];
    stream.read_exact(&mut frame)?;
    Ok(Some(frame[5]))
}

#[test]
fn who_comes_through_a_proxy_or_from_a_page_elsewhere_is_not_local() -> io::Result<()> {
    let node = Node::start_default()?;
    assert_eq!(over_websocket(node.ws(), "")?, Some(0));
    assert_eq!(over_websocket(node.ws(), "Origin: http://localhost:3000\r\n")?, Some(0));
    for headers in
        ["X-Forwarded-For: 192.0.2.7", "Forwarded: for=192.0.2.7", "Origin: https://example.org", "Origin: null"]
    {
        assert_eq!(over_websocket(node.ws(), &format!("{headers}\r\n"))?, Some(5), "{headers}");
    }
    let allowed = "-DmqttServiceConfig.server.wsListener.allowedOrigins=https://example.org".to_owned();
    let node = Node::start(NodeSetup { arguments: vec![allowed], ..NodeSetup::default() })?;
    assert_eq!(over_websocket(node.ws(), "Origin: https://example.org\r\n")?, Some(0));
    assert_eq!(over_websocket(node.ws(), "Origin: https://example.com\r\n")?, None);
    Ok(())
}

#[test]
fn with_users_everybody_needs_a_password_unless_it_is_written_otherwise() -> io::Result<()> {
    let directory = TempDir::new()?;
    let anonymous = Connect::clean(Level::V4, "x");
    assert_eq!(Client::refused(node(&directory)?.mqtt(), &anonymous)?, 5);
    let users = directory.path().join("users.txt");
    let top = format!("auth: {{ usersFile: {} }}\nallowAnonymous: only-loopback\n", users.display());
    let node = Node::start(NodeSetup { top, ..NodeSetup::default() })?;
    Client::connect(node.mqtt(), &anonymous)?.disconnect()
}

/// Follows the steps of "Turn on passwords" and "Rename a user" in docs/access.md, and then turns passwords off again.
#[test]
fn devices_find_their_sessions_when_they_get_a_user_or_another_name() -> io::Result<()> {
    let directory = TempDir::new()?;
    let (users, data_dir) = (directory.path().join("users.txt"), Some(directory.path().join("data")));
    for name in ["pump", "pump-1", "other"] {
        assert!(hermod_user("add", &users, name, name)?);
    }
    let start = |top: String| Node::start(NodeSetup { top, data_dir: data_dir.clone(), ..NodeSetup::default() });
    let device = Connect::persistent(Level::V5, "device");
    let as_user = |name| Connect { login: Some((name, name)), ..device };
    // Connects a client, checks that its session is present, and disconnects it.
    let finds_it = |node: &Node, me: &Connect<'_>| -> io::Result<()> {
        let client = Client::connect(node.mqtt(), me)?;
        assert!(client.session_present(), "{me:?}");
        client.disconnect()
    };
    let stop = |mut node: Node| node.daemon().terminate(LIMIT).map(|status| assert!(status.success()));

    let node = start(String::new())?;
    Client::connect(node.mqtt(), &device)?.disconnect()?;
    stop(node)?;

    let node = start(format!("auth: {{ usersFile: {} }}\nallowAnonymous: true\n", users.display()))?;
    finds_it(&node, &device)?;
    finds_it(&node, &as_user("pump"))?;
    // From now on, the session belongs to the user `pump`.
    assert_eq!(Client::refused(node.mqtt(), &as_user("other"))?, 0x85);
    assert_eq!(Client::refused(node.mqtt(), &device)?, 0x85);
    stop(node)?;

    let node = start(format!("auth: {{ usersFile: {}, renamedUsers: [pump=pump-1] }}\n", users.display()))?;
    finds_it(&node, &as_user("pump-1"))?;
    // A ban of the old name does not affect the new one.
    assert!(node.run(&["ban", "add", "user", "pump"])?.0);
    let mut member = Client::connect(node.mqtt(), &as_user("pump-1"))?;
    member.subscribe("$share/group/jobs", 1)?;
    assert_eq!(member.publish("jobs", "job", 1, false)?, 0);
    assert_eq!(member.message()?.payload, "job");
    member.disconnect()?;
    assert_eq!(Client::refused(node.mqtt(), &as_user("other"))?, 0x85);
    stop(node)?;

    // Once the node has no users again, every client finds its session.
    let node = start(String::new())?;
    finds_it(&node, &device)?;
    stop(node)
}
