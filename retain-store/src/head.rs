//! The few fields of a stored value that a change of its topic needs, and a cache of them.
//!
//! Among a million topics, reading the old value from RocksDB would cost as much as the rest of an update. RocksDB's
//! own cache helps little, and holds whole blocks of payloads.

use crate::RetainUsage;
use crate::stored::{CLEARLY_LATER, Sent, Stored};
use base_types::WallMs;
use foldhash::HashMap;
use std::cmp::Ordering;
use std::hash::{BuildHasher, Hash, RandomState};
use std::num::NonZeroU64;
use std::sync::LazyLock;

/// Number of tables in the cache. Growing a single large one would block the replica for too long.
const TABLES: usize = 256;
/// Maximum memory per cached topic, in bytes. A table that has just grown is more than half empty.
const TOPIC_BYTES: usize = (size_of::<(TopicHash, Head)>() + 1) * 16 / 7;

/// Hashes a topic or a client id with a secret key. Clients can't provoke a collision, and a random one is far less
/// likely than a hardware error. So the key does not affect what a replica computes.
fn hash(value: impl Hash) -> u64 {
    static SECRET: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    SECRET.hash_one(value)
}

/// Summary of a retained message or a tombstone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    sent: Option<Sent>,
    /// Hash of the publisher's client id.
    publisher: Option<NonZeroU64>,
    pub(crate) expires_at: Option<WallMs>,
    // MQTT limits a packet to 256 MiB.
    pub(crate) payload_bytes: u32,
    cost: u32,
}

impl Head {
    pub(crate) fn of(Stored { sent, message }: &Stored) -> Self {
        Self {
            sent: *sent,
            publisher: message.publisher.as_ref().map(|client| NonZeroU64::MIN | hash(client)),
            expires_at: message.expires_at,
            payload_bytes: message.payload.len() as u32,
            cost: message.cost() as u32,
        }
    }

    pub(crate) fn is_mark(&self) -> bool {
        self.sent.is_some() && self.payload_bytes == 0
    }

    /// Returns what this value adds to the usage of its tenant.
    pub(crate) fn usage(&self) -> RetainUsage {
        if self.is_mark() { RetainUsage::default() } else { RetainUsage { topics: 1, bytes: self.cost.into() } }
    }

    /// Returns whether this retained message was sent after `other`, as far as that is known.
    pub(crate) fn is_later_than(&self, other: &Self) -> bool {
        let (Some(own), Some(others)) = (self.sent, other.sent) else { return false };
        let same = self.publisher.is_some() && self.publisher == other.publisher;
        match own.from.compare(others.from).filter(|_| same) {
            Some(order) => order == Ordering::Greater,
            None => u128::from(own.at.since(others.at)) > CLEARLY_LATER.as_millis(),
        }
    }
}

/// Hash of the key of a topic, with 128 bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct TopicHash([u64; 2]);

impl TopicHash {
    pub(crate) fn of(key: &[u8]) -> Self {
        Self([0u8, 1].map(|half| hash((half, key))))
    }

    fn table(self) -> usize {
        self.0[0] as usize % TABLES
    }
}

/// Cache of the heads of updated topics.
#[derive(Debug)]
pub(crate) struct Heads {
    tables: Vec<HashMap<TopicHash, Head>>,
    /// Maximum number of topics in each table.
    table_max: usize,
    len: usize,
}

impl Heads {
    /// Creates a cache that may grow to `bytes_max`.
    pub(crate) fn new(bytes_max: usize) -> Self {
        let table_max = (bytes_max / TOPIC_BYTES / TABLES).max(1);
        Self { tables: vec![HashMap::default(); TABLES], table_max, len: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, topic: TopicHash) -> Option<Head> {
        self.tables[topic.table()].get(&topic).copied()
    }

    /// Records the new value of a topic, or that it has none. A full table starts again empty.
    pub(crate) fn set(&mut self, topic: TopicHash, head: Option<Head>) {
        let table = &mut self.tables[topic.table()];
        self.len -= table.len();
        if table.len() >= self.table_max && !table.contains_key(&topic) {
            table.clear();
        }
        match head {
            Some(head) => table.insert(topic, head),
            None => table.remove(&topic),
        };
        self.len += table.len();
    }

    pub(crate) fn clear(&mut self) {
        self.tables.fill_with(HashMap::default);
        self.len = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::message;

    #[test]
    fn the_cache_keeps_the_latest_head_within_its_memory() {
        const BYTES_MAX: usize = 1 << 20;
        let mut heads = Heads::new(BYTES_MAX);
        for number in 0..50_000u64 {
            let topic = TopicHash::of(&(number % 20_000).to_be_bytes());
            let head = Head::of(&Stored { sent: None, message: message("t", "x", Some(number)) });
            heads.set(topic, Some(head));
            assert_eq!(heads.get(topic), Some(head));
        }
        let slots: usize = heads.tables.iter().map(|table| table.capacity() * 8 / 7).sum();
        assert!((BYTES_MAX / 4..=BYTES_MAX).contains(&(slots * size_of::<(TopicHash, Head)>())), "{slots}");
    }
}
