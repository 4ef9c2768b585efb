//! Tests of a cluster that has lost the majority of its nodes, and of a cluster whose majority needs the vote of a node
//! that an operator has evicted. `make lab` tests lost majorities under load.

use hermod_tests::lab::{Cluster, ClusterSetup, Net, STORES};
use hermod_tests::wire::{self, AckKind, Connect, Incoming, Level, Publish};
use hermod_tests::{Client, wait_until};
use std::path::Path;
use std::time::Duration;
use std::{fs, io};
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(300);

fn three<'n>(net: &'n Net, directory: &Path) -> io::Result<Cluster<'n>> {
    let setup = ClusterSetup::of(3)?;
    Cluster::start(net, setup, directory, LIMIT)
}

/// Repeats a command on a node until each store has a leader and `count` voters, and has finished changing them.
fn until_voters(cluster: &Cluster<'_>, node: usize, count: usize, command: &[&str]) -> io::Result<()> {
    wait_until("each store has the expected voters", LIMIT, || {
        cluster.run(node, command)?;
        let stores = cluster.json(node, "/cluster")?["stores"].take();
        Ok((0..STORES.len()).map(|store| &stores[store]["ranges"][0]).all(|range| {
            let is_settled = range["available"] == true && !range["why"].to_string().contains("a change of membership");
            is_settled && range["voters"].as_array().map(Vec::len) == Some(count)
        }))
    })
}

#[test]
fn the_last_of_three_goes_on_by_a_command_and_tells_who_may_miss_messages() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = three(&net, scratch.path())?;
    for (name, filter) in [("subscribed", Some("a/#")), ("idle", None)] {
        let session = Connect { clean: false, session_expiry: 3_600, ..Connect::clean(Level::V5, name) };
        let mut client = Client::connect(cluster.mqtt(0), &session)?;
        assert!(filter.map_or(Ok(0), |filter| client.subscribe(filter, 1))? < 0x80);
        client.disconnect()?;
    }
    let retained = r#"{"topic": "meter", "payload": "x", "qos": 1, "retain": true}"#;
    assert_eq!(cluster.ask(0, "POST /api/v1/publish?tenant=acme", retained)?.0, 200);
    cluster.kill(1)?;
    cluster.kill(2)?;
    // The surviving node had contact with the leaders a moment ago. The command must already report that they are lost.
    let (code, text) = cluster.run(0, &["recover", "--dry-run"])?;
    assert_eq!((code, text.matches("its majority is lost").count()), (Some(2), 3), "{text}");
    let (code, text) = cluster.run(0, &["recover", "--yes"])?;
    assert_eq!((code, text.matches("goes on as").count()), (Some(0), 3), "{text}");
    assert!(text.contains("sessions that may miss messages: subscribed\n"), "{text}");
    wait_until("the log reports the recovery of each store", LIMIT, || {
        let events = cluster.events(0, "rangeRecovered");
        Ok(STORES.iter().all(|store| events.iter().any(|event| event["store"] == *store)))
    })?;
    let metrics = cluster.get(0, "/metrics")?.1;
    assert!(
        hermod_tests::sample(&metrics, "hermod_range_last_recovery_timestamp_seconds{store=\"inbox\"}") > 0.0,
        "{metrics}"
    );
    let mut client = Client::connect(cluster.mqtt(0), &Connect::clean(Level::V5, "new"))?;
    assert_eq!(client.publish("a/b", "after", 1, true)?, 0);
    let archives = cluster.json(0, "/recovery/archives")?["archives"].take();
    let archive =
        archives.as_array().and_then(|all| all.iter().find(|it| it["store"] == "retain")?["replica"].as_str());
    let (_, text) = cluster.run(0, &["archive", "export", archive.ok_or(io::ErrorKind::NotFound)?])?;
    assert!(text.contains(r#""tenant":"acme""#), "{text}");

    cluster.launch(1)?;
    cluster.launch(2)?;
    cluster.wait_whole(LIMIT)?;
    wait_until("no write of the archives is missing", LIMIT, || {
        let (_, archives) = cluster.run(1, &["archive", "list"])?;
        Ok(archives.matches("the current data contains all of its writes").count() == 3)
    })
}

#[test]
fn a_recovery_that_loses_a_removal_raises_an_alarm_and_the_returning_node_names_the_user() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let setup = ClusterSetup { arguments: vec!["-Dauth.providers=clusterUsers".into()], ..ClusterSetup::of(3)? };
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    let until_says = |cluster: &Cluster<'_>, node, command: &str, wanted: &str| {
        let (arguments, mut seen): (Vec<_>, _) = (command.split(' ').collect(), String::new());
        let said = wait_until(command, LIMIT, || {
            seen = cluster.run(node, &arguments)?.1;
            Ok(seen.contains(wanted))
        });
        said.map_err(|error| io::Error::other(format!("{error}: {wanted:?} is missing in {seen}")))
    };
    wait_until("the log format lets the route store hold users", LIMIT, || {
        let nodes = cluster.json(0, "/cluster")?["nodes"].take();
        Ok(nodes.as_array().is_some_and(|nodes| nodes.iter().all(|node| node["logFormat"].as_u64() >= Some(5))))
    })?;
    let (code, text) = cluster.run(0, &["user", "add", "ann", "--generate", "--require-commit"])?;
    assert_eq!(code, Some(0), "{text}");
    until_says(&cluster, 0, "ban add user ann", "is banned")?;
    cluster.kill(0)?;
    cluster.wait_leader("dist", LIMIT)?;
    until_says(&cluster, 1, "user list", "ann")?;
    let (code, text) = cluster.run(1, &["user", "remove", "ann", "--require-commit"])?;
    assert_eq!(code, Some(0), "{text}");
    cluster.kill(1)?;
    cluster.kill(2)?;
    cluster.launch(0)?;
    until_says(&cluster, 0, "recover --dry-run", "the last surviving change")?;
    until_says(&cluster, 0, "recover --yes", "goes on as")?;
    until_says(&cluster, 0, "recover --report", "the last surviving change")?;
    let (_, text) = cluster.run(0, &["recover", "--report"])?;
    assert!(!text.contains("unknown number"), "a survivor that has restarted estimates the loss too: {text}");
    until_says(&cluster, 0, "status", "hermod recover --acknowledge")?;

    cluster.launch(1)?;
    wait_until("the returning node names the user", LIMIT, || {
        Ok(fs::read_to_string(cluster.log(1))?
            .lines()
            .any(|line| line.contains("revived users") && line.contains("ann")))
    })?;
    // The survivor's archive has the user, who is imported only on request.
    until_says(&cluster, 0, "user remove ann", "")?;
    until_says(&cluster, 0, "ban remove user ann", "")?;
    let archives = cluster.json(0, "/recovery/archives")?["archives"].take();
    let archive = archives.as_array().and_then(|all| all.iter().find(|it| it["store"] == "dist")?["replica"].as_str());
    let import = format!("archive import {}", archive.ok_or(io::ErrorKind::NotFound)?);
    until_says(&cluster, 0, &import, "only --metadata imports")?;
    until_says(&cluster, 0, &format!("{import} --metadata"), "added ban \"user/ann\"\nadded user \"ann\"")?;

    until_says(&cluster, 1, "status", "the last surviving change")?;
    until_says(&cluster, 1, "recover --acknowledge", "is acknowledged")?;
    wait_until("the alarm ends", LIMIT, || Ok(!cluster.run(0, &["status"])?.1.contains("--acknowledge")))
}

#[test]
fn a_node_that_missed_two_recoveries_does_not_claim_that_its_writes_have_survived() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = three(&net, scratch.path())?;
    cluster.kill(0)?;
    let retained = r#"{"topic": "meter", "payload": "lost", "qos": 1, "retain": true}"#;
    wait_until("the message is stored", LIMIT, || {
        Ok(cluster.ask(1, "POST /api/v1/publish", retained).is_ok_and(|answer| answer.0 == 200))
    })?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    cluster.launch(0)?;
    wait_until("the survivor answers", LIMIT, || Ok(cluster.run(0, &["recover", "--dry-run"])?.0 == Some(2)))?;
    until_voters(&cluster, 0, 1, &["recover", "--yes"])?;
    cluster.launch(2)?;
    until_voters(&cluster, 0, 2, &["status"])?;
    cluster.kill(2)?;
    until_voters(&cluster, 0, 1, &["recover", "--yes"])?;

    cluster.launch(1)?;
    let mut listed = String::new();
    wait_until("the returning node compares its archive", LIMIT, || {
        listed = cluster.run(1, &["archive", "list"])?.1.lines().filter(|it| it.contains("retain range")).collect();
        Ok(listed.contains("the current data"))
    })?;
    assert!(listed.contains("may lack any of its writes"), "{listed}");
    Ok(())
}

#[test]
fn a_qos_2_retry_arrives_once_after_a_lossless_recovery_that_follows_a_lossy_one() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = three(&net, scratch.path())?;
    wait_until("the nodes write the newest log format", LIMIT, || {
        let nodes = cluster.json(0, "/cluster")?["nodes"].take();
        Ok(nodes.as_array().is_some_and(|nodes| nodes.iter().all(|node| node["logFormat"].as_u64() >= Some(5))))
    })?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    until_voters(&cluster, 0, 1, &["recover", "--yes"])?;
    cluster.launch(1)?;
    until_voters(&cluster, 0, 2, &["status"])?;
    // Only the voter with the smaller replica ID can prove that it has everything.
    let status = cluster.json(0, "/cluster")?;
    let voters = status["stores"][0]["ranges"][0]["voters"].as_array().into_iter().flatten();
    let first = voters.min_by_key(|voter| voter["replica"].as_str()).ok_or(io::ErrorKind::NotFound)?;
    let survivor = usize::from(first["node"] != status["me"]);

    let address = cluster.mqtt(survivor);
    let connect = |name: &str| {
        let mut client = None;
        wait_until("the client is connected", LIMIT, || {
            client = Client::connect(address, &Connect::persistent(Level::V5, name)).ok();
            Ok(client.is_some())
        })?;
        client.ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected))
    };
    let publish = |mut client: Client, dup: bool| {
        let mut out = Vec::new();
        let publish = Publish { dup, qos: 2, retain: false, packet_id: 99, topic: b"a", payload: b"once" };
        wire::publish(&mut out, Level::V5, &publish);
        client.send(&out)?;
        client.wait("a PUBREC", |it| matches!(it, Incoming::Ack(AckKind::PubRec, 99, 0)).then_some(()))?;
        io::Result::Ok(client)
    };
    let mut subscriber = connect("subscriber")?;
    assert_eq!(subscriber.subscribe("a", 2)?, 2);
    subscriber.disconnect()?;
    let mut publisher = connect("publisher")?;
    // After a PUBREL, the retry would rightly count as a new message.
    publisher.be_silent();
    drop(publish(publisher, false)?);
    cluster.kill(1 - survivor)?;
    until_voters(&cluster, survivor, 1, &["recover", "--yes"])?;
    wait_until("the log reports that the sessions have lost nothing", LIMIT, || {
        let events = cluster.events(survivor, "rangeRecovered");
        Ok(events.iter().any(|event| event["store"] == "inbox" && event["lostAtMost"] == 0))
    })?;

    publish(connect("publisher")?, true)?.publish("a", "next", 2, false)?;
    let payloads: Vec<_> = connect("subscriber")?.messages(2)?.into_iter().map(|(_, payload)| payload).collect();
    assert_eq!(payloads, ["once", "next"]);
    Ok(())
}

#[test]
fn a_range_that_needs_an_evicted_node_counts_as_available_as_long_as_that_node_runs() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = three(&net, scratch.path())?;
    let evicted = cluster.json(1, "/cluster")?["me"].as_str().unwrap_or_default().to_owned();
    cluster.kill(2)?;
    wait_until("a node is dead", LIMIT, || Ok(cluster.run(0, &["status"])?.1.contains("declared dead")))?;
    let (code, text) = cluster.run(0, &["evict", &evicted])?;
    assert!(code != Some(0) && text.contains("lose their majority"), "{text}");
    let (code, text) = cluster.run(0, &["evict", &evicted, "--force"])?;
    assert_eq!(code, Some(0), "{text}");
    let mut client = Client::connect(cluster.mqtt(0), &Connect::clean(Level::V5, "c"))?;
    assert!(
        client.publish("a", "b", 1, true)? < 0x80,
        "the cluster must still work, because the evicted node votes until it is replaced"
    );
    wait_until("the node knows of its eviction", LIMIT, || Ok(cluster.get(1, "/health")?.0 == 503))?;
    let (code, text) = cluster.run(1, &["can-stop", &evicted])?;
    assert!(code == Some(1) && text.contains("evicted"), "{code:?}: {text}");
    let advice = "start that node again, or stop it and run `hermod recover`";
    let mut seen = String::new();
    let told = wait_until("the status names the danger and the remedy", LIMIT, || {
        seen = cluster.run(0, &["status"])?.1;
        // During an election, a range is rightly unavailable.
        Ok(seen.contains(advice) && seen.contains("tolerates no further node failure") && !seen.contains("unavailable"))
    });
    assert!(told.is_ok(), "{seen}");
    // A busy machine may hold an election at the moment of the command.
    wait_until("there is nothing to recover", LIMIT, || Ok(cluster.run(0, &["recover", "--dry-run"])?.0 == Some(0)))
}
