//! Test environment: a session whose time the test controls, and short functions that create packets.

use base_types::{Message, PacketId, QoS, RetainHandling, TopicName, WallMs};
use bytes::Bytes;
use inbox_api::{Attached, Entry, SessionVersion};
use mqtt_codec::{
    Ack, ConnAck, Connect, ConnectProperties, Disconnect, Packet, Publish, ReasonCode, Subscribe, SubscribeFilter,
    Version, Will,
};
use mqtt_session::{Action, AuthOutcome, CloseReason, Delivery, Event, Session, Settings};
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time limit for each step of connecting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the default settings with a change.
pub fn with(change: impl FnOnce(&mut Settings)) -> Settings {
    let mut settings = Settings::default();
    change(&mut settings);
    settings
}

pub struct Rig {
    pub session: Session,
    pub now: Instant,
    pub wall: WallMs,
    start: Instant,
}

impl Rig {
    pub fn new(settings: Settings) -> Self {
        let now = Instant::now();
        let session = Session::new(Arc::new(settings), CONNECT_TIMEOUT, now, 0x1234_5678_9abc_def0);
        Self { session, now, wall: WallMs(1_000_000), start: now }
    }

    /// Passes one event and ends its batch.
    pub fn event(&mut self, event: Event) -> Vec<Action> {
        let mut out = self.event_only(event);
        self.session.flush(&mut out);
        out
    }

    pub fn event_only(&mut self, event: Event) -> Vec<Action> {
        let mut out = Vec::new();
        self.session.handle(self.now, self.wall, event, &mut out);
        out
    }

    pub fn flush(&mut self) -> Vec<Action> {
        let mut out = Vec::new();
        self.session.flush(&mut out);
        out
    }

    pub fn packet(&mut self, packet: Packet) -> Vec<Action> {
        self.event(Event::Packet(packet))
    }

    pub fn pass(&mut self, time: Duration) {
        self.now += time;
        self.wall.0 += u64::try_from(time.as_millis()).unwrap();
    }

    /// Returns the seconds from the start of the test to the current deadline.
    pub fn deadline_secs(&self) -> Option<f64> {
        self.session.poll_timeout().map(|at| (at - self.start).as_secs_f64())
    }

    /// Connects the client to the session `attached`, and returns the resulting actions, with CONNACK first.
    pub fn connect_with(&mut self, connect: Connect, attached: Attached) -> Vec<Action> {
        let out = self.packet(Packet::Connect(Box::new(connect)));
        assert!(matches!(out[..], [Action::Authenticate(_)]), "{out:?}");
        let out = self.event(accept());
        assert!(matches!(out[..], [Action::Attach(_)]), "{out:?}");
        self.event(Event::Attached(Ok(attached)))
    }

    /// Creates a connected session that is not stored.
    pub fn transient(version: Version) -> Self {
        Self::transient_with(version, Settings::default(), |_| {})
    }

    pub fn transient_with(version: Version, settings: Settings, change: impl FnOnce(&mut Connect)) -> Self {
        let mut rig = Self::new(settings);
        let mut connect = connect(version);
        change(&mut connect);
        let out = rig.connect_with(connect, nothing_attached());
        assert_eq!(connack(&out).reason_code, ReasonCode::Success);
        rig
    }

    /// Creates a connected session that is stored, and has already requested its first queued messages.
    pub fn persistent(version: Version, attached: Attached) -> Self {
        let mut rig = Self::new(Settings::default());
        let mut connect = connect(version);
        connect.clean_start = false;
        connect.properties.session_expiry_interval = (version == Version::V5).then_some(3600);
        let out = rig.connect_with(connect, attached);
        assert!(matches!(out.last(), Some(Action::Fetch { .. })), "{out:?}");
        rig
    }
}

pub fn accept() -> Event {
    Event::Authenticated(AuthOutcome::Accept { client_id: None, data: None, response_information: None })
}

pub fn connect(version: Version) -> Connect {
    Connect {
        version,
        is_bridge: false,
        clean_start: true,
        keep_alive: 30,
        client_id: "c".into(),
        will: None,
        username: None,
        password: None,
        properties: ConnectProperties::default(),
    }
}

pub fn will() -> Will {
    Will {
        topic: topic("will"),
        payload: Bytes::from_static(b"gone"),
        qos: QoS::AtLeastOnce,
        retain: false,
        delay_interval: 0,
        message_expiry_interval: None,
        forwarded: Bytes::new(),
        payload_is_utf8: false,
    }
}

pub fn nothing_attached() -> Attached {
    Attached {
        version: None,
        session_present: false,
        subscriptions: Vec::new(),
        inbound: Vec::new(),
        released: Vec::new(),
        first_seq: 1,
        sent_upto: 1,
        retained_due: Vec::new(),
        may_lack_routes: false,
        unfreed: 0..0,
        forgotten_upto: 0,
        ended_subscriptions: 0,
        leaving: Vec::new(),
    }
}

pub fn fresh_inbox() -> Attached {
    Attached { version: Some(SessionVersion { incarnation: 1, attach: 1 }), ..nothing_attached() }
}

pub fn id(n: u16) -> PacketId {
    NonZeroU16::new(n).unwrap()
}

pub fn topic(text: &str) -> TopicName {
    TopicName::new(text.to_owned()).unwrap()
}

pub fn publish(qos: QoS, packet_id: u16) -> Publish {
    Publish {
        dup: false,
        qos,
        retain: false,
        topic: Some(topic("a/b")),
        packet_id: NonZeroU16::new(packet_id),
        payload: Bytes::from_static(b"hello"),
        message_expiry_interval: None,
        topic_alias: None,
        subscription_identifiers: Vec::new(),
        payload_is_utf8: false,
        forwarded: Bytes::new(),
    }
}

pub fn message(text: &str) -> Arc<Message> {
    Arc::new(Message {
        topic: topic("a/b"),
        payload: Bytes::from(text.to_owned()),
        qos: QoS::ExactlyOnce,
        retain: false,
        properties: Bytes::new(),
        expires_at: None,
        publisher: None,
    })
}

pub fn delivery(qos: QoS, text: &str) -> Delivery {
    Delivery { message: message(text), qos, retain: false, subscription_identifiers: Vec::new() }
}

pub fn entry(seq: u64, qos: QoS) -> Entry {
    Entry {
        seq,
        message: message(&format!("m{seq}")),
        qos,
        retain: false,
        subscription_identifiers: Vec::new(),
        groups: Default::default(),
    }
}

pub fn filter(text: &str, qos: QoS) -> SubscribeFilter {
    SubscribeFilter {
        filter: text.into(),
        qos,
        no_local: false,
        retain_as_published: false,
        retain_handling: RetainHandling::Send,
    }
}

pub fn subscribe(packet_id: u16, filters: &[&str]) -> Subscribe {
    Subscribe {
        packet_id: id(packet_id),
        subscription_identifier: None,
        user_properties: Vec::new(),
        filters: filters.iter().map(|text| filter(text, QoS::ExactlyOnce)).collect(),
    }
}

pub fn ack(n: u16) -> Ack {
    Ack::new(id(n), ReasonCode::Success)
}

pub fn disconnect(reason_code: ReasonCode) -> Packet {
    Packet::Disconnect(Disconnect { reason_code, ..Disconnect::default() })
}

/// Returns the packets that the actions send, except PUBLISHes.
pub fn sent(out: &[Action]) -> Vec<Packet> {
    out.iter()
        .filter_map(|action| match action {
            Action::Send(packet) => Some(packet.clone()),
            _ => None,
        })
        .collect()
}

pub fn connack(out: &[Action]) -> ConnAck {
    match out.first() {
        Some(Action::Send(Packet::ConnAck(connack))) => (**connack).clone(),
        other => panic!("no CONNACK but {other:?}"),
    }
}

/// Returns payload, packet identifier and DUP flag of each delivered message.
pub fn delivered(out: &[Action]) -> Vec<(String, Option<u16>, bool)> {
    out.iter()
        .filter_map(|action| match action {
            Action::Deliver { delivery, packet_id, dup, .. } => {
                let text = String::from_utf8(delivery.message.payload.to_vec()).unwrap();
                Some((text, packet_id.map(NonZeroU16::get), *dup))
            }
            _ => None,
        })
        .collect()
}

/// Returns the reason code of the DISCONNECT to the client, if there is one, and the reason for closing the connection.
pub fn closed(out: &[Action]) -> (Option<ReasonCode>, CloseReason) {
    let reason = sent(out).into_iter().find_map(|packet| match packet {
        Packet::Disconnect(disconnect) => Some(disconnect.reason_code),
        _ => None,
    });
    match out.last() {
        Some(Action::Close(close)) => (reason, close.clone()),
        other => panic!("not closed but {other:?} in {out:?}"),
    }
}
