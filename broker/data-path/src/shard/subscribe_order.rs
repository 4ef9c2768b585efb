//! Lets the SUBSCRIBE and UNSUBSCRIBE packets of a client take effect in the order in which they arrived, although
//! their changes are committed concurrently.

use std::collections::HashSet;
use tokio::sync::oneshot;

/// SUBSCRIBE and UNSUBSCRIBE packets of a connection that have not taken effect yet.
#[derive(Debug, Default)]
pub(super) struct SubscribeOrder(Option<Box<Pending>>);

#[derive(Debug)]
struct Pending {
    /// Notification that the latest packet has taken effect or failed.
    latest: oneshot::Receiver<()>,
    /// Topic filters that these packets change in the stored session.
    filters: HashSet<String>,
}

/// Place of a SUBSCRIBE or UNSUBSCRIBE in the order of these packets. Drop this value when the packet has taken effect
/// or failed, so that the next packet can take effect.
pub(super) struct Turn {
    previous: Option<oneshot::Receiver<()>>,
    /// Whether the packet has a filter in common with an earlier one.
    shares_filter: bool,
    _end: oneshot::Sender<()>,
}

impl SubscribeOrder {
    /// Adds a packet, with the topic filters that it changes in the stored session.
    pub(super) fn next(&mut self, filters: impl Iterator<Item = String>) -> Turn {
        let (end, latest) = oneshot::channel();
        let (previous, mut all) = match self.0.take() {
            Some(pending) => (Some(pending.latest), pending.filters),
            None => (None, HashSet::new()),
        };
        let mut shares_filter = false;
        for filter in filters {
            shares_filter |= !all.insert(filter);
        }
        self.0 = Some(Box::new(Pending { latest, filters: all }));
        Turn { previous, shares_filter, _end: end }
    }

    /// Frees the memory. Call it when no SUBSCRIBE or UNSUBSCRIBE is in progress.
    pub(super) fn clear(&mut self) {
        self.0 = None;
    }
}

impl Turn {
    /// Waits until the commits of this packet may begin. Commits that fail for a passing reason are repeated, and those
    /// of different packets can change places then. So packets for the same filter are committed one after the other.
    pub(super) async fn may_commit(&mut self) {
        if self.shares_filter {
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
        let [mut first, mut second, mut third] = [(); 3].map(|()| order.next(std::iter::empty()));
        assert!(has_begun(&mut first).await);
        assert!(!has_begun(&mut second).await);
        drop(second);
        assert!(has_begun(&mut third).await, "a failed turn must not block the next one");
    }
}
