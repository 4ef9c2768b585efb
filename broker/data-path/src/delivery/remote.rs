//! Sends messages to the connected clients of other nodes, and receives messages for the clients of this node.
//!
//! Each shard (thread that serves clients) collects the messages for another node in a batch, and sends the batch when
//! it flushes its connections. The sending node regularly asks the receiving node how many messages have arrived, and
//! counts the lost ones. While too many bytes are unconfirmed, publishers wait ([`OtherNodes::is_congested`]).
//!
//! A batch with a message for a shared subscription is an exception: the receiving node answers each of these batches.
//! If no member there takes the message, the sending node chooses another one.
//!
//! Each batch wakes several threads, so a shard sends at most one per millisecond to each node, unless it is full or a
//! publisher waits for its answer. After a suspension of more than a second, a node drops and counts what it has not
//! sent, because the publishers may have moved on.

mod members;
mod offer;
mod receive;
mod recount;
#[cfg(test)]
mod remote_test;
mod retaining;
mod retries;
mod unconfirmed;
mod will_rules;

pub(crate) use members::Unwilling;
pub(crate) use retaining::Unstored;

use super::batch::{BatchTarget, NodeBatch};
use super::latest_connections::{LatestConnections, PublisherConnection};
use super::ordered::OrderKey;
use crate::delivery::node::Node;
use crate::delivery::routing::Search;
use crate::records::counters;
use arc_swap::ArcSwap;
use base_rpc::{Lane, Mesh, Service};
use base_task::critical;
use base_types::{ClientKey, Incarnation, Message, NodeId, NodeRun, TenantId, WallMs};
use bytes::Bytes;
use members::MembersResponder;
use offer::{Answer, Offer};
use parking_lot::Mutex;
use receive::Receiver;
use recount::Responder;
use retaining::{LagResponder, Retaining};
use retries::Retries;
use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tracing::debug;
use unconfirmed::{Unconfirmed, ask_until_settled};
use will_rules::WillResponder;

/// Time limit for the answer of another node.
const DEADLINE: Duration = Duration::from_secs(5);
/// Maximum number of unconfirmed bytes to one node. Above it, publishers wait.
const UNCONFIRMED_HIGH: usize = 16 << 20;
/// Size in bytes at which a shard sends a batch at once.
pub(crate) const NODE_BATCH_BYTES: usize = 1 << 20;

/// Other nodes of the cluster, with which this node exchanges messages for clients.
pub struct OtherNodes {
    mesh: Arc<dyn Mesh>,
    is_in_cluster: bool,
    alive: ArcSwap<HashMap<NodeId, Peer>>,
    /// All nodes that have been alive. If a node was declared dead by mistake, its count of unconfirmed messages
    /// continues.
    known: Mutex<HashMap<NodeId, Peer>>,
    /// Number of messages that have arrived from each node since that node was started. Omits batches with a message
    /// for a shared subscription, because each of them is answered.
    arrived: Mutex<HashMap<NodeId, (Incarnation, u64)>>,
    latest: LatestConnections,
    retries: Mutex<Retries>,
    retaining: Retaining,
    node: OnceLock<Weak<Node>>,
    is_left_out: OnceLock<Box<dyn Fn(NodeId) -> bool + Send + Sync>>,
}

#[derive(Clone, Debug)]
struct Peer {
    node: NodeRun,
    unconfirmed: Arc<Unconfirmed>,
    /// Ends when the answer to the latest [`Offer`] has been handled.
    latest_offer: Arc<Mutex<Option<oneshot::Receiver<()>>>>,
}

impl Peer {
    fn new(node: NodeRun) -> Self {
        Self { node, unconfirmed: Arc::default(), latest_offer: Arc::default() }
    }
}

impl OtherNodes {
    /// Creates the object that exchanges messages with other nodes. It refuses their messages until
    /// [`OtherNodes::connect`] was called.
    pub(crate) fn new(mesh: Arc<dyn Mesh>, is_in_cluster: bool) -> Arc<Self> {
        let (alive, known, arrived, latest, retries, retaining, node, is_left_out) = Default::default();
        let remote = Arc::new(Self {
            mesh,
            is_in_cluster,
            alive,
            known,
            arrived,
            latest,
            retries,
            retaining,
            node,
            is_left_out,
        });
        remote.mesh.serve(Service::LIVE, Arc::new(Receiver(Arc::downgrade(&remote))));
        remote.mesh.serve(Service::MEMBERS, Arc::new(MembersResponder(Arc::downgrade(&remote))));
        remote.mesh.serve(Service::RECOUNT, Arc::new(Responder(Arc::downgrade(&remote))));
        remote.mesh.serve(Service::RETAINING, Arc::new(LagResponder(Arc::downgrade(&remote))));
        remote.mesh.serve(Service::WILL_RULES, Arc::new(WillResponder(Arc::downgrade(&remote))));
        remote
    }

    /// Begins to deliver messages of other nodes to the clients of `node`, which is this node.
    pub(crate) fn connect(&self, node: &Arc<Node>) {
        // Only the first call, at the start of the node, has an effect.
        if self.node.set(Arc::downgrade(node)).is_ok() {
            *self.retries.lock() = Retries::since(node.clock.wall());
        }
    }

    /// Returns whether this node belongs to a cluster, even if no other node is alive.
    pub fn is_in_cluster(&self) -> bool {
        self.is_in_cluster
    }

    /// Refuses the messages of nodes that an upgrade has left out, because their publishers may have lost their access.
    /// Only the first call has an effect.
    pub fn refuse_messages_of(&self, is_left_out: impl Fn(NodeId) -> bool + Send + Sync + 'static) {
        drop(self.is_left_out.set(Box::new(is_left_out)));
    }

    /// Sets which other nodes are alive.
    pub fn set_alive(&self, nodes: impl Iterator<Item = NodeRun>) {
        let mut known = self.known.lock();
        let mut peer = |node: NodeRun| {
            let peer = known.entry(node.node).or_insert_with(|| Peer::new(node));
            if peer.node != node {
                *peer = Peer::new(node);
            }
            peer.clone()
        };
        let alive = nodes.map(|node| (node.node, peer(node))).collect();
        let before = self.alive.swap(Arc::new(alive));
        if before.values().any(|peer| !self.is_alive(peer.node)) {
            self.count_missed(Retries::failure);
        }
    }

    /// Records that `receivers` connected clients and nodes don't get the retry of a QoS 2 message, which came `first`
    /// at this time.
    pub(crate) fn withhold_retry(&self, first: WallMs, receivers: u64) {
        self.count_missed(|retries, now| retries.retry(first, receivers, now));
    }

    fn count_missed(&self, missed: impl FnOnce(&mut Retries, WallMs) -> u64) {
        let Some(node) = self.node.get().and_then(Weak::upgrade) else { return };
        let missed = missed(&mut self.retries.lock(), node.clock.wall());
        if missed > 0 {
            node.metrics.node().dropped.add(counters::NODE_AWAY, missed);
        }
    }

    /// Returns whether a node is alive and has not been restarted.
    pub(crate) fn is_alive(&self, node: NodeRun) -> bool {
        self.alive.load().get(&node.node).is_some_and(|peer| peer.node == node)
    }

    /// Returns all live nodes except this one.
    pub(crate) fn peers(&self) -> Vec<NodeId> {
        self.alive.load().keys().copied().collect()
    }

    /// Returns whether a message of a client on this node comes too late for subscribers on this node: they already got
    /// a message that the same client published over a later connection. Otherwise the message counts as delivered.
    pub(crate) fn hears_here(&self, now: Instant, client: &ClientKey, source: PublisherConnection) -> bool {
        self.is_in_cluster && self.latest.lock(now, source.is_recent).is_late(&client.tenant, &client.client, source)
    }

    /// Returns whether publishers have to wait, because too many bytes to another node are unconfirmed.
    pub(crate) fn is_congested(&self) -> bool {
        let is_high = |peer: &Peer| peer.unconfirmed.bytes.load(Ordering::Relaxed) > UNCONFIRMED_HIGH;
        self.is_in_cluster && self.alive.load().values().any(is_high)
    }

    /// Returns the nodes that have not confirmed a message to this topic.
    pub(super) fn with_unconfirmed(&self, topic: OrderKey) -> Vec<NodeId> {
        self.alive.load().values().filter(|peer| peer.unconfirmed.has(topic)).map(|peer| peer.node.node).collect()
    }

    /// Waits until a node has delivered the messages that were sent to it so far, or has failed to answer.
    pub(crate) async fn has_delivered(&self, node: NodeId) {
        drop(self.mesh.call(node, Lane::Data, Service::LIVE, Bytes::new(), DEADLINE).await);
    }

    /// Sends a batch to another node, and empties the batch. `search` is that of its only message, if any. Needs
    /// a tokio runtime in the thread of the caller.
    pub(crate) fn send(&self, node: &Arc<Node>, to: NodeId, batch: &mut NodeBatch, search: Search<'_>) {
        let (needs_answer, topics) = (batch.needs_answer(), batch.take_topics());
        let receipts = std::mem::take(&mut batch.receipts);
        let (body, count) = batch.take(node.access_changes());
        let (bytes, peer) = (body.len(), self.alive.load().get(&to).cloned());
        let (bytes, count) = if needs_answer {
            // The answer confirms these bytes and messages.
            self.call(
                node,
                Offer { to, body, receipts, tried: search.tried.into(), silent: search.silent.into() },
                count,
            );
            (0, 0)
        } else if peer.is_none() {
            return node.metrics.node().dropped.add(counters::NODE_AWAY, u64::from(count));
        } else if let Err(error) = self.mesh.send(to, Lane::Data, Service::LIVE, body) {
            debug!(%to, %error, count, "{count} messages for clients of node {to} could not be sent and are lost");
            return node.metrics.node().dropped.add(counters::NODE_AWAY, u64::from(count));
        } else {
            (bytes, count)
        };
        if let Some(peer) = peer
            && peer.unconfirmed.add(bytes, count, &topics)
        {
            critical("unconfirmed batches").spawn(ask_until_settled(Arc::clone(&self.mesh), Arc::clone(node), peer));
        }
    }

    /// Sends a batch with a message for a shared subscription, and waits for the answer in a task. The answers of a
    /// node are handled in order, so that the next members get the messages in order too.
    fn call(&self, node: &Arc<Node>, offer: Offer, count: u32) {
        let (node, to, bytes) = (Arc::clone(node), offer.to, offer.body.len());
        let Some(peer) = self.alive.load().get(&to).cloned() else {
            critical("shared delivery").spawn(async move { offer.redirect(&node, Answer::NotSent) });
            return;
        };
        peer.unconfirmed.bytes.fetch_add(bytes, Ordering::Relaxed);
        let call = self.mesh.call(to, Lane::Data, Service::LIVE, offer.body.clone(), DEADLINE);
        let (handling, latest) = oneshot::channel();
        let earlier = peer.latest_offer.lock().replace(latest);
        critical("shared delivery").spawn(async move {
            let answer = call.await;
            if let Some(earlier) = earlier {
                drop(earlier.await);
            }
            peer.unconfirmed.bytes.fetch_sub(bytes, Ordering::Relaxed);
            match answer {
                Ok(missed) if missed.is_empty() => {}
                Ok(missed) => offer.redirect(&node, Answer::Missed(missed)),
                Err(error) => {
                    debug!(%to, %error, count, "node {to} did not confirm {count} messages for its clients");
                    offer.redirect(&node, if error.maybe_done() { Answer::Unknown } else { Answer::NotSent });
                }
            }
            drop(handling);
        });
    }
}

impl Node {
    /// Sends one message to another node at once, and not with the next batch of a shard.
    pub(crate) fn send_to_node(
        self: &Arc<Self>,
        to: NodeId,
        tenant: &TenantId,
        target: &BatchTarget,
        message: &Message,
        search: Search<'_>,
    ) {
        let mut batch = NodeBatch::default();
        let at = batch.push(tenant, self.tenants.generation(tenant), target, message, None);
        batch.attach(at, target, search.receipt);
        self.other_nodes.send(self, to, &mut batch, search);
    }
}
