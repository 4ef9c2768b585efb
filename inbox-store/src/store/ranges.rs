//! Tells to which range a session belongs.

use crate::command::client_tag;
use crate::range::SessionRange;
use base_types::ClientId;
pub use inbox_api::RANGES;
use inbox_api::{InboxReceiver, Insert};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;

/// Division of the sessions of a cluster into ranges. The number of a range tells to which division it belongs, so each
/// replica of the sessions proves how its cluster divides them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Division {
    /// A single range has all sessions.
    Whole,
    /// Each of [`RANGES`] ranges has a part of the sessions.
    Spread,
}

impl Division {
    /// Returns the numbers of the ranges in this division, as [`RangeId::id`](base_kv_api::RangeId::id) has them. They
    /// are part of the stored data.
    #[must_use]
    pub fn ranges(self) -> RangeInclusive<u64> {
        match self {
            Self::Whole => 0..=0,
            Self::Spread => 8..=15,
        }
    }

    /// Returns the number of the range that has the session of the client with this id.
    #[must_use]
    pub fn range_of(self, client: &str) -> u64 {
        let (first, last) = self.ranges().into_inner();
        first + u64::from(client_tag(client)) % (last - first + 1)
    }

    /// Returns the division to which the range with this number belongs. Returns `None` for a number that this release
    /// does not know.
    #[must_use]
    pub fn of(range: u64) -> Option<Self> {
        [Self::Whole, Self::Spread].into_iter().find(|division| division.ranges().contains(&range))
    }
}

/// All ranges of the persistent sessions: a single one, or [`RANGES`]. The range of a session follows from a hash of
/// its client id. The low 8 bits of the session number name it too, if there are several ranges.
#[derive(Clone)]
pub(crate) struct Ranges(Arc<[Arc<SessionRange>]>);

impl Ranges {
    pub(super) fn new(ranges: impl IntoIterator<Item = Arc<SessionRange>>) -> Self {
        Self(ranges.into_iter().collect())
    }

    /// Returns the single range, unless there are several.
    pub(crate) fn only(&self) -> Option<&Arc<SessionRange>> {
        match &*self.0 {
            [only] => Some(only),
            _ => None,
        }
    }

    pub(crate) fn all(&self) -> &[Arc<SessionRange>] {
        &self.0
    }

    pub(crate) fn index_of(&self, client: &ClientId) -> usize {
        match self.0.len() {
            1 => 0,
            count => client_tag(client.as_str()) as usize % count,
        }
    }

    pub(crate) fn of(&self, client: &ClientId) -> &Arc<SessionRange> {
        &self.0[self.index_of(client)]
    }

    /// Divides an insert by the ranges of its receivers. Returns for each range with receivers its index and its part.
    pub(super) fn divide(&self, insert: Insert) -> Vec<(usize, Insert)> {
        let mut parts: Vec<Vec<InboxReceiver>> = vec![Vec::new(); self.0.len()];
        let Insert { tenant, message, receivers, origin, chain } = insert;
        for receiver in receivers {
            parts[self.index_of(&receiver.client)].push(receiver);
        }
        let parts = parts.into_iter().enumerate().filter(|(_, receivers)| !receivers.is_empty());
        let part = |(index, receivers)| {
            let (tenant, message) = (tenant.clone(), Arc::clone(&message));
            (index, Insert { tenant, message, receivers, origin: origin.clone(), chain: chain.clone() })
        };
        parts.map(part).collect()
    }
}

/// Division of the sessions into ranges, as this node knows it.
pub(crate) struct Place {
    is_spread: AtomicBool,
    division: watch::Sender<Option<Division>>,
}

impl Place {
    pub(crate) fn new(division: Option<Division>) -> Arc<Self> {
        let is_spread = AtomicBool::new(division == Some(Division::Spread));
        Arc::new(Self { is_spread, division: watch::Sender::new(division) })
    }

    pub(crate) fn set(&self, division: Division) {
        self.is_spread.store(division == Division::Spread, Ordering::Release);
        self.division.send_replace(Some(division));
    }

    pub(crate) fn division(&self) -> Option<Division> {
        *self.division.borrow()
    }

    pub(crate) fn divisions(&self) -> watch::Receiver<Option<Division>> {
        self.division.subscribe()
    }

    pub(crate) fn is_spread(&self) -> bool {
        self.is_spread.load(Ordering::Acquire)
    }
}
