//! Sends messages to connected clients from tasks outside the shards, the threads that serve the connections.

use super::Search;
use crate::delivery::batch::BatchTarget;
use crate::delivery::live::Target;
use crate::delivery::mailbox::{Authorize, ShardCommand};
use crate::delivery::node::Node;
use base_types::{Message, NodeId, TenantId};
use smallvec::SmallVec;
use std::sync::Arc;

impl Node {
    /// Sends a message to clients that are connected to this node.
    pub(crate) fn deliver_from_outside(&self, message: &Arc<Message>, targets: &mut Vec<Target>) {
        let mut commands: Vec<Vec<ShardCommand>> = self.shards.iter().map(|_| Vec::new()).collect();
        self.to_commands(message, targets, Authorize::AtOnce, &mut commands);
        for (shard, commands) in self.shards.iter().zip(&mut commands) {
            shard.send_all(commands);
        }
    }

    /// Sends a message to clients that are connected to this node or to other nodes.
    pub(crate) fn deliver_everywhere(
        self: &Arc<Self>,
        tenant: &TenantId,
        message: &Arc<Message>,
        targets: &mut Vec<Target>,
        nodes: &[(NodeId, BatchTarget)],
        search: Search<'_>,
    ) {
        self.deliver_from_outside(message, targets);
        for (node, target) in nodes {
            self.send_to_node(*node, tenant, target, message, search);
        }
    }

    /// Appends a message to the commands for the shards (threads) that serve its receivers.
    pub(crate) fn to_commands(
        &self,
        message: &Arc<Message>,
        targets: &mut Vec<Target>,
        authorize: Authorize,
        commands: &mut [Vec<ShardCommand>],
    ) {
        targets.sort_by_key(|t| t.session.shard);
        let mut targets = targets.drain(..).peekable();
        while let Some(first) = targets.next() {
            let shard = first.session.shard;
            let mut of_shard: SmallVec<Target, 1> = SmallVec::new();
            of_shard.push(first);
            while let Some(next) = targets.next_if(|t| t.session.shard == shard) {
                of_shard.push(next);
            }
            if let Some(commands) = commands.get_mut(usize::from(shard)) {
                commands.push(ShardCommand::Deliver { message: Arc::clone(message), targets: of_shard, authorize });
            }
        }
    }
}
