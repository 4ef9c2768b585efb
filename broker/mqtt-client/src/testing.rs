//! A broker that a test plays, for the tests of this crate and of its users.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use crate::Options;
use base_types::{PacketId, QoS, TopicName};
use bytes::{Bytes, BytesMut};
use mqtt_codec::{ConnAck, Connect, Decoder, Packet, Publish, Role, Version, encode};
use std::collections::VecDeque;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// Returns the options of an MQTT 5.0 client for a broker on this machine.
pub fn options(port: u16, keep_alive: u16) -> Options {
    let connect = Connect {
        version: Version::V5,
        is_bridge: false,
        clean_start: true,
        keep_alive,
        client_id: "test".into(),
        will: None,
        username: None,
        password: None,
        properties: mqtt_codec::ConnectProperties::default(),
    };
    Options { host: "127.0.0.1".to_owned(), port, tls: None, connect, debug: None }
}

/// Broker that sends the packets of the test and stores the received ones.
pub struct Peer {
    stream: TcpStream,
    decoder: Decoder,
    buffer: BytesMut,
    got: VecDeque<Packet>,
}

impl Peer {
    /// Accepts the next client.
    pub async fn accept(listener: &TcpListener) -> Self {
        let (stream, _) = listener.accept().await.unwrap();
        Self { stream, decoder: Decoder::new(Role::Server, 65_536), buffer: BytesMut::new(), got: VecDeque::new() }
    }

    /// Returns the next packet of the client; `None` when it has closed the connection.
    pub async fn next(&mut self) -> Option<Packet> {
        loop {
            if let Some(packet) = self.got.pop_front() {
                return Some(packet);
            }
            while let Some(packet) = self.decoder.decode(&mut self.buffer).unwrap() {
                self.got.push_back(packet);
            }
            if self.got.is_empty() && self.stream.read_buf(&mut self.buffer).await.unwrap() == 0 {
                return None;
            }
        }
    }

    /// Sends a packet.
    pub async fn say(&mut self, packet: Packet) {
        let mut out = BytesMut::new();
        encode(&packet, self.decoder.version().unwrap_or(Version::V5), &mut out).unwrap();
        self.stream.write_all(&out).await.unwrap();
    }

    /// Sends bytes that need not be a packet.
    pub async fn say_bytes(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.unwrap();
    }

    /// Reads CONNECT, and answers it.
    pub async fn greet(&mut self, connack: ConnAck) {
        assert!(matches!(self.next().await, Some(Packet::Connect(_))));
        self.say(Packet::ConnAck(Box::new(connack))).await;
    }
}

/// Returns a small message.
pub fn message(qos: QoS, packet_id: Option<PacketId>) -> Publish {
    Publish { packet_id, ..Publish::new(TopicName::new("a").unwrap(), qos, Bytes::from_static(b"x")) }
}

/// Returns a listener on a free port, and that port.
pub async fn listener() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}
