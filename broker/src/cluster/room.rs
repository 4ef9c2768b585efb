//! Shares by gossip how much disk space each node has left for persistent sessions, and decides from that which nodes
//! can take another replica of them.

use super::facts::{decode_pairs, encode_pairs};
use base_cluster::{Cluster, Facts};
use base_kv::Host;
use base_kv_api::balance::{Landscape, Liveness, Room};
use base_types::NodeId;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::sessions::SESSIONS;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Gossip key of the [`Space`] of a node. Nodes of earlier releases don't share it.
const KEY: &str = "room";
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Disk space of a node, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Space {
    /// Space until the node refuses messages. The copies of a move that is under way count as free.
    left: u64,
    /// Size of the largest replica of the sessions on the node. A single range counts half, because the node keeps it
    /// and gets only some of the eight ranges.
    replica: u64,
}

impl Space {
    fn of(node: &Node, host: &Host) -> Option<Self> {
        let left = node.disk.bytes_left()?.min(host.bytes_left());
        let (single, parts): (Vec<_>, Vec<_>) = host.sizes(SESSIONS).into_iter().partition(|(id, _)| *id == 0);
        let sizes = || parts.iter().map(|(_, bytes)| *bytes);
        if node.inbox.is_spread() {
            return Some(Self { left, replica: sizes().max().unwrap_or(0) });
        }
        // The size on disk lacks the newest data, and the size of the queues counts a shared message for each receiver.
        let stats = node.inbox.stats();
        let stored = single.first().map_or(0, |(_, bytes)| bytes + host.stats().memory_bytes);
        let replica = stored.min(stats.queued_bytes + stats.stream_bytes + 512 * stats.inboxes) / 2;
        Some(Self { left: if left == 0 { 0 } else { left + sizes().sum::<u64>() }, replica })
    }

    /// Keeps the first four bits of each number, so that few changes have to be shared.
    fn rounded(self) -> Self {
        let round = |bytes: u64| bytes & u64::MAX << bytes.checked_ilog2().unwrap_or(0).saturating_sub(3);
        Self { left: round(self.left), replica: round(self.replica) }
    }

    fn shared_by(node: NodeId, facts: &Facts) -> Option<Self> {
        let pairs = decode_pairs(facts.get(node, KEY)?.clone()).ok()?;
        let number = |name: &str| pairs.iter().find(|(key, _)| key == name)?.1.parse().ok();
        Some(Self { left: number("left")?, replica: number("replica")? })
    }
}

/// Returns the room of a node with `left` bytes for replicas of `replica` bytes. A replica also passes through the Raft
/// log or a snapshot file. Between the two limits, no replica comes or goes, so that none moves back and forth.
fn room(left: u64, replica: u64) -> Room {
    match left {
        _ if left > replica.saturating_mul(4) => Room::Enough,
        _ if left > replica.saturating_mul(2) => Room::Little,
        _ => Room::Short,
    }
}

/// Sets the room of each node in the landscape of the sessions.
pub(super) fn fill_in(landscape: &mut Landscape, facts: &Facts) {
    let live = landscape.nodes.iter().filter(|(_, node)| node.liveness == Liveness::Alive);
    let spaces: Vec<_> = live.filter_map(|(id, _)| Some((*id, Space::shared_by(*id, facts)?))).collect();
    let replica = spaces.iter().map(|(_, space)| space.replica).max().unwrap_or(0);
    for (id, space) in spaces {
        landscape.nodes.entry(id).and_modify(|node| node.room = room(space.left, replica));
    }
}

/// Returns the bytes that each other live node can still store.
pub(crate) fn left_on_others(cluster: &Cluster) -> Vec<u64> {
    let (members, facts) = (cluster.members().borrow().clone(), cluster.facts().borrow().clone());
    members.live_peers().filter_map(|member| Some(Space::shared_by(member.run.node, &facts)?.left)).collect()
}

/// Shares the disk space of this node by gossip, until `stop` is cancelled.
pub(crate) async fn share(cluster: Cluster, node: Arc<Node>, host: Arc<Host>, stop: CancellationToken) {
    let mut shared = None;
    while tokio::time::timeout(LOOK_EVERY, stop.cancelled()).await.is_err() {
        let Some(space) = Space::of(&node, &host).map(Space::rounded).filter(|it| shared != Some(*it)) else {
            continue;
        };
        let pairs = [("left", space.left), ("replica", space.replica)];
        match cluster.publish(KEY, encode_pairs(pairs.map(|(key, bytes)| (key.to_owned(), bytes.to_string())))) {
            Ok(()) => shared = Some(space),
            Err(error) => warn!(%error, "this node can't report its free disk space to the other nodes: {error}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_neither_gives_away_the_replica_that_it_has_just_taken_nor_takes_it_back() {
        for left in 0..1_000 {
            match room(left, 100) {
                Room::Enough => assert_ne!(room(left - 100, 100), Room::Short),
                Room::Short => assert_ne!(room(left + 100, 100), Room::Enough),
                Room::Little => {}
            }
        }
        assert_eq!(room(0, 0), Room::Short, "a node that refuses messages has no room for empty ranges either");
    }
}
