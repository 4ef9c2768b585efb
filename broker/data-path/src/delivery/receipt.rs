//! Makes the acknowledgement of a job wait until a member of its shared subscription has it (P1).
//!
//! Only its own node can tell whether a member without a queue takes a job. If it doesn't, the next member may be a
//! persistent session, whose queue must have the job before the publisher gets its acknowledgement.

use crate::delivery::node::Node;
use crate::delivery::publish::Refused;
use crate::records::counters;
use inbox_api::{InboxError, InboxFuture, Insert, InsertOutcome};
use std::future::ready;
use std::sync::Arc;
use tokio::sync::mpsc;

type Queued = InboxFuture<Vec<InsertOutcome>>;

/// Follows a job to other nodes. The acknowledgement waits until all clones are dropped, and for the inserts that were
/// made through them.
#[derive(Clone, Debug)]
pub(crate) struct Receipt(mpsc::Sender<Queued>);

impl Receipt {
    /// Returns the receipt of a job for this number of shared subscriptions, and the commit that waits for it.
    pub(super) fn new(groups: usize) -> (Self, Queued) {
        let (inserts, mut made) = mpsc::channel::<Queued>(groups.max(1));
        let commit = async move {
            let mut outcomes = Vec::new();
            while let Some(queued) = made.recv().await {
                outcomes.extend(queued.await?);
            }
            Ok(outcomes)
        };
        (Self(inserts), Box::pin(commit))
    }

    /// Reports that the job may have reached nobody, so that its publisher repeats it.
    pub(crate) fn fail(&self) {
        drop(self.0.try_send(Box::pin(ready(Err(InboxError::Unknown)))));
    }
}

impl Node {
    /// Queues a job for a member that was not the first choice. Counts a failure unless the publisher learns of it.
    pub(super) fn queue_with_receipt(self: &Arc<Self>, insert: Insert, receipt: Option<&Receipt>) {
        if let Some(place) = receipt.and_then(|receipt| receipt.0.try_reserve().ok()) {
            let refusal = || ready(Err(InboxError::NoSpace { cause: Refused::DiskFull.to_string() }));
            return place.send(if self.disk.refuses() { Box::pin(refusal()) } else { self.queue(insert) });
        }
        let (node, queued) = (Arc::clone(self), self.queue(insert));
        base_task::critical("shared delivery").spawn(async move {
            if queued.await.is_err() {
                node.metrics.node().dropped.inc(counters::UNAVAILABLE);
            }
        });
    }
}
