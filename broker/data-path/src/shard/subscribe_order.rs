//! Lets the SUBSCRIBE and UNSUBSCRIBE packets of a client take effect in the order in which they arrived, although
//! their changes are committed concurrently. Keeps track of what the session store has meanwhile.

use base_types::{SubscriptionFilter, TopicFilter, TopicName};
use mqtt_session::SubscribeEntry;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use tokio::sync::oneshot;

/// Number of pending shared subscriptions at which all messages wait, instead of being compared with each.
const JOINING_MAX: usize = 16;

/// SUBSCRIBE and UNSUBSCRIBE packets of a connection that have not taken effect yet.
#[derive(Debug, Default)]
pub(super) struct SubscribeOrder(Option<Box<Pending>>);

/// Type of a packet that changes subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Subscribe,
    Unsubscribe,
}

#[derive(Debug, Default)]
struct Pending {
    /// Notification that the latest packet has taken effect or failed.
    latest: Option<oneshot::Receiver<()>>,
    /// Whether one of these packets is a SUBSCRIBE.
    has_subscribe: bool,
    /// Topic filters of their shared subscriptions, which even this node finds only through a committed route.
    joining: Vec<TopicFilter>,
    /// Topic filters of a clean session whose last SUBSCRIBE has failed, and so has removed their subscription.
    undone: HashSet<String>,
    /// Topic filters that these packets change in the stored session.
    filters: HashMap<String, Changing>,
}

/// Subscription of a persistent session, or `None` if it has none with the topic filter in question.
pub(super) type Stored = Option<SubscribeEntry>;

#[derive(Debug)]
struct Changing {
    /// Number of unfinished changes of the topic filter.
    changes: usize,
    /// Result of the last successful change.
    stored: Stored,
}

/// Place of a SUBSCRIBE or UNSUBSCRIBE in the order of these packets. Drop this value when the packet has taken effect
/// or failed, so that the next packet can take effect.
pub(super) struct Turn {
    previous: Option<oneshot::Receiver<()>>,
    /// Whether the commits of the packet must follow those of the earlier ones.
    follows: bool,
    /// Topic filters that the packet changes in the stored session.
    filters: Vec<String>,
    _end: oneshot::Sender<()>,
}

impl SubscribeOrder {
    /// Adds a packet, with the topic filters that it changes in the stored session, and their subscriptions so far.
    pub(super) fn next(&mut self, change: Change, changed: Vec<(String, Stored)>) -> Turn {
        let (pending, (end, latest)) = (self.0.get_or_insert_default(), oneshot::channel());
        let mut follows = change == Change::Unsubscribe && pending.has_subscribe;
        pending.has_subscribe |= change == Change::Subscribe;
        let mut filters = Vec::with_capacity(changed.len());
        for (filter, stored) in changed {
            let changing = pending.filters.entry(filter.clone()).or_insert(Changing { changes: 0, stored });
            follows |= changing.changes > 0;
            changing.changes += 1;
            filters.push(filter);
        }
        Turn { previous: pending.latest.replace(latest), follows, filters, _end: end }
    }

    /// Notes a filter of the latest SUBSCRIBE for [`Self::is_joining`].
    pub(super) fn join(&mut self, filter: &SubscriptionFilter) {
        if let (Some(pending), SubscriptionFilter::Shared(shared)) = (&mut self.0, filter)
            && pending.joining.len() < JOINING_MAX
        {
            pending.joining.push(shared.filter.detached());
        }
    }

    /// Returns whether a pending shared subscription may match the topic of a PUBLISH. With a topic alias, that is
    /// empty.
    pub(super) fn is_joining(&self, topic: &str) -> bool {
        let Some(Pending { joining, .. }) = self.0.as_deref().filter(|it| !it.joining.is_empty()) else { return false };
        let Ok(topic) = TopicName::new(topic.to_owned()) else { return true };
        joining.len() == JOINING_MAX || joining.iter().any(|filter| filter.matches(&topic))
    }

    /// Returns [`Pending::undone`], while a packet is pending.
    pub(super) fn undone(&mut self) -> &mut HashSet<String> {
        &mut self.0.get_or_insert_default().undone
    }

    /// Finishes the changes of a packet. `made` has the successful ones, by topic filter. Returns the filters whose
    /// last change has failed, with what is stored instead.
    pub(super) fn finish(&mut self, turn: &mut Turn, made: &HashMap<String, Stored>) -> Vec<(String, Stored)> {
        let Some(pending) = &mut self.0 else { return Vec::new() };
        let mut failed = Vec::new();
        for filter in turn.filters.drain(..) {
            let made = made.get(&filter);
            let Entry::Occupied(mut entry) = pending.filters.entry(filter) else { continue };
            let changing = entry.get_mut();
            changing.changes -= 1;
            if let Some(made) = made {
                changing.stored.clone_from(made);
            }
            if changing.changes == 0 {
                let (filter, Changing { stored, .. }) = entry.remove_entry();
                failed.extend(made.is_none().then_some((filter, stored)));
            }
        }
        failed
    }

    /// Returns the notification that all packets have taken effect or failed. Call it when the connection ends.
    pub(super) fn take_end(&mut self) -> Option<oneshot::Receiver<()>> {
        self.0.as_mut()?.latest.take()
    }

    /// Frees the memory. Call it when no SUBSCRIBE or UNSUBSCRIBE is in progress.
    pub(super) fn clear(&mut self) {
        self.0 = None;
    }
}

impl Turn {
    /// Waits until the commits of this packet may begin. Commits that fail for a passing reason are repeated, and those
    /// of different packets can change places then. So packets for the same filter are committed one after the other.
    /// An UNSUBSCRIBE also follows any SUBSCRIBE, whose filter may be meant to replace its own.
    pub(super) async fn may_commit(&mut self) {
        if self.follows {
            self.wait().await;
        }
    }

    /// Waits until all earlier SUBSCRIBE and UNSUBSCRIBE packets of the connection have taken effect or failed.
    pub(super) async fn wait(&mut self) {
        if let Some(previous) = self.previous.take() {
            // The sender never sends; it is only dropped.
            let _ = previous.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn has_begun(turn: &mut Turn) -> bool {
        tokio::select! {
            biased;
            () = turn.wait() => true,
            () = async {} => false,
        }
    }

    #[tokio::test]
    async fn a_turn_begins_when_the_previous_one_is_over() {
        let mut order = SubscribeOrder::default();
        let [mut first, mut second, mut third] = [(); 3].map(|()| order.next(Change::Subscribe, Vec::new()));
        assert!(has_begun(&mut first).await);
        assert!(!has_begun(&mut second).await);
        drop(second);
        assert!(has_begun(&mut third).await, "a failed turn must not block the next one");
    }
}
