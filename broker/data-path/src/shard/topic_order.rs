//! Keeps the order of the messages that a connection publishes to one topic.
//!
//! A message reaches its subscribers on one of several paths: directly, through the store of the retained messages, or
//! through the stored queue of a persistent session. A later message to the same topic takes the path of the earlier
//! one, so that it can't overtake it. This costs nothing for a connection whose messages all go directly to connected
//! subscribers.

use crate::delivery::routing::DeliveryPath;
use base_types::TopicName;
use foldhash::HashMap;
use foldhash::fast::RandomState;
use std::hash::BuildHasher;

/// Minimum number of recent topics for which a connection remembers the path of its messages.
const TOPICS: usize = 2048;

/// Paths that further messages of a connection must take to their subscribers, by the hash of their topic. Contains at
/// least the latest [`TOPICS`] topics, and never more than twice that number.
#[derive(Debug, Default)]
pub(super) struct TopicOrder {
    hasher: RandomState,
    latest: HashMap<u64, DeliveryPath>,
    earlier: HashMap<u64, DeliveryPath>,
}

impl TopicOrder {
    pub(super) fn is_empty(&self) -> bool {
        self.latest.is_empty()
    }

    /// Returns the path that the next message to a topic must take: directly to its subscribers, or through a store.
    pub(super) fn of(&self, topic: &TopicName) -> DeliveryPath {
        self.of_hash(self.hasher.hash_one(topic.as_str()))
    }

    fn of_hash(&self, topic: u64) -> DeliveryPath {
        self.latest.get(&topic).or_else(|| self.earlier.get(&topic)).copied().unwrap_or_default()
    }

    /// Makes later messages to a topic take this path too, so that they can't overtake earlier ones.
    pub(super) fn require(&mut self, topic: &TopicName, path: DeliveryPath) {
        let topic = self.hasher.hash_one(topic.as_str());
        let path = path.and(self.of_hash(topic));
        if self.latest.len() >= TOPICS {
            std::mem::swap(&mut self.earlier, &mut self.latest);
            self.latest.clear();
        }
        self.latest.insert(topic, path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_in_use_keeps_its_way_and_others_are_forgotten() {
        let topic = |n: usize| TopicName::new(format!("t/{n}")).unwrap();
        let (ordered, queued) =
            (DeliveryPath { ordered: true, queued: false }, DeliveryPath { ordered: false, queued: true });
        let mut topics = TopicOrder::default();
        assert!(topics.is_empty());
        topics.require(&topic(0), ordered);
        topics.require(&topic(0), queued);
        for n in 1..5 * TOPICS {
            topics.require(&topic(0), DeliveryPath::default());
            topics.require(&topic(n), queued);
        }
        assert_eq!(topics.of(&topic(0)), DeliveryPath { ordered: true, queued: true });
        assert_eq!(topics.of(&topic(1)), DeliveryPath::default(), "an unused topic must be forgotten");
        assert!(topics.latest.len() <= TOPICS && topics.earlier.len() <= TOPICS);
    }
}
