//! Tests that common clients with their default settings survive maintenance and a failover behind the HAProxy
//! configuration of the manual.

use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use hermod_tests::wire::{Connect, Level};
use hermod_tests::{Client, Daemon, Program, Tool, accepts_clients, free_port, lacks, loopback};
use hermod_tests::{python, script, wait_until};
use std::process::Command;
use std::time::Duration;
use std::{fs, io};
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(300);
/// Number of devices of each kind. HAProxy gives each node a third of them.
const DEVICES: usize = 3;

fn start_haproxy(cluster: &Cluster<'_>, port: u16) -> io::Result<Daemon> {
    let recipe = include_str!("../../docs/deployment.md").split("```haproxy\n").nth(1);
    let recipe = recipe.and_then(|rest| rest.split("```").next()).unwrap_or_default();
    let mut config = recipe.replace("bind :1883", &format!("bind {}", loopback(port)));
    for node in 0..3 {
        let ours = format!("{} port {}", cluster.mqtt(node), cluster.api(node).port());
        config = config.replace(&format!("10.0.0.{}:1883", node + 1), &ours);
    }
    assert!(config.contains("bind 127.0.0.1:") && !config.contains("10.0.0."), "the recipe has changed: {config}");
    let file = cluster.directory().join("haproxy.cfg");
    fs::write(&file, config)?;
    let mut command = Command::new("/usr/sbin/haproxy");
    let mut haproxy = Daemon::spawn(command.arg("-db").arg("-f").arg(file), &cluster.directory().join("haproxy.log"))?;
    haproxy.wait_ready(LIMIT, || accepts_clients(loopback(port)))?;
    Ok(haproxy)
}

/// Client programs, each with the numbers of its devices.
struct Devices(Vec<(Tool, Vec<usize>)>);

impl Devices {
    fn connect(port: u16) -> io::Result<Self> {
        let (port, count) = (port.to_string(), DEVICES.to_string());
        let mut programs = vec![
            (Tool::start("node", &[&script("mqttjs_devices.js"), &port, &count])?, (0..DEVICES).collect()),
            (Tool::start(python(), &[&script("paho_devices.py"), &port, &count])?, (0..DEVICES).collect()),
        ];
        for device in 0..DEVICES {
            let format = format!("{device} got %p");
            let arguments = ["-oL", "mosquitto_sub", "-h", "127.0.0.1", "-p", &port, "-t", "step", "-F", &format];
            programs.push((Tool::start("stdbuf", &arguments)?, vec![device]));
        }
        Ok(Self(programs))
    }

    /// Publishes a retained message on a node, and waits until each device has it.
    fn receive(&mut self, cluster: &Cluster<'_>, node: usize, step: &str) -> io::Result<()> {
        wait_until("the message is stored", LIMIT, || {
            let publisher = Client::connect(cluster.mqtt(node), &Connect::clean(Level::V5, "publisher"));
            Ok(publisher.and_then(|mut it| it.publish("step", step, 1, true)).is_ok_and(|code| code < 0x80))
        })?;
        for (program, devices) in &mut self.0 {
            devices.iter().try_for_each(|device| program.wait_for(&format!("{device} got {step}")))?;
        }
        Ok(())
    }
}

/// Stops a node with SIGTERM, and starts it again. Returns as soon as it is ready.
fn restart(cluster: &mut Cluster<'_>, node: usize) -> io::Result<()> {
    cluster.ask_to_leave(node)?;
    wait_until("the node has stopped", LIMIT, || Ok(cluster.left(node)?.is_some()))?;
    cluster.launch(node)?;
    wait_until("the node is ready", LIMIT, || Ok(cluster.unready(node).is_none()))
}

#[test]
fn default_clients_return_after_drains_restarts_and_a_crash() -> io::Result<()> {
    if lacks(&[Program::HaProxy, Program::MosquittoClients, Program::NodeJs, Program::Python]) {
        return Ok(());
    }
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let proxy = |setting| format!("-DmqttServiceConfig.server.tcpListener.proxyProtocol.{setting}");
    let arguments = vec![proxy("mode=optional"), proxy("trustedAddresses=[127.0.0.0/8]")];
    let mut cluster = Cluster::start(&net, ClusterSetup { arguments, ..ClusterSetup::of(3)? }, scratch.path(), LIMIT)?;
    let port = free_port()?;
    let _haproxy = start_haproxy(&cluster, port)?;
    let mut devices = Devices::connect(port)?;
    devices.receive(&cluster, 0, "start")?;

    // Each drain after the first follows a restart immediately.
    for node in 0..3 {
        let other = (node + 1) % 3;
        let (code, text) = cluster.run(other, &["drain", &cluster.mqtt(node).ip().to_string()])?;
        assert_eq!(code, Some(0), "{text}");
        devices.receive(&cluster, other, &format!("drain {node}"))?;
        restart(&mut cluster, node)?;
    }
    // The node that was drained last has no clients.
    for node in [0, 1] {
        restart(&mut cluster, node)?;
        devices.receive(&cluster, node, &format!("restart {node}"))?;
    }
    cluster.wait_whole(LIMIT)?;
    cluster.kill(2)?;
    devices.receive(&cluster, 0, "crash")
}
