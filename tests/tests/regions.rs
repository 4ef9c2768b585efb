//! Tests of a cluster with a standby region.

use hermod_tests::lab::{ClientStates, Cluster, ClusterSetup, Drill, Net, RegionFate};
use hermod_tests::wire::{Connect, Level};
use hermod_tests::{Client, wait_until};
use std::path::Path;
use std::time::Duration;
use std::{fs, io};
use tempfile::TempDir;

/// Time limit for a test that hangs.
const LIMIT: Duration = Duration::from_secs(300);
/// Reason code of a PUBACK for an accepted message that nobody has subscribed to.
const NO_SUBSCRIBERS: u8 = 0x10;

#[test]
fn the_service_moves_between_the_regions_and_survives_the_loss_of_one() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(4), TempDir::new()?);
    let clients = ClientStates { rate: 4.0, churn: 4.0, ..ClientStates::LIGHT };
    let east = ClusterSetup { moves_sessions: true, ..ClusterSetup::of(3)? };
    let drill = Drill { east, fate: RegionFate::Kill, clients, measures: Duration::ZERO, megabytes: 0, speed: None };
    let findings = drill.play(&net, scratch.path(), &mut |line| println!("{line}"))?;
    assert_eq!(findings.violations(), 0, "{findings}");
    Ok(())
}

/// Waits until a command prints a text, with or without success.
fn until_says(cluster: &Cluster<'_>, node: usize, command: &str, succeeds: bool, wanted: &str) -> io::Result<()> {
    let mut last = String::new();
    let said = wait_until(&format!("`hermod {command}` says {wanted:?}"), LIMIT, || {
        let code;
        (code, last) = cluster.run(node, &command.split(' ').collect::<Vec<_>>())?;
        Ok((code == Some(0)) == succeeds && last.contains(wanted))
    });
    said.map_err(|error| io::Error::other(format!("{error}; it says: {last}")))
}

fn launch(cluster: &mut Cluster<'_>, node: usize, labels: &str) -> io::Result<()> {
    cluster.change_arguments(vec![format!("-DclusterConfig.labels={labels}"), format!("-DclusterConfig.name=n{node}")]);
    cluster.launch(node)
}

#[test]
fn a_refused_switch_or_promotion_names_its_cause() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(4), TempDir::new()?);
    let mut cluster = Cluster::prepare(&net, ClusterSetup { voters: 3, ..ClusterSetup::of(2)? }, scratch.path())?;
    launch(&mut cluster, 0, "region=east")?;
    until_says(&cluster, 0, "region promote east --yes", false, "this node has no replicas")?;
    launch(&mut cluster, 1, "regoin=east")?;
    cluster.wait_whole(LIMIT)?;
    until_says(&cluster, 0, "region switch east", false, "these nodes lack the label region: n1")?;
    cluster.kill(1)?;
    launch(&mut cluster, 1, "region=east")?;
    until_says(&cluster, 0, "region switch east", true, "region east: active, 2 nodes")?;
    until_says(&cluster, 0, "region switch wset", false, "no node has the label region=wset; there is east")?;

    launch(&mut cluster, 2, "region=west")?;
    until_says(&cluster, 0, "status", true, "region west: standby, 1 node, ")?;
    until_says(&cluster, 2, "region promote west --yes", false, "east still works")?;
    assert!(cluster.get(0, "/metrics")?.1.contains("hermod_region_lag_seconds{region=\"west\"} "));
    until_says(&cluster, 2, "drain n2", true, "")?;
    wait_until("the refusal names the drained node", LIMIT, || {
        let (status, why) = cluster.ask(0, "POST /api/v1/regions/west/switch", "")?;
        // An election is named first.
        let is_named = why.contains("hermod drain NODE --undo");
        assert!(status == 409 && (is_named || why.contains("a switch needs a majority")), "{why}");
        Ok(is_named)
    })?;
    until_says(&cluster, 2, "drain n2 --undo", true, "")?;

    // Without a majority, the standby falls behind, and a new node gets no replica.
    cluster.kill(1)?;
    launch(&mut cluster, 3, "region=north")?;
    until_says(&cluster, 0, "region switch west", false, "a switch needs a majority in all ranges")?;
    until_says(&cluster, 0, "region switch east", false, "a switch needs a majority in all ranges")?;
    until_says(&cluster, 3, "region promote north --yes", false, "no running node of the region north has a replica")?;
    cluster.kill(0)?;
    until_says(&cluster, 2, "status", false, "run `hermod region promote west`")?;
    until_says(&cluster, 2, "recover --yes", false, "run `hermod region promote west`")?;
    until_says(&cluster, 2, "region promote west", false, "west has everything that was acknowledged before")
}

#[test]
fn a_minority_of_the_standby_is_promoted_only_after_the_other_nodes_are_evicted() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(4), TempDir::new()?);
    let mut cluster = with_limited_lag(&net, scratch.path())?;
    until_says(&cluster, 2, "region max-lag off", true, "")?;
    launch(&mut cluster, 3, "region=west")?;
    until_says(&cluster, 2, "status", true, "region west: standby, 2 nodes, ")?;
    [0, 1, 3].into_iter().try_for_each(|node| cluster.kill(node))?;
    until_says(&cluster, 2, "status", false, "run `hermod region promote west`")?;
    until_says(&cluster, 2, "region", true, "region west: standby, 1 of 2 nodes")?;
    let (code, why) = cluster.run(2, &["region", "promote", "west", "--yes"])?;
    assert!(code != Some(0) && why.contains("needs a majority of the nodes of west"), "{why}");
    until_says(&cluster, 2, "evict n3", true, "")?;
    until_says(&cluster, 2, "region promote west --yes", true, "west is the active region now")
}

/// Starts two active nodes and a standby node, and limits the lag to 10 s.
fn with_limited_lag<'n>(net: &'n Net, directory: &Path) -> io::Result<Cluster<'n>> {
    let mut cluster = Cluster::prepare(net, ClusterSetup { voters: 3, ..ClusterSetup::of(2)? }, directory)?;
    [0, 1].into_iter().try_for_each(|node| launch(&mut cluster, node, "region=east"))?;
    cluster.wait_whole(LIMIT)?;
    until_says(&cluster, 0, "region switch east", true, "region east: active")?;
    until_says(&cluster, 0, "region max-lag 10s", false, "the cluster has no standby region")?;
    launch(&mut cluster, 2, "region=west")?;
    until_says(&cluster, 0, "region max-lag 1", false, "the limit must be 10 to 3600 s")?;
    until_says(&cluster, 0, "region max-lag 2h", false, "the limit must be 10 to 3600 s")?;
    until_says(&cluster, 0, "region max-lag 10s", true, "east stops while a standby is silent or behind for 10 s")?;
    Ok(cluster)
}

#[test]
fn with_a_limit_for_the_lag_the_active_region_stops_before_the_standby_takes_over() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = with_limited_lag(&net, scratch.path())?;
    let (address, device) = (cluster.mqtt(0), Connect::persistent(Level::V5, "device"));
    let connect = |address| {
        let mut client = Err(io::Error::other("no attempt"));
        wait_until("the node accepts a client", LIMIT, || {
            client = Client::connect(address, &device);
            Ok(client.is_ok())
        })?;
        client
    };
    let mut client = connect(address)?;

    cluster.stop(2)?;
    assert_eq!(client.closed()?, Some(0x9C));
    assert_eq!(Client::refused(address, &device)?, 0x88);
    assert_eq!(cluster.ask(0, "POST /api/v1/publish", r#"{"topic": "a", "payload": "x", "qos": 1}"#)?.0, 503);
    let restore = serde_json::json!({"backup": "b", "atMillis": 1, "only": ["sessions"]}).to_string();
    let (status, why) = cluster.ask(0, "POST /api/v1/restore", &restore)?;
    assert!(status == 503 && why.contains("standby region is silent"), "{status}: {why}");
    until_says(&cluster, 0, "status", false, "`hermod region max-lag off` lets the cluster go on")?;
    let backup = format!("backup create {}", scratch.path().join("east.backup").display());
    until_says(&cluster, 0, &backup, true, "the lag limit has stopped this region")?;
    cluster.resume(2)?;
    // A lease lasts for the limit minus the lag, so the first one after the pause can end at once.
    let mut code = None;
    wait_until("the node acknowledges a message again", LIMIT, || {
        code = connect(address)?.publish("a", "east", 1, true).ok();
        Ok(code.is_some())
    })?;
    assert_eq!(code, Some(NO_SUBSCRIBERS));

    // East has not noticed the promotion when it wakes up.
    [0, 1].into_iter().try_for_each(|node| cluster.stop(node))?;
    until_says(&cluster, 2, "region promote west --yes", true, "the old region may serve for another")?;
    assert_eq!(connect(cluster.mqtt(2))?.publish("a", "west", 1, true)?, NO_SUBSCRIBERS, "the limit has ended");
    [0, 1].into_iter().try_for_each(|node| cluster.resume(node))?;
    assert!(matches!(Client::refused(address, &device)?, 0x88 | 0x9C));
    Ok(())
}

const PROMOTE_WEST: &str = "POST /api/v1/regions/west/promotion";

#[test]
fn a_promotion_begins_again_without_a_silent_source_only_after_its_eviction() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(5), TempDir::new()?);
    let mut cluster = with_limited_lag(&net, scratch.path())?;
    [3, 4].into_iter().try_for_each(|node| launch(&mut cluster, node, "region=west"))?;
    until_says(&cluster, 4, "status", true, "region west: standby, 3 nodes, 0.")?;
    // The promotion waits for an hour, with all ranges copied.
    until_says(&cluster, 0, "region max-lag 1h", true, "")?;
    [0, 1].into_iter().try_for_each(|node| cluster.kill(node))?;
    let is_waiting = |cluster: &Cluster<'_>, node| {
        let (_, answer) = cluster.ask(node, PROMOTE_WEST, "")?;
        Ok(answer.contains(r#""obstacles":["the old region may serve"#))
    };
    wait_until("the ranges are copied", LIMIT, || is_waiting(&cluster, 2))?;
    // An attempt that the other nodes don't confirm in time is audited too, so there can be more than one line.
    let audited =
        || fs::read_to_string(cluster.log(2)).map(|it| it.matches("began the promotion of the region").count());
    let before = audited()?;
    assert!(is_waiting(&cluster, 2)? && before > 0);
    assert_eq!(audited()?, before, "a repeated request was audited");
    let has_copied =
        |node: &usize| fs::read_to_string(cluster.log(*node)).is_ok_and(|it| it.contains("rangeRecovered"));
    let source = (2..5).find(has_copied).ok_or_else(|| io::Error::other("no node has copied a range"))?;
    let other = if source == 2 { 3 } else { 2 };
    cluster.kill(source)?;
    wait_until("the promotion notices the failure", LIMIT, || Ok(!is_waiting(&cluster, other)?))?;
    wait_until("the promotion waits for the eviction", LIMIT, || {
        assert!(!is_waiting(&cluster, other)?, "the promotion has begun again");
        Ok(cluster.ask(other, PROMOTE_WEST, "")?.1.contains("may have served clients already"))
    })?;
    until_says(&cluster, other, "region max-lag off", true, "")?;
    until_says(&cluster, other, &format!("evict n{source}"), true, "")?;
    until_says(&cluster, other, "region promote west --yes", true, "west is the active region now")
}

#[test]
fn a_minority_of_the_old_region_cannot_promote_itself_during_the_promotion_of_the_standby() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = with_limited_lag(&net, scratch.path())?;
    begin_endless_promotion(&mut cluster)?;
    cluster.kill(2)?;
    until_says(&cluster, 0, "region max-lag off", true, "")?;
    let (status, why) = cluster.ask(0, "POST /api/v1/regions/east/promotion", "")?;
    assert!(status == 409 && why.contains("needs a majority of the nodes of east"), "{status}: {why}");
    Ok(())
}

#[test]
fn the_status_names_a_way_out_if_a_region_is_lost_during_its_promotion() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = with_limited_lag(&net, scratch.path())?;
    begin_endless_promotion(&mut cluster)?;
    cluster.kill(2)?;
    until_says(&cluster, 0, "status", false, "If they are gone for good, run `hermod region promote east`")
}

#[test]
fn a_waiting_command_does_not_override_the_later_promotion_of_another_region() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = with_limited_lag(&net, scratch.path())?;
    begin_endless_promotion(&mut cluster)?;
    let mut waiting = cluster.command(2, &["region", "promote", "west", "--yes"])?;
    wait_until("the command waits", LIMIT, || Ok(waiting.log().contains("waiting: ")))?;
    launch(&mut cluster, 1, "region=east")?;
    wait_until("east is promoted", LIMIT, || Ok(cluster.ask(0, "POST /api/v1/regions/east/promotion", "")?.0 == 200))?;
    assert!(!waiting.wait(LIMIT)?.success());
    assert!(waiting.log().contains("east has been promoted meanwhile"), "{}", waiting.log());
    assert_eq!(cluster.json(2, "/api/v1/regions")?["active"], "east");
    Ok(())
}

/// Lets the promotion of west wait for a lease of an hour. Of east, only the first node runs, and knows of it.
fn begin_endless_promotion(cluster: &mut Cluster<'_>) -> io::Result<()> {
    until_says(cluster, 0, "region max-lag 1h", true, "")?;
    until_says(cluster, 2, "region", true, "for 3600 s")?;
    cluster.stop(0)?;
    cluster.kill(1)?;
    wait_until("the promotion begins", LIMIT, || Ok(cluster.ask(2, PROMOTE_WEST, "")?.0 == 200))?;
    cluster.resume(0)?;
    until_says(cluster, 0, "status", false, "until its promotion is complete")
}

#[test]
fn a_backup_without_quorum_has_the_sessions_that_a_stuck_promotion_has_frozen() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = with_limited_lag(&net, scratch.path())?;
    let device = Connect::persistent(Level::V5, "device");
    wait_until("the node accepts a client", LIMIT, || Ok(Client::connect(cluster.mqtt(0), &device).is_ok()))?;
    begin_endless_promotion(&mut cluster)?;
    let (status, why) = cluster.get(0, "/ready")?;
    assert!(status != 200 && why.contains("has frozen this replica"), "{status} {why}");
    let nodes = cluster.json(2, "/api/v1/cluster")?["nodes"].take();
    let standby = nodes.as_array().and_then(|nodes| nodes.iter().find(|node| node["name"] == "n2"));
    let refusal = standby.and_then(|node| node["stopRefuses"].as_str());
    assert!(refusal.is_some_and(|why| why.contains("the promotion of west")), "{nodes}");
    cluster.kill(2)?;
    let backup = |name: &str| format!("backup create {} --without-quorum", scratch.path().join(name).display());
    until_says(&cluster, 0, &backup("frozen"), true, "backed up 1 session")?;
    cluster.kill(0)?;
    launch(&mut cluster, 0, "region=east")?;
    until_says(&cluster, 0, &backup("restarted"), true, "backed up 1 session")
}

#[test]
fn no_command_says_that_a_standby_node_may_stop_while_the_active_region_needs_it() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(4), TempDir::new()?);
    let mut cluster = with_limited_lag(&net, scratch.path())?;
    launch(&mut cluster, 3, "region=east")?;
    until_says(&cluster, 0, "can-stop n1", true, "yes")?;
    for (node, command) in [(0, "can-stop"), (2, "drain")] {
        let (code, why) = cluster.run(node, &[command, "n2"])?;
        assert!(code != Some(0) && why.contains("once most nodes of west have been silent"), "{command}: {why}");
    }
    let nodes = cluster.json(0, "/api/v1/cluster")?["nodes"].take();
    let standby = nodes.as_array().and_then(|nodes| nodes.iter().find(|node| node["name"] == "n2")?["id"].as_str());
    let (code, why) = cluster.run(0, &["evict", standby.ok_or(io::ErrorKind::NotFound)?])?;
    assert!(code != Some(0) && why.contains("once most nodes of west have been silent"), "{why}");
    assert_eq!(cluster.json(0, "/api/v1/cluster")?["tolerates"], 0);
    until_says(&cluster, 0, "region max-lag off", true, "")?;
    until_says(&cluster, 0, "can-stop n2", true, "yes")?;
    until_says(&cluster, 0, "status", true, "tolerates the loss of one node")?;

    cluster.kill(3)?;
    until_says(&cluster, 0, "evict n3", true, "")?;
    until_says(&cluster, 0, "status", false, "Start another node with an empty data directory: it gets the vote")
}

#[test]
fn a_switch_is_refused_if_the_old_region_could_grant_no_leases_afterwards() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = with_limited_lag(&net, scratch.path())?;
    cluster.kill(1)?;
    until_says(&cluster, 0, "recover --yes", true, "")?;
    until_says(&cluster, 0, "status", false, "dead")?;
    let mut refusal = String::new();
    wait_until("the switch is judged", LIMIT, || {
        let code;
        (code, refusal) = cluster.run(0, &["region", "switch", "west"])?;
        assert_ne!(code, Some(0), "{refusal}");
        Ok(refusal.contains("too many nodes of east are down"))
    })?;
    until_says(&cluster, 0, "evict n1", true, "")?;
    until_says(&cluster, 0, "region switch west", true, "region west: active")
}

#[test]
fn new_standby_nodes_do_not_replace_an_old_one_while_another_node_is_down() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(6), TempDir::new()?);
    let mut cluster = with_limited_lag(&net, scratch.path())?;
    launch(&mut cluster, 3, "region=east")?;
    until_says(&cluster, 0, "region max-lag 1h", true, "")?;
    until_says(&cluster, 0, "can-stop n1", true, "yes")?;
    cluster.kill(3)?;
    [4, 5].into_iter().try_for_each(|node| launch(&mut cluster, node, "region=west"))?;
    until_says(&cluster, 0, "can-stop n4", true, "yes")?;
    until_says(&cluster, 0, "can-stop n5", true, "yes")?;
    until_says(&cluster, 0, "can-stop n2", false, "start or evict the nodes that are down")?;
    launch(&mut cluster, 3, "region=east")?;
    until_says(&cluster, 0, "can-stop n2", true, "yes")
}

#[test]
fn a_repeated_drain_notices_that_the_active_region_needs_the_node_by_now() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(5), TempDir::new()?);
    let mut cluster = with_limited_lag(&net, scratch.path())?;
    [3, 4].into_iter().try_for_each(|node| launch(&mut cluster, node, "region=west"))?;
    until_says(&cluster, 0, "region max-lag 1h", true, "")?;
    until_says(&cluster, 0, "drain n2", true, "so it can be stopped")?;
    cluster.kill(3)?;
    until_says(&cluster, 0, "can-stop n2", false, "most nodes of west")?;
    let (code, why) = cluster.run(0, &["drain", "n2"])?;
    assert!(code == Some(2) && why.contains("don't stop it"), "{why}");
    Ok(())
}

#[test]
fn a_drain_does_not_wait_for_a_standby_node_to_take_a_vote() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let cluster = with_limited_lag(&net, scratch.path())?;
    let (code, why) = cluster.run(0, &["drain", "n1"])?;
    assert!(code == Some(2) && why.contains("don't stop it"), "{why}");
    Ok(())
}

#[test]
fn no_command_says_that_the_last_standby_replica_of_a_range_may_stop() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(6), TempDir::new()?);
    let setup = ClusterSetup { few_store_sessions: true, ..ClusterSetup::of(2)? };
    let mut cluster = Cluster::prepare(&net, setup, scratch.path())?;
    launch(&mut cluster, 0, "region=east")?;
    launch(&mut cluster, 1, "region=west")?;
    until_says(&cluster, 0, "region switch east", true, "region east: active")?;
    (2..6).try_for_each(|node| launch(&mut cluster, node, "region=west"))?;
    until_says(&cluster, 0, "region max-lag 1h", true, "")?;
    let mut holders = Vec::new();
    wait_until("two standby nodes have the sessions", LIMIT, || {
        holders = (1..6).filter(|node| cluster.stores_sessions(*node)).collect();
        Ok(holders.len() == 2)
    })?;
    until_says(&cluster, 0, &format!("can-stop n{}", holders[0]), true, "yes")?;
    cluster.kill(holders[0])?;
    until_says(&cluster, 0, &format!("can-stop n{}", holders[1]), false, "no replica of range 0 of store inbox")
}

#[test]
fn the_status_names_the_limit_for_the_lag_after_the_standby_was_evicted() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = with_limited_lag(&net, scratch.path())?;
    cluster.kill(2)?;
    until_says(&cluster, 0, "evict n2", true, "")?;
    until_says(&cluster, 0, "status", false, "once its standby region has been silent")?;
    until_says(&cluster, 0, "status", false, "The active region refuses all clients")?;
    until_says(&cluster, 0, "region max-lag off", true, "")?;
    until_says(&cluster, 0, "status", true, "")
}

#[test]
fn the_last_of_three_sites_recovers_although_a_switch_was_in_progress() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::prepare(&net, ClusterSetup::of(3)?, scratch.path())?;
    for (node, labels) in ["region=east", "region=west", "region=north"].into_iter().enumerate() {
        launch(&mut cluster, node, labels)?;
    }
    cluster.wait_whole(LIMIT)?;
    until_says(&cluster, 0, "balancer set ReplicaCntBalancer spreadVotersOver=region", true, "")?;
    cluster.kill(1)?;
    // East fails before it can commit the end of the switch.
    wait_until("the switch begins", LIMIT, || Ok(cluster.ask(0, "POST /api/v1/regions/east/switch", "")?.0 == 200))?;
    cluster.kill(0)?;
    wait_until("north lacks a quorum", LIMIT, || Ok(cluster.unready(2).is_some()))?;
    wait_until("north serves", LIMIT, || {
        let (_, said) = cluster.run(2, &["recover", "--force"])?;
        assert!(!said.contains("region promote"), "{said}");
        Ok(cluster.unready(2).is_none())
    })
}

#[test]
fn a_switch_is_refused_if_it_would_lock_a_tenant_out_or_never_end() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let mut cluster = with_one_standby(&net, scratch.path())?;
    cluster.kill(1)?;
    launch(&mut cluster, 1, "{region: west, group: blue}")?;
    until_says(&cluster, 1, "status", true, " s behind")?;
    let refuses = |wanted: &str| {
        wait_until("the refusal names its cause", LIMIT, || {
            let (status, why) = cluster.ask(0, "POST /api/v1/regions/west/switch", "")?;
            assert_eq!(status, 409, "{why}");
            Ok(why.contains(wanted))
        })
    };
    until_says(&cluster, 0, "tenant set acme NodeGroup=blue", true, "")?;
    until_says(&cluster, 0, "status", false, "tenants with this NodeGroup can't connect")?;
    refuses("no node of the region west would accept the clients of the tenants without a group")?;
    // The first switch makes standbys too.
    until_says(&cluster, 0, "region off", true, "")?;
    refuses("no node of the region west would accept the clients of the tenants without a group")?;
    until_says(&cluster, 0, "balancer set ReplicaCntBalancer spreadVotersOver=region --store inbox", true, "")?;
    refuses("only some stores have spreadVotersOver=region")
}

#[test]
fn the_status_says_why_a_switch_waits_for_a_disabled_balancer() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let cluster = with_one_standby(&net, scratch.path())?;
    until_says(&cluster, 0, "balancer disable ReplicaCntBalancer", true, "")?;
    wait_until("the switch begins", LIMIT, || Ok(cluster.ask(0, "POST /api/v1/regions/west/switch", "")?.0 == 200))?;
    let says = || Ok(cluster.run(1, &["status"])?.1.contains("only while ReplicaCntBalancer is enabled"));
    wait_until("the status names the cause", LIMIT, says)?;
    until_says(&cluster, 0, "balancer enable ReplicaCntBalancer", true, "")?;
    until_says(&cluster, 1, "region switch west", true, "region west: active")
}

#[test]
fn voting_sites_keep_serving_while_their_balancer_is_disabled() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let mut cluster = with_one_standby(&net, scratch.path())?;
    until_says(&cluster, 0, "balancer set ReplicaCntBalancer spreadVotersOver=region", true, "")?;
    until_says(&cluster, 0, "balancer disable ReplicaCntBalancer", true, "")?;
    // The restarted node has never had the balancer.
    cluster.kill(1)?;
    launch(&mut cluster, 1, "region=west")?;
    wait_until("west serves", LIMIT, || Ok(cluster.unready(1).is_none()))?;
    until_says(&cluster, 0, "region", true, "region west: voting")
}

/// Starts a node in east that forms a cluster by itself.
fn with_one_node<'n>(net: &'n Net, directory: &Path) -> io::Result<Cluster<'n>> {
    let arguments = vec!["-DclusterConfig.labels=region=east".to_owned()];
    let mut cluster = Cluster::prepare(net, ClusterSetup { voters: 3, arguments, ..ClusterSetup::of(2)? }, directory)?;
    cluster.launch_with_seeds(0, &[0])?;
    Ok(cluster)
}

#[test]
fn a_switch_right_after_the_first_start_lasts() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let mut cluster = with_one_node(&net, scratch.path())?;
    let switch = || cluster.ask(0, "POST /api/v1/regions/east/switch", "");
    wait_until("the switch succeeds", LIMIT, || Ok(switch().is_ok_and(|(status, _)| status == 200)))?;
    cluster.kill(0)?;
    cluster.launch_with_seeds(0, &[0])?;
    wait_until("the node serves", LIMIT, || Ok(cluster.unready(0).is_none()))?;
    assert_eq!(cluster.json(0, "/api/v1/regions")?["active"], "east");
    Ok(())
}

#[test]
fn a_cluster_whose_nodes_were_all_relabelled_needs_a_switch_and_no_promotion() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let mut cluster = with_one_node(&net, scratch.path())?;
    until_says(&cluster, 0, "region switch east", true, "region east: active")?;
    cluster.kill(0)?;
    cluster.change_arguments(vec!["-DclusterConfig.labels=region=west".to_owned()]);
    cluster.launch_with_seeds(0, &[0])?;
    until_says(&cluster, 0, "status", false, "or run `hermod region switch west`")?;
    until_says(&cluster, 0, "region promote west --yes", false, "all ranges have a quorum without east")?;
    until_says(&cluster, 0, "region switch west", true, "region west: active")
}

#[test]
fn a_switch_ends_when_the_old_region_can_take_over_again() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let mut cluster = with_one_node(&net, scratch.path())?;
    until_says(&cluster, 0, "region switch east", true, "region east: active")?;
    launch(&mut cluster, 1, "region=west")?;
    until_says(&cluster, 1, "status", true, " s behind")?;
    let mut text = String::new();
    wait_until("west takes over", LIMIT, || {
        let code;
        (code, text) = cluster.run(0, &["region", "switch", "west"])?;
        Ok(code == Some(0))
    })?;
    assert!(text.lines().any(|line| line.starts_with("region east: standby") && line.ends_with("behind")), "{text}");
    Ok(())
}

#[test]
fn a_region_without_replicas_is_guided_through_a_second_failover() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let mut cluster = with_one_node(&net, scratch.path())?;
    until_says(&cluster, 0, "region switch east", true, "region east: active")?;
    let session = Connect::persistent(Level::V5, "sleeper");
    let mut client = Client::connect(cluster.mqtt(0), &session)?;
    assert!(client.publish("meter", "42", 1, true)? < 0x80);
    client.disconnect()?;
    launch(&mut cluster, 1, "region=west")?;
    until_says(&cluster, 1, "status", true, " s behind")?;
    cluster.kill(0)?;
    until_says(&cluster, 1, "region promote west --yes", true, "")?;
    // West fails before east has new replicas.
    until_says(&cluster, 1, "balancer disable ReplicaCntBalancer", true, "")?;
    launch(&mut cluster, 0, "region=east")?;
    until_says(&cluster, 0, "region", true, "region west: active")?;
    // After a restart, gossip no longer shows the replicas of west.
    [1, 0].into_iter().try_for_each(|node| cluster.kill(node))?;
    launch(&mut cluster, 0, "region=east")?;
    until_says(&cluster, 0, "status", false, "no running node has a replica")?;
    until_says(&cluster, 0, "recover --force", true, "")?;
    until_says(&cluster, 0, "status", false, "Start the nodes of west, or run `hermod region promote east`")?;
    let archives = cluster.json(0, "/recovery/archives")?["archives"].take();
    until_says(&cluster, 0, "region switch east", false, "the old region could undo that")?;
    until_says(&cluster, 0, "region promote east --yes", true, "there is no recovery point")?;
    wait_until("east serves", LIMIT, || Ok(cluster.unready(0).is_none()))?;

    // The old archives can still be imported after a further promotion.
    until_says(&cluster, 0, "balancer enable ReplicaCntBalancer", true, "")?;
    launch(&mut cluster, 1, "region=west")?;
    until_says(&cluster, 1, "region", true, " s behind")?;
    cluster.kill(0)?;
    until_says(&cluster, 1, "region promote west --yes", true, "")?;
    launch(&mut cluster, 0, "region=east")?;
    until_says(&cluster, 1, "region", true, " s behind")?;
    for archive in archives.as_array().into_iter().flatten().filter(|it| it["store"] != "dist") {
        let import = format!("archive import {}", archive["replica"].as_str().unwrap_or_default());
        until_says(&cluster, 0, &import, true, "was imported")?;
    }
    let mut client = Client::connect(cluster.mqtt(1), &session)?;
    assert!(client.session_present());
    client.subscribe("meter", 1)?;
    assert_eq!(client.message()?.payload, "42");
    Ok(())
}

#[test]
fn a_region_that_has_joined_before_the_first_switch_becomes_a_standby() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let mut cluster = with_one_node(&net, scratch.path())?;
    launch(&mut cluster, 1, "region=west")?;
    cluster.wait_whole(LIMIT)?;
    until_says(&cluster, 0, "region switch east", true, "region west: standby")?;
    cluster.kill(1)?;
    let mut client = Client::connect(cluster.mqtt(0), &Connect::persistent(Level::V5, "meter"))?;
    assert!(client.publish("meter", "42", 1, true)? < 0x80, "west has no vote");
    Ok(())
}

#[test]
fn a_lag_limit_holds_although_both_regions_have_the_same_node_names() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let arguments = |region: &str| {
        vec!["-DclusterConfig.name=hermod-0".to_owned(), format!("-DclusterConfig.labels=region={region}")]
    };
    let setup = ClusterSetup { arguments: arguments("east"), ..ClusterSetup::of(2)? };
    let mut cluster = Cluster::prepare(&net, setup, scratch.path())?;
    cluster.launch_with_seeds(0, &[0])?;
    until_says(&cluster, 0, "region switch east", true, "region east: active")?;
    cluster.change_arguments(arguments("west"));
    cluster.launch(1)?;
    until_says(&cluster, 0, "status", true, " s behind")?;
    until_says(&cluster, 0, "region max-lag 20s", true, "")?;
    cluster.kill(1)?;
    wait_until("east stops serving", LIMIT, || {
        let (_, regions) = cluster.run(0, &["region"])?;
        assert!(regions.contains("region west"), "the standby node counts as replaced: {regions}");
        Ok(cluster.unready(0).is_some_and(|why| why.contains("standby")))
    })
}

/// Starts a cluster with one active node and one standby node.
fn with_one_standby<'n>(net: &'n Net, directory: &Path) -> io::Result<Cluster<'n>> {
    let mut cluster = with_one_node(net, directory)?;
    until_says(&cluster, 0, "region switch east", true, "region east: active")?;
    until_says(&cluster, 0, "ban add client intruder", true, "")?;
    launch(&mut cluster, 1, "region=west")?;
    until_says(&cluster, 1, "status", true, " s behind")?;
    Ok(cluster)
}

#[test]
fn the_old_region_reports_a_lost_deletion_although_the_tenants_name_was_reused() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let mut cluster = with_one_standby(&net, scratch.path())?;
    until_says(&cluster, 0, "tenant set acme SendingMaximum=7", true, "")?;
    until_says(&cluster, 1, "tenants", true, "acme")?;
    cluster.kill(1)?;
    until_says(&cluster, 0, "tenant delete acme --yes", true, "")?;
    until_says(&cluster, 0, "tenant unset acme Enabled", true, "")?;
    cluster.kill(0)?;
    launch(&mut cluster, 1, "region=west")?;
    until_says(&cluster, 1, "region promote west --yes", true, "west is the active region now")?;
    launch(&mut cluster, 0, "region=east")?;
    until_says(&cluster, 0, "events", true, "deleted tenants that are back (delete them first): ")
}

/// Kills west, wipes east, and lets it form a new cluster with a retained message.
fn rebuild_east(cluster: &mut Cluster<'_>) -> io::Result<()> {
    cluster.kill(1)?;
    cluster.wipe(0)?;
    cluster.change_arguments(vec!["-DclusterConfig.labels=region=east".to_owned()]);
    cluster.launch_with_seeds(0, &[0])?;
    wait_until("east serves", LIMIT, || Ok(cluster.unready(0).is_none()))?;
    let mut client = Client::connect(cluster.mqtt(0), &Connect::clean(Level::V5, "meter"))?;
    assert!(client.publish("meter", "42", 1, true)? < 0x80);
    Ok(())
}

#[test]
fn a_promoted_region_keeps_its_bans_when_it_meets_the_wiped_one() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let mut cluster = with_one_standby(&net, scratch.path())?;
    cluster.kill(0)?;
    until_says(&cluster, 1, "region promote west --yes", true, "")?;
    rebuild_east(&mut cluster)?;
    launch(&mut cluster, 1, "region=west")?;
    wait_until("east waits for the operator", LIMIT, || {
        assert!(Client::connect(cluster.mqtt(1), &Connect::clean(Level::V5, "intruder")).is_err());
        Ok(cluster.unready(0).is_some_and(|why| why.contains("hermod archive create")))
    })?;
    wait_until("west serves", LIMIT, || Ok(cluster.unready(1).is_none()))?;
    until_says(&cluster, 1, "ban list", true, "intruder")
}

#[test]
fn an_active_region_keeps_its_bans_when_it_meets_a_rebuilt_one_that_is_active_too() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let mut cluster = with_one_standby(&net, scratch.path())?;
    until_says(&cluster, 0, "region switch west", true, "region west: active")?;
    cluster.kill(0)?;
    rebuild_east(&mut cluster)?;
    until_says(&cluster, 0, "region switch east", true, "region east: active")?;
    launch(&mut cluster, 1, "region=west")?;
    wait_until("west waits for the operator", LIMIT, || {
        assert!(Client::connect(cluster.mqtt(1), &Connect::clean(Level::V5, "intruder")).is_err());
        Ok(cluster.unready(1).is_some_and(|why| why.contains("hermod archive create")))
    })?;
    until_says(&cluster, 1, "ban list", true, "intruder")
}

#[test]
fn a_cluster_with_a_region_and_only_settings_does_not_stop_one_with_data() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let mut cluster = with_one_standby(&net, scratch.path())?;
    until_says(&cluster, 0, "region switch west", true, "region west: active")?;
    cluster.kill(0)?;
    rebuild_east(&mut cluster)?;
    launch(&mut cluster, 1, "region=west")?;
    let waits = |node| cluster.unready(node).is_some_and(|why| why.contains("hermod archive create"));
    wait_until("a cluster waits for the operator", LIMIT, || Ok(waits(0) || waits(1)))?;
    assert!(!waits(0), "the cluster with the retained message must keep serving");
    until_says(&cluster, 1, "ban list", true, "intruder")
}

#[test]
fn an_old_standby_node_is_not_recovered_beside_the_cluster_that_has_replaced_its_own() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = with_one_standby(&net, scratch.path())?;
    cluster.kill(0)?;
    rebuild_east(&mut cluster)?;
    launch(&mut cluster, 1, "region=west")?;
    until_says(&cluster, 1, "status", false, "another cluster")?;
    until_says(&cluster, 1, "status", false, "run `hermod region promote west`")?;
    until_says(&cluster, 0, "status", false, "another cluster")?;
    let (_, status) = cluster.run(0, &["status"])?;
    assert!(!status.contains("Unavailable") && !status.contains("hermod recover"), "{status}");
    // A node without replicas does not belong to the old active region either.
    until_says(&cluster, 0, "balancer disable ReplicaCntBalancer", true, "")?;
    launch(&mut cluster, 2, "region=east")?;
    until_says(&cluster, 1, "status", false, " n2 ")?;
    let (code, why) = cluster.run(1, &["recover", "--yes"])?;
    assert!(code != Some(0) && why.contains("only a standby region is left"), "{why}");
    Ok(())
}

#[test]
fn a_partial_restore_warns_that_it_skips_what_a_promotion_has_lost() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(2), TempDir::new()?);
    let mut cluster = with_one_standby(&net, scratch.path())?;
    let mut client = Client::connect(cluster.mqtt(0), &Connect::persistent(Level::V5, "pump"))?;
    client.subscribe("orders", 1)?;
    client.disconnect()?;
    wait_until("the standby has the session", LIMIT, || Ok(cluster.run(1, &["client", "pump"])?.0 == Some(0)))?;
    cluster.kill(1)?;
    assert_eq!(cluster.ask(0, "POST /api/v1/publish", r#"{"topic": "orders", "payload": "late", "qos": 1}"#)?.0, 200);
    let file = scratch.path().join("east.backup").display().to_string();
    until_says(&cluster, 0, &format!("backup create {file}"), true, "")?;
    cluster.kill(0)?;
    launch(&mut cluster, 1, "region=west")?;
    until_says(&cluster, 1, "region promote west --yes", true, "")?;
    let restore = ["restore", &file, "--only", "sessions"];
    let (code, text) = cluster.run(1, &restore)?;
    assert!(code == Some(0) && text.contains("may have lost queued messages"), "{text}");
    // The advice works.
    drop(Client::connect(cluster.mqtt(1), &Connect::clean(Level::V5, "pump"))?);
    until_says(&cluster, 1, "client pump", false, "")?;
    until_says(&cluster, 1, &restore.join(" "), true, "")?;
    assert_eq!(Client::connect(cluster.mqtt(1), &Connect::persistent(Level::V5, "pump"))?.message()?.payload, "late");
    Ok(())
}

#[test]
fn a_node_that_missed_two_promotions_does_not_import_its_archived_sessions() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::prepare(&net, ClusterSetup::of(2)?.in_eight_ranges(), scratch.path())?;
    let launch_slow = |cluster: &mut Cluster<'_>, node: usize, region: &str| {
        let settings = [format!("labels=region={region}"), format!("name=n{node}"), "timingFactor=3".to_owned()];
        cluster.change_arguments(settings.map(|setting| format!("-DclusterConfig.{setting}")).into());
        cluster.launch(node)
    };
    [0, 1].into_iter().try_for_each(|node| launch_slow(&mut cluster, node, "east"))?;
    until_says(&cluster, 0, "status", true, "8 of 8 ranges serve")?;
    cluster.wait_whole(LIMIT)?;
    until_says(&cluster, 0, "region switch east", true, "region east: active")?;
    launch_slow(&mut cluster, 2, "west")?;
    until_says(&cluster, 2, "region", true, " s behind")?;
    [0, 1].into_iter().try_for_each(|node| cluster.kill(node))?;
    until_says(&cluster, 2, "region promote west --yes", true, "")?;
    launch_slow(&mut cluster, 0, "east")?;
    until_says(&cluster, 0, "region", true, "region west: active")?;
    [2, 0].into_iter().try_for_each(|node| until_says(&cluster, node, "region", true, " s behind"))?;
    // A restart makes gossip forget west's record. Otherwise the returning node may hear of the first promotion.
    [2, 0].into_iter().try_for_each(|node| cluster.kill(node))?;
    launch_slow(&mut cluster, 0, "east")?;
    until_says(&cluster, 0, "evict n1", true, "")?;
    until_says(&cluster, 0, "region promote east --yes", true, "")?;

    // The node has to refuse even without a replica to compare its archive with.
    until_says(&cluster, 0, "balancer disable ReplicaCntBalancer --store inbox", true, "")?;
    launch_slow(&mut cluster, 1, "east")?;
    expect_refused_import(&cluster, 1)
}

/// Checks that a node refuses to import its archive of session range 8.
fn expect_refused_import(cluster: &Cluster<'_>, node: usize) -> io::Result<()> {
    until_says(cluster, node, "archive list", true, "inbox range 8@")?;
    let listed = cluster.run(node, &["archive", "list"])?.1;
    let archive = listed.lines().find_map(|line| Some(line.split_once("  inbox range 8@")?.0));
    let archive = archive.ok_or_else(|| io::Error::other(listed.clone()))?;
    // A range without a leader gives another reason.
    wait_until("the import is refused", LIMIT, || {
        let (code, text) = cluster.run(node, &["archive", "import", archive])?;
        assert_ne!(code, Some(0), "{text}");
        Ok(text.contains("it is unknown which of the archive's writes") && text.contains("start the node on which"))
    })
}

#[test]
fn the_sessions_move_again_after_the_promotion_of_a_region_that_missed_their_move() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(4), TempDir::new()?);
    let setup = ClusterSetup { moves_sessions: true, ..ClusterSetup::of(3)? };
    let mut cluster = Cluster::prepare(&net, setup, scratch.path())?;
    let spread = |cluster: &Cluster<'_>| {
        until_says(cluster, 0, "balancer set RangeSplitBalancer fromNodes=3 --store inbox", true, "")?;
        wait_until("the sessions have moved", LIMIT, || {
            let status = cluster.run(0, &["status"])?.1;
            Ok(status.contains("8 of 8 ranges serve") && !status.contains("spreading"))
        })
    };
    (0..3).try_for_each(|node| launch(&mut cluster, node, "region=east"))?;
    cluster.wait_whole(LIMIT)?;
    until_says(&cluster, 0, "region switch east", true, "region east: active")?;
    launch(&mut cluster, 3, "region=west")?;
    until_says(&cluster, 3, "region", true, " s behind")?;
    cluster.kill(3)?;
    spread(&cluster)?;

    (0..3).try_for_each(|node| cluster.kill(node))?;
    launch(&mut cluster, 3, "region=west")?;
    until_says(&cluster, 3, "region promote west --yes", true, "")?;
    (0..3).try_for_each(|node| launch(&mut cluster, node, "region=east"))?;
    until_says(&cluster, 0, "archive list", true, "inbox range 8@")?;
    until_says(&cluster, 3, "region switch east", true, "region east: active")?;
    // Range 0 has the sessions of these archives too.
    expect_refused_import(&cluster, 0)?;
    spread(&cluster)
}
