//! Size of topics, by which a bridge avoids those that the receiving broker refuses.

use base_types::TopicName;

/// Size of a topic. Every broker has limits for some of these values, and announces none of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TopicSize {
    bytes: usize,
    levels: usize,
    /// Length of the longest level in bytes.
    level_bytes: usize,
}

impl TopicSize {
    /// Size that brokers accept unless their operators have lowered the limits.
    pub(super) const USUAL: Self = Self { bytes: 128, levels: 7, level_bytes: 40 };

    pub(super) fn of(topic: &TopicName) -> Self {
        let levels = || topic.as_str().split('/');
        Self {
            bytes: topic.as_str().len(),
            levels: levels().count(),
            level_bytes: levels().map(str::len).max().unwrap_or_default(),
        }
    }

    /// Returns the smallest size that is at least as large as both.
    pub(super) fn max(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.max(other.bytes),
            levels: self.levels.max(other.levels),
            level_bytes: self.level_bytes.max(other.level_bytes),
        }
    }
}
