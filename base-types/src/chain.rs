//! Changes that must take effect in their order, such as the messages of one connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Links changes that must take effect in their order. If one of them fails, the chain is broken, and a store refuses
/// all later ones. Otherwise they would overtake the failed change, which its sender repeats.
///
/// The sender can't ensure this itself, because it may learn of the failure only after it has sent the next change.
#[derive(Clone, Debug)]
pub struct Chain {
    /// One bit for each part of the chain that is broken.
    broken: Arc<AtomicU64>,
    /// Parts of the chain for which this value stands.
    parts: u64,
}

impl Default for Chain {
    fn default() -> Self {
        Self { broken: Arc::default(), parts: u64::MAX }
    }
}

impl Chain {
    /// Returns the part of the chain with the changes that go to one of several places. A failure there leaves the
    /// other 63 parts intact.
    #[must_use]
    pub fn part(self, place: u64) -> Self {
        Self { parts: 1 << (place % 64), ..self }
    }

    /// Records that a change has failed.
    pub fn mark_broken(&self) {
        self.broken.fetch_or(self.parts, Ordering::AcqRel);
    }

    /// Returns whether an earlier change has failed.
    #[must_use]
    pub fn is_broken(&self) -> bool {
        self.broken.load(Ordering::Acquire) & self.parts != 0
    }
}

impl PartialEq for Chain {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.broken, &other.broken) && self.parts == other.parts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broken_part_leaves_the_others_intact_and_a_broken_chain_breaks_all_parts() {
        let chain = Chain::default();
        let (first, second) = (chain.clone().part(8), chain.clone().part(9));
        first.mark_broken();
        assert!(first.is_broken() && chain.is_broken() && !second.is_broken());
        chain.mark_broken();
        assert!(second.is_broken());
    }
}
