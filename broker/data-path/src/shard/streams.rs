//! Serves subscriptions to streams: checks them, and sends their messages as fast as the client takes them.
//!
//! Each subscription has a [`Reader`] with its state, and a task (`follow`) that reads the stream for it.

mod follow;
mod metadata;
mod reader;
#[cfg(test)]
mod streams_test;

use super::connection::Conn;
use super::deliver::Frames;
use super::{Moment, Shard};
use crate::records::counters;
use crate::records::events::EventClient;
use base_types::{QoS, SubscriptionFilter};
use follow::Follower;
use management::model::EventKind;
use metadata::with_place;
use mqtt_auth::{Permissions, StreamDenial, StreamReading};
use mqtt_codec::{ReasonCode, Version};
use mqtt_session::{Delivery, SubscribeEntry, SubscribeOutcome};
use reader::Reader;
use std::cell::{Cell, RefCell, RefMut};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;
use stream_api::{Start, Subscription};
use tokio::sync::{Notify, oneshot};
use tracing::info;

/// Maximum number of subscriptions to streams on one connection. As many ended ones may wait for acknowledgements.
const READINGS_MAX: usize = 32;
/// Number of low bits in a ticket that count the messages of a subscription. The others name the subscription.
const MESSAGE_BITS: u32 = 48;

/// Subscriptions of a connection to streams.
#[derive(Default)]
pub(super) struct Readings {
    all: Vec<Reading>,
    next: u16,
    /// Tickets of the unacknowledged messages, the oldest first. The session limits their number.
    in_flight: VecDeque<u64>,
    /// Subscriptions of workers that the access rules have allowed before, but deny now.
    denied: Vec<SubscribeEntry>,
    /// Generation of the access rules with which all subscriptions were last compared.
    pub(super) generation: u64,
}

struct Reading {
    number: u16,
    entry: SubscribeEntry,
    shared: Rc<Shared>,
    /// Whether the access rules deny this subscription without a group. It keeps its position, which is stored nowhere.
    is_paused: bool,
}

/// State that the connection shares with the task of a subscription.
struct Shared {
    subscription: Subscription,
    reader: RefCell<Reader>,
    /// Wakes the task when there is room for more messages, or the subscription ends.
    wake: Notify,
}

/// Refusal of a subscription to a stream.
#[derive(Clone, Debug)]
pub(super) struct Refused {
    pub(super) outcome: SubscribeOutcome,
    pub(super) why: String,
}

impl Refused {
    fn new(reason: ReasonCode, why: impl ToString) -> Self {
        Self { outcome: SubscribeOutcome::Refused(reason), why: why.to_string() }
    }
}

/// Future outcome of a subscription to a stream.
pub(super) type Opening = oneshot::Receiver<Result<(), Refused>>;

impl Readings {
    /// Returns the reader that has sent the message with this ticket, and the number of the message there.
    fn sender(&self, ticket: u64) -> Option<(RefMut<'_, Reader>, u64)> {
        let reading = self.all.iter().find(|reading| u64::from(reading.number) == ticket >> MESSAGE_BITS)?;
        Some((reading.shared.reader.borrow_mut(), ticket % (1 << MESSAGE_BITS)))
    }

    /// Forgets a ticket. If it is the oldest, all subscriptions make progress, because their messages wait behind it.
    fn settle(&mut self, ticket: u64, now: Instant) {
        let Some(at) = self.in_flight.iter().position(|it| *it == ticket) else { return };
        self.in_flight.remove(at);
        if at == 0 {
            self.all.iter().for_each(|reading| reading.shared.reader.borrow_mut().extend_deadlines(now));
        }
    }

    /// Records that the client has acknowledged the message with this ticket.
    pub(super) fn acknowledge(&mut self, ticket: u64, now: Instant) {
        self.settle(ticket, now);
        if let Some((mut reader, number)) = self.sender(ticket) {
            reader.acknowledge(number, now);
        }
    }

    /// Records that the client has rejected the message with this ticket.
    pub(super) fn skip(&mut self, ticket: u64, now: Instant) {
        self.settle(ticket, now);
        if let Some((mut reader, number)) = self.sender(ticket) {
            reader.skip(number, now);
        }
    }
}

impl Reading {
    fn stop(&self, can_answer: bool, now: Instant) {
        self.shared.reader.borrow_mut().stop(can_answer, now);
        self.shared.wake.notify_one();
    }
}

impl Conn {
    pub(super) fn reads_streams(&self) -> bool {
        self.rare.as_ref().is_some_and(|rare| !rare.streams.all.is_empty())
    }

    /// Stops the readers whose topic filters the client no longer has.
    pub(super) fn stop_unsubscribed(&self, now: Instant) {
        let readings = self.rare.iter().flat_map(|rare| &rare.streams.all);
        for reading in readings.filter(|it| !self.subscriptions.filters.contains(&*it.entry.filter.to_text())) {
            reading.stop(self.is_open() && self.session.is_connected(), now);
        }
    }
}

/// Returns why the access rules don't let a client read a stream, if they don't.
fn denial(permissions: &Permissions, subscription: &Subscription, entry: &SubscribeEntry) -> Option<String> {
    let stream = StreamReading {
        right: subscription.right(),
        originals: subscription.rights_of_originals(),
        is_worker: subscription.group.is_some(),
    };
    Some(match permissions.stream_denial(&stream, &entry.filter, entry.options.qos)? {
        StreamDenial::Stream => format!("the access rules don't let the client subscribe to {}", stream.right),
        StreamDenial::Original => "the access rules deny the stream of which this one is a copy".to_owned(),
        StreamDenial::Filter => {
            "the access rules deny topics that match the filter, and a worker must get all of them".to_owned()
        }
    })
}

impl Shard {
    /// Begins to read a stream for a subscription. It takes the place of one with the same topic filter.
    pub(super) fn read_stream(self: &Rc<Self>, conn: &mut Conn, entry: &SubscribeEntry) -> Opening {
        let (outcome, opening) = oneshot::channel();
        let (Moment { now, wall }, me) = (self.moment(), conn.me);
        let (subscription, client) = match (self.check_stream(conn, entry), conn.identity.key()) {
            (Ok(subscription), Some(client)) => (subscription, client),
            (checked, _) => {
                drop(outcome.send(checked.map(drop)));
                return opening;
            }
        };
        // Without a group, only the reader knows the position, and no message may be lost [MQTT-3.8.4-4].
        let is_same = |it: &&mut Reading| it.entry.filter == entry.filter && it.shared.reader.borrow().is_open();
        if subscription.group.is_none()
            && let Some(reading) = conn.rare().streams.all.iter_mut().find(is_same)
        {
            (reading.entry.options, reading.is_paused) = (entry.options, false);
            drop(outcome.send(Ok(())));
            return opening;
        }
        if !conn.reads_streams() {
            // Only a persistent session counts its connections.
            let stored = conn.session.has_inbox().then_some(conn.attachment.order.number);
            let count = stored.unwrap_or_else(|| self.node.streams.count_connection(&client));
            conn.session.begin_streams((wall.0 << 3) | (count & 7));
        }
        let shared = Rc::new(Shared { subscription, reader: RefCell::default(), wake: Notify::new() });
        let readings = &mut conn.rare().streams;
        readings.denied.retain(|denied| denied.filter != entry.filter);
        readings.all.iter().filter(|it| it.entry.filter == entry.filter).for_each(|it| it.stop(true, now));
        while readings.all.iter().any(|reading| reading.number == readings.next) {
            readings.next = readings.next.wrapping_add(1);
        }
        let (number, entry) = (readings.next, SubscribeEntry { filter: entry.filter.detached(), ..*entry });
        readings.next = number.wrapping_add(1);
        readings.all.push(Reading { number, entry, shared: Rc::clone(&shared), is_paused: false });
        let shard = Rc::clone(self);
        self.spawn_for(me, async move {
            Follower { shard: Rc::clone(&shard), me, client, shared, since: Cell::new(Start::At(wall)) }
                .run(outcome)
                .await;
            if let Some(conn) = shard.find(me) {
                let mut conn_ref = conn.borrow_mut();
                conn_ref.rare().streams.all.retain(|reading| reading.number != number);
                shard.reserve_room(&mut conn_ref, shard.moment());
                shard.mark_dirty(&conn, &mut conn_ref);
            }
        });
        opening
    }

    /// Reads a stream for a stored subscription of a client that has connected again.
    pub(super) fn resume_stream(self: &Rc<Self>, conn: &mut Conn, entry: SubscribeEntry) {
        if self.pause_if_denied(conn, &entry) {
            return;
        }
        let (me, shard, opening) = (conn.me, Rc::clone(self), self.read_stream(conn, &entry));
        self.spawn_for(me, async move {
            if let (Ok(Err(refused)), Some(conn)) = (opening.await, shard.find(me)) {
                shard.report_refused_stream(&conn.borrow(), &entry.filter, &refused.why);
            }
        });
    }

    /// Stops the subscriptions that the access rules deny after a change, and resumes those that they allow again.
    pub(super) fn apply_rules_to_streams(self: &Rc<Self>, conn: &mut Conn) {
        let Some(readings) = conn.rare.as_mut().map(|rare| &mut rare.streams) else { return };
        let generation = conn.identity.permissions(&self.node.access).generation();
        if std::mem::replace(&mut readings.generation, generation) == generation {
            return;
        }
        let (paused, mut running) = (std::mem::take(&mut readings.denied), std::mem::take(&mut readings.all));
        for reading in running.iter_mut().filter(|reading| !reading.shared.reader.borrow().is_stopped()) {
            if reading.shared.subscription.group.is_none() {
                self.pause_in_place(conn, reading);
            } else if self.pause_if_denied(conn, &reading.entry) {
                reading.stop(true, self.node.clock.now());
            }
        }
        conn.rare().streams.all = running;
        for entry in paused {
            if conn.subscriptions.filters.contains(&*entry.filter.to_text()) {
                self.resume_stream(conn, entry);
            }
        }
    }

    /// Pauses or continues a subscription without a group, as the access rules demand.
    fn pause_in_place(self: &Rc<Self>, conn: &mut Conn, reading: &mut Reading) {
        let why = denial(conn.identity.permissions(&self.node.access), &reading.shared.subscription, &reading.entry);
        match (std::mem::replace(&mut reading.is_paused, why.is_some()), why) {
            (false, Some(why)) => self.report_refused_stream(conn, &reading.entry.filter, &why),
            (true, None) => self.flush_again(conn.me),
            _ => {}
        }
    }

    /// Returns whether the access rules deny a subscription that the client has. If so, keeps it for their next change.
    fn pause_if_denied(&self, conn: &mut Conn, entry: &SubscribeEntry) -> bool {
        let Some(Ok(subscription)) = Subscription::parse(&entry.filter, self.node.today().date()) else { return false };
        let Some(why) = denial(conn.identity.permissions(&self.node.access), &subscription, entry) else {
            return false;
        };
        self.report_refused_stream(conn, &entry.filter, &why);
        conn.rare().streams.denied.push(entry.clone());
        true
    }

    fn check_stream(&self, conn: &mut Conn, entry: &SubscribeEntry) -> Result<Subscription, Refused> {
        let invalid = |why: String| Refused::new(ReasonCode::TopicFilterInvalid, why);
        let today = self.node.today();
        let parsed = Subscription::parse(&entry.filter, today.date()).ok_or_else(|| invalid(String::new()))?;
        let mut subscription = parsed.map_err(|error| invalid(error.to_string()))?;
        subscription.start = today.start_at(subscription.start);
        if let Some(why) = denial(conn.identity.permissions(&self.node.access), &subscription, entry) {
            return Err(Refused::new(self.node.subscribe_denied, why));
        }
        // A stored subscription is resumed before CONNACK.
        if subscription.group.is_none() && (conn.session.has_inbox() || !conn.session.is_connected()) {
            let why = "a client without a group has no stored position, so it can't have a persistent session; name a \
                       group, or connect with a clean session";
            return Err(Refused::new(ReasonCode::ImplementationSpecificError, why));
        }
        let all = &conn.rare().streams.all;
        let others = all.iter().filter(|it| it.entry.filter != entry.filter && !it.shared.reader.borrow().is_stopped());
        if others.count() >= READINGS_MAX || all.len() >= 2 * READINGS_MAX {
            let why = format!("a connection can have at most {READINGS_MAX} subscriptions to streams");
            return Err(Refused::new(ReasonCode::QuotaExceeded, why));
        }
        Ok(subscription)
    }

    /// Logs and counts that a client can't read a stream.
    pub(super) fn report_refused_stream(&self, conn: &Conn, filter: &SubscriptionFilter, why: &str) {
        self.node.metrics.node().denied.inc(counters::STREAM);
        let client = conn.session.client_id().map_or("", |client| client.as_str());
        let (topic, text) =
            (filter.to_text(), format!("refused the subscription of client {client:?} to {filter}: {why}"));
        info!(client, "{text}");
        let who = EventClient { topic: &topic, ..conn.who() };
        self.node.events.record_client(self.node.calendar.wall(), EventKind::Denied, who, counters::STREAM, 1, text);
    }

    /// Sends the waiting messages of streams while the client has room for them. They follow the SUBACK.
    pub(super) fn send_streams(self: &Rc<Self>, conn: &mut Conn, at: Moment) {
        if !conn.reads_streams() || conn.subscriptions.pending > 0 {
            return;
        }
        // A worker must not skip a message that new rules deny, even before the node has announced them.
        let permissions = loop {
            self.apply_rules_to_streams(conn);
            let permissions = conn.identity.permissions(&self.node.access).clone();
            if permissions.generation() == conn.rare().streams.generation {
                break permissions;
            }
        };
        let mut readings = std::mem::take(&mut conn.rare().streams.all);
        // The subscriptions take turns in getting the room first.
        readings.rotate_left(1);
        readings
            .iter()
            .filter(|it| !it.is_paused)
            .for_each(|reading| self.send_stream(conn, at, reading, &permissions));
        conn.rare().streams.all = readings;
        self.reserve_room(conn, at);
    }

    /// Keeps other subscriptions from taking all room within the Receive Maximum while messages from streams wait.
    fn reserve_room(self: &Rc<Self>, conn: &mut Conn, at: Moment) {
        let are_waiting =
            conn.rare().streams.all.iter().any(|it| !it.is_paused && it.shared.reader.borrow().can_send());
        let mut actions = Vec::new();
        conn.session.reserve_for_streams(are_waiting, at.wall, &mut actions);
        if !actions.is_empty() {
            self.perform(conn, at, &mut actions, &mut Vec::new(), &mut Frames::new(1));
        }
    }

    fn send_stream(self: &Rc<Self>, conn: &mut Conn, at: Moment, reading: &Reading, permissions: &Permissions) {
        let (mut reader, options) = (reading.shared.reader.borrow_mut(), reading.entry.options);
        let (had_room, qos) = (reader.has_room(), options.qos.min(QoS::AtLeastOnce));
        let mut actions = Vec::new();
        while reader.can_send()
            && conn.session.has_room_for_stream(qos)
            && let Some((number, partition, record)) = reader.send()
        {
            let ticket = u64::from(reading.number) << MESSAGE_BITS | number;
            let is_sent = permissions.may_receive(&record.message.topic) && {
                let is_v5 = conn.session.version() == Some(Version::V5);
                let message = Arc::new(if is_v5 { with_place(partition, record) } else { record.message });
                let (retain, subscription_identifiers) =
                    (options.retain_as_published && message.retain, options.identifier.into_iter().collect());
                conn.session.stream(
                    at.wall,
                    Delivery { message, qos, retain, subscription_identifiers },
                    ticket,
                    &mut actions,
                )
            };
            if !is_sent {
                reader.skip(number, at.now);
            } else if qos == QoS::AtMostOnce {
                reader.acknowledge(number, at.now);
            } else {
                conn.rare().streams.in_flight.push_back(ticket);
            }
            self.perform(conn, at, &mut actions, &mut Vec::new(), &mut Frames::new(1));
        }
        if !had_room && reader.has_room() {
            reading.shared.wake.notify_one();
        }
    }
}
