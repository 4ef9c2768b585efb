//! Checks the messages from publishers to subscribers: finds lost, duplicate and reordered messages, messages that
//! nobody published for the subscriber (phantoms), and lost sessions.

use super::anomaly::{Anomaly, AnomalyKind, Exchange, PastRollback};
use super::event::{Delivery, Message, Sink, SinkKind, Source};
use super::loss::{Holder, Loss};
use crate::lab::findings::Findings;
use std::collections::HashMap;

/// Messages that each publisher has sent and each subscriber has received so far.
#[derive(Debug, Default)]
pub(super) struct Streams {
    publishers: Vec<Publisher>,
    subscribers: Vec<Subscriber>,
    faults: u32,
    rollbacks: Vec<PastRollback>,
    /// Anomalies that are not judged yet. Those during a rollback wait until it has announced its loss.
    anomalies: Vec<Anomaly>,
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
    sent: u64,
    /// Time of the publisher's latest retry.
    retried: Option<u64>,
    /// Number of rollbacks before the message was sent.
    rollbacks: usize,
}

#[derive(Debug)]
struct Subscriber {
    sink: Sink,
    known: bool,
    /// Number of the rollback, from 1, that last announced the loss of the session; 0 if none has.
    lost_in: usize,
    /// Number of the first message of each publisher that the subscriber must get, if it came later.
    due_from: Vec<u64>,
    connection: u32,
    seen: HashMap<usize, Vec<Option<Seen>>>,
    highest: HashMap<(usize, u64), u64>,
    /// QoS 2 messages that the subscriber has accepted and that PUBREL has not released yet, by packet id.
    unreleased: HashMap<u16, Message>,
    /// Those of them that a rollback may have forgotten. The broker has to release them only before it reuses the id.
    forgotten: HashMap<u16, Message>,
}

#[derive(Clone, Copy, Debug)]
struct Seen {
    connection: u32,
    faults: u32,
    packet_id: u16,
    exchange: Exchange,
}

impl Subscriber {
    fn has(&self, message: Message) -> bool {
        let seen = self.seen.get(&message.publisher).and_then(|seen| seen.get(message.number as usize));
        seen.is_some_and(Option::is_some)
    }

    /// Returns the latest delivery of a message.
    fn latest(&mut self, message: Message) -> &mut Option<Seen> {
        let (seen, number) = (self.seen.entry(message.publisher).or_default(), message.number as usize);
        seen.resize(seen.len().max(number + 1), None);
        &mut seen[number]
    }

    /// Records the first delivery of a message. Returns the number of a later one that has arrived before it, unless
    /// that is allowed.
    fn overtaken_by(&mut self, Message { publisher, number }: Message, source: Source, fate: Fate) -> Option<u64> {
        let highest = self.highest.entry((publisher, number % source.topics.max(1))).or_insert(number);
        let last = std::mem::replace(highest, number.max(*highest));
        let excused = match self.sink.kind {
            SinkKind::Persistent => false,
            // P1 covers only streams that exist. An older message can reach a new stream as a retry.
            SinkKind::Workers | SinkKind::Reader => number < self.due_from[publisher],
            // P1 stores nothing for a clean session, which may have missed the message the first time.
            SinkKind::Live => fate.retried.is_some(),
            // P2 orders messages for one subscriber, not among the members of a shared subscription.
            SinkKind::Member(_) => true,
        };
        (number < last && !excused && source.qos > 0).then_some(last)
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
            unreleased: HashMap::new(),
            forgotten: HashMap::new(),
        });
        self.subscribers.len() - 1
    }

    /// Records that a fault began or ended. Faults excuse repeated deliveries.
    pub(super) fn fault(&mut self) {
        self.faults += 1;
    }

    /// Records the end of a rollback. P1 lets it lose the messages that were acknowledged in the announced period, and
    /// all earlier ones in the `emptied` sessions and partitions. The clients in `missed` have found no session.
    pub(super) fn roll_back(&mut self, at: u64, loss: &Loss, emptied: &[Holder], missed: &[Holder]) {
        let (period, mut restarted) = (loss.sessions.clone(), Vec::new());
        for (number, publisher) in self.publishers.iter_mut().enumerate() {
            let is_emptied = emptied.contains(&Holder::Partition(number));
            for fate in &mut publisher.fates {
                fate.may_be_lost |= fate.acked.is_some_and(|at| period.contains(&at));
                fate.lost_partition |= is_emptied && fate.acked.is_some_and(|at| at < period.end);
            }
        }
        for (sink, subscriber) in self.subscribers.iter_mut().enumerate() {
            if emptied.contains(&Holder::Sink(sink)) {
                subscriber.lost_in = self.rollbacks.len() + 1;
            }
            if emptied.contains(&Holder::Sink(sink)) || missed.contains(&Holder::Sink(sink)) {
                restarted.push(sink);
            }
            if !period.is_empty() {
                subscriber.forgotten.extend(subscriber.unreleased.drain());
            }
        }
        self.rollbacks.push(PastRollback { period, ended: at, is_forked: loss.is_forked, restarted });
    }

    pub(super) fn sent(&mut self, at: u64, message: Message, findings: &mut Findings) {
        let fates = &mut self.publishers[message.publisher].fates;
        debug_assert_eq!(fates.len() as u64, message.number, "each publisher numbers its messages without gaps");
        fates.push(Fate { sent: at, rollbacks: self.rollbacks.len(), ..Fate::default() });
        findings.published += 1;
    }

    pub(super) fn repeated(&mut self, at: u64, message: Message) {
        if let Some(fate) = self.fate(message) {
            fate.retried = Some(at);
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
            subscriber.forgotten.clear();
        }
        let has_session = subscriber.sink.kind != SinkKind::Live && !subscriber.sink.kind.reads_stream();
        std::mem::replace(&mut subscriber.known, true) && !session_present && has_session
    }

    pub(super) fn released(&mut self, at: u64, sink: usize, packet_id: u16) {
        let subscriber = &mut self.subscribers[sink];
        if let Some(message) = subscriber.unreleased.remove(&packet_id).or(subscriber.forgotten.remove(&packet_id))
            && let Some(seen) = subscriber.latest(message)
        {
            seen.exchange.stored = Some(at);
        }
    }

    /// Records a delivery. [`Self::judge_anomalies`] counts it as a violation if it is a duplicate or out of order.
    pub(super) fn delivered(&mut self, at: u64, delivery: &Delivery, findings: &mut Findings) {
        let Delivery { sink, message, qos, dup, packet_id } = *delivery;
        let subscriber = &mut self.subscribers[sink];
        let (source, kind) = (self.publishers[message.publisher].source, subscriber.sink.kind);
        let granted = if kind.reads_stream() { 1 } else { source.qos };
        let Some(fate) = self.publishers[message.publisher]
            .fates
            .get(message.number as usize)
            .copied()
            .filter(|_| qos == granted && subscriber.sink.publishers.contains(&message.publisher))
        else {
            findings.phantom += 1;
            findings.example("phantom", || format!("nobody published this message for the subscriber: {delivery:?}"));
            return;
        };
        let holder = match qos {
            2 => subscriber.unreleased.insert(packet_id, message).or(subscriber.forgotten.remove(&packet_id)),
            _ => None,
        };
        let holder = holder.and_then(|holder| *subscriber.latest(holder));
        let exchange = Exchange { delivered: at, stored: (qos < 2).then_some(at) };
        let now = Seen { connection: subscriber.connection, faults: self.faults, packet_id, exchange };
        let before = subscriber.latest(message).replace(now);
        let mut suspect = |kind, what: &str, earlier: Option<Seen>| {
            let after = earlier.map_or(String::new(), |earlier| format!(" after {earlier:?}"));
            let description = format!("{what}: {delivery:?} at {:.3} s{after}", at as f64 / 1e9);
            let earlier = earlier.filter(|it| it.connection != now.connection).map(|it| it.exchange);
            self.anomalies.push(Anomaly { kind, description, sink, sent: fate.sent, retried: fate.retried, earlier });
        };
        let Some(previous) = before else {
            if holder.is_some() {
                suspect(AnomalyKind::HeldPacketId, "the packet id still belongs to another message", holder);
            }
            findings.delivered += 1;
            if let Some(last) = subscriber.overtaken_by(message, source, fate) {
                suspect(AnomalyKind::Reordered, &format!("this message arrived after message {last}"), None);
            }
            return;
        };
        // P3: a stream delivers at least once, without DUP.
        if kind.reads_stream() {
            if kind == SinkKind::Reader && source.qos == 2 && previous.connection == now.connection {
                suspect(AnomalyKind::Qos2Duplicate, "twice in the stream", before);
            }
            return;
        }
        // If the previous session ended with its connection, an equal packet id is a coincidence.
        let same_session = kind != SinkKind::Live || previous.connection == now.connection;
        if qos > 0 && previous.packet_id == packet_id && same_session && !dup && (holder.is_some() || qos == 1) {
            suspect(AnomalyKind::MissingDup, "message repeated without DUP", before);
        }
        // P3 allows a QoS 1 duplicate as a redelivery, or after the publisher has retried.
        let explained =
            previous.connection != now.connection || previous.faults != now.faults || fate.retried.is_some();
        if holder.is_some() || (qos == 1 && explained) {
            findings.explained_duplicates += 1;
        } else if qos == 2 && kind == SinkKind::Live {
            suspect(AnomalyKind::Qos2LiveDuplicate, "delivered twice", before);
        } else if qos == 2 {
            suspect(AnomalyKind::Qos2Duplicate, "delivered twice", before);
        } else {
            suspect(AnomalyKind::Qos1Duplicate, "repeated without cause", before);
        }
    }

    /// Counts the duplicate and reordered deliveries that no past rollback excuses.
    pub(super) fn judge_anomalies(&mut self, findings: &mut Findings) {
        self.anomalies.drain(..).for_each(|anomaly| anomaly.judge(&self.rollbacks, findings));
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
        let missing: Vec<_> = own.chain(shared).collect();
        let time = |at: Option<u64>| at.map_or("never".to_owned(), |at| format!("at {:.3} s", at as f64 / 1e9));
        for (who, message) in &missing {
            findings.lost += 1;
            findings.example("lost", || {
                let Fate { sent, retried, acked, .. } = *self.fate_of(*message);
                let ([sent, retried, acked], all) = ([Some(sent), retried, acked].map(time), missing.len());
                let same = missing.iter().filter(|(_, other)| other == message).count();
                format!(
                    "{who} never received {message:?}: sent {sent}, retried {retried}, acknowledged {acked}; {same} of \
                     the {all} missing deliveries are of this message"
                )
            });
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

    /// Returns the times at which the messages were acknowledged that the consumer group has not received.
    pub(super) fn owed_to_group(&self) -> impl Iterator<Item = u64> {
        let group = self.subscribers.iter().position(|subscriber| subscriber.sink.kind == SinkKind::Workers);
        group.into_iter().flat_map(|group| self.missing_at(group)).filter_map(|message| self.fate_of(message).acked)
    }

    fn fate_of(&self, message: Message) -> &Fate {
        &self.publishers[message.publisher].fates[message.number as usize]
    }

    fn fate(&mut self, message: Message) -> Option<&mut Fate> {
        self.publishers[message.publisher].fates.get_mut(message.number as usize)
    }

    /// Returns the messages of a publisher that a session must get, if it was last lost in the rollback `lost_in`.
    fn due_from(&self, publisher: usize, lost_in: usize) -> impl Iterator<Item = Message> {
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
