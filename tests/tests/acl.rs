//! Tests of the ACL rules of the cluster, and of nodes with different ACL files.

use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use hermod_tests::wire::{Connect, Level, Will};
use hermod_tests::{Client, Node, NodeSetup, wait_until};
use std::time::Duration;
use std::{fs, io};

const RULES: &str = "rules:\n- {deny: connect, clients: thief}\n- {allow: all, topics: 'site/%c/#'}\n";

#[test]
fn rules_of_the_cluster_apply_at_once_survive_a_restart_and_are_explained() -> io::Result<()> {
    let mut node = Node::start_default()?;
    let connect = |node: &Node, id: &str| Client::connect(node.mqtt(), &Connect::clean(Level::V5, id));
    let (mut pump, mut thief) = (connect(&node, "pump")?, connect(&node, "thief")?);
    assert!(pump.publish("other", "x", 1, false)? < 0x80);

    fs::write(node.scratch().join("rules.yml"), RULES)?;
    let (is_set, text) = node.run(&["acl", "set", "rules.yml", "--require-commit"])?;
    assert!(is_set, "{text}");
    assert_eq!(thief.closed()?, Some(0x87));
    assert_eq!(pump.publish("other", "x", 1, false)?, 0x87);
    assert!(pump.publish("site/pump/a", "x", 1, false)? < 0x80);
    assert_eq!(node.run(&["acl", "show"])?, (true, RULES.to_owned()));
    assert!(node.get("/ui/acl")?.1.contains("clients: thief"));
    for (topic, code, start) in
        [("site/pump/a", 0, "allowed by the cluster's rules, rule 2, line 3"), ("other", 5, "denied by default")]
    {
        let done = node.command(&["acl", "check", "publish", topic, "--client", "pump", "--retain"])?.output()?;
        assert!(done.status.code() == Some(code) && done.stdout.starts_with(start.as_bytes()), "{done:?}");
    }

    let check = |filter| node.run(&["acl", "check", "subscribe", filter, "--client", "pump"]);
    assert!(check("site/pump/a")?.0);
    let (is_allowed, text) = check("$share/stream:data/site/pump/a")?;
    assert!(!is_allowed && text.contains("$stream/NAME"), "{text}");

    node.restart()?;
    let mut pump = connect(&node, "pump")?;
    assert_eq!(pump.publish("other", "x", 1, false)?, 0x87);
    assert!(node.run(&["acl", "clear"])?.0);
    assert!(pump.publish("other", "x", 1, false)? < 0x80);
    Ok(())
}

#[test]
fn denied_messages_do_not_displace_allowed_ones_from_a_queue() -> io::Result<()> {
    const NO_SUBSCRIBERS: u8 = 0x10;
    let arguments = vec!["-DtenantSettings.SessionInboxSize=3".to_owned()];
    let node = Node::start(NodeSetup { arguments, ..NodeSetup::default() })?;
    let rules = "rules: [{deny: subscribe, topics: news/staff}, {allow: all, topics: 'news/#'}]";
    fs::write(node.scratch().join("rules.yml"), rules)?;
    assert!(node.run(&["acl", "set", "rules.yml", "--require-commit"])?.0);
    let session = Connect::persistent(Level::V5, "phone");
    let mut phone = Client::connect(node.mqtt(), &session)?;
    assert_eq!(phone.subscribe("news/#", 1)?, 1);
    phone.disconnect()?;
    let mut office = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "office"))?;
    let denied = || node.metric(r#"hermod_messages_dropped_total{cause="not_authorized"}"#);
    wait_until("the session counts as offline", Duration::from_secs(120), || {
        let before = denied()?;
        Ok(office.publish("news/staff", "probe", 1, false)? == NO_SUBSCRIBERS && denied()? > before)
    })?;
    assert_eq!(office.publish("news/public", "first", 1, false)?, 0);
    for _ in 0..10 {
        assert!(office.publish("news/staff", "secret", 1, false)? < 0x80);
    }
    assert_eq!(office.publish("news/public", "last", 1, false)?, 0);
    let mut phone = Client::connect(node.mqtt(), &session)?;
    assert_eq!(phone.message()?.payload, "first");
    assert_eq!(phone.message()?.payload, "last");
    Ok(())
}

#[test]
fn the_acl_file_of_a_clients_own_node_decides() -> io::Result<()> {
    const LIMIT: Duration = Duration::from_secs(120);
    let (net, scratch) = (Net::loopback(3), tempfile::tempdir()?);
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, scratch.path(), LIMIT)?;
    let file = scratch.path().join("acl.yml");
    fs::write(&file, "rules: [{allow: publish, topics: [jobs, state]}]")?;
    cluster.kill(2)?;
    cluster.change_arguments(vec![format!("-Dauth.aclFile={}", file.display())]);
    cluster.launch(2)?;
    wait_until("the node is ready, and knows that the rules differ", LIMIT, || {
        Ok(cluster.unready(2).is_none() && cluster.run(2, &["status"])?.1.contains("different access rules"))
    })?;

    let mut worker = Client::connect(cluster.mqtt(0), &Connect::persistent(Level::V5, "worker"))?;
    worker.subscribe("$share/workers/jobs", 1)?;
    let will = Will { topic: "state", payload: "gone", delay: 0 };
    let mut device =
        Client::connect(cluster.mqtt(2), &Connect { will: Some(will), ..Connect::clean(Level::V5, "device") })?;
    wait_until("the node knows the subscription", LIMIT, || Ok(device.publish("jobs", "job", 1, false)? == 0))?;
    assert_eq!(worker.message()?.payload, "job");

    fs::write(&file, "rules: [{allow: publish, topics: jobs}]")?;
    wait_until("the node has reloaded its file", LIMIT, || Ok(device.publish("state", "up", 1, false)? == 0x87))?;
    drop(device);
    wait_until("the will is dropped", LIMIT, || {
        Ok(cluster
            .get(2, "/metrics")?
            .1
            .lines()
            .any(|line| line.contains("will_not_authorized") && line.ends_with(" 1")))
    })
}

#[test]
fn a_session_queues_what_only_a_node_without_an_acl_file_allows_while_that_is_down() -> io::Result<()> {
    queue_for_node_that_is_down(None, 0, true)
}

#[test]
fn a_session_queues_what_only_the_acl_file_of_one_node_allows_while_that_is_down() -> io::Result<()> {
    queue_for_node_that_is_down(Some("topic #\n"), 0, true)
}

#[test]
fn a_restarted_node_learns_the_last_rules_of_a_node_that_is_down_from_the_others() -> io::Result<()> {
    queue_for_node_that_is_down(Some("topic #\n"), 1, false)
}

#[test]
fn a_restarted_node_learns_the_last_rules_of_a_node_that_gossip_has_forgotten() -> io::Result<()> {
    queue_for_node_that_is_down(Some("topic #\n"), 1, true)
}

/// Restarts the last node with `its_rules`, and kills it once the `witness` has seen them. The first node is down
/// meanwhile, unless it is the witness.
fn queue_for_node_that_is_down(its_rules: Option<&str>, witness: usize, restarts_witness: bool) -> io::Result<()> {
    const LIMIT: Duration = Duration::from_secs(120);
    let (net, scratch) = (Net::loopback(3), tempfile::tempdir()?);
    let with_file = |name: &str, rules: &str| {
        let file = scratch.path().join(name);
        fs::write(&file, rules).map(|()| vec![format!("-Dauth.aclFile={}", file.display())])
    };
    let arguments = with_file("common.acl", "topic write #\ntopic read office/#\n")?;
    let other = its_rules.map_or(Ok(Vec::new()), |rules| with_file("other.acl", rules))?;
    let setup = ClusterSetup { arguments: arguments.clone(), ..ClusterSetup::of(3)? };
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    let resume = Connect::persistent(Level::V5, "device");
    let mut device = Client::connect(cluster.mqtt(0), &resume)?;
    device.subscribe("plant/#", 1)?;
    device.disconnect()?;

    if witness != 0 {
        cluster.kill(0)?;
    }
    cluster.kill(2)?;
    cluster.change_arguments(other.clone());
    cluster.launch(2)?;
    wait_until("the witness knows that the rules differ", LIMIT, || {
        Ok(cluster.unready(2).is_none() && cluster.run(witness, &["status"])?.1.contains("different access rules"))
    })?;
    cluster.kill(2)?;
    wait_until("the node is known to be down", LIMIT, || {
        Ok(!cluster.run(witness, &["status"])?.1.contains("different access rules"))
    })?;
    cluster.change_arguments(arguments);
    if restarts_witness {
        cluster.kill(witness)?;
        cluster.launch(witness)?;
    }
    if witness != 0 {
        cluster.launch(0)?;
    }
    wait_until("a message is acknowledged", LIMIT, || {
        let publisher = Client::connect(cluster.mqtt(0), &Connect::clean(Level::V5, "publisher"));
        Ok(publisher.and_then(|mut it| it.publish("plant/x", "queued", 1, false)).is_ok_and(|code| code < 0x80))
    })?;

    cluster.change_arguments(other);
    cluster.launch(2)?;
    wait_until("the node is ready", LIMIT, || Ok(cluster.unready(2).is_none()))?;
    let mut device = Client::connect(cluster.mqtt(2), &resume)?;
    device.publish("plant/x", "later", 1, false)?;
    assert_eq!(device.message()?.payload, "queued");
    Ok(())
}
