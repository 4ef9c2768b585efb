//! Tests that a node refuses to start if its configuration is wrong, or if its port or data directory is in use. The
//! node reports all mistakes in the configuration at once, and does not change its data directory.

use hermod_tests::wire::{Connect, Level};
use hermod_tests::{Client, Node, NodeSetup, free_port, hermod};
use std::fs;
use std::io;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

/// Starts a node with a configuration that it must refuse, and returns its output.
fn refused(directory: &Path, yaml: &str, arguments: &[&str]) -> io::Result<String> {
    let config = directory.join("node.yml");
    fs::write(&config, format!("dataDir: {}\n{yaml}", directory.join("data").display()))?;
    let output = Command::new(hermod()?)
        .args(["start", "--config"])
        .arg(&config)
        .args(arguments)
        .current_dir(directory)
        .output()?;
    assert!(!output.status.success());
    assert_ne!(output.status.code(), None, "the process must exit by itself, not by a signal");
    Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

#[test]
fn every_mistake_of_a_file_is_told_at_once() -> io::Result<()> {
    let directory = TempDir::new()?;
    let yaml = "mqttServiceConfig:\n  server:\n    tcpListner: { port: 1883 }\n    connTimeoutSec: 0\n\
                apiServerConfig: { httpPort: many }\n";
    let told = refused(directory.path(), yaml, &[])?;
    for part in ["tcpListner", "tcpListener", "connTimeoutSec", "1", "300", "httpPort", "many"] {
        assert!(told.contains(part), "{part}: {told}");
    }
    assert!(!directory.path().join("data").exists(), "the node created its data directory");
    Ok(())
}

#[test]
fn a_port_in_use_is_named() -> io::Result<()> {
    let taken = TcpListener::bind("127.0.0.1:0")?;
    let port = taken.local_addr()?.port();
    let directory = TempDir::new()?;
    let yaml = format!(
        "mqttServiceConfig:\n  server:\n    tcpListener: {{ host: 127.0.0.1, port: {port} }}\n    \
         wsListener: {{ enable: false }}\napiServerConfig: {{ enable: false }}\n"
    );
    let told = refused(directory.path(), &yaml, &[])?;
    assert!(told.contains(&port.to_string()) && told.contains("tcpListener"), "{told}");
    assert!(!directory.path().join("data").exists(), "the node created its data directory");
    Ok(())
}

#[test]
fn a_data_directory_serves_one_process() -> io::Result<()> {
    let node = Node::start_default()?;
    let second = Node::start(NodeSetup { data_dir: Some(node.data_dir()), ..NodeSetup::default() });
    let told = second.err().map(|error| error.to_string()).unwrap_or_default();
    assert!(told.contains(&node.data_dir().display().to_string()), "{told}");
    Ok(())
}

#[test]
fn nothing_listens_for_strangers_without_a_word() -> io::Result<()> {
    let directory = TempDir::new()?;
    let yaml = "mqttServiceConfig:\n  server:\n    tcpListener: { host: 0.0.0.0, port: 18830 }\n";
    let told = refused(directory.path(), yaml, &[])?;
    assert!(told.contains("allowAnonymous"), "{told}");
    Ok(())
}

#[test]
fn a_node_joins_no_cluster_with_a_message_that_it_cannot_replicate() -> io::Result<()> {
    let directory = TempDir::new()?;
    let alone = || NodeSetup { data_dir: Some(directory.path().join("data")), ..NodeSetup::default() };
    let mut node = Node::start(NodeSetup { arguments: vec!["-DMaxUserPayloadBytes=30000000".to_owned()], ..alone() })?;
    let (camera, video) = (Connect::clean(Level::V5, "camera"), "x".repeat(13 << 20));
    assert!(Client::connect(node.mqtt(), &camera)?.publish("video", &video, 1, true)? < 0x80);
    node.daemon().terminate(Duration::from_secs(300))?;
    let top = format!("clusterConfig: {{ host: 127.0.0.1, port: {} }}\n", free_port()?);
    for _ in 0..2 {
        let told = Node::start(NodeSetup { top: top.clone(), ..alone() }).err().map(|error| error.to_string());
        assert!(told.as_ref().is_some_and(|told| told.contains("too large to be replicated")), "{told:?}");
    }
    let node = Node::start(alone())?;
    let mut viewer = Client::connect(node.mqtt(), &camera)?;
    viewer.subscribe("video", 1)?;
    assert_eq!(viewer.message()?.payload.len(), video.len());
    Ok(())
}

#[test]
fn a_node_joins_a_cluster_with_the_largest_message_that_a_cluster_accepts() -> io::Result<()> {
    let directory = TempDir::new()?;
    let alone = || NodeSetup { data_dir: Some(directory.path().join("data")), ..NodeSetup::default() };
    let mut node = Node::start(NodeSetup { arguments: vec!["-DMaxUserPayloadBytes=12582912".to_owned()], ..alone() })?;
    let (camera, video) = (Connect::clean(Level::V5, "camera"), "x".repeat((12 << 20) - 20));
    assert!(Client::connect(node.mqtt(), &camera)?.publish("video", &video, 1, true)? < 0x80);
    node.daemon().terminate(Duration::from_secs(300))?;
    let port = free_port()?;
    let top = format!("clusterConfig: {{ host: 127.0.0.1, port: {port}, seedEndpoints: '127.0.0.1:{port}' }}\n");
    let node = Node::start(NodeSetup { top, ..alone() })?;
    let mut viewer = Client::connect(node.mqtt(), &camera)?;
    viewer.subscribe("video", 1)?;
    assert_eq!(viewer.message()?.payload.len(), video.len());
    Ok(())
}
