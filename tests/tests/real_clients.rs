//! Tests with common MQTT clients, which publish to themselves and to other clients.

use hermod_tests::wire::{Connect, Level};
use hermod_tests::{Client, Node, NodeSetup, Peer, Program, Tool, lacks, python, script, wait_until};
use std::io;
use std::path::Path;
use std::time::Duration;

const MOSQUITTO_VERSIONS: [&str; 3] = ["mqttv31", "mqttv311", "mqttv5"];

#[test]
fn mosquitto_clients_hear_each_other_in_every_version_and_qos() -> io::Result<()> {
    if lacks(&[Program::MosquittoClients]) {
        return Ok(());
    }
    let node = Node::start_default()?;
    let port = node.mqtt().port().to_string();
    for subscriber in MOSQUITTO_VERSIONS {
        let arguments =
            ["-h", "127.0.0.1", "-p", &port, "-V", subscriber, "-q", "2", "-t", "m/#", "-v", "-d", "-C", "9", "-i"];
        let client_id = format!("sub-{subscriber}");
        // `stdbuf` makes the program write each line at once. Otherwise it would keep its output back, because it does
        // not write to a terminal.
        let unbuffered = ["-oL", "mosquitto_sub"];
        let mut sub = Tool::start("stdbuf", &[&unbuffered[..], &arguments, &[&client_id]].concat())?;
        sub.wait_for("SUBACK")?;
        for publisher in MOSQUITTO_VERSIONS {
            for qos in ["0", "1", "2"] {
                let topic = format!("m/{publisher}/{qos}");
                Tool::run(
                    "mosquitto_pub",
                    &["-h", "127.0.0.1", "-p", &port, "-V", publisher, "-q", qos, "-t", &topic, "-m", "hello"],
                )?;
            }
        }
        let output = sub.finish()?;
        for publisher in MOSQUITTO_VERSIONS {
            for qos in 0..3 {
                assert!(output.contains(&format!("m/{publisher}/{qos} hello")), "{subscriber}: {output}");
            }
        }
    }
    Ok(())
}

#[test]
fn mosquitto_sub_gets_what_was_retained_before() -> io::Result<()> {
    if lacks(&[Program::MosquittoClients]) {
        return Ok(());
    }
    let node = Node::start_default()?;
    let port = node.mqtt().port().to_string();
    let to = ["-h", "127.0.0.1", "-p", &port, "-t", "kept"];
    Tool::run("mosquitto_pub", &[&to[..], &["-r", "-q", "1", "-m", "one"]].concat())?;
    assert_eq!(Tool::run("mosquitto_sub", &[&to[..], &["-C", "1"]].concat())?, "one\n");
    Ok(())
}

/// Connects a Mosquitto bridge with its default settings. Its will goes to `$SYS`, and the protocol level marks it as a
/// bridge.
#[test]
fn a_bridge_of_mosquitto_passes_messages_on_in_each_direction_once() -> io::Result<()> {
    const BROKER: &str = "/usr/sbin/mosquitto";
    if lacks(&[Program::Mosquitto]) {
        return Ok(());
    }
    // A root process of mosquitto becomes the user `mosquitto`, whose programs need a password otherwise.
    let node = Node::start(NodeSetup { top: "allowAnonymous: true\n".to_owned(), ..NodeSetup::default() })?;
    let bridge = format!(
        "connection up\naddress {}\nrestart_timeout 1\ntopic out/# out 1\ntopic in/# in 1\ntopic both/# both 1",
        node.mqtt()
    );
    let mosquitto = Peer::mosquitto(Path::new(BROKER), &bridge)?;
    let listener = |to| -> io::Result<Client> {
        let mut client = Client::connect(to, &Connect::clean(Level::V4, "listener"))?;
        client.subscribe("#", 1)?;
        Ok(client)
    };
    let (mut here, mut there) = (listener(node.mqtt())?, listener(mosquitto.mqtt())?);
    wait_until("the bridge has subscribed", Duration::from_secs(300), || {
        Ok(node.metric("hermod_subscriptions")? >= 3.0)
    })?;

    for (topic, crosses_up, crosses_down) in [("out/x", true, false), ("in/x", false, true), ("both/x", true, true)] {
        there.publish(topic, "from there", 1, true)?;
        here.publish(topic, "from here", 1, true)?;
        assert_eq!(there.message()?.payload, "from there", "{topic}");
        if crosses_up {
            let mut heard = [here.message()?.payload, here.message()?.payload];
            heard.sort();
            assert_eq!(heard, ["from here", "from there"], "{topic}");
        } else {
            assert_eq!(here.message()?.payload, "from here", "{topic}");
        }
        if crosses_down {
            assert_eq!(there.message()?.payload, "from here", "{topic}");
        }
    }
    // The bridge must not return messages to the broker from which they came, so the next message of each client is its
    // own.
    for (client, payload) in [(&mut here, "last here"), (&mut there, "last there")] {
        client.publish("alone", payload, 1, false)?;
        assert_eq!(client.message()?.payload, payload);
    }
    Ok(())
}

#[test]
fn paho_mqtt_passes_its_script() -> io::Result<()> {
    if lacks(&[Program::Python]) {
        return Ok(());
    }
    let node = Node::start_default()?;
    let output = Tool::run(python(), &[&script("paho_client.py"), &node.mqtt().port().to_string()])?;
    assert!(output.ends_with("passed\n"), "{output}");
    Ok(())
}

#[test]
fn mqtt_js_passes_its_script_over_tcp_and_websocket() -> io::Result<()> {
    if lacks(&[Program::NodeJs]) {
        return Ok(());
    }
    let node = Node::start_default()?;
    for url in [format!("mqtt://{}", node.mqtt()), format!("ws://{}/mqtt", node.ws())] {
        let output = Tool::run("node", &[&script("mqttjs_client.js"), &url])?;
        assert!(output.ends_with("passed\n"), "{url}: {output}");
    }
    Ok(())
}

/// Lets rumqttc wait for five minutes until the broker accepts its connection, instead of five seconds.
pub(crate) fn wait_for_long(events: &mut rumqttc::Connection) {
    let mut options = rumqttc::NetworkOptions::new();
    options.set_connection_timeout(300);
    events.eventloop.set_network_options(options);
}

#[test]
fn rumqttc_publishes_and_receives_in_both_versions() -> io::Result<()> {
    let node = Node::start_default()?;
    let mut witness = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "witness"))?;
    assert_eq!(witness.subscribe("r/#", 2)?, 2);

    let mut options = rumqttc::MqttOptions::new("rumqttc-4", "127.0.0.1", node.mqtt().port());
    options.set_clean_session(true);
    let (client, mut events) = rumqttc::Client::new(options, 10);
    wait_for_long(&mut events);
    client.subscribe("r/4", rumqttc::QoS::ExactlyOnce).map_err(io::Error::other)?;
    client.publish("r/4", rumqttc::QoS::ExactlyOnce, false, "four").map_err(io::Error::other)?;
    let heard = events.iter().find_map(|event| match event {
        Ok(rumqttc::Event::Incoming(rumqttc::Packet::Publish(publish))) => Some(Ok(publish.payload)),
        Ok(_) => None,
        Err(error) => Some(Err(io::Error::other(error))),
    });
    assert_eq!(heard.transpose()?.as_deref(), Some(&b"four"[..]));

    let mut options = rumqttc::v5::MqttOptions::new("rumqttc-5", "127.0.0.1", node.mqtt().port());
    options.set_connection_timeout(300);
    let (client, mut events) = rumqttc::v5::Client::new(options, 10);
    let qos = rumqttc::v5::mqttbytes::QoS::AtLeastOnce;
    client.subscribe("r/5", qos).map_err(io::Error::other)?;
    client.publish("r/5", qos, false, "five").map_err(io::Error::other)?;
    let heard = events.iter().find_map(|event| match event {
        Ok(rumqttc::v5::Event::Incoming(rumqttc::v5::mqttbytes::v5::Packet::Publish(publish))) => {
            Some(Ok(publish.payload))
        }
        Ok(_) => None,
        Err(error) => Some(Err(io::Error::other(error))),
    });
    assert_eq!(heard.transpose()?.as_deref(), Some(&b"five"[..]));
    assert_eq!(witness.messages(2)?, [("r/4".into(), "four".into()), ("r/5".into(), "five".into())]);
    Ok(())
}

/// With alternating QoS, rumqttc uses a packet identifier again after its PUBREL and before the PUBCOMP. It ends the
/// connection if the PUBREC for the new message comes before that PUBCOMP.
#[test]
fn rumqttc_with_a_stored_session_loses_and_repeats_nothing() -> io::Result<()> {
    use rumqttc::{Event, Packet, QoS};
    const COUNT: usize = 900;
    let node = Node::start_default()?;
    let mut witness = Client::connect(node.mqtt(), &Connect::persistent(Level::V4, "witness"))?;
    witness.subscribe("r", 2)?;
    let mut options = rumqttc::MqttOptions::new("rumqttc", "127.0.0.1", node.mqtt().port());
    options.set_clean_session(false);
    let (client, mut events) = rumqttc::Client::new(options, 10);
    wait_for_long(&mut events);
    let publisher = std::thread::spawn(move || {
        let qos = |n| if n % 3 == 0 { QoS::AtLeastOnce } else { QoS::ExactlyOnce };
        (0..COUNT).try_for_each(|n| client.publish("r", qos(n), false, n.to_string())).map(|()| client)
    });
    let mut open = COUNT;
    while open > 0 {
        let event = events.recv().map_err(|_| io::Error::other("rumqttc has ended"))?;
        if let Event::Incoming(Packet::PubAck(_) | Packet::PubComp(_)) = event.map_err(io::Error::other)? {
            open -= 1;
        }
    }
    let client = publisher.join().map_err(|_| io::Error::other("the publisher panicked"))?;
    drop(client.map_err(io::Error::other)?);
    let payloads: Vec<_> = witness.messages(COUNT)?.into_iter().map(|(_, payload)| payload).collect();
    assert_eq!(payloads, (0..COUNT).map(|n| n.to_string()).collect::<Vec<_>>());
    Ok(())
}
