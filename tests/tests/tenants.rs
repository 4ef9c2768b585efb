//! Tests of the settings, quotas, groups of nodes, export and deletion of tenants. The user name of a client is its
//! tenant.

use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use hermod_tests::wire::{self, Connect, Incoming, Level, Publish, Will};
use hermod_tests::{Client, Node, NodeSetup, tenant_logins, wait_until};
use serde_json::Value;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Time limit for a test that hangs.
const LIMIT: Duration = Duration::from_secs(300);
const QUOTA_EXCEEDED: u8 = 0x97;
const NOT_AUTHORIZED: u8 = 0x87;

fn live<'a>(tenant: &'a str, id: &'a str) -> Connect<'a> {
    Connect { login: Some((tenant, "secret")), ..Connect::clean(Level::V5, id) }
}

fn stored<'a>(tenant: &'a str, id: &'a str) -> Connect<'a> {
    Connect { login: Some((tenant, "secret")), ..Connect::persistent(Level::V5, id) }
}

fn node(top: &str) -> io::Result<Node> {
    Node::start(NodeSetup { top: top.to_owned(), arguments: tenant_logins()?, ..NodeSetup::default() })
}

/// Runs a command that must succeed, and returns its output.
fn run(cluster: &Cluster<'_>, node: usize, command: &str) -> io::Result<String> {
    let (code, text) = cluster.run(node, &command.split(' ').collect::<Vec<_>>())?;
    assert_eq!(code, Some(0), "{command}: {text}");
    Ok(text)
}

fn show(cluster: &Cluster<'_>, node: usize, tenant: &str) -> io::Result<Value> {
    let (status, text) = cluster.ask(node, &format!("GET /api/v1/tenants/{tenant}"), "")?;
    assert_eq!(status, 200, "{text}");
    Ok(serde_json::from_str(&text)?)
}

/// Waits until all nodes know that a tenant uses at least this much of a quota.
fn until_used(cluster: &Cluster<'_>, tenant: &str, quota: &str, used: u64) -> io::Result<()> {
    (0..cluster.len()).try_for_each(|node| {
        wait_until(&format!("all nodes know the usage of {quota}"), LIMIT, || {
            let shown = show(cluster, node, tenant)?;
            let mut quotas = shown["quotas"].as_array().into_iter().flatten();
            Ok(quotas.any(|it| it["name"] == quota && it["used"].as_u64() >= Some(used)))
        })
    })
}

fn retained(to: SocketAddr, tenant: &str) -> io::Result<Vec<String>> {
    let mut reader = Client::connect(to, &live(tenant, "reader"))?;
    let mut found = Vec::new();
    for filter in ["#", "$own/#"] {
        reader.subscribe(filter, 0)?;
    }
    // This message follows the retained ones.
    reader.publish("end", "end", 0, false)?;
    while let Some(message) = Some(reader.message()?).filter(|message| message.topic != "end") {
        found.push(format!("{} {}", message.topic, message.payload));
    }
    found.extend(reader.drain()?.into_iter().map(|message| format!("{} {}", message.topic, message.payload)));
    found.sort();
    Ok(found)
}

#[test]
fn each_tenant_has_its_own_settings_from_the_file_and_from_commands() -> io::Result<()> {
    let mut node = node("tenantSettings: {MaximumQoS: 1}\ntenants:\n  acme: {MaximumQoS: 2, MQTT4Enabled: false}\n")?;
    let granted = |node: &Node, tenant| Client::connect(node.mqtt(), &live(tenant, "a"))?.subscribe("t", 2);
    assert_eq!((granted(&node, "acme")?, granted(&node, "other")?), (2, 1));
    let old = |tenant| Connect { level: Level::V4, ..live(tenant, "b") };
    assert_eq!([Client::refused(node.mqtt(), &old("acme"))?, Client::refused(node.mqtt(), &old("other"))?], [1, 0]);

    let (is_set, why) = node.run(&["tenant", "set", "acme", "MaximumQos=0"])?;
    assert!(!is_set && why.contains("did you mean \"MaximumQoS\""), "{why}");
    assert!(node.run(&["tenant", "set", "acme", "MaximumQoS=0", "MaxSessionsPerTenant=3"])?.0);
    node.daemon().kill()?;
    node.restart()?;
    assert_eq!((granted(&node, "acme")?, granted(&node, "other")?), (0, 1));
    let (_, list) = node.run(&["tenants"])?;
    assert!(
        list.lines().any(|line| line.starts_with("acme") && line.ends_with("TotalPersistentSessions 0 %")),
        "{list}"
    );
    assert!(node.run(&["tenant", "unset", "acme", "MaximumQoS"])?.0);
    assert_eq!(granted(&node, "acme")?, 2);
    let (is_unset, why) = node.run(&["tenant", "unset", "unused", "Enabled"])?;
    assert!(is_unset, "a repetition succeeds although the tenant has nothing left: {why}");
    Ok(())
}

#[test]
fn a_tenant_can_be_disabled_although_its_settings_contradict_new_defaults() -> io::Result<()> {
    let mut node = node("")?;
    assert!(node.run(&["tenant", "set", "acme", "MinKeepAliveSeconds=100"])?.0);
    node.daemon().kill()?;
    let top = "tenantSettings: {MaxKeepAliveSeconds: 90}\n".to_owned();
    node.restart_with(NodeSetup { top, arguments: tenant_logins()?, ..NodeSetup::default() })?;
    let (is_set, why) = node.run(&["tenant", "set", "acme", "MaximumQoS=1"])?;
    assert!(!is_set && why.contains("is more than MaxKeepAliveSeconds"), "{why}");
    let (is_set, why) = node.run(&["tenant", "set", "acme", "Enabled=false"])?;
    assert!(is_set, "{why}");
    assert_ne!(Client::refused(node.mqtt(), &live("acme", "a"))?, 0);
    Ok(())
}

#[test]
fn the_next_step_of_a_deletion_spares_a_tenant_that_was_enabled_meanwhile() -> io::Result<()> {
    let node = node("")?;
    let run = |command: &str| node.run(&command.split(' ').collect::<Vec<_>>()).map(|(is_done, _)| assert!(is_done));
    let next_step = || node.ask("DELETE /api/v1/tenants/acme?continue=true", &[], "");
    ["tenant set acme Enabled=true", "tenant delete acme --yes"].into_iter().try_for_each(run)?;
    assert_eq!(next_step()?.0, 200);
    run("tenant set acme Enabled=true")?;
    let (status, why) = next_step()?;
    assert!(status == 409 && why.contains("was enabled while it was deleted"), "{status}: {why}");
    run("ban add client rogue --tenant acme")
}

#[test]
fn a_deleted_tenant_that_is_left_to_the_configuration_file_can_have_bans() -> io::Result<()> {
    let node = node("tenantSettings: {Enabled: false}\n")?;
    for command in [
        "tenant set acme Enabled=true",
        "tenant delete acme --yes",
        "tenant unset acme Enabled",
        "ban add client rogue --tenant acme",
    ] {
        let (is_done, why) = node.run(&command.split(' ').collect::<Vec<_>>())?;
        assert!(is_done, "{command}: {why}");
    }
    assert_ne!(Client::refused(node.mqtt(), &live("acme", "a"))?, 0);
    Ok(())
}

#[test]
fn each_quota_holds_on_three_nodes_and_after_a_restart() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let setup = ClusterSetup { arguments: tenant_logins()?, ..ClusterSetup::of(3)? };
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    run(&cluster, 0, "tenant set few TotalConnections=2 TotalTransientSubscriptions=1")?;
    run(&cluster, 1, "tenant set acme TotalPersistentSessions=1 TotalPersistentSubscriptions=1")?;
    run(&cluster, 2, "tenant set acme TotalPersistentSessionSpaceBytes=1000 TotalRetainTopics=2")?;
    run(&cluster, 0, "tenant set acme TotalRetainMessageSpaceBytes=22")?;

    let mut sleeper = Client::connect(cluster.mqtt(0), &stored("acme", "sleeper"))?;
    assert_eq!(sleeper.subscribe("queue", 1)?, 1);
    sleeper.disconnect()?;
    // The publisher uses the node of the subscriber. Other nodes may not know the new subscription for 50 ms.
    let mut publisher = Client::connect(cluster.mqtt(0), &live("acme", "publisher"))?;
    assert_eq!(publisher.publish("queue", &"x".repeat(1000), 1, false)?, 0);
    for topic in ["kept/1", "kept/2"] {
        assert!(publisher.publish(topic, "four", 1, true)? < 0x80);
    }
    for round in 0..2 {
        let mut few = [0, 1].map(|node| Client::connect(cluster.mqtt(node), &live("few", ["a", "b"][node])).unwrap());
        assert_eq!(few[0].subscribe("t", 0)?, 0);
        for (tenant, quota, used) in [
            ("few", "TotalConnections", 2),
            ("few", "TotalTransientSubscriptions", 1),
            ("acme", "TotalPersistentSubscriptions", 1),
            ("acme", "TotalPersistentSessionSpaceBytes", 1000),
            ("acme", "TotalRetainTopics", 2),
        ] {
            until_used(&cluster, tenant, quota, used)?;
        }
        let to = cluster.mqtt(2);
        assert_eq!(Client::refused(to, &live("few", "c"))?, QUOTA_EXCEEDED);
        assert_eq!(few[1].subscribe("t", 0)?, QUOTA_EXCEEDED);
        assert_eq!(Client::refused(cluster.mqtt(0), &live("few", "a"))?, 0, "a client may replace its connection");
        assert_eq!(Client::refused(to, &stored("acme", "second"))?, QUOTA_EXCEEDED);
        let mut sleeper = Client::connect(to, &stored("acme", "sleeper"))?;
        sleeper.be_silent();
        assert_eq!([sleeper.subscribe("queue", 1)?, sleeper.subscribe("more", 1)?], [1, QUOTA_EXCEEDED]);
        drop(sleeper);
        for (tenant, code) in [("acme", QUOTA_EXCEEDED), ("other", 0)] {
            let mut subscriber = Client::connect(to, &live(tenant, "subscriber"))?;
            subscriber.subscribe("#", 0)?;
            let mut publisher = Client::connect(to, &live(tenant, "publisher"))?;
            for (topic, payload, retain) in [("queue", "x", false), ("kept/3", "x", true), ("kept/1", "too long", true)]
            {
                assert_eq!(publisher.publish(topic, payload, 2, retain)?, code, "{tenant} {topic}");
            }
            assert_eq!(
                [publisher.publish("kept/1", "same", 1, true)?, publisher.publish("live", "x", 1, false)?],
                [0, 0]
            );
        }

        let quotas = ["PersistentSessions", "PersistentSubscriptions", "PersistentSessionSpaceBytes", "RetainTopics"];
        // Another thread writes the log, and the events lack those of a node that takes over a second to respond.
        wait_until("the log and the events name each quota", LIMIT, || {
            let (log, events) = (std::fs::read_to_string(cluster.log(2))?, run(&cluster, 0, "events --tenant acme")?);
            Ok(quotas.iter().all(|quota| log.contains(*quota) && events.contains(*quota)))
        })?;
        let metrics = cluster.ask(2, "GET /metrics", "")?.1;
        for quota in quotas {
            let counted = format!("hermod_tenant_refusals_total{{tenant=\"acme\",quota=\"Total{quota}\"}} 1");
            assert!(metrics.contains(&counted), "{quota}: {metrics}");
        }
        assert!(!cluster.get(2, "/metrics")?.1.contains("acme"), "the names of tenants need a token");
        if round == 0 {
            (1..3).try_for_each(|node| cluster.kill(node))?;
            wait_until("the last node leads nothing, and has lost the others", LIMIT, || {
                let metrics = cluster.get(0, "/metrics")?.1;
                let mut leaders = metrics.lines().filter(|line| line.starts_with("hermod_range_leader"));
                Ok(leaders.all(|line| line.ends_with(" 0")) && show(&cluster, 0, "few")?["clients"].as_u64() < Some(2))
            })?;
            let shown = show(&cluster, 0, "acme")?;
            let mut quotas = shown["quotas"].as_array().into_iter().flatten();
            assert!(quotas.any(|it| it["name"] == "TotalRetainTopics" && it["used"] == 2), "{shown}");
            cluster.kill(0)?;
            cluster.launch_all(LIMIT)?;
        }
    }

    // Deleting always works, and makes room.
    let mut publisher = Client::connect(cluster.mqtt(1), &live("acme", "publisher"))?;
    assert!(publisher.publish("kept/2", "", 1, true)? < 0x80);
    wait_until("there is room for a topic", LIMIT, || Ok(publisher.publish("kept/3", "x", 1, true)? < 0x80))?;
    let mut sleeper = Client::connect(cluster.mqtt(0), &stored("acme", "sleeper"))?;
    assert_eq!(sleeper.message()?.payload.len(), 1000);
    wait_until("there is room in the queues", LIMIT, || Ok(publisher.publish("queue", "x", 1, false)? == 0))
}

#[test]
fn the_connect_rate_does_not_refuse_a_client_that_a_rebalance_moves() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let setup = ClusterSetup { arguments: tenant_logins()?, ..ClusterSetup::of(3)? };
    let cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    let connect = |node, id| Client::connect(cluster.mqtt(node), &live("acme", id));
    let mut clients = [("a", connect(0, "a")?), ("b", connect(0, "b")?)];
    run(&cluster, 0, "tenant set acme TotalConnectPerSecond=1")?;
    let use_up_rate = |node| wait_until("the rate is used up", LIMIT, || Ok(connect(node, "new").is_err()));
    use_up_rate(1)?;
    let mut rebalance = cluster.command(0, &["rebalance"])?;
    let mut moved = None;
    wait_until("a client is disconnected", LIMIT, || {
        moved = clients.iter_mut().find_map(|(id, client)| client.subscribe("t", 0).is_err().then_some(*id));
        // The command warns that it has left out a node, if one stalls for seconds at the start.
        if moved.is_none() && rebalance.exited()?.is_some() && rebalance.log().contains("moves no clients") {
            rebalance = cluster.command(0, &["rebalance"])?;
        }
        Ok(moved.is_some())
    })?;
    // A load balancer may also send the client back to its node.
    for node in [1, 0] {
        use_up_rate(node)?;
        connect(node, moved.ok_or(io::ErrorKind::NotFound)?)?;
    }
    Ok(())
}

#[test]
fn no_quota_refuses_clients_that_fail_over() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let setup = ClusterSetup { arguments: tenant_logins()?, ..ClusterSetup::of(3)? };
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    run(&cluster, 0, "tenant set acme TotalConnections=4 TotalTransientSubscriptions=4")?;
    let connect_all = |cluster: &Cluster<'_>, node: usize| -> io::Result<Vec<Client>> {
        let connect = |id| Client::connect(cluster.mqtt(node), &live("acme", id));
        let mut clients = ["a", "b", "c", "d"].into_iter().map(connect).collect::<io::Result<Vec<_>>>()?;
        for client in &mut clients {
            // A store may be electing a leader, which is no matter of the quota.
            wait_until("the client has subscribed", LIMIT, || {
                let code = client.subscribe("t", 0)?;
                assert_ne!(code, QUOTA_EXCEEDED, "node {node}");
                Ok(code == 0)
            })?;
        }
        Ok(clients)
    };
    let until_counted = |cluster: &Cluster<'_>| {
        let is_counted = |node| {
            let shown = show(cluster, node, "acme")?;
            io::Result::Ok(shown["clients"] == 4 && shown["subscriptions"] == 4)
        };
        (0..3).try_for_each(|node| wait_until("all nodes have counted the clients", LIMIT, || is_counted(node)))
    };
    let _half_open = connect_all(&cluster, 0)?;
    until_counted(&cluster)?;
    let on_hanging_node = connect_all(&cluster, 1)?;
    until_counted(&cluster)?;
    cluster.stop(1)?;
    let clients = connect_all(&cluster, 2);
    cluster.resume(1)?;
    drop((clients?, on_hanging_node));
    cluster.wait_whole(LIMIT)?;
    wait_until("the clients have left", LIMIT, || Ok(show(&cluster, 0, "acme")?["clients"] == 0))?;

    let _on_killed_node = connect_all(&cluster, 2)?;
    until_counted(&cluster)?;
    run(&cluster, 0, "tenant set acme TotalConnectPerSecond=1")?;
    cluster.kill(2)?;
    let mut clients = connect_all(&cluster, 0)?;
    assert_eq!(Client::refused(cluster.mqtt(1), &live("acme", "new"))?, QUOTA_EXCEEDED, "the quota still holds");
    assert_eq!(clients[0].subscribe("more", 0)?, QUOTA_EXCEEDED);
    Ok(())
}

#[test]
fn the_rates_of_a_tenant_are_limited_for_all_its_clients_together() -> io::Result<()> {
    let node = node("tenants: {acme: {TotalConnectPerSecond: 2}, slow: {TotalInboundBytesPerSecond: 20000}}\n")?;
    let (began, mut accepted) = (Instant::now(), 0);
    wait_until("a client is refused", LIMIT, || {
        let code = Client::refused(node.mqtt(), &live("acme", "a"))?;
        accepted += u32::from(code == 0);
        Ok(code == QUOTA_EXCEEDED)
    })?;
    assert!(accepted >= 2 && f64::from(accepted) <= 2.0 * (1.0 + began.elapsed().as_secs_f64()), "{accepted}");

    let mut clients = ["a", "b", "c"].map(|id| Client::connect(node.mqtt(), &live("slow", id)).unwrap());
    let (began, payload) = (Instant::now(), "x".repeat(1000));
    for number in 0..66 {
        assert!(clients[number % 3].publish("t", &payload, 1, false)? < 0x80);
    }
    // One second's amount, and one read of each client, pass at once.
    assert!(began.elapsed() >= Duration::from_secs(2), "{:?}", began.elapsed());
    assert!(node.log().contains("TotalInboundBytesPerSecond"));

    // This message costs a pause of more than an hour, which ends with the quota.
    assert!(node.run(&["tenant", "set", "slow", "TotalInboundBytesPerSecond=1"])?.0);
    clients[0].publish("t", &"x".repeat(5000), 1, false)?;
    let mut ping = Vec::new();
    wire::ping(&mut ping);
    for client in [0, 1, 0, 1] {
        clients[client].send(&ping)?;
        clients[client].wait("PINGRESP", |packet| (*packet == Incoming::PingResp).then_some(()))?;
    }
    let mut held = Vec::new();
    let publish = Publish { dup: false, qos: 0, retain: true, packet_id: 0, topic: b"held", payload: b"x" };
    wire::publish(&mut held, Level::V5, &publish);
    clients[0].send(&held)?;
    // A ping passes the message that waits.
    for _ in 0..2 {
        clients[0].send(&ping)?;
        clients[0].wait("PINGRESP", |packet| (*packet == Incoming::PingResp).then_some(()))?;
    }
    assert!(node.run(&["tenant", "set", "slow", "TotalInboundBytesPerSecond=0"])?.0);
    assert_eq!(clients[0].drain()?, []);
    wait_until("the held message is published", LIMIT, || Ok(retained(node.mqtt(), "slow")? == ["held x"]))?;
    Ok(())
}

#[test]
fn a_client_of_3_1_1_repeats_its_messages_in_order_once_its_tenant_has_room() -> io::Result<()> {
    let node = node("tenants: {acme: {TotalRetainTopics: 1}}\n")?;
    let mut old = Client::connect(node.mqtt(), &Connect { level: Level::V4, ..live("acme", "old") })?;
    old.publish("first", "1", 1, true)?;
    let mut out = Vec::new();
    for (packet_id, topic, retain) in [(7, "second", true), (8, "later", false)] {
        let publish = Publish { dup: false, qos: 1, retain, packet_id, topic: topic.as_bytes(), payload: b"2" };
        wire::publish(&mut out, Level::V4, &publish);
    }
    wire::ping(&mut out);
    old.send(&out)?;
    let is_answered = old.wait("an answer", |packet| Some(*packet != Incoming::PingResp))?;
    assert!(!is_answered, "MQTT 3.1.1 can't refuse a message, and the later one must not overtake it");
    assert!(node.run(&["tenant", "set", "acme", "TotalRetainTopics=2"])?.0);
    old.closed().map(drop)
}

#[test]
fn a_quota_is_named_to_the_client_and_each_loss_is_counted() -> io::Result<()> {
    let node = node("tenants: {acme: {TotalRetainTopics: 1, TotalPersistentSessionSpaceBytes: 1}}\n")?;
    let dropped = |cause: &str| {
        let metric = format!("hermod_messages_dropped_total{{cause=\"{cause}\"}}");
        wait_until(cause, Duration::from_secs(30), || Ok(node.metric(&metric)? == 1.0))
    };
    let mut sleeper = Client::connect(node.mqtt(), &stored("acme", "sleeper"))?;
    sleeper.subscribe("queue", 1)?;
    sleeper.disconnect()?;
    let will = Will { topic: "gone", payload: "will", delay: 10 };
    let mut publisher = Client::connect(node.mqtt(), &Connect { will: Some(will), ..stored("acme", "publisher") })?;
    wait_until("the queues are full", LIMIT, || Ok(publisher.publish("queue", "x", 1, false)? == QUOTA_EXCEEDED))?;
    assert_eq!(publisher.publish("queue", "x", 2, false)?, QUOTA_EXCEEDED, "a persistent session stays connected");
    let arguments = format!("pub -p {} -u acme -P secret -q 1 -t queue -m x", node.mqtt().port());
    let done = std::process::Command::new(hermod_tests::hermod()?).args(arguments.split(' ')).output()?;
    let why = String::from_utf8_lossy(&done.stderr);
    assert!(why.contains("the tenant has used up its storage"), "{why}");

    publisher.publish("first", "1", 1, true)?;
    publisher.publish("second", "2", 0, true)?;
    dropped("tenant_quota")?;
    drop(publisher);
    wait_until("the will waits", LIMIT, || Ok(node.metric("hermod_sessions{state=\"connected\"}")? == 0.0))?;
    assert!(node.run(&["tenant", "set", "acme", "Enabled=false"])?.0);
    dropped("tenant_disabled")
}

#[test]
fn byte_quotas_count_topics_and_empty_messages() -> io::Result<()> {
    let node = node("tenants: {acme: {TotalRetainMessageSpaceBytes: 100, TotalPersistentSessionSpaceBytes: 1}}\n")?;
    let mut publisher = Client::connect(node.mqtt(), &live("acme", "publisher"))?;
    assert_eq!(publisher.publish(&["level"; 4].map(|level| level.repeat(5)).join("/"), "x", 1, true)?, QUOTA_EXCEEDED);
    assert!(publisher.publish("queue/kept", "x", 1, true)? < 0x80);
    let mut sleeper = Client::connect(node.mqtt(), &stored("acme", "sleeper"))?;
    sleeper.be_silent();
    sleeper.subscribe("queue/#", 1)?;
    drop(sleeper);
    wait_until("the queues are full", LIMIT, || Ok(publisher.publish("queue", "x", 1, false)? == QUOTA_EXCEEDED))?;
    assert_eq!(publisher.publish("queue/kept", "", 1, true)?, 0, "it deletes a message");
    assert_eq!(publisher.publish("queue/kept", "", 1, true)?, QUOTA_EXCEEDED, "it would only be queued");

    // A retained message with QoS 0 is not queued, but its deletion is.
    let topic = format!("queue/{}", "x".repeat(35));
    let mut retain_and_delete = || {
        publisher.publish(&topic, "x", 0, true)?;
        assert!(publisher.publish("barrier", "", 1, true)? < 0x80);
        publisher.publish(&topic, "", 1, true)
    };
    assert_eq!(retain_and_delete()?, 0);
    assert!((0..120).any(|_| retain_and_delete().unwrap() == QUOTA_EXCEEDED));
    Ok(())
}

#[test]
fn a_subscription_to_a_stream_counts_until_it_ends() -> io::Result<()> {
    let node = node("tenants: {acme: {TotalTransientSubscriptions: 1}}\n")?;
    assert!(node.run(&["stream", "create", "log", "--tenant", "acme", "t", "--max-size", "1MB"])?.0);
    let log = "$share/stream:log/#";
    let [mut reader, mut other] =
        ["reader", "other"].map(|id| Client::connect(node.mqtt(), &live("acme", id)).unwrap());
    assert!(reader.subscribe("$share/stream:missing/#", 1)? >= 0x80);
    assert_eq!([reader.subscribe(log, 1)?, reader.subscribe(log, 1)?], [1, 1]);
    assert_eq!([other.subscribe(log, 1)?, other.subscribe("t", 1)?], [QUOTA_EXCEEDED; 2]);
    drop(reader);
    wait_until("there is room", LIMIT, || Ok(other.subscribe(log, 1)? == 1))
}

#[test]
fn expired_messages_of_an_offline_client_hold_no_quota() -> io::Result<()> {
    let node = node("tenants: {acme: {TotalPersistentSessionSpaceBytes: 5}}\n")?;
    let mut sleeper = Client::connect(node.mqtt(), &stored("acme", "sleeper"))?;
    sleeper.subscribe("queue", 1)?;
    sleeper.disconnect()?;
    // PUBLISH with QoS 1 and a Message Expiry Interval of 1 s.
    let mut publisher = Client::connect(node.mqtt(), &live("acme", "publisher"))?;
    publisher.send(b"\x32\x10\x00\x05queue\x00\x01\x05\x02\x00\x00\x00\x01x")?;
    let expired = || Ok(node.metric("hermod_messages_dropped_total{cause=\"expired\"}")? == 1.0);
    wait_until("the message is removed", Duration::from_secs(30), expired)?;
    let mut publisher = Client::connect(node.mqtt(), &live("acme", "publisher"))?;
    wait_until("there is room", LIMIT, || Ok(publisher.publish("queue", "x", 1, false)? == 0))
}

#[test]
fn the_statistics_under_sys_are_those_of_the_own_tenant() -> io::Result<()> {
    let node = node("")?;
    let _others = ["a", "b", "c"].map(|id| Client::connect(node.mqtt(), &live("other", id)).unwrap());
    for tenant in ["acme", "default"] {
        let mut own = Client::connect(node.mqtt(), &live(tenant, "a"))?;
        own.subscribe("$SYS/broker/#", 0)?;
        wait_until("the client is counted", LIMIT, || {
            let message = own.message()?;
            assert!(!message.topic.contains("/load/") && !message.topic.contains("/heap/"), "{message:?}");
            let is_count = message.topic == "$SYS/broker/clients/connected";
            assert!(!is_count || ["0", "1"].contains(&&*message.payload), "{message:?}");
            Ok(is_count && message.payload == "1")
        })?;
    }
    Ok(())
}

#[test]
fn a_group_of_nodes_serves_only_its_tenants_and_others_send_clients_there() -> io::Result<()> {
    let (net, scratch, logins) = (Net::loopback(3), TempDir::new()?, tenant_logins()?);
    let setup = ClusterSetup { arguments: logins.clone(), ..ClusterSetup::of(3)? };
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    let blue = ["-D", "clusterConfig.labels=group=blue", "-D", "clusterConfig.clientAddress=blue.example.org:1883"];
    cluster.change_arguments(logins.into_iter().chain(blue.map(str::to_owned)).collect());
    cluster.kill(2)?;
    cluster.launch(2)?;
    cluster.wait_whole(LIMIT)?;
    let code = |node, tenant| Client::refused(cluster.mqtt(node), &stored(tenant, "a"));
    assert_eq!(code(2, "other")?, 0, "a label that no tenant names changes nothing");

    run(&cluster, 0, "tenant set acme NodeGroup=blue")?;
    let expected = [(2, "other", 0x9C), (0, "acme", 0x9C), (2, "acme", 0), (0, "other", 0)];
    for (node, tenant, expected) in expected {
        wait_until("the node has applied the group", LIMIT, || Ok(code(node, tenant)? == expected))?;
    }
    for command in ["can-stop", "drain"] {
        // While another node stalls, the commands name the quorum instead.
        wait_until(&format!("{command} names the group"), LIMIT, || {
            let (code, why) = cluster.run(0, &[command, &cluster.addresses()[2].ip().to_string()])?;
            assert_ne!(code, Some(0), "{command}: {why}");
            Ok(why.contains("the group \"blue\""))
        })?;
    }
    run(&cluster, 0, "tenant set typo NodeGroup=bleu")?;
    wait_until("a group without nodes raises an alarm", LIMIT, || Ok(cluster.get(0, "/ready")?.1.contains("bleu")))?;
    wait_until("a wrong node names the right one", LIMIT, || {
        let (mut stream, mut connect, mut connack) = (TcpStream::connect(cluster.mqtt(1))?, Vec::new(), Vec::new());
        wire::connect(&mut connect, &live("acme", "b"));
        stream.write_all(&connect)?;
        stream.read_to_end(&mut connack)?;
        Ok(connack.ends_with(b"\x1c\x00\x15blue.example.org:1883"))
    })
}

/// Gives a tenant sessions in all ranges with a waiting message each, retained messages, a ban, a token and a quota.
fn fill(cluster: &Cluster<'_>, tenant: &str) -> io::Result<()> {
    // The last subscriber uses the node of the publisher, which then has all routes. Other nodes may take 50 ms.
    for number in (0..8).rev() {
        let id = format!("meter-{number}");
        let mut meter = Client::connect(cluster.mqtt(number % 4), &stored(tenant, &id))?;
        assert_eq!(meter.subscribe("orders", 2)?, 2);
        meter.disconnect()?;
    }
    let mut publisher = Client::connect(cluster.mqtt(0), &live(tenant, "publisher"))?;
    assert_eq!(publisher.publish("orders", tenant, 2, false)?, 0);
    assert!(publisher.publish("state", tenant, 1, true)? < 0x80);
    run(cluster, 0, &format!("ban add client thief --tenant {tenant}"))?;
    run(cluster, 0, &format!("token add eve --role view --tenant {tenant}"))?;
    run(cluster, 0, &format!("tenant set {tenant} TotalConnections=50")).map(drop)
}

/// Checks that a tenant has exactly what [`fill`] gave it.
fn check(cluster: &Cluster<'_>, tenant: &str) -> io::Result<()> {
    for number in 0..8 {
        let id = format!("meter-{number}");
        let mut meter = Client::connect(cluster.mqtt(number % 4), &stored(tenant, &id))?;
        assert!(meter.session_present(), "{tenant} {id}");
        assert_eq!((meter.message()?.payload.as_str(), meter.drain()?), (tenant, Vec::new()), "{id}");
    }
    assert_eq!(retained(cluster.mqtt(1), tenant)?, [format!("state {tenant}")]);
    assert_eq!(Client::refused(cluster.mqtt(2), &live(tenant, "thief"))?, 0x8A);
    assert!(run(cluster, 0, &format!("token list --tenant {tenant}"))?.contains("eve"));
    let shown = show(cluster, 3, tenant)?;
    assert_eq!(shown["settings"]["TotalConnections"], "50");
    Ok(())
}

#[test]
fn a_tenant_is_exported_deleted_and_restored_across_crashes_and_the_other_stays_as_it_was() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(4), TempDir::new()?);
    let setup = ClusterSetup { arguments: tenant_logins()?, ..ClusterSetup::of(4)?.in_eight_ranges() };
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    cluster.wait_settled(LIMIT)?;
    ["acme", "other"].iter().try_for_each(|tenant| fill(&cluster, tenant))?;
    let file = scratch.path().join("acme.backup").display().to_string();
    // The asked node is killed while the command runs, or just before or after. Then the command is repeated.
    let with_crash = |cluster: &mut Cluster<'_>, node: usize, command: &str| {
        let arguments: Vec<_> = command.split(' ').collect();
        let mut first = cluster.command(node, &arguments)?;
        cluster.ask(node, "GET /api/v1/clients", "")?;
        cluster.kill(node)?;
        wait_until("the command has ended", LIMIT, || Ok(first.exited()?.is_some()))?;
        cluster.launch(node)?;
        cluster.wait_whole(LIMIT)?;
        let is_done = |(code, text): (Option<i32>, String)| code == Some(0) || text.contains("exists already");
        wait_until(command, LIMIT, || cluster.run(node, &arguments).map(is_done))
    };

    with_crash(&mut cluster, 1, &format!("backup create {file} --tenant acme"))?;
    assert!(!std::fs::read(&file)?.windows(5).any(|bytes| bytes == b"other"));
    let will = Will { topic: "gone", payload: "will", delay: 0 };
    let mut connected =
        Client::connect(cluster.mqtt(0), &Connect { will: Some(will), retains_will: true, ..stored("acme", "w") })?;
    with_crash(&mut cluster, 2, "tenant delete acme --yes")?;
    assert_eq!(connected.closed()?, Some(NOT_AUTHORIZED));
    assert_eq!(Client::refused(cluster.mqtt(3), &live("acme", "a"))?, NOT_AUTHORIZED);
    wait_until("the tenant has nothing", LIMIT, || {
        let shown = show(&cluster, 0, "acme")?;
        Ok(["sessions", "retainedMessages", "storedBytes", "subscriptions"].iter().all(|figure| shown[figure] == 0))
    })?;
    assert_eq!(cluster.ask(0, "GET /api/v1/bans?tenant=acme", "")?.1, "[]");
    assert!(!run(&cluster, 0, "token list --tenant acme")?.contains("eve"));

    with_crash(&mut cluster, 3, &format!("restore {file} --tenant acme"))?;
    run(&cluster, 0, "tenant unset acme Enabled")?;
    ["acme", "other"].iter().try_for_each(|tenant| {
        let is_enabled = |node| Client::refused(cluster.mqtt(node), &live(tenant, "a")).is_ok_and(|code| code == 0);
        wait_until("all nodes accept the tenant", LIMIT, || Ok((0..4).all(is_enabled)))?;
        check(&cluster, tenant)
    })
}

#[test]
fn a_part_of_a_backup_goes_to_one_tenant_only() -> io::Result<()> {
    let node = node("")?;
    let publish =
        |tenant, payload| Client::connect(node.mqtt(), &live(tenant, "a"))?.publish("state", payload, 1, true);
    let file = node.scratch().join("all.backup").display().to_string();
    let tenants = ["default", "acme", "other"];
    tenants.iter().try_for_each(|tenant| publish(tenant, "1").map(drop))?;
    assert!(node.run(&["backup", "create", &file])?.0);
    tenants.iter().try_for_each(|tenant| publish(tenant, "").map(drop))?;
    let counts = || tenants.map(|tenant| retained(node.mqtt(), tenant).unwrap().len());

    assert!(node.run(&["restore", &file, "--only", "retained", "--tenant", "acme"])?.0);
    assert_eq!(counts(), [0, 1, 0]);
    let (_, text) = node.run(&["restore", &file, "--only", "retained"])?;
    assert_eq!(counts(), [1, 1, 0]);
    assert!(text.contains("\"other\"") && text.contains("--tenant"), "{text}");

    let warns = |file: &str| {
        let done = node.command(&["restore", file, "--tenant", "acme"])?.output()?;
        assert!(done.status.success(), "{done:?}");
        io::Result::Ok(String::from_utf8_lossy(&done.stderr).contains("belongs to the earlier tenant"))
    };
    assert!(node.run(&["tenant", "delete", "acme", "--yes"])?.0);
    assert!(!warns(&file)?, "the name is not in use again");
    assert!(node.run(&["tenant", "unset", "acme", "Enabled"])?.0);
    assert!(warns(&file)?);
    let newer = node.scratch().join("newer.backup").display().to_string();
    assert!(node.run(&["backup", "create", &newer])?.0);
    assert!(!warns(&newer)?, "the backup was made after the deletion");
    Ok(())
}

#[test]
fn only_a_cluster_with_several_tenants_shows_their_list_and_a_deleted_tenant_has_no_users() -> io::Result<()> {
    let top = "allowAnonymous: true\nauth: {providers: [clusterUsers]}\n".to_owned();
    let node = Node::start(NodeSetup { top, ..NodeSetup::default() })?;
    let ask = |request: &str, body: &str| node.ask(request, &[], body).map(|(_, text)| text);
    assert!(!ask("GET /ui/clients", "")?.contains("Tenants"));
    for tenant in ["acme", "other"] {
        ask(&format!("POST /api/v1/users?tenant={tenant}"), r#"{"name": "ann", "password": "secret"}"#)?;
    }
    assert!(node.run(&["tenants"])?.1.contains("other"), "a tenant with nothing but users is listed");
    let (is_deleted, why) = node.run(&["tenant", "delete", "acne", "--yes"])?;
    assert!(!is_deleted && why.contains("\"acne\" has no clients"), "{why}");
    ask("PUT /api/v1/tenants", r#"{"name": "acme", "settings": {"TotalConnections": 4}}"#)?;
    let _client = Client::connect(node.mqtt(), &live("acme/ann", "a"))?;
    wait_until("the client is counted", LIMIT, || Ok(ask("GET /ui/tenants", "")?.contains("Connected clients: 25 %")))?;
    assert!(
        ask("GET /ui/clients", "")?.contains("Tenants")
            && ask("GET /ui/overview?tenant=acme", "")?.contains("1 (25 %)")
    );

    assert!(node.run(&["tenant", "delete", "acme", "--yes"])?.0);
    assert_eq!(
        [ask("GET /api/v1/users?tenant=acme", "")?, ask("GET /api/v1/users?tenant=other", "")?],
        ["[]", r#"["ann"]"#]
    );
    Ok(())
}

#[test]
fn a_raised_queue_limit_applies_to_an_offline_session_at_once() -> io::Result<()> {
    let mut node = node("tenants: {acme: {SessionInboxSize: 3}}\n")?;
    let mut sleeper = Client::connect(node.mqtt(), &stored("acme", "sleeper"))?;
    sleeper.subscribe("queue", 1)?;
    sleeper.disconnect()?;
    let publish = |node: &Node, mut numbers: std::ops::Range<u32>| {
        let mut publisher = Client::connect(node.mqtt(), &live("acme", "publisher"))?;
        numbers.try_for_each(|number| publisher.publish("queue", &number.to_string(), 1, false).map(drop))
    };
    publish(&node, 0..3)?;
    assert!(node.run(&["tenant", "set", "acme", "SessionInboxSize=10"])?.0);
    let shown = node.ask("GET /api/v1/clients/sleeper?tenant=acme", &[], "")?.1;
    assert_eq!(serde_json::from_str::<Value>(&shown)?["waitingMax"], 10, "{shown}");
    publish(&node, 3..6)?;
    // A lowered limit waits for the next CONNECT, so that it drops nothing.
    assert!(node.run(&["tenant", "unset", "acme", "SessionInboxSize"])?.0);
    node.daemon().kill()?;
    node.restart()?;
    publish(&node, 6..8)?;
    let mut sleeper = Client::connect(node.mqtt(), &stored("acme", "sleeper"))?;
    (0..8).try_for_each(|number| sleeper.message().map(|it| assert_eq!(it.payload, number.to_string())))
}

#[test]
fn changed_limits_apply_to_connected_clients_unless_they_were_agreed_at_connect() -> io::Result<()> {
    let node = node("tenants: {acme: {MaxTopicFiltersPerInbox: 1}}\n")?;
    let set = |values: &[&str]| node.run(&[&["tenant", "set", "acme"], values].concat()).map(|it| assert!(it.0));
    let mut client = Client::connect(node.mqtt(), &live("acme", "a"))?;
    assert_eq!([client.subscribe("one", 2)?, client.subscribe("two", 2)?], [2, QUOTA_EXCEEDED]);
    set(&["MaxTopicFiltersPerInbox=2", "MaximumQoS=0"])?;
    wait_until("the raised limit applies", Duration::from_secs(30), || Ok(client.subscribe("two", 2)? == 2))?;

    // This message costs a pause of more than an hour in each direction, which ends with the limits.
    set(&["InBoundBandWidth=1", "OutBoundBandWidth=1"])?;
    client.publish("one", &"x".repeat(5000), 0, false)?;
    set(&["InBoundBandWidth=0", "OutBoundBandWidth=0", "MsgPubPerSec=1"])?;
    wait_until("the client is disconnected", Duration::from_secs(30), || {
        Ok(client.publish("other", "x", 1, false).is_err())
    })?;
    wait_until("the rate is the cause", LIMIT, || Ok(node.log().contains("more messages per second")))
}
