//! Counts the messages that persistent sessions miss because a recovery has lost their routes.
//!
//! Only a session's range knows its subscriptions, and refusing all messages while one range is silent would stop the
//! whole cluster. So this node tallies its messages by topic meanwhile. When the routes are back, it compares the
//! receivers that each topic has with those that its messages had.

use crate::delivery::node::Node;
use crate::records::counters;
use base_types::{QoS, TenantId, TopicName};
use dist_worker::api::{GroupMatch, InboxMatch, Matches};
use inbox_store::Division;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use tracing::warn;

/// Maximum memory for the topics of one range, which is enough for about 100,000.
const BYTES_MAX: usize = 16 << 20;
const BYTES_PER_TOPIC: usize = 128;

/// Messages with QoS 1 and 2 that this node has accepted without knowing all routes to a range.
#[derive(Default)]
pub(crate) struct Unchecked {
    has_ranges: AtomicBool,
    ranges: Mutex<BTreeMap<u64, Tallies>>,
}

#[derive(Default)]
struct Tallies {
    topics: HashMap<(TenantId, TopicName), Tally>,
    bytes: usize,
    /// Number of messages whose topics did not fit.
    untracked: u64,
}

#[derive(Clone, Copy, Default)]
struct Tally {
    messages: u64,
    /// Sum of the receivers that these messages had in the range.
    receivers: u64,
}

impl Tallies {
    fn add(&mut self, tenant: &TenantId, topic: &TopicName, receivers: u64) {
        if let Some(tally) = self.topics.get_mut(&(tenant.clone(), topic.clone())) {
            (tally.messages, tally.receivers) = (tally.messages + 1, tally.receivers + receivers);
        } else if self.bytes < BYTES_MAX {
            self.bytes += BYTES_PER_TOPIC + topic.as_str().len();
            self.topics.insert((tenant.detached(), topic.detached()), Tally { messages: 1, receivers });
        } else {
            self.untracked += 1;
        }
    }
}

impl Unchecked {
    /// Begins to tally messages, because routes to the sessions in this range may be missing.
    pub(super) fn begin(&self, range: u64) {
        let mut ranges = self.ranges.lock();
        ranges.entry(range).or_default();
        self.has_ranges.store(true, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn has_ranges(&self) -> bool {
        self.has_ranges.load(Ordering::Relaxed)
    }

    /// Removes the tallies of one range, or of all.
    fn take(&self, range: Option<u64>) -> BTreeMap<u64, Tallies> {
        let mut ranges = self.ranges.lock();
        let taken;
        (taken, *ranges) =
            std::mem::take(&mut *ranges).into_iter().partition(|it| range.is_none_or(|range| range == it.0));
        self.has_ranges.store(!ranges.is_empty(), Ordering::Relaxed);
        taken
    }
}

/// Returns how many copies of a message with these routes only a range can take: one for each of its subscribed
/// sessions, and one for each shared subscription without members elsewhere.
fn receivers_in(range: u64, routes: &Matches) -> u64 {
    let is_there =
        |it: &InboxMatch| it.options.qos > QoS::AtMostOnce && Division::Spread.range_of(it.client.as_str()) == range;
    let sessions: BTreeSet<_> = routes.inboxes.iter().filter(|it| is_there(it)).map(|it| it.incarnation).collect();
    let is_all_there = |group: &&GroupMatch| group.nodes.is_empty() && group.inboxes.iter().all(is_there);
    (sessions.len() + routes.groups.iter().filter(is_all_there).count()) as u64
}

impl Node {
    fn routes_of(&self, tenant: &TenantId, topic: &TopicName) -> Matches {
        let mut routes = Matches::default();
        self.dist.matches(tenant, topic, &mut routes);
        routes
    }

    /// Tallies a message for each range whose routes are not checked.
    #[cold]
    pub(crate) fn tally_unchecked(&self, tenant: &TenantId, topic: &TopicName) {
        let routes = self.routes_of(tenant, topic);
        for (range, tallies) in &mut *self.unchecked.ranges.lock() {
            tallies.add(tenant, topic, receivers_in(*range, &routes));
        }
    }

    /// Counts the messages that sessions have missed. Call it when the routes of one range, or of all, are complete.
    pub(super) async fn count_unchecked(&self, range: Option<u64>) {
        for (range, Tallies { topics, untracked, .. }) in self.unchecked.take(range) {
            let mut missed = 0;
            for ((tenant, topic), Tally { messages, receivers }) in topics {
                missed += (messages * receivers_in(range, &self.routes_of(&tenant, &topic))).saturating_sub(receivers);
                tokio::task::coop::consume_budget().await;
            }
            if missed > 0 {
                self.metrics.node().dropped.add(counters::ROUTE_LOST, missed);
                warn!(
                    range,
                    missed,
                    "sessions in range {range} missed {missed} messages from this node, because a recovery had lost their routes while the range was unavailable"
                );
            }
            if untracked > 0 {
                warn!(
                    range,
                    untracked,
                    "sessions in range {range} may have missed some of {untracked} messages from this node, which had too many topics to check against the routes that a recovery had lost"
                );
            }
        }
    }
}
