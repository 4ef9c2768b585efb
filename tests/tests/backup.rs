//! Tests of `hermod backup` and `hermod restore` with running nodes.

use backup_file::{Block, Reader, Record, SettingKind, records};
use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use hermod_tests::released::{self, KINDS};
use hermod_tests::wire::{self, AckKind, Connect, Incoming, Level};
use hermod_tests::{Client, Message, Node, NodeSetup, free_port, wait_until, wills_in};
use mqtt_auth::{HashCost, hash_password};
use rustix::process::Signal;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, ChildStdin, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fs, io, thread};
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(300);
const PUBLISHERS: usize = 3;

fn persistent(to: SocketAddr, client_id: &str) -> io::Result<Client> {
    Client::connect(to, &Connect::persistent(Level::V5, client_id))
}

fn guest(to: SocketAddr) -> io::Result<Client> {
    Client::connect(to, &Connect::clean(Level::V5, "guest"))
}

/// Runs a command that must succeed, and returns its output.
fn run(node: &Node, arguments: &[&str]) -> io::Result<String> {
    let (is_done, text) = node.run(arguments)?;
    if is_done { Ok(text) } else { Err(io::Error::other(format!("{arguments:?}: {text}"))) }
}

/// Runs a command that must fail, and returns its error.
fn refused(node: &Node, arguments: &[&str]) -> io::Result<String> {
    let (is_done, text) = node.run(arguments)?;
    if is_done { Err(io::Error::other(format!("{arguments:?} succeeded: {text}"))) } else { Ok(text) }
}

/// Topics and payloads of messages.
type Numbers = BTreeSet<(String, String)>;

fn number(message: Message) -> (String, String) {
    (message.topic, message.payload)
}

/// Load on a cluster: some clients publish numbers, and a connected session acknowledges them.
#[derive(Default)]
struct Load {
    stop: AtomicBool,
    /// Number of acknowledged messages of each publisher.
    acknowledged: [AtomicU64; PUBLISHERS],
    /// Messages whose acknowledgements by the session `listener` have reached its node.
    read: Mutex<Numbers>,
}

impl Load {
    fn read_now(&self) -> MutexGuard<'_, Numbers> {
        self.read.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Publishes each number to `numbers/PUBLISHER`, and as the retained message of `last/PUBLISHER`.
    fn publish(&self, to: SocketAddr, publisher: usize) -> io::Result<()> {
        let connect = || Client::connect(to, &Connect::clean(Level::V5, &format!("publisher-{publisher}")));
        let (mut client, mut number) = (connect()?, 0);
        while !self.stop.load(Ordering::Relaxed) {
            let text = number.to_string();
            for (topic, retain) in [(format!("numbers/{publisher}"), false), (format!("last/{publisher}"), true)] {
                // After a long election, the node refuses the message, or asks the client to connect and send it again.
                wait_until("the message is acknowledged", LIMIT, || match client.publish(&topic, &text, 1, retain) {
                    Err(_) if client.was_too_busy() => connect().map(|new| client = new).map(|()| false),
                    answer => answer.map(|code| code < 0x80),
                })?;
            }
            number += 1;
            self.acknowledged[publisher].store(number, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Reads and acknowledges messages. Returns all of them.
    fn read(&self, mut client: Client) -> io::Result<Numbers> {
        let (mut all, mut latest) = (Numbers::new(), Vec::new());
        while !self.stop.load(Ordering::Relaxed) {
            let next = client.drain()?;
            // The answer to this ping came after the node had read the acknowledgements of the messages before it.
            self.read_now().extend(std::mem::replace(&mut latest, next.into_iter().map(number).collect()));
            all.extend(latest.iter().cloned());
        }
        Ok(all)
    }
}

/// Facts about the load, by which a restored backup is checked.
struct Facts {
    /// Number of acknowledged messages of each publisher before the backup began.
    acknowledged: [u64; PUBLISHERS],
    /// Messages that the session `listener` had acknowledged before the backup began.
    read: Numbers,
    /// All messages that the session `listener` got, also during the backup and after it.
    received: Numbers,
}

/// Checks that a cluster has everything from a backup.
fn check(nodes: &[SocketAddr], facts: &Facts) -> io::Result<()> {
    let at = |number: usize| nodes[number % nodes.len()];
    for kind in KINDS.iter().filter(|kind| kind.is_restored()) {
        kind.check_at(at(0))?;
    }
    let mut guest = guest(at(1))?;
    // Marks the end of each queue.
    guest.publish("numbers/end", "end", 1, false)?;
    let queue = |client_id: &str, node| -> io::Result<Vec<Message>> {
        let (mut client, mut queue) = (persistent(node, client_id)?, Vec::new());
        assert!(client.session_present(), "{client_id}");
        loop {
            let message = client.message()?;
            if message.payload == "end" {
                return Ok(queue);
            }
            queue.push(message);
        }
    };
    let asleep = queue("asleep", at(2))?;
    let listener: BTreeSet<_> = queue("listener", at(1))?.into_iter().map(|it| (it.topic, it.payload)).collect();
    assert!(listener.is_disjoint(&facts.read), "the session gets messages again that it had acknowledged");
    let mut last: BTreeMap<&str, &str> = BTreeMap::new();
    for message in &asleep {
        last.insert(&message.topic, &message.payload);
    }
    for (publisher, acknowledged) in facts.acknowledged.iter().enumerate() {
        let topic = format!("numbers/{publisher}");
        let mut numbers: Vec<&str> = asleep.iter().filter(|it| it.topic == topic).map(|it| &*it.payload).collect();
        // A message may be stored although the node has refused it, and the publisher has sent it again.
        numbers.dedup();
        let expected: Vec<String> = (0..numbers.len()).map(|number| number.to_string()).collect();
        assert_eq!(numbers, expected, "{topic}");
        assert!(numbers.len() as u64 >= *acknowledged, "{topic} lacks acknowledged messages");
        for number in 0..*acknowledged {
            let message = (topic.clone(), number.to_string());
            assert!(
                listener.contains(&message) || facts.received.contains(&message),
                "the listener has lost {message:?}"
            );
        }
        // The retained message of a topic is the last one that a subscriber gets.
        let topic = format!("last/{publisher}");
        guest.subscribe(&topic, 1)?;
        assert_eq!(last.get(&*topic).copied(), Some(&*guest.message()?.payload), "{topic}");
    }
    Ok(())
}

#[test]
fn a_cluster_that_is_backed_up_under_load_is_restored_into_one_and_three_nodes() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let file = scratch.path().join("cluster.backup").display().to_string();
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, &scratch.path().join("old"), LIMIT)?;
    released::fill(cluster.mqtt(0))?;
    let mut asleep = persistent(cluster.mqtt(1), "asleep")?;
    asleep.subscribe("numbers/+", 1)?;
    asleep.subscribe("last/+", 1)?;
    asleep.disconnect()?;
    let mut listener = persistent(cluster.mqtt(2), "listener")?;
    listener.subscribe("numbers/+", 1)?;
    // The other nodes may use their old routes for another 50 ms.
    cluster.wait_replicated(LIMIT)?;
    let load = Load::default();
    let facts = thread::scope(|scope| -> io::Result<Facts> {
        let load = &load;
        let reader = scope.spawn(move || load.read(listener));
        let publish = |(publisher, to)| scope.spawn(move || load.publish(to, publisher));
        let publishers: Vec<_> = cluster.addresses().into_iter().enumerate().map(publish).collect();
        let has_begun = || {
            let all_publish = load.acknowledged.iter().all(|count| count.load(Ordering::Relaxed) > 20);
            let has_failed = reader.is_finished() || publishers.iter().any(|it| it.is_finished());
            Ok(has_failed || all_publish && load.read_now().len() > 20)
        };
        let backed_up = wait_until("the clients exchange messages", LIMIT, has_begun).and_then(|()| {
            let acknowledged = load.acknowledged.each_ref().map(|count| count.load(Ordering::Relaxed));
            let read = load.read_now().clone();
            let (code, text) = cluster.run(0, &["backup", "create", &file])?;
            if code == Some(0) { Ok((acknowledged, read)) } else { Err(io::Error::other(text)) }
        });
        load.stop.store(true, Ordering::Relaxed);
        for publisher in publishers {
            publisher.join().map_err(|_| io::Error::other("a publisher failed"))??;
        }
        let received = reader.join().map_err(|_| io::Error::other("the listener failed"))??;
        let (acknowledged, read) = backed_up?;
        Ok(Facts { acknowledged, read, received })
    })?;
    let (_, text) = cluster.run(2, &["retained", "nothing/#", "--delete", "--yes"])?;
    assert!(text.contains("The last backup is") && text.contains("cluster.backup"), "{text}");
    (0..3).try_for_each(|node| cluster.kill(node))?;

    let one = Node::start_default()?;
    assert!(run(&one, &["restore", &file])?.contains("restored"));
    check(&[one.mqtt()], &facts)?;
    drop(one);
    let three = Cluster::start(&net, ClusterSetup::of(3)?, &scratch.path().join("new"), LIMIT)?;
    let (code, text) = three.run(1, &["restore", &file])?;
    assert_eq!(code, Some(0), "{text}");
    check(&three.addresses(), &facts)
}

#[test]
fn only_a_complete_backup_is_restored_and_only_into_an_empty_cluster() -> io::Result<()> {
    let (node, scratch) = (Node::start_default()?, TempDir::new()?);
    let path = |name: &str| scratch.path().join(name).display().to_string();
    let (whole, torn, changed, foreign) = (path("whole"), path("torn"), path("changed"), path("foreign"));
    guest(node.mqtt())?.publish("site/1", "on", 1, true)?;
    run(&node, &["backup", "create", &whole])?;
    assert!(refused(&node, &["backup", "create", &whole])?.contains("exists"));
    let mut bytes = fs::read(&whole)?;
    fs::write(&torn, &bytes[..bytes.len() - 9])?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&changed, &bytes)?;
    fs::write(&foreign, "text")?;

    let empty = Node::start_default()?;
    for (file, why) in [(&torn, "incomplete"), (&changed, "damaged"), (&foreign, "no backup"), (&path("x"), "No such")]
    {
        let error = refused(&empty, &["restore", file])?;
        assert!(error.contains(why), "{error}");
        assert!(refused(&empty, &["backup", "check", file])?.contains(why));
    }
    assert_eq!(empty.metric("hermod_retained_messages")?, 0.0, "nothing was restored");
    let error = refused(&node, &["restore", &whole])?;
    assert!(error.contains("not empty: it has 1 retained message"), "{error}");
    let list = run(&node, &["backup", "list", &scratch.path().display().to_string()])?;
    assert!(list.contains("whole") && list.contains("incomplete") && !list.contains("foreign"), "{list}");
    assert!(run(&empty, &["restore", &whole])?.contains("1 retained message"));
    assert_eq!(empty.metric("hermod_retained_messages")?, 1.0);
    Ok(())
}

#[test]
fn a_backup_since_an_earlier_one_is_small_and_is_restored_with_it() -> io::Result<()> {
    let (node, scratch) = (Node::start_default()?, TempDir::new()?);
    let path = |name: &str| scratch.path().join(name).display().to_string();
    let (monday, tuesday) = (path("monday"), path("tuesday"));
    let (mut client, large) = (guest(node.mqtt())?, "x".repeat(100_000));
    for topic in ["site/1", "site/2", "site/3"] {
        client.publish(topic, &large, 1, true)?;
    }
    run(&node, &["backup", "create", &monday])?;
    client.publish("site/4", "new", 1, true)?;
    client.publish("site/2", "", 1, true)?;
    let elsewhere = refused(&node, &["backup", "create", "/tuesday", "--since", &monday])?;
    assert!(elsewhere.contains("must be in the same directory"), "{elsewhere}");
    run(&node, &["backup", "create", &tuesday, "--since", &monday])?;
    assert!(fs::metadata(&tuesday)?.len() < 10_000, "{} bytes", fs::metadata(&tuesday)?.len());
    let list = run(&node, &["backup", "list", &path("")])?;
    assert!(list.lines().any(|line| line.starts_with("tuesday") && line.contains("monday")), "{list}");

    let new = Node::start_default()?;
    let piped = new.command(&["restore", "-"])?.stdin(fs::File::open(&tuesday)?).output()?;
    assert!(String::from_utf8_lossy(&piped.stderr).contains("with \"monday\""), "{piped:?}");
    guest(new.mqtt())?.disconnect()?;
    fs::rename(&monday, path("monday.old"))?;
    assert!(run(&new, &["restore", &tuesday])?.contains("3 retained messages"));
    let mut reader = guest(new.mqtt())?;
    reader.subscribe("site/+", 1)?;
    let found: BTreeMap<_, _> = reader.messages(3)?.into_iter().collect();
    assert_eq!(found.keys().collect::<Vec<_>>(), ["site/1", "site/3", "site/4"]);
    assert!(found["site/1"] == large && found["site/4"] == "new");
    fs::remove_file(path("monday.old"))?;
    assert!(refused(&new, &["backup", "check", &tuesday])?.contains("needs the earlier backup monday"));
    Ok(())
}

#[test]
fn a_part_that_was_deleted_by_mistake_comes_back_into_the_running_cluster() -> io::Result<()> {
    let (node, scratch) = (Node::start_default()?, TempDir::new()?);
    let file = scratch.path().join("backup").display().to_string();
    let mut client = guest(node.mqtt())?;
    for topic in ["site/1", "site/2", "other"] {
        client.publish(topic, "old", 1, true)?;
    }
    for name in ["pump-1", "pump-2", "valve"] {
        let mut session = persistent(node.mqtt(), name)?;
        session.subscribe("to/all", 1)?;
        session.disconnect()?;
    }
    client.publish("to/all", "before", 1, false)?;
    let text = run(&node, &["retained", "nothing/#", "--delete", "--yes"])?;
    assert!(text.contains("There is no backup of this cluster"), "{text}");
    run(&node, &["backup", "create", &file])?;

    let text = run(&node, &["retained", "#", "--delete", "--yes"])?;
    assert!(text.contains("The last backup is") && text.contains("deleted 3"), "{text}");
    assert!(client.publish("site/2", "new", 1, true)? < 0x80, "the client goes on publishing to a deleted topic");
    for name in ["pump-1", "pump-2", "valve"] {
        run(&node, &["client", name, "--end-session", "--yes"])?;
    }
    for outcome in ["restored 1 retained message;", "nothing was changed;"] {
        let text = run(&node, &["restore", &file, "--only", "retained:site/#"])?;
        assert!(text.starts_with(outcome) && text.contains("the backup has 2 retained messages"), "{text}");
    }
    let text = run(&node, &["restore", &file, "--only", "users"])?;
    assert_eq!(text, "nothing was changed: the backup has no such data\n");
    let mut reader = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "reader"))?;
    reader.subscribe("#", 1)?;
    let pair = |topic: &str, payload: &str| (topic.to_owned(), payload.to_owned());
    let found: BTreeSet<_> = reader.messages(2)?.into_iter().collect();
    assert_eq!(found, [pair("site/1", "old"), pair("site/2", "new")].into());
    assert_eq!(reader.drain()?, []);

    let text = run(&node, &["restore", &file, "--only", "sessions:pump-*"])?;
    assert_eq!(text, "restored 2 sessions with 2 waiting messages\n");
    let text = run(&node, &["restore", &file, "--only", "sessions:pump-*"])?;
    assert!(text.starts_with("nothing was changed;"), "{text}");
    client.publish("to/all", "after", 1, false)?;
    for (name, is_back) in [("pump-1", true), ("pump-2", true), ("valve", false)] {
        let mut session = persistent(node.mqtt(), name)?;
        assert_eq!(session.session_present(), is_back, "{name}");
        if is_back {
            assert_eq!(session.messages(2)?, [pair("to/all", "before"), pair("to/all", "after")]);
        }
    }
    Ok(())
}

#[test]
fn clients_wait_until_a_backup_is_restored() -> io::Result<()> {
    let node = Node::start_default()?;
    let token = fs::read_to_string(node.data_dir().join("api-token"))?;
    let authorization = format!("Bearer {}", token.trim());
    let post = |path: &str, body: &str| {
        let headers = [("Authorization", authorization.as_str())];
        hermod_tests::http(node.http(), &format!("POST /api/v1/restore{path}"), &headers, body, LIMIT)
    };
    let (status, begun) = post("", r#"{ "backup": "1", "atMillis": 1 }"#)?;
    assert_eq!(status, 200, "{begun}");
    let run = begun.split('"').find(|text| text.len() == 16).unwrap_or_default().to_owned();
    wait_until("the node refuses clients", LIMIT, || {
        let code = Client::refused(node.mqtt(), &Connect::clean(Level::V5, "early"));
        Ok(code.is_ok_and(|code| code == 0x88) && node.get("/ready")?.1.contains("until a backup is restored"))
    })?;
    let (status, partial) = post("", r#"{ "backup": "1", "atMillis": 1, "only": ["tokens"] }"#)?;
    assert_eq!(status, 200, "{partial}");
    // The partial restore has not replaced the full one.
    let (status, ended) = post(&format!("/{run}/end"), "null")?;
    assert_eq!(status, 200, "{ended}");
    wait_until("the node accepts clients", LIMIT, || Ok(guest(node.mqtt()).is_ok()))
}

/// Makes a backup of a node with the session `pump`, for which one message waits. Returns the node and the file.
fn backed_up_pump() -> io::Result<(Node, String)> {
    let node = Node::start_default()?;
    let mut pump = persistent(node.mqtt(), "pump")?;
    pump.subscribe("orders", 2)?;
    pump.disconnect()?;
    guest(node.mqtt())?.publish("orders", "open", 2, false)?;
    let file = node.scratch().join("backup").display().to_string();
    run(&node, &["backup", "create", &file])?;
    Ok((node, file))
}

/// Returns the payloads that wait for the session `pump`.
fn orders(node: &Node) -> io::Result<Vec<String>> {
    guest(node.mqtt())?.publish("orders", "end", 2, false)?;
    let mut pump = persistent(node.mqtt(), "pump")?;
    let payloads = std::iter::repeat_with(|| Ok(pump.message()?.payload));
    payloads.take_while(|payload| !payload.as_ref().is_ok_and(|payload| payload == "end")).collect()
}

#[test]
fn a_session_gets_no_message_from_a_backup_that_it_has_or_had() -> io::Result<()> {
    let (old, file) = backed_up_pump()?;
    let new = Node::start_default()?;
    run(&new, &["restore", &file])?;
    for node in [&old, &new] {
        guest(node.mqtt())?.publish("orders", "close", 2, false)?;
        run(node, &["restore", &file, "--only", "sessions:*"])?;
        assert_eq!(orders(node)?, ["open", "close"]);
    }
    Ok(())
}

#[test]
fn a_newer_backup_adds_the_messages_that_an_older_one_lacked() -> io::Result<()> {
    let (old, monday) = backed_up_pump()?;
    guest(old.mqtt())?.publish("orders", "close", 2, false)?;
    let tuesday = format!("{monday}.newer");
    run(&old, &["backup", "create", &tuesday])?;
    let new = Node::start_default()?;
    run(&new, &["restore", &monday])?;
    for file in [&tuesday, &tuesday, &monday] {
        run(&new, &["restore", file, "--only", "sessions:*"])?;
    }
    assert_eq!(orders(&new)?, ["open", "close"]);
    Ok(())
}

#[test]
fn a_backup_is_restored_although_a_client_was_back_first_but_only_once() -> io::Result<()> {
    let (_old, file) = backed_up_pump()?;
    let new = Node::start_default()?;
    persistent(new.mqtt(), "pump")?.publish("state", "online", 1, true)?;
    run(&new, &["restore", &file])?;
    assert!(refused(&new, &["restore", &file])?.contains("not empty"));
    assert_eq!(orders(&new)?, ["open"]);
    Ok(())
}

#[test]
fn a_restored_will_outwaits_the_expiry_of_its_session() -> io::Result<()> {
    let ((old, file), new) = (backed_up_pump()?, Node::start_default()?);
    let will = Some(wire::Will { topic: "orders", payload: "gone", delay: 3600 });
    let brief = Connect { session_expiry: 1, will, ..Connect::persistent(Level::V5, "brief") };
    let _connected = Client::connect(old.mqtt(), &brief)?;
    fs::remove_file(&file)?;
    run(&old, &["backup", "create", &file])?;
    run(&new, &["restore", &file])?;
    wait_until("the session expires", LIMIT, || Ok(!new.run(&["client", "brief"])?.0))?;
    // A will that is due precedes the CONNACK, and one that is not is cancelled.
    persistent(new.mqtt(), "brief")?;
    assert_eq!(orders(&new)?, ["open"]);
    Ok(())
}

#[test]
fn the_will_of_a_connected_client_is_not_restored() -> io::Result<()> {
    let (old, new) = (Node::start_default()?, Node::start_default()?);
    let [file, check] = ["old", "new"].map(|name| old.scratch().join(name).display().to_string());
    let mut devices = Vec::new();
    for (id, session_expiry) in [("clean", 0), ("stored", 3600), ("gone", 0)] {
        let will = Some(wire::Will { topic: "wills", payload: id, delay: 0 });
        devices.push(Client::connect(old.mqtt(), &Connect { will, session_expiry, ..Connect::clean(Level::V5, id) })?);
    }
    run(&old, &["backup", "create", &file])?;
    for id in ["clean", "stored"] {
        devices.push(Client::connect(new.mqtt(), &Connect::clean(Level::V5, id))?);
    }
    run(&new, &["restore", &file])?;
    // Restored wills wait for ten minutes.
    run(&new, &["backup", "create", &check])?;
    assert_eq!(wills_in(check)?, ["gone"]);
    Ok(())
}

#[test]
fn a_backup_without_sessions_is_restored_neither_twice_nor_into_its_origin() -> io::Result<()> {
    let (old, new) = (Node::start_default()?, Node::start_default()?);
    let path = |name: &str| old.scratch().join(name).display().to_string();
    run(&old, &["stream", "create", "t", "data", "--max-size", "10MB"])?;
    run(&old, &["backup", "create", &path("empty")])?;
    assert!(guest(old.mqtt())?.publish("data", "x", 1, false)? < 0x80);
    run(&old, &["backup", "create", &path("filled")])?;
    assert!(refused(&old, &["restore", &path("filled")])?.contains("it has 1 stream message"));
    run(&new, &["restore", &path("empty")])?;
    assert!(refused(&new, &["restore", &path("empty")])?.contains("it has the data of backup"));
    Ok(())
}

#[test]
fn a_node_that_awaits_a_restore_accepts_clients_only_after_it_and_also_after_a_restart() -> io::Result<()> {
    let (_old, file) = backed_up_pump()?;
    let port = free_port()?;
    let bridge = format!("-Dbridges={{new: {{remote: {{url: 'mqtt://127.0.0.1:{port}'}}, topics: [{{topic: a}}]}}}}");
    let arguments = vec!["-DstateStoreConfig.awaitRestore=true".to_owned(), bridge];
    let (net, scratch) = (Net::loopback(1), TempDir::new()?);
    let mut new = Cluster::prepare(&net, ClusterSetup { arguments, ..ClusterSetup::of(1)? }, scratch.path())?;
    new.launch(0)?;
    let refusal = || Client::refused(new.mqtt(0), &Connect::persistent(Level::V5, "pump"));
    wait_until("the node refuses clients", LIMIT, || Ok(refusal().is_ok_and(|code| code == 0x88)))?;
    let (status, why) = new.get(0, "/ready")?;
    assert!(status == 503 && why.contains("hermod restore"), "{status}: {why}");
    assert_eq!(new.run(0, &["status"])?.0, Some(2));
    assert_eq!(new.run(0, &["backup", "create", &format!("{file}.empty")])?.0, Some(1));
    assert_eq!(new.run(0, &["restore", &file])?.0, Some(0));
    let is_subscribed = new.ask(0, "GET /api/v1/subscriptions?topic=a", "")?.1.contains("$bridge/new");
    assert!(is_subscribed || fs::read_to_string(new.log(0))?.contains("has not subscribed"), "the restore waits");
    new.kill(0)?;
    new.launch_all(LIMIT)?;
    assert!(persistent(new.mqtt(0), "pump")?.session_present());
    Ok(())
}

#[test]
fn a_new_message_with_the_packet_id_of_an_exchange_that_was_open_in_the_backup_arrives() -> io::Result<()> {
    let (old, file) = backed_up_pump()?;
    let send = |node: &Node, payload: &[u8]| {
        let (mut meter, mut out) = (persistent(node.mqtt(), "meter")?, Vec::new());
        let publish = wire::Publish { dup: false, qos: 2, retain: false, packet_id: 7, topic: b"orders", payload };
        wire::publish(&mut out, Level::V5, &publish);
        meter.be_silent();
        meter.send(&out)?;
        meter.wait("a PUBREC", |incoming| matches!(incoming, Incoming::Ack(AckKind::PubRec, 7, 0)).then_some(()))
    };
    send(&old, b"before")?;
    fs::remove_file(&file)?;
    run(&old, &["backup", "create", &file])?;
    let new = Node::start_default()?;
    run(&new, &["restore", &file])?;
    send(&new, b"after")?;
    assert_eq!(orders(&new)?, ["open", "before", "after"]);
    Ok(())
}

#[test]
fn a_backup_goes_through_a_pipe_and_a_cut_one_fails_until_it_is_repeated_whole() -> io::Result<()> {
    let ((old, _), new) = (backed_up_pump()?, Node::start_default()?);
    let backup = old.command(&["backup", "create", "-"])?.output()?.stdout;
    for (bytes, is_whole) in [(&backup[..backup.len() - 1], false), (&backup[..], true)] {
        for arguments in [&["backup", "check", "-"][..], &["restore", "-"]] {
            let mut command = new.command(arguments)?.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
            command.stdin.take().map_or(Ok(()), |mut input| input.write_all(bytes))?;
            assert_eq!(command.wait()?.success(), is_whole, "{arguments:?}");
        }
    }
    assert_eq!(orders(&new)?, ["open"]);
    Ok(())
}

/// Interrupts a restore that has added the session `a`, which has a second left. Returns the old node, the backup
/// file and the new node.
fn interrupt_restore(options: &[&str]) -> io::Result<(Node, String, Node)> {
    let ((old, file), new) = (backed_up_pump()?, Node::start_default()?);
    let _brief = Client::connect(old.mqtt(), &Connect { session_expiry: 1, ..Connect::persistent(Level::V5, "a") })?;
    let (mut client, large) = (guest(old.mqtt())?, "x".repeat(100_000));
    for _ in 0..30 {
        client.publish("orders", &large, 1, false)?;
    }
    fs::remove_file(&file)?;
    run(&old, &["backup", "create", &file])?;
    let backup = fs::read(&file)?;
    let mut cut = new.command(&[&["restore", "-"], options].concat())?.stdin(Stdio::piped()).spawn()?;
    cut.stdin.take().map_or(Ok(()), |mut input| input.write_all(&backup[..backup.len() - 1]))?;
    assert!(!cut.wait()?.success());
    run(&new, &["client", "a"])?;
    Ok((old, file, new))
}

/// Spares the wait of two minutes.
fn abandon_restore(node: &mut Node) -> io::Result<()> {
    let notes = node.data_dir().join("backups.json");
    fs::write(&notes, fs::read_to_string(&notes)?.replace("\"activeMillis\"", "\"activeMillis\": 1, \"was\""))?;
    node.restart()
}

#[test]
fn an_abandoned_restore_is_reported_and_its_sessions_expire() -> io::Result<()> {
    let (_old, file, mut new) = interrupt_restore(&[])?;
    abandon_restore(&mut new)?;
    assert!(refused(&new, &["status"])?.contains("serves clients with incomplete data"));
    wait_until("the session expires", LIMIT, || Ok(!new.run(&["client", "a"])?.0))?;
    run(&new, &["restore", &file])?;
    wait_until("the status is well", LIMIT, || Ok(new.run(&["status"])?.0))
}

#[test]
fn the_sessions_of_a_partial_restore_expire_only_when_it_is_completed_replaced_or_abandoned() -> io::Result<()> {
    for next in [Some("sessions"), Some("retained"), None] {
        let (_old, file, mut new) = interrupt_restore(&["--only", "sessions"])?;
        let later = Connect { session_expiry: 2, ..Connect::persistent(Level::V5, "later") };
        Client::connect(new.mqtt(), &later)?.disconnect()?;
        wait_until("a later session expires", LIMIT, || Ok(!new.run(&["client", "later"])?.0))?;
        run(&new, &["client", "a"])?;
        match next {
            Some(part) => drop(run(&new, &["restore", &file, "--only", part])?),
            None => abandon_restore(&mut new)?,
        }
        wait_until("the session expires", LIMIT, || Ok(!new.run(&["client", "a"])?.0))?;
    }
    Ok(())
}

#[test]
fn a_restored_session_gets_the_retained_messages_that_were_due_at_the_backup() -> io::Result<()> {
    const TOPICS: usize = 1500;
    let (old, new) = (Node::start_default()?, Node::start_default()?);
    let mut client = guest(old.mqtt())?;
    (0..TOPICS).try_for_each(|number| client.publish(&format!("site/{number}"), "x", 1, true).map(drop))?;
    let mut slow = persistent(old.mqtt(), "slow")?;
    slow.be_silent();
    slow.subscribe("site/#", 1)?;
    slow.disconnect()?;
    let file = old.scratch().join("backup").display().to_string();
    run(&old, &["backup", "create", &file])?;
    run(&new, &["restore", &file])?;
    let topics: BTreeSet<_> = persistent(new.mqtt(), "slow")?.messages(TOPICS)?.into_iter().map(|it| it.0).collect();
    assert_eq!(topics.len(), TOPICS);
    Ok(())
}

/// Starts a node, and returns it with the backup of a stream `t` with this many large messages, which it has deleted.
fn backup_of_deleted_stream(messages: usize) -> io::Result<(Node, Vec<u8>)> {
    let (node, large) = (Node::start_default()?, "x".repeat(100_000));
    run(&node, &["stream", "create", "t", "data", "--max-size", "50MB"])?;
    let mut client = guest(node.mqtt())?;
    for _ in 0..messages {
        assert!(client.publish("data", &large, 1, false)? < 0x80);
    }
    run(&node, &["backup", "create", "backup"])?;
    run(&node, &["stream", "delete", "t", "--yes"])?;
    let backup = fs::read(node.scratch().join("backup"))?;
    Ok((node, backup))
}

#[test]
fn a_restore_fails_if_its_stream_is_deleted_midway_and_can_be_repeated() -> io::Result<()> {
    let (node, backup) = backup_of_deleted_stream(60)?;
    let mut restore = node.command(&["restore", "-", "--only", "streams"])?.stdin(Stdio::piped()).spawn()?;
    let (mut input, (first, second)) = (restore.stdin.take().unwrap(), backup.split_at(backup.len() / 2));
    input.write_all(first)?;
    wait_until("the stream has messages", LIMIT, || {
        let streams: serde_json::Value = serde_json::from_str(&run(&node, &["stream", "list", "--json"])?)?;
        Ok(streams[0]["messages"].as_u64() > Some(0))
    })?;
    run(&node, &["stream", "delete", "t", "--yes"])?;
    // The command may end before it has read everything.
    drop(input.write_all(second));
    drop(input);
    assert!(!restore.wait()?.success());
    run(&node, &["restore", "backup", "--only", "streams"])?;
    let read = run(&node, &["stream", "read", "t", "--limit", "0"])?;
    assert_eq!(read.lines().filter(|line| line.contains("xxx")).count(), 60);
    Ok(())
}

#[test]
fn a_restore_of_another_part_does_not_complete_a_half_restored_stream() -> io::Result<()> {
    let (node, backup) = backup_of_deleted_stream(30)?;
    let mut cut = node.command(&["restore", "-", "--only", "streams"])?.stdin(Stdio::piped()).spawn()?;
    cut.stdin.take().map_or(Ok(()), |mut input| input.write_all(&backup[..backup.len() / 2]))?;
    assert!(!cut.wait()?.success());
    for part in ["users", "streams:other", "streams"] {
        run(&node, &["restore", "backup", "--only", part])?;
    }
    let read = run(&node, &["stream", "read", "t", "--limit", "0"])?;
    assert_eq!(read.lines().filter(|line| line.contains("xxx")).count(), 30);
    Ok(())
}

#[test]
fn a_recovery_stops_a_restore_until_that_is_repeated() -> io::Result<()> {
    recover_during_restore(true)
}

#[test]
fn a_recovery_stops_a_restore_until_the_loss_is_accepted() -> io::Result<()> {
    recover_during_restore(false)
}

fn recover_during_restore(is_repeated: bool) -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, scratch.path(), LIMIT)?;
    let until_answered = |cluster: &Cluster<'_>, request: &str, body: &str| {
        let mut answer = (0, String::new());
        wait_until("the node answers", LIMIT, || {
            answer = cluster.ask(0, request, body)?;
            Ok(answer.0 < 500)
        })
        .map(|()| answer)
    };
    let begin = |cluster: &Cluster<'_>| -> io::Result<String> {
        let wanted = json!({ "backup": "1", "atMillis": 1, "only": [] }).to_string();
        let begun: serde_json::Value =
            serde_json::from_str(&until_answered(cluster, "POST /api/v1/restore", &wanted)?.1)?;
        Ok(format!("POST /api/v1/restore/{}/end", begun["run"].as_str().unwrap_or_default()))
    };
    let end = begin(&cluster)?;
    (1..3).try_for_each(|node| cluster.kill(node))?;
    wait_until("the cluster is recovered", LIMIT, || Ok(cluster.run(0, &["recover", "--yes"])?.0 == Some(0)))?;
    let (status, why) = until_answered(&cluster, &end, "")?;
    assert!(status == 409 && why.contains("repeat the restore"), "{status}: {why}");
    let next = if is_repeated { begin(&cluster)? } else { format!("{end}?acceptLoss=true") };
    assert_eq!(until_answered(&cluster, &next, "")?.0, 200);
    Ok(())
}

#[test]
fn the_deletion_of_a_tenant_stops_its_restore_until_that_is_repeated() -> io::Result<()> {
    delete_during_restore(&["tenant:acme"])
}

#[test]
fn the_deletion_of_a_tenant_stops_a_full_restore_until_that_is_repeated() -> io::Result<()> {
    delete_during_restore(&[])
}

fn delete_during_restore(only: &[&str]) -> io::Result<()> {
    let node = Node::start_default()?;
    let data = concat!(env!("CARGO_MANIFEST_DIR"), "/../broker/cli/testdata/mosquitto-2.1.2.db");
    run(&node, &["import", data, "--tenant", "acme"])?;
    run(&node, &["backup", "create", "backup", "--tenant", "acme"])?;
    let (mut reader, mut all) = (Reader::new(fs::File::open(node.scratch().join("backup"))?), Vec::new());
    while let Some(block) = reader.read().map_err(io::Error::other)? {
        let Block::Records(block) = block else { continue };
        records(block).flatten().for_each(|record| record.encode_to(&mut all));
    }
    let authorization = format!("Bearer {}", fs::read_to_string(node.data_dir().join("api-token"))?.trim());
    let ask = |request: &str, body: &[u8]| {
        hermod_tests::http_bytes(node.http(), request, &[("Authorization", &authorization)], body, LIMIT)
    };
    let has_data = || -> io::Result<[bool; 2]> {
        let [retained, sessions] = ["retained", "sessions"].map(|command| node.run(&[command, "--tenant", "acme"]));
        Ok([retained?.1.contains("site/kept"), sessions?.1.contains("old")])
    };
    let wanted = json!({ "backup": "1", "atMillis": 1, "only": only }).to_string();
    run(&node, &["tenant", "delete", "acme", "--yes"])?;
    for is_reused in [false, false, true] {
        if is_reused {
            run(&node, &["tenant", "set", "acme", "Enabled=new"])?;
        }
        let begun: serde_json::Value = serde_json::from_str(&ask("POST /api/v1/restore", wanted.as_bytes())?.1)?;
        assert_eq!(begun["warning"].as_str().is_some_and(|it| it.contains("earlier tenant")), is_reused, "{begun}");
        let put = format!("PUT /api/v1/restore/{}", begun["run"].as_str().unwrap_or_default());
        assert_eq!(ask(&put, &all)?.0, 200);
        assert_eq!(has_data()?, [true; 2]);
        run(&node, &["tenant", "delete", "acme", "--yes"])?;
        let (status, why) = ask(&put, &all)?;
        assert!(status == 409 && why.contains("was deleted during the restore"), "{status}: {why}");
        assert_eq!(has_data()?, [false; 2]);
    }
    let begun: serde_json::Value = serde_json::from_str(&ask("POST /api/v1/restore", wanted.as_bytes())?.1)?;
    run(&node, &["tenant", "set", "acme", "Enabled=new"])?;
    let (status, why) = ask(&format!("PUT /api/v1/restore/{}", begun["run"].as_str().unwrap_or_default()), &all)?;
    assert!(status == 409 && why.contains("was enabled during the restore"), "{status}: {why}");
    assert_eq!(has_data()?, [false; 2]);
    Ok(())
}

#[test]
fn a_slow_backup_has_nothing_but_the_earlier_tenant_if_a_name_is_reused_meanwhile() -> io::Result<()> {
    let node =
        Node::start(NodeSetup { top: "auth: { providers: [clusterUsers] }\n".to_owned(), ..NodeSetup::default() })?;
    let hash = hash_password(b"password", HashCost::minimal()).map_err(io::Error::other)?;
    let import = |tenant: &str, users: serde_json::Value| -> io::Result<()> {
        let (status, why) = node.ask(&format!("POST /api/v1/users/import?tenant={tenant}"), &[], &users.to_string())?;
        assert_eq!(status, 200, "{why}");
        Ok(())
    };
    let fill = |bearer: &str| {
        import("zeta", json!([{ "name": format!("{bearer}-user"), "passwordHash": hash }]))?;
        run(&node, &["token", "add", &format!("{bearer}-token"), "--role", "view", "--tenant", "zeta"])?;
        run(&node, &["stream", "create", &format!("{bearer}-stream"), "t", "--max-size", "1MB", "--tenant", "zeta"])
    };
    // These users come first, and exceed the buffers between the node and the reader.
    let acl = json!({ "pub": ["x".repeat(8000)] });
    for numbers in [0..600, 600..1200] {
        let users = numbers.map(|number| json!({ "name": format!("user-{number}"), "passwordHash": hash, "acl": acl }));
        import("alpha", users.collect())?;
    }
    fill("earlier")?;

    let mut slow = node.command(&["backup", "create", "-"])?.stdout(Stdio::piped()).spawn()?;
    let (mut output, mut backup) = (slow.stdout.take().unwrap(), Vec::new());
    output.read_exact(&mut [0])?;
    run(&node, &["tenant", "delete", "zeta", "--yes"])?;
    run(&node, &["tenant", "set", "zeta", "Enabled=true"])?;
    fill("later")?;
    output.read_to_end(&mut backup)?;
    assert!(slow.wait()?.success());
    let backup = String::from_utf8_lossy(&backup);
    for kind in ["user", "token", "stream"] {
        let found = ["earlier", "later"].map(|bearer| backup.contains(&format!("{bearer}-{kind}")));
        assert_eq!(found, [true, false], "{kind}");
    }
    Ok(())
}

#[test]
fn two_backups_to_one_file_at_once_leave_one_complete_backup() -> io::Result<()> {
    let ((mut slow, _), other) = (backed_up_pump()?, Node::start_default()?);
    let scratch = TempDir::new()?;
    let file = scratch.path().join("backup").display().to_string();
    slow.daemon().signal(Signal::STOP)?;
    let first = slow.command(&["backup", "create", &file])?.stderr(Stdio::piped()).spawn()?;
    wait_until("the first backup has begun", LIMIT, || fs::exists(format!("{file}.part")))?;
    let second = other.run(&["backup", "create", &file]);
    slow.daemon().signal(Signal::CONT)?;
    let (first, (is_second_done, why)) = (first.wait_with_output()?, second?);
    assert!(!is_second_done && why.contains("another process is writing this file"), "{why}");
    assert!(first.status.success(), "{first:?}");
    assert!(run(&other, &["backup", "check", &file])?.contains("1 session with 1 waiting message"));
    assert_eq!(fs::read_dir(scratch.path())?.count(), 1);
    Ok(())
}

#[test]
fn the_check_of_a_backup_names_no_cluster_that_has_no_name() -> io::Result<()> {
    let (port, scratch) = (free_port()?, TempDir::new()?);
    let top = format!("clusterConfig: {{host: 127.0.0.1, port: {port}, seedEndpoints: '127.0.0.1:{port}'}}");
    let node = Node::start(NodeSetup { top, ..NodeSetup::default() })?;
    let file = scratch.path().join("backup").display().to_string();
    wait_until("the backup is made", LIMIT, || Ok(node.run(&["backup", "create", &file])?.0))?;
    let checked = run(&node, &["backup", "check", &file])?;
    assert!(checked.contains("is a complete backup from "), "{checked}");
    Ok(())
}

#[test]
fn commands_that_write_one_file_at_once_all_succeed_and_touch_no_other_file() -> io::Result<()> {
    let (node, scratch) = (Node::start_default()?, TempDir::new()?);
    let path = |name: &str| scratch.path().join(name).display().to_string();
    fs::write(path("report.new"), "unrelated")?;
    let mut commands = Vec::new();
    for user in 0..8 {
        let add = ["user", "add", &user.to_string(), "--generate", "--file", &path("users")];
        for arguments in [&add[..], &["support", &path("report.json")]] {
            commands.push(node.command(arguments)?.stdout(Stdio::null()).spawn()?);
        }
    }
    for mut command in commands {
        assert!(command.wait()?.success());
    }
    assert_eq!(fs::read_to_string(path("users"))?.lines().count(), 8);
    serde_json::from_slice::<serde_json::Value>(&fs::read(path("report.json"))?)?;
    assert_eq!(fs::read_to_string(path("report.new"))?, "unrelated");
    assert_eq!(fs::read_dir(scratch.path())?.count(), 3);
    Ok(())
}

/// Gives eight sessions, one in each of eight ranges, a waiting message, which is retained too.
fn fill_meters(cluster: &Cluster<'_>) -> io::Result<Vec<String>> {
    let names: Vec<String> = (0..8).map(|number| format!("meter-{number}")).collect();
    for name in &names {
        let subscribe = || persistent(cluster.mqtt(0), name)?.subscribe("orders", 1);
        wait_until("the client has a session", LIMIT, || Ok(subscribe().is_ok_and(|code| code == 1)))?;
    }
    assert_eq!(guest(cluster.mqtt(0))?.publish("orders", "waiting", 1, true)?, 0);
    Ok(names)
}

#[test]
fn a_survivor_is_backed_up_without_quorum_also_after_a_restart() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let path = |name: &str| scratch.path().join(name).display().to_string();
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, &scratch.path().join("nodes"), LIMIT)?;
    let names = fill_meters(&cluster)?;
    for name in ["kept", "revoked"] {
        assert_eq!(cluster.run(0, &["token", "add", name, "--role", "view"])?.0, Some(0));
    }
    cluster.wait_replicated(LIMIT)?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    assert!(cluster.run(0, &["token", "remove", "revoked"])?.1.contains("not committed"));
    let (code, text) = cluster.run(0, &["backup", "create", &path("regular")])?;
    assert!(code == Some(1) && text.contains("--without-quorum"), "{text}");
    assert!(cluster.run(0, &["recover", "--dry-run"])?.1.contains("--without-quorum"));
    let (code, text) = cluster.run(0, &["backup", "create", &path("first"), "--without-quorum"])?;
    assert!(code == Some(0) && text.contains("may be stale") && text.contains("8 sessions with 8"), "{text}");
    assert_eq!(cluster.ask(0, "GET /api/v1/backup/last", "")?.1, "null");
    cluster.kill(0)?;
    cluster.launch(0)?;
    let second = ["backup", "create", &path("second"), "--without-quorum"];
    wait_until("the restarted node is backed up", LIMIT, || Ok(cluster.run(0, &second)?.0 == Some(0)))?;
    cluster.kill(0)?;

    let new = Node::start_default()?;
    assert!(run(&new, &["backup", "list", &path("")])?.contains("(without quorum)"));
    let checked = run(&new, &["backup", "check", &path("second")])?;
    assert!(checked.contains("may be stale") && !checked.contains("a complete backup"), "{checked}");
    let restored = run(&new, &["restore", &path("second")])?;
    assert!(restored.contains("may be stale") && restored.contains("Repeat any later removals"), "{restored}");
    let tokens = run(&new, &["token", "list"])?;
    assert!(tokens.contains("kept") && !tokens.contains("revoked"), "{tokens}");
    assert_eq!(new.metric("hermod_retained_messages")?, 1.0);
    names
        .iter()
        .try_for_each(|name| persistent(new.mqtt(), name)?.message().map(|it| assert_eq!(it.payload, "waiting")))
}

#[test]
fn a_backup_without_quorum_reads_all_survivors_and_names_the_ranges_that_it_lacks() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(5), TempDir::new()?);
    let file = scratch.path().join("backup").display().to_string();
    let mut cluster = Cluster::start(&net, ClusterSetup::of(5)?.in_eight_ranges(), scratch.path(), LIMIT)?;
    wait_until("each node has its share of the sessions", LIMIT, || Ok(cluster.shares_sessions()))?;
    fill_meters(&cluster)?;
    cluster.wait_replicated(LIMIT)?;
    let placed = cluster.replicas(LIMIT)?;
    let has = |node: usize, range: u64| placed[node].iter().any(|it| it.id.starts_with(&format!("{range}@")));
    let (lost, left): (Vec<usize>, Vec<usize>) = (0..5).partition(|node| has(*node, 8));
    lost.iter().try_for_each(|node| cluster.kill(*node))?;
    let kept = (8..16).filter(|range| left.iter().any(|node| has(*node, *range))).count();
    let create = ["backup", "create", &file, "--without-quorum"];
    let (mut turn, mut code, mut text) = (0, None, String::new());
    // A store that still has quorum goes on changing, so a slow node can fall behind again.
    wait_until("the most recent node is asked", LIMIT, || {
        (code, text) = cluster.run(left[turn % left.len()], &create)?;
        turn += 1;
        Ok(!text.contains("has more recent"))
    })?;
    assert!(code == Some(0) && text.contains(&format!("backed up {kept} sessions")), "{kept}: {text}");
    assert!(text.contains(&format!("in {} session range", 8 - kept)) && text.contains(" (8"), "{text}");

    // A recovery that was confirmed while the range still had a replica must not recreate it.
    let mut range = String::new();
    wait_until("a range has no replica", LIMIT, || {
        let all = cluster.json(left[0], "/recovery?store=inbox").unwrap_or_default();
        let empty = all["ranges"].as_array().into_iter().flatten().find(|it| it["hasNoReplica"] == true);
        range = empty.and_then(|it| it["range"].as_str()).map(str::to_owned).unwrap_or_default();
        Ok(!range.is_empty())
    })?;
    let request = format!("POST /recovery/run?store=inbox&range={range}&config=7&force=true");
    let (status, why) = cluster.ask(left[0], &request, "")?;
    assert_eq!(status, 409, "{why}");
    Ok(())
}

#[test]
fn a_backup_has_bans_and_tenant_settings_before_the_logins_that_they_restrict() -> io::Result<()> {
    let node = Node::start_default()?;
    run(&node, &["token", "add", "some-token", "--role", "view"])?;
    run(&node, &["ban", "add", "client", "some-client"])?;
    run(&node, &["tenant", "set", "some-tenant", "Enabled=false"])?;
    let backup = run(&node, &["backup", "create", "-"])?;
    let [token, ban, setting] = ["some-token", "some-client", "some-tenant"].map(|name| backup.find(name).unwrap());
    assert!(ban < token && setting < token, "{backup}");
    Ok(())
}

#[test]
fn bridges_and_deleted_tenants_are_restored() -> io::Result<()> {
    let (scratch, old, remote) = (TempDir::new()?, Node::start_default()?, Node::start_default()?);
    let path = |name: &str| scratch.path().join(name).display().to_string();
    run(&old, &["backup", "create", &path("plain")])?;
    assert!(fs::read(path("plain"))?.starts_with(b"hermod backup 1\n"));
    fs::write(path("up.yml"), format!("remote: {{url: 'mqtt://{}'}}\ntopics: [{{topic: 'up/#'}}]\n", remote.mqtt()))?;
    run(&old, &["bridges", "set", "up", &path("up.yml")])?;
    let has_session =
        |node: &Node| -> io::Result<bool> { Ok(node.get("/api/v1/clients?search=bridge")?.1.contains("$bridge/up")) };
    wait_until("the bridge has a session", Duration::from_secs(300), || has_session(&old))?;
    run(&old, &["tenant", "set", "gone", "Enabled=false"])?;
    run(&old, &["tenant", "delete", "gone", "--yes"])?;
    run(&old, &["tenant", "set", "again", "Enabled=false"])?;
    run(&old, &["tenant", "delete", "again", "--yes"])?;
    run(&old, &["tenant", "set", "again", "Enabled=true"])?;
    run(&old, &["backup", "create", &path("all"), "--since", &path("plain")])?;
    assert!(fs::read(path("all"))?.starts_with(b"hermod backup 2\n"));
    drop(old);

    let new = Node::start_default()?;
    assert!(!run(&new, &["restore", &path("all"), "--no-bridges"])?.contains("bridge"));
    assert_eq!(new.ask("GET /api/v1/bridges", &[], "")?.1, "[]");
    assert!(!has_session(&new)?);
    let (_, answer) = new.ask("POST /api/v1/tokens?tenant=gone", &[], r#"{"name": "a", "role": "view"}"#)?;
    assert!(answer.contains("was deleted"), "{answer}");
    // The import of an archive has to know that a name was reused.
    run(&new, &["backup", "create", &path("restored")])?;
    assert!(String::from_utf8_lossy(&fs::read(path("restored"))?).contains("\"reused\""));
    let text = run(&new, &["restore", &path("all"), "--only", "bridges"])?;
    assert!(text.contains("1 bridge") && text.contains("the bridge \"up\" will connect"), "{text}");
    assert!(new.ask("GET /api/v1/bridges", &[], "")?.1.contains(&remote.mqtt().to_string()));
    Ok(())
}

#[test]
fn a_restored_member_passes_its_messages_to_the_shared_subscriptions_that_chose_it() -> io::Result<()> {
    const FILTERS: [&str; 2] = ["$share/g/jobs", "$share/h/jobs"];
    let (scratch, old) = (TempDir::new()?, Node::start_default()?);
    let mut member = persistent(old.mqtt(), "member")?;
    for filter in FILTERS {
        member.subscribe(filter, 1)?;
    }
    member.disconnect()?;
    guest(old.mqtt())?.publish("jobs", "job", 1, false)?;

    // Release 0.3.0 asks for no format, and reads only format 1.
    let token = fs::read_to_string(old.data_dir().join("api-token"))?;
    let headers = format!("Host: localhost\r\nConnection: close\r\nAuthorization: Bearer {}", token.trim());
    let (mut stream, mut response) = (TcpStream::connect(old.http())?, Vec::new());
    stream.set_read_timeout(Some(LIMIT))?;
    stream.write_all(format!("GET /api/v1/backup HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes())?;
    stream.read_to_end(&mut response)?;
    let response = String::from_utf8_lossy(&response);
    assert!(response.contains("hermod backup 1\n"), "{response}");

    for (name, options) in [("whole", &[][..]), ("tenant", &["--tenant", "default"][..])] {
        let (file, new) = (scratch.path().join(name).display().to_string(), Node::start_default()?);
        run(&old, &[&["backup", "create", file.as_str()][..], options].concat())?;
        run(&new, &[&["restore", file.as_str()][..], options].concat())?;
        let mut workers = Vec::new();
        for (client_id, filter) in ["g", "h"].into_iter().zip(FILTERS) {
            let mut worker = persistent(new.mqtt(), client_id)?;
            worker.subscribe(filter, 1)?;
            workers.push(worker);
        }
        Client::connect(new.mqtt(), &Connect::clean(Level::V5, "member"))?.disconnect()?;
        for worker in &mut workers {
            assert_eq!(worker.message()?.payload, "job", "{name}");
        }
    }
    Ok(())
}

/// Jobs in the queue of the member `first`.
const JOBS: std::ops::Range<u32> = 10..70;

/// Returns a backup of a shared subscription, in which [`JOBS`] precede the member `second`.
fn backup_with_jobs() -> io::Result<Vec<u8>> {
    let old = Node::start_default()?;
    let join = |client_id| {
        let mut member = persistent(old.mqtt(), client_id)?;
        member.subscribe("$share/g/jobs/#", 1)?;
        member.disconnect()
    };
    join("first")?;
    let mut publisher = guest(old.mqtt())?;
    for job in JOBS {
        publisher.publish("jobs/x", &job.to_string().repeat(50_000), 1, false)?;
    }
    join("second")?;
    run(&old, &["backup", "create", "backup"])?;
    fs::read(old.scratch().join("backup"))
}

/// Begins a partial restore, and waits until the member `first` has a route and some of its jobs.
fn restore_half(node: &Node, backup: &[u8]) -> io::Result<(Child, ChildStdin)> {
    let routes = node.metric("hermod_routes")?;
    let mut restore = node.command(&["restore", "-", "--only", "sessions"])?.stdin(Stdio::piped()).spawn()?;
    let mut input = restore.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?;
    input.write_all(&backup[..backup.len() / 2])?;
    wait_until("the first member has a route", LIMIT, || Ok(node.metric("hermod_routes")? == routes + 1.0))?;
    Ok((restore, input))
}

/// Runs `meanwhile` in the middle of a partial restore of [`backup_with_jobs`].
fn during_partial_restore<T>(node: &Node, meanwhile: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let backup = backup_with_jobs()?;
    let (mut restore, mut input) = restore_half(node, &backup)?;
    let result = meanwhile()?;
    input.write_all(&backup[backup.len() / 2..])?;
    drop(input);
    assert!(restore.wait()?.success());
    Ok(result)
}

fn end_first_member(node: &Node) -> io::Result<()> {
    Client::connect(node.mqtt(), &Connect::clean(Level::V5, "first"))?.disconnect()?;
    wait_until("the route is removed", LIMIT, || Ok(node.metric("hermod_routes")? == 0.0))
}

fn jobs_of_second_member(node: &Node) -> io::Result<Vec<u32>> {
    let received = persistent(node.mqtt(), "second")?.messages(JOBS.len())?;
    received.iter().map(|(_, payload)| payload[..2].parse().map_err(io::Error::other)).collect()
}

#[test]
fn the_jobs_of_a_member_that_ends_during_a_partial_restore_go_to_a_member_that_is_restored_later() -> io::Result<()> {
    let node = Node::start_default()?;
    during_partial_restore(&node, || end_first_member(&node))?;
    assert_eq!(jobs_of_second_member(&node)?, Vec::from_iter(JOBS));
    Ok(())
}

#[test]
fn the_jobs_of_a_member_that_is_denied_during_a_partial_restore_go_to_a_member_that_is_restored_later() -> io::Result<()>
{
    let node = Node::start_default()?;
    fs::write(
        node.scratch().join("rules.yml"),
        "rules:\n  - { deny: subscribe, clients: first, topics: jobs/x }\n  - { allow: all, topics: '#' }\n",
    )?;
    run(&node, &["acl", "set", "rules.yml"])?;
    let _first = during_partial_restore(&node, || {
        let mut first = persistent(node.mqtt(), "first")?;
        // This message is queued behind the jobs.
        first.subscribe("own", 1)?;
        first.publish("own", "last", 1, false)?;
        first.message().map(|_| first)
    })?;
    assert_eq!(BTreeSet::from_iter(jobs_of_second_member(&node)?), BTreeSet::from_iter(JOBS));
    Ok(())
}

#[test]
fn a_backup_has_a_denied_job_that_waits_for_another_member_once_and_with_its_qos() -> io::Result<()> {
    let (old, new) = (Node::start_default()?, Node::start_default()?);
    let join = |client_id, groups: &[&str]| {
        let mut member = persistent(old.mqtt(), client_id)?;
        groups.iter().try_for_each(|group| member.subscribe(&format!("$share/{group}/urgent/#"), 2).map(drop))?;
        member.disconnect()
    };
    join("denied", &["waits", "moves"])?;
    guest(old.mqtt())?.publish("urgent/x", "job", 2, false)?;
    join("spare", &["moves"])?;
    fs::write(
        old.scratch().join("rules.yml"),
        "rules:\n  - { deny: subscribe, clients: denied, topics: urgent/x }\n  - { allow: all, topics: '#' }\n",
    )?;
    run(&old, &["acl", "set", "rules.yml"])?;
    // The job waits for the restore, and then counts as sent unless it is marked.
    during_partial_restore(&old, || {
        let mut member = persistent(old.mqtt(), "denied")?;
        member.publish("urgent/y", "later", 1, false)?;
        member.message()?;
        member.disconnect()?;
        wait_until("the member is offline", LIMIT, || Ok(old.metric("hermod_connections{transport=\"tcp\"}")? == 0.0))
    })?;
    let file = old.scratch().join("later").display().to_string();
    run(&old, &["backup", "create", &file])?;
    run(&new, &["restore", &file, "--only", "sessions"])?;
    for client_id in ["denied", "spare"] {
        let mut member = persistent(new.mqtt(), client_id)?;
        let job = member.message()?;
        assert_eq!((&*job.payload, job.qos), ("job", 2));
        member.subscribe(client_id, 2)?;
        member.publish(client_id, "last", 2, false)?;
        assert_eq!(member.message()?.payload, "last", "{client_id}");
    }
    Ok(())
}

#[test]
fn the_sessions_of_an_interrupted_restore_get_their_routes_after_a_restart() -> io::Result<()> {
    let (backup, mut node) = (backup_with_jobs()?, Node::start_default()?);
    let mut restore = node.command(&["restore", "-", "--only", "sessions"])?.stdin(Stdio::piped()).spawn()?;
    let mut input = restore.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?;
    input.write_all(&backup[..backup.len() / 2])?;
    // The route would follow a second later.
    wait_until("a subscription is restored", LIMIT, || Ok(node.run(&["client", "first"])?.1.contains("jobs/#")))?;
    node.daemon().kill()?;
    drop(input);
    assert!(!restore.wait()?.success());
    node.restart()?;
    wait_until("the member has a route", LIMIT, || Ok(node.metric("hermod_routes")? == 1.0))
}

#[test]
fn a_partial_restore_outlasts_another_one_of_its_tenant() -> io::Result<()> {
    let node = Node::start_default()?;
    run(&node, &["backup", "create", "empty"])?;
    during_partial_restore(&node, || {
        end_first_member(&node)?;
        run(&node, &["restore", "empty", "--only", "retained"])
    })?;
    assert_eq!(jobs_of_second_member(&node)?, Vec::from_iter(JOBS));
    Ok(())
}

#[test]
fn a_full_restore_gives_the_jobs_that_a_merged_session_cannot_take_to_another_member() -> io::Result<()> {
    let (backup, node) = (backup_with_jobs()?, Node::start_default()?);
    // With a will, a clean session is stored, and so is merged with the one in the backup.
    let will = Some(wire::Will { topic: "gone", payload: "", delay: 0 });
    let _first = Client::connect(node.mqtt(), &Connect { will, ..Connect::clean(Level::V5, "first") })?;
    fs::write(node.scratch().join("backup"), backup)?;
    run(&node, &["restore", "backup"])?;
    assert_eq!(jobs_of_second_member(&node)?, Vec::from_iter(JOBS));
    Ok(())
}

/// Restores the default tenant through the HTTP API. The bridge gets its chance to start before the sessions arrive.
fn restore_bridge_first(node: &Node, file: &str) -> io::Result<()> {
    let (mut reader, mut bridges, mut others) = (Reader::new(fs::File::open(file)?), Vec::new(), Vec::new());
    while let Some(block) = reader.read().map_err(io::Error::other)? {
        let Block::Records(block) = block else { continue };
        for record in records(block).flatten() {
            let is_bridge = matches!(record, Record::Setting { kind: SettingKind::Bridge, .. });
            record.encode_to(if is_bridge { &mut bridges } else { &mut others });
        }
    }
    let authorization = format!("Bearer {}", fs::read_to_string(node.data_dir().join("api-token"))?.trim());
    let ask = |request: &str, body: &[u8]| match hermod_tests::http_bytes(
        node.http(),
        request,
        &[("Authorization", &authorization)],
        body,
        LIMIT,
    )? {
        (200, answer) => io::Result::Ok(serde_json::from_str::<serde_json::Value>(&answer)?),
        (_, why) => Err(io::Error::other(why)),
    };
    let begun = ask("POST /api/v1/restore", br#"{ "backup": "1", "atMillis": 1, "only": ["tenant:default"] }"#)?;
    let path = format!("/api/v1/restore/{}", begun["run"].as_str().unwrap_or_default());
    ask(&format!("PUT {path}"), &bridges)?;
    wait_until("the bridge is connected, or waits", LIMIT, || {
        run(node, &["bridges"]).map(|text| text.ends_with(" connected\n") || text.contains("end of the restore"))
    })?;
    ask(&format!("PUT {path}"), &others)?;
    wait_until("the restore ends", LIMIT, || Ok(ask(&format!("POST {path}/end"), b"null")?["isUnfinished"] == false))
}

#[test]
fn the_bridge_of_a_restored_tenant_delivers_its_remote_backlog_to_the_restored_sessions_and_streams() -> io::Result<()>
{
    let (scratch, old, remote) = (TempDir::new()?, Node::start_default()?, Node::start_default()?);
    let path = |name: &str| scratch.path().join(name).display().to_string();
    let topics = "[{topic: 'commands/#', direction: in}]";
    fs::write(path("down.yml"), format!("{{remote: {{url: 'mqtt://{}'}}, topics: {topics}}}", remote.mqtt()))?;
    run(&old, &["bridges", "set", "down", &path("down.yml")])?;
    run(&old, &["stream", "create", "log", "commands/#", "--max-size", "100MB"])?;
    let mut pump = persistent(old.mqtt(), "pump")?;
    pump.subscribe("commands/pump", 1)?;
    pump.disconnect()?;
    wait_until("the bridge is connected", LIMIT, || Ok(run(&old, &["bridges"])?.ends_with(" connected\n")))?;
    run(&old, &["backup", "create", &path("all")])?;
    drop(old);

    for way in ["command", "API"] {
        assert_eq!(guest(remote.mqtt())?.publish("commands/pump", way, 1, false)?, 0);
        let new = Node::start_default()?;
        match way {
            "API" => restore_bridge_first(&new, &path("all"))?,
            _ => assert!(run(&new, &["restore", &path("all"), "--tenant", "default"])?.contains("1 bridge")),
        }
        assert_eq!(guest(remote.mqtt())?.publish("commands/pump", &format!("after {way}"), 1, false)?, 0);
        // The first node may have stopped before it had acknowledged its messages.
        let (mut pump, mut got) = (persistent(new.mqtt(), "pump")?, Vec::new());
        while got.last() != Some(&format!("after {way}")) {
            got.push(pump.message()?.payload);
        }
        assert!(got.iter().any(|payload| payload == way), "{way}: {got:?}");
        let stored = || run(&new, &["stream", "read", "log", "#"]);
        wait_until("the stream has the command", LIMIT, || Ok(stored()?.contains(&format!("commands/pump  {way}"))))?;
    }
    Ok(())
}

#[test]
fn a_restore_without_bridges_is_refused_if_it_would_start_a_bridge_of_the_configuration() -> io::Result<()> {
    let (remote, file) = backed_up_pump()?;
    let bridge = format!("-Dbridges={{up: {{remote: {{url: 'mqtt://{}'}}, topics: [{{topic: a}}]}}}}", remote.mqtt());
    let arguments = vec!["-DstateStoreConfig.awaitRestore=true".to_owned(), bridge];
    let (net, scratch) = (Net::loopback(1), TempDir::new()?);
    let mut new = Cluster::prepare(&net, ClusterSetup { arguments, ..ClusterSetup::of(1)? }, scratch.path())?;
    new.launch(0)?;
    let refusal = || Client::refused(new.mqtt(0), &Connect::persistent(Level::V5, "pump"));
    wait_until("the node refuses clients", LIMIT, || Ok(refusal().is_ok_and(|code| code == 0x88)))?;
    let (code, text) = new.run(0, &["restore", &file, "--no-bridges"])?;
    assert!(code == Some(1) && text.contains("remove \"up\" from `bridges`"), "{text}");
    assert_eq!(refusal()?, 0x88);
    Ok(())
}

#[test]
fn the_restored_queue_of_a_bridge_stays_when_another_tenants_bridge_with_its_name_is_removed() -> io::Result<()> {
    let (scratch, port) = (TempDir::new()?, free_port()?);
    let path = |name: &str| scratch.path().join(name).display().to_string();
    let start = |tenant: &str| -> io::Result<Node> {
        let keys = format!("{{tenant: {tenant}, remote: {{url: 'mqtt://127.0.0.1:{port}'}}, topics: [{{topic: a}}]}}");
        let node = Node::start_default()?;
        fs::write(path("keys"), keys)?;
        run(&node, &["bridges", "set", "cloud", &path("keys")])?;
        let has_session = || Ok(node.run(&["client", "$bridge/cloud", "--tenant", tenant])?.0);
        wait_until("the bridge has a session", LIMIT, has_session)?;
        run(&node, &["backup", "create", &path(tenant)])?;
        Ok(node)
    };
    let [_, _, node] = [start("acme")?, start("beta")?, start("zeta")?];
    let mut restored = String::new();
    for tenant in ["acme", "beta"] {
        restored = run(&node, &["restore", &path(tenant), "--tenant", tenant])?;
    }
    let until_listed = |wanted: &[&str]| {
        wait_until(&format!("only {wanted:?} are listed"), LIMIT, || {
            let listed = run(&node, &["bridges"])?;
            Ok(["acme", "beta", "zeta"].iter().all(|it| listed.contains(it) == wanted.contains(it)))
        })
    };
    until_listed(&["acme", "beta", "zeta"])?;
    run(&node, &["bridges", "remove", "cloud"])?;
    run(&node, &["client", "$bridge/cloud", "--tenant", "acme"])?;
    until_listed(&["acme", "beta"])?;
    assert!(restored.contains("because the tenant \"zeta\" has a bridge with this name"), "{restored}");
    assert!(refused(&node, &["bridges", "remove", "cloud"])?.contains("several tenants"));
    assert!(run(&node, &["bridges"])?.contains("`hermod client '$bridge/cloud' --tenant acme --end-session`"));
    run(&node, &["client", "$bridge/cloud", "--tenant", "acme", "--end-session", "--yes"])?;
    until_listed(&["beta"])
}

#[test]
fn no_new_tenant_gets_what_a_restore_has_brought_back_of_a_deleted_one() -> io::Result<()> {
    let node = Node::start_default()?;
    let (create, delete) = (["tenant", "set", "acme", "Enabled=new"], ["tenant", "delete", "acme", "--yes"]);
    for add in [["token", "add", "old", "--role", "view"], ["stream", "create", "old", "old/#", "--max-size=1MB"]] {
        run(&node, &create)?;
        run(&node, &[&add[..], &["--tenant", "acme"]].concat())?;
        run(&node, &["backup", "create", add[0], "--tenant", "acme"])?;
        run(&node, &delete)?;
        run(&node, &["restore", add[0], "--tenant", "acme"])?;
        let why = refused(&node, &create)?;
        assert!(why.contains("already exists") && why.contains("`hermod tenant unset acme Enabled`"), "{add:?}: {why}");
        run(&node, &delete)?;
    }
    run(&node, &create).map(drop)
}

#[test]
fn a_backup_or_restore_that_omits_the_cluster_acl_says_so() -> io::Result<()> {
    let node =
        Node::start(NodeSetup { top: "auth: { providers: [clusterUsers] }\n".to_owned(), ..NodeSetup::default() })?;
    let warns = |file: &str, options: &[&str]| {
        let text = run(&node, &[&["backup", "create", file][..], options].concat());
        text.map(|text| text.contains("omits the cluster ACL"))
    };
    assert!(!warns("before", &["--tenant", "acme"])?);
    fs::write(node.scratch().join("rules.yml"), "rules:\n- {allow: all, topics: 'site/#'}\n")?;
    run(&node, &["acl", "set", "rules.yml", "--require-commit"])?;
    assert!(warns("acme", &["--tenant", "acme"])?);
    assert!(!warns("default", &["--tenant", "default"])? && !warns("whole", &[])?);
    run(&node, &["user", "add", "--generate", "ann"])?;
    run(&node, &["backup", "create", "users"])?;
    assert!(run(&node, &["restore", "users", "--tenant", "default"])?.contains("ACL in the backup was not restored"));
    assert!(!run(&node, &["restore", "users", "--only", "users", "--only", "acl"])?.contains("not restored"));

    // Release 0.3.0 asks for no format.
    let is_logged = || node.log().contains("a backup omits the cluster ACL");
    assert!(!is_logged());
    let headers = format!("Host: localhost\r\nConnection: close\r\nAuthorization: {}", node.bearer());
    let mut stream = TcpStream::connect(node.http())?;
    stream.set_read_timeout(Some(LIMIT))?;
    stream.write_all(format!("GET /api/v1/backup HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes())?;
    stream.read_to_end(&mut Vec::new())?;
    wait_until("the node logs a warning", LIMIT, || Ok(is_logged()))
}

#[test]
fn a_cluster_restores_the_backup_of_a_single_node_except_for_messages_that_it_cannot_replicate() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let file = scratch.path().join("single.backup").display().to_string();
    let single = Node::start_default()?;
    run(&single, &["tenant", "set", "default", "MaxUserPayloadBytes=70000000", "SessionInboxBytes=80000000"])?;
    let mut archive = persistent(single.mqtt(), "archive")?;
    archive.subscribe("camera/+", 1)?;
    archive.disconnect()?;
    let mut camera = guest(single.mqtt())?;
    for (topic, bytes) in [("camera/first", 1), ("camera/video", 65 << 20), ("camera/last", 1)] {
        assert_eq!(camera.publish(topic, &"x".repeat(bytes), 1, true)?, 0);
    }
    run(&single, &["backup", "create", &file])?;

    let cluster = Cluster::start(&net, ClusterSetup::of(3)?, &scratch.path().join("nodes"), LIMIT)?;
    let (code, text) = cluster.run(0, &["restore", &file])?;
    assert_eq!((code, text.matches("\"camera/video\"").count()), (Some(0), 2), "{text}");
    assert!(text.contains("skipped 2 messages and restored the rest"), "{text}");
    let mut archive = persistent(cluster.mqtt(1), "archive")?;
    assert_eq!([archive.message()?.topic, archive.message()?.topic], ["camera/first", "camera/last"]);
    assert_eq!(guest(cluster.mqtt(0))?.publish("camera/image", &"x".repeat(11 << 20), 1, false)?, 0);
    Ok(())
}
