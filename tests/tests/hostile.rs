//! Tests of hostile or broken clients. Such a client loses its own connection, with the reason code that the
//! specification gives, and costs the node only a limited amount of memory. Other clients notice nothing.

use hermod_tests::wire::{self, AckKind, Connect, Incoming, Level, Publish, Will};
use hermod_tests::{Client, Node, NodeSetup, Usage, hermod, wait_until};
use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

const BOTH: [Level; 2] = [Level::V4, Level::V5];
/// Time limit for a test that hangs.
const LIMIT: Duration = Duration::from_secs(300);
const MIB: u64 = 1024 * 1024;

/// Node with two well-behaved clients, which must not notice the hostile ones.
struct Scene {
    node: Node,
    bystanders: Vec<Client>,
}

impl Scene {
    fn new(server: &str, arguments: &[&str]) -> io::Result<Self> {
        let mut arguments: Vec<String> = arguments.iter().map(|&argument| argument.to_owned()).collect();
        // With two threads for connections, the test also shows that events on one thread don't affect the other.
        arguments.push("-DmqttServiceConfig.server.workerThreads=2".to_owned());
        let node = Node::start(NodeSetup { server: server.to_owned(), arguments, ..NodeSetup::default() })?;
        let mut bystanders = Vec::new();
        for level in BOTH {
            let mut client = Client::connect(node.mqtt(), &Connect::clean(level, &format!("bystander-{level:?}")))?;
            client.subscribe("bystanders", 1)?;
            bystanders.push(client);
        }
        Ok(Self { node, bystanders })
    }

    fn to(&self) -> SocketAddr {
        self.node.mqtt()
    }

    /// Checks that the well-behaved clients still have their connections and can exchange messages.
    fn all_is_well(&mut self, after: &str) -> io::Result<()> {
        for from in 0..self.bystanders.len() {
            assert_eq!(self.bystanders[from].publish("bystanders", after, 1, false)?, 0, "after {after}");
            for client in &mut self.bystanders {
                assert_eq!(client.message()?.payload, after);
            }
        }
        Ok(())
    }
}

fn raw(to: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(to)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(LIMIT))?;
    Ok(stream)
}

/// Returns all data that the node sends until it closes the connection. If the node resets the connection instead, a
/// part of the data may be lost.
fn until_closed(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut answer = Vec::new();
    match stream.read_to_end(&mut answer) {
        Err(error) if error.kind() != io::ErrorKind::ConnectionReset => Err(error),
        _ => Ok(answer),
    }
}

fn string(text: &[u8]) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text].concat()
}

/// Builds an MQTT packet. Its remaining length may need up to four bytes.
fn packet(first: u8, parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    let (mut out, mut length) = (vec![first], body.len());
    while length >= 0x80 {
        out.push(length as u8 | 0x80);
        length >>= 7;
    }
    out.push(length as u8);
    [out, body].concat()
}

fn publish_raw(level: Level, topic: &[u8], payload: &[u8]) -> Vec<u8> {
    packet(0x32, &[&string(topic), &[0, 9], properties(level), payload])
}

fn properties(level: Level) -> &'static [u8] {
    if level == Level::V5 { &[0] } else { &[] }
}

/// Connects a client, sends bytes, and returns the reason code with which the node ends the connection.
fn ends(to: SocketAddr, level: Level, bytes: &[u8]) -> io::Result<Option<u8>> {
    let mut client = Client::connect(to, &Connect::clean(level, "hostile"))?;
    // The node may close the connection before it has read everything.
    let _ = client.send(bytes);
    client.closed()
}

/// Returns whether the node neither answers nor closes the connection within `timeout`.
fn is_open(stream: &mut TcpStream, timeout: Duration) -> bool {
    match stream.set_read_timeout(Some(timeout)).and_then(|()| stream.read(&mut [0; 64])) {
        Ok(0) => false,
        Ok(_) => panic!("the server answered an unfinished handshake"),
        Err(error) => matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut),
    }
}

#[test]
fn clients_that_do_not_finish_connect_delay_nobody_and_cost_little_memory() -> io::Result<()> {
    const COUNT: usize = 400;
    // The node closes none of these unfinished connections during the test. If it handled clients one by one, the next
    // client would wait for ever.
    let mut scene = Scene::new("connTimeoutSec: 300", &[])?;
    let before = Usage::of(scene.node.pid())?.rss;
    let mut unfinished: Vec<_> = (0..COUNT).map(|_| raw(scene.to())).collect::<io::Result<_>>()?;
    for stream in &mut unfinished[COUNT / 2..] {
        stream.write_all(&[0x10, 0xa0])?;
    }
    Client::connect(scene.to(), &Connect::clean(Level::V5, "meanwhile"))?.disconnect()?;
    let grown = Usage::of(scene.node.pid())?.rss.saturating_sub(before);
    assert!(grown < COUNT as u64 * 16 * 1024, "the node needs {grown} bytes for {COUNT} unfinished connections");
    assert!(unfinished.iter_mut().all(|stream| is_open(stream, Duration::from_millis(1))));
    scene.all_is_well("unfinished handshakes")
}

#[test]
fn a_client_that_does_not_finish_connect_in_time_is_closed() -> io::Result<()> {
    const EACH: usize = 20;
    let mut scene = Scene::new("connTimeoutSec: 5", &[])?;
    let start = Instant::now();
    let silent: Vec<_> = (0..EACH).map(|_| raw(scene.to())).collect::<io::Result<_>>()?;
    let slow: Vec<_> = (0..EACH).map(|_| raw(scene.to())).collect::<io::Result<_>>()?;
    let mut connect = Vec::new();
    wire::connect(&mut connect, &Connect::clean(Level::V4, &"x".repeat(4000)));
    // A WebSocket connection has the same time limit before its HTTP upgrade. The first one sends nothing, and the
    // others never complete the HTTP request.
    let upgrade = b"GET /mqtt HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\n";
    let mut sockets = (0..EACH).map(|_| TcpStream::connect(scene.node.ws())).collect::<io::Result<Vec<_>>>()?;
    for stream in &mut sockets[1..] {
        stream.write_all(upgrade)?;
    }
    let mut open = [silent, slow, sockets];
    let mut bytes = connect.iter();
    let mut first_close = None;
    while open.iter().any(|some| !some.is_empty()) {
        let byte = bytes.next().ok_or_else(|| io::Error::other("the node waits for ever for a slow CONNECT"))?;
        for stream in &mut open[1] {
            // The write fails if the node has closed the connection. The check below finds that out.
            let _ = stream.write(&[*byte]);
        }
        // The check waits 40 ms for the first connection of each kind. This limits how fast the single bytes are sent.
        for some in &mut open {
            let mut timeout = Duration::from_millis(40);
            some.retain_mut(|stream| is_open(stream, std::mem::replace(&mut timeout, Duration::from_millis(1))));
            if some.len() < EACH {
                first_close.get_or_insert(start.elapsed());
            }
        }
    }
    assert!(
        first_close.unwrap() >= Duration::from_millis(4900),
        "the node closed a connection after only {first_close:?}"
    );
    wait_until("each closed connection is counted", LIMIT, || {
        Ok(scene.node.metric("hermod_connects_refused_total{cause=\"connect_timeout\"}")? >= 2.0 * EACH as f64)
    })?;
    scene.all_is_well("slow connects")
}

#[test]
fn a_claimed_length_is_judged_by_the_header_alone_and_reserves_nothing() -> io::Result<()> {
    let mut scene = Scene::new("", &["-DtenantSettings.MaxUserPayloadBytes=1048576"])?;
    let node = scene.node.pid();
    let before = Usage::of(node)?.rss;

    // Before CONNECT, a packet may have up to 96 KiB.
    let mut streams = (0..500).map(|_| raw(scene.to())).collect::<io::Result<Vec<_>>>()?;
    for (at, stream) in streams.iter_mut().enumerate() {
        let header: &[u8] = if at % 2 == 0 { &[0x10, 0xff, 0xff, 0xff, 0x7f] } else { &[0x10, 0x81, 0x80, 0x06] };
        stream.write_all(header)?;
    }
    for stream in &mut streams {
        assert_eq!(until_closed(stream)?, [0_u8; 0]);
    }
    scene.all_is_well("claims before CONNECT")?;

    // After CONNECT, a packet may be as large as the Maximum Packet Size in CONNACK. The node sends its reason code
    // before it closes the connection.
    for _ in 0..20 {
        assert_eq!(ends(scene.to(), Level::V5, &[0x30, 0xff, 0xff, 0xff, 0x7f])?, Some(0x95));
        assert_eq!(ends(scene.to(), Level::V4, &[0x30, 0xff, 0xff, 0xff, 0x7f])?, None);
    }
    let largest = |payload: usize| packet(0x30, &[&string(b"nobody"), &[0], &vec![b'x'; payload]]);
    let fits = MIB as usize - 4 - 9;
    assert_eq!(ends(scene.to(), Level::V5, &[largest(fits), vec![0xe0, 0]].concat())?, None, "1 MiB is allowed");
    assert_eq!(ends(scene.to(), Level::V5, &largest(fits + 1))?, Some(0x95), "one byte more is not");

    // The node reserves no memory for an allowed packet before its bytes arrive.
    let mut waiting = Vec::new();
    for number in 0..500 {
        let mut client = Client::connect(scene.to(), &Connect::clean(Level::V4, &format!("claims-{number}")))?;
        client.send(&[0x30, 0xf0, 0xff, 0x3f, 0, 1, b'a'])?;
        waiting.push(client);
    }
    scene.all_is_well("claims after CONNECT")?;
    let grown = Usage::of(node)?.rss.saturating_sub(before);
    assert!(grown < 32 * MIB, "the node needs {grown} bytes for 1000 packets that did not arrive");
    Ok(())
}

#[test]
fn a_packet_that_does_not_come_to_its_end_in_time_ends_its_connection() -> io::Result<()> {
    let mut scene = Scene::new("packetTimeoutSec: 1", &[])?;
    for level in BOTH {
        let bytes = publish_raw(level, b"t", &[b'x'; 1000]);
        let told = (level == Level::V5).then_some(0x83);
        let endless = Connect { keep_alive: 0, ..Connect::clean(level, "stops") };
        let mut stops = Client::connect(scene.to(), &endless)?;
        let start = Instant::now();
        stops.send(&bytes[..500])?;
        assert_eq!(stops.closed()?, told);
        let took = start.elapsed();
        assert!(took >= Duration::from_millis(950), "the node closed the connection after only {took:?}");
    }
    wait_until("both timeouts are counted", LIMIT, || {
        Ok(scene.node.metric("hermod_disconnects_total{cause=\"packet_timeout\"}")? == 2.0)
    })?;
    scene.all_is_well("packets without an end")
}

/// A packet of 100 kB takes minutes over a slow modem. Meanwhile the client can't send PINGREQ.
#[test]
fn a_large_packet_over_a_slow_line_may_take_longer_than_its_timeout_and_the_keep_alive() -> io::Result<()> {
    let mut scene = Scene::new("packetTimeoutSec: 4", &[])?;
    for level in BOTH {
        let mut slow = Client::connect(scene.to(), &Connect { keep_alive: 3, ..Connect::clean(level, "slow") })?;
        let bytes = publish_raw(level, b"t", &[b'x'; 1000]);
        let start = Instant::now();
        for part in bytes.chunks(bytes.len().div_ceil(10)) {
            std::thread::sleep(Duration::from_millis(500));
            slow.send(part)?;
        }
        let acknowledged =
            slow.wait("PUBACK", |incoming| matches!(incoming, Incoming::Ack(AckKind::PubAck, ..)).then_some(()));
        assert!(acknowledged.is_ok(), "{level:?}: {acknowledged:?} after {:?}", start.elapsed());
    }
    scene.all_is_well("a slow line")
}

#[test]
fn a_connection_that_ends_inside_a_packet_ends_like_any_other() -> io::Result<()> {
    let mut scene = Scene::new("", &[])?;
    scene.bystanders[0].subscribe("will/#", 1)?;
    for level in BOTH {
        let whole = publish_raw(level, b"cut/topic", b"never whole");
        for at in 1..whole.len() {
            let topic = format!("will/{level:?}/{at}");
            let will = Will { topic: &topic, payload: "cut", delay: 0 };
            let mut client = raw(scene.to())?;
            let mut out = Vec::new();
            wire::connect(&mut out, &Connect { will: Some(will), ..Connect::clean(level, "cut") });
            out.extend_from_slice(&whole[..at]);
            client.write_all(&out)?;
            client.shutdown(Shutdown::Write)?;
            assert_eq!(
                until_closed(&mut client)?.first(),
                Some(&0x20),
                "CONNACK must arrive before the connection ends"
            );
            assert_eq!(scene.bystanders[0].message()?.topic, topic);
        }
    }
    scene.all_is_well("cut packets")
}

/// Shell scripts do this: `printf ... | nc broker 1883`.
#[test]
fn a_client_that_closes_only_its_own_direction_gets_its_answers() -> io::Result<()> {
    let scene = Scene::new("", &[])?;
    for level in BOTH.into_iter().cycle().take(20) {
        let mut client = raw(scene.to())?;
        let mut out = Vec::new();
        wire::connect(&mut out, &Connect::clean(level, "short"));
        wire::ping(&mut out);
        client.write_all(&out)?;
        client.shutdown(Shutdown::Write)?;
        let answers = until_closed(&mut client)?;
        assert!(answers.starts_with(&[0x20]) && answers.ends_with(&[0xD0, 0]), "{answers:?}");
    }
    Ok(())
}

/// Stream that writes its data in pieces of random length.
struct Chunked {
    stream: TcpStream,
    most: usize,
    seed: u64,
}

impl Read for Chunked {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.read(buffer)
    }
}

impl Write for Chunked {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.seed ^= self.seed << 13;
        self.seed ^= self.seed >> 7;
        self.seed ^= self.seed << 17;
        self.stream.write(&bytes[..bytes.len().min(1 + self.seed as usize % self.most)])
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

#[test]
fn however_the_bytes_are_cut_the_packets_are_the_same() -> io::Result<()> {
    let mut scene = Scene::new("", &[])?;
    for level in BOTH {
        // If `most` is 1, the stream writes single bytes.
        for most in [1, 3, 17, 80, 400, 5000] {
            let stream = raw(scene.to())?;
            let stream = Chunked { stream, most, seed: 0x9e37_79b9_7f4a_7c15 + most as u64 };
            let mut client = Client::over(stream, &Connect::clean(level, "chunks"))?;
            assert_eq!(client.subscribe("chunks", 2)?, 2);
            let payloads: Vec<String> = (0..40).map(|number| format!("{number}:{}", "x".repeat(number * 7))).collect();
            let mut bytes = Vec::new();
            for (number, payload) in payloads.iter().enumerate() {
                let (qos, packet_id, payload) = (number as u8 % 2, number as u16 + 2, payload.as_bytes());
                let publish = Publish { dup: false, qos, retain: false, packet_id, topic: b"chunks", payload };
                wire::publish(&mut bytes, level, &publish);
            }
            client.send(&bytes)?;
            let mut acks = Vec::new();
            client.wait("the last PUBACK", |incoming| {
                if let Incoming::Ack(AckKind::PubAck, id, 0) = incoming {
                    acks.push(*id);
                }
                (acks.len() == 20).then_some(())
            })?;
            assert!(acks.iter().copied().eq((3..=41).step_by(2)), "{level:?} {most}: {acks:?}");
            let came: Vec<_> = client.drain()?.into_iter().map(|message| message.payload).collect();
            assert_eq!(came, payloads, "{level:?} {most}");
            client.disconnect()?;
        }
    }
    scene.all_is_well("chunks")
}

#[test]
fn an_unknown_protocol_is_told_in_a_way_that_its_client_understands() -> io::Result<()> {
    let mut scene = Scene::new("", &[])?;
    let connect = |name: &[u8], level: u8| packet(0x10, &[&string(name), &[level, 2, 0, 0], &[0], &string(b"x")]);
    for level in [0, 6, 9, 0x83, 255] {
        let mut stream = raw(scene.to())?;
        stream.write_all(&connect(b"MQTT", level))?;
        assert_eq!(until_closed(&mut stream)?, [0x20, 2, 0, 1], "level {level}");
    }
    for name in [&b"MQTX"[..], b"", b"mqtt", b"MQIsdp", b"HTTP/1.1"] {
        let mut stream = raw(scene.to())?;
        stream.write_all(&connect(name, 4))?;
        let answer = until_closed(&mut stream)?;
        assert!(answer.is_empty() || answer == [0x20, 2, 0, 1], "{}: {answer:02x?}", String::from_utf8_lossy(name));
    }
    scene.all_is_well("protocols")?;
    // The node also refuses protocol versions that are disabled.
    let arguments = vec!["-DMQTT5Enabled=false".to_owned(), "-DMQTT3Enabled=false".to_owned()];
    let node = Node::start(NodeSetup { arguments, ..NodeSetup::default() })?;
    assert_eq!(Client::refused(node.mqtt(), &Connect::clean(Level::V5, "x"))?, 0x84);
    let mut stream = raw(node.mqtt())?;
    stream.write_all(&packet(0x10, &[&string(b"MQIsdp"), &[3, 2, 0, 0], &string(b"x")]))?;
    assert_eq!(until_closed(&mut stream)?, [0x20, 2, 0, 1]);
    Ok(())
}

#[test]
fn dollar_topics_are_for_filters_that_name_them_and_nobody_publishes_there() -> io::Result<()> {
    let mut scene = Scene::new("", &[])?;
    let to = scene.to();
    for (at, level) in BOTH.into_iter().enumerate() {
        let mut everything = Client::connect(to, &Connect::clean(level, "everything"))?;
        for filter in ["#", "+/#", "+/broker/#", "+/+/uptime", "$share/g/#", "$share/h/+/broker/#"] {
            assert_eq!(everything.subscribe(filter, 0)?, 0, "{filter}");
        }
        let mut system = Client::connect(to, &Connect::clean(level, "system"))?;
        system.subscribe("$SYS/broker/+", 0)?;
        let message = system.message()?;
        assert!(message.topic.starts_with("$SYS/broker/"), "{message:?}");
        system.subscribe("$SYS/forged", 1)?;

        let refused = if level == Level::V5 { 0x87 } else { 0 };
        for topic in ["$SYS/forged", "$SYS/broker/uptime", "$SYS", "$share/g/x", "$other/x"] {
            for retain in [false, true] {
                let code = scene.bystanders[at].publish(topic, "forged", 1, retain)?;
                assert_eq!(code, refused, "{level:?} {topic}");
            }
        }
        let forged = |message: &hermod_tests::Message| message.payload == "forged";
        assert!(!system.drain()?.iter().any(forged));
        system.subscribe("$SYS/#", 0)?;
        assert!(!system.drain()?.iter().any(forged), "the node retained a forged value");
        let leaked = everything.drain()?;
        assert!(leaked.iter().all(|message| !message.topic.starts_with('$')), "{leaked:?}");
    }
    scene.all_is_well("$-topics")
}

#[test]
fn the_receive_maximum_is_exactly_what_connack_said() -> io::Result<()> {
    let mut scene = Scene::new("", &["-DReceivingMaximum=10"])?;
    let flood = |level, ids: std::ops::RangeInclusive<u16>| {
        let mut out = Vec::new();
        for packet_id in ids {
            let publish = Publish { dup: false, qos: 2, retain: false, packet_id, topic: b"flood", payload: b"x" };
            wire::publish(&mut out, level, &publish);
        }
        out
    };
    // The client sends no PUBREL, so all its QoS 2 exchanges stay open.
    let mut client = Client::connect(scene.to(), &Connect::clean(Level::V5, "greedy"))?;
    client.be_silent();
    client.send(&flood(Level::V5, 1..=10))?;
    client.drain()?;
    // Messages with the same packet ids are repetitions, not new messages.
    client.send(&flood(Level::V5, 1..=10))?;
    client.drain()?;
    // PUBREL completes an exchange, which makes room for another message.
    client.send(&[0x62, 2, 0, 3])?;
    client.wait("PUBCOMP", |incoming| matches!(incoming, Incoming::Ack(AckKind::PubComp, 3, 0)).then_some(()))?;
    client.send(&flood(Level::V5, 11..=11))?;
    client.drain()?;
    client.send(&flood(Level::V5, 12..=12))?;
    assert_eq!(client.closed()?, Some(0x93));
    scene.all_is_well("more than Receive Maximum")?;

    // MQTT 3.1.1 has no such limit. A client that opens many QoS 2 exchanges and repeats one of them gets its answers,
    // and costs the node little memory.
    let before = Usage::of(scene.node.pid())?.rss;
    let mut client = Client::connect(scene.to(), &Connect::clean(Level::V4, "many"))?;
    client.be_silent();
    client.send(&flood(Level::V4, 1..=u16::MAX))?;
    client.drain()?;
    for _ in 0..5000 {
        client.send(&flood(Level::V4, 7..=7))?;
    }
    client.drain()?;
    let grown = Usage::of(scene.node.pid())?.rss.saturating_sub(before);
    assert!(grown < 16 * MIB, "{grown} bytes");
    scene.all_is_well("open QoS 2 exchanges")
}

#[test]
fn taking_over_and_falling_silent_end_one_connection_with_the_reason() -> io::Result<()> {
    let mut scene = Scene::new("", &[])?;
    for level in BOTH {
        let reason = |code| (level == Level::V5).then_some(code);
        for round in 0..10 {
            let me = if round % 2 == 0 { Connect::clean(level, "same") } else { Connect::persistent(level, "same") };
            let mut first = Client::connect(scene.to(), &me)?;
            let second = Client::connect(scene.to(), &me)?;
            assert_eq!(first.closed()?, reason(0x8e));
            second.disconnect()?;
        }
        scene.all_is_well("takeovers")?;

        let start = Instant::now();
        let brief =
            |name: &str| Client::connect(scene.node.mqtt(), &Connect { keep_alive: 3, ..Connect::clean(level, name) });
        let (mut silent, mut dripping, mut alive) = (brief("silent")?, brief("dripping")?, brief("alive")?);
        // An incomplete packet does not keep a connection alive, so the client sends single bytes.
        let packet = publish_raw(level, b"t", &[b'x'; 100]);
        let mut at = 0;
        while start.elapsed() < Duration::from_millis(4300) {
            dripping.send(&packet[at..=at])?;
            at += 1;
            // The wait for this answer limits how fast the single bytes are sent.
            alive.drain()?;
            wait_until("a pause", LIMIT, || Ok(start.elapsed() >= Duration::from_millis(100) * at as u32))?;
        }
        assert_eq!(silent.closed()?, reason(0x8d));
        assert!(start.elapsed() >= Duration::from_millis(4400), "closed after {:?}", start.elapsed());
        assert_eq!(dripping.closed()?, reason(0x8d));
        scene.all_is_well("a keep-alive that ran out")?;
    }
    Ok(())
}

#[test]
fn a_client_id_is_never_a_pattern_and_never_a_line_of_the_log() -> io::Result<()> {
    let mut scene = Scene::new("", &["-Dlog.level=debug"])?;
    let names =
        ["#", "+", "/", "$share", "%c", "../..", "<b>", "a\nERROR forged", "a\u{1b}[31mred", ".*", "${x}", "+/#"];
    for name in names {
        let mut client = Client::connect(scene.to(), &Connect::persistent(Level::V5, name))?;
        assert!(!client.session_present(), "{name:?}");
        client.subscribe(&format!("to/{}", names.iter().position(|one| *one == name).unwrap()), 1)?;
        client.disconnect()?;
    }
    for (at, name) in names.iter().enumerate() {
        scene.bystanders[1].publish(&format!("to/{at}"), name, 1, false)?;
    }
    for name in names {
        let mut client = Client::connect(scene.to(), &Connect::persistent(Level::V5, name))?;
        assert!(client.session_present(), "{name:?}");
        assert_eq!(client.message()?.payload, name);
        assert_eq!(client.drain()?, [], "{name:?} got a message for another client");
    }
    scene.all_is_well("odd client ids")?;
    wait_until("the log has the client id", LIMIT, || Ok(scene.node.log().contains("forged")))?;
    let log = scene.node.log();
    assert!(!log.lines().any(|line| line.starts_with("ERROR forged")), "a client id could forge a line of the log");
    assert!(!log.contains('\u{1b}'), "a client id could send control characters to the terminal");
    Ok(())
}

#[test]
fn nobody_else_is_reached_by_an_open_node_by_mistake() -> io::Result<()> {
    let check = |arguments: &[&str]| -> io::Result<(bool, String)> {
        let out = Command::new(hermod()?).args(["config", "check"]).args(arguments).output()?;
        let text = [out.stdout, out.stderr].concat();
        Ok((out.status.success(), String::from_utf8_lossy(&text).into_owned()))
    };
    for listener in ["tcpListener", "wsListener"] {
        for host in ["0.0.0.0", "::", "*", "192.0.2.1"] {
            let open = format!("-DmqttServiceConfig.server.{listener}.host={host}");
            let (accepted, text) = check(&[&open])?;
            assert!(!accepted && text.contains("allowAnonymous"), "{open}: {text}");
            let (accepted, text) = check(&[&open, "-DallowAnonymous=true"])?;
            assert!(accepted, "{open}: {text}");
        }
    }
    let (accepted, text) = check(&[])?;
    assert!(accepted, "{text}");
    Ok(())
}

fn add_user(users: &Path, name: &str) -> io::Result<()> {
    let mut command = Command::new(hermod()?);
    command.args(["user", "add", "--file"]).arg(users).arg(name).stdin(Stdio::piped()).stdout(Stdio::null());
    let mut child = command.spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        writeln!(stdin, "secret")?;
    }
    assert!(child.wait()?.success());
    Ok(())
}

#[test]
fn a_session_is_not_to_be_had_by_its_client_id() -> io::Result<()> {
    let directory = TempDir::new()?;
    let users = directory.path().join("users.txt");
    add_user(&users, "ann")?;
    add_user(&users, "bob")?;
    let top = format!("auth: {{ usersFile: {} }}\nallowAnonymous: only-loopback\n", users.display());
    let node = Node::start(NodeSetup { top, ..NodeSetup::default() })?;
    for level in BOTH {
        let refusal = if level == Level::V5 { 0x85 } else { 2 };
        let owned = Connect::persistent(level, "device");
        for owned in [owned, Connect { client_id: "brief", ..Connect::clean(level, "brief") }] {
            let ann = Connect { login: Some(("ann", "secret")), ..owned };
            let bob = Connect { login: Some(("bob", "secret")), ..owned };
            let mut client = Client::connect(node.mqtt(), &ann)?;
            client.subscribe("mine", 1)?;
            // Neither another user nor an anonymous client gets the session, with or without Clean Start.
            for thief in [bob, Connect { clean: true, ..bob }, owned, Connect { clean: true, ..owned }] {
                assert_eq!(Client::refused(node.mqtt(), &thief)?, refusal, "{thief:?}");
            }
            client.publish("mine", "still here", 1, false)?;
            assert_eq!(client.message()?.payload, "still here");
            client.disconnect()?;
            if owned.client_id == "device" {
                // Another user does not get the session while its owner is disconnected either.
                assert_eq!(Client::refused(node.mqtt(), &bob)?, refusal);
                let client = Client::connect(node.mqtt(), &ann)?;
                assert!(client.session_present());
                client.disconnect()?;
                Client::connect(node.mqtt(), &Connect { login: ann.login, ..Connect::clean(level, "device") })?
                    .disconnect()?;
            }
            // After the session has ended, any user may take its client id.
            Client::connect(node.mqtt(), &Connect { login: bob.login, ..Connect::clean(level, owned.client_id) })?
                .disconnect()?;
        }
    }
    Ok(())
}

#[test]
fn a_client_id_in_a_rule_does_not_become_a_wildcard() -> io::Result<()> {
    let directory = TempDir::new()?;
    let rules = directory.path().join("acl.yml");
    fs::write(&rules, "rules:\n- allow: all\n  topics: \"devices/%c/#\"\n")?;
    let node =
        Node::start(NodeSetup { top: format!("auth: {{ aclFile: {} }}\n", rules.display()), ..NodeSetup::default() })?;
    for level in BOTH {
        let denied = if level == Level::V5 { 0x87 } else { 0x80 };
        let mut good = Client::connect(node.mqtt(), &Connect::clean(level, "good"))?;
        assert_eq!(good.subscribe("devices/good/#", 0)?, 0);
        assert_eq!(good.subscribe("devices/+/x", 0)?, denied);
        for name in ["+", "#", "good/#", "+/good", "/"] {
            let mut client = Client::connect(node.mqtt(), &Connect::clean(level, name))?;
            for filter in ["devices/#", "devices/+/x", "devices/+/good/x", "devices/good/x", "devices/good/#", "#"] {
                assert_eq!(client.subscribe(filter, 0)?, denied, "{name} {filter}");
            }
            client.publish("devices/good/x", "forged", 1, false)?;
        }
        good.publish("devices/good/x", "own", 0, false)?;
        assert_eq!(good.message()?.payload, "own");
        good.disconnect()?;
    }
    Ok(())
}

#[test]
fn an_idle_node_returns_the_memory_of_stalled_subscribers() -> io::Result<()> {
    let node = Node::start_default()?;
    let rss = || Usage::of(node.pid()).map(|usage| usage.rss);
    let mut publisher = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "publisher"))?;
    let (before, payload, mut stalled) = (rss()?, "x".repeat(1 << 20), Vec::new());
    for name in (0..20).map(|number| format!("stalled-{number}")) {
        let mut subscriber = Client::connect(node.mqtt(), &Connect::clean(Level::V5, &name))?;
        subscriber.subscribe(&name, 0)?;
        (0..14).try_for_each(|_| publisher.publish(&name, &payload, 1, false).map(drop))?;
        stalled.push(subscriber);
    }
    let grown = rss()?.saturating_sub(before);
    assert!(grown > 100 << 20, "the subscribers hold only {grown} bytes");
    drop(stalled);
    wait_until("the memory is returned", LIMIT, || Ok(rss()? < before + grown / 2))
}
