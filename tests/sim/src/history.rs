//! Record of a simulation: the packets of its clients and the leaders of its Raft groups. The invariants read only this
//! record, which also contains the final state of the replicas.

use crate::scenario::Mode;
use base_kv_api::balance::{ReplicaView, Role};
use base_kv_api::recovery::RecoveryReport;
use base_kv_api::{RangeId, ReplicaId};
use base_types::QoS;
use inbox_api::SessionVersion;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Identity of a message: its publisher and number.
pub type MessageId = (usize, u64);

/// Record of a simulation.
pub struct History {
    /// Messages that publishers sent.
    pub published: BTreeMap<MessageId, Published>,
    /// Subscriptions by subscriber.
    pub subscriptions: BTreeMap<String, Vec<Subscription>>,
    /// Time of the last SUBSCRIBE, acknowledged or not, by subscriber and topic.
    pub tried: BTreeMap<(String, String), Duration>,
    /// Messages that subscribers received, in order.
    pub deliveries: Vec<Delivery>,
    /// Time from which on the stream stores all messages.
    pub stream_created: Option<Duration>,
    /// Time at which the acknowledged seek of the stream's group began.
    pub stream_sought: Option<Duration>,
    /// Messages that the workers of this group have read, in order.
    pub streamed: Vec<Streamed>,
    /// Connections that took over a persistent session.
    pub attaches: Vec<Attached>,
    /// Acknowledged changes that connections made to their persistent sessions.
    pub commits: Vec<Committed>,
    /// Replicas that followed a leader, by store, Raft group and term.
    pub followed: BTreeSet<(&'static str, RangeId, u64, ReplicaId)>,
    /// Replicas that led, by store, Raft group and term, in the order in which they were seen.
    pub led: Vec<(&'static str, RangeId, u64, ReplicaId)>,
    /// Replicas that led in a term in which they had followed another replica. Raft forbids that.
    pub led_again: BTreeSet<(&'static str, RangeId, u64, ReplicaId)>,
    /// Mode in which nodes recover from a lost majority; `None` if they don't.
    pub recovery: Option<Mode>,
    /// Recoveries from a lost majority.
    pub recoveries: Vec<Recovered>,
    /// Moment that the promotion of a standby region has stated: nothing that was acknowledged before it is missing.
    pub promoted_before: Option<Duration>,
    /// Highest log index that any replica knew to be committed, by store and Raft group.
    pub committed: BTreeMap<(&'static str, RangeId), u64>,
    /// Whether the clock of a node was wrong. Wills and expiry may then be late by the error of the clock.
    pub wrong_clocks: bool,
    /// Whether two halves of the cluster each created their own Raft groups, so that both had leaders.
    pub halves: bool,
    /// Changes of retained messages, by topic.
    pub retained: BTreeMap<String, Vec<Retained>>,
    /// Retained messages that new subscribers received.
    pub shown: Vec<Shown>,
    /// Wills of the clients, both those that had to be published and those that must not be.
    pub wills: Vec<Will>,
    /// Messages whose acknowledgement took long although the cluster was healthy: the time of its arrival, the duration
    /// and the result.
    pub slow: Vec<(Duration, Duration, String)>,
    /// Time from the last fault until the cluster was healthy, or the reason why it never was.
    pub healed: Result<Duration, String>,
    /// Final content of each node's replica, by store and number of the range.
    pub replicas: BTreeMap<(&'static str, u64), Vec<Sum>>,
    /// Raft groups of each range at the end of the simulation, as all nodes report them. There should be one.
    pub lineages: BTreeMap<(&'static str, u64), BTreeSet<RangeId>>,
    /// Subscription routes at the end of the simulation: subscriber, topic, node, and whether the node routes the topic
    /// to the subscriber.
    pub routes: Vec<(String, String, usize, bool)>,
}

/// Message that a worker has read from the stream.
#[derive(Clone, Copy, Debug)]
pub struct Streamed {
    /// Identity of the message.
    pub message: MessageId,
    /// Partition, offset and time of the message in the stream.
    pub place: (u8, u64, u64),
    /// Time at which the worker read it.
    pub at: Duration,
}

/// Checksum of a replica and its number of keys, or the reason why they are unknown.
pub type Sum = Result<(u64, usize), String>;

/// Recovery from a lost majority.
#[derive(Clone, Debug)]
pub struct Recovered {
    /// Store whose Raft group lost its majority.
    pub store: &'static str,
    /// Report of the recovery.
    pub report: RecoveryReport,
    /// Whether an operator ordered it.
    pub by_operator: bool,
    /// Highest log index that any replica of the old Raft group knew to be committed at that time.
    pub committed: u64,
    /// Time at which the recovery was complete.
    pub at: Duration,
}

/// Message that a publisher sent.
#[derive(Clone, Debug)]
pub struct Published {
    /// Topic of the message.
    pub topic: String,
    /// QoS of the PUBLISH.
    pub qos: QoS,
    /// Time of the PUBLISH that was acknowledged, or of the latest PUBLISH if none was.
    pub sent_at: Duration,
    /// Time at which the publisher sent the message for the first time.
    pub first_sent_at: Duration,
    /// Time at which the publisher received PUBACK or PUBREC.
    pub acked_at: Option<Duration>,
}

/// A subscription of a persistent session.
#[derive(Clone, Debug)]
pub struct Subscription {
    /// Topic of the subscription.
    pub topic: String,
    /// Time at which SUBACK arrived.
    pub acked_at: Duration,
    /// Time at which UNSUBSCRIBE was sent.
    pub ended_at: Option<Duration>,
    /// Time at which UNSUBACK arrived.
    pub end_acked_at: Option<Duration>,
}

/// PUBLISH that a subscriber received.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// Client that received the PUBLISH.
    pub subscriber: String,
    /// Number of the connection over which the PUBLISH arrived.
    pub connection: u64,
    /// Number that tells successive sessions of the client apart, and number of the message in the queue of the
    /// session.
    pub entry: (u64, u64),
    /// Publisher of the message and number that the publisher gave it.
    pub message: MessageId,
    /// Topic of the message.
    pub topic: String,
    /// QoS with which the subscriber received the message.
    pub qos: QoS,
    /// DUP flag of the PUBLISH.
    pub dup: bool,
    /// Whether the client passed the message to the application. With QoS 2, the client hides repetitions of a message
    /// that it already holds.
    pub surfaced: bool,
    /// Time at which the PUBLISH arrived.
    pub at: Duration,
}

/// Answered request of a connection to take over the persistent session of its client.
#[derive(Clone, Debug)]
pub struct Attached {
    /// Client whose session the connection took over.
    pub client: String,
    /// Version of the session that the connection owns. Each takeover of a session gets a higher version.
    pub version: SessionVersion,
    /// Time at which the connection requested the session.
    pub started: Duration,
    /// Time at which the session store answered the request.
    pub ended: Duration,
    /// Whether the client already had a session (Session Present in CONNACK).
    pub present: bool,
}

/// Acknowledged change that a connection made to the persistent session that it owns.
#[derive(Clone, Debug)]
pub struct Committed {
    /// Client that owns the session.
    pub client: String,
    /// Version of the session under which the change was made. Each takeover of a session gets a higher version.
    pub version: SessionVersion,
    /// Time at which the connection requested the change.
    pub started: Duration,
}

/// Change of a retained message by the only writer of its topic. The numbers rise.
#[derive(Clone, Debug)]
pub struct Retained {
    /// Number of the change, which is also the payload.
    pub number: u64,
    /// Whether the change set the message (`true`) or cleared it.
    pub set: bool,
    /// Time at which the writer sent the change for the first time.
    pub sent_at: Duration,
    /// Time at which the broker acknowledged the change.
    pub acked_at: Option<Duration>,
}

/// Retained message that a new subscriber received.
#[derive(Clone, Debug)]
pub struct Shown {
    /// Topic of the subscription.
    pub topic: String,
    /// Number in the retained message; `None` if there was none.
    pub number: Option<u64>,
    /// Time at which SUBSCRIBE was sent.
    pub started: Duration,
    /// Time at which the retained message arrived.
    pub ended: Duration,
}

/// Will of a client's connection.
#[derive(Clone, Debug)]
pub struct Will {
    /// Client that set the will.
    pub client: String,
    /// Number of the will, which its payload contains.
    pub number: u64,
    /// Time at which CONNECT was sent.
    pub set_at: Duration,
    /// Version of the session that the connection with this will owned. Each takeover of a session gets a higher
    /// version.
    pub version: SessionVersion,
    /// Whether the will must be published once the connection has ended, because the client sent no DISCONNECT. The
    /// will has no delay.
    pub due: bool,
    /// Whether the will must not be published, because the broker has processed the client's DISCONNECT.
    pub discarded: bool,
}

impl Default for History {
    fn default() -> Self {
        Self {
            published: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
            tried: BTreeMap::new(),
            deliveries: Vec::new(),
            stream_created: None,
            stream_sought: None,
            streamed: Vec::new(),
            attaches: Vec::new(),
            commits: Vec::new(),
            followed: BTreeSet::new(),
            led: Vec::new(),
            led_again: BTreeSet::new(),
            recovery: None,
            recoveries: Vec::new(),
            promoted_before: None,
            committed: BTreeMap::new(),
            wrong_clocks: false,
            halves: false,
            retained: BTreeMap::new(),
            shown: Vec::new(),
            wills: Vec::new(),
            slow: Vec::new(),
            healed: Err("the simulation ended before its faults did".into()),
            replicas: BTreeMap::new(),
            lineages: BTreeMap::new(),
            routes: Vec::new(),
        }
    }
}

impl History {
    /// Returns whether acknowledged data may be lost, because a recovery or a promotion accepted that.
    pub(crate) fn may_lack_data(&self) -> bool {
        (self.recovery == Some(Mode::Lossy) || self.promoted_before.is_some()) && !self.recoveries.is_empty()
    }

    /// Records a recovery from a lost majority.
    pub(crate) fn recovered(&mut self, store: &'static str, report: RecoveryReport, by_operator: bool, at: Duration) {
        let committed = self.committed.get(&(store, report.before)).copied().unwrap_or_default();
        self.recoveries.push(Recovered { store, report, by_operator, committed, at });
    }

    /// Records what a replica has committed, and whether it leads or follows in its term.
    pub(crate) fn saw(&mut self, store: &'static str, view: &ReplicaView) {
        let committed = self.committed.entry((store, view.range)).or_default();
        *committed = view.committed.max(*committed);
        let key = (store, view.range, view.term, view.replica);
        if view.role == Role::Leader {
            if self.followed.contains(&key) {
                self.led_again.insert(key);
            }
            if self.led.last() != Some(&key) {
                self.led.push(key);
            }
        } else if view.leader.is_some_and(|leader| leader != view.replica) {
            self.followed.insert(key);
        }
    }

    pub(crate) fn sent(&mut self, message: MessageId, topic: &str, qos: QoS, now: Duration) {
        let first = || Published { topic: topic.into(), qos, sent_at: now, first_sent_at: now, acked_at: None };
        let published = self.published.entry(message).or_insert_with(first);
        if published.acked_at.is_none() {
            published.sent_at = now;
        }
    }

    pub(crate) fn acked(&mut self, message: MessageId, now: Duration) {
        if let Some(published) = self.published.get_mut(&message) {
            published.acked_at.get_or_insert(now);
        }
    }

    /// Records that a subscriber received SUBACK.
    pub(crate) fn subscribed(&mut self, subscriber: &str, topic: &str, now: Duration) {
        let subscription = Subscription { topic: topic.into(), acked_at: now, ended_at: None, end_acked_at: None };
        self.subscriptions.entry(subscriber.into()).or_default().push(subscription);
    }

    /// Records that a subscriber sent UNSUBSCRIBE.
    pub(crate) fn unsubscribes(&mut self, subscriber: &str, topic: &str, now: Duration) {
        self.subscriptions_to(subscriber, topic).for_each(|subscription| _ = subscription.ended_at.get_or_insert(now));
    }

    /// Records that a subscriber received UNSUBACK.
    pub(crate) fn unsubscribed(&mut self, subscriber: &str, topic: &str, now: Duration) {
        let ended = self.subscriptions_to(subscriber, topic).filter(|subscription| subscription.ended_at.is_some());
        ended.for_each(|subscription| _ = subscription.end_acked_at.get_or_insert(now));
    }

    fn subscriptions_to(&mut self, subscriber: &str, topic: &str) -> impl Iterator<Item = &mut Subscription> {
        let all = self.subscriptions.get_mut(subscriber).into_iter().flatten();
        all.filter(move |subscription| subscription.topic == topic)
    }

    /// Returns the messages that a subscriber must get. Their publisher got an acknowledgement, and the subscription
    /// existed from `bound` before they were sent until they were acknowledged.
    pub(crate) fn expected(&self, subscriber: &str, bound: Duration) -> BTreeSet<MessageId> {
        let Some(subscriptions) = self.subscriptions.get(subscriber) else { return BTreeSet::new() };
        let wanted = |published: &Published| {
            let is_promised = |at: &Duration| !self.may_lack_data() || self.promoted_before.is_none_or(|end| *at < end);
            let Some(acked_at) = published.acked_at.filter(is_promised) else { return false };
            // With QoS 2 the first PUBLISH may be the one that counts, since later ones are repetitions.
            let once = published.qos == QoS::ExactlyOnce;
            let sent_at = if once { published.first_sent_at } else { published.sent_at };
            subscriptions.iter().any(|subscription| {
                subscription.topic == published.topic
                    && subscription.acked_at + bound <= sent_at
                    && subscription.ended_at.is_none_or(|ended| ended > acked_at)
            })
        };
        self.published.iter().filter(|(_, published)| wanted(published)).map(|(id, _)| *id).collect()
    }

    /// Returns the messages that a subscriber received.
    pub(crate) fn got(&self, subscriber: &str) -> BTreeSet<MessageId> {
        self.deliveries.iter().filter(|d| d.subscriber == subscriber).map(|d| d.message).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unsuback_ends_only_subscriptions_for_which_unsubscribe_was_sent() {
        let (mut history, at) = (History::default(), Duration::from_secs);
        history.subscribed("s", "t", at(1));
        history.unsubscribes("s", "t", at(2));
        history.subscribed("s", "t", at(3));
        history.unsubscribed("s", "t", at(4));
        history.unsubscribes("s", "t", at(5));
        for (number, sent, expected) in [(1, 1, true), (2, 3, true), (3, 6, false)] {
            let message = (1, number);
            history.sent(message, "t", QoS::AtLeastOnce, at(sent));
            history.acked(message, at(sent));
            assert_eq!(history.expected("s", Duration::ZERO).contains(&message), expected, "message sent at {sent} s");
        }
    }
}
