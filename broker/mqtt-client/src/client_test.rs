use super::*;
use crate::testing::{Peer, listener, message, options};
use std::collections::VecDeque;

#[tokio::test]
async fn a_refusal_is_told_with_what_to_do() {
    let (listener, port) = listener().await;
    let peer = tokio::spawn(async move {
        let reason_code = ReasonCode::BadUserNameOrPassword;
        Peer::accept(&listener).await.greet(ConnAck { reason_code, ..ConnAck::default() }).await;
    });
    let error = Client::connect(options(port, 60)).await.err().unwrap().to_string();
    assert!(error.contains("(0x86)") && error.contains("check -u"), "{error}");
    peer.await.unwrap();
    let error = Client::connect(options(port, 60)).await.err().unwrap().to_string();
    assert!(error.contains(&format!("127.0.0.1:{port}")) && error.contains("hermod start"), "{error}");
}

#[tokio::test]
async fn a_port_for_another_protocol_is_named() {
    for (answer, wanted) in
        [(&b"\x15\x03\x03\x00\x02\x02\x32"[..], "--cafile"), (b"HTTP/1.1 400 Bad Request\r\n", "MQTT over TCP (-p)")]
    {
        let (listener, port) = listener().await;
        let peer = tokio::spawn(async move {
            let mut peer = Peer::accept(&listener).await;
            assert!(matches!(peer.next().await, Some(Packet::Connect(_))));
            peer.say_bytes(answer).await;
        });
        let error = Client::connect(options(port, 60)).await.err().unwrap().to_string();
        assert!(error.contains(wanted), "{error}");
        peer.await.unwrap();
    }
}

#[tokio::test]
async fn a_message_that_the_broker_would_refuse_is_not_sent() {
    let (listener, port) = listener().await;
    let peer = tokio::spawn(async move {
        let mut peer = Peer::accept(&listener).await;
        let mut connack = ConnAck::default();
        connack.properties.maximum_packet_size = std::num::NonZeroU32::new(100);
        peer.greet(connack).await;
        assert!(matches!(peer.next().await, Some(Packet::Disconnect(_))));
    });
    let (mut client, _) = Client::connect(options(port, 60)).await.unwrap();
    // The packet also has the topic, the packet id and the lengths.
    for (size, qos) in [(100, QoS::AtMostOnce), (96, QoS::AtLeastOnce)] {
        let large = Publish { payload: vec![b'x'; size].into(), ..message(qos, None) };
        let error = client.publish(large).await.err().unwrap().to_string();
        assert!(error.contains("up to 100 bytes"), "{error}");
    }
    assert_eq!(client.settle().await.unwrap(), None);
    client.disconnect().await.unwrap();
    peer.await.unwrap();
}

#[tokio::test]
async fn no_more_messages_are_open_than_the_broker_wants() {
    let (listener, port) = listener().await;
    let peer = tokio::spawn(async move {
        let mut peer = Peer::accept(&listener).await;
        let mut connack = ConnAck::default();
        connack.properties.receive_maximum = std::num::NonZeroU16::new(2);
        peer.greet(connack).await;
        let mut open = VecDeque::new();
        let mut refused = 0;
        while let Some(packet) = peer.next().await {
            match packet {
                Packet::Publish(publish) => {
                    open.push_back(publish.packet_id.unwrap());
                    assert!(open.len() <= 2);
                    if open.len() == 2 || refused == 2 {
                        let id = open.pop_front().unwrap();
                        let code = if refused < 2 { ReasonCode::NotAuthorized } else { ReasonCode::Success };
                        refused += u32::from(refused < 2);
                        peer.say(Packet::PubRec(Ack::new(id, code))).await;
                    }
                }
                Packet::PubRel(ack) => peer.say(Packet::PubComp(Ack::new(ack.packet_id, ReasonCode::Success))).await,
                Packet::Disconnect(_) => break,
                other => panic!("{other:?}"),
            }
            // Further messages come only after all open ones are acknowledged.
            if refused == 2 {
                while let Some(id) = open.pop_front() {
                    peer.say(Packet::PubRec(Ack::new(id, ReasonCode::NoMatchingSubscribers))).await;
                }
            }
        }
    });
    let (mut client, _) = Client::connect(options(port, 60)).await.unwrap();
    for _ in 0..10 {
        client.publish(message(QoS::ExactlyOnce, None)).await.unwrap();
    }
    assert_eq!(client.settle().await.unwrap(), Some((2, "Not Authorized (0x87)".to_owned())));
    client.disconnect().await.unwrap();
    peer.await.unwrap();
}

#[tokio::test]
async fn a_qos_2_message_that_is_sent_again_is_shown_once() {
    let (listener, port) = listener().await;
    let id = PacketId::MIN;
    let peer = tokio::spawn(async move {
        let mut peer = Peer::accept(&listener).await;
        peer.greet(ConnAck::default()).await;
        peer.say(Packet::Publish(message(QoS::ExactlyOnce, Some(id)))).await;
        assert!(matches!(peer.next().await, Some(Packet::PubRec(_))));
        peer.say(Packet::Publish(Publish { dup: true, ..message(QoS::ExactlyOnce, Some(id)) })).await;
        assert!(matches!(peer.next().await, Some(Packet::PubRec(_))));
        peer.say(Packet::PubRel(Ack::new(id, ReasonCode::Success))).await;
        assert!(matches!(peer.next().await, Some(Packet::PubComp(_))));
        peer.say(Packet::Disconnect(Disconnect { reason_code: ReasonCode::ServerShuttingDown, ..Default::default() }))
            .await;
    });
    let (mut client, _) = Client::connect(options(port, 60)).await.unwrap();
    let mut shown = 0;
    let error = loop {
        match client.step().await {
            Ok(Incoming::Message(publish)) => {
                shown += 1;
                client.acknowledge(&publish).await.unwrap();
            }
            Ok(_) => {}
            Err(error) => break error.to_string(),
        }
    };
    assert_eq!(shown, 1);
    assert!(error.contains("Server Shutting Down (0x8B)"), "{error}");
    peer.await.unwrap();
}

#[tokio::test]
async fn an_idle_connection_pings_and_a_silent_broker_is_noticed() {
    let (listener, port) = listener().await;
    let peer = tokio::spawn(async move {
        let mut peer = Peer::accept(&listener).await;
        peer.greet(ConnAck::default()).await;
        assert_eq!(peer.next().await, Some(Packet::PingReq));
        peer.say(Packet::PingResp).await;
        assert_eq!(peer.next().await, Some(Packet::PingReq));
        assert_eq!(peer.next().await, None, "the client closes the connection");
    });
    let (mut client, _) = Client::connect(options(port, 3)).await.unwrap();
    assert!(matches!(client.step().await, Err(ClientError::NoPingResponse(3))));
    drop(client);
    peer.await.unwrap();
}

#[tokio::test]
async fn a_connection_that_takes_no_data_is_noticed() {
    let (listener, port) = listener().await;
    let peer = tokio::spawn(async move {
        let mut peer = Peer::accept(&listener).await;
        peer.greet(ConnAck::default()).await;
        peer
    });
    let (mut client, _) = Client::connect(options(port, 1)).await.unwrap();
    let _reads_nothing = peer.await.unwrap();
    let large = Publish { payload: vec![b'x'; 1 << 20].into(), ..message(QoS::AtMostOnce, None) };
    let error = loop {
        if let Err(error) = client.publish(large.clone()).await {
            break error;
        }
    };
    assert!(matches!(error, ClientError::NotReading(1)), "{error}");
}

#[tokio::test]
async fn a_pause_between_two_messages_keeps_the_connection_alive() {
    let (listener, port) = listener().await;
    let peer = tokio::spawn(async move {
        let mut peer = Peer::accept(&listener).await;
        peer.greet(ConnAck::default()).await;
        assert_eq!(peer.next().await, Some(Packet::PingReq));
        peer
    });
    let (mut client, _) = Client::connect(options(port, 3)).await.unwrap();
    tokio::select! {
        paused = client.pause(Duration::from_secs(3600)) => panic!("{paused:?}"),
        peer = peer => drop(peer.unwrap()),
    }
}

#[test]
fn reasons_are_words_and_numbers() {
    assert_eq!(explain(ReasonCode::NotAuthorized, None), "Not Authorized (0x87)");
    assert_eq!(explain(ReasonCode::QuotaExceeded, Some("\"a\"\nb's")), "Quota Exceeded (0x97): \"a\"\\nb's");
    assert_eq!(name(&Packet::PingReq), "PINGREQ");
    assert_eq!(name(&Packet::PubAck(Ack::new(PacketId::MIN, ReasonCode::Success))), "PUBACK");
}

#[tokio::test]
async fn a_reconnect_continues_each_qos_2_exchange_where_it_stopped() {
    let (listener, port) = listener().await;
    let (first, second) = (PacketId::MAX, PacketId::MIN);
    let inbound = Publish { dup: true, ..message(QoS::ExactlyOnce, Some(second)) };
    let peer = tokio::spawn(async move {
        let mut old = Peer::accept(&listener).await;
        old.greet(ConnAck::default()).await;
        old.say(Packet::Publish(inbound.clone())).await;
        old.say(Packet::PubRec(Ack::new(first, ReasonCode::Success))).await;
        while old.next().await.is_some() {}

        let mut new = Peer::accept(&listener).await;
        new.greet(ConnAck { session_present: true, ..ConnAck::default() }).await;
        assert!(matches!(new.next().await, Some(Packet::PubRel(ack)) if ack.packet_id == first));
        assert!(matches!(new.next().await, Some(Packet::Publish(it)) if it.dup && it.packet_id == Some(second)));
        new.say(Packet::Publish(inbound)).await;
        new.say(Packet::PubComp(Ack::new(first, ReasonCode::PacketIdentifierNotFound))).await;
        assert!(matches!(new.next().await, Some(Packet::PubRec(_))));
    });
    let (mut client, _) = Client::connect(options(port, 60)).await.unwrap();
    client.last_id = u16::MAX - 1;
    for _ in 0..2 {
        client.publish(message(QoS::ExactlyOnce, None)).await.unwrap();
        client.step_over_messages().await.unwrap();
    }
    client.reconnect(options(port, 60)).await.unwrap();
    assert!(matches!(client.step().await, Ok(Incoming::Other)), "the message was delivered before");
    assert!(matches!(client.step().await, Ok(Incoming::Acknowledged { refusal: None, .. })));
    assert_eq!(client.in_flight(), 1);
    peer.await.unwrap();
}
