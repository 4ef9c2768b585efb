//! Tests of limits. Queues, sessions and packets are bounded, and every dropped message is counted by cause: published
//! = delivered + queued + expired + dropped.

use hermod_tests::wire::{self, AckKind, Connect, Incoming, Level, Publish, Will};
use hermod_tests::{Client, Node, NodeSetup, Usage, wait_until};
use std::io::{self, Read};
use std::net::TcpStream;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

const BOTH: [Level; 2] = [Level::V4, Level::V5];
/// Time limit for a test that hangs.
const LIMIT: Duration = Duration::from_secs(300);

fn node(settings: &[&str]) -> io::Result<Node> {
    let arguments = settings.iter().map(|setting| format!("-D{setting}")).collect();
    Node::start(NodeSetup { arguments, ..NodeSetup::default() })
}

fn dropped(node: &Node, cause: &str) -> io::Result<f64> {
    node.metric(&format!("hermod_messages_dropped_total{{cause=\"{cause}\"}}"))
}

/// Creates a persistent session that is subscribed to a topic, and disconnects its client.
fn offline(node: &Node, level: Level, name: &str, qos: u8) -> io::Result<()> {
    let mut client = Client::connect(node.mqtt(), &Connect::persistent(level, name))?;
    assert_eq!(client.subscribe(name, qos)?, qos);
    client.disconnect()
}

#[test]
fn who_does_not_read_loses_qos_0_messages_and_each_is_counted() -> io::Result<()> {
    const SLOW: usize = 10;
    const MESSAGES: usize = 3000;
    let node = node(&["mqttServiceConfig.server.workerThreads=2", "tenantSettings.OutBoundBufferBytes=1048576"])?;
    let subscriber = |name: String| -> io::Result<Client> {
        let mut client = Client::connect(node.mqtt(), &Connect::clean(Level::V5, &name))?;
        client.subscribe("flood", 0)?;
        Ok(client)
    };
    let mut slow = (0..SLOW).map(|number| subscriber(format!("slow-{number}"))).collect::<io::Result<Vec<_>>>()?;
    let mut good = subscriber("good".to_owned())?;
    let mut publisher = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "publisher"))?;
    let before = Usage::of(node.pid())?.rss;
    // Each slow client is sent 24 MB, more than its output buffer in the node and both socket buffers can hold.
    let filler = "x".repeat(8000);
    for number in 0..MESSAGES {
        publisher.publish("flood", &format!("{number} {filler}"), 0, false)?;
        if number % 50 == 49 {
            for expected in number - 49..=number {
                assert_eq!(good.message()?.payload.split(' ').next(), Some(expected.to_string().as_str()));
            }
        }
    }
    let grown = Usage::of(node.pid())?.peak.saturating_sub(before);
    assert!(grown < SLOW as u64 * (1 << 20) + (24 << 20), "the node needs {grown} bytes for {SLOW} slow receivers");

    let all = (MESSAGES * (SLOW + 1)) as f64;
    wait_until("every message is counted as sent or dropped", LIMIT, || {
        let sent = node.metric("hermod_messages_sent_total{qos=\"0\"}")?;
        Ok(sent + dropped(&node, "slow_receiver")? >= all)
    })?;
    let lost = dropped(&node, "slow_receiver")?;
    assert!(lost > 0.0, "no message was dropped, so the test proves nothing");
    let mut delivered = MESSAGES;
    for client in &mut slow {
        let numbers: Vec<usize> =
            client.drain()?.iter().map(|message| message.payload.split(' ').next().unwrap().parse().unwrap()).collect();
        assert!(numbers.is_sorted_by(|a, b| a < b), "messages arrived out of order or twice");
        assert!(numbers.len() < MESSAGES);
        delivered += numbers.len();
    }
    assert_eq!(delivered as f64 + lost, all, "delivered and dropped messages must add up to the published ones");
    // Once a client reads again, it gets all messages again.
    publisher.publish("flood", "again", 0, false)?;
    for client in &mut slow {
        assert_eq!(client.message()?.payload, "again");
    }
    assert_eq!(dropped(&node, "slow_receiver")?, lost);
    Ok(())
}

#[test]
fn who_does_not_acknowledge_gets_a_window_and_a_queue_and_no_more() -> io::Result<()> {
    let node = node(&["SendingMaximum=10", "SessionInboxSize=50"])?;
    for (round, level) in BOTH.into_iter().enumerate() {
        let mut silent = Client::connect(node.mqtt(), &Connect::clean(level, "silent"))?;
        silent.subscribe("t", 1)?;
        silent.be_silent();
        let mut publisher = Client::connect(node.mqtt(), &Connect::clean(level, "publisher"))?;
        for number in 0..200 {
            assert_eq!(publisher.publish("t", &number.to_string(), 1, false)?, 0);
        }
        let drops = 140.0 * (round + 1) as f64;
        wait_until("the drops are counted", LIMIT, || Ok(dropped(&node, "queue_full")? >= drops))?;
        let mut unacknowledged = silent.drain()?;
        assert_eq!(unacknowledged.len(), 10, "the node must send only 10 unacknowledged messages");
        let mut got = Vec::new();
        while got.len() < 60 {
            let message = if unacknowledged.is_empty() { silent.message()? } else { unacknowledged.remove(0) };
            let mut ack = Vec::new();
            wire::ack(&mut ack, AckKind::PubAck, message.packet_id);
            silent.send(&ack)?;
            got.push(message.payload.parse::<u32>().unwrap());
        }
        assert_eq!(silent.drain()?, []);
        assert_eq!(dropped(&node, "queue_full")?, drops);
        assert!(got.iter().copied().eq((0..10).chain(150..200)), "{got:?}");
        silent.disconnect()?;
    }
    Ok(())
}

#[test]
fn queues_of_clean_sessions_share_the_memory_of_the_node() -> io::Result<()> {
    const MEMORY: u64 = 16 << 20;
    let memory = format!("mqttServiceConfig.server.maxOutBoundBufferBytes={MEMORY}");
    let unlimited = format!("SessionInboxBytes={}", u64::MAX);
    let node = node(&["SendingMaximum=1", "mqttServiceConfig.server.workerThreads=1", &memory, &unlimited])?;
    let mut publisher = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "publisher"))?;
    let stalled = |name: String, topic: &str| -> io::Result<Client> {
        let mut client = Client::connect(node.mqtt(), &Connect::clean(Level::V5, &name))?;
        client.subscribe(topic, 1)?;
        client.be_silent();
        Ok(client)
    };
    let filler = "x".repeat(100_000);
    // Reads the numbers of the messages up to `last`.
    let read = |client: &mut Client, last: u32| -> io::Result<Vec<u32>> {
        let mut numbers = Vec::new();
        while numbers.last() != Some(&last) {
            let (message, mut ack) = (client.message()?, Vec::new());
            wire::ack(&mut ack, AckKind::PubAck, message.packet_id);
            client.send(&ack)?;
            numbers.push(message.payload.split(' ').next().unwrap().parse().unwrap());
        }
        Ok(numbers)
    };

    // These queues add up to 50 MB, but share their messages.
    let mut all = (0..10).map(|number| stalled(format!("all-{number}"), "all")).collect::<io::Result<Vec<_>>>()?;
    for number in 0..50 {
        publisher.publish("all", &format!("{number} {filler}"), 1, false)?;
    }
    for client in &mut all {
        assert!(read(client, 49)?.into_iter().eq(0..50));
    }

    let mut own =
        (0..4).map(|it| stalled(format!("own-{it}"), &format!("own/{it}"))).collect::<io::Result<Vec<_>>>()?;
    for number in 0..200 {
        for topic in 0..own.len() {
            publisher.publish(&format!("own/{topic}"), &format!("{number} {filler}"), 1, false)?;
        }
    }
    let mut kept = 0;
    for client in &mut own {
        kept += read(client, 199)?.len() as u64;
    }
    assert!((MEMORY / 2..MEMORY).contains(&(kept * 100_000)), "the node has kept {kept} messages");
    wait_until("the drops are counted", LIMIT, || Ok(dropped(&node, "queue_full")? == (800 - kept) as f64))
}

#[test]
fn stalled_clean_sessions_leave_memory_for_the_bursts_of_others() -> io::Result<()> {
    const STALLED: u32 = 10;
    const MEMORY: u32 = 16 << 20;
    let memory = format!("mqttServiceConfig.server.maxOutBoundBufferBytes={MEMORY}");
    let node = node(&["SendingMaximum=1", &memory])?;
    let mut publisher = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "publisher"))?;
    let mut stall = |name: &str, count: u32| -> io::Result<Client> {
        let mut client = Client::connect(node.mqtt(), &Connect::clean(Level::V5, name))?;
        client.subscribe(name, 1)?;
        client.be_silent();
        (0..count).try_for_each(|_| publisher.publish(name, &"x".repeat(20_000), 1, false).map(drop))?;
        Ok(client)
    };
    // Each of them would keep half of what the earlier ones have left.
    let counts = (0..STALLED).map(|number| 3 + (400 >> number));
    let _stalled =
        counts.enumerate().map(|(it, count)| stall(&it.to_string(), count)).collect::<io::Result<Vec<_>>>()?;
    wait_until("the longest queues have shrunk", LIMIT, || Ok(dropped(&node, "queue_full")? >= 100.0))?;
    let mut late = stall("late", 20)?;
    for _ in 0..20 {
        let mut ack = Vec::new();
        wire::ack(&mut ack, AckKind::PubAck, late.message()?.packet_id);
        late.send(&ack)?;
    }
    Ok(())
}

#[test]
fn a_full_inbox_does_what_its_policy_says_and_counts_it() -> io::Result<()> {
    const SIZE: u32 = 5;
    const SENT: u32 = 12;
    for policy in ["DropOldest", "DropNewest", "Reject"] {
        let node = node(&["SessionInboxSize=5", &format!("SessionInboxFull={policy}")])?;
        let (cause, kept) = match policy {
            "DropOldest" => ("queue_full_oldest", SENT - SIZE..SENT),
            "DropNewest" => ("queue_full_newest", 0..SIZE),
            _ => ("queue_full_rejected", 0..SIZE),
        };
        let mut counted = 0.0;
        for level in BOTH {
            for qos in [1, 2] {
                let name = format!("{level:?}-{qos}");
                offline(&node, level, &name, qos)?;
                let mut publisher = Client::connect(node.mqtt(), &Connect::clean(level, "publisher"))?;
                for number in 0..SENT {
                    let told = policy == "Reject" && level == Level::V5 && number >= SIZE;
                    let code = publisher.publish(&name, &number.to_string(), qos, false)?;
                    assert_eq!(code, if told { 0x97 } else { 0 }, "{policy} {name} {number}");
                }
                counted += f64::from(SENT - SIZE);
                assert_eq!(dropped(&node, cause)?, counted, "{policy} {name}");
                assert_eq!(node.metric("hermod_queued_messages")?, f64::from(SIZE), "{policy} {name}");

                let mut client = Client::connect(node.mqtt(), &Connect::persistent(level, &name))?;
                let got: Vec<_> = client.messages(SIZE as usize)?.into_iter().map(|(_, payload)| payload).collect();
                let expected: Vec<_> = kept.clone().map(|number| number.to_string()).collect();
                assert_eq!(got, expected, "{policy} {name}");
                assert_eq!(client.drain()?, []);
                // After the client has read its messages, the queue of its session has room again.
                wait_until("the queue is empty", LIMIT, || Ok(node.metric("hermod_queued_messages")? == 0.0))?;
                assert_eq!(publisher.publish(&name, "more", qos, false)?, 0);
                assert_eq!(client.message()?.payload, "more");
                client.disconnect()?;
            }
        }
    }
    Ok(())
}

#[test]
fn a_rejecting_inbox_speaks_for_itself_alone() -> io::Result<()> {
    let node = node(&["SessionInboxSize=1", "SessionInboxFull=Reject"])?;
    offline(&node, Level::V5, "full", 1)?;
    let mut publisher = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "publisher"))?;
    assert_eq!(publisher.publish("full", "fits", 1, false)?, 0);
    assert_eq!(publisher.publish("full", "nobody", 1, false)?, 0x97);
    let mut live = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "live"))?;
    live.subscribe("full", 1)?;
    assert_eq!(publisher.publish("full", "somebody", 1, false)?, 0);
    assert_eq!(live.message()?.payload, "somebody");
    assert_eq!(dropped(&node, "queue_full_rejected")?, 2.0);

    // A QoS 0 message also goes to the queue of a connected client if its publisher has sent a QoS 1 message to the
    // topic before. This client does not acknowledge the message in its queue.
    live.disconnect()?;
    let _slow = Client::connect(node.mqtt(), &Connect::persistent(Level::V5, "full"))?;
    let mut both = Vec::new();
    for (qos, packet_id) in [(1, 1000), (0, 0)] {
        let publish = Publish { dup: false, qos, retain: false, packet_id, topic: b"full", payload: b"unseen" };
        wire::publish(&mut both, Level::V5, &publish);
    }
    publisher.send(&both)?;
    assert_eq!(publisher.publish("full", "nobody", 1, false)?, 0x97);
    assert_eq!(dropped(&node, "queue_full_rejected")?, 5.0);
    assert_eq!(dropped(&node, "unavailable")?, 0.0);
    Ok(())
}

/// Checks that "Quota exceeded" always means that nobody gets the message, neither now nor as the retained message.
#[test]
fn a_message_is_refused_only_if_nobody_gets_it() -> io::Result<()> {
    let node = node(&["SessionInboxSize=1", "SessionInboxFull=Reject"])?;
    offline(&node, Level::V5, "full", 1)?;
    let mut publisher = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "publisher"))?;
    // Retained messages arrive in the order of their topics, so this one comes after that of the topic `full`.
    assert_eq!(publisher.publish("last", "end", 1, true)?, 0x10);
    let retained = |expected: &[&str]| -> io::Result<()> {
        let mut new = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "new"))?;
        new.subscribe("#", 1)?;
        for expected in expected.iter().chain(&["end"]) {
            assert_eq!(new.message()?.payload, *expected);
        }
        new.disconnect()
    };
    assert_eq!(publisher.publish("full", "fits", 1, false)?, 0);
    for qos in [1, 2] {
        assert_eq!(publisher.publish("full", "kept", qos, true)?, 0);
        retained(&["kept"])?;
        assert_eq!(publisher.publish("full", "nobody", qos, false)?, 0x97);
        assert_eq!(publisher.publish("full", "", qos, true)?, 0);
        retained(&[])?;
    }
    // A QoS 2 message of a persistent session is retained only after the store of the sessions has handled it.
    let mut lasting = Client::connect(node.mqtt(), &Connect::persistent(Level::V5, "lasting"))?;
    let mut old = Client::connect(node.mqtt(), &Connect::persistent(Level::V4, "old"))?;
    for sender in [&mut old, &mut lasting] {
        assert_eq!(sender.publish("full", "kept", 2, true)?, 0);
        retained(&["kept"])?;
        assert_eq!(sender.publish("full", "", 2, true)?, 0);
        retained(&[])?;
    }
    assert_eq!(lasting.publish("full", "nobody", 2, false)?, 0x97);
    let mut live = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "live"))?;
    live.subscribe("full", 1)?;
    for (sender, qos) in [(&mut publisher, 1), (&mut lasting, 2)] {
        for retain in [true, false] {
            assert_eq!(sender.publish("full", "live", qos, retain)?, 0, "QoS {qos}, retain {retain}");
            assert_eq!(live.message()?.payload, "live");
        }
    }
    Ok(())
}

/// Checks P3 in `docs/promises.md` for a QoS 2 message that the only persistent subscriber refuses.
#[test]
fn a_message_that_a_full_queue_refuses_reaches_a_live_subscriber_once() -> io::Result<()> {
    let node = node(&["SessionInboxSize=1", "SessionInboxFull=Reject"])?;
    offline(&node, Level::V5, "full", 2)?;
    let mut live = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "live"))?;
    live.subscribe("full", 2)?;
    Client::connect(node.mqtt(), &Connect::clean(Level::V5, "filler"))?.publish("full", "fits", 2, false)?;
    assert_eq!(live.message()?.payload, "fits");
    for (level, retain) in [(Level::V4, false), (Level::V5, false), (Level::V4, true), (Level::V5, true)] {
        let me = Connect::persistent(level, if retain { "retains" } else { "publishes" });
        // The client loses its connection before PUBREC arrives, so it sends the message again.
        for dup in [false, true] {
            let mut publisher = Client::connect(node.mqtt(), &me)?;
            publisher.be_silent();
            let mut out = Vec::new();
            let publish = Publish { dup, qos: 2, retain, packet_id: 1000, topic: b"full", payload: b"once" };
            wire::publish(&mut out, level, &publish);
            publisher.send(&out)?;
            let code = publisher.wait("a PUBREC", |incoming| match incoming {
                Incoming::Ack(AckKind::PubRec, 1000, code) => Some(*code),
                _ => None,
            })?;
            assert_eq!(code, 0, "{level:?}, retain {retain}, DUP {dup}");
        }
        let mut publisher = Client::connect(node.mqtt(), &me)?;
        let mut release = Vec::new();
        wire::ack(&mut release, AckKind::PubRel, 1000);
        publisher.send(&release)?;
        assert_eq!(publisher.publish("full", "end", 2, false)?, 0);
        let got = [live.message()?.payload, live.message()?.payload];
        assert_eq!(got, ["once", "end"], "{level:?}, retain {retain}");
    }
    Ok(())
}

#[test]
fn an_inbox_is_bounded_in_bytes_too() -> io::Result<()> {
    let node = node(&["SessionInboxBytes=100000"])?;
    offline(&node, Level::V5, "bytes", 1)?;
    let mut publisher = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "publisher"))?;
    let filler = "x".repeat(10_000);
    for number in 0..30 {
        assert_eq!(publisher.publish("bytes", &format!("{number} {filler}"), 1, false)?, 0);
    }
    assert!(node.metric("hermod_queued_bytes")? <= 100_000.0);
    let queued = node.metric("hermod_queued_messages")?;
    assert!((8.0..10.0).contains(&queued), "{queued}");
    assert_eq!(dropped(&node, "queue_full_oldest")? + queued, 30.0);
    let mut client = Client::connect(node.mqtt(), &Connect::persistent(Level::V5, "bytes"))?;
    let got = client.messages(queued as usize)?;
    assert!(got.last().unwrap().1.starts_with("29 "));
    assert_eq!(client.drain()?, []);
    // A single message may be larger than the limit of the queue.
    client.disconnect()?;
    assert_eq!(publisher.publish("bytes", &"y".repeat(200_000), 1, false)?, 0);
    let mut client = Client::connect(node.mqtt(), &Connect::persistent(Level::V5, "bytes"))?;
    assert_eq!(client.message()?.payload.len(), 200_000);
    Ok(())
}

#[test]
fn a_tenant_can_store_much_larger_messages_than_the_others_may_send() -> io::Result<()> {
    let top = "tenantSettings: {MaxUserPayloadBytes: 1000}\ntenants: {default: {MaxUserPayloadBytes: 4000000}}\n";
    let node = Node::start(NodeSetup { top: top.to_owned(), ..NodeSetup::default() })?;
    let (mut camera, image) =
        (Client::connect(node.mqtt(), &Connect::clean(Level::V5, "camera"))?, "x".repeat(3 << 20));
    assert!(camera.publish("image", &image, 1, true)? < 0x80);
    camera.subscribe("image", 1)?;
    assert_eq!(camera.message()?.payload.len(), image.len());
    Ok(())
}

#[test]
fn filters_are_limited_for_each_session_and_each_packet() -> io::Result<()> {
    let node = node(&["MaxTopicFiltersPerInbox=3", "MaxTopicFiltersPerSub=5"])?;
    for level in BOTH {
        let quota = if level == Level::V5 { 0x97 } else { 0x80 };
        for (name, how) in
            [("brief", Connect::clean(level, "brief")), ("lasting", Connect::persistent(level, "lasting"))]
        {
            let mut client = Client::connect(node.mqtt(), &how)?;
            for filter in ["a", "b/#", "$share/g/c"] {
                assert_eq!(client.subscribe(filter, 1)?, 1, "{level:?} {name} {filter}");
            }
            assert_eq!(client.subscribe("d", 1)?, quota, "{level:?} {name}");
            assert_eq!(client.subscribe("a", 0)?, 0, "{level:?} {name}: replacing a subscription needs no quota");
            client.unsubscribe("b/#")?;
            assert_eq!(client.subscribe("d", 1)?, 1, "{level:?} {name}");
            assert_eq!(client.subscribe("e", 1)?, quota, "{level:?} {name}");
            for filter in ["a", "$share/g/c", "d"] {
                client.unsubscribe(filter)?;
            }

            // If a SUBSCRIBE has five filters, the node grants the first three. If it has six, the node grants none.
            let mut many = |count: usize| {
                let filters: Vec<_> = (0..count).map(|number| (format!("many/{number}"), 1)).collect();
                let mut out = Vec::new();
                wire::subscribe(&mut out, level, 999, &filters);
                client.send(&out)?;
                client.wait("a SUBACK", |incoming| match incoming {
                    Incoming::SubAck(999, codes) => Some(codes.to_vec()),
                    _ => None,
                })
            };
            assert_eq!(many(6)?, [quota; 6], "{level:?} {name}");
            assert_eq!(many(5)?, [1, 1, 1, quota, quota], "{level:?} {name}");
            client.drain()?;
            client.disconnect()?;
            Client::connect(node.mqtt(), &Connect::clean(level, "lasting"))?.disconnect()?;
        }
    }
    wait_until("no subscription is left", LIMIT, || {
        Ok(node.metric("hermod_subscriptions")? == 0.0 && node.metric("hermod_routes")? == 0.0)
    })
}

#[test]
fn a_tenant_keeps_as_many_sessions_as_it_may_and_a_client_beyond_is_refused_with_the_reason() -> io::Result<()> {
    let node = node(&["MaxSessionsPerTenant=3"])?;
    let mortal =
        Connect { will: Some(Will { topic: "w", payload: "gone", delay: 0 }), ..Connect::clean(Level::V4, "mortal") };
    for name in ["a", "b"] {
        Client::connect(node.mqtt(), &Connect::persistent(Level::V5, name))?.disconnect()?;
    }
    let _will = Client::connect(node.mqtt(), &mortal)?;
    let connected = Client::connect(node.mqtt(), &Connect::persistent(Level::V4, "c"))?;
    let refused = |level, code| -> io::Result<()> {
        assert_eq!(Client::refused(node.mqtt(), &Connect::persistent(level, "one-more"))?, code);
        let _will = Client::connect(node.mqtt(), &Connect { level, client_id: "will", ..mortal })?;
        assert_eq!(Client::refused(node.mqtt(), &Connect::persistent(level, "will"))?, code);
        Ok(())
    };
    refused(Level::V4, 3)?;
    refused(Level::V5, 0x97)?;
    wait_until("the refused clients are counted", LIMIT, || {
        Ok(node.metric("hermod_connects_refused_total{cause=\"quota_exceeded\"}")? == 4.0)
    })?;
    // Sessions that end with their connection don't count. Clients with a session can reconnect, also with Clean Start.
    Client::connect(node.mqtt(), &Connect::clean(Level::V5, "transient"))?.disconnect()?;
    assert!(Client::connect(node.mqtt(), &Connect::persistent(Level::V5, "a"))?.session_present());
    drop(connected);
    let anew = Connect { clean: true, ..Connect::persistent(Level::V5, "b") };
    drop(Client::connect(node.mqtt(), &anew)?);
    refused(Level::V5, 0x97)?;
    // The end of a session makes room for another session.
    Client::connect(node.mqtt(), &Connect::clean(Level::V5, "a"))?.disconnect()?;
    wait_until("a new session is accepted", LIMIT, || {
        Ok(Client::connect(node.mqtt(), &Connect::persistent(Level::V5, "one-more")).is_ok())
    })?;
    Ok(())
}

#[test]
fn a_session_that_expires_frees_what_it_held() -> io::Result<()> {
    let node = node(&["MaxSessionExpirySeconds=1"])?;
    let routes = node.metric("hermod_routes")?;
    // One client asks for an expiry of one second. Another asks for no expiry, but gets one second. The third uses MQTT
    // 3.1.1.
    let asked = [
        Connect { session_expiry: 1, ..Connect::persistent(Level::V5, "second") },
        Connect::persistent(Level::V5, "ever"),
        Connect::persistent(Level::V4, "old"),
    ];
    let mut publisher = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "publisher"))?;
    loop {
        let before = dropped(&node, "session_ended")?;
        let left = Instant::now();
        for me in &asked {
            let mut client = Client::connect(node.mqtt(), me)?;
            client.subscribe("t", 1)?;
            client.disconnect()?;
        }
        for number in 0..5 {
            publisher.publish("t", &number.to_string(), 1, false)?;
        }
        let queued = node.metric("hermod_queued_messages")?;
        // On a busy machine, the first session may have expired already. Then the test begins again.
        let is_early = left.elapsed() < Duration::from_millis(900);
        assert!(queued == 15.0 || !is_early, "{queued} messages after {:?}", left.elapsed());
        wait_until("the sessions are gone, with their routes and messages", LIMIT, || {
            Ok(node.metric("hermod_sessions{state=\"disconnected\"}")? == 0.0
                && node.metric("hermod_queued_messages")? == 0.0
                && node.metric("hermod_queued_bytes")? == 0.0
                && node.metric("hermod_routes")? == routes)
        })?;
        if is_early {
            assert_eq!(dropped(&node, "session_ended")? - before, queued);
            break;
        }
    }
    for me in &asked {
        let mut client = Client::connect(node.mqtt(), me)?;
        assert!(!client.session_present(), "{me:?}");
        assert_eq!(client.drain()?, []);
    }
    Ok(())
}

#[test]
fn a_message_that_expires_in_a_queue_is_not_delivered_and_is_counted() -> io::Result<()> {
    let node = Node::start_default()?;
    offline(&node, Level::V5, "t", 1)?;
    let mut publisher = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "publisher"))?;
    for number in 0..6_u8 {
        // Every second message expires after one second, the others after an hour.
        let expiry: u32 = if number % 2 == 0 { 1 } else { 3600 };
        let mut publish = vec![0x32, 12, 0, 1, b't', 0, number + 1, 5, 0x02];
        publish.extend_from_slice(&expiry.to_be_bytes());
        publish.push(b'0' + number);
        publish[1] = publish.len() as u8 - 2;
        publisher.send(&publish)?;
    }
    publisher.drain()?;
    let start = Instant::now();
    wait_until("the short expiry is over", LIMIT, || Ok(start.elapsed() > Duration::from_millis(1200)))?;
    let mut client = Client::connect(node.mqtt(), &Connect::persistent(Level::V5, "t"))?;
    let got: Vec<_> = client.messages(3)?.into_iter().map(|(_, payload)| payload).collect();
    assert_eq!(got, ["1", "3", "5"]);
    assert_eq!(client.drain()?, []);
    wait_until("the expired messages are counted", LIMIT, || Ok(dropped(&node, "expired")? >= 3.0))?;
    assert_eq!(dropped(&node, "expired")?, 3.0);
    wait_until("the queue is empty", LIMIT, || Ok(node.metric("hermod_queued_messages")? == 0.0))
}

#[test]
fn connections_beyond_the_limit_are_closed_and_the_others_stay() -> io::Result<()> {
    // The time limit for CONNECT is so long that it closes none of these connections.
    let server = "maxConnections: 10\nconnTimeoutSec: 300".to_owned();
    let node = Node::start(NodeSetup { server, ..NodeSetup::default() })?;
    let connect = |number: usize| Client::connect(node.mqtt(), &Connect::clean(Level::V5, &format!("client-{number}")));
    wait_until("the client that checked the start is disconnected", LIMIT, || {
        Ok(node.metric("hermod_connections{transport=\"tcp\"}")? == 0.0)
    })?;
    let mut clients = (0..10).map(connect).collect::<io::Result<Vec<_>>>()?;
    for _ in 0..20 {
        let mut stream = TcpStream::connect(node.mqtt())?;
        stream.set_read_timeout(Some(LIMIT))?;
        let end = stream.read(&mut [0; 16]);
        assert!(matches!(end, Ok(0)) || end.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset));
    }
    for client in &mut clients {
        client.drain()?;
    }
    // The metrics, `/ready` and the log report the reason.
    wait_until("each refused connection is counted", LIMIT, || {
        Ok(node.metric("hermod_handshakes_failed_total{cause=\"too_many_connections\"}")? == 20.0)
    })?;
    wait_until("/ready names the limit", LIMIT, || {
        let (status, body) = node.get("/ready")?;
        Ok(status == 503 && body.contains("this node has 10 connections and takes no more"))
    })?;
    assert_eq!(node.get("/health")?.0, 200, "a restart does not help");
    wait_until("the log names the setting", LIMIT, || Ok(node.log().contains("setting=\"maxConnections\"")))?;
    clients.pop().unwrap().disconnect()?;
    let mut came = None;
    wait_until("another client is accepted", LIMIT, || {
        came = connect(11).ok();
        Ok(came.is_some())
    })?;
    came.unwrap().drain().map(|_| ())
}

#[test]
fn what_one_client_sends_is_limited_with_the_reason() -> io::Result<()> {
    let settings = [
        "MaxUserPayloadBytes=4096",
        "MaxLastWillBytes=100",
        "MaxTopicLevels=4",
        "MaxTopicLength=40",
        "MsgPubPerSec=50",
    ];
    let arguments = settings.iter().map(|setting| format!("-D{setting}")).collect();
    let server = "maxConnectByteSize: 2048".to_owned();
    let node = Node::start(NodeSetup { server, arguments, ..NodeSetup::default() })?;
    let to = node.mqtt();
    let mut bystander = Client::connect(to, &Connect::clean(Level::V5, "bystander"))?;

    let long = "x".repeat(3000);
    assert!(
        Client::connect(to, &Connect::clean(Level::V5, &long)).is_err(),
        "the node must refuse a CONNECT of 3000 bytes"
    );
    let will = Will { topic: "w", payload: &long[..101], delay: 0 };
    assert_eq!(Client::refused(to, &Connect { will: Some(will), ..Connect::clean(Level::V5, "w") })?, 0x95);
    let will = Will { payload: &long[..100], ..will };
    Client::connect(to, &Connect { will: Some(will), ..Connect::clean(Level::V5, "w") })?.disconnect()?;

    for (topic, code) in [("a/b/c/d", 0), ("a/b/c/d/e", 0x90), (&long[..40], 0), (&long[..41], 0x90)] {
        assert_eq!(bystander.publish(topic, "", 1, false)? & 0x80, code & 0x80, "{topic}");
        let granted = bystander.subscribe(topic, 1)?;
        assert_eq!(granted, if code == 0 { 1 } else { 0x8f }, "{topic}");
    }

    for level in BOTH {
        let mut out = Vec::new();
        for packet_id in 1..=60 {
            let publish = Publish { dup: false, qos: 1, retain: false, packet_id, topic: b"t", payload: b"x" };
            wire::publish(&mut out, level, &publish);
        }
        let mut client = Client::connect(to, &Connect::clean(level, "fast"))?;
        client.send(&out)?;
        assert_eq!(client.closed()?, (level == Level::V5).then_some(0x96));
        let mut client = Client::connect(to, &Connect::clean(level, "large"))?;
        client.publish("t", &"x".repeat(5000), 0, false)?;
        assert_eq!(client.closed()?, (level == Level::V5).then_some(0x95));
    }
    bystander.drain().map(|_| ())
}

#[test]
fn subscriptions_that_come_and_go_with_their_clients_leave_nothing_behind() -> io::Result<()> {
    const IDS: usize = 6;
    let node = node(&["mqttServiceConfig.server.workerThreads=2"])?;
    let routes = node.metric("hermod_routes")?;
    // There are fewer client ids than connections, so clients also take sessions over from each other.
    let round = |thread: usize, round: usize| -> io::Result<()> {
        let level = BOTH[round / 3 % 2];
        let name = format!("jitter-{}", (thread * 7 + round) % IDS);
        let me = if round.is_multiple_of(3) { Connect::persistent(level, &name) } else { Connect::clean(level, &name) };
        let mut client = Client::connect(node.mqtt(), &me)?;
        for filter in 0..4 {
            client.subscribe(&format!("jitter/{}/#", (round + filter) % 5), filter as u8 % 3)?;
            client.subscribe(&format!("$share/g{}/jitter/+", (thread + filter) % 3), 1)?;
        }
        client.publish(&format!("jitter/{}", round % 5), "x", round as u8 % 3, false)?;
        client.unsubscribe(&format!("jitter/{}/#", round % 5))?;
        client.unsubscribe(&format!("$share/g{}/jitter/+", thread % 3))?;
        if round.is_multiple_of(2) { client.disconnect() } else { Ok(()) }
    };
    let whole = &AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for thread in 0..4 {
            scope.spawn(move || {
                for number in 0..60 {
                    // A takeover may end the connection at any step, which is no error here.
                    if round(thread, number).is_ok() {
                        whole.fetch_add(1, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    assert!(whole.load(Ordering::Relaxed) > 60, "only {whole:?} of 240 rounds were completed");
    for number in 0..IDS {
        Client::connect(node.mqtt(), &Connect::clean(Level::V5, &format!("jitter-{number}")))?.disconnect()?;
    }
    let all = ["hermod_subscriptions", "hermod_shared_subscriptions", "hermod_queued_messages"];
    wait_until("all sessions, subscriptions and messages are gone", LIMIT, || {
        let mut left = node.metric("hermod_routes")? - routes;
        left += node.metric("hermod_sessions{state=\"connected\"}")?;
        left += node.metric("hermod_sessions{state=\"disconnected\"}")?;
        for metric in all {
            left += node.metric(metric)?;
        }
        Ok(left == 0.0)
    })?;
    let mut publisher = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "publisher"))?;
    for number in 0..5 {
        let code = publisher.publish(&format!("jitter/{number}"), "x", 1, false)?;
        assert_eq!(code, 0x10, "a subscription still matches after its end");
    }
    Ok(())
}

#[test]
fn a_client_that_does_not_read_delays_neither_its_successor_nor_a_stop() -> io::Result<()> {
    let mut node = Node::start_default()?;
    let mut publisher = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "publisher"))?;
    let me = Connect::clean(Level::V5, "stuck");
    let filler = "x".repeat(100_000);
    let mut stuck = Vec::new();
    for round in 1..=2 {
        let mut client = Client::connect(node.mqtt(), &me)?;
        client.subscribe("flood", 0)?;
        let before = dropped(&node, "slow_receiver")?;
        wait_until("the client no longer reads", LIMIT, || {
            for _ in 0..20 {
                publisher.publish("flood", &filler, 0, false)?;
            }
            publisher.drain()?;
            Ok(dropped(&node, "slow_receiver")? > before)
        })?;
        stuck.push(client);
        assert_eq!(stuck.len(), round);
    }
    // Once the first client reads again, it receives a DISCONNECT with the reason "Session taken over".
    assert_eq!(stuck[0].closed()?, Some(0x8e));
    let status = node.daemon().terminate(LIMIT)?;
    assert!(status.success(), "{status}");
    // If the new connection had waited for the old one, the node would have logged it.
    assert!(!node.log().contains("still holds its session"), "{}", node.log());
    Ok(())
}
