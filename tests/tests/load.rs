//! Runs the scenarios of the load generator for a short time, and checks that no message is lost, reordered or
//! duplicated.

use hermod_tests::load::{SCENARIOS, Target, scenario};
use hermod_tests::wire::Level;
use hermod_tests::{Listener, Node, NodeSetup, raise_file_limit};
use std::io;
use std::time::Duration;

/// Load scenarios that are too large for a debug build.
const LARGE: [&str; 17] = [
    "subscribe-one",
    "subscribe-many",
    "full-queues",
    "retained-read",
    "retained-set",
    "queue-write",
    "queue-drain",
    "copies-write",
    "copies-drain",
    "connects",
    "crowd",
    "idle",
    "idle-subscribed",
    "subscriptions",
    "fleet",
    "long-queues",
    "long-drain",
];

fn run(level: Level) -> io::Result<()> {
    let _ = raise_file_limit();
    let node = Node::start_default()?;
    for scenario in SCENARIOS.iter().filter(|scenario| scenario.is_plain() && !LARGE.contains(&scenario.name)) {
        let measure = Duration::from_millis(300);
        let target = Target { measure, ..Target::new(node.mqtt(), node.pid(), level) };
        let figures = scenario.run(&target).map_err(|error| io::Error::other(format!("{}: {error}", scenario.name)))?;
        assert!(!figures.is_faulty(), "{}: {:?}", scenario.title, figures.found);
        assert!(figures.messages > 0, "{}: nothing was delivered", scenario.title);
    }
    Ok(())
}

#[test]
fn load_arrives_once_and_in_order_in_3_1_1() -> io::Result<()> {
    run(Level::V4)
}

#[test]
fn load_arrives_once_and_in_order_in_5_0() -> io::Result<()> {
    run(Level::V5)
}

#[test]
fn load_arrives_once_and_in_order_over_tls_and_websocket() -> io::Result<()> {
    let scenario = scenario("fan-in-1").expect("the scenario exists");
    for listener in [Listener::tls()?, Listener::websocket()?] {
        let node = Node::start(NodeSetup { arguments: listener.hermod(), ..NodeSetup::default() })?;
        let target = Target { measure: Duration::from_millis(300), ..Target::new(node.mqtt(), node.pid(), Level::V5) };
        let figures = scenario.run(&target.through(Some(&listener)))?;
        assert!(!figures.is_faulty() && figures.messages > 0, "{figures:?}");
    }
    Ok(())
}
