//! Tests of the ACL rules of the cluster.

use hermod_tests::wire::{Connect, Level};
use hermod_tests::{Client, Node};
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
