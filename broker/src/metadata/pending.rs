//! Shares the pending changes by gossip, commits them, and reports them to operators.

use super::{Metadata, shared_by_others};
use base_cluster::Cluster;
use bytes::Bytes;
use management::Condition;
use management::model::{Alarm, EventKind};
use management::words::count;
use metadata_store::{Discarded, Queue, Version};
use tracing::warn;

/// Gossip key of a node's [`Queue`].
const KEY: &str = "pending-changes";
/// Maximum number of changes that an alarm names.
const NAMED_MAX: usize = 10;

fn decode(shared: &[Bytes]) -> Vec<Queue> {
    shared.iter().filter_map(|bytes| Queue::decode(bytes)).collect()
}

impl Metadata {
    /// Shares this node's queue, and follows those of the other nodes. Never returns.
    pub(super) async fn share_pending(&self) {
        let Some(membership) = &self.membership else { return std::future::pending().await };
        let cluster = &membership.cluster;
        let (mut own, mut facts, mut seen) = (self.store.queue(), cluster.facts(), Vec::new());
        own.mark_changed();
        loop {
            tokio::select! {
                Ok(()) = own.changed() => publish(cluster, &own.borrow_and_update().clone()),
                Ok(()) = facts.changed() => {
                    let shared = shared_by_others(cluster, KEY);
                    if shared != seen {
                        self.store.set_other_queues(decode(&shared));
                        seen = shared;
                    }
                }
            }
        }
    }

    /// Puts a change into force that another node has just made: a pending one with this id, or a committed one.
    pub(crate) async fn apply_change(&self, pending: Option<Version>) {
        let (Some(id), Some(membership)) = (pending, &self.membership) else { return self.apply_committed().await };
        let mut facts = membership.cluster.facts();
        let heard = async {
            loop {
                let queues = decode(&shared_by_others(&membership.cluster, KEY));
                if queues.iter().flat_map(Queue::changes).any(|change| change.id() == id) {
                    return self.store.set_other_queues(queues);
                }
                if facts.changed().await.is_err() {
                    return;
                }
            }
        };
        // The change may be committed before gossip has brought it.
        drop(tokio::time::timeout(super::CHECK_INTERVAL, heard).await);
        self.refresh();
    }

    pub(super) async fn commit_pending(&self) {
        let report = |Discarded { what, why }| {
            let text =
                format!("discarded the pending change to {what}, because {why}; repeat it if it is still wanted");
            warn!("{text}");
            self.node.events.record_node(self.node.calendar.wall(), EventKind::Changed, text);
        };
        self.store.commit_pending(report).await;
    }

    pub(super) fn pending_alarm(&self) -> Option<Alarm> {
        let changes = Some(self.store.pending()).filter(|changes| !changes.is_empty())?;
        let named: Vec<&str> = changes.iter().take(NAMED_MAX).map(|change| &*change.what).collect();
        let more = if changes.len() > NAMED_MAX { ", and more" } else { "" };
        let changes = count(changes.len() as u64, "change");
        Some(Condition::ChangesPending.because(format!("{changes} not committed: {}{more}", named.join(", "))))
    }
}

fn publish(cluster: &Cluster, queue: &Queue) {
    if queue.changes().is_empty() {
        cluster.retract(KEY);
    } else if let Err(error) = cluster.publish(KEY, queue.encode()) {
        warn!(%error, "this node can't share its pending changes by gossip, so only this node honors them");
    }
}
