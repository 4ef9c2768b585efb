//! Tests of what a node does with its changed configuration file on SIGHUP.

use hermod_tests::wire::{Connect, Level};
use hermod_tests::{Client, Node, NodeSetup, wait_until};
use rustix::process::Signal;
use std::time::Duration;
use std::{fs, io};

/// Time limit for a test that hangs.
const LIMIT: Duration = Duration::from_secs(60);

#[test]
fn sighup_applies_some_keys_names_the_others_and_survives_a_broken_file() -> io::Result<()> {
    let top = "tenants: {default: {MaximumQoS: 0}}\n";
    let mut node = Node::start(NodeSetup { top: top.to_owned(), ..NodeSetup::default() })?;
    let file = node.scratch().join("node.yml");
    let base = fs::read_to_string(&file)?.replace(top, "");
    let reload = |node: &mut Node, keys: &str, report: &str| {
        fs::write(&file, format!("{base}{keys}\n"))?;
        node.daemon().signal(Signal::HUP)?;
        wait_until(report, LIMIT, || Ok(node.log().contains(report) && node.run(&["events"])?.1.contains(report)))
    };
    let granted = |node: &Node| Client::connect(node.mqtt(), &Connect::clean(Level::V5, "c"))?.subscribe("a", 2);
    assert_eq!(granted(&node)?, 0);

    let keys = "tenantSettings: {MaximumQoS: 1}\nlog: {level: 'info,hermod=debug', format: json}";
    reload(
        &mut node,
        keys,
        "applied tenantSettings.MaximumQoS, tenants, log.level; restart this node to apply log.format",
    )?;
    assert_eq!(granted(&node)?, 1);
    wait_until("the log level applies", LIMIT, || Ok(node.get("/api/v1/log-level")?.1.contains("hermod=debug")))?;
    let shown = node.get("/api/v1/configuration")?.1;
    assert!(shown.contains(r#"MaximumQoS","value":"1""#) && shown.contains(r#"log.format","value":"text""#), "{shown}");

    reload(&mut node, "tenantSettings: {MaximumQoS: 2, MaxBans: many}", "it has errors in tenantSettings.MaxBans")?;
    assert_eq!(granted(&node)?, 1);
    Ok(())
}
