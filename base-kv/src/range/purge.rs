//! Task that flushes the data of a replica, and purges its Raft log.
//!
//! A replica that finds the entries which it has missed in the log of the leader needs no snapshot. For a large range,
//! a snapshot takes minutes, in which the range lacks a copy. So the log is kept while another replica is away or
//! behind, as long as it is smaller than the uncompressed data and the disk has room. Followers keep it too, because
//! they may be elected meanwhile.

use super::replica::{Phase, Replica};
use crate::off_thread::off_thread;
use openraft::async_runtime::watch::WatchReceiver;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const FLUSH_WAIT: Duration = Duration::from_secs(1);
const FLUSH_AGAIN: Duration = Duration::from_millis(20);
/// Time between two checks whether a log that is kept for another replica is still needed.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// Time for which a follower keeps the log after an absent node has returned. Only the leader sees it catch up.
const CATCHES_UP_WITHIN: Duration = Duration::from_secs(120);
/// The kept logs of all ranges may take a quarter of the free space, and a node has up to eight large ranges.
const FREE_PART: u64 = 32;

/// Flushes whose log entries are not purged yet, the oldest first. Each has the index of its last entry, and the size
/// of its entries.
#[derive(Debug, Default)]
struct Flushes(VecDeque<(u64, u64)>);

impl Flushes {
    fn bytes(&self) -> u64 {
        self.0.iter().map(|(_, bytes)| bytes).sum()
    }

    /// Removes the flushes whose entries all replicas have (`matched`), and those beyond `bytes_max`. Returns the index
    /// up to which the log can be purged then. The latest flush stays, for a replica that is away for a moment.
    fn purge(&mut self, matched: u64, bytes_max: u64) -> Option<u64> {
        let mut upto = None;
        while self.0.len() > 1 && (self.0[0].0 <= matched || self.bytes() > bytes_max) {
            upto = self.0.pop_front().map(|(index, _)| index);
        }
        upto
    }
}

/// Flushes the data and purges the Raft log whenever enough entries were applied.
pub(super) async fn purge(replica: Arc<Replica>) {
    let mut phase = replica.phase.subscribe();
    let (mut flushes, mut flushed, mut absent_at) = (Flushes::default(), None, None);
    loop {
        let is_due = tokio::select! {
            () = replica.machine.purge_due() => true,
            () = sleep(LOOK_AGAIN), if flushes.0.len() > 1 => false,
            _ = phase.wait_for(|phase| matches!(phase, Phase::Stopped(_))) => return,
        };
        let mut metrics = replica.raft.metrics();
        if is_due {
            let bytes = replica.machine.unflushed_bytes();
            if replica.raft.trigger().snapshot().await.is_err() {
                return;
            }
            // openraft ignores a request for a snapshot while it still creates an earlier one. Then the loop tries
            // again.
            let built = metrics.wait_until(|now| now.snapshot.map(|id| id.index) != flushed);
            if timeout(FLUSH_WAIT, built).await.is_err() {
                sleep(FLUSH_AGAIN).await;
            }
            let now = metrics.borrow_watched().snapshot.map(|id| id.index);
            flushes.0.extend(now.filter(|_| now != flushed).map(|index| (index, bytes)));
            flushed = now;
        }
        let (nodes, matched) = {
            let now = metrics.borrow_watched();
            let nodes: Vec<_> = now.membership_config.membership().nodes().map(|(_, host)| host.0).collect();
            let indexes = now.replication.as_ref().map(|all| all.values().map(|id| id.map_or(0, |id| id.index)));
            (nodes, indexes.and_then(Iterator::min))
        };
        if nodes.iter().any(|node| replica.shared.network.mesh.is_unreachable(*node)) {
            absent_at = Some(Instant::now());
        }
        let upto = if nodes.len() <= 1 {
            flushes.0.drain(..).next_back().map(|(index, _)| index)
        } else {
            let is_awaited = absent_at.is_some_and(|at: Instant| at.elapsed() < CATCHES_UP_WITHIN);
            let room = replica.shared.space.free().saturating_add(flushes.bytes()) / FREE_PART;
            let (matched, machine) =
                (matched.unwrap_or(if is_awaited { 0 } else { u64::MAX }), Arc::clone(&replica.machine));
            let upto = flushes.purge(matched, room);
            // The size takes some work, and matters only while the log is kept for another replica.
            let size = match flushes.0.len() {
                ..=1 => 0,
                _ => off_thread(move || machine.uncompressed_size()).await.unwrap_or(0),
            };
            flushes.purge(matched, size).or(upto)
        };
        if let Some(upto) = upto
            && replica.raft.trigger().purge_log(upto).await.is_err()
        {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_is_kept_for_the_slowest_replica_within_its_limit() {
        let mut flushes = Flushes([(10, 100), (20, 100), (30, 100), (40, 100), (50, 100)].into());
        assert_eq!(flushes.purge(5, 500), None);
        assert_eq!(flushes.purge(15, 500), Some(10));
        assert_eq!(flushes.purge(15, 300), Some(20));
        assert_eq!(flushes.purge(u64::MAX, 0), Some(40));
    }
}
