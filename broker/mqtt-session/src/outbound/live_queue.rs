//! Message queue in memory, for a session that is not stored.

use crate::{Delivery, Settings};
use base_types::{Message, QoS, TopicName};
use inbox_api::FullPolicy;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};

/// Approximate memory of a queued message besides its topic, payload and properties, in bytes.
const OVERHEAD: usize = 384;

/// Length from which a queue counts its messages by topic. A search of the queue for each QoS 0 message would let a
/// stalled client use up its thread.
const INDEX_FROM: usize = 1024;

/// Returns approximately how many bytes of memory a message takes while it waits in a queue.
#[must_use]
pub fn queued_memory(message: &Message) -> usize {
    message.cost() + OVERHEAD
}

/// Queue in memory for a session that is not stored. It contains messages with QoS 1 and 2 that cannot be sent yet, and
/// QoS 0 messages that wait behind a message of the same topic.
#[derive(Debug, Default)]
pub(crate) struct LiveQueue {
    waiting: VecDeque<Delivery>,
    bytes: u64,
    /// Exists from [`INDEX_FROM`] messages on, until the queue is empty.
    index: Option<Box<TopicCounts>>,
}

#[derive(Debug, Default)]
struct TopicCounts(HashMap<TopicName, usize>);

impl TopicCounts {
    fn add(&mut self, topic: &TopicName) {
        *self.0.entry(topic.clone()).or_default() += 1;
    }

    fn remove(&mut self, topic: &TopicName) {
        if let Entry::Occupied(mut count) = self.0.entry(topic.clone()) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

impl LiveQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns whether a message of this topic is waiting.
    #[inline]
    pub(crate) fn has(&self, topic: &TopicName) -> bool {
        match &self.index {
            Some(index) => index.0.contains_key(topic),
            None => !self.waiting.is_empty() && self.waiting.iter().any(|delivery| delivery.message.topic == *topic),
        }
    }

    /// Returns the QoS of the next message.
    pub(crate) fn next_qos(&self) -> Option<QoS> {
        self.waiting.front().map(|delivery| delivery.qos)
    }

    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Returns the sum of [`queued_memory`] for all messages.
    pub(crate) fn memory(&self) -> usize {
        self.bytes as usize + self.waiting.len() * OVERHEAD
    }

    /// Adds a message and returns how many messages were dropped because the queue is full. The new message may be one
    /// of them.
    pub(crate) fn push(&mut self, delivery: Delivery, settings: &Settings) -> u64 {
        let mut dropped = 0;
        while !self.has_room(&delivery, settings) {
            match settings.session_inbox_full {
                // `Reject` can't report an error here, because the publisher's acknowledgement does not wait for
                // sessions that are not stored. They may be on other threads and nodes.
                FullPolicy::DropNewest | FullPolicy::Reject => return 1,
                FullPolicy::DropOldest => {
                    self.pop();
                    dropped += 1;
                }
            }
        }
        self.append(delivery);
        dropped
    }

    /// Drops messages until [`Self::memory`] is at most `memory` or one is left, and returns how many were dropped.
    pub(crate) fn trim(&mut self, memory: usize, policy: FullPolicy) -> u64 {
        let before = self.len();
        while self.len() > 1 && self.memory() > memory {
            let dropped = match policy {
                FullPolicy::DropNewest | FullPolicy::Reject => self.waiting.pop_back(),
                FullPolicy::DropOldest => self.waiting.pop_front(),
            };
            dropped.iter().for_each(|delivery| self.forget(delivery));
        }
        (before - self.len()) as u64
    }

    fn append(&mut self, delivery: Delivery) {
        if self.index.is_none() && self.waiting.len() >= INDEX_FROM {
            let index = self.index.insert(Box::default());
            self.waiting.iter().for_each(|delivery| index.add(&delivery.message.topic));
        }
        if let Some(index) = &mut self.index {
            index.add(&delivery.message.topic);
        }
        self.bytes += cost(&delivery);
        self.waiting.push_back(delivery);
    }

    fn has_room(&self, delivery: &Delivery, settings: &Settings) -> bool {
        self.waiting.is_empty()
            || (self.waiting.len() < settings.session_inbox_size as usize
                && self.bytes.saturating_add(cost(delivery)) <= settings.session_inbox_bytes)
    }

    pub(crate) fn take(&mut self) -> Vec<Delivery> {
        std::mem::take(self).waiting.into()
    }

    /// Removes the messages whose topic `is_allowed` refuses, and returns them.
    pub(crate) fn remove_denied(&mut self, is_allowed: impl Fn(&TopicName) -> bool) -> Vec<Delivery> {
        let (allowed, denied): (Vec<_>, Vec<_>) =
            std::mem::take(self).waiting.into_iter().partition(|delivery| is_allowed(&delivery.message.topic));
        allowed.into_iter().for_each(|delivery| self.append(delivery));
        denied
    }

    pub(crate) fn pop(&mut self) -> Option<Delivery> {
        let delivery = self.waiting.pop_front()?;
        self.forget(&delivery);
        Some(delivery)
    }

    /// Accounts for a message that has left the queue.
    fn forget(&mut self, delivery: &Delivery) {
        self.bytes = self.bytes.saturating_sub(cost(delivery));
        if self.waiting.is_empty() {
            // The memory of the empty queue is released, so that an idle session needs none.
            *self = Self::default();
        } else if let Some(index) = &mut self.index {
            index.remove(&delivery.message.topic);
        }
    }
}

fn cost(delivery: &Delivery) -> u64 {
    delivery.message.cost() as u64
}

/// Returns how many messages of a page fit into the empty queue of a session. The page has less than `page_bytes` bytes
/// before its last message, which may have the maximum size.
pub(crate) fn page_room(page_bytes: u64, settings: &Settings) -> usize {
    let (largest, size) = (u64::from(settings.max_user_payload_bytes), settings.session_inbox_size as usize);
    if settings.session_inbox_bytes >= page_bytes.saturating_add(largest) {
        return size;
    }
    usize::try_from(settings.session_inbox_bytes / largest).unwrap_or(usize::MAX).clamp(1, size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_queue_knows_its_topics() {
        let topic = |number: usize| TopicName::new(format!("t/{number}")).unwrap();
        let settings = Settings { session_inbox_size: 2 * INDEX_FROM as u32, ..Settings::default() };
        let mut queue = LiveQueue::default();
        // Each topic gets two messages, and those of the first half of the topics are displaced.
        for number in 0..4 * INDEX_FROM {
            let (qos, retain) = (QoS::AtLeastOnce, false);
            let (payload, properties) = Default::default();
            let message = Message {
                topic: topic(number / 2),
                payload,
                qos,
                retain,
                properties,
                expires_at: None,
                publisher: None,
            };
            let delivery = Delivery { message: message.into(), qos, retain, subscription_identifiers: Vec::new() };
            queue.push(delivery, &settings);
        }
        let first = |queue: &LiveQueue| (0..2 * INDEX_FROM).position(|number| queue.has(&topic(number)));
        assert_eq!(first(&queue), Some(INDEX_FROM));
        queue.pop();
        assert_eq!(first(&queue), Some(INDEX_FROM));
        queue.remove_denied(|it| *it != topic(INDEX_FROM));
        assert_eq!(first(&queue), Some(INDEX_FROM + 1));
        assert_eq!(queue.trim(queue.memory() - 1, FullPolicy::DropOldest), 1);
        assert_eq!(queue.trim(0, FullPolicy::DropNewest), 2 * INDEX_FROM as u64 - 4);
        assert!(first(&queue) == Some(INDEX_FROM + 1) && !queue.has(&topic(INDEX_FROM + 2)));
        queue.pop();
        assert_eq!(first(&queue), None);
    }

    #[test]
    fn an_empty_queue_has_room_for_a_page_whose_last_message_is_the_largest() {
        let room = |bytes| {
            let settings = Settings {
                session_inbox_bytes: bytes,
                session_inbox_size: 500,
                max_user_payload_bytes: 1000,
                ..Settings::default()
            };
            page_room(3000, &settings)
        };
        assert_eq!([4000, 3999, 999].map(room), [500, 3, 1]);
    }
}
