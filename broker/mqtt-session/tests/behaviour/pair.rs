//! Simulates one MQTT session. The client remembers the session when the connection ends. The network link delays
//! packets and can break. The stored session loses uncommitted changes when the server crashes.
//!
//! Time is virtual. The only random input is a list of steps, such as a message, a broken link or a crash of the
//! server.

use crate::rig::{accept, connect, id, message, publish};
use base_types::{PacketId, QoS, WallMs};
use inbox_api::{Attached, Commit, Entry, SessionVersion, WillFate, packet_id_of};
use mqtt_codec::{Ack, Connect, Packet, Publish, ReasonCode, Version};
use mqtt_session::{Action, Delivery, Event, OpId, PublishOutcome, Session, Settings};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Virtual time in milliseconds.
type Time = u64;

/// Message in the queue of the stored session.
#[derive(Clone, Debug)]
struct Kept {
    text: String,
    qos: QoS,
    released: bool,
}

/// Stored part of a session, with the behaviour that `inbox-api` describes.
#[derive(Debug)]
pub struct Inbox {
    entries: BTreeMap<u64, Kept>,
    next_seq: u64,
    sent_upto: u64,
    /// QoS 2 messages from the client whose packet identifiers are not released yet.
    inbound: BTreeMap<PacketId, String>,
    attach: u64,
}

impl Inbox {
    pub fn is_settled(&self) -> bool {
        self.entries.is_empty() && self.inbound.is_empty()
    }

    fn attached(&mut self) -> Attached {
        self.attach += 1;
        // Messages that were queued after the last connection ended were not sent on it.
        self.sent_upto = self.sent_upto.min(self.next_seq);
        let first_seq = self.entries.keys().next().copied().unwrap_or(self.next_seq);
        let released = self.entries.iter().filter(|(_, kept)| kept.released).map(|(seq, _)| *seq).collect();
        Attached {
            version: Some(SessionVersion { incarnation: 1, attach: self.attach }),
            session_present: self.attach > 1,
            subscriptions: Vec::new(),
            inbound: self.inbound.keys().copied().collect(),
            released,
            first_seq,
            sent_upto: self.sent_upto,
            retained_due: Vec::new(),
            may_lack_routes: false,
            unfreed: 0..0,
            forgotten_upto: 0,
            ended_subscriptions: 0,
            leaving: Vec::new(),
        }
    }

    fn fetch(&self, from_seq: u64, max: usize) -> Vec<Entry> {
        let open = self.entries.range(from_seq..).filter(|(_, kept)| !kept.released).take(max);
        open.map(|(seq, kept)| Entry {
            seq: *seq,
            message: message(&kept.text),
            qos: kept.qos,
            retain: false,
            subscription_identifiers: Vec::new(),
            groups: Default::default(),
        })
        .collect()
    }

    fn commit(&mut self, commit: &Commit) {
        for seq in &commit.done {
            self.entries.remove(seq);
        }
        for seq in &commit.received {
            if let Some(kept) = self.entries.get_mut(seq) {
                kept.released = true;
            }
        }
        if let Some(upto) = commit.sent_upto {
            self.sent_upto = upto;
        }
        for id in &commit.released_inbound {
            self.inbound.remove(id);
        }
    }
}

/// Message from the client, with the state of its delivery.
#[derive(Clone, Debug)]
struct Outgoing {
    id: PacketId,
    text: String,
    qos: QoS,
    released: bool,
}

/// Client that remembers its session when the connection ends, and answers every packet after a delay.
#[derive(Debug, Default)]
pub struct Client {
    /// Whether the client uses a packet identifier again as soon as it has sent PUBREL, as rumqttc does. On its next
    /// connection, it sends the PUBRELs after the PUBLISHes.
    is_hasty: bool,
    outgoing: VecDeque<Outgoing>,
    waiting: VecDeque<(String, QoS)>,
    last_id: u16,
    /// Packet identifiers of QoS 2 messages that were received but not yet released by PUBREL.
    received: BTreeSet<PacketId>,
    /// Messages that were received on this connection and whose exchange is not complete.
    open: BTreeMap<PacketId, String>,
    connected: bool,
    /// Messages in the order in which the client passed them to its application.
    pub delivered: Vec<(String, QoS)>,
    seen: BTreeSet<String>,
    /// Messages that the broker accepted.
    pub accepted: Vec<(String, QoS)>,
    pub refused: Vec<(String, QoS)>,
    pub largest_window: usize,
}

const CLIENT_WINDOW: usize = 8;

impl Client {
    fn connect(&mut self) -> Connect {
        self.connected = false;
        self.open.clear();
        let mut connect = connect(Version::V5);
        connect.clean_start = false;
        connect.properties.session_expiry_interval = Some(3600);
        connect.properties.receive_maximum = std::num::NonZeroU16::new(5);
        connect
    }

    fn publish(&mut self, text: String, qos: QoS) -> Vec<Packet> {
        self.waiting.push_back((text, qos));
        self.pump()
    }

    fn pump(&mut self) -> Vec<Packet> {
        let mut out = Vec::new();
        while self.connected && self.outgoing.len() < CLIENT_WINDOW {
            let ids = if self.is_hasty { 3 } else { 20 };
            let in_use = |n| self.outgoing.iter().any(|o| o.id.get() == n && !(self.is_hasty && o.released));
            let next = (0..ids).map(|n| (self.last_id + n) % ids + 1).find(|n| !in_use(*n));
            let Some(next) = next else { break };
            let Some((text, qos)) = self.waiting.pop_front() else { break };
            self.last_id = next;
            let id = id(next);
            let outgoing = Outgoing { id, text, qos, released: false };
            out.push(Self::packet(&outgoing, false));
            self.outgoing.push_back(outgoing);
        }
        out
    }

    fn packet(outgoing: &Outgoing, dup: bool) -> Packet {
        if outgoing.released {
            return Packet::PubRel(Ack::new(outgoing.id, ReasonCode::Success));
        }
        let payload = outgoing.text.clone().into();
        Packet::Publish(Publish { dup, payload, ..publish(outgoing.qos, outgoing.id.get()) })
    }

    fn settle(&mut self, id: PacketId, released: bool, code: ReasonCode) -> Vec<Packet> {
        let at = self
            .outgoing
            .iter()
            .position(|other| other.id == id && other.released == released)
            .expect("the server acknowledged an unknown packet identifier");
        let outgoing = self.outgoing.remove(at).unwrap();
        let list = if code.is_error() { &mut self.refused } else { &mut self.accepted };
        list.push((outgoing.text, outgoing.qos));
        self.pump()
    }

    fn handle(&mut self, packet: Packet) -> Vec<Packet> {
        match packet {
            // The client connects again at once.
            Packet::ConnAck(connack) if connack.reason_code == ReasonCode::ServerUnavailable => Vec::new(),
            Packet::ConnAck(connack) => {
                assert_eq!(connack.reason_code, ReasonCode::Success);
                self.connected = true;
                let mut again: Vec<_> = self.outgoing.iter().collect();
                if self.is_hasty {
                    again.sort_by_key(|outgoing| outgoing.released);
                }
                let mut out: Vec<_> = again.into_iter().map(|o| Self::packet(o, true)).collect();
                out.extend(self.pump());
                out
            }
            Packet::PubAck(ack) => self.settle(ack.packet_id, false, ack.reason_code),
            Packet::PubComp(ack) => self.settle(ack.packet_id, true, ReasonCode::Success),
            Packet::PubRec(ack) if ack.reason_code.is_error() => self.settle(ack.packet_id, false, ack.reason_code),
            Packet::PubRec(ack) => {
                let mut released = self.outgoing.iter().filter(|o| o.released);
                assert!(
                    released.all(|o| o.id != ack.packet_id),
                    "PUBREC came before the PUBCOMP of an earlier message"
                );
                let outgoing = self
                    .outgoing
                    .iter_mut()
                    .find(|o| o.id == ack.packet_id)
                    .expect("PUBREC for an unknown packet identifier");
                outgoing.released = true;
                vec![Self::packet(outgoing, false)]
            }
            Packet::PubRel(ack) => {
                self.received.remove(&ack.packet_id);
                vec![Packet::PubComp(ack)]
            }
            // The server closes the link after this packet.
            Packet::Disconnect(_) => Vec::new(),
            other => panic!("the client got {other:?}"),
        }
    }

    fn receive(&mut self, delivery: &Delivery, id: PacketId, dup: bool) -> Vec<Packet> {
        let text = String::from_utf8(delivery.message.payload.to_vec()).unwrap();
        // A packet identifier in use must not be used for another message [MQTT-2.2.1-4], and a message is sent only
        // once on each connection [MQTT-4.4.0-1].
        assert_eq!(self.open.insert(id, text.clone()), None, "packet id {id} is in use");
        self.largest_window = self.largest_window.max(self.open.len());
        // A repeated delivery must carry DUP [MQTT-3.3.1-1].
        assert!(self.seen.insert(text.clone()) || dup, "{text} came again without DUP");
        match delivery.qos {
            QoS::AtMostOnce => panic!("this test sends no QoS 0"),
            QoS::AtLeastOnce => {
                self.delivered.push((text, delivery.qos));
                vec![Packet::PubAck(Ack::new(id, ReasonCode::Success))]
            }
            QoS::ExactlyOnce => {
                if self.received.insert(id) {
                    self.delivered.push((text, delivery.qos));
                }
                vec![Packet::PubRec(Ack::new(id, ReasonCode::Success))]
            }
        }
    }

    /// Records that a packet from the client reached the server. If it completes an exchange, its packet identifier is
    /// free again.
    fn leaves(&mut self, packet: &Packet) {
        if let Packet::PubAck(ack) | Packet::PubComp(ack) = packet {
            self.open.remove(&ack.packet_id);
        }
    }
}

/// Change of stored state. Changes take effect in the order in which they were requested.
#[derive(Debug)]
enum Change {
    Attach,
    Commit(Option<OpId>, Commit),
    Publish { op: OpId, text: String, inbound: Option<PacketId>, failure: Option<Failure> },
    Insert { text: String, qos: QoS },
}

#[derive(Debug)]
enum Arrival {
    ToServer(Packet),
    ToClient(Packet),
    Publish { delivery: Delivery, id: PacketId, dup: bool },
    Answer(Event),
}

/// Way in which a publish fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// Nothing was stored, and the publisher gets an unknown outcome.
    Lost,
    /// The message was stored, but the publisher gets an unknown outcome.
    Stored,
    /// The message was refused, and nothing was stored.
    Refused,
}

/// Step of a test, which affects the simulation from outside.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// The client publishes a message.
    Publish(QoS),
    /// Another publisher sends a message to the client.
    Insert(QoS),
    /// The next publish of the client fails.
    Fail(Failure),
    /// This number of milliseconds passes.
    Pass(u8),
    /// The link breaks, and the client connects again.
    Cut,
    /// The client sends DISCONNECT and connects again.
    Leave,
    /// The server crashes and loses all changes that are not committed. Then the client connects again.
    Crash,
    /// All pending changes of the session end with an unknown outcome. Changes up to this number take effect, and later
    /// ones never do.
    GiveUp(u8),
}

pub struct Pair {
    session: Session,
    pub client: Client,
    pub inbox: Inbox,
    start: Instant,
    now: Time,
    /// Number of the current connection. Packets of older connections are lost.
    connection: u64,
    arrivals: BTreeMap<(Time, u64), (u64, Arrival)>,
    changes: VecDeque<(Time, u64, Change)>,
    order: u64,
    last_to_server: Time,
    /// Messages from the client, in the order in which they were published.
    pub published: Vec<String>,
    /// Messages for the client, in the order in which they were stored.
    pub inserted: Vec<(String, QoS)>,
    failures: VecDeque<Failure>,
    failed: bool,
    count: u64,
}

const LINK: Time = 7;
const THINK: Time = 5;
const FSYNC: Time = 11;

impl Pair {
    pub fn new(is_hasty: bool) -> Self {
        let start = Instant::now();
        let mut pair = Self {
            session: Self::session(start),
            client: Client { is_hasty, ..Client::default() },
            inbox: Inbox {
                entries: BTreeMap::new(),
                next_seq: 65_500,
                sent_upto: 65_500,
                inbound: BTreeMap::new(),
                attach: 0,
            },
            start,
            now: 0,
            connection: 0,
            arrivals: BTreeMap::new(),
            changes: VecDeque::new(),
            order: 0,
            last_to_server: 0,
            published: Vec::new(),
            inserted: Vec::new(),
            failures: VecDeque::new(),
            failed: false,
            count: 0,
        };
        pair.reconnect();
        pair
    }

    fn session(now: Instant) -> Session {
        Session::new(Arc::new(Settings::default()), Duration::from_secs(20), now, 1)
    }

    pub fn step(&mut self, step: Step) {
        self.count += 1;
        let text = format!("{:04}", self.count);
        match step {
            Step::Publish(qos) => {
                let packets = self.client.publish(text, qos);
                self.client_sends(packets, 0);
            }
            Step::Insert(qos) => self.change(Change::Insert { text, qos }),
            Step::Fail(failure) => {
                self.failed = true;
                self.failures.push_back(failure);
            }
            Step::Pass(ms) => self.run_until(self.now + Time::from(ms)),
            Step::Cut => self.end(Event::TransportClosed),
            Step::Leave if self.client.connected => {
                self.end(Event::Packet(crate::rig::disconnect(ReasonCode::Success)));
            }
            Step::Leave => self.end(Event::TransportClosed),
            Step::Crash => {
                self.changes.clear();
                self.reconnect();
            }
            Step::GiveUp(made) => self.give_up(made.into()),
        }
    }

    fn give_up(&mut self, made: usize) {
        self.failed = true;
        let is_insert = |(_, _, change): &(Time, u64, Change)| matches!(change, Change::Insert { .. });
        let (others, own): (VecDeque<_>, VecDeque<_>) =
            std::mem::take(&mut self.changes).into_iter().partition(is_insert);
        self.changes = others;
        let unavailable = ReasonCode::ServerUnavailable;
        for (at, (_, connection, change)) in own.into_iter().enumerate() {
            let answer = match &change {
                Change::Attach => Event::Attached(Err(unavailable)),
                Change::Commit(Some(op), _) => Event::Committed(*op, Err(unavailable)),
                Change::Commit(None, _) => Event::Disconnect { reason: unavailable, will: WillFate::Publish },
                Change::Publish { op, .. } => Event::PublishDone(*op, PublishOutcome::Failed(unavailable)),
                Change::Insert { .. } => continue,
            };
            if at < made {
                // The change takes effect, but the session gets no successful answer.
                self.apply(0, change);
            }
            if connection == self.connection {
                self.arrives(0, Arrival::Answer(answer));
            }
        }
    }

    fn end(&mut self, event: Event) {
        let connection = self.connection;
        self.event(event);
        if self.connection == connection {
            // The session still waits for the result of `Attach`, and has not closed the connection.
            self.reconnect();
        }
    }

    fn reconnect(&mut self) {
        self.connection += 1;
        self.session = Self::session(self.instant());
        let mut connect = self.client.connect();
        connect.keep_alive = 0;
        self.client_sends(vec![Packet::Connect(Box::new(connect))], 0);
    }

    /// Runs the simulation until no packet and no change is pending.
    pub fn drive(&mut self) {
        while let Some(at) = self.next_at() {
            self.run_until(at);
            assert!(self.now < 10_000_000, "the simulation does not become idle");
        }
    }

    fn next_at(&self) -> Option<Time> {
        let change = self.changes.front().map(|(at, ..)| *at);
        let arrival = self.arrivals.keys().next().map(|(at, _)| *at);
        change.into_iter().chain(arrival).min()
    }

    fn run_until(&mut self, end: Time) {
        while let Some(at) = self.next_at().filter(|at| *at <= end) {
            self.now = self.now.max(at);
            if self.changes.front().is_some_and(|(due, ..)| *due <= at) {
                let (_, connection, change) = self.changes.pop_front().unwrap();
                self.apply(connection, change);
            } else if let Some((_, (connection, arrival))) = self.arrivals.pop_first()
                && connection == self.connection
            {
                self.arrive(arrival);
            }
        }
        self.now = self.now.max(end);
    }

    fn arrive(&mut self, arrival: Arrival) {
        match arrival {
            Arrival::ToServer(packet) => {
                self.client.leaves(&packet);
                self.event(Event::Packet(packet));
            }
            Arrival::ToClient(packet) => {
                let packets = self.client.handle(packet);
                self.client_sends(packets, THINK);
            }
            Arrival::Publish { delivery, id, dup } => {
                let packets = self.client.receive(&delivery, id, dup);
                self.client_sends(packets, THINK);
            }
            Arrival::Answer(event) => self.event(event),
        }
    }

    fn apply(&mut self, connection: u64, change: Change) {
        let answer = match change {
            Change::Attach => Some(Event::Attached(Ok(self.inbox.attached()))),
            Change::Commit(op, commit) => {
                self.inbox.commit(&commit);
                op.map(|op| Event::Committed(op, Ok(())))
            }
            Change::Publish { op, text, inbound, failure } => {
                let repeated = inbound.is_some_and(|id| self.inbox.inbound.get(&id) == Some(&text));
                if !repeated && !matches!(failure, Some(Failure::Lost | Failure::Refused)) {
                    self.inbox.inbound.extend(inbound.map(|id| (id, text.clone())));
                    self.published.push(text);
                } else if !repeated
                    && failure == Some(Failure::Refused)
                    && let Some(id) = inbound
                {
                    // The PUBREC with an error ends the exchange, also that of an older message with this packet id.
                    self.inbox.inbound.remove(&id);
                }
                let outcome = match failure {
                    Some(Failure::Refused) if !repeated => PublishOutcome::Refused(ReasonCode::QuotaExceeded),
                    Some(Failure::Lost | Failure::Stored) => PublishOutcome::Failed(ReasonCode::UnspecifiedError),
                    Some(Failure::Refused) | None => PublishOutcome::Accepted { receivers: 1 },
                };
                Some(Event::PublishDone(op, outcome))
            }
            Change::Insert { text, qos } => {
                let seq = self.inbox.next_seq;
                self.inbox.next_seq += 1;
                self.inbox.entries.insert(seq, Kept { text: text.clone(), qos, released: false });
                self.inserted.push((text, qos));
                self.arrives(0, Arrival::Answer(Event::Queued));
                None
            }
        };
        if connection == self.connection
            && let Some(event) = answer
        {
            self.arrives(0, Arrival::Answer(event));
        }
    }

    fn client_sends(&mut self, packets: Vec<Packet>, think: Time) {
        for packet in packets {
            // A link preserves the order of packets.
            self.last_to_server = self.last_to_server.max(self.now + LINK + think);
            self.arrives(self.last_to_server - self.now, Arrival::ToServer(packet));
        }
    }

    fn arrives(&mut self, after: Time, arrival: Arrival) {
        self.order += 1;
        self.arrivals.insert((self.now + after, self.order), (self.connection, arrival));
    }

    fn change(&mut self, change: Change) {
        let due = self.changes.back().map_or(0, |(at, ..)| *at).max(self.now + FSYNC);
        self.changes.push_back((due, self.connection, change));
    }

    fn instant(&self) -> Instant {
        self.start + Duration::from_millis(self.now)
    }

    fn event(&mut self, event: Event) {
        let (now, wall) = (self.instant(), WallMs(1_000_000 + self.now));
        let mut out = Vec::new();
        self.session.handle(now, wall, event, &mut out);
        self.session.flush(&mut out);
        let mut closed = false;
        for action in out {
            assert!(!closed, "{action:?} after the close");
            match action {
                Action::Send(packet) => self.arrives(LINK, Arrival::ToClient(packet)),
                Action::Deliver { delivery, packet_id, dup, .. } => {
                    self.arrives(LINK, Arrival::Publish { delivery, id: packet_id.unwrap(), dup });
                }
                Action::Authenticate(_) => self.arrives(0, Arrival::Answer(accept())),
                Action::Attach(_) => self.change(Change::Attach),
                Action::Publish { op, message, inbound } => {
                    let text = String::from_utf8(message.payload.to_vec()).unwrap();
                    let failure = self.failures.pop_front();
                    self.change(Change::Publish { op: op.unwrap(), text, inbound, failure });
                }
                Action::Fetch { from_seq, max } => {
                    let entries = self.inbox.fetch(from_seq, max.min(3));
                    // Reading messages does not change `sent_upto`: only a commit does, so that the number survives a
                    // crash.
                    self.arrives(0, Arrival::Answer(Event::Fetched(entries)));
                }
                Action::Commit { op, commit } => self.change(Change::Commit(op, commit)),
                Action::Close(_) => closed = true,
                Action::Detach { .. } => {}
                Action::Subscribe { .. }
                | Action::Unsubscribe { .. }
                | Action::Leave(_)
                | Action::Dropped { .. }
                | Action::Acknowledged(_)
                | Action::Rejected(_) => {
                    panic!("unexpected {action:?}")
                }
            }
        }
        if closed {
            self.reconnect();
        }
    }

    /// Checks the guarantees after the simulation has become idle.
    pub fn check(&self) {
        assert!(self.inbox.is_settled(), "{:?}", self.inbox);
        assert!(self.client.outgoing.is_empty() && self.client.waiting.is_empty() && self.client.received.is_empty());
        assert!(
            self.client.largest_window <= 5,
            "more messages in flight than Receive Maximum allows [MQTT-3.3.4-9]: {}",
            self.client.largest_window
        );
        assert_eq!(packet_id_of(65_536).get(), 1);

        // Checks messages to the client: QoS 2 arrives once and QoS 1 at least once. The first deliveries follow the
        // order in which the messages were stored.
        let count = |text: &str| self.client.delivered.iter().filter(|(other, _)| other == text).count();
        for (text, qos) in &self.inserted {
            let times = count(text);
            assert!(
                if *qos == QoS::ExactlyOnce { times == 1 } else { times >= 1 },
                "{text} {qos:?} came {times} times"
            );
        }
        assert_eq!(first_times(self.client.delivered.iter().map(|(text, _)| text)).len(), self.inserted.len());
        let inserted: Vec<_> = self.inserted.iter().map(|(text, _)| text.as_str()).collect();
        assert_eq!(first_times(self.client.delivered.iter().map(|(text, _)| text)), inserted);

        // Checks messages from the client. An accepted message was published, with QoS 2 exactly once. A refused one
        // was published at most once.
        let count = |text: &str| self.published.iter().filter(|other| *other == text).count();
        for (text, qos) in &self.client.accepted {
            let times = count(text);
            assert!(if *qos == QoS::ExactlyOnce { times == 1 } else { times >= 1 }, "{text} {qos:?}: {times} times");
        }
        for (text, qos) in &self.client.refused {
            assert!(
                *qos == QoS::AtLeastOnce || count(text) <= 1,
                "{text} was refused, and published {} times",
                count(text)
            );
        }
        // A message that failed and is sent again comes after messages that did not fail.
        let first = first_times(self.published.iter());
        assert!(self.failed || first.is_sorted(), "out of order: {first:?}");
    }
}

fn first_times<'a>(texts: impl Iterator<Item = &'a String>) -> Vec<&'a str> {
    let mut seen = BTreeSet::new();
    texts.map(String::as_str).filter(|text| seen.insert(*text)).collect()
}
