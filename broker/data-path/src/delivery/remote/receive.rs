//! Receives batches of messages from other nodes, and delivers the messages to the clients of this node.

use super::OtherNodes;
use super::offer::IS_OFFLINE;
use crate::delivery::batch::{BatchMessage, BatchReader, BatchTarget};
use crate::delivery::live::{Matching, Obstacle, Target};
use crate::delivery::mailbox::{Authorize, ShardCommand, ShardHandle};
use crate::delivery::node::Node;
use crate::records::counters;
use base_rpc::{Handler, Reply};
use base_types::wire::{WireError, put_varint};
use base_types::{ClientKey, NodeRun};
use bytes::{Bytes, BytesMut};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;
use tracing::warn;

/// Maximum time for which this node delays its answer to a batch of messages, because its shards (threads that serve
/// clients) are congested.
const CONGESTION_WAIT: Duration = Duration::from_secs(2);
const LOOK_AGAIN: Duration = Duration::from_millis(2);

/// Handles batches of messages from other nodes. An empty batch only asks how many messages have arrived before it.
pub(super) struct Receiver(pub(super) Weak<OtherNodes>);

impl Handler for Receiver {
    fn handle(&self, from: NodeRun, body: Bytes, reply: Reply) {
        let Some(remote) = self.0.upgrade() else { return };
        // If `reply` is dropped, the sender learns that this node refuses the batch, because it has no clients yet.
        let Some(node) = remote.node.get().and_then(Weak::upgrade) else { return };
        let is_question = body.is_empty();
        let batch = if is_question { None } else { Some(BatchReader::new(body)) };
        let batch = match batch.transpose() {
            Ok(batch) => batch,
            Err(error) => return warn_of_unreadable(from, &error),
        };
        let may_be_older = batch.as_ref().is_some_and(|batch| batch.access_changes == 0);
        if may_be_older && remote.is_left_out.get().is_some_and(|is_left_out| is_left_out(from.node)) {
            return;
        }
        let Delivered { messages, wants_answer, mut answer } = remote.deliver(&node, from, batch);
        if !wants_answer {
            let arrived = remote.count_arrived(from, messages);
            if is_question {
                put_varint(&mut answer, node.run.incarnation.0);
                put_varint(&mut answer, arrived);
            }
        }
        reply_when_uncongested(&node, answer.freeze(), is_question && node.tenants.compete(), reply);
    }
}

/// Outcome of the delivery of a batch.
struct Delivered {
    messages: u64,
    /// Whether the node that sent the batch waits for an answer, because the batch has a message for a shared
    /// subscription.
    wants_answer: bool,
    /// Positions of the messages of shared subscriptions that no member on this node takes.
    answer: BytesMut,
}

impl OtherNodes {
    /// Queues the messages of a batch for the shards (threads that serve clients) of this node. Holds the lock on
    /// `latest` until all of them are queued, so that newer messages that the same publishers have sent over another
    /// node can't overtake them.
    fn deliver(&self, node: &Arc<Node>, from: NodeRun, batch: Option<BatchReader>) -> Delivered {
        let mut delivered = Delivered { messages: 0, wants_answer: false, answer: BytesMut::new() };
        let mut commands: Vec<Vec<ShardCommand>> = node.shards.iter().map(|_| Vec::new()).collect();
        let mut targets = Vec::new();
        let is_behind = batch.as_ref().is_some_and(|batch| batch.access_changes > node.access_changes());
        let authorize = if is_behind { Authorize::AfterCatchUp } else { Authorize::AtOnce };
        let mut connections = self.latest.lock(node.clock.now(), batch.as_ref().is_some_and(|batch| batch.has_recent));
        {
            let live = node.live_read();
            for (at, record) in (0_u64..).zip(batch.into_iter().flatten()) {
                let BatchMessage { tenant, generation, target: batch_target, message, source } = match record {
                    Ok(record) => record,
                    Err(error) => {
                        warn_of_unreadable(from, &error);
                        break;
                    }
                };
                delivered.messages += 1;
                let is_shared = batch_target.groups() > 0;
                delivered.wants_answer |= is_shared;
                // The clients of this node belong to an earlier or a later tenant with the same name (P13).
                let present = node.tenants.generation(&tenant);
                if generation != present {
                    if is_shared && generation > present {
                        put_varint(&mut delivered.answer, at);
                    } else {
                        node.metrics.node().dropped.inc(counters::TENANT_DISABLED);
                    }
                    continue;
                }
                if is_shared
                    && let BatchTarget::Client { client, .. } = &batch_target
                    && let id = (ClientKey { tenant: tenant.clone(), client: client.clone() })
                    && let Some(obstacle) = node.registry.obstacle(&id, &message, &node.access)
                {
                    put_varint(&mut delivered.answer, if obstacle == Obstacle::Offline { at | IS_OFFLINE } else { at });
                    continue;
                }
                // The clean members of a shared subscription get its messages in any order.
                let is_late = !matches!(batch_target, BatchTarget::Group(_))
                    && message
                        .publisher
                        .as_ref()
                        .zip(source)
                        .is_some_and(|(publisher, source)| connections.is_late(&tenant, publisher, source));
                if is_late {
                    node.metrics.node().dropped.inc(counters::NODE_AWAY);
                    continue;
                }
                match batch_target {
                    BatchTarget::Subscribers => live.matches(&tenant, &message, None, Matching::Direct, &mut targets),
                    BatchTarget::Group(shared) => match live.pick(&tenant, &shared, &message, &node.access) {
                        Some(target) => targets.push(target),
                        None => put_varint(&mut delivered.answer, at),
                    },
                    BatchTarget::Client { client, retain, identifiers, groups } => {
                        let id = ClientKey { tenant, client };
                        match node.registry.find(&id) {
                            Some(session) => {
                                targets.push(Target::by_client_id(session, retain, identifiers, id.tenant, groups));
                            }
                            None if is_shared => put_varint(&mut delivered.answer, at | IS_OFFLINE),
                            None => node.metrics.node().dropped.inc(counters::OFFLINE),
                        }
                    }
                }
                node.to_commands(&Arc::new(message), &mut targets, authorize, &mut commands);
            }
        }
        for (shard, commands) in node.shards.iter().zip(&mut commands) {
            shard.send_all(commands);
        }
        delivered
    }

    /// Adds the messages of a batch that needs no answer to the count for node `from`. Returns how many such messages
    /// have arrived from that node since it was started.
    fn count_arrived(&self, from: NodeRun, messages: u64) -> u64 {
        let mut arrived = self.arrived.lock();
        let of_node = arrived.entry(from.node).or_default();
        if of_node.0 != from.incarnation {
            *of_node = (from.incarnation, 0);
        }
        of_node.1 += messages;
        of_node.1
    }
}

fn warn_of_unreadable(from: NodeRun, error: &WireError) {
    let from = from.node;
    warn!(
        %from,
        %error,
        "messages from node {from} for clients of this node can't be decoded and are lost; check with `hermod status` \
         that both nodes run compatible releases"
    );
}

/// Sends the answer to a batch. Delays the answer while shards (threads that serve clients) are congested, so that the
/// sending node slows down. With `after_delivery`, also delays it until they have delivered all earlier messages.
fn reply_when_uncongested(node: &Arc<Node>, answer: Bytes, after_delivery: bool, reply: Reply) {
    let is_congested = |node: &Node| node.shards.iter().any(ShardHandle::is_congested);
    if !after_delivery && !is_congested(node) {
        return reply.send(answer);
    }
    let node = Arc::clone(node);
    base_task::critical("received batch").spawn(async move {
        let deadline = Instant::now() + CONGESTION_WAIT;
        if after_delivery {
            drop(tokio::time::timeout(CONGESTION_WAIT, node.shards_have_delivered()).await);
        }
        while is_congested(&node) && Instant::now() < deadline {
            tokio::time::sleep(LOOK_AGAIN).await;
        }
        reply.send(answer);
    });
}
