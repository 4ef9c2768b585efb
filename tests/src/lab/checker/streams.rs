//! Checks the messages from publishers to subscribers: finds lost, duplicate and reordered messages, messages that
//! nobody published for the subscriber (phantoms), and lost sessions.

use super::event::{Delivery, Message, Sink, SinkKind, Source};
use super::loss::Holder;
use crate::lab::findings::Findings;
use std::collections::{HashMap, HashSet};
use std::ops::Range;

/// Messages that each publisher has sent and each subscriber has received so far.
#[derive(Debug, Default)]
pub(super) struct Streams {
    publishers: Vec<Publisher>,
    subscribers: Vec<Subscriber>,
    faults: u32,
    /// Number of restores and lossy recoveries so far. Messages from before the last one may come again, in any order.
    rollbacks: u32,
}

#[derive(Debug)]
struct Publisher {
    source: Source,
    fates: Vec<Fate>,
    acked: u64,
    last_ack: Option<u64>,
    longest_gap: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Fate {
    /// Time of the acknowledgement.
    acked: Option<u64>,
    /// Whether a rollback may have removed the message.
    may_be_lost: bool,
    /// Whether the stream partition with the message was lost.
    lost_partition: bool,
    repeated: bool,
    /// Number of rollbacks before the message was sent.
    rollbacks: u32,
}

#[derive(Debug)]
struct Subscriber {
    sink: Sink,
    known: bool,
    /// Number of the rollback, from 1, that last announced the loss of the session; 0 if none has.
    lost_in: u32,
    /// Number of the first message of each publisher that the subscriber must get, if it came later.
    due_from: Vec<u64>,
    connection: u32,
    seen: HashMap<usize, Vec<Option<Seen>>>,
    highest: HashMap<(usize, u64), u64>,
    /// Packet ids of QoS 2 messages that the subscriber has accepted and that PUBREL has not released yet.
    unreleased: HashSet<u16>,
}

#[derive(Clone, Copy, Debug)]
struct Seen {
    connection: u32,
    faults: u32,
    packet_id: u16,
}

impl Subscriber {
    fn has(&self, message: Message) -> bool {
        let seen = self.seen.get(&message.publisher).and_then(|seen| seen.get(message.number as usize));
        seen.is_some_and(Option::is_some)
    }
}

impl Streams {
    pub(super) fn new(sources: Vec<Source>, sinks: Vec<Sink>) -> Self {
        let publisher = |source| Publisher { source, fates: Vec::new(), acked: 0, last_ack: None, longest_gap: 0 };
        let mut streams = Self { publishers: sources.into_iter().map(publisher).collect(), ..Self::default() };
        sinks.into_iter().for_each(|sink| _ = streams.add(sink));
        streams
    }

    /// Adds a subscriber, which must get the messages that are sent from now on. Returns its number.
    pub(super) fn add(&mut self, sink: Sink) -> usize {
        self.subscribers.push(Subscriber {
            sink,
            known: false,
            lost_in: 0,
            due_from: self.publishers.iter().map(|publisher| publisher.fates.len() as u64).collect(),
            connection: 0,
            seen: HashMap::new(),
            highest: HashMap::new(),
            unreleased: HashSet::new(),
        });
        self.subscribers.len() - 1
    }

    /// Records that a fault began or ended. Faults excuse repeated deliveries.
    pub(super) fn fault(&mut self) {
        self.faults += 1;
    }

    /// Records the end of a rollback. P1 lets it lose the messages that were acknowledged in the announced `period`,
    /// and all earlier ones in the `emptied` sessions and partitions.
    pub(super) fn roll_back(&mut self, period: &Range<u64>, emptied: &[Holder]) {
        self.rollbacks += 1;
        for (number, publisher) in self.publishers.iter_mut().enumerate() {
            let is_emptied = emptied.contains(&Holder::Partition(number));
            for fate in &mut publisher.fates {
                fate.may_be_lost |= fate.acked.is_some_and(|at| period.contains(&at));
                fate.lost_partition |= is_emptied && fate.acked.is_some_and(|at| at < period.end);
            }
        }
        for (sink, subscriber) in self.subscribers.iter_mut().enumerate() {
            if emptied.contains(&Holder::Sink(sink)) {
                subscriber.lost_in = self.rollbacks;
            }
        }
        // The broker may have forgotten the open QoS 2 exchanges.
        self.subscribers.iter_mut().for_each(|subscriber| subscriber.unreleased.clear());
    }

    pub(super) fn sent(&mut self, message: Message, findings: &mut Findings) {
        let fates = &mut self.publishers[message.publisher].fates;
        debug_assert_eq!(fates.len() as u64, message.number, "each publisher numbers its messages without gaps");
        fates.push(Fate { rollbacks: self.rollbacks, ..Fate::default() });
        findings.published += 1;
    }

    pub(super) fn repeated(&mut self, message: Message) {
        if let Some(fate) = self.fate(message) {
            fate.repeated = true;
        }
    }

    pub(super) fn acked(&mut self, at: u64, message: Message, findings: &mut Findings) {
        let Some(fate) = self.fate(message) else { return };
        if fate.acked.is_some() {
            return;
        }
        fate.acked = Some(at);
        findings.acknowledged += 1;
        let publisher = &mut self.publishers[message.publisher];
        publisher.acked += 1;
        if let Some(last) = publisher.last_ack.replace(at) {
            publisher.longest_gap = publisher.longest_gap.max(at.saturating_sub(last));
        }
    }

    /// Records a CONNACK, and returns whether the subscriber has lost a session.
    pub(super) fn connected(&mut self, sink: usize, session_present: bool) -> bool {
        let subscriber = &mut self.subscribers[sink];
        subscriber.connection += 1;
        if !session_present {
            // The session of the subscriber has ended, so the subscriber forgets its packet ids too.
            subscriber.unreleased.clear();
        }
        let has_session = subscriber.sink.kind != SinkKind::Live && !subscriber.sink.kind.reads_stream();
        std::mem::replace(&mut subscriber.known, true) && !session_present && has_session
    }

    pub(super) fn released(&mut self, sink: usize, packet_id: u16) {
        self.subscribers[sink].unreleased.remove(&packet_id);
    }

    pub(super) fn delivered(&mut self, delivery: &Delivery, is_rolling_back: bool, findings: &mut Findings) {
        let Delivery { sink, message, qos, dup, packet_id } = *delivery;
        let subscriber = &mut self.subscribers[sink];
        let (publisher, kind) = (&self.publishers[message.publisher], subscriber.sink.kind);
        let (is_once, granted) =
            (publisher.source.qos == 2, if kind.reads_stream() { 1 } else { publisher.source.qos });
        let Some(fate) = publisher
            .fates
            .get(message.number as usize)
            .copied()
            .filter(|_| qos == granted && subscriber.sink.publishers.contains(&message.publisher))
        else {
            findings.phantom += 1;
            findings.example("phantom", || format!("nobody published this message for the subscriber: {delivery:?}"));
            return;
        };
        let seen = subscriber.seen.entry(message.publisher).or_default();
        if seen.len() <= message.number as usize {
            seen.resize(message.number as usize + 1, None);
        }
        let now = Seen { connection: subscriber.connection, faults: self.faults, packet_id };
        let before = seen[message.number as usize].replace(now);
        let swallowed = qos == 2 && !subscriber.unreleased.insert(packet_id);
        // P3 lets a rollback deliver messages again, even with QoS 2, and P2 lets restored messages arrive last.
        if is_rolling_back || fate.rollbacks < self.rollbacks {
            findings.delivered += u64::from(before.is_none());
            return;
        }
        let Some(before) = before else {
            if swallowed {
                findings.phantom += 1;
                findings.example("phantom", || format!("the packet id still belongs to another message: {delivery:?}"));
            }
            findings.delivered += 1;
            self.first(delivery, fate, findings);
            return;
        };
        // P3: a stream delivers at least once, without DUP.
        if kind.reads_stream() {
            if kind == SinkKind::Reader && is_once && before.connection == now.connection {
                findings.qos2_duplicates += 1;
                findings.example("QoS 2 duplicates", || format!("twice in the stream: {delivery:?}"));
            }
            return;
        }
        // If the previous session ended with its connection, an equal packet id is a coincidence.
        let same_session = subscriber.sink.kind != SinkKind::Live || before.connection == now.connection;
        if qos > 0 && before.packet_id == packet_id && same_session && !dup && (swallowed || qos == 1) {
            findings.missing_dup += 1;
            findings.example("missing DUP", || format!("message repeated without DUP: {delivery:?} after {before:?}"));
        }
        // P3 allows a QoS 1 duplicate as a redelivery, or after the publisher has retried.
        let explained = before.connection != now.connection || before.faults != now.faults || fate.repeated;
        if swallowed || (qos == 1 && explained) {
            findings.explained_duplicates += 1;
        } else if qos == 2 && subscriber.sink.kind == SinkKind::Live {
            findings.qos2_live_duplicates += 1;
            findings.example("QoS 2 duplicates, live", || format!("delivered twice: {delivery:?} after {before:?}"));
        } else if qos == 2 {
            findings.qos2_duplicates += 1;
            findings.example("QoS 2 duplicates", || format!("delivered twice: {delivery:?} after {before:?}"));
        } else {
            findings.unexplained_duplicates += 1;
            findings
                .example("unexplained duplicates", || format!("repeated without cause: {delivery:?} after {before:?}"));
        }
    }

    /// Checks the order of a message that reached a subscriber for the first time.
    fn first(&mut self, delivery: &Delivery, fate: Fate, findings: &mut Findings) {
        let Message { publisher, number } = delivery.message;
        let subscriber = &mut self.subscribers[delivery.sink];
        let topic = number % self.publishers[publisher].source.topics.max(1);
        let highest = subscriber.highest.entry((publisher, topic)).or_insert(number);
        let behind = number < *highest;
        let last = std::mem::replace(highest, number.max(*highest));
        // P1 stores nothing for a clean session, which may have missed the message the first time. P2 orders messages
        // for one subscriber, not among the members of a shared subscription.
        let excused = match subscriber.sink.kind {
            SinkKind::Persistent => false,
            // Messages from before the stream existed may be repeated into it.
            SinkKind::Workers | SinkKind::Reader => {
                number < subscriber.due_from[publisher] || self.publishers[publisher].source.qos == 0
            }
            SinkKind::Live => fate.repeated,
            SinkKind::Member(_) => true,
        };
        if behind && !excused && delivery.qos > 0 {
            findings.reordered += 1;
            findings.example("reordered", || format!("this message arrived after message {last}: {delivery:?}"));
        }
    }

    /// Returns the number of acknowledged messages that have not arrived.
    pub(super) fn missing(&self) -> u64 {
        let own: usize = (0..self.subscribers.len()).map(|sink| self.missing_at(sink).count()).sum();
        (own + self.missing_in_groups().len()) as u64
    }

    /// Counts the acknowledged messages that have not arrived as lost.
    pub(super) fn judge(&self, findings: &mut Findings) {
        let own = (0..self.subscribers.len()).flat_map(|sink| {
            self.missing_at(sink)
                .map(move |message| (format!("subscriber {sink} ({:?})", self.subscribers[sink].sink.kind), message))
        });
        let shared =
            self.missing_in_groups().into_iter().map(|(group, message)| (format!("shared group {group}"), message));
        for (who, message) in own.chain(shared) {
            findings.lost += 1;
            let acked = self.fate_of(message).acked.unwrap_or(0) as f64 / 1e9;
            findings.example("lost", || format!("{who} never received {message:?}, acknowledged at {acked:.3} s"));
        }
    }

    /// Returns whether no subscriber has an open QoS 2 exchange.
    pub(super) fn is_settled(&self) -> bool {
        self.subscribers.iter().all(|subscriber| subscriber.unreleased.is_empty())
    }

    pub(super) fn begin_gaps(&mut self) {
        self.publishers.iter_mut().for_each(|publisher| publisher.longest_gap = 0);
    }

    pub(super) fn longest_gap(&self, now: u64) -> u64 {
        let publishers = self.publishers.iter().filter(|publisher| publisher.source.qos > 0);
        publishers.map(|publisher| publisher.longest_gap).fold(self.present_gap(now), u64::max)
    }

    pub(super) fn present_gap(&self, now: u64) -> u64 {
        let publishers = self.publishers.iter().filter(|publisher| publisher.source.qos > 0);
        publishers.map(|publisher| now.saturating_sub(publisher.last_ack.unwrap_or(0))).max().unwrap_or(0)
    }

    /// Returns the number of acknowledged messages of each publisher that uses QoS 1 or 2.
    pub(super) fn acknowledged(&self) -> Vec<u64> {
        self.publishers.iter().filter(|publisher| publisher.source.qos > 0).map(|publisher| publisher.acked).collect()
    }

    pub(super) fn group_waits_since(&self) -> Option<u64> {
        let group = self.subscribers.iter().position(|subscriber| subscriber.sink.kind == SinkKind::Workers)?;
        self.missing_at(group).filter_map(|message| self.fate_of(message).acked).min()
    }

    fn fate_of(&self, message: Message) -> &Fate {
        &self.publishers[message.publisher].fates[message.number as usize]
    }

    fn fate(&mut self, message: Message) -> Option<&mut Fate> {
        self.publishers[message.publisher].fates.get_mut(message.number as usize)
    }

    /// Returns the messages of a publisher that a session must get, if it was last lost in the rollback `lost_in`.
    fn due_from(&self, publisher: usize, lost_in: u32) -> impl Iterator<Item = Message> {
        let is_due = move |fate: &Fate| fate.acked.is_some() && !fate.may_be_lost && fate.rollbacks >= lost_in;
        let fates = self.publishers[publisher].fates.iter().enumerate().filter(move |(_, fate)| is_due(fate));
        fates.map(move |(number, _)| Message { publisher, number: number as u64 })
    }

    fn missing_at(&self, sink: usize) -> impl Iterator<Item = Message> {
        let subscriber = &self.subscribers[sink];
        let gets_all = subscriber.sink.kind == SinkKind::Persistent || subscriber.sink.kind.reads_stream();
        let publishers = subscriber.sink.publishers.iter().filter(move |_| gets_all);
        let due = publishers.flat_map(|publisher| self.due_from(*publisher, subscriber.lost_in));
        due.filter(|message| message.number >= subscriber.due_from[message.publisher] && !subscriber.has(*message))
            .filter(|message| !(subscriber.sink.kind.reads_stream() && self.fate_of(*message).lost_partition))
    }

    fn missing_in_groups(&self) -> Vec<(usize, Message)> {
        let mut groups: HashMap<usize, Vec<&Subscriber>> = HashMap::new();
        for subscriber in &self.subscribers {
            if let SinkKind::Member(group) = subscriber.sink.kind {
                groups.entry(group).or_default().push(subscriber);
            }
        }
        let mut missing = Vec::new();
        for (group, members) in groups {
            let lost_in = members.iter().map(|member| member.lost_in).max().unwrap_or(0);
            let acked = members[0].sink.publishers.iter().flat_map(|publisher| self.due_from(*publisher, lost_in));
            let none_has = |message: &Message| !members.iter().any(|member| member.has(*message));
            missing.extend(acked.filter(none_has).map(|message| (group, message)));
        }
        missing
    }
}
