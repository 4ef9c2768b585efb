//! Stops serving clients on a node that knows of a committed change, but can't get it, for example with a full disk.
//!
//! The change may be a revocation. The node hears of it from the node that has made it, or later by gossip.

use super::{CHECK_INTERVAL, Metadata, shared_by_others};
use management::Condition;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tracing::warn;

/// Gossip key of a node's [`Position`].
const KEY: &str = "applied-changes";
/// Maximum wait for a committed change. It ends before the node that has made the change stops waiting for this one.
const CATCH_UP_WAIT: Duration = Duration::from_secs(4);

/// Number of changes in a replica. Only those of the same Raft group can be compared.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Position {
    lineage: u64,
    epoch: u64,
    changes: u64,
}

impl Position {
    fn is_behind(self, other: Self) -> bool {
        (self.lineage, self.epoch) == (other.lineage, other.epoch) && self.changes < other.changes
    }
}

impl Metadata {
    /// Shares this node's position, and compares it with those of the other nodes. Never returns.
    pub(super) async fn look_for_missed(&self) {
        let Some(membership) = &self.membership else { return std::future::pending().await };
        let (cluster, mut shared) = (&membership.cluster, None);
        loop {
            sleep(CHECK_INTERVAL).await;
            let Some((range, head)) = self.range.id().zip(self.view().head()) else { continue };
            // A recovery between the two reads would mix two groups.
            if self.range.id() != Some(range) {
                continue;
            }
            let own = Position { lineage: range.lineage, epoch: range.epoch, changes: head.changes };
            if shared != Some(own) && serde_json::to_vec(&own).is_ok_and(|it| cluster.publish(KEY, it).is_ok()) {
                shared = Some(own);
            }
            let others = shared_by_others(cluster, KEY);
            if others.iter().filter_map(|it| serde_json::from_slice(it).ok()).any(|other| own.is_behind(other)) {
                self.apply_committed().await;
            }
        }
    }

    /// Gets all committed changes, or else stops serving clients until this node has them.
    pub(super) async fn apply_committed(&self) {
        if timeout(CATCH_UP_WAIT, self.store.catch_up()).await == Ok(true) {
            return;
        }
        *self.missed.lock() += 1;
        if ![Condition::AccessUnknown, Condition::Starting].into_iter().any(|it| self.node.conditions.has(it)) {
            warn!(
                "this node can't get a committed change to users, bans or settings, so it accepts no clients or \
                 messages until it has caught up; check its disk space and `hermod status`"
            );
        }
        self.refresh();
        self.fell_behind.notify_one();
    }
}
