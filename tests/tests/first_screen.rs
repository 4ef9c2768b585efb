//! Tests that `hermod status` and the overview report losses before and when they happen, and no planned work.

use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use hermod_tests::wire::{Connect, Level};
use hermod_tests::{Client, Event, Swarm, wait_until};
use std::io;
use std::time::Duration;
use tempfile::TempDir;

/// Time limit for a test that hangs.
const LIMIT: Duration = Duration::from_secs(120);

#[test]
fn every_node_warns_before_a_queue_is_full_and_reports_its_losses() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let setup =
        ClusterSetup { arguments: vec!["-DtenantSettings.SessionInboxBytes=1000000".into()], ..ClusterSetup::of(3)? };
    let cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    let mut writer = Client::connect(cluster.mqtt(0), &Connect::persistent(Level::V5, "writer"))?;
    writer.subscribe("readings", 1)?;
    writer.disconnect()?;
    let mut meter = Client::connect(cluster.mqtt(1), &Connect::clean(Level::V5, "meter"))?;
    let mut publish =
        |count, bytes| (0..count).try_for_each(|_| meter.publish("readings", &"x".repeat(bytes), 1, false).map(drop));
    // During an election, the status and the overview name that first.
    let overview_says =
        |node: usize, text: &str| cluster.ask(node, "GET /ui/overview", "").map(|it| it.1.contains(text));
    let begins_with = |node: usize, start: &str| -> io::Result<bool> {
        let (code, text) = cluster.run(node, &["status"])?;
        assert!(!cluster.get(node, "/cluster")?.1.contains("writer"), "a request without a token learns no client id");
        let is_in_status = code == Some(2) && text.starts_with(start) && text.contains("The client is offline");
        Ok(is_in_status && overview_says(node, start)?)
    };

    publish(9, 90_000)?;
    // Each new leader has to see the growth itself. So it goes on, in steps too small to fill the queue.
    for node in 0..3 {
        wait_until("the node warns of the growing queue", LIMIT, || {
            publish(1, 1)?;
            begins_with(node, "A queue will soon be full.")
        })?;
    }
    wait_until("the time until the queue is full is shown", LIMIT, || {
        publish(1, 1)?;
        Ok(cluster.run(0, &["status"])?.1.contains("will be full")
            && overview_says(2, "The queue of writer will be full in")?)
    })?;
    publish(3, 90_000)?;
    for node in 0..3 {
        wait_until("the node reports the loss", LIMIT, || begins_with(node, "Acknowledged messages were dropped."))?;
    }

    // The trouble of one client is one warning that names it, and not the trouble of the cluster.
    for node in 0..3 {
        let text = cluster.run(node, &["status"])?.1;
        assert_eq!(text.matches("`hermod client writer --end-session`").count(), 1, "{text}");
        assert!(!cluster.get(node, "/ready")?.1.contains("writer"));
        assert!(!cluster.get(node, "/metrics")?.1.contains("writer"));
    }
    wait_until("the overview has one block for the queue", LIMIT, || {
        let page = cluster.ask(0, "GET /ui/overview", "")?.1;
        Ok(page.contains("The full queue of writer has dropped") && page.matches("The client is offline").count() == 1)
    })?;
    for command in [&["status", "--cluster-only"][..], &["upgrade-check"]] {
        wait_until(command[0], LIMIT, || Ok(cluster.run(0, command)?.0 == Some(0)))?;
    }
    assert_eq!(cluster.run(0, &["status"])?.0, Some(2));
    Ok(())
}

#[test]
fn a_rebalance_stops_when_the_clients_come_back_and_a_drain_fills_no_list() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let cluster = Cluster::start(&net, ClusterSetup::of(3)?, scratch.path(), LIMIT)?;
    let names: Vec<_> = (0..150).map(|number| format!("meter-{number}")).collect();
    let (mut swarm, mut moved) = (Swarm::new(true)?, 0);
    names.iter().try_for_each(|name| swarm.connect(cluster.mqtt(0), &Connect::clean(Level::V5, name)).map(drop))?;
    wait_until("all clients are connected", LIMIT, || {
        swarm.turn(Duration::from_millis(20), |_, _, _| {})?;
        Ok(cluster.run(1, &["status"])?.1.contains("150 clients connected"))
    })?;
    let mut command = cluster.command(0, &["rebalance"])?;
    wait_until("the rebalance has ended", LIMIT, || {
        let mut closed = Vec::new();
        swarm.turn(Duration::from_millis(20), |client, event, _| {
            closed.extend(matches!(event, Event::Closed).then_some(client))
        })?;
        moved += closed.len();
        closed
            .into_iter()
            .try_for_each(|it| swarm.reconnect(it, cluster.mqtt(0), &Connect::clean(Level::V5, &names[it])))?;
        Ok(command.exited()?.is_some())
    })?;
    assert!(command.log().contains("the clients come back") && moved < 100, "{moved}: {}", command.log());

    drop(swarm);
    wait_until("the node is drained", LIMIT, || {
        Ok(cluster.run(0, &["drain", &cluster.mqtt(2).ip().to_string()])?.0 == Some(0))
    })?;
    assert_eq!(Client::refused(cluster.mqtt(2), &Connect::clean(Level::V5, "knocks"))?, 0x9C);
    wait_until("the refusal is an event", LIMIT, || {
        Ok(cluster.ask(0, "GET /api/v1/events?clientId=knocks", "")?.1.contains("refused"))
    })?;
    assert!(!cluster.ask(0, "GET /api/v1/incidents", "")?.1.contains("knocks"));
    Ok(())
}

#[test]
fn a_node_that_was_evicted_by_its_address_after_a_power_cut_joins_again() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, scratch.path(), LIMIT)?;
    (0..3).try_for_each(|node| cluster.kill(node))?;
    (0..2).try_for_each(|node| cluster.launch(node))?;
    let lost = cluster.mqtt(2).ip().to_string();
    wait_until("the node is evicted", LIMIT, || Ok(cluster.run(0, &["evict", &lost, "--force"])?.0 == Some(0)))?;
    cluster.launch(2)?;
    cluster.wait_whole(LIMIT)?;
    wait_until("no node counts as evicted", LIMIT, || {
        let (code, text) = cluster.run(0, &["status"])?;
        Ok(code == Some(0) && !text.contains("evicted"))
    })
}
