//! Recognizes retained messages in the remote backlog that the bridge has since overwritten at the remote broker. They
//! must not be retained locally, or the two brokers would swap their values.
//!
//! A broker attaches the identifier of a subscription to a message when it queues it. The bridge subscribes with new
//! identifiers on each connection, and sends its messages after the SUBACKs. A message with an older identifier was
//! therefore published before all of these, however late it arrives.

use crate::subscriptions::Subscriptions;
use base_types::TopicName;
use mqtt_codec::Publish;
use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;
use tokio::time::Instant;

/// Number of low bits in an identifier that name the subscription. The other eight are the stamp of the connection.
const NAME_BITS: u32 = 20;
/// Time after which the bridge sends its messages although the new identifiers are not confirmed.
const SUBACK_WITHIN: Duration = Duration::from_secs(2);
/// Maximum number of remembered topics.
const TOPICS_MAX: usize = 100_000;

pub(crate) struct Overwritten {
    /// Stamp of the current connection. If an earlier one had the same, its messages merely count as new.
    stamp: u8,
    state: State,
}

enum State {
    /// All messages count as new.
    Off,
    /// Outgoing messages wait for the SUBACKs, but only until this time.
    Subscribing(Instant),
    /// The backlog is arriving. Has the remote topics whose retained messages the bridge has replaced meanwhile.
    Behind(HashSet<TopicName>),
}

impl Overwritten {
    pub(crate) fn new() -> Self {
        Self { stamp: RandomState::new().hash_one(()).to_le_bytes()[0], state: State::Off }
    }

    /// Begins a connection to the remote broker, and chooses the identifiers of its subscriptions.
    pub(crate) fn connected(&mut self, subscriptions: &mut Subscriptions, now: Instant) {
        self.stamp = self.stamp % u8::MAX + 1;
        let is_stamped = subscriptions.stamp(u32::from(self.stamp) << NAME_BITS) && subscriptions.has_resumed();
        self.state = if is_stamped { State::Subscribing(now + SUBACK_WITHIN) } else { State::Off };
    }

    pub(crate) fn disconnected(&mut self) {
        self.state = State::Off;
    }

    /// Follows the remote subscriptions. One that keeps its old identifier would make new messages look old.
    pub(crate) fn follow(&mut self, subscriptions: &Subscriptions, now: Instant) {
        let Some(until) = self.waits_until() else { return };
        if subscriptions.are_granted() {
            self.state = State::Behind(HashSet::new());
        } else if subscriptions.is_quiet() || now >= until {
            self.state = State::Off;
        }
    }

    /// Returns the time until which outgoing messages wait at most, if they do.
    pub(crate) fn waits_until(&self) -> Option<Instant> {
        if let State::Subscribing(until) = self.state { Some(until) } else { None }
    }

    /// Records that the bridge has replaced the retained message of a remote topic.
    pub(crate) fn add(&mut self, topic: &TopicName) {
        if let State::Behind(topics) = &mut self.state
            && topics.len() < TOPICS_MAX
        {
            topics.insert(topic.detached());
        }
    }

    /// Returns whether an incoming message is older than the one that the bridge has retained on its topic. Also learns
    /// whether the backlog has ended, and removes the stamps from the identifiers.
    pub(crate) fn outdates(&mut self, message: &mut Publish) -> bool {
        let identifiers = &mut message.subscription_identifiers;
        let is_old = !identifiers.is_empty() && identifiers.iter().all(|it| it >> NAME_BITS != u32::from(self.stamp));
        identifiers.iter_mut().for_each(|it| *it %= 1 << NAME_BITS);
        identifiers.retain(|it| *it > 0);
        // Brokers let a message with QoS 0 overtake the queue.
        if !is_old && message.packet_id.is_some() {
            self.state = State::Off;
        }
        let State::Behind(topics) = &self.state else { return false };
        is_old && message.topic.as_ref().is_some_and(|topic| topics.contains(topic))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::{PacketId, QoS};

    #[test]
    fn a_new_message_ends_the_backlog_unless_it_has_qos_0() {
        let topic = TopicName::new("t").unwrap();
        let message = Publish::new(topic.clone(), QoS::AtLeastOnce, "x".into());
        let mut overwritten = Overwritten { stamp: 2, state: State::Behind([topic].into()) };
        let stored = PacketId::new(1);
        let is_stale = [(1, stored), (2, None), (1, stored), (2, stored), (1, stored)].map(|(stamp, packet_id)| {
            let subscription_identifiers = vec![stamp << NAME_BITS];
            overwritten.outdates(&mut Publish { packet_id, subscription_identifiers, ..message.clone() })
        });
        assert_eq!(is_stale, [true, false, true, false, false]);
    }
}
