//! Makes the acknowledgement of a job wait until a member of its shared subscription has it (P1).
//!
//! Only its own node can tell whether a member without a queue takes a job. If it doesn't, the next member may be a
//! persistent session, whose queue must have the job before the publisher gets its acknowledgement.

use crate::delivery::node::Node;
use crate::records::counters;
use inbox_api::{InboxError, InboxFuture, Insert, InsertOutcome};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// Number of further attempts to queue a job that its publisher can't repeat, and the pause before each.
const RETRIES: usize = 60;
const RETRY_AFTER: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 1000 });

type Queued = InboxFuture<Vec<InsertOutcome>>;

/// Follows a job to other nodes. The acknowledgement waits until all clones are dropped, and for the inserts that were
/// made through them.
#[derive(Clone, Debug)]
pub(crate) struct Receipt {
    inserts: mpsc::Sender<Queued>,
    /// Whether the packet id of the job is stored already, so that the publisher's retry would look like a duplicate.
    is_last_attempt: bool,
}

impl Receipt {
    /// Returns the receipt of a job for this number of shared subscriptions, and the commit that waits for it.
    pub(super) fn new(groups: usize, is_last_attempt: bool) -> (Self, Queued) {
        let (inserts, mut made) = mpsc::channel::<Queued>(groups.max(1));
        let commit = async move {
            let (mut outcomes, mut result) = (Vec::new(), Ok(()));
            while let Some(queued) = made.recv().await {
                result = result.and(queued.await.map(|more| outcomes.extend(more)));
            }
            result.map(|()| outcomes)
        };
        (Self { inserts, is_last_attempt }, Box::pin(commit))
    }

    /// Reports that the job may have reached nobody, so that its publisher repeats it.
    pub(crate) fn fail(&self) {
        drop(self.inserts.try_send(Box::pin(ready(Err(InboxError::Unknown)))));
    }
}

impl Node {
    /// Queues a job for a member that was not the first choice. Counts a failure unless the publisher repeats the job.
    pub(super) fn queue_with_receipt(self: &Arc<Self>, insert: Insert, receipt: Option<&Receipt>) {
        match receipt.and_then(|it| Some((it.inserts.try_reserve().ok()?, it.is_last_attempt))) {
            Some((place, false)) => place.send(self.queue(insert)),
            Some((place, true)) => place.send(self.queue_or_count(insert, RETRIES)),
            None => {
                let queued = self.queue_or_count(insert, 0);
                base_task::critical("shared delivery").spawn(async move { drop(queued.await) });
            }
        }
    }

    /// Queues a message, with up to `retries` further attempts while the store certainly has not taken it.
    fn queue_or_count(self: &Arc<Self>, insert: Insert, retries: usize) -> Queued {
        let (node, first) = (Arc::clone(self), self.queue(insert.clone()));
        Box::pin(async move {
            let mut result = first.await;
            for _ in 0..retries {
                if matches!(result, Ok(_) | Err(InboxError::Unknown)) {
                    break;
                }
                tokio::time::sleep(RETRY_AFTER).await;
                result = node.queue(insert.clone()).await;
            }
            result.inspect_err(|_| node.metrics.node().dropped.inc(counters::UNAVAILABLE))
        })
    }
}
