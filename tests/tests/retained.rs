//! Tests of retained messages: which ones a new subscriber gets, and whether messages arrive with the RETAIN flag.

use hermod_tests::wire::{self, Connect, Level, Publish};
use hermod_tests::{Client, Node, NodeSetup};
use std::io;

fn reader(node: &Node, filter: &str, options: u8) -> io::Result<Client> {
    let mut client = Client::connect(node.mqtt(), &Connect::clean(Level::V5, ""))?;
    assert!(client.subscribe(filter, options)? < 0x80);
    Ok(client)
}

#[test]
fn a_new_subscriber_gets_the_newest_value_of_each_topic() -> io::Result<()> {
    let node = Node::start_default()?;
    let mut client = Client::connect(node.mqtt(), &Connect::clean(Level::V4, "setter"))?;
    for (topic, payload) in [("r/a", "1"), ("r/b", "1"), ("r/a", "2"), ("r/c/d", "3"), ("r/b", "")] {
        assert_eq!(client.publish(topic, payload, 1, true)?, 0);
    }
    let mut got = reader(&node, "r/#", 1)?.messages(2)?;
    got.sort();
    assert_eq!(got, [("r/a".into(), "2".into()), ("r/c/d".into(), "3".into())]);
    let mut one = reader(&node, "r/+", 0)?;
    let message = one.message()?;
    assert_eq!((message.topic.as_str(), message.payload.as_str(), message.retain), ("r/a", "2", true));
    assert_eq!(one.drain()?, []);
    Ok(())
}

#[test]
fn a_publisher_learns_whether_anybody_subscribes() -> io::Result<()> {
    const NO_LOCAL: u8 = 4;
    const NO_MATCHING_SUBSCRIBERS: u8 = 0x10;
    let node = Node::start_default()?;
    let mut client = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "setter"))?;
    assert_eq!(client.publish("r", "nobody", 1, true)?, NO_MATCHING_SUBSCRIBERS);
    client.subscribe("r", 1 | NO_LOCAL)?;
    assert_eq!(client.publish("r", "nobody else", 1, true)?, NO_MATCHING_SUBSCRIBERS);
    let mut subscriber = reader(&node, "r", 1)?;
    assert_eq!(client.publish("r", "somebody", 1, true)?, 0);
    assert_eq!(subscriber.messages(2)?.last(), Some(&("r".into(), "somebody".into())));
    Ok(())
}

#[test]
fn a_live_subscriber_sees_the_flag_only_when_it_asks() -> io::Result<()> {
    const AS_PUBLISHED: u8 = 8;
    let node = Node::start_default()?;
    let mut plain = reader(&node, "r", 1)?;
    let mut kept = reader(&node, "r", 1 | AS_PUBLISHED)?;
    let mut client = Client::connect(node.mqtt(), &Connect::clean(Level::V4, "setter"))?;
    client.publish("r", "x", 1, true)?;
    assert!(!plain.message()?.retain);
    assert!(kept.message()?.retain);
    Ok(())
}

#[test]
fn retain_handling_decides_what_a_subscription_brings() -> io::Result<()> {
    let node = Node::start_default()?;
    let mut client = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "me"))?;
    client.publish("r", "x", 1, true)?;
    const NEVER: u8 = 0x20;
    const IF_NEW: u8 = 0x10;
    client.subscribe("r", NEVER)?;
    assert_eq!(client.drain()?, []);
    client.subscribe("r", IF_NEW)?;
    assert_eq!(client.drain()?, [], "the node must send no retained message, because the subscription existed before");
    client.unsubscribe("r")?;
    client.subscribe("r", IF_NEW)?;
    assert_eq!(client.message()?.payload, "x");
    client.subscribe("r", 0)?;
    assert_eq!(client.message()?.payload, "x");
    Ok(())
}

#[test]
fn thousands_are_read_without_a_cap() -> io::Result<()> {
    let node = Node::start_default()?;
    let mut client = Client::connect(node.mqtt(), &Connect::clean(Level::V4, "setter"))?;
    for number in 0..3000 {
        client.publish(&format!("many/{number}"), "x", 0, true)?;
    }
    client.publish("many/last", "x", 1, true)?;
    assert_eq!(reader(&node, "many/+", 0)?.messages(3001)?.len(), 3001);
    Ok(())
}

/// Sends PUBLISH and SUBSCRIBE together, so that the node reads them at once.
#[test]
fn a_persistent_session_gets_more_retained_messages_than_its_queue_holds() -> io::Result<()> {
    for limit in ["SessionInboxSize: 20", "SessionInboxBytes: 20000"] {
        let node = Node::start(NodeSetup { top: format!("tenantSettings: {{{limit}}}\n"), ..NodeSetup::default() })?;
        let mut setter = Client::connect(node.mqtt(), &Connect::clean(Level::V4, "setter"))?;
        let reader = Connect::persistent(Level::V5, "reader");
        let mut client = Client::connect(node.mqtt(), &reader)?;
        client.subscribe("queued", 1)?;
        client.disconnect()?;
        let retained = (0..100).map(|number| format!("r/{number:02}"));
        let topics: Vec<String> = std::iter::repeat_n("queued".to_owned(), 18).chain(retained).collect();
        for topic in &topics {
            setter.publish(topic, &"x".repeat(1000), 1, topic != "queued")?;
        }
        // The queue is nearly full when the client subscribes.
        let mut client = Client::connect(node.mqtt(), &reader)?;
        let mut subscribe = Vec::new();
        wire::subscribe(&mut subscribe, Level::V5, 1, &[("r/#", 1)]);
        client.send(&subscribe)?;
        for topic in &topics {
            assert_eq!(client.message()?.topic, *topic, "{limit}");
        }
    }
    Ok(())
}

#[test]
fn who_retains_a_message_and_then_subscribes_gets_it_once_and_as_retained() -> io::Result<()> {
    let node = Node::start_default()?;
    for (number, qos) in (0..60).map(|number| (number, number % 2)) {
        let topic = format!("own/{number}");
        let mut me = Client::connect(node.mqtt(), &Connect::clean(Level::V4, ""))?;
        let mut out = Vec::new();
        let (payload, packet_id) = (b"state", u16::from(qos) * 9);
        let publish = Publish { dup: false, qos, retain: true, packet_id, topic: topic.as_bytes(), payload };
        wire::publish(&mut out, Level::V4, &publish);
        wire::subscribe(&mut out, Level::V4, 5, &[(&topic, 0)]);
        me.send(&out)?;
        assert!(me.message()?.retain);
        assert_eq!(me.drain()?, []);
    }
    Ok(())
}

#[test]
fn who_subscribes_while_a_value_changes_ends_with_the_newest() -> io::Result<()> {
    let node = Node::start_default()?;
    let mut setter = Client::connect(node.mqtt(), &Connect::clean(Level::V4, "setter"))?;
    for number in 0..100 {
        let (topic, qos) = (format!("race/{number}"), number % 2);
        setter.publish(&topic, "old", 1, true)?;
        let mut reader = Client::connect(node.mqtt(), &Connect::clean(Level::V4, ""))?;
        let mut out = Vec::new();
        wire::subscribe(&mut out, Level::V4, 5, &[(&topic, 1)]);
        reader.send(&out)?;
        setter.publish(&topic, "new", qos, true)?;
        // The node delivers retained messages in the order in which they were set, so this one comes last.
        reader.subscribe("race/end", 1)?;
        setter.publish("race/end", &number.to_string(), 1, true)?;
        let mut values = Vec::new();
        loop {
            let message = reader.message()?;
            match message.topic == topic {
                true => values.push(message.payload),
                false if message.payload == number.to_string() => break,
                false => {}
            }
        }
        assert_eq!(values.last().map(String::as_str), Some("new"), "{values:?}");
        assert!(values.len() == 1 || values == ["old", "new"], "{values:?}");
    }
    Ok(())
}
