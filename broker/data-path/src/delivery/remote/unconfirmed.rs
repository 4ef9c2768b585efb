//! Counts the messages that another node has not confirmed, and finds out how many of them got lost.

use super::{DEADLINE, Peer};
use crate::delivery::node::Node;
use crate::delivery::ordered::OrderKey;
use crate::records::counters;
use base_rpc::{Lane, Mesh, Service};
use base_types::NodeRun;
use base_types::wire::Reader;
use bytes::Bytes;
use foldhash::HashSet;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tracing::debug;

/// Time from the first unconfirmed message until the receiving node is asked how many messages have arrived.
const ASK_AFTER: Duration = Duration::from_millis(20);
/// Number of sent bytes after which this node asks how many messages have arrived, without waiting for [`ASK_AFTER`].
const ASK_BYTES: usize = 1 << 20;
/// Time after which a node that did not answer is asked again how many messages have arrived.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// Messages that were sent to one node and not confirmed by it.
#[derive(Debug, Default)]
pub(super) struct Unconfirmed {
    pub(super) bytes: AtomicUsize,
    sent: Mutex<Sent>,
    /// Notified when [`ASK_BYTES`] were sent since the node was last asked how many messages have arrived.
    much_sent: Notify,
}

/// Counts the messages that were sent to a node since that node was started. Omits batches with a message for a shared
/// subscription, because the node answers each of them.
#[derive(Debug, Default)]
struct Sent {
    messages: u64,
    /// Number of messages that the node has confirmed.
    arrived: u64,
    /// Number of messages that were counted as lost.
    lost: u64,
    /// Number of bytes that were sent since the node was last asked how many messages have arrived.
    bytes: usize,
    /// Whether a task is asking the node how many messages have arrived. The task ends when all are confirmed or lost.
    is_asking: bool,
    /// Topics of the messages that were sent since the last question, and of those that an open question is about.
    topics: Topics,
    asked_topics: Topics,
}

/// Set of topics. It is indexed by the first lookup, because most sets never get one.
#[derive(Debug, Default)]
struct Topics {
    added: Vec<OrderKey>,
    indexed: HashSet<OrderKey>,
}

impl Topics {
    fn is_empty(&self) -> bool {
        self.added.is_empty() && self.indexed.is_empty()
    }

    fn contains(&mut self, topic: OrderKey) -> bool {
        self.indexed.extend(self.added.drain(..));
        self.indexed.contains(&topic)
    }
}

impl Sent {
    fn is_settled(&self) -> bool {
        self.messages <= self.arrived + self.lost && self.topics.is_empty()
    }

    /// Records that the node has received `arrived` of the first `messages` messages. Returns how many of them are lost
    /// and were not counted as lost before.
    fn settle(&mut self, messages: u64, arrived: u64) -> u64 {
        self.asked_topics = Topics::default();
        self.arrived = self.arrived.max(arrived);
        let lost = messages.saturating_sub(self.arrived + self.lost);
        self.lost += lost;
        lost
    }
}

impl Unconfirmed {
    /// Counts a batch that was sent. Returns whether the caller has to start [`ask_until_settled`].
    ///
    /// Call this after sending the batch. [`ask_until_settled`] sends its question over the same connection, so the
    /// question arrives after all messages that were counted.
    pub(super) fn add(&self, bytes: usize, messages: u32, topics: &[OrderKey]) -> bool {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let mut sent = self.sent.lock();
        sent.topics.added.extend_from_slice(topics);
        sent.bytes += bytes;
        sent.messages += u64::from(messages);
        if sent.bytes > ASK_BYTES {
            self.much_sent.notify_one();
        }
        !sent.is_settled() && !std::mem::replace(&mut sent.is_asking, true)
    }

    /// Returns whether a message to this topic may still be on its way.
    pub(super) fn has(&self, topic: OrderKey) -> bool {
        let mut sent = self.sent.lock();
        sent.is_asking && (sent.topics.contains(topic) || sent.asked_topics.contains(topic))
    }

    #[cfg(test)]
    pub(super) fn is_asking(&self) -> bool {
        self.sent.lock().is_asking
    }
}

/// Asks a node how many messages have arrived, until each message is confirmed or counted as lost.
pub(super) async fn ask_until_settled(mesh: Arc<dyn Mesh>, node: Arc<Node>, Peer { node: to, unconfirmed, .. }: Peer) {
    let mut pause = ASK_AFTER;
    loop {
        let _ = tokio::time::timeout(pause, unconfirmed.much_sent.notified()).await;
        let (bytes, messages) = {
            let mut sent = unconfirmed.sent.lock();
            if sent.is_settled() {
                sent.is_asking = false;
                return;
            }
            sent.asked_topics = std::mem::take(&mut sent.topics);
            (std::mem::take(&mut sent.bytes), sent.messages)
        };
        let answer = mesh.call(to.node, Lane::Data, Service::LIVE, Bytes::new(), DEADLINE).await;
        unconfirmed.bytes.fetch_sub(bytes, Ordering::Relaxed);
        let arrived = match answer {
            Ok(answer) => Some(read_arrived(answer, to).unwrap_or(0)),
            Err(error) => {
                debug!(to = %to.node, %error, "node {} does not confirm the messages for its clients", to.node);
                (!node.other_nodes.is_alive(to)).then_some(0)
            }
        };
        let Some(arrived) = arrived else {
            pause = ASK_AGAIN;
            continue;
        };
        pause = ASK_AFTER;
        let lost = unconfirmed.sent.lock().settle(messages, arrived);
        if lost > 0 {
            debug!(
                to = %to.node,
                lost,
                "{lost} messages for clients of node {} did not arrive there, for example because the connection broke",
                to.node
            );
            node.metrics.node().dropped.add(counters::NODE_AWAY, lost);
        }
    }
}

/// Reads from an answer how many messages have arrived at `node`. Returns `None` if the node was restarted, because
/// messages for the clients of its earlier process are lost.
fn read_arrived(answer: Bytes, node: NodeRun) -> Option<u64> {
    let mut r = Reader::new(answer);
    let is_same = r.varint().ok()? == node.incarnation.0;
    r.varint().ok().filter(|_| is_same)
}
