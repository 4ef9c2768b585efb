//! The clock of all replicas on a node: it drives their heartbeats and elections, and hands leadership over when the
//! disk or the connections fail.

use super::Inner;
use super::archive::TRIM_EVERY;
use crate::range::Replica;
use base_kv_api::ReplicaId;
use base_task::critical;
use base_types::NodeId;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, interval};

/// Pause between two attempts to hand over leadership while this node can't write to its disk.
const HAND_OVER_AGAIN: Duration = Duration::from_secs(2);
/// Pause between two handovers of this node's leaderships because of bad connections. The pause is long, because
/// another leader does not help if the connections of all nodes are bad.
const BAD_LINKS_AGAIN: Duration = Duration::from_secs(30);
/// Time for which late answers count as the fault of this node's load, and not of its connections, after the ticker
/// itself was late by [`LATE`].
const STAYS_BUSY: Duration = Duration::from_secs(10);
const LATE: Duration = Duration::from_millis(200);
/// Time without a finished write after which the disk counts as stalled. This node then hands leadership to other
/// nodes, so that their clients need not wait for this disk. Clients of this node may still have to wait.
const STANDS_STILL: Duration = Duration::from_secs(2);
/// Time for which a disk counts as slow after it has stalled.
const STAYS_SLOW: Duration = Duration::from_secs(10);
/// Interval at which snapshot files are deleted that are of no more use.
const TIDIES_EVERY: Duration = Duration::from_secs(30);
/// If the ticker has not run for this time, its process counts as paused, or the machine as overloaded. Other nodes may
/// have continued without this node in the meantime.
const PAUSE: Duration = Duration::from_millis(500);

impl Inner {
    /// Starts the task that drives the clocks of all replicas, unless it is running.
    pub(super) fn start_ticker(self: &Arc<Self>) {
        let mut ticker = self.ticker.lock();
        if ticker.is_none() {
            let half = (self.shared.config.heartbeat / 2).max(Duration::from_millis(1));
            *ticker = Some(critical("Raft timer").long_lived().spawn(run(Arc::downgrade(self), half)).abort_handle());
        }
    }

    /// Returns whether a transfer of leadership between these nodes is a step of a switchover.
    pub(super) fn is_switchover(&self, from: NodeId, to: NodeId) -> bool {
        let standby = self.standby.lock();
        standby.contains(&from) && !standby.contains(&to)
    }

    /// Returns the best next leader among the voters to which a transfer does not undo a switchover. The switchover
    /// ends the wait for distant voters too, because it takes their votes away.
    fn next_leader_over_bad_links(&self, replica: &Replica) -> Option<ReplicaId> {
        let membership = replica.membership();
        let keeps_switchover = |id: &ReplicaId| {
            membership.membership().get_node(id).is_some_and(|host| !self.is_switchover(host.0, self.shared.node))
        };
        replica.possible_leaders().into_iter().find(keeps_switchover)
    }
}

async fn run(inner: Weak<Inner>, half: Duration) {
    let mut ticks = interval(half);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut odd = false;
    let (mut trimmed, mut tidied) = (None, Instant::now());
    let mut handed_over = None;
    let mut may_blame_links = Instant::now();
    let mut disk = Disk { syncs: 0, since: Instant::now(), stalled: None };
    let mut before = Instant::now();
    loop {
        ticks.tick().await;
        let Some(inner) = inner.upgrade() else { return };
        odd = !odd;
        let replicas = inner.replicas.read();
        let since = std::mem::replace(&mut before, Instant::now());
        let pause = since.elapsed();
        if pause > half + LATE {
            may_blame_links = may_blame_links.max(before + STAYS_BUSY);
        }
        if pause > PAUSE {
            disk.leave_out(pause);
            let ended = inner.shared.clock.wall();
            replicas.values().for_each(|replica| replica.majority_clock.paused(since, ended));
        }
        for replica in replicas.values() {
            if replica.tick(odd) && !replica.fence.is_frozen() {
                inner.inquire(replica);
            }
            replica.suspend_late();
        }
        inner.check_recoveries(&replicas);
        let now = Instant::now();
        if trimmed.is_none_or(|at| now.duration_since(at) > TRIM_EVERY) {
            // At the start, the other nodes have not yet outvoted a wrong clock.
            let age = trimmed.replace(now).map_or(Duration::MAX, |_| inner.shared.config.archive_age);
            let inner = Arc::clone(&inner);
            critical("archive cleanup").spawn(async move { inner.trim_archives(age).await });
        }
        if now.duration_since(tidied) > TIDIES_EVERY {
            tidied = now;
            for replica in replicas.values() {
                critical("snapshot cleanup").spawn(Arc::clone(replica).delete_useless_snapshots(now));
            }
        }
        let totals = inner.shared.writer.totals();
        // A write that waits for space says nothing about the speed of the disk.
        let waiting = if inner.shared.writer.lacks_space() { 0 } else { totals.waiting.load(Ordering::Relaxed) };
        disk.observe(totals.syncs.load(Ordering::Relaxed), waiting, now);
        let is_slow = disk.is_slow(now);
        let was_slow = inner.slow_disk.swap(is_slow, Ordering::Relaxed);
        if is_slow && !was_slow {
            tracing::warn!(
                "the disk of this node takes more than 2 s to write: clients of this node wait for their acknowledgements. \
                 Look for a failing disk, or for another program that writes much"
            );
        }
        let troubled = if inner.shared.is_disk_full() {
            Some("the disk is full")
        } else if disk.stands_still(now) {
            Some("the disk finishes no writes")
        } else {
            None
        };
        if let Some(why) = troubled
            && handed_over.is_none_or(|at| now.duration_since(at) > HAND_OVER_AGAIN)
        {
            handed_over = Some(now);
            replicas.values().for_each(|replica| step_back(replica, replica.next_leader(), why));
        }
        if odd {
            let late = inner.shared.network.heartbeats.late();
            // With only two nodes, the other one has no better connection.
            if late.len() > 1 && now >= may_blame_links {
                for replica in replicas.values().filter(|replica| replica.leads_over(&late)) {
                    may_blame_links = now + BAD_LINKS_AGAIN;
                    step_back(
                        replica,
                        inner.next_leader_over_bad_links(replica),
                        "most voters are hard to reach from here",
                    );
                }
            }
            replicas.values().for_each(|replica| inner.ask_if_removed(replica));
        }
    }
}

/// The progress of the Raft log writer, and the time when it last changed.
struct Disk {
    syncs: u64,
    since: Instant,
    /// Last time at which the disk stood still.
    stalled: Option<Instant>,
}

impl Disk {
    /// Takes the number of finished writes, and of entries that wait to be written.
    fn observe(&mut self, syncs: u64, waiting: u64, now: Instant) {
        if syncs != self.syncs || waiting == 0 {
            (self.syncs, self.since) = (syncs, now);
        } else if self.stands_still(now) {
            self.stalled = Some(now);
        }
    }

    /// Leaves out a time in which this process was paused, because it could not see the disk finish a write.
    fn leave_out(&mut self, pause: Duration) {
        self.since += pause;
    }

    fn stands_still(&self, now: Instant) -> bool {
        now.duration_since(self.since) > STANDS_STILL
    }

    /// Returns whether the disk stands still, or did so a short time ago.
    fn is_slow(&self, now: Instant) -> bool {
        self.stalled.is_some_and(|at| now.duration_since(at) < STAYS_SLOW)
    }
}

/// Hands leadership to another replica, if there is one, because this one can't do its work.
fn step_back(replica: &Arc<Replica>, to: Option<ReplicaId>, why: &'static str) {
    if let Some(to) = to {
        tracing::warn!(store = replica.store, range = %replica.range, %to, why, "handing leadership of a range to another replica");
        let replica = Arc::clone(replica);
        critical("leader transfer").spawn(async move {
            if let Err(error) = replica.raft.trigger().transfer_leader(to).await {
                tracing::warn!(range = %replica.range, %error, "could not hand leadership of the range to another replica");
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_received_part_of_a_snapshot_is_deleted_when_its_sender_is_gone() {
        let (disk, folder) = (crate::host_test::Disk::new(), tempfile::tempdir().unwrap());
        let (host, _range) = disk.open().await;
        let replica = host.inner.replicas.read().values().next().map(Arc::clone).unwrap();
        let file = folder.path().join("part");
        let before = Instant::now();
        replica.incoming.lock().await.chunk(|| file.clone(), 1, 0, b"the first chunk").unwrap();
        Arc::clone(&replica).delete_useless_snapshots(before + Duration::from_secs(59)).await;
        assert!(file.exists(), "the next chunk may still arrive");
        Arc::clone(&replica).delete_useless_snapshots(Instant::now() + Duration::from_secs(60)).await;
        assert!(!file.exists());
        host.shutdown().await.unwrap();
    }

    #[test]
    fn a_pause_of_the_process_is_no_fault_of_the_disk() {
        let start = Instant::now();
        let at = |millis: u64| start + Duration::from_millis(millis);
        let mut disk = Disk { syncs: 5, since: start, stalled: None };
        disk.leave_out(Duration::from_secs(60));
        disk.observe(5, 1, at(60_100));
        assert!(!disk.is_slow(at(60_100)) && !disk.stands_still(at(60_100)));
        disk.observe(5, 1, at(62_100));
        assert!(disk.is_slow(at(62_100)), "the write takes long after the pause, too");
    }

    #[test]
    fn a_disk_with_long_writes_stays_slow_until_they_end() {
        let start = Instant::now();
        let at = |millis: u64| start + Duration::from_millis(millis);
        let mut disk = Disk { syncs: 0, since: start, stalled: None };
        // Each write takes 2.5 s, and the next one begins at once.
        for tenth in 0..300 {
            disk.observe(tenth / 25, 1, at(tenth * 100));
            assert_eq!(disk.is_slow(at(tenth * 100)), tenth > 20, "after {tenth} tenths of a second");
            assert_eq!(disk.stands_still(at(tenth * 100)), tenth % 25 > 20);
        }
        // Quick writes follow.
        for tenth in 300..500 {
            disk.observe(tenth, 1, at(tenth * 100));
            assert_eq!(disk.is_slow(at(tenth * 100)), tenth < 399, "after {tenth} tenths of a second");
        }
    }
}
