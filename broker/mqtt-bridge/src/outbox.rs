//! Messages that the bridge has received from one broker, and not acknowledged yet. Chooses the next one to send.
//!
//! A message stays here until the other broker has accepted it or can never accept it, also across reconnects to that
//! broker. After a failure, the affected messages are resent one at a time, before any new one.

use crate::pace::{Pace, WINDOW_MAX};
use crate::suspects::{Blame, Precedents, STRIKES_MAX, Trial, size};
use base_types::{PacketId, QoS, TopicName};
use mqtt_codec::Publish;
use std::collections::{HashSet, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// Number and size of the messages above which those with QoS 0 are dropped. Those with QoS 1 are limited by the
/// Receive Maximum of the bridge, or before MQTT 5.0 by twice these values.
const MESSAGES_MAX: usize = 10_000;
const BYTES_MAX: usize = 64 << 20;
/// First pause after throttling.
const AFTER_THROTTLING: Duration = Duration::from_millis(100);
/// First pause after an unclear refusal, and after a control, so that a rate limit can't look like a bad message.
const BETWEEN_TRIES: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Waiting,
    /// In flight. The packet id is missing if the connection ended while the message was written.
    Sent(Option<PacketId>),
    Accepted,
    Skipped,
}

pub(crate) struct Entry {
    /// Message with its topic at the receiving broker, and its packet id at the sending one.
    pub(crate) message: Publish,
    /// Topic at the sending broker.
    pub(crate) source: Option<TopicName>,
    /// Mark by which the bridge would recognize the message if it came back.
    pub(crate) loop_mark: Option<u64>,
    received: Instant,
    state: State,
    is_retry: bool,
    /// Number of failures with [`Blame::MessageOrAccess`] while the message was sent alone.
    denials: u32,
    /// Number of failures as a control.
    failures: u32,
    /// Whether this is a copy of a finished message, which only serves as a control.
    is_spare: bool,
}

impl Entry {
    /// Returns the topic at the receiving broker, if the message is retained there.
    pub(crate) fn retained_topic(&self) -> Option<&TopicName> {
        self.message.topic.as_ref().filter(|_| self.message.retain)
    }

    pub(crate) fn new(message: Publish, source: Option<TopicName>, loop_mark: Option<u64>) -> Self {
        let received = Instant::now();
        Self {
            message,
            source,
            loop_mark,
            received,
            state: State::Waiting,
            is_retry: false,
            denials: 0,
            failures: 0,
            is_spare: false,
        }
    }

    /// Returns the rest of an expiry interval, or `None` if the message has waited for too long.
    pub(crate) fn left_of(&self, seconds: u32) -> Option<u32> {
        let waited = u32::try_from(self.received.elapsed().as_secs()).unwrap_or(u32::MAX);
        // Mosquitto takes an interval of 0 for no expiry, so waiting must not produce one.
        seconds.checked_sub(waited).filter(|left| *left > 0 || waited == 0)
    }

    fn has_yet_to_pass(&self) -> bool {
        let is_alive = || self.message.message_expiry_interval.is_none_or(|seconds| self.left_of(seconds).is_some());
        self.is_in_flight() || self.state == State::Waiting && is_alive()
    }

    fn is_in_flight(&self) -> bool {
        matches!(self.state, State::Sent(_))
    }

    fn is_finished(&self) -> bool {
        matches!(self.state, State::Accepted | State::Skipped)
    }
}

/// Message to send next.
#[derive(Clone, Copy)]
pub(crate) struct Turn {
    pub(crate) at: usize,
    /// Whether nothing else is sent until the broker responds, so that a failure can only be due to this message.
    pub(crate) is_alone: bool,
}

pub(crate) struct Outbox {
    /// Messages in the order of their arrival, in which they are acknowledged too [MQTT-4.6.0-2].
    entries: VecDeque<Entry>,
    bytes: usize,
    in_flight: usize,
    /// Whether the message in flight was sent alone.
    is_alone: bool,
    trial: Trial,
    /// Suspect that the sending broker is about to deliver again, with its trial so far. Without this and
    /// [`Self::culprit`], two bad messages in opposite directions would end each other's trials forever.
    adjourned: Option<(Publish, Trial)>,
    /// Last message that was given up after a trial. Its acknowledgement may not have reached the sending broker.
    culprit: Option<Publish>,
    precedents: Precedents,
    /// Last accepted message that has left the outbox.
    last_accepted: Option<Publish>,
    /// Size of the largest message that the broker has accepted.
    largest: usize,
    /// Number of messages that have left the outbox.
    finished: u64,
    pub(crate) pace: Pace,
}

impl Outbox {
    pub(crate) fn new(pace: Pace) -> Self {
        let (entries, trial, adjourned, culprit, precedents) = Default::default();
        Self {
            entries,
            bytes: 0,
            in_flight: 0,
            is_alone: false,
            trial,
            adjourned,
            culprit,
            precedents,
            last_accepted: None,
            largest: 0,
            finished: 0,
            pace,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.entries.len() >= MESSAGES_MAX || self.bytes >= BYTES_MAX
    }

    /// Returns whether messages with QoS 1 have used up the room that those with QoS 0 leave them.
    pub(crate) fn is_overfull(&self) -> bool {
        self.entries.len() >= 2 * MESSAGES_MAX || self.bytes >= 2 * BYTES_MAX
    }

    /// Returns whether the sending broker waits for a PUBACK.
    pub(crate) fn owes_puback(&self) -> bool {
        self.entries.iter().any(|entry| entry.message.packet_id.is_some())
    }

    pub(crate) fn finished(&self) -> u64 {
        self.finished
    }

    /// Returns whether the oldest message has failed, and has not passed since.
    pub(crate) fn is_retrying(&self) -> bool {
        self.entries.front().is_some_and(|oldest| oldest.is_retry)
    }

    pub(crate) fn entry(&self, at: usize) -> &Entry {
        &self.entries[at]
    }

    pub(crate) fn in_flight(&self, packet_id: PacketId) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.state == State::Sent(Some(packet_id)))
    }

    /// Returns whether a retained message with this topic at the sending broker has yet to pass.
    pub(crate) fn holds_retained(&self, source: &TopicName) -> bool {
        self.entries.iter().any(|it| it.message.retain && it.source.as_ref() == Some(source) && it.has_yet_to_pass())
    }

    pub(crate) fn push(&mut self, mut entry: Entry) {
        let Publish { dup, topic, payload, .. } = &entry.message;
        let repeats = |earlier: &Publish| *dup && (&earlier.topic, &earlier.payload) == (topic, payload);
        if self.culprit.as_ref().is_some_and(repeats) && self.precedents.cover(&entry.message) {
            entry.state = State::Skipped;
        } else if let Some((_, trial)) = self.adjourned.take().filter(|it| self.entries.is_empty() && repeats(&it.0)) {
            (entry.is_retry, self.trial) = (true, trial);
        }
        self.bytes += size(&entry.message);
        self.entries.push_back(entry);
    }

    /// Adds a message that is only acknowledged, in its turn.
    pub(crate) fn push_skipped(&mut self, message: Publish) {
        if message.packet_id.is_some() {
            self.push(Entry { state: State::Skipped, ..Entry::new(message, None, None) });
        }
    }

    /// Removes the oldest message if it can be acknowledged to the sending broker.
    pub(crate) fn pop_finished(&mut self) -> Option<Publish> {
        let is_accepted = self.entries.front().filter(|oldest| oldest.is_finished())?.state == State::Accepted;
        self.trial = Trial::default();
        let message = self.remove(0)?;
        if is_accepted {
            self.last_accepted = Some(message.clone());
        }
        if self.entries.front().is_some_and(|next| next.is_spare && !next.is_in_flight()) {
            self.remove(0);
        }
        Some(message)
    }

    /// Adds the last accepted message as a control if oversized messages may fill the whole window, because the sending
    /// broker then delivers no other one.
    fn add_spare_control(&mut self) {
        let is_needed = self.trial.takes_any_control()
            && self.entries.len() >= WINDOW_MAX
            && size(&self.entries[0].message) > self.largest
            && !self.entries.iter().any(|entry| entry.state == State::Accepted || entry.is_spare);
        let Some(last) = self.last_accepted.as_ref().filter(|_| is_needed) else { return };
        // It must neither replace a newer retained message, nor outlive its expiry.
        if last.message_expiry_interval.is_none() {
            let message = Publish { packet_id: None, retain: false, ..last.clone() };
            self.bytes += size(&message);
            self.entries.insert(1, Entry { state: State::Accepted, is_spare: true, ..Entry::new(message, None, None) });
        }
    }

    fn remove(&mut self, at: usize) -> Option<Publish> {
        let message = self.entries.remove(at)?.message;
        (self.bytes, self.finished) = (self.bytes - size(&message), self.finished + 1);
        Some(message)
    }

    /// Returns the message that may be sent now. `is_quiet` says whether the broker has responded to all SUBSCRIBEs,
    /// which could end the connection too.
    pub(crate) fn next(&self, is_quiet: bool) -> Option<Turn> {
        if self.is_alone || Instant::now() < self.pace.not_before() {
            return None;
        }
        let at = self.entries.iter().take(WINDOW_MAX).position(|entry| entry.state == State::Waiting)?;
        let entry = &self.entries[at];
        if !entry.is_retry && !self.precedents.cover(&entry.message) {
            return (at < self.pace.window()).then_some(Turn { at, is_alone: false });
        }
        let control = (at == 0 && self.trial.wants_control()).then(|| self.control()).flatten();
        (is_quiet && self.in_flight == 0).then_some(Turn { at: control.unwrap_or(at), is_alone: true })
    }

    /// Chooses a control for the trial of the oldest message. Prefers one that is neither a duplicate, nor overtakes an
    /// earlier message of its topic.
    fn control(&self) -> Option<usize> {
        let suspect = &self.entries.front()?.message;
        let may_be_too_large = size(suspect) > self.largest;
        let mut pending = HashSet::from([&suspect.topic]);
        let candidates = self.entries.iter().enumerate().take(2 * WINDOW_MAX).skip(1).filter_map(|(at, entry)| {
            let message = &entry.message;
            match entry.state {
                // The newest accepted message is the one whose duplicate changes no order.
                State::Accepted => Some(((0, !self.trial.wants_proven_control(), false, usize::MAX - at), at)),
                State::Waiting => {
                    let overtakes = !pending.insert(&message.topic);
                    let differs = may_be_too_large && size(message) < size(suspect);
                    let rank = (entry.failures, self.trial.wants_proven_control(), overtakes, at);
                    (!overtakes || differs || self.trial.takes_any_control()).then_some((rank, at))
                }
                State::Sent(_) | State::Skipped => None,
            }
        });
        candidates.min().map(|(_, at)| at)
    }

    /// Records that a message was sent with QoS 1.
    pub(crate) fn sent(&mut self, turn: Turn, packet_id: Option<PacketId>) {
        self.entries[turn.at].state = State::Sent(packet_id);
        (self.in_flight, self.is_alone) = (self.in_flight + 1, turn.is_alone);
        self.pace.sent(true);
    }

    /// Records that a message was sent with QoS 0.
    pub(crate) fn sent_unconfirmed(&mut self, turn: Turn) {
        self.pace.sent(false);
        self.skip(turn.at);
    }

    /// Gives up a message that is not in flight.
    pub(crate) fn skip(&mut self, at: usize) {
        self.entries[at].state = State::Skipped;
        if at == 0 {
            self.trial = Trial::default();
        } else if self.entries[at].message.packet_id.is_none() {
            self.remove(at);
        }
    }

    /// Returns the position of the message to which a PUBACK belongs, and whether it was sent alone. The caller passes
    /// it to [`Self::accepted`] or [`Self::refused`].
    pub(crate) fn answered(&mut self, packet_id: PacketId) -> Option<Turn> {
        let at = self.entries.iter().position(|entry| entry.state == State::Sent(Some(packet_id)))?;
        self.in_flight -= 1;
        if !self.entries.iter().take(at).any(Entry::is_in_flight) {
            self.pace.oldest_answered(self.in_flight > 0);
        }
        Some(Turn { at, is_alone: std::mem::take(&mut self.is_alone) })
    }

    pub(crate) fn accepted(&mut self, Turn { at, is_alone }: Turn) {
        self.entries[at].state = State::Accepted;
        self.precedents.accepted(&self.entries[at].message);
        self.largest = self.largest.max(size(&self.entries[at].message));
        self.pace.accepted();
        if !is_alone {
            return;
        }
        if at > 0 {
            self.trial.control_ended(true);
            self.pace.pause(BETWEEN_TRIES);
        }
        // Messages that have overtaken this one are sent again, so that the newest one of the topic arrives last.
        let topic = self.entries[at].message.topic.clone();
        for later in self.entries.iter_mut().skip(at + 1).take(2 * WINDOW_MAX) {
            if later.state == State::Accepted && later.message.topic == topic {
                (later.state, later.is_retry) = (State::Waiting, true);
            }
        }
    }

    /// Records a PUBACK with an error. Returns whether the message is given up.
    pub(crate) fn refused(&mut self, turn: Turn, blame: Blame) -> bool {
        if blame == Blame::Message {
            self.skip(turn.at);
            return true;
        }
        self.pace.back_off(if blame == Blame::Broker { AFTER_THROTTLING } else { BETWEEN_TRIES });
        self.failed(turn, blame)
    }

    /// Records the end of the connection to the receiving broker. Returns the message that is given up for causing it.
    pub(crate) fn lost_receiver(&mut self, blame: Blame) -> Option<Publish> {
        let is_alone = std::mem::take(&mut self.is_alone);
        self.in_flight = 0;
        while let Some(at) = self.entries.iter().position(Entry::is_in_flight) {
            self.pace.interrupted();
            let message = self.entries[at].message.clone();
            if self.failed(Turn { at, is_alone }, blame) {
                return Some(message);
            }
        }
        None
    }

    /// Lets a message wait for another attempt. Returns `true` if it is given up instead.
    fn failed(&mut self, Turn { at, is_alone }: Turn, blame: Blame) -> bool {
        let entry = &mut self.entries[at];
        (entry.state, entry.is_retry) = (if entry.is_spare { State::Accepted } else { State::Waiting }, true);
        if is_alone && at > 0 {
            entry.failures = entry.failures.saturating_add(1);
            self.trial.control_ended(false);
        }
        let is_hopeless = is_alone
            && match blame {
                Blame::Message => true,
                Blame::MessageOrAccess => {
                    entry.denials += 1;
                    self.precedents.cover(&entry.message) || entry.denials >= STRIKES_MAX
                }
                Blame::Unclear => self.precedents.cover(&entry.message) || at == 0 && self.trial.suspect_failed(),
                Blame::Broker => false,
            };
        if is_hopeless {
            self.precedents.add(&entry.message);
            self.culprit = Some(entry.message.clone());
            self.skip(at);
        } else if is_alone && at == 0 && blame == Blame::Unclear {
            self.add_spare_control();
        }
        is_hopeless
    }

    /// Records the end of the connection to the sending broker, which will deliver its messages with QoS 1 again.
    pub(crate) fn lost_sender(&mut self) {
        if let Some(oldest) = self.entries.front().filter(|oldest| !oldest.is_in_flight()) {
            let trial = std::mem::take(&mut self.trial);
            self.adjourned = oldest.is_retry.then(|| (oldest.message.clone(), trial));
        }
        self.entries.retain(|it| it.is_in_flight() || it.state == State::Waiting && it.message.qos == QoS::AtMostOnce);
        self.entries.iter_mut().for_each(|entry| entry.message.packet_id = None);
        self.bytes = self.entries.iter().map(|entry| size(&entry.message)).sum();
    }
}
