//! Reads the queued messages of a client's stored session while the client is connected.

use super::window::Window;
use crate::Action;
use base_types::{MatchKind, QoS, SubscriptionFilter, SubscriptionOptions};
use inbox_api::{Entry, packet_id_of};
use mqtt_codec::Ack;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Minimum number of messages in one request to the stored queue.
const FETCH_MIN: usize = 16;
/// Maximum number of messages in one request to the stored queue.
const FETCH_MAX: usize = 256;

/// PUBREC for a message of an earlier connection that arrives before this connection has repeated the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EarlyAnswer {
    Received,
    /// The PUBREC has an error, which completes the exchange.
    Refused,
}

/// Reader for the message queue of a client's stored session. It also decides which messages may be sent.
///
/// The stored session contains a limit for sending, `sent_upto`: a message may be sent only if its sequence number is
/// lower. On the next connection, messages below the limit carry the DUP flag, because they may have been sent before.
/// To raise the limit, a commit saves a higher `sent_upto` in the stored session. Each commit allows many more
/// messages, so that sending rarely waits for a commit.
///
/// A QoS 2 message below the limit can't go to another member of its shared subscription. For such a member, the limit
/// therefore covers only messages that have been read. Otherwise it would cover those that are queued after this node
/// has failed.
#[derive(Debug)]
pub(crate) struct InboxReader {
    /// Sequence number from which the next messages are read.
    from_seq: u64,
    /// `true` if the queue may have messages that have not been read.
    more: bool,
    fetching: bool,
    /// `true` once the queue has had a message on this connection. Until then there is nothing to send, so the limit
    /// for sending (`sent_upto`) is not raised.
    stirred: bool,
    /// `true` once the client has had a shared subscription.
    is_member: bool,
    /// Highest QoS of the client's subscriptions. A job gets that of any subscription that matches it.
    highest_qos: QoS,
    pub(crate) ready: VecDeque<Entry>,
    /// Sequence number below which messages are sent with the DUP flag, because an earlier connection may have sent
    /// them.
    pub(crate) dup_below: u64,
    /// See [`inbox_api::Attached::forgotten_upto`].
    pub(crate) forgotten_upto: u64,
    /// Limit for sending (`sent_upto`) that is saved in the stored session. Messages with lower sequence numbers may be
    /// sent.
    pub(crate) reserved: u64,
    /// Limit for sending (`sent_upto`) in the latest commit, which may still be in progress. `reserved` gets this value
    /// when the commit is complete.
    requested: u64,
    /// Minimum distance between the sequence number of the next message to send and the limit `requested`. If the
    /// distance is shorter, the session commits a new limit at twice this minimum.
    ahead: u64,
    /// Answers that wait until their messages are read, by the sequence numbers of these.
    answers: BTreeMap<u64, EarlyAnswer>,
    /// Sequence numbers of the messages in `ready` that must not be sent; see [`Self::withhold`].
    withheld: BTreeSet<u64>,
    /// Whether the withheld messages stay in `ready` until the broker has confirmed its access rules.
    pub(crate) awaits_confirmation: bool,
}

impl InboxReader {
    /// Creates a reader for a queue of at most `queue` messages, of which at most `window` may be unacknowledged at a
    /// time.
    ///
    /// A full queue may drop old messages to make room for new ones. It never drops messages below the limit for
    /// sending (`sent_upto`), because they may have been sent. The reader therefore allows only a small part of a full
    /// queue to be sent before the next commit, so that the queue can drop the rest.
    pub(crate) fn new(first_seq: u64, sent_upto: u64, forgotten_upto: u64, window: u16, queue: u32) -> Self {
        let sent_upto = sent_upto.max(first_seq);
        Self {
            from_seq: first_seq,
            more: true,
            fetching: false,
            stirred: false,
            is_member: false,
            highest_qos: QoS::AtMostOnce,
            ready: VecDeque::new(),
            dup_below: sent_upto,
            forgotten_upto,
            reserved: sent_upto,
            requested: sent_upto,
            ahead: u64::from(u32::from(window).min(queue / 8).max(1)),
            answers: BTreeMap::new(),
            withheld: BTreeSet::new(),
            awaits_confirmation: false,
        }
    }

    /// Records a subscription of the client.
    pub(crate) fn note_subscription(&mut self, filter: &SubscriptionFilter, options: SubscriptionOptions) {
        if filter.stream().is_none() {
            self.is_member |= filter.kind() == MatchKind::Shared;
            self.highest_qos = self.highest_qos.max(options.qos);
        }
    }

    /// Keeps a PUBREC if it may answer a message that an earlier connection has sent, and returns whether it does.
    /// `next` is the sequence number of the next message to send. No QoS 2 message from `unsent` on was ever sent.
    pub(crate) fn keep_answer(&mut self, next: u64, unsent: u64, pub_rec: &Ack) -> bool {
        let distance = (u64::from(pub_rec.packet_id.get()) + 65_535 - u64::from(packet_id_of(next).get())) % 65_535;
        let is_kept = next + distance < self.dup_below.min(unsent) && !self.has_read_all();
        if is_kept {
            let answer = if pub_rec.reason_code.is_error() { EarlyAnswer::Refused } else { EarlyAnswer::Received };
            self.answers.insert(next + distance, answer);
        }
        is_kept
    }

    /// Marks a denied message if the client may hold its packet identifier, and returns whether it may.
    pub(crate) fn withhold(&mut self, entry: &Entry) -> bool {
        let may_be_held = entry.qos == QoS::ExactlyOnce && entry.seq < self.dup_below;
        if may_be_held {
            self.withheld.insert(entry.seq);
        }
        may_be_held
    }

    /// Keeps the withheld messages until a confirmation. Returns whether there are any, and none was awaited so far.
    pub(crate) fn await_confirmation(&mut self) -> bool {
        !self.withheld.is_empty() && !std::mem::replace(&mut self.awaits_confirmation, true)
    }

    pub(crate) fn is_unconfirmed(&self, seq: u64) -> bool {
        self.awaits_confirmation && self.withheld.contains(&seq)
    }

    pub(crate) fn take_withheld(&mut self, seq: u64) -> bool {
        self.withheld.remove(&seq)
    }

    pub(crate) fn take_answer(&mut self, seq: u64) -> Option<EarlyAnswer> {
        self.answers.remove(&seq)
    }

    /// Removes the answers whose messages are no longer in the queue. Returns those for which the client waits for
    /// PUBREL.
    pub(crate) fn take_needless_answers(&mut self, next: u64) -> impl Iterator<Item = u64> + use<> {
        let mut needless = std::mem::take(&mut self.answers);
        if !needless.is_empty() && !self.has_read_all() {
            self.answers = needless.split_off(&next);
        }
        needless.into_iter().filter_map(|(seq, answer)| (answer == EarlyAnswer::Received).then_some(seq))
    }

    pub(crate) fn has_read_all(&self) -> bool {
        !self.more && !self.fetching && self.ready.is_empty()
    }

    pub(crate) fn queued(&mut self) {
        self.more = true;
        self.stirred = true;
    }

    pub(crate) fn fetched(&mut self, entries: Vec<Entry>) {
        self.fetching = false;
        if entries.is_empty() {
            return;
        }
        self.more = true;
        self.stirred = true;
        self.ready.reserve_exact(entries.len());
        for entry in entries {
            if entry.seq >= self.from_seq {
                self.from_seq = entry.seq + 1;
                self.ready.push_back(entry);
            }
        }
    }

    /// Requests more messages from the queue once all messages that were read have been sent. If the queue has no more,
    /// the next request follows only after [`Event::Queued`](crate::Event::Queued).
    pub(crate) fn fetch(&mut self, window: &Window, out: &mut Vec<Action>) {
        if !self.ready.is_empty() {
            return;
        }
        // An empty list keeps no memory.
        self.ready = VecDeque::new();
        if self.more && !self.fetching {
            self.more = false;
            self.fetching = true;
            // Only a few messages are read while none can be sent, because thousands of clients may return at once.
            let max = if window.admits(window.next()) { usize::from(window.limit()) } else { 0 };
            out.push(Action::Fetch { from_seq: self.from_seq, max: max.clamp(FETCH_MIN, FETCH_MAX) });
        }
    }

    /// Returns a new limit for sending (`sent_upto`) to commit, or `None` if no commit is needed yet. `next` is the
    /// sequence number of the next message to send.
    pub(crate) fn reserve(&mut self, next: u64) -> Option<u64> {
        let takes_jobs = self.is_member && self.highest_qos == QoS::ExactlyOnce;
        let max = if takes_jobs { self.from_seq.max(self.dup_below) } else { u64::MAX };
        // A higher limit that is still being committed would raise `reserved` again.
        if self.requested > max && self.reserved == self.requested {
            (self.reserved, self.requested) = (max, max);
            return Some(max);
        }
        let next = self.ready.front().map_or(next, |entry| entry.seq).max(next);
        if !self.stirred || self.requested >= next.saturating_add(self.ahead).min(max) {
            return None;
        }
        self.requested = next.saturating_add(2 * self.ahead).min(max);
        Some(self.requested)
    }

    /// Returns the limit for sending (`sent_upto`) to commit when the connection ends: the sequence number after the
    /// last message that was sent. Without this commit, messages that were never sent would carry the DUP flag on the
    /// next connection.
    ///
    /// Returns `None` if no commit is needed. This is also the case if all queued messages were sent: when the client
    /// disconnects, the session store lowers `sent_upto` to the end of the queue.
    pub(crate) fn give_back(&self, next: u64) -> Option<u64> {
        self.exact_limit(next).filter(|_| !self.has_read_all())
    }

    /// Returns the sequence number after the last message that was sent, if the limit for sending is higher.
    pub(crate) fn exact_limit(&self, next: u64) -> Option<u64> {
        let exact = next.max(self.dup_below);
        (exact < self.requested).then_some(exact)
    }
}
