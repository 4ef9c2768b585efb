//! Tests of two clusters that began separately and then meet. If one of them is empty, it joins the other
//! automatically. If both have data, an operator sets the data of one cluster aside in an archive, and imports it into
//! the other cluster.

use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use hermod_tests::wire::{Connect, Level, Will};
use hermod_tests::{Client, Node, tenant_logins, wait_until};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, io, thread};
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(300);
const HALVES: [[usize; 2]; 2] = [[0, 1], [2, 3]];

fn persistent(at: SocketAddr, client_id: &str) -> io::Result<Client> {
    Client::connect(at, &Connect::persistent(Level::V5, client_id))
}

/// Connects a client whose will is its client id.
fn with_will(at: SocketAddr, connect: Connect<'_>) -> io::Result<Client> {
    let will = Some(Will { topic: "wills", payload: connect.client_id, delay: 0 });
    Client::connect(at, &Connect { will, ..connect })
}

fn publish(at: SocketAddr, topic: &str, payload: &str, retain: bool) -> io::Result<()> {
    let code = Client::connect(at, &Connect::clean(Level::V5, "publisher"))?.publish(topic, payload, 1, retain)?;
    assert!(code < 0x80, "the broker refused a message with code {code:#04x}");
    Ok(())
}

/// Publishes rising numbers until `stop` is set, and repeats each until it is acknowledged. Sets `begun` after the
/// first acknowledgement. Returns the acknowledged numbers in order.
fn publish_numbers(at: SocketAddr, half: usize, begun: &AtomicBool, stop: &AtomicBool) -> Vec<String> {
    let (mut acknowledged, mut number) = (Vec::new(), 0);
    let connect = Connect::clean(Level::V5, if half == 0 { "numbers-0" } else { "numbers-1" });
    let mut client = None;
    while !stop.load(Ordering::Relaxed) {
        if client.is_none() {
            client = Client::connect(at, &connect).ok();
        }
        let payload = number.to_string();
        match client.as_mut().map(|client| client.publish(&format!("numbers/{half}"), &payload, 1, false)) {
            Some(Ok(code)) if code < 0x80 => {
                acknowledged.push(payload);
                number += 1;
                begun.store(true, Ordering::Relaxed);
            }
            // The broker may have stored the message, although its acknowledgement did not arrive.
            Some(Err(_)) => client = None,
            Some(Ok(_)) => {}
            None => thread::sleep(Duration::from_millis(20)),
        }
    }
    acknowledged
}

/// Starts two clusters of two nodes that don't know of each other.
fn apart<'a>(net: &'a Net, scratch: &TempDir) -> io::Result<Cluster<'a>> {
    let setup = ClusterSetup { voters: 3, ..ClusterSetup::of(4)? };
    let mut cluster = Cluster::prepare(net, setup, scratch.path())?;
    for half in HALVES {
        for node in half {
            cluster.launch_with_seeds(node, &half)?;
        }
    }
    for node in 0..4 {
        wait_until("all nodes serve", LIMIT, || Ok(cluster.get(node, "/ready").is_ok_and(|(code, _)| code == 200)))?;
    }
    Ok(cluster)
}

/// Restarts a node with the addresses of all nodes, so that the two clusters meet.
fn meet(cluster: &mut Cluster) -> io::Result<()> {
    cluster.kill(1).and_then(|()| cluster.launch(1))
}

/// Runs `hermod archive` with the configuration of a node.
fn archive(cluster: &Cluster, node: usize, action: &[&str]) -> io::Result<String> {
    let (code, text) = cluster.run(node, &[&["archive"], action].concat())?;
    if code == Some(0) { Ok(text) } else { Err(io::Error::other(text)) }
}

/// Waits until one of the clusters refuses to store new messages, because both have data. Returns the number of that
/// cluster.
fn refuses(cluster: &Cluster) -> io::Result<usize> {
    let mut found = None;
    wait_until("one cluster refuses messages and names the remedy", LIMIT, || {
        let says = |node: &usize| {
            cluster.get(*node, "/ready").is_ok_and(|(code, body)| code == 503 && body.contains("hermod archive create"))
        };
        found = HALVES.iter().position(|half| half.iter().all(says));
        Ok(found.is_some())
    })?;
    found.ok_or_else(|| io::Error::other("neither cluster refuses messages"))
}

#[test]
fn an_import_adds_a_bridge_only_after_the_sessions_that_get_its_messages() -> io::Result<()> {
    let (net, scratch, centre) = (Net::loopback(2), TempDir::new()?, Node::start_default()?);
    let mut cluster = Cluster::prepare(&net, ClusterSetup { voters: 1, ..ClusterSetup::of(2)? }, scratch.path())?;
    for (node, client_id) in ["stays", "archived"].into_iter().enumerate() {
        cluster.launch_with_seeds(node, &[node])?;
        wait_until("the node serves", LIMIT, || Ok(cluster.get(node, "/ready").is_ok_and(|(code, _)| code == 200)))?;
        persistent(cluster.mqtt(node), client_id)?.subscribe("commands/#", 1)?;
    }
    let file = scratch.path().join("centre.yml");
    let topics = "[{topic: 'commands/#', direction: in}]";
    fs::write(&file, format!("{{remote: {{url: 'mqtt://{}'}}, topics: {topics}}}", centre.mqtt()))?;
    let set = ["bridges", "set", "centre", &file.to_string_lossy()];
    wait_until("the bridge is set", LIMIT, || Ok(cluster.run(1, &set)?.0 == Some(0)))?;
    meet(&mut cluster)?;
    wait_until("the archives exist", LIMIT, || Ok(archive(&cluster, 1, &["create", "--yes"]).is_ok()))?;
    wait_until("the node has joined", LIMIT, || Ok(cluster.run(1, &["client", "stays"])?.0 == Some(0)))?;

    let listed = archive(&cluster, 1, &["list"])?;
    let metadata = listed.lines().find(|line| line.contains(" dist range ")).and_then(|line| line.split(' ').next());
    // An unknown archive stops the import at the point where it would add sessions.
    let stopped = ["archive", "import", "--metadata", metadata.ok_or(io::ErrorKind::NotFound)?, "93ac7ef97f89caa7.1"];
    wait_until("the import stops", LIMIT, || Ok(cluster.run(1, &stopped)?.1.contains("has no archive")))?;
    assert_eq!(cluster.run(1, &["bridges"])?.1, "the cluster has no bridge\n");
    wait_until("the archives are imported", LIMIT, || Ok(archive(&cluster, 1, &["import", "--metadata"]).is_ok()))?;
    wait_until("the bridge is back", LIMIT, || Ok(cluster.run(0, &["bridges"])?.1.contains("centre")))
}

/// Starts two clusters of one node, each with a persistent session.
fn two_nodes_apart<'a>(net: &'a Net, scratch: &TempDir) -> io::Result<Cluster<'a>> {
    let mut cluster = Cluster::prepare(net, ClusterSetup { voters: 1, ..ClusterSetup::of(2)? }, scratch.path())?;
    for (node, client_id) in ["stays", "archived"].into_iter().enumerate() {
        cluster.launch_with_seeds(node, &[node])?;
        wait_until("the node serves", LIMIT, || Ok(cluster.get(node, "/ready").is_ok_and(|(code, _)| code == 200)))?;
        persistent(cluster.mqtt(node), client_id)?.disconnect()?;
    }
    Ok(cluster)
}

/// Archives the data of the second node of [`two_nodes_apart`], and imports it into the cluster of the first one.
fn import_second_node(cluster: &mut Cluster) -> io::Result<()> {
    meet(cluster)?;
    wait_until("the archives exist", LIMIT, || Ok(archive(cluster, 1, &["create", "--yes"]).is_ok()))?;
    wait_until("the node has joined", LIMIT, || Ok(cluster.run(1, &["client", "stays"])?.0 == Some(0)))?;
    wait_until("the archives are imported", LIMIT, || Ok(archive(cluster, 1, &["import", "--metadata"]).is_ok()))
}

#[test]
fn a_repeated_import_does_not_move_a_group_back() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let mut cluster = two_nodes_apart(&net, &scratch)?;
    let create = ["stream", "create", "t", "queued/#", "--max-size", "1MB"];
    wait_until("the stream exists", LIMIT, || Ok(cluster.run(1, &create)?.0 == Some(0)))?;
    let mut worker = Client::connect(cluster.mqtt(1), &Connect::clean(Level::V5, "worker"))?;
    worker.subscribe("$share/stream:t:db/#", 1)?;
    worker.disconnect()?;
    publish(cluster.mqtt(1), "queued/1", "unread", false)?;
    import_second_node(&mut cluster)?;

    let list = cluster.run(1, &["stream", "list"])?.1;
    let copy = list.split_whitespace().find(|word| word.starts_with("t-archived-")).expect(&list);
    let waiting = || -> io::Result<Option<u64>> {
        let shown: serde_json::Value = serde_json::from_str(&cluster.run(1, &["stream", "show", copy, "--json"])?.1)?;
        Ok(shown["groups"][0]["waiting"].as_u64())
    };
    assert_eq!(waiting()?, Some(1));
    assert_eq!(cluster.run(1, &["stream", "seek", copy, "db", "--to", "now", "--yes"])?.0, Some(0));
    archive(&cluster, 1, &["import"])?;
    assert_eq!(waiting()?, Some(0));
    Ok(())
}

#[test]
fn an_import_skips_a_bridge_that_would_take_the_remote_session_of_another_one() -> io::Result<()> {
    let (net, scratch, centre) = (Net::loopback(2), TempDir::new()?, Node::start_default()?);
    let mut cluster = two_nodes_apart(&net, &scratch)?;
    let file = scratch.path().join("centre.yml");
    fs::write(
        &file,
        format!("{{remote: {{url: 'mqtt://{}', clientId: site}}, topics: [{{topic: up}}]}}", centre.mqtt()),
    )?;
    for (node, name) in ["kept", "rival"].into_iter().enumerate() {
        let set = ["bridges", "set", name, &file.to_string_lossy()];
        wait_until("the bridge is set", LIMIT, || Ok(cluster.run(node, &set)?.0 == Some(0)))?;
    }
    import_second_node(&mut cluster)?;
    let told = archive(&cluster, 1, &["import", "--metadata"])?;
    assert!(told.contains("skipped bridge \"rival\" with its client id"), "{told}");
    Ok(())
}

#[test]
fn a_repeated_import_needs_no_quota_for_the_messages_that_it_has_added() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let mut cluster = two_nodes_apart(&net, &scratch)?;
    let create = ["stream", "create", "t", "queued/#", "--max-size", "3MB"];
    wait_until("the stream exists", LIMIT, || Ok(cluster.run(1, &create)?.0 == Some(0)))?;
    for number in 0..18 {
        publish(cluster.mqtt(1), &format!("queued/{number}"), &"x".repeat(100_000), false)?;
    }
    import_second_node(&mut cluster)?;
    let limit = ["tenant", "set", "default", "TotalPersistentSessionSpaceBytes=3MB"];
    wait_until("the quota is set", LIMIT, || Ok(cluster.run(1, &limit)?.0 == Some(0)))?;
    archive(&cluster, 1, &["import"]).map(drop)
}

#[test]
fn an_import_skips_the_queue_of_a_different_bridge_with_the_same_name() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let centres = [Node::start_default()?, Node::start_default()?];
    let mut cluster = two_nodes_apart(&net, &scratch)?;
    let file = scratch.path().join("centre.yml");
    for (node, name, centre) in [(0, "other", 0), (1, "other", 1), (0, "same", 0), (1, "same", 0)] {
        let remote = format!("{{url: 'mqtt://{}', clientId: {name}{node}}}", centres[centre].mqtt());
        fs::write(&file, format!("{{remote: {remote}, topics: [{{topic: up}}]}}"))?;
        let set = ["bridges", "set", name, &file.to_string_lossy()];
        wait_until("the bridge is set", LIMIT, || Ok(cluster.run(node, &set)?.0 == Some(0)))?;
        let session = ["client", &format!("$bridge/{name}")];
        wait_until("the bridge has its session", LIMIT, || Ok(cluster.run(node, &session)?.0 == Some(0)))?;
    }
    import_second_node(&mut cluster)?;
    let told = archive(&cluster, 1, &["import"])?;
    assert!(told.contains("skipped the queue of the bridge \"other\"") && !told.contains("\"same\""), "{told}");
    Ok(())
}

#[test]
fn two_clusters_with_data_wait_for_an_operator_who_archives_one_and_imports_it() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(4), TempDir::new()?);
    let mut cluster = apart(&net, &scratch)?;
    let mut devices = Vec::new();
    for (half, [node, _]) in HALVES.into_iter().enumerate() {
        let at = cluster.mqtt(node);
        for name in ["back", "plain", "gone"] {
            devices.push(with_will(at, Connect::clean(Level::V5, &format!("{name}-{half}")))?);
        }
        devices.push(with_will(at, Connect::persistent(Level::V5, &format!("stored-{half}")))?);
        // Each cluster has a session of its own client, and one of a client that uses both clusters.
        for client_id in [&format!("of-{half}"), "of-both"] {
            let mut session = persistent(at, client_id)?;
            session.subscribe(&format!("queued/{half}"), 1)?;
            if client_id != "of-both" {
                session.subscribe(&format!("numbers/{half}"), 1)?;
            }
            session.disconnect()?;
        }
        let create = ["stream", "create", "t", "queued/#", "--max-size", "1MB"];
        wait_until("the stream exists", LIMIT, || Ok(cluster.run(node, &create)?.0 == Some(0)))?;
        publish(at, &format!("queued/{half}"), "before", false)?;
        publish(at, &format!("state/{half}"), "kept", true)?;
    }

    let (begun, stop) = ([const { AtomicBool::new(false) }; 2], AtomicBool::new(false));
    let (goes, acknowledged) = thread::scope(|scope| -> io::Result<(usize, Vec<Vec<String>>)> {
        let publishers: Vec<_> = HALVES
            .into_iter()
            .enumerate()
            .map(|(half, [node, _])| {
                let (at, begun, stop) = (cluster.mqtt(node), &begun[half], &stop);
                scope.spawn(move || publish_numbers(at, half, begun, stop))
            })
            .collect();
        // One cluster loses its majority when `meet` restarts a node, and may never accept messages again.
        let have_begun = || Ok(begun.iter().all(|begun| begun.load(Ordering::Relaxed)));
        let met = wait_until("both clusters acknowledge messages", LIMIT, have_begun)
            .and_then(|()| meet(&mut cluster))
            .and_then(|()| refuses(&cluster));
        stop.store(true, Ordering::Relaxed);
        let goes = met?;
        let join =
            |publisher: thread::ScopedJoinHandle<'_, _>| publisher.join().map_err(|_| io::Error::other("thread panic"));
        Ok((goes, publishers.into_iter().map(join).collect::<io::Result<_>>()?))
    })?;

    wait_until("the other cluster accepts messages", LIMIT, || {
        Ok(HALVES[1 - goes].iter().all(|node| cluster.get(*node, "/ready").is_ok_and(|(code, _)| code == 200)))
    })?;
    publish(cluster.mqtt(HALVES[1 - goes][1]), "state/meanwhile", "kept", true)?;
    wait_until("one cluster can't list the clients of the other", LIMIT, || {
        let (_, listed) = cluster.ask(HALVES[1 - goes][0], "GET /api/v1/clients", "")?;
        Ok(listed.contains("belongs to another cluster") && !listed.contains(&format!("of-{goes}")))
    })?;
    let [asked, other] = HALVES[goes];
    archive(&cluster, asked, &["create", "--yes"])?;
    cluster.wait_whole(LIMIT)?;
    devices.push(with_will(cluster.mqtt(asked), Connect::clean(Level::V5, &format!("back-{goes}")))?);
    // These connections leave no trace in the session store.
    for (name, node) in [("plain", other), ("stored", asked)] {
        devices.push(Client::connect(cluster.mqtt(node), &Connect::clean(Level::V5, &format!("{name}-{goes}")))?);
    }
    let mut watcher = persistent(cluster.mqtt(asked), "watcher")?;
    watcher.subscribe("wills", 1)?;
    for _ in 0..2 {
        let told = archive(&cluster, asked, &["import"])?;
        assert!(told.contains("was imported") && told.contains("can bring back deleted sessions"), "{told}");
        let mut list = String::new();
        wait_until("the sessions have a leader", LIMIT, || {
            list = cluster.run(asked, &["stream", "list"])?.1;
            Ok(!list.contains("no range of the sessions answers"))
        })?;
        let copy = list.split_whitespace().find(|word| word.starts_with("t-archived-")).expect(&list);
        let archived = cluster.run(asked, &["stream", "read", copy])?.1;
        assert!(archived.lines().count() == 1 && archived.contains(&format!("queued/{goes}  before")), "{archived}");
    }
    assert_eq!(watcher.message()?.payload, format!("gone-{goes}"), "only the will of the absent client is published");
    let outdated = |node| -> io::Result<u64> {
        let (_, metrics) = cluster.get(node, "/metrics")?;
        let line = metrics.lines().find_map(|line| line.split_once("{cause=\"will_outdated\"} "));
        Ok(line.and_then(|(_, count)| count.parse().ok()).unwrap_or(0))
    };
    assert_eq!((0..4).map(outdated).sum::<io::Result<u64>>()?, 3, "the wills of the other clients are counted");

    for half in 0..2 {
        publish(cluster.mqtt(3 - half), &format!("queued/{half}"), "after", false)?;
    }
    for (half, acknowledged) in acknowledged.into_iter().enumerate() {
        assert!(!acknowledged.is_empty());
        // The client connects to a node of the other cluster.
        let mut session = persistent(cluster.mqtt(2 - 2 * half), &format!("of-{half}"))?;
        assert!(session.session_present());
        let (mut numbers, mut others) = (Vec::new(), Vec::new());
        let expected: BTreeSet<&String> = acknowledged.iter().collect();
        while others.len() < 2 || !expected.iter().all(|number| numbers.contains(*number)) {
            let message = session.message()?;
            match message.topic.as_str() {
                topic if topic == format!("numbers/{half}") => {
                    if !numbers.contains(&message.payload) {
                        numbers.push(message.payload);
                    }
                }
                _ => others.push(message.payload),
            }
        }
        assert_eq!(others, ["before", "after"]);
        assert!(numbers.is_sorted_by_key(|number| number.parse::<u64>().ok()), "{numbers:?}");
    }
    let mut both = persistent(cluster.mqtt(1), "of-both")?;
    assert!(both.session_present());
    let got: BTreeSet<(String, String)> = both.messages(4)?.into_iter().collect();
    let expected = ["queued/0", "queued/1"].map(|topic| ["before", "after"].map(|when| (topic.into(), when.into())));
    assert_eq!(got, expected.into_iter().flatten().collect());
    for node in 0..4 {
        let mut subscriber = Client::connect(cluster.mqtt(node), &Connect::clean(Level::V5, "reader"))?;
        subscriber.subscribe("state/+", 1)?;
        let kept: BTreeSet<_> = subscriber.messages(3)?.into_iter().map(|(topic, _)| topic).collect();
        assert_eq!(kept, ["state/0", "state/1", "state/meanwhile"].map(String::from).into());
    }
    assert_eq!(watcher.drain()?, []);
    Ok(())
}

#[test]
fn a_cluster_without_data_joins_the_other_one_by_itself() -> io::Result<()> {
    for full in 0..2 {
        let (net, scratch) = (Net::loopback(4), TempDir::new()?);
        let mut cluster = apart(&net, &scratch)?;
        let at = cluster.mqtt(HALVES[full][0]);
        let mut session = persistent(at, "kept")?;
        session.subscribe("queued", 1)?;
        session.disconnect()?;
        publish(at, "queued", "before", false)?;
        // Clients without a persistent session don't prevent their cluster from joining the other one.
        let mut live = Client::connect(cluster.mqtt(HALVES[1 - full][1]), &Connect::clean(Level::V5, "live"))?;
        live.subscribe("live", 1)?;
        meet(&mut cluster)?;
        cluster.wait_whole(LIMIT)?;
        let mut session = persistent(cluster.mqtt(HALVES[1 - full][0]), "kept")?;
        assert!(session.session_present());
        assert_eq!(session.messages(1)?, [("queued".to_owned(), "before".to_owned())]);
    }
    Ok(())
}

#[test]
fn a_cluster_with_only_an_empty_declared_stream_joins_the_other_one_and_creates_the_stream_there() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let mut cluster = Cluster::prepare(&net, ClusterSetup { voters: 1, ..ClusterSetup::of(2)? }, scratch.path())?;
    cluster.launch_with_seeds(0, &[0])?;
    cluster.change_arguments(vec!["-Dstreams={t: {topics: data, maxSize: 1MB}}".to_owned()]);
    cluster.launch_with_seeds(1, &[1])?;
    for node in 0..2 {
        wait_until("the node serves", LIMIT, || Ok(cluster.get(node, "/ready").is_ok_and(|(code, _)| code == 200)))?;
    }
    persistent(cluster.mqtt(0), "stays")?.disconnect()?;
    // The node with the stream keeps running, so that no start creates the stream again.
    cluster.change_arguments(Vec::new());
    cluster.kill(0).and_then(|()| cluster.launch(0))?;
    wait_until("the stream is in the cluster with the session", LIMIT, || {
        for node in 0..2 {
            let body = cluster.get(node, "/ready").map(|(_, body)| body).unwrap_or_default();
            assert!(!body.contains("hermod archive create"), "{body}");
        }
        let has_joined = cluster.run(1, &["client", "stays"])?.0 == Some(0);
        Ok(has_joined && cluster.run(0, &["stream", "show", "t"])?.0 == Some(0))
    })
}

#[test]
fn a_cluster_gives_up_its_acl_rules_only_if_an_operator_says_so() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(4), TempDir::new()?);
    let mut cluster = apart(&net, &scratch)?;
    assert_eq!(cluster.ask(0, "PUT /api/v1/acl", r#"{"rules": "topic own/#"}"#)?.0, 200);
    persistent(cluster.mqtt(2), "kept")?.disconnect()?;
    meet(&mut cluster)?;
    assert_eq!(refuses(&cluster)?, 0);
    assert_eq!(cluster.ask(0, "POST /api/v1/bans", r#"{"kind": "client", "value": "thief"}"#)?.0, 200);
    let mut text = String::new();
    wait_until("the archive is created", LIMIT, || {
        Ok(archive(&cluster, 0, &["create", "--yes"]).map(|shown| text = shown).is_ok())
    })?;
    assert!(text.contains("ACL rules stop applying") && text.contains("thief"), "{text}");
    cluster.wait_whole(LIMIT)?;
    assert!(persistent(cluster.mqtt(1), "kept")?.session_present());
    Ok(())
}

#[test]
fn an_archived_subscriber_gets_the_archived_wills_however_long_the_import_takes() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let mut cluster = Cluster::prepare(&net, ClusterSetup { voters: 1, ..ClusterSetup::of(2)? }, scratch.path())?;
    for node in 0..2 {
        cluster.launch_with_seeds(node, &[node])?;
        wait_until("the node serves", LIMIT, || Ok(cluster.get(node, "/ready").is_ok_and(|(code, _)| code == 200)))?;
    }
    persistent(cluster.mqtt(0), "other")?.disconnect()?;
    // The archive is ordered by client id, and the first request ends among the meters.
    let at = cluster.mqtt(1);
    let _devices =
        [with_will(at, Connect::persistent(Level::V5, "a"))?, with_will(at, Connect::clean(Level::V5, "clean"))?];
    (10..50).try_for_each(|number| persistent(at, &format!("m{number}"))?.disconnect())?;
    let mut watcher = persistent(at, "watcher")?;
    watcher.subscribe("wills", 1)?;
    watcher.disconnect()?;
    cluster.kill(0).and_then(|()| cluster.launch(0))?;
    wait_until("the clusters have met", LIMIT, || Ok(archive(&cluster, 1, &["create", "--yes"]).is_ok()))?;
    wait_until("the node has joined", LIMIT, || Ok(cluster.run(1, &["client", "other"])?.0 == Some(0)))?;

    let listed = archive(&cluster, 1, &["list"])?;
    let sessions = listed.lines().find_map(|line| Some(line.split_once("  inbox ")?.0)).expect(&listed);
    let first_part = format!("POST /recovery/archive/import?replica={sessions}");
    wait_until("the import has begun", LIMIT, || Ok(cluster.ask(1, &first_part, "")?.0 == 200))?;
    // This will falls due later than one that the import has added.
    let mut observer = Client::connect(cluster.mqtt(0), &Connect::clean(Level::V5, "observer"))?;
    observer.subscribe("later", 1)?;
    let will = Some(Will { topic: "later", payload: "due", delay: 6 });
    drop(Client::connect(cluster.mqtt(0), &Connect { will, ..Connect::persistent(Level::V5, "timer") })?);
    observer.message()?;

    archive(&cluster, 1, &["import"])?;
    let got = persistent(cluster.mqtt(0), "watcher")?.messages(2)?;
    assert_eq!(
        got.into_iter().map(|(_, payload)| payload).collect::<BTreeSet<_>>(),
        ["a", "clean"].map(String::from).into()
    );
    Ok(())
}

#[test]
fn an_import_skips_deleted_tenants_even_if_their_names_are_in_use_again() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let setup = ClusterSetup { voters: 1, arguments: tenant_logins()?, ..ClusterSetup::of(2)? };
    let mut cluster = Cluster::prepare(&net, setup, scratch.path())?;
    let until_done = |cluster: &Cluster<'_>, command: &str| -> io::Result<String> {
        let (arguments, mut told): (Vec<_>, _) = (command.split(' ').collect(), String::new());
        wait_until(command, LIMIT, || {
            let (code, text) = cluster.run(1, &arguments)?;
            told.push_str(&text);
            Ok(code == Some(0))
        })?;
        Ok(told)
    };
    let device = |at: SocketAddr, tenant: &str| {
        Client::connect(at, &Connect { login: Some((tenant, "secret")), ..Connect::persistent(Level::V5, "device") })
    };
    for node in 0..2 {
        cluster.launch_with_seeds(node, &[node])?;
        wait_until("the node serves", LIMIT, || Ok(cluster.get(node, "/ready").is_ok_and(|(code, _)| code == 200)))?;
    }
    // The cluster that stays can delete only tenants that it knows.
    for tenant in ["gone", "reused", "other"] {
        device(cluster.mqtt(0), tenant)?.disconnect()?;
    }
    for tenant in ["gone", "reused", "kept"] {
        until_done(&cluster, &format!("stream create t meter --max-size 1MB --tenant {tenant}"))?;
        let mut client = device(cluster.mqtt(1), tenant)?;
        assert!(client.publish("meter", "42", 1, true)? < 0x80);
        client.disconnect()?;
    }
    let (centre, file) = (Node::start_default()?, scratch.path().join("centre.yml"));
    let rest = "tenant: gone, topics: [{topic: 'commands/#', direction: in}]";
    fs::write(&file, format!("{{remote: {{url: 'mqtt://{}'}}, {rest}}}", centre.mqtt()))?;
    until_done(&cluster, &format!("bridges set centre {}", file.display()))?;
    cluster.kill(0).and_then(|()| cluster.launch(0))?;
    until_done(&cluster, "archive create --yes")?;
    until_done(&cluster, "client device --tenant other")?;
    for command in ["tenant delete gone --yes", "tenant delete reused --yes", "tenant set reused Enabled=true"] {
        until_done(&cluster, command)?;
    }

    let told = until_done(&cluster, "archive import --metadata")?;
    assert_eq!(cluster.run(1, &["bridges"])?.1, "the cluster has no bridge\n");
    for (tenant, is_imported) in [("gone", false), ("reused", false), ("kept", true)] {
        let has_session = cluster.run(1, &["client", "device", "--tenant", tenant])?.0 == Some(0);
        let has_stream = cluster.run(1, &["stream", "list", "--tenant", tenant])?.1.contains("t-archived-");
        let retained = cluster.ask(1, &format!("GET /api/v1/retained?filter=%23&tenant={tenant}"), "")?.1;
        assert_eq!([has_session, has_stream, retained.contains("meter")], [is_imported; 3], "{tenant}");
        assert_eq!(told.contains(&format!("deleted tenant {tenant:?}")), !is_imported, "{told}");
    }

    // The operator can import a tenant nevertheless, but only one that is enabled again.
    for (tenant, is_imported) in [("gone", false), ("reused", true)] {
        until_done(&cluster, &format!("archive import --reused-tenant {tenant}"))?;
        assert_eq!(cluster.run(1, &["client", "device", "--tenant", tenant])?.0 == Some(0), is_imported, "{tenant}");
    }
    Ok(())
}

#[test]
fn an_import_skips_tenants_that_the_archived_cluster_has_deleted() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let setup = ClusterSetup { voters: 1, arguments: tenant_logins()?, ..ClusterSetup::of(2)? };
    let mut cluster = Cluster::prepare(&net, setup, scratch.path())?;
    let until_done = |cluster: &Cluster<'_>, command: &str| {
        let arguments: Vec<_> = command.split(' ').collect();
        wait_until(command, LIMIT, || Ok(cluster.run(1, &arguments)?.0 == Some(0)))
    };
    let store = |at: SocketAddr, tenant: &str, topic: &str| {
        let connect = Connect { login: Some((tenant, "secret")), ..Connect::clean(Level::V5, "device") };
        let publish = || Client::connect(at, &connect)?.publish(topic, "42", 1, true);
        wait_until("the message is retained", LIMIT, || Ok(publish().is_ok_and(|code| code < 0x80)))
    };
    let has_meter = |cluster: &Cluster<'_>| -> io::Result<bool> {
        Ok(cluster.ask(1, "GET /api/v1/retained?filter=%23&tenant=reused", "")?.1.contains("meter"))
    };
    for node in 0..2 {
        cluster.launch_with_seeds(node, &[node])?;
        ["moved", "reused"].into_iter().try_for_each(|tenant| store(cluster.mqtt(node), tenant, "first"))?;
    }
    for command in ["tenant delete moved --yes", "tenant delete reused --yes", "tenant set reused Enabled=true"] {
        until_done(&cluster, command)?;
    }
    store(cluster.mqtt(1), "reused", "meter")?;
    cluster.kill(0).and_then(|()| cluster.launch(0))?;
    until_done(&cluster, "archive create --yes")?;

    until_done(&cluster, "archive import --metadata --reused-tenant moved")?;
    assert!(!has_meter(&cluster)?);
    // The deletion has disabled the tenant only in the archive.
    store(cluster.mqtt(1), "moved", "second")?;
    until_done(&cluster, "archive import --reused-tenant reused")?;
    assert!(has_meter(&cluster)?);
    Ok(())
}
