//! In-memory broker with one persistent session, which misbehaves as a test tells it to. It works on paused time.

use crate::bridge::Boxed;
use crate::link::Dial;
use crate::local_queue::LocalQueue;
use base_types::{PacketId, QoS, TopicName};
use bytes::BytesMut;
use mqtt_client::{Client, ClientError};
use mqtt_codec::{
    Ack, ConnAck, Decoder, Disconnect, Packet, Publish, ReasonCode, ReasonProperties, Role, SubAck, Subscribe, Version,
    encode,
};
use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU32;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::Notify;
use tokio::time::Instant;

/// Reaction of the broker to a message.
#[derive(Clone, Debug)]
pub(super) enum Reaction {
    Accept,
    Refuse(ReasonCode),
    RefuseWith(ReasonCode, ReasonProperties),
    /// Discards the message without a PUBACK.
    Ignore,
    /// Closes the connection without a DISCONNECT.
    Close,
    Disconnect(ReasonCode),
}

/// Returns the code for a filter. With `None`, the SUBSCRIBE gets no response.
type Grant = Box<dyn FnMut(&str) -> Option<ReasonCode> + Send>;

pub(super) struct State {
    pub(super) version: Version,
    pub(super) connack: ConnAck,
    pub(super) is_down: bool,
    /// Whether the broker sends only 100 bytes a second.
    pub(super) is_slow: bool,
    /// Whether the next connection closes between CONNECT and CONNACK.
    pub(super) loses_connack: bool,
    pub(super) is_copying: bool,
    /// Returns whether another node has taken over the session, which the connection does not show yet.
    pub(super) is_taken_over: Box<dyn Fn() -> bool + Send>,
    /// Maximum number of unacknowledged messages to the bridge.
    pub(super) window: usize,
    pub(super) react: Box<dyn FnMut(&Publish) -> Reaction + Send>,
    pub(super) grant: Grant,
    /// Broker to which another bridge forwards the accepted messages.
    pub(super) forwards_to: Option<Mock>,
    pub(super) accepted: Vec<(Instant, Publish)>,
    pub(super) retained: BTreeMap<String, Publish>,
    pub(super) connections: usize,
    pub(super) has_session: bool,
    /// Filters with their subscription identifiers.
    pub(super) subscriptions: BTreeMap<String, Option<NonZeroU32>>,
    /// Messages for the bridge that it has not acknowledged.
    pub(super) queue: VecDeque<Publish>,
    /// Number of these that were sent on the current connection.
    sent: usize,
    last_id: u16,
    /// Number of the connection that is being served.
    serving: Option<usize>,
}

#[derive(Clone)]
pub(super) struct Mock(Arc<(Mutex<State>, Notify)>);

pub(super) fn message(topic: &str, payload: impl Into<String>) -> Publish {
    Publish::new(TopicName::new(topic.to_owned()).unwrap(), QoS::AtLeastOnce, payload.into().into())
}

pub(super) fn topic(message: &Publish) -> &str {
    message.topic.as_ref().unwrap().as_str()
}

impl Mock {
    pub(super) fn new(version: Version) -> Self {
        let (connack, accepted, retained, subscriptions, queue) = Default::default();
        let state = State {
            version,
            connack,
            is_down: false,
            is_slow: false,
            loses_connack: false,
            is_copying: false,
            is_taken_over: Box::new(|| false),
            window: 100,
            react: Box::new(|_| Reaction::Accept),
            grant: Box::new(|_| Some(ReasonCode::GrantedQoS1)),
            forwards_to: None,
            accepted,
            retained,
            connections: 0,
            has_session: false,
            subscriptions,
            queue,
            sent: 0,
            last_id: 0,
            serving: None,
        };
        Self(Arc::new((Mutex::new(state), Notify::new())))
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.0.lock().unwrap()
    }

    pub(super) fn react(&self, react: impl FnMut(&Publish) -> Reaction + Send + 'static) {
        self.state().react = Box::new(react);
    }

    /// Publishes a message of another client. Like Mosquitto, the broker queues a copy for each subscription.
    pub(super) fn publish(&self, message: &Publish) {
        let mut state = self.state();
        state.retain(message);
        let matches = |filter: &str| base_types::filter_covers(filter, topic(message));
        let identifiers: Vec<_> = state.subscriptions.iter().filter(|it| matches(it.0)).map(|it| *it.1).collect();
        identifiers.into_iter().for_each(|identifier| state.enqueue(message, identifier));
        self.0.1.notify_waiters();
    }

    /// Closes the connection of the bridge.
    pub(super) fn kick(&self) {
        self.state().serving = None;
        self.0.1.notify_waiters();
    }

    pub(super) fn lose_session(&self) {
        self.kick();
        let mut state = self.state();
        (state.has_session, state.subscriptions, state.queue) = Default::default();
    }

    /// Returns the payloads of the accepted messages, without padding.
    pub(super) fn payloads(&self) -> Vec<String> {
        self.state().accepted.iter().map(|(_, it)| String::from_utf8_lossy(&it.payload).trim().to_owned()).collect()
    }

    pub(super) fn dial(&self) -> Dial {
        let mock = self.clone();
        Box::new(move |_| {
            let (mock, (near, far)) = (mock.clone(), tokio::io::duplex(1 << 16));
            Ok(Box::pin(async move {
                let (version, is_down) = mock.0.0.lock().map(|it| (it.version, it.is_down)).unwrap();
                if is_down {
                    return Err(ClientError::Broken(std::io::ErrorKind::ConnectionRefused.into()));
                }
                tokio::spawn(async move { mock.serve(far).await });
                let (client, connack) = Client::over(near, crate::broker::connect("a", version, false)).await?;
                Ok((client, connack, true))
            }))
        })
    }

    async fn serve(&self, stream: DuplexStream) -> Option<()> {
        let (mut decoder, mut input, mut output) =
            (Decoder::new(Role::Server, 1 << 20), BytesMut::new(), BytesMut::new());
        let (mut reader, mut writer) = tokio::io::split(stream);
        let (me, version) = {
            let mut state = self.state();
            state.connections += 1;
            (state.serving, state.sent) = (Some(state.connections), 0);
            (state.serving, state.version)
        };
        loop {
            let changed = self.0.1.notified();
            let (mut packets, mut is_open) = (Vec::new(), self.state().serving == me);
            while is_open && let Some(packet) = decoder.decode(&mut input).unwrap() {
                is_open = self.handle(packet, &mut packets);
            }
            if is_open && decoder.version().is_some() {
                packets.extend(self.state().deliverable());
            }
            packets.iter().for_each(|packet| encode(packet, version, &mut output).unwrap());
            if !is_open {
                return writer.write_all(&output).await.ok();
            }
            let is_slow = self.state().is_slow;
            while is_slow && !output.is_empty() {
                writer.write_all(&output.split_to(output.len().min(100))).await.ok()?;
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            tokio::select! {
                written = writer.write_buf(&mut output), if !output.is_empty() => { written.ok()?; }
                read = reader.read_buf(&mut input) => {
                    read.ok().filter(|count| *count > 0)?;
                    // The latency of the network.
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
                () = changed => {}
            }
        }
    }

    /// Handles a packet, and returns whether the connection stays open.
    fn handle(&self, packet: Packet, out: &mut Vec<Packet>) -> bool {
        let mut state = self.state();
        match packet {
            Packet::Connect(_) => {
                let session_present = std::mem::replace(&mut state.has_session, true);
                if std::mem::take(&mut state.loses_connack) {
                    return false;
                }
                out.push(Packet::ConnAck(Box::new(ConnAck { session_present, ..state.connack.clone() })));
            }
            Packet::Subscribe(subscribe) => out.extend(state.subscribe(&subscribe)),
            Packet::Unsubscribe(ended) => ended.filters.iter().for_each(|it| _ = state.subscriptions.remove(&**it)),
            Packet::PingReq => out.push(Packet::PingResp),
            Packet::PubAck(ack) => {
                let oldest = state.queue.pop_front().and_then(|oldest| oldest.packet_id);
                assert_eq!(oldest, Some(ack.packet_id), "PUBACKs must keep the order of the messages");
                state.sent -= 1;
            }
            Packet::Publish(message) => {
                let (code, properties) = match (state.react)(&message) {
                    Reaction::Accept => (ReasonCode::Success, None),
                    Reaction::Refuse(code) => (code, None),
                    Reaction::RefuseWith(code, properties) => (code, Some(Box::new(properties))),
                    Reaction::Ignore => return true,
                    Reaction::Close => return false,
                    Reaction::Disconnect(reason_code) => {
                        out.push(Packet::Disconnect(Disconnect { reason_code, ..Disconnect::default() }));
                        return false;
                    }
                };
                out.extend(message.packet_id.map(|id| Packet::PubAck(Ack { properties, ..Ack::new(id, code) })));
                if !code.is_error() {
                    state.retain(&message);
                    state.forwards_to.iter().for_each(|other| other.publish(&message));
                    state.accepted.push((Instant::now(), message));
                }
            }
            _ => return false,
        }
        true
    }
}

impl LocalQueue for Mock {
    fn length(&self) -> Option<u64> {
        Some(self.state().queue.len() as u64)
    }

    fn is_copying(&self) -> bool {
        self.state().is_copying
    }

    fn has_retained(&self, name: &TopicName, last_received: Option<PacketId>) -> bool {
        self.state().queue.iter().any(|it| it.retain && topic(it) == name.as_str() && it.packet_id > last_received)
    }

    fn until_held(&self) -> Boxed<'_, ()> {
        if (self.state().is_taken_over)() { Box::pin(std::future::pending()) } else { Box::pin(async {}) }
    }
}

impl State {
    fn retain(&mut self, message: &Publish) {
        if message.retain {
            self.retained.insert(topic(message).to_owned(), message.clone());
        }
    }

    fn enqueue(&mut self, message: &Publish, identifier: Option<NonZeroU32>) {
        self.last_id = self.last_id % u16::MAX + 1;
        let packet_id = PacketId::new(self.last_id).filter(|_| message.qos > QoS::AtMostOnce);
        let subscription_identifiers = identifier.map(NonZeroU32::get).into_iter().collect();
        self.queue.push_back(Publish { packet_id, subscription_identifiers, ..message.clone() });
    }

    fn deliverable(&mut self) -> Vec<Packet> {
        let mut packets = Vec::new();
        while let Some(message) = self.queue.get(self.sent).filter(|_| self.sent < self.window).cloned() {
            match message.packet_id {
                Some(_) => (self.queue[self.sent].dup, self.sent) = (true, self.sent + 1),
                None => _ = self.queue.remove(self.sent),
            }
            packets.push(Packet::Publish(message));
        }
        packets
    }

    fn subscribe(&mut self, subscribe: &Subscribe) -> Option<Packet> {
        assert!(subscribe.filters.len() <= 8, "AWS IoT would end the connection");
        let mut reason_codes = Vec::new();
        for filter in subscribe.filters.iter().map(|it| &*it.filter) {
            let (code, identifier) = ((self.grant)(filter)?, subscribe.subscription_identifier);
            reason_codes.push(code);
            if code.is_error() {
                continue;
            }
            if self.subscriptions.insert(filter.to_owned(), identifier).is_none() || self.version < Version::V5 {
                let matching = self.retained.values().filter(|it| base_types::filter_covers(filter, topic(it)));
                matching.cloned().collect::<Vec<_>>().iter().for_each(|it| self.enqueue(it, identifier));
            }
        }
        Some(Packet::SubAck(SubAck { packet_id: subscribe.packet_id, reason_codes, properties: None }))
    }
}
