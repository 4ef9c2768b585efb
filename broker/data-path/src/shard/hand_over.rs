//! Counts the messages that a tenant has handed to other shards and nodes, until these have delivered them
//! ([`crate::tenants::backlog`]).
//!
//! No message is confirmed by itself. From time to time a question follows them on the same path, and its answer shows
//! that all messages before it have passed.

use super::Shard;
use super::turns::Share;
use crate::delivery::batch::BatchTarget;
use crate::delivery::live::Target;
use crate::tenants::backlog::weight;
use base_types::NodeId;
use futures_util::future::{join, join_all};
use std::rc::Rc;

/// Messages that no question follows yet.
#[derive(Debug, Default)]
pub(super) struct HandedOver {
    weight: u64,
    is_to_shards: bool,
    nodes: Vec<NodeId>,
}

impl HandedOver {
    /// Counts a message of `bytes` for those of `targets` that are not on the shard `own`.
    pub(super) fn count_for_shards(&mut self, own: u16, targets: &[Target], bytes: usize) {
        let count = targets.iter().filter(|target| target.session.shard != own).count();
        if count > 0 {
            self.weight += weight(count, bytes);
            self.is_to_shards = true;
        }
    }

    pub(super) fn count_for_nodes(&mut self, nodes: &[(NodeId, BatchTarget)], bytes: usize) {
        for (node, _) in nodes {
            self.weight += weight(1, bytes);
            if !self.nodes.contains(node) {
                self.nodes.push(*node);
            }
        }
    }
}

impl Shard {
    /// Adds the messages that a tenant has handed over to its backlog, once they are a quarter of its limit. So a quiet
    /// tenant causes few questions.
    pub(super) fn follow_handed_over(self: &Rc<Self>, share: &Rc<Share>) {
        let (weight, backlog) = (share.handed_over.borrow().weight, &share.tenant.deliveries);
        if weight == 0 || weight < backlog.limit() / 4 {
            return;
        }
        let HandedOver { is_to_shards, nodes, .. } = share.handed_over.take();
        self.send_outgoing_now();
        let (shard, share, load) = (Rc::clone(self), Rc::clone(share), backlog.enter(weight));
        super::SHARD.spawn_local(async move {
            let here = async {
                if is_to_shards {
                    shard.node.shards_have_delivered().await;
                }
            };
            join(here, join_all(nodes.iter().map(|node| shard.node.other_nodes.has_delivered(*node)))).await;
            drop(load);
            shard.check_stalled(&share);
        });
    }
}
