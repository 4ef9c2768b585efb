//! Tests of a full disk. The node refuses requests that need disk space and reports the reason. All other requests
//! succeed, and normal service resumes once there is space.

use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use hermod_tests::wire::{self, AckKind, Connect, Incoming, Level, Publish};
use hermod_tests::{Client, Node, NodeSetup, tenant_logins, wait_until};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

/// Time limit for a test that hangs.
const LIMIT: Duration = Duration::from_secs(300);
/// Size of the test disk. A node stops accepting messages when less than 64 MiB are free.
const DISK: &str = "192m";

/// Small file system in memory, which is unmounted when dropped.
struct SmallDisk {
    at: TempDir,
}

impl SmallDisk {
    /// Mounts a new file system. If this process may not mount, prints the reason and returns `None`.
    fn mount() -> io::Result<Option<Self>> {
        let at = TempDir::with_prefix("hermod-disk-")?;
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={DISK},mode=0700"), "hermod-test"])
            .arg(at.path())
            .output();
        match mounted {
            Ok(done) if done.status.success() => Ok(Some(Self { at })),
            Ok(done) => {
                skipped::because(format!(
                    "mounting is not permitted: {}",
                    String::from_utf8_lossy(&done.stderr).trim()
                ));
                Ok(None)
            }
            Err(error) => {
                skipped::because(format!("there is no `mount`: {error}"));
                Ok(None)
            }
        }
    }

    fn data_dir(&self) -> PathBuf {
        self.at.path().join("data")
    }

    fn ballast(&self) -> PathBuf {
        self.at.path().join("ballast")
    }

    /// Fills the disk completely.
    fn fill(&self) -> io::Result<()> {
        let mut file = File::create(self.ballast())?;
        let block = vec![0; 1 << 20];
        loop {
            match file.write(&block) {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::StorageFull => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    /// Fills the disk except for this number of bytes.
    fn fill_up_to(&self, left: u64) -> io::Result<()> {
        let stat = rustix::fs::statvfs(self.at.path())?;
        let size = (stat.f_bavail * stat.f_frsize).saturating_sub(left);
        io::copy(&mut io::repeat(0).take(size), &mut File::create(self.ballast())?).map(|_| ())
    }

    fn free(&self) -> io::Result<()> {
        fs::remove_file(self.ballast())
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let done = Command::new("umount").arg("-l").arg(self.at.path()).status();
        if !done.is_ok_and(|status| status.success()) {
            eprintln!("the test disk {} could not be unmounted", self.at.path().display());
        }
    }
}

fn start(data_dir: &Path) -> io::Result<Node> {
    Node::start(NodeSetup { data_dir: Some(data_dir.to_owned()), ..NodeSetup::default() })
}

fn publish(level: Level, packet_id: u16, topic: &str, payload: &str) -> Vec<u8> {
    let mut out = Vec::new();
    let (topic, payload) = (topic.as_bytes(), payload.as_bytes());
    wire::publish(&mut out, level, &Publish { dup: false, qos: 1, retain: false, packet_id, topic, payload });
    out
}

#[test]
fn a_full_disk_stops_acknowledgements_says_so_and_resumes_with_space() -> io::Result<()> {
    let Some(disk) = SmallDisk::mount()? else { return Ok(()) };
    let mut node = start(&disk.data_dir())?;
    let me = Connect::persistent(Level::V5, "queue");
    let mut queue = Client::connect(node.mqtt(), &me)?;
    queue.subscribe("queue/#", 1)?;
    queue.disconnect()?;
    let mut v5 = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "five"))?;
    let mut live = Client::connect(node.mqtt(), &Connect::clean(Level::V4, "live"))?;
    live.subscribe("live", 0)?;
    let mut acknowledged = Vec::new();
    for number in 0..50 {
        let payload = format!("before {number}");
        assert_eq!(v5.publish("queue/5", &payload, 1, false)?, 0);
        acknowledged.push(payload);
    }
    wait_until("the node is ready", LIMIT, || Ok(node.get("/ready")?.0 == 200))?;
    assert_eq!(node.metric("hermod_disk_writable")?, 1.0);

    // The disk becomes full while messages arrive.
    let filler = "x".repeat(4000);
    disk.fill()?;
    let mut refused = 0;
    for number in 0..2000 {
        let payload = format!("filling {number} {filler}");
        match v5.publish("queue/5", &payload, 1, false)? {
            0 => acknowledged.push(payload),
            code => {
                assert!(code >= 0x80, "{code:#04x}");
                refused += 1;
            }
        }
        if refused == 20 {
            break;
        }
    }
    assert_eq!(refused, 20, "the node acknowledges messages although the disk is full");
    // Before MQTT 5.0, a broker can't refuse a PUBLISH. It sends no PUBACK and keeps the connection.
    let mut v4 = Client::connect(node.mqtt(), &Connect::clean(Level::V4, "four"))?;
    v4.send(&publish(Level::V4, 7, "queue/4", "unheard"))?;
    let mut answered = false;
    v4.send(&[0xc0, 0])?;
    v4.wait("a PINGRESP", |incoming| {
        answered |= matches!(incoming, Incoming::Ack(..));
        (*incoming == Incoming::PingResp).then_some(())
    })?;
    assert!(!answered, "the node acknowledged a message that it could not store");

    // `/ready`, the metrics and the log report the full disk.
    wait_until("/ready returns 503 and the reason", LIMIT, || {
        let (status, body) = node.get("/ready")?;
        Ok(status == 503 && body.contains("disk") && node.metric("hermod_disk_writable")? == 0.0)
    })?;
    assert_eq!(node.get("/health")?.0, 200, "a full disk is no reason to restart the process");
    assert!(node.metric("hermod_disk_free_bytes")? < (64 << 20) as f64);
    wait_until("the log reports the full disk", LIMIT, || Ok(node.log().contains("the disk is full")))?;

    // Requests that need no disk continue: QoS 0, pings, new clients, and QoS 1 between live clients. A refused client
    // stays connected and may try again.
    let mut newcomer = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "newcomer"))?;
    for number in 0..100 {
        newcomer.publish("live", &number.to_string(), 0, false)?;
        assert_eq!(live.message()?.payload, number.to_string());
    }
    assert_eq!(newcomer.publish("live", "one", 1, false)?, 0);
    assert_eq!(live.message()?.payload, "one");
    assert!(newcomer.publish("queue/5", "still", 1, false)? >= 0x80);
    assert!(
        newcomer.publish("kept", "still", 1, true)? >= 0x80,
        "the node acknowledged a retained message that it could not store"
    );
    assert_eq!(node.daemon().exited()?, None);

    // Once the disk has free space, the node accepts all requests again, without a restart.
    disk.free()?;
    wait_until("/ready returns 200", LIMIT, || Ok(node.get("/ready")?.0 == 200))?;
    assert_eq!(node.metric("hermod_disk_writable")?, 1.0);
    // The alarm that lets the node refuse new messages is measured once a second.
    wait_until("the disk alarm ends", LIMIT, || Ok(node.metric("hermod_disk_alarm")? == 0.0))?;
    v4.closed()?;
    let mut v4 = Client::connect(node.mqtt(), &Connect::clean(Level::V4, "four"))?;
    v4.send(&publish(Level::V4, 8, "queue/4", "heard"))?;
    v4.wait("a PUBACK", |incoming| matches!(incoming, Incoming::Ack(AckKind::PubAck, 8, 0)).then_some(()))?;
    for number in 0..50 {
        let payload = format!("after {number}");
        assert_eq!(v5.publish("queue/5", &payload, 1, false)?, 0);
        acknowledged.push(payload);
    }
    live.drain()?;

    // After a kill and a restart, all acknowledged messages are there in order. Unacknowledged ones may be there as
    // well.
    node.daemon().kill()?;
    node.restart()?;
    let mut queue = Client::connect(node.mqtt(), &me)?;
    assert!(queue.session_present());
    let mut got = Vec::new();
    let mut heard = false;
    while got.last().is_none_or(|last| last != "after 49") || !heard {
        let message = queue.message()?;
        match message.topic.as_str() {
            "queue/4" => heard |= message.payload == "heard",
            _ => got.push(message.payload),
        }
    }
    let known: std::collections::HashSet<_> = acknowledged.iter().collect();
    got.retain(|payload| known.contains(payload));
    assert!(got == acknowledged, "got {} of {} acknowledged messages, or another order", got.len(), acknowledged.len());
    Ok(())
}

#[test]
fn before_the_disk_is_full_it_is_told_and_then_nothing_new_is_stored_while_consumers_go_on() -> io::Result<()> {
    let Some(disk) = SmallDisk::mount()? else { return Ok(()) };
    // The limits in this configuration take effect long before the fixed reserve of 64 MiB.
    let arguments = ["diskAlarmPercent=30", "diskRefusePercent=45"].map(|limit| format!("-DstateStoreConfig.{limit}"));
    let node = Node::start(NodeSetup {
        data_dir: Some(disk.data_dir()),
        arguments: arguments.to_vec(),
        ..NodeSetup::default()
    })?;
    let stage = |stage: f64| wait_until("the alarm changes", LIMIT, || Ok(node.metric("hermod_disk_alarm")? == stage));
    let me = Connect::persistent(Level::V5, "queue");
    let mut queue = Client::connect(node.mqtt(), &me)?;
    queue.subscribe("queue/#", 1)?;
    queue.disconnect()?;
    let mut live = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "live"))?;
    live.subscribe("#", 1)?;
    let mut publisher = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "publisher"))?;
    assert_eq!(publisher.publish("queue/x", "calm", 1, false)?, 0);
    assert_eq!(publisher.publish("kept", "calm", 1, true)?, 0);
    stage(0.0)?;
    wait_until("nothing is wrong", LIMIT, || Ok(!node.get("/ready")?.1.contains("warnings")))?;

    disk.fill_up_to(120 << 20)?;
    stage(1.0)?;
    wait_until("the node is ready, and warns of its disk", LIMIT, || {
        let (status, body) = node.get("/ready")?;
        Ok(status == 200 && body.contains("warnings") && body.contains("disk"))
    })?;
    wait_until("the log warns that the disk fills up", LIMIT, || Ok(node.log().contains("data directory fills up")))?;
    assert_eq!(publisher.publish("queue/x", "alarm", 1, false)?, 0, "the first alarm must not refuse messages");

    disk.free()?;
    disk.fill_up_to(96 << 20)?;
    stage(2.0)?;
    assert_eq!(node.get("/health")?.0, 200);
    assert_eq!(publisher.publish("queue/x", "refused", 1, false)?, 0x97);
    assert_eq!(publisher.publish("queue/x", "refused", 2, false)?, 0x97);
    assert_eq!(publisher.publish("kept", "refused", 1, true)?, 0x97);
    let mut persistent = Client::connect(node.mqtt(), &Connect::persistent(Level::V5, "persistent"))?;
    assert_eq!(persistent.publish("queue/x", "refused", 2, false)?, 0x97, "its connection does not end");
    // Before MQTT 5.0, a broker can't refuse a PUBLISH, so it sends no PUBACK.
    let mut v4 = Client::connect(node.mqtt(), &Connect::clean(Level::V4, "four"))?;
    v4.send(&publish(Level::V4, 7, "queue/x", "refused"))?;
    v4.send(&[0xc0, 0])?;
    v4.wait("a PINGRESP", |incoming| {
        assert!(!matches!(incoming, Incoming::Ack(..)), "the node acknowledged a message that it could not store");
        (*incoming == Incoming::PingResp).then_some(())
    })?;
    // Requests that store nothing or free space continue.
    publisher.publish("queue/x", "qos 0", 0, false)?;
    publisher.publish("kept", "qos 0", 0, true)?;
    assert_eq!(publisher.publish("live", "qos 1", 1, false)?, 0);
    assert_eq!(publisher.publish("kept", "", 1, true)?, 0);
    let payloads: Vec<_> = live.messages(7)?.into_iter().map(|(_, payload)| payload).collect();
    assert_eq!(payloads, ["calm", "calm", "alarm", "qos 0", "qos 0", "qos 1", ""]);
    assert_eq!(node.metric("hermod_messages_dropped_total{cause=\"disk_alarm\"}")?, 1.0);
    assert_eq!(node.metric("hermod_retained_messages")?, 0.0);
    let mut queue = Client::connect(node.mqtt(), &me)?;
    for expected in ["calm", "alarm"] {
        assert_eq!(queue.message()?.payload, expected);
    }

    disk.free()?;
    stage(0.0)?;
    // The client repeats its unanswered message on the next connection, so this one must not overtake it.
    drop(v4.send(&publish(Level::V4, 8, "queue/x", "too early")));
    v4.closed()?;
    assert_eq!(publisher.publish("queue/x", "room", 1, false)?, 0);
    assert_eq!(queue.message()?.payload, "room");
    Ok(())
}

#[test]
fn what_is_queued_is_read_and_acknowledged_while_the_disk_is_full() -> io::Result<()> {
    let Some(disk) = SmallDisk::mount()? else { return Ok(()) };
    let node = start(&disk.data_dir())?;
    for level in [Level::V4, Level::V5] {
        let name = format!("reader-{level:?}");
        let me = Connect::persistent(level, &name);
        let mut reader = Client::connect(node.mqtt(), &me)?;
        reader.subscribe(&name, 2)?;
        reader.disconnect()?;
        let mut publisher = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "publisher"))?;
        // These are more messages than the node reads from the queue in advance.
        for number in 0..3000 {
            assert_eq!(publisher.publish(&name, &number.to_string(), 1 + number as u8 % 2, false)?, 0);
        }
        // The node refuses new messages, but still has a part of its reserved disk space.
        disk.fill_up_to(48 << 20)?;
        wait_until("the disk is full", LIMIT, || Ok(node.metric("hermod_disk_writable")? == 0.0))?;
        assert!(publisher.publish(&name, "new", 1, false)? >= 0x80);
        // A returning client finds its session, reads its messages and acknowledges them.
        let mut reader = Client::connect(node.mqtt(), &me)?;
        assert!(reader.session_present());
        assert_eq!(reader.subscribe(&name, 2)?, 2, "the session has this subscription already");
        assert!(level == Level::V4 || reader.subscribe("new", 2)? >= 0x80);
        let mut all: Vec<_> = reader.messages(1500)?.into_iter().map(|(_, payload)| payload).collect();
        all.extend(reader.drain()?.into_iter().map(|message| message.payload));
        drop(reader);
        let mut reader = Client::connect(node.mqtt(), &me)?;
        assert!(reader.session_present());
        while all.last().is_none_or(|last| last != "2999") {
            let message = reader.message()?;
            // Messages that were in transit when the connection ended are repeated, with DUP.
            let repeated = all.contains(&message.payload);
            assert!(!repeated || message.dup, "{message:?}");
            if !repeated {
                all.push(message.payload);
            }
        }
        assert!(all.iter().enumerate().all(|(at, payload)| *payload == at.to_string()), "{all:?}");
        assert_eq!(reader.drain()?, []);
        wait_until("the queue is empty", LIMIT, || Ok(node.metric("hermod_queued_messages")? == 0.0))?;
        assert_eq!(node.metric("hermod_disk_writable")?, 0.0, "the disk had free space, so the test proves nothing");

        disk.free()?;
        wait_until("there is space", LIMIT, || Ok(node.metric("hermod_disk_writable")? == 1.0))?;
        assert_eq!(publisher.publish(&name, "on", 1, false)?, 0);
        assert_eq!(reader.message()?.payload, "on");
        reader.disconnect()?;
    }
    Ok(())
}

#[test]
fn a_session_whose_client_left_while_the_disk_was_full_expires_once_there_is_space() -> io::Result<()> {
    let Some(disk) = SmallDisk::mount()? else { return Ok(()) };
    let arguments = vec!["-DMaxSessionExpirySeconds=1".to_owned()];
    let node = Node::start(NodeSetup { data_dir: Some(disk.data_dir()), arguments, ..NodeSetup::default() })?;
    let mut client = Client::connect(node.mqtt(), &Connect::persistent(Level::V5, "leaves"))?;
    client.subscribe("t", 1)?;
    disk.fill()?;
    wait_until("the disk is full", LIMIT, || Ok(node.metric("hermod_disk_writable")? == 0.0))?;
    client.disconnect()?;
    // The node reports its first failed attempt after up to thirteen seconds: five seconds of retries, and up to eight
    // for a command that was in progress when the disk became full. If the node could still write that the client had
    // left, it reports instead that it can't end expired sessions.
    let waits =
        |log: &str| log.contains("still counts as connected") || log.contains("can't publish due wills or end expired");
    wait_until("the log reports that the session can't be changed", LIMIT, || Ok(waits(&node.log())))?;
    disk.free()?;
    wait_until("the session is gone", LIMIT, || {
        let connected = node.metric("hermod_sessions{state=\"connected\"}")?;
        Ok(connected == 0.0 && node.metric("hermod_sessions{state=\"disconnected\"}")? == 0.0)
    })
}

#[test]
fn a_node_stops_in_order_on_a_full_disk_and_loses_nothing() -> io::Result<()> {
    let Some(disk) = SmallDisk::mount()? else { return Ok(()) };
    let mut node = start(&disk.data_dir())?;
    let me = Connect::persistent(Level::V5, "stays");
    let mut client = Client::connect(node.mqtt(), &me)?;
    client.subscribe("t", 1)?;
    client.be_silent();
    let mut publisher = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "publisher"))?;
    for number in 0..100 {
        assert_eq!(publisher.publish("t", &number.to_string(), 1, false)?, 0);
    }
    disk.fill()?;
    wait_until("the disk is full", LIMIT, || Ok(node.metric("hermod_disk_writable")? == 0.0))?;
    // The disk stays full until the node has stopped.
    let status = node.daemon().terminate(LIMIT)?;
    assert!(status.success(), "{status}");
    assert_eq!(client.closed()?, Some(0x8b));
    disk.free()?;
    node.restart()?;
    let mut client = Client::connect(node.mqtt(), &me)?;
    assert!(client.session_present());
    for number in 0..100 {
        assert_eq!(client.message()?.payload, number.to_string());
    }
    Ok(())
}

#[test]
fn from_the_alarm_on_only_the_tenant_that_fills_the_disk_is_refused() -> io::Result<()> {
    let Some(disk) = SmallDisk::mount()? else { return Ok(()) };
    let (data_dir, top) = (Some(disk.data_dir()), "stateStoreConfig: {diskAlarmPercent: 30}\n".to_owned());
    let node = Node::start(NodeSetup { data_dir, top, arguments: tenant_logins()?, ..NodeSetup::default() })?;
    let [mut greedy, mut quiet] = ["greedy", "quiet"].map(|tenant| {
        let login = Some((tenant, "secret"));
        let mut sleeper =
            Client::connect(node.mqtt(), &Connect { login, ..Connect::persistent(Level::V5, "a") }).unwrap();
        sleeper.subscribe("queue", 1).and_then(|_| sleeper.disconnect()).unwrap();
        Client::connect(node.mqtt(), &Connect { login, ..Connect::clean(Level::V5, "b") }).unwrap()
    });
    assert_eq!(greedy.publish("queue", &"x".repeat(1 << 20), 1, false)?, 0);
    disk.fill_up_to(110 << 20)?;
    wait_until("the greedy tenant is refused", LIMIT, || Ok(greedy.publish("queue", "x", 1, false)? == 0x97))?;
    assert_eq!(greedy.publish("kept", "x", 1, true)?, 0x97);
    assert!(quiet.publish("queue", "x", 1, false)? == 0 && quiet.publish("kept", "x", 1, true)? < 0x80);
    wait_until("the log names the cause", LIMIT, || {
        Ok(node.log().contains("the tenant stores more than the average tenant"))
    })?;
    disk.free()?;
    wait_until("the greedy tenant is served again", LIMIT, || Ok(greedy.publish("queue", "x", 1, false)? == 0))
}

#[test]
fn a_stream_refuses_messages_while_the_disk_is_full_but_can_be_read_changed_and_deleted() -> io::Result<()> {
    let Some(disk) = SmallDisk::mount()? else { return Ok(()) };
    let node = start(&disk.data_dir())?;
    assert!(node.run(&["stream", "create", "t", "dev/#", "--max-size", "1MB"])?.0);
    let mut device = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "device"))?;
    assert_eq!(device.publish("dev/a", "first", 1, false)?, 0);
    // This is too little for new messages, and enough for acknowledgements and deletions.
    disk.fill_up_to(48 << 20)?;
    let mut stored = 1;
    wait_until("a message is refused", LIMIT, || {
        let code = device.publish("dev/a", "x", 1, false)?;
        stored += usize::from(code == 0);
        Ok(code == 0x97)
    })?;
    let mut worker = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "worker"))?;
    assert_eq!(worker.subscribe("$share/stream:t:g/#", 1)?, 1);
    assert_eq!(worker.messages(stored)?[0].1, "first");
    let mut persistent = Client::connect(node.mqtt(), &Connect::persistent(Level::V5, "persistent"))?;
    assert_eq!(persistent.subscribe("$share/stream:t:other/#", 1)?, 1);
    let (is_changed, why) = node.run(&["stream", "change", "t", "--keep", "1d"])?;
    assert!(is_changed, "{why}");
    let (is_deleted, why) = node.run(&["stream", "delete", "t", "--yes"])?;
    assert!(is_deleted, "{why}");
    assert_eq!(device.publish("dev/a", "x", 1, false)?, 0x10);
    Ok(())
}

#[test]
fn the_jobs_of_an_ended_member_wait_for_disk_space_and_a_backup_says_so() -> io::Result<()> {
    let Some(disk) = SmallDisk::mount()? else { return Ok(()) };
    let node = start(&disk.data_dir())?;
    let connect = |client_id| Client::connect(node.mqtt(), &Connect::persistent(Level::V5, client_id));
    let join = |client_id| {
        let mut member = connect(client_id)?;
        member.subscribe("$share/g/jobs", 1)?;
        member.disconnect()
    };
    join("first")?;
    Client::connect(node.mqtt(), &Connect::clean(Level::V5, "publisher"))?.publish("jobs", "job", 1, false)?;
    join("second")?;
    disk.fill_up_to(50 << 20)?;
    wait_until("the disk is full", LIMIT, || Ok(node.metric("hermod_disk_writable")? == 0.0))?;
    Client::connect(node.mqtt(), &Connect::clean(Level::V5, "first"))?.disconnect()?;

    let (is_saved, text) = node.run(&["backup", "create", "backup"])?;
    assert!(!is_saved && text.contains("while a disk is full"), "{text}");
    disk.free()?;
    wait_until("a backup succeeds", LIMIT, || Ok(node.run(&["backup", "create", "backup"])?.0))?;
    assert_eq!(connect("second")?.messages(1)?, [("jobs".to_owned(), "job".to_owned())]);
    Ok(())
}

#[test]
fn a_user_can_be_removed_while_the_disk_is_full() -> io::Result<()> {
    let Some(disk) = SmallDisk::mount()? else { return Ok(()) };
    let arguments = vec!["-Dauth.providers=clusterUsers".to_owned()];
    let mut node = Node::start(NodeSetup { data_dir: Some(disk.data_dir()), arguments, ..NodeSetup::default() })?;
    let (is_added, text) = node.run(&["user", "add", "--generate", "ann"])?;
    assert!(is_added, "{text}");
    let password = text.split_whitespace().last().unwrap_or_default();
    let ann = Connect { login: Some(("ann", password)), ..Connect::clean(Level::V5, "ann") };
    let mut client = Client::connect(node.mqtt(), &ann)?;
    disk.fill()?;
    wait_until("the disk is full", LIMIT, || Ok(node.metric("hermod_disk_writable")? == 0.0))?;

    let (is_added, text) = node.run(&["user", "add", "--generate", "bob"])?;
    assert!(!is_added, "{text}");
    let (is_removed, text) = node.run(&["user", "remove", "ann"])?;
    assert!(is_removed, "{text}");
    client.closed()?;
    assert_eq!(Client::refused(node.mqtt(), &ann)?, 0x86);

    disk.free()?;
    wait_until("the removal is committed", LIMIT, || {
        Ok(node.metric("hermod_disk_writable")? == 1.0 && !node.run(&["status"])?.1.contains("not committed"))
    })?;
    node.restart()?;
    assert_eq!(Client::refused(node.mqtt(), &ann)?, 0x86);
    Ok(())
}

#[test]
fn a_node_whose_disk_is_too_full_for_a_removal_routes_nothing_until_it_has_caught_up() -> io::Result<()> {
    let Some(disk) = SmallDisk::mount()? else { return Ok(()) };
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::prepare(&net, ClusterSetup::of(3)?, scratch.path())?;
    for node in 0..3 {
        let small = (node == 2).then(|| format!("-DdataDir={}", disk.data_dir().display()));
        cluster.change_arguments(small.into_iter().chain(["-Dauth.providers=clusterUsers".to_owned()]).collect());
        cluster.launch(node)?;
    }
    cluster.wait_whole(LIMIT)?;
    let add = |name| -> io::Result<String> {
        let (code, text) = cluster.run(0, &["user", "add", "--generate", name, "--require-commit"])?;
        assert_eq!(code, Some(0), "{text}");
        Ok(text.split_whitespace().last().unwrap_or_default().to_owned())
    };
    let (of_ann, of_bob) = (add("ann")?, add("bob")?);
    let connect = |node, name, id, password| {
        Client::connect(cluster.mqtt(node), &Connect { login: Some((name, password)), ..Connect::clean(Level::V5, id) })
    };
    let (mut ann, mut watcher) = (connect(2, "ann", "ann", &of_ann)?, connect(0, "bob", "watcher", &of_bob)?);
    watcher.subscribe("news", 0)?;
    disk.fill()?;
    // The log has some preallocated space, which the messages use up.
    let (mut filler, large) = (connect(0, "bob", "filler", &of_bob)?, "x".repeat(200_000));
    wait_until("the node misses a change", LIMIT, || {
        (0..10).try_for_each(|_| filler.publish("large", &large, 1, true).map(drop))?;
        cluster.run(0, &["ban", "add", "client", "other"])?;
        Ok(cluster.ask(2, "GET /ready", "")?.1.contains("until it has the current users"))
    })?;
    let (code, text) = cluster.run(0, &["user", "remove", "ann", "--require-commit"])?;
    assert_eq!(code, Some(0), "{text}");
    ann.publish("news", "forbidden", 0, false)?;
    wait_until("another node reports it", LIMIT, || {
        Ok(cluster.run(0, &["status"])?.1.contains("until it has the current users"))
    })?;
    // That condition would outlast the full disk by 10 s.
    let (_, reasons) = cluster.ask(2, "GET /ready", "")?;
    assert!(reasons.contains("disk_full") && !reasons.contains("disk_slow"), "{reasons}");

    disk.free()?;
    ann.closed()?;
    wait_until("the node is ready", LIMIT, || Ok(cluster.ask(2, "GET /ready", "")?.0 == 200))?;
    connect(2, "bob", "bob", &of_bob)?.publish("news", "allowed", 1, false)?;
    assert_eq!(watcher.messages(1)?, [("news".to_owned(), "allowed".to_owned())]);
    Ok(())
}

#[test]
fn a_switch_to_a_region_with_two_full_disks_of_three_is_refused() -> io::Result<()> {
    let Some(disk) = SmallDisk::mount()? else { return Ok(()) };
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::prepare(&net, ClusterSetup { voters: 1, ..ClusterSetup::of(3)? }, scratch.path())?;
    for node in 0..3 {
        let small = (node > 0).then(|| format!("-DdataDir={}-{node}", disk.data_dir().display()));
        cluster.change_arguments(small.into_iter().chain(["-DclusterConfig.labels=region=east".to_owned()]).collect());
        cluster.launch(node)?;
    }
    let switch = || cluster.ask(0, "POST /api/v1/regions/east/switch", "");
    for node in 0..3 {
        wait_until("the node is ready", LIMIT, || Ok(cluster.ask(node, "GET /ready", "").is_ok_and(|it| it.0 == 200)))?;
    }
    disk.fill_up_to(50 << 20)?;
    for node in 0..3 {
        wait_until("the node knows that both disks are too full", LIMIT, || {
            Ok(cluster.run(node, &["status"])?.1.matches("so this node stores nothing new").count() == 2)
        })?;
    }
    let (status, why) = switch()?;
    assert!(status == 409 && why.contains("free disk space first"), "{status} {why}");
    disk.free()?;
    wait_until("the switch succeeds", LIMIT, || Ok(switch()?.0 == 200))
}

#[test]
fn a_promotion_of_a_region_without_disk_space_is_refused() -> io::Result<()> {
    let Some(disk) = SmallDisk::mount()? else { return Ok(()) };
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let mut cluster = Cluster::prepare(&net, ClusterSetup::of(2)?, scratch.path())?;
    let label = |region: &str| format!("-DclusterConfig.labels=region={region}");
    let until_says = |cluster: &Cluster<'_>, node: usize, command: &[&str], text: &str| {
        wait_until(&format!("{command:?} says {text:?}"), LIMIT, || Ok(cluster.run(node, command)?.1.contains(text)))
    };
    cluster.change_arguments(vec![label("east")]);
    cluster.launch_with_seeds(0, &[0])?;
    until_says(&cluster, 0, &["region", "switch", "east"], "region east: active")?;
    let limits = ["diskAlarmPercent=35", "diskRefusePercent=40"].map(|limit| format!("-DstateStoreConfig.{limit}"));
    let own = [label("west"), format!("-DdataDir={}", disk.data_dir().display())];
    cluster.change_arguments([own, limits].concat());
    cluster.launch(1)?;
    until_says(&cluster, 1, &["status"], " s behind")?;
    cluster.kill(0)?;
    disk.fill_up_to(50 << 20)?;
    until_says(&cluster, 1, &["region", "promote", "west", "--dry-run"], "free disk space first")?;
    // The node still refuses messages, but the copies fit.
    disk.free()?;
    disk.fill_up_to(100 << 20)?;
    until_says(&cluster, 1, &["region", "promote", "west", "--yes"], "west is the active region")
}

#[test]
fn a_node_may_not_stop_if_the_quorum_then_needs_a_full_disk() -> io::Result<()> {
    let Some(disk) = SmallDisk::mount()? else { return Ok(()) };
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::prepare(&net, ClusterSetup::of(3)?, scratch.path())?;
    for node in 0..3 {
        let small = (node == 2).then(|| format!("-DdataDir={}", disk.data_dir().display()));
        cluster.change_arguments(small.into_iter().chain([format!("-DclusterConfig.name=n{node}")]).collect());
        cluster.launch(node)?;
    }
    let can_stop = |node: usize| cluster.run(0, &["can-stop", &format!("n{node}")]);
    wait_until("a node may stop", LIMIT, || Ok(can_stop(0)?.0 == Some(0)))?;
    disk.fill()?;
    wait_until("the node may not stop", LIMIT, || Ok(can_stop(0)?.1.contains("but one of them has a full disk")))?;
    assert_ne!(can_stop(0)?.0, Some(0));
    wait_until("the node with the full disk may stop", LIMIT, || Ok(can_stop(2)?.0 == Some(0)))?;
    let (code, text) = cluster.run(1, &["drain", "n0"])?;
    assert!(code == Some(2) && text.contains("Free disk space on n2"), "{text}");
    Ok(())
}
