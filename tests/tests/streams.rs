//! Tests of streams, their groups of workers, and their commands.

use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use hermod_tests::wire::{Connect, Incoming, Level, Will};
use hermod_tests::{Client, Node, NodeSetup, Program, Tool, hermod, lacks, python, script, tenant_logins, wait_until};
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use std::{fs, io};
use tempfile::TempDir;

/// Time limit for a test that hangs.
const LIMIT: Duration = Duration::from_secs(300);
const GROUP: &str = "$share/stream:t:g/dev/#";
const DEVICES: usize = 20;

/// Runs a command that must succeed, and returns its output.
fn run(node: &Node, command: &str) -> io::Result<String> {
    let (is_done, text) = node.run(&command.split(' ').collect::<Vec<_>>())?;
    assert!(is_done, "{command}: {text}");
    Ok(text)
}

/// Repeats a command until it succeeds.
fn insist(cluster: &Cluster<'_>, node: usize, command: &str) -> io::Result<()> {
    wait_until(command, LIMIT, || Ok(cluster.run(node, &command.split(' ').collect::<Vec<_>>())?.0 == Some(0)))
}

/// Starts a node that has the stream `t`.
fn node() -> io::Result<Node> {
    let node = Node::start_default()?;
    run(&node, "stream create t dev/#").map(|_| node)
}

/// Returns the figures of the stream `t`. Asks again if the range takes over 2 s to respond.
fn show(node: &Node) -> io::Result<Value> {
    let mut text = String::new();
    wait_until("the range describes the stream", LIMIT, || {
        let is_done;
        (is_done, text) = node.run(&["stream", "show", "t", "--json"])?;
        assert!(is_done || text.contains("no range of the sessions answers"), "{text}");
        Ok(is_done)
    })?;
    Ok(serde_json::from_str(&text)?)
}

/// Returns the response of the first node to `GET path`. Asks again while the range has no leader.
fn get(cluster: &Cluster<'_>, path: &str) -> io::Result<Value> {
    let mut text = String::new();
    wait_until(path, LIMIT, || {
        let status;
        (status, text) = cluster.ask(0, &format!("GET {path}"), "")?;
        assert!(matches!(status, 200 | 503), "{path}: {status} {text}");
        Ok(status == 200)
    })?;
    Ok(serde_json::from_str(&text)?)
}

fn clean(id: &str) -> Connect<'_> {
    Connect::clean(Level::V5, id)
}

/// Connects a client, and tries again while the node waits for a leader.
fn connected(to: SocketAddr, connect: &Connect<'_>) -> io::Result<Client> {
    let mut client = Err(io::ErrorKind::NotConnected.into());
    wait_until("the node accepts the client", LIMIT, || {
        client = Client::connect(to, connect);
        Ok(client.is_ok())
    })?;
    client
}

fn subscriber(to: SocketAddr, connect: &Connect<'_>, filter: &str) -> io::Result<Client> {
    let mut client = connected(to, connect)?;
    assert_eq!(client.subscribe(filter, 2)?, 1, "{filter}");
    Ok(client)
}

/// Lets each device publish these numbers.
fn publish(to: SocketAddr, numbers: Range<usize>) -> io::Result<()> {
    (0..DEVICES).try_for_each(|device| {
        let id = format!("device-{device}");
        let mut client = connected(to, &clean(&id))?;
        for number in numbers.clone() {
            // During an election, the node closes the connection, so that the client repeats its message.
            while client.publish(&format!("dev/{device}"), &number.to_string(), 1, false).ok() != Some(0) {
                client = connected(to, &clean(&id))?;
            }
        }
        Ok(())
    })
}

/// Numbers that workers have received from each device, in the order of their first arrival.
#[derive(Default)]
struct Received {
    numbers: BTreeMap<String, Vec<usize>>,
    repeated: usize,
}

impl Received {
    /// Lets the workers read until each device's `numbers` have arrived, and checks their order.
    fn until(&mut self, workers: &mut [&mut Client], numbers: Range<usize>) -> io::Result<()> {
        wait_until("all messages have arrived", LIMIT, || {
            for worker in workers.iter_mut() {
                for message in worker.drain()? {
                    let number = message.payload.parse().map_err(io::Error::other)?;
                    let seen = self.numbers.entry(message.topic).or_default();
                    if seen.contains(&number) { self.repeated += 1 } else { seen.push(number) }
                }
            }
            Ok(self.numbers.values().map(Vec::len).sum::<usize>() >= DEVICES * numbers.len())
        })?;
        assert!(self.numbers.values().all(|seen| seen.iter().copied().eq(numbers.clone())), "{:?}", self.numbers);
        Ok(())
    }
}

#[test]
fn workers_come_and_go_without_a_repetition_and_a_dead_one_strands_nothing() -> io::Result<()> {
    let (node, mut received) = (node()?, Received::default());
    publish(node.mqtt(), 0..5)?;
    let mut first = subscriber(node.mqtt(), &Connect::persistent(Level::V4, "first"), GROUP)?;
    let mut second = subscriber(node.mqtt(), &Connect::clean(Level::V3, "second"), GROUP)?;
    publish(node.mqtt(), 5..10)?;
    received.until(&mut [&mut first, &mut second], 0..10)?;
    wait_until("each worker has half of the partitions", LIMIT, || {
        Ok(show(&node)?["groups"][0]["workers"].as_array().unwrap().iter().all(|it| it["partitions"] == 8))
    })?;
    second.unsubscribe(GROUP)?;
    publish(node.mqtt(), 10..15)?;
    received.until(&mut [&mut first, &mut second], 0..15)?;
    assert_eq!(received.repeated, 0);

    first.be_silent();
    publish(node.mqtt(), 15..20)?;
    first.message()?;
    drop(first);
    received.until(&mut [&mut subscriber(node.mqtt(), &clean("third"), GROUP)?], 0..20)
}

#[test]
fn a_stored_session_joins_its_group_again_after_a_kill_and_a_seek_repeats_everything() -> io::Result<()> {
    let (mut node, me) = (node()?, Connect::persistent(Level::V5, "worker"));
    let mut worker = subscriber(node.mqtt(), &me, GROUP)?;
    publish(node.mqtt(), 0..3)?;
    Received::default().until(&mut [&mut worker], 0..3)?;
    wait_until("the position is stored", LIMIT, || Ok(show(&node)?["groups"][0]["waiting"] == 0))?;
    worker.disconnect()?;
    publish(node.mqtt(), 3..6)?;
    assert_eq!(show(&node)?["groups"][0]["waiting"], 3 * DEVICES);
    node.daemon().kill()?;
    node.restart()?;

    let mut worker = Client::connect(node.mqtt(), &me)?;
    Received::default().until(&mut [&mut worker], 3..6)?;
    run(&node, "stream seek t g --to -1h")?;
    Received::default().until(&mut [&mut worker], 0..6)?;
    assert_eq!(node.metric("hermod_sessions{state=\"disconnected\"}")?, 0.0, "partitions are no sessions");
    Ok(())
}

#[test]
fn each_qos_and_wills_are_stored_once_and_readers_begin_where_they_ask() -> io::Result<()> {
    let node = node()?;
    run(&node, "stream change t dev/# dev/a")?;
    let will = Some(Will { topic: "dev/a", payload: "will", delay: 0 });
    let mut device = Client::connect(node.mqtt(), &Connect { will, ..Connect::persistent(Level::V5, "a") })?;
    for qos in 0..3 {
        device.publish("dev/a", &format!("qos {qos}"), qos, true)?;
    }
    device.publish("dev/b", "other topic", 1, false)?;
    let mut from_now = subscriber(node.mqtt(), &clean("now"), "$share/stream:t@now/dev/a")?;
    drop(device);
    assert_eq!(from_now.message()?.payload, "will");

    let mut from_first = subscriber(node.mqtt(), &clean("first"), "$share/stream:t@-1h/dev/a")?;
    let all = ["qos 0", "qos 1", "qos 2", "will"];
    assert_eq!(from_first.messages(4)?.iter().map(|(_, payload)| payload).collect::<Vec<_>>(), all);
    let printed = run(&node, "stream read t dev/a --from -1h")?;
    assert_eq!(printed.lines().map(|line| line.rsplit("  ").next().unwrap()).collect::<Vec<_>>(), all);
    assert_eq!(show(&node)?["messages"], 5);
    Ok(())
}

#[test]
fn pages_of_a_search_have_each_message_once() -> io::Result<()> {
    let node = node()?;
    publish(node.mqtt(), 0..60)?;
    let mut lines: Vec<_> = run(&node, "stream read t --limit 0")?.lines().map(str::to_owned).collect();
    assert!(
        lines.iter().map(|line| line.split(' ').next()).is_sorted(),
        "the messages are in the order of their times"
    );
    lines.sort();
    lines.dedup();
    assert_eq!(lines.len(), 60 * DEVICES);
    Ok(())
}

#[test]
fn a_search_without_a_filter_has_the_dollar_topics() -> io::Result<()> {
    let node = Node::start_default()?;
    let acl = node.scratch().join("acl");
    fs::write(&acl, "topic write dev/#\ntopic write $aws/#\n")?;
    run(&node, &format!("acl set {}", acl.display()))?;
    run(&node, "stream create t dev/# $aws/#")?;
    let mut device = connected(node.mqtt(), &clean("device"))?;
    for topic in ["dev/1", "$aws/1"] {
        assert_eq!(device.publish(topic, "x", 1, false)?, 0);
    }
    let found = |text: String| ["dev/1", "$aws/1"].map(|topic| text.contains(topic));
    assert_eq!(found(run(&node, "stream read t")?), [true, true]);
    assert_eq!(found(node.get("/api/v1/streams/t/messages")?.1), [true, true]);
    assert_eq!(found(run(&node, "stream read t #")?), [true, false]);
    Ok(())
}

#[test]
fn mistakes_are_refused_with_their_cause() -> io::Result<()> {
    let node = node()?;
    for (command, cause) in [
        ("stream create big dev/# --max-size 900TB", "the fullest disk leaves"),
        ("stream create t other/#", "exists with other settings"),
        ("stream create none", "number of topic filters"),
        ("stream create a/b dev/#", "the name \"a/b\""),
        ("stream show typo", "there is no stream \"typo\""),
        ("stream seek t typo --to now", "has no such group"),
        ("stream read t --from yesterday", "the time \"yesterday\""),
    ] {
        let (is_done, why) = node.run(&command.split(' ').collect::<Vec<_>>())?;
        assert!(!is_done && why.contains(cause), "{command}: {why}");
    }
    let (host, port) = (node.mqtt().ip().to_string(), node.mqtt().port().to_string());
    let sub = ["sub", "-h", &host, "-p", &port, "-q", "1", "-t", "$share/stream:unknown:g/#"];
    let said = Command::new(hermod()?).args(sub).output()?.stderr;
    assert!(String::from_utf8_lossy(&said).contains("there is no stream"));
    let me = Connect::persistent(Level::V5, "stored");
    let mut client = Client::connect(node.mqtt(), &me)?;
    for (filter, code, cause) in [
        ("$share/stream:typo:g/#", 0x8F, "there is no stream"),
        ("$share/stream:t:g@noon/#", 0x8F, "the time"),
        ("$share/stream:t/#", 0x83, "has no stored position"),
    ] {
        assert_eq!(client.subscribe(filter, 1)?, code, "{filter}");
        wait_until(cause, LIMIT, || Ok(node.log().contains(cause)))?;
    }
    assert_eq!(node.metric("hermod_subscriptions")?, 0.0, "a refused subscription is not stored");
    Ok(())
}

#[test]
fn a_reader_needs_the_right_to_the_stream_and_a_worker_to_its_whole_filter() -> io::Result<()> {
    let directory = TempDir::new()?;
    let rules = directory.path().join("acl.yml");
    let text = "rules:\n- {deny: subscribe, topics: dev/1}\n- {allow: all, topics: ['dev/#', $stream/t]}\n";
    fs::write(&rules, text)?;
    let top = format!(
        "auth: {{aclFile: {}, reloadIntervalSec: 1}}\nstreams: {{t: {{topics: 'dev/#'}}, u: {{topics: '#'}}}}\n",
        rules.display()
    );
    let node = Node::start(NodeSetup { top, ..NodeSetup::default() })?;
    run(&node, "stream create t dev/#")?;
    let mut client = Client::connect(node.mqtt(), &clean("a"))?;
    for topic in ["dev/1", "dev/2"] {
        client.publish(topic, "x", 1, false)?;
    }
    wait_until("the file has created its streams", LIMIT, || Ok(node.run(&["stream", "show", "u"])?.0))?;
    for filter in ["$share/stream:u/dev/2", "$share/stream:t/other", GROUP] {
        assert_eq!(client.subscribe(filter, 1)?, 0x87, "{filter}");
    }
    assert_eq!(client.subscribe("$share/stream:t/dev/#", 1)?, 1);
    assert_eq!(client.message()?.topic, "dev/2");

    // A worker that loses its right goes on when it has the right again.
    let mut worker = subscriber(node.mqtt(), &clean("worker"), "$share/stream:t:g/dev/2")?;
    let replace = |text: &str| {
        fs::write(rules.with_extension("new"), text).and_then(|()| fs::rename(rules.with_extension("new"), &rules))
    };
    worker.message()?;
    replace(&text.replace("dev/1", "dev/2"))?;
    wait_until("the worker has left", LIMIT, || Ok(show(&node)?["groups"][0]["workers"][0].is_null()))?;
    client.publish("dev/2", "later", 1, false)?;
    replace(text)?;
    while worker.message()?.payload != "later" {}

    // A reader without a group goes on where it was.
    let mut reader = subscriber(node.mqtt(), &clean("reader"), "$share/stream:t@now/dev/#")?;
    replace(&text.replace("$stream/t", "$stream/u"))?;
    wait_until("the reader pauses", LIMIT, || Ok(node.log().contains("subscription of client \"reader\"")))?;
    worker.publish("dev/3", "meanwhile", 1, false)?;
    replace(text)?;
    assert_eq!(reader.message()?.payload, "meanwhile");
    Ok(())
}

#[test]
fn operators_are_warned_before_retention_removes_unread_messages() -> io::Result<()> {
    let node = node()?;
    run(&node, "stream change t --max-size 1MB")?;
    subscriber(node.mqtt(), &clean("worker"), GROUP)?.disconnect()?;
    let (mut device, payload) = (Client::connect(node.mqtt(), &clean("a"))?, "x".repeat(10_000));
    let mut send = |count| (0..count).try_for_each(|_| device.publish("dev/a", &payload, 1, false).map(drop));
    send(90)?;
    wait_until("the status warns", LIMIT, || Ok(node.run(&["status"])?.1.contains("the group g has not read")))?;
    assert_eq!(show(&node)?["groups"][0]["lost"], 0);
    send(30)?;
    wait_until("the oldest messages are removed", LIMIT, || Ok(show(&node)?["bytes"].as_u64() <= Some(1_000_000)))?;
    let shown = show(&node)?;
    let lost = shown["groups"][0]["lost"].as_f64().unwrap();
    assert_eq!(lost + shown["messages"].as_f64().unwrap(), 120.0);
    assert_eq!(node.metric("hermod_messages_dropped_total{cause=\"stream_retention\"}")?, lost);
    run(&node, "stream delete t --group g --yes")?;
    wait_until("the warning ends", LIMIT, || Ok(!node.run(&["status"])?.1.contains("has not read")))
}

#[test]
fn the_lag_and_the_losses_of_a_group_are_those_of_its_filter() -> io::Result<()> {
    let node = node()?;
    for group in ["a/dev/1", "b/dev/2", "c/dev/silent"] {
        subscriber(node.mqtt(), &clean("worker"), &format!("$share/stream:t:{group}"))?.disconnect()?;
    }
    let figures = |key: &str| show(&node).map(|shown| [0, 1, 2].map(|group| shown["groups"][group][key].as_u64()));
    publish(node.mqtt(), 0..3)?;
    assert_eq!(figures("waiting")?, [3, 3, 0].map(Some));
    assert_eq!(figures("lagMillis")?.map(|lag| lag.is_some()), [true, true, false]);
    assert!(run(&node, "stream seek t a --to now")?.contains("discarded 3 messages"));
    run(&node, "stream change t --keep 1s")?;
    wait_until("nothing waits", LIMIT, || Ok(show(&node)?["messages"] == 0 && figures("waiting")? == [Some(0); 3]))?;
    assert_eq!(figures("lost")?, [3, 3, 0].map(Some));
    assert_eq!(node.metric("hermod_messages_dropped_total{cause=\"stream_retention\"}")?, 3.0);
    Ok(())
}

#[test]
fn messages_of_a_topic_that_a_stream_has_given_up_are_no_lag() -> io::Result<()> {
    let node = node()?;
    subscriber(node.mqtt(), &clean("worker"), "$share/stream:t:g/dev/1")?.disconnect()?;
    publish(node.mqtt(), 0..3)?;
    run(&node, "stream change t dev/1")?;
    assert_eq!(show(&node)?["groups"][0]["waiting"], 3);
    Ok(())
}

#[test]
fn a_slow_worker_loses_only_the_messages_of_its_filter_that_it_never_gets() -> io::Result<()> {
    const EACH: usize = 1500;
    const DEVICES: usize = 50;
    let node = node()?;
    // The worker reads nothing from its connection until retention has removed all messages.
    let mut worker = subscriber(node.mqtt(), &clean("worker"), "$share/stream:t:g/dev/own")?;
    // The devices share their commits, so that even a slow disk is done before the worker counts as stalled.
    let address = node.mqtt();
    let devices: [_; DEVICES] = std::array::from_fn(|number| {
        std::thread::spawn(move || {
            let mut device = Client::connect(address, &clean(&format!("device{number}")))?;
            for topic in ["dev/own", "dev/other"].repeat(EACH / DEVICES) {
                assert_eq!(device.publish(topic, "x", 1, false)?, 0);
            }
            io::Result::Ok(())
        })
    });
    for device in devices {
        device.join().unwrap()?;
    }
    run(&node, "stream change t --keep 1s")?;
    wait_until("the stream is empty", LIMIT, || Ok(show(&node)?["messages"] == 0))?;
    let mut received = 0;
    wait_until("the worker has caught up", LIMIT, || {
        let is_done = show(&node)?["groups"][0]["waiting"] == 0;
        received += worker.drain()?.len();
        Ok(is_done)
    })?;
    assert!((1..EACH).contains(&received), "{received}");
    assert_eq!(show(&node)?["groups"][0]["lost"], EACH - received);
    assert_eq!(node.metric("hermod_messages_dropped_total{cause=\"stream_retention\"}")? as usize, EACH - received);
    Ok(())
}

#[test]
fn a_stream_belongs_to_its_tenant_and_counts_for_its_storage() -> io::Result<()> {
    let top = "tenants: {acme: {TotalPersistentSessionSpaceBytes: 2000000}}\n".to_owned();
    let node = Node::start(NodeSetup { top, arguments: tenant_logins()?, ..NodeSetup::default() })?;
    let of = |tenant| Connect { login: Some((tenant, "secret")), ..clean("a") };
    assert!(
        node.run(&["stream", "create", "t", "dev/#", "--tenant", "acme"])?
            .1
            .contains("TotalPersistentSessionSpaceBytes")
    );
    run(&node, "stream create t dev/# --max-size 1MB --tenant acme")?;
    let mut other = Client::connect(node.mqtt(), &of("other"))?;
    assert_eq!((other.publish("dev/a", "other", 1, false)?, other.subscribe(GROUP, 1)?), (0x10, 0x8F));
    let mut own = subscriber(node.mqtt(), &of("acme"), GROUP)?;
    own.publish("dev/a", "own", 1, false)?;
    assert_eq!(own.message()?.payload, "own");
    let stored = || {
        Ok::<_, io::Error>(
            serde_json::from_str::<Value>(&run(&node, "tenant show acme --json")?)?["storedBytes"].as_u64(),
        )
    };
    wait_until("the stream is counted", LIMIT, || Ok(stored()? > Some(0)))?;
    wait_until("the node knows its size", LIMIT, || {
        Ok(node.get("/metrics")?.1.contains("hermod_stream_messages{tenant=\"acme\",stream=\"t\"} 1"))
    })?;
    let (is_done, why) = node.run(&["tenant", "set", "acme", "TotalPersistentSessionSpaceBytes=5"])?;
    assert!(!is_done && why.contains("would remove messages from the stream \"t\""), "{why}");
    run(&node, "tenant set acme TotalPersistentSessionSpaceBytes=1MB")?;
    assert!(run(&node, "stream show t --tenant acme")?.contains("the quota leaves 900 KB"));
    let (_, why) = node.run(&["stream", "create", "big", "#", "--max-size", "900TB", "--tenant", "other"])?;
    assert!(why.contains("does not fit the disks") && !why.contains("leaves"), "a tenant learns no free space: {why}");
    run(&node, "tenant delete acme --yes")?;
    assert!(run(&node, "stream list --tenant acme")?.contains("there are no streams"));
    Ok(())
}

#[test]
fn a_restart_with_a_quota_below_the_size_of_a_stream_removes_no_message() -> io::Result<()> {
    let mut node = node()?;
    let publish =
        |node: &Node| Client::connect(node.mqtt(), &clean("c"))?.publish("dev/a", &"x".repeat(100_000), 1, false);
    (0..30).try_for_each(|_| publish(&node).map(drop))?;
    let top = "tenants: {default: {TotalPersistentSessionSpaceBytes: 2MB}}\n".to_owned();
    node.restart_with(NodeSetup { top, ..NodeSetup::default() })?;
    let is_warned = || node.log().contains("more than its quota");
    wait_until("the node applies the quota", LIMIT, || Ok(is_warned() || show(&node)?["messages"] != 30))?;
    assert_eq!(show(&node)?["messages"], 30);
    run(&node, "stream change t --max-size 1MB --yes")?;
    wait_until("the stream is shrunk", LIMIT, || Ok(show(&node)?["messages"].as_u64() < Some(11)))?;
    wait_until("the tenant can publish", LIMIT, || Ok(publish(&node)? == 0))
}

#[test]
fn a_group_continues_at_its_position_after_a_restore_into_five_nodes() -> io::Result<()> {
    let node = node()?;
    let mut worker = subscriber(node.mqtt(), &clean("worker"), GROUP)?;
    publish(node.mqtt(), 0..3)?;
    Received::default().until(&mut [&mut worker], 0..3)?;
    worker.disconnect()?;
    wait_until("the position is stored", LIMIT, || Ok(show(&node)?["groups"][0]["waiting"] == 0))?;
    publish(node.mqtt(), 3..6)?;
    let file = node.scratch().join("all.backup").display().to_string();
    assert!(run(&node, &format!("backup create {file}"))?.contains("1 stream with 120 messages"));
    assert!(!run(&node, &format!("backup create {file}2 --no-streams"))?.contains("1 stream"));
    assert!(run(&node, &format!("restore {file} --only streams"))?.contains("\"t-restored\""));
    assert_eq!(run(&node, "stream read t-restored --limit 0")?, run(&node, "stream read t --limit 0")?);

    let (net, scratch) = (Net::loopback(5), TempDir::new()?);
    let cluster = Cluster::start(&net, ClusterSetup::of(5)?.in_eight_ranges(), scratch.path(), LIMIT)?;
    cluster.wait_settled(LIMIT)?;
    insist(&cluster, 1, &format!("restore {file}"))?;
    publish(cluster.mqtt(2), 6..7)?;
    Received::default().until(&mut [&mut subscriber(cluster.mqtt(4), &clean("worker"), GROUP)?], 3..7)
}

#[test]
fn a_restore_keeps_a_stream_and_its_restored_copy_apart_and_can_be_repeated() -> io::Result<()> {
    let (old, new) = (node()?, Node::start_default()?);
    let [first, second] = ["1", "2"].map(|name| old.scratch().join(name).display().to_string());
    publish(old.mqtt(), 0..1)?;
    run(&old, &format!("backup create {first}"))?;
    run(&old, &format!("restore {first} --only streams"))?;
    publish(old.mqtt(), 1..2)?;
    run(&old, &format!("backup create {second}"))?;
    for _ in 0..2 {
        assert!(!run(&new, &format!("restore {second} --only streams"))?.contains("exists already"));
        let all: Vec<Value> = serde_json::from_str(&run(&new, "stream list --json")?)?;
        let found: Vec<_> =
            all.iter().map(|it| (it["name"].as_str().unwrap(), it["messages"].as_u64().unwrap())).collect();
        assert_eq!(found, [("t", 40), ("t-restored", 20)]);
    }
    Ok(())
}

#[test]
fn a_restore_keeps_the_topics_of_the_new_cluster_and_takes_no_room_from_its_streams() -> io::Result<()> {
    let (old, new) = (node()?, Node::start_default()?);
    let fill = |node: &Node, topic: &str| {
        let mut client = Client::connect(node.mqtt(), &clean("c"))?;
        (0..7).try_for_each(|_| client.publish(topic, &"x".repeat(100_000), 1, false).map(drop))
    };
    fill(&old, "dev/a")?;
    let file = old.scratch().join("backup").display().to_string();
    run(&old, &format!("backup create {file}"))?;
    run(&new, "stream create t orders/#")?;
    run(&new, &format!("restore {file}"))?;
    fill(&new, "orders/a")?;
    assert_eq!(show(&new)?["messages"], 14);

    run(&old, "stream delete t --yes")?;
    run(&old, "tenant set default TotalPersistentSessionSpaceBytes=1200kB")?;
    run(&old, "stream create live live/# --max-size 1MB")?;
    fill(&old, "live/a")?;
    wait_until("the node knows the stream", LIMIT, || Ok(old.get("/metrics")?.1.contains("stream=\"live\"")))?;
    let (is_done, why) = old.run(&["restore", &file, "--only", "streams:t"])?;
    assert!(!is_done && why.contains("does not fit the quota"), "{why}");
    Ok(())
}

#[test]
fn a_restore_brings_a_deleted_stream_back_and_warns_of_messages_that_are_too_old() -> io::Result<()> {
    let node = node()?;
    let [file, outdated] = ["1", "2"].map(|name| node.scratch().join(name).display().to_string());
    publish(node.mqtt(), 0..1)?;
    run(&node, &format!("backup create {file}"))?;
    assert!(run(&node, &format!("restore {file} --only streams"))?.contains("exists already"));
    run(&node, "stream delete t --yes")?;
    assert!(!run(&node, &format!("restore {file} --only streams"))?.contains("warning"));
    assert_eq!(show(&node)?["messages"], 20);

    run(&node, "stream change t --keep 1s")?;
    wait_until("a backup has messages that are too old", LIMIT, || {
        publish(node.mqtt(), 0..1)?;
        drop(fs::remove_file(&outdated));
        run(&node, &format!("backup create {outdated}"))?;
        wait_until("retention has removed the messages", LIMIT, || Ok(show(&node)?["messages"] == 0))?;
        run(&node, "stream delete t-restored --yes")?;
        Ok(run(&node, &format!("restore {outdated} --only streams:t"))?.contains("older than its `--keep`"))
    })
}

#[test]
fn a_restored_stream_gets_a_copy_from_the_same_backup_after_a_recovery() -> io::Result<()> {
    let (old, net, scratch) = (node()?, Net::loopback(3), TempDir::new()?);
    let file = old.scratch().join("backup").display().to_string();
    publish(old.mqtt(), 0..1)?;
    run(&old, &format!("backup create {file}"))?;
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, scratch.path(), LIMIT)?;
    insist(&cluster, 0, &format!("restore {file}"))?;
    cluster.kill(1).and_then(|()| cluster.kill(2))?;
    insist(&cluster, 0, "recover --yes")?;
    insist(&cluster, 0, &format!("restore {file} --only streams"))?;
    assert_eq!(get(&cluster, "/api/v1/streams/t-restored")?["messages"], 20);
    Ok(())
}

#[test]
fn a_group_outlasts_the_kill_of_a_node_with_a_worker_and_a_recovery() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, scratch.path(), LIMIT)?;
    insist(&cluster, 0, "stream create t dev/#")?;
    let (mut survivor, mut received) = (subscriber(cluster.mqtt(0), &clean("survivor"), GROUP)?, Received::default());
    let mut doomed = subscriber(cluster.mqtt(2), &clean("doomed"), GROUP)?;
    doomed.be_silent();
    wait_until("the second worker has partitions", LIMIT, || {
        let shown = get(&cluster, "/api/v1/streams/t")?;
        Ok(shown["groups"][0]["workers"].as_array().into_iter().flatten().all(|it| it["partitions"] == 8))
    })?;
    publish(cluster.mqtt(1), 0..5)?;
    doomed.wait("a message", |incoming| matches!(incoming, Incoming::Publish(_)).then_some(()))?;
    cluster.kill(2)?;
    received.until(&mut [&mut survivor], 0..5)?;

    cluster.kill(1)?;
    insist(&cluster, 0, "recover --yes")?;
    wait_until("the node is ready", LIMIT, || Ok(cluster.unready(0).is_none()))?;
    publish(cluster.mqtt(0), 5..8)?;
    // The node disconnects its workers if the recovery takes longer than 5 s.
    received
        .until(&mut [&mut survivor], 0..8)
        .or_else(|_| received.until(&mut [&mut subscriber(cluster.mqtt(0), &clean("survivor"), GROUP)?], 0..8))
}

#[test]
fn messages_since_a_recovery_can_be_read_in_pages_and_skipped() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, scratch.path(), LIMIT)?;
    insist(&cluster, 0, "stream create t dev/#")?;
    wait_until("the survivor has the stream", LIMIT, || Ok(get(&cluster, "/api/v1/streams/t")?["name"] == "t"))?;
    (1..3).try_for_each(|node| cluster.kill(node))?;
    insist(&cluster, 0, "recover --yes")?;
    wait_until("the node is ready", LIMIT, || Ok(cluster.unready(0).is_none()))?;
    publish(cluster.mqtt(0), 0..3)?;

    let path = "/api/v1/streams/t/messages?filter=dev/0&limit=1";
    let first = get(&cluster, path)?;
    let second = get(&cluster, &format!("{path}&after={}", first["next"].as_str().unwrap()))?;
    let [first, second] = [first, second].map(|page| page["messages"][0].clone());
    assert!(second["offset"].as_u64() > first["offset"].as_u64(), "{first} {second}");

    let group = "$share/stream:t:g@now/dev/0";
    subscriber(cluster.mqtt(0), &clean("worker"), group)?.disconnect()?;
    publish(cluster.mqtt(0), 3..4)?;
    for _ in 0..2 {
        let mut worker = connected(cluster.mqtt(0), &clean("worker"))?;
        worker.be_silent();
        worker.subscribe(group, 1)?;
        worker.message()?;
    }
    wait_until("the status warns", LIMIT, || Ok(cluster.run(0, &["status"])?.1.contains("hermod stream skip t g")))?;
    let (code, output) = cluster.run(0, &["stream", "skip", "t", "g"])?;
    assert_eq!(code, Some(0), "{output}");
    Ok(())
}

#[test]
fn a_change_that_loses_its_quorum_after_it_was_stored_succeeds_or_says_that_it_can_be_repeated() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, scratch.path(), LIMIT)?;
    insist(&cluster, 0, "stream create t dev/#")?;
    let change = ["stream", "change", "t", "--keep", "1h"];
    let (mut command, until) = (cluster.command(0, &change)?, Instant::now() + LIMIT);
    // The command ends about 50 ms after the change is stored, so this does not pause.
    loop {
        let has_ended = command.exited()?.is_some();
        if get(&cluster, "/api/v1/streams/t")?["keepSeconds"] == 3600 {
            break;
        }
        assert!(Instant::now() < until, "the change is not stored");
        if has_ended {
            // An election has made the command fail before it stored anything.
            assert!(!command.wait(LIMIT)?.success(), "{}", command.log());
            command = cluster.command(0, &change)?;
        }
    }
    (1..3).try_for_each(|node| cluster.stop(node))?;
    let (status, text) = (command.wait(LIMIT)?, command.log());
    assert!(status.success() || text.contains("safe to repeat"), "{text}");
    wait_until("the change is audited", LIMIT, || {
        let log = fs::read_to_string(cluster.log(0))?;
        Ok(log.contains("set the stream") || log.contains("tried to change the stream"))
    })?;
    (1..3).try_for_each(|node| cluster.resume(node))?;
    insist(&cluster, 0, &change.join(" "))
}

#[test]
fn a_worker_whose_node_stays_away_after_a_power_cut_holds_up_no_group() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, scratch.path(), LIMIT)?;
    insist(&cluster, 0, "stream create t dev/#")?;
    let _lost = subscriber(cluster.mqtt(2), &clean("lost"), GROUP)?;
    (0..3).try_for_each(|node| cluster.kill(node))?;
    (0..2).try_for_each(|node| cluster.launch(node))?;
    // After five minutes, the node counts as dead anyway.
    wait_until("the group has no worker", LIMIT / 2, || {
        let shown = cluster.json(0, "/api/v1/streams/t").unwrap_or_default();
        Ok(shown["groups"][0]["workers"].as_array().is_some_and(Vec::is_empty))
    })
}

#[test]
fn real_clients_read_as_a_group_with_both_kinds_of_session() -> io::Result<()> {
    if lacks(&[Program::MosquittoClients, Program::Python, Program::NodeJs]) {
        return Ok(());
    }
    let node = node()?;
    publish(node.mqtt(), 0..1)?;
    let (port, count) = (node.mqtt().port().to_string(), DEVICES.to_string());
    for session in ["clean", "persistent"] {
        let group = |client: &str| format!("$share/stream:t:{client}-{session}/dev/#");
        let mosquitto = format!("-h 127.0.0.1 -p {port} -q 1 -C {count} -F %t -i mosquitto -t {}", group("mosquitto"));
        let mosquitto: Vec<_> = mosquitto.split(' ').chain((session == "persistent").then_some("-c")).collect();
        for printed in [
            Tool::run("mosquitto_sub", &mosquitto)?,
            Tool::run(python(), &[&script("paho_worker.py"), &port, &group("paho"), session, &count])?,
            Tool::run("node", &[&script("mqttjs_worker.js"), &port, &group("js"), session, &count])?,
        ] {
            assert!((0..DEVICES).all(|device| printed.contains(&format!("dev/{device}\n"))), "{session}: {printed}");
        }
    }
    Ok(())
}

#[test]
fn a_deleted_tenant_gets_a_stream_only_from_a_restore() -> io::Result<()> {
    let (node, scratch) = (node()?, TempDir::new()?);
    let file = scratch.path().join("acme.backup");
    let create = |name| node.run(&["stream", "create", name, "dev/#", "--max-size", "1MB", "--tenant", "acme"]);
    assert!(create("old")?.0);
    run(&node, &format!("backup create {} --tenant acme", file.display()))?;
    run(&node, "tenant delete acme --yes")?;
    let (is_created, why) = create("new")?;
    assert!(!is_created && why.contains("was deleted"), "{why}");
    run(&node, &format!("restore {} --tenant acme", file.display()))?;
    run(&node, "stream show old --tenant acme")?;
    run(&node, "tenant unset acme Enabled")?;
    assert!(create("new")?.0);
    Ok(())
}

#[test]
fn the_configuration_creates_the_stream_of_a_deleted_tenant_only_when_it_is_enabled_again() -> io::Result<()> {
    let top = "streams: {acme/t: {topics: 'dev/#'}, last: {topics: 'dev/#'}}\n".to_owned();
    let mut node = Node::start(NodeSetup { top, ..NodeSetup::default() })?;
    let until_created = |node: &Node| {
        wait_until("the file has created its streams", LIMIT, || Ok(node.run(&["stream", "show", "last"])?.0))
    };
    until_created(&node)?;
    run(&node, "stream show t --tenant acme")?;
    assert!(run(&node, "tenant delete acme --yes")?.contains("with 0 sessions, 1 stream and 0 retained messages"));
    assert!(run(&node, "stream delete last --yes")?.contains("a restart creates it again"));
    node.restart()?;
    until_created(&node)?;
    let (exists, text) = node.run(&["stream", "show", "t", "--tenant", "acme"])?;
    assert!(!exists && text.contains("there is no stream"), "{text}");
    run(&node, "tenant unset acme Enabled")?;
    wait_until("the stream exists again", LIMIT, || Ok(node.run(&["stream", "show", "t", "--tenant", "acme"])?.0))
}

#[test]
fn the_declared_stream_and_the_bridge_of_a_deleted_tenant_get_the_first_message_of_its_successor() -> io::Result<()> {
    let bridge = format!(
        "{{tenant: acme, remote: {{url: 'mqtt://127.0.0.1:{}'}}, topics: [{{topic: a}}]}}",
        hermod_tests::free_port()?
    );
    let top = format!("streams: {{acme/t: {{topics: a, maxSize: 1MB}}}}\nbridges: {{far: {bridge}}}\n");
    let node = Node::start(NodeSetup { top, ..NodeSetup::default() })?;
    let figure = |command, path| -> io::Result<Option<u64>> {
        Ok(serde_json::from_str::<Value>(&run(&node, command)?)?.pointer(path).and_then(Value::as_u64))
    };
    for round in 0..2 {
        let message = r#"{"topic": "a", "payload": "x", "qos": 1}"#;
        assert_eq!(
            node.ask("POST /api/v1/publish?tenant=acme", &[("Content-Type", "application/json")], message)?.0,
            200
        );
        assert_eq!(figure("stream show t --tenant acme --json", "/messages")?, Some(1));
        wait_until("the bridge has the message", LIMIT, || Ok(figure("bridges --json", "/0/messages")? == Some(1)))?;
        run(&node, &format!("backup create {round}.backup --tenant acme"))?;
        run(&node, "tenant delete acme --yes")?;
        wait_until("the queue is gone", LIMIT, || Ok(figure("bridges --json", "/0/messages")? == Some(0)))?;
        run(&node, "tenant set acme Enabled=new")?;
    }
    run(&node, "restore 1.backup --tenant acme")?;
    assert_eq!(figure("stream show t --tenant acme --json", "/messages")?, Some(1), "the empty stream gives way");
    Ok(())
}

#[test]
fn one_bad_message_costs_one_message_and_commands_say_what_they_discard() -> io::Result<()> {
    let node = node()?;
    let mut device = Client::connect(node.mqtt(), &clean("meter"))?;
    device.publish("dev/meter", "bad", 1, false)?;
    assert!(!node.run(&["stream", "skip", "t", "g"])?.0);
    for _ in 0..2 {
        let mut worker = connected(node.mqtt(), &clean("worker"))?;
        worker.be_silent();
        worker.subscribe(GROUP, 1)?;
        assert_eq!(worker.message()?.payload, "bad");
    }
    publish(node.mqtt(), 0..2)?;
    wait_until("the status warns", LIMIT, || Ok(node.run(&["status"])?.1.contains("hermod stream skip t g")))?;
    let shown = run(&node, "stream show t")?;
    assert!(shown.contains("failed 2 times at offset 0") && shown.contains("dev/meter  bad"), "{shown}");
    subscriber(node.mqtt(), &clean("namesake"), "$share/stream:t:g/other")?.disconnect()?;
    let (is_done, why) = node.run(&["stream", "skip", "t", "g"])?;
    assert!(!is_done && why.contains("--filter"), "{why}");
    let delete = ["stream", "delete", "t", "--group", "g", "--filter", "other", "--yes"];
    wait_until("the other group is deleted", LIMIT, || Ok(node.run(&delete)?.0))?;
    assert!(run(&node, "stream skip t g")?.contains("from client \"meter\""));
    let mut worker = subscriber(node.mqtt(), &clean("worker"), GROUP)?;
    Received::default().until(&mut [&mut worker], 0..2)?;
    wait_until("the position is stored", LIMIT, || Ok(show(&node)?["groups"][0]["waiting"] == 0))?;
    worker.disconnect()?;

    publish(node.mqtt(), 2..3)?;
    assert!(run(&node, "stream seek t g --to now")?.contains("discarded 20 messages that the group g has not read"));
    assert_eq!(show(&node)?["groups"][0]["lost"], 21);
    assert_eq!(node.metric("hermod_messages_dropped_total{cause=\"stream_skipped\"}")?, 21.0);
    assert!(!run(&node, "stream seek t g --to first")?.contains("discarded"));
    let changed = run(&node, "stream change t dev/# other/# --keep 1h")?;
    assert!(!changed.contains("outside its filter") && !changed.contains("discarded"), "{changed}");
    for _ in 0..6 {
        device.publish("dev/meter", &"x".repeat(200_000), 1, false)?;
    }
    assert!(run(&node, "stream change t --max-size 1MB")?.contains("discarded 63 messages"));
    wait_until("retention has removed them", LIMIT, || Ok(show(&node)?["groups"][0]["lost"] == 21 + 63))?;
    assert!(run(&node, "stream delete t --yes")?.contains("including 4 messages that the group g has not read"));
    Ok(())
}

#[test]
fn a_declared_stream_gets_the_first_message_and_one_that_does_not_fit_raises_an_alarm() -> io::Result<()> {
    let top = "streams: {big: {topics: a, maxSize: 900TB}, t: {topics: 'dev/#'}}\n".to_owned();
    let node = Node::start(NodeSetup { top, ..NodeSetup::default() })?;
    assert_eq!(Client::connect(node.mqtt(), &clean("a"))?.publish("dev/a", "first", 1, false)?, 0);
    assert_eq!(show(&node)?["messages"], 1);
    let (is_well, status) = node.run(&["status"])?;
    assert!(!is_well && status.contains("the declared stream big can't be created"), "{status}");
    run(&node, "stream create big a --max-size 1MB")?;
    wait_until("the alarm ends", LIMIT, || Ok(node.run(&["status"])?.0))
}

#[test]
fn messages_have_the_right_date_when_the_clock_of_the_cluster_is_off_and_keep_it_in_a_restore() -> io::Result<()> {
    let (mut node, new) = (node()?, Node::start_default()?);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_err(io::Error::other)?.as_millis() as u64;
    // The node has first started with a date that was 30 days ahead.
    node.daemon().kill()?;
    fs::write(node.data_dir().join("clock"), format!("hermod-clock 1\ntime {}\nwall {now}\n", now + 30 * 86_400_000))?;
    node.restart()?;
    let newest = |node: &Node| -> io::Result<Option<u64>> {
        let printed = run(node, "stream read t --from -1h --limit 0 --json")?;
        Ok(serde_json::from_str::<Value>(printed.lines().last().unwrap_or_default())?["timeMillis"].as_u64())
    };
    let mut device = connected(node.mqtt(), &clean("meter"))?;
    wait_until("a message has today's date", LIMIT, || {
        device.publish("dev/a", "x", 1, false)?;
        Ok(newest(&node)?.is_some_and(|date| date.abs_diff(now) < 3_600_000))
    })?;
    let file = node.scratch().join("all.backup").display().to_string();
    run(&node, &format!("backup create {file}"))?;
    run(&new, &format!("restore {file}"))?;
    assert_eq!(newest(&new)?, newest(&node)?);
    Ok(())
}
