//! Message queue in memory, for a session that is not stored.

use crate::{Delivery, Settings};
use base_types::{QoS, TopicName};
use inbox_api::FullPolicy;
use std::collections::VecDeque;

/// Queue in memory for a session that is not stored. It contains messages with QoS 1 and 2 that cannot be sent yet, and
/// QoS 0 messages that wait behind a message of the same topic.
#[derive(Debug, Default)]
pub(crate) struct LiveQueue {
    waiting: VecDeque<Delivery>,
    bytes: u64,
}

impl LiveQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns whether a message of this topic is waiting.
    #[inline]
    pub(crate) fn has(&self, topic: &TopicName) -> bool {
        !self.waiting.is_empty() && self.waiting.iter().any(|delivery| delivery.message.topic == *topic)
    }

    /// Returns the QoS of the next message.
    pub(crate) fn next_qos(&self) -> Option<QoS> {
        self.waiting.front().map(|delivery| delivery.qos)
    }

    pub(crate) fn len(&self) -> u64 {
        self.waiting.len() as u64
    }

    /// Adds a message and returns how many messages were dropped because the queue is full. The new message may be one
    /// of them.
    pub(crate) fn push(&mut self, delivery: Delivery, settings: &Settings) -> u64 {
        let cost = cost(&delivery);
        let mut dropped = 0;
        while !self.has_room(cost, settings) {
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
        self.bytes += cost;
        self.waiting.push_back(delivery);
        dropped
    }

    fn has_room(&self, cost: u64, settings: &Settings) -> bool {
        self.waiting.is_empty()
            || (self.waiting.len() < settings.session_inbox_size as usize
                && self.bytes.saturating_add(cost) <= settings.session_inbox_bytes)
    }

    pub(crate) fn take(&mut self) -> Vec<Delivery> {
        std::mem::take(self).waiting.into()
    }

    /// Removes the messages whose topic `is_allowed` refuses, and returns them.
    pub(crate) fn remove_denied(&mut self, is_allowed: impl Fn(&TopicName) -> bool) -> Vec<Delivery> {
        let (allowed, denied): (Vec<_>, Vec<_>) =
            std::mem::take(self).waiting.into_iter().partition(|delivery| is_allowed(&delivery.message.topic));
        *self = Self { bytes: allowed.iter().map(cost).sum(), waiting: allowed.into() };
        denied
    }

    pub(crate) fn pop(&mut self) -> Option<Delivery> {
        let delivery = self.waiting.pop_front()?;
        self.bytes = self.bytes.saturating_sub(cost(&delivery));
        if self.waiting.is_empty() {
            // The memory of the empty queue is released, so that an idle session needs none.
            self.waiting = VecDeque::new();
        }
        Some(delivery)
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
