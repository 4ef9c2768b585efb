//! One direction of a bridge: maps the topics of its messages, sends them, and reports those that it leaves out.

use crate::bridge::{Incident, NAMES, Report, Reporter};
use crate::catch_up::Progress;
use crate::file::PassedTopic;
use crate::local_queue::LocalQueue;
use crate::loops::{self, Checked, Loops};
use crate::outbox::{Entry, Outbox, Turn};
use crate::overlap::Copies;
use crate::pace::Pace;
use crate::subscriptions::Subscriptions;
use crate::suspects::Blame;
use crate::topic_size::TopicSize;
use base_types::{PacketId, QoS, TopicName};
use mqtt_client::{Client, ClientError, Refusal};
use mqtt_codec::{Publish, ReasonCode, SubAck, has_acceptable_properties};
use std::fmt::Arguments;
use std::num::NonZeroU32;
use std::time::Duration;
use tokio::time::Instant;

/// Number of refusals without progress after which the direction counts as blocked.
const REFUSALS_MAX: u32 = 4;

/// Settings of the receiving broker.
#[derive(Clone, Copy)]
pub(crate) struct Destination {
    /// Whether messages keep their RETAIN flag.
    pub(crate) retains: bool,
    pub(crate) messages_per_sec: Option<NonZeroU32>,
    /// Whether the broker applies no access rules, so that only `topics` protects its topics that start with `$`.
    pub(crate) trusts_bridge: bool,
}

/// Cause of a log message that can repeat for every message.
#[derive(Clone, Copy)]
enum Frequent {
    Unwanted,
    Invalid,
    Overflow,
    Expired,
    Loop,
    Retry,
}

pub(crate) struct Way {
    /// Number of the sending broker.
    from: usize,
    topics: Vec<PassedTopic>,
    to: Destination,
    pub(crate) subscriptions: Subscriptions,
    outbox: Outbox,
    /// Packet id of the last message on the current connection to the sending broker.
    last_received: Option<PacketId>,
    copies: Copies,
    loops: Loops,
    /// The receiving broker accepts topics up to this size.
    accepted: TopicSize,
    /// Number of refusals since the last progress, and the reason of the latest.
    refusals: Option<(u32, String)>,
    /// Number of occurrences of each [`Frequent`].
    counts: [u64; 6],
    report: Reporter,
}

impl Way {
    /// Creates the direction of the messages from the broker `from`.
    pub(crate) fn new(from: usize, topics: Vec<PassedTopic>, to: Destination, report: Reporter) -> Self {
        Self {
            from,
            subscriptions: Subscriptions::new(&topics),
            topics,
            to,
            outbox: Outbox::new(Pace::new(to.messages_per_sec)),
            last_received: None,
            copies: Copies::default(),
            loops: Loops::default(),
            accepted: TopicSize::USUAL,
            refusals: None,
            counts: [0; 6],
            report,
        }
    }

    fn receiver(&self) -> &'static str {
        NAMES[1 - self.from]
    }

    /// Counts an occurrence, and returns a text for some of them, so that they don't fill the log.
    fn sometimes(&mut self, cause: Frequent, text: Arguments<'_>) -> Option<String> {
        let count = &mut self.counts[cause as usize];
        *count += 1;
        count.is_power_of_two().then(|| format!("{text}; so far: {count}"))
    }

    fn left_out_often(&mut self, cause: Frequent, message: &Publish, why: Arguments<'_>) {
        let text = self.sometimes(cause, format_args!("left out a message with the topic {:?}, {why}", topic(message)));
        (self.report)(Report::LeftOut(text));
    }

    fn left_out(&self, message: &Publish, why: Arguments<'_>) {
        (self.report)(Report::LeftOut(Some(format!("left out a message with the topic {:?}: {why}", topic(message)))));
    }

    pub(crate) fn is_full(&self) -> bool {
        self.outbox.is_full()
    }

    pub(crate) fn is_overfull(&self) -> bool {
        self.outbox.is_overfull()
    }

    pub(crate) fn owes_puback(&self) -> bool {
        self.outbox.owes_puback()
    }

    pub(crate) fn progress(&self) -> Progress {
        let is_idle = self.outbox.is_empty() && self.subscriptions.is_quiet();
        Progress { finished: self.outbox.finished(), is_idle }
    }

    /// Returns whether a message has failed, and has not passed since.
    pub(crate) fn is_retrying(&self) -> bool {
        self.outbox.is_retrying()
    }

    /// Returns the reason of the receiving broker if it keeps refusing messages.
    pub(crate) fn lasting_refusal(&self) -> Option<&str> {
        let (count, why) = self.refusals.as_ref()?;
        (*count >= REFUSALS_MAX && self.is_retrying()).then_some(why.as_str())
    }

    /// Returns why messages don't pass although both brokers are connected.
    pub(crate) fn obstacle(&self) -> Option<String> {
        let refused =
            self.lasting_refusal().map(|why| format!("the {} broker refuses messages for now: {why}", self.receiver()));
        refused.or_else(|| Some(format!("the {} broker refused {}", NAMES[self.from], self.subscriptions.refusal()?)))
    }

    /// Returns the times at which this direction has something to do.
    pub(crate) fn timers(&self) -> impl Iterator<Item = Instant> {
        let pace = &self.outbox.pace;
        let sending = [pace.due(), (!self.outbox.is_empty()).then(|| pace.not_before())];
        sending.into_iter().chain(self.subscriptions.timers()).flatten()
    }

    /// Extends the deadline for a PUBACK by a time in which the bridge could not read it.
    pub(crate) fn excuse(&mut self, time: Duration) {
        self.outbox.pace.excuse(time);
    }

    pub(crate) fn lost_sender(&mut self) {
        self.subscriptions.disconnected();
        self.outbox.lost_sender();
        (self.last_received, self.copies) = Default::default();
    }

    /// Learns from the end of the connection to the receiving broker. `is_quiet` says whether that broker had responded
    /// to all SUBSCRIBEs. Returns whether the cause is removed.
    pub(crate) fn lost_receiver(&mut self, error: &ClientError, is_quiet: bool) -> bool {
        self.refusals = None;
        if matches!(error, ClientError::Disconnected(ReasonCode::TopicNameInvalid, _)) {
            // From now on, the bridge finds out the limit of this broker without losing the connection again.
            self.accepted = TopicSize::default();
        }
        let culprit = self.outbox.lost_receiver(if is_quiet { Blame::of(error) } else { Blame::Broker });
        let name = self.receiver();
        culprit
            .inspect(|it| self.left_out(it, format_args!("the {name} broker disconnects whenever it is sent")))
            .is_some()
    }

    pub(crate) fn subscribed(&mut self, suback: &SubAck) {
        for filter in self.subscriptions.answered(suback) {
            let (name, filter) = (NAMES[self.from], filter.as_str());
            let text = format!("the {name} broker grants only QoS 0 for {filter:?}, so messages can be lost");
            (self.report)(Report::Warning(text));
        }
    }

    /// Returns the topic at the receiving broker for one at the sending broker.
    fn target(&self, source: &TopicName) -> Option<TopicName> {
        self.topics.iter().find_map(|passed| {
            let is_unnamed = |target: &TopicName| target.is_system() && passed.begins_with_wildcard();
            passed.target(source).filter(|target| !(self.to.trusts_bridge && is_unnamed(target)))
        })
    }

    /// Returns whether a retained message has yet to pass from the topic `source` to the topic `target`.
    pub(crate) fn will_retain(&self, source: &TopicName, target: &TopicName, queue: Option<&dyn LocalQueue>) -> bool {
        let is_queued = || queue.is_some_and(|queue| queue.has_retained(source, self.last_received));
        self.target(source).as_ref() == Some(target) && (self.outbox.holds_retained(source) || is_queued())
    }

    /// Adds a message that the sending broker has delivered. `is_taken` gets its topics at both brokers, and returns
    /// whether the receiving one has a retained message that must not be replaced.
    pub(crate) fn add(&mut self, mut message: Publish, is_taken: impl FnOnce(&TopicName, &TopicName) -> bool) {
        self.last_received = message.packet_id.or(self.last_received);
        if self.subscriptions.are_named_by(&message) && self.copies.is_copy(&message) {
            return self.outbox.push_skipped(message);
        }
        // The session can still have a subscription from an earlier version of the file.
        let Some(target) = message.topic.as_ref().and_then(|topic| self.target(topic)) else {
            let is_listed = |topic: &TopicName| self.topics.iter().any(|passed| passed.target(topic).is_some());
            let why = match message.topic.as_ref().is_some_and(is_listed) {
                true => "whose local topic starts with `$`, and therefore needs its own entry in `topics`",
                false => "which is no longer in `topics`",
            };
            self.left_out_often(Frequent::Unwanted, &message, format_args!("{why}"));
            return self.outbox.push_skipped(message);
        };
        if !has_acceptable_properties(&message) {
            let why = "whose response topic or payload format is invalid, or whose properties are too many or too long";
            self.left_out_often(Frequent::Invalid, &message, format_args!("{why}"));
            return self.outbox.push_skipped(message);
        }
        let Checked::Passes(loop_mark) = self.loops.check(&message) else {
            let why =
                "which has come back in a loop. Remove one of the bridges that forward it, or change its `topics`";
            self.left_out_often(Frequent::Loop, &message, format_args!("{why}"));
            (self.report)(Report::Incident(Incident::Loop));
            return self.outbox.push_skipped(message);
        };
        if self.outbox.is_full() && message.qos == QoS::AtMostOnce {
            let name = self.receiver();
            let why = format_args!("because it has QoS 0, and the {name} broker is disconnected or too slow");
            return self.left_out_often(Frequent::Overflow, &message, why);
        }
        // Otherwise the two brokers would swap their retained messages.
        message.retain =
            message.retain && self.to.retains && !message.topic.as_ref().is_some_and(|it| is_taken(it, &target));
        let source = message.topic.replace(target);
        self.outbox.push(Entry::new(message, source, loop_mark));
    }

    /// Acknowledges the finished messages to the sending broker, if it is connected.
    pub(crate) async fn acknowledge(&mut self, mut from: Option<&mut Client>) -> Result<(), ClientError> {
        while let Some(message) = self.outbox.pop_finished() {
            self.refusals = None;
            if let Some(from) = &mut from {
                from.acknowledge(&message).await?;
            }
        }
        Ok(())
    }

    /// Sends the next message to the receiving broker if it may be sent now, and returns whether there was one.
    /// `retained` gets the topic of a retained message for which no PUBACK will come.
    ///
    /// # Errors
    /// Fails if the connection is lost, or a PUBACK is overdue.
    pub(crate) async fn send(
        &mut self,
        to: &mut Client,
        is_quiet: bool,
        now: Instant,
        retained: impl FnOnce(&TopicName),
    ) -> Result<bool, ClientError> {
        if let Some(deadline) = self.outbox.pace.overdue(now) {
            return Err(ClientError::NoResponse("PUBACK", deadline.as_secs()));
        }
        let Some(turn) = self.outbox.next(is_quiet).filter(|_| to.has_room()) else { return Ok(false) };
        let Some(passed) = self.outgoing(turn, to) else {
            let message = self.outbox.entry(turn.at).message.clone();
            self.left_out_often(Frequent::Expired, &message, format_args!("which has expired"));
            self.outbox.skip(turn.at);
            return Ok(true);
        };
        let marked = self.outbox.entry(turn.at).loop_mark.filter(|_| !turn.is_alone);
        let sent =
            match marked.map(|mark| Publish { forwarded: loops::marked(&passed.forwarded, mark), ..passed.clone() }) {
                None => to.publish(passed).await,
                Some(marked) => match to.publish(marked).await {
                    Err(ClientError::TooLarge { .. }) => to.publish(passed).await,
                    sent => sent,
                },
            };
        match sent {
            Ok(None) => {
                if let Some(topic) = self.outbox.entry(turn.at).retained_topic() {
                    retained(topic);
                }
                self.outbox.sent_unconfirmed(turn);
            }
            Ok(packet_id) => self.outbox.sent(turn, packet_id),
            Err(error @ (ClientError::TooLarge { .. } | ClientError::NotExpressible(_))) => {
                self.left_out(&self.outbox.entry(turn.at).message, format_args!("{error}"));
                self.outbox.skip(turn.at);
            }
            Err(error) => {
                // The broker may end the connection while it reads a message that is too large for it.
                self.outbox.sent(turn, None);
                return Err(error);
            }
        }
        Ok(true)
    }

    /// Returns the PUBLISH for the receiving broker, or `None` if the message has expired.
    fn outgoing(&self, turn: Turn, to: &Client) -> Option<Publish> {
        let entry @ Entry { message, .. } = self.outbox.entry(turn.at);
        let message_expiry_interval = match message.message_expiry_interval {
            Some(seconds) => Some(entry.left_of(seconds)?),
            None => None,
        };
        // If a broker refuses a topic, it refuses only the message with QoS 1, but ends the connection after one with
        // QoS 0. So the first message with a larger topic than before has QoS 1.
        let is_larger = self.accepted_with(message) != self.accepted;
        let qos = if is_larger || turn.is_alone { QoS::AtLeastOnce } else { message.qos.min(QoS::AtLeastOnce) };
        Some(Publish {
            dup: false,
            // A broker ends the connection if a message has what its CONNACK excludes.
            qos: qos.min(to.qos_max()),
            retain: message.retain && to.takes_retained(),
            packet_id: None,
            message_expiry_interval,
            subscription_identifiers: Vec::new(),
            ..message.clone()
        })
    }

    fn accepted_with(&self, message: &Publish) -> TopicSize {
        message.topic.as_ref().map_or(self.accepted, |topic| TopicSize::of(topic).max(self.accepted))
    }

    /// Returns the topic at the receiving broker of the message in flight with this packet id, if it is retained.
    pub(crate) fn retained_in_flight(&self, packet_id: PacketId) -> Option<&TopicName> {
        self.outbox.in_flight(packet_id)?.retained_topic()
    }

    /// Handles a PUBACK of the receiving broker.
    pub(crate) fn answered(&mut self, packet_id: PacketId, refusal: Option<Refusal>) {
        let Some(turn) = self.outbox.answered(packet_id) else { return };
        let message = &self.outbox.entry(turn.at).message;
        if !matches!(refusal, Some(Refusal { code: ReasonCode::TopicNameInvalid, .. })) {
            self.accepted = self.accepted_with(message);
        }
        let Some(refusal) = refusal else { return self.outbox.accepted(turn) };
        let (message, name, why) = (message.clone(), self.receiver(), &refusal.text);
        if self.outbox.refused(turn, Blame::of_refusal(&refusal)) {
            return self.left_out(&message, format_args!("the {name} broker refused it: {why}"));
        }
        let count = self.refusals.take().map_or(0, |(count, _)| count).saturating_add(u32::from(turn.is_alone));
        let advice = match refusal.code {
            ReasonCode::QuotaExceeded => {
                "If its storage quota or disk is full, raise the quota or free space; if it limits the rate, set \
                 `maxMessagesPerSec`"
            }
            _ => "See the log of that broker",
        };
        let text = format_args!("the {name} broker refused a message for now, so it is sent again: {why}. {advice}");
        if let Some(text) = self.sometimes(Frequent::Retry, text) {
            (self.report)(Report::Warning(text));
        }
        self.refusals = Some((count, refusal.text));
    }
}

fn topic(message: &Publish) -> &str {
    message.topic.as_ref().map_or("", TopicName::as_str)
}
