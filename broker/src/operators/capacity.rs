//! Reports by gossip that this node accepts no more clients, so that `hermod status` shows it on any node.

use crate::cluster::TAKES_NO_CLIENTS;
use crate::operators::readiness::Ready;
use base_cluster::Cluster;
use management::Condition;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tracing::warn;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Number of checks in a row that must find room for clients before this node announces that it accepts them again.
/// Otherwise a node at its connection limit would announce a change with each client that leaves or comes.
const ROOM_LOOKS: u32 = 10;

/// Returns the reason why this node accepts no clients now, or `None` if it accepts them.
fn reason(ready: &Ready) -> Option<Condition> {
    let planned = [Condition::Drained, Condition::Standby].into_iter().find(|it| ready.node.conditions.has(*it));
    planned.or_else(|| ready.limit.is_full().then_some(Condition::Full))
}

/// Latest report of this node by gossip: the reason why it accepts no clients, or `None` if it accepts them.
#[derive(Debug, Default)]
struct Published {
    reason: Option<Condition>,
    /// Number of checks in a row that found room for clients.
    looks_with_room: u32,
}

impl Published {
    /// Records whether this node accepts clients now. Returns whether the reported reason must change.
    fn look(&mut self, now: Option<Condition>) -> bool {
        self.looks_with_room = if now.is_none() { self.looks_with_room.saturating_add(1) } else { 0 };
        let is_full_still = now.is_none() && self.reason == Some(Condition::Full) && self.looks_with_room < ROOM_LOOKS;
        if now == self.reason || is_full_still {
            return false;
        }
        self.reason = now;
        true
    }
}

/// Reports by gossip whether this node accepts clients, until `stop`.
pub(crate) async fn run(cluster: Cluster, ready: Arc<Ready>, stop: CancellationToken) {
    let mut published = Published::default();
    while tokio::time::timeout(LOOK_EVERY, stop.cancelled()).await.is_err() {
        if !published.look(reason(&ready)) {
            continue;
        }
        match published.reason {
            None => cluster.retract(TAKES_NO_CLIENTS),
            Some(reason) => {
                if let Err(error) = cluster.publish(TAKES_NO_CLIENTS, reason.name()) {
                    warn!(%error, "this node accepts no more clients, but could not report this to the other nodes for `hermod status`: {error}");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fact_changes_rarely_although_a_full_node_gains_and_loses_room() {
        let mut published = Published::default();
        assert!(!published.look(None));
        assert!(published.look(Some(Condition::Full)));
        for _ in 0..5 {
            assert!((1..ROOM_LOOKS).all(|_| !published.look(None)));
            assert!(!published.look(Some(Condition::Full)));
        }
        assert!((1..ROOM_LOOKS).all(|_| !published.look(None)));
        assert!(published.look(None) && published.reason.is_none());
    }

    #[test]
    fn a_drained_node_is_shown_as_such_until_the_drain_ends() {
        let mut published = Published { reason: Some(Condition::Full), looks_with_room: 0 };
        assert!(published.look(Some(Condition::Drained)));
        assert!(published.look(None) && published.reason.is_none());
    }
}
