//! MQTT client for tests within the broker.

use super::LIMIT;
use base_types::{PacketId, QoS, RetainHandling, TopicName};
use bytes::{Bytes, BytesMut};
use mqtt_codec::{
    Ack, Connect, ConnectProperties, Decoder, Packet, Publish, ReasonCode, Role, Subscribe, SubscribeFilter,
    Unsubscribe, Version, encode,
};
use std::collections::VecDeque;
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Returns a CONNECT for a session that ends with its connection.
pub fn clean(version: Version, id: &'static str) -> Connect {
    Connect {
        version,
        is_bridge: false,
        clean_start: true,
        keep_alive: 0,
        client_id: id.into(),
        will: None,
        username: None,
        password: None,
        properties: ConnectProperties::default(),
    }
}

/// Returns a CONNECT for a persistent session.
pub fn persistent(version: Version, id: &'static str) -> Connect {
    let session_expiry_interval = (version == Version::V5).then_some(3600);
    let properties = ConnectProperties { session_expiry_interval, ..ConnectProperties::default() };
    Connect { clean_start: false, properties, ..clean(version, id) }
}

/// MQTT client. It acknowledges a message when the test reads it.
pub struct Device {
    stream: TcpStream,
    decoder: Decoder,
    version: Version,
    incoming: BytesMut,
    messages: VecDeque<Publish>,
    pub session_present: bool,
}

fn subscribe(filters: Vec<SubscribeFilter>) -> Packet {
    let (packet_id, (subscription_identifier, user_properties)) = (PacketId::MIN, Default::default());
    Packet::Subscribe(Subscribe { packet_id, subscription_identifier, user_properties, filters })
}

fn plain_filter(filter: &'static str, qos: QoS) -> SubscribeFilter {
    let retain_handling = RetainHandling::Send;
    SubscribeFilter { filter: filter.into(), qos, no_local: false, retain_as_published: false, retain_handling }
}

fn identified(filter: &'static str, qos: QoS, identifier: u16) -> Packet {
    Packet::Subscribe(Subscribe {
        packet_id: PacketId::new(identifier).unwrap(),
        subscription_identifier: std::num::NonZeroU32::new(u32::from(identifier)),
        user_properties: Vec::new(),
        filters: vec![plain_filter(filter, qos)],
    })
}

impl Device {
    /// Connects to a node and sends a CONNECT without waiting for the CONNACK.
    pub async fn begin(to: SocketAddr, connect: Connect) -> Self {
        Self::begin_on(TcpStream::connect(to).await.unwrap(), connect).await
    }

    pub(super) async fn begin_on(stream: TcpStream, connect: Connect) -> Self {
        let mut decoder = Decoder::new(Role::Client, 1 << 20);
        decoder.set_version(connect.version);
        let (version, incoming, messages) = (connect.version, BytesMut::new(), VecDeque::new());
        let mut device = Self { stream, decoder, version, incoming, messages, session_present: false };
        device.send(Packet::Connect(Box::new(connect))).await;
        device
    }

    pub(super) async fn connect(to: SocketAddr, connect: Connect) -> Self {
        let mut device = Self::begin(to, connect).await;
        match device.read().await {
            Some(Packet::ConnAck(ack)) if !ack.reason_code.is_error() => device.session_present = ack.session_present,
            other => panic!("the node did not accept the client: {other:?}"),
        }
        device
    }

    pub async fn send(&mut self, packet: Packet) {
        self.send_together([packet]).await;
    }

    /// Sends packets in one write, so that the node gets them in one read.
    pub async fn send_together(&mut self, packets: impl IntoIterator<Item = Packet>) {
        let mut out = BytesMut::new();
        packets.into_iter().for_each(|packet| encode(&packet, self.version, &mut out).unwrap());
        // An error here means that the connection ended, which the next read reports.
        let _ = self.stream.write_all(&out).await;
    }

    /// Returns the next packet, or `None` at the end of the connection.
    pub async fn read(&mut self) -> Option<Packet> {
        loop {
            if let Some(packet) = self.decoder.decode(&mut self.incoming).unwrap() {
                return Some(packet);
            }
            let read = timeout(LIMIT, self.stream.read_buf(&mut self.incoming))
                .await
                .expect("the node sends something in time");
            if !read.is_ok_and(|count| count > 0) {
                return None;
            }
        }
    }

    /// Returns the next packet that is not a PUBLISH, and keeps the messages before it.
    pub async fn answer(&mut self) -> Option<Packet> {
        loop {
            match self.read().await {
                Some(Packet::Publish(publish)) => self.messages.push_back(publish),
                other => return other,
            }
        }
    }

    pub async fn subscribe(&mut self, filter: &'static str, qos: QoS) {
        self.ask_for(filter, qos).await;
        match self.answer().await {
            Some(Packet::SubAck(ack)) if !ack.reason_codes[0].is_error() => {}
            other => panic!("not subscribed: {other:?}"),
        }
    }

    /// Sends one SUBSCRIBE with several topic filters, and waits for the SUBACK.
    pub async fn subscribe_all(&mut self, filters: impl IntoIterator<Item = &'static str>, qos: QoS) {
        self.send_subscribe(filters, qos).await;
        match self.answer().await {
            Some(Packet::SubAck(ack)) if ack.reason_codes.iter().all(|code| !code.is_error()) => {}
            other => panic!("not subscribed: {other:?}"),
        }
    }

    /// Subscribes with QoS 1 and No Local, and waits for the SUBACK.
    pub async fn subscribe_without_own(&mut self, filter: &'static str) {
        self.send_filters(vec![SubscribeFilter { no_local: true, ..plain_filter(filter, QoS::AtLeastOnce) }]).await;
        assert!(matches!(self.answer().await, Some(Packet::SubAck(_))));
    }

    /// Sends one SUBSCRIBE with QoS 1 for each filter and subscription identifier, all in one write. Waits for the
    /// SUBACKs.
    pub async fn subscribe_with_identifiers(&mut self, subscriptions: &[(&'static str, u16)]) {
        let packets: Vec<_> =
            subscriptions.iter().map(|&(filter, id)| identified(filter, QoS::AtLeastOnce, id)).collect();
        self.send_together(packets).await;
        for _ in subscriptions {
            assert!(matches!(self.answer().await, Some(Packet::SubAck(_))));
        }
    }

    /// Subscribes with a subscription identifier, and waits for the SUBACK.
    pub async fn subscribe_with_identifier(&mut self, filter: &'static str, qos: QoS, identifier: u16) {
        self.send(identified(filter, qos, identifier)).await;
        assert!(matches!(self.answer().await, Some(Packet::SubAck(_))));
    }

    /// Sends a SUBSCRIBE without waiting for the SUBACK.
    pub async fn ask_for(&mut self, filter: &'static str, qos: QoS) {
        self.send_subscribe([filter], qos).await;
    }

    /// Sends one SUBSCRIBE with several topic filters, without waiting for the SUBACK.
    pub async fn send_subscribe(&mut self, filters: impl IntoIterator<Item = &'static str>, qos: QoS) {
        self.send_filters(filters.into_iter().map(|filter| plain_filter(filter, qos)).collect()).await;
    }

    /// Sends the same SUBSCRIBE twice in one write.
    pub async fn ask_twice_for(&mut self, filter: &'static str, qos: QoS) {
        self.send_together([(); 2].map(|()| subscribe(vec![plain_filter(filter, qos)]))).await;
    }

    async fn send_filters(&mut self, filters: Vec<SubscribeFilter>) {
        self.send(subscribe(filters)).await;
    }

    /// Sends an UNSUBSCRIBE without waiting for the UNSUBACK.
    pub async fn ask_to_unsubscribe(&mut self, filter: &'static str) {
        let (packet_id, user_properties, filters) = (PacketId::MIN, Vec::new(), vec![filter.into()]);
        self.send(Packet::Unsubscribe(Unsubscribe { packet_id, user_properties, filters })).await;
    }

    pub async fn unsubscribe(&mut self, filter: &'static str) {
        self.ask_to_unsubscribe(filter).await;
        match self.answer().await {
            Some(Packet::UnsubAck(ack)) if !ack.reason_codes[0].is_error() => {}
            other => panic!("not unsubscribed: {other:?}"),
        }
    }

    /// Publishes a message and returns its first acknowledgement.
    pub async fn publish(&mut self, publish: Publish) -> Option<Packet> {
        self.send(Packet::Publish(publish)).await;
        self.answer().await
    }

    /// Returns the next message, or `None` at the end of the connection.
    pub async fn next_message(&mut self) -> Option<Publish> {
        let message = match self.messages.pop_front() {
            Some(message) => message,
            None => loop {
                match self.read().await? {
                    Packet::Publish(publish) => break publish,
                    Packet::PubRel(ack) => self.send(Packet::PubComp(ack)).await,
                    Packet::Disconnect(_) => return None,
                    other => panic!("expected a message, got {other:?}"),
                }
            },
        };
        let ack = |id| Ack::new(id, ReasonCode::Success);
        match (message.qos, message.packet_id) {
            (QoS::AtLeastOnce, Some(id)) => self.send(Packet::PubAck(ack(id))).await,
            (QoS::ExactlyOnce, Some(id)) => self.send(Packet::PubRec(ack(id))).await,
            _ => {}
        }
        Some(message)
    }

    /// Returns the next message without acknowledging it.
    pub async fn unacknowledged(&mut self) -> Publish {
        match self.messages.pop_front() {
            Some(message) => message,
            None => match self.read().await {
                Some(Packet::Publish(message)) => message,
                other => panic!("expected a message, got {other:?}"),
            },
        }
    }

    /// Returns the payload of the next message.
    pub async fn payload(&mut self) -> String {
        let message = self.next_message().await.expect("a message");
        String::from_utf8(message.payload.to_vec()).unwrap()
    }

    /// Waits until the node closes the connection.
    pub async fn closed(&mut self) {
        while self.answer().await.is_some() {}
    }
}

/// Returns a PUBLISH without the RETAIN flag.
pub fn publish(topic: &'static str, payload: &'static str, qos: QoS, packet_id: u16) -> Publish {
    Publish {
        dup: false,
        qos,
        retain: false,
        topic: Some(TopicName::new(topic).unwrap()),
        topic_alias: None,
        packet_id: PacketId::new(packet_id),
        payload: Bytes::from_static(payload.as_bytes()),
        payload_is_utf8: false,
        message_expiry_interval: None,
        subscription_identifiers: Vec::new(),
        forwarded: Bytes::new(),
    }
}
