//! Tests of `hermod bench` against real brokers.

use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use hermod_tests::wire::{Connect, Level};
use hermod_tests::{Client, Daemon, Node, NodeSetup, Peer, Program, free_port, hermod, lacks, loopback, wait_until};
use rustix::process::Signal;
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fs, io, thread};
use tempfile::TempDir;

/// Time limit for a test that hangs.
const LIMIT: Duration = Duration::from_secs(300);
/// Packet types of MQTT.
const CONNECT: u8 = 1;
const PUBLISH: u8 = 3;
const SUBSCRIBE: u8 = 8;

/// A running `hermod bench` with six devices.
struct Bench {
    process: Daemon,
    _scratch: TempDir,
}

impl Bench {
    fn start(arguments: &str) -> io::Result<Self> {
        let (scratch, mut command) = (TempDir::new()?, Command::new(hermod()?));
        command.args(["bench", "--json", "--devices=6", "--keepalive=60"]).args(arguments.split(' '));
        Ok(Self { process: Daemon::spawn(&mut command, &scratch.path().join("output"))?, _scratch: scratch })
    }

    /// Waits for a new progress line with all clients online, in which `column` is not zero.
    fn until_some(&self, column: &str) -> io::Result<()> {
        let before = self.process.log().lines().count();
        let has_some = |line: &str| line.split(column).nth(1).is_some_and(|rest| !rest.trim_start().starts_with('0'));
        wait_until(&format!("messages are {column}"), LIMIT, || {
            Ok(self.process.log().lines().skip(before).any(|line| has_some(line) && line.ends_with("offline 0")))
        })
    }

    /// Presses Ctrl-C, and returns the exit code and the report.
    fn finish(mut self) -> io::Result<(Option<i32>, Value)> {
        self.process.signal(Signal::INT)?;
        let (status, output) = (self.process.wait(LIMIT)?, self.process.log());
        Ok((status.code(), serde_json::from_str(&output[output.find('{').unwrap_or(0)..])?))
    }

    /// Waits for messages, ends the run, and checks that each message arrived once and in order.
    fn finish_without_faults(self) -> io::Result<Value> {
        self.until_some("received")?;
        let (code, report) = self.finish()?;
        assert_eq!((code, &report["received"]), (Some(0), &report["sent"]), "{report}");
        assert!(["lost", "duplicated", "reordered", "refused"].iter().all(|key| report[key] == 0), "{report}");
        Ok(report)
    }
}

#[test]
fn qos_2_stays_exactly_once_through_the_kill_of_each_node_and_no_session_remains() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, scratch.path(), LIMIT)?;
    let bench = Bench::start(&format!("{} {} {} --qos 2 --rate 3", cluster.mqtt(0), cluster.mqtt(1), cluster.mqtt(2)))?;
    let has_sessions =
        |cluster: &Cluster<'_>| cluster.json(0, "/api/v1/clients").map(|it| it.to_string().contains("bench-"));
    bench.until_some("received")?;
    wait_until("the sessions are listed", LIMIT, || has_sessions(&cluster))?;
    for node in 0..3 {
        cluster.kill(node)?;
        bench.until_some("received")?;
        cluster.launch(node)?;
        cluster.wait_whole(LIMIT)?;
    }
    let report = bench.finish_without_faults()?;
    assert!(report["reconnects"].as_u64() >= Some(9), "{report}");
    wait_until("the sessions are removed", LIMIT, || Ok(!has_sessions(&cluster)?))
}

/// Acknowledges the CONNECT and SUBSCRIBE of an MQTT 3.1.1 client, and reports the type and time of each short packet.
fn acknowledge(mut client: TcpStream, packets: &mpsc::Sender<(u8, Instant)>) -> io::Result<()> {
    loop {
        let (mut head, mut body) = ([0; 2], [0; 127]);
        client.read_exact(&mut head)?;
        client.read_exact(&mut body[..head[1].into()])?;
        packets.send((head[0] >> 4, Instant::now())).map_err(io::Error::other)?;
        match head[0] >> 4 {
            CONNECT => client.write_all(&[0x20, 2, 0, 0])?,
            SUBSCRIBE => client.write_all(&[0x90, 3, body[0], body[1], 1])?,
            _ => {}
        }
    }
}

#[test]
fn the_devices_wait_until_all_nodes_of_a_cluster_can_know_the_subscriptions() -> io::Result<()> {
    let (broker, (packets, arrived)) = (TcpListener::bind(loopback(0))?, mpsc::channel());
    let _bench = Bench::start(&format!("{} -V 311 --subscribers 1", broker.local_addr()?))?;
    for client in broker.incoming().take(1 + 6) {
        let (client, packets) = (client?, packets.clone());
        thread::spawn(move || acknowledge(client, &packets));
    }
    drop(packets);
    let first = |kind| arrived.iter().find(|(it, _)| *it == kind).unwrap().1;
    let (subscribed, published) = (first(SUBSCRIBE), first(PUBLISH));
    assert!(published - subscribed >= Duration::from_millis(50), "{:?}", published - subscribed);
    Ok(())
}

/// The two nodes are separate brokers. Both acknowledge messages, but the subscriber is connected to the first.
#[test]
fn the_lost_messages_are_those_that_rumqttc_sees_at_the_wrong_broker() -> io::Result<()> {
    use rumqttc::{Event, Packet};
    let (right, wrong) = (Node::start_default()?, Node::start_default()?);
    let mut options = rumqttc::MqttOptions::new("witness", "127.0.0.1", wrong.mqtt().port());
    options.set_keep_alive(LIMIT);
    let (witness, mut connection) = rumqttc::Client::new(options, 1);
    super::real_clients::wait_for_long(&mut connection);
    witness.subscribe("bench/#", rumqttc::QoS::AtMostOnce).map_err(io::Error::other)?;
    let mut events = connection.iter().map(Result::unwrap);
    events.find(|event| matches!(event, Event::Incoming(Packet::SubAck(_))));

    let bench = Bench::start(&format!("{} {} --subscribers 1 --wait 10s", right.mqtt(), wrong.mqtt()))?;
    bench.until_some("queued")?;
    let (code, report) = bench.finish()?;
    Client::connect(wrong.mqtt(), &Connect::clean(Level::V5, "last"))?.publish("bench/end", "", 1, false)?;
    let payloads = events.filter_map(|event| match event {
        Event::Incoming(Packet::Publish(message)) => Some(message.payload),
        _ => None,
    });
    let strayed: BTreeSet<_> = payloads.take_while(|payload| !payload.is_empty()).collect();
    assert_eq!((code, &report["lost"]), (Some(2), &strayed.len().into()), "{report}");
    Ok(())
}

#[test]
fn each_protocol_version_works_with_mosquitto_and_an_unreachable_node_is_skipped() -> io::Result<()> {
    if lacks(&[Program::Mosquitto]) {
        return Ok(());
    }
    let (mosquitto, nobody) = (Peer::mosquitto("/usr/sbin/mosquitto".as_ref(), "")?, loopback(free_port()?));
    for options in ["-V 31 -q 0", "-V 311 -q 1 --size 4KiB", "-V 5 -q 2"] {
        let bench = Bench::start(&format!("{nobody},{} {options}", mosquitto.mqtt()))?;
        bench.until_some("received")?;
        assert!(bench.process.log().contains(&format!("warning: skipped {nobody}")));
        bench.finish_without_faults()?;
    }
    Ok(())
}

#[test]
fn tls_and_passwords_work_and_a_refusal_ends_the_run_with_its_cause() -> io::Result<()> {
    let (scratch, port) = (TempDir::new()?, free_port()?);
    let certified = rcgen::generate_simple_self_signed(["localhost".to_owned()]).map_err(io::Error::other)?;
    let [cert, key, password] = ["cert", "key", "password"].map(|it| scratch.path().join(it).display().to_string());
    fs::write(&cert, certified.cert.pem())?;
    fs::write(&key, certified.signing_key.serialize_pem())?;
    fs::write(&password, "the password of ann")?;
    let ssl = format!("sslConfig: {{certFile: {cert}, keyFile: {key}}}");
    let server = format!("tlsListener: {{enable: true, host: 127.0.0.1, port: {port}, {ssl}}}");
    let node =
        Node::start(NodeSetup { server, top: "auth: {providers: [clusterUsers]}\n".into(), ..NodeSetup::default() })?;
    let add = ["user", "add", "ann", "--password-file", &password, "--publish=bench/#", "--subscribe=bench/#"];
    assert!(node.run(&add)?.0);

    let start = |more: &str| Bench::start(&format!("localhost:{port} --cafile {cert} -u ann {more}"));
    start(&format!("--password-file {password}"))?.finish_without_faults()?;
    for (more, cause) in [("-P wrong", "(0x86)"), (&format!("--password-file {password} -t other"), "(0x87)")] {
        let Bench { process, .. } = &mut start(more)?;
        assert!(process.wait(LIMIT)?.code() == Some(1) && process.log().contains(cause), "{}", process.log());
    }
    Ok(())
}

#[test]
fn a_run_that_ends_in_an_outage_fails_and_says_that_the_wait_was_interrupted() -> io::Result<()> {
    let mut node = Node::start_default()?;
    let mut bench = Bench::start(&format!("{} --wait 1h", node.mqtt()))?;
    bench.until_some("received")?;
    node.daemon().signal(Signal::STOP)?;
    // The first line may be from before the node hung.
    (0..2).try_for_each(|_| bench.until_some("in flight"))?;
    for phase in ["Waiting for outstanding messages", "Removing the sessions"] {
        bench.process.signal(Signal::INT)?;
        wait_until(phase, LIMIT, || Ok(bench.process.log().contains(phase)))?;
    }
    let (code, report) = bench.finish()?;
    assert_eq!((code, &report["interrupted"]), (Some(2), &true.into()), "{report}");
    Ok(())
}
