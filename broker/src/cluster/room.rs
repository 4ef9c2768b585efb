//! Shares by gossip how much disk space each node has left for persistent sessions, and decides from that which nodes
//! can take another replica of them. Also shares the size and load of the single range, which may lead to its split.

use super::facts::{decode_pairs, encode_pairs};
use super::reports::NodeReports;
use base_cluster::{Cluster, Facts};
use base_kv::Host;
use base_kv_api::balance::{Landscape, Liveness, Load, RegionState, Room};
use base_types::NodeId;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::sessions::SESSIONS;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Gossip key of the [`Space`] of a node. Nodes of earlier releases don't share it.
const KEY: &str = "room";
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Time over which the load of the single range is averaged.
const BUSY_OVER: Duration = Duration::from_secs(60);

/// Upper estimate of the disk space that the Raft logs take during a split, including purged entries that RocksDB has
/// not deleted yet.
const SPLIT_LOGS_MAX: u64 = 512 << 20;

/// Disk space of a node, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Space {
    /// Space until the node refuses messages. The copies of a move that is under way count as free.
    left: u64,
    /// Size of the largest replica of the sessions on the node. A single range counts half, because the node keeps it
    /// and gets only some of the eight ranges.
    replica: u64,
    /// Size and load of the single range, until it is split. Release 0.3.0 does not share them.
    single: Load,
    /// Additional space that a split of the single range needs, because the Raft logs hold the copies uncompressed.
    logs: u64,
}

/// Measures how busy the single range has been while this node led it. A follower is also busy when it catches up.
#[derive(Default)]
struct BusyTimes {
    total: Duration,
    /// Recent measurements, each with the time spent since the previous one.
    recent: VecDeque<(Instant, Duration)>,
}

impl BusyTimes {
    /// Records the total time that the replica has spent so far, and returns its share of the last minute in percent.
    fn observe(&mut self, now: Instant, total: Duration, leads: bool) -> u8 {
        let spent = total.saturating_sub(std::mem::replace(&mut self.total, total));
        self.recent.retain(|(at, _)| now.duration_since(*at) < BUSY_OVER);
        self.recent.extend(leads.then_some((now, spent)));
        let spent: Duration = self.recent.iter().map(|(_, spent)| *spent).sum();
        (100.0 * spent.div_duration_f64(BUSY_OVER)).min(100.0) as u8
    }
}

impl Space {
    fn of(node: &Node, host: &Host, busy: &mut BusyTimes) -> Option<Self> {
        let left = node.disk.bytes_left()?.min(host.bytes_left());
        let (single, parts): (Vec<_>, Vec<_>) = host.sizes(SESSIONS).into_iter().partition(|(id, _)| *id == 0);
        let sizes = || parts.iter().map(|(_, bytes)| *bytes);
        if node.inbox.is_spread() {
            return Some(Self { left, replica: sizes().max().unwrap_or(0), ..Self::default() });
        }
        // The size on disk lacks the newest data, and the size of the queues counts a shared message for each receiver.
        let (stats, engine) = (node.inbox.stats(), host.stats());
        let stored = single.first().map_or(0, |(_, bytes)| bytes + engine.unflushed_bytes);
        let uncompressed = stats.queued_bytes + stats.stream_bytes + 512 * stats.inboxes;
        let bytes = stored.min(uncompressed);
        let logs = (uncompressed - bytes).min(SPLIT_LOGS_MAX);
        let range = engine.ranges.iter().find(|range| range.store == SESSIONS && range.range.id == 0);
        let busy_percent = range.map_or(0, |range| busy.observe(Instant::now(), range.busy, range.leads));
        let (replica, single) = (bytes / 2, Load { bytes, busy_percent });
        Some(Self { left: if left == 0 { 0 } else { left + sizes().sum::<u64>() }, replica, single, logs })
    }

    /// Keeps the first four bits of each number, so that few changes have to be shared.
    fn rounded(self) -> Self {
        let round = |bytes: u64| bytes & u64::MAX << bytes.checked_ilog2().unwrap_or(0).saturating_sub(3);
        let single = Load { bytes: round(self.single.bytes), ..self.single };
        Self { left: round(self.left), replica: round(self.replica), single, logs: round(self.logs) }
    }

    /// Returns the size of a replica that another node may have to take. If no node is left without a vote, each one
    /// gets all eight ranges in a split, which is a third more than each of four nodes gets.
    fn to_take(self, all_vote: bool) -> u64 {
        if all_vote { self.replica.max(self.single.bytes / 3 * 2) } else { self.replica }
    }

    fn is_full(self) -> bool {
        self.left == 0
    }

    pub(super) fn shared_by(node: NodeId, facts: &Facts) -> Option<Self> {
        let pairs = decode_pairs(facts.get(node, KEY)?.clone()).ok()?;
        let number = |name: &str| pairs.iter().find(|(key, _)| key == name)?.1.parse().ok();
        let busy_percent = number("busy").and_then(|percent: u64| u8::try_from(percent).ok()).unwrap_or(0);
        let single = Load { bytes: number("bytes").unwrap_or(0), busy_percent };
        Some(Self { left: number("left")?, replica: number("replica")?, single, logs: number("logs").unwrap_or(0) })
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

/// Like [`room`], but a node has enough only if `logs` bytes fit too.
fn room_with_logs(left: u64, replica: u64, logs: u64) -> Room {
    match room(left, replica) {
        Room::Enough if room(left.saturating_sub(logs), replica) != Room::Enough => Room::Little,
        other => other,
    }
}

/// Sets the room and the load of each node in the landscape of the sessions.
pub(super) fn fill_in(landscape: &mut Landscape, reports: &NodeReports) {
    let live = landscape.nodes.iter().filter(|(_, node)| node.liveness == Liveness::Alive);
    let spaces: Vec<_> = live.clone().filter_map(|(id, _)| Some((*id, reports.get(id)?.space?))).collect();
    let singles = live.clone().flat_map(|(_, node)| &node.replicas).filter(|it| it.range.id == 0 && !it.changing);
    let voters = singles.map(|single| single.voters.len()).max();
    // Once the split has begun, the logs reduce the free space by themselves.
    let has_begun = live.clone().flat_map(|(_, node)| &node.replicas).any(|it| it.range.id != 0);
    let logs = if has_begun { 0 } else { spaces.iter().map(|(_, space)| space.logs).max().unwrap_or(0) };
    let takers = live.filter(|(_, node)| node.region != RegionState::Standby && !node.draining).count();
    let replica = spaces.iter().map(|(_, space)| space.to_take(takers <= voters.unwrap_or(0))).max().unwrap_or(0);
    for (id, space) in spaces {
        let room = room_with_logs(space.left, replica, logs);
        landscape.nodes.entry(id).and_modify(|node| (node.room, node.load) = (room, space.single));
    }
}

/// Returns whether the disk of a node is so full that the node refuses messages.
pub(crate) fn is_full(node: NodeId, facts: &Facts) -> bool {
    Space::shared_by(node, facts).is_some_and(Space::is_full)
}

/// Marks the live nodes that refuse messages in the landscape of a store.
pub(super) fn mark_full(landscape: &mut Landscape, reports: &NodeReports) {
    for (id, node) in &mut landscape.nodes {
        if node.liveness == Liveness::Alive && reports.get(id).and_then(|it| it.space).is_some_and(Space::is_full) {
            (node.room, node.full) = (Room::Short, true);
        }
    }
}

/// Returns the bytes that each other live node can still store.
pub(crate) fn left_on_others(cluster: &Cluster) -> Vec<u64> {
    let (members, facts) = (cluster.members().borrow().clone(), cluster.facts().borrow().clone());
    members.live_peers().filter_map(|member| Some(Space::shared_by(member.run.node, &facts)?.left)).collect()
}

/// Shares the disk space of this node by gossip, until `stop` is cancelled.
pub(crate) async fn share(cluster: Cluster, node: Arc<Node>, host: Arc<Host>, stop: CancellationToken) {
    let (mut shared, mut busy) = (None, BusyTimes::default());
    while tokio::time::timeout(LOOK_EVERY, stop.cancelled()).await.is_err() {
        let Some(space) = Space::of(&node, &host, &mut busy).map(Space::rounded).filter(|it| shared != Some(*it))
        else {
            continue;
        };
        let Space { left, replica, single, logs } = space;
        let pairs = [
            ("left", left),
            ("replica", replica),
            ("bytes", single.bytes),
            ("busy", single.busy_percent.into()),
            ("logs", logs),
        ];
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
    fn a_split_needs_more_room_on_three_nodes_than_on_four() {
        let space = Space { left: 0, replica: 150, single: Load { bytes: 300, busy_percent: 0 }, logs: 0 };
        assert_eq!([false, true].map(|all_vote| room(700, space.to_take(all_vote))), [Room::Enough, Room::Little]);
    }

    #[test]
    fn a_split_of_compressed_data_needs_room_for_the_uncompressed_logs() {
        let rooms = [60, 320, 560].map(|left| room_with_logs(left, 36, 365));
        assert_eq!(rooms, [Room::Short, Room::Little, Room::Enough]);
    }

    #[test]
    fn the_load_is_the_average_of_the_last_minute_as_the_leader() {
        let (start, mut busy) = (Instant::now(), BusyTimes::default());
        let (mut second, mut total) = (0, Duration::ZERO);
        let mut pass = |seconds, millis, leads| {
            let mut percent = 0;
            for _ in 0..seconds {
                (second, total) = (second + 1, total + Duration::from_millis(millis));
                percent = busy.observe(start + Duration::from_secs(second), total, leads);
            }
            percent
        };
        assert_eq!(
            [pass(100, 1_000, false), pass(30, 500, true), pass(100, 500, true), pass(60, 0, true)],
            [0, 25, 50, 0]
        );
    }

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
